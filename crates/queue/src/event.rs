//! The changes to the state of a queue. Each [`QueueEvent`] is stored as a record in the topic `$queue/NAME/state`. The
//! payload is JSON, so that it is human-readable.
//!
//! An event identifies messages and delivery attempts by absolute numbers. It affects only messages that are in the
//! expected state. So events are idempotent: a client may retry a request, and an event that is committed late does no
//! harm.

use std::ops::Range;

use aklight_common::queue::{QueueName, QueueSettings, Receipt};
use serde::{Deserialize, Serialize};

/// An event that changes the state of a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueEvent {
    /// Assigns messages to a worker.
    Assign {
        /// The messages, with the number of this delivery attempt.
        messages: Vec<Receipt>,
        /// The visibility timeout.
        visibility_timeout_ms: u32,
        /// A description of the worker. It is only informational.
        worker: String,
    },
    /// Assigns messages from the same batch as this record to a worker. Their ids were not known when the batch was
    /// built.
    AssignNew {
        /// The messages. Instead of an id, each item holds how many offsets before this record its first message is.
        before: Vec<IdRange>,
        /// The visibility timeout.
        visibility_timeout_ms: u32,
        /// A description of the worker. It is only informational.
        worker: String,
    },
    /// A worker acknowledges messages.
    Ack(Vec<Receipt>),
    /// A worker returns messages to the queue after a failed attempt.
    Nack {
        /// The messages.
        messages: Vec<Receipt>,
        /// The delay before the messages are redelivered, counted from the time of this record.
        delay_ms: u32,
        /// Why the attempt failed.
        reason: String,
    },
    /// A worker sets a new visibility timeout.
    ChangeVisibility {
        /// The messages.
        messages: Vec<Receipt>,
        /// The timeout, counted from now.
        visibility_timeout_ms: u32,
        /// Whether a worker may also use its receipt from an earlier delivery of the message, as SQS allows. Such a
        /// receipt cannot shorten the timeout.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        any_attempt: bool,
    },
    /// Messages begin to move to another queue.
    Move {
        /// The messages.
        messages: Vec<IdRange>,
        /// The destination queue. If `None`, each message returns to the queue that it originally came from.
        to: Option<QueueName>,
        /// Whether the messages are dead letters, which move because their last attempt has failed.
        is_dead_letter: bool,
    },
    /// The broker removes messages.
    Remove {
        /// The messages.
        messages: Vec<IdRange>,
        /// The reason.
        reason: RemovalReason,
    },
    /// The queue is created, or its settings are changed.
    Settings {
        /// The new settings.
        settings: QueueSettings,
        /// The offset of the record that set the queue's current settings, or `None` to create the queue. The event is
        /// ignored if another record has changed the settings since.
        expected_offset: Option<u64>,
    },
    /// All messages before this record are removed.
    Purge {},
    /// The queue is deleted with its messages.
    Delete {},
}

/// Why the broker removes messages that no worker has acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalReason {
    /// The messages have arrived in another queue.
    Moved,
    /// The messages' time to live has passed.
    Expired,
    /// The messages' records are corrupt, and no other replica has them.
    Corrupt,
}

/// Messages with consecutive ids: the first id, and the number of messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdRange(pub u64, pub u32);

impl IdRange {
    /// Returns the ids.
    #[must_use]
    pub fn range(self) -> Range<u64> {
        let Self(first, count) = self;
        first..first.saturating_add(count.into())
    }

    /// Appends these ids to a list. They are merged with the list's last item if they directly follow it.
    pub fn add_to(self, list: &mut Vec<Self>) {
        let Self(first, count) = self;
        if let Some(last) = list.last_mut()
            && last.range().end == first
            && let Some(total) = last.1.checked_add(count)
        {
            last.1 = total;
        } else {
            list.push(self);
        }
    }
}

impl QueueEvent {
    /// Returns the payload of this event's record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Encoding fails only for maps whose keys are not strings, and an event contains no such map.
        serde_json::to_vec(self).unwrap_or_default()
    }
}
