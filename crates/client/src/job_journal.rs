//! Reads and writes the records about jobs.
//!
//! The functions that return several records skip those that cannot be decoded. Any client with write access can store
//! such a record, and one bad record must not stop all jobs.

use std::collections::BTreeMap;

use aklight_common::limits::FETCH_RECORDS_DEFAULT;
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern, PatternError};
use aklight_protocol::jobs::{
    COMMANDS, COMMITS, Job, JobAction, JobCommand, JobStatus, JobsServerLease, KEY, Position,
    RunCommit, SERVER, STATUS,
};
use aklight_protocol::wire::ErrorCode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{ClientError, ConnectionPool, FetchRequest, Login, Message, RecordMetadata};

/// `JobJournal::stage` splits a job's output into records of at most this size. Escaping may double the size, and the
/// result must still fit into one line of the protocol.
const CHUNK_BYTES: usize = 256 << 10;

/// How long a [`TopicTailReader`] waits for a record in one request, in milliseconds.
const POLL_WAIT_MS: u64 = 1_000;

/// How far back commands and queries are searched, in milliseconds.
const RECENT_MS: u64 = 24 * 3_600_000;

/// Why a record about jobs was not read or written.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The request has failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A name does not form a valid topic or pattern.
    #[error(transparent)]
    Pattern(#[from] PatternError),
    /// A payload cannot be encoded or decoded.
    #[error("a record about a job is not valid: {0}")]
    Json(serde_json::Error),
    /// A record that a job needs is no longer in the log.
    #[error("retention has deleted a record of {0} that this job needs: run the job again")]
    Deleted(String),
}

// With `#[from]`, a report that lists the causes of an error would show the inner text twice.
impl From<serde_json::Error> for JournalError {
    fn from(error: serde_json::Error) -> Self {
        Self::Json(error)
    }
}

type Result<T> = std::result::Result<T, JournalError>;

/// Reads and writes the records about jobs, such as commands and commits, in one cluster.
#[derive(Debug, Clone)]
pub struct JobJournal {
    /// The connections to the brokers.
    pub pool: ConnectionPool,
}

/// Each method returns an error if no broker executes its request.
impl JobJournal {
    /// Stores `record` as JSON in `topic`. If the request is retried, the record may be stored more than once.
    pub async fn write(&self, topic: &str, record: &(impl Serialize + Sync)) -> Result<Position> {
        let stored = self
            .pool
            .produce(topic, KEY, &serde_json::to_vec(record)?)
            .await?;
        Ok(position_of(&stored))
    }

    /// Stores the status of a job, with the current time. Other accounts can read it, so the error of a job that has an
    /// owner is staged.
    pub async fn write_status(&self, mut status: JobStatus) -> Result<()> {
        status.staged_error.clear();
        if let (Some(owner), Some(error)) = (&status.job.owner, &mut status.error)
            && !error.starts_with(JobStatus::SERVERS_DIED)
        {
            status.staged_error = self.stage(&status.job, error.as_bytes()).await?;
            *error =
                format!("`aklight job status` shows the error to {owner} and to administrators");
        }

        status.ts = self.pool.time_ms().await?;
        self.write(&status.job.status_topic(), &status).await?;
        Ok(())
    }

    /// Returns a status with its staged error, if the client may read that.
    pub async fn with_error(&self, mut status: JobStatus) -> JobStatus {
        if !status.staged_error.is_empty()
            && let Ok(error) = self.read_staged(&status.job, &status.staged_error).await
        {
            status.error = Some(String::from_utf8_lossy(&error).into_owned());
        }
        status
    }

    /// Returns the newest record of each matching topic, with its offset.
    pub async fn latest<T: DeserializeOwned>(&self, pattern: &str) -> Result<Vec<(u64, T)>> {
        Ok(decode_all(self.pool.last(&Pattern::new(pattern)?).await?))
    }

    /// Returns the end offset of each partition.
    pub async fn end_offsets(&self) -> Result<PartitionOffsets> {
        let partitions = self.pool.partitions().await?;
        Ok(partitions
            .into_iter()
            .map(|partition| (partition.id, partition.end))
            .collect())
    }

    /// Like [`Self::end_offsets`], for a job that has read up to `reached`. A partition that the broker does not list
    /// keeps its position unless it was deleted. Otherwise it would be read again from its start if the account lost
    /// and regained the permission to read it.
    pub async fn end_offsets_after(&self, reached: &PartitionOffsets) -> Result<PartitionOffsets> {
        let mut ends = self.end_offsets().await?;
        let unlisted: Vec<_> = reached
            .iter()
            .filter(|(id, _)| !ends.contains(*id))
            .collect();
        for (id, offset) in unlisted {
            let beyond_end = Position {
                partition: id.0,
                offset: u64::MAX,
            };
            let request = fetch_request(COMMITS, beyond_end, 1, 0)?;
            match self.pool.fetch(&request).await {
                Ok(_) => ends.set(id, offset),
                Err(error) if is_deleted_partition(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(ends)
    }

    /// Stores a command for the jobs server to run, stop or retry `job`.
    pub async fn submit_command(&self, action: JobAction, job: &Job) -> Result<Position> {
        let ts = self.pool.time_ms().await?;
        self.write(
            COMMANDS,
            &JobCommand {
                ts,
                action,
                job: job.clone(),
            },
        )
        .await
    }

    /// Returns the lease of the active jobs server, or `None` if no server is active.
    pub async fn active_lease(&self) -> Result<Option<JobsServerLease>> {
        let now_ms = self.pool.time_ms().await?;
        let lease = self
            .latest::<JobsServerLease>(SERVER)
            .await?
            .pop()
            .map(|(_, lease)| lease);
        Ok(lease.filter(|lease| lease.is_live(now_ms)))
    }

    /// Returns the status of each named job.
    pub async fn jobs(&self) -> Result<Vec<JobStatus>> {
        let records = self.latest::<JobStatus>(&format!("{STATUS}/+")).await?;
        Ok(records.into_iter().map(|(_, status)| status).collect())
    }

    /// Returns the position at which the last 24 hours begin in a partition.
    pub async fn recent_start(&self, partition: u32) -> Result<Position> {
        let from_ms = self.pool.time_ms().await?.saturating_sub(RECENT_MS);
        let offsets = self.pool.offsets_for_time(from_ms).await?;
        Ok(Position {
            partition,
            offset: offsets.get(PartitionId(partition)).0,
        })
    }

    /// Returns the newest status of each query of the last 24 hours, in the order of their submission.
    pub async fn queries(&self) -> Result<Vec<JobStatus>> {
        let Some(latest) = self.pool.last(&Pattern::new(STATUS)?).await?.pop() else {
            return Ok(Vec::new());
        };
        let mut reader = self.tail(STATUS, self.recent_start(latest.partition.0).await?);
        let statuses = reader
            .read_until::<JobStatus>(latest.offset.next().0)
            .await?;

        let by_id: BTreeMap<_, _> = statuses
            .into_iter()
            .map(|(_, status)| (status.job.id.clone(), status))
            .collect();
        let mut queries: Vec<_> = by_id.into_values().collect();
        queries.sort_by_key(|query| query.command_offset);
        Ok(queries)
    }

    /// Returns the commits of a named job.
    pub async fn commits(&self, job: &Job) -> Result<Vec<RunCommit>> {
        let records = self
            .pool
            .fetch_all(&Pattern::new(&job.commit_topic())?)
            .await?;
        Ok(decode_all(records)
            .into_iter()
            .map(|(_, commit)| commit)
            .collect())
    }

    /// Returns the last commit of a named job.
    pub async fn last_commit(&self, job: &Job) -> Result<Option<RunCommit>> {
        Ok(self
            .latest(&job.commit_topic())
            .await?
            .pop()
            .map(|(_, commit)| commit))
    }

    /// Stores `commit` as the result of its run, unless the run already has a commit. Returns the commit that is
    /// stored, which may be one that another process wrote earlier.
    pub async fn commit(&self, job: &Job, commit: &RunCommit) -> Result<RunCommit> {
        let producer = job.producer_id();
        let topic = job.commit_topic();
        let payload = serde_json::to_vec(commit)?;
        let payloads = [&payload[..]];
        let stored = self
            .pool
            .produce_once(&producer, commit.run, &topic, KEY, &payloads)
            .await?;
        let stored = stored.ok_or_else(|| JournalError::Deleted(topic.clone()))?;

        let mut committed = Vec::new();
        self.read_into(&mut committed, &topic, position_of(&stored))
            .await?;
        Ok(serde_json::from_slice(&committed)?)
    }

    /// Stores a run's output in the log, split into chunks, and returns the positions of the chunks. The chunks have no
    /// effect until a commit lists them.
    pub async fn stage(&self, job: &Job, bytes: &[u8]) -> Result<Vec<Position>> {
        let mut chunks = Vec::new();
        for chunk in bytes.chunks(CHUNK_BYTES) {
            let stored = self.pool.produce(&job.staged_topic(), b"", chunk).await?;
            chunks.push(position_of(&stored));
        }
        Ok(chunks)
    }

    /// Reads the chunks that `stage` stored at these positions, and returns their bytes joined together.
    pub async fn read_staged(&self, job: &Job, chunks: &[Position]) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for chunk in chunks {
            self.read_into(&mut bytes, &job.staged_topic(), *chunk)
                .await?;
        }
        Ok(bytes)
    }

    async fn read_into(&self, bytes: &mut Vec<u8>, topic: &str, position: Position) -> Result<()> {
        let request = fetch_request(topic, position, 1, 0)?;
        let write = |buffer: &mut Vec<u8>, _, _: &str, payload: &[u8]| buffer.extend(payload);
        match self
            .pool
            .fetch_into(&request, request.offset.next(), write)
            .await
        {
            Ok((payload, _)) if !payload.is_empty() => bytes.extend(payload),
            Err(error) if !is_out_of_range(&error) && !is_deleted_partition(&error) => {
                return Err(error.into());
            }
            _ => return Err(JournalError::Deleted(topic.to_owned())),
        }
        Ok(())
    }

    /// Returns a reader for the records of `topic`, starting at the position `next`.
    #[must_use]
    pub fn tail(&self, topic: &str, next: Position) -> TopicTailReader {
        TopicTailReader {
            pool: self.pool.clone(),
            topic: topic.to_owned(),
            next,
        }
    }
}

/// Reads the records of a topic in one partition as they arrive, and remembers where to continue.
#[derive(Debug)]
pub struct TopicTailReader {
    pool: ConnectionPool,
    topic: String,
    next: Position,
}

impl TopicTailReader {
    /// Returns the next records with their offsets. It returns nothing if no record arrives for a second.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<Vec<(u64, T)>> {
        self.read(POLL_WAIT_MS).await
    }

    /// Reads until the offset `end` is reached, and returns the records. Some records after `end` may be included.
    pub async fn read_until<T: DeserializeOwned>(&mut self, end: u64) -> Result<Vec<(u64, T)>> {
        let mut records = Vec::new();
        while self.next.offset < end {
            records.extend(self.read(0).await?);
        }
        Ok(records)
    }

    async fn read<T: DeserializeOwned>(&mut self, wait_ms: u64) -> Result<Vec<(u64, T)>> {
        let request = fetch_request(&self.topic, self.next, FETCH_RECORDS_DEFAULT, wait_ms)?;
        match self.pool.fetch(&request).await {
            Ok(fetched) => {
                self.next.offset = fetched
                    .next
                    .first()
                    .map_or(self.next.offset, |(_, next)| next.0);
                Ok(decode_all(fetched.messages))
            }
            // The records were deleted or are lost. The reader continues after them.
            Err(error) => match error.resume_offset() {
                Some(resume) if resume > request.offset => {
                    tracing::warn!(topic = self.topic, from = %request.offset, %resume,
                        "records were lost or deleted before they were read");
                    self.next.offset = resume.0;
                    Ok(Vec::new())
                }
                _ => Err(error.into()),
            },
        }
    }
}

const fn position_of(stored: &RecordMetadata) -> Position {
    Position {
        partition: stored.partition.0,
        offset: stored.offset.0,
    }
}

fn fetch_request(topic: &str, position: Position, max: u64, wait_ms: u64) -> Result<FetchRequest> {
    let partition = Some(PartitionId(position.partition));
    let offset = Offset(position.offset);
    Ok(FetchRequest {
        pattern: Pattern::new(topic)?,
        offset,
        partition,
        max,
        wait_ms,
    })
}

fn is_out_of_range(error: &ClientError) -> bool {
    matches!(error, ClientError::Rejected(error) if error.code == ErrorCode::OffsetOutOfRange)
}

fn is_deleted_partition(error: &ClientError) -> bool {
    error.code() == Some(ErrorCode::BadNumber)
}

fn decode_all<T: DeserializeOwned>(messages: Vec<Message>) -> Vec<(u64, T)> {
    let decode = |message: Message| {
        Some((
            message.offset.0,
            serde_json::from_slice(&message.payload).ok()?,
        ))
    };
    messages.into_iter().filter_map(decode).collect()
}

/// If no jobs server is running, `aklight` starts the process `aklight-jobs beside` to run one job. It writes this
/// message to the standard input of that process.
#[derive(Debug, Serialize, Deserialize)]
pub struct LocalJobInput {
    /// The addresses of the brokers.
    pub brokers: Vec<String>,
    /// The user's login.
    pub login: Login,
    /// The job.
    pub job: Job,
    /// The command to execute, given as the offset of its record and its action. `None` for a query whose result goes
    /// to standard output.
    pub command: Option<(u64, JobAction)>,
}
