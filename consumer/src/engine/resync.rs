//! Updates the state of a consumer that becomes active again after another consumer with the same id was active.
//!
//! The other consumer took its state from the records in the broker's log. So that log decides which of this consumer's
//! unsent messages are still needed. A message is sent only if the log shows it as pending. A message that the log
//! shows as sent is dropped. A message that is not in the log is dropped too: the other consumer did not know of it,
//! but evaluated the same samples again and sent its own message if one was needed.
//!
//! This consumer may also have alert events that the broker has not stored yet. Each describes an alert or a
//! notification. None of them is dropped, because their sequence numbers are consecutive, and the task that sends them
//! (`notify::alert_events`) accepts no gap. Instead, each is updated with the current state of its alert or
//! notification.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::Engine;
use super::failover::PredecessorState;
use super::resend::DeliveryLog;
use crate::alerts::{AlertEvent, Destination};

impl Engine {
    /// Called when this consumer takes over from another one with the same id. Discards the notifications that the
    /// other consumer has already handled. Also updates this consumer's unsent records, so that they do not contradict
    /// what the broker's log now says.
    pub(super) fn drop_outdated(
        &mut self,
        predecessor: &PredecessorState,
        deliveries: &DeliveryLog,
    ) {
        let state = &mut self.parts.state;
        let consumer = state.consumer.clone();
        state.notifications.retain(|notification| {
            notification.destination != Destination::Console
                && deliveries.is_pending(&notification.reference(&consumer))
        });
        let records = predecessor.alerts.iter().chain(&predecessor.deliveries);
        let newest: HashMap<_, _> = records
            .filter_map(|message| {
                let payload = std::str::from_utf8(&message.payload).ok()?;
                Some((record_key(message.topic.as_str(), payload)?, payload))
            })
            .collect();
        for alert_event in &mut state.alert_events {
            let key = record_key(&alert_event.topic, &alert_event.payload);
            match key.and_then(|key| newest.get(&key)) {
                Some(payload) => alert_event.payload = (*payload).to_owned(),
                None => alert_event.payload = cancelled_payload(alert_event),
            }
        }
    }
}

/// Returns a key for the alert or the notification that a record is about. The key of an alert is the record's topic.
/// The key of a notification is its reference, from the payload's field `reference`.
fn record_key(topic: &str, payload: &str) -> Option<String> {
    if topic.starts_with("alerts/") {
        return Some(topic.to_owned());
    }
    let record: Value = serde_json::from_str(payload).ok()?;
    record["reference"].as_str().map(str::to_owned)
}

/// Returns a new payload for an unsent record about an alert or a message. The new payload reports the alert as ended
/// (`ok`), or the waiting message as `failed`. Used when the broker's log has no record of that alert or message.
fn cancelled_payload(alert_event: &AlertEvent) -> String {
    let Ok(mut record) = serde_json::from_str::<Value>(&alert_event.payload) else {
        return alert_event.payload.clone();
    };
    if alert_event.topic.starts_with("alerts/") {
        record["state"] = json!("ok");
        record["firing_notified"] = json!(false);
        record["told"] = json!(false);
        record["messages"] = json!([]);
    } else if matches!(record["status"].as_str(), Some("queued" | "delayed")) {
        record["status"] = json!("failed");
        record["reason"] = json!("another consumer of this name took over");
    }
    record.to_string()
}
