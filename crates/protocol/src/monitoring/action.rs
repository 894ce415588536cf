//! The actions of users on alerts.

use serde::{Deserialize, Serialize};

use super::{Payload, SilenceStatus};

/// The name that stands for every rule.
pub const ALL_RULES: &str = "+";

/// The error for the actions `add_rule` and `remove_rule`, which scripts for earlier builds may still write.
pub const RULE_ACTION_MESSAGE: &str = "actions cannot add or remove rules: use `aklight rules add` and `aklight rules remove`, or PUT and DELETE /settings/rules/NAME";

/// Whether an action of this name must be refused with [`RULE_ACTION_MESSAGE`].
#[must_use]
pub fn is_rule_action(name: &str) -> bool {
    matches!(name, "add_rule" | "remove_rule")
}

/// What a user asks the consumers to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum ActionKind {
    /// Send no reminders for the alerts that are firing.
    Acknowledge,
    /// Send no notifications for some time.
    Silence,
    /// End a silence.
    Unsilence,
    /// Send a test notification.
    Test,
    /// Send now what has failed and waits for its next attempt.
    Retry,
    /// Any other name, which a consumer reports as an error.
    Unknown(String),
}

impl From<String> for ActionKind {
    fn from(name: String) -> Self {
        match name.as_str() {
            "acknowledge" => Self::Acknowledge,
            "silence" => Self::Silence,
            "unsilence" => Self::Unsilence,
            "test" => Self::Test,
            "retry" => Self::Retry,
            _ => Self::Unknown(name),
        }
    }
}

impl From<ActionKind> for String {
    fn from(kind: ActionKind) -> Self {
        let name = match kind {
            ActionKind::Acknowledge => "acknowledge",
            ActionKind::Silence => "silence",
            ActionKind::Unsilence => "unsilence",
            ActionKind::Test => "test",
            ActionKind::Retry => "retry",
            ActionKind::Unknown(name) => return name,
        };
        name.to_owned()
    }
}

/// Limits a silence to some labels and times.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilenceScope {
    /// The labels of the alerts, as in `{project="shop"}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// The start, in Unix milliseconds. By default the silence begins at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
    /// The recurring window outside which the silence has no effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<SilenceSchedule>,
}

/// A recurring window of time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SilenceSchedule {
    /// When each window begins: a cron expression with five fields, as in `0 2 * * SUN`.
    pub cron: String,
    /// The length of a window, as in `2h`.
    pub duration: String,
    /// The time zone of `cron`, as in `Europe/Berlin`. The default is UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// The payload of `actions/alerts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActionRecord {
    /// When the action was written, in Unix milliseconds by the writer's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ts: Option<u64>,
    /// What to do.
    pub action: ActionKind,
    /// The name of a rule, or [`ALL_RULES`].
    pub rule: String,
    /// The topic pattern of the samples.
    #[serde(rename = "match")]
    pub pattern: String,
    /// The user's name.
    #[serde(default)]
    pub by: String,
    /// The end of a silence, in Unix milliseconds by the writer's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
    /// The reason for a silence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The name of the only channel to test.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub channel: Option<String>,
    /// The further limits of a silence.
    #[serde(flatten)]
    pub scope: SilenceScope,
}

impl Payload for ActionRecord {}

impl ActionRecord {
    /// Returns an action with the fields that every kind has.
    #[must_use]
    pub fn new(action: ActionKind, rule: &str, pattern: &str, by: &str, now_ms: u64) -> Self {
        Self {
            ts: Some(now_ms),
            action,
            rule: rule.to_owned(),
            pattern: pattern.to_owned(),
            by: by.to_owned(),
            until: None,
            reason: None,
            channel: None,
            scope: SilenceScope::default(),
        }
    }

    /// Returns the silence that this action sets or ends.
    #[must_use]
    pub fn to_silence(&self) -> SilenceStatus {
        SilenceStatus {
            rule: self.rule.clone(),
            r#match: self.pattern.clone(),
            by: self.by.clone(),
            until: self.until,
            reason: self.reason.clone().unwrap_or_default(),
            scope: self.scope.clone(),
        }
    }
}
