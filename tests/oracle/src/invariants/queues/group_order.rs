//! Checks the order within a message group. A message may be delivered only when the group's previous message has left
//! the queue.
//!
//! The messages of a group are ordered by their ids. A message has left the queue once a worker has sent a DONE for it,
//! or once it has been moved to the dead-letter queue. No client sees when that move happens, but it cannot happen
//! while the message is in flight.

use std::collections::BTreeMap;

use crate::EventHistory;
use crate::invariants::Invariant;
use crate::messages::{Delivery, MessageHistory, SentMessage};
use crate::violation::{Rule, Violations};

pub(super) struct GroupOrder;

impl Invariant for GroupOrder {
    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        let messages = &history.messages;
        let grouped = messages.iter().filter(|(_, message)| message.group != 0);
        let mut ordered: Vec<_> = grouped
            .filter(|(_, message)| message.id.is_some())
            .collect();
        ordered.sort_by_key(|(_, message)| message.id);

        let mut previous = BTreeMap::new();
        for (number, message) in ordered {
            let before = previous.insert((message.queue, message.group), (number, message));
            let first = message
                .source_deliveries()
                .min_by_key(|delivery| delivery.at_us);
            if let Some((number, before)) = before
                && let Some(first) = first
                && !has_left(messages, before, first)
            {
                let text = format!(
                    "{} was received at {} µs, when message {number} of the same group was still in the queue",
                    first.received, first.at_us
                );
                violations.add(Rule::GroupOrder, text);
            }
        }
    }
}

/// Whether `message` can have left its queue before the delivery `next` arrived.
fn has_left(messages: &MessageHistory, message: &SentMessage, next: &Delivery) -> bool {
    let is_done = message
        .source_deliveries()
        .any(|delivery| delivery.ack_sent_us.is_some_and(|us| us <= next.at_us));
    let is_in_flight = message
        .source_deliveries()
        .any(|delivery| messages.in_flight_until_us(delivery) > next.at_us);
    let is_redelivered = message
        .source_deliveries()
        .any(|delivery| delivery.requested_us > next.at_us);
    !is_redelivered && (is_done || (message.is_dead_letter() && !is_in_flight))
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{attempt, dead_letter, messages};
    use crate::Rule;
    use crate::invariants::fixtures::expect;

    #[test]
    fn a_message_that_overtakes_its_group_is_found() {
        let first = attempt(0, 1);
        let second = attempt(1, 1);
        let in_flight = || messages(2).received(first, 0, 1).alive_at(500);
        expect(&[], in_flight().ack_sent(first, 10).received(second, 5, 11));
        expect(
            &[Rule::GroupOrder],
            in_flight().received(second, 5, 11).ack_sent(first, 12),
        );
        expect(&[Rule::GroupOrder], messages(2).received(second, 5, 11));
        let again = in_flight().ack_sent(first, 10).received(second, 5, 11);
        expect(&[Rule::GroupOrder], again.received(attempt(0, 2), 200, 201));
    }

    #[test]
    fn a_dead_letter_releases_its_group() {
        let dead_lettered = || {
            messages(2)
                .received(attempt(0, 1), 0, 1)
                .alive_at(500)
                .received(dead_letter(0, 9), 0, 300)
        };
        expect(&[], dead_lettered().received(attempt(1, 1), 5, 110));
        expect(
            &[Rule::GroupOrder],
            dead_lettered().received(attempt(1, 1), 5, 90),
        );
    }
}
