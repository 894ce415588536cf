//! Makes written data durable: before it is acknowledged, at intervals, or when the log is closed.
//!
//! If acknowledgements do not wait for a sync, appends do not wait for a slow disk either. Syncs are then made in the
//! background, by a pool of threads that all logs share. During a sync, the writer continues to write for up to
//! [`SYNC_STALL_US`]. At most one sync runs at a time, because if two threads sync a file, the system reports a failure
//! to only one of them. So an operation that needs its own sync (a truncation, a purge, a segment roll) first waits for
//! the running one. If that sync still waits for a thread, the writer makes it itself.
//!
//! If acknowledgements do not wait for a sync, opening a log does not wait for a sync either. The log may then open
//! with unsynced data. This is acceptable, because the data was not synced when it was acknowledged either. Before the
//! first sync, the writer writes that data again, in case an earlier sync failed. After a failed sync, the system might
//! otherwise never write the data to the disk (see `recovery`).

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

use super::WakeFn;
use super::{DoneCallback, LogWriter};
use crate::disk::DiskFile;
use crate::options::Fsync;
use crate::pool::{IDLE_TIMEOUT, PoolTask, ThreadPool};
use crate::recovery::rewrite_range;
use crate::state::LogHealth;

/// How long the writer continues to write while a background sync is running. After this time, the writer waits for the
/// sync to finish. Otherwise, if the disk hangs, the log would keep accepting data that is never stored.
const SYNC_STALL_US: u64 = 2_000_000;

/// The maximum number of threads that sync in the background. No append waits for them, so they need be fewer than
/// the writers.
const SYNCERS_MAX: usize = 8;

pub(crate) static SYNCERS: ThreadPool = ThreadPool::new("log syncer", SYNCERS_MAX, IDLE_TIMEOUT);

/// A file to be synced, the channel for the result, and the function that makes the writer receive the result.
struct SyncRequest {
    file: Arc<dyn DiskFile>,
    result_tx: Sender<io::Result<()>>,
    wake: WakeFn,
}

/// A background sync. The first thread that runs the task makes the sync.
struct SyncTask(Mutex<Option<SyncRequest>>);

impl PoolTask for SyncTask {
    fn run(&self) -> bool {
        let Some(SyncRequest {
            file,
            result_tx,
            wake,
        }) = self.0.lock().take()
        else {
            return false;
        };

        let result = catch_unwind(AssertUnwindSafe(|| file.sync()));
        let result = result.unwrap_or_else(|_| Err(io::Error::other("the sync panicked")));
        // `send` fails only if the log's writer, which requested the sync, no longer waits for the result.
        let _ = result_tx.send(result);
        wake();
        false
    }
}

/// A sync that is running.
pub(crate) struct InFlightSync {
    /// The size of the open segment when this sync began. The sync makes that many bytes durable. The segment may
    /// safely be shortened or replaced during the sync, because those operations sync again afterwards.
    size: u64,
    task: Arc<SyncTask>,
    result: Receiver<io::Result<()>>,
    waiters: Vec<DoneCallback>,
}

impl LogWriter {
    /// Returns the time until the written batches must be synced. Returns `None` if there is nothing to
    /// sync, or if a sync is already running.
    pub(crate) fn time_until_sync(&self) -> Option<Duration> {
        if self.sync_in_flight.is_some() {
            return None;
        }
        if !self.sync_waiters.is_empty() {
            return Some(Duration::ZERO);
        }
        let Fsync::Interval(interval) = self.shared.options.fsync else {
            return None;
        };

        // After a failure no more syncs are made.
        if !self.is_dirty || self.shared.health() != LogHealth::Writable {
            return None;
        }

        Some(interval.saturating_sub(Duration::from_micros(self.since_last_sync_us())))
    }

    /// Returns whether the running sync has taken too long. If so, nothing more is written until it is finished.
    pub(super) fn is_sync_stalled(&self) -> bool {
        self.sync_in_flight.is_some() && self.since_last_sync_us() >= SYNC_STALL_US
    }

    fn since_last_sync_us(&self) -> u64 {
        self.shared
            .clock
            .monotonic_us()
            .saturating_sub(self.last_sync_us)
    }

    /// Makes everything that is written durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.finish_sync()?;
        if !self.is_dirty {
            return Ok(());
        }

        let file = self.open.file().ok_or(io::ErrorKind::NotFound)?.clone();
        let recovered_bytes = std::mem::take(&mut self.recovered_bytes);
        rewrite_range(&*file, self.synced, recovered_bytes)?;

        let start_us = self.shared.clock.monotonic_us();
        file.sync()?;
        self.is_dirty = false;
        self.synced = self.open.summary().size;
        self.last_sync_us = self.shared.clock.monotonic_us();

        let elapsed_us = self.last_sync_us.saturating_sub(start_us);
        self.avg_sync_us = match self.avg_sync_us {
            Some(average_us) => Some((7 * average_us + elapsed_us) / 8),
            None => Some(elapsed_us),
        };
        Ok(())
    }

    /// Handles the result of a background sync, and starts the next one if it is requested or the interval has elapsed.
    pub(super) fn maybe_sync(&mut self) {
        // The error can be ignored here. Callers that waited for the sync have received it, and other callers
        // see it in the log's health status.
        let _ = self.try_finish_sync();
        if !self.time_until_sync().is_some_and(|wait| wait.is_zero()) {
            return;
        }

        let started = self.try_or_fail("sync", Self::begin_sync);
        let waiters = std::mem::take(&mut self.sync_waiters);
        match &mut self.sync_in_flight {
            Some(in_flight) => in_flight.waiters = waiters,
            None => self.complete_all(waiters, &started),
        }
    }

    /// Begins a background sync, or syncs in the current thread if the log does not sync in the background.
    fn begin_sync(&mut self) -> io::Result<()> {
        let wake = match &self.wake_after_sync {
            Some(wake) if self.is_dirty => wake.clone(),
            _ => return self.sync(),
        };

        let file = self.open.file().ok_or(io::ErrorKind::NotFound)?.clone();
        // The first `recovered_bytes` bytes were already in the file when the log was opened. They may not be durable,
        // so they are written again before the sync. This is done here and not in the background, where it could race
        // with a truncation and bring back the truncated bytes.
        let recovered_bytes = std::mem::take(&mut self.recovered_bytes);
        rewrite_range(&*file, self.synced, recovered_bytes)?;

        // The start time is taken before the sync is requested, because this thread may be scheduled again only after
        // the sync has run for a long time.
        let start_us = self.shared.clock.monotonic_us();
        let (result_tx, result) = bounded(1);
        let request = SyncRequest {
            file,
            result_tx,
            wake,
        };
        let task = Arc::new(SyncTask(Mutex::new(Some(request))));
        SYNCERS.submit(task.clone());

        let size = self.open.summary().size;
        self.sync_in_flight = Some(InFlightSync {
            size,
            task,
            result,
            waiters: Vec::new(),
        });
        self.is_dirty = false;
        self.last_sync_us = start_us;
        Ok(())
    }

    /// Waits for the running sync, if there is one, and handles its result.
    pub(super) fn finish_sync(&mut self) -> io::Result<()> {
        let Some(InFlightSync { task, result, .. }) = &self.sync_in_flight else {
            return Ok(());
        };
        task.run();
        let result = result.recv().map_err(io::Error::other).flatten();
        self.handle_sync_result(result)
    }

    /// Handles the result of the running sync if it has finished.
    fn try_finish_sync(&mut self) -> io::Result<()> {
        let Some(sync) = &self.sync_in_flight else {
            return Ok(());
        };
        let Ok(result) = sync.result.try_recv() else {
            return Ok(());
        };
        self.handle_sync_result(result)
    }

    fn handle_sync_result(&mut self, result: io::Result<()>) -> io::Result<()> {
        let Some(InFlightSync { size, waiters, .. }) = self.sync_in_flight.take() else {
            return Ok(());
        };

        let outcome = self.try_or_fail("sync", |writer| {
            result?;
            writer.synced = size;
            Ok(())
        });
        self.complete_all(waiters, &outcome);
        outcome
    }

    /// Syncs one last time before the writer ends, and completes all callers that are still waiting for a sync.
    pub(super) fn final_sync(&mut self) {
        let _ = self.finish_sync();
        let synced = self.try_or_fail("sync", |writer| {
            writer.sync()?;
            writer.hint_file.sync()
        });
        let waiters = std::mem::take(&mut self.sync_waiters);
        self.complete_all(waiters, &synced);
    }
}
