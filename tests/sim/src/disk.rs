//! A broker's simulated disk: an in-memory disk that records its operations in the trace, has a variable speed, and
//! reports false results if the run includes an injected bug (see `injected_bugs`).
//!
//! Data that was not synced may be lost in a crash: see [`MemoryDisk`]. The disk itself does not delay syncs, because
//! everything runs in one thread. Instead, the task that writes to a log sleeps for the duration of a sync before each
//! write ([`DiskLatency`]). After a sync that took no time, callers may write inline until that task runs again.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aklight_common::clock::SharedClock;
use aklight_log::disk::{Disk, DiskFile, DiskLock, MemoryDisk};
use aklight_log::{Log, LogOptions, OpenError, OpenReport, OpenedDrivenLog};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Duration, sleep};

use crate::injected_bugs::{
    InjectedBug, has_assign, with_skipped_compaction, without_aborted_offsets,
};
use crate::rng::SeededRng;
use crate::trace::Trace;

/// The speed of a disk.
#[derive(Clone)]
pub struct DiskLatency {
    inner: Arc<Mutex<LatencyState>>,
}

struct LatencyState {
    rng: SeededRng,
    sync_us_max: u64,
}

/// The longest duration of a sync on a healthy disk, in microseconds.
const SYNC_US_MAX: u64 = 4000;

impl DiskLatency {
    /// Creates the timing model of a healthy disk, which decides how long each sync takes.
    pub fn new(seed: u64, broker: u64) -> Self {
        let rng = SeededRng::for_component(seed, &format!("pace {broker}"));
        Self {
            inner: Arc::new(Mutex::new(LatencyState {
                rng,
                sync_us_max: SYNC_US_MAX,
            })),
        }
    }

    /// Sets the longest duration of a sync. `None` restores the speed of a healthy disk.
    pub fn set_sync_us_max(&self, sync_us_max: Option<u64>) {
        self.inner.lock().sync_us_max = sync_us_max.unwrap_or(SYNC_US_MAX);
    }

    fn next(&self) -> Duration {
        let mut inner = self.inner.lock();
        let sync_us_max = inner.sync_us_max;
        // One sync in three takes no time, as on a disk with a write cache.
        let us = if inner.rng.one_in(3) {
            0
        } else {
            inner.rng.between(200, sync_us_max)
        };
        Duration::from_micros(us)
    }
}

/// The disk of one broker.
#[derive(Clone)]
pub struct SimDisk {
    inner: MemoryDisk,
    broker: u64,
    trace: Trace,
    bug: Option<InjectedBug>,
}

impl SimDisk {
    /// Returns a disk that records its operations in the trace of the run.
    pub fn new(inner: MemoryDisk, broker: u64, trace: Trace, bug: Option<InjectedBug>) -> Self {
        Self {
            inner,
            broker,
            trace,
            bug,
        }
    }

    /// Opens the log in a directory of this disk. The log's writer runs on the current runtime.
    ///
    /// # Errors
    /// Fails in the same cases as [`Log::open_driven`].
    pub fn open_log(
        &self,
        dir: &Path,
        options: LogOptions,
        clock: SharedClock,
        latency: &DiskLatency,
    ) -> Result<(Log, OpenReport), OpenError> {
        let work = Arc::new(Notify::new());
        let wake = {
            let work = work.clone();
            Arc::new(move || work.notify_one())
        };
        let disk = Arc::new(self.clone());
        let OpenedDrivenLog {
            log,
            report,
            mut driver,
        } = Log::open_driven(disk, dir, options, clock, wake)?;
        if matches!(
            self.bug,
            Some(InjectedBug::PurgedUnackedMessages | InjectedBug::PurgeBeforeFlush)
        ) && dir.to_string_lossy().contains("partition")
            && let Ok(Some((covered, _))) = log.read_checkpoint()
        {
            log.purge(covered, Box::new(drop));
            driver.run_once();
        }

        let change_checkpoint = match self.bug {
            Some(InjectedBug::SkippedCompaction) => Some(with_skipped_compaction as fn(&[u8]) -> _),
            Some(InjectedBug::ForgottenAborts) => Some(without_aborted_offsets as _),
            _ => None,
        };
        if let Some(change) = change_checkpoint
            && let Ok(Some((covered, checkpoint))) = log.read_checkpoint()
            && let Some(changed) = change(&checkpoint)
        {
            // If the disk is full, this start has no bug.
            let _ = log.save_checkpoint(covered, changed);
        }

        let latency = latency.clone();
        tokio::spawn(async move {
            loop {
                work.notified().await;
                let sync_time = latency.next();
                sleep(sync_time).await;
                driver.set_inline_allowed(sync_time.is_zero());
                if !driver.run_once() {
                    return;
                }
            }
        });
        Ok((log, report))
    }

    fn record(&self, operation: &str, path: &Path, numbers: [u64; 2]) {
        let name = path.file_name().unwrap_or_default();
        // The lock file is left out of the trace, because it holds the id of this process, which differs between runs.
        if name != "lock" {
            let name = u64::from(crc32c::crc32c(path.as_os_str().as_encoded_bytes()));
            self.trace
                .record(operation, &[self.broker, name, numbers[0], numbers[1]]);
        }
    }

    fn file(&self, path: &Path, inner: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let disk = self.clone();
        let path = path.to_owned();
        let (is_sync_deferred, has_assign) = Default::default();
        Arc::new(SimFile {
            disk,
            path,
            inner,
            is_sync_deferred,
            has_assign,
        })
    }
}

impl Disk for SimDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.inner.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.inner.open(path).map(|file| self.file(path, file))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.record("create", path, [0; 2]);
        self.inner.create(path).map(|file| self.file(path, file))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.record("remove", path, [0; 2]);
        self.inner.remove(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.record("remove directory", dir, [0; 2]);
        self.inner.remove_dir(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.record("rename", to, [0; 2]);
        self.inner.rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.record("sync directory", dir, [0; 2]);
        self.inner.sync_dir(dir)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.inner.free_bytes(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.inner.lock(path)
    }
}

struct SimFile {
    disk: SimDisk,
    path: PathBuf,
    inner: Arc<dyn DiskFile>,
    /// Whether the last sync was reported as done but was not performed. If so, the sync is performed before
    /// the next write to the file.
    is_sync_deferred: AtomicBool,
    /// Whether a queue's `assign` record was written since the last sync. Set only for `delivery-before-sync`.
    has_assign: AtomicBool,
}

impl SimFile {
    fn has_name(&self, expected: &str) -> bool {
        self.path.file_name().is_some_and(|name| name == expected)
    }

    /// Whether syncs of this file are reported as done but never happen.
    fn drops_syncs(&self) -> bool {
        self.disk.bug == Some(InjectedBug::LostVote) && self.has_name("vote")
    }

    /// Whether syncs of this file are reported as done before they happen. This is an injected bug
    /// (`ack-before-sync` or `delivery-before-sync`).
    fn defers_syncs(&self) -> bool {
        let is_segment = self
            .path
            .extension()
            .is_some_and(|extension| extension == "log");
        let ack_before_sync = self.disk.bug == Some(InjectedBug::AckBeforeSync);
        let delivery_before_sync = self.disk.bug == Some(InjectedBug::DeliveryBeforeSync);
        let has_assign = self.has_assign.load(Ordering::Relaxed);
        (is_segment && (ack_before_sync || has_assign))
            || (self.has_name("committed") && (ack_before_sync || delivery_before_sync))
    }
}

impl DiskFile for SimFile {
    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.inner.read_at(buffer, at)
    }

    fn write_at(&self, parts: &[IoSlice<'_>], at: u64) -> io::Result<usize> {
        let digest = parts
            .iter()
            .fold(0, |digest, part| crc32c::crc32c_append(digest, part));
        self.disk
            .record("write", &self.path, [at, u64::from(digest)]);
        if self.is_sync_deferred.swap(false, Ordering::Relaxed) {
            self.inner.sync()?;
            self.has_assign.store(false, Ordering::Relaxed);
        }

        if self.disk.bug == Some(InjectedBug::DeliveryBeforeSync)
            && parts.iter().any(|part| has_assign(part))
        {
            self.has_assign.store(true, Ordering::Relaxed);
        }
        self.inner.write_at(parts, at)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.record("sync", &self.path, [0; 2]);
        if self.defers_syncs() {
            self.is_sync_deferred.store(true, Ordering::Relaxed);
        }
        if self.defers_syncs() || self.drops_syncs() {
            Ok(())
        } else {
            self.inner.sync()
        }
    }

    fn set_size(&self, bytes: u64) -> io::Result<()> {
        self.disk.record("size", &self.path, [bytes, 0]);
        self.inner.set_size(bytes)
    }

    fn preallocate(&self, from: u64, bytes: u64) -> io::Result<()> {
        self.disk.record("preallocate", &self.path, [from, bytes]);
        self.inner.preallocate(from, bytes)
    }
}
