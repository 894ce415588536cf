//! Writes records, for all protocols. A [`BatchWriter`] gives the records their timestamps, collects them in one batch
//! for each partition, and passes the batches to the partitions.
//!
//! A record passes these phases. All but the last can refuse it, so their order decides which error a client gets.
//!
//! 1. Validate (`validation`): check that the record's names fit into a batch.
//! 2. Authorize (`authorization`): check the client's permissions, before an error can reveal anything about a stream.
//! 3. Route (`routing`): choose the partition. This precedes the reservation, because most limits are a partition's.
//! 4. Reserve (`reservation`): check the record's size, and count it towards the limits and quotas.
//! 5. Append: give the record its timestamp, and add it to the partition's batch.
//!
//! A few topics have rules of their own in addition (`special_topics`). `submission` passes the batches on.

pub mod audit;
mod authorization;
mod job_owner;
mod producer_order;
mod queue;
mod rerouting;
mod reservation;
mod routing;
mod special_topics;
mod submission;
mod validation;

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Acl, Permission, Principal};
use aklight_common::record::{ProducerSequence, Record, RecordBatchBuilder};
use aklight_common::topic::check_topic;
use aklight_common::{Offset, PartitionId, boxed};
use aklight_compression::KafkaSection;
use aklight_partition::StoreError;
use aklight_partition::partition::{AppendOutcome, PRODUCE_TIMEOUT};
use tokio::time::{Instant, timeout_at};

pub use self::authorization::{authorize_producer, authorize_topic};
use self::producer_order::ProducerOrder;
use self::queue::QueueDestination;
use self::reservation::Reservation;
use self::routing::RecordRouter;
use self::special_topics::SpecialTopic;
pub use self::submission::AppendHandle;
use crate::store::Store;

/// How long a client waits for a record or an acknowledgement to become durable. This is a little longer than the
/// partitions' own timeout, so that the client gets the partition's more precise error message.
pub const APPEND_TIMEOUT: Duration = PRODUCE_TIMEOUT.saturating_add(TIMEOUT_MARGIN);
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// Gathers records that arrived together into batches.
pub struct BatchWriter {
    store: Arc<Store>,
    // The client that sent the records, or `None` if the broker itself writes them.
    principal: Option<Principal>,
    has_account: bool,
    is_series_checked: bool,
    // Whether the records that wait for `submit` are stored compressed.
    compresses: bool,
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

/// How the partition of a record is chosen.
#[derive(Clone, Copy)]
enum Partitioning {
    /// The record's key selects it.
    ByKey,
    /// The first levels of the record's topic select it.
    ByTopic,
    /// The client has chosen it.
    Explicit(PartitionId),
    /// The broker has chosen it, whatever the stream of the record's topic is.
    Assigned(PartitionId),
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
    // The form in which a Kafka producer has sent all records of the batch.
    kafka_section: Option<KafkaSection>,
    // The topics that this batch adds to the partition. It is `None` unless the partition has many topics, which is
    // checked once for each batch.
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
            compresses: false,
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

    /// Creates a writer for the broker's own records, which need no permission.
    pub(crate) fn without_principal(store: Arc<Store>) -> Self {
        Self::new(store, None)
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

    /// Skips the check of the series limits, because the caller has reserved the new series.
    pub(crate) const fn with_series_checked(mut self) -> Self {
        self.is_series_checked = true;
        self
    }

    /// Sets how many bytes of records are about to be added, so that memory is reserved only once.
    pub fn reserve(&mut self, bytes: usize) {
        self.expected_bytes = bytes;
    }

    /// Makes the next [`Self::submit`] compress its batches, unless they are small. This is for records that have
    /// arrived compressed, and for samples that the broker has decoded.
    pub const fn compress(&mut self) {
        self.compresses = true;
    }

    /// Stores the compressed bytes of a Kafka producer in place of their records, which must have been added to a
    /// partition. This has no effect if the partition's batch has other records too, or if the writer may have changed
    /// them.
    pub fn set_kafka_section(
        &mut self,
        partition: PartitionId,
        topic: &str,
        section: KafkaSection,
    ) {
        if SpecialTopic::classify(topic, self.has_account).is_none() {
            let index = self.batch_index(partition);
            self.batches[index].kafka_section = Some(section);
        }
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
            order.admit(record.topic, sequence.sequence)?;
        }
        self.add_record(record, Partitioning::ByKey)
            .inspect_err(|error| {
                if let (Some(order), Some(sequence)) = (&mut self.order, record.sequence) {
                    order.refuse(record.topic, sequence.sequence, error);
                }
            })
    }

    /// Adds a record, and returns its partition.
    #[inline(always)]
    fn add_record(
        &mut self,
        record: &Record<'_>,
        partitioning: Partitioning,
    ) -> Result<PartitionId, StoreError> {
        match SpecialTopic::classify(record.topic, self.has_account) {
            Some(topic) => self.add_special(topic, record, partitioning),
            None => self.add_to_batch(record, partitioning),
        }
    }

    /// Takes a record through all phases, and returns its partition.
    #[inline(always)]
    fn add_to_batch(
        &mut self,
        record: &Record<'_>,
        partitioning: Partitioning,
    ) -> Result<PartitionId, StoreError> {
        validation::check_names(record)?;
        self.authorize(record)?;
        let partition = self.route(record, partitioning)?;
        let reservation = self.reserve_capacity(partition, record)?;
        self.append(reservation, record);
        Ok(partition)
    }

    /// Returns the partition of a record.
    #[inline(always)]
    fn route(
        &mut self,
        record: &Record<'_>,
        partitioning: Partitioning,
    ) -> Result<PartitionId, StoreError> {
        self.refresh_router();
        match partitioning {
            Partitioning::ByKey => {
                let partition = self.router.by_key(&self.store.partitions, record)?;
                self.check_key(partition, record, None)?;
                Ok(partition)
            }
            Partitioning::ByTopic => self.router.by_topic(&self.store.partitions, record),
            Partitioning::Explicit(partition) => {
                self.router.check(partition, record.topic)?;
                self.check_key(partition, record, Some(partition))?;
                Ok(partition)
            }
            Partitioning::Assigned(partition) => Ok(partition),
        }
    }

    /// Gives a record its timestamp, and adds it to its batch.
    #[inline(always)]
    fn append(&mut self, reservation: Reservation, record: &Record<'_>) {
        let batch = &mut self.batches[reservation.batch_index];
        batch.has_samples |= reservation.has_samples;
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
            // Whoever writes only some topics of a stream must leave the others a hash that they can use.
            let writes_all_topics = stream
                .topics
                .iter()
                .all(|claim| self.acl.has(Permission::Write, claim));
            if !writes_all_topics {
                implied.is_final = true;
            }
            self.router.add_routing(&stream, &implied)?;
        }
        Ok(())
    }

    /// Whether [`Self::add`] would refuse a record with a sequence number for now, because the stream of its topic is
    /// being created or changed. To keep the client's order, submit the earlier records and call
    /// [`Self::wait_for_move`].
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

        match self
            .batches
            .binary_search_by_key(&partition, |batch| batch.partition)
        {
            Ok(index) => index,
            Err(index) => {
                let batch = OpenBatch {
                    partition,
                    ..OpenBatch::default()
                };
                self.batches.insert(index, batch);
                index
            }
        }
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
        self.add_record(record, Partitioning::Explicit(partition))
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
            if record.sequence.is_some() {
                batch.sequenced += 1;
            }
            batch.body.push(&record);
        }
    }

    /// Adds a message of MQTT to the partition that keeps the order of its publisher: the first one of its stream,
    /// unless the stream is partitioned by topic levels. Returns the partition.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::add`].
    pub fn add_by_topic(&mut self, record: &Record<'_>) -> Result<PartitionId, StoreError> {
        self.add_record(record, Partitioning::ByTopic)
    }
}
