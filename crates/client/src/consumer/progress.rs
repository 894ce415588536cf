//! Remembers which records the caller has received, so that no record is skipped or repeated after a
//! reconnection.
//!
//! The two kinds of consumer need different state. After a reconnection, the broker resends all unacknowledged records
//! to a *persistent* consumer. [`DeliveryProgress::Persistent`] remembers which records were already delivered, and
//! drops those. A *live* consumer is sent only new records and fetches those that were stored while it was
//! disconnected. [`DeliveryProgress::Live`] knows where to start the fetch and where fetched and pushed records
//! overlap.
//!
//! A live consumer has one position (`next`) for each pattern and partition. Every matching record below
//! this offset was either delivered or stored before the subscription began. If several patterns match a
//! record, the subscription treats the record as delivered as soon as any of these patterns has a
//! position above the record's offset. A partition that the first registration did not name has the position 0, so
//! the records of a stream that was created while the consumer was disconnected are fetched too.

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern};

use crate::types::Message;

/// The maximum number of delivered but unacknowledged records that the subscription remembers. Each
/// takes about 16 bytes. If the caller leaves more records unacknowledged, it may get a record again
/// after a reconnection. Delivery is at least once.
const TRACKED_MAX: usize = 1 << 20;

/// Tracks which records one consumer has received.
#[derive(Debug)]
pub(super) enum DeliveryProgress {
    Persistent(DeliveredOffsets),
    Live(LivePositions),
}

/// The records that a persistent consumer has received.
#[derive(Debug, Default)]
pub(super) struct DeliveredOffsets {
    /// The offsets of the records that were delivered but are not acknowledged yet, by partition.
    delivered: BTreeMap<PartitionId, BTreeSet<Offset>>,
    count: usize,
}

impl DeliveredOffsets {
    /// Forgets the delivered records up to `offset`. The broker will not send them again, because after a
    /// reconnection the client sends the acknowledgement before it subscribes.
    pub(super) fn on_acknowledged(&mut self, partition: PartitionId, offset: Offset) {
        if let Some(delivered) = self.delivered.get_mut(&partition) {
            let unacked = delivered.split_off(&offset.next());
            self.count -= delivered.len();
            *delivered = unacked;
        }
    }

    /// Marks a record as delivered. Returns false if it was delivered before.
    pub(super) fn mark_delivered(&mut self, message: &Message) -> bool {
        let delivered = self.delivered.entry(message.partition).or_default();
        if delivered.contains(&message.offset) {
            return false;
        }
        if self.count < TRACKED_MAX {
            delivered.insert(message.offset);
            self.count += 1;
        }
        true
    }
}

/// The positions up to which a live consumer (one that is not persistent) has received the records.
#[derive(Debug)]
pub(super) struct LivePositions {
    patterns: Vec<(Pattern, PartitionOffsets)>,
}

impl LivePositions {
    pub(super) fn new(patterns: &[Pattern]) -> Self {
        Self {
            patterns: patterns
                .iter()
                .map(|pattern| (pattern.clone(), PartitionOffsets::default()))
                .collect(),
        }
    }

    /// Processes the broker's reply to a registration. `ends` holds the end offsets of the partitions, at which the
    /// first connection starts to read.
    pub(super) fn on_registered(&mut self, ends: &[(PartitionId, Offset)], is_first: bool) {
        for (_, positions) in &mut self.patterns {
            if is_first {
                *positions = ends.iter().copied().collect();
            }
            for (partition, end) in ends {
                let next = positions.get(*partition);
                if next > *end {
                    tracing::warn!(
                        %partition, broker_end = %end, position = %next,
                        "the broker's log ends before the records that this subscription has already received: if the broker's data was deleted, subscribe again"
                    );
                }
            }
        }
    }

    /// Returns the offset from which missed records of a pattern are fetched.
    pub(super) fn position(&self, pattern_index: usize, partition: PartitionId) -> Offset {
        self.patterns[pattern_index].1.get(partition)
    }

    /// Marks a pushed record as delivered. Returns false if it was delivered before.
    pub(super) fn mark_pushed(&mut self, message: &Message) -> bool {
        let is_new = self.is_undelivered(message);
        for (pattern, positions) in &mut self.patterns {
            if pattern.matches(message.topic.as_str()) {
                positions.raise(message.partition, message.offset.next());
            }
        }
        is_new
    }

    /// Marks a fetched record as delivered. `pattern_index` is the index of the pattern for which it was fetched.
    /// Only the position of this pattern moves, because earlier records of the other patterns may still be
    /// missing. Returns false if the record was delivered before.
    pub(super) fn mark_fetched(&mut self, pattern_index: usize, message: &Message) -> bool {
        let is_new = self.is_undelivered(message);
        self.advance_to(pattern_index, message.partition, message.offset.next());
        is_new
    }

    pub(super) fn advance_to(
        &mut self,
        pattern_index: usize,
        partition: PartitionId,
        next: Offset,
    ) {
        self.patterns[pattern_index].1.raise(partition, next);
    }

    fn is_undelivered(&self, message: &Message) -> bool {
        !self.patterns.iter().any(|(pattern, positions)| {
            positions.get(message.partition) > message.offset
                && pattern.matches(message.topic.as_str())
        })
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::Topic;
    use bytes::Bytes;

    use super::*;

    const P: PartitionId = PartitionId(1);

    fn message(topic: &str, offset: u64) -> Message {
        Message {
            topic: Topic::new(topic).expect("a topic"),
            offset: Offset(offset),
            partition: P,
            key: Bytes::new(),
            payload: Bytes::new(),
            attributes: Default::default(),
            time_ms: None,
        }
    }

    #[test]
    fn a_persistent_consumer_drops_redelivered_records() {
        let mut delivered = DeliveredOffsets::default();
        for offset in [4, 5, 9] {
            assert!(delivered.mark_delivered(&message("a", offset)));
        }
        delivered.on_acknowledged(P, Offset(5));
        assert_eq!(delivered.count, 1);
        let newly_delivered: Vec<_> = (6..12)
            .filter(|offset| delivered.mark_delivered(&message("a", *offset)))
            .collect();
        assert_eq!(newly_delivered, [6, 7, 8, 10, 11]);
    }

    #[test]
    fn a_record_that_two_patterns_match_is_delivered_once_and_hides_nothing() {
        let patterns = ["a/#", "+/x"].map(|p| Pattern::new(p).expect("a pattern"));
        let mut positions = LivePositions::new(&patterns);
        positions.on_registered(&[(P, Offset(10))], true);
        assert!(positions.mark_pushed(&message("a/x", 10)));
        assert!(!positions.mark_pushed(&message("a/x", 10)));

        // The client fetches three records that the broker did not push: offset 11 (`b/x`), 12 (`a/x`) and 13 (`a/y`).
        // It fetches first for pattern 0 (`a/#`), and then for pattern 1 (`+/x`).
        assert!(positions.mark_fetched(0, &message("a/x", 12)));
        assert!(positions.mark_fetched(0, &message("a/y", 13)));

        positions.advance_to(0, P, Offset(14));
        assert!(
            positions.mark_fetched(1, &message("b/x", 11)),
            "12 must not hide it"
        );
        assert!(!positions.mark_fetched(1, &message("a/x", 12)));

        positions.advance_to(1, P, Offset(14));
        assert_eq!(
            [0, 1].map(|pattern| positions.position(pattern, P)),
            [Offset(14); 2]
        );
        assert!(!positions.mark_pushed(&message("a/y", 13)));
        assert!(positions.mark_pushed(&message("b/x", 14)));
    }

    #[test]
    fn a_position_survives_a_reconnection_and_a_new_partition_begins_at_0() {
        let mut positions = LivePositions::new(&[Pattern::all()]);
        positions.on_registered(&[(P, Offset(3))], true);
        positions.on_registered(&[(P, Offset(8)), (PartitionId(7), Offset(5))], false);
        assert_eq!(
            [P, PartitionId(7)].map(|id| positions.position(0, id)),
            [Offset(3), Offset(0)]
        );
    }
}
