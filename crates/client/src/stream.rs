//! The connection of an async client to a broker, with or without TLS.
//!
//! TLS keeps written bytes in a buffer of its own while the socket is full. [`MaybeTlsStream::step`] therefore always
//! flushes, even if the caller has nothing more to write. Otherwise the end of a large request would never be sent.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use super::socket::eof_error;

/// A TCP stream or a TLS stream.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Duplex for T {}

/// An open connection.
pub(super) struct MaybeTlsStream(Box<dyn Duplex>);

impl std::fmt::Debug for MaybeTlsStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MaybeTlsStream").finish_non_exhaustive()
    }
}

impl MaybeTlsStream {
    pub(super) fn new(stream: impl Duplex + 'static) -> Self {
        Self(Box::new(stream))
    }

    /// Waits until some bytes of `out` were sent, or some received bytes were appended to `input`. The end of the
    /// stream is an error. It is safe to cancel the call.
    pub(super) async fn step(
        &mut self,
        mut input: Option<&mut BytesMut>,
        out: &mut impl Buf,
    ) -> io::Result<()> {
        poll_fn(|context| {
            let written = self.poll_write(context, out);
            let Some(input) = input.as_deref_mut() else { return written };
            // Received bytes take precedence over a failed write, because they may explain why the broker has closed.
            match pin!(self.0.read_buf(input)).poll(context) {
                Poll::Pending => written,
                Poll::Ready(Ok(0)) => Poll::Ready(Err(eof_error())),
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    Poll::Ready(Err(eof_error()))
                }
                Poll::Ready(read) => Poll::Ready(read.map(drop)),
            }
        })
        .await
    }

    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        out: &mut impl Buf,
    ) -> Poll<io::Result<()>> {
        let stream = Pin::new(&mut self.0);
        if out.has_remaining() {
            return stream.poll_write(context, out.chunk()).map_ok(|written| out.advance(written));
        }
        match stream.poll_flush(context) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncWriteExt, BufWriter, duplex};

    use super::*;

    /// Like TLS, a `BufWriter` accepts more bytes than the connection can take.
    #[tokio::test]
    async fn buffered_bytes_are_flushed_while_waiting_for_a_reply() {
        let (client, mut server) = duplex(4);
        let mut stream = MaybeTlsStream::new(BufWriter::new(client));
        let broker = tokio::spawn(async move {
            server.read_exact(&mut [0; 100]).await?;
            server.write_all(b"OK\n").await
        });
        let (mut input, mut out) = (BytesMut::new(), &[b'x'; 100][..]);
        while input.is_empty() {
            let step = stream.step(Some(&mut input), &mut out);
            tokio::time::timeout(Duration::from_secs(30), step)
                .await
                .expect("in time")
                .expect("open");
        }
        broker.await.expect("no panic").expect("replied");
    }
}
