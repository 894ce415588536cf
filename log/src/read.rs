//! Reads batches: the newest ones from memory (the tail), all others from the segment files.
//!
//! A read looks up the position of its first batch while it holds the lock of the log's state, and then releases the
//! lock. Then it reads the file from the start of the index block that holds the batch, with positioned reads. The
//! checksum of every batch that is read from a file is verified. The result may be shorter than requested. It is never
//! empty if there is something to read, and it never continues past damage: the next read reports the damage.
//!
//! A truncation may remove the data that is being read. A reader that finds invalid data therefore checks whether the
//! log was truncated in the meantime. If so, the read starts again. If not, the data is damaged.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::{Offset, RaftIndex};

use crate::damage::Broken;
use crate::disk::DiskFile;
use crate::errors::ReadError;
use crate::format::{Batch, BatchKind};
use crate::index::{Block, SegmentIndex, Summary};
use crate::report::Damage;
use crate::scan::{Cursor, Next, READ_CHUNK_BYTES, Step};
use crate::segment::{Inside, Segment, sidecar_path};
use crate::state::{LogState, Shared};

/// The minimum number of bytes that are read from a segment at once: about the distance between two positions in the
/// segment's index.
const READ_CHUNK_BYTES_MIN: usize = 16 << 10;

/// Where a read begins.
#[derive(Clone, Copy)]
pub(crate) enum Seek {
    Index(RaftIndex),
    Offset(Offset),
}

/// The limits of a read: where it stops, and whether it skips entries that hold no records.
#[derive(Clone, Copy)]
pub(crate) struct Limit {
    pub to_index: RaftIndex,
    pub to_offset: Offset,
    pub bytes_max: usize,
    pub records_only: bool,
}

/// Where the first batch of a read request is located.
enum Source {
    End,
    Tail,
    Segment(SegmentView),
    /// The segment that should hold the first batch is missing.
    Missing(Damage),
}

/// A segment to read, as it was when the log's state was locked.
struct SegmentView {
    segment: Arc<Segment>,
    summary: Summary,
    is_sealed: bool,
    /// The Raft index and the offset at which the log continues after the segment.
    behind: Next,
    truncations: u64,
}

/// The batches that a read has found so far and will return.
struct Batches {
    batches: Vec<Batch>,
    bytes: usize,
    limit: Limit,
}

impl Batches {
    /// Returns whether the next batch would exceed the size limit of the result. This is checked before the
    /// batch is read, so that no time is spent on reading a batch that is not returned. If the length of the
    /// batch's body is unknown, the function returns true when the result is more than half full.
    fn is_full_for(&self, body_len: Option<usize>) -> bool {
        let (bytes, bytes_max) = (self.bytes, self.limit.bytes_max);
        !self.batches.is_empty()
            && body_len.map_or(bytes > bytes_max / 2, |len| bytes + len > bytes_max)
    }

    /// Adds a batch to the result of the read. Returns `false`, without adding the batch, if the result is
    /// already complete.
    fn take(&mut self, batch: &Batch) -> bool {
        let header = &batch.header;
        if header.index >= self.limit.to_index || header.end_offset() > self.limit.to_offset {
            return false;
        }
        if self.limit.records_only && header.kind != BatchKind::Records {
            return true;
        }
        let bytes = self.bytes + batch.body.len();
        if !self.batches.is_empty() && bytes > self.limit.bytes_max {
            return false;
        }
        self.bytes = bytes;
        self.batches.push(batch.clone());
        true
    }
}

/// How the reading of a segment ended.
enum Walked {
    /// The read is finished: it has collected enough batches, or there are no more.
    Enough,
    /// The end of the segment was reached. The value is the index of the next entry.
    On(RaftIndex),
    Damaged(Damage),
    /// The segment was truncated while it was read, so the read must start again.
    Again,
}

impl Shared {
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
            let is_gone = state.purged.is_some() || state.start_offset() > Offset(0);
            if from < first && is_gone {
                return Err(ReadError::Purged { asked: from.0, first: state.start_offset() });
            }
            let end = state.last.map_or(first, |last| last.1.next());
            if from > end {
                return Err(ReadError::BeyondEnd { asked: from.0, end: state.end_offset });
            }
            // The first entry of a log need not be entry 0, even if no entry was ever removed.
            from.max(first)
        };
        let limit =
            Limit { to_index: to, to_offset: Offset(u64::MAX), bytes_max, records_only: false };
        self.read(Seek::Index(from), limit)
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
                return Err(ReadError::Purged { asked: from.0, first: state.first_readable() });
            }
            if from > state.end_offset {
                return Err(ReadError::BeyondEnd { asked: from.0, end: state.end_offset });
            }
        }
        let limit =
            Limit { to_index: RaftIndex(u64::MAX), to_offset: to, bytes_max, records_only: true };
        self.read(Seek::Offset(from), limit)
    }

    fn read(&self, start: Seek, limit: Limit) -> Result<Vec<Batch>, ReadError> {
        let new = || Batches { batches: Vec::new(), bytes: 0, limit };
        let (mut answer, mut seek, mut from_disk) = (new(), start, false);
        loop {
            let walked = match self.find(seek, &mut answer) {
                Source::End | Source::Tail => Walked::Enough,
                Source::Missing(damage) => Walked::Damaged(damage),
                Source::Segment(place) => {
                    from_disk = true;
                    let path = place.segment.path.clone();
                    Walk { shared: self, place }
                        .run(seek, &mut answer)
                        .map_err(|source| ReadError::Io { path, source })?
                }
            };
            match walked {
                Walked::Enough => {
                    if from_disk && matches!(start, Seek::Index(_)) {
                        self.remember(&answer.batches);
                    }
                    return Ok(answer.batches);
                }
                Walked::On(index) => seek = Seek::Index(index),
                Walked::Again => (answer, seek) = (new(), start),
                Walked::Damaged(damage) if answer.batches.is_empty() => {
                    return Err(ReadError::Damaged {
                        from: damage.from,
                        resume: damage.resume,
                        resume_index: damage.resume_index,
                        file: damage.file,
                    });
                }
                Walked::Damaged(_) => return Ok(answer.batches),
            }
        }
    }

    /// Caches the offsets of the entries that were read, because callers usually ask for these offsets right
    /// after the read.
    fn remember(&self, batches: &[Batch]) {
        let pairs = batches.iter().map(|batch| (batch.header.index, batch.header.base_offset));
        *self.last_read.lock() = pairs.collect();
    }

    /// Finds where the read begins. Batches that are still in memory (the tail) are added to the answer at once.
    fn find(&self, seek: Seek, answer: &mut Batches) -> Source {
        let state = self.state.read();
        let in_tail = match seek {
            Seek::Index(index) => state.tail.since_index(index).map(|tail| take_all(tail, answer)),
            Seek::Offset(offset) => {
                state.tail.since_offset(offset).map(|tail| take_all(tail, answer))
            }
        };
        if in_tail.is_some() {
            return Source::Tail;
        }
        let ended = match seek {
            Seek::Index(index) => state.last.is_none_or(|last| index > last.1),
            Seek::Offset(offset) => offset >= state.end_offset,
        };
        if ended {
            return Source::End;
        }
        let behind = state.segments.partition_point(|segment| match seek {
            Seek::Index(index) => segment.first_index() <= index,
            Seek::Offset(offset) => segment.base_offset <= offset,
        });
        let after = next_of(&state, behind);
        let Some(segment) = behind.checked_sub(1).and_then(|place| state.segments.get(place))
        else {
            return Source::Missing(missing(&self.dir, state.first_next(), after));
        };
        let (summary, is_sealed) = match &*segment.inside.read() {
            Inside::Open(index) => (*index.summary(), false),
            Inside::Sealed(summary) => (*summary, true),
        };
        Source::Segment(SegmentView {
            segment: segment.clone(),
            summary,
            is_sealed,
            behind: after,
            truncations: state.truncations,
        })
    }

    /// Returns the first batch for which `wanted` returns `true`, searching from the start of a block to the end of its
    /// segment.
    pub(crate) fn first_in_block(
        &self,
        segment: &Segment,
        block: Block,
        wanted: impl Fn(&Batch) -> bool,
    ) -> io::Result<Option<Batch>> {
        let summary = segment.summary();
        let Some(file) = segment.file() else { return Ok(None) };
        let start = Next { index: block.index, offset: block.base_offset };
        let mut cursor =
            Cursor::new(&**file, block.position, summary.size, Some(start), READ_CHUNK_BYTES_MIN);
        while let Step::Batch(_, batch) = cursor.step()? {
            if wanted(&batch) {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    /// Returns the index block at which to start reading a segment in order to find an entry or an offset.
    pub(crate) fn block(&self, segment: &Segment, seek: Seek) -> io::Result<Option<Block>> {
        let look = |index: &SegmentIndex| match seek {
            Seek::Index(at) => index.block_of_index(at),
            Seek::Offset(at) => index.block_of_offset(at),
        };
        if let Inside::Open(index) = &*segment.inside.read() {
            return Ok(look(index));
        }
        if let (Seek::Offset(at), Some(outline)) = (seek, self.indexes.only_outline(segment)) {
            return Ok(outline.block_of_offset(at));
        }
        Ok(look(&*self.indexes.get(&*self.disk, segment)?))
    }
}

fn take_all<'a>(tail: impl Iterator<Item = &'a Batch>, answer: &mut Batches) {
    for batch in tail {
        if !answer.take(batch) {
            break;
        }
    }
}

/// Returns the first Raft index and the first offset of `state.segments[place]`. If there is no such segment, returns
/// the index and the offset that follow the end of the log.
fn next_of(state: &LogState, place: usize) -> Next {
    match state.segments.get(place) {
        Some(segment) => Next { index: segment.first_index(), offset: segment.base_offset },
        None => Next {
            index: state.last.map_or(state.first_index(), |last| last.1.next()),
            offset: state.end_offset,
        },
    }
}

/// If entries are missing between the start of the log and its first segment, returns their range.
pub(crate) fn missing_start(dir: &Path, state: &LogState) -> Option<Damage> {
    let (mut start, first) = (state.first_next(), next_of(state, 0));
    if state.purged.is_none() {
        start.offset = Offset(0);
    }
    (first.offset > start.offset || first.index > start.index).then(|| missing(dir, start, first))
}

/// Describes a range of the log whose segment files are missing.
fn missing(dir: &Path, from: Next, resume: Next) -> Damage {
    Damage {
        segment: dir.to_owned(),
        position: 0,
        bytes: 0,
        from: from.offset,
        resume: resume.offset,
        from_index: from.index,
        resume_index: resume.index,
        file: dir.to_owned(),
    }
}

/// Reads the batches of one segment, one after another.
struct Walk<'a> {
    shared: &'a Shared,
    place: SegmentView,
}

impl Walk<'_> {
    fn run(&self, seek: Seek, answer: &mut Batches) -> io::Result<Walked> {
        let SegmentView { segment, summary, is_sealed, behind, .. } = &self.place;
        let Some(file) = segment.file() else {
            // The segment has no file yet, so its batches existed only in memory. The read did not find them in memory,
            // so a truncation must have removed them during this read.
            return Ok(if self.is_stale() { Walked::Again } else { Walked::Enough });
        };
        let (position, next) = match self.shared.block(segment, seek) {
            Ok(Some(block)) => {
                (block.position, Next { index: block.index, offset: block.base_offset })
            }
            // The index cannot be read, so the segment is read from its start.
            Ok(None) | Err(_) => {
                (0, Next { index: summary.first_index, offset: summary.base_offset })
            }
        };
        let chunk = answer.limit.bytes_max.clamp(READ_CHUNK_BYTES_MIN, READ_CHUNK_BYTES);
        let mut cursor = Cursor::new(&**file, position, summary.size, Some(next), chunk);
        loop {
            if answer.is_full_for(cursor.body_len_ahead()) {
                return Ok(Walked::Enough);
            }
            let (is_end, next) = match cursor.step()? {
                Step::Batch(_, batch) => {
                    let is_before = match seek {
                        Seek::Index(index) => batch.header.index < index,
                        Seek::Offset(offset) => batch.header.end_offset() <= offset,
                    };
                    if !is_before && !answer.take(&batch) {
                        return Ok(Walked::Enough);
                    }
                    continue;
                }
                Step::End => (true, cursor.next().unwrap_or(next)),
                Step::Broken => (false, cursor.next().unwrap_or(next)),
            };
            if self.is_stale() {
                return Ok(Walked::Again);
            }
            // If the segment was not sealed, batches may have been added to it since the read began. The caller finds
            // them when it continues at `next.index`.
            if is_end && (!is_sealed || *behind == next) {
                return Ok(Walked::On(next.index));
            }
            let damage = self.damage(&**file, cursor.position(), summary.size, next)?;
            let sought_behind = match seek {
                Seek::Index(index) => index >= damage.resume_index,
                Seek::Offset(offset) => offset >= damage.resume,
            };
            if !sought_behind {
                return Ok(Walked::Damaged(damage));
            }
            let resume = Next { index: damage.resume_index, offset: damage.resume };
            if resume == *behind || damage.position + damage.bytes >= summary.size {
                return Ok(Walked::On(resume.index));
            }
            cursor.jump(damage.position + damage.bytes, resume);
        }
    }

    fn is_stale(&self) -> bool {
        self.shared.state.read().truncations != self.place.truncations
    }

    /// Returns the damage at a position. Damage that is not known yet is examined and remembered.
    fn damage(
        &self,
        file: &dyn DiskFile,
        position: u64,
        end: u64,
        from: Next,
    ) -> io::Result<Damage> {
        let segment = &self.place.segment;
        if let Some(known) = segment.damage_at(position) {
            return Ok(known);
        }
        let broken = Broken {
            disk: &*self.shared.disk,
            segment: &segment.path,
            file,
            position,
            end,
            from,
            behind: self.place.behind,
        };
        let damage = broken.examine()?;
        segment.damages.lock().push(damage.clone());
        self.shared.found_damage.store(true, Ordering::Relaxed);
        if self.place.is_sealed {
            // The index file (the sidecar) does not list this damage, so the damage would be overlooked when the log
            // is next opened. The file is therefore removed. If the removal fails, the next reader finds the damage
            // again.
            let _ = self.shared.disk.remove(&sidecar_path(&segment.path));
        }
        Ok(damage)
    }
}

impl LogState {
    /// Returns the first entry index and the first offset of the log, even if that entry is missing.
    fn first_next(&self) -> Next {
        Next { index: self.first_index(), offset: self.start_offset() }
    }
}
