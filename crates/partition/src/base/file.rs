//! One file of a base: its format, and how it is written and read.
//!
//! ```text
//! file    = block* footer footer-length "AKS1"       the length is a little-endian u32
//! block   = frame(postcard(BlockHeader) records)     records as in the body of a batch
//! footer  = frame(postcard(FileFooter))
//! frame   = crc32c length lz4                        the checksum covers the length and the compressed bytes
//! ```
//!
//! The footer lists the blocks. A block of no bytes stands for records that were corrupt and had no other replica.
//! Without it, readers would take their absence for compaction.
//!
//! A file is named after its first offset and the checksum of all its bytes. So a replica that already has a file of a
//! snapshot need not fetch it.
//!
//! With tiered storage, the whole file is an object, and the local file has only its end, from the footer on.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use aklight_common::record::{PART_BYTES, Record, RecordBatchBuilder, Records};
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::disk::{read_exact_at, remove_if_exists, write_all_at};
use aklight_log::{Batch, BatchKind, Disk, DiskFile};
use aklight_raft::{BASE_FILE_SUFFIX, PARTIAL_SUFFIX, QUARANTINE_SUFFIX, SnapshotFile};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::RemoteDir;

const MAGIC: [u8; 4] = *b"AKS1";

/// The size of the footer's length and the magic number, in bytes.
const TRAILER_BYTES: u64 = 8;

/// The size of the blocks of an object, in bytes. Each block takes 40 bytes of memory, so a terabyte takes 160 MB.
const OBJECT_BLOCK_BYTES: usize = 256 << 10;

/// The directory that holds the files of a base, which is that of the partition's log.
#[derive(Clone)]
pub struct BaseDir {
    /// The disk that holds the directory.
    pub disk: Arc<dyn Disk>,
    /// The path of the partition's directory.
    pub path: PathBuf,
    /// Where the records of the files with an [`ObjectMeta`] are.
    pub remote: RemoteDir,
}

impl BaseDir {
    /// Returns a directory without access to an object store.
    pub fn local(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self {
            disk,
            path,
            remote: RemoteDir::default(),
        }
    }

    /// Whether there is a file of a base that is not in `files`.
    pub fn has_unused(&self, files: &[Arc<BaseFile>]) -> bool {
        let names = self.disk.list(&self.path).unwrap_or_default();
        names
            .iter()
            .filter(|name| name.ends_with(BASE_FILE_SUFFIX))
            .count()
            > files.len()
    }

    /// Removes the unfinished files, and the files of a base that are not in `files`.
    pub fn remove_unused(&self, files: &[Arc<BaseFile>]) -> io::Result<()> {
        let used: Vec<_> = files.iter().map(|file| file.stored.name()).collect();
        for name in self.disk.list(&self.path)? {
            let is_unused = name.ends_with(BASE_FILE_SUFFIX) && !used.contains(&name);
            if is_unused || name.ends_with(PARTIAL_SUFFIX) {
                remove_if_exists(&*self.disk, &self.path.join(name))?;
            }
        }
        Ok(())
    }
}

/// A file of a base, as a manifest names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFile {
    /// The offset of the first record. An object covers whole log entries, so it may begin and end with the offsets of
    /// aborted records.
    pub first: u64,
    /// The offset after the last record.
    pub end: u64,
    /// The size of the file.
    pub bytes: u64,
    /// The CRC-32C of the whole file.
    pub(crate) crc: u32,
    /// The object that has the records, if the local file has only the footer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<ObjectMeta>,
}

/// Describes an object with records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectMeta {
    /// The term of the leader that uploaded it.
    pub(crate) term: u64,
    /// The size of the object.
    pub bytes: u64,
    /// The CRC-32C of the whole object.
    pub(crate) crc: u32,
}

impl ObjectMeta {
    /// Returns the name of the object whose first record has the offset `first`. `UploadId` parses it.
    pub(crate) fn name(&self, first: u64) -> String {
        format!(
            "{first:020}-{}-{:08x}{BASE_FILE_SUFFIX}",
            self.term, self.crc
        )
    }
}

impl StoredFile {
    /// Returns the description that the file has if it is stored locally with all its records.
    pub(crate) fn localized(self) -> Self {
        match self.object {
            Some(object) => Self {
                bytes: object.bytes,
                crc: object.crc,
                object: None,
                ..self
            },
            None => self,
        }
    }

    /// Returns the name of the object that has the records, if they are not in the local file.
    pub fn object_name(&self) -> Option<String> {
        self.object.map(|object| object.name(self.first))
    }

    fn name(&self) -> String {
        format!("{:020}-{:08x}{BASE_FILE_SUFFIX}", self.first, self.crc)
    }

    /// Returns the description with which a snapshot names the file.
    pub fn to_snapshot_file(self) -> SnapshotFile {
        SnapshotFile {
            name: self.name(),
            bytes: self.bytes,
            crc: self.crc,
        }
    }
}

/// The records of one topic in a file.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct TopicSummary {
    /// The number of records.
    pub records: u64,
    /// The offset of the newest record.
    pub(crate) last: u64,
    /// The time of the newest record, in microseconds since the Unix epoch.
    pub(crate) last_time_us: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct FileFooter {
    blocks: Vec<BlockIndexEntry>,
    topics: BTreeMap<String, TopicSummary>,
    /// The offset of the first record with a null payload.
    first_tombstone: Option<u64>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct BlockIndexEntry {
    position: u64,
    bytes: u64,
    first: u64,
    end: u64,
    pub first_time_us: u64,
    pub last_time_us: u64,
}

impl BlockIndexEntry {
    /// Returns the entry for records that cannot be read, and whose timestamps are unknown.
    const fn unreadable(position: u64, offsets: Range<u64>) -> Self {
        Self {
            position,
            bytes: 0,
            first: offsets.start,
            end: offsets.end,
            first_time_us: 0,
            last_time_us: 0,
        }
    }

    /// Whether the timestamps of the records are known.
    pub const fn has_times(&self) -> bool {
        self.bytes > 0 || self.last_time_us > 0
    }
}

/// Consecutive blocks within which timestamps never decrease.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MonotonicBlocks {
    pub first: Offset,
    pub first_time_us: u64,
    pub last_time_us: u64,
}

impl FileFooter {
    fn monotonic_blocks(&self) -> Vec<MonotonicBlocks> {
        let mut groups: Vec<MonotonicBlocks> = Vec::new();
        for block in self.blocks.iter().filter(|block| block.has_times()) {
            match groups.last_mut() {
                Some(group) if block.first_time_us >= group.last_time_us => {
                    group.last_time_us = block.last_time_us;
                }
                _ => groups.push(MonotonicBlocks {
                    first: Offset(block.first),
                    first_time_us: block.first_time_us,
                    last_time_us: block.last_time_us,
                }),
            }
        }
        groups
    }
}

#[derive(Default, Serialize, Deserialize)]
struct BlockHeader {
    runs: Vec<OffsetRun>,
}

/// Consecutive offsets in a block.
#[derive(Serialize, Deserialize)]
struct OffsetRun {
    /// The number of missing offsets before the run.
    missing: u64,
    length: u32,
}

/// Records of a base that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be read: {cause}", file.name)]
pub struct BaseReadError {
    pub(crate) file: SnapshotFile,
    /// The first unreadable offset that was requested.
    pub(crate) first: Offset,
    /// The offset after the unreadable records.
    pub(crate) resume: Offset,
    /// Whether the file is intact, and says that the records were lost before it was written.
    pub is_recorded_loss: bool,
    /// Whether the records are in the object store, and the local file is intact.
    pub(crate) is_remote: bool,
    pub(crate) cause: io::Error,
}

impl BaseReadError {
    /// Whether the file is corrupt or missing. Other errors may be temporary.
    pub(crate) fn is_corruption(&self) -> bool {
        !self.is_remote && is_corruption(self.cause.kind())
    }
}

const fn is_corruption(kind: io::ErrorKind) -> bool {
    matches!(
        kind,
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound
    )
}

/// An open file of a base.
pub struct BaseFile {
    /// How the manifest names the file.
    pub stored: StoredFile,
    /// The file, or the reason why it could not be opened. The footer has no topics in that case, and one
    /// unreadable block.
    file: Result<Arc<dyn DiskFile>, io::Error>,
    footer: FileFooter,
    /// Derived from the footer, so that a search by time need not look at every block.
    monotonic_blocks: Vec<MonotonicBlocks>,
}

impl BaseFile {
    pub(super) fn open(dir: &BaseDir, stored: StoredFile) -> Self {
        let open = |name: String| {
            let file = dir.disk.open_read(&dir.path.join(name))?;
            let footer = read_footer(&*file, stored.bytes)?;
            let object = stored
                .object
                .map(|object| dir.remote.open(&object.name(stored.first), object.bytes));
            io::Result::Ok((object.unwrap_or(file), footer))
        };

        // A quarantined file is still used if it could not be repaired, because most of its blocks are intact.
        let quarantined = |error| open(stored.name() + QUARANTINE_SUFFIX).map_err(|_| error);
        match open(stored.name()).or_else(quarantined) {
            Ok((file, footer)) => Self {
                stored,
                file: Ok(file),
                monotonic_blocks: footer.monotonic_blocks(),
                footer,
            },
            Err(error) => Self {
                stored,
                file: Err(error),
                footer: FileFooter {
                    blocks: vec![BlockIndexEntry::unreadable(0, stored.first..stored.end)],
                    ..FileFooter::default()
                },
                monotonic_blocks: Vec::new(),
            },
        }
    }

    /// Creates the local file of an object from its `footer`, which [`Self::download_footer`] has returned.
    pub fn create_remote(
        dir: &BaseDir,
        stored: StoredFile,
        footer: &[u8],
    ) -> io::Result<Arc<Self>> {
        let mut file = PartialFile::new(dir.clone());
        file.write_all(footer)?;
        file.rename(stored)?;
        let opened = Self::open(dir, stored);
        match opened.file {
            Ok(_) => Ok(Arc::new(opened)),
            Err(error) => Err(error),
        }
    }

    /// Whether the records are in an object whose local index is missing or corrupt, and must be downloaded again.
    pub const fn lacks_index(&self) -> bool {
        self.stored.object.is_some() && self.file.is_err()
    }

    /// Reads the content of the local file from the end of its object.
    pub fn download_footer(dir: &BaseDir, stored: StoredFile) -> io::Result<Bytes> {
        let object = stored
            .object
            .ok_or_else(|| invalid_data("the file has no object"))?;
        let name = object.name(stored.first);
        let range = object.bytes.saturating_sub(stored.bytes)..object.bytes;
        let footer = dir.remote.get(&name, range)?;
        if crc32c::crc32c(&footer) != stored.crc {
            return Err(invalid_data(format!(
                "the object {name} has a corrupt footer"
            )));
        }
        Ok(footer)
    }

    /// Whether the file exists under its own name, and has a valid footer.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn is_intact(dir: &BaseDir, stored: StoredFile) -> io::Result<bool> {
        let file = dir.disk.open_read(&dir.path.join(stored.name()));
        match file.and_then(|file| read_footer(&*file, stored.bytes)) {
            Ok(_) => Ok(true),
            Err(error) if is_corruption(error.kind()) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the summary of each topic in the file.
    pub const fn topics(&self) -> &BTreeMap<String, TopicSummary> {
        &self.footer.topics
    }

    /// Returns the number of records in the file.
    pub fn records(&self) -> u64 {
        self.footer.topics.values().map(|topic| topic.records).sum()
    }

    /// Whether the file has a tombstone with an offset below `end`.
    pub fn has_tombstone_before(&self, end: u64) -> bool {
        self.footer
            .first_tombstone
            .is_some_and(|offset| offset < end)
    }

    pub(super) fn blocks_from(&self, from: Offset) -> impl Iterator<Item = &BlockIndexEntry> {
        let blocks = &self.footer.blocks;
        blocks[blocks.partition_point(|block| block.end <= from.0)..].iter()
    }

    pub(super) fn block_sizes(&self, from: Offset) -> impl Iterator<Item = (Offset, u64)> {
        self.blocks_from(from)
            .map(|block| (Offset(block.end), block.bytes))
    }

    /// Like `super::PartitionBase::read`, for this file.
    pub fn read(
        &self,
        from: Offset,
        to: Offset,
        bytes_max: usize,
    ) -> Result<Vec<Batch>, BaseReadError> {
        let error = |first, resume, cause| BaseReadError {
            file: self.stored.to_snapshot_file(),
            first: from.max(Offset(first)),
            resume: Offset(resume),
            is_recorded_loss: false,
            is_remote: self.stored.object.is_some(),
            cause,
        };
        let copy = |cause: &io::Error| io::Error::new(cause.kind(), cause.to_string());
        let file = self
            .file
            .as_ref()
            .map_err(|cause| error(self.stored.first, self.stored.end, copy(cause)))?;

        let mut batches = Vec::new();
        let mut bytes = 0;
        for block in self
            .blocks_from(from)
            .take_while(|block| block.first < to.0)
        {
            match read_block(&**file, block, from, to) {
                Ok(read) => {
                    bytes += read.iter().map(|batch| batch.body.len()).sum::<usize>();
                    batches.extend(read);
                }
                Err(cause) if batches.is_empty() => {
                    let is_recorded_loss = block.bytes == 0;
                    if self.stored.object.is_some() && cause.kind() == io::ErrorKind::InvalidData {
                        file.evict_cache();
                    }
                    return Err(BaseReadError {
                        is_recorded_loss,
                        ..error(block.first, block.end, cause)
                    });
                }
                Err(_) => break,
            }
            if !batches.is_empty() && bytes >= bytes_max {
                break;
            }
        }
        Ok(batches)
    }

    pub(super) fn monotonic_blocks(&self) -> &[MonotonicBlocks] {
        &self.monotonic_blocks
    }

    /// Returns the offset of the first record of a block, from `from` on, whose timestamp is at least `time_us`.
    pub(super) fn offset_in_block(
        &self,
        block: &BlockIndexEntry,
        from: Offset,
        time_us: u64,
    ) -> Result<Offset, BaseReadError> {
        let first = from.max(Offset(block.first));
        let batches = self.read(first, Offset(block.end), 1)?;
        let first_match = batches
            .iter()
            .flat_map(|batch| (batch.header.base_offset.0..).zip(batch.records()))
            .find(|(_, record)| record.is_ok_and(|record| record.time_us >= time_us));
        Ok(first_match.map_or(first, |(offset, _)| Offset(offset)))
    }
}

fn invalid_data(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

fn read_frame(file: &dyn DiskFile, position: u64, bytes: u64) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; usize::try_from(bytes).map_err(invalid_data)?];
    read_exact_at(file, &mut frame, position)?;
    match frame.split_first_chunk() {
        Some((crc, rest)) if u32::from_le_bytes(*crc) == crc32c::crc32c(rest) => {
            lz4_flex::block::decompress_size_prepended(rest).map_err(invalid_data)
        }
        _ => Err(invalid_data(format!(
            "the checksum at byte {position} is wrong"
        ))),
    }
}

fn read_footer(file: &dyn DiskFile, file_bytes: u64) -> io::Result<FileFooter> {
    let invalid = || invalid_data("the footer is corrupt");
    let mut trailer = [0; 8];
    let end = file_bytes.checked_sub(TRAILER_BYTES).ok_or_else(invalid)?;
    read_exact_at(file, &mut trailer, end)?;

    let [a, b, c, d, magic @ ..] = trailer;
    if magic != MAGIC {
        return Err(invalid());
    }
    let bytes = u64::from(u32::from_le_bytes([a, b, c, d]));
    let position = end.checked_sub(bytes).ok_or_else(invalid)?;
    postcard::from_bytes(&read_frame(file, position, bytes)?)
        .map_err(|error| invalid_data(format!("cannot decode a frame: {error}")))
}

/// Returns the records of a block from `from` up to `to`, as one batch for each run of consecutive offsets.
fn read_block(
    file: &dyn DiskFile,
    block: &BlockIndexEntry,
    from: Offset,
    to: Offset,
) -> io::Result<Vec<Batch>> {
    let bytes = read_frame(file, block.position, block.bytes)?;
    let (header, body) = postcard::take_from_bytes::<BlockHeader>(&bytes)
        .map_err(|error| invalid_data(format!("cannot decode the header of a block: {error}")))?;
    let mut records = Records::new(body, block.first_time_us);

    let mut batches = Vec::new();
    let mut end = block.first;
    for OffsetRun { missing, length } in header.runs {
        let first = end + missing;
        let mut run = RecordBatchBuilder::new();
        end = first + u64::from(length);
        for offset in first..end.min(to.0) {
            let record = records
                .next()
                .ok_or_else(|| invalid_data("a record is missing"))?;
            let record = record.map_err(invalid_data)?;
            if offset >= from.0 {
                run.push(&record);
            }
        }

        if !run.is_empty() {
            batches.push(batch_of_run(Offset(first).max(from), run));
        }
    }
    Ok(batches)
}

/// Returns a batch for consecutive records that are not an entry of the Raft log.
pub(crate) fn batch_of_run(first: Offset, run: RecordBatchBuilder) -> Batch {
    // Caches identify a batch by its index and term. No entry of a Raft log has such a term.
    let term = Term(u64::MAX - u64::from(run.records()));
    let mut batch = Batch::new(RaftIndex(first.0), term, BatchKind::Records, run.finish());
    batch.header.base_offset = first;
    batch
}

/// A new file of a base. It is created with the first write, so that no disk space is needed if no record survives.
pub struct PartialFile {
    dir: BaseDir,
    file: Option<Arc<dyn DiskFile>>,
    bytes: u64,
}

impl PartialFile {
    const fn new(dir: BaseDir) -> Self {
        Self {
            dir,
            file: None,
            bytes: 0,
        }
    }

    fn path(&self) -> PathBuf {
        self.dir.path.join(format!("new{PARTIAL_SUFFIX}"))
    }

    /// Makes the file durable under its final name.
    fn rename(mut self, stored: StoredFile) -> io::Result<Arc<dyn DiskFile>> {
        let file = self
            .file
            .clone()
            .ok_or_else(|| invalid_data("the file is empty"))?;
        file.sync()?;
        self.dir
            .disk
            .rename(&self.path(), &self.dir.path.join(stored.name()))?;
        self.dir.disk.sync_dir(&self.dir.path)?;
        self.file = None;
        Ok(file)
    }
}

impl Write for PartialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(self.dir.disk.create(&self.path())?),
        };
        write_all_at(&**file, &mut [IoSlice::new(bytes)], self.bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for PartialFile {
    /// Removes an unfinished file, which may take the last free space of the disk.
    fn drop(&mut self) {
        if self.file.is_some() {
            let _ = self.dir.disk.remove(&self.path());
        }
    }
}

/// Writes a new file of a base: to the disk, or to memory if it is to be uploaded.
pub struct BaseFileWriter<W = PartialFile> {
    output: W,
    /// The size at which a block ends, before compression.
    block_bytes: usize,
    bytes: u64,
    crc: u32,
    footer: FileFooter,
    header: BlockHeader,
    block: RecordBatchBuilder,
    /// The first offset of the open block, and the offset after the last record.
    first: u64,
    end: u64,
    first_time_us: u64,
    last_time_us: u64,
}

impl<W: Write> BaseFileWriter<W> {
    fn with_output(output: W, block_bytes: usize) -> Self {
        Self {
            output,
            block_bytes,
            bytes: 0,
            crc: 0,
            footer: FileFooter::default(),
            header: BlockHeader::default(),
            block: RecordBatchBuilder::default(),
            first: 0,
            end: 0,
            first_time_us: 0,
            last_time_us: 0,
        }
    }

    /// Returns the number of bytes written so far.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds a record. Offsets must increase.
    pub fn push(&mut self, offset: Offset, record: &Record<'_>) -> io::Result<()> {
        // The encoding of records cannot express a time that goes back.
        if self.block.len() >= self.block_bytes || record.time_us < self.last_time_us {
            self.finish_block()?;
        }
        if self.block.is_empty() {
            self.first = offset.0;
            self.end = offset.0;
            self.first_time_us = record.time_us;
        }

        match self.header.runs.last_mut() {
            Some(run) if offset.0 == self.end => run.length += 1,
            _ => self.header.runs.push(OffsetRun {
                missing: offset.0 - self.end,
                length: 1,
            }),
        }
        self.block.push(record);
        self.end = offset.0 + 1;
        self.last_time_us = record.time_us;
        if record.attributes.has_null_payload() {
            self.footer.first_tombstone.get_or_insert(offset.0);
        }

        let summary = |records| TopicSummary {
            records,
            last: offset.0,
            last_time_us: record.time_us,
        };
        match self.footer.topics.get_mut(record.topic) {
            Some(topic) => *topic = summary(topic.records + 1),
            None => {
                self.footer
                    .topics
                    .insert(record.topic.to_owned(), summary(1));
            }
        }
        Ok(())
    }

    /// Like [`Self::push_loss`], for records that are treated as written at `time_us`.
    pub(crate) fn push_loss_at(&mut self, offsets: Range<Offset>, time_us: u64) -> io::Result<()> {
        self.finish_block()?;
        self.footer.blocks.push(BlockIndexEntry {
            first_time_us: time_us,
            last_time_us: time_us,
            ..BlockIndexEntry::unreadable(self.bytes, offsets.start.0..offsets.end.0)
        });
        self.end = offsets.end.0;
        Ok(())
    }

    /// Records that the records at these offsets are lost. Their timestamps are unknown.
    pub fn push_loss(&mut self, offsets: Range<Offset>) -> io::Result<()> {
        self.push_loss_at(offsets, 0)
    }

    fn finish_block(&mut self) -> io::Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }

        let header = std::mem::take(&mut self.header);
        let mut content = postcard::to_vec(&header).map_err(io::Error::other)?;
        content.extend_from_slice(&std::mem::take(&mut self.block).finish().bytes);

        let position = self.bytes;
        let bytes = self.write_frame(&content)?;
        self.footer.blocks.push(BlockIndexEntry {
            position,
            bytes,
            first: self.first,
            end: self.end,
            first_time_us: self.first_time_us,
            last_time_us: self.last_time_us,
        });
        Ok(())
    }

    /// Writes a frame, and returns its size.
    fn write_frame(&mut self, content: &[u8]) -> io::Result<u64> {
        let compressed = lz4_flex::block::compress_prepend_size(content);
        let crc = crc32c::crc32c(&compressed).to_le_bytes();
        self.write(&[&crc[..], &compressed].concat())
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<u64> {
        self.output.write_all(bytes)?;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes.len() as u64)
    }

    /// Ends the file, which covers these offsets. Returns its description.
    fn write_footer(&mut self, offsets: Range<u64>) -> io::Result<StoredFile> {
        let footer = postcard::to_vec(&self.footer).map_err(io::Error::other)?;
        let length = u32::try_from(self.write_frame(&footer)?).map_err(io::Error::other)?;
        self.write(&[length.to_le_bytes(), MAGIC].concat())?;
        Ok(StoredFile {
            first: offsets.start,
            end: offsets.end,
            bytes: self.bytes,
            crc: self.crc,
            object: None,
        })
    }
}

impl BaseFileWriter {
    /// Creates a writer for a new file in `dir`.
    pub fn new(dir: BaseDir) -> Self {
        Self::with_output(PartialFile::new(dir), PART_BYTES)
    }

    /// Makes the file durable under its final name. Returns `None` if nothing was added.
    pub fn finish(mut self) -> io::Result<Option<Arc<BaseFile>>> {
        self.finish_block()?;
        let Some(first) = self.footer.blocks.first().map(|block| block.first) else {
            return Ok(None);
        };

        let stored = self.write_footer(first..self.end)?;
        let file = self.output.rename(stored)?;
        Ok(Some(Arc::new(BaseFile {
            monotonic_blocks: self.footer.monotonic_blocks(),
            stored,
            file: Ok(file),
            footer: self.footer,
        })))
    }
}

impl BaseFileWriter<Vec<u8>> {
    /// Creates a writer that builds an object in memory.
    pub fn for_object() -> Self {
        Self::with_output(Vec::new(), OBJECT_BLOCK_BYTES)
    }

    /// Uploads and verifies the object for these offsets, as the leader in `term`. Returns the description of its local
    /// file.
    pub fn upload(
        mut self,
        dir: &RemoteDir,
        offsets: Range<u64>,
        term: u64,
    ) -> io::Result<StoredFile> {
        self.finish_block()?;
        let footer_position = self.bytes;
        let whole = self.write_footer(offsets)?;

        let object = ObjectMeta {
            term,
            bytes: whole.bytes,
            crc: whole.crc,
        };
        dir.upload(
            &object.name(whole.first),
            &mut &self.output[..],
            object.bytes,
            object.crc,
        )?;

        let footer = &self.output[footer_position as usize..];
        Ok(StoredFile {
            bytes: footer.len() as u64,
            crc: crc32c::crc32c(footer),
            object: Some(object),
            ..whole
        })
    }
}

#[cfg(test)]
mod tests {
    use aklight_log::MemoryDisk;

    use super::*;
    use crate::base::PartitionBase;

    /// Writes every third offset and runs of ten, in several blocks. The clock goes back once.
    fn write_file() -> (BaseDir, StoredFile, Vec<(u64, u64)>) {
        let dir = BaseDir::local(Arc::new(MemoryDisk::new()), "/p".into());
        dir.disk.create_dir_all(&dir.path).expect("created");
        let offsets = (5..9000).filter(|offset| offset % 3 == 0 || offset % 100 < 10);
        let written: Vec<_> = offsets
            .map(|offset| (offset, 1000 + offset % 8000))
            .collect();

        let mut writer = BaseFileWriter::new(dir.clone());
        for (offset, time_us) in written.iter().copied() {
            let payload = format!("{offset:030}");
            let record = Record {
                time_us,
                ..Record::new("a/b", b"k", payload.as_bytes())
            };
            writer.push(Offset(offset), &record).expect("written");
        }

        let file = writer.finish().expect("written").expect("has records");
        (dir, file.stored, written)
    }

    fn read(file: &BaseFile, mut from: Offset, to: Offset) -> (Vec<(u64, u64)>, u32) {
        let mut found = Vec::new();
        let mut errors = 0;
        loop {
            match file.read(from, to, 1) {
                Ok(batches) if batches.is_empty() => return (found, errors),
                Ok(batches) => {
                    for batch in batches {
                        for (offset, record) in (batch.header.base_offset.0..).zip(batch.records())
                        {
                            let record = record.expect("decodes");
                            assert_eq!(record.payload, format!("{offset:030}").as_bytes());
                            found.push((offset, record.time_us));
                        }
                        from = batch.header.end_offset();
                    }
                }
                Err(error) => {
                    from = error.resume;
                    errors += 1;
                }
            }
        }
    }

    #[test]
    fn records_keep_their_offsets_and_times() {
        let (dir, stored, written) = write_file();
        let file = BaseFile::open(&dir, stored);
        for (from, to) in [(0, u64::MAX), (104, 107), (1011, 1012), (2005, 8504)] {
            let expected = written
                .iter()
                .copied()
                .filter(|(offset, _)| (from..to).contains(offset));
            assert_eq!(
                read(&file, Offset(from), Offset(to)),
                (expected.collect(), 0)
            );
        }

        let base = PartitionBase {
            files: vec![Arc::new(file)],
            ..PartitionBase::default()
        };
        let found = base.offset_at_time(Offset(0), 1000 + 2011, false);
        assert_eq!(found.expect("read"), Offset(2013));
    }

    #[test]
    fn blocks_are_divided_where_the_clock_went_back() {
        let (dir, stored, _) = write_file();
        let file = BaseFile::open(&dir, stored);
        let blocks = |first, first_time_us, last_time_us| MonotonicBlocks {
            first: Offset(first),
            first_time_us,
            last_time_us,
        };
        assert_eq!(
            file.monotonic_blocks(),
            [blocks(5, 1005, 8998), blocks(8000, 1000, 1997)]
        );
    }

    #[test]
    fn corruption_is_reported_and_loses_only_its_block() {
        let (dir, stored, written) = write_file();
        let raw = dir
            .disk
            .open(&dir.path.join(stored.name()))
            .expect("exists");
        raw.write_at(&[IoSlice::new(b"garbage")], stored.bytes / 2)
            .expect("written");
        let (found, errors) = read(&BaseFile::open(&dir, stored), Offset(0), Offset(u64::MAX));
        assert_eq!(errors, 1);
        assert!((written.len() * 4 / 5..written.len()).contains(&found.len()));
    }
}
