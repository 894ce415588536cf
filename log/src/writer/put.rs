//! Replaces a segment by its compressed copy.
//!
//! Only the writer does this, because only the writer removes segments, and the segment may have been
//! purged or truncated in the meantime. If the replacement fails, the log stays writable, because the
//! original file and the compressed file are both valid.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Writer;
use crate::compressed::write::Made;
use crate::segment::{Inside, Segment};

impl Writer {
    /// Replaces a segment's file with its compressed version. If the segment was removed or found damaged in the
    /// meantime, the compressed file is discarded.
    pub(super) fn put_compressed(&mut self, segment: &Arc<Segment>, made: Made) -> io::Result<()> {
        // `flush` finishes the earlier operations first, so that their callers do not wait while the segment's file is
        // replaced.
        self.flush();
        let disk = self.shared.disk.clone();
        let is_there =
            self.shared.state.read().segments.iter().any(|there| Arc::ptr_eq(there, segment));
        if !is_there || !segment.damages.lock().is_empty() {
            segment.stays_as_it_is.store(true, Ordering::Relaxed);
            made.discard(&*disk);
            return Ok(());
        }
        let file = made.put_in_place(&*disk, &segment.path)?;
        let sealed = Inside::Sealed(segment.summary());
        let dir = &self.shared.dir;
        let compressed = Segment::existing(dir, segment.name, sealed, file, Vec::new());
        let mut state = self.shared.state.write();
        if let Some(place) = state.segments.iter_mut().find(|there| Arc::ptr_eq(there, segment)) {
            *place = Arc::new(compressed);
        }
        state.count_stored();
        drop(state);
        disk.sync_dir(dir)
    }
}
