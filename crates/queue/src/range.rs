//! A range is a sequence of messages with consecutive ids that are in the same state.
//!
//! A queue stores ranges and not single messages. So a batch of a thousand messages without groups takes no more memory
//! than one message, and changing the state of all of them takes no more time.

use std::sync::Arc;

use aklight_common::queue::QueueName;
use serde::{Deserialize, Serialize};

/// A range grows only while it has fewer bytes than this, so that its size fits into a `u32`.
const MERGED_BYTES_MAX: u32 = 1 << 30;

/// All messages below this size in bytes are in one size class, so they may share a range (see `size_class`).
const SMALL_BYTES: u32 = 1 << 10;

/// Returns the size class of a message. Only messages of one class share a range. The reason is that the size of a part
/// of a range is estimated from the range's average, which would be wrong if large and small messages were mixed.
pub(crate) fn size_class(bytes: u32) -> u8 {
    bytes.max(SMALL_BYTES - 1).ilog2() as u8
}

/// The current time on the two clocks of a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// The log time: the timestamp that a new record would get now, in Unix milliseconds.
    pub log_ms: u64,
    /// The monotonic clock, in milliseconds. Its values mean nothing on another broker.
    pub monotonic_ms: u64,
}

impl ClockReading {
    /// Returns the monotonic time by which `ms` milliseconds have surely passed. The clock is rounded down, so a timer
    /// needs one millisecond more.
    fn deadline_after(self, ms: u64) -> u64 {
        if ms == 0 {
            self.monotonic_ms
        } else {
            self.monotonic_ms + ms + 1
        }
    }
}

/// Messages with consecutive ids. The id of a message is the offset of its record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MessageRange {
    pub count: u32,
    pub bytes: u32,
    pub meta: MessageMeta,
}

/// The properties that all messages of a range have in common.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct MessageMeta {
    /// The time at which the messages were sent, in seconds since the Unix epoch.
    pub sent_s: u64,
    /// The message group id, or 0 if they have no group.
    pub group: u64,
    /// The log time (`ClockReading::log_ms`) before which the messages are not delivered, or 0 if they have no delay.
    pub due_ms: u64,
    /// The length of the delay that ends at `due_ms`.
    pub delay_ms: u32,
    /// The log time at which the time to live set by the sender ends, or 0 if the sender set none.
    pub expires_ms: u64,
    /// The log time of the first delivery attempt, or 0 if there has been no attempt.
    pub first_delivered_ms: u64,
    pub attempts: u32,
    pub size_class: u8,
    pub state: MessageState,
    #[serde(skip)]
    pub visibility: Visibility,
}

/// The state of a message according to the log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) enum MessageState {
    #[default]
    Waiting,
    /// A worker has received the message. The state remains after the timeout passes, because a timeout writes no
    /// record.
    InFlight {
        visibility_timeout_ms: u32,
    },
    Moving(Arc<MessageMove>),
}

/// The state of a message according to this broker's timers. The numbers are monotonic times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Visibility {
    #[default]
    Ready,
    DelayedUntil(u64),
    InFlightUntil(u64),
    Moving,
}

/// The move of messages with consecutive ids to another queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageMove {
    pub(crate) first_id: u64,
    pub(crate) first_sequence: u64,
    /// The destination queue. If `None`, each message returns to the queue that it originally came from.
    pub to: Option<QueueName>,
    /// Whether the messages move because their last attempt has failed.
    pub is_dead_letter: bool,
}

impl MessageMove {
    /// Returns the sequence number with which a message is written to its new queue. Every leader computes the same
    /// number, so a repeated write is recognized as a duplicate and the message arrives only once.
    #[must_use]
    pub const fn sequence(&self, id: u64) -> u64 {
        self.first_sequence + (id - self.first_id)
    }
}

impl MessageRange {
    /// Keeps the first `count` messages, and returns the others.
    pub fn split(&mut self, count: u32) -> Self {
        let bytes = self.bytes_of(count);
        let rest = Self {
            count: self.count - count,
            bytes: self.bytes - bytes,
            meta: self.meta.clone(),
        };
        self.count = count;
        self.bytes = bytes;
        rest
    }

    /// Returns the estimated size of `count` of the messages.
    pub fn bytes_of(&self, count: u32) -> u32 {
        (u64::from(self.bytes) * u64::from(count) / u64::from(self.count)) as u32
    }

    /// Whether `next` can be merged into this range. The ids of `next` must directly follow this range's ids.
    pub fn is_continued_by(&self, next: &Self) -> bool {
        self.bytes < MERGED_BYTES_MAX && self.meta == next.meta
    }
}

impl MessageMeta {
    /// Sets a delay that begins at the log time `time_ms`. A delay of 0 removes it.
    pub fn set_delay(&mut self, time_ms: u64, delay_ms: u32) {
        self.due_ms = if delay_ms == 0 {
            0
        } else {
            time_ms + u64::from(delay_ms)
        };
        self.delay_ms = delay_ms;
    }

    /// Sets `visibility` according to `state`, and so starts the delay or the visibility timeout, if there is one.
    pub fn start_timer(&mut self, now: ClockReading) {
        self.visibility = match self.state {
            MessageState::Moving(_) => Visibility::Moving,
            MessageState::InFlight {
                visibility_timeout_ms,
            } => Visibility::InFlightUntil(now.deadline_after(visibility_timeout_ms.into())),
            // The wait is limited to `delay_ms`, because `due_ms` may come from a clock that is ahead of this one.
            MessageState::Waiting => match self.due_ms.saturating_sub(now.log_ms) {
                0 => Visibility::Ready,
                ms => Visibility::DelayedUntil(now.deadline_after(ms.min(self.delay_ms.into()))),
            },
        };
    }

    /// Whether the messages are ready or delayed, according to this broker's timers.
    pub const fn is_waiting(&self) -> bool {
        matches!(
            self.visibility,
            Visibility::Ready | Visibility::DelayedUntil(_)
        )
    }

    pub const fn is_in_flight(&self) -> bool {
        matches!(self.state, MessageState::InFlight { .. })
    }

    pub const fn is_moving(&self) -> bool {
        matches!(self.state, MessageState::Moving(_))
    }
}
