//! A cursor that reads varints and fields from the body of a batch.

/// The bytes of a batch's body that are not read yet.
#[derive(Debug, Clone)]
pub(super) struct BodyReader<'a>(pub(super) &'a [u8]);

impl<'a> BodyReader<'a> {
    #[inline]
    pub(super) fn byte(&mut self) -> Option<u8> {
        let (byte, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*byte)
    }

    #[inline]
    pub(super) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    #[inline]
    pub(super) fn length_prefixed(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.varint()?).ok()?;
        self.take(len)
    }

    /// Reads an unsigned LEB128 varint. Nearly all numbers take one byte or two.
    #[inline(always)]
    pub(super) fn varint(&mut self) -> Option<u64> {
        let first = self.byte()?;
        if first < 0x80 {
            return Some(u64::from(first));
        }
        match *self.0 {
            [second @ ..0x80, ref rest @ ..] => {
                self.0 = rest;
                Some(u64::from(first & 0x7f) | u64::from(second) << 7)
            }
            _ => self.long_varint(first),
        }
    }

    /// Reads the rest of a varint. Every record of Kafka has a long one, its timestamp, and most have a sequence
    /// number.
    #[inline(never)]
    fn long_varint(&mut self, first: u8) -> Option<u64> {
        let mut value = u64::from(first & 0x7f);
        let bytes = self.0;
        // The number of rounds is constant, so that the compiler unrolls the loop.
        for index in 0..9 {
            let byte = *bytes.get(index)?;
            value |= u64::from(byte & 0x7f) << (7 * (index + 1));
            if byte < 0x80 {
                self.0 = &bytes[index + 1..];
                // The tenth byte holds only bit 63.
                return (index < 8 || byte <= 1).then_some(value);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::varint::put_varint;

    #[test]
    fn varints_of_every_length_are_read_and_invalid_ones_refused() {
        for value in (0..64).flat_map(|bit| [1 << bit, u64::MAX >> bit]) {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, value);
            assert_eq!(BodyReader(&bytes[..bytes.len() - 1]).varint(), None);
            bytes.push(0xff);
            let mut reader = BodyReader(&bytes);
            assert_eq!((reader.varint(), reader.0), (Some(value), &[0xff][..]));
        }
        for tail in [&[2][..], &[0x81, 0]] {
            assert_eq!(BodyReader(&[&[0x80; 9][..], tail].concat()).varint(), None);
        }
    }
}
