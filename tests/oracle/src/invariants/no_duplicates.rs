//! Checks that a record is stored only once. With PRODUCE_ONCE, this must hold however often the record is sent. With
//! PRODUCE, it must hold because the record is sent only once. The reply to a retry must give the partition and the
//! offset of the first copy.

use aklight_common::Offset;

use super::Invariant;
use crate::event::RecordId;
use crate::offset_maps::OffsetSet;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

pub(super) struct NoDuplicates;

impl Invariant for NoDuplicates {
    fn observe(&mut self, event: &Event, history: &EventHistory, violations: &mut Violations) {
        let Some((id, partition, offset)) = event.acked() else {
            return;
        };
        let first = history.record(id).and_then(|record| record.acked());
        if let Some(first) = first.filter(|first| *first != (partition, offset)) {
            let text = format!(
                "{id} was acknowledged at offset {} of partition {}, then at offset {offset} of partition {partition}",
                first.1, first.0
            );
            violations.add(Rule::NoDuplicates, text);
        }
    }

    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        // `OffsetSet` serves here as a set of record ids, so each id is wrapped in an `Offset`.
        let mut stored = OffsetSet::default();
        for (partition, records) in history.partitions() {
            for (offset, id) in records.iter().filter(|(_, id)| !id.is_foreign()) {
                if !stored.insert(Offset(id.0)) {
                    let command = match history.record(id) {
                        Some(record) if record.is_idempotent => "sent by PRODUCE_ONCE",
                        _ => "sent once, by PRODUCE",
                    };
                    let first = first_position(history, id);
                    let text = format!(
                        "{id} ({command}) is stored at offset {offset} of partition {partition} and at {first}"
                    );
                    violations.add(Rule::NoDuplicates, text);
                }
            }
        }
    }
}

fn first_position(history: &EventHistory, id: RecordId) -> String {
    history
        .partitions()
        .find_map(|(partition, records)| {
            let (offset, _) = records.iter().find(|(_, record)| *record == id)?;
            Some(format!("offset {offset} of partition {partition}"))
        })
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{HistoryBuilder, expect};
    use crate::Rule;

    #[test]
    fn a_duplicate_record_is_found() {
        expect(
            &[],
            HistoryBuilder::new()
                .sent_once(1)
                .unknown(0)
                .resent(0)
                .acked(0, 0)
                .replicas(&[0]),
        );

        let duplicated = HistoryBuilder::new()
            .sent_once(1)
            .unknown(0)
            .resent(0)
            .acked(0, 1);
        expect(&[Rule::NoDuplicates], duplicated.replicas(&[0, 0]));
        expect(
            &[Rule::NoDuplicates],
            HistoryBuilder::new().sent(1).unknown(0).replicas(&[0, 0]),
        );
    }

    #[test]
    fn a_retry_acknowledged_at_another_offset_is_found() {
        let history = HistoryBuilder::new()
            .sent_once(1)
            .acked(0, 0)
            .sent_once(1)
            .acked(1, 1);
        expect(
            &[Rule::NoDuplicates, Rule::Immutability],
            history.resent(0).acked(0, 1),
        );
    }
}
