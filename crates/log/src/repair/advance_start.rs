//! Moves the start of a corrupt log forward. This is needed if the other replicas have purged the missing entries.
//!
//! The log adopts the last purged entry (the purge mark) of another replica. The state machine's state at that entry is
//! saved as the log's checkpoint. Usually the log holds the same entry at the purge mark, and keeps all entries after
//! it.
//!
//! Otherwise the log's later entries may conflict with the other replica. The segments are then removed, up to and
//! including the segment with the first entry after the mark. [`repair`] fills the resulting gap, and compares the
//! later segments with the other replica. A crash between two of the steps below is harmless: entries before the mark
//! are then still missing, so the repair begins again.
//!
//! ```text
//! record the log's end as acknowledged ─▶ remove the segments ─▶ write the checkpoint ─▶ write the purge mark
//! ```
//!
//! [`repair`]: super::repair

use std::path::Path;

use super::log_matching::contains_entry;
use super::{RepairError, io_error, record_end};
use crate::checkpoint;
use crate::disk::Disk;
use crate::recovery::{RecoveredLog, recover_full_scan, remove_segment};
use crate::watermarks::{LogPosition, encode_position};

/// Makes a closed log begin after the committed entry `purged`. `state` is the checkpoint that ends with this entry.
/// If the log begins there already, only the checkpoint is replaced.
///
/// # Errors
/// When the log is open, or cannot be read or written.
pub fn advance_start(
    disk: &dyn Disk,
    dir: &Path,
    purged: LogPosition,
    state: &[u8],
) -> Result<(), RepairError> {
    let mut recovered = recover_full_scan(disk, dir)?;
    let is_start = recovered.purged == Some(purged);
    if !is_start && !contains_entry(&recovered, purged)? {
        remove_through(disk, dir, &mut recovered, purged)?;
    }

    checkpoint::write(disk, dir, purged.index, state)
        .map_err(io_error("write", &checkpoint::path(dir)))?;
    if is_start {
        return Ok(());
    }

    // The segments before the purge mark are removed when the log is next opened.
    let mark = &mut recovered.purge;
    let path = dir.join("purged");
    mark.write(&encode_position(Some(purged)))
        .map_err(io_error("write", &path))?;
    mark.sync().map_err(io_error("write", &path))
}

/// Removes the segments up to and including the one that holds the entry after `purged`. Removes all segments if the
/// log has no entry after `purged` that could still be committed.
fn remove_through(
    disk: &dyn Disk,
    dir: &Path,
    recovered: &mut RecoveredLog,
    purged: LogPosition,
) -> Result<(), RepairError> {
    // The entries after `purged` can never be committed if their term is lower than `purged.term`.
    let last = recovered
        .last
        .filter(|(term, index)| *term >= purged.term && *index > purged.index);
    let end = last.map(|(term, index)| LogPosition {
        term,
        index,
        end_offset: recovered.end_offset,
    });

    // The entries up to `end` may have been acknowledged, so the broker must not vote until they are restored.
    record_end(dir, recovered, end.unwrap_or(purged))?;
    for old in &recovered.segments {
        if end.is_some() && old.first_index() > purged.index.next() {
            break;
        }
        remove_segment(disk, &old.path).map_err(io_error("remove", &old.path))?;
    }
    disk.sync_dir(dir).map_err(io_error("sync", dir))
}
