//! Creates, lists and deletes topics, and finds the positions at which a reader starts.
//!
//! The log knows a topic only by its records. The registry in the metadata (`sessions/topics.rs`) also lists the topics
//! that were created, and marks records as deleted. Only the methods of this file use the registry. All other reads
//! show the log as it is.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId, Pattern, Topic};

use super::Access;
use crate::control;
use crate::error::StoreError;
use crate::partition::Partition;
use crate::partition::topics::TopicStats;
use crate::read::barrier::{self, READ_WAIT};
use crate::read::span;
use crate::sessions::{Deleted, NOTES_MAX, SessionError, TopicRegistry};

/// Where a reader begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// With the next new record.
    End,
    /// With the first record that was received at or after this time, in microseconds since the Unix epoch.
    Time(u64),
    /// At this offset in every partition. If a partition does not have the offset, at its nearest offset.
    Offset(Offset),
    /// Exactly at these offsets. A partition that is not named begins at its end.
    Positions(Vec<(PartitionId, Offset)>),
}

impl Access {
    /// Returns the offset in each partition at which a reader begins.
    ///
    /// # Errors
    /// When a position names a partition or an offset that the cluster does not have.
    pub async fn positions(&self, start: Start) -> Result<Vec<Offset>, StoreError> {
        let partitions = &self.store.partitions;
        let is_current = self.catch_up().await.is_ok();
        let mut positions = partitions.ends();
        let each = |find: &dyn Fn(&Partition) -> Offset| partitions.iter().map(find).collect();
        let named = match start {
            Start::End => return Ok(positions),
            Start::Time(us) => return Ok(each(&|partition| span::first_since(partition, us))),
            Start::Offset(offset) => return Ok(each(&|of| offset.max(of.start()).min(of.end()))),
            Start::Positions(named) => named,
        };
        for (id, offset) in named {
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
        let (records, metadata) = tokio::join!(
            barrier::catch_up(&self.store.partitions, READ_WAIT),
            self.store.sessions.group().barrier(READ_WAIT)
        );
        metadata.map_err(SessionError::from)?;
        records.map_err(|why| {
            StoreError::Unavailable(format!("the end of the log is not known: {why}"))
        })
    }

    /// Returns the offset before which the records of a topic in a partition count as deleted.
    #[must_use]
    pub fn deleted_before(&self, topic: &str, partition: PartitionId) -> Offset {
        self.store.sessions.metadata().topics(|topics| topics.deleted_before(topic, partition))
    }

    /// Like [`Self::topics`], but includes created topics that have no records, and does not count deleted records.
    ///
    /// # Errors
    /// When the caller may read none of these topics.
    pub async fn listed_topics(
        &self,
        pattern: &Pattern,
    ) -> Result<BTreeMap<String, u64>, StoreError> {
        let rights = self.check_reading(std::slice::from_ref(pattern))?;
        // The error is ignored: if no majority of brokers answers, the list comes from this broker's own data.
        drop(self.catch_up().await);
        let mut counts: BTreeMap<_, _> = self.store.sessions.metadata().topics(|topics| {
            let created = topics.created().filter(|topic| pattern.matches(topic));
            created.map(|topic| (topic.to_owned(), 0)).collect()
        });
        for partition in self.store.partitions.iter() {
            for topics in partition.topics.search(pattern) {
                for (topic, stats) in topics {
                    let records = self.records_left(partition, &topic, stats);
                    if records > 0 {
                        *counts.entry(topic).or_default() += records;
                    }
                }
                tokio::task::yield_now().await;
            }
        }
        counts.retain(|topic, _| rights.may_read(topic.as_bytes()));
        Ok(counts)
    }

    /// Returns the number of a topic's records in a partition that do not count as deleted. Deleting a topic only marks
    /// its records, and retention removes them later. While only some of them are removed, the result is too low.
    fn records_left(&self, partition: &Partition, topic: &str, stats: TopicStats) -> u64 {
        match self.store.sessions.metadata().topics(|topics| topics.deleted(topic, partition.id)) {
            Some(deleted) if stats.last < deleted.end => 0,
            Some(deleted) if partition.start().0 < deleted.end => {
                stats.records.saturating_sub(deleted.records).max(1)
            }
            _ => stats.records,
        }
    }

    /// Returns the records that a deletion of a topic would hide, or `None` if the topic does not exist.
    async fn find_topic(&self, topic: &Pattern) -> Result<Option<Vec<Deleted>>, StoreError> {
        self.catch_up().await?;
        let found = self.store.partitions.iter().filter_map(|partition| {
            let (name, stats) = partition.topics.matching(topic).pop()?;
            let (end, records) = (stats.last + 1, stats.records);
            let deleted = Deleted { partition: partition.id.0, end, records };
            (self.records_left(partition, &name, stats) > 0).then_some(deleted)
        });
        let found: Vec<_> = found.collect();
        let is_created =
            self.store.sessions.metadata().topics(|all| all.is_created(topic.as_str()));
        Ok((is_created || !found.is_empty()).then_some(found))
    }

    /// Creates a topic. Returns false if it exists.
    ///
    /// # Errors
    /// When the caller may not write to the topic, or the change cannot be stored.
    pub async fn create_topic(&self, topic: &Topic) -> Result<bool, StoreError> {
        self.check_writing(topic.as_str())?;
        if self.find_topic(&only(topic)?).await?.is_some() {
            return Ok(false);
        }
        control::change_topic(&self.store, topic.as_str(), true, Vec::new()).await?;
        Ok(true)
    }

    /// Creates a topic that a client is about to use, so that it is listed before it has records. Does nothing if the
    /// caller may not write to it, or if many topics were created already.
    ///
    /// # Errors
    /// When the change cannot be stored.
    pub async fn announce_topic(&self, topic: &Topic) -> Result<(), StoreError> {
        let name = topic.as_str();
        let has_records = self.store.partitions.iter().any(|of| of.topics.has(name));
        let is_wanted = |all: &TopicRegistry| !all.is_created(name) && all.len() < NOTES_MAX / 10;
        if !has_records
            && self.caller.rights()?.may_write(name.as_bytes())
            && self.store.sessions.metadata().topics(is_wanted)
        {
            self.create_topic(topic).await?;
        }
        Ok(())
    }

    /// Deletes a topic, so that its present records count as deleted. Returns false if it does not exist.
    ///
    /// # Errors
    /// When the caller may not both read and write the topic, or the change cannot be stored.
    pub async fn delete_topic(&self, topic: &Topic) -> Result<bool, StoreError> {
        let pattern = only(topic)?;
        self.check_writing(topic.as_str())?;
        self.check_reading(std::slice::from_ref(&pattern))?;
        let Some(deleted) = self.find_topic(&pattern).await? else { return Ok(false) };
        self.record(&format!("delete the topic {topic}"));
        control::change_topic(&self.store, topic.as_str(), false, deleted).await?;
        Ok(true)
    }
}

/// Returns the pattern that matches only this topic.
fn only(topic: &Topic) -> Result<Pattern, StoreError> {
    Pattern::new(topic.as_str()).map_err(|error| StoreError::Invalid(error.to_string()))
}
