//! Submits a command for a job (such as run or stop), and follows the job's status until the job has a result.
//!
//! A jobs server executes the command. If no server is running, a child process ([`LocalJobProcess`]) does so instead.
//! Both may safely work at the same time, because only one commit of a run takes effect.
//!
//! The child process has the user's files, programs and login. So it runs only a job that the user has defined, and
//! never a definition from the log, which another account may have written.

use std::process::Stdio;

use aklight_cli_support::jobs_executable::{JobsExecutableArgs, LocalJobProcess};
use aklight_cli_support::output::printable;
use aklight_client::job_journal::{JobJournal, LocalJobInput};
use aklight_client::{ClientConfig, ConnectionPool};
use aklight_protocol::jobs::{Job, JobAction, JobState, JobStatus};
use anyhow::{bail, ensure};
use indicatif::{ProgressBar, ProgressStyle};

/// A client for jobs. It connects to the brokers, and starts `aklight-jobs` itself if no jobs server is running.
pub struct JobsClient<'a> {
    /// Reads and writes the records about jobs, such as commands and statuses.
    pub journal: JobJournal,
    /// Whether the job's definition was read from the log. Only a jobs server may then run it.
    pub needs_server: bool,
    /// The account of the user's login.
    pub account: Option<String>,
    config: ClientConfig,
    program: &'a JobsExecutableArgs,
}

impl<'a> JobsClient<'a> {
    /// Creates the client. Connections are opened when they are first needed.
    pub fn new(config: ClientConfig, program: &'a JobsExecutableArgs) -> Self {
        let journal = JobJournal {
            pool: ConnectionPool::new(config.clone()),
        };
        Self {
            journal,
            needs_server: false,
            account: config.login.account(),
            config,
            program,
        }
    }

    /// Starts a child process that runs a job. `command` is the log offset and action of the command to execute. It is
    /// `None` for a query, whose result the process writes to `output`.
    pub fn spawn_local(
        &self,
        job: &Job,
        command: Option<(u64, JobAction)>,
        output: Stdio,
    ) -> anyhow::Result<LocalJobProcess> {
        let input = LocalJobInput {
            brokers: self.config.brokers.clone(),
            login: self.config.login.clone(),
            job: job.clone(),
            command,
        };
        LocalJobProcess::start(self.program, &input, output)
    }

    /// Submits the command, and returns the job's final status. If a server runs a continuous job, the function returns
    /// after the job's next result. Returns `None` after Ctrl-C, which stops the job.
    pub async fn execute(&self, action: JobAction, job: &Job) -> anyhow::Result<Option<JobStatus>> {
        if self.journal.active_lease().await?.is_none() {
            ensure!(
                !self.needs_server,
                "no jobs server is running, and the job's definition in the log may come from another account. To run the \
                 job with your own programs and files, name its file: aklight job retry FILE.toml"
            );
            self.program.find()?;
        }

        let bar = ProgressBar::new(0).with_style(ProgressStyle::with_template(
            "{spinner} {bar:30} {pos}/{len} tasks  {elapsed}  {wide_msg}",
        )?);
        let result = tokio::select! {
            status = self.follow(action, job, &bar) => status.map(Some),
            _ = tokio::signal::ctrl_c() => Ok(None),
        };
        bar.finish_and_clear();
        if matches!(result, Ok(None)) {
            self.stop(job).await?;
        }
        result
    }

    /// Stops a job. If no server is running, this function writes the job's new status itself.
    pub async fn stop(&self, job: &Job) -> anyhow::Result<()> {
        let position = self.journal.submit_command(JobAction::Stop, job).await?;
        let command_offset = position.offset;
        if self.journal.active_lease().await?.is_none() {
            let statuses = self.journal.jobs().await?;
            let current = statuses
                .into_iter()
                .find(|status| status.job.id == job.id)
                .unwrap_or_else(|| JobStatus::new(job.clone(), command_offset));
            let current = self.journal.with_error(current).await;
            let stopped = JobStatus {
                command_offset,
                state: JobState::Stopped,
                ..current
            };
            self.journal.write_status(stopped).await?;
        }
        Ok(())
    }

    async fn follow(
        &self,
        action: JobAction,
        job: &Job,
        bar: &ProgressBar,
    ) -> anyhow::Result<JobStatus> {
        let submitted_ms = self.journal.pool.time_ms().await?;
        let position = self.journal.submit_command(action, job).await?;
        let command_offset = position.offset;
        let mut feed = self.journal.tail(&job.status_topic(), position);
        let mut runner: Option<LocalJobProcess> = None;
        loop {
            if let Some(LocalJobProcess(child)) = &mut runner
                && let Ok(Some(exit_status)) = child.try_wait()
                && !exit_status.success()
            {
                bail!("aklight-jobs exited before the end of the job: {exit_status}");
            }

            if runner.is_none() && self.journal.active_lease().await?.is_none() {
                runner = self.fall_back_to_local(job, command_offset, action, bar)?;
            }
            for (_, status) in feed.next::<JobStatus>().await? {
                if status.command_offset < command_offset
                    || (status.job.id != job.id && job.name.is_none())
                {
                    continue;
                }
                if status.job.id != job.id {
                    bail!("another job of the same name has replaced this one");
                }

                let status = self.journal.with_error(status).await;
                let has_result = !status.is_retrying && status.result_ts >= Some(submitted_ms);
                let continues_on_server = job.every_ms.is_some() && runner.is_none() && has_result;
                if status.state != JobState::Running || continues_on_server {
                    return Ok(status);
                }
                show_progress(bar, &status);
            }
            bar.tick();
        }
    }

    /// Starts a child process that runs the job, because no jobs server is running. Returns `None` if the job needs a
    /// server or `aklight-jobs` is not found; the job then waits.
    fn fall_back_to_local(
        &self,
        job: &Job,
        command_offset: u64,
        action: JobAction,
        bar: &ProgressBar,
    ) -> anyhow::Result<Option<LocalJobProcess>> {
        if self.needs_server || self.program.find().is_err() {
            bar.set_message("waiting for a jobs server");
            return Ok(None);
        }

        if job.every_ms.is_some() {
            bar.suspend(|| {
                anstream::eprintln!(
                    "No jobs server is running, so this command runs the job until Ctrl-C."
                );
            });
        }
        let runner = self.spawn_local(job, Some((command_offset, action)), Stdio::null())?;
        Ok(Some(runner))
    }
}

fn show_progress(bar: &ProgressBar, status: &JobStatus) {
    let progress = status.progress();
    bar.set_length(progress.tasks);
    bar.set_position(progress.done);
    bar.set_message(match &status.error {
        Some(error) => format!("retrying: {}", printable(error.as_bytes())),
        None if status.job.every_ms.is_some() => format!("{} runs", status.runs),
        None => String::new(),
    });
}

/// Returns an error if the job has failed or was stopped. The error keeps the line breaks of the server's message.
pub fn ensure_success(status: &JobStatus) -> anyhow::Result<()> {
    let lines = status.error.as_deref().unwrap_or_default().lines();
    let error: Vec<_> = lines.map(|line| printable(line.as_bytes())).collect();
    match status.state {
        JobState::Failed => bail!("{}", error.join("\n")),
        JobState::Stopped => bail!("the job was stopped"),
        JobState::Running | JobState::Done => Ok(()),
    }
}
