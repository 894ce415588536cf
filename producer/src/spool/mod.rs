//! The spool: stores samples on disk while no broker accepts them.
//!
//! The spool is a folder of files, which are called segments. Each segment is named by its first sequence
//! number and by the sender ([`crate::sender`]) of its records: `00000000000000000001.NAME.RANDOM.spool`.
//! Records are added to the newest segment. Segments are read as a whole, the oldest first. A segment is
//! deleted when a broker has answered for every record in it. No file is therefore ever rewritten, and the
//! segments that are left after a restart contain records that may not have been stored.
//!
//! If only a part of a segment was sent before the restart, the segment is sent again from its start. The
//! broker recognizes the repeated records by their sequence numbers, but it remembers only a window of recent
//! numbers. [`SEGMENT_SPAN_MAX`] and the outbox's own limit keep the repeated records within this window.
//!
//! ```text
//!  append ──► newest segment … oldest segment ──load_next──► sent, waiting for answers ──done──► deleted
//! ```
//!
//! If there is no room for a new record, the oldest segments are deleted, and their unsent records are
//! counted as lost.
//!
//! Invariants: segments are sorted and their sequences do not overlap; `bytes` is the sum of their sizes and
//! never above the limit; only one process at a time uses the folder (a lock file).
//!
//! The spool does not call fsync, because the producer's loop must not wait for the disk. The samples survive
//! a crash of the producer, but not a crash of the machine.

mod segment;

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::fcntl::{Flock, FlockArg};
use tracing::warn;

use self::segment::{SegmentWriter, frame};
use crate::docker::roster;
use crate::outgoing::Outgoing;

/// The widest range of sequence numbers in one spool file. After a restart the whole file is resent, and a broker
/// recognizes duplicates only among recent sequence numbers. So this limit plus the limit for unanswered records
/// ([`crate::outbox::IN_FLIGHT_SPAN_MAX`]) must not exceed the broker's `SEQUENCE_WINDOW`.
pub const SEGMENT_SPAN_MAX: u64 = 4000;

/// The maximum size of a segment, which is one file of the spool. It holds about 5,000 samples, which are read into
/// memory at once.
const SEGMENT_BYTES_MAX: u64 = 1 << 20;
/// The smallest size limit for a segment file. The limit is a fraction of the spool's capacity, so without this minimum
/// a small spool would start a new file for each sample.
const SEGMENT_BYTES_MIN: u64 = 8 << 10;
/// The minimum number of segment files in a full spool. Deleting one file therefore removes at most about an eighth of
/// the samples.
const SEGMENTS_MIN: u64 = 8;

/// The smallest allowed capacity of a spool, in bytes. It is enough for eight segment files of the minimum
/// size.
pub const SPOOL_BYTES_MIN: u64 = SEGMENTS_MIN * SEGMENT_BYTES_MIN;

const EXTENSION: &str = "spool";
const LOCK_FILE: &str = "lock";

/// The reason why the spool cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    /// Another process uses the folder.
    #[error(
        "another producer uses the spool folder {0}: stop it, or give this one another --id or --spool-dir"
    )]
    Taken(PathBuf),
    /// The folder cannot be made, read or written.
    #[error("the spool folder {folder} cannot be used: name a writable one with --spool-dir")]
    Unusable {
        /// The folder.
        folder: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// Whether a producer creates files of this name in its spool folder. The name `sequences` is included because earlier
/// versions created such a file.
#[must_use]
pub fn is_ours(name: &str) -> bool {
    let is_segment = |extension: &str| matches!(extension, EXTENSION | "damaged");
    matches!(name, LOCK_FILE | roster::FILE | "sequences")
        || name.rsplit('.').next().is_some_and(is_segment)
}

/// The folder on disk with the samples that no broker has stored yet.
#[derive(Debug)]
pub struct Spool {
    folder: PathBuf,
    bytes_max: u64,
    segments: VecDeque<Segment>,
    writer: Option<SegmentWriter>,
    evicted: Vec<Evicted>,
    _lock: Flock<File>,
}

#[derive(Debug)]
struct Segment {
    path: PathBuf,
    sender: Arc<str>,
    first: u64,
    last: u64,
    /// The number of records in this file that no broker has acknowledged or refused yet.
    waiting: u64,
    bytes: u64,
    /// Whether the records were already handed out for sending.
    loaded: bool,
}

/// A file of the spool that was deleted for lack of room before brokers had stored all of its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Evicted {
    /// The last sequence number in the deleted file.
    pub last: u64,
    /// The number of records in the deleted file that had not yet been loaded for sending. They are lost.
    pub unloaded: u64,
}

impl Spool {
    /// Opens or creates the folder and finds the files (segments) that an earlier process left. A segment's file name
    /// includes the sender name (producer id) of its records. Files of release 0.1 lack that name, so `sender_before`
    /// is used for them.
    ///
    /// # Errors
    /// When another process uses the folder, or the folder cannot be used.
    pub fn open(folder: &Path, bytes_max: u64, sender_before: &str) -> Result<Self, SpoolError> {
        let unusable = |source| SpoolError::Unusable { folder: folder.to_owned(), source };
        fs::create_dir_all(folder).map_err(unusable)?;
        let lock = File::create(folder.join(LOCK_FILE)).map_err(unusable)?;
        let lock = Flock::lock(lock, FlockArg::LockExclusiveNonblock)
            .map_err(|_| SpoolError::Taken(folder.to_owned()))?;
        let mut spool = Self {
            folder: folder.to_owned(),
            bytes_max: bytes_max.max(SPOOL_BYTES_MIN),
            segments: VecDeque::new(),
            writer: None,
            evicted: Vec::new(),
            _lock: lock,
        };
        spool.find_segments(&sender_before.into()).map_err(unusable)?;
        Ok(spool)
    }

    fn find_segments(&mut self, sender_before: &Arc<str>) -> io::Result<()> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == EXTENSION)
                && let Some(segment) = find_segment(path, sender_before)?
            {
                found.push(segment);
            }
        }
        found.sort_by_key(|segment| segment.first);
        self.segments = found.into();
        Ok(())
    }

    /// Returns the number of records that were not handed out for sending yet.
    #[must_use]
    pub fn unloaded(&self) -> u64 {
        let unloaded = self.segments.iter().filter(|segment| !segment.loaded);
        unloaded.map(|segment| segment.waiting).sum()
    }

    /// Whether there is a file whose records were not handed out for sending yet.
    #[must_use]
    pub fn has_unloaded(&self) -> bool {
        self.segments.iter().any(|segment| !segment.loaded)
    }

    /// Returns the highest sequence number in the spool.
    #[must_use]
    pub fn last_sequence(&self) -> Option<u64> {
        self.segments.back().map(|segment| segment.last)
    }

    /// Returns the size on disk in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Adds a record after all others. Deletes the oldest files (segments) if there is no room. Call
    /// [`Self::take_evicted`] to learn which files were deleted.
    ///
    /// # Errors
    /// When the record cannot be written. The spool then continues with a new segment.
    pub fn append(&mut self, record: &Outgoing) -> io::Result<()> {
        debug_assert!(self.last_sequence().is_none_or(|last| last < record.sequence));
        let frame = frame(record);
        self.make_room(frame.len() as u64);
        self.close_when_full(record, frame.len() as u64);
        if self.writer.is_none() {
            let at = self.segments.len();
            self.writer = Some(self.create_segment(at, record)?);
        }
        if let Some(writer) = &mut self.writer
            && let Err(error) = writer.append(&frame)
        {
            self.close();
            return Err(error);
        }
        if let Some(newest) = self.segments.back_mut() {
            newest.last = record.sequence;
            newest.waiting += 1;
            newest.bytes += frame.len() as u64;
        }
        Ok(())
    }

    /// Saves records that were sent to a broker but not answered, so that they can be sent again after a restart. They
    /// get their own file, because they may be older than other records in the spool.
    ///
    /// # Errors
    /// When the records cannot be written. None of them is then in the spool.
    pub fn keep_sent(&mut self, records: &[Outgoing]) -> io::Result<()> {
        let (Some(first), Some(last)) = (records.first(), records.last()) else { return Ok(()) };
        let frames: Vec<u8> = records.iter().flat_map(frame).collect();
        self.make_room(frames.len() as u64);
        let at = self.segments.partition_point(|segment| segment.first < first.sequence);
        // `self.writer` must always belong to the newest file. If the new file will be the newest, that writer is
        // closed first.
        if at == self.segments.len() {
            self.close();
        }
        let mut writer = self.create_segment(at, first)?;
        if let Err(error) = writer.append(&frames) {
            self.remove(at);
            return Err(error);
        }
        let kept = &mut self.segments[at];
        kept.last = last.sequence;
        kept.waiting = records.len() as u64;
        kept.bytes = writer.bytes();
        kept.loaded = true;
        Ok(())
    }

    /// Returns the files that were deleted for lack of room since the last call, the oldest first.
    pub fn take_evicted(&mut self) -> Vec<Evicted> {
        std::mem::take(&mut self.evicted)
    }

    /// Loads the oldest file that has not been loaded yet, and returns its records for sending. Returns an empty list
    /// if there is no such file.
    pub fn load_next(&mut self) -> Vec<Outgoing> {
        while let Some(at) = self.segments.iter().position(|segment| !segment.loaded) {
            if at + 1 == self.segments.len() {
                // Later records must go into a new file, because the current file is now being loaded for sending.
                self.close();
            }
            let segment = &mut self.segments[at];
            let records = match segment::read(&segment.path, &segment.sender) {
                Ok(content) => content.records,
                Err(error) => {
                    warn!(
                        "{} samples in {} cannot be read: {error}",
                        segment.waiting,
                        segment.path.display()
                    );
                    Vec::new()
                }
            };
            segment.loaded = true;
            segment.waiting = records.len() as u64;
            if !records.is_empty() {
                return records;
            }
            self.remove(at);
        }
        Vec::new()
    }

    /// Marks a record as answered by a broker. Deletes the file that contains the record once all records in that
    /// file are answered.
    pub fn done(&mut self, sequence: u64) {
        let holds = |segment: &Segment| {
            segment.loaded && (segment.first..=segment.last).contains(&sequence)
        };
        let Some(at) = self.segments.iter().position(holds) else { return };
        let segment = &mut self.segments[at];
        segment.waiting = segment.waiting.saturating_sub(1);
        if segment.waiting == 0 {
            self.remove(at);
        }
    }

    /// Changes the sender name of the stored records from `from` to `to`, on disk too.
    pub fn hand_over(&mut self, from: &str, to: &Arc<str>) {
        for segment in self.segments.iter_mut().filter(|segment| *segment.sender == *from) {
            let path = self.folder.join(file_name(segment.first, to));
            match fs::rename(&segment.path, &path) {
                Ok(()) => segment.path = path,
                // The file keeps its old name, so after a restart its records are sent under the old producer id.
                // Brokers detect duplicates by producer id, so they may then store some of these records twice.
                Err(error) => warn!("{} cannot be renamed: {error}", segment.path.display()),
            }
            segment.sender = to.clone();
        }
    }

    fn make_room(&mut self, bytes: u64) {
        while self.bytes() + bytes > self.bytes_max
            && let Some(oldest) = self.segments.front()
        {
            let unloaded = if oldest.loaded { 0 } else { oldest.waiting };
            self.evicted.push(Evicted { last: oldest.last, unloaded });
            self.remove(0);
        }
    }

    fn close_when_full(&mut self, next: &Outgoing, bytes: u64) {
        let bytes_max = (self.bytes_max / SEGMENTS_MIN).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        let full = self.segments.back().is_some_and(|newest| {
            newest.bytes + bytes > bytes_max
                || next.sequence - newest.first >= SEGMENT_SPAN_MAX
                || next.sender != newest.sender
        });
        if full {
            self.close();
        }
    }

    fn close(&mut self) {
        self.writer = None;
    }

    fn create_segment(&mut self, at: usize, record: &Outgoing) -> io::Result<SegmentWriter> {
        let (first, sender) = (record.sequence, record.sender.clone());
        let path = self.folder.join(file_name(first, &sender));
        let writer = SegmentWriter::create(&path)?;
        let bytes = writer.bytes();
        let segment =
            Segment { path, sender, first, last: first, waiting: 0, bytes, loaded: false };
        self.segments.insert(at, segment);
        Ok(writer)
    }

    fn remove(&mut self, at: usize) {
        if at + 1 == self.segments.len() {
            self.close();
        }
        if let Some(segment) = self.segments.remove(at)
            && let Err(error) = fs::remove_file(&segment.path)
        {
            // A segment that cannot be removed does no harm. It is sent again after a restart, and the
            // broker recognizes the repeated records.
            warn!("{} cannot be removed: {error}", segment.path.display());
        }
    }
}

/// Returns the file name of a segment. The sequence number is padded to twenty digits, so that names sort in numeric
/// order.
fn file_name(first: u64, sender: &str) -> String {
    format!("{first:020}.{sender}.{EXTENSION}")
}

/// Returns the sender name (the producer id for the file's records) that is part of a segment file's name.
fn sender_of(path: &Path) -> Option<Arc<str>> {
    let (_, sender) = path.file_stem()?.to_str()?.split_once('.')?;
    Some(sender.into())
}

/// Reads a segment that an earlier process left. Returns `None` if it contains no record that can be sent.
fn find_segment(path: PathBuf, sender_before: &Arc<str>) -> io::Result<Option<Segment>> {
    let sender = sender_of(&path).unwrap_or_else(|| sender_before.clone());
    let content = segment::read(&path, &sender)?;
    if content.damaged_bytes > 0 {
        warn!(
            "{} ends in {} bytes that are not a sample: they are ignored",
            path.display(),
            content.damaged_bytes
        );
    }
    let (Some(first), Some(last)) = (content.records.first(), content.records.last()) else {
        if content.damaged_bytes == 0 {
            fs::remove_file(&path)?;
        } else {
            // The file is renamed and not deleted, so that a user can examine it.
            fs::rename(&path, path.with_extension("damaged"))?;
        }
        return Ok(None);
    };
    let bytes = fs::metadata(&path)?.len();
    let waiting = content.records.len() as u64;
    let (first, last) = (first.sequence, last.sequence);
    Ok(Some(Segment { path, sender, first, last, waiting, bytes, loaded: false }))
}

#[cfg(test)]
mod tests;
