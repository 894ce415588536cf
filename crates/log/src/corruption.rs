//! Handles corrupt bytes in a segment: quarantines them, reports them, and finds where the log continues.
//!
//! Nothing is repaired here. A copy of the corrupt bytes is written next to the segment as
//! `<segment>.damaged-<position>`, because retention eventually removes the segment. If an earlier copy has that name,
//! a number is appended. A read of corrupt entries returns an error that says where the corruption begins, where the
//! log continues and where the copy is.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use crate::disk::{Disk, DiskFile, read_exact_at, read_if_exists, write_all_at};
use crate::format::BatchStart;
use crate::open_report::Corruption;
use crate::scan::{next_valid_batch, read_rest};

/// The maximum number of quarantine files per position. A position may become corrupt again after a repair.
const COPIES_MAX: u32 = 100;

/// Copies a range of a segment to a file in the same directory, and returns the path of the copy. If
/// copying fails, returns the path of the segment, because the bytes are still there.
pub(crate) fn quarantine(
    disk: &dyn Disk,
    segment: &Path,
    file: &dyn DiskFile,
    position: u64,
    bytes: u64,
) -> PathBuf {
    copy(disk, segment, file, position, bytes).unwrap_or_else(|error| {
        tracing::warn!(segment = %segment.display(), position, bytes, %error,
            "cannot copy corrupt bytes to a quarantine file");
        segment.to_owned()
    })
}

fn copy(
    disk: &dyn Disk,
    segment: &Path,
    file: &dyn DiskFile,
    position: u64,
    bytes: u64,
) -> io::Result<PathBuf> {
    let mut corrupt_bytes = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
    read_exact_at(file, &mut corrupt_bytes, position)?;

    for number in 0..COPIES_MAX {
        let mut copy_path = segment.as_os_str().to_owned();
        copy_path.push(match number {
            0 => format!(".damaged-{position}"),
            _ => format!(".damaged-{position}-{number}"),
        });
        let copy_path = PathBuf::from(copy_path);
        match read_if_exists(disk.open(&copy_path))? {
            // The same bytes were already copied when the log was opened earlier.
            Some(existing) if existing == corrupt_bytes => return Ok(copy_path),
            Some(_) => continue,
            None => {}
        }

        let copy = disk.create(&copy_path)?;
        write_all_at(&*copy, &mut [IoSlice::new(&corrupt_bytes)], 0)?;
        copy.sync()?;
        disk.sync_dir(copy_path.parent().unwrap_or(Path::new(".")))?;
        return Ok(copy_path);
    }

    Err(io::Error::other(format!(
        "there are already {COPIES_MAX} other copies of this position"
    )))
}

/// A position in a segment at which the data is corrupt.
pub(crate) struct CorruptRange<'a> {
    pub disk: &'a dyn Disk,
    pub segment: &'a Path,
    pub file: &'a dyn DiskFile,
    pub position: u64,
    /// The position in the file at which the segment's last batch ends.
    pub end: u64,
    /// The Raft index and the first offset that the batch at `position` should have.
    pub from: BatchStart,
    /// The Raft index and the offset at which the log continues after the segment.
    pub segment_end: BatchStart,
}

impl CorruptRange<'_> {
    /// Finds the end of the corruption, and quarantines the corrupt bytes.
    pub(crate) fn examine(&self) -> io::Result<Corruption> {
        let rest = read_rest(self.file, self.position, self.end)?;
        let (bytes, resume) = match next_valid_batch(&rest, 0, self.from) {
            Some(found) => (found.position, found.start),
            None => (rest.len(), self.segment_end),
        };
        Ok(self.report(bytes as u64, resume))
    }

    /// Quarantines `bytes` corrupt bytes, and logs and returns the corruption.
    pub(crate) fn report(&self, bytes: u64, resume: BatchStart) -> Corruption {
        let file = match bytes {
            0 => self.segment.to_owned(),
            _ => quarantine(self.disk, self.segment, self.file, self.position, bytes),
        };
        let missing = Corruption::missing(self.segment, self.from, resume);
        let corruption = Corruption {
            position: self.position,
            bytes,
            file,
            ..missing
        };

        tracing::error!(segment = %corruption.segment.display(), position = corruption.position,
            bytes = corruption.bytes, from = corruption.from.0, resume = corruption.resume.0,
            file = %corruption.file.display(), "a range of the log is corrupt");
        corruption
    }
}
