//! Restores entries that a log has lost, from a copy on another broker.
//!
//! Opening a log never repairs it: the log skips what cannot be read and reports it. A broker without peers can do no
//! more than that. A broker with peers asks a peer for the entries of each hole and calls [`mend`] on the closed log. A
//! hole is a range of missing entries. When the log is next opened, no entries are missing.
//!
//! How it works: the log is recovered as when it is opened, but without trusting any index file (sidecar), so that
//! every hole is found. The given entries must fill holes exactly and match the entries before and after them (see
//! [`fit`]). Then each segment with a hole is written to a new file next to it, with the entries where the hole was.
//! A hole between two segments is filled at the end of the first one. A hole before all segments gets a segment of
//! its own.
//!
//! ```text
//! check the entries ─▶ write and sync the new files ─▶ remove segments of replaced entries (see below)
//!     ─▶ remove index files that no longer match ─▶ rename the new files ─▶ sync the folder
//! ```
//!
//! The log is not changed before all new files are written and synced. After a crash, each hole is either unchanged or
//! completely filled, because a segment changes only by the rename. The index files are removed before the rename, so
//! that an old index is never used with a new segment file. The files in which damaged bytes were saved are kept as
//! evidence.
//!
//! **Replaced entries**: this log may hold entries that were never committed, and that a later leader replaced while
//! this broker was away. If such entries are before or after a hole, they and everything after them are removed. Raft
//! would do the same when that leader sends its own entries. The log then ends with the given entries. If a crash
//! interrupts the removal, more entries are missing at the log's end. They are then restored like any other entries
//! that are lost at the end (see below).
//!
//! **The end of the log** may be a hole too: entries that this log acknowledged, but that are no longer in its files
//! ([`OpenReport::lost_end`](crate::OpenReport::lost_end)). A leader of a later term may have replaced them since. So
//! any entries can fill a hole at the end, if the last one is at least as up to date as the last acknowledged entry.
//! As in Raft, the terms are compared first, and then the indexes. After that, this broker may vote again.
//!
//! **Damaged bytes between two consecutive entries** are a hole without missing entries. They are removed even if no
//! entries are given.
//!
//! This module does not fetch the entries, or fill a part of a hole. If the other copies have purged the entries of a
//! hole, [`begin_after`] purges them here too.

mod fit;
mod holes;
mod patch;
mod start;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex, Term};

use crate::disk::Disk;
use crate::errors::OpenError;
use crate::format::Batch;
use crate::marks::Point;
use crate::recovery::{Recovered, recover_unbelieving, remove_segment};
use crate::report::{Damage, LostEnd};
use crate::segment::{Segment, SegmentName, sidecar_path};
use fit::{Fit, fit, nothing_in};
use holes::{Hole, first_index, holes_of};
use patch::{Insert, Written};
pub use start::begin_after;

/// The result of [`mend`]: the damage that was repaired, and the damage that remains because no entries were
/// given for it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MendReport {
    /// The damaged ranges that the repair eliminated. Each was either filled with entries, or removed when the log was
    /// truncated (see [`replaced`](Self::replaced)).
    pub mended: Vec<Damage>,
    /// The index from which the repair truncated the log, if it did. The entry at this index was readable, but it was
    /// never committed and a later leader has replaced it.
    pub replaced: Option<RaftIndex>,
    /// The damaged or missing ranges that remain. If no entries were supplied for the repair, the list contains every
    /// range that the log lacks.
    pub left: Vec<Damage>,
    /// The index at which the log begins, even if that entry is missing.
    pub first: RaftIndex,
    /// The acknowledged entries that are still missing at the end of the log.
    pub lost_end: Option<LostEnd>,
}

/// The reason why a log could not be repaired. Nothing was changed, unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum MendError {
    /// The log could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A file system operation failed. The next try undoes or completes a change that is half done.
    #[error("cannot {what} {}: check that the disk works and has free space, then try again", path.display())]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The file or folder of the operation.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The caller supplied entries for a repair, but these entries are not missing from the log.
    #[error("no hole begins at or after entry {0}: ask the log which entries are missing")]
    NoHole(RaftIndex),
    /// Another replica supplied entries for the repair, and the first one differs from this log's entry at that index.
    /// Earlier entries are needed to find where the two logs diverge.
    #[error("entry {0} differs from the entry in the log: give the entries before it too")]
    Differs(RaftIndex),
    /// The given entries leave a part of a hole open, or extend past its end.
    #[error(
        "entries up to {upto} with offsets up to {end} do not fill the hole, which ends \
             before entry {resume_index} with offset {resume}"
    )]
    DoesNotFill {
        /// The last of the entries that were given for the repair.
        upto: RaftIndex,
        /// The offset after the last entry that was supplied for the repair.
        end: Offset,
        /// The first entry after the hole (the range of missing entries).
        resume_index: RaftIndex,
        /// The first offset after the hole.
        resume: Offset,
    },
    /// Too few entries were given for the repair: the log would still end before its last acknowledged entry.
    #[error("entries up to {upto} of term {term} end before the last acknowledged entry, \
             {} of term {}: fetch more entries from the leader", lost.upto_index, lost.term)]
    FallsShort {
        /// The last of the entries that were given for the repair.
        upto: RaftIndex,
        /// The term of the last entry that was given.
        term: Term,
        /// The acknowledged entries that are missing at the end of the log.
        lost: LostEnd,
    },
    /// An entry does not match the one before or after it, or is not a valid entry.
    #[error("entry {index} does not fit: {why}")]
    DoesNotFit {
        /// The index of the entry.
        index: RaftIndex,
        /// Why the entry does not fit.
        why: String,
    },
}

/// Fills holes (ranges of missing entries) of a closed log with committed entries from another broker's copy.
///
/// Each element of `runs` is a list of consecutive entries that fills one hole. To let the two copies be compared, the
/// list must also contain the entries next to the hole. The entry before the hole is required, unless there is none or
/// its index is below `committed`. Further entries may precede it. The entry after the hole is required only if it is
/// committed.
///
/// The lists are used in order. The repair stops at a list that does not fill its hole or does not match the entries
/// around it. If this happens at the first list, the call fails. No entry before `committed` is ever removed. If `runs`
/// is empty, the whole log is still read and its holes are reported.
///
/// # Errors
/// When the log is open, cannot be read or written, or when the entries do not fit.
pub fn mend(
    disk: &dyn Disk,
    dir: &Path,
    runs: &[Vec<Batch>],
    committed: RaftIndex,
) -> Result<MendReport, MendError> {
    let mut found = recover_unbelieving(disk, dir)?;
    let holes = holes_of(&found);
    let mut fits: Vec<Fit<'_>> = Vec::new();
    for run in runs {
        let Some(first) = run.first().map(|batch| batch.header.index) else { continue };
        let mut behind = holes.iter().filter(|hole| !hole.lacks_nothing());
        let hole = behind.find(|hole| hole.damage.from_index >= first);
        match hole.ok_or(MendError::NoHole(first)).and_then(|h| fit(&found, h, run, committed)) {
            Ok(more) => fits.extend(more),
            Err(error) if fits.is_empty() => return Err(error),
            // The entries in `run` do not fit into their `hole` (a range of entries that the log has lost). The earlier
            // runs, collected in `fits`, can still be inserted.
            Err(_) => break,
        }
    }
    fits.extend(holes.iter().filter(|hole| hole.lacks_nothing()).map(nothing_in));
    fits.sort_by_key(|fit| fit.damage.from_index);
    if let Some(end) = fits.iter().position(|fit| fit.ends) {
        fits.truncate(end + 1);
    }
    let work = Mending { disk, dir, found: &found };
    if !fits.is_empty() {
        work.put(&fits)?;
    }
    let end = fits.last().filter(|fit| fit.ends);
    let is_gone = |hole: &Hole| {
        end.is_some_and(|end| hole.damage.from_index >= end.damage.from_index)
            || fits.iter().any(|fit| hole.parts.contains(&fit.damage))
    };
    let of = |gone: bool| holes.iter().filter(move |hole| is_gone(hole) == gone);
    let report = MendReport {
        mended: of(true).map(|hole| hole.damage.clone()).collect(),
        replaced: end.and_then(|end| end.replaces),
        left: of(false).map(|hole| hole.damage.clone()).collect(),
        first: first_index(&found),
        lost_end: of(false).find_map(|hole| hole.lost),
    };
    if let Some(last) = end.and_then(|end| end.run.last()).map(|batch| batch.header) {
        let point = Point { term: last.term, index: last.index, end_offset: last.end_offset() };
        note_end(dir, &mut found, point)?;
    }
    Ok(report)
}

/// Records in the file `committed` that `end` is the last acknowledged entry. The next open compares the log's last
/// entry with this value, to detect whether entries are missing at the end.
fn note_end(dir: &Path, found: &mut Recovered, end: Point) -> Result<(), MendError> {
    let Recovered { hint_slots, hint, .. } = found;
    hint.acknowledged = Some(end);
    hint_slots
        .write(&hint.encode())
        .and_then(|()| hint_slots.sync())
        .map_err(io_error("write", &dir.join("committed")))
}

fn io_error(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> MendError {
    let path = path.to_owned();
    move |source| MendError::Io { what, path, source }
}

struct Mending<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    found: &'a Recovered,
}

impl Mending<'_> {
    /// Writes the replacement entries in `fits` into the damaged or missing ranges of the log.
    fn put(&self, fits: &[Fit<'_>]) -> Result<(), MendError> {
        let (mut inserts, mut gone): (_, &[_]) = (Vec::new(), &[]);
        for fit in fits {
            let (insert, behind) = self.place(fit)?;
            inserts.push(insert);
            if fit.ends {
                gone = &self.found.segments[behind..];
            }
        }
        let written = self.write(&inserts)?;
        self.put_in_place(&written, gone)
    }

    /// Chooses the segment file and the byte position for the restored entries in `fit`. Also returns the position in
    /// `self.found.segments` of the first segment that lies entirely after these entries.
    fn place<'b>(&self, fit: &'b Fit<'_>) -> Result<(Insert<'b>, usize), MendError> {
        let damage = &fit.damage;
        let segments = &self.found.segments;
        let own = segments.iter().position(|segment| segment.path == damage.segment);
        let before = match own {
            Some(at) if is_in_front(&segments[at], damage) => at,
            Some(at) if is_behind_end(&segments[at], damage) => at + 1,
            Some(at) => return Ok((Insert::within(&segments[at], fit), at + 1)),
            None => 0,
        };
        // The restored entries get a segment of their own, unless its file name would clash with that of the next
        // segment. No clash is possible if the repair discards all later segments (`fit.ends`).
        let last = before.checked_sub(1).map(|at| segments[at].name);
        let name = SegmentName::after(last, damage.from, damage.from_index);
        if fit.ends || segments.get(before).is_none_or(|next| name < next.name) {
            return Ok((Insert::alone(self.dir, name, fit), before));
        }
        match own {
            Some(at) if at == before => Ok((Insert::within(&segments[at], fit), at + 1)),
            _ => {
                let why = format!("no segment of {} has a place for it", self.dir.display());
                Err(MendError::DoesNotFit { index: damage.from_index, why })
            }
        }
    }

    /// Writes a new version of every file that changes, next to the old one.
    fn write(&self, inserts: &[Insert<'_>]) -> Result<Vec<Written>, MendError> {
        let mut paths: Vec<&PathBuf> = inserts.iter().map(|insert| &insert.path).collect();
        paths.sort_unstable();
        paths.dedup();
        let mut written = Vec::new();
        for path in paths {
            let mut into: Vec<_> = inserts.iter().filter(|insert| insert.path == *path).collect();
            into.sort_by_key(|insert| (insert.position, insert.first_index()));
            let file = patch::write_beside(self.disk, path, &into);
            written.push(file.map_err(io_error("rewrite", path))?);
        }
        Ok(written)
    }

    /// Removes the segments in `gone`, and replaces the changed files with their new versions.
    fn put_in_place(&self, written: &[Written], gone: &[Arc<Segment>]) -> Result<(), MendError> {
        let sync_names = || self.disk.sync_dir(self.dir).map_err(io_error("sync", self.dir));
        // The last segment is removed first. So if a crash interrupts the removal, the removed entries are missing at
        // the end of the log, and not between two segments.
        for path in gone.iter().rev().map(|segment| &segment.path) {
            if !written.iter().any(|file| file.path == *path) {
                remove_segment(self.disk, path).map_err(io_error("remove", path))?;
            }
        }
        for Written { path, .. } in written {
            match self.disk.remove(&sidecar_path(path)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(io_error("remove the index of", path)(error));
                }
                _ => {}
            }
        }
        sync_names()?;
        for Written { path, beside } in written {
            self.disk.rename(beside, path).map_err(io_error("replace", path))?;
        }
        sync_names()
    }
}

/// Whether a hole (a range of missing entries) begins before the first entry or the first offset of its segment.
fn is_in_front(segment: &Segment, damage: &Damage) -> bool {
    damage.bytes == 0
        && (segment.first_index() > damage.from_index || segment.name.offset > damage.from)
}

/// Whether the missing entries (`damage`) come after the segment's last entry, but do not follow it directly. This
/// happens if the entries in between were purged.
fn is_behind_end(segment: &Segment, damage: &Damage) -> bool {
    let summary = segment.summary();
    damage.position >= summary.size && summary.next_index != damage.from_index
}
