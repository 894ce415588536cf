//! A run is a number of messages with consecutive ids that are in the same state.
//!
//! A queue stores runs and not single messages. A batch of a thousand messages without groups therefore takes as much
//! memory as one message, and a fact about all of them takes as much time.

use std::sync::Arc;

use aklight_common::queue::QueueName;
use serde::{Deserialize, Serialize};

/// A run grows only while it has fewer bytes than this, so that its size fits into a `u32`.
const JOINED_BYTES_MAX: u32 = 1 << 30;

/// Messages below this size may share a run, whatever their sizes are.
const SMALL_BYTES: u32 = 1 << 10;

/// Returns the class of a message's size. A part of a run is assumed to have messages of the run's average size, so a
/// run must not mix large messages with small ones.
pub(crate) fn size_class(bytes: u32) -> u8 {
    bytes.max(SMALL_BYTES - 1).ilog2() as u8
}

/// The present time on the two clocks of a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    /// The time that a record would get now, in Unix milliseconds.
    pub log_ms: u64,
    /// The monotonic clock, in milliseconds. Its values mean nothing on another broker.
    pub steady_ms: u64,
}

impl Moment {
    /// Returns the monotonic time by which `ms` milliseconds have surely passed. The clock is rounded down, so a timer
    /// needs one millisecond more.
    fn after(self, ms: u64) -> u64 {
        self.steady_ms + ms + u64::from(ms > 0)
    }
}

/// Messages with consecutive ids, whose records have consecutive offsets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// The offset of the first message's record. It equals the message's id until retention carries it forward.
    pub at: u64,
    pub count: u32,
    pub bytes: u32,
    pub each: Each,
}

/// What all messages of a run have in common.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Each {
    /// The second in which they were sent, since the Unix epoch.
    pub sent_s: u64,
    /// The number of their group, or 0.
    pub group: u64,
    /// The log time before which they are not handed out, or 0.
    pub due_ms: u64,
    /// The length of the delay that ends at `due_ms`.
    pub delay_ms: u32,
    /// The log time at which their own time to live ends, or 0.
    pub expires_ms: u64,
    /// The log time of their first attempt, or 0.
    pub first_taken_ms: u64,
    pub attempts: u32,
    pub size_class: u8,
    pub state: State,
    #[serde(skip)]
    pub turn: Turn,
}

/// The state of a message according to the log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) enum State {
    #[default]
    Waiting,
    /// The message stays in this state when its timeout passes, because nothing is written then.
    InHand {
        hold_ms: u32,
    },
    Moving(Arc<Move>),
}

/// The state of a message according to this broker's timers. The numbers are monotonic times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Turn {
    #[default]
    Ready,
    DelayedUntil(u64),
    HeldUntil(u64),
    Moving,
}

/// The move of messages with consecutive ids to another queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub(crate) first_id: u64,
    pub(crate) first_sequence: u64,
    /// The new queue, or `None` for the queue that each message came from.
    pub to: Option<QueueName>,
    /// Whether the messages move because their last attempt has failed.
    pub dead: bool,
}

impl Move {
    /// Returns the sequence with which a message is written to its new queue. Every leader uses the same one, so the
    /// message arrives once.
    #[must_use]
    pub const fn sequence(&self, id: u64) -> u64 {
        self.first_sequence + (id - self.first_id)
    }
}

impl Run {
    /// Keeps the first `count` messages, and returns the others.
    pub fn split(&mut self, count: u32) -> Self {
        let bytes = self.bytes_of(count);
        let rest = Self {
            at: self.at + u64::from(count),
            count: self.count - count,
            bytes: self.bytes - bytes,
            each: self.each.clone(),
        };
        (self.count, self.bytes) = (count, bytes);
        rest
    }

    /// Returns the estimated size of `count` of the messages.
    pub fn bytes_of(&self, count: u32) -> u32 {
        (u64::from(self.bytes) * u64::from(count) / u64::from(self.count)) as u32
    }

    /// Whether `next`, whose ids follow those of this run, can become a part of it.
    pub fn is_continued_by(&self, next: &Self) -> bool {
        self.at + u64::from(self.count) == next.at
            && self.bytes < JOINED_BYTES_MAX
            && self.each == next.each
    }
}

impl Each {
    /// Sets a delay that begins at the log time `time_ms`. A delay of 0 removes it.
    pub fn delay(&mut self, time_ms: u64, delay_ms: u32) {
        self.due_ms = if delay_ms == 0 { 0 } else { time_ms + u64::from(delay_ms) };
        self.delay_ms = delay_ms;
    }

    /// Starts the timer that the state needs.
    pub fn start_timer(&mut self, now: Moment) {
        self.turn = match self.state {
            State::Moving(_) => Turn::Moving,
            State::InHand { hold_ms } => Turn::HeldUntil(now.after(hold_ms.into())),
            // The wait is limited to `delay_ms`, because `due_ms` may come from a clock that is ahead of this one.
            State::Waiting => match self.due_ms.saturating_sub(now.log_ms) {
                0 => Turn::Ready,
                ms => Turn::DelayedUntil(now.after(ms.min(self.delay_ms.into()))),
            },
        };
    }

    pub const fn is_in_hand(&self) -> bool {
        matches!(self.state, State::InHand { .. })
    }

    pub const fn is_moving(&self) -> bool {
        matches!(self.state, State::Moving(_))
    }
}
