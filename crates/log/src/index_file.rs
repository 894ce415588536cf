//! The file that holds the index of a sealed segment.
//!
//! The index file is only a cache, because the index can also be built by scanning the segment. So the
//! index file is written without a sync. It is ignored if it is missing, is corrupt, or belongs to another
//! segment.

use std::io::{self, IoSlice};
use std::path::Path;

use crate::disk::{Disk, read_if_exists, write_all_at};
use crate::index::SegmentIndex;
use crate::segment::index_path;

/// Writes the index of a segment to its index file. A failure is only logged, because its
/// sole effect is a slower next start.
pub(crate) fn write(disk: &dyn Disk, segment: &Path, index: &SegmentIndex) {
    let path = index_path(segment);
    let written = disk
        .create(&path)
        .and_then(|file| write_all_at(&*file, &mut [IoSlice::new(&index.encode())], 0));
    if let Err(error) = written {
        tracing::warn!(path = %path.display(), %error,
            "cannot write a segment's index; it will be built again at the next start");
    }
}

/// Reads the index of a segment from its index file. Returns `None` if the file is missing or corrupt.
///
/// The index also lists the corrupt ranges of the segment. The index file stores only the names of the files that hold
/// the corrupt bytes. The returned index has their full paths.
pub(crate) fn read(disk: &dyn Disk, segment: &Path) -> io::Result<Option<SegmentIndex>> {
    let Some(bytes) = read_if_exists(disk.open(&index_path(segment)))? else {
        return Ok(None);
    };
    let dir = segment.parent().unwrap_or(Path::new(""));
    Ok(SegmentIndex::decode(&bytes.into()).map(|index| index.with_dir(dir)))
}
