//! The handle of a log, with the operations that callers use.
//!
//! An append checks its batches, assigns their offsets and positions, makes them readable in the tail cache, and
//! queues them for the writer. The append holds one lock (`submit`) during all these steps. So operations enter the
//! queue in the order in which they changed the state. Their callbacks are called in that order too, unless an
//! operation waits for a background sync. Reading does not take this lock: see `read`.
//!
//! ```text
//! Log ─(clones)─ LogInner ─ submit ── queue ──▶ writer, run by the pool or by the owner
//!                  └───────── SharedLog ◀───────────┘   state, status, indexes
//! ```
//!
//! Dropping the last handle closes the log: it waits until everything queued is durable. A driven log is not closed in
//! this way, and operations that are still queued may be lost: see `writer_handle`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use aklight_common::clock::SharedClock;
use aklight_common::{Offset, RaftIndex, Term};
use crossbeam_channel::bounded;
use parking_lot::Mutex;

use crate::checkpoint;
use crate::chunk::{BatchChunk, ChunkTimestamps};
use crate::disk::Disk;
use crate::error::{DiskSpaceError, LogError, OpenError, ReadError};
use crate::format::Batch;
use crate::open::{OpenedLog, WriterMode, open_recovered};
use crate::open_report::OpenReport;
use crate::options::{Fsync, LogOptions, Retention};
use crate::recovery::recover;
use crate::search::{TimestampRange, TopicCounts, TopicSearch};
use crate::state::{LogBounds, LogHealth, SharedLog};
use crate::writer::{DoneCallback, OpSender, WakeFn, WriterOp};
use crate::writer_handle::{WriterDriver, WriterHandle};

/// The maximum length of a vote in bytes: two numbers and a flag, plus a margin.
const VOTE_BYTES_MAX: usize = 64;

/// The maximum length, in bytes, of the committed position that the caller saves with `save_committed`.
const COMMITTED_BYTES_MAX: usize = 64;

/// An append-only log that is split into segments. All clones share one log, which is closed when the last clone is
/// dropped.
#[derive(Clone)]
pub struct Log {
    inner: Arc<LogInner>,
}

/// The result of [`Log::open_driven`].
#[derive(Debug)]
pub struct OpenedDrivenLog {
    /// The log.
    pub log: Log,
    /// What was found when the log was opened.
    pub report: OpenReport,
    /// Runs the writer of the log.
    pub driver: WriterDriver,
}

/// How the calls of [`Log::append_inline`] were performed.
#[derive(Debug, Clone, Copy)]
pub struct InlineAppendCounts {
    /// The calls that wrote in the calling thread.
    pub hits: u64,
    /// The calls that were queued for the writer.
    pub misses: u64,
}

/// Whether the log accepts operations.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SubmitState {
    Open,
    Closed,
}

struct LogInner {
    shared: Arc<SharedLog>,
    queue: OpSender,
    /// Locked while an append gets its offsets, and while an operation enters the queue. So operations enter the queue
    /// in the order in which they change the log's state.
    submit: Mutex<SubmitState>,
    writer_handle: WriterHandle,
    checkpoint: Mutex<()>,
}

impl Log {
    /// Opens the log in a directory, or creates one there.
    ///
    /// Corruption is not an error: the log opens without the corrupt parts, and the report lists what was lost.
    ///
    /// # Errors
    /// When another process uses the directory, a file system operation fails, or the vote or the purge mark cannot be
    /// read.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: LogOptions,
        clock: SharedClock,
    ) -> Result<(Self, OpenReport), OpenError> {
        let recovered = recover(&*disk, dir, options.fsync != Fsync::Always)?;
        let OpenedLog {
            shared,
            writer,
            queue,
            report,
            lock,
        } = open_recovered(recovered, disk, dir, options, clock, WriterMode::Pooled)?;
        let writer_handle = WriterHandle::pooled(writer, lock).map_err(|source| OpenError::Io {
            operation: "start a writer thread for",
            path: dir.to_owned(),
            source,
        })?;
        Ok((Self::new(shared, queue, writer_handle), report))
    }

    /// Opens a log that uses no thread. The caller runs the writer through the [`WriterDriver`], and `wake`
    /// is called when there is work for the writer. Calls that would otherwise wait for the writer run it
    /// themselves. These are truncations, purges past the end, rolls, checkpoints, closing the log, and calls
    /// that find the queue full. This mode is for simulations, where everything runs in one thread.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::open`].
    pub fn open_driven(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: LogOptions,
        clock: SharedClock,
        wake: WakeFn,
    ) -> Result<OpenedDrivenLog, OpenError> {
        let recovered = recover(&*disk, dir, options.fsync != Fsync::Always)?;
        let OpenedLog {
            shared,
            writer,
            queue,
            report,
            lock,
        } = open_recovered(recovered, disk, dir, options, clock, WriterMode::Driven)?;
        let (writer_handle, driver) = WriterHandle::driven(writer, lock, wake);
        Ok(OpenedDrivenLog {
            log: Self::new(shared, queue, writer_handle),
            report,
            driver,
        })
    }

    fn new(shared: Arc<SharedLog>, queue: OpSender, writer_handle: WriterHandle) -> Self {
        let inner = LogInner {
            shared,
            queue,
            submit: Mutex::new(SubmitState::Open),
            writer_handle,
            checkpoint: Mutex::new(()),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Returns the disk that holds the log.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.inner.shared.disk
    }

    /// Returns the log's directory. The caller may keep files named `*.base` and `*.partial` there.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.inner.shared.dir
    }

    /// Returns [`LogOptions::fsync`].
    #[must_use]
    pub fn fsync(&self) -> Fsync {
        self.inner.shared.options.fsync
    }

    /// Overrides [`LogOptions::segment_bytes`] for later appends, until the log is closed.
    pub fn set_segment_bytes(&self, bytes: u64) {
        self.inner
            .shared
            .segment_bytes
            .store(bytes, Ordering::Relaxed);
    }

    /// Appends batches and assigns them the next offsets. The batches can be read when the call returns. `on_done` is
    /// called when they are as durable as the log's options require. If the write queue is full, the call waits for the
    /// writer to drain it. If the log is driven, the call performs queued writes itself.
    ///
    /// # Errors
    /// When the batches do not follow the last entry, or the log accepts no writes. Then nothing was appended, and
    /// `on_done` is not called.
    pub fn append(&self, batches: Vec<Batch>, on_done: DoneCallback) -> Result<(), LogError> {
        self.append_in_order(batches, on_done, Some)
    }

    /// Like [`Self::append`], but may wait for the disk. If the disk has been fast, a short append is written in the
    /// calling thread, and synced there if the options require it.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::append`].
    pub fn append_inline(
        &self,
        batches: Vec<Batch>,
        on_done: DoneCallback,
    ) -> Result<(), LogError> {
        self.append_in_order(batches, on_done, |op| {
            let rest = self.inner.writer_handle.try_run_inline(op);
            let counter = match rest {
                Some(WriterOp::Append { .. }) => &self.inner.shared.inline_misses,
                _ => &self.inner.shared.inline_hits,
            };
            counter.fetch_add(1, Ordering::Relaxed);
            rest
        })
    }

    /// Returns how many calls of [`Self::append_inline`] wrote in the calling thread, and how many were queued instead.
    #[must_use]
    pub fn inline_append_counts(&self) -> InlineAppendCounts {
        let shared = &self.inner.shared;
        let hits = shared.inline_hits.load(Ordering::Relaxed);
        let misses = shared.inline_misses.load(Ordering::Relaxed);
        InlineAppendCounts { hits, misses }
    }

    /// Appends batches. The append is first offered to `try_inline`, which may perform it in the calling thread. Any
    /// work that remains is returned by `try_inline` and queued for the log's writer.
    fn append_in_order(
        &self,
        batches: Vec<Batch>,
        on_done: DoneCallback,
        try_inline: impl FnOnce(WriterOp) -> Option<WriterOp>,
    ) -> Result<(), LogError> {
        let submit = self.inner.submit.lock();
        if *submit == SubmitState::Closed {
            return Err(LogError::Closed);
        }
        let shared = &self.inner.shared;
        if let LogHealth::Failed(reason) = shared.health() {
            return Err(LogError::Failed(reason));
        }

        let writes = {
            let mut state = shared.state.write();
            state.check(&batches)?;
            state.stage_batches(batches, &shared.dir, shared.segment_bytes())
        };
        let bytes = writes
            .iter()
            .map(|write| write.batch.header.stored_len())
            .sum();
        shared.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        if let Some(op) = try_inline(WriterOp::Append { writes, on_done }) {
            self.enqueue(*submit, op).map_err(|_| LogError::Closed)?;
        }

        drop(submit);
        self.inner.writer_handle.drain_excess();
        Ok(())
    }

    /// Saves Raft's vote, at most `VOTE_BYTES_MAX` bytes. `on_done` is called when the vote is durable. Earlier
    /// operations finish before that, and are as durable as the log's options require.
    pub fn save_vote(&self, vote: Vec<u8>, on_done: DoneCallback) {
        if vote.len() > VOTE_BYTES_MAX {
            let message = format!(
                "a vote must have at most {VOTE_BYTES_MAX} bytes, not {}",
                vote.len()
            );
            on_done(Err(io::Error::new(io::ErrorKind::InvalidInput, message)));
            return;
        }

        let queued = {
            let submit = self.inner.submit.lock();
            self.enqueue(*submit, WriterOp::Vote { vote, on_done })
        };
        self.finish_submit(queued);
    }

    /// Returns the last saved Raft vote.
    #[must_use]
    pub fn read_vote(&self) -> Option<Vec<u8>> {
        self.inner.shared.status.lock().vote.clone()
    }

    /// Saves the caller's commit position. The caller chooses the format of `bytes`, whose length is at most
    /// `COMMITTED_BYTES_MAX`. The bytes are written soon, without a sync. The call does not wait.
    pub fn save_committed(&self, bytes: Vec<u8>) {
        debug_assert!(
            bytes.len() <= COMMITTED_BYTES_MAX,
            "the hint would not fit its slot"
        );

        let was_dirty = {
            let mut committed = self.inner.shared.committed.lock();
            committed.bytes = Some(bytes);
            std::mem::replace(&mut committed.is_dirty, true)
        };
        if !was_dirty && let Some(wake) = self.inner.writer_handle.try_run_inline(WriterOp::Wake) {
            // This may exceed the queue's limit, but only once for each time that the writer takes `committed.bytes`.
            if self.inner.queue.push(wake).is_ok() {
                self.inner.writer_handle.schedule();
            }
            self.inner.writer_handle.drain_excess();
        }
    }

    /// Returns the commit position that [`Self::save_committed`] saved last.
    #[must_use]
    pub fn read_committed(&self) -> Option<Vec<u8>> {
        self.inner.shared.committed.lock().bytes.clone()
    }

    /// Durably saves the state machine's checkpoint, which replaces the previous checkpoint. `index` is the
    /// last entry that the checkpoint includes. The log's entries are made durable first, so a checkpoint is
    /// never ahead of the log.
    ///
    /// # Errors
    /// Returns the file system's error. The previous checkpoint then remains.
    pub fn save_checkpoint(&self, index: RaftIndex, bytes: Vec<u8>) -> io::Result<()> {
        let _guard = self.inner.checkpoint.lock();
        self.submit_and_wait(|on_done| WriterOp::Sync { on_done })?;
        let shared = &self.inner.shared;
        checkpoint::write(&*shared.disk, &shared.dir, index, &bytes)
    }

    /// The last checkpoint. `None` if no checkpoint was written yet, or if it is corrupt.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn read_checkpoint(&self) -> Result<Option<(RaftIndex, Vec<u8>)>, LogError> {
        let shared = &self.inner.shared;
        checkpoint::read(&*shared.disk, &shared.dir).map_err(|source| LogError::Io {
            path: checkpoint::path(&shared.dir),
            source,
        })
    }

    /// Removes every entry after `last`; their offsets will be assigned again. The call returns when the entries are no
    /// longer visible and everything queued before is written. The caller may then append at once. `on_done` is called
    /// when the truncation is durable.
    pub fn truncate_after(&self, last: Option<RaftIndex>, on_done: DoneCallback) {
        let (applied_tx, applied_rx) = bounded(0);
        let queued = {
            let submit = self.inner.submit.lock();
            let op = WriterOp::Truncate {
                last,
                on_done,
                applied_tx,
            };
            let queued = self.enqueue(*submit, op);
            if queued.is_ok() {
                self.inner.writer_handle.wait_until_applied(&applied_rx);
            }
            queued
        };
        self.finish_submit(queued);
    }

    /// Removes every entry up to and including `upto`, which the log must hold. The log then starts after `upto`, but
    /// only whole segments are deleted. `on_done` is called when the purge is durable.
    pub fn purge(&self, upto: RaftIndex, on_done: DoneCallback) {
        self.purge_with(upto, None, None, on_done);
    }

    /// Like `purge`, but `upto` may be past the log's end, as happens when a snapshot replaces the entries. In that
    /// case `end_offset` is required: the log becomes empty, and its next record gets this offset. Otherwise
    /// `end_offset` is an optional check: nothing is purged if entry `upto` ends at a different offset.
    pub fn purge_to(
        &self,
        term: Term,
        upto: RaftIndex,
        end_offset: Option<Offset>,
        on_done: DoneCallback,
    ) {
        self.purge_with(upto, Some(term), end_offset, on_done);
    }

    /// Seals the open segment if it holds a batch, and begins an empty one. Returns when that is durable. Appends need
    /// not wait meanwhile. A purge up to the last entry before the roll then deletes all earlier segments. If those
    /// entries are purged already, this call deletes the segment.
    ///
    /// # Errors
    /// When the log is closed or refuses writes, or the file system fails. Unless only the deletion failed, the log
    /// then refuses writes until it is opened again.
    pub fn roll(&self) -> io::Result<()> {
        let shared = &self.inner.shared;
        if let LogHealth::Failed(reason) = shared.health() {
            return Err(io::Error::other(LogError::Failed(reason)));
        }
        self.submit_and_wait(|on_done| {
            let next = shared.state.write().plan_roll(&shared.dir);
            WriterOp::Roll { next, on_done }
        })
    }

    /// Returns the index of the first entry of the open segment, or the next index if that segment is empty. The entry
    /// may be purged.
    #[must_use]
    pub fn open_segment_start(&self) -> RaftIndex {
        self.inner.shared.state.read().open_segment_start()
    }

    /// Hides the records before `end` from readers until the log is closed. Installing a snapshot raises the high
    /// watermark before the log is purged. Readers must not get the log's old, uncommitted records in between.
    pub fn hide_before(&self, end: Offset) {
        let mut state = self.inner.shared.state.write();
        state.hidden_before = state.hidden_before.max(end);
    }

    fn purge_with(
        &self,
        upto: RaftIndex,
        term: Option<Term>,
        end_offset: Option<Offset>,
        on_done: DoneCallback,
    ) {
        let submit = self.inner.submit.lock();
        let last = self.inner.shared.state.read().last;
        let is_past_end = last.is_none_or(|(_, last_index)| upto > last_index);
        if is_past_end && (term.is_none() || end_offset.is_none()) {
            drop(submit);
            let message = format!(
                "cannot purge up to entry {upto}: the log ends before it, \
                 and its term and offset were not supplied"
            );
            on_done(Err(io::Error::new(io::ErrorKind::InvalidInput, message)));
            return;
        }

        // A purge past the end of the log changes where the next append goes, so this function waits until that purge
        // has taken effect.
        let (applied_tx, applied_rx) = bounded(0);
        let applied_tx = is_past_end.then_some(applied_tx);
        let op = WriterOp::Purge {
            upto,
            term,
            end_offset,
            on_done,
            applied_tx,
        };
        let queued = self.enqueue(*submit, op);
        if is_past_end && queued.is_ok() {
            self.inner.writer_handle.wait_until_applied(&applied_rx);
        }
        drop(submit);
        self.finish_submit(queued);
    }

    /// Returns where the log begins and ends.
    #[must_use]
    pub fn bounds(&self) -> LogBounds {
        self.inner.shared.bounds()
    }

    /// Waits until the log has acknowledged an entry as written; returns `false` on a timeout.
    ///
    /// # Errors
    /// When the log refuses writes, because the entry will then not be acknowledged.
    pub fn wait_flushed(&self, index: RaftIndex, timeout: Duration) -> io::Result<bool> {
        self.inner.writer_handle.drain();
        let shared = &self.inner.shared;
        let mut status = shared.status.lock();
        shared.status_changed.wait_while_for(
            &mut status,
            |status| status.flushed < Some(index) && status.failed.is_none(),
            timeout,
        );

        if status.flushed >= Some(index) {
            return Ok(true);
        }
        match &status.failed {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None => Ok(false),
        }
    }

    /// Reads entries from `from` up to, but not including, `to`. Returns at most as many entries as fit into
    /// `bytes_max`, but at least one if there is one.
    ///
    /// # Errors
    /// When `from` is purged, past the end or corrupt, or the disk cannot be read.
    pub fn read_indexes(
        &self,
        from: RaftIndex,
        to: RaftIndex,
        bytes_max: usize,
    ) -> Result<Vec<Batch>, ReadError> {
        self.inner.shared.read_indexes(from, to, bytes_max)
    }

    /// Reads the chunk of a large batch that holds `offset`. Meant for callers that need just a few records. Returns
    /// `None` if there is no such chunk, or if it extends beyond the offset `to` or cannot be read. The caller then
    /// reads the whole batch.
    #[must_use]
    pub fn read_chunk(
        &self,
        offset: Offset,
        to: Offset,
        timestamps: ChunkTimestamps,
    ) -> Option<BatchChunk> {
        self.inner.shared.read_chunk(offset, to, timestamps)
    }

    /// Reads batches of records, from the one that holds `from` up to, but not including, `to`. Returns at most as many
    /// batches as fit into `bytes_max`, but at least one if there is one. A batch that extends past `to` is not read.
    ///
    /// # Errors
    /// When `from` is purged, past the end or corrupt, or the disk cannot be read.
    pub fn read_offsets(
        &self,
        from: Offset,
        to: Offset,
        bytes_max: usize,
    ) -> Result<Vec<Batch>, ReadError> {
        self.inner.shared.read_offsets(from, to, bytes_max)
    }

    /// Returns the offset of the first record between `from` and `to` with a matching topic, or `to` if there is none.
    /// Only the indexes are searched, so the result may lie before that record. A corrupt range counts as a match, so
    /// that the reader notices it.
    pub fn next_with_topics(
        &self,
        from: Offset,
        to: Offset,
        filter: &dyn Fn(&str) -> bool,
    ) -> Offset {
        self.inner
            .shared
            .find_offset(from, to, &mut |_, index, offset| {
                index.next_with_topics(offset, filter)
            })
    }

    /// Returns a `TopicSearch`, which searches like `next_with_topics` but caches results for repeated searches.
    #[must_use]
    pub fn topic_search<'a>(&self, filter: &'a (dyn Fn(&str) -> bool + Sync)) -> TopicSearch<'a> {
        TopicSearch::new(self.inner.shared.clone(), filter)
    }

    /// Returns the ranges of the log within which timestamps never decrease, in order. Empty if the log has no records.
    #[must_use]
    pub fn timestamp_ranges(&self) -> Vec<TimestampRange> {
        self.inner.shared.timestamp_ranges()
    }

    /// Finds the first record at or after the offset `from` whose timestamp is at least `time_us`. Returns
    /// the record's offset, or the log's end if there is no such record. Timestamps are in order only within
    /// each range that [`Self::timestamp_ranges`] returns, so search each range separately.
    #[must_use]
    pub fn offset_at_time(&self, from: Offset, time_us: u64) -> Offset {
        self.inner.shared.offset_at_time(from, time_us)
    }

    /// Returns the offset of an entry's first record, or `None` if the entry is corrupt or not in the log.
    #[must_use]
    pub fn offset_of(&self, index: RaftIndex) -> Option<Offset> {
        self.inner.shared.offset_of(index)
    }

    /// Returns how many records of each topic `purge(upto)` would remove.
    ///
    /// # Errors
    /// When the records cannot be read.
    pub fn topic_counts_before(&self, upto: RaftIndex) -> Result<TopicCounts, ReadError> {
        self.inner.shared.topic_counts_before(upto)
    }

    /// Returns the exact number of records from `from` up to, but not including, `to` whose topic matches. The range
    /// is limited to the records that the log holds. At most the first and the last segment of the range are read.
    ///
    /// # Errors
    /// [`ReadError::Corrupt`] when records in the range are lost; count again from its `resume` to skip them.
    /// [`ReadError::Io`] when the disk cannot be read.
    pub fn count_records(
        &self,
        from: Offset,
        to: Offset,
        filter: &dyn Fn(&str) -> bool,
    ) -> Result<u64, ReadError> {
        self.inner.shared.count_records(from, to, filter)
    }

    /// Returns the entry up to which `retention` requires a purge now. It is always the last entry of a sealed segment.
    #[must_use]
    pub fn expired(&self, retention: &Retention) -> Option<RaftIndex> {
        self.inner.shared.expired(retention)
    }

    /// Checks that the disk has space for the queued writes, for `bytes` more, and for the free space that the options
    /// reserve.
    ///
    /// # Errors
    /// When there is too little space, or the free space cannot be determined.
    pub fn check_space(&self, bytes: u64) -> Result<(), DiskSpaceError> {
        self.inner.shared.check_space(bytes)
    }

    /// Makes [`Self::check_space`] also keep this changing number of bytes free, for files that the owner must write
    /// before it can purge the log. Only the first call has an effect.
    pub fn share_reserve(&self, bytes: Arc<AtomicU64>) {
        self.inner.shared.shared_reserve_bytes.get_or_init(|| bytes);
    }

    /// Returns whether the log accepts writes.
    #[must_use]
    pub fn health(&self) -> LogHealth {
        self.inner.shared.health()
    }

    /// Closes the log: everything queued is written, synced and completed, the writer stops, and the directory is
    /// unlocked. Reads still work. Closing the log again does nothing.
    pub fn close(&self) {
        self.inner.close();
    }

    /// Sends an operation to the writer and waits for its result. Must not be called in a callback. The operation is
    /// created only if the log is open, and under the lock `submit`, so `op` may change the log's state.
    pub(crate) fn submit_and_wait(
        &self,
        op: impl FnOnce(DoneCallback) -> WriterOp,
    ) -> io::Result<()> {
        let (sender, receiver) = bounded(1);
        let on_done = Box::new(move |result| drop(sender.send(result)));

        let queued = {
            let submit = self.inner.submit.lock();
            if *submit == SubmitState::Closed {
                return Err(io::Error::other(LogError::Closed));
            }
            self.enqueue(*submit, op(on_done))
        };
        self.finish_submit(queued);
        self.inner.writer_handle.drain();

        receiver
            .recv()
            .map_err(|_| io::Error::other(LogError::Closed))?
    }

    pub(crate) fn shared(&self) -> &SharedLog {
        &self.inner.shared
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.inner.submit.lock() == SubmitState::Closed
    }

    /// Queues an operation, or returns it if the log is closed. The caller must hold the mutex `submit`, and passes its
    /// value as `submit`.
    fn enqueue(&self, submit: SubmitState, op: WriterOp) -> Result<(), WriterOp> {
        if submit == SubmitState::Closed {
            return Err(op);
        }
        self.inner.queue.reserve();
        self.inner.queue.push(op)?;
        self.inner.writer_handle.schedule();
        Ok(())
    }

    /// Finishes the submission of an operation. If the operation was queued, lets the writer process it.
    /// Otherwise completes the operation with an error. The caller must hold no lock.
    fn finish_submit(&self, queued: Result<(), WriterOp>) {
        match queued {
            Ok(()) => self.inner.writer_handle.drain_excess(),
            Err(op) => op.fail_closed(),
        }
    }
}

impl LogInner {
    fn close(&self) {
        {
            let mut submit = self.submit.lock();
            if std::mem::replace(&mut *submit, SubmitState::Closed) == SubmitState::Open {
                // This does not wait for space, because the caller may be a callback, which the writer waits for.
                let _ = self.queue.push(WriterOp::Close);
            }
        }
        self.writer_handle.join();
    }
}

impl Drop for LogInner {
    fn drop(&mut self) {
        if self.writer_handle.closes_on_drop() {
            self.close();
        }
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("dir", &self.inner.shared.dir)
            .finish_non_exhaustive()
    }
}
