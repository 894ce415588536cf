//! The options of a log: the size of its segments, when it syncs, and how much data it keeps.

use std::time::Duration;

/// When written batches are synced, and therefore when they are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fsync {
    /// Batches are synced before they are acknowledged. They survive a power loss.
    Always,
    /// Batches are acknowledged once they are written, so they survive a crash of the process. They are
    /// synced later: the given duration is the maximum interval between two syncs.
    Interval(Duration),
    /// The log syncs only when a segment is full, at a checkpoint, a truncation or a purge, and when the log is closed.
    /// Batches are acknowledged once they are written.
    Never,
}

/// The options of a log. A broker uses [`Default`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogOptions {
    /// The maximum length of a segment in bytes. If a batch would make a segment longer, the log rolls to a new
    /// segment. A segment that holds only one batch may exceed the limit.
    pub segment_bytes: u64,
    /// The maximum number of bytes of disk space that are preallocated at a time. The step begins at 64 KiB and grows
    /// with the open segment. With preallocation, most syncs are faster because they need not record a new file length.
    /// The value 0 turns preallocation off.
    pub preallocate_bytes: u64,
    /// When written batches are synced to the disk.
    pub fsync: Fsync,
    /// The maximum number of operations that wait for the writer. When the queue is full, the next caller waits.
    pub queue_ops_max: usize,
    /// How many bytes of recent batches are kept in memory for readers. Batches that are not yet written
    /// always stay in memory, even beyond this limit. Written batches may be dropped earlier, because all logs of a
    /// process also share one limit.
    pub tail_cache_bytes: usize,
    /// The free space in bytes that [`Log::check_space`](crate::Log::check_space) keeps in reserve. The
    /// reserve is for metadata, votes, checkpoints and compression. Compressing a segment needs extra space
    /// before it frees any.
    pub reserve_bytes: u64,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            // This size gives sixteen segments per gibibyte. Larger segments would make retention too coarse,
            // because it deletes whole segments. Smaller segments would result in too many files.
            segment_bytes: 64 << 20,
            // With this step, the file's length changes only once per 4 MiB instead of at every sync. Only a log
            // that holds as much data reaches it.
            preallocate_bytes: 4 << 20,
            fsync: Fsync::Always,
            // The writer is expected to take up to a few hundred operations at once. The queue holds about twice as
            // many, so that the next operations are ready when the writer finishes.
            queue_ops_max: 1024,
            // The cache is large enough for the batches of the last few writes, so readers at the end of the log find
            // them in memory. Lagging readers read from the page cache.
            tail_cache_bytes: 3 << 20,
            reserve_bytes: 1 << 20,
        }
    }
}

/// How much of the log to keep. The oldest segments are removed when either limit is exceeded. Without limits,
/// everything is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Retention {
    /// The maximum number of bytes that all segments together may take on disk.
    pub bytes: Option<u64>,
    /// The maximum age of a segment in microseconds. The age is measured from the segment's last record to the log's
    /// newest record, so segments do not age while the log is idle. A gap between two consecutive records counts as at
    /// most ten minutes, because a longer gap may come from a wrong clock.
    pub age_us: Option<u64>,
}
