//! Runs the writers of all logs of a process in one pool of threads. An idle log takes no thread and no CPU time.
//!
//! A writer is scheduled when an operation is queued, when its interval sync is due, and when its background sync has
//! finished. It is in the pool at most once. It runs one group of operations, and then goes to the back of the pool's
//! queue if it has more work. So a busy log cannot keep the others waiting.
//!
//! A thread that closes a log runs the writer itself. That thread may belong to the pool, because a callback may drop
//! the last handle of a log. If it waited for the pool instead, all threads of the pool could end up waiting.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, iter, ptr};

use parking_lot::Mutex;

use super::{ActiveWriter, WriterCell};
use crate::disk::DiskLock;
use crate::options::Fsync;
use crate::pool::{IDLE_TIMEOUT, PoolTask, ThreadPool};
use crate::timer;
use crate::writer::{LogWriter, SYNCERS};

/// The maximum number of threads that run writers. They mostly wait for syncs, so there are more of them than cores.
/// This many concurrent syncs keep a disk busy, and the file system commits them together.
const WRITERS_MAX: usize = 16;

static WRITERS: ThreadPool = ThreadPool::new("log writer", WRITERS_MAX, IDLE_TIMEOUT);

/// The address of a [`PooledWriter`].
type WriterId = usize;

/// For each writer whose callback is closing another log, the writer of that log. The map has no cycle.
static WAITS_FOR: Mutex<BTreeMap<WriterId, WriterId>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// The writer that this thread is running.
    static CURRENT: Cell<Option<WriterId>> = const { Cell::new(None) };
}

/// A writer that is run by the pool.
pub(crate) struct PooledWriter {
    pub(super) cell: WriterCell,
    this: Weak<Self>,
    dir: PathBuf,
    /// The number of requests to run that no finished run has covered. It is 0 exactly if the writer may be submitted
    /// to the pool.
    requests: AtomicU64,
    /// Whether the timer will schedule the writer. One call is enough, because the next sync never moves to an earlier
    /// time.
    has_timer: AtomicBool,
}

impl PooledWriter {
    pub(super) fn new(mut writer: LogWriter, lock: Box<dyn DiskLock>) -> io::Result<Arc<Self>> {
        let fsync = writer.shared.options.fsync;
        WRITERS.start()?;
        if fsync != Fsync::Always {
            SYNCERS.start()?;
        }
        if let Fsync::Interval(_) = fsync {
            timer::start()?;
        }

        // Recovery may have left data unsynced.
        let first_sync = writer.time_until_sync();
        let pooled = Arc::new_cyclic(|this: &Weak<Self>| {
            if fsync != Fsync::Always {
                let this = this.clone();
                writer.wake_after_sync = Some(Arc::new(move || {
                    if let Some(this) = this.upgrade() {
                        this.schedule();
                    }
                }));
            }
            Self {
                dir: writer.shared.dir.clone(),
                cell: WriterCell::new(writer, lock),
                this: this.clone(),
                requests: AtomicU64::new(0),
                has_timer: AtomicBool::new(false),
            }
        });
        if let Some(delay) = first_sync {
            pooled.schedule_after(delay);
        }
        Ok(pooled)
    }

    /// Makes the pool run the writer. If it is running now, it runs again.
    pub(super) fn schedule(self: &Arc<Self>) {
        if self.requests.fetch_add(1, Ordering::SeqCst) == 0 {
            WRITERS.submit(self.clone());
        }
    }

    fn schedule_after(&self, delay: Duration) {
        if self.has_timer.swap(true, Ordering::SeqCst) {
            return;
        }
        let this = self.this.clone();
        timer::call_after(delay, move || {
            if let Some(this) = this.upgrade() {
                this.has_timer.store(false, Ordering::SeqCst);
                this.schedule();
            }
        });
    }

    /// Runs the writer in this thread until it has stopped. `WriterOp::Close` must be queued.
    ///
    /// A callback cannot wait for its own writer, or for one that in turn waits for the callback. In these cases the
    /// call returns at once, and the log closes after the callback.
    pub(super) fn join(self: &Arc<Self>) {
        let current = CURRENT.get();
        if let Some(current) = current {
            let mut waits_for = WAITS_FOR.lock();
            let is_cycle = iter::successors(Some(self.id()), |id| waits_for.get(id).copied())
                .any(|id| id == current);
            if is_cycle {
                drop(waits_for);
                self.schedule();
                return;
            }
            waits_for.insert(current, self.id());
        }

        while self.run_once() {}
        if let Some(current) = current {
            WAITS_FOR.lock().remove(&current);
        }
    }

    fn id(&self) -> WriterId {
        ptr::from_ref(self).addr()
    }

    /// Runs one group of operations. Returns `false` if the writer has stopped.
    fn run_once(&self) -> bool {
        let outer = CURRENT.replace(Some(self.id()));
        let result = catch_unwind(AssertUnwindSafe(|| self.cell.run_once()));
        if result.is_err() {
            tracing::error!(dir = %self.dir.display(), "the log's writer panicked");
            // The writer is dropped, so that no caller waits forever and the directory is unlocked.
            WriterCell::stop(self.cell.active.lock());
        }
        CURRENT.set(outer);
        result.unwrap_or(false)
    }

    /// Returns the time until the writer has work, or `None` if it has none.
    fn time_until_work(&self) -> Option<Duration> {
        let active = self.cell.active.lock();
        let ActiveWriter { writer, .. } = active.as_ref()?;
        if writer.queue.is_empty() {
            writer.time_until_sync()
        } else {
            Some(Duration::ZERO)
        }
    }
}

impl PoolTask for PooledWriter {
    fn run(&self) -> bool {
        let covered = self.requests.load(Ordering::SeqCst);
        if !self.run_once() {
            return false;
        }
        match self.time_until_work() {
            Some(Duration::ZERO) => return true,
            Some(delay) => self.schedule_after(delay),
            None => {}
        }
        self.requests.fetch_sub(covered, Ordering::SeqCst) > covered
    }
}
