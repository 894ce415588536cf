//! Records, and the encoding of a batch of records as bytes.
//!
//! The body of a batch is a sequence of records. The first record of a topic in a batch contains the topic's name.
//! Later records refer to the name by its ordinal, so that each name is written only once. The ids of producers (of
//! PRODUCE_ONCE) are encoded in the same way.
//!
//! A long body consists of parts of about [`PART_BYTES`]. The ordinals start again with the first record of each part,
//! so that a part can be read without the parts before it.
//!
//! ```text
//! record  = flags time-delta topic [producer sequence] key-length key payload-length payload
//!           [attributes-length attributes]
//! flags   = one byte: 1 the topic is inline, 2 has a sequence, 4 the producer is inline,
//!           8 begins a new part, 16 has attributes (see `attributes`)
//! topic   = length-byte name | ordinal        producer = length-byte id | ordinal
//! ```
//!
//! Every number except the length bytes is an unsigned LEB128 varint. A record's time is the batch's first time plus
//! the delta, in microseconds since the Unix epoch. It is when the broker accepted the record. In a partition, each
//! record has a later time than the one before it, unless a wrong clock was corrected.
//!
//! The checksum of the surrounding batch protects the bytes, and names were checked when they were received. So
//! decoding does not check again whether a name is a valid topic. It does check that text is valid UTF-8, and no input
//! can make it panic.

mod attributes;
mod body_reader;
mod raw;

use std::hash::BuildHasher;
use std::ops::Range;

pub use attributes::{RecordAttributes, RecordAttributesBuf};
use bytes::Bytes;
use foldhash::fast::FixedState;
pub use raw::{RawRecord, RawRecords};

use crate::topic::check_topic;
use crate::varint::put_varint;

const INLINE_TOPIC: u8 = 1;
const HAS_SEQUENCE: u8 = 2;
const INLINE_PRODUCER: u8 = 4;
const BEGINS_PART: u8 = 8;
const HAS_ATTRIBUTES: u8 = 16;

/// A large batch is divided into parts that can be decoded separately. Each part except the last has at least this many
/// bytes. Scanning that much costs little more than one disk read. Smaller parts would waste space, because each part
/// repeats the topic names and producer ids that it uses. At this size, the repetition adds at most a tenth, unless the
/// names are very long.
pub const PART_BYTES: usize = 16 << 10;

/// The producer of a record and the record's sequence number. PRODUCE_ONCE uses them to detect duplicates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerSequence<'a> {
    /// The producer's id.
    pub producer: &'a str,
    /// The record's sequence number, starting at 1.
    pub sequence: u64,
}

/// A record as a producer sends it and a batch stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    /// The time at which the broker accepted the record, in microseconds since the Unix epoch. It is 0 in a record that
    /// is not stored yet.
    pub time_us: u64,
    /// A validated topic name.
    pub topic: &'a str,
    /// The key, unescaped; empty when there is none.
    pub key: &'a [u8],
    /// The payload, unescaped.
    pub payload: &'a [u8],
    /// The producer and the sequence number, only for records of PRODUCE_ONCE.
    pub sequence: Option<ProducerSequence<'a>>,
    /// The headers, whether the key or the payload is null, and the producer's timestamp.
    pub attributes: RecordAttributes<'a>,
}

impl<'a> Record<'a> {
    /// Creates a record that has only a topic, a key and a payload, and no time yet.
    #[must_use]
    pub const fn new(topic: &'a str, key: &'a [u8], payload: &'a [u8]) -> Self {
        Self {
            time_us: 0,
            topic,
            key,
            payload,
            sequence: None,
            attributes: RecordAttributes::NONE,
        }
    }
}

/// The error for the body of a batch that cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the body of a batch is truncated or invalid at byte {position}")]
pub struct BatchDecodeError {
    /// The position of the error in the body, in bytes.
    pub position: usize,
}

/// Builds the body of a batch.
#[derive(Debug, Default)]
pub struct RecordBatchBuilder {
    bytes: Vec<u8>,
    topics: NameDictionary,
    producers: NameDictionary,
    // The position in `bytes` at which the last part begins. A long body is split into independently decodable parts.
    part_start: usize,
    records: u32,
    first_time_us: u64,
    last_time_us: u64,
}

/// The maximum number of names in the dictionary of one part, for topics and for producer ids. Further names are
/// written inline each time.
const NAMES_MAX: usize = 64;

impl RecordBatchBuilder {
    /// An empty body.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a record. Times in a body never decrease, so a record with an earlier time than the previous
    /// record is stored with the time of the previous record.
    #[inline]
    pub fn push(&mut self, record: &Record<'_>) {
        let Record {
            time_us,
            topic,
            key,
            payload,
            sequence,
            attributes,
        } = *record;
        let topic = topic.as_bytes();
        self.push_raw(&RawRecord {
            time_us,
            topic,
            key,
            payload,
            sequence,
            attributes,
        });
    }

    /// Adds a record from the body of another batch. Its topic was checked when the record was received.
    pub fn push_raw(&mut self, record: &RawRecord<'_, &[u8]>) {
        debug_assert!(
            check_topic(record.topic).is_ok(),
            "{}",
            record.topic.escape_ascii()
        );
        if self.records == 0 {
            self.first_time_us = record.time_us;
            self.last_time_us = record.time_us;
        }
        self.last_time_us = self.last_time_us.max(record.time_us);

        let mut flags = 0;
        if self.bytes.len() - self.part_start >= PART_BYTES {
            self.part_start = self.bytes.len();
            self.topics.clear();
            self.producers.clear();
            flags |= BEGINS_PART;
        }

        let topic = self.topics.find(&self.bytes, record.topic);
        if let NameLookup::New(_) = topic {
            flags |= INLINE_TOPIC;
        }
        let sequence = record.sequence.map(|sequence| {
            let producer = self
                .producers
                .find(&self.bytes, sequence.producer.as_bytes());
            (sequence, producer)
        });
        if let Some((_, producer)) = &sequence {
            flags |= HAS_SEQUENCE;
            if let NameLookup::New(_) = producer {
                flags |= INLINE_PRODUCER;
            }
        }

        let attributes = record.attributes.bytes();
        if !attributes.is_empty() {
            flags |= HAS_ATTRIBUTES;
        }

        self.bytes.push(flags);
        put_varint(&mut self.bytes, self.last_time_us - self.first_time_us);
        self.topics.put(&mut self.bytes, topic, record.topic);
        if let Some((sequence, producer)) = sequence {
            self.producers
                .put(&mut self.bytes, producer, sequence.producer.as_bytes());
            put_varint(&mut self.bytes, sequence.sequence);
        }

        put_varint(&mut self.bytes, record.key.len() as u64);
        self.bytes.extend_from_slice(record.key);
        put_varint(&mut self.bytes, record.payload.len() as u64);
        self.bytes.extend_from_slice(record.payload);
        if !attributes.is_empty() {
            put_varint(&mut self.bytes, attributes.len() as u64);
            self.bytes.extend_from_slice(attributes);
        }
        self.records += 1;
    }

    /// Reserves space for at least `bytes` more bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Returns the size of the body so far, in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the number of records so far.
    #[must_use]
    pub fn records(&self) -> u32 {
        self.records
    }

    /// Whether no record was added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// The finished body.
    #[must_use]
    pub fn finish(mut self) -> RecordBatch {
        // Release a large unused capacity. A body may be kept for a long time, and memory accounting counts only its
        // length, not its capacity.
        if self.bytes.capacity() / 4 > self.bytes.len() / 3 {
            self.bytes.shrink_to_fit();
        }
        RecordBatch {
            records: self.records,
            first_time_us: self.first_time_us,
            last_time_us: self.last_time_us,
            bytes: Bytes::from(self.bytes),
            compressed: None,
        }
    }
}

/// The body of a batch, with the values that the batch's header needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordBatch {
    /// The number of records. It is 0 if the body holds something else, such as a command.
    pub records: u32,
    /// Time of the first record, microseconds since the Unix epoch.
    pub first_time_us: u64,
    /// Time of the last record, microseconds since the Unix epoch.
    pub last_time_us: u64,
    /// The encoded records, or other content such as a command.
    pub bytes: Bytes,
    /// The same records in the format of `aklight_compression`. If it is set, this form is stored and replicated.
    pub compressed: Option<Bytes>,
}

impl RecordBatch {
    /// Creates a body without records, for other content such as a command.
    pub fn opaque(bytes: impl Into<Bytes>) -> Self {
        Self {
            bytes: bytes.into(),
            ..Self::default()
        }
    }

    /// Returns the bytes that are stored and replicated.
    #[must_use]
    pub fn stored_bytes(&self) -> &Bytes {
        self.compressed.as_ref().unwrap_or(&self.bytes)
    }

    /// The records in order.
    #[must_use]
    pub fn records(&self) -> Records<'_> {
        Records::new(&self.bytes, self.first_time_us)
    }

    /// Returns the raw records in order.
    #[must_use]
    pub fn raw_records<T: Copy>(&self) -> RawRecords<'_, T> {
        RawRecords::new(&self.bytes, self.first_time_us)
    }
}

/// Reads the records of a body, in order. Stops after the first error.
#[derive(Debug, Clone)]
pub struct Records<'a> {
    /// The raw records. The topic of a record is `None` if the filter rejects it.
    raw: RawRecords<'a, Option<&'a str>>,
}

impl<'a> Records<'a> {
    /// Reads `bytes`, the body of a batch whose first record has time `first_time_us`.
    #[must_use]
    pub fn new(bytes: &'a [u8], first_time_us: u64) -> Self {
        Self {
            raw: RawRecords::new(bytes, first_time_us),
        }
    }

    /// Returns the next record, or `Some(Ok(None))` if `filter` rejects its topic. The names of rejected topics are not
    /// checked for valid UTF-8. In a batch with many topics, that check would be most of the work.
    pub fn next_matching(
        &mut self,
        filter: impl Fn(&[u8]) -> bool,
    ) -> Option<Result<Option<Record<'a>>, BatchDecodeError>> {
        let text = |name| std::str::from_utf8(name).ok();
        let read = self.raw.next(|name| {
            if filter(name) {
                text(name).map(Some)
            } else {
                Some(None)
            }
        })?;
        Some(read.map(|raw| {
            raw.topic.map(|topic| Record {
                time_us: raw.time_us,
                topic,
                key: raw.key,
                payload: raw.payload,
                sequence: raw.sequence,
                attributes: raw.attributes,
            })
        }))
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, BatchDecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(record) = self.next_matching(|_| true)?.transpose() {
                return Some(record);
            }
        }
    }
}

/// The dictionary of the names (topics or producer ids) that are inline in the current part of a body. Later records
/// refer to a name by its index in the dictionary (its ordinal).
#[derive(Debug, Default)]
struct NameDictionary {
    // The position of each name in the body, so that names are not copied.
    spans: Vec<Range<usize>>,
    // A hash table with linear probing. It is used only when there are too many names to compare them one by one.
    table: Vec<DictionarySlot>,
}

/// A hash table entry for a name (a topic or a producer id) that the batch already contains. `tag` is one byte of the
/// name's hash, which is enough to distinguish nearly all names. `ordinal` is the name's index in
/// `NameDictionary::spans` plus one, or 0 if the entry is free.
#[derive(Debug, Clone, Copy, Default)]
struct DictionarySlot {
    tag: u8,
    ordinal: u8,
}

/// The result of looking up a topic or a producer id among the names already written to the batch.
#[derive(Debug, Clone, Copy)]
enum NameLookup {
    /// The name is in the dictionary. Holds its ordinal.
    Found(usize),
    /// The name was not written before. Holds the name's hash if the search computed it.
    New(Option<u64>),
}

/// Up to this many topic names or producer ids are searched linearly. With more, a hash table is used.
const LINEAR_SEARCH_MAX: usize = 8;

/// The number of slots in the hash table of names. The table is at most half full, which keeps searches short.
const TABLE_SLOTS: usize = 2 * NAMES_MAX;

impl NameDictionary {
    fn clear(&mut self) {
        self.spans.clear();
        self.table.clear();
    }

    #[inline]
    fn find(&self, bytes: &[u8], name: &[u8]) -> NameLookup {
        let is_match = |span: &Range<usize>| &bytes[span.clone()] == name;
        if self.table.is_empty() {
            return self
                .spans
                .iter()
                .rposition(is_match)
                .map_or(NameLookup::New(None), NameLookup::Found);
        }

        let hash = hash(name);
        let mut index = first_slot(hash);
        loop {
            let DictionarySlot { tag, ordinal } = self.table[index];
            let Some(ordinal) = usize::from(ordinal).checked_sub(1) else {
                return NameLookup::New(Some(hash));
            };
            if tag == tag_of(hash) && is_match(&self.spans[ordinal]) {
                return NameLookup::Found(ordinal);
            }
            // The loop always ends, because at least half of the hash table's entries are free.
            index = (index + 1) % TABLE_SLOTS;
        }
    }

    /// Writes a topic name or a producer id: as its ordinal if it is in the dictionary, and otherwise inline.
    fn put(&mut self, bytes: &mut Vec<u8>, lookup: NameLookup, name: &[u8]) {
        let hash = match lookup {
            NameLookup::Found(ordinal) => return put_varint(bytes, ordinal as u64),
            NameLookup::New(hash) => hash,
        };

        // Topics and ids have at most 255 bytes. This was checked when they were received.
        bytes.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
        let start = bytes.len();
        bytes.extend_from_slice(name);
        if self.spans.len() == NAMES_MAX {
            return;
        }

        self.spans.push(start..bytes.len());
        match hash {
            Some(hash) => self.insert(hash, self.spans.len() - 1),
            None if self.spans.len() > LINEAR_SEARCH_MAX => {
                self.table.resize(TABLE_SLOTS, DictionarySlot::default());
                for ordinal in 0..self.spans.len() {
                    let span = self.spans[ordinal].clone();
                    self.insert(self::hash(&bytes[span]), ordinal);
                }
            }
            None => {}
        }
    }

    fn insert(&mut self, hash: u64, ordinal: usize) {
        let mut index = first_slot(hash);
        while self.table[index].ordinal > 0 {
            index = (index + 1) % TABLE_SLOTS;
        }
        self.table[index] = DictionarySlot {
            tag: tag_of(hash),
            ordinal: ordinal as u8 + 1,
        };
    }
}

fn hash(name: &[u8]) -> u64 {
    FixedState::default().hash_one(name)
}

/// Returns the index in the hash table at which probing begins.
const fn first_slot(hash: u64) -> usize {
    hash as usize % TABLE_SLOTS
}

const fn tag_of(hash: u64) -> u8 {
    (hash >> 56) as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record<'a>(topic: &'a str, payload: &'a [u8], time_us: u64) -> Record<'a> {
        Record {
            time_us,
            ..Record::new(topic, b"k", payload)
        }
    }

    #[test]
    fn a_topic_name_is_written_once_per_batch() {
        let mut builder = RecordBatchBuilder::new();
        builder.push(&record("metrics/docker/web/cpu", b"1", 100));
        let first = builder.len();
        builder.push(&record("metrics/docker/web/cpu", b"2", 105));

        // The second record takes one byte for each of: flags, time difference, reference to the topic, key length,
        // key, payload length, payload.
        assert_eq!(builder.len() - first, 7);
        let body = builder.finish();
        let read: Vec<_> = body.records().map(|r| r.expect("decodes")).collect();
        assert_eq!(read[1], record("metrics/docker/web/cpu", b"2", 105));
        assert_eq!(
            (body.records, body.first_time_us, body.last_time_us),
            (2, 100, 105)
        );
    }

    #[test]
    fn each_dictionary_name_is_written_once() {
        for names in [LINEAR_SEARCH_MAX, LINEAR_SEARCH_MAX + 1, NAMES_MAX] {
            let mut builder = RecordBatchBuilder::new();
            let mut lens = Vec::new();
            for n in (0..names).chain((0..names).rev()) {
                let before = builder.len();
                builder.push(&record(&format!("metrics/docker/web{n}/cpu"), b"1", 7));
                lens.push(builder.len() - before);
            }

            assert!(
                lens[..names].iter().all(|len| *len > 20),
                "{names}: {lens:?}"
            );
            assert!(
                lens[names..].iter().all(|len| *len == 7),
                "{names}: {lens:?}"
            );
        }
    }

    #[test]
    fn names_that_overflow_the_dictionary_still_decode() {
        let names: Vec<_> = (0..200).map(|n| format!("t/{n}")).collect();
        let mut builder = RecordBatchBuilder::new();
        for round in 0..2 {
            for name in &names {
                builder.push(&record(name, b"x", 7 + round));
            }
        }
        let body = builder.finish();
        let topics: Vec<_> = body.records().map(|r| r.expect("decodes").topic).collect();
        assert_eq!(topics.len(), 400);
        assert!(topics.iter().zip(names.iter().cycle()).all(|(a, b)| a == b));
    }

    #[test]
    fn filtered_records_are_skipped_but_keep_their_position() {
        let mut builder = RecordBatchBuilder::new();
        // The test deliberately uses more topic names than the batch's dictionary holds. This covers both ways to write
        // a name: as its ordinal, and inline.
        for n in 0..400_u64 {
            builder.push(&Record {
                sequence: Some(ProducerSequence {
                    producer: "p",
                    sequence: n,
                }),
                ..record(&format!("t/{}", n % 100), b"x", n)
            });
        }

        let body = builder.finish();
        let filter = |name: &[u8]| name.ends_with(b"7");
        let mut records = body.records();
        let read: Vec<_> = std::iter::from_fn(|| records.next_matching(filter)).collect();
        let all: Vec<_> = body
            .records()
            .map(|record| record.expect("decodes"))
            .collect();
        let expect = all
            .iter()
            .map(|r| Ok(Some(*r).filter(|r| filter(r.topic.as_bytes()))));
        assert_eq!((read.len(), read), (400, expect.collect()));
    }

    #[test]
    fn each_part_decodes_independently() {
        // The test covers both cases: 3 topic names fit into the batch's dictionary, and 200 names overflow it.
        for names in [3, 200] {
            let mut builder = RecordBatchBuilder::new();
            for n in 0..1_000_u64 {
                let producer = ["p", "q"][n as usize / 3 % 2];
                builder.push(&Record {
                    sequence: Some(ProducerSequence {
                        producer,
                        sequence: n,
                    }),
                    ..record(&format!("t/{}", n % names), &[b'x'; 70], n)
                });
            }

            let body = builder.finish();
            let mut all: RawRecords<'_, &[u8]> = RawRecords::new(&body.bytes, 0);
            let mut starts = Vec::new();
            let mut records = Vec::new();
            loop {
                if all.begins_part() {
                    starts.push((all.position(), records.len()));
                }
                let Some(record) = all.next(Some) else { break };
                records.push(record.expect("decodes"));
            }

            assert!((4..8).contains(&starts.len()), "{starts:?}");
            for (position, before) in starts {
                let mut part: RawRecords<'_, &[u8]> = RawRecords::new(&body.bytes[position..], 0);
                for expect in &records[before..] {
                    assert_eq!(part.next(Some), Some(Ok(*expect)));
                }
                assert_eq!(part.next(Some), None);
            }
        }
    }

    #[test]
    fn a_truncated_body_is_an_error_and_not_a_panic() {
        let mut builder = RecordBatchBuilder::new();
        builder.push(&Record {
            sequence: Some(ProducerSequence {
                producer: "p",
                sequence: 9,
            }),
            ..record("a/b", b"payload", 1)
        });

        let body = builder.finish();
        for len in 1..body.bytes.len() {
            let read: Vec<_> = Records::new(&body.bytes[..len], 1).collect();
            assert!(
                read.len() == 1 && read[0].is_err(),
                "truncated to {len} bytes"
            );
        }
    }
}
