//! Creates, lists and deletes topics, and finds the positions at which a reader starts.
//!
//! The log knows a topic only by its records. The registry in the metadata (`metadata/topics.rs`) also lists the topics
//! that were created, and marks records as deleted. Only the methods of this file use the registry. All other reads
//! show the log as it is.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId, Pattern, Topic};

use super::StoreHandle;
use crate::control;
use crate::error::StoreError;
use crate::metadata::{
    DeletedRange, FORMAT_QUEUES, MetadataCommand, TOPIC_MARKERS_MAX, TopicChange, TopicRegistry,
};
use crate::partition::Partition;
use crate::partition::topics::TopicStats;
use crate::read::barrier::{self, READ_TIMEOUT};
use crate::read::time_range;

/// Where a reader begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartPosition {
    /// With the next new record.
    End,
    /// With the first record that was received at or after this time, in microseconds since the Unix epoch.
    Time(u64),
    /// At this offset in every partition. If a partition does not have the offset, at its nearest offset.
    Offset(Offset),
    /// Exactly at these offsets. A partition that is not named begins at its end.
    Positions(Vec<(PartitionId, Offset)>),
}

impl StoreHandle {
    /// Returns the offset in each partition at which a reader begins.
    ///
    /// # Errors
    /// When a position names a partition or an offset that the cluster does not have.
    pub async fn positions(&self, start: StartPosition) -> Result<Vec<Offset>, StoreError> {
        let partitions = &self.store.partitions;
        let is_current = self.catch_up().await.is_ok();
        let mut positions = partitions.ends();
        let resolve = |find: &dyn Fn(&Partition) -> Offset| partitions.iter().map(find).collect();
        let explicit = match start {
            StartPosition::End => return Ok(positions),
            StartPosition::Time(us) => {
                return Ok(resolve(&|partition| time_range::offset_for_time(partition, us)));
            }
            StartPosition::Offset(offset) => {
                return Ok(resolve(&|partition| {
                    offset.max(partition.start()).min(partition.end())
                }));
            }
            StartPosition::Positions(explicit) => explicit,
        };
        for (id, offset) in explicit {
            let end = partitions.find(id)?.end();
            // Only an up-to-date broker refuses an offset beyond the end. A lagging one may just lack the record.
            if is_current && offset > end {
                return Err(StoreError::OutOfRange(format!(
                    "partition {id} has no offset {offset} yet: the next to be written is {end}"
                )));
            }
            positions[id.0 as usize] = offset;
        }
        Ok(positions)
    }

    /// Waits until this broker has all records and all metadata that any broker has committed.
    pub(super) async fn catch_up(&self) -> Result<(), StoreError> {
        let (records, metadata_barrier) = tokio::join!(
            barrier::catch_up(&self.store.partitions, READ_TIMEOUT),
            self.store.metadata.barrier(READ_TIMEOUT)
        );
        metadata_barrier?;
        records.map_err(|reason| {
            StoreError::Unavailable(format!("the end of the log is not known: {reason}"))
        })
    }

    /// Returns the offset before which the records of a topic in a partition count as deleted.
    #[must_use]
    pub fn deleted_before(&self, topic: &str, partition: PartitionId) -> Offset {
        self.store.metadata.state().topics(|topics| topics.deleted_before(topic, partition))
    }

    /// Like [`Self::topics`], but includes created topics that have no records, and does not count deleted records.
    ///
    /// # Errors
    /// When the principal may read none of these topics.
    pub async fn listed_topics(
        &self,
        pattern: &Pattern,
    ) -> Result<BTreeMap<String, u64>, StoreError> {
        let acl = self.authorize_read(std::slice::from_ref(pattern))?;
        // The error is ignored: if no majority of brokers responds, the list comes from this broker's own data.
        drop(self.catch_up().await);
        let mut counts: BTreeMap<_, _> = self.store.metadata.state().topics(|topics| {
            let created = topics.created().filter(|topic| pattern.matches(topic));
            created.map(|topic| (topic.to_owned(), 0)).collect()
        });
        for partition in self.store.partitions.iter() {
            for topics in partition.topics.search(pattern) {
                for (topic, stats) in topics {
                    let records = self.live_record_count(partition, &topic, stats);
                    if records > 0 {
                        *counts.entry(topic).or_default() += records;
                    }
                }
                tokio::task::yield_now().await;
            }
        }
        counts.retain(|topic, _| acl.can_read(topic.as_bytes()));
        Ok(counts)
    }

    /// Returns the number of a topic's records in a partition that do not count as deleted. Deleting a topic only marks
    /// its records, and retention removes them later. While only some of them are removed, the result is too low.
    fn live_record_count(&self, partition: &Partition, topic: &str, stats: TopicStats) -> u64 {
        match self.store.metadata.state().topics(|topics| topics.deleted(topic, partition.id)) {
            Some(deleted) if stats.last < deleted.end => 0,
            Some(deleted) if partition.start().0 < deleted.end => {
                stats.records.saturating_sub(deleted.records).max(1)
            }
            _ => stats.records,
        }
    }

    /// Returns the records that a deletion of a topic would hide, or `None` if the topic does not exist.
    async fn find_topic(&self, topic: &Pattern) -> Result<Option<Vec<DeletedRange>>, StoreError> {
        self.catch_up().await?;
        let found = self.store.partitions.iter().filter_map(|partition| {
            let (name, stats) = partition.topics.matching(topic).pop()?;
            let (end, records) = (stats.last + 1, stats.records);
            let deleted = DeletedRange { partition: partition.id.0, end, records };
            (self.live_record_count(partition, &name, stats) > 0).then_some(deleted)
        });
        let found: Vec<_> = found.collect();
        let is_created =
            self.store.metadata.state().topics(|registry| registry.is_created(topic.as_str()));
        Ok((is_created || !found.is_empty()).then_some(found))
    }

    /// Creates a topic. Returns false if it exists.
    ///
    /// # Errors
    /// When the principal may not write to the topic, or the change cannot be stored.
    pub async fn create_topic(&self, topic: &Topic) -> Result<bool, StoreError> {
        self.authorize_write(topic.as_str())?;
        if self.find_topic(&literal_pattern(topic)?).await?.is_some() {
            return Ok(false);
        }
        self.change_topic(topic.as_str(), true, Vec::new()).await?;
        Ok(true)
    }

    /// Creates a topic that a client is about to use, so that it is listed before it has records. Does nothing if the
    /// principal may not write to it, or if many topics were created already.
    ///
    /// # Errors
    /// When the change cannot be stored.
    pub async fn auto_create_topic(&self, topic: &Topic) -> Result<(), StoreError> {
        let name = topic.as_str();
        let has_records =
            self.store.partitions.iter().any(|partition| partition.topics.contains(name));
        let should_create = |registry: &TopicRegistry| {
            !registry.is_created(name) && registry.len() < TOPIC_MARKERS_MAX / 10
        };
        if !has_records
            && self.principal.acl()?.can_write(name.as_bytes())
            && self.store.metadata.state().topics(should_create)
        {
            self.create_topic(topic).await?;
        }
        Ok(())
    }

    /// Deletes a topic, so that its current records count as deleted. Returns false if it does not exist.
    ///
    /// # Errors
    /// When the principal may not both read and write the topic, or the change cannot be stored.
    pub async fn delete_topic(&self, topic: &Topic) -> Result<bool, StoreError> {
        let pattern = literal_pattern(topic)?;
        self.authorize_write(topic.as_str())?;
        self.authorize_read(std::slice::from_ref(&pattern))?;
        let Some(deleted) = self.find_topic(&pattern).await? else { return Ok(false) };
        self.audit(&format!("delete the topic {topic}"));
        self.change_topic(topic.as_str(), false, deleted).await?;
        Ok(true)
    }

    /// Stores in the metadata whether a topic exists, and which of its records count as deleted.
    async fn change_topic(
        &self,
        name: &str,
        exists: bool,
        deleted: Vec<DeletedRange>,
    ) -> Result<(), StoreError> {
        let store = &self.store;
        control::raise_format_version(store, FORMAT_QUEUES).await?;
        let starts = store.partitions.iter().map(|partition| partition.start().0).collect();
        let change = TopicChange { name: name.to_owned(), exists, deleted, starts };
        store.metadata.write(&MetadataCommand::Topic(change.clone())).await?;
        store.metadata.request_checkpoint();
        if store.metadata.state().topics(|topics| topics.has_applied(&change)) {
            return Ok(());
        }
        Err(StoreError::Refused(format!(
            "another request has changed the topic at the same time, or the cluster has reached its limit of {TOPIC_MARKERS_MAX} created and deleted topics: a topic can be used without being created"
        )))
    }
}

/// Returns the pattern that matches only this topic.
fn literal_pattern(topic: &Topic) -> Result<Pattern, StoreError> {
    Pattern::new(topic.as_str()).map_err(|error| StoreError::Invalid(error.to_string()))
}
