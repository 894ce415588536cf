//! Checks the positions of persistent consumers.
//!
//! An acknowledgement is confirmed when the consumer has sent a PING after it and received the PONG. A consumer that
//! registers again, on any broker, continues after the last confirmed offset, and is never sent a confirmed record
//! again. The consumer also skips no records: every record before its new position was either acknowledged by it or
//! deleted by retention.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};

use super::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

type ConsumerPartition = (u32, PartitionId);

/// A broker's instruction to a consumer to resume behind records that it has not acknowledged.
struct SkippedRecords {
    consumer: u32,
    partition: PartitionId,
    position: Offset,
    first_unacked: Offset,
}

#[derive(Default)]
pub(super) struct ConsumerPositions {
    /// For each consumer and partition, the offset after the last confirmed acknowledgement. An
    /// acknowledgement is confirmed by the PONG to a later PING.
    confirmed: BTreeMap<ConsumerPartition, Offset>,
    /// For each consumer and partition, the first offset that the consumer has not acknowledged. Before any
    /// acknowledgement, this is the consumer's starting position.
    acking: BTreeMap<ConsumerPartition, Offset>,
    /// Skipping is allowed only if retention deleted the records. The cases are checked at the end of the run, when the
    /// deletions are known.
    skips: Vec<SkippedRecords>,
}

/// The maximum length of `skips`. One wrong position is enough to show a bug.
const SKIPS_MAX: usize = 100;

impl ConsumerPositions {
    fn check_position(
        &mut self,
        key: ConsumerPartition,
        position: Offset,
        violations: &mut Violations,
    ) {
        let (consumer, partition) = key;
        if let Some(confirmed) = self.confirmed.get(&key).filter(|next| position < **next) {
            let text = format!(
                "consumer {consumer} had confirmed partition {partition} up to {confirmed} (exclusive), but was resumed at {position}"
            );
            violations.add(Rule::ConsumerPositions, text);
        }
        let first_unacked = *self.acking.entry(key).or_insert(position);
        if position > first_unacked && self.skips.len() < SKIPS_MAX {
            self.skips.push(SkippedRecords {
                consumer,
                partition,
                position,
                first_unacked,
            });
        }
    }
}

impl Invariant for ConsumerPositions {
    fn observe(&mut self, event: &Event, _history: &EventHistory, violations: &mut Violations) {
        match event {
            Event::Registered {
                consumer,
                positions,
                ..
            } => {
                for (partition, position) in positions {
                    self.check_position((*consumer, *partition), *position, violations);
                }
            }
            Event::Acking {
                consumer,
                partition,
                upto,
            } => {
                let first_unacked = self.acking.entry((*consumer, *partition)).or_default();
                *first_unacked = (*first_unacked).max(upto.next());
            }
            Event::Confirmed {
                consumer,
                partition,
                upto,
            } => {
                let next = self.confirmed.entry((*consumer, *partition)).or_default();
                *next = (*next).max(upto.next());
            }
            Event::Delivered { consumer, observed } => {
                let confirmed = self.confirmed.get(&(*consumer, observed.partition));
                if confirmed.is_some_and(|next| observed.offset < *next) {
                    let text = format!(
                        "consumer {consumer} was sent {} at offset {} of partition {} again, although it had confirmed it",
                        observed.record, observed.offset, observed.partition
                    );
                    violations.add(Rule::ConsumerPositions, text);
                }
            }
            _ => {}
        }
    }

    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        for skip in &self.skips {
            let SkippedRecords {
                consumer,
                partition,
                position,
                first_unacked,
            } = skip;
            if history
                .start(*partition)
                .is_none_or(|start| position > &start)
            {
                let text = format!(
                    "consumer {consumer} was resumed at {position} of partition {partition}, but had acknowledged only up to {first_unacked} (exclusive)"
                );
                violations.add(Rule::ConsumerPositions, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{HistoryBuilder, expect};
    use crate::Rule;

    fn history() -> HistoryBuilder {
        let history = HistoryBuilder::new()
            .registered(0)
            .sent(1)
            .acked(0, 0)
            .sent(1)
            .acked(1, 1);
        history.delivered(0, 0).delivered(1, 1)
    }

    #[test]
    fn a_position_before_the_confirmed_offset_is_found() {
        expect(&[], history().confirmed(0).registered(1).delivered(1, 1));
        expect(
            &[Rule::ConsumerPositions],
            history().confirmed(0).registered(0),
        );
        expect(
            &[Rule::ConsumerPositions],
            history().confirmed(1).delivered(1, 1),
        );
    }

    #[test]
    fn a_position_that_skips_unacknowledged_records_is_found() {
        expect(&[], history().acking(1).registered(1));
        expect(&[], history().acking(1).registered(2));
        expect(
            &[Rule::ConsumerPositions],
            history().acking(0).registered(2),
        );
    }
}
