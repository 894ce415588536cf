//! The inline fast path: the caller runs the writer in its own thread, and no thread of the pool is woken.
//!
//! There are two ways to append. [`Log::append`](crate::Log::append) always queues the batches for the pool.
//! [`Log::append_inline`](crate::Log::append_inline) takes the fast path if the writer is idle, the write is short and
//! the disk has been fast. Otherwise it queues them too. Saving the committed position also takes the fast path.
//!
//! The fast path saves two context switches, which take about 50 to 100 µs on a host with two cores. A test in
//! `tests/it/inline_append.rs` checks that both ways write the same segments.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{FailOnPanic, LogWriter, WriterOp};
use crate::options::Fsync;

/// The size limits, in bytes, for an append in the caller's thread. The first limit applies if the
/// append needs no sync, and the second if it does. Larger appends are left to the pool, so
/// that the caller can continue while the disk is busy.
const INLINE_WRITE_BYTES_MAX: u64 = 1 << 20;
const INLINE_SYNC_BYTES_MAX: u64 = 16 << 10;

/// If a write in the caller's thread takes longer than `SLOW_WRITE_US`, callers leave all writes to the pool
/// for the next `INLINE_BACKOFF_US`. A write into the page cache normally takes about ten microseconds.
const SLOW_WRITE_US: u64 = 2_000;
const INLINE_BACKOFF_US: u64 = 1_000_000;

/// Locked while a caller writes to a disk in its own thread, so that only one caller in the process does this at a
/// time. If the disk hangs, only that thread hangs with it. Other callers leave their writes to the pool, and
/// an async runtime keeps its other threads.
static INLINE_WRITE_LOCK: Mutex<()> = Mutex::new(());

/// A sync is made in the caller's thread only if earlier syncs took at most this many microseconds on average.
const FAST_SYNC_US: u64 = 500;

/// An append that comes within this many microseconds after a sync is left to the pool. Callers that were
/// waiting for that sync tend to append again all at once, and the writer can serve them with a single sync.
const BACK_TO_BACK_US: u64 = 30;

impl LogWriter {
    /// Runs `op` at once if it needs no waiting and no earlier operation is queued. The caller must queue any operation
    /// that this function returns. That is `op` itself if `op` was not run. If `op` was run, it may be a
    /// `WriterOp::Wake`, which makes the pool schedule a sync.
    pub(crate) fn try_run_inline(&mut self, op: WriterOp) -> Option<WriterOp> {
        let now = self.shared.clock.monotonic_us();
        let must_wait = now < self.slow_until_us || self.is_sync_stalled();
        if !self.queue.is_empty() || must_wait || !self.can_run_inline(&op) {
            return Some(op);
        }
        let Some(_guard) = INLINE_WRITE_LOCK.try_lock() else {
            return Some(op);
        };

        let _on_panic = FailOnPanic::new(&self.shared);
        let was_dirty = self.is_dirty;
        // `is_hint_stale` means that the previous append deferred the write of the commit hint. By now that append is
        // often committed too, so one write stores both positions instead of two writes.
        if self.is_hint_stale || matches!(op, WriterOp::Wake) {
            self.flush_hint();
        }

        self.handle_op(op);
        self.flush();

        let elapsed_us = self.shared.clock.monotonic_us().saturating_sub(now);
        if elapsed_us > SLOW_WRITE_US {
            self.slow_until_us = now + INLINE_BACKOFF_US;
        }
        let needs_sync_timer = self.is_dirty && !was_dirty && self.time_until_sync().is_some();
        needs_sync_timer.then_some(WriterOp::Wake)
    }

    /// Returns whether an operation may run in the caller's thread. A small append may if it needs no sync or if syncs
    /// are fast.
    fn can_run_inline(&self, op: &WriterOp) -> bool {
        let WriterOp::Append { writes, .. } = op else {
            return matches!(op, WriterOp::Wake);
        };
        let bytes_max = if self.shared.options.fsync != Fsync::Always {
            INLINE_WRITE_BYTES_MAX
        } else if self.is_sync_fast() {
            INLINE_SYNC_BYTES_MAX
        } else {
            0
        };
        op.bytes() <= bytes_max
            && writes
                .iter()
                .all(|write| Arc::ptr_eq(&write.segment, &self.open))
    }

    fn is_sync_fast(&self) -> bool {
        let since_us = self
            .shared
            .clock
            .monotonic_us()
            .saturating_sub(self.last_sync_us);
        since_us >= BACK_TO_BACK_US
            && self
                .avg_sync_us
                .is_some_and(|average_us| average_us <= FAST_SYNC_US)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use aklight_common::clock::{Clock as _, SystemClock};
    use aklight_common::record::RecordBatch;
    use aklight_common::{RaftIndex, Term};
    use crossbeam_channel::bounded;

    use super::*;
    use crate::{Batch, BatchKind, Log, LogOptions, MemoryDisk};

    /// Appends an entry. Returns whether it was written, and its callback called, in the calling thread.
    fn is_written_inline(log: &Log) -> bool {
        let index = log
            .bounds()
            .last
            .map_or(RaftIndex(0), |(_, index)| index.next());
        let kind = BatchKind::Command;
        let batch = Batch::new(index, Term(1), kind, RecordBatch::opaque("x"));
        let (sender, receiver) = bounded(1);
        let on_done = move |_| {
            sender
                .send(std::thread::current().id())
                .expect("the test waits")
        };
        log.append_inline(vec![batch], Box::new(on_done))
            .expect("appended");
        receiver.recv().expect("completed") == std::thread::current().id()
    }

    #[test]
    fn only_one_thread_at_a_time_writes_inline() {
        let options = LogOptions {
            fsync: Fsync::Never,
            ..LogOptions::default()
        };
        let clock = SystemClock::shared();
        let opened = Log::open(
            MemoryDisk::new().shared(),
            Path::new("/log"),
            options,
            clock,
        );
        let (log, _) = opened.expect("it opens");
        let started = SystemClock::new();
        while !is_written_inline(&log) {
            assert!(started.monotonic_us() < 20_000_000, "no append runs inline");
        }

        let other_writer = INLINE_WRITE_LOCK.lock();
        assert!((0..100).all(|_| !is_written_inline(&log)));
        drop(other_writer);
    }
}
