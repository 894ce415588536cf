//! A simulated Kafka client. It is an idempotent producer with several batches in flight, and reads its topic back.
//!
//! The oracle checks that each record is stored once, at the acknowledged offset. The client itself checks that it
//! reads the records in the order in which it sent them, and that a committed offset is not lost.

use std::collections::{HashSet, VecDeque};

use aklight_common::record::{RawRecord, RecordAttributesBuf};
use aklight_common::{Offset, PartitionId};
use aklight_compression::Codec;
use aklight_compression::kafka::{BatchError, compress_batch};
use aklight_kafka::codec::api::ApiKey;
use aklight_kafka::codec::batch::{BatchEncoder, BatchProducer, ProducedBatch};
use aklight_kafka::codec::wire::{Decoder, Encoder, frame_length};
use aklight_oracle::{ProduceOutcome, ProducerSequence, RecordId};
use aklight_workloads::{ClientHarness, EventRecorder, PADDING, UNKNOWN_PAYLOAD, parse_number};

use super::ClientContext;
use super::frames::{FramedConnection, SessionError, ensure, run_sessions};
use crate::listeners::Protocol;

/// The topic's number in the simulation, and its name in Kafka's protocol.
const TOPIC: (u16, &str) = (3, "t.3");

/// The maximum number of batches that are sent but not yet acknowledged.
const IN_FLIGHT_MAX: usize = 4;

#[derive(Default)]
struct KafkaClient {
    partition: i32,
    sequence: i32,
    /// The batches without an acknowledgement, each with its first sequence number.
    unacknowledged: VecDeque<(i32, Vec<RecordId>)>,
    /// The records that were sent and not read yet, in their order.
    unread: VecDeque<RecordId>,
    produced: HashSet<RecordId>,
    position: i64,
    committed: i64,
}

/// Writes to a partition and reads it, until the simulation stops the clients.
pub async fn run(partition: i32, mut ctx: ClientContext) {
    let mut client = KafkaClient {
        partition,
        committed: -1,
        ..KafkaClient::default()
    };
    run_sessions(&mut ctx, Protocol::Kafka, async move |ctx, mut frames| {
        for _ in 0..ctx.rng.between(1, 60) {
            client.produce(ctx, &mut frames).await?;
            client.fetch(&mut frames).await?;
            if ctx.rng.one_in(10) {
                client.commit(&mut frames).await?;
            }
            ctx.pause_ms(1, 50).await;
        }
        Ok(ctx.is_draining() && client.unread.is_empty())
    })
    .await;
}

/// Returns a batch with a record for each payload. Its codec depends on its sequence number.
pub(super) fn encode_batch(
    producer: BatchProducer,
    is_transactional: bool,
    key: &[u8],
    payloads: &[Vec<u8>],
) -> Vec<u8> {
    let mut batches = BatchEncoder::default();
    let mut bytes = Vec::new();
    let codec = Codec::ALL[producer.sequence as usize % Codec::ALL.len()];
    let mut attributes = RecordAttributesBuf::default();
    if codec != Codec::None {
        attributes.push("padding", &PADDING);
    }
    batches.producer = Some(producer);
    batches.is_transactional = is_transactional;
    for (offset, payload) in (0..).zip(payloads) {
        let topic = &b""[..];
        let attributes = attributes.get();
        batches.push(
            &mut bytes,
            offset,
            &RawRecord {
                time_us: 0,
                topic,
                key,
                payload,
                sequence: None,
                attributes,
            },
            false,
        );
    }
    batches.close(&mut bytes);
    compress_batch(&bytes, codec).expect("the batch is valid")
}

/// Returns the payloads in the batches of a Fetch response, and the offset after the last batch if there is one.
pub(super) fn decode_batches(mut rest: &[u8]) -> Option<(Vec<Vec<u8>>, Option<i64>)> {
    let mut payloads = Vec::new();
    let mut next = None;
    while !rest.is_empty() {
        let mut reader = Decoder::new(rest);
        let first = reader.i64()?;
        let size = reader.i32()?;
        let attributes = reader.take(9).and(reader.i16())?;
        let last = reader.i32()?;
        let count = reader.take(30).and(reader.i32())?;
        let batch = rest.split_off(..12 + size as usize)?;

        // An empty batch only moves the position, and so does a control batch.
        if count > 0 && attributes & 1 << 5 == 0 {
            ProducedBatch::parse(batch, 1 << 20)
                .ok()?
                .for_each(|record| {
                    payloads.push(record.payload.to_vec());
                    Ok::<(), BatchError>(())
                })
                .ok()?;
        }
        next = Some(first + i64::from(last) + 1);
    }
    Some((payloads, next))
}

impl KafkaClient {
    /// Sends a request about the client's partition. `prefix` writes the fields before the topic, and `suffix` those
    /// after the partition's number.
    async fn send_request(
        &self,
        frames: &mut FramedConnection,
        key: ApiKey,
        version: i16,
        prefix: impl FnOnce(&mut Encoder) -> &mut Encoder,
        suffix: impl FnOnce(&mut Encoder) -> &mut Encoder,
    ) -> Result<(), SessionError> {
        let mut out = Encoder::new(version);
        prefix(out.i16(key as i16).i16(version).i32(0).string("sim"));
        suffix(out.count(1).string(TOPIC.1).count(1).i32(self.partition));
        frames.send(&out.finish().unwrap_or_default()).await
    }

    /// Reads the response to a request that `send_request` sent. `read` decodes the fields after the partition's
    /// number.
    async fn read_response<T>(
        frames: &mut FramedConnection,
        prefix_bytes: usize,
        read: impl FnOnce(&mut Decoder<'_>) -> Option<T>,
    ) -> Result<T, SessionError> {
        let frame = frames.next(frame_length).await?;
        let mut reader = Decoder::new(&frame);
        let before = reader
            .take(8 + prefix_bytes + 4)
            .and_then(|_| reader.string())
            .and_then(|_| reader.take(8));
        before
            .and_then(|_| read(&mut reader))
            .ok_or_else(|| SessionError::Violation("a Kafka response is not valid".to_owned()))
    }

    async fn produce(
        &mut self,
        ctx: &mut ClientContext,
        frames: &mut FramedConnection,
    ) -> Result<(), SessionError> {
        while !ctx.is_draining() && self.unacknowledged.len() < IN_FLIGHT_MAX {
            let producer_sequence = Some(ProducerSequence {
                producer: 100,
                sequence: 0,
            });
            let new = || {
                ctx.recorder
                    .send(frames.number, 0, TOPIC.0, producer_sequence)
            };
            let records: Vec<_> = std::iter::repeat_with(new)
                .take(1 + self.produced.len() / 7 % 3)
                .collect();
            self.unread.extend(&records);
            self.produced.extend(&records);
            let count = records.len() as i32;
            self.unacknowledged.push_back((self.sequence, records));
            self.sequence += count;
        }

        for (sequence, records) in &self.unacknowledged {
            let payloads: Vec<_> = records
                .iter()
                .map(|record| record.0.to_string().into_bytes())
                .collect();
            let bytes = encode_batch(
                BatchProducer {
                    id: 7,
                    epoch: 0,
                    sequence: *sequence,
                },
                false,
                b"",
                &payloads,
            );
            self.send_request(
                frames,
                ApiKey::Produce,
                3,
                |out| out.nullable_string(None).i16(-1).i32(0),
                |out| out.bytes(&bytes),
            )
            .await?;
        }

        while let Some((sequence, records)) = self.unacknowledged.front() {
            let (error_code, first) =
                Self::read_response(frames, 0, |reader| reader.i16().zip(reader.i64())).await?;
            // A real client fails if its oldest batch in flight is refused as out of order (error code 45).
            ensure(error_code != 45, || {
                format!("Kafka: the batch with the sequence {sequence} is refused as out of order")
            })?;
            if error_code != 0 {
                return Err(SessionError::Lost);
            }

            let partition = PartitionId(self.partition.cast_unsigned());
            for (offset, record) in (first.cast_unsigned()..).zip(records) {
                ctx.recorder
                    .complete(*record, ProduceOutcome::Acked(partition, Offset(offset)));
            }
            self.unacknowledged.pop_front();
        }
        Ok(())
    }

    async fn fetch(&mut self, frames: &mut FramedConnection) -> Result<(), SessionError> {
        let limits = (1 << 16, self.position);
        self.send_request(
            frames,
            ApiKey::Fetch,
            4,
            |out| out.i32(-1).i32(20).i32(1).i32(limits.0).i8(0),
            |out| out.i64(limits.1).i32(limits.0),
        )
        .await?;

        let (error_code, bytes) = Self::read_response(frames, 4, |reader| {
            Some((
                reader.i16()?,
                reader.take(20).and_then(|_| reader.bytes())?.to_vec(),
            ))
        })
        .await?;
        ensure(error_code != 1, || {
            format!("Kafka: the offset {} is out of range", self.position)
        })?;

        let invalid = || SessionError::Violation("Kafka: a batch is not valid".to_owned());
        let (payloads, next) = decode_batches(&bytes).ok_or_else(invalid)?;
        self.position = next.unwrap_or(self.position);
        let read = payloads
            .iter()
            .map(|payload| RecordId(parse_number(payload, "", UNKNOWN_PAYLOAD)));
        for record in read.filter(|record| self.produced.contains(record)) {
            let next = self.unread.pop_front();
            ensure(next == Some(record), || {
                format!("Kafka: {record} is read instead of {next:?}")
            })?;
        }
        Ok(())
    }

    /// Fetches the committed offset, then commits the current position. Only the group's coordinator accepts a commit.
    async fn commit(&mut self, frames: &mut FramedConnection) -> Result<(), SessionError> {
        let group = format!("g{}", self.partition);
        self.send_request(
            frames,
            ApiKey::OffsetFetch,
            1,
            |out| out.string(&group),
            |out| out,
        )
        .await?;

        let (offset, error_code) = Self::read_response(frames, 0, |reader| {
            Some((reader.i64()?, reader.string().and_then(|_| reader.i16())?))
        })
        .await?;
        ensure(error_code != 0 || offset >= self.committed, || {
            format!(
                "Kafka: {} was committed, and {offset} is stored",
                self.committed
            )
        })?;
        self.send_request(
            frames,
            ApiKey::OffsetCommit,
            0,
            |out| out.string(&group),
            |out| out.i64(self.position).string(""),
        )
        .await?;
        if Self::read_response(frames, 0, |reader| reader.i16()).await? == 0 {
            self.committed = self.position;
        }
        Ok(())
    }
}
