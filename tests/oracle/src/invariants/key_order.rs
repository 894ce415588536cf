//! Checks that records of one connection with the same key keep their order, and that a key stays in one partition.
//!
//! The order is not checked for a record that was sent more than once. If its first attempt was lost,
//! the record may be stored after records that were sent between the two attempts.

use std::collections::HashMap;

use aklight_common::PartitionId;

use super::Invariant;
use crate::EventHistory;
use crate::event::RecordId;
use crate::violation::{Rule, Violations};

pub(super) struct KeyOrder;

impl Invariant for KeyOrder {
    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        let mut key_partitions: HashMap<u32, PartitionId> = HashMap::new();
        for (partition, records) in history.partitions() {
            let mut last: HashMap<(u32, u32), RecordId> = HashMap::new();
            for (offset, id) in records.iter() {
                let Some(record) = history.record(id).filter(|record| record.key != 0) else {
                    continue;
                };
                let key_partition = *key_partitions.entry(record.key).or_insert(partition);
                if key_partition != partition {
                    let text = format!(
                        "key {} belongs to partition {key_partition}, but {id} with that key is stored at offset {offset} of partition {partition}",
                        record.key
                    );
                    violations.add(Rule::KeyOrder, text);
                }

                if record.resent {
                    continue;
                }
                let before = last.entry((record.connection, record.key)).or_insert(id);
                if *before > id {
                    let text = format!(
                        "{id} is stored at offset {offset} of partition {partition}, after {before}, which connection {} sent later with the same key {}",
                        record.connection, record.key
                    );
                    violations.add(Rule::KeyOrder, text);
                }
                *before = id;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{HistoryBuilder, expect};
    use crate::Rule;

    #[test]
    fn reordered_records_are_found() {
        let same_key = || HistoryBuilder::new().sent(1).sent(1);
        expect(&[], same_key().acked(0, 0).acked(1, 1).replicas(&[0, 1]));
        expect(
            &[Rule::KeyOrder],
            same_key().acked(0, 1).acked(1, 0).replicas(&[1, 0]),
        );
        expect(
            &[Rule::KeyOrder],
            same_key().unknown(0).acked(1, 0).replicas(&[1, 0]),
        );
        for (first, second) in [(1, 2), (0, 0)] {
            let unordered = HistoryBuilder::new().sent(first).sent(second);
            expect(&[], unordered.acked(0, 1).acked(1, 0).replicas(&[1, 0]));
        }
    }

    #[test]
    fn a_retry_may_be_reordered() {
        let history = HistoryBuilder::new()
            .sent_once(1)
            .unknown(0)
            .sent_once(1)
            .acked(1, 0);
        expect(&[], history.resent(0).acked(0, 1).replicas(&[1, 0]));
    }

    #[test]
    fn a_key_in_two_partitions_is_found() {
        let history = HistoryBuilder::new()
            .sent(1)
            .acked(0, 0)
            .sent(1)
            .acked_in(7, 1, 0);
        expect(&[Rule::KeyOrder], history);
    }
}
