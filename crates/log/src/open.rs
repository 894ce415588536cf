//! Builds the shared state and the writer of a log from the result of recovery.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};

use aklight_common::clock::SharedClock;
use parking_lot::{Condvar, Mutex, RwLock};

use crate::cache_budget::{INDEX_BUDGET, TAIL_BUDGET};
use crate::disk::{Disk, DiskLock};
use crate::error::OpenError;
use crate::index_cache::IndexCache;
use crate::open_report::OpenReport;
use crate::options::LogOptions;
use crate::recovery::RecoveredLog;
use crate::state::{CommitPosition, LogState, SharedLog, WriterStatus};
use crate::tail_cache::TailCache;
use crate::watermarks::LogPosition;
use crate::writer::{LogWriter, OpSender, op_queue};

/// The parts of a log whose writer is not running yet.
pub(crate) struct OpenedLog {
    pub shared: Arc<SharedLog>,
    pub writer: LogWriter,
    pub queue: OpSender,
    pub report: OpenReport,
    pub lock: Box<dyn DiskLock>,
}

/// Who runs the writer of a log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriterMode {
    /// The threads that all logs share.
    Pooled,
    /// The owner of the log.
    Driven,
}

/// Creates the shared state and the writer from what recovery found on disk. A driven log does not share
/// the budgets of the process.
pub(crate) fn open_recovered(
    mut recovered: RecoveredLog,
    disk: Arc<dyn Disk>,
    dir: &Path,
    options: LogOptions,
    clock: SharedClock,
    mode: WriterMode,
) -> Result<OpenedLog, OpenError> {
    let Some(open) = recovered.segments.last().cloned() else {
        return Err(OpenError::Io {
            operation: "find a segment in",
            path: dir.to_owned(),
            source: io::ErrorKind::NotFound.into(),
        });
    };
    let size = open.summary().size;
    let is_dirty = recovered.synced < size;
    advance_hint(&mut recovered, size, dir);

    // `WriterHandle::drain_excess` limits the queue of a driven log.
    let queue_ops_max = if mode == WriterMode::Driven {
        usize::MAX
    } else {
        options.queue_ops_max
    };
    let (sender, queue) = op_queue(queue_ops_max);

    let shared = new_shared_log(&mut recovered, size, disk, dir, options, clock, mode);
    let writer = LogWriter {
        queue,
        vote: recovered.vote.close(dir.join("vote")),
        purge: recovered.purge.close(dir.join("purged")),
        hint_file: recovered.hint_file,
        hint: recovered.hint,
        open,
        allocated: recovered.allocated,
        initialized: 0,
        synced: recovered.synced,
        recovered_bytes: size,
        cannot_preallocate: false,
        follows_full_segment: false,
        is_dirty,
        last_sync_us: shared.clock.monotonic_us(),
        avg_sync_us: None,
        slow_until_us: 0,
        is_hint_stale: false,
        writes: Vec::new(),
        append_waiters: Vec::new(),
        wake_after_sync: None,
        sync_in_flight: None,
        sync_waiters: Vec::new(),
        deferred: None,
        shared: shared.clone(),
    };
    Ok(OpenedLog {
        shared,
        writer,
        queue: sender,
        report: recovered.report,
        lock: recovered.lock,
    })
}

/// Creates the state that the readers and the writer share, and moves the recovered segments into it. `open_bytes` is
/// the size of the last segment.
fn new_shared_log(
    recovered: &mut RecoveredLog,
    open_bytes: u64,
    disk: Arc<dyn Disk>,
    dir: &Path,
    options: LogOptions,
    clock: SharedClock,
    mode: WriterMode,
) -> Arc<SharedLog> {
    let is_driven = mode == WriterMode::Driven;
    let saved_vote = if recovered.vote.value().is_empty() {
        None
    } else {
        Some(recovered.vote.value().to_vec())
    };
    let flushed = recovered.last.map(|(_, index)| index);

    Arc::new_cyclic(|log: &Weak<SharedLog>| SharedLog {
        disk,
        dir: dir.to_owned(),
        segment_bytes: AtomicU64::new(options.segment_bytes),
        segment_codec: Mutex::default(),
        state: RwLock::new(LogState::new(
            std::mem::take(&mut recovered.segments),
            TailCache::new((!is_driven).then(|| TAIL_BUDGET.share(log.clone()))),
            recovered.purged,
            recovered.last,
            recovered.end_offset,
        )),
        status: Mutex::new(WriterStatus {
            flushed,
            failed: None,
            vote: saved_vote,
        }),
        status_changed: Condvar::new(),
        committed: Mutex::new(CommitPosition {
            bytes: recovered.hint.committed.clone(),
            is_dirty: false,
        }),
        found_corruption: AtomicBool::new(false),
        queued_bytes: AtomicU64::new(0),
        inline_hits: AtomicU64::new(0),
        inline_misses: AtomicU64::new(0),
        shared_reserve_bytes: Default::default(),
        preallocated_bytes: AtomicU64::new(recovered.allocated.saturating_sub(open_bytes)),
        indexes: IndexCache::new((!is_driven).then(|| INDEX_BUDGET.share(log.clone()))),
        compressing: Mutex::default(),
        options,
        clock,
    })
}

/// Advances the commit hint to the last recovered entry, so that a later loss of any recovered entry is detected. The
/// hint is rarely synced, so it may be stale. `open_bytes` is the size of the last segment. A failure is only logged.
fn advance_hint(recovered: &mut RecoveredLog, open_bytes: u64, dir: &Path) {
    let end = recovered.last.map(|(term, index)| LogPosition {
        term,
        index,
        end_offset: recovered.end_offset,
    });
    if recovered.report.missing_tail.is_some() || end <= recovered.hint.acknowledged {
        return;
    }
    recovered.hint.acknowledged = end;

    // The hint must not become durable before the entries that it names.
    let mut result = recovered.hint_file.write(&recovered.hint.encode());
    if result.is_ok() && recovered.synced >= open_bytes {
        result = recovered.hint_file.sync();
    }
    if let Err(error) = result {
        tracing::warn!(dir = %dir.display(), %error, "cannot record where the log ends");
    }
}
