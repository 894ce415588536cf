//! Loads one segment when a log is opened. The segment's index is read from its index file, or is built by scanning the
//! whole segment.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{LogRecovery, io_error};
use crate::compressed::{self, SegmentFile};
use crate::corruption::CorruptRange;
use crate::disk::DiskFile;
use crate::error::OpenError;
use crate::format::BatchStart;
use crate::index::{SegmentIndex, SegmentSummary};
use crate::index_file;
use crate::open_report::Corruption;
use crate::scan::{BatchCursor, ScanStep, is_known_synced, is_zeroed, next_valid_batch, read_rest};
use crate::segment::SegmentName;

/// A segment that was loaded during recovery.
pub(super) struct LoadedSegment {
    pub name: SegmentName,
    pub path: PathBuf,
    pub file: Arc<dyn DiskFile>,
    pub compressed_bytes: Option<u64>,
    pub summary: SegmentSummary,
    /// The segment's index, if it was built by scanning the segment. `None` if the index file was used.
    pub index: Option<SegmentIndex>,
    pub corruptions: Vec<Corruption>,
    /// The number of bytes that remain after the last valid batch. Trailing zeros do not count. Corruption that is
    /// followed by a valid batch does not count either.
    pub leftover: u64,
    pub leftover_holds_batches: bool,
    /// The number of bytes at the start of the segment that are known to be durable, because they were already synced
    /// when the segment's last batch was written.
    pub synced_upto: u64,
}

impl LoadedSegment {
    pub(super) fn is_empty(&self) -> bool {
        self.summary.first_index == self.summary.next_index
    }
}

impl LogRecovery<'_> {
    /// Loads a segment. Uses its index file if possible, and otherwise scans the whole
    /// segment.
    pub(super) fn load(
        &mut self,
        name: SegmentName,
        start: BatchStart,
        is_last: bool,
    ) -> Result<LoadedSegment, OpenError> {
        let path = self.dir.join(name.file_name());
        let opened = self
            .disk
            .open(&path)
            .and_then(compressed::open)
            .map_err(io_error("open", &path))?;
        let SegmentFile {
            file,
            compressed_bytes,
        } = match opened.compressed_bytes {
            // This compressed segment is now the last one, because the later segments no longer exist. New batches
            // will be appended to it, so it must be decompressed.
            Some(_) if is_last => self
                .decompress(&path, &*opened.file)
                .map_err(io_error("rewrite", &path))?,
            _ => opened,
        };

        if !is_last
            && self.trusts_index_files
            && let Some(index) = self
                .read_valid_index(&path, &*file)
                .map_err(io_error("read", &path))?
        {
            let corruptions = index.corruptions().to_vec();
            self.report.corruptions.extend_from_slice(&corruptions);
            let summary = *index.summary();
            return Ok(LoadedSegment {
                name,
                path,
                file,
                compressed_bytes,
                summary,
                index: None,
                corruptions,
                leftover: 0,
                leftover_holds_batches: false,
                synced_upto: summary.size,
            });
        }

        let mut loaded = self
            .scan(name, &path, file, start, is_last)
            .map_err(io_error("read", &path))?;
        loaded.compressed_bytes = compressed_bytes;
        if !is_last {
            self.report.indexes_rebuilt.push(path);
            self.write_index_file(&loaded);
        }
        Ok(loaded)
    }

    fn decompress(&self, path: &Path, file: &dyn DiskFile) -> io::Result<SegmentFile> {
        let file = compressed::write::decompress(self.disk, path, file, file.size()?)?;
        Ok(SegmentFile {
            file,
            compressed_bytes: None,
        })
    }

    /// Returns the index of a sealed segment from its file, if this file matches the segment.
    fn read_valid_index(
        &self,
        path: &Path,
        file: &dyn DiskFile,
    ) -> io::Result<Option<SegmentIndex>> {
        let Some(index) = index_file::read(self.disk, path)? else {
            return Ok(None);
        };
        let summary = *index.summary();
        if summary.size != file.size()? {
            return Ok(None);
        }

        let mut first_cursor = BatchCursor::new(file, 0, summary.size, Some(summary.start()), 0);
        let mut last_cursor = BatchCursor::new(file, summary.last_position, summary.size, None, 0);
        let is_consistent = matches!(first_cursor.read_next()?, ScanStep::Batch(..))
            && matches!(last_cursor.read_next()?, ScanStep::Batch(..))
            && last_cursor.next() == Some(summary.end())
            && last_cursor.position() == summary.size;
        Ok(is_consistent.then_some(index))
    }

    /// Reads a segment from start to end, and builds its index.
    fn scan(
        &mut self,
        name: SegmentName,
        path: &Path,
        file: Arc<dyn DiskFile>,
        start: BatchStart,
        is_last: bool,
    ) -> io::Result<LoadedSegment> {
        let size = file.size()?;
        let mut index = SegmentIndex::new(start.index, start.offset);
        let mut leftover = 0;
        let mut leftover_holds_batches = false;
        let mut cursor = BatchCursor::with_any_start(&*file, size);
        loop {
            match cursor.read_next()? {
                ScanStep::Batch(position, batch) => {
                    index.add(position, &batch);
                    continue;
                }
                ScanStep::End => break,
                ScanStep::Invalid => {}
            }

            let position = cursor.position();
            if is_zeroed(&*file, position, size)? {
                break;
            }

            let rest = read_rest(&*file, position, size)?;
            let data_len = rest
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            let next = cursor.next().unwrap_or(start);
            let found = next_valid_batch(&rest[..data_len], 0, next);
            let was_durable = || {
                !is_last || self.is_acknowledged(next) || is_known_synced(&rest[..data_len], next)
            };
            match found {
                Some(found) if was_durable() => {
                    let range = CorruptRange {
                        disk: self.disk,
                        segment: path,
                        file: &*file,
                        position,
                        end: size,
                        from: next,
                        segment_end: found.start,
                    };
                    index.add_corruption(range.report(found.position as u64, found.start));
                    cursor.seek(position + found.position as u64, found.start);
                }
                _ => {
                    leftover = data_len as u64;
                    leftover_holds_batches = found.is_some();
                    break;
                }
            }
        }

        self.report.scanned_bytes += cursor.position();
        let synced_upto = cursor.synced_upto();
        self.report
            .corruptions
            .extend_from_slice(index.corruptions());
        Ok(LoadedSegment {
            name,
            path: path.to_owned(),
            summary: *index.summary(),
            corruptions: index.corruptions().to_vec(),
            index: Some(index),
            file,
            compressed_bytes: None,
            leftover,
            leftover_holds_batches,
            synced_upto,
        })
    }

    fn is_acknowledged(&self, next: BatchStart) -> bool {
        self.acknowledged
            .is_some_and(|position| position.index >= next.index)
    }

    pub(super) fn write_index_file(&self, loaded: &LoadedSegment) {
        if let Some(index) = &loaded.index {
            index_file::write(self.disk, &loaded.path, index);
        }
    }
}
