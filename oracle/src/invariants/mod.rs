//! The guarantees of the cluster that the oracle checks, one per file. Each check sees every event as it comes, and the
//! complete history at the end.

mod delivered;
mod dense;
mod durable;
mod ends;
mod honest;
mod kept;
mod key_order;
mod leaders;
mod newest;
mod once;
mod positions;
mod queues;
mod replicas;
mod settles;
mod unchanging;

use crate::limits::Limits;
use crate::violation::Found;
use crate::{Event, History};

/// A promise that the oracle checks.
pub(crate) trait Invariant: Send {
    /// Checks the next event. `history` does not contain it yet.
    fn observe(&mut self, event: &Event, history: &History, found: &mut Found);

    /// Checks the complete history after the last event.
    fn finish(&mut self, history: &History, found: &mut Found) {
        let _ = (history, found);
    }
}

/// Returns one checker for each guarantee that the cluster must keep.
pub(crate) fn all(limits: Limits) -> Vec<Box<dyn Invariant>> {
    let mut all: Vec<Box<dyn Invariant>> = vec![
        Box::new(durable::Durable),
        Box::new(unchanging::Unchanging),
        Box::new(dense::Dense::default()),
        Box::new(leaders::Leaders::default()),
        Box::new(ends::Ends::default()),
        Box::new(newest::Newest::default()),
        Box::new(key_order::KeyOrder),
        Box::new(once::StoredOnce),
        Box::new(honest::Honest),
        Box::new(positions::Positions::default()),
        Box::new(delivered::Delivered::default()),
        Box::new(kept::Kept::new(limits)),
        Box::new(settles::Settles::new(limits)),
        Box::new(replicas::Replicas::default()),
    ];
    all.extend(queues::all());
    all
}

#[cfg(test)]
pub(crate) mod story;
