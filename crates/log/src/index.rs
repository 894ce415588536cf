//! A segment's index: finds the block that holds an entry, an offset, a time or a topic.
//!
//! The index divides a segment into blocks of at least [`BLOCK_BYTES`]. When a block has reached that size, the next
//! batch begins a new block. For each block, the index stores its position, its first entry and offset, and the
//! latest timestamp from the start of the segment to the end of the block. For each topic, it stores the number of
//! records and the blocks that hold them. A search ends by reading through one block.
//!
//! The body of a large batch is divided into chunks (see `aklight_common::record`). Each chunk gets its own block and
//! its own checksum. So a chunk can be read and checked without the rest of its batch.
//!
//! After the writer has written a batch to the open segment (the last one), it adds the batch to the index of
//! that segment. When the segment is full, the index is saved next to it as an index file, `….index`, with its own
//! checksum and the segment's length. An index file that does not match its segment is discarded, and the index is
//! built again.
//!
//! ```text
//! file    = "AKI1" crc32c payload        crc32c over the payload; numbers are LEB128 varints
//! payload = version summary blocks topics corruptions
//! ```
//!
//! An index file has version 2 if it describes chunks of batches, and version 1 otherwise.
//!
//! Invariant: the index covers exactly the bytes of the segment below `summary.size`, except corruption. Single records
//! and keys are not indexed.

mod sparse;
mod topics;

use std::ops::Range;
use std::path::Path;

use aklight_common::record::PART_BYTES;
use aklight_common::varint::{VarintReader, put_varint};
use aklight_common::{Offset, RaftIndex, Term};
use bytes::Bytes;

pub(crate) use self::sparse::SparseIndex;
use self::topics::{Postings, TopicIndex};
use crate::format::{Batch, BatchKind, BatchStart, HEADER_BYTES};
use crate::open_report::Corruption;

/// The minimum length of a block in bytes. A block is the part of a segment that one index entry describes. At this
/// size, a block can be scanned with one disk read, and is a thousand times larger than its index entry.
pub(crate) const BLOCK_BYTES: u64 = 16 << 10;

/// When the age of records is computed, a gap between two consecutive timestamps counts as at most this many
/// microseconds. A longer gap may come from a wrong clock, and a wrong clock must not make retention remove records.
pub(crate) const TIME_GAP_US_MAX: u64 = 10 * 60 * 1_000_000;

const MAGIC: [u8; 4] = *b"AKI1";
const VERSION: u64 = 1;
const VERSION_WITH_CHUNKS: u64 = 2;

/// The length in bytes of the header of an index file: a magic number and a checksum.
const FILE_HEADER_BYTES: usize = 8;

/// The placeholder topic for the records of a batch whose body cannot be decoded. It cannot clash with a real topic,
/// because real topics are never empty. Every search matches it.
const UNKNOWN_TOPIC: &str = "";

/// A summary of a segment: its range of entries and offsets, its size and its timestamps.
///
/// Invariants: `first_index ≤ next_index`, `base_offset ≤ end_offset`, `last_position ≤ size`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SegmentSummary {
    pub first_index: RaftIndex,
    /// The index after the last entry.
    pub next_index: RaftIndex,
    pub base_offset: Offset,
    pub end_offset: Offset,
    pub last_term: Term,
    /// The position of the last batch.
    pub last_position: u64,
    /// The length of all batches in bytes, without preallocated space.
    pub size: u64,
    /// The highest record timestamp.
    pub time_us_max: u64,
    /// The approximate timestamp of the first record; 0 if there is none.
    pub first_time_us: u64,
    /// The time from the first record to the last record. Each gap between two records counts as at most
    /// [`TIME_GAP_US_MAX`], because a longer gap may come from a wrong clock.
    pub duration_us: u64,
}

impl SegmentSummary {
    pub(crate) const fn start(&self) -> BatchStart {
        BatchStart {
            index: self.first_index,
            offset: self.base_offset,
        }
    }

    pub(crate) const fn end(&self) -> BatchStart {
        BatchStart {
            index: self.next_index,
            offset: self.end_offset,
        }
    }

    /// Updates the segment's time fields for new records whose timestamp is `time_us`.
    fn record_time(&mut self, time_us: u64) {
        if self.first_time_us == 0 {
            self.first_time_us = time_us;
        } else {
            self.duration_us += time_gap_us(self.time_us_max, time_us);
        }
        self.time_us_max = self.time_us_max.max(time_us);
    }
}

/// Returns the time between two records, limited to `TIME_GAP_US_MAX`. Retention computes the age of a record by adding
/// up these times for all later records.
pub(crate) fn time_gap_us(before_us: u64, after_us: u64) -> u64 {
    after_us.saturating_sub(before_us).min(TIME_GAP_US_MAX)
}

/// An entry of the index: a range of the segment at which a search can begin. It holds either whole batches, or one
/// chunk of a large batch that can be read independently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexBlock {
    pub position: u64,
    pub index: RaftIndex,
    pub base_offset: Offset,
    /// The latest timestamp of any record between the start of the segment and the end of this block.
    pub time_us_max: u64,
    /// The chunk of a large batch that the block holds. `None` if the block holds whole batches.
    pub chunk: Option<ChunkEntry>,
}

impl IndexBlock {
    /// Whether the block begins at the start of a batch, and not in the middle of a batch.
    const fn begins_batch(&self) -> bool {
        match &self.chunk {
            Some(chunk) => chunk.position > self.position,
            None => true,
        }
    }
}

/// A run of records within a batch. It can be read and checked without the rest of the batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkEntry {
    /// The position of the records in the segment.
    pub position: u64,
    pub len: u32,
    pub records: u32,
    /// The crc32c checksum of the records.
    pub crc: u32,
}

impl ChunkEntry {
    /// Creates a `ChunkEntry` for the byte range `range` of a batch's body. `body_position` is the position of the body
    /// in the segment.
    fn new(batch: &Batch, body_position: u64, range: Range<usize>, records: u32) -> Self {
        let position = body_position + range.start as u64;
        let bytes = batch.body.get(range).unwrap_or_default();
        // The length always fits, because a batch's header stores the length of the body in 32 bits.
        let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        Self {
            position,
            len,
            records,
            crc: crc32c::crc32c(bytes),
        }
    }

    /// Appends the position, sizes and checksum of `chunk` to `bytes`. Appends a single zero if `chunk` is `None`,
    /// which means that the index block holds whole batches.
    fn encode(chunk: Option<&Self>, block_position: u64, bytes: &mut Vec<u8>) {
        let Some(Self {
            position,
            len,
            records,
            crc,
        }) = chunk
        else {
            put_varint(bytes, 0);
            return;
        };
        for number in [
            u64::from(*len),
            position - block_position,
            u64::from(*records),
            u64::from(*crc),
        ] {
            put_varint(bytes, number);
        }
    }

    /// Reads what [`Self::encode`] wrote. Returns `None` if the input is invalid. Returns `Some(None)` if the index
    /// block holds whole batches, and not a chunk of one.
    #[expect(clippy::option_option, reason = "invalid input, or no chunk")]
    #[inline]
    fn decode(block_position: u64, reader: &mut VarintReader<'_>) -> Option<Option<Self>> {
        let mut number = || reader.unsigned();
        let to_u32 = |number: u64| u32::try_from(number).ok();
        let len = to_u32(number()?)?;
        if len == 0 {
            return Some(None);
        }

        let position = block_position.checked_add(number()?)?;
        Some(Some(Self {
            position,
            len,
            records: to_u32(number()?)?,
            crc: to_u32(number()?)?,
        }))
    }
}

/// The index of one segment.
#[derive(Debug, Clone)]
pub(crate) struct SegmentIndex {
    summary: SegmentSummary,
    blocks: Vec<IndexBlock>,
    topics: TopicIndex,
    corruptions: Vec<Corruption>,
}

impl SegmentIndex {
    /// The index of an empty segment.
    pub(crate) fn new(first_index: RaftIndex, base_offset: Offset) -> Self {
        let summary = SegmentSummary {
            first_index,
            next_index: first_index,
            base_offset,
            end_offset: base_offset,
            ..SegmentSummary::default()
        };
        Self {
            summary,
            blocks: Vec::new(),
            topics: TopicIndex::new(),
            corruptions: Vec::new(),
        }
    }

    pub(crate) const fn summary(&self) -> &SegmentSummary {
        &self.summary
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.summary.next_index == self.summary.first_index
    }

    pub(crate) fn corruptions(&self) -> &[Corruption] {
        &self.corruptions
    }

    /// Adds a batch to the end of the index. `position` is where the batch begins in the segment.
    pub(crate) fn add(&mut self, position: u64, batch: &Batch) {
        let header = &batch.header;
        if self.is_empty() {
            // The first batch determines the segment's first Raft index and offset. They may not have been known when
            // the segment was created, because an empty log may begin at any index.
            self.summary.first_index = header.index;
            self.summary.base_offset = header.base_offset;
        }

        self.summary.next_index = header.index.next();
        self.summary.end_offset = header.end_offset();
        self.summary.last_term = header.term;
        self.summary.last_position = position;
        self.summary.size = position + header.stored_len();
        if header.kind == BatchKind::Records {
            self.summary.record_time(header.last_time_us);
        }

        let time_us_max = self.summary.time_us_max;
        // A batch larger than `PART_BYTES` is indexed in several chunks, and always begins a new block of the index.
        let is_small = batch.body.len() <= PART_BYTES;
        match self.blocks.last_mut() {
            Some(block)
                if is_small && block.chunk.is_none() && position - block.position < BLOCK_BYTES =>
            {
                block.time_us_max = time_us_max;
            }
            _ => self.begin_block(position, batch, header.base_offset),
        }
        self.add_topics(position, batch);
    }

    fn begin_block(&mut self, position: u64, batch: &Batch, base_offset: Offset) {
        self.blocks.push(IndexBlock {
            position,
            index: batch.header.index,
            base_offset,
            time_us_max: self.summary.time_us_max,
            chunk: None,
        });
    }

    /// Adds the topics of a batch's records to the index. The records are counted under the index's last block. If a
    /// large batch is divided into chunks, each chunk after the first starts a new block.
    fn add_topics(&mut self, position: u64, batch: &Batch) {
        let base = batch.header.base_offset.0;
        let body_position = position + HEADER_BYTES as u64;
        let mut block = self.blocks.len() - 1;
        // The chunks of a large batch get separate index blocks only if the batch is the first one in its block. A
        // compressed batch can only be read whole.
        let may_have_chunks = self.blocks[block].position == position && !batch.is_compressed();

        // The start of the current chunk: its position in the body, and the index of its first record in the batch.
        let mut chunk_start = 0;
        let mut chunk_first_record = 0;
        // Neighbouring records usually have the same topic. So the index is updated only once for each run of such
        // records. `run` is the topic of the current run, and `count` is its length.
        let mut run = UNKNOWN_TOPIC.as_bytes();
        let mut count = 0;
        let mut records = batch.stored_records();
        for number in 0_u32.. {
            if may_have_chunks && records.begins_part() && number > chunk_first_record {
                if count > 0 {
                    self.topics.add(run, block, std::mem::take(&mut count));
                }

                let split = records.position();
                let chunk_records = number - chunk_first_record;
                let chunk =
                    ChunkEntry::new(batch, body_position, chunk_start..split, chunk_records);
                self.blocks[block].chunk = Some(chunk);

                let base_offset = Offset(base + u64::from(number));
                self.begin_block(body_position + split as u64, batch, base_offset);
                chunk_start = split;
                chunk_first_record = number;
                block += 1;
            }

            let Some(record) = records.next(Some) else {
                break;
            };
            let Ok(record) = record else {
                self.topics.add(UNKNOWN_TOPIC.as_bytes(), block, 0);
                break;
            };
            if record.topic != run {
                if count > 0 {
                    self.topics.add(run, block, count);
                }
                run = record.topic;
                count = 0;
            }
            count += 1;
        }

        if count > 0 {
            self.topics.add(run, block, count);
        }
        if chunk_start > 0 {
            // A large batch is indexed in several chunks. The last chunk extends to the end of the batch's body, even
            // if a record could not be decoded. The decoding error is then reported when that chunk is read.
            let records = batch.header.records.saturating_sub(chunk_first_record);
            let rest = chunk_start..batch.body.len();
            self.blocks[block].chunk = Some(ChunkEntry::new(batch, body_position, rest, records));
        }
    }

    /// Adds a corrupt range of the segment. The next batch begins at the end of this range.
    pub(crate) fn add_corruption(&mut self, corruption: Corruption) {
        self.summary.next_index = corruption.resume_index;
        self.summary.end_offset = corruption.resume;
        self.summary.size = corruption.position + corruption.bytes;
        self.corruptions.push(corruption);
    }

    /// Prepends `dir` to the file names in the index's corruption reports, and returns the index. This is needed
    /// because the index file stores only file names, not full paths.
    pub(crate) fn with_dir(mut self, dir: &Path) -> Self {
        self.corruptions = self
            .corruptions
            .into_iter()
            .map(|corruption| corruption.with_dir(dir))
            .collect();
        self
    }

    /// Returns the block where the search for an entry begins. Returns `None` if the entry is before the first block,
    /// which can happen when the start of the segment is corrupt.
    pub(crate) fn block_of_index(&self, index: RaftIndex) -> Option<IndexBlock> {
        self.last_batch_in(self.blocks.partition_point(|block| block.index <= index))
    }

    /// Returns the block where the search for an offset begins; `None` if the offset is before the first block.
    pub(crate) fn block_of_offset(&self, offset: Offset) -> Option<IndexBlock> {
        let after = self
            .blocks
            .partition_point(|block| block.base_offset <= offset);
        self.last_batch_in(after)
    }

    /// Returns the last block that begins at the start of a batch. Only the first `blocks` blocks are searched.
    fn last_batch_in(&self, blocks: usize) -> Option<IndexBlock> {
        self.blocks[..blocks]
            .iter()
            .rev()
            .find(|block| block.begins_batch())
            .copied()
    }

    /// Returns the chunk of a large batch that holds `offset`, and the first offset of that chunk. Returns `None` if
    /// the batch is not divided into chunks.
    pub(crate) fn chunk_of(&self, offset: Offset) -> Option<(Offset, ChunkEntry)> {
        let after = self
            .blocks
            .partition_point(|block| block.base_offset <= offset);
        let block = self.blocks.get(after.checked_sub(1)?)?;
        block.chunk.map(|chunk| (block.base_offset, chunk))
    }

    /// Returns the block at which to start searching for the first record at or after `time_us`. That block never
    /// begins in the middle of a batch, because all blocks of one batch have the same `time_us_max`.
    pub(crate) fn block_of_time(&self, time_us: u64) -> Option<IndexBlock> {
        let ordinal = self
            .blocks
            .partition_point(|block| block.time_us_max < time_us);
        self.blocks.get(ordinal).copied()
    }

    /// Returns the position in `blocks` of the block that holds an offset; 0 if the offset is before the first block.
    fn ordinal_of(&self, offset: Offset) -> usize {
        self.blocks
            .partition_point(|block| block.base_offset <= offset)
            .saturating_sub(1)
    }

    /// Returns the offset at which a reader should continue in order to find records of the matching topics.
    /// The result is at least `from`, and only records of other topics are skipped. The record at the
    /// returned offset may have another topic too, because the index only knows which blocks hold a topic.
    /// Corruption is never skipped. Returns `None` if this segment has neither matching records nor corruption at or
    /// after `from`.
    pub(crate) fn next_with_topics(
        &self,
        from: Offset,
        filter: &dyn Fn(&str) -> bool,
    ) -> Option<Offset> {
        let first = self.ordinal_of(from);
        if self.topics.is_too_large_to_search() {
            return self.resume_offset(Some(first), from);
        }

        let mut found: Option<usize> = None;
        for (topic, postings) in self.topics.iter() {
            if found == Some(first) {
                break;
            }
            if (topic.is_empty() || filter(topic))
                && let Some(block) = postings.first_from(first)
                && found.is_none_or(|earliest| block < earliest)
            {
                found = Some(block);
            }
        }
        self.resume_offset(found, from)
    }

    /// Returns the blocks that may have a matching topic, in ascending order. To search the segment repeatedly, pass
    /// this list to [`Self::next_in`].
    pub(crate) fn blocks_with(&self, filter: &dyn Fn(&str) -> bool) -> Vec<usize> {
        if self.topics.is_too_large_to_search() {
            return (0..self.blocks.len()).collect();
        }
        let postings = self
            .topics
            .iter()
            .filter(|(topic, _)| topic.is_empty() || filter(topic))
            .map(|(_, postings)| postings);
        self.blocks_of(postings)
    }

    /// Returns the blocks that may have this topic, in ascending order.
    pub(crate) fn blocks_with_topic(&self, topic: &str) -> Vec<usize> {
        let postings = [UNKNOWN_TOPIC, topic]
            .into_iter()
            .filter_map(|topic| self.topics.get(topic));
        self.blocks_of(postings)
    }

    fn blocks_of<'a>(&self, topics: impl Iterator<Item = Postings<'a>>) -> Vec<usize> {
        // Usually there are many topics and few blocks, so marking the blocks of each topic in `is_match` is faster
        // than collecting and sorting the block numbers of all topics.
        let mut is_match = vec![false; self.blocks.len()];
        for postings in topics {
            for block in postings.blocks() {
                if let Some(mark) = is_match.get_mut(block) {
                    *mark = true;
                }
            }
        }

        is_match
            .into_iter()
            .enumerate()
            .filter_map(|(block, is_match)| is_match.then_some(block))
            .collect()
    }

    /// Like [`Self::next_with_topics`], but faster for repeated searches: it reuses the list of blocks that
    /// [`Self::blocks_with`] or [`Self::blocks_with_topic`] returned.
    pub(crate) fn next_in(&self, blocks: &[usize], from: Offset) -> Option<Offset> {
        let first = self.ordinal_of(from);
        let position = blocks.partition_point(|block| *block < first);
        self.resume_offset(blocks.get(position).copied(), from)
    }

    /// Returns the offset at which a search by topic resumes reading, which is at least `from`. This is the start of
    /// `block`, unless a corrupt range comes first. Corruption is never skipped, because the reader must learn that
    /// records are missing.
    fn resume_offset(&self, block: Option<usize>, from: Offset) -> Option<Offset> {
        let block_offset = block
            .and_then(|block| self.blocks.get(block))
            .map(|block| block.base_offset.max(from));
        let corrupt_offset = self
            .corruptions
            .iter()
            .filter(|corruption| corruption.resume > from)
            .map(|corruption| corruption.from.max(from))
            .min();
        [block_offset, corrupt_offset].into_iter().flatten().min()
    }

    /// Returns the number of records of each topic.
    pub(crate) fn topic_counts(&self) -> impl Iterator<Item = (&str, u64)> {
        let named = self.topics.iter().filter(|(topic, _)| !topic.is_empty());
        named.map(|(topic, postings)| (topic, postings.records))
    }

    /// Returns the number of records in `range` with a matching topic, if the totals of the topics determine it. They
    /// do for the whole segment, and if all of its records match or none. `range` must lie within the segment, and
    /// outside any corruption.
    pub(crate) fn count_records(
        &self,
        range: &Range<Offset>,
        filter: &dyn Fn(&str) -> bool,
    ) -> Option<u64> {
        if self.topics.is_too_large_to_search() || self.topics.get(UNKNOWN_TOPIC).is_some() {
            return None;
        }

        let matching: u64 = self
            .topic_counts()
            .filter(|(topic, _)| filter(topic))
            .map(|(_, records)| records)
            .sum();
        let SegmentSummary {
            base_offset,
            end_offset,
            ..
        } = self.summary;
        if matching == 0 || *range == (base_offset..end_offset) {
            return Some(matching);
        }
        (matching == end_offset.0 - base_offset.0).then(|| range.end.0 - range.start.0)
    }

    /// Returns the parts of `range` that lie in blocks which may have a matching topic, in ascending order.
    pub(crate) fn ranges_with(
        &self,
        range: &Range<Offset>,
        filter: &dyn Fn(&str) -> bool,
    ) -> Vec<Range<Offset>> {
        let start = |block: usize| {
            self.blocks
                .get(block)
                .map_or(self.summary.end_offset, |block| block.base_offset)
        };
        let part = |block| start(block).max(range.start)..start(block + 1).min(range.end);
        self.blocks_with(filter)
            .into_iter()
            .map(part)
            .filter(|part| !part.is_empty())
            .collect()
    }

    /// Returns about how many bytes of memory the index takes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let blocks = self.blocks.capacity() * size_of::<IndexBlock>();
        size_of::<Self>() + blocks + self.topics.memory_bytes()
    }

    /// Returns the index as the bytes of its file.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; FILE_HEADER_BYTES];
        let summary = &self.summary;
        let has_chunks = self.blocks.iter().any(|block| block.chunk.is_some());
        let version = if has_chunks {
            VERSION_WITH_CHUNKS
        } else {
            VERSION
        };
        for number in [
            version,
            summary.first_index.0,
            summary.next_index.0,
            summary.base_offset.0,
            summary.end_offset.0,
            summary.last_term.0,
            summary.last_position,
            summary.size,
            summary.time_us_max,
            self.blocks.len() as u64,
        ] {
            put_varint(&mut bytes, number);
        }

        for block in &self.blocks {
            for number in [
                block.position,
                block.index.0,
                block.base_offset.0,
                block.time_us_max,
            ] {
                put_varint(&mut bytes, number);
            }
            if has_chunks {
                ChunkEntry::encode(block.chunk.as_ref(), block.position, &mut bytes);
            }
        }

        self.topics.encode(&mut bytes);
        put_varint(&mut bytes, self.corruptions.len() as u64);
        for corruption in &self.corruptions {
            corruption.encode(&mut bytes);
        }

        bytes[..4].copy_from_slice(&MAGIC);
        let crc = crc32c::crc32c(&bytes[FILE_HEADER_BYTES..]);
        bytes[4..FILE_HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads an index from the bytes of its file; `None` if they are corrupt or have an unknown version.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        let (header, payload) = bytes.split_at_checked(FILE_HEADER_BYTES)?;
        let crc = u32::from_le_bytes(header[4..].try_into().ok()?);
        if header[..4] != MAGIC || crc != crc32c::crc32c(payload) {
            return None;
        }

        let mut reader = VarintReader::new(payload);
        let version = reader.unsigned()?;
        if !(VERSION..=VERSION_WITH_CHUNKS).contains(&version) {
            return None;
        }

        let mut summary = SegmentSummary {
            first_index: RaftIndex(reader.unsigned()?),
            next_index: RaftIndex(reader.unsigned()?),
            base_offset: Offset(reader.unsigned()?),
            end_offset: Offset(reader.unsigned()?),
            last_term: Term(reader.unsigned()?),
            last_position: reader.unsigned()?,
            size: reader.unsigned()?,
            ..SegmentSummary::default()
        };
        let time_us_max = reader.unsigned()?;

        let count = usize::try_from(reader.unsigned()?).ok()?;
        let mut blocks = Vec::with_capacity(count.min(reader.remaining().len()));
        for _ in 0..count {
            let mut block = IndexBlock {
                position: reader.unsigned()?,
                index: RaftIndex(reader.unsigned()?),
                base_offset: Offset(reader.unsigned()?),
                time_us_max: reader.unsigned()?,
                chunk: None,
            };
            if version == VERSION_WITH_CHUNKS {
                block.chunk = ChunkEntry::decode(block.position, &mut reader)?;
            }
            summary.record_time(block.time_us_max);
            blocks.push(block);
        }
        summary.time_us_max = time_us_max;

        let topics = TopicIndex::decode(bytes, &mut reader)?;
        let mut corruptions = Vec::new();
        for _ in 0..reader.unsigned()? {
            corruptions.push(Corruption::decode(&mut reader)?);
        }

        reader.is_empty().then_some(Self {
            summary,
            blocks,
            topics,
            corruptions,
        })
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::record::{Record, RecordBatchBuilder};

    use super::*;

    fn batch(index: u64, base: u64, topic: &str, payload_bytes: usize) -> Batch {
        let mut builder = RecordBatchBuilder::new();
        let payload = vec![b'x'; payload_bytes];
        builder.push(&Record {
            time_us: index * 10,
            ..Record::new(topic, b"", &payload)
        });

        let mut batch = Batch::new(
            RaftIndex(index),
            Term(1),
            BatchKind::Records,
            builder.finish(),
        );
        batch.header.base_offset = Offset(base);
        batch
    }

    /// Returns an index of 40 batches with one record each, at the offsets 100 to 139. A block has
    /// about 5 batches. The topic `rare/a` occurs only at offset 130.
    fn sample_index() -> SegmentIndex {
        let mut index = SegmentIndex::new(RaftIndex(0), Offset(0));
        let mut position = 0;
        for n in 0..40 {
            let topic = if n == 30 { "rare/a" } else { "usual/b" };
            let batch = batch(7 + n, 100 + n, topic, 4000);
            index.add(position, &batch);
            position += batch.header.stored_len();
        }
        index
    }

    #[test]
    fn a_search_finds_the_block_that_holds_the_target() {
        let index = sample_index();
        assert_eq!(
            (index.summary().first_index, index.summary().next_index),
            (RaftIndex(7), RaftIndex(47))
        );

        for n in 0..40 {
            let by_offset = index.block_of_offset(Offset(100 + n)).expect("a block");
            let by_index = index.block_of_index(RaftIndex(7 + n)).expect("a block");
            let by_time = index.block_of_time((7 + n) * 10).expect("a block");
            assert_eq!((by_offset, by_index), (by_index, by_time));
            assert!(by_offset.base_offset <= Offset(100 + n));
            assert!(Offset(100 + n).0 - by_offset.base_offset.0 <= 5);
        }
        assert_eq!(index.block_of_time(470), None);
    }

    #[test]
    fn blocks_without_a_matching_topic_are_skipped() {
        let index = sample_index();
        let rare = |topic: &str| topic == "rare/a";
        let found = index
            .next_with_topics(Offset(100), &rare)
            .expect("there is one");
        assert!(found <= Offset(130) && found > Offset(120), "{found}");
        assert_eq!(index.next_with_topics(Offset(139), &rare), None);
        assert_eq!(
            index.next_with_topics(Offset(104), &|topic| topic == "usual/b"),
            Some(Offset(104))
        );
        assert_eq!(index.next_with_topics(Offset(100), &|_| false), None);

        let stored = SegmentIndex::decode(&index.encode().into()).expect("intact");
        for from in (99..141).map(Offset) {
            for topic_name in ["rare/a", "usual/b", "none"] {
                let expected = index.next_with_topics(from, &|topic| topic == topic_name);
                let blocks = index.blocks_with(&|topic| topic == topic_name);
                assert_eq!(index.next_in(&blocks, from), expected, "{from}");
                assert_eq!(index.blocks_with_topic(topic_name), blocks, "{from}");
                assert_eq!(stored.blocks_with_topic(topic_name), blocks, "{from}");
            }
        }

        let mut counts: Vec<_> = index.topic_counts().collect();
        counts.sort_unstable();
        assert_eq!(counts, [("rare/a", 1), ("usual/b", 39)]);
    }

    #[test]
    fn an_open_segment_with_too_many_topics_is_not_filtered() {
        let mut index = sample_index();
        for n in 0..topics::OPEN_TOPICS_MAX as u64 {
            let position = index.summary().size;
            index.add(position, &batch(47 + n, 140 + n, &format!("many/{n}"), 1));
        }

        let calls = std::cell::Cell::new(0);
        let filter = |_: &str| {
            calls.set(calls.get() + 1);
            false
        };
        assert_eq!(
            index.next_with_topics(Offset(120), &filter),
            Some(Offset(120)),
            "not skipped"
        );
        assert_eq!(
            (index.blocks_with(&filter).len(), calls.get()),
            (index.blocks.len(), 0)
        );

        let stored = SegmentIndex::decode(&index.encode().into()).expect("intact");
        assert_eq!(
            stored.next_with_topics(Offset(120), &filter),
            None,
            "it is searched"
        );
    }

    #[test]
    fn a_batch_after_others_in_a_block_is_not_chunked() {
        let mut index = SegmentIndex::new(RaftIndex(0), Offset(0));
        let mut marked = batch(1, 1, "t", 40);
        let twice = [&marked.body[..], &[marked.body[0] | 8], &marked.body[1..]].concat();
        marked.header.records = 2;
        marked.header.body_len = u32::try_from(twice.len()).expect("short");
        marked.body = twice.into();

        let first = batch(0, 0, "t", 40);
        index.add(0, &first);
        index.add(first.header.stored_len(), &marked);
        assert_eq!(index.chunk_of(Offset(0)), None);
        assert_eq!(index.chunk_of(Offset(2)), None);

        let mut single = SegmentIndex::new(RaftIndex(0), Offset(0));
        single.add(0, &marked);
        assert!(
            single
                .chunk_of(Offset(2))
                .is_some_and(|(base, _)| base == Offset(2))
        );
    }

    #[test]
    fn a_body_that_does_not_decode_is_never_skipped() {
        let mut index = sample_index();
        let mut opaque = batch(47, 140, "x", 10);
        opaque.body = bytes::Bytes::from_static(b"\xff\xff");
        opaque.header.body_len = 2;
        index.add(index.summary().size, &opaque);
        assert!(index.next_with_topics(Offset(140), &|_| false).is_some());
        assert_eq!(index.blocks_with_topic("none").len(), 1);
    }

    #[test]
    fn an_index_file_round_trips_or_is_rejected() {
        let index = sample_index();
        let bytes = index.encode();
        let decode = |bytes: &[u8]| SegmentIndex::decode(&Bytes::copy_from_slice(bytes));
        let mut stored = decode(&bytes).expect("intact");
        assert_eq!(stored.encode(), bytes);

        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_none(), "cut at {len}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&flipped).is_none(), "bit {bit}");
        }

        // After an index was saved and read again, batches can be added to it as before.
        let mut index = index;
        for (n, topic) in ["rare/a", "new", "usual/b"].into_iter().enumerate() {
            let n = n as u64;
            let batch = batch(47 + n, 140 + n, topic, 9000);
            let position = index.summary().size;
            index.add(position, &batch);
            stored.add(position, &batch);
        }
        assert_eq!(stored.encode(), index.encode());
    }
}
