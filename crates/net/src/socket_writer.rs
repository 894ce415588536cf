//! Writes to a socket so that a client that reads slowly can be distinguished from a client that does not read.
//!
//! Linux reports a full socket as writable only when a third of its buffer is free, which can be more than a megabyte.
//! A slow client may need minutes to read that much, and the broker would disconnect it for not reading. But the socket
//! accepts bytes as soon as it has any free space. So a write that waits is retried regularly.
//!
//! A smaller buffer would also help, but it would block a client that sends many requests before it reads the
//! responses.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nix::sys::socket::MsgFlags;
use socket2::SockRef;
use tokio::io::AsyncWrite;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::{Sleep, sleep};

/// The time between two attempts to write to a full socket. It is shorter than every timeout after which the broker
/// disconnects a client that does not read.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The write half of a socket. While the socket is full, a write is retried regularly.
pub struct SocketWriter {
    socket: OwnedWriteHalf,
    /// The timer for the next attempt, while the socket is not reported as writable.
    retry: Option<Pin<Box<Sleep>>>,
}

/// Returns the read and write halves of a socket.
pub fn split(socket: TcpStream) -> (OwnedReadHalf, SocketWriter) {
    let (reader, socket) = socket.into_split();
    (
        reader,
        SocketWriter {
            socket,
            retry: None,
        },
    )
}

impl SocketWriter {
    /// Returns `written`, the result of an ordinary write of `slices`, if it is ready. Otherwise sends `slices`
    /// directly to the socket each time the retry timer expires, until the socket accepts some bytes.
    fn or_retry(
        &mut self,
        written: Poll<io::Result<usize>>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.retry = None;
            return written;
        }
        loop {
            let retry = self
                .retry
                .get_or_insert_with(|| Box::pin(sleep(RETRY_INTERVAL)));
            ready!(retry.as_mut().poll(context));
            let socket = SockRef::from(self.socket.as_ref());
            match socket.send_vectored_with_flags(slices, MsgFlags::MSG_NOSIGNAL.bits()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.retry = None,
                // The timer stays expired, so that the next writes fill the remaining space at once.
                sent => return Poll::Ready(sent),
            }
        }
    }
}

impl AsyncWrite for SocketWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.or_retry(written, context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, slices);
        self.or_retry(written, context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
