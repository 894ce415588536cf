//! Runs one producer and its subscribers in one thread. All measurements with several subscribers use this
//! loop.
//!
//! Some systems drop records for subscribers that read too slowly. To avoid that, the producer stays at most
//! a fixed number of records (the window) ahead of the slowest subscriber. A subscriber that the bench has
//! paused does not block the producer.

use anyhow::{Context, Result, ensure};

use super::WorkloadContext;
use crate::clock::{now_ns, seconds_since};
use crate::connection::wait;
use crate::receiver::RecordReceiver;
use crate::sender::RecordSender;
use crate::server::ServerGroup;
use crate::systems::ReadSelection;

/// A producer, and subscribers that each receive all records.
pub struct PubSubClients {
    pub sender: RecordSender,
    pub receivers: Vec<RecordReceiver>,
    window: u64,
    pub sent: u64,
    filling: bool,
    // A ring buffer of send times. The time of record `n` is at index `n % window`.
    sent_ns: Vec<u64>,
}

impl PubSubClients {
    /// Connects the producer and the subscribers to the first server.
    ///
    /// # Errors
    /// When the measured system cannot push records to subscribers, or rejects a request.
    pub fn connect(
        ctx: &WorkloadContext<'_>,
        servers: &ServerGroup<'_>,
        subscribers: usize,
    ) -> Result<Self> {
        let receivers = (0..subscribers).map(|_| ctx.receiver(servers, ReadSelection::Live));
        let receivers = receivers.collect::<Result<Vec<_>>>()?;
        Self::new(ctx.sender(servers)?, receivers, ctx.sizes.window)
    }

    /// Combines an existing producer and subscribers. The producer stays at most `window` records ahead of the slowest
    /// active subscriber.
    ///
    /// # Errors
    /// When the window does not fit into memory.
    pub fn new(sender: RecordSender, receivers: Vec<RecordReceiver>, window: u64) -> Result<Self> {
        let sent_ns = vec![0; usize::try_from(window)?];
        Ok(Self {
            sender,
            receivers,
            window,
            sent: 0,
            filling: true,
            sent_ns,
        })
    }

    /// Sends `records` records, or fewer if `seconds_max` passes first, and waits until every subscriber has received
    /// each record once.
    pub fn run(&mut self, records: u64, seconds_max: f64) -> Result<()> {
        let begin_ns = now_ns();
        let readers = self.receivers.len();
        loop {
            let is_finished = seconds_since(begin_ns) > seconds_max || self.sent >= records;
            if is_finished && self.min_received(readers) == self.sent {
                break;
            }
            self.step(readers, !is_finished, &mut |_| {})?;
        }

        let is_complete = self
            .receivers
            .iter()
            .all(|receiver| receiver.received_each_once(self.sent));
        ensure!(is_complete, "not every record was received exactly once");
        Ok(())
    }

    /// Returns the number of records that all of the first `readers` subscribers have received.
    pub fn min_received(&self, readers: usize) -> u64 {
        self.receivers[..readers]
            .iter()
            .map(|receiver| receiver.records)
            .min()
            .unwrap_or(0)
    }

    /// Runs one round of sending and receiving, and waits if there is nothing to do. If `is_sending` is set, sends
    /// until the slowest subscriber is `window` records behind. Only the first `readers` subscribers receive. Calls
    /// `on_latency` with the latency of each record that the first subscriber receives.
    ///
    /// # Errors
    /// When the measured system fails, or times out before it has delivered all records.
    pub fn step(
        &mut self,
        readers: usize,
        is_sending: bool,
        on_latency: &mut dyn FnMut(u64),
    ) -> Result<()> {
        let slowest = self.min_received(readers);
        if is_sending {
            self.fill(self.window - (self.sent - slowest));
        }
        let mut progress = self.sender.flush()?;
        progress |= self.sender.receive()?;

        let Self {
            receivers,
            sent_ns,
            window,
            ..
        } = self;
        for (index, receiver) in receivers[..readers].iter_mut().enumerate() {
            let mut received_ns = None;
            progress |= receiver.receive(&mut |number, _| {
                if index == 0 {
                    let now = *received_ns.get_or_insert_with(now_ns);
                    let sent =
                        usize::try_from(number % *window).map_or(now, |index| sent_ns[index]);
                    on_latency(now.saturating_sub(sent));
                }
            })?;
        }

        if !progress {
            let fds = self.receivers[..readers]
                .iter()
                .map(RecordReceiver::poll_fd);
            let mut fds: Vec<_> = fds.chain([self.sender.poll_fd()]).collect();
            wait(&mut fds).with_context(|| format!("got {slowest} of {} records", self.sent))?;
        }
        Ok(())
    }

    // When the slowest subscriber is `window` records behind, sending pauses until that subscriber has read a quarter
    // of them. The module `sender` uses the same rule.
    fn fill(&mut self, capacity: u64) {
        if capacity >= self.window / 4 {
            self.filling = true;
        }
        if !self.filling {
            return;
        }

        let before = self.sent;
        let now = now_ns();
        while self.sent < before + capacity && !self.sender.is_buffer_full() {
            self.sender.publish();
            if let Ok(index) = usize::try_from(self.sent % self.window) {
                self.sent_ns[index] = now;
            }
            self.sent += 1;
        }
        self.filling = self.sent < before + capacity;
    }
}
