//! The topics that users have created or deleted. This registry is a part of the metadata.
//!
//! A topic exists only as a name that its records carry, and the log cannot erase single records. So the registry holds
//! markers that a topic's records up to an offset count as deleted. Releases without streams also wrote markers that a
//! topic exists even without records. A created topic is now a stream of its own, and needs no markers.
//!
//! Invariants: the registry holds at most [`TOPIC_MARKERS_MAX`] markers. Changes are idempotent.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId, PartitionOffsets};
use serde::{Deserialize, Serialize};

/// The maximum number of markers in the registry. The limit is needed because every checkpoint holds the registry. A
/// created topic takes one marker. A deleted one takes a marker for each partition in which it had records.
pub const TOPIC_MARKERS_MAX: usize = 10_000;

/// The deleted records of a topic in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedRange {
    pub partition: u32,
    /// The offset after the last deleted record.
    pub end: u64,
    /// The number of the topic's records before `end`, at the time of the deletion.
    pub records: u64,
}

/// Creates or deletes a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicChange {
    pub name: String,
    /// Whether the topic exists afterwards.
    pub exists: bool,
    /// The records that count as deleted afterwards.
    pub deleted: Vec<DeletedRange>,
    /// The first offset of each partition. A full registry drops the markers about deleted records before these
    /// offsets, because retention has removed those records.
    pub starts: PartitionOffsets,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct TopicMarkers {
    is_created: bool,
    deleted: Vec<DeletedRange>,
}

impl TopicMarkers {
    fn count(&self) -> usize {
        usize::from(self.is_created) + self.deleted.len()
    }
}

/// The created and the deleted topics.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TopicRegistry(BTreeMap<String, TopicMarkers>);

impl TopicRegistry {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the topics that were created, and not deleted since.
    pub fn created(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(_, markers)| markers.is_created).map(|(name, _)| name.as_str())
    }

    /// Whether a release without streams has created a topic, and it was not deleted since.
    pub fn is_created(&self, topic: &str) -> bool {
        self.0.get(topic).is_some_and(|markers| markers.is_created)
    }

    /// Returns the deleted records of a topic in a partition.
    pub fn deleted(&self, topic: &str, partition: PartitionId) -> Option<DeletedRange> {
        self.0.get(topic)?.deleted.iter().find(|deleted| deleted.partition == partition.0).copied()
    }

    /// Returns the offset before which the records of a topic in a partition count as deleted.
    pub fn deleted_before(&self, topic: &str, partition: PartitionId) -> Offset {
        Offset(self.deleted(topic, partition).map_or(0, |deleted| deleted.end))
    }

    /// Whether `change` has taken effect. It may not have, if the registry was full or another change came after it.
    pub fn has_applied(&self, change: &TopicChange) -> bool {
        let is_recorded = |deleted: &DeletedRange| {
            self.deleted_before(&change.name, PartitionId(deleted.partition)).0 >= deleted.end
        };
        self.is_created(&change.name) == change.exists && change.deleted.iter().all(is_recorded)
    }

    /// Applies a change. Does nothing if there is no space for it.
    pub(super) fn apply(&mut self, change: TopicChange) {
        let mut markers = self.0.get(&change.name).cloned().unwrap_or_default();
        markers.is_created = change.exists;
        for new in change.deleted {
            match markers.deleted.iter_mut().find(|old| old.partition == new.partition) {
                Some(old) if old.end < new.end => *old = new,
                Some(_) => {}
                None => markers.deleted.push(new),
            }
        }
        if !self.has_capacity(&change.name, &markers) {
            // Old deletions are pruned only in a full registry, because another broker may still have their records.
            self.prune_before(&change.starts);
        }
        if markers.count() == 0 {
            self.0.remove(&change.name);
        } else if self.has_capacity(&change.name, &markers) {
            self.0.insert(change.name, markers);
        }
    }

    fn has_capacity(&self, topic: &str, markers: &TopicMarkers) -> bool {
        let others = self.0.iter().filter(|(name, _)| *name != topic);
        others.map(|(_, markers)| markers.count()).sum::<usize>() + markers.count()
            <= TOPIC_MARKERS_MAX
    }

    fn prune_before(&mut self, starts: &PartitionOffsets) {
        let is_needed =
            |deleted: &DeletedRange| starts.get(PartitionId(deleted.partition)).0 < deleted.end;
        self.0.retain(|_, markers| {
            markers.deleted.retain(is_needed);
            markers.count() > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(name: &str, end: Option<u64>, start: u64) -> TopicChange {
        let deleted =
            end.map(|end| DeletedRange { partition: 0, end, records: 1 }).into_iter().collect();
        let starts = [(PartitionId(0), Offset(start))].into_iter().collect();
        TopicChange { name: name.to_owned(), exists: end.is_none(), deleted, starts }
    }

    #[test]
    fn the_deletion_offset_never_decreases() {
        let mut registry = TopicRegistry::default();
        for end in [Some(9), Some(5), None] {
            registry.apply(change("a", end, 0));
        }
        assert!(registry.is_created("a"));
        assert_eq!(registry.deleted_before("a", PartitionId(0)), Offset(9));
    }

    #[test]
    fn a_full_registry_prunes_only_what_retention_has_removed() {
        let created =
            |n: usize| (n.to_string(), TopicMarkers { is_created: true, deleted: Vec::new() });
        let mut registry = TopicRegistry((1..TOPIC_MARKERS_MAX).map(created).collect());
        registry.apply(change("gone", Some(9), 0));
        for (start, has_capacity) in [(8, false), (9, true)] {
            registry.apply(change("new", None, start));
            assert_eq!(registry.has_applied(&change("new", None, start)), has_capacity);
        }
        assert_eq!(registry.0.len(), TOPIC_MARKERS_MAX);
    }
}
