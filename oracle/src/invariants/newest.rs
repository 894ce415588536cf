//! Checks the replies to requests for the newest records. For each topic, the record in the reply must be at least as
//! new as every record that was acknowledged, or shown to any client, before the request.
//!
//! Records are compared by their offsets, within one topic and partition only. Clients do not see when a record reached
//! the broker, so they cannot tell which of two records in different partitions is newer.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};

use super::Invariant;
use crate::event::Outcome;
use crate::violation::{Found, Rule};
use crate::{Event, History, Seen};

/// The maximum number of open requests that are remembered. It is limited because some requests are never answered.
const QUESTIONS_MAX: usize = 1024;

/// For each topic and partition, the highest offset that a broker has acknowledged or sent to any client.
type Highest = BTreeMap<(u16, PartitionId), Offset>;

#[derive(Default)]
pub(super) struct Newest {
    known: Highest,
    /// For each open request for the newest records: the highest offsets that were known when the client sent it.
    questions: BTreeMap<u64, Highest>,
}

impl Newest {
    fn know(&mut self, topic: u16, partition: PartitionId, offset: Offset) {
        let highest = self.known.entry((topic, partition)).or_insert(offset);
        *highest = (*highest).max(offset);
    }

    fn answered(&self, question: u64, newest: &[Seen], found: &mut Found) {
        for ((topic, partition), known) in self.questions.get(&question).into_iter().flatten() {
            let shown = newest.iter().find(|seen| seen.topic == *topic);
            let shown = match shown {
                None => "none".to_owned(),
                Some(seen) if seen.partition == *partition && seen.offset < *known => {
                    format!("offset {}", seen.offset)
                }
                Some(_) => continue,
            };
            let text = format!(
                "a broker reported {shown} as the newest record of topic {topic}, although offset {known} of partition {partition} was known before the request"
            );
            found.add(Rule::Newest, text);
        }
    }
}

impl Invariant for Newest {
    fn observe(&mut self, event: &Event, history: &History, found: &mut Found) {
        match event {
            Event::Answered { record, outcome: Outcome::Acked(partition, offset), .. } => {
                if let Some(sent) = history.record(*record) {
                    self.know(sent.topic, *partition, *offset);
                }
            }
            Event::Read(seen) | Event::Delivered { seen, .. } => {
                self.know(seen.topic, seen.partition, seen.offset);
            }
            Event::EndsAsked { question } => {
                if self.questions.len() >= QUESTIONS_MAX {
                    self.questions.pop_first();
                }
                self.questions.insert(*question, self.known.clone());
            }
            Event::NewestSeen { question, newest } => self.answered(*question, newest, found),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::story::{Story, expect, seen};
    use crate::{Event, Rule};

    #[test]
    fn a_newest_record_that_is_older_than_a_known_one_is_found() {
        let asked = Event::EndsAsked { question: 9 };
        let newest = |newest: &[(u64, u64)]| Event::NewestSeen {
            question: 9,
            newest: newest.iter().map(|(offset, record)| seen(*offset, *record)).collect(),
        };
        let acked = || Story::new().sent(1).acked(0, 0).sent(2).acked(1, 1).tell(asked.clone());
        expect(&[], acked().tell(newest(&[(1, 1)])));
        expect(&[Rule::Newest], acked().tell(newest(&[(0, 0)])));
        expect(&[Rule::Newest], acked().tell(newest(&[])));
        let shown = || Story::new().sent(1).unknown(0).read(0, 0).tell(asked.clone());
        expect(&[], shown().tell(newest(&[(0, 0)])));
        expect(&[Rule::Newest], shown().tell(newest(&[])));
        let after = Story::new().tell(asked.clone()).sent(1).acked(0, 0);
        expect(&[], after.tell(newest(&[])));
    }
}
