//! Checks that in the end all replicas of a partition end at the same offset. The other invariants check their records.

use std::collections::BTreeMap;

use aklight_common::{BrokerId, Offset, PartitionId};

use super::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

#[derive(Default)]
pub(super) struct ReplicaAgreement {
    ends: BTreeMap<PartitionId, (Offset, BrokerId)>,
}

impl Invariant for ReplicaAgreement {
    fn observe(&mut self, event: &Event, _history: &EventHistory, violations: &mut Violations) {
        let Event::ReplicaEnd {
            broker,
            partition,
            end,
        } = event
        else {
            return;
        };

        let (first_end, first_broker) = *self.ends.entry(*partition).or_insert((*end, *broker));
        if first_end != *end {
            let text = format!(
                "partition {partition} ends at {first_end} on broker {first_broker} and at {end} on broker {broker}"
            );
            violations.add(Rule::ReplicaAgreement, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{HistoryBuilder, expect};
    use crate::Rule;

    #[test]
    fn replicas_with_different_end_offsets_are_found() {
        let history = || HistoryBuilder::new().sent(1).unknown(0);
        expect(&[], history().replica(1, &[0]).replica(2, &[0]));
        expect(
            &[Rule::ReplicaAgreement],
            history().replica(1, &[0]).replica(2, &[]),
        );
    }
}
