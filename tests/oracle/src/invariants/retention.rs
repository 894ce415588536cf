//! Checks that an acknowledged record is kept as long as the retention settings guarantee. The age is measured with the
//! test harness's clock, so a wrong clock of a broker does not excuse an early deletion.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};

use super::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory, ProduceOutcome, TimeLimits};

pub(super) struct MinimumRetention {
    retention_us: u64,
    acked: BTreeMap<PartitionId, BTreeMap<Offset, u64>>,
    starts: BTreeMap<PartitionId, Offset>,
}

impl MinimumRetention {
    pub(super) const fn new(limits: TimeLimits) -> Self {
        Self {
            retention_us: limits.retention_us,
            acked: BTreeMap::new(),
            starts: BTreeMap::new(),
        }
    }
}

impl Invariant for MinimumRetention {
    fn observe(&mut self, event: &Event, _history: &EventHistory, violations: &mut Violations) {
        match event {
            Event::ProduceCompleted {
                outcome: ProduceOutcome::Acked(partition, offset),
                at_us,
                ..
            } => {
                self.acked
                    .entry(*partition)
                    .or_default()
                    .insert(*offset, *at_us);
            }
            Event::ReplicaStart {
                partition, start, ..
            } => {
                let highest = self.starts.entry(*partition).or_insert(*start);
                *highest = (*highest).max(*start);
            }
            Event::Converged { at_us } => {
                for (partition, start) in &self.starts {
                    let Some(acked) = self.acked.get(partition) else {
                        continue;
                    };
                    let deleted = acked.range(..start);
                    let Some((offset, acked_us)) = deleted.max_by_key(|(_, acked_us)| **acked_us)
                    else {
                        continue;
                    };

                    let age_us = at_us.saturating_sub(*acked_us);
                    if age_us < self.retention_us {
                        let text = format!(
                            "offset {offset} of partition {partition} was deleted {} s or less after it was acknowledged, but must be kept for {} s",
                            age_us / 1_000_000,
                            self.retention_us / 1_000_000
                        );
                        violations.add(Rule::Retention, text);
                    }
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::{BrokerId, Offset, PartitionId};

    use super::super::fixtures::{HistoryBuilder, RETENTION_US, expect};
    use crate::{Event, Rule};

    #[test]
    fn a_record_that_is_deleted_too_early_is_found() {
        let broker = BrokerId(1);
        let partition = PartitionId(0);
        let history = |at_us| {
            let replica_start = Event::ReplicaStart {
                broker,
                partition,
                start: Offset(1),
            };
            let replica_end = Event::ReplicaEnd {
                broker,
                partition,
                end: Offset(1),
            };
            let acked = HistoryBuilder::new().sent(1).acked(0, 0);
            acked
                .event(replica_start)
                .event(replica_end)
                .event(Event::Converged { at_us })
        };
        expect(&[Rule::Retention], history(RETENTION_US - 1));
        expect(&[], history(RETENTION_US));
    }
}
