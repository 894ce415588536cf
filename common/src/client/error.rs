//! The errors between a client and its brokers, with texts that tell users what to do.

use std::io;
use std::time::Duration;

use super::login::LoginError;
use crate::wire::WireError;
use crate::wire::reply::NoReply;

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// None of the brokers could be reached.
    #[error("no broker answers at {tried}: is one running, and is this its address?")]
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
    Lost {
        /// The broker.
        broker: String,
        /// The reason.
        source: io::Error,
    },
    /// No reply arrived in time. It is not known whether the broker will still carry out the request.
    #[error("{broker} did not answer within {waited:?}: is it overloaded or stopped? try again")]
    TimedOut {
        /// The broker.
        broker: String,
        /// How long the client waited.
        waited: Duration,
    },
    /// The broker refused the request.
    #[error("refused: {0}")]
    Refused(WireError),
    /// The program at this address does not speak the protocol.
    #[error("{broker} does not answer as an AKLight broker ({what}): is the port right?")]
    NotABroker {
        /// The address that the client connected to.
        broker: String,
        /// The unexpected reply that came from this address.
        what: String,
    },
}

// With `#[from]`, a report that lists the causes of an error would show the inner text twice.
impl From<WireError> for ClientError {
    fn from(error: WireError) -> Self {
        Self::Refused(error)
    }
}

impl ClientError {
    /// Whether the same request may succeed later, or at another broker.
    #[must_use]
    pub const fn is_passing(&self) -> bool {
        match self {
            Self::NoBroker { .. } | Self::Lost { .. } | Self::TimedOut { .. } => true,
            Self::Refused(error) => error.code.is_passing(),
            Self::Login { .. } | Self::NotABroker { .. } => false,
        }
    }

    pub(crate) fn unexpected(broker: &str, what: impl Into<String>) -> Self {
        Self::NotABroker { broker: broker.to_owned(), what: what.into() }
    }

    pub(crate) fn no_reply(broker: &str, error: &NoReply) -> Self {
        Self::unexpected(broker, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use super::*;
    use crate::wire::ErrorCode;

    #[test]
    fn a_refusal_is_reported_once() {
        let error = ClientError::from(ErrorCode::Forbidden.with("ask for the right"));
        assert!(error.to_string().contains("ask for the right") && error.source().is_none());
    }
}
