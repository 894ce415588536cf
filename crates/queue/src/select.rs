//! Chooses the messages that workers get next.
//!
//! The oldest message comes first. A group's next message is delivered only when its earlier messages are acknowledged.

use std::collections::btree_set;

use aklight_common::queue::{IN_FLIGHT_MAX, Receipt};

use crate::queue::Queue;
use crate::range::{ClockReading, MessageMeta, MessageRange, Visibility};
use crate::range_index::RangeIndex;

/// The approximate maximum size, in bytes, of the messages in one response to a worker.
pub(crate) const RESPONSE_BYTES_MAX: u64 = 4 << 20;

/// From this attempt on, a message is delivered on its own. The message may be crashing its workers, and any messages
/// delivered together with it would then use up their attempts too.
const ISOLATE_FROM_ATTEMPT: u32 = 3;

/// How many messages of one message group a worker may get at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupDelivery {
    /// Only the oldest one.
    OneMessage,
    /// As many as can be delivered.
    WholeGroup,
}

/// The messages of a queue that can be delivered. Each call of [`MessageSelector::pick`] continues where the last one
/// ended.
pub struct MessageSelector<'a> {
    ranges: &'a RangeIndex,
    now: ClockReading,
    ready: btree_set::Iter<'a, u64>,
    /// Where picking continues.
    next: Option<RangeCursor>,
    /// How many more messages may be delivered before `IN_FLIGHT_MAX` messages are in flight.
    capacity: u64,
}

/// A position in a range of messages.
struct RangeCursor {
    /// The id of the range.
    id: u64,
    /// The number of its messages that are already picked.
    used: u32,
}

/// The messages for one worker.
struct MessageSelection {
    receipts: Vec<Receipt>,
    count_left: u64,
    bytes_left: u64,
}

impl MessageSelection {
    /// Adds up to `count` messages of a range, starting with the message `id`. Returns how many were added.
    fn add(&mut self, id: u64, range: &MessageRange, count: u32) -> u32 {
        let attempt = range.meta.attempts.saturating_add(1);
        let fitting = self.bytes_left.div_ceil(range.bytes_of(1).max(1).into());
        let mut count = fitting.min(self.count_left).min(count.into()) as u32;
        if attempt >= ISOLATE_FROM_ATTEMPT {
            count = if self.receipts.is_empty() {
                count.min(1)
            } else {
                0
            };
            self.count_left = count.into();
        }

        if count > 0 {
            Receipt { id, count, attempt }.add_to(&mut self.receipts);
            self.count_left -= u64::from(count);
            self.bytes_left = self.bytes_left.saturating_sub(range.bytes_of(count).into());
        }
        count
    }
}

impl<'a> MessageSelector<'a> {
    /// Prepares to pick messages from `queue` for workers, starting with the oldest message.
    #[must_use]
    pub fn new(queue: &'a Queue, now: ClockReading) -> Self {
        let ranges = &queue.ranges;
        let capacity = IN_FLIGHT_MAX.saturating_sub(ranges.counts.in_flight);
        Self {
            ranges,
            now,
            ready: ranges.ready.iter(),
            next: None,
            capacity,
        }
    }

    /// Returns up to `max` messages for one worker, in the order of their ids.
    pub fn pick(&mut self, max: u32, delivery: GroupDelivery) -> Vec<Receipt> {
        let whole_groups = delivery == GroupDelivery::WholeGroup;
        let count = self.capacity.min(max.into());
        let mut selection = MessageSelection {
            receipts: vec![],
            count_left: count,
            bytes_left: RESPONSE_BYTES_MAX,
        };

        while let Some(RangeCursor { id, used }) = self.next.take().or_else(|| self.next_range()) {
            let range = &self.ranges.by_id[&id];
            let (added, is_consumed) = if range.meta.group == 0 {
                let added = selection.add(id + u64::from(used), range, range.count - used);
                (added, used + added == range.count)
            } else {
                let wanted = if whole_groups { range.count } else { 1 };
                let added = selection.add(id, range, wanted);
                if whole_groups && added == range.count {
                    self.add_rest_of_group(range.meta.group, &mut selection);
                }
                (added, added > 0)
            };
            if !is_consumed {
                self.next = Some(RangeCursor {
                    id,
                    used: used + added,
                });
                break;
            }
        }

        self.capacity -= selection
            .receipts
            .iter()
            .map(|receipt| u64::from(receipt.count))
            .sum::<u64>();
        selection.receipts.sort_unstable();
        selection.receipts
    }

    fn add_rest_of_group(&self, group: u64, selection: &mut MessageSelection) {
        for (id, range) in self.ranges.group_ranges(group).skip(1) {
            if !self.is_deliverable(&range.meta)
                || selection.add(id, range, range.count) < range.count
            {
                break;
            }
        }
    }

    fn next_range(&mut self) -> Option<RangeCursor> {
        loop {
            let id = *self.ready.next()?;
            let meta = &self.ranges.by_id[&id].meta;
            if self.is_deliverable(meta) && !self.has_in_flight(meta.group) {
                return Some(RangeCursor { id, used: 0 });
            }
        }
    }

    fn is_deliverable(&self, meta: &MessageMeta) -> bool {
        let limits = self.ranges.limits;
        limits.is_ready(meta)
            && limits
                .expiry(meta)
                .is_none_or(|expiry_ms| expiry_ms > self.now.log_ms)
    }

    /// Whether any message of the group is in flight. Checking the first message is not enough, because a worker may
    /// have received several messages and returned only the first.
    fn has_in_flight(&self, group: u64) -> bool {
        let mut delivered = self
            .ranges
            .group_ranges(group)
            .take_while(|(_, range)| range.meta.attempts > 0);
        delivered.any(|(_, range)| matches!(range.meta.visibility, Visibility::InFlightUntil(_)))
    }
}
