//! Shows the parts of the metadata that users list: topics, saved states and persistent consumers.

use aklight_common::Offset;

use super::MetadataMachine;
use crate::sessions::states::StateTable;
use crate::sessions::topics::TopicRegistry;

impl MetadataMachine {
    /// Calls `look` with the created and the deleted topics. `look` must be quick, because it blocks metadata changes.
    pub fn topics<T>(&self, look: impl FnOnce(&TopicRegistry) -> T) -> T {
        look(&self.state.read().topics)
    }

    /// Calls `look` with the saved states of clients. `look` must be quick, because it blocks metadata changes.
    pub fn states<T>(&self, look: impl FnOnce(&StateTable) -> T) -> T {
        look(&self.state.read().states)
    }

    /// Returns all persistent consumers with their positions, ordered by id.
    pub fn all_positions(&self) -> Vec<(String, Vec<Offset>)> {
        let offsets = |positions: &[u64]| positions.iter().copied().map(Offset).collect();
        let state = self.state.read();
        state.consumers.iter().map(|(id, positions)| (id.clone(), offsets(positions))).collect()
    }
}
