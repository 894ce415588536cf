//! The acknowledgements of a consumer, from the call of `ack` until the broker has stored them durably.
//!
//! ```text
//!  ack() ──► queued ──ACK lines and a PING──► in flight ──┬─PONG─────────────► durable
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
//! ACKs are cumulative, so only the highest ACK of each partition is kept. However
//! quickly the caller acknowledges, only one batch is sent per round trip. Invariant: a partition has at most one
//! offset in each stage of the diagram, and the offsets that it has satisfy durable ≤ in flight ≤ queued.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId, Topic};

/// The highest acknowledged record of each partition.
pub(super) type AckBatch = BTreeMap<PartitionId, (Topic, Offset)>;

/// The acknowledgements of one consumer.
#[derive(Debug, Default)]
pub(super) struct AckTracker {
    queued: AckBatch,
    in_flight: AckBatch,
    durable: BTreeMap<PartitionId, Offset>,
    /// For each partition, the highest offset that was received before the broker had confirmed every SUBSCRIBE.
    /// Offsets up to this one are not acknowledged, because older records may still be to come. The map is kept across
    /// reconnections, because the caller may acknowledge a record from an earlier connection.
    early_offsets: BTreeMap<PartitionId, Offset>,
}

impl AckTracker {
    /// Queues an acknowledgement. Returns false, and queues nothing, if an earlier acknowledgement covers the offset.
    /// Also returns false if the record may have arrived ahead of older records (see `early_offsets`). Acknowledging it
    /// would acknowledge those older records too, before the caller has seen them.
    pub(super) fn ack(&mut self, topic: &Topic, offset: Offset, partition: PartitionId) -> bool {
        let covered = self
            .highest(partition)
            .max(self.early_offsets.get(&partition).copied());
        if covered.is_some_and(|covered| covered >= offset) {
            return false;
        }
        self.queued.insert(partition, (topic.clone(), offset));
        true
    }

    /// Marks a record that arrived before the broker had confirmed every SUBSCRIBE. Such a record must not be
    /// acknowledged: that would also acknowledge older records, which a pending SUBSCRIBE may still deliver.
    pub(super) fn mark_early(&mut self, offset: Offset, partition: PartitionId) {
        let highest = self.early_offsets.entry(partition).or_insert(offset);
        *highest = (*highest).max(offset);
    }

    fn highest(&self, partition: PartitionId) -> Option<Offset> {
        let queued = self.queued.get(&partition).map(|(_, offset)| *offset);
        let in_flight = self.in_flight.get(&partition).map(|(_, offset)| *offset);
        queued
            .or(in_flight)
            .or(self.durable.get(&partition).copied())
    }

    /// Returns the batch of acknowledgements to send next. The batch is empty if the broker has not yet confirmed the
    /// previous one, or if nothing is queued.
    pub(super) fn take(&mut self) -> AckBatch {
        if self.in_flight.is_empty() {
            self.in_flight = std::mem::take(&mut self.queued);
            return self.in_flight.clone();
        }
        AckBatch::new()
    }

    /// Marks the sent batch of acknowledgements as durable.
    pub(super) fn confirm(&mut self) {
        for (partition, (_, offset)) in std::mem::take(&mut self.in_flight) {
            self.durable.insert(partition, offset);
        }
    }

    /// Queues the sent batch of acknowledgements again, because it may not have arrived. Acknowledgements that were
    /// queued since then take precedence.
    pub(super) fn requeue(&mut self) {
        for (partition, ack) in std::mem::take(&mut self.in_flight) {
            self.queued.entry(partition).or_insert(ack);
        }
    }

    /// Drops the sent batch of acknowledgements, because the broker rejected one of them permanently. The broker's
    /// error does not report which one, so none of them is marked as durable.
    pub(super) fn discard(&mut self) {
        self.in_flight.clear();
    }

    /// Whether every acknowledgement is durable or was rejected.
    pub(super) fn is_drained(&self) -> bool {
        self.queued.is_empty() && self.in_flight.is_empty()
    }

    pub(super) fn durable(&self) -> &BTreeMap<PartitionId, Offset> {
        &self.durable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: PartitionId = PartitionId(0);

    fn offsets(batch: &AckBatch) -> Vec<u64> {
        batch.values().map(|(_, offset)| offset.0).collect()
    }

    #[test]
    fn only_the_highest_ack_is_sent_once_per_round_trip() {
        let topic = Topic::new("a").expect("a topic");
        let mut acks = AckTracker::default();
        assert!(acks.ack(&topic, Offset(3), P) && acks.ack(&topic, Offset(5), P));
        assert!(!acks.ack(&topic, Offset(4), P));
        assert_eq!(offsets(&acks.take()), [5]);
        assert!(acks.ack(&topic, Offset(9), P));
        assert!(acks.take().is_empty(), "one batch at a time");

        acks.confirm();
        assert_eq!(acks.durable().get(&P), Some(&Offset(5)));
        assert_eq!(offsets(&acks.take()), [9]);
        acks.requeue();
        assert_eq!(offsets(&acks.take()), [9], "again after a loss");

        acks.requeue();
        assert!(acks.ack(&topic, Offset(10), P));
        assert_eq!(offsets(&acks.take()), [10]);
        assert!(!acks.is_drained());

        acks.confirm();
        assert!(acks.is_drained());
        assert!(!acks.ack(&topic, Offset(10), P), "durable already");
    }
}
