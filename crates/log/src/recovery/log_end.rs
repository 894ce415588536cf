//! Finds where the log ends, and the gaps between its segments.

use std::io::{self, IoSlice};
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex, Term};

use super::load_segment::LoadedSegment;
use super::{LogRecovery, MetadataFiles, RecoveredLog, io_error};
use crate::compressed::SegmentFile;
use crate::corruption::{CorruptRange, quarantine};
use crate::disk::{DiskFile, write_all_at};
use crate::error::OpenError;
use crate::format::BatchStart;
use crate::open_report::{Corruption, MissingTail, TornTail};
use crate::scan::{READ_CHUNK_BYTES, read_rest};
use crate::segment::{IndexState, Segment, SegmentName};
use crate::watermarks::LogPosition;

/// Where the log ends.
pub(super) struct LogEnd {
    next: BatchStart,
    last: Option<(Term, RaftIndex)>,
    /// Whether the next batch must be written to a new segment.
    new_segment: bool,
}

impl LogRecovery<'_> {
    /// Finds missing entries by comparing the end of each segment with the start of the next.
    pub(super) fn find_gaps(&mut self, loaded_segments: &mut [LoadedSegment]) {
        let start = self.purged.map(LogPosition::next);
        if let Some(first) = loaded_segments.first_mut() {
            let next_start = first.summary.start();
            // `start` is where the log should begin. A log that was never purged begins at offset 0, but its first Raft
            // index can be any number. So that index is taken from the segment with which the log was created
            // (`SegmentName::FIRST`). If that segment is lost, the index is assumed to be 0.
            let is_first_segment = first.name == SegmentName::FIRST;
            let first_index = if is_first_segment {
                next_start.index
            } else {
                RaftIndex(0)
            };
            let start = start.unwrap_or(BatchStart {
                index: first_index,
                offset: Offset(0),
            });
            if next_start.offset > start.offset || next_start.index > start.index {
                let corruption = self.report_gap(first, 0, start, next_start);
                self.report.corruptions.push(corruption);
            }
        }

        for position in 1..loaded_segments.len() {
            let (before, after) = loaded_segments.split_at_mut(position);
            let before = &mut before[position - 1];
            let after = &after[0];
            let previous_end = before.summary.end();
            let next_start = after.summary.start();
            if next_start.offset > previous_end.offset || next_start.index > previous_end.index {
                let corruption = self.report_gap(before, before.leftover, previous_end, next_start);
                before.corruptions.push(corruption.clone());
                self.report.corruptions.push(corruption);
            }
        }
    }

    /// Returns a `Corruption` for a gap in the log. The missing entries begin at `from`, and the log continues at
    /// `resume`.
    fn report_gap(
        &self,
        segment: &LoadedSegment,
        bytes: u64,
        from: BatchStart,
        resume: BatchStart,
    ) -> Corruption {
        let is_before_segment = bytes == 0 && from.index < segment.summary.first_index;
        let position = if is_before_segment {
            0
        } else {
            segment.summary.size
        };
        let range = CorruptRange {
            disk: self.disk,
            segment: &segment.path,
            file: &*segment.file,
            position,
            end: segment.summary.size + bytes,
            from,
            segment_end: resume,
        };
        range.report(bytes, resume)
    }

    /// Returns the term and the index of the log's last entry. The term normally comes from a segment. If the entry is
    /// purged or lost, the term comes from the purge mark or the commit hint.
    fn last_before(
        &self,
        next: BatchStart,
        loaded_segments: &[LoadedSegment],
    ) -> Option<(Term, RaftIndex)> {
        let stored = loaded_segments
            .iter()
            .rev()
            .find(|loaded| !loaded.is_empty())
            .map(|loaded| (loaded.summary.last_term, loaded.summary.next_index));
        let purged = self
            .purged
            .map(|position| (position.term, position.index.next()));
        let acknowledged = self
            .acknowledged
            .map(|position| (position.term, position.index.next()));

        let (term, _) = [purged, acknowledged, stored]
            .into_iter()
            .flatten()
            .filter(|(_, next_index)| *next_index <= next.index)
            .max_by_key(|(_, next_index)| *next_index)?;
        Some((term, RaftIndex(next.index.0.checked_sub(1)?)))
    }

    /// Decides where the log ends. The bytes after the end are truncated, and quarantined if necessary.
    pub(super) fn resolve_end(
        &mut self,
        loaded_segments: &mut Vec<LoadedSegment>,
    ) -> Result<LogEnd, OpenError> {
        let start = self.purged.map(LogPosition::next).unwrap_or_default();
        let stored = loaded_segments
            .last()
            .map_or(start, |tail| tail.summary.end());

        // A purge may have reached past the end of the last segment (`stored`). The log then continues after the last
        // purged entry (`start`). That needs a new segment, because the old one would have a gap.
        let ends_before_purge = stored.index < start.index;
        let next = if ends_before_purge { start } else { stored };
        let last = self.last_before(next, loaded_segments);
        // Terms never decrease. So if the log's last entry has a later term than the last acknowledged entry,
        // the log was truncated or repaired after the acknowledgement. In that case nothing is lost.
        let is_lost = |position: &LogPosition| {
            position.index >= next.index && last.is_none_or(|(term, _)| term <= position.term)
        };
        let lost = self.acknowledged.filter(is_lost);

        if let Some(tail) = loaded_segments.last_mut()
            && (tail.leftover > 0 || lost.is_some())
        {
            let position = tail.summary.size;
            if let Some(lost) = lost {
                let resume = resume_after_loss(lost, next);
                let corruption = self.report_gap(tail, tail.leftover, next, resume);
                let is_quarantined = corruption.bytes == 0 || corruption.file != tail.path;
                tail.corruptions.push(corruption.clone());
                self.report.corruptions.push(corruption);
                if !is_quarantined {
                    // The corrupt bytes at the end of the last segment could not be quarantined. To preserve them, the
                    // log continues in a new segment.
                    return Ok(Self::end_after_loss(lost, next));
                }
            } else {
                self.report_torn_tail(tail);
            }

            tail.file
                .set_size(position)
                .map_err(io_error("truncate", &tail.path))?;
        } else if let Some(lost) = lost {
            let resume = resume_after_loss(lost, next);
            tracing::error!(dir = %self.dir.display(), resume = resume.offset.0,
                "every segment of the log is missing");
            self.report
                .corruptions
                .push(Corruption::missing(self.dir, next, resume));
        }

        if let Some(lost) = lost {
            return Ok(Self::end_after_loss(lost, next));
        }

        // If the segments end before the last purged entry (`ends_before_purge`), they are removed. Otherwise a later
        // truncation would wrongly expect to find that entry in the last segment. The removal destroys no evidence of
        // corruption, because any corrupt bytes worth examining are already quarantined.
        if ends_before_purge {
            self.remove(loaded_segments.drain(..))?;
        }

        Ok(LogEnd {
            next,
            last,
            new_segment: loaded_segments.is_empty(),
        })
    }

    /// Reports the bytes after the last valid batch as a torn write, and quarantines them if they hold whole batches.
    fn report_torn_tail(&mut self, tail: &LoadedSegment) {
        let position = tail.summary.size;
        let bytes = tail.leftover;
        let file = tail
            .leftover_holds_batches
            .then(|| quarantine(self.disk, &tail.path, &*tail.file, position, bytes));

        let segment = tail.path.clone();
        tracing::warn!(segment = %segment.display(), position, bytes,
            "removed an unfinished write from the end of the log");
        self.report.torn = Some(TornTail {
            segment,
            position,
            bytes,
            file,
        });
    }

    /// Returns the end of a log whose last acknowledged entries are lost. The log continues after them, in a new
    /// segment.
    fn end_after_loss(lost: LogPosition, next: BatchStart) -> LogEnd {
        LogEnd {
            next: resume_after_loss(lost, next),
            last: Some((lost.term, lost.index)),
            new_segment: true,
        }
    }

    /// Syncs the recovered files, creates a new segment if the log must continue in one, and returns everything that is
    /// needed to continue the log.
    pub(super) fn finish(
        mut self,
        mut loaded_segments: Vec<LoadedSegment>,
        end: LogEnd,
        mut files: MetadataFiles,
    ) -> Result<RecoveredLog, OpenError> {
        let synced = match loaded_segments.last() {
            Some(tail) => self.sync_tail(tail, &end)?,
            None => 0,
        };
        for (file, name) in [(&mut files.vote, "vote"), (&mut files.purge, "purged")] {
            file.rewrite()
                .map_err(io_error("sync", &self.dir.join(name)))?;
        }

        let before = loaded_segments.last().map(|loaded| loaded.name);
        let mut allocated = 0;
        let open_segment = if end.new_segment {
            None
        } else {
            loaded_segments.pop()
        };

        let mut segments = Vec::new();
        for loaded in loaded_segments {
            if end.new_segment && Some(loaded.name) == before {
                self.write_index_file(&loaded);
            }
            let file = SegmentFile {
                file: loaded.file,
                compressed_bytes: loaded.compressed_bytes,
            };
            let sealed = IndexState::Sealed(loaded.summary);
            let segment =
                Segment::existing(self.dir, loaded.name, sealed, file, loaded.corruptions);
            segments.push(Arc::new(segment));
        }

        let last_segment = match open_segment {
            Some(LoadedSegment {
                name,
                path,
                file,
                index: Some(index),
                corruptions,
                ..
            }) => {
                allocated = file.size().map_err(io_error("read", &path))?;
                let file = SegmentFile {
                    file,
                    compressed_bytes: None,
                };
                let open = IndexState::Open(index);
                Arc::new(Segment::existing(self.dir, name, open, file, corruptions))
            }
            _ => {
                let name = SegmentName::after(before, end.next.offset, end.next.index);
                self.create(name, end.next)?
            }
        };
        segments.push(last_segment);

        self.report.segments = segments.len();
        self.report.missing_tail = self.missing_tail(end.next);

        let MetadataFiles {
            lock,
            vote,
            purge,
            hint_file,
            hint,
        } = files;
        Ok(RecoveredLog {
            lock,
            vote,
            purge,
            hint_file,
            hint,
            purged: self.purged,
            segments,
            last: end.last,
            end_offset: end.next.offset,
            allocated,
            synced: if end.new_segment { 0 } else { synced },
            report: self.report,
        })
    }

    /// Syncs the last segment, unless the sync can be deferred. Returns how many of its bytes are durable.
    fn sync_tail(&self, tail: &LoadedSegment, end: &LogEnd) -> Result<u64, OpenError> {
        let size = tail.summary.size;
        // `is_truncated` means that the file ends exactly with its last batch. This recovery, or a process that
        // then died, may have truncated such a file without a sync. The file is synced now, because later steps
        // need the truncation to be durable.
        let is_truncated = tail.file.size().map_err(io_error("read", &tail.path))? <= size;
        let synced = tail.synced_upto.min(size);
        if self.defers_sync && !is_truncated && !end.new_segment {
            return Ok(synced);
        }

        rewrite_range(&*tail.file, synced, size).map_err(io_error("sync", &tail.path))?;
        tail.file.sync().map_err(io_error("sync", &tail.path))?;
        Ok(size)
    }

    /// Returns the range of entries that were acknowledged but are missing at the end of the log, if any. This includes
    /// a loss that an earlier recovery found and that has not been repaired since.
    fn missing_tail(&self, next: BatchStart) -> Option<MissingTail> {
        let acknowledged = self
            .acknowledged
            .filter(|acknowledged| acknowledged.index.next() == next.index)?;
        let gap = self
            .report
            .corruptions
            .iter()
            .find(|gap| gap.resume_index == next.index)?;
        Some(MissingTail {
            from_index: gap.from_index,
            upto_index: acknowledged.index,
            term: acknowledged.term,
        })
    }

    fn create(&self, name: SegmentName, next: BatchStart) -> Result<Arc<Segment>, OpenError> {
        let segment = Segment::planned(self.dir, name, next.index, next.offset);
        let file = self
            .disk
            .create(&segment.path)
            .map_err(io_error("create", &segment.path))?;
        segment.set_file(file);
        self.disk
            .sync_dir(self.dir)
            .map_err(io_error("sync", self.dir))?;
        Ok(Arc::new(segment))
    }
}

/// Rewrites the bytes of a file that are not known to be durable. The caller syncs the file afterwards. See
/// [`DoubleWriteFile::rewrite`](crate::double_write::DoubleWriteFile::rewrite) for why a sync alone is not enough.
pub(crate) fn rewrite_range(file: &dyn DiskFile, from: u64, upto: u64) -> io::Result<()> {
    let mut position = from;
    while position < upto {
        let end = upto.min(position + READ_CHUNK_BYTES as u64);
        let chunk = read_rest(file, position, end)?;
        write_all_at(file, &mut [IoSlice::new(&chunk)], position)?;
        position = end;
    }
    Ok(())
}

/// Returns the index and the offset at which the log continues after it has lost acknowledged entries. `lost` is the
/// last of the lost entries.
fn resume_after_loss(lost: LogPosition, next: BatchStart) -> BatchStart {
    BatchStart {
        index: lost.index.next(),
        offset: lost.end_offset.max(next.offset),
    }
}
