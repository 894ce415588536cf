//! Produce and InitProducerId.
//!
//! The records of a request are passed to their partitions at once, and the response is built when they are stored. So
//! a client can have several requests in flight. A batch is checked completely before any of its records is added.
//!
//! Kafka numbers the records of an idempotent producer for each topic and partition. Each such pair is therefore a
//! producer of its own in the store, which refuses gaps in its sequence numbers. `first_sequence` handles the producers
//! that a partition may have evicted.

use std::collections::HashMap;

use aklight_common::PartitionId;
use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::record::{ProducerSequence, Record};
use aklight_store::{
    AppendHandle, AppendOutcome, AppendResult, BatchWriter, GAPLESS_SUFFIX, run_blocking,
};
use md5::{Digest as _, Md5};
use tokio::task::consume_budget;

use super::codec::batch::{BatchProducer, ProducedBatch};
use super::codec::decompress::too_large;
use super::codec::request::{ProducePartition, TopicList};
use super::codec::wire::{Encoder, List};
use super::error::{
    self, DUPLICATE_SEQUENCE_NUMBER, INVALID_REQUIRED_ACKS, INVALID_TOPIC, KAFKA_STORAGE_ERROR,
    KafkaError, OUT_OF_ORDER_SEQUENCE_NUMBER, REQUEST_TIMED_OUT,
};
use super::server::KafkaClient;
use super::topic_names::to_pattern;

/// The maximum size of a request's records when they are stored, in bytes. They may all go into one batch of the log,
/// which holds 32 MiB.
const STORED_BYTES_MAX: usize = 24 << 20;

/// Upper bounds for the log's overhead in bytes: for each record, and for each batch. The overhead of a batch holds the
/// names of its topic and its producer.
const RECORD_COST: usize = 24;
const BATCH_COST: usize = 400;

/// Kafka's sequence numbers wrap around to 0 after this many records.
const SEQUENCE_MODULUS: u64 = 1 << 31;

/// The position of one Kafka batch among all the records that its request has added to a partition.
struct BatchPosition {
    partition: PartitionId,
    first: u32,
    count: u32,
    /// The id of an idempotent producer in the store, and the store's sequence number of the last record.
    producer: Option<(String, u64)>,
}

type BatchResult = Result<BatchPosition, KafkaError>;

/// A request whose records are being stored.
pub(super) struct PendingProduce {
    /// The approximate uncompressed size of the records.
    pub(super) bytes: usize,
    /// When the request arrived, in Unix milliseconds. A client that seeks to this time finds the records.
    received_ms: i64,
    appends: Vec<AppendHandle>,
    topics: Vec<(String, Vec<(i32, BatchResult)>)>,
}

struct BatchAppender<'a> {
    client: &'a KafkaClient,
    writer: BatchWriter,
    counts: HashMap<PartitionId, u32>,
    remaining: usize,
}

/// Passes the records of a request to their partitions.
pub(super) async fn begin(
    client: &KafkaClient,
    (is_transactional, acks): (bool, i16),
    requested: TopicList<'_, ProducePartition<'_>>,
) -> PendingProduce {
    let received_ms = client.now_ms();
    let allowed = match acks {
        _ if is_transactional => Err(KafkaError::transactions_unsupported()),
        -1..=1 => client.handle.enable_client_states().await.map_err(KafkaError::from),
        _ => Err(KafkaError::new(INVALID_REQUIRED_ACKS, "acks must be 0, 1 or -1")),
    };
    let is_compressed = requested
        .clone()
        .any(|(_, mut batches)| batches.any(|it| ProducedBatch::is_compressed(it.batch)));
    let _decompression = match is_compressed {
        true => Some(client.server.decompressions.acquire(client.handle.principal().name()).await),
        false => None,
    };
    let _decode = client.server.decodes.acquire().await;
    let (writer, counts) = (client.handle.writer(), HashMap::new());
    let mut appender = BatchAppender { client, writer, counts, remaining: STORED_BYTES_MAX };
    let mut add_topic = |(name, partitions): (&str, List<'_, ProducePartition<'_>>)| {
        let topic = allowed.clone().and_then(|()| authorize_write(client, name));
        let add = |ProducePartition { index, batch }| {
            let is_first = appender.remaining == STORED_BYTES_MAX;
            let mut added = topic.clone().and_then(|topic| appender.add(&topic, index, batch));
            if !is_first && added.as_ref().is_err_and(|error| *error == too_large()) {
                added = Err(retriable("other batches of the request have used up its size limit"));
            }
            (index, added)
        };
        (name.to_owned(), partitions.map(add).collect::<Vec<_>>())
    };
    let mut topics = Vec::new();
    if is_compressed {
        // The size of a compressed request does not limit its cost: 25 KB can take a tenth of a second.
        run_blocking(|| topics.extend(requested.map(add_topic)));
    } else {
        for topic in requested {
            topics.push(add_topic(topic));
            consume_budget().await;
        }
    }
    let bytes = STORED_BYTES_MAX - appender.remaining;
    PendingProduce { bytes, received_ms, appends: appender.writer.submit().await, topics }
}

/// Returns a retriable error.
fn retriable(reason: &str) -> KafkaError {
    KafkaError::new(KAFKA_STORAGE_ERROR, reason)
}

fn authorize_write(client: &KafkaClient, name: &str) -> Result<String, KafkaError> {
    let pattern = to_pattern(name)?;
    let topic = pattern.as_literal().filter(|topic| !topic.starts_with(TOPIC_PREFIX));
    let text = "records can be written to a topic, but not to a pattern or a queue";
    let topic = topic.ok_or_else(|| KafkaError::new(INVALID_TOPIC, text))?;
    client.handle.authorize_write(topic)?;
    Ok(topic.to_owned())
}

impl BatchAppender<'_> {
    fn add(&mut self, topic: &str, index: i32, bytes: &[u8]) -> Result<BatchPosition, KafkaError> {
        let partition = PartitionId(index.cast_unsigned());
        let remaining = self.remaining.checked_sub(BATCH_COST).ok_or_else(too_large)?;
        // An invalid batch uses up the request's whole size limit, which prevents endless decompression.
        let batch = ProducedBatch::parse(bytes, remaining).inspect_err(|_| self.remaining = 0)?;
        let mut cost = batch.size();
        let checked = batch.for_each(|entry| {
            cost += RECORD_COST + entry.attributes.get().size();
            Ok(())
        });
        self.remaining = remaining.saturating_sub(cost.max(batch.decompress_cost));
        checked.and_then(|()| if cost <= remaining { Ok(()) } else { Err(too_large()) })?;
        let mut sequence = batch
            .producer
            .map(|producer| self.producer_sequence(producer, topic, partition))
            .transpose()?;
        let added = self.counts.entry(partition).or_default();
        let first = *added;
        self.writer.reserve(cost);
        batch.for_each(|entry| {
            let sequence = sequence.as_mut().map(|(producer, next)| {
                *next += 1;
                ProducerSequence { producer, sequence: *next }
            });
            let record = Record::new(topic, entry.key, entry.payload);
            let record = Record { sequence, attributes: entry.attributes.get(), ..record };
            self.writer.add_to_partition(partition, &record)?;
            *added += 1;
            Ok(())
        })?;
        Ok(BatchPosition { partition, first, count: batch.count, producer: sequence })
    }

    /// Returns the store's id for a producer, and the store's sequence number before the batch.
    fn producer_sequence(
        &self,
        producer: BatchProducer,
        topic: &str,
        partition: PartitionId,
    ) -> Result<(String, u64), KafkaError> {
        let hash = u128::from_be_bytes(Md5::digest(topic).into()) as u64;
        let KafkaClient { handle, first_sequences, .. } = self.client;
        let id = handle.scoped_producer_id(format_args!(
            "k.{:x}.{}.{hash:x}{GAPLESS_SUFFIX}",
            producer.id, producer.epoch
        ));
        let highest = handle.highest_sequence(&id, partition);
        if highest.is_none()
            && !first_sequences.lock().accepts((id.clone(), partition), producer.sequence)
        {
            return Err(retriable("an earlier batch of this producer may not be stored yet"));
        }
        Ok((id, unwrap_sequence(producer.sequence, highest.unwrap_or_default())))
    }
}

/// Extends Kafka's `sequence`, which wraps around at `SEQUENCE_MODULUS`, to 64 bits. Chooses the value that is closest
/// to `reference`.
fn unwrap_sequence(sequence: i32, reference: u64) -> u64 {
    let sequence = u64::from(sequence.cast_unsigned());
    let wraps =
        reference.saturating_add(SEQUENCE_MODULUS / 2).saturating_sub(sequence) / SEQUENCE_MODULUS;
    (wraps * SEQUENCE_MODULUS).min(u64::MAX / 2) + sequence
}

impl PendingProduce {
    /// Waits until the records are stored, and writes the response. Returns the first error, if there is one.
    pub(super) async fn respond(
        self,
        client: &KafkaClient,
        out: &mut Encoder,
    ) -> Option<KafkaError> {
        let mut results = HashMap::new();
        for append in self.appends {
            results.insert(append.partition, append.wait().await.map_err(KafkaError::from));
        }
        let (mut first_error, mut is_caught_up) = (None, None);
        out.count(self.topics.len());
        for (name, partitions) in self.topics {
            out.string(&name).count(partitions.len());
            for (index, added) in partitions {
                let outcome = async {
                    let added = added?;
                    let offset = base_offset(&added, results.get(&added.partition));
                    if offset.as_ref().is_err_and(|it| it.code == OUT_OF_ORDER_SEQUENCE_NUMBER) {
                        confirm_gap(client, &added, &mut is_caught_up).await?;
                    }
                    let offset = offset?;
                    client.server.shared.store.stats().records_stored.inc_by(added.count.into());
                    if let Some((producer, _)) = added.producer {
                        client.first_sequences.lock().remove(&(producer, added.partition));
                    }
                    Ok(offset)
                };
                let offset = outcome.await;
                let (code, text) = error::code_and_message(&offset);
                out.i32(index).i16(code).i64(*offset.as_ref().unwrap_or(&-1));
                out.since(2).i64(if offset.is_ok() { self.received_ms } else { -1 });
                out.since(5).i64(-1).since(8).count(0).since(8).nullable_string(text);
                first_error = first_error.or(offset.err());
            }
        }
        out.throttle(1);
        first_error
    }
}

/// Confirms a reported gap in a producer's sequence numbers, or else returns a retriable error. A former leader may
/// report a gap that does not exist. That report must not reach the client, for which an out-of-order oldest batch is
/// fatal. `is_caught_up` caches whether this broker has caught up with the log.
async fn confirm_gap(
    client: &KafkaClient,
    added: &BatchPosition,
    is_caught_up: &mut Option<bool>,
) -> Result<(), KafkaError> {
    if is_caught_up.is_none() {
        *is_caught_up = Some(client.handle.strict_read_barrier().await.is_ok());
    }
    let is_missing = |(producer, last): &(String, u64)| {
        let highest = client.handle.highest_sequence(producer, added.partition);
        highest.is_some_and(|highest| highest + u64::from(added.count) < *last)
    };
    if *is_caught_up == Some(true) && added.producer.as_ref().is_some_and(is_missing) {
        return Ok(());
    }
    Err(retriable("the partition has changed its leader"))
}

fn base_offset(
    added: &BatchPosition,
    result: Option<&Result<AppendResult, KafkaError>>,
) -> Result<i64, KafkaError> {
    let unknown = || KafkaError::new(REQUEST_TIMED_OUT, "the partition has not responded");
    let result = result.ok_or_else(unknown)?.as_ref().map_err(KafkaError::clone)?;
    match (result.get(added.first), result.get(added.first + added.count - 1)) {
        (_, Some(AppendOutcome::OutOfOrder(next))) => {
            let next = next.saturating_sub(1) % SEQUENCE_MODULUS;
            let text = format!("the sequence number {next} must come first");
            Err(KafkaError::new(OUT_OF_ORDER_SEQUENCE_NUMBER, text))
        }
        (Some(AppendOutcome::Stored(offset)), _) => Ok(offset.0.cast_signed()),
        // The sequence number is older than the partition remembers. Gaps are refused, so the batch must have been
        // stored. Clients treat this code as a success.
        (Some(AppendOutcome::TooOld(_)), _) => {
            Err(KafkaError::new(DUPLICATE_SEQUENCE_NUMBER, "the batch was stored before"))
        }
        _ => Err(unknown()),
    }
}

/// Handles InitProducerId. The id is random, so no broker has to remember it.
pub(super) fn init_producer_id(is_transactional: bool, out: &mut Encoder) {
    if is_transactional {
        out.throttle(0).i16(KafkaError::transactions_unsupported().code).i64(-1).i16(-1);
    } else {
        out.throttle(0).i16(error::NONE).i64(rand::random::<i64>() & i64::MAX).i16(0);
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
        assert_eq!(unwrap_sequence(i32::MAX - 3, SEQUENCE_MODULUS + 100), SEQUENCE_MODULUS - 4);
        assert_eq!(unwrap_sequence(100, 3 * SEQUENCE_MODULUS + 100), 3 * SEQUENCE_MODULUS + 100);
    }
}
