//! Opens a log: turns the files on disk into a state that can be trusted, and reports what is corrupt or lost.
//!
//! A segment is loaded from its index file if this file is intact, fits the segment's length, and
//! describes the first and the last batch correctly. Otherwise the whole segment is read, and its index is built again.
//! The last segment is always read in this way. If there is no valid batch where one is expected, the first of these
//! cases applies:
//!
//! * A valid batch follows in this segment or a later one, and the bytes before it are known to have been durable. Then
//!   these bytes are corrupt. They are quarantined, and the log continues with the valid batch.
//! * The expected entry or a later one had been acknowledged. Then the end of the log is lost. The remaining bytes are
//!   quarantined, and the log continues after the last acknowledged entry, in a new segment.
//! * Only zeros follow. Then the log ends here.
//! * Otherwise, the bytes are a torn write that was never acknowledged. They are truncated. If they hold whole batches,
//!   they are quarantined first.
//!
//! Bytes are known to have been durable in three cases: another segment follows, the header of a later batch shows that
//! they were synced (`unsynced` in `format`), or the commit hint names the expected entry or a later one (see
//! `watermarks`).
//!
//! A gap between two segments is corruption too. Data at the end of the log that is not known to be durable is written
//! again and synced, because Raft will then rely on it. After a `kill -9` such data may exist only in the page cache,
//! and after a failed sync the system may never write it to the disk. If the log's options allow acknowledgements
//! without a sync, writing the data again may be deferred until the log's first sync.
//!
//! A loss at the end of the log is worse than a gap in the middle. An entry may have been committed only because this
//! broker acknowledged it. So a broker must not vote for a candidate that lacks entries which the broker has
//! acknowledged. After a loss, the log therefore still reports the acknowledged position (from the hint) as its end,
//! and the recovery report lists the entries that are missing before that position. But a leader must have the entries
//! themselves. So the missing entries must be restored before the broker takes part in an election.
//!
//! This module does not repair a corrupt log from a peer's replica (see `repair`).

mod load_segment;
mod log_end;

use std::io;
use std::path::Path;
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex, Term};

use self::load_segment::LoadedSegment;
pub(crate) use self::log_end::rewrite_range;
use crate::disk::{Disk, DiskLock, remove_if_exists};
use crate::double_write::{DoubleWriteFile, OpenedMetadata};
use crate::error::OpenError;
use crate::format::BatchStart;
use crate::index::SegmentIndex;
use crate::open_report::OpenReport;
use crate::segment::{Segment, SegmentName, index_path};
use crate::watermarks::{CommitHint, LogPosition, decode_position};

/// The result of a recovery: everything that is needed to continue the log.
pub(crate) struct RecoveredLog {
    pub lock: Box<dyn DiskLock>,
    pub vote: DoubleWriteFile,
    pub purge: DoubleWriteFile,
    pub hint_file: DoubleWriteFile,
    pub hint: CommitHint,
    pub purged: Option<LogPosition>,
    /// The segments in order. The last one is open for new batches, and its file exists.
    pub segments: Vec<Arc<Segment>>,
    pub last: Option<(Term, RaftIndex)>,
    pub end_offset: Offset,
    /// The length of the last segment's file, including preallocated space.
    pub allocated: u64,
    /// The number of bytes at the start of the last segment that are known to be durable.
    pub synced: u64,
    pub report: OpenReport,
}

/// Opens a log's directory. If `defers_sync` is set, the recovered data need not be durable yet: the writer makes it
/// durable with its first sync.
pub(crate) fn recover(
    disk: &dyn Disk,
    dir: &Path,
    defers_sync: bool,
) -> Result<RecoveredLog, OpenError> {
    let options = RecoveryOptions {
        trusts_index_files: true,
        defers_sync,
    };
    recover_with(disk, dir, options)
}

/// Opens a log's directory like `recover`, but scans every segment instead of relying on its index file.
pub(crate) fn recover_full_scan(disk: &dyn Disk, dir: &Path) -> Result<RecoveredLog, OpenError> {
    let options = RecoveryOptions {
        trusts_index_files: false,
        defers_sync: false,
    };
    recover_with(disk, dir, options)
}

/// In what `recover` and `recover_full_scan` differ.
#[derive(Clone, Copy)]
struct RecoveryOptions {
    trusts_index_files: bool,
    defers_sync: bool,
}

fn recover_with(
    disk: &dyn Disk,
    dir: &Path,
    options: RecoveryOptions,
) -> Result<RecoveredLog, OpenError> {
    disk.create_dir_all(dir).map_err(io_error("create", dir))?;
    let lock = disk
        .lock(&dir.join("lock"))
        .map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => OpenError::InUse {
                dir: dir.to_owned(),
            },
            _ => io_error("lock", dir)(source),
        })?;

    let names = disk.list(dir).map_err(io_error("list", dir))?;
    let mut segments: Vec<SegmentName> =
        names.iter().filter_map(|name| name.parse().ok()).collect();
    segments.sort_unstable();
    remove_leftovers(disk, dir, &names, &segments)?;

    let mut report = OpenReport::default();
    let is_new = segments.is_empty();
    let vote = open_metadata_file(disk, &dir.join("vote"), is_new)?;
    let purge = open_metadata_file(disk, &dir.join("purged"), is_new)?;
    let hint_path = dir.join("committed");
    let mut hint_file =
        match DoubleWriteFile::open(disk, &hint_path).map_err(io_error("read", &hint_path))? {
            OpenedMetadata::Value(file) => file,
            OpenedMetadata::Missing | OpenedMetadata::Corrupt => {
                report.hint_lost = !is_new;
                DoubleWriteFile::create(disk, &hint_path).map_err(io_error("create", &hint_path))?
            }
        };

    disk.sync_dir(dir).map_err(io_error("sync", dir))?;
    let hint = CommitHint::decode(hint_file.value());
    let purged = decode_position(purge.value());

    let acknowledged = hint.acknowledged;
    let mut recovery = LogRecovery {
        disk,
        dir,
        trusts_index_files: options.trusts_index_files,
        defers_sync: options.defers_sync,
        acknowledged,
        purged,
        report,
    };
    let mut loaded_segments = Vec::new();
    for (position, name) in segments.iter().enumerate() {
        let start = recovery.start_of(*name, loaded_segments.last());
        let is_last = position + 1 == segments.len();
        loaded_segments.push(recovery.load(*name, start, is_last)?);
    }

    if recovery.needs_hint_sync(&loaded_segments) {
        // Acknowledged entries may have been lost. Only the commit hint can show this. It may not be durable yet, so it
        // is synced before the log is truncated or a new segment is created. Otherwise a crash could keep these changes
        // but lose the evidence of the loss.
        hint_file.rewrite().map_err(io_error("sync", &hint_path))?;
    }

    if let Some(tail) = loaded_segments.last_mut() {
        recovery.set_empty_start(tail);
    }
    recovery.drop_purged(&mut loaded_segments)?;
    recovery.find_gaps(&mut loaded_segments);

    let end = recovery.resolve_end(&mut loaded_segments)?;
    let files = MetadataFiles {
        lock,
        vote,
        purge,
        hint_file,
        hint,
    };
    recovery.finish(loaded_segments, end, files)
}

/// The directory's lock and the files `vote`, `purged` and `committed`. Recovery opens them first, and returns them as
/// part of its result.
struct MetadataFiles {
    lock: Box<dyn DiskLock>,
    vote: DoubleWriteFile,
    purge: DoubleWriteFile,
    hint_file: DoubleWriteFile,
    hint: CommitHint,
}

struct LogRecovery<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    trusts_index_files: bool,
    defers_sync: bool,
    acknowledged: Option<LogPosition>,
    purged: Option<LogPosition>,
    report: OpenReport,
}

impl LogRecovery<'_> {
    /// Returns the entry index and the offset with which a segment should begin.
    fn start_of(&self, name: SegmentName, before: Option<&LoadedSegment>) -> BatchStart {
        let next_index = before.map(|before| before.summary.next_index);
        let purged = self
            .purged
            .filter(|position| position.end_offset <= name.offset)
            .map(|position| position.index.next());
        let index = name.index.or(next_index).max(purged).unwrap_or_default();
        BatchStart {
            index,
            offset: name.offset,
        }
    }

    /// Whether acknowledged entries may have been lost. This is so if the segments end before the last acknowledged
    /// entry, or if the last segment is corrupt. In both cases the commit hint is the only evidence.
    fn needs_hint_sync(&self, loaded_segments: &[LoadedSegment]) -> bool {
        if loaded_segments
            .last()
            .is_some_and(|tail| !tail.corruptions.is_empty())
        {
            return true;
        }

        let stored = loaded_segments
            .iter()
            .rev()
            .find(|loaded| !loaded.is_empty())
            .map(|loaded| loaded.summary.next_index);
        let upto = stored.max(self.purged.map(|position| position.index.next()));
        self.acknowledged
            .is_some_and(|position| upto.is_none_or(|upto| position.index >= upto))
    }

    /// Determines the first entry index of the last segment if that segment is empty. The segment's name may
    /// give only its first offset. So the index is derived from the last entry that is known to precede the
    /// segment.
    ///
    /// The first segment of a log that was never purged keeps its index, because no entry precedes it. If it is empty
    /// although entries were acknowledged, those entries are lost, and a higher index would hide the loss.
    fn set_empty_start(&self, tail: &mut LoadedSegment) {
        let is_first_segment = tail.name == SegmentName::FIRST && self.purged.is_none();
        if is_first_segment || !tail.is_empty() || tail.leftover > 0 {
            return;
        }

        let next_index = self
            .acknowledged
            .filter(|position| position.end_offset <= tail.name.offset)
            .map(|position| position.index.next());
        let index = next_index.unwrap_or_default().max(tail.summary.next_index);
        let empty_index = SegmentIndex::new(index, tail.name.offset);
        tail.summary = *empty_index.summary();
        tail.index = Some(empty_index);
    }

    /// Removes purged segments that are still on disk because the purge was interrupted.
    fn drop_purged(&self, loaded_segments: &mut Vec<LoadedSegment>) -> Result<(), OpenError> {
        let Some(purged) = self.purged else {
            return Ok(());
        };

        let first_retained = purged.index.next();
        let last = loaded_segments.len().saturating_sub(1);
        let mut purged_count = 0;
        for (position, loaded) in loaded_segments.iter().enumerate() {
            // The last segment is kept if it holds the first unpurged entry (`first_retained`) or will receive it next.
            // It is also kept if bytes are left over after its last valid batch, because recovery must examine them.
            let is_purged = if position == last {
                loaded.summary.next_index < first_retained && loaded.leftover == 0
            } else {
                loaded.summary.next_index <= first_retained
            };
            if !is_purged {
                break;
            }
            purged_count += 1;
        }

        self.remove(loaded_segments.drain(..purged_count))
    }

    /// Removes segments, the oldest first.
    fn remove(&self, obsolete: impl Iterator<Item = LoadedSegment>) -> Result<(), OpenError> {
        for LoadedSegment { path, .. } in obsolete {
            remove_segment(self.disk, &path).map_err(io_error("remove", &path))?;
        }
        self.disk
            .sync_dir(self.dir)
            .map_err(io_error("sync", self.dir))
    }
}

/// Removes a segment and its index file. The caller syncs the directory.
pub(crate) fn remove_segment(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    remove_if_exists(disk, &index_path(path))?;
    remove_if_exists(disk, path)
}

/// Removes the leftovers of interrupted writes and removals: temporary files and orphaned index files.
fn remove_leftovers(
    disk: &dyn Disk,
    dir: &Path,
    names: &[String],
    segments: &[SegmentName],
) -> Result<(), OpenError> {
    for name in names {
        let is_orphan = name.strip_suffix(".index").is_some_and(|stem| {
            let segment = format!("{stem}.log").parse();
            segment.is_ok_and(|segment| segments.binary_search(&segment).is_err())
        });
        if is_orphan || name.ends_with(".new") {
            let path = dir.join(name);
            disk.remove(&path).map_err(io_error("remove", &path))?;
        }
    }
    Ok(())
}

fn open_metadata_file(
    disk: &dyn Disk,
    path: &Path,
    is_new: bool,
) -> Result<DoubleWriteFile, OpenError> {
    match DoubleWriteFile::open(disk, path).map_err(io_error("read", path))? {
        OpenedMetadata::Value(file) => Ok(file),
        OpenedMetadata::Missing if is_new => {
            DoubleWriteFile::create(disk, path).map_err(io_error("create", path))
        }
        OpenedMetadata::Missing | OpenedMetadata::Corrupt => Err(OpenError::MetadataCorrupt {
            path: path.to_owned(),
        }),
    }
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_owned();
    move |source| OpenError::Io {
        operation,
        path,
        source,
    }
}
