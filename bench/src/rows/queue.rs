//! The report rows that `aklight-bench queue` measures: work queues, server-sent events and SQS.
//!
//! All servers sync before they acknowledge, except NATS 2.9, which cannot do that.

use super::{Goal, JETSTREAM, OWN, Row, STREAMS, Target, goal, row};
use crate::peers::Safety::Synced;
use crate::work::{MESSAGE_CPU, queue, sqs, sse};

/// The names of the systems that have a work queue.
const QUEUES: &[&str] = &[OWN, STREAMS, JETSTREAM, "rabbitmq quorum"];

/// The goals for a cluster. They apply to the total processor time of all three brokers.
const CLUSTER: &[Goal] = &[
    goal(OWN, "CPU to send", Target::Figure(5.0)),
    goal(OWN, "CPU to finish", Target::Figure(5.0)),
];

const MEMORY: &[Goal] = &[
    goal(OWN, "a waiting message", Target::Figure(8.0)),
    goal(OWN, "more in hand", Target::Figure(64.0)),
];

/// The goals for server-sent events. The goal for memory is 128 MiB, which is 134.2 MB.
const SSE: &[Goal] =
    &[goal(OWN, "memory", Target::Figure(134.2)), goal(OWN, "CPU an event", Target::Figure(25.0))];

/// The report rows that the command `aklight-bench queue` measures.
pub const QUEUE_ROWS: &[Row] = &[
    row(
        "queue-send",
        "send",
        Synced,
        QUEUES,
        queue::send,
        &[
            goal(OWN, "messages", Target::Times(5.0, STREAMS)),
            goal(OWN, MESSAGE_CPU, Target::Figure(1.0)),
        ],
    ),
    row(
        "queue-receive",
        "receive and finish",
        Synced,
        QUEUES,
        queue::receive,
        &[
            goal(OWN, "messages", Target::Times(5.0, STREAMS)),
            goal(OWN, "messages", Target::Figure(500_000.0)),
            goal(OWN, MESSAGE_CPU, Target::Figure(1.5)),
        ],
    ),
    row("queue-cluster", "three brokers, at the leader", Synced, &[OWN], queue::at_leader, CLUSTER),
    row(
        "queue-cluster-follower",
        "three brokers, at a follower",
        Synced,
        &[OWN],
        queue::at_follower,
        CLUSTER,
    ),
    row(
        "queue-single",
        "send, receive and finish one at a time",
        Synced,
        QUEUES,
        queue::single,
        &[goal(OWN, "p50", Target::Times(0.7, STREAMS))],
    ),
    row("queue-memory", "memory, no groups", Synced, &[OWN], queue::memory, MEMORY),
    row(
        "queue-memory-groups",
        "memory, a group each",
        Synced,
        &[OWN],
        queue::memory_of_groups,
        MEMORY,
    ),
    row("sse", "SSE clients of one topic", Synced, &[OWN], sse::one_topic, SSE),
    row("sse-topics", "SSE clients, a topic each", Synced, &[OWN], sse::own_topics, SSE)
        .full_only(),
    row(
        "sqs",
        "SQS, ten messages a request",
        Synced,
        &[OWN],
        sqs::batches,
        &[goal(OWN, "requests a core", Target::Figure(10_000.0))],
    ),
];
