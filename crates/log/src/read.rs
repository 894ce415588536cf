//! Reads batches: the newest ones from the tail cache, all others from the segment files.
//!
//! A read looks up the position of its first batch while it holds the lock of the log's state, and then releases the
//! lock. Then it reads the file from the start of the index block that holds the batch, with `pread`. The checksum of
//! every batch that is read from a file is verified. The result may be shorter than requested. It is never empty if
//! there is something to read, and it never continues past corruption: the next read reports the corruption.
//!
//! A truncation may remove the data that is being read. A reader that finds invalid data therefore checks whether the
//! log was truncated in the meantime. If so, the read starts again. If not, the data is corrupt.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::{Offset, RaftIndex};

use crate::corruption::CorruptRange;
use crate::disk::DiskFile;
use crate::error::ReadError;
use crate::format::{Batch, BatchKind, BatchStart};
use crate::index::{IndexBlock, SegmentIndex, SegmentSummary};
use crate::open_report::Corruption;
use crate::scan::{BatchCursor, READ_CHUNK_BYTES, ScanStep};
use crate::segment::{IndexState, Segment, index_path};
use crate::state::{LogState, SharedLog};

/// The minimum number of bytes that are read from a segment at once: about the distance between two positions in the
/// segment's index.
const READ_CHUNK_BYTES_MIN: usize = 16 << 10;

/// The limit of a read applies to the stored bytes, because some readers pass them on as they are. Decompressed, the
/// batches of one read have at most this many times the limit, unless there is only one.
const EXPANSION_MAX: usize = 8;

/// Where a read begins.
#[derive(Clone, Copy)]
enum ReadStart {
    Index(RaftIndex),
    Offset(Offset),
}

/// The limits of a read: where it stops, and whether it skips entries that hold no records.
#[derive(Clone, Copy)]
struct ReadLimit {
    to_index: RaftIndex,
    to_offset: Offset,
    bytes_max: usize,
    records_only: bool,
}

/// Where the first batch of a read request is located.
enum BatchLocation {
    End,
    Tail,
    Segment(SegmentView),
    /// The segment that should hold the first batch is missing.
    Missing(Corruption),
}

/// A segment to read, as it was when the log's state was locked.
struct SegmentView {
    segment: Arc<Segment>,
    summary: SegmentSummary,
    is_sealed: bool,
    /// The Raft index and the offset at which the log continues after the segment.
    next_start: BatchStart,
    truncations: u64,
}

/// The batches that a read has found so far and will return.
struct ReadBatches {
    batches: Vec<Batch>,
    bytes: usize,
    limit: ReadLimit,
}

impl ReadBatches {
    const fn new(limit: ReadLimit) -> Self {
        Self {
            batches: Vec::new(),
            bytes: 0,
            limit,
        }
    }

    /// Returns whether the next batch would exceed the size limit of the result. This is checked before the
    /// batch is read, so that no time is spent on reading a batch that is not returned. If the length of the
    /// batch's body is unknown, the function returns true when the result is more than half full.
    fn is_full_for(&self, body_len: Option<usize>) -> bool {
        if self.batches.is_empty() {
            return false;
        }
        match body_len {
            Some(len) => self.bytes + len > self.limit.bytes_max,
            None => self.bytes > self.limit.bytes_max / 2,
        }
    }

    /// Adds a batch to the result of the read. Returns `false`, without adding the batch, if the result is
    /// already complete.
    fn try_push(&mut self, batch: &Batch) -> bool {
        let header = &batch.header;
        if header.index >= self.limit.to_index || header.end_offset() > self.limit.to_offset {
            return false;
        }
        if self.limit.records_only && header.kind != BatchKind::Records {
            return true;
        }

        let size = batch.uncompressed_len() / EXPANSION_MAX;
        let bytes = self.bytes + size.max(batch.body.len());
        if !self.batches.is_empty() && bytes > self.limit.bytes_max {
            return false;
        }
        self.bytes = bytes;
        self.batches.push(batch.clone());
        true
    }
}

/// How the reading of a segment ended.
enum SegmentReadOutcome {
    /// The read is finished: it has collected enough batches, or there are no more.
    Done,
    /// The end of the segment was reached. The value is the index of the next entry.
    Continue(RaftIndex),
    Corrupt(Corruption),
    /// The segment was truncated while it was read, so the read must start again.
    Retry,
}

impl SharedLog {
    pub(crate) fn read_indexes(
        &self,
        from: RaftIndex,
        to: RaftIndex,
        bytes_max: usize,
    ) -> Result<Vec<Batch>, ReadError> {
        if from >= to {
            return Ok(Vec::new());
        }

        let from = {
            let state = self.state.read();
            let first = state.first_index();
            let is_purged = state.purged.is_some() || state.start_offset() > Offset(0);
            if from < first && is_purged {
                return Err(ReadError::Purged {
                    requested: from.0,
                    first: state.start_offset(),
                });
            }
            let end = state.next_index();
            if from > end {
                return Err(ReadError::BeyondEnd {
                    requested: from.0,
                    end: state.end_offset,
                });
            }
            // The first entry of a log need not be entry 0, even if no entry was ever removed.
            from.max(first)
        };

        let limit = ReadLimit {
            to_index: to,
            to_offset: Offset::MAX,
            bytes_max,
            records_only: false,
        };
        self.read(ReadStart::Index(from), limit)
    }

    pub(crate) fn read_offsets(
        &self,
        from: Offset,
        to: Offset,
        bytes_max: usize,
    ) -> Result<Vec<Batch>, ReadError> {
        if from >= to {
            return Ok(Vec::new());
        }

        {
            let state = self.state.read();
            if from < state.first_readable() {
                return Err(ReadError::Purged {
                    requested: from.0,
                    first: state.first_readable(),
                });
            }
            if from > state.end_offset {
                return Err(ReadError::BeyondEnd {
                    requested: from.0,
                    end: state.end_offset,
                });
            }
        }

        let limit = ReadLimit {
            to_index: RaftIndex::MAX,
            to_offset: to,
            bytes_max,
            records_only: true,
        };
        self.read(ReadStart::Offset(from), limit)
    }

    fn read(&self, start: ReadStart, limit: ReadLimit) -> Result<Vec<Batch>, ReadError> {
        let mut result = ReadBatches::new(limit);
        let mut seek = start;
        let mut from_disk = false;
        loop {
            let outcome = match self.locate(seek, &mut result) {
                BatchLocation::End | BatchLocation::Tail => SegmentReadOutcome::Done,
                BatchLocation::Missing(corruption) => SegmentReadOutcome::Corrupt(corruption),
                BatchLocation::Segment(view) => {
                    from_disk = true;
                    let path = view.segment.path.clone();
                    SegmentReader { shared: self, view }
                        .run(seek, &mut result)
                        .map_err(|source| ReadError::Io { path, source })?
                }
            };

            match outcome {
                SegmentReadOutcome::Done => {
                    if from_disk && matches!(start, ReadStart::Index(_)) {
                        self.cache_offsets(&result.batches);
                    }
                    return Ok(result.batches);
                }
                SegmentReadOutcome::Continue(index) => seek = ReadStart::Index(index),
                SegmentReadOutcome::Retry => {
                    result = ReadBatches::new(limit);
                    seek = start;
                }
                SegmentReadOutcome::Corrupt(corruption) if result.batches.is_empty() => {
                    return Err(ReadError::Corrupt {
                        from: corruption.from,
                        resume: corruption.resume,
                        resume_index: corruption.resume_index,
                        file: corruption.file,
                    });
                }
                SegmentReadOutcome::Corrupt(_) => return Ok(result.batches),
            }
        }
    }

    /// Caches the offsets of the entries that were read, because callers usually request these offsets right
    /// after the read.
    fn cache_offsets(&self, batches: &[Batch]) {
        let pairs = batches
            .iter()
            .map(|batch| (batch.header.index, batch.header.base_offset));
        self.indexes.set_last_read(pairs.collect());
    }

    /// Finds where the read begins. Batches in the tail cache are added to the result immediately.
    fn locate(&self, seek: ReadStart, result: &mut ReadBatches) -> BatchLocation {
        let state = self.state.read();
        if let ReadStart::Index(index) = seek
            && let Some(tail) = state.tail.since_index(index)
        {
            push_all(tail, result);
            return BatchLocation::Tail;
        }
        if let ReadStart::Offset(offset) = seek
            && let Some(tail) = state.tail.since_offset(offset)
        {
            push_all(tail, result);
            return BatchLocation::Tail;
        }

        let is_past_end = match seek {
            ReadStart::Index(index) => state.last.is_none_or(|(_, last_index)| index > last_index),
            ReadStart::Offset(offset) => offset >= state.end_offset,
        };
        if is_past_end {
            return BatchLocation::End;
        }

        let next_segment = state.segments.partition_point(|segment| match seek {
            ReadStart::Index(index) => segment.first_index() <= index,
            ReadStart::Offset(offset) => segment.base_offset <= offset,
        });
        let after = segment_start(&state, next_segment);
        let Some(segment) = next_segment
            .checked_sub(1)
            .and_then(|position| state.segments.get(position))
        else {
            let missing = Corruption::missing(&self.dir, state.log_start(), after);
            return BatchLocation::Missing(missing);
        };

        let (summary, is_sealed) = match &*segment.index_state.read() {
            IndexState::Open(index) => (*index.summary(), false),
            IndexState::Sealed(summary) => (*summary, true),
        };
        BatchLocation::Segment(SegmentView {
            segment: segment.clone(),
            summary,
            is_sealed,
            next_start: after,
            truncations: state.truncations,
        })
    }

    /// Returns the first batch for which `predicate` returns `true`, searching from the start of a block to the end of
    /// its segment.
    pub(crate) fn first_in_block(
        &self,
        segment: &Segment,
        block: IndexBlock,
        predicate: impl Fn(&Batch) -> bool,
    ) -> io::Result<Option<Batch>> {
        let end = segment.summary().size;
        let Some(file) = segment.file() else {
            return Ok(None);
        };

        let start = Some(BatchStart {
            index: block.index,
            offset: block.base_offset,
        });
        let mut cursor =
            BatchCursor::new(&**file, block.position, end, start, READ_CHUNK_BYTES_MIN);
        while let ScanStep::Batch(_, batch) = cursor.read_next()? {
            if predicate(&batch) {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    /// Returns the index block at which to start reading a segment in order to find an entry or an offset.
    fn find_block(&self, segment: &Segment, seek: ReadStart) -> io::Result<Option<IndexBlock>> {
        let lookup = |index: &SegmentIndex| match seek {
            ReadStart::Index(entry) => index.block_of_index(entry),
            ReadStart::Offset(offset) => index.block_of_offset(offset),
        };
        if let IndexState::Open(index) = &*segment.index_state.read() {
            return Ok(lookup(index));
        }
        if let (ReadStart::Offset(offset), Some(sparse)) =
            (seek, self.indexes.sparse_index_only(segment))
        {
            return Ok(sparse.block_of_offset(offset));
        }
        Ok(lookup(&*self.indexes.get(&*self.disk, segment)?))
    }
}

fn push_all<'a>(tail: impl Iterator<Item = &'a Batch>, result: &mut ReadBatches) {
    for batch in tail {
        if !result.try_push(batch) {
            break;
        }
    }
}

/// Returns the first Raft index and the first offset of `state.segments[position]`. If there is no such segment,
/// returns the index and the offset that follow the end of the log.
fn segment_start(state: &LogState, position: usize) -> BatchStart {
    match state.segments.get(position) {
        Some(segment) => BatchStart {
            index: segment.first_index(),
            offset: segment.base_offset,
        },
        None => BatchStart {
            index: state.next_index(),
            offset: state.end_offset,
        },
    }
}

/// If entries are missing between the start of the log and its first segment, returns their range.
pub(crate) fn missing_start(dir: &Path, state: &LogState) -> Option<Corruption> {
    let mut start = state.log_start();
    let first = segment_start(state, 0);
    if state.purged.is_none() {
        start.offset = Offset(0);
    }
    (first.offset > start.offset || first.index > start.index)
        .then(|| Corruption::missing(dir, start, first))
}

/// Reads the batches of one segment, one after another.
struct SegmentReader<'a> {
    shared: &'a SharedLog,
    view: SegmentView,
}

impl SegmentReader<'_> {
    fn run(&self, seek: ReadStart, result: &mut ReadBatches) -> io::Result<SegmentReadOutcome> {
        let SegmentView {
            segment,
            summary,
            is_sealed,
            next_start,
            ..
        } = &self.view;
        let Some(file) = segment.file() else {
            // The segment has no file yet, so its batches existed only in memory. The read did not find them in memory,
            // so a truncation must have removed them during this read.
            return Ok(if self.is_stale() {
                SegmentReadOutcome::Retry
            } else {
                SegmentReadOutcome::Done
            });
        };

        let (position, start) = match self.shared.find_block(segment, seek) {
            Ok(Some(block)) => (
                block.position,
                BatchStart {
                    index: block.index,
                    offset: block.base_offset,
                },
            ),
            // The index cannot be read, so the segment is read from its start.
            Ok(None) | Err(_) => (0, summary.start()),
        };

        let chunk = result
            .limit
            .bytes_max
            .clamp(READ_CHUNK_BYTES_MIN, READ_CHUNK_BYTES);
        let mut cursor = BatchCursor::new(&**file, position, summary.size, Some(start), chunk);
        loop {
            if result.is_full_for(cursor.peek_body_len()) {
                return Ok(SegmentReadOutcome::Done);
            }

            let is_end = match cursor.read_next()? {
                ScanStep::Batch(_, batch) => {
                    let is_before = match seek {
                        ReadStart::Index(index) => batch.header.index < index,
                        ReadStart::Offset(offset) => batch.header.end_offset() <= offset,
                    };
                    if !is_before && !result.try_push(&batch) {
                        return Ok(SegmentReadOutcome::Done);
                    }
                    continue;
                }
                ScanStep::End => true,
                ScanStep::Invalid => false,
            };
            let next = cursor.next().unwrap_or(start);

            if self.is_stale() {
                return Ok(SegmentReadOutcome::Retry);
            }

            // If the segment was not sealed, batches may have been added to it since the read began. The caller finds
            // them when it continues at `next.index`.
            if is_end && (!is_sealed || *next_start == next) {
                return Ok(SegmentReadOutcome::Continue(next.index));
            }

            let corruption = self.corruption_at(&**file, cursor.position(), summary.size, next)?;
            let is_target_after = match seek {
                ReadStart::Index(index) => index >= corruption.resume_index,
                ReadStart::Offset(offset) => offset >= corruption.resume,
            };
            if !is_target_after {
                return Ok(SegmentReadOutcome::Corrupt(corruption));
            }
            let resume = corruption.resume_start();
            if resume == *next_start || corruption.position + corruption.bytes >= summary.size {
                return Ok(SegmentReadOutcome::Continue(resume.index));
            }
            cursor.skip(&corruption);
        }
    }

    fn is_stale(&self) -> bool {
        self.shared.state.read().truncations != self.view.truncations
    }

    /// Returns the corruption at a position. Corruption that is not known yet is examined and recorded.
    fn corruption_at(
        &self,
        file: &dyn DiskFile,
        position: u64,
        end: u64,
        from: BatchStart,
    ) -> io::Result<Corruption> {
        let segment = &self.view.segment;
        if let Some(known) = segment.corruption_at(position) {
            return Ok(known);
        }

        let range = CorruptRange {
            disk: &*self.shared.disk,
            segment: &segment.path,
            file,
            position,
            end,
            from,
            segment_end: self.view.next_start,
        };
        let corruption = range.examine()?;
        segment.corruptions.lock().push(corruption.clone());
        self.shared.found_corruption.store(true, Ordering::Relaxed);
        if self.view.is_sealed {
            // The index file does not list this corruption, so the corruption would be overlooked when the log
            // is next opened. The file is therefore removed. If the removal fails, the next reader finds the corruption
            // again.
            let _ = self.shared.disk.remove(&index_path(&segment.path));
        }
        Ok(corruption)
    }
}

impl LogState {
    /// Returns the first entry index and the first offset of the log, even if that entry is missing.
    fn log_start(&self) -> BatchStart {
        BatchStart {
            index: self.first_index(),
            offset: self.start_offset(),
        }
    }
}
