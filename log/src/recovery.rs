//! Opens a log: turns the files on disk into a state that can be trusted, and reports what is damaged or lost.
//!
//! A segment is loaded from its index file (the sidecar) if this file is intact, fits the segment's length, and
//! describes the first and the last batch correctly. Otherwise the whole segment is read, and its index is built again.
//! The last segment is always read in this way. If there is no valid batch where one is expected, the first of these
//! cases applies:
//!
//! * A valid batch follows in this segment or a later one, and the bytes before it are known to have been durable. Then
//!   these bytes are damaged. They are copied to a file, and the log continues with the valid batch.
//! * The expected entry or a later one had been acknowledged. Then the end of the log is lost. The bytes that are there
//!   are copied to a file, and the log continues after the last acknowledged entry, in a new segment.
//! * Only zeros follow. Then the log ends here.
//! * Otherwise, the bytes are a write that was never finished and never acknowledged. They are cut off. If they hold
//!   whole batches, they are copied to a file first.
//!
//! Bytes are known to have been durable in three cases: another segment follows, the header of a later batch says that
//! they were synced (`unsynced` in `format`), or the hint names the expected entry or a later one. The hint is a small
//! file that says how far the log was acknowledged (see `marks`).
//!
//! A gap between two segments is damage too. Data at the end of the log that is not known to be durable is written
//! again and synced, because Raft will then rely on it. After a `kill -9` such data may exist only in the system's
//! memory, and after a failed sync the system may never write it to the disk. If the log's options allow
//! acknowledgements without a sync, writing the data again may be put off until the log's first sync.
//!
//! A loss at the end of the log is worse than a hole in the middle. An entry may have been committed only because this
//! broker acknowledged it. So a broker must not vote for a candidate that lacks entries which the broker has
//! acknowledged. After a loss, the log therefore still reports the acknowledged position (from the hint) as its end,
//! and the recovery report lists the entries that are missing before that position. But a leader must have the entries
//! themselves. So the missing entries must be restored before the broker takes part in an election.
//!
//! This module does not repair a damaged log from a peer's copy (see `mend`).

mod end;
mod loaded;

pub(crate) use end::write_again;

use std::io;
use std::path::Path;
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex, Term};

use crate::disk::{Disk, DiskLock};
use crate::errors::OpenError;
use crate::index::SegmentIndex;
use crate::marks::{Hint, Point, decode_point};
use crate::report::OpenReport;
use crate::scan::Next;
use crate::segment::{Segment, SegmentName, sidecar_path};
use crate::slots::{Opened, Slots};
use loaded::Loaded;

/// The result of a recovery: everything that is needed to continue the log.
pub(crate) struct Recovered {
    pub lock: Box<dyn DiskLock>,
    pub vote: Slots,
    pub purge: Slots,
    pub hint_slots: Slots,
    pub hint: Hint,
    pub purged: Option<Point>,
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

/// Opens a log's folder. If `syncs_later` is set, the recovered data need not be durable yet: the writer makes it
/// durable with its first sync.
pub(crate) fn recover(
    disk: &dyn Disk,
    dir: &Path,
    syncs_later: bool,
) -> Result<Recovered, OpenError> {
    recover_with(disk, dir, true, syncs_later)
}

/// Opens a log's folder like `recover`, but reads every segment through instead of relying on its index file (the
/// sidecar).
pub(crate) fn recover_unbelieving(disk: &dyn Disk, dir: &Path) -> Result<Recovered, OpenError> {
    recover_with(disk, dir, false, false)
}

fn recover_with(
    disk: &dyn Disk,
    dir: &Path,
    believes_sidecars: bool,
    syncs_later: bool,
) -> Result<Recovered, OpenError> {
    disk.create_dir_all(dir).map_err(at("create", dir))?;
    let lock = disk.lock(&dir.join("lock")).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => OpenError::InUse { dir: dir.to_owned() },
        _ => at("lock", dir)(source),
    })?;
    let names = disk.list(dir).map_err(at("list", dir))?;
    let mut segments: Vec<SegmentName> = names.iter().filter_map(|n| n.parse().ok()).collect();
    segments.sort_unstable();
    remove_leftovers(disk, dir, &names, &segments)?;

    let mut report = OpenReport::default();
    let is_new = segments.is_empty();
    let vote = open_slots(disk, &dir.join("vote"), is_new)?;
    let purge = open_slots(disk, &dir.join("purged"), is_new)?;
    let hint_path = dir.join("committed");
    let mut hint_slots = match Slots::open(disk, &hint_path).map_err(at("read", &hint_path))? {
        Opened::Value(slots) => slots,
        Opened::Missing | Opened::Damaged => {
            report.hint_lost = !is_new;
            Slots::create(disk, &hint_path).map_err(at("create", &hint_path))?
        }
    };
    disk.sync_dir(dir).map_err(at("sync", dir))?;
    let hint = Hint::decode(hint_slots.value());
    let purged = decode_point(purge.value());

    let acknowledged = hint.acknowledged;
    let mut recovery =
        Recovery { disk, dir, believes_sidecars, syncs_later, acknowledged, purged, report };
    let mut found = Vec::new();
    for (place, name) in segments.iter().enumerate() {
        let start = recovery.start_of(*name, found.last());
        found.push(recovery.load(*name, start, place + 1 == segments.len())?);
    }
    if recovery.needs_note(&found) {
        // Acknowledged entries may have been lost. Only the file `committed` can show this, because it records how far
        // the log was acknowledged. That file may not be durable yet, so it is synced before the log is truncated or a
        // new segment is created. Otherwise a crash could keep these changes but lose the evidence of the loss.
        hint_slots.rewrite().map_err(at("sync", &hint_path))?;
    }
    if let Some(tail) = found.last_mut() {
        recovery.place_empty(tail);
    }
    recovery.drop_purged(&mut found)?;
    recovery.find_gaps(&mut found);
    let end = recovery.settle_end(&mut found)?;
    recovery.finish(found, end, Kept { lock, vote, purge, hint_slots, hint })
}

/// The folder's lock and the files `vote`, `purged` and `committed`. Recovery opens them first, and returns them as
/// part of its result.
struct Kept {
    lock: Box<dyn DiskLock>,
    vote: Slots,
    purge: Slots,
    hint_slots: Slots,
    hint: Hint,
}

struct Recovery<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    believes_sidecars: bool,
    syncs_later: bool,
    acknowledged: Option<Point>,
    purged: Option<Point>,
    report: OpenReport,
}

impl Recovery<'_> {
    /// Returns the entry index and the offset with which a segment should begin.
    fn start_of(&self, name: SegmentName, before: Option<&Loaded>) -> Next {
        let behind = before.map(|before| before.summary.next_index);
        let purged = self.purged.filter(|point| point.end_offset <= name.offset);
        let purged = purged.map(|point| point.index.next());
        let index = name.index.or(behind).max(purged).unwrap_or_default();
        Next { index, offset: name.offset }
    }

    /// Whether acknowledged entries may have been lost. This is so if the segments end before the last acknowledged
    /// entry, or if the last segment is damaged. In both cases the file `committed` is needed as evidence, because only
    /// that file records how far the log was acknowledged.
    fn needs_note(&self, found: &[Loaded]) -> bool {
        if found.last().is_some_and(|tail| !tail.damages.is_empty()) {
            return true;
        }
        let stored = found.iter().rev().find(|loaded| !loaded.is_empty());
        let stored = stored.map(|loaded| loaded.summary.next_index);
        let upto = stored.max(self.purged.map(|point| point.index.next()));
        self.acknowledged.is_some_and(|point| upto.is_none_or(|upto| point.index >= upto))
    }

    /// Determines the first entry index of the last segment if that segment is empty. The segment's name may
    /// give only its first offset. So the index is derived from the last entry that is known to precede the
    /// segment.
    ///
    /// The first segment of a log that was never purged keeps its index, because no entry precedes it. If it is empty
    /// although entries were acknowledged, those entries are lost, and a higher index would hide the loss.
    fn place_empty(&self, tail: &mut Loaded) {
        let is_begin = tail.name == SegmentName::BEGIN && self.purged.is_none();
        if is_begin || !tail.is_empty() || tail.leftover > 0 {
            return;
        }
        let before = self.acknowledged.filter(|point| point.end_offset <= tail.name.offset);
        let behind = before.map(|point| point.index.next());
        let index = behind.map_or(tail.summary.next_index, |b| b.max(tail.summary.next_index));
        let placed = SegmentIndex::new(index, tail.name.offset);
        tail.summary = *placed.summary();
        tail.index = Some(placed);
    }

    /// Removes purged segments that are still on disk because the purge was interrupted.
    fn drop_purged(&self, found: &mut Vec<Loaded>) -> Result<(), OpenError> {
        let Some(purged) = self.purged else { return Ok(()) };
        let kept_from = purged.index.next();
        let is_purged = |loaded: &Loaded, is_last: bool| match is_last {
            false => loaded.summary.next_index <= kept_from,
            // The last segment is kept if it holds the first unpurged entry (`kept_from`) or will receive it next. It
            // is also kept if bytes are left over after its last valid batch, because recovery must examine them.
            true => loaded.summary.next_index < kept_from && loaded.leftover == 0,
        };
        let last = found.len().saturating_sub(1);
        let kept = found.iter().enumerate().position(|(n, loaded)| !is_purged(loaded, n == last));
        let gone = found.drain(..kept.unwrap_or(found.len()));
        self.remove(gone)
    }

    /// Removes segments, the oldest first.
    fn remove(&self, gone: impl Iterator<Item = Loaded>) -> Result<(), OpenError> {
        for Loaded { path, .. } in gone {
            remove_segment(self.disk, &path).map_err(at("remove", &path))?;
        }
        self.disk.sync_dir(self.dir).map_err(at("sync", self.dir))
    }
}

/// Removes a segment and its index file. The caller syncs the folder.
pub(crate) fn remove_segment(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    for path in [&sidecar_path(path), path] {
        match disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Removes the leftovers of interrupted writes and removals: temporary files, and index files without a
/// segment.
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
            disk.remove(&path).map_err(at("remove", &path))?;
        }
    }
    Ok(())
}

fn open_slots(disk: &dyn Disk, path: &Path, is_new: bool) -> Result<Slots, OpenError> {
    match Slots::open(disk, path).map_err(at("read", path))? {
        Opened::Value(slots) => Ok(slots),
        Opened::Missing if is_new => Slots::create(disk, path).map_err(at("create", path)),
        Opened::Missing | Opened::Damaged => Err(OpenError::SlotsDamaged { path: path.to_owned() }),
    }
}

fn at(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_owned();
    move |source| OpenError::Io { what, path, source }
}
