//! Pushes new records to a connection's subscriptions. Each subscription has a position in every partition.
//!
//! All subscriptions of a connection share one walk over the log: each record is read once for all of them. A
//! record is sent once, however many patterns match it. A subscription may start further back than the
//! others, for example the second pattern of a persistent consumer. The older records are then sent for that
//! subscription only. To make this possible, each subscription has two offsets in each partition: `start`,
//! where it began, and `next`, the first record that it has not passed yet.
//!
//! A record is sent if it matches a subscription and is at or after that subscription's `next`, unless it was
//! sent already. It was sent already if it also matches another subscription and lies between the `start` and
//! the `next` of that other subscription.
//!
//! Subscribers choose their patterns, so a topic may have to be compared with thousands of patterns. A push
//! therefore stops after a limited number of comparisons, if necessary in the middle of a batch. The next
//! push continues there.

use std::cell::Cell;
use std::ops::ControlFlow;

use aklight_common::tree::PatternTree;
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_log::Batch;

use super::reader::{self, Sink};
use crate::error::{Gap, StoreError};
use crate::partition::{Partition, Partitions};

/// The maximum number of patterns that one connection can subscribe to. Each pattern needs memory: a few
/// bytes per partition, and a branch in the tree of patterns.
pub const SUBSCRIPTIONS_MAX: usize = 10_000;

/// A push stops after it has visited this many nodes in the tree of subscribed patterns. That takes a few
/// milliseconds.
pub const MET_MAX: usize = 1 << 16;

/// A push counts as expensive if it visits more nodes of the pattern tree than this limit, because it then
/// delays other work noticeably.
const MET_COSTLY: usize = 1 << 12;

#[derive(Debug, Clone)]
struct SubscriptionPosition {
    start: Vec<Offset>,
    /// A lower bound for this subscription's position in each partition. The actual position is `next` or
    /// [`Live::walk`], whichever is higher. `next` initially equals `start`. It is set to the actual position
    /// whenever `walk` is moved back, which happens when a new subscription starts at older records.
    next: Vec<Offset>,
}

/// The subscriptions of one connection.
#[derive(Default)]
pub struct Live {
    places: PatternTree<SubscriptionPosition>,
    // The offset at which the next push continues to read, by partition. It is the lowest position of any subscription.
    walk: Vec<Offset>,
    // The highest offset up to which records were ever read for this connection, by partition.
    seen: Vec<Offset>,
    // An upper limit of the positions of all subscriptions, by partition.
    furthest: Vec<Offset>,
    // The number of times that a pattern was added or removed.
    changes: u64,
    is_costly: bool,
}

/// The result of sending new records to the subscriptions of a connection.
#[derive(Debug, Default)]
pub struct Pushed {
    /// The number of records sent.
    pub records: u64,
    /// Whether more records can be sent immediately.
    pub more: bool,
    /// The parts of the log that could not be read and were skipped.
    pub gaps: Vec<Gap>,
}

impl Live {
    /// Whether there are no subscriptions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Returns the number of subscribed patterns.
    #[must_use]
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// Whether the last push was so expensive that the next one should run where it does not delay other tasks.
    #[must_use]
    pub fn is_costly(&self) -> bool {
        self.is_costly
    }

    /// Returns the offset of the next record in a partition that is to be checked for this connection.
    #[must_use]
    pub fn next(&self, partition: PartitionId) -> Offset {
        self.walk[partition.0 as usize]
    }

    /// Returns the position to store for an ACK. This is the offset after the acknowledged record, but never
    /// past a record that still has to be sent for another pattern.
    ///
    /// A client may acknowledge a record that it received over an earlier connection, and that this connection
    /// has not reached yet. If the client has only one pattern, it must have received all earlier records
    /// too, so they are not sent again.
    pub fn acknowledge(&mut self, partition: PartitionId, offset: Offset) -> Offset {
        let (at, next) = (partition.0 as usize, offset.next());
        if self.is_empty() {
            return next;
        }
        if self.len() == 1 && next > self.seen[at] {
            self.reach(partition, next);
        }
        next.min(self.walk[at])
    }

    /// Adds a pattern that starts at these offsets. A pattern that exists already keeps its position.
    pub fn subscribe(&mut self, pattern: &Pattern, start: Vec<Offset>) {
        if self.places.get(pattern).is_some() {
            return;
        }
        if self.is_empty() {
            self.walk.clone_from(&start);
            self.seen.resize(start.len(), Offset(0));
            self.furthest = vec![Offset(0); start.len()];
        }
        self.changes += 1;
        if self.walk.iter().zip(&start).any(|(walk, start)| start < walk) {
            let walk = &self.walk;
            self.places.for_each_mut(&mut |place| raise(&mut place.next, walk));
        }
        for (walk, start) in self.walk.iter_mut().zip(&start) {
            *walk = (*walk).min(*start);
        }
        raise(&mut self.furthest, &start);
        self.places.insert(pattern, SubscriptionPosition { next: start.clone(), start });
    }

    /// Removes a pattern.
    pub fn unsubscribe(&mut self, pattern: &Pattern) {
        self.places.remove(pattern);
        self.changes += 1;
    }

    /// Returns how far this connection lags: the number of readable records that were not checked against its
    /// subscriptions yet.
    #[must_use]
    pub fn behind(&self, partitions: &Partitions) -> u64 {
        let ends = partitions.iter().map(Partition::end);
        ends.zip(&self.walk).map(|(end, walk)| end.0.saturating_sub(walk.0)).sum()
    }

    /// Calls `sink` with the next records that are to be sent to the subscriptions. Makes at most one read in each
    /// partition, so more records may remain (see [`Pushed::more`]).
    ///
    /// # Errors
    /// When the log cannot be read at all.
    pub fn push(&mut self, partitions: &Partitions, sink: Sink<'_>) -> Result<Pushed, StoreError> {
        self.push_batches(partitions, &mut |due, batch| {
            Ok((due.show(batch, sink)?, batch.header.end_offset()))
        })
    }

    /// Calls `take` with the next batches that may hold records for the subscriptions. Makes at most one read in each
    /// partition, so more records may remain (see [`Pushed::more`]).
    ///
    /// # Errors
    /// When the log cannot be read at all, or `take` fails.
    pub fn push_batches(
        &mut self,
        partitions: &Partitions,
        take: Take<'_>,
    ) -> Result<Pushed, StoreError> {
        let mut pushed = Pushed::default();
        let met = Cell::new(0);
        for partition in partitions.iter() {
            let (from, end) = (self.next(partition.id), partition.end());
            if from < end {
                let due = self.due(partition.id, from, end, &met);
                let reached = due.walk(partition, take, &mut pushed)?;
                self.reach(partition.id, reached);
                pushed.more |= reached < end;
            }
        }
        self.is_costly = met.get() > MET_COSTLY;
        Ok(pushed)
    }

    /// Returns the records of a partition that are to be sent to the subscriptions, from an offset on. `end` is the
    /// high watermark, and `met` counts the nodes of the pattern tree that this push has visited.
    #[must_use]
    pub fn due<'a>(
        &'a self,
        partition: PartitionId,
        from: Offset,
        end: Offset,
        met: &'a Cell<usize>,
    ) -> Due<'a> {
        Due { live: self, partition, from, end, met }
    }

    /// Notes that all records before an offset were checked for this connection.
    pub fn reach(&mut self, partition: PartitionId, reached: Offset) {
        let at = partition.0 as usize;
        self.walk[at] = reached;
        self.seen[at] = self.seen[at].max(reached);
        self.furthest[at] = self.furthest[at].max(reached);
    }
}

/// The records of a partition that are to be sent to the subscriptions of one connection.
#[derive(Clone, Copy)]
pub struct Due<'a> {
    live: &'a Live,
    /// The partition.
    pub partition: PartitionId,
    /// The first offset that is checked.
    pub from: Offset,
    /// The high watermark: the offset after the last record that readers may see.
    pub end: Offset,
    met: &'a Cell<usize>,
}

/// Processes a batch. Returns the number of its records that were sent, and the offset after the last one that was
/// checked.
pub type Take<'a> = &'a mut dyn FnMut(&Due<'_>, &Batch) -> Result<(u64, Offset), StoreError>;

impl Due<'_> {
    fn walk(
        mut self,
        partition: &Partition,
        take: Take<'_>,
        pushed: &mut Pushed,
    ) -> Result<Offset, StoreError> {
        let end = self.end;
        if !reader::is_near(self.from, end) {
            // The log's index is locked during this search, so the search must not take long. Once this push has
            // reached its limit of pattern comparisons, every topic counts as wanted, which ends the search. The
            // records are then checked after they are read.
            let wanted = |topic: &str| self.is_out_of_time() || self.is_wanted(topic);
            self.from = partition.log.next_with_topics(self.from, end, &wanted);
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
            let (sent, upto) = take(&self, batch)?;
            pushed.records += sent;
            reached = upto;
            if upto < batch.header.end_offset() {
                break;
            }
        }
        Ok(reached)
    }

    /// Calls `sink` with the records of a batch that are to be sent, and returns their number.
    ///
    /// # Errors
    /// When the stored records do not decode.
    pub fn show(&self, batch: &Batch, sink: Sink<'_>) -> Result<u64, StoreError> {
        let mut sent = 0;
        for record in reader::records(batch, self.from) {
            let (offset, record) = record?;
            if self.is_due(offset, record.topic) {
                sink(self.partition, offset, &record);
                sent += 1;
            }
        }
        Ok(sent)
    }

    /// Returns the number of times that a pattern was added or removed. A cached decision on whether a topic
    /// is wanted is valid only until this number changes.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.live.changes
    }

    /// Whether no subscription is ahead of the others in this partition. If so, the topic alone decides
    /// whether a record is sent.
    #[must_use]
    pub fn is_even(&self) -> bool {
        self.live.furthest[self.partition.0 as usize] <= self.from
    }

    /// Whether this push has reached its limit of visited nodes in the pattern tree (`MET_MAX`), and has to stop.
    #[must_use]
    pub fn is_out_of_time(&self) -> bool {
        self.met.get() > MET_MAX
    }

    /// Whether there is a subscription for a topic.
    #[must_use]
    pub fn is_wanted(&self, topic: &str) -> bool {
        let mut any = false;
        self.matches(topic, &mut |_| {
            any = true;
            ControlFlow::Break(())
        });
        any
    }

    /// Whether the record at an offset is to be sent.
    #[must_use]
    pub fn is_due(&self, offset: Offset, topic: &str) -> bool {
        let at = self.partition.0 as usize;
        let (mut due, mut sent) = (false, false);
        self.matches(topic, &mut |place| {
            due |= place.next[at] <= offset;
            sent |= place.start[at] <= offset && offset < place.next[at];
            if sent { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        due && !sent
    }

    fn matches(
        &self,
        topic: &str,
        visit: &mut dyn FnMut(&SubscriptionPosition) -> ControlFlow<()>,
    ) {
        let mut count = self.met.get();
        self.live.places.matches(topic, &mut count, visit);
        self.met.set(count);
    }
}

/// Sets each element of `offsets` to the maximum of itself and the corresponding element of `to`.
fn raise(offsets: &mut [Offset], to: &[Offset]) {
    for (offset, to) in offsets.iter_mut().zip(to) {
        *offset = (*offset).max(*to);
    }
}
