//! Ballista's scheduler inside the jobs server. Plans are handed to it in memory, so only their tasks are encoded.
//!
//! Ballista's own recovery is not used. When Ballista 55.0 retries stages after it has lost a worker, it sometimes
//! returns rows twice. So a plan is aborted at the first sign of a failure, and the whole run is retried.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aklight_protocol::jobs::{StageProgress, WorkerStatus};
use anyhow::{Result, anyhow, ensure};
use ballista_core::JobId;
use ballista_core::client::BallistaClient;
use ballista_core::config::TaskSchedulingPolicy;
use ballista_core::extension::BallistaConfigGrpcEndpoint;
use ballista_core::serde::protobuf::scheduler_grpc_server::SchedulerGrpcServer;
use ballista_core::serde::protobuf::{PartitionLocation, job_status, task_status};
use ballista_core::utils::GrpcServerConfig;
use ballista_scheduler::cluster::{BallistaCluster, JobState};
use ballista_scheduler::config::{SchedulerConfig, TaskDistributionPolicy};
use ballista_scheduler::scheduler_process::create_scheduler;
use ballista_scheduler::scheduler_server::SchedulerServer;
use ballista_scheduler::scheduler_server::event::SubmitPlan;
use ballista_scheduler::state::execution_graph::ExecutionGraphBox;
use ballista_scheduler::state::execution_stage::{ExecutionStage, TaskInfo};
use datafusion::error::DataFusionError;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::prelude::{SessionConfig, SessionContext};
use datafusion_proto::protobuf::{LogicalPlanNode, PhysicalPlanNode};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;

use super::balance::{BalancePolicy, Balancer, running_tasks};
use super::{HEARTBEAT_TIMEOUT_S, MESSAGE_BYTES_MAX, WorkerIdentity};
use crate::failure::{self, TEMPORARY};
use crate::programs::{ProgramCodec, ProgramDir};
use crate::progress::RunProgress;

/// The time between two checks of a running plan.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A waiting plan is aborted if no worker has had a task for this long. The limit is needed because Ballista only logs
/// some errors and then stalls.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long Ballista may take to split a plan into stages. That includes listing the files of its tables.
const PLANNING_TIMEOUT: Duration = Duration::from_secs(300);

/// How often a cancellation is repeated. Ballista ignores it while it is still planning.
const CANCEL_INTERVAL: Duration = Duration::from_secs(1);

/// Ballista keeps the rows and the state of a finished plan for this many seconds. That is enough, because the server
/// reads them at once.
const RETENTION_S: u64 = 120;

/// How often Ballista tries to fetch a part of the result, and the time in between. A failure retries the whole run.
const FETCH_RETRIES: u8 = 1;
const FETCH_RETRY_DELAY_MS: u64 = 100;

/// The size with which Ballista keeps the default flow control window of HTTP/2.
const DEFAULT_WINDOW_SIZE: u32 = 0;

/// If an error from Ballista contains one of these phrases, a worker or the network has failed, and the plan is not at
/// fault. The text must be searched, because Ballista reports errors only as text.
const WORKER_FAILURE_MARKERS: [&str; 5] = [
    "FetchFailed",
    "FetchPartitionError",
    "transport error",
    "executors",
    "IO error",
];

/// Runs plans on the workers that are connected to this server.
pub struct Scheduler {
    /// Where workers connect, and with which certificate.
    pub identity: WorkerIdentity,
    server: SchedulerServer<LogicalPlanNode, PhysicalPlanNode>,
    jobs: Arc<dyn JobState>,
    balancer: Arc<Balancer>,
}

impl Scheduler {
    /// Starts the scheduler. Workers reach the listener's port at `host`. `instance` identifies this process.
    pub async fn start(
        listener: TcpListener,
        host: String,
        instance: String,
        balance: BalancePolicy,
        files: Option<PathBuf>,
    ) -> Result<Self> {
        let port = listener.local_addr()?.port();
        let mut identity = WorkerIdentity::generate(instance, format!("{host}:{port}"))?;
        identity.files = files;
        let mut config = SchedulerConfig {
            external_host: host,
            bind_port: port,
            override_create_grpc_client_endpoint: Some(identity.client_override()),
            // The scheduler pushes tasks to workers. If workers pulled them, a busy worker would report only every five
            // seconds and would be considered lost.
            scheduling_policy: TaskSchedulingPolicy::PushStaged,
            executor_timeout_seconds: HEARTBEAT_TIMEOUT_S,
            expire_dead_executor_interval_seconds: 1,
            // The plan ends when the first task fails, so that the text of that task's error is kept.
            task_max_failures: 1,
            finished_job_data_clean_up_interval_seconds: RETENTION_S,
            finished_job_state_clean_up_interval_seconds: RETENTION_S,
            override_physical_codec: Some(ProgramCodec::new_shared(
                ProgramDir(None),
                identity.task_token,
            )),
            ..SchedulerConfig::default()
        };

        let cluster = BallistaCluster::new_from_config(&config).await?;
        let balancer = Arc::new(Balancer::new(balance, cluster.cluster_state()));
        config.task_distribution = TaskDistributionPolicy::Custom(balancer.clone());
        let jobs = cluster.job_state();
        let server = create_scheduler(cluster, Arc::new(config)).await?;

        let service = SchedulerGrpcServer::new(server.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX as usize);
        let router = identity
            .server(&GrpcServerConfig::default())?
            .add_service(service);
        tokio::spawn(
            router.serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true))),
        );
        Ok(Self {
            identity,
            server,
            jobs,
            balancer,
        })
    }

    /// Returns the settings of a session whose plans run on workers with this many slots.
    pub fn settings(config: SessionConfig, slots: usize) -> SessionConfig {
        // There are twice as many tasks as slots, so that a slow worker gets fewer tasks and a new worker finds work.
        config
            .with_target_partitions(2 * slots)
            // The adaptive planner is off, because with it Ballista 55.0 can lose track of a stage after a failure.
            .set_bool("ballista.planner.adaptive.enabled", false)
            // Ballista would otherwise try for many seconds to fetch the rows of a dead worker.
            .set_str("ballista.client.io_retries_times", "1")
            .set_str("ballista.client.io_retry_wait_time_ms", "100")
    }

    pub async fn workers(&self) -> Vec<WorkerStatus> {
        self.balancer
            .workers()
            .await
            .into_iter()
            .map(|(worker, _)| worker.status)
            .collect()
    }

    /// Returns the number of slots of all workers, if there are any.
    pub async fn slots(&self) -> Option<usize> {
        let workers = self.workers().await;
        let slots: usize = workers.iter().map(|worker| worker.slots as usize).sum();
        (slots > 0).then_some(slots)
    }

    /// Runs a plan to its end, and returns its rows. The plan is cancelled if the future is dropped.
    pub async fn run(
        self: &Arc<Self>,
        context: &SessionContext,
        plan: SubmitPlan,
        progress: &RunProgress,
    ) -> Result<SendableRecordBatchStream> {
        let schema = match &plan {
            SubmitPlan::Logical(plan) => context.state().optimize(plan)?.schema().inner().clone(),
            SubmitPlan::Physical(plan) => plan.schema(),
        };
        let id = self
            .server
            .submit_plan("aklight", Arc::new(context.clone()), &plan, None)
            .await?;
        let mut running = RunningPlan {
            scheduler: self.clone(),
            id,
            has_ended: false,
        };

        let mut workers = HashSet::new();
        let mut idle = Duration::ZERO;
        let locations = loop {
            let status = self
                .server
                .state
                .task_manager
                .get_job_status(&running.id)
                .await?;
            let attempt = self.poll_progress(&running.id, progress).await?;
            let connected = self.balancer.ids().await;
            workers.extend(connected.iter().cloned());

            let has_lost_worker = connected.is_empty() || connected.len() < workers.len();
            ensure!(
                !has_lost_worker && attempt != PlanAttempt::Retried,
                "a worker has failed ({TEMPORARY})"
            );

            let jobs = self.server.state.task_manager.get_running_job_cache();
            let is_idle = running_tasks(&jobs).await.is_empty();
            idle = if is_idle {
                idle + POLL_INTERVAL
            } else {
                Duration::ZERO
            };

            let idle_timeout = if attempt == PlanAttempt::Planning {
                PLANNING_TIMEOUT
            } else {
                IDLE_TIMEOUT
            };
            ensure!(
                idle < idle_timeout,
                "the scheduler assigns no task ({TEMPORARY})"
            );

            match status.and_then(|status| status.status) {
                Some(job_status::Status::Successful(job)) if attempt != PlanAttempt::Planning => {
                    break Ok(job.partition_location);
                }
                Some(job_status::Status::Failed(job)) => break Err(classify_error(&job.error)),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };

        running.has_ended = true;
        let tls = Arc::new(BallistaConfigGrpcEndpoint::new(
            self.identity.client_override(),
        ));
        let fetch = move |location| fetch_partition(location, tls.clone());
        let rows = stream::iter(locations?)
            .then(fetch)
            .try_flatten()
            .map_err(|error| {
                DataFusionError::Execution(format!(
                    "a worker did not deliver its rows ({TEMPORARY}): {error}"
                ))
            });
        Ok(Box::pin(RecordBatchStreamAdapter::new(schema, rows)))
    }

    /// Cancels a plan, and waits until it has ended. Ballista ignores a cancellation while it is still planning.
    async fn cancel(&self, id: &JobId) -> Result<()> {
        use job_status::Status::{Failed, Successful};

        for _ in 0..PLANNING_TIMEOUT.as_secs() / CANCEL_INTERVAL.as_secs() {
            self.server.cancel_job(id.clone()).await?;
            tokio::time::sleep(CANCEL_INTERVAL).await;
            let status = self.server.state.task_manager.get_job_status(id).await?;
            if matches!(
                status.and_then(|job| job.status),
                Some(Failed(_) | Successful(_))
            ) {
                break;
            }
        }
        Ok(())
    }

    /// Updates the progress of a plan, and the statistics of its workers.
    async fn poll_progress(&self, id: &JobId, progress: &RunProgress) -> Result<PlanAttempt> {
        let running_jobs = self.server.state.task_manager.get_running_job_cache();
        if let Some(job) = running_jobs.get(id) {
            let graph = job.execution_graph.read().await;
            return Ok(self.record_progress(id, &graph, progress));
        }
        let graph = self.jobs.get_execution_graph(id).await?;
        Ok(match &graph {
            Some(graph) => self.record_progress(id, graph, progress),
            None => PlanAttempt::Planning,
        })
    }

    fn record_progress(
        &self,
        id: &JobId,
        graph: &ExecutionGraphBox,
        progress: &RunProgress,
    ) -> PlanAttempt {
        let mut stages: Vec<_> = graph.stages().iter().collect();
        stages.sort_by_key(|(number, _)| **number);
        for (number, stage) in &stages {
            let tasks = stage.task_infos().unwrap_or_default();
            self.balancer.record_finished_tasks(id, **number, tasks);
        }

        progress.set_stages(stages.iter().map(|(_, stage)| progress_of(stage)).collect());
        // A failed plan counts as `First`. `run` then reports the plan's own error, which is more
        // precise than "a worker has failed".
        let has_failed =
            |(_, stage): &(_, &ExecutionStage)| matches!(stage, ExecutionStage::Failed(_));
        let is_first = matches!(graph.status().status, Some(job_status::Status::Failed(_)))
            || stages.iter().any(has_failed)
            || stages.iter().all(|(_, stage)| is_first_attempt(stage));
        if is_first {
            PlanAttempt::First
        } else {
            PlanAttempt::Retried
        }
    }
}

/// Whether Ballista has begun to retry a plan.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlanAttempt {
    /// The plan has no stages yet.
    Planning,
    /// No task has run more than once.
    First,
    Retried,
}

/// Whether a stage is in its first attempt, and no task of it is being retried.
fn is_first_attempt(stage: &ExecutionStage) -> bool {
    let attempt = match stage {
        ExecutionStage::UnResolved(stage) => stage.stage_attempt_num,
        ExecutionStage::Resolved(stage) => stage.stage_attempt_num,
        ExecutionStage::Running(stage) => stage.stage_attempt_num,
        ExecutionStage::Successful(stage) => stage.stage_attempt_num,
        ExecutionStage::Failed(stage) => stage.stage_attempt_num,
    };
    let is_retried = |task: &TaskInfo| match &task.task_status {
        task_status::Status::Failed(failed) => failed.retryable,
        _ => false,
    };
    attempt == 0
        && !stage
            .task_infos()
            .unwrap_or_default()
            .iter()
            .any(is_retried)
}

fn progress_of(stage: &ExecutionStage) -> StageProgress {
    match stage {
        ExecutionStage::Successful(stage) => StageProgress {
            tasks: stage.partitions as u64,
            done: stage.partitions as u64,
        },
        ExecutionStage::Running(stage) => {
            let done = stage
                .task_infos
                .iter()
                .filter(|task| matches!(task.task_status, task_status::Status::Successful(_)))
                .map(|task| task.global_input_partition_ids.len() as u64)
                .sum();
            StageProgress {
                tasks: stage.partitions as u64,
                done,
            }
        }
        // The number of tasks is known only when the stages before have ended.
        _ => StageProgress { tasks: 1, done: 0 },
    }
}

fn classify_error(error: &str) -> anyhow::Error {
    let text = failure::without_debug_format(error);
    let has_worker_failed = WORKER_FAILURE_MARKERS
        .iter()
        .any(|marker| error.contains(marker));
    if has_worker_failed {
        anyhow!("{text} ({TEMPORARY})")
    } else {
        anyhow!("{text}")
    }
}

/// Fetches one result partition from the worker that has it.
async fn fetch_partition(
    location: PartitionLocation,
    tls: Arc<BallistaConfigGrpcEndpoint>,
) -> datafusion::error::Result<SendableRecordBatchStream> {
    let layout = location.layout();
    let (Some(worker), Some(part)) = (location.executor_meta, location.partition_id) else {
        return datafusion::common::internal_err!("a part of the result has no location");
    };
    let read = async {
        let port = worker.port as u16;
        let bytes_max = MESSAGE_BYTES_MAX as usize;
        let uses_tls = true;
        let mut client = BallistaClient::try_new(
            &worker.host,
            port,
            bytes_max,
            uses_tls,
            Some(tls),
            FETCH_RETRIES,
            FETCH_RETRY_DELAY_MS,
            DEFAULT_WINDOW_SIZE,
            DEFAULT_WINDOW_SIZE,
        )
        .await?;
        let uses_flight = true;
        client
            .fetch_partition(
                &worker.id,
                &part.into(),
                location.file_id,
                layout,
                uses_flight,
            )
            .await
    };
    read.await.map_err(|error| error.into_datafusion())
}

/// A guard for a plan that runs on the workers. Dropping the guard cancels the plan unless the plan has ended.
struct RunningPlan {
    scheduler: Arc<Scheduler>,
    id: JobId,
    has_ended: bool,
}

impl Drop for RunningPlan {
    fn drop(&mut self) {
        let scheduler = self.scheduler.clone();
        let id = self.id.clone();
        let has_ended = self.has_ended;
        tokio::spawn(async move {
            if !has_ended && let Err(error) = scheduler.cancel(&id).await {
                tracing::warn!(%error, "cannot cancel a plan on the workers");
            }
            scheduler.balancer.remove_job(&id);
        });
    }
}
