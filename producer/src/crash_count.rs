//! Counts how often the producer's processes have ended unexpectedly, so that a rule can report a crash loop.
//!
//! The count is in a file that a producer removes when it stops in order. So a producer that finds the file follows one
//! that has crashed.

#![expect(
    clippy::disallowed_methods,
    reason = "the producer does not run in the simulation"
)]

use std::fs;
use std::path::{Path, PathBuf};

use tracing::debug;

/// The name of the file in the spool directory.
pub(crate) const FILE_NAME: &str = "crashes";

/// The number of crashes since the last orderly stop.
pub(crate) struct CrashCount {
    path: PathBuf,
    count: u64,
}

impl CrashCount {
    /// Continues the count of the previous producer, which must no longer use `spool_dir`.
    pub(crate) fn open(spool_dir: &Path) -> Self {
        let path = spool_dir.join(FILE_NAME);
        let count = match fs::read_to_string(&path) {
            Ok(text) => text.parse().unwrap_or(0_u64).saturating_add(1),
            Err(_) => 0,
        };

        let crashes = Self { path, count };
        crashes.save();
        crashes
    }

    pub(crate) const fn get(&self) -> u64 {
        self.count
    }

    pub(crate) fn increment(&mut self) {
        self.count = self.count.saturating_add(1);
        self.save();
    }

    /// Records that the producer stops in order.
    pub(crate) fn close(&self) {
        if let Err(error) = fs::remove_file(&self.path) {
            debug!(%error, "the count of crashes cannot be removed");
        }
    }

    /// A directory that cannot be written is reported with the spool.
    fn save(&self) {
        if let Err(error) = fs::write(&self.path, self.count.to_string()) {
            debug!(%error, "the count of crashes cannot be saved");
        }
    }
}
