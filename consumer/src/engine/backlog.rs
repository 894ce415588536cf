//! Compares this consumer's offsets with the broker's, and handles the backlog: the records that were stored while no
//! consumer was running.
//!
//! The backlog is read first, as fast as it arrives, and judged like all other records. A problem may
//! begin and end within the backlog. So notifications wait until the whole backlog is read, and report
//! only what is still true then.
//!
//! The backlog of a partition ends at the offset where its log ended when the consumer connected. The consumer may
//! never reach that offset, because the last records may belong to topics that it does not subscribe to. So the backlog
//! also counts as finished if no backlog record arrives for one tick (half a second). In any case it counts as finished
//! after [`TICKS_MAX`] ticks. It also counts as finished if no broker has reported the end offsets by the second tick.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};

use super::keeping::Unwritten;
use super::{Engine, Processed};

/// The maximum time for reading the backlog, in ticks of half a second (two minutes in total). The
/// backlog consists of the records that were stored while no consumer was running. When this time is up,
/// people are notified of the current alerts even if the backlog is not completely read.
const TICKS_MAX: u32 = 240;

/// The backlog: the unread records that were stored before the consumer connected.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    ends: BTreeMap<PartitionId, Offset>,
    /// Whether the consumer still waits for a broker to report the end offsets of the partitions.
    awaited: bool,
    read: bool,
    ticks: u32,
}

impl Backlog {
    /// Creates a backlog of the records before these offsets, which are the ends of the partitions' logs.
    pub(super) fn new(ends: &[(PartitionId, Offset)]) -> Self {
        // `tick` stops waiting for the backlog if no record was read since the previous tick. `read` starts as true, so
        // that the first record has time to arrive.
        Self { ends: ends.iter().copied().collect(), awaited: false, read: true, ticks: 0 }
    }

    /// Notes that a record has arrived. Returns whether it belongs to the backlog, which means that it was stored
    /// before the consumer connected.
    pub(super) fn take(&mut self, partition: PartitionId, offset: Offset) -> bool {
        let Some(end) = self.ends.get(&partition).copied() else { return false };
        if offset.next() >= end {
            self.ends.remove(&partition);
        }
        self.read = true;
        offset < end
    }

    /// Called every half second. Stops waiting for the backlog (the records stored before the consumer connected) if no
    /// backlog record has arrived since the last call, or if reading the backlog takes too long.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        if !std::mem::take(&mut self.read) || self.ticks >= TICKS_MAX {
            self.ends.clear();
            self.awaited = false;
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.ends.is_empty() && !self.awaited
    }
}

impl Engine {
    /// Sets the backlog: the records that were already stored when the consumer connected. `ends` holds the backlog's
    /// end offset in each partition. Notifications wait until the whole backlog is read.
    pub fn read_backlog(&mut self, ends: &[(PartitionId, Offset)]) {
        self.backlog = Backlog::new(ends);
    }

    /// Holds back notifications until the backlog is read, because the backlog may change what they must
    /// say. The backlog consists of the records that were stored while the consumer was not running.
    pub fn await_backlog(&mut self) {
        self.backlog = Backlog { awaited: true, read: true, ..Backlog::default() };
    }

    /// Checks whether the backlog (the records stored before this consumer connected) has been read. Called every half
    /// second, even while another consumer with the same name is active.
    pub fn pass_backlog(&mut self) {
        self.backlog.tick();
    }

    /// Returns the partitions in which the broker would resend records that this consumer has already processed.
    /// `positions` holds the offset at which the broker will start in each partition. Each result is (partition, the
    /// broker's start offset, the first unprocessed offset).
    #[must_use]
    pub fn behind(
        &self,
        positions: &[(PartitionId, Offset)],
    ) -> Vec<(PartitionId, Offset, Offset)> {
        let next = |partition| self.parts.memory.next.get(partition).copied();
        positions
            .iter()
            .filter_map(|(p, position)| Some((*p, *position, next(p).filter(|n| position < n)?)))
            .collect()
    }

    /// Sets the read position of a partition to `position`. It is called when the partition's log ends
    /// before the last processed offset, which shows that the log was replaced.
    pub fn restart_partition(&mut self, partition: PartitionId, position: Offset) {
        self.parts.memory.restart(partition, position);
        self.unacknowledged.remove(&partition);
        if let Some((_, processed)) = &mut self.unrecorded {
            processed.remove(&partition);
        }
        self.unwritten.soon();
    }

    /// Returns the last processed record of a partition, which can then be acknowledged. Returns `None` until the state
    /// file is written and the broker has stored all records about alerts. This ensures that a record is acknowledged
    /// only when the results of processing it would survive the loss of this machine.
    #[must_use]
    pub fn last_processed(&self, partition: PartitionId) -> Option<Processed> {
        let known =
            self.unwritten == Unwritten::Nothing && self.parts.memory.announcements.is_empty();
        if !known || self.parts.store.is_none() {
            return None;
        }
        let of_partition = self.parts.memory.processed.iter().filter(|((_, p), _)| *p == partition);
        let ((topic, _), offset) = of_partition.max_by_key(|(_, offset)| **offset)?;
        Some((topic.clone(), *offset, partition))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZERO: PartitionId = PartitionId(0);
    const ONE: PartitionId = PartitionId(1);

    #[test]
    fn it_ends_with_the_last_record_of_each_partition() {
        let mut backlog = Backlog::new(&[(ZERO, Offset(5)), (ONE, Offset(9))]);
        assert!(backlog.take(ZERO, Offset(3)) && backlog.take(ZERO, Offset(4)));
        assert!(!backlog.take(ZERO, Offset(5)) && !backlog.is_over());
        backlog.tick();
        // This partition's backlog ends at offset 9. The backlog must count as finished even if the received offsets
        // skip that end and jump from 6 to 12.
        assert!(backlog.take(ONE, Offset(6)) && !backlog.take(ONE, Offset(12)));
        assert!(backlog.is_over());
    }

    #[test]
    fn it_is_over_when_no_more_of_it_comes_and_never_lasts_for_ever() {
        let mut backlog = Backlog::new(&[(ZERO, Offset(5))]);
        backlog.take(ZERO, Offset(3));
        backlog.tick();
        assert!(!backlog.is_over());
        backlog.tick();
        assert!(backlog.is_over());
        let mut backlog = Backlog::new(&[(ZERO, Offset(u64::MAX))]);
        for n in 0..u64::from(TICKS_MAX) {
            assert!(!backlog.is_over());
            backlog.take(ZERO, Offset(n));
            backlog.tick();
        }
        assert!(backlog.is_over());
    }
}
