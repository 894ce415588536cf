//! Runs a log's writer. The writer either has its own thread, or is run step by step by the log's owner.
//!
//! In a broker, each log has a thread that runs the writer. Callers block when they must wait for the
//! writer. A *driven* log has no thread, so that a whole cluster can run in one thread, on simulated
//! time. Its queued operations wait until the owner calls [`Driver::turn`]. A caller that would have to
//! wait (for a truncation, a checkpoint, room in the queue, or the closing of the log) runs the writer
//! itself. Both kinds of log run the same [`Writer`].
//!
//! ```text
//! Log ─┬─ queue ──────────────────▶ Seat { Writer }
//!      └─ quick operation, at once ───▲
//! ```
//!
//! If the writer thread is idle, a caller may do a quick operation itself (see `writer::shortcut`).
//! Operations are taken from the queue only while the lock around the writer (in `Seat`) is held. So a
//! caller that finds this lock free and the queue empty knows that all earlier operations are done.
//!
//! If acknowledgements do not wait for a sync, a second thread makes the syncs (see `writer::syncer`). A driven log
//! has no such thread: its writer makes the syncs itself.
//!
//! The callbacks of a driven log are called in order, and while no lock of the log is held.
//!
//! For simulations, a driven log can stop in the same way as a process that crashes. When its [`Driver`] is dropped,
//! nothing more is written, and the callbacks of queued operations are not called. The same happens when the last
//! handle is dropped without [`close`](crate::Log::close), unless the owner runs the writer once more.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::{JoinHandle, ThreadId};
use std::time::Duration;

use crossbeam_channel::{Receiver, Select, Sender, bounded, unbounded};
use parking_lot::Mutex;

use crate::disk::DiskLock;
use crate::options::{Fsync, LogOptions};
use crate::writer::{Finished, Op, Syncer, Told, Writer};

/// A callback that signals that a [`Driver`] has work to do. It runs in the thread that caused the work.
/// It may wake a task, but must not call the log.
pub type Wake = Arc<dyn Fn() + Send + Sync>;

/// How the log's writer is run: by its own thread, or step by step by the code that opened the log (the owner).
pub(crate) enum Runner {
    Thread { seat: Arc<Seat>, running: Mutex<Option<Running>>, id: ThreadId },
    Owner { seat: Arc<Seat>, wake: Wake, queue_ops_max: usize },
}

/// The handle of the running writer thread, and the log's folder for error messages.
pub(crate) struct Running {
    thread: JoinHandle<()>,
    dir: PathBuf,
}

/// Holds the log's writer behind a lock, so that only one thread at a time can run the writer.
pub(crate) struct Seat {
    /// The log's writer, and the lock on the log's folder. Both are dropped when the writer stops, for example because
    /// the log is closed.
    seated: Mutex<Option<Seated>>,
    /// The callbacks that are still to be called, in the order of the operations. The method `answer` calls them, and
    /// only in a thread that holds no lock of the log.
    answers: Mutex<VecDeque<Finished>>,
}

struct Seated {
    writer: Writer,
    _lock: Box<dyn DiskLock>,
}

/// Returns the queue of a log that has a thread. Callers wait when it is full.
pub(crate) fn queue_of_thread(options: &LogOptions) -> (Sender<Op>, Receiver<Op>) {
    bounded(options.queue_ops_max.max(1))
}

/// Creates the queue for a log that has no thread of its own (a driven log). The channel is unbounded,
/// because [`Runner::attend`] limits the length of the queue.
pub(crate) fn queue_of_owner() -> (Sender<Op>, Receiver<Op>) {
    unbounded()
}

impl Runner {
    /// Starts a thread that runs the writer.
    pub(crate) fn spawn(mut writer: Writer, lock: Box<dyn DiskLock>) -> io::Result<Self> {
        if writer.shared.options.fsync != Fsync::Always {
            writer.syncer = Some(Syncer::spawn()?);
        }
        let dir = writer.shared.dir.clone();
        let queue = writer.queue.clone();
        let seat = Arc::new(Seat::new(writer, lock));
        let of_thread = seat.clone();
        let thread = std::thread::Builder::new()
            // The name is short because Linux shows only the first 15 bytes of a thread's name.
            .name("log writer".to_owned())
            .spawn(move || of_thread.run(&queue))?;
        let id = thread.thread().id();
        let running = Mutex::new(Some(Running { thread, dir }));
        Ok(Self::Thread { seat, running, id })
    }

    /// Creates the runner of a log that has no thread of its own. The log's owner runs the writer through the
    /// [`Driver`].
    pub(crate) fn owned(mut writer: Writer, lock: Box<dyn DiskLock>, wake: Wake) -> (Self, Driver) {
        writer.hold_answers();
        let queue_ops_max = writer.shared.options.queue_ops_max.max(1);
        let seat = Arc::new(Seat::new(writer, lock));
        let driver = Driver { seat: seat.clone(), wake: wake.clone() };
        (Self::Owner { seat, wake, queue_ops_max }, driver)
    }

    /// Runs an operation in the caller's thread if the writer is idle and the operation is quick. Returns the operation
    /// that must still be queued, if any. The caller must ensure that no later operation is queued in the meantime.
    pub(crate) fn do_at_once(&self, op: Op) -> Option<Op> {
        match self {
            Self::Thread { seat, .. } => seat.do_at_once(op),
            Self::Owner { .. } => Some(op),
        }
    }

    /// Waits until readers can see the effect of a queued truncation or purge. The writer signals this by dropping the
    /// sender of the channel `shown`. The caller may hold a lock, because no callback is called here.
    pub(crate) fn wait_until_shown(&self, shown: &Receiver<()>) {
        match self {
            // No value is ever sent on this channel. `recv` returns when the writer thread drops the sender.
            Self::Thread { .. } => drop(shown.recv()),
            Self::Owner { seat, .. } => seat.work_off(0),
        }
    }

    /// Runs queued operations in the calling thread until at most `queue_ops_max` are left, and calls their callbacks.
    /// Then wakes the log's owner (the code that opened it) to run the rest. Does nothing if the log has its own
    /// thread. The caller must hold no lock.
    pub(crate) fn attend(&self) {
        let Self::Owner { seat, wake, queue_ops_max } = self else { return };
        seat.work_off(*queue_ops_max);
        seat.answer();
        if seat.waiting() > 0 {
            wake();
        }
    }

    /// Runs all queued operations in the calling thread, for a caller that must wait for them. Does nothing if the log
    /// has a writer thread. The caller must hold no lock.
    pub(crate) fn work_off(&self) {
        if let Self::Owner { seat, .. } = self {
            seat.work_off(0);
            seat.answer();
        }
    }

    /// Waits until the writer has stopped, after it was asked to stop. The caller must hold no lock.
    pub(crate) fn end(&self) {
        match self {
            Self::Owner { .. } => self.work_off(),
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
            Self::Owner { wake, .. } => {
                wake();
                false
            }
        }
    }
}

impl Seat {
    fn new(writer: Writer, lock: Box<dyn DiskLock>) -> Self {
        let seated = Mutex::new(Some(Seated { writer, _lock: lock }));
        Self { seated, answers: Mutex::default() }
    }

    /// Runs the writer until the log is closed.
    fn run(&self, queue: &Receiver<Op>) {
        let _on_panic = Vacate(self);
        loop {
            let (due, syncing) = self.syncs();
            let mut something = Select::new();
            something.recv(queue);
            if let Some(result) = &syncing {
                something.recv(result);
            }
            // `ready` waits until a channel has a message, but does not receive it. The queued operations are received
            // below, by `turn`, which holds the writer's lock.
            match due {
                None => drop(something.ready()),
                Some(wait) => drop(something.ready_timeout(wait)),
            }
            if !self.turn() {
                return;
            }
        }
    }

    /// Returns the time until the next sync is due, and the channel for the result of the sync that is in progress, if
    /// there is one.
    fn syncs(&self) -> (Option<Duration>, Option<Told>) {
        let seated = self.seated.lock();
        let Some(Seated { writer, .. }) = &*seated else { return (None, None) };
        let result = writer.syncing.as_ref().map(|syncing| syncing.result.clone());
        (writer.sync_due(), result)
    }

    fn do_at_once(&self, op: Op) -> Option<Op> {
        let Some(mut seated) = self.seated.try_lock() else { return Some(op) };
        match &mut *seated {
            Some(Seated { writer, .. }) => writer.do_at_once(op),
            None => Some(op),
        }
    }

    /// Runs the writer once: it does the operations that are queued now. Returns `false` if the writer has ended.
    fn turn(&self) -> bool {
        let mut seated = self.seated.lock();
        let Some(Seated { writer, .. }) = &mut *seated else { return false };
        let goes_on = writer.turn();
        self.answers.lock().extend(writer.take_answers());
        let gone = if goes_on { None } else { seated.take() };
        // Release the lock before dropping a writer that has ended (`gone`). Dropping it may run callers' destructors,
        // which must not run under the lock.
        drop(seated);
        drop(gone);
        goes_on
    }

    /// Returns the number of queued operations.
    fn waiting(&self) -> usize {
        self.seated.lock().as_ref().map_or(0, |seated| seated.writer.queue.len())
    }

    /// Runs the writer until at most `ops_max` operations are queued.
    fn work_off(&self, ops_max: usize) {
        while self.waiting() > ops_max && self.turn() {}
    }

    fn answer(&self) {
        loop {
            let next = self.answers.lock().pop_front();
            let Some((done, result)) = next else { return };
            done(result);
        }
    }
}

/// Drops the writer when its thread panics, so that no caller waits for ever and the folder is unlocked.
struct Vacate<'a>(&'a Seat);

impl Drop for Vacate<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let gone = self.0.seated.lock().take();
            drop(gone);
        }
    }
}

/// Runs the writer of a log that was opened with [`Log::open_driven`](crate::Log::open_driven). Dropping the driver
/// stops the writer as a crash would. Queued operations are then dropped without an answer.
pub struct Driver {
    seat: Arc<Seat>,
    wake: Wake,
}

impl Driver {
    /// Runs the writer once, as the writer thread would. The writer performs a limited amount of the queued operations,
    /// syncs as the log's options require, and calls the operations' callbacks. If operations remain in the queue, the
    /// `wake` callback is called to request another run. Returns `false` once the log is closed.
    pub fn turn(&mut self) -> bool {
        let goes_on = self.seat.turn();
        self.seat.answer();
        if self.seat.waiting() > 0 {
            (self.wake)();
        }
        goes_on
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let gone = self.seat.seated.lock().take();
        drop(gone);
        let unanswered = std::mem::take(&mut *self.seat.answers.lock());
        drop(unanswered);
    }
}

impl fmt::Debug for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").field("waiting", &self.seat.waiting()).finish_non_exhaustive()
    }
}
