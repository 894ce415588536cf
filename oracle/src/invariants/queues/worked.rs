//! Checks that no message is lost. When the cluster has recovered from all faults, a worker must have finished each
//! acknowledged message, in its original queue or in the dead-letter queue. Before this check, the test harness gives
//! its workers time to empty all queues.

use crate::invariants::Invariant;
use crate::violation::{Found, Rule};
use crate::{Event, History};

pub(super) struct Worked;

impl Invariant for Worked {
    fn observe(&mut self, event: &Event, history: &History, found: &mut Found) {
        let Event::Settled { .. } = event else { return };
        for (number, message) in history.messages().iter() {
            if let Some(id) = message.id.filter(|_| !message.is_finished()) {
                let text = format!(
                    "message {number} of queue {} was acknowledged with id {id}, was received {} times, and was never finished",
                    message.queue,
                    message.deliveries.len()
                );
                found.add(Rule::Worked, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::story::{dead, messages, task};
    use crate::invariants::story::expect;
    use crate::{Event, Rule};

    #[test]
    fn a_message_that_is_never_finished_is_lost() {
        let settled = || Event::Settled { at_us: 0 };
        let received = || messages(1).received(task(0, 1), 0, 1);
        expect(&[Rule::Worked], messages(1).tell(settled()));
        expect(&[Rule::Worked], received().finishing(task(0, 1), 2).tell(settled()));
        expect(&[], received().finished(task(0, 1), 2).tell(settled()));
        let died = received().received(dead(0, 9), 200, 201).finished(dead(0, 9), 202);
        expect(&[], died.tell(settled()));
    }
}
