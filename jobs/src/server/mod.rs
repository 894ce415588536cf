//! The jobs server. It keeps no state of its own: everything is in the log.
//!
//! Any number of servers may run. [`lease`] decides which one is active, and that one carries out [`orders`]. The lease
//! and the scheduler have a runtime of their own, so that a heavy query cannot delay a renewal or a heartbeat.

mod lease;
pub mod orders;

use std::sync::Arc;
use std::time::Duration;

use aklight_common::client::Pool;
use aklight_common::jobs::{Job, Journal};
use anyhow::{Context, Result};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::args::{ServerArgs, ending};
use crate::engine::Engine;
use crate::failure;
use crate::runner::ServerProcess;
use crate::workers::Scheduler;
use lease::Keeper;

/// The maximum number of queries and one-time jobs that run at a time. Each may hold its whole output in memory.
const RUNS_MAX: usize = 8;

/// The current activity of a server: its workers, and its running jobs and queries.
#[derive(Clone)]
pub struct Activity {
    scheduler: Option<Arc<Scheduler>>,
    turns: Arc<Semaphore>,
    /// Two reference counts that serve as counters. Each running query holds a clone of the first `Arc`, and each
    /// running job holds a clone of the second.
    running: Arc<[Arc<()>; 2]>,
}

impl Activity {
    /// Counts a job as running until the returned value is dropped.
    fn begin(&self, job: &Job) -> Arc<()> {
        self.running[usize::from(job.name.is_some())].clone()
    }

    fn queries(&self) -> u64 {
        Arc::strong_count(&self.running[0]) as u64 - 1
    }

    fn is_busy(&self) -> bool {
        self.running.iter().any(|count| Arc::strong_count(count) > 1)
    }

    /// Waits up to `workers_wait` for a worker to connect. Then waits for one of the `RUNS_MAX` permits to run a job.
    async fn turn(&self, workers_wait: Duration) -> Option<OwnedSemaphorePermit> {
        if let Some(scheduler) = self.scheduler.as_ref().filter(|_| !workers_wait.is_zero()) {
            let joined = async {
                while scheduler.slots().await.is_none() {
                    sleep(Duration::from_millis(50)).await;
                }
            };
            let _ = timeout(workers_wait, joined).await;
        }
        self.turns.clone().acquire_owned().await.ok()
    }
}

/// Serves until the process is told to end. Jobs are computed on the runtime `compute`.
pub async fn run(args: &ServerArgs, compute: &Handle) -> Result<()> {
    let mut engine =
        Engine::new(Pool::new(args.shared.config()), args.files(), args.shared.programs());
    if let Some(address) = args.listen {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("cannot listen on {address}"))?;
        let scheduler = Scheduler::start(listener, args.advertised(address), args.balance).await?;
        if !address.ip().is_loopback() {
            tracing::warn!(%address, "this port asks for no login: only workers may be able to reach it");
        }
        engine.scheduler = Some(Arc::new(scheduler));
    }
    let (turns, running) = (Arc::new(Semaphore::new(RUNS_MAX)), Arc::default());
    let keeper = Keeper {
        journal: Journal { pool: Pool::new(args.shared.config()) },
        name: args.shared.name(),
        instance: format!("{:016x}", rand::random::<u64>()),
        activity: Activity { scheduler: engine.scheduler.clone(), turns, running },
    };
    tracing::info!(name = keeper.name, "the jobs server has started, and waits for its turn");
    let terms = async {
        let (mut is_new, mut said) = (true, String::new());
        loop {
            match term(&keeper, &engine, compute, &mut is_new).await {
                Ok(other) => tracing::info!(server = other, "another jobs server has taken over"),
                Err(error) => {
                    let error = failure::text(&error);
                    if error != said {
                        tracing::warn!(error, "cannot serve jobs: trying again");
                    }
                    // After a permanent error, such as a missing permission, the lease is released so that another
                    // server can take over.
                    let is_lasting = !failure::is_temporary(&error);
                    if is_lasting {
                        let _ = keeper.release().await;
                    }
                    said = error;
                    sleep(Duration::from_millis(if is_lasting { 10_000 } else { 500 })).await;
                }
            }
        }
    };
    tokio::select! {
        ended = ending() => ended?,
        () = terms => {}
    }
    // A failure is ignored: if no broker answers, the lease simply expires.
    let _ = timeout(Duration::from_secs(2), keeper.release()).await;
    Ok(())
}

/// Waits for the lease, and serves until the lease is lost. Returns the name of the server that has taken over.
async fn term(
    keeper: &Keeper,
    engine: &Engine,
    compute: &Handle,
    is_new: &mut bool,
) -> Result<String> {
    let (lease, previous) = keeper.acquire(*is_new).await?;
    *is_new = false;
    tracing::info!("this jobs server is now the active one");
    let (engine, activity, mut task) = (engine.clone(), keeper.activity.clone(), JoinSet::new());
    let server = ServerProcess { instance: keeper.instance.clone(), isolation: Arc::default() };
    task.spawn_on(
        async move { orders::serve(&engine, &activity, server, lease, previous).await },
        compute,
    );
    tokio::select! {
        other = keeper.hold() => other,
        Some(ended) = task.join_next() => match ended?? {},
    }
}
