//! Checks that every record is delivered at least once. Each persistent consumer must get every record of its topics,
//! beginning at the offset that it was given when it first registered. Records that retention has deleted are exempt.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};

use super::Invariant;
use crate::offset_maps::OffsetSet;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

#[derive(Default)]
pub(super) struct AtLeastOnce {
    consumers: BTreeMap<u32, ConsumerDeliveries>,
}

#[derive(Default)]
struct ConsumerDeliveries {
    topics: Option<Vec<u16>>,
    start_offsets: BTreeMap<PartitionId, Offset>,
    delivered: BTreeMap<PartitionId, OffsetSet>,
}

impl ConsumerDeliveries {
    fn subscribes_to(&self, history: &EventHistory, record: crate::RecordId) -> bool {
        // A record that the test harness did not send need not be delivered. Its topic may begin with `$`, and the
        // pattern `#` does not match such a topic.
        let Some(sent) = history.record(record) else {
            return false;
        };
        self.topics
            .as_ref()
            .is_none_or(|topics| topics.contains(&sent.topic))
    }
}

impl Invariant for AtLeastOnce {
    fn observe(&mut self, event: &Event, _history: &EventHistory, _violations: &mut Violations) {
        match event {
            Event::Registered {
                consumer,
                topics,
                positions,
            } => {
                self.consumers
                    .entry(*consumer)
                    .or_insert_with(|| ConsumerDeliveries {
                        topics: topics.clone(),
                        start_offsets: positions.iter().copied().collect(),
                        delivered: BTreeMap::new(),
                    });
            }
            Event::Delivered { consumer, observed } => {
                let delivered = &mut self.consumers.entry(*consumer).or_default().delivered;
                delivered
                    .entry(observed.partition)
                    .or_default()
                    .insert(observed.offset);
            }
            _ => {}
        }
    }

    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        let empty = OffsetSet::default();
        for (name, consumer) in &self.consumers {
            for (partition, records) in history.partitions() {
                let delivered = consumer.delivered.get(&partition).unwrap_or(&empty);
                let (Some(first), Some(start), Some(end)) = (
                    consumer.start_offsets.get(&partition),
                    history.start(partition),
                    history.end(partition),
                ) else {
                    continue;
                };

                let mut missing = records.iter().filter(|(offset, record)| {
                    let is_expected = offset >= first && *offset >= start && *offset < end;
                    is_expected
                        && consumer.subscribes_to(history, *record)
                        && !delivered.contains(*offset)
                });
                if let Some((offset, record)) = missing.next() {
                    let others = missing.count();
                    let text = format!(
                        "consumer {name} was never sent {record} at offset {offset} of partition {partition}, nor {others} later ones there"
                    );
                    violations.add(Rule::AtLeastOnce, text);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{HistoryBuilder, expect};
    use crate::Rule;

    #[test]
    fn a_record_that_a_consumer_never_got_is_found() {
        let history = || {
            HistoryBuilder::new()
                .sent(1)
                .acked(0, 0)
                .registered(1)
                .sent(1)
                .acked(1, 1)
        };
        expect(&[], history().delivered(1, 1).replicas(&[0, 1]));
        expect(&[Rule::AtLeastOnce], history().replicas(&[0, 1]));
    }

    #[test]
    fn an_unsubscribed_topic_is_not_missed() {
        let history = || {
            HistoryBuilder::new()
                .registered_for(&[5], 0)
                .sent(1)
                .acked(0, 0)
        };
        expect(&[], history().replicas(&[0]));

        let history = || {
            HistoryBuilder::new()
                .registered_for(&[0], 0)
                .sent(1)
                .acked(0, 0)
        };
        expect(&[Rule::AtLeastOnce], history().replicas(&[0]));
    }
}
