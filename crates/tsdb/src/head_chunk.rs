//! Holds the recent samples of a series in memory, in the order of their arrival.
//!
//! As in Gorilla (Pelkonen et al., VLDB 2015), a time is stored as the change of the interval, and a value as its XOR
//! with the previous one. Whole bytes are used, because they are faster than bits. The format is never written to disk.
//!
//! ```text
//! sample = header [change of the interval] [the bytes of the XOR between its zero bytes]
//! header = 1 bit: the interval has changed; 3 bits: the trailing zero bytes; 4 bits: the number of bytes
//! ```

use std::sync::Arc;

use aklight_common::varint::{VarintReader, put_signed};

use crate::samples::{SampleValue, Samples};

const INTERVAL_CHANGED: u8 = 0x80;

/// The size of a sample is at most a header, a varint and a float.
const SAMPLE_BYTES_MAX: usize = 1 + 10 + 8;

/// An object is stored again if it is not among this many most recently added ones.
const OBJECTS_COMPARED: usize = 4;

/// The memory that an object takes besides its bytes.
const OBJECT_OVERHEAD_BYTES: usize = 48;

#[derive(Clone, Default)]
pub struct HeadChunk {
    bytes: Vec<u8>,
    #[expect(
        clippy::box_collection,
        reason = "few series have objects, and there may be millions of series"
    )]
    objects: Option<Box<Vec<Arc<[u8]>>>>,
    pub count: u32,
    pub min_ms: i64,
    pub max_ms: i64,
    /// The first value that was appended for `max_ms`.
    newest: f64,
    pub previous_ms: i64,
    interval_ms: i64,
    previous_bits: u64,
}

impl HeadChunk {
    #[inline]
    pub fn push(&mut self, ms: i64, value: f64) {
        if self.bytes.capacity() - self.bytes.len() < SAMPLE_BYTES_MAX {
            // Doubling would waste a quarter of the head's memory on average.
            self.bytes
                .reserve_exact(2 * SAMPLE_BYTES_MAX + self.bytes.len() / 4);
        }

        let interval_ms = ms.wrapping_sub(self.previous_ms);
        let xor = value.to_bits() ^ self.previous_bits;
        let trailing = (xor.trailing_zeros() / 8 % 8) as u8;
        let length = 8 - (xor.leading_zeros() / 8) as u8 - trailing;
        let has_changed = interval_ms != self.interval_ms;
        let flag = if has_changed { INTERVAL_CHANGED } else { 0 };

        self.bytes.push(flag | trailing << 4 | length);
        if has_changed {
            put_signed(&mut self.bytes, interval_ms.wrapping_sub(self.interval_ms));
        }
        let end = self.bytes.len() + usize::from(length);
        self.bytes.extend((xor >> (8 * trailing)).to_le_bytes());
        self.bytes.truncate(end);

        let is_first = self.count == 0;
        if is_first || ms > self.max_ms {
            self.max_ms = ms;
            self.newest = value;
        }
        self.min_ms = if is_first { ms } else { self.min_ms.min(ms) };
        self.interval_ms = if is_first { 0 } else { interval_ms };
        self.previous_ms = ms;
        self.previous_bits = value.to_bits();
        self.count += 1;
    }

    /// Appends an object. Returns how much memory it has taken, in bytes.
    pub fn push_object(&mut self, ms: i64, object: &[u8]) -> usize {
        let objects = self.objects.get_or_insert_default();
        let mut recent = (0..objects.len()).rev().take(OBJECTS_COMPARED);
        if let Some(index) = recent.find(|index| *objects[*index] == *object) {
            self.push(ms, index as f64);
            return 0;
        }

        let index = objects.len();
        objects.push(object.into());
        self.push(ms, index as f64);
        OBJECT_OVERHEAD_BYTES + object.len()
    }

    /// Returns the size of the encoded times and values, in bytes.
    pub const fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the memory that a clone allocates, in bytes. It shares the objects.
    pub fn copy_bytes(&self) -> usize {
        let objects = self.objects.as_ref();
        self.len() + objects.map_or(0, |objects| size_of_val(&objects[..]))
    }

    /// Returns the value at `max_ms`.
    pub fn newest(&self) -> SampleValue<'_> {
        match &self.objects {
            Some(objects) => SampleValue::Object(&objects[self.newest as usize]),
            None => SampleValue::Number(self.newest.to_bits()),
        }
    }

    /// Returns a chunk with only the newest sample.
    pub fn only_newest(&self) -> Self {
        let mut chunk = Self::default();
        match &self.objects {
            Some(objects) => {
                chunk.objects = Some(Box::new(vec![objects[self.newest as usize].clone()]));
                chunk.push(self.max_ms, 0.0);
            }
            None => chunk.push(self.max_ms, self.newest),
        }
        chunk
    }

    /// Appends the samples to `out`, in the order of their arrival.
    pub fn decode(&self, out: &mut Samples) {
        let start = out.times.len();
        let mut reader = VarintReader::new(&self.bytes);
        let mut ms = 0_i64;
        let mut interval_ms = 0_i64;
        let mut bits = 0_u64;
        out.times.reserve(self.count as usize);
        out.values.reserve(self.count as usize);

        while let Some(&[header]) = reader.take(1) {
            if header & INTERVAL_CHANGED != 0 {
                interval_ms = interval_ms.wrapping_add(reader.signed().unwrap_or_default());
            }
            ms = ms.wrapping_add(interval_ms);
            if out.times.len() == start {
                interval_ms = 0;
            }

            let length = usize::from(header & 15);
            let trailing = header >> 4 & 7;
            // Reading a whole word needs no loop, and is possible except at the end of the chunk.
            let xor = match reader.remaining().first_chunk() {
                Some(word) if length > 0 => {
                    u64::from_le_bytes(*word) & u64::MAX >> (64 - 8 * length)
                }
                _ => {
                    let xor_bytes = reader.remaining().iter().take(length).rev();
                    xor_bytes.fold(0, |xor, byte| xor << 8 | u64::from(*byte))
                }
            };
            reader.take(length);
            bits ^= xor << (8 * trailing);

            out.times.push(ms);
            out.values.push(f64::from_bits(bits));
        }
        out.add_objects(start, self.objects.as_deref().map_or(&[], Vec::as_slice));
    }
}
