//! `GET /api/server` says how clients reach this broker, and `GET /api/storage` how much disk space it uses.

use aklight_protocol::api::StorageView;
use axum::Json;
use axum::extract::State;
use serde::Serialize;

use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState, assets};

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ServerInfo {
    /// The broker's time, in Unix milliseconds.
    now: u64,
    version: &'static str,
    /// Changes with the files of the web UI.
    page: String,
    /// The external URL of the web UI, if one is set.
    public_url: Option<String>,
    /// The broker's address for the line protocol, as `host:port`. The host may be valid only in its own network.
    line: String,
    /// The address that Kafka clients are given, if the broker accepts them.
    kafka: Option<String>,
    /// The address for MQTT clients, if the broker accepts them. The host is empty if it is that of this request.
    mqtt: Option<String>,
    /// Whether plain text is refused on every port.
    requires_tls: bool,
    /// Whether the broker has a certificate from another authority than the cluster's own.
    has_own_certificate: bool,
}

/// Returns the version of this broker and its addresses.
#[cfg_attr(test, utoipa::path(get, path = "/api/server", responses((status = 200, description = "The broker", body = ServerInfo))))]
pub(crate) async fn info(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
) -> Json<ServerInfo> {
    let config = &state.config;
    Json(ServerInfo {
        now: store.now_ms(),
        version: env!("CARGO_PKG_VERSION"),
        page: assets::version(),
        public_url: config.public_url.clone(),
        line: config.line_address.clone(),
        kafka: config.kafka_address.clone(),
        mqtt: config.mqtt_address.clone(),
        requires_tls: config.requires_tls,
        has_own_certificate: config.has_own_certificate,
    })
}

/// Returns this broker's disk use, the retention in force, and how many days of samples fit.
#[cfg_attr(test, utoipa::path(get, path = "/api/storage", responses((status = 200, description = "The disk use", body = StorageView))))]
pub(crate) async fn storage(
    AuthenticatedStore(store): AuthenticatedStore,
) -> Result<Json<StorageView>, Problem> {
    Ok(Json(store.settings().storage()?))
}
