//! A message that is ready to be sent, and the result of sending it.

use std::time::Duration;

use crate::alerts::Notice;

/// A message that a delivery service has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The delivery service's id of the message; `None` if the delivery service gives no id or cannot be asked about a
    /// message by its id.
    pub sid: Option<String>,
    /// Whether the message is known to have arrived.
    pub arrived: bool,
}

/// Why a message did not reach its recipient, as far as is known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The delivery service did not accept the message, but may accept it later.
    #[error("{reason}")]
    Passing {
        /// The reason.
        reason: String,
        /// How long the delivery service asks to wait.
        after: Option<Duration>,
        /// Whether the delivery service is failing. False if the service only asks the sender to try again later.
        outage: bool,
    },
    /// It is unknown whether the delivery service accepted the message.
    #[error("{reason}")]
    Unknown {
        /// Why it is unknown whether the message was accepted.
        reason: String,
    },
    /// WhatsApp allows only a template message, because the recipient has sent no message in the last 24 hours.
    #[error("{reason}")]
    OutsideWindow {
        /// The reason, in Twilio's words.
        reason: String,
    },
    /// The delivery service will never accept the message.
    #[error("{reason}")]
    Permanent {
        /// The reason.
        reason: String,
    },
}

/// A message that is ready to be sent.
#[derive(Debug, Clone, Copy)]
pub struct Letter<'a> {
    /// The alerts and the recipient of the message.
    pub notice: &'a Notice,
    /// The id of the consumer that sends the message.
    pub consumer: &'a str,
    /// A text that identifies the message. No other message has the same one.
    pub reference: &'a str,
    /// A link to the web page, where the recipient can see more about the alerts.
    pub link: Option<&'a str>,
}
