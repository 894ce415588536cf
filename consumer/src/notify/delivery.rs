//! A message that is ready to be sent, and the result of sending it.

use std::time::Duration;

use crate::alerts::PendingNotification;

/// A message that a delivery service has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliveryReceipt {
    /// The delivery service's id of the message; `None` if the service gives no id or supports no look-up.
    pub sid: Option<String>,
    /// Whether the message is known to have arrived.
    pub confirmed: bool,
}

/// Why a message did not reach its recipient, as far as is known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryError {
    /// The delivery service did not accept the message, but may accept it later.
    #[error("{reason}")]
    Transient {
        reason: String,
        /// The delay that the delivery service requests.
        retry_after: Option<Duration>,
        /// Whether the delivery service is failing. False if it only throttles the sender.
        outage: bool,
    },
    /// It is unknown whether the delivery service accepted the message.
    #[error("{reason}")]
    Unknown { reason: String },
    /// WhatsApp allows only a template message, because the recipient has sent no message in the last 24 hours.
    #[error("{reason}")]
    OutsideWindow { reason: String },
    /// The delivery service will never accept the message.
    #[error("{reason}")]
    Permanent { reason: String },
}

/// A message that is ready to be sent.
#[derive(Debug, Clone, Copy)]
pub struct OutgoingMessage<'a> {
    /// The alerts and the recipient of the message.
    pub notification: &'a PendingNotification,
    /// The id of the consumer that sends the message.
    pub consumer: &'a str,
    /// A text that identifies the message. No other message has the same one.
    pub reference: &'a str,
    /// A link to the web UI, where the recipient can see more about the alerts.
    pub link: Option<&'a str>,
}
