//! The web page at `/`. It consists of plain files that are part of the binary.
//!
//! The files need no build step and load nothing from other sites. Two are generated here: `metrics.js` from
//! the table of metrics, and `settings.js` from the broker's settings.
//!
//! The page's security policy lets a browser run and load only what this broker serves. This matters because
//! anyone who starts a container can put a script into its name. The policy prevents such a script from
//! running.
//!
//! Browsers revalidate every file each time they load the page, and get status 304 if the file has not
//! changed. So a page never mixes files of two versions.

use std::sync::LazyLock;

use aklight_common::metrics::Metric;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::json;

use super::Shared;
use super::problem::Problem;

pub(super) const HTML: &str = "text/html; charset=utf-8";
pub(super) const CSS: &str = "text/css; charset=utf-8";
pub(super) const SCRIPT: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";

/// The content security policy of the page. The page may only run scripts, use styles and request data from this
/// broker, and no site may show it in a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; manifest-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// One of the files that make up the web page.
#[derive(Clone, Copy)]
pub(super) struct Asset {
    pub(super) name: &'static str,
    pub(super) kind: &'static str,
    pub(super) bytes: &'static [u8],
}

macro_rules! asset {
    ($name:literal, $kind:expr) => {
        Asset { name: $name, kind: $kind, bytes: include_bytes!(concat!("page/", $name)) }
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

/// A JavaScript module for the web page. It exports the descriptions of the container metrics.
static METRICS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let table = serde_json::to_string(&Metric::OF_CONTAINERS.map(Metric::about));
    format!("export const METRICS = {};\n", table.unwrap_or_default()).into_bytes()
});

/// The JavaScript module that exports the settings of this broker. It is not part of the [`version`], because the
/// brokers of one cluster may have different settings.
const SETTINGS: &str = "settings.js";

/// Returns all files that are the same on every broker, except the page itself.
fn assets() -> impl Iterator<Item = Asset> {
    let metrics = Asset { name: "metrics.js", kind: SCRIPT, bytes: &METRICS };
    ASSETS.into_iter().chain([metrics])
}

/// Returns the version of the web page. The broker sends it to pages that are open in a browser, and they reload if
/// their own version differs.
pub(super) fn version() -> String {
    let all = assets().chain([INDEX]);
    let sum = all.fold(0, |sum, asset| crc32c::crc32c_append(sum, asset.bytes));
    format!("{sum:08x}")
}

/// Returns the web page.
#[utoipa::path(get, path = "/",
    responses((status = 200, description = "HTML", body = String, content_type = "text/html")))]
pub(super) async fn index(headers: HeaderMap) -> Response {
    INDEX.answer(POLICY, &headers)
}

/// Returns a file of the web page.
#[utoipa::path(get, path = "/page/{name}", params(("name" = String, Path, example = "main.js")),
    responses((status = 200, description = "The file", body = String, content_type = "*/*")))]
pub(super) async fn asset(
    State(shared): State<Shared>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    if name == SETTINGS {
        let script = format!("export const CLI = {};\n", json!(shared.config.cli_command));
        return Ok(file_response(SCRIPT, script.into(), POLICY, &headers));
    }
    Ok(assets().find(|asset| asset.name == name).ok_or_else(no_file)?.answer(POLICY, &headers))
}

pub(super) fn no_file() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "the page has no such file")
}

impl Asset {
    pub(super) fn answer(&self, policy: &str, asked: &HeaderMap) -> Response {
        file_response(self.kind, Bytes::from_static(self.bytes), policy, asked)
    }
}

/// Returns a file with its security headers, or status 304 if the request shows that the browser has it.
fn file_response(kind: &str, bytes: Bytes, policy: &str, asked: &HeaderMap) -> Response {
    let tag = format!("\"{:08x}-{}\"", crc32c::crc32c(&bytes), bytes.len());
    let known = asked.get(header::IF_NONE_MATCH).and_then(|known| known.to_str().ok());
    let is_known = known.is_some_and(|known| known.contains(&tag));
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, &tag),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ];
    if is_known {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, bytes).into_response()
}
