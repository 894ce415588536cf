//! The records about jobs: commands, commits, the status of a job, and the lease of the server.

use aklight_common::PartitionOffsets;
use serde::{Deserialize, Serialize};

use super::job::Job;

/// A client's request to the server to run, stop or retry a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCommand {
    /// When the command was submitted, in Unix milliseconds by the broker's clock.
    pub ts: u64,
    /// What to do.
    pub action: JobAction,
    /// The job.
    pub job: Job,
}

/// The kinds of commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobAction {
    /// Runs the job, continuing after its last commit if it has one. Any other job of the same name is stopped.
    Run,
    /// Stops the job.
    Stop,
    /// Repeats the runs in which a program failed for some inputs (dead letters). Also continues the job if it has
    /// failed or was stopped.
    Retry,
}

/// The position of a record about a job. It is stored as the array `[partition, offset]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u32, u64)", into = "(u32, u64)")]
pub struct Position {
    /// The id of the partition.
    pub partition: u32,
    /// The offset in that partition.
    pub offset: u64,
}

impl From<(u32, u64)> for Position {
    fn from((partition, offset): (u32, u64)) -> Self {
        Self { partition, offset }
    }
}

impl From<Position> for (u32, u64) {
    fn from(position: Position) -> Self {
        (position.partition, position.offset)
    }
}

/// The accepted result of one run of a job. If a run is computed several times, PRODUCE_ONCE keeps the first commit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunCommit {
    /// The number of the run, from 1.
    pub run: u64,
    /// When the run chose the range of offsets that it reads, in Unix milliseconds by the broker's clock.
    pub ts: u64,
    /// For each partition, the first offset of the run's new input. It may be empty in the first run.
    pub from: PartitionOffsets,
    /// For each partition, the offset at which the run's input ends.
    pub to: PartitionOffsets,
    /// For each partition, the first offset of the next run's new input. It equals `to` unless this run is a repeat.
    pub next: PartitionOffsets,
    /// If this run repeats an earlier run that had dead letters, the number of that earlier run.
    pub repeats: Option<u64>,
    /// The partition and offset of each chunk of the output.
    pub output: Vec<Position>,
    /// The positions of data that a later run needs. For SQL, this is the result, which the next run reads as the table
    /// `last`. For programs with dead letters, it is the published lines, which a repeat must not publish again.
    pub retained: Vec<Position>,
    /// The number of rows in the output.
    pub rows: u64,
    /// The number of rows in the output of all earlier runs.
    pub rows_before: u64,
    /// The records for which a program has failed in this run.
    pub dead: Vec<JobDeadLetter>,
    /// The total number of dead letters in this run and earlier ones. A run that has been repeated no longer counts.
    pub dead_total: u64,
}

/// Returns the commits of the runs that still need a retry: they have dead letters, and no later run has repeated them.
#[must_use]
pub fn unretried(mut commits: Vec<RunCommit>) -> Vec<RunCommit> {
    let repeated: Vec<_> = commits.iter().filter_map(|commit| commit.repeats).collect();
    commits.retain(|commit| !commit.dead.is_empty() && !repeated.contains(&commit.run));
    commits
}

/// An input for which a program has failed in every attempt, or a record that does not fit the table of a continuous
/// job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDeadLetter {
    /// The command that failed, or `sql`.
    pub command: String,
    /// The beginning of the input that caused the failure. The input is a line for `map`, and a key for `reduce`.
    pub record: String,
    /// The exit code; `None` if a signal or the timeout ended the process.
    pub exit_code: Option<i32>,
    /// The last line that the process wrote to standard error, or why it ended.
    pub error: String,
    /// Where the record is, for SQL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<RecordLocation>,
}

/// Where a record is in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordLocation {
    /// The record's topic.
    pub topic: String,
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: u64,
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
pub struct JobStatus {
    /// When the status was written, in Unix milliseconds by the broker's clock.
    pub ts: u64,
    /// The definition of the job. It is included so that a server that takes over can continue the job.
    pub job: Job,
    /// Identifies the last command (run, stop or retry) that was executed for the job, by the offset of its record.
    pub command_offset: u64,
    /// Whether the last command is a retry that is not finished.
    pub is_retrying: bool,
    /// The state.
    pub state: JobState,
    /// The number of runs whose output is published.
    pub runs: u64,
    /// The number of rows that all runs have published.
    pub rows: u64,
    /// When the last published run chose its input, in Unix milliseconds. It shows how recent the output is.
    pub result_ts: Option<u64>,
    /// The positions of the output chunks of the last published run, if the job's target is the client.
    pub output: Vec<Position>,
    /// The number of inputs for which a program has failed in every attempt (dead letters).
    pub dead: u64,
    /// How often a run or a program was started again after a failure.
    pub retries: u64,
    /// The stages of the current run, or of the last one.
    pub stages: Vec<StageProgress>,
    /// Why the job has failed, or why its run is being repeated.
    pub error: Option<String>,
    /// The position of the staged error of a job that has an owner. An error may quote data, so `error` is then stored
    /// without details.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub staged_error: Vec<Position>,
    /// The server processes ([`JobsServerLease::instance`]) that have begun the current run and have not ended it. A
    /// server that takes over learns from this list how many servers have died during the run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempted_by: Vec<String>,
}

impl JobStatus {
    /// The beginning of the error of a job or query during which two servers have died.
    pub const SERVERS_DIED: &str = "a jobs server has died twice during this run";

    /// Returns the status of a job that has not run yet.
    #[must_use]
    pub const fn new(job: Job, command_offset: u64) -> Self {
        Self {
            ts: 0,
            job,
            command_offset,
            is_retrying: false,
            state: JobState::Running,
            runs: 0,
            rows: 0,
            result_ts: None,
            output: Vec::new(),
            dead: 0,
            retries: 0,
            stages: Vec::new(),
            error: None,
            staged_error: Vec::new(),
            attempted_by: Vec::new(),
        }
    }

    /// Checks that a retry has something to do.
    ///
    /// # Errors
    ///
    /// Returns the reason, as the rest of a sentence that begins with the job's name.
    pub const fn check_retry(&self) -> Result<(), &'static str> {
        if matches!(self.state, JobState::Failed | JobState::Stopped) {
            return Ok(());
        }
        if self.dead == 0 {
            return Err("has no dead letters");
        }
        if !matches!(self.job.work, super::Computation::Programs { .. }) {
            return Err(
                "runs SQL, whose dead letters cannot be processed again: produce corrected records instead",
            );
        }
        Ok(())
    }

    /// Returns the numbers of finished tasks and of all tasks, over all stages.
    #[must_use]
    pub fn progress(&self) -> StageProgress {
        // The sums saturate, because the numbers come from a record and may be arbitrarily large.
        let mut done = 0;
        let mut tasks = 0;
        for stage in &self.stages {
            done = stage.done.saturating_add(done);
            tasks = stage.tasks.saturating_add(tasks);
        }
        StageProgress { tasks, done }
    }
}

/// A step of a run, whose tasks can run in parallel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageProgress {
    /// The number of tasks.
    pub tasks: u64,
    /// The number of finished tasks.
    pub done: u64,
}

/// The record with which a server declares that it is the active one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobsServerLease {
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
    pub workers: Vec<WorkerStatus>,
}

impl JobsServerLease {
    /// How long a server still counts as present after its lease has expired. Another server may be about to take over.
    pub const GRACE_MS: u64 = 5_000;

    /// Whether the server that wrote this lease still counts as running at the time `now_ms`.
    #[must_use]
    pub const fn is_live(&self, now_ms: u64) -> bool {
        let until_ms = self
            .ts
            .saturating_add(self.valid_ms)
            .saturating_add(Self::GRACE_MS);
        self.valid_ms > 0 && now_ms < until_ms
    }
}

/// The state of a worker, as the server sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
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
    /// The server's rating of this worker, from 0 to 100. The free worker with the highest score gets the next task.
    pub score: u8,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_runs_with_unretried_dead_letters_are_returned() {
        let text = String::new;
        let dead_letter = JobDeadLetter {
            command: text(),
            record: text(),
            exit_code: None,
            error: text(),
            location: None,
        };
        let commit = |run, dead, repeats| RunCommit {
            run,
            dead: vec![dead_letter.clone(); dead],
            repeats,
            ..RunCommit::default()
        };
        let runs = [
            (1, 2, None),
            (2, 0, None),
            (3, 1, None),
            (4, 1, Some(1)),
            (5, 0, Some(3)),
        ];

        let remaining = unretried(
            runs.map(|(run, dead, repeats)| commit(run, dead, repeats))
                .into(),
        );
        assert_eq!(remaining, [commit(4, 1, Some(1))]);
    }
}
