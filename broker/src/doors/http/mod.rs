//! The HTTP interface of a broker: health, metrics, events, the cluster, and the records, as JSON and as a web page.
//! Only this module uses axum.
//!
//! - `/livez`, `/readyz`, `/debug/events`: `health`
//! - `/metrics`: `metrics`
//! - `/cluster`, `/fault`: show and change the cluster: `cluster`
//! - `/api/…`: records, and what people do about alerts: `api`
//! - `/`, `/page/…`: the web page: `page`
//! - `/openapi.json`: the description of all of these
//!
//! The `guard` checks every request that reads or changes data. `/livez`, `/readyz`, the page's own files and the
//! description are open to every client.

mod api;
mod cluster;
mod guard;
mod health;
mod limited;
mod metrics;
mod page;
mod plain;
mod problem;

use std::io;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_auth::{Attempt, Credential, Gate};
use aklight_common::clock::SharedClock;
use aklight_store::{Access, Store, Telemetry};
use axum::Router;
use axum::extract::{ConnectInfo, FromRef, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::HttpConfig;
use crate::places::{Place, Places};
use crate::tls::Acceptor;
use guard::Guard;
use limited::{Lease, LimitedConnection};
use problem::Problem;

pub use limited::CONNECTIONS_MAX;

/// The broker's store, once it has started. Until then the cell is empty, because the HTTP server starts
/// before the store.
pub type Started = Arc<OnceLock<Arc<Store>>>;

/// A handle to the store that acts on behalf of the client of this request.
struct Visitor(Access);

impl<S: Send + Sync> FromRequestParts<S> for Visitor
where
    Started: FromRef<S>,
{
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, state: &S) -> Result<Self, Problem> {
        let started = Started::from_ref(state);
        let store = started.get().ok_or_else(Problem::starting)?;
        let ConnectInfo(lease) = ConnectInfo::<Lease>::from_request_parts(request, state)
            .await
            .map_err(|_| Problem::passing("the connection has no address"))?;
        let attempt = Attempt { credential: Credential::None, from: lease.from(), action: "HTTP" };
        Ok(Self(
            store.access(store.admit(&attempt).await.map_err(aklight_store::StoreError::from)?),
        ))
    }
}

/// The maximum number of concurrent requests for records, including requests that are waiting. The web page
/// sends several such requests at once.
const QUESTIONS_MAX: usize = 32;

/// The maximum number of concurrent requests that change the cluster. Some of them may be waiting for a broker that
/// does not reply.
const ORDERS_MAX: usize = 8;

/// The maximum number of scrapes at once.
const SCRAPES_MAX: usize = 8;

const _: () = assert!(QUESTIONS_MAX + ORDERS_MAX + SCRAPES_MAX < limited::REQUESTS_MAX);

/// The OpenAPI description of this interface.
const DESCRIPTION: &str = include_str!("openapi.json");

/// The state that all HTTP connections share.
#[derive(Clone)]
pub struct HttpDoor {
    router: Router,
    /// The routes for plain text, if the broker requires TLS.
    plain: Option<Router>,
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
        let plain = config.requires_tls.then(|| plain::routes(health::routes(store.clone()), gate));
        let guard = Guard { started: store.clone(), hosts: config.hosts };
        let few = |max| {
            let places = Places::new(max, Duration::ZERO, clock.clone());
            from_fn_with_state(places, limited::wait_turn)
        };
        let scrapes = metrics::routes(store.clone(), &telemetry.stats, config.metric_names);
        let guarded = api::routes(store.clone(), clock.clone())
            .layer(few(QUESTIONS_MAX))
            .merge(cluster::routes(store.clone()))
            .merge(cluster::orders(store.clone()).layer(few(ORDERS_MAX)))
            .merge(health::events(telemetry.events))
            .merge(scrapes.layer(few(SCRAPES_MAX)))
            .layer(from_fn_with_state(guard, guard::check));
        let router = guarded
            .merge(health::routes(store))
            .merge(page::routes())
            .route("/openapi.json", get(description));
        // `with_state` prepares the routes once, so that this is not done for each request.
        Self { router: router.with_state(()), plain, stopping }
    }
}

/// Accepts and serves connections until the broker shuts down.
pub async fn serve(
    mut listener: TcpListener,
    acceptor: Acceptor,
    door: HttpDoor,
    clock: SharedClock,
) {
    let places = Places::new(limited::REQUESTS_MAX, Duration::ZERO, clock);
    let connections = TaskTracker::new();
    while let Some((socket, place)) =
        door.stopping.run_until_cancelled(limited::accept(&mut listener, &places)).await
    {
        let (acceptor, door) = (acceptor.clone(), door.clone());
        connections.spawn(async move {
            let served = async {
                let accepted = acceptor
                    .accept(socket, &place, &door.stopping, limited::CONNECTION_MAX)
                    .await?;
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
    let socket = LimitedConnection::new(tokio::io::join(reading, writing), place);
    let (lease, routes) = (socket.lease.clone(), TowerToHyperService::new(router));
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(lease.clone()));
        routes.call(request)
    });
    let mut connection =
        pin!(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
    if let Some(ended) = door.stopping.run_until_cancelled(connection.as_mut()).await {
        return ended.map_err(io::Error::other);
    }
    connection.as_mut().graceful_shutdown();
    connection.await.map_err(io::Error::other)
}

async fn description() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], DESCRIPTION).into_response()
}

fn starting() -> Response {
    let text = "this broker is starting: /debug/events says what it waits for\n";
    (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
}
