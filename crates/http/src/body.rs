//! Reads the body of a request, up to a limit, and parses it as JSON. [`DoneResponse`] is the body of a plain response.
//!
//! A JSON body must be declared as JSON. A cross-site page can send a form or a text to any address, but a
//! browser sends JSON there only after a preflight request, which the broker does not allow. The routes below
//! `/messages` are an exception (see `csrf`).

use axum::Json;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, StatusCode, header};
use futures_util::StreamExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use utoipa::ToSchema;

use super::problem::Problem;

/// The maximum length of a request's body in bytes. This is enough, because a body contains only a few
/// numbers, names and a reason text.
const BODY_BYTES_MAX: usize = 4096;

/// The maximum length of a body that holds messages. A message of 1 MiB fits even if JSON escapes every character that
/// is not ASCII, as the AWS SDK for Python does.
pub(super) const MESSAGES_BYTES_MAX: usize = (3 << 20) + (64 << 10);

/// The maximum length of a form with a PromQL query. Grafana may put a thousand container names into one query.
pub(super) const QUERY_BYTES_MAX: usize = 64 << 10;

/// Waits for the whole body and returns it. `body` can be read again afterwards.
pub(super) async fn read(body: &mut Body) -> Result<Bytes, Problem> {
    read_up_to(body, BODY_BYTES_MAX).await
}

/// Like [`read`], for a body that holds messages.
pub(super) async fn read_messages(body: &mut Body) -> Result<Bytes, Problem> {
    read_up_to(body, MESSAGES_BYTES_MAX).await
}

/// Like [`read`], but accepts a body of up to `bytes_max` bytes.
pub(super) async fn read_up_to(body: &mut Body, bytes_max: usize) -> Result<Bytes, Problem> {
    let rejection =
        || Problem::bad_request(format!("the body is longer than {bytes_max} bytes or incomplete"));
    // A body whose declared length is too large is rejected without being read. The calling code can then still discard
    // it.
    let declared = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if declared > bytes_max {
        return Err(rejection());
    }
    // Each chunk is copied and dropped at once. Retaining even a one-byte chunk would retain hyper's whole read buffer.
    let (mut chunks, mut bytes) =
        (std::mem::take(body).into_data_stream(), Vec::with_capacity(declared));
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.ok().filter(|chunk| bytes.len() + chunk.len() <= bytes_max);
        bytes.extend_from_slice(&chunk.ok_or_else(rejection)?);
    }
    let bytes = Bytes::from(bytes);
    *body = Body::from(bytes.clone());
    Ok(bytes)
}

/// Reads and discards the body of a rejected request. Must be called with a timeout.
pub(super) async fn discard(body: Body) {
    let (mut chunks, mut bytes) = (body.into_data_stream(), 0);
    while bytes <= 2 * MESSAGES_BYTES_MAX
        && let Some(Ok(chunk)) = chunks.next().await
    {
        bytes += chunk.len();
    }
}

/// Parses a JSON body.
pub(super) fn read_json<T: DeserializeOwned>(
    headers: &HeaderMap,
    body: &[u8],
) -> Result<T, Problem> {
    check_content_type(headers)?;
    serde_json::from_slice(body).map_err(|error| Problem::bad_request(error.to_string()))
}

/// Parses a JSON body that may contain a secret. The parser's own errors quote the body, so the error names the
/// expected `fields` instead.
pub(super) fn read_secret_json<T: DeserializeOwned>(
    headers: &HeaderMap,
    body: &[u8],
    fields: &str,
) -> Result<T, Problem> {
    check_content_type(headers)?;
    serde_json::from_slice(body).map_err(|error| {
        let (line, column) = (error.line(), error.column());
        Problem::bad_request(format!(
            "the body is not valid at line {line}, column {column}: send a JSON object with {fields}"
        ))
    })
}

fn check_content_type(headers: &HeaderMap) -> Result<(), Problem> {
    let content_type =
        headers.get(header::CONTENT_TYPE).and_then(|content_type| content_type.to_str().ok());
    let content_type =
        content_type.unwrap_or_default().split(';').next().unwrap_or_default().trim();
    if content_type.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    let text = "send JSON, with the header Content-Type: application/json";
    Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text))
}

/// The response to a successful change.
#[derive(Serialize, ToSchema)]
pub(crate) struct DoneResponse {
    /// A human-readable description of the change.
    done: String,
}

impl DoneResponse {
    pub(super) fn json(text: impl Into<String>) -> Json<Self> {
        Json(Self { done: text.into() })
    }
}
