//! The tail cache: the newest batches of a log, kept in memory. It holds the batches that are not yet on disk, and
//! those that readers at the end of the log need next.
//!
//! Invariant: the entries are contiguous, and the tail holds every batch that is not yet written. So if the tail
//! exceeds its size limit, only written batches are removed, oldest first. The same holds if the tails of all logs
//! exceed their budget (see `cache_budget`).

use std::collections::VecDeque;

use aklight_common::{Offset, RaftIndex};

use crate::cache_budget::BudgetShare;
use crate::format::{Batch, HEADER_BYTES};

/// Up to this capacity, the queue of batches is not shrunk, because that would free little memory.
const KEPT_CAPACITY: usize = 1024;

/// The maximum number of written batches. Each is an allocation of its own, which keeps its page resident when the
/// memory around it is freed. The limit in bytes alone would allow tens of thousands of small batches, which a quiet
/// log keeps for hours. With pages of 4 KiB, this many keep at most 1 MiB resident besides their own size.
const WRITTEN_BATCHES_MAX: u64 = 256;

/// The newest batches of a log, which are kept in memory.
pub(crate) struct TailCache {
    batches: VecDeque<Batch>,
    bytes: usize,
    share: Option<BudgetShare>,
}

impl TailCache {
    pub(crate) const fn new(share: Option<BudgetShare>) -> Self {
        Self {
            batches: VecDeque::new(),
            bytes: 0,
            share,
        }
    }

    pub(crate) const fn has_budget(&self) -> bool {
        self.share.is_some()
    }

    pub(crate) fn push(&mut self, batch: Batch) {
        debug_assert!(
            self.batches
                .back()
                .is_none_or(|last| last.header.index.next() == batch.header.index),
            "entries are contiguous"
        );
        self.bytes += cached_size(&batch);
        self.batches.push_back(batch);
    }

    /// Removes the oldest batches until at most `bytes_max` bytes and `WRITTEN_BATCHES_MAX` written batches are left.
    /// Batches after the entry `written` are kept, because they are not in the segment file yet.
    pub(crate) fn shrink(&mut self, written: Option<RaftIndex>, bytes_max: usize) {
        while let Some(written) = written
            && let Some(front) = self.batches.front()
            && front.header.index <= written
            && (self.bytes > bytes_max || written.0 - front.header.index.0 >= WRITTEN_BATCHES_MAX)
        {
            self.bytes -= cached_size(front);
            self.batches.pop_front();
        }

        // Free memory if the queue was much longer before.
        if self.batches.capacity() > KEPT_CAPACITY
            && self.batches.len() < self.batches.capacity() / 4
        {
            self.batches.shrink_to(self.batches.len() * 2);
        }
        // Batches beyond the limit wait to be written. They do not count, because no eviction can free them.
        self.set_share(self.bytes.min(bytes_max) + self.batches.capacity() * size_of::<Batch>());
    }

    /// Removes all batches up to the entry `written`, and gives up the share of the budget until the next write.
    pub(crate) fn evict_written(&mut self, written: Option<RaftIndex>) {
        self.shrink(written, 0);
        self.batches.shrink_to_fit();
        self.set_share(0);
    }

    pub(crate) fn clear(&mut self) {
        self.batches = VecDeque::new();
        self.bytes = 0;
        self.set_share(0);
    }

    fn set_share(&mut self, bytes: usize) {
        if let Some(share) = &mut self.share {
            share.set_bytes(bytes);
        }
    }

    /// Returns the batches, starting with the entry `index`. Returns `None` if the batches in memory begin later.
    pub(crate) fn since_index(&self, index: RaftIndex) -> Option<impl Iterator<Item = &Batch>> {
        let first = self.batches.front()?.header.index;
        let skipped = usize::try_from(index.0.checked_sub(first.0)?).ok()?;
        (skipped < self.batches.len()).then(|| self.batches.range(skipped..))
    }

    /// Returns the batches in memory, starting with the batch that holds `offset`. Returns `None` if that batch is not
    /// in memory.
    pub(crate) fn since_offset(&self, offset: Offset) -> Option<impl Iterator<Item = &Batch>> {
        if offset < self.batches.front()?.header.base_offset {
            return None;
        }
        let skipped = self
            .batches
            .partition_point(|batch| batch.header.end_offset() <= offset);
        (skipped < self.batches.len()).then(|| self.batches.range(skipped..))
    }

    /// Returns all batches, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Batch> {
        self.batches.iter()
    }
}

fn cached_size(batch: &Batch) -> usize {
    batch.memory_bytes() + HEADER_BYTES
}

#[cfg(test)]
mod tests {
    use aklight_common::Term;
    use aklight_common::record::RecordBatch;

    use super::*;
    use crate::format::BatchKind;

    fn tail(batches: u64) -> TailCache {
        let mut tail = TailCache::new(None);
        for n in 0..batches {
            let body = RecordBatch {
                records: 2,
                ..RecordBatch::opaque(vec![0_u8; 36])
            };
            let mut batch = Batch::new(RaftIndex(10 + n), Term(1), BatchKind::Records, body);
            batch.header.base_offset = Offset(100 + 2 * n);
            tail.push(batch);
        }
        tail
    }

    fn first(found: Option<impl Iterator<Item = &'static Batch>>) -> Option<u64> {
        found?.next().map(|batch| batch.header.index.0)
    }

    #[test]
    fn unwritten_batches_are_not_evicted() {
        let mut tail = tail(10);
        tail.shrink(Some(RaftIndex(13)), 0);
        assert_eq!(
            tail.iter().next().map(|batch| batch.header.index),
            Some(RaftIndex(14))
        );
        tail.shrink(Some(RaftIndex(19)), 250);
        assert_eq!(tail.iter().count(), 2);
    }

    #[test]
    fn the_number_of_written_batches_is_limited() {
        let mut tail = tail(2000);
        tail.shrink(Some(RaftIndex(1009)), usize::MAX);
        assert_eq!(tail.iter().count() as u64, WRITTEN_BATCHES_MAX + 1000);
    }

    #[test]
    fn cached_batches_are_found_by_index_and_by_offset() {
        let tail: &'static TailCache = Box::leak(Box::new(tail(3)));
        assert_eq!(first(tail.since_index(RaftIndex(11))), Some(11));
        assert_eq!(first(tail.since_index(RaftIndex(9))), None);
        assert_eq!(first(tail.since_index(RaftIndex(13))), None);
        assert_eq!(first(tail.since_offset(Offset(103))), Some(11));
        assert_eq!(first(tail.since_offset(Offset(99))), None);
        assert_eq!(first(tail.since_offset(Offset(106))), None);
    }
}
