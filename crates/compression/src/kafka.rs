//! Reads the record batches (magic byte 2) of Kafka's producers, and converts their records to AKLight's.
//!
//! Most Kafka records have a null key, so a null key is stored as the empty key, which takes no extra bytes. The
//! headers [`EMPTY_KEY`] and [`NULL_HEADER`] mark an empty key and a null header value. Kafka clients never see them.
//!
//! The format is that of "Record Batch" in Kafka's documentation. Its numbers are big-endian.

use std::borrow::Cow;

use aklight_common::limits::{HEADER_NAME_BYTES_MAX, HEADERS_MAX};
use aklight_common::record::{ProducerSequence, Record, RecordAttributes, RecordAttributesBuf};
use aklight_common::varint::VarintReader;
use bytes::Buf;

use crate::codec::Codec;

/// The header of a record whose key is empty, but not null.
pub const EMPTY_KEY: &str = "aklight.empty-key";

/// A Kafka header with a null value is stored as a header with this name. The stored value is the original name.
pub const NULL_HEADER: &str = "aklight.null";

/// The value that stands for the absence of a timestamp.
pub const NO_TIMESTAMP: i64 = -1;

/// The size of a batch's header in bytes.
pub const HEADER_BYTES: usize = 61;

/// The position of the magic byte, and that of the first byte that the checksum covers.
const MAGIC_POSITION: usize = 16;
const CRC_START: usize = 21;

/// The bits of a batch's attributes that hold the codec.
const CODEC_MASK: i16 = 0b111;
/// The attribute of a batch whose timestamps are the broker's.
pub const LOG_APPEND_TIME: i16 = 1 << 3;
/// The attribute of a batch that belongs to a transaction.
pub const TRANSACTIONAL: i16 = 1 << 4;
/// The attribute of a batch that holds a marker instead of records.
pub const CONTROL: i16 = 1 << 5;

/// Why a batch is refused. Sending it again does not help, except after `Checksum`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum BatchError {
    #[error(
        "these records have the format of Kafka 0.10 or older: set the client's Kafka version to 0.11 or later"
    )]
    OldFormat,
    #[error("the checksum of the batch is wrong")]
    Checksum,
    #[error("use gzip, snappy, lz4 or zstd")]
    UnknownCodec,
    #[error("the request is too large without compression: lower batch.size")]
    TooLarge,
    #[error("{0}")]
    Invalid(String),
}

fn invalid(text: &str) -> BatchError {
    BatchError::Invalid(text.to_owned())
}

fn malformed() -> BatchError {
    invalid("the records of a partition must be one complete batch")
}

/// The producer of a batch, if it is idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchProducer {
    /// The id that InitProducerId has returned.
    pub id: i64,
    /// The epoch. A new one starts the sequence numbers again.
    pub epoch: i16,
    /// The base sequence: the sequence number of the batch's first record.
    pub sequence: i32,
}

impl BatchProducer {
    /// The value in a batch whose producer is not idempotent.
    pub const NONE: Self = Self {
        id: -1,
        epoch: -1,
        sequence: -1,
    };
}

/// The header of a batch, without its length and its checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    /// The offset of the first record.
    pub base_offset: u64,
    /// The number of the codec, and the other bits that this module names.
    pub attributes: i16,
    /// The offset of the last record, relative to the first.
    pub last_offset_delta: u32,
    /// The timestamp to which those of the records are relative, in Unix milliseconds.
    pub base_time_ms: i64,
    /// The highest timestamp of a record.
    pub time_ms_max: i64,
    /// The producer, or [`BatchProducer::NONE`].
    pub producer: BatchProducer,
    /// The number of records.
    pub count: u32,
}

impl BatchHeader {
    /// Reads the header of a batch. Returns `None` unless `batch` is exactly one batch of this format.
    #[must_use]
    pub fn parse(batch: &[u8]) -> Option<Self> {
        let mut header = batch.get(..HEADER_BYTES)?;
        let base_offset = header.get_u64();
        let length = header.get_u32();
        let _leader_epoch = header.get_i32();
        let magic = header.get_u8();
        let _crc = header.get_u32();
        if length as usize != batch.len() - 12 || magic != 2 {
            return None;
        }

        Some(Self {
            base_offset,
            attributes: header.get_i16(),
            last_offset_delta: header.get_u32(),
            base_time_ms: header.get_i64(),
            time_ms_max: header.get_i64(),
            producer: BatchProducer {
                id: header.get_i64(),
                epoch: header.get_i16(),
                sequence: header.get_i32(),
            },
            count: header.get_i32().try_into().ok()?,
        })
    }

    /// Whether the attributes name a codec.
    #[must_use]
    pub const fn is_compressed(&self) -> bool {
        self.attributes & CODEC_MASK != 0
    }

    /// Returns the codec, unless it is unknown.
    #[must_use]
    pub fn codec(&self) -> Option<Codec> {
        Codec::ALL
            .get((self.attributes & CODEC_MASK) as usize)
            .copied()
    }

    /// Writes the header, with the length and the checksum, over the first [`HEADER_BYTES`] of a whole batch.
    pub fn write(&self, batch: &mut [u8]) {
        let fields: [&[u8]; 13] = [
            &self.base_offset.to_be_bytes(),
            &(batch.len() as u32 - 12).to_be_bytes(),
            // No leader epoch.
            &(-1_i32).to_be_bytes(),
            &[2],
            &[0; 4],
            &self.attributes.to_be_bytes(),
            &self.last_offset_delta.to_be_bytes(),
            &self.base_time_ms.to_be_bytes(),
            &self.time_ms_max.to_be_bytes(),
            &self.producer.id.to_be_bytes(),
            &self.producer.epoch.to_be_bytes(),
            &self.producer.sequence.to_be_bytes(),
            &self.count.to_be_bytes(),
        ];

        let mut filled = 0;
        for field in fields {
            batch[filled..filled + field.len()].copy_from_slice(field);
            filled += field.len();
        }
        let crc = crc32c::crc32c(&batch[CRC_START..]);
        batch[CRC_START - 4..CRC_START].copy_from_slice(&crc.to_be_bytes());
    }
}

/// Compresses the records of an uncompressed batch, as a producer does. Returns `None` if the batch is not valid.
#[must_use]
pub fn compress_batch(batch: &[u8], codec: Codec) -> Option<Vec<u8>> {
    let mut header = BatchHeader::parse(batch)?;
    header.attributes |= codec as i16;

    let mut compressed = vec![0; HEADER_BYTES];
    compressed.extend(codec.compress(&batch[HEADER_BYTES..]).ok()?);
    header.write(&mut compressed);
    Some(compressed)
}

/// A batch that a producer has sent.
#[derive(Debug)]
pub struct ProducedBatch<'a> {
    /// The producer, if it is idempotent.
    pub producer: Option<BatchProducer>,
    /// The number of records, at least 1.
    pub count: u32,
    /// The cost of starting the decompressor, in bytes. The batch counts at least this much towards the size limit.
    pub decompress_cost: usize,
    header: BatchHeader,
    compressed: &'a [u8],
    is_portable: bool,
    records: Cow<'a, [u8]>,
}

/// A record of a batch.
#[derive(Debug)]
pub struct KafkaRecord<'a> {
    /// The key, unless it is null.
    pub key: Option<&'a [u8]>,
    /// The value.
    pub payload: &'a [u8],
    /// The headers.
    pub attributes: RecordAttributes<'a>,
    /// The producer's timestamp in Unix milliseconds, if it gave one.
    pub timestamp_ms: Option<i64>,
    /// The length of the record in the uncompressed batch, in bytes.
    pub encoded_len: usize,
    /// Whether a consumer can be given the encoded record: it has the right offset, and nothing that only this parser
    /// tolerates.
    is_canonical: bool,
}

/// What the stored records of a batch have in addition to the batch's own content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordContext<'a> {
    /// The topic of all records.
    pub topic: &'a str,
    /// The producer's id in the store, and the sequence number of the first record.
    pub first_sequence: Option<ProducerSequence<'a>>,
    /// The branch of the batch's transaction.
    pub branch: Option<u64>,
    /// Whether the producer's timestamps are dropped, because the topic has `LogAppendTime`.
    pub uses_log_append_time: bool,
}

/// A compressed batch that consumers can be given without a change to its records.
#[derive(Debug, Clone, Copy)]
pub struct VerbatimBatch<'a> {
    header: BatchHeader,
    compressed: &'a [u8],
    pub(crate) uncompressed_len: usize,
}

impl VerbatimBatch<'_> {
    pub(crate) const fn count(&self) -> u32 {
        self.header.count
    }

    /// Appends the batch, with the base offset 0.
    pub(crate) fn append_to(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.resize(start + HEADER_BYTES, 0);
        out.extend_from_slice(self.compressed);
        self.header.write(&mut out[start..]);
    }
}

impl<'a> ProducedBatch<'a> {
    /// Checks and decompresses a batch, to at most `bytes_max` bytes.
    ///
    /// # Errors
    /// When the bytes are not one valid batch of a producer.
    pub fn parse(bytes: &'a [u8], bytes_max: usize) -> Result<Self, BatchError> {
        if bytes.get(MAGIC_POSITION).is_some_and(|magic| *magic != 2) {
            return Err(BatchError::OldFormat);
        }

        let header = BatchHeader::parse(bytes)
            .filter(|header| header.count > 0)
            .ok_or_else(malformed)?;
        if crc32c::crc32c(&bytes[CRC_START..]).to_be_bytes() != bytes[CRC_START - 4..CRC_START] {
            return Err(BatchError::Checksum);
        }
        if header.attributes & CONTROL != 0 {
            return Err(invalid("a producer cannot send a control batch"));
        }
        let is_idempotent = header.producer.id >= 0 && header.producer.sequence >= 0;
        if header.attributes & TRANSACTIONAL != 0 && !is_idempotent {
            return Err(invalid(
                "the batch of a transaction must have a producer id and a sequence number",
            ));
        }

        let codec = header.codec().ok_or(BatchError::UnknownCodec)?;
        let compressed = &bytes[HEADER_BYTES..];
        let decompressed = codec.decompress(compressed, bytes_max)?;
        Ok(Self {
            producer: is_idempotent.then_some(header.producer),
            count: header.count,
            decompress_cost: codec.decompress_cost(compressed),
            header,
            compressed,
            is_portable: decompressed.is_portable,
            records: decompressed.records,
        })
    }

    /// Returns the size of the uncompressed records, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.records.len()
    }

    /// Whether the producer has compressed the batch.
    #[must_use]
    pub const fn is_compressed(&self) -> bool {
        self.header.is_compressed()
    }

    /// Calls `visit` with each record.
    ///
    /// # Errors
    /// When a record is not valid, or `visit` fails.
    pub fn for_each<E: From<BatchError>>(
        &self,
        mut visit: impl FnMut(&KafkaRecord<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut reader = RecordReader::new(&self.records);
        let mut attributes = RecordAttributesBuf::default();
        for index in 0..self.count {
            let bytes = reader.nullable_bytes().flatten().ok_or_else(malformed)?;
            let record = parse_record(bytes, index, self.header.base_time_ms, &mut attributes);
            let mut record = record.ok_or_else(malformed)??;
            record.is_canonical &= reader.is_canonical;
            visit(&record)?;
        }

        if reader.reader.is_empty() {
            Ok(())
        } else {
            Err(malformed().into())
        }
    }

    /// Calls `visit` with each record as it is stored, but without the broker's timestamp. Returns the batch in the
    /// form for consumers, if it is compressed and they would read the same records from it.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::for_each`].
    pub fn convert<E: From<BatchError>>(
        &self,
        context: &RecordContext<'_>,
        mut visit: impl FnMut(&Record<'_>) -> Result<(), E>,
    ) -> Result<Option<VerbatimBatch<'a>>, E> {
        let mut is_verbatim =
            self.is_compressed() && self.is_portable && !context.uses_log_append_time;
        let mut time_ms_max = i64::MIN;
        let mut sequence = context.first_sequence;
        let mut with_timestamp = Vec::new();
        let mut with_branch = Vec::new();
        self.for_each(|entry| {
            // A consumer gets the broker's timestamp for a record that has none.
            is_verbatim &= entry.is_canonical && entry.timestamp_ms.is_some();

            let mut attributes = entry.attributes;
            if !context.uses_log_append_time
                && let Some(time_ms) = entry.timestamp_ms
            {
                time_ms_max = time_ms_max.max(time_ms);
                attributes = attributes.with_timestamp(time_ms, &mut with_timestamp);
            }
            if let Some(branch) = context.branch {
                attributes = attributes.with_branch(branch, &mut with_branch);
            }

            let record = Record {
                sequence,
                attributes,
                ..Record::new(context.topic, entry.key.unwrap_or_default(), entry.payload)
            };
            if let Some(next) = &mut sequence {
                next.sequence = next.sequence.wrapping_add(1);
            }
            visit(&record)
        })?;

        // The broker leaves out aborted records itself, so a consumer needs neither the producer nor the transaction.
        let header = BatchHeader {
            base_offset: 0,
            attributes: self.header.attributes & CODEC_MASK,
            last_offset_delta: self.count - 1,
            time_ms_max,
            producer: BatchProducer::NONE,
            ..self.header
        };
        Ok(is_verbatim.then_some(VerbatimBatch {
            header,
            compressed: self.compressed,
            uncompressed_len: self.size(),
        }))
    }
}

/// Reads the fields of records, and notes whether they are encoded as a producer does it. Consumers fail on other
/// forms.
struct RecordReader<'a> {
    reader: VarintReader<'a>,
    is_canonical: bool,
}

impl<'a> RecordReader<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        Self {
            reader: VarintReader::new(bytes),
            is_canonical: true,
        }
    }

    #[inline]
    fn signed(&mut self) -> Option<i64> {
        let before = self.reader.remaining();
        let value = self.reader.signed()?;
        // A last byte of 0 is padding, and the tenth holds only one bit.
        self.is_canonical &= match before[..before.len() - self.reader.remaining().len()] {
            [_] => true,
            [_, _, _, _, _, _, _, _, _, last] => last == 1,
            [.., last] => last != 0,
            [] => false,
        };
        Some(value)
    }

    /// Reads bytes whose length is a signed varint. A negative length stands for null.
    #[inline]
    #[expect(clippy::option_option, reason = "invalid input, or null")]
    fn nullable_bytes(&mut self) -> Option<Option<&'a [u8]>> {
        let length = self.signed()?;
        self.is_canonical &= length >= -1;
        match usize::try_from(length) {
            Ok(length) => self.reader.take(length).map(Some),
            Err(_) => Some(None),
        }
    }
}

/// Reads the record at position `index` of its batch, whose first byte is unused. Returns `None` if it is truncated.
#[inline]
fn parse_record<'a>(
    bytes: &'a [u8],
    index: u32,
    base_time_ms: i64,
    attributes: &'a mut RecordAttributesBuf,
) -> Option<Result<KafkaRecord<'a>, BatchError>> {
    let mut reader = RecordReader::new(bytes.get(1..)?);
    let delta_ms = reader.signed()?;
    let offset_delta = reader.signed()?;
    let key = reader.nullable_bytes()?;
    let payload = reader.nullable_bytes()?;
    let headers = reader.signed()?;
    attributes.clear();

    let has_empty_key = key.is_some_and(<[u8]>::is_empty);
    if has_empty_key {
        attributes.push(EMPTY_KEY, b"");
    }
    if headers.saturating_add(has_empty_key.into()) > HEADERS_MAX as i64 {
        let text = format!("a record must have at most {HEADERS_MAX} headers");
        return Some(Err(BatchError::Invalid(text)));
    }

    for _ in 0..headers {
        let name = reader.nullable_bytes()??;
        let value = reader.nullable_bytes()?;
        let name = std::str::from_utf8(name)
            .ok()
            .filter(|name| (1..=HEADER_NAME_BYTES_MAX).contains(&name.len()));
        match (name, value) {
            (Some(name), Some(value)) => attributes.push(name, value),
            (Some(name), None) => attributes.push(NULL_HEADER, name.as_bytes()),
            (None, _) => {
                let text =
                    format!("a header name must be text of 1 to {HEADER_NAME_BYTES_MAX} bytes");
                return Some(Err(BatchError::Invalid(text)));
            }
        }
    }

    attributes.set_nulls(false, payload.is_none());
    // A client's subtraction of the base timestamp wraps around in the same way.
    let time_ms = base_time_ms.wrapping_add(delta_ms);
    Some(Ok(KafkaRecord {
        encoded_len: bytes.len(),
        key,
        payload: payload.unwrap_or_default(),
        attributes: attributes.get(),
        timestamp_ms: (time_ms != NO_TIMESTAMP).then_some(time_ms),
        is_canonical: reader.is_canonical
            && offset_delta == i64::from(index)
            && headers >= 0
            && reader.reader.is_empty(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a compressed batch of one record is passed on to consumers. The bytes begin with its length.
    fn is_verbatim(record: &[u8]) -> bool {
        let mut batch = [&[0; HEADER_BYTES], record].concat();
        let header = BatchHeader {
            base_offset: 0,
            attributes: 0,
            last_offset_delta: 0,
            base_time_ms: 1,
            time_ms_max: 1,
            producer: BatchProducer::NONE,
            count: 1,
        };
        header.write(&mut batch);
        let batch = compress_batch(&batch, Codec::Gzip).expect("it has a header");

        let context = RecordContext {
            topic: "orders",
            first_sequence: None,
            branch: None,
            uses_log_append_time: false,
        };
        let produced = ProducedBatch::parse(&batch, 100).expect("valid");
        let converted = produced.convert(&context, |_| Ok::<(), BatchError>(()));
        converted.expect("valid").is_some()
    }

    #[test]
    fn a_record_that_only_this_parser_tolerates_is_encoded_again() {
        assert!(is_verbatim(&[14, 0, 0, 0, 1, 2, b'v', 0]));

        assert!(
            !is_verbatim(&[14, 0, 0, 0, 3, 2, b'v', 0]),
            "a key of length -2"
        );
        assert!(
            !is_verbatim(&[14, 0, 0, 2, 1, 2, b'v', 0]),
            "another offset"
        );
        assert!(
            !is_verbatim(&[16, 0, 0, 0, 1, 130, 0, b'v', 0]),
            "a padded length"
        );
        assert!(
            !is_verbatim(&[142, 0, 0, 0, 0, 1, 2, b'v', 0]),
            "a padded record length"
        );
        assert!(
            !is_verbatim(&[16, 0, 0, 0, 1, 2, b'v', 0, 0]),
            "a byte too many"
        );
    }
}
