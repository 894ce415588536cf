//! Remembers which metadata this broker has stored in the current hour. OTLP and remote write 2.0 send it with every
//! sample, and storing it each time would multiply the size of the records.

use std::hash::{BuildHasher, Hash};

use foldhash::HashSet;
use parking_lot::Mutex;

const HOUR_MS: i64 = 3_600_000;

/// The maximum number of entries, which take 8 bytes each. Further metadata is stored with every request.
const ENTRIES_MAX: usize = 2_000_000;

/// The metadata that was stored in the current hour.
#[derive(Default)]
pub struct RecentMetadata(Mutex<HourEntries>);

#[derive(Default)]
struct HourEntries {
    /// Counted from the Unix epoch.
    hour: i64,
    /// The hash of each entry. A collision only delays an entry by an hour.
    hashes: HashSet<u64>,
}

impl RecentMetadata {
    /// Returns whether an entry must be stored, and assumes that the caller does so.
    pub fn is_new(&self, now_ms: i64, entry: &impl Hash) -> bool {
        let HourEntries { hour, hashes } = &mut *self.0.lock();
        let current_hour = now_ms / HOUR_MS;
        if *hour != current_hour {
            *hour = current_hour;
            *hashes = HashSet::default();
        }

        let hash = hashes.hasher().hash_one(entry);
        if hashes.len() < ENTRIES_MAX {
            hashes.insert(hash)
        } else {
            !hashes.contains(&hash)
        }
    }

    /// Forgets all entries, because some may not have been stored.
    pub fn clear(&self) {
        self.0.lock().hashes.clear();
    }
}
