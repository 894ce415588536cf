//! Runs one job for the command `aklight`, which has started this process because no jobs server is present.
//!
//! The process works for one user, with that user's login. So it may use all files, and the programs in the job's
//! directory. The job's definition comes only from the command, and never from a status in the log, which another
//! account may have written.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use aklight_client::job_journal::LocalJobInput;
use aklight_client::{ClientConfig, ConnectionPool};
use aklight_common::PartitionOffsets;
use aklight_common::clock::{Clock, SystemClock};
use aklight_protocol::jobs::{Computation, Job, JobStatus};
use anyhow::{Context, Result, bail};
use futures::TryStreamExt;
use parking_lot::Mutex;

use crate::args::LocalArgs;
use crate::engine::{Engine, FileAccess, Query, RunContext};
use crate::log::OffsetWindow;
use crate::output;
use crate::programs::ProgramDir;
use crate::runner::JobRunner;
use crate::server::commands;

/// The size of the buffer for standard output. It is the default capacity of a pipe.
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

/// Reads a job, as JSON, from standard input and runs it.
pub async fn run(args: LocalArgs) -> Result<()> {
    let local_input = serde_json::from_reader(io::stdin().lock());
    let LocalJobInput {
        brokers,
        login,
        job,
        command,
    } = local_input.context("aklight and aklight-jobs must be of the same release")?;

    let pool = ConnectionPool::new(ClientConfig {
        login,
        ..ClientConfig::new(brokers, "jobs")
    });
    let files = FileAccess::All(Arc::new(Mutex::new(args.files.into_iter().collect())));
    let engine = Engine::new(pool, files, ProgramDir(Some(job.dir.clone())));
    let Some((offset, action)) = command else {
        return print_query(&engine, &job).await;
    };

    let stored = engine
        .journal
        .jobs()
        .await?
        .into_iter()
        .find(|status| status.job.name == job.name);
    let status = commands::apply(stored.clone(), offset, action, job.clone());

    // `apply` returns `None` if a jobs server has already applied the command. The stored status is then used.
    let status = status
        .or(stored.filter(|status| status.job.id == job.id))
        .context("the job was replaced")?;
    JobRunner::new(engine, JobStatus { job, ..status }, None)
        .run()
        .await
}

/// Writes the result of a query to standard output as it is computed.
async fn print_query(engine: &Engine, job: &Job) -> Result<()> {
    let Computation::Sql { sql, verify, .. } = &job.work else {
        bail!("a query is SQL")
    };

    // `--verify` computes the query twice over the same records, so the end offsets are fixed here. An error is
    // ignored, because a query over files needs no broker.
    let to = if *verify {
        engine.journal.end_offsets().await.unwrap_or_default()
    } else {
        PartitionOffsets::default()
    };
    let window = OffsetWindow {
        from: PartitionOffsets::default(),
        to,
    };
    let now_ms = SystemClock::new().wall_us() / 1_000;
    let input = RunContext {
        dir: &job.dir,
        window,
        now_ms,
        progress: Arc::default(),
        invalid: None,
    };

    let query = Query {
        sql,
        from: None,
        last: None,
        verify: *verify,
    };
    let rows = engine.query(&input, &query).await?;

    let mut out = BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, Stdout);
    let has_header = true;
    output::write(
        rows.schema(),
        rows.err_into(),
        job.format,
        has_header,
        &mut out,
    )
    .await?;
    Ok(out.flush()?)
}

/// Standard output. The process exits without an error when the reader, such as `head`, closes the pipe.
struct Stdout;

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut out = io::stdout().lock();
        match out.write_all(bytes).and_then(|()| out.flush()) {
            Ok(()) => Ok(bytes.len()),
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
            Err(error) => {
                // The process exits here, because the CSV writer would panic if the error were returned.
                eprintln!("aklight: the output cannot be written: {error}");
                std::process::exit(1)
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
