//! The sidecar: a file that holds the index of a sealed segment.
//!
//! The sidecar is only a cache, because the index can also be built by scanning the segment. So the
//! sidecar is written without a sync. It is ignored if it is missing, is damaged, or belongs to another
//! segment.

use std::io::{self, IoSlice};
use std::path::Path;

use crate::disk::{Disk, read_exact_at, write_all_at};
use crate::index::SegmentIndex;
use crate::segment::sidecar_path;

/// Writes the index of a segment to its index file (the sidecar). A failure is only logged, because its
/// sole effect is a slower next start.
pub(crate) fn write(disk: &dyn Disk, segment: &Path, index: &SegmentIndex) {
    let path = sidecar_path(segment);
    let written = disk
        .create(&path)
        .and_then(|file| write_all_at(&*file, &mut [IoSlice::new(&index.encode())], 0));
    if let Err(error) = written {
        tracing::warn!(path = %path.display(), %error,
            "cannot write a segment's index; it will be built again at the next start");
    }
}

/// Reads the index of a segment from its index file (the sidecar). Returns `None` if the sidecar is missing or damaged.
///
/// The index also lists the damaged stretches of the segment. The sidecar stores only the names of the files that hold
/// the damaged bytes. The returned index has their full paths.
pub(crate) fn read(disk: &dyn Disk, segment: &Path) -> io::Result<Option<SegmentIndex>> {
    let file = match disk.open(&sidecar_path(segment)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let mut bytes = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
    read_exact_at(&*file, &mut bytes, 0)?;
    let dir = segment.parent().unwrap_or(Path::new(""));
    Ok(SegmentIndex::decode(&bytes.into()).map(|index| index.within(dir)))
}
