//! A notification that is ready to be sent, and the result of sending it.

use std::time::Duration;

use crate::notification::PendingNotification;

/// A notification that a delivery service has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliveryReceipt {
    /// The delivery service's id of the notification; `None` if the service gives no id or supports no lookup.
    pub sid: Option<String>,
    /// Whether the notification is known to have arrived.
    pub confirmed: bool,
}

/// Why a notification did not reach its recipient, as far as is known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryError {
    /// The delivery service did not accept the notification, but may accept it later.
    #[error("{reason}")]
    Transient {
        reason: String,
        /// The delay that the delivery service requests.
        retry_after: Option<Duration>,
        /// Whether the delivery service is failing. False if it only throttles the sender.
        is_outage: bool,
    },
    /// It is unknown whether the delivery service accepted the notification.
    #[error("{reason}")]
    Unknown { reason: String },
    /// WhatsApp allows only a template message, because the recipient has sent no message in the last 24 hours.
    #[error("{reason}")]
    OutsideWindow { reason: String },
    /// The delivery service will never accept the notification.
    #[error("{reason}")]
    Permanent { reason: String },
}

/// A notification that is ready to be sent.
#[derive(Debug, Clone, Copy)]
pub struct OutgoingMessage<'a> {
    /// The alerts and the recipient of the notification.
    pub notification: &'a PendingNotification,
    /// The id of the consumer that sends the notification.
    pub consumer: &'a str,
    /// The idempotency key.
    pub reference: &'a str,
    /// A link to the web UI.
    pub link: Option<&'a str>,
}
