//! Client errors. Each message names a remedy.

use std::io;
use std::time::Duration;

use aklight_common::{Offset, PatternError};
use aklight_protocol::wire::{ErrorCode, WireError, parse_resume_offset};

use super::login_error::LoginError;

/// The reason why an operation of any client failed.
///
/// ```
/// use aklight_client::ClientConfig;
///
/// let error = ClientConfig::builder("broker1:http", "shop").build().unwrap_err();
/// assert!(!error.is_retryable());
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// A setting or an argument is not valid. Nothing was sent.
    #[error("{0}")]
    InvalidInput(String),
    /// None of the brokers could be reached.
    #[error("no broker responds at {tried}: is one running, and is this its address?")]
    NoBroker {
        /// Each broker that was tried, with the reason.
        tried: String,
        /// Whether one of them reported that it is starting.
        is_starting: bool,
    },
    /// The client cannot log in, or its key was revoked. The connection has ended.
    #[error("{broker}: {error}")]
    Login {
        /// The broker.
        broker: String,
        /// The reason.
        error: LoginError,
    },
    /// The connection broke. It is not known whether the broker executed the request.
    #[error("the connection to {broker} broke ({source}): try again when the broker is back")]
    ConnectionLost {
        /// The broker.
        broker: String,
        /// The reason.
        source: io::Error,
    },
    /// No reply arrived in time. It is not known whether the broker will still execute the request.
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
    /// The client was dropped, or its runtime is shutting down. A record without a result may be stored.
    #[error("the client was closed before a reply arrived: the request may have been carried out")]
    Closed,
    /// None of the brokers could be reached over HTTP.
    #[error("no broker responds at {tried}: is one running, and is this its HTTP port?")]
    NoHttpBroker {
        /// Each URL that was tried, with the reason.
        tried: String,
        /// Whether one of them reported that it is starting.
        is_starting: bool,
    },
    /// A non-idempotent HTTP request was sent, but no response arrived.
    #[error(
        "{url} received the request but did not respond ({reason}): check whether it was done, for example with `aklight cluster status`"
    )]
    OutcomeUnknown {
        /// The URL of the request.
        url: String,
        /// The reason.
        reason: String,
    },
    /// An HTTP response is an error, or is not the expected JSON.
    #[error("{message}")]
    Http {
        /// The status code of the response.
        status: u16,
        /// The broker's explanation, and the URL of the request.
        message: String,
    },
}

impl From<PatternError> for ClientError {
    fn from(error: PatternError) -> Self {
        Self::InvalidInput(error.to_string())
    }
}

// With `#[from]`, a report that lists the causes of an error would show the inner text twice.
impl From<WireError> for ClientError {
    fn from(error: WireError) -> Self {
        Self::Rejected(error)
    }
}

impl ClientError {
    /// Whether the same request may succeed later, or at another broker. After a lost connection or a timeout, the
    /// first request may have been executed too.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::NoBroker { .. }
            | Self::NoHttpBroker { .. }
            | Self::ConnectionLost { .. }
            | Self::TimedOut { .. }
            | Self::Closed => true,
            Self::Http { status, .. } => matches!(status, 408 | 429 | 502..=504),
            Self::Rejected(error) => error.code.is_retryable(),
            Self::InvalidInput(_)
            | Self::Login { .. }
            | Self::NotABroker { .. }
            | Self::OutcomeUnknown { .. } => false,
        }
    }

    /// Returns the broker's error code, if this is [`Self::Rejected`].
    #[must_use]
    pub const fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Rejected(error) => Some(error.code),
            _ => None,
        }
    }

    /// Returns the next offset that can be read, if a fetch from one partition has failed because records are deleted
    /// or lost. A loss can span far more offsets than could be tried one by one.
    pub(crate) fn resume_offset(&self) -> Option<Offset> {
        match self {
            Self::Rejected(error) if error.code == ErrorCode::OffsetOutOfRange => {
                parse_resume_offset(&error.text)
            }
            _ => None,
        }
    }

    /// Whether no broker has accepted the request, and at least one reported that it is starting.
    #[must_use]
    pub const fn is_broker_starting(&self) -> bool {
        match self {
            Self::NoBroker { is_starting, .. } | Self::NoHttpBroker { is_starting, .. } => {
                *is_starting
            }
            _ => false,
        }
    }

    pub(crate) fn unexpected(broker: &str, detail: impl Into<String>) -> Self {
        Self::NotABroker {
            broker: broker.to_owned(),
            detail: detail.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use super::*;

    #[test]
    fn a_rejection_is_reported_once() {
        let error = ClientError::from(ErrorCode::Forbidden.with_message("permission required"));
        assert!(error.to_string().contains("permission required") && error.source().is_none());
    }
}
