//! An LRU cache of the indexes of sealed segments.
//!
//! An index takes about a hundredth of its segment's size, so not all of them can stay in memory. The cache keeps the
//! most recently used ones and reads others from their files. If a segment has no matching index file, the
//! index is built from the segment.
//!
//! A search by time reads a few batches from each of many segments, and loading their indexes would take half of its
//! time. So it also caches the segment's [`SparseIndex`], a much smaller version of the index.
//!
//! The caches of all logs of a process also share a budget (see `cache_budget`).

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex};
use parking_lot::Mutex;

use crate::cache_budget::{BudgetShare, INDEX_BUDGET};
use crate::disk::Disk;
use crate::index::{SegmentIndex, SparseIndex};
use crate::index_file;
use crate::open_report::Corruption;
use crate::scan::{BatchCursor, ScanStep};
use crate::segment::Segment;

/// The maximum number of indexes in the cache. Together they take about 10 MiB, because the index of a 64 MiB segment
/// is about a hundredth of the segment's size.
const INDEXES_MAX: usize = 16;

/// The maximum number of sparse indexes in the cache. The sparse index of a 64 MiB segment takes at most 128 KiB. The
/// limit is enough for a day of metrics from 50 containers, which fills 60 segments in each of two partitions.
const SPARSE_INDEXES_MAX: usize = 96;

/// The most recently used indexes and sparse indexes, and the offsets of the entries that were read last.
pub(crate) struct IndexCache(Mutex<CacheState>);

#[derive(Default)]
struct CacheState {
    indexes: LruCache<SegmentIndex, INDEXES_MAX>,
    sparse_indexes: LruCache<SparseIndex, SPARSE_INDEXES_MAX>,
    last_read: Vec<(RaftIndex, Offset)>,
    share: Option<BudgetShare>,
}

/// A cache of up to `MAX` values, keyed by the path of a segment. The most recently used value comes first.
struct LruCache<T, const MAX: usize> {
    entries: VecDeque<CacheEntry<T>>,
}

struct CacheEntry<T> {
    path: PathBuf,
    value: Arc<T>,
    bytes: usize,
}

impl<T, const MAX: usize> Default for LruCache<T, MAX> {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
        }
    }
}

impl<T, const MAX: usize> LruCache<T, MAX> {
    fn get(&mut self, segment: &Segment) -> Option<Arc<T>> {
        // The paths are compared as strings, because comparing them component by component is much slower.
        let path = segment.path.as_os_str();
        let position = self
            .entries
            .iter()
            .position(|entry| entry.path.as_os_str() == path)?;
        let entry = self.entries.remove(position)?;
        let value = entry.value.clone();
        self.entries.push_front(entry);
        Some(value)
    }

    fn put(&mut self, segment: &Segment, value: Arc<T>, bytes: usize) {
        self.entries.push_front(CacheEntry {
            path: segment.path.clone(),
            value,
            bytes,
        });
        self.entries.truncate(MAX);
    }

    fn evict(&mut self, segment: &Segment) {
        self.entries.retain(|entry| entry.path != segment.path);
    }

    fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.bytes).sum()
    }
}

impl IndexCache {
    pub(crate) fn new(share: Option<BudgetShare>) -> Self {
        Self(Mutex::new(CacheState {
            share,
            ..CacheState::default()
        }))
    }

    /// Changes the content of the cache, and keeps the budget.
    fn update(&self, change: impl FnOnce(&mut CacheState)) {
        let mut state = self.0.lock();
        change(&mut state);
        let CacheState {
            indexes,
            sparse_indexes,
            last_read,
            share: Some(share),
        } = &mut *state
        else {
            return;
        };
        share.set_bytes(indexes.bytes() + sparse_indexes.bytes() + size_of_val(&last_read[..]));
        drop(state);
        INDEX_BUDGET.enforce();
    }

    /// Empties the cache, and gives up its share of the budget.
    pub(crate) fn clear(&self) {
        let mut state = self.0.lock();
        *state = CacheState {
            share: state.share.take(),
            ..CacheState::default()
        };
        if let Some(share) = &mut state.share {
            share.set_bytes(0);
        }
    }

    /// Caches the indexes and base offsets of the entries that `read_indexes` has read from the disk, because a caller
    /// that has read entries requests their offsets next.
    pub(crate) fn set_last_read(&self, entries: Vec<(RaftIndex, Offset)>) {
        self.update(|state| state.last_read = entries);
    }

    /// Returns the base offset of an entry if it is among those that were read last.
    pub(crate) fn offset_of(&self, index: RaftIndex) -> Option<Offset> {
        let last_read = &self.0.lock().last_read;
        let position = last_read
            .binary_search_by_key(&index, |(index, _)| *index)
            .ok()?;
        let (_, offset) = last_read[position];
        Some(offset)
    }

    /// Returns the index of a sealed segment.
    pub(crate) fn get(&self, disk: &dyn Disk, segment: &Segment) -> io::Result<Arc<SegmentIndex>> {
        if let Some(index) = self.0.lock().indexes.get(segment) {
            return Ok(index);
        }

        // Two readers may load the same index at the same time. Both get a correct index.
        let summary = segment.summary();
        let stored = index_file::read(disk, &segment.path)?;
        let index = match stored.filter(|index| *index.summary() == summary) {
            Some(index) => Arc::new(index),
            None => Arc::new(build_index(segment, Some(RaftIndex::MAX))?),
        };
        self.put(segment, index.clone());
        Ok(index)
    }

    /// Returns the sparse index of a sealed segment.
    pub(crate) fn sparse_index(
        &self,
        disk: &dyn Disk,
        segment: &Segment,
    ) -> io::Result<Arc<SparseIndex>> {
        if let Some(sparse) = self.cached_sparse_index(segment) {
            return Ok(sparse);
        }
        let sparse = Arc::new(SparseIndex::from_index(&*self.get(disk, segment)?));
        self.update(|state| {
            state
                .sparse_indexes
                .put(segment, sparse.clone(), sparse.memory_bytes())
        });
        Ok(sparse)
    }

    /// Returns the sparse index of a sealed segment if the cache holds the sparse index but not the full index.
    pub(crate) fn sparse_index_only(&self, segment: &Segment) -> Option<Arc<SparseIndex>> {
        let sparse = self.cached_sparse_index(segment)?;
        if self.0.lock().indexes.get(segment).is_some() {
            return None;
        }
        Some(sparse)
    }

    fn cached_sparse_index(&self, segment: &Segment) -> Option<Arc<SparseIndex>> {
        // The cached sparse index may describe the segment as it was before a truncation, if a reader cached it at the
        // same time. Such a sparse index is recognized by its different summary, and is not used.
        let sparse = self.0.lock().sparse_indexes.get(segment);
        sparse.filter(|sparse| sparse.summary == segment.summary())
    }

    pub(crate) fn put(&self, segment: &Segment, index: Arc<SegmentIndex>) {
        let bytes = index.memory_bytes();
        self.update(|state| state.indexes.put(segment, index, bytes));
    }

    /// Removes a segment's index and sparse index from the cache. Called when the segment is deleted or changed.
    pub(crate) fn evict(&self, segment: &Segment) {
        self.update(|state| {
            state.indexes.evict(segment);
            state.sparse_indexes.evict(segment);
        });
    }
}

/// Builds the index of a segment's entries up to and including `last`, by reading them. Known corruption is skipped.
pub(crate) fn build_index(segment: &Segment, last: Option<RaftIndex>) -> io::Result<SegmentIndex> {
    let summary = segment.summary();
    let mut index = SegmentIndex::new(summary.first_index, summary.base_offset);
    let file = segment.file().ok_or(io::ErrorKind::NotFound)?;
    let mut cursor = BatchCursor::for_segment(&**file, &summary);
    loop {
        match cursor.read_next()? {
            ScanStep::Batch(position, batch) if Some(batch.header.index) <= last => {
                index.add(position, &batch);
            }
            ScanStep::Batch(..) | ScanStep::End => return Ok(index),
            ScanStep::Invalid => {
                let position = cursor.position();
                let can_skip =
                    |known: &Corruption| known.bytes > 0 && Some(known.resume_index) <= last;
                let Some(corruption) = segment.corruption_at(position).filter(can_skip) else {
                    let text = format!("{} is corrupt at byte {position}", segment.path.display());
                    return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                };
                cursor.skip(&corruption);
                index.add_corruption(corruption);
            }
        }
    }
}
