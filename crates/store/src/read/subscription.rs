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
//! Subscribers choose their patterns, so a topic may have to be compared with thousands of patterns. A push
//! therefore stops after a limited number of comparisons, if necessary in the middle of a batch. The next
//! push continues there.

use std::cell::Cell;
use std::ops::{ControlFlow, Range};

use aklight_auth::Acl;
use aklight_common::tree::PatternTree;
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_log::Batch;

use super::reader::{self, RecordSink};
use crate::error::{LogGap, StoreError};
use crate::partition::{Partition, Partitions};

/// The maximum number of patterns that one connection can subscribe to. Each pattern needs memory: a few
/// bytes per partition, and a branch in the tree of patterns.
pub const SUBSCRIPTIONS_MAX: usize = 10_000;

/// Limits the work of one push, which is one round of sending records to a subscriber. A push matches topics against
/// the tree of subscribed patterns, and stops after it has visited this many nodes. That takes a few milliseconds.
pub const MATCH_NODES_MAX: usize = 1 << 16;

/// `push` matches topics against a tree of the subscribed patterns. A call that visits more tree nodes than this counts
/// as expensive, because it delays other work noticeably.
const MATCH_NODES_EXPENSIVE: usize = 1 << 12;

#[derive(Debug, Clone)]
struct SubscriptionPosition {
    start: Vec<Offset>,
    /// A lower bound for this subscription's position in each partition. The actual position is the higher of `next`
    /// and [`SubscriptionSet::cursor`], the read position that all subscriptions of the connection share. `next`
    /// initially equals `start`. When a new subscription starts at older records, this subscription's actual position
    /// is first saved in `next`, and then `cursor` is moved back.
    next: Vec<Offset>,
}

/// The subscriptions of one connection.
#[derive(Default)]
pub struct SubscriptionSet {
    patterns: PatternTree<SubscriptionPosition>,
    // The offset at which the next call of `push` continues to read, by partition. It is the lowest position of any
    // subscription.
    cursor: Vec<Offset>,
    // For each partition, the highest offset that reading for this connection has ever reached.
    max_cursor: Vec<Offset>,
    // An upper bound for the positions of all subscriptions, by partition.
    max_position: Vec<Offset>,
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
        self.cursor[partition.0 as usize]
    }

    /// Returns the position to store for an ACK. This is the offset after the acknowledged record, but never past a
    /// record that still has to be sent for another subscribed pattern.
    ///
    /// After reconnecting, a client may acknowledge a record that this connection has not sent yet. If the client has
    /// only one pattern, it must already have all earlier records too, so delivery continues after the acknowledged
    /// record.
    pub fn acknowledge(&mut self, partition: PartitionId, offset: Offset) -> Offset {
        let (index, next) = (partition.0 as usize, offset.next());
        if self.is_empty() {
            return next;
        }
        if self.len() == 1 && next > self.max_cursor[index] {
            self.advance_to(partition, next);
        }
        next.min(self.cursor[index])
    }

    /// Subscribes to a pattern. `start` holds the offset in each partition at which delivery begins. Does nothing if
    /// the pattern is already subscribed to.
    pub fn subscribe(&mut self, pattern: &Pattern, start: Vec<Offset>) {
        if self.patterns.get(pattern).is_some() {
            return;
        }
        if self.is_empty() {
            self.cursor.clone_from(&start);
            self.max_cursor.resize(start.len(), Offset(0));
            self.max_position = vec![Offset(0); start.len()];
        }
        self.generation += 1;
        if self.cursor.iter().zip(&start).any(|(cursor, start)| start < cursor) {
            let cursor = &self.cursor;
            self.patterns.for_each_mut(&mut |position| raise_to(&mut position.next, cursor));
        }
        for (cursor, start) in self.cursor.iter_mut().zip(&start) {
            *cursor = (*cursor).min(*start);
        }
        raise_to(&mut self.max_position, &start);
        self.patterns.insert(pattern, SubscriptionPosition { next: start.clone(), start });
    }

    /// Removes a pattern.
    pub fn unsubscribe(&mut self, pattern: &Pattern) {
        self.patterns.remove(pattern);
        self.generation += 1;
    }

    /// Sets the subscriber's permissions. Later pushes skip the topics that these permissions do not allow it to read.
    pub(crate) fn set_acl(&mut self, acl: Acl) {
        if !self.acl.is_same(&acl) {
            self.acl = acl;
            self.generation += 1;
        }
    }

    /// Returns how far this connection lags: the number of readable records that were not checked against its
    /// subscriptions yet.
    #[must_use]
    pub fn lag(&self, partitions: &Partitions) -> u64 {
        let ends = partitions.iter().map(Partition::end);
        ends.zip(&self.cursor).map(|(end, cursor)| end.0.saturating_sub(cursor.0)).sum()
    }

    /// Calls `sink` with the next records that are to be sent to the subscriptions. Makes at most one read in each
    /// partition, so more records may remain (see [`PushResult::has_more`]).
    ///
    /// # Errors
    /// When the log cannot be read at all.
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
    pub fn push_batches(
        &mut self,
        partitions: &Partitions,
        deliver: DeliverFn<'_>,
    ) -> Result<PushResult, StoreError> {
        let mut pushed = PushResult::default();
        let nodes_visited = Cell::new(0);
        for partition in partitions.iter() {
            let range = self.next(partition.id)..partition.end();
            self.push_range(partition, range, deliver, &nodes_visited, &mut pushed)?;
        }
        self.is_expensive = nodes_visited.get() > MATCH_NODES_EXPENSIVE;
        Ok(pushed)
    }

    /// Reads the next batches within `range` from a partition, and passes them to `deliver`. `range` must begin at this
    /// connection's position.
    pub(super) fn push_range(
        &mut self,
        partition: &Partition,
        range: Range<Offset>,
        deliver: DeliverFn<'_>,
        nodes_visited: &Cell<usize>,
        pushed: &mut PushResult,
    ) -> Result<(), StoreError> {
        if !range.is_empty() {
            let pending = self.pending_records(partition.id, range.start, range.end, nodes_visited);
            let reached = pending.deliver_batches(partition, deliver, pushed)?;
            self.advance_to(partition.id, reached);
            pushed.has_more |= reached < range.end;
        }
        Ok(())
    }

    /// Returns a filter that selects the records to send to this connection, from the offset `from` up to the high
    /// watermark `end`. The filter counts its pattern-matching steps in `nodes_visited`, so that the caller can limit
    /// the work.
    #[must_use]
    pub fn pending_records<'a>(
        &'a self,
        partition: PartitionId,
        from: Offset,
        end: Offset,
        nodes_visited: &'a Cell<usize>,
    ) -> PendingRecords<'a> {
        PendingRecords { subscriptions: self, partition, from, end, nodes_visited }
    }

    /// Records that all records before `reached` were checked against this connection's subscriptions.
    pub fn advance_to(&mut self, partition: PartitionId, reached: Offset) {
        let index = partition.0 as usize;
        self.cursor[index] = reached;
        self.max_cursor[index] = self.max_cursor[index].max(reached);
        self.max_position[index] = self.max_position[index].max(reached);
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
    /// The high watermark.
    pub end: Offset,
    nodes_visited: &'a Cell<usize>,
}

/// A callback that sends a batch's matching records to a subscriber. It returns how many records it sent, and the
/// offset after the last record that it examined.
pub type DeliverFn<'a> =
    &'a mut dyn FnMut(&PendingRecords<'_>, &Batch) -> Result<(u64, Offset), StoreError>;

impl PendingRecords<'_> {
    fn deliver_batches(
        mut self,
        partition: &Partition,
        deliver: DeliverFn<'_>,
        pushed: &mut PushResult,
    ) -> Result<Offset, StoreError> {
        let end = self.end;
        // The index is not used if retention has deleted the records at `from`, because it would skip them silently.
        // The read below reports them as a gap instead.
        if !reader::is_short_range(self.from, end) && self.from >= partition.start() {
            // The search for the next matching record locks the log's index, so it must be short. If it takes too long,
            // `predicate` accepts any topic, which ends the search. Non-matching records are filtered out later.
            let predicate = |topic: &str| self.is_over_budget() || self.is_subscribed(topic);
            self.from = partition.log.next_with_topics(self.from, end, &predicate);
        }
        let batches = match reader::read(partition, self.from, end) {
            Err(StoreError::Gap(gap)) => {
                let resume = gap.resume.max(self.from.next()).min(end);
                pushed.gaps.push(gap);
                return Ok(resume);
            }
            read => read?,
        };
        let mut reached = if batches.is_empty() { end } else { self.from };
        for batch in &batches {
            let (sent, upto) = deliver(&self, batch)?;
            pushed.records += sent;
            reached = upto;
            if upto < batch.header.end_offset() {
                break;
            }
        }
        Ok(reached)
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
        self.subscriptions.max_position[self.partition.0 as usize] <= self.from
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
        let mut any = false;
        self.matches(topic, &mut |_| {
            any = true;
            ControlFlow::Break(())
        });
        any
    }

    /// Whether the record at `offset` must be sent to the subscriber. Several of its subscriptions may match `topic`.
    /// The record is sent if one of them still needs it and none of them has delivered it already.
    #[must_use]
    pub fn should_deliver(&self, offset: Offset, topic: &str) -> bool {
        let index = self.partition.0 as usize;
        let (mut pending, mut sent) = (false, false);
        self.matches(topic, &mut |position| {
            pending |= position.next[index] <= offset;
            sent |= position.start[index] <= offset && offset < position.next[index];
            if sent { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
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
        self.subscriptions.patterns.matches(topic, &mut count, visit);
        self.nodes_visited.set(count);
    }
}

/// Sets each element of `offsets` to the maximum of itself and the corresponding element of `to`.
fn raise_to(offsets: &mut [Offset], to: &[Offset]) {
    for (offset, to) in offsets.iter_mut().zip(to) {
        *offset = (*offset).max(*to);
    }
}
