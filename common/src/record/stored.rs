//! Reads the records in the body of a batch, with no more work than the reader needs.
//!
//! The caller chooses how the topic of a record is represented: as the name, as a number that the caller
//! has assigned to the topic, or as nothing if the topic is not wanted. The caller supplies this value
//! when a record contains the name in full. Later records refer to the name by its ordinal, and are
//! returned with the same value.

use super::rest::Rest;
use super::{
    BEGINS_PART, BodyError, Extras, HAS_EXTRAS, HAS_SEQUENCE, NAMES_MAX, Once, SPELLS_PRODUCER,
    SPELLS_TOPIC,
};

/// A record as it is stored in the body of a batch. The caller chooses the type `T` that represents the topic, such as
/// its name or a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stored<'a, T> {
    /// The time at which the broker accepted the record, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The topic.
    pub topic: T,
    /// The key, unescaped.
    pub key: &'a [u8],
    /// The payload, unescaped.
    pub payload: &'a [u8],
    /// The producer and the sequence; set for records of PRODUCE_ONCE only.
    pub once: Option<Once<'a>>,
    /// The headers, and whether the key or the payload is null.
    pub extras: Extras<'a>,
}

/// Reads a body's records in order. Stops after the first error.
#[derive(Debug, Clone)]
pub struct StoredRecords<'a, T> {
    rest: Rest<'a>,
    len: usize,
    first_time_us: u64,
    topics: Vec<T>,
    producers: Vec<&'a str>,
}

impl<'a, T: Copy> StoredRecords<'a, T> {
    /// Reads `bytes`, the body of a batch whose first record has time `first_time_us`.
    #[must_use]
    pub fn new(bytes: &'a [u8], first_time_us: u64) -> Self {
        Self {
            rest: Rest(bytes),
            len: bytes.len(),
            first_time_us,
            topics: Vec::new(),
            producers: Vec::new(),
        }
    }

    /// Returns the position in the body at which the next record begins.
    #[inline]
    #[must_use]
    pub fn at(&self) -> usize {
        self.len - self.rest.0.len()
    }

    /// Whether the next record begins a new part, a section of the body that can be decoded alone. Returns false for
    /// the first record of the body.
    #[inline]
    #[must_use]
    pub fn begins_part(&self) -> bool {
        self.rest.0.first().is_some_and(|flags| flags & BEGINS_PART != 0)
    }

    /// Returns the next record. `name` converts a topic's name to the caller's representation of the topic.
    /// If `name` returns `None`, this function returns an error, as it does for a damaged record.
    #[inline]
    pub fn next(
        &mut self,
        name: impl FnOnce(&'a [u8]) -> Option<T>,
    ) -> Option<Result<Stored<'a, T>, BodyError>> {
        if self.rest.0.is_empty() {
            return None;
        }
        let read = self.read(name);
        let at = self.at();
        if read.is_none() {
            self.rest = Rest(&[]);
        }
        Some(read.ok_or(BodyError { at }))
    }

    #[inline]
    fn read(&mut self, name: impl FnOnce(&'a [u8]) -> Option<T>) -> Option<Stored<'a, T>> {
        let flags = self.rest.byte()?;
        if flags & !(SPELLS_TOPIC | HAS_SEQUENCE | SPELLS_PRODUCER | BEGINS_PART | HAS_EXTRAS) != 0
        {
            return None;
        }
        if flags & BEGINS_PART != 0 {
            self.topics.clear();
            self.producers.clear();
        }
        let time_us = self.first_time_us.checked_add(self.rest.varint()?)?;
        let topic = if flags & SPELLS_TOPIC == 0 {
            let ordinal = usize::try_from(self.rest.varint()?).ok()?;
            *self.topics.get(ordinal)?
        } else {
            let len = usize::from(self.rest.byte()?);
            let topic = name(self.rest.take(len)?)?;
            remember(&mut self.topics, topic);
            topic
        };
        let once = if flags & HAS_SEQUENCE == 0 { None } else { Some(self.once(flags)?) };
        let key = self.rest.sized()?;
        let payload = self.rest.sized()?;
        let extras = match flags & HAS_EXTRAS {
            0 => Extras::NONE,
            _ => Extras::read(self.rest.sized()?)?,
        };
        Some(Stored { time_us, topic, key, payload, once, extras })
    }

    fn once(&mut self, flags: u8) -> Option<Once<'a>> {
        let producer = if flags & SPELLS_PRODUCER == 0 {
            let ordinal = usize::try_from(self.rest.varint()?).ok()?;
            *self.producers.get(ordinal)?
        } else {
            let len = usize::from(self.rest.byte()?);
            let id = std::str::from_utf8(self.rest.take(len)?).ok()?;
            remember(&mut self.producers, id);
            id
        };
        Some(Once { producer, sequence: self.rest.varint()? })
    }
}

fn remember<T>(names: &mut Vec<T>, name: T) {
    if names.len() < NAMES_MAX {
        names.push(name);
    }
}
