//! Detects whether a connection uses TLS or plain text, and performs the handshake. Both kinds share one port.
//!
//! A TLS connection begins with the byte 22. No command of the line protocol and no HTTP request begins with that byte.
//! The byte is only peeked at, so the protocol's server gets a plain connection as the bare socket.
//!
//! A handshake runs in the task of its connection, never in the accept loop. It is limited in time and in bytes, and it
//! ends when the connection is evicted.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use aklight_common::boxed;
use rustls::ServerConfig;
use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Join, ReadBuf, Take,
};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use super::configs::SharedConfigs;
use crate::connection_limit::ConnectionPermit;
use crate::socket_writer::{self, SocketWriter};

/// The first byte of a TLS connection: the content type "handshake" (RFC 8446, section 5.1).
const HANDSHAKE_CONTENT_TYPE: u8 = 22;

/// A TLS record with the fatal alert "handshake failure" (RFC 8446, section 6). A broker that has no certificate sends
/// it to a client that requests TLS.
const HANDSHAKE_FAILURE: [u8; 7] = [21, 3, 3, 0, 2, 2, 40];

/// The maximum number of bytes that a client may send in a handshake. A browser sends about 2 KiB, or twice as much if
/// it has to repeat its ClientHello.
const HANDSHAKE_BYTES_MAX: u64 = 8 << 10;

/// The size of the buffer of a connection that carries much data. rustls writes at most this much at once.
const BUFFER_BYTES: usize = 64 << 10;

/// How long a handshake may take. It needs two round trips, so this allows for several lost packets.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the input of a refused client is read. Closing a socket with unread input could discard the refusal.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection whose handshake is complete.
type ServerTlsStream = TlsStream<Join<HandshakeLimitedReader, SocketWriter>>;

/// The read half of a socket, which yields only a few bytes until the handshake is complete.
pub struct HandshakeLimitedReader {
    socket: Take<Box<dyn AsyncRead + Send + Sync + Unpin>>,
    has_paused: bool,
}

impl AsyncRead for HandshakeLimitedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.socket.limit() > 0 {
            return Pin::new(&mut self.socket).poll_read(context, buffer);
        }
        // At the byte limit, the first read returns `Pending`, and only the second fails. tokio-rustls notices that the
        // handshake is complete only when a read has to wait. So the limit may have been reached by the client's first
        // commands, and not by a handshake that is too long.
        if std::mem::replace(&mut self.has_paused, true) {
            return Poll::Ready(Err(io::Error::other("the TLS handshake is too long")));
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

/// An accepted connection that is ready for a protocol's server. Its TLS handshake, if any, is complete.
pub enum MaybeTlsStream {
    /// The client speaks plain text.
    Plain(TcpStream),
    /// The client speaks TLS.
    Tls(Box<ServerTlsStream>),
}

impl MaybeTlsStream {
    /// Whether the client speaks TLS.
    #[must_use]
    pub const fn is_tls(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    /// Gives a TLS connection a large buffer for reading. Without it, rustls makes a system call for every 4 KiB.
    pub(super) fn with_buffer(mut self) -> Self {
        if let Self::Tls(stream) = &mut self {
            let socket = stream.get_mut().0.reader_mut().socket.get_mut();
            let unbuffered = std::mem::replace(socket, Box::new(tokio::io::empty()));
            *socket = Box::new(BufReader::with_capacity(BUFFER_BYTES, unbuffered));
        }
        self
    }

    /// Returns a reader and a writer. The writer must be flushed.
    #[must_use]
    pub fn split(
        self,
    ) -> (
        Box<dyn AsyncRead + Send + Sync + Unpin>,
        Box<dyn AsyncWrite + Send + Sync + Unpin>,
    ) {
        match self {
            Self::Plain(socket) => {
                let (reader, writer) = socket_writer::split(socket);
                (Box::new(reader), Box::new(writer))
            }
            Self::Tls(stream) => {
                let (reader, writer) = tokio::io::split(stream);
                (Box::new(reader), Box::new(writer))
            }
        }
    }
}

/// Accepts TLS and plain text on the ports for clients.
#[derive(Clone)]
pub struct MaybeTlsAcceptor {
    pub(super) configs: SharedConfigs,
    pub(super) is_required: bool,
    pub(super) alpn_protocols: &'static [&'static str],
}

impl MaybeTlsAcceptor {
    /// Offers these application protocols (RFC 7301). The first one that a client supports is chosen.
    #[must_use]
    pub fn with_alpn(self, alpn_protocols: &'static [&'static str]) -> Self {
        Self {
            alpn_protocols,
            ..self
        }
    }

    /// Whether clients must use TLS. The caller must then refuse plain connections itself, because only the caller can
    /// explain the refusal in the client's protocol.
    #[must_use]
    pub const fn is_required(&self) -> bool {
        self.is_required
    }

    /// Waits for the first byte, and performs the handshake if the client starts one. If the connection is evicted or
    /// the broker stops before the first byte, the connection counts as plain text, so that the caller can send the
    /// client the reason.
    ///
    /// # Errors
    /// When the client sends nothing within `read_timeout`, or the handshake fails. The connection is then closed.
    #[boxed]
    pub async fn accept(
        &self,
        socket: TcpStream,
        permit: &ConnectionPermit,
        stopping: &CancellationToken,
        read_timeout: Duration,
    ) -> io::Result<MaybeTlsStream> {
        let is_tls = tokio::select! {
            is_tls = timeout(read_timeout, begins_with_tls(&socket)) => is_tls.map_err(io::Error::other)??,
            () = permit.evicted().cancelled() => false,
            () = stopping.cancelled() => false,
        };
        if !is_tls {
            return Ok(MaybeTlsStream::Plain(socket));
        }

        let config = self.configs.read().clients.clone();
        let encrypted = async {
            let Some(mut config) = config else {
                refuse(socket, &HANDSHAKE_FAILURE).await;
                return Err(io::Error::other(
                    "the client wants TLS, but there is no certificate",
                ));
            };

            if !self.alpn_protocols.is_empty() {
                Arc::make_mut(&mut config).alpn_protocols = self
                    .alpn_protocols
                    .iter()
                    .map(|protocol| protocol.as_bytes().to_vec())
                    .collect();
            }
            handshake(socket, config).await
        };

        // The handshake's future is large. It is boxed, so that it does not enlarge the task of every plain connection.
        tokio::select! {
            encrypted = Box::pin(encrypted) => encrypted,
            () = permit.evicted().cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
            () = stopping.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }
}

/// Waits for the first byte of a connection, and leaves it unread.
pub(super) async fn begins_with_tls(socket: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    socket.peek(&mut first).await?;
    Ok(first == [HANDSHAKE_CONTENT_TYPE])
}

/// Performs the server's side of a handshake.
pub(super) async fn handshake(
    socket: TcpStream,
    config: Arc<ServerConfig>,
) -> io::Result<MaybeTlsStream> {
    socket.set_nodelay(true)?;
    let (reader, writer) = socket_writer::split(socket);
    let reader: Box<dyn AsyncRead + Send + Sync + Unpin> = Box::new(reader);
    let reader = HandshakeLimitedReader {
        socket: reader.take(HANDSHAKE_BYTES_MAX),
        has_paused: false,
    };
    let limited = tokio::io::join(reader, writer);
    let accepting = TlsAcceptor::from(config).accept(limited).into_fallible();
    match timeout(HANDSHAKE_TIMEOUT, accepting)
        .await
        .map_err(io::Error::other)?
    {
        Ok(mut stream) => {
            stream.get_mut().0.reader_mut().socket.set_limit(u64::MAX);
            Ok(MaybeTlsStream::Tls(Box::new(stream)))
        }
        Err((error, limited)) => {
            // rustls has already sent the client a TLS alert with the reason for the failure.
            let (reader, writer) = limited.into_inner();
            drop(writer);
            linger(reader.socket.into_inner()).await;
            Err(error)
        }
    }
}

/// Sends a short response and closes the connection. Errors are ignored, because a disconnected client needs none.
pub(super) async fn refuse(socket: TcpStream, response: &[u8]) {
    let (reader, mut writer) = socket.into_split();
    // The response fits into the empty buffer of a new socket, so this does not wait.
    let _ = writer.write_all(response).await;
    drop(writer);
    linger(reader).await;
}

/// Discards a little more input, until the client has closed its side.
async fn linger(reader: impl AsyncRead + Unpin) {
    let mut rest = reader.take(HANDSHAKE_BYTES_MAX);
    let mut buffer = [0; 512];
    let discard = async { while rest.read(&mut buffer).await.is_ok_and(|read| read > 0) {} };
    let _ = timeout(LINGER_TIMEOUT, discard).await;
}
