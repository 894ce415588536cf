//! `aklight job` and `aklight sql`: the clients of the program `aklight-jobs`.
//!
//! They write commands to the log and read the status from it (`aklight_protocol::jobs`), so they contain no SQL
//! engine. `job_file` parses the definition of a job. `client` waits for its result, and runs it in a child process if
//! no jobs server is running.
#![expect(
    clippy::disallowed_methods,
    reason = "reads the files of jobs and queries, and writes results"
)]

mod client;
mod job_file;
pub mod sql;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use aklight_app::settings::EXIT_INTERRUPTED;
use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::jobs_executable::JobsExecutableArgs;
use aklight_cli_support::output::{
    Format, Output, OutputArgs, format_local_time, print_rows, printable,
};
use aklight_client::job_journal::JournalError;
use aklight_protocol::jobs::{
    Job, JobAction, JobState, JobStatus, OutputTarget, check_name, unretried,
};
use aklight_protocol::wire::ErrorCode;
use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use client::{JobsClient, ensure_success};
use serde_json::json;

#[derive(Debug, Args)]
pub struct JobArgs {
    #[command(subcommand)]
    command: JobSubcommand,
}

#[derive(Debug, Subcommand)]
enum JobSubcommand {
    /// Run the job that a TOML file describes, and wait for its result
    Run {
        /// The file
        file: PathBuf,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Show the jobs, the unfinished queries and the workers
    Status {
        /// Show only this job
        name: Option<String>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// List the records for which a job's programs have failed, or that do not fit its tables
    DeadLetters {
        /// The job [default: all]
        name: Option<String>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Process a job's dead letters again, or continue a job that has failed or was stopped
    Retry {
        /// The job's name, or its TOML file; without a jobs server, only the file is accepted
        #[arg(value_name = "NAME|FILE")]
        name: String,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Stop a job
    Stop {
        /// The job
        name: String,
        #[command(flatten)]
        common: CommonArgs,
    },
}

#[derive(Debug, Args)]
struct CommonArgs {
    #[command(flatten)]
    program: JobsExecutableArgs,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn run(args: &JobArgs) -> anyhow::Result<ExitCode> {
    use JobSubcommand::{DeadLetters, Retry, Run, Status, Stop};

    let (Run { common, .. }
    | Status { common, .. }
    | DeadLetters { common, .. }
    | Retry { common, .. }
    | Stop { common, .. }) = &args.command;
    block_on(async {
        let mut jobs = JobsClient::new(common.brokers.config().await?, &common.program);
        let output = &mut Output::new(&common.output);
        match &args.command {
            Run { file, .. } => {
                let job = prepare(&jobs, job_file::read(file)?).await?;
                return submit(&jobs, JobAction::Run, &job, output).await;
            }
            Retry { name, .. } => {
                jobs.needs_server = check_name(name).is_ok();
                let status = if jobs.needs_server {
                    find_by_name(&jobs, name).await?
                } else {
                    status_from_file(&jobs, Path::new(name)).await?
                };
                status
                    .check_retry()
                    .map_err(|reason| anyhow::anyhow!("the job {name} {reason}"))?;
                return submit(&jobs, JobAction::Retry, &status.job, output).await;
            }
            Status { name, .. } => print_status(&jobs, name.as_deref(), output).await?,
            DeadLetters { name, .. } => list_dead_letters(&jobs, name.as_deref(), output).await?,
            Stop { name, .. } => {
                let status = find_by_name(&jobs, name).await?;
                ensure!(
                    status.state == JobState::Running,
                    "the job {name} is not running"
                );
                jobs.stop(&status.job).await?;
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Sets the end of the job's input to the current end of the log.
///
/// If an earlier job has the same definition, it is resumed in two cases: it is continuous, or it was interrupted
/// while it published its output. Starting it from the beginning would write rows to the target twice.
async fn prepare(jobs: &JobsClient<'_>, job: Job) -> anyhow::Result<Job> {
    let journal = &jobs.journal;
    let mut job = Job {
        owner: jobs.account.clone(),
        ..job
    };
    let old = journal
        .jobs()
        .await?
        .into_iter()
        .find(|old| old.job.name == job.name);
    if let Some(old) = &old
        && old.job.owner != job.owner
    {
        if has_same_definition(&old.job, &job) && job.every_ms.is_some() {
            // The job continues with its owner. The broker refuses that unless this user is an administrator.
            job.owner.clone_from(&old.job.owner);
        } else {
            ensure!(
                old.state != JobState::Running,
                "a job of this name is running for {}: choose another name, or have that job stopped",
                printable(old.job.owner.as_deref().unwrap_or("no account").as_bytes())
            );
        }
    }

    let old = old.filter(|old| old.job.owner == job.owner && has_same_definition(&old.job, &job));
    let ends = journal.end_offsets().await?;
    if let Some(old) = old
        && let Some(commit) = journal.last_commit(&old.job).await?
        && (job.every_ms.is_some() || commit.run > old.runs)
    {
        let staged = [commit.output, commit.retained].concat();
        match journal.read_staged(&job, &staged).await {
            Ok(_) => {
                return Ok(Job {
                    id: old.job.id,
                    ends,
                    ..job
                });
            }
            Err(JournalError::Deleted(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Job { ends, ..job })
}

/// Whether two jobs compute the same output for the same target.
fn has_same_definition(old: &Job, job: &Job) -> bool {
    old.name == job.name
        && old.work == job.work
        && old.into == job.into
        && old.format == job.format
        && old.every_ms.is_some() == job.every_ms.is_some()
}

/// Returns the status of the job that a file describes. Of the job's definition, only the id, the owner and the end of
/// the input are taken from the log.
async fn status_from_file(jobs: &JobsClient<'_>, path: &Path) -> anyhow::Result<JobStatus> {
    let job = job_file::read(path)?;
    let status = find_by_name(jobs, job.name.as_deref().unwrap_or_default()).await?;
    ensure!(
        has_same_definition(&status.job, &job),
        "the job in the log differs from {0}: start it again with `aklight job run {0}`",
        path.display()
    );

    let job = Job {
        id: status.job.id.clone(),
        ends: status.job.ends.clone(),
        owner: status.job.owner.clone(),
        ..job
    };
    Ok(JobStatus { job, ..status })
}

async fn submit(
    jobs: &JobsClient<'_>,
    action: JobAction,
    job: &Job,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let Some(status) = jobs.execute(action, job).await? else {
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    };
    ensure_success(&status)?;
    let name = job.name.as_deref().unwrap_or_default();
    match (&job.into, output.format()) {
        (OutputTarget::Client, _) => {
            let rows = jobs.journal.read_staged(job, &status.output).await?;
            print_rows(&rows[..])?;
        }
        (_, Format::Json) => output.line(&json!(status).to_string())?,
        (OutputTarget::Topic(target) | OutputTarget::File(target), Format::Table) => {
            let state = if status.state == JobState::Done {
                "is done"
            } else {
                "keeps running"
            };
            output.line(&format!(
                "{name} {state}: {} rows were written to {target}",
                status.rows
            ))?;
        }
    }

    if status.dead > 0 {
        anstream::eprintln!(
            "Dead letters: {}. `aklight job dead-letters {name}` lists them.",
            status.dead
        );
    }
    Ok(ExitCode::SUCCESS)
}

async fn find_by_name(jobs: &JobsClient<'_>, name: &str) -> anyhow::Result<JobStatus> {
    let mut statuses = jobs.journal.jobs().await?.into_iter();
    let status = statuses.find(|status| status.job.name.as_deref() == Some(name));
    status.with_context(|| format!("no job is named {name}: `aklight job status` lists the jobs"))
}

async fn select_jobs(jobs: &JobsClient<'_>, name: Option<&str>) -> anyhow::Result<Vec<JobStatus>> {
    let selected = match name {
        Some(name) => vec![find_by_name(jobs, name).await?],
        None => jobs.journal.jobs().await?,
    };
    let mut statuses = Vec::new();
    for status in selected {
        statuses.push(jobs.journal.with_error(status).await);
    }
    Ok(statuses)
}

async fn print_status(
    jobs: &JobsClient<'_>,
    name: Option<&str>,
    output: &mut Output,
) -> anyhow::Result<()> {
    let statuses = select_jobs(jobs, name).await?;
    let server = jobs.journal.active_lease().await?;
    let mut queries = if name.is_none() {
        jobs.journal.queries().await?
    } else {
        Vec::new()
    };
    queries.retain(|query| {
        let has_crashed = query
            .error
            .as_ref()
            .is_some_and(|error| error.starts_with(JobStatus::SERVERS_DIED));
        query.state == JobState::Running || has_crashed
    });

    let header = [
        "JOB",
        "STATE",
        "TASKS",
        "RUNS",
        "ROWS",
        "RETRIES",
        "DEAD",
        "COMPLETED",
        "ERROR",
    ];
    let json = json!({"jobs": statuses, "queries": queries, "server": server});
    let rows: Vec<_> = statuses.iter().chain(&queries).map(status_row).collect();
    output.table(&header, &rows, &json)?;
    if output.format() == Format::Json {
        return Ok(());
    }
    let Some(server) = server else {
        return Ok(output.line("\nNo jobs server is running. `aklight-jobs server` starts one.")?);
    };

    let name = printable(server.server.as_bytes());
    let workers = server.workers;
    output.line(&format!("\nServer: {name}. Workers: {}.", workers.len()))?;
    let rows = workers.iter().map(|worker| {
        vec![
            printable(worker.name.as_bytes()),
            worker.score.to_string(),
            format!("{}/{}", worker.busy, worker.slots),
            worker.done.to_string(),
            worker.failed.to_string(),
        ]
    });

    if !workers.is_empty() {
        let header = ["WORKER", "SCORE", "BUSY", "DONE", "FAILED"];
        output.table(&header, &rows.collect::<Vec<_>>(), &json)?;
    }
    Ok(())
}

fn status_row(status: &JobStatus) -> Vec<String> {
    let progress = status.progress();
    let name = status.job.name.as_ref().unwrap_or(&status.job.id);
    let completed_at = status.result_ts.and_then(format_local_time);
    vec![
        printable(name),
        status.state.as_str().to_owned(),
        format!("{}/{}", progress.done, progress.tasks),
        status.runs.to_string(),
        status.rows.to_string(),
        status.retries.to_string(),
        status.dead.to_string(),
        completed_at.unwrap_or_default(),
        printable(status.error.as_deref().unwrap_or_default()),
    ]
}

async fn list_dead_letters(
    jobs: &JobsClient<'_>,
    name: Option<&str>,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    let mut dead_letters = Vec::new();
    let statuses = select_jobs(jobs, name).await?;
    for JobStatus { job, .. } in statuses.into_iter().filter(|status| status.dead > 0) {
        let commits = match jobs.journal.commits(&job).await {
            // A list of all jobs has the dead letters that the user may see.
            Err(JournalError::Client(error))
                if name.is_none() && error.code() == Some(ErrorCode::Forbidden) =>
            {
                continue;
            }
            commits => unretried(commits?),
        };
        for dead_letter in commits.into_iter().flat_map(|commit| commit.dead) {
            let name = job.name.clone().unwrap_or_default();
            let code = dead_letter
                .exit_code
                .map_or_else(|| "-".to_owned(), |code| code.to_string());
            let location = match &dead_letter.location {
                Some(record) => format!("{} {}:{}", record.topic, record.partition, record.offset),
                None => "-".to_owned(),
            };
            let cells = [
                &name,
                &dead_letter.command,
                &code,
                &location,
                &dead_letter.error,
                &dead_letter.record,
            ];
            rows.push(cells.map(|cell| printable(cell.as_bytes())).into());
            let mut dead_letter = json!(dead_letter);
            dead_letter["job"] = name.into();
            dead_letters.push(dead_letter);
        }
    }

    let header = ["JOB", "COMMAND", "EXIT", "LOCATION", "ERROR", "RECORD"];
    Ok(output.table(&header, &rows, &dead_letters.into())?)
}
