//! Produce.
//!
//! The records of a request are passed to their partitions at once, and the response is built when they are stored. So
//! a client can have several requests in flight. Requests that arrive together share one batch of the log in each
//! partition. Either all records of a Kafka batch are passed on, or none.
//!
//! Kafka numbers the records of an idempotent producer for each topic and partition. Each such pair is therefore a
//! producer of its own in the store, which refuses gaps in its sequence numbers. `first_sequence` handles the producers
//! that a partition may have evicted.
//!
//! A compressed batch is decompressed once, to check and index its records. The log stores the producer's bytes.
//!
//! The records of a transaction get its branch in their partition, by this broker's metadata. The partition's leader
//! refuses them if that transaction has ended by the time they arrive.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::limits::LINE_BYTES_MAX;
use aklight_common::record::ProducerSequence;
use aklight_common::{PartitionId, Pattern};
use aklight_compression::KafkaSection;
use aklight_compression::kafka::{BatchError, BatchHeader, RecordContext, TRANSACTIONAL};
use aklight_store::KafkaLimits;
use aklight_store::reading::ReadScope;
use aklight_store::{
    AppendHandle, AppendOutcome, AppendResult, BatchWriter, ProducerEpoch, RETAIN_HEADER,
    run_blocking,
};
use tokio::task::consume_budget;

use super::codec::batch::{BatchProducer, NO_TIMESTAMP, ProducedBatch};
use super::codec::request::{ProducePartition, Request, TopicList};
use super::codec::wire::Encoder;
use super::error::{
    self, DUPLICATE_SEQUENCE_NUMBER, INVALID_RECORD, INVALID_REQUIRED_ACKS, INVALID_TIMESTAMP,
    INVALID_TXN_STATE, KAFKA_STORAGE_ERROR, KafkaError, MESSAGE_TOO_LARGE, NOT_LEADER_OR_FOLLOWER,
    OUT_OF_ORDER_SEQUENCE_NUMBER, REQUEST_TIMED_OUT, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::login::decode;
use super::produce_cache::{CachedTopic, ProduceCache};
use super::server::{KafkaClient, LARGE_BYTES};
use super::topics::{partition_at, refresh};

/// The maximum size of a request's records when they are stored, in bytes. They may all go into one batch of the log,
/// which holds 32 MiB.
const STORED_BYTES_MAX: usize = 24 << 20;

/// Upper bounds for the log's overhead in bytes: for each record with its timestamp and branch, and for each batch. The
/// overhead of a batch holds the names of its topic and its producer.
const RECORD_COST: usize = 46;
const BATCH_COST: usize = 400;

/// Kafka's sequence numbers wrap around to 0 after this many records.
const SEQUENCE_MODULUS: u64 = 1 << 31;

/// An upper bound for the memory that one topic or partition of a waiting request takes, in bytes.
const ITEM_BYTES: usize = 512;

/// The bounds of a request's timeout. A shorter one would refuse records while a leader is only being contacted. The
/// upper bound is the default of `delivery.timeout.ms`, and limits how long a request holds memory.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
const TIMEOUT_MAX: Duration = Duration::from_secs(120);

/// A decoded Produce request.
pub(super) struct ProduceRequest<'a> {
    version: i16,
    correlation_id: i32,
    transactional_id: Option<&'a str>,
    acks: i16,
    timeout: Duration,
    topics: TopicList<'a, ProducePartition<'a>>,
    frame_bytes: usize,
    is_compressed: bool,
    /// The memory that the request takes while it waits for its response, in bytes.
    pub(super) pending_bytes: usize,
}

impl<'a> ProduceRequest<'a> {
    /// Decodes a frame. Returns `None` if it is another request.
    pub(super) fn decode(frame: &'a [u8]) -> io::Result<Option<Self>> {
        let (
            header,
            Request::Produce {
                transactional_id,
                acks,
                timeout_ms,
                topics,
            },
        ) = decode(frame)?
        else {
            return Ok(None);
        };

        let mut pending_bytes = transactional_id.map_or(0, str::len);
        let mut is_compressed = false;
        for (name, mut partitions) in topics.clone() {
            pending_bytes += name.len() + (1 + partitions.len()) * ITEM_BYTES;
            is_compressed |= partitions.any(|partition| {
                BatchHeader::parse(partition.batch).is_some_and(|header| header.is_compressed())
            });
        }

        Ok(Some(Self {
            version: header.version,
            correlation_id: header.correlation_id,
            transactional_id,
            acks,
            timeout: Duration::from_millis(timeout_ms.try_into().unwrap_or(0))
                .clamp(TIMEOUT_MIN, TIMEOUT_MAX),
            topics,
            frame_bytes: frame.len(),
            is_compressed,
            pending_bytes: pending_bytes.max(ITEM_BYTES),
        }))
    }

    /// Whether the request takes so little memory and time that it needs no permit, and can be stored with others.
    pub(super) const fn is_small(&self) -> bool {
        !self.is_compressed && self.frame_bytes <= LARGE_BYTES
    }
}

/// Where and how the records of a Kafka batch are stored.
struct Destination {
    topic: Pattern,
    partition: PartitionId,
    requires_key: bool,
    uses_log_append_time: bool,
    limits: KafkaLimits,
    /// The transaction of the records, and its branch in the partition.
    transaction: Option<(BatchTransaction, u64)>,
}

/// The transaction that a Kafka batch belongs to.
#[derive(Clone)]
struct BatchTransaction {
    id: Arc<str>,
    producer: ProducerEpoch,
}

impl BatchTransaction {
    /// Returns the branch of the transaction in a partition. An error is confirmed with current metadata. `refreshed`
    /// caches the result of catching up with it.
    async fn branch(
        &self,
        client: &KafkaClient,
        partition: PartitionId,
        refreshed: &mut Option<Result<(), KafkaError>>,
    ) -> Result<u64, KafkaError> {
        let find = || {
            client
                .handle
                .transactions()
                .branch(&self.id, self.producer, partition)
        };
        if let Ok(branch) = find() {
            return Ok(branch);
        }
        client.handle.transactions().authorize_write(partition)?;
        refresh_once(client, refreshed).await?;
        Ok(find()?)
    }
}

async fn refresh_once(
    client: &KafkaClient,
    refreshed: &mut Option<Result<(), KafkaError>>,
) -> Result<(), KafkaError> {
    if let Some(result) = refreshed {
        return result.clone();
    }
    let result = client.handle.client_states().refresh().await;
    refreshed.insert(result.map_err(KafkaError::from)).clone()
}

/// A Kafka batch that is not decoded yet.
struct RoutedBatch<'a> {
    /// The index of its request among those that are stored together.
    request: usize,
    /// Kafka's number of the partition.
    index: i32,
    destination: Result<Destination, KafkaError>,
    bytes: &'a [u8],
}

/// The position of one Kafka batch among all the records that were added to a partition together.
struct BatchPosition {
    partition: PartitionId,
    first: u32,
    count: u32,
    /// The id of an idempotent producer in the store, and the store's sequence number of the last record.
    producer: Option<(Arc<str>, u64)>,
    uses_log_append_time: bool,
    transaction: Option<BatchTransaction>,
}

type BatchResult = Result<BatchPosition, KafkaError>;

/// A request that waits for its response.
struct PendingRequest {
    version: i16,
    correlation_id: i32,
    expects_response: bool,
    topic_count: usize,
}

/// Requests whose records are being stored together.
pub(super) struct PendingProduce {
    /// The approximate uncompressed size of the records.
    pub(super) bytes: usize,
    /// When the requests arrived, in Unix milliseconds. A client that seeks to this time finds the records.
    received_ms: i64,
    appends: Vec<AppendHandle>,
    requests: Vec<PendingRequest>,
    /// The topics of all requests, each with its number of batches.
    topics: Vec<(Arc<str>, usize)>,
    /// The batches of all topics, each with Kafka's number of its partition.
    batches: Vec<(i32, BatchResult)>,
}

struct BatchAppender<'a> {
    client: &'a KafkaClient,
    cache: &'a mut ProduceCache,
    writer: BatchWriter,
    /// The index of the current request, and what is left of its size limit.
    request: usize,
    remaining: usize,
    /// How much of their size limits all requests have used.
    bytes: usize,
}

/// Passes the records of requests to their partitions. If there are several requests, all must be small.
pub(super) async fn begin(
    client: &KafkaClient,
    cache: &mut ProduceCache,
    requests: Vec<ProduceRequest<'_>>,
) -> PendingProduce {
    let is_small = requests.iter().all(ProduceRequest::is_small);
    let is_compressed = requests.iter().any(|request| request.is_compressed);
    let timeout = requests
        .iter()
        .map(|request| request.timeout)
        .fold(TIMEOUT_MIN, Duration::max);
    let mut pending = PendingProduce {
        bytes: 0,
        received_ms: client.now_ms(),
        appends: Vec::new(),
        requests: Vec::with_capacity(requests.len()),
        topics: Vec::with_capacity(requests.len()),
        batches: Vec::with_capacity(requests.len()),
    };

    // Routing may wait for the metadata, so it is done before the permits that other clients need are acquired.
    let batches = route(client, cache, requests, &mut pending).await;
    let _decompression = if is_compressed {
        let account = client.handle.principal().name();
        Some(client.server.decompressions.acquire(account).await)
    } else {
        None
    };
    let _decode = if is_small {
        None
    } else {
        Some(client.server.decodes.acquire().await)
    };
    let mut appender = BatchAppender {
        client,
        cache,
        writer: client.handle.writer().with_timeout(timeout),
        request: 0,
        remaining: STORED_BYTES_MAX,
        bytes: 0,
    };

    if is_compressed {
        // The size of a compressed request does not limit its cost: 25 KB can take a tenth of a second.
        run_blocking(|| {
            pending
                .batches
                .extend(batches.into_iter().map(|batch| appender.add(batch)))
        });
    } else {
        for batch in batches {
            pending.batches.push(appender.add(batch));
            if !is_small {
                consume_budget().await;
            }
        }
    }

    pending.bytes = appender.bytes;
    pending.appends = appender.writer.submit().await;
    pending
}

/// Finds the partition of each batch. Adds the requests and their topics to `pending`.
async fn route<'a>(
    client: &KafkaClient,
    cache: &mut ProduceCache,
    requests: Vec<ProduceRequest<'a>>,
    pending: &mut PendingProduce,
) -> Vec<RoutedBatch<'a>> {
    let handle = &client.handle;
    cache.refresh(handle);
    let mut batches = Vec::with_capacity(requests.len());
    let mut refreshed: Option<Result<(), KafkaError>> = None;
    let mut refreshed_transactions = None;
    for request in requests {
        let is_small = request.is_small();
        let ProduceRequest {
            version,
            correlation_id,
            transactional_id,
            acks,
            topics,
            ..
        } = request;
        let transactional_id = transactional_id.map(Arc::<str>::from);
        let allowed = match acks {
            -1..=1 => Ok(()),
            _ => Err(KafkaError::new(
                INVALID_REQUIRED_ACKS,
                "acks must be 0, 1 or -1",
            )),
        };

        let request = pending.requests.len();
        let topic_count = topics.len();
        let expects_response = acks != 0;
        let waiting = PendingRequest {
            version,
            correlation_id,
            expects_response,
            topic_count,
        };
        pending.requests.push(waiting);

        for (name, partitions) in topics {
            let mut topic = allowed.clone().and_then(|()| cache.topic(client, name));
            let shared_name = match &topic {
                Ok(cached) => cached.name.clone(),
                Err(_) => name.into(),
            };
            pending.topics.push((shared_name, partitions.len()));

            for ProducePartition { index, batch } in partitions {
                let mut destination = find_destination(&topic, index);
                // The client may know the topic or the partition from a broker that is further ahead.
                if destination
                    .as_ref()
                    .is_err_and(|error| error.code == UNKNOWN_TOPIC_OR_PARTITION)
                {
                    if refreshed.is_none() {
                        refreshed = Some(refresh(client).await);
                        cache.refresh(handle);
                        topic = cache.topic(client, name);
                    }
                    let caught_up = refreshed.clone().unwrap_or(Ok(()));
                    destination = caught_up.and_then(|()| find_destination(&topic, index));
                }

                let producer = transactional_producer(batch);
                if transactional_id.is_some() || producer.is_some() {
                    let transaction = match (&transactional_id, producer) {
                        (Some(id), Some(producer)) => Some(BatchTransaction {
                            id: id.clone(),
                            producer,
                        }),
                        _ => None,
                    };
                    destination = Box::pin(with_transaction(
                        client,
                        destination,
                        transaction,
                        &mut refreshed_transactions,
                    ))
                    .await;
                }

                batches.push(RoutedBatch {
                    request,
                    index,
                    destination,
                    bytes: batch,
                });
            }

            if !is_small {
                consume_budget().await;
            }
        }
    }
    batches
}

/// Returns the producer in the header of an encoded batch, if the batch belongs to a transaction.
fn transactional_producer(batch: &[u8]) -> Option<ProducerEpoch> {
    let header = BatchHeader::parse(batch)?;
    (header.attributes & TRANSACTIONAL != 0).then_some(ProducerEpoch {
        id: header.producer.id,
        epoch: header.producer.epoch,
    })
}

async fn with_transaction(
    client: &KafkaClient,
    destination: Result<Destination, KafkaError>,
    transaction: Option<BatchTransaction>,
    refreshed: &mut Option<Result<(), KafkaError>>,
) -> Result<Destination, KafkaError> {
    let destination = destination?;
    let text = "a request must have a transactional id exactly if its batches are transactional";
    let transaction = transaction.ok_or_else(|| KafkaError::new(INVALID_TXN_STATE, text))?;
    let branch = transaction
        .branch(client, destination.partition, refreshed)
        .await?;
    Ok(Destination {
        transaction: Some((transaction, branch)),
        ..destination
    })
}

/// Returns a retriable error.
fn retriable(reason: &str) -> KafkaError {
    KafkaError::new(KAFKA_STORAGE_ERROR, reason)
}

fn find_destination(
    topic: &Result<Arc<CachedTopic>, KafkaError>,
    index: i32,
) -> Result<Destination, KafkaError> {
    let CachedTopic { topic, layout, .. } = topic.as_deref().map_err(KafkaError::clone)?;
    Ok(Destination {
        topic: topic.clone(),
        partition: partition_at(layout, index)?,
        requires_key: layout.is_compacted && layout.is_exclusive,
        uses_log_append_time: layout.uses_log_append_time,
        limits: layout.limits,
        transaction: None,
    })
}

impl BatchAppender<'_> {
    fn add(&mut self, batch: RoutedBatch<'_>) -> (i32, BatchResult) {
        let RoutedBatch {
            request,
            index,
            destination,
            bytes,
        } = batch;
        if request != self.request {
            self.request = request;
            self.remaining = STORED_BYTES_MAX;
        }

        let remaining = self.remaining;
        let mut added = destination.and_then(|destination| self.add_records(&destination, bytes));
        self.bytes += remaining - self.remaining;
        if remaining < STORED_BYTES_MAX
            && added
                .as_ref()
                .is_err_and(|error| error.exceeds_request_limit)
        {
            added = Err(retriable(
                "other batches of the request have used up its size limit",
            ));
        }
        (index, added)
    }

    /// Parses and checks a batch, and charges it to the request's size limit. Returns the batch and its cost.
    fn check_batch<'b>(
        &mut self,
        bytes: &'b [u8],
        destination: &Destination,
    ) -> Result<(ProducedBatch<'b>, usize), KafkaError> {
        let Destination {
            requires_key,
            limits,
            ..
        } = *destination;
        let is_transactional = destination.transaction.is_some();
        if let Some(bytes_max) = limits.batch_bytes_max
            && bytes.len() > bytes_max
        {
            let text = format!(
                "the batch has {} bytes, and the topic's max.message.bytes is {bytes_max}",
                bytes.len()
            );
            return Err(KafkaError::new(MESSAGE_TOO_LARGE, text));
        }
        let record_bytes_max = limits
            .batch_bytes_max
            .unwrap_or_default()
            .max(LINE_BYTES_MAX);
        let times_ms = limits.accepted_times(|| self.client.handle.now_ms().cast_signed());

        let remaining = self
            .remaining
            .checked_sub(BATCH_COST)
            .ok_or(BatchError::TooLarge)?;

        // An invalid batch uses up the request's whole size limit, which prevents endless decompression.
        let batch = ProducedBatch::parse(bytes, remaining).inspect_err(|_| self.remaining = 0)?;
        let mut cost = batch.size();
        let mut index = 0;
        let mut without_key = Vec::new();
        let checked = batch.for_each(|entry| {
            if entry.encoded_len > record_bytes_max {
                let text = format!("a record must have at most {record_bytes_max} bytes: raise the topic's max.message.bytes");
                return Err(KafkaError::new(MESSAGE_TOO_LARGE, text));
            }
            if entry.timestamp_ms.is_some_and(|ms| !times_ms.contains(&ms)) {
                let text = format!("the topic accepts timestamps from {} to {}", times_ms.start(), times_ms.end());
                return Err(KafkaError {
                    records: vec![index],
                    ..KafkaError::new(INVALID_TIMESTAMP, text)
                });
            }

            cost += RECORD_COST + entry.attributes.size();
            if requires_key && entry.key.is_none() && cost <= remaining {
                without_key.push(index);
            }
            index += 1;
            if is_transactional && entry.attributes.header(RETAIN_HEADER).is_some() {
                let text = format!("a transaction cannot retain a record for MQTT: remove the header {RETAIN_HEADER}");
                return Err(KafkaError::new(INVALID_RECORD, text));
            }
            Ok(())
        });

        self.remaining = remaining.saturating_sub(cost.max(batch.decompress_cost));
        checked?;
        if cost > remaining {
            return Err(BatchError::TooLarge.into());
        }
        if !without_key.is_empty() {
            let error = KafkaError::new(
                INVALID_RECORD,
                "the topic is compacted: give each record a key",
            );
            return Err(KafkaError {
                records: without_key,
                ..error
            });
        }
        Ok((batch, cost))
    }

    fn add_records(&mut self, destination: &Destination, bytes: &[u8]) -> BatchResult {
        let Destination {
            ref topic,
            partition,
            uses_log_append_time,
            ..
        } = *destination;
        let (transaction, branch) = destination.transaction.clone().unzip();
        let (batch, cost) = self.check_batch(bytes, destination)?;

        if self.client.handle.partitions().is_remote(partition) {
            return Err(KafkaError::new(
                NOT_LEADER_OR_FOLLOWER,
                "the partition is on other brokers",
            ));
        }

        let sequence = batch
            .producer
            .map(|producer| self.producer_sequence(producer, topic, partition))
            .transpose()?;
        let first = self.writer.record_count(partition);
        self.writer.reserve(cost);

        let context = RecordContext {
            topic: topic.as_str(),
            first_sequence: sequence
                .as_ref()
                .map(|(producer, before)| ProducerSequence {
                    producer,
                    sequence: before + 1,
                }),
            branch,
            uses_log_append_time,
        };
        let added = batch.convert(&context, |record| {
            self.writer.add_to_partition(partition, record)?;
            Ok::<_, KafkaError>(())
        });

        // The store can refuse any record, for example because of a quota.
        if added.is_err() && self.writer.record_count(partition) > first {
            self.writer.truncate(partition, first);
            // Truncating is expensive, so a request may cause it only once.
            self.remaining = 0;
        }

        if let Some(verbatim) = added?
            && first == 0
        {
            let section = KafkaSection::new(&context, &verbatim);
            self.writer
                .set_kafka_section(partition, topic.as_str(), section);
        }
        if batch.is_compressed() {
            self.writer.compress();
        }

        Ok(BatchPosition {
            partition,
            first,
            count: batch.count,
            producer: sequence
                .map(|(producer, before)| (producer, before + u64::from(batch.count))),
            uses_log_append_time,
            transaction,
        })
    }

    /// Returns the store's id for a producer, and the store's sequence number before the batch.
    fn producer_sequence(
        &mut self,
        producer: BatchProducer,
        topic: &Pattern,
        partition: PartitionId,
    ) -> Result<(Arc<str>, u64), KafkaError> {
        let KafkaClient {
            handle,
            first_sequences,
            ..
        } = self.client;
        let id = self.cache.producer_id(handle, producer, topic);
        let highest = handle.highest_sequence(&id, partition);
        if highest.is_none()
            && !first_sequences
                .lock()
                .accepts((id.clone(), partition), producer.sequence)
        {
            return Err(retriable(
                "an earlier batch of this producer may not be stored yet",
            ));
        }

        let sequence = unwrap_sequence(producer.sequence, highest.unwrap_or_default());
        Ok((id, sequence))
    }
}

/// Extends Kafka's `sequence`, which wraps around at `SEQUENCE_MODULUS`, to 64 bits. Chooses the value that is closest
/// to `reference`.
fn unwrap_sequence(sequence: i32, reference: u64) -> u64 {
    let sequence = u64::from(sequence.cast_unsigned());
    let wraps = reference
        .saturating_add(SEQUENCE_MODULUS / 2)
        .saturating_sub(sequence)
        / SEQUENCE_MODULUS;
    (wraps * SEQUENCE_MODULUS).min(u64::MAX / 2) + sequence
}

/// What a response reports about a batch that was stored.
struct StoredBatch {
    base_offset: i64,
    /// `NO_TIMESTAMP` if the topic keeps the timestamps of its producers.
    log_append_time_ms: i64,
}

/// The results of the appends of a [`PendingProduce`], from which the outcome of each Kafka batch is derived.
struct AppendResults {
    received_ms: i64,
    /// The partitions in ascending order. `results` has an element for each.
    partitions: Vec<PartitionId>,
    results: Vec<Result<AppendResult, KafkaError>>,
    is_caught_up: Option<bool>,
    refreshed: Option<Result<(), KafkaError>>,
}

impl AppendResults {
    /// Returns the base offset and the log append time of a batch, and counts its records as stored.
    async fn outcome(
        &mut self,
        client: &KafkaClient,
        added: BatchResult,
    ) -> Result<StoredBatch, KafkaError> {
        let added = added?;
        let position = self.partitions.binary_search(&added.partition).ok();
        let offset = base_offset(&added, position.map(|position| &self.results[position]));
        if offset
            .as_ref()
            .is_err_and(|error| error.code == OUT_OF_ORDER_SEQUENCE_NUMBER)
        {
            let confirming = confirm_gap(client, &added, &self.partitions, &mut self.is_caught_up);
            Box::pin(confirming).await?;
        }

        if let Some(transaction) = &added.transaction
            && offset
                .as_ref()
                .is_err_and(|error| error.code == NOT_LEADER_OR_FOLLOWER)
        {
            // The leader may have refused the batch because its transaction has ended.
            Box::pin(refresh_once(client, &mut self.refreshed)).await?;
            Box::pin(transaction.branch(client, added.partition, &mut self.refreshed)).await?;
        }

        let offset = offset?;
        let stats = client.server.shared.store.stats();
        stats.records_stored.inc_by(added.count.into());
        if let Some((producer, _)) = added.producer {
            client
                .first_sequences
                .lock()
                .remove(&(producer, added.partition));
        }

        let time_ms = if added.uses_log_append_time {
            self.received_ms
        } else {
            NO_TIMESTAMP
        };
        Ok(StoredBatch {
            base_offset: offset,
            log_append_time_ms: time_ms,
        })
    }
}

impl PendingProduce {
    /// Waits until the records are stored. Returns the frames of the responses, and an error if the connection must be
    /// closed after they are written.
    pub(super) async fn respond(self, client: &KafkaClient) -> (Vec<u8>, io::Result<()>) {
        let Self {
            received_ms,
            appends,
            requests,
            topics,
            batches,
            ..
        } = self;
        let mut partitions = Vec::new();
        let mut results = Vec::new();
        for append in appends {
            partitions.push(append.partition);
            results.push(append.wait().await.map_err(KafkaError::from));
        }
        let mut results = AppendResults {
            received_ms,
            partitions,
            results,
            is_caught_up: None,
            refreshed: None,
        };

        let mut topics = topics.into_iter();
        let mut batches = batches.into_iter();
        let stats = client.server.shared.store.stats();
        let mut out = Encoder::new(0);
        out.bytes.clear();

        for PendingRequest {
            version,
            correlation_id,
            expects_response,
            topic_count,
        } in requests
        {
            let start = out.bytes.len();
            let mut first_error = None;
            out.version = version;
            out.i32(0).i32(correlation_id).count(topic_count);
            for (name, batch_count) in topics.by_ref().take(topic_count) {
                out.string(&name).count(batch_count);
                for (index, added) in batches.by_ref().take(batch_count) {
                    let stored = results.outcome(client, added).await;
                    put_partition_response(index, &stored, &mut out);
                    if first_error.is_none()
                        && let Err(error) = stored
                        && error.code != DUPLICATE_SEQUENCE_NUMBER
                    {
                        first_error = Some(error);
                    }
                }
            }

            out.throttle(1);
            if first_error.is_some() {
                stats.commands_refused.inc();
            }
            if expects_response && !out.is_full() {
                let length = (out.bytes.len() - start - 4) as u32;
                out.bytes[start..start + 4].copy_from_slice(&length.to_be_bytes());
                continue;
            }

            out.bytes.truncate(start);
            let reason = match first_error {
                _ if expects_response => "the response would be too large".to_owned(),
                // With acks=0, closing the connection is the only way to report an error.
                Some(error) => error.message,
                None => continue,
            };
            return (
                out.bytes,
                Err(io::Error::new(io::ErrorKind::InvalidData, reason)),
            );
        }
        (out.bytes, Ok(()))
    }
}

/// Writes the part of a response for one partition.
fn put_partition_response(index: i32, stored: &Result<StoredBatch, KafkaError>, out: &mut Encoder) {
    let (code, text) = error::code_and_message(stored);
    let (offset, time_ms) = match stored {
        Ok(batch) => (batch.base_offset, batch.log_append_time_ms),
        Err(_) => (-1, NO_TIMESTAMP),
    };
    out.i32(index).i16(code).i64(offset).since(2).i64(time_ms);

    // Without a log start offset, the Java client repeats a batch for ever after this error.
    let log_start = if code == error::UNKNOWN_PRODUCER_ID {
        0
    } else {
        -1
    };
    out.since(5).i64(log_start);

    let records = match stored {
        Ok(_) => &[][..],
        Err(error) => &error.records[..],
    };
    out.since(8).count(records.len());
    for (position, record) in records.iter().enumerate() {
        // A reason for each record could make the response larger than the request.
        let reason = if position == 0 { text } else { None };
        out.since(8).i32(*record).since(8).nullable_string(reason);
    }
    out.since(8).nullable_string(text);
}

/// Confirms a reported gap in a producer's sequence numbers, or else returns a retriable error. A former leader may
/// report a gap that does not exist. That report must not reach the client, for which an out-of-order oldest batch is
/// fatal. `is_caught_up` caches whether this broker has caught up with the logs of `partitions`.
async fn confirm_gap(
    client: &KafkaClient,
    added: &BatchPosition,
    partitions: &[PartitionId],
    is_caught_up: &mut Option<bool>,
) -> Result<(), KafkaError> {
    if is_caught_up.is_none() {
        let barrier = client
            .handle
            .strict_read_barrier(ReadScope::Partitions(partitions));
        *is_caught_up = Some(barrier.await.is_ok());
    }

    let is_missing = |(producer, last): &(Arc<str>, u64)| {
        let highest = client.handle.highest_sequence(producer, added.partition);
        highest.is_some_and(|highest| highest + u64::from(added.count) < *last)
    };
    if *is_caught_up == Some(true) && added.producer.as_ref().is_some_and(is_missing) {
        // The topic has new partitions, for example because it was deleted and created again. With this error, clients
        // begin a new epoch instead of failing.
        let is_new = |(producer, _): &(Arc<str>, u64)| {
            client.handle.highest_sequence(producer, added.partition) == Some(0)
        };
        if added.producer.as_ref().is_some_and(is_new) {
            return Err(KafkaError::new(
                error::UNKNOWN_PRODUCER_ID,
                "the partition has no record of this producer",
            ));
        }
        return Ok(());
    }
    Err(retriable("the partition has changed its leader"))
}

fn base_offset(
    added: &BatchPosition,
    result: Option<&Result<AppendResult, KafkaError>>,
) -> Result<i64, KafkaError> {
    let unknown = || KafkaError::new(REQUEST_TIMED_OUT, "the partition has not responded");
    let result = result
        .ok_or_else(unknown)?
        .as_ref()
        .map_err(KafkaError::clone)?;
    match (
        result.get(added.first),
        result.get(added.first + added.count - 1),
    ) {
        (_, Some(AppendOutcome::OutOfOrder(next))) => {
            let next = next.saturating_sub(1) % SEQUENCE_MODULUS;
            let text = format!("the sequence number {next} must come first");
            Err(KafkaError::new(OUT_OF_ORDER_SEQUENCE_NUMBER, text))
        }
        (Some(AppendOutcome::Stored(offset)), _) => Ok(offset.0.cast_signed()),
        // The sequence number is older than the partition remembers. Gaps are refused, so the batch must have been
        // stored. Clients treat this code as a success.
        (Some(AppendOutcome::TooOld(_)), _) => Err(KafkaError::new(
            DUPLICATE_SEQUENCE_NUMBER,
            "the batch was stored before",
        )),
        _ => Err(unknown()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_numbers_continue_when_those_of_kafka_wrap() {
        assert_eq!(unwrap_sequence(7, 0), 7);
        assert_eq!(unwrap_sequence(i32::MAX, 0), SEQUENCE_MODULUS - 1);
        assert_eq!(unwrap_sequence(0, SEQUENCE_MODULUS - 5), SEQUENCE_MODULUS);
        assert_eq!(
            unwrap_sequence(i32::MAX - 3, SEQUENCE_MODULUS + 100),
            SEQUENCE_MODULUS - 4
        );
        assert_eq!(
            unwrap_sequence(100, 3 * SEQUENCE_MODULUS + 100),
            3 * SEQUENCE_MODULUS + 100
        );
    }
}
