//! Recognizes messages whose deduplication id was used in the last five minutes.
//!
//! A duplicate is stored in the log like any record, but does not enter its queue. The expiry of an id depends only on
//! the timestamps of records, so every replica of the partition drops the same messages.

use std::collections::{HashMap, VecDeque};

use aklight_common::queue::DEDUP_MS;
use serde::{Deserialize, Serialize};

use crate::message::hash;

/// Identifies a deduplication id within a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct DedupKey {
    /// The offset of the record that created the queue, which identifies the queue.
    queue: u64,
    /// The hash of the deduplication id.
    hash: u128,
}

impl DedupKey {
    fn new(queue: u64, dedup: &[u8]) -> Self {
        Self {
            queue,
            hash: hash(dedup),
        }
    }
}

/// The first use of a deduplication id. Checkpoints hold the fields in this order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DedupEntry {
    key: DedupKey,
    /// The time of the use in Unix milliseconds.
    used_ms: u64,
    message_id: u64,
}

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
            ids: entries
                .iter()
                .map(|entry| (entry.key, entry.message_id))
                .collect(),
            entries,
        }
    }

    /// Records that the message `id` uses the deduplication id `dedup`. Returns false if the message is a duplicate.
    pub fn try_insert(&mut self, queue: u64, dedup: &[u8], time_ms: u64, id: u64) -> bool {
        let key = DedupKey::new(queue, dedup);
        let is_new = *self.ids.entry(key).or_insert(id) == id;
        if is_new {
            self.entries.push_back(DedupEntry {
                key,
                used_ms: time_ms,
                message_id: id,
            });
        }
        is_new
    }

    /// Returns the id of the message that used a deduplication id first.
    pub fn original_id(&self, queue: u64, dedup: &[u8]) -> Option<u64> {
        self.ids.get(&DedupKey::new(queue, dedup)).copied()
    }

    /// Returns the number of ids that have not expired at `time_ms`.
    pub fn unexpired_count(&self, time_ms: u64) -> usize {
        let expired = self
            .entries
            .partition_point(|entry| is_expired(entry, time_ms));
        self.entries.len() - expired
    }

    pub fn evict_expired(&mut self, time_ms: u64) {
        while let Some(expired) = self
            .entries
            .pop_front_if(|entry| is_expired(entry, time_ms))
        {
            self.ids.remove(&expired.key);
        }
    }
}

/// Whether a deduplication id has expired at `time_ms`. An id that was used far in the future expires too, because
/// such a time means that the clock was set back.
fn is_expired(entry: &DedupEntry, time_ms: u64) -> bool {
    entry.used_ms.abs_diff(time_ms) >= DEDUP_MS
}
