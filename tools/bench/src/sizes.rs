//! The amount of work for each system, in two sizes: for a run of five minutes, and for a run that takes a night.

use serde::Serialize;

#[derive(Debug, Clone, Serialize)]
pub struct WorkloadSizes {
    /// The number of topics, which are used round-robin.
    pub topics: usize,
    pub payload_bytes: usize,
    /// The maximum number of unacknowledged records.
    pub window: u64,
    /// The number of records in a pipelined round, in which the sender does not wait for each
    /// acknowledgement.
    pub ingest_records: u64,
    /// The time limit, in seconds, for a round that sends `ingest_records` records. The round ends then even if not all
    /// records are sent.
    pub seconds_max: f64,
    /// The length of a round in which each record is sent after the previous one is acknowledged.
    pub single_seconds: f64,
    /// The number of stored records in measurements that read records back or restart the server.
    pub stored_records: u64,
    /// The length, in seconds, of a round in which records are sent at a fixed rate.
    pub live_seconds: u64,
    /// How long a subscriber pauses when the effects of a slow subscriber are measured.
    pub slow_seconds: f64,
    /// How long a monitoring agent is measured in a round.
    pub agent_seconds: f64,
    /// The number of messages that wait in a queue when their memory is measured.
    pub waiting_messages: u64,
    /// The number of clients that receive server-sent events.
    pub sse_clients: usize,
    /// How long the clients of server-sent events are measured, in seconds. They are measured twice: alone, and
    /// together with a client that does not read.
    pub sse_seconds: u64,
    /// Whether to include the measurements that take too long for the quick run.
    pub is_full: bool,
    /// The number of rounds, unless the command line sets it.
    pub rounds: u32,
}

impl WorkloadSizes {
    /// The quick run: five minutes on two cores.
    pub const QUICK: Self = Self {
        topics: 1_000,
        payload_bytes: 100,
        window: 4_096,
        ingest_records: 500_000,
        seconds_max: 1.0,
        single_seconds: 0.6,
        stored_records: 200_000,
        live_seconds: 1,
        slow_seconds: 1.5,
        agent_seconds: 8.0,
        waiting_messages: 2_000_000,
        sse_clients: 10_000,
        sse_seconds: 3,
        is_full: false,
        rounds: 3,
    };

    /// The full run, which takes a night.
    pub const FULL: Self = Self {
        ingest_records: 2_000_000,
        seconds_max: 60.0,
        single_seconds: 10.0,
        stored_records: 2_000_000,
        live_seconds: 60,
        slow_seconds: 20.0,
        agent_seconds: 20.0,
        waiting_messages: 4_000_000,
        sse_seconds: 20,
        is_full: true,
        rounds: 7,
        ..Self::QUICK
    };
}
