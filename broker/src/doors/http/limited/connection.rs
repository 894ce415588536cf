//! Accepts HTTP connections, and ends a connection that has lasted too long or was evicted to make room for another.
//!
//! A connection is closed after [`CONNECTION_MAX`], even if it is active. For an event stream and for a messaging
//! client, the time limit restarts with each byte that the client reads. It does not apply while the broker works on
//! a request for messages, which has a time limit of its own.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::serve::Listener;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Sleep, sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::{Held, Lease};
use crate::places::{Noting, Place, Places};

/// The maximum lifetime of a connection. The limit does not harm Prometheus and other scrapers, because a scrape takes
/// only milliseconds and they can reconnect. Event streams (`/api/live`) are an exception: a stream is closed only if
/// its client reads nothing for this long.
const CONNECTION_MAX: Duration = Duration::from_secs(60);

/// A connection that fails when it has lasted too long, or when the broker evicts it to make room for another one.
pub(crate) struct LimitedConnection<S> {
    socket: Noting<S>,
    time_is_up: Pin<Box<Sleep>>,
    lost: Pin<Box<WaitForCancellationFutureOwned>>,
    pub(crate) lease: Lease,
}

/// Accepts the next connection, and reserves one of the limited connection slots (`places`) for it.
pub(crate) async fn accept(listener: &mut TcpListener, places: &Arc<Places>) -> (TcpStream, Place) {
    // Yielding lets earlier connections read their requests. Otherwise, in a burst of connections, the later ones would
    // evict the earlier ones.
    tokio::task::yield_now().await;
    // After an error, axum's own `accept` waits a little and tries again.
    let (socket, peer) = Listener::accept(listener).await;
    // If all connection slots (`places`) are taken, the new connection evicts another. It has to wait if none can be
    // evicted, or if too many evicted connections are still closing.
    let place = places.wait(peer.ip()).await;
    place.serve(false);
    // Without `TCP_NODELAY`, a server-sent event could be held back until TCP has acknowledged the previous one.
    let _ = socket.set_nodelay(true);
    // This timeout closes an event stream soon after its client has vanished. By default, TCP would wait for
    // a quarter of an hour. If the option cannot be set, that default applies.
    let _ = SockRef::from(&socket).set_tcp_user_timeout(Some(CONNECTION_MAX));
    (socket, place)
}

impl<S> LimitedConnection<S> {
    pub(crate) fn new(socket: S, place: Arc<Place>, is_tls: bool) -> Self {
        let held = Arc::new(Held {
            first: place.clone(),
            known: OnceLock::new(),
            messaging: OnceLock::new(),
            long_body: Mutex::default(),
            counted: Mutex::default(),
            is_stream: AtomicBool::new(false),
            is_answer_due: AtomicBool::new(false),
        });
        Self {
            lost: Box::pin(place.lost().clone().cancelled_owned()),
            socket: Noting { under: socket, place },
            time_is_up: Box::pin(sleep(CONNECTION_MAX)),
            lease: Lease { is_tls, held },
        }
    }

    /// Fails when the connection has lasted too long, or when the broker evicts it to make room for another one.
    /// Otherwise, makes sure that the current task is woken when either happens.
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let place = self.lease.place();
        if !Arc::ptr_eq(place, &self.socket.place) {
            self.lost.set(place.lost().clone().cancelled_owned());
            self.socket.place = place.clone();
        }
        let is_timed = !self.lease.held.is_answer_due.load(Ordering::Relaxed);
        let is_over = is_timed && self.time_is_up.as_mut().poll(context).is_ready()
            || self.lost.as_mut().poll(context).is_ready();
        if is_over { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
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
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.lease.held.is_answer_due.swap(false, Ordering::Relaxed) {
            self.time_is_up.set(sleep(CONNECTION_MAX));
        }
        self.check(context)?;
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, pieces);
        let Held { is_stream, messaging, .. } = &*self.lease.held;
        if written.is_ready() && (is_stream.load(Ordering::Relaxed) || messaging.get().is_some()) {
            self.time_is_up.set(sleep(CONNECTION_MAX));
        }
        written
    }

    /// Always true. Otherwise hyper would copy each answer into a buffer, which does not shrink until the connection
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
