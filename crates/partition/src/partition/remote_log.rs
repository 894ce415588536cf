//! The replicated record of what a partition has in the object store. `retention/tiering.rs` changes it.

use aklight_common::RaftIndex;
use aklight_raft::BASE_FILE_SUFFIX;
use serde::{Deserialize, Serialize};

use crate::base::StoredFile;

/// A verified object with all records of some consecutive log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteSegment {
    /// The local file that describes the object.
    pub file: StoredFile,
    /// The index of the first entry.
    pub first_index: u64,
    /// The index of the last entry.
    pub last_index: u64,
}

/// The part of an object's name that is known before its upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadId {
    /// The first offset of the object.
    pub first: u64,
    /// The term of the leader that uploads it.
    pub term: u64,
}

impl UploadId {
    /// Parses the name of an object with records. Returns `None` for any other name.
    pub fn from_object_name(name: &str) -> Option<Self> {
        let mut parts = name.strip_suffix(BASE_FILE_SUFFIX)?.split('-');
        let first = parts.next()?.parse().ok()?;
        let term = parts.next()?.parse().ok()?;
        Some(Self { first, term })
    }

    fn of(file: StoredFile) -> Self {
        Self {
            first: file.first,
            term: file.object.map_or(0, |object| object.term),
        }
    }
}

/// A change of a [`RemoteLog`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemoteLogChange {
    /// Announces an upload, so that its object can be deleted if it is never added.
    Begin(UploadId),
    /// Adds an object whose upload is verified.
    Add(RemoteSegment),
    /// Records that the unused objects of these uploads are deleted.
    Forget(Vec<UploadId>),
    /// Ends the use of the segments with these first offsets, and of the blocks up to this day.
    Delete {
        /// The first offset of each segment.
        segments: Vec<u64>,
        /// The last day of the blocks, counted from the Unix epoch.
        last_day: Option<i64>,
    },
}

/// The committed uploads of a partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteLog {
    /// The segments that are not deleted, in the order of their offsets.
    pub segments: Vec<RemoteSegment>,
    /// The uploads that were never added, and those of deleted segments. No other object with records is ever deleted.
    pub unused: Vec<UploadId>,
    /// The log start offset is at least this, because an object that ends here is deleted.
    pub start: u64,
    /// The entry after the last one that has been uploaded.
    pub next_index: u64,
    /// The objects with the blocks of this day and of earlier days are deleted. Days count from the Unix epoch.
    pub last_deleted_day: Option<i64>,
    /// The entry with the last change. A snapshot has the current state, and is followed by older entries.
    applied_index: u64,
}

impl RemoteLog {
    pub(super) fn apply(&mut self, index: RaftIndex, change: RemoteLogChange) {
        if index.0 <= self.applied_index {
            return;
        }
        self.applied_index = index.0;

        match change {
            RemoteLogChange::Begin(upload) => {
                // A second entry stands for the objects of all earlier attempts.
                let attempts = self
                    .unused
                    .iter()
                    .filter(|unused| **unused == upload)
                    .count();
                if attempts < 2 {
                    self.unused.push(upload);
                }
            }
            RemoteLogChange::Forget(uploads) => {
                self.unused.retain(|upload| !uploads.contains(upload))
            }
            // An upload is repeated if its commit times out. The second object is then left to be deleted.
            RemoteLogChange::Add(segment) if segment.first_index < self.next_index => {}
            RemoteLogChange::Add(segment) => {
                self.next_index = segment.last_index + 1;
                self.segments.push(segment);
                let added = UploadId::of(segment.file);
                if let Some(index) = self.unused.iter().rposition(|upload| *upload == added) {
                    self.unused.remove(index);
                }
            }
            RemoteLogChange::Delete { segments, last_day } => {
                for deleted in self
                    .segments
                    .extract_if(.., |segment| segments.contains(&segment.file.first))
                {
                    self.start = self.start.max(deleted.file.end);
                    self.unused.push(UploadId::of(deleted.file));
                }
                self.last_deleted_day = self.last_deleted_day.max(last_day);
            }
        }
    }
}
