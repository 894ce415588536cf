//! The records about jobs: orders, commits, the status of a job, and the lease of the server.

use serde::{Deserialize, Serialize};

use super::job::Job;
use crate::client::Login;

/// A client's request to the server to run, stop or retry a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// When the order was given, in Unix milliseconds by the broker's clock.
    pub ts: u64,
    /// What to do.
    pub action: Action,
    /// The job.
    pub job: Job,
}

/// The kinds of orders.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Runs the job from its last commit on. Another job of the same name is stopped.
    Run,
    /// Stops the job.
    Stop,
    /// Repeats the runs that have dead letters, and continues the job if it has failed or was stopped.
    Retry,
}

/// The message that `aklight` writes to the standard input of `aklight-jobs beside`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Handover {
    /// The addresses of the brokers.
    pub brokers: Vec<String>,
    /// The user's login.
    pub login: Login,
    /// The job.
    pub job: Job,
    /// The offset and the kind of the order to carry out; `None` for a query whose result goes to standard output.
    pub order: Option<(u64, Action)>,
}

/// The accepted result of one run of a job. If a run is computed several times, PRODUCE_ONCE keeps the first commit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The number of the run, from 1.
    pub run: u64,
    /// When the offsets of the run's input were fixed, in Unix milliseconds by the broker's clock.
    pub ts: u64,
    /// The offset in each partition at which the run's new records begin. It may be empty in the first run.
    pub from: Vec<u64>,
    /// The offset in each partition at which the run's new records end.
    pub to: Vec<u64>,
    /// The offset in each partition at which the new records of the next run begin.
    pub next: Vec<u64>,
    /// The run that this one repeats because of its dead letters.
    pub repeats: Option<u64>,
    /// The partition and offset of each chunk of the output.
    pub output: Vec<(u32, u64)>,
    /// The chunks that a later run needs: the table `last`, or all lines of a run that has dead letters.
    pub kept: Vec<(u32, u64)>,
    /// The number of rows in the output.
    pub rows: u64,
    /// The number of rows in the output of all earlier runs.
    pub rows_before: u64,
    /// The records for which a program has failed in this run.
    pub dead: Vec<DeadLetter>,
    /// The number of dead letters of all runs that were not repeated.
    pub dead_total: u64,
}

/// Returns the commits that have dead letters and were not repeated.
#[must_use]
pub fn unsettled(mut commits: Vec<Commit>) -> Vec<Commit> {
    let repeated: Vec<_> = commits.iter().filter_map(|commit| commit.repeats).collect();
    commits.retain(|commit| !commit.dead.is_empty() && !repeated.contains(&commit.run));
    commits
}

/// An input for which a program has failed in every attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The command.
    pub command: String,
    /// The beginning of the line that `map` failed for, or of the key that `reduce` failed for.
    pub record: String,
    /// The exit code; `None` if a signal or the timeout ended the process.
    pub exit_code: Option<i32>,
    /// The last line that the process wrote to standard error, or why it ended.
    pub error: String,
}

/// The state of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// The job is being computed, or waits for its next run.
    Running,
    /// The output is published.
    Done,
    /// The job has ended with an error.
    Failed,
    /// A client has stopped the job.
    Stopped,
}

impl JobState {
    /// Every state.
    pub const ALL: [Self; 4] = [Self::Running, Self::Done, Self::Failed, Self::Stopped];

    /// Returns the state as it is written in a status.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
        }
    }
}

/// The status of a job, as the server reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// When the status was written, in Unix milliseconds by the broker's clock.
    pub ts: u64,
    /// The job. A server that takes over continues it from here.
    pub job: Job,
    /// The offset of the last order that was carried out for the job.
    pub order: u64,
    /// Whether the last order is a retry that is not finished.
    pub is_retrying: bool,
    /// The state.
    pub state: JobState,
    /// The number of runs whose output is published.
    pub runs: u64,
    /// The number of rows that all runs have published.
    pub rows: u64,
    /// When the input offsets of the last published run were fixed, in Unix milliseconds.
    pub answer_ts: Option<u64>,
    /// The positions of the output chunks of the last published run, if the job's target is the client.
    pub output: Vec<(u32, u64)>,
    /// The number of dead letters.
    pub dead: u64,
    /// How often a run or a program was started again after a failure.
    pub retries: u64,
    /// The stages of the present run, or of the last one.
    pub stages: Vec<Stage>,
    /// Why the job has failed, or why its run is being repeated.
    pub error: Option<String>,
}

impl Status {
    /// Returns the status of a job that has not run yet.
    #[must_use]
    pub const fn new(job: Job, order: u64) -> Self {
        Self {
            ts: 0,
            job,
            order,
            is_retrying: false,
            state: JobState::Running,
            runs: 0,
            rows: 0,
            answer_ts: None,
            output: Vec::new(),
            dead: 0,
            retries: 0,
            stages: Vec::new(),
            error: None,
        }
    }

    /// Returns the numbers of finished tasks and of all tasks, over all stages.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        self.stages.iter().fold((0, 0), |(done, all), stage| (done + stage.done, all + stage.tasks))
    }
}

/// A step of a run, whose tasks can run side by side.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    /// The number of tasks.
    pub tasks: u64,
    /// The number of finished tasks.
    pub done: u64,
}

/// The record with which a server says that it is the active one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// When the record was written, in Unix milliseconds by the broker's clock.
    pub ts: u64,
    /// How long the lease lasts without a new record, in milliseconds. It is 0 if the server has ended.
    pub valid_ms: u64,
    /// The name of the server.
    pub server: String,
    /// Identifies the server's process.
    pub instance: String,
    /// Where workers connect, as `host:port`; `None` if the server takes no workers.
    pub scheduler: Option<String>,
    /// The number of running queries.
    pub queries: u64,
    /// The workers.
    pub workers: Vec<Worker>,
}

impl Lease {
    /// How long a server still counts as present after its lease has expired. Another server may be about to take over.
    pub const GRACE_MS: u64 = 5_000;

    /// Whether a server is present at the time `now_ms`.
    #[must_use]
    pub const fn is_live(&self, now_ms: u64) -> bool {
        let until_ms = self.ts.saturating_add(self.valid_ms).saturating_add(Self::GRACE_MS);
        self.valid_ms > 0 && now_ms < until_ms
    }
}

/// The state of a worker, as the server sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// The name of the worker.
    pub name: String,
    /// The number of tasks that it can run at a time.
    pub slots: u32,
    /// The number of slots in use.
    pub busy: u32,
    /// The number of tasks that have succeeded.
    pub done: u64,
    /// The number of tasks that have failed.
    pub failed: u64,
    /// The score from 0 to 100. The free worker with the highest score gets the next task.
    pub score: u8,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_run_passes_its_remaining_dead_letters_on() {
        let text = String::new;
        let letter = DeadLetter { command: text(), record: text(), exit_code: None, error: text() };
        let commit = |run, dead, repeats| Commit {
            run,
            dead: vec![letter.clone(); dead],
            repeats,
            ..Commit::default()
        };
        let all = [(1, 2, None), (2, 0, None), (3, 1, None), (4, 1, Some(1)), (5, 0, Some(3))];
        let left = unsettled(all.map(|(run, dead, repeats)| commit(run, dead, repeats)).into());
        assert_eq!(left, [commit(4, 1, Some(1))]);
    }
}
