//! Tracks the backlog: the records that were stored while no consumer was running.
//!
//! The backlog is read first, as fast as it arrives, and evaluated like all other records. A problem may begin and end
//! within the backlog. So notifications wait until the whole backlog is read, and report only what is still true then.
//!
//! The backlog of a partition ends at the offset where its log ended when the consumer connected. The consumer may
//! never reach that offset, because the last records may belong to topics that it does not subscribe to. So the backlog
//! also counts as finished if no backlog record arrives for one tick (half a second). In any case it counts as finished
//! after [`TICKS_MAX`] ticks. It also counts as finished if no broker has reported the end offsets by the second tick.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};

/// The maximum time for reading the backlog, in ticks of half a second (two minutes in total). The backlog consists of
/// the records that were stored while no consumer was running. When this time is up, users are notified of the current
/// alerts even if the backlog is not completely read.
const TICKS_MAX: u32 = 240;

/// The backlog: the unread records that were stored before the consumer connected.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    ends: BTreeMap<PartitionId, Offset>,
    /// Whether the consumer still waits for a broker to report the end offsets of the partitions.
    awaiting_ends: bool,
    has_progress: bool,
    ticks: u32,
}

impl Backlog {
    /// Creates a backlog of the records before these offsets, which are the ends of the partitions' logs.
    pub(super) fn new(ends: &[(PartitionId, Offset)]) -> Self {
        // `tick` stops waiting for the backlog if no record was read since the previous tick. `has_progress` starts as
        // true, so that the first record has time to arrive.
        Self { ends: ends.iter().copied().collect(), has_progress: true, ..Self::default() }
    }

    /// Creates a backlog whose end offsets a broker has yet to report.
    pub(super) fn awaiting_ends() -> Self {
        Self { awaiting_ends: true, ..Self::new(&[]) }
    }

    /// Notes that a record has arrived. Returns whether it belongs to the backlog, which means that it was stored
    /// before the consumer connected.
    pub(super) fn on_record(&mut self, partition: PartitionId, offset: Offset) -> bool {
        let Some(end) = self.ends.get(&partition).copied() else { return false };
        if offset.next() >= end {
            self.ends.remove(&partition);
        }
        self.has_progress = true;
        offset < end
    }

    /// Called every half second. Stops waiting for the backlog if none of its records has arrived since the last call,
    /// or if reading it takes too long.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        if !std::mem::take(&mut self.has_progress) || self.ticks >= TICKS_MAX {
            self.ends.clear();
            self.awaiting_ends = false;
        }
    }

    pub(super) fn is_drained(&self) -> bool {
        self.ends.is_empty() && !self.awaiting_ends
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZERO: PartitionId = PartitionId(0);
    const ONE: PartitionId = PartitionId(1);

    #[test]
    fn the_backlog_ends_with_the_last_record_of_each_partition() {
        let mut backlog = Backlog::new(&[(ZERO, Offset(5)), (ONE, Offset(9))]);
        assert!(backlog.on_record(ZERO, Offset(3)) && backlog.on_record(ZERO, Offset(4)));
        assert!(!backlog.on_record(ZERO, Offset(5)) && !backlog.is_drained());
        backlog.tick();
        // This partition's backlog ends at offset 9. The backlog must count as finished even if the received offsets
        // skip that end and jump from 6 to 12.
        assert!(backlog.on_record(ONE, Offset(6)) && !backlog.on_record(ONE, Offset(12)));
        assert!(backlog.is_drained());
    }

    #[test]
    fn the_backlog_ends_when_idle_or_after_the_timeout() {
        let mut backlog = Backlog::new(&[(ZERO, Offset(5))]);
        backlog.on_record(ZERO, Offset(3));
        backlog.tick();
        assert!(!backlog.is_drained());
        backlog.tick();
        assert!(backlog.is_drained());
        let mut backlog = Backlog::new(&[(ZERO, Offset(u64::MAX))]);
        for n in 0..u64::from(TICKS_MAX) {
            assert!(!backlog.is_drained());
            backlog.on_record(ZERO, Offset(n));
            backlog.tick();
        }
        assert!(backlog.is_drained());
    }
}
