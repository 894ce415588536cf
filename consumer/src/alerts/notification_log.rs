//! The notification log: what each recipient knows of each alert.
//!
//! It is a part of the state file. The deliveries of each alert are also a record below `consumers/{id}/notified/`,
//! from which a consumer that takes over continues.

use std::collections::BTreeMap;

use aklight_common::series::fnv_hash;
use aklight_protocol::monitoring::{AlertState, MonitoringTopic};
use aklight_rules::ChangeKind;
use aklight_rules::alert::{Alert, AlertHandlingState};
use serde::{Deserialize, Serialize};

/// The time before a notification that has failed is tried again, in milliseconds. It doubles with each failure.
const RETRY_MS_MIN: u64 = 60_000;
const RETRY_MS_MAX: u64 = 1_800_000;

/// Identifies an alert. The topic comes first, so that the alerts of a host or a container are adjacent.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct AlertKey {
    pub topic: String,
    pub rule: String,
}

impl AlertKey {
    pub(crate) fn of(alert: &Alert) -> Self {
        Self {
            topic: alert.topic.clone(),
            rule: alert.rule.clone(),
        }
    }

    /// Returns the topic of the alert's [`LogRecord`]. It has a hash, because the key may be too long for a topic.
    pub(crate) fn record_topic(&self, consumer: &str) -> String {
        let hash = fnv_hash([self.rule.as_str(), &self.topic].into_iter());
        let id = &format!("{hash:016x}");
        MonitoringTopic::NotificationLog { consumer, id }.to_string()
    }
}

/// An alert that fires, or whose resolution some recipient has yet to get.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoggedAlert {
    /// The newest description. Its kind is `Fired` or `Resolved`.
    pub alert: Alert,
    /// When it fired or resolved. Like the next two times, it is in Unix milliseconds by the consumer's clock.
    pub changed_ms: u64,
    /// When `alert` was last brought up to date.
    pub described_ms: u64,
    /// When the console last showed it.
    pub printed_ms: u64,
    /// What the alert's newest record says about acknowledgements, silences and inhibition.
    pub handling: AlertHandlingState,
    /// By the id of the recipient. One that knows nothing and gets nothing has no entry.
    pub deliveries: BTreeMap<String, Delivery>,
    /// Whether `deliveries` has changed since its last record.
    pub is_unrecorded: bool,
    /// The first of the changes in quick succession that no notification has reported yet.
    #[serde(skip)]
    pub waiting_since_ms: Option<u64>,
}

impl LoggedAlert {
    pub(crate) fn new(alert: Alert, now_ms: u64) -> Self {
        Self {
            alert,
            changed_ms: now_ms,
            described_ms: now_ms,
            printed_ms: now_ms,
            handling: AlertHandlingState::default(),
            deliveries: BTreeMap::new(),
            is_unrecorded: false,
            waiting_since_ms: None,
        }
    }

    /// Returns when the wait for other alerts has begun. Further changes do not begin it again, or an alert that keeps
    /// changing would never be sent.
    pub(crate) fn group_start_ms(&self) -> u64 {
        self.changed_ms
            .min(self.waiting_since_ms.unwrap_or(u64::MAX))
    }

    pub(crate) fn is_firing(&self) -> bool {
        self.alert.kind != ChangeKind::Resolved
    }

    /// Returns the alert as a notification of this kind reports it to the recipient with this id.
    pub(crate) fn alert_for(&self, recipient: &str, kind: ChangeKind) -> Alert {
        let unreported_text = match self.deliveries.get(recipient) {
            Some(delivery) if kind == ChangeKind::Resolved => delivery.unreported_text.clone(),
            _ => String::new(),
        };
        Alert {
            kind,
            unreported_text,
            ..self.alert.clone()
        }
    }

    pub(crate) fn on_clock_jump(&mut self, by_ms: i64) {
        let shift = |ms: &mut u64| *ms = ms.saturating_add_signed(by_ms);
        shift(&mut self.changed_ms);
        shift(&mut self.described_ms);
        shift(&mut self.printed_ms);
        if let Some(ms) = &mut self.waiting_since_ms {
            shift(ms);
        }
        for delivery in self.deliveries.values_mut() {
            if let NotifiedState::Firing(ms) = &mut delivery.notified {
                shift(ms);
            }
            if let Some(failure) = &mut delivery.failure {
                shift(&mut failure.retry_ms);
            }
        }
    }
}

/// What a recipient assumes about an alert.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NotifiedState {
    /// It was never notified, or last got the resolution.
    #[default]
    Ok,
    /// It was last notified at this time that the alert fires, in Unix milliseconds.
    Firing(u64),
    /// A notification may or may not have arrived. The current state is sent, whichever it is.
    Unknown,
}

/// The notifications about one alert to one recipient.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Delivery {
    pub notified: NotifiedState,
    /// The notification that is on its way. There is at most one, so that none overtakes another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<PendingDelivery>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<DeliveryFailure>,
    /// The text of the alert, if it has resolved before it reached the recipient. It quotes no logs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub unreported_text: String,
}

/// The notification that reports an alert to a recipient.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingDelivery {
    pub id: u64,
    /// The idempotency key. It is `None` for the summary of a flood, which is not sent again as it was.
    pub reference: Option<String>,
    /// What it says of the alert.
    pub kind: ChangeKind,
    /// The id that the delivery service gave it. With one, it counts as delivered unless the service reports otherwise.
    pub sid: Option<String>,
}

/// Why the last notification about an alert has not arrived.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeliveryFailure {
    pub reason: String,
    /// The number of notifications in a row that were abandoned.
    pub count: u32,
    /// When the next one may be sent, in Unix milliseconds.
    pub retry_ms: u64,
}

impl Delivery {
    /// Records that a notification of this kind has arrived.
    pub(crate) fn mark_notified(&mut self, kind: ChangeKind, now_ms: u64) {
        self.failure = None;
        self.unreported_text.clear();
        self.notified = match kind {
            ChangeKind::Resolved => NotifiedState::Ok,
            _ => NotifiedState::Firing(now_ms),
        };
    }

    /// Records that it is no longer known what the recipient assumes, unless it was never sent anything.
    pub(crate) fn mark_unknown(&mut self) {
        if self.pending.take().is_some() || self.notified != NotifiedState::Ok {
            self.notified = NotifiedState::Unknown;
        }
    }

    /// Records that the pending notification has not arrived yet, and is still tried.
    pub(crate) fn mark_delayed(&mut self, reason: &str) {
        self.failure = Some(DeliveryFailure {
            reason: reason.to_owned(),
            count: self.failure.as_ref().map_or(0, |failure| failure.count),
            retry_ms: 0,
        });
    }

    /// Records that the pending notification was abandoned. With `maybe_sent`, it may have arrived all the same.
    pub(crate) fn mark_failed(&mut self, reason: &str, maybe_sent: bool, now_ms: u64) {
        match self.pending.take() {
            Some(pending) if pending.kind == ChangeKind::Resolved => {
                self.notified = NotifiedState::Unknown
            }
            // The service has accepted it, and then failed to deliver it.
            Some(PendingDelivery {
                sid: Some(_), kind, ..
            }) => {
                self.notified = match kind {
                    ChangeKind::Fired => NotifiedState::Ok,
                    _ => NotifiedState::Unknown,
                };
            }
            Some(pending) if maybe_sent && pending.kind == ChangeKind::Fired => {
                self.notified = NotifiedState::Unknown
            }
            _ => {}
        }

        let count = self.failure.as_ref().map_or(0, |failure| failure.count);
        let wait_ms = RETRY_MS_MIN.saturating_mul(2_u64.saturating_pow(count));
        self.failure = Some(DeliveryFailure {
            reason: reason.to_owned(),
            count: count.saturating_add(1),
            retry_ms: now_ms + wait_ms.min(RETRY_MS_MAX),
        });
    }
}

/// The payload of `consumers/{id}/notified/{hash}`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LogRecord {
    /// Retention keeps the newest record of a topic until this is `ok`.
    pub state: AlertState,
    #[serde(flatten)]
    pub key: AlertKey,
    pub deliveries: BTreeMap<String, Delivery>,
}

impl LogRecord {
    /// Returns the record that says that no recipient waits for anything about an alert.
    pub(crate) const fn cleared(key: AlertKey) -> Self {
        Self {
            state: AlertState::Ok,
            key,
            deliveries: BTreeMap::new(),
        }
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}
