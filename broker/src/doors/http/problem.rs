//! The error reply to an HTTP request: `{"error": "…"}` and a status.
//!
//! The status is 400 if the request is invalid, 403 if it is not allowed here, 404 if the thing does not exist, 409 if
//! the present state of the cluster does not allow the request, 415 if the body is not JSON, 500 if this broker is
//! broken, and 503 if the client should try again.

use aklight_store::StoreError;
use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;

/// The reason why a request was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) status: StatusCode,
    pub(super) text: String,
}

impl Problem {
    /// Creates the error for an invalid request.
    pub(super) fn nonsense(text: impl Into<String>) -> Self {
        Self { status: StatusCode::BAD_REQUEST, text: text.into() }
    }

    /// Creates the error for a temporary failure: the request may succeed later.
    pub(super) fn passing(text: impl Into<String>) -> Self {
        Self { status: StatusCode::SERVICE_UNAVAILABLE, text: text.into() }
    }

    /// Creates the error for a request that the client is not allowed to make.
    pub(super) fn forbidden(text: impl Into<String>) -> Self {
        Self { status: StatusCode::FORBIDDEN, text: text.into() }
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
            StoreError::NoConsumer(_) => StatusCode::NOT_FOUND,
            StoreError::Forbidden(_) | StoreError::Denied(_) => StatusCode::FORBIDDEN,
            StoreError::Refused(_) => StatusCode::CONFLICT,
            StoreError::Busy(_) | StoreError::Unavailable(_) | StoreError::Unknown(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            StoreError::Gap(_) | StoreError::Broken(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self { status, text: error.to_string() }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        (self.status, Json(json!({ "error": self.text }))).into_response()
    }
}
