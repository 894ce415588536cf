//! The states of checks, and the URLs that jobs call for their heartbeats. These have the form of Healthchecks, so
//! programs that support that service need only another address.

use std::time::Duration;

use aklight_checks::heartbeat::{OUTPUT_BYTES_MAX, Ping};
use aklight_protocol::api::Checks;
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use serde::Deserialize;
use tokio::time::timeout;

use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

/// How long the body of a ping is read. After that the ping counts with the part that has arrived.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists the checks with their current states.
#[cfg_attr(test, utoipa::path(get, path = "/api/checks",
    responses((status = 200, description = "The checks, ordered by name", body = Checks))))]
pub(crate) async fn list(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
) -> Result<Json<Checks>, Problem> {
    let _permit = state.api.acquire_read(&store).await;
    let checks = store.checks().await?;
    Ok(Json(Checks { checks }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Path))]
pub(crate) struct PingPath {
    /// The token of the heartbeat, optionally followed by `/start`, `/fail`, `/log` or `/` and an exit code.
    #[cfg_attr(test, param(example = "backup.TOKEN"))]
    token: String,
}

/// Reports a run of a job. HEAD does the same.
#[cfg_attr(test, utoipa::path(get, path = "/ping/{token}", params(PingPath),
    responses((status = 200, description = "The ping is stored", body = String, content_type = "text/plain"))))]
pub(crate) async fn ping(
    state: State<SharedState>,
    path: Path<PingPath>,
) -> Result<Response, Problem> {
    ping_with_body(state, path, Body::empty()).await
}

/// Reports a run of a job. The last 1,000 bytes of the body are kept, and an alert quotes their end.
#[cfg_attr(test, utoipa::path(post, path = "/ping/{token}", params(PingPath),
    request_body(content = Option<String>, content_type = "text/plain"),
    responses((status = 200, description = "The ping is stored", body = String, content_type = "text/plain"))))]
pub(crate) async fn ping_with_body(
    State(state): State<SharedState>,
    Path(PingPath { token }): Path<PingPath>,
    body: Body,
) -> Result<Response, Problem> {
    let path = token.trim_end_matches('/');
    let (token, signal) = match path.split_once('/') {
        Some((token, signal)) => (token, Some(signal)),
        None => (path, None),
    };
    let heartbeat = state
        .store()?
        .authenticate_heartbeat(token)
        .ok_or_else(|| {
            let text = "there is no such heartbeat: `aklight checks list` shows the URL of each";
            Problem::new(StatusCode::NOT_FOUND, text)
        })?;
    let (kind, ping) = Ping::from_signal(signal).ok_or_else(|| {
        Problem::bad_request(
            "after the token, write /start, /fail, /log or an exit code from 0 to 255",
        )
    })?;

    // A failure has a limit of its own, so that it is not refused because a job also reports progress or success.
    let limit_key = format!("{} {}", kind.topic(heartbeat.name()), ping.failed);
    state.authenticator.admit_ping(&limit_key)?;

    let output = read_end(body).await;
    heartbeat.ping(kind, Ping { output, ..ping }).await?;
    Ok(([(header::CACHE_CONTROL, "no-store")], "OK").into_response())
}

/// Returns the end of a body of any length. The result of a job is not refused because of its log.
async fn read_end(body: Body) -> String {
    let mut end = Vec::new();
    let mut chunks = body.into_data_stream();
    let reading = async {
        while let Some(Ok(chunk)) = chunks.next().await {
            end.extend_from_slice(&chunk[chunk.len().saturating_sub(OUTPUT_BYTES_MAX)..]);
            end.drain(..end.len().saturating_sub(OUTPUT_BYTES_MAX));
        }
    };
    let _ = timeout(BODY_TIMEOUT, reading).await;
    String::from_utf8_lossy(&end).trim().to_owned()
}
