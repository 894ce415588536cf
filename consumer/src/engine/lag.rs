//! Measures how long records wait in the log before this consumer processes them.
//!
//! The difference between the end of a log and the consumer's position says little, because the consumer reads only
//! some of the topics. The timestamps of samples come from the clocks of other hosts. So the end offsets are polled,
//! and a record has waited at least since the first poll that showed it.

use std::collections::{BTreeMap, VecDeque};

use aklight_client::PartitionInfo;
use aklight_common::{Offset, PartitionId};

/// The maximum number of end offsets that are kept of a partition. With more, every second one is dropped.
const ENDS_MAX: usize = 128;

/// The end offsets of the partitions from which the consumer has received records.
#[derive(Debug, Default)]
pub(super) struct LagTracker(BTreeMap<PartitionId, PartitionLag>);

#[derive(Debug, Default)]
struct PartitionLag {
    /// The first unprocessed offset at the previous poll.
    next: Offset,
    /// The polled end offsets that were not reached then, oldest first.
    ends: VecDeque<PolledEnd>,
}

#[derive(Debug)]
struct PolledEnd {
    offset: Offset,
    polled_ms: u64,
}

impl LagTracker {
    /// Returns how long the last processed record has waited, in milliseconds, in the partition where that is longest.
    /// Partitions from which nothing was processed since the previous call do not count. `next_offsets` has the first
    /// unprocessed offset of each partition, and `now_ms` is by the monotonic clock.
    pub(super) fn on_poll(
        &mut self,
        partitions: &[PartitionInfo],
        next_offsets: &BTreeMap<PartitionId, Offset>,
        now_ms: u64,
    ) -> u64 {
        self.0.retain(|id, _| next_offsets.contains_key(id));

        let mut lag_ms = 0;
        for partition in partitions {
            if let Some(next) = next_offsets.get(&partition.id) {
                let lag = self.0.entry(partition.id).or_default();
                lag_ms = lag_ms.max(lag.update(*next, partition.end, now_ms));
            }
        }
        lag_ms
    }
}

impl PartitionLag {
    fn update(&mut self, next: Offset, end: Offset, now_ms: u64) -> u64 {
        // The log was replaced.
        if next < self.next {
            self.ends.clear();
        }
        let has_advanced = next > self.next;
        self.next = next;
        self.ends.retain(|polled| polled.offset >= next);
        let lag_ms = match self.ends.front() {
            Some(polled) if has_advanced => now_ms.saturating_sub(polled.polled_ms),
            _ => 0,
        };

        if self.ends.len() == ENDS_MAX {
            let mut is_kept = false;
            self.ends.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
        }
        if end > next && self.ends.back().is_none_or(|polled| polled.offset < end) {
            self.ends.push_back(PolledEnd {
                offset: end,
                polled_ms: now_ms,
            });
        }
        lag_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lag in seconds after some polls, 4 s apart. `written` and `processed` give the offsets at a poll.
    fn lag_after(polls: u64, written: impl Fn(u64) -> u64, processed: impl Fn(u64) -> u64) -> u64 {
        let mut lag = PartitionLag::default();
        let mut lag_ms = 0;
        for poll in 1..=polls {
            lag_ms = lag.update(Offset(processed(poll)), Offset(written(poll)), poll * 4_000);
            assert!(lag.ends.len() <= ENDS_MAX);
        }
        lag_ms / 1000
    }

    #[test]
    fn a_consumer_at_half_the_speed_lags_by_half_the_time() {
        assert_eq!(lag_after(100, |poll| poll * 100, |poll| poll * 50), 200);

        let lag = lag_after(10_000, |poll| poll * 100, |poll| poll * 50);
        assert!((1_000..=20_000).contains(&lag), "{lag}");
    }

    #[test]
    fn records_of_other_topics_are_no_lag() {
        let written = |poll| poll * 1000;
        assert_eq!(lag_after(100, written, |_| 1), 0);
        assert_eq!(lag_after(100, written, |poll| poll / 100 * 99_500 + 1), 0);
    }
}
