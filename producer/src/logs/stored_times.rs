//! A file with the time of the last line of each container that a broker has stored.
//!
//! A collector continues after the lines that the brokers have. If these were deleted, perhaps because one had a
//! secret, this file keeps it from storing them again. The file is not synced, and nothing is lost without it.
#![expect(
    clippy::disallowed_methods,
    reason = "saves times for the next process"
)]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use aklight_app::atomic_file;
use tracing::debug;

/// The name of the file in the spool directory.
pub(crate) const FILE_NAME: &str = "log-times";

/// How far a new collector goes back in the log of a container that has no stored line, in nanoseconds. Older times
/// need not be kept.
pub(super) const LOOKBACK_NS: u64 = 3_600_000_000_000;

/// The content of the file, and its later changes.
#[derive(Debug)]
pub(super) struct StoredTimes {
    path: PathBuf,
    /// Unix nanoseconds, by the short id of the container.
    times: BTreeMap<String, u64>,
    has_changed: bool,
}

impl StoredTimes {
    /// Reads the file in `dir`. A crash of the host can leave an invalid one, which counts as none.
    pub(super) fn open(dir: &Path) -> Self {
        let path = dir.join(FILE_NAME);
        let json = fs::read(&path).unwrap_or_default();
        Self {
            path,
            times: serde_json::from_slice(&json).unwrap_or_default(),
            has_changed: false,
        }
    }

    pub(super) fn get(&self, container_id: &str) -> Option<u64> {
        self.times.get(container_id).copied()
    }

    /// Returns the latest time of any container, or 0.
    pub(super) fn latest_ns(&self) -> u64 {
        self.times.values().max().copied().unwrap_or(0)
    }

    pub(super) fn set(&mut self, container_id: &str, time_ns: u64) {
        self.times.insert(container_id.to_owned(), time_ns);
        self.has_changed = true;
    }

    /// Writes the file, if anything has changed.
    pub(super) fn save(&mut self, now_ns: u64) {
        if !std::mem::take(&mut self.has_changed) {
            return;
        }

        let newest_ns = self
            .times
            .values()
            .max()
            .map_or(now_ns, |ns| now_ns.min(*ns));
        self.times
            .retain(|_, time_ns| time_ns.saturating_add(LOOKBACK_NS) >= newest_ns);
        let write = |temp_path: &Path| fs::write(temp_path, serde_json::to_vec(&self.times)?);
        if let Err(error) =
            atomic_file::replace(&self.path, &self.path.with_extension("new"), write)
        {
            debug!("{} cannot be written: {error}", self.path.display());
        }
    }
}
