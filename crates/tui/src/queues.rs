//! Queues and their workers, read from a broker's responses over HTTP. Does no I/O.

use aklight_common::queue::QueueView;
use aklight_protocol::worker::{WorkerReport, parse_topic};
use serde::Deserialize;
use serde_json::Value;

/// A queue worker (`aklight work`) that has recently written a status report.
#[derive(Debug)]
pub struct QueueWorker {
    /// The name of the queue that the worker serves.
    pub queue: String,
    /// The name of the worker.
    pub name: String,
    /// The worker's newest status report.
    pub report: WorkerReport,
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
    /// Reads the responses of `/messages/queues` and `/api/last`. A record that is not a report is left out.
    pub fn new(queues: &Value, reports: Option<&Value>) -> serde_json::Result<Self> {
        let worker = |record: &Value| {
            let (queue, name) = parse_topic(record["topic"].as_str()?)?;
            let report =
                WorkerReport::deserialize(&record["payload"]).ok().filter(|it| !it.ended)?;
            Some(QueueWorker { queue: queue.to_owned(), name: name.to_owned(), report })
        };
        let records = reports.and_then(|reports| reports["records"].as_array());
        let workers = records.map(|records| records.iter().filter_map(worker).collect());
        Ok(Self { queues: Vec::deserialize(&queues["queues"])?, workers })
    }
}
