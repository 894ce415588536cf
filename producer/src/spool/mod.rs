//! The spool: stores samples on disk while no broker accepts them.
//!
//! The spool is a directory of segment files. Each segment is named by its first sequence number and by the producer id
//! (`crate::producer_id`) of its records: `00000000000000000001.NAME.RANDOM.spool`. Records are added to the newest
//! segment. Segments are read as a whole, the oldest first. A segment is deleted when a broker has acknowledged or
//! rejected every record in it. No file is therefore ever rewritten, and the segments that are left after a restart
//! contain records that may not have been stored.
//!
//! If only a part of a segment was sent before the restart, the segment is sent again from its start. The broker
//! deduplicates records by their sequence numbers, but only within a window of recent numbers. `SEGMENT_SPAN_MAX` and
//! the outbox's own limit keep the resent records within this window.
//!
//! ```text
//!  append ──► newest segment … oldest segment ──load_next──► sent, waiting for ACKs ──ack──► deleted
//! ```
//!
//! If the spool is full, the oldest segments are deleted, and their unsent records are
//! counted as lost.
//!
//! Invariants: segments are sorted and their sequences do not overlap; `bytes` is the sum of their sizes and
//! never above the limit; only one process at a time uses the directory (a lock file).
//!
//! A record survives a crash of the producer at once, and a crash of the host when `Spool::sync` has reached it.
#![expect(
    clippy::disallowed_methods,
    reason = "keeps samples on disk while no broker responds"
)]

mod segment;
mod sync;

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::fcntl::{Flock, FlockArg};
use tracing::warn;

use self::segment::{SegmentWriter, encode_frame};
use self::sync::AsyncSync;
use crate::docker::state_file;
use crate::record::OutgoingRecord;

/// The widest range of sequence numbers in one segment. After a restart the whole segment is resent, and a broker
/// recognizes duplicates only among recent sequence numbers. So this limit plus the limit for unacknowledged records
/// ([`crate::outbox::IN_FLIGHT_SPAN_MAX`]) must not exceed the broker's `SEQUENCE_WINDOW`.
pub(crate) const SEGMENT_SPAN_MAX: u64 = 4000;

/// The maximum size of a segment. It holds about 5,000 samples, which are read into memory at once.
const SEGMENT_BYTES_MAX: u64 = 1 << 20;
/// The smallest size limit for a segment file. The limit is a fraction of the spool's capacity, so without this minimum
/// a small spool would start a new file for each sample.
const SEGMENT_BYTES_MIN: u64 = 8 << 10;
/// The minimum number of segment files in a full spool. Deleting one file therefore removes at most about an eighth of
/// the samples.
const SEGMENTS_MIN: u64 = 8;

/// The smallest allowed capacity of a spool, in bytes. It is enough for eight segment files of the minimum
/// size.
pub(crate) const SPOOL_BYTES_MIN: u64 = SEGMENTS_MIN * SEGMENT_BYTES_MIN;

const EXTENSION: &str = "spool";
const LOCK_FILE: &str = "lock";

/// The reason why the spool cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    /// Another process uses the directory.
    #[error(
        "another producer uses the spool directory {0}: stop it, or give this one another --id or --spool-dir"
    )]
    Locked(PathBuf),
    /// The directory cannot be made, read or written.
    #[error("the spool directory {dir} cannot be used: specify a writable one with --spool-dir")]
    Unusable {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// Whether a producer creates files of this name in its spool directory.
pub(crate) fn is_spool_file(name: &str) -> bool {
    let is_segment = |extension: &str| matches!(extension, EXTENSION | "damaged");
    matches!(
        name,
        LOCK_FILE
            | state_file::FILE_NAME
            | crate::crash_count::FILE_NAME
            | crate::logs::pending_batch::FILE_NAME
            | crate::logs::stored_times::FILE_NAME
            | crate::logs::unfinished::FILE_NAME
    ) || name.rsplit('.').next().is_some_and(is_segment)
}

fn is_segment_path(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == EXTENSION)
}

/// Returns a file in `dir` that has the format of another version of AKLight. A directory that cannot be read has none;
/// [`Spool::open`] reports it.
pub(crate) fn find_other_format(dir: &Path) -> Option<PathBuf> {
    let mut paths = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
    paths.find(|path| {
        if path.ends_with(state_file::FILE_NAME) {
            return state_file::has_other_version(path);
        }
        is_segment_path(path) && parse_producer_id(path).is_none()
    })
}

/// The directory on disk with the samples that no broker has stored yet.
#[derive(Debug)]
pub struct Spool {
    dir: PathBuf,
    bytes_max: u64,
    segments: VecDeque<Segment>,
    writer: Option<SegmentWriter>,
    evicted: Vec<EvictedSegment>,
    syncs: AsyncSync,
    has_logged_sync_error: bool,
    _lock: Flock<File>,
}

#[derive(Debug)]
struct Segment {
    path: PathBuf,
    producer_id: Arc<str>,
    first: u64,
    last: u64,
    /// The number of records in this segment that no broker has acknowledged or rejected yet.
    unacked: u64,
    bytes: u64,
    /// Whether the records were already loaded for sending.
    loaded: bool,
    /// Whether it has changed since its last sync began.
    is_dirty: bool,
}

/// A segment that was evicted before brokers had stored all of its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EvictedSegment {
    /// The last sequence number in the evicted segment.
    pub last: u64,
    /// The number of records in the evicted segment that had not yet been loaded for sending. They are lost.
    pub unloaded: u64,
}

impl Spool {
    /// Opens or creates the directory and finds the segments that an earlier process left.
    ///
    /// # Errors
    /// When another process uses the directory, or the directory cannot be used.
    pub fn open(dir: &Path, bytes_max: u64) -> Result<Self, SpoolError> {
        let unusable = |source| SpoolError::Unusable {
            dir: dir.to_owned(),
            source,
        };
        fs::create_dir_all(dir).map_err(unusable)?;
        let lock = File::create(dir.join(LOCK_FILE)).map_err(unusable)?;
        let lock = Flock::lock(lock, FlockArg::LockExclusiveNonblock)
            .map_err(|_| SpoolError::Locked(dir.to_owned()))?;

        let mut spool = Self {
            dir: dir.to_owned(),
            bytes_max: bytes_max.max(SPOOL_BYTES_MIN),
            segments: VecDeque::new(),
            writer: None,
            evicted: Vec::new(),
            syncs: AsyncSync::default(),
            has_logged_sync_error: false,
            _lock: lock,
        };
        spool.recover_segments().map_err(unusable)?;
        Ok(spool)
    }

    fn recover_segments(&mut self) -> io::Result<()> {
        let mut segments = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if is_segment_path(&path)
                && let Some(segment) = recover_segment(path)?
            {
                segments.push(segment);
            }
        }

        segments.sort_by_key(|segment| segment.first);
        self.segments = segments.into();
        Ok(())
    }

    /// Returns the number of records that were not loaded for sending yet.
    pub(crate) fn unloaded(&self) -> u64 {
        self.segments
            .iter()
            .filter(|segment| !segment.loaded)
            .map(|segment| segment.unacked)
            .sum()
    }

    /// Whether there is a segment whose records were not loaded for sending yet.
    pub(crate) fn has_unloaded(&self) -> bool {
        self.segments.iter().any(|segment| !segment.loaded)
    }

    /// Returns the highest sequence number in the spool.
    pub(crate) fn last_sequence(&self) -> Option<u64> {
        self.segments.back().map(|segment| segment.last)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Adds a record after all others. Evicts the oldest segments if the spool is full; `take_evicted` returns them.
    ///
    /// # Errors
    /// When the record cannot be written. The spool then continues with a new segment.
    pub fn append(&mut self, record: &OutgoingRecord) -> io::Result<()> {
        debug_assert!(
            self.last_sequence()
                .is_none_or(|last| last < record.sequence)
        );

        let frame = encode_frame(record);
        self.evict_for(frame.len() as u64);
        self.roll_if_full(record, frame.len() as u64);
        if self.writer.is_none() {
            let index = self.segments.len();
            self.writer = Some(self.create_segment(index, record)?);
        }

        if let Some(writer) = &mut self.writer
            && let Err(error) = writer.append(&frame)
        {
            self.close_writer();
            return Err(error);
        }

        if let Some(newest) = self.segments.back_mut() {
            newest.last = record.sequence;
            newest.unacked += 1;
            newest.bytes += frame.len() as u64;
            newest.is_dirty = true;
        }
        Ok(())
    }

    /// Begins to sync the segments that have changed, unless the last sync still runs. It does not wait for the disk.
    pub(crate) fn sync(&mut self) {
        if let Err(error) = self.try_sync()
            && !std::mem::replace(&mut self.has_logged_sync_error, true)
        {
            warn!(
                "the spool cannot be synced ({error}): a crash of this host can lose its newest samples"
            );
        }
    }

    fn try_sync(&mut self) -> io::Result<()> {
        if !self.segments.iter().any(|segment| segment.is_dirty) || !self.syncs.is_finished()? {
            return Ok(());
        }

        // The directory has the names of new segments.
        self.syncs.start(&File::open(&self.dir)?)?;
        let dirty = self.segments.iter_mut().filter(|segment| segment.is_dirty);
        for segment in dirty.take(sync::FILES_MAX - 1) {
            segment.is_dirty = false;
            self.syncs.start(&File::open(&segment.path)?)?;
        }
        Ok(())
    }

    /// Saves records that were sent to a broker but not acknowledged, so that they can be sent again after a restart.
    /// They get their own segment, because they may be older than other records in the spool.
    ///
    /// # Errors
    /// When the records cannot be written. None of them is then in the spool.
    pub(crate) fn save_in_flight(&mut self, records: &[OutgoingRecord]) -> io::Result<()> {
        let (Some(first), Some(last)) = (records.first(), records.last()) else {
            return Ok(());
        };
        let frames: Vec<u8> = records.iter().flat_map(encode_frame).collect();
        self.evict_for(frames.len() as u64);

        let index = self
            .segments
            .partition_point(|segment| segment.first < first.sequence);

        // `self.writer` must always belong to the newest segment. If the new segment will be the newest, that writer is
        // closed first.
        if index == self.segments.len() {
            self.close_writer();
        }

        let mut writer = self.create_segment(index, first)?;
        if let Err(error) = writer.append(&frames) {
            self.remove(index);
            return Err(error);
        }

        let segment = &mut self.segments[index];
        segment.last = last.sequence;
        segment.unacked = records.len() as u64;
        segment.bytes = writer.bytes();
        segment.loaded = true;
        Ok(())
    }

    /// Returns the segments that were evicted since the last call, the oldest first.
    pub(crate) fn take_evicted(&mut self) -> Vec<EvictedSegment> {
        std::mem::take(&mut self.evicted)
    }

    /// Loads the oldest segment that has not been loaded yet, and returns its records for sending. Returns an empty
    /// list if there is no such segment.
    pub(crate) fn load_next(&mut self) -> Vec<OutgoingRecord> {
        while let Some(index) = self.segments.iter().position(|segment| !segment.loaded) {
            if index + 1 == self.segments.len() {
                // Later records must go into a new segment, because the current one is now being loaded for sending.
                self.close_writer();
            }
            let segment = &mut self.segments[index];
            let records = match segment::read(&segment.path, &segment.producer_id) {
                Ok(content) => content.records,
                Err(error) => {
                    warn!(
                        "{} samples in {} cannot be read: {error}",
                        segment.unacked,
                        segment.path.display()
                    );
                    Vec::new()
                }
            };

            segment.loaded = true;
            segment.unacked = records.len() as u64;
            if !records.is_empty() {
                return records;
            }
            self.remove(index);
        }
        Vec::new()
    }

    /// Marks a record as acknowledged or rejected by a broker. Deletes its segment once that holds for all records in
    /// it.
    pub(crate) fn ack(&mut self, sequence: u64) {
        let contains = |segment: &Segment| {
            segment.loaded && (segment.first..=segment.last).contains(&sequence)
        };
        let Some(index) = self.segments.iter().position(contains) else {
            return;
        };
        let segment = &mut self.segments[index];
        segment.unacked = segment.unacked.saturating_sub(1);
        if segment.unacked == 0 {
            self.remove(index);
        }
    }

    /// Changes the producer id of the stored records from `from` to `to`, on disk too.
    pub(crate) fn reassign_producer_id(&mut self, from: &str, to: &Arc<str>) {
        for segment in self
            .segments
            .iter_mut()
            .filter(|segment| *segment.producer_id == *from)
        {
            let path = self.dir.join(file_name(segment.first, to));
            match fs::rename(&segment.path, &path) {
                Ok(()) => segment.path = path,
                // The file keeps its old name, so after a restart its records are sent under the old producer id.
                // Brokers detect duplicates by producer id, so they may then store some of these records twice.
                Err(error) => warn!("{} cannot be renamed: {error}", segment.path.display()),
            }
            segment.producer_id = to.clone();
        }
    }

    fn evict_for(&mut self, bytes: u64) {
        while self.bytes() + bytes > self.bytes_max
            && let Some(oldest) = self.segments.front()
        {
            let unloaded = if oldest.loaded { 0 } else { oldest.unacked };
            self.evicted.push(EvictedSegment {
                last: oldest.last,
                unloaded,
            });
            self.remove(0);
        }
    }

    fn roll_if_full(&mut self, next: &OutgoingRecord, bytes: u64) {
        let bytes_max = (self.bytes_max / SEGMENTS_MIN).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        let full = self.segments.back().is_some_and(|newest| {
            newest.bytes + bytes > bytes_max
                || next.sequence - newest.first >= SEGMENT_SPAN_MAX
                || next.producer_id != newest.producer_id
        });
        if full {
            self.close_writer();
        }
    }

    fn close_writer(&mut self) {
        self.writer = None;
    }

    fn create_segment(
        &mut self,
        index: usize,
        record: &OutgoingRecord,
    ) -> io::Result<SegmentWriter> {
        let first = record.sequence;
        let producer_id = record.producer_id.clone();
        let path = self.dir.join(file_name(first, &producer_id));
        let writer = SegmentWriter::create(&path)?;
        let segment = Segment {
            path,
            producer_id,
            first,
            last: first,
            unacked: 0,
            bytes: writer.bytes(),
            loaded: false,
            is_dirty: true,
        };
        self.segments.insert(index, segment);
        Ok(writer)
    }

    fn remove(&mut self, index: usize) {
        if index + 1 == self.segments.len() {
            self.close_writer();
        }
        if let Some(segment) = self.segments.remove(index)
            && let Err(error) = fs::remove_file(&segment.path)
        {
            // A segment that cannot be removed does no harm. It is sent again after a restart, and the broker discards
            // the duplicates.
            warn!("{} cannot be removed: {error}", segment.path.display());
        }
    }
}

/// Returns the file name of a segment. The sequence number is padded to twenty digits, so that names sort in numeric
/// order.
fn file_name(first: u64, producer_id: &str) -> String {
    format!("{first:020}.{producer_id}.{EXTENSION}")
}

/// Returns the producer id that is part of a segment file's name.
fn parse_producer_id(path: &Path) -> Option<Arc<str>> {
    let (_, producer_id) = path.file_stem()?.to_str()?.split_once('.')?;
    Some(producer_id.into())
}

/// Reads a segment that an earlier process left. Returns `None` if it contains no record that can be sent.
fn recover_segment(path: PathBuf) -> io::Result<Option<Segment>> {
    let Some(producer_id) = parse_producer_id(&path) else {
        return Ok(None);
    };
    let content = segment::read(&path, &producer_id)?;
    if content.corrupt_bytes > 0 {
        warn!(
            "{} ends in {} corrupt bytes, which are ignored",
            path.display(),
            content.corrupt_bytes
        );
    }

    let (Some(first), Some(last)) = (content.records.first(), content.records.last()) else {
        if content.corrupt_bytes == 0 {
            fs::remove_file(&path)?;
        } else {
            // The file is renamed and not deleted, so that a user can examine it.
            fs::rename(&path, path.with_extension("damaged"))?;
        }
        return Ok(None);
    };

    let bytes = fs::metadata(&path)?.len();
    Ok(Some(Segment {
        path,
        producer_id,
        first: first.sequence,
        last: last.sequence,
        unacked: content.records.len() as u64,
        bytes,
        loaded: false,
        is_dirty: true,
    }))
}

#[cfg(test)]
mod tests;
