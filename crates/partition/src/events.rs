//! The last events of a broker, in a ring buffer, for users who search for the cause of a problem.
//!
//! Every event is also a log line. The ring buffer keeps the last [`EVENT_CAPACITY`] events, so that `aklight debug
//! events` can show them if the log lines are not accessible. When the buffer is full, the oldest event is dropped. So
//! memory is bounded, and writing never waits.

use std::collections::VecDeque;

use aklight_common::clock::SharedClock;
use parking_lot::Mutex;

/// The maximum number of events that are kept. They take at most some 200 KiB.
pub const EVENT_CAPACITY: usize = 1024;

/// The severity of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventLevel {
    /// For information only.
    Info,
    /// Needs attention.
    Warn,
    /// Something is broken.
    Error,
}

impl EventLevel {
    /// Returns the name of the level.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
        }
    }
}

/// An event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerEvent {
    /// The time of the event, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The severity.
    pub level: EventLevel,
    /// The kind of event, as one word that programs can match.
    pub kind: &'static str,
    /// What happened, for users.
    pub text: String,
}

/// The ring buffer of the last events.
pub struct EventLog {
    clock: SharedClock,
    buffer: Mutex<VecDeque<BrokerEvent>>,
}

impl EventLog {
    /// Creates an empty ring buffer.
    #[must_use]
    pub fn new(clock: SharedClock) -> Self {
        Self {
            clock,
            buffer: Mutex::new(VecDeque::with_capacity(EVENT_CAPACITY)),
        }
    }

    /// Records an event for information.
    pub fn info(&self, kind: &'static str, text: impl Into<String>) {
        let text = text.into();
        tracing::info!(kind, "{text}");
        self.push(EventLevel::Info, kind, text);
    }

    /// Records a warning.
    pub fn warn(&self, kind: &'static str, text: impl Into<String>) {
        let text = text.into();
        tracing::warn!(kind, "{text}");
        self.push(EventLevel::Warn, kind, text);
    }

    /// Records an error.
    pub fn error(&self, kind: &'static str, text: impl Into<String>) {
        let text = text.into();
        tracing::error!(kind, "{text}");
        self.push(EventLevel::Error, kind, text);
    }

    /// Returns the events that are kept, oldest first.
    #[must_use]
    pub fn recent(&self) -> Vec<BrokerEvent> {
        self.buffer.lock().iter().cloned().collect()
    }

    fn push(&self, level: EventLevel, kind: &'static str, text: String) {
        let event = BrokerEvent {
            at_ms: self.clock.wall_ms(),
            level,
            kind,
            text,
        };
        let mut buffer = self.buffer.lock();

        // A repeated problem must not evict the events that led to it.
        buffer.pop_back_if(|last| level != EventLevel::Info && last.text == event.text);
        if buffer.len() == EVENT_CAPACITY {
            buffer.pop_front();
        }
        buffer.push_back(event);
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::clock::ManualClock;

    use super::*;

    #[test]
    fn the_oldest_event_is_evicted() {
        let events = EventLog::new(ManualClock::at(5_000_000));
        for n in 0..=EVENT_CAPACITY {
            events.info("test", n.to_string());
        }
        let recent = events.recent();
        assert_eq!(recent.len(), EVENT_CAPACITY);
        assert_eq!((recent[0].text.as_str(), recent[0].at_ms), ("1", 5000));
    }
}
