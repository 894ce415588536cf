//! Finds the newest record of each topic, using the statistics that each partition keeps about its topics.
//!
//! Records without a key may spread a topic over several partitions. The topic's newest record is the one that was
//! received last. The times of the records show which one that is; offsets of different partitions cannot be compared.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId, Pattern, boxed};

use super::queries::{TopicEntry, TopicsQuery};
use crate::error::StoreError;
use crate::partition::Partitions;

use crate::partition::query::query_all;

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
    fn add(&mut self, partition: PartitionId, topics: impl Iterator<Item = TopicEntry>) {
        for TopicEntry {
            topic,
            last,
            time_us,
            ..
        } in topics
        {
            let candidate = LatestRecord {
                topic,
                partition,
                offset: Offset(last),
                time_us,
            };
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

/// Returns the topics that match one of the patterns, each with the position of its newest record.
///
/// # Errors
/// When a partition cannot be reached.
#[boxed]
pub async fn find_latest(
    partitions: &Partitions,
    patterns: Vec<Pattern>,
) -> Result<LatestRecords, StoreError> {
    /// The number of topics that are added before other tasks may run.
    const STEP: usize = 4096;

    let mut latest = LatestRecords::default();
    for (partition, topics) in
        query_all(partitions.covering(&patterns), &TopicsQuery::new(patterns)).await?
    {
        let mut topics = topics.into_iter();
        while topics.len() > STEP {
            latest.add(partition.id, topics.by_ref().take(STEP));
            tokio::task::yield_now().await;
        }
        latest.add(partition.id, topics);
    }
    Ok(latest)
}
