//! `aklight sql`: runs a query.
//!
//! A jobs server runs the query if one is present and the user may submit commands to it. Otherwise a child process
//! runs it, with the user's own permissions and files. A query over files then needs no broker.

use std::fs::File;
use std::io::{IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};

use aklight_app::settings::EXIT_INTERRUPTED;
use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::jobs_executable::{JobsExecutableArgs, current_dir};
use aklight_cli_support::output::{OutputError, print_rows};
use aklight_client::ClientError;
use aklight_client::job_journal::JournalError;
use aklight_common::PartitionOffsets;
use aklight_protocol::jobs::{Computation, Job, JobAction, OutputTarget, RowFormat};
use aklight_protocol::wire::ErrorCode;
use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};

use super::client::{JobsClient, ensure_success};

#[derive(Debug, Args)]
pub struct SqlArgs {
    /// The statements, separated by semicolons; the result of the last one is printed [default: standard input]
    sql: Option<String>,
    /// Read the statements from a file
    #[arg(long, short, value_name = "FILE", conflicts_with = "sql")]
    file: Option<PathBuf>,
    /// How to print the result [default: table, or csv in a pipe]
    // AKLIGHT_OUTPUT is not read, so that it does not change what existing scripts get from this command.
    #[arg(long, short, value_name = "FORMAT", conflicts_with = "parquet")]
    output: Option<SqlOutput>,
    /// Write the result to a Parquet file
    #[arg(long, value_name = "FILE")]
    parquet: Option<PathBuf>,
    /// Compute the result again in one process, and fail if it differs
    #[arg(long)]
    verify: bool,
    /// Do not use a jobs server: run on this host, with your own permissions and files
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    program: JobsExecutableArgs,
    #[command(flatten)]
    brokers: BrokerListArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum SqlOutput {
    /// Columns, for humans
    Table,
    /// CSV with a header
    Csv,
    /// One JSON object per row
    Json,
}

/// Runs the query.
pub fn run(args: &SqlArgs) -> anyhow::Result<ExitCode> {
    let job = Job {
        id: Job::new_id(None),
        name: None,
        work: Computation::Sql {
            sql: args.read_sql()?,
            from: None,
            last: None,
            verify: args.verify,
        },
        into: OutputTarget::Client,
        format: args.format(),
        every_ms: None,
        ends: PartitionOffsets::default(),
        dir: current_dir()?,
        owner: None,
    };

    let code = match &args.parquet {
        Some(path) => write_to_file(path, |file| block_on(execute(args, job, Some(file))))?,
        None => block_on(execute(args, job, None))?,
    };
    if args.verify && code == ExitCode::SUCCESS {
        anstream::eprintln!("Verified: a second run in one process has the same result.");
    }
    Ok(code)
}

/// Replaces the file `path` with the output of the function `write`. After a failure, the old file is kept.
fn write_to_file(
    path: &Path,
    write: impl FnOnce(File) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    let temp_path = path.with_added_extension("partial");
    let write_error = || format!("{} cannot be written", path.display());
    let written = write(File::create(&temp_path).with_context(write_error)?);
    match written {
        Ok(code) if code == ExitCode::SUCCESS => std::fs::rename(&temp_path, path),
        _ => std::fs::remove_file(&temp_path),
    }
    .with_context(write_error)?;
    written
}

async fn execute(args: &SqlArgs, mut job: Job, file: Option<File>) -> anyhow::Result<ExitCode> {
    let jobs = JobsClient::new(args.brokers.config().await?, &args.program);
    if !args.local && matches!(jobs.journal.active_lease().await, Ok(Some(_))) {
        job.owner.clone_from(&jobs.account);
        job.ends = jobs.journal.end_offsets().await?;
        match jobs.execute(JobAction::Run, &job).await {
            Ok(None) => return Ok(ExitCode::from(EXIT_INTERRUPTED)),
            Ok(Some(status)) => {
                ensure_success(&status)?;
                let output = jobs.journal.read_staged(&job, &status.output).await?;
                match file {
                    Some(mut file) => file.write_all(&output).map_err(OutputError::from)?,
                    None => print_rows(&output[..])?,
                }
                return Ok(ExitCode::SUCCESS);
            }
            Err(error) if is_forbidden(&error) => {}
            Err(error) => return Err(error),
        }
    }

    let output = match file {
        Some(file) => Stdio::from(file),
        None if std::io::stdout().is_terminal() => Stdio::piped(),
        None => Stdio::inherit(),
    };
    let mut child = jobs.spawn_local(&job, None, output)?;
    if let Some(rows) = child.0.stdout.take() {
        print_rows(std::io::BufReader::new(rows))?;
    }

    let exit_status = child.0.wait()?;
    // If the child process failed, it has printed its own error. Only its death by a signal must be reported here.
    ensure!(
        exit_status.code().is_some(),
        "aklight-jobs exited before the end of the query: {exit_status}"
    );
    Ok(if exit_status.success() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn is_forbidden(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(),
        Some(JournalError::Client(ClientError::Rejected(error))) if error.code == ErrorCode::Forbidden)
}

impl SqlArgs {
    fn read_sql(&self) -> anyhow::Result<String> {
        if let Some(sql) = &self.sql {
            return Ok(sql.clone());
        }
        if let Some(file) = &self.file {
            return std::fs::read_to_string(file).with_context(|| file.display().to_string());
        }

        let mut input = std::io::stdin();
        let mut sql = String::new();
        ensure!(
            !input.is_terminal(),
            "give a query, as in: aklight sql \"show tables\""
        );
        input
            .read_to_string(&mut sql)
            .context("standard input cannot be read")?;
        Ok(sql)
    }

    fn format(&self) -> RowFormat {
        match self.output {
            _ if self.parquet.is_some() => RowFormat::Parquet,
            Some(SqlOutput::Json) => RowFormat::Json,
            Some(SqlOutput::Table) => RowFormat::Table,
            None if std::io::stdout().is_terminal() => RowFormat::Table,
            Some(SqlOutput::Csv) | None => RowFormat::Csv,
        }
    }
}
