//! Reads the body of a request, up to a limit, and parses it as JSON. [`Done`] is the body of a plain reply.
//!
//! A body of JSON must be declared as JSON. A page of another site can send a form or a text to any address, but a
//! browser sends JSON there only after a preflight request, which the broker does not answer.

use axum::Json;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, StatusCode, header};
use serde::Serialize;
use serde::de::DeserializeOwned;
use utoipa::ToSchema;

use super::problem::Problem;

/// The maximum length of a request's body in bytes. This is enough, because a body contains only a few
/// numbers, names and a reason text.
const BODY_BYTES_MAX: usize = 4096;

/// Waits for the whole body and returns it. `body` can be read again afterwards.
pub(super) async fn read(body: &mut Body) -> Result<Bytes, Problem> {
    let bytes = to_bytes(std::mem::take(body), BODY_BYTES_MAX).await.map_err(|_| {
        Problem::nonsense(format!("the body is longer than {BODY_BYTES_MAX} bytes or incomplete"))
    })?;
    *body = Body::from(bytes.clone());
    Ok(bytes)
}

/// Parses a body of JSON.
pub(super) fn read_json<T: DeserializeOwned>(
    headers: &HeaderMap,
    body: &[u8],
) -> Result<T, Problem> {
    check_kind(headers)?;
    serde_json::from_slice(body).map_err(|error| Problem::nonsense(error.to_string()))
}

/// Parses a body of JSON that may contain a secret. The parser's own errors quote the body, so the error names the
/// expected `fields` instead.
pub(super) fn read_secret_json<T: DeserializeOwned>(
    headers: &HeaderMap,
    body: &[u8],
    fields: &str,
) -> Result<T, Problem> {
    check_kind(headers)?;
    serde_json::from_slice(body).map_err(|error| {
        let (line, column) = (error.line(), error.column());
        Problem::nonsense(format!(
            "the body is not valid at line {line}, column {column}: send a JSON object with {fields}"
        ))
    })
}

fn check_kind(headers: &HeaderMap) -> Result<(), Problem> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let kind = kind.unwrap_or_default().split(';').next().unwrap_or_default().trim();
    if kind.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    let text = "send JSON, with the header Content-Type: application/json";
    Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text))
}

/// The reply to a change that was made.
#[derive(Serialize, ToSchema)]
pub(crate) struct Done {
    /// What was done, for people to read.
    done: String,
}

impl Done {
    pub(super) fn json(text: impl Into<String>) -> Json<Self> {
        Json(Self { done: text.into() })
    }
}
