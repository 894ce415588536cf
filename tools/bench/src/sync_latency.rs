//! Measures how long a sync takes on an otherwise idle disk. This is the disk on which the measured
//! servers store their data.
//!
//! A directory on an in-memory file system is rejected, because syncs would cost nothing there and all results
//! would be wrong.

use std::io::Write as _;

use anyhow::{Context, Result, ensure};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use serde::Serialize;

use crate::clock::now_ns;
use crate::sender::new_histogram;
use crate::workloads::to_f64;

/// The data that is appended to the test file before each measured sync.
const APPEND: [u8; 4_096] = [b'x'; 4_096];

/// The number of appends. This is enough to compute a 99th percentile, and takes about 0.2 seconds on a
/// modern disk.
const APPENDS: usize = 500;

/// How long `fdatasync` takes after an append of 4 KiB, in microseconds.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct SyncLatency {
    pub p50_us: f64,
    pub p99_us: f64,
}

/// Measures syncs in the temporary directory, where the servers will have their directories.
///
/// # Errors
/// When that directory is in memory, or cannot be written to.
pub fn measure() -> Result<SyncLatency> {
    let mut file = tempfile::tempfile().context("creating a file in the temporary directory")?;
    let kind = fstatfs(&file)
        .context("reading the file system type")?
        .filesystem_type();
    ensure!(
        kind != TMPFS_MAGIC,
        "the temporary directory is in memory, where a sync costs nothing: set TMPDIR to a directory on \
         a disk"
    );

    let mut latencies = new_histogram();
    for _ in 0..APPENDS {
        file.write_all(&APPEND)?;
        let begin_ns = now_ns();
        file.sync_data()?;
        latencies.saturating_record(now_ns() - begin_ns);
    }

    let quantile_us = |quantile| to_f64(latencies.value_at_quantile(quantile)) / 1e3;
    Ok(SyncLatency {
        p50_us: quantile_us(0.5),
        p99_us: quantile_us(0.99),
    })
}
