//! The errors of the log, one enum for each operation, with messages that a user can act on.

use std::io;
use std::path::PathBuf;

use aklight_common::{Offset, RaftIndex, Term};

use crate::format::BODY_BYTES_MAX;

/// Why a log could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has the log open.
    #[error("{} is in use by another process: stop it, or use another directory", dir.display())]
    InUse {
        /// The log's directory.
        dir: PathBuf,
    },
    /// A file system operation failed.
    #[error("cannot {operation} {}: check that the directory exists and belongs to this user, and that its disk has free space", path.display())]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The file or directory of the operation.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The file `vote` (Raft's vote) or `purged` (the last purged entry) cannot be used. Each stores two copies of its
    /// value. Either both copies are corrupt, or the file is missing.
    #[error("{} is missing or corrupt, so this log cannot vote or append; \
             restore the file from a backup, or move the directory away and start the broker without it", path.display())]
    MetadataCorrupt {
        /// The file.
        path: PathBuf,
    },
}

/// Why the log refused an operation.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The log was closed.
    #[error("the log is closed")]
    Closed,
    /// A write or a sync failed earlier.
    #[error("the log refuses writes until it is opened again: {0}")]
    Failed(String),
    /// The index of a new entry does not follow the last one.
    #[error("entry {got} does not follow the last entry: the log expects entry {expected}")]
    IndexGap {
        /// The index that the log expected.
        expected: RaftIndex,
        /// The index of the new entry.
        got: RaftIndex,
    },
    /// The term of a new entry is below the last entry's.
    #[error("term {got} is below term {last} of the last entry")]
    TermRegression {
        /// The last entry's term.
        last: Term,
        /// The term of the new entry.
        got: Term,
    },
    /// An entry contains records, although its kind does not allow records.
    #[error("entry {0} contains records, but entries of its kind have none")]
    NoRecordsInKind(RaftIndex),
    /// The body of an entry is longer than the format allows.
    #[error("the body of entry {index} has {bytes} bytes, but the limit is {BODY_BYTES_MAX}")]
    TooLarge {
        /// The index of the entry.
        index: RaftIndex,
        /// The size of the body in bytes.
        bytes: usize,
    },
    /// A metadata file of the log, such as the checkpoint, could not be read.
    #[error("cannot read {}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
}

/// Why batches could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The offset or entry is older than the first one that is kept.
    #[error("offset or entry {requested} is no longer retained: the first offset is {first}")]
    Purged {
        /// The offset or the Raft index that was requested.
        requested: u64,
        /// The log start offset.
        first: Offset,
    },
    /// The offset or entry is past the end of the log.
    #[error("the log ends before {requested}: its next offset is {end}")]
    BeyondEnd {
        /// The offset or the index that was requested.
        requested: u64,
        /// The next offset to be written.
        end: Offset,
    },
    /// The bytes on disk differ from those that were written. The records in them are lost in this log. Everything from
    /// `resume` on can be read.
    #[error("offsets {from} to {resume} (exclusive) are corrupt on disk; \
             the corrupt bytes are saved in {}", file.display())]
    Corrupt {
        /// The first offset that cannot be read.
        from: Offset,
        /// The next offset that can be read.
        resume: Offset,
        /// The next entry that can be read.
        resume_index: RaftIndex,
        /// The file that holds the corrupt bytes.
        file: PathBuf,
    },
    /// The file system could not read a segment.
    #[error("cannot read {}", path.display())]
    Io {
        /// The segment.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
}

/// Why the disk space check refused more data.
#[derive(Debug, thiserror::Error)]
pub enum DiskSpaceError {
    /// The file system is (nearly) full.
    #[error("{} has {free} bytes free and needs {needed}: free some space, \
             or lower the retention", dir.display())]
    Full {
        /// The log's directory.
        dir: PathBuf,
        /// Bytes that are free.
        free: u64,
        /// Bytes that are needed, the reserve for metadata included.
        needed: u64,
    },
    /// The free space could not be determined.
    #[error("cannot determine the free space of {}", dir.display())]
    Unknown {
        /// The log's directory.
        dir: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
}

impl DiskSpaceError {
    /// Whether writing `bytes` despite this error would leave at least `percent` percent of the reserved space free.
    #[must_use]
    pub const fn leaves_reserve(&self, percent: u64, bytes: u64) -> bool {
        matches!(self, Self::Full { free, needed, .. } if *free >= *needed / 100 * percent + bytes)
    }
}
