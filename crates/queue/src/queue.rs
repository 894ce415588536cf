//! One queue: applies its records, and serves queries about its messages.

use std::ops::Range;
use std::sync::Arc;

use aklight_common::PartitionId;
use aklight_common::queue::{QueueCounts, QueueName, QueueSettings, QueueView, Receipt};
use aklight_common::record::Record;
use serde::{Deserialize, Serialize};

use crate::event::{IdRange, QueueEvent, RemovalReason};
use crate::failures::FailureLog;
use crate::message::{SendOptions, group_of, size};
use crate::range::{
    ClockReading, MessageMeta, MessageMove, MessageRange, MessageState, size_class,
};
use crate::range_index::{IndexEntry, QueueLimits, RangeIndex};

/// The maximum number of ranges in one [`QueueEvent`]. Further ranges go into the next event.
const RANGES_MAX: usize = 4096;

/// Messages that have expired less than this long ago get no grace period. Unsynchronized clocks differ by minutes.
const OVERDUE_MS_MIN: u64 = 10 * 60_000;

/// The longest grace period. An expired message blocks its group until it is removed.
const GRACE_MS_MAX: u64 = 3_600_000;

/// The estimated size in bytes of a range of messages in a snapshot. The real size is 25 to 60 bytes.
const RANGE_BYTES: usize = 48;

const TIMEOUT_REASON: &str = "the visibility timeout passed";

/// A queue and its unacknowledged messages.
#[derive(Debug)]
pub struct Queue {
    name: QueueName,
    settings: Arc<QueueSettings>,
    meta: QueueMeta,
    pub(crate) ranges: RangeIndex,
    pub(crate) failures: FailureLog,
    /// The number of messages that the last purge has removed. Checkpoints do not hold it.
    purged: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct QueueMeta {
    /// The offset of the record that created the queue. It distinguishes the queue from earlier ones of the same name.
    created: u64,
    created_ms: u64,
    /// The offset of the record that last changed the queue's settings.
    changed: u64,
    changed_ms: u64,
    sent: u64,
    /// The total number of messages that have begun to move to another queue.
    moves: u64,
    /// The number of messages that have left the queue as dead letters.
    dead_lettered: u64,
}

/// A queue in a checkpoint, which holds the fields in this order.
#[derive(Serialize, Deserialize)]
pub(crate) struct QueueCheckpoint<R> {
    name: QueueName,
    /// The settings as JSON, so that a later release can add to them.
    settings: Vec<u8>,
    meta: QueueMeta,
    failures: FailureLog,
    /// The ranges of messages, each with the id of its first message.
    ranges: Vec<(u64, R)>,
}

/// A range of messages with consecutive ids. The id of a message is the offset of its record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageSlice {
    /// The ids of the messages, and the number of delivery attempts so far, which may be 0.
    pub receipt: Receipt,
    /// The time of the first delivery attempt in Unix milliseconds, or 0 if there has been none.
    pub first_delivered_ms: u64,
    /// The details of the move, if the messages are moving to another queue.
    pub moving: Option<Arc<MessageMove>>,
}

/// A message that [`Queue::peek`] returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeekedSlice {
    /// The range that has only this message.
    pub slice: MessageSlice,
    /// Whether a worker has the message.
    pub is_in_flight: bool,
}

impl Queue {
    pub(crate) fn new(name: QueueName, offset: u64, time_ms: u64) -> Self {
        let meta = QueueMeta {
            created: offset,
            created_ms: time_ms,
            changed: offset,
            changed_ms: time_ms,
            sent: 0,
            moves: 0,
            dead_lettered: 0,
        };

        let mut queue = Self {
            name,
            settings: Arc::default(),
            meta,
            ranges: RangeIndex::default(),
            failures: FailureLog::default(),
            purged: 0,
        };
        queue.ranges.limits = queue.limits();
        queue
    }

    pub(crate) fn save(&self) -> QueueCheckpoint<&MessageRange> {
        let settings = serde_json::to_vec(&self.settings).unwrap_or_default();
        let ranges = self
            .ranges
            .by_id
            .iter()
            .map(|(id, range)| (*id, range))
            .collect();
        QueueCheckpoint {
            name: self.name.clone(),
            settings,
            meta: self.meta.clone(),
            failures: self.failures.clone(),
            ranges,
        }
    }

    pub(crate) fn restore(
        saved: QueueCheckpoint<MessageRange>,
        now: ClockReading,
    ) -> serde_json::Result<Self> {
        let QueueCheckpoint {
            name,
            settings,
            meta,
            failures,
            mut ranges,
        } = saved;
        let settings = serde_json::from_slice(&settings)?;
        let mut queue = Self {
            name,
            settings,
            meta,
            ranges: RangeIndex::default(),
            failures,
            purged: 0,
        };

        for (_, range) in &mut ranges {
            range.meta.start_timer(now);
        }
        queue.ranges = RangeIndex::new(queue.limits(), ranges);
        Ok(queue)
    }

    fn limits(&self) -> QueueLimits {
        // Attempts are limited only if there is a dead-letter queue to move the messages to.
        let has_dead_letter_queue = self.settings.dead_letter_queue_for(&self.name).is_some();
        let attempts = if has_dead_letter_queue {
            self.settings.max_attempts
        } else {
            None
        };
        QueueLimits {
            attempts,
            ttl_ms: self.settings.ttl_ms,
        }
    }

    /// Returns the name.
    #[must_use]
    pub const fn name(&self) -> &QueueName {
        &self.name
    }

    /// Returns the settings.
    #[must_use]
    pub const fn settings(&self) -> &Arc<QueueSettings> {
        &self.settings
    }

    /// Returns the offset of the record that created the queue.
    #[must_use]
    pub const fn created(&self) -> u64 {
        self.meta.created
    }

    /// Returns the offset of the record that last changed the queue's settings.
    #[must_use]
    pub const fn changed(&self) -> u64 {
        self.meta.changed
    }

    /// Returns the size of the unacknowledged messages.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.ranges.bytes
    }

    /// Returns the estimated size of the queue in a snapshot.
    #[must_use]
    pub fn checkpoint_bytes(&self) -> usize {
        self.ranges.by_id.len() * RANGE_BYTES + self.failures.bytes + self.settings.labels_bytes()
    }

    /// Returns a summary of the queue for display to users.
    #[must_use]
    pub fn view(&self, partition: PartitionId) -> QueueView {
        let QueueCounts {
            ready,
            delayed,
            in_flight,
            moving,
            ..
        } = self.ranges.counts;
        let QueueMeta {
            sent,
            created_ms,
            changed_ms,
            ..
        } = self.meta;
        let done = sent - (ready + delayed + in_flight + moving);
        QueueView {
            name: self.name.clone(),
            partition: partition.0,
            settings: QueueSettings::clone(&self.settings),
            created_ms,
            changed_ms,
            counts: QueueCounts {
                sent,
                ready,
                delayed,
                in_flight,
                moving,
                done,
                dead_lettered: self.meta.dead_lettered,
            },
            bytes: self.ranges.bytes,
            oldest_ms: self
                .ranges
                .by_id
                .values()
                .next()
                .map(|range| range.meta.sent_s * 1000),
        }
    }

    pub(crate) fn add(
        &mut self,
        id: u64,
        record: &Record<'_>,
        options: SendOptions<'_>,
        now: ClockReading,
    ) {
        let time_ms = record.time_us / 1000;
        let bytes = size(record);
        let mut meta = MessageMeta {
            size_class: size_class(bytes),
            sent_s: time_ms / 1000,
            group: group_of(record.key),
            expires_ms: options
                .ttl_ms
                .map_or(0, |ttl_ms| time_ms.saturating_add(ttl_ms)),
            ..MessageMeta::default()
        };
        meta.set_delay(time_ms, options.delay_ms.unwrap_or(self.settings.delay_ms));
        meta.start_timer(now);

        self.meta.sent += 1;
        let range = MessageRange {
            count: 1,
            bytes,
            meta,
        };
        self.ranges.insert(id, range);
    }

    pub(crate) fn configure(&mut self, settings: QueueSettings, offset: u64, time_ms: u64) {
        self.settings = Arc::new(settings);
        self.meta.changed = offset;
        self.meta.changed_ms = time_ms;
        if self.limits() != self.ranges.limits {
            self.ranges = RangeIndex::new(self.limits(), std::mem::take(&mut self.ranges.by_id));
        }
    }

    /// Applies an event about messages. `offset` and `time_ms` are the offset and the time of the event's record.
    pub(crate) fn apply(
        &mut self,
        event: QueueEvent,
        offset: u64,
        time_ms: u64,
        now: ClockReading,
    ) {
        match event {
            QueueEvent::Assign {
                messages,
                visibility_timeout_ms,
                ..
            } => {
                for receipt in messages {
                    self.assign(receipt, visibility_timeout_ms, time_ms, now);
                }
            }
            QueueEvent::AssignNew {
                before,
                visibility_timeout_ms,
                ..
            } => {
                for IdRange(distance, count) in before {
                    let receipt = Receipt {
                        id: offset.saturating_sub(distance),
                        count,
                        attempt: 1,
                    };
                    self.assign(receipt, visibility_timeout_ms, time_ms, now);
                }
            }
            QueueEvent::Ack(messages) => {
                for receipt in messages {
                    self.remove(receipt.ids(), |meta| {
                        meta.attempts >= receipt.attempt && !meta.is_moving()
                    });
                }
            }
            QueueEvent::Nack {
                messages,
                delay_ms,
                reason,
            } => {
                for receipt in messages {
                    self.nack(receipt, delay_ms, &reason, time_ms, now);
                }
            }
            QueueEvent::ChangeVisibility {
                messages,
                visibility_timeout_ms,
                any_attempt,
            } => {
                for receipt in messages {
                    let predicate =
                        can_change_visibility(receipt, visibility_timeout_ms, any_attempt);
                    self.update(receipt.ids(), predicate, now, |_, _, meta| {
                        meta.state = MessageState::InFlight {
                            visibility_timeout_ms,
                        };
                    });
                }
            }
            QueueEvent::Move {
                messages,
                to,
                is_dead_letter,
            } => {
                for ids in messages {
                    self.start_move(ids, to.as_ref(), is_dead_letter, time_ms, now);
                }
            }
            QueueEvent::Remove { messages, .. } => {
                for ids in messages {
                    self.remove(ids.range(), |_| true);
                }
            }
            QueueEvent::Purge {} => self.purge(),
            // `QueueTable::apply` handles these two events, because they create and delete queues.
            QueueEvent::Settings { .. } | QueueEvent::Delete {} => {}
        }
    }

    fn assign(
        &mut self,
        receipt: Receipt,
        visibility_timeout_ms: u32,
        time_ms: u64,
        now: ClockReading,
    ) {
        // Two `Assign` events can have the same attempt number. This happens if the leader timed out waiting for the
        // commit of the first one. Only the second record then delivers the messages to a worker, so its timeout
        // applies.
        let predicate = |meta: &MessageMeta| {
            (meta.attempts < receipt.attempt && !meta.is_moving())
                || is_in_flight_for(receipt)(meta)
        };
        self.update(receipt.ids(), predicate, now, |this, ids, meta| {
            if meta.is_in_flight() && meta.attempts < receipt.attempt {
                this.failures
                    .add(ids, meta.attempts, time_ms, TIMEOUT_REASON);
            }
            if meta.attempts == 0 {
                meta.first_delivered_ms = time_ms;
            }

            meta.state = MessageState::InFlight {
                visibility_timeout_ms,
            };
            meta.attempts = receipt.attempt;
            meta.set_delay(time_ms, 0);
        });
    }

    fn nack(
        &mut self,
        receipt: Receipt,
        delay_ms: u32,
        reason: &str,
        time_ms: u64,
        now: ClockReading,
    ) {
        let reason = if reason.is_empty() {
            "returned"
        } else {
            reason
        };
        let predicate = is_in_flight_for(receipt);
        self.update(receipt.ids(), predicate, now, |this, ids, meta| {
            this.failures.add(ids, receipt.attempt, time_ms, reason);
            meta.state = MessageState::Waiting;
            meta.set_delay(time_ms, delay_ms);
        });
    }

    fn purge(&mut self) {
        self.purged = self
            .ranges
            .by_id
            .values()
            .map(|range| u64::from(range.count))
            .sum();
        self.ranges = RangeIndex::new(self.limits(), []);
        self.failures = FailureLog::default();
    }

    fn start_move(
        &mut self,
        ids: IdRange,
        to: Option<&QueueName>,
        is_dead_letter: bool,
        time_ms: u64,
        now: ClockReading,
    ) {
        let predicate = |meta: &MessageMeta| !meta.is_moving();
        self.update(ids.range(), predicate, now, |this, ids, meta| {
            let first_id = ids.start;
            let first_sequence = this.meta.moves + 1;
            this.meta.moves += ids.end - ids.start;
            if meta.is_in_flight() {
                this.failures
                    .add(ids, meta.attempts, time_ms, TIMEOUT_REASON);
            }

            let moving = MessageMove {
                first_id,
                first_sequence,
                to: to.cloned(),
                is_dead_letter,
            };
            meta.state = MessageState::Moving(Arc::new(moving));
        });
    }

    fn update(
        &mut self,
        ids: Range<u64>,
        predicate: impl Fn(&MessageMeta) -> bool,
        now: ClockReading,
        mut edit: impl FnMut(&mut Self, Range<u64>, &mut MessageMeta),
    ) {
        for (id, mut range) in self.ranges.extract(ids, predicate) {
            edit(self, IdRange(id, range.count).range(), &mut range.meta);
            range.meta.start_timer(now);
            self.ranges.insert(id, range);
        }
    }

    fn remove(&mut self, ids: Range<u64>, predicate: impl Fn(&MessageMeta) -> bool) {
        for (id, range) in self.ranges.extract(ids, predicate) {
            self.failures.remove(IdRange(id, range.count).range());
            if let MessageState::Moving(moving) = &range.meta.state
                && moving.is_dead_letter
            {
                self.meta.dead_lettered += u64::from(range.count);
            }
        }
    }

    /// Checks the effect of an event that was just applied. Returns one flag per receipt, which is true if all messages
    /// of the receipt are in the state that the event requested.
    pub(crate) fn confirms(&self, event: &QueueEvent) -> Vec<bool> {
        let count = |receipt: &Receipt, predicate: &dyn Fn(&MessageMeta) -> bool| {
            self.slices(receipt.ids(), predicate)
                .map(|slice| slice.receipt.count)
                .sum::<u32>()
        };
        match event {
            QueueEvent::Ack(messages) => messages
                .iter()
                .map(|receipt| count(receipt, &|_| true) == 0)
                .collect(),
            QueueEvent::Nack { messages, .. } => messages
                .iter()
                .map(|receipt| {
                    count(receipt, &|meta| meta.attempts == receipt.attempt) == receipt.count
                })
                .collect(),
            QueueEvent::ChangeVisibility {
                messages,
                visibility_timeout_ms,
                any_attempt,
            } => {
                let predicate =
                    |receipt| can_change_visibility(receipt, *visibility_timeout_ms, *any_attempt);
                messages
                    .iter()
                    .map(|receipt| count(receipt, &predicate(*receipt)) == receipt.count)
                    .collect()
            }
            QueueEvent::Move { messages, .. } => {
                let to_receipt = |&IdRange(id, count)| Receipt {
                    id,
                    count,
                    attempt: 0,
                };
                messages
                    .iter()
                    .map(to_receipt)
                    .map(|receipt| count(&receipt, &MessageMeta::is_moving) == receipt.count)
                    .collect()
            }
            QueueEvent::Settings { settings, .. } => vec![*settings == *self.settings],
            _ => Vec::new(),
        }
    }

    fn slices(
        &self,
        ids: Range<u64>,
        predicate: impl Fn(&MessageMeta) -> bool,
    ) -> impl Iterator<Item = MessageSlice> {
        let matching_ranges = self
            .ranges
            .overlapping(ids.clone())
            .filter(move |(_, range)| predicate(&range.meta));
        matching_ranges.map(move |(first, range)| {
            let id = first.max(ids.start);
            let end = (first + u64::from(range.count)).min(ids.end);
            MessageSlice {
                receipt: Receipt {
                    id,
                    count: (end - id) as u32,
                    attempt: range.meta.attempts,
                },
                first_delivered_ms: range.meta.first_delivered_ms,
                moving: match &range.meta.state {
                    MessageState::Moving(moving) => Some(moving.clone()),
                    _ => None,
                },
            }
        })
    }

    /// Returns the messages of `receipts` that are still in flight, with the same attempt number as in the receipt.
    #[must_use]
    pub fn in_flight(&self, receipts: &[Receipt]) -> Vec<MessageSlice> {
        receipts
            .iter()
            .flat_map(|receipt| self.slices(receipt.ids(), is_in_flight_for(*receipt)))
            .collect()
    }

    /// Returns the first `count` unacknowledged messages whose id is at least `from`.
    #[must_use]
    pub fn peek(&self, from: u64, count: usize) -> Vec<PeekedSlice> {
        let mut messages = Vec::new();
        for (first, range) in self.ranges.overlapping(from..u64::MAX) {
            for id in first.max(from)..first + u64::from(range.count) {
                if messages.len() == count {
                    return messages;
                }
                if let Some(slice) = self.slices(id..id + 1, |_| true).next() {
                    messages.push(PeekedSlice {
                        slice,
                        is_in_flight: range.meta.is_in_flight(),
                    });
                }
            }
        }
        messages
    }

    /// Returns the number of messages that the last purge has removed.
    #[must_use]
    pub const fn purged(&self) -> u64 {
        self.purged
    }

    /// Whether the queue has an unacknowledged message with this id.
    #[must_use]
    pub fn contains(&self, id: u64) -> bool {
        self.slices(IdRange(id, 1).range(), |_| true)
            .next()
            .is_some()
    }

    /// Returns the offsets of the records of unacknowledged messages, as the ranges that begin before `below`.
    pub fn offsets_before(&self, below: u64) -> impl Iterator<Item = Range<u64>> {
        self.ranges
            .by_id
            .range(..below)
            .map(|(id, range)| *id..id + u64::from(range.count))
    }

    /// Returns messages that are moving to another queue, ordered by sequence number, up to about `bytes_max` bytes.
    #[must_use]
    pub fn moving(&self, bytes_max: u64) -> Vec<MessageSlice> {
        let mut slices = Vec::new();
        let mut bytes_left = bytes_max;
        for &IndexEntry { id, .. } in &self.ranges.moving {
            let range = &self.ranges.by_id[&id];
            let fitting = bytes_left.div_ceil(range.bytes_of(1).max(1).into());
            let count = fitting.min(range.count.into()) as u32;
            if count == 0 {
                break;
            }

            bytes_left = bytes_left.saturating_sub(range.bytes_of(count).into());
            slices.extend(self.slices(IdRange(id, count).range(), |_| true));
            if count < range.count {
                break;
            }
        }
        slices
    }

    /// Returns the failed attempts of a message, one line per attempt, and the reason for the last failure.
    #[must_use]
    pub fn history(&self, id: u64) -> Option<(&str, &str)> {
        self.failures.get(id)
    }

    /// Returns how much longer the clock must be steady before expired messages are removed.
    ///
    /// Messages are normally removed as they expire, so one that has expired long ago may show a wrong clock. The clock
    /// is believed when it has not jumped for a tenth of that time.
    fn grace_left_ms(&self, now: ClockReading, steady_ms: u64) -> u64 {
        let Some(first_expiry) = self.ranges.expiries.first() else {
            return 0;
        };
        let overdue_ms = now.log_ms.saturating_sub(first_expiry.key);
        if overdue_ms < OVERDUE_MS_MIN {
            return 0;
        }

        let grace_ms = (overdue_ms / 10).min(GRACE_MS_MAX);
        grace_ms.saturating_sub(steady_ms)
    }

    /// Returns the events that the leader must write without a client's request. They remove expired messages, and move
    /// messages that have used up their attempts to the dead-letter queue.
    ///
    /// `steady_ms` is the time since the start of the broker, or since the last jump of its clock.
    pub fn maintenance_events(
        &self,
        now: ClockReading,
        steady_ms: u64,
    ) -> impl Iterator<Item = QueueEvent> + use<> {
        let expired_ids = self
            .ranges
            .expiries
            .range(..=IndexEntry::last_of(now.log_ms))
            .map(|expiry| expiry.id);
        let expired = if self.grace_left_ms(now, steady_ms) > 0 {
            None
        } else {
            self.id_ranges(expired_ids)
        };
        let remove = expired.map(|messages| QueueEvent::Remove {
            messages,
            reason: RemovalReason::Expired,
        });

        let exhausted = self
            .id_ranges(self.ranges.exhausted.iter().copied())
            .map(|messages| QueueEvent::Move {
                messages,
                to: self.settings.dead_letter_queue_for(&self.name),
                is_dead_letter: true,
            });
        [remove, exhausted].into_iter().flatten()
    }

    /// Returns the next messages for a redrive, which moves dead letters out of this queue. These are the ready or
    /// delayed messages with an id below `below`.
    #[must_use]
    pub fn redrivable(&self, below: u64) -> Option<Vec<IdRange>> {
        let waiting = self
            .ranges
            .by_id
            .range(..below)
            .filter(|(_, range)| range.meta.is_waiting());
        self.id_ranges(waiting.map(|(id, _)| *id))
    }

    fn id_ranges(&self, ranges: impl Iterator<Item = u64>) -> Option<Vec<IdRange>> {
        let mut list = Vec::new();
        for id in ranges.take(RANGES_MAX) {
            IdRange(id, self.ranges.by_id[&id].count).add_to(&mut list);
        }
        (!list.is_empty()).then_some(list)
    }

    /// Returns the milliseconds until the next delay, timeout or time to live ends. `steady_ms` is as for
    /// [`Self::maintenance_events`].
    #[must_use]
    pub fn next_deadline_ms(&self, now: ClockReading, steady_ms: u64) -> Option<u64> {
        let RangeIndex {
            timers, expiries, ..
        } = &self.ranges;
        let timer = timers
            .first()
            .map(|timer| timer.key.saturating_sub(now.monotonic_ms));
        let expiry = expiries.first().map(|expiry| {
            expiry
                .key
                .saturating_sub(now.log_ms)
                .max(self.grace_left_ms(now, steady_ms))
        });
        [timer, expiry].into_iter().flatten().min()
    }
}

/// Returns a predicate that matches in-flight messages with the attempt number of this receipt.
fn is_in_flight_for(receipt: Receipt) -> impl Fn(&MessageMeta) -> bool {
    move |meta| meta.is_in_flight() && meta.attempts == receipt.attempt
}

/// Returns a predicate that matches messages whose timeout this receipt may set to `new_ms`. See
/// [`QueueEvent::ChangeVisibility`].
fn can_change_visibility(
    receipt: Receipt,
    new_ms: u32,
    any_attempt: bool,
) -> impl Fn(&MessageMeta) -> bool {
    move |meta| {
        let is_longer = match meta.state {
            MessageState::InFlight {
                visibility_timeout_ms,
            } => visibility_timeout_ms <= new_ms,
            _ => false,
        };
        is_in_flight_for(receipt)(meta)
            || (any_attempt && meta.attempts > receipt.attempt && is_longer)
    }
}
