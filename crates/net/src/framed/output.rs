//! Writes the pending output of a connection. A client that reads nothing for too long is disconnected.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

/// The writing half of a connection.
pub struct FrameWriter {
    /// The bytes for the client. The caller may append to them.
    pub bytes: Vec<u8>,
    /// The number of bytes at the beginning of `bytes` that have already been written.
    written: usize,
    writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    stall_timeout: Duration,
    /// The time by which the client must read more bytes. It is set only while output is pending.
    deadline: Option<Instant>,
}

impl FrameWriter {
    pub(super) fn new(
        writing: Box<dyn AsyncWrite + Send + Sync + Unpin>,
        stall_timeout: Duration,
    ) -> Self {
        Self { bytes: Vec::new(), written: 0, writer: writing, stall_timeout, deadline: None }
    }

    /// Writes all bytes, and frees their memory.
    ///
    /// # Errors
    /// When the client has left, or does not read ([`io::ErrorKind::TimedOut`]).
    pub async fn send(&mut self) -> io::Result<()> {
        loop {
            let deadline =
                *self.deadline.get_or_insert_with(|| Instant::now() + self.stall_timeout);
            let rest = &self.bytes[self.written..];
            if rest.is_empty() {
                // The TLS layer buffers the bytes that the socket has not accepted yet, so it must be flushed.
                timeout_at(deadline, self.writer.flush()).await??;
                (self.bytes, self.written, self.deadline) = (Vec::new(), 0, None);
                return Ok(());
            }
            match timeout_at(deadline, self.writer.write(rest)).await?? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                bytes => (self.written, self.deadline) = (self.written + bytes, None),
            }
        }
    }

    /// Writes one message. The output buffer must be empty.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::send`].
    pub async fn send_only(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        self.bytes = bytes;
        self.send().await
    }

    /// Writes all bytes, and ends the output.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::send`].
    pub async fn close(&mut self) -> io::Result<()> {
        self.send().await?;
        self.writer.shutdown().await
    }
}
