//! The reading side of the load generator: a connection that counts the records it receives and identifies each by the
//! serial number in its payload.

use std::net::SocketAddr;

use anyhow::Context;
use nix::poll::PollFd;

use crate::load::number_of;
use crate::peers::{Feed, Found};
use crate::wire::Wire;

/// A connection that receives records.
pub struct Receiver {
    wire: Wire,
    feed: Box<dyn Feed>,
    /// The number of received records.
    pub records: u64,
    /// A checksum that shows whether each record arrived exactly once. Each payload begins with a serial number, and
    /// this is the wrapping sum of the numbers received.
    pub sum: u64,
}

impl Receiver {
    /// Connects, and waits until the server is ready to deliver, so that the connection misses no new record.
    ///
    /// # Errors
    /// When the peer cannot be reached, or refuses the connection.
    pub fn connect(address: SocketAddr, mut feed: Box<dyn Feed>) -> anyhow::Result<Self> {
        let mut wire = Wire::connect(address)?;
        feed.log_in(&mut wire)?;
        feed.begin(&mut wire.out);
        wire.flush()?;
        let mut receiver = Self { wire, feed, records: 0, sum: 0 };
        while !receiver.feed.is_ready() {
            receiver.wire.wait()?;
            receiver.receive(&mut |_, _| {})?;
        }
        Ok(receiver)
    }

    /// Returns the socket and the `poll` events to wait for on it.
    pub fn poll_fd(&self) -> PollFd<'_> {
        self.wire.poll_fd()
    }

    /// Reads the available records, and passes each to `sink` with the serial number from its payload. Then sends the
    /// next requests and acknowledgements. Returns whether anything was received.
    ///
    /// # Errors
    /// When the peer refuses something, or sends a record that the bench did not send.
    pub fn receive(&mut self, sink: &mut dyn FnMut(u64, Found<'_>)) -> anyhow::Result<bool> {
        let Self { wire, feed, records, sum } = self;
        let mut strange = None;
        let came = wire.receive(|bytes, out| {
            feed.take(bytes, out, &mut |record| match number_of(record.payload) {
                Some(number) => {
                    *records += 1;
                    *sum = sum.wrapping_add(number);
                    sink(number, record);
                }
                None => strange = Some(record.payload.escape_ascii().to_string()),
            })
        })?;
        let none = strange.map_or(Ok(()), Err);
        none.map_err(anyhow::Error::msg).context("a record that was never sent")?;
        wire.flush()?;
        Ok(came)
    }

    /// Reads until all stored records have been received. Works only if the server's answers mark the end of the
    /// records.
    ///
    /// # Errors
    /// When the peer refuses something or falls silent.
    pub fn until_over(&mut self, sink: &mut dyn FnMut(u64, Found<'_>)) -> anyhow::Result<()> {
        while !self.feed.is_over() {
            if !self.receive(sink)? {
                self.wire.wait().with_context(|| format!("received {} records", self.records))?;
            }
        }
        Ok(())
    }

    /// Reads until `records` records have been received in total.
    ///
    /// # Errors
    /// When the server refuses a request or stops sending.
    pub fn until(&mut self, records: u64) -> anyhow::Result<()> {
        while self.records < records {
            if !self.receive(&mut |_, _| {})? {
                self.wire.wait().with_context(|| format!("received {} records", self.records))?;
            }
        }
        Ok(())
    }
}
