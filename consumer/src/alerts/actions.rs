//! The actions of users on alerts: acknowledge, mute, unmute and test. Each action is a record in the topic
//! `actions/alerts`.
//!
//! An acknowledged alert sends no notifications until it resolves. A muted alert sends none until the mute expires,
//! when the changes that still apply are reported. Every consumer keeps the acknowledgements and mutes in its state.
//!
//! This module does no I/O.

use aklight_common::limits::ACTION_BYTES_MAX;
use aklight_common::{Pattern, Topic};
use aklight_protocol::monitoring::{
    ALL_RULES, ActionKind, ActionRecord, RULE_ACTION_MESSAGE, is_rule_action,
};
use serde::{Deserialize, Serialize};

/// The maximum number of active mutes.
pub(crate) const MUTES_MAX: usize = 1_000;

/// Suppresses the notifications of matching alerts until it expires, like a silence in Alertmanager.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Mute {
    /// The rule's name, or `+` for every rule.
    pub rule: String,
    #[serde(with = "as_text")]
    pub pattern: Pattern,
    pub by: String,
    /// The end of the mute, in Unix milliseconds.
    pub until_ms: u64,
    /// The reason; may be empty.
    pub reason: String,
}

impl Mute {
    /// Whether the mute applies to an alert.
    #[must_use]
    pub fn covers(&self, rule: &str, topic: &str) -> bool {
        (self.rule == ALL_RULES || self.rule == rule) && self.pattern.matches(topic)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AlertAcknowledgement {
    pub rule: String,
    /// The topic of the samples that caused the alert.
    #[serde(with = "as_text")]
    pub topic: Topic,
    pub by: String,
}

/// An action of a user on alerts.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum AlertAction {
    /// Acknowledges the alerts that are firing.
    Acknowledge {
        /// The rule's name, or `+` for every rule.
        rule: String,
        pattern: Pattern,
        by: String,
    },
    /// Mutes the matching alerts.
    Mute(Mute),
    /// Removes the mute that has exactly this `rule` and `pattern`. If `pattern` names a single topic, also removes
    /// every broader mute that covers the alert of `rule` for that topic.
    Unmute { rule: String, pattern: Pattern },
    /// Sends a test notification through every channel that is configured.
    Test {
        by: String,
        /// The name of the only channel to test.
        channel: Option<String>,
    },
}

/// Why a record is not a valid action.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ActionError {
    /// Not a JSON object with the fields of an action.
    #[error(
        "it is not a valid action ({0}): write {{\"action\":\"acknowledge\",\"rule\":\"+\",\"match\":\"#\",\"by\":\"me\"}}"
    )]
    Malformed(String),
    #[error("an action must have at most {ACTION_BYTES_MAX} bytes")]
    TooLong,
    #[error("its 'match' is not a valid pattern: {0}")]
    Pattern(String),
    #[error("a mute needs 'until', Unix time in milliseconds")]
    MissingUntil,
    #[error("{RULE_ACTION_MESSAGE}")]
    RuleAction,
    #[error("there is no action '{0}': write acknowledge, mute, unmute or test")]
    Unknown(String),
}

impl AlertAction {
    /// Parses an action from the payload of a record. `now_ms` is the current time if the record has just arrived, and
    /// `None` if it is older.
    ///
    /// The record of a mute has two times: `ts`, when it was written, and `until`, when the mute ends. Both come
    /// from the writer's clock, which may be wrong. So if the record has just arrived, the mute begins at `now_ms`
    /// and lasts for `until` minus `ts`. An older mute, or a mute without `ts`, ends at `until`.
    pub(crate) fn parse(payload: &[u8], now_ms: Option<u64>) -> Result<Self, ActionError> {
        if payload.len() > ACTION_BYTES_MAX {
            return Err(ActionError::TooLong);
        }
        let record: ActionRecord = serde_json::from_slice(payload)
            .map_err(|error| ActionError::Malformed(error.to_string()))?;
        let ActionRecord {
            action,
            rule,
            pattern,
            by,
            ts,
            until,
            reason,
            channel,
        } = record;

        let pattern =
            Pattern::new(&pattern).map_err(|error| ActionError::Pattern(error.to_string()))?;
        match action {
            ActionKind::Acknowledge => Ok(Self::Acknowledge { rule, pattern, by }),
            ActionKind::Mute => {
                let until_ms = until.ok_or(ActionError::MissingUntil)?;
                let until_ms = match (now_ms, ts) {
                    (Some(now_ms), Some(ts)) => now_ms.saturating_add(until_ms.saturating_sub(ts)),
                    _ => until_ms,
                };
                Ok(Self::Mute(Mute {
                    rule,
                    pattern,
                    by,
                    until_ms,
                    reason: reason.unwrap_or_default(),
                }))
            }
            ActionKind::Unmute => Ok(Self::Unmute { rule, pattern }),
            ActionKind::Test => Ok(Self::Test { by, channel }),
            ActionKind::Unknown(name) if is_rule_action(&name) => Err(ActionError::RuleAction),
            ActionKind::Unknown(name) => Err(ActionError::Unknown(name)),
        }
    }
}

/// Serializes topics and patterns as plain text.
mod as_text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<T: Display, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(super) fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: FromStr<Err: Display>,
        D: Deserializer<'de>,
    {
        String::deserialize(deserializer)?
            .parse()
            .map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_actions_are_parsed_and_others_rejected() {
        let parse = |text: &str| AlertAction::parse(text.as_bytes(), None);
        let bare = |action: &str, pattern: &str| {
            parse(&format!(
                r#"{{"action":"{action}","rule":"r","match":"{pattern}"}}"#
            ))
        };
        let mute =
            parse(r#"{"ts":1,"action":"mute","rule":"+","match":"metrics/#","by":"a","until":5}"#);
        let Ok(AlertAction::Mute(mute)) = mute else {
            panic!("{mute:?}")
        };

        assert!(mute.covers("cpu-high", "metrics/docker/web/cpu") && !mute.covers("x", "a/b"));
        let text = br#"{"ts":1,"action":"mute","rule":"+","match":"a","until":5}"#;
        let Ok(AlertAction::Mute(received)) = AlertAction::parse(text, Some(1_000)) else {
            panic!("a mute")
        };
        assert_eq!(
            (mute.until_ms, received.until_ms),
            (5, 1_004),
            "the duration stays the same"
        );

        let named = Mute {
            rule: "cpu-high".to_owned(),
            ..mute
        };
        assert!(named.covers("cpu-high", "metrics/a") && !named.covers("other", "metrics/a"));
        assert!(matches!(
            parse(r#"{"action":"acknowledge","rule":"r","match":"a/b","by":"me"}"#),
            Ok(AlertAction::Acknowledge { .. })
        ));
        assert!(matches!(
            bare("unmute", "a/b"),
            Ok(AlertAction::Unmute { .. })
        ));

        let test = parse(r##"{"action":"test","rule":"+","match":"#","by":"me"}"##);
        assert_eq!(
            test,
            Ok(AlertAction::Test {
                by: "me".to_owned(),
                channel: None
            })
        );

        assert_eq!(bare("add_rule", "a/b"), Err(ActionError::RuleAction));
        assert_eq!(bare("mute", "a"), Err(ActionError::MissingUntil));
        assert!(matches!(bare("mute", "a#"), Err(ActionError::Pattern(_))));
        assert!(matches!(bare("kill", "a"), Err(ActionError::Unknown(_))));
        assert!(matches!(parse("12"), Err(ActionError::Malformed(_))));
    }
}
