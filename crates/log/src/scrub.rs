//! Scrubs sealed segments. Each call of `scrub_next` reads one whole segment. The aim is to find corruption while other
//! replicas still have the data.
//!
//! Each segment is evicted from the page cache before it is read, because cached data does not show whether the disk is
//! intact. The segment is evicted again afterwards, so that it does not displace data that clients read. Corruption is
//! handled like corruption that a reader finds: the corrupt bytes are quarantined, the log records the corruption
//! ([`Log::has_found_corruption`]), and the next opening of the log reports it. If the disk returns no bytes at all (a
//! lost sector), the error is only reported, because an operator has to replace the disk. The open segment is not
//! checked here, because it is read every time the log is opened.

use std::sync::atomic::Ordering;

use aklight_common::RaftIndex;

use crate::compress::first_corrupt_index;
use crate::log::Log;
use crate::open_report::Corruption;
use crate::read::missing_start;

/// The result of checking one segment for corruption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScrubReport {
    /// The index of the segment's first entry. Pass it to `scrub_next` to check the next segment.
    pub first: RaftIndex,
    /// The size of the segment in bytes, before compression.
    pub bytes: u64,
    /// A description of the corruption, if there is any.
    pub corruption: Option<String>,
}

impl Log {
    /// Whether a read has found new corruption since the log was opened. The corruption will be reported when the
    /// log is opened again.
    #[must_use]
    pub fn has_found_corruption(&self) -> bool {
        self.shared().found_corruption.load(Ordering::Relaxed)
    }

    /// Returns the last range of the log that is known to be corrupt or missing.
    #[must_use]
    pub fn last_corruption(&self) -> Option<Corruption> {
        let shared = self.shared();
        let state = shared.state.read();
        let mut segments = state.segments.iter().rev();
        let in_segment = segments.find_map(|segment| segment.corruptions.lock().last().cloned());
        in_segment.or_else(|| missing_start(&shared.dir, &state))
    }

    /// Reads the first sealed segment that begins after the entry `after`. Returns `None` if there is no such
    /// segment.
    #[must_use]
    pub fn scrub_next(&self, after: Option<RaftIndex>) -> Option<ScrubReport> {
        let shared = self.shared();
        let segment = {
            let state = shared.state.read();
            let mut sealed = state.segments.iter().filter(|segment| segment.is_sealed());
            sealed
                .find(|segment| Some(segment.first_index()) > after)?
                .clone()
        };
        let summary = segment.summary();
        let first = segment.first_index();
        let mut report = ScrubReport {
            first,
            bytes: summary.size,
            corruption: None,
        };

        // A segment with known corruption is not read again, because the corruption was reported when it was found.
        if let Some(file) = segment.file()
            && segment.corruptions.lock().is_empty()
        {
            file.evict_cache();
            let corrupt_index = first_corrupt_index(&**file, summary);
            file.evict_cache();
            report.corruption = match corrupt_index {
                Ok(None) => None,
                // A normal read of the corrupt entry reports the corruption and records it for all readers. If the
                // segment was truncated in the meantime, this read finds no corruption.
                Ok(Some(corrupt_index)) => {
                    let read = shared.read_indexes(corrupt_index, corrupt_index.next(), 0);
                    read.err().map(|error| error.to_string())
                }
                Err(error) => Some(format!(
                    "{} cannot be read: {error}",
                    segment.path.display()
                )),
            };
        }
        Some(report)
    }
}
