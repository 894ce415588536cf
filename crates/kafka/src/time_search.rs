//! Finds the offset for a timestamp (ListOffsets).
//!
//! Producers' timestamps can come in any order, so the log's index of the broker's timestamps does not help. Instead,
//! each partition that is searched gets an index in memory: the highest timestamp in each range of offsets. A search
//! reads only the ranges that can hold its result, and extends the index as far as it needs.
//!
//! The index covers all topics of the partition, so that all clients can share it. Committed records never change, and
//! deleting some only leaves a maximum too high. So the index never has to be rebuilt.

use std::collections::HashMap;
use std::ops::Range;

use aklight_common::{Offset, PartitionId, Pattern};
use aklight_store::reading::IsolationLevel;
use aklight_store::{CreateTimeRange, StoreHandle};
use parking_lot::Mutex;

use super::codec::batch::NO_TIMESTAMP;
use super::error::{KafkaError, UNSUPPORTED_VERSION};

/// The sentinel timestamps of ListOffsets.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
pub(super) const MAX_TIMESTAMP: i64 = -3;

/// The number of bytes that are indexed before other tasks may run. It is also the initial size of a range.
const READ_BYTES: usize = 256 << 10;

/// The maximum number of ranges of a partition, which take 96 KiB. At this limit, the size of a range is doubled.
const RANGES_MAX: usize = 4096;

/// Consecutive ranges of one partition's offsets. No record before the first one can be read.
#[derive(Default)]
struct TimeIndex {
    ranges: Vec<CreateTimeRange>,
    /// How often the size of a range was doubled.
    doublings: u32,
}

fn merge(first: CreateTimeRange, second: CreateTimeRange) -> CreateTimeRange {
    let time_ms_max = first.time_ms_max.max(second.time_ms_max);
    CreateTimeRange {
        end: second.end,
        bytes: first.bytes + second.bytes,
        time_ms_max,
    }
}

impl TimeIndex {
    fn end(&self) -> Offset {
        self.ranges.last().map_or(Offset(0), |last| last.end)
    }

    /// Adds the range that follows the last one, and forgets those before the log start offset.
    fn push(&mut self, range: CreateTimeRange, start: Offset) {
        let deleted = self.ranges.partition_point(|range| range.end <= start);
        self.ranges.drain(..deleted);
        match self.ranges.last_mut() {
            Some(last) if last.bytes < READ_BYTES << self.doublings => *last = merge(*last, range),
            _ => self.ranges.push(range),
        }

        if self.ranges.len() >= RANGES_MAX {
            let pairs = self.ranges.chunks(2);
            self.ranges = pairs
                .filter_map(|pair| pair.iter().copied().reduce(merge))
                .collect();
            self.doublings += 1;
        }
    }

    /// Returns the first offsets from `from` on that may have a timestamp at or after `time_ms`.
    fn find(&self, mut from: Offset, time_ms: i64) -> Option<Range<Offset>> {
        for range in &self.ranges[self.ranges.partition_point(|range| range.end <= from)..] {
            if range.time_ms_max >= time_ms {
                return Some(from..range.end);
            }
            from = range.end;
        }
        None
    }
}

/// The indexes of the partitions that were searched.
#[derive(Default)]
pub(super) struct TimeIndexes(Mutex<TimeIndexesState>);

#[derive(Default)]
struct TimeIndexesState {
    indexes: HashMap<PartitionId, TimeIndex>,
    /// The version of the streams when the indexes of deleted partitions were last removed.
    streams_version: u64,
}

impl TimeIndexes {
    fn with_index<T>(&self, id: PartitionId, access: impl FnOnce(&mut TimeIndex) -> T) -> T {
        access(self.0.lock().indexes.entry(id).or_default())
    }

    fn remove_deleted(&self, handle: &StoreHandle) {
        let version = handle.streams().version();
        let mut state = self.0.lock();
        if state.streams_version != version {
            state.streams_version = version;
            state
                .indexes
                .retain(|id, _| handle.partitions().get(*id).is_some());
        }
    }

    /// Returns the first offsets in `offsets` that may have a timestamp at or after `time_ms`. The returned range may
    /// end after `offsets`.
    async fn find(
        &self,
        handle: &StoreHandle,
        id: PartitionId,
        mut offsets: Range<Offset>,
        time_ms: i64,
    ) -> Result<Option<Range<Offset>>, KafkaError> {
        let start = handle
            .partitions()
            .get(id)
            .map_or(Offset(0), |partition| partition.start);
        while !offsets.is_empty() {
            let (candidate, end) = self.with_index(id, |index| {
                (index.find(offsets.start, time_ms), index.end())
            });
            if let Some(candidate) = candidate {
                return Ok((candidate.start < offsets.end).then_some(candidate));
            }

            offsets.start = offsets.start.max(end);
            if offsets.is_empty() {
                break;
            }

            let from = end.max(start);
            let range = handle.create_time_range(id, from, READ_BYTES)?;
            if range.end == from {
                // The high watermark has not reached these records yet.
                break;
            }

            self.with_index(id, |index| {
                // Another search may have extended the index in the meantime.
                if index.end() == end {
                    index.push(range, start);
                }
            });
            tokio::task::yield_now().await;
        }
        Ok(None)
    }
}

/// The result of ListOffsets for one partition, with the values of the protocol.
#[derive(Clone, Copy)]
pub(super) struct ListedOffset {
    pub(super) time_ms: i64,
    pub(super) offset: i64,
}

impl ListedOffset {
    /// The result if no record matches.
    pub(super) const NONE: Self = Self {
        time_ms: NO_TIMESTAMP,
        offset: -1,
    };

    /// Returns the result for the start or the end of a partition, which has no time.
    pub(super) const fn bound(offset: Offset) -> Self {
        Self {
            time_ms: NO_TIMESTAMP,
            offset: offset.0.cast_signed(),
        }
    }
}

/// Returns the first record whose timestamp is at or after `time_ms`, or `ListedOffset::NONE` if there is none.
pub(super) async fn offset_for_timestamp(
    handle: &StoreHandle,
    indexes: &TimeIndexes,
    pattern: &Pattern,
    partition: PartitionId,
    isolation: IsolationLevel,
    time_ms: i64,
) -> Result<ListedOffset, KafkaError> {
    indexes.remove_deleted(handle);
    let mut range = handle.offset_range(pattern, partition).await?;
    if isolation == IsolationLevel::ReadUncommitted {
        range.end = handle
            .partitions()
            .get(partition)
            .map_or(range.end, |replica| replica.high_watermark);
    }

    match time_ms {
        LATEST => return Ok(ListedOffset::bound(range.end)),
        EARLIEST => return Ok(ListedOffset::bound(range.start)),
        MAX_TIMESTAMP => {}
        // Later versions of ListOffsets define more sentinels, which some clients send in any version.
        ..0 => {
            return Err(KafkaError::new(
                UNSUPPORTED_VERSION,
                "unknown sentinel timestamp",
            ));
        }
        _ => {}
    }

    let filter = handle.filter(pattern)?.with_isolation(isolation);
    let filter = &filter;
    let range = &range;
    let search = |time_ms| async move {
        let mut from = range.start;
        let mut first_match = None;
        while first_match.is_none() && from < range.end {
            let candidates = indexes
                .find(handle, partition, from..range.end, time_ms)
                .await?;
            let Some(Range { start, end }) = candidates else {
                break;
            };
            let reading = handle.read_from(partition, start, filter, |offset, record| {
                let record_ms = record.create_time_ms();
                first_match = (record_ms >= time_ms).then_some(ListedOffset {
                    time_ms: record_ms,
                    offset: offset.0.cast_signed(),
                });
                first_match.is_none() && offset < end
            });
            from = reading.await?.max(end);
        }
        Ok::<_, KafkaError>(first_match)
    };
    if time_ms != MAX_TIMESTAMP {
        return Ok(search(time_ms).await?.unwrap_or(ListedOffset::NONE));
    }

    // A binary search for the highest time that has a record. The index alone is not enough, because it also covers the
    // records of other topics and of aborted transactions.
    let mut best = ListedOffset::NONE;
    let mut ms_max = i64::MAX;
    while best.time_ms < ms_max {
        let middle_ms = (best.time_ms + 1).midpoint(ms_max);
        match search(middle_ms).await? {
            Some(later) => best = later,
            None => ms_max = middle_ms - 1,
        }
    }
    Ok(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(end: u64, time_ms_max: i64) -> CreateTimeRange {
        CreateTimeRange {
            end: Offset(end),
            bytes: READ_BYTES,
            time_ms_max,
        }
    }

    #[test]
    fn a_search_skips_the_ranges_with_earlier_timestamps() {
        let mut index = TimeIndex::default();
        for (end, time_ms_max) in [(10, 5), (20, 90), (30, 7), (40, 50)] {
            index.push(range(end, time_ms_max), Offset(0));
        }
        assert_eq!(index.find(Offset(0), 50), Some(Offset(10)..Offset(20)));
        assert_eq!(index.find(Offset(15), 50), Some(Offset(15)..Offset(20)));
        assert_eq!(index.find(Offset(20), 50), Some(Offset(30)..Offset(40)));
        assert_eq!(index.find(Offset(0), 91), None);
        index.push(range(50, 0), Offset(25));
        assert_eq!(index.ranges, [range(30, 7), range(40, 50), range(50, 0)]);
    }

    #[test]
    fn a_full_index_merges_its_ranges_and_keeps_their_maxima() {
        let mut index = TimeIndex::default();
        for end in 1..=3 * RANGES_MAX as u64 {
            index.push(range(end, i64::from(end == 102)), Offset(0));
            assert!(index.ranges.len() < RANGES_MAX);
        }
        assert_eq!(index.find(Offset(0), 1), Some(Offset(100)..Offset(104)));
        assert_eq!(index.find(Offset(104), 1), None);
    }
}
