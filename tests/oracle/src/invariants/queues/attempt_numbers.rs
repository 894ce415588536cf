//! Checks the attempt numbers of each message. No number is used twice, a later RECEIVE gets a higher number, and no
//! number is above the queue's limit. A number may be skipped, because the response to a RECEIVE can be lost.

use crate::invariants::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory, QueueClientEvent};

pub(super) struct AttemptNumbers;

impl Invariant for AttemptNumbers {
    fn observe(&mut self, event: &Event, history: &EventHistory, violations: &mut Violations) {
        let Event::Queue(QueueClientEvent::Received { task, requested_us, .. }) = event else {
            return;
        };
        let Some(message) = history.messages.get(task.message) else { return };
        if !task.is_dead && task.attempt > message.attempts_max {
            let text = format!("{task} is above the limit of {} attempts", message.attempts_max);
            violations.add(Rule::AttemptNumbers, text);
        }
        for earlier in message.deliveries.iter().filter(|earlier| earlier.is_same_message(*task)) {
            if earlier.task.attempt == task.attempt {
                violations.add(Rule::AttemptNumbers, format!("{task} was received twice"));
            } else if earlier.task.attempt > task.attempt && earlier.at_us < *requested_us {
                let text = format!("{task} was delivered after attempt {}", earlier.task.attempt);
                violations.add(Rule::AttemptNumbers, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{ATTEMPTS_MAX, messages, task};
    use crate::Rule;
    use crate::invariants::fixtures::expect;

    #[test]
    fn an_attempt_that_does_not_rise_is_found() {
        let second = || messages(1).received(task(0, 2), 200, 201);
        expect(&[], second().received(task(0, ATTEMPTS_MAX), 400, 401));
        expect(&[], second().received(task(0, 1), 0, 401));
        expect(&[Rule::AttemptNumbers], second().received(task(0, 1), 400, 401));
        expect(&[Rule::AttemptNumbers], second().received(task(0, 2), 0, 401));
        expect(&[Rule::AttemptNumbers], second().received(task(0, ATTEMPTS_MAX + 1), 400, 401));
    }
}
