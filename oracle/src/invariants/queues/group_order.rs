//! Checks the order within a message group, a set of messages that must be processed one after another. A message may
//! be handed out only when the group's previous message has left the queue.
//!
//! The messages of a group are ordered by their ids. A message has left the queue once a worker has sent a DONE for it,
//! or once it has been moved to the dead-letter queue. No client sees when that move happens, but it cannot happen
//! while a worker holds the message.

use std::collections::BTreeMap;

use crate::invariants::Invariant;
use crate::messages::{Delivery, Message, Messages};
use crate::violation::{Found, Rule};
use crate::{Event, History};

pub(super) struct GroupOrder;

impl Invariant for GroupOrder {
    fn observe(&mut self, _event: &Event, _history: &History, _found: &mut Found) {}

    fn finish(&mut self, history: &History, found: &mut Found) {
        let messages = history.messages();
        let grouped = messages.iter().filter(|(_, message)| message.group != 0);
        let mut ordered: Vec<_> = grouped.filter(|(_, message)| message.id.is_some()).collect();
        ordered.sort_by_key(|(_, message)| message.id);
        let mut previous = BTreeMap::new();
        for (number, message) in ordered {
            let before = previous.insert((message.queue, message.group), (number, message));
            let first = message.alive().min_by_key(|delivery| delivery.at_us);
            if let Some(((number, before), first)) = before.zip(first)
                && !has_left(messages, before, first)
            {
                let text = format!(
                    "{} was received at {} µs, when message {number} of the same group was still in the queue",
                    first.task, first.at_us
                );
                found.add(Rule::GroupOrder, text);
            }
        }
    }
}

/// Whether `message` can have left its queue before the delivery `next` arrived.
fn has_left(messages: &Messages, message: &Message, next: &Delivery) -> bool {
    let is_done = message.alive().any(|one| one.finishing_us.is_some_and(|us| us <= next.at_us));
    let is_held = message.alive().any(|one| messages.held_until_us(one) > next.at_us);
    let comes_back = message.alive().any(|one| one.asked_us > next.at_us);
    !comes_back && (is_done || (message.is_dead() && !is_held))
}

#[cfg(test)]
mod tests {
    use super::super::story::{dead, messages, task};
    use crate::Rule;
    use crate::invariants::story::expect;

    #[test]
    fn a_message_that_overtakes_its_group_is_found() {
        let (first, second) = (task(0, 1), task(1, 1));
        let held = || messages(2).received(first, 0, 1).open(500);
        expect(&[], held().finishing(first, 10).received(second, 5, 11));
        expect(&[Rule::GroupOrder], held().received(second, 5, 11).finishing(first, 12));
        expect(&[Rule::GroupOrder], messages(2).received(second, 5, 11));
        let again = held().finishing(first, 10).received(second, 5, 11);
        expect(&[Rule::GroupOrder], again.received(task(0, 2), 200, 201));
    }

    #[test]
    fn a_dead_letter_releases_its_group() {
        let died = || messages(2).received(task(0, 1), 0, 1).open(500).received(dead(0, 9), 0, 300);
        expect(&[], died().received(task(1, 1), 5, 110));
        expect(&[Rule::GroupOrder], died().received(task(1, 1), 5, 90));
    }
}
