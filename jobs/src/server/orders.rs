//! Carries out clients' orders to run, stop or retry jobs, while this server is the active one.
//!
//! The status of a job holds the offset of the last order that was carried out for it. So a server that takes over
//! reads the statuses, applies the later orders to them, and runs the jobs that are still in the state `Running`.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::jobs::{Action, Job, JobState, Lease, ORDERS, Order, Position, Status};
use anyhow::Result;
use datafusion::common::runtime::SpawnedTask;

use super::Activity;
use crate::engine::Engine;
use crate::runner::{Runner, ServerProcess};

/// After a takeover, the new server waits this long for a worker to reconnect. Then it runs jobs without workers.
const WORKERS_WAIT: Duration = Duration::from_secs(3);

/// Returns the status that a job has after an order, or `None` if the order has no effect.
pub fn apply(known: Option<Status>, offset: u64, action: Action, job: Job) -> Option<Status> {
    if known.as_ref().is_some_and(|known| known.order >= offset) {
        return None;
    }
    let known =
        known.filter(|known| known.job.id == job.id).map(|it| Status { order: offset, ..it });
    let running =
        |known| Status { state: JobState::Running, error: None, attempted_by: Vec::new(), ..known };
    match (action, known) {
        (Action::Run, None) => Some(Status::new(job, offset)),
        (Action::Run, Some(known)) => Some(Status { job, ..running(known) }),
        (Action::Retry, Some(known)) => Some(Status { is_retrying: true, ..running(known) }),
        (Action::Stop, Some(known)) if known.state == JobState::Running => {
            Some(Status { state: JobState::Stopped, ..known })
        }
        _ => None,
    }
}

/// Returns the key under which a job is tracked: its name. A query has no name, so its id is used.
fn key(job: &Job) -> String {
    job.name.clone().unwrap_or_else(|| format!("/{}", job.id))
}

/// Carries out orders until a request to the brokers fails. `lease` is the partition and offset of the lease record
/// with which this server took over, and `previous` is the lease before it.
pub async fn serve(
    engine: &Engine,
    activity: &Activity,
    server: ServerProcess,
    lease: Position,
    previous: Option<Lease>,
) -> Result<Infallible> {
    let journal = &engine.journal;
    let start = journal.recent(lease.0).await?;
    let statuses = journal.queries().await?.into_iter().chain(journal.jobs().await?);
    let mut known: HashMap<_, _> = statuses.map(|it| (key(&it.job), (it, false))).collect();
    let mut orders = journal.feed(ORDERS, start);
    for (offset, Order { action, job, .. }) in orders.until(lease.1).await? {
        let (key, old) = (key(&job), known.get(&key(&job)).map(|(it, _)| it.clone()));
        known.extend(apply(old, offset, action, job).map(|status| (key, (status, true))));
    }
    let had_workers = previous.as_ref().is_some_and(|lease| !lease.workers.is_empty());
    // Neither this process nor one that has released its lease has died.
    let released = previous.filter(|lease| lease.valid_ms == 0).map(|lease| lease.instance);
    for (status, _) in known.values_mut() {
        status.attempted_by.retain(|it| *it != server.instance && Some(it) != released.as_ref());
    }
    let mut running = Running { engine, activity, server, jobs: HashMap::new() };
    let wait = if had_workers { WORKERS_WAIT } else { Duration::ZERO };
    for (status, is_changed) in known.into_values() {
        if is_changed || status.state == JobState::Running {
            running.start(status, wait);
        }
    }
    loop {
        let orders = orders.next().await?;
        running.jobs.retain(|_, (runner, _)| !runner.has_ended());
        for (offset, Order { action, job, .. }) in orders {
            let old = running.status_of(&job).await?;
            if let Some(status) = apply(old, offset, action, job) {
                running.start(status, Duration::ZERO);
            }
        }
    }
}

/// The jobs that this server runs. Removing an entry from `jobs` aborts that job's task.
struct Running<'a> {
    engine: &'a Engine,
    activity: &'a Activity,
    server: ServerProcess,
    jobs: HashMap<String, (Arc<Runner>, SpawnedTask<()>)>,
}

impl Running<'_> {
    async fn status_of(&self, job: &Job) -> Result<Option<Status>> {
        match self.jobs.get(&key(job)) {
            Some((runner, _)) => Ok(Some(runner.status())),
            None if job.name.is_none() => Ok(None),
            None => {
                Ok(self.engine.journal.newest(&job.status_topic()).await?.pop().map(|(_, it)| it))
            }
        }
    }

    fn start(&mut self, status: Status, workers_wait: Duration) {
        let (key, busy) = (key(&status.job), self.activity.begin(&status.job));
        let runner = Arc::new(Runner::new(self.engine.clone(), status, Some(self.server.clone())));
        self.jobs.remove(&key);
        let (own, activity) = (runner.clone(), self.activity.clone());
        let task = SpawnedTask::spawn(async move {
            let (_busy, status) = (busy, own.status());
            // Only a job that runs once waits for its turn. The results of a continuous job must stay fresh.
            let is_once = status.job.every_ms.is_none() && status.state == JobState::Running;
            let _turn = if is_once { activity.turn(workers_wait).await } else { None };
            if let Err(error) = own.run().await {
                tracing::error!(job = status.job.id, %error, "cannot write the status of a job");
            }
        });
        self.jobs.insert(key, (runner, task));
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::jobs::{Format, Target, Work};

    use super::*;

    fn job(id: &str) -> Job {
        let work = Work::Sql { sql: String::new(), from: None, last: None, verify: false };
        let (id, name, ends, dir) = (id.into(), Some("top".into()), Vec::new(), "/".into());
        Job { id, name, work, into: Target::Client, format: Format::Csv, every_ms: None, ends, dir }
    }

    #[test]
    fn an_order_counts_once_and_only_for_its_job() {
        let done = Status { state: JobState::Done, runs: 1, ..Status::new(job("a"), 10) };
        let after = |offset, action, id| apply(Some(done.clone()), offset, action, job(id));
        assert_eq!(after(10, Action::Run, "a"), None);
        assert_eq!(after(9, Action::Run, "b"), None);
        assert_eq!(after(11, Action::Stop, "a"), None);
        assert_eq!(after(11, Action::Retry, "b"), None);
        assert_eq!(after(11, Action::Run, "b"), Some(Status::new(job("b"), 11)));
        let retried = after(11, Action::Retry, "a").expect("it counts");
        assert_eq!(
            (retried.state, retried.is_retrying, retried.runs),
            (JobState::Running, true, 1)
        );
        let stopped = apply(Some(retried), 12, Action::Stop, job("a")).expect("it counts");
        assert_eq!((stopped.state, stopped.order), (JobState::Stopped, 12));
    }
}
