//! Keeps the records of a key in one partition, whichever protocol writes them.
//!
//! A Kafka client chooses partitions itself, with one of two usual hashes, or in a way of its own. So a stream records which
//! hashes agree with all that clients have chosen. When a broker first has to choose for a key, it takes one of these, and
//! that choice is final.

use aklight_common::PartitionId;
use aklight_common::partitioner::djb2;
use serde::{Deserialize, Serialize};

use super::Stream;

/// A hash that maps keys to partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyHash {
    /// The default of Kafka's Java client.
    Murmur2,
    /// The default of librdkafka.
    Crc32,
}

impl KeyHash {
    fn hash(self, key: &[u8]) -> u64 {
        match self {
            Self::Murmur2 => (murmur2::murmur2(key, murmur2::KAFKA_SEED) & 0x7fff_ffff).into(),
            Self::Crc32 => crc32fast::hash(key).into(),
        }
    }

    /// Returns the value of librdkafka's setting `partitioner`.
    pub const fn partitioner(self) -> &'static str {
        match self {
            Self::Murmur2 => "murmur2_random",
            Self::Crc32 => "consistent_random",
        }
    }
}

/// How the keys of a stream are divided among its partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRouting {
    /// The hashes that agree with every record so far, the preferred one first.
    pub hashes: Vec<KeyHash>,
    /// Whether a broker has chosen a partition with the first of them.
    pub is_final: bool,
}

impl Default for KeyRouting {
    fn default() -> Self {
        Self {
            hashes: vec![KeyHash::Murmur2, KeyHash::Crc32],
            is_final: false,
        }
    }
}

impl KeyRouting {
    /// Returns what holds after two writes, or `None` if one contradicts the other's final choice.
    #[inline]
    pub fn combine(&self, other: &Self) -> Option<Self> {
        let mut hashes = self.hashes.clone();
        hashes.retain(|hash| other.hashes.contains(hash));
        let is_final = self.is_final || other.is_final;
        (!is_final || !hashes.is_empty()).then_some(Self { hashes, is_final })
    }
}

impl Stream {
    /// Returns the hash by which a broker chooses the partition of a key. Built-in streams have that of `default`.
    pub fn key_hash(&self, key: &[u8]) -> u64 {
        if self.is_built_in() {
            return djb2(key).into();
        }
        self.key_routing
            .hashes
            .first()
            .unwrap_or(&KeyHash::Murmur2)
            .hash(key)
    }

    /// Whether Kafka's clients choose other partitions than a broker for some keys, even with the same hash.
    #[inline]
    pub fn has_grown_unevenly(&self) -> bool {
        let total = self.partition_count();
        let mut former = 0;
        self.ranges.iter().any(|range| {
            former += range.count;
            !total.is_multiple_of(former)
        })
    }

    /// Returns what a record with this key says about the routing, unless that is known already. `chosen` is the
    /// partition, if the client has chosen it.
    pub fn implied_routing(&self, key: &[u8], chosen: Option<PartitionId>) -> Option<KeyRouting> {
        let KeyRouting { hashes, is_final } = &self.key_routing;
        if key.is_empty() || self.partition_count() == 1 || self.is_built_in() {
            return None;
        }
        let Some(chosen) = chosen else {
            return (!is_final).then(|| KeyRouting {
                hashes: Vec::from_iter(hashes.first().copied()),
                is_final: true,
            });
        };

        // After partitions were added, a client may still use the former number. But unless the new one is a multiple, it
        // also moves keys between the older partitions, which a broker does not.
        let agrees = |hash: &KeyHash| self.partitions_for(hash.hash(key)).any(|id| id == chosen);
        (!hashes.iter().all(agrees)).then(|| KeyRouting {
            hashes: hashes.iter().copied().filter(agrees).collect(),
            is_final: false,
        })
    }
}
