//! Starts the producers and the persistent consumers of the run's numbered topics.

use std::time::Duration;

use aklight_workloads::consumer::{ConsumerSpec, consume};
use aklight_workloads::producer::{ProducerSpec, produce};
use tokio::task::JoinSet;

use super::client_workload;
use super::context::ChaosContext;
use super::recorder::TopicSubset;

/// The number of producers of each kind. There are several, so that records of many connections mix in each batch.
const PLAIN_PRODUCERS: u32 = 3;
const IDEMPOTENT_PRODUCERS: u32 = 2;

/// The topics of each consumer, and its mean time between two acknowledgements in seconds.
pub const CONSUMERS: [(TopicSubset, f64); 3] = [
    (TopicSubset::All, 0.5),
    (TopicSubset::Even, 2.5),
    (TopicSubset::Odd, 3.0),
];

/// The longest time for which a consumer keeps its connection under load, in seconds.
const SESSION_S_MAX: f64 = 20.0;

/// How long a consumer waits for a record or a reply before it tries another broker.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// Starts producers that together send `records_per_second`. One of them uses the client library.
pub fn start_producers(context: &ChaosContext, records_per_second: f64, tasks: &mut JoinSet<()>) {
    let producers = PLAIN_PRODUCERS + IDEMPOTENT_PRODUCERS;
    let rate = records_per_second / f64::from(producers + 1);
    for number in 0..producers {
        let producer = ProducerSpec {
            number,
            is_idempotent: number >= PLAIN_PRODUCERS,
            // A producer reads replies only when enough records are in flight, so a low rate needs a low limit. The
            // upper limit is well below the number that the protocol allows for PRODUCE_ONCE.
            in_flight_max: (rate as u64 / 2).clamp(3, 512),
            records_per_second: Some(rate),
        };
        context.spawn(tasks, &format!("producer {number}"), |ctx| {
            produce(producer, ctx)
        });
    }

    tasks.spawn(client_workload::run(
        context.for_client("client library"),
        producers,
        rate,
    ));
}

/// Starts the consumers of a load of `records_per_second`.
pub fn start_consumers(context: &ChaosContext, records_per_second: f64, tasks: &mut JoinSet<()>) {
    for (number, (topics, ack_interval_s)) in (1..).zip(CONSUMERS) {
        let rate = match topics {
            TopicSubset::All => records_per_second,
            TopicSubset::Even | TopicSubset::Odd => records_per_second / 2.0,
        };
        let consumer = ConsumerSpec {
            number,
            topics: Some(topics.numbers()),
            patterns: vec![context.recorder.pattern(topics)],
            persistent: true,
            ack_one_in: (rate * ack_interval_s).ceil() as u64,
            session_steps_max: (rate * SESSION_S_MAX) as u64,
            idle_timeout: Some(IDLE_TIMEOUT),
        };
        context.spawn(tasks, &format!("consumer {number}"), |ctx| {
            consume(consumer, ctx)
        });
    }
}
