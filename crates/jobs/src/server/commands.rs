//! Executes clients' commands to run, stop or retry jobs, while this server is active.
//!
//! The status of a job holds the offset of the last command that was applied to it. So a server that takes over reads
//! the statuses, applies the later commands to them, and runs the jobs that are still in the state `Running`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_protocol::jobs::{
    COMMANDS, Job, JobAction, JobCommand, JobState, JobStatus, JobsServerLease, Position,
};
use anyhow::Result;
use datafusion::common::runtime::SpawnedTask;

use super::ServerActivity;
use crate::engine::Engine;
use crate::runner::{JobRunner, ServerInstance};

/// After a takeover, the new server waits this long for a worker to reconnect. Then it runs jobs without workers.
const WORKER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the status that a job has after a command, or `None` if the command has no effect.
pub fn apply(
    stored: Option<JobStatus>,
    offset: u64,
    action: JobAction,
    job: Job,
) -> Option<JobStatus> {
    if let Some(stored) = &stored {
        if stored.command_offset >= offset {
            return None;
        }
        // One account must not replace or stop the job of another.
        if stored.job.owner != job.owner && stored.state == JobState::Running {
            return None;
        }
    }

    let stored = stored
        .filter(|stored| stored.job.id == job.id && stored.job.owner == job.owner)
        .map(|stored| JobStatus {
            command_offset: offset,
            ..stored
        });
    let running = |stored| JobStatus {
        state: JobState::Running,
        error: None,
        attempted_by: Vec::new(),
        ..stored
    };
    match (action, stored) {
        (JobAction::Run, None) => Some(JobStatus::new(job, offset)),
        (JobAction::Run, Some(stored)) => Some(JobStatus {
            job,
            ..running(stored)
        }),
        (JobAction::Retry, Some(stored)) => Some(JobStatus {
            is_retrying: true,
            ..running(stored)
        }),
        (JobAction::Stop, Some(stored)) if stored.state == JobState::Running => Some(JobStatus {
            state: JobState::Stopped,
            ..stored
        }),
        _ => None,
    }
}

/// Returns the key under which a job is tracked: its name. A query has no name, so its id is used.
fn job_key(job: &Job) -> String {
    job.name.clone().unwrap_or_else(|| format!("/{}", job.id))
}

/// The status of a job when this server takes over.
struct RecoveredJob {
    status: JobStatus,
    /// Whether a command has changed the status since it was stored.
    is_changed: bool,
}

/// Executes commands until a request to the brokers fails. `lease` is the partition and offset of the lease record
/// with which this server took over, and `previous` is the lease before it.
pub async fn serve(
    engine: &Engine,
    activity: &ServerActivity,
    server: ServerInstance,
    lease: Position,
    previous: Option<JobsServerLease>,
) -> Result<!> {
    let journal = &engine.journal;
    let start = journal.recent_start(lease.partition).await?;
    let statuses = journal
        .queries()
        .await?
        .into_iter()
        .chain(journal.jobs().await?);
    let mut recovered = HashMap::new();
    for status in statuses {
        let key = job_key(&status.job);
        recovered.insert(
            key,
            RecoveredJob {
                status,
                is_changed: false,
            },
        );
    }

    let mut commands = journal.tail(COMMANDS, start);
    for (offset, JobCommand { action, job, .. }) in commands.read_until(lease.offset).await? {
        let key = job_key(&job);
        let old = recovered.get(&key).map(|old| old.status.clone());
        if let Some(status) = apply(old, offset, action, job) {
            recovered.insert(
                key,
                RecoveredJob {
                    status,
                    is_changed: true,
                },
            );
        }
    }

    let had_workers = previous
        .as_ref()
        .is_some_and(|lease| !lease.workers.is_empty());

    // This process and one that released its lease do not count as crashed.
    let released = previous
        .filter(|lease| lease.valid_ms == 0)
        .map(|lease| lease.instance);
    for RecoveredJob { status, .. } in recovered.values_mut() {
        status
            .attempted_by
            .retain(|instance| *instance != server.instance && Some(instance) != released.as_ref());
    }

    let mut running = RunningJobs {
        engine,
        activity,
        server,
        jobs: HashMap::new(),
    };
    let worker_timeout = if had_workers {
        WORKER_TIMEOUT
    } else {
        Duration::ZERO
    };
    for RecoveredJob { status, is_changed } in recovered.into_values() {
        if is_changed || status.state == JobState::Running {
            running.start(status, worker_timeout);
        }
    }

    loop {
        let commands = commands.next().await?;
        running.jobs.retain(|_, job| !job.runner.has_ended());
        for (offset, JobCommand { action, job, .. }) in commands {
            let old = running.status_of(&job).await?;
            if let Some(status) = apply(old, offset, action, job) {
                running.start(status, Duration::ZERO);
            }
        }
    }
}

/// The jobs that this server runs. Removing an entry from `jobs` aborts that job's task.
struct RunningJobs<'a> {
    engine: &'a Engine,
    activity: &'a ServerActivity,
    server: ServerInstance,
    jobs: HashMap<String, RunningJob>,
}

struct RunningJob {
    runner: Arc<JobRunner>,
    _task: SpawnedTask<()>,
}

impl RunningJobs<'_> {
    async fn status_of(&self, job: &Job) -> Result<Option<JobStatus>> {
        match self.jobs.get(&job_key(job)) {
            Some(running) => Ok(Some(running.runner.status())),
            None if job.name.is_none() => Ok(None),
            None => Ok(self
                .engine
                .journal
                .latest(&job.status_topic())
                .await?
                .pop()
                .map(|(_, status)| status)),
        }
    }

    fn start(&mut self, status: JobStatus, worker_timeout: Duration) {
        let key = job_key(&status.job);
        let busy = self.activity.begin(&status.job);
        let runner = Arc::new(JobRunner::new(
            self.engine.clone(),
            status,
            Some(self.server.clone()),
        ));
        self.jobs.remove(&key);

        let task_runner = runner.clone();
        let activity = self.activity.clone();
        let task = SpawnedTask::spawn(async move {
            let _busy = busy;
            let status = task_runner.status();
            // Only a job that runs once waits for a permit. The results of a continuous job must stay fresh.
            let is_once = status.job.every_ms.is_none() && status.state == JobState::Running;
            let _permit = if is_once {
                activity.acquire_permit(worker_timeout).await
            } else {
                None
            };
            if let Err(error) = task_runner.run().await {
                tracing::error!(job = status.job.id, %error, "cannot write the status of a job");
            }
        });
        self.jobs.insert(
            key,
            RunningJob {
                runner,
                _task: task,
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::PartitionOffsets;
    use aklight_protocol::jobs::{Computation, OutputTarget, RowFormat};

    use super::*;

    fn job(id: &str) -> Job {
        let work = Computation::Sql {
            sql: String::new(),
            from: None,
            last: None,
            verify: false,
        };
        let id = id.into();
        let name = Some("top".into());
        let ends = PartitionOffsets::default();
        let dir = "/".into();
        Job {
            id,
            name,
            work,
            into: OutputTarget::Client,
            format: RowFormat::Csv,
            every_ms: None,
            ends,
            dir,
            owner: None,
        }
    }

    #[test]
    fn a_command_applies_once_and_only_to_its_job() {
        let done = JobStatus {
            state: JobState::Done,
            runs: 1,
            ..JobStatus::new(job("a"), 10)
        };
        let after = |offset, action, id| apply(Some(done.clone()), offset, action, job(id));
        assert_eq!(after(10, JobAction::Run, "a"), None);
        assert_eq!(after(9, JobAction::Run, "b"), None);
        assert_eq!(after(11, JobAction::Stop, "a"), None);
        assert_eq!(after(11, JobAction::Retry, "b"), None);
        assert_eq!(
            after(11, JobAction::Run, "b"),
            Some(JobStatus::new(job("b"), 11))
        );

        let other = Job {
            owner: Some("eve".into()),
            ..job("a")
        };
        for action in [JobAction::Run, JobAction::Stop] {
            assert_eq!(
                apply(
                    Some(JobStatus::new(job("a"), 10)),
                    11,
                    action,
                    other.clone()
                ),
                None
            );
        }

        let retried = after(11, JobAction::Retry, "a").expect("the command applies");
        assert_eq!(
            (retried.state, retried.is_retrying, retried.runs),
            (JobState::Running, true, 1)
        );

        let stopped =
            apply(Some(retried), 12, JobAction::Stop, job("a")).expect("the command applies");
        assert_eq!(
            (stopped.state, stopped.command_offset),
            (JobState::Stopped, 12)
        );
    }
}
