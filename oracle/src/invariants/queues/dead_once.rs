//! Checks that a message arrives in the dead-letter queue only once. A second copy is recognized by its different id in
//! that queue. The module `worked` checks that the message is not lost.

use crate::invariants::Invariant;
use crate::violation::{Found, Rule};
use crate::{Event, History, QueueEvent};

pub(super) struct DeadOnce;

impl Invariant for DeadOnce {
    fn observe(&mut self, event: &Event, history: &History, found: &mut Found) {
        let Event::Queue(QueueEvent::Received { task, .. }) = event else { return };
        let Some(message) = history.messages().get(task.message) else { return };
        let first = message.deliveries.iter().find(|delivery| delivery.task.is_dead);
        if let Some(first) = first.filter(|first| task.is_dead && first.task.id != task.id) {
            found.add(Rule::DeadOnce, format!("{task} also arrived with id {}", first.task.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::story::{dead, messages};
    use crate::invariants::story::expect;
    use crate::{Rule, Task};

    #[test]
    fn a_second_dead_letter_is_found() {
        let died = || messages(1).received(dead(0, 8), 0, 1);
        expect(&[], died().received(Task { attempt: 2, ..dead(0, 8) }, 200, 201));
        expect(&[Rule::DeadOnce], died().received(dead(0, 9), 200, 201));
    }
}
