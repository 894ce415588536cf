//! The HTTP interface of a broker: health, metrics, events, the cluster, and the records, as JSON and as a web page.
//! Only this module uses axum.
//!
//! - `/livez`, `/readyz`, `/debug/events`: `health`
//! - `/metrics`: `metrics`
//! - `/v1/metrics`, `/api/v1/write`: metrics from OpenTelemetry and Prometheus: `ingest`
//! - `/api/v1/…`: PromQL, for Grafana: `prometheus`. It shares the names of container metrics with `metrics`:
//!   `families`
//! - `/cluster`, `/fault`: show and change the cluster: `cluster`
//! - `/api/…`: records, and users' actions on alerts: `api`
//! - `/messages/…`: topics and queues: `messages`
//! - `/auth/…`, `/oauth/token`: logins, accounts and sessions: `auth`
//! - `POST /`: the API of Amazon SQS: `sqs`
//! - `/`, `/page/…`: the web page: `page`
//! - `/openapi.json`: the description of all of these, generated from the code: `routes`
//! - `/docs`: that description in a browser: `docs`
//!
//! The table in `routes` lists every route, and what it needs of a client. `admission` checks that before a handler
//! runs.

mod admission;
mod api;
mod auth;
mod body;
mod cluster;
mod credential;
mod detached;
mod docs;
mod families;
mod following;
mod guard;
mod health;
mod ingest;
mod limited;
mod messages;
mod metrics;
mod page;
mod plain;
mod problem;
mod prometheus;
mod routes;
mod schemas;
mod sqs;

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use aklight_auth::{Attempt, Caller, Denial, Gate};
use aklight_common::clock::SharedClock;
use aklight_store::events::Events;
use aklight_store::{Access, Store, Telemetry};
use axum::Router;
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use futures_util::FutureExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::HttpConfig;
use crate::doors::unread::Unread;
use crate::places::{Place, Places};
use crate::tls::Acceptor;
use api::Api;
use detached::Detached;
use guard::Guard;
use ingest::Ingest;
use limited::connection::{LimitedConnection, accept};
use limited::{Lease, Turns};
use messages::stream::Streams;
use metrics::Metrics;
use problem::Problem;
use sqs::Sqs;

pub use admission::Needs;
pub use limited::{CONNECTIONS_MAX, MESSAGING_MAX};
pub use routes::{Route, routes};

/// The broker's store, once it has started. Until then the cell is empty, because the HTTP server starts
/// before the store.
pub type Started = Arc<OnceLock<Arc<Store>>>;

/// The state that all requests share.
pub(crate) struct Common {
    started: Started,
    gate: Arc<Gate>,
    config: HttpConfig,
    guard: Guard,
    /// The pool of connection slots for authenticated callers.
    known: Arc<Places>,
    turns: Turns,
    events: Arc<Events>,
    api: Api,
    streams: Streams,
    /// Limits the memory of the answers that queue workers have not read yet. REST and SQS share this limit.
    unread: Arc<Unread>,
    metrics: Metrics,
    ingest: Ingest,
    sqs: Sqs,
}

type Shared = Arc<Common>;

impl Common {
    fn store(&self) -> Result<&Arc<Store>, Problem> {
        self.started.get().ok_or_else(Problem::starting)
    }

    /// Authenticates a client. While the store is starting, the gate uses the accounts that it knows so far.
    async fn admit(&self, attempt: &Attempt<'_>) -> Result<Caller, Denial> {
        match self.started.get() {
            Some(store) => store.admit(attempt).await,
            None => self.gate.admit(attempt),
        }
    }

    /// Whether the client's browser uses TLS, to this broker or to a proxy in front of it.
    fn is_https(&self, lease: &Lease) -> bool {
        lease.is_tls || self.config.public_url.as_ref().is_some_and(|url| url.starts_with("https:"))
    }
}

/// A handle to the store that acts on behalf of the client of this request.
pub(crate) struct Visitor(Access);

impl FromRequestParts<Shared> for Visitor {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, shared: &Shared) -> Result<Self, Problem> {
        // Only the middleware `admission` puts a `Caller` into the request. Routes that need no credential skip it, so
        // they cannot reach the store.
        let caller = request.extensions.get::<Caller>().cloned();
        let caller = caller.ok_or_else(|| Problem::forbidden("this route has no caller"))?;
        Ok(Self(shared.store()?.access(caller)))
    }
}

/// The state that all HTTP connections share.
#[derive(Clone)]
pub struct HttpDoor {
    router: Router,
    /// The routes for unencrypted connections if the broker requires TLS. They serve only the health checks.
    plain: Option<Router>,
    shared: Shared,
    stopping: CancellationToken,
}

impl HttpDoor {
    /// Creates the routes. When `stopping` is cancelled, connections finish their current request and are closed.
    #[must_use]
    pub fn new(
        store: Started,
        telemetry: Telemetry,
        config: HttpConfig,
        clock: SharedClock,
        stopping: CancellationToken,
        gate: Arc<Gate>,
    ) -> Self {
        let shared = Arc::new(Common {
            guard: Guard::new(
                store.clone(),
                &config.hosts,
                config.public_url.as_deref(),
                gate.is_open(),
            ),
            known: Places::new(limited::KNOWN_MAX, Duration::ZERO, clock.clone()),
            turns: Turns::new(&clock),
            api: Api::new(clock),
            streams: Streams::default(),
            unread: Arc::default(),
            metrics: Metrics::new(&telemetry.stats, config.metric_names),
            ingest: Ingest::new(&config),
            sqs: Sqs::default(),
            events: telemetry.events,
            started: store,
            gate: gate.clone(),
            config,
        });
        let plain = shared.config.requires_tls.then(|| {
            plain::routes(
                routes::router(&shared, |path| matches!(path, "/livez" | "/readyz")),
                gate,
            )
        });
        Self { router: routes::router(&shared, |_| true), plain, shared, stopping }
    }

    /// Lets messaging clients use `files` open files in addition to [`CONNECTIONS_MAX`].
    pub fn allow_messaging(&self, files: usize) {
        self.shared.turns.allow_messaging(files);
    }
}

/// Accepts and serves connections until the broker shuts down.
pub async fn serve(
    mut listener: TcpListener,
    acceptor: Acceptor,
    door: HttpDoor,
    clock: SharedClock,
) {
    let places = Places::for_strangers(limited::STRANGERS_MAX, clock);
    let connections = TaskTracker::new();
    while let Some((socket, place)) =
        door.stopping.run_until_cancelled(accept(&mut listener, &places)).await
    {
        let (acceptor, door) = (acceptor.clone(), door.clone());
        connections.spawn(async move {
            let served = async {
                // The handshake's future is large. It is boxed, so that its memory is freed before the connection is
                // served.
                let wait = limited::HEAD_WAIT;
                let accepted =
                    Box::pin(acceptor.accept(socket, &place, &door.stopping, wait)).await?;
                let is_tls = accepted.is_tls();
                let (reading, writing) = accepted.split();
                converse(reading, writing, door, Arc::new(place), is_tls).await
            };
            if let Err(error) = served.await {
                tracing::debug!(%error, "an HTTP connection broke");
            }
        });
    }
    drop(listener);
    connections.close();
    connections.wait().await;
}

/// Serves one HTTP client over a reader and a writer, until either side ends the connection.
///
/// # Errors
/// When the connection breaks or lasts too long, or the client does not speak HTTP/1.
pub async fn converse(
    reading: impl AsyncRead + Unpin,
    writing: impl AsyncWrite + Unpin,
    door: HttpDoor,
    place: Arc<Place>,
    is_tls: bool,
) -> io::Result<()> {
    let router = door.plain.filter(|_| !is_tls).unwrap_or(door.router);
    let socket = LimitedConnection::new(tokio::io::join(reading, writing), place, is_tls);
    // The future is boxed, so that hyper's memory is freed before a detached answer is sent.
    match Box::pin(answer_requests(socket, router, door.stopping)).await? {
        Some((socket, answer)) => detached::send(socket, answer).await,
        None => Ok(()),
    }
}

/// Answers the requests of a connection until it ends, or until an answer is [`Detached`]. Returns such an answer
/// unsent, with the socket.
async fn answer_requests<S: AsyncRead + AsyncWrite + Unpin>(
    socket: LimitedConnection<S>,
    router: Router,
    stopping: CancellationToken,
) -> io::Result<Option<(LimitedConnection<S>, Response)>> {
    let (lease, routes) = (socket.lease.clone(), TowerToHyperService::new(router));
    let unsent = Arc::new(Mutex::new(None::<Response>));
    let kept = unsent.clone();
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(lease.clone()));
        let (version, is_head) = (request.version(), request.method() == Method::HEAD);
        let (answer, kept) = (routes.call(request), kept.clone());
        async move {
            let mut answer = problem::standardize(answer.await?).await;
            if is_head || answer.extensions().get::<Detached>().is_none() {
                return Ok::<_, Infallible>(answer);
            }
            *answer.version_mut() = version;
            *kept.lock() = Some(answer);
            pending().await
        }
    });
    let mut builder = http1::Builder::new();
    builder.max_buf_size(limited::HEAD_BYTES_MAX).max_header_size(limited::HEAD_BYTES_MAX);
    builder.timer(TokioTimer::new()).header_read_timeout(limited::HEAD_WAIT);
    let mut connection = builder.serve_connection(TokioIo::new(socket), service);
    let mut stopped = pin!(stopping.cancelled().fuse());
    let serving = poll_fn(|context| {
        if stopped.as_mut().poll(context).is_ready() {
            Pin::new(&mut connection).graceful_shutdown();
        }
        // `unsent` needs no waker. Handlers set it only during this poll, and it is checked directly afterwards.
        match Pin::new(&mut connection).poll(context) {
            Poll::Pending if unsent.lock().is_some() => Poll::Ready(Ok(())),
            polled => polled,
        }
    });
    serving.await.map_err(io::Error::other)?;
    let answer = unsent.lock().take();
    Ok(answer.map(|answer| (connection.into_parts().io.into_inner(), answer)))
}
