//! Why a client that reconnects by itself has no connection.

use aklight_protocol::wire::{ErrorCode, WireError};

use crate::login_error::LoginError;

/// The reason why a connection was lost, or an attempt to connect failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DisconnectReason {
    /// The credentials cannot be read or sent, or the broker's certificate is not trusted.
    #[error(transparent)]
    Login(#[from] LoginError),
    /// The broker has rejected the key, or the account lacks a permission.
    #[error("{}", LoginError::rejected(.0))]
    Denied(WireError),
    /// The broker has sent an error that belongs to no request.
    #[error("the broker ended the connection: {0}")]
    Ended(WireError),
    /// Any other failure, such as a timeout or an unexpected reply. The text is meant for a log.
    #[error("{0}")]
    Other(String),
}

impl DisconnectReason {
    /// Whether the login has failed. An operator must correct this.
    #[must_use]
    pub const fn is_login_failure(&self) -> bool {
        matches!(self, Self::Login(_) | Self::Denied(_))
    }

    /// Returns the code of the error with which the broker has denied access or ended the connection.
    #[must_use]
    pub const fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Denied(error) | Self::Ended(error) => Some(error.code),
            Self::Login(_) | Self::Other(_) => None,
        }
    }

    pub(crate) fn is_broker_starting(&self) -> bool {
        matches!(self, Self::Ended(error) if error.is_broker_starting())
    }

    pub(crate) fn other(reason: impl std::fmt::Display) -> Self {
        Self::Other(reason.to_string())
    }
}
