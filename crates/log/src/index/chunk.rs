//! The index's description of one chunk of a large batch. It is enough to read and check that chunk without the rest of
//! the batch.

use std::ops::Range;

use aklight_common::record::put_varint;

use crate::format::Batch;
use crate::varint::VarintReader;

/// A run of records within a batch. It can be decoded without reading the batch's earlier records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkEntry {
    /// The position of the records in the segment.
    pub at: u64,
    pub len: u32,
    pub records: u32,
    /// The crc32c checksum of the records.
    pub crc: u32,
}

impl ChunkEntry {
    /// Creates a `ChunkEntry` for the byte range `range` of a batch's body. `body_at` is the position of the body in
    /// the segment.
    pub(super) fn new(batch: &Batch, body_at: u64, range: Range<usize>, records: u32) -> Self {
        let at = body_at + range.start as u64;
        let bytes = batch.body.get(range).unwrap_or_default();
        // The length always fits, because a batch's header stores the length of the body in 32 bits.
        let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        Self { at, len, records, crc: crc32c::crc32c(bytes) }
    }

    /// Appends the position, sizes and checksum of `chunk` to `bytes`. Appends a single zero if `chunk` is `None`,
    /// which means that the index block holds whole batches.
    pub(super) fn encode(chunk: Option<&Self>, block_at: u64, bytes: &mut Vec<u8>) {
        let Some(Self { at, len, records, crc }) = chunk else { return put_varint(bytes, 0) };
        for number in [u64::from(*len), at - block_at, u64::from(*records), u64::from(*crc)] {
            put_varint(bytes, number);
        }
    }

    /// Reads what [`Self::encode`] wrote. Returns `None` if the input is invalid. Returns `Some(None)` if the index
    /// block holds whole batches, and not a chunk of one.
    #[expect(clippy::option_option, reason = "invalid input, or no chunk")]
    #[inline]
    pub(super) fn decode(block_at: u64, numbers: &mut VarintReader<'_>) -> Option<Option<Self>> {
        let mut number = || numbers.next();
        let small = |number: u64| u32::try_from(number).ok();
        let len = small(number()?)?;
        if len == 0 {
            return Some(None);
        }
        let at = block_at.checked_add(number()?)?;
        Some(Some(Self { at, len, records: small(number()?)?, crc: small(number()?)? }))
    }
}
