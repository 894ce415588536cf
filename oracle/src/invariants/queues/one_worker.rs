//! Checks that a message is not handed out, or made a dead letter, while a worker holds it.
//!
//! A worker holds a message until its visibility timeout passes, until it sends a RETURN, or until the connection that
//! received the message ends. The timeout starts no earlier than the worker's RECEIVE or its last confirmed HOLD.

use crate::invariants::Invariant;
use crate::violation::{Found, Rule};
use crate::{Event, History};

pub(super) struct OneWorker;

impl Invariant for OneWorker {
    fn observe(&mut self, _event: &Event, _history: &History, _found: &mut Found) {}

    fn finish(&mut self, history: &History, found: &mut Found) {
        let messages = history.messages();
        for (first, next) in messages.iter().flat_map(|(_, message)| message.pairs()) {
            let held_us = messages.held_until_us(first);
            if next.follows(first) && next.at_us < held_us {
                let text = format!(
                    "{} was held until {held_us} µs, but {} was received at {} µs",
                    first.task, next.task, next.at_us
                );
                found.add(Rule::OneWorker, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::story::{dead, messages, task};
    use crate::Rule;
    use crate::invariants::story::expect;

    #[test]
    fn a_message_that_is_handed_out_before_its_timeout_is_found() {
        let held = || messages(1).received(task(0, 1), 0, 30).open(500);
        expect(&[], held().received(task(0, 2), 40, 100));
        expect(&[Rule::OneWorker], held().received(task(0, 2), 40, 98));
        expect(&[Rule::OneWorker], held().received(dead(0, 9), 40, 98));
        expect(&[Rule::OneWorker], held().extended(task(0, 1), 80).received(task(0, 2), 40, 170));
        expect(&[], held().extended(task(0, 1), 80).received(task(0, 2), 40, 180));
    }

    #[test]
    fn a_return_and_the_end_of_the_connection_release_a_message() {
        let twice = || messages(1).received(task(0, 1), 0, 1).received(task(0, 2), 40, 50);
        expect(&[], twice().open(49));
        expect(&[Rule::OneWorker], twice().open(51));
        expect(&[], twice().open(500).returning(task(0, 1), 49));
        expect(&[Rule::OneWorker], twice().open(500).returning(task(0, 1), 51));
    }
}
