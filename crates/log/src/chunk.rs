//! Reads a single chunk of a large batch, for callers that look for a few records among many. The body of a large batch
//! consists of chunks of about 16 KiB, each of which can be decoded independently.
//!
//! The chunk is checked against its checksum in the index. If anything does not match, no chunk is returned. The caller
//! then reads the whole batch and gets the error. The timestamps of the records are relative to one in the batch's
//! header. That header is only compared with the index, because its checksum covers the whole batch.

use aklight_common::Offset;
use aklight_common::record::RawRecords;
use bytes::Bytes;

use crate::buffer::ReadBuffer;
use crate::disk::read_exact_at;
use crate::format::{HEADER_BYTES, RawHeader};
use crate::open_report::Corruption;
use crate::segment::Segment;
use crate::state::SharedLog;

/// What the timestamps of a chunk's records mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkTimestamps {
    /// Microseconds since the first record of the batch.
    Relative,
    /// Microseconds since the Unix epoch. This takes a second read from the file.
    Absolute,
}

/// Records that were read without reading their whole batch.
#[derive(Debug, Clone)]
pub struct BatchChunk {
    /// The offset of the first record.
    pub base_offset: Offset,
    /// The offset after the last record.
    pub end_offset: Offset,
    /// The encoded records: the bytes of this chunk, unchanged from the body of the batch. [`Self::stored_records`]
    /// decodes them.
    pub bytes: Bytes,
    /// The timestamp of the batch's first record, or 0 for [`ChunkTimestamps::Relative`].
    first_time_us: u64,
}

impl BatchChunk {
    /// Returns the records in order.
    #[must_use]
    pub fn stored_records<T: Copy>(&self) -> RawRecords<'_, T> {
        RawRecords::new(&self.bytes, self.first_time_us)
    }
}

impl SharedLog {
    /// Reads the chunk of a large batch that holds `offset`. Returns `None` if that chunk ends after `to`, if the batch
    /// has no chunks, or if the whole batch is still in memory.
    pub(crate) fn read_chunk(
        &self,
        offset: Offset,
        to: Offset,
        timestamps: ChunkTimestamps,
    ) -> Option<BatchChunk> {
        let segment = {
            let state = self.state.read();
            if offset < state.first_readable() || state.tail.since_offset(offset).is_some() {
                return None;
            }
            let next_segment = state
                .segments
                .partition_point(|segment| segment.base_offset <= offset);
            state.segments.get(next_segment.checked_sub(1)?)?.clone()
        };

        let is_lost =
            |corruption: &Corruption| (corruption.from..corruption.resume).contains(&offset);
        if segment.corruptions.lock().iter().any(is_lost) {
            return None;
        }

        let (base_offset, chunk) = self.with_index(&segment, |index| index.chunk_of(offset))??;
        let end_offset = Offset(base_offset.0 + u64::from(chunk.records));
        if offset >= end_offset || end_offset > to {
            return None;
        }

        let len = usize::try_from(chunk.len).ok()?;
        let mut buffer = ReadBuffer::new(len);
        read_exact_at(&**segment.file()?, buffer.as_mut(), chunk.position).ok()?;
        let first_time_us = match timestamps {
            ChunkTimestamps::Relative => 0,
            ChunkTimestamps::Absolute => self.batch_time_us(&segment, offset)?,
        };
        let is_valid = crc32c::crc32c(buffer.as_ref()) == chunk.crc;
        is_valid.then(|| BatchChunk {
            base_offset,
            end_offset,
            bytes: buffer.into_bytes(len),
            first_time_us,
        })
    }

    /// Reads the first timestamp of the large batch that holds `offset` from the batch's header.
    fn batch_time_us(&self, segment: &Segment, offset: Offset) -> Option<u64> {
        let block = self.with_index(segment, |index| index.block_of_offset(offset))??;
        let mut header = [0; HEADER_BYTES];
        read_exact_at(&**segment.file()?, &mut header, block.position).ok()?;
        let header = RawHeader::read(&header)?.header;
        let is_valid = header.index == block.index
            && (header.first_time_us..=block.time_us_max).contains(&header.last_time_us);
        is_valid.then_some(header.first_time_us)
    }
}
