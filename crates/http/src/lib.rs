//! The HTTP interface of a broker: health, metrics, events, the cluster, and the records, as JSON and in the web UI.
//! Only this crate uses axum.
//!
//! - `/livez`, `/readyz`, `/debug/events`: `health`
//! - `/metrics`: `metrics`
//! - `/v1/metrics`, `/api/v1/write`: metrics from OpenTelemetry and Prometheus: `ingest`. OTLP also arrives over `grpc`
//! - `/api/v1/…`: PromQL, for Grafana: `prometheus`
//! - `/cluster`, `/fault`: show and change the cluster: `cluster`
//! - `/api/…`: records, and users' actions on alerts: `api`
//! - `/messages/…`: topics and queues: `messages`
//! - `/settings`: channels, rules, scrape targets, pinned charts and retention: `settings`
//! - `/api/diagnostics`: the findings of `aklight doctor`: `diagnostics`
//! - `/jobs`, `/sql`: commands for the jobs server, and its results: `jobs`
//! - `/streams`: the streams that hold the topics: `streams`
//! - `/auth/…`, `/oauth/token`: logins, accounts and sessions: `auth`
//! - `POST /`: the API of Amazon SQS: `sqs`
//! - `/`, `/page/…`: the web UI: `assets`
//! - `/openapi.json`: the description of all of these, generated from the code: `routes`
//! - `/docs`: that description in a browser: `assets`
//!
//! The table in `routes` lists every route and its access policy. `auth_layer` enforces the policy before a handler
//! runs.
// The futures of the store are nested more deeply than the default limit allows.
#![recursion_limit = "256"]

mod agents;
mod api;
mod assets;
mod auth;
mod auth_layer;
mod body;
mod checks;
mod cluster;
mod config;
mod credential;
mod csrf;
mod diagnostics;
mod grpc;
mod health;
mod ingest;
mod jobs;
mod limits;
mod messages;
mod metrics;
mod problem;
mod prometheus;
mod routes;
#[cfg(test)]
mod schemas;
mod settings;
mod sqs;
mod sse_wait;
mod streams;

use std::io;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_auth::{AuthError, AuthRequest, Authenticator, Principal};
use aklight_common::boxed;
use aklight_common::clock::SharedClock;
use aklight_net::accept::{AcceptLoop, AcceptedConnection, AdmissionPolicy, ConnectionHandler};
use aklight_net::connection_limit::{ConnectionLimiter, ConnectionPermit};
use aklight_net::response_budget::ResponseBudget;
use aklight_net::tls::MaybeTlsAcceptor;
use aklight_store::events::EventLog;
use aklight_store::{Store, StoreHandle, Telemetry};
use api::ApiLimits;
pub use auth_layer::RoutePolicy;
use axum::Router;
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::header::HOST;
use axum::http::request::Parts;
pub use config::{HttpConfig, MetricNamingScheme};
use csrf::OriginPolicy;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use ingest::IngestState;
pub use limits::{CONNECTIONS_MAX, MESSAGING_MAX};
use limits::{ConcurrencyLimits, ConnectionContext, LimitedConnection, set_socket_options};
use messages::stream::SseState;
use metrics::MetricsState;
use problem::Problem;
pub use routes::{Route, routes};
use sqs::SqsState;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The first bytes of an HTTP/2 connection (RFC 9113, section 3.4).
const HTTP2_PREFIX: &[u8] = b"PRI";

/// The broker's store, once it has started. Until then the cell is empty, because the HTTP server starts
/// before the store.
pub type StoreCell = Arc<OnceLock<Arc<Store>>>;

/// The state that all requests share.
pub(crate) struct AppState {
    store_cell: StoreCell,
    authenticator: Arc<Authenticator>,
    config: HttpConfig,
    clock: SharedClock,
    origin_policy: OriginPolicy,
    limits: ConcurrencyLimits,
    events: Arc<EventLog>,
    api: ApiLimits,
    streams: SseState,
    /// Limits the memory of responses that queue workers have not read yet. Shared by REST and SQS.
    response_budget: Arc<ResponseBudget>,
    metrics: MetricsState,
    ingest: IngestState,
    sqs: SqsState,
}

type SharedState = Arc<AppState>;

impl AppState {
    fn store(&self) -> Result<&Arc<Store>, Problem> {
        self.store_cell.get().ok_or_else(Problem::starting)
    }

    /// Authenticates a client. While the store is starting, the authenticator uses the accounts that it knows so far.
    async fn authenticate(&self, request: &AuthRequest<'_>) -> Result<Principal, AuthError> {
        match self.store_cell.get() {
            Some(store) => store.authenticate(request).await,
            None => self.authenticator.authenticate(request),
        }
    }

    /// Whether the client's browser uses TLS, to this broker or to a proxy in front of it.
    fn is_https(&self, conn: &ConnectionContext) -> bool {
        conn.is_tls
            || self
                .config
                .public_url
                .as_ref()
                .is_some_and(|url| url.starts_with("https:"))
    }
}

/// A handle to the store that acts on behalf of the client of this request.
pub(crate) struct AuthenticatedStore(StoreHandle);

impl FromRequestParts<SharedState> for AuthenticatedStore {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, state: &SharedState) -> Result<Self, Problem> {
        // Only the `auth_layer` middleware adds a `Principal` to the request. Public routes skip it, so they cannot
        // reach the store.
        let principal = request.extensions.get::<Principal>().cloned();
        let principal =
            principal.ok_or_else(|| Problem::forbidden("the request is not authenticated"))?;
        Ok(Self(state.store()?.handle(principal)))
    }
}

/// The state that all HTTP connections share.
#[derive(Clone)]
pub struct HttpServer {
    router: Router,
    /// The routes for unencrypted connections if the broker requires TLS. They serve only the health checks.
    plaintext_router: Option<Router>,
    state: SharedState,
    shutdown: CancellationToken,
}

impl HttpServer {
    /// Creates the routes. When `shutdown` is cancelled, connections finish their current request and are closed.
    #[must_use]
    pub fn new(
        store: StoreCell,
        telemetry: Telemetry,
        config: HttpConfig,
        clock: SharedClock,
        shutdown: CancellationToken,
        authenticator: Arc<Authenticator>,
    ) -> Self {
        let is_auth_disabled = authenticator.allows_anonymous();
        let state = Arc::new(AppState {
            origin_policy: OriginPolicy::new(store.clone(), &config, is_auth_disabled),
            limits: ConcurrencyLimits::new(&clock),
            api: ApiLimits::new(),
            clock,
            streams: SseState::default(),
            response_budget: Arc::default(),
            metrics: MetricsState::new(&telemetry.stats, config.metric_names),
            ingest: IngestState::default(),
            sqs: SqsState::default(),
            events: telemetry.events,
            store_cell: store,
            authenticator,
            config,
        });

        let plaintext_router = state
            .config
            .requires_tls
            .then(|| routes::plaintext_router(&state));
        Self {
            router: routes::router(&state, |_| true),
            plaintext_router,
            state,
            shutdown,
        }
    }

    /// Lets messaging clients use `fds` file descriptors in addition to [`CONNECTIONS_MAX`].
    pub fn set_messaging_fd_budget(&self, fds: usize) {
        self.state.limits.set_messaging_fd_budget(fds);
    }
}

/// Accepts and serves connections until the broker shuts down.
#[boxed]
pub async fn serve(
    listener: TcpListener,
    acceptor: MaybeTlsAcceptor,
    server: HttpServer,
    clock: SharedClock,
) {
    let limiter = ConnectionLimiter::per_address(limits::UNAUTHENTICATED_MAX, clock);
    let accept_loop = AcceptLoop {
        listeners: vec![Arc::new(listener)],
        admission: AdmissionPolicy::Wait(limiter),
        stopping: server.shutdown.clone(),
        // The caller enforces the shutdown timeout.
        drain_timeout: Duration::MAX,
    };
    // HTTP/2 is for gRPC clients, which offer nothing else. Browsers need several requests at once, and get HTTP/1.1.
    let acceptor = acceptor.with_alpn(&["http/1.1", "http/1.0", "h2"]);
    accept_loop.run(HttpHandler { acceptor, server }).await;
}

struct HttpHandler {
    acceptor: MaybeTlsAcceptor,
    server: HttpServer,
}

impl ConnectionHandler for HttpHandler {
    async fn serve(&self, AcceptedConnection { socket, permit, .. }: AcceptedConnection) {
        set_socket_options(&socket);
        let result = async {
            let shutdown = &self.server.shutdown;
            let read_timeout = limits::HEADER_TIMEOUT;
            let accepted = self
                .acceptor
                .accept(socket, &permit, shutdown, read_timeout)
                .await?;
            let is_tls = accepted.is_tls();
            let (reader, writer) = accepted.split();
            serve_connection(
                reader,
                writer,
                self.server.clone(),
                Arc::new(permit),
                is_tls,
            )
            .await
        };
        if let Err(error) = result.await {
            tracing::debug!(%error, "HTTP connection failed");
        }
    }

    fn report_accept_error(&self, error: io::Error) {
        self.server.state.events.warn(
            "accept",
            format!("a connection cannot be accepted: {error}"),
        );
    }
}

/// Serves one HTTP client over a reader and a writer, until either side ends the connection.
///
/// # Errors
/// When the connection breaks or lasts too long, or the client does not speak HTTP.
pub async fn serve_connection(
    reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin,
    server: HttpServer,
    permit: Arc<ConnectionPermit>,
    is_tls: bool,
) -> io::Result<()> {
    let router = match server.plaintext_router {
        Some(plaintext_router) if !is_tls => plaintext_router,
        _ => server.router,
    };
    let socket = LimitedConnection::new(tokio::io::join(reader, writer), permit, is_tls);
    let conn = socket.conn.clone();
    let routes = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(conn.clone()));
        // HTTP/2 has the host in the URI.
        if let Some(authority) = request.uri().authority()
            && let Ok(host) = authority.as_str().parse()
        {
            request.headers_mut().entry(HOST).or_insert(host);
        }

        let is_grpc = grpc::is_grpc(request.headers());
        let response = routes.call(request);
        async move {
            let response = problem::standardize(response.await?).await;
            Ok::<_, !>(if is_grpc {
                grpc::convert_error(response).await
            } else {
                response
            })
        }
    });

    // Larger reads bypass this buffer.
    let mut socket = BufReader::with_capacity(HTTP2_PREFIX.len(), socket);
    let read_start = timeout(limits::HEADER_TIMEOUT, socket.fill_buf());
    let Some(start) = server.shutdown.run_until_cancelled(read_start).await else {
        return Ok(());
    };

    if start?? == HTTP2_PREFIX {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        // The limits of a connection assume one request at a time.
        builder
            .max_concurrent_streams(1)
            .max_header_list_size(limits::HEADER_BYTES_MAX as u32);

        let mut connection = pin!(builder.serve_connection(TokioIo::new(socket), service));
        // Pings could keep a connection open without any request. gRPC clients reconnect after a graceful shutdown.
        if let Some(Ok(result)) = server
            .shutdown
            .run_until_cancelled(timeout(limits::HEADER_TIMEOUT, connection.as_mut()))
            .await
        {
            return result.map_err(io::Error::other);
        }

        connection.as_mut().graceful_shutdown();
        return timeout(limits::MAX_LIFETIME, connection)
            .await?
            .map_err(io::Error::other);
    }

    let mut builder = http1::Builder::new();
    // `max_buf_size` also limits how much of an event stream hyper buffers for a client that does not read.
    builder
        .max_buf_size(limits::HEADER_BYTES_MAX)
        .max_header_size(limits::HEADER_BYTES_MAX);
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(limits::HEADER_TIMEOUT);

    let mut connection = pin!(builder.serve_connection(TokioIo::new(socket), service));
    if let Some(result) = server
        .shutdown
        .run_until_cancelled(connection.as_mut())
        .await
    {
        return result.map_err(io::Error::other);
    }
    connection.as_mut().graceful_shutdown();
    connection.await.map_err(io::Error::other)
}
