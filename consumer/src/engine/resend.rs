//! Restores messages that an earlier consumer with the same id may not have sent.
//!
//! The state file of that consumer is lost or on another host, so the notifications are restored from the records in
//! the log. The newest record of an alert lists the references of its notifications in the JSON field "messages". The
//! records of each notification give its status. If it never got beyond `queued` or `delayed`, it is created again with
//! its old id and reference. The reference is used to look it up at the delivery service, and lets a receiver detect a
//! duplicate. The restored notification describes the current state of the alert.
//!
//! If several messages about one alert wait for the same recipient, only the last is sent.

use std::collections::{BTreeMap, VecDeque};

use aklight_client::Message;
use aklight_common::Topic;
use serde::Deserialize;

use super::Engine;
use crate::alerts::{Alert, Destination, PendingNotification};
use crate::rules::Channel;

/// An alert, and the references of the messages about it, the oldest first.
pub(super) type UnconfirmedNotifications = (Alert, Vec<String>);

/// A record about the delivery of a message.
#[derive(Deserialize)]
struct DeliveryRecord {
    id: String,
    status: String,
    #[serde(default)]
    reference: String,
    #[serde(default)]
    recipient: usize,
    #[serde(default)]
    #[serde(rename = "instead")]
    fallback_references: Vec<String>,
}

/// The delivery state of a message, rebuilt from the delivery records that are stored at the broker.
struct DeliveryState {
    id: u64,
    channel: Channel,
    recipient: usize,
    done: bool,
    /// Whether this message's alerts were reported by a fallback channel or on the console instead.
    fell_back: bool,
    /// The references of the notifications that fallback channels sent instead of this one.
    fallback_references: Vec<String>,
}

/// The delivery state of another consumer's notifications. The key is the notification's reference.
pub(super) struct DeliveryLog {
    by_reference: BTreeMap<String, DeliveryState>,
    highest_id: u64,
}

impl DeliveryLog {
    /// Reads the records about the delivery of a consumer's messages (`deliveries/{consumer}/…`), in any order.
    pub(super) fn from_records(consumer: &str, records: &[Message]) -> Self {
        let mut log = Self { by_reference: BTreeMap::new(), highest_id: 0 };
        for Message { topic, payload, .. } in records {
            let Ok(record) = serde_json::from_slice::<DeliveryRecord>(payload) else { continue };
            let number = record.id.strip_prefix(consumer).and_then(|rest| rest.strip_prefix('-'));
            let Some(id) = number.and_then(|number| number.parse().ok()) else { continue };
            log.highest_id = log.highest_id.max(id);
            let last = topic.as_str().rsplit('/').next().unwrap_or_default();
            let by_name = Channel::BY_NAME.iter().find(|(name, _)| *name == last);
            let Some((_, channel)) = by_name else { continue };
            let delivery =
                log.by_reference.entry(record.reference).or_insert_with(|| DeliveryState {
                    id,
                    channel: *channel,
                    recipient: record.recipient,
                    done: false,
                    fell_back: false,
                    fallback_references: Vec::new(),
                });
            delivery.done |= !matches!(record.status.as_str(), "queued" | "delayed");
            delivery.fell_back |= record.status == "delayed";
            delivery.fallback_references.extend(record.fallback_references);
        }
        log
    }

    /// Returns whether a message is known and not finished: neither sent nor given up.
    pub(super) fn is_pending(&self, reference: &str) -> bool {
        self.by_reference.get(reference).is_some_and(|delivery| !delivery.done)
    }

    /// Takes the references of the notifications about one alert, and returns the last one to each recipient. Returns
    /// `None` if nothing is known about the delivery of any of them.
    fn latest_per_recipient(
        &self,
        references: Vec<String>,
    ) -> Option<BTreeMap<(Channel, usize), &str>> {
        let mut last = BTreeMap::new();
        let mut rest = VecDeque::from(references);
        while let Some(reference) = rest.pop_front() {
            let Some((reference, delivery)) = self.by_reference.get_key_value(&reference) else {
                continue;
            };
            last.insert((delivery.channel, delivery.recipient), reference.as_str());
            rest.extend(delivery.fallback_references.iter().cloned());
        }
        (!last.is_empty()).then_some(last)
    }
}

impl Engine {
    /// Adds the unsent messages of the previously active consumer to this consumer's state. Returns the
    /// number of added messages.
    pub(super) fn restore_unconfirmed(
        &mut self,
        deliveries: &DeliveryLog,
        unconfirmed: Vec<UnconfirmedNotifications>,
        now_ms: u64,
    ) -> usize {
        // The ids of new messages (`next_notification_id`) start after the highest id that the previously active
        // consumer used, so that no id is used twice.
        let state = &mut self.parts.state;
        state.next_notification_id = state.next_notification_id.max(deliveries.highest_id + 1);
        let before = state.notifications.len();
        let mut restored: BTreeMap<&str, PendingNotification> = BTreeMap::new();
        for (alert, references) in unconfirmed {
            let Ok(topic) = Topic::new(&alert.topic) else { continue };
            let actions = self.operator_actions(&alert.rule, &alert.topic, now_ms);
            let suppressed_ms = self.suppressed_until_ms(&actions, alert.severity, now_ms);
            let rule = self.parts.evaluator.rule(&alert.rule, &topic).cloned();
            let Some(last) = deliveries.latest_per_recipient(references) else {
                // Users must be notified of the alert, but the broker's log has no record of a message about it. So a
                // new message is created.
                if let Some(rule) = rule {
                    self.notify_channels(&rule, &alert, suppressed_ms.unwrap_or(now_ms), now_ms);
                }
                continue;
            };
            let fallback = rule.map(|rule| rule.fallback).unwrap_or_default();
            for (recipient, reference) in last {
                let delivery = &deliveries.by_reference[reference];
                let (false, Some(destination)) = (delivery.done, self.destination(recipient))
                else {
                    continue;
                };
                let due_ms = suppressed_ms.unwrap_or(now_ms);
                if let Some(notification) = restored.get_mut(reference) {
                    notification.more.push(alert.clone());
                    notification.due_ms = notification.due_ms.max(due_ms);
                } else {
                    let new = PendingNotification::new(delivery.id, destination, alert.clone());
                    let new = PendingNotification {
                        reference: reference.to_owned(),
                        fallback: fallback.clone(),
                        fell_back: delivery.fell_back,
                        due_ms,
                        ..new
                    };
                    restored.insert(reference, new);
                }
            }
        }
        let state = &mut self.parts.state;
        for (reference, notification) in restored {
            let own = state.notifications.iter().find(|own| own.id == notification.id);
            if own.is_some_and(|own| own.reference(&state.consumer) == reference) {
                // This consumer already has the notification, from when it was last active.
                continue;
            }
            let id = if own.is_some() {
                state.add_notification(notification)
            } else {
                state.restore_notification(notification)
            };
            self.in_doubt.insert(id);
        }
        state.notifications.len() - before
    }

    fn destination(&self, (channel, recipient): (Channel, usize)) -> Option<Destination> {
        self.destinations(channel).get(recipient).cloned()
    }
}
