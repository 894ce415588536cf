//! Writes the state file, and decides which records may be acknowledged to the broker.
//!
//! Invariant: a record is acknowledged only after the state file holds its effects and the broker has stored the alert
//! events that it caused. Otherwise, a consumer that takes over could miss these alerts.
//!
//! While only the offsets advance, the file is written once a minute. The records since then are processed again after
//! a crash, with the same result, and they have caused no alert.

use std::collections::BTreeMap;
use std::time::Duration;

use aklight_app::format::format_time;
use aklight_common::{Offset, PartitionId, Topic};
use tracing::{error, info};

use super::{COMMIT_INTERVAL, ProcessedRecord};
use crate::alerts::{ConsumerState, StateFile};

/// How long a write is postponed if only the offsets have advanced.
const PROGRESS_DELAY: Duration = Duration::from_secs(60);

/// The newest processed record of each partition.
type LatestRecords = BTreeMap<PartitionId, (Topic, Offset)>;

/// Keeps the consumer's offsets, and writes them to the state file together with the state of the other components.
pub(super) struct Checkpointer {
    /// `None` if the consumer keeps no state.
    store: Option<StateFile>,
    /// The content of the state file. The offsets are current; the other components update the rest before each write.
    state: ConsumerState,
    is_dirty: bool,
    /// Whether more than the offsets has changed since the last write.
    has_changes: bool,
    /// About how long ago the file was written.
    file_age: Duration,
    /// Whether the last write has failed.
    is_failing: bool,
    /// The records that are processed, and not in `awaiting_publish` yet.
    unacknowledged: LatestRecords,
    /// Records whose effects are in the state file. They wait until the broker has stored all alert events with a
    /// sequence number below the `u64`.
    awaiting_publish: Option<(u64, LatestRecords)>,
    duplicates: u64,
}

impl Checkpointer {
    pub(super) fn new(store: Option<StateFile>, state: ConsumerState) -> Self {
        Self {
            store,
            state,
            is_dirty: false,
            has_changes: false,
            file_age: Duration::ZERO,
            is_failing: false,
            unacknowledged: BTreeMap::new(),
            awaiting_publish: None,
            duplicates: 0,
        }
    }

    pub(super) fn mark_dirty(&mut self) {
        self.is_dirty = true;
        self.has_changes = true;
    }

    /// Called at each [`COMMIT_INTERVAL`]. Returns whether a write is due. `has_changes` says whether another component
    /// has changed.
    pub(super) fn on_interval(&mut self, has_changes: bool) -> bool {
        self.file_age += COMMIT_INTERVAL;
        has_changes || self.has_changes || self.file_age >= PROGRESS_DELAY
    }

    /// Marks a record as processed. Returns false if it was processed before.
    pub(super) fn mark_processed(
        &mut self,
        topic: &Topic,
        partition: PartitionId,
        offset: Offset,
    ) -> bool {
        if self.state.has_processed(partition, offset) {
            self.duplicates += 1;
            return false;
        }
        self.state.mark_processed(topic, partition, offset);
        self.unacknowledged
            .insert(partition, (topic.clone(), offset));
        self.is_dirty = true;
        true
    }

    /// Returns the number of records that arrived again after they were processed.
    pub(super) fn duplicates(&self) -> u64 {
        self.duplicates
    }

    /// Returns the first unprocessed offset of each partition of which a record was processed.
    pub(super) fn next_offsets(&self) -> &BTreeMap<PartitionId, Offset> {
        &self.state.next_offsets
    }

    /// Returns the last processed record of a partition, if the state file is current.
    pub(super) fn last_processed(&self, partition: PartitionId) -> Option<ProcessedRecord> {
        if self.is_dirty || self.store.is_none() {
            return None;
        }
        let in_partition = self
            .state
            .processed
            .iter()
            .filter(|((_, other), _)| *other == partition);
        let ((topic, _), offset) = in_partition.max_by_key(|(_, offset)| **offset)?;
        Some(ProcessedRecord {
            topic: topic.clone(),
            offset: *offset,
            partition,
        })
    }

    /// Sets the read position of a partition to `position`.
    pub(super) fn reset_partition(&mut self, partition: PartitionId, position: Offset) {
        self.state.reset_partition(partition, position);
        self.unacknowledged.remove(&partition);
        if let Some((_, processed)) = &mut self.awaiting_publish {
            processed.remove(&partition);
        }
        self.mark_dirty();
    }

    /// Discards all offsets after a takeover. The broker knows where to continue, because the previously active
    /// consumer acknowledged the records that it had processed.
    pub(super) fn clear_offsets(&mut self) {
        self.state.next_offsets.clear();
        self.state.processed.clear();
        self.mark_dirty();
    }

    /// Stops listing the offsets of these topics in the state file.
    pub(super) fn remove_topics(&mut self, is_removed: impl Fn(&Topic) -> bool) {
        self.state
            .processed
            .retain(|(topic, _), _| !is_removed(topic));
    }

    /// Writes the state file if the state has changed. `save` adds the state of the other components.
    pub(super) fn write_if_dirty(&mut self, now_ms: u64, save: impl FnOnce(&mut ConsumerState)) {
        if !self.is_dirty {
            return;
        }
        let Some(store) = &mut self.store else {
            return;
        };

        save(&mut self.state);
        let result = store.write(&self.state);
        self.is_dirty = result.is_err();
        self.has_changes = result.is_err();
        self.file_age = Duration::ZERO;

        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        match (was_failing, result) {
            (true, Ok(())) => info!("the state file can be written again"),
            // Alerts are still sent, because the most important alert may be about a full disk.
            (false, Err(cause)) => {
                let source = std::error::Error::source(&cause).map(ToString::to_string);
                error!(at = format_time(now_ms), error = %cause, cause = source, "the state file cannot be written; retrying every few seconds; alerts are still sent");
            }
            _ => {}
        }
    }

    /// Called after a write. Lets the processed records wait for the alert events before `next_sequence`, and returns
    /// the records that may now be acknowledged (see [`Self::take_ackable`]).
    pub(super) fn commit(
        &mut self,
        next_sequence: u64,
        first_unpublished: u64,
    ) -> Vec<ProcessedRecord> {
        // A consumer without a state file acknowledges no records, so that the broker does not keep its position.
        if self.is_failing || self.store.is_none() {
            return Vec::new();
        }
        self.awaiting_publish
            .get_or_insert_with(|| (next_sequence, std::mem::take(&mut self.unacknowledged)));
        self.take_ackable(first_unpublished)
    }

    /// Returns the records that may now be acknowledged. The broker has stored all alert events with a sequence number
    /// below `first_unpublished`.
    pub(super) fn take_ackable(&mut self, first_unpublished: u64) -> Vec<ProcessedRecord> {
        let ackable = self
            .awaiting_publish
            .take_if(|(sequence, _)| first_unpublished >= *sequence);
        let Some((_, processed)) = ackable else {
            return Vec::new();
        };
        processed
            .into_iter()
            .map(|(partition, (topic, offset))| ProcessedRecord {
                topic,
                offset,
                partition,
            })
            .collect()
    }
}
