//! An alert, read from the newest record of its topic, and the actions that users can take on it. Does no I/O.

use aklight_app::format::compact::in_unit;
use aklight_cli_support::output::printable;
use aklight_protocol::api::{RecordView, Severity};
use aklight_protocol::monitoring::{
    ActionKind, ActionRecord, AlertRecord, AlertState, Payload as _,
};
use aklight_rules::subject::{describe_alert_subject, describe_subject};

use super::record::unescape;

/// How long the `s` key silences an alert.
const SILENCE_DURATION_MS: u64 = 3_600_000;

#[derive(Debug, Clone)]
pub struct Alert {
    /// When the alert entered its current state.
    pub ts_ms: u64,
    pub state: Option<AlertState>,
    pub rule: String,
    /// The topic of the sample that the rule checked.
    pub topic: String,
    subject: String,
    pub severity: Option<Severity>,
    /// The description of the alert.
    pub text: String,
    /// The measured value with its unit, and the limit.
    pub value: String,
    /// The time at which the problem began.
    pub since_ms: u64,
    /// The user who acknowledged the alert.
    pub acknowledged_by: Option<String>,
    /// The time until which no notifications are sent.
    pub silenced_until_ms: Option<u64>,
}

impl Alert {
    /// Reads a record. Returns `None` if its payload is not a JSON object.
    pub fn from_record(record: &RecordView) -> Option<Self> {
        let alert = AlertRecord::from_value(&record.payload)?;
        let text = |text: &str| printable(text.as_bytes());
        let topic = if alert.topic.is_empty() {
            // The record's topic is `alerts/{rule}/{topic}`.
            record.topic.splitn(3, '/').nth(2).unwrap_or_default()
        } else {
            alert.topic.as_str()
        };

        let mut value = alert
            .value
            .map(|value| in_unit(value, &alert.unit))
            .unwrap_or_default();
        if !alert.limit.is_empty() {
            value = format!("{value} / {}", alert.limit);
        }

        let ts_ms = alert.ts.unwrap_or(record.time);
        Some(Self {
            ts_ms,
            state: alert.state,
            rule: text(&alert.rule),
            topic: text(topic),
            subject: text(&describe_alert_subject(&alert)),
            severity: alert.severity,
            text: text(&alert.text),
            value: text(&value),
            since_ms: alert.since.filter(|since| *since > 0).unwrap_or(ts_ms),
            acknowledged_by: alert
                .acknowledged_by
                .as_deref()
                .filter(|user| !user.is_empty())
                .map(text),
            silenced_until_ms: alert.silenced_until,
        })
    }

    pub fn is_firing(&self) -> bool {
        self.state == Some(AlertState::Firing)
    }

    pub fn is_pending(&self) -> bool {
        self.state == Some(AlertState::Pending)
    }

    pub fn is_resolved(&self) -> bool {
        !self.is_firing() && !self.is_pending()
    }

    /// Returns how long the alert stays silenced, if it is silenced.
    pub fn silenced_ms(&self, now_ms: u64) -> Option<u64> {
        self.silenced_until_ms?
            .checked_sub(now_ms)
            .filter(|ms| *ms > 0)
    }

    /// Returns the rank in the list: firing alerts come first, then pending ones, then resolved ones.
    pub fn rank(&self) -> u8 {
        match self.state {
            Some(AlertState::Firing) => 0,
            Some(AlertState::Pending) => 1,
            Some(AlertState::Ok) | None => 2,
        }
    }

    /// Returns the subject of the alert: `web/db cpu` for `metrics/docker/web/db/cpu`.
    pub fn subject_label(&self) -> String {
        match self.topic.split('/').collect::<Vec<_>>()[..] {
            ["metrics", "docker", producer, container, metric] => {
                format!("{producer}/{} {metric}", unescape(container))
            }
            ["metrics", "docker", producer, metric] => format!("{producer} {metric}"),
            ["promql", ..] => self.subject.clone(),
            _ => unescape(&self.topic),
        }
    }

    /// Returns the text of the alert without the subject at its beginning. The subject, such as the container's name,
    /// is shown separately.
    pub fn description(&self) -> &str {
        let text = self
            .text
            .strip_prefix(&describe_subject(&self.topic))
            .unwrap_or(&self.text);
        text.trim_start_matches(':').trim_start()
    }
}

/// An action that a user takes on an alert.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlertAction {
    Acknowledge,
    /// Send no notifications of the alert for an hour.
    Silence,
    Unsilence,
}

impl AlertAction {
    /// Returns the record that requests this action, for the topic `actions/alerts`. The record's field `match` takes a
    /// pattern. It is set to the alert's topic, which has no wildcards and so matches no other topic.
    pub fn to_record(self, alert: &Alert, by: &str, now_ms: u64) -> ActionRecord {
        let kind = match self {
            Self::Acknowledge => ActionKind::Acknowledge,
            Self::Silence => ActionKind::Silence,
            Self::Unsilence => ActionKind::Unsilence,
        };
        let mut record = ActionRecord::new(kind, &alert.rule, &alert.topic, by, now_ms);
        if self == Self::Silence {
            record.until = Some(now_ms + SILENCE_DURATION_MS);
        }
        record
    }

    /// Returns the words for the action in an error message.
    pub fn verb(self) -> &'static str {
        match self {
            Self::Acknowledge => "acknowledge",
            Self::Silence => "silence",
            Self::Unsilence => "unsilence",
        }
    }

    /// Returns the text that confirms the action to the user after the broker has stored it.
    pub fn confirmation(self) -> &'static str {
        match self {
            Self::Acknowledge => "acknowledged",
            Self::Silence => "silenced for an hour:",
            Self::Unsilence => "no longer silenced:",
        }
    }
}
