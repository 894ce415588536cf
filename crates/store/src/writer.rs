//! Writes records, for all protocols. A [`BatchWriter`] gives the records their timestamps, collects them in one batch
//! for each partition, and passes the batches to the partitions.

pub mod audit;

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AUDIT_TOPIC, Acl, AuthError, Principal};
use aklight_common::limits::{CLIENT_ID_BYTES_MAX, TOPIC_BYTES_MAX};
use aklight_common::queue::{QueueName, TOPIC_PREFIX, WORKERS_PREFIX};
use aklight_common::record::{Record, RecordBatchBuilder};
use aklight_common::topic::check_topic;
use aklight_common::{Offset, PartitionId};
use aklight_queue::{SendOptions, size};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::error::StoreError;
use crate::metadata::{FORMAT_HEADERS, FORMAT_QUEUES};
use crate::partition::retained::RETAINED_COPIES_TOPIC;
use crate::partition::topics::TopicIndex;
use crate::partition::{AppendOutcome, AppendResult, PRODUCE_TIMEOUT, PendingBatch, ProduceError};
use crate::store::{Store, permits};

/// How long a client waits for a record or an acknowledgement to become durable. This is a little longer than the
/// partitions' own timeout, so that the client gets the partition's more precise error message.
pub const APPEND_TIMEOUT: Duration = PRODUCE_TIMEOUT.saturating_add(Duration::from_secs(1));

/// The maximum size of a record in bytes. It is 4 MiB below the limit for a batch, to leave space for other records.
const RECORD_BYTES_MAX: usize = aklight_log::BODY_BYTES_MAX - (4 << 20);

/// Brokers use producer ids with this prefix when they move messages between queues. Clients may not use such ids.
pub const MOVE_PRODUCER_PREFIX: &str = "$queue.";

/// A batch that was passed to a partition and may not be stored yet.
pub struct AppendHandle {
    /// The partition.
    pub partition: PartitionId,
    receiver: oneshot::Receiver<Result<AppendResult, ProduceError>>,
    /// The deadline for the result.
    deadline: Instant,
}

impl AppendHandle {
    fn new(
        partition: PartitionId,
        receiver: oneshot::Receiver<Result<AppendResult, ProduceError>>,
    ) -> Self {
        Self { partition, receiver, deadline: Instant::now() + APPEND_TIMEOUT }
    }

    /// Returns where the records are stored, in the order in which they were added, or `None` while that is not known.
    pub fn try_result(&mut self) -> Option<Result<AppendResult, StoreError>> {
        let result = self.receiver.try_recv().ok()?;
        Some(result.map_err(StoreError::from))
    }

    /// Waits until it is known where the records are stored.
    ///
    /// # Errors
    /// When the records are not stored, or it is not known whether they are.
    pub async fn wait(self) -> Result<AppendResult, StoreError> {
        match timeout_at(self.deadline, self.receiver).await {
            Ok(Ok(result)) => Ok(result?),
            Ok(Err(_)) | Err(_) => Err(StoreError::Unknown(
                "the record is not durable within the time limit, or the broker is shutting down"
                    .to_owned(),
            )),
        }
    }
}

/// Gathers records that arrived together into batches.
pub struct BatchWriter {
    store: Arc<Store>,
    // The client that sent the records, or `None` if the broker itself writes them.
    principal: Option<Principal>,
    has_account: bool,
    // The principal's ACL. It is looked up once for the records that arrive together.
    acl: Acl,
    batches: Vec<OpenBatch>,
    // For each partition, the size of its previous batch in bytes. It is used to reserve space for the next batch.
    size_hints: Vec<usize>,
    expected_bytes: usize,
    // The timestamp of the last record. Records that arrived together get consecutive timestamps.
    last_us: Option<u64>,
    // The queue to which the last message was added. It is cached until `submit`, to save a lookup for each message.
    queue: Option<QueueDestination>,
}

/// A queue to which messages are sent.
struct QueueDestination {
    topic: String,
    partition: PartitionId,
    bytes_left: u64,
}

/// The records that were gathered for one partition.
#[derive(Default)]
struct OpenBatch {
    body: RecordBatchBuilder,
    sequenced: u32,
    has_messages: bool,
    // Checked once for each batch.
    topic_limit_reached: bool,
}

impl BatchWriter {
    pub(crate) fn new(store: Arc<Store>, principal: Option<Principal>) -> Self {
        let partitions = store.partitions.len();
        Self {
            store,
            has_account: principal.as_ref().and_then(Principal::account_name).is_some(),
            principal,
            acl: Acl::UNLIMITED,
            batches: std::iter::repeat_with(OpenBatch::default).take(partitions).collect(),
            size_hints: vec![0; partitions],
            expected_bytes: 0,
            last_us: None,
            queue: None,
        }
    }

    /// Stores one record in the given partition, or in the one that its key selects. Returns its offset once a majority
    /// has it on disk.
    pub(crate) async fn write(
        mut self,
        partition: Option<PartitionId>,
        record: Record<'_>,
    ) -> Result<Offset, StoreError> {
        check_topic(record.topic.as_bytes())
            .map_err(|error| StoreError::Invalid(error.to_string()))?;
        match partition {
            Some(partition) => self.add_to_partition(partition, &record)?,
            None => self.add(&record)?,
        };
        let unknown = || StoreError::Unknown("the partition gave the record no offset".to_owned());
        let append = self.submit().await.pop().ok_or_else(unknown)?;
        match append.wait().await?.get(0) {
            Some(AppendOutcome::Stored(offset)) => Ok(offset),
            _ => Err(unknown()),
        }
    }

    /// Sets how many bytes of records are about to be added, so that memory is reserved only once.
    pub fn reserve(&mut self, bytes: usize) {
        self.expected_bytes = bytes;
    }

    /// Adds a record. Returns the partition that its key selects.
    ///
    /// # Errors
    /// When the principal may not use the topic or the producer's id, or one of them is too long. When the record has a
    /// new topic, and the partition has reached its limit of topics. When the record has headers, and
    /// [`StoreHandle::enable_headers`](crate::StoreHandle::enable_headers) has not succeeded. When the record is a
    /// message for a queue that is full, or has a header that queues do not allow.
    #[inline]
    pub fn add(&mut self, record: &Record<'_>) -> Result<PartitionId, StoreError> {
        if record.topic.starts_with('$') && record.topic.starts_with(TOPIC_PREFIX) {
            return self.add_message(record);
        }
        let partitioner = &self.store.partitions.partitioner;
        let partition = match record.sequence {
            Some(sequence) => partitioner.route_idempotent(sequence.sequence, record.key),
            None => partitioner.route(record.key),
        };
        self.add_to_batch(partition, record)?;
        Ok(partition)
    }

    /// Adds a record to the partition that the client has chosen, and returns that partition. A message for a queue
    /// goes to the queue's partition instead.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::add`], and when there is no such partition.
    pub fn add_to_partition(
        &mut self,
        partition: PartitionId,
        record: &Record<'_>,
    ) -> Result<PartitionId, StoreError> {
        if record.topic.starts_with(TOPIC_PREFIX) {
            return self.add_message(record);
        }
        self.store.partitions.find(partition)?;
        self.add_to_batch(partition, record).map(|()| partition)
    }

    /// Adds a record to the partition that its topic selects, so that the topic's records keep their order. A retained
    /// record must be added in this way. Returns the partition.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::add`].
    pub fn add_by_topic(&mut self, record: &Record<'_>) -> Result<PartitionId, StoreError> {
        self.add_to_partition(self.store.partitions.partitioner.route_topic(record.topic), record)
    }

    /// Adds a message for a queue. The local replica decides whether the queue is full, so a queue can exceed its limit
    /// by the messages that this broker has not applied yet.
    #[inline(never)]
    fn add_message(&mut self, record: &Record<'_>) -> Result<PartitionId, StoreError> {
        let mut queue = match self.queue.take() {
            Some(queue) if queue.topic == record.topic => queue,
            _ => self.authorize(record).and_then(|()| self.destination(record.topic))?,
        };
        let added = if queue.bytes_left == 0 {
            let name = &record.topic[TOPIC_PREFIX.len()..];
            Err(StoreError::Busy(format!("queue {name} is full: let workers finish messages")))
        } else if self.principal.is_some()
            && let Err(error) = SendOptions::check(record.attributes)
        {
            Err(StoreError::Invalid(error.0))
        } else {
            self.add_to_batch(queue.partition, record).map(|()| queue.partition)
        };
        if let Ok(partition) = added {
            queue.bytes_left = queue.bytes_left.saturating_sub(size(record).into());
            self.batches[partition.0 as usize].has_messages = true;
        }
        self.queue = Some(queue);
        added
    }

    /// Adds a message that a user moves to another queue (a redrive), even if that queue is full. Otherwise two full
    /// queues that move messages to each other would wait forever. The old queue frees as much space as the new queue
    /// takes.
    pub(crate) fn add_ignoring_limit(
        &mut self,
        to: &QueueName,
        record: &Record<'_>,
    ) -> Result<(), StoreError> {
        let partition = self.store.partitions.for_queue(to.as_str())?.id;
        self.add_to_batch(partition, record)?;
        self.batches[partition.0 as usize].has_messages = true;
        Ok(())
    }

    fn destination(&self, topic: &str) -> Result<QueueDestination, StoreError> {
        let name = QueueName::check(&topic.as_bytes()[TOPIC_PREFIX.len()..]).map_err(|error| {
            StoreError::Invalid(format!("send a message to {TOPIC_PREFIX}NAME: {error}"))
        })?;
        if self.store.metadata.state().format_version() < FORMAT_QUEUES {
            let text = "the cluster does not allow queues yet: try again";
            return Err(StoreError::Unavailable(text.to_owned()));
        }
        let partition = self.store.partitions.for_queue(name)?;
        let bytes_left = partition.queues.remaining_bytes(name)?;
        Ok(QueueDestination { topic: topic.to_owned(), partition: partition.id, bytes_left })
    }

    #[inline(always)]
    fn add_to_batch(
        &mut self,
        partition: PartitionId,
        record: &Record<'_>,
    ) -> Result<(), StoreError> {
        if self.has_account && audit::is_audited_topic(record.topic) {
            return self.append_audited(partition, record);
        }
        self.append(partition, record)
    }

    #[cold]
    fn append_audited(
        &mut self,
        partition: PartitionId,
        record: &Record<'_>,
    ) -> Result<(), StoreError> {
        self.authorize(record)?;
        let account = self.principal.as_ref().map_or("", Principal::name);
        let audited = audit::audited_write(account, record)?;
        let payload = audited.as_ref().and_then(|audited| audited.payload.as_deref());
        self.append(partition, &Record { payload: payload.unwrap_or(record.payload), ..*record })?;
        if let Some((principal, audited)) = self.principal.as_ref().zip(audited) {
            principal.audit(&audited.action);
        }
        Ok(())
    }

    #[inline(always)]
    fn append(&mut self, partition: PartitionId, record: &Record<'_>) -> Result<(), StoreError> {
        check_names(record)?;
        if self.last_us.is_none() || !self.acl.is_unlimited() || record.topic.starts_with('$') {
            self.authorize(record)?;
        }
        if !record.attributes.is_none()
            || record.key.len() + record.payload.len() > RECORD_BYTES_MAX
        {
            check_size_and_headers(&self.store, record)?;
        }
        let share = self.expected_bytes / self.batches.len();
        let batch = &mut self.batches[partition.0 as usize];
        if batch.body.is_empty() {
            // A client that sent many records to a partition usually continues to do so. The size of the new batch is
            // therefore estimated from the size of the partition's previous batch (`size_hints`).
            let size_hint =
                self.size_hints[partition.0 as usize].min(self.expected_bytes).max(share);
            batch.body.reserve(size_hint + size_hint / 8);
            batch.topic_limit_reached =
                topics_of(&self.store, partition).is_some_and(TopicIndex::is_full);
        }
        if batch.topic_limit_reached
            && let Some(topics) =
                topics_of(&self.store, partition).filter(|topics| !topics.contains(record.topic))
        {
            return Err(StoreError::Refused(format!(
                "partition {partition} has reached its limit of {} topics: use an existing topic until retention has deleted some",
                topics.total()
            )));
        }
        batch.sequenced += u32::from(record.sequence.is_some());
        let time_us = match self.last_us {
            Some(last_us) => last_us + 1,
            None => self.store.timestamps.next_us(self.store.timestamps.now_us()),
        };
        self.last_us = Some(time_us);
        batch.body.push(&Record { time_us, ..*record });
        Ok(())
    }

    #[inline(never)]
    fn authorize(&mut self, record: &Record<'_>) -> Result<(), StoreError> {
        let Some(principal) = &self.principal else { return Ok(()) };
        if self.last_us.is_none() {
            self.acl = principal.acl()?;
        }
        // The checks that explain and record a refusal are slow, so they run only if the quick ones fail.
        let is_allowed = self.acl.can_write(record.topic.as_bytes())
            || self.acl.can_write_series(record.topic, record.payload);
        if !is_allowed || is_reserved(record.topic) {
            authorize_topic(principal, record.topic)?;
        }
        match record.sequence {
            Some(sequence) if !self.acl.can_produce_as(sequence.producer) => {
                authorize_producer(principal, sequence.producer)
            }
            _ => Ok(()),
        }
    }

    /// Passes each batch to its partition, and waits until all are stored.
    pub(crate) async fn flush(&mut self) -> Result<(), StoreError> {
        for append in self.submit().await {
            append.wait().await?;
        }
        Ok(())
    }

    /// Submits each batch to its partition, and returns a handle for the result of each. Waits up to a few seconds for
    /// memory and for capacity in the partition's queue. If that wait times out, the batch is rejected, and its handle
    /// reports the error.
    pub async fn submit(&mut self) -> Vec<AppendHandle> {
        let store = &self.store;
        if let Some(last_us) = self.last_us.take() {
            store.timestamps.observe(last_us);
        }
        self.queue = None;
        let deadline = Instant::now() + PRODUCE_TIMEOUT;
        let mut appends = Vec::new();
        for (batch, partition) in self.batches.iter_mut().zip(store.partitions.iter()) {
            if batch.body.is_empty() {
                continue;
            }
            let OpenBatch { body, sequenced, has_messages, .. } = std::mem::take(batch);
            self.size_hints[partition.id.0 as usize] = body.len();
            let body = body.finish();
            let Ok(permit) = timeout_at(deadline, acquire_memory(store, body.bytes.len())).await
            else {
                let (sender, receiver) = oneshot::channel();
                let reason = "earlier records use all memory that is reserved for records";
                let _ = sender.send(Err(ProduceError::NotStored(reason.to_owned())));
                appends.push(AppendHandle::new(partition.id, receiver));
                continue;
            };
            let (pending, receiver) = PendingBatch::new(body, sequenced, permit);
            // Submitting fails only at shutdown, when the partition's queue is closed. The `AppendHandle` then gets no
            // result, so it reports that the outcome is unknown.
            let _ = partition.submit(pending.with_messages(has_messages)).await;
            appends.push(AppendHandle::new(partition.id, receiver));
        }
        appends
    }
}

fn is_reserved(topic: &str) -> bool {
    topic == AUDIT_TOPIC || topic == RETAINED_COPIES_TOPIC
}

/// Checks that a principal may store records in a topic.
#[cold]
pub fn authorize_topic(principal: &Principal, topic: &str) -> Result<(), StoreError> {
    let action = format!("write {topic}");
    if is_reserved(topic) {
        let error = AuthError::Forbidden(format!("only brokers write to {topic}"));
        return Err(principal.deny(&action, error).into());
    }
    principal.authorize(&action, &action, |acl| may_write(acl, topic))?;
    Ok(())
}

/// Whether `acl` allows writing to `topic`. Does not check whether the topic is reserved for brokers.
pub fn may_write(acl: &Acl, topic: &str) -> bool {
    // A worker reports its state in a topic that contains its queue's name. The permission to work on that queue
    // suffices.
    let queue = topic.strip_prefix(WORKERS_PREFIX).and_then(|rest| rest.split_once('/'));
    acl.can_write(topic.as_bytes()) || queue.is_some_and(|(queue, _)| acl.can_consume_queue(queue))
}

/// Checks that a principal may send records with sequence numbers under the producer id `id`.
#[cold]
pub fn authorize_producer(principal: &Principal, id: &str) -> Result<(), StoreError> {
    let (action, required) = (format!("use the producer id {id}"), format!("producer {id}"));
    if id.starts_with(MOVE_PRODUCER_PREFIX) {
        let text = format!("ids that begin with {MOVE_PRODUCER_PREFIX} are reserved for brokers");
        return Err(principal.deny(&action, AuthError::Forbidden(text)).into());
    }
    if let Ok(acl) = principal.acl()
        && let Some(host) = acl.host().filter(|_| !acl.can_produce_as(id))
    {
        let text = format!(
            "the key {} is for the host {host}, and may not {action}: start the producer with --id {host} (AKLIGHT_ID={host}), or create a key for its id with `aklight keys add NAME --host ID`",
            principal.name()
        );
        return Err(principal.deny(&action, AuthError::Forbidden(text)).into());
    }
    principal.authorize(action, required, |acl| acl.can_produce_as(id))?;
    Ok(())
}

/// Refuses topic names and producer ids that are too long for a batch. The protocol servers already check all
/// rules for names. This is a safeguard, because a name that is too long would make the batch unreadable on
/// every broker.
#[inline]
fn check_names(record: &Record<'_>) -> Result<(), StoreError> {
    #[cold]
    fn too_long() -> StoreError {
        StoreError::Invalid(format!(
            "a topic must have at most {TOPIC_BYTES_MAX} bytes, and a producer id at most {CLIENT_ID_BYTES_MAX}"
        ))
    }
    let producer = record.sequence.map_or("", |sequence| sequence.producer);
    let fits = record.topic.len() <= TOPIC_BYTES_MAX && producer.len() <= CLIENT_ID_BYTES_MAX;
    if fits { Ok(()) } else { Err(too_long()) }
}

/// Refuses a record that is too large for a batch. Also refuses a record with headers as long as some broker of the
/// cluster may be too old to read headers. Storing either record would stop the partition.
#[cold]
fn check_size_and_headers(store: &Store, record: &Record<'_>) -> Result<(), StoreError> {
    if size(record) as usize > RECORD_BYTES_MAX {
        return Err(StoreError::Invalid(format!(
            "a record must have at most {RECORD_BYTES_MAX} bytes"
        )));
    }
    if record.attributes.is_none() || store.metadata.state().format_version() >= FORMAT_HEADERS {
        return Ok(());
    }
    Err(StoreError::Unavailable("the cluster does not allow headers yet: try again".to_owned()))
}

fn topics_of(store: &Store, partition: PartitionId) -> Option<&TopicIndex> {
    store.partitions.get(partition).map(|partition| &*partition.topics)
}

async fn acquire_memory(store: &Store, bytes: usize) -> OwnedSemaphorePermit {
    // A request for more than the whole memory budget would wait forever, so it is capped. A batch can be that large
    // only if the budget is small.
    let total_permits = permits(store.inflight_bytes_max);
    let permit = store.inflight.clone().acquire_many_owned(permits(bytes).min(total_permits)).await;
    permit.expect("the budget is never closed")
}

#[cfg(test)]
mod tests {
    use aklight_common::record::ProducerSequence;

    use super::*;

    #[test]
    fn a_name_too_long_for_a_batch_is_rejected() {
        let fits = |topic_bytes: usize, producer_bytes: usize| {
            let (topic, producer) = ("t".repeat(topic_bytes), "p".repeat(producer_bytes));
            let sequence = Some(ProducerSequence { producer: &producer, sequence: 1 });
            check_names(&Record { sequence, ..Record::new(&topic, b"", b"") }).is_ok()
        };
        assert!(fits(255, 128));
        assert!(!fits(256, 1) && !fits(1, 129));
    }
}
