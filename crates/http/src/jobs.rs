//! `/jobs` and `/sql`: shows, stops and retries jobs, and runs queries, on a jobs server.
//!
//! The broker runs nothing itself. It writes the commands and reads the results that `aklight_protocol::jobs`
//! describes, with the permissions of the client.

use aklight_common::record::Record;
use aklight_common::{Offset, PartitionId};
use aklight_protocol::api::DoneResponse;
use aklight_protocol::jobs::{
    COMMANDS, Computation, Job, JobAction, JobCommand, JobDeadLetter, JobState, JobStatus,
    JobsServerLease, KEY, OutputTarget, Position, RowFormat, RunCommit, SERVER, STATUS, check_name,
    unretried,
};
use aklight_store::StoreHandle;
use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::AuthenticatedStore;
use crate::api::ReadContext;
use crate::api::latest::{latest_json, parse_patterns};
use crate::body::{done_response, read_secret_json};
use crate::problem::Problem;

/// How much of a partition's log one request reads, in bytes.
const READ_BYTES_MAX: usize = 64 << 20;

/// The number of chunks of a result that a response holds. A chunk has 256 KiB.
const CHUNKS_MAX: usize = 16;

const DEAD_LETTERS_MAX: usize = 200;

fn conflict(text: impl ToString) -> Problem {
    Problem::new(StatusCode::CONFLICT, text)
}

async fn submit(
    store: &StoreHandle,
    action: JobAction,
    job: Job,
) -> Result<(PartitionId, Offset), Problem> {
    let ts = store.now_ms();
    let lease = latest_json(store, &[SERVER], &store.request_budget())
        .await?
        .pop();
    let is_server_running = lease
        .and_then(|record| JobsServerLease::deserialize(record.payload).ok())
        .is_some_and(|lease| lease.is_live(ts));
    if !is_server_running {
        return Err(conflict(
            "no jobs server is running: start one with `aklight-jobs server`",
        ));
    }

    let payload = serde_json::to_vec(&JobCommand { ts, action, job }).map_err(Problem::internal)?;
    store
        .write_all(&[Record::new(COMMANDS, KEY, &payload)])
        .await?
        .pop()
        .ok_or_else(|| Problem::internal("the command has no offset"))
}

async fn find_job(store: &StoreHandle, name: &str) -> Result<JobStatus, Problem> {
    check_name(name).map_err(Problem::bad_request)?;
    let topic = format!("{STATUS}/{name}");
    let record = latest_json(store, &[&topic], &store.request_budget())
        .await?
        .pop();
    let status = record.and_then(|record| JobStatus::deserialize(record.payload).ok());
    status.ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, format!("there is no job {name}")))
}

/// Returns the payload at a position, if its record has this topic. It blocks.
fn read_at(
    store: &StoreHandle,
    topic: &str,
    partition: u32,
    offset: u64,
) -> Result<Vec<u8>, Problem> {
    let mut payload = None;
    store.read_forward(
        &parse_patterns(&[topic])?,
        PartitionId(partition),
        Offset(offset),
        1,
        &mut |record_offset, record| {
            payload = (record_offset.0 == offset).then(|| record.payload.to_vec());
            false
        },
    )?;
    payload.ok_or_else(|| {
        Problem::new(
            StatusCode::NOT_FOUND,
            format!("there is no such record of {topic}"),
        )
    })
}

fn read_staged(store: &StoreHandle, job: &Job, chunks: &[Position]) -> Result<String, Problem> {
    let chunks = chunks
        .iter()
        .take(CHUNKS_MAX)
        .map(|chunk| read_at(store, &job.staged_topic(), chunk.partition, chunk.offset))
        .collect::<Result<Vec<_>, _>>()?;
    Ok(String::from_utf8_lossy_owned(chunks.concat()))
}

/// Returns the error of a job, with its details if the client may read them.
fn error_of(store: &StoreHandle, status: &JobStatus) -> Option<String> {
    let staged = read_staged(store, &status.job, &status.staged_error).ok();
    staged
        .filter(|text| !text.is_empty())
        .or_else(|| status.error.clone())
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct JobFailures {
    /// Why the job has failed, or why its run is being repeated.
    error: Option<String>,
    /// At most 200 of the inputs that have failed and were not retried. Each has `command`, `record` and `error`.
    #[cfg_attr(test, schema(value_type = Vec<Object>))]
    dead_letters: Vec<JobDeadLetter>,
    /// Whether the list may be incomplete: it has reached its limit, or the job's commits are too many or partly lost.
    is_truncated: bool,
}

/// Returns the error and the dead letters of a job. Only its owner and administrators may read them.
#[cfg_attr(test, utoipa::path(get, path = "/jobs/{name}/failures", params(("name" = String, Path, example = "word-count")),
    responses((status = 200, description = "The failures", body = JobFailures))))]
pub(crate) async fn failures(
    AuthenticatedStore(store): AuthenticatedStore,
    context: ReadContext,
    Path(name): Path<String>,
) -> Result<Response, Problem> {
    let status = find_job(&store, &name).await?;
    let patterns = parse_patterns(&[&status.job.commit_topic()])?;
    let read = context.read(patterns.clone(), move |store, _| {
        let mut commits = Vec::<RunCommit>::new();
        let is_complete = store
            .time_range_reader(&patterns, 0, READ_BYTES_MAX)?
            .read(&(0..u64::MAX), &mut |_, _, record| {
                commits.extend(serde_json::from_slice(record.payload).ok());
            })?;

        let mut remaining = unretried(commits)
            .into_iter()
            .flat_map(|commit| commit.dead);
        let dead_letters = remaining.by_ref().take(DEAD_LETTERS_MAX).collect();
        serde_json::to_vec(&JobFailures {
            error: error_of(store, &status),
            dead_letters,
            is_truncated: !is_complete || remaining.next().is_some(),
        })
        .map_err(Problem::internal)
    });
    read.await
}

/// Stops a job.
#[cfg_attr(test, utoipa::path(post, path = "/jobs/{name}/stop", params(("name" = String, Path, example = "word-count")),
    responses((status = 200, description = "The server has been asked to", body = DoneResponse),
        (status = 409, description = "The job or the jobs server is not running"))))]
pub(crate) async fn stop(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(name): Path<String>,
) -> Result<Json<DoneResponse>, Problem> {
    let status = find_job(&store, &name).await?;
    if status.state != JobState::Running {
        return Err(conflict(format!("the job {name} is not running")));
    }
    submit(&store, JobAction::Stop, status.job).await?;
    store.audit(&format!("stop the job {name}"));
    Ok(done_response(format!("the job {name} is being stopped")))
}

/// Continues a job that has failed or was stopped, and repeats its runs that have dead letters.
#[cfg_attr(test, utoipa::path(post, path = "/jobs/{name}/retry", params(("name" = String, Path, example = "word-count")),
    responses((status = 200, description = "The server has been asked to", body = DoneResponse),
        (status = 409, description = "There is nothing to retry, or no jobs server is running"))))]
pub(crate) async fn retry(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(name): Path<String>,
) -> Result<Json<DoneResponse>, Problem> {
    let status = find_job(&store, &name).await?;
    status
        .check_retry()
        .map_err(|reason| conflict(format!("the job {name} {reason}")))?;
    submit(&store, JobAction::Retry, status.job).await?;
    store.audit(&format!("retry the job {name}"));
    Ok(done_response(format!("the job {name} is being retried")))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewSqlQuery {
    /// The statements, separated by semicolons. The result is that of the last one.
    #[cfg_attr(test, schema(example = "show tables"))]
    sql: String,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SqlQueryStatus {
    /// Names the query in the other requests.
    id: String,
    /// `running`, `done`, `failed` or `stopped`.
    state: &'static str,
    error: Option<String>,
    /// The result as CSV with a header, once the query is done.
    csv: Option<String>,
    /// Whether `csv` ends after 4 MiB, in the middle of the result.
    is_truncated: bool,
}

/// Starts a SQL query on the jobs server.
#[cfg_attr(test, utoipa::path(post, path = "/sql", request_body = NewSqlQuery,
    responses((status = 200, description = "The query is submitted", body = SqlQueryStatus),
        (status = 409, description = "No jobs server is running"))))]
pub(crate) async fn start_query(
    AuthenticatedStore(store): AuthenticatedStore,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<SqlQueryStatus>, Problem> {
    let NewSqlQuery { sql } = read_secret_json(&headers, &body, "the field sql")?;
    let job = Job {
        id: Job::new_id(None),
        name: None,
        work: Computation::Sql {
            sql,
            from: None,
            last: None,
            verify: false,
        },
        into: OutputTarget::Client,
        format: RowFormat::Csv,
        every_ms: None,
        ends: store
            .partitions()
            .with_live_leaders()
            .await
            .into_iter()
            .map(|partition| (partition.id, partition.end))
            .collect(),
        dir: "/".into(),
        owner: store.principal().account_name().map(str::to_owned),
    };

    let (partition, offset) = submit(&store, JobAction::Run, job).await?;
    Ok(Json(SqlQueryStatus {
        id: format!("{partition}-{offset}"),
        state: JobState::Running.as_str(),
        ..SqlQueryStatus::default()
    }))
}

/// A query and the position of its command, which is its id.
struct SubmittedQuery {
    job: Job,
    partition: PartitionId,
    offset: Offset,
}

/// Returns the query with this id. It blocks.
fn find_query(store: &StoreHandle, id: &str) -> Result<SubmittedQuery, Problem> {
    let missing = || Problem::new(StatusCode::NOT_FOUND, "there is no such query");
    let position = id
        .split_once('-')
        .and_then(|(partition, offset)| partition.parse().ok().zip(offset.parse().ok()));
    let (partition, offset) = position.ok_or_else(missing)?;

    let payload = read_at(store, COMMANDS, partition, offset)?;
    let command = serde_json::from_slice::<JobCommand>(&payload).ok();
    match command {
        Some(command) if command.job.name.is_none() => Ok(SubmittedQuery {
            job: command.job,
            partition: PartitionId(partition),
            offset: Offset(offset),
        }),
        _ => Err(missing()),
    }
}

/// Returns the state of a query, and its result once it is done.
#[cfg_attr(test, utoipa::path(get, path = "/sql/{id}", params(("id" = String, Path, example = "0-17")),
    responses((status = 200, description = "The query", body = SqlQueryStatus),
        (status = 409, description = "The query is too old"))))]
pub(crate) async fn query_status(
    context: ReadContext,
    Path(id): Path<String>,
) -> Result<Response, Problem> {
    let read = context.read(parse_patterns(&["jobs/#", "$jobs/#"])?, move |store, _| {
        let SubmittedQuery {
            job,
            partition,
            offset,
        } = find_query(store, &id)?;
        let end = store
            .partitions()
            .get(partition)
            .map_or(offset, |view| view.end);

        let mut last = None;
        let next = store.read_forward(
            &parse_patterns(&[STATUS])?,
            partition,
            offset,
            READ_BYTES_MAX,
            &mut |_, record| {
                let status = serde_json::from_slice::<JobStatus>(record.payload).ok();
                last = status
                    .filter(|status| status.job.id == job.id && status.state != JobState::Running);
                last.is_none()
            },
        )?;

        let mut response = SqlQueryStatus {
            id,
            state: JobState::Running.as_str(),
            ..SqlQueryStatus::default()
        };
        match last {
            Some(status) => {
                response.state = status.state.as_str();
                response.error = error_of(store, &status);
                if status.state == JobState::Done {
                    response.csv = Some(read_staged(store, &job, &status.output)?);
                }
                response.is_truncated = status.output.len() > CHUNKS_MAX;
            }
            None if next < end => {
                return Err(conflict(
                    "too many records have followed this query: run it with `aklight sql`",
                ));
            }
            None => {}
        }
        Ok(json!(response).to_string().into_bytes())
    });
    read.await
}

/// Stops a query.
#[cfg_attr(test, utoipa::path(delete, path = "/sql/{id}", params(("id" = String, Path, example = "0-17")),
    responses((status = 200, description = "The server has been asked to", body = DoneResponse),
        (status = 409, description = "No jobs server is running"))))]
pub(crate) async fn stop_query(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(id): Path<String>,
) -> Result<Json<DoneResponse>, Problem> {
    let query = aklight_store::run_blocking(|| find_query(&store, &id))?;
    submit(&store, JobAction::Stop, query.job).await?;
    Ok(done_response("the query is being stopped"))
}
