//! The reasons why a client is refused. No text in here contains a secret.

use std::time::Duration;

/// Why a client was not admitted, or its request was not carried out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The credential is missing, wrong, expired or revoked.
    #[error("{0}")]
    Unauthorized(String),
    /// The caller is known, but lacks a right.
    #[error("{0}")]
    Forbidden(String),
    /// The caller has reached a limit.
    #[error("{text}")]
    TooMany {
        /// A message for the client that names the limit and says what to do.
        text: String,
        /// The time after which another attempt may succeed.
        wait: Duration,
    },
    /// A name, a password or a right is not valid.
    #[error("{0}")]
    Invalid(String),
    /// There is no such account or session.
    #[error("{0}")]
    NotFound(String),
    /// The request is not possible in the present state, for example because the name is taken.
    #[error("{0}")]
    Conflict(String),
    /// This broker cannot decide at the moment. The same request may succeed later.
    #[error("{0}")]
    Unavailable(String),
}

impl Denial {
    pub(crate) fn unauthorized(text: &str) -> Self {
        Self::Unauthorized(text.to_owned())
    }
}
