//! Converts between Kafka's record batches (magic byte 2) and AKLight's records.
//!
//! Most Kafka records have a null key, so a null key is stored as the empty key, which takes no extra bytes. The
//! headers `EMPTY_KEY` and `NULL_HEADER` mark an empty key and a null header value. Kafka clients never see them.

use std::borrow::Cow;

use aklight_common::limits::{HEADER_NAME_BYTES_MAX, HEADERS_MAX, LINE_BYTES_MAX};
use aklight_common::record::{RawRecord, RecordAttributes, RecordAttributesBuf};
use aklight_common::varint::put_varint;
use aklight_store::ProducerEpoch;

use super::decompress::{decompress, decompress_cost};
use super::wire::{Decoder, Encoder};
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

/// The position of the producer id, which the epoch follows.
const PRODUCER_POSITION: usize = 43;

/// Bits of a batch's attributes.
const CODEC_MASK: i16 = 0b111;
const LOG_APPEND_TIME: i16 = 1 << 3;
const TRANSACTIONAL: i16 = 1 << 4;
const CONTROL: i16 = 1 << 5;

/// The value that stands for the absence of a timestamp.
pub(crate) const NO_TIMESTAMP: i64 = -1;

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
    base_time_ms: i64,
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
}

/// The fields of a batch's header that the broker uses.
struct BatchHeader {
    crc: i32,
    attributes: i16,
    base_time_ms: i64,
    producer: BatchProducer,
    count: u32,
}

impl BatchHeader {
    /// Reads the header of a batch. Returns `None` unless `r` holds exactly one batch, which has records.
    fn parse(r: &mut Decoder<'_>) -> Option<Self> {
        let _offset = r.i64()?;
        let length = r.i32()?;
        if usize::try_from(length) != Ok(r.rest.len()) {
            return None;
        }

        let _epoch = r.i32()?;
        let _magic = r.i8()?;
        let crc = r.i32()?;
        let attributes = r.i16()?;
        let _last_offset = r.i32()?;
        let base_time_ms = r.i64()?;
        let _time_ms_max = r.i64()?;
        let producer = BatchProducer {
            id: r.i64()?,
            epoch: r.i16()?,
            sequence: r.i32()?,
        };
        let count = u32::try_from(r.i32()?).ok().filter(|count| *count > 0)?;
        Some(Self {
            crc,
            attributes,
            base_time_ms,
            producer,
            count,
        })
    }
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
        bytes
            .get(CRC_START + 1)
            .is_some_and(|attributes| i16::from(*attributes) & CODEC_MASK != 0)
    }

    /// Returns the producer in the header of an encoded batch, if the batch belongs to a transaction.
    pub(crate) fn transactional_producer(bytes: &[u8]) -> Option<ProducerEpoch> {
        let attributes = Decoder::new(bytes.get(CRC_START..)?).i16()?;
        let mut r = Decoder::new(bytes.get(PRODUCER_POSITION..)?);
        if bytes[MAGIC_POSITION] != 2 || attributes & TRANSACTIONAL == 0 {
            return None;
        }
        Some(ProducerEpoch {
            id: r.i64()?,
            epoch: r.i16()?,
        })
    }

    /// Checks and decompresses a batch, to at most `bytes_max` bytes.
    ///
    /// # Errors
    /// When the bytes are not one valid batch of a producer.
    pub fn parse(bytes: &'a [u8], bytes_max: usize) -> Result<Self, KafkaError> {
        if bytes.get(MAGIC_POSITION).is_some_and(|magic| *magic != 2) {
            let text = "these records have the format of Kafka 0.10 or older: set the client's Kafka version to 0.11 or later";
            return Err(KafkaError::new(UNSUPPORTED_FOR_MESSAGE_FORMAT, text));
        }

        let mut r = Decoder::new(bytes);
        let BatchHeader {
            crc,
            attributes,
            base_time_ms,
            producer,
            count,
        } = BatchHeader::parse(&mut r).ok_or_else(malformed)?;
        if crc32c::crc32c(&bytes[CRC_START..]) != crc.cast_unsigned() {
            return Err(KafkaError::new(
                CORRUPT_MESSAGE,
                "the checksum of the batch is wrong",
            ));
        }
        if attributes & CONTROL != 0 {
            return Err(invalid("a producer cannot send a control batch"));
        }
        let producer = (producer.id >= 0 && producer.sequence >= 0).then_some(producer);
        if attributes & TRANSACTIONAL != 0 && producer.is_none() {
            return Err(invalid(
                "the batch of a transaction must have a producer id and a sequence number",
            ));
        }

        let codec = attributes & CODEC_MASK;
        let records = decompress(codec, r.rest, bytes_max)?;
        let decompress_cost = decompress_cost(codec, r.rest);
        Ok(Self {
            producer,
            count,
            decompress_cost,
            base_time_ms,
            records,
        })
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
        let mut r = Decoder::new(&self.records);
        let mut attributes = RecordAttributesBuf::default();
        for _ in 0..self.count {
            let rest = r.var_bytes().flatten().ok_or_else(malformed)?;
            if rest.len() > LINE_BYTES_MAX {
                let text = format!("a record must have at most {LINE_BYTES_MAX} bytes");
                return Err(KafkaError::new(MESSAGE_TOO_LARGE, text));
            }
            let record = Decoder::new(rest);
            let record = parse_record(record, self.base_time_ms, &mut attributes);
            visit(&record.ok_or_else(malformed)??)?;
        }

        if r.rest.is_empty() {
            Ok(())
        } else {
            Err(malformed())
        }
    }
}

#[inline]
fn parse_record<'a>(
    mut r: Decoder<'a>,
    base_time_ms: i64,
    attributes: &'a mut RecordAttributesBuf,
) -> Option<Result<KafkaRecord<'a>, KafkaError>> {
    let _attributes = r.i8()?;
    let delta_ms = r.varint()?;
    let _offset = r.varint()?;
    let key = r.var_bytes()?;
    let payload = r.var_bytes()?;
    let headers = r.varint()?;
    attributes.clear();

    let has_empty_key = key.is_some_and(<[u8]>::is_empty);
    if has_empty_key {
        attributes.push(EMPTY_KEY, b"");
    }
    if headers.saturating_add(has_empty_key.into()) > HEADERS_MAX as i64 {
        return Some(Err(invalid(&format!(
            "a record must have at most {HEADERS_MAX} headers"
        ))));
    }

    for _ in 0..headers {
        let name = r.var_bytes()??;
        let value = r.var_bytes()?;
        let name = std::str::from_utf8(name)
            .ok()
            .filter(|name| (1..=HEADER_NAME_BYTES_MAX).contains(&name.len()));
        match (name, value) {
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
    // A client's subtraction of the base timestamp wraps around in the same way.
    let time_ms = base_time_ms.wrapping_add(delta_ms);
    let timestamp_ms = (time_ms != NO_TIMESTAMP).then_some(time_ms);
    let payload = payload.unwrap_or_default();
    let attributes = attributes.get();
    Some(Ok(KafkaRecord {
        key,
        payload,
        attributes,
        timestamp_ms,
    }))
}

/// Appends records to a buffer as batches.
#[derive(Debug, Default)]
pub struct BatchEncoder {
    /// Whether the timestamps are the broker's (`LogAppendTime`) instead of the producers' (`CreateTime`). Kafka has
    /// only one of the former for a whole batch, so a new batch then begins whenever the millisecond changes.
    uses_log_append_time: bool,
    /// The idempotent producer to write into each batch's header. Only code that acts as a Kafka client sets it.
    pub producer: Option<BatchProducer>,
    /// Whether the batches belong to a transaction of that producer.
    pub is_transactional: bool,
    open: Option<OpenBatch>,
    record: Vec<u8>,
}

#[derive(Debug)]
struct OpenBatch {
    position: usize,
    first: u64,
    last: u64,
    base_time_ms: i64,
    time_ms_max: i64,
    is_log_append_time: bool,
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

/// Appends a batch without data, which moves a client's position beyond `offset`. librdkafka reports and commits that
/// position only after a control batch. Some other clients would deliver one, so it is only for topics with
/// transactions.
pub(crate) fn put_gap_batch(out: &mut Vec<u8>, offset: u64, is_control: bool) {
    // Version 0 of a COMMIT marker, for which clients do not consult their list of aborted transactions.
    const KEY: [u8; 4] = [0, 0, 0, 1];
    const VALUE: [u8; 6] = [0; 6];

    let mut header = Encoder::new(0);
    let mut body = Encoder::new(0);
    let attributes = if is_control {
        TRANSACTIONAL | CONTROL
    } else {
        0
    };
    // The attributes and the last offset delta, no timestamps, no producer, and the number of records.
    body.i16(attributes).i32(0).i64(-1).i64(-1);
    body.i64(-1).i16(-1).i32(-1).count(is_control.into());

    if is_control {
        // The attributes, and the deltas of the timestamp and the offset.
        let mut record = vec![0; 3];
        put_nullable(&mut record, Some(&KEY));
        put_nullable(&mut record, Some(&VALUE));
        put_length(&mut record, 0);
        put_nullable(&mut body.bytes, Some(&record));
    }

    let body = &body.bytes[4..];
    // The length includes the three fields after it: the leader epoch, the magic byte and the checksum.
    header.i64(offset.cast_signed()).count(9 + body.len());
    header.i32(-1).i8(2).i32(crc32c::crc32c(body).cast_signed());
    out.extend_from_slice(&header.bytes[4..]);
    out.extend_from_slice(body);
}

impl BatchEncoder {
    /// Creates an encoder for a topic with this type of timestamps.
    pub(crate) fn new(uses_log_append_time: bool) -> Self {
        Self {
            uses_log_append_time,
            ..Self::default()
        }
    }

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
        // A record has a timestamp of its producer only if the topic used `CreateTime` when it was stored.
        let is_log_append_time =
            self.uses_log_append_time && record.attributes.timestamp_ms().is_none();
        let time_ms = record.create_time_ms();

        // A delta is limited to 32 bits, so that no client overflows when it converts the delta to a smaller unit.
        let delta_ms_max = if is_log_append_time {
            0
        } else {
            i32::MAX as u64
        };
        let fits = |open: &OpenBatch| {
            open.is_log_append_time == is_log_append_time
                && time_ms.abs_diff(open.base_time_ms) <= delta_ms_max
                && offset - open.first < i32::MAX as u64
        };
        if !self.open.as_ref().is_some_and(fits) {
            self.close(out);
        }

        let open = self.open.get_or_insert_with(|| {
            let position = out.len();
            out.resize(position + HEADER_BYTES, 0);
            OpenBatch {
                position,
                first: offset,
                last: offset,
                base_time_ms: time_ms,
                time_ms_max: time_ms,
                count: 0,
                is_log_append_time,
            }
        });
        open.last = offset;
        open.count += 1;
        open.time_ms_max = open.time_ms_max.max(time_ms);

        let bytes = &mut self.record;
        let attributes = record.attributes;
        bytes.clear();
        bytes.push(0);
        let delta_ms = time_ms - open.base_time_ms;
        put_varint(bytes, ((delta_ms << 1) ^ (delta_ms >> 63)).cast_unsigned());
        put_varint(bytes, 2 * (offset - open.first));

        let has_key = !record.key.is_empty() || attributes.header(EMPTY_KEY).is_some();
        put_nullable(bytes, has_key.then_some(record.key));
        put_nullable(
            bytes,
            (!attributes.has_null_payload()).then_some(record.payload),
        );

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
        let Some(open) = self.open.take() else { return };
        let OpenBatch {
            position,
            first,
            last,
            base_time_ms,
            time_ms_max,
            count,
            ..
        } = open;

        let mut attributes = 0;
        if open.is_log_append_time {
            attributes |= LOG_APPEND_TIME;
        }
        if self.is_transactional {
            attributes |= TRANSACTIONAL;
        }

        let batch = &mut out[position..];
        let producer = self.producer.unwrap_or(BatchProducer {
            id: -1,
            epoch: -1,
            sequence: -1,
        });
        let fields: [&[u8]; 13] = [
            &first.to_be_bytes(),
            &(batch.len() as u32 - 12).to_be_bytes(),
            &(-1_i32).to_be_bytes(),
            &[2],
            &[0; 4],
            &attributes.to_be_bytes(),
            &((last - first) as u32).to_be_bytes(),
            &base_time_ms.to_be_bytes(),
            &time_ms_max.to_be_bytes(),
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a batch has `LogAppendTime`, its highest timestamp, and the timestamp of each record.
    type BatchTimes = (bool, i64, Vec<Option<i64>>);

    /// Encodes records that the broker has received a millisecond apart, and decodes them again.
    fn round_trip(uses_log_append_time: bool, times: &[Option<i64>]) -> Vec<BatchTimes> {
        let mut encoder = BatchEncoder::new(uses_log_append_time);
        let mut bytes = Vec::new();
        let mut buffer = Vec::new();
        for (offset, time_ms) in (0_u64..).zip(times) {
            let attributes = match time_ms {
                Some(time_ms) => RecordAttributes::NONE.with_timestamp(*time_ms, &mut buffer),
                None => RecordAttributes::NONE,
            };
            let time_us = 1000 * offset;
            let topic = &b"t"[..];
            let record = RawRecord {
                time_us,
                topic,
                key: b"",
                payload: b"",
                sequence: None,
                attributes,
            };
            encoder.push(&mut bytes, offset, &record, false);
        }

        encoder.close(&mut bytes);
        let mut rest = &bytes[..];
        let mut batches = Vec::new();
        while !rest.is_empty() {
            let field = |position: usize| Decoder::new(&rest[position..]);
            let (batch, later) = rest.split_at(12 + field(8).i32().expect("a length") as usize);
            let mut times = Vec::new();
            let parsed = ProducedBatch::parse(batch, 0).expect("valid");
            let visited = parsed.for_each(|record| {
                times.push(record.timestamp_ms);
                Ok(())
            });
            assert_eq!(visited, Ok(()));

            let is_log_append_time = field(CRC_START).i16() == Some(LOG_APPEND_TIME);
            batches.push((
                is_log_append_time,
                field(35).i64().expect("a timestamp"),
                times,
            ));
            rest = later;
        }
        batches
    }

    #[test]
    fn one_batch_holds_timestamps_in_any_order() {
        let batches = round_trip(false, &[Some(500), Some(9000), None, Some(-7), Some(-1)]);
        assert_eq!(
            batches,
            [(
                false,
                9000,
                vec![Some(500), Some(9000), Some(2), Some(-7), None]
            )]
        );
    }

    #[test]
    fn extreme_timestamps_begin_new_batches() {
        let times = [i64::MAX, i64::MIN, 0, i64::MAX];
        let expected = times.map(|time_ms| (false, time_ms, vec![Some(time_ms)]));
        assert_eq!(round_trip(false, &times.map(Some)), expected);
    }

    #[test]
    fn log_append_time_does_not_change_the_timestamps_of_earlier_records() {
        let batches = round_trip(true, &[Some(500), None, None]);
        let later = [1, 2].map(|time_ms| (true, time_ms, vec![Some(time_ms)]));
        assert_eq!(batches[0], (false, 500, vec![Some(500)]));
        assert_eq!(batches[1..], later);
    }
}
