//! Moves the start of a damaged log forward. This is needed if the other replicas have purged the missing entries.
//!
//! The log adopts the last purged entry (the purge mark) of another replica. The state machine's state at that entry is
//! saved as the log's checkpoint. Usually the log holds the same entry at the purge mark, and keeps all entries after
//! it.
//!
//! Otherwise the log's later entries may conflict with the other replica. The segments are then removed, up to and
//! including the segment with the first entry after the mark. [`mend`] fills the resulting hole, and compares the later
//! segments with the other replica. A crash between two of the steps below is harmless: entries before the mark are
//! then still missing, so the repair begins again.
//!
//! ```text
//! note the log's end as acknowledged ─▶ remove the segments ─▶ write the checkpoint ─▶ write the purge mark
//! ```
//!
//! [`mend`]: super::mend

use std::path::Path;

use super::fit::holds;
use super::{MendError, io_error, note_end};
use crate::checkpoint;
use crate::disk::Disk;
use crate::marks::{Point, encode_point};
use crate::recovery::{Recovered, recover_unbelieving, remove_segment};

/// Makes a closed log begin after the committed entry `purged`. `state` is the checkpoint that ends with this entry.
///
/// # Errors
/// When the log is open, or cannot be read or written.
pub fn begin_after(
    disk: &dyn Disk,
    dir: &Path,
    purged: Point,
    state: &[u8],
) -> Result<(), MendError> {
    let mut found = recover_unbelieving(disk, dir)?;
    if !holds(&found, purged)? {
        remove_across(disk, dir, &mut found, purged)?;
    }
    checkpoint::write(disk, dir, purged.index, state)
        .map_err(io_error("write", &checkpoint::path(dir)))?;
    // The segments before the purge mark are removed when the log is next opened.
    let mark = &mut found.purge;
    let written = mark.write(&encode_point(Some(purged))).and_then(|()| mark.sync());
    written.map_err(io_error("write", &dir.join("purged")))
}

/// Removes the segments up to and including the one that holds the entry after `purged`. Removes all segments if the
/// log has no entry after `purged` that could still be committed.
fn remove_across(
    disk: &dyn Disk,
    dir: &Path,
    found: &mut Recovered,
    purged: Point,
) -> Result<(), MendError> {
    // The entries after `purged` can never be committed if their term is lower than `purged.term`.
    let last = found.last.filter(|(term, index)| *term >= purged.term && *index > purged.index);
    let end = last.map(|(term, index)| Point { term, index, end_offset: found.end_offset });
    // The entries up to `end` may have been acknowledged, so the broker must not vote until they are restored.
    note_end(dir, found, end.unwrap_or(purged))?;
    for old in &found.segments {
        if end.is_some() && old.first_index() > purged.index.next() {
            break;
        }
        remove_segment(disk, &old.path).map_err(io_error("remove", &old.path))?;
    }
    disk.sync_dir(dir).map_err(io_error("sync", dir))
}
