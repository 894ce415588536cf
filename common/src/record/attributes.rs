//! The attributes of a record: its headers, flags for a null key or payload, the timestamp that a Kafka producer has
//! given it, and the transaction that it belongs to.
//!
//! ```text
//! attributes = flags [timestamp] [branch] header*
//! flags      = one byte: 1 the key is null, 2 the payload is null, 4 has a timestamp, 8 has a branch
//! timestamp  = varint: the 64 bits of a signed number of milliseconds since the Unix epoch
//! branch     = varint: identifies the records of one transaction in one partition
//! header     = name-length name value-length value     both lengths are varints
//! ```
//!
//! Several headers of a record may have the same name. Headers keep their order. A record without attributes stores no
//! byte for them.
//!
//! Only Kafka shows the timestamp, and no protocol the branch. So [`RecordAttributes::is_none`] ignores both, and
//! [`RecordAttributesBuf`] has neither.

use super::body_reader::BodyReader;
use crate::varint::put_varint;

const NULL_KEY: u8 = 1;
const NULL_PAYLOAD: u8 = 2;
const HAS_TIMESTAMP: u8 = 4;
const HAS_BRANCH: u8 = 8;
const NULLS: u8 = NULL_KEY | NULL_PAYLOAD;

/// The encoded attributes of a record: its headers, whether the key or the payload is null, and the producer's
/// timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecordAttributes<'a>(&'a [u8]);

/// An owned [`RecordAttributes`], without a timestamp and a branch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecordAttributesBuf(Vec<u8>);

impl<'a> RecordAttributes<'a> {
    /// The value for a record that has no attributes.
    pub const NONE: Self = Self(&[]);

    /// Reads the encoded attributes of a record. Returns `None` if the bytes are not valid.
    #[inline(never)]
    pub(super) fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut rest = BodyReader(bytes);
        let flags = rest.byte()?;
        if flags & !(NULLS | HAS_TIMESTAMP | HAS_BRANCH) != 0 {
            return None;
        }

        if flags & HAS_TIMESTAMP != 0 {
            rest.varint()?;
        }
        if flags & HAS_BRANCH != 0 {
            rest.varint()?;
        }

        while !rest.0.is_empty() {
            std::str::from_utf8(rest.length_prefixed()?).ok()?;
            rest.length_prefixed()?;
        }
        Some(Self(bytes))
    }

    /// Whether the record has no headers, and neither its key nor its payload is null.
    #[inline]
    #[must_use]
    pub fn is_none(self) -> bool {
        self.0
            .first()
            .is_none_or(|flags| flags & NULLS == 0 && self.header_bytes().is_empty())
    }

    /// Returns the producer's timestamp, in milliseconds since the Unix epoch. It can have any value.
    #[inline]
    #[must_use]
    pub fn timestamp_ms(self) -> Option<i64> {
        let (flags, rest) = self.0.split_first()?;
        if flags & HAS_TIMESTAMP == 0 {
            return None;
        }
        BodyReader(rest).varint().map(u64::cast_signed)
    }

    /// Returns these attributes with a timestamp, encoded in `buffer`.
    #[must_use]
    pub fn with_timestamp(self, time_ms: i64, buffer: &mut Vec<u8>) -> RecordAttributes<'_> {
        buffer.clear();
        buffer.push(self.flags() | HAS_TIMESTAMP);
        put_varint(buffer, time_ms.cast_unsigned());
        buffer.extend_from_slice(self.after_timestamp());
        RecordAttributes(buffer)
    }

    /// Returns the branch of the transaction that the record belongs to, if it belongs to one.
    #[inline]
    #[must_use]
    pub fn branch(self) -> Option<u64> {
        if self.flags() & HAS_BRANCH == 0 {
            return None;
        }
        BodyReader(self.after_timestamp()).varint()
    }

    /// Returns these attributes with the branch of a transaction, encoded in `buffer`.
    #[must_use]
    pub fn with_branch(self, branch: u64, buffer: &mut Vec<u8>) -> RecordAttributes<'_> {
        buffer.clear();
        buffer.push(self.flags() | HAS_BRANCH);
        let timestamp = self.0.get(1..self.0.len() - self.after_timestamp().len());
        buffer.extend_from_slice(timestamp.unwrap_or_default());
        put_varint(buffer, branch);
        buffer.extend_from_slice(self.header_bytes());
        RecordAttributes(buffer)
    }

    #[inline]
    fn flags(self) -> u8 {
        self.0.first().copied().unwrap_or_default()
    }

    #[inline]
    fn after_timestamp(self) -> &'a [u8] {
        self.skip_field(HAS_TIMESTAMP, self.0.get(1..).unwrap_or_default())
    }

    #[inline]
    fn header_bytes(self) -> &'a [u8] {
        self.skip_field(HAS_BRANCH, self.after_timestamp())
    }

    /// Skips the varint at the beginning of `rest`, if `flag` says that it is there.
    #[inline]
    fn skip_field(self, flag: u8, rest: &'a [u8]) -> &'a [u8] {
        if self.flags() & flag == 0 {
            return rest;
        }
        // Only the last byte of a varint is below 0x80.
        rest.iter()
            .position(|byte| *byte < 0x80)
            .map_or(rest, |last| &rest[last + 1..])
    }

    /// Whether the key is null, and not just empty.
    #[must_use]
    pub fn has_null_key(self) -> bool {
        self.flags() & NULL_KEY != 0
    }

    /// Whether the payload is null, and not just empty.
    #[must_use]
    pub fn has_null_payload(self) -> bool {
        self.flags() & NULL_PAYLOAD != 0
    }

    /// The headers, in their order.
    pub fn headers(self) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        let mut rest = BodyReader(self.header_bytes());
        std::iter::from_fn(move || {
            let name = std::str::from_utf8(rest.length_prefixed()?).ok()?;
            Some((name, rest.length_prefixed()?))
        })
    }

    /// Returns the value of the first header with this name.
    #[must_use]
    pub fn header(self, name: &str) -> Option<&'a [u8]> {
        self.headers()
            .find(|(header_name, _)| *header_name == name)
            .map(|(_, value)| value)
    }

    /// Returns the number of bytes that are stored.
    #[must_use]
    pub const fn size(self) -> usize {
        self.0.len()
    }

    /// Copies the headers, and the flags for a null key or payload, into an owned buffer.
    #[must_use]
    pub fn to_buf(self) -> RecordAttributesBuf {
        if self.is_none() {
            return RecordAttributesBuf::default();
        }
        RecordAttributesBuf([&[self.flags() & NULLS][..], self.header_bytes()].concat())
    }

    pub(super) const fn bytes(self) -> &'a [u8] {
        self.0
    }
}

impl RecordAttributesBuf {
    /// Removes all attributes, and keeps the memory.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Sets whether the key and the payload are null.
    pub fn set_nulls(&mut self, key: bool, payload: bool) {
        if key || payload || !self.0.is_empty() {
            let mut nulls = 0;
            if key {
                nulls |= NULL_KEY;
            }
            if payload {
                nulls |= NULL_PAYLOAD;
            }
            match self.0.first_mut() {
                Some(first) => *first = nulls,
                None => self.0.push(nulls),
            }
        }
    }

    /// Adds a header.
    pub fn push(&mut self, name: &str, value: &[u8]) {
        if self.0.is_empty() {
            self.0.push(0);
        }
        for text in [name.as_bytes(), value] {
            put_varint(&mut self.0, text.len() as u64);
            self.0.extend_from_slice(text);
        }
    }

    /// Returns a borrowed view of the headers and of the flags for a null key or payload.
    #[must_use]
    pub fn get(&self) -> RecordAttributes<'_> {
        RecordAttributes(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Record, RecordBatchBuilder};

    #[test]
    fn the_encoding_of_a_timestamp_is_stable() {
        let mut attributes = RecordAttributesBuf::default();
        let mut buffer = Vec::new();
        attributes.push("a", b"b");
        attributes.set_nulls(false, true);
        let encoded = attributes.get().with_timestamp(300, &mut buffer).bytes();
        assert_eq!(encoded, [6, 0xac, 2, 1, b'a', 1, b'b']);
        assert_eq!(RecordAttributes::read(&[4]), None);
        assert_eq!(RecordAttributes::read(&[4, 0xac]), None);
    }

    #[test]
    fn a_branch_is_stored_between_the_timestamp_and_the_headers() {
        let (mut attributes, mut first, mut second) = Default::default();
        let branch_only = RecordAttributes::NONE.with_branch(7, &mut first);
        assert!(branch_only.is_none() && branch_only.branch() == Some(7));
        RecordAttributesBuf::push(&mut attributes, "a", b"b");
        let both = attributes
            .get()
            .with_timestamp(300, &mut first)
            .with_branch(129, &mut second);
        assert_eq!(both.bytes(), [12, 0xac, 2, 0x81, 1, 1, b'a', 1, b'b']);
        assert_eq!(RecordAttributes::read(both.bytes()), Some(both));
        assert_eq!((both.timestamp_ms(), both.branch()), (Some(300), Some(129)));
        assert_eq!(both.to_buf(), attributes);
        assert_eq!(RecordAttributes::read(&[8]), None);
    }

    #[test]
    fn a_timestamp_is_stored_and_changes_no_other_attribute() {
        let [none, mut null, mut header] = [(); 3].map(|()| RecordAttributesBuf::default());
        null.set_nulls(false, true);
        header.push("a", b"b");
        for plain in [none, null, header] {
            for time_ms in [0, 1_800_000_000_000, -2, i64::MIN, i64::MAX] {
                let mut builder = RecordBatchBuilder::new();
                let mut buffer = Vec::new();
                let attributes = plain.get().with_timestamp(time_ms, &mut buffer);
                builder.push(&Record {
                    attributes,
                    ..Record::new("t", b"", b"")
                });

                let batch = builder.finish();
                let read = batch
                    .records()
                    .next()
                    .expect("a record")
                    .expect("valid")
                    .attributes;
                assert_eq!(read.timestamp_ms(), Some(time_ms));
                assert_eq!(read.is_none(), plain.get().is_none());
                assert_eq!(read.has_null_payload(), plain.get().has_null_payload());
                assert!(read.headers().eq(plain.get().headers()));
                assert_eq!(read.to_buf(), plain);
            }
            assert_eq!(plain.get().timestamp_ms(), None);
        }
    }
}
