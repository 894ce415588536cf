//! Removes records: by age and size, by compaction, on a user's request, and for lack of disk space (`disk`).
//!
//! Each replica decides by itself, as in Kafka. This module decides when and up to where. `cleaner` then moves the
//! surviving records to the base and purges the log. `required` names the records that survive under every policy.
//!
//! A wrong clock must not delete records. So a record is deleted for its age in only two cases:
//!
//! - The later segments of its log span the retention period, according to the timestamps of their records.
//! - By the clock, it has been older than the retention period for a whole grace period, which is measured with the
//!   monotonic clock. This empties a partition that gets no more records.
//!
//! The minimum compaction lag and the retention of tombstones have the same grace period.
//!
//! A stale setting must not delete records either. So a plan is carried out only after a majority has confirmed that
//! this broker has the current settings. docs/internals/deletion.md lists all deletions.

mod cleaner;
mod disk;
mod required;
mod tiering;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, PartitionId, RaftIndex, boxed};
use aklight_log::Retention;
use aklight_partition::base::BaseBounds;
use aklight_partition::events::EventLog;
use aklight_partition::grace_period::GracePeriod;
use aklight_partition::partition::{Partition, Partitions};
use aklight_partition::read::time_range::{offset_at_time, offset_for_time};
use aklight_partition::stats::Stats;
use aklight_partition::streams::{RetentionPolicy, STATE_STREAM, Stream};
use aklight_raft::blocking::spawn_blocking_io;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::cleaner::CleanupPlan;
pub use self::required::release_older;
pub use self::tiering::TieringTask;

/// The time between two rounds, each of which applies the policy of every partition.
const ROUND_INTERVAL: Duration = Duration::from_secs(10);

/// The interval between checks whether records before the log start offset are still required.
const REQUIRED_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Applies retention to every partition.
pub struct RetentionTask {
    /// The partitions of this broker.
    pub partitions: Arc<Partitions>,
    /// The number of bytes of the disk that records never use.
    pub reserve_bytes: u64,
    /// Whether sealed segments are compressed.
    pub compression_enabled: bool,
    /// Receives the events for operators.
    pub events: Arc<EventLog>,
    /// The counters and gauges.
    pub stats: Stats,
}

/// Like [`GracePeriod::confirm`], for records that the previous round has seen. That is proof enough for a short age.
fn confirm_seen(grace: &mut GracePeriod<Offset>, end: Offset, age_ms: u64, now: Instant) -> Offset {
    let age = Duration::from_millis(age_ms);
    if age <= ROUND_INTERVAL {
        end
    } else {
        grace.confirm(end, age, now)
    }
}

/// The plan for a partition, and the settings from which it was made.
struct PlannedCleanup {
    partition: PartitionId,
    policy: RetentionPolicy,
    plan: CleanupPlan,
}

/// What the rounds remember about a partition.
#[derive(Default)]
struct PartitionSchedule {
    retention_grace: GracePeriod<Offset>,
    compaction_grace: GracePeriod<Offset>,
    tombstone_grace: GracePeriod<Offset>,
    /// The last stable offset in the previous round. Compaction stops there, because a follower that lacks a purged
    /// entry needs the whole base.
    previous_end: Offset,
    compacted_at: Option<Instant>,
    required_checked_at: Option<Instant>,
    /// The bounds of the base in the previous round.
    base_bounds: BaseBounds,
}

impl RetentionTask {
    /// Applies retention until `stop` is cancelled.
    #[boxed]
    pub async fn run(self, stop: CancellationToken) {
        tokio::join!(self.run_rounds(&stop), self.run_disk_checks(&stop));
    }

    async fn run_rounds(&self, stop: &CancellationToken) {
        let mut schedules = BTreeMap::new();
        // The first round starts at once, to finish any purge that a crash has interrupted.
        loop {
            let partitions = self.partitions.clone();
            let now = Instant::now();
            let planned = spawn_blocking_io(move || {
                Ok((plan_round(&partitions, &mut schedules, now), schedules))
            });
            let plans;
            (plans, schedules) = planned.await.unwrap_or_default();

            // After one failure, the other partitions do not wait for a majority too.
            let mut is_confirmed = true;
            for PlannedCleanup {
                partition: id,
                policy,
                mut plan,
            } in plans
            {
                if plan.removes_records() && !(is_confirmed && self.is_current(id, &policy).await) {
                    is_confirmed = false;
                    plan = CleanupPlan {
                        removes_unused: plan.removes_unused,
                        ..CleanupPlan::default()
                    };
                }
                if let Some(partition) = self.partitions.replica(id)
                    && !stop.is_cancelled()
                    && !partition.is_pinned()
                {
                    self.clean(&partition, plan).await;
                }
            }

            if stop
                .run_until_cancelled(sleep(ROUND_INTERVAL))
                .await
                .is_none()
            {
                return;
            }
        }
    }

    /// Whether a majority confirms that a partition has this policy.
    async fn is_current(&self, id: PartitionId, policy: &RetentionPolicy) -> bool {
        let partitions = &self.partitions;
        partitions.confirm_settings().await
            && partitions
                .streams()
                .for_partition(id)
                .is_some_and(|stream| stream.policy(&partitions.stream_defaults()) == *policy)
    }

    async fn clean(&self, partition: &Arc<Partition>, plan: CleanupPlan) {
        let id = partition.id;
        let before = partition.start();
        match cleaner::clean(&self.partitions, partition, plan).await {
            Err(error) if !partition.stop.is_cancelled() => {
                self.events.warn(
                    "retention",
                    format!("cannot delete old records of partition {id}: {error}"),
                );
            }
            _ if partition.start() > before => {
                self.events.info(
                    "retention",
                    format!("partition {id} now starts at offset {}", partition.start()),
                );
            }
            _ => {}
        }
    }
}

/// Returns a plan for each partition that needs one. May read from the disk.
fn plan_round(
    partitions: &Partitions,
    schedules: &mut BTreeMap<PartitionId, PartitionSchedule>,
    now: Instant,
) -> Vec<PlannedCleanup> {
    let streams = partitions.streams();
    let mut plans = Vec::new();
    schedules.retain(|id, _| partitions.replica(*id).is_some());
    for partition in partitions.all().iter() {
        let Some(stream) = streams.for_partition(partition.id) else {
            continue;
        };
        if partition.is_pinned() {
            continue;
        }

        let policy = stream.policy(&partitions.stream_defaults());
        if stream.name == STATE_STREAM {
            let is_over_quota = policy
                .retention
                .bytes
                .is_some_and(|bytes_max| partition.base().bytes() > bytes_max);
            partition.topics.set_over_quota(is_over_quota);
        }

        let keeps_tombstones = || has_older_records(partitions, stream, partition.id);
        let schedule = schedules.entry(partition.id).or_default();
        if let Some(plan) = schedule.plan_cleanup(partition, &policy, keeps_tombstones, now) {
            plans.push(PlannedCleanup {
                partition: partition.id,
                policy,
                plan,
            });
        }
    }
    plans
}

/// Whether the partitions that held a partition's topics before it may still have records of them. Compaction cannot
/// remove those, so a key would come back if its tombstone expired.
fn has_older_records(partitions: &Partitions, stream: &Stream, id: PartitionId) -> bool {
    let Some(range) = stream.range_of(id) else {
        return false;
    };
    range.fences.iter().any(|(older, fence)| {
        partitions.get(PartitionId(*older)).is_some_and(|older| {
            let has_topics = |local: Arc<Partition>| {
                stream
                    .topics
                    .iter()
                    .any(|claim| local.topics.search(claim).flatten().next().is_some())
            };
            fence.is_none_or(|fence| older.start_offset().0 < fence)
                && older.local().is_none_or(has_topics)
        })
    })
}

impl PartitionSchedule {
    fn plan_cleanup(
        &mut self,
        partition: &Partition,
        policy: &RetentionPolicy,
        keeps_tombstones: impl FnOnce() -> bool,
        now: Instant,
    ) -> Option<CleanupPlan> {
        let base = partition.base();
        let bounds = partition.log.bounds();
        // Without its index, neither the age nor the size of an object is known.
        if base.files.iter().any(|file| file.lacks_index()) {
            return None;
        }

        let mut plan = CleanupPlan::default();
        if policy.cleanup.deletes() {
            plan = plan_for_limits(partition, &policy.retention);
            plan.start = plan
                .start
                .max(self.expired_by_clock(partition, policy, now));
            // Deleting a part of an object would bring the rest back to the local disk.
            plan.start = match base.object_boundary(plan.start) {
                start if start < plan.start && start <= partition.start() => Offset(0),
                start => start,
            };
        }

        let deleted_before = partition
            .deleted_before()
            .max(Offset(partition.remote_log().start));
        if deleted_before > bounds.start_offset.min(Offset(base.bounds.start)) {
            plan.start = plan.start.max(partition.start());
        }

        // Replacing files would make a transfer start again, so compaction waits for it.
        if policy.cleanup.compacts() && !partition.group().is_sending_files() {
            plan.compaction_end = self.compaction_end(partition, policy, now);
            let now_ms = partition.now_ms();
            let horizon = base.bounds.tombstone_horizon.unwrap_or_default();
            let has_expired =
                now_ms.saturating_sub(horizon.since_ms) >= policy.tombstone_retention_ms;
            let end = Offset(if has_expired { horizon.end } else { 0 });
            let end = confirm_seen(
                &mut self.tombstone_grace,
                end,
                policy.tombstone_retention_ms,
                now,
            );
            if base
                .files
                .iter()
                .any(|file| file.has_tombstone_before(end.0))
                && !keeps_tombstones()
            {
                plan.tombstones_before = Some(end);
            }
        }

        self.previous_end = partition.end();
        // With an object store, the upload removes the aborted records.
        if partition.transactions().has_many_aborted() && policy.local_bytes.is_none() {
            plan.purge = plan.purge.max(cleaner::last_stable_entry(partition));
        }

        plan.purge = plan.purge.max(partition.group().take_snapshot_request());
        plan.removes_unused =
            self.base_bounds != base.bounds && partition.base_dir().has_unused(&base.files);
        self.base_bounds = base.bounds;

        let is_interrupted =
            partition.topics.subtracted_upto() > bounds.purged.map(|(_, index)| index);
        let checks_required = base
            .files
            .first()
            .is_some_and(|file| file.stored.first < base.bounds.start)
            && self
                .required_checked_at
                .is_none_or(|at| now >= at + REQUIRED_CHECK_INTERVAL)
            && !partition.group().is_sending_files();
        let is_needed = plan != CleanupPlan::default() || is_interrupted || checks_required;
        if !is_needed {
            return None;
        }

        self.required_checked_at = Some(now);
        Some(plan)
    }

    /// Returns the offset before which the records have been too old for the grace period, or 0.
    fn expired_by_clock(
        &mut self,
        partition: &Partition,
        policy: &RetentionPolicy,
        now: Instant,
    ) -> Offset {
        let age_us = match policy.retention.age_us {
            Some(age_us) if partition.start() < partition.end() => age_us,
            _ => {
                self.retention_grace = GracePeriod::default();
                return Offset(0);
            }
        };

        // Only a record's own timestamp counts. `offset_for_time` estimates the age of records that seem to be in the
        // future, which all do under a clock that is far behind.
        let oldest_us = partition.now_us().saturating_sub(age_us);
        let in_object = partition
            .base()
            .object_at_time(partition.start(), oldest_us);
        let overdue_end = in_object
            .or_else(|| offset_at_time(partition, partition.start(), oldest_us).ok())
            .unwrap_or_default()
            .min(partition.end());
        let if_stored = |end: Offset| {
            if end > partition.start() {
                end
            } else {
                Offset(0)
            }
        };

        let age = Duration::from_micros(age_us);
        let confirmed = self
            .retention_grace
            .confirm(if_stored(overdue_end), age, now);
        if_stored(confirmed)
    }

    /// Returns the offset up to which records are to be compacted now, if any are.
    fn compaction_end(
        &mut self,
        partition: &Partition,
        policy: &RetentionPolicy,
        now: Instant,
    ) -> Option<Offset> {
        let base = partition.base();
        let dirty_start = Offset(base.bounds.compacted_end).max(partition.start());
        if self.previous_end <= dirty_start {
            return None;
        }

        let older_than = |ms: u64| {
            let time_us = partition.now_us().saturating_sub(ms.saturating_mul(1000));
            offset_for_time(partition, dirty_start, time_us).unwrap_or_default()
        };
        let end = self
            .previous_end
            .min(older_than(policy.compaction_lag_ms_min));
        let end = confirm_seen(
            &mut self.compaction_grace,
            end,
            policy.compaction_lag_ms_min,
            now,
        );

        // Compaction reads the whole base, so it waits until there is as much new data. Records that are too young
        // count as new data too, so it also waits until some of them are old enough.
        let dirty_in_base: u64 = base.block_sizes(dirty_start).map(|(_, bytes)| bytes).sum();
        let pause = Duration::from_millis(policy.compaction_lag_ms_min / 2);
        let is_worthwhile = partition.log.bounds().bytes + dirty_in_base
            >= policy.segment_bytes.max(base.bytes() - dirty_in_base)
            && self
                .compacted_at
                .is_none_or(|at| now.duration_since(at) >= pause);
        let is_due = end > dirty_start
            && (is_worthwhile
                || partition.is_over_quota()
                || older_than(policy.compaction_lag_ms_max) > dirty_start);
        if !is_due {
            return None;
        }

        self.compacted_at = Some(now);
        Some(end)
    }
}

/// Returns the size of the records from the log start offset on, in bytes.
fn deletable_bytes(partition: &Partition) -> u64 {
    let in_base: u64 = partition
        .base()
        .block_sizes(partition.start())
        .map(|(_, bytes)| bytes)
        .sum();
    in_base + partition.log.bounds().stored_bytes
}

/// Returns the plan that deletes the oldest segments of the log, and the oldest blocks of the base, that exceed a
/// limit.
fn plan_for_limits(partition: &Partition, retention: &Retention) -> CleanupPlan {
    let is_applied = |upto: &RaftIndex| partition.group().applied() >= Some(*upto);
    if let Some(upto) = partition.log.expired(retention).filter(is_applied) {
        let start = cleaner::end_of(partition, upto).unwrap_or_default();
        return CleanupPlan {
            start,
            purge: Some(upto),
            ..CleanupPlan::default()
        };
    }

    let mut excess = deletable_bytes(partition).saturating_sub(retention.bytes.unwrap_or(u64::MAX));
    let mut plan = CleanupPlan::default();
    for (end, bytes) in partition.base().block_sizes(partition.start()) {
        if excess == 0 {
            break;
        }
        plan.start = end;
        excess = excess.saturating_sub(bytes);
    }
    plan
}
