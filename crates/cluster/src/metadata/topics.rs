//! The topics that users have deleted. This registry is a part of the metadata.
//!
//! A topic exists only as a name that its records carry, and the log cannot erase single records. So the registry holds
//! markers that a topic's records up to an offset count as deleted.
//!
//! Invariants: the registry holds at most [`TOPIC_MARKERS_MAX`] markers. Changes are idempotent.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId, PartitionOffsets};
use serde::{Deserialize, Serialize};

/// The maximum number of markers in the registry. The limit is needed because every checkpoint holds the registry. A
/// deleted topic takes a marker for each partition in which it had records.
pub const TOPIC_MARKERS_MAX: usize = 10_000;

/// The deleted records of a topic in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedRange {
    /// The id of the partition.
    pub partition: u32,
    /// The offset after the last deleted record.
    pub end: u64,
    /// The number of the topic's records before `end`, at the time of the deletion.
    pub records: u64,
}

/// Deletes a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicChange {
    /// The name of the topic.
    pub name: String,
    /// The records that count as deleted afterwards.
    pub deleted: Vec<DeletedRange>,
    /// The first offset of each partition. A full registry drops the markers about deleted records before these
    /// offsets, because retention has removed those records.
    pub starts: PartitionOffsets,
}

/// The markers of each deleted topic.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TopicRegistry(BTreeMap<String, Vec<DeletedRange>>);

impl TopicRegistry {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the deleted records of a topic in a partition.
    pub fn deleted(&self, topic: &str, partition: PartitionId) -> Option<DeletedRange> {
        self.0
            .get(topic)?
            .iter()
            .find(|deleted| deleted.partition == partition.0)
            .copied()
    }

    /// Returns the offset before which the records of a topic in a partition count as deleted.
    pub fn deleted_before(&self, topic: &str, partition: PartitionId) -> Offset {
        Offset(
            self.deleted(topic, partition)
                .map_or(0, |deleted| deleted.end),
        )
    }

    /// Whether `change` has taken effect. It may not have, if the registry was full.
    pub fn has_applied(&self, change: &TopicChange) -> bool {
        let is_recorded = |deleted: &DeletedRange| {
            self.deleted_before(&change.name, PartitionId(deleted.partition)) >= Offset(deleted.end)
        };
        change.deleted.iter().all(is_recorded)
    }

    /// Applies a change. Does nothing if there is no space for it.
    pub(super) fn apply(&mut self, change: TopicChange) {
        let mut markers = self.0.get(&change.name).cloned().unwrap_or_default();
        for new in change.deleted {
            match markers
                .iter_mut()
                .find(|old| old.partition == new.partition)
            {
                Some(old) if old.end < new.end => *old = new,
                Some(_) => {}
                None => markers.push(new),
            }
        }

        if !self.has_capacity(&change.name, &markers) {
            // Old deletions are pruned only in a full registry, because another broker may still have their records.
            self.prune_before(&change.starts);
        }
        if self.has_capacity(&change.name, &markers) {
            self.0.insert(change.name, markers);
        }
    }

    fn has_capacity(&self, topic: &str, markers: &[DeletedRange]) -> bool {
        let other_markers: usize = self
            .0
            .iter()
            .filter(|(name, _)| *name != topic)
            .map(|(_, markers)| markers.len())
            .sum();
        other_markers + markers.len() <= TOPIC_MARKERS_MAX
    }

    fn prune_before(&mut self, starts: &PartitionOffsets) {
        let is_needed =
            |deleted: &DeletedRange| starts.get(PartitionId(deleted.partition)).0 < deleted.end;
        self.0.retain(|_, markers| {
            markers.retain(is_needed);
            !markers.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(name: &str, end: u64, start: u64) -> TopicChange {
        let deleted = vec![DeletedRange {
            partition: 0,
            end,
            records: 1,
        }];
        let starts = [(PartitionId(0), Offset(start))].into_iter().collect();
        TopicChange {
            name: name.to_owned(),
            deleted,
            starts,
        }
    }

    #[test]
    fn the_deletion_offset_never_decreases() {
        let mut registry = TopicRegistry::default();
        for end in [9, 5] {
            registry.apply(change("a", end, 0));
        }
        assert_eq!(registry.deleted_before("a", PartitionId(0)), Offset(9));
    }

    #[test]
    fn a_full_registry_prunes_only_what_retention_has_removed() {
        let recent = |n: usize| (n.to_string(), change("", 100, 0).deleted);
        let mut registry = TopicRegistry((1..TOPIC_MARKERS_MAX).map(recent).collect());
        registry.apply(change("gone", 9, 0));
        for (start, has_capacity) in [(8, false), (9, true)] {
            registry.apply(change("new", 100, start));
            assert_eq!(
                registry.has_applied(&change("new", 100, start)),
                has_capacity
            );
        }
        assert_eq!(registry.0.len(), TOPIC_MARKERS_MAX);
    }
}
