//! Assigns records to partitions.
//!
//! A key always maps to the same partition, so that the records of one source keep their order. Records without a key
//! are distributed over the partitions round-robin. The hash is DJB2, as the documentation of the protocol defines it:
//! h = 5381, then h · 33 + byte, in wrapping 32-bit arithmetic.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};

use foldhash::fast::RandomState;
use parking_lot::RwLock;

use crate::PartitionId;

/// Returns the DJB2 hash of a key's unescaped bytes.
#[must_use]
pub fn djb2(key: &[u8]) -> u32 {
    key.iter().fold(5381_u32, |hash, byte| {
        hash.wrapping_mul(33).wrapping_add(u32::from(*byte))
    })
}

/// The maximum number of keys in the cache that maps keys to partitions. This is ample, because a key
/// names a source of records, and a host has at most thousands of sources. The limit prevents a
/// client that always sends new keys from filling the memory. When the cache is full, new keys are
/// hashed each time.
const CACHED_KEYS_MAX: usize = 65_536;

/// Assigns records to partitions, and caches the partition of each key.
#[derive(Debug)]
pub struct Partitioner {
    partitions: u32,
    round_robin: AtomicU32,
    keys: RwLock<HashMap<Box<[u8]>, PartitionId, RandomState>>,
}

impl Partitioner {
    /// Returns a partitioner for a cluster of `partitions` partitions, at least one.
    #[must_use]
    pub fn new(partitions: u32) -> Self {
        assert!(partitions > 0, "a cluster has at least one partition");
        Self {
            partitions,
            round_robin: AtomicU32::new(0),
            keys: RwLock::default(),
        }
    }

    /// The number of partitions.
    pub fn partitions(&self) -> u32 {
        self.partitions
    }

    /// Returns the partition for a record of PRODUCE. It depends on the key; records without a key are assigned
    /// round-robin.
    pub fn route(&self, key: &[u8]) -> PartitionId {
        if key.is_empty() {
            return PartitionId(self.round_robin.fetch_add(1, Ordering::Relaxed) % self.partitions);
        }
        self.route_key(key)
    }

    /// Returns the partition for a record of PRODUCE_ONCE. The key determines the partition. If there is no key, the
    /// sequence number determines it, so that a retried record goes to the same partition as the original.
    pub fn route_idempotent(&self, sequence: u64, key: &[u8]) -> PartitionId {
        if key.is_empty() {
            let index = sequence % u64::from(self.partitions);
            return PartitionId(u32::try_from(index).unwrap_or_default());
        }
        self.route_key(key)
    }

    fn route_key(&self, key: &[u8]) -> PartitionId {
        // Most calls need only the read lock, which many threads can hold at once. The write lock is needed only for a
        // key that is not in the cache.
        if let Some(partition) = self.keys.read().get(key) {
            return *partition;
        }
        let partition = PartitionId(djb2(key) % self.partitions);
        let mut keys = self.keys.write();
        if keys.len() < CACHED_KEYS_MAX {
            keys.insert(key.into(), partition);
        }
        partition
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are computed from the formula by hand.
    #[test]
    fn djb2_is_the_formula_of_the_protocol() {
        assert_eq!(djb2(b""), 5381);
        assert_eq!(djb2(b"a"), 5381 * 33 + 97);
        assert_eq!(djb2(b"ab"), (5381 * 33 + 97) * 33 + 98);
        assert_eq!(djb2(&[0xff; 64]), {
            let mut h: u32 = 5381;
            for _ in 0..64 {
                h = h.wrapping_mul(33).wrapping_add(255);
            }
            h
        });
    }

    #[test]
    fn keys_are_sticky_and_keyless_records_go_round_robin() {
        let partitioner = Partitioner::new(2);
        let first = partitioner.route(b"producer1");
        assert_eq!(first, PartitionId(djb2(b"producer1") % 2));
        assert_eq!(partitioner.route(b"producer1"), first);
        assert_eq!(partitioner.route_idempotent(77, b"producer1"), first);
        assert_eq!(partitioner.keys.read().len(), 1);
        let partitions: Vec<_> = (0..4).map(|_| partitioner.route(b"").0).collect();
        assert_eq!(partitions, [0, 1, 0, 1]);
        assert_eq!(partitioner.route_idempotent(7, b""), PartitionId(1));
    }
}
