//! Creates, lists and deletes topics, and finds the positions at which a reader starts.
//!
//! The log knows a topic only by its records. A topic that a user creates gets a stream of its own, and is deleted with
//! it. The records of any other topic cannot be deleted, so the registry in the metadata (`metadata/topics.rs`) marks
//! them as deleted. Only the methods of this file use the registry. All other reads show the log as it is.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use aklight_cluster::metadata::{DeletedRange, MetadataCommand, TOPIC_MARKERS_MAX, TopicChange};
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern, Topic, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::query::query_all;
use aklight_partition::partition::{Partition, PartitionProxy};
use aklight_partition::read::barrier::{self, READ_TIMEOUT, ReadScope};
use aklight_partition::read::queries::{
    OffsetForTimeQuery, ReleaseRetainedQuery, RetainedQuery, TopicEntry, TopicsQuery,
};
use aklight_protocol::api::{NewStream, StreamView};

use super::{ChangeMode, HistoryPolicy, StoreHandle};

/// Where a reader begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartPosition {
    /// With the next new record.
    End,
    /// With the first record that was received at or after this time, in microseconds since the Unix epoch.
    Time(u64),
    /// At this offset in every partition. If a partition does not have the offset, at its nearest offset.
    Offset(Offset),
    /// Exactly at these offsets. A partition of the stream `default` that is not named begins at its end. Any other
    /// begins at offset 0, because it may be newer than the positions. Partitions of deleted streams are ignored.
    Positions(Vec<(PartitionId, Offset)>),
}

/// The partitions of a topic or pattern, for clients that number them from 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicLayout {
    /// The name of the topic's stream; `None` for a pattern.
    pub stream: Option<String>,
    /// Whether the topic is the only one of its stream, so that its offsets are consecutive.
    pub is_exclusive: bool,
    /// Whether the topic's stream is compacted.
    pub is_compacted: bool,
    /// Whether the topic's stream has Kafka's setting `message.timestamp.type=LogAppendTime`.
    pub uses_log_append_time: bool,
    /// The id of each partition. The list of a pattern can name deleted partitions, so that no number changes.
    pub partitions: Vec<PartitionId>,
    /// What the topic's settings allow a Kafka producer.
    pub limits: KafkaLimits,
}

/// The limits that the Kafka settings of a topic put on its producers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KafkaLimits {
    /// `max.message.bytes`, if it is set.
    pub batch_bytes_max: Option<usize>,
    /// How far the timestamp of a record may be before and after the broker's clock, in milliseconds.
    before_ms_max: Option<i64>,
    after_ms_max: Option<i64>,
}

impl KafkaLimits {
    fn from_settings(settings: &BTreeMap<String, String>, uses_log_append_time: bool) -> Self {
        let time_limit = |name: &str| {
            let text = settings
                .get(name)
                .or_else(|| settings.get("message.timestamp.difference.max.ms"))?;
            if uses_log_append_time {
                None
            } else {
                text.parse().ok()
            }
        };
        Self {
            batch_bytes_max: settings
                .get("max.message.bytes")
                .and_then(|text| text.parse().ok()),
            before_ms_max: time_limit("message.timestamp.before.max.ms"),
            after_ms_max: time_limit("message.timestamp.after.max.ms"),
        }
    }

    /// Returns the timestamps that a record may have, in Unix milliseconds. Most topics need no clock for that.
    pub fn accepted_times(&self, now_ms: impl Fn() -> i64) -> RangeInclusive<i64> {
        let first_ms = self
            .before_ms_max
            .map_or(i64::MIN, |ms| now_ms().saturating_sub(ms));
        let last_ms = self
            .after_ms_max
            .map_or(i64::MAX, |ms| now_ms().saturating_add(ms));
        first_ms..=last_ms
    }
}

/// The operations of a [`StoreHandle`] on topics.
#[derive(Clone, Copy)]
pub struct TopicsHandle<'a> {
    handle: &'a StoreHandle,
}

impl StoreHandle {
    /// Returns the operations on topics.
    #[must_use]
    pub const fn topics(&self) -> TopicsHandle<'_> {
        TopicsHandle { handle: self }
    }

    /// Returns the offset at which a reader of these patterns begins, in each partition that may hold their records.
    ///
    /// # Errors
    /// When a position names a partition or an offset that the cluster does not have.
    #[boxed]
    pub async fn positions(
        &self,
        patterns: &[Pattern],
        start: StartPosition,
    ) -> Result<PartitionOffsets, StoreError> {
        let partitions = &self.store.partitions;
        let is_current = self.catch_up(ReadScope::Patterns(patterns)).await.is_ok();
        if !is_current && !self.partitions().is_local(ReadScope::Patterns(patterns)) {
            self.read_barrier(ReadScope::Patterns(patterns)).await?;
        }

        let covering = partitions.covering(patterns);
        let explicit = match start {
            StartPosition::End => return Ok(partitions.ends(&covering)),
            StartPosition::Time(us) => return self.offsets_for_time(covering, us).await,
            StartPosition::Offset(offset) => {
                let nearest = covering.iter().map(|partition| {
                    (
                        partition.id,
                        offset.max(partition.start_offset()).min(partition.end()),
                    )
                });
                return Ok(partitions.positions(nearest));
            }
            StartPosition::Positions(explicit) => explicit,
        };

        let default_ends = partitions
            .default
            .iter()
            .map(|partition| (partition.id, partition.end()));
        let mut positions = partitions.positions(default_ends);
        for (id, offset) in explicit {
            if partitions.streams().is_deleted(id) {
                continue;
            }
            if !is_current && id >= partitions.streams().next_partition() {
                let text = format!("this broker does not know partition {id} yet: try again");
                return Err(StoreError::Unavailable(text));
            }

            let end = partitions.find(id)?.end();
            // Only an up-to-date broker refuses an offset beyond the end. A lagging one may just lack the record.
            if is_current && offset > end {
                return Err(StoreError::OutOfRange(format!(
                    "partition {id} has no offset {offset} yet: the next to be written is {end}"
                )));
            }
            positions.set(id, offset);
        }
        Ok(positions)
    }

    /// Returns the offset of the first record at or after a time in each partition.
    pub(super) async fn offsets_for_time(
        &self,
        partitions: Vec<Arc<PartitionProxy>>,
        time_us: u64,
    ) -> Result<PartitionOffsets, StoreError> {
        let offsets = query_all(partitions, &OffsetForTimeQuery(time_us)).await?;
        let offsets = offsets
            .into_iter()
            .map(|(partition, offset)| (partition.id, Offset(offset)));
        Ok(self.store.partitions.positions(offsets))
    }

    /// Waits until this broker has all metadata, and all records in `scope`, that any broker has committed.
    pub(super) async fn catch_up(&self, scope: ReadScope<'_>) -> Result<(), StoreError> {
        let (records, metadata_barrier) = tokio::join!(
            barrier::catch_up(&self.store.partitions, scope, READ_TIMEOUT),
            self.store.metadata.barrier(READ_TIMEOUT)
        );
        metadata_barrier?;
        records.map_err(|reason| {
            StoreError::Unavailable(format!("the end of the log is not known: {reason}"))
        })
    }
}

impl TopicsHandle<'_> {
    /// Returns the topics that match a pattern, each with its number of records.
    ///
    /// # Errors
    /// When the principal may read none of these topics.
    #[boxed]
    pub async fn with_records(
        &self,
        pattern: &Pattern,
    ) -> Result<BTreeMap<String, u64>, StoreError> {
        let mut counts = BTreeMap::new();
        self.visit_topics(pattern, |_, entry| {
            *counts.entry(entry.topic).or_default() += entry.records;
        })
        .await?;
        Ok(counts)
    }

    /// Passes the readable topics that match a pattern to `visit`, once for each partition that has them.
    async fn visit_topics(
        &self,
        pattern: &Pattern,
        mut visit: impl FnMut(&PartitionProxy, TopicEntry),
    ) -> Result<(), StoreError> {
        let patterns = std::slice::from_ref(pattern);
        let acl = self.handle.authorize_read(patterns)?;
        let covering = self.handle.store.partitions.covering(patterns);
        let topics_by_partition = query_all(covering, &TopicsQuery::new(patterns.to_vec())).await?;
        for (partition, entries) in topics_by_partition {
            for entry in entries {
                if acl.can_read(entry.topic.as_bytes()) {
                    visit(&partition, entry);
                    tokio::task::consume_budget().await;
                }
            }
        }
        Ok(())
    }

    /// Returns the partitions of a topic or pattern, by this broker's metadata. The topic need not exist.
    #[must_use]
    pub fn layout(&self, pattern: &Pattern) -> TopicLayout {
        let streams = self.handle.store.partitions.streams();
        let stream = pattern.as_literal().map(|topic| streams.for_topic(topic));
        let timestamp_type =
            stream.and_then(|stream| stream.settings.kafka_configs.get("message.timestamp.type"));
        let uses_log_append_time = timestamp_type.is_some_and(|name| name == "LogAppendTime");
        let limits = stream.map(|stream| {
            KafkaLimits::from_settings(&stream.settings.kafka_configs, uses_log_append_time)
        });
        TopicLayout {
            limits: limits.unwrap_or_default(),
            stream: stream.map(|stream| stream.name.clone()),
            is_exclusive: stream.is_some_and(|stream| stream.single_topic().is_some()),
            is_compacted: stream.is_some_and(|stream| stream.settings.cleanup.compacts()),
            uses_log_append_time,
            partitions: streams.numbered_partitions(pattern),
        }
    }

    /// Whether a partition belonged to a stream that was deleted.
    #[must_use]
    pub fn is_deleted_partition(&self, id: PartitionId) -> bool {
        self.handle.store.partitions.streams().is_deleted(id)
    }

    /// Returns the stream of a topic, by this broker's metadata. The caller checks the permissions.
    #[must_use]
    pub fn stream_of(&self, topic: &str) -> StreamView {
        self.handle.streams().stream_view(
            self.handle.store.partitions.streams().for_topic(topic),
            self.handle.streams().broker_count(),
        )
    }

    /// Whether this broker knows a topic: a stream other than `default` claims it, or it has or recently had records
    /// that were not deleted with it.
    #[must_use]
    pub fn is_known(&self, topic: &str) -> bool {
        let partitions = &self.handle.store.partitions;
        let has_records = |partition: &Arc<Partition>| {
            let stats = partition.topics.get_including_emptied(topic);
            stats.is_some_and(|stats| stats.last >= self.deleted_before(topic, partition.id).0)
        };
        !partitions.streams().for_topic(topic).is_default()
            || partitions.default.iter().any(has_records)
    }

    /// Returns a topic that matches `pattern`, is accepted by `predicate`, and has records that were not deleted.
    pub(super) async fn first_topic_with_records(
        &self,
        pattern: &Pattern,
        predicate: impl Fn(&str) -> bool,
    ) -> Result<Option<String>, StoreError> {
        let query = TopicsQuery::new(vec![pattern.clone()]);
        let covering = self.handle.store.partitions.covering(&query.patterns);
        let topics_by_partition = query_all(covering, &query).await?;
        Ok(topics_by_partition
            .into_iter()
            .find_map(|(partition, topics)| {
                let is_live = |entry: &TopicEntry| {
                    predicate(&entry.topic) && self.live_record_count(&partition, entry) > 0
                };
                topics.into_iter().find(is_live).map(|entry| entry.topic)
            }))
    }

    /// Returns the offset before which the records of a topic in a partition count as deleted.
    #[must_use]
    pub fn deleted_before(&self, topic: &str, partition: PartitionId) -> Offset {
        self.handle
            .store
            .metadata
            .state()
            .topics(|topics| topics.deleted_before(topic, partition))
    }

    /// Like [`Self::with_records`], but includes created topics that have no records, and does not count deleted
    /// records.
    ///
    /// # Errors
    /// When the principal may read none of these topics.
    #[boxed]
    pub async fn list(&self, pattern: &Pattern) -> Result<BTreeMap<String, u64>, StoreError> {
        let patterns = std::slice::from_ref(pattern);
        let acl = self.handle.authorize_read(patterns)?;

        // If no majority of brokers responds, the list comes from the local replicas.
        let is_current = self
            .handle
            .catch_up(ReadScope::Patterns(patterns))
            .await
            .is_ok();
        if !is_current
            && !self
                .handle
                .partitions()
                .is_local(ReadScope::Patterns(patterns))
        {
            self.handle
                .read_barrier(ReadScope::Patterns(patterns))
                .await?;
        }

        let mut counts = BTreeMap::new();
        let streams = self.handle.store.partitions.streams();
        let claimed = streams
            .iter()
            .filter(|stream| !stream.is_built_in())
            .flat_map(|stream| &stream.topics)
            .filter_map(Pattern::as_literal)
            .filter(|topic| pattern.matches(topic));
        counts.extend(claimed.map(|topic| (topic.to_owned(), 0)));

        let visiting = self.visit_topics(pattern, |partition, entry| {
            let records = self.live_record_count(partition, &entry);
            if records > 0 {
                *counts.entry(entry.topic).or_default() += records;
            }
        });
        visiting.await?;
        counts.retain(|topic, _| acl.can_read(topic.as_bytes()));
        Ok(counts)
    }

    /// Returns the number of a topic's records in a partition that do not count as deleted. Deleting a topic only marks
    /// its records, and retention removes them later. While only some of them are removed, the result is too low.
    fn live_record_count(&self, partition: &PartitionProxy, stats: &TopicEntry) -> u64 {
        let deleted = self
            .handle
            .store
            .metadata
            .state()
            .topics(|topics| topics.deleted(&stats.topic, partition.id));
        match deleted {
            Some(deleted) if stats.last < deleted.end => 0,
            Some(deleted) if partition.start_offset().0 < deleted.end => {
                stats.records.saturating_sub(deleted.records).max(1)
            }
            _ => stats.records,
        }
    }

    /// Returns the records of a topic that a marker would hide, or `None` if the topic has no records.
    async fn shared_records(
        &self,
        topic: &Pattern,
    ) -> Result<Option<Vec<DeletedRange>>, StoreError> {
        let partitions = self
            .handle
            .store
            .partitions
            .covering(std::slice::from_ref(topic));
        let topics_by_partition =
            query_all(partitions, &TopicsQuery::including_emptied(topic)).await?;

        let mut ranges = Vec::new();
        for (partition, entries) in &topics_by_partition {
            let Some(stats) = entries.first() else {
                continue;
            };
            let end = stats.last + 1;
            if end > self.deleted_before(topic.as_str(), partition.id).0 {
                ranges.push(DeletedRange {
                    partition: partition.id.0,
                    end,
                    records: stats.records,
                });
            }
        }
        Ok((!ranges.is_empty()).then_some(ranges))
    }

    /// Creates a topic, with a stream of its own that has the partitions and settings of `stream`. The name and the
    /// topics in `stream` are not used. Returns false if the topic exists: it has such a stream, it has records,
    /// or it belongs to the stream `state`.
    ///
    /// # Errors
    /// Fails in the same cases as [`StreamsHandle::create`](crate::StreamsHandle::create).
    #[boxed]
    pub async fn create(
        &self,
        topic: &Topic,
        stream: NewStream,
        mode: ChangeMode,
    ) -> Result<bool, StoreError> {
        self.handle.authorize_write(topic.as_str())?;
        let pattern = literal_pattern(topic)?;
        self.handle
            .catch_up(ReadScope::Patterns(std::slice::from_ref(&pattern)))
            .await?;

        if self.is_claimed(topic, &pattern) || self.shared_records(&pattern).await?.is_some() {
            return Ok(false);
        }

        let name = self
            .handle
            .store
            .partitions
            .streams()
            .name_for_topic(topic.as_str());
        let stream = NewStream {
            name,
            topics: vec![topic.to_string()],
            ..stream
        };
        match self.handle.streams().create(stream, mode).await {
            Ok(()) => Ok(true),
            // Another request has created it at the same time.
            Err(StoreError::Refused(_)) if self.is_claimed(topic, &pattern) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether a stream claims a topic by name, or the topic belongs to a built-in stream other than `default`.
    /// `pattern` matches only this topic.
    fn is_claimed(&self, topic: &Topic, pattern: &Pattern) -> bool {
        let streams = self.handle.store.partitions.streams();
        let stream = streams.for_topic(topic.as_str());
        stream.topics.contains(pattern) || stream.is_built_in() && !stream.is_default()
    }

    /// Deletes a topic. If it has a stream of its own, deletes that stream. Otherwise its current records count as
    /// deleted. Returns false if it does not exist.
    ///
    /// # Errors
    /// When the principal may not both read and write the topic, a shared stream claims it by name, or the change
    /// cannot be stored.
    #[boxed]
    pub async fn delete(&self, topic: &Topic) -> Result<bool, StoreError> {
        let pattern = literal_pattern(topic)?;
        let store = &self.handle.store;
        self.handle.authorize_write(topic.as_str())?;
        self.handle
            .catch_up(ReadScope::Patterns(std::slice::from_ref(&pattern)))
            .await?;

        let layout = self.layout(&pattern);
        let own_stream = if layout.is_exclusive {
            layout.stream
        } else {
            None
        };
        if let Some(name) = &own_stream {
            self.handle
                .streams()
                .delete(name, HistoryPolicy::Protect)
                .await?;
        } else {
            self.handle.authorize_read(std::slice::from_ref(&pattern))?;
            // Such a claim keeps the topic listed, and prevents its creation.
            let stream = store.partitions.streams().for_topic(topic.as_str()).clone();
            if stream.topics.contains(&pattern) {
                return Err(StoreError::Refused(format!(
                    "the stream {} claims {topic} by name, together with other topics: delete that stream instead",
                    stream.name
                )));
            }
        }

        // A topic with a stream of its own can also have older records in other streams.
        let deleted = self.shared_records(&pattern).await?;
        let covering = store.partitions.covering(std::slice::from_ref(&pattern));
        let mut retained = query_all(covering, &RetainedQuery(vec![pattern.clone()])).await?;
        retained.retain(|(_, entries)| !entries.is_empty());
        if deleted.is_none() && retained.is_empty() {
            return Ok(own_stream.is_some());
        }

        self.handle.authorize_read(std::slice::from_ref(&pattern))?;
        self.handle.audit(&format!("delete the topic {topic}"));
        for (proxy, entries) in retained {
            let records = entries.into_iter().map(|entry| (entry.topic, entry.offset));
            proxy
                .query(&ReleaseRetainedQuery(records.collect()))
                .await?;
        }

        if let Some(deleted) = deleted {
            self.mark_deleted(topic, deleted).await?;
        }
        Ok(true)
    }

    /// Stores the marker that makes records of a topic count as deleted.
    async fn mark_deleted(
        &self,
        topic: &Topic,
        deleted: Vec<DeletedRange>,
    ) -> Result<(), StoreError> {
        let store = &self.handle.store;
        let starts = store.partitions.positions(
            store
                .partitions
                .proxies()
                .iter()
                .map(|partition| (partition.id, partition.start_offset())),
        );
        let change = TopicChange {
            name: topic.to_string(),
            deleted,
            starts,
        };
        store
            .metadata
            .write(&MetadataCommand::Topic(change.clone()))
            .await?;
        store.metadata.request_checkpoint();

        let is_stored = store
            .metadata
            .state()
            .topics(|topics| topics.has_applied(&change));
        if is_stored {
            return Ok(());
        }
        Err(StoreError::Refused(format!(
            "the cluster has reached its limit of {TOPIC_MARKERS_MAX} deleted topics whose records it still has: wait until retention has removed some"
        )))
    }
}

/// Returns the pattern that matches only this topic.
fn literal_pattern(topic: &Topic) -> Result<Pattern, StoreError> {
    Pattern::new(topic.as_str()).map_err(|error| StoreError::Invalid(error.to_string()))
}
