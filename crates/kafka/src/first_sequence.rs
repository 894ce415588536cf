//! Decides which batch a partition accepts as the first one from an idempotent producer that it does not know.
//!
//! A partition remembers a limited number of producers. When it has reached that limit, an unknown producer may be an
//! evicted one, so the partition accepts any sequence number from it. But the batch may also have overtaken an earlier
//! one, for example after a leader change. Such a batch is therefore refused once. A client then sends its
//! oldest unacknowledged batch again, and only that one is accepted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::PartitionId;
use tokio::time::Instant;

/// The maximum number of producers that a connection remembers.
const PRODUCERS_MAX: usize = 16_384;

/// How long a refused batch blocks later batches if it is not sent again. Another broker may have stored it meanwhile.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The id of a producer in the store, and a partition.
type ProducerKey = (Arc<str>, PartitionId);

/// For each producer that a partition does not know: the lowest sequence number that has arrived on this connection,
/// and when it arrived.
#[derive(Default)]
pub(super) struct FirstSequences(HashMap<ProducerKey, (i32, Instant)>);

impl FirstSequences {
    /// Returns whether the producer may begin with this sequence number.
    pub(super) fn accepts(&mut self, key: ProducerKey, sequence: i32) -> bool {
        let lowest = self
            .0
            .get(&key)
            .filter(|(_, received_at)| received_at.elapsed() < BLOCK_TIMEOUT)
            .map(|(lowest, _)| *lowest);
        if lowest.is_none_or(|lowest| sequence <= lowest) {
            if lowest.is_none() && self.0.len() >= PRODUCERS_MAX {
                self.0.clear();
            }
            self.0.insert(key, (sequence, Instant::now()));
        }
        sequence == 0 || lowest == Some(sequence)
    }

    /// Removes a producer, because the partition has stored one of its batches.
    pub(super) fn remove(&mut self, key: &ProducerKey) {
        self.0.remove(key);
    }
}
