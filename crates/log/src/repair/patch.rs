//! Writes a repaired copy of a segment file. Entries from another broker replace the missing ones.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_common::RaftIndex;

use super::log_matching::GapReplacement;
use crate::disk::{Disk, DiskFile, read_exact_at, write_all_at};
use crate::double_write::temp_path;
use crate::format::{Batch, encode_header};
use crate::scan::READ_CHUNK_BYTES;
use crate::segment::{Segment, SegmentName};

/// Entries from another broker, and the segment file and the position where they go.
pub(super) struct SegmentPatch<'a> {
    pub path: PathBuf,
    /// The byte position at which the entries are inserted. It refers to the segment file before the repair (the old
    /// file).
    pub position: u64,
    /// The number of bytes of the old file that the entries replace.
    bytes: u64,
    run: &'a [Batch],
    /// Whether the inserted entries are the last ones in the repaired file.
    truncates_after: bool,
    /// `None` if the entries go into a new segment.
    source: Option<SourceFile>,
}

/// A segment file before the repair.
#[derive(Clone)]
struct SourceFile {
    file: Arc<dyn DiskFile>,
    /// The total size of the file's batches in bytes.
    size: u64,
}

impl<'a> SegmentPatch<'a> {
    /// Creates a patch that replaces a corrupt range of `segment` with the entries of `matched`.
    pub(super) fn in_segment(segment: &Segment, matched: &'a GapReplacement<'_>) -> Self {
        Self {
            path: segment.path.clone(),
            position: matched.corruption.position,
            bytes: matched.corruption.bytes,
            run: matched.run,
            truncates_after: matched.truncates_after,
            source: segment.file().map(|file| SourceFile {
                file: file.clone(),
                size: segment.summary().size,
            }),
        }
    }

    pub(super) fn first_index(&self) -> Option<RaftIndex> {
        self.run.first().map(|batch| batch.header.index)
    }

    /// Creates a patch that writes the restored entries into a new segment file.
    pub(super) fn in_new_segment(
        dir: &Path,
        name: SegmentName,
        matched: &'a GapReplacement<'_>,
    ) -> Self {
        let GapReplacement {
            run,
            truncates_after,
            ..
        } = *matched;
        Self {
            path: dir.join(name.file_name()),
            position: 0,
            bytes: 0,
            run,
            truncates_after,
            source: None,
        }
    }
}

/// A repaired segment file that is written, but not yet renamed to its final name.
pub(super) struct StagedFile {
    pub path: PathBuf,
    pub temp_path: PathBuf,
}

/// Writes and syncs a repaired copy of the segment file `path`, with the entries of `patches` added. `patches` is
/// sorted by position.
pub(super) fn write_staged(
    disk: &dyn Disk,
    path: &Path,
    patches: &[&SegmentPatch<'_>],
) -> io::Result<StagedFile> {
    let temp_path = temp_path(path);
    let file = disk.create(&temp_path)?;
    let mut copier = FileCopier {
        file: &*file,
        end: 0,
    };
    let source = patches.first().and_then(|patch| patch.source.clone());

    let mut read = 0;
    for patch in patches {
        if let Some(source) = &source {
            copier.copy_range(&*source.file, read, patch.position)?;
        }
        copier.write_batches(patch.run)?;
        read = patch.position + patch.bytes;
    }

    let truncates_after = patches.iter().any(|patch| patch.truncates_after);
    if !truncates_after && let Some(source) = &source {
        copier.copy_range(&*source.file, read, source.size)?;
    }

    file.sync()?;
    Ok(StagedFile {
        path: path.to_owned(),
        temp_path,
    })
}

struct FileCopier<'a> {
    file: &'a dyn DiskFile,
    end: u64,
}

impl FileCopier<'_> {
    /// Copies a range of `source` unchanged, even if the range contains corrupt bytes.
    fn copy_range(&mut self, source: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
        let mut position = from;
        while position < to {
            let len = usize::try_from(to - position)
                .unwrap_or(usize::MAX)
                .min(READ_CHUNK_BYTES);
            let mut bytes = vec![0; len];
            read_exact_at(source, &mut bytes, position)?;
            self.append(&mut [IoSlice::new(&bytes)], len)?;
            position += len as u64;
        }
        Ok(())
    }

    fn write_batches(&mut self, run: &[Batch]) -> io::Result<()> {
        for Batch { header, body, .. } in run {
            // A header records how many bytes before its batch were not yet synced. Here that is 0, because the whole
            // file is synced before it becomes part of the log.
            let header_bytes = encode_header(header, 0, body);
            let len = header_bytes.len() + body.len();
            self.append(&mut [IoSlice::new(&header_bytes), IoSlice::new(body)], len)?;
        }
        Ok(())
    }

    fn append(&mut self, parts: &mut [IoSlice<'_>], len: usize) -> io::Result<()> {
        write_all_at(self.file, parts, self.end)?;
        self.end += len as u64;
        Ok(())
    }
}
