//! The two directions of a simulated client connection. The broker reads lines that were prepared before the
//! measurement, and its responses are discarded. So the measurement includes only the work of the broker.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A reader that returns the same bytes a number of times, and then ends.
pub struct RepeatReader {
    bytes: Bytes,
    position: usize,
    times: u64,
}

impl RepeatReader {
    /// Returns a reader that repeats these bytes `times` times.
    pub fn new(bytes: impl Into<Bytes>, times: u64) -> Self {
        Self {
            bytes: bytes.into(),
            position: 0,
            times,
        }
    }
}

impl AsyncRead for RepeatReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.times > 0 && buffer.remaining() > 0 {
            let rest = &self.bytes[self.position..];
            let read = rest.len().min(buffer.remaining());
            buffer.put_slice(&rest[..read]);
            self.position += read;
            if self.position == self.bytes.len() {
                (self.position, self.times) = (0, self.times - 1);
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// The number of bytes that are kept from the end of the last write. This is enough to hold a whole `END`
/// line.
const TAIL_BYTES: usize = 256;

/// A writer that keeps only the last bytes of the most recent write. Clones share these bytes.
#[derive(Clone, Default)]
pub struct TailWriter {
    inner: Arc<Mutex<Vec<u8>>>,
}

impl TailWriter {
    /// Returns the last line that was written.
    pub fn last_line(&self) -> String {
        let text = String::from_utf8_lossy(&self.inner.lock()).into_owned();
        text.lines().last().unwrap_or_default().to_owned()
    }
}

impl AsyncWrite for TailWriter {
    fn poll_write(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut tail = self.inner.lock();
        tail.clear();
        tail.extend_from_slice(&bytes[bytes.len().saturating_sub(TAIL_BYTES)..]);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
