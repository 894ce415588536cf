//! A block is an immutable file with samples of one day.
//!
//! ```text
//! file     = frame* footer footer-length "AKB1"       numbers of a fixed width are little-endian
//! frame    = crc32c bytes                             a column, or a page of a table in lz4
//! page     = (key value)*                             each with its length, ordered by key
//! footer   = a page with the number of series pages, and then each page's first entry, length and position
//! series   = a table from encoded labels to chunks    the id of a series is the number of its entry
//! postings = a table from `name 0xFF value` to the differences between ids
//! ```
//!
//! `chunk` describes the chunks. Equal columns are stored once, which matters most for the times of one scrape.
//!
//! The bytes of a block depend only on its samples. So replicas have the same file for a day that they have compacted,
//! and need not send it to each other.

mod chunk;
mod reader;
mod writer;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use aklight_log::{Disk, DiskFile};
use foldhash::fast::FixedState;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{UnitWeighter, Weighter};
use serde::{Deserialize, Serialize};

pub use self::chunk::{ChunkMeta, FrameRef};
pub use self::reader::{SeriesCursor, decode_chunk};
pub use self::writer::BlockWriter;
use crate::DAY_MS;

/// The end of the name of every block's file.
pub const BLOCK_SUFFIX: &str = ".block";

const MAGIC: [u8; 4] = *b"AKB1";

/// The size of the footer's length and the magic number, and of a page's entry in the footer, in bytes.
const TRAILER_BYTES: u64 = 8;
const PAGE_ENTRY_BYTES: usize = 16;

/// Separates a label's name from its value in a key. UTF-8 does not have this byte.
const SEPARATOR: u8 = 0xFF;

/// The number of files that stay open. Opening another one takes a few microseconds.
const OPEN_FILES_MAX: usize = 16;

/// Returns the checksum of a frame. Times are stored relative to the day, so it must not fit a block of another day.
fn frame_crc(day: i64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(day as u32, bytes)
}

/// Describes a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockMeta {
    /// The time of the first sample, in Unix milliseconds.
    pub min_ms: i64,
    /// The time of the last sample, which is on the same day.
    pub max_ms: i64,
    /// The number of series.
    pub series: u32,
    /// The number of samples.
    pub samples: u64,
    /// The size of the file.
    pub bytes: u64,
    /// The CRC-32C of the whole file.
    pub crc: u32,
    /// When the newest of the samples was flushed, in Unix milliseconds.
    pub flushed_ms: i64,
    /// Whether the file is in the object store, and not on the local disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_remote: bool,
}

impl BlockMeta {
    /// Returns the day, counted from the Unix epoch.
    #[must_use]
    pub const fn day(&self) -> i64 {
        self.min_ms.div_euclid(DAY_MS)
    }

    /// Returns the day, as in `2026-12-31`.
    #[must_use]
    pub fn date(&self) -> String {
        jiff::Timestamp::from_millisecond(self.min_ms)
            .unwrap_or_default()
            .strftime("%F")
            .to_string()
    }

    /// Returns the day in the name of a block's file, or `None` if it is not such a name.
    #[must_use]
    pub fn day_of(file_name: &str) -> Option<i64> {
        let date = file_name
            .strip_suffix(BLOCK_SUFFIX)?
            .rsplitn(3, '-')
            .nth(2)?;
        let start: jiff::Timestamp = format!("{date}T00:00Z").parse().ok()?;
        Some(start.as_millisecond().div_euclid(DAY_MS))
    }

    /// Returns the name of the file, which depends only on its content.
    #[must_use]
    pub fn file_name(&self) -> String {
        format!(
            "{}-{:x}-{:08x}{BLOCK_SUFFIX}",
            self.date(),
            self.bytes,
            self.crc
        )
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct PageKey {
    block_id: u64,
    position: u64,
}

#[derive(Clone)]
struct PageWeighter;

impl Weighter<PageKey, Arc<[u8]>> for PageWeighter {
    fn weight(&self, _: &PageKey, page: &Arc<[u8]>) -> u64 {
        page.len() as u64 + 64
    }
}

/// The decompressed index pages and the open files that all blocks of a broker share. Columns are not cached here,
/// because the operating system caches the files.
pub struct BlockCache {
    pages: Cache<PageKey, Arc<[u8]>, PageWeighter, FixedState>,
    files: Cache<u64, Arc<dyn DiskFile>, UnitWeighter, FixedState>,
    next_id: AtomicU64,
}

impl BlockCache {
    /// Creates a cache for this many bytes of pages.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        let hasher = FixedState::default();
        let pages = bytes / writer::PAGE_BYTES;
        Self {
            pages: Cache::with(
                pages,
                bytes as u64,
                PageWeighter,
                hasher.clone(),
                DefaultLifecycle::default(),
            ),
            files: Cache::with(
                OPEN_FILES_MAX,
                OPEN_FILES_MAX as u64,
                UnitWeighter,
                hasher,
                DefaultLifecycle::default(),
            ),
            next_id: AtomicU64::new(0),
        }
    }
}

/// Where the blocks of a store are.
pub struct BlockDir {
    pub disk: Arc<dyn Disk>,
    pub path: PathBuf,
    pub cache: Arc<BlockCache>,
    pub open_remote: Option<Arc<OpenRemoteFn>>,
}

/// Returns the file of a block that is in the object store.
pub type OpenRemoteFn = dyn Fn(&BlockMeta) -> Arc<dyn DiskFile> + Send + Sync;

/// A block that can be read. Its file is opened when it is needed, and must exist as long as this value does.
pub struct Block {
    pub meta: BlockMeta,
    pub is_corrupt: AtomicBool,
    id: u64,
    dir: Arc<BlockDir>,
}

impl Block {
    pub fn new(dir: &Arc<BlockDir>, meta: BlockMeta) -> Arc<Self> {
        let id = dir.cache.next_id.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self {
            meta,
            is_corrupt: AtomicBool::new(false),
            id,
            dir: dir.clone(),
        })
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        // An open file would keep its disk space after it is removed.
        self.dir.cache.files.remove(&self.id);
    }
}
