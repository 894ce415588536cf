//! The error reply to an HTTP request: a status, and problem details as in RFC 9457.
//!
//! ```json
//! {"type": "about:blank", "title": "Not Found", "status": 404, "detail": "there is no …", "error": "there is no …"}
//! ```
//!
//! The status is 400 if the request is invalid, 401 if its credential is missing or not valid, 403 if it is not
//! allowed, 404 if the thing does not exist, 409 if the present state of the cluster does not allow the request, 415 if
//! the body is not JSON, 429 if the caller has reached a limit, 500 if this broker is broken, and 503 if the client
//! should try again.

use std::time::Duration;

use aklight_auth::Denial;
use aklight_store::StoreError;
use axum::Json;
use axum::body::to_bytes;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use utoipa::ToSchema;

/// The content type of an error.
pub(super) const KIND: &str = "application/problem+json";

/// The maximum length, in bytes, of an error text that axum itself produces. Such a text is one sentence, which may
/// quote the request.
const FOREIGN_BYTES_MAX: usize = 16 << 10;

/// An error, as in RFC 9457.
#[derive(Serialize, ToSchema)]
pub(super) struct Details<'a> {
    /// Always `about:blank`: the status says which kind of error this is.
    r#type: &'a str,
    /// The name of the status.
    title: &'a str,
    status: u16,
    /// What is wrong, and what to do.
    detail: &'a str,
    /// The same as `detail`.
    error: &'a str,
}

/// The reason why a request was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(super) status: StatusCode,
    pub(super) text: String,
    /// The time after which the client may try again, if it is known.
    wait: Option<Duration>,
}

impl Problem {
    pub(super) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), wait: None }
    }

    /// Returns a reply with the status and the headers of this error, and with another body.
    pub(super) fn with_body(&self, body: impl IntoResponse) -> Response {
        let mut answer = (self.status, body).into_response();
        let headers = answer.headers_mut();
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        let is_temporary = self.status == StatusCode::SERVICE_UNAVAILABLE;
        if let Some(wait) = self.wait.or(is_temporary.then_some(Duration::ZERO)) {
            headers.insert(header::RETRY_AFTER, (wait.as_secs() + 1).into());
        }
        answer
    }

    /// Creates the error for an invalid request.
    pub(super) fn nonsense(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// Creates the error for a temporary failure: the request may succeed later.
    pub(super) fn passing(text: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// Creates the error for a request that the client is not allowed to make.
    pub(super) fn forbidden(text: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, text)
    }

    /// Creates the error for a request that arrives while the broker is still starting.
    pub(super) fn starting() -> Self {
        Self::passing(
            "this broker is starting and does not belong to a cluster yet: /debug/events says what it waits for",
        )
    }
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        let status = match error {
            StoreError::Invalid(_) | StoreError::NoPartition(_) | StoreError::OutOfRange(_) => {
                StatusCode::BAD_REQUEST
            }
            StoreError::NoConsumer(_) | StoreError::NoQueue(_) => StatusCode::NOT_FOUND,
            StoreError::Denied(denial) => return denial.into(),
            StoreError::Forbidden(_) => StatusCode::FORBIDDEN,
            StoreError::Refused(_) => StatusCode::CONFLICT,
            StoreError::Busy(_) | StoreError::Unavailable(_) | StoreError::Unknown(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            StoreError::Gap(_) | StoreError::Broken(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}

impl From<Denial> for Problem {
    fn from(denial: Denial) -> Self {
        let (status, wait) = match denial {
            Denial::Unauthorized(_) => (StatusCode::UNAUTHORIZED, None),
            Denial::Forbidden(_) => (StatusCode::FORBIDDEN, None),
            Denial::TooMany { wait, .. } => (StatusCode::TOO_MANY_REQUESTS, Some(wait)),
            Denial::Invalid(_) => (StatusCode::BAD_REQUEST, None),
            Denial::NotFound(_) => (StatusCode::NOT_FOUND, None),
            Denial::Conflict(_) => (StatusCode::CONFLICT, None),
            Denial::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, None),
        };
        Self { status, text: denial.to_string(), wait }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let details = Details {
            r#type: "about:blank",
            title: self.status.canonical_reason().unwrap_or_default(),
            status: self.status.as_u16(),
            detail: &self.text,
            error: &self.text,
        };
        self.with_body(([(header::CONTENT_TYPE, KIND)], Json(details)))
    }
}

/// Turns a refusal by axum itself into a [`Problem`], and returns any other reply as it is. axum's own refusals are not
/// JSON. Their body is empty for an unknown path or method, and plain text for an invalid parameter.
pub(super) async fn standardize(answer: Response) -> Response {
    let kind = answer.headers().get(header::CONTENT_TYPE);
    let is_plain = || kind.is_none_or(|kind| kind.as_bytes().starts_with(b"text/plain"));
    if !(answer.status().is_client_error() && is_plain()) {
        return answer;
    }
    let (mut head, body) = answer.into_parts();
    let said = to_bytes(body, FOREIGN_BYTES_MAX).await.unwrap_or_default();
    let text = match head.status {
        _ if !said.is_empty() => String::from_utf8_lossy(&said),
        StatusCode::NOT_FOUND => "this broker has no such path: /docs lists its routes".into(),
        StatusCode::METHOD_NOT_ALLOWED => {
            "this path does not accept this method: the header Allow lists its methods".into()
        }
        _ => "the request is refused: /docs describes the routes".into(),
    };
    head.headers.remove(header::CONTENT_TYPE);
    head.headers.remove(header::CONTENT_LENGTH);
    (head.headers, Problem::new(head.status, text)).into_response()
}
