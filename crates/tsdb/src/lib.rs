//! A columnar store of time series, which a replica derives from its log.
//!
//! ```text
//! Appender ─▶ head (memory) ──flush──▶ blocks, one for each day ──compaction──▶ one block a day ──▶ retention
//!               └────────────── select ──────────┴──────────────────────────────────┘
//! ```
//!
//! The store has no write-ahead log of its own. Its owner saves the [`Manifest`], which names the blocks and the offset
//! from which the log must be appended again after a start.
//!
//! A series is identified by its labels, and holds either numbers or *objects*, which are byte strings. A sample is
//! identified by its series and its time, and may be of any age. Of two samples with the same time, the one that was
//! appended first is read. So appending a sample again, or merging overlapping blocks, changes nothing. Samples with
//! another value are counted when they are dropped ([`Tsdb::take_conflicts`]).
//!
//! Invariant: a read returns every sample in its range, or an error. The crate is synchronous, has no clock, and
//! reaches files only through [`aklight_log::Disk`].

mod block;
mod codec;
mod compaction;
mod conflicts;
mod export;
mod head;
mod head_chunk;
mod imported_chunks;
mod index;
mod samples;
mod select;
mod tsdb;

use std::io;

pub use crate::block::{BLOCK_SUFFIX, BlockCache, BlockMeta};
pub use crate::compaction::{CompactedBlock, Compaction, DeletionCounts};
pub use crate::export::SeriesExporter;
pub use crate::head::{AppendedSeries, SeriesSize};
pub use crate::index::{LabelMatcher, LabelValues};
pub use crate::samples::{HashedSample, SampleValue, Samples};
pub use crate::select::{DECODED_BYTES_MAX, SelectRange, SelectedSeries, SeriesChunks, SeriesSet};
pub use crate::tsdb::{Appender, Manifest, Tsdb, TsdbStats};

/// The label that holds the topic of a series. Active series are counted by it.
pub const TOPIC: &str = "__topic__";

/// The time that a block covers at most, in milliseconds. Blocks are aligned to days in UTC.
pub const DAY_MS: i64 = 86_400_000;

/// Why the store cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum TsdbError {
    /// The file of this block is missing or corrupt. [`Tsdb::corrupt_blocks`] lists it from now on.
    #[error("the samples of {} cannot be read, because the file {} is missing or corrupt", .0.date(), .0.file_name())]
    Corrupt(BlockMeta),
    /// A selection has exhausted the budget of its [`SeriesSet`].
    #[error(transparent)]
    Budget(#[from] aklight_common::budget::BudgetError),
    /// The disk has failed or is full, or the caller has cancelled the work. A later attempt may succeed.
    #[error(transparent)]
    Io(#[from] io::Error),
}
