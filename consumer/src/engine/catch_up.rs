//! Tracks the backlog: the records that were stored while no consumer was running.
//!
//! The backlog is read first, as fast as it arrives, and evaluated like all other records. A problem may begin and end
//! within the backlog. So notifications wait until the whole backlog is read, and report each alert's final state.
//!
//! The backlog of a partition ends at the offset where its log ended when the consumer connected. The consumer may
//! never reach that offset, because the last records may belong to topics that it does not subscribe to. So the backlog
//! also counts as finished if no backlog record arrives for one tick (half a second). In any case it counts as finished
//! after [`TICKS_MAX`] ticks. It also counts as finished if no broker has reported the end offsets by the second tick.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};

/// The timeout for catching up, in ticks of half a second. After it, notifications are sent even if records remain.
const TICKS_MAX: u32 = 240;

/// Tracks how far the consumer has read the records that were stored before it connected.
#[derive(Debug, Default)]
pub(super) struct CatchUpTracker {
    end_offsets: BTreeMap<PartitionId, Offset>,
    /// Whether the consumer still waits for a broker to report the end offsets of the partitions.
    awaiting_end_offsets: bool,
    has_progress: bool,
    ticks: u32,
}

impl CatchUpTracker {
    /// Creates a tracker for the records before these log end offsets.
    pub(super) fn new(end_offsets: &[(PartitionId, Offset)]) -> Self {
        // `tick` stops waiting for the backlog if no record was read since the previous tick. `has_progress` starts as
        // true, so that the first record has time to arrive.
        Self {
            end_offsets: end_offsets.iter().copied().collect(),
            has_progress: true,
            ..Self::default()
        }
    }

    /// Creates a tracker whose end offsets a broker has yet to report.
    pub(super) fn awaiting_end_offsets() -> Self {
        Self {
            awaiting_end_offsets: true,
            ..Self::new(&[])
        }
    }

    /// Advances past a record. Returns whether it belongs to the backlog.
    pub(super) fn on_record(&mut self, partition: PartitionId, offset: Offset) -> bool {
        let Some(end) = self.end_offsets.get(&partition).copied() else {
            return false;
        };
        if offset.next() >= end {
            self.end_offsets.remove(&partition);
        }
        self.has_progress = true;
        offset < end
    }

    /// Called every half second. Stops waiting for the backlog if none of its records has arrived since the last call,
    /// or if reading it takes too long.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        if !std::mem::take(&mut self.has_progress) || self.ticks >= TICKS_MAX {
            self.end_offsets.clear();
            self.awaiting_end_offsets = false;
        }
    }

    pub(super) fn is_caught_up(&self) -> bool {
        self.end_offsets.is_empty() && !self.awaiting_end_offsets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P0: PartitionId = PartitionId(0);
    const P1: PartitionId = PartitionId(1);

    #[test]
    fn the_backlog_ends_with_the_last_record_of_each_partition() {
        let mut tracker = CatchUpTracker::new(&[(P0, Offset(5)), (P1, Offset(9))]);
        assert!(tracker.on_record(P0, Offset(3)) && tracker.on_record(P0, Offset(4)));
        assert!(!tracker.on_record(P0, Offset(5)) && !tracker.is_caught_up());
        tracker.tick();
        // This partition's backlog ends at offset 9. The backlog must count as finished even if the received offsets
        // skip that end and jump from 6 to 12.
        assert!(tracker.on_record(P1, Offset(6)) && !tracker.on_record(P1, Offset(12)));
        assert!(tracker.is_caught_up());
    }

    #[test]
    fn the_backlog_ends_when_idle_or_after_the_timeout() {
        let mut tracker = CatchUpTracker::new(&[(P0, Offset(5))]);
        tracker.on_record(P0, Offset(3));
        tracker.tick();
        assert!(!tracker.is_caught_up());

        tracker.tick();
        assert!(tracker.is_caught_up());
        let mut tracker = CatchUpTracker::new(&[(P0, Offset(u64::MAX))]);
        for n in 0..u64::from(TICKS_MAX) {
            assert!(!tracker.is_caught_up());
            tracker.on_record(P0, Offset(n));
            tracker.tick();
        }
        assert!(tracker.is_caught_up());
    }
}
