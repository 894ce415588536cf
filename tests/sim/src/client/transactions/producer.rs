//! A transactional producer, and the client that writes the input with one.

use std::collections::BTreeMap;

use aklight_kafka::codec::api::ApiKey;
use aklight_kafka::codec::batch::BatchProducer;
use aklight_kafka::codec::wire::{Decoder, Encoder};
use aklight_store::ProducerEpoch;
use aklight_workloads::ClientHarness;

use super::connections::{ErrorCode, KafkaConnections, skip_to_partition};
use super::history::{TransactionOutcome, WorkloadRecord};
use super::{GROUP, INPUT, PARTITIONS};
use crate::client::ClientContext;
use crate::client::kafka::encode_batch;

/// The shortest and the longest timeout of a transaction, in milliseconds.
pub const TIMEOUT_MS: (u64, u64) = (2000, 6000);

/// `OUT_OF_ORDER_SEQUENCE_NUMBER`.
const OUT_OF_ORDER: ErrorCode = 45;

/// A member of the group, in one generation.
#[derive(Clone, Default)]
pub struct GroupMembership {
    pub generation: i32,
    pub member: String,
}

/// One epoch of a transactional producer. After any error it must be replaced, which also fences its late requests.
pub struct TransactionalProducer {
    id: &'static str,
    epoch: ProducerEpoch,
    sequences: BTreeMap<(&'static str, i32), i32>,
    /// The number of the open transaction in the history.
    transaction: usize,
}

fn error_code(reader: &mut Decoder<'_>) -> Option<(ErrorCode, ())> {
    reader.i32().and(reader.i16()).map(|code| (code, ()))
}

fn partition_error_code(reader: &mut Decoder<'_>) -> Option<(ErrorCode, ())> {
    reader
        .i32()
        .and(skip_to_partition(reader))
        .and(reader.i16())
        .map(|code| (code, ()))
}

impl TransactionalProducer {
    pub async fn init(kafka: &mut KafkaConnections, id: &'static str) -> Result<Self, ErrorCode> {
        let timeout_ms = kafka.ctx.rng.between(TIMEOUT_MS.0, TIMEOUT_MS.1) as i32;
        let read = |reader: &mut Decoder<'_>| {
            Some((
                error_code(reader)?.0,
                ProducerEpoch {
                    id: reader.i64()?,
                    epoch: reader.i16()?,
                },
            ))
        };
        let epoch = kafka
            .request(
                ApiKey::InitProducerId,
                2,
                |out| out.string(id).i32(timeout_ms),
                read,
            )
            .await?;

        Ok(Self {
            id,
            epoch,
            sequences: BTreeMap::new(),
            transaction: 0,
        })
    }

    fn identify<'a>(&self, out: &'a mut Encoder) -> &'a mut Encoder {
        out.string(self.id).i64(self.epoch.id).i16(self.epoch.epoch)
    }

    pub fn begin(&mut self, ctx: &ClientContext) {
        self.transaction = ctx.progress.transactions.lock().begin();
    }

    /// Writes one batch, with a record for each value. `None` stands for a record of the input, which is its own
    /// origin.
    pub async fn send(
        &mut self,
        kafka: &mut KafkaConnections,
        topic: &'static str,
        partition: i32,
        values: &[Option<u64>],
    ) -> Result<(), ErrorCode> {
        let adding = kafka.request(
            ApiKey::AddPartitionsToTxn,
            2,
            |out| {
                self.identify(out)
                    .count(1)
                    .string(topic)
                    .count(1)
                    .i32(partition)
            },
            partition_error_code,
        );
        adding.await?;

        let payloads: Vec<_> = {
            let history = &mut kafka.ctx.progress.transactions.lock();
            values
                .iter()
                .map(|value| history.add(self.transaction, topic, *value))
                .map(WorkloadRecord::encode)
                .collect()
        };
        let ProducerEpoch { id, epoch } = self.epoch;
        let next = self.sequences.entry((topic, partition)).or_default();
        let batch = encode_batch(
            BatchProducer {
                id,
                epoch,
                sequence: *next,
            },
            true,
            b"k",
            &payloads,
        );

        *next += payloads.len() as i32;
        let producing = kafka.request(
            ApiKey::Produce,
            3,
            |out| {
                out.string(self.id)
                    .i16(-1)
                    .i32(0)
                    .count(1)
                    .string(topic)
                    .count(1)
                    .i32(partition)
                    .bytes(&batch)
            },
            |reader| {
                skip_to_partition(reader)
                    .and(reader.i16())
                    .map(|code| (code, ()))
            },
        );
        let produced = producing.await;
        if produced == Err(OUT_OF_ORDER) {
            kafka.ctx.progress.violations.lock().push(format!(
                "{} skips no sequence number, but is refused for that",
                self.id
            ));
        }
        produced
    }

    /// Adds the offset of a partition of the input to the transaction.
    pub async fn send_offset(
        &self,
        kafka: &mut KafkaConnections,
        GroupMembership { generation, member }: &GroupMembership,
        partition: i32,
        offset: i64,
    ) -> Result<(), ErrorCode> {
        kafka
            .request(
                ApiKey::AddOffsetsToTxn,
                3,
                |out| self.identify(out).string(GROUP),
                error_code,
            )
            .await?;

        let committing = kafka.request(
            ApiKey::TxnOffsetCommit,
            3,
            |out| {
                out.string(self.id)
                    .string(GROUP)
                    .i64(self.epoch.id)
                    .i16(self.epoch.epoch);
                out.i32(*generation)
                    .string(member)
                    .nullable_string(None)
                    .count(1)
                    .string(INPUT);
                out.count(1)
                    .i32(partition)
                    .i64(offset)
                    .i32(-1)
                    .string("")
                    .tagged_fields()
                    .tagged_fields()
            },
            partition_error_code,
        );
        committing.await
    }

    pub async fn end(&self, kafka: &mut KafkaConnections, commits: bool) -> Result<(), ErrorCode> {
        let progress = kafka.ctx.progress.clone();
        let set_outcome = |outcome| {
            progress
                .transactions
                .lock()
                .set_outcome(self.transaction, outcome)
        };
        set_outcome(if commits {
            TransactionOutcome::Unknown
        } else {
            TransactionOutcome::Aborted
        });
        kafka
            .request(
                ApiKey::EndTxn,
                3,
                |out| self.identify(out).i8(commits.into()),
                error_code,
            )
            .await?;
        set_outcome(if commits {
            TransactionOutcome::Committed
        } else {
            TransactionOutcome::Aborted
        });
        Ok(())
    }
}

/// Writes transactions to the input until the simulation stops the clients. Two clients may have the same id.
pub async fn produce(id: &'static str, ctx: ClientContext) {
    let mut kafka = KafkaConnections::new(ctx);
    while !kafka.ctx.is_draining() {
        if let Ok(mut producer) = TransactionalProducer::init(&mut kafka, id).await {
            while !kafka.ctx.is_draining()
                && run_transaction(&mut kafka, &mut producer).await == Ok(true)
            {
                kafka.ctx.throttle_ms(1, 400).await;
            }
        }
        kafka.ctx.pause_ms(1, 2000).await;
    }

    kafka
        .ctx
        .progress
        .producing
        .fetch_sub(1, std::sync::atomic::Ordering::Relaxed);
}

/// Returns false if the producer leaves the transaction open, as if it had crashed.
async fn run_transaction(
    kafka: &mut KafkaConnections,
    producer: &mut TransactionalProducer,
) -> Result<bool, ErrorCode> {
    producer.begin(&kafka.ctx);
    for _ in 0..kafka.ctx.rng.between(1, 3) {
        let partition = kafka.ctx.rng.below(PARTITIONS.into());
        let count = kafka.ctx.rng.between(1, 12);
        producer
            .send(kafka, INPUT, partition as i32, &vec![None; count as usize])
            .await?;
        kafka.ctx.pause_ms(0, 20).await;
    }

    match kafka.ctx.rng.below(40) {
        0 => return Ok(false),
        1 => kafka.ctx.pause_ms(TIMEOUT_MS.0, TIMEOUT_MS.1).await,
        _ => {}
    }
    let commits = !kafka.ctx.rng.one_in(4);
    producer.end(kafka, commits).await?;
    Ok(true)
}
