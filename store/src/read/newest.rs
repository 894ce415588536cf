//! Finds the newest record of each topic, using the statistics that each partition keeps about its topics.
//!
//! Records without a key may spread a topic over several partitions. The topic's newest record is the one that was
//! received last. The times of the records show which one that is; offsets of different partitions cannot be compared.

use std::collections::{BTreeMap, HashSet};

use aklight_common::record::Record;
use aklight_common::{Offset, PartitionId, Pattern};
use foldhash::fast::RandomState;

use super::reader::{self, Sink};
use super::when::When;
use crate::error::StoreError;
use crate::partition::topics::TopicStats;
use crate::partition::{Partition, Partitions};

/// Where the newest record of a topic is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Newest {
    /// The topic.
    pub topic: String,
    /// The partition that holds the record.
    pub partition: PartitionId,
    /// The offset of the record.
    pub offset: Offset,
    /// When the record was received, in microseconds since the Unix epoch.
    pub time_us: u64,
}

/// Topics by name, each with the position of its newest record.
#[derive(Debug, Default)]
pub struct AllNewest(BTreeMap<String, Newest>);

impl AllNewest {
    /// Adds topics of a partition. If a topic was already added from another partition, the newer record is kept.
    pub fn add(&mut self, partition: &Partition, topics: Vec<(String, TopicStats)>) {
        let when = When::of(partition);
        for (topic, stats) in topics {
            let offset = Offset(stats.last);
            let time_us = when.came_in_us(offset, stats.last_time_us);
            let here = Newest { topic, partition: partition.id, offset, time_us };
            match self.0.get_mut(&here.topic) {
                Some(known) if known.time_us >= here.time_us => {}
                Some(known) => *known = here,
                None => {
                    self.0.insert(here.topic.clone(), here);
                }
            }
        }
    }
}

impl IntoIterator for AllNewest {
    type Item = Newest;
    type IntoIter = std::collections::btree_map::IntoValues<String, Newest>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_values()
    }
}

/// Returns the topics that match one of the patterns, ordered by name, each with the position of its newest record.
#[must_use]
pub fn newest(partitions: &Partitions, patterns: &[Pattern]) -> Vec<Newest> {
    let mut all = AllNewest::default();
    for partition in partitions.iter() {
        for pattern in patterns {
            partition.topics.search(pattern).for_each(|topics| all.add(partition, topics));
        }
    }
    all.into_iter().collect()
}

/// Passes the newest record of each of these topics to `sink`, with the topic's index in the list. A topic must not be
/// listed twice. Records that were deleted or damaged are skipped.
///
/// # Errors
/// When the disk does not answer, or the stored records do not decode.
pub fn show_named(
    partitions: &Partitions,
    topics: &[&str],
    sink: &mut dyn FnMut(usize, &Record<'_>),
) -> Result<(), StoreError> {
    let mut newest = vec![None; topics.len()];
    for partition in partitions.iter() {
        let when = When::of(partition);
        for (place, stats) in partition.topics.among(topics) {
            let offset = Offset(stats.last);
            let time_us = when.came_in_us(offset, stats.last_time_us);
            if newest[place].is_none_or(|(known_us, _)| known_us < time_us) {
                newest[place] = Some((time_us, (partition.id, offset, place)));
            }
        }
    }
    let mut all: Vec<_> = newest.into_iter().flatten().map(|(_, at)| at).collect();
    all.sort_unstable();
    for here in all.chunk_by(|one, next| one.0 == next.0) {
        let offsets: Vec<_> = here.iter().map(|(_, offset, _)| *offset).collect();
        let mut rest = here.iter();
        reader::pick(partitions.find(here[0].0)?, &offsets, &mut |_, offset, record| {
            if let Some((.., place)) = rest.find(|(_, wanted, _)| *wanted == offset) {
                sink(*place, record);
            }
        })?;
    }
    Ok(())
}

/// Passes the records listed in `all` to `sink` in the order of the log, and returns how many were passed. Each batch
/// is read only once, however many of the records it holds. Records that were deleted or damaged in the meantime are
/// skipped.
///
/// # Errors
/// When the disk does not answer, or the stored records do not decode.
pub fn show(partitions: &Partitions, all: &[Newest], sink: Sink<'_>) -> Result<u64, StoreError> {
    let mut places: Vec<_> = all.iter().map(|newest| (newest.partition, newest.offset)).collect();
    places.sort_unstable();
    let names: HashSet<_, RandomState> = all.iter().map(|newest| newest.topic.as_bytes()).collect();
    let mut places = places.into_iter().peekable();
    let mut count = 0;
    while let Some((id, first)) = places.next() {
        let Some(partition) = partitions.get(id) else { continue };
        // The read is not limited to the high watermark, because the topic statistics include a committed batch just
        // before the high watermark advances past it.
        let batches = match reader::read_up_to(partition, first, Offset(u64::MAX), 1) {
            Err(StoreError::Gap(_)) => continue,
            read => read?,
        };
        let mut wanted = first;
        let Some(batch) = batches.first() else { continue };
        for record in reader::records_on(batch, first, |name| names.contains(name)) {
            let (offset, record) = record?;
            if offset != wanted {
                continue;
            }
            sink(id, offset, &record);
            count += 1;
            let batch_end = batch.header.end_offset();
            let Some((_, next)) = places.next_if(|next| next.0 == id && next.1 < batch_end) else {
                break;
            };
            wanted = next;
        }
    }
    Ok(count)
}
