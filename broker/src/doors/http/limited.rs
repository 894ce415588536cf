//! Limits the number of HTTP connections, and how long each may last.
//!
//! At most [`REQUESTS_MAX`] connections are open. Event streams are counted separately. When the limit is
//! reached, a new connection replaces one whose client is idle, sends slowly or does not read its reply
//! ([`Places`]).
//!
//! Only a few slow requests of each kind run at the same time ([`wait_turn`]). Even all kinds together cannot occupy
//! all connections, so health checks are always answered.
//!
//! A connection is closed after [`CONNECTION_MAX`], even if it is active, unless it is an event stream. For
//! an event stream, the time limit restarts with each byte that the client reads.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{ConnectInfo, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::serve::Listener;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Sleep, sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::guard::BODY_BYTES_MAX;
use super::problem::Problem;
use crate::places::{Noting, Place, Places};

/// The maximum number of HTTP connections at once, not counting event streams (`/api/live`). This is enough for a
/// metrics scraper, a health check and a few users.
pub(super) const REQUESTS_MAX: usize = 64;

/// The maximum number of event streams (`/api/live`) at once.
pub(super) const STREAMS_MAX: usize = 32;

/// The maximum number of HTTP connections at once, including event streams (`/api/live`).
pub const CONNECTIONS_MAX: usize = REQUESTS_MAX + STREAMS_MAX;

/// The maximum lifetime of a connection. The limit does not harm Prometheus and other scrapers, because a scrape takes
/// only milliseconds and they can reconnect. Event streams (`/api/live`) are an exception: a stream is closed only if
/// its client reads nothing for this long.
pub(super) const CONNECTION_MAX: Duration = Duration::from_secs(60);

/// Each kind of request has a limit on how many may run at once. A request over the limit waits this long for its turn,
/// and is then refused.
const TURN_WAIT: Duration = Duration::from_secs(10);

/// A connection that fails when it has lasted too long, or when the broker evicts it to make room for another one.
pub(super) struct LimitedConnection<S> {
    socket: Noting<S>,
    time_is_up: Pin<Box<Sleep>>,
    lost: Pin<Box<WaitForCancellationFutureOwned>>,
    pub(super) lease: Lease,
}

/// The part of a connection's state that is available to request handlers.
#[derive(Clone)]
pub(super) struct Lease {
    place: Arc<Place>,
    is_stream: Arc<AtomicBool>,
}

impl Lease {
    /// Returns the address of the client.
    pub(super) fn from(&self) -> IpAddr {
        self.place.from()
    }

    /// Turns the connection into an event stream, which does not count towards [`REQUESTS_MAX`].
    pub(super) fn extend(&self) {
        self.is_stream.store(true, Ordering::Relaxed);
        self.place.give_back();
    }
}

/// Waits until the number of running requests of this kind is below its limit, and then answers the request. Used for
/// requests that may take long.
pub(super) async fn wait_turn(
    State(places): State<Arc<Places>>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    request: Request,
    next: Next,
) -> Response {
    // The body is read first, and only then does the request count towards the limit for its kind. Otherwise,
    // a client that sends slowly would keep the requests of other clients waiting.
    let (head, body) = request.into_parts();
    let Ok(body) = to_bytes(body, BODY_BYTES_MAX).await else {
        let text = format!("the body is longer than {BODY_BYTES_MAX} bytes or incomplete");
        return Problem::nonsense(text).into_response();
    };
    let busy = || {
        Problem::passing("too many requests at the moment: try again, or ask another broker")
            .into_response()
    };
    // While the request waits, the broker may evict its connection to make room for another client
    // (`lease.place.lost()`). The request must then be ended here, because the HTTP library (hyper) notices an eviction
    // only when it uses the socket. It does not use the socket until it has handled the requests already received.
    let place = tokio::select! {
        place = places.wait(lease.from()) => place,
        () = sleep(TURN_WAIT) => return busy(),
        () = lease.place.lost().cancelled() => return busy(),
    };
    lease.place.serve(true);
    let answer = tokio::select! {
        answer = next.run(Request::from_parts(head, Body::from(body))) => answer,
        () = place.lost().cancelled() => busy(),
        () = lease.place.lost().cancelled() => busy(),
    };
    lease.place.serve(false);
    answer
}

/// Accepts the next connection, and reserves one of the limited connection slots (`places`) for it.
pub(super) async fn accept(listener: &mut TcpListener, places: &Arc<Places>) -> (TcpStream, Place) {
    // After an error, axum's own `accept` waits a little and tries again.
    let (socket, peer) = Listener::accept(listener).await;
    // If all connection slots (`places`) are taken, the new connection evicts another. It has to wait if none can be
    // evicted, or if too many evicted connections are still closing.
    let place = places.wait(peer.ip()).await;
    place.serve(false);
    // This timeout closes an event stream soon after its client has vanished. By default, TCP would wait for
    // a quarter of an hour. If the option cannot be set, that default applies.
    let _ = SockRef::from(&socket).set_tcp_user_timeout(Some(CONNECTION_MAX));
    (socket, place)
}

impl<S> LimitedConnection<S> {
    pub(super) fn new(socket: S, place: Arc<Place>) -> Self {
        Self {
            lost: Box::pin(place.lost().clone().cancelled_owned()),
            socket: Noting { under: socket, place: place.clone() },
            time_is_up: Box::pin(sleep(CONNECTION_MAX)),
            lease: Lease { place, is_stream: Arc::default() },
        }
    }

    /// Fails when the connection has lasted too long, or when the broker evicts it to make room for another one.
    /// Otherwise, makes sure that the current task is woken when either happens.
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let is_over = self.time_is_up.as_mut().poll(context).is_ready()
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
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(context)?;
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        if written.is_ready() && self.lease.is_stream.load(Ordering::Relaxed) {
            self.time_is_up.set(sleep(CONNECTION_MAX));
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
