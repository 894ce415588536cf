//! Computes the output of one run, as the bytes that are sent to the job's target: a topic, a file or the client.

use std::collections::HashMap;
use std::io::{self, Write};

use aklight_protocol::jobs::{Computation, Job, JobDeadLetter, OutputTarget, RunCommit};
use anyhow::{Context, Result, ensure};
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::arrow::ipc::reader::StreamReader;
use datafusion::arrow::ipc::writer::StreamWriter;
use futures::StreamExt;

use super::map_reduce::MapReduce;
use crate::engine::{Engine, ExecutionTarget, Query, RunContext};
use crate::output::{self, RowSyntax};

/// The maximum size of a run's output, in bytes. It is held in memory, and staged in the log.
const OUTPUT_BYTES_MAX: usize = 256 << 20;

pub struct RunOutput {
    /// The bytes for the job's target.
    pub bytes: Vec<u8>,
    /// The number of rows in `bytes`.
    pub rows: u64,
    /// The data that a later run needs. [`RunCommit::retained`] describes it.
    pub carried_state: Vec<u8>,
    /// The records for which a program has failed or that do not fit their table, each with its error.
    pub dead_letters: Vec<JobDeadLetter>,
    /// The number of dead letters, including those that are not listed.
    pub dead: u64,
    /// The number of program retries.
    pub retries: u64,
}

/// Computes a run. `prior` holds the job's previous commit, and the commit that this run repeats, if any.
pub async fn compute(
    engine: &Engine,
    job: &Job,
    input: &RunContext<'_>,
    prior: PriorCommits<'_>,
) -> Result<RunOutput> {
    match &job.work {
        Computation::Sql {
            sql,
            from,
            last,
            verify,
        } => {
            let last = match last {
                Some(columns) => {
                    let schema = engine
                        .session(input, ExecutionTarget::Local)?
                        .schema_of(columns)
                        .await?;
                    let state = read_carried_state(engine, job, prior.previous).await?;
                    Some((schema, decode_batches(&state)?))
                }
                None => None,
            };
            let query = Query {
                sql,
                from: from.as_deref(),
                last,
                verify: *verify,
            };
            run_query(engine, job, input, &query).await
        }
        Computation::Programs {
            from,
            map,
            reduce,
            timeout_ms,
        } => {
            let pipeline = MapReduce {
                from,
                map,
                reduce: reduce.as_deref(),
                timeout_ms: *timeout_ms,
            };
            run_programs(engine, job, input, &pipeline, prior.repeated).await
        }
    }
}

/// The earlier commits that a run depends on. A commit is the stored result of one run of the job.
#[derive(Clone, Copy)]
pub struct PriorCommits<'a> {
    /// The last commit of the job.
    pub previous: Option<&'a RunCommit>,
    /// Set if this run repeats an earlier run in which a program failed for some records. Holds that run's commit.
    pub repeated: Option<&'a RunCommit>,
}

/// Returns the data that the run of `commit` has left for later runs.
async fn read_carried_state(
    engine: &Engine,
    job: &Job,
    commit: Option<&RunCommit>,
) -> Result<Vec<u8>> {
    Ok(engine
        .journal
        .read_staged(job, commit.map_or(&[], |commit| &commit.retained))
        .await?)
}

async fn run_programs(
    engine: &Engine,
    job: &Job,
    input: &RunContext<'_>,
    pipeline: &MapReduce<'_>,
    repeated: Option<&RunCommit>,
) -> Result<RunOutput> {
    let result = pipeline.run(engine, input, OUTPUT_BYTES_MAX).await?;

    // A repeated run leaves out the lines that the original run has already published to the topic.
    let is_into_topic = matches!(job.into, OutputTarget::Topic(_));
    let original = if is_into_topic { repeated } else { None };
    let published = read_carried_state(engine, job, original).await?;
    let lines = subtract(
        &result.lines,
        &output::split_records(&published, RowSyntax::Lines),
    );

    let carried_state = if is_into_topic && !result.dead_letters.is_empty() {
        [published, join_lines(&lines)].concat()
    } else {
        Vec::new()
    };
    Ok(RunOutput {
        bytes: join_lines(&lines),
        rows: lines.len() as u64,
        carried_state,
        dead: result.dead_letters.len() as u64,
        dead_letters: result.dead_letters,
        retries: result.retries,
    })
}

async fn run_query(
    engine: &Engine,
    job: &Job,
    input: &RunContext<'_>,
    query: &Query<'_>,
) -> Result<RunOutput> {
    let rows = engine.query(input, query).await?;
    let schema = rows.schema();
    let mut bytes = LimitedBuffer::default();
    let mut last = match &query.last {
        Some((schema, _)) => Some((
            StreamWriter::try_new(LimitedBuffer::default(), schema)?,
            schema,
        )),
        None => None,
    };
    let rows = rows.map(|batch| {
        let batch = batch?;
        if let Some((writer, schema)) = &mut last {
            writer.write(&cast_to_last(&batch, schema)?)?;
        }
        Ok(batch)
    });

    let has_header = !matches!(job.into, OutputTarget::Topic(_));
    let rows = output::write(schema, rows, job.format, has_header, &mut bytes).await?;

    let carried_state = match last {
        Some((writer, _)) => writer.into_inner()?,
        None => LimitedBuffer::default(),
    };
    let (dead, dead_letters) = match &input.invalid {
        Some(invalid) => invalid.take(),
        None => (0, Vec::new()),
    };
    Ok(RunOutput {
        bytes: bytes.0,
        rows,
        carried_state: carried_state.0,
        dead_letters,
        dead,
        retries: 0,
    })
}

/// Casts result rows to the column types of the table `last`, through which the next run reads this result.
fn cast_to_last(batch: &RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    let actual = batch.num_columns();
    let expected = schema.fields().len();
    ensure!(
        actual == expected,
        "the query has {actual} columns, but last has {expected}"
    );

    let strict = CastOptions {
        safe: false,
        ..CastOptions::default()
    };
    let columns = batch
        .columns()
        .iter()
        .zip(schema.fields())
        .map(|(column, field)| {
            let mismatch = || {
                format!(
                    "the result does not fit the column {} of last",
                    field.name()
                )
            };
            let converted =
                cast_with_options(column, field.data_type(), &strict).with_context(mismatch)?;
            if field.data_type().is_integer() && column.data_type().is_numeric() {
                let restored = cast_with_options(&converted, column.data_type(), &strict)?;
                ensure!(
                    restored.to_data() == column.to_data(),
                    "{}: it has a fraction",
                    mismatch()
                );
            }
            Ok(converted)
        });
    Ok(RecordBatch::try_new(
        schema.clone(),
        columns.collect::<Result<_>>()?,
    )?)
}

fn decode_batches(bytes: &[u8]) -> Result<Vec<RecordBatch>> {
    if bytes.is_empty() {
        return Ok(Vec::new());
    }
    Ok(StreamReader::try_new(bytes, None)?.collect::<Result<_, _>>()?)
}

/// Returns `lines` without those in `excluded`. Each item of `excluded` removes at most one line.
fn subtract<'a>(lines: &'a [Vec<u8>], excluded: &[&[u8]]) -> Vec<&'a [u8]> {
    let mut counts = HashMap::<&[u8], usize>::new();
    for &line in excluded {
        *counts.entry(line).or_default() += 1;
    }

    let is_new = |line: &&[u8]| match counts.get_mut(*line) {
        Some(count @ 1..) => {
            *count -= 1;
            false
        }
        _ => true,
    };
    lines.iter().map(Vec::as_slice).filter(is_new).collect()
}

fn join_lines(lines: &[&[u8]]) -> Vec<u8> {
    lines
        .iter()
        .flat_map(|line| [line, &b"\n"[..]])
        .collect::<Vec<_>>()
        .concat()
}

/// A buffer that takes at most [`OUTPUT_BYTES_MAX`].
#[derive(Default)]
struct LimitedBuffer(Vec<u8>);

impl Write for LimitedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Only the write that crosses the limit returns an error. Later writes succeed, because the CSV writer panics
        // if a flush fails.
        let was_within = self.0.len() <= OUTPUT_BYTES_MAX;
        self.0.extend_from_slice(bytes);
        if was_within && self.0.len() > OUTPUT_BYTES_MAX {
            let text = format!(
                "the result has over {} MiB: use COPY (…) TO a file, or `aklight sql --local`",
                OUTPUT_BYTES_MAX >> 20
            );
            return Err(io::Error::other(text));
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
