//! Writes records, for all protocols. A [`BatchWriter`] gives the records their timestamps, collects them in one batch
//! for each partition, and passes the batches to the partitions.

pub mod audit;
mod job_owner;
mod producer_order;
mod rerouting;
mod routing;

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AUDIT_TOPIC, Acl, AuthError, Permission, Principal};
use aklight_common::limits::RECORD_BYTES_MAX;
use aklight_common::limits::{CLIENT_ID_BYTES_MAX, TOPIC_BYTES_MAX};
use aklight_common::queue::{QueueName, TOPIC_PREFIX, WORKERS_PREFIX};
use aklight_common::record::{ProducerSequence, Record, RecordBatch, RecordBatchBuilder};
use aklight_common::topic::check_topic;
use aklight_common::{Offset, PartitionId, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::retained::{RETAIN_HEADER, retained_bytes};
use aklight_partition::partition::series::{is_sample_topic, may_have_samples};
use aklight_partition::partition::{
    AppendOutcome, AppendResult, FirstFailure, MOVE_PRODUCER_PREFIX, PRODUCE_TIMEOUT, PendingBatch,
    ProduceError, newest_retained,
};
use aklight_queue::{SendOptions, size};
use producer_order::ProducerOrder;
use routing::RecordRouter;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::quotas;
use crate::store::{Store, permits};

/// How long a client waits for a record or an acknowledgement to become durable. This is a little longer than the
/// partitions' own timeout, so that the client gets the partition's more precise error message.
pub const APPEND_TIMEOUT: Duration = PRODUCE_TIMEOUT.saturating_add(TIMEOUT_MARGIN);
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

// A batch has space for other records beside the largest one.
const _: () = assert!(RECORD_BYTES_MAX + (4 << 20) <= aklight_log::BODY_BYTES_MAX);

/// The maximum size in bytes of a record that only the permission `work` allows. A worker's report has at most 2 KiB.
const WORKER_REPORT_BYTES_MAX: u32 = 4 << 10;

/// A batch that was passed to a partition and may not be stored yet.
pub struct AppendHandle {
    /// The partition.
    pub partition: PartitionId,
    receiver: oneshot::Receiver<Result<AppendResult, ProduceError>>,
    /// The deadline for the result.
    deadline: Instant,
}

impl AppendHandle {
    /// Returns the handle of a batch that was not stored.
    fn refused(partition: PartitionId, reason: &str, order: Option<&FirstFailure>) -> Self {
        let error = ProduceError::NotStored(reason.to_owned());
        order.inspect(|order| order.set(&error));
        let (sender, receiver) = oneshot::channel();
        let _ = sender.send(Err(error));
        Self {
            partition,
            receiver,
            deadline: Instant::now() + APPEND_TIMEOUT,
        }
    }

    /// Returns where the records are stored, in the order in which they were added, or `None` while that is not known.
    pub fn try_result(&mut self) -> Option<Result<AppendResult, StoreError>> {
        // `try_recv` would also consume a channel that was closed without a result, and `wait` would then panic.
        if self.receiver.is_empty() {
            return None;
        }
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
    is_series_checked: bool,
    // The principal's ACL. It is looked up once for the records that arrive together.
    acl: Acl,
    router: RecordRouter,
    timeout: Duration,
    order: Option<ProducerOrder>,
    // The partitions that have had records, in the order of their ids.
    batches: Vec<OpenBatch>,
    // How much of the quota for retained records is left, in bytes. It is cached until `submit`.
    retained_bytes_left: Option<u64>,
    // The end of the current wait for a stream that is being created or changed.
    move_deadline: Option<Instant>,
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
    /// The size of the messages that this writer has added, and that the local replica does not count yet.
    pending_bytes: u64,
    /// The value of `pending_bytes` at which a limit is reached.
    pending_bytes_max: u64,
}

/// The records that were gathered for one partition.
#[derive(Default)]
struct OpenBatch {
    partition: PartitionId,
    // The size of the partition's previous batch in bytes. It is used to reserve space for the next batch.
    size_hint: usize,
    body: RecordBatchBuilder,
    sequenced: u32,
    first_sequence: u64,
    last_sequence: u64,
    has_messages: bool,
    has_samples: bool,
    dedup_ids: u64,
    // The topics that this batch adds to the partition. It is `None` unless the partition has many topics, which is checked
    // once for each batch.
    new_topics: Option<foldhash::HashSet<String>>,
}

impl BatchWriter {
    pub(crate) fn new(store: Arc<Store>, principal: Option<Principal>) -> Self {
        Self {
            router: RecordRouter::new(&store),
            store,
            has_account: principal
                .as_ref()
                .and_then(Principal::account_name)
                .is_some(),
            principal,
            is_series_checked: false,
            acl: Acl::UNLIMITED,
            timeout: PRODUCE_TIMEOUT,
            order: None,
            batches: Vec::new(),
            retained_bytes_left: None,
            move_deadline: None,
            expected_bytes: 0,
            last_us: None,
            queue: None,
        }
    }

    /// Stores one record in the given partition if that belongs to the record's stream, or else in the one that its key
    /// selects. Returns its offset once a majority has it on disk.
    pub(crate) async fn write(
        mut self,
        partition: Option<PartitionId>,
        record: Record<'_>,
    ) -> Result<Offset, StoreError> {
        check_topic(record.topic.as_bytes())
            .map_err(|error| StoreError::Invalid(error.to_string()))?;
        match partition.filter(|partition| self.router.check(*partition, record.topic).is_ok()) {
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

    /// Sets how long the records may wait for their partitions, if the client has a timeout of its own.
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Makes the writer refuse the records with sequence numbers that follow a refused one, until the producer repeats.
    #[must_use]
    pub fn with_producer_order(mut self) -> Self {
        self.order = Some(ProducerOrder::default());
        self
    }

    /// Sets how many bytes of records are about to be added, so that memory is reserved only once.
    pub fn reserve(&mut self, bytes: usize) {
        self.expected_bytes = bytes;
    }

    /// Adds a record. Returns the partition that its key selects.
    ///
    /// # Errors
    /// When the principal may not use the topic or the producer's id, or one of them is too long. When the record has a
    /// new topic, and the partition has reached its limit of topics. When the record is a message for a queue that is
    /// full, or has a header that queues do not allow.
    #[inline]
    pub fn add(&mut self, record: &Record<'_>) -> Result<PartitionId, StoreError> {
        if let (Some(order), Some(sequence)) = (&mut self.order, record.sequence) {
            order.check(record.topic, sequence.sequence)?;
        }
        self.add_by_key(record).inspect_err(|error| {
            if let (Some(order), Some(sequence)) = (&mut self.order, record.sequence) {
                order.refuse(record.topic, sequence.sequence, error);
            }
        })
    }

    #[inline]
    fn add_by_key(&mut self, record: &Record<'_>) -> Result<PartitionId, StoreError> {
        if record.topic.starts_with('$') && record.topic.starts_with(TOPIC_PREFIX) {
            return self.add_message(record);
        }
        self.refresh_router();
        let partition = self.router.by_key(&self.store.partitions, record)?;
        self.check_key(partition, record, None)?;
        self.add_to_batch(partition, record)?;
        Ok(partition)
    }

    /// Checks that a record does not split its key between partitions. `chosen` is set if the client has chosen one.
    #[inline]
    fn check_key(
        &mut self,
        partition: PartitionId,
        record: &Record<'_>,
        chosen: Option<PartitionId>,
    ) -> Result<(), StoreError> {
        if !self.store.partitions.is_default(partition)
            && let Some(stream) = self.router.streams.for_partition(partition)
            && let Some(mut implied) = stream.implied_routing(record.key, chosen)
        {
            let stream = stream.clone();
            self.authorize(record)?;
            // Whoever writes only some topics of a stream must leave the others a hash that they can use.
            implied.is_final |= !stream
                .topics
                .iter()
                .all(|claim| self.acl.has(Permission::Write, claim));
            self.router.add_routing(&stream, &implied)?;
        }
        Ok(())
    }

    /// Whether [`Self::add`] would refuse a record with a sequence number for now, because the stream of its topic is being
    /// created or changed. To keep the client's order, submit the earlier records and call [`Self::wait_for_move`].
    #[inline]
    pub fn is_moving(&mut self, topic: &str) -> bool {
        self.refresh_router();
        self.router.is_moving(&self.store.partitions, topic)
    }

    /// Returns the version of the table of streams that [`Self::is_moving`] has last used.
    #[inline]
    #[must_use]
    pub fn streams_version(&self) -> u64 {
        self.router.streams.version()
    }

    /// Waits until [`Self::is_moving`] is false, but no longer than a record waits for its partition. After a timeout,
    /// the following records do not wait.
    #[boxed]
    pub async fn wait_for_move(&mut self, topic: &str) {
        let mut commits = self.store.partitions.commits.subscribe();
        let deadline = *self
            .move_deadline
            .get_or_insert_with(|| Instant::now() + PRODUCE_TIMEOUT);
        while self.is_moving(topic) {
            if timeout_at(deadline, commits.changed()).await.is_err() || Instant::now() >= deadline
            {
                // The client's retries wait again after a while.
                self.move_deadline
                    .take_if(|deadline| deadline.elapsed() > PRODUCE_TIMEOUT);
                return;
            }
        }
        self.move_deadline = None;
    }

    /// Reads the table of streams before the first of the records that arrive together.
    #[inline]
    fn refresh_router(&mut self) {
        if self.last_us.is_none() {
            self.router.refresh(&self.store);
        }
    }

    /// Returns the index of a partition's batch.
    #[inline]
    fn batch_index(&mut self, partition: PartitionId) -> usize {
        if self
            .batches
            .get(partition.0 as usize)
            .is_some_and(|batch| batch.partition == partition)
        {
            return partition.0 as usize;
        }
        self.batches
            .binary_search_by_key(&partition, |batch| batch.partition)
            .unwrap_or_else(|index| {
                self.batches.insert(
                    index,
                    OpenBatch {
                        partition,
                        ..OpenBatch::default()
                    },
                );
                index
            })
    }

    /// Adds a record to the partition that the client has chosen, and returns that partition. A message for a queue
    /// goes to the queue's partition instead.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::add`], and when the stream of the topic has no such partition.
    pub fn add_to_partition(
        &mut self,
        partition: PartitionId,
        record: &Record<'_>,
    ) -> Result<PartitionId, StoreError> {
        if record.topic.starts_with(TOPIC_PREFIX) {
            return self.add_message(record);
        }
        self.refresh_router();
        self.router.check(partition, record.topic)?;
        self.check_key(partition, record, Some(partition))?;
        self.add_to_batch(partition, record).map(|()| partition)
    }

    /// Returns the number of records that were added to a partition since the last [`Self::submit`].
    #[must_use]
    pub fn record_count(&self, partition: PartitionId) -> u32 {
        let index = self
            .batches
            .binary_search_by_key(&partition, |batch| batch.partition);
        index.map_or(0, |index| self.batches[index].body.records())
    }

    /// Removes all but the first `count` records that were added to a partition. The others are encoded again.
    #[cold]
    pub fn truncate(&mut self, partition: PartitionId, count: u32) {
        let index = self.batch_index(partition);
        let batch = &mut self.batches[index];
        let body = std::mem::take(&mut batch.body).finish();
        batch.sequenced = 0;
        for record in body.records().map_while(Result::ok).take(count as usize) {
            batch.sequenced += u32::from(record.sequence.is_some());
            batch.body.push(&record);
        }
    }

    /// Adds a message of MQTT to the partition that keeps the order of its publisher: the first one of its stream, unless
    /// the stream is partitioned by topic levels. Returns the partition.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::add`].
    pub fn add_by_topic(&mut self, record: &Record<'_>) -> Result<PartitionId, StoreError> {
        if record.topic.starts_with(TOPIC_PREFIX) {
            return self.add_message(record);
        }
        self.refresh_router();
        let partition = self.router.by_topic(&self.store.partitions, record)?;
        self.add_to_batch(partition, record).map(|()| partition)
    }

    /// Adds a message for a queue. The local replica decides whether the queue is full, so a queue can exceed its limit
    /// by the messages that this broker has not applied yet.
    #[inline(never)]
    fn add_message(&mut self, record: &Record<'_>) -> Result<PartitionId, StoreError> {
        self.refresh_router();
        let cached = self
            .queue
            .as_ref()
            .filter(|queue| queue.topic == record.topic);
        if cached.is_none_or(|queue| queue.pending_bytes >= queue.pending_bytes_max) {
            let pending_bytes = cached.map_or(0, |queue| queue.pending_bytes);
            self.authorize(record)?;
            self.queue = Some(self.destination(record.topic, pending_bytes)?);
        }

        let mut queue = self.queue.take().expect("it was cached or looked up");
        let added = if self.principal.is_some()
            && let Err(error) = SendOptions::check(record.attributes)
        {
            Err(StoreError::Invalid(error.0))
        } else {
            self.add_to_batch(queue.partition, record)
                .map(|()| queue.partition)
        };
        if let Ok(partition) = added {
            queue.pending_bytes += u64::from(size(record));
            let index = self.batch_index(partition);
            self.batches[index].has_messages = true;
            self.batches[index].dedup_ids += u64::from(
                SendOptions::from_attributes(record.attributes)
                    .dedup
                    .is_some(),
            );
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
        self.refresh_router();
        let partition = self.store.partitions.for_queue(to.as_str()).id;
        self.add_to_batch(partition, record)?;
        let index = self.batch_index(partition);
        self.batches[index].has_messages = true;
        Ok(())
    }

    fn destination(&self, topic: &str, pending_bytes: u64) -> Result<QueueDestination, StoreError> {
        let name = QueueName::check(&topic.as_bytes()[TOPIC_PREFIX.len()..]).map_err(|error| {
            StoreError::Invalid(format!("send a message to {TOPIC_PREFIX}NAME: {error}"))
        })?;
        let partition = self.store.partitions.for_queue(name);
        let quota = self.principal.as_ref().map(|it| {
            self.store
                .write_quotas
                .queue_bytes_left(it, partition, name, pending_bytes)
        });
        let bytes_left = quota
            .unwrap_or(Ok(u64::MAX))?
            .min(partition.queues.remaining_bytes(name, pending_bytes)?);
        Ok(QueueDestination {
            topic: topic.to_owned(),
            partition: partition.id,
            pending_bytes,
            pending_bytes_max: pending_bytes + bytes_left,
        })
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
        if self.has_account && record.topic.starts_with("jobs/") {
            self.principal
                .iter()
                .try_for_each(|principal| job_owner::check(principal, record))?;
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
        let payload = audited
            .as_ref()
            .and_then(|audited| audited.payload.as_deref());
        self.append(
            partition,
            &Record {
                payload: payload.unwrap_or(record.payload),
                ..*record
            },
        )?;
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
            self.check_size_and_headers(record)?;
        }

        let has_samples =
            may_have_samples(record.payload) && is_sample_topic(record.topic.as_bytes());
        let index = self.batch_index(partition);
        if self.batches[index].body.is_empty() {
            self.begin_batch(index)?;
        }
        if self.batches[index].new_topics.is_some() {
            self.check_new_topic(index, record.topic)?;
        }

        // This check is the last, because it keeps a reservation.
        if has_samples {
            self.check_series(partition, record)?;
        }
        let batch = &mut self.batches[index];
        batch.has_samples |= has_samples;
        if let Some(ProducerSequence { sequence, .. }) = record.sequence {
            if batch.sequenced == 0 {
                batch.first_sequence = sequence;
            }
            batch.last_sequence = sequence;
            batch.sequenced += 1;
        }

        let time_us = match self.last_us {
            Some(last_us) => last_us + 1,
            None => self
                .store
                .timestamps
                .next_us(self.store.timestamps.now_us()),
        };
        self.last_us = Some(time_us);
        batch.body.push(&Record { time_us, ..*record });
        Ok(())
    }

    fn begin_batch(&mut self, index: usize) -> Result<(), StoreError> {
        let batch = &mut self.batches[index];
        let partitions = &self.store.partitions;
        let is_default = partitions.is_default(batch.partition);
        let partition = partitions.local(batch.partition);
        let principal = self
            .principal
            .as_ref()
            .filter(|it| it.quota_account().is_some());
        if let Some((principal, partition)) =
            principal.zip(partition.as_ref()).filter(|_| is_default)
        {
            self.store
                .write_quotas
                .check_stored_bytes(principal, partition)?;
        }

        // A client that sent many records to a partition usually continues to do so. The size of the new batch is
        // therefore estimated from the size of the partition's previous batch.
        let share = if is_default {
            self.expected_bytes / partitions.default.len()
        } else {
            0
        };
        let size_hint = batch.size_hint.min(self.expected_bytes).max(share);
        batch.body.reserve(size_hint + size_hint / 8);

        let has_many_topics = partition.is_some_and(|it| {
            it.topics.is_full()
                || principal.is_some() && it.topics.total() >= quotas::COUNTED_TOPICS_MIN
        });
        batch.new_topics = has_many_topics.then(Default::default);
        Ok(())
    }

    /// Refuses a new topic if the partition has reached its limit, or the account its quota.
    #[cold]
    fn check_new_topic(&mut self, index: usize, topic: &str) -> Result<(), StoreError> {
        let OpenBatch {
            partition: id,
            new_topics: Some(new_topics),
            ..
        } = &mut self.batches[index]
        else {
            return Ok(());
        };
        let partition = self.store.partitions.local(*id);
        let Some(partition) =
            partition.filter(|it| !it.topics.contains(topic) && !new_topics.contains(topic))
        else {
            return Ok(());
        };
        if partition.topics.is_full() {
            return Err(StoreError::Refused(format!(
                "partition {id} has reached its limit of {} topics: use an existing topic until retention has deleted some",
                partition.topics.total()
            )));
        }

        if let Some(principal) = &self.principal {
            self.store
                .write_quotas
                .add_topic(principal, &partition, new_topics.len())?;
        }
        new_topics.insert(topic.to_owned());
        Ok(())
    }

    /// Reserves the new series of a record, and refuses samples that the history cannot take. An alert is never refused.
    #[inline(never)]
    fn check_series(&self, partition: PartitionId, record: &Record<'_>) -> Result<(), StoreError> {
        let Self {
            store,
            principal: Some(principal),
            is_series_checked: false,
            ..
        } = self
        else {
            return Ok(());
        };
        if record.topic.starts_with("alerts/") {
            return Ok(());
        }

        let record = Record {
            time_us: store.timestamps.now_us(),
            ..*record
        };
        store
            .series_limiter
            .admit_record(principal, &record, &store.partitions, partition)
    }

    /// Skips the check of the series limits, because the caller has reserved the new series.
    pub(crate) const fn with_series_checked(mut self) -> Self {
        self.is_series_checked = true;
        self
    }

    /// Refuses a record that is too large for a batch, because storing it would stop the partition. Also checks the
    /// quota of a retained record.
    #[inline(never)]
    fn check_size_and_headers(&mut self, record: &Record<'_>) -> Result<(), StoreError> {
        if size(record) as usize > RECORD_BYTES_MAX {
            return Err(StoreError::Invalid(format!(
                "a record must have at most {RECORD_BYTES_MAX} bytes"
            )));
        }
        if record.attributes.header(RETAIN_HEADER).is_some() {
            self.check_retained_quota(record)
        } else {
            Ok(())
        }
    }

    /// Refuses a retained record that would exceed the quota. Clearing one, or replacing it by one that is not larger,
    /// always works. The local replicas decide, so the quota can be exceeded by the records that are being written.
    fn check_retained_quota(&mut self, record: &Record<'_>) -> Result<(), StoreError> {
        let partitions = &self.store.partitions;
        let stored_bytes = |topic: &str| {
            let related = partitions.related(self.router.streams.for_topic(topic));
            newest_retained(&related, topic).map_or(0, |(_, entry)| entry.bytes)
        };
        let added = retained_bytes(record).saturating_sub(stored_bytes(record.topic));
        let left = self
            .retained_bytes_left
            .get_or_insert_with(|| partitions.retained_quota().1);
        if let Some(principal) = self.principal.as_ref().filter(|_| self.has_account) {
            let limit = partitions.retained_quota().0;
            let now_ms = self.store.timestamps.monotonic_ms();
            let usage = (limit.saturating_sub(*left), limit);
            self.store
                .write_quotas
                .add_retained(principal, record, usage, now_ms, stored_bytes)?;
        }

        *left = left.checked_sub(added).ok_or_else(|| {
            StoreError::Refused(format!(
                "retained messages have used up their quota of {} MiB: clear some with an empty retained message, or publish without the retain flag",
                partitions.retained_quota().0 >> 20
            ))
        })?;
        Ok(())
    }

    #[inline(never)]
    fn authorize(&mut self, record: &Record<'_>) -> Result<(), StoreError> {
        let Some(principal) = &self.principal else {
            return Ok(());
        };
        if self.last_us.is_none() {
            self.acl = principal.acl()?;
        }

        // The checks that explain and record a refusal are slow, so they run only if the quick ones fail.
        let is_allowed = self.acl.can_write(record.topic.as_bytes())
            || self.acl.can_write_series(record.topic, record.payload);
        if !is_allowed || is_reserved(record.topic) {
            authorize_record(principal, record)?;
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

    /// Submits each batch to its partition, and returns a handle for the result of each, in the order of the
    /// partitions' ids. Waits up to a few seconds for memory and for capacity in the partition's queue. If that wait
    /// times out, the batch is rejected, and its handle reports the error.
    pub fn submit(&mut self) -> impl Future<Output = Vec<AppendHandle>> {
        self.submit_with(|_| {})
    }

    /// Like [`Self::submit`], and passes each batch to `inspect`, in the order of the handles.
    async fn submit_with(&mut self, mut inspect: impl FnMut(&RecordBatch)) -> Vec<AppendHandle> {
        let store = &self.store;
        if let Some(last_us) = self.last_us.take() {
            store.timestamps.observe(last_us);
        }
        self.queue = None;
        self.retained_bytes_left = None;
        self.batches
            .retain(|batch| !batch.body.is_empty() || store.partitions.is_default(batch.partition));

        let deadline = Instant::now() + self.timeout;
        let unroutable = if self.router.has_new_routings() {
            self.router.commit_routings(store).await
        } else {
            Vec::new()
        };

        let mut appends = Vec::new();
        for batch in self
            .batches
            .iter_mut()
            .filter(|batch| !batch.body.is_empty())
        {
            let next = OpenBatch {
                partition: batch.partition,
                size_hint: batch.body.len(),
                ..OpenBatch::default()
            };
            let OpenBatch {
                partition: id,
                body,
                sequenced,
                first_sequence,
                last_sequence,
                has_messages,
                has_samples,
                dedup_ids,
                ..
            } = std::mem::replace(batch, next);

            let body = body.finish();
            inspect(&body);
            let order = match &mut self.order {
                Some(order) if sequenced > 0 => {
                    Some(order.next_batch(id, first_sequence, last_sequence))
                }
                _ => None,
            };
            if unroutable.contains(&id) {
                appends.push(AppendHandle::refused(
                    id,
                    "the partitioner of the stream cannot be recorded",
                    order.as_ref(),
                ));
                continue;
            }

            let is_fenced = self
                .router
                .streams
                .range_of(id)
                .is_some_and(|range| range.is_fenced());
            let partition = match store.partitions.get(id).filter(|_| is_fenced) {
                None => Box::pin(timeout_at(
                    deadline,
                    store.partitions.wait_until_writable(id),
                ))
                .await
                .ok()
                .flatten(),
                open => open,
            };
            let Some(partition) = partition else {
                appends.push(AppendHandle::refused(
                    id,
                    "the stream is being created, or was deleted",
                    order.as_ref(),
                ));
                continue;
            };

            if let Some(account) = self.principal.as_ref().and_then(Principal::quota_account)
                && store.partitions.is_default(id)
            {
                store.write_quotas.add_batch(
                    account,
                    &store.partitions.default[id.0 as usize],
                    body.bytes.len(),
                    dedup_ids,
                );
            }

            if has_samples
                && let Some(local) = partition.local()
                && local.series().is_lagging()
                && Box::pin(timeout_at(deadline, local.series().wait_for_capacity()))
                    .await
                    .is_err()
            {
                appends.push(AppendHandle::refused(
                    id,
                    "the series store lags behind the log",
                    order.as_ref(),
                ));
                continue;
            }

            let Ok(permit) = timeout_at(deadline, acquire_memory(store, body.bytes.len())).await
            else {
                appends.push(AppendHandle::refused(
                    id,
                    "earlier records use all memory that is reserved for records",
                    order.as_ref(),
                ));
                continue;
            };

            let (pending, receiver) = PendingBatch::new(body, sequenced, permit);
            let pending = pending
                .with_messages(has_messages)
                .with_timeout(self.timeout)
                .with_order(order.clone())
                .with_streams_version(self.router.streams.version());
            appends.push(match partition.submit(pending).await {
                Ok(()) => AppendHandle {
                    partition: id,
                    receiver,
                    deadline: Instant::now() + self.timeout + TIMEOUT_MARGIN,
                },
                Err(_) => AppendHandle::refused(
                    id,
                    "the broker is shutting down, or the stream was deleted",
                    order.as_ref(),
                ),
            });
        }
        appends
    }
}

fn is_reserved(topic: &str) -> bool {
    topic == AUDIT_TOPIC || topic.starts_with(aklight_common::series::OWN_PREFIX)
}

#[cold]
fn authorize_record(principal: &Principal, record: &Record<'_>) -> Result<(), StoreError> {
    authorize_topic(principal, record.topic)?;
    if may_write_record(&principal.acl()?, record) {
        return Ok(());
    }
    let error = AuthError::Forbidden(format!(
        "the permission work allows only reports of up to {WORKER_REPORT_BYTES_MAX} bytes: a larger record needs 'write {}'",
        record.topic
    ));
    Err(principal
        .deny(&format!("write {}", record.topic), error)
        .into())
}

/// Like `may_write`, but also limits the size of a worker's report.
fn may_write_record(acl: &Acl, record: &Record<'_>) -> bool {
    acl.can_write(record.topic.as_bytes())
        || size(record) <= WORKER_REPORT_BYTES_MAX && may_write(acl, record.topic)
}

/// Checks that a principal may store records in a topic.
#[cold]
pub fn authorize_topic(principal: &Principal, topic: &str) -> Result<(), StoreError> {
    let action = format_args!("write {topic}");
    if is_reserved(topic) {
        let error = AuthError::Forbidden(format!("only brokers write to {topic}"));
        return Err(principal.deny(&action.to_string(), error).into());
    }
    principal.authorize(action, action, |acl| may_write(acl, topic))?;
    Ok(())
}

/// Whether `acl` allows writing to `topic`. Does not check whether the topic is reserved for brokers.
fn may_write(acl: &Acl, topic: &str) -> bool {
    // A worker reports its state in a topic that contains its queue's name. The permission to work on that queue
    // suffices.
    let queue = topic
        .strip_prefix(WORKERS_PREFIX)
        .and_then(|rest| rest.split_once('/'));
    acl.can_write(topic.as_bytes()) || queue.is_some_and(|(queue, _)| acl.can_consume_queue(queue))
}

/// Checks that a principal may send records with sequence numbers under the producer id `id`.
#[cold]
pub fn authorize_producer(principal: &Principal, id: &str) -> Result<(), StoreError> {
    let action = format!("use the producer id {id}");
    let required = format!("producer {id}");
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

async fn acquire_memory(store: &Store, bytes: usize) -> OwnedSemaphorePermit {
    // A request for more than the whole memory budget would wait forever, so it is capped. A batch can be that large
    // only if the budget is small.
    let total_permits = permits(store.inflight_bytes_max);
    let permit = store
        .inflight
        .clone()
        .acquire_many_owned(permits(bytes).min(total_permits))
        .await;
    permit.expect("the budget is never closed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_too_long_for_a_batch_is_rejected() {
        let fits = |topic_bytes: usize, producer_bytes: usize| {
            let topic = "t".repeat(topic_bytes);
            let producer = "p".repeat(producer_bytes);
            let sequence = Some(ProducerSequence {
                producer: &producer,
                sequence: 1,
            });
            check_names(&Record {
                sequence,
                ..Record::new(&topic, b"", b"")
            })
            .is_ok()
        };
        assert!(fits(255, 128));
        assert!(!fits(256, 1) && !fits(1, 129));
    }
}
