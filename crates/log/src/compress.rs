//! Compresses sealed segments while the log is in use. Each call compresses one segment.
//!
//! ```text
//! caller: check the segment ─▶ write and sync a compressed copy (….new) ─▶ check the copy
//! writer: rename the copy ─▶ let readers use it ─▶ sync the directory
//! ```
//!
//! A corrupt segment is not compressed, because its bytes are evidence and a repair needs to know what surrounds the
//! corruption. A segment is replaced only after its compressed copy was read back batch by batch. If a segment could
//! not be compressed, it is tried again when the log is next opened. But if the only cause was a lack of disk space,
//! the segment is tried again as soon as there is enough space.
//!
//! Compression must still be possible when the disk is full. So the size of the compressed segment is estimated, and
//! only that much space must be free. To keep this space free, the log refuses new records before the disk is full
//! ([`LogOptions::reserve_bytes`]).
//!
//! [`LogOptions::reserve_bytes`]: crate::LogOptions::reserve_bytes

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::RaftIndex;

use crate::compressed::SegmentCodec;
use crate::compressed::write::{StagedSegment, estimate_size, stage_compressed};
use crate::disk::DiskFile;
use crate::index::SegmentSummary;
use crate::log::Log;
use crate::scan::{BatchCursor, ScanStep};
use crate::segment::Segment;
use crate::state::SharedLog;
use crate::writer::WriterOp;

/// Compressing a segment must leave this many bytes free on the disk, so that Raft votes and checkpoints can still be
/// written.
const METADATA_RESERVE_BYTES: u64 = 1 << 20;

/// The result of compressing a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompressionReport {
    /// The size of the segment before compression, in bytes.
    pub bytes: u64,
    /// The size of the segment after compression, in bytes.
    pub compressed_bytes: u64,
}

impl Log {
    /// Sets the codec of the segments that are compressed from now on, until the log is closed.
    pub fn set_segment_codec(&self, codec: SegmentCodec) {
        *self.shared().segment_codec.lock() = codec;
    }

    /// Compresses the oldest sealed segment that qualifies. A segment qualifies if it is not compressed yet, ends at or
    /// before `upto`, and would shrink enough (see the module `compressed`). The caller guarantees that entries up to
    /// `upto` are never truncated. The call reads the segment twice and writes the smaller copy. The log's writer
    /// continues meanwhile.
    ///
    /// # Errors
    /// Errors of the file system. The segment is then unchanged. A full disk is not an error.
    pub fn compress_next(&self, upto: RaftIndex) -> io::Result<Option<CompressionReport>> {
        let shared = self.shared();
        let _guard = shared.compressing.lock();
        while let Some(segment) = shared.next_to_compress(upto) {
            let skip = || segment.skip_compression.store(true, Ordering::Relaxed);
            let Some(bytes) = shared
                .estimate_compressed_size(&segment)
                .inspect_err(|_| skip())?
            else {
                skip();
                continue;
            };
            if self.is_closed() || !shared.has_free_space(bytes) {
                break;
            }

            let staged = match shared.compress(&segment) {
                Ok(Some(staged)) => staged,
                Ok(None) => {
                    skip();
                    continue;
                }
                // The disk has filled up since `has_free_space` checked it above.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => break,
                Err(error) => {
                    skip();
                    return Err(error);
                }
            };

            let compressed = CompressionReport {
                bytes: segment.summary().size,
                compressed_bytes: staged.bytes(),
            };
            self.submit_and_wait(|on_done| WriterOp::SwapCompressed {
                segment: segment.clone(),
                staged,
                on_done,
            })
            .inspect_err(|_| skip())?;
            if !segment.skip_compression.load(Ordering::Relaxed) {
                return Ok(Some(compressed));
            }
        }
        Ok(None)
    }

    /// Whether there is a segment for [`Self::compress_next`] to compress, and enough disk space for it.
    #[must_use]
    pub fn can_compress(&self, upto: RaftIndex) -> bool {
        let shared = self.shared();
        let Some(segment) = shared.next_to_compress(upto) else {
            return false;
        };
        let Ok(Some(bytes)) = shared.estimate_compressed_size(&segment) else {
            return false;
        };
        shared.has_free_space(bytes)
    }

    /// Whether the disk has no more space for records, or soon will have none, so that compressing is urgent.
    #[must_use]
    pub fn is_low_on_space(&self) -> bool {
        let reserve_bytes = self.shared().options.reserve_bytes;
        self.free_bytes().is_ok_and(|free| free < 2 * reserve_bytes)
    }

    /// Returns the number of free bytes on the disk.
    ///
    /// # Errors
    /// Errors of the file system.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let shared = self.shared();
        shared.disk.free_bytes(&shared.dir)
    }
}

impl SharedLog {
    /// Estimates the size of a segment after compression. Returns `None` if compression would save too little or the
    /// segment is corrupt.
    fn estimate_compressed_size(&self, segment: &Segment) -> io::Result<Option<u64>> {
        let file = segment.file().ok_or(io::ErrorKind::NotFound)?;
        // The list of known corruption must be checked, because some corruption cannot be found by reading the segment:
        // entries may be missing between this segment and the next one.
        if !segment.corruptions.lock().is_empty() {
            return Ok(None);
        }
        estimate_size(&**file, segment.summary().size, *self.segment_codec.lock())
    }

    /// Whether the disk has space for `bytes` in addition to what votes and checkpoints need.
    fn has_free_space(&self, bytes: u64) -> bool {
        let needed = bytes + bytes / 8 + self.options.reserve_bytes.min(METADATA_RESERVE_BYTES);
        self.disk
            .free_bytes(&self.dir)
            .is_ok_and(|free| free >= needed)
    }

    fn next_to_compress(&self, upto: RaftIndex) -> Option<Arc<Segment>> {
        let state = self.state.read();
        state
            .segments
            .iter()
            .find(|segment| {
                segment.is_sealed()
                    && !segment.is_compressed()
                    && !segment.skip_compression.load(Ordering::Relaxed)
                    && segment.summary().next_index <= upto.next()
            })
            .cloned()
    }

    /// Writes a compressed copy of a segment next to it. Returns `None` if compression saves too little or the segment
    /// is corrupt.
    fn compress(&self, segment: &Segment) -> io::Result<Option<StagedSegment>> {
        let summary = segment.summary();
        let file = segment.file().ok_or(io::ErrorKind::NotFound)?;
        if let Some(corrupt_index) = first_corrupt_index(&**file, summary)? {
            // The corrupt entry is read only for the side effect: a read reports the corruption and records it for all
            // other readers.
            let _ = self.read_indexes(corrupt_index, corrupt_index.next(), 0);
            return Ok(None);
        }

        let now_us = self.clock.monotonic_us();
        let codec = *self.segment_codec.lock();
        let staged = stage_compressed(
            &*self.disk,
            &segment.path,
            now_us,
            &**file,
            summary.size,
            codec,
        )?;
        let Some(staged) = staged else {
            return Ok(None);
        };

        let error = match first_corrupt_index(staged.file(), summary) {
            Ok(None) => return Ok(Some(staged)),
            Ok(Some(corrupt_index)) => {
                let path = segment.path.display();
                let message =
                    format!("the compressed {path} is unreadable from entry {corrupt_index}");
                io::Error::new(io::ErrorKind::InvalidData, message)
            }
            Err(error) => error,
        };
        staged.discard(&*self.disk);
        Err(error)
    }
}

/// Returns the index of the first unreadable entry in a segment, or `None` if all entries can be read.
pub(crate) fn first_corrupt_index(
    file: &dyn DiskFile,
    summary: SegmentSummary,
) -> io::Result<Option<RaftIndex>> {
    let mut cursor = BatchCursor::for_segment(file, &summary);
    loop {
        match cursor.read_next()? {
            ScanStep::Batch(..) => {}
            ScanStep::End if cursor.next() == Some(summary.end()) => return Ok(None),
            ScanStep::End | ScanStep::Invalid => {
                return Ok(Some(cursor.next().unwrap_or(summary.start()).index));
            }
        }
    }
}
