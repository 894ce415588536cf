//! Reads a single part of a large batch, for callers that look for a few records among many. The body of a large batch
//! consists of parts of about 16 KiB, each of which can be decoded alone.
//!
//! The part is checked against its checksum in the index. If anything does not match, no part is returned. The caller
//! then reads the whole batch and gets the error.

use aklight_common::Offset;
use aklight_common::record::StoredRecords;
use bytes::Bytes;

use crate::buffer::Buffer;
use crate::disk::read_exact_at;
use crate::report::Damage;
use crate::state::Shared;

/// A part of a batch: records that were read without reading the whole batch.
#[derive(Debug, Clone)]
pub struct StoredPart {
    /// The offset of the first record.
    pub base_offset: Offset,
    /// The offset after the last record.
    pub end_offset: Offset,
    /// The encoded records: the bytes of this part, unchanged from the body of the batch. [`Self::stored_records`]
    /// decodes them.
    pub bytes: Bytes,
}

impl StoredPart {
    /// Returns the records in order. Their timestamps are relative to the batch's timestamp, which is not
    /// stored in the part.
    #[must_use]
    pub fn stored_records<T: Copy>(&self) -> StoredRecords<'_, T> {
        StoredRecords::new(&self.bytes, 0)
    }
}

impl Shared {
    /// Reads one part of a large batch: the part that holds the offset `at`. Returns `None` if that part ends after
    /// `to`, if the batch has no parts, or if the whole batch is still in memory.
    pub(crate) fn read_part(&self, at: Offset, to: Offset) -> Option<StoredPart> {
        let segment = {
            let state = self.state.read();
            if at < state.first_readable() || state.tail.since_offset(at).is_some() {
                return None;
            }
            let behind = state.segments.partition_point(|segment| segment.base_offset <= at);
            state.segments.get(behind.checked_sub(1)?)?.clone()
        };
        let is_lost = |damage: &Damage| (damage.from..damage.resume).contains(&at);
        if segment.damages.lock().iter().any(is_lost) {
            return None;
        }
        let (base_offset, part) = self.look(&segment, |index| index.part_of(at))??;
        let end_offset = Offset(base_offset.0 + u64::from(part.records));
        if at >= end_offset || end_offset > to {
            return None;
        }
        let len = usize::try_from(part.len).ok()?;
        let mut buffer = Buffer::new(part.at, len);
        read_exact_at(&**segment.file()?, buffer.as_mut(), part.at).ok()?;
        let is_good = crc32c::crc32c(buffer.as_ref()) == part.crc;
        is_good.then(|| StoredPart { base_offset, end_offset, bytes: buffer.share(len) })
    }
}
