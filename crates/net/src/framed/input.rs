//! Splits the bytes of a connection into frames.
//!
//! The buffer is small while the client sends little. A large frame reserves memory from a budget that all connections
//! of the protocol share. It must arrive within a time limit, so that a slow client cannot keep that memory.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::LOGIN_BYTES_MAX;
use crate::connection_limit::ConnectionPermit;

/// The size of a read from an idle connection, in bytes.
const READ_BYTES_MIN: usize = 256;

/// The size of a read from a busy connection, in bytes. A longer frame counts as large.
const READ_BYTES_MAX: usize = 64 << 10;

/// Returns the length of the frame that begins with these bytes, or `None` if more bytes are needed.
pub(crate) type FrameLengthFn = fn(&[u8]) -> io::Result<Option<usize>>;

/// A whole frame, with its length field.
pub struct Frame {
    /// The bytes as they were received.
    pub bytes: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
}

/// The reading half of a connection.
pub struct FrameReader {
    /// The maximum length of a frame. A longer one is an error of the kind [`io::ErrorKind::FileTooLarge`].
    bytes_max: usize,
    pre_auth_permit: Option<ConnectionPermit>,
    reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    buffer: BytesMut,
    length: FrameLengthFn,
    read_bytes: usize,
    budget: Arc<Semaphore>,
    frame_timeout: Duration,
    /// The memory reserved for the large frame that is being read, and the time by which the frame must be complete.
    large_frame: Option<(OwnedSemaphorePermit, Instant)>,
}

impl FrameReader {
    pub(super) fn new(
        reading: Box<dyn AsyncRead + Send + Sync + Unpin>,
        pre_auth_permit: Option<ConnectionPermit>,
        length: FrameLengthFn,
        budget: Arc<Semaphore>,
        frame_timeout: Duration,
    ) -> Self {
        let (bytes_max, read_bytes) = (LOGIN_BYTES_MAX, READ_BYTES_MIN);
        let buffer = BytesMut::new();
        Self {
            bytes_max,
            pre_auth_permit,
            reader: reading,
            buffer,
            length,
            read_bytes,
            budget,
            frame_timeout,
            large_frame: None,
        }
    }

    /// Called when the client has logged in. Releases its pre-auth permit, and allows frames up to `bytes_max`.
    pub fn set_authenticated(&mut self, bytes_max: usize) {
        (self.bytes_max, self.pre_auth_permit) = (bytes_max, None);
    }

    fn frame_length(&self) -> io::Result<Option<usize>> {
        match (self.length)(&self.buffer)? {
            Some(length) if length > self.bytes_max => Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("a frame of {length} bytes is longer than the limit of {}", self.bytes_max),
            )),
            length => Ok(length),
        }
    }

    /// Returns the next frame if it is already in the buffer. An invalid length is left for [`Self::next`] to report.
    pub fn buffered(&mut self) -> Option<Frame> {
        let length = self.frame_length().ok()?.filter(|length| *length <= self.buffer.len())?;
        let bytes = self.buffer.split_to(length).freeze();
        let permit = self.large_frame.take().map(|(permit, _)| permit);
        if permit.is_some() {
            // The remaining bytes are copied to a new buffer. Otherwise they would keep the large frame's memory
            // allocated.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        Some(Frame { bytes, _permit: permit })
    }

    /// Reads and discards input until the client closes the connection. If the broker closed a socket with unread
    /// input, the kernel might drop output that the client has not received yet.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn discard(&mut self) -> io::Result<()> {
        tokio::io::copy(&mut self.reader, &mut tokio::io::sink()).await.map(drop)
    }

    /// Waits for the next frame.
    ///
    /// # Errors
    /// When the client has left, or the frame is too long or too slow.
    pub async fn next(&mut self) -> io::Result<Frame> {
        loop {
            if let Some(frame) = self.buffered() {
                return Ok(frame);
            }
            let frame_length = self.frame_length()?.unwrap_or_default();
            // Memory is reserved only after `READ_BYTES_MAX` bytes have arrived. Otherwise a client could use up the
            // budget by sending only length fields.
            if self.buffer.len() >= READ_BYTES_MAX && self.large_frame.is_none() {
                let bytes = u32::try_from(frame_length).map_err(io::Error::other)?;
                let permit = self.budget.clone().acquire_many_owned(bytes).await;
                self.large_frame =
                    Some((permit.map_err(io::Error::other)?, Instant::now() + self.frame_timeout));
            }
            if self.buffer.is_empty() && self.read_bytes == READ_BYTES_MIN {
                self.buffer = BytesMut::new();
            }
            let missing = frame_length.saturating_sub(self.buffer.len());
            self.buffer.reserve(if self.large_frame.is_some() { missing } else { self.read_bytes });
            let read = self.reader.read_buf(&mut self.buffer);
            let read = match self.large_frame {
                Some((_, deadline)) => timeout_at(deadline, read).await??,
                None => read.await?,
            };
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.read_bytes = read.saturating_mul(4).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        }
    }
}
