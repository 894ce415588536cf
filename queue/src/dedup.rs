//! Recognizes messages whose deduplication id was used in the last five minutes.
//!
//! A duplicate is stored in the log like any record, but does not enter its queue. The expiry of an id depends only on
//! the timestamps of records, so every replica of the partition drops the same messages.

use std::collections::{HashMap, VecDeque};

use aklight_common::queue::DEDUP_MS;

use crate::message::hash;

/// Identifies a deduplication id within a partition. It consists of the offset of the record that created the queue,
/// which identifies the queue, and the hash of the id.
type Key = (u64, u128);

/// The first use of a deduplication id: the key, the time of the use in Unix milliseconds, and the id of the message.
pub(crate) type Use = (Key, u64, u64);

/// The recent deduplication ids of a partition.
#[derive(Debug, Default)]
pub(crate) struct Dedup {
    /// The first use of each deduplication id, oldest first.
    pub uses: VecDeque<Use>,
    ids: HashMap<Key, u64>,
}

impl Dedup {
    pub fn new(uses: VecDeque<Use>) -> Self {
        Self { ids: uses.iter().map(|(key, _, id)| (*key, *id)).collect(), uses }
    }

    /// Records that the message `id` uses the deduplication id `dedup`. Returns false if the message is a duplicate.
    pub fn admit(&mut self, queue: u64, dedup: &[u8], time_ms: u64, id: u64) -> bool {
        let key = (queue, hash(dedup));
        let is_new = *self.ids.entry(key).or_insert(id) == id;
        if is_new {
            self.uses.push_back((key, time_ms, id));
        }
        is_new
    }

    /// Returns the id of the message that used a deduplication id first.
    pub fn first(&self, queue: u64, dedup: &[u8]) -> Option<u64> {
        self.ids.get(&(queue, hash(dedup))).copied()
    }

    /// Returns the number of ids that have not expired at `time_ms`.
    pub fn recent(&self, time_ms: u64) -> usize {
        self.uses.len() - self.uses.partition_point(|used| is_old(used, time_ms))
    }

    pub fn forget_old(&mut self, time_ms: u64) {
        while let Some((key, ..)) = self.uses.pop_front_if(|used| is_old(used, time_ms)) {
            self.ids.remove(&key);
        }
    }
}

/// Whether a deduplication id has expired at `time_ms`. An id that was used far in the future expires too, because
/// such a time means that the clock was set back.
fn is_old((_, used_ms, _): &Use, time_ms: u64) -> bool {
    used_ms.abs_diff(time_ms) >= DEDUP_MS
}
