//! Ends an HTTP connection that has lasted too long or was evicted.
//!
//! A connection is closed after [`MAX_LIFETIME`], even if it is active. For an event stream and for a messaging
//! client, the time limit restarts with each byte that the client reads. It does not apply while the broker works on
//! a request for messages, which has a time limit of its own.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use aklight_net::connection_limit::{ActivityTracker, ConnectionPermit};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::{ConnectionContext, ConnectionPermits};

/// The maximum lifetime of a connection. The limit does not harm Prometheus and other scrapers, because a scrape takes
/// only milliseconds and they can reconnect. Event streams (`/api/live`) are an exception: a stream is closed only if
/// its client reads nothing for this long.
const MAX_LIFETIME: Duration = Duration::from_secs(60);

/// A connection that fails when it has lasted too long, or when the broker evicts it.
pub(crate) struct LimitedConnection<S> {
    socket: ActivityTracker<S>,
    deadline: Pin<Box<Sleep>>,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    pub(crate) conn: ConnectionContext,
}

/// Sets the TCP options of a new connection.
pub(crate) fn set_socket_options(socket: &TcpStream) {
    // Without `TCP_NODELAY`, a server-sent event could be delayed until TCP has acknowledged the previous one.
    let _ = socket.set_nodelay(true);
    // This timeout closes an event stream soon after its client has vanished. By default, TCP would wait for
    // a quarter of an hour. If the option cannot be set, that default applies.
    let _ = SockRef::from(socket).set_tcp_user_timeout(Some(MAX_LIFETIME));
}

impl<S> LimitedConnection<S> {
    pub(crate) fn new(socket: S, permit: Arc<ConnectionPermit>, is_tls: bool) -> Self {
        let permits = Arc::new(ConnectionPermits {
            initial: permit.clone(),
            authenticated: OnceLock::new(),
            messaging: OnceLock::new(),
            long_body: Mutex::default(),
            account: Mutex::default(),
            is_stream: AtomicBool::new(false),
            is_response_pending: AtomicBool::new(false),
        });
        Self {
            evicted: Box::pin(permit.evicted().clone().cancelled_owned()),
            socket: ActivityTracker { inner: socket, permit },
            deadline: Box::pin(sleep(MAX_LIFETIME)),
            conn: ConnectionContext { is_tls, permits },
        }
    }

    /// Fails when the connection has lasted too long, or when the broker evicts it.
    /// Otherwise, makes sure that the current task is woken when either happens.
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let permit = self.conn.permit();
        if !Arc::ptr_eq(permit, &self.socket.permit) {
            self.evicted.set(permit.evicted().clone().cancelled_owned());
            self.socket.permit = permit.clone();
        }
        let is_timed = !self.conn.permits.is_response_pending.load(Ordering::Relaxed);
        let is_expired = is_timed && self.deadline.as_mut().poll(context).is_ready()
            || self.evicted.as_mut().poll(context).is_ready();
        if is_expired { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedConnection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedConnection<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.conn.permits.is_response_pending.swap(false, Ordering::Relaxed) {
            self.deadline.set(sleep(MAX_LIFETIME));
        }
        self.check(context)?;
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, buffers);
        let ConnectionPermits { is_stream, messaging, .. } = &*self.conn.permits;
        if written.is_ready() && (is_stream.load(Ordering::Relaxed) || messaging.get().is_some()) {
            self.deadline.set(sleep(MAX_LIFETIME));
        }
        written
    }

    /// Always true. Otherwise hyper would copy each response into a buffer, which does not shrink until the connection
    /// ends.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The time limit is checked here too. With TLS, a flush or a shutdown can block if the client does not read.
        self.check(context)?;
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
