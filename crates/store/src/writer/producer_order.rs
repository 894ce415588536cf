//! Keeps a producer's records from overtaking one that was refused, and that the producer is going to send again.
//!
//! After a refusal, the following records are refused too, until a sequence number does not rise, which shows that the
//! producer repeats. That applies only to the partition that has refused a batch, or to the topic of a record that was
//! refused before it had a partition.

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::PartitionId;
use aklight_partition::StoreError;
use aklight_partition::partition::FirstFailure;
use tokio::time::Instant;

use super::APPEND_TIMEOUT;

/// Above this number of refused topics, all topics are refused.
const TOPICS_MAX: usize = 256;

#[derive(Default)]
struct PartitionOrder {
    failure: FirstFailure,
    last_sequence: u64,
    /// When records are accepted again from a producer that never repeats.
    refuse_until: Option<Instant>,
}

struct RefusedTopics {
    topics: BTreeSet<String>,
    last_sequence: u64,
    until: Instant,
}

/// The refusals of one connection.
#[derive(Default)]
pub(super) struct ProducerOrder {
    partitions: BTreeMap<PartitionId, PartitionOrder>,
    refused: Option<RefusedTopics>,
}

impl ProducerOrder {
    /// Checks a record before it is routed.
    #[inline]
    pub(super) fn admit(&mut self, topic: &str, sequence: u64) -> Result<(), StoreError> {
        self.refused.take_if(|refused| {
            sequence <= refused.last_sequence || refused.until <= Instant::now()
        });
        let Some(refused) = &mut self.refused else {
            return Ok(());
        };
        refused.last_sequence = sequence;
        if refused.topics.len() >= TOPICS_MAX || refused.topics.contains(topic) {
            return Err(StoreError::Busy(FirstFailure::REASON.to_owned()));
        }
        Ok(())
    }

    /// Records that a record was refused before it had a partition.
    #[cold]
    pub(super) fn refuse(&mut self, topic: &str, sequence: u64, error: &StoreError) {
        if matches!(error, StoreError::Busy(_) | StoreError::Unavailable(_)) {
            let until = Instant::now() + APPEND_TIMEOUT;
            let new = RefusedTopics {
                topics: BTreeSet::new(),
                last_sequence: sequence,
                until,
            };
            self.refused
                .get_or_insert(new)
                .topics
                .insert(topic.to_owned());
        }
    }

    /// Returns the failure that a batch with these first and last sequence numbers shares with the batches before it.
    pub(super) fn next_batch(
        &mut self,
        partition: PartitionId,
        first: u64,
        last: u64,
    ) -> FirstFailure {
        let order = self.partitions.entry(partition).or_default();
        if order.failure.has_failed() {
            let now = Instant::now();
            if first <= order.last_sequence
                || *order.refuse_until.get_or_insert(now + APPEND_TIMEOUT) <= now
            {
                *order = PartitionOrder::default();
            }
        }
        order.last_sequence = last;
        order.failure.clone()
    }
}
