//! Checks the high watermarks that brokers report. The high watermark of a partition is the offset after the last
//! record that readers may see.
//!
//! The high watermark that a broker reports must not decrease, unless the broker is restarted. It must not exceed the
//! final end offset of any replica. A high watermark that is reported in answer to a request must cover all records
//! that were acknowledged or shown to any client before that request.

use std::collections::BTreeMap;

use aklight_common::{BrokerId, Offset, PartitionId};

use super::Invariant;
use crate::event::Outcome;
use crate::violation::{Found, Rule};
use crate::{Event, History};

/// The maximum number of open requests that are remembered. It is limited because some requests are never answered.
const QUESTIONS_MAX: usize = 1024;

type ByPartition = BTreeMap<PartitionId, Offset>;

#[derive(Default)]
pub(super) struct Ends {
    /// The end offset that each broker last reported for each partition. The `u32` in the key counts the broker's
    /// starts, because the offset may decrease after a restart.
    last: BTreeMap<(BrokerId, u32, PartitionId), Offset>,
    /// The highest end offset that was ever reported for each partition.
    highest: ByPartition,
    /// For each partition, the offset after the newest record that a broker has acknowledged or sent to any client.
    known: ByPartition,
    /// For each request, the end offsets that clients already knew when it was sent. The broker's answer must not
    /// report lower ones.
    questions: BTreeMap<u64, ByPartition>,
}

impl Ends {
    fn answered(&self, question: u64, partition: PartitionId, end: Offset, found: &mut Found) {
        let floor = self.questions.get(&question).and_then(|floors| floors.get(&partition));
        if let Some(floor) = floor.filter(|floor| end < **floor) {
            let text = format!(
                "a broker reported that partition {partition} ends at {end}, although records up to {floor} were acknowledged or shown before the request"
            );
            found.add(Rule::Ends, text);
        }
    }
}

impl Ends {
    fn know(&mut self, partition: PartitionId, offset: Offset) {
        let end = self.known.entry(partition).or_default();
        *end = (*end).max(offset.next());
    }
}

impl Invariant for Ends {
    fn observe(&mut self, event: &Event, _history: &History, found: &mut Found) {
        match event {
            Event::Answered { outcome: Outcome::Acked(partition, offset), .. } => {
                self.know(*partition, *offset);
            }
            Event::Read(seen) | Event::Delivered { seen, .. } => {
                self.know(seen.partition, seen.offset);
            }
            Event::EndsAsked { question } => {
                if self.questions.len() >= QUESTIONS_MAX {
                    self.questions.pop_first();
                }
                self.questions.insert(*question, self.known.clone());
            }
            Event::EndSeen { broker, life, partition, end, question } => {
                let last = self.last.entry((*broker, *life, *partition)).or_insert(*end);
                if end < last {
                    let text = format!(
                        "broker {broker} reported that partition {partition} ends at {last}, and later at {end}"
                    );
                    found.add(Rule::Ends, text);
                }
                *last = *end;
                let highest = self.highest.entry(*partition).or_insert(*end);
                *highest = (*highest).max(*end);
                if let Some(question) = question {
                    self.answered(*question, *partition, *end, found);
                }
            }
            _ => {}
        }
    }

    fn finish(&mut self, history: &History, found: &mut Found) {
        for (partition, highest) in &self.highest {
            if let Some(end) = history.end(*partition).filter(|end| end < highest) {
                let text = format!(
                    "a broker reported that partition {partition} ends at {highest}, but a replica ends at {end}"
                );
                found.add(Rule::Ends, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::story::{Story, expect};
    use crate::{Event, Rule};
    use aklight_common::{BrokerId, Offset, PartitionId};

    fn end(life: u32, end: u64, question: Option<u64>) -> Event {
        let (broker, partition) = (BrokerId(1), PartitionId(0));
        Event::EndSeen { broker, life, partition, end: Offset(end), question }
    }

    #[test]
    fn an_end_that_goes_back_is_found() {
        expect(&[], Story::new().tell(end(1, 5, None)).tell(end(1, 5, None)).tell(end(2, 3, None)));
        expect(&[Rule::Ends], Story::new().tell(end(1, 5, None)).tell(end(1, 4, None)));
    }

    #[test]
    fn an_end_above_what_is_there_is_found() {
        let story = || Story::new().sent(1).acked(0, 0);
        expect(&[], story().tell(end(1, 1, None)).copies(&[0]));
        expect(&[Rule::Ends], story().tell(end(1, 2, None)).copies(&[0]));
    }

    #[test]
    fn an_end_below_what_was_known_before_the_question_is_found() {
        let asked = Event::EndsAsked { question: 9 };
        let before = || Story::new().sent(1).acked(0, 0).tell(asked.clone());
        expect(&[], before().tell(end(1, 1, Some(9))));
        expect(&[Rule::Ends], before().tell(end(1, 0, Some(9))));
        let shown = || Story::new().sent(1).unknown(0).read(0, 0).tell(asked.clone());
        expect(&[], shown().tell(end(1, 1, Some(9))));
        expect(&[Rule::Ends], shown().tell(end(1, 0, Some(9))));
        let after = Story::new().tell(asked.clone()).sent(1).acked(0, 0);
        expect(&[], after.tell(end(1, 0, Some(9))));
    }
}
