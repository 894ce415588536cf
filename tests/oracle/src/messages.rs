//! The history of each message of the work queues: how it was sent, and each time that a worker received it.
//!
//! A worker does not know when the broker delivered a message. It knows only that this happened between its request
//! and the response. The checks therefore compare these two times, and never the order of the events: a paused broker
//! can deliver the first attempt of a message after another broker has delivered the second.

use std::collections::BTreeMap;

use crate::{QueueClientEvent, ReceivedMessage};

/// Brokers count visibility timeouts in whole milliseconds, so a timeout may end this many microseconds early.
const ROUNDING_US: u64 = 1000;

/// The numbers of messages in a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QueueCounts {
    /// The number of messages that were sent. A message that was sent again counts once.
    pub sent: u64,
    /// The number of messages that a worker finished with a confirmed DONE, in their original queue or in the
    /// dead-letter queue.
    pub finished: u64,
    /// The number of messages that a worker received from a dead-letter queue.
    pub dead: u64,
    /// The number of times that a worker received a message.
    pub received: u64,
}

/// One delivery of a message to a worker.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Delivery {
    pub received: ReceivedMessage,
    connection: u32,
    visibility_timeout_us: u64,
    /// When the worker sent its RECEIVE.
    pub requested_us: u64,
    /// When the message arrived.
    pub at_us: u64,
    /// The earliest time at which the current visibility timeout can have begun. This is when the worker sent its last
    /// confirmed HOLD, which restarts the timeout. Without such a HOLD, it is when the worker sent its RECEIVE.
    extended_us: u64,
    nack_sent_us: Option<u64>,
    /// When the worker first sent a DONE.
    pub ack_sent_us: Option<u64>,
    /// When a DONE was first confirmed.
    pub acked_us: Option<u64>,
}

impl Delivery {
    /// Whether the broker must have made this delivery after `other`, a delivery of the same message. A higher attempt
    /// comes after a lower one, and a dead letter comes after all attempts in the original queue. The result is `false`
    /// for two copies of the message that have different ids in one queue.
    pub fn follows(&self, other: &Self) -> bool {
        let this = self.received;
        let other = other.received;
        (this.is_dead_letter && !other.is_dead_letter)
            || (self.is_same_message(other) && this.attempt > other.attempt)
    }

    /// Whether this is a delivery of the same stored message as `received`. The attempt numbers may differ.
    pub fn is_same_message(&self, received: ReceivedMessage) -> bool {
        (self.received.is_dead_letter, self.received.id) == (received.is_dead_letter, received.id)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct SentMessage {
    pub queue: u16,
    pub group: u32,
    pub attempts_max: u32,
    /// The id with which the message was first acknowledged.
    pub id: Option<u64>,
    /// The deliveries, in the order in which they were reported.
    pub deliveries: Vec<Delivery>,
}

impl SentMessage {
    /// Whether a DONE was confirmed for the message or for its dead letter.
    pub fn is_finished(&self) -> bool {
        self.deliveries
            .iter()
            .any(|delivery| delivery.acked_us.is_some())
    }

    /// Whether the message was received as a dead letter.
    pub fn is_dead_letter(&self) -> bool {
        self.deliveries
            .iter()
            .any(|delivery| delivery.received.is_dead_letter)
    }

    /// Returns the deliveries from the message's original queue, leaving out those from the dead-letter queue.
    pub fn source_deliveries(&self) -> impl Iterator<Item = &Delivery> {
        self.deliveries
            .iter()
            .filter(|delivery| !delivery.received.is_dead_letter)
    }

    /// Returns all pairs of deliveries, in both orders.
    pub fn pairs(&self) -> impl Iterator<Item = (&Delivery, &Delivery)> {
        let list = &self.deliveries;
        list.iter()
            .flat_map(move |one| list.iter().map(move |other| (one, other)))
    }
}

/// All messages that were sent so far.
#[derive(Debug, Default)]
pub(crate) struct MessageHistory {
    messages: Vec<SentMessage>,
    /// For each connection, the latest time at which it is known to have been open.
    open_us: BTreeMap<u32, u64>,
    pub counts: QueueCounts,
}

impl MessageHistory {
    pub fn get(&self, message: u64) -> Option<&SentMessage> {
        self.messages.get(usize::try_from(message).ok()?)
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &SentMessage)> {
        (0..).zip(&self.messages)
    }

    /// Returns the time until which the message was certainly in flight: its timeout had not passed, the worker had not
    /// returned the message, and its connection was open.
    pub fn in_flight_until_us(&self, delivery: &Delivery) -> u64 {
        let timeout_us =
            (delivery.extended_us + delivery.visibility_timeout_us).saturating_sub(ROUNDING_US);
        let open_us = self.open_us.get(&delivery.connection).copied().unwrap_or(0);
        timeout_us
            .min(open_us)
            .min(delivery.nack_sent_us.unwrap_or(u64::MAX))
    }

    pub fn apply(&mut self, event: QueueClientEvent) {
        match event {
            QueueClientEvent::Sent {
                message,
                queue,
                group,
                attempts_max,
            } => {
                debug_assert_eq!(
                    message, self.counts.sent,
                    "messages are numbered without gaps"
                );
                self.counts.sent += 1;
                self.messages.push(SentMessage {
                    queue,
                    group,
                    attempts_max,
                    id: None,
                    deliveries: vec![],
                });
            }
            QueueClientEvent::Accepted { message, id } => {
                if let Some(message) = self.get_mut(message) {
                    message.id.get_or_insert(id);
                }
            }
            QueueClientEvent::Received {
                received,
                connection,
                requested_us,
                visibility_timeout_us,
                at_us,
            } => {
                self.record_delivery(Delivery {
                    received,
                    connection,
                    visibility_timeout_us,
                    requested_us,
                    at_us,
                    extended_us: requested_us,
                    nack_sent_us: None,
                    ack_sent_us: None,
                    acked_us: None,
                });
            }
            QueueClientEvent::ConnectionAlive {
                connection,
                requested_us,
            } => {
                self.open_us.insert(connection, requested_us);
            }
            QueueClientEvent::Extended {
                received,
                requested_us,
            } => {
                self.update(received, |delivery| delivery.extended_us = requested_us);
            }
            QueueClientEvent::NackSent { received, at_us } => {
                self.update(received, |delivery| {
                    _ = delivery.nack_sent_us.get_or_insert(at_us)
                });
            }
            QueueClientEvent::AckSent { received, at_us } => {
                self.update(received, |delivery| {
                    _ = delivery.ack_sent_us.get_or_insert(at_us)
                });
            }
            QueueClientEvent::AckConfirmed { received, at_us } => {
                let is_first = self
                    .get(received.message)
                    .is_some_and(|message| !message.is_finished());
                if is_first {
                    self.counts.finished += 1;
                }
                self.update(received, |delivery| {
                    _ = delivery.acked_us.get_or_insert(at_us)
                });
            }
        }
    }

    fn record_delivery(&mut self, delivery: Delivery) {
        self.counts.received += 1;
        let Some(message) = self.get_mut(delivery.received.message) else {
            return;
        };
        let is_new_dead_letter = delivery.received.is_dead_letter && !message.is_dead_letter();
        message.deliveries.push(delivery);
        if is_new_dead_letter {
            self.counts.dead += 1;
        }
    }

    fn get_mut(&mut self, message: u64) -> Option<&mut SentMessage> {
        self.messages.get_mut(usize::try_from(message).ok()?)
    }

    fn update(&mut self, received: ReceivedMessage, mut update_fn: impl FnMut(&mut Delivery)) {
        let Some(message) = self.get_mut(received.message) else {
            return;
        };
        for delivery in &mut message.deliveries {
            if delivery.received == received {
                update_fn(delivery);
            }
        }
    }
}
