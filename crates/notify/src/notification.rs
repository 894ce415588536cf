//! A notification that waits for its delivery, and its destination. The consumer's state file holds these types.

use aklight_app::format::format_time;
use aklight_rules::Channel;
use aklight_rules::alert::Alert;
use serde::{Deserialize, Serialize};

/// The maximum number of pending notifications of one channel. Further ones become dead letters, because nobody would
/// read that many. Each channel is counted separately, so that an unreachable channel cannot use up the capacity of the
/// others.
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
    /// The earliest time at which the notification is sent, in Unix milliseconds. Until then more alerts may be added.
    pub due_ms: u64,
    /// Whether the notification is certainly unsent, so that its content may still change. It is true until the
    /// notification is passed to a delivery service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsent: bool,
    /// The channels to try, in this order, if the notification cannot be delivered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback: Vec<Channel>,
    /// Whether the alerts were already reported through a fallback channel or on the console. They are reported there
    /// when this notification cannot be delivered for a while.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fell_back: bool,
    /// The idempotency key of the notification, which must never change. Normally this field is empty, and
    /// [`Self::reference`] computes the key from the id and the time of the first alert. That time may change when
    /// another consumer takes over, or when the alerts are updated before sending. In these cases, the key is saved
    /// here first.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reference: String,
    /// The id that Twilio gave the notification when it accepted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sid: Option<String>,
}

impl PendingNotification {
    /// Creates a notification about one alert to one destination. It is due at once.
    #[must_use]
    pub fn new(id: u64, destination: Destination, alert: Alert) -> Self {
        Self {
            id,
            destination,
            alert,
            other_alerts: Vec::new(),
            due_ms: 0,
            unsent: false,
            fallback: Vec::new(),
            fell_back: false,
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

    /// Whether the notification has an alert with the same rule and topic as `alert`.
    pub fn contains(&self, alert: &Alert) -> bool {
        self.alerts().any(|other| other.has_same_identity(alert))
    }

    /// Returns a copy of the notification's alerts, updated with `later`, which is a newer state of one of them.
    /// Returns `None` if the notification does not contain that alert.
    #[must_use]
    pub fn merged_alerts(&self, later: &Alert) -> Option<Vec<Alert>> {
        if !self.contains(later) {
            return None;
        }
        let merged = self.alerts().filter_map(|alert| {
            if alert.has_same_identity(later) {
                alert.merge(later)
            } else {
                Some(alert.clone())
            }
        });
        Some(merged.collect())
    }

    /// Returns this notification with `alerts` instead of its own alerts; `None` if `alerts` is empty. The reference
    /// stays the same. `consumer` is the id of the consumer that sends it.
    #[must_use]
    pub fn with_alerts(&self, alerts: Vec<Alert>, consumer: &str) -> Option<Self> {
        let mut alerts = alerts.into_iter();
        let alert = alerts.next()?;
        let other_alerts = alerts.collect();
        Some(Self {
            alert,
            other_alerts,
            reference: self.reference(consumer),
            ..self.clone()
        })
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
