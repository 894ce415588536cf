//! The series store of a replica, and how far it lags behind the log. `aklight_series` fills and maintains it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};

use aklight_common::Offset;
use aklight_protocol::monitoring::topics::{ALERTS_PREFIX, INFO_PREFIX, METRICS_PREFIX};
use aklight_raft::SnapshotFile;
use aklight_tsdb::{BlockCache, BlockMeta, Manifest, Tsdb};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use crate::base::BaseDir;
use crate::stats::IrregularSamples;

/// The beginnings of the topics from which samples are derived.
pub const SAMPLE_PREFIXES: [&str; 4] = [
    METRICS_PREFIX,
    INFO_PREFIX,
    ALERTS_PREFIX,
    aklight_common::series::OWN_PREFIX,
];

/// Writers of metrics wait while this many bytes of records are not in the series store. Appending them takes about a
/// tenth of a second.
const LAG_BYTES_MAX: u64 = 8 << 20;

/// The memory for the index pages of all blocks, in bytes.
const CACHE_BYTES: usize = 32 << 20;

/// The number of reads of the series stores that run at a time for other brokers.
const REMOTE_QUERIES_MAX: usize = 4;

/// The longest text of a number.
const NUMBER_BYTES_MAX: usize = 32;

/// What the series stores of all partitions share.
pub struct SharedSeriesState {
    cache: Arc<BlockCache>,
    /// Notified when a store should not wait for its next regular update.
    pub wake: Notify,
    /// Notified when the heads are too large to wait for the next round of maintenance.
    pub flush_needed: Notify,
    /// Notified when a store has appended records.
    pub progress: Notify,
    /// Counts the samples that are not stored as they were sent.
    pub irregular_samples: IrregularSamples,
    /// The memory of the active series in all stores as last counted, in bytes.
    pub active_bytes: AtomicUsize,
    /// The disk space that the blocks for all committed records may still need, in bytes. The logs leave it free,
    /// because they can be purged only after a flush.
    pub unflushed_bytes: Arc<AtomicU64>,
    /// Whether the heads have used up their memory, so that writers of samples must wait for a flush.
    pub is_head_full: AtomicBool,
    /// Limits how many queries of other brokers run at a time.
    pub remote_queries: Arc<Semaphore>,
    /// The last day that this broker's retention has deleted since it started, counted from the Unix epoch.
    pub last_deleted_day: Mutex<Option<i64>>,
}

impl SharedSeriesState {
    /// Creates the state of a broker whose series stores are not open yet.
    pub fn new(irregular_samples: IrregularSamples) -> Arc<Self> {
        let cache = Arc::new(BlockCache::new(CACHE_BYTES));
        Arc::new(Self {
            cache,
            wake: Notify::new(),
            flush_needed: Notify::new(),
            progress: Notify::new(),
            irregular_samples,
            unflushed_bytes: Arc::default(),
            is_head_full: AtomicBool::new(false),
            active_bytes: AtomicUsize::new(0),
            remote_queries: Arc::new(Semaphore::new(REMOTE_QUERIES_MAX)),
            last_deleted_day: Mutex::default(),
        })
    }
}

/// The series store of a replica, and how far it has followed the log.
pub struct PartitionSeries {
    /// The head and the blocks.
    pub tsdb: Tsdb,
    /// What the series stores of this broker share.
    pub shared: Arc<SharedSeriesState>,
    /// Held while records are read from the log and appended.
    pub append_lock: Mutex<()>,
    /// Held while blocks are compacted.
    pub compaction_lock: tokio::sync::Mutex<()>,
    /// The arrival time of the last appended record, in Unix milliseconds.
    pub appended_ms: AtomicI64,
    /// About how many bytes of records are not appended yet.
    pub lag_bytes: AtomicU64,
    /// No committed record from this offset on has a sample.
    samples_end: AtomicU64,
}

/// Whether samples are derived from the records of a topic.
#[inline]
pub fn is_sample_topic(topic: &[u8]) -> bool {
    SAMPLE_PREFIXES
        .iter()
        .any(|prefix| topic.starts_with(prefix.as_bytes()))
}

/// Whether a payload may be a JSON object, a number, or empty.
#[inline]
pub fn may_have_samples(payload: &[u8]) -> bool {
    payload.len() <= NUMBER_BYTES_MAX || payload[0] == b'{' || payload[0] <= b' '
}

/// Returns the file of a block, unless the block is in the object store.
pub fn local_block_file(block: &BlockMeta) -> Option<SnapshotFile> {
    (!block.is_remote).then(|| block_file(block))
}

/// Returns the description with which a snapshot names a block.
pub fn block_file(block: &BlockMeta) -> SnapshotFile {
    SnapshotFile {
        name: block.file_name(),
        bytes: block.bytes,
        crc: block.crc,
    }
}

impl PartitionSeries {
    pub(super) fn new(dir: &BaseDir, shared: Arc<SharedSeriesState>) -> Self {
        let remote = dir.remote.clone();
        let tsdb = Tsdb::new(dir.disk.clone(), dir.path.clone(), shared.cache.clone())
            .with_remote(move |block| remote.open(&block.file_name(), block.bytes));
        Self {
            tsdb,
            shared,
            append_lock: Mutex::new(()),
            compaction_lock: tokio::sync::Mutex::new(()),
            appended_ms: AtomicI64::new(0),
            lag_bytes: AtomicU64::new(0),
            samples_end: AtomicU64::new(0),
        }
    }

    /// Records that a batch of `bytes` bytes which ends at `end` may have samples. Call it before the high watermark
    /// advances.
    pub(super) fn observe(&self, end: Offset, bytes: usize) {
        self.samples_end.store(end.0, Ordering::Release);
        self.shared
            .unflushed_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
        if self.lag_bytes.fetch_add(bytes as u64, Ordering::Relaxed) >= LAG_BYTES_MAX / 8 {
            self.shared.wake.notify_one();
        }
    }

    /// Restores the state of a checkpoint that ends at `end`. It has no manifest if no block was written yet.
    pub(super) fn restore(&self, manifest: Option<&Manifest>, end: Offset) {
        if let Some(manifest) = manifest {
            self.tsdb.restore(manifest);
        }
        self.samples_end.store(end.0, Ordering::Release);
    }

    /// Whether a committed record from `offset` on may have samples.
    #[inline]
    pub fn has_samples_from(&self, offset: u64) -> bool {
        self.samples_end.load(Ordering::Acquire) > offset
    }

    /// Whether new samples must wait, because the store is far behind the log or the heads are full.
    #[inline]
    pub fn is_lagging(&self) -> bool {
        self.lag_bytes.load(Ordering::Relaxed) > LAG_BYTES_MAX
            || self.shared.is_head_full.load(Ordering::Relaxed)
    }

    /// Waits until the store no longer lags far behind the log.
    pub async fn wait_for_capacity(&self) {
        loop {
            let progress = self.shared.progress.notified();
            if !self.is_lagging() {
                return;
            }
            progress.await;
        }
    }
}
