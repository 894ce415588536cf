//! Variable-length encodings of numbers and strings, for the files of the log and of the series store.

/// The powers of ten by which a decimal number is scaled to an integer.
pub const POWERS_OF_TEN: [f64; 15] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14,
];

/// In place of an exponent: the eight bytes of the float follow.
const RAW_FLOAT: u64 = 15;

/// Writes an unsigned LEB128 varint.
#[inline]
pub fn put_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push((value as u8 & 0x7f) | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}

/// Writes a signed number as a varint, in zigzag encoding.
#[inline]
pub fn put_signed(bytes: &mut Vec<u8>, value: i64) {
    put_varint(bytes, zigzag(value));
}

const fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

const fn from_zigzag(value: u64) -> i64 {
    (value >> 1).cast_signed() ^ -(value & 1).cast_signed()
}

/// Returns the integer `n` for which `n / scale` is `value` bit for bit, if there is one.
#[inline]
#[must_use]
pub fn scale_to_integer(value: f64, scale: f64) -> Option<i64> {
    let integer = (value * scale + 0.5_f64.copysign(value)) as i64;
    (integer.unsigned_abs() < 1 << 53 && (integer as f64 / scale).to_bits() == value.to_bits())
        .then_some(integer)
}

/// Writes a float without loss. A number with few decimal digits takes few bytes, and any other nine.
pub fn put_float(bytes: &mut Vec<u8>, value: f64) {
    for (scale, exponent) in POWERS_OF_TEN.into_iter().zip(0..) {
        if let Some(integer) = scale_to_integer(value, scale) {
            put_varint(bytes, zigzag(integer) << 4 | exponent);
            return;
        }
    }
    put_varint(bytes, RAW_FLOAT);
    bytes.extend(value.to_le_bytes());
}

/// Appends the length of `value`, and then its bytes.
pub fn put_length_prefixed(bytes: &mut Vec<u8>, value: &[u8]) {
    put_varint(bytes, value.len() as u64);
    bytes.extend_from_slice(value);
}

/// Reads what the functions of this module have written. Its methods return `None` if the bytes end too early or are
/// not valid.
#[derive(Debug, Clone)]
pub struct VarintReader<'a> {
    bytes: &'a [u8],
}

impl<'a> VarintReader<'a> {
    /// Creates a reader at the beginning of `bytes`.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    /// Reads the result of [`put_varint`].
    #[inline]
    pub fn unsigned(&mut self) -> Option<u64> {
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

    /// Reads the result of [`put_signed`].
    #[inline]
    pub fn signed(&mut self) -> Option<i64> {
        self.unsigned().map(from_zigzag)
    }

    /// Reads the result of [`put_float`].
    #[inline]
    pub fn float(&mut self) -> Option<f64> {
        let decimal = self.unsigned()?;
        Some(match POWERS_OF_TEN.get((decimal & RAW_FLOAT) as usize) {
            Some(scale) => from_zigzag(decimal >> 4) as f64 / scale,
            None => f64::from_le_bytes(self.take(8)?.try_into().ok()?),
        })
    }

    /// Returns the next `length` bytes.
    #[inline]
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.bytes.split_off(..length)
    }

    /// Reads the result of [`put_length_prefixed`].
    #[inline]
    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.unsigned()?.try_into().ok()?;
        self.take(length)
    }

    /// Like [`Self::bytes`], for UTF-8.
    #[inline]
    pub fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    /// Returns the bytes that are not read yet.
    #[must_use]
    pub const fn remaining(&self) -> &'a [u8] {
        self.bytes
    }

    /// Whether all bytes are read.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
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
            assert_eq!(read.unsigned(), Some(number));
        }
        assert!(read.is_empty() && read.unsigned().is_none());
    }

    #[test]
    fn floats_round_trip_bit_for_bit_and_short_decimals_are_short() {
        let big = 2.0_f64.powi(53);
        for (value, length) in [
            (0.0, 1),
            (-81.25, 3),
            (0.1, 1),
            (-0.0, 9),
            (big + 2.0, 9),
            (1.0 / 3.0, 9),
            (f64::NAN, 9),
        ] {
            let mut bytes = Vec::new();
            put_float(&mut bytes, value);
            let read = VarintReader::new(&bytes).float().map(f64::to_bits);
            assert_eq!(
                (read, bytes.len()),
                (Some(value.to_bits()), length),
                "{value}"
            );
        }
    }
}
