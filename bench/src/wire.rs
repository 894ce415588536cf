//! A non-blocking connection with an input and an output buffer.
//!
//! The buffers are aligned to a page boundary to keep copies fast. On some processors, a copy is five times
//! slower if its target address is 16 bytes above its source address, modulo 4 KiB. A copy from the
//! beginning of a page into a large `Vec` is such a case, because the `Vec` begins 16 bytes after a page
//! boundary. Without alignment, these slow copies would distort the measurements.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll, ppoll};
use nix::sys::time::TimeSpec;

/// The size of a page, to which buffers are aligned.
const PAGE: usize = 4_096;

/// The number of bytes that are collected for one write.
pub const WRITE_BYTES: usize = 64 << 10;

/// The maximum number of already sent bytes at the front of the output buffer. If there are more, they are removed.
const SENT_BYTES_MAX: usize = 4 << 20;

/// The maximum number of bytes of one read.
const READ_BYTES: usize = 256 << 10;

/// The size of the buffer for a partly received answer, in bytes. This is enough for two records of 64 KiB.
const KEPT_BYTES: usize = 128 << 10;

/// How long to wait for the answer of a server, in milliseconds. After that, the bench treats the server as
/// hung and gives up, so that an unattended run does not block forever.
const SILENCE_MS: u16 = 30_000;

/// A connection to a server.
pub struct Wire {
    socket: TcpStream,
    /// The output buffer: append here, then call `flush`. The bytes before `sent` are already sent.
    pub out: Vec<u8>,
    sent: usize,
    // The input buffer. Each read from the socket stores its bytes at `read_at`, which is a page boundary. If
    // the previous read ended with an incomplete answer, that part is kept directly before `read_at`, so that
    // the new bytes continue it.
    input: Vec<u8>,
    read_at: usize,
    kept: usize,
    /// How long to wait for the answer of the server, in milliseconds.
    pub patience_ms: u16,
}

impl Wire {
    /// Connects.
    ///
    /// # Errors
    /// When no server listens at the address.
    pub fn connect(address: SocketAddr) -> anyhow::Result<Self> {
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
        let input = vec![0; KEPT_BYTES + READ_BYTES + PAGE];
        let read_at = KEPT_BYTES + input.as_ptr().align_offset(PAGE);
        let mut wire = Self {
            socket,
            out: Vec::new(),
            sent: 0,
            input,
            read_at,
            kept: 0,
            patience_ms: SILENCE_MS,
        };
        wire.out.reserve(2 * WRITE_BYTES + PAGE);
        wire.restart_out();
        Ok(wire)
    }

    /// Returns the number of bytes that are not sent yet.
    pub fn unsent(&self) -> usize {
        self.out.len() - self.sent
    }

    /// Writes as many buffered bytes as the socket accepts. Returns whether any were written.
    ///
    /// # Errors
    /// When the peer has closed.
    pub fn flush(&mut self) -> anyhow::Result<bool> {
        let mut any = false;
        while self.sent < self.out.len() {
            match self.socket.write(&self.out[self.sent..]) {
                Ok(bytes) => {
                    self.sent += bytes;
                    any = true;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.forget_sent();
                    return Ok(any);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error).context("writing to the peer"),
            }
        }
        if any {
            self.restart_out();
        }
        Ok(any)
    }

    /// Reads once from the socket, and returns whether anything was read. `parse` is called with all unparsed
    /// input and with the output buffer for replies. It must return the number of bytes that it has parsed.
    ///
    /// # Errors
    /// When the peer has closed, or `parse` refuses the input.
    pub fn receive(
        &mut self,
        parse: impl FnOnce(&[u8], &mut Vec<u8>) -> anyhow::Result<usize>,
    ) -> anyhow::Result<bool> {
        let came = match self.socket.read(&mut self.input[self.read_at..][..READ_BYTES]) {
            Ok(0) => {
                let gone = io::Error::from(ErrorKind::UnexpectedEof);
                return Err(gone).context("the peer closed the connection");
            }
            Ok(came) => came,
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                return Ok(false);
            }
            Err(error) => return Err(error).context("reading from the peer"),
        };
        let whole = self.read_at - self.kept..self.read_at + came;
        let consumed = parse(&self.input[whole.clone()], &mut self.out)?;
        let left = whole.start + consumed..whole.end;
        ensure!(left.len() <= KEPT_BYTES, "an answer of more than {KEPT_BYTES} bytes");
        self.kept = left.len();
        self.input.copy_within(left, self.read_at - self.kept);
        Ok(true)
    }

    /// Returns the socket and the events to wait for: input, and space for output if there are unsent bytes.
    pub fn poll_fd(&self) -> PollFd<'_> {
        let room = if self.unsent() > 0 { PollFlags::POLLOUT } else { PollFlags::empty() };
        PollFd::new(self.socket.as_fd(), PollFlags::POLLIN | room)
    }

    /// Waits until the connection can be read or written.
    ///
    /// # Errors
    /// When the peer is silent for `patience_ms`.
    pub fn wait(&self) -> anyhow::Result<()> {
        wait_for(&mut [self.poll_fd()], self.patience_ms)
    }

    /// Sends a request and waits for its answer. `done` gets all bytes received so far, and returns the length of the
    /// answer once it is complete.
    ///
    /// # Errors
    /// When the peer closes, falls silent, or `done` refuses the answer.
    pub fn ask(
        &mut self,
        request: &[u8],
        mut done: impl FnMut(&[u8]) -> anyhow::Result<Option<usize>>,
    ) -> anyhow::Result<()> {
        self.out.extend_from_slice(request);
        let mut answered = false;
        while !answered {
            self.flush()?;
            self.wait()?;
            self.receive(|bytes, _| {
                let answer = done(bytes)?;
                answered = answer.is_some();
                Ok(answer.unwrap_or(0))
            })?;
        }
        Ok(())
    }

    // Removes sent bytes from `out`. Without this, `out` would grow without limit if the peer never accepts all of it.
    fn forget_sent(&mut self) {
        if self.sent > SENT_BYTES_MAX {
            let pad = self.out.as_ptr().align_offset(PAGE);
            self.out.drain(pad..self.sent);
            self.sent = pad;
        }
    }

    // Empties `out` and pads it, so that the next write begins at a page boundary.
    fn restart_out(&mut self) {
        self.out.clear();
        let pad = self.out.as_ptr().align_offset(PAGE);
        self.out.resize(pad, 0);
        self.sent = pad;
    }
}

/// Returns `true` if the error means that the connection broke. Returns `false` for other errors, such as a
/// wrong answer from the peer.
pub fn is_broken(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some()
}

/// Waits until one of the connections can be read or written.
///
/// # Errors
/// When all are silent for half a minute.
pub fn wait(fds: &mut [PollFd<'_>]) -> anyhow::Result<()> {
    wait_for(fds, SILENCE_MS)
}

/// Waits until one of the connections can be read or written, or until `most_ns` nanoseconds have passed.
///
/// # Errors
/// When the system cannot wait.
pub fn wait_ns(fds: &mut [PollFd<'_>], most_ns: u64) -> anyhow::Result<()> {
    let most = TimeSpec::from_duration(Duration::from_nanos(most_ns));
    match ppoll(fds, Some(most), None) {
        Ok(_) | Err(Errno::EINTR) => Ok(()),
        Err(error) => Err(error).context("waiting for the peer"),
    }
}

fn wait_for(fds: &mut [PollFd<'_>], patience_ms: u16) -> anyhow::Result<()> {
    loop {
        match poll(fds, PollTimeout::from(patience_ms)) {
            Ok(0) => bail!("the peer was silent for {patience_ms} ms"),
            Ok(_) => return Ok(()),
            Err(Errno::EINTR) => {}
            Err(error) => return Err(error).context("waiting for the peer"),
        }
    }
}
