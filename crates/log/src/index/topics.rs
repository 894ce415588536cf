//! The topics of a segment, and the blocks that hold each of them.
//!
//! There are two representations. A segment that is still written to uses a table. An index that was read from its
//! file keeps the file's bytes, together with the position of each topic in those bytes. No table is
//! built in that case: a search through a day of segments uses each index only briefly, so building a table of a
//! thousand topics would cost more than it saves.

use std::collections::HashMap;
use std::ops::Range;

use aklight_common::varint::{VarintReader, put_length_prefixed, put_varint};
use bytes::Bytes;
use foldhash::fast::RandomState;

use super::UNKNOWN_TOPIC;

/// A search blocks the writer while it examines the topics of the segment being written. This many topics take about a
/// millisecond. If the segment has more, the search skips the check and assumes that any block may match.
pub(super) const OPEN_TOPICS_MAX: usize = 16 << 10;

/// The topics of a segment.
#[derive(Debug, Clone)]
pub(super) enum TopicIndex {
    Table(TopicTable),
    Stored(EncodedTopics),
}

/// The index data of one topic: how many records it has, and which blocks of the segment hold them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Postings<'a> {
    pub(super) records: u64,
    last_block: usize,
    /// The block numbers in ascending order, as varints. Each number after the first is stored as the difference from
    /// the previous one.
    deltas: &'a [u8],
}

#[derive(Debug, Clone, Default)]
pub(super) struct TopicTable(HashMap<Box<[u8]>, PostingsBuf, RandomState>);

#[derive(Debug, Clone, Default)]
struct PostingsBuf {
    records: u64,
    last_block: usize,
    deltas: Vec<u8>,
}

#[derive(Debug, Clone)]
pub(super) struct EncodedTopics {
    bytes: Bytes,
    entries: Vec<TopicEntry>,
}

#[derive(Debug, Clone)]
struct TopicEntry {
    name: Range<usize>,
    records: u64,
    last_block: usize,
    deltas: Range<usize>,
}

impl TopicIndex {
    pub(super) fn new() -> Self {
        Self::Table(TopicTable::default())
    }

    /// Adds `records` to the record count of `topic`, and notes that the topic occurs in `block`. `block` must be the
    /// segment's last block.
    ///
    /// A topic's name is checked for valid UTF-8 only when it first occurs. Records with an invalid name are counted
    /// under the placeholder `UNKNOWN_TOPIC`.
    pub(super) fn add(&mut self, topic: &[u8], block: usize, records: u64) {
        match self {
            Self::Table(table) => table.add(topic, block, records),
            Self::Stored(stored) => {
                let mut table = TopicTable::from(&*stored);
                table.add(topic, block, records);
                *self = Self::Table(table);
            }
        }
    }

    /// Returns how many records a topic has, and which blocks hold them.
    pub(super) fn get(&self, topic: &str) -> Option<Postings<'_>> {
        match self {
            Self::Table(table) => table.0.get(topic.as_bytes()).map(PostingsBuf::postings),
            Self::Stored(stored) => stored
                .iter()
                .find(|(name, _)| *name == topic)
                .map(|(_, postings)| postings),
        }
    }

    /// Whether the segment is still written to and has very many topics. A search skips the topic check for
    /// such a segment, because the writer would have to wait while all topics are examined.
    pub(super) fn is_too_large_to_search(&self) -> bool {
        matches!(self, Self::Table(table) if table.0.len() > OPEN_TOPICS_MAX)
    }

    /// Returns about how many bytes of memory the topics take.
    pub(super) fn memory_bytes(&self) -> usize {
        match self {
            Self::Table(TopicTable(table)) => {
                let heap = table
                    .iter()
                    .map(|(topic, postings)| topic.len() + postings.deltas.capacity());
                table.capacity() * size_of::<(Box<[u8]>, PostingsBuf)>() + heap.sum::<usize>()
            }
            Self::Stored(EncodedTopics { bytes, entries }) => {
                bytes.len() + entries.capacity() * size_of::<TopicEntry>()
            }
        }
    }

    /// Returns all topics, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, Postings<'_>)> {
        let (table, stored) = match self {
            Self::Table(table) => (Some(table), None),
            Self::Stored(stored) => (None, Some(stored)),
        };
        let from_table = table.into_iter().flat_map(TopicTable::iter);
        from_table.chain(stored.into_iter().flat_map(EncodedTopics::iter))
    }

    /// Writes the topics in sorted order, so that the same segment always gets the same index file.
    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        let mut topics: Vec<_> = self.iter().collect();
        topics.sort_unstable_by_key(|(topic, _)| *topic);

        put_varint(bytes, topics.len() as u64);
        for (topic, postings) in topics {
            put_length_prefixed(bytes, topic.as_bytes());
            put_varint(bytes, postings.records);
            put_varint(bytes, postings.last_block as u64);
            put_length_prefixed(bytes, postings.deltas);
        }
    }

    /// Reads what [`Self::encode`] wrote. `bytes` is the whole index file. `reader` must be a reader over a suffix of
    /// `bytes`, because the position of each topic is calculated from the number of bytes that remain in `reader`.
    pub(super) fn decode(bytes: &Bytes, reader: &mut VarintReader<'_>) -> Option<Self> {
        let last_range = |reader: &VarintReader<'_>, len: usize| {
            let end = bytes.len() - reader.remaining().len();
            end - len..end
        };

        let mut entries = Vec::new();
        for _ in 0..reader.unsigned()? {
            let len = reader.text()?.len();
            let name = last_range(reader, len);
            let records = reader.unsigned()?;
            let last_block = usize::try_from(reader.unsigned()?).ok()?;
            let len = reader.bytes()?.len();
            let deltas = last_range(reader, len);
            entries.push(TopicEntry {
                name,
                records,
                last_block,
                deltas,
            });
        }

        Some(Self::Stored(EncodedTopics {
            bytes: bytes.clone(),
            entries,
        }))
    }
}

/// Returns a topic's name as text. A name that is not valid UTF-8 is replaced by the placeholder `UNKNOWN_TOPIC`.
fn topic_str(name: &[u8]) -> &str {
    std::str::from_utf8(name).unwrap_or(UNKNOWN_TOPIC)
}

impl PostingsBuf {
    fn postings(&self) -> Postings<'_> {
        Postings {
            records: self.records,
            last_block: self.last_block,
            deltas: &self.deltas,
        }
    }
}

impl TopicTable {
    fn add(&mut self, topic: &[u8], block: usize, records: u64) {
        let postings = match self.0.get_mut(topic) {
            Some(postings) => postings,
            None => self
                .0
                .entry(topic_str(topic).as_bytes().into())
                .or_default(),
        };
        postings.records += records;
        if postings.deltas.is_empty() || postings.last_block != block {
            put_varint(&mut postings.deltas, (block - postings.last_block) as u64);
            postings.last_block = block;
        }
    }

    fn iter(&self) -> impl Iterator<Item = (&str, Postings<'_>)> {
        self.0
            .iter()
            .map(|(topic, postings_buf)| (topic_str(topic), postings_buf.postings()))
    }
}

impl From<&EncodedTopics> for TopicTable {
    fn from(stored: &EncodedTopics) -> Self {
        let table = stored
            .iter()
            .map(|(topic, postings)| {
                let postings_buf = PostingsBuf {
                    records: postings.records,
                    last_block: postings.last_block,
                    deltas: postings.deltas.to_vec(),
                };
                (topic.as_bytes().into(), postings_buf)
            })
            .collect();
        Self(table)
    }
}

impl EncodedTopics {
    fn iter(&self) -> impl Iterator<Item = (&str, Postings<'_>)> {
        self.entries.iter().map(|entry| {
            let name = topic_str(&self.bytes[entry.name.clone()]);
            let postings = Postings {
                records: entry.records,
                last_block: entry.last_block,
                deltas: &self.bytes[entry.deltas.clone()],
            };
            (name, postings)
        })
    }
}

impl<'a> Postings<'a> {
    /// Returns the first block at or after `block` that contains the topic.
    pub(super) fn first_from(self, block: usize) -> Option<usize> {
        if self.last_block < block {
            return None;
        }
        self.blocks().find(|ordinal| *ordinal >= block)
    }

    /// Returns the positions, in the segment's list of blocks, of the blocks that hold records of the topic.
    pub(super) fn blocks(self) -> impl Iterator<Item = usize> + use<'a> {
        let mut reader = VarintReader::new(self.deltas);
        let deltas = std::iter::from_fn(move || reader.unsigned());
        deltas.scan(0_usize, |ordinal, delta| {
            *ordinal += usize::try_from(delta).unwrap_or(usize::MAX);
            Some(*ordinal)
        })
    }
}
