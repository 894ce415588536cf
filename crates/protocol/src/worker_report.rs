//! The report in which a worker (`aklight work`) describes its state.
//!
//! A report is a JSON record of the topic `workers/QUEUE/WORKER`. `/metrics`, the web UI and `aklight top` show the
//! newest report of each topic, unless it is older than [`REPORT_TTL_MS`] or reports that the worker has ended.

use aklight_common::queue::WORKERS_PREFIX;
use serde::{Deserialize, Serialize};

/// The pattern that matches the topics of all reports.
pub const REPORTS_PATTERN: &str = "workers/+/+";

/// The longest time between two reports of a worker.
pub const REPORT_INTERVAL_MS: u64 = 5_000;

/// How long a worker stays listed after its latest report. The time allows for three lost reports, for example while
/// the brokers elect a leader.
pub const REPORT_TTL_MS: u64 = 4 * REPORT_INTERVAL_MS;

/// The state of a worker's circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BreakerState {
    /// The worker receives messages.
    Closed,
    /// The worker receives no messages, because of too many consecutive failures.
    Open,
    /// The worker receives one message at a time, to probe for recovery.
    HalfOpen,
}

impl BreakerState {
    /// Every state.
    pub const ALL: [Self; 3] = [Self::Closed, Self::Open, Self::HalfOpen];

    /// Returns the state as it is written in a report.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Open => "open",
            Self::HalfOpen => "half-open",
        }
    }
}

/// A worker's report of its own state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReport {
    /// When the report was written, in Unix milliseconds by the worker's clock.
    pub ts: u64,
    /// The state of the circuit breaker.
    pub breaker: BreakerState,
    /// The maximum number of commands that run at a time.
    pub jobs: u32,
    /// The number of commands that run now.
    pub running: u32,
    /// The number of commands that have succeeded since the worker started.
    pub done: u64,
    /// The number of commands that have failed since the worker started.
    pub failed: u64,
    /// The reason for the most recent failure of a command.
    pub reason: Option<String>,
    /// Whether this is the worker's last report.
    pub ended: bool,
}

/// Returns the names of the queue and of the worker in the topic of a report.
#[must_use]
pub fn parse_topic(topic: &str) -> Option<(&str, &str)> {
    topic.strip_prefix(WORKERS_PREFIX)?.split_once('/')
}
