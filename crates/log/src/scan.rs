//! Reads the batches of a segment one after another, and finds the next valid batch after corruption.
//!
//! A [`BatchCursor`] reads in chunks. It verifies the checksum of every batch, and checks that the batch's
//! index and offset follow those of the previous batch. It returns the batch as a slice of the chunk,
//! without copying it. If there is no valid batch, the cursor returns [`ScanStep::Invalid`] and does not move.
//! The caller decides what that means: for recovery it may be the end of a torn write, for a reader it
//! is corruption.
//!
//! After corrupt bytes, [`next_valid_batch`] searches for the next batch that can be trusted. Its checksum must match,
//! its index and offset must not be lower than expected, and the skipped entries must fit into the corrupt bytes. One
//! case is not handled: a payload may contain batches of this same log, for example if a backup was sent as a record.
//! If the enclosing batch is corrupt, the batches in the payload could be mistaken for real ones.

use std::io;

use bytes::Bytes;

use crate::buffer::{BUFFER_BYTES, ReadBuffer};
use crate::compressed;
use crate::disk::{DiskFile, read_up_to};
use crate::format::{Batch, BatchStart, HEADER_BYTES, MAGIC, RawHeader};
use crate::index::SegmentSummary;
use crate::open_report::Corruption;

/// The number of bytes that are read at once, unless a single batch is larger. It equals the size of the reusable
/// buffers. A larger read would need a new buffer, and allocating one takes longer than the read itself.
pub(crate) const READ_CHUNK_BYTES: usize = BUFFER_BYTES;

/// The result of reading the next batch of a segment.
pub(crate) enum ScanStep {
    /// A valid batch, and the position where it begins.
    Batch(u64, Batch),
    /// The end of the range that the cursor reads.
    End,
    /// The bytes at the cursor are not a valid batch, or not the batch that must come next.
    Invalid,
}

/// A cursor that moves through a segment from batch to batch.
pub(crate) struct BatchCursor<'a> {
    file: &'a dyn DiskFile,
    position: u64,
    end: u64,
    /// The index and the offset that the next batch must have. If `None`, the first batch may have any index and
    /// offset.
    next: Option<BatchStart>,
    chunk_bytes: usize,
    buffer: Bytes,
    buffer_position: u64,
    synced_upto: u64,
}

impl<'a> BatchCursor<'a> {
    pub(crate) fn new(
        file: &'a dyn DiskFile,
        position: u64,
        end: u64,
        next: Option<BatchStart>,
        chunk_bytes: usize,
    ) -> Self {
        Self {
            file,
            position,
            end,
            next,
            chunk_bytes,
            buffer: Bytes::new(),
            buffer_position: 0,
            synced_upto: 0,
        }
    }

    /// Returns a cursor over all batches of a segment.
    pub(crate) fn for_segment(file: &'a dyn DiskFile, summary: &SegmentSummary) -> Self {
        Self::new(
            file,
            0,
            summary.size,
            Some(summary.start()),
            READ_CHUNK_BYTES,
        )
    }

    /// Returns a cursor over the first `size` bytes of a file, whose first batch may have any index and offset.
    pub(crate) fn with_any_start(file: &'a dyn DiskFile, size: u64) -> Self {
        Self::new(file, 0, size, None, READ_CHUNK_BYTES)
    }

    pub(crate) const fn position(&self) -> u64 {
        self.position
    }

    pub(crate) const fn next(&self) -> Option<BatchStart> {
        self.next
    }

    /// Returns the position up to which the segment is known to have been synced to disk. It comes from the header of
    /// the most recently read batch.
    pub(crate) const fn synced_upto(&self) -> u64 {
        self.synced_upto
    }

    /// Continues at another position, for example after corruption. The buffer is discarded, because it may hold the
    /// corrupt bytes, or may have been filled before the batch at `position` was written.
    pub(crate) fn seek(&mut self, position: u64, next: BatchStart) {
        self.buffer = Bytes::new();
        self.position = position;
        self.next = Some(next);
    }

    /// Continues after a corrupt range.
    pub(crate) fn skip(&mut self, corruption: &Corruption) {
        self.seek(
            corruption.position + corruption.bytes,
            corruption.resume_start(),
        );
    }

    /// Reads the batch at the cursor and moves past it.
    pub(crate) fn read_next(&mut self) -> io::Result<ScanStep> {
        if self.position >= self.end {
            return Ok(ScanStep::End);
        }
        let Some(header_bytes) = self.peek_bytes(HEADER_BYTES)? else {
            return Ok(ScanStep::Invalid);
        };
        let Some(raw) = header_bytes.first_chunk().and_then(RawHeader::read) else {
            return Ok(ScanStep::Invalid);
        };
        let len = HEADER_BYTES + raw.header.body_len as usize;
        let Some(whole) = self.peek_bytes(len)? else {
            return Ok(ScanStep::Invalid);
        };

        let body = whole.slice(HEADER_BYTES..);
        let follows = self
            .next
            .is_none_or(|next| next == BatchStart::of(&raw.header));
        let is_valid = whole
            .first_chunk()
            .is_some_and(|header_bytes| raw.checksum_matches(header_bytes, &body));
        if !follows || !is_valid {
            return Ok(ScanStep::Invalid);
        }

        let batch = Batch::from_stored(raw.header, body);
        let position = self.position;
        self.synced_upto = position.saturating_sub(u64::from(raw.unsynced));
        self.position += len as u64;
        self.next = Some(BatchStart::after(&batch.header));
        Ok(ScanStep::Batch(position, batch))
    }

    /// Returns the body length from the next batch's header, if that header is in the buffer. The header is not
    /// validated, so the length may be wrong.
    pub(crate) fn peek_body_len(&self) -> Option<usize> {
        let raw = RawHeader::read(self.buffered().first_chunk()?)?;
        Some(raw.header.body_len as usize)
    }

    /// Returns the next `len` bytes, or `None` if the segment has fewer.
    fn peek_bytes(&mut self, len: usize) -> io::Result<Option<Bytes>> {
        if self.position + len as u64 > self.end {
            return Ok(None);
        }
        if self.buffered().len() < len {
            self.read(len)?;
        }
        let buffered = self.buffered();
        Ok((buffered.len() >= len).then(|| self.buffer.slice_ref(&buffered[..len])))
    }

    /// Returns the buffered bytes from the cursor's position on.
    fn buffered(&self) -> &[u8] {
        let Some(consumed) = self.position.checked_sub(self.buffer_position) else {
            return &[];
        };
        let Ok(consumed) = usize::try_from(consumed) else {
            return &[];
        };
        self.buffer.get(consumed..).unwrap_or_default()
    }

    /// Reads at least `len` bytes, or as many as there are.
    fn read(&mut self, len: usize) -> io::Result<()> {
        let remaining = usize::try_from(self.end - self.position).unwrap_or(usize::MAX);
        let read_len = len.max(self.chunk_bytes);
        // The read is extended to the end of a compressed block, so that the next read need not decode it again.
        let end = self.position + read_len as u64;
        let rest = (end.next_multiple_of(compressed::BLOCK_BYTES as u64) - end) as usize;
        let read_len = if read_len + rest <= BUFFER_BYTES {
            read_len + rest
        } else {
            read_len
        };
        let mut buffer = ReadBuffer::new(read_len.min(remaining));
        let bytes = buffer.as_mut();

        // The old buffer may hold the beginning of the next batch. Those bytes are copied instead of being read again.
        let carried = self.buffered().len();
        bytes[..carried].copy_from_slice(self.buffered());
        let read = read_up_to(
            self.file,
            &mut bytes[carried..],
            self.position + carried as u64,
        )?;
        self.buffer = buffer.into_bytes(carried + read);
        self.buffer_position = self.position;
        Ok(())
    }
}

/// Returns whether all bytes between `from` and `end` are zeros, as in preallocated space. The range is read in chunks,
/// because it may be megabytes long.
pub(crate) fn is_zeroed(file: &dyn DiskFile, mut from: u64, end: u64) -> io::Result<bool> {
    let mut chunk = vec![0; READ_CHUNK_BYTES];
    while let Some(data) = file.seek_data(from)?.filter(|data| *data < end) {
        from = data;
        let remaining = usize::try_from(end - from).unwrap_or(usize::MAX);
        let filled = read_up_to(file, &mut chunk[..remaining.min(READ_CHUNK_BYTES)], from)?;
        if chunk[..filled].iter().fold(0, |bits, byte| bits | byte) != 0 {
            return Ok(false);
        }
        if filled == 0 {
            break;
        }
        from += filled as u64;
    }
    Ok(true)
}

/// Reads the bytes of a segment from `position` to `end` into memory. This never needs more memory than
/// the size of the segment.
pub(crate) fn read_rest(file: &dyn DiskFile, position: u64, end: u64) -> io::Result<Vec<u8>> {
    let len = usize::try_from(end.saturating_sub(position)).map_err(io::Error::other)?;
    let mut bytes = vec![0; len];
    let filled = read_up_to(file, &mut bytes, position)?;
    bytes.truncate(filled);
    Ok(bytes)
}

/// A valid batch that was found after corrupt bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NextValidBatch {
    /// The number of bytes from the start of the corruption to the start of the valid batch that follows it.
    pub position: usize,
    /// The number of bytes from the start of the corruption to the end of the valid batch that follows it.
    pub end: usize,
    /// The batch's Raft index and first offset.
    pub start: BatchStart,
    /// The entry index and the offset with which the next batch must begin.
    pub next_start: BatchStart,
    /// The number of bytes directly before this batch that may not have been synced when the batch was written.
    pub unsynced: u32,
}

/// Returns the first intact batch in `rest` at or after the byte position `from`. `next` holds the Raft index and the
/// record offset that a batch at `from` should have.
pub(crate) fn next_valid_batch(
    rest: &[u8],
    from: usize,
    next: BatchStart,
) -> Option<NextValidBatch> {
    if let Some(found) = valid_batch_at(rest, from, from, next) {
        return Some(found);
    }

    // If the header of the invalid batch is intact, it shows where the next batch begins (`after_invalid`). That
    // position is tried first, because a byte-by-byte search could mistake a record's payload for a batch.
    let header_bytes = rest
        .get(from..)
        .and_then(|rest| rest.first_chunk::<HEADER_BYTES>());
    let after_invalid = header_bytes
        .and_then(RawHeader::read)
        .filter(|raw| raw.header.index == next.index)
        .map(|raw| from + HEADER_BYTES + raw.header.body_len as usize);
    if let Some(position) = after_invalid
        && let Some(found) = valid_batch_at(rest, position, from, next)
    {
        return Some(found);
    }

    let searched = rest.get(from..)?;
    memchr::memmem::find_iter(searched, &MAGIC)
        .find_map(|position| valid_batch_at(rest, from + position, from, next))
}

/// Returns whether the corrupt bytes at the start of `rest` are known to have been synced. The header of each later
/// batch records how many bytes before that batch were still unsynced when it was written. If the corruption begins
/// before those unsynced bytes, it is in data that was already synced.
pub(crate) fn is_known_synced(rest: &[u8], mut next: BatchStart) -> bool {
    let mut from = 0;
    while let Some(found) = next_valid_batch(rest, from, next) {
        if found.position as u64 > u64::from(found.unsynced) {
            return true;
        }
        from = found.end;
        next = found.next_start;
    }
    false
}

fn valid_batch_at(
    rest: &[u8],
    position: usize,
    invalid_position: usize,
    next: BatchStart,
) -> Option<NextValidBatch> {
    let header_bytes = rest.get(position..)?.first_chunk::<HEADER_BYTES>()?;
    let raw = RawHeader::read(header_bytes)?;
    let end = position + HEADER_BYTES + raw.header.body_len as usize;
    let header = &raw.header;
    let skipped = header.index.0.checked_sub(next.index.0)?;

    // Each entry takes at least `HEADER_BYTES`, so the size of the corrupt range limits how many
    // entries can be missing before this batch. One more is allowed, because a log may begin with entry 1 instead of
    // entry 0.
    let skippable = (position - invalid_position) / HEADER_BYTES + 1;
    let plausible = skipped <= skippable as u64 && header.base_offset >= next.offset;
    let is_valid =
        plausible && raw.checksum_matches(header_bytes, rest.get(position + HEADER_BYTES..end)?);
    is_valid.then(|| NextValidBatch {
        position,
        end,
        start: BatchStart::of(header),
        next_start: BatchStart::after(header),
        unsynced: raw.unsynced,
    })
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;
    use std::path::Path;

    use aklight_common::record::RecordBatch;
    use aklight_common::{Offset, RaftIndex, Term};

    use super::*;
    use crate::disk::MemoryDisk;
    use crate::format::{BatchKind, encode_header};

    /// A log may be written while it is scanned. So after a `seek`, the cursor must read the file again, and find a
    /// batch that was not there at the first read.
    #[test]
    fn a_seek_discards_the_buffer() {
        let blank = Batch::new(
            RaftIndex(0),
            Term(1),
            BatchKind::Blank,
            RecordBatch::default(),
        );
        let batch = encode_header(&blank.header, 0, &blank.body);
        let file = MemoryDisk::new()
            .shared()
            .create(Path::new("/d/a"))
            .expect("created");
        file.preallocate(0, 4096).expect("made longer");

        let mut cursor = BatchCursor::new(&*file, 0, 4096, None, 4096);
        assert!(
            matches!(cursor.read_next(), Ok(ScanStep::Invalid)),
            "there are zeros"
        );

        file.write_at(&[IoSlice::new(&batch)], 0).expect("written");
        cursor.seek(
            0,
            BatchStart {
                index: RaftIndex(0),
                offset: Offset(0),
            },
        );
        assert!(
            matches!(cursor.read_next(), Ok(ScanStep::Batch(0, _))),
            "there is a batch now"
        );
    }
}
