//! The state of the cluster, the queues and the jobs, as a broker reported it. Does no I/O.

use std::collections::BTreeMap;

use aklight_client::{ClusterInfo, Message};
use aklight_common::queue::QueueView;
use aklight_protocol::api::{ClusterView, LatestRecords, RecordView};
use aklight_protocol::jobs::{JobStatus, JobsServerLease};
use aklight_protocol::worker_report::{WorkerReport, parse_topic};
use serde::Deserialize;

/// Two descriptions of the cluster: the one that clients get (`info`), and the brokers' internal state (`view`).
#[derive(Debug, Default)]
pub struct ClusterSnapshot {
    /// The information that every broker gives over the line protocol.
    pub info: ClusterInfo,
    /// The state of the cluster, as one broker reports it over HTTP. `None` if no broker responded over HTTP,
    /// or if the response was about another cluster.
    pub view: Option<ClusterView>,
    /// When the information was requested, in Unix milliseconds.
    pub at_ms: u64,
}

/// A queue worker (`aklight work`) that has recently written a status report.
#[derive(Debug)]
pub struct QueueWorker {
    pub queue: String,
    pub name: String,
    /// The worker's newest status report.
    pub report: WorkerReport,
}

impl QueueWorker {
    /// Returns `None` if the record is not a report, or if its worker has ended.
    fn from_record(record: &RecordView) -> Option<Self> {
        let (queue, name) = parse_topic(&record.topic)?;
        let report = WorkerReport::deserialize(&record.payload).ok()?;
        if report.ended {
            return None;
        }
        Some(Self {
            queue: queue.to_owned(),
            name: name.to_owned(),
            report,
        })
    }
}

/// All queues and workers that the user may see.
#[derive(Debug)]
pub struct QueuesSnapshot {
    /// The queues, ordered by name.
    pub queues: Vec<QueueView>,
    /// The workers, ordered by queue and name. `None` if the reports could not be read.
    pub workers: Option<Vec<QueueWorker>>,
}

impl QueuesSnapshot {
    /// `reports` holds the newest record of each worker, or is `None` if these could not be read.
    pub fn new(queues: Vec<QueueView>, reports: Option<&LatestRecords>) -> Self {
        let workers = reports.map(|reports| {
            reports
                .records
                .iter()
                .filter_map(QueueWorker::from_record)
                .collect()
        });
        Self { queues, workers }
    }
}

/// The state of the jobs server, according to its lease record.
#[derive(Debug)]
pub enum ServerState {
    /// A server holds this lease.
    Present(JobsServerLease),
    /// No server runs.
    Absent,
    /// The user may not read the lease.
    Hidden,
}

impl ServerState {
    fn from_leases(leases: &[Message], now_ms: u64) -> Self {
        let Some(newest) = leases.last() else {
            return Self::Absent;
        };
        match serde_json::from_slice::<JobsServerLease>(&newest.payload) {
            Ok(lease) if lease.is_live(now_ms) => Self::Present(lease),
            _ => Self::Absent,
        }
    }
}

/// All jobs that the user may see, and their server.
#[derive(Debug)]
pub struct JobsSnapshot {
    /// Maps the name of each job to its status. The name is the last level of the status record's topic.
    pub jobs: BTreeMap<String, JobStatus>,
    pub server: ServerState,
}

impl JobsSnapshot {
    /// Reads the newest records of `jobs/status/+` and `jobs/server`. Malformed records are left out. `leases` is
    /// `None` if the user may not read `jobs/server`, which holds the server's lease.
    ///
    /// The lease's expiry is checked only once, against `now_ms`. If it were checked again when the page is drawn, a
    /// slow reply from the broker would make the lease look expired.
    pub fn new(statuses: &[Message], leases: Option<&[Message]>, now_ms: u64) -> Self {
        let mut jobs = BTreeMap::new();
        for message in statuses {
            if let Some((_, name)) = message.topic.as_str().rsplit_once('/')
                && let Ok(status) = serde_json::from_slice::<JobStatus>(&message.payload)
            {
                jobs.insert(name.to_owned(), status);
            }
        }

        let server = match leases {
            Some(leases) => ServerState::from_leases(leases, now_ms),
            None => ServerState::Hidden,
        };
        Self { jobs, server }
    }
}
