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
//! position above the record's offset.

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::{Offset, PartitionId, Pattern};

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
    patterns: Vec<(Pattern, BTreeMap<PartitionId, Offset>)>,
}

impl LivePositions {
    pub(super) fn new(patterns: &[Pattern]) -> Self {
        Self { patterns: patterns.iter().map(|p| (p.clone(), BTreeMap::new())).collect() }
    }

    /// Processes the broker's reply to the registration. `ends` holds the end offset of each partition. If a partition
    /// has no read position yet, reading starts at its end offset.
    pub(super) fn on_registered(&mut self, ends: &[(PartitionId, Offset)]) {
        for (partition, end) in ends {
            for (_, positions) in &mut self.patterns {
                let next = positions.entry(*partition).or_insert(*end);
                if *next > *end {
                    tracing::warn!(
                        %partition, broker_end = %end, position = %next,
                        "the broker's log ends before the records that this subscription has already received: if the broker's data was deleted, subscribe again"
                    );
                }
            }
        }
    }

    /// Returns where to fetch missed records, as tuples of a pattern's index, a partition, and the first
    /// offset to fetch.
    pub(super) fn gaps(&self) -> Vec<(usize, PartitionId, Offset)> {
        let patterns = self.patterns.iter().enumerate();
        patterns.flat_map(|(n, (_, p))| p.iter().map(move |(p, next)| (n, *p, *next))).collect()
    }

    pub(super) fn pattern(&self, pattern_index: usize) -> &Pattern {
        &self.patterns[pattern_index].0
    }

    /// Marks a pushed record as delivered. Returns false if it was delivered before.
    pub(super) fn mark_pushed(&mut self, message: &Message) -> bool {
        let is_new = self.is_undelivered(message);
        for (pattern, positions) in &mut self.patterns {
            if pattern.matches(message.topic.as_str()) {
                advance(positions, message.partition, message.offset.next());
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
        advance(&mut self.patterns[pattern_index].1, partition, next);
    }

    fn is_undelivered(&self, message: &Message) -> bool {
        !self.patterns.iter().any(|(pattern, positions)| {
            positions.get(&message.partition).is_some_and(|next| *next > message.offset)
                && pattern.matches(message.topic.as_str())
        })
    }
}

fn advance(positions: &mut BTreeMap<PartitionId, Offset>, partition: PartitionId, next: Offset) {
    let position = positions.entry(partition).or_default();
    *position = (*position).max(next);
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
        let newly_delivered: Vec<_> =
            (6..12).filter(|offset| delivered.mark_delivered(&message("a", *offset))).collect();
        assert_eq!(newly_delivered, [6, 7, 8, 10, 11]);
    }

    #[test]
    fn a_record_that_two_patterns_match_is_delivered_once_and_hides_nothing() {
        let patterns = ["a/#", "+/x"].map(|p| Pattern::new(p).expect("a pattern"));
        let mut positions = LivePositions::new(&patterns);
        positions.on_registered(&[(P, Offset(10))]);
        assert!(positions.mark_pushed(&message("a/x", 10)));
        assert!(!positions.mark_pushed(&message("a/x", 10)));
        // The client fetches three records that the broker did not push: offset 11 (`b/x`), 12 (`a/x`) and 13 (`a/y`).
        // It fetches first for pattern 0 (`a/#`), and then for pattern 1 (`+/x`).
        assert!(positions.mark_fetched(0, &message("a/x", 12)));
        assert!(positions.mark_fetched(0, &message("a/y", 13)));
        positions.advance_to(0, P, Offset(14));
        assert!(positions.mark_fetched(1, &message("b/x", 11)), "12 must not hide it");
        assert!(!positions.mark_fetched(1, &message("a/x", 12)));
        positions.advance_to(1, P, Offset(14));
        assert_eq!(positions.gaps(), [(0, P, Offset(14)), (1, P, Offset(14))]);
        assert!(!positions.mark_pushed(&message("a/y", 13)));
        assert!(positions.mark_pushed(&message("b/x", 14)));
    }

    #[test]
    fn a_position_survives_a_reconnection() {
        let mut positions = LivePositions::new(&[Pattern::all()]);
        positions.on_registered(&[(P, Offset(3))]);
        positions.on_registered(&[(P, Offset(8))]);
        assert_eq!(positions.gaps(), [(0, P, Offset(3))]);
    }
}
