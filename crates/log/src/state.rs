//! The data that callers, readers and the writer share, and the locks that guard it.
//!
//! The bounds of the log (see [`LogBounds`]) are always in this order:
//!
//! ```text
//! purged ≤ flushed ≤ written ≤ last        start offset ≤ end offset
//! ```
//!
//! * `state`, a read-write lock: the list of segments, the tail cache and the bounds. It is
//!   held for a few look-ups or pushes, and never during a read, a write or a sync of the disk.
//! * `status`, a mutex with a condition variable: the last acknowledged entry and, if the log has failed,
//!   the reason for the failure.
//! * a segment's `index_state`: the segment's index, which the writer extends.
//!
//! The locks are taken in this order: `state`, then `index_state`. A batch becomes readable when it enters the tail. It
//! leaves the tail only after it is in the index of its segment. So a reader that holds `state` finds every entry
//! either in the tail or in an index.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use aklight_common::clock::SharedClock;
use aklight_common::{Offset, RaftIndex, Term};
use parking_lot::{Condvar, Mutex, RwLock};

use crate::cache_budget::CacheOwner;
use crate::compressed::SegmentCodec;
use crate::disk::Disk;
use crate::error::{DiskSpaceError, LogError};
use crate::format::{BODY_BYTES_MAX, Batch, BatchKind, HEADER_BYTES};
use crate::index_cache::IndexCache;
use crate::options::LogOptions;
use crate::segment::{Segment, SegmentName};
use crate::tail_cache::TailCache;
use crate::watermarks::LogPosition;

/// Where a log begins and ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogBounds {
    /// The last entry that was purged.
    pub purged: Option<(Term, RaftIndex)>,
    /// The first entry in the log, or the one that is expected next if the log is empty.
    pub first: RaftIndex,
    /// The last entry. If the log is empty, this is the last purged entry.
    pub last: Option<(Term, RaftIndex)>,
    /// The log start offset.
    pub start_offset: Offset,
    /// The next offset to be written.
    pub end_offset: Offset,
    /// The last entry that the log has acknowledged to its caller as written.
    pub flushed: Option<RaftIndex>,
    /// The last entry that was written to a file. It may not be synced yet.
    pub written: Option<RaftIndex>,
    /// The number of bytes that all segments take on disk (after compression), plus the bytes that wait to be written.
    /// Preallocated space is not counted. [`verify`](crate::verify()) reports the size before compression.
    pub bytes: u64,
    /// The number of bytes that all segments take on disk. Unlike `bytes`, it excludes data that is not written yet.
    pub stored_bytes: u64,
}

/// Whether the log accepts writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogHealth {
    /// The log accepts writes.
    Writable,
    /// The log refuses writes until it is opened again. The string gives the reason.
    Failed(String),
}

/// What the writer reports to other threads: the last acknowledged entry, the reason if the log has failed, and the
/// Raft vote that was saved last.
#[derive(Debug, Default)]
pub(crate) struct WriterStatus {
    pub flushed: Option<RaftIndex>,
    pub failed: Option<String>,
    pub vote: Option<Vec<u8>>,
}

/// The commit position, as bytes that only the log's caller interprets. The writer saves it in the commit hint.
#[derive(Debug, Default)]
pub(crate) struct CommitPosition {
    pub bytes: Option<Vec<u8>>,
    /// Whether `bytes` has changed since it was last saved.
    pub is_dirty: bool,
}

/// All data that more than one thread uses.
pub(crate) struct SharedLog {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    pub options: LogOptions,
    /// Takes the place of `options.segment_bytes`, because `Log::set_segment_bytes` can change it.
    pub segment_bytes: AtomicU64,
    pub segment_codec: Mutex<SegmentCodec>,
    pub clock: SharedClock,
    pub state: RwLock<LogState>,
    pub status: Mutex<WriterStatus>,
    pub status_changed: Condvar,
    pub committed: Mutex<CommitPosition>,
    /// Whether a read found corruption that was not found when the log was opened.
    pub found_corruption: AtomicBool,
    /// Bytes of batches that wait for the writer.
    pub queued_bytes: AtomicU64,
    /// How many calls of `Log::append_inline` wrote in the caller's thread, and how many were queued instead.
    pub inline_hits: AtomicU64,
    pub inline_misses: AtomicU64,
    /// The number of preallocated bytes after the batches in the file of the open segment.
    pub preallocated_bytes: AtomicU64,
    /// See [`crate::Log::share_reserve`].
    pub shared_reserve_bytes: OnceLock<Arc<AtomicU64>>,
    pub indexes: IndexCache,
    /// Locked while a segment is compressed.
    pub compressing: Mutex<()>,
}

impl CacheOwner for SharedLog {
    fn evict_tail(&self) {
        let mut state = self.state.write();
        let written = state.written;
        state.tail.evict_written(written);
    }

    fn evict_indexes(&self) {
        self.indexes.clear();
    }
}

impl SharedLog {
    pub(crate) fn bounds(&self) -> LogBounds {
        let flushed = self.status.lock().flushed;
        let state = self.state.read();
        LogBounds {
            purged: state.purged.map(|position| (position.term, position.index)),
            first: state.first_index(),
            last: state.last,
            start_offset: state.first_readable(),
            end_offset: state.end_offset,
            // `flushed` was read before `state` was locked. A truncation in between may have removed that entry, so the
            // value is limited to the log's last entry.
            flushed: flushed.min(state.last.map(|(_, index)| index)),
            written: state.written,
            bytes: state.stored_bytes + self.queued_bytes.load(Ordering::Relaxed),
            stored_bytes: state.stored_bytes,
        }
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.segment_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn health(&self) -> LogHealth {
        match &self.status.lock().failed {
            Some(reason) => LogHealth::Failed(reason.clone()),
            None => LogHealth::Writable,
        }
    }

    /// Makes the log refuse all writes from now on.
    pub(crate) fn fail(&self, reason: String) {
        tracing::error!(dir = %self.dir.display(), reason, "the log refuses writes from now on");
        self.status.lock().failed.get_or_insert(reason);
        self.status_changed.notify_all();
    }

    pub(crate) fn check_space(&self, bytes: u64) -> Result<(), DiskSpaceError> {
        let total = bytes + self.queued_bytes.load(Ordering::Relaxed);
        let preallocated = self.preallocated_bytes.load(Ordering::Relaxed);
        if total <= preallocated {
            return Ok(());
        }

        let dir = &self.dir;
        let shared_reserve = self
            .shared_reserve_bytes
            .get()
            .map_or(0, |bytes| bytes.load(Ordering::Relaxed));
        let needed = total - preallocated + self.options.reserve_bytes + shared_reserve;
        match self.disk.free_bytes(dir) {
            Ok(free) if free >= needed => Ok(()),
            Ok(free) => Err(DiskSpaceError::Full {
                dir: dir.clone(),
                free,
                needed,
            }),
            Err(source) => Err(DiskSpaceError::Unknown {
                dir: dir.clone(),
                source,
            }),
        }
    }
}

/// A batch, with the segment and the position where it is to be written.
pub(crate) struct PendingWrite {
    pub segment: Arc<Segment>,
    pub position: u64,
    pub batch: Batch,
}

/// The segments of the log, its tail cache, and where it begins and ends.
pub(crate) struct LogState {
    /// The segments in order. The list is never empty. New batches are assigned to the last segment.
    pub segments: VecDeque<Arc<Segment>>,
    /// The number of bytes in the last segment, including batches that are queued for it.
    pub planned_bytes: u64,
    pub tail: TailCache,
    pub purged: Option<LogPosition>,
    /// Readers get no record before this offset (`Log::hide_before`).
    pub hidden_before: Offset,
    pub last: Option<(Term, RaftIndex)>,
    pub end_offset: Offset,
    /// The timestamp of the log's last record, in microseconds since the Unix epoch.
    pub last_time_us: u64,
    pub written: Option<RaftIndex>,
    /// The number of bytes that the written batches of all segments take on disk.
    pub stored_bytes: u64,
    /// The number of truncations so far. A reader that finds invalid data checks whether this number has
    /// changed, to distinguish a concurrent truncation from corruption.
    pub truncations: u64,
}

impl LogState {
    /// Creates the state of a log from what was found on disk.
    pub(crate) fn new(
        segments: Vec<Arc<Segment>>,
        tail: TailCache,
        purged: Option<LogPosition>,
        last: Option<(Term, RaftIndex)>,
        end_offset: Offset,
    ) -> Self {
        let last_time_us = segments
            .iter()
            .rev()
            .map(|segment| segment.summary().time_us_max)
            .find(|time_us| *time_us > 0)
            .unwrap_or_default();
        let mut state = Self {
            planned_bytes: segments.last().map_or(0, |open| open.summary().size),
            segments: segments.into(),
            tail,
            purged,
            hidden_before: Offset(0),
            last,
            end_offset,
            last_time_us,
            written: last.map(|(_, index)| index),
            stored_bytes: 0,
            truncations: 0,
        };
        state.recount_stored_bytes();
        state
    }

    /// Recomputes `stored_bytes` after the segments have changed.
    pub(crate) fn recount_stored_bytes(&mut self) {
        self.stored_bytes = self
            .segments
            .iter()
            .map(|segment| segment.stored_bytes())
            .sum();
    }

    pub(crate) fn start_offset(&self) -> Offset {
        let first = self
            .segments
            .front()
            .map_or(self.end_offset, |segment| segment.base_offset);
        self.purged
            .map_or(first.min(self.end_offset), |position| position.end_offset)
    }

    /// Returns the first offset that a reader may request.
    pub(crate) fn first_readable(&self) -> Offset {
        self.start_offset().max(self.hidden_before)
    }

    /// Returns the first entry in the log, or the one that is expected next if the log is empty.
    pub(crate) fn first_index(&self) -> RaftIndex {
        match self.purged {
            Some(purged) => purged.index.next(),
            None => self
                .segments
                .front()
                .map_or(RaftIndex(0), |segment| segment.first_index()),
        }
    }

    /// Returns the index after the last entry.
    pub(crate) fn next_index(&self) -> RaftIndex {
        self.last
            .map_or(self.first_index(), |(_, index)| index.next())
    }

    /// Returns the first entry of the last segment, or the next entry if that segment is empty.
    pub(crate) fn open_segment_start(&self) -> RaftIndex {
        match self.segments.back() {
            Some(open) if self.planned_bytes > 0 => open.first_index(),
            _ => self.next_index(),
        }
    }

    /// Makes the log end with an empty segment, unless it does already. Returns that segment.
    pub(crate) fn plan_roll(&mut self, dir: &Path) -> Arc<Segment> {
        if self.planned_bytes == 0
            && let Some(empty) = self.segments.back()
        {
            return empty.clone();
        }

        // The segment may stay empty for long. Its name holds the index, because no batch shows where it begins.
        let index = self.next_index();
        let name = SegmentName {
            offset: self.end_offset,
            index: Some(index),
        };
        self.push_segment(dir, name, index)
    }

    fn push_segment(&mut self, dir: &Path, name: SegmentName, index: RaftIndex) -> Arc<Segment> {
        let next = Arc::new(Segment::planned(dir, name, index, self.end_offset));
        self.segments.push_back(next.clone());
        self.planned_bytes = 0;
        next
    }

    /// Checks that the batches are valid and continue the log.
    pub(crate) fn check(&self, batches: &[Batch]) -> Result<(), LogError> {
        let mut last = self.last;
        for Batch { header, body, .. } in batches {
            let actual = header.index;
            if let Some((term, index)) = last {
                if actual != index.next() {
                    return Err(LogError::IndexGap {
                        expected: index.next(),
                        got: actual,
                    });
                }
                if header.term < term {
                    return Err(LogError::TermRegression {
                        last: term,
                        got: header.term,
                    });
                }
            }

            if header.kind != BatchKind::Records && header.records > 0 {
                return Err(LogError::NoRecordsInKind(actual));
            }
            if body.len() > BODY_BYTES_MAX {
                return Err(LogError::TooLarge {
                    index: actual,
                    bytes: body.len(),
                });
            }
            last = Some((header.term, actual));
        }
        Ok(())
    }

    /// Assigns offsets and positions to checked batches, and makes the batches readable.
    pub(crate) fn stage_batches(
        &mut self,
        batches: Vec<Batch>,
        dir: &Path,
        segment_bytes: u64,
    ) -> Vec<PendingWrite> {
        let mut planned = Vec::with_capacity(batches.len());
        for mut batch in batches {
            batch.header.base_offset = self.end_offset;
            // The caller may have replaced the body, so the body length in the header is set again. `check` has
            // verified that the length fits into a `u32`.
            batch.header.body_len = batch.body.len() as u32;

            let segment = self.segment_for(&batch, dir, segment_bytes);
            let position = self.planned_bytes;
            self.planned_bytes += batch.header.stored_len();
            self.end_offset = batch.header.end_offset();
            self.last = Some((batch.header.term, batch.header.index));
            if batch.header.kind == BatchKind::Records {
                self.last_time_us = batch.header.last_time_us;
            }

            self.tail.push(batch.clone());
            planned.push(PendingWrite {
                segment,
                position,
                batch,
            });
        }
        planned
    }

    fn segment_for(&mut self, batch: &Batch, dir: &Path, segment_bytes: u64) -> Arc<Segment> {
        let index = batch.header.index;
        let too_long =
            self.planned_bytes + HEADER_BYTES as u64 + batch.body.len() as u64 > segment_bytes;

        // Timestamps must not decrease within a segment, because searches by time rely on their order.
        let time_regresses = batch.header.kind == BatchKind::Records
            && batch.header.first_time_us < self.last_time_us;
        let must_roll = self.planned_bytes > 0 && (too_long || time_regresses);
        match self.segments.back() {
            Some(open) if !must_roll => {
                if self.planned_bytes == 0 {
                    open.set_first_index(index);
                }
                open.clone()
            }
            before => {
                let name =
                    SegmentName::after(before.map(|before| before.name), self.end_offset, index);
                self.push_segment(dir, name, index)
            }
        }
    }
}
