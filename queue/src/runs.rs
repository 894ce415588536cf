//! The unfinished messages of one queue, with indexes that find the next messages to hand out, move or expire.
//!
//! Runs change in two steps: [`Runs::cut`] takes messages out, and [`Runs::put`] puts them back in another state. These
//! two functions keep the indexes and the counts correct.
//!
//! Invariant: a run is in `ready` if its `turn` is `Ready`, it has attempts left, and it is the first run of its group.
//! So a blocked group costs nothing when messages are handed out, however many messages it has.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use aklight_common::queue::Counts;

use crate::run::{Each, MessageState, Moment, Run, Turn};

/// A queue's limits on delivery attempts and on the age of messages. They decide in which indexes of `Runs` a run of
/// messages is listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Limits {
    pub attempts: Option<u32>,
    pub ttl_ms: Option<u64>,
}

impl Limits {
    /// Whether no worker holds the messages, and they have had their last attempt.
    pub fn is_spent(self, each: &Each) -> bool {
        matches!(each.turn, Turn::Ready | Turn::DelayedUntil(_))
            && self.attempts.is_some_and(|limit| each.attempts >= limit)
    }

    /// Whether the messages may be handed out. Their group and their time to live are not checked.
    pub fn is_ready(self, each: &Each) -> bool {
        each.turn == Turn::Ready && !self.is_spent(each)
    }

    /// Returns the log time at which the messages expire, or `None` if they have no time to live.
    pub fn expiry(self, each: &Each) -> Option<u64> {
        let own = (each.expires_ms > 0).then_some(each.expires_ms);
        let of_queue = self.ttl_ms.map(|ttl_ms| ttl_ms.saturating_add((each.sent_s + 1) * 1000));
        own.into_iter().chain(of_queue).min()
    }
}

/// The runs of a queue. A run is identified by the id of its first message. Every index key ends with this id.
#[derive(Debug, Default)]
pub(crate) struct Runs {
    pub by_id: BTreeMap<u64, Run>,
    pub limits: Limits,
    pub ready: BTreeSet<u64>,
    /// The runs whose messages have used up their delivery attempts, and must move to the dead-letter queue.
    pub spent: BTreeSet<u64>,
    /// The runs that are moving to another queue, ordered by sequence number.
    pub moving: BTreeSet<(u64, u64)>,
    /// The runs with a pending delay or visibility timeout, ordered by the monotonic time at which it ends.
    pub timers: BTreeSet<(u64, u64)>,
    /// The runs with a time to live, ordered by the time (`Moment::log_ms`) at which they expire.
    pub expiries: BTreeSet<(u64, u64)>,
    groups: BTreeSet<(u64, u64)>,
    /// The number of messages in each state. The fields `sent` and `done` are not used.
    pub counts: Counts,
    pub bytes: u64,
}

impl Runs {
    /// Builds the indexes for runs that are in the order of their ids.
    pub fn new(limits: Limits, runs: impl IntoIterator<Item = (u64, Run)>) -> Self {
        let mut this = Self { limits, ..Self::default() };
        runs.into_iter().for_each(|(id, run)| this.put(id, run));
        this
    }

    /// Returns the runs that contain a message with an id in `ids`.
    pub fn overlapping(&self, ids: Range<u64>) -> impl Iterator<Item = (u64, &Run)> {
        let before = self.by_id.range(..ids.start).next_back();
        let before = before.filter(|(id, run)| **id + u64::from(run.count) > ids.start);
        before.into_iter().chain(self.by_id.range(ids)).map(|(id, run)| (*id, run))
    }

    /// Returns the runs (consecutive messages in the same state) of a message group, oldest first.
    pub fn of_group(&self, group: u64) -> impl Iterator<Item = (u64, &Run)> {
        self.groups.range((group, 0)..=(group, u64::MAX)).map(|(_, id)| (*id, &self.by_id[id]))
    }

    /// Removes and returns the messages that have one of these ids and pass the test.
    pub fn cut(&mut self, ids: Range<u64>, test: impl Fn(&Each) -> bool) -> Vec<(u64, Run)> {
        let found = self.overlapping(ids.clone()).filter(|(_, run)| test(&run.each));
        let found: Vec<_> = found.map(|(id, _)| id).collect();
        let mut pieces = Vec::with_capacity(found.len());
        for mut id in found {
            let Some(mut run) = self.remove(id) else { continue };
            if id < ids.start {
                let rest = run.split((ids.start - id) as u32);
                self.put(id, std::mem::replace(&mut run, rest));
                id = ids.start;
            }
            if id + u64::from(run.count) > ids.end {
                let rest = run.split((ids.end - id) as u32);
                self.put(ids.end, rest);
            }
            pieces.push((id, run));
        }
        pieces
    }

    /// Adds a run. It is merged into the preceding run if the two are adjacent and have the same properties.
    pub fn put(&mut self, id: u64, run: Run) {
        *self.count_of(run.each.turn) += u64::from(run.count);
        self.bytes += u64::from(run.bytes);
        if let Some((first, before)) = self.by_id.range_mut(..id).next_back()
            && first + u64::from(before.count) == id
            && before.is_continued_by(&run)
        {
            before.count += run.count;
            before.bytes = before.bytes.saturating_add(run.bytes);
            return;
        }
        self.index(id, &run.each, true);
        let group = run.each.group;
        let mut is_first = true;
        if group != 0 {
            let first = self.of_group(group).next().map(|(first, _)| first);
            is_first = first.is_none_or(|first| id < first);
            if let Some(first) = first.filter(|_| is_first) {
                self.ready.remove(&first);
            }
            self.groups.insert((group, id));
        }
        if is_first && self.limits.is_ready(&run.each) {
            self.ready.insert(id);
        }
        self.by_id.insert(id, run);
    }

    fn remove(&mut self, id: u64) -> Option<Run> {
        let run = self.by_id.remove(&id)?;
        *self.count_of(run.each.turn) -= u64::from(run.count);
        self.bytes -= u64::from(run.bytes);
        self.index(id, &run.each, false);
        self.ready.remove(&id);
        if self.groups.remove(&(run.each.group, id)) {
            let first = self.of_group(run.each.group).next();
            let first = first.filter(|(_, first)| self.limits.is_ready(&first.each));
            let first = first.map(|(first, _)| first);
            self.ready.extend(first);
        }
        Some(run)
    }

    /// Adds a run to the indexes `timers`, `moving`, `spent` and `expiries` as needed, or removes it from them. The
    /// caller updates `ready` and `groups`.
    fn index(&mut self, id: u64, each: &Each, is_added: bool) {
        fn set<T: Ord>(index: &mut BTreeSet<T>, key: T, is_added: bool) {
            let _ = if is_added { index.insert(key) } else { index.remove(&key) };
        }
        if let Turn::DelayedUntil(until) | Turn::HeldUntil(until) = each.turn {
            set(&mut self.timers, (until, id), is_added);
        }
        if let MessageState::Moving(moving) = &each.state {
            set(&mut self.moving, (moving.sequence(id), id), is_added);
        } else if self.limits.is_spent(each) {
            set(&mut self.spent, id, is_added);
        } else if let Some(expiry) = self.limits.expiry(each)
            && !matches!(each.turn, Turn::HeldUntil(_))
        {
            set(&mut self.expiries, (expiry, id), is_added);
        }
    }

    const fn count_of(&mut self, turn: Turn) -> &mut u64 {
        match turn {
            Turn::Ready => &mut self.counts.waiting,
            Turn::DelayedUntil(_) => &mut self.counts.delayed,
            Turn::HeldUntil(_) => &mut self.counts.in_hand,
            Turn::Moving => &mut self.counts.moving,
        }
    }

    /// Marks messages as ready if their delay or visibility timeout has passed.
    pub fn advance(&mut self, now: Moment) {
        while let Some(&(until, id)) = self.timers.first()
            && until <= now.steady_ms
            && let Some(mut run) = self.remove(id)
        {
            run.each.turn = Turn::Ready;
            self.put(id, run);
        }
    }

    /// Restarts the visibility timeout of every message that a worker holds according to the log.
    pub fn restart_timeouts(&mut self, now: Moment) {
        for (id, mut run) in self.cut(0..u64::MAX, Each::is_in_hand) {
            run.each.start_timer(now);
            self.put(id, run);
        }
    }
}
