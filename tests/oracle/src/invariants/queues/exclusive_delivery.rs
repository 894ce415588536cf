//! Checks that a message is not delivered, or dead-lettered, while it is in flight.
//!
//! A message is in flight until its visibility timeout passes, until the worker sends a RETURN, or until the connection
//! that received the message ends. The timeout starts no earlier than the worker's RECEIVE or its last confirmed HOLD.

use crate::EventHistory;
use crate::invariants::Invariant;
use crate::violation::{Rule, Violations};

pub(super) struct ExclusiveDelivery;

impl Invariant for ExclusiveDelivery {
    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        let messages = &history.messages;
        for (first, next) in messages.iter().flat_map(|(_, message)| message.pairs()) {
            let in_flight_us = messages.in_flight_until_us(first);
            if next.follows(first) && next.at_us < in_flight_us {
                let text = format!(
                    "{} was in flight until {in_flight_us} µs, but {} was received at {} µs",
                    first.received, next.received, next.at_us
                );
                violations.add(Rule::ExclusiveDelivery, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{attempt, dead_letter, messages};
    use crate::Rule;
    use crate::invariants::fixtures::expect;

    #[test]
    fn a_redelivery_before_the_visibility_timeout_is_found() {
        let in_flight = || messages(1).received(attempt(0, 1), 0, 30).alive_at(500);
        expect(&[], in_flight().received(attempt(0, 2), 40, 100));
        expect(
            &[Rule::ExclusiveDelivery],
            in_flight().received(attempt(0, 2), 40, 98),
        );
        expect(
            &[Rule::ExclusiveDelivery],
            in_flight().received(dead_letter(0, 9), 40, 98),
        );

        let extended = || in_flight().extended(attempt(0, 1), 80);
        expect(
            &[Rule::ExclusiveDelivery],
            extended().received(attempt(0, 2), 40, 170),
        );
        expect(&[], extended().received(attempt(0, 2), 40, 180));
    }

    #[test]
    fn a_return_and_the_end_of_the_connection_release_a_message() {
        let twice = || {
            messages(1)
                .received(attempt(0, 1), 0, 1)
                .received(attempt(0, 2), 40, 50)
        };
        expect(&[], twice().alive_at(49));
        expect(&[Rule::ExclusiveDelivery], twice().alive_at(51));
        expect(&[], twice().alive_at(500).nack_sent(attempt(0, 1), 49));
        expect(
            &[Rule::ExclusiveDelivery],
            twice().alive_at(500).nack_sent(attempt(0, 1), 51),
        );
    }
}
