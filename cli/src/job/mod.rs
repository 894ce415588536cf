//! `aklight job` and `aklight sql`: the clients of the program `aklight-jobs`.
//!
//! They write orders to the log and read the status from it (`aklight_common::jobs`), so they contain no SQL engine.
//! `file` reads the description of a job, `follow` waits for its answer, and `program` runs the job in a child process
//! if no jobs server is running.

mod file;
mod follow;
pub mod program;
pub mod sql;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use aklight_common::jobs::{
    Action, Job, JobState, JournalError, Status, Target, check_name, unsettled,
};
use aklight_common::settings::EXIT_INTERRUPTED;
use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::connect::{BrokerListArgs, block_on};
use crate::output::{Format, Output, OutputArgs, OutputError, printable};
use crate::stored::zoned;
use follow::{Jobs, check};
use program::ProgramArgs;

/// The arguments of `aklight job`.
#[derive(Debug, Args)]
pub struct JobArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the job that a TOML file describes, and wait for its answer
    Run {
        /// The file
        file: PathBuf,
        #[command(flatten)]
        common: Common,
    },
    /// Show the jobs, the unfinished queries and the workers
    Status {
        /// Show only this job
        name: Option<String>,
        #[command(flatten)]
        common: Common,
    },
    /// List the records for which a job's programs have failed
    Dead {
        /// The job [default: all]
        name: Option<String>,
        #[command(flatten)]
        common: Common,
    },
    /// Process a job's dead letters again, or continue a job that has failed or was stopped
    Retry {
        /// The job's name, or its TOML file; without a jobs server, only the file is accepted
        #[arg(value_name = "NAME|FILE")]
        name: String,
        #[command(flatten)]
        common: Common,
    },
    /// Stop a job
    Stop {
        /// The job
        name: String,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Debug, Args)]
struct Common {
    #[command(flatten)]
    program: ProgramArgs,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs a subcommand.
pub fn run(args: &JobArgs) -> anyhow::Result<ExitCode> {
    use Command::{Dead, Retry, Run, Status, Stop};
    let (Run { common, .. }
    | Status { common, .. }
    | Dead { common, .. }
    | Retry { common, .. }
    | Stop { common, .. }) = &args.command;
    block_on(async {
        let mut jobs = Jobs::new(common.brokers.config().await?, &common.program);
        let output = &mut Output::new(&common.output);
        match &args.command {
            Run { file, .. } => {
                let job = prepared(&jobs, file::read(file)?).await?;
                return order(&jobs, Action::Run, &job, output).await;
            }
            Retry { name, .. } => {
                jobs.needs_server = check_name(name).is_ok();
                let status = match jobs.needs_server {
                    true => named(&jobs, name).await?,
                    false => described_by(&jobs, Path::new(name)).await?,
                };
                let is_unfinished = matches!(status.state, JobState::Failed | JobState::Stopped);
                ensure!(status.dead > 0 || is_unfinished, "the job {name} has no dead letters");
                return order(&jobs, Action::Retry, &status.job, output).await;
            }
            Status { name, .. } => show(&jobs, name.as_deref(), output).await?,
            Dead { name, .. } => dead(&jobs, name.as_deref(), output).await?,
            Stop { name, .. } => {
                let status = named(&jobs, name).await?;
                ensure!(status.state == JobState::Running, "the job {name} does not run");
                jobs.stop(&status.job).await?;
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Sets the end of the job's input to the current end of the log.
///
/// If an earlier job has the same description, it is resumed in two cases: it is continuous, or it was interrupted
/// while it published its output. Starting it from the beginning would write rows to the target twice.
async fn prepared(jobs: &Jobs<'_>, job: Job) -> anyhow::Result<Job> {
    let journal = &jobs.journal;
    let old = journal.jobs().await?.into_iter().find(|old| is_same(&old.job, &job));
    let ends = journal.ends().await?;
    if let Some(old) = old
        && let Some(commit) = journal.last_commit(&old.job).await?
        && (job.every_ms.is_some() || commit.run > old.runs)
    {
        match journal.staged(&[commit.output, commit.kept].concat()).await {
            Err(JournalError::Gone(_)) => {}
            read => return Ok(read.map(|_| Job { id: old.job.id, ends, ..job })?),
        }
    }
    Ok(Job { ends, ..job })
}

/// Whether two jobs compute the same output for the same target.
fn is_same(old: &Job, job: &Job) -> bool {
    (&old.name, &old.work, &old.into, old.format, old.every_ms.is_some())
        == (&job.name, &job.work, &job.into, job.format, job.every_ms.is_some())
}

/// Returns the status of the job that a file describes. Of the job's definition, only the id and the end of the input
/// are taken from the log.
async fn described_by(jobs: &Jobs<'_>, path: &Path) -> anyhow::Result<Status> {
    let job = file::read(path)?;
    let status = named(jobs, job.name.as_deref().unwrap_or_default()).await?;
    ensure!(
        is_same(&status.job, &job),
        "the job in the log differs from {0}: start it again with `aklight job run {0}`",
        path.display()
    );
    let job = Job { id: status.job.id.clone(), ends: status.job.ends.clone(), ..job };
    Ok(Status { job, ..status })
}

async fn order(
    jobs: &Jobs<'_>,
    action: Action,
    job: &Job,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let Some(status) = jobs.carry_out(action, job).await? else {
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    };
    check(&status)?;
    let name = job.name.as_deref().unwrap_or_default();
    match (&job.into, output.format()) {
        (Target::Client, _) => {
            let rows = jobs.journal.staged(&status.output).await?;
            std::io::stdout().write_all(&rows).map_err(OutputError::from)?;
        }
        (_, Format::Json) => output.line(&json!(status).to_string())?,
        (Target::Topic(place) | Target::File(place), Format::Table) => {
            let state = if status.state == JobState::Done { "is done" } else { "keeps running" };
            output
                .line(&format!("{name} {state}: {} rows were written to {place}", status.rows))?;
        }
    }
    if status.dead > 0 {
        anstream::eprintln!("Dead letters: {}. `aklight job dead {name}` lists them.", status.dead);
    }
    Ok(ExitCode::SUCCESS)
}

async fn named(jobs: &Jobs<'_>, name: &str) -> anyhow::Result<Status> {
    let mut all = jobs.journal.jobs().await?.into_iter();
    let status = all.find(|status| status.job.name.as_deref() == Some(name));
    status.with_context(|| format!("no job is called {name}: `aklight job status` lists the jobs"))
}

async fn chosen(jobs: &Jobs<'_>, name: Option<&str>) -> anyhow::Result<Vec<Status>> {
    match name {
        Some(name) => Ok(vec![named(jobs, name).await?]),
        None => Ok(jobs.journal.jobs().await?),
    }
}

async fn show(jobs: &Jobs<'_>, name: Option<&str>, output: &mut Output) -> anyhow::Result<()> {
    let (all, server) = (chosen(jobs, name).await?, jobs.journal.server().await?);
    let mut queries = if name.is_none() { jobs.journal.queries().await? } else { Vec::new() };
    queries.retain(|query| {
        let has_crashed =
            query.error.as_ref().is_some_and(|it| it.starts_with(Status::SERVERS_DIED));
        query.state == JobState::Running || has_crashed
    });
    let row = |status: &Status| {
        let (done, tasks) = status.progress();
        let answered = status.answer_ts.and_then(zoned).map(|it| it.strftime("%F %T").to_string());
        let counts = [status.runs, status.rows, status.retries, status.dead].map(|n| n.to_string());
        let name = status.job.name.as_ref().unwrap_or(&status.job.id).clone();
        let cells = [name, status.state.as_str().to_owned(), format!("{done}/{tasks}")];
        let ending = [answered, status.error.clone()].map(Option::unwrap_or_default);
        cells.iter().chain(&counts).chain(&ending).map(|it| printable(it.as_bytes())).collect()
    };
    let header = ["JOB", "STATE", "TASKS", "RUNS", "ROWS", "RETRIES", "DEAD", "ANSWERED", "ERROR"];
    let json = json!({"jobs": all, "queries": queries, "server": server});
    output.table(&header, &all.iter().chain(&queries).map(row).collect::<Vec<_>>(), &json)?;
    if output.format() == Format::Json {
        return Ok(());
    }
    let Some(server) = server else {
        return Ok(output.line("\nNo jobs server runs. `aklight-jobs server` starts one.")?);
    };
    let (name, workers) = (printable(server.server.as_bytes()), server.workers);
    output.line(&format!("\nServer: {name}. Workers: {}.", workers.len()))?;
    let rows = workers.iter().map(|it| {
        let (name, busy) = (printable(it.name.as_bytes()), format!("{}/{}", it.busy, it.slots));
        vec![name, it.score.to_string(), busy, it.done.to_string(), it.failed.to_string()]
    });
    if !workers.is_empty() {
        let header = ["WORKER", "SCORE", "BUSY", "DONE", "FAILED"];
        output.table(&header, &rows.collect::<Vec<_>>(), &json)?;
    }
    Ok(())
}

async fn dead(jobs: &Jobs<'_>, name: Option<&str>, output: &mut Output) -> anyhow::Result<()> {
    let (mut rows, mut letters) = (Vec::new(), Vec::new());
    for Status { job, .. } in chosen(jobs, name).await?.into_iter().filter(|it| it.dead > 0) {
        let commits = unsettled(jobs.journal.commits(&job).await?);
        for letter in commits.into_iter().flat_map(|commit| commit.dead) {
            let name = job.name.clone().unwrap_or_default();
            let code = letter.exit_code.map_or_else(|| "-".to_owned(), |code| code.to_string());
            let cells = [&name, &letter.command, &code, &letter.error, &letter.record];
            rows.push(cells.map(|cell| printable(cell.as_bytes())).into());
            let mut letter = json!(letter);
            letter["job"] = name.into();
            letters.push(letter);
        }
    }
    Ok(output.table(&["JOB", "COMMAND", "EXIT", "ERROR", "RECORD"], &rows, &letters.into())?)
}
