//! The web UI at `/`. It consists of static files that are embedded in the binary.
//!
//! The files need no build step and load nothing from other sites. Two are generated here: `metrics.js` from
//! the table of metrics, and `settings.js` from the broker's settings.
//!
//! The content security policy lets a browser run and load only what this broker serves. This matters because
//! anyone who starts a container can put a script into its name. The policy prevents such a script from
//! running.
//!
//! Browsers revalidate every file each time they load the web UI, and get status 304 if the file has not
//! changed. So a page never mixes files of two versions.

use std::sync::LazyLock;

use aklight_common::metrics::Metric;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::json;

use super::SharedState;
use super::problem::Problem;

pub(super) const HTML: &str = "text/html; charset=utf-8";
pub(super) const CSS: &str = "text/css; charset=utf-8";
pub(super) const SCRIPT: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";

/// The web UI may load scripts, styles and data only from this broker, and no site may show it in a frame.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; manifest-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A static file of the web UI.
#[derive(Clone, Copy)]
pub(super) struct Asset {
    pub(super) name: &'static str,
    pub(super) content_type: &'static str,
    pub(super) bytes: &'static [u8],
}

macro_rules! asset {
    ($name:literal, $content_type:expr) => {
        Asset {
            name: $name,
            content_type: $content_type,
            bytes: include_bytes!(concat!("../../../web/", $name)),
        }
    };
}

const INDEX: Asset = asset!("index.html", HTML);

const ASSETS: [Asset; 41] = [
    asset!("style.css", CSS),
    asset!("views.css", CSS),
    asset!("icon.svg", SVG),
    asset!("access.js", SCRIPT),
    asset!("alerts.js", SCRIPT),
    asset!("api.js", SCRIPT),
    asset!("chart.js", SCRIPT),
    asset!("cluster.js", SCRIPT),
    asset!("columns.js", SCRIPT),
    asset!("container.js", SCRIPT),
    asset!("dom.js", SCRIPT),
    asset!("events.js", SCRIPT),
    asset!("feed.js", SCRIPT),
    asset!("format.js", SCRIPT),
    asset!("forms.js", SCRIPT),
    asset!("history.js", SCRIPT),
    asset!("host.js", SCRIPT),
    asset!("hosts.js", SCRIPT),
    asset!("jobs.js", SCRIPT),
    asset!("limits.js", SCRIPT),
    asset!("login.js", SCRIPT),
    asset!("main.js", SCRIPT),
    asset!("overview.js", SCRIPT),
    asset!("own.js", SCRIPT),
    asset!("past.js", SCRIPT),
    asset!("queues.js", SCRIPT),
    asset!("records.js", SCRIPT),
    asset!("reload.js", SCRIPT),
    asset!("scale.js", SCRIPT),
    asset!("series.js", SCRIPT),
    asset!("shares.js", SCRIPT),
    asset!("span.js", SCRIPT),
    asset!("spark.js", SCRIPT),
    asset!("state.js", SCRIPT),
    asset!("store.js", SCRIPT),
    asset!("stream.js", SCRIPT),
    asset!("table.js", SCRIPT),
    asset!("theme.js", SCRIPT),
    asset!("topics.js", SCRIPT),
    asset!("watching.js", SCRIPT),
    asset!("worker.js", SCRIPT),
];

/// A JavaScript module for the web UI. It exports the descriptions of the container metrics.
static METRICS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let table = serde_json::to_string(&Metric::CONTAINER_METRICS.map(Metric::descriptor));
    format!("export const METRICS = {};\n", table.unwrap_or_default()).into_bytes()
});

/// The JavaScript module that exports the settings of this broker. It is not part of the [`version`], because the
/// brokers of one cluster may have different settings.
const SETTINGS: &str = "settings.js";

/// Returns all files that are the same on every broker, except `index.html`.
fn assets() -> impl Iterator<Item = Asset> {
    let metrics = Asset { name: "metrics.js", content_type: SCRIPT, bytes: &METRICS };
    ASSETS.into_iter().chain([metrics])
}

/// Returns the version of the web UI. The broker sends it to open browser tabs, which reload if their version differs.
pub(super) fn version() -> String {
    let all = assets().chain([INDEX]);
    let sum = all.fold(0, |sum, asset| crc32c::crc32c_append(sum, asset.bytes));
    format!("{sum:08x}")
}

/// Returns the web UI.
#[utoipa::path(get, path = "/",
    responses((status = 200, description = "HTML", body = String, content_type = "text/html")))]
pub(super) async fn index(headers: HeaderMap) -> Response {
    INDEX.response(CONTENT_SECURITY_POLICY, &headers)
}

/// Returns a file of the web UI.
#[utoipa::path(get, path = "/page/{name}", params(("name" = String, Path, example = "main.js")),
    responses((status = 200, description = "The file", body = String, content_type = "*/*")))]
pub(super) async fn asset(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    if name == SETTINGS {
        let script = format!("export const CLI = {};\n", json!(state.config.cli_command));
        return Ok(file_response(SCRIPT, script.into(), CONTENT_SECURITY_POLICY, &headers));
    }
    Ok(assets()
        .find(|asset| asset.name == name)
        .ok_or_else(not_found)?
        .response(CONTENT_SECURITY_POLICY, &headers))
}

pub(super) fn not_found() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "the web UI has no such file")
}

impl Asset {
    pub(super) fn response(&self, policy: &str, request_headers: &HeaderMap) -> Response {
        file_response(self.content_type, Bytes::from_static(self.bytes), policy, request_headers)
    }
}

/// Returns a file with its security headers, or status 304 if the request shows that the browser has it.
fn file_response(
    content_type: &str,
    bytes: Bytes,
    policy: &str,
    request_headers: &HeaderMap,
) -> Response {
    let etag = format!("\"{:08x}-{}\"", crc32c::crc32c(&bytes), bytes.len());
    let if_none_match = request_headers
        .get(header::IF_NONE_MATCH)
        .and_then(|if_none_match| if_none_match.to_str().ok());
    let is_unmodified = if_none_match.is_some_and(|if_none_match| if_none_match.contains(&etag));
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, &etag),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ];
    if is_unmodified {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, bytes).into_response()
}
