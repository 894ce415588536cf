//! The connection of the blocking client: a socket that never blocks, with or without TLS.
//!
//! `poll` sees only the socket, and TLS has a buffer in each direction. So the caller must poll for writing while
//! [`NonblockingSocket::has_unsent`] is true, and must not stop reading while [`NonblockingSocket::has_unread`] is
//! true.
//!
//! The caller need not wait for the TLS handshake. rustls buffers written bytes until it has verified the broker.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};

use rustls::ClientConnection;

use super::tls::TlsConfig;

/// The maximum number of bytes that TLS buffers for sending. It is the size of one TLS record.
const UNSENT_BYTES_MAX: usize = 16 << 10;

/// An open connection. Reading and writing return `WouldBlock` instead of waiting.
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
    ) -> Result<Self, String> {
        let Some(tls_config) = tls_config else { return Ok(Self { socket, tls: None }) };
        let tls = ClientConnection::new(tls_config.config(), tls_config.server_name(broker)?);
        let mut tls = tls.map_err(|error| error.to_string())?;
        tls.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        Ok(Self { socket, tls: Some(Box::new(tls)) })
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
        let Some(tls) = &mut self.tls else { return self.socket.read(buffer) };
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
        let Some(tls) = &mut self.tls else { return self.socket.write(bytes) };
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
