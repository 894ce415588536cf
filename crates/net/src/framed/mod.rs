//! The parts that the Kafka and MQTT servers share. Both protocols use length-prefixed frames.
//!
//! `listener` accepts connections. [`FrameReader`] reads frames from a connection, and [`FrameWriter`] writes to it.
//! Both are cancel-safe, and both limit the memory and the time that a client can take.

mod listener;

use std::hash::BuildHasher;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AuthError, AuthRequest, ConnectionGuard, Credential};
use aklight_common::boxed;
use aklight_store::{Store, StoreHandle};
use bytes::{Bytes, BytesMut};
use foldhash::fast::FixedState;
pub use listener::{ServeConnectionFn, serve};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Mutex, MutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::ClientLimits;
use crate::connection_limit::ConnectionPermit;

/// How long a client may take to log in.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a frame from a client that has not logged in, in bytes. It leaves space for the will message in
/// an MQTT CONNECT packet.
const LOGIN_BYTES_MAX: usize = 32 << 10;

/// The memory that all connections of a protocol may use for large frames, in bytes.
const LARGE_FRAMES_BYTES: usize = 128 << 20;

/// The connection of a client.
pub struct ClientConnection {
    /// The bytes from the client.
    pub reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    /// The bytes for the client.
    pub writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    /// The connection's permit.
    pub permit: Arc<ConnectionPermit>,
    /// The permit under the pre-auth limit. `None` if authentication is off.
    pub pre_auth_permit: Option<ConnectionPermit>,
}

/// The state that all connections of one protocol (Kafka or MQTT) share.
pub struct FramedServerState {
    /// The store that the connections use.
    pub store: Arc<Store>,
    /// How long a client may read nothing of its pending output.
    pub stall_timeout: Duration,
    protocol: &'static str,
    connections_max: usize,
    frame_budget: Arc<Semaphore>,
    state_locks: [Mutex<()>; 32],
}

impl FramedServerState {
    /// Creates the state, with a full budget for large frames.
    pub fn new(store: Arc<Store>, protocol: &'static str, limits: ClientLimits) -> Self {
        let frame_budget = Arc::new(Semaphore::new(LARGE_FRAMES_BYTES));
        let ClientLimits {
            stall_timeout,
            connections_max,
            ..
        } = limits;
        Self {
            store,
            stall_timeout,
            protocol,
            connections_max,
            frame_budget,
            state_locks: Default::default(),
        }
    }

    /// Returns the two halves of a connection. `length` returns the length of a frame from its first bytes.
    pub fn split(
        &self,
        connection: ClientConnection,
        length: FrameLengthFn,
    ) -> (FrameReader, FrameWriter) {
        let ClientConnection {
            reader,
            writer,
            pre_auth_permit,
            ..
        } = connection;
        let stall_timeout = self.stall_timeout;
        let input = FrameReader {
            bytes_max: LOGIN_BYTES_MAX,
            pre_auth_permit,
            reader,
            buffer: BytesMut::new(),
            length,
            read_bytes: READ_BYTES_MIN,
            budget: self.frame_budget.clone(),
            frame_timeout: stall_timeout,
            large_frame: None,
        };

        let output = FrameWriter {
            bytes: Vec::new(),
            written: 0,
            writer,
            stall_timeout,
            deadline: None,
        };
        (input, output)
    }

    /// Authenticates a client. The password is a whole key, a token, or the secret of the key whose id is `user`.
    #[boxed]
    pub async fn authenticate(
        &self,
        peer_ip: IpAddr,
        action: &str,
        login: Option<(&str, &[u8])>,
    ) -> Result<(StoreHandle, ConnectionGuard), AuthError> {
        let login = login.map(|(user, text)| (user, std::str::from_utf8(text).unwrap_or_default()));
        let credential = match login {
            None => Credential::None,
            Some((_, password)) if password.contains('.') => Credential::parse(password),
            Some((id, secret)) => Credential::Key { id, secret },
        };
        let principal = self
            .store
            .authenticate(&AuthRequest {
                credential,
                from: peer_ip,
                action,
            })
            .await?;
        let connection_guard = principal.connect(self.protocol, self.connections_max)?;
        Ok((self.store.handle(principal), connection_guard))
    }

    /// Locks the client state that is saved under `key`, so that connections change it one at a time. Without the lock,
    /// all but one of several concurrent changes would fail and need a retry.
    pub async fn lock_state(&self, key: &str) -> MutexGuard<'_, ()> {
        let index = FixedState::default().hash_one(key) as usize % self.state_locks.len();
        self.state_locks[index].lock().await
    }
}

/// Converts a duration to milliseconds. Returns `u64::MAX` if the result does not fit.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The size of a read from an idle connection, in bytes.
const READ_BYTES_MIN: usize = 256;

/// The size of a read from a busy connection, in bytes. A longer frame counts as large.
const READ_BYTES_MAX: usize = 64 << 10;

/// Returns the length of the frame that begins with these bytes, or `None` if more bytes are needed.
type FrameLengthFn = fn(&[u8]) -> io::Result<Option<usize>>;

/// A whole frame, with its length field.
pub struct Frame {
    /// The bytes as they were received.
    pub bytes: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
}

/// The read half of a connection, which splits its bytes into frames.
///
/// The buffer is small while the client sends little. A large frame reserves memory from a budget that all connections
/// of the protocol share. It must arrive within a time limit, so that a slow client cannot keep that memory.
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
    /// The reservation for the large frame that is being read.
    large_frame: Option<FrameReservation>,
}

/// The memory that is reserved for a large frame, and the time by which the frame must be complete.
struct FrameReservation {
    permit: OwnedSemaphorePermit,
    deadline: Instant,
}

impl FrameReader {
    /// Called when the client has logged in. Releases its pre-auth permit, and allows frames up to `bytes_max`.
    pub fn set_authenticated(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.pre_auth_permit = None;
    }

    fn frame_length(&self) -> io::Result<Option<usize>> {
        match (self.length)(&self.buffer)? {
            Some(length) if length > self.bytes_max => Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!(
                    "a frame of {length} bytes is longer than the limit of {}",
                    self.bytes_max
                ),
            )),
            length => Ok(length),
        }
    }

    /// Returns the next frame if it is already in the buffer. An invalid length is left for [`Self::next`] to report.
    pub fn buffered(&mut self) -> Option<Frame> {
        let length = self
            .frame_length()
            .ok()?
            .filter(|length| *length <= self.buffer.len())?;
        let bytes = self.buffer.split_to(length).freeze();
        let permit = self
            .large_frame
            .take()
            .map(|reservation| reservation.permit);
        if permit.is_some() {
            // The remaining bytes are copied to a new buffer. Otherwise they would keep the large frame's memory
            // allocated.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }

        Some(Frame {
            bytes,
            _permit: permit,
        })
    }

    /// After [`Self::next`] has reported a frame that is too long, returns its length and a reader of its bytes. When
    /// that reader is at its end, `next` continues with the following frame.
    pub fn oversized_frame(&mut self) -> (usize, impl AsyncRead + Unpin + '_) {
        let length = (self.length)(&self.buffer)
            .ok()
            .flatten()
            .unwrap_or_default();
        let buffered = io::Cursor::new(self.buffer.split_to(length.min(self.buffer.len())));
        (length, buffered.chain(&mut self.reader).take(length as u64))
    }

    /// Reads and discards input until the client closes the connection. If the broker closed a socket with unread
    /// input, the kernel might drop output that the client has not received yet.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn discard(&mut self) -> io::Result<()> {
        tokio::io::copy(&mut self.reader, &mut tokio::io::sink()).await?;
        Ok(())
    }

    /// Waits for the next frame.
    ///
    /// # Errors
    /// When the client has disconnected, or the frame is too long or too slow.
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
                let permit = self
                    .budget
                    .clone()
                    .acquire_many_owned(bytes)
                    .await
                    .map_err(io::Error::other)?;
                self.large_frame = Some(FrameReservation {
                    permit,
                    deadline: Instant::now() + self.frame_timeout,
                });
            }

            if self.buffer.is_empty() && self.read_bytes == READ_BYTES_MIN {
                self.buffer = BytesMut::new();
            }
            let additional = if self.large_frame.is_some() {
                frame_length.saturating_sub(self.buffer.len())
            } else {
                self.read_bytes
            };
            self.buffer.reserve(additional);

            let read = self.reader.read_buf(&mut self.buffer);
            let read = match self.large_frame {
                Some(FrameReservation { deadline, .. }) => timeout_at(deadline, read).await??,
                None => read.await?,
            };
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.read_bytes = read.saturating_mul(4).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        }
    }
}

/// The write half of a connection. A client that reads nothing for too long is disconnected.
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
    /// Writes all bytes, and frees their memory.
    ///
    /// # Errors
    /// When the client has disconnected, or does not read ([`io::ErrorKind::TimedOut`]).
    pub async fn send(&mut self) -> io::Result<()> {
        loop {
            let deadline = *self
                .deadline
                .get_or_insert_with(|| Instant::now() + self.stall_timeout);
            let rest = &self.bytes[self.written..];
            if rest.is_empty() {
                // The TLS layer buffers the bytes that the socket has not accepted yet, so it must be flushed.
                timeout_at(deadline, self.writer.flush()).await??;
                self.bytes = Vec::new();
                self.written = 0;
                self.deadline = None;
                return Ok(());
            }

            let written = timeout_at(deadline, self.writer.write(rest)).await??;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.written += written;
            self.deadline = None;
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

    /// Writes all bytes, and shuts down the write half.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::send`].
    pub async fn close(&mut self) -> io::Result<()> {
        self.send().await?;
        self.writer.shutdown().await
    }
}
