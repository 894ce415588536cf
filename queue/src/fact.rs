//! The records of `$queue/NAME/state`. The payload of each is one [`Fact`] as JSON, so that a person can read it.
//!
//! A fact names its messages and their attempts with absolute numbers. It has an effect only on messages in the state
//! that it expects. So a client may repeat a request, and a fact that is committed late does no harm.

use std::ops::Range;

use aklight_common::queue::{QueueName, Receipt, Settings};
use serde::{Deserialize, Serialize};

/// Something that has happened to a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fact {
    /// A worker gets messages.
    Take {
        /// The messages, with the number of this attempt.
        messages: Vec<Receipt>,
        /// The visibility timeout.
        hold_ms: u32,
        /// The worker, for people to read.
        by: String,
    },
    /// A worker gets messages of the batch that holds this record. Their ids were not known when it was written.
    TakeNew {
        /// The messages. In place of an id stands the distance back from this record.
        before: Vec<Ids>,
        /// The visibility timeout.
        hold_ms: u32,
        /// The worker, for people to read.
        by: String,
    },
    /// Messages are finished.
    Done(Vec<Receipt>),
    /// A worker returns messages.
    Back {
        /// The messages.
        messages: Vec<Receipt>,
        /// The time from this record until they are handed out again.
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
        /// Whether the receipt of an earlier attempt counts too, as in SQS. It cannot make a timeout shorter.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        any_attempt: bool,
    },
    /// Messages begin to move to another queue.
    Move {
        /// The messages.
        messages: Vec<Ids>,
        /// Their new queue, or `None` for the queue that each of them came from.
        to: Option<QueueName>,
        /// Whether they move because their last attempt has failed.
        dead: bool,
    },
    /// The broker removes messages.
    Remove {
        /// The messages.
        messages: Vec<Ids>,
        /// The reason.
        why: Removal,
    },
    /// The queue is created, or gets other settings.
    Settings {
        /// The new settings.
        settings: Settings,
        /// The offset of the record that gave the queue its present settings, or `None` to create the queue.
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
    /// They have arrived in another queue.
    Moved,
    /// Their time to live has passed.
    Expired,
    /// Their records are damaged, and no other broker has a copy.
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

    /// Adds these ids to a list. They are joined with the last item if they continue it.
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
        // Encoding fails only for maps whose keys are not text, and a fact has none.
        serde_json::to_vec(self).unwrap_or_default()
    }
}
