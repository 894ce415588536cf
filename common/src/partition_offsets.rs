//! The positions of a reader: an offset for each partition.
//!
//! Partitions are created and deleted with their streams, so the map is sparse. A partition without an entry has the
//! position 0. A reader therefore misses no record of a partition that is newer than its positions.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Offset, PartitionId};

/// An offset for each partition, ordered by partition id.
///
/// In JSON it is an array of offsets if the ids are 0, 1, 2 and so on, because that is shorter.
/// Otherwise it is an object whose keys are the ids. It is displayed as `0:17,1:4`, as in the line protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PartitionOffsets(Vec<(PartitionId, Offset)>);

impl PartitionOffsets {
    #[inline]
    fn search(&self, partition: PartitionId) -> Result<usize, usize> {
        match self.0.get(partition.0 as usize) {
            Some((id, _)) if *id == partition => Ok(partition.0 as usize),
            _ => self.0.binary_search_by_key(&partition, |(id, _)| *id),
        }
    }

    /// Returns the position in a partition, which is 0 if the partition has no entry.
    #[inline]
    #[must_use]
    pub fn get(&self, partition: PartitionId) -> Offset {
        self.search(partition)
            .map_or(Offset(0), |index| self.0[index].1)
    }

    /// Whether a partition has an entry.
    #[must_use]
    pub fn contains(&self, partition: PartitionId) -> bool {
        self.search(partition).is_ok()
    }

    /// Sets the position in a partition.
    #[inline]
    pub fn set(&mut self, partition: PartitionId, offset: Offset) {
        match self.search(partition) {
            Ok(index) => self.0[index].1 = offset,
            Err(index) => self.0.insert(index, (partition, offset)),
        }
    }

    /// Sets the position in a partition, unless it is already higher.
    #[inline]
    pub fn raise(&mut self, partition: PartitionId, offset: Offset) {
        self.set(partition, offset.max(self.get(partition)));
    }

    /// Removes the entries for which `predicate` returns false.
    pub fn retain(&mut self, mut predicate: impl FnMut(PartitionId, Offset) -> bool) {
        self.0
            .retain(|(partition, offset)| predicate(*partition, *offset));
    }

    /// Returns the entries in the order of their partitions.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (PartitionId, Offset)> + Clone {
        self.0.iter().copied()
    }

    /// Returns the partition of the entry at `index`.
    #[must_use]
    pub fn partition_at(&self, index: usize) -> Option<PartitionId> {
        self.0.get(index).map(|(partition, _)| *partition)
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is no entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// If a partition occurs more than once, its last offset is used.
impl FromIterator<(PartitionId, Offset)> for PartitionOffsets {
    fn from_iter<I: IntoIterator<Item = (PartitionId, Offset)>>(entries: I) -> Self {
        let mut positions = Self::default();
        for (partition, offset) in entries {
            positions.set(partition, offset);
        }
        positions
    }
}

impl fmt::Display for PartitionOffsets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (partition, offset)) in self.iter().enumerate() {
            if index > 0 {
                f.write_str(",")?;
            }
            write!(f, "{partition}:{offset}")?;
        }
        Ok(())
    }
}

impl Serialize for PartitionOffsets {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.iter().zip(0..).all(|((id, _), index)| id.0 == index) {
            serializer.collect_seq(self.iter().map(|(_, offset)| offset.0))
        } else {
            serializer.collect_map(self.iter().map(|(id, offset)| (id.0, offset.0)))
        }
    }
}

impl<'de> Deserialize<'de> for PartitionOffsets {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum StoredPositions {
            Dense(Vec<u64>),
            // An untagged enum cannot read numbers as keys.
            Sparse(BTreeMap<String, u64>),
        }

        match StoredPositions::deserialize(deserializer)? {
            StoredPositions::Dense(offsets) => Ok((0..)
                .map(PartitionId)
                .zip(offsets.into_iter().map(Offset))
                .collect()),
            StoredPositions::Sparse(offsets) => offsets
                .into_iter()
                .map(|(id, offset)| id.parse().map(|id| (PartitionId(id), Offset(offset))))
                .collect::<Result<_, _>>()
                .map_err(serde::de::Error::custom),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_partitions_are_an_array_and_others_an_object() {
        for (json, text) in [
            ("[7,0]", "0:7,1:0"),
            (r#"{"0":7,"2":1,"10":3}"#, "0:7,2:1,10:3"),
        ] {
            let positions: PartitionOffsets = serde_json::from_str(json).expect("decodes");
            assert_eq!(positions.to_string(), text);
            assert_eq!(serde_json::to_string(&positions).expect("encodes"), json);
            assert_eq!(positions.get(PartitionId(9)), Offset(0));
        }
    }
}
