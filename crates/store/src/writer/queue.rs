//! Adds the messages for queues. They go to the partition of their queue, and are refused if the queue is full.

use aklight_common::PartitionId;
use aklight_common::queue::{QueueName, TOPIC_PREFIX};
use aklight_common::record::Record;
use aklight_partition::StoreError;
use aklight_queue::{SendOptions, size};

use super::{BatchWriter, Partitioning};

/// A queue to which messages are sent.
pub(super) struct QueueDestination {
    topic: String,
    partition: PartitionId,
    /// The size of the messages that this writer has added, and that the local replica does not count yet.
    pending_bytes: u64,
    /// The value of `pending_bytes` at which a limit is reached.
    pending_bytes_max: u64,
}

impl BatchWriter {
    /// Adds a message for a queue. The local replica decides whether the queue is full, so a queue can exceed its limit
    /// by the messages that this broker has not applied yet.
    #[inline(never)]
    pub(super) fn add_message(&mut self, record: &Record<'_>) -> Result<PartitionId, StoreError> {
        let cached = self
            .queue
            .as_ref()
            .filter(|queue| queue.topic == record.topic);
        if cached.is_none_or(|queue| queue.pending_bytes >= queue.pending_bytes_max) {
            let pending_bytes = cached.map_or(0, |queue| queue.pending_bytes);
            self.check_permissions(record)?;
            self.queue = Some(self.destination(record.topic, pending_bytes)?);
        }

        let mut queue = self.queue.take().expect("it was cached or looked up");
        let partition = queue.partition;
        let added = self.add_to_queue(&mut queue, record);
        self.queue = Some(queue);
        added?;
        Ok(partition)
    }

    #[inline(always)]
    fn add_to_queue(
        &mut self,
        queue: &mut QueueDestination,
        record: &Record<'_>,
    ) -> Result<(), StoreError> {
        if self.principal.is_some()
            && let Err(error) = SendOptions::check(record.attributes)
        {
            return Err(StoreError::Invalid(error.0));
        }
        self.add_to_batch(record, Partitioning::Assigned(queue.partition))?;

        queue.pending_bytes += u64::from(size(record));
        let index = self.batch_index(queue.partition);
        let batch = &mut self.batches[index];
        batch.has_messages = true;
        if SendOptions::from_attributes(record.attributes)
            .dedup
            .is_some()
        {
            batch.dedup_ids += 1;
        }
        Ok(())
    }

    /// Adds a message that a user moves to another queue (a redrive), even if that queue is full. Otherwise two full
    /// queues that move messages to each other would wait forever. The old queue frees as much space as the new queue
    /// takes.
    pub(crate) fn add_ignoring_limit(
        &mut self,
        to: &QueueName,
        record: &Record<'_>,
    ) -> Result<(), StoreError> {
        let partition = self.store.partitions.for_queue(to.as_str()).id;
        self.add_to_batch(record, Partitioning::Assigned(partition))?;
        let index = self.batch_index(partition);
        self.batches[index].has_messages = true;
        Ok(())
    }

    fn destination(&self, topic: &str, pending_bytes: u64) -> Result<QueueDestination, StoreError> {
        let name = QueueName::check(&topic.as_bytes()[TOPIC_PREFIX.len()..]).map_err(|error| {
            StoreError::Invalid(format!("send a message to {TOPIC_PREFIX}NAME: {error}"))
        })?;
        let partition = self.store.partitions.for_queue(name);
        let quota_bytes_left = match &self.principal {
            Some(principal) => self.store.write_quotas.queue_bytes_left(
                principal,
                partition,
                name,
                pending_bytes,
            )?,
            None => u64::MAX,
        };
        let bytes_left =
            quota_bytes_left.min(partition.queues.remaining_bytes(name, pending_bytes)?);
        Ok(QueueDestination {
            topic: topic.to_owned(),
            partition: partition.id,
            pending_bytes,
            pending_bytes_max: pending_bytes + bytes_left,
        })
    }
}
