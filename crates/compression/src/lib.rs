//! The compressed form of a batch of records, in which the log stores it and brokers exchange it.
//!
//! A compressed body is a sequence of sections. Each has the records that one client has sent at once, so the bodies of
//! several clients are merged by concatenation.
//!
//! ```text
//! section = kind records duration uncompressed-length data-length data
//! kind    = one byte: 128 uncompressed, 129 zstd, 130 Kafka
//! data    = the records as in `aklight_common::record`            for kind 128
//!         | one zstd frame of them                                 for kind 129
//!         | topic producer first-sequence flag branch kafka-batch  for kind 130
//! ```
//!
//! Numbers are unsigned LEB128 varints, and texts follow their length. The flag is 1 if the branch is valid, and an
//! empty producer stands for none. No record begins with a byte above 127, so the first byte of a body shows whether it
//! is compressed.
//!
//! The duration is the time from the first record of a section to its last, in microseconds. The next section begins a
//! microsecond later, and so does each record of a Kafka batch.
//!
//! Invariant: [`decompress`] returns exactly the bytes that were compressed, and no input makes it panic or allocate
//! much more than the limit that it is given. The checksum of the surrounding batch protects the bytes.

mod codec;
pub mod kafka;

use aklight_common::record::{
    BatchDecodeError, ProducerSequence, RawRecord, RawRecords, Record, RecordBatch,
    RecordBatchBuilder,
};
use aklight_common::topic::check_topic;
use aklight_common::varint::{VarintReader, put_length_prefixed, put_varint};
use bytes::Bytes;

pub use crate::codec::Codec;
use crate::kafka::{BatchError, ProducedBatch, RecordContext, VerbatimBatch};

/// Higher levels save less than a tenth on samples, and take twice the time.
const ZSTD_LEVEL: i32 = 1;

/// A body below this size in bytes is not compressed. It would hardly shrink, and its client may be waiting for it.
const BYTES_MIN: usize = 256;

/// A body stays compressed only if that saves at least one in this many bytes, because every reader pays for it.
const SAVING_MIN_RATIO: usize = 8;

/// A Kafka batch is kept only if its records take at most this many times the space of ours, so that the size of a
/// section limits both. Only padded varints make them larger than ours.
const KAFKA_EXPANSION_MAX: usize = 2;

const UNCOMPRESSED: u8 = 128;
const ZSTD: u8 = 129;
const KAFKA: u8 = 130;

/// Whether the body of a batch of records is compressed.
#[inline]
#[must_use]
pub fn is_compressed(body: &[u8]) -> bool {
    body.first().is_some_and(|kind| *kind >= UNCOMPRESSED)
}

/// Gives a batch a form that is compressed with zstd, if that saves enough.
pub fn compress(batch: &mut RecordBatch) {
    if batch.bytes.len() >= BYTES_MIN
        && let Ok(data) = Codec::Zstd.compress(&batch.bytes)
    {
        set_if_smaller(batch, ZSTD, &data);
    }
}

/// Compresses a batch that has a part of the records of `original`, if that is compressed. Otherwise a client that was
/// charged for the compressed size could have many times as much stored.
#[must_use]
pub fn compress_like(mut part: RecordBatch, original: &RecordBatch) -> RecordBatch {
    if original.compressed.is_some() {
        compress(&mut part);
    }
    part
}

/// The compressed bytes of a Kafka producer, with what is needed to derive the stored records from them.
#[derive(Debug)]
pub struct KafkaSection {
    records: u32,
    /// The size of the producer's records without compression, in bytes.
    uncompressed_len: usize,
    data: Vec<u8>,
}

impl KafkaSection {
    /// Copies a batch. `context` must be the one with which it was converted.
    #[must_use]
    pub fn new(context: &RecordContext<'_>, batch: &VerbatimBatch<'_>) -> Self {
        let first = context.first_sequence;
        let mut data = Vec::new();
        put_length_prefixed(&mut data, context.topic.as_bytes());
        put_length_prefixed(&mut data, first.map_or("", |id| id.producer).as_bytes());
        put_varint(&mut data, first.map_or(0, |id| id.sequence));
        put_varint(&mut data, context.branch.is_some().into());
        put_varint(&mut data, context.branch.unwrap_or_default());
        batch.append_to(&mut data);
        Self {
            records: batch.count(),
            uncompressed_len: batch.uncompressed_len,
            data,
        }
    }

    /// Makes the section the compressed form of the batch that has its records, if that saves enough. Does nothing if
    /// the batch has other records too.
    pub fn apply(&self, batch: &mut RecordBatch) {
        let has_same_records =
            batch.records == self.records && duration_us(batch) + 1 == u64::from(self.records);
        if has_same_records && self.uncompressed_len <= KAFKA_EXPANSION_MAX * batch.bytes.len() {
            set_if_smaller(batch, KAFKA, &self.data);
        }
    }
}

const fn duration_us(batch: &RecordBatch) -> u64 {
    batch.last_time_us - batch.first_time_us
}

fn set_if_smaller(batch: &mut RecordBatch, kind: u8, data: &[u8]) {
    if data.len() > batch.bytes.len() - batch.bytes.len() / SAVING_MIN_RATIO {
        return;
    }

    let mut section = Vec::new();
    put_section(&mut section, kind, batch, data);
    debug_assert_eq!(
        decompress(&section, batch.bytes.len()).as_ref(),
        Ok(&batch.bytes)
    );
    batch.compressed = Some(section.into());
}

fn put_section(out: &mut Vec<u8>, kind: u8, batch: &RecordBatch, data: &[u8]) {
    out.push(kind);
    put_varint(out, batch.records.into());
    put_varint(out, duration_us(batch));
    put_varint(out, batch.bytes.len() as u64);
    put_length_prefixed(out, data);
}

/// Returns the compressed form of the batch that has the records of all `batches`, each beginning a microsecond after
/// the previous one. Returns `None` if none of them is compressed.
pub fn concatenate<'a>(batches: impl Iterator<Item = &'a RecordBatch> + Clone) -> Option<Bytes> {
    if batches.clone().all(|batch| batch.compressed.is_none()) {
        return None;
    }

    let mut body = Vec::new();
    for batch in batches {
        match &batch.compressed {
            Some(sections) => body.extend_from_slice(sections),
            None => put_section(&mut body, UNCOMPRESSED, batch, &batch.bytes),
        }
    }
    Some(body.into())
}

/// A section of a compressed body.
#[derive(Debug, Clone, Copy)]
pub struct Section<'a> {
    /// The whole section, which is a valid body too.
    pub bytes: &'a [u8],
    /// The number of records.
    pub records: u32,
    /// The time from the first record to the last, in microseconds.
    pub duration_us: u64,
    kind: u8,
    uncompressed_len: usize,
    data: &'a [u8],
}

/// A batch of a Kafka producer, as it is stored.
#[derive(Debug, Clone, Copy)]
pub struct StoredKafkaBatch<'a> {
    /// The topic, the sequence numbers and the transaction of its records.
    pub context: RecordContext<'a>,
    /// A complete batch in Kafka's format. Its first eight bytes, the base offset, are zero.
    pub bytes: &'a [u8],
}

/// Returns the sections of a compressed body. Ends before the first one that is not valid.
pub fn sections(body: &[u8]) -> impl Iterator<Item = Section<'_>> {
    let mut rest = body;
    std::iter::from_fn(move || {
        let mut reader = VarintReader::new(rest);
        Some(Section {
            kind: reader.take(1)?[0],
            records: reader.unsigned()?.try_into().ok()?,
            duration_us: reader.unsigned()?,
            uncompressed_len: reader.unsigned()?.try_into().ok()?,
            data: reader.bytes()?,
            bytes: rest.split_off(..rest.len() - reader.remaining().len())?,
        })
    })
}

/// Returns about how many bytes [`decompress`] returns for a compressed body, without decompressing it.
#[must_use]
pub fn uncompressed_len(body: &[u8]) -> usize {
    sections(body).fold(0, |sum, section| {
        sum.saturating_add(section.uncompressed_len)
    })
}

impl<'a> Section<'a> {
    /// Returns the producer's batch, if the section is one.
    #[must_use]
    pub fn kafka_batch(&self) -> Option<StoredKafkaBatch<'a>> {
        if self.kind != KAFKA {
            return None;
        }

        let mut reader = VarintReader::new(self.data);
        let topic = reader.text()?;
        let first_sequence = ProducerSequence {
            producer: reader.text()?,
            sequence: reader.unsigned()?,
        };
        let has_branch = reader.unsigned()? != 0;
        let branch = reader.unsigned()?;
        let context = RecordContext {
            topic,
            first_sequence: (!first_sequence.producer.is_empty()).then_some(first_sequence),
            branch: has_branch.then_some(branch),
            uses_log_append_time: false,
        };
        Some(StoredKafkaBatch {
            context,
            bytes: reader.remaining(),
        })
    }

    /// Returns the records, encoded as in an uncompressed body.
    fn decompress(&self) -> Option<Bytes> {
        let bytes: Bytes = match self.kind {
            UNCOMPRESSED => Bytes::copy_from_slice(self.data),
            ZSTD => zstd::bulk::decompress(self.data, self.uncompressed_len)
                .ok()?
                .into(),
            _ => self.convert_kafka_batch()?,
        };
        (bytes.len() == self.uncompressed_len).then_some(bytes)
    }

    fn convert_kafka_batch(&self) -> Option<Bytes> {
        let stored = self.kafka_batch()?;
        let producer = stored.context.first_sequence.map_or("", |id| id.producer);
        if check_topic(stored.context.topic.as_bytes()).is_err() || producer.len() > u8::MAX.into()
        {
            return None;
        }

        let bytes_max = KAFKA_EXPANSION_MAX * self.uncompressed_len;
        let batch = ProducedBatch::parse(stored.bytes, bytes_max).ok()?;
        let mut builder = RecordBatchBuilder::new();
        builder.reserve(self.uncompressed_len);
        let converted = batch.convert(&stored.context, |record| {
            let time_us = builder.records().into();
            builder.push(&Record { time_us, ..*record });
            if builder.len() > self.uncompressed_len {
                return Err(BatchError::TooLarge);
            }
            Ok(())
        });
        converted.ok()?;
        Some(builder.finish().bytes)
    }
}

/// Returns the records of a compressed body, encoded as in an uncompressed one.
///
/// # Errors
/// When the body is not valid, or its sections have more than `bytes_max` bytes without compression.
pub fn decompress(body: &[u8], bytes_max: usize) -> Result<Bytes, BatchDecodeError> {
    let stored_len: usize = sections(body).map(|section| section.bytes.len()).sum();
    if stored_len != body.len() || uncompressed_len(body) > bytes_max {
        return Err(BatchDecodeError { position: 0 });
    }

    let mut merged = RecordBatchBuilder::new();
    let mut position = 0;
    let mut first_time_us = 0_u64;
    for section in sections(body) {
        let invalid = BatchDecodeError { position };
        let bytes = section.decompress().ok_or(invalid)?;
        if section.bytes.len() == body.len() {
            return Ok(bytes);
        }

        let mut records = RawRecords::new(&bytes, first_time_us);
        while let Some(record) = records.next(|topic| check_topic(topic).is_ok().then_some(topic)) {
            let record: RawRecord<'_, &[u8]> = record?;
            merged.push_raw(&record);
        }
        position += section.bytes.len();
        first_time_us = first_time_us
            .saturating_add(section.duration_us)
            .saturating_add(1);
    }
    Ok(merged.finish().bytes)
}
