//! The rows of the report. Each row defines a measurement, the systems that take part, and AKLight's goals.
//!
//! Most goals are multiples of another system's figure in the same run. The other goals are fixed figures.
//!
//! Some goals compare AKLight with Iggy, another message broker, which the bench does not run. Iggy was
//! measured by hand in one session. These goals are therefore converted to multiples
//! of a system that the bench does run.
//!
//! The goals for reading back, for memory and for recovery assume two million stored records, as in the
//! `full` run. The `quick` run stores only a tenth as many.

use anyhow::Result;

use self::GoalTarget::{Absolute, Best, Times};
use crate::server::ServerTuning;
use crate::systems::Durability::{self, Cached, Synced};
use crate::systems::aklight::MessageGrouping;
use crate::workloads::agent::AgentContext;
use crate::workloads::{
    MESSAGE_CPU, Measurement, WorkloadContext, agent, crash_recovery, delivery_latency, failover,
    fanout, footprint, ingest, queue, readback, round_trip, scaling, slow_subscriber, sqs, sse,
};

/// A row of the report: one kind of work, which is measured with several systems.
pub struct ReportRow {
    /// The row's name on the command line.
    pub key: &'static str,
    /// The row's name in the report.
    pub title: &'static str,
    pub durability: Durability,
    pub tuning: ServerTuning,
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
    Goal {
        system,
        measure,
        target,
    }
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
        tuning: ServerTuning::Throughput,
        is_full_only: false,
        systems,
        workload,
        goals,
    }
}

impl ReportRow {
    const fn with_low_latency(self) -> Self {
        Self {
            tuning: ServerTuning::LowLatency,
            ..self
        }
    }

    const fn full_only(self) -> Self {
        Self {
            is_full_only: true,
            ..self
        }
    }
}

const AKLIGHT: &str = "aklight";
const CUMULATIVE: &str = "aklight cumulative";
const ONE_PARTITION: &str = "aklight one partition";
const MQTT: &str = "aklight mqtt qos 1";
const KAFKA: &str = "aklight kafka";
const REDIS_STREAMS: &str = "redis streams";
const REDIS_STREAM: &str = "redis stream";
const REDIS_PUBSUB: &str = "redis pub/sub";
const JETSTREAM: &str = "nats jetstream";
const NATS_CORE: &str = "nats core";
const QOS_0: &str = "mosquitto qos 0";
const QOS_1: &str = "mosquitto qos 1";
const PRODUCER: &str = "aklight producer";
const COLLECTD: &str = "collectd";
const NODE_EXPORTER: &str = "node exporter";
const STANDALONE_PRODUCER: &str = "aklight standalone producer";
const DOCKER_STATS: &str = "docker stats";
const NETDATA: &str = "netdata";

/// The names of the systems that can push records to subscribers.
const PUSH_SYSTEMS: &[&str] = &[
    AKLIGHT,
    MQTT,
    KAFKA,
    REDIS_STREAM,
    REDIS_PUBSUB,
    JETSTREAM,
    NATS_CORE,
    QOS_0,
    QOS_1,
];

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
        &[AKLIGHT, CUMULATIVE, MQTT, KAFKA, REDIS_STREAMS],
        |ctx| ingest::run(ctx, 1),
        &[
            goal(AKLIGHT, "records", Times(12.0, REDIS_STREAMS)),
            // The goal is 3 times the rate of Iggy with fsync. Iggy reaches 6 times
            // the rate of Redis with `appendfsync always`, so the goal is 18 times the rate of Redis.
            goal(CUMULATIVE, "records", Times(18.0, REDIS_STREAMS)),
        ],
    ),
    row(
        "ingest-cached",
        "ingest, page cache",
        Cached,
        &[
            AKLIGHT,
            CUMULATIVE,
            MQTT,
            KAFKA,
            REDIS_STREAMS,
            JETSTREAM,
            QOS_1,
        ],
        |ctx| ingest::run(ctx, 1),
        &[
            // The goal is 1.5 times the rate of Iggy in write-through mode. Iggy reaches 6.2
            // times the rate of Redis (`REDIS_STREAMS`), so the goal is 1.5 × 6.2 = 9.3 times the rate of Redis.
            goal(AKLIGHT, "records", Times(9.3, REDIS_STREAMS)),
            goal(CUMULATIVE, "records", Times(15.0, REDIS_STREAMS)),
        ],
    ),
    row(
        "single-cached",
        "one record in flight, page cache",
        Cached,
        &[AKLIGHT, MQTT, KAFKA, REDIS_STREAMS, JETSTREAM, QOS_1],
        |ctx| round_trip::run(ctx, 1),
        &[
            goal(AKLIGHT, "p50", Best(0.95)),
            goal(AKLIGHT, "p99", Best(1.0)),
        ],
    ),
    row(
        "single-synced",
        "one record in flight, fsync",
        Synced,
        &[AKLIGHT, REDIS_STREAMS],
        |ctx| round_trip::run(ctx, 1),
        &[
            goal(AKLIGHT, "p50", Times(1.0, REDIS_STREAMS)),
            goal(AKLIGHT, "p99", Times(1.0, REDIS_STREAMS)),
        ],
    ),
    row(
        "read-all",
        "read everything back",
        Cached,
        &[AKLIGHT, KAFKA, REDIS_STREAMS, JETSTREAM],
        readback::read_all,
        // The goal is to be 1.5 times as fast as Iggy. With 10,000 records in each poll, Iggy
        // is 5.1 times as fast as Redis. So the goal is 7.6 times the rate of Redis (`REDIS_STREAMS`).
        &[goal(AKLIGHT, "records", Times(7.6, REDIS_STREAMS))],
    ),
    row(
        "read-topic",
        "read one topic of 1,000",
        Cached,
        &[AKLIGHT, REDIS_STREAMS, JETSTREAM],
        readback::read_topic,
        &[goal(AKLIGHT, "time", Absolute(2.5))],
    ),
    row(
        "read-quarter",
        "read a quarter of the records by wildcard",
        Cached,
        &[AKLIGHT, JETSTREAM],
        readback::read_quarter,
        &[goal(AKLIGHT, "records", Times(10.0, JETSTREAM))],
    ),
    row(
        "live",
        "live at 10,000/s",
        Cached,
        PUSH_SYSTEMS,
        delivery_latency::run,
        &[
            goal(AKLIGHT, "p50", Times(1.0, REDIS_PUBSUB)),
            goal(AKLIGHT, "p99", Times(1.0, REDIS_PUBSUB)),
        ],
    )
    .with_low_latency(),
    row(
        "live-synced",
        "live at 10,000/s, fsync",
        Synced,
        &[AKLIGHT, REDIS_STREAM],
        delivery_latency::run,
        &[],
    )
    .with_low_latency(),
    row(
        "fanout-10",
        "one producer, 10 subscribers",
        Cached,
        PUSH_SYSTEMS,
        |ctx| fanout::run(ctx, 10),
        &[goal(AKLIGHT, "deliveries", Times(1.5, REDIS_PUBSUB))],
    ),
    row(
        "fanout-100",
        "one producer, 100 subscribers",
        Cached,
        PUSH_SYSTEMS,
        |ctx| fanout::run(ctx, 100),
        &[],
    )
    .full_only(),
    row(
        "slow-reader",
        "9 of 10 subscribers, one stops reading",
        Cached,
        &[AKLIGHT, REDIS_STREAM, REDIS_PUBSUB, JETSTREAM, NATS_CORE],
        slow_subscriber::run,
        &[],
    ),
    row(
        "footprint",
        "memory, disk, start",
        Cached,
        &[AKLIGHT, REDIS_STREAMS, JETSTREAM, QOS_1],
        footprint::run,
        &[
            goal(AKLIGHT, "start", Absolute(15.0)),
            goal(AKLIGHT, "memory idle", Absolute(24.0)),
            goal(AKLIGHT, "memory after", Absolute(32.0)),
            goal(AKLIGHT, "disk per record", Absolute(132.0)),
            goal(AKLIGHT, "recovery time", Absolute(30.0)),
        ],
    ),
    row(
        "kill-synced",
        "kill -9 in the middle of ingest, fsync before ACK",
        Synced,
        &[AKLIGHT, CUMULATIVE, REDIS_STREAMS],
        crash_recovery::during_ingest,
        &[
            goal(AKLIGHT, "lost", Absolute(0.0)),
            goal(CUMULATIVE, "lost", Absolute(0.0)),
        ],
    ),
    row(
        "kill-cached",
        "kill -9 in the middle of ingest, page cache",
        Cached,
        &[AKLIGHT, CUMULATIVE, REDIS_STREAMS],
        crash_recovery::during_ingest,
        &[
            goal(AKLIGHT, "lost", Absolute(0.0)),
            goal(CUMULATIVE, "lost", Absolute(0.0)),
        ],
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
        |ctx| round_trip::run(ctx, 3),
        &[goal(AKLIGHT, "p50", Times(1.5, JETSTREAM))],
    ),
    row(
        "failover",
        "time without ACKs after kill -9 of a leader",
        Synced,
        &[ONE_PARTITION, JETSTREAM],
        failover::downtime,
        &[goal(ONE_PARTITION, "downtime", Times(0.2, JETSTREAM))],
    ),
    ReportRow {
        key: "agent",
        title: "measuring the host each second",
        durability: Synced,
        tuning: ServerTuning::Throughput,
        is_full_only: false,
        systems: &[PRODUCER, COLLECTD, NODE_EXPORTER],
        workload: Workload::Agents(agent::cost),
        goals: &[
            goal(PRODUCER, "CPU", Times(0.3, COLLECTD)),
            goal(PRODUCER, "memory, PSS", Absolute(12.0)),
        ],
    },
    // node_exporter takes part for comparison, although it does not measure containers.
    ReportRow {
        key: "agent-containers",
        title: "measuring 50 containers each second",
        durability: Synced,
        tuning: ServerTuning::Throughput,
        is_full_only: true,
        systems: &[STANDALONE_PRODUCER, DOCKER_STATS, NODE_EXPORTER, NETDATA],
        workload: Workload::Agents(agent::cost_with_containers),
        goals: &[],
    },
    row(
        "scale-sizes",
        "bytes of a record",
        Cached,
        &[CUMULATIVE],
        scaling::sizes,
        &[],
    )
    .full_only(),
    row(
        "scale-connections",
        "connections",
        Cached,
        &[CUMULATIVE],
        scaling::connections,
        &[],
    )
    .full_only(),
    row(
        "scale-topics",
        "topics",
        Cached,
        &[CUMULATIVE],
        scaling::topics,
        &[],
    )
    .full_only(),
];

/// The names of the systems that have a work queue.
const QUEUE_SYSTEMS: &[&str] = &[AKLIGHT, REDIS_STREAMS, JETSTREAM, "rabbitmq quorum"];

/// The goals for a cluster. They apply to the total CPU time of all three brokers.
const CLUSTER_GOALS: &[Goal] = &[
    goal(AKLIGHT, "CPU to send", Absolute(5.0)),
    goal(AKLIGHT, "CPU to ack", Absolute(5.0)),
];

const MEMORY_GOALS: &[Goal] = &[
    goal(AKLIGHT, "per waiting message", Absolute(8.0)),
    goal(AKLIGHT, "extra per in-flight message", Absolute(64.0)),
];

/// The goals for server-sent events. The goal for memory is 128 MiB, which is 134.2 MB.
const SSE_GOALS: &[Goal] = &[
    goal(AKLIGHT, "memory", Absolute(134.2)),
    goal(AKLIGHT, "CPU per event", Absolute(25.0)),
];

/// The rows of the run `queue`: work queues, server-sent events and SQS. All servers sync before they acknowledge,
/// except NATS 2.9, which cannot do that.
pub const QUEUE_ROWS: &[ReportRow] = &[
    row(
        "queue-send",
        "send",
        Synced,
        QUEUE_SYSTEMS,
        queue::send,
        &[
            goal(AKLIGHT, "messages", Times(5.0, REDIS_STREAMS)),
            goal(AKLIGHT, MESSAGE_CPU, Absolute(1.0)),
        ],
    ),
    row(
        "queue-receive",
        "receive and ack",
        Synced,
        QUEUE_SYSTEMS,
        queue::receive,
        &[
            goal(AKLIGHT, "messages", Times(5.0, REDIS_STREAMS)),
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
        CLUSTER_GOALS,
    ),
    row(
        "queue-cluster-follower",
        "three brokers, at a follower",
        Synced,
        &[AKLIGHT],
        |ctx| queue::cluster(ctx, 1),
        CLUSTER_GOALS,
    ),
    row(
        "queue-single",
        "send, receive and ack one at a time",
        Synced,
        QUEUE_SYSTEMS,
        queue::round_trip,
        &[goal(AKLIGHT, "p50", Times(0.7, REDIS_STREAMS))],
    ),
    row(
        "queue-memory",
        "memory, no groups",
        Synced,
        &[AKLIGHT],
        |ctx| queue::memory(ctx, MessageGrouping::Ungrouped),
        MEMORY_GOALS,
    ),
    row(
        "queue-memory-groups",
        "memory, a group each",
        Synced,
        &[AKLIGHT],
        |ctx| queue::memory(ctx, MessageGrouping::GroupPerMessage),
        MEMORY_GOALS,
    ),
    row(
        "sse",
        "SSE clients of one topic",
        Synced,
        &[AKLIGHT],
        |ctx| sse::run(ctx, 1),
        SSE_GOALS,
    ),
    row(
        "sse-topics",
        "SSE clients, a topic each",
        Synced,
        &[AKLIGHT],
        |ctx| sse::run(ctx, ctx.sizes.sse_clients),
        SSE_GOALS,
    )
    .full_only(),
    row(
        "sqs",
        "SQS, ten messages per request",
        Synced,
        &[AKLIGHT],
        sqs::run,
        &[goal(AKLIGHT, "requests per core", Absolute(10_000.0))],
    ),
];
