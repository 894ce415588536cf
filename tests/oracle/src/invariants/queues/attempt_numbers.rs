//! Checks the attempt numbers of each message. No number is used twice, a later RECEIVE gets a higher number, and no
//! number is above the queue's limit. A number may be skipped, because the response to a RECEIVE can be lost.

use crate::invariants::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory, QueueClientEvent};

pub(super) struct AttemptNumbers;

impl Invariant for AttemptNumbers {
    fn observe(&mut self, event: &Event, history: &EventHistory, violations: &mut Violations) {
        let Event::Queue(QueueClientEvent::Received {
            received,
            requested_us,
            ..
        }) = event
        else {
            return;
        };
        let Some(message) = history.messages.get(received.message) else {
            return;
        };

        if !received.is_dead_letter && received.attempt > message.attempts_max {
            let text = format!(
                "{received} is above the limit of {} attempts",
                message.attempts_max
            );
            violations.add(Rule::AttemptNumbers, text);
        }

        for earlier in message
            .deliveries
            .iter()
            .filter(|earlier| earlier.is_same_message(*received))
        {
            if earlier.received.attempt == received.attempt {
                violations.add(
                    Rule::AttemptNumbers,
                    format!("{received} was received twice"),
                );
            } else if earlier.received.attempt > received.attempt && earlier.at_us < *requested_us {
                let text = format!(
                    "{received} was delivered after attempt {}",
                    earlier.received.attempt
                );
                violations.add(Rule::AttemptNumbers, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{ATTEMPTS_MAX, attempt, messages};
    use crate::Rule;
    use crate::invariants::fixtures::expect;

    #[test]
    fn a_non_increasing_attempt_number_is_found() {
        let second = || messages(1).received(attempt(0, 2), 200, 201);
        expect(&[], second().received(attempt(0, ATTEMPTS_MAX), 400, 401));
        expect(&[], second().received(attempt(0, 1), 0, 401));
        expect(
            &[Rule::AttemptNumbers],
            second().received(attempt(0, 1), 400, 401),
        );
        expect(
            &[Rule::AttemptNumbers],
            second().received(attempt(0, 2), 0, 401),
        );
        expect(
            &[Rule::AttemptNumbers],
            second().received(attempt(0, ATTEMPTS_MAX + 1), 400, 401),
        );
    }
}
