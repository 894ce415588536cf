//! Example histories for the tests of queues. They use queue 0, group 1, and timeouts of 100 ms. Message n has the id
//! n. Times are in milliseconds.

use super::super::fixtures::HistoryBuilder;
use crate::{Event, QueueClientEvent, ReceivedMessage};

const VISIBILITY_TIMEOUT_US: u64 = 100_000;
pub(super) const ATTEMPTS_MAX: u32 = 3;

/// Returns the `ReceivedMessage` for delivery number `attempt` of `message`. The message comes from its original queue.
pub(super) const fn attempt(message: u64, attempt: u32) -> ReceivedMessage {
    ReceivedMessage {
        message,
        queue: 0,
        is_dead_letter: false,
        group: 1,
        id: message,
        attempt,
    }
}

/// Returns the `ReceivedMessage` for the first delivery of `message` from the dead-letter queue, where it has the id
/// `id`.
pub(super) const fn dead_letter(message: u64, id: u64) -> ReceivedMessage {
    ReceivedMessage {
        is_dead_letter: true,
        id,
        ..attempt(message, 1)
    }
}

/// Returns an example history in which `count` messages were sent and acknowledged.
pub(super) fn messages(count: u64) -> HistoryBuilder {
    (0..count).fold(HistoryBuilder::new(), |history, message| {
        let sent = QueueClientEvent::Sent {
            message,
            queue: 0,
            group: 1,
            attempts_max: ATTEMPTS_MAX,
        };
        history.queue(sent).queue(QueueClientEvent::Accepted {
            message,
            id: message,
        })
    })
}

impl HistoryBuilder {
    pub(super) fn queue(self, event: QueueClientEvent) -> Self {
        self.event(Event::Queue(event))
    }

    /// Adds a delivery: a worker sends a RECEIVE at `requested_ms` and receives the message at `at_ms`.
    pub(super) fn received(self, received: ReceivedMessage, requested_ms: u64, at_ms: u64) -> Self {
        let requested_us = requested_ms * 1000;
        let at_us = at_ms * 1000;
        self.queue(QueueClientEvent::Received {
            received,
            connection: 1,
            requested_us,
            visibility_timeout_us: VISIBILITY_TIMEOUT_US,
            at_us,
        })
    }

    pub(super) fn alive_at(self, requested_ms: u64) -> Self {
        self.queue(QueueClientEvent::ConnectionAlive {
            connection: 1,
            requested_us: requested_ms * 1000,
        })
    }

    pub(super) fn extended(self, received: ReceivedMessage, requested_ms: u64) -> Self {
        self.queue(QueueClientEvent::Extended {
            received,
            requested_us: requested_ms * 1000,
        })
    }

    pub(super) fn nack_sent(self, received: ReceivedMessage, at_ms: u64) -> Self {
        self.queue(QueueClientEvent::NackSent {
            received,
            at_us: at_ms * 1000,
        })
    }

    pub(super) fn ack_sent(self, received: ReceivedMessage, at_ms: u64) -> Self {
        self.queue(QueueClientEvent::AckSent {
            received,
            at_us: at_ms * 1000,
        })
    }

    pub(super) fn finished(self, received: ReceivedMessage, at_ms: u64) -> Self {
        self.ack_sent(received, at_ms)
            .queue(QueueClientEvent::AckConfirmed {
                received,
                at_us: at_ms * 1000,
            })
    }
}
