//! Lets a damaged log begin later, if the other copies have purged the entries that it lacks.
//!
//! The log takes over the purge mark of another copy, and the state at that entry as its checkpoint. Its segments are
//! removed up to the one that holds the next entry. So there is a hole after the purge mark, which [`mend`] fills. That
//! also compares the later segments with the other copy, and removes them if they were never committed.
//!
//! ```text
//! note the log's end as acknowledged ─▶ remove the segments ─▶ write the checkpoint ─▶ write the purge mark
//! ```
//!
//! After a crash between two steps, the log still has a hole at its start, and the steps are repeated.
//!
//! [`mend`]: super::mend

use std::path::Path;

use super::{MendError, io_error, note_end};
use crate::checkpoint;
use crate::disk::Disk;
use crate::marks::{Point, encode_point};
use crate::recovery::{recover, remove_segment};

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
    let mut found = recover(disk, dir, false)?;
    // Any entry of the log may have been acknowledged. The broker must not vote before it has them again.
    let end = match found.last.filter(|(_, index)| *index > purged.index) {
        Some((term, index)) => Point { term, index, end_offset: found.end_offset },
        None => purged,
    };
    note_end(dir, &mut found, end)?;
    let old = found.segments.iter().take_while(|old| old.first_index() <= purged.index.next());
    for segment in old {
        remove_segment(disk, &segment.path).map_err(io_error("remove", &segment.path))?;
    }
    disk.sync_dir(dir).map_err(io_error("sync", dir))?;
    checkpoint::write(disk, dir, purged.index, state)
        .map_err(io_error("write", &checkpoint::path(dir)))?;
    let mark = &mut found.purge;
    let written = mark.write(&encode_point(Some(purged))).and_then(|()| mark.sync());
    written.map_err(io_error("write", &dir.join("purged")))
}
