//! Updates the state of a consumer that becomes active again after another consumer of the same name was active.
//!
//! The other consumer continued from the records in the log, so the log decides which messages are still sent. If a
//! message is not in the log, the other consumer did not know of it. But that consumer has judged the same samples
//! again, and has sent a message of its own if one was needed. A message that the log shows as sent is finished. Only a
//! message that the log shows as pending is still sent.
//!
//! The records about alerts and messages that still wait for the broker (announcements) have consecutive sequence
//! numbers, and the task that sends them (`notify::announce`) accepts no gap. So none of them is dropped. Each is sent
//! with the current state of its alert or message.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::Engine;
use super::adopting::Left;
use super::untold::Messages;
use crate::alerts::{Announcement, Destination};

impl Engine {
    /// Drops the messages that another consumer of this name has made unnecessary, and updates the records about alerts
    /// that still wait for the broker.
    pub(super) fn drop_outdated(&mut self, left: &Left, messages: &Messages) {
        let memory = &mut self.parts.memory;
        let consumer = memory.consumer.clone();
        memory.notices.retain(|notice| {
            notice.destination != Destination::Console
                && messages.is_on_its_way(&notice.reference(&consumer))
        });
        let records = left.alerts.iter().chain(&left.deliveries);
        let newest: HashMap<_, _> = records
            .filter_map(|message| {
                let payload = std::str::from_utf8(&message.payload).ok()?;
                Some((subject(message.topic.as_str(), payload)?, payload))
            })
            .collect();
        for announcement in &mut memory.announcements {
            let subject = subject(&announcement.topic, &announcement.payload);
            match subject.and_then(|subject| newest.get(&subject)) {
                Some(payload) => announcement.payload = (*payload).to_owned(),
                None => announcement.payload = untold(announcement),
            }
        }
    }
}

/// Returns what a record is about: the topic of an alert, or the text that identifies a message (its reference).
fn subject(topic: &str, payload: &str) -> Option<String> {
    if topic.starts_with("alerts/") {
        return Some(topic.to_owned());
    }
    let record: Value = serde_json::from_str(payload).ok()?;
    record["reference"].as_str().map(str::to_owned)
}

/// Returns a new payload for a record that still waits to be stored at the broker. Is used if the broker's log
/// contains nothing about the alert or message that the record describes.
fn untold(announcement: &Announcement) -> String {
    let Ok(mut record) = serde_json::from_str::<Value>(&announcement.payload) else {
        return announcement.payload.clone();
    };
    if announcement.topic.starts_with("alerts/") {
        record["state"] = json!("ok");
        record["told"] = json!(false);
        record["messages"] = json!([]);
    } else if matches!(record["status"].as_str(), Some("queued" | "delayed")) {
        record["status"] = json!("failed");
        record["reason"] = json!("another consumer of this name took over");
    }
    record.to_string()
}
