//! The report rows that `aklight-bench queue` measures: work queues, server-sent events and SQS.
//!
//! All servers sync before they acknowledge, except NATS 2.9, which cannot do that.

use super::{AKLIGHT, Goal, GoalTarget, JETSTREAM, ReportRow, STREAMS, goal, row};
use crate::systems::Durability::Synced;
use crate::workloads::{MESSAGE_CPU, queue, sqs, sse};

/// The names of the systems that have a work queue.
const QUEUES: &[&str] = &[AKLIGHT, STREAMS, JETSTREAM, "rabbitmq quorum"];

/// The goals for a cluster. They apply to the total CPU time of all three brokers.
const CLUSTER: &[Goal] = &[
    goal(AKLIGHT, "CPU to send", GoalTarget::Absolute(5.0)),
    goal(AKLIGHT, "CPU to finish", GoalTarget::Absolute(5.0)),
];

const MEMORY: &[Goal] = &[
    goal(AKLIGHT, "a waiting message", GoalTarget::Absolute(8.0)),
    goal(AKLIGHT, "more in flight", GoalTarget::Absolute(64.0)),
];

/// The goals for server-sent events. The goal for memory is 128 MiB, which is 134.2 MB.
const SSE: &[Goal] = &[
    goal(AKLIGHT, "memory", GoalTarget::Absolute(134.2)),
    goal(AKLIGHT, "CPU an event", GoalTarget::Absolute(25.0)),
];

/// The report rows that the command `aklight-bench queue` measures.
pub const QUEUE_ROWS: &[ReportRow] = &[
    row(
        "queue-send",
        "send",
        Synced,
        QUEUES,
        queue::send,
        &[
            goal(AKLIGHT, "messages", GoalTarget::Times(5.0, STREAMS)),
            goal(AKLIGHT, MESSAGE_CPU, GoalTarget::Absolute(1.0)),
        ],
    ),
    row(
        "queue-receive",
        "receive and finish",
        Synced,
        QUEUES,
        queue::receive,
        &[
            goal(AKLIGHT, "messages", GoalTarget::Times(5.0, STREAMS)),
            goal(AKLIGHT, "messages", GoalTarget::Absolute(500_000.0)),
            goal(AKLIGHT, MESSAGE_CPU, GoalTarget::Absolute(1.5)),
        ],
    ),
    row(
        "queue-cluster",
        "three brokers, at the leader",
        Synced,
        &[AKLIGHT],
        queue::at_leader,
        CLUSTER,
    ),
    row(
        "queue-cluster-follower",
        "three brokers, at a follower",
        Synced,
        &[AKLIGHT],
        queue::at_follower,
        CLUSTER,
    ),
    row(
        "queue-single",
        "send, receive and finish one at a time",
        Synced,
        QUEUES,
        queue::single,
        &[goal(AKLIGHT, "p50", GoalTarget::Times(0.7, STREAMS))],
    ),
    row("queue-memory", "memory, no groups", Synced, &[AKLIGHT], queue::memory, MEMORY),
    row(
        "queue-memory-groups",
        "memory, a group each",
        Synced,
        &[AKLIGHT],
        queue::memory_of_groups,
        MEMORY,
    ),
    row("sse", "SSE clients of one topic", Synced, &[AKLIGHT], sse::one_topic, SSE),
    row("sse-topics", "SSE clients, a topic each", Synced, &[AKLIGHT], sse::own_topics, SSE)
        .full_only(),
    row(
        "sqs",
        "SQS, ten messages a request",
        Synced,
        &[AKLIGHT],
        sqs::batches,
        &[goal(AKLIGHT, "requests a core", GoalTarget::Absolute(10_000.0))],
    ),
];
