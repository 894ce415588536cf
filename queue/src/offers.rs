//! Chooses the messages that workers get next.
//!
//! The oldest message comes first. A group's next message is handed out only when its earlier messages are finished.

use std::collections::btree_set;

use aklight_common::queue::{IN_HAND_MAX, Receipt};

use crate::queue::Queue;
use crate::run::{Each, Moment, Run, Turn};
use crate::runs::Runs;

/// The approximate maximum size, in bytes, of the messages in one answer to a worker.
pub(crate) const ANSWER_BYTES: u64 = 4 << 20;

/// From this attempt on, a message is handed out alone. The message may be crashing its workers, and any messages
/// delivered together with it would then use up their attempts too.
const ALONE_FROM: u32 = 3;

/// The messages of a queue that can be handed out. Each call of [`Offers::pick`] continues where the last one ended.
pub struct Offers<'a> {
    runs: &'a Runs,
    now: Moment,
    ready: btree_set::Iter<'a, u64>,
    /// Where picking continues: the id of a run (consecutive messages in the same state), and the number of its
    /// messages that are already picked.
    next: Option<(u64, u32)>,
    /// How many more messages may be handed out before workers hold `IN_HAND_MAX` messages.
    room: u64,
}

/// The messages for one worker.
struct Picked {
    receipts: Vec<Receipt>,
    count_left: u64,
    bytes_left: u64,
}

impl Picked {
    /// Adds up to `count` messages of a run, starting with the message `id`. Returns how many were added.
    fn add(&mut self, id: u64, run: &Run, count: u32) -> u32 {
        let attempt = run.each.attempts.saturating_add(1);
        let fit = self.bytes_left.div_ceil(run.bytes_of(1).max(1).into());
        let mut count = fit.min(self.count_left).min(count.into()) as u32;
        if attempt >= ALONE_FROM {
            count = count.min(self.receipts.is_empty().into());
            self.count_left = count.into();
        }
        if count > 0 {
            Receipt { id, count, attempt }.add_to(&mut self.receipts);
            self.count_left -= u64::from(count);
            self.bytes_left = self.bytes_left.saturating_sub(run.bytes_of(count).into());
        }
        count
    }
}

impl<'a> Offers<'a> {
    /// Prepares to pick messages from `queue` for workers, starting with the oldest message.
    #[must_use]
    pub fn new(queue: &'a Queue, now: Moment) -> Self {
        let runs = &queue.runs;
        let room = IN_HAND_MAX.saturating_sub(runs.counts.in_hand);
        Self { runs, now, ready: runs.ready.iter(), next: None, room }
    }

    /// Returns up to `max` messages for one worker, in the order of their ids. With `whole_groups` the worker may get
    /// several messages of one group.
    pub fn pick(&mut self, max: u32, whole_groups: bool) -> Vec<Receipt> {
        let count = self.room.min(max.into());
        let mut picked = Picked { receipts: vec![], count_left: count, bytes_left: ANSWER_BYTES };
        while let Some((id, used)) = self.next.take().or_else(|| self.next_run()) {
            let run = &self.runs.by_id[&id];
            let (added, is_used_up) = if run.each.group == 0 {
                let added = picked.add(id + u64::from(used), run, run.count - used);
                (added, used + added == run.count)
            } else {
                let added = picked.add(id, run, if whole_groups { run.count } else { 1 });
                if whole_groups && added == run.count {
                    self.add_rest_of_group(run.each.group, &mut picked);
                }
                (added, added > 0)
            };
            if !is_used_up {
                self.next = Some((id, used + added));
                break;
            }
        }
        self.room -= picked.receipts.iter().map(|receipt| u64::from(receipt.count)).sum::<u64>();
        picked.receipts.sort_unstable();
        picked.receipts
    }

    fn add_rest_of_group(&self, group: u64, picked: &mut Picked) {
        for (id, run) in self.runs.of_group(group).skip(1) {
            if !self.is_offered(&run.each) || picked.add(id, run, run.count) < run.count {
                break;
            }
        }
    }

    fn next_run(&mut self) -> Option<(u64, u32)> {
        loop {
            let id = *self.ready.next()?;
            let each = &self.runs.by_id[&id].each;
            if self.is_offered(each) && !self.is_held(each.group) {
                return Some((id, 0));
            }
        }
    }

    fn is_offered(&self, each: &Each) -> bool {
        let limits = self.runs.limits;
        limits.is_ready(each) && limits.expiry(each).is_none_or(|at| at > self.now.log_ms)
    }

    /// Whether a worker holds any message of the group. Checking the first message is not enough, because a worker may
    /// have received several messages and returned only the first.
    fn is_held(&self, group: u64) -> bool {
        let mut taken = self.runs.of_group(group).take_while(|(_, run)| run.each.attempts > 0);
        taken.any(|(_, run)| matches!(run.each.turn, Turn::HeldUntil(_)))
    }
}
