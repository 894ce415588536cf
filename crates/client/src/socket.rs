//! The socket options of the blocking and the async clients, and the socket of the blocking client.
//!
//! A dead peer is detected in three ways: by unacknowledged bytes (TCP_USER_TIMEOUT), by keepalive probes on an idle
//! connection, and by the request timeout of the client, for a broker that is alive but does not reply.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use rustls::ClientConnection;
use socket2::{SockRef, TcpKeepalive};

use super::login_error::LoginError;
use super::tls::TlsConfig;

/// How long a connection is idle before TCP sends a keepalive probe. The time is short enough that the
/// client usually notices a dead host before the user does.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);

/// The time between two TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// The number of failed keepalive probes after which the connection is closed. It allows for the
/// loss of one or two probes.
const KEEPALIVE_PROBES: u32 = 3;

/// Sets the options of a connected socket.
pub(crate) fn configure(socket: &SockRef<'_>, user_timeout: Duration) -> io::Result<()> {
    // Records are already batched before they are written to the socket. Nagle's algorithm would only delay the last of
    // them.
    socket.set_tcp_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(user_timeout))
}

/// Returns the text of a system error in lower case, without the suffix `(os error N)`.
pub(super) fn error_text(error: &dyn std::error::Error) -> String {
    let text = error.to_string();
    let end = text.find(" (os error").unwrap_or(text.len());
    text[..end].to_lowercase()
}

/// Returns the error for the end of the stream.
pub(super) fn eof_error() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "the broker closed the connection")
}

/// The maximum number of bytes that TLS buffers for sending. It is the size of one TLS record.
const UNSENT_BYTES_MAX: usize = 16 << 10;

/// An open connection, with or without TLS. Reading and writing return `WouldBlock` instead of waiting.
///
/// `poll` sees only the socket, and TLS has a buffer in each direction. So the caller must poll for writing while
/// [`Self::has_unsent`] is true, and must not stop reading while [`Self::has_unread`] is true.
///
/// The caller need not wait for the TLS handshake. rustls buffers written bytes until it has verified the broker.
#[derive(Debug)]
pub(super) struct NonblockingSocket {
    socket: TcpStream,
    tls: Option<Box<ClientConnection>>,
}

impl NonblockingSocket {
    /// Takes a connected socket, and begins the handshake with `broker` if there are TLS settings.
    pub(super) fn new(
        socket: TcpStream,
        tls_config: Option<&TlsConfig>,
        broker: &str,
    ) -> Result<Self, LoginError> {
        let Some(tls_config) = tls_config else {
            return Ok(Self { socket, tls: None });
        };
        let tls = ClientConnection::new(tls_config.config(), tls_config.server_name(broker)?);
        let mut tls = tls.map_err(|error| LoginError(error.to_string()))?;
        tls.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        Ok(Self {
            socket,
            tls: Some(Box::new(tls)),
        })
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Whether TLS has buffered bytes that the socket has not accepted yet.
    pub(super) fn has_unsent(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }

    /// Whether TLS may have buffered bytes that it has taken from the socket and the caller has not read.
    pub(super) fn has_unread(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| !tls.wants_read())
    }
}

impl Read for NonblockingSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else {
            return self.socket.read(buffer);
        };
        loop {
            match tls.reader().read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                read => return read,
            }
            tls.read_tls(&mut self.socket)?;
            tls.process_new_packets().map_err(io::Error::other)?;
        }
    }
}

impl Write for NonblockingSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        let Some(tls) = &mut self.tls else {
            return self.socket.write(bytes);
        };
        match tls.writer().write(bytes)? {
            0 => Err(ErrorKind::WouldBlock.into()),
            written => Ok(written),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        while let Some(tls) = self.tls.as_mut().filter(|tls| tls.wants_write()) {
            if tls.write_tls(&mut self.socket)? == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}
