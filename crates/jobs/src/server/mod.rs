//! The jobs server. It keeps no state of its own: everything is in the log.
//!
//! Any number of servers may run. [`lease`] decides which one is active, and that one executes [`commands`]. The lease
//! and the scheduler have a runtime of their own, so that a heavy query cannot delay a renewal or a heartbeat.

pub mod commands;
mod lease;

use std::sync::Arc;
use std::time::Duration;

use aklight_client::ConnectionPool;
use aklight_client::job_journal::JobJournal;
use aklight_common::Pattern;
use aklight_protocol::jobs::{Job, PRIVATE};
use aklight_protocol::wire::ErrorCode;
use anyhow::{Context, Result, bail};
use lease::LeaseManager;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::args::{ServerArgs, shutdown_signal};
use crate::engine::Engine;
use crate::failure;
use crate::runner::ServerInstance;
use crate::workers::Scheduler;

/// The maximum number of queries and one-time jobs that run at a time. Each may hold its whole output in memory.
const RUNS_MAX: usize = 8;

/// How often a run checks whether a worker has connected. It is short, because a user may wait for the run.
const WORKER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The delay between two attempts to reach a broker at startup. Each failure is logged.
const BROKER_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The pause after a permanent error. It gives another server the time to take over.
const PERMANENT_ERROR_DELAY: Duration = Duration::from_secs(10);

/// The pause after a temporary error. It is short, because no job runs meanwhile.
const TEMPORARY_ERROR_DELAY: Duration = Duration::from_millis(500);

/// How long the shutdown waits for a broker to release the lease, which otherwise expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The current activity of a server: its workers, and its running jobs and queries.
#[derive(Clone)]
pub struct ServerActivity {
    scheduler: Option<Arc<Scheduler>>,
    run_permits: Arc<Semaphore>,
    running: Arc<RunningCounts>,
}

/// Two reference counts that serve as counters. Each running query or job holds a clone of one of them.
#[derive(Default)]
struct RunningCounts {
    queries: Arc<()>,
    jobs: Arc<()>,
}

impl ServerActivity {
    /// Counts a job as running until the returned value is dropped.
    fn begin(&self, job: &Job) -> Arc<()> {
        if job.name.is_some() {
            self.running.jobs.clone()
        } else {
            self.running.queries.clone()
        }
    }

    fn running_queries(&self) -> u64 {
        Arc::strong_count(&self.running.queries) as u64 - 1
    }

    fn is_busy(&self) -> bool {
        Arc::strong_count(&self.running.queries) > 1 || Arc::strong_count(&self.running.jobs) > 1
    }

    /// Waits up to `worker_timeout` for a worker to connect. Then waits for one of the `RUNS_MAX` permits to run a job.
    async fn acquire_permit(&self, worker_timeout: Duration) -> Option<OwnedSemaphorePermit> {
        if !worker_timeout.is_zero()
            && let Some(scheduler) = &self.scheduler
        {
            let joined = async {
                while scheduler.slots().await.is_none() {
                    sleep(WORKER_POLL_INTERVAL).await;
                }
            };
            let _ = timeout(worker_timeout, joined).await;
        }
        self.run_permits.clone().acquire_owned().await.ok()
    }
}

/// Waits for a broker, and checks that the server's key may store results. Without that it could not even report an
/// error.
async fn check_permissions(pool: &ConnectionPool) -> Result<()> {
    // No account has this name, so only a permission for all accounts' topics covers it.
    let topic = format!("{PRIVATE}/~server");
    let pattern = Pattern::new(&topic)?;
    loop {
        let written = pool.produce(&topic, b"", b"").await;
        let read = pool.last(&pattern).await;
        match written.and(read) {
            Err(error) if error.code() == Some(ErrorCode::Forbidden) => {
                bail!(
                    "the key of the jobs server needs the permissions 'read $jobs/#' and 'write $jobs/#': {error}"
                );
            }
            Err(error) => tracing::warn!(%error, "cannot serve jobs: trying again"),
            Ok(_) => return Ok(()),
        }
        sleep(BROKER_RETRY_DELAY).await;
    }
}

/// Serves until the process receives a shutdown signal. Jobs are computed on the runtime `compute`.
pub async fn run(args: &ServerArgs, compute: &Handle) -> Result<()> {
    let pool = ConnectionPool::new(args.shared.config());
    let mut engine = Engine::new(pool, args.files(), args.shared.programs());
    let instance = format!("{:016x}", rand::random::<u64>());
    if let Some(address) = args.listen {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("cannot listen on {address}"))?;
        let scheduler = Scheduler::start(
            listener,
            args.advertised(address),
            instance.clone(),
            args.balance,
            args.files.clone(),
        )
        .await?;
        engine.scheduler = Some(Arc::new(scheduler));
    }

    let lease_manager = LeaseManager {
        journal: JobJournal {
            pool: ConnectionPool::new(args.shared.config()),
        },
        name: args.shared.name(),
        instance,
        activity: ServerActivity {
            scheduler: engine.scheduler.clone(),
            run_permits: Arc::new(Semaphore::new(RUNS_MAX)),
            running: Arc::default(),
        },
    };
    tracing::info!(
        name = lease_manager.name,
        "jobs server started; waiting for the lease"
    );

    let terms = async {
        check_permissions(&engine.journal.pool).await?;
        let mut is_new = true;
        let mut last_error = String::new();
        loop {
            match serve_term(&lease_manager, &engine, compute, &mut is_new).await {
                Ok(successor) => {
                    tracing::info!(server = successor, "another jobs server has taken over")
                }
                Err(error) => {
                    let error = failure::error_text(&error);
                    if error != last_error {
                        tracing::warn!(error, "cannot serve jobs: trying again");
                    }

                    // After a permanent error, such as a missing permission, the lease is released so that another
                    // server can take over.
                    let is_permanent = !failure::is_temporary(&error);
                    if is_permanent {
                        let _ = lease_manager.release().await;
                    }

                    last_error = error;
                    let delay = if is_permanent {
                        PERMANENT_ERROR_DELAY
                    } else {
                        TEMPORARY_ERROR_DELAY
                    };
                    sleep(delay).await;
                }
            }
        }
    };

    tokio::select! {
        result = shutdown_signal() => result?,
        result = terms => return result,
    }

    // A failure is ignored: if no broker responds, the lease simply expires.
    let _ = timeout(RELEASE_TIMEOUT, lease_manager.release()).await;
    Ok(())
}

/// Waits for the lease, and serves until the lease is lost. Returns the name of the server that has taken over.
async fn serve_term(
    lease_manager: &LeaseManager,
    engine: &Engine,
    compute: &Handle,
    is_new: &mut bool,
) -> Result<String> {
    let (lease, previous) = lease_manager.acquire(*is_new).await?;
    *is_new = false;
    tracing::info!("lease acquired; this jobs server is now active");

    let engine = engine.clone();
    let activity = lease_manager.activity.clone();
    let mut task = JoinSet::new();
    let server = ServerInstance {
        instance: lease_manager.instance.clone(),
        isolation: Arc::default(),
    };
    task.spawn_on(
        async move { commands::serve(&engine, &activity, server, lease, previous).await },
        compute,
    );

    tokio::select! {
        successor = lease_manager.renew_until_lost() => successor,
        result = lease_manager.publish_identity() => match result? {},
        Some(result) = task.join_next() => match result?? {},
    }
}
