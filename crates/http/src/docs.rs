//! `GET /docs`: shows `/openapi.json` in a browser, with Swagger UI.
//!
//! The script and the styles of Swagger UI are part of the binary, so the page needs no other host. They come from the
//! crate `utoipa-swagger-ui`, and LICENSE has their notice. The HTML page and its startup script are our own, because
//! they must also work under the path prefix of a reverse proxy.

use std::borrow::Cow;
use std::sync::Arc;

use axum::extract::Path;
use axum::http::HeaderMap;
use axum::response::Response;
use utoipa_swagger_ui::Config;

use super::page::{Asset, CSS, HTML, SCRIPT, not_found};
use super::problem::Problem;

/// The web UI's content security policy, but with `data:` images allowed. Swagger UI embeds its icons in its styles.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Shows this description in a browser.
#[utoipa::path(get, path = "/docs",
    responses((status = 200, description = "HTML", body = String, content_type = "text/html")))]
pub(super) async fn index(headers: HeaderMap) -> Response {
    let bytes = include_bytes!("docs/index.html");
    Asset { name: "index.html", content_type: HTML, bytes }
        .response(CONTENT_SECURITY_POLICY, &headers)
}

/// Returns a file of `/docs`.
#[utoipa::path(get, path = "/docs/{name}", params(("name" = String, Path, example = "main.js")),
    responses((status = 200, description = "The file", body = String, content_type = "*/*")))]
pub(super) async fn asset(
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let asset = match name.as_str() {
        "main.js" => Some(Asset {
            name: "main.js",
            content_type: SCRIPT,
            bytes: include_bytes!("docs/main.js"),
        }),
        "swagger-ui-bundle.js" => vendored("swagger-ui-bundle.js", SCRIPT),
        "swagger-ui.css" => vendored("swagger-ui.css", CSS),
        _ => None,
    };
    Ok(asset.ok_or_else(not_found)?.response(CONTENT_SECURITY_POLICY, &headers))
}

fn vendored(name: &'static str, content_type: &'static str) -> Option<Asset> {
    match utoipa_swagger_ui::serve(name, Arc::new(Config::default())).ok()??.bytes {
        Cow::Borrowed(bytes) => Some(Asset { name, content_type, bytes }),
        Cow::Owned(_) => None,
    }
}
