//! Runs a log's writer. The writer either has its own thread, or is run step by step by the log's owner.
//!
//! In a broker, each log has a thread that runs the writer. Callers block when they must wait for the
//! writer. A *driven* log has no thread, so that a whole cluster can run in one thread, on simulated
//! time. Its queued operations wait until the owner calls [`WriterDriver::run_once`]. A caller that would have to
//! wait (for a truncation, a checkpoint, space in the queue, or the closing of the log) runs the writer
//! itself. Both kinds of log run the same [`LogWriter`].
//!
//! ```text
//! Log ─┬─ queue ──────────────────▶ WriterCell { LogWriter }
//!      └─ quick operation, inline ────▲
//! ```
//!
//! If the writer thread is idle, a caller may do a quick operation itself (see `writer::inline`).
//! Operations are taken from the queue only while the lock around the writer (in `WriterCell`) is held. So a
//! caller that finds this lock free and the queue empty knows that all earlier operations are done.
//!
//! If acknowledgements do not wait for a sync, a second thread makes the syncs (see `writer::sync`). A driven log
//! has no such thread: its writer makes the syncs itself.
//!
//! The callbacks of a driven log are called in order, and while no lock of the log is held.
//!
//! For simulations, a driven log can stop in the same way as a process that crashes. When its [`WriterDriver`] is
//! dropped, nothing more is written, and the callbacks of queued operations are not called. The same happens when the
//! last handle is dropped without [`close`](crate::Log::close), unless the owner runs the writer once more.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, ThreadId};
use std::time::Duration;
use std::{fmt, io};

use crossbeam_channel::{Receiver, Select};
use parking_lot::Mutex;

use crate::disk::DiskLock;
use crate::options::Fsync;
use crate::writer::{LogWriter, PendingCallback, SyncResultReceiver, SyncThread, WriterOp};

/// A callback that signals that a [`WriterDriver`] has work to do. It runs in the thread that caused the work.
/// It may wake a task, but must not call the log.
pub type WakeFn = Arc<dyn Fn() + Send + Sync>;

/// How the log's writer is run: by its own thread, or step by step by the code that opened the log (the owner).
pub(crate) enum WriterHandle {
    Thread {
        cell: Arc<WriterCell>,
        running: Mutex<Option<WriterThread>>,
        id: ThreadId,
    },
    Driven {
        cell: Arc<WriterCell>,
        wake: WakeFn,
        queue_ops_max: usize,
        allows_inline: Arc<AtomicBool>,
    },
}

/// The handle of the running writer thread, and the log's directory for error messages.
pub(crate) struct WriterThread {
    thread: JoinHandle<()>,
    dir: PathBuf,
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
    _lock: Box<dyn DiskLock>,
}

impl WriterHandle {
    /// Starts a thread that runs the writer.
    pub(crate) fn spawn(mut writer: LogWriter, lock: Box<dyn DiskLock>) -> io::Result<Self> {
        if writer.shared.options.fsync != Fsync::Always {
            writer.syncer = Some(SyncThread::spawn()?);
        }
        let dir = writer.shared.dir.clone();
        let queue = writer.queue.clone();
        let cell = Arc::new(WriterCell::new(writer, lock));
        let thread_cell = cell.clone();
        let thread = std::thread::Builder::new()
            // The name is short because Linux shows only the first 15 bytes of a thread's name.
            .name("log writer".to_owned())
            .spawn(move || thread_cell.run(&queue))?;
        let id = thread.thread().id();
        let running = Mutex::new(Some(WriterThread { thread, dir }));
        Ok(Self::Thread { cell, running, id })
    }

    /// Creates the writer handle of a log that has no thread of its own. The log's owner runs the writer through the
    /// [`WriterDriver`].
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
        (Self::Driven { cell, wake, queue_ops_max, allows_inline }, driver)
    }

    /// Runs an operation in the caller's thread if the writer is idle and the operation is quick. Returns the operation
    /// that must still be queued, if any. The caller must ensure that no later operation is queued in the meantime.
    pub(crate) fn try_run_inline(&self, op: WriterOp) -> Option<WriterOp> {
        match self {
            Self::Driven { allows_inline, .. } if !allows_inline.load(Ordering::Relaxed) => {
                Some(op)
            }
            Self::Thread { cell, .. } | Self::Driven { cell, .. } => cell.try_run_inline(op),
        }
    }

    /// Waits until readers can see the effect of a queued truncation or purge. The writer signals this by dropping the
    /// sender of the channel `applied_rx`. The caller may hold a lock, because no callback is called here.
    pub(crate) fn wait_until_applied(&self, applied_rx: &Receiver<()>) {
        match self {
            // No value is ever sent on this channel. `recv` returns when the writer thread drops the sender.
            Self::Thread { .. } => drop(applied_rx.recv()),
            Self::Driven { cell, .. } => cell.drain(0),
        }
    }

    /// Runs queued operations in the calling thread until at most `queue_ops_max` are left, and calls their callbacks.
    /// Then wakes the log's owner to run the rest. Does nothing if the log has its own thread. The caller must hold no
    /// lock.
    pub(crate) fn drain_excess(&self) {
        let Self::Driven { cell, wake, queue_ops_max, .. } = self else { return };
        cell.drain(*queue_ops_max);
        cell.run_callbacks();
        if cell.queue_len() > 0 {
            wake();
        }
    }

    /// Runs all queued operations in the calling thread, for a caller that must wait for them. Does nothing if the log
    /// has a writer thread. The caller must hold no lock.
    pub(crate) fn drain(&self) {
        if let Self::Driven { cell, .. } = self {
            cell.drain(0);
            cell.run_callbacks();
        }
    }

    /// Waits until the writer has stopped, after it was signalled to stop. The caller must hold no lock.
    pub(crate) fn join(&self) {
        match self {
            Self::Driven { .. } => self.drain(),
            // This code runs on the writer thread if a callback drops the last handle of the log. The thread cannot
            // wait for itself, but it stops right after the callback.
            Self::Thread { id, .. } if std::thread::current().id() == *id => {}
            Self::Thread { running, .. } => {
                if let Some(running) = running.lock().take()
                    && running.thread.join().is_err()
                {
                    let dir = running.dir.display();
                    tracing::error!(%dir, "the log's writer thread panicked");
                }
            }
        }
    }

    /// Returns whether dropping the last handle closes the log. The result is `false` if the log has no thread of its
    /// own. Such a log closes only when its owner runs the writer once more, so this method also wakes the owner.
    pub(crate) fn closes_on_drop(&self) -> bool {
        match self {
            Self::Thread { .. } => true,
            Self::Driven { wake, .. } => {
                wake();
                false
            }
        }
    }
}

impl WriterCell {
    fn new(writer: LogWriter, lock: Box<dyn DiskLock>) -> Self {
        let active = Mutex::new(Some(ActiveWriter { writer, _lock: lock }));
        Self { active, completions: Mutex::default() }
    }

    /// Runs the writer until the log is closed.
    fn run(&self, queue: &Receiver<WriterOp>) {
        let _on_panic = StopOnPanic(self);
        loop {
            let (timeout, in_flight) = self.sync_state();
            let mut select = Select::new();
            select.recv(queue);
            if let Some(result) = &in_flight {
                select.recv(result);
            }
            // `ready` waits until a channel has a message, but does not receive it. The queued operations are received
            // below, by `run_once`, which holds the writer's lock.
            match timeout {
                None => drop(select.ready()),
                Some(wait) => drop(select.ready_timeout(wait)),
            }
            if !self.run_once() {
                return;
            }
        }
    }

    /// Returns the time until the next sync, and the channel for the result of the sync that is in progress, if there
    /// is one.
    fn sync_state(&self) -> (Option<Duration>, Option<SyncResultReceiver>) {
        let active = self.active.lock();
        let Some(ActiveWriter { writer, .. }) = &*active else { return (None, None) };
        let result = writer.sync_in_flight.as_ref().map(|in_flight| in_flight.result.clone());
        (writer.time_until_sync(), result)
    }

    fn try_run_inline(&self, op: WriterOp) -> Option<WriterOp> {
        let Some(mut active) = self.active.try_lock() else { return Some(op) };
        let Some(ActiveWriter { writer, .. }) = &mut *active else { return Some(op) };
        let rest = writer.try_run_inline(op);
        if writer.deferred.is_some() {
            self.completions.lock().extend(writer.take_callbacks());
        }
        rest
    }

    /// Runs the operations that are queued now. Returns `false` if the writer has ended.
    fn run_once(&self) -> bool {
        let mut active = self.active.lock();
        let Some(ActiveWriter { writer, .. }) = &mut *active else { return false };
        let is_running = writer.run_once();
        self.completions.lock().extend(writer.take_callbacks());
        let stopped = if is_running { None } else { active.take() };
        // Release the lock before dropping a writer that has ended (`stopped`). Dropping it may run callers'
        // destructors, which must not run under the lock.
        drop(active);
        drop(stopped);
        is_running
    }

    fn queue_len(&self) -> usize {
        self.active.lock().as_ref().map_or(0, |active| active.writer.queue.len())
    }

    /// Runs the writer until at most `ops_max` operations are queued.
    fn drain(&self, ops_max: usize) {
        while self.queue_len() > ops_max && self.run_once() {}
    }

    fn run_callbacks(&self) {
        loop {
            let next = self.completions.lock().pop_front();
            let Some((done, result)) = next else { return };
            done(result);
        }
    }
}

/// Drops the writer when its thread panics, so that no caller waits forever and the directory is unlocked.
struct StopOnPanic<'a>(&'a WriterCell);

impl Drop for StopOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let stopped = self.0.active.lock().take();
            drop(stopped);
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
    /// Sets whether callers may run quick operations themselves, as they do with a writer thread. At first they may
    /// not. The owner decides, because the log cannot measure the speed of a simulated disk.
    pub fn set_inline_allowed(&self, is_allowed: bool) {
        self.allows_inline.store(is_allowed, Ordering::Relaxed);
    }

    /// Runs the writer once, as the writer thread would. The writer performs a limited amount of the queued operations,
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
        let stopped = self.cell.active.lock().take();
        drop(stopped);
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
