//! A sparse index is a reduced copy of a segment's index, which can only look up a time or an offset. It takes at most
//! a fifth of the index's memory, so the sparse indexes of many more segments can be cached.

use aklight_common::{Offset, RaftIndex};

use super::{IndexBlock, SegmentIndex, SegmentSummary};

/// The reduced index of a sealed segment: only the index blocks that begin at the start of a batch.
pub(crate) struct SparseIndex {
    pub summary: SegmentSummary,
    starts: Box<[BlockStart]>,
}

/// An [`IndexBlock`] without its field `chunk`, which would double the size of this struct.
#[derive(Clone, Copy)]
struct BlockStart {
    position: u64,
    index: RaftIndex,
    base_offset: Offset,
    time_us_max: u64,
}

impl SparseIndex {
    pub(crate) fn from_index(index: &SegmentIndex) -> Self {
        let starts = index
            .blocks
            .iter()
            .filter(|block| block.begins_batch())
            .map(|block| BlockStart {
                position: block.position,
                index: block.index,
                base_offset: block.base_offset,
                time_us_max: block.time_us_max,
            })
            .collect();
        Self {
            summary: index.summary,
            starts,
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.starts)
    }

    /// Returns the block at which to start searching for `time_us`, like [`SegmentIndex::block_of_time`].
    pub(crate) fn block_of_time(&self, time_us: u64) -> Option<IndexBlock> {
        let nth = self
            .starts
            .partition_point(|start| start.time_us_max < time_us);
        self.block(nth)
    }

    /// Returns the block at which to start searching for `offset`, like [`SegmentIndex::block_of_offset`].
    pub(crate) fn block_of_offset(&self, offset: Offset) -> Option<IndexBlock> {
        let after = self
            .starts
            .partition_point(|start| start.base_offset <= offset);
        self.block(after.checked_sub(1)?)
    }

    fn block(&self, nth: usize) -> Option<IndexBlock> {
        let BlockStart {
            position,
            index,
            base_offset,
            time_us_max,
        } = *self.starts.get(nth)?;
        Some(IndexBlock {
            position,
            index,
            base_offset,
            time_us_max,
            chunk: None,
        })
    }
}
