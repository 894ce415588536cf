//! The records through which `aklight sql`, `aklight job` and the program `aklight-jobs` communicate.
//!
//! | topic | payload | written by |
//! |---|---|---|
//! | [`COMMANDS`] | [`JobCommand`]: run, stop or retry a job | clients |
//! | `jobs/status/NAME`; `jobs/status` for queries | [`JobStatus`] | the server |
//! | `jobs/commits/ID`; `jobs/commits` for queries | [`RunCommit`]: the accepted result of each run | the server |
//! | [`STAGED`] | the output of attempts, in chunks | the server |
//! | [`SERVER`] | [`JobsServerLease`]: the active server and its workers | the server |
//! | `jobs/tables/NAME` | the definition of a table | `aklight-jobs` |
//!
//! A job that an account has submitted has its commits, its staged output and its errors below `$jobs/ACCOUNT/`
//! instead, which only that account and administrators may read.
//!
//! Payloads are JSON, except for chunks. All other records have the key [`KEY`], so that they are ordered. The offsets
//! of commands, statuses and leases are compared with each other, so these [`ORDERED_TOPICS`] cannot be claimed by a
//! stream. Definitions are in the stream `state`, which keeps the newest one of each table beyond its retention.
//!
//! A query is a job without a name. All queries share their topics, so that a query creates no new topic.
//!
//! `JobJournal` in the crate `aklight-client` reads and writes these records. `docs/reference/jobs.md` describes them
//! for users.

mod job;
mod records;

pub use job::{Computation, Job, OutputTarget, RowFormat, check_name};
pub use records::{
    JobAction, JobCommand, JobDeadLetter, JobState, JobStatus, JobsServerLease, Position,
    RecordLocation, RunCommit, StageProgress, WorkerStatus, unretried,
};

/// The record key of all records about jobs, except staged output. It keeps them in one partition, and so in order.
pub const KEY: &[u8] = b"jobs";
/// The topic of commands to run, stop or retry a job, which clients send to the jobs server.
pub const COMMANDS: &str = "jobs/orders";
/// The status topic of queries. The status topics of named jobs are below it.
pub const STATUS: &str = "jobs/status";
/// The commit topic of queries. The commit topics of named jobs are below it.
pub const COMMITS: &str = "jobs/commits";
/// The topic of staged output: the output of runs, stored before it is committed.
pub const STAGED: &str = "jobs/staged";
/// The topic of the lease, the record with which a jobs server declares that it is the active one.
pub const SERVER: &str = "jobs/server";
/// The definition of each table is stored in a topic below this one: `jobs/tables/NAME`.
pub const TABLES: &str = "jobs/tables";
/// The topics below `$jobs/ACCOUNT` hold the results of an account's jobs.
pub const PRIVATE: &str = "$jobs";
/// The topic of the certificate with which a server and its workers connect to each other. No account has this name.
pub const WORKER_IDENTITY: &str = "$jobs/~workers";
/// The patterns of the topics that must stay together in one partition.
pub const ORDERED_TOPICS: [&str; 3] = [COMMANDS, "jobs/status/#", SERVER];
