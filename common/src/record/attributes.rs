//! The attributes of a record: its headers, and flags for a null key or payload. Few records have any.
//!
//! ```text
//! attributes = nulls header*     nulls = one byte: 1 the key is null, 2 the payload is null
//! header     = name-length name value-length value     both lengths are varints
//! ```
//!
//! Several headers of a record may have the same name. Headers keep their order. A record without attributes stores no
//! byte for them.

use super::body_reader::BodyReader;
use super::put_varint;

const NULL_KEY: u8 = 1;
const NULL_PAYLOAD: u8 = 2;

/// The encoded attributes of a record: its headers, and whether the key or the payload is null.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecordAttributes<'a>(&'a [u8]);

/// An owned [`RecordAttributes`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecordAttributesBuf(Vec<u8>);

impl<'a> RecordAttributes<'a> {
    /// The value for a record that has no attributes.
    pub const NONE: Self = Self(&[]);

    /// Reads the encoded attributes of a record. Returns `None` if the bytes are not valid.
    #[cold]
    pub(super) fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut rest = BodyReader(bytes);
        if rest.byte()? & !(NULL_KEY | NULL_PAYLOAD) != 0 {
            return None;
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
    pub const fn is_none(self) -> bool {
        self.0.is_empty()
    }

    /// Whether the key is null, and not just empty.
    #[must_use]
    pub fn has_null_key(self) -> bool {
        self.0.first().is_some_and(|nulls| nulls & NULL_KEY != 0)
    }

    /// Whether the payload is null, and not just empty.
    #[must_use]
    pub fn has_null_payload(self) -> bool {
        self.0.first().is_some_and(|nulls| nulls & NULL_PAYLOAD != 0)
    }

    /// The headers, in their order.
    pub fn headers(self) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        let mut rest = BodyReader(self.0.get(1..).unwrap_or_default());
        std::iter::from_fn(move || {
            let name = std::str::from_utf8(rest.length_prefixed()?).ok()?;
            Some((name, rest.length_prefixed()?))
        })
    }

    /// Returns the value of the first header with this name.
    #[must_use]
    pub fn header(self, name: &str) -> Option<&'a [u8]> {
        self.headers().find(|(header_name, _)| *header_name == name).map(|(_, value)| value)
    }

    /// Returns the number of bytes that are stored.
    #[must_use]
    pub const fn size(self) -> usize {
        self.0.len()
    }

    /// Copies the headers, and the flags for a null key or payload, into an owned buffer.
    #[must_use]
    pub fn to_buf(self) -> RecordAttributesBuf {
        RecordAttributesBuf(self.0.to_vec())
    }

    pub(super) const fn bytes(self) -> &'a [u8] {
        self.0
    }
}

impl RecordAttributesBuf {
    /// Sets whether the key and the payload are null.
    pub fn set_nulls(&mut self, key: bool, payload: bool) {
        if key || payload || !self.0.is_empty() {
            let nulls = u8::from(key) * NULL_KEY + u8::from(payload) * NULL_PAYLOAD;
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
