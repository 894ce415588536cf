//! A cache of the indexes of sealed segments.
//!
//! An index takes about a hundredth of its segment's size, so not all of them can stay in memory. The cache keeps the
//! most recently used ones and reads others from their files (the sidecars). If a segment has no matching sidecar, the
//! index is built from the segment.
//!
//! A query over a day reads a few batches from each of a hundred segments. Loading their indexes took half of the
//! query's time. So a search by time also caches the segment's [`Outline`], a much smaller version of the index.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::Disk;
use crate::index::{Outline, SegmentIndex};
use crate::scan::{Cursor, Next, READ_CHUNK_BYTES, Step};
use crate::segment::Segment;
use crate::sidecar;

/// The maximum number of indexes in the cache. Together they take about 10 MiB, because the index of a 64 MiB segment
/// is about a hundredth of the segment's size.
const INDEXES_MAX: usize = 16;

/// The maximum number of outlines in the cache. The outline of a 64 MiB segment takes at most 128 KiB. The limit is
/// enough for a day of metrics from 50 containers, which fills 60 segments in each of two partitions.
const OUTLINES_MAX: usize = 96;

/// The most recently used indexes and outlines.
#[derive(Default)]
pub(crate) struct IndexCache {
    indexes: Recent<SegmentIndex, INDEXES_MAX>,
    outlines: Recent<Outline, OUTLINES_MAX>,
}

/// A cache of up to `MAX` values, keyed by the path of a segment. The most recently used value comes first.
struct Recent<T, const MAX: usize>(Mutex<VecDeque<(PathBuf, Arc<T>)>>);

impl<T, const MAX: usize> Default for Recent<T, MAX> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T, const MAX: usize> Recent<T, MAX> {
    fn get(&self, segment: &Segment) -> Option<Arc<T>> {
        let mut recent = self.0.lock();
        // The paths are compared as strings, because comparing them component by component is much slower.
        let place =
            recent.iter().position(|(path, _)| path.as_os_str() == segment.path.as_os_str())?;
        let entry = recent.remove(place)?;
        let value = entry.1.clone();
        recent.push_front(entry);
        Some(value)
    }

    fn put(&self, segment: &Segment, value: Arc<T>) {
        let mut recent = self.0.lock();
        recent.push_front((segment.path.clone(), value));
        recent.truncate(MAX);
    }

    fn forget(&self, segment: &Segment) {
        self.0.lock().retain(|(path, _)| *path != segment.path);
    }
}

impl IndexCache {
    /// Returns the index of a sealed segment.
    pub(crate) fn get(&self, disk: &dyn Disk, segment: &Segment) -> io::Result<Arc<SegmentIndex>> {
        if let Some(index) = self.indexes.get(segment) {
            return Ok(index);
        }
        // Two readers may load the same index at the same time. Both get a correct index.
        let summary = segment.summary();
        let stored = sidecar::read(disk, &segment.path)?;
        let index = match stored.filter(|index| *index.summary() == summary) {
            Some(index) => Arc::new(index),
            None => Arc::new(rebuild(segment)?),
        };
        self.indexes.put(segment, index.clone());
        Ok(index)
    }

    /// Returns the outline of a sealed segment.
    pub(crate) fn outline(&self, disk: &dyn Disk, segment: &Segment) -> io::Result<Arc<Outline>> {
        if let Some(outline) = self.cached_outline(segment) {
            return Ok(outline);
        }
        let outline = Arc::new(Outline::of(&*self.get(disk, segment)?));
        self.outlines.put(segment, outline.clone());
        Ok(outline)
    }

    /// Returns the outline of a sealed segment if the cache holds the outline but not the full index.
    pub(crate) fn only_outline(&self, segment: &Segment) -> Option<Arc<Outline>> {
        self.cached_outline(segment).filter(|_| self.indexes.get(segment).is_none())
    }

    fn cached_outline(&self, segment: &Segment) -> Option<Arc<Outline>> {
        // The cached outline may describe the segment as it was before a truncation, if a reader cached it at the same
        // time. Such an outline is recognized by its different summary, and is not used.
        self.outlines.get(segment).filter(|outline| outline.summary == segment.summary())
    }

    /// Adds an index to the cache.
    pub(crate) fn put(&self, segment: &Segment, index: Arc<SegmentIndex>) {
        self.indexes.put(segment, index);
    }

    /// Removes a segment's index and outline from the cache. Called when the segment is deleted or changed.
    pub(crate) fn forget(&self, segment: &Segment) {
        self.indexes.forget(segment);
        self.outlines.forget(segment);
    }
}

/// Builds an index by reading the whole segment except its known damage.
fn rebuild(segment: &Segment) -> io::Result<SegmentIndex> {
    let summary = segment.summary();
    let start = Next { index: summary.first_index, offset: summary.base_offset };
    let mut index = SegmentIndex::new(start.index, start.offset);
    let file = segment.file().ok_or(io::ErrorKind::NotFound)?;
    let mut cursor = Cursor::new(&**file, 0, summary.size, Some(start), READ_CHUNK_BYTES);
    loop {
        match cursor.step()? {
            Step::Batch(position, batch) => index.add(position, &batch),
            Step::End => return Ok(index),
            Step::Broken => {
                let known = segment.damage_at(cursor.position());
                let Some(damage) = known.filter(|damage| damage.bytes > 0) else {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        format!("{} is damaged at {}", segment.path.display(), cursor.position()),
                    ));
                };
                let next = Next { index: damage.resume_index, offset: damage.resume };
                cursor.jump(damage.position + damage.bytes, next);
                index.add_damage(damage);
            }
        }
    }
}
