//! The rows of the report. Each row defines a measurement, the systems that take part, and AKLight's goals.
//!
//! Most goals are multiples of another system's figure in the same run. The other goals are fixed figures.
//!
//! Some goals compare AKLight with Iggy, another message broker, which the bench does not run. Iggy was
//! measured by hand in one session (`docs/benchmarks/iggy.md`). These goals are therefore converted to multiples
//! of a system that the bench does run.
//!
//! The goals for reading back, for memory and for recovery assume two million stored records, as in the
//! `full` run. The `quick` run stores only a tenth as many.

use anyhow::Result;

use self::GoalTarget::{Absolute, Best, Times};
use crate::systems::Durability::{self, Cached, Synced};
use crate::workloads::agent::AgentContext;
use crate::workloads::{
    MESSAGE_CPU, Measurement, WorkloadContext, agent, failover, fanout, footprint, ingest, kill,
    live, queue, readback, scaling, single, slow, sqs, sse,
};

/// A row of the report: one kind of work, which is measured with several systems.
pub struct ReportRow {
    /// The row's name on the command line.
    pub key: &'static str,
    /// The row's name in the report.
    pub title: &'static str,
    pub durability: Durability,
    /// Whether servers are configured for low latency and not for high throughput.
    pub low_latency: bool,
    /// Whether the row takes too long for the quick run.
    pub is_full_only: bool,
    pub systems: &'static [&'static str],
    pub workload: Workload,
    pub goals: &'static [Goal],
}

/// The function that runs one round of the measurement for a row of the report, and returns the measured figures.
#[derive(Clone, Copy)]
pub enum Workload {
    /// Measures servers under a load.
    Servers(fn(&mut WorkloadContext<'_>) -> Result<Vec<Measurement>>),
    /// Measures monitoring agents, such as collectd. They need no load.
    Agents(fn(&mut AgentContext<'_>) -> Result<Vec<Measurement>>),
}

/// A target value for one of AKLight's measured results.
pub struct Goal {
    /// The name of the AKLight configuration that the goal applies to.
    pub system: &'static str,
    /// The name of the measured value that the goal applies to, such as `records`.
    pub measure: &'static str,
    pub target: GoalTarget,
}

/// The value of a goal: a minimum if more is better, and a maximum if less is better.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum GoalTarget {
    /// A multiple of the best result of any other system in the same row of the report.
    Best(f64),
    /// A multiple of the result of the named system.
    Times(f64, &'static str),
    /// An absolute value that does not depend on the results of other systems.
    Absolute(f64),
}

const fn goal(system: &'static str, measure: &'static str, target: GoalTarget) -> Goal {
    Goal { system, measure, target }
}

const fn row(
    key: &'static str,
    title: &'static str,
    durability: Durability,
    systems: &'static [&'static str],
    workload: fn(&mut WorkloadContext<'_>) -> Result<Vec<Measurement>>,
    goals: &'static [Goal],
) -> ReportRow {
    let workload = Workload::Servers(workload);
    ReportRow {
        key,
        title,
        durability,
        low_latency: false,
        is_full_only: false,
        systems,
        workload,
        goals,
    }
}

impl ReportRow {
    const fn with_low_latency(self) -> Self {
        Self { low_latency: true, ..self }
    }

    const fn full_only(self) -> Self {
        Self { is_full_only: true, ..self }
    }
}

const AKLIGHT: &str = "aklight";
const CUMULATIVE: &str = "aklight cumulative";
const ONE_PARTITION: &str = "aklight one partition";
const MQTT: &str = "aklight mqtt qos 1";
const KAFKA: &str = "aklight kafka";
const STREAMS: &str = "redis streams";
const STREAM: &str = "redis stream";
const PUBSUB: &str = "redis pub/sub";
const JETSTREAM: &str = "nats jetstream";
const CORE: &str = "nats core";
const QOS_0: &str = "mosquitto qos 0";
const QOS_1: &str = "mosquitto qos 1";
const PRODUCER: &str = "aklight producer";
const COLLECTD: &str = "collectd";
const NODE_EXPORTER: &str = "node exporter";

/// The names of the systems that can push records to subscribers.
const LIVE: &[&str] = &[AKLIGHT, MQTT, KAFKA, STREAM, PUBSUB, JETSTREAM, CORE, QOS_0, QOS_1];

/// Returns the rows of all scenarios, in the order of the report.
pub fn all() -> impl Iterator<Item = &'static ReportRow> {
    ROWS.iter().chain(QUEUE_ROWS)
}

/// The rows of the runs `quick` and `full`.
pub const ROWS: &[ReportRow] = &[
    row(
        "ingest-synced",
        "ingest, fsync before ACK",
        Synced,
        &[AKLIGHT, CUMULATIVE, MQTT, KAFKA, STREAMS],
        |ctx| ingest::run(ctx, 1),
        &[
            goal(AKLIGHT, "records", Times(12.0, STREAMS)),
            // The goal is 3 times the rate of Iggy (another message broker) with fsync. Iggy reaches 6 times
            // the rate of Redis with `appendfsync always`, so the goal is 18 times the rate of Redis.
            goal(CUMULATIVE, "records", Times(18.0, STREAMS)),
        ],
    ),
    row(
        "ingest-cached",
        "ingest, page cache",
        Cached,
        &[AKLIGHT, CUMULATIVE, MQTT, KAFKA, STREAMS, JETSTREAM, QOS_1],
        |ctx| ingest::run(ctx, 1),
        &[
            // The goal is 1.5 times the rate of Iggy (another message broker) in write-through mode. Iggy reaches 6.2
            // times the rate of Redis (`STREAMS`), so the goal is 1.5 × 6.2 = 9.3 times the rate of Redis.
            goal(AKLIGHT, "records", Times(9.3, STREAMS)),
            goal(CUMULATIVE, "records", Times(15.0, STREAMS)),
        ],
    ),
    row(
        "single-cached",
        "one record in flight, page cache",
        Cached,
        &[AKLIGHT, MQTT, KAFKA, STREAMS, JETSTREAM, QOS_1],
        |ctx| single::run(ctx, 1),
        &[goal(AKLIGHT, "p50", Best(0.95)), goal(AKLIGHT, "p99", Best(1.0))],
    ),
    row(
        "single-synced",
        "one record in flight, fsync",
        Synced,
        &[AKLIGHT, STREAMS],
        |ctx| single::run(ctx, 1),
        &[goal(AKLIGHT, "p50", Times(1.0, STREAMS)), goal(AKLIGHT, "p99", Times(1.0, STREAMS))],
    ),
    row(
        "read-all",
        "read everything back",
        Cached,
        &[AKLIGHT, KAFKA, STREAMS, JETSTREAM],
        readback::all,
        // The goal is to be 1.5 times as fast as Iggy, another message broker. With 10,000 records in each poll, Iggy
        // is 5.1 times as fast as Redis. So the goal is 7.6 times the rate of Redis (`STREAMS`).
        &[goal(AKLIGHT, "records", Times(7.6, STREAMS))],
    ),
    row(
        "read-topic",
        "read one topic of 1,000",
        Cached,
        &[AKLIGHT, STREAMS, JETSTREAM],
        readback::topic,
        &[goal(AKLIGHT, "time", Absolute(2.5))],
    ),
    row(
        "read-quarter",
        "read a quarter of the records by wildcard",
        Cached,
        &[AKLIGHT, JETSTREAM],
        readback::quarter,
        &[goal(AKLIGHT, "records", Times(10.0, JETSTREAM))],
    ),
    row(
        "live",
        "live at 10,000/s",
        Cached,
        LIVE,
        live::one_subscriber,
        &[goal(AKLIGHT, "p50", Times(1.0, PUBSUB)), goal(AKLIGHT, "p99", Times(1.0, PUBSUB))],
    )
    .with_low_latency(),
    row(
        "live-synced",
        "live at 10,000/s, fsync",
        Synced,
        &[AKLIGHT, STREAM],
        live::one_subscriber,
        &[],
    )
    .with_low_latency(),
    row(
        "fanout-10",
        "one producer, 10 subscribers",
        Cached,
        LIVE,
        |ctx| fanout::run(ctx, 10),
        &[goal(AKLIGHT, "deliveries", Times(1.5, PUBSUB))],
    ),
    row(
        "fanout-100",
        "one producer, 100 subscribers",
        Cached,
        LIVE,
        |ctx| fanout::run(ctx, 100),
        &[],
    )
    .full_only(),
    row(
        "slow-reader",
        "9 of 10 subscribers, one stops reading",
        Cached,
        &[AKLIGHT, STREAM, PUBSUB, JETSTREAM, CORE],
        slow::one_stops,
        &[],
    ),
    row(
        "footprint",
        "memory, disk, start",
        Cached,
        &[AKLIGHT, STREAMS, JETSTREAM, QOS_1],
        footprint::server,
        &[
            goal(AKLIGHT, "start", Absolute(15.0)),
            goal(AKLIGHT, "memory idle", Absolute(24.0)),
            goal(AKLIGHT, "memory after", Absolute(32.0)),
            goal(AKLIGHT, "disk a record", Absolute(132.0)),
            goal(AKLIGHT, "back after kill", Absolute(30.0)),
        ],
    ),
    row(
        "kill-synced",
        "kill -9 in the middle of ingest, fsync before ACK",
        Synced,
        &[AKLIGHT, CUMULATIVE, STREAMS],
        kill::during_ingest,
        &[goal(AKLIGHT, "lost", Absolute(0.0)), goal(CUMULATIVE, "lost", Absolute(0.0))],
    ),
    row(
        "kill-cached",
        "kill -9 in the middle of ingest, page cache",
        Cached,
        &[AKLIGHT, CUMULATIVE, STREAMS],
        kill::during_ingest,
        &[goal(AKLIGHT, "lost", Absolute(0.0)), goal(CUMULATIVE, "lost", Absolute(0.0))],
    ),
    // In the rows with three brokers, AKLight syncs each record before the acknowledgement. NATS 2.9 cannot do that.
    row(
        "cluster",
        "three brokers, fsync, pipelined",
        Synced,
        &[AKLIGHT, CUMULATIVE, JETSTREAM],
        |ctx| ingest::run(ctx, 3),
        &[goal(AKLIGHT, "records", Times(10.0, JETSTREAM))],
    ),
    row(
        "cluster-single",
        "three brokers, fsync, one record in flight",
        Synced,
        &[AKLIGHT, JETSTREAM],
        |ctx| single::run(ctx, 3),
        &[goal(AKLIGHT, "p50", Times(1.5, JETSTREAM))],
    ),
    row(
        "failover",
        "time without ACKs after kill -9 of a leader",
        Synced,
        &[ONE_PARTITION, JETSTREAM],
        failover::downtime,
        &[goal(ONE_PARTITION, "silence", Times(0.2, JETSTREAM))],
    ),
    ReportRow {
        key: "agent",
        title: "measuring the host each second",
        durability: Synced,
        low_latency: false,
        is_full_only: false,
        systems: &[PRODUCER, COLLECTD, NODE_EXPORTER],
        workload: Workload::Agents(agent::cost),
        goals: &[
            goal(PRODUCER, "CPU", Times(0.3, COLLECTD)),
            goal(PRODUCER, "memory, PSS", Absolute(12.0)),
        ],
    },
    row("scale-sizes", "bytes of a record", Cached, &[CUMULATIVE], scaling::sizes, &[]).full_only(),
    row("scale-connections", "connections", Cached, &[CUMULATIVE], scaling::connections, &[])
        .full_only(),
    row("scale-topics", "topics", Cached, &[CUMULATIVE], scaling::topics, &[]).full_only(),
];

/// The names of the systems that have a work queue.
const QUEUES: &[&str] = &[AKLIGHT, STREAMS, JETSTREAM, "rabbitmq quorum"];

/// The goals for a cluster. They apply to the total CPU time of all three brokers.
const CLUSTER: &[Goal] =
    &[goal(AKLIGHT, "CPU to send", Absolute(5.0)), goal(AKLIGHT, "CPU to finish", Absolute(5.0))];

const MEMORY: &[Goal] = &[
    goal(AKLIGHT, "a waiting message", Absolute(8.0)),
    goal(AKLIGHT, "more in flight", Absolute(64.0)),
];

/// The goals for server-sent events. The goal for memory is 128 MiB, which is 134.2 MB.
const SSE: &[Goal] =
    &[goal(AKLIGHT, "memory", Absolute(134.2)), goal(AKLIGHT, "CPU an event", Absolute(25.0))];

/// The rows of the run `queue`: work queues, server-sent events and SQS. All servers sync before they acknowledge,
/// except NATS 2.9, which cannot do that.
pub const QUEUE_ROWS: &[ReportRow] = &[
    row(
        "queue-send",
        "send",
        Synced,
        QUEUES,
        queue::send,
        &[
            goal(AKLIGHT, "messages", Times(5.0, STREAMS)),
            goal(AKLIGHT, MESSAGE_CPU, Absolute(1.0)),
        ],
    ),
    row(
        "queue-receive",
        "receive and finish",
        Synced,
        QUEUES,
        queue::receive,
        &[
            goal(AKLIGHT, "messages", Times(5.0, STREAMS)),
            goal(AKLIGHT, "messages", Absolute(500_000.0)),
            goal(AKLIGHT, MESSAGE_CPU, Absolute(1.5)),
        ],
    ),
    row(
        "queue-cluster",
        "three brokers, at the leader",
        Synced,
        &[AKLIGHT],
        |ctx| queue::cluster(ctx, 0),
        CLUSTER,
    ),
    row(
        "queue-cluster-follower",
        "three brokers, at a follower",
        Synced,
        &[AKLIGHT],
        |ctx| queue::cluster(ctx, 1),
        CLUSTER,
    ),
    row(
        "queue-single",
        "send, receive and finish one at a time",
        Synced,
        QUEUES,
        queue::single,
        &[goal(AKLIGHT, "p50", Times(0.7, STREAMS))],
    ),
    row(
        "queue-memory",
        "memory, no groups",
        Synced,
        &[AKLIGHT],
        |ctx| queue::memory(ctx, false),
        MEMORY,
    ),
    row(
        "queue-memory-groups",
        "memory, a group each",
        Synced,
        &[AKLIGHT],
        |ctx| queue::memory(ctx, true),
        MEMORY,
    ),
    row("sse", "SSE clients of one topic", Synced, &[AKLIGHT], |ctx| sse::run(ctx, 1), SSE),
    row(
        "sse-topics",
        "SSE clients, a topic each",
        Synced,
        &[AKLIGHT],
        |ctx| sse::run(ctx, ctx.sizes.sse_clients),
        SSE,
    )
    .full_only(),
    row(
        "sqs",
        "SQS, ten messages a request",
        Synced,
        &[AKLIGHT],
        sqs::batches,
        &[goal(AKLIGHT, "requests a core", Absolute(10_000.0))],
    ),
];
