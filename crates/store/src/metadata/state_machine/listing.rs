//! Shows the parts of the metadata that users list: topics, saved states and persistent consumers.

use aklight_common::Offset;

use super::MetadataStateMachine;
use crate::metadata::client_state::ClientStateTable;
use crate::metadata::topics::TopicRegistry;

impl MetadataStateMachine {
    /// Calls `f` with the created and the deleted topics. `f` must be quick, because it blocks metadata changes.
    pub fn topics<T>(&self, f: impl FnOnce(&TopicRegistry) -> T) -> T {
        f(&self.state.read().topics)
    }

    /// Calls `f` with the saved states of clients. `f` must be quick, because it blocks metadata changes.
    pub fn states<T>(&self, f: impl FnOnce(&ClientStateTable) -> T) -> T {
        f(&self.state.read().states)
    }

    /// Returns all persistent consumers with their positions, ordered by id.
    pub fn all_positions(&self) -> Vec<(String, Vec<Offset>)> {
        let offsets = |positions: &[u64]| positions.iter().copied().map(Offset).collect();
        let state = self.state.read();
        state.consumers.iter().map(|(id, positions)| (id.clone(), offsets(positions))).collect()
    }
}
