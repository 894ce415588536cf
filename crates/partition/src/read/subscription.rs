//! Pushes new records to a connection's subscriptions. Each subscription has a position in every partition.
//!
//! All subscriptions of a connection share one scan of the log: each record is read once for all of them. A record is
//! sent once, however many patterns match it. A subscription may start further back than the others, for example the
//! second pattern of a persistent consumer. The older records are then sent for that subscription only. To make this
//! possible, each subscription has two offsets in each partition: `start`, where it began, and `next`, the first record
//! that it has not passed yet.
//!
//! A record is sent for subscription A if it matches A and is at or after A's `next`. But the record is skipped if it
//! also matches a subscription B and lies between B's `start` and B's `next`, because it was already sent for B.
//!
//! The scan covers the partitions of all streams that a pattern overlaps, including streams that are created later. It
//! begins a partition only when it has passed that partition's fences (see `crate::streams`).
//!
//! Subscribers choose their patterns, so a topic may have to be compared with thousands of patterns. A push
//! therefore stops after a limited number of comparisons, if necessary in the middle of a batch. The next
//! push continues there.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use aklight_auth::Acl;
use aklight_common::tree::PatternTree;
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern};
use aklight_log::Batch;

use super::reader::{self, RecordSink};
use super::remote::{prefetch, try_read};
use super::subscription_quota::SubscriptionPermit;
use crate::error::{LogGap, StoreError};
use crate::partition::{PartitionProxy, Partitions, find_in};
use crate::streams::StreamTable;

/// The maximum number of patterns that one connection can subscribe to. Each pattern needs memory: a few
/// bytes per partition, and a branch in the tree of patterns.
pub const SUBSCRIPTIONS_MAX: usize = 10_000;

/// Limits the work of one push, which is one round of sending records to a subscriber. A push matches topics against
/// the tree of subscribed patterns, and stops after it has visited this many nodes. That takes a few milliseconds.
pub const MATCH_NODES_MAX: usize = 1 << 16;

/// `push` matches topics against a tree of the subscribed patterns. A call that visits more tree nodes than this counts
/// as expensive, because it delays other work noticeably.
const MATCH_NODES_EXPENSIVE: usize = 1 << 12;

/// The maximum number of partitions that one push reads. It limits the memory for the records of a subscriber that lags
/// in many partitions. The next push continues with the next partition.
const PUSH_READS_MAX: usize = 16;

#[derive(Debug)]
struct SubscriptionPosition {
    pattern: Pattern,
    start: PartitionOffsets,
    /// A lower bound for this subscription's position in each partition. The actual position is the higher of `next`
    /// and [`SubscriptionSet::cursor`], the read position that all subscriptions of the connection share. `next`
    /// initially equals `start`. When a new subscription starts at older records, this subscription's actual position
    /// is first saved in `next`, and then `cursor` is moved back.
    next: PartitionOffsets,
    _permit: Option<Box<SubscriptionPermit>>,
}

/// The subscriptions of one connection.
#[derive(Default)]
pub struct SubscriptionSet {
    patterns: PatternTree<SubscriptionPosition>,
    // The offset at which the next call of `push` continues to read, by partition. It is the lowest position of any
    // subscription. Exactly the partitions that are read have an entry.
    cursor: PartitionOffsets,
    // The index in `cursor` of the partition that is pushed next.
    next_index: usize,
    /// The partitions whose last read has failed, each with the reason.
    read_errors: BTreeMap<PartitionId, String>,
    // The version of the table of streams that `cursor` reflects, and the id of the first partition that it lacked.
    streams_version: u64,
    next_partition: PartitionId,
    // For each partition, the highest offset that reading for this connection has ever reached.
    max_cursor: PartitionOffsets,
    // An upper bound for the positions of all subscriptions, by partition.
    max_position: PartitionOffsets,
    // The permissions of the subscriber, as of the last push. Records on topics that it may not read are not sent.
    acl: Acl,
    // The number of times that a pattern was added or removed, or the permissions changed.
    generation: u64,
    is_expensive: bool,
}

/// The result of sending new records to the subscriptions of a connection.
#[derive(Debug, Default)]
pub struct PushResult {
    /// The number of records sent.
    pub records: u64,
    /// Whether more records can be sent immediately.
    pub has_more: bool,
    /// The parts of the log that could not be read and were skipped.
    pub gaps: Vec<LogGap>,
    /// The number of partitions that were read.
    reads: usize,
}

impl SubscriptionSet {
    /// Whether there are no subscriptions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    /// Returns the number of subscribed patterns.
    #[must_use]
    pub fn len(&self) -> usize {
        self.patterns.len()
    }

    /// Whether a pattern is subscribed to.
    #[inline]
    pub fn contains(&self, pattern: &Pattern) -> bool {
        self.patterns.get(pattern).is_some()
    }

    /// Returns the subscribed patterns, in no particular order.
    pub fn patterns(&mut self) -> Vec<Pattern> {
        let mut patterns = Vec::new();
        self.patterns
            .for_each_mut(&mut |position| patterns.push(position.pattern.clone()));
        patterns
    }

    /// Whether the last push of records to this connection was expensive. If so, the caller should run the next push in
    /// a way that does not block other tasks.
    #[must_use]
    pub fn is_expensive(&self) -> bool {
        self.is_expensive
    }

    /// Returns the offset from which a partition's records must still be checked against this connection's
    /// subscriptions.
    #[must_use]
    pub fn next(&self, partition: PartitionId) -> Offset {
        self.cursor.get(partition)
    }

    /// Returns the result of [`Self::next`] for each partition that is read.
    #[must_use]
    pub const fn positions(&self) -> &PartitionOffsets {
        &self.cursor
    }

    /// Returns the position to store for an ACK. This is the offset after the acknowledged record, but never past a
    /// record that still has to be sent for another subscribed pattern.
    ///
    /// After reconnecting, a client may acknowledge a record that this connection has not sent yet. If the client has
    /// only one pattern, it must already have all earlier records too, so delivery continues after the acknowledged
    /// record.
    pub fn acknowledge(&mut self, partition: PartitionId, offset: Offset) -> Offset {
        let next = offset.next();
        if self.is_empty() || !self.cursor.contains(partition) {
            return next;
        }
        if self.len() == 1 && next > self.max_cursor.get(partition) {
            self.advance_to(partition, next);
        }
        next.min(self.cursor.get(partition))
    }

    /// Subscribes to a pattern. `start` holds the offset in each partition at which delivery begins. Does nothing if
    /// the pattern is already subscribed to.
    pub fn subscribe(
        &mut self,
        streams: &StreamTable,
        pattern: &Pattern,
        mut start: PartitionOffsets,
        permit: Option<Box<SubscriptionPermit>>,
    ) {
        if self.contains(pattern) {
            return;
        }
        if self.is_empty() {
            self.cursor = PartitionOffsets::default();
            self.max_position = PartitionOffsets::default();
            self.streams_version = streams.version();
            self.next_partition = streams.next_partition();
        }

        self.follow_streams(streams);
        self.generation += 1;
        let covered = streams.covering(std::slice::from_ref(pattern));
        // A position may come from a broker that already knows a newer partition.
        start.retain(|id, _| id >= streams.next_partition() || covered.binary_search(&id).is_ok());

        for id in covered {
            let first = start.get(id);
            if !self.cursor.contains(id) {
                self.cursor.set(id, first);
                continue;
            }
            let cursor = self.cursor.get(id);
            if first < cursor {
                self.patterns
                    .for_each_mut(&mut |position| position.next.raise(id, cursor));
                self.cursor.set(id, first);
            }
        }

        for (id, first) in start.iter() {
            self.max_position.raise(id, first);
        }
        let position = SubscriptionPosition {
            pattern: pattern.clone(),
            next: start.clone(),
            start,
            _permit: permit,
        };
        self.patterns.insert(pattern, position);
    }

    /// Subscribes to a pattern as if the cluster had only the stream `default`, with the partitions of `start`. With
    /// this, a protocol server can test its encoding of records without a store.
    pub fn subscribe_without_streams(&mut self, pattern: &Pattern, start: PartitionOffsets) {
        self.subscribe(&StreamTable::new(start.len() as u32), pattern, start, None);
    }

    /// Begins to read the new partitions that a pattern overlaps, and stops reading the deleted ones.
    #[inline]
    fn follow_streams(&mut self, streams: &StreamTable) {
        if streams.version() > self.streams_version {
            self.update_partitions(streams);
        }
    }

    #[cold]
    fn update_partitions(&mut self, streams: &StreamTable) {
        for positions in [
            &mut self.cursor,
            &mut self.max_cursor,
            &mut self.max_position,
        ] {
            positions.retain(|id, _| !streams.is_deleted(id));
        }

        let cursor = &mut self.cursor;
        let first_new = self.next_partition;
        for stream in streams.iter() {
            if stream.ranges.iter().all(|range| range.first < first_new.0) {
                continue;
            }
            self.patterns.for_each_mut(&mut |position| {
                for id in stream
                    .partitions()
                    .filter(|id| *id >= first_new && stream.overlaps(&position.pattern))
                {
                    let mut first = position.start.get(id);
                    if cursor.contains(id) {
                        first = first.min(cursor.get(id));
                    }
                    cursor.set(id, first);
                }
            });
        }

        self.streams_version = streams.version();
        self.next_partition = streams.next_partition();
        self.next_index = 0;
    }

    /// Whether the records that precede a partition in older partitions were read.
    fn has_passed_fences(&self, streams: &StreamTable, partition: PartitionId) -> bool {
        let position = |id| self.cursor.contains(id).then(|| self.cursor.get(id));
        streams
            .range_of(partition)
            .is_some_and(|range| range.is_reached(position))
    }

    /// Whether the subscriber may read some topic of a partition's stream.
    fn may_read(&self, streams: &StreamTable, partition: PartitionId) -> bool {
        if self.acl.is_unlimited() {
            return true;
        }
        let Some(stream) = streams.for_partition(partition) else {
            return false;
        };
        stream.is_default()
            || stream
                .topics
                .iter()
                .any(|claim| !self.acl.readable(claim).is_empty())
    }

    /// Removes a pattern.
    pub fn unsubscribe(&mut self, pattern: &Pattern) {
        self.patterns.remove(pattern);
        self.generation += 1;
    }

    /// Sets the subscriber's permissions. Later pushes skip the topics that these permissions do not allow it to read.
    #[inline]
    pub fn set_acl(&mut self, acl: Acl) {
        if !self.acl.is_same(&acl) {
            self.acl = acl;
            self.generation += 1;
        }
    }

    /// Returns how far this connection lags: the number of readable records that were not checked against its
    /// subscriptions yet.
    #[must_use]
    #[inline]
    pub fn lag(&self, partitions: &Partitions) -> u64 {
        let open = partitions.proxies();
        self.cursor
            .iter()
            .filter_map(|(id, cursor)| {
                let partition = find_in(&open, id)?;
                Some(partition.end().0.saturating_sub(cursor.0))
            })
            .sum()
    }

    /// Calls `sink` with the next records that are to be sent to the subscriptions. Makes at most one read in each
    /// partition, so more records may remain (see [`PushResult::has_more`]).
    ///
    /// # Errors
    /// When the log cannot be read at all.
    #[inline]
    pub fn push(
        &mut self,
        partitions: &Partitions,
        sink: RecordSink<'_>,
    ) -> Result<PushResult, StoreError> {
        self.push_batches(partitions, &mut |pending, batch| {
            Ok((pending.deliver_to(batch, sink)?, batch.header.end_offset()))
        })
    }

    /// Calls `deliver` with the next batches that may hold records for the subscriptions. Makes at most one read in
    /// each partition, so more records may remain (see [`PushResult::has_more`]).
    ///
    /// # Errors
    /// When the log cannot be read at all, or `deliver` fails.
    #[inline]
    pub fn push_batches(
        &mut self,
        partitions: &Partitions,
        deliver: DeliverFn<'_>,
    ) -> Result<PushResult, StoreError> {
        self.push_ranges(partitions, deliver, |this, partition| {
            this.next(partition.id)..partition.end()
        })
    }

    /// Returns why the records of a partition are not delivered, if its last read has failed.
    #[must_use]
    pub fn read_error(&self) -> Option<&str> {
        self.read_errors.values().next().map(String::as_str)
    }

    /// Like [`Self::push_batches`]. `next_range` returns the next offsets that must be read in a partition. They must
    /// begin at this connection's position.
    pub(super) fn push_ranges(
        &mut self,
        partitions: &Partitions,
        deliver: DeliverFn<'_>,
        next_range: impl Fn(&mut Self, &PartitionProxy) -> Range<Offset>,
    ) -> Result<PushResult, StoreError> {
        let open = partitions.proxies();
        let streams = partitions.streams();
        self.follow_streams(&streams);
        self.read_errors.retain(|id, _| !streams.is_deleted(*id));

        // If this push continues an earlier one, the partitions that it leaves out may have new records.
        let mut pushed = PushResult {
            has_more: self.next_index > 0,
            ..PushResult::default()
        };
        let nodes_visited = Cell::new(0);
        while let Some(id) = self.cursor.partition_at(self.next_index)
            && pushed.reads < PUSH_READS_MAX
        {
            self.next_index += 1;
            let Some(partition) = find_in(&open, id) else {
                continue;
            };
            let range = next_range(self, partition);
            if range.is_empty() || !self.has_passed_fences(&streams, id) {
                self.poll_if_remote(&streams, partition);
                continue;
            }

            // A partition that the subscriber may not read is skipped, so its gaps are not reported either.
            let reached = if self.may_read(&streams, id) {
                pushed.reads += 1;
                let pending = self.pending_records(id, range.start, range.end, &nodes_visited);
                let gaps = pushed.gaps.len();
                let delivered = pending.deliver_batches(partition, deliver, &mut pushed);
                match &delivered {
                    Ok(Some(_)) => {
                        self.read_errors.remove(&id);
                    }
                    Ok(None) => {
                        if let Some(error) = partition.context.cache.error(id, range.start) {
                            self.read_errors.insert(id, error);
                        }
                    }
                    Err(error) => {
                        self.read_errors.insert(id, error.to_string());
                    }
                }

                let Some(reached) = delivered? else {
                    continue;
                };
                if pushed.gaps.len() > gaps
                    && reached <= partition.start_offset()
                    && !self.may_have_lost(&streams, partition, range.start)
                {
                    pushed.gaps.truncate(gaps);
                }
                reached
            } else {
                range.end
            };
            self.advance_to(id, reached);
            pushed.has_more |= !next_range(self, partition).is_empty();
            self.poll_if_remote(&streams, partition);
        }

        if self.next_index < self.cursor.len() {
            pushed.has_more = true;
        } else {
            self.next_index = 0;
        }
        self.is_expensive = nodes_visited.get() > MATCH_NODES_EXPENSIVE;
        Ok(pushed)
    }

    /// Waits in the background for the next records of a partition on another broker, if all others were read.
    #[inline]
    fn poll_if_remote(&self, streams: &StreamTable, partition: &Arc<PartitionProxy>) {
        if !partition.is_local()
            && self.next(partition.id) >= partition.end()
            && self.may_read(streams, partition.id)
        {
            prefetch(partition, partition.end());
        }
    }

    /// Whether retention may have deleted a record at or after `from` that a subscription has missed.
    #[cold]
    fn may_have_lost(
        &mut self,
        streams: &StreamTable,
        partition: &PartitionProxy,
        from: Offset,
    ) -> bool {
        let mut has_lost = false;
        let local = partition.local();
        self.patterns
            .for_each_mut(&mut |SubscriptionPosition { pattern, .. }| {
                let in_topics = || {
                    local
                        .as_ref()
                        .is_none_or(|replica| replica.topics.has_lost(pattern, from))
                };
                has_lost = has_lost || streams.may_have_lost(partition.id, pattern, in_topics);
            });
        has_lost
    }

    /// Returns a filter that selects the records to send to this connection, from the offset `from` up to the last
    /// stable offset `end`. The filter counts its pattern-matching steps in `nodes_visited`, so that the caller can
    /// limit the work.
    #[must_use]
    pub fn pending_records<'a>(
        &'a self,
        partition: PartitionId,
        from: Offset,
        end: Offset,
        nodes_visited: &'a Cell<usize>,
    ) -> PendingRecords<'a> {
        PendingRecords {
            subscriptions: self,
            partition,
            from,
            end,
            nodes_visited,
        }
    }

    /// Records that all records before `reached` were checked against this connection's subscriptions.
    pub fn advance_to(&mut self, partition: PartitionId, reached: Offset) {
        self.cursor.set(partition, reached);
        self.max_cursor.raise(partition, reached);
        self.max_position.raise(partition, reached);
    }
}

/// The records of a partition that are to be sent to the subscriptions of one connection.
#[derive(Clone, Copy)]
pub struct PendingRecords<'a> {
    subscriptions: &'a SubscriptionSet,
    /// The partition.
    pub partition: PartitionId,
    /// The offset from which records are matched against the subscriptions.
    pub from: Offset,
    /// The last stable offset.
    pub end: Offset,
    nodes_visited: &'a Cell<usize>,
}

/// A callback that sends a batch's matching records to a subscriber. It returns how many records it sent, and the
/// offset after the last record that it examined.
pub type DeliverFn<'a> =
    &'a mut dyn FnMut(&PendingRecords<'_>, &Batch) -> Result<(u64, Offset), StoreError>;

impl PendingRecords<'_> {
    /// Returns the offset that was reached, or `None` if the records have not arrived from another broker yet.
    fn deliver_batches(
        mut self,
        proxy: &Arc<PartitionProxy>,
        deliver: DeliverFn<'_>,
        pushed: &mut PushResult,
    ) -> Result<Option<Offset>, StoreError> {
        let end = self.end;
        if !reader::is_short_range(self.from, end)
            && let Some(partition) = proxy.local()
        {
            // The search for the next matching record locks the log's index, so it must be short. If it takes too long,
            // `predicate` accepts any topic, which ends the search. Non-matching records are filtered out later.
            let predicate = |topic: &str| self.is_over_budget() || self.is_subscribed(topic);
            let next_match = partition.log.next_with_topics(self.from, end, &predicate);
            if partition.is_indexed(self.from) {
                self.from = next_match;
            }
        }

        let (batches, covered) = match try_read(proxy, self.from, end) {
            None => return Ok(None),
            Some(Err(StoreError::Gap(gap))) => {
                let resume = gap.resume.max(self.from.next()).min(end);
                pushed.gaps.push(gap);
                return Ok(Some(resume));
            }
            Some(read) => read?,
        };

        let mut reached = if batches.is_empty() {
            covered
        } else {
            self.from
        };
        for batch in &batches {
            let (sent, upto) = deliver(&self, batch)?;
            pushed.records += sent;
            reached = upto;
            if upto < batch.header.end_offset() {
                break;
            }
        }
        Ok(Some(reached))
    }

    /// Calls `sink` with each record of `batch` that the subscriptions must receive. Returns the number of these
    /// records.
    ///
    /// # Errors
    /// When the stored records do not decode.
    pub fn deliver_to(&self, batch: &Batch, sink: RecordSink<'_>) -> Result<u64, StoreError> {
        let mut sent = 0;
        for record in reader::records(batch, self.from) {
            let (offset, record) = record?;
            if self.should_deliver(offset, record.topic) {
                sink(self.partition, offset, &record);
                sent += 1;
            }
        }
        Ok(sent)
    }

    /// Returns the number of times that a pattern was added or removed, or the permissions changed. A cached decision
    /// on whether a topic matches is valid only until this number changes.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.subscriptions.generation
    }

    /// Whether all subscriptions are at or before `from`, the offset at which this read of the partition starts. If so,
    /// none has seen these records yet, and the topic alone decides whether a record is sent.
    #[must_use]
    pub fn is_aligned(&self) -> bool {
        self.subscriptions.max_position.get(self.partition) <= self.from
    }

    /// Whether the current call of `push` has done too much work and must stop. The work is the number of nodes visited
    /// in the tree of subscribed patterns, and the limit is `MATCH_NODES_MAX`.
    #[must_use]
    pub fn is_over_budget(&self) -> bool {
        self.nodes_visited.get() > MATCH_NODES_MAX
    }

    /// Whether there is a subscription for a topic.
    #[must_use]
    pub fn is_subscribed(&self, topic: &str) -> bool {
        let mut is_subscribed = false;
        self.matches(topic, &mut |_| {
            is_subscribed = true;
            ControlFlow::Break(())
        });
        is_subscribed
    }

    /// Whether the record at `offset` must be sent to the subscriber. Several of its subscriptions may match `topic`.
    /// The record is sent if one of them still needs it and none of them has delivered it already.
    #[must_use]
    pub fn should_deliver(&self, offset: Offset, topic: &str) -> bool {
        let mut pending = false;
        let mut sent = false;
        self.matches(topic, &mut |position| {
            let next = position.next.get(self.partition);
            pending |= next <= offset;
            sent |= position.start.get(self.partition) <= offset && offset < next;
            if sent {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        pending && !sent
    }

    fn matches(
        &self,
        topic: &str,
        visit: &mut dyn FnMut(&SubscriptionPosition) -> ControlFlow<()>,
    ) {
        if !self.subscriptions.acl.can_read(topic.as_bytes()) {
            return;
        }
        let mut count = self.nodes_visited.get();
        self.subscriptions
            .patterns
            .matches(topic, &mut count, visit);
        self.nodes_visited.set(count);
    }
}
