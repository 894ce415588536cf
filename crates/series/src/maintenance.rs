//! The background tasks of the series stores: they follow the logs, flush, repair, compact, and delete old days.
//!
//! A wrong clock must not delete samples. So a day that is too old by the clock is deleted only if the later days with
//! samples fill the retention period, or if it has been too old for a grace period by the monotonic clock. `eviction`
//! deletes samples for lack of space.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aklight_auth::Authenticator;
use aklight_common::{PartitionId, boxed};
use aklight_partition::blocking::run_blocking;
use aklight_partition::events::EventLog;
use aklight_partition::grace_period::GracePeriod;
use aklight_partition::partition::series::SharedSeriesState;
use aklight_partition::partition::{Partition, Partitions};
use aklight_partition::stats::{Irregularity, Stats};
use aklight_protocol::api::RetentionSetting;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_tsdb::{BlockMeta, Compaction, DAY_MS, SeriesSize, TsdbError};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::deletion::CleanBlocks;
use crate::follower::{catch_up, flush, log_time_ms, save};
use crate::limits::SeriesLimiter;
use crate::{SeriesConfig, repair, sample_patterns};

/// How often the stores append new records. A query appends them itself, so this only limits its work.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two checks for a flush or a repair, and between two checks for a compaction.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two searches for series that are no longer active.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after a compaction has failed. It may have written much before that.
const COMPACTION_BACKOFF: Duration = Duration::from_secs(300);

/// The pause after an eviction has failed. It is shorter, because writes may be waiting for the space.
const EVICTION_BACKOFF: Duration = Duration::from_secs(30);

/// Blocks may take this percentage of the disk space for records. They give up what the streams that never delete
/// records take beyond the rest, down to the minimum, because those are guaranteed the other half.
const BLOCKS_PERCENT: u64 = 75;
const BLOCKS_PERCENT_MIN: u64 = 50;

/// The heads are flushed before they exceed this part of the space for blocks, so that their owners can be charged.
const UNFLUSHED_DIVISOR: u64 = 4;

/// The least memory for the samples of all heads, in bytes.
const HEAD_BYTES_MIN: usize = 64 << 20;

impl SeriesConfig {
    /// Returns the memory of all heads' samples at which the largest is flushed, in bytes. Writers wait at twice that.
    fn head_bytes_max(&self) -> u64 {
        self.series_max
            .saturating_mul(SeriesSize::BYTES_MIN / 2)
            .max(HEAD_BYTES_MIN) as u64
    }

    /// Returns these settings with the limits of a stored setting.
    pub fn with_retention(self, stored: RetentionSetting) -> Self {
        let retention = stored
            .series_ms
            .map(Duration::from_millis)
            .or(self.retention);
        Self {
            retention,
            bytes_max: stored.series_bytes.or(self.bytes_max),
            ..self
        }
    }

    /// Returns the space for blocks on the disk that `stats` describes, in bytes.
    pub fn bytes_max_on(&self, stats: &Stats, is_tiered: bool) -> Option<u64> {
        let disk_bytes = u64::try_from(stats.disk_bytes_max.get())
            .ok()
            .filter(|bytes| *bytes > 0 && !is_tiered);
        let disk_share = disk_bytes.map(|bytes| {
            let left = bytes.saturating_sub(stats.unlimited_bytes.get().cast_unsigned());
            left.clamp(
                bytes / 100 * BLOCKS_PERCENT_MIN,
                bytes / 100 * BLOCKS_PERCENT,
            )
        });
        [self.bytes_max, disk_share].into_iter().flatten().min()
    }
}

/// What the tasks need.
pub struct SeriesTasks {
    /// The partitions of this broker.
    pub partitions: Arc<Partitions>,
    /// What the series stores of this broker share.
    pub shared: Arc<SharedSeriesState>,
    /// Limits the number of active series.
    pub limiter: Arc<SeriesLimiter>,
    /// Provides the accounts.
    pub authenticator: Arc<Authenticator>,
    /// The retention and the limits of the series stores.
    pub config: SeriesConfig,
    /// Receives the events for operators.
    pub events: Arc<EventLog>,
    /// The counters and gauges.
    pub stats: Stats,
}

/// Returns the last day whose blocks are too old. `days` has the bytes of each day. `expired` is the last day that
/// is too old by the clock, and `overdue` the last one that has been so for the grace period.
fn last_deleted_day(
    days: &BTreeMap<i64, u64>,
    config: &SeriesConfig,
    expired: Option<i64>,
    overdue: Option<i64>,
) -> Option<i64> {
    let retention_days = config.retention.map_or(usize::MAX, |retention| {
        retention.as_millis().div_ceil(DAY_MS as u128) as usize
    });

    let mut later_days = 0;
    let mut next_day = None;
    for &day in days.keys().rev() {
        // The days after a gap of this length may come from a wrong clock.
        if next_day.is_some_and(|next: i64| next.abs_diff(day) > retention_days as u64) {
            later_days = 0;
        }

        let is_expired = Some(day) <= expired;
        let is_overdue = Some(day) <= overdue;
        if is_expired && (is_overdue || later_days >= retention_days) {
            return Some(day);
        }
        later_days += 1;
        next_day = Some(day);
    }
    None
}

/// Runs the compactions of a partition that are due at the time `now_ms`. With `i64::MAX`, each day becomes one block.
///
/// # Errors
/// When a block cannot be read, the disk fails or is nearly full, or the partition is being closed.
#[boxed]
pub async fn compact(partition: &Arc<Partition>, now_ms: i64) -> Result<(), TsdbError> {
    let _guard = partition.series().compaction_lock.lock().await;
    for compaction in partition.series().tsdb.compactions(now_ms) {
        partition
            .log
            .check_space(compaction.bytes())
            .map_err(io::Error::other)?;
        run_compaction(partition, compaction).await?;
    }
    Ok(())
}

/// Replaces a block by what a rewrite leaves of it, which takes about `needed_bytes`. With 0, nothing is left. The
/// caller holds the partition's lock for compactions.
pub(crate) async fn rewrite_block(
    partition: &Arc<Partition>,
    block: Compaction,
    needed_bytes: u64,
) -> Result<(), TsdbError> {
    if needed_bytes == 0 {
        let meta = block.first_input();
        drop(block);
        let _files = partition.group().lock_files().await;
        partition.series().tsdb.replace(|block| *block == meta, &[]);
        return Ok(save(partition).await?);
    }

    // This may use the disk's reserve, because it frees more than it takes.
    if partition.log.free_bytes()? < needed_bytes {
        return Err(io::Error::from(io::ErrorKind::StorageFull).into());
    }
    run_compaction(partition, block).await
}

/// Runs a compaction and installs its result. The caller holds the partition's lock for compactions.
async fn run_compaction(
    partition: &Arc<Partition>,
    compaction: Compaction,
) -> Result<(), TsdbError> {
    let stop = partition.stop.clone();
    let compacted =
        spawn_blocking_io(move || Ok(compaction.run(&|| stop.is_cancelled()))).await??;

    // Replacing files would make a transfer to another broker start again.
    while partition.group().is_sending_files() && !partition.stop.is_cancelled() {
        sleep(FOLLOW_INTERVAL).await;
    }

    let _files = partition.group().lock_files().await;
    let installing = partition.clone();
    spawn_blocking_io(move || installing.series().tsdb.install(compacted)).await?;
    Ok(save(partition).await?)
}

impl SeriesTasks {
    /// Runs the tasks until `stop` is cancelled.
    #[boxed]
    pub async fn run(self, stop: CancellationToken) {
        tokio::join!(
            self.follow(&stop),
            self.maintain(&stop),
            self.compact(&stop),
            stop.run_until_cancelled(self.count_conflicts())
        );
    }

    /// Returns the settings that are in force, with the space for blocks on this disk.
    pub(crate) fn effective_config(&self) -> SeriesConfig {
        let config = self
            .config
            .with_retention(self.partitions.stored_retention());
        SeriesConfig {
            bytes_max: config.bytes_max_on(&self.stats, self.partitions.has_object_store()),
            ..config
        }
    }

    pub(crate) fn partitions(&self) -> Vec<Arc<Partition>> {
        self.partitions
            .replicas(self.partitions.streams().covering(&sample_patterns()))
    }

    /// Reports an error unless it repeats the last one of that task, or follows from a shutdown.
    fn report(
        &self,
        partition: &Partition,
        last: &mut Option<String>,
        action: &str,
        error: &dyn std::fmt::Display,
    ) {
        let text = format!(
            "cannot {action} the series store of partition {}: {error}",
            partition.id
        );
        if !partition.stop.is_cancelled() && last.replace(text.clone()).as_ref() != Some(&text) {
            self.events.warn("series", text);
        }
    }

    async fn follow(&self, stop: &CancellationToken) {
        let mut last_error = None;
        while stop
            .run_until_cancelled(timeout(FOLLOW_INTERVAL, self.shared.wake.notified()))
            .await
            .is_some()
        {
            let partitions = self.partitions();
            for partition in &partitions {
                let series = partition.series();
                let end = partition.end();
                let behind = partition.clone();
                let stop = stop.clone();

                // Most rounds of an idle broker need no thread.
                let is_idle = series
                    .append_lock
                    .try_lock()
                    .is_some_and(|_guard| series.tsdb.next_offset() >= end.0);
                if is_idle && !series.is_lagging() {
                    continue;
                }

                let appended = spawn_blocking_io(move || {
                    catch_up(&behind, &|| stop.is_cancelled()).map_err(io::Error::other)
                });
                if let Err(error) = appended.await {
                    self.report(partition, &mut last_error, "update", &error);
                }
            }
            self.count_heads(&partitions);
        }
    }

    /// Updates what the writers know about the heads.
    fn count_heads(&self, partitions: &[Arc<Partition>]) {
        let mut disk_bytes = 0;
        let mut memory_bytes = 0;
        for series in partitions.iter().map(|partition| partition.series()) {
            disk_bytes += series.lag_bytes.load(Ordering::Relaxed);
            let stats = series.tsdb.stats();
            disk_bytes += stats.unflushed_disk_bytes;
            memory_bytes += stats.unflushed_memory_bytes;
            for (topic, count) in series.tsdb.take_conflicts() {
                self.shared
                    .irregular_samples
                    .add(&topic, Irregularity::Conflict, count);
            }
        }

        self.shared
            .unflushed_bytes
            .store(disk_bytes, Ordering::Relaxed);
        self.shared
            .active_bytes
            .store(self.limiter.refresh(partitions), Ordering::Relaxed);

        let is_full = memory_bytes / 2 > self.config.head_bytes_max();
        if self.shared.is_head_full.swap(is_full, Ordering::Relaxed) {
            self.shared.progress.notify_waiters();
        }
        if self.largest_excessive_head(partitions).is_some() {
            self.shared.flush_needed.notify_one();
        }
    }

    /// Returns the partition with the largest head, if all heads together need a flush.
    fn largest_excessive_head(&self, partitions: &[Arc<Partition>]) -> Option<PartitionId> {
        let heads: Vec<_> = partitions
            .iter()
            .map(|partition| (partition.id, partition.series().tsdb.stats()))
            .collect();
        let disk_bytes: u64 = heads
            .iter()
            .map(|(_, stats)| stats.unflushed_disk_bytes)
            .sum();
        let memory_bytes: u64 = heads
            .iter()
            .map(|(_, stats)| stats.unflushed_memory_bytes)
            .sum();
        let disk_bytes_max = self
            .effective_config()
            .bytes_max
            .map_or(u64::MAX, |bytes| bytes / UNFLUSHED_DIVISOR);
        if disk_bytes <= disk_bytes_max && memory_bytes <= self.config.head_bytes_max() {
            return None;
        }

        heads
            .iter()
            .max_by_key(|(_, stats)| stats.unflushed_disk_bytes)
            .map(|(id, _)| *id)
    }

    async fn maintain(&self, stop: &CancellationToken) {
        let mut last_error = None;
        let mut grace = GracePeriod::default();
        let mut expired_at = Instant::now();
        while stop
            .run_until_cancelled(timeout(ROUND_INTERVAL, self.shared.flush_needed.notified()))
            .await
            .is_some()
        {
            let expires_series = expired_at.elapsed() >= EXPIRY_INTERVAL;
            let partitions = self.partitions();
            if let Some(partition) = partitions.first()
                && let Ok(bytes) = run_blocking(|| partition.log.free_bytes())
            {
                self.stats
                    .disk_free_bytes
                    .set(bytes.try_into().unwrap_or(i64::MAX));
            }

            let last_day = self.plan_retention(&partitions, &mut grace).await;
            let excessive = self.largest_excessive_head(&partitions);
            for partition in &partitions {
                if stop.is_cancelled() {
                    break;
                }
                if expires_series {
                    let tsdb = &partition.series().tsdb;
                    run_blocking(|| tsdb.expire_series(log_time_ms(partition)));
                }

                let must_flush = excessive == Some(partition.id);
                if let Err(error) = self
                    .maintain_partition(partition, last_day, must_flush, stop)
                    .await
                {
                    self.report(partition, &mut last_error, "maintain", &error);
                }
            }

            if expires_series {
                expired_at = Instant::now();
                run_blocking(|| self.limiter.expire(&partitions));
            }
        }
    }

    async fn maintain_partition(
        &self,
        partition: &Arc<Partition>,
        last_day: Option<i64>,
        must_flush: bool,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        let tsdb = &partition.series().tsdb;
        let Some(_guard) = partition.group().try_lock_files() else {
            return Ok(());
        };

        let last_remote_day = partition.remote_log().last_deleted_day;
        let is_deleted = |block: &BlockMeta| {
            Some(block.day()) <= last_day || block.is_remote && Some(block.day()) <= last_remote_day
        };
        if !partition.group().is_sending_files() && tsdb.manifest().blocks.iter().any(is_deleted) {
            tsdb.replace(is_deleted, &[]);
            save(partition).await?;
        }

        if must_flush || tsdb.needs_flush(log_time_ms(partition)) {
            flush(partition).await?;
        } else if tsdb.may_have_unused_files() {
            save(partition).await?;
        }

        stop.run_until_cancelled(repair::repair(partition, &self.events))
            .await
            .unwrap_or(Ok(()))
    }

    /// Updates the gauges of the series stores. `days` has the bytes of each day.
    fn update_gauges(
        &self,
        partitions: &[Arc<Partition>],
        days: &BTreeMap<i64, u64>,
        config: &SeriesConfig,
    ) {
        let stores = || partitions.iter().map(|partition| &partition.series().tsdb);
        let active: i64 = stores()
            .map(|tsdb| tsdb.stats().active_series.count as i64)
            .sum();
        let block_samples: i64 = stores()
            .map(|tsdb| tsdb.stats().block_samples.cast_signed())
            .sum();
        let corrupt_blocks: i64 = stores()
            .map(|tsdb| tsdb.corrupt_blocks().len() as i64)
            .sum();
        let block_bytes: u64 = days.values().sum();
        let block_bytes_max: i64 = config
            .bytes_max
            .map_or(0, |bytes| bytes.try_into().unwrap_or(i64::MAX));

        let stats = &self.stats.series;
        stats.active.set(active);
        stats.block_samples.set(block_samples);
        stats.corrupt_blocks.set(corrupt_blocks);
        stats.block_bytes.set(block_bytes.cast_signed());
        stats.block_bytes_max.set(block_bytes_max);
        stats.history_seconds.set(days.len() as i64 * 86_400);
    }

    /// Returns the last day that is to be deleted, if any is. It is the same for all partitions, so that no sum over
    /// them lacks a part.
    async fn plan_retention(
        &self,
        partitions: &[Arc<Partition>],
        grace: &mut GracePeriod<Option<i64>>,
    ) -> Option<i64> {
        let mut days = BTreeMap::new();
        for block in partitions
            .iter()
            .flat_map(|partition| partition.series().tsdb.manifest().blocks)
        {
            *days.entry(block.day()).or_default() += block.bytes;
        }

        let config = self.effective_config();
        self.update_gauges(partitions, &days, &config);

        let now_ms = partitions.first()?.now_ms().cast_signed();
        let retention_ms = config
            .retention
            .and_then(|retention| i64::try_from(retention.as_millis()).ok());
        let expired = retention_ms.map(|ms| (now_ms - ms).div_euclid(DAY_MS) - 1);
        let age = config.retention.unwrap_or_default();
        let overdue = grace.confirm(expired, age, Instant::now());

        let day = last_deleted_day(&days, &config, expired, overdue)?;
        if !self.partitions.confirm_settings().await
            || self.effective_config().retention != config.retention
        {
            return None;
        }
        *self.shared.last_deleted_day.lock() = Some(day);
        Some(day)
    }

    async fn compact(&self, stop: &CancellationToken) {
        let mut last_error = None;
        let mut next_compaction = Instant::now();
        let mut next_eviction = Instant::now();
        let mut clean_blocks = CleanBlocks::default();
        while stop
            .run_until_cancelled(sleep(ROUND_INTERVAL))
            .await
            .is_some()
        {
            if Instant::now() >= next_eviction
                && let Err(error) = self.evict(stop).await
            {
                self.events.warn(
                    "series",
                    format!("cannot free space in the series store: {error}"),
                );
                next_eviction = Instant::now() + EVICTION_BACKOFF;
            }

            if Instant::now() < next_compaction {
                continue;
            }
            for partition in &self.partitions() {
                if stop.is_cancelled() {
                    break;
                }
                let compacted = compact(partition, log_time_ms(partition)).await;
                let purged = clean_blocks
                    .purge(partition, &self.partitions.series_deletions())
                    .await;
                if let Err(error) = compacted.and(purged) {
                    self.report(partition, &mut last_error, "compact", &error);
                    next_compaction = Instant::now() + COMPACTION_BACKOFF;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_is_deleted_for_its_age_only_with_a_second_reason() {
        let days = BTreeMap::from([(10, 5), (11, 5), (12, 5), (13, 5)]);
        let deleted = |retention_days: u64, expired, overdue| {
            let config = SeriesConfig {
                retention: Some(Duration::from_hours(24 * retention_days)),
                ..SeriesConfig::default()
            };
            last_deleted_day(&days, &config, expired, overdue)
        };
        assert_eq!(deleted(2, Some(10), None), Some(10));

        // The clock has jumped years ahead.
        assert_eq!(deleted(2, Some(9000), None), Some(11));
        assert_eq!(deleted(400, Some(9000), None), None);
        assert_eq!(deleted(400, Some(9000), Some(12)), Some(12));
        // It was corrected during the grace period.
        assert_eq!(deleted(400, Some(-387), Some(9000)), None);
    }

    #[test]
    fn the_days_of_a_wrong_clock_do_not_fill_the_retention() {
        let config = SeriesConfig {
            retention: Some(Duration::from_hours(48)),
            ..SeriesConfig::default()
        };
        let days = BTreeMap::from([(10, 5), (11, 5), (510, 5), (910, 5)]);

        assert_eq!(last_deleted_day(&days, &config, Some(507), None), None);
    }
}
