//! Merges blocks of one day. Longer chunks compress better, and a query then reads one index.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::budget::Budget;
use aklight_common::labels::Labels;

use crate::block::{Block, BlockDir, BlockMeta, BlockWriter, SeriesCursor};
use crate::conflicts::ConflictCounts;
use crate::select::{SelectedSeries, SeriesPart};
use crate::{DAY_MS, TOPIC, TsdbError};

const HOUR_MS: i64 = 3_600_000;

/// A day is complete when it is over, and has had no new block for this long. That is more than one flush interval.
const COMPLETE_AFTER_MS: i64 = 3 * HOUR_MS;

/// A complete day is rewritten at once for late samples that add this part of its size. Fewer wait for a day, so that a
/// trickle of them does not cause all history to be rewritten again and again.
const GROWTH_DIVISOR: u64 = 100;

/// A day that is not complete may have this many blocks, which is more than the regular flushes write.
const BLOCKS_MAX: usize = 16;

/// A series is merged in pieces that take about this much memory, in bytes.
const WINDOW_BYTES: usize = 16 << 20;

const TEMPORARY_NAME: &str = "compaction.new";

/// Consecutive blocks of one day that are to be merged. A store runs one compaction at a time.
pub struct Compaction {
    /// The topics whose series are left out. At least one series must remain.
    pub removed_topics: BTreeSet<String>,
    /// The times that are left out of some series, or `None` if nothing remains of one.
    pub(crate) deleted: BTreeMap<Labels, Option<Vec<RangeInclusive<i64>>>>,
    pub(crate) dir: Arc<BlockDir>,
    pub(crate) conflicts: Arc<ConflictCounts>,
    pub(crate) inputs: Vec<Arc<Block>>,
}

/// What [`Compaction::delete`] has found.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeletionCounts {
    /// The series that lose samples.
    pub changed: usize,
    /// The series that keep samples.
    pub kept: usize,
}

/// The result of a [`Compaction`], which [`Tsdb::install`](crate::Tsdb::install) puts in the place of its inputs.
pub struct CompactedBlock {
    pub(crate) inputs: Vec<Arc<Block>>,
    pub(crate) writer: BlockWriter,
}

/// Returns the blocks of a day that are due to be merged, if any are.
pub fn due_blocks(day: &[Arc<Block>], now_ms: i64) -> Option<&[Arc<Block>]> {
    let bytes = |blocks: &[Arc<Block>]| blocks.iter().map(|block| block.meta.bytes).sum::<u64>();
    let [first, .., last] = day else { return None };
    let quiet_ms = now_ms.saturating_sub(last.meta.flushed_ms);
    let has_grown = bytes(&day[1..]) >= first.meta.bytes / GROWTH_DIVISOR;
    let quiet_ms_min = if has_grown { COMPLETE_AFTER_MS } else { DAY_MS };
    let is_complete = first.meta.day() < now_ms.div_euclid(DAY_MS) && quiet_ms >= quiet_ms_min;

    let blocks = if is_complete {
        day
    } else if day.len() >= BLOCKS_MAX {
        // A large block is left out until the later ones are as large, so a sample is rewritten only a few times.
        let start = (0..day.len() - 2)
            .find(|index| day[*index].meta.bytes <= bytes(&day[index + 1..]))
            .unwrap_or(day.len() - 2);
        &day[start..]
    } else {
        return None;
    };

    let is_intact = blocks
        .iter()
        .all(|block| !block.is_corrupt.load(Ordering::Relaxed));
    is_intact.then_some(blocks)
}

/// Fails if `is_cancelled` returns true.
pub fn check_cancelled(is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
    if is_cancelled() {
        return Err(io::Error::new(
            io::ErrorKind::Interrupted,
            "the work was cancelled",
        ));
    }
    Ok(())
}

/// The next series of an input that is to be merged.
struct NextSeries {
    labels: Labels,
    id: u32,
}

/// Reads the series with this id, unless the block ends before it.
fn read_series(
    block: &Block,
    cursor: &mut SeriesCursor<'_>,
    id: u32,
) -> Result<Option<NextSeries>, TsdbError> {
    if id >= block.meta.series {
        return Ok(None);
    }
    let (labels, _) = cursor.get(id)?;
    Ok(Some(NextSeries {
        labels: Labels::from_encoded(labels),
        id,
    }))
}

impl Compaction {
    /// Returns the size of the inputs in bytes. The result needs at most about as much disk space.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.inputs.iter().map(|block| block.meta.bytes).sum()
    }

    /// Describes the first input.
    #[must_use]
    pub fn first_input(&self) -> BlockMeta {
        self.inputs[0].meta
    }

    /// Returns about how many bytes of the first input each topic takes. It reads the block's index.
    ///
    /// # Errors
    /// When the block cannot be read.
    pub fn bytes_by_topic(&self) -> Result<BTreeMap<String, u64>, TsdbError> {
        self.inputs[0].bytes_by_topic()
    }

    /// Leaves samples out of the first input. `deleted` returns their times for the encoded labels of a series.
    ///
    /// # Errors
    /// When the block cannot be read.
    pub fn delete(
        &mut self,
        deleted: impl Fn(&str) -> Vec<RangeInclusive<i64>>,
    ) -> Result<DeletionCounts, TsdbError> {
        let block = &self.inputs[0];
        let mut cursor = block.cursor()?;
        let mut counts = DeletionCounts::default();
        for id in 0..block.meta.series {
            let (labels, _) = cursor.get(id)?;
            let times = deleted(labels);
            if times.is_empty() {
                counts.kept += 1;
                continue;
            }

            let mut series = SelectedSeries {
                labels: Labels::from_encoded(labels),
                parts: vec![SeriesPart::Block(block.clone(), id)],
                deleted: Vec::new(),
            };
            let mut is_changed = false;
            for range in &times {
                is_changed |= series.last_ms(range)?.is_some();
            }
            series.deleted = times;
            let is_kept = !series.chunks(&(i64::MIN..=i64::MAX))?.infos.is_empty();

            counts.kept += usize::from(is_kept);
            if is_changed {
                counts.changed += 1;
                self.deleted
                    .insert(series.labels, is_kept.then_some(series.deleted));
            }
        }
        Ok(counts)
    }

    /// Writes the merged block under a temporary name. The store can be used meanwhile.
    ///
    /// # Errors
    /// When an input cannot be read, the disk fails or is full, or `is_cancelled` returns true.
    pub fn run(self, is_cancelled: &dyn Fn() -> bool) -> Result<CompactedBlock, TsdbError> {
        let flushed_ms = self
            .inputs
            .iter()
            .map(|block| block.meta.flushed_ms)
            .max()
            .unwrap_or_default();
        let day = self.inputs[0].meta.day();
        let mut writer = BlockWriter::create(&self.dir, TEMPORARY_NAME, day, flushed_ms)?;

        let mut cursors = self
            .inputs
            .iter()
            .map(|block| block.cursor())
            .collect::<Result<Vec<_>, _>>()?;
        let mut next_by_input = Vec::with_capacity(cursors.len());
        for (block, cursor) in self.inputs.iter().zip(&mut cursors) {
            next_by_input.push(read_series(block, cursor, 0)?);
        }

        while let Some(lowest) = next_by_input
            .iter()
            .flatten()
            .min_by_key(|next| next.labels.encoded())
        {
            check_cancelled(is_cancelled)?;
            let mut series = SelectedSeries {
                labels: lowest.labels.clone(),
                parts: Vec::new(),
                deleted: Vec::new(),
            };
            for (input, slot) in next_by_input.iter_mut().enumerate() {
                if let Some(next) = slot.take_if(|next| next.labels == series.labels) {
                    let block = &self.inputs[input];
                    series.parts.push(SeriesPart::Block(block.clone(), next.id));
                    *slot = read_series(block, &mut cursors[input], next.id + 1)?;
                }
            }

            match self.deleted.get(&series.labels) {
                Some(Some(times)) => series.deleted.clone_from(times),
                Some(None) => continue,
                None => {}
            }
            if !self.removed_topics.contains(series.labels.get(TOPIC)) {
                self.write_series(&series, day, &mut writer, is_cancelled)?;
            }
        }

        writer.finish()?;
        drop(cursors);
        Ok(CompactedBlock {
            inputs: self.inputs,
            writer,
        })
    }

    /// Merges the parts of one series, a window at a time.
    fn write_series(
        &self,
        series: &SelectedSeries,
        day: i64,
        writer: &mut BlockWriter,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), TsdbError> {
        let mut start_ms = day * DAY_MS;
        let last_ms = start_ms + DAY_MS - 1;
        while start_ms <= last_ms {
            check_cancelled(is_cancelled)?;
            let end_ms = series.window_end(&(start_ms..=last_ms), WINDOW_BYTES)?;
            let samples = series.samples_within(&(start_ms..=end_ms), &Budget::unlimited())?;
            self.conflicts
                .add(series.labels.encoded(), samples.conflicts.len());
            writer.add_samples(&samples, 0..samples.times.len())?;
            start_ms = end_ms + 1;
        }
        writer.finish_series(series.labels.encoded())?;
        Ok(())
    }
}
