//! Runs one job, so that its output reaches the target exactly once.
//!
//! A run has four steps. Its input is *frozen* as offsets. Its output is computed and *staged* in the log. A *commit*
//! names the staged output, and PRODUCE_ONCE keeps only the first commit of each run. The output of that commit is then
//! *published*: to a topic with PRODUCE_ONCE, where each row has its number as the sequence, or to a file, which is
//! replaced.
//!
//! | the process dies | the next process |
//! |---|---|
//! | before the commit | computes the run again |
//! | after the commit | publishes the same staged rows under the same sequences |
//!
//! Two processes may run a job at the same time. Both then continue from the commit that was stored first.
//!
//! A run may crash its server. So a server records its instance id in the job's status before each run, and
//! removes it afterwards. A server that finds two other ids fails the job.

mod compute;
mod map_reduce;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use aklight_client::Backoff;
use aklight_client::job_journal::{JobJournal, JournalError};
use aklight_common::PartitionOffsets;
use aklight_common::limits::LINE_BYTES_MAX;
use aklight_protocol::jobs::{
    Computation, Job, JobState, JobStatus, OutputTarget, RowFormat, RunCommit, unretried,
};
use anyhow::{Context, Result, anyhow, ensure};
use compute::{PriorCommits, compute};
use datafusion::datasource::listing::ListingTableUrl;
use futures::FutureExt;
use object_store::ObjectStoreExt;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::decode::InvalidRecords;
use crate::engine::{self, Engine, RunContext, catalog};
use crate::log::OffsetWindow;
use crate::progress::RunProgress;
use crate::{failure, output};

/// The backoff before a run is retried after a temporary failure.
const RETRY_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(5),
};

/// A job that runs only once fails after this many temporary failures in a row. The backoff adds up to about two
/// minutes. A continuous job keeps trying.
const FAILURES_MAX: u32 = 38;

/// How often a run's progress is checked. If it has changed, the job's status is written to the log.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum size in bytes of a row that is published to a topic. It is just under half of a protocol line, because
/// escaping may double the row's size.
const ROW_BYTES_MAX: usize = LINE_BYTES_MAX / 2 - 1_024;

/// The maximum length of the error in a status, in characters.
const ERROR_CHARS_MAX: usize = 4_000;

/// A job fails when this many servers have died during one run. [`JobStatus::SERVERS_DIED`] names the number.
const CRASHES_MAX: usize = 2;

/// How long a run that is retried after a crash waits for other such runs. The limit keeps a long run from delaying
/// continuous jobs for long.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The identity and shared state of the current jobs server.
#[derive(Clone)]
pub struct ServerInstance {
    /// Identifies the process.
    pub instance: String,
    /// Held by a run during which a server has died. Such runs are retried one at a time, so that the run which crashes
    /// the server does not make the others fail.
    pub isolation: Arc<tokio::sync::Mutex<()>>,
}

/// Runs one job in this process, and keeps the job's status.
pub struct JobRunner {
    /// Has the permissions of the job's owner. It reads the input, and writes to the target.
    engine: Engine,
    /// Has the permissions of this process. It keeps the records about the job.
    journal: JobJournal,
    job: Job,
    server: Option<ServerInstance>,
    status: Mutex<JobStatus>,
    has_ended: AtomicBool,
}

impl JobRunner {
    /// Creates the runner of a job that has reached `status`. `server` is `None` if a command runs the job itself.
    pub fn new(mut engine: Engine, status: JobStatus, server: Option<ServerInstance>) -> Self {
        let job = status.job.clone();
        let journal = engine.journal.clone();
        if let Some(owner) = &job.owner {
            engine.journal.pool = journal.pool.restricted_to(owner);
        }

        Self {
            engine,
            journal,
            job,
            server,
            status: status.into(),
            has_ended: false.into(),
        }
    }

    pub fn status(&self) -> JobStatus {
        self.status.lock().clone()
    }

    /// Whether the job has ended, and its final status is stored in the log.
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    /// Runs the job until it ends, and stores its final status. An error means that the status could not be stored.
    pub async fn run(&self) -> Result<()> {
        let mut failures = 0;
        while self.status().state == JobState::Running {
            let runs = self.status().runs;
            // A panic is turned into an error. Otherwise the client would wait for the job forever.
            let result = std::panic::AssertUnwindSafe(self.run_from_last_commit())
                .catch_unwind()
                .await;
            let result = result
                .unwrap_or_else(|_| Err(anyhow!("the engine has panicked: see the server's log")));
            let error = result.err().map(|error| failure::error_text(&error));
            failures = if self.status().runs > runs {
                1
            } else {
                failures + 1
            };

            let should_retry = error.as_deref().is_some_and(failure::is_temporary)
                && (failures < FAILURES_MAX || self.job.every_ms.is_some());
            self.update_status(|status| {
                status.state = match &error {
                    None => JobState::Done,
                    Some(_) if should_retry => JobState::Running,
                    Some(_) => JobState::Failed,
                };
                status.retries += u64::from(should_retry);
                status.is_retrying &= should_retry;
                if let Some(server) = &self.server {
                    status
                        .attempted_by
                        .retain(|instance| *instance != server.instance);
                }
                status.error = error
                    .as_ref()
                    .map(|text| text.chars().take(ERROR_CHARS_MAX).collect());
            });
            if should_retry {
                tracing::warn!(job = self.job.id, error, "retrying a run");
                sleep(RETRY_BACKOFF.delay(failures - 1)).await;
            }
        }

        let JobStatus { state, error, .. } = self.status();
        if self.job.name.is_some() {
            tracing::info!(
                job = self.job.id,
                state = state.as_str(),
                error,
                "a job has ended"
            );
        }

        let reported = loop {
            match self.write_status().await {
                Err(error) if failure::is_temporary(&failure::error_text(&error)) => {
                    sleep(RETRY_BACKOFF.max).await
                }
                reported => break reported,
            }
        };
        self.has_ended.store(true, Ordering::Relaxed);
        reported
    }

    fn update_status(&self, change: impl FnOnce(&mut JobStatus)) {
        change(&mut self.status.lock());
    }

    async fn write_status(&self) -> Result<()> {
        Ok(self.journal.write_status(self.status()).await?)
    }

    /// Executes a step that may crash the server, unless too many servers have crashed during it.
    async fn run_guarded<T>(&self, step: impl Future<Output = Result<T>>) -> Result<T> {
        let Some(server) = &self.server else {
            return step.await;
        };
        let crashes = self.status().attempted_by.len();
        ensure!(
            crashes < CRASHES_MAX,
            "{}, so it is not repeated. The run may need too much memory: see the server's log",
            JobStatus::SERVERS_DIED
        );

        let _isolated = match crashes {
            0 => None,
            _ => timeout(ISOLATION_TIMEOUT, server.isolation.lock())
                .await
                .ok(),
        };
        self.update_status(|status| status.attempted_by.push(server.instance.clone()));
        self.write_status().await?;
        let result = step.await?;
        self.update_status(|status| status.attempted_by.clear());
        Ok(result)
    }

    /// Continues the job from its last commit. If the job runs only once, returns when its output is published. For a
    /// continuous job, returns only after an error.
    async fn run_from_last_commit(&self) -> Result<()> {
        let journal = &self.journal;
        let status = self.status();
        // Only a named job looks up its last commit, because all queries share one commit topic. A query learns of an
        // earlier commit when it proposes a new one.
        let mut last = if self.job.name.is_some() {
            journal.last_commit(&self.job).await?
        } else {
            None
        };
        if self.job.name.is_some() || status.error.is_some() {
            self.write_status().await?;
        }

        match &last {
            Some(commit) if commit.run > status.runs => {
                self.run_guarded(self.publish(commit)).await?;
                self.write_status().await?;
            }
            None if status.runs > 0 && self.job.name.is_some() => {
                return Err(JournalError::Deleted(self.job.commit_topic()).into());
            }
            _ => {}
        }

        if status.is_retrying && matches!(self.job.work, Computation::Programs { .. }) {
            last = self.retry_dead_letters(last).await?;
        }

        // If a client has just started or retried the job, the first run starts at once, because the client is waiting
        // for the result.
        let mut is_requested = status.is_retrying
            || last.as_ref().is_none_or(|commit| {
                self.job
                    .ends
                    .iter()
                    .any(|(id, end)| commit.next.get(id) < end)
            });
        loop {
            match (&last, self.job.every_ms) {
                (Some(_), None) => return Ok(()),
                (Some(last), Some(every_ms)) if !is_requested => {
                    let elapsed_ms = journal.pool.time_ms().await?.saturating_sub(last.ts);
                    sleep(Duration::from_millis(every_ms.saturating_sub(elapsed_ms))).await;
                }
                _ => is_requested = false,
            }

            let prior = PriorCommits {
                previous: last.as_ref(),
                repeated: None,
            };
            last = Some(self.run_guarded(self.run_once(prior)).await?);
            self.update_status(|status| status.is_retrying = false);
            if self.job.every_ms.is_some() {
                self.write_status().await?;
            }
        }
    }

    /// Repeats the runs in which a program failed for some records (dead letters). Returns the last commit of the job.
    async fn retry_dead_letters(&self, mut last: Option<RunCommit>) -> Result<Option<RunCommit>> {
        let journal = &self.journal;
        for repeated in unretried(journal.commits(&self.job).await?) {
            if let Some(starts) = self.input_starts().await?
                && is_input_deleted(&repeated, &starts)
            {
                // The run is not repeated, because a part of its input is gone.
                ensure!(
                    self.job.every_ms.is_some(),
                    "retention has deleted records that the job has read: run it again"
                );
                continue;
            }

            let prior = PriorCommits {
                previous: last.as_ref(),
                repeated: Some(&repeated),
            };
            last = Some(self.run_guarded(self.run_once(prior)).await?);
        }
        Ok(last)
    }

    /// Returns the log start offset of each partition that the job's programs read, or `None` if they read no topics.
    async fn input_starts(&self) -> Result<Option<PartitionOffsets>> {
        let Computation::Programs { from, .. } = &self.job.work else {
            return Ok(None);
        };
        let OutputTarget::Topic(topics) = OutputTarget::from_location(from) else {
            return Ok(None);
        };
        let pattern = catalog::pattern_of(&topics).context("from")?;
        let partitions = self.engine.journal.pool.partitions_for(&pattern).await?;
        let starts = partitions
            .into_iter()
            .map(|partition| (partition.id, partition.start))
            .collect();
        Ok(Some(starts))
    }

    /// Computes, commits and publishes one run. Returns the run's commit. If another process committed the same run
    /// first, that process's commit is returned.
    async fn run_once(&self, prior: PriorCommits<'_>) -> Result<RunCommit> {
        let journal = &self.journal;
        let progress = Arc::<RunProgress>::default();
        self.check_target()?;

        let ts = journal.pool.time_ms().await?;
        let window = self.freeze_window(prior).await?;
        // The commit names only the partitions of the input, so that other streams cannot prevent a repeat.
        let from: PartitionOffsets = match self.input_starts().await? {
            Some(starts) if window.from.is_empty() => starts,
            Some(starts) => starts
                .iter()
                .map(|(id, _)| (id, window.from.get(id)))
                .collect(),
            None => window.from.clone(),
        };
        let invalid = self
            .job
            .every_ms
            .map(|_| Arc::new(InvalidRecords::new(window.from.clone())));
        let input = RunContext {
            dir: &self.job.dir,
            window,
            now_ms: ts,
            progress: progress.clone(),
            invalid,
        };

        let output = tokio::select! {
            output = compute(&self.engine, &self.job, &input, prior) => output?,
            error = self.report_progress(&progress) => return Err(error),
        };
        let mut stages = progress.stages();
        for stage in &mut stages {
            stage.done = stage.tasks;
        }
        self.update_status(|status| {
            status.stages = stages;
            status.retries += output.retries;
        });
        self.check_row_sizes(&output.bytes)?;

        let to = input.window.to;
        let previous = prior.previous.cloned().unwrap_or_default();
        let resolved = prior
            .repeated
            .map_or(0, |repeated| repeated.dead.len() as u64);
        let commit = RunCommit {
            run: previous.run + 1,
            ts,
            next: if prior.repeated.is_some() {
                previous.next
            } else {
                to.clone()
            },
            from,
            to,
            repeats: prior.repeated.map(|repeated| repeated.run),
            output: journal.stage(&self.job, &output.bytes).await?,
            retained: journal.stage(&self.job, &output.carried_state).await?,
            rows: output.rows,
            rows_before: previous.rows_before + previous.rows,
            dead_total: previous.dead_total.saturating_sub(resolved) + output.dead,
            dead: output.dead_letters,
        };
        let winner = journal.commit(&self.job, &commit).await?;
        self.publish(&winner).await?;
        Ok(winner)
    }

    /// Checks that the job may write to its target.
    fn check_target(&self) -> Result<()> {
        match &self.job.into {
            OutputTarget::File(location) => {
                self.engine.files.locate(&self.job.dir, location)?;
            }
            OutputTarget::Topic(topic) => {
                ensure!(
                    !topic.starts_with("jobs/"),
                    "the topics below jobs/ are reserved"
                );
            }
            OutputTarget::Client => {}
        }
        Ok(())
    }

    /// Checks that each row of a run's output fits into a record, if the job's target is a topic.
    fn check_row_sizes(&self, bytes: &[u8]) -> Result<()> {
        if matches!(self.job.into, OutputTarget::Topic(_)) {
            let rows = self.split_records(bytes);
            let longest = rows.iter().map(|row| row.len()).max().unwrap_or(0);
            ensure!(
                longest <= ROW_BYTES_MAX,
                "a row has {longest} bytes, but the limit for a record is {ROW_BYTES_MAX}"
            );
        }
        Ok(())
    }

    /// Fixes the offsets that a run reads.
    async fn freeze_window(&self, prior: PriorCommits<'_>) -> Result<OffsetWindow> {
        if let Some(repeated) = prior.repeated {
            return Ok(OffsetWindow {
                from: repeated.from.clone(),
                to: repeated.to.clone(),
            });
        }

        let journal = &self.journal;
        let mut window = match prior.previous {
            Some(previous) => OffsetWindow {
                from: previous.next.clone(),
                to: journal.end_offsets_after(&previous.next).await?,
            },
            None => OffsetWindow {
                from: PartitionOffsets::default(),
                to: self.job.ends.clone(),
            },
        };

        // A retry skips the records that retention has deleted. The user has already been notified of the loss.
        if self.status().is_retrying && !window.from.is_empty() {
            for partition in journal.pool.partitions().await? {
                window.from.raise(partition.id, partition.start);
            }
        }
        Ok(window)
    }

    /// Writes the status whenever the progress has changed. Returns only after an error.
    async fn report_progress(&self, progress: &RunProgress) -> anyhow::Error {
        let mut reported = Vec::new();
        loop {
            sleep(REPORT_INTERVAL).await;
            let stages = progress.stages();
            if stages != reported {
                self.update_status(|status| status.stages.clone_from(&stages));
                reported = stages;
                if let Err(error) = self.write_status().await {
                    return error;
                }
            }
        }
    }

    fn split_records<'a>(&self, bytes: &'a [u8]) -> Vec<&'a [u8]> {
        let is_csv =
            matches!(self.job.work, Computation::Sql { .. }) && self.job.format == RowFormat::Csv;
        let syntax = if is_csv {
            output::RowSyntax::Csv
        } else {
            output::RowSyntax::Lines
        };
        output::split_records(bytes, syntax)
    }

    /// Copies the output of a commit to the job's target. It is idempotent.
    async fn publish(&self, commit: &RunCommit) -> Result<()> {
        let journal = &self.journal;
        match &self.job.into {
            OutputTarget::Client => {
                self.update_status(|status| status.output.clone_from(&commit.output))
            }
            OutputTarget::Topic(topic) => {
                let bytes = journal.read_staged(&self.job, &commit.output).await?;
                // All rows get the same key, which keeps them in order. Rows for a queue get no key, because messages
                // with the same key go to only one worker at a time.
                let key = if topic.starts_with("$queue/") {
                    None
                } else {
                    self.job.name.as_deref()
                };
                let producer = format!("{}.rows", self.job.producer_id());
                let first = commit.rows_before + 1;
                let key = key.unwrap_or_default().as_bytes();
                let records = self.split_records(&bytes);
                self.engine
                    .journal
                    .pool
                    .produce_once(&producer, first, topic.as_str(), key, &records)
                    .await?;
            }
            OutputTarget::File(location) => {
                let url =
                    ListingTableUrl::parse(self.engine.files.locate(&self.job.dir, location)?)?;
                ensure!(
                    !url.is_collection(),
                    "into must name a file, and {location} is a directory"
                );

                let runtime = engine::runtime(
                    journal.pool.clone(),
                    self.engine.files.clone(),
                    Arc::default(),
                )
                .build()?;
                let store = runtime.object_store(&url)?;
                let bytes = journal.read_staged(&self.job, &commit.output).await?;
                store.put(url.prefix(), bytes.into()).await?;
            }
        }

        self.update_status(|status| {
            status.runs = commit.run;
            status.rows = commit.rows_before + commit.rows;
            status.result_ts = Some(commit.ts);
            status.dead = commit.dead_total;
            status.error = None;
        });
        Ok(())
    }
}

/// Whether records that a run has read are deleted, by retention or with their stream. `starts` holds the log start
/// offsets of the input's partitions.
fn is_input_deleted(run: &RunCommit, starts: &PartitionOffsets) -> bool {
    run.from
        .iter()
        .any(|(id, from)| from < run.to.get(id) && (!starts.contains(id) || from < starts.get(id)))
}
