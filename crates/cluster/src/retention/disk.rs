//! Keeps records from filling the disk, and divides the disk among the streams.
//!
//! All partitions together use only a part of the available space, so that the disk never
//! stays full. If other programs take space, the limit is lowered only after an hour, because a file that fills the
//! disk briefly must not cause records to be deleted. The exception is a disk that stays nearly full, for example
//! because several brokers share it: then deletion begins after only five minutes. This early deletion stops when the
//! records are down to a tenth of the disk, so that an endlessly growing file cannot displace all of them at once.
//! Before the broker deletes records for lack of space, it compresses segments and gives a warning.
//!
//! When space is short, logs lose their oldest lines, down to a small rest. Then the stream that uses most loses its
//! oldest records. The streams of one account count as one, so that more streams give an account no larger share.
//! The streams `audit` and `state` are never shortened, and neither
//! is a stream without limits or with tiered storage. Such a stream refuses records instead, before other streams lose
//! theirs. The blocks of the series stores count as used space, and crate `aklight-series` keeps them within three
//! quarters of it. The records after an open transaction cannot be deleted either, so a partition with too many of them
//! also refuses records when space is short.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aklight_common::Offset;
use aklight_log::Retention;
use aklight_partition::partition::{Partition, Partitions};
use aklight_raft::blocking::spawn_blocking_io;
use tokio_util::sync::CancellationToken;

use super::{CleanupPlan, RetentionTask, deletable_bytes, plan_for_limits};

/// The time between two checks of how much space all partitions use. It is short, because a fast producer
/// can fill the rest of a small disk within seconds.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The streams without limits may always use this percentage of the space for records, in equal shares.
const UNLIMITED_PERCENT: u64 = 50;

/// The records after open transactions may always use this percentage of the space for records.
const UNSTABLE_PERCENT: u64 = 10;

/// The samples that are not in blocks yet count as at most this percentage of the disk.
const UNFLUSHED_PERCENT: u64 = 5;

/// When space is short, logs keep this percentage of the space for records, so that the newest lines can still be read.
const LOGS_REST_PERCENT: u64 = 1;

/// The quota for retained records, as a percentage of the space for records.
const RETAINED_PERCENT: u64 = 10;

/// The part of the disk's available space that records may use, in percent. The rest is for the compression of a
/// segment, for checkpoints, and for the file system's own needs.
const RECORDS_PERCENT: u64 = 80;

/// When records fill more than this percentage of the space allowed for them, the broker warns that it will soon delete
/// the oldest records.
const WARN_PERCENT: u64 = 90;

/// The number of checks in one hour. `DiskCapacity` tracks the maximum available disk space for each hour.
const CHECKS_PER_HOUR: u32 = 3600;

/// Records are deleted to free space only after more than this many checks have found the disk nearly full. At one
/// check a second, this is five minutes.
const LOW_SPACE_CHECKS: u32 = 300;

/// The partitions that have one share of the disk: those of a stream, or of all streams of an account.
#[derive(Default)]
struct DiskShare {
    /// The partitions whose records may be deleted to free space, and their size in bytes.
    deletable: Vec<Arc<Partition>>,
    deletable_bytes: u64,
    /// The partitions of streams without limits, and their size in bytes.
    unlimited: Vec<Arc<Partition>>,
    unlimited_bytes: u64,
    /// Whether the deletable partitions include one with logs.
    has_logs: bool,
}

/// Returns the disk space that records and blocks take, or will take after a flush, in bytes.
pub(super) fn used_bytes(partitions: &Partitions) -> u64 {
    let stored_bytes = |partition: &Arc<Partition>| {
        partition.bytes() + partition.series().tsdb.stats().local_block_bytes
    };
    partitions.all().iter().map(stored_bytes).sum::<u64>() + unflushed_bytes(partitions)
}

/// Returns the space that is kept free for the heads of the series stores, in bytes. Their estimate can be far too
/// high, and must not delete records. Larger heads are flushed at once, and the logs refuse records while that could
/// fail.
fn unflushed_bytes(partitions: &Partitions) -> u64 {
    let estimate: u64 = partitions
        .all()
        .iter()
        .map(|partition| partition.series().tsdb.stats().unflushed_disk_bytes)
        .sum();
    let disk_bytes = partitions
        .configured_defaults
        .disk_bytes
        .unwrap_or(u64::MAX);
    estimate.min(disk_bytes / 100 * UNFLUSHED_PERCENT)
}

impl RetentionTask {
    /// Checks the disk every second until `stop` is cancelled.
    pub(super) async fn run_disk_checks(&self, stop: &CancellationToken) {
        let defaults = self.partitions.configured_defaults;
        let default_partitions = &self.partitions.default;
        let limit_queues = |bytes_max: u64| {
            let share = bytes_max / default_partitions.len() as u64;
            let bytes = defaults.retention.bytes.unwrap_or(u64::MAX).min(share);
            for partition in default_partitions.iter() {
                partition.queues.set_retention_bytes(bytes);
            }
        };
        let Some(disk_bytes) = defaults.disk_bytes else {
            return limit_queues(u64::MAX);
        };

        // `capacity` tracks the most disk space that was recently available for records. At startup there are no
        // measurements yet, so assume the whole disk: a low guess could delete records too early. If the broker has no
        // records, a low guess does no harm, so `capacity` starts at 0.
        let is_empty = self
            .partitions
            .all()
            .iter()
            .all(|partition| partition.log.bounds().end_offset.0 == 0);
        let mut capacity = DiskCapacity::new(if is_empty { 0 } else { disk_bytes });
        let mut low_space = LowSpaceCounter(0);
        let mut warned = false;
        loop {
            let free = self.free_bytes();
            let used = used_bytes(&self.partitions);
            if let Some(free) = free {
                capacity.observe((free + used).saturating_sub(unflushed_bytes(&self.partitions)));
            }

            let bytes_max = capacity.record_bytes_max(self.reserve_bytes);
            self.stats
                .disk_bytes_max
                .set(i64::try_from(bytes_max).unwrap_or(i64::MAX));
            limit_queues(bytes_max);
            self.partitions
                .set_retained_bytes_max(bytes_max / 100 * RETAINED_PERCENT);

            let missing = free.map_or(0, |free| low_space.observe(free, self.reserve_bytes));
            let reduced = used.saturating_sub(missing).max(disk_bytes / 10);
            let bytes_max = if missing > 0 {
                bytes_max.min(reduced)
            } else {
                bytes_max
            };
            self.renew_quotas(bytes_max, used);
            warned = self.enforce_disk_limit(bytes_max, used, warned).await;
            if stop
                .run_until_cancelled(tokio::time::sleep(DISK_CHECK_INTERVAL))
                .await
                .is_none()
            {
                return;
            }
        }
    }

    fn shares(&self) -> Vec<DiskShare> {
        let streams = self.partitions.streams();
        let mut shares = BTreeMap::<_, DiskShare>::new();
        for partition in self.partitions.all().iter() {
            let Some(stream) = streams.for_partition(partition.id) else {
                continue;
            };
            if !stream.shares_disk() {
                continue;
            }

            // All streams of an account have the same key, except for those of logs, which are deleted first.
            let stream_id = if stream.owner.is_empty() {
                stream.id
            } else {
                0
            };
            let share = shares
                .entry((stream.owner.as_str(), stream_id, stream.holds_logs()))
                .or_default();

            // Deleting the oldest records would free no space if they are in the object store.
            if stream
                .policy(&self.partitions.stream_defaults())
                .is_unlimited()
                || partition.base().remote_bytes() > 0
            {
                share.unlimited.push(partition.clone());
                share.unlimited_bytes += partition.bytes();
            } else {
                share.deletable.push(partition.clone());
                share.deletable_bytes += partition.bytes();
                share.has_logs |= stream.holds_logs();
            }
        }
        shares.into_values().collect()
    }

    /// Sets how many more bytes each partition accepts. A stream without limits may use the space that is free, and its
    /// guaranteed share even if other streams must then delete records.
    fn renew_quotas(&self, bytes_max: u64, used: u64) {
        let shares = self.shares();
        let warn_bytes = bytes_max / 100 * WARN_PERCENT;
        let count = shares
            .iter()
            .filter(|share| !share.unlimited.is_empty())
            .count()
            .max(1) as u64;
        let unlimited_bytes: u64 = shares.iter().map(|share| share.unlimited_bytes).sum();
        self.stats
            .unlimited_bytes
            .set(unlimited_bytes.cast_signed());

        // Half of the space between the warning and the limit remains for the streams that delete records.
        let unlimited_max = warn_bytes.midpoint(bytes_max);
        let obtainable = unlimited_max.saturating_sub(unlimited_bytes);
        let tombstone_bytes = unlimited_max
            .midpoint(bytes_max)
            .saturating_sub(unlimited_bytes);
        let guaranteed = |share: &DiskShare| {
            if share.unlimited.is_empty() {
                0
            } else {
                (bytes_max / 100 * UNLIMITED_PERCENT / count).saturating_sub(share.unlimited_bytes)
            }
        };

        // No stream may take the unused guarantees of the others, because it would never give that space back.
        let taken = used.max(unlimited_bytes + shares.iter().map(guaranteed).sum::<u64>());
        // The leaders on the other brokers fill this disk too.
        let brokers = self.partitions.metadata_group.voters().len().max(1) as u64;
        let free = i64::try_from(warn_bytes.saturating_sub(taken) / brokers).unwrap_or(i64::MAX);
        self.partitions
            .shared_quota_bytes
            .store(free, Ordering::Relaxed);

        let unstable = |partition: &Partition| partition.transactions().unstable_bytes();
        let mut unstable_count: u64 = 0;
        let mut unstable_bytes: u64 = 0;
        for partition in shares.iter().flat_map(|share| &share.deletable) {
            let bytes = unstable(partition);
            if bytes > 0 {
                unstable_count += 1;
                unstable_bytes += bytes;
            }
        }
        let has_too_many_unstable = |partition: &Partition| {
            unstable_bytes > bytes_max / 100 * UNSTABLE_PERCENT
                && unstable(partition) >= unstable_bytes / unstable_count
        };

        for share in &shares {
            let quota = guaranteed(share).min(obtainable / count);
            let partitions = share.unlimited.len() as u64;
            for partition in &share.unlimited {
                partition.set_quota(quota / partitions);
                partition.set_tombstone_quota(tombstone_bytes / count / partitions);
            }

            for partition in &share.deletable {
                let quota = if has_too_many_unstable(partition) {
                    0
                } else {
                    u64::MAX
                };
                partition.set_quota(quota);
            }
        }
    }

    /// Deletes the oldest lines of logs, or else the oldest records of the share that is furthest above an equal
    /// division of `bytes_max`. Returns whether that has freed space.
    async fn delete_oldest(&self, bytes_max: u64, used: u64) -> bool {
        // A stream may have been given an unlimited retention.
        if !self.partitions.confirm_settings().await {
            return false;
        }

        let mut shares = self.shares();
        shares.retain(|share| {
            share
                .deletable
                .iter()
                .any(|partition| partition.start() < partition.end())
        });
        shares.sort_by_key(|share| (!share.has_logs, Reverse(share.deletable_bytes)));

        let protected = used.saturating_sub(shares.iter().map(|share| share.deletable_bytes).sum());
        let other_shares = shares.iter().filter(|share| !share.has_logs).count();
        let logs_rest = bytes_max / 100 * LOGS_REST_PERCENT;
        let logs_bytes: u64 = shares
            .iter()
            .filter(|share| share.has_logs)
            .map(|share| share.deletable_bytes)
            .sum();
        let equal_share = bytes_max.saturating_sub(protected + logs_bytes.min(logs_rest))
            / other_shares.max(1) as u64;
        let has_excess = |share: &DiskShare| {
            if share.has_logs {
                logs_bytes > logs_rest
            } else {
                share.deletable_bytes > equal_share
            }
        };
        for mut share in shares.into_iter().filter(has_excess) {
            share
                .deletable
                .sort_by_cached_key(|partition| Reverse(deletable_bytes(partition)));
            let partition = &share.deletable[0];
            let rolls = !self.partitions.is_default(partition.id);
            let largest = partition.clone();
            let start = partition.start();
            let plan = spawn_blocking_io(move || {
                // Segments are sized for the partitions of `default`. The open ones of many more could fill the disk.
                if rolls && largest.log.open_segment_start() <= largest.log.bounds().first {
                    largest.log.roll()?;
                }

                // To delete exactly one segment, the limit is one byte less than the size of the log's segments.
                let bytes = largest.log.bounds().stored_bytes.checked_sub(1);
                let oldest_file = largest
                    .base()
                    .files
                    .iter()
                    .map(|file| file.stored.end)
                    .find(|end| *end > start.0);
                Ok(match oldest_file {
                    Some(end) => CleanupPlan {
                        start: Offset(end),
                        ..CleanupPlan::default()
                    },
                    None => plan_for_limits(
                        &largest,
                        &Retention {
                            bytes,
                            age_us: None,
                        },
                    ),
                })
            });
            self.clean(partition, plan.await.unwrap_or_default()).await;
            if partition.start() > start {
                return true;
            }
        }
        false
    }

    /// Deletes the oldest segments, one at a time, while all partitions together take more than `bytes_max`. `warned`
    /// says whether the broker has already warned that records will be deleted. Returns the value of `warned` for the
    /// next call.
    async fn enforce_disk_limit(&self, bytes_max: u64, mut used: u64, warned: bool) -> bool {
        loop {
            if used <= bytes_max / 100 * WARN_PERCENT {
                // Allow a new warning about disk space only when usage has fallen to half of the limit. Otherwise, on a
                // small disk, the warning would be repeated each time a segment is deleted and the log grows back.
                return warned && used > bytes_max / 2;
            }
            if self.can_compress().await {
                return warned;
            }

            if !warned {
                let used = used >> 20;
                let bytes_max = bytes_max >> 20;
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
            if !self.delete_oldest(bytes_max, used).await {
                return true;
            }
            used = used_bytes(&self.partitions);
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        self.partitions
            .default
            .iter()
            .find_map(|partition| partition.log.free_bytes().ok())
    }

    /// Whether a segment can be compressed, so that its partition will soon use less space.
    async fn can_compress(&self) -> bool {
        let partitions = self.partitions.all();
        let can_compress = |partition: &Arc<Partition>| {
            partition
                .group
                .applied()
                .is_some_and(|applied| partition.log.can_compress(applied))
        };
        self.compression_enabled
            && spawn_blocking_io(move || io::Result::Ok(partitions.iter().any(can_compress)))
                .await
                .unwrap_or(false)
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
        Self {
            previous_max,
            current_max: 0,
            rounds: 0,
        }
    }

    /// Records the disk space that is available for records now. `bytes` is the free space plus the space that records
    /// already use.
    fn observe(&mut self, bytes: u64) {
        if self.rounds == CHECKS_PER_HOUR {
            *self = Self {
                previous_max: self.current_max,
                current_max: 0,
                rounds: 0,
            };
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
        let checks = if is_low {
            self.0 + 1
        } else {
            self.0.saturating_sub(1)
        };
        self.0 = checks.min(2 * LOW_SPACE_CHECKS);

        let is_sustained = is_low && self.0 > LOW_SPACE_CHECKS;
        if is_sustained {
            (4 * reserve_bytes).saturating_sub(free)
        } else {
            0
        }
    }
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
        assert_eq!(after(CHECKS_PER_HOUR, 900), 720);
        assert_eq!(
            after(CHECKS_PER_HOUR - 1, 100),
            720,
            "for less than an hour"
        );
        assert_eq!(after(CHECKS_PER_HOUR + 1, 100), 60);
        assert_eq!(after(1, 900), 720);
    }

    #[test]
    fn space_is_freed_on_a_disk_that_stays_nearly_full() {
        let mut low_space = LowSpaceCounter(0);
        let mut after = |checks, free| (0..checks).map(|_| low_space.observe(free, 20)).last();
        assert_eq!(
            after(LOW_SPACE_CHECKS, 30),
            Some(0),
            "space was low only briefly"
        );
        assert_eq!(after(1, 30), Some(50));
        assert_eq!(after(LOW_SPACE_CHECKS, 0), Some(80));
        assert_eq!(after(1, 40), Some(0), "there is enough space");
        assert_eq!(after(1, 39), Some(41), "the last shortage still counts");
        assert_eq!(after(2 * LOW_SPACE_CHECKS, 90), Some(0));
        assert_eq!(after(1, 0), Some(0), "the last shortage is long over");
    }
}
