//! The primitive types of Kafka's protocol. Numbers are big-endian.
//!
//! In a *flexible* version of a message (KIP-482), the lengths of strings, byte arrays and lists are varints, and each
//! structure ends with tagged fields. AKLight skips those of requests, and writes none.
//!
//! Reading allocates nothing. A list is validated once, and is parsed again when it is used. So a client cannot make
//! the broker allocate memory by sending a large item count.

use aklight_common::varint::put_varint;

/// The maximum number of items in a list. It bounds the work that one request can cause.
pub(crate) const ITEMS_MAX: usize = 100_000;

/// The maximum size of a response in bytes. The limit is needed because one small request can name the same large item
/// many times.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Returns the length of the frame that begins with these bytes, or `None` if more bytes are needed.
///
/// # Errors
/// When the length is so large that the client is evidently speaking another protocol.
pub fn frame_length(bytes: &[u8]) -> std::io::Result<Option<usize>> {
    if bytes.first().is_some_and(|first_byte| *first_byte >= 0x10) {
        let text = "its bytes are not a Kafka request";
        return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, text));
    }
    Ok(bytes
        .first_chunk()
        .map(|length| 4 + u32::from_be_bytes(*length) as usize))
}

/// The bytes of a message that are not read yet. Each method returns `None` if they end too early or are not valid.
#[derive(Debug, Clone, Copy)]
pub struct Decoder<'a> {
    /// The bytes.
    pub rest: &'a [u8],
    /// The version of the message.
    pub version: i16,
    /// Whether that version is flexible.
    pub is_flexible: bool,
}

/// A list in a message.
#[derive(Debug)]
pub struct List<'a, T> {
    count: usize,
    items: Decoder<'a>,
    read: fn(&mut Decoder<'a>) -> Option<T>,
}

#[expect(
    missing_docs,
    reason = "each method reads the type of the protocol that has its name"
)]
impl<'a> Decoder<'a> {
    /// Begins to read a message of version 0.
    #[inline]
    #[must_use]
    pub const fn new(rest: &'a [u8]) -> Self {
        Self {
            rest,
            version: 0,
            is_flexible: false,
        }
    }

    #[inline]
    pub fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..bytes)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    #[inline]
    pub fn i8(&mut self) -> Option<i8> {
        self.array().map(i8::from_be_bytes)
    }

    pub fn i16(&mut self) -> Option<i16> {
        self.array().map(i16::from_be_bytes)
    }

    pub fn i32(&mut self) -> Option<i32> {
        self.array().map(i32::from_be_bytes)
    }

    pub fn i64(&mut self) -> Option<i64> {
        self.array().map(i64::from_be_bytes)
    }

    /// Reads a length, which `fixed` reads unless the version is flexible. The inner `None` stands for null.
    fn length<T: TryInto<usize>>(
        &mut self,
        fixed: fn(&mut Self) -> Option<T>,
    ) -> Option<Option<usize>> {
        if self.is_flexible {
            return Some(
                usize::try_from(self.unsigned_varint()?)
                    .ok()?
                    .checked_sub(1),
            );
        }
        Some(fixed(self)?.try_into().ok())
    }

    /// Skips the tagged fields at the end of a structure, if the version is flexible.
    pub fn tagged_fields(&mut self) -> Option<()> {
        if !self.is_flexible {
            return Some(());
        }

        // Each field takes at least two bytes, so a large count ends with the message.
        let count = self.unsigned_varint()?;
        for _ in 0..count {
            let _tag = self.unsigned_varint()?;
            let size = self.unsigned_varint()?;
            self.take(usize::try_from(size).ok()?)?;
        }
        Some(())
    }

    pub fn nullable_string(&mut self) -> Option<Option<&'a str>> {
        let Some(length) = self.length(Self::i16)? else {
            return Some(None);
        };
        std::str::from_utf8(self.take(length)?).ok().map(Some)
    }

    /// Reads a string. Null is read as empty.
    pub fn string(&mut self) -> Option<&'a str> {
        self.nullable_string().map(Option::unwrap_or_default)
    }

    /// Reads a byte array. Null is read as empty.
    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.length(Self::i32)?.unwrap_or_default();
        self.take(length)
    }

    #[inline]
    fn unsigned_varint(&mut self) -> Option<u64> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = *self.rest.split_off_first()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    /// Reads a field that was added in a given version. Returns its default in older versions.
    pub fn since<T: Default>(
        &mut self,
        version: i16,
        read: impl FnOnce(&mut Self) -> Option<T>,
    ) -> Option<T> {
        if self.version >= version {
            read(self)
        } else {
            Some(T::default())
        }
    }

    pub(crate) fn nullable_list<T>(
        &mut self,
        read: fn(&mut Self) -> Option<T>,
    ) -> Option<Option<List<'a, T>>> {
        let Some(count) = self.length(Self::i32)? else {
            return Some(None);
        };
        let items = *self;
        let is_valid = count <= ITEMS_MAX && (0..count).all(|_| read(self).is_some());
        is_valid.then_some(Some(List { count, items, read }))
    }

    /// Reads a list whose items are parsed by `read`. Null is read as empty.
    pub fn list<T>(&mut self, read: fn(&mut Self) -> Option<T>) -> Option<List<'a, T>> {
        Some(self.nullable_list(read)?.unwrap_or(List {
            count: 0,
            items: *self,
            read,
        }))
    }

    /// Returns the next item as a list of one item.
    pub(crate) fn single<T>(&mut self, read: fn(&mut Self) -> Option<T>) -> Option<List<'a, T>> {
        let items = *self;
        read(self).map(|_| List {
            count: 1,
            items,
            read,
        })
    }
}

impl<T> Clone for List<'_, T> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}

impl<T> Iterator for List<'_, T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        self.count = self.count.checked_sub(1)?;
        (self.read)(&mut self.items)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count, Some(self.count))
    }
}

impl<T> ExactSizeIterator for List<'_, T> {}

/// Builds a frame.
#[derive(Debug)]
pub struct Encoder {
    /// The bytes so far, beginning with space for the length of the frame.
    pub bytes: Vec<u8>,
    /// The version of the message.
    pub version: i16,
    /// Whether that version is flexible.
    pub is_flexible: bool,
    skip_next: bool,
}

#[expect(
    missing_docs,
    reason = "each method writes the type of the protocol that has its name"
)]
impl Encoder {
    /// Begins a frame.
    #[must_use]
    pub fn new(version: i16) -> Self {
        Self {
            bytes: vec![0; 4],
            version,
            is_flexible: false,
            skip_next: false,
        }
    }

    /// Writes the next field only if the message has at least this version.
    pub fn since(&mut self, version: i16) -> &mut Self {
        self.skip_next = self.version < version;
        self
    }

    fn put(&mut self, prefix: &[u8], rest: &[u8]) -> &mut Self {
        if !std::mem::take(&mut self.skip_next) && !self.is_full() {
            self.bytes.extend_from_slice(prefix);
            self.bytes.extend_from_slice(rest);
        }
        self
    }

    /// Writes the length of a string, a byte array or a list, and then `rest`. `fixed` is the form of the length in a
    /// version that is not flexible. `None` stands for null.
    fn put_sized(&mut self, length: Option<usize>, fixed: &[u8], rest: &[u8]) -> &mut Self {
        if !self.is_flexible {
            return self.put(fixed, rest);
        }
        if !self.skip_next && !self.is_full() {
            put_varint(
                &mut self.bytes,
                length.map_or(0, |length| length as u64 + 1),
            );
        }
        self.put(&[], rest)
    }

    /// Ends a structure. In a flexible version, that is an empty list of tagged fields.
    pub fn tagged_fields(&mut self) -> &mut Self {
        self.put(if self.is_flexible { &[0] } else { &[] }, &[])
    }

    /// Whether the frame is too large to be sent. Further fields are then dropped.
    pub(crate) const fn is_full(&self) -> bool {
        self.bytes.len() > RESPONSE_BYTES_MAX
    }

    pub fn i8(&mut self, value: i8) -> &mut Self {
        self.put(&value.to_be_bytes(), &[])
    }

    pub fn i16(&mut self, value: i16) -> &mut Self {
        self.put(&value.to_be_bytes(), &[])
    }

    pub fn i32(&mut self, value: i32) -> &mut Self {
        self.put(&value.to_be_bytes(), &[])
    }

    pub fn i64(&mut self, value: i64) -> &mut Self {
        self.put(&value.to_be_bytes(), &[])
    }

    /// Writes the number of items of a list.
    pub fn count(&mut self, count: usize) -> &mut Self {
        self.put_sized(
            Some(count),
            &i32::try_from(count).unwrap_or(i32::MAX).to_be_bytes(),
            &[],
        )
    }

    /// Writes a string. A text that is too long is truncated.
    pub fn string(&mut self, text: &str) -> &mut Self {
        let text = &text[..text.floor_char_boundary(i16::MAX as usize)];
        self.put_sized(
            Some(text.len()),
            &(text.len() as u16).to_be_bytes(),
            text.as_bytes(),
        )
    }

    pub fn nullable_string(&mut self, text: Option<&str>) -> &mut Self {
        match text {
            Some(text) => self.string(text),
            None => self.put_sized(None, &(-1_i16).to_be_bytes(), &[]),
        }
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.put_sized(
            Some(bytes.len()),
            &(bytes.len() as u32).to_be_bytes(),
            bytes,
        )
    }

    /// Writes the field `throttle_time_ms` if the version is at least `since`. The value is always 0.
    pub(crate) fn throttle(&mut self, since: i16) -> &mut Self {
        self.since(since).i32(0)
    }

    /// Returns the frame, or `None` if it is too large.
    #[must_use]
    pub fn finish(mut self) -> Option<Vec<u8>> {
        let length = (self.bytes.len() - 4) as u32;
        self.bytes[..4].copy_from_slice(&length.to_be_bytes());
        (!self.is_full()).then_some(self.bytes)
    }
}
