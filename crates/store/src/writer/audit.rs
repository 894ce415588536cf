//! Recognizes the records that change alerting: actions on alerts, and the records that forget a host or a consumer.
//!
//! Every protocol can write them, so the writer audits them, and not a protocol server. docs/reference/monitoring.md
//! describes the topics. Only clients with an account are audited.

use aklight_common::json;
use aklight_common::limits::ACTION_BYTES_MAX;
use aklight_common::record::Record;
use aklight_partition::StoreError;
use serde_json::{Map, Value};

pub(super) const ACTIONS_TOPIC: &str = "actions/alerts";
const HOSTS_PREFIX: &str = "info/docker/";
const CONSUMERS_PREFIX: &str = "consumers/";

/// What is written for an audited record.
pub struct AuditedWrite {
    /// The action for the audit log.
    pub action: String,
    /// The payload that is stored instead of the client's, if any.
    pub payload: Option<Vec<u8>>,
}

/// Whether records of this topic may be audited. This check is cheap.
#[inline]
pub fn is_audited_topic(topic: &str) -> bool {
    let is_below = |prefix: &str| {
        topic
            .strip_prefix(prefix)
            .is_some_and(|name| !name.contains('/'))
    };
    topic == ACTIONS_TOPIC || is_below(HOSTS_PREFIX) || is_below(CONSUMERS_PREFIX)
}

/// Returns what to write for a record of `account`, or `None` if the record is not audited.
///
/// # Errors
/// When an action is not a JSON object, so that its author cannot be set, or is too long.
pub fn audited_write(
    account: &str,
    record: &Record<'_>,
) -> Result<Option<AuditedWrite>, StoreError> {
    let Record { topic, payload, .. } = *record;
    if topic == ACTIONS_TOPIC {
        return audited_action(account, payload).map(Some);
    }

    // The payload is parsed as consumers do, for which the last of two fields with one name counts.
    let forgets = is_audited_topic(topic)
        && (topic.starts_with(HOSTS_PREFIX)
            || json::text_field(payload, "state").is_some_and(|state| state == "forgotten"));
    Ok(forgets.then(|| AuditedWrite {
        action: format!("forget {topic}"),
        payload: None,
    }))
}

fn audited_action(account: &str, payload: &[u8]) -> Result<AuditedWrite, StoreError> {
    check_action_size(payload)?;
    let mut fields: Map<String, Value> = json::from_slice(payload).map_err(|_| {
        StoreError::Invalid(format!(
            "a record of {ACTIONS_TOPIC} must be a JSON object with the fields action, rule and match"
        ))
    })?;
    fields.insert("by".to_owned(), account.into());

    let text_field = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or("?");
    let action = text_field("action");
    let rule = text_field("rule");
    let pattern = text_field("match");
    // A silence lasts for `until` minus `ts`, so `until` alone would not show its end.
    let period = match (fields.get("until"), fields.get("ts")) {
        (Some(until), Some(ts)) => format!(" until {until} from {ts}"),
        (Some(until), None) => format!(" until {until}"),
        (None, _) => String::new(),
    };
    let action = format!("act on alerts: {action} {rule} for {pattern}{period}");

    let payload = Value::Object(fields).to_string().into_bytes();
    check_action_size(&payload)?;
    Ok(AuditedWrite {
        action,
        payload: Some(payload),
    })
}

/// Refuses an action that consumers would ignore for its size.
pub(super) fn check_action_size(payload: &[u8]) -> Result<(), StoreError> {
    if payload.len() > ACTION_BYTES_MAX {
        let text =
            format!("a record of {ACTIONS_TOPIC} must have at most {ACTION_BYTES_MAX} bytes");
        return Err(StoreError::Invalid(text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn audit(topic: &str, payload: &str) -> Result<Option<String>, StoreError> {
        let write = audited_write("ada", &Record::new(topic, b"", payload.as_bytes()))?;
        Ok(write.map(|write| write.action))
    }

    #[test]
    fn payloads_are_audited_as_a_consumer_parses_them() {
        let forget = audit("consumers/c", r#"{"state":"x","state":"forgotten"}"#);
        assert_eq!(
            forget.expect("valid").as_deref(),
            Some("forget consumers/c")
        );

        let silence = audit(
            ACTIONS_TOPIC,
            r#"{"action":"silence","rule":"+","match":"a","ts":0,"until":9}"#,
        );
        assert!(
            silence
                .expect("valid")
                .is_some_and(|action| action.ends_with("until 9 from 0"))
        );
        assert!(
            audit(
                ACTIONS_TOPIC,
                &format!(r#"{{"reason":"{}"}}"#, "x".repeat(5000))
            )
            .is_err()
        );
    }
}
