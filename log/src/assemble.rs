//! Builds a working log from what recovery found on disk. A working log consists of the shared state and
//! the writer.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use aklight_common::clock::SharedClock;
use crossbeam_channel::{Receiver, Sender};
use parking_lot::{Condvar, Mutex, RwLock};

use crate::disk::{Disk, DiskLock};
use crate::errors::OpenError;
use crate::index_cache::IndexCache;
use crate::marks::Point;
use crate::options::LogOptions;
use crate::recovery::Recovered;
use crate::report::OpenReport;
use crate::state::{CommittedHint, LogState, Marks, Shared};
use crate::writer::{Op, Writer};

pub(crate) type Assembled = (Arc<Shared>, Writer, Sender<Op>, OpenReport, Box<dyn DiskLock>);

/// Creates the shared state and the writer from what recovery found on disk.
pub(crate) fn assemble(
    recovered: Recovered,
    disk: Arc<dyn Disk>,
    dir: &Path,
    options: LogOptions,
    clock: SharedClock,
    (sender, queue): (Sender<Op>, Receiver<Op>),
) -> Result<Assembled, OpenError> {
    let end =
        recovered.last.map(|(term, index)| Point { term, index, end_offset: recovered.end_offset });
    let Recovered {
        lock,
        vote,
        purge,
        mut hint_slots,
        mut hint,
        segments,
        allocated,
        synced,
        report,
        ..
    } = recovered;
    let Some(open) = segments.last().cloned() else {
        return Err(OpenError::Io {
            what: "find a segment in",
            path: dir.to_owned(),
            source: io::ErrorKind::NotFound.into(),
        });
    };
    let size = open.summary().size;
    let is_dirty = synced < size;
    if report.lost_end.is_none() && end > hint.acknowledged {
        // `hint` is the content of the file `committed`, which records the last acknowledged entry. The file is synced
        // only from time to time, so it may be out of date. Update it to the last entry that recovery found (`end`), so
        // that a later loss of any recovered entry is detected.
        hint.acknowledged = end;
        // `hint_slots` writes the file `committed`. The file must not reach the disk before the entries that it names,
        // so it is not synced while the log has unsynced entries (`is_dirty`).
        let noted = hint_slots.write(&hint.encode());
        let noted = noted.and_then(|()| if is_dirty { Ok(()) } else { hint_slots.sync() });
        if let Err(error) = noted {
            tracing::warn!(dir = %dir.display(), %error, "cannot record where the log ends");
        }
    }
    let saved_vote = Some(vote.value().to_vec()).filter(|vote| !vote.is_empty());
    let flushed = recovered.last.map(|last| last.1);
    let state = LogState::opened(segments, recovered.purged, recovered.last, recovered.end_offset);
    let shared = Arc::new(Shared {
        disk,
        dir: dir.to_owned(),
        state: RwLock::new(state),
        marks: Mutex::new(Marks { flushed, failed: None, vote: saved_vote }),
        marks_changed: Condvar::new(),
        committed: Mutex::new(CommittedHint { bytes: hint.committed.clone(), is_new: false }),
        found_damage: AtomicBool::new(false),
        queued_bytes: AtomicU64::new(0),
        spare_bytes: AtomicU64::new(allocated.saturating_sub(size)),
        indexes: IndexCache::default(),
        compressing: Mutex::default(),
        last_read: Mutex::default(),
        options,
        clock,
    });
    let writer = Writer {
        queue,
        vote,
        purge,
        hint_slots,
        hint,
        open,
        allocated,
        synced,
        found: size,
        cannot_preallocate: false,
        is_dirty,
        last_sync_us: shared.clock.monotonic_us(),
        sync_takes_us: None,
        slow_until_us: 0,
        hint_is_old: false,
        writes: Vec::new(),
        waiting: Vec::new(),
        syncer: None,
        syncing: None,
        wanting: Vec::new(),
        held: None,
        shared: shared.clone(),
    };
    Ok((shared, writer, sender, report, lock))
}
