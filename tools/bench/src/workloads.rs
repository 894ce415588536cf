//! The workloads of the bench. Each row of the report has one workload, which defines what the compared systems do and
//! what is measured.
//!
//! A workload returns the figures of one round. It fails if the measured system fails or loses a record.

pub mod agent;
pub mod crash_recovery;
pub mod delivery_latency;
pub mod failover;
pub mod fanout;
pub mod footprint;
pub mod ingest;
pub mod pubsub;
pub mod queue;
pub mod readback;
pub mod round_trip;
pub mod scaling;
pub mod slow_subscriber;
pub mod sqs;
pub mod sse;

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use crate::receiver::RecordReceiver;
use crate::record_generator::RecordGenerator;
use crate::sender::{RecordSender, SendStats};
use crate::server::{ServerGroup, ServerTuning};
use crate::sizes::WorkloadSizes;
use crate::systems::{Durability, LoadShard, ReadSelection, SystemDriver};
use crate::usage::CpuTime;

/// How long a new cluster may take to elect a leader, and the pause between two checks.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The unit of a figure, which also determines whether more or less is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    /// A rate per second. More is better.
    PerSecond,
    /// Microseconds. Less is better for this unit and for all following ones except `Records`.
    Micros,
    Millis,
    /// Millions of bytes.
    Megabytes,
    Bytes,
    /// Percent of one CPU.
    Percent,
    /// A count of lost records.
    Lost,
    /// A number of records, for which neither more nor less is better.
    Records,
    /// A number of failures.
    Times,
    /// A number of processes.
    Processes,
}

impl Unit {
    /// Returns the unit as it is written after a number.
    pub fn symbol(self) -> &'static str {
        match self {
            Self::PerSecond => "/s",
            Self::Micros => "µs",
            Self::Millis => "ms",
            Self::Megabytes => "MB",
            Self::Bytes => "B",
            Self::Percent => "%",
            Self::Lost | Self::Records => "records",
            Self::Times => "times",
            Self::Processes => "processes",
        }
    }

    /// Whether a figure meets its goal.
    pub fn meets_goal(self, value: f64, goal: f64) -> bool {
        if self.higher_is_better() {
            value >= goal
        } else {
            value <= goal
        }
    }

    /// Whether two systems can be compared by the ratio of their figures in this unit.
    pub fn is_comparable(self) -> bool {
        self.is_charted() && !matches!(self, Self::Megabytes | Self::Bytes)
    }

    /// Whether figures in this unit are drawn in charts. Counts are not drawn, because their exact values
    /// matter.
    pub fn is_charted(self) -> bool {
        !matches!(
            self,
            Self::Lost | Self::Records | Self::Times | Self::Processes
        )
    }

    pub fn higher_is_better(self) -> bool {
        self == Self::PerSecond
    }
}

/// A value that was measured in one round of the benchmark, with its name and unit.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Measurement {
    pub name: &'static str,
    pub value: f64,
    pub unit: Unit,
}

pub fn measure(name: &'static str, value: f64, unit: Unit) -> Measurement {
    Measurement { name, value, unit }
}

pub fn megabytes(name: &'static str, bytes: u64) -> Measurement {
    measure(name, to_f64(bytes) / 1e6, Unit::Megabytes)
}

pub const SERVER_CPU: &str = "server CPU per record";
pub const CLIENT_CPU: &str = "client CPU per record";
/// The name of the figure for the server's CPU time per message. Rows that have a goal for this time use this
/// name, so that the report shows the figure on a line of its own.
pub const MESSAGE_CPU: &str = "CPU per message";
pub const PEAK_MEMORY: &str = "peak memory";

/// The state of one system during one measurement (a row of the report). It is kept between the rounds of the
/// measurement.
pub struct WorkloadContext<'a> {
    pub driver: &'a dyn SystemDriver,
    pub durability: Durability,
    pub tuning: ServerTuning,
    pub sizes: &'a WorkloadSizes,
    pub load: Arc<RecordGenerator>,
    /// The running servers, if they are kept from one round to the next.
    pub servers: Option<ServerGroup<'a>>,
    /// The number of records that the running servers store.
    pub stored: u64,
}

impl<'a> WorkloadContext<'a> {
    pub fn start(&self, server_count: usize) -> Result<ServerGroup<'a>> {
        ServerGroup::start(self.driver, self.durability, self.tuning, server_count)
    }

    /// Returns the index of the server that leads the records, as soon as `server` knows one. A new cluster may have
    /// none for a moment even after it has accepted records.
    pub fn wait_for_leader(&self, server: SocketAddr) -> Result<usize> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            if let Some(leader) = self.driver.leader(server)? {
                return Ok(leader);
            }
            ensure!(Instant::now() < deadline, "the cluster has no leader");
            sleep(LEADER_POLL_INTERVAL);
        }
    }

    /// Opens a connection to the first server. This one connection sends all records of the workload.
    pub fn sender(&self, servers: &ServerGroup<'_>) -> Result<RecordSender> {
        RecordSender::connect(
            servers.address(0),
            self.driver.publisher(&self.load, LoadShard::ALL),
        )
    }

    /// Opens a connection to the first server that reads the selected records.
    pub fn receiver(
        &self,
        servers: &ServerGroup<'_>,
        selection: ReadSelection,
    ) -> Result<RecordReceiver> {
        let codec = self.driver.read_codec(&self.load, selection);
        RecordReceiver::connect(
            servers.address(0),
            codec.context("it cannot read these records")?,
        )
    }
}

/// Returns three figures: the server's CPU time per record (counted since `before`), the client's
/// CPU time per record, and the server's peak memory.
pub fn costs(servers: &ServerGroup<'_>, before: &CpuTime, sent: &SendStats) -> [Measurement; 3] {
    let records = to_f64(sent.records).max(1.0);
    let server = servers.cpu().seconds_since(before);
    [
        measure(SERVER_CPU, server * 1e6 / records, Unit::Micros),
        measure(
            CLIENT_CPU,
            sent.client_cpu_seconds * 1e6 / records,
            Unit::Micros,
        ),
        megabytes(PEAK_MEMORY, servers.memory().peak),
    ]
}

/// Returns the 50th, 99th and 99.9th percentile of a histogram of nanoseconds.
pub fn percentiles(latencies: &hdrhistogram::Histogram<u64>) -> [Measurement; 3] {
    [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)].map(|(name, quantile)| {
        measure(
            name,
            to_f64(latencies.value_at_quantile(quantile)) / 1e3,
            Unit::Micros,
        )
    })
}

#[expect(
    clippy::cast_precision_loss,
    reason = "counts of a run are far below 2^53"
)]
pub fn to_f64(count: u64) -> f64 {
    count as f64
}
