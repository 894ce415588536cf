//! The events that a test harness reports about work queues: what senders and workers do and see.
//!
//! A message is identified by the number that its sender wrote into its payload. Messages are numbered from 0 without
//! gaps, separately from records. Times are in microseconds of the test harness's own monotonic clock.
//!
//! The harness must follow three rules. A sender retries a message with PRODUCE_ONCE until it is acknowledged. A worker
//! retries a DONE until it gets a response. A HOLD requests the same timeout as the RECEIVE did, because the broker may
//! execute a request late, and a shorter timeout could then replace a longer one.

use std::fmt;

/// A message as a worker received it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedMessage {
    /// The number of the message, taken from its payload.
    pub message: u64,
    /// The number that the test harness gave to the queue. A dead-letter queue has the number of its source queue.
    pub queue: u16,
    /// Whether the message was received from the dead-letter queue.
    pub is_dead_letter: bool,
    /// The number of the message's group, or 0 if it has none.
    pub group: u32,
    /// The broker's id of the message. It is the first part of the receipt (`id.attempt`) that the worker got.
    pub id: u64,
    /// The number of this delivery attempt. It is the second part of the receipt.
    pub attempt: u32,
}

impl fmt::Display for ReceivedMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            message,
            queue,
            id,
            attempt,
            ..
        } = self;
        let kind = if self.is_dead_letter {
            "dead letter"
        } else {
            "message"
        };
        write!(
            f,
            "{kind} {message} of queue {queue} (receipt {id}.{attempt})"
        )
    }
}

/// An event of a sender or a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueClientEvent {
    /// A sender sends a message for the first time.
    Sent {
        /// The number of the message.
        message: u64,
        /// The number of the queue.
        queue: u16,
        /// The number of the message's group, or 0 if it has none. The messages of a group are delivered in order.
        group: u32,
        /// The number of attempts after which the queue dead-letters a message.
        attempts_max: u32,
    },
    /// A sender got the acknowledgement for a message.
    Accepted {
        /// The number of the message.
        message: u64,
        /// The offset in the acknowledgement, which is the message's id.
        id: u64,
    },
    /// A worker received a message.
    Received {
        /// The message.
        received: ReceivedMessage,
        /// The id of the worker's connection.
        connection: u32,
        /// When the worker sent its RECEIVE. The visibility timeout began after this time.
        requested_us: u64,
        /// The length of the visibility timeout.
        visibility_timeout_us: u64,
        /// When the message arrived.
        at_us: u64,
    },
    /// A worker got a response, so its connection was still open when it sent the request. This matters because the
    /// broker requeues the messages of a closed connection, and the worker may notice the close much later.
    ConnectionAlive {
        /// The id of the connection.
        connection: u32,
        /// When the worker sent the request.
        requested_us: u64,
    },
    /// The broker confirmed a worker's HOLD, which restarts the visibility timeout of a message.
    Extended {
        /// The message.
        received: ReceivedMessage,
        /// When the worker sent the HOLD.
        requested_us: u64,
    },
    /// A worker is about to send a RETURN, which returns a message to the queue.
    NackSent {
        /// The message.
        received: ReceivedMessage,
        /// The time of the event.
        at_us: u64,
    },
    /// A worker is about to send a DONE, which reports that it has finished a message.
    AckSent {
        /// The message.
        received: ReceivedMessage,
        /// The time of the event.
        at_us: u64,
    },
    /// The broker confirmed a worker's DONE, so the message is finished.
    AckConfirmed {
        /// The message.
        received: ReceivedMessage,
        /// The time of the event.
        at_us: u64,
    },
}
