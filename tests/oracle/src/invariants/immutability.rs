//! Checks that committed records never change. Every read of an offset, from any broker and at any time, must return
//! the record that was first observed at this offset, or that was acknowledged with this offset.

use super::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

pub(super) struct Immutability;

impl Invariant for Immutability {
    fn observe(&mut self, event: &Event, history: &EventHistory, violations: &mut Violations) {
        let observed = event
            .observed()
            .map(|observed| (observed.record, observed.partition, observed.offset));
        let Some((record, partition, offset)) = event.acked().or(observed) else {
            return;
        };
        let Some(previous) = history
            .record_at(partition, offset)
            .filter(|previous| *previous != record)
        else {
            return;
        };

        // If a replica holds another record in place of an acknowledged one, nothing is reported here. The module
        // `durability` already reports the acknowledged record as lost.
        if matches!(event, Event::Stored { .. }) && history.is_acked_at(previous, partition, offset)
        {
            return;
        }

        let observer = match event {
            Event::ProduceCompleted { .. } => "a producer got an ACK for".to_owned(),
            Event::Delivered { consumer, .. } => format!("consumer {consumer} was sent"),
            Event::Stored { broker, .. } => format!("broker {broker} holds"),
            _ => "a reader was sent".to_owned(),
        };
        let text = format!(
            "offset {offset} of partition {partition} was {previous}, but later {observer} {record} there"
        );
        violations.add(Rule::Immutability, text);
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{HistoryBuilder, expect};
    use crate::Rule;

    #[test]
    fn an_offset_that_holds_two_records_is_found() {
        let history = || HistoryBuilder::new().sent(1).unknown(0).sent(1).unknown(1);
        expect(&[], history().read(0, 0).read(0, 0).replicas(&[0]));
        expect(&[Rule::Immutability], history().read(0, 0).read(0, 1));
        expect(&[Rule::Immutability], history().read(0, 0).replicas(&[1]));
        expect(
            &[Rule::Immutability],
            history().replica(1, &[0]).replica(2, &[1]),
        );
    }

    #[test]
    fn an_acknowledgement_for_an_occupied_offset_is_found() {
        expect(
            &[Rule::Immutability],
            HistoryBuilder::new()
                .sent(1)
                .acked(0, 0)
                .sent(1)
                .acked(1, 0),
        );
    }
}
