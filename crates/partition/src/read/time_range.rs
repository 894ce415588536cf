//! Reads the records of a time span, which it finds through the log's indexes of times and topics.
//!
//! Reading begins at the first record that was received within the span, and skips blocks without a matching topic. It
//! stops at the end of the span, or at the caller's limit on bytes. If it stops at the limit, the caller gets only some
//! of the records, and the result is marked as incomplete. It is also incomplete if records of the span may be lost.

use std::collections::HashSet;
use std::ops::Range;

use aklight_common::record::Record;
use aklight_common::{Offset, Pattern};
use aklight_log::{Batch, BatchHeader};
use foldhash::fast::RandomState;
use memchr::memmem::Finder;

use super::ingest_time::{IngestTimes, MonotonicRange};
use super::reader::{self, ReadAheadSize, RecordSink};
use crate::error::StoreError;
use crate::partition::Partition;
use crate::partition::lost::replaces_lost_partition;

/// The cost of the index search before each read, expressed in bytes. It is added to the number of bytes that were
/// read, so that the caller's limit on bytes also limits the number of searches.
const READ_COST_BYTES: usize = 4 << 10;

/// The names of the matching topics of a partition. Each record that is read is tested by looking up its topic in this
/// set. Matching the topic against the patterns would take several times as long.
pub struct TopicSet {
    names: HashSet<Box<[u8]>, RandomState>,
    /// Searches the bytes of a batch for the prefix that all matching topic names share. A batch without this prefix
    /// has no matching record. The search takes a tenth of the time needed to go through the batch's records and look
    /// up each name.
    prefix: Finder<'static>,
}

impl TopicSet {
    /// Returns the topics that match one of `patterns`, are accepted by `predicate`, and have a record at or after
    /// `since_us` (microseconds since the Unix epoch).
    #[inline]
    pub fn from_patterns(
        partition: &Partition,
        patterns: &[Pattern],
        since_us: u64,
        predicate: &dyn Fn(&str) -> bool,
    ) -> Self {
        let last_time_us_min = IngestTimes::new(partition).last_time_us_min(since_us);
        let topics = patterns
            .iter()
            .flat_map(|pattern| partition.topics.matching(pattern))
            .filter(|(topic, stats)| stats.last_time_us >= last_time_us_min && predicate(topic))
            .map(|(topic, _)| topic);
        Self::new(topics)
    }

    pub(super) fn new(topics: impl Iterator<Item = String>) -> Self {
        let names = topics
            .map(|topic| topic.into_bytes().into_boxed_slice())
            .collect();
        let prefix = Finder::new(&common_prefix(&names)).into_owned();
        Self { names, prefix }
    }

    pub(super) fn contains(&self, name: &[u8]) -> bool {
        name.starts_with(self.prefix.needle()) && self.names.contains(name)
    }

    /// Whether a batch may have a record on one of the matching topics. A batch contains the full name of each of its
    /// topics, so its bytes can be searched without decoding them. The search may miss a name in a corrupt batch, but
    /// the records of such a batch could not be returned anyway.
    pub(super) fn may_match_batch(&self, batch: &Batch) -> bool {
        self.prefix.find(batch.uncompressed()).is_some()
    }
}

/// Returns the longest common prefix of the names.
fn common_prefix(names: &HashSet<Box<[u8]>, RandomState>) -> Vec<u8> {
    let mut names = names.iter();
    let mut prefix = names.next().map(|name| name.to_vec()).unwrap_or_default();
    for name in names {
        let common_len = prefix.iter().zip(name).take_while(|(a, b)| a == b).count();
        prefix.truncate(common_len);
    }
    prefix
}

/// Returns the offset of the first record from `from` on that was received at or after `time_us`, or else the
/// partition's end.
///
/// # Errors
/// When the records at that time cannot be read now.
pub fn offset_for_time(
    partition: &Partition,
    from: Offset,
    time_us: u64,
) -> Result<Offset, StoreError> {
    let times = IngestTimes::new(partition);
    let end = partition.end();
    for range in times.ranges().iter().filter(|range| range.end > from) {
        let offset = offset_at_time(partition, range.from.max(from), time_us)?;
        if offset >= range.end {
            continue;
        }

        // The bound counts only for timestamps that are wrong. It may itself come from a clock that was behind.
        let was_received_earlier = range.ingest_max_us < time_us
            && offset_at_time(partition, offset, times.future_us())? == offset;
        if !was_received_earlier {
            return Ok(offset.max(partition.start()).min(end));
        }
    }
    Ok(end)
}

/// Like [`aklight_log::Log::offset_at_time`], but searches the base too. If the record may be among lost ones, the
/// first of those is returned, so that a reader who starts there notices the gap.
///
/// # Errors
/// As for [`offset_for_time`].
pub fn offset_at_time(
    partition: &Partition,
    from: Offset,
    time_us: u64,
) -> Result<Offset, StoreError> {
    Ok(offsets_at_time(partition, from, time_us)?.start)
}

/// Returns the lost offsets among which the record of [`offset_at_time`] may be, or else an empty range at that record.
pub(super) fn offsets_at_time(
    partition: &Partition,
    from: Offset,
    time_us: u64,
) -> Result<Range<Offset>, StoreError> {
    // The log is searched first, because the base is extended before the log is purged.
    let in_log = partition.log.offset_at_time(from, time_us);
    let base = partition.base();
    let offset = match base.offset_at_time(from, time_us, in_log > base.end()) {
        Ok(in_base) if in_base < base.end() => in_base,
        Ok(_) => in_log.max(base.end()),
        Err(error) => {
            return match reader::base_error(partition, &error) {
                StoreError::Gap(gap) => Ok(error.first..gap.resume),
                error => Err(error),
            };
        }
    };
    Ok(offset..offset)
}

/// Whether a reader of the records from `from` and `since_us` on misses those of a lost partition. Their topics are
/// unknown, so this applies even to a reader for which the partition has no topic.
pub(super) fn spans_lost_partition(
    partition: &Partition,
    from: Offset,
    since_us: u64,
) -> Result<bool, StoreError> {
    let from = from.max(partition.start());
    let end = partition.end();
    if !replaces_lost_partition(from.0, end.0) {
        return Ok(false);
    }

    let first = offset_at_time(partition, from, since_us)?;
    Ok(replaces_lost_partition(first.0, end.0))
}

/// Calls `sink`, in order, with each record that has a topic in `names` and was received within `time_range`
/// (microseconds since the Unix epoch). Subtracts the bytes read from `budget`. Returns `false` if the budget has run
/// out, or if records of the span may be lost. The records after a loss are still read.
///
/// # Errors
/// When a disk read fails.
pub fn read_range(
    partition: &Partition,
    names: &TopicSet,
    time_range: Range<u64>,
    budget: &mut usize,
    sink: RecordSink<'_>,
) -> Result<bool, StoreError> {
    if names.names.is_empty() {
        return Ok(!spans_lost_partition(
            partition,
            Offset(0),
            time_range.start,
        )?);
    }

    let times = IngestTimes::new(partition);
    let mut is_complete = true;
    for range in times.ranges() {
        if !scan_monotonic_range(partition, names, &times, range, &time_range, budget, sink)? {
            is_complete = false;
            if *budget == 0 {
                break;
            }
        }
    }
    Ok(is_complete)
}

/// Like [`read_range`], for one monotonic range of the partition.
fn scan_monotonic_range(
    partition: &Partition,
    names: &TopicSet,
    times: &IngestTimes<'_>,
    range: &MonotonicRange,
    time_range: &Range<u64>,
    budget: &mut usize,
    sink: RecordSink<'_>,
) -> Result<bool, StoreError> {
    let selected = |topic: &str| names.contains(topic.as_bytes());
    let end = partition.end().min(range.end);
    let mut search = partition.log.topic_search(&selected);
    let start = offset_at_time(partition, range.from, time_range.start)?;
    let mut next = start.max(partition.start());
    let mut read_ahead = ReadAheadSize::default();
    let mut is_complete = true;
    while next < end {
        let candidate = search.next(next, end);
        let from = if partition.is_indexed(next) {
            candidate
        } else {
            next
        };
        let bytes_max = read_ahead.next(next, from);
        let batches = match reader::read_with_byte_limit(partition, from, end, bytes_max) {
            // Lost records cannot be shown, but the records after them can.
            Err(StoreError::Gap(gap)) => {
                is_complete = false;
                next = gap.resume.max(from.next());
                continue;
            }
            read => read?,
        };
        if batches.is_empty() {
            return Ok(is_complete);
        }

        let mut read = READ_COST_BYTES;
        for batch in &batches {
            let BatchHeader {
                base_offset,
                first_time_us,
                ..
            } = batch.header;
            let ingest_time_us = times.ingest_time_us(base_offset, first_time_us);

            // `ingest_time_us < first_time_us` means that the batch has a wrong timestamp, far in the future, so its
            // arrival time was estimated. `range` is a part of the log in which timestamps never decrease. Its
            // remaining batches are therefore in the future too, and get the same estimate. If that estimate is before
            // `time_range`, none of them matches.
            let is_before = ingest_time_us < first_time_us && ingest_time_us < time_range.start;
            if is_before || ingest_time_us >= time_range.end {
                return Ok(is_complete);
            }

            read += batch.uncompressed_len();
            next = batch.header.end_offset().max(next);
            if !names.may_match_batch(batch) {
                continue;
            }

            for record in reader::filtered_records(batch, from, |name| names.contains(name)) {
                let (offset, record) = record?;
                let time_us = times.ingest_time_us(offset, record.time_us);
                if time_range.contains(&time_us) && offset < end {
                    sink(partition.id, offset, &Record { time_us, ..record });
                }
            }
        }

        if *budget < read {
            *budget = 0;
            return Ok(false);
        }
        *budget -= read;
    }
    Ok(is_complete)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_prefix_is_the_longest_shared_one() {
        let prefix_of = |names: &[&str]| {
            let names = names.iter().map(|name| name.as_bytes().into()).collect();
            String::from_utf8(common_prefix(&names)).expect("ASCII")
        };
        assert_eq!(prefix_of(&[]), "");
        assert_eq!(prefix_of(&["a/b/cpu"]), "a/b/cpu");
        assert_eq!(prefix_of(&["a/b/cpu", "a/b/cpus", "a/b/memory"]), "a/b/");
        assert_eq!(prefix_of(&["a/b", "b/a"]), "");
    }
}
