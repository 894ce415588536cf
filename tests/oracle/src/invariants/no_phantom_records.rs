//! Checks that a refused record is not stored. Also checks that every stored record was really sent, and
//! still has the key and the topic with which it was sent.

use super::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

pub(super) struct NoPhantomRecords;

impl Invariant for NoPhantomRecords {
    fn observe(&mut self, event: &Event, history: &EventHistory, violations: &mut Violations) {
        let Some(observed) = event
            .observed()
            .filter(|observed| !observed.record.is_foreign())
        else {
            return;
        };
        let position = format_args!(
            "offset {} of partition {}",
            observed.offset, observed.partition
        );
        match history.record(observed.record) {
            None => {
                let text = format!("{} at {position} was never sent", observed.record);
                violations.add(Rule::NoPhantomRecords, text);
            }
            Some(sent) if (sent.key, sent.topic) != (observed.key, observed.topic) => {
                let text = format!(
                    "{} at {position} has key {} and topic {}; it was sent with key {} and topic {}",
                    observed.record, observed.key, observed.topic, sent.key, sent.topic
                );
                violations.add(Rule::NoPhantomRecords, text);
            }
            Some(_) => {}
        }
    }

    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        for (partition, records) in history.partitions() {
            for (offset, id) in records.iter() {
                if history
                    .record(id)
                    .is_some_and(|sent| sent.refused && !sent.resent)
                {
                    let text = format!(
                        "{id} was refused but is stored at offset {offset} of partition {partition}"
                    );
                    violations.add(Rule::NoPhantomRecords, text);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{HistoryBuilder, expect, observed};
    use crate::{Event, ObservedRecord, Rule};

    #[test]
    fn a_refused_record_that_is_stored_is_found() {
        expect(
            &[],
            HistoryBuilder::new()
                .sent(1)
                .refused(0)
                .sent(1)
                .acked(1, 0)
                .replicas(&[1]),
        );
        expect(
            &[Rule::NoPhantomRecords],
            HistoryBuilder::new().sent(1).refused(0).replicas(&[0]),
        );
        expect(
            &[],
            HistoryBuilder::new()
                .sent_once(1)
                .refused(0)
                .resent(0)
                .unknown(0)
                .replicas(&[0]),
        );
    }

    #[test]
    fn a_record_that_was_never_sent_is_found() {
        expect(
            &[Rule::NoPhantomRecords],
            HistoryBuilder::new().sent(1).unknown(0).replicas(&[3]),
        );
        let other_key = ObservedRecord {
            key: 2,
            ..observed(0, 0)
        };
        let read = |observed| {
            HistoryBuilder::new()
                .sent(1)
                .unknown(0)
                .event(Event::Read(observed))
        };
        expect(
            &[],
            read(ObservedRecord {
                key: 1,
                ..observed(0, 0)
            }),
        );
        expect(&[Rule::NoPhantomRecords], read(other_key));
    }
}
