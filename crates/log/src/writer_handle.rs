//! Runs a log's writer. The writer is run either by a pool of threads, or step by step by the log's owner.
//!
//! In a broker, all logs share the pool (see `pooled`). Callers block when they must wait for the
//! writer. A *driven* log uses no thread, so that a whole cluster can run in one thread, on simulated
//! time. Its queued operations wait until the owner calls [`WriterDriver::run_once`]. A caller that would have to
//! wait (for a truncation, a checkpoint, space in the queue, or the closing of the log) runs the writer
//! itself. Both kinds of log run the same [`LogWriter`].
//!
//! ```text
//! Log ─┬─ queue ──────────────────▶ WriterCell { LogWriter }
//!      └─ quick operation, inline ────▲
//! ```
//!
//! If the writer is idle, a caller may do a quick operation itself (see `writer::inline`).
//! Operations are taken from the queue only while the lock around the writer (in `WriterCell`) is held. So a
//! caller that finds this lock free and the queue empty knows that all earlier operations are done.
//!
//! If acknowledgements do not wait for a sync, a second pool makes the syncs (see `writer::sync`). A driven log
//! does not use it: its writer makes the syncs itself.
//!
//! The callbacks of a driven log are called in order, and while no lock of the log is held.
//!
//! For simulations, a driven log can stop in the same way as a process that crashes. When its [`WriterDriver`] is
//! dropped, nothing more is written, and the callbacks of queued operations are not called. The same happens when the
//! last handle is dropped without [`close`](crate::Log::close), unless the owner runs the writer once more.

mod pooled;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, io};

use crossbeam_channel::Receiver;
use parking_lot::{Mutex, MutexGuard};

use self::pooled::PooledWriter;
use crate::disk::DiskLock;
use crate::writer::{LogWriter, PendingCallback, WakeFn, WriterOp};

/// How the log's writer is run: by the pool, or step by step by the code that opened the log (the owner).
pub(crate) enum WriterHandle {
    Pooled(Arc<PooledWriter>),
    Driven {
        cell: Arc<WriterCell>,
        wake: WakeFn,
        queue_ops_max: usize,
        allows_inline: Arc<AtomicBool>,
    },
}

/// Holds the log's writer behind a lock, so that only one thread at a time can run the writer.
pub(crate) struct WriterCell {
    /// The log's writer, and the lock on the log's directory. Both are dropped when the writer stops, for example
    /// because the log is closed.
    active: Mutex<Option<ActiveWriter>>,
    /// The callbacks that are still to be called, in the order of the operations. The method `run_callbacks` calls
    /// them, and only in a thread that holds no lock of the log.
    completions: Mutex<VecDeque<PendingCallback>>,
}

struct ActiveWriter {
    writer: LogWriter,
    lock: Box<dyn DiskLock>,
}

impl WriterHandle {
    /// Creates the writer handle of a log that the pool runs. Fails if the pool has no thread and cannot start one.
    pub(crate) fn pooled(writer: LogWriter, lock: Box<dyn DiskLock>) -> io::Result<Self> {
        PooledWriter::new(writer, lock).map(Self::Pooled)
    }

    /// Creates the writer handle of a driven log. The log's owner runs the writer through the [`WriterDriver`].
    pub(crate) fn driven(
        mut writer: LogWriter,
        lock: Box<dyn DiskLock>,
        wake: WakeFn,
    ) -> (Self, WriterDriver) {
        writer.deferred = Some(Vec::new());
        let queue_ops_max = writer.shared.options.queue_ops_max.max(1);
        let cell = Arc::new(WriterCell::new(writer, lock));
        let allows_inline = Arc::<AtomicBool>::default();

        let driver = WriterDriver {
            cell: cell.clone(),
            wake: wake.clone(),
            allows_inline: allows_inline.clone(),
        };
        let handle = Self::Driven {
            cell,
            wake,
            queue_ops_max,
            allows_inline,
        };
        (handle, driver)
    }

    /// Runs an operation in the caller's thread if the writer is idle and the operation is quick. Returns the operation
    /// that must still be queued, if any. The caller must ensure that no later operation is queued in the meantime.
    pub(crate) fn try_run_inline(&self, op: WriterOp) -> Option<WriterOp> {
        match self {
            Self::Driven { allows_inline, .. } if !allows_inline.load(Ordering::Relaxed) => {
                Some(op)
            }
            Self::Driven { cell, .. } => cell.try_run_inline(op),
            Self::Pooled(pooled) => pooled.cell.try_run_inline(op),
        }
    }

    /// Makes the pool run the operations that were queued. The caller may hold a lock. Does nothing for a driven log,
    /// whose owner is woken by [`Self::drain_excess`].
    pub(crate) fn schedule(&self) {
        if let Self::Pooled(pooled) = self {
            pooled.schedule();
        }
    }

    /// Waits until readers can see the effect of a queued truncation or purge. The writer signals this by dropping the
    /// sender of the channel `applied_rx`. The caller may hold a lock, because no callback is called here.
    pub(crate) fn wait_until_applied(&self, applied_rx: &Receiver<()>) {
        match self {
            // No value is ever sent on this channel. `recv` returns when the writer drops the sender.
            Self::Pooled(_) => drop(applied_rx.recv()),
            Self::Driven { cell, .. } => cell.drain(0),
        }
    }

    /// Runs queued operations in the calling thread until at most `queue_ops_max` are left, and calls their callbacks.
    /// Then wakes the log's owner to run the rest. Does nothing unless the log is driven. The caller must hold no lock.
    pub(crate) fn drain_excess(&self) {
        let Self::Driven {
            cell,
            wake,
            queue_ops_max,
            ..
        } = self
        else {
            return;
        };

        cell.drain(*queue_ops_max);
        cell.run_callbacks();
        if cell.queue_len() > 0 {
            wake();
        }
    }

    /// Runs all queued operations in the calling thread, for a caller that must wait for them. Does nothing unless the
    /// log is driven. The caller must hold no lock.
    pub(crate) fn drain(&self) {
        if let Self::Driven { cell, .. } = self {
            cell.drain(0);
            cell.run_callbacks();
        }
    }

    /// Runs the writer until it has stopped, after `WriterOp::Close` was queued. The caller must hold no lock.
    pub(crate) fn join(&self) {
        match self {
            Self::Driven { .. } => self.drain(),
            Self::Pooled(pooled) => pooled.join(),
        }
    }

    /// Returns whether dropping the last handle closes the log. The result is `false` for a driven log. Such a log
    /// closes only when its owner runs the writer once more, so this method also wakes the owner.
    pub(crate) fn closes_on_drop(&self) -> bool {
        match self {
            Self::Pooled(_) => true,
            Self::Driven { wake, .. } => {
                wake();
                false
            }
        }
    }
}

impl WriterCell {
    fn new(writer: LogWriter, lock: Box<dyn DiskLock>) -> Self {
        let active = Mutex::new(Some(ActiveWriter { writer, lock }));
        Self {
            active,
            completions: Mutex::default(),
        }
    }

    fn try_run_inline(&self, op: WriterOp) -> Option<WriterOp> {
        let Some(mut active) = self.active.try_lock() else {
            return Some(op);
        };
        let Some(ActiveWriter { writer, .. }) = &mut *active else {
            return Some(op);
        };
        let rest = writer.try_run_inline(op);
        if writer.deferred.is_some() {
            self.completions.lock().extend(writer.take_callbacks());
        }
        rest
    }

    /// Runs the operations that are queued now. Returns `false` if the writer has ended.
    fn run_once(&self) -> bool {
        let mut active = self.active.lock();
        let Some(ActiveWriter { writer, .. }) = &mut *active else {
            return false;
        };
        let is_running = writer.run_once();
        self.completions.lock().extend(writer.take_callbacks());
        if !is_running {
            Self::stop(active);
        }
        is_running
    }

    /// Drops the writer and unlocks the directory.
    fn stop(mut active: MutexGuard<'_, Option<ActiveWriter>>) {
        let Some(ActiveWriter { writer, lock }) = active.take() else {
            return;
        };
        // The directory is unlocked first, because a caller that finds the writer gone may open the log again.
        drop(lock);
        // Dropping the writer may run callers' destructors, which must not run under the lock.
        drop(active);
        drop(writer);
    }

    fn queue_len(&self) -> usize {
        self.active
            .lock()
            .as_ref()
            .map_or(0, |active| active.writer.queue.len())
    }

    /// Runs the writer until at most `ops_max` operations are queued.
    fn drain(&self, ops_max: usize) {
        while self.queue_len() > ops_max && self.run_once() {}
    }

    fn run_callbacks(&self) {
        loop {
            let next = self.completions.lock().pop_front();
            let Some((on_done, result)) = next else {
                return;
            };
            on_done(result);
        }
    }
}

/// Runs the writer of a log that was opened with [`Log::open_driven`](crate::Log::open_driven). Dropping the driver
/// stops the writer as a crash would. Queued operations are then dropped without calling their callbacks.
pub struct WriterDriver {
    cell: Arc<WriterCell>,
    wake: WakeFn,
    allows_inline: Arc<AtomicBool>,
}

impl WriterDriver {
    /// Sets whether callers may run quick operations themselves, as they do with the pool. At first they may
    /// not. The owner decides, because the log cannot measure the speed of a simulated disk.
    pub fn set_inline_allowed(&self, is_allowed: bool) {
        self.allows_inline.store(is_allowed, Ordering::Relaxed);
    }

    /// Runs the writer once, as the pool would. The writer performs a limited amount of the queued operations,
    /// syncs as the log's options require, and calls the operations' callbacks. If operations remain in the queue, the
    /// `wake` callback is called to request another run. Returns `false` once the log is closed.
    pub fn run_once(&mut self) -> bool {
        let is_running = self.cell.run_once();
        self.cell.run_callbacks();
        if self.cell.queue_len() > 0 {
            (self.wake)();
        }
        is_running
    }
}

impl Drop for WriterDriver {
    fn drop(&mut self) {
        WriterCell::stop(self.cell.active.lock());
        let pending = std::mem::take(&mut *self.cell.completions.lock());
        drop(pending);
    }
}

impl fmt::Debug for WriterDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriterDriver")
            .field("queued", &self.cell.queue_len())
            .finish_non_exhaustive()
    }
}
