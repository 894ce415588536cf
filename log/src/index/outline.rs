//! An outline is a reduced copy of a segment's index, which can only look up a time or an offset. It takes at most a
//! fifth of the index's memory, so the outlines of many more segments can be cached.

use aklight_common::{Offset, RaftIndex};

use super::{Block, SegmentIndex, Summary};

/// The reduced index of a sealed segment: only the index blocks that begin at the start of a batch.
pub(crate) struct Outline {
    pub summary: Summary,
    starts: Box<[Start]>,
}

/// A [`Block`] without its field `part`, which would double the size of this struct.
#[derive(Clone, Copy)]
struct Start {
    position: u64,
    index: RaftIndex,
    base_offset: Offset,
    time_us_max: u64,
}

impl Outline {
    pub(crate) fn of(index: &SegmentIndex) -> Self {
        let start = |&Block { position, index, base_offset, time_us_max, .. }| Start {
            position,
            index,
            base_offset,
            time_us_max,
        };
        let blocks = index.blocks.iter().filter(|block| block.begins_batch());
        Self { summary: index.summary, starts: blocks.map(start).collect() }
    }

    /// Returns the block at which to start searching for `time_us`, like [`SegmentIndex::block_of_time`].
    pub(crate) fn block_of_time(&self, time_us: u64) -> Option<Block> {
        self.block(self.starts.partition_point(|start| start.time_us_max < time_us))
    }

    /// Returns the block at which to start searching for `offset`, like [`SegmentIndex::block_of_offset`].
    pub(crate) fn block_of_offset(&self, offset: Offset) -> Option<Block> {
        self.last_block(|start| start.base_offset <= offset)
    }

    /// Returns the last block that begins at or before a position in the segment.
    pub(crate) fn block_of_position(&self, position: u64) -> Option<Block> {
        self.last_block(|start| start.position <= position)
    }

    fn last_block(&self, is_before: impl Fn(&Start) -> bool) -> Option<Block> {
        self.block(self.starts.partition_point(is_before).checked_sub(1)?)
    }

    fn block(&self, nth: usize) -> Option<Block> {
        let Start { position, index, base_offset, time_us_max } = *self.starts.get(nth)?;
        Some(Block { position, index, base_offset, time_us_max, part: None })
    }
}
