//! The writer: takes the queued operations, writes them together, syncs once, and completes them in order.
//!
//! ```text
//! callers ──bounded queue──▶ group ──one vectored write per segment──▶ one sync ──▶ hint ──▶ callbacks
//! ```
//!
//! The writer is run by a pool, or by the log's owner (see `writer_handle`). A group consists of the operations
//! that were queued while the writer was busy with the previous group, up to a limit. So under load many appends share
//! a sync (group commit), and a single append does not wait for others. Operations keep their order. Consecutive
//! appends share a group. Before a vote, a truncation, a purge, a roll or a requested sync, the writer finishes all
//! earlier operations.
//!
//! Space is preallocated in steps, so that a sync need not record a new file length. The steps grow with the segment,
//! so that a quiet log takes little space. If the file system does not support preallocation, or has too little space
//! left, the log does not fail: the write itself then makes the file longer.
//!
//! The commit hint records how far the log is acknowledged and committed. When the log is opened again, the hint is
//! compared with the segments to detect lost entries (see `watermarks`).
//!
//! After a failed write or sync nothing more is written, because the kernel may have dropped pages that it could not
//! write, and a later sync would not report this. Every waiting caller gets the error. Reads continue.
//!
//! A failed write is not retried, because it is not known which part of the data the kernel kept. The
//! writer does not use io_uring.

mod inline;
mod op;
mod queue;
mod sync;
mod truncate;

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crossbeam_channel::TryRecvError;

pub use self::op::DoneCallback;
pub(crate) use self::op::{PendingCallback, WriterOp};
pub(crate) use self::queue::{OpReceiver, OpSender, op_queue};
pub(crate) use self::sync::{InFlightSync, SYNCERS};
use crate::cache_budget::TAIL_BUDGET;
use crate::compressed::write::StagedSegment;
use crate::disk::write_all_at;
use crate::double_write::{ClosedDoubleWriteFile, DoubleWriteFile};
use crate::format::{HEADER_BYTES, encode_header};
use crate::index_file;
use crate::options::Fsync;
use crate::segment::{IndexState, Segment};
use crate::state::{PendingWrite, SharedLog};
use crate::watermarks::{CommitHint, LogPosition};

/// A callback that signals that a [`crate::WriterDriver`] has work to do. It runs in the thread that caused the work.
/// It may wake a task, but must not call the log.
pub type WakeFn = Arc<dyn Fn() + Send + Sync>;

/// The size limit, in bytes, for a group of operations that the writer writes together. Once the limit
/// is reached, no more operations are added. The limit is large enough to keep a disk busy between two syncs, and
/// small enough that the first caller of the group does not wait for much more than its own write.
const GROUP_BYTES_MAX: u64 = 8 << 20;

/// The first step of preallocation in bytes. A thousand quiet logs then take about 100 MiB of disk space.
const PREALLOCATE_BYTES_MIN: u64 = 64 << 10;

/// A write up to this size, in bytes, is followed by so many zeros. A larger one costs more than the journal does.
const SMALL_WRITE_BYTES_MAX: u64 = 16 << 10;
const INITIALIZED_BYTES: u64 = 128 << 10;

/// A log's writer, which takes operations from the queue and performs them on the log's files.
pub(crate) struct LogWriter {
    pub shared: Arc<SharedLog>,
    pub queue: OpReceiver,
    pub vote: ClosedDoubleWriteFile,
    pub purge: ClosedDoubleWriteFile,
    pub hint_file: DoubleWriteFile,
    pub hint: CommitHint,
    /// The segment that is written to.
    pub open: Arc<Segment>,
    /// The length of the open segment's file.
    pub allocated: u64,
    /// The position up to which zeros were written ahead of the batches: see [`Self::initialize_ahead`].
    pub initialized: u64,
    /// The number of bytes of the open segment that are durable.
    pub synced: u64,
    /// The number of bytes that the open segment held when the log was opened. These bytes may not be durable, so they
    /// are written again before the first sync. It does no harm if this number is out of date by then, because the
    /// bytes are read from the file and written back unchanged.
    pub recovered_bytes: u64,
    /// Whether the file system has refused to preallocate space.
    pub cannot_preallocate: bool,
    /// Whether the open segment was begun because the previous one was full. The log is then expected to fill it too.
    pub follows_full_segment: bool,
    /// Whether something is written and not yet synced.
    pub is_dirty: bool,
    pub last_sync_us: u64,
    /// The moving average of the duration of a sync, in microseconds. `None` before the first sync.
    pub avg_sync_us: Option<u64>,
    /// The time until which callers must leave all writes to the pool. It is set after a slow write
    /// in a caller's thread.
    pub slow_until_us: u64,
    /// Whether `hint` holds a newer acknowledged entry than `hint_file`.
    pub is_hint_stale: bool,
    /// The appends that will be written together, and the callbacks of the callers that wait for them.
    pub writes: Vec<PendingWrite>,
    pub append_waiters: Vec<DoneCallback>,
    /// Schedules the writer when a background sync has finished. `None` if the log does not sync in the background,
    /// because each acknowledgement waits for a sync or because the log is driven.
    pub wake_after_sync: Option<WakeFn>,
    /// `sync_in_flight` is the sync that is running in the background. `sync_waiters` holds the callbacks that wait for
    /// the next sync.
    pub sync_in_flight: Option<InFlightSync>,
    pub sync_waiters: Vec<DoneCallback>,
    /// The callbacks of finished operations. They are collected here so that the code that runs the writer can call
    /// them later. `None` if the writer calls them itself.
    pub deferred: Option<Vec<PendingCallback>>,
}

impl LogWriter {
    /// Runs the operations that are queued now, up to a limit in bytes. Returns `false` when the log was closed.
    pub(crate) fn run_once(&mut self) -> bool {
        let is_running = match self.queue.try_recv() {
            Ok(first) => self.run_group(first),
            Err(TryRecvError::Empty) => self.run_group(WriterOp::Wake),
            Err(TryRecvError::Disconnected) => false,
        };
        if !is_running {
            self.close();
        }
        is_running
    }

    /// Runs the queued operations as one group, beginning with `first`. Returns `false` if one of them closed the log.
    fn run_group(&mut self, first: WriterOp) -> bool {
        let _on_panic = FailOnPanic::new(&self.shared);
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(op) = next {
            bytes += op.bytes();
            if self.handle_op(op) {
                return false;
            }
            next = if bytes < GROUP_BYTES_MAX {
                self.queue.try_recv().ok()
            } else {
                None
            };
        }

        self.flush();
        self.flush_hint();
        self.maybe_sync();
        true
    }

    /// Removes and returns the deferred callbacks, oldest first.
    pub(crate) fn take_callbacks(&mut self) -> Vec<PendingCallback> {
        self.deferred
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }

    fn complete(&mut self, on_done: DoneCallback, result: io::Result<()>) {
        match &mut self.deferred {
            Some(deferred) => deferred.push((on_done, result)),
            None => on_done(result),
        }
    }

    fn complete_all(&mut self, waiters: Vec<DoneCallback>, result: &io::Result<()>) {
        for on_done in waiters {
            self.complete(on_done, result.as_ref().copied().map_err(clone_error));
        }
    }

    /// Handles an operation. Returns `true` if it closes the log.
    fn handle_op(&mut self, op: WriterOp) -> bool {
        match op {
            WriterOp::Append { writes, on_done } => {
                self.writes.extend(writes);
                self.append_waiters.push(on_done);
            }
            WriterOp::Wake => {}
            WriterOp::Close => {
                self.flush();
                return true;
            }
            WriterOp::Vote { vote, on_done } => {
                self.flush();
                let saved = self.try_or_fail("save the vote", |writer| writer.save_vote(&vote));
                if saved.is_ok() {
                    self.shared.status.lock().vote = Some(vote);
                }
                self.complete(on_done, saved);
            }
            WriterOp::Truncate {
                last,
                on_done,
                applied_tx,
            } => {
                self.flush();
                let truncated = self.truncate(last);
                drop(applied_tx);
                self.complete(on_done, truncated);
            }
            WriterOp::Purge {
                upto,
                term,
                end_offset,
                on_done,
                applied_tx,
            } => {
                self.flush();
                let purged = self.purge(upto, term, end_offset);
                drop(applied_tx);
                self.complete(on_done, purged);
            }
            WriterOp::Sync { on_done } if self.wake_after_sync.is_some() => {
                self.flush();
                self.sync_waiters.push(on_done);
            }
            WriterOp::Sync { on_done } => {
                self.flush();
                let synced = self.try_or_fail("sync", Self::sync);
                self.complete(on_done, synced);
            }
            WriterOp::Roll { next, on_done } => {
                self.flush();
                let rolled = self.roll(&next);
                self.complete(on_done, rolled);
            }
            WriterOp::SwapCompressed {
                segment,
                staged,
                on_done,
            } => {
                let swapped = self.swap_compressed(&segment, staged);
                self.complete(on_done, swapped);
            }
        }
        false
    }

    /// Runs a step whose failure is fatal: after an error, the log refuses all writes.
    fn try_or_fail<T>(
        &mut self,
        operation: &str,
        work: impl FnOnce(&mut Self) -> io::Result<T>,
    ) -> io::Result<T> {
        if let Some(reason) = self.shared.status.lock().failed.clone() {
            return Err(io::Error::other(reason));
        }
        let result = work(self);
        if let Err(error) = &result {
            let reason = format!(
                "cannot {operation} in {}: {error}",
                self.shared.dir.display()
            );
            self.shared.fail(reason);
        }
        result
    }

    fn save_vote(&mut self, vote: &[u8]) -> io::Result<()> {
        // Only the vote needs a sync here. Earlier operations are already as durable as the log's options require.
        self.vote.save(&*self.shared.disk, vote)
    }

    /// Writes the appends that [`Self::handle_op`] has collected, syncs if the options require it, and calls the
    /// callbacks.
    fn flush(&mut self) {
        if self.append_waiters.is_empty() {
            return;
        }
        if self.is_sync_stalled() {
            let _ = self.finish_sync();
        }

        let writes = std::mem::take(&mut self.writes);
        let bytes: u64 = writes
            .iter()
            .map(|write| write.batch.header.stored_len())
            .sum();
        let last = writes
            .last()
            .map(|write| LogPosition::of(&write.batch.header));
        let flushed = self.try_or_fail("append", |writer| {
            writer.write(&writes)?;
            if writer.shared.options.fsync == Fsync::Always {
                writer.sync()?;
            }
            Ok(())
        });

        drop(writes);
        self.shared.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if flushed.is_ok()
            && let Some(last) = last
        {
            self.acknowledge(last);
        }
        let waiters = std::mem::take(&mut self.append_waiters);
        self.complete_all(waiters, &flushed);
    }

    /// Records that all entries up to `last` are acknowledged. With [`Fsync::Always`], the commit hint is written
    /// before the callbacks are called. In the other modes, it is written afterwards: when the queued operations are
    /// done, or with the next operation.
    fn acknowledge(&mut self, last: LogPosition) {
        self.hint.acknowledged = Some(last);
        self.is_hint_stale = true;
        if self.shared.options.fsync == Fsync::Always {
            self.flush_hint();
        }
        self.shared.status.lock().flushed = Some(last.index);
        self.shared.status_changed.notify_all();
    }

    /// Writes the commit hint if it has changed.
    fn flush_hint(&mut self) {
        if self.take_committed() || self.is_hint_stale {
            self.write_hint();
        }
    }

    /// Copies the latest commit position (from `Log::save_committed`) into `hint`. Returns `false` if there is no new
    /// position.
    fn take_committed(&mut self) -> bool {
        let mut committed = self.shared.committed.lock();
        if committed.is_dirty {
            self.hint.committed.clone_from(&committed.bytes);
        }
        std::mem::take(&mut committed.is_dirty)
    }

    /// Writes the commit hint. If this fails, no data is lost, but a loss of acknowledged entries may go undetected
    /// when the log is opened again.
    fn write_hint(&mut self) {
        self.is_hint_stale = false;
        if let Err(error) = self.hint_file.write(&self.hint.encode()) {
            tracing::warn!(dir = %self.shared.dir.display(), %error,
                "cannot write the commit hint");
        }
    }

    /// Writes batches to their segments, with one vectored write (`pwritev`) per segment.
    fn write(&mut self, writes: &[PendingWrite]) -> io::Result<()> {
        for run in writes.chunk_by(|a, b| Arc::ptr_eq(&a.segment, &b.segment)) {
            let Some(first) = run.first() else { continue };
            if !Arc::ptr_eq(&first.segment, &self.open) {
                let needed = self.open.summary().size + first.batch.header.stored_len();
                self.seal()?;
                self.create_segment(&first.segment)?;
                self.follows_full_segment = needed > self.shared.segment_bytes();
            }
            self.write_run(first.position, run)?;
            self.publish(run);
        }
        Ok(())
    }

    fn write_run(&mut self, position: u64, run: &[PendingWrite]) -> io::Result<()> {
        let mut end = position;
        let mut headers = Vec::with_capacity(run.len());
        for write in run {
            let unsynced = u32::try_from(write.position - self.synced).unwrap_or(u32::MAX);
            headers.push(encode_header(
                &write.batch.header,
                unsynced,
                &write.batch.body,
            ));
            end = write.position + write.batch.header.stored_len();
        }

        let bodies = run.iter().map(|write| &write.batch.body);
        let mut parts: Vec<_> = headers
            .iter()
            .zip(bodies)
            .flat_map(|(header, body)| [IoSlice::new(header), IoSlice::new(body)])
            .collect();
        debug_assert_eq!(
            end - position,
            parts.iter().map(|part| part.len() as u64).sum::<u64>(),
            "batches of {HEADER_BYTES} bytes and a body, without a gap"
        );

        self.preallocate(end);
        self.is_dirty = true;
        let file = self.open.file().ok_or(io::ErrorKind::NotFound)?;
        write_all_at(&**file, &mut parts, position)?;
        self.allocated = self.allocated.max(end);
        self.initialize_ahead(position, end);
        self.shared
            .preallocated_bytes
            .store(self.allocated - end, Ordering::Relaxed);
        Ok(())
    }

    /// Writes zeros after a small write from `start` to `end`, as PostgreSQL does with `wal_init_zero`. The first write
    /// to a preallocated block changes the file's extents, so its sync also writes the journal of the file system. That
    /// is several times the bytes of a small batch, and a second flush. With the zeros, it happens once for many
    /// batches.
    fn initialize_ahead(&mut self, start: u64, end: u64) {
        let is_synced_alone =
            self.shared.options.fsync == Fsync::Always && end - start <= SMALL_WRITE_BYTES_MAX;
        if !is_synced_alone || end <= self.initialized {
            return;
        }

        self.initialized = self.allocated.min(end + INITIALIZED_BYTES);
        if let Some(file) = self.open.file() {
            // The zeros are not needed. If the disk fails, the sync reports that.
            let _ = file.initialize(end, (self.initialized - end) as usize);
        }
    }

    /// Preallocates space up to `end`. Each step doubles the file, until the steps reach `preallocate_bytes`. Does
    /// nothing if the disk is nearly full, because the remaining space is needed for work such as compressing a
    /// segment.
    fn preallocate(&mut self, end: u64) {
        let mut step = self.shared.options.preallocate_bytes;
        if !self.follows_full_segment {
            step = step.min(self.allocated.max(PREALLOCATE_BYTES_MIN));
        }
        if end <= self.allocated || step == 0 || self.cannot_preallocate {
            return;
        }

        let steps = (end - self.allocated).div_ceil(step);
        let target = (self.allocated + steps * step).min(self.shared.segment_bytes().max(end));
        let extra_bytes = target - self.allocated;
        let needed = extra_bytes + self.shared.options.reserve_bytes;
        let free_bytes = self.shared.disk.free_bytes(&self.shared.dir);
        if free_bytes.is_ok_and(|free| free < needed) {
            return;
        }

        let Some(file) = self.open.file() else { return };
        match file.preallocate(self.allocated, extra_bytes) {
            Ok(()) => self.allocated = target,
            // The disk is too full to preallocate. The error is ignored, because the batches themselves may still fit.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
            Err(error) => {
                tracing::info!(dir = %self.shared.dir.display(), %error,
                    "the file system cannot preallocate space: appends are slower");
                self.cannot_preallocate = true;
            }
        }
    }

    /// Adds written batches to the index of the segment, so that they can be read from the file and need not stay in
    /// memory.
    fn publish(&self, run: &[PendingWrite]) {
        if let IndexState::Open(index) = &mut *self.open.index_state.write() {
            for write in run {
                index.add(write.position, &write.batch);
            }
        }

        let bytes: u64 = run
            .iter()
            .map(|write| write.batch.header.stored_len())
            .sum();
        let mut state = self.shared.state.write();
        state.stored_bytes += bytes;
        if let Some(last) = run.last() {
            state.written = Some(last.batch.header.index);
        }
        let written = state.written;
        state
            .tail
            .shrink(written, self.shared.options.tail_cache_bytes);
        let has_budget = state.tail.has_budget();
        drop(state);
        if has_budget {
            TAIL_BUDGET.enforce();
        }
    }

    /// Continues the log in the empty segment `next`.
    fn roll(&mut self, next: &Arc<Segment>) -> io::Result<()> {
        self.try_or_fail("begin a segment", |writer| {
            if Arc::ptr_eq(next, &writer.open) {
                return Ok(());
            }
            writer.seal()?;
            writer.create_segment(next)
        })?;

        // If all entries were purged before, the segment was kept only because it was open.
        let purged = self.shared.state.read().purged;
        if let Some(purged) = purged {
            self.drop_segments(purged)?;
        }
        Ok(())
    }

    /// Creates the file of the next segment. From then on, the log is written to this segment.
    fn create_segment(&mut self, next: &Arc<Segment>) -> io::Result<()> {
        let file = self.shared.disk.create(&next.path)?;
        self.shared.disk.sync_dir(&self.shared.dir)?;
        next.set_file(file);
        self.open = next.clone();
        self.allocated = 0;
        self.initialized = 0;
        self.synced = 0;
        self.recovered_bytes = 0;
        self.follows_full_segment = false;
        self.shared.preallocated_bytes.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Seals the open segment: truncates its file to the length of its batches, syncs it, and writes its index file.
    fn seal(&mut self) -> io::Result<()> {
        let size = self.open.summary().size;
        let file = self.open.file().ok_or(io::ErrorKind::NotFound)?;
        if self.allocated > size {
            file.set_size(size)?;
        }

        self.is_dirty = true;
        self.sync()?;

        let mut index_state = self.open.index_state.write();
        let IndexState::Open(index) = &*index_state else {
            return Ok(());
        };
        let summary = *index.summary();
        let sealed = std::mem::replace(&mut *index_state, IndexState::Sealed(summary));

        // The index is cached first, so that readers need not wait until the index file is written.
        if let IndexState::Open(index) = sealed {
            let index = Arc::new(index);
            self.shared.indexes.put(&self.open, index.clone());
            drop(index_state);
            index_file::write(&*self.shared.disk, &self.open.path, &index);
        }
        Ok(())
    }

    /// Replaces a segment's file with its compressed version. If the segment was removed or found corrupt in the
    /// meantime, the compressed file is discarded. Only the writer can do this, because only the writer removes
    /// segments. If the replacement fails, the log stays writable, because both files are valid.
    fn swap_compressed(&mut self, segment: &Arc<Segment>, staged: StagedSegment) -> io::Result<()> {
        // `flush` finishes the earlier operations first, so that their callers do not wait while the segment's file is
        // replaced.
        self.flush();
        let disk = self.shared.disk.clone();
        let is_present = self
            .shared
            .state
            .read()
            .segments
            .iter()
            .any(|other| Arc::ptr_eq(other, segment));
        if !is_present || !segment.corruptions.lock().is_empty() {
            segment.skip_compression.store(true, Ordering::Relaxed);
            staged.discard(&*disk);
            return Ok(());
        }

        let file = staged.install(&*disk, &segment.path)?;
        let sealed = IndexState::Sealed(segment.summary());
        let dir = &self.shared.dir;
        let compressed = Segment::existing(dir, segment.name, sealed, file, Vec::new());

        let mut state = self.shared.state.write();
        if let Some(slot) = state
            .segments
            .iter_mut()
            .find(|other| Arc::ptr_eq(other, segment))
        {
            *slot = Arc::new(compressed);
        }
        state.recount_stored_bytes();
        drop(state);
        disk.sync_dir(dir)
    }

    /// Makes all data and the commit hint durable when the log is closed.
    fn close(&mut self) {
        self.take_committed();
        self.write_hint();
        self.final_sync();
    }
}

/// Copies an error. Every waiting caller needs its own copy, and `io::Error` is not `Clone`.
fn clone_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Makes the log fail when the writer panics, so that a panic does not look like a slow disk.
struct FailOnPanic {
    shared: Arc<SharedLog>,
    /// A thread that unwinds for another reason runs the writer if it drops the last handle of the log.
    was_panicking: bool,
}

impl FailOnPanic {
    fn new(shared: &Arc<SharedLog>) -> Self {
        Self {
            shared: shared.clone(),
            was_panicking: std::thread::panicking(),
        }
    }
}

impl Drop for FailOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() && !self.was_panicking {
            self.shared.fail("the log's writer panicked".to_owned());
        }
    }
}
