//! Replaces a segment by its compressed copy.
//!
//! Only the writer does this, because only the writer removes segments, and the segment may have been
//! purged or truncated in the meantime. If the replacement fails, the log stays writable, because the
//! original file and the compressed file are both valid.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::LogWriter;
use crate::compressed::write::StagedSegment;
use crate::segment::{IndexState, Segment};

impl LogWriter {
    /// Replaces a segment's file with its compressed version. If the segment was removed or found corrupt in the
    /// meantime, the compressed file is discarded.
    pub(super) fn swap_compressed(
        &mut self,
        segment: &Arc<Segment>,
        staged: StagedSegment,
    ) -> io::Result<()> {
        // `flush` finishes the earlier operations first, so that their callers do not wait while the segment's file is
        // replaced.
        self.flush();
        let disk = self.shared.disk.clone();
        let is_present =
            self.shared.state.read().segments.iter().any(|other| Arc::ptr_eq(other, segment));
        if !is_present || !segment.corruptions.lock().is_empty() {
            segment.skip_compression.store(true, Ordering::Relaxed);
            staged.discard(&*disk);
            return Ok(());
        }
        let file = staged.install(&*disk, &segment.path)?;
        let sealed = IndexState::Sealed(segment.summary());
        let dir = &self.shared.dir;
        let compressed = Segment::existing(dir, segment.name, sealed, file, Vec::new());
        let mut state = self.shared.state.write();
        if let Some(slot) = state.segments.iter_mut().find(|other| Arc::ptr_eq(other, segment)) {
            *slot = Arc::new(compressed);
        }
        state.count_stored();
        drop(state);
        disk.sync_dir(dir)
    }
}
