//! The error response to an HTTP request: a status, and problem details as in RFC 9457.
//!
//! ```json
//! {"type": "about:blank", "title": "Not Found", "status": 404, "detail": "there is no …", "error": "there is no …"}
//! ```
//!
//! The status is 400 if the request is invalid, 401 if its credential is missing or not valid, 403 if it is not
//! allowed, 404 if the resource does not exist, 409 if the present state of the cluster does not allow the request, 415
//! if the body is not JSON, 429 if the principal has reached a limit, 500 for an internal error, and 503 if the
//! client should try again.

use std::time::Duration;

use aklight_auth::AuthError;
use aklight_protocol::api::FieldError;
use aklight_protocol::wire::BROKER_STARTING;
use aklight_store::StoreError;
use axum::Json;
use axum::body::to_bytes;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

/// The content type of an error.
pub(super) const PROBLEM_JSON: &str = "application/problem+json";

/// The maximum length, in bytes, of an error text that axum itself produces. Such a text is one sentence, which may
/// quote the request.
const AXUM_ERROR_BYTES_MAX: usize = 16 << 10;

/// An error, as in RFC 9457.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct ProblemDetails<'a> {
    /// Always `about:blank`: the status indicates which kind of error this is.
    r#type: &'a str,
    /// The reason phrase of the status.
    title: &'a str,
    status: u16,
    /// What is wrong, and what to do.
    detail: &'a str,
    /// The same as `detail`.
    error: &'a str,
    /// The field of the request that is not valid, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<&'a str>,
}

/// The reason why a request was rejected or failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(super) status: StatusCode,
    pub(super) text: String,
    /// The time after which the client may try again, if it is known.
    retry_after: Option<Duration>,
    field: Option<String>,
}

impl Problem {
    pub(super) fn new(status: StatusCode, text: impl ToString) -> Self {
        Self {
            status,
            text: text.to_string(),
            retry_after: None,
            field: None,
        }
    }

    /// Names the field of the request that has caused this error.
    pub(super) fn with_field(self, field: &str) -> Self {
        Self {
            field: Some(field.to_owned()),
            ..self
        }
    }

    /// Returns a response with the status and the headers of this error, and with another body.
    pub(super) fn with_body(&self, body: impl IntoResponse) -> Response {
        let mut response = (self.status, body).into_response();
        let headers = response.headers_mut();
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        let is_temporary = self.status == StatusCode::SERVICE_UNAVAILABLE;
        if let Some(retry_after) = self.retry_after.or(is_temporary.then_some(Duration::ZERO)) {
            headers.insert(header::RETRY_AFTER, (retry_after.as_secs() + 1).into());
        }
        response
    }

    pub(super) fn bad_request(text: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// Creates the error for a temporary failure: the request may succeed later.
    pub(super) fn unavailable(text: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    pub(super) fn forbidden(text: impl ToString) -> Self {
        Self::new(StatusCode::FORBIDDEN, text)
    }

    pub(super) fn internal(text: impl ToString) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    pub(super) fn shutting_down() -> Self {
        Self::unavailable("this broker is shutting down")
    }

    pub(super) fn starting() -> Self {
        Self::unavailable(format!(
            "{BROKER_STARTING} and does not belong to a cluster yet: see /debug/events for progress"
        ))
    }
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        let status = match error {
            StoreError::Invalid(_) | StoreError::NoPartition(_) | StoreError::OutOfRange(_) => {
                StatusCode::BAD_REQUEST
            }
            StoreError::NoConsumer(_) | StoreError::NoQueue(_) | StoreError::NoStream(_) => {
                StatusCode::NOT_FOUND
            }
            StoreError::Denied(auth_error) => return auth_error.into(),
            StoreError::Forbidden(_) => StatusCode::FORBIDDEN,
            StoreError::Refused(_) => StatusCode::CONFLICT,
            StoreError::Busy(_) | StoreError::Unavailable(_) | StoreError::Unknown(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            StoreError::Gap(_) | StoreError::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error)
    }
}

impl From<FieldError> for Problem {
    fn from(error: FieldError) -> Self {
        Self::bad_request(&error).with_field(&error.field)
    }
}

impl From<aklight_promql::Error> for Problem {
    fn from(error: aklight_promql::Error) -> Self {
        match error {
            aklight_promql::Error::Invalid(text) => Self::bad_request(text).with_field("expr"),
            error => Self::new(StatusCode::CONFLICT, error).with_field("expr"),
        }
    }
}

impl From<AuthError> for Problem {
    fn from(auth_error: AuthError) -> Self {
        let (status, retry_after) = match auth_error {
            AuthError::Unauthorized(_) => (StatusCode::UNAUTHORIZED, None),
            AuthError::Forbidden(_) => (StatusCode::FORBIDDEN, None),
            AuthError::RateLimited { retry_after, .. } => {
                (StatusCode::TOO_MANY_REQUESTS, Some(retry_after))
            }
            AuthError::Invalid(_) => (StatusCode::BAD_REQUEST, None),
            AuthError::NotFound(_) => (StatusCode::NOT_FOUND, None),
            AuthError::Conflict(_) => (StatusCode::CONFLICT, None),
            AuthError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, None),
        };
        Self {
            status,
            text: auth_error.to_string(),
            retry_after,
            field: None,
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let details = ProblemDetails {
            r#type: "about:blank",
            title: self.status.canonical_reason().unwrap_or_default(),
            status: self.status.as_u16(),
            detail: &self.text,
            error: &self.text,
            field: self.field.as_deref(),
        };
        self.with_body(([(header::CONTENT_TYPE, PROBLEM_JSON)], Json(details)))
    }
}

/// Turns a rejection by axum itself into a [`Problem`], and returns any other response as it is. axum's own rejections
/// are not JSON. Their body is empty for an unknown path or method, and plain text for an invalid parameter.
pub(super) async fn standardize(response: Response) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_plain =
        content_type.is_none_or(|content_type| content_type.as_bytes().starts_with(b"text/plain"));
    if !(response.status().is_client_error() && is_plain) {
        return response;
    }

    let (mut parts, body) = response.into_parts();
    let original = to_bytes(body, AXUM_ERROR_BYTES_MAX)
        .await
        .unwrap_or_default();
    let text = match parts.status {
        _ if !original.is_empty() => String::from_utf8_lossy(&original),
        StatusCode::NOT_FOUND => "this broker has no such path: /docs lists its routes".into(),
        StatusCode::METHOD_NOT_ALLOWED => {
            "this path does not accept this method: the header Allow lists its methods".into()
        }
        _ => "the request is refused: /docs describes the routes".into(),
    };
    parts.headers.remove(header::CONTENT_TYPE);
    parts.headers.remove(header::CONTENT_LENGTH);
    (parts.headers, Problem::new(parts.status, text)).into_response()
}
