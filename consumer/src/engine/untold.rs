//! Restores messages that an earlier consumer of this name may not have sent.
//!
//! The state file of that consumer is lost or on another machine, so the messages are restored from the
//! records in the log. The newest record of an alert lists the unique names (references) of its messages
//! in the field `messages`. The records of each message give its status. If a message never got beyond
//! the status `queued` or `delayed`, it is created again with its old id and reference. The reference is
//! used to ask the delivery service whether it has the message, and lets a receiver recognize a repeat.
//! The restored message describes the current state of the alert.
//!
//! If several messages about one alert wait for the same recipient, only the last is sent.

use std::collections::{BTreeMap, VecDeque};

use aklight_common::Topic;
use aklight_common::client::Message;
use serde::Deserialize;

use super::Engine;
use crate::alerts::{Alert, Destination, Notice};
use crate::rules::Channel;

/// An alert, and the unique names (references) of the messages about it, the oldest first.
pub(super) type Untold = (Alert, Vec<String>);

/// A record about the delivery of a message.
#[derive(Deserialize)]
struct Record {
    id: String,
    status: String,
    #[serde(default)]
    reference: String,
    #[serde(default)]
    recipient: usize,
    #[serde(default)]
    instead: Vec<String>,
}

/// The delivery state of a message, rebuilt from the delivery records that are stored at the broker.
struct Known {
    id: u64,
    channel: Channel,
    recipient: usize,
    done: bool,
    /// Whether this message's alerts were reported by a fallback channel or on the console instead.
    fell_back: bool,
    /// The messages that other channels sent in place of this one, each given by its unique name (reference).
    instead: Vec<String>,
}

/// The delivery state of another consumer's notifications. The key is the notification's unique name (reference).
pub(super) struct Messages {
    known: BTreeMap<String, Known>,
    highest_id: u64,
}

impl Messages {
    /// Reads the records about the delivery of a consumer's messages (`deliveries/{consumer}/…`), in any order.
    pub(super) fn read(consumer: &str, records: &[Message]) -> Self {
        let mut read = Self { known: BTreeMap::new(), highest_id: 0 };
        for Message { topic, payload, .. } in records {
            let Ok(record) = serde_json::from_slice::<Record>(payload) else { continue };
            let number = record.id.strip_prefix(consumer).and_then(|rest| rest.strip_prefix('-'));
            let Some(id) = number.and_then(|number| number.parse().ok()) else { continue };
            read.highest_id = read.highest_id.max(id);
            let last = topic.as_str().rsplit('/').next().unwrap_or_default();
            let by_name = Channel::BY_NAME.iter().find(|(name, _)| *name == last);
            let Some((_, channel)) = by_name else { continue };
            let known = read.known.entry(record.reference).or_insert_with(|| Known {
                id,
                channel: *channel,
                recipient: record.recipient,
                done: false,
                fell_back: false,
                instead: Vec::new(),
            });
            known.done |= !matches!(record.status.as_str(), "queued" | "delayed");
            known.fell_back |= record.status == "delayed";
            known.instead.extend(record.instead);
        }
        read
    }

    /// Returns whether a message is known and not finished: neither sent nor given up.
    pub(super) fn is_on_its_way(&self, reference: &str) -> bool {
        self.known.get(reference).is_some_and(|known| !known.done)
    }

    /// Takes the unique names (`references`) of the messages about one alert, and returns the last message to each
    /// recipient. Returns `None` if nothing is known about the delivery of any of them.
    fn last(&self, references: Vec<String>) -> Option<BTreeMap<(Channel, usize), &str>> {
        let mut last = BTreeMap::new();
        let mut rest = VecDeque::from(references);
        while let Some(reference) = rest.pop_front() {
            let Some((reference, known)) = self.known.get_key_value(&reference) else { continue };
            last.insert((known.channel, known.recipient), reference.as_str());
            rest.extend(known.instead.iter().cloned());
        }
        (!last.is_empty()).then_some(last)
    }
}

impl Engine {
    /// Adds the unsent messages of the previously active consumer to this consumer's state. Returns the
    /// number of added messages.
    pub(super) fn take_over(
        &mut self,
        messages: &Messages,
        untold: Vec<Untold>,
        now_ms: u64,
    ) -> usize {
        // The ids of new messages (`next_notice`) start after the highest id that the previously active consumer used,
        // so that no id is used twice.
        let memory = &mut self.parts.memory;
        memory.next_notice = memory.next_notice.max(messages.highest_id + 1);
        let before = memory.notices.len();
        let mut again: BTreeMap<&str, Notice> = BTreeMap::new();
        for (alert, references) in untold {
            let Ok(topic) = Topic::new(&alert.topic) else { continue };
            let people = self.people(&alert.rule, &alert.topic, now_ms);
            let withheld_ms = self.withheld_until_ms(&people, alert.severity, now_ms);
            let rule = self.parts.book.rule(&alert.rule, &topic).cloned();
            let Some(last) = messages.last(references) else {
                // People must be notified of the alert, but the broker's log has no record of a message about it. So a
                // new message is created.
                if let Some(rule) = rule {
                    self.notify_people(&rule, &alert, withheld_ms.unwrap_or(now_ms), now_ms);
                }
                continue;
            };
            let fallback = rule.map(|rule| rule.fallback).unwrap_or_default();
            for (place, reference) in last {
                let known = &messages.known[reference];
                let (false, Some(destination)) = (known.done, self.destination(place)) else {
                    continue;
                };
                let due_ms = withheld_ms.unwrap_or(now_ms);
                if let Some(notice) = again.get_mut(reference) {
                    notice.more.push(alert.clone());
                    notice.due_ms = notice.due_ms.max(due_ms);
                } else {
                    let new = Notice::new(known.id, destination, alert.clone());
                    let new = Notice {
                        reference: reference.to_owned(),
                        fallback: fallback.clone(),
                        fell_back: known.fell_back,
                        due_ms,
                        ..new
                    };
                    again.insert(reference, new);
                }
            }
        }
        let memory = &mut self.parts.memory;
        for (reference, notice) in again {
            let own = memory.notices.iter().find(|own| own.id == notice.id);
            if own.is_some_and(|own| own.reference(&memory.consumer) == reference) {
                // This consumer already has the message (`notice`), from when it was last active.
                continue;
            }
            let id = if own.is_some() { memory.notify(notice) } else { memory.restore(notice) };
            self.doubtful.insert(id);
        }
        memory.notices.len() - before
    }

    fn destination(&self, (channel, recipient): (Channel, usize)) -> Option<Destination> {
        self.destinations(channel).get(recipient).cloned()
    }
}
