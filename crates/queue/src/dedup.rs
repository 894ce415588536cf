//! Recognizes messages whose deduplication id was used in the last five minutes.
//!
//! A duplicate is stored in the log like any record, but does not enter its queue. The expiry of an id depends only on
//! the timestamps of records, so every replica of the partition drops the same messages.

use std::collections::{HashMap, VecDeque};

use aklight_common::queue::DEDUP_MS;

use crate::message::hash;

/// Identifies a deduplication id within a partition. It consists of the offset of the record that created the queue,
/// which identifies the queue, and the hash of the id.
type DedupKey = (u64, u128);

/// The first use of a deduplication id: the key, the time of the use in Unix milliseconds, and the id of the message.
pub(crate) type DedupEntry = (DedupKey, u64, u64);

/// The recent deduplication ids of a partition.
#[derive(Debug, Default)]
pub(crate) struct DedupWindow {
    /// The first use of each deduplication id, oldest first.
    pub entries: VecDeque<DedupEntry>,
    ids: HashMap<DedupKey, u64>,
}

impl DedupWindow {
    pub fn new(entries: VecDeque<DedupEntry>) -> Self {
        Self {
            ids: entries.iter().map(|(key, _, id)| (*key, *id)).collect(),
            entries,
        }
    }

    /// Records that the message `id` uses the deduplication id `dedup`. Returns false if the message is a duplicate.
    pub fn try_insert(&mut self, queue: u64, dedup: &[u8], time_ms: u64, id: u64) -> bool {
        let key = (queue, hash(dedup));
        let is_new = *self.ids.entry(key).or_insert(id) == id;
        if is_new {
            self.entries.push_back((key, time_ms, id));
        }
        is_new
    }

    /// Returns the id of the message that used a deduplication id first.
    pub fn original_id(&self, queue: u64, dedup: &[u8]) -> Option<u64> {
        self.ids.get(&(queue, hash(dedup))).copied()
    }

    /// Returns the number of ids that have not expired at `time_ms`.
    pub fn unexpired_count(&self, time_ms: u64) -> usize {
        self.entries.len()
            - self
                .entries
                .partition_point(|entry| is_expired(entry, time_ms))
    }

    pub fn evict_expired(&mut self, time_ms: u64) {
        while let Some((key, ..)) = self
            .entries
            .pop_front_if(|entry| is_expired(entry, time_ms))
        {
            self.ids.remove(&key);
        }
    }
}

/// Whether a deduplication id has expired at `time_ms`. An id that was used far in the future expires too, because
/// such a time means that the clock was set back.
fn is_expired((_, used_ms, _): &DedupEntry, time_ms: u64) -> bool {
    used_ms.abs_diff(time_ms) >= DEDUP_MS
}
