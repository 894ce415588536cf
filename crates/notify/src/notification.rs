//! A notification that waits for its delivery, and its destination. The watchdog's file holds these types.

use aklight_app::format::format_time;
use aklight_rules::Channel;
use aklight_rules::alert::Alert;
use serde::{Deserialize, Serialize};

/// The maximum number of pending notifications of one channel. Further alerts wait in the notification log. Each
/// channel is counted separately, so that an unreachable channel cannot use up the capacity of the others.
pub const NOTIFICATIONS_MAX: usize = 256;

/// The maximum number of alerts in one notification. The limit keeps a notification short enough to read on a phone.
/// Further alerts go into another notification.
pub const GROUP_MAX: usize = 50;

/// Where a notification about alerts is sent.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "channel")]
pub enum Destination {
    /// The consumer's standard output.
    Console,
    /// A phone number on WhatsApp.
    WhatsApp {
        /// The number in Twilio's form: `whatsapp:+34600000000`.
        to: String,
    },
    /// A webhook.
    Webhook {
        /// The webhook's host name, such as `ntfy.sh`.
        to: String,
    },
    /// An e-mail recipient.
    Email {
        /// The address as in the settings: `anna@example.org` or `Anna <anna@example.org>`.
        to: String,
    },
}

impl Destination {
    /// Returns the channel of the destination.
    #[must_use]
    pub const fn channel(&self) -> Channel {
        match self {
            Self::Console => Channel::Console,
            Self::WhatsApp { .. } => Channel::WhatsApp,
            Self::Webhook { .. } => Channel::Webhook,
            Self::Email { .. } => Channel::Email,
        }
    }

    /// Returns the recipient, masked for logs and records; `None` if the name of the channel is enough.
    pub fn recipient(&self) -> Option<String> {
        match self {
            Self::WhatsApp { to } => Some(mask_number(to)),
            Self::Email { to } | Self::Webhook { to } => Some(to.clone()),
            Self::Console => None,
        }
    }

    /// Returns the destination, masked for logs.
    #[must_use]
    pub fn display_name(&self) -> String {
        self.recipient()
            .unwrap_or_else(|| self.channel().as_str().to_owned())
    }
}

/// A notification to one destination, kept until it is delivered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PendingNotification {
    /// An id that is unique within the consumer.
    pub id: u64,
    /// The destination.
    pub destination: Destination,
    /// The alert, or the first one of several.
    pub alert: Alert,
    /// The other alerts in the same notification.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_alerts: Vec<Alert>,
    /// Whether the notification is certainly unsent. Otherwise an earlier run may have sent it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsent: bool,
    /// The idempotency key of the notification, which must never change. Normally this field is empty, and
    /// [`Self::reference`] computes the key from the id and the time of the first alert. That time may change at a
    /// restart or a takeover, so a notification that is sent again has its key here.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reference: String,
    /// The id that Twilio gave the notification when it accepted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sid: Option<String>,
}

impl PendingNotification {
    /// Creates a notification about one alert to one destination.
    #[must_use]
    pub fn new(id: u64, destination: Destination, alert: Alert) -> Self {
        Self {
            id,
            destination,
            alert,
            other_alerts: Vec::new(),
            unsent: false,
            reference: String::new(),
            sid: None,
        }
    }

    /// Returns the idempotency key of this notification, which is also used to look it up at Twilio. `consumer` is the
    /// id of the sending consumer.
    #[must_use]
    pub fn reference(&self, consumer: &str) -> String {
        match self.reference.as_str() {
            "" => format!("[{consumer}-{} {}]", self.id, format_time(self.alert.at_ms)),
            stored => stored.to_owned(),
        }
    }

    /// Returns all alerts of the notification.
    pub fn alerts(&self) -> impl Iterator<Item = &Alert> {
        std::iter::once(&self.alert).chain(&self.other_alerts)
    }
}

/// Masks an address for logs: `whatsapp:+34******89`.
pub fn mask_number(address: &str) -> String {
    // The plus sign and the country code.
    const UNMASKED_PREFIX: usize = 3;
    const UNMASKED_SUFFIX: usize = 2;

    let (mut masked, number) = match address.rsplit_once(':') {
        Some((channel, number)) => (format!("{channel}:"), number),
        None => (String::new(), address),
    };

    let length = number.chars().count();
    let is_long = length > UNMASKED_PREFIX + UNMASKED_SUFFIX;
    for (index, c) in number.chars().enumerate() {
        let is_at_edge = index < UNMASKED_PREFIX || index + UNMASKED_SUFFIX >= length;
        masked.push(if is_long && is_at_edge { c } else { '*' });
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_masked() {
        assert_eq!(
            mask_number("whatsapp:+34600000089"),
            "whatsapp:+34*******89"
        );
        assert_eq!(mask_number("+123"), "****");
    }
}
