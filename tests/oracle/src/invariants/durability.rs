//! Checks that acknowledged records are durable. At the end of the run, each replica must hold every acknowledged
//! record that retention has not deleted, at the offset given in the acknowledgement.

use super::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

pub(super) struct Durability;

impl Invariant for Durability {
    fn observe(&mut self, event: &Event, history: &EventHistory, violations: &mut Violations) {
        let Event::Stored { broker, observed } = event else {
            return;
        };
        let Some(previous) = history.record_at(observed.partition, observed.offset) else {
            return;
        };
        if previous != observed.record
            && history.is_acked_at(previous, observed.partition, observed.offset)
        {
            let text = format!(
                "{previous} was acknowledged at offset {} of partition {}, but broker {broker} holds {} there",
                observed.offset, observed.partition, observed.record
            );
            violations.add(Rule::Durability, text);
        }
    }

    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        for (id, record) in history.records() {
            let Some((partition, offset)) = record.acked() else {
                continue;
            };
            if let Some(end) = history.end(partition)
                && offset >= end
            {
                let text = format!(
                    "{id} was acknowledged at offset {offset} of partition {partition}, but a replica ends at {end}"
                );
                violations.add(Rule::Durability, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{HistoryBuilder, expect};
    use crate::Rule;

    #[test]
    fn an_acknowledged_record_that_no_replica_holds_is_lost() {
        let lost = || {
            HistoryBuilder::new()
                .sent(1)
                .acked(0, 0)
                .sent(1)
                .acked(1, 1)
        };
        expect(&[Rule::Durability], lost().replicas(&[0]));
        expect(
            &[Rule::Durability],
            lost()
                .replica(1, &[0, 1])
                .replica(2, &[0])
                .equal_ends(false),
        );
        expect(&[], lost().replicas(&[0, 1]));
    }

    #[test]
    fn an_acknowledged_record_that_was_overwritten_is_lost() {
        expect(
            &[Rule::Durability],
            HistoryBuilder::new()
                .sent(1)
                .acked(0, 0)
                .sent(1)
                .unknown(1)
                .replicas(&[1]),
        );
    }
}
