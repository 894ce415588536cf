//! Reads the batches of a segment one after another, and finds the next good batch after damage.
//!
//! A [`Cursor`] reads in chunks. It verifies the checksum of every batch, and checks that the batch's
//! index and offset follow those of the previous batch. It returns the batch as a slice of the chunk,
//! without copying it. If there is no good batch, the cursor returns [`Step::Broken`] and does not move.
//! The caller decides what that means: for recovery it may be the end of a torn write, for a reader it
//! is damage.
//!
//! After damaged bytes, [`next_good`] searches for the next batch that can be trusted. Its checksum must
//! be right, its index and offset must not be lower than expected, and the skipped entries must fit into
//! the damaged bytes. One case is not handled: a payload may contain batches of this same log, for
//! example if a backup was sent as a record. If the enclosing batch is damaged, the batches in the
//! payload could be mistaken for real ones.

use std::io;

use aklight_common::{Offset, RaftIndex};
use bytes::Bytes;

use crate::buffer::{BUFFER_BYTES, Buffer};
use crate::compressed;
use crate::disk::DiskFile;
use crate::format::{Batch, HEADER_BYTES, MAGIC, RawHeader};

/// The number of bytes that are read at once, unless a single batch is larger. It equals the size of the reusable
/// buffers. A larger read would need a new buffer, and allocating one takes longer than the read itself.
pub(crate) const READ_CHUNK_BYTES: usize = BUFFER_BYTES;

/// The Raft index and the first offset that the next batch must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Next {
    pub index: RaftIndex,
    pub offset: Offset,
}

impl Next {
    fn after(batch: &Batch) -> Self {
        Self { index: batch.header.index.next(), offset: batch.header.end_offset() }
    }
}

/// The result of reading the next batch of a segment.
pub(crate) enum Step {
    /// A good batch, and the position where it begins.
    Batch(u64, Batch),
    /// The end of the range that the cursor reads.
    End,
    /// The bytes at the cursor are not a valid batch, or not the batch that must come next.
    Broken,
}

/// A cursor that moves through a segment from batch to batch.
pub(crate) struct Cursor<'a> {
    file: &'a dyn DiskFile,
    position: u64,
    end: u64,
    /// The index and the offset that the next batch must have. If `None`, the first batch may have any index and
    /// offset.
    next: Option<Next>,
    chunk_bytes: usize,
    buffer: Bytes,
    buffer_at: u64,
    vouched: u64,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(
        file: &'a dyn DiskFile,
        position: u64,
        end: u64,
        next: Option<Next>,
        chunk_bytes: usize,
    ) -> Self {
        Self {
            file,
            position,
            end,
            next,
            chunk_bytes,
            buffer: Bytes::new(),
            buffer_at: 0,
            vouched: 0,
        }
    }

    pub(crate) const fn position(&self) -> u64 {
        self.position
    }

    pub(crate) const fn next(&self) -> Option<Next> {
        self.next
    }

    /// Returns the position up to which the segment is known to have been synced to disk. It comes from the header of
    /// the most recently read batch.
    pub(crate) const fn vouched(&self) -> u64 {
        self.vouched
    }

    /// Continues at another position, for example after damage. The buffer is discarded, because it may hold the
    /// damaged bytes, or may have been filled before the batch at `position` was written.
    pub(crate) fn jump(&mut self, position: u64, next: Next) {
        self.buffer = Bytes::new();
        self.position = position;
        self.next = Some(next);
    }

    /// Reads the batch at the cursor and moves past it.
    pub(crate) fn step(&mut self) -> io::Result<Step> {
        if self.position >= self.end {
            return Ok(Step::End);
        }
        let Some(head) = self.window(HEADER_BYTES)? else { return Ok(Step::Broken) };
        let Some(raw) = head.first_chunk().and_then(RawHeader::read) else {
            return Ok(Step::Broken);
        };
        let len = HEADER_BYTES + raw.header.body_len as usize;
        let Some(whole) = self.window(len)? else { return Ok(Step::Broken) };
        let body = whole.slice(HEADER_BYTES..);
        let follows = self.next.is_none_or(|next| {
            next == Next { index: raw.header.index, offset: raw.header.base_offset }
        });
        let good = whole.first_chunk().is_some_and(|head| raw.vouches_for(head, &body));
        if !follows || !good {
            return Ok(Step::Broken);
        }
        let batch = Batch { header: raw.header, body };
        let position = self.position;
        self.vouched = position.saturating_sub(u64::from(raw.unsynced));
        self.position += len as u64;
        self.next = Some(Next::after(&batch));
        Ok(Step::Batch(position, batch))
    }

    /// Returns the body length from the next batch's header, if that header is in the buffer. The header is not
    /// validated, so the length may be wrong.
    pub(crate) fn body_len_ahead(&self) -> Option<usize> {
        let raw = RawHeader::read(self.ahead().first_chunk()?)?;
        Some(raw.header.body_len as usize)
    }

    /// Returns the next `len` bytes, or `None` if the segment has fewer.
    fn window(&mut self, len: usize) -> io::Result<Option<Bytes>> {
        if self.position + len as u64 > self.end {
            return Ok(None);
        }
        if self.ahead().len() < len {
            self.read(len)?;
        }
        let ahead = self.ahead();
        Ok((ahead.len() >= len).then(|| self.buffer.slice_ref(&ahead[..len])))
    }

    /// Returns the buffered bytes from the cursor's position on.
    fn ahead(&self) -> &[u8] {
        let from = self.position.checked_sub(self.buffer_at);
        let from = from.and_then(|from| usize::try_from(from).ok());
        from.and_then(|from| self.buffer.get(from..)).unwrap_or_default()
    }

    /// Reads at least `len` bytes, or as many as there are.
    fn read(&mut self, len: usize) -> io::Result<()> {
        let left = usize::try_from(self.end - self.position).unwrap_or(usize::MAX);
        let wanted = len.max(self.chunk_bytes);
        // The read is extended to the end of a compressed block, so that the next read need not decode it again.
        let end = self.position + wanted as u64;
        let rest = (end.next_multiple_of(compressed::BLOCK_BYTES as u64) - end) as usize;
        let wanted = if wanted + rest <= BUFFER_BYTES { wanted + rest } else { wanted };
        let mut buffer = Buffer::new(self.position, wanted.min(left));
        let bytes = buffer.as_mut();
        // The old buffer may hold the beginning of the next batch. Those bytes are copied instead of being read again.
        let kept = self.ahead().len();
        bytes[..kept].copy_from_slice(self.ahead());
        let filled = kept + fill(self.file, &mut bytes[kept..], self.position + kept as u64)?;
        (self.buffer, self.buffer_at) = (buffer.share(filled), self.position);
        Ok(())
    }
}

/// Reads until `bytes` is full or the file ends.
fn fill(file: &dyn DiskFile, bytes: &mut [u8], at: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < bytes.len() {
        match file.read_at(&mut bytes[filled..], at + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// Returns whether all bytes between `from` and `end` are zeros, as in preallocated space. The range is read in chunks,
/// because it may be megabytes long.
pub(crate) fn is_blank(file: &dyn DiskFile, mut from: u64, end: u64) -> io::Result<bool> {
    let mut chunk = vec![0; READ_CHUNK_BYTES];
    while let Some(data) = file.data_from(from)?.filter(|data| *data < end) {
        from = data;
        let left = usize::try_from(end - from).unwrap_or(usize::MAX);
        let filled = fill(file, &mut chunk[..left.min(READ_CHUNK_BYTES)], from)?;
        if chunk[..filled].iter().fold(0, |all, byte| all | byte) != 0 {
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
    let filled = fill(file, &mut bytes, position)?;
    bytes.truncate(filled);
    Ok(bytes)
}

/// A good batch that was found after damaged bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Found {
    /// The number of bytes from the start of the damage to the start of the good batch that follows it.
    pub at: usize,
    /// The number of bytes from the start of the damage to the end of the good batch that follows it.
    pub end: usize,
    /// The batch's Raft index and first offset.
    pub next: Next,
    /// The entry index and the offset with which the next batch must begin.
    pub after: Next,
    /// The number of bytes directly before this batch that may not have been synced when the batch was written.
    pub unsynced: u32,
}

/// Returns the first intact batch in `rest` at or after the byte position `from`. `next` holds the Raft index and the
/// record offset that a batch at `from` should have.
pub(crate) fn next_good(rest: &[u8], from: usize, next: Next) -> Option<Found> {
    if let Some(found) = good_at(rest, from, from, next) {
        return Some(found);
    }
    // If the header of the broken batch is intact, it says where the next batch begins (`behind`). That position is
    // tried first, because a byte-by-byte search could mistake a record's payload for a batch.
    let head = rest.get(from..).and_then(|rest| rest.first_chunk::<HEADER_BYTES>());
    let behind = head
        .and_then(RawHeader::read)
        .filter(|raw| raw.header.index == next.index)
        .map(|raw| from + HEADER_BYTES + raw.header.body_len as usize);
    if let Some(found) = behind.and_then(|at| good_at(rest, at, from, next)) {
        return Some(found);
    }
    let searched = rest.get(from..)?;
    memchr::memmem::find_iter(searched, &MAGIC).find_map(|at| good_at(rest, from + at, from, next))
}

/// Returns whether the damaged bytes at the start of `rest` are known to have been synced. The header of each later
/// batch says how many bytes before that batch were still unsynced when it was written. If the damage begins before
/// those unsynced bytes, it is in data that was already synced.
pub(crate) fn is_vouched_for(rest: &[u8], mut next: Next) -> bool {
    let mut from = 0;
    while let Some(found) = next_good(rest, from, next) {
        if found.at as u64 > u64::from(found.unsynced) {
            return true;
        }
        (from, next) = (found.end, found.after);
    }
    false
}

fn good_at(rest: &[u8], at: usize, broken_at: usize, next: Next) -> Option<Found> {
    let head = rest.get(at..)?.first_chunk::<HEADER_BYTES>()?;
    let raw = RawHeader::read(head)?;
    let end = at + HEADER_BYTES + raw.header.body_len as usize;
    let header = &raw.header;
    let skipped = header.index.0.checked_sub(next.index.0)?;
    // Each entry takes at least `HEADER_BYTES`, so the size of the damaged range (`broken_at..at`) limits how many
    // entries can be missing before this batch. One more is allowed, because a log may begin with entry 1 instead of
    // entry 0.
    let skippable = (at - broken_at) / HEADER_BYTES + 1;
    let plausible = skipped <= skippable as u64 && header.base_offset >= next.offset;
    let good = plausible && raw.vouches_for(head, rest.get(at + HEADER_BYTES..end)?);
    good.then(|| Found {
        at,
        end,
        next: Next { index: header.index, offset: header.base_offset },
        after: Next { index: header.index.next(), offset: header.end_offset() },
        unsynced: raw.unsynced,
    })
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;
    use std::path::Path;

    use aklight_common::Term;

    use super::*;
    use crate::disk::MemoryDisk;
    use crate::format::{BatchHeader, BatchKind, encode_header};

    /// A log may be written while it is scanned. So after a `jump`, the cursor must read the file again, and find a
    /// batch that was not there at the first read.
    #[test]
    fn behind_a_jump_nothing_is_known_of_what_was_read_before() {
        let header = BatchHeader {
            index: RaftIndex(0),
            term: Term(1),
            kind: BatchKind::Blank,
            base_offset: Offset(0),
            records: 0,
            first_time_us: 0,
            last_time_us: 0,
            body_len: 0,
        };
        let batch = encode_header(&header, 0, &Bytes::new());
        let file = MemoryDisk::new().shared().create(Path::new("/d/a")).expect("created");
        file.preallocate(0, 4096).expect("made longer");
        let mut cursor = Cursor::new(&*file, 0, 4096, None, 4096);
        assert!(matches!(cursor.step(), Ok(Step::Broken)), "there are zeros");
        file.write_at(&[IoSlice::new(&batch)], 0).expect("written");
        cursor.jump(0, Next { index: RaftIndex(0), offset: Offset(0) });
        assert!(matches!(cursor.step(), Ok(Step::Batch(0, _))), "there is a batch now");
    }
}
