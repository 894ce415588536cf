//! The base of a partition: the records before the start of its Raft log that outlive retention.
//!
//! Raft needs every entry of its log, so the log itself is never compacted. Before entries are purged, their surviving
//! records are written to immutable files, at their original offsets (`retention/cleaner.rs`). A checkpoint and a
//! snapshot name these files in a [`BaseManifest`]. A replica that installs a snapshot gets the sender's base in place
//! of its own, so it cannot miss a tombstone.
//!
//! ```text
//! 0 ─────────────── start ─────────────── end ──────────────── high watermark
//!   base: read only by    base: compacted      Raft log
//!   offset                records
//! ```
//!
//! Before `start`, the base holds only records that some table names: retained messages, unfinished messages of queues,
//! and the newest records of state topics.

mod file;
mod remote;

use std::sync::Arc;

use aklight_common::Offset;
use aklight_log::{Batch, TimestampRange};
use serde::{Deserialize, Serialize};

use self::file::BlockIndexEntry;
pub(crate) use self::file::batch_of_run;
pub use self::file::{
    BaseDir, BaseFile, BaseFileWriter, BaseReadError, ObjectMeta, StoredFile, TopicSummary,
};
pub(crate) use self::remote::UNAVAILABLE;
pub use self::remote::{ObjectStorage, RemoteDir, RemoteStorage};

/// The offsets that describe a base.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseBounds {
    /// The log start offset, unless the Raft log begins after `end`.
    pub start: u64,
    /// The offset after the range that the base covers.
    pub end: u64,
    /// Before this offset, no two records have the same topic and key.
    pub compacted_end: u64,
    /// Determines when tombstones expire.
    pub tombstone_horizon: Option<TombstoneHorizon>,
}

/// A former value of [`BaseBounds::compacted_end`]. The tombstones before it expire relative to its time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u64, u64)", into = "(u64, u64)")]
pub struct TombstoneHorizon {
    /// The offset at which the compacted records ended.
    pub end: u64,
    /// When they ended there, in Unix milliseconds.
    pub since_ms: u64,
}

impl From<(u64, u64)> for TombstoneHorizon {
    fn from((end, since_ms): (u64, u64)) -> Self {
        Self { end, since_ms }
    }
}

impl From<TombstoneHorizon> for (u64, u64) {
    fn from(horizon: TombstoneHorizon) -> Self {
        (horizon.end, horizon.since_ms)
    }
}

/// A base in the form in which a checkpoint saves it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BaseManifest {
    pub(crate) bounds: BaseBounds,
    /// The files, in the order of their offsets.
    pub files: Vec<StoredFile>,
}

/// The base of a partition. It is immutable, and replaced as a whole.
#[derive(Clone, Default)]
pub struct PartitionBase {
    /// The offsets that the base covers.
    pub bounds: BaseBounds,
    /// The files, in the order of their offsets.
    pub files: Vec<Arc<BaseFile>>,
}

/// A block with the file that has it.
#[derive(Clone, Copy)]
struct FileBlock<'a> {
    file: &'a BaseFile,
    block: &'a BlockIndexEntry,
}

impl PartitionBase {
    /// Opens the files of a manifest. A file that cannot be opened is reported when its records are read.
    pub fn open(dir: &BaseDir, manifest: BaseManifest) -> Self {
        let files = manifest
            .files
            .into_iter()
            .map(|file| Arc::new(BaseFile::open(dir, file)));
        Self {
            bounds: manifest.bounds,
            files: files.collect(),
        }
    }

    /// Returns the offset after the records that the base covers.
    pub const fn end(&self) -> Offset {
        Offset(self.bounds.end)
    }

    pub(crate) fn manifest(&self) -> BaseManifest {
        BaseManifest {
            bounds: self.bounds,
            files: self.files.iter().map(|file| file.stored).collect(),
        }
    }

    /// Returns the manifest for a snapshot that ends at `end`, where the sender's Raft log begins. The base can already
    /// reach further, while a purge is in progress.
    /// If it ends earlier, the records in between are lost, and the snapshot starts at `end`.
    pub(crate) fn manifest_at(&self, end: Offset) -> BaseManifest {
        let BaseManifest { bounds, mut files } = self.manifest();
        files.retain(|file| file.end <= end.0);
        let bounds = BaseBounds {
            start: if bounds.end < end.0 {
                end.0
            } else {
                bounds.start.min(end.0)
            },
            end: end.0,
            compacted_end: bounds.compacted_end.min(end.0),
            tombstone_horizon: bounds
                .tombstone_horizon
                .filter(|horizon| horizon.end <= end.0),
        };
        BaseManifest { bounds, files }
    }

    /// Returns the disk space of all files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.stored.bytes).sum()
    }

    /// Returns the size of the objects that have records of the base, in bytes.
    pub fn remote_bytes(&self) -> u64 {
        self.files
            .iter()
            .filter_map(|file| file.stored.object)
            .map(|object| object.bytes)
            .sum()
    }

    /// Rounds an offset down to the start of the object that it lies in, if it lies in one.
    pub fn object_boundary(&self, offset: Offset) -> Offset {
        match self.files_from(offset).next() {
            Some(file) if file.stored.object.is_some() => offset.min(Offset(file.stored.first)),
            _ => offset,
        }
    }

    /// Returns the start of the object that may have the first record at or after `from` with at least this time, if
    /// that record is in an object. Makes no request.
    pub fn object_at_time(&self, from: Offset, time_us: u64) -> Option<Offset> {
        let file = self.block_at_time(from, time_us, true)?.file;
        let is_remote = file.stored.object.is_some();
        is_remote.then_some(from.max(Offset(file.stored.first)))
    }

    /// Returns the ranges from the log start offset on within which timestamps never decrease, in order. Makes no
    /// request.
    pub(crate) fn timestamp_ranges(&self) -> Vec<TimestampRange> {
        let start = Offset(self.bounds.start);
        if start >= self.end() {
            return Vec::new();
        }

        let mut ranges = vec![TimestampRange {
            from: start,
            begin_us: 0,
        }];
        let mut previous_us = 0;
        for blocks in self
            .files_from(start)
            .flat_map(|file| file.monotonic_blocks())
        {
            if blocks.first > start && blocks.first_time_us < previous_us {
                ranges.push(TimestampRange {
                    from: blocks.first,
                    begin_us: blocks.first_time_us,
                });
            }
            previous_us = blocks.last_time_us;
        }
        ranges
    }

    /// Returns the timestamp of the last record, if there is one. Makes no request.
    pub(crate) fn last_time_us(&self) -> Option<u64> {
        let mut blocks = self.files.iter().flat_map(|file| file.monotonic_blocks());
        blocks.next_back().map(|blocks| blocks.last_time_us)
    }

    fn files_from(&self, from: Offset) -> impl Iterator<Item = &Arc<BaseFile>> {
        self.files[self.files.partition_point(|file| file.stored.end <= from.0)..].iter()
    }

    /// Returns the end offset and the size in bytes of each block that has records at or after `from`.
    pub fn block_sizes(&self, from: Offset) -> impl Iterator<Item = (Offset, u64)> {
        self.files_from(from)
            .flat_map(move |file| file.block_sizes(from))
    }

    /// Reads the first records from `from` up to `to` (exclusive), about `bytes_max` bytes. Each batch is a run of
    /// consecutive offsets. The list is empty only if there is no such record.
    ///
    /// # Errors
    /// When the first block cannot be read.
    pub(crate) fn read(
        &self,
        from: Offset,
        to: Offset,
        bytes_max: usize,
    ) -> Result<Vec<Batch>, BaseReadError> {
        for file in self
            .files_from(from)
            .take_while(|file| file.stored.first < to.0)
        {
            let batches = file.read(from, to, bytes_max)?;
            if !batches.is_empty() {
                return Ok(batches);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the offset of the first record at or after `from` whose timestamp is at least `time_us`, or else the end
    /// of the base. `log_begins_earlier` says whether the first record after the base has a lower timestamp.
    ///
    /// # Errors
    /// When that record may be one that cannot be read.
    pub(crate) fn offset_at_time(
        &self,
        from: Offset,
        time_us: u64,
        log_begins_earlier: bool,
    ) -> Result<Offset, BaseReadError> {
        match self.block_at_time(from, time_us, log_begins_earlier) {
            Some(FileBlock { file, block }) => file.offset_in_block(block, from, time_us),
            None => Ok(self.end()),
        }
    }

    /// Returns the first block that may have the record of [`Self::offset_at_time`]. If the timestamps of a block are
    /// unknown, they can be as high as that of the next record.
    fn block_at_time(
        &self,
        from: Offset,
        time_us: u64,
        log_begins_earlier: bool,
    ) -> Option<FileBlock<'_>> {
        let mut unknown = None;
        for file in self.files_from(from) {
            for block in file.blocks_from(from) {
                let current = FileBlock { file, block };
                if !block.has_times() {
                    unknown.get_or_insert(current);
                    continue;
                }

                if block.first_time_us < time_us {
                    unknown = None;
                }
                if block.last_time_us >= time_us {
                    return unknown.or(Some(current));
                }
            }
        }
        if log_begins_earlier { None } else { unknown }
    }

    /// Returns the summary of a topic in the last file that has it.
    pub(crate) fn latest(&self, topic: &str) -> Option<TopicSummary> {
        self.files
            .iter()
            .rev()
            .find_map(|file| file.topics().get(topic).copied())
    }
}
