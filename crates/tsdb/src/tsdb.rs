//! The store of one replica: its head, its list of blocks, and the changes to that list.
//!
//! The owner runs one of [`Tsdb::flush`], [`Tsdb::install`], [`Tsdb::replace`], [`Tsdb::restore`] and
//! [`Tsdb::remove_unused`] at a time. It saves the manifest after a change, and only then calls `remove_unused`. So a
//! crash at any moment leaves the files that the saved manifest names.

mod appender;
mod search;
mod state_lock;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use aklight_common::budget::Budget;
use aklight_common::labels::Labels;
use aklight_log::disk::remove_if_exists;
use aklight_log::{Disk, DiskFile};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

pub use self::appender::Appender;
use self::state_lock::StateLock;
use crate::block::{BLOCK_SUFFIX, Block, BlockCache, BlockDir, BlockMeta, BlockWriter};
use crate::compaction::{CompactedBlock, Compaction, check_cancelled, due_blocks};
use crate::conflicts::ConflictCounts;
use crate::head::{AppendedSeries, FrozenSeries, Head, SeriesSize};
use crate::head_chunk::HeadChunk;
use crate::index::LabelMatcher;
use crate::samples::{HashedSample, SampleValue, Samples};
use crate::select::{SelectRange, SelectedSeries, SeriesPart, SeriesSet, days};
use crate::{DAY_MS, TsdbError};

/// The head is flushed when its oldest sample arrived this long ago. That limits what a start must append again.
const FLUSH_INTERVAL_MS: i64 = 2 * 3_600_000;

/// It is flushed earlier at this many samples, if the average series has `FLUSH_SERIES_SAMPLES`. A start appends that
/// many again in about a second, and shorter chunks would compress badly.
const FLUSH_SAMPLES: usize = 3_000_000;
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
    /// The series that have had a sample within an hour.
    pub active_series: SeriesSize,
    /// The memory of the samples that are not in blocks yet, in bytes.
    pub unflushed_memory_bytes: u64,
    /// The disk space that a flush may need, in bytes.
    pub unflushed_disk_bytes: u64,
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
    /// Held by an [`Appender`], and by whoever must see only whole records. It is taken before `state`.
    append_lock: RwLock<()>,
    /// Writers of the log need this lock, so it is never held while samples are decoded or files are read.
    state: StateLock<TsdbState>,
    conflicts: Arc<ConflictCounts>,
}

/// The places that may have samples of one series.
struct SeriesLookup {
    blocks: Vec<Arc<Block>>,
    chunks: Vec<Arc<HeadChunk>>,
}

impl SeriesLookup {
    /// Searches the blocks, which reads files and needs no lock.
    fn find(self, encoded: &str) -> Result<SelectedSeries, TsdbError> {
        let mut parts = Vec::new();
        for block in self.blocks {
            if let Some(id) = block.find(encoded)? {
                parts.push(SeriesPart::Block(block, id));
            }
        }
        parts.extend(self.chunks.into_iter().map(SeriesPart::Head));
        Ok(SelectedSeries {
            labels: Labels::default(),
            parts,
            deleted: Vec::new(),
        })
    }
}

impl TsdbState {
    /// Takes the last `chunks_max` of the head's chunks that overlap the range.
    fn lookup(&self, encoded: &str, range: &SelectRange, chunks_max: usize) -> SeriesLookup {
        let mut chunks = Vec::new();
        if let Some(series) = self.head.get(encoded) {
            chunks.extend(series.chunks(range).rev().take(chunks_max));
            chunks.reverse();
        }
        SeriesLookup {
            blocks: self.blocks_in(range).cloned().collect(),
            chunks,
        }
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
                self.removed
                    .push((old.meta.file_name(), Arc::downgrade(&old)));
                self.may_have_unused_files = true;
            }
        }
    }
}

impl Tsdb {
    /// Creates an empty store, whose blocks are in the directory `path`. Does not use the disk.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf, cache: Arc<BlockCache>) -> Self {
        Self {
            dir: Arc::new(BlockDir {
                disk,
                path,
                cache,
                open_remote: None,
            }),
            append_lock: RwLock::default(),
            state: StateLock::default(),
            conflicts: Arc::default(),
        }
    }

    /// Makes an empty store read the blocks that are [remote](BlockMeta::is_remote) with `open`.
    #[must_use]
    pub fn with_remote(
        self,
        open: impl Fn(&BlockMeta) -> Arc<dyn DiskFile> + Send + Sync + 'static,
    ) -> Self {
        let disk = self.dir.disk.clone();
        let path = self.dir.path.clone();
        let cache = self.dir.cache.clone();
        Self {
            dir: Arc::new(BlockDir {
                disk,
                path,
                cache,
                open_remote: Some(Arc::new(open)),
            }),
            ..self
        }
    }

    /// Records that a block is in the object store, so that its local file becomes unused.
    pub fn mark_remote(&self, uploaded: &BlockMeta) {
        let mut state = self.state.write();
        let mut blocks = state.blocks.clone();
        for block in blocks.iter_mut().filter(|block| block.meta == *uploaded) {
            let meta = BlockMeta {
                is_remote: true,
                ..*uploaded
            };
            *block = Block::new(&self.dir, meta);
        }
        state.set_blocks(blocks);
    }

    /// Replaces the content of the store by the blocks of a manifest. A missing file is reported when it is read.
    pub fn restore(&self, manifest: &Manifest) {
        let _append_guard = self.append_lock.write();
        let mut state = self.state.write();
        let blocks = manifest
            .blocks
            .iter()
            .map(|meta| Block::new(&self.dir, *meta))
            .collect();
        state.set_blocks(blocks);
        if !manifest.blocks.is_empty() {
            state.may_have_unused_files = true;
        }

        let generation = state.head.generation + 1;
        state.head = Head::default();
        state.head.generation = generation;
        state.head.add_untracked(&manifest.blocks);

        state.first_unflushed = None;
        state.first_unfrozen = None;
        state.next_offset = manifest.next_offset;
    }

    /// Returns the manifest. The files that it names are synced.
    pub fn manifest(&self) -> Manifest {
        let state = self.state.read_briefly();
        let next_offset = state
            .first_unflushed
            .map_or(state.next_offset, |record| record.offset);
        Manifest {
            next_offset,
            blocks: state.blocks.iter().map(|block| block.meta).collect(),
        }
    }

    /// Returns the size of the store.
    pub fn stats(&self) -> TsdbStats {
        let state = self.state.read_briefly();
        let head = &state.head;
        let metas = || state.blocks.iter().map(|block| &block.meta);
        TsdbStats {
            active_series: head.active,
            unflushed_memory_bytes: (head.new.memory_bytes + head.frozen.memory_bytes) as u64,
            unflushed_disk_bytes: (head.new.disk_bytes + head.frozen.disk_bytes) as u64,
            blocks: state.blocks.len(),
            block_bytes: metas().map(|meta| meta.bytes).sum(),
            local_block_bytes: metas()
                .filter(|meta| !meta.is_remote)
                .map(|meta| meta.bytes)
                .sum(),
            block_samples: metas().map(|meta| meta.samples).sum(),
        }
    }

    /// Returns the offset of the next record that the store needs.
    pub fn next_offset(&self) -> u64 {
        self.state.read_briefly().next_offset
    }

    /// Returns the active series of a topic.
    pub fn active_series(&self, topic: &str) -> SeriesSize {
        self.state
            .read_briefly()
            .head
            .active_by_topic
            .get(topic)
            .copied()
            .unwrap_or_default()
    }

    /// Returns the active series of all topics that begin with a prefix. It visits every topic.
    pub fn active_series_with_prefix(&self, prefix: &str) -> SeriesSize {
        let by_topic = &self.state.read_briefly().head.active_by_topic;
        by_topic
            .iter()
            .filter(|(topic, _)| topic.starts_with(prefix))
            .map(|(_, size)| *size)
            .sum()
    }

    /// Returns the highest time of a series in the head, if the series is active.
    pub fn newest_ms(&self, labels: &str) -> Option<i64> {
        self.state
            .read_briefly()
            .head
            .get(labels)
            .filter(|series| series.is_active())
            .map(|series| series.newest_ms)
    }

    /// Returns a time up to which a series may have samples that [`Self::newest_ms`] does not account for. They were
    /// written before a restart, or before the series was inactive, or they came from another replica.
    pub fn untracked_until_ms(&self) -> i64 {
        self.state.read_briefly().head.untracked_until_ms
    }

    /// Whether a series in the head has this label.
    pub fn head_has_label(&self, name: &str, value: &str) -> bool {
        self.state.read_briefly().head.has_label(name, value)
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
        self.find(labels, &times)?.samples(&times)
    }

    /// Returns the samples that a series has at some times, which must be ascending. Only the chunks with these times
    /// are decoded, one at a time. So the memory does not depend on how much the series has between them.
    ///
    /// # Errors
    /// When a block cannot be read, or the budget is exhausted.
    pub fn hashed_samples_at(
        &self,
        labels: &str,
        times: &[i64],
        budget: &Budget,
    ) -> Result<Vec<HashedSample>, TsdbError> {
        let (Some(&first_ms), Some(&last_ms)) = (times.first(), times.last()) else {
            return Ok(Vec::new());
        };
        let range = first_ms..=last_ms;
        let series = self.find(labels, &range)?;
        let chunks = series.chunks(&range)?;

        let mut hashed_samples = Vec::new();
        let mut decoded = Samples::default();
        for (index, info) in chunks.infos.iter().enumerate() {
            let start = times.partition_point(|ms| *ms < info.first_ms);
            let end = times.partition_point(|ms| *ms <= info.last_ms);
            if start == end {
                continue;
            }
            budget.check()?;
            chunks.decode(index, &mut decoded)?;
            let indexes = times[start..end]
                .iter()
                .filter_map(|ms| decoded.times.binary_search(ms).ok());
            hashed_samples.extend(indexes.map(|index| decoded.hashed(index)));
        }
        Ok(hashed_samples)
    }

    /// Returns the first `count_max` samples that a series has in a range.
    ///
    /// # Errors
    /// When a block cannot be read, or the budget is exhausted.
    pub fn first_hashed_samples(
        &self,
        labels: &str,
        times: &RangeInclusive<i64>,
        count_max: usize,
        budget: &Budget,
    ) -> Result<Vec<HashedSample>, TsdbError> {
        let series = self.find(labels, times)?;
        let chunks = series.chunks(times)?;

        let mut hashed_samples = Vec::new();
        let mut decoded = Samples::default();
        for index in 0..chunks.infos.len() {
            if hashed_samples.len() == count_max {
                break;
            }
            budget.check()?;
            chunks.decode(index, &mut decoded)?;
            decoded.retain(times);
            let count = decoded.times.len().min(count_max - hashed_samples.len());
            hashed_samples.extend((0..count).map(|index| decoded.hashed(index)));
        }
        Ok(hashed_samples)
    }

    fn find(&self, labels: &str, times: &RangeInclusive<i64>) -> Result<SelectedSeries, TsdbError> {
        let lookup = self
            .state
            .read()
            .lookup(labels, &times.clone().into(), usize::MAX);
        lookup.find(labels)
    }

    /// Whether the head is found to have another value for a series at a time. The search is short, and may miss one
    /// among thousands of unordered samples.
    pub fn head_has_conflict(&self, labels: &str, ms: i64, value: SampleValue<'_>) -> bool {
        self.state
            .read_briefly()
            .head
            .get(labels)
            .is_some_and(|series| series.has_conflict(ms, value))
    }

    /// If blocks on the local disk cover a time, returns a function that reads their sample of a series.
    pub fn local_blocks_at(
        &self,
        ms: i64,
    ) -> Option<impl FnOnce(&str) -> Result<Samples, TsdbError> + use<>> {
        let range = (ms..=ms).into();
        let blocks: Vec<_> = self
            .state
            .read_briefly()
            .blocks_in(&range)
            .filter(|block| !block.meta.is_remote)
            .cloned()
            .collect();
        if blocks.is_empty() {
            return None;
        }

        let lookup = SeriesLookup {
            blocks,
            chunks: Vec::new(),
        };
        Some(move |labels: &str| lookup.find(labels)?.samples(&range.times))
    }

    /// Returns how many samples of each topic were dropped since the last call, because their series has another value
    /// at that time. Some are found only by a flush or a compaction.
    pub fn take_conflicts(&self) -> BTreeMap<String, u64> {
        std::mem::take(&mut self.conflicts.0.lock())
    }

    /// Returns the series in the head that have got samples since the last call.
    pub fn take_appended(&self) -> Vec<AppendedSeries> {
        self.state.write().head.take_appended()
    }

    /// Adds the series that satisfy all matchers and have a chunk in the range of `set`.
    ///
    /// # Errors
    /// When a block cannot be read, or the budget of the set is exhausted.
    pub fn select(
        &self,
        matchers: &[LabelMatcher<'_>],
        set: &mut SeriesSet,
    ) -> Result<(), TsdbError> {
        let range = set.range.clone();
        let budget = set.budget.clone();

        // The chunks and the blocks are taken together, so that a flush moves no sample between them.
        let mut chunks = Vec::new();
        let blocks: Vec<_> = loop {
            let generation = self.state.read_briefly().head.generation;
            let ids = self.match_head(matchers, &budget)?;
            let _append_guard = self.append_lock.read();
            let state = self.state.read();
            if state.head.generation != generation {
                continue;
            }

            let mut bytes = 0;
            for series in ids.iter().map(|id| &state.head.series[*id as usize]) {
                for chunk in series.chunks(&range) {
                    bytes += size_of::<HeadChunk>() + chunk.copy_bytes();
                    chunks.push((series.labels.clone(), chunk));
                }
                if bytes > budget.bytes_left() {
                    budget.charge(bytes)?;
                }
            }
            break state.blocks_in(&range).cloned().collect();
        };

        for (labels, chunk) in chunks {
            set.add(labels.encoded(), SeriesPart::Head(chunk))?;
        }
        for block in blocks {
            block.select(matchers, &budget, |id, labels, chunks| {
                if block.may_overlap(chunks, &range) {
                    set.add(labels, SeriesPart::Block(block.clone(), id))?;
                }
                Ok(())
            })?;
        }
        Ok(budget.check()?)
    }

    /// Returns the days that may have samples, counted from the Unix epoch.
    pub fn days(&self) -> BTreeSet<i64> {
        let state = self.state.read();
        let head_days = state.head.day_ranges().into_iter().flatten();
        let block_days = state.blocks.iter().map(|block| block.meta.day());
        head_days.chain(block_days).collect()
    }

    /// Whether the head is large or old enough to be flushed at the time `now_ms`.
    pub fn needs_flush(&self, now_ms: i64) -> bool {
        let state = self.state.read_briefly();
        let head = &state.head;
        let is_old = state
            .first_unflushed
            .is_some_and(|first| now_ms.abs_diff(first.time_ms) >= FLUSH_INTERVAL_MS as u64);
        let samples_max = FLUSH_SAMPLES.max(FLUSH_SERIES_SAMPLES * head.active.count);
        is_old || head.new_samples >= samples_max || head.new.memory_bytes >= FLUSH_BYTES
    }

    /// Writes the head to new blocks, one for each day. Appends and queries continue meanwhile.
    ///
    /// # Errors
    /// When the disk fails or is full, or `is_cancelled` returns true. The samples then stay in the head.
    pub fn flush(&self, now_ms: i64, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        let mut series = {
            let _append_guard = self.append_lock.read();
            let mut state = self.state.write();
            if state.first_unflushed.is_none() {
                return Ok(());
            }
            state.first_unfrozen = None;
            state.may_have_unused_files = true;
            state.head.freeze()
        };
        series.sort_unstable_by(|a, b| a.labels.encoded().cmp(b.labels.encoded()));

        let first_ms = series
            .iter()
            .flat_map(|frozen| &frozen.chunks)
            .map(|chunk| chunk.min_ms)
            .min();
        let mut next_day = first_ms.map(|ms| ms.div_euclid(DAY_MS));
        let mut blocks = Vec::new();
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
        series: &[FrozenSeries],
        first_day: i64,
        now_ms: i64,
        blocks: &mut Vec<Arc<Block>>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Option<i64>> {
        let start_ms = first_day * DAY_MS;
        let end_ms = (first_day + DAYS_AT_ONCE) * DAY_MS;
        let mut writers = BTreeMap::new();
        let mut samples = Samples::default();
        let mut next_ms = None::<i64>;

        for FrozenSeries { labels, chunks } in series {
            check_cancelled(is_cancelled)?;
            samples.clear();
            let chunks = chunks.iter().filter(|chunk| chunk.max_ms >= start_ms);
            for chunk in chunks.clone() {
                if chunk.min_ms < end_ms {
                    chunk.decode(&mut samples);
                }
            }

            let times = chunks
                .map(|chunk| chunk.min_ms)
                .chain(samples.times.iter().copied());
            if let Some(later_ms) = times.filter(|ms| *ms >= end_ms).min() {
                next_ms = Some(next_ms.map_or(later_ms, |ms| ms.min(later_ms)));
            }

            samples.normalize();
            samples.retain(&(start_ms..=end_ms - 1));
            self.conflicts
                .add(labels.encoded(), samples.conflicts.len());

            for indexes in days(&samples.times) {
                let day = samples.times[indexes.start].div_euclid(DAY_MS);
                let writer = match writers.entry(day) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(new) => {
                        let name = format!("{day}{FLUSH_SUFFIX}");
                        new.insert(BlockWriter::create(&self.dir, &name, day, now_ms)?)
                    }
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
        let state = self.state.read_briefly();
        let days = state
            .blocks
            .chunk_by(|one, next| one.meta.day() == next.meta.day());
        days.filter_map(|day| due_blocks(day, now_ms))
            .map(|inputs| self.compaction(inputs))
            .collect()
    }

    /// Returns a compaction of each single block, with which series can be removed from it.
    pub fn rewrites(&self) -> Vec<Compaction> {
        self.state
            .read_briefly()
            .blocks
            .chunks(1)
            .map(|inputs| self.compaction(inputs))
            .collect()
    }

    fn compaction(&self, inputs: &[Arc<Block>]) -> Compaction {
        Compaction {
            dir: self.dir.clone(),
            inputs: inputs.to_vec(),
            conflicts: self.conflicts.clone(),
            removed_topics: BTreeSet::new(),
            deleted: BTreeMap::new(),
        }
    }

    /// Replaces the inputs of a compaction by its result. Does nothing if the store no longer has all of them.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn install(&self, compacted: CompactedBlock) -> io::Result<()> {
        let CompactedBlock { inputs, writer } = compacted;
        let mut blocks = self.state.read().blocks.clone();
        let is_inputs =
            |window: &[Arc<Block>]| window.iter().zip(&inputs).all(|(a, b)| Arc::ptr_eq(a, b));
        let Some(start) = blocks.windows(inputs.len()).position(is_inputs) else {
            return Ok(());
        };

        self.state.write().may_have_unused_files = true;
        let merged = Block::new(&self.dir, writer.rename()?);
        self.dir.disk.sync_dir(&self.dir.path)?;
        blocks.splice(start..start + inputs.len(), [merged]);
        self.state.write().set_blocks(blocks);
        Ok(())
    }

    /// Removes the blocks that satisfy `is_removed`, and adds blocks whose files are already in the directory. These
    /// get precedence over the others of their day.
    pub fn replace(&self, is_removed: impl Fn(&BlockMeta) -> bool, added: &[BlockMeta]) {
        let mut state = self.state.write();
        let kept = state
            .blocks
            .iter()
            .filter(|block| !is_removed(&block.meta))
            .cloned();
        let blocks = added
            .iter()
            .map(|meta| Block::new(&self.dir, *meta))
            .chain(kept)
            .collect();
        state.set_blocks(blocks);
        state.head.add_untracked(added);
    }

    /// Returns the blocks that were found to be missing or corrupt.
    pub fn corrupt_blocks(&self) -> Vec<BlockMeta> {
        self.state
            .read_briefly()
            .blocks
            .iter()
            .filter(|block| block.is_corrupt.load(Ordering::Relaxed))
            .map(|block| block.meta)
            .collect()
    }

    /// Records that the file with this name is missing or corrupt. Returns whether it is a block of the store.
    pub fn mark_corrupt(&self, file_name: &str) -> bool {
        let state = self.state.read();
        let block = state
            .blocks
            .iter()
            .find(|block| block.meta.file_name() == file_name);
        let Some(block) = block else {
            return false;
        };
        block.is_corrupt.store(true, Ordering::Relaxed);
        true
    }

    /// Whether [`Self::remove_unused`] may find a file.
    pub fn may_have_unused_files(&self) -> bool {
        self.state.read_briefly().may_have_unused_files
    }

    /// Removes the files that neither the manifest nor a running query needs.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn remove_unused(&self) -> io::Result<()> {
        let mut state = self.state.write();
        state.removed.retain(|(_, block)| block.strong_count() > 0);
        let pinned = state.removed.iter().map(|(name, _)| name.clone());
        let local = state
            .blocks
            .iter()
            .filter(|block| !block.meta.is_remote)
            .map(|block| block.meta.file_name());
        let used: foldhash::HashSet<_> = pinned.chain(local).collect();
        let has_pinned = !state.removed.is_empty();
        drop(state);

        for name in self.dir.disk.list(&self.dir.path)? {
            let is_unused_block = name.ends_with(BLOCK_SUFFIX) && !used.contains(&name);
            if is_unused_block || name.ends_with(FLUSH_SUFFIX) {
                remove_if_exists(&*self.dir.disk, &self.dir.path.join(name))?;
            }
        }
        self.state.write().may_have_unused_files = has_pinned;
        Ok(())
    }
}
