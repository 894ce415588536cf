//! The writer: takes the queued operations, writes them together, syncs once, and answers in order.
//!
//! ```text
//! callers ──bounded queue──▶ wave ──one gathered write per segment──▶ one sync ──▶ hint ──▶ answers
//! ```
//!
//! The writer is run by its own thread, or by the log's owner (see `runner`). A wave consists of the operations that
//! were queued while the writer was busy with the previous wave, up to a limit. So under load many appends share a sync
//! (group commit), and a single append does not wait for others. Operations keep their order. Consecutive appends share
//! a wave. Before a vote, a truncation, a purge or a requested sync, the writer finishes all earlier operations.
//!
//! Space is preallocated in steps, so that a sync need not record a new file length. If the file system
//! does not support preallocation, or has too little space left, the log does not fail: the write itself
//! then makes the file longer.
//!
//! The *hint* is a small file that says how far the log has acknowledged entries, and how far its caller
//! has committed them. When the log is opened again, the hint is compared with the segments to detect
//! lost entries (see `marks`).
//!
//! After a failed write or sync nothing more is written, because the kernel may have dropped pages that it could not
//! write, and a later sync would not report this. Every waiting caller gets the error. Reads continue.
//!
//! A failed write is not retried, because it is not known which part of the data the kernel kept. The
//! writer does not use io_uring.

mod cut;
mod op;
mod put;
mod shortcut;
mod sync;
mod syncer;

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crossbeam_channel::{Receiver, TryRecvError};

use crate::disk::write_all_at;
use crate::format::{HEADER_BYTES, encode_header};
use crate::marks::{Hint, Point};
use crate::options::Fsync;
use crate::segment::{Inside, Segment};
use crate::sidecar;
use crate::slots::Slots;
use crate::state::{Planned, Shared};
pub use op::Done;
pub(crate) use op::{Finished, Op};
pub(crate) use sync::Syncing;
pub(crate) use syncer::{Syncer, Told};

/// The size limit, in bytes, for a group of operations that the writer writes together (a wave). Once the limit
/// is reached, no more operations are added. The limit is large enough to keep a disk busy between two syncs, and
/// small enough that the first caller of the group does not wait for much more than its own write.
const WAVE_BYTES_MAX: u64 = 8 << 20;

/// A log's writer, which takes operations from the queue and performs them on the log's files.
pub(crate) struct Writer {
    pub shared: Arc<Shared>,
    pub queue: Receiver<Op>,
    pub vote: Slots,
    pub purge: Slots,
    pub hint_slots: Slots,
    pub hint: Hint,
    /// The segment that is written to.
    pub open: Arc<Segment>,
    /// The length of the open segment's file.
    pub allocated: u64,
    /// The number of bytes of the open segment that are durable.
    pub synced: u64,
    /// The number of bytes that the open segment held when the log was opened. These bytes may not be durable, so they
    /// are written again before the first sync. It does no harm if this number is out of date by then, because the
    /// bytes are read from the file and written back unchanged.
    pub found: u64,
    /// Whether the file system has refused to preallocate space.
    pub cannot_preallocate: bool,
    /// Whether something is written and not yet synced.
    pub is_dirty: bool,
    pub last_sync_us: u64,
    /// The moving average of the duration of a sync, in microseconds. `None` before the first sync.
    pub sync_takes_us: Option<u64>,
    /// The time until which callers must leave all writes to the writer thread. It is set after a slow write
    /// in a caller's thread.
    pub slow_until_us: u64,
    /// Whether the file `committed` is out of date: the field `hint` holds a newer acknowledged entry than the file
    /// does.
    pub hint_is_old: bool,
    /// The appends that will be written together, and the callbacks of the callers that wait for them.
    pub writes: Vec<Planned>,
    pub waiting: Vec<Done>,
    /// The thread that syncs in the background. `None` if each acknowledgement waits for a sync, or if the log was
    /// opened without threads of its own (`Log::open_driven`).
    pub syncer: Option<Syncer>,
    /// `syncing` is the sync that is running in the background. `wanting` holds the callbacks that wait for
    /// the next sync.
    pub syncing: Option<Syncing>,
    pub wanting: Vec<Done>,
    /// The callbacks of finished operations. They are collected here so that the code that runs the writer can call
    /// them later. `None` if the writer calls them itself.
    pub held: Option<Vec<Finished>>,
}

impl Writer {
    /// Does the operations that are queued now, up to a limit in bytes. Returns `false` when the log was closed.
    pub(crate) fn turn(&mut self) -> bool {
        let goes_on = match self.queue.try_recv() {
            Ok(first) => self.wave(first),
            Err(TryRecvError::Empty) => self.wave(Op::Wake),
            Err(TryRecvError::Disconnected) => false,
        };
        if !goes_on {
            self.end();
        }
        goes_on
    }

    /// Does the queued operations together (as one wave), beginning with `first`. Returns `false` if one of them closed
    /// the log.
    fn wave(&mut self, first: Op) -> bool {
        let _on_panic = OnPanic(self.shared.clone());
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(op) = next {
            bytes += op.bytes();
            if self.take(op) {
                return false;
            }
            next = if bytes < WAVE_BYTES_MAX { self.queue.try_recv().ok() } else { None };
        }
        self.flush();
        self.note();
        self.sync_when_due();
        true
    }

    /// Makes the writer collect callbacks instead of calling them. [`Self::take_answers`] returns them.
    pub(crate) fn hold_answers(&mut self) {
        self.held = Some(Vec::new());
    }

    /// Removes and returns the postponed callbacks, oldest first. The writer postpones callbacks once `hold_answers`
    /// has been called.
    pub(crate) fn take_answers(&mut self) -> Vec<Finished> {
        self.held.as_mut().map(std::mem::take).unwrap_or_default()
    }

    fn answer(&mut self, done: Done, result: io::Result<()>) {
        match &mut self.held {
            Some(held) => held.push((done, result)),
            None => done(result),
        }
    }

    /// Handles an operation. Returns `true` if it closes the log.
    fn take(&mut self, op: Op) -> bool {
        match op {
            Op::Append { writes, done } => {
                self.writes.extend(writes);
                self.waiting.push(done);
            }
            Op::Wake => {}
            Op::Close => {
                self.flush();
                return true;
            }
            Op::Vote { vote, done } => {
                self.flush();
                let saved = self.attempt("save the vote", |writer| writer.save_vote(&vote));
                if saved.is_ok() {
                    self.shared.marks.lock().vote = Some(vote);
                }
                self.answer(done, saved);
            }
            Op::Truncate { last, done, finished } => {
                self.flush();
                let cut = self.truncate(last);
                drop(finished);
                self.answer(done, cut);
            }
            Op::Purge { upto, term, end_offset, done, finished } => {
                self.flush();
                let purged = self.purge(upto, term, end_offset);
                drop(finished);
                self.answer(done, purged);
            }
            Op::Sync { done } if self.syncer.is_some() => {
                self.flush();
                self.wanting.push(done);
            }
            Op::Sync { done } => {
                self.flush();
                let synced = self.attempt("sync", Self::sync);
                self.answer(done, synced);
            }
            Op::PutCompressed { segment, made, done } => {
                let put = self.put_compressed(&segment, made);
                self.answer(done, put);
            }
        }
        false
    }

    /// Runs a step whose failure is fatal: after an error, the log refuses all writes.
    fn attempt<T>(
        &mut self,
        what: &str,
        work: impl FnOnce(&mut Self) -> io::Result<T>,
    ) -> io::Result<T> {
        if let Some(reason) = self.shared.marks.lock().failed.clone() {
            return Err(io::Error::other(reason));
        }
        let worked = work(self);
        if let Err(error) = &worked {
            let reason = format!("cannot {what} in {}: {error}", self.shared.dir.display());
            self.shared.fail(reason);
        }
        worked
    }

    fn save_vote(&mut self, vote: &[u8]) -> io::Result<()> {
        // Only the vote needs a sync here. Earlier operations are already as durable as the log's options require.
        self.vote.write(vote)?;
        self.vote.sync()
    }

    /// Writes the appends that [`Self::take`] has collected, syncs if the options require it, and answers the callers.
    fn flush(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        if self.is_sync_late() {
            let _ = self.settle_sync(true);
        }
        let writes = std::mem::take(&mut self.writes);
        let bytes: u64 = writes.iter().map(|write| write.batch.header.stored_len()).sum();
        let last = writes.last().map(|write| {
            let header = &write.batch.header;
            Point { term: header.term, index: header.index, end_offset: header.end_offset() }
        });
        let flushed = self.attempt("append", |writer| {
            writer.write(&writes)?;
            if writer.shared.options.fsync == Fsync::Always { writer.sync() } else { Ok(()) }
        });
        drop(writes);
        self.shared.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if let (Ok(()), Some(last)) = (&flushed, last) {
            self.acknowledge(last);
        }
        for done in std::mem::take(&mut self.waiting) {
            self.answer(done, flushed.as_ref().copied().map_err(copy_of));
        }
    }

    /// Records that all entries up to `last` are acknowledged. With [`Fsync::Always`], `last` is written to the file
    /// `committed` before the callers get their answers. In the other modes, it is written afterwards: when the queued
    /// operations are done, or with the next operation.
    fn acknowledge(&mut self, last: Point) {
        self.hint.acknowledged = Some(last);
        self.hint_is_old = true;
        if self.shared.options.fsync == Fsync::Always {
            self.note();
        }
        self.shared.marks.lock().flushed = Some(last.index);
        self.shared.marks_changed.notify_all();
    }

    /// Saves the log's acknowledged and committed positions in the file `committed`, if either has changed.
    fn note(&mut self) {
        if self.take_committed() || self.hint_is_old {
            self.write_hint();
        }
    }

    /// Copies the latest commit position (from `Log::save_committed`) into `hint`, which is later written to the file
    /// `committed`. Returns `false` if there is no new position.
    fn take_committed(&mut self) -> bool {
        let mut committed = self.shared.committed.lock();
        if committed.is_new {
            self.hint.committed.clone_from(&committed.bytes);
        }
        std::mem::take(&mut committed.is_new)
    }

    /// Saves the log's acknowledged and committed positions in the file `committed`. If this fails, no data
    /// is lost, but a loss of acknowledged entries may go undetected when the log is opened again.
    fn write_hint(&mut self) {
        self.hint_is_old = false;
        if let Err(error) = self.hint_slots.write(&self.hint.encode()) {
            tracing::warn!(dir = %self.shared.dir.display(), %error,
                "cannot record how far the log is committed");
        }
    }

    /// Writes batches to their segments, with one vectored write (`pwritev`) per segment.
    fn write(&mut self, writes: &[Planned]) -> io::Result<()> {
        for run in writes.chunk_by(|a, b| Arc::ptr_eq(&a.segment, &b.segment)) {
            let Some(first) = run.first() else { continue };
            if !Arc::ptr_eq(&first.segment, &self.open) {
                self.roll(&first.segment)?;
            }
            self.write_run(first.position, run)?;
            self.publish(run);
        }
        Ok(())
    }

    fn write_run(&mut self, position: u64, run: &[Planned]) -> io::Result<()> {
        let mut end = position;
        let headers: Vec<_> = run
            .iter()
            .map(|write| {
                let unsynced = u32::try_from(write.position - self.synced).unwrap_or(u32::MAX);
                end = write.position + write.batch.header.stored_len();
                encode_header(&write.batch.header, unsynced, &write.batch.body)
            })
            .collect();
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
        self.shared.spare_bytes.store(self.allocated - end, Ordering::Relaxed);
        Ok(())
    }

    /// Preallocates space up to `end`, in multiples of `preallocate_bytes`. Does nothing if the disk is nearly full,
    /// because the remaining space is needed for work such as compressing a segment.
    fn preallocate(&mut self, end: u64) {
        let step = self.shared.options.preallocate_bytes;
        if end <= self.allocated || step == 0 || self.cannot_preallocate {
            return;
        }
        let steps = (end - self.allocated).div_ceil(step);
        let wanted =
            (self.allocated + steps * step).min(self.shared.options.segment_bytes.max(end));
        let more = wanted - self.allocated;
        let needed = more + self.shared.options.reserve_bytes;
        if self.shared.disk.free_bytes(&self.shared.dir).is_ok_and(|free| free < needed) {
            return;
        }
        let Some(file) = self.open.file() else { return };
        match file.preallocate(self.allocated, more) {
            Ok(()) => self.allocated = wanted,
            // The disk is too full to reserve space in advance. The error is ignored, because the batches themselves
            // may still fit.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
            Err(error) => {
                tracing::info!(dir = %self.shared.dir.display(), %error,
                    "the file system cannot reserve space in advance: appends are slower");
                self.cannot_preallocate = true;
            }
        }
    }

    /// Adds written batches to the index of the segment, so that they can be read from the file and need not stay in
    /// memory.
    fn publish(&self, run: &[Planned]) {
        if let Inside::Open(index) = &mut *self.open.inside.write() {
            for write in run {
                index.add(write.position, &write.batch);
            }
        }
        let bytes: u64 = run.iter().map(|write| write.batch.header.stored_len()).sum();
        let mut state = self.shared.state.write();
        state.stored_bytes += bytes;
        state.written = run.last().map(|write| write.batch.header.index).or(state.written);
        let written = state.written;
        state.tail.shrink(written, self.shared.options.tail_cache_bytes);
    }

    /// Seals the open segment and begins the next one.
    fn roll(&mut self, next: &Arc<Segment>) -> io::Result<()> {
        self.seal()?;
        self.begin(next)
    }

    /// Creates the file of the next segment. From then on, the log is written to this segment.
    fn begin(&mut self, next: &Arc<Segment>) -> io::Result<()> {
        let file = self.shared.disk.create(&next.path)?;
        self.shared.disk.sync_dir(&self.shared.dir)?;
        next.set_file(file);
        self.open = next.clone();
        self.allocated = 0;
        self.synced = 0;
        self.found = 0;
        Ok(())
    }

    /// Seals the open segment: cuts its file to the length of its batches, syncs it, and writes its index to a file
    /// (the sidecar).
    fn seal(&mut self) -> io::Result<()> {
        let size = self.open.summary().size;
        let file = self.open.file().ok_or(io::ErrorKind::NotFound)?;
        if self.allocated > size {
            file.set_size(size)?;
        }
        self.is_dirty = true;
        self.sync()?;
        let mut inside = self.open.inside.write();
        let Inside::Open(index) = &*inside else { return Ok(()) };
        let summary = *index.summary();
        let sealed = std::mem::replace(&mut *inside, Inside::Sealed(summary));
        // The index is put into the cache (`indexes`) first, so that readers need not wait until the index file
        // (`sidecar`) is written.
        if let Inside::Open(index) = sealed {
            let index = Arc::new(index);
            self.shared.indexes.put(&self.open, index.clone());
            drop(inside);
            sidecar::write(&*self.shared.disk, &self.open.path, &index);
        }
        Ok(())
    }

    /// Makes all data and the file `committed` durable when the log is closed.
    fn end(&mut self) {
        self.take_committed();
        self.write_hint();
        self.sync_last();
    }
}

/// Copies an error. Every waiting caller needs its own copy, and `io::Error` is not `Clone`.
fn copy_of(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Makes the log fail when the writer panics, so that a panic does not look like a slow disk.
struct OnPanic(Arc<Shared>);

impl Drop for OnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail("the log's writer panicked".to_owned());
        }
    }
}
