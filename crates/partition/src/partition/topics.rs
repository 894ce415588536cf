//! The topics of a partition: how many records each has, and where its newest record is.
//!
//! The topic tree holds the names, so that a search for a pattern visits only names that can match. The statistics of
//! each topic are in a hash table, because updating them there takes a fraction of the time of a walk down the tree.
//! Retention subtracts records from the counts before it deletes them. The last log entry whose records are subtracted
//! (`subtracted_upto`) is stored with the counts. So no record is subtracted twice after a crash between the two steps.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use aklight_common::tree::TopicTree;
use aklight_common::{Offset, Pattern, RaftIndex};
use foldhash::fast::RandomState;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::base::PartitionBase;

/// The number of nodes of the topic tree that a search visits in one step. A step takes less than a millisecond.
const NODES_PER_STEP: usize = 4096;

/// The maximum number of topics in a partition. A limit is needed because clients can invent any number of
/// topics, and each takes a few hundred bytes of memory.
pub const TOPICS_MAX: usize = 1 << 20;

/// The maximum number of topics without records whose end offset a partition remembers.
const EMPTIED_TOPICS_MAX: usize = 4096;

/// The statistics of one topic in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicStats {
    /// The number of the topic's records that retention has not deleted yet.
    pub(crate) records: u64,
    /// The offset of the newest record.
    pub last: u64,
    /// The time of the newest record, in microseconds since the Unix epoch.
    pub last_time_us: u64,
    /// Retention has deleted records of this topic. A reader that resumes before this offset has missed at least one of
    /// them. The offset may be too low, because retention knows only how many records it deleted, not where they were.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) lost_before: u64,
}

const fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[derive(Debug, Default)]
struct CountedTopics {
    names: TopicTree<()>,
    /// The statistics by topic name. The names are kept as bytes, so that a name in a stored record can be looked up
    /// without a check for valid UTF-8.
    stats: HashMap<Box<[u8]>, TopicStats, RandomState>,
    subtracted_upto: Option<RaftIndex>,
    /// The topics whose last record was deleted. A reader's position in such a topic must remain valid.
    emptied: BTreeMap<String, TopicStats>,
}

impl CountedTopics {
    fn insert(&mut self, topic: &str, mut stats: TopicStats) {
        if let Some(emptied) = self.emptied.remove(topic) {
            stats.lost_before = emptied.lost_before;
        }
        self.names.insert(topic, ());
        self.stats.insert(topic.as_bytes().into(), stats);
    }
}

/// The statistics of the topics, in the form that is stored in a checkpoint.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TopicsCheckpoint {
    subtracted_upto: Option<u64>,
    topics: Vec<(String, TopicStats)>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    emptied: BTreeMap<String, TopicStats>,
}

/// What [`TopicIndex::count`] needs to know about a record.
#[derive(Debug, Clone, Copy)]
pub struct CountedRecord<'a> {
    /// The name of the topic.
    pub topic: &'a [u8],
    /// The offset of the record.
    pub offset: Offset,
    /// The time of the record, in microseconds since the Unix epoch.
    pub time_us: u64,
}

/// The topics of a partition.
#[derive(Debug, Default)]
pub struct TopicIndex {
    state: RwLock<CountedTopics>,
    total: AtomicUsize,
    /// Whether the newest records of the topics take all the space that they may, so that no topic can be added.
    is_over_quota: AtomicBool,
}

impl TopicIndex {
    /// Counts committed records, in order.
    pub fn count<'a>(&self, records: impl Iterator<Item = CountedRecord<'a>>) {
        let mut state = self.state.write();
        for CountedRecord {
            topic,
            offset,
            time_us,
        } in records
        {
            let newest = TopicStats {
                records: 1,
                last: offset.0,
                last_time_us: time_us,
                lost_before: 0,
            };
            match state.stats.get_mut(topic) {
                Some(stats) => {
                    stats.last = offset.0;
                    stats.last_time_us = time_us;
                    stats.records += 1;
                }
                // A topic that is not valid UTF-8 is ignored. That should not happen, because topics are checked when
                // records are accepted.
                None => {
                    if let Ok(topic) = std::str::from_utf8(topic) {
                        state.insert(topic, newest);
                    }
                }
            }
        }
        self.total.store(state.stats.len(), Ordering::Relaxed);
    }

    /// Returns the number of topics.
    #[inline]
    pub fn total(&self) -> usize {
        self.total.load(Ordering::Relaxed)
    }

    /// Whether a topic does not begin with `$`.
    pub fn has_client_topics(&self) -> bool {
        self.state
            .read()
            .stats
            .keys()
            .any(|topic| !topic.starts_with(b"$"))
    }

    /// Whether the maximum number of topics is reached.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.total() >= TOPICS_MAX || self.is_over_quota.load(Ordering::Relaxed)
    }

    /// Records whether the partition has exceeded its quota.
    pub fn set_over_quota(&self, is_over_quota: bool) {
        self.is_over_quota.store(is_over_quota, Ordering::Relaxed);
    }

    /// Whether retention has deleted a record at or after `from` whose topic matches a pattern.
    pub(crate) fn has_lost(&self, pattern: &Pattern, from: Offset) -> bool {
        let has_lost_some = self
            .search(pattern)
            .flatten()
            .any(|(_, stats)| stats.lost_before > from.0);
        if has_lost_some {
            return true;
        }

        let state = self.state.read();
        state
            .emptied
            .iter()
            .any(|(topic, stats)| stats.last >= from.0 && pattern.matches(topic))
    }

    /// Returns the statistics of a topic, even if retention has deleted all its records.
    pub fn get_including_emptied(&self, topic: &str) -> Option<TopicStats> {
        let state = self.state.read();
        state
            .stats
            .get(topic.as_bytes())
            .or_else(|| state.emptied.get(topic))
            .copied()
    }

    /// Whether the index has a topic.
    #[inline]
    pub fn contains(&self, topic: &str) -> bool {
        self.state.read().stats.contains_key(topic.as_bytes())
    }

    /// Looks up each of `topics` in this partition. For each one found, returns its index in `topics` and its
    /// statistics.
    pub fn lookup_many(&self, topics: &[&str]) -> Vec<(usize, TopicStats)> {
        let state = self.state.read();
        topics
            .iter()
            .enumerate()
            .filter_map(|(index, topic)| Some((index, *state.stats.get(topic.as_bytes())?)))
            .collect()
    }

    /// Returns the topics that match a pattern, with their statistics.
    pub fn matching(&self, pattern: &Pattern) -> Vec<(String, TopicStats)> {
        self.search(pattern).flatten().collect()
    }

    /// Returns the topics that match a pattern, with their statistics, in several steps. The lock is released between
    /// two steps, so a search through many topics does not delay updates of the statistics for long.
    pub fn search<'a>(
        &'a self,
        pattern: &'a Pattern,
    ) -> impl Iterator<Item = Vec<(String, TopicStats)>> + Send + 'a {
        let mut next = Some(None::<String>);
        std::iter::from_fn(move || {
            let from = next.take()?;
            let state = self.state.read();
            let mut matched = Vec::new();
            let mut visit = |topic: &str, (): &()| {
                if let Some(stats) = state.stats.get(topic.as_bytes()) {
                    matched.push((topic.to_owned(), *stats));
                }
            };
            let rest =
                state
                    .names
                    .matching_bounded(pattern, from.as_deref(), NODES_PER_STEP, &mut visit);
            next = rest.map(Some);
            Some(matched)
        })
    }

    /// Returns the time of the newest record, in microseconds since the Unix epoch, or 0 if there is no record.
    pub(crate) fn latest_us(&self) -> u64 {
        let state = self.state.read();
        state
            .stats
            .values()
            .map(|stats| stats.last_time_us)
            .max()
            .unwrap_or_default()
    }

    /// Returns the log index up to which retention has subtracted records from the topic counts.
    pub fn subtracted_upto(&self) -> Option<RaftIndex> {
        self.state.read().subtracted_upto
    }

    /// Subtracts the records that are about to be deleted from each topic's record count. `start` is the log start
    /// offset before the deletion, `upto` the last log entry that is deleted, and `base` the base afterwards.
    pub(super) fn subtract(
        &self,
        dropped: &BTreeMap<String, u64>,
        start: Offset,
        upto: Option<RaftIndex>,
        base: &PartitionBase,
    ) {
        let state = &mut *self.state.write();
        for (topic, records) in dropped.iter().filter(|(_, records)| **records > 0) {
            let Some(stats) = state.stats.get_mut(topic.as_bytes()) else {
                continue;
            };
            stats.records = stats.records.saturating_sub(*records);

            // Compaction does not move the start, and a reader misses nothing by it.
            if base.bounds.start > start.0 {
                stats.lost_before = base.bounds.start.min(start.0 + records);
            }
            if stats.records == 0 {
                state.emptied.insert(topic.clone(), *stats);
                state.stats.remove(topic.as_bytes());
                state.names.remove(topic);
            } else if stats.last < base.bounds.end
                && let Some(latest) = base.latest(topic)
            {
                stats.last = latest.last;
                stats.last_time_us = latest.last_time_us;
            }
        }

        if state.emptied.len() > EMPTIED_TOPICS_MAX {
            let mut ends: Vec<_> = state.emptied.values().map(|stats| stats.last).collect();
            let excess = state.emptied.len() - EMPTIED_TOPICS_MAX;
            let (_, &mut oldest_kept, _) = ends.select_nth_unstable(excess);
            state.emptied.retain(|_, stats| stats.last >= oldest_kept);
        }
        state.subtracted_upto = state.subtracted_upto.max(upto);
        self.total.store(state.stats.len(), Ordering::Relaxed);
    }

    /// Returns the topics in the form in which a checkpoint saves them.
    pub fn save(&self) -> TopicsCheckpoint {
        let state = self.state.read();
        let mut topics = Vec::new();
        state.names.for_each(&mut |topic, ()| {
            if let Some(stats) = state.stats.get(topic.as_bytes()) {
                topics.push((topic.to_owned(), *stats));
            }
        });

        TopicsCheckpoint {
            subtracted_upto: state.subtracted_upto.map(|index| index.0),
            topics,
            emptied: state.emptied.clone(),
        }
    }

    /// Replaces all topics by those of a checkpoint. A snapshot lists no topics, and has those of its base.
    pub fn restore(&self, saved: TopicsCheckpoint, base: &PartitionBase) {
        let mut state = CountedTopics {
            subtracted_upto: saved.subtracted_upto.map(RaftIndex),
            ..CountedTopics::default()
        };
        if saved.topics.is_empty() {
            for (topic, summary) in base.files.iter().flat_map(|file| file.topics()) {
                let earlier = state
                    .stats
                    .get(topic.as_bytes())
                    .map_or(0, |stats| stats.records);
                let stats = TopicStats {
                    records: earlier + summary.records,
                    last: summary.last,
                    last_time_us: summary.last_time_us,
                    lost_before: 0,
                };
                state.insert(topic, stats);
            }
        }
        for (topic, stats) in saved.topics {
            state.insert(&topic, stats);
        }
        state.emptied = saved.emptied;

        self.total.store(state.stats.len(), Ordering::Relaxed);
        *self.state.write() = state;
    }
}
