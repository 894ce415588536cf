//! Checks the attempt numbers of each message. No number is used twice, a later RECEIVE gets a higher number, and no
//! number is above the queue's limit. A number may be skipped, because the answer to a RECEIVE can be lost.

use crate::invariants::Invariant;
use crate::violation::{Found, Rule};
use crate::{Event, History, QueueEvent};

pub(super) struct Attempts;

impl Invariant for Attempts {
    fn observe(&mut self, event: &Event, history: &History, found: &mut Found) {
        let Event::Queue(QueueEvent::Received { task, asked_us, .. }) = event else { return };
        let Some(message) = history.messages().get(task.message) else { return };
        if !task.is_dead && task.attempt > message.attempts_max {
            let text = format!("{task} is above the limit of {} attempts", message.attempts_max);
            found.add(Rule::Attempts, text);
        }
        for earlier in message.deliveries.iter().filter(|earlier| earlier.is_in(*task)) {
            if earlier.task.attempt == task.attempt {
                found.add(Rule::Attempts, format!("{task} was received twice"));
            } else if earlier.task.attempt > task.attempt && earlier.at_us < *asked_us {
                let text = format!("{task} was handed out after attempt {}", earlier.task.attempt);
                found.add(Rule::Attempts, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::story::{ATTEMPTS_MAX, messages, task};
    use crate::Rule;
    use crate::invariants::story::expect;

    #[test]
    fn an_attempt_that_does_not_rise_is_found() {
        let second = || messages(1).received(task(0, 2), 200, 201);
        expect(&[], second().received(task(0, ATTEMPTS_MAX), 400, 401));
        expect(&[], second().received(task(0, 1), 0, 401));
        expect(&[Rule::Attempts], second().received(task(0, 1), 400, 401));
        expect(&[Rule::Attempts], second().received(task(0, 2), 0, 401));
        expect(&[Rule::Attempts], second().received(task(0, ATTEMPTS_MAX + 1), 400, 401));
    }
}
