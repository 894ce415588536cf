//! The unacknowledged messages of one queue, with indexes that find the next messages to deliver, move or expire.
//!
//! Ranges change in two steps: [`RangeIndex::extract`] takes messages out, and [`RangeIndex::insert`] puts them back in
//! another state. These two functions keep the indexes and the counts correct.
//!
//! Invariant: a range is in `ready` if its visibility is `Ready`, it has attempts left, and it is the first range of
//! its group. So a blocked group costs nothing when messages are delivered, however many messages it has.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use aklight_common::queue::QueueCounts;

use crate::range::{ClockReading, MessageMeta, MessageRange, MessageState, Visibility};

/// An entry in an index of ranges. Entries are ordered by `key`, and then by `id`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IndexEntry {
    /// The value by which the index is ordered: a time, a sequence number or a message group.
    pub key: u64,
    /// The id of the range.
    pub id: u64,
}

impl IndexEntry {
    const fn new(key: u64, id: u64) -> Self {
        Self { key, id }
    }

    /// Returns the upper bound of the entries that have this key.
    pub const fn last_of(key: u64) -> Self {
        Self::new(key, u64::MAX)
    }
}

/// What happens to the entries of a range in the indexes.
#[derive(Clone, Copy)]
enum IndexChange {
    Insert,
    Remove,
}

impl IndexChange {
    fn apply<T: Ord>(self, index: &mut BTreeSet<T>, key: T) {
        match self {
            Self::Insert => index.insert(key),
            Self::Remove => index.remove(&key),
        };
    }
}

/// A queue's limits on delivery attempts and on the age of messages. They decide in which indexes of `RangeIndex` a
/// range of messages is listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct QueueLimits {
    pub attempts: Option<u32>,
    pub ttl_ms: Option<u64>,
}

impl QueueLimits {
    /// Whether the messages are not in flight, and have had their last attempt.
    pub fn is_exhausted(self, meta: &MessageMeta) -> bool {
        meta.is_waiting() && self.attempts.is_some_and(|limit| meta.attempts >= limit)
    }

    /// Whether the messages may be delivered. Their group and their time to live are not checked.
    pub fn is_ready(self, meta: &MessageMeta) -> bool {
        meta.visibility == Visibility::Ready && !self.is_exhausted(meta)
    }

    /// Returns the log time at which the messages expire, or `None` if they have no time to live.
    pub fn expiry(self, meta: &MessageMeta) -> Option<u64> {
        let message_expiry = (meta.expires_ms > 0).then_some(meta.expires_ms);
        let queue_expiry = self
            .ttl_ms
            .map(|ttl_ms| ttl_ms.saturating_add((meta.sent_s + 1) * 1000));
        [message_expiry, queue_expiry].into_iter().flatten().min()
    }
}

/// The message ranges of a queue. A range is identified by the id of its first message. Every index key ends with this
/// id.
#[derive(Debug, Default)]
pub(crate) struct RangeIndex {
    pub by_id: BTreeMap<u64, MessageRange>,
    pub limits: QueueLimits,
    pub ready: BTreeSet<u64>,
    /// The ranges whose messages have used up their delivery attempts, and must move to the dead-letter queue.
    pub exhausted: BTreeSet<u64>,
    /// The ranges that are moving to another queue, ordered by sequence number.
    pub moving: BTreeSet<IndexEntry>,
    /// The ranges with a pending delay or visibility timeout, ordered by the monotonic time at which it ends.
    pub timers: BTreeSet<IndexEntry>,
    /// The ranges with a time to live, ordered by the time (`ClockReading::log_ms`) at which they expire.
    pub expiries: BTreeSet<IndexEntry>,
    groups: BTreeSet<IndexEntry>,
    /// The number of messages in each state. The fields `sent` and `done` are not used.
    pub counts: QueueCounts,
    pub bytes: u64,
}

impl RangeIndex {
    /// Builds the indexes for ranges that are in the order of their ids.
    pub fn new(limits: QueueLimits, ranges: impl IntoIterator<Item = (u64, MessageRange)>) -> Self {
        let mut this = Self {
            limits,
            ..Self::default()
        };
        for (id, range) in ranges {
            this.insert(id, range);
        }
        this
    }

    /// Returns the ranges that contain a message with an id in `ids`.
    pub fn overlapping(&self, ids: Range<u64>) -> impl Iterator<Item = (u64, &MessageRange)> {
        let previous = self
            .by_id
            .range(..ids.start)
            .next_back()
            .filter(|(id, range)| **id + u64::from(range.count) > ids.start);
        previous
            .into_iter()
            .chain(self.by_id.range(ids))
            .map(|(id, range)| (*id, range))
    }

    /// Returns the ranges of a message group, oldest first.
    pub fn group_ranges(&self, group: u64) -> impl Iterator<Item = (u64, &MessageRange)> {
        self.groups
            .range(IndexEntry::new(group, 0)..=IndexEntry::last_of(group))
            .map(|entry| (entry.id, &self.by_id[&entry.id]))
    }

    /// Removes and returns the messages that have one of these ids and match `predicate`.
    pub fn extract(
        &mut self,
        ids: Range<u64>,
        predicate: impl Fn(&MessageMeta) -> bool,
    ) -> Vec<(u64, MessageRange)> {
        let matching_ids = self
            .overlapping(ids.clone())
            .filter(|(_, range)| predicate(&range.meta))
            .map(|(id, _)| id)
            .collect::<Vec<_>>();

        let mut extracted = Vec::with_capacity(matching_ids.len());
        for mut id in matching_ids {
            let Some(mut range) = self.remove(id) else {
                continue;
            };

            if id < ids.start {
                let rest = range.split((ids.start - id) as u32);
                self.insert(id, std::mem::replace(&mut range, rest));
                id = ids.start;
            }
            if id + u64::from(range.count) > ids.end {
                let rest = range.split((ids.end - id) as u32);
                self.insert(ids.end, rest);
            }
            extracted.push((id, range));
        }
        extracted
    }

    /// Adds a range. It is merged into the preceding range if the two are adjacent and have the same properties.
    pub fn insert(&mut self, id: u64, range: MessageRange) {
        *self.counter_mut(range.meta.visibility) += u64::from(range.count);
        self.bytes += u64::from(range.bytes);

        if let Some((first, previous)) = self.by_id.range_mut(..id).next_back()
            && first + u64::from(previous.count) == id
            && previous.is_continued_by(&range)
        {
            previous.count += range.count;
            previous.bytes = previous.bytes.saturating_add(range.bytes);
            return;
        }

        self.update_indexes(id, &range.meta, IndexChange::Insert);
        let group = range.meta.group;
        let mut is_first = true;
        if group != 0 {
            let first = self.group_ranges(group).next().map(|(first, _)| first);
            is_first = first.is_none_or(|first| id < first);
            if is_first && let Some(first) = first {
                self.ready.remove(&first);
            }
            self.groups.insert(IndexEntry::new(group, id));
        }

        if is_first && self.limits.is_ready(&range.meta) {
            self.ready.insert(id);
        }
        self.by_id.insert(id, range);
    }

    fn remove(&mut self, id: u64) -> Option<MessageRange> {
        let range = self.by_id.remove(&id)?;
        *self.counter_mut(range.meta.visibility) -= u64::from(range.count);
        self.bytes -= u64::from(range.bytes);
        self.update_indexes(id, &range.meta, IndexChange::Remove);
        self.ready.remove(&id);

        // The next range of the group may now be the first one.
        if self.groups.remove(&IndexEntry::new(range.meta.group, id)) {
            let first = self.group_ranges(range.meta.group).next();
            if let Some((first_id, first_range)) = first
                && self.limits.is_ready(&first_range.meta)
            {
                self.ready.insert(first_id);
            }
        }
        Some(range)
    }

    /// Adds a range to the indexes `timers`, `moving`, `exhausted` and `expiries` as needed, or removes it from them.
    /// The caller updates `ready` and `groups`.
    fn update_indexes(&mut self, id: u64, meta: &MessageMeta, change: IndexChange) {
        if let Visibility::DelayedUntil(until) | Visibility::InFlightUntil(until) = meta.visibility
        {
            change.apply(&mut self.timers, IndexEntry::new(until, id));
        }
        if let MessageState::Moving(moving) = &meta.state {
            change.apply(&mut self.moving, IndexEntry::new(moving.sequence(id), id));
        } else if self.limits.is_exhausted(meta) {
            change.apply(&mut self.exhausted, id);
        } else if let Some(expiry) = self.limits.expiry(meta)
            && !matches!(meta.visibility, Visibility::InFlightUntil(_))
        {
            change.apply(&mut self.expiries, IndexEntry::new(expiry, id));
        }
    }

    const fn counter_mut(&mut self, visibility: Visibility) -> &mut u64 {
        match visibility {
            Visibility::Ready => &mut self.counts.ready,
            Visibility::DelayedUntil(_) => &mut self.counts.delayed,
            Visibility::InFlightUntil(_) => &mut self.counts.in_flight,
            Visibility::Moving => &mut self.counts.moving,
        }
    }

    /// Marks messages as ready if their delay or visibility timeout has passed.
    pub fn advance(&mut self, now: ClockReading) {
        while let Some(&IndexEntry { key: until, id }) = self.timers.first()
            && until <= now.monotonic_ms
            && let Some(mut range) = self.remove(id)
        {
            range.meta.visibility = Visibility::Ready;
            self.insert(id, range);
        }
    }

    /// Restarts the visibility timeout of every message that is in flight according to the log.
    pub fn restart_timeouts(&mut self, now: ClockReading) {
        for (id, mut range) in self.extract(0..u64::MAX, MessageMeta::is_in_flight) {
            range.meta.start_timer(now);
            self.insert(id, range);
        }
    }
}
