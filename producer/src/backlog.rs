//! The backlog: samples that wait for a broker, in the order of their sequence numbers.
//!
//! ```text
//!  push ──► memory ──► spool (disk) ──a file at a time──► sending ──► take_oldest
//!              │                                                          ▲
//!              └───────────── while the disk accepts no samples ──────────┘
//! ```
//!
//! Normally, a new sample is written to the spool (a folder on disk) at once. While the disk accepts no samples (it is
//! full, has failed or was never available), new samples stay in memory, up to [`MEMORY_RECORDS_MAX`]. They are written
//! as soon as the disk accepts samples again. If there is no more room, the oldest samples are dropped and counted.
//!
//! Invariant: the samples in `sending` have the lowest sequence numbers. They were read from disk to be
//! sent next. The other samples on disk come after them, and the samples in `memory` come last.

use std::collections::VecDeque;
use std::sync::Arc;

use tracing::{info, warn};

use crate::outgoing::Outgoing;
use crate::spool::Spool;

/// The maximum number of samples that are kept in memory while they cannot be written to disk. At four
/// samples a second, this is enough for two hours. The samples take about 10 MiB.
pub const MEMORY_RECORDS_MAX: usize = 32_768;

/// The samples that still have to be sent to a broker.
#[derive(Debug)]
pub struct Backlog {
    spool: Option<Spool>,
    sending: VecDeque<Outgoing>,
    memory: VecDeque<Outgoing>,
    lost: u64,
    disk_failing: bool,
}

/// A sample that was taken out of the backlog to be sent.
#[derive(Debug, PartialEq, Eq)]
pub struct Taken {
    /// The sample.
    pub record: Outgoing,
    /// Whether the sample is also on disk, in the spool. If so, `Backlog::done` must be called after a broker has
    /// answered for the sample.
    pub spooled: bool,
}

impl Backlog {
    /// Creates a backlog with the samples that an earlier process left in the spool, a folder on disk. Without a spool,
    /// samples are kept in memory only.
    #[must_use]
    pub fn new(spool: Option<Spool>) -> Self {
        Self {
            spool,
            sending: VecDeque::new(),
            memory: VecDeque::new(),
            lost: 0,
            disk_failing: false,
        }
    }

    /// Adds the newest sample.
    pub fn push(&mut self, record: Outgoing) {
        self.memory.push_back(record);
        self.settle();
        while self.memory.len() > MEMORY_RECORDS_MAX {
            self.memory.pop_front();
            self.count_lost(1);
        }
    }

    /// Removes and returns the oldest sample.
    pub fn take_oldest(&mut self) -> Option<Taken> {
        if self.sending.is_empty()
            && let Some(spool) = &mut self.spool
        {
            self.sending = spool.load_next().into();
        }
        if let Some(record) = self.sending.pop_front() {
            return Some(Taken { record, spooled: true });
        }
        self.memory.pop_front().map(|record| Taken { record, spooled: false })
    }

    /// Puts back the sample that [`Self::take_oldest`] returned last, if it could not be sent.
    pub fn put_back(&mut self, taken: Taken) {
        let queue = if taken.spooled { &mut self.sending } else { &mut self.memory };
        queue.push_front(taken.record);
    }

    /// Returns the highest sequence number of the samples on disk, or 0 if there are none.
    #[must_use]
    pub fn last_sequence(&self) -> u64 {
        self.spool.as_ref().and_then(Spool::last_sequence).unwrap_or(0)
    }

    /// Whether the backlog is empty, so that no sample is waiting for delivery to a broker.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sending.is_empty()
            && self.memory.is_empty()
            && !self.spool.as_ref().is_some_and(Spool::has_unloaded)
    }

    /// How many samples wait for a broker.
    #[must_use]
    pub fn len(&self) -> u64 {
        let on_disk = self.spool.as_ref().map_or(0, Spool::unloaded);
        on_disk + (self.sending.len() + self.memory.len()) as u64
    }

    /// Returns the number of samples that are only in memory.
    #[must_use]
    pub fn in_memory(&self) -> u64 {
        self.memory.len() as u64
    }

    /// Marks a sample in the spool as done after a broker has answered for it, so that it can be deleted from disk.
    pub fn done(&mut self, sequence: u64) {
        if let Some(spool) = &mut self.spool {
            spool.done(sequence);
        }
    }

    /// Changes the producer id (`sender`) of the waiting samples from `from` to `to`. Other ids are not changed.
    pub fn hand_over(&mut self, from: &str, to: &Arc<str>) {
        for record in self.sending.iter_mut().chain(&mut self.memory) {
            if *record.sender == *from {
                record.sender = to.clone();
            }
        }
        if let Some(spool) = &mut self.spool {
            spool.hand_over(from, to);
        }
    }

    /// Saves the sent but unanswered samples on disk, so that they survive the end of this process. Returns
    /// whether they are on disk.
    pub fn keep_sent(&mut self, records: &[Outgoing]) -> bool {
        let Some(spool) = &mut self.spool else { return false };
        let kept = spool.keep_sent(records);
        self.count_evicted();
        self.note_disk(kept)
    }

    /// Returns the number of samples that were lost since the last call.
    pub fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    fn settle(&mut self) {
        while let (Some(spool), Some(oldest)) = (&mut self.spool, self.memory.front()) {
            let written = spool.append(oldest);
            self.count_evicted();
            if !self.note_disk(written) {
                return;
            }
            self.memory.pop_front();
        }
    }

    /// Logs the first failure of the disk, and the first success after it. Returns whether the write succeeded.
    fn note_disk(&mut self, written: std::io::Result<()>) -> bool {
        match written {
            Ok(()) => {
                if std::mem::take(&mut self.disk_failing) {
                    info!("samples are written to the spool again");
                }
                true
            }
            Err(error) => {
                if !std::mem::replace(&mut self.disk_failing, true) {
                    warn!(
                        "the spool cannot be written ({error}): samples are kept in memory; free some disk space"
                    );
                }
                false
            }
        }
    }

    fn count_evicted(&mut self) {
        let evicted = self.spool.as_mut().map(Spool::take_evicted).unwrap_or_default();
        for segment in evicted {
            let unsent = self.sending.len();
            self.sending.retain(|record| record.sequence > segment.last);
            self.count_lost(segment.unloaded + (unsent - self.sending.len()) as u64);
        }
    }

    fn count_lost(&mut self, lost: u64) {
        if lost > 0 && self.lost == 0 {
            warn!("there is no room for more samples: the oldest are dropped and counted");
        }
        self.lost += lost;
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::spool::SPOOL_BYTES_MIN;

    fn record(sequence: u64) -> Outgoing {
        Outgoing {
            sender: "p.1".into(),
            sequence,
            topic: "metrics/docker/p/cpu".to_owned(),
            key: "p".to_owned(),
            payload: format!("{{\"ts\":{sequence}}}").into_bytes(),
        }
    }

    fn on(folder: &Path) -> Backlog {
        Backlog::new(Some(Spool::open(folder, SPOOL_BYTES_MIN, "p").expect("opened")))
    }

    fn take_all(backlog: &mut Backlog) -> Vec<(u64, bool)> {
        std::iter::from_fn(|| backlog.take_oldest())
            .map(|taken| (taken.record.sequence, taken.spooled))
            .collect()
    }

    #[test]
    fn samples_come_out_in_order_while_others_come_in() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut backlog = on(folder.path());
        (1..=3).for_each(|n| backlog.push(record(n)));
        assert_eq!(backlog.len(), 3);
        let first = backlog.take_oldest().expect("a sample");
        assert_eq!(first.record.sequence, 1);
        backlog.put_back(first);
        backlog.push(record(4));
        assert_eq!(backlog.len(), 4);
        assert_eq!(take_all(&mut backlog), [(1, true), (2, true), (3, true), (4, true)]);
        assert!(backlog.is_empty());
    }

    #[test]
    fn without_a_disk_memory_keeps_the_newest_and_counts_the_lost() {
        let mut backlog = Backlog::new(None);
        let pushed = MEMORY_RECORDS_MAX as u64 + 10;
        (1..=pushed).for_each(|n| backlog.push(record(n)));
        assert_eq!(backlog.take_lost(), 10);
        assert_eq!(backlog.take_lost(), 0);
        assert_eq!(backlog.take_oldest(), Some(Taken { record: record(11), spooled: false }));
        assert_eq!(backlog.len(), pushed - 11);
    }

    #[test]
    fn a_disk_that_fails_for_a_while_costs_nothing_and_keeps_the_order() {
        let folder = tempfile::tempdir().expect("a folder");
        let place = folder.path().join("spool");
        let mut backlog = on(&place);
        backlog.push(record(1));
        // The test simulates a failing disk by moving the folder away, so that no file can be created. It first removes
        // a sample from the backlog. This closes the current file, so the next sample needs a new file.
        assert_eq!(backlog.take_oldest().map(|taken| taken.record.sequence), Some(1));
        std::fs::rename(&place, folder.path().join("away")).expect("moved");
        backlog.push(record(2));
        backlog.push(record(3));
        assert_eq!(backlog.len(), 2);
        std::fs::rename(folder.path().join("away"), &place).expect("back");
        backlog.push(record(4));
        assert_eq!(take_all(&mut backlog), [(2, true), (3, true), (4, true)]);
        assert_eq!(backlog.take_lost(), 0);
    }

    #[test]
    fn what_is_evicted_under_the_sender_is_counted_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut backlog = on(folder.path());
        (1..=10).for_each(|n| backlog.push(record(n)));
        assert_eq!(backlog.take_oldest().map(|taken| taken.record.sequence), Some(1));
        (11..=3000).for_each(|n| backlog.push(record(n)));
        let left = take_all(&mut backlog);
        assert_eq!(backlog.take_lost() + left.len() as u64, 2999);
        assert_eq!(left.last(), Some(&(3000, true)));
        assert!(left.windows(2).all(|pair| pair[0].0 + 1 == pair[1].0));
    }
}
