//! Determines when records were received, for readers that search by time.
//!
//! A record gets its timestamp from the broker that receives it, and the leader of its partition may correct the
//! timestamp (see `timestamp.rs`). If a clock runs ahead and is then set back, the records written before the
//! correction have timestamps in the future, and later records have lower timestamps. So a partition consists of
//! ranges, within which timestamps never decrease. Usually there is only one range. A search by time looks at each
//! range separately. A timestamp in the future is replaced by the latest time at which the record can have been
//! received: when a later range began, or now.
//!
//! Not handled: a timestamp is recognized as wrong only while it is more than `CLOCK_SKEW_US_MAX` in the future. Once
//! the clock has come closer than that, the wrong timestamp is taken as the time at which the record was received.
//! A search that begins between the real and the wrong time then starts at that record, as it would in Kafka. It reads
//! too much, but it misses nothing.

use std::cell::OnceCell;

use aklight_common::Offset;
use aklight_log::TimestampRange;

use crate::partition::Partition;
use crate::timestamp::CLOCK_SKEW_US_MAX;

/// A part of a partition in which the records' timestamps never decrease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MonotonicRange {
    /// The offset of the first record in this part of the partition.
    pub from: Offset,
    /// The offset after the last record of this part of the partition.
    pub end: Offset,
    /// An upper bound on the time at which the records of this part were received. They arrived before any later part
    /// of the partition began. So the bound is the earliest start time of the later parts, or the current time if that
    /// is earlier.
    pub ingest_max_us: u64,
}

/// The times at which the records of a partition were received.
pub(crate) struct IngestTimes<'a> {
    partition: &'a Partition,
    now_us: u64,
    ranges: OnceCell<Vec<MonotonicRange>>,
}

impl<'a> IngestTimes<'a> {
    /// Prepares a search by time in a partition. The clock is read once, here.
    pub fn new(partition: &'a Partition) -> Self {
        Self {
            partition,
            now_us: partition.now_us(),
            ranges: OnceCell::new(),
        }
    }

    /// Returns the parts of the partition in which timestamps never decrease, in order.
    pub fn ranges(&self) -> &[MonotonicRange] {
        self.ranges.get_or_init(|| {
            // `ingest_max_us` is the latest time at which a part's records can have been received: the earliest start
            // time of all later parts. To compute it, the loop goes through the parts backwards.
            let mut end = Offset(u64::MAX);
            let mut ingest_max_us = self.now_us;
            let mut ranges = Vec::new();
            for TimestampRange { from, begin_us } in
                timestamp_ranges(self.partition).into_iter().rev()
            {
                ranges.push(MonotonicRange {
                    from,
                    end,
                    ingest_max_us,
                });
                end = from;
                ingest_max_us = ingest_max_us.min(begin_us);
            }
            ranges.reverse();
            ranges
        })
    }

    /// Returns a timestamp that the last record of a topic has reached, if the topic has any record since `since_us`.
    /// After a clock was set back, there is no such limit, and this is 0.
    pub fn last_time_us_min(&self, since_us: u64) -> u64 {
        if self.ranges().len() > 1 { 0 } else { since_us }
    }

    /// Returns the lowest timestamp that is too far in the future to be believed.
    pub const fn future_us(&self) -> u64 {
        self.now_us.saturating_add(CLOCK_SKEW_US_MAX + 1)
    }

    /// Returns when the record at `offset` was received. This is its timestamp `time_us`, unless the timestamp is far
    /// in the future. In that case, returns the latest time at which the record can have been received.
    pub fn ingest_time_us(&self, offset: Offset, time_us: u64) -> u64 {
        if time_us < self.future_us() {
            return time_us;
        }
        let containing = self.ranges().iter().find(|range| offset < range.end);
        containing.map_or(self.now_us, |range| range.ingest_max_us)
    }
}

/// Returns the ranges of the base and of the log within which timestamps never decrease, in order.
fn timestamp_ranges(partition: &Partition) -> Vec<TimestampRange> {
    // The log is read first, because the base is extended before the log is purged.
    let in_log = partition.log.timestamp_ranges();
    let base = partition.base();
    let mut ranges = base.timestamp_ranges();

    let later = in_log.partition_point(|range| range.from <= base.end());
    if let Some(first) = in_log[..later].last() {
        // The log's first segment may begin with records that the base has too, so its start time can be earlier than
        // the base's last record although the clock was not set back.
        let steps_back = |last_us| {
            first.begin_us < last_us
                && partition.log.offset_at_time(base.end(), last_us) > base.end()
        };
        if ranges.is_empty() || base.last_time_us().is_some_and(steps_back) {
            ranges.push(TimestampRange {
                from: base.end(),
                ..*first
            });
        }
    }
    ranges.extend_from_slice(&in_log[later..]);
    ranges
}
