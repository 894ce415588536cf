//! Handles damaged bytes in a segment: copies them to a file, reports them, and finds where the log continues.
//!
//! Nothing is repaired here. A copy of the damaged bytes is written next to the segment as
//! `<segment>.damaged-<position>`, because retention will remove the segment one day. If an earlier copy has that
//! name, a number is appended. A read of damaged entries returns an error that says where the damage begins, where
//! the log continues and where the copy is.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use crate::disk::{Disk, DiskFile, read_exact_at, write_all_at};
use crate::report::Damage;
use crate::scan::{Next, next_good, read_rest};

/// Damaged bytes of a segment are copied to a separate file. The same position may be damaged again after a repair, so
/// this constant limits the number of copies per position.
const COPIES_MAX: u32 = 100;

/// Copies a range of a segment to a file in the same folder, and returns the path of the copy. If
/// copying fails, returns the path of the segment, because the bytes are still there.
pub(crate) fn set_aside(
    disk: &dyn Disk,
    segment: &Path,
    file: &dyn DiskFile,
    position: u64,
    bytes: u64,
) -> PathBuf {
    match copy(disk, segment, file, position, bytes) {
        Ok(aside) => aside,
        Err(error) => {
            tracing::warn!(segment = %segment.display(), position, bytes, %error,
                "cannot copy damaged bytes into a file of their own");
            segment.to_owned()
        }
    }
}

fn copy(
    disk: &dyn Disk,
    segment: &Path,
    file: &dyn DiskFile,
    position: u64,
    bytes: u64,
) -> io::Result<PathBuf> {
    let mut damaged = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
    read_exact_at(file, &mut damaged, position)?;
    for number in 0..COPIES_MAX {
        let mut aside = segment.as_os_str().to_owned();
        aside.push(match number {
            0 => format!(".damaged-{position}"),
            _ => format!(".damaged-{position}-{number}"),
        });
        let aside = PathBuf::from(aside);
        match read_whole(disk, &aside)? {
            // The same bytes were already copied when the log was opened earlier.
            Some(there) if there == damaged => return Ok(aside),
            Some(_) => continue,
            None => {}
        }
        let copy = disk.create(&aside)?;
        write_all_at(&*copy, &mut [IoSlice::new(&damaged)], 0)?;
        copy.sync()?;
        disk.sync_dir(aside.parent().unwrap_or(Path::new(".")))?;
        return Ok(aside);
    }
    Err(io::Error::other(format!("there are already {COPIES_MAX} other copies of this position")))
}

fn read_whole(disk: &dyn Disk, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let mut bytes = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
    read_exact_at(&*file, &mut bytes, 0)?;
    Ok(Some(bytes))
}

/// A position in a segment at which the data is damaged.
pub(crate) struct Broken<'a> {
    pub disk: &'a dyn Disk,
    pub segment: &'a Path,
    pub file: &'a dyn DiskFile,
    pub position: u64,
    /// The position in the file at which the segment's last batch ends.
    pub end: u64,
    /// The Raft index and the first offset that the batch at `position` should have.
    pub from: Next,
    /// The Raft index and the offset at which the log continues after the segment.
    pub behind: Next,
}

impl Broken<'_> {
    /// Finds how far the damage reaches, and copies the damaged bytes to a file.
    pub(crate) fn examine(&self) -> io::Result<Damage> {
        let rest = read_rest(self.file, self.position, self.end)?;
        let found = next_good(&rest, 0, self.from);
        let (bytes, resume) =
            found.map_or((rest.len(), self.behind), |found| (found.at, found.next));
        Ok(self.describe(bytes as u64, resume))
    }

    /// Copies a damaged range of a segment, `bytes` long, to a separate file. Logs the damage and returns its
    /// description.
    pub(crate) fn describe(&self, bytes: u64, resume: Next) -> Damage {
        let file = match bytes {
            0 => self.segment.to_owned(),
            _ => set_aside(self.disk, self.segment, self.file, self.position, bytes),
        };
        let damage = Damage {
            segment: self.segment.to_owned(),
            position: self.position,
            bytes,
            from: self.from.offset,
            resume: resume.offset,
            from_index: self.from.index,
            resume_index: resume.index,
            file,
        };
        tracing::error!(segment = %damage.segment.display(), position = damage.position,
            bytes = damage.bytes, from = damage.from.0, resume = damage.resume.0,
            file = %damage.file.display(), "a part of the log is damaged");
        damage
    }
}
