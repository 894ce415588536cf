//! Checks that a finished message is not delivered again.
//!
//! A worker requests a message with RECEIVE, and finishes it with DONE. Once the broker has confirmed the DONE, no
//! later RECEIVE may get the message. If the DONE was confirmed while the message was in flight, there must be no
//! later attempt at all, and no dead letter. A DONE that arrives after the visibility timeout is confirmed too, but by
//! then the message may have been delivered again or moved to the dead-letter queue.

use crate::EventHistory;
use crate::invariants::Invariant;
use crate::violation::{Rule, Violations};

pub(super) struct NoRedelivery;

impl Invariant for NoRedelivery {
    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        let messages = &history.messages;
        for (done, other) in messages.iter().flat_map(|(_, message)| message.pairs()) {
            let Some(finished_us) = done.acked_us else {
                continue;
            };
            let is_requested_later =
                other.is_same_message(done.received) && other.requested_us > finished_us;
            let was_in_flight = finished_us < messages.in_flight_until_us(done);
            if is_requested_later || (was_in_flight && other.follows(done)) {
                let text = format!(
                    "{} was finished at {finished_us} µs, but {} was received at {} µs",
                    done.received, other.received, other.at_us
                );
                violations.add(Rule::NoRedelivery, text);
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
    fn a_redelivery_after_done_is_found() {
        let late = || {
            messages(1)
                .received(attempt(0, 1), 0, 1)
                .finished(attempt(0, 1), 150)
                .alive_at(150)
        };
        expect(&[], late().received(attempt(0, 2), 149, 151));
        expect(&[], late().received(dead_letter(0, 9), 200, 201));
        expect(
            &[Rule::NoRedelivery],
            late().received(attempt(0, 2), 151, 152),
        );

        let prompt = || {
            messages(1)
                .received(attempt(0, 1), 0, 1)
                .finished(attempt(0, 1), 50)
                .alive_at(60)
        };
        expect(
            &[Rule::NoRedelivery],
            prompt().received(attempt(0, 2), 40, 200),
        );
        expect(
            &[Rule::NoRedelivery],
            prompt().received(dead_letter(0, 9), 200, 201),
        );
    }
}
