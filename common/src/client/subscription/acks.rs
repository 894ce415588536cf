//! The acknowledgements of a consumer, from the call of `ack` until the broker has stored them durably.
//!
//! ```text
//!  ack() ──► queued ──ACK lines and a PING──► on the way ─┬─PONG─────────────► durable
//!              ▲                                      │   └─permanent error──► dropped
//!              └── connection lost, temporary error ──┘
//! ```
//!
//! When a consumer subscribes to several patterns, the broker may push records before it has received the last
//! SUBSCRIBE. Such an early record can arrive before older records of the remaining patterns. Acknowledging it would
//! also acknowledge those older records, which the caller has not seen. So the client sends no acknowledgement for the
//! early record or for any lower offset. Later records arrive in order, and acknowledging one of them covers these
//! offsets too.
//!
//! An ACK covers all offsets of its partition up to its own, so only the highest ACK of each partition is kept. However
//! quickly the caller acknowledges, only one batch is sent per round trip. Invariant: a partition has at most one
//! offset in each stage of the diagram, and the offsets that it has satisfy durable ≤ on the way ≤ queued.

use std::collections::BTreeMap;

use crate::{Offset, PartitionId, Topic};

/// The highest acknowledged record of each partition.
pub(super) type Batch = BTreeMap<PartitionId, (Topic, Offset)>;

/// The acknowledgements of one consumer.
#[derive(Debug, Default)]
pub(super) struct Acks {
    queued: Batch,
    on_the_way: Batch,
    durable: BTreeMap<PartitionId, Offset>,
    /// For each partition, the highest offset that was received before the broker had answered every SUBSCRIBE. Offsets
    /// up to this one are not acknowledged, because older records may still be to come. The map is kept across
    /// reconnections, because the caller may acknowledge a record from an earlier connection.
    ran_ahead: BTreeMap<PartitionId, Offset>,
}

impl Acks {
    /// Queues an acknowledgement. Returns false, and queues nothing, if an earlier acknowledgement covers the offset.
    /// Also returns false if the record may have arrived ahead of older records (see `ran_ahead`). Acknowledging it
    /// would acknowledge those older records too, before the caller has seen them.
    pub(super) fn ack(&mut self, topic: &Topic, offset: Offset, partition: PartitionId) -> bool {
        let covered = self.highest(partition).max(self.ran_ahead.get(&partition).copied());
        if covered.is_some_and(|covered| covered >= offset) {
            return false;
        }
        self.queued.insert(partition, (topic.clone(), offset));
        true
    }

    /// Notes a record that arrived before the broker had answered every SUBSCRIBE. Such a record must not be
    /// acknowledged: that would also acknowledge older records, which an unanswered SUBSCRIBE may still deliver.
    pub(super) fn ran_ahead(&mut self, offset: Offset, partition: PartitionId) {
        let highest = self.ran_ahead.entry(partition).or_insert(offset);
        *highest = (*highest).max(offset);
    }

    fn highest(&self, partition: PartitionId) -> Option<Offset> {
        let queued = self.queued.get(&partition).map(|(_, offset)| *offset);
        let on_the_way = self.on_the_way.get(&partition).map(|(_, offset)| *offset);
        queued.or(on_the_way).or(self.durable.get(&partition).copied())
    }

    /// Returns the batch of acknowledgements to send next. The batch is empty if the broker has not yet answered the
    /// previous one, or if nothing is queued.
    pub(super) fn take(&mut self) -> Batch {
        if self.on_the_way.is_empty() {
            self.on_the_way = std::mem::take(&mut self.queued);
            return self.on_the_way.clone();
        }
        Batch::new()
    }

    /// Marks the sent batch of acknowledgements as durable.
    pub(super) fn confirmed(&mut self) {
        for (partition, (_, offset)) in std::mem::take(&mut self.on_the_way) {
            self.durable.insert(partition, offset);
        }
    }

    /// Queues the sent batch of acknowledgements again, because it may not have arrived. Acknowledgements that were
    /// queued since then take precedence.
    pub(super) fn lost(&mut self) {
        for (partition, ack) in std::mem::take(&mut self.on_the_way) {
            self.queued.entry(partition).or_insert(ack);
        }
    }

    /// Drops the sent batch of acknowledgements, because the broker refused one of them permanently. The broker's error
    /// does not say which one, so none of them is marked as durable.
    pub(super) fn refused(&mut self) {
        self.on_the_way.clear();
    }

    /// Whether every acknowledgement is durable or was refused.
    pub(super) fn is_settled(&self) -> bool {
        self.queued.is_empty() && self.on_the_way.is_empty()
    }

    pub(super) fn durable(&self) -> &BTreeMap<PartitionId, Offset> {
        &self.durable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: PartitionId = PartitionId(0);

    fn offsets(batch: &Batch) -> Vec<u64> {
        batch.values().map(|(_, offset)| offset.0).collect()
    }

    #[test]
    fn a_partition_sends_its_highest_ack_once_a_round_trip() {
        let topic = Topic::new("a").expect("a topic");
        let mut acks = Acks::default();
        assert!(acks.ack(&topic, Offset(3), P) && acks.ack(&topic, Offset(5), P));
        assert!(!acks.ack(&topic, Offset(4), P));
        assert_eq!(offsets(&acks.take()), [5]);
        assert!(acks.ack(&topic, Offset(9), P));
        assert!(acks.take().is_empty(), "one batch at a time");
        acks.confirmed();
        assert_eq!(acks.durable().get(&P), Some(&Offset(5)));
        assert_eq!(offsets(&acks.take()), [9]);
        acks.lost();
        assert_eq!(offsets(&acks.take()), [9], "again after a loss");
        acks.lost();
        assert!(acks.ack(&topic, Offset(10), P));
        assert_eq!(offsets(&acks.take()), [10]);
        assert!(!acks.is_settled());
        acks.confirmed();
        assert!(acks.is_settled());
        assert!(!acks.ack(&topic, Offset(10), P), "durable already");
    }
}
