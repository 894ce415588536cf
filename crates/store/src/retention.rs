//! Deletes old records by age and by size, a whole segment at a time.
//!
//! The age of a segment is not measured against the current time. It is the time span that the later segments cover,
//! according to the timestamps of their records. So a wrong clock deletes nothing, and all replicas of a log agree
//! about the age. In a log that gets no more records, no segment gets older.
//!
//! Disk space is a limit too. All partitions together use only a part of the available space, so that the disk never
//! stays full. If other programs take space, the limit is lowered only after an hour, because a file that fills the
//! disk briefly must not cause records to be deleted. The exception is a disk that stays nearly full, for example
//! because several brokers share it: then deletion begins after only five minutes. This early deletion stops when the
//! records are down to a tenth of the disk, so that an endlessly growing file cannot displace all of them at once.
//! Before the broker deletes records for lack of space, it compresses segments and gives a warning.
//!
//! Unacknowledged messages of queues are never deleted. The leader writes them again at the end of the log before a
//! broker deletes the segment that holds them. Retained records are copied there too (`retained_rewrite`).
//!
//! A deletion has three steps: the records are subtracted from the topic counts, a checkpoint with the counts
//! is written, and the Raft group purges the entries. This order makes a crash harmless. A crash between the
//! steps leaves a segment whose records are no longer counted, and the next round of retention deletes it.

mod retained_rewrite;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, RaftIndex};
use aklight_log::{Retention, TopicCounts};
use tokio_util::sync::CancellationToken;

use crate::events::EventLog;
use crate::partition::{Partition, Partitions};
use crate::queues;
use crate::replication::spawn_blocking_io;
use crate::stats::Stats;

/// The time between two checks of how much space all partitions use. It is short, because a fast producer
/// can fill the rest of a small disk within seconds.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of disk space checks between two runs of retention, which applies each partition's age and size limits.
/// That is often enough, because retention deletes whole segments, and a segment usually takes minutes to fill.
const DISK_CHECKS_PER_ROUND: u32 = 10;

/// The part of the disk's available space that records may use, in percent. The rest is for the compression of a
/// segment, for checkpoints, and for the file system's own needs.
const RECORDS_PERCENT: u64 = 80;

/// When records fill more than this percentage of the space allowed for them, the broker warns that it will soon delete
/// the oldest records.
const WARN_PERCENT: u64 = 90;

/// The number of retention runs in one hour. `DiskCapacity` tracks the maximum available disk space for each hour, and
/// counts these runs to detect when an hour is over.
const ROUNDS_PER_HOUR: u32 = 360;

/// Records are deleted to free space only after more than this many checks have found the disk nearly full. At one
/// check a second, this is five minutes.
const LOW_SPACE_CHECKS: u32 = 300;

/// Applies retention to every partition.
pub struct RetentionTask {
    pub partitions: Arc<Partitions>,
    /// The age and size limits, which apply to each partition separately.
    pub retention: Retention,
    /// The size of the disk in bytes, used to keep the disk from filling up. `None` if records may fill the disk.
    pub disk_bytes: Option<u64>,
    /// The number of bytes of the disk that records never use.
    pub reserve_bytes: u64,
    /// Whether sealed segments are compressed.
    pub compression_enabled: bool,
    pub events: Arc<EventLog>,
    pub stats: Stats,
}

impl RetentionTask {
    /// Applies retention until `stop` is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let mut warned = false;
        // `capacity` tracks the most disk space that was recently available for records. At startup there are no
        // measurements yet, so assume the whole disk: a low guess could delete records too early. If the broker has no
        // records, a low guess does no harm, so `capacity` starts at 0.
        let is_empty = self.partitions.iter().all(|p| p.log.bounds().end_offset.0 == 0);
        let mut capacity =
            self.disk_bytes.map(|bytes| DiskCapacity::new(if is_empty { 0 } else { bytes }));
        let mut low_space = LowSpaceCounter(0);
        // The first round of retention starts at once, to finish any deletion that a crash has interrupted.
        loop {
            let mut retention_bytes = self.retention.bytes.unwrap_or(u64::MAX);
            if let Some(capacity) = &mut capacity {
                if let Some(free) = self.free_bytes() {
                    capacity.observe(free + self.used_bytes());
                }
                let bytes_max = capacity.record_bytes_max(self.reserve_bytes);
                self.stats.disk_bytes_max.set(i64::try_from(bytes_max).unwrap_or(i64::MAX));
                retention_bytes = retention_bytes.min(bytes_max / self.partitions.len() as u64);
            }
            for partition in self.partitions.iter() {
                partition.queues.set_retention_bytes(retention_bytes);
            }
            for partition in self.partitions.iter() {
                self.apply_to_partition(partition, &self.retention).await;
            }
            for _ in 0..DISK_CHECKS_PER_ROUND {
                if let (Some(capacity), Some(disk_bytes)) = (&capacity, self.disk_bytes) {
                    let missing = self
                        .free_bytes()
                        .map_or(0, |free| low_space.observe(free, self.reserve_bytes));
                    let reduced = self.used_bytes().saturating_sub(missing).max(disk_bytes / 10);
                    let bytes_max = capacity.record_bytes_max(self.reserve_bytes);
                    let bytes_max = if missing > 0 { bytes_max.min(reduced) } else { bytes_max };
                    warned = self.enforce_disk_limit(bytes_max, warned).await;
                }
                if stop.run_until_cancelled(tokio::time::sleep(DISK_CHECK_INTERVAL)).await.is_none()
                {
                    return;
                }
            }
        }
    }

    async fn apply_to_partition(&self, partition: &Partition, retention: &Retention) {
        if let Err(error) = apply(&self.partitions, partition, retention, &self.events).await {
            let text = format!("cannot delete old records of partition {}: {error}", partition.id);
            self.events.warn("retention", text);
        }
    }

    /// Deletes the oldest segments, one at a time, while all partitions together take more than `bytes_max`. `warned`
    /// says whether the broker has already warned that records will be deleted. Returns the value of `warned` for the
    /// next call.
    async fn enforce_disk_limit(&self, bytes_max: u64, warned: bool) -> bool {
        loop {
            let used = self.used_bytes();
            if used <= bytes_max / 100 * WARN_PERCENT {
                // Allow a new warning about disk space only when usage has fallen to half of the limit. Otherwise, on a
                // small disk, the warning would be repeated each time a segment is deleted and the log grows back.
                return warned && used > bytes_max / 2;
            }
            if self.can_compress().await {
                return warned;
            }
            if !warned {
                let (used, bytes_max) = (used >> 20, bytes_max >> 20);
                let text = format!(
                    "records take {used} MiB of the {bytes_max} MiB that they may use on this disk, and the oldest records are deleted when they need more: give the broker a larger disk, or lower --retention or --retention-size"
                );
                self.events.warn("retention", text);
            }
            // Users must be warned before records are deleted. If `warned` is false, the warning was given only in
            // this call, so deletion waits for the next call, a second later.
            if !warned || used <= bytes_max {
                return true;
            }
            let largest = self.partitions.iter().max_by_key(|p| p.log.bounds().bytes);
            let Some(largest) = largest else { return true };
            let start = largest.start();
            // To delete exactly one segment, the size limit (`bytes`) is set to one byte less than the size of the
            // log's segments. That size, `stored_bytes`, excludes records that still wait to be written.
            let bytes = largest.log.bounds().stored_bytes.checked_sub(1);
            let one_segment = Retention { bytes, age_us: None };
            self.apply_to_partition(largest, &one_segment).await;
            if largest.start() == start {
                return true;
            }
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        self.partitions.iter().find_map(|partition| partition.log.free_bytes().ok())
    }

    fn used_bytes(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.log.bounds().bytes).sum()
    }

    /// Whether a segment can be compressed, so that its partition will soon use less space.
    async fn can_compress(&self) -> bool {
        for partition in self.partitions.iter().filter(|_| self.compression_enabled) {
            let Some(applied) = partition.group.applied() else { continue };
            let log = partition.log.clone();
            let can_compress =
                spawn_blocking_io(move || io::Result::Ok(log.can_compress(applied))).await;
            if can_compress.unwrap_or(false) {
                return true;
            }
        }
        false
    }
}

/// Tracks the maximum disk space that was available for records during the current and the previous one-hour period.
struct DiskCapacity {
    previous_max: u64,
    current_max: u64,
    rounds: u32,
}

impl DiskCapacity {
    /// Starts tracking. `previous_max` is an estimate of the disk space, in bytes, that was available for records
    /// before tracking began.
    const fn new(previous_max: u64) -> Self {
        Self { previous_max, current_max: 0, rounds: 0 }
    }

    /// Records the disk space that is available for records now. `bytes` is the free space plus the space that records
    /// already use.
    fn observe(&mut self, bytes: u64) {
        if self.rounds == ROUNDS_PER_HOUR {
            *self = Self { previous_max: self.current_max, current_max: 0, rounds: 0 };
        }
        self.current_max = self.current_max.max(bytes);
        self.rounds += 1;
    }

    fn record_bytes_max(&self, reserve_bytes: u64) -> u64 {
        let bytes = self.previous_max.max(self.current_max);
        // New records are refused when only `reserve_bytes` are free. The size limit returned here leaves at least
        // twice that amount free, so that old records are deleted before new ones are refused.
        (bytes / 100 * RECORDS_PERCENT).min(bytes.saturating_sub(2 * reserve_bytes))
    }
}

/// A counter that shows how long the disk has been nearly full. Each check of the free space raises it by one if the
/// disk is nearly full, and lowers it by one otherwise.
struct LowSpaceCounter(u32);

impl LowSpaceCounter {
    /// Records the free space, and returns how many bytes must be freed. That is usually 0.
    fn observe(&mut self, free: u64, reserve_bytes: u64) -> u64 {
        // New records are refused when only `reserve_bytes` are free. To delete old records before that happens, the
        // disk counts as nearly full at twice that amount.
        let is_low = free < 2 * reserve_bytes;
        self.0 =
            if is_low { self.0 + 1 } else { self.0.saturating_sub(1) }.min(2 * LOW_SPACE_CHECKS);
        let is_sustained = is_low && self.0 > LOW_SPACE_CHECKS;
        if is_sustained { (4 * reserve_bytes).saturating_sub(free) } else { 0 }
    }
}

async fn apply(
    partitions: &Partitions,
    partition: &Partition,
    retention: &Retention,
    events: &EventLog,
) -> io::Result<()> {
    let purged = partition.log.bounds().purged.map(|(_, index)| index);
    let interrupted = partition.topics.subtracted_upto().filter(|index| Some(*index) > purged);
    let Some(upto) = partition.log.expired(retention).max(interrupted) else {
        return Ok(());
    };
    if partition.group.applied().is_none_or(|applied| applied < upto) {
        return Ok(());
    }
    let below = partition.log.offset_of(upto.next()).unwrap_or_else(|| partition.end());
    let rewrite_error = |error| io::Error::other(format!("they contain retained records: {error}"));
    if !rewrite_unacked_messages(partition, below).await?
        || !retained_rewrite::rewrite_retained(partitions, partition, below)
            .await
            .map_err(rewrite_error)?
    {
        return Ok(());
    }
    let mut dropped = topic_counts_before(partition, upto)?;
    if let Some(subtracted) = interrupted {
        // A crash interrupted an earlier purge. That purge had already subtracted the records up to index `subtracted`
        // from the topics' record counts, so these records must not be subtracted again.
        for (topic, records) in topic_counts_before(partition, subtracted)? {
            dropped.entry(topic).and_modify(|count| *count = count.saturating_sub(records));
        }
    }
    partition.topics.subtract(&dropped, partition.start(), upto);
    partition.group.purge(upto).await?;
    let start = partition.start();
    events.info("retention", format!("partition {} now starts at offset {start}", partition.id));
    Ok(())
}

/// Makes the leader copy the queues' unacknowledged messages before the offset `below` to the end of the log. Returns
/// true if no such message remains before `below`.
async fn rewrite_unacked_messages(partition: &Partition, below: Offset) -> io::Result<bool> {
    let is_clear = || partition.queues.table().iter().all(|q| q.older_than(below.0, 1).is_empty());
    if is_clear() {
        return Ok(true);
    }
    // If the log holds little besides unacknowledged messages, copying them would free no space and would never end.
    if partition.log.bounds().bytes < partition.queues.table().bytes() / 4 * 5 {
        return Ok(false);
    }
    let rewritten = queues::rewrite_before(partition, below).await;
    rewritten
        .map_err(|error| io::Error::other(format!("they contain unfinished messages: {error}")))?;
    Ok(is_clear())
}

fn topic_counts_before(partition: &Partition, upto: RaftIndex) -> io::Result<TopicCounts> {
    partition.log.topic_counts_before(upto).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_used_by_other_programs_counts_after_an_hour() {
        let mut capacity = DiskCapacity::new(1000);
        let mut after = |rounds, bytes| {
            (0..rounds).for_each(|_| capacity.observe(bytes));
            capacity.record_bytes_max(20)
        };
        assert_eq!(after(1, 900), 800);
        assert_eq!(after(ROUNDS_PER_HOUR, 900), 720);
        assert_eq!(after(ROUNDS_PER_HOUR - 1, 100), 720, "for less than an hour");
        assert_eq!(after(ROUNDS_PER_HOUR + 1, 100), 60);
        assert_eq!(after(1, 900), 720);
    }

    #[test]
    fn space_is_freed_on_a_disk_that_stays_nearly_full() {
        let mut low_space = LowSpaceCounter(0);
        let mut after = |checks, free| (0..checks).map(|_| low_space.observe(free, 20)).last();
        assert_eq!(after(LOW_SPACE_CHECKS, 30), Some(0), "space was low only briefly");
        assert_eq!(after(1, 30), Some(50));
        assert_eq!(after(LOW_SPACE_CHECKS, 0), Some(80));
        assert_eq!(after(1, 40), Some(0), "there is enough space");
        assert_eq!(after(1, 39), Some(41), "the last shortage still counts");
        assert_eq!(after(2 * LOW_SPACE_CHECKS, 90), Some(0));
        assert_eq!(after(1, 0), Some(0), "the last shortage is long over");
    }
}
