//! Converts between Kafka's record batches (magic byte 2) and AKLight's records.
//!
//! Most Kafka records have a null key, so a null key is stored as the empty key, which takes no extra bytes. The
//! headers `EMPTY_KEY` and `NULL_HEADER` mark an empty key and a null header value. Kafka clients never see them.

use std::borrow::Cow;

use aklight_common::limits::{HEADER_NAME_BYTES_MAX, HEADERS_MAX, LINE_BYTES_MAX};
use aklight_common::record::{RawRecord, RecordAttributesBuf, put_varint};

use super::decompress::{decompress, decompress_cost};
use super::wire::Decoder;
use crate::error::{
    CORRUPT_MESSAGE, INVALID_RECORD, KafkaError, MESSAGE_TOO_LARGE, UNSUPPORTED_FOR_MESSAGE_FORMAT,
};

/// The header of a record whose key is empty, but not null.
pub(crate) const EMPTY_KEY: &str = "aklight.empty-key";

/// A Kafka header with a null value is stored as a header with this name. The stored value is the original name.
pub(crate) const NULL_HEADER: &str = "aklight.null";

/// The header that names the topic of a record that is read through a pattern.
pub(crate) const TOPIC_HEADER: &str = "aklight.topic";

/// The size of a batch's header, the position of its magic byte, and the position of the first byte that its checksum
/// covers.
const HEADER_BYTES: usize = 61;
const MAGIC_POSITION: usize = 16;
const CRC_START: usize = 21;

/// Bits of a batch's attributes.
const CODEC_MASK: i16 = 0b111;
const LOG_APPEND_TIME: i16 = 1 << 3;
const TRANSACTION_MASK: i16 = 0b11 << 4;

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

/// A batch that a producer has sent.
#[derive(Debug)]
pub struct ProducedBatch<'a> {
    /// The producer, if it is idempotent.
    pub producer: Option<BatchProducer>,
    /// The number of records, at least 1.
    pub count: u32,
    /// The cost of starting the decompressor, in bytes. The batch counts at least this much towards the size limit.
    pub(crate) decompress_cost: usize,
    records: Cow<'a, [u8]>,
}

/// A record of a batch.
#[derive(Debug)]
pub struct KafkaRecord<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub payload: &'a [u8],
    /// The headers.
    pub attributes: RecordAttributesBuf,
}

fn invalid(text: &str) -> KafkaError {
    KafkaError::new(INVALID_RECORD, text)
}

fn malformed() -> KafkaError {
    invalid("the records of a partition must be one complete batch")
}

impl<'a> ProducedBatch<'a> {
    /// Whether the header of an encoded batch names a compression codec.
    pub(crate) fn is_compressed(bytes: &[u8]) -> bool {
        // The attributes are the first two bytes that the checksum covers, and the codec is in the second.
        bytes.get(CRC_START + 1).is_some_and(|attributes| i16::from(*attributes) & CODEC_MASK != 0)
    }

    /// Checks and decompresses a batch, to at most `bytes_max` bytes.
    ///
    /// # Errors
    /// When the bytes are not one valid batch, or it belongs to a transaction.
    pub fn parse(bytes: &'a [u8], bytes_max: usize) -> Result<Self, KafkaError> {
        if bytes.get(MAGIC_POSITION).is_some_and(|magic| *magic != 2) {
            let text = "these records have the format of Kafka 0.10 or older: set the client's Kafka version to 0.11 or later";
            return Err(KafkaError::new(UNSUPPORTED_FOR_MESSAGE_FORMAT, text));
        }
        let mut r = Decoder { rest: bytes, version: 0 };
        let mut parse_header = || {
            let (_offset, length, _epoch, _magic, crc) =
                (r.i64()?, r.i32()?, r.i32()?, r.i8()?, r.i32()?);
            let (attributes, _last_offset_and_times) = (r.i16()?, r.take(20)?);
            let producer = BatchProducer { id: r.i64()?, epoch: r.i16()?, sequence: r.i32()? };
            let count = u32::try_from(r.i32()?).ok().filter(|count| *count > 0)?;
            (usize::try_from(length) == Ok(bytes.len() - 12))
                .then_some((crc, attributes, producer, count))
        };
        let (crc, attributes, producer, count) = parse_header().ok_or_else(malformed)?;
        if crc32c::crc32c(&bytes[CRC_START..]) != crc.cast_unsigned() {
            return Err(KafkaError::new(CORRUPT_MESSAGE, "the checksum of the batch is wrong"));
        }
        if attributes & TRANSACTION_MASK != 0 {
            return Err(KafkaError::transactions_unsupported());
        }
        let producer = Some(producer).filter(|it| it.id >= 0 && it.sequence >= 0);
        let codec = attributes & CODEC_MASK;
        let records = decompress(codec, r.rest, bytes_max)?;
        Ok(Self { producer, count, decompress_cost: decompress_cost(codec, r.rest), records })
    }

    /// Returns the size of the uncompressed records, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.records.len()
    }

    /// Calls `visit` with each record.
    ///
    /// # Errors
    /// When a record is not valid or too large, or `visit` fails.
    pub fn for_each(
        &self,
        mut visit: impl FnMut(&KafkaRecord<'_>) -> Result<(), KafkaError>,
    ) -> Result<(), KafkaError> {
        let mut r = Decoder { rest: &self.records, version: 0 };
        for _ in 0..self.count {
            let rest = r.var_bytes().flatten().ok_or_else(malformed)?;
            if rest.len() > LINE_BYTES_MAX {
                let text = format!("a record must have at most {LINE_BYTES_MAX} bytes");
                return Err(KafkaError::new(MESSAGE_TOO_LARGE, text));
            }
            visit(&parse_record(Decoder { rest, version: 0 }).ok_or_else(malformed)??)?;
        }
        if r.rest.is_empty() { Ok(()) } else { Err(malformed()) }
    }
}

#[inline]
fn parse_record(mut r: Decoder<'_>) -> Option<Result<KafkaRecord<'_>, KafkaError>> {
    let (_attributes, _timestamp_delta, _offset) = (r.i8()?, r.varint()?, r.varint()?);
    let (key, payload, headers) = (r.var_bytes()?, r.var_bytes()?, r.varint()?);
    let mut attributes = RecordAttributesBuf::default();
    let has_empty_key = key.is_some_and(<[u8]>::is_empty);
    if has_empty_key {
        attributes.push(EMPTY_KEY, b"");
    }
    if headers.saturating_add(has_empty_key.into()) > HEADERS_MAX as i64 {
        return Some(Err(invalid(&format!("a record must have at most {HEADERS_MAX} headers"))));
    }
    for _ in 0..headers {
        let (name, value) = (r.var_bytes()??, r.var_bytes()?);
        let name = std::str::from_utf8(name).ok();
        match (name.filter(|name| (1..=HEADER_NAME_BYTES_MAX).contains(&name.len())), value) {
            (Some(name), Some(value)) => attributes.push(name, value),
            (Some(name), None) => attributes.push(NULL_HEADER, name.as_bytes()),
            (None, _) => {
                let text =
                    format!("a header name must be text of 1 to {HEADER_NAME_BYTES_MAX} bytes");
                return Some(Err(invalid(&text)));
            }
        }
    }
    attributes.set_nulls(false, payload.is_none());
    let (key, payload) = (key.unwrap_or_default(), payload.unwrap_or_default());
    Some(Ok(KafkaRecord { key, payload, attributes }))
}

/// Appends records to a buffer as batches. The timestamps are the broker's (`LogAppendTime`), and Kafka has only one of
/// those for a whole batch. So a new batch begins whenever the millisecond changes.
#[derive(Debug, Default)]
pub struct BatchEncoder {
    /// The idempotent producer to write into each batch's header. Only code that acts as a Kafka client sets it.
    pub producer: Option<BatchProducer>,
    open: Option<OpenBatch>,
    record: Vec<u8>,
}

#[derive(Debug)]
struct OpenBatch {
    position: usize,
    first: u64,
    last: u64,
    time_ms: u64,
    count: u32,
}

#[inline]
fn put_length(out: &mut Vec<u8>, length: usize) {
    put_varint(out, 2 * length as u64);
}

#[inline]
fn put_nullable(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    // In zigzag encoding, 1 stands for the length -1.
    put_varint(out, bytes.map_or(1, |bytes| 2 * bytes.len() as u64));
    out.extend_from_slice(bytes.unwrap_or_default());
}

impl BatchEncoder {
    /// Appends a record. Offsets must increase. If `add_topic_header` is set, the record gets the header
    /// `TOPIC_HEADER`.
    #[inline]
    pub fn push(
        &mut self,
        out: &mut Vec<u8>,
        offset: u64,
        record: &RawRecord<'_, &[u8]>,
        add_topic_header: bool,
    ) {
        let time_ms = record.time_us / 1000;
        let fits =
            |open: &OpenBatch| open.time_ms == time_ms && offset - open.first < i32::MAX as u64;
        if !self.open.as_ref().is_some_and(fits) {
            self.close(out);
        }
        let open = self.open.get_or_insert_with(|| {
            let position = out.len();
            out.resize(position + HEADER_BYTES, 0);
            OpenBatch { position, first: offset, last: offset, time_ms, count: 0 }
        });
        (open.last, open.count) = (offset, open.count + 1);
        let (bytes, attributes) = (&mut self.record, record.attributes);
        bytes.clear();
        bytes.extend_from_slice(&[0, 0]);
        put_varint(bytes, 2 * (offset - open.first));
        let has_key = !record.key.is_empty() || attributes.header(EMPTY_KEY).is_some();
        put_nullable(bytes, has_key.then_some(record.key));
        put_nullable(bytes, (!attributes.has_null_payload()).then_some(record.payload));
        // A stored `TOPIC_HEADER` is dropped if a new one is added. A record can have one if a client read it through a
        // pattern and then wrote it to this topic.
        let is_visible =
            |name: &str| name != EMPTY_KEY && !(add_topic_header && name == TOPIC_HEADER);
        let headers = || attributes.headers().filter(|(name, _)| is_visible(name));
        put_length(bytes, headers().count() + usize::from(add_topic_header));
        for (name, value) in
            headers().chain(add_topic_header.then_some((TOPIC_HEADER, record.topic)))
        {
            let is_null = name == NULL_HEADER && std::str::from_utf8(value).is_ok();
            put_nullable(bytes, Some(if is_null { value } else { name.as_bytes() }));
            put_nullable(bytes, (!is_null).then_some(value));
        }
        put_length(out, bytes.len());
        out.extend_from_slice(bytes);
    }

    /// Completes the last batch.
    pub fn close(&mut self, out: &mut [u8]) {
        let Some(OpenBatch { position, first, last, time_ms, count }) = self.open.take() else {
            return;
        };
        let batch = &mut out[position..];
        let producer = self.producer.unwrap_or(BatchProducer { id: -1, epoch: -1, sequence: -1 });
        let fields: [&[u8]; 13] = [
            &first.to_be_bytes(),
            &(batch.len() as u32 - 12).to_be_bytes(),
            &(-1_i32).to_be_bytes(),
            &[2],
            &[0; 4],
            &LOG_APPEND_TIME.to_be_bytes(),
            &((last - first) as u32).to_be_bytes(),
            &time_ms.to_be_bytes(),
            &time_ms.to_be_bytes(),
            &producer.id.to_be_bytes(),
            &producer.epoch.to_be_bytes(),
            &producer.sequence.to_be_bytes(),
            &count.to_be_bytes(),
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
