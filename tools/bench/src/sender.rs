//! The load generator: one thread that sends records and reads acknowledgements. The window limits the number of
//! unacknowledged records.
//!
//! When the window is full, sending pauses until a quarter of the window is free. Otherwise the bench would
//! send one record for each acknowledgement that arrives, which no good client does.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use nix::poll::PollFd;

use crate::clock::{now_ns, seconds_since};
use crate::connection::{Connection, WRITE_BYTES, wait};
use crate::systems::PublishCodec;
use crate::usage::own_cpu_seconds;

/// A number of records that a sender never reaches, and to which those already sent can be added without overflow.
pub const UNLIMITED_RECORDS: u64 = u64::MAX / 2;

/// The result of sending records.
#[derive(Debug, Clone)]
pub struct SendStats {
    /// The number of records that were sent. All of them were acknowledged.
    pub records: u64,
    /// The time from the first write to the last acknowledgement.
    pub seconds: f64,
    /// The CPU time of the bench itself.
    pub client_cpu_seconds: f64,
}

/// A connection that sends records.
pub struct RecordSender {
    conn: Connection,
    publisher: Box<dyn PublishCodec>,
    target: u64,
    sent: u64,
    acknowledged: u64,
    // Whether more records are sent now. Cleared when the window of unacknowledged records is full, and set again when
    // a quarter of it is free.
    filling: bool,
}

impl RecordSender {
    /// Connects, and waits until the peer is ready for records.
    pub fn connect(address: SocketAddr, publisher: Box<dyn PublishCodec>) -> Result<Self> {
        Self::handshake(Connection::connect(address)?, publisher)
    }

    /// Like `connect`, for a connection that is already open.
    pub fn handshake(mut conn: Connection, mut publisher: Box<dyn PublishCodec>) -> Result<Self> {
        publisher.authenticate(&mut conn)?;
        publisher.start(&mut conn.out);
        conn.flush()?;
        while !publisher.is_ready() {
            conn.wait()?;
            conn.flush()?;
            conn.receive(|bytes, out| publisher.parse(bytes, out, &mut 0))?;
        }

        Ok(Self {
            conn,
            publisher,
            target: 0,
            sent: 0,
            acknowledged: 0,
            filling: true,
        })
    }

    /// Returns the socket and the `poll` events to wait for on it.
    pub fn poll_fd(&self) -> PollFd<'_> {
        self.conn.poll_fd()
    }

    /// Whether the output buffer holds enough bytes for one full-sized write to the socket.
    pub fn is_buffer_full(&self) -> bool {
        self.conn.unsent() >= WRITE_BYTES
    }

    /// Returns the number of bytes that are not written to the socket yet.
    pub fn unsent(&self) -> usize {
        self.conn.unsent()
    }

    /// Writes as many buffered bytes as the socket accepts. Returns whether any were written.
    ///
    /// # Errors
    /// When the peer has closed.
    pub fn flush(&mut self) -> Result<bool> {
        self.conn.flush()
    }

    /// Returns the number of records that are not acknowledged yet.
    pub fn in_flight(&self) -> u64 {
        self.sent - self.acknowledged
    }

    /// Appends the next record to the output buffer.
    pub fn publish(&mut self) {
        self.publisher.publish(&mut self.conn.out);
        self.sent += 1;
    }

    /// Sends one record and sleeps until it is acknowledged.
    ///
    /// # Errors
    /// When the peer rejects the record, closes the connection or times out.
    pub fn send_one(&mut self) -> Result<()> {
        self.publish();
        self.conn.flush()?;
        while self.in_flight() > 0 {
            self.conn.wait()?;
            self.conn.flush()?;
            self.receive()?;
        }
        Ok(())
    }

    /// Reads the available responses. Returns whether there were any.
    ///
    /// # Errors
    /// When the peer rejects a record.
    pub fn receive(&mut self) -> Result<bool> {
        let Self {
            conn,
            publisher,
            acknowledged,
            sent,
            ..
        } = self;
        conn.receive(|bytes, out| {
            let consumed = publisher.parse(bytes, out, acknowledged)?;
            ensure!(*acknowledged <= *sent, "more acknowledgements than records");
            Ok(consumed)
        })
    }

    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Returns the number of records that were sent or are in the output buffer.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    pub fn publisher(&self) -> &dyn PublishCodec {
        self.publisher.as_ref()
    }

    /// Sets how many more records `pump` sends.
    pub fn set_remaining(&mut self, records: u64) {
        self.target = self.sent + records;
    }

    /// Sends as many records as were requested with `set_remaining`, and reads responses. Never waits, and keeps at
    /// most `window` records unacknowledged. Returns whether anything was sent or received.
    ///
    /// # Errors
    /// When the peer rejects a record, or has closed the connection.
    pub fn pump(&mut self, window: u64) -> Result<bool> {
        self.fill(window);
        let flushed = self.conn.flush()?;
        Ok(self.receive()? || flushed)
    }

    // Appends records to the output buffer until all requested records are sent, `window` records are unacknowledged,
    // or the buffer for one write is full.
    fn fill(&mut self, window: u64) {
        let capacity = window - self.in_flight();
        let remaining = self.target - self.sent;
        if capacity >= remaining.min(window.div_ceil(4)) {
            self.filling = true;
        }
        if !self.filling {
            return;
        }

        for _ in 0..capacity.min(remaining) {
            if self.is_buffer_full() {
                return;
            }
            self.publish();
        }
        self.filling = false;
    }
}

/// Sends `records` records over the connections, with at most `window` unacknowledged on each. Sends fewer if
/// `seconds_max` passes first.
///
/// # Errors
/// When a server rejects a record, closes the connection or stops responding.
pub fn send_pipelined(
    senders: &mut [RecordSender],
    records: u64,
    window: u64,
    seconds_max: f64,
) -> Result<SendStats> {
    let before: u64 = senders.iter().map(|sender| sender.acknowledged).sum();
    let count = senders.len() as u64;
    ensure!(
        count > 0 && window > 0,
        "use at least one connection and a window of 1"
    );
    for (index, sender) in (0..).zip(senders.iter_mut()) {
        let extra = if index < records % count { 1 } else { 0 };
        sender.set_remaining(records / count + extra);
    }

    let begin_ns = now_ns();
    let cpu_before = own_cpu_seconds();
    let mut timed_out = false;
    loop {
        if !timed_out && seconds_since(begin_ns) > seconds_max {
            timed_out = true;
            for sender in senders.iter_mut() {
                sender.set_remaining(0);
            }
        }

        let mut progress = false;
        let mut is_all_acked = true;
        for sender in senders.iter_mut() {
            progress |= sender.pump(window)?;
            is_all_acked &= sender.acknowledged == sender.target;
        }

        if is_all_acked {
            break;
        }
        if !progress {
            let mut fds: Vec<_> = senders.iter().map(RecordSender::poll_fd).collect();
            wait(&mut fds)?;
        }
    }

    let seconds = seconds_since(begin_ns);
    let records = senders
        .iter()
        .map(|sender| sender.acknowledged)
        .sum::<u64>()
        - before;
    Ok(SendStats {
        records,
        seconds,
        client_cpu_seconds: own_cpu_seconds() - cpu_before,
    })
}

/// Creates a histogram of nanoseconds with a precision of three digits.
pub fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1_000, 120_000_000_000, 3).expect("the bounds are valid")
}

/// Sends records one at a time for `seconds` seconds, and waits for each acknowledgement. Returns a
/// histogram of the latencies.
///
/// # Errors
/// When the server rejects a record, closes the connection or stops responding.
pub fn send_sequentially(
    sender: &mut RecordSender,
    seconds: f64,
) -> Result<(SendStats, Histogram<u64>)> {
    let mut latencies = new_histogram();
    let begin_ns = now_ns();
    let cpu_before = own_cpu_seconds();
    while seconds_since(begin_ns) < seconds {
        let sent_ns = now_ns();
        sender.send_one()?;
        latencies.saturating_record(now_ns() - sent_ns);
    }

    let sent = SendStats {
        records: latencies.len(),
        seconds: seconds_since(begin_ns),
        client_cpu_seconds: own_cpu_seconds() - cpu_before,
    };
    Ok((sent, latencies))
}
