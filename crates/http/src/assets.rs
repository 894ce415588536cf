//! The web UI at `/`. It consists of static files that are embedded in the binary.
//!
//! The files need no build step and load nothing from other sites. Those in `generated/` are generated here:
//! `metrics.js` from the table of metrics, and `settings.js` from the broker's settings.
//!
//! The content security policy lets a browser run and load only what this broker serves. This matters because
//! anyone who starts a container can put a script into its name. The policy prevents such a script from
//! running.
//!
//! Browsers revalidate every file each time they load the web UI, and get status 304 if the file has not
//! changed. So a page never mixes files of two versions.
//!
//! `GET /docs` shows `/openapi.json` in a browser, with Swagger UI. Its script and styles are part of the binary, so
//! the page needs no other host. They come from `utoipa-swagger-ui`, and LICENSE has their notice. The HTML
//! page and its startup script are our own, because they must also work under the path prefix of a reverse proxy.

use std::borrow::Cow;
use std::sync::{Arc, LazyLock};

use aklight_common::metrics::Metric;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use rust_embed::Embed;
use serde_json::json;
use utoipa_swagger_ui::Config;

use super::SharedState;
use super::body::header_text;
use super::problem::Problem;

const HTML: &str = "text/html; charset=utf-8";

/// The web UI may load scripts, styles and data only from this broker, and no site may show it in a frame.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; manifest-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The files of `web/`.
#[derive(Embed)]
#[folder = "../../web"]
struct WebFiles;

/// A JavaScript module that exports the descriptions of the container metrics.
static METRICS_MODULE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let table = serde_json::to_string(&Metric::CONTAINER_METRICS.map(Metric::descriptor));
    format!("export const METRICS = {};\n", table.unwrap_or_default()).into_bytes()
});

/// Returns the version of the web UI. The broker sends it to open browser tabs, which reload if their version differs.
///
/// It does not cover `settings.js`, because the brokers of one cluster may have different settings.
pub(super) fn version() -> String {
    let files = WebFiles::iter().filter_map(|name| WebFiles::get(&name));
    let checksum = files.fold(crc32c::crc32c(&METRICS_MODULE), |checksum, file| {
        crc32c::crc32c_append(checksum, &file.metadata.sha256_hash())
    });
    format!("{checksum:08x}")
}

/// Returns the web UI.
#[cfg_attr(test, utoipa::path(get, path = "/",
    responses((status = 200, description = "HTML", body = String, content_type = "text/html"))))]
pub(super) async fn index(headers: HeaderMap) -> Result<Response, Problem> {
    let file = WebFiles::get("index.html").ok_or_else(not_found)?;
    Ok(file_response(
        HTML,
        file.data,
        CONTENT_SECURITY_POLICY,
        &headers,
    ))
}

/// Returns a file of the web UI.
#[cfg_attr(test, utoipa::path(get, path = "/page/{name}", params(("name" = String, Path, example = "main.js")),
    responses((status = 200, description = "The file", body = String, content_type = "*/*"))))]
pub(super) async fn asset(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let bytes = match name.as_str() {
        "generated/metrics.js" => METRICS_MODULE.as_slice().into(),
        "generated/settings.js" => {
            format!("export const CLI = {};\n", json!(state.config.cli_command))
                .into_bytes()
                .into()
        }
        _ => WebFiles::get(&name).ok_or_else(not_found)?.data,
    };
    Ok(file_response(
        content_type(&name)?,
        bytes,
        CONTENT_SECURITY_POLICY,
        &headers,
    ))
}

fn not_found() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "the web UI has no such file")
}

/// Returns the content type of a script, style sheet or image. Other files, such as type declarations, are not found.
fn content_type(name: &str) -> Result<&'static str, Problem> {
    match name.rsplit_once('.') {
        Some((_, "js")) => Ok("text/javascript; charset=utf-8"),
        Some((_, "css")) => Ok("text/css; charset=utf-8"),
        Some((_, "svg")) => Ok("image/svg+xml"),
        _ => Err(not_found()),
    }
}

/// Returns a file with its security headers, or status 304 if `If-None-Match` has its ETag.
fn file_response(
    content_type: &str,
    bytes: Cow<'static, [u8]>,
    policy: &str,
    request_headers: &HeaderMap,
) -> Response {
    let etag = format!("\"{:08x}-{}\"", crc32c::crc32c(&bytes), bytes.len());
    let if_none_match = header_text(request_headers, header::IF_NONE_MATCH);
    let is_unmodified = if_none_match.is_some_and(|etags| etags.contains(&etag));
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, &etag),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (
            HeaderName::from_static("cross-origin-resource-policy"),
            "same-origin",
        ),
    ];
    if is_unmodified {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, bytes).into_response()
}

/// The web UI's content security policy, but with `data:` images allowed. Swagger UI embeds its icons in its styles.
const DOCS_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Shows the OpenAPI document in Swagger UI.
#[cfg_attr(test, utoipa::path(get, path = "/docs",
    responses((status = 200, description = "HTML", body = String, content_type = "text/html"))))]
pub(super) async fn docs_index(headers: HeaderMap) -> Response {
    let bytes = include_bytes!("docs/index.html");
    file_response(HTML, bytes.into(), DOCS_POLICY, &headers)
}

/// Returns a file of `/docs`.
#[cfg_attr(test, utoipa::path(get, path = "/docs/{name}", params(("name" = String, Path, example = "main.js")),
    responses((status = 200, description = "The file", body = String, content_type = "*/*"))))]
pub(super) async fn docs_asset(
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let bytes = match name.as_str() {
        "main.js" => include_bytes!("docs/main.js").into(),
        "swagger-ui-bundle.js" | "swagger-ui.css" => {
            let file = utoipa_swagger_ui::serve(&name, Arc::new(Config::default()));
            file.ok().flatten().ok_or_else(not_found)?.bytes
        }
        _ => return Err(not_found()),
    };
    Ok(file_response(
        content_type(&name)?,
        bytes,
        DOCS_POLICY,
        &headers,
    ))
}

/// `routes/openapi.rs` generates this file.
pub(super) const OPENAPI_DOCUMENT: &str = include_str!("../openapi.json");

/// Returns the OpenAPI document.
#[cfg_attr(test, utoipa::path(get, path = "/openapi.json",
    responses((status = 200, description = "An OpenAPI document", body = Object))))]
pub(super) async fn openapi() -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "application/json")],
        OPENAPI_DOCUMENT,
    )
}
