//! A cache of the indexes of sealed segments.
//!
//! An index takes about a hundredth of its segment's size, so not all of them can stay in memory. The cache keeps the
//! most recently used ones and reads others from their files (the sidecars). If a segment has no matching sidecar, the
//! index is built from the segment.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::Disk;
use crate::index::SegmentIndex;
use crate::scan::{Cursor, Next, READ_CHUNK_BYTES, Step};
use crate::segment::Segment;
use crate::sidecar;

/// The maximum number of indexes in the cache. A full cache takes about 10 MiB, because a segment has 64
/// MiB and its index is about a hundredth of that size.
const INDEXES_MAX: usize = 16;

/// The most recently used indexes.
#[derive(Default)]
pub(crate) struct IndexCache {
    recent: Mutex<VecDeque<(PathBuf, Arc<SegmentIndex>)>>,
}

impl IndexCache {
    /// Returns the index of a sealed segment.
    pub(crate) fn get(&self, disk: &dyn Disk, segment: &Segment) -> io::Result<Arc<SegmentIndex>> {
        {
            let mut recent = self.recent.lock();
            if let Some(place) = recent.iter().position(|(path, _)| *path == segment.path)
                && let Some(entry) = recent.remove(place)
            {
                let index = entry.1.clone();
                recent.push_front(entry);
                return Ok(index);
            }
        }
        // Two readers may load the same index at the same time. Both get a correct index.
        let summary = segment.summary();
        let stored = sidecar::read(disk, &segment.path)?;
        let index = match stored.filter(|index| *index.summary() == summary) {
            Some(index) => Arc::new(index),
            None => Arc::new(rebuild(segment)?),
        };
        self.put(segment, index.clone());
        Ok(index)
    }

    /// Adds an index to the cache.
    pub(crate) fn put(&self, segment: &Segment, index: Arc<SegmentIndex>) {
        let mut recent = self.recent.lock();
        recent.push_front((segment.path.clone(), index));
        recent.truncate(INDEXES_MAX);
    }

    /// Removes the index of a segment that is removed or changed.
    pub(crate) fn forget(&self, segment: &Segment) {
        self.recent.lock().retain(|(path, _)| *path != segment.path);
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
