//! The store of one replica: its head, its list of blocks, and the changes to that list.
//!
//! The owner runs one of [`Tsdb::flush`], [`Tsdb::install`], [`Tsdb::replace`], [`Tsdb::restore`] and
//! [`Tsdb::remove_unused`] at a time. It saves the manifest after a change, and only then calls `remove_unused`. So a
//! crash at any moment leaves the files that the saved manifest names.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use aklight_common::labels::Labels;
use aklight_log::disk::remove_if_exists;
use aklight_log::{Disk, DiskFile};
use parking_lot::{RwLock, RwLockWriteGuard};
use serde::{Deserialize, Serialize};

use crate::block::{BLOCK_SUFFIX, Block, BlockCache, BlockDir, BlockMeta, BlockWriter, ChunkMeta};
use crate::compaction::{CompactedBlock, Compaction, check_cancelled, due_blocks};
use crate::head::Head;
use crate::head_chunk::HeadChunk;
use crate::index::LabelMatcher;
use crate::samples::Samples;
use crate::select::{SelectRange, SelectedSeries, SeriesPart, SeriesSet, days};
use crate::{DAY_MS, TsdbError};

/// The head is flushed when its oldest sample arrived this long ago. That limits what a start must append again.
const FLUSH_INTERVAL_MS: i64 = 2 * 3_600_000;

/// It is flushed earlier at this many samples, if the average series has `FLUSH_SERIES_SAMPLES`. Shorter chunks would
/// compress badly.
const FLUSH_SAMPLES: usize = 8_000_000;
const FLUSH_SERIES_SAMPLES: usize = 120;

/// It is flushed in any case when it has grown by this many bytes.
const FLUSH_BYTES: usize = 512 << 20;

/// A flush writes the blocks of this many days in one pass over the head. Each takes a file and some buffers.
const DAYS_AT_ONCE: i64 = 8;

const FLUSH_SUFFIX: &str = ".flush";

/// What a start needs besides the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The blocks have the samples of all records before this offset.
    pub next_offset: u64,
    /// The blocks, ordered by day. Within a day, an earlier block has precedence.
    pub blocks: Vec<BlockMeta>,
}

/// The size of a store.
#[derive(Debug, Clone, Copy, Default)]
pub struct TsdbStats {
    /// The number of series that have had a sample within an hour.
    pub active_series: usize,
    /// The number of blocks.
    pub blocks: usize,
    /// The size of all blocks.
    pub block_bytes: u64,
    /// The size of the blocks that are not in the object store.
    pub local_block_bytes: u64,
    /// The number of samples in all blocks.
    pub block_samples: u64,
}

/// A record whose samples are only in the head.
#[derive(Clone, Copy)]
struct UnflushedRecord {
    offset: u64,
    time_ms: i64,
}

#[derive(Default)]
struct TsdbState {
    head: Head,
    blocks: Vec<Arc<Block>>,
    /// The blocks that were removed from the list, and that a query may still read.
    removed: Vec<(String, Weak<Block>)>,
    may_have_unused_files: bool,
    next_offset: u64,
    /// The first unflushed record, and the first one since the last flush began.
    first_unflushed: Option<UnflushedRecord>,
    first_unfrozen: Option<UnflushedRecord>,
}

/// A store of time series.
pub struct Tsdb {
    dir: Arc<BlockDir>,
    state: RwLock<TsdbState>,
}

/// Appends the samples of consecutive records. Queries wait until it is dropped, so they see whole records.
pub struct Appender<'a> {
    state: RwLockWriteGuard<'a, TsdbState>,
    record: UnflushedRecord,
}

impl TsdbState {
    fn series(&self, encoded: &str, range: &SelectRange) -> Result<SelectedSeries, TsdbError> {
        let mut parts = Vec::new();
        for block in self.blocks_in(range) {
            parts.extend(block.find(encoded)?.map(|id| SeriesPart::Block(block.clone(), id)));
        }
        parts.extend(
            self.head
                .get(encoded)
                .into_iter()
                .flat_map(|it| it.chunks(range))
                .map(SeriesPart::Head),
        );
        Ok(SelectedSeries { labels: Labels::default(), parts })
    }

    fn blocks_in(&self, range: &SelectRange) -> impl Iterator<Item = &Arc<Block>> {
        let first = self
            .blocks
            .partition_point(|block| block.meta.day() < range.times.start().div_euclid(DAY_MS));
        self.blocks[first..]
            .iter()
            .filter(|block| range.overlaps(block.meta.min_ms, block.meta.max_ms))
    }

    fn set_blocks(&mut self, mut blocks: Vec<Arc<Block>>) {
        blocks.sort_by_key(|block| block.meta.day());
        // Two blocks with the same content share a file, so only the first is listed.
        let mut names = foldhash::HashSet::default();
        blocks.retain(|block| names.insert((block.meta.day(), block.meta.bytes, block.meta.crc)));
        for old in std::mem::replace(&mut self.blocks, blocks) {
            if !self.blocks.iter().any(|block| Arc::ptr_eq(block, &old)) {
                self.removed.push((old.meta.file_name(), Arc::downgrade(&old)));
                self.may_have_unused_files = true;
            }
        }
    }
}

impl Appender<'_> {
    /// Returns the offset of the next record that the store needs.
    #[must_use]
    pub fn next_offset(&self) -> u64 {
        self.state.next_offset
    }

    /// Records that the records before `offset` have no further samples.
    pub fn advance(&mut self, offset: u64) {
        self.state.next_offset = self.state.next_offset.max(offset);
    }

    /// Begins the samples of the record at `offset`, which has arrived at `time_ms`.
    pub fn begin_record(&mut self, offset: u64, time_ms: i64) {
        self.record = UnflushedRecord { offset, time_ms };
        self.advance(offset + 1);
    }

    #[inline]
    fn push(&mut self, labels: &str, ms: i64, push: impl FnOnce(&mut HeadChunk) -> usize) {
        let state = &mut *self.state;
        state.first_unflushed.get_or_insert(self.record);
        state.first_unfrozen.get_or_insert(self.record);
        state.head.append(labels, ms, self.record.time_ms, push);
    }

    /// Appends a number to the series with these [encoded](aklight_common::labels) labels.
    pub fn append(&mut self, labels: &str, ms: i64, value: f64) {
        self.push(labels, ms, |chunk| {
            chunk.push(ms, value);
            0
        });
    }

    /// Appends an object. The caller makes sure that a series holds only numbers or only objects.
    pub fn append_object(&mut self, labels: &str, ms: i64, object: &[u8]) {
        self.push(labels, ms, |chunk| chunk.push_object(ms, object));
    }

    /// Like [`Tsdb::samples`].
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn samples(&self, labels: &str, times: RangeInclusive<i64>) -> Result<Samples, TsdbError> {
        self.state.series(labels, &times.clone().into())?.samples(&times)
    }

    /// Returns the last sample of a series, if it is not before `from_ms`.
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn last(&self, labels: &str, from_ms: i64) -> Result<Samples, TsdbError> {
        let from_ms =
            self.state.head.get(labels).map_or(from_ms, |series| series.newest_ms.max(from_ms));
        let range = SelectRange { times: from_ms..=i64::MAX, is_last_only: true };
        self.state.series(labels, &range)?.last(&range.times)
    }
}

impl Tsdb {
    /// Creates an empty store, whose blocks are in the directory `path`. Does not use the disk.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf, cache: Arc<BlockCache>) -> Self {
        Self {
            dir: Arc::new(BlockDir { disk, path, cache, open_remote: None }),
            state: RwLock::default(),
        }
    }

    /// Makes an empty store read the blocks that are [remote](BlockMeta::is_remote) with `open`.
    #[must_use]
    pub fn with_remote(
        self,
        open: impl Fn(&BlockMeta) -> Arc<dyn DiskFile> + Send + Sync + 'static,
    ) -> Self {
        let (disk, path, cache) =
            (self.dir.disk.clone(), self.dir.path.clone(), self.dir.cache.clone());
        Self {
            dir: Arc::new(BlockDir { disk, path, cache, open_remote: Some(Arc::new(open)) }),
            ..self
        }
    }

    /// Records that a block is in the object store, so that its local file becomes unused.
    pub fn mark_remote(&self, uploaded: &BlockMeta) {
        let mut state = self.state.write();
        let mut blocks = state.blocks.clone();
        for block in blocks.iter_mut().filter(|block| block.meta == *uploaded) {
            *block = Block::new(&self.dir, BlockMeta { is_remote: true, ..*uploaded });
        }
        state.set_blocks(blocks);
    }

    /// Replaces the content of the store by the blocks of a manifest. A missing file is reported when it is read.
    pub fn restore(&self, manifest: &Manifest) {
        let mut state = self.state.write();
        state.set_blocks(manifest.blocks.iter().map(|meta| Block::new(&self.dir, *meta)).collect());
        (state.head, state.first_unflushed, state.first_unfrozen) = Default::default();
        state.head.add_untracked(&manifest.blocks);
        state.next_offset = manifest.next_offset;
        state.may_have_unused_files |= !manifest.blocks.is_empty();
    }

    /// Returns the manifest. The files that it names are synced.
    pub fn manifest(&self) -> Manifest {
        let state = self.state.read();
        let next_offset = state.first_unflushed.map_or(state.next_offset, |record| record.offset);
        Manifest { next_offset, blocks: state.blocks.iter().map(|block| block.meta).collect() }
    }

    /// Returns the size of the store.
    pub fn stats(&self) -> TsdbStats {
        let state = self.state.read();
        let sum = |field: fn(&BlockMeta) -> u64| {
            state.blocks.iter().map(|block| field(&block.meta)).sum()
        };
        let (block_bytes, block_samples) = (sum(|meta| meta.bytes), sum(|meta| meta.samples));
        TsdbStats {
            local_block_bytes: state
                .blocks
                .iter()
                .filter(|it| !it.meta.is_remote)
                .map(|it| it.meta.bytes)
                .sum(),
            active_series: state.head.active,
            blocks: state.blocks.len(),
            block_bytes,
            block_samples,
        }
    }

    /// Returns the offset of the next record that the store needs.
    pub fn next_offset(&self) -> u64 {
        self.state.read().next_offset
    }

    /// Locks the store for appending.
    pub fn appender(&self) -> Appender<'_> {
        Appender { state: self.state.write(), record: UnflushedRecord { offset: 0, time_ms: 0 } }
    }

    /// Returns the number of active series in each of these topics together.
    pub fn active_series<'a>(&self, topics: impl Iterator<Item = &'a str>) -> usize {
        let state = self.state.read();
        topics.filter_map(|topic| state.head.active_by_topic.get(topic)).sum()
    }

    /// Returns the highest time of a series in the head, if the series is active.
    pub fn newest_ms(&self, labels: &str) -> Option<i64> {
        self.state
            .read()
            .head
            .get(labels)
            .filter(|series| series.is_active())
            .map(|series| series.newest_ms)
    }

    /// Returns a time up to which a series may have samples that [`Self::newest_ms`] does not account for. They were
    /// written before a restart, or before the series was inactive, or they came from another replica.
    pub fn untracked_until_ms(&self) -> i64 {
        self.state.read().head.untracked_until_ms
    }

    /// Whether a series in the head has this label.
    pub fn head_has_label(&self, name: &str, value: &str) -> bool {
        self.state.read().head.has_label(name, value)
    }

    /// Stops counting the series that have had no sample in the hour before `now_ms`.
    pub fn expire_series(&self, now_ms: i64) {
        self.state.write().head.expire(now_ms);
    }

    /// Returns the samples of the series with these encoded labels.
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn samples(&self, labels: &str, times: RangeInclusive<i64>) -> Result<Samples, TsdbError> {
        let series = self.state.read().series(labels, &times.clone().into())?;
        series.samples(&times)
    }

    /// Adds the series that satisfy all matchers and have a chunk in the range of `set`.
    ///
    /// # Errors
    /// When a block cannot be read, the set is full, or `is_cancelled` returns true.
    pub fn select(
        &self,
        matchers: &[LabelMatcher<'_>],
        set: &mut SeriesSet,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), TsdbError> {
        let (range, state) = (set.range.clone(), self.state.read());
        let blocks: Vec<_> = state.blocks_in(&range).cloned().collect();
        state.head.select(matchers, |series| {
            check_cancelled(is_cancelled)?;
            series
                .chunks(&range)
                .try_for_each(|chunk| set.add(series.labels.encoded(), SeriesPart::Head(chunk)))
        })?;
        drop(state);
        for block in blocks {
            let is_within =
                [block.meta.min_ms, block.meta.max_ms].iter().all(|ms| range.times.contains(ms));
            block.select(matchers, |id, labels, chunks| {
                check_cancelled(is_cancelled)?;
                // An error is reported when the series is read.
                let overlaps = |chunk: Result<ChunkMeta, _>| {
                    chunk.ok().is_none_or(|it| range.overlaps(it.info.first_ms, it.info.last_ms))
                };
                match is_within || block.chunks(chunks).any(overlaps) {
                    true => set.add(labels, SeriesPart::Block(block.clone(), id)),
                    false => Ok(()),
                }
            })?;
        }
        Ok(())
    }

    /// Returns the days that may have samples, counted from the Unix epoch.
    pub fn days(&self) -> std::collections::BTreeSet<i64> {
        let state = self.state.read();
        let blocks = state
            .blocks_in(&(i64::MIN..=i64::MAX).into())
            .map(|block| block.meta.day())
            .collect::<Vec<_>>();
        state
            .head
            .day_ranges()
            .into_iter()
            .flat_map(|(first, last)| first..=last)
            .chain(blocks)
            .collect()
    }

    /// Passes the values of a label to `visit`, or the names of all labels if there is no `name`. Only the indexes are
    /// read, so a text is passed once for the head and once for each block that overlaps `times`.
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn label_texts(
        &self,
        name: Option<&str>,
        times: RangeInclusive<i64>,
        visit: &mut dyn FnMut(&str),
    ) -> Result<(), TsdbError> {
        let (range, state) = (times.into(), self.state.read());
        let blocks: Vec<_> = state.blocks_in(&range).cloned().collect();
        state.head.label_texts(name, &range, visit);
        drop(state);
        blocks.iter().try_for_each(|block| block.label_texts(name, visit))
    }

    /// Whether the head is large or old enough to be flushed at the time `now_ms`.
    pub fn needs_flush(&self, now_ms: i64) -> bool {
        let TsdbState { head, first_unflushed, .. } = &*self.state.read();
        first_unflushed
            .is_some_and(|first| now_ms.abs_diff(first.time_ms) >= FLUSH_INTERVAL_MS as u64)
            || head.new_samples >= FLUSH_SAMPLES.max(FLUSH_SERIES_SAMPLES * head.active)
            || head.new_bytes >= FLUSH_BYTES
    }

    /// Writes the head to new blocks, one for each day. Appends and queries continue meanwhile.
    ///
    /// # Errors
    /// When the disk fails or is full, or `is_cancelled` returns true. The samples then stay in the head.
    pub fn flush(&self, now_ms: i64, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        let mut series = {
            let mut state = self.state.write();
            if state.first_unflushed.is_none() {
                return Ok(());
            }
            (state.first_unfrozen, state.may_have_unused_files) = (None, true);
            state.head.freeze()
        };
        series.sort_unstable_by(|one, other| one.0.encoded().cmp(other.0.encoded()));
        let first_ms = series.iter().flat_map(|it| &it.1).map(|chunk| chunk.min_ms).min();
        let (mut next_day, mut blocks) = (first_ms.map(|ms| ms.div_euclid(DAY_MS)), Vec::new());
        while let Some(first_day) = next_day {
            next_day = self.write_days(&series, first_day, now_ms, &mut blocks, is_cancelled)?;
        }
        self.dir.disk.sync_dir(&self.dir.path)?;
        let mut state = self.state.write();
        let blocks = [state.blocks.clone(), blocks].concat();
        state.set_blocks(blocks);
        state.head.remove_frozen();
        state.first_unflushed = state.first_unfrozen;
        Ok(())
    }

    /// Writes the blocks of [`DAYS_AT_ONCE`] days. Returns the next day that has samples.
    fn write_days(
        &self,
        series: &[(Labels, Vec<Arc<HeadChunk>>)],
        first_day: i64,
        now_ms: i64,
        blocks: &mut Vec<Arc<Block>>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Option<i64>> {
        let (start_ms, end_ms) = (first_day * DAY_MS, (first_day + DAYS_AT_ONCE) * DAY_MS);
        let (mut writers, mut samples, mut next_ms) =
            (BTreeMap::new(), Samples::default(), None::<i64>);
        for (labels, chunks) in series {
            check_cancelled(is_cancelled)?;
            samples.clear();
            let chunks = chunks.iter().filter(|chunk| chunk.max_ms >= start_ms);
            chunks
                .clone()
                .filter(|chunk| chunk.min_ms < end_ms)
                .for_each(|chunk| chunk.decode(&mut samples));
            let later = chunks.map(|chunk| chunk.min_ms).chain(samples.times.iter().copied());
            next_ms = later.filter(|ms| *ms >= end_ms).chain(next_ms).min();
            samples.normalize();
            samples.retain(&(start_ms..=end_ms - 1));
            for indexes in days(&samples.times) {
                let day = samples.times[indexes.start].div_euclid(DAY_MS);
                let writer = match writers.entry(day) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(new) => new.insert(BlockWriter::create(
                        &self.dir,
                        &format!("{day}{FLUSH_SUFFIX}"),
                        day,
                        now_ms,
                    )?),
                };
                writer.add_samples(&samples, indexes)?;
                writer.finish_series(labels.encoded())?;
            }
        }
        for mut writer in writers.into_values() {
            writer.finish()?;
            blocks.push(Block::new(&self.dir, writer.rename()?));
        }
        Ok(next_ms.map(|ms| ms.div_euclid(DAY_MS)))
    }

    /// Returns the compactions that are due at the time `now_ms`. With `i64::MAX`, each day becomes one block.
    pub fn compactions(&self, now_ms: i64) -> Vec<Compaction> {
        let state = self.state.read();
        let days = state.blocks.chunk_by(|one, next| one.meta.day() == next.meta.day());
        let due = days.filter_map(|day| due_blocks(day, now_ms));
        due.map(|inputs| Compaction { dir: self.dir.clone(), inputs: inputs.to_vec() }).collect()
    }

    /// Replaces the inputs of a compaction by its result. Does nothing if the store no longer has all of them.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn install(&self, CompactedBlock { inputs, writer }: CompactedBlock) -> io::Result<()> {
        let mut blocks = self.state.read().blocks.clone();
        let is_inputs =
            |window: &[Arc<Block>]| window.iter().zip(&inputs).all(|(a, b)| Arc::ptr_eq(a, b));
        let Some(start) = blocks.windows(inputs.len()).position(is_inputs) else { return Ok(()) };
        self.state.write().may_have_unused_files = true;
        let merged = Block::new(&self.dir, writer.rename()?);
        self.dir.disk.sync_dir(&self.dir.path)?;
        blocks.splice(start..start + inputs.len(), [merged]);
        self.state.write().set_blocks(blocks);
        Ok(())
    }

    /// Removes the blocks that satisfy `is_removed`, and adds blocks whose files are already in the directory. These get
    /// precedence over the others of their day.
    pub fn replace(&self, is_removed: impl Fn(&BlockMeta) -> bool, added: &[BlockMeta]) {
        let mut state = self.state.write();
        let kept = state.blocks.iter().filter(|block| !is_removed(&block.meta)).cloned();
        let blocks = added.iter().map(|meta| Block::new(&self.dir, *meta)).chain(kept).collect();
        state.set_blocks(blocks);
        state.head.add_untracked(added);
    }

    /// Returns the blocks that were found to be missing or corrupt.
    pub fn corrupt_blocks(&self) -> Vec<BlockMeta> {
        self.state
            .read()
            .blocks
            .iter()
            .filter(|it| it.is_corrupt.load(Ordering::Relaxed))
            .map(|it| it.meta)
            .collect()
    }

    /// Records that the file with this name is missing or corrupt. Returns whether it is a block of the store.
    pub fn mark_corrupt(&self, file_name: &str) -> bool {
        let state = self.state.read();
        let block = state.blocks.iter().find(|block| block.meta.file_name() == file_name);
        block.inspect(|block| block.is_corrupt.store(true, Ordering::Relaxed)).is_some()
    }

    /// Whether [`Self::remove_unused`] may find a file.
    pub fn may_have_unused_files(&self) -> bool {
        self.state.read().may_have_unused_files
    }

    /// Removes the files that neither the manifest nor a running query needs.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn remove_unused(&self) -> io::Result<()> {
        let mut state = self.state.write();
        state.removed.retain(|(_, block)| block.strong_count() > 0);
        let (pinned, blocks) =
            (state.removed.iter().map(|(name, _)| name.clone()), state.blocks.iter());
        let used: foldhash::HashSet<_> = pinned
            .chain(blocks.filter(|block| !block.meta.is_remote).map(|block| block.meta.file_name()))
            .collect();
        let has_pinned = !state.removed.is_empty();
        drop(state);
        for name in self.dir.disk.list(&self.dir.path)? {
            if name.ends_with(FLUSH_SUFFIX) || name.ends_with(BLOCK_SUFFIX) && !used.contains(&name)
            {
                remove_if_exists(&*self.dir.disk, &self.dir.path.join(name))?;
            }
        }
        self.state.write().may_have_unused_files = has_pinned;
        Ok(())
    }
}
