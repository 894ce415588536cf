//! Restores entries that a log has lost, from a replica on another broker.
//!
//! Opening a log never repairs it: the log skips what cannot be read and reports it. A broker without peers can do no
//! more than that. A broker with peers fetches the entries of each gap from a peer and calls [`repair`] on the closed
//! log. A gap is a range of missing entries. When the log is next opened, no entries are missing.
//!
//! How it works: the log is recovered as when it is opened, but without trusting any index file, so that
//! every gap is found. The given entries must fill gaps exactly and match the entries before and after them (see
//! [`log_matching`]). Then each segment with a gap is written to a new file next to it, with the entries where the gap
//! was. A gap between two segments is filled at the end of the first one. A gap before all segments gets a segment of
//! its own.
//!
//! ```text
//! check the entries ─▶ write and sync the new files ─▶ remove segments of conflicting entries (see below)
//!     ─▶ remove index files that no longer match ─▶ rename the new files ─▶ sync the directory
//! ```
//!
//! The log is not changed before all new files are written and synced. After a crash, each gap is either unchanged or
//! completely filled, because a segment changes only by the rename. The index files are removed before the rename, so
//! that an old index is never used with a new segment file. Quarantine files are kept as evidence.
//!
//! **Conflicting entries**: this log may hold entries that were never committed, and that a later leader replaced while
//! this broker was offline. If such entries are before or after a gap, they and everything after them are removed. Raft
//! would do the same when that leader sends its own entries. The log then ends with the given entries. If a crash
//! interrupts the removal, more entries are missing at the log's end. They are then restored like any other entries
//! that are lost at the end (see below).
//!
//! **The end of the log** may be a gap too: entries that this log acknowledged, but that are no longer in its files
//! ([`OpenReport::missing_tail`](crate::OpenReport::missing_tail)). A leader of a later term may have replaced them
//! since. So any entries can fill a gap at the end, if the last one is at least as up to date as the last acknowledged
//! entry. As in Raft, the terms are compared first, and then the indexes. After that, this broker may vote again.
//!
//! **Corrupt bytes between two consecutive entries** are a gap without missing entries. They are removed even if no
//! entries are given.
//!
//! This module does not fetch the entries, or fill a part of a gap. If the other replicas have purged the entries of a
//! gap, [`advance_start()`] purges them here too.

mod advance_start;
mod gaps;
mod log_matching;
mod patch;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex, Term};

pub use self::advance_start::advance_start;
use self::gaps::{MissingEntries, find_gaps, first_index};
use self::log_matching::{GapReplacement, match_entries};
use self::patch::{SegmentPatch, StagedFile};
use crate::disk::{Disk, remove_if_exists};
use crate::error::OpenError;
use crate::format::Batch;
use crate::open_report::{Corruption, MissingTail};
use crate::recovery::{RecoveredLog, recover_full_scan, remove_segment};
use crate::segment::{Segment, SegmentName, index_path};
use crate::watermarks::LogPosition;

/// The result of [`repair`]: the corruption that was repaired, and the corruption that remains because no entries were
/// given for it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RepairReport {
    /// The corrupt ranges that the repair eliminated. Each was either filled with entries, or removed when the log was
    /// truncated (see [`replaced`](Self::replaced)).
    pub repaired: Vec<Corruption>,
    /// The index from which the repair truncated the log, if it did. The entry at this index was readable, but it was
    /// never committed and a later leader has replaced it.
    pub replaced: Option<RaftIndex>,
    /// The corrupt or missing ranges that remain. If no entries were supplied for the repair, the list contains every
    /// range that the log lacks.
    pub remaining: Vec<Corruption>,
    /// The index at which the log begins, even if that entry is missing.
    pub first: RaftIndex,
    /// The acknowledged entries that are still missing at the end of the log.
    pub missing_tail: Option<MissingTail>,
}

/// The reason why a log could not be repaired. Nothing was changed, unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The log could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A file system operation failed. A retry undoes or completes a partial change.
    #[error("cannot {operation} {}: check that the disk works and has free space, then try again", path.display())]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The file or directory of the operation.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The caller supplied entries for a repair, but these entries are not missing from the log.
    #[error("no gap begins at or after entry {0}: scan the log for its missing entries")]
    NoGap(RaftIndex),
    /// Another replica supplied entries for the repair, and the first one differs from this log's entry at that index.
    /// Earlier entries are needed to find where the two logs diverge.
    #[error("entry {0} differs from the entry in the log: supply the preceding entries too")]
    Diverged(RaftIndex),
    /// The given entries leave a part of a gap open, or extend past its end.
    #[error(
        "entries up to {upto} with offsets up to {end} do not fill the gap, which ends \
             before entry {resume_index} with offset {resume}"
    )]
    GapNotFilled {
        /// The last of the entries that were given for the repair.
        upto: RaftIndex,
        /// The offset after the last entry that was supplied for the repair.
        end: Offset,
        /// The first entry after the gap.
        resume_index: RaftIndex,
        /// The first offset after the gap.
        resume: Offset,
    },
    /// Too few entries were given for the repair: the log would still end before its last acknowledged entry.
    #[error("entries up to {upto} of term {term} end before the last acknowledged entry, \
             {} of term {}: fetch more entries from the leader", lost.upto_index, lost.term)]
    TooFewEntries {
        /// The last of the entries that were given for the repair.
        upto: RaftIndex,
        /// The term of the last entry that was given.
        term: Term,
        /// The acknowledged entries that are missing at the end of the log.
        lost: MissingTail,
    },
    /// An entry does not match the one before or after it, or is not a valid entry.
    #[error("entry {index} does not match the log: {reason}")]
    EntryMismatch {
        /// The index of the entry.
        index: RaftIndex,
        /// Why the entry does not match.
        reason: String,
    },
}

/// Fills gaps of a closed log with committed entries from another broker's replica.
///
/// Each element of `runs` is a list of consecutive entries that fills one gap. To let the two replicas be compared, the
/// list must also contain the entries next to the gap. The entry before the gap is required, unless there is none or
/// its index is below `committed`. Further entries may precede it. The entry after the gap is required only if it is
/// committed.
///
/// The lists are used in order. The repair stops at a list that does not fill its gap or does not match the entries
/// around it. If this happens at the first list, the call fails. No entry before `committed` is ever removed. If `runs`
/// is empty, the whole log is still read and its gaps are reported.
///
/// # Errors
/// When the log is open, cannot be read or written, or when the entries do not match.
pub fn repair(
    disk: &dyn Disk,
    dir: &Path,
    runs: &[Vec<Batch>],
    committed: RaftIndex,
) -> Result<RepairReport, RepairError> {
    let mut recovered = recover_full_scan(disk, dir)?;
    let gaps = find_gaps(&recovered);
    let mut matches: Vec<GapReplacement<'_>> = Vec::new();
    for run in runs {
        let Some(first) = run.first().map(|batch| batch.header.index) else {
            continue;
        };
        let gap = gaps
            .iter()
            .find(|gap| !gap.has_no_missing_entries() && gap.corruption.from_index >= first);
        let result = match gap {
            Some(gap) => match_entries(&recovered, gap, run, committed),
            None => Err(RepairError::NoGap(first)),
        };
        match result {
            Ok(matched) => matches.extend(matched),
            Err(error) if matches.is_empty() => return Err(error),
            // This run does not match its gap, but the earlier runs can still be inserted.
            Err(_) => break,
        }
    }

    // If no entry is missing in a corrupt range, the repair only removes the corrupt bytes.
    let garbage = gaps.iter().filter(|gap| gap.has_no_missing_entries());
    matches.extend(garbage.map(|gap| GapReplacement::filling(gap.corruption.clone(), &[])));
    matches.sort_by_key(|matched| matched.corruption.from_index);
    if let Some(end) = matches.iter().position(|matched| matched.truncates_after) {
        matches.truncate(end + 1);
    }

    let repairer = LogRepair {
        disk,
        dir,
        recovered: &recovered,
    };
    if !matches.is_empty() {
        repairer.apply(&matches)?;
    }

    let end = matches.last().filter(|matched| matched.truncates_after);
    let is_repaired = |gap: &MissingEntries| {
        end.is_some_and(|end| gap.corruption.from_index >= end.corruption.from_index)
            || matches
                .iter()
                .any(|matched| gap.ranges.contains(&matched.corruption))
    };
    let (repaired, remaining): (Vec<_>, Vec<_>) = gaps.iter().partition(|gap| is_repaired(gap));
    let report = RepairReport {
        repaired: repaired.iter().map(|gap| gap.corruption.clone()).collect(),
        replaced: end.and_then(|end| end.replaces),
        remaining: remaining.iter().map(|gap| gap.corruption.clone()).collect(),
        first: first_index(&recovered),
        missing_tail: remaining.iter().find_map(|gap| gap.missing_tail),
    };

    if let Some(end) = end
        && let Some(last) = end.run.last()
    {
        record_end(dir, &mut recovered, LogPosition::of(&last.header))?;
    }
    Ok(report)
}

/// Records `end` in the commit hint as the last acknowledged entry. The next open compares the log's last entry with
/// this value, to detect whether entries are missing at the end.
fn record_end(
    dir: &Path,
    recovered: &mut RecoveredLog,
    end: LogPosition,
) -> Result<(), RepairError> {
    let RecoveredLog {
        hint_file, hint, ..
    } = recovered;
    hint.acknowledged = Some(end);
    let path = dir.join("committed");
    hint_file
        .write(&hint.encode())
        .map_err(io_error("write", &path))?;
    hint_file.sync().map_err(io_error("write", &path))
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RepairError {
    let path = path.to_owned();
    move |source| RepairError::Io {
        operation,
        path,
        source,
    }
}

struct LogRepair<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    recovered: &'a RecoveredLog,
}

impl LogRepair<'_> {
    /// Writes the replacement entries in `matches` into the corrupt or missing ranges of the log.
    fn apply(&self, matches: &[GapReplacement<'_>]) -> Result<(), RepairError> {
        let mut patches = Vec::new();
        let mut obsolete: &[_] = &[];
        for matched in matches {
            let (patch, next_segment) = self.locate(matched)?;
            patches.push(patch);
            if matched.truncates_after {
                obsolete = &self.recovered.segments[next_segment..];
            }
        }

        let staged = self.write(&patches)?;
        self.install(&staged, obsolete)
    }

    /// Chooses the segment file and the byte position for the restored entries in `matched`. Also returns the position
    /// in `self.recovered.segments` of the first segment that lies entirely after these entries.
    fn locate<'b>(
        &self,
        matched: &'b GapReplacement<'_>,
    ) -> Result<(SegmentPatch<'b>, usize), RepairError> {
        let corruption = &matched.corruption;
        let segments = &self.recovered.segments;
        let own_segment = segments
            .iter()
            .position(|segment| segment.path == corruption.segment);
        let before = match own_segment {
            Some(own) if is_before_segment(&segments[own], corruption) => own,
            Some(own) if is_after_segment(&segments[own], corruption) => own + 1,
            Some(own) => return Ok((SegmentPatch::in_segment(&segments[own], matched), own + 1)),
            None => 0,
        };

        // The restored entries get a segment of their own, unless its file name would clash with that of the next
        // segment. No clash is possible if the repair discards all later segments (`truncates_after`).
        let last = before
            .checked_sub(1)
            .map(|previous| segments[previous].name);
        let name = SegmentName::after(last, corruption.from, corruption.from_index);
        if matched.truncates_after || segments.get(before).is_none_or(|next| name < next.name) {
            return Ok((
                SegmentPatch::in_new_segment(self.dir, name, matched),
                before,
            ));
        }

        match own_segment {
            Some(own) if own == before => {
                Ok((SegmentPatch::in_segment(&segments[own], matched), own + 1))
            }
            _ => {
                let reason = format!("no segment of {} can hold it", self.dir.display());
                Err(RepairError::EntryMismatch {
                    index: corruption.from_index,
                    reason,
                })
            }
        }
    }

    /// Writes a new version of every file that changes, next to the old one.
    fn write(&self, patches: &[SegmentPatch<'_>]) -> Result<Vec<StagedFile>, RepairError> {
        let mut paths: Vec<&PathBuf> = patches.iter().map(|patch| &patch.path).collect();
        paths.sort_unstable();
        paths.dedup();

        let mut staged = Vec::new();
        for path in paths {
            let mut file_patches: Vec<_> =
                patches.iter().filter(|patch| patch.path == *path).collect();
            file_patches.sort_by_key(|patch| (patch.position, patch.first_index()));
            let file = patch::write_staged(self.disk, path, &file_patches);
            staged.push(file.map_err(io_error("rewrite", path))?);
        }
        Ok(staged)
    }

    /// Removes the segments in `obsolete`, and replaces the changed files with their new versions.
    fn install(&self, staged: &[StagedFile], obsolete: &[Arc<Segment>]) -> Result<(), RepairError> {
        let sync_dir = || {
            self.disk
                .sync_dir(self.dir)
                .map_err(io_error("sync", self.dir))
        };

        // The last segment is removed first. So if a crash interrupts the removal, the removed entries are missing at
        // the end of the log, and not between two segments.
        for path in obsolete.iter().rev().map(|segment| &segment.path) {
            if !staged.iter().any(|file| file.path == *path) {
                remove_segment(self.disk, path).map_err(io_error("remove", path))?;
            }
        }

        for StagedFile { path, .. } in staged {
            remove_if_exists(self.disk, &index_path(path))
                .map_err(io_error("remove the index of", path))?;
        }
        sync_dir()?;

        for StagedFile { path, temp_path } in staged {
            self.disk
                .rename(temp_path, path)
                .map_err(io_error("replace", path))?;
        }
        sync_dir()
    }
}

/// Whether a gap begins before the first entry or the first offset of its segment.
fn is_before_segment(segment: &Segment, corruption: &Corruption) -> bool {
    corruption.bytes == 0
        && (segment.first_index() > corruption.from_index || segment.name.offset > corruption.from)
}

/// Whether the missing entries (`corruption`) come after the segment's last entry, but do not follow it directly. This
/// happens if the entries in between were purged.
fn is_after_segment(segment: &Segment, corruption: &Corruption) -> bool {
    let summary = segment.summary();
    corruption.position >= summary.size && summary.next_index != corruption.from_index
}
