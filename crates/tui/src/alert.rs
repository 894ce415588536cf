//! An alert, read from the newest record of its topic, and the actions that users can take on it. Does no I/O.

use aklight_app::format::compact::in_unit;
use aklight_rules::subject::describe_subject;
use serde_json::json;

use super::record::{JsonPayload, unescape};

/// How long the `m` key mutes an alert.
const MUTE_DURATION_MS: u64 = 3_600_000;

/// How long a resolved alert stays in the list.
const RESOLVED_RETENTION_MS: u64 = 86_400_000;

#[derive(Debug, Clone)]
pub struct Alert {
    /// When the alert entered its current state.
    pub ts_ms: u64,
    /// `pending`, `firing` or `ok`.
    pub state: String,
    pub rule: String,
    /// The topic of the sample that the rule checked.
    pub topic: String,
    /// `info`, `warning` or `critical`.
    pub severity: String,
    /// The description of the alert.
    pub text: String,
    /// The measured value with its unit, and the limit.
    pub value: String,
    /// The time at which the problem began.
    pub since_ms: u64,
    /// The user who acknowledged the alert; empty if nobody did.
    pub acknowledged_by: String,
    /// The time until which no notifications are sent.
    pub muted_until_ms: u64,
}

impl Alert {
    pub fn from_record(record_topic: &str, payload: &JsonPayload) -> Self {
        let topic = match payload.text("topic") {
            explicit if explicit.is_empty() => {
                // The record's topic is `alerts/{rule}/{topic}`.
                record_topic
                    .splitn(3, '/')
                    .nth(2)
                    .unwrap_or_default()
                    .to_owned()
            }
            explicit => explicit,
        };

        let limit = payload.text("limit");
        let value = payload
            .number("value")
            .map(|value| in_unit(value, &payload.text("unit")));
        let value = match (value.unwrap_or_default(), limit.is_empty()) {
            (value, true) => value,
            (value, false) => format!("{value} / {limit}"),
        };
        Self {
            ts_ms: payload.ts(),
            state: payload.text("state"),
            rule: payload.text("rule"),
            topic,
            severity: payload.text("severity"),
            text: payload.text("text"),
            value,
            since_ms: match payload.count("since") {
                0 => payload.ts(),
                since => since,
            },
            acknowledged_by: payload.text("acknowledged_by"),
            muted_until_ms: payload.count("muted_until"),
        }
    }

    pub fn is_firing(&self) -> bool {
        self.state == "firing"
    }

    pub fn is_resolved(&self) -> bool {
        !matches!(self.state.as_str(), "firing" | "pending")
    }

    /// Returns how long the alert stays muted, if it is muted.
    pub fn muted_ms(&self, now_ms: u64) -> Option<u64> {
        self.muted_until_ms.checked_sub(now_ms).filter(|ms| *ms > 0)
    }

    /// Whether the alert appears in the list. A resolved alert stays there for `RESOLVED_RETENTION_MS`.
    pub fn is_shown(&self, now_ms: u64) -> bool {
        !self.is_resolved() || now_ms.saturating_sub(self.ts_ms) < RESOLVED_RETENTION_MS
    }

    /// Returns the rank in the list: firing alerts come first, then pending ones, then resolved ones.
    pub fn rank(&self) -> u8 {
        match self.state.as_str() {
            "firing" => 0,
            "pending" => 1,
            _ => 2,
        }
    }

    /// Returns the subject of the alert: `web/db cpu` for `metrics/docker/web/db/cpu`.
    pub fn subject_label(&self) -> String {
        match self.topic.split('/').collect::<Vec<_>>()[..] {
            ["metrics", "docker", producer, container, metric] => {
                format!("{producer}/{} {metric}", unescape(container))
            }
            ["metrics", "docker", producer, metric] => format!("{producer} {metric}"),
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
    Mute,
    Unmute,
    /// Add an alert rule for a metric.
    AddRule,
}

impl AlertAction {
    /// Returns the record that requests this action, for the topic `actions/alerts`. The record's field `match` takes a
    /// pattern. It is set to the alert's topic, which has no wildcards and so matches no other topic.
    pub fn to_record(self, alert: &Alert, by: &str, now_ms: u64) -> String {
        let action = match self {
            Self::Acknowledge => "acknowledge",
            Self::Mute => "mute",
            Self::Unmute => "unmute",
            Self::AddRule => "add_rule",
        };
        let mut record = json!({
            "ts": now_ms, "action": action, "rule": alert.rule, "match": alert.topic, "by": by,
        });
        if self == Self::Mute {
            record["until"] = json!(now_ms + MUTE_DURATION_MS);
        }
        record.to_string()
    }

    /// Returns the words for the action in an error message.
    pub fn verb(self) -> &'static str {
        match self {
            Self::Acknowledge => "acknowledge",
            Self::Mute => "mute",
            Self::Unmute => "unmute",
            Self::AddRule => "add the rule",
        }
    }

    /// Returns the text that confirms the action to the user after the broker has stored it.
    pub fn confirmation(self) -> &'static str {
        match self {
            Self::Acknowledge => "acknowledged",
            Self::Mute => "muted for an hour:",
            Self::Unmute => "no longer muted:",
            Self::AddRule => "added the rule",
        }
    }
}
