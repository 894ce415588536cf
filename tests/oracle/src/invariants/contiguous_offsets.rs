//! Checks that offsets are contiguous: a replica holds every offset from its start to its end, once and in order.

use std::collections::BTreeMap;

use aklight_common::{BrokerId, Offset, PartitionId};

use super::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

#[derive(Default)]
pub(super) struct ContiguousOffsets {
    /// The offset that the next record of each replica must have.
    next: BTreeMap<(BrokerId, PartitionId), Offset>,
}

impl ContiguousOffsets {
    fn check_offset(
        &mut self,
        replica: (BrokerId, PartitionId),
        actual: Offset,
        description: &str,
        violations: &mut Violations,
    ) {
        let next = self.next.entry(replica).or_insert(actual);
        if *next != actual {
            let text = format!(
                "partition {} of broker {} {description} {actual}, but the next offset is {next}",
                replica.1, replica.0
            );
            violations.add(Rule::ContiguousOffsets, text);
        }
        // The next expected offset follows `actual` even if `actual` was wrong, so that a gap is reported only once.
        *next = actual.next();
    }
}

impl Invariant for ContiguousOffsets {
    fn observe(&mut self, event: &Event, _history: &EventHistory, violations: &mut Violations) {
        match event {
            Event::ReplicaStart {
                broker,
                partition,
                start,
            } => {
                self.next.insert((*broker, *partition), *start);
            }
            Event::Stored { broker, observed } => {
                let replica = (*broker, observed.partition);
                self.check_offset(
                    replica,
                    observed.offset,
                    "has a record at offset",
                    violations,
                );
            }
            Event::ReplicaEnd {
                broker,
                partition,
                end,
            } => {
                self.check_offset((*broker, *partition), *end, "ends at offset", violations);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::{BrokerId, Offset, PartitionId};

    use super::super::fixtures::{HistoryBuilder, expect, observed};
    use crate::{Event, Rule};

    fn replica(offsets: &[u64], end: u64) -> HistoryBuilder {
        let broker = BrokerId(1);
        let partition = PartitionId(0);
        let mut history = HistoryBuilder::new()
            .sent(1)
            .unknown(0)
            .sent(2)
            .unknown(1)
            .sent(3)
            .unknown(2);
        history = history.event(Event::ReplicaStart {
            broker,
            partition,
            start: Offset(5),
        });
        for (record, offset) in (0..).zip(offsets) {
            history = history.event(Event::Stored {
                broker,
                observed: observed(*offset, record),
            });
        }

        history.event(Event::ReplicaEnd {
            broker,
            partition,
            end: Offset(end),
        })
    }

    #[test]
    fn gaps_are_found() {
        expect(&[], replica(&[5, 6, 7], 8));
        expect(&[Rule::ContiguousOffsets], replica(&[5, 7, 8], 9));
        expect(&[Rule::ContiguousOffsets], replica(&[6, 7, 8], 9));
        expect(&[Rule::ContiguousOffsets], replica(&[5, 6, 7], 9));
    }
}
