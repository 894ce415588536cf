//! Reads the body of a request, up to a limit, and parses it as JSON. [`done_response`] is the response to a successful
//! change.
//!
//! A JSON body must be declared as JSON. A cross-site page can send a form or plain text to any address, but a
//! browser sends JSON there only after a preflight request, which the broker does not allow. The routes below
//! `/messages` are an exception (see `csrf`).

use aklight_protocol::api::DoneResponse;
use axum::Json;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{FromRequest, Request};
use axum::http::header::{AsHeaderName, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use futures_util::StreamExt;
use serde::de::DeserializeOwned;

use super::problem::Problem;

/// The maximum length of a request's body in bytes. This is enough, because a body contains only a few
/// numbers, names and a reason text.
const BODY_BYTES_MAX: usize = 4096;

/// The maximum length of a body that holds messages. A message of 1 MiB fits even if JSON escapes every character that
/// is not ASCII, as the AWS SDK for Python does.
pub(super) const MESSAGES_BYTES_MAX: usize = (3 << 20) + (64 << 10);

/// The maximum length of a form with a PromQL query. Grafana may put ten thousand container names into one query.
pub(super) const QUERY_BYTES_MAX: usize = 512 << 10;

/// Waits for the whole body and returns it. `body` can be read again afterwards.
pub(super) async fn read(body: &mut Body) -> Result<Bytes, Problem> {
    read_up_to(body, BODY_BYTES_MAX).await
}

/// Like [`read`], but accepts a body of up to `bytes_max` bytes.
pub(super) async fn read_up_to(body: &mut Body, bytes_max: usize) -> Result<Bytes, Problem> {
    let too_large = || {
        let text = format!("the body is longer than {bytes_max} bytes");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    };

    // A body whose declared length is too large is rejected without being read. The caller can then still discard it.
    let declared_len = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if declared_len > bytes_max {
        return Err(too_large());
    }

    // Each chunk is copied and dropped at once. Retaining even a one-byte chunk would retain hyper's whole read buffer.
    let mut chunks = std::mem::take(body).into_data_stream();
    let mut bytes = Vec::with_capacity(declared_len);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| Problem::bad_request("the body is incomplete"))?;
        if bytes.len() + chunk.len() > bytes_max {
            return Err(too_large());
        }
        bytes.extend_from_slice(&chunk);
    }

    let bytes = Bytes::from(bytes);
    *body = Body::from(bytes.clone());
    Ok(bytes)
}

/// Reads and discards the body of a rejected request. Must be called with a timeout.
pub(super) async fn discard(body: Body) {
    let mut chunks = body.into_data_stream();
    let mut bytes = 0;
    while bytes <= 2 * MESSAGES_BYTES_MAX
        && let Some(Ok(chunk)) = chunks.next().await
    {
        bytes += chunk.len();
    }
}

/// Extracts a JSON body. Unlike with [`Json`], a field of the wrong type gets status 400.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        let (parts, mut body) = request.into_parts();
        check_content_type(&parts.headers)?;
        let bytes = read(&mut body).await?;
        let parsed = aklight_common::json::from_slice(&bytes).map(Self);
        parsed.map_err(|error| with_failed_field::<T>(Problem::bad_request(error), &bytes))
    }
}

/// Adds to the error of a body the top-level field that cannot be parsed. The body is parsed again for that, because
/// tracking the field would slow down every request.
pub(super) fn with_failed_field<'a, T: serde::Deserialize<'a>>(
    problem: Problem,
    json: &'a [u8],
) -> Problem {
    // A text that is not safe to parse has no field at fault.
    if aklight_common::json::check_keys(json).is_err() {
        return problem;
    }

    let parsed =
        serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_slice(json));
    match parsed
        .as_ref()
        .err()
        .and_then(|error| error.path().iter().next())
    {
        Some(serde_path_to_error::Segment::Map { key }) => problem.with_field(key),
        _ => problem,
    }
}

/// Parses a JSON body that may contain a secret. The parser's own errors quote the body, so the error names the
/// expected `fields` instead.
pub(super) fn read_secret_json<T: DeserializeOwned>(
    headers: &HeaderMap,
    body: &[u8],
    fields: &str,
) -> Result<T, Problem> {
    check_content_type(headers)?;
    aklight_common::json::from_slice(body).map_err(|error| {
        let line = error.line();
        let column = error.column();
        Problem::bad_request(format!(
            "the body is not valid at line {line}, column {column}: send a JSON object with {fields}"
        ))
    })
}

/// Returns the value of a header, if it is present and consists of visible ASCII characters.
pub(super) fn header_text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns the `Content-Type` without its parameters.
pub(super) fn media_type(headers: &HeaderMap) -> &str {
    header_text(headers, CONTENT_TYPE)
        .and_then(|content_type| content_type.split(';').next())
        .unwrap_or("")
        .trim()
}

fn check_content_type(headers: &HeaderMap) -> Result<(), Problem> {
    let types = ["application/json", "application/merge-patch+json"];
    if types
        .iter()
        .any(|name| media_type(headers).eq_ignore_ascii_case(name))
    {
        return Ok(());
    }
    let text = "send JSON, with the header Content-Type: application/json";
    Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text))
}

/// Returns the response to a successful change.
pub(crate) fn done_response(text: impl Into<String>) -> Json<DoneResponse> {
    Json(DoneResponse { done: text.into() })
}

#[cfg(test)]
mod tests {

    use super::*;

    /// A client can pad each chunk of one byte, so that it is a slice of another full read buffer.
    #[tokio::test]
    async fn a_chunk_is_dropped_before_the_next_one_is_read() {
        let read_buffer = Bytes::from(vec![b'x'; 4096]);
        let chunks = (0..3).map(move |_| {
            assert!(read_buffer.is_unique(), "an earlier chunk is retained");
            Ok::<_, !>(read_buffer.slice(..1))
        });
        let mut body = Body::from_stream(futures_util::stream::iter(chunks));

        assert_eq!(read(&mut body).await.ok().as_deref(), Some(&b"xxx"[..]));
    }
}
