//! Tracks for subscribers which parts of the log hold records for their pattern.
//!
//! A subscriber normally looks at every new record. If 10,000 subscribers each want a different topic, every record is
//! examined 10,000 times but sent only once. So one task, the scanner, matches each new topic against the patterns of
//! all [`PatternWatch`]es. For each pattern that matches, it stores the offsets of the batch and wakes the pattern's
//! subscribers. The scanner runs only while there is a watch.
//!
//! Each pattern has a list of offset ranges. Invariant: each record before the scanner's position that matches a
//! pattern lies in one of that pattern's ranges. A range may also hold other records, so a pattern needs only a few
//! ranges, however far its subscribers lag.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::tree::PatternTree;
use aklight_common::{Offset, PartitionId, Pattern, boxed};
use aklight_log::Batch;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::remote::{prefetch, try_read};
use super::subscription::{DeliverFn, MATCH_NODES_MAX, PushResult, SubscriptionSet};
use crate::error::StoreError;
use crate::partition::{PartitionProxy, Partitions, find_in};
use crate::streams::StreamTable;

/// The maximum number of offset ranges that a pattern keeps for a partition. At the limit, the two oldest are merged,
/// so a subscriber that lags that far also reads the records between them.
const RANGES_MAX: usize = 8;

/// The patterns that are watched on this broker.
pub struct WatchRegistry {
    partitions: Arc<Partitions>,
    /// `PartitionProxy::scanned` changes only while this is locked.
    patterns: Mutex<WatchedPatterns>,
}

#[derive(Default)]
struct WatchedPatterns {
    tree: PatternTree<WatchedPattern>,
    scanner: Option<AbortOnDropHandle<()>>,
    /// The number of times that a pattern was added or removed.
    generation: u64,
}

/// Whether a pattern overlaps each stream, for one generation of the patterns.
#[derive(Default)]
struct WatchedStreams {
    generation: u64,
    by_id: BTreeMap<u64, bool>,
}

struct WatchedPattern {
    pattern: Pattern,
    watches: Cell<usize>,
    ranges: watch::Sender<BTreeMap<PartitionId, MatchRanges>>,
}

/// The parts of one partition that may hold records for a pattern, oldest first.
#[derive(Default)]
struct MatchRanges(VecDeque<Range<Offset>>);

impl MatchRanges {
    fn add(&mut self, new: Range<Offset>) {
        match self.0.back_mut() {
            Some(last) if last.end >= new.start => last.end = new.end,
            _ => {
                if self.0.len() == RANGES_MAX
                    && let Some(oldest) = self.0.pop_front()
                {
                    self.0[0].start = oldest.start;
                }
                self.0.push_back(new);
            }
        }
    }

    /// Returns the next offsets that a subscriber at `position` must read. If it need not read any, the range is empty
    /// and begins at the offset to which the subscriber may skip.
    fn next_range(&self, position: Offset, scanned: Offset) -> Range<Offset> {
        let next = self.0.iter().find(|range| range.end > position).cloned();
        let next = next.unwrap_or(scanned..scanned);
        next.start.max(position)..next.end.max(position)
    }
}

impl WatchedPattern {
    fn add_range(&self, partition: PartitionId, range: Range<Offset>) {
        self.ranges
            .send_modify(|ranges| ranges.entry(partition).or_default().add(range));
    }
}

impl WatchRegistry {
    /// Creates a registry without watches.
    pub fn new(partitions: Arc<Partitions>) -> Arc<Self> {
        Arc::new(Self {
            partitions,
            patterns: Mutex::default(),
        })
    }

    /// Begins to watch a pattern.
    pub fn watch(self: &Arc<Self>, pattern: Pattern) -> PatternWatch {
        let mut patterns = self.patterns.lock();
        if patterns.scanner.is_none() {
            let open = self.partitions.proxies();
            let streams = self.partitions.streams();
            for partition in open
                .iter()
                .filter(|it| has_scanned_fences(&open, &streams, it.id))
            {
                partition
                    .scanned
                    .store(partition.end().0, Ordering::Release);
            }
            patterns.scanner = Some(AbortOnDropHandle::new(tokio::spawn(self.clone().scan())));
        }

        let ranges = if let Some(entry) = patterns.tree.get(&pattern) {
            entry.watches.update(|watches| watches + 1);
            entry.ranges.subscribe()
        } else {
            // All records scanned so far count as possible matches, because they were not checked for this pattern.
            let past = |it: &Arc<PartitionProxy>| {
                (it.id, MatchRanges(VecDeque::from([Offset(0)..scanned(it)])))
            };
            let covering = self.partitions.covering(std::slice::from_ref(&pattern));
            let (ranges, receiver) = watch::channel(covering.iter().map(past).collect());
            patterns.tree.insert(
                &pattern,
                WatchedPattern {
                    pattern: pattern.clone(),
                    watches: Cell::new(1),
                    ranges,
                },
            );
            patterns.generation += 1;
            if covering.iter().any(|it| !it.is_local()) {
                // The scanner begins to poll the other brokers.
                self.partitions.notify_readers();
            }
            receiver
        };

        PatternWatch {
            watches: self.clone(),
            pattern,
            ranges,
        }
    }

    #[boxed]
    async fn scan(self: Arc<Self>) {
        let mut commits = self.partitions.commits.subscribe();
        let mut watched = WatchedStreams::default();
        loop {
            commits.mark_unchanged();
            let mut has_more = false;
            let open = self.partitions.proxies();
            let streams = self.partitions.streams();
            for partition in open.iter() {
                if !partition.is_local() && !self.is_watched(&streams, partition, &mut watched) {
                    continue;
                }
                if scanned(partition) < partition.end() {
                    has_more |= has_scanned_fences(&open, &streams, partition.id)
                        && self.scan_next(partition);
                }
                if !partition.is_local() && scanned(partition) >= partition.end() {
                    prefetch(partition, partition.end());
                }
            }

            // A deleted partition frees its disk space only when the last reference is dropped.
            drop(open);
            if has_more {
                tokio::task::yield_now().await;
            } else if commits.changed().await.is_err() {
                return;
            }
        }
    }

    /// Whether a pattern overlaps the stream of a partition. If none does, its records are skipped, so that they need not
    /// be fetched from another broker.
    fn is_watched(
        &self,
        streams: &StreamTable,
        partition: &PartitionProxy,
        cache: &mut WatchedStreams,
    ) -> bool {
        let Some(stream) = streams.for_partition(partition.id) else {
            return false;
        };
        let patterns = &mut *self.patterns.lock();
        if cache.generation != patterns.generation {
            *cache = WatchedStreams {
                generation: patterns.generation,
                by_id: BTreeMap::new(),
            };
        }

        let is_watched = *cache.by_id.entry(stream.id).or_insert_with(|| {
            let mut any = false;
            patterns
                .tree
                .for_each_mut(&mut |it| any = any || stream.overlaps(&it.pattern));
            any
        });
        if !is_watched && has_scanned_fences(&self.partitions.proxies(), streams, partition.id) {
            partition
                .scanned
                .fetch_max(partition.end().0, Ordering::AcqRel);
        }
        is_watched
    }

    /// Scans the next batches of a partition. Returns whether there are more.
    fn scan_next(&self, partition: &Arc<PartitionProxy>) -> bool {
        let id = partition.id;
        let end = partition.end();
        let Some(read) = try_read(partition, scanned(partition), end) else {
            return false;
        };
        let (batches, _) = read.unwrap_or_default();
        let (tree, mut nodes_visited) = (&mut self.patterns.lock().tree, 0);

        // The position is read again under the lock, because a scanner that is being stopped can still change it.
        let mut from = scanned(partition);
        let mut is_complete = !batches.is_empty();
        for batch in &batches {
            let upto = batch.header.end_offset();
            is_complete =
                upto <= from || match_batch(tree, id, batch, from..upto, &mut nodes_visited);
            if !is_complete {
                break;
            }
            from = from.max(upto);
        }

        if !is_complete && from < end {
            // The unscanned records count as possible matches for every pattern. Each subscriber then reads them itself,
            // and sees any read error.
            tree.for_each_mut(&mut |watched| watched.add_range(id, from..end));
            from = end;
        }
        partition.scanned.store(from.0, Ordering::Release);
        from < end
    }
}

/// Returns the offset up to which a partition's records were matched against the patterns.
fn scanned(partition: &PartitionProxy) -> Offset {
    Offset(partition.scanned.load(Ordering::Acquire))
}

/// Whether the scanner has passed the fences of a partition. A subscriber that it woke earlier could not read the
/// partition yet, and would not be woken again.
fn has_scanned_fences(
    open: &[Arc<PartitionProxy>],
    streams: &StreamTable,
    partition: PartitionId,
) -> bool {
    let position = |id| Some(find_in(open, id).map_or(Offset(0), |older| scanned(older)));
    streams
        .range_of(partition)
        .is_some_and(|range| range.is_reached(position))
}

/// Adds the offset range `range` to every pattern that matches a topic of the batch. Returns false if the batch does
/// not decode, or if matching has visited so many nodes (`nodes_visited`) that it would delay other tasks.
fn match_batch(
    tree: &PatternTree<WatchedPattern>,
    partition: PartitionId,
    batch: &Batch,
    range: Range<Offset>,
    nodes_visited: &mut usize,
) -> bool {
    let mut visit = |topic| {
        tree.matches(
            std::str::from_utf8(topic).ok()?,
            nodes_visited,
            &mut |watched| {
                watched.add_range(partition, range.clone());
                ControlFlow::Continue(())
            },
        );
        (*nodes_visited <= MATCH_NODES_MAX).then_some(())
    };
    let mut records = batch.stored_records();
    std::iter::from_fn(|| records.next(&mut visit)).all(|record| record.is_ok())
}

/// Tracks where the log has records for one subscriber's pattern. Dropping it ends the watch.
pub struct PatternWatch {
    watches: Arc<WatchRegistry>,
    pattern: Pattern,
    ranges: watch::Receiver<BTreeMap<PartitionId, MatchRanges>>,
}

impl PatternWatch {
    /// Waits until records that may match the pattern have arrived since the last call of `push`.
    pub async fn changed(&mut self) {
        // The sender lives as long as this watch.
        let _ = self.ranges.changed().await;
    }
}

/// Works like [`SubscriptionSet::push_batches`], but skips the parts of the log in which `watches` found no match.
/// `subscriptions` must subscribe only to the patterns of these watches.
pub fn push(
    watches: &mut [PatternWatch],
    subscriptions: &mut SubscriptionSet,
    deliver: DeliverFn<'_>,
) -> Result<PushResult, StoreError> {
    watches
        .iter_mut()
        .for_each(|watch| watch.ranges.mark_unchanged());
    let watches = &*watches;
    let Some(first) = watches.first() else {
        return Ok(PushResult::default());
    };
    subscriptions.push_ranges(
        &first.watches.partitions,
        deliver,
        |subscriptions, partition| skip_to_match(watches, subscriptions, partition),
    )
}

/// Moves a subscriber to the next offsets that it must read, and returns them.
fn skip_to_match(
    watches: &[PatternWatch],
    subscriptions: &mut SubscriptionSet,
    partition: &PartitionProxy,
) -> Range<Offset> {
    // `scanned` must be read before the match ranges. The scanner adds a range before it advances `scanned`, so in this
    // order no match is missed.
    let scanned = scanned(partition);
    let partition = partition.id;
    let position = subscriptions.next(partition);
    let after = |watch: &PatternWatch| {
        Some(
            watch
                .ranges
                .borrow()
                .get(&partition)?
                .next_range(position, scanned),
        )
    };
    let first = watches
        .iter()
        .filter_map(after)
        .filter(|next| !next.is_empty())
        .min_by_key(|next| next.start);

    // The subscriber must not skip past `scanned`, because its other patterns may have matches there that are not
    // recorded yet.
    let limit = scanned.max(position);
    let next = first.map_or(limit..limit, |first| first.start.min(limit)..first.end);
    subscriptions.advance_to(partition, next.start);
    next
}

impl Drop for PatternWatch {
    fn drop(&mut self) {
        let mut patterns = self.watches.patterns.lock();
        let Some(entry) = patterns.tree.get(&self.pattern) else {
            return;
        };
        if entry.watches.replace(entry.watches.get() - 1) == 1 {
            patterns.tree.remove(&self.pattern);
            patterns.generation += 1;
        }
        if patterns.tree.is_empty() {
            patterns.scanner = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_subscriber_skips_no_match_and_reads_only_matches_unless_it_lags(
            matches in prop::collection::vec(any::<bool>(), 0..80),
            start in 0..90_u64,
        ) {
            let mut ranges = MatchRanges(VecDeque::new());
            let matching = (0..).zip(&matches).filter_map(|(offset, is)| is.then_some(offset));
            matching.clone().for_each(|offset| ranges.add(Offset(offset)..Offset(offset + 1)));
            prop_assert!(ranges.0.len() <= RANGES_MAX);
            let (scanned, mut position, mut read) = (Offset(matches.len() as u64), Offset(start), vec![]);
            loop {
                let next = ranges.next_range(position, scanned);
                read.extend(next.start.0..next.end.0);
                position = next.end;
                if next.is_empty() {
                    break;
                }
            }
            prop_assert_eq!(position, scanned.max(Offset(start)));
            let expected: Vec<_> = matching.filter(|offset| *offset >= start).collect();
            prop_assert!(expected.iter().all(|offset| read.contains(offset)));
            prop_assert!(expected.len() >= RANGES_MAX - 1 || read == expected);
        }
    }
}
