//! Limits the number of HTTP connections, and of the requests that run at once.
//!
//! Each kind of client has its own pool of connection permits ([`ConnectionLimiter`]), so unauthenticated clients
//! cannot crowd out authenticated ones:
//!
//! - A new connection takes one of [`UNAUTHENTICATED_MAX`] permits. With authentication off, it stays in that pool.
//! - An authenticated connection moves to a pool of [`AUTHENTICATED_MAX`] permits.
//! - A connection that sends, receives or subscribes to messages ([`RequestClass::Messages`]) moves to a pool of
//!   [`MESSAGING_MAX`] permits, and stays there. One account can take only its quota of that pool.
//!
//! When a limit is reached, a new connection replaces one whose client is idle, sends slowly or does not read its
//! response.
//!
//! Only a few slow requests of each class run at the same time ([`ConcurrencyLimits`]). All classes together cannot
//! occupy all connections, so health checks are always served. Messaging requests are exempt from these limits, because
//! thousands of them may wait at once.
//!
//! A connection is closed after [`MAX_LIFETIME`], even if it is active. For an event stream and for a messaging
//! client, the time limit restarts with each byte that the client reads. It does not apply while the broker works on
//! a request for messages, which has a time limit of its own.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use aklight_auth::{AuthError, ConnectionGuard, Principal};
use aklight_common::clock::SharedClock;
use aklight_net::connection_limit::{ActivityTracker, ConnectionLimiter, ConnectionPermit};
use aklight_store::account_semaphore::{AccountPermit, AccountSemaphore};
use axum::body::{Body, Bytes, HttpBody};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep, timeout};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::body;
use super::problem::Problem;

/// The maximum number of unauthenticated connections. With authentication off, this is enough for a metrics scraper, a
/// health check and a few users.
pub(super) const UNAUTHENTICATED_MAX: usize = 64;

/// The maximum number of authenticated connections, not counting event streams. A browser opens up to six.
const AUTHENTICATED_MAX: usize = 256;

/// The maximum number of connections that send, receive or subscribe to messages. It is enough for 10,000 event streams
/// and a few thousand long-polling workers.
pub const MESSAGING_MAX: usize = 16_384;

/// The number of messaging connections that are allowed even if the system's limit on open files is low.
const MESSAGING_MIN: usize = 32;

/// The number of file descriptors that the HTTP server needs. Messaging clients can use up to [`MESSAGING_MAX`] more.
pub const CONNECTIONS_MAX: usize = UNAUTHENTICATED_MAX + AUTHENTICATED_MAX + MESSAGING_MIN;

/// A request body of up to this many bytes is read without waiting for a permit (see `LONG_BODIES_MAX`). This is enough
/// for ten messages of the usual size.
pub(super) const SHORT_BODY_BYTES: u64 = 8 << 10;

/// The maximum number of request bodies in memory that are longer than `SHORT_BODY_BYTES`. Each takes a permit.
const LONG_BODIES_MAX: usize = 96;

/// The maximum number of long bodies from unauthenticated connections. The body of a signed request must be read before
/// its signature can be checked, so any client can take these permits, with at most 13 MiB.
const PRE_AUTH_BODIES_MAX: usize = 4;

/// The time that a client gets to send a long body before its permit may be given to another client.
const LONG_BODY_GRACE: Duration = Duration::from_secs(5);

/// Replaces `LONG_BODY_GRACE` for unauthenticated connections. They share only a few permits, so the time is longer.
/// Otherwise clients on a slow link would keep evicting each other.
const PRE_AUTH_BODY_GRACE: Duration = Duration::from_secs(60);

/// The maximum length of the request line and headers in bytes. It is also nginx's limit for one header.
pub(super) const HEADER_BYTES_MAX: usize = 8192;

/// How long the broker waits for the request headers. A scraper that polls every 15 seconds keeps its connection.
pub(super) const HEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a request over the concurrency limit of its class waits for a permit before it is rejected.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The part of a connection's state that is available to request handlers.
#[derive(Clone)]
pub(crate) struct ConnectionContext {
    pub(super) is_tls: bool,
    permits: Arc<ConnectionPermits>,
}

struct ConnectionPermits {
    /// The permit acquired when the connection was accepted.
    initial: Arc<ConnectionPermit>,
    /// The permit from the pool for authenticated clients, once the connection has moved there.
    authenticated: OnceLock<Arc<ConnectionPermit>>,
    /// The permit from the pool for messaging clients, once the connection has moved there.
    messaging: OnceLock<Arc<ConnectionPermit>>,
    /// The permit from the pool for long bodies, if the current request has a long body.
    long_body: Mutex<Option<ConnectionPermit>>,
    /// The account whose connection limit this connection counts towards. The account can change, because a proxy may
    /// use one connection for several accounts.
    account: Mutex<Option<AccountConnection>>,
    is_stream: AtomicBool,
    /// Whether the broker is working on a request that sends or receives messages, and has not begun to write the
    /// response. Meanwhile, the time limit of the connection does not apply.
    is_response_pending: AtomicBool,
}

/// A connection as it is counted towards the quota of an account.
struct AccountConnection {
    account: String,
    /// The name under which the connections of its pool are counted.
    pool: &'static str,
    _guard: ConnectionGuard,
}

impl ConnectionContext {
    /// Returns the connection's current permit.
    pub(super) fn permit(&self) -> &Arc<ConnectionPermit> {
        let ConnectionPermits {
            messaging,
            authenticated,
            initial,
            ..
        } = &*self.permits;
        messaging.get().or(authenticated.get()).unwrap_or(initial)
    }

    /// Whether the connection is still one of the [`UNAUTHENTICATED_MAX`] new connections.
    fn is_unauthenticated(&self) -> bool {
        Arc::ptr_eq(self.permit(), &self.permits.initial)
    }

    pub(super) fn peer_ip(&self) -> IpAddr {
        self.permit().peer_ip()
    }

    /// Counts the connection towards the limit of the principal's account, and moves it to the pool `authenticated`. If
    /// that pool is full, the connection keeps its current permit.
    pub(super) fn mark_authenticated(
        &self,
        principal: &Principal,
        limits: &ConcurrencyLimits,
    ) -> Result<(), AuthError> {
        let Some(name) = principal.account_name() else {
            return Ok(());
        };

        // Messaging connections have a quota of their own. Their pool can be so small that an account's share of all
        // connections would fill it.
        let (pool, limit) = if self.permits.messaging.get().is_some() {
            ("http messaging", limits.messaging.limit())
        } else {
            ("http", AUTHENTICATED_MAX + limits.messaging.limit())
        };
        let mut counted = self.permits.account.lock();
        if counted
            .as_ref()
            .is_none_or(|counted| counted.account != name || counted.pool != pool)
        {
            // The old guard is dropped first, so that the connection is never counted twice.
            *counted = None;
            *counted = Some(AccountConnection {
                account: name.to_owned(),
                pool,
                _guard: principal.connect(pool, limit)?,
            });
        }

        if self.is_unauthenticated() {
            self.move_to(&limits.authenticated, &self.permits.authenticated);
        }
        Ok(())
    }

    /// Moves the connection to `pool`, and stores the new permit in `slot`. Does nothing if no permit is available.
    fn move_to(&self, pool: &Arc<ConnectionLimiter>, slot: &OnceLock<Arc<ConnectionPermit>>) {
        let Some(permit) = pool.try_acquire(self.peer_ip()) else {
            return;
        };
        self.permit().release();
        // A connection that has just been evicted does not get the new permit. It must close, because only a few
        // evicted connections may be open at a time.
        if !self.permit().evicted().is_cancelled() {
            permit.set_busy(false);
            slot.get_or_init(|| Arc::new(permit));
        }
    }

    /// Turns the connection into an event stream that keeps its current permit. It does not count as idle any more,
    /// unless its client stops reading.
    pub(super) fn begin_stream(&self) {
        self.permits.is_stream.store(true, Ordering::Relaxed);
    }

    /// Releases the permit of the request's long body. Called when the request is served or rejected.
    pub(super) fn release_body(&self) {
        self.permits.long_body.lock().take();
    }
}

/// A class of potentially slow requests.
#[derive(Debug, Clone, Copy)]
pub(super) enum RequestClass {
    /// Requests that read records or manage streams, topics and queues. The web UI sends several of them at once.
    Interactive,
    /// Requests that change the cluster, for example by adding a broker. Some of them may be waiting for a broker that
    /// does not respond.
    ClusterChanges,
    Scrapes,
    /// Authenticated requests about accounts and sessions.
    Accounts,
    /// Logins with a password or a link. Anybody can send them, so they share their limit with no other class.
    Logins,
    /// Requests that send, receive or subscribe to messages or metrics. They may wait for minutes and have bodies of up
    /// to [`body::MESSAGES_BYTES_MAX`]. Only the number of their connections is limited.
    Messages,
    /// PromQL requests. They share the limit of [`Self::Interactive`], and a body may have [`body::QUERY_BYTES_MAX`].
    Promql,
}

/// The maximum number of concurrent requests of each class, in the order of [`RequestClass`].
const CONCURRENCY_MAX: [usize; 5] = [32, 8, 8, 8, 4];

/// The maximum number of concurrent [`RequestClass::Interactive`] requests of one account. The remaining ones are left
/// to other accounts, which may have the same address behind a proxy.
const ACCOUNT_INTERACTIVE_MAX: usize = 16;

const _: () = {
    let [interactive, changes, scrapes, accounts, logins] = CONCURRENCY_MAX;
    assert!(interactive + changes + scrapes + accounts + logins < UNAUTHENTICATED_MAX);
};

/// Limits how many requests of each class run at the same time.
pub(super) struct ConcurrencyLimits {
    pools: [Arc<ConnectionLimiter>; CONCURRENCY_MAX.len()],
    account_interactive: AccountSemaphore,
    authenticated: Arc<ConnectionLimiter>,
    messaging: Arc<ConnectionLimiter>,
    long_bodies: Arc<ConnectionLimiter>,
    pre_auth_bodies: Arc<ConnectionLimiter>,
}

fn busy() -> Problem {
    Problem::unavailable("too many concurrent requests: try again, or use another broker")
}

impl ConcurrencyLimits {
    pub(super) fn new(clock: &SharedClock) -> Self {
        let pool = |max, grace| ConnectionLimiter::new(max, grace, clock.clone());
        Self {
            pools: CONCURRENCY_MAX.map(|max| pool(max, Duration::ZERO)),
            account_interactive: AccountSemaphore::new(AUTHENTICATED_MAX, ACCOUNT_INTERACTIVE_MAX),
            authenticated: pool(AUTHENTICATED_MAX, Duration::ZERO),
            messaging: pool(MESSAGING_MIN, Duration::ZERO),
            long_bodies: pool(LONG_BODIES_MAX, LONG_BODY_GRACE),
            pre_auth_bodies: pool(PRE_AUTH_BODIES_MAX, PRE_AUTH_BODY_GRACE),
        }
    }

    pub(super) fn set_messaging_fd_budget(&self, fds: usize) {
        self.messaging
            .set_limit((MESSAGING_MIN + fds).min(MESSAGING_MAX));
    }

    /// Moves the connection to the pool for messaging clients if its request is for messages. Otherwise does nothing.
    pub(super) fn assign_pool(
        &self,
        class: Option<RequestClass>,
        conn: &ConnectionContext,
    ) -> Result<(), Problem> {
        let messaging = &conn.permits.messaging;
        if !matches!(class, Some(RequestClass::Messages)) || messaging.get().is_some() {
            return Ok(());
        }
        conn.move_to(&self.messaging, messaging);
        if messaging.get().is_none() {
            return Err(Problem::unavailable(format!(
                "this broker already serves {} HTTP messaging clients: use another broker; if that is fewer than {MESSAGING_MAX}, raise `ulimit -n`",
                self.messaging.limit()
            )));
        }
        Ok(())
    }

    /// Waits for the whole body of a request and returns it. `body` can be read again afterwards. A long body takes
    /// a permit until [`ConnectionContext::release_body`] is called.
    pub(super) async fn read_body(
        &self,
        class: Option<RequestClass>,
        conn: &ConnectionContext,
        body: &mut Body,
    ) -> Result<Bytes, Problem> {
        match class {
            Some(RequestClass::Messages) => {}
            Some(RequestClass::Promql) => {
                return body::read_up_to(body, body::QUERY_BYTES_MAX).await;
            }
            _ => return body::read(body).await,
        }

        let is_short = body
            .size_hint()
            .upper()
            .is_some_and(|bytes| bytes <= SHORT_BODY_BYTES);
        if is_short || conn.permits.long_body.lock().is_some() {
            return body::read_up_to(body, body::MESSAGES_BYTES_MAX).await;
        }

        let bodies = if conn.is_unauthenticated() {
            &self.pre_auth_bodies
        } else {
            &self.long_bodies
        };
        let permit = timeout(QUEUE_TIMEOUT, bodies.acquire(conn.peer_ip())).await;
        let permit = permit.map_err(|_| busy())?;
        permit.set_busy(false);

        let read = body::read_up_to(body, body::MESSAGES_BYTES_MAX);
        let bytes = permit
            .evicted()
            .run_until_cancelled(read)
            .await
            .ok_or_else(busy)??;
        permit.set_busy(true);
        *conn.permits.long_body.lock() = Some(permit);
        Ok(bytes)
    }

    /// Waits until the connection's account is below its own limit for this class of request, if there is one.
    async fn account_permit(
        &self,
        effective_class: RequestClass,
        conn: &ConnectionContext,
    ) -> Option<AccountPermit> {
        let RequestClass::Interactive = effective_class else {
            return None;
        };
        let account = conn.permits.account.lock().as_ref()?.account.clone();
        Some(self.account_interactive.acquire(&account).await)
    }

    /// Waits for a permit of the request's class, and then serves the request. Its body must have been read. Otherwise,
    /// a slow sender would delay the requests of other clients.
    pub(super) async fn run(
        &self,
        class: Option<RequestClass>,
        conn: &ConnectionContext,
        response: impl Future<Output = Response>,
    ) -> Response {
        let effective_class = match class {
            None => return response.await,
            Some(RequestClass::Promql) => RequestClass::Interactive,
            Some(effective_class) => effective_class,
        };
        if let Err(problem) = self.assign_pool(class, conn) {
            return problem.into_response();
        }

        let busy = || busy().into_response();
        // While the request waits, the broker may evict its connection in favor of another client. The request
        // must then be ended here, because hyper notices an eviction only when it uses the socket.
        // It does not use the socket until it has handled the requests already received.
        let conn_permit = conn.permit();
        let (permit, _account_permit) = match self.pools.get(effective_class as usize) {
            Some(pool) => tokio::select! {
                (account_permit, permit) = async {
                    (self.account_permit(effective_class, conn).await, pool.acquire(conn.peer_ip()).await)
                } => (Some(permit), account_permit),
                () = sleep(QUEUE_TIMEOUT) => return busy(),
                () = conn_permit.evicted().cancelled() => return busy(),
            },
            None => (None, None),
        };
        conn.permits
            .is_response_pending
            .store(permit.is_none(), Ordering::Relaxed);
        conn_permit.set_busy(true);

        let response = tokio::select! {
            response = response => response,
            () = permit.as_ref().unwrap_or(conn_permit).evicted().cancelled() => busy(),
            () = conn_permit.evicted().cancelled() => busy(),
        };
        conn_permit.set_busy(conn.permits.is_stream.load(Ordering::Relaxed));
        response
    }
}

/// The maximum lifetime of a connection. The limit does not harm Prometheus and other scrapers, because a scrape takes
/// only milliseconds and they can reconnect. Event streams are an exception: a stream is closed only if
/// its client reads nothing for this long.
pub(super) const MAX_LIFETIME: Duration = Duration::from_secs(60);

/// A connection that fails when it has lasted too long, or when the broker evicts it.
pub(crate) struct LimitedConnection<S> {
    socket: ActivityTracker<S>,
    deadline: Pin<Box<Sleep>>,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    pub(crate) conn: ConnectionContext,
}

pub(crate) fn set_socket_options(socket: &TcpStream) {
    // Without `TCP_NODELAY`, a server-sent event could be delayed until TCP has acknowledged the previous one.
    let _ = socket.set_nodelay(true);
    // This timeout closes an event stream soon after its client has become unreachable. By default, TCP would wait for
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
            socket: ActivityTracker {
                inner: socket,
                permit,
            },
            deadline: Box::pin(sleep(MAX_LIFETIME)),
            conn: ConnectionContext { is_tls, permits },
        }
    }

    /// Fails when the connection has lasted too long, or when the broker evicts it.
    /// Otherwise, makes sure that the current task is woken when either happens.
    fn poll_deadline_and_eviction(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let permit = self.conn.permit();
        if !Arc::ptr_eq(permit, &self.socket.permit) {
            self.evicted.set(permit.evicted().clone().cancelled_owned());
            self.socket.permit = permit.clone();
        }

        let has_deadline = !self
            .conn
            .permits
            .is_response_pending
            .load(Ordering::Relaxed);
        let is_expired = has_deadline && self.deadline.as_mut().poll(context).is_ready()
            || self.evicted.as_mut().poll(context).is_ready();
        if is_expired {
            Err(io::ErrorKind::TimedOut.into())
        } else {
            Ok(())
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedConnection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_deadline_and_eviction(context)?;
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
        if self
            .conn
            .permits
            .is_response_pending
            .swap(false, Ordering::Relaxed)
        {
            self.deadline.set(sleep(MAX_LIFETIME));
        }

        self.poll_deadline_and_eviction(context)?;
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, buffers);
        let ConnectionPermits {
            is_stream,
            messaging,
            ..
        } = &*self.conn.permits;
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
        self.poll_deadline_and_eviction(context)?;
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_deadline_and_eviction(context)?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
