//! Adapts the table of streams in a backup to the cluster into which it is restored.

use std::sync::Arc;

use super::{Assignment, PlacementBroker, PlacementPlanner, StreamChange, StreamTable};

impl StreamTable {
    /// Returns the table for a cluster of these brokers.
    pub fn relocated(&self, brokers: &[u64]) -> Self {
        let mut stored = self.stored.clone();
        stored.assignments.clear();
        for stream in stored.streams.iter_mut().map(Arc::make_mut) {
            stream
                .settings
                .replicas
                .take_if(|replicas| *replicas as usize > brokers.len());
            // A broker that later gets one of the former ids must not form a group with them.
            stream
                .ranges
                .iter_mut()
                .for_each(|range| range.members.clear());
        }

        let unplaced = Self::from(stored.clone());
        let brokers = brokers
            .iter()
            .map(|id| (*id, PlacementBroker::default()))
            .collect();
        let mut planner = PlacementPlanner::new(&unplaced, &brokers);
        for stream in unplaced.iter().filter(|stream| !stream.is_on_all_brokers()) {
            for id in stream.partitions() {
                let assignment =
                    Assignment::new(planner.place(stream), stored.version, stored.version);
                stored.assignments.insert(id.0, Arc::new(assignment));
            }
        }
        stored.into()
    }

    /// Returns the table without the streams that a `later` one has deleted, and with at least its version. A partition
    /// that was copied later may have a fence of that version, and would refuse all records of a lower one.
    pub fn without_deleted(self, later: &Self) -> Self {
        let deleted: Vec<_> = self
            .iter()
            .filter(|it| later.by_id(it.id).is_none())
            .map(|it| it.id)
            .collect();
        let delete = |table: Self, stream| {
            table
                .apply(&StreamChange::Delete { stream })
                .unwrap_or(table)
        };
        let mut stored = deleted.into_iter().fold(self, delete).stored;
        stored.version = stored.version.max(later.version());
        stored.into()
    }
}
