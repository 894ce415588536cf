//! Chooses the partition of a record.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use aklight_cluster::metadata::MetadataCommand;
use aklight_common::PartitionId;
use aklight_common::boxed;
use aklight_common::partitioner::djb2;
use aklight_common::record::{ProducerSequence, Record};
use aklight_partition::StoreError;
use aklight_partition::partition::Partitions;
use aklight_partition::partition::sequences::SequenceStatus;
use aklight_partition::streams::{KeyRouting, Stream, StreamChange, StreamTable};

use crate::store::Store;

/// Routes the records that arrive together by one version of the table of streams.
pub(super) struct RecordRouter {
    pub(super) streams: Arc<StreamTable>,
    /// For each stream other than `default`, the counter that distributes records without a key.
    round_robin: HashMap<u64, u64>,
    /// The routing of each stream for which these records say more than the table does.
    new_routings: BTreeMap<u64, KeyRouting>,
}

impl RecordRouter {
    pub(super) fn new(store: &Store) -> Self {
        Self {
            streams: store.partitions.streams(),
            round_robin: HashMap::new(),
            new_routings: BTreeMap::new(),
        }
    }

    pub(super) fn refresh(&mut self, store: &Store) {
        self.streams = store.partitions.streams();
    }

    /// Returns the partition that the record's key selects in the stream of its topic.
    #[inline]
    pub(super) fn by_key(
        &mut self,
        partitions: &Partitions,
        record: &Record<'_>,
    ) -> Result<PartitionId, StoreError> {
        let stream = self.streams.for_topic(record.topic);
        if stream.is_default() {
            return Ok(match record.sequence {
                Some(sequence) => partitions
                    .partitioner
                    .route_idempotent(sequence.sequence, record.key),
                None => partitions.partitioner.route(record.key),
            });
        }

        // Compaction works within a partition, and treats all records without a key as having the same one.
        let compacts = stream.settings.cleanup.compacts();
        let hash = match record.sequence {
            _ if stream.is_containers() || stream.holds_logs() => topic_hash(stream, record.topic),
            _ if !record.key.is_empty() => stream.key_hash(record.key),
            Some(ProducerSequence { producer, sequence }) => {
                let by_topic = topic_hash(stream, record.topic);
                let (current, other) = if compacts {
                    (by_topic, sequence)
                } else {
                    (sequence, by_topic)
                };

                // The cleanup policy may have changed since the original of a repeated record was stored.
                let status = match (
                    partitions.get(stream.partition_for(other)),
                    self.streams.compaction_change(stream),
                ) {
                    (Some(proxy), Some(version)) => Some(
                        proxy
                            .sequence_status(0, version, producer, sequence)
                            .ok_or_else(|| moving_error(stream))?,
                    ),
                    (proxy, _) => proxy
                        .and_then(|proxy| proxy.local())
                        .map(|partition| partition.sequence_status(producer, sequence)),
                };
                if matches!(status, Some(SequenceStatus::Stored(_))) {
                    other
                } else {
                    current
                }
            }
            None if compacts => topic_hash(stream, record.topic),
            None => {
                let counter = self
                    .round_robin
                    .entry(stream.id)
                    .or_insert_with(|| rand::random::<u32>().into());
                *counter += 1;
                *counter
            }
        };
        let original = original_partition(partitions, stream, record.sequence)?;
        Ok(original.unwrap_or_else(|| stream.partition_for(hash)))
    }

    /// Notes what a record says about the routing of its stream. Only a compacted stream refuses a contradiction,
    /// because a Kafka client may choose any partition for a key.
    #[cold]
    pub(super) fn add_routing(
        &mut self,
        stream: &Stream,
        implied: &KeyRouting,
    ) -> Result<(), StoreError> {
        let current = self
            .new_routings
            .get(&stream.id)
            .unwrap_or(&stream.key_routing);
        if let Some(combined) = current.combine(implied) {
            self.new_routings.insert(stream.id, combined);
        } else if stream.settings.cleanup.compacts() {
            let remedy = match current.hashes.first() {
                Some(_) if stream.has_grown_unevenly() => {
                    "raise its number of partitions to a multiple of all former numbers".to_owned()
                }
                Some(hash) => {
                    format!("use the partitioner that librdkafka calls {}", hash.partitioner())
                }
                None => {
                    "a Kafka client has placed keys with its own partitioner, or has moved them after partitions were added, so write with that client"
                        .to_owned()
                }
            };
            return Err(StoreError::Invalid(format!(
                "the compacted stream {} may have this key in another partition, where this record would not replace it: {remedy}",
                stream.name
            )));
        }
        Ok(())
    }

    pub(super) fn has_new_routings(&self) -> bool {
        !self.new_routings.is_empty()
    }

    /// Commits the new routings. Returns the partitions of the streams for which that has failed.
    #[boxed]
    pub(super) async fn commit_routings(&mut self, store: &Store) -> Vec<PartitionId> {
        let mut failed = Vec::new();
        for (stream, routing) in std::mem::take(&mut self.new_routings) {
            let change = StreamChange::RouteKeys { stream, routing };
            let is_committed = || store.partitions.streams().has_applied(&change);
            if !is_committed() {
                // The table shows whether the write has succeeded.
                let command = MetadataCommand::Stream(change.clone());
                let _ = store.metadata.write(&command).await;
            }

            if !is_committed()
                && let Some(stream) = self.streams.by_id(stream)
            {
                failed.extend(stream.partitions());
            }
        }
        failed
    }

    /// Returns the partition for a message of MQTT, whose order must be kept although it has no key.
    pub(super) fn by_topic(
        &self,
        partitions: &Partitions,
        record: &Record<'_>,
    ) -> Result<PartitionId, StoreError> {
        let stream = self.streams.for_topic(record.topic);
        let original = original_partition(partitions, stream, record.sequence)?;
        Ok(original.unwrap_or_else(|| stream.partition_for(topic_hash(stream, record.topic))))
    }

    /// Whether a record of this topic cannot be checked for a repeat yet, because its stream is being created or
    /// changed.
    #[inline]
    pub(super) fn is_moving(&self, partitions: &Partitions, topic: &str) -> bool {
        let stream = self.streams.for_topic(topic);
        if stream.is_default() {
            return false;
        }

        let is_known = |id, end, version| {
            partitions
                .get(id)
                .is_some_and(|proxy| proxy.knows_sequences(end, version))
        };
        // All partitions are visited, because each starts its request for the sequence numbers then.
        let fences = stream.ranges.iter().flat_map(|range| &range.fences);
        let mut unknown = fences
            .filter(|(id, fence)| fence.is_none_or(|fence| !is_known(PartitionId(**id), fence, 0)))
            .count();
        if let Some(version) = self.streams.compaction_change(stream) {
            unknown += stream
                .partitions()
                .filter(|id| !is_known(*id, 0, version))
                .count();
        }
        unknown > 0
    }

    /// Checks that a partition belongs to the stream of a topic.
    #[inline]
    pub(super) fn check(&self, partition: PartitionId, topic: &str) -> Result<(), StoreError> {
        let stream = self.streams.for_topic(topic);
        stream.range_of(partition).map(drop).ok_or_else(|| {
            StoreError::NoPartition(format!(
                "there is no partition {partition} in the stream {}, which has {topic}",
                stream.name
            ))
        })
    }
}

fn moving_error(stream: &Stream) -> StoreError {
    StoreError::Unavailable(format!(
        "the stream {} is being created or changed: try again",
        stream.name
    ))
}

/// Hashes the levels of a topic by which a stream partitions the messages of MQTT. In the stream `containers` that is
/// the host, and it applies to all records. So it does for logs, where it is the host or the service.
fn topic_hash(stream: &Stream, topic: &str) -> u64 {
    if stream.is_containers() || stream.holds_logs() {
        let host = topic.split('/').nth(2).unwrap_or_default();
        return stream.key_hash(host.as_bytes());
    }

    let Some(last) = usize::from(stream.mqtt_partition_levels).checked_sub(1) else {
        return 0;
    };
    let end = topic
        .match_indices('/')
        .nth(last)
        .map_or(topic.len(), |(end, _)| end);
    djb2(&topic.as_bytes()[..end]).into()
}

/// If a record repeats one that was stored before its topic moved to new partitions, returns the partition that has the
/// original. Only that partition recognizes the record.
///
/// # Errors
/// `Unavailable` while this broker does not have all records before the fences.
fn original_partition(
    partitions: &Partitions,
    stream: &Stream,
    sequence: Option<ProducerSequence<'_>>,
) -> Result<Option<PartitionId>, StoreError> {
    let Some(ProducerSequence { producer, sequence }) = sequence else {
        return Ok(None);
    };
    for (id, fence) in stream.ranges.iter().flat_map(|range| &range.fences) {
        let (Some(older), Some(fence)) = (partitions.get(PartitionId(*id)), *fence) else {
            return Err(moving_error(stream));
        };
        match older
            .sequence_status(fence, 0, producer, sequence)
            .ok_or_else(|| moving_error(stream))?
        {
            SequenceStatus::Stored(offset) if offset.0 < fence => return Ok(Some(older.id)),
            // The record may be a repeat, so it must get the same error as without the move. A partition that still
            // has the producer's newer records also evicts numbers that it has never seen, but no client keeps a record
            // unacknowledged for that long.
            SequenceStatus::Evicted(_) => return Ok(Some(older.id)),
            _ => {}
        }
    }
    Ok(None)
}
