//! The queue of alert events: records of alert states and deliveries that the broker has yet to store.
//!
//! Invariant: the sequence numbers are consecutive, because the task that sends the events accepts no gap.

use std::collections::VecDeque;

use tokio::sync::mpsc;
use tracing::warn;

use crate::alerts::state::ALERT_EVENTS_MAX;
use crate::alerts::{AlertEvent, ConsumerState};

/// The alert events that wait for the broker, in the order of their sequence numbers.
pub(in crate::engine) struct AlertEventQueue {
    events: VecDeque<AlertEvent>,
    next_sequence: u64,
    /// The queue of the task that sends the events to the broker.
    publisher: mpsc::Sender<AlertEvent>,
    /// The sequence number of the last event that was passed to `publisher`.
    dispatched_sequence: u64,
    is_full: bool,
}

impl AlertEventQueue {
    pub(super) fn new(publisher: mpsc::Sender<AlertEvent>, state: &mut ConsumerState) -> Self {
        let events = std::mem::take(&mut state.alert_events);
        Self {
            dispatched_sequence: events.front().map_or(0, |first| first.sequence - 1),
            is_full: events.len() >= ALERT_EVENTS_MAX,
            next_sequence: state.next_sequence,
            events,
            publisher,
        }
    }

    pub(super) fn save(&self, state: &mut ConsumerState) {
        state.alert_events.clone_from(&self.events);
        state.next_sequence = self.next_sequence;
    }

    pub(super) fn push(&mut self, topic: String, payload: String) {
        let sequence = self.next_sequence;
        self.events.push_back(AlertEvent {
            sequence,
            topic,
            payload,
        });
        self.next_sequence += 1;

        let waiting = self.events.len();
        if waiting >= ALERT_EVENTS_MAX && !std::mem::replace(&mut self.is_full, true) {
            warn!(
                waiting,
                "alerting paused until a broker has stored half of the pending alert records: does a broker accept records?"
            );
        }
    }

    /// Returns how many events that can wait may be added. They leave most of the queue to those that cannot.
    pub(super) fn spare_capacity(&self) -> usize {
        (ALERT_EVENTS_MAX / 4).saturating_sub(self.events.len())
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut AlertEvent> {
        self.events.iter_mut()
    }

    /// Passes each event to the sender task once.
    pub(super) fn dispatch(&mut self) {
        let dispatched = self.dispatched_sequence;
        for event in self
            .events
            .iter()
            .filter(|event| event.sequence > dispatched)
        {
            // If the task's queue is full, this event and all later ones wait, because their order must be kept.
            if self.publisher.try_send(event.clone()).is_err() {
                break;
            }
            self.dispatched_sequence = event.sequence;
        }
    }

    /// Removes the events up to `sequence`, which the broker has acknowledged.
    pub fn on_published(&mut self, sequence: u64) {
        while self
            .events
            .front()
            .is_some_and(|first| first.sequence <= sequence)
        {
            self.events.pop_front();
        }
        if self.events.len() <= ALERT_EVENTS_MAX / 2 {
            self.is_full = false;
        }
    }

    /// Returns the sequence number of the first event that the broker has not stored, which may be a future one.
    pub fn first_sequence(&self) -> u64 {
        self.events
            .front()
            .map_or(self.next_sequence, |first| first.sequence)
    }

    /// Returns the sequence number that the next event gets.
    pub fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns whether the queue has reached [`ALERT_EVENTS_MAX`] and has not shrunk to half of that since.
    pub fn is_full(&self) -> bool {
        self.is_full
    }
}
