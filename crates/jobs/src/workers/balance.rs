//! Chooses the worker for each task, and keeps the statistics from which a worker's score is computed.
//!
//! A task goes only to a worker with a free slot, so a slow worker gets fewer tasks, whatever the [`BalancePolicy`] is.
//! By default, the score decides among the free workers:
//!
//! | part | weight | from 0 to 1 |
//! |---|---|---|
//! | availability | 30 % | the share of the last minute in which the worker's process was connected |
//! | health | 25 % | 1 if its last heartbeat came in time, 0 when it is about to be lost |
//! | efficiency | 25 % | its speed in recent tasks, compared with the other tasks of their stages |
//! | reliability | 20 % | the share of its recent tasks that have succeeded |
//!
//! The sum is then reduced in proportion to the worker's busy slots, by half if all of them are busy.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use aklight_common::clock::{Clock, SystemClock};
use aklight_protocol::jobs::WorkerStatus;
use async_trait::async_trait;
use ballista_core::JobId;
use ballista_core::serde::protobuf::AvailableVcores;
use ballista_core::serde::protobuf::task_status::Status;
use ballista_core::serde::scheduler::{ExecutorData, ExecutorMetadata};
use ballista_scheduler::cluster::memory::InMemoryClusterState;
use ballista_scheduler::cluster::{BoundTask, ClusterState, DistributionPolicy};
use ballista_scheduler::config::TaskDistributionPolicy;
use ballista_scheduler::state::execution_stage::TaskInfo;
use ballista_scheduler::state::task_manager::JobInfoCache;
use parking_lot::Mutex;

use super::{HEARTBEAT_INTERVAL_S, HEARTBEAT_TIMEOUT_S, name_of};

/// A worker's efficiency and reliability are moving averages over its tasks. The newest task has this weight.
const EWMA_WEIGHT: f64 = 0.1;

/// How the worker for a task is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum BalancePolicy {
    /// The free worker with the highest score
    Score,
    /// The free worker that has waited longest for a task
    RoundRobin,
    /// The free worker with the fewest running tasks
    LeastConnections,
    /// The free worker with the most free slots
    CapacityAware,
    /// The free worker whose heartbeats and recent tasks have failed least
    HealthBased,
}

impl BalancePolicy {
    /// Returns a worker's priority. Among the highest, the worker that has waited longest gets the task.
    fn priority(self, worker: &WorkerCandidate, busy: u32) -> i64 {
        match self {
            Self::Score => worker.status.score.into(),
            Self::RoundRobin => 0,
            Self::LeastConnections => -i64::from(busy),
            Self::CapacityAware => i64::from(worker.status.slots) - i64::from(busy),
            Self::HealthBased => worker.health_percent.into(),
        }
    }
}

/// A connected worker.
pub struct WorkerCandidate {
    pub status: WorkerStatus,
    /// The product of health and reliability.
    health_percent: u8,
    last_assignment: u64,
}

#[derive(Debug, Clone)]
struct WorkerStats {
    joined_s: u64,
    succeeded: u64,
    failed: u64,
    efficiency: f64,
    reliability: f64,
    /// The sequence number of the last task that this worker was given. The worker with the lowest has waited longest.
    last_assignment: u64,
}

impl WorkerStats {
    fn new(joined_s: u64) -> Self {
        Self {
            joined_s,
            succeeded: 0,
            failed: 0,
            efficiency: 1.0,
            reliability: 1.0,
            last_assignment: 0,
        }
    }

    fn score(&self, now_s: u64, heartbeat_s: u64, busy_share: f64) -> f64 {
        let availability = (now_s.saturating_sub(self.joined_s) as f64 / 60.0).min(1.0);
        let health = heartbeat_health(now_s, heartbeat_s);
        let sum =
            0.30 * availability + 0.25 * health + 0.25 * self.efficiency + 0.20 * self.reliability;
        sum * (1.0 - busy_share.min(1.0) / 2.0)
    }
}

fn heartbeat_health(now_s: u64, heartbeat_s: u64) -> f64 {
    let overdue_s = now_s.saturating_sub(heartbeat_s + HEARTBEAT_INTERVAL_S);
    (1.0 - overdue_s as f64 / (HEARTBEAT_TIMEOUT_S - HEARTBEAT_INTERVAL_S) as f64).max(0.0)
}

#[derive(Default)]
struct BalancerState {
    worker_stats: HashMap<String, WorkerStats>,
    /// The worker of each running task.
    running: HashMap<RunningTaskKey, String>,
    assignments: u64,
}

#[derive(PartialEq, Eq, Hash)]
struct RunningTaskKey {
    job: JobId,
    stage: usize,
    task: usize,
}

/// Chooses the worker for each task, on behalf of Ballista's scheduler.
pub struct Balancer {
    balance: BalancePolicy,
    cluster: Arc<dyn ClusterState>,
    state: Mutex<BalancerState>,
}

impl fmt::Debug for Balancer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.balance.fmt(f)
    }
}

impl Balancer {
    pub fn new(balance: BalancePolicy, cluster: Arc<dyn ClusterState>) -> Self {
        Self {
            balance,
            cluster,
            state: Mutex::default(),
        }
    }

    /// Returns the connected workers. Each comes with Ballista's metadata.
    pub async fn workers(&self) -> Vec<(WorkerCandidate, ExecutorMetadata)> {
        let connected = self.cluster.registered_executor_metadata().await;
        let now_s = SystemClock::new().wall_us() / 1_000_000;
        let BalancerState {
            worker_stats,
            running,
            ..
        } = &mut *self.state.lock();
        worker_stats.retain(|id, _| connected.iter().any(|worker| worker.id == *id));

        let describe = |metadata: ExecutorMetadata| {
            let heartbeat_s = self.cluster.get_executor_heartbeat(&metadata.id)?.timestamp;
            let stats = worker_stats
                .entry(metadata.id.clone())
                .or_insert(WorkerStats::new(now_s));
            let busy = running.values().filter(|id| **id == metadata.id).count() as u32;
            let slots = metadata.specification.vcores;
            let busy_share = f64::from(busy) / f64::from(slots.max(1));
            let score = stats.score(now_s, heartbeat_s, busy_share);
            let status = WorkerStatus {
                name: name_of(&metadata.id).to_owned(),
                slots,
                busy,
                done: stats.succeeded,
                failed: stats.failed,
                score: (100.0 * score).round() as u8,
            };

            let health_percent =
                (100.0 * heartbeat_health(now_s, heartbeat_s) * stats.reliability).round() as u8;
            let worker = WorkerCandidate {
                status,
                health_percent,
                last_assignment: stats.last_assignment,
            };
            Some((worker, metadata))
        };
        let mut workers: Vec<_> = connected.into_iter().filter_map(describe).collect();
        workers.sort_by(|(a, _), (b, _)| a.status.name.cmp(&b.status.name));
        workers
    }

    /// Returns the ids of the connected workers.
    pub async fn ids(&self) -> Vec<String> {
        self.cluster
            .registered_executor_metadata()
            .await
            .into_iter()
            .map(|metadata| metadata.id)
            .collect()
    }

    /// Updates the workers' statistics for each of `tasks` that has ended. All `tasks` belong to the given stage.
    pub fn record_finished_tasks(&self, job: &JobId, stage: usize, tasks: &[TaskInfo]) {
        let duration = |task: &TaskInfo| {
            task.end_exec_time
                .saturating_sub(task.start_exec_time)
                .max(1) as f64
        };
        let successful = || {
            tasks
                .iter()
                .filter(|task| matches!(task.task_status, Status::Successful(_)))
        };
        let mean = successful().map(duration).sum::<f64>() / successful().count().max(1) as f64;
        let BalancerState {
            worker_stats,
            running,
            ..
        } = &mut *self.state.lock();

        for task in tasks
            .iter()
            .filter(|task| !matches!(task.task_status, Status::Running(_)))
        {
            let key = RunningTaskKey {
                job: job.clone(),
                stage,
                task: task.task_id,
            };
            let Some(id) = running.remove(&key) else {
                continue;
            };
            let Some(stats) = worker_stats.get_mut(&id) else {
                continue;
            };

            let has_succeeded = matches!(task.task_status, Status::Successful(_));
            let success = if has_succeeded { 1.0 } else { 0.0 };
            stats.reliability += EWMA_WEIGHT * (success - stats.reliability);
            if has_succeeded {
                stats.succeeded += 1;
                stats.efficiency +=
                    EWMA_WEIGHT * ((mean / duration(task)).min(1.0) - stats.efficiency);
            } else {
                stats.failed += 1;
            }
        }
    }

    /// Removes the tasks of a job that has ended.
    pub fn remove_job(&self, job: &JobId) {
        self.state.lock().running.retain(|key, _| key.job != *job);
    }
}

/// Returns one worker id for each task that is running in `jobs`. A worker with several tasks is listed repeatedly.
pub async fn running_tasks(jobs: &HashMap<JobId, JobInfoCache>) -> Vec<String> {
    let mut workers = Vec::new();
    for job in jobs.values() {
        let tasks = job.execution_graph.read().await.running_tasks();
        workers.extend(tasks.into_iter().map(|task| task.executor_id));
    }
    workers
}

/// Gives a worker the next pending task, if any. Only Ballista's built-in scheduling policies can find out which parts
/// of a stage must form one task. So a built-in policy is run on a temporary cluster of one worker with one slot.
async fn bind_one(
    worker: ExecutorMetadata,
    jobs: Arc<HashMap<JobId, JobInfoCache>>,
) -> ballista_core::error::Result<Option<BoundTask>> {
    let slot = ExecutorData {
        executor_id: worker.id.clone(),
        total_vcores: 1,
        available_vcores: 1,
    };
    let cluster = InMemoryClusterState::default();
    cluster.register_executor(worker, slot).await?;
    Ok(cluster
        .bind_schedulable_tasks(TaskDistributionPolicy::Bias, jobs, None)
        .await?
        .pop())
}

#[async_trait]
impl DistributionPolicy for Balancer {
    async fn bind_tasks(
        &self,
        mut slots: Vec<&mut AvailableVcores>,
        jobs: Arc<HashMap<JobId, JobInfoCache>>,
    ) -> datafusion::error::Result<Vec<BoundTask>> {
        // Ballista's count of free slots is not used. When Ballista rolls a stage back, it does not free that stage's
        // slots.
        for slot in &mut slots {
            slot.vcores = 1;
        }

        let mut bound = Vec::new();
        let mut busy = running_tasks(&jobs).await;
        loop {
            let free = self
                .workers()
                .await
                .into_iter()
                .filter_map(|(worker, metadata)| {
                    let busy = busy.iter().filter(|id| **id == metadata.id).count() as u32;
                    let is_free = slots.iter().any(|slot| slot.executor_id == metadata.id)
                        && busy < worker.status.slots;
                    let priority = std::cmp::Reverse(self.balance.priority(&worker, busy));
                    is_free.then_some(((priority, worker.last_assignment), metadata))
                });
            let Some((_, worker)) = free.min_by_key(|(rank, ..)| *rank) else {
                break;
            };

            let task = bind_one(worker, jobs.clone())
                .await
                .map_err(|error| error.into_datafusion())?;
            let Some((id, task)) = task else { break };
            busy.push(id.clone());

            let BalancerState {
                worker_stats,
                running,
                assignments,
            } = &mut *self.state.lock();
            *assignments += 1;
            if let Some(stats) = worker_stats.get_mut(&id) {
                stats.last_assignment = *assignments;
            }
            running.insert(
                RunningTaskKey {
                    job: task.key.job_id.clone(),
                    stage: task.key.stage_id,
                    task: task.key.task_id,
                },
                id.clone(),
            );
            bound.push((id, task));
        }
        Ok(bound)
    }

    fn name(&self) -> &str {
        "aklight"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_policy_prefers_another_worker() {
        // The name, the slots, the busy slots, the score and the health.
        let workers = [
            ("idle", 2, 0, 70, 90),
            ("large", 16, 4, 60, 80),
            ("fast", 4, 1, 90, 70),
            ("healthy", 4, 2, 50, 100),
        ];
        let choose = |policy: BalancePolicy| {
            let priority = |&(name, slots, busy, score, health_percent): &(&str, _, _, _, _)| {
                let status = WorkerStatus {
                    name: name.to_owned(),
                    slots,
                    busy,
                    done: 0,
                    failed: 0,
                    score,
                };
                policy.priority(
                    &WorkerCandidate {
                        status,
                        health_percent,
                        last_assignment: 0,
                    },
                    busy,
                )
            };
            workers
                .into_iter()
                .max_by_key(priority)
                .map(|worker| worker.0)
        };
        assert_eq!(choose(BalancePolicy::LeastConnections), Some("idle"));
        assert_eq!(choose(BalancePolicy::CapacityAware), Some("large"));
        assert_eq!(choose(BalancePolicy::Score), Some("fast"));
        assert_eq!(choose(BalancePolicy::HealthBased), Some("healthy"));
    }

    #[test]
    fn each_part_of_the_score_has_its_weight() {
        let best = WorkerStats::new(0);
        let percent = |stats: &WorkerStats, heartbeat_s, busy| {
            (100.0 * stats.score(100, heartbeat_s, busy)).round()
        };
        assert_eq!(percent(&best, 99, 0.0), 100.0);
        assert_eq!(
            percent(
                &WorkerStats {
                    joined_s: 100,
                    ..best
                },
                99,
                0.0
            ),
            70.0
        );
        assert_eq!(percent(&best, 97, 0.0), 75.0);
        assert_eq!(
            percent(
                &WorkerStats {
                    efficiency: 0.0,
                    ..best
                },
                99,
                0.0
            ),
            75.0
        );
        assert_eq!(
            percent(
                &WorkerStats {
                    reliability: 0.0,
                    ..best
                },
                99,
                0.0
            ),
            80.0
        );
        assert_eq!(percent(&best, 99, 1.0), 50.0);
    }
}
