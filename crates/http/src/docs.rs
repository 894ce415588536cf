//! `GET /docs`: shows `/openapi.json` in a browser, with Swagger UI.
//!
//! The script and the styles of Swagger UI are part of the binary, so the page needs no other host. They come from the
//! crate `utoipa-swagger-ui`, and LICENSE has their notice. The HTML page and its startup script are our own, because
//! they must also work under the path prefix of a reverse proxy.

use std::sync::Arc;

use axum::extract::Path;
use axum::http::HeaderMap;
use axum::response::Response;
use utoipa_swagger_ui::Config;

use super::assets::{HTML, content_type, file_response, not_found};
use super::problem::Problem;

/// The web UI's content security policy, but with `data:` images allowed. Swagger UI embeds its icons in its styles.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Shows this description in a browser.
#[utoipa::path(get, path = "/docs",
    responses((status = 200, description = "HTML", body = String, content_type = "text/html")))]
pub(super) async fn index(headers: HeaderMap) -> Response {
    let bytes = include_bytes!("docs/index.html");
    file_response(HTML, bytes.into(), CONTENT_SECURITY_POLICY, &headers)
}

/// Returns a file of `/docs`.
#[utoipa::path(get, path = "/docs/{name}", params(("name" = String, Path, example = "main.js")),
    responses((status = 200, description = "The file", body = String, content_type = "*/*")))]
pub(super) async fn asset(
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
    Ok(file_response(content_type(&name)?, bytes, CONTENT_SECURITY_POLICY, &headers))
}
