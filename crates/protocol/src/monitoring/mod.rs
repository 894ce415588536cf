//! The topics and the payloads of AKLight's own records: samples of hosts and containers, descriptions and events of
//! containers, alerts, users' actions, deliveries of notifications, and the status of consumers. The samples of users
//! have no type.
//!
//! Any client with write permission can store any payload in these topics. So a field that is missing, or has another
//! type, gets its default, and a reader skips a payload that is not a JSON object. Only [`ActionRecord`] is strict,
//! because a consumer must not guess what a user has asked for.

mod action;
mod alert;
mod consumer;
mod container;
pub mod log;
mod sample;
mod scalar;
pub mod topics;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

pub use action::{
    ALL_RULES, ActionKind, ActionRecord, RULE_ACTION_MESSAGE, SilenceSchedule, SilenceScope,
    is_rule_action,
};
pub use alert::{AlertRecord, AlertState, DeliveryRecord, DeliveryStatus};
pub use consumer::{
    ChannelError, ConsumerLease, ConsumerStatus, LeaseState, NO_CONSUMER_MESSAGE, RuleWarning,
    STATUS_STALE_AFTER_MS, SilenceStatus,
};
pub use container::{
    ContainerDescription, ContainerEventKind, ContainerEventRecord, ContainerStateSample, UNHEALTHY,
};
pub use sample::{
    AccountingSample, CpuSample, DiskSample, MemorySample, NetworkSample, PidsSample,
    PressureSample, ProcessRow, ProcessesSample, SampleHeader, SystemSample, ThrottlingSample,
    Tombstone, UsageSample,
};
pub use topics::MonitoringTopic;

/// The payload of a record, which is a JSON object.
pub trait Payload: Serialize + DeserializeOwned {
    /// Reads a payload, without building a tree of values. Returns `None` if it is not such an object.
    #[must_use]
    fn from_json(payload: &[u8]) -> Option<Self> {
        // serde would also accept a list of the fields' values.
        if !payload.trim_ascii_start().starts_with(b"{") {
            return None;
        }
        serde_json::from_slice(payload).ok()
    }

    /// Like [`Self::from_json`], for a payload that is already parsed.
    #[must_use]
    fn from_value(payload: &Value) -> Option<Self> {
        if !payload.is_object() {
            return None;
        }
        Self::deserialize(payload).ok()
    }

    /// Returns the payload as it is stored, with the fields ordered by name.
    #[must_use]
    fn to_json(&self) -> String {
        json!(self).to_string()
    }
}

/// Reads a field, or returns its default if the value has another type.
///
/// # Errors
/// When the field is not valid JSON.
pub fn or_default<'de, D, T>(field: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    let json = Box::<RawValue>::deserialize(field)?;
    Ok(serde_json::from_str(json.get()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_of_another_type_gets_its_default() {
        let payload =
            json!({ "state": "firing", "since": "soon", "rule": 5, "severity": "odd", "more": [] });
        let expected = AlertRecord {
            state: Some(AlertState::Firing),
            ..AlertRecord::default()
        };
        assert_eq!(AlertRecord::from_value(&payload).as_ref(), Some(&expected));
        assert_eq!(
            AlertRecord::from_json(payload.to_string().as_bytes()),
            Some(expected)
        );
    }

    #[test]
    fn only_an_object_is_a_payload() {
        for payload in ["", "[]", "5", "null", "{"] {
            assert_eq!(
                AlertRecord::from_json(payload.as_bytes()),
                None,
                "{payload}"
            );
        }
    }

    #[test]
    fn fields_are_written_in_the_order_of_their_names() {
        assert_eq!(
            Tombstone::host(5).to_json(),
            r#"{"ts":5,"unit":"present","value":0}"#
        );
        assert_eq!(
            Tombstone::consumer(5).to_json(),
            r#"{"state":"forgotten","ts":5,"unit":"consumer","value":0}"#
        );
        assert_eq!(
            ActionRecord::new(ActionKind::Test, ALL_RULES, "#", "ada", 5).to_json(),
            r##"{"action":"test","by":"ada","match":"#","rule":"+","ts":5}"##
        );
    }
}
