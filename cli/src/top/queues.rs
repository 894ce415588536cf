//! Queues and their workers, read from a broker's answers over HTTP. Does no I/O.

use aklight_common::queue::QueueView;
use aklight_common::worker::{Report, names_in};
use serde::Deserialize;
use serde_json::Value;

/// A queue worker (`aklight work`) that has recently written a status report.
#[derive(Debug)]
pub struct Worker {
    /// The name of the queue that the worker serves.
    pub queue: String,
    /// The name of the worker.
    pub name: String,
    /// The worker's newest status report.
    pub report: Report,
}

/// All queues and workers that the user may see.
#[derive(Debug)]
pub struct Queues {
    /// The queues, ordered by name.
    pub queues: Vec<QueueView>,
    /// The workers, ordered by queue and name. `None` if the reports could not be read.
    pub workers: Option<Vec<Worker>>,
}

impl Queues {
    /// Reads the answers of `/messages/queues` and `/api/last`. A record that is not a report is left out.
    pub fn new(queues: &Value, reports: Option<&Value>) -> serde_json::Result<Self> {
        let worker = |record: &Value| {
            let (queue, name) = names_in(record["topic"].as_str()?)?;
            let report = Report::deserialize(&record["payload"]).ok().filter(|it| !it.ended)?;
            Some(Worker { queue: queue.to_owned(), name: name.to_owned(), report })
        };
        let records = reports.and_then(|reports| reports["records"].as_array());
        let workers = records.map(|records| records.iter().filter_map(worker).collect());
        Ok(Self { queues: Vec::deserialize(&queues["queues"])?, workers })
    }
}
