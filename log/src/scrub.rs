//! Checks sealed segments for damage. Each call of `scrub_next` reads one whole segment. The aim is to find damage
//! while other replicas still have the data.
//!
//! Each segment is evicted from the page cache before it is read, because cached data does not show whether the disk is
//! intact. The segment is evicted again afterwards, so that it does not displace data that clients read. Damage is
//! handled like damage that a reader finds: the damaged bytes are copied to a file, the log remembers the damage
//! ([`Log::has_found_damage`]), and the next opening of the log reports it. If the disk returns no bytes at all (a lost
//! sector), the error is only reported, because a person has to replace the disk. The open segment is not checked here,
//! because it is read every time the log is opened.

use std::sync::atomic::Ordering;

use aklight_common::RaftIndex;

use crate::compress::first_broken;
use crate::log::Log;
use crate::read::missing_start;
use crate::report::Damage;

/// The result of checking one segment for damage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scrubbed {
    /// The index of the segment's first entry. Pass it to `scrub_next` to check the next segment.
    pub first: RaftIndex,
    /// The size of the segment in bytes, before compression.
    pub bytes: u64,
    /// A description of the damage, if there is any.
    pub damaged: Option<String>,
}

impl Log {
    /// Whether a read has found new damage since the log was opened. The damage will be reported when the
    /// log is opened again.
    #[must_use]
    pub fn has_found_damage(&self) -> bool {
        self.shared().found_damage.load(Ordering::Relaxed)
    }

    /// Returns the last range of the log that is known to be damaged or missing.
    #[must_use]
    pub fn last_damage(&self) -> Option<Damage> {
        let shared = self.shared();
        let state = shared.state.read();
        let mut segments = state.segments.iter().rev();
        let within = segments.find_map(|segment| segment.damages.lock().last().cloned());
        within.or_else(|| missing_start(&shared.dir, &state))
    }

    /// Reads the first sealed segment that begins after the entry `behind`. Returns `None` if there is no such
    /// segment.
    #[must_use]
    pub fn scrub_next(&self, behind: Option<RaftIndex>) -> Option<Scrubbed> {
        let shared = self.shared();
        let segment = {
            let state = shared.state.read();
            let mut sealed = state.segments.iter().filter(|segment| segment.is_sealed());
            sealed.find(|segment| Some(segment.first_index()) > behind)?.clone()
        };
        let (summary, first) = (segment.summary(), segment.first_index());
        let mut scrubbed = Scrubbed { first, bytes: summary.size, damaged: None };
        // A segment with known damage is not read again, because the damage was reported when it was found.
        let file = segment.file().filter(|_| segment.damages.lock().is_empty());
        if let Some(file) = file {
            file.forget_cached();
            let broken = first_broken(&**file, summary);
            file.forget_cached();
            scrubbed.damaged = match broken {
                Ok(None) => None,
                // A normal read of the broken entry reports the damage and remembers it for all readers. If the segment
                // was truncated in the meantime, this read finds no damage.
                Ok(Some(broken)) => {
                    let read = shared.read_indexes(broken, broken.next(), 0);
                    read.err().map(|error| error.to_string())
                }
                Err(error) => Some(format!("{} cannot be read: {error}", segment.path.display())),
            };
        }
        Some(scrubbed)
    }
}
