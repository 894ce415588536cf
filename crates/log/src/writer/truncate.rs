//! Removes entries at the end of the log (truncation) and at the beginning (purge).
//!
//! Both operations order their steps so that a crash leaves the log in either its old state or its new
//! state:
//!
//! * **Truncation** first lowers the last acknowledged entry in the commit hint and syncs it, because the hint must
//!   never claim that a removed entry is acknowledged. Then the segments after the truncation point are removed, the
//!   last one first. The segment that contains that point is shortened and synced, and becomes the open segment again.
//!   Its index is built again from the remaining batches. A compressed segment is first replaced by an uncompressed
//!   one, which can be shortened.
//! * **Purge** first writes and syncs the purge mark. Then whole segments are removed, the oldest first. If some are
//!   left after a crash, the next opening removes them.
//!
//! Readers see the new state before the files change. A reader that has already begun keeps its file open and detects
//! the change (see `read`).

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::{Offset, RaftIndex, Term};

use super::LogWriter;
use crate::compressed::SegmentFile;
use crate::compressed::write::decompress;
use crate::disk::{DiskFile, remove_if_exists};
use crate::index::SegmentIndex;
use crate::index_cache::build_index;
use crate::recovery::remove_segment;
use crate::segment::{IndexState, Segment, SegmentName, index_path};
use crate::watermarks::{LogPosition, encode_position};

impl LogWriter {
    /// Removes every entry after `last`.
    pub(super) fn truncate(&mut self, last: Option<RaftIndex>) -> io::Result<()> {
        let state = self.shared.state.read();
        let end = state.last.map(|(_, index)| index);
        let purged = state.purged.map(|position| position.index);
        drop(state);

        if last >= end {
            return Ok(());
        }
        if last < purged {
            return Err(invalid_input(format!(
                "cannot truncate after {last:?}: entries up to {purged:?} are purged"
            )));
        }
        self.try_or_fail("truncate", |writer| writer.truncate_files(last))
    }

    fn truncate_files(&mut self, last: Option<RaftIndex>) -> io::Result<()> {
        let (retained, obsolete) = {
            let state = self.shared.state.read();
            let next_segment = state
                .segments
                .partition_point(|segment| Some(segment.first_index()) <= last)
                .max(1);
            let obsolete: Vec<_> = state.segments.range(next_segment..).cloned().collect();
            (state.segments[next_segment - 1].clone(), obsolete)
        };

        let index = build_index(&retained, last)?;
        let size = index.summary().size;
        let mut file = retained.file().ok_or(io::ErrorKind::NotFound)?.clone();
        if retained.is_compressed() {
            file = decompress(
                &*self.shared.disk,
                &retained.path,
                &*file,
                retained.summary().size,
            )?;
        }

        let position = self.publish_truncation(&retained, index, file.clone());
        if let Some(acknowledged) = self.hint.acknowledged
            && position.is_none_or(|position| position.index < acknowledged.index)
        {
            self.hint.acknowledged = position;
        }
        self.take_committed();
        self.hint_file.write(&self.hint.encode())?;
        self.hint_file.sync()?;

        let disk = self.shared.disk.clone();
        for segment in obsolete.iter().rev() {
            self.shared.indexes.evict(segment);
            remove_segment(&*disk, &segment.path)?;
        }

        self.shared.indexes.evict(&retained);
        remove_if_exists(&*disk, &index_path(&retained.path))?;
        disk.sync_dir(&self.shared.dir)?;
        file.set_size(size)?;
        self.allocated = size;
        self.initialized = 0;
        self.shared.preallocated_bytes.store(0, Ordering::Relaxed);
        self.is_dirty = true;
        self.sync()
    }

    /// Makes the truncated log visible to all readers. Returns where it ends.
    fn publish_truncation(
        &mut self,
        retained: &Segment,
        index: SegmentIndex,
        file: Arc<dyn DiskFile>,
    ) -> Option<LogPosition> {
        let summary = *index.summary();
        let corruptions = index.corruptions().to_vec();
        let name = retained.name;
        let is_empty = index.is_empty();
        let file = SegmentFile {
            file,
            compressed_bytes: None,
        };
        let dir = &self.shared.dir;
        let open = IndexState::Open(index);
        let segment = Arc::new(Segment::existing(dir, name, open, file, corruptions));

        let mut state = self.shared.state.write();
        while state.segments.back().is_some_and(|last| last.name >= name) {
            state.segments.pop_back();
        }

        let last = if is_empty {
            let before = state.segments.back().map(|segment| segment.summary());
            before.map(|before| (before.last_term, RaftIndex(before.next_index.0 - 1)))
        } else {
            Some((summary.last_term, RaftIndex(summary.next_index.0 - 1)))
        };
        let purged = state.purged.map(|position| (position.term, position.index));
        let last = match (last, purged) {
            (Some((_, last_index)), Some((_, purged_index))) if last_index <= purged_index => {
                purged
            }
            (Some(last), _) => Some(last),
            (None, purged) => purged,
        };

        state.segments.push_back(segment.clone());
        state.planned_bytes = summary.size;
        state.tail.clear();
        state.last = last;
        state.end_offset = summary.end_offset;
        state.last_time_us = summary.time_us_max;
        state.written = last.map(|(_, index)| index);
        state.truncations += 1;
        state.recount_stored_bytes();
        drop(state);
        self.shared.indexes.set_last_read(Vec::new());

        let mut status = self.shared.status.lock();
        status.flushed = status.flushed.min(last.map(|(_, index)| index));
        drop(status);
        self.open = segment;
        last.map(|(term, index)| LogPosition {
            term,
            index,
            end_offset: summary.end_offset,
        })
    }

    /// Removes every entry up to `upto`. `requested` is the offset of the first record after that entry, if the caller
    /// knows it.
    pub(super) fn purge(
        &mut self,
        upto: RaftIndex,
        term: Option<Term>,
        requested: Option<Offset>,
    ) -> io::Result<()> {
        let state = self.shared.state.read();
        let purged = state.purged.map(|position| position.index);
        let last = state.last;
        drop(state);

        if Some(upto) <= purged {
            return Ok(());
        }

        let is_past_end = last.is_none_or(|(_, last_index)| upto > last_index);
        let position = if is_past_end {
            let end_offset = self.prepare_purge_past_end(requested)?;
            LogPosition {
                term: term.unwrap_or_default(),
                index: upto,
                end_offset,
            }
        } else {
            let (local_term, end_offset) = self.read_entry_end(upto)?;
            if let Some(requested) = requested
                && requested != end_offset
            {
                return Err(invalid_input(format!(
                    "cannot purge up to entry {upto}: the log has offset {end_offset} after it, \
                     not {requested}"
                )));
            }

            LogPosition {
                term: term.or(local_term).unwrap_or_default(),
                index: upto,
                end_offset,
            }
        };

        self.try_or_fail("purge", |writer| {
            writer.sync()?;
            writer
                .purge
                .save(&*writer.shared.disk, &encode_position(Some(position)))
        })?;
        if is_past_end {
            self.try_or_fail("begin a segment", |writer| {
                writer.restart_after_purge(position)
            })?;
        }
        self.drop_segments(position)
    }

    /// Prepares a purge that reaches past the end of the log, and returns the offset at which the log then continues.
    /// If the log has uncommitted records beyond that offset, it is truncated first. Without this truncation, an old
    /// segment could sort after the new empty one, because segments are sorted by their first offset.
    fn prepare_purge_past_end(&mut self, requested: Option<Offset>) -> io::Result<Offset> {
        let state = self.shared.state.read();
        let purged = state.purged.map(|position| position.index);
        let start = state.start_offset();
        let end = state.end_offset;
        drop(state);

        let requested = requested.unwrap_or(end);
        if requested < start {
            return Err(invalid_input(format!(
                "cannot purge up to offset {requested}: the log was already purged up to {start}"
            )));
        }

        if requested < end {
            self.truncate(purged)?;
        }
        Ok(requested)
    }

    /// Returns the term and the end offset of an entry. If the entry is the last one of a segment, it need not be read.
    fn read_entry_end(&self, index: RaftIndex) -> io::Result<(Option<Term>, Offset)> {
        let ends_with = {
            let state = self.shared.state.read();
            if index < state.first_index() {
                return Ok((None, state.start_offset()));
            }
            if let Some((last_term, last_index)) = state.last
                && last_index == index
            {
                return Ok((Some(last_term), state.end_offset));
            }
            state
                .segments
                .iter()
                .filter(|segment| segment.is_sealed())
                .map(|segment| segment.summary())
                .find(|summary| summary.next_index == index.next())
        };
        if let Some(summary) = ends_with {
            return Ok((Some(summary.last_term), summary.end_offset));
        }

        let batch = self.shared.batch_at(index).map_err(io::Error::other)?;
        let header = batch.ok_or(io::ErrorKind::NotFound)?.header;
        Ok((Some(header.term), header.end_offset()))
    }

    /// Begins an empty segment after a purge that goes past the log's end.
    fn restart_after_purge(&mut self, purged: LogPosition) -> io::Result<()> {
        let next = purged.index.next();
        let name = SegmentName::after(Some(self.open.name), purged.end_offset, next);
        let segment = Arc::new(Segment::planned(
            &self.shared.dir,
            name,
            next,
            purged.end_offset,
        ));

        self.seal()?;
        self.create_segment(&segment)?;

        let mut state = self.shared.state.write();
        state.segments.push_back(segment);
        state.planned_bytes = 0;
        state.tail.clear();
        state.last = Some((purged.term, purged.index));
        state.end_offset = purged.end_offset;
        state.written = Some(purged.index);
        state.truncations += 1;
        drop(state);

        let mut status = self.shared.status.lock();
        status.flushed = Some(purged.index);
        Ok(())
    }

    /// Makes the purge visible to all readers, and removes whole segments.
    pub(super) fn drop_segments(&mut self, purged: LogPosition) -> io::Result<()> {
        let mut obsolete = Vec::new();
        {
            let mut state = self.shared.state.write();
            state.purged = Some(purged);
            while state.segments.len() > 1
                && state.segments[0].is_sealed()
                && state.segments[0].summary().next_index <= purged.index.next()
            {
                obsolete.extend(state.segments.pop_front());
            }
            state.recount_stored_bytes();
        }

        // The log is correct even if a removal fails, because the next start removes the remaining segments.
        for segment in &obsolete {
            self.shared.indexes.evict(segment);
            remove_segment(&*self.shared.disk, &segment.path)?;
        }

        if obsolete.is_empty() {
            Ok(())
        } else {
            self.shared.disk.sync_dir(&self.shared.dir)
        }
    }
}

fn invalid_input(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message)
}
