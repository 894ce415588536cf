//! The guarantees of the cluster that the oracle checks, one per file. Each check sees every event as it comes, and the
//! complete history at the end.

mod delivered;
mod dense;
mod durable;
mod high_watermark;
mod immutability;
mod key_order;
mod leaders;
mod liveness;
mod no_phantom_records;
mod positions;
mod queues;
mod read_freshness;
mod replicas;
mod retention;
mod stored_once;

use crate::limits::Limits;
use crate::violation::Violations;
use crate::{Event, History};

/// A guarantee that the oracle checks.
pub(crate) trait Invariant: Send {
    /// Checks the next event. `history` does not contain it yet.
    fn observe(&mut self, event: &Event, history: &History, violations: &mut Violations);

    /// Checks the complete history after the last event.
    fn finish(&mut self, history: &History, violations: &mut Violations) {
        let _ = (history, violations);
    }
}

/// Returns one checker for each guarantee that the cluster must keep.
pub(crate) fn all(limits: Limits) -> Vec<Box<dyn Invariant>> {
    let mut all: Vec<Box<dyn Invariant>> = vec![
        Box::new(durable::Durable),
        Box::new(immutability::Immutability),
        Box::new(dense::Dense::default()),
        Box::new(leaders::Leaders::default()),
        Box::new(high_watermark::HighWatermarks::default()),
        Box::new(read_freshness::ReadFreshness::default()),
        Box::new(key_order::KeyOrder),
        Box::new(stored_once::StoredOnce),
        Box::new(no_phantom_records::NoPhantomRecords),
        Box::new(positions::Positions::default()),
        Box::new(delivered::Delivered::default()),
        Box::new(retention::RetentionHonored::new(limits)),
        Box::new(liveness::Liveness::new(limits)),
        Box::new(replicas::Replicas::default()),
    ];
    all.extend(queues::all());
    all
}

#[cfg(test)]
pub(crate) mod fixtures;
