//! Reads the records in the body of a batch, with no more work than the reader needs.
//!
//! The caller chooses how the topic of a record is represented: as the name, as a number that the caller has assigned
//! to the topic, or as nothing if the topic is filtered out. The caller supplies this value when a record contains the
//! name inline. Later records refer to the name by its ordinal, and are returned with the same value.

use super::body_reader::BodyReader;
use super::{
    BEGINS_PART, BatchDecodeError, HAS_ATTRIBUTES, HAS_SEQUENCE, INLINE_PRODUCER, INLINE_TOPIC,
    NAMES_MAX, ProducerSequence, RecordAttributes,
};

/// A record as it is stored in the body of a batch. The caller chooses the type `T` that represents the topic, such as
/// its name or a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RawRecord<'a, T> {
    /// The time at which the broker accepted the record, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The topic.
    pub topic: T,
    /// The key, unescaped.
    pub key: &'a [u8],
    /// The payload, unescaped.
    pub payload: &'a [u8],
    /// The producer and the sequence; set for records of PRODUCE_ONCE only.
    pub sequence: Option<ProducerSequence<'a>>,
    /// The headers, whether the key or the payload is null, and the producer's timestamp.
    pub attributes: RecordAttributes<'a>,
}

impl<T> RawRecord<'_, T> {
    /// Returns the broker's timestamp, in milliseconds since the Unix epoch (`LogAppendTime` in Kafka).
    #[inline]
    #[must_use]
    pub const fn log_append_time_ms(&self) -> i64 {
        (self.time_us / 1000).cast_signed()
    }

    /// Returns the producer's timestamp, or the broker's if the producer gave none (`CreateTime` in Kafka).
    #[inline]
    #[must_use]
    pub fn create_time_ms(&self) -> i64 {
        self.attributes
            .timestamp_ms()
            .unwrap_or_else(|| self.log_append_time_ms())
    }
}

/// Reads a body's records in order. Stops after the first error.
#[derive(Debug, Clone)]
pub struct RawRecords<'a, T> {
    reader: BodyReader<'a>,
    len: usize,
    first_time_us: u64,
    topics: Vec<T>,
    producers: Vec<&'a str>,
}

impl<'a, T: Copy> RawRecords<'a, T> {
    /// Reads `bytes`, the body of a batch whose first record has time `first_time_us`.
    #[must_use]
    pub fn new(bytes: &'a [u8], first_time_us: u64) -> Self {
        Self {
            reader: BodyReader(bytes),
            len: bytes.len(),
            first_time_us,
            topics: Vec::new(),
            producers: Vec::new(),
        }
    }

    /// Returns the position in the body at which the next record begins.
    #[inline]
    #[must_use]
    pub fn position(&self) -> usize {
        self.len - self.reader.0.len()
    }

    /// Whether the next record begins a new part, a section of the body that can be decoded independently. Returns
    /// false for the first record of the body.
    #[inline]
    #[must_use]
    pub fn begins_part(&self) -> bool {
        self.reader
            .0
            .first()
            .is_some_and(|flags| flags & BEGINS_PART != 0)
    }

    /// Returns the next record. `resolve_topic` converts a topic's name to the caller's representation of the topic. If
    /// `resolve_topic` returns `None`, this function returns an error, as it does for a corrupt record.
    #[inline]
    pub fn next(
        &mut self,
        resolve_topic: impl FnOnce(&'a [u8]) -> Option<T>,
    ) -> Option<Result<RawRecord<'a, T>, BatchDecodeError>> {
        if self.reader.0.is_empty() {
            return None;
        }
        let read = self.read(resolve_topic);
        let position = self.position();
        if read.is_none() {
            self.reader = BodyReader(&[]);
        }
        Some(read.ok_or(BatchDecodeError { position }))
    }

    #[inline]
    fn read(
        &mut self,
        resolve_topic: impl FnOnce(&'a [u8]) -> Option<T>,
    ) -> Option<RawRecord<'a, T>> {
        let flags = self.reader.byte()?;
        if flags & !(INLINE_TOPIC | HAS_SEQUENCE | INLINE_PRODUCER | BEGINS_PART | HAS_ATTRIBUTES)
            != 0
        {
            return None;
        }

        if flags & BEGINS_PART != 0 {
            self.topics.clear();
            self.producers.clear();
        }
        let time_us = self.first_time_us.checked_add(self.reader.varint()?)?;
        let topic = if flags & INLINE_TOPIC == 0 {
            let ordinal = usize::try_from(self.reader.varint()?).ok()?;
            *self.topics.get(ordinal)?
        } else {
            let len = usize::from(self.reader.byte()?);
            let topic = resolve_topic(self.reader.take(len)?)?;
            add_to_dictionary(&mut self.topics, topic);
            topic
        };

        let sequence = if flags & HAS_SEQUENCE == 0 {
            None
        } else {
            Some(self.read_sequence(flags)?)
        };
        let key = self.reader.length_prefixed()?;
        let payload = self.reader.length_prefixed()?;
        let attributes = match flags & HAS_ATTRIBUTES {
            0 => RecordAttributes::NONE,
            _ => RecordAttributes::read(self.reader.length_prefixed()?)?,
        };
        Some(RawRecord {
            time_us,
            topic,
            key,
            payload,
            sequence,
            attributes,
        })
    }

    fn read_sequence(&mut self, flags: u8) -> Option<ProducerSequence<'a>> {
        let producer = if flags & INLINE_PRODUCER == 0 {
            let ordinal = usize::try_from(self.reader.varint()?).ok()?;
            *self.producers.get(ordinal)?
        } else {
            let len = usize::from(self.reader.byte()?);
            let id = std::str::from_utf8(self.reader.take(len)?).ok()?;
            add_to_dictionary(&mut self.producers, id);
            id
        };
        Some(ProducerSequence {
            producer,
            sequence: self.reader.varint()?,
        })
    }
}

fn add_to_dictionary<T>(names: &mut Vec<T>, name: T) {
    if names.len() < NAMES_MAX {
        names.push(name);
    }
}
