//! One queue: applies its records, and answers questions about its messages.

use std::ops::Range;
use std::sync::Arc;

use aklight_common::PartitionId;
use aklight_common::queue::{Counts, QueueName, QueueView, Receipt, Settings};
use aklight_common::record::Record;
use serde::{Deserialize, Serialize};

use crate::fact::{Fact, Ids, Removal};
use crate::history::Histories;
use crate::message::{Options, group_of, size};
use crate::run::{Each, MessageState, Moment, Move, Run, Turn, size_class};
use crate::runs::{Limits, Runs};

/// The leader puts at most this many runs (consecutive messages in the same state) into one state record (`Fact`).
/// Further runs go into the next record.
const RUNS_MAX: usize = 4096;

const TIMED_OUT: &str = "the visibility timeout passed";

/// A queue and its unfinished messages.
#[derive(Debug)]
pub struct Queue {
    name: QueueName,
    settings: Arc<Settings>,
    head: Head,
    pub(crate) runs: Runs,
    pub(crate) histories: Histories,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Head {
    /// The offset of the record that created the queue. It distinguishes the queue from earlier ones of the same name.
    created: u64,
    created_ms: u64,
    /// The offset of the record that gave the queue its settings.
    changed: u64,
    changed_ms: u64,
    sent: u64,
    /// The total number of messages that have begun to move to another queue.
    moves: u64,
}

/// A queue in a checkpoint. The settings are JSON, so that a later release can add to them.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedQueue<R>(QueueName, Vec<u8>, Head, Histories, Vec<(u64, R)>);

/// A range of messages with consecutive ids, and the location of their records in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    /// The ids of the messages, and the number of delivery attempts so far, which may be 0.
    pub receipt: Receipt,
    /// The offset of the first record.
    pub at: u64,
    /// The time of the first delivery attempt in Unix milliseconds, or 0 if there has been none.
    pub first_taken_ms: u64,
    /// The details of the move, if the messages are moving to another queue.
    pub moving: Option<Arc<Move>>,
}

impl Queue {
    pub(crate) fn new(name: QueueName, offset: u64, time_ms: u64) -> Self {
        let (created, changed, created_ms, changed_ms) = (offset, offset, time_ms, time_ms);
        let head = Head { created, created_ms, changed, changed_ms, sent: 0, moves: 0 };
        let (runs, histories) = Default::default();
        let mut queue = Self { name, settings: Arc::default(), head, runs, histories };
        queue.runs.limits = queue.limits();
        queue
    }

    pub(crate) fn save(&self) -> SavedQueue<&Run> {
        let settings = serde_json::to_vec(&self.settings).unwrap_or_default();
        let runs = self.runs.by_id.iter().map(|(id, run)| (*id, run)).collect();
        SavedQueue(self.name.clone(), settings, self.head.clone(), self.histories.clone(), runs)
    }

    pub(crate) fn restore(saved: SavedQueue<Run>, now: Moment) -> serde_json::Result<Self> {
        let SavedQueue(name, settings, head, histories, mut runs) = saved;
        let settings = serde_json::from_slice(&settings)?;
        let mut queue = Self { name, settings, head, runs: Runs::default(), histories };
        runs.iter_mut().for_each(|(_, run)| run.each.start_timer(now));
        queue.runs = Runs::new(queue.limits(), runs);
        Ok(queue)
    }

    fn limits(&self) -> Limits {
        let attempts = self.settings.dead_of(&self.name).and(self.settings.attempts);
        Limits { attempts, ttl_ms: self.settings.ttl_ms }
    }

    /// Returns the name.
    #[must_use]
    pub const fn name(&self) -> &QueueName {
        &self.name
    }

    /// Returns the settings.
    #[must_use]
    pub const fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    /// Returns the offset of the record that created the queue.
    #[must_use]
    pub const fn created(&self) -> u64 {
        self.head.created
    }

    /// Returns the offset of the record that gave the queue its settings.
    #[must_use]
    pub const fn changed(&self) -> u64 {
        self.head.changed
    }

    /// Returns a summary of the queue for display to users.
    #[must_use]
    pub fn view(&self, partition: PartitionId) -> QueueView {
        let Counts { waiting, delayed, in_hand, moving, .. } = self.runs.counts;
        let Head { sent, created_ms, changed_ms, .. } = self.head;
        let done = sent - (waiting + delayed + in_hand + moving);
        QueueView {
            name: self.name.clone(),
            partition: partition.0,
            settings: Settings::clone(&self.settings),
            created_ms,
            changed_ms,
            counts: Counts { sent, waiting, delayed, in_hand, moving, done },
            bytes: self.runs.bytes,
            oldest_ms: self.runs.by_id.values().next().map(|run| run.each.sent_s * 1000),
        }
    }

    pub(crate) fn add(&mut self, id: u64, record: &Record<'_>, options: Options<'_>, now: Moment) {
        let (time_ms, bytes) = (record.time_us / 1000, size(record));
        let mut each = Each {
            size_class: size_class(bytes),
            sent_s: time_ms / 1000,
            group: group_of(record.key),
            expires_ms: options.ttl_ms.map_or(0, |ttl_ms| time_ms.saturating_add(ttl_ms)),
            ..Each::default()
        };
        each.delay(time_ms, options.delay_ms.unwrap_or(self.settings.delay_ms));
        each.start_timer(now);
        self.head.sent += 1;
        self.runs.put(id, Run { at: id, count: 1, bytes, each });
    }

    /// Notes that the record of a message was written again at offset `at`.
    pub(crate) fn relocate(&mut self, id: u64, at: u64) {
        for (id, run) in self.runs.cut(Ids(id, 1).range(), |_| true) {
            self.runs.put(id, Run { at, ..run });
        }
    }

    pub(crate) fn configure(&mut self, settings: Settings, offset: u64, time_ms: u64) {
        self.settings = Arc::new(settings);
        (self.head.changed, self.head.changed_ms) = (offset, time_ms);
        if self.limits() != self.runs.limits {
            self.runs = Runs::new(self.limits(), std::mem::take(&mut self.runs.by_id));
        }
    }

    /// Applies a fact about messages. `offset` and `time_ms` are the offset and the time of the fact's record.
    pub(crate) fn apply(&mut self, fact: Fact, offset: u64, time_ms: u64, now: Moment) {
        match fact {
            Fact::Take { messages, hold_ms, .. } => {
                messages.into_iter().for_each(|taken| self.take(taken, hold_ms, time_ms, now));
            }
            Fact::TakeNew { before, hold_ms, .. } => {
                for Ids(distance, count) in before {
                    let taken = Receipt { id: offset.saturating_sub(distance), count, attempt: 1 };
                    self.take(taken, hold_ms, time_ms, now);
                }
            }
            Fact::Done(messages) => {
                for done in messages {
                    self.remove(done.ids(), |e| e.attempts >= done.attempt && !e.is_moving());
                }
            }
            Fact::Back { messages, delay_ms, reason } => {
                let reason = if reason.is_empty() { "returned" } else { &reason };
                for back in messages {
                    self.change(back.ids(), holds(back), now, |this, ids, each| {
                        this.histories.add(ids, back.attempt, time_ms, reason);
                        each.state = MessageState::Waiting;
                        each.delay(time_ms, delay_ms);
                    });
                }
            }
            Fact::Hold { messages, hold_ms, any_attempt } => {
                for held in messages {
                    self.change(
                        held.ids(),
                        may_hold(held, hold_ms, any_attempt),
                        now,
                        |_, _, each| {
                            each.state = MessageState::InHand { hold_ms };
                        },
                    );
                }
            }
            Fact::Move { messages, to, dead } => {
                for ids in messages {
                    self.start_move(ids, to.as_ref(), dead, time_ms, now);
                }
            }
            Fact::Remove { messages, .. } => {
                messages.into_iter().for_each(|ids| self.remove(ids.range(), |_| true));
            }
            Fact::Purge {} => {
                (self.runs, self.histories) = (Runs::new(self.limits(), []), Histories::default());
            }
            // `Table::apply` handles these two facts, because they create and delete queues.
            Fact::Settings { .. } | Fact::Delete {} => {}
        }
    }

    fn take(&mut self, taken: Receipt, hold_ms: u32, time_ms: u64, now: Moment) {
        // Two `take` records can have the same attempt number. This happens if the leader gave up waiting for the
        // commit of the first one. Only the second record then delivers the messages to a worker, so its timeout
        // applies.
        let test = |e: &Each| e.attempts < taken.attempt && !e.is_moving() || holds(taken)(e);
        self.change(taken.ids(), test, now, |this, ids, each| {
            if each.is_in_hand() && each.attempts < taken.attempt {
                this.histories.add(ids, each.attempts, time_ms, TIMED_OUT);
            }
            if each.attempts == 0 {
                each.first_taken_ms = time_ms;
            }
            (each.state, each.attempts) = (MessageState::InHand { hold_ms }, taken.attempt);
            each.delay(time_ms, 0);
        });
    }

    fn start_move(&mut self, ids: Ids, to: Option<&QueueName>, dead: bool, ms: u64, now: Moment) {
        let test = |each: &Each| !each.is_moving();
        self.change(ids.range(), test, now, |this, ids, each| {
            let (first_id, first_sequence) = (ids.start, this.head.moves + 1);
            this.head.moves += ids.end - ids.start;
            if each.is_in_hand() {
                this.histories.add(ids, each.attempts, ms, TIMED_OUT);
            }
            let moving = Move { first_id, first_sequence, to: to.cloned(), dead };
            each.state = MessageState::Moving(Arc::new(moving));
        });
    }

    fn change(
        &mut self,
        ids: Range<u64>,
        test: impl Fn(&Each) -> bool,
        now: Moment,
        mut edit: impl FnMut(&mut Self, Range<u64>, &mut Each),
    ) {
        for (id, mut run) in self.runs.cut(ids, test) {
            edit(self, Ids(id, run.count).range(), &mut run.each);
            run.each.start_timer(now);
            self.runs.put(id, run);
        }
    }

    fn remove(&mut self, ids: Range<u64>, test: impl Fn(&Each) -> bool) {
        for (id, run) in self.runs.cut(ids, test) {
            self.histories.forget(Ids(id, run.count).range());
        }
    }

    /// Checks the effect of a fact that was just applied. Returns one flag per receipt, which is true if all messages
    /// of the receipt are in the state that the fact requested.
    pub(crate) fn confirms(&self, fact: &Fact) -> Vec<bool> {
        let count = |receipt: &Receipt, test: &dyn Fn(&Each) -> bool| {
            self.pieces(receipt.ids(), test).map(|piece| piece.receipt.count).sum::<u32>()
        };
        match fact {
            Fact::Done(messages) => messages.iter().map(|r| count(r, &|_| true) == 0).collect(),
            Fact::Back { messages, .. } => {
                messages.iter().map(|r| count(r, &|e| e.attempts == r.attempt) == r.count).collect()
            }
            Fact::Hold { messages, hold_ms, any_attempt } => {
                let test = |receipt| may_hold(receipt, *hold_ms, *any_attempt);
                messages.iter().map(|r| count(r, &test(*r)) == r.count).collect()
            }
            Fact::Settings { settings, .. } => vec![*settings == *self.settings],
            _ => Vec::new(),
        }
    }

    fn pieces(&self, ids: Range<u64>, test: impl Fn(&Each) -> bool) -> impl Iterator<Item = Piece> {
        let found = self.runs.overlapping(ids.clone()).filter(move |(_, run)| test(&run.each));
        found.map(move |(first, run)| {
            let (id, end) = (first.max(ids.start), (first + u64::from(run.count)).min(ids.end));
            Piece {
                receipt: Receipt { id, count: (end - id) as u32, attempt: run.each.attempts },
                at: run.at + (id - first),
                first_taken_ms: run.each.first_taken_ms,
                moving: match &run.each.state {
                    MessageState::Moving(moving) => Some(moving.clone()),
                    _ => None,
                },
            }
        })
    }

    /// Returns the messages of `receipts` that a worker still holds, with the same attempt number as in the receipt.
    #[must_use]
    pub fn held(&self, receipts: &[Receipt]) -> Vec<Piece> {
        receipts.iter().flat_map(|receipt| self.pieces(receipt.ids(), holds(*receipt))).collect()
    }

    /// Returns the offset of the record of an unfinished message.
    #[must_use]
    pub fn place_of(&self, id: u64) -> Option<u64> {
        self.pieces(Ids(id, 1).range(), |_| true).next().map(|piece| piece.at)
    }

    /// Returns messages whose records are before the offset `below`, up to about `bytes_max` bytes.
    #[must_use]
    pub fn before(&self, below: u64, bytes_max: u64) -> Vec<Piece> {
        let old = self.runs.by_id.range(..below).filter(|(_, run)| run.at < below);
        self.some(old.map(|(id, _)| *id), bytes_max)
    }

    /// Returns messages that are moving to another queue, ordered by sequence number, up to about `bytes_max` bytes.
    #[must_use]
    pub fn moving(&self, bytes_max: u64) -> Vec<Piece> {
        self.some(self.runs.moving.iter().map(|(_, id)| *id), bytes_max)
    }

    fn some(&self, runs: impl Iterator<Item = u64>, mut bytes_left: u64) -> Vec<Piece> {
        let mut pieces = Vec::new();
        for id in runs {
            let run = &self.runs.by_id[&id];
            let fit = bytes_left.div_ceil(run.bytes_of(1).max(1).into());
            let count = fit.min(run.count.into()) as u32;
            if count == 0 {
                break;
            }
            bytes_left = bytes_left.saturating_sub(run.bytes_of(count).into());
            pieces.extend(self.pieces(Ids(id, count).range(), |_| true));
            if count < run.count {
                break;
            }
        }
        pieces
    }

    /// Returns the failed attempts of a message, one line per attempt, and the reason for the last failure.
    #[must_use]
    pub fn history(&self, id: u64) -> Option<(&str, &str)> {
        self.histories.of(id)
    }

    /// Returns the facts that the leader must write without a client's request. They remove expired messages, and move
    /// messages that have used up their attempts to the dead-letter queue.
    pub fn chores(&self, now: Moment) -> impl Iterator<Item = Fact> + use<> {
        let expired = self.runs.expiries.range(..=(now.log_ms, u64::MAX)).map(|(_, id)| *id);
        let expired = self.ids(expired);
        let remove = expired.map(|messages| Fact::Remove { messages, why: Removal::Expired });
        let spent = self.ids(self.runs.spent.iter().copied()).map(|messages| Fact::Move {
            messages,
            to: self.settings.dead_of(&self.name),
            dead: true,
        });
        remove.into_iter().chain(spent)
    }

    /// Returns the next messages for a redrive, which moves dead letters out of this queue. These are the waiting or
    /// delayed messages with an id below `below`.
    #[must_use]
    pub fn free(&self, below: u64) -> Option<Vec<Ids>> {
        let is_free = |run: &Run| matches!(run.each.turn, Turn::Ready | Turn::DelayedUntil(_));
        self.ids(self.runs.by_id.range(..below).filter(|(_, run)| is_free(run)).map(|(id, _)| *id))
    }

    fn ids(&self, runs: impl Iterator<Item = u64>) -> Option<Vec<Ids>> {
        let mut list = Vec::new();
        runs.take(RUNS_MAX).for_each(|id| Ids(id, self.runs.by_id[&id].count).add_to(&mut list));
        (!list.is_empty()).then_some(list)
    }

    /// Returns the milliseconds until the next delay, timeout or time to live ends.
    #[must_use]
    pub fn next_change_ms(&self, now: Moment) -> Option<u64> {
        let timer = self.runs.timers.first().map(|(at, _)| at.saturating_sub(now.steady_ms));
        let expiry = self.runs.expiries.first().map(|(at, _)| at.saturating_sub(now.log_ms));
        timer.into_iter().chain(expiry).min()
    }
}

/// Returns a predicate that matches messages that a worker holds with the attempt number of this receipt.
fn holds(receipt: Receipt) -> impl Fn(&Each) -> bool {
    move |each| each.is_in_hand() && each.attempts == receipt.attempt
}

/// Returns a predicate that matches messages whose timeout this receipt may set to `new_ms`. See [`Fact::Hold`].
fn may_hold(receipt: Receipt, new_ms: u32, any_attempt: bool) -> impl Fn(&Each) -> bool {
    move |each| {
        let is_longer = matches!(each.state, MessageState::InHand { hold_ms } if hold_ms <= new_ms);
        holds(receipt)(each) || any_attempt && each.attempts > receipt.attempt && is_longer
    }
}
