//! Reads the records of a time span, which it finds through the log's indexes of times and topics.
//!
//! Reading begins at the first record that was received within the span, and skips blocks without a wanted topic. It
//! stops at the end of the span, or at the caller's limit on bytes. If it stops at the limit, the caller gets only some
//! of the records, and the result is marked as incomplete.

use std::collections::HashSet;
use std::ops::Range;

use aklight_common::record::Record;
use aklight_common::{Offset, Pattern};
use aklight_log::{Batch, BatchHeader};
use foldhash::fast::RandomState;
use memchr::memmem::Finder;

use super::reader::{self, Sink, Stride};
use super::when::{Stretch, When};
use crate::error::StoreError;
use crate::partition::Partition;

/// The cost of the index search before each read, expressed in bytes. It is added to the number of bytes that were
/// read, so that the caller's limit on bytes also limits the number of searches.
const READ_COST_BYTES: usize = 4 << 10;

/// The names of the wanted topics of a partition. Each record that is read is tested by looking up its topic in this
/// set. Matching the topic against the patterns would take several times as long.
pub struct Names {
    names: HashSet<Box<[u8]>, RandomState>,
    /// Searches the bytes of a batch for the prefix that all wanted topic names share. A batch without this prefix has
    /// no wanted record. The search takes a tenth of the time needed to go through the batch's records and look up each
    /// name.
    beginning: Finder<'static>,
}

impl Names {
    /// Returns the topics that match one of `patterns`, are accepted by the function `test`, and have a record at or
    /// after `since_us` (microseconds since the Unix epoch).
    #[must_use]
    pub fn of(
        partition: &Partition,
        patterns: &[Pattern],
        since_us: u64,
        test: &dyn Fn(&str) -> bool,
    ) -> Self {
        let matching = patterns.iter().flat_map(|pattern| partition.topics.matching(pattern));
        let wanted =
            matching.filter(|(topic, stats)| stats.last_time_us >= since_us && test(topic));
        Self::new(wanted.map(|(topic, _)| topic))
    }

    /// Returns the set of the names in `topics` that exist in the partition.
    #[must_use]
    pub fn among(partition: &Partition, topics: &[&str]) -> Self {
        Self::new(
            partition.topics.among(topics).into_iter().map(|(place, _)| topics[place].to_owned()),
        )
    }

    fn new(topics: impl Iterator<Item = String>) -> Self {
        let names = topics.map(|topic| topic.into_bytes().into_boxed_slice()).collect();
        let beginning = Finder::new(&beginning(&names)).into_owned();
        Self { names, beginning }
    }

    fn has(&self, name: &[u8]) -> bool {
        name.starts_with(self.beginning.needle()) && self.names.contains(name)
    }

    /// Whether a batch may have a record on one of the wanted topics. A batch contains the full name of each of its
    /// topics, so its bytes can be searched without decoding them. The search may miss a name in a corrupt batch, but
    /// the records of such a batch could not be returned anyway.
    fn may_be_in(&self, batch: &Batch) -> bool {
        self.beginning.find(&batch.body).is_some()
    }
}

/// Returns the longest common prefix of the names.
fn beginning(names: &HashSet<Box<[u8]>, RandomState>) -> Vec<u8> {
    let mut names = names.iter();
    let mut all = names.next().map(|name| name.to_vec()).unwrap_or_default();
    for name in names {
        let same = all.iter().zip(name).take_while(|(a, b)| a == b).count();
        all.truncate(same);
    }
    all
}

/// Returns the time at which the partition's oldest record was received, in microseconds since the Unix epoch.
#[must_use]
pub fn first_us(partition: &Partition) -> Option<u64> {
    let start = partition.start();
    let batches = reader::read_one(partition, start).ok()?;
    Some(When::of(partition).came_in_us(start, batches.first()?.header.first_time_us))
}

/// Returns the offset of the first record that was received at or after `time_us`, or else the partition's end.
#[must_use]
pub fn first_since(partition: &Partition, time_us: u64) -> Offset {
    let (when, end) = (When::of(partition), partition.end());
    let first = when.stretches().iter().find_map(|stretch| {
        let offset = partition.log.offset_at_time(stretch.from, time_us);
        (offset < stretch.end && stretch.over_us >= time_us).then_some(offset)
    });
    first.map_or(end, |offset| offset.max(partition.start()).min(end))
}

/// Calls `sink`, in order, with each record that has a topic in `names` and was received within `span` (microseconds
/// since the Unix epoch). Subtracts the bytes read from `budget`. Returns whether the span was read to its end.
///
/// # Errors
/// When the disk does not answer.
pub fn walk(
    partition: &Partition,
    names: &Names,
    span: Range<u64>,
    budget: &mut usize,
    sink: Sink<'_>,
) -> Result<bool, StoreError> {
    walk_with(partition, names, &mut Walk { span, round: None }, budget, sink)
}

/// Like [`walk`], but stops early: once it has read a record of every topic in `names`, or when it reaches records that
/// are `round_us` microseconds newer than the first one. Such a short read is called a round.
///
/// # Errors
/// When the disk does not answer.
pub fn walk_one_round(
    partition: &Partition,
    names: &Names,
    (span, round_us): (Range<u64>, u64),
    budget: &mut usize,
    sink: Sink<'_>,
) -> Result<bool, StoreError> {
    let round = Some((round_us, HashSet::default()));
    walk_with(partition, names, &mut Walk { span, round }, budget, sink)
}

/// The state of a read by time, which determines the records that are still wanted.
struct Walk<'a> {
    span: Range<u64>,
    /// Set by `walk_one_round`: the maximum duration in microseconds, and the topics seen so far.
    round: Option<(u64, HashSet<&'a [u8], RandomState>)>,
}

impl<'a> Walk<'a> {
    /// For `walk_one_round`: marks a record's topic as seen, and ends the span at most `round_us` after that record.
    fn note(&mut self, names: &'a Names, topic: &str, time_us: u64) {
        let Some((round_us, seen)) = &mut self.round else { return };
        seen.extend(names.names.get(topic.as_bytes()).map(|name| &**name));
        self.span.end = self.span.end.min(time_us.saturating_add(*round_us));
    }
}

fn walk_with<'a>(
    partition: &Partition,
    names: &'a Names,
    walk: &mut Walk<'a>,
    budget: &mut usize,
    sink: Sink<'_>,
) -> Result<bool, StoreError> {
    if names.names.is_empty() {
        return Ok(true);
    }
    let when = When::of(partition);
    for stretch in when.stretches() {
        if !walk_stretch(partition, names, &when, stretch, walk, budget, sink)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Reads the records whose timestamps are in `span` from one stretch. A stretch is a part of the partition in which
/// timestamps never decrease.
fn walk_stretch<'a>(
    partition: &Partition,
    names: &'a Names,
    when: &When<'_>,
    stretch: &Stretch,
    walk: &mut Walk<'a>,
    budget: &mut usize,
    sink: Sink<'_>,
) -> Result<bool, StoreError> {
    let wanted = |topic: &str| names.has(topic.as_bytes());
    let end = partition.end().min(stretch.end);
    let mut search = partition.log.topic_search(&wanted);
    let start = match walk.round {
        Some(_) => search.start_short_scan(stretch.from, walk.span.start),
        // `start_short_scan` is not used here. It may read blocks without a wanted topic, which could use up `budget`.
        None => partition.log.offset_at_time(stretch.from, walk.span.start),
    };
    let mut next = start.max(partition.start());
    let mut stride = Stride::default();
    while next < end {
        let from = search.next(next, end);
        if walk.round.is_some() {
            // `walk_one_round` needs only a few records, so its reads stay small. A larger read would mostly decompress
            // unwanted records.
            stride = Stride::default();
        }
        let batches = match reader::read_up_to(partition, from, end, stride.next(next, from)) {
            // Lost records cannot be shown, but the records after them can.
            Err(StoreError::Gap(gap)) => {
                next = gap.resume.max(from.next());
                continue;
            }
            read => read?,
        };
        if batches.is_empty() {
            return Ok(true);
        }
        let mut read = READ_COST_BYTES;
        for batch in &batches {
            let BatchHeader { base_offset, first_time_us, .. } = batch.header;
            let came_in_us = when.came_in_us(base_offset, first_time_us);
            // `came_in_us < first_time_us` means that the batch has a wrong timestamp, far in the future, so its
            // arrival time was estimated. `stretch` is a part of the log in which timestamps never decrease. Its
            // remaining batches are therefore in the future too, and get the same estimate. If that estimate is before
            // `span`, none of them is wanted.
            let is_before = came_in_us < first_time_us && came_in_us < walk.span.start;
            if is_before || came_in_us >= walk.span.end {
                return Ok(true);
            }
            read += batch.body.len();
            next = batch.header.end_offset().max(next);
            if !names.may_be_in(batch) {
                continue;
            }
            for record in reader::records_on(batch, from, |name| names.has(name)) {
                let (offset, record) = record?;
                let time_us = when.came_in_us(offset, record.time_us);
                if walk.span.contains(&time_us) && offset < end {
                    sink(partition.id, offset, &Record { time_us, ..record });
                    walk.note(names, record.topic, time_us);
                }
            }
            if walk.round.as_ref().is_some_and(|(_, seen)| seen.len() == names.names.len()) {
                return Ok(true);
            }
        }
        if *budget < read {
            *budget = 0;
            return Ok(false);
        }
        *budget -= read;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_the_beginning_that_all_of_them_have() {
        let of = |names: &[&str]| {
            let names = names.iter().map(|name| name.as_bytes().into()).collect();
            String::from_utf8(beginning(&names)).expect("ASCII")
        };
        assert_eq!(of(&[]), "");
        assert_eq!(of(&["a/b/cpu"]), "a/b/cpu");
        assert_eq!(of(&["a/b/cpu", "a/b/cpus", "a/b/memory"]), "a/b/");
        assert_eq!(of(&["a/b", "b/a"]), "");
    }
}
