//! The guarantees of the cluster that the oracle checks, one per file. Each check sees every event as it comes, and the
//! complete history at the end.

mod at_least_once;
mod consumer_positions;
mod contiguous_offsets;
mod durability;
mod high_watermark;
mod immutability;
mod key_order;
mod liveness;
mod no_duplicates;
mod no_phantom_records;
mod one_leader_per_term;
mod queues;
mod read_freshness;
mod replica_agreement;
mod retention;

use crate::violation::Violations;
use crate::{Event, EventHistory, TimeLimits};

/// The maximum number of outstanding requests that a check tracks. It is limited because some requests get no response.
const REQUESTS_MAX: usize = 1024;

/// A guarantee that the oracle checks.
pub(crate) trait Invariant: Send {
    /// Checks the next event. `history` does not contain it yet.
    fn observe(&mut self, _event: &Event, _history: &EventHistory, _violations: &mut Violations) {}

    /// Checks the complete history after the last event.
    fn finish(&mut self, _history: &EventHistory, _violations: &mut Violations) {}
}

/// Returns one checker for each guarantee that the cluster must keep.
pub(crate) fn all(limits: TimeLimits) -> Vec<Box<dyn Invariant>> {
    let mut invariants: Vec<Box<dyn Invariant>> = vec![
        Box::new(durability::Durability),
        Box::new(immutability::Immutability),
        Box::new(contiguous_offsets::ContiguousOffsets::default()),
        Box::new(one_leader_per_term::OneLeaderPerTerm::default()),
        Box::new(high_watermark::HighWatermarks::default()),
        Box::new(read_freshness::ReadFreshness::default()),
        Box::new(key_order::KeyOrder),
        Box::new(no_duplicates::NoDuplicates),
        Box::new(no_phantom_records::NoPhantomRecords),
        Box::new(consumer_positions::ConsumerPositions::default()),
        Box::new(at_least_once::AtLeastOnce::default()),
        Box::new(retention::MinimumRetention::new(limits)),
        Box::new(liveness::Liveness::new(limits)),
        Box::new(replica_agreement::ReplicaAgreement::default()),
    ];
    invariants.extend(queues::all());
    invariants
}

#[cfg(test)]
pub(crate) mod fixtures;
