//! Tracks the unacknowledged messages of a connection, so that they can be returned when the
//! client disconnects.
//!
//! The list may be wrong in both directions without harm. A message that was acknowledged on another connection stays
//! in it, and returning that message has no effect. An evicted message is redelivered after its visibility
//! timeout.
//!
//! Invariants: the receipts of a queue do not overlap, and there are at most twice [`RECEIPTS_RETAINED`] in all.

use std::collections::BTreeMap;
use std::ops::Range;

use aklight_common::queue::{QueueName, RECEIVE_MAX, Receipt};

/// This many of the newest receipts are always kept. That is enough for the largest reply to a RECEIVE, even if each
/// message needs a receipt of its own.
const RECEIPTS_RETAINED: usize = RECEIVE_MAX as usize;

/// The receipts of one connection.
#[derive(Default)]
pub(super) struct InFlightReceipts {
    /// The key is the queue and the first message id of a receipt.
    receipts: BTreeMap<(QueueName, u64), TrackedReceipt>,
    inserted: usize,
}

struct TrackedReceipt {
    receipt: Receipt,
    /// The order of insertion, which is used to evict the oldest receipts first.
    serial: usize,
}

impl InFlightReceipts {
    pub(super) fn is_empty(&self) -> bool {
        self.receipts.is_empty()
    }

    /// Adds a receipt. It replaces the receipts of earlier attempts at the same messages.
    pub(super) fn add(&mut self, queue: &QueueName, receipt: Receipt) {
        self.remove(queue, receipt);
        self.insert(queue, receipt.ids(), receipt.attempt);
    }

    /// Removes the messages of a receipt, whatever their attempt.
    pub(super) fn remove(&mut self, queue: &QueueName, receipt: Receipt) {
        let removed = receipt.ids();
        while let Some((
            (name, _),
            &TrackedReceipt {
                receipt: existing, ..
            },
        )) = self
            .receipts
            .range(..(queue.clone(), removed.end))
            .next_back()
            && name == queue
            && existing.ids().end > removed.start
        {
            self.receipts.remove(&(queue.clone(), existing.id));
            self.insert(queue, existing.id..removed.start, existing.attempt);
            self.insert(queue, removed.end..existing.ids().end, existing.attempt);
        }
    }

    fn insert(&mut self, queue: &QueueName, ids: Range<u64>, attempt: u32) {
        let Ok(count @ 1..) = u32::try_from(ids.end.saturating_sub(ids.start)) else {
            return;
        };
        let receipt = Receipt {
            id: ids.start,
            count,
            attempt,
        };
        let tracked = TrackedReceipt {
            receipt,
            serial: self.inserted,
        };
        self.receipts.insert((queue.clone(), ids.start), tracked);
        self.inserted += 1;

        if self.receipts.len() > 2 * RECEIPTS_RETAINED {
            let oldest_retained = self.inserted - RECEIPTS_RETAINED;
            self.receipts
                .retain(|_, tracked| tracked.serial >= oldest_retained);
        }
    }

    /// Returns the receipts of each queue.
    pub(super) fn into_queues(self) -> BTreeMap<QueueName, Vec<Receipt>> {
        let mut queues = BTreeMap::<_, Vec<_>>::new();
        for ((queue, _), tracked) in self.receipts {
            tracked.receipt.add_to(queues.entry(queue).or_default());
        }
        queues
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn queues() -> [QueueName; 2] {
        ["a", "b"].map(|name| name.parse().expect("a name"))
    }

    #[test]
    fn the_oldest_receipts_are_evicted_first() {
        let [a, b] = queues();
        let mut in_flight = InFlightReceipts::default();
        (0..2 * RECEIPTS_RETAINED as u64).for_each(|n| in_flight.add(&b, Receipt::new(2 * n, 1)));
        in_flight.add(&a, Receipt::new(7, 1));
        let queues = in_flight.into_queues();
        assert_eq!(
            (queues[&a].len(), queues[&b].len()),
            (1, RECEIPTS_RETAINED - 1)
        );
        assert!(queues[&b][0].id > 2 * RECEIPTS_RETAINED as u64);
    }

    proptest! {
        #[test]
        fn ranges_behave_like_single_messages(
            steps in vec((any::<bool>(), 0..2_usize, 0..40_u64, 1..15_u32, 1..4_u32), 0..30),
        ) {
            let (names, mut in_flight, mut expected) = (queues(), InFlightReceipts::default(), BTreeMap::new());
            for (adds, queue, id, count, attempt) in steps {
                let (queue, receipt) = (&names[queue], Receipt { id, count, attempt });
                if adds {
                    in_flight.add(queue, receipt);
                    expected.extend(receipt.ids().map(|id| ((queue.clone(), id), attempt)));
                } else {
                    in_flight.remove(queue, receipt);
                    expected.retain(|(name, id), _| name != queue || !receipt.ids().contains(id));
                }
            }
            let mut actual = Vec::new();
            for (queue, receipts) in in_flight.into_queues() {
                for receipt in receipts {
                    actual.extend(receipt.ids().map(|id| ((queue.clone(), id), receipt.attempt)));
                }
            }
            prop_assert_eq!(actual, Vec::from_iter(expected));
        }
    }
}
