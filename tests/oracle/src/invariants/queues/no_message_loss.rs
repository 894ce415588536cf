//! Checks that no message is lost. When the cluster has recovered from all faults, a worker must have finished each
//! acknowledged message, in its original queue or in the dead-letter queue. Before this check, the test harness gives
//! its workers time to empty all queues.

use crate::invariants::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

pub(super) struct NoMessageLoss;

impl Invariant for NoMessageLoss {
    fn observe(&mut self, event: &Event, history: &EventHistory, violations: &mut Violations) {
        let Event::Converged { .. } = event else {
            return;
        };
        for (number, message) in history.messages.iter() {
            if let Some(id) = message.id
                && !message.is_finished()
            {
                let text = format!(
                    "message {number} of queue {} was acknowledged with id {id}, was received {} times, and was never finished",
                    message.queue,
                    message.deliveries.len()
                );
                violations.add(Rule::NoMessageLoss, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{attempt, dead_letter, messages};
    use crate::invariants::fixtures::expect;
    use crate::{Event, Rule};

    #[test]
    fn a_message_that_is_never_finished_is_lost() {
        let converged = || Event::Converged { at_us: 0 };
        let received = || messages(1).received(attempt(0, 1), 0, 1);
        expect(&[Rule::NoMessageLoss], messages(1).event(converged()));
        expect(
            &[Rule::NoMessageLoss],
            received().ack_sent(attempt(0, 1), 2).event(converged()),
        );
        expect(
            &[],
            received().finished(attempt(0, 1), 2).event(converged()),
        );

        let dead_lettered = received()
            .received(dead_letter(0, 9), 200, 201)
            .finished(dead_letter(0, 9), 202);
        expect(&[], dead_lettered.event(converged()));
    }
}
