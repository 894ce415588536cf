//! Reads the varints in the index file of a segment. They were written by `aklight_common::record::put_varint`.
//!
//! Every function returns `None` if the bytes end too early or are invalid. The caller then discards the whole file.

use aklight_common::record::put_varint;

/// Appends the length of `value`, and then its bytes.
pub(crate) fn put_length_prefixed(bytes: &mut Vec<u8>, value: &[u8]) {
    put_varint(bytes, value.len() as u64);
    bytes.extend_from_slice(value);
}

/// A reader for a sequence of varints and length-prefixed strings.
pub(crate) struct VarintReader<'a> {
    bytes: &'a [u8],
}

impl<'a> VarintReader<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    #[inline]
    pub(crate) fn next(&mut self) -> Option<u64> {
        let mut value = 0_u64;
        for (nth, byte) in self.bytes.iter().take(10).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * nth);
            if byte & 0x80 == 0 {
                self.bytes = &self.bytes[nth + 1..];
                return Some(value);
            }
        }
        None
    }

    /// Reads a length, and then returns that many bytes.
    pub(crate) fn next_bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.next()?).ok()?;
        let (value, rest) = self.bytes.split_at_checked(len)?;
        self.bytes = rest;
        Some(value)
    }

    /// Reads a length-prefixed string.
    pub(crate) fn next_str(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.next_bytes()?).ok()
    }

    pub(crate) const fn remaining(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_round_trip() {
        let numbers = [0, 1, 127, 128, 300, u64::from(u32::MAX), u64::MAX];
        let mut bytes = Vec::new();
        for number in numbers {
            put_varint(&mut bytes, number);
        }
        let mut read = VarintReader::new(&bytes);
        for number in numbers {
            assert_eq!(read.next(), Some(number));
        }
        assert!(read.is_empty() && read.next().is_none());
    }
}
