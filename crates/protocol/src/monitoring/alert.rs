//! The records in which a consumer reports alerts, and the deliveries of their notifications.

use aklight_common::labels::Labels;
use serde::{Deserialize, Serialize};

use super::{Payload, or_default};
use crate::api::LinePosition;
use crate::severity::Severity;

/// The state of an alert.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AlertState {
    /// The condition does not hold.
    Ok,
    /// The condition holds, but not yet for long enough.
    Pending,
    /// The alert has fired.
    Firing,
}

impl AlertState {
    /// Returns the state as it is written in a record.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Pending => "pending",
            Self::Firing => "firing",
        }
    }
}

/// The payload of `alerts/{rule}/{topic}`: a change of an alert. Times are Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertRecord {
    /// The time of the change, by the consumer's clock.
    #[serde(deserialize_with = "or_default")]
    pub ts: Option<u64>,
    /// The state after the change.
    #[serde(deserialize_with = "or_default")]
    pub state: Option<AlertState>,
    /// The name of the rule.
    #[serde(deserialize_with = "or_default")]
    pub rule: String,
    /// The topic of the samples.
    #[serde(deserialize_with = "or_default")]
    pub topic: String,
    /// The severity of the rule.
    #[serde(deserialize_with = "or_default")]
    pub severity: Option<Severity>,
    /// The value that has caused the change.
    #[serde(deserialize_with = "or_default")]
    pub value: Option<f64>,
    /// The unit of the value.
    #[serde(deserialize_with = "or_default")]
    pub unit: String,
    /// The condition, as in `> 80`.
    #[serde(deserialize_with = "or_default")]
    pub limit: String,
    /// Since when the condition holds.
    #[serde(deserialize_with = "or_default")]
    pub since: Option<u64>,
    /// Whether the sample has arrived late.
    #[serde(deserialize_with = "or_default")]
    pub late: bool,
    /// Whether the alert fires, or has resolved with this change. It is false if a pending alert has ended.
    #[serde(deserialize_with = "or_default")]
    pub has_fired: bool,
    /// The consumer that evaluates the rule.
    #[serde(deserialize_with = "or_default")]
    pub consumer: String,
    /// The change as a sentence.
    #[serde(deserialize_with = "or_default")]
    pub text: String,
    /// The time of the newest sample, by the clock of the host that measured it. Missing if there was no sample.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub sample_ts: Option<u64>,
    /// The labels by which channels, silences and inhibition rules select the alert.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub labels: Option<Labels>,
    /// For a PromQL rule: the expanded annotations.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub annotations: Option<Labels>,
    /// `NaN`, `+Inf` or `-Inf` if that is the value, because JSON has no such numbers.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub non_finite_value: Option<String>,
    /// For a log rule: where the newest matching line is. Its text is left out, because more users may read alerts than
    /// logs.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub line: Option<LinePosition>,
    /// The user who has acknowledged the alert.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub acknowledged_by: Option<String>,
    /// The end of the silence that covers the alert.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub silenced_until: Option<u64>,
    /// The rule of the alert that inhibits this one.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub inhibited_by: Option<String>,
    /// Whether the samples have stopped, so that it is not known whether the alert's condition still holds.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub no_data: bool,
    /// Whether the condition that ends the alert holds, but not yet for long enough.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub recovering: bool,
}

impl Payload for AlertRecord {}

impl AlertRecord {
    /// Whether the alert is firing.
    #[must_use]
    pub fn is_firing(&self) -> bool {
        self.state == Some(AlertState::Firing)
    }

    /// Returns the value of a label, which is empty if there is no such label.
    #[must_use]
    pub fn label(&self, name: &str) -> &str {
        self.labels.as_ref().map_or("", |labels| labels.get(name))
    }
}

/// How far the delivery of a notification has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeliveryStatus {
    /// The notification waits to be sent.
    Queued,
    /// Attempts have failed, and the consumer keeps trying.
    Delayed,
    /// The service has accepted the notification.
    Sent,
    /// The service has confirmed that the notification arrived.
    Delivered,
    /// The consumer has abandoned it. Alerts that still fire get a new notification later.
    Failed,
    /// The notification is no longer needed.
    Withdrawn,
}

impl DeliveryStatus {
    /// Returns the status as it is written in a record.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Delayed => "delayed",
            Self::Sent => "sent",
            Self::Delivered => "delivered",
            Self::Failed => "failed",
            Self::Withdrawn => "withdrawn",
        }
    }

    /// Whether the consumer still tries to send the notification.
    #[must_use]
    pub const fn is_pending(self) -> bool {
        matches!(self, Self::Queued | Self::Delayed)
    }

    /// Whether the service has accepted the notification.
    #[must_use]
    pub const fn is_accepted(self) -> bool {
        matches!(self, Self::Sent | Self::Delivered)
    }
}

/// The payload of `deliveries/{consumer}/{type of the channel}`: a change of the status of a notification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeliveryRecord {
    /// The time of the change, in Unix milliseconds.
    #[serde(deserialize_with = "or_default")]
    pub ts: Option<u64>,
    /// The id of the notification: `{consumer}-{number}`.
    #[serde(deserialize_with = "or_default")]
    pub id: String,
    /// The idempotency key of the notification.
    #[serde(deserialize_with = "or_default")]
    pub reference: String,
    /// The name of the channel.
    #[serde(deserialize_with = "or_default")]
    pub channel: String,
    /// The status after the change.
    #[serde(deserialize_with = "or_default")]
    pub status: Option<DeliveryStatus>,
    /// The rule of the notification's first alert.
    #[serde(deserialize_with = "or_default")]
    pub rule: String,
    /// The topic of that alert's samples.
    #[serde(deserialize_with = "or_default")]
    pub topic: String,
    /// The state of that alert.
    #[serde(deserialize_with = "or_default")]
    pub state: Option<AlertState>,
    /// The number of alerts in the notification.
    #[serde(deserialize_with = "or_default")]
    pub alerts: usize,
    /// The recipient, if the channel has any.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub to: Option<String>,
    /// Why the notification is delayed or has failed.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub reason: Option<String>,
    /// The name of the channel, in the first record of a test of that channel.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub tested: Option<String>,
}

impl Payload for DeliveryRecord {}
