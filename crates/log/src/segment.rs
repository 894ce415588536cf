//! Segments, the files that hold the batches of a log. This module defines their names and the metadata
//! that is kept in memory.
//!
//! The name is the offset of the segment's first record in twenty digits, so that names sort in the order of the log.
//! If a segment begins with entries that have no records, its name is the offset of the next record. A new segment can
//! therefore have the same offset as the previous one. The new segment's name then also contains the Raft index of its
//! first entry: `00000000000000000042-00000000000000001337.log`. So no two segments have the same name, and the names
//! still sort in the order of the log. A segment that is begun empty, by `Log::roll`, always has the index in its name.
//!
//! The last segment is *open* (Kafka's active segment): the writer appends to it, and its index is in memory.
//! All others are *sealed*: their content never changes, and only a [`SegmentSummary`] of each is kept in memory. Their
//! files may be compressed.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use aklight_common::{Offset, RaftIndex};
use parking_lot::{Mutex, RwLock};

use crate::compressed::SegmentFile;
use crate::disk::DiskFile;
use crate::index::{SegmentIndex, SegmentSummary};
use crate::open_report::Corruption;

const DIGITS: usize = 20;

/// The name of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub offset: Offset,
    /// The Raft index of the segment's first entry. It is set if the offset alone would not be a unique name, or if
    /// `Log::roll` began the segment.
    pub index: Option<RaftIndex>,
}

impl SegmentName {
    /// The name of the first segment of a log.
    pub(crate) const FIRST: Self = Self {
        offset: Offset(0),
        index: None,
    };

    /// Returns the name for a segment whose first entry has `offset` and `index`. `before` is the name of the previous
    /// segment.
    pub(crate) fn after(before: Option<Self>, offset: Offset, index: RaftIndex) -> Self {
        let is_taken = before.is_some_and(|before| before.offset >= offset);
        Self {
            offset,
            index: is_taken.then_some(index),
        }
    }

    pub(crate) fn file_name(self) -> String {
        format!("{self}.log")
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0DIGITS$}", self.offset.0)?;
        if let Some(index) = self.index {
            write!(f, "-{:0DIGITS$}", index.0)?;
        }
        Ok(())
    }
}

impl FromStr for SegmentName {
    type Err = ();

    /// Parses the name of a segment's file. Any other file name is an error.
    fn from_str(file: &str) -> Result<Self, ()> {
        let stem = file.strip_suffix(".log").ok_or(())?;
        let (offset, index) = match stem.split_once('-') {
            Some((offset, index)) => (offset, Some(RaftIndex(parse_digits(index)?))),
            None => (stem, None),
        };
        Ok(Self {
            offset: Offset(parse_digits(offset)?),
            index,
        })
    }
}

fn parse_digits(text: &str) -> Result<u64, ()> {
    let is_valid = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_valid {
        text.parse().map_err(|_| ())
    } else {
        Err(())
    }
}

/// Returns the path of the file that holds a segment's index.
pub(crate) fn index_path(segment: &Path) -> PathBuf {
    segment.with_extension("index")
}

/// What is kept in memory about a segment's batches: the whole index while the segment is open for appends, and only a
/// summary once it is sealed.
pub(crate) enum IndexState {
    Open(SegmentIndex),
    Sealed(SegmentSummary),
}

impl IndexState {
    fn summary(&self) -> SegmentSummary {
        match self {
            Self::Open(index) => *index.summary(),
            Self::Sealed(summary) => *summary,
        }
    }
}

/// A segment. It is shared by `LogState`, the writer and the readers.
pub(crate) struct Segment {
    pub name: SegmentName,
    pub path: PathBuf,
    pub base_offset: Offset,
    /// The index of the segment's first entry. It may change until the first batch is appended, because an empty log
    /// may begin at any index.
    first_index: AtomicU64,
    /// The file, once the writer has created it. Until then every batch is in memory.
    file: OnceLock<Arc<dyn DiskFile>>,
    /// The number of bytes that the file takes on disk, if it is compressed.
    compressed_bytes: Option<u64>,
    /// Set when compression of the segment was abandoned, so that it is not retried.
    pub skip_compression: AtomicBool,
    pub index_state: RwLock<IndexState>,
    /// The known corruption, including corruption that readers found and that the index does not list.
    pub corruptions: Mutex<Vec<Corruption>>,
}

impl Segment {
    /// Creates a segment that has no file yet.
    pub(crate) fn planned(dir: &Path, name: SegmentName, index: RaftIndex, offset: Offset) -> Self {
        Self::new(
            dir,
            name,
            IndexState::Open(SegmentIndex::new(index, offset)),
        )
    }

    /// Creates a segment whose file is on disk.
    pub(crate) fn existing(
        dir: &Path,
        name: SegmentName,
        index_state: IndexState,
        file: SegmentFile,
        corruptions: Vec<Corruption>,
    ) -> Self {
        let mut segment = Self::new(dir, name, index_state);
        segment.compressed_bytes = file.compressed_bytes;
        segment.set_file(file.file);
        *segment.corruptions.lock() = corruptions;
        segment
    }

    fn new(dir: &Path, name: SegmentName, index_state: IndexState) -> Self {
        let summary = index_state.summary();
        Self {
            name,
            path: dir.join(name.file_name()),
            base_offset: summary.base_offset,
            first_index: AtomicU64::new(summary.first_index.0),
            file: OnceLock::new(),
            compressed_bytes: None,
            skip_compression: AtomicBool::new(false),
            index_state: RwLock::new(index_state),
            corruptions: Mutex::new(Vec::new()),
        }
    }

    pub(crate) fn first_index(&self) -> RaftIndex {
        // `Relaxed` is enough, because the value is written and read under the lock on the log's state.
        RaftIndex(self.first_index.load(Ordering::Relaxed))
    }

    /// Sets the index at which the entries of an empty segment will begin.
    pub(crate) fn set_first_index(&self, index: RaftIndex) {
        self.first_index.store(index.0, Ordering::Relaxed);
    }

    pub(crate) fn file(&self) -> Option<&Arc<dyn DiskFile>> {
        self.file.get()
    }

    pub(crate) fn set_file(&self, file: Arc<dyn DiskFile>) {
        let is_first = self.file.set(file).is_ok();
        debug_assert!(is_first, "a segment gets its file once");
    }

    /// Returns a summary of the written batches.
    pub(crate) fn summary(&self) -> SegmentSummary {
        self.index_state.read().summary()
    }

    pub(crate) const fn is_compressed(&self) -> bool {
        self.compressed_bytes.is_some()
    }

    /// Returns the number of bytes that the segment takes on disk, without preallocated space.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.compressed_bytes.unwrap_or_else(|| self.summary().size)
    }

    /// Returns the known corruption that begins at a position.
    pub(crate) fn corruption_at(&self, position: u64) -> Option<Corruption> {
        self.corruptions
            .lock()
            .iter()
            .find(|corruption| corruption.position == position)
            .cloned()
    }

    pub(crate) fn is_sealed(&self) -> bool {
        matches!(&*self.index_state.read(), IndexState::Sealed(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_sort_in_log_order() {
        let mut names = Vec::new();
        for (offset, index) in [(0, 0), (0, 5), (0, 9), (7, 12), (7, 20), (1000, 21)] {
            let name = SegmentName::after(names.last().copied(), Offset(offset), RaftIndex(index));
            assert_eq!(name.file_name().parse(), Ok(name));
            names.push(name);
        }

        assert!(names.is_sorted() && names.windows(2).all(|pair| pair[0] != pair[1]));
        let mut files: Vec<_> = names.iter().map(|name| name.to_string()).collect();
        files.sort();
        let expected: Vec<_> = names.iter().map(|name| name.to_string()).collect();
        assert_eq!(files, expected);
        assert_eq!(names[0].file_name(), "00000000000000000000.log");
        assert_eq!(
            names[1].file_name(),
            "00000000000000000000-00000000000000000005.log"
        );
    }

    #[test]
    fn other_files_are_not_segments() {
        for name in [
            "vote",
            "0.log",
            "00000000000000000000.index",
            "+0000000000000000000.log",
        ] {
            assert_eq!(name.parse::<SegmentName>(), Err(()), "{name}");
        }
    }
}
