//! The report that is returned when a log is opened.
//!
//! The report tells the operator what was found on disk. The broker uses it to decide what to do next.

use std::path::{Path, PathBuf};

use aklight_common::varint::{VarintReader, put_length_prefixed, put_varint};
use aklight_common::{Offset, RaftIndex, Term};

use crate::format::BatchStart;

/// A range of the log that can no longer be read, although it may have been acknowledged.
///
/// Its offsets and indexes are never used again. The log continues after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Corruption {
    /// The segment that holds the corruption.
    pub segment: PathBuf,
    /// The position in the segment where the corruption begins.
    pub position: u64,
    /// The number of corrupt bytes, or 0 if the bytes are missing.
    pub bytes: u64,
    /// The first offset that cannot be read.
    pub from: Offset,
    /// The first readable offset after the corruption. If there is none, the next offset to be written.
    pub resume: Offset,
    /// The first entry that cannot be read.
    pub from_index: RaftIndex,
    /// The first readable entry after the corruption. If there is none, the next entry to be written.
    pub resume_index: RaftIndex,
    /// The quarantine file with the corrupt bytes, or the segment itself if they could not be copied.
    pub file: PathBuf,
}

impl Corruption {
    /// Describes entries whose bytes are missing. `path` is their segment, or the log's directory if there is none.
    pub(crate) fn missing(path: &Path, from: BatchStart, resume: BatchStart) -> Self {
        Self {
            segment: path.to_owned(),
            position: 0,
            bytes: 0,
            from: from.offset,
            resume: resume.offset,
            from_index: from.index,
            resume_index: resume.index,
            file: path.to_owned(),
        }
    }

    /// Returns where the log continues after the corruption.
    pub(crate) const fn resume_start(&self) -> BatchStart {
        BatchStart {
            index: self.resume_index,
            offset: self.resume,
        }
    }

    /// Encodes the corruption for the index file of the segment. Paths are written without their directory, because the
    /// directory may be moved.
    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        for path in [&self.segment, &self.file] {
            put_length_prefixed(
                bytes,
                path.file_name().unwrap_or_default().as_encoded_bytes(),
            );
        }
        for number in [
            self.position,
            self.bytes,
            self.from.0,
            self.resume.0,
            self.from_index.0,
            self.resume_index.0,
        ] {
            put_varint(bytes, number);
        }
    }

    pub(crate) fn decode(reader: &mut VarintReader<'_>) -> Option<Self> {
        Some(Self {
            segment: reader.text()?.into(),
            file: reader.text()?.into(),
            position: reader.unsigned()?,
            bytes: reader.unsigned()?,
            from: Offset(reader.unsigned()?),
            resume: Offset(reader.unsigned()?),
            from_index: RaftIndex(reader.unsigned()?),
            resume_index: RaftIndex(reader.unsigned()?),
        })
    }

    /// Turns the file names in this value into full paths in the directory `dir`, and returns the value.
    pub(crate) fn with_dir(mut self, dir: &Path) -> Self {
        self.segment = dir.join(self.segment);
        self.file = dir.join(self.file);
        self
    }
}

/// The bytes of a torn, unacknowledged write after the last complete batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    /// The segment that ended with the torn write.
    pub segment: PathBuf,
    /// Where the segment was truncated.
    pub position: u64,
    /// The number of bytes that were truncated.
    pub bytes: u64,
    /// The quarantine file with the removed bytes. It is written only if they contain whole batches.
    pub file: Option<PathBuf>,
}

/// Acknowledged entries that are missing at the end of the log.
///
/// Until the entries are restored ([`repair`](crate::repair)), the broker must stay out of elections, because it could
/// become leader without them. As a second safeguard, the log still reports `upto_index` as its last entry. So even if
/// the broker does vote, it rejects a candidate that lacks the lost entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingTail {
    /// The first entry that is missing.
    pub from_index: RaftIndex,
    /// The last entry that was acknowledged.
    pub upto_index: RaftIndex,
    /// The term of the last acknowledged entry.
    pub term: Term,
}

/// A report of what was found and done when a log was opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// How many segments the log has.
    pub segments: usize,
    /// The number of bytes of the segments that had to be scanned and checked.
    pub scanned_bytes: u64,
    /// The segments whose index was rebuilt, because the index file was missing or did not match the
    /// segment.
    pub indexes_rebuilt: Vec<PathBuf>,
    /// The torn write that was truncated from the end of the log.
    pub torn: Option<TornTail>,
    /// The ranges of the log that can no longer be read.
    pub corruptions: Vec<Corruption>,
    /// The acknowledged entries that are missing at the end of the log.
    pub missing_tail: Option<MissingTail>,
    /// Whether the commit hint was missing or unreadable. Without it, a lost tail cannot be distinguished from a torn
    /// write.
    pub hint_lost: bool,
}

impl OpenReport {
    /// Returns whether the log is known to have lost no data.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.corruptions.is_empty() && !self.hint_lost
    }
}
