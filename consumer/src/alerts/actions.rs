//! The actions of users on alerts: acknowledge, silence, unsilence, test and retry. Each action is a record in the
//! topic `actions/alerts`.
//!
//! An acknowledged alert sends no notifications until it resolves. A silenced alert sends none until the silence
//! expires, when the changes that still apply are reported. Every consumer keeps the acknowledgements and silences in
//! its state.
//!
//! This module does no I/O.

use aklight_common::limits::ACTION_BYTES_MAX;
use aklight_protocol::api::FieldError;
use aklight_protocol::monitoring::{
    ActionKind, ActionRecord, RULE_ACTION_MESSAGE, SilenceStatus, is_rule_action,
};
use aklight_rules::silence::Silence;

/// An action of a user on alerts.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum AlertAction {
    /// Acknowledges the firing alerts that `selection` would silence.
    Acknowledge { selection: Silence, by: String },
    /// Silences the matching alerts.
    Silence(Silence),
    /// Removes a silence.
    Unsilence(SilenceStatus),
    /// Sends the notifications that have failed again, without waiting.
    Retry,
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
    #[error(transparent)]
    Field(#[from] FieldError),
    #[error("a silence needs 'until', Unix time in milliseconds, or a schedule")]
    MissingUntil,
    #[error("{RULE_ACTION_MESSAGE}")]
    RuleAction,
    #[error("there is no action '{0}': write acknowledge, silence, unsilence, test or retry")]
    Unknown(String),
}

impl AlertAction {
    /// Parses an action from the payload of a record. `now_ms` is the current time if the record has just arrived, and
    /// `None` if it is older.
    ///
    /// The record of a silence has two times: `ts`, when it was written, and `until`, when the silence ends. Both come
    /// from the writer's clock, which may be wrong. So if the record has just arrived, the silence begins at `now_ms`
    /// and lasts for `until` minus `ts`. An older silence, or one with `from` or without `ts`, ends at `until`.
    pub(crate) fn parse(payload: &[u8], now_ms: Option<u64>) -> Result<Self, ActionError> {
        if payload.len() > ACTION_BYTES_MAX {
            return Err(ActionError::TooLong);
        }
        let mut record: ActionRecord = serde_json::from_slice(payload)
            .map_err(|error| ActionError::Malformed(error.to_string()))?;
        if let (Some(now_ms), Some(ts), Some(until_ms), None) =
            (now_ms, record.ts, record.until, record.scope.from)
        {
            record.until = Some(now_ms.saturating_add(until_ms.saturating_sub(ts)));
        }

        let silence = record.to_silence();
        match record.action {
            ActionKind::Acknowledge => Ok(Self::Acknowledge {
                selection: silence.try_into()?,
                by: record.by,
            }),
            ActionKind::Silence if silence.until.is_none() && silence.scope.schedule.is_none() => {
                Err(ActionError::MissingUntil)
            }
            ActionKind::Silence => Ok(Self::Silence(silence.try_into()?)),
            ActionKind::Unsilence => Ok(Self::Unsilence(silence)),
            ActionKind::Retry => Ok(Self::Retry),
            ActionKind::Test => Ok(Self::Test {
                by: record.by,
                channel: record.channel,
            }),
            ActionKind::Unknown(name) if is_rule_action(&name) => Err(ActionError::RuleAction),
            ActionKind::Unknown(name) => Err(ActionError::Unknown(name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse(action: &str, pattern: &str) -> Result<AlertAction, ActionError> {
        let text = format!(r#"{{"action":"{action}","rule":"r","match":"{pattern}"}}"#);
        AlertAction::parse(text.as_bytes(), None)
    }

    #[test]
    fn a_silence_that_has_just_arrived_keeps_its_duration() {
        let until_ms = |text: &str, now_ms| match AlertAction::parse(text.as_bytes(), now_ms) {
            Ok(AlertAction::Silence(silence)) => silence.definition().until,
            other => panic!("{other:?}"),
        };
        let text = r#"{"ts":1,"action":"silence","rule":"+","match":"a","until":5}"#;
        assert_eq!(until_ms(text, None), Some(5));
        assert_eq!(until_ms(text, Some(1_000)), Some(1_004));

        let planned = r#"{"ts":1,"action":"silence","rule":"+","match":"a","from":3,"until":5}"#;
        assert_eq!(until_ms(planned, Some(1_000)), Some(5));
    }

    #[test]
    fn valid_actions_are_parsed_and_others_rejected() {
        assert_matches!(
            parse("acknowledge", "a/b"),
            Ok(AlertAction::Acknowledge { .. })
        );
        assert_matches!(parse("unsilence", "a/b"), Ok(AlertAction::Unsilence(_)));
        assert_matches!(
            parse("test", "#"),
            Ok(AlertAction::Test { channel: None, .. })
        );
        assert_eq!(parse("retry", "#"), Ok(AlertAction::Retry));

        assert_eq!(parse("add_rule", "a/b"), Err(ActionError::RuleAction));
        assert_eq!(parse("silence", "a"), Err(ActionError::MissingUntil));
        assert_matches!(parse("acknowledge", "a#"), Err(ActionError::Field(_)));
        assert_matches!(parse("kill", "a"), Err(ActionError::Unknown(_)));
        assert_matches!(
            AlertAction::parse(b"12", None),
            Err(ActionError::Malformed(_))
        );
    }
}
