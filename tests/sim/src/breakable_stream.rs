//! A client's connection that the simulation can break.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

/// A handle that breaks a connection. Clones break the same connection.
#[derive(Clone, Default)]
pub struct ConnectionBreaker(Arc<Mutex<BreakerState>>);

#[derive(Default)]
struct BreakerState {
    is_broken: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl ConnectionBreaker {
    /// Whether the connection still exists.
    pub fn is_used(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Breaks the connection for both ends.
    pub fn disconnect(&self) {
        let mut state = self.0.lock();
        state.is_broken = true;
        let wakers = [state.reader.take(), state.writer.take()];
        drop(state);
        wakers.into_iter().flatten().for_each(Waker::wake);
    }
}

/// The broker's end of a connection. When the simulation breaks the connection, the broker closes this end, and the
/// client sees the end of the stream.
pub struct BreakableStream {
    stream: DuplexStream,
    breaker: ConnectionBreaker,
}

impl BreakableStream {
    pub fn new(stream: DuplexStream) -> (Self, ConnectionBreaker) {
        let breaker = ConnectionBreaker::default();
        (
            Self {
                stream,
                breaker: breaker.clone(),
            },
            breaker,
        )
    }

    fn check(&self, waker: impl FnOnce(&mut BreakerState)) -> io::Result<()> {
        let mut state = self.breaker.0.lock();
        if state.is_broken {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        waker(&mut state);
        Ok(())
    }
}

impl AsyncRead for BreakableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(|state| state.reader = Some(context.waker().clone()))?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for BreakableStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(|state| state.writer = Some(context.waker().clone()))?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(|_| {})?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
