//! Checks that no message is invented. A worker must receive only messages that were sent to its queue. Each message
//! must have the group that it was sent with, and the id that the broker acknowledged to the sender. This also detects
//! a message that is stored twice, because the second copy has another id.

use crate::invariants::Invariant;
use crate::violation::{Found, Rule};
use crate::{Event, History, QueueEvent};

pub(super) struct Genuine;

impl Invariant for Genuine {
    fn observe(&mut self, event: &Event, history: &History, found: &mut Found) {
        let Event::Queue(QueueEvent::Received { task, .. }) = event else { return };
        match history.messages().get(task.message) {
            None => found.add(Rule::Genuine, format!("{task} was never sent")),
            Some(sent) if (sent.queue, sent.group) != (task.queue, task.group) => {
                let text = format!(
                    "{task} has group {}; it was sent to queue {} with group {}",
                    task.group, sent.queue, sent.group
                );
                found.add(Rule::Genuine, text);
            }
            Some(_) => {}
        }
    }

    // A worker may receive a message before its sender has the acknowledgement, so ids are compared after the run.
    fn finish(&mut self, history: &History, found: &mut Found) {
        for (_, message) in history.messages().iter() {
            let mut tasks = message.alive().map(|delivery| delivery.task);
            if let Some(id) = message.id
                && let Some(task) = tasks.find(|task| task.id != id)
            {
                found.add(Rule::Genuine, format!("{task} was acknowledged with id {id}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::story::{messages, task};
    use crate::invariants::story::expect;
    use crate::{Rule, Task};

    #[test]
    fn a_message_that_was_not_sent_so_is_found() {
        let sent = task(0, 1);
        expect(&[], messages(1).received(sent, 0, 1));
        let wrong = [Task { group: 2, ..sent }, Task { queue: 1, ..sent }, Task { id: 7, ..sent }];
        for wrong in wrong.into_iter().chain([task(1, 1)]) {
            expect(&[Rule::Genuine], messages(1).received(wrong, 0, 1));
        }
    }
}
