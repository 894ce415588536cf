//! Checks that there are no phantom messages. A worker must receive only messages that were sent to its queue. Each
//! message must have the group that it was sent with, and the id that the broker acknowledged to the sender. This also
//! detects a message that is stored twice, because the second copy has another id.

use crate::invariants::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory, QueueClientEvent};

pub(super) struct NoPhantomMessages;

impl Invariant for NoPhantomMessages {
    fn observe(&mut self, event: &Event, history: &EventHistory, violations: &mut Violations) {
        let Event::Queue(QueueClientEvent::Received { received, .. }) = event else {
            return;
        };
        match history.messages.get(received.message) {
            None => violations.add(
                Rule::NoPhantomMessages,
                format!("{received} was never sent"),
            ),
            Some(sent) if (sent.queue, sent.group) != (received.queue, received.group) => {
                let text = format!(
                    "{received} has group {}; it was sent to queue {} with group {}",
                    received.group, sent.queue, sent.group
                );
                violations.add(Rule::NoPhantomMessages, text);
            }
            Some(_) => {}
        }
    }

    // A worker may receive a message before its sender has the acknowledgement, so ids are compared after the run.
    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        for (_, message) in history.messages.iter() {
            let mut candidates = message
                .source_deliveries()
                .map(|delivery| delivery.received);
            if let Some(id) = message.id
                && let Some(received) = candidates.find(|received| received.id != id)
            {
                violations.add(
                    Rule::NoPhantomMessages,
                    format!("{received} was acknowledged with id {id}"),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{attempt, messages};
    use crate::invariants::fixtures::expect;
    use crate::{ReceivedMessage, Rule};

    #[test]
    fn a_phantom_or_altered_message_is_found() {
        let sent = attempt(0, 1);
        expect(&[], messages(1).received(sent, 0, 1));
        let altered = [
            ReceivedMessage { group: 2, ..sent },
            ReceivedMessage { queue: 1, ..sent },
            ReceivedMessage { id: 7, ..sent },
        ];
        for altered in altered.into_iter().chain([attempt(1, 1)]) {
            expect(
                &[Rule::NoPhantomMessages],
                messages(1).received(altered, 0, 1),
            );
        }
    }
}
