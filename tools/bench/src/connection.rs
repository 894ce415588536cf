//! A non-blocking connection with an input and an output buffer.
//!
//! The buffers are aligned to a page boundary to keep copies fast. On some CPUs, a copy is five times
//! slower if its target address is 16 bytes above its source address, modulo 4 KiB. A copy from the
//! beginning of a page into a large `Vec` is such a case, because the `Vec` begins 16 bytes after a page
//! boundary. Without alignment, these slow copies would distort the measurements.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll, ppoll};
use nix::sys::time::TimeSpec;

/// The size of a page, to which buffers are aligned.
const PAGE_BYTES: usize = 4_096;

/// The number of bytes that are collected for one write.
pub const WRITE_BYTES: usize = 64 << 10;

/// The maximum number of already sent bytes at the front of the output buffer. If there are more, they are removed.
const SENT_BYTES_MAX: usize = 4 << 20;

/// The maximum number of bytes of one read.
const READ_BYTES: usize = 256 << 10;

/// The size of the buffer for a partly received response, in bytes. This is enough for two records of 64 KiB.
const PARTIAL_BYTES_MAX: usize = 128 << 10;

/// How long to wait for the response of a server, in milliseconds. After that, the bench treats the server as hung, so
/// that an unattended run does not block forever.
const DEFAULT_TIMEOUT_MS: u16 = 30_000;

/// A connection to a server.
pub struct Connection {
    socket: TcpStream,
    /// The output buffer: append here, then call `flush`. The bytes before `sent` are already sent.
    pub out: Vec<u8>,
    sent: usize,
    // The input buffer. Each read from the socket stores its bytes at `read_at`, which is a page boundary. If
    // the previous read ended with an incomplete response, that part is kept directly before `read_at`, so that
    // the new bytes continue it.
    input: Vec<u8>,
    read_at: usize,
    partial_len: usize,
    /// How long to wait for the response of the server, in milliseconds.
    pub timeout_ms: u16,
}

impl Connection {
    pub fn connect(address: SocketAddr) -> Result<Self> {
        let socket =
            TcpStream::connect(address).with_context(|| format!("connecting to {address}"))?;
        Self::new(socket).with_context(|| format!("preparing the connection to {address}"))
    }

    /// Creates a connection from a socket.
    ///
    /// # Errors
    /// When an option of the socket cannot be set.
    pub fn new(socket: TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        let input = vec![0; PARTIAL_BYTES_MAX + READ_BYTES + PAGE_BYTES];
        let read_at = PARTIAL_BYTES_MAX + input.as_ptr().align_offset(PAGE_BYTES);
        let mut conn = Self {
            socket,
            out: Vec::new(),
            sent: 0,
            input,
            read_at,
            partial_len: 0,
            timeout_ms: DEFAULT_TIMEOUT_MS,
        };
        conn.out.reserve(2 * WRITE_BYTES + PAGE_BYTES);
        conn.reset_out();
        Ok(conn)
    }

    pub fn unsent(&self) -> usize {
        self.out.len() - self.sent
    }

    /// Writes as many buffered bytes as the socket accepts. Returns whether any were written.
    ///
    /// # Errors
    /// When the peer has closed.
    pub fn flush(&mut self) -> Result<bool> {
        let mut wrote = false;
        while self.sent < self.out.len() {
            match self.socket.write(&self.out[self.sent..]) {
                Ok(bytes) => {
                    self.sent += bytes;
                    wrote = true;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.discard_sent();
                    return Ok(wrote);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error).context("writing to the peer"),
            }
        }

        if wrote {
            self.reset_out();
        }
        Ok(wrote)
    }

    /// Reads once from the socket, and returns whether anything was read. `parse` is called with all unparsed
    /// input and with the output buffer for replies. It must return the number of bytes that it has parsed.
    ///
    /// # Errors
    /// When the peer has closed, or `parse` rejects the input.
    pub fn receive(
        &mut self,
        parse: impl FnOnce(&[u8], &mut Vec<u8>) -> Result<usize>,
    ) -> Result<bool> {
        let received = match self
            .socket
            .read(&mut self.input[self.read_at..][..READ_BYTES])
        {
            Ok(0) => {
                let eof = io::Error::from(ErrorKind::UnexpectedEof);
                return Err(eof).context("the peer closed the connection");
            }
            Ok(received) => received,
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                return Ok(false);
            }
            Err(error) => return Err(error).context("reading from the peer"),
        };

        let unparsed = self.read_at - self.partial_len..self.read_at + received;
        let consumed = parse(&self.input[unparsed.clone()], &mut self.out)?;
        let partial = unparsed.start + consumed..unparsed.end;
        ensure!(
            partial.len() <= PARTIAL_BYTES_MAX,
            "a response of more than {PARTIAL_BYTES_MAX} bytes"
        );
        self.partial_len = partial.len();
        self.input
            .copy_within(partial, self.read_at - self.partial_len);
        Ok(true)
    }

    /// Returns the socket and the events to wait for: input, and space for output if there are unsent bytes.
    pub fn poll_fd(&self) -> PollFd<'_> {
        let writable = if self.unsent() > 0 {
            PollFlags::POLLOUT
        } else {
            PollFlags::empty()
        };
        PollFd::new(self.socket.as_fd(), PollFlags::POLLIN | writable)
    }

    /// Waits until the connection can be read or written.
    ///
    /// # Errors
    /// When the peer does not respond within `timeout_ms`.
    pub fn wait(&self) -> Result<()> {
        wait_for(&mut [self.poll_fd()], self.timeout_ms)
    }

    /// Sends a request and waits for its response. `response_len` gets all bytes received so far, and returns the
    /// length of the response once it is complete.
    ///
    /// # Errors
    /// When the peer closes the connection or times out, or `response_len` rejects the response.
    pub fn round_trip(
        &mut self,
        request: &[u8],
        mut response_len: impl FnMut(&[u8]) -> Result<Option<usize>>,
    ) -> Result<()> {
        self.out.extend_from_slice(request);
        let mut is_complete = false;
        while !is_complete {
            self.flush()?;
            self.wait()?;
            self.receive(|bytes, _| {
                let response = response_len(bytes)?;
                is_complete = response.is_some();
                Ok(response.unwrap_or(0))
            })?;
        }
        Ok(())
    }

    // Removes sent bytes from `out`. Without this, `out` would grow without limit if the peer never accepts all of it.
    fn discard_sent(&mut self) {
        if self.sent > SENT_BYTES_MAX {
            let pad = self.out.as_ptr().align_offset(PAGE_BYTES);
            self.out.drain(pad..self.sent);
            self.sent = pad;
        }
    }

    // Empties `out` and pads it, so that the next write begins at a page boundary.
    fn reset_out(&mut self) {
        self.out.clear();
        let pad = self.out.as_ptr().align_offset(PAGE_BYTES);
        self.out.resize(pad, 0);
        self.sent = pad;
    }
}

/// Returns `true` if the error means that the connection broke. Returns `false` for other errors, such as a
/// wrong response from the peer.
pub fn is_io_error(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some()
}

/// Waits until one of the connections can be read or written.
///
/// # Errors
/// When none becomes ready within 30 seconds.
pub fn wait(fds: &mut [PollFd<'_>]) -> Result<()> {
    wait_for(fds, DEFAULT_TIMEOUT_MS)
}

/// Waits until one of the connections can be read or written, or until `timeout_ns` nanoseconds have passed.
pub fn wait_ns(fds: &mut [PollFd<'_>], timeout_ns: u64) -> Result<()> {
    let timeout = TimeSpec::from_duration(Duration::from_nanos(timeout_ns));
    match ppoll(fds, Some(timeout), None) {
        Ok(_) | Err(Errno::EINTR) => Ok(()),
        Err(error) => Err(error).context("waiting for the peer"),
    }
}

fn wait_for(fds: &mut [PollFd<'_>], timeout_ms: u16) -> Result<()> {
    loop {
        match poll(fds, PollTimeout::from(timeout_ms)) {
            Ok(0) => bail!("the peer did not respond within {timeout_ms} ms"),
            Ok(_) => return Ok(()),
            Err(Errno::EINTR) => {}
            Err(error) => return Err(error).context("waiting for the peer"),
        }
    }
}
