//! Finds the newest record of each topic, using the statistics that each partition keeps about its topics.
//!
//! Records without a key may spread a topic over several partitions. The topic's newest record is the one that was
//! received last. The times of the records show which one that is; offsets of different partitions cannot be compared.

use std::collections::{BTreeMap, HashSet};

use aklight_common::{Offset, PartitionId, Pattern};
use foldhash::fast::RandomState;

use super::ingest_time::IngestTimes;
use super::reader::{self, RecordSink};
use crate::error::StoreError;
use crate::partition::topics::TopicStats;
use crate::partition::{Partition, Partitions};

/// Where the newest record of a topic is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LatestRecord {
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
pub struct LatestRecords(BTreeMap<String, LatestRecord>);

impl LatestRecords {
    /// Adds topics of a partition. If a topic was already added from another partition, the newer record is kept.
    pub fn add(&mut self, partition: &Partition, topics: Vec<(String, TopicStats)>) {
        let times = IngestTimes::new(partition);
        for (topic, stats) in topics {
            let offset = Offset(stats.last);
            let time_us = times.ingest_time_us(offset, stats.last_time_us);
            let candidate = LatestRecord { topic, partition: partition.id, offset, time_us };
            match self.0.get_mut(&candidate.topic) {
                Some(current) if current.time_us >= candidate.time_us => {}
                Some(current) => *current = candidate,
                None => {
                    self.0.insert(candidate.topic.clone(), candidate);
                }
            }
        }
    }
}

impl IntoIterator for LatestRecords {
    type Item = LatestRecord;
    type IntoIter = std::collections::btree_map::IntoValues<String, LatestRecord>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_values()
    }
}

/// Returns the topics that match one of the patterns, ordered by name, each with the position of its newest record.
pub fn find_latest(partitions: &Partitions, patterns: &[Pattern]) -> Vec<LatestRecord> {
    let mut latest = LatestRecords::default();
    for partition in &partitions.covering(patterns) {
        for pattern in patterns {
            partition.topics.search(pattern).for_each(|topics| latest.add(partition, topics));
        }
    }
    latest.into_iter().collect()
}

/// Passes the records in `latest_records` to `sink` in the order of the log, and returns how many were passed. Each
/// batch is read only once, however many of the records it holds. Records that were deleted or corrupt in the meantime
/// are skipped.
///
/// # Errors
/// When a disk read fails, or the stored records do not decode.
pub fn read_latest(
    partitions: &Partitions,
    latest_records: &[LatestRecord],
    sink: RecordSink<'_>,
) -> Result<u64, StoreError> {
    let mut positions: Vec<_> =
        latest_records.iter().map(|latest| (latest.partition, latest.offset)).collect();
    positions.sort_unstable();
    let names: HashSet<_, RandomState> =
        latest_records.iter().map(|latest| latest.topic.as_bytes()).collect();
    let mut positions = positions.into_iter().peekable();
    let mut count = 0;
    while let Some((id, first)) = positions.next() {
        let Some(partition) = partitions.get(id) else { continue };
        let batches = match reader::read_one(&partition, first) {
            Err(StoreError::Gap(_)) => continue,
            read => read?,
        };
        let mut target = first;
        let Some(batch) = batches.first().filter(|it| it.header.base_offset <= first) else {
            continue;
        };
        for record in reader::filtered_records(batch, first, |name| names.contains(name)) {
            let (offset, record) = record?;
            if offset != target {
                continue;
            }
            sink(id, offset, &record);
            count += 1;
            let batch_end = batch.header.end_offset();
            let Some((_, next)) = positions.next_if(|next| next.0 == id && next.1 < batch_end)
            else {
                break;
            };
            target = next;
        }
    }
    Ok(count)
}
