//! Updates the state of a consumer that becomes active again after another consumer of the same name was active.
//!
//! The other consumer took its state from the records in the broker's log. So that log decides which of this consumer's
//! unsent messages are still needed. A message is sent only if the log shows it as pending. A message that the log
//! shows as sent is dropped. A message that is not in the log is dropped too: the other consumer did not know of it,
//! but judged the same samples again and sent its own message if one was needed.
//!
//! This consumer may also have announcements, which are records that the broker has not stored yet. Each describes an
//! alert or a message. None of these records is dropped, because their sequence numbers are consecutive, and the task
//! that sends them (`notify::announce`) accepts no gap. Instead, each is updated with the current state of its alert or
//! message.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::Engine;
use super::adopting::Left;
use super::untold::Messages;
use crate::alerts::{Announcement, Destination};

impl Engine {
    /// Called when this consumer takes over from another one with the same id. Discards the notifications that the
    /// other consumer has already handled. Also updates this consumer's unsent records, so that they do not contradict
    /// what the broker's log now says.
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

/// Returns a key for the alert or the notification that a record is about. The key of an alert is the record's topic.
/// The key of a notification is its unique name, from the payload's field `reference`.
fn subject(topic: &str, payload: &str) -> Option<String> {
    if topic.starts_with("alerts/") {
        return Some(topic.to_owned());
    }
    let record: Value = serde_json::from_str(payload).ok()?;
    record["reference"].as_str().map(str::to_owned)
}

/// Returns a new payload for an unsent record about an alert or a message. The new payload reports the alert as ended
/// (`ok`), or the waiting message as `failed`. Used when the broker's log has no record of that alert or message.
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
