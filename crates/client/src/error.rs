//! Client errors. Each message names a remedy.

use std::io;
use std::time::Duration;

use aklight_protocol::wire::WireError;
use aklight_protocol::wire::reply::InvalidReply;

use super::login::LoginError;

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// None of the brokers could be reached.
    #[error("no broker responds at {tried}: is one running, and is this its address?")]
    NoBroker {
        /// Each broker that was tried, with the reason.
        tried: String,
    },
    /// The client cannot log in, or its key was revoked. The connection has ended.
    #[error("{broker}: {error}")]
    Login {
        /// The broker.
        broker: String,
        /// The reason.
        error: LoginError,
    },
    /// The connection broke. It is not known whether the broker carried out the request.
    #[error("the connection to {broker} broke ({source}): try again when the broker is back")]
    ConnectionLost {
        /// The broker.
        broker: String,
        /// The reason.
        source: io::Error,
    },
    /// No reply arrived in time. It is not known whether the broker will still carry out the request.
    #[error("{broker} did not respond within {waited:?}: is it overloaded or stopped? try again")]
    TimedOut {
        /// The broker.
        broker: String,
        /// How long the client waited.
        waited: Duration,
    },
    /// The broker rejected the request.
    #[error("refused: {0}")]
    Rejected(WireError),
    /// The program at this address does not speak the protocol.
    #[error("{broker} does not respond as an AKLight broker ({detail}): is the port right?")]
    NotABroker {
        /// The address that the client connected to.
        broker: String,
        /// The unexpected reply that came from this address.
        detail: String,
    },
}

// With `#[from]`, a report that lists the causes of an error would show the inner text twice.
impl From<WireError> for ClientError {
    fn from(error: WireError) -> Self {
        Self::Rejected(error)
    }
}

impl ClientError {
    /// Whether the same request may succeed later, or at another broker.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::NoBroker { .. } | Self::ConnectionLost { .. } | Self::TimedOut { .. } => true,
            Self::Rejected(error) => error.code.is_retryable(),
            Self::Login { .. } | Self::NotABroker { .. } => false,
        }
    }

    pub(crate) fn unexpected(broker: &str, detail: impl Into<String>) -> Self {
        Self::NotABroker { broker: broker.to_owned(), detail: detail.into() }
    }

    pub(crate) fn invalid_reply(broker: &str, error: &InvalidReply) -> Self {
        Self::unexpected(broker, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use aklight_protocol::wire::ErrorCode;

    use super::*;

    #[test]
    fn a_rejection_is_reported_once() {
        let error = ClientError::from(ErrorCode::Forbidden.with_message("permission required"));
        assert!(error.to_string().contains("permission required") && error.source().is_none());
    }
}
