//! Facts: the changes to the state of a queue. Each [`Fact`] is stored as a record in the topic `$queue/NAME/state`.
//! The payload is JSON, so that a person can read it.
//!
//! A fact identifies messages and delivery attempts by absolute numbers. It affects only messages that are in the
//! expected state. So a client may repeat a request, and a fact that is committed late does no harm.

use std::ops::Range;

use aklight_common::queue::{QueueName, Receipt, Settings};
use serde::{Deserialize, Serialize};

/// An event that changes the state of a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fact {
    /// A worker gets messages.
    Take {
        /// The messages, with the number of this delivery attempt.
        messages: Vec<Receipt>,
        /// The visibility timeout.
        hold_ms: u32,
        /// A description of the worker. It is only informational.
        by: String,
    },
    /// A worker gets messages from the same batch as this record. Their ids were not known when the batch was built.
    TakeNew {
        /// The messages. In place of an id, each item holds how many offsets before this record its first message is.
        before: Vec<Ids>,
        /// The visibility timeout.
        hold_ms: u32,
        /// A description of the worker. It is only informational.
        by: String,
    },
    /// Messages are finished.
    Done(Vec<Receipt>),
    /// A worker returns unfinished messages to the queue.
    Back {
        /// The messages.
        messages: Vec<Receipt>,
        /// The delay before the messages are handed out again, counted from the time of this record.
        delay_ms: u32,
        /// Why the attempt failed.
        reason: String,
    },
    /// A worker sets a new visibility timeout.
    Hold {
        /// The messages.
        messages: Vec<Receipt>,
        /// The timeout, counted from now.
        hold_ms: u32,
        /// Whether a worker may also use its receipt from an earlier delivery of the message, as SQS allows. Such a
        /// receipt cannot shorten the timeout.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        any_attempt: bool,
    },
    /// Messages begin to move to another queue.
    Move {
        /// The messages.
        messages: Vec<Ids>,
        /// The destination queue. If `None`, each message returns to the queue that it originally came from.
        to: Option<QueueName>,
        /// Whether the messages are dead letters, which move because their last attempt has failed.
        dead: bool,
    },
    /// The broker removes messages.
    Remove {
        /// The messages.
        messages: Vec<Ids>,
        /// The reason.
        why: Removal,
    },
    /// The queue is created, or its settings are changed.
    Settings {
        /// The new settings.
        settings: Settings,
        /// The offset of the record that set the queue's present settings, or `None` to create the queue. The fact is
        /// ignored if another record has changed the settings since.
        after: Option<u64>,
    },
    /// All messages before this record are removed.
    Purge {},
    /// The queue is deleted with its messages.
    Delete {},
}

/// Why the broker removes messages that no worker has finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Removal {
    /// The messages have arrived in another queue.
    Moved,
    /// The messages' time to live has passed.
    Expired,
    /// The messages' records are damaged, and no other broker has a copy.
    Damaged,
}

/// Messages with consecutive ids: the first id, and the number of messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ids(pub u64, pub u32);

impl Ids {
    /// Returns the ids.
    #[must_use]
    pub fn range(self) -> Range<u64> {
        self.0..self.0.saturating_add(self.1.into())
    }

    /// Appends these ids to a list. They are merged with the list's last item if they directly follow it.
    pub fn add_to(self, list: &mut Vec<Self>) {
        match list.last_mut() {
            Some(last) if last.range().end == self.0 && last.1.checked_add(self.1).is_some() => {
                last.1 += self.1;
            }
            _ => list.push(self),
        }
    }
}

impl Fact {
    /// Returns the payload of this fact's record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Encoding fails only for maps whose keys are not strings, and a fact contains no such map.
        serde_json::to_vec(self).unwrap_or_default()
    }
}
