//! Limits the memory that the caches of all logs of a process take together.
//!
//! Each cache also has a limit of its own, which is too generous for a thousand logs. When a budget is exceeded, caches
//! are emptied in the order in which they began to fill. So an idle log loses its cache for good, while a busy log
//! refills its cache and is then the last in line.
//!
//! A driven log has no share in any budget, so that a simulation does not depend on the other logs of its process.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The budget of the tail caches in bytes: enough for about twenty logs that write at full speed.
const TAIL_BYTES_MAX: usize = 64 << 20;

/// The budget of the index caches in bytes: enough for the indexes of about a hundred full segments.
const INDEX_BYTES_MAX: usize = 64 << 20;

pub(crate) static TAIL_BUDGET: CacheBudget =
    CacheBudget::new(TAIL_BYTES_MAX, |log| log.evict_tail());

pub(crate) static INDEX_BUDGET: CacheBudget =
    CacheBudget::new(INDEX_BYTES_MAX, |log| log.evict_indexes());

/// A log whose caches a budget can empty.
pub(crate) trait CacheOwner: Send + Sync {
    /// Removes the batches that are on disk from the tail cache.
    fn evict_tail(&self);

    /// Empties the index cache.
    fn evict_indexes(&self);
}

/// The memory that the caches of one kind may take together.
pub(crate) struct CacheBudget {
    bytes_max: usize,
    bytes: AtomicUsize,
    /// Empties a log's cache and sets its share to 0.
    evict: fn(&dyn CacheOwner),
    /// The logs whose share is not 0, numbered in the order in which their caches began to fill.
    logs: Mutex<BTreeMap<u64, Weak<dyn CacheOwner>>>,
    next_key: AtomicU64,
}

impl CacheBudget {
    const fn new(bytes_max: usize, evict: fn(&dyn CacheOwner)) -> Self {
        Self {
            bytes_max,
            bytes: AtomicUsize::new(0),
            evict,
            logs: Mutex::new(BTreeMap::new()),
            next_key: AtomicU64::new(0),
        }
    }

    /// Returns a share of 0 bytes for the cache of a log.
    pub(crate) fn share(&'static self, log: Weak<dyn CacheOwner>) -> BudgetShare {
        BudgetShare {
            budget: self,
            log,
            bytes: 0,
            key: None,
        }
    }

    /// Empties caches until the budget is kept. The caller must not hold the lock of any cache of this kind.
    pub(crate) fn enforce(&self) {
        while self.bytes.load(Ordering::Relaxed) > self.bytes_max {
            let Some((_, log)) = self.logs.lock().pop_first() else {
                return;
            };
            if let Some(log) = log.upgrade() {
                (self.evict)(&*log);
            }
        }
    }
}

/// The part of a budget that one cache uses. It is returned when it is dropped.
pub(crate) struct BudgetShare {
    budget: &'static CacheBudget,
    log: Weak<dyn CacheOwner>,
    bytes: usize,
    /// The log's key in `budget.logs`.
    key: Option<u64>,
}

impl BudgetShare {
    /// Records the size of the cache. After an increase, the caller unlocks the cache and calls
    /// [`CacheBudget::enforce`].
    pub(crate) fn set_bytes(&mut self, bytes: usize) {
        let budget = self.budget;
        // The addition wraps, so it also subtracts.
        budget
            .bytes
            .fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        self.bytes = bytes;

        if bytes > 0 && self.key.is_none() {
            let key = budget.next_key.fetch_add(1, Ordering::Relaxed);
            self.key = Some(key);
            budget.logs.lock().insert(key, self.log.clone());
        } else if bytes == 0
            && let Some(key) = self.key.take()
        {
            budget.logs.lock().remove(&key);
        }
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use aklight_common::clock::ManualClock;
    use aklight_common::record::RecordBatch;
    use aklight_common::{Offset, RaftIndex, Term};

    use super::*;
    use crate::{Batch, BatchKind, Log, LogOptions, MemoryDisk};

    const DIR: &str = "/log";

    fn open() -> Log {
        let disk = MemoryDisk::new().shared();
        let clock = ManualClock::at(1);
        Log::open(disk, Path::new(DIR), LogOptions::default(), clock)
            .expect("it opens")
            .0
    }

    fn write(log: &Log, bytes: usize) {
        let body = RecordBatch::opaque(vec![0_u8; bytes]);
        let batch = Batch::new(RaftIndex(0), Term(1), BatchKind::Command, body);
        log.append(vec![batch], Box::new(drop)).expect("accepted");
        log.close();
    }

    fn has_tail(log: &Log) -> bool {
        log.shared().state.read().tail.iter().next().is_some()
    }

    #[test]
    fn idle_logs_lose_their_tails_to_busy_ones_but_driven_logs_do_not() {
        const BYTES: usize = 2 << 20;

        let disk = MemoryDisk::new().shared();
        let clock = ManualClock::at(1);
        let opened = Log::open_driven(
            disk,
            Path::new(DIR),
            LogOptions::default(),
            clock,
            Arc::new(|| {}),
        );
        let crate::OpenedDrivenLog {
            log: driven,
            driver: _driver,
            ..
        } = opened.expect("it opens");
        write(&driven, BYTES);

        let logs: Vec<_> = (0..TAIL_BYTES_MAX / BYTES + 2).map(|_| open()).collect();
        for log in &logs {
            write(log, BYTES);
        }
        let cached: Vec<_> = logs.iter().map(has_tail).collect();
        assert_eq!(cached.iter().position(|is_cached| *is_cached), Some(3));
        assert!(cached.is_sorted() && has_tail(&driven), "{cached:?}");

        let read = logs[0]
            .read_indexes(RaftIndex(0), RaftIndex(1), 0)
            .expect("it is on disk");
        assert_eq!(read[0].body.len(), BYTES);
    }

    #[test]
    fn index_caches_share_a_budget_and_return_their_shares() {
        let fill = |log: &Log| {
            let entries = INDEX_BYTES_MAX * 2 / 5 / size_of::<(RaftIndex, Offset)>();
            log.shared()
                .indexes
                .set_last_read(vec![(RaftIndex(0), Offset(0)); entries]);
        };
        let is_cached = |log: &Log| log.shared().indexes.offset_of(RaftIndex(0)).is_some();
        let logs = [open(), open(), open()];
        logs.iter().for_each(fill);
        assert_eq!(logs.each_ref().map(is_cached), [false, true, true]);

        let [first, second, third] = logs;
        drop(third);
        fill(&first);
        assert!(is_cached(&first) && is_cached(&second));
    }
}
