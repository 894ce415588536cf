//! Checks that a finished message is not handed out again.
//!
//! A worker asks for a message with RECEIVE, and finishes it with DONE. Once the broker has confirmed the DONE, no
//! later RECEIVE may get the message. If the DONE was confirmed while its worker held the message, there must be no
//! later attempt at all, and no dead letter. A DONE that arrives after the visibility timeout is confirmed too, but by
//! then the message may have been handed out again or moved to the dead-letter queue.

use crate::invariants::Invariant;
use crate::violation::{Found, Rule};
use crate::{Event, History};

pub(super) struct Finished;

impl Invariant for Finished {
    fn observe(&mut self, _event: &Event, _history: &History, _found: &mut Found) {}

    fn finish(&mut self, history: &History, found: &mut Found) {
        let messages = history.messages();
        for (done, other) in messages.iter().flat_map(|(_, message)| message.pairs()) {
            let Some(finished_us) = done.finished_us else { continue };
            let is_asked_later = other.is_in(done.task) && other.asked_us > finished_us;
            let was_held = finished_us < messages.held_until_us(done);
            if is_asked_later || (was_held && other.follows(done)) {
                let text = format!(
                    "{} was finished at {finished_us} µs, but {} was received at {} µs",
                    done.task, other.task, other.at_us
                );
                found.add(Rule::Finished, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::story::{dead, messages, task};
    use crate::Rule;
    use crate::invariants::story::expect;

    #[test]
    fn a_message_that_comes_back_after_its_done_is_found() {
        let late = || messages(1).received(task(0, 1), 0, 1).finished(task(0, 1), 150).open(150);
        expect(&[], late().received(task(0, 2), 149, 151));
        expect(&[], late().received(dead(0, 9), 200, 201));
        expect(&[Rule::Finished], late().received(task(0, 2), 151, 152));
        let prompt = || messages(1).received(task(0, 1), 0, 1).finished(task(0, 1), 50).open(60);
        expect(&[Rule::Finished], prompt().received(task(0, 2), 40, 200));
        expect(&[Rule::Finished], prompt().received(dead(0, 9), 200, 201));
    }
}
