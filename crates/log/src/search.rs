//! Searches the log's indexes. The searches locate a topic, a time or an entry. They also determine what a purge would
//! remove, and which entries have expired.
//!
//! A search that encounters corruption does not fail. It returns an offset that may lie before the target record. A
//! later read reports the corruption.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex};

use crate::error::ReadError;
use crate::format::{Batch, BatchKind};
use crate::index::{IndexBlock, SegmentIndex, SegmentSummary, time_gap_us};
use crate::options::Retention;
use crate::segment::{IndexState, Segment, SegmentName};
use crate::state::SharedLog;

/// The number of records of each topic.
pub type TopicCounts = BTreeMap<String, u64>;

/// A range of the log within which timestamps never decrease. A log begins with one such range. A new range begins
/// whenever the timestamps jump back, which happens when a clock that ran ahead is corrected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimestampRange {
    /// The first offset of the range. The range ends where the next one begins.
    pub from: Offset,
    /// The approximate time at which the range begins, in microseconds since the Unix epoch.
    pub begin_us: u64,
}

/// The number of bytes that are read at once to count records. Records must be read if only a part of a
/// segment is counted, because the index has only the totals for the whole segment.
const COUNT_READ_BYTES: usize = 1 << 20;

/// Like [`Log::next_with_topics`](crate::Log::next_with_topics), but for a long scan. The search caches which blocks of
/// the current segment contain a matching topic. For a single topic, the index has this list ready. For several topics,
/// the list is expensive to build, and helps only if some blocks can be skipped. So it is built only when the search
/// first meets a block without a matching topic.
pub struct TopicSearch<'a> {
    shared: Arc<SharedLog>,
    filter: &'a (dyn Fn(&str) -> bool + Sync),
    only_topic: Option<&'a str>,
    is_sparse: bool,
    cached: Option<CachedBlocks>,
}

/// A cached list of one segment's blocks that contain a matching topic. It covers the offsets before `upto`, and is
/// rebuilt if a search goes further or if new corruption is found.
struct CachedBlocks {
    segment: SegmentName,
    corruptions: usize,
    upto: Offset,
    blocks: Vec<usize>,
}

impl CachedBlocks {
    fn is_valid_for(&self, segment: SegmentName, index: &SegmentIndex, to: Offset) -> bool {
        self.segment == segment
            && self.corruptions == index.corruptions().len()
            && self.upto >= to.min(index.summary().end_offset)
    }
}

impl<'a> TopicSearch<'a> {
    pub(crate) const fn new(
        shared: Arc<SharedLog>,
        filter: &'a (dyn Fn(&str) -> bool + Sync),
    ) -> Self {
        Self {
            shared,
            filter,
            only_topic: None,
            is_sparse: false,
            cached: None,
        }
    }

    /// Limits the search to one topic, which is looked up in the index. No other topic is checked.
    #[must_use]
    pub fn with_topic(self, topic: &'a str) -> Self {
        Self {
            only_topic: Some(topic),
            ..self
        }
    }

    /// Returns the first offset in `from..to` that may hold a record with a matching topic, or `to` if there is none.
    /// The log before `to` must not change during the scan.
    pub fn next(&mut self, from: Offset, to: Offset) -> Offset {
        let Self {
            shared,
            filter,
            only_topic,
            is_sparse,
            cached,
        } = self;
        shared.find_offset(from, to, &mut |segment, index, offset| {
            if only_topic.is_none() && !*is_sparse {
                let found = index.next_with_topics(offset, *filter);
                *is_sparse = found != Some(offset);
                return found;
            }

            let segment = segment.name;
            cached.take_if(|cached| !cached.is_valid_for(segment, index, to));
            let cached = cached.get_or_insert_with(|| {
                let blocks = match only_topic {
                    Some(topic) => index.blocks_with_topic(topic),
                    None => index.blocks_with(*filter),
                };
                let corruptions = index.corruptions().len();
                let upto = index.summary().end_offset;
                CachedBlocks {
                    segment,
                    corruptions,
                    upto,
                    blocks,
                }
            });
            index.next_in(&cached.blocks, offset)
        })
    }
}

impl SharedLog {
    /// Calls `lookup` with the index of each segment in order, until a call returns an offset.
    pub(crate) fn find_offset(
        &self,
        from: Offset,
        to: Offset,
        lookup: &mut dyn FnMut(&Segment, &SegmentIndex, Offset) -> Option<Offset>,
    ) -> Offset {
        let from = from.max(self.state.read().start_offset());
        for segment in self.segments_from(from) {
            if segment.base_offset >= to {
                return to.max(from);
            }
            let offset = from.max(segment.base_offset);
            if let IndexState::Open(index) = &*segment.index_state.read() {
                // If nothing is found in the open segment, return the offset at which its index ends. The batches after
                // that offset are not written or indexed yet. They may match, so the search must not skip them.
                let found = lookup(&segment, index, offset).unwrap_or(index.summary().end_offset);
                return found.max(offset).min(to.max(from));
            }

            let found = match self.indexes.get(&*self.disk, &segment) {
                Ok(index) => lookup(&segment, &index, offset),
                Err(_) => Some(offset),
            };
            let corruptions = segment.corruptions.lock();
            let corrupt_offset = corruptions
                .iter()
                .filter(|corruption| corruption.resume > offset)
                .map(|corruption| corruption.from.max(offset))
                .min();
            if let Some(found) = [found, corrupt_offset].into_iter().flatten().min() {
                return found.min(to.max(from));
            }
        }
        to.max(from)
    }

    /// Returns the segment that holds `offset`, and all later segments.
    pub(crate) fn segments_from(&self, offset: Offset) -> Vec<Arc<Segment>> {
        let state = self.state.read();
        let next_segment = state
            .segments
            .partition_point(|segment| segment.base_offset <= offset);
        state
            .segments
            .range(next_segment.saturating_sub(1)..)
            .cloned()
            .collect()
    }

    pub(crate) fn timestamp_ranges(&self) -> Vec<TimestampRange> {
        let mut ranges: Vec<TimestampRange> = Vec::new();
        let mut before_us = 0;
        let state = self.state.read();
        for segment in &state.segments {
            let summary = segment.summary();
            if summary.first_time_us == 0 {
                continue;
            }

            if ranges.is_empty() || summary.first_time_us < before_us {
                ranges.push(TimestampRange {
                    from: segment.base_offset.max(state.start_offset()),
                    begin_us: summary.first_time_us,
                });
            }
            before_us = summary.time_us_max;
        }
        ranges
    }

    pub(crate) fn offset_at_time(&self, from: Offset, time_us: u64) -> Offset {
        let start = from.max(self.state.read().start_offset());
        for segment in self.segments_from(start) {
            if segment.summary().time_us_max < time_us {
                continue;
            }
            let Some(block) = self.block_of_time(&segment, time_us) else {
                return segment.base_offset.max(start);
            };
            let batch =
                self.first_in_block(&segment, block, |batch| has_record_since(batch, time_us));
            let offset = match batch {
                Ok(Some(batch)) => first_record_at(&batch, time_us),
                Ok(None) | Err(_) => block.base_offset,
            };
            return offset.max(start);
        }

        let state = self.state.read();
        let in_tail = state
            .tail
            .iter()
            .filter(|batch| batch.header.end_offset() > start)
            .find(|batch| has_record_since(batch, time_us));
        in_tail
            .map_or(state.end_offset, |batch| first_record_at(batch, time_us))
            .max(start)
    }

    fn block_of_time(&self, segment: &Segment, time_us: u64) -> Option<IndexBlock> {
        if let IndexState::Open(index) = &*segment.index_state.read() {
            return index.block_of_time(time_us);
        }
        self.indexes
            .sparse_index(&*self.disk, segment)
            .ok()?
            .block_of_time(time_us)
    }

    /// Calls `lookup` with a segment's index. Returns `None` if the index cannot be read.
    pub(crate) fn with_index<T>(
        &self,
        segment: &Segment,
        lookup: impl Fn(&SegmentIndex) -> T,
    ) -> Option<T> {
        if let IndexState::Open(index) = &*segment.index_state.read() {
            return Some(lookup(index));
        }
        self.indexes
            .get(&*self.disk, segment)
            .ok()
            .map(|index| lookup(&index))
    }

    pub(crate) fn offset_of(&self, index: RaftIndex) -> Option<Offset> {
        {
            let state = self.state.read();
            if index < state.first_index()
                || state.last.is_none_or(|(_, last_index)| index > last_index)
            {
                return None;
            }
            if let Some(mut batches) = state.tail.since_index(index) {
                return batches.next().map(|batch| batch.header.base_offset);
            }
        }

        if let Some(offset) = self.indexes.offset_of(index) {
            return Some(offset);
        }
        self.batch_at(index)
            .ok()?
            .map(|batch| batch.header.base_offset)
    }

    pub(crate) fn topic_counts_before(&self, upto: RaftIndex) -> Result<TopicCounts, ReadError> {
        let mut counts = TopicCounts::new();
        let state = self.state.read();
        let segments: Vec<_> = state.segments.iter().cloned().collect();
        let first = state.first_index();
        let end = state.next_index().min(upto.next());
        drop(state);

        for (position, segment) in segments.iter().enumerate() {
            let from = segment.first_index().max(first);
            let next = segments
                .get(position + 1)
                .map_or(end, |next| next.first_index())
                .min(end);
            if from >= next {
                continue;
            }

            let is_whole = segment.is_sealed()
                && from == segment.first_index()
                && segment.summary().next_index <= next;
            if is_whole && let Ok(index) = self.indexes.get(&*self.disk, segment) {
                for (topic, records) in index.topic_counts() {
                    add_count(&mut counts, topic, records);
                }
                continue;
            }
            self.count_between(from, next, &mut counts)?;
        }
        Ok(counts)
    }

    /// Counts records by reading the batches. Corrupt ranges are skipped.
    fn count_between(
        &self,
        mut from: RaftIndex,
        to: RaftIndex,
        counts: &mut TopicCounts,
    ) -> Result<(), ReadError> {
        while from < to {
            let batches = match self.read_indexes(from, to, COUNT_READ_BYTES) {
                Ok(batches) => batches,
                Err(ReadError::Corrupt { resume_index, .. }) if resume_index > from => {
                    from = resume_index;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let Some(last) = batches.last() else { break };

            from = last.header.index.next();
            for record in batches.iter().flat_map(Batch::records).flatten() {
                add_count(counts, record.topic, 1);
            }
        }
        Ok(())
    }

    pub(crate) fn expired(&self, retention: &Retention) -> Option<RaftIndex> {
        let state = self.state.read();
        let summaries: Vec<_> = state
            .segments
            .iter()
            .map(|segment| segment.summary())
            .collect();
        let ages = ages_us(&summaries);
        let mut retained_bytes: u64 = state
            .segments
            .iter()
            .map(|segment| segment.stored_bytes())
            .sum();
        let segments = state.segments.iter().zip(summaries).zip(ages);

        let mut expired = None;
        for ((segment, summary), age_us) in segments {
            if !segment.is_sealed() {
                continue;
            }

            let too_large = retention
                .bytes
                .is_some_and(|bytes_max| retained_bytes > bytes_max);
            let too_old = retention
                .age_us
                .is_some_and(|age_us_max| age_us > age_us_max);
            if !too_large && !too_old {
                break;
            }
            retained_bytes -= segment.stored_bytes();
            expired = summary.next_index.0.checked_sub(1).map(RaftIndex);
        }
        expired.filter(|index| *index >= state.first_index())
    }

    pub(crate) fn batch_at(&self, index: RaftIndex) -> Result<Option<Batch>, ReadError> {
        let batches = self.read_indexes(index, index.next(), 0)?;
        Ok(batches.into_iter().next())
    }
}

/// Returns the age of each segment in microseconds. This is the time from the segment's last record to the log's last
/// record. A gap between two records counts as at most `TIME_GAP_US_MAX`.
fn ages_us(summaries: &[SegmentSummary]) -> Vec<u64> {
    let mut ages = vec![0; summaries.len()];
    // The loop goes from the newest segment to the oldest. `age_us` is the total time span of the segments already
    // visited. `next_us` is the time of their oldest record, if they have any.
    let mut age_us = 0;
    let mut next_us = None;
    for (age, summary) in ages.iter_mut().zip(summaries).rev() {
        if summary.first_time_us > 0 {
            if let Some(next_us) = next_us {
                age_us += time_gap_us(summary.time_us_max, next_us);
            }
            *age = age_us;
            age_us += summary.duration_us;
            next_us = Some(summary.first_time_us);
        } else {
            *age = age_us;
        }
    }
    ages
}

fn add_count(counts: &mut TopicCounts, topic: &str, records: u64) {
    match counts.get_mut(topic) {
        Some(count) => *count += records,
        None => {
            counts.insert(topic.to_owned(), records);
        }
    }
}

/// Whether a batch has a record that is not older than `time_us`.
fn has_record_since(batch: &Batch, time_us: u64) -> bool {
    batch.header.kind == BatchKind::Records && batch.header.last_time_us >= time_us
}

/// Returns the offset of the batch's first record that is not older than `time_us`.
fn first_record_at(batch: &Batch, time_us: u64) -> Offset {
    let base = batch.header.base_offset;
    let times = batch
        .records()
        .map_while(Result::ok)
        .map(|record| record.time_us);
    let older = times.take_while(|time| *time < time_us).count();
    Offset(base.0 + (older as u64).min(u64::from(batch.header.records)))
}
