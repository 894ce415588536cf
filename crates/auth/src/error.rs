//! Authentication and authorization errors. No message contains a secret.

use std::time::Duration;

/// Why a client was not authenticated, or its request was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The credential is missing, wrong, expired or revoked.
    #[error("{0}")]
    Unauthorized(String),
    /// The principal is authenticated, but lacks a permission.
    #[error("{0}")]
    Forbidden(String),
    /// The principal has reached a limit.
    #[error("{text}")]
    RateLimited {
        /// A message for the client that names the limit and the remedy.
        text: String,
        /// The time after which another attempt may succeed.
        retry_after: Duration,
    },
    /// A name, a password or a permission is not valid.
    #[error("{0}")]
    Invalid(String),
    /// There is no such account or session.
    #[error("{0}")]
    NotFound(String),
    /// The request is not possible in the present state, for example because the name is taken.
    #[error("{0}")]
    Conflict(String),
    /// This broker cannot decide yet. The same request may succeed later.
    #[error("{0}")]
    Unavailable(String),
}

impl AuthError {
    pub(crate) fn unauthorized(text: &str) -> Self {
        Self::Unauthorized(text.to_owned())
    }
}
