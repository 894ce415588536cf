//! Encodes AKLight's records as Kafka's record batches (magic byte 2). `aklight_compression::kafka` reads them.

use aklight_common::record::RawRecord;
use aklight_common::varint::put_varint;
use aklight_compression::kafka::{
    BatchHeader, CONTROL, EMPTY_KEY, HEADER_BYTES, LOG_APPEND_TIME, NULL_HEADER, TRANSACTIONAL,
};
pub use aklight_compression::kafka::{BatchProducer, NO_TIMESTAMP, ProducedBatch};

/// The header that names the topic of a record that is read through a pattern.
pub(crate) const TOPIC_HEADER: &str = "aklight.topic";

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

    let start = out.len();
    out.resize(start + HEADER_BYTES, 0);
    let mut attributes = 0;
    if is_control {
        attributes = TRANSACTIONAL | CONTROL;
        // The attributes, and the deltas of the timestamp and the offset.
        let mut record = vec![0; 3];
        put_nullable(&mut record, Some(&KEY));
        put_nullable(&mut record, Some(&VALUE));
        put_length(&mut record, 0);
        put_nullable(out, Some(&record));
    }

    let header = BatchHeader {
        base_offset: offset,
        attributes,
        last_offset_delta: 0,
        base_time_ms: NO_TIMESTAMP,
        time_ms_max: NO_TIMESTAMP,
        producer: BatchProducer::NONE,
        count: is_control.into(),
    };
    header.write(&mut out[start..]);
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

    /// Appends a batch that is stored in Kafka's format. Its checksum does not cover the base offset.
    pub(crate) fn push_stored(&mut self, out: &mut Vec<u8>, base_offset: u64, batch: &[u8]) {
        self.close(out);
        out.extend_from_slice(&base_offset.to_be_bytes());
        out.extend_from_slice(batch.get(size_of::<u64>()..).unwrap_or_default());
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

        let header = BatchHeader {
            base_offset: first,
            attributes,
            last_offset_delta: (last - first) as u32,
            base_time_ms,
            time_ms_max,
            producer: self.producer.unwrap_or(BatchProducer::NONE),
            count,
        };
        header.write(&mut out[position..]);
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::record::RecordAttributes;
    use aklight_compression::kafka::BatchError;

    use super::*;
    use crate::codec::wire::Decoder;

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
            assert_eq!(visited, Ok::<_, BatchError>(()));

            let header = BatchHeader::parse(batch).expect("valid");
            batches.push((
                header.attributes == LOG_APPEND_TIME,
                header.time_ms_max,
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
