//! The backlog: samples that wait for a broker, in the order of their sequence numbers.
//!
//! ```text
//!  push ──► memory ──► spool (disk) ──a file at a time──► sending ──► pop_oldest
//!              │                                                          ▲
//!              └───────────── while the spool is not writable ────────────┘
//! ```
//!
//! Normally, a new sample is written to the spool at once. While the spool is not writable (the disk is full, has
//! failed or was never available), new samples stay in memory, up to [`MEMORY_RECORDS_MAX`] and
//! [`MEMORY_BYTES_MAX`]. They are written as soon as it is writable again. If the backlog is full, the oldest samples
//! are dropped and counted.
//!
//! Invariant: the samples in `sending` have the lowest sequence numbers. They were read from disk to be
//! sent next. The other samples on disk come after them, and the samples in `memory` come last.

use std::collections::VecDeque;
use std::sync::Arc;

use tracing::{info, warn};

use crate::record::OutgoingRecord;
use crate::spool::Spool;

/// The maximum number of samples that are kept in memory while they cannot be written to disk. At four
/// samples a second, this is enough for two hours. The samples take about 10 MiB.
pub const MEMORY_RECORDS_MAX: usize = 32_768;

/// The maximum total size of their payloads, in bytes. A scrape is thousands of times as large as a sample.
const MEMORY_BYTES_MAX: usize = 64 << 20;

/// The samples that still have to be sent to a broker.
#[derive(Debug, Default)]
pub struct Backlog {
    spool: Option<Spool>,
    sending: VecDeque<OutgoingRecord>,
    memory: VecDeque<OutgoingRecord>,
    /// The total size of the payloads in `memory`.
    memory_bytes: usize,
    lost: u64,
    disk_failing: bool,
}

/// A sample that was taken out of the backlog to be sent.
#[derive(Debug, PartialEq, Eq)]
pub struct BacklogEntry {
    pub record: OutgoingRecord,
    /// Whether the sample is also on disk, in the spool. If so, `Backlog::ack` must be called after a broker has
    /// acknowledged or rejected the sample.
    pub spooled: bool,
}

impl Backlog {
    /// Creates a backlog with the samples that an earlier process left in the spool. Without a spool,
    /// samples are kept in memory only.
    pub fn new(spool: Option<Spool>) -> Self {
        Self {
            spool,
            ..Self::default()
        }
    }

    /// Adds the newest sample.
    pub fn push(&mut self, record: OutgoingRecord) {
        self.memory_bytes += record.payload.len();
        self.memory.push_back(record);
        self.flush_to_spool();
        while self.memory.len() > MEMORY_RECORDS_MAX || self.memory_bytes > MEMORY_BYTES_MAX {
            self.pop_memory();
            self.count_lost(1);
        }
    }

    /// Begins to sync the samples that were written to the spool.
    pub fn sync(&mut self) {
        if let Some(spool) = &mut self.spool {
            spool.sync();
        }
    }

    /// Removes and returns the oldest sample.
    pub fn pop_oldest(&mut self) -> Option<BacklogEntry> {
        if self.sending.is_empty()
            && let Some(spool) = &mut self.spool
        {
            self.sending = spool.load_next().into();
        }

        if let Some(record) = self.sending.pop_front() {
            return Some(BacklogEntry {
                record,
                spooled: true,
            });
        }

        self.pop_memory().map(|record| BacklogEntry {
            record,
            spooled: false,
        })
    }

    /// Puts back the sample that [`Self::pop_oldest`] returned last, if it could not be sent.
    pub fn push_front(&mut self, entry: BacklogEntry) {
        if entry.spooled {
            self.sending.push_front(entry.record);
        } else {
            self.memory_bytes += entry.record.payload.len();
            self.memory.push_front(entry.record);
        }
    }

    /// Returns the highest sequence number of the samples on disk, or 0 if there are none.
    pub fn last_sequence(&self) -> u64 {
        self.spool
            .as_ref()
            .and_then(Spool::last_sequence)
            .unwrap_or(0)
    }

    pub fn is_empty(&self) -> bool {
        self.sending.is_empty()
            && self.memory.is_empty()
            && !self.spool.as_ref().is_some_and(Spool::has_unloaded)
    }

    pub fn len(&self) -> u64 {
        let on_disk = self.spool.as_ref().map_or(0, Spool::unloaded);
        on_disk + (self.sending.len() + self.memory.len()) as u64
    }

    pub fn in_memory(&self) -> u64 {
        self.memory.len() as u64
    }

    /// Marks a spooled sample as acknowledged or rejected by a broker, so that it can be deleted from disk.
    pub fn ack(&mut self, sequence: u64) {
        if let Some(spool) = &mut self.spool {
            spool.ack(sequence);
        }
    }

    /// Changes the producer id of the waiting samples from `from` to `to`. Other ids are not changed.
    pub fn reassign_producer_id(&mut self, from: &str, to: &Arc<str>) {
        for record in self.sending.iter_mut().chain(&mut self.memory) {
            if *record.producer_id == *from {
                record.producer_id = to.clone();
            }
        }
        if let Some(spool) = &mut self.spool {
            spool.reassign_producer_id(from, to);
        }
    }

    /// Spools the in-flight samples, so that they survive the end of this process. Returns whether they are on disk.
    pub fn spool_in_flight(&mut self, records: &[OutgoingRecord]) -> bool {
        let Some(spool) = &mut self.spool else {
            return false;
        };
        let result = spool.save_in_flight(records);
        self.count_evicted();
        self.track_write_result(result)
    }

    /// Returns the number of samples that were lost since the last call.
    pub fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    fn pop_memory(&mut self) -> Option<OutgoingRecord> {
        let record = self.memory.pop_front()?;
        self.memory_bytes -= record.payload.len();
        Some(record)
    }

    fn flush_to_spool(&mut self) {
        while let (Some(spool), Some(oldest)) = (&mut self.spool, self.memory.front()) {
            let written = spool.append(oldest);
            self.count_evicted();
            if !self.track_write_result(written) {
                return;
            }
            self.pop_memory();
        }
    }

    /// Logs the first failure of the disk, and the first success after it. Returns whether the write succeeded.
    fn track_write_result(&mut self, written: std::io::Result<()>) -> bool {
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
        let Some(spool) = &mut self.spool else {
            return;
        };
        for segment in spool.take_evicted() {
            let unsent = self.sending.len();
            self.sending.retain(|record| record.sequence > segment.last);
            self.count_lost(segment.unloaded + (unsent - self.sending.len()) as u64);
        }
    }

    fn count_lost(&mut self, lost: u64) {
        if lost > 0 && self.lost == 0 {
            warn!("the backlog is full: dropping the oldest samples");
        }
        self.lost += lost;
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::spool::SPOOL_BYTES_MIN;

    fn backlog_in(dir: &Path) -> Backlog {
        Backlog::new(Some(Spool::open(dir, SPOOL_BYTES_MIN).expect("opened")))
    }

    fn take_all(backlog: &mut Backlog) -> Vec<(u64, bool)> {
        std::iter::from_fn(|| backlog.pop_oldest())
            .map(|entry| (entry.record.sequence, entry.spooled))
            .collect()
    }

    #[test]
    fn order_is_kept_when_pushes_and_pops_interleave() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut backlog = backlog_in(dir.path());
        (1..=3).for_each(|n| backlog.push(OutgoingRecord::example(n)));
        assert_eq!(backlog.len(), 3);

        let first = backlog.pop_oldest().expect("a sample");
        assert_eq!(first.record.sequence, 1);
        backlog.push_front(first);
        backlog.push(OutgoingRecord::example(4));
        assert_eq!(backlog.len(), 4);
        assert_eq!(
            take_all(&mut backlog),
            [(1, true), (2, true), (3, true), (4, true)]
        );
        assert!(backlog.is_empty());
    }

    #[test]
    fn without_a_spool_the_oldest_samples_are_dropped_and_counted() {
        let mut backlog = Backlog::new(None);
        let pushed = MEMORY_RECORDS_MAX as u64 + 10;
        (1..=pushed).for_each(|n| backlog.push(OutgoingRecord::example(n)));
        assert_eq!(backlog.take_lost(), 10);
        assert_eq!(backlog.take_lost(), 0);
        let oldest = BacklogEntry {
            record: OutgoingRecord::example(11),
            spooled: false,
        };
        assert_eq!(backlog.pop_oldest(), Some(oldest));
        assert_eq!(backlog.len(), pushed - 11);
    }

    #[test]
    fn a_temporary_disk_failure_loses_nothing_and_keeps_the_order() {
        let dir = tempfile::tempdir().expect("a directory");
        let spool_dir = dir.path().join("spool");
        let mut backlog = backlog_in(&spool_dir);
        backlog.push(OutgoingRecord::example(1));

        // The test simulates a failing disk by moving the directory away, so that no file can be created. It first
        // removes a sample from the backlog. This closes the current file, so the next sample needs a new file.
        assert_eq!(
            backlog.pop_oldest().map(|entry| entry.record.sequence),
            Some(1)
        );

        std::fs::rename(&spool_dir, dir.path().join("away")).expect("moved");
        backlog.push(OutgoingRecord::example(2));
        backlog.push(OutgoingRecord::example(3));
        assert_eq!(backlog.len(), 2);

        std::fs::rename(dir.path().join("away"), &spool_dir).expect("back");
        backlog.push(OutgoingRecord::example(4));
        assert_eq!(take_all(&mut backlog), [(2, true), (3, true), (4, true)]);
        assert_eq!(backlog.take_lost(), 0);
    }

    #[test]
    fn samples_evicted_while_sending_are_counted_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut backlog = backlog_in(dir.path());
        (1..=10).for_each(|n| backlog.push(OutgoingRecord::example(n)));
        assert_eq!(
            backlog.pop_oldest().map(|entry| entry.record.sequence),
            Some(1)
        );

        (11..=3000).for_each(|n| backlog.push(OutgoingRecord::example(n)));
        let remaining = take_all(&mut backlog);
        assert_eq!(backlog.take_lost() + remaining.len() as u64, 2999);
        assert_eq!(remaining.last(), Some(&(3000, true)));
        assert!(remaining.windows(2).all(|pair| pair[0].0 + 1 == pair[1].0));
    }
}
