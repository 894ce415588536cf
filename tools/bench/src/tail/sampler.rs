//! Collects the figures of each second of the latency measurement: latencies, memory, disk usage, and the existing
//! segments of the log.

use std::collections::BTreeSet;
use std::fs::read_dir;
use std::path::{Path, PathBuf};

use hdrhistogram::Histogram;

use crate::clock::SECOND_NS;
use crate::sender::histogram;
use crate::server::ServerGroup;
use crate::usage::disk_bytes;
use crate::workloads::float;

/// The interval, in seconds, between scans of the broker's directory for segments. Retention deletes segments only
/// every ten seconds, so few are deleted before a scan has seen them.
const SCAN_INTERVAL: usize = 5;

/// The figures of one second of a run.
#[derive(Debug, Clone, Copy)]
pub struct SecondStats {
    /// The 99th percentile and the maximum latency of acknowledgements, in microseconds.
    pub acks_us: (f64, f64),
    /// The 99th percentile and the maximum latency of deliveries, in microseconds.
    pub deliveries_us: (f64, f64),
    /// The broker's resident memory at the end of the second.
    pub memory_bytes: u64,
    /// The disk usage of the broker's directory at its last scan.
    pub disk_bytes: u64,
}

/// Collects the latencies and other measurements of a run, second by second.
pub struct StatsSampler {
    /// The latencies of the current second's acknowledgements.
    pub acks: Histogram<u64>,
    /// The latencies of the current second's deliveries.
    pub deliveries: Histogram<u64>,
    /// The statistics for each completed second of the run.
    pub seconds: Vec<SecondStats>,
    /// The log segments that were seen in the broker's directory.
    pub segments: SegmentTracker,
    next_ns: u64,
    disk_bytes: u64,
}

impl StatsSampler {
    /// Creates a collector of per-second statistics. The first second begins at `first_ns`, the scheduled send time of
    /// the first record.
    ///
    /// # Errors
    /// Never, because the fixed bounds in `sender::histogram` are valid.
    pub fn new(first_ns: u64) -> anyhow::Result<Self> {
        Ok(Self {
            acks: histogram()?,
            deliveries: histogram()?,
            seconds: Vec::new(),
            segments: SegmentTracker::default(),
            next_ns: first_ns + SECOND_NS,
            disk_bytes: 0,
        })
    }

    /// Stores the measurements of the current one-second interval, if that interval has ended.
    pub fn sample(&mut self, now: u64, servers: &ServerGroup<'_>) {
        if now < self.next_ns {
            return;
        }
        self.next_ns = now + SECOND_NS;
        if self.seconds.len().is_multiple_of(SCAN_INTERVAL) {
            let dir = servers.data_dir(0);
            self.disk_bytes = disk_bytes(&dir);
            self.segments.scan(&dir);
        }
        let us =
            |of: &Histogram<u64>| (float(of.value_at_quantile(0.99)) / 1e3, float(of.max()) / 1e3);
        self.seconds.push(SecondStats {
            acks_us: us(&self.acks),
            deliveries_us: us(&self.deliveries),
            memory_bytes: servers.memory().resident,
            disk_bytes: self.disk_bytes,
        });
        self.acks.reset();
        self.deliveries.reset();
    }
}

/// Tracks the log segments in the broker's directory. `seen` has every segment that was ever found there, and `present`
/// is the number of segments at the last check.
#[derive(Debug, Default)]
pub struct SegmentTracker {
    seen: BTreeSet<PathBuf>,
    present: usize,
}

impl SegmentTracker {
    fn scan(&mut self, dir: &Path) {
        let inner = read_dir(dir).into_iter().flatten().filter_map(Result::ok);
        let files = inner.flat_map(|log| read_dir(log.path()).into_iter().flatten());
        let paths = files.filter_map(|file| Some(file.ok()?.path()));
        let is_segment = |path: &PathBuf| path.extension().is_some_and(|e| e == "log");
        let now: BTreeSet<_> = paths.filter(is_segment).collect();
        self.present = now.len();
        self.seen.extend(now);
    }

    /// Returns the number of segments that no longer exist.
    pub fn deleted(&self) -> usize {
        self.seen.len() - self.present
    }
}
