//! Buffers into which segments are read. They are reused, and aligned so that copying into them is fast.
//!
//! The buffers avoid two costs. Each takes more time than the read itself. First, the system gives new memory to a
//! process page by page and fills each page with zeros. To avoid this, a few buffers are kept and shared by all logs of
//! the process. Second, on some processors the speed of a copy depends on the offsets of source and destination within
//! their pages. If the destination's offset is slightly higher, a copy of a few KiB runs at a fifth of its normal
//! speed. A large `Vec` happens to begin at such an unfavourable offset. So a buffer is aligned like the file: each
//! byte has the same offset within its memory page as within its file page.

use bytes::Bytes;
use parking_lot::Mutex;

/// The size in bytes of a page of memory and of the file system's cache.
const PAGE_BYTES: usize = 4096;

/// The size in bytes of a reusable buffer. This size is enough for most reads. A larger read gets a
/// larger buffer, which is freed after use.
pub(crate) const BUFFER_BYTES: usize = 256 << 10;

/// The maximum number of free buffers that are kept for reuse. A reader of a compressed segment uses
/// three at a time.
const POOL_SIZE_MAX: usize = 3;

static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// A buffer for a range of a file.
pub(crate) struct ReadBuffer {
    memory: Vec<u8>,
    start: usize,
    len: usize,
}

impl ReadBuffer {
    /// Returns a buffer for reading `len` bytes from a file at `position`. For speed, the bytes begin at the same
    /// offset within a page in memory as in the file.
    pub(crate) fn new(position: u64, len: usize) -> Self {
        let pooled = if len <= BUFFER_BYTES { POOL.lock().pop() } else { None };
        let new = || vec![0; len.max(BUFFER_BYTES) + 2 * PAGE_BYTES];
        let memory = pooled.unwrap_or_else(new);
        let page = memory.as_ptr().align_offset(PAGE_BYTES);
        // An interpreter that runs the tests, such as Miri, may be unable to compute the alignment. The offset 0
        // is then used, because the alignment affects only speed.
        let page = if page < PAGE_BYTES { page } else { 0 };
        Self { memory, start: page + (position % PAGE_BYTES as u64) as usize, len }
    }

    /// Returns the first `len` bytes as `Bytes`, without copying. The buffer is released when the last clone is
    /// dropped.
    pub(crate) fn into_bytes(mut self, len: usize) -> Bytes {
        self.len = len.min(self.len);
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for ReadBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.memory[self.start..self.start + self.len]
    }
}

impl AsMut<[u8]> for ReadBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.start + self.len]
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        let mut pool = POOL.lock();
        if self.memory.len() == BUFFER_BYTES + 2 * PAGE_BYTES && pool.len() < POOL_SIZE_MAX {
            pool.push(std::mem::take(&mut self.memory));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_has_the_page_offset_of_its_file_position() {
        for (position, len) in [(0, 1), (1, BUFFER_BYTES), (4095, 4096), (70_000, 1 << 20)] {
            let mut buffer = ReadBuffer::new(position, len);
            assert_eq!(buffer.as_ref().len(), len);
            assert_eq!(
                buffer.as_ref().as_ptr().addr() % PAGE_BYTES,
                position as usize % PAGE_BYTES
            );
            buffer.as_mut().fill(7);
            let shared = buffer.into_bytes(len / 2);
            assert_eq!((shared.len(), shared.iter().all(|byte| *byte == 7)), (len / 2, true));
        }
    }

    #[test]
    fn a_buffer_in_use_is_not_reused() {
        let fill = |byte| {
            let mut buffer = ReadBuffer::new(0, 1000);
            buffer.as_mut().fill(byte);
            buffer.into_bytes(1000)
        };
        let all: Vec<_> = (0..10).map(fill).collect();
        for (byte, bytes) in (0..10).zip(&all) {
            assert!(bytes.iter().all(|actual| *actual == byte), "{byte}");
        }
    }
}
