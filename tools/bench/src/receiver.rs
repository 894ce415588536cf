//! The reading side of the load generator: a connection that counts the records it receives and identifies each by the
//! serial number in its payload.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use nix::poll::PollFd;

use crate::connection::Connection;
use crate::record_generator::record_number;
use crate::systems::{ConsumeCodec, ReceivedRecord};

/// A connection that receives records.
pub struct RecordReceiver {
    conn: Connection,
    codec: Box<dyn ConsumeCodec>,
    pub records: u64,
    /// A checksum that shows whether each record arrived exactly once. Each payload begins with a serial number, and
    /// this is the wrapping sum of the numbers received.
    pub sum: u64,
}

impl RecordReceiver {
    /// Connects, and waits until the server is ready to deliver, so that the connection misses no new record.
    pub fn connect(address: SocketAddr, mut codec: Box<dyn ConsumeCodec>) -> Result<Self> {
        let mut conn = Connection::connect(address)?;
        codec.authenticate(&mut conn)?;
        codec.start(&mut conn.out);
        conn.flush()?;
        let mut receiver = Self {
            conn,
            codec,
            records: 0,
            sum: 0,
        };
        while !receiver.codec.is_ready() {
            receiver.conn.wait()?;
            receiver.receive(&mut |_, _| {})?;
        }
        Ok(receiver)
    }

    /// Whether the received records are those numbered `0..records`, each exactly once.
    pub fn received_each_once(&self, records: u64) -> bool {
        self.records == records && self.sum == records * records.saturating_sub(1) / 2
    }

    /// Returns the socket and the `poll` events to wait for on it.
    pub fn poll_fd(&self) -> PollFd<'_> {
        self.conn.poll_fd()
    }

    /// Reads the available records, and passes each to `sink` with the serial number from its payload. Then sends the
    /// next requests and acknowledgements. Returns whether anything was received.
    ///
    /// # Errors
    /// When the peer rejects a request, or sends a record that the bench did not send.
    pub fn receive(&mut self, sink: &mut dyn FnMut(u64, ReceivedRecord<'_>)) -> Result<bool> {
        let Self {
            conn,
            codec,
            records,
            sum,
        } = self;
        let mut unknown_payload = None;
        let received = conn.receive(|bytes, out| {
            codec.parse(
                bytes,
                out,
                &mut |record| match record_number(record.payload) {
                    Some(number) => {
                        *records += 1;
                        *sum = sum.wrapping_add(number);
                        sink(number, record);
                    }
                    None => unknown_payload = Some(record.payload.escape_ascii().to_string()),
                },
            )
        })?;

        if let Some(payload) = unknown_payload {
            return Err(anyhow::Error::msg(payload).context("a record that was never sent"));
        }
        conn.flush()?;
        Ok(received)
    }

    /// Reads until all stored records have been received. Works only if the server's responses mark the end of the
    /// records.
    ///
    /// # Errors
    /// When the peer rejects a request or times out.
    pub fn read_to_end(&mut self, sink: &mut dyn FnMut(u64, ReceivedRecord<'_>)) -> Result<()> {
        while !self.codec.is_finished() {
            if !self.receive(sink)? {
                self.conn
                    .wait()
                    .with_context(|| format!("received {} records", self.records))?;
            }
        }
        Ok(())
    }

    /// Reads until `records` records have been received in total.
    ///
    /// # Errors
    /// When the server rejects a request or stops sending.
    pub fn read_until(&mut self, records: u64) -> Result<()> {
        while self.records < records {
            if !self.receive(&mut |_, _| {})? {
                self.conn
                    .wait()
                    .with_context(|| format!("received {} records", self.records))?;
            }
        }
        Ok(())
    }
}
