//! Reusable buffers into which segments are read.
//!
//! The page faults of a new buffer take longer than the read itself, so all logs of the process share a small pool.

use bytes::Bytes;
use parking_lot::Mutex;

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
    len: usize,
}

impl ReadBuffer {
    pub(crate) fn new(len: usize) -> Self {
        let pooled = if len <= BUFFER_BYTES {
            POOL.lock().pop()
        } else {
            None
        };
        Self {
            memory: pooled.unwrap_or_else(|| vec![0; len.max(BUFFER_BYTES)]),
            len,
        }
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
        &self.memory[..self.len]
    }
}

impl AsMut<[u8]> for ReadBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        let mut pool = POOL.lock();
        if self.memory.len() == BUFFER_BYTES && pool.len() < POOL_SIZE_MAX {
            pool.push(std::mem::take(&mut self.memory));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_has_the_requested_length() {
        for len in [1, BUFFER_BYTES, 4096, 1 << 20] {
            let mut buffer = ReadBuffer::new(len);
            assert_eq!(buffer.as_ref().len(), len);
            buffer.as_mut().fill(7);
            let shared = buffer.into_bytes(len / 2);
            assert_eq!(
                (shared.len(), shared.iter().all(|byte| *byte == 7)),
                (len / 2, true)
            );
        }
    }

    #[test]
    fn a_buffer_in_use_is_not_reused() {
        let fill = |byte| {
            let mut buffer = ReadBuffer::new(1000);
            buffer.as_mut().fill(byte);
            buffer.into_bytes(1000)
        };
        let buffers: Vec<_> = (0..10).map(fill).collect();
        for (byte, bytes) in (0..10).zip(&buffers) {
            assert!(bytes.iter().all(|actual| *actual == byte), "{byte}");
        }
    }
}
