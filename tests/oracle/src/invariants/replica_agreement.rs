//! Checks that all replicas apply the same entries, and that in the end all replicas of a partition end at the same
//! offset.

use std::collections::BTreeMap;

use aklight_common::{BrokerId, Offset, PartitionId, RaftIndex};

use super::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

#[derive(Default)]
pub(super) struct ReplicaAgreement {
    entries: BTreeMap<(u32, RaftIndex), (u64, BrokerId)>,
    ends: BTreeMap<PartitionId, (Offset, BrokerId)>,
}

impl Invariant for ReplicaAgreement {
    fn observe(&mut self, event: &Event, _history: &EventHistory, violations: &mut Violations) {
        match event {
            Event::Applied { broker, group, index, digest } => {
                let first = *self.entries.entry((*group, *index)).or_insert((*digest, *broker));
                if first.0 != *digest {
                    let text = format!(
                        "entry {index} of group {group} differs between broker {broker} and broker {}",
                        first.1
                    );
                    violations.add(Rule::ReplicaAgreement, text);
                }
            }
            Event::ReplicaEnd { broker, partition, end } => {
                let first = *self.ends.entry(*partition).or_insert((*end, *broker));
                if first.0 != *end {
                    let text = format!(
                        "partition {partition} ends at {} on broker {} and at {end} on broker {broker}",
                        first.0, first.1
                    );
                    violations.add(Rule::ReplicaAgreement, text);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::{BrokerId, RaftIndex};

    use super::super::fixtures::{HistoryBuilder, expect};
    use crate::{Event, Rule};

    #[test]
    fn an_entry_that_differs_is_found() {
        let applied = |broker, digest| Event::Applied {
            broker: BrokerId(broker),
            group: 1,
            index: RaftIndex(8),
            digest,
        };
        expect(&[], HistoryBuilder::new().event(applied(1, 5)).event(applied(2, 5)));
        expect(
            &[Rule::ReplicaAgreement],
            HistoryBuilder::new().event(applied(1, 5)).event(applied(2, 6)),
        );
    }

    #[test]
    fn replicas_with_different_end_offsets_are_found() {
        let history = || HistoryBuilder::new().sent(1).unknown(0);
        expect(&[], history().replica(1, &[0]).replica(2, &[0]));
        expect(&[Rule::ReplicaAgreement], history().replica(1, &[0]).replica(2, &[]));
    }
}
