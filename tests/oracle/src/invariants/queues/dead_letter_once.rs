//! Checks that a message arrives in the dead-letter queue only once. A second copy is recognized by its different id in
//! that queue. The module `no_message_loss` checks that the message is not lost.

use crate::invariants::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory, QueueClientEvent};

pub(super) struct DeadLetterOnce;

impl Invariant for DeadLetterOnce {
    fn observe(&mut self, event: &Event, history: &EventHistory, violations: &mut Violations) {
        let Event::Queue(QueueClientEvent::Received { received, .. }) = event else {
            return;
        };
        let Some(message) = history.messages.get(received.message) else {
            return;
        };
        let first = message
            .deliveries
            .iter()
            .find(|delivery| delivery.received.is_dead_letter);
        if let Some(first) =
            first.filter(|first| received.is_dead_letter && first.received.id != received.id)
        {
            let text = format!("{received} also arrived with id {}", first.received.id);
            violations.add(Rule::DeadLetterOnce, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{dead_letter, messages};
    use crate::invariants::fixtures::expect;
    use crate::{ReceivedMessage, Rule};

    #[test]
    fn a_second_dead_letter_is_found() {
        let dead_lettered = || messages(1).received(dead_letter(0, 8), 0, 1);
        let second_attempt = ReceivedMessage {
            attempt: 2,
            ..dead_letter(0, 8)
        };
        expect(&[], dead_lettered().received(second_attempt, 200, 201));
        expect(
            &[Rule::DeadLetterOnce],
            dead_lettered().received(dead_letter(0, 9), 200, 201),
        );
    }
}
