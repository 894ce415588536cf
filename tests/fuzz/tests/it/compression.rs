//! Checks the decoders of compressed batches. Random bytes would fail at the first magic number or checksum, so valid
//! input is generated and then corrupted.

use std::assert_matches;

use aklight_common::record::{Record, RecordBatch, RecordBatchBuilder, Records};
use aklight_common::varint::put_varint;
use aklight_compression::kafka::{
    BatchError, BatchHeader, BatchProducer, HEADER_BYTES, ProducedBatch, RecordContext,
    compress_batch,
};
use aklight_compression::{Codec, KafkaSection, compress, concatenate, decompress};
use aklight_protocol::wire::{Line, batch};

const BYTES_MAX: usize = 1 << 20;

const CONTEXT: RecordContext<'static> = RecordContext {
    topic: "orders",
    first_sequence: None,
    branch: Some(7),
    uses_log_append_time: false,
};

/// The position of a byte, and the bits that are flipped in it.
type BitFlips = Vec<(u16, u8)>;

fn corrupt(bytes: &mut [u8], flips: &BitFlips) {
    for (position, bits) in flips.iter().take(3) {
        if let Some(index) = usize::from(*position).checked_rem(bytes.len()) {
            bytes[index] ^= bits;
        }
    }
}

/// Returns an uncompressed Kafka batch. Each value is repeated, so that compression is worthwhile.
fn kafka_batch(values: &[Vec<u8>]) -> Vec<u8> {
    let mut batch = vec![0; HEADER_BYTES];
    for (index, value) in (0..).zip(values) {
        let value = value.repeat(20);
        // Numbers are in zigzag encoding: no attributes, the base timestamp, the offset, a null key, no headers.
        let mut record = vec![0, 0];
        put_varint(&mut record, 2 * index);
        record.push(1);
        put_varint(&mut record, 2 * value.len() as u64);
        record.extend(value);
        record.push(0);
        put_varint(&mut batch, 2 * record.len() as u64);
        batch.extend(record);
    }

    let header = BatchHeader {
        base_offset: 0,
        attributes: 0,
        last_offset_delta: 0,
        base_time_ms: 1_000,
        time_ms_max: 1_000,
        producer: BatchProducer::NONE,
        count: values.len() as u32,
    };
    header.write(&mut batch);
    batch
}

/// Converts a batch as a broker does.
fn store(bytes: &[u8]) -> Result<RecordBatch, BatchError> {
    let mut builder = RecordBatchBuilder::new();
    let produced = ProducedBatch::parse(bytes, BYTES_MAX)?;
    let verbatim = produced.convert(&CONTEXT, |record| {
        let time_us = builder.records().into();
        builder.push(&Record { time_us, ..*record });
        Ok::<(), BatchError>(())
    })?;

    let mut stored = builder.finish();
    if let Some(verbatim) = verbatim {
        KafkaSection::new(&CONTEXT, &verbatim).apply(&mut stored);
    }
    Ok(stored)
}

#[test]
fn a_kafka_batch_is_refused_or_stored_without_loss() {
    bolero::check!()
        .with_test_time(crate::duration())
        .with_type::<(Vec<Vec<u8>>, u8, BitFlips, BitFlips)>()
        .for_each(|(values, codec, before, after)| {
            let codec = Codec::ALL[usize::from(*codec) % Codec::ALL.len()];
            let mut plain = kafka_batch(values);
            let is_intact = before.len() % 2 == 0;
            if !is_intact {
                corrupt(&mut plain[HEADER_BYTES..], before);
            }
            let mut batch = compress_batch(&plain, codec).expect("it has a header");
            if is_intact && !values.is_empty() {
                assert_eq!(
                    store(&batch).map(|stored| stored.records),
                    Ok(values.len() as u32)
                );
            }

            for _ in 0..2 {
                if let Ok(stored) = store(&batch)
                    && let Some(compressed) = &stored.compressed
                {
                    assert_eq!(decompress(compressed, BYTES_MAX), Ok(stored.bytes));
                }
                let header = BatchHeader::parse(&batch).expect("it has a header");
                corrupt(&mut batch[HEADER_BYTES..], after);
                header.write(&mut batch);
            }
        });
}

#[test]
fn sections_are_merged_without_loss_and_survive_corrupt() {
    bolero::check!()
        .with_test_time(crate::duration())
        .with_type::<(Vec<(u8, Vec<Vec<u8>>)>, BitFlips)>()
        .for_each(|(parts, flips)| {
            let mut batches = Vec::new();
            let mut expected = Vec::new();
            for (kind, values) in parts
                .iter()
                .filter(|(_, values)| !values.is_empty())
                .take(4)
            {
                let codec = Codec::ALL[usize::from(*kind) % Codec::ALL.len()];
                let bytes = compress_batch(&kafka_batch(values), codec).expect("it has a header");
                let mut stored = store(&bytes).expect("it is valid");
                if kind % 2 == 0 {
                    compress(&mut stored);
                }
                batches.push(stored);
                expected.extend(values.iter().map(|value| value.repeat(20)));
            }
            let Some(body) = concatenate(batches.iter()) else {
                return;
            };

            let bytes = decompress(&body, BYTES_MAX).expect("it is intact");
            let records: Vec<_> = Records::new(&bytes, 0).map(Result::unwrap).collect();
            assert!(records.iter().map(|record| record.payload).eq(&expected));
            assert!(
                records
                    .iter()
                    .map(|record| record.time_us)
                    .eq(0..expected.len() as u64)
            );
            assert!(decompress(&body, bytes.len() / 2).is_err());

            let mut corrupted = body.to_vec();
            corrupt(&mut corrupted, flips);
            if let Ok(bytes) = decompress(&corrupted, BYTES_MAX) {
                Records::new(&bytes, 0).for_each(drop);
            }
        });
}

#[test]
fn a_batch_command_holds_only_whole_lines_that_produce() {
    bolero::check!()
        .with_test_time(crate::duration())
        .with_type::<(Vec<Vec<u8>>, BitFlips)>()
        .for_each(|(payloads, flips)| {
            let mut commands = Vec::new();
            for payload in payloads {
                commands.extend([b"PRODUCE|a/b||", &payload.repeat(5)[..], b"\n"].concat());
            }
            let Some(mut line) = batch::encode(&commands) else {
                return;
            };
            line.pop();

            for _ in 0..2 {
                for command in batch::decode(&line, BYTES_MAX)
                    .iter()
                    .flat_map(|lines| lines.iter())
                {
                    assert_matches!(command, Line::Complete(text) if text.starts_with(b"PRODUCE"));
                }
                corrupt(&mut line, flips);
            }
        });
}
