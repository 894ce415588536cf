//! Sends records with AKLight's own client, [`Producer`], which fails over automatically.
//!
//! The producers in `producers.rs` use the protocol directly, so that the oracle sees every reply. They do not test the
//! client library that real programs use, so this module does. The library must neither lose nor duplicate a record.
//!
//! The oracle checks that records with the same key keep their order, but only within one connection. A
//! record that is sent again may be stored after later ones, and the client does not report when it
//! sends a record again. This module therefore reports a new connection number for each record, so that
//! the oracle does not check their order.

use std::sync::Arc;
use std::time::Duration;

use aklight_client::{ClientConfig, DeliveryHandle, Producer};
use aklight_oracle::{ProduceOutcome, ProducerSequence, RecordId};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::context::{ChaosContext, RunStage};
use super::producers::{encode_fields, random_key, random_topic};
use super::recorder::SendAttempt;

/// The interval at which the producer sends the next records.
const TICK: Duration = Duration::from_millis(20);

/// The maximum number of records in flight. The producers in `producers.rs` have the same limit.
const IN_FLIGHT_MAX: usize = 512;

/// The request timeout. It is shorter than the client's default, to imitate an aggressive setting.
const REPLY_TIMEOUT: Duration = Duration::from_secs(6);

/// Sends records until the sending phase of the run ends. Then waits until every record has an outcome or the run is
/// over.
pub async fn run(context: ChaosContext, number: u32, records_per_second: f64) {
    let mut config = ClientConfig::new(
        context.addresses.iter().cloned().collect(),
        &format!("chaos-{}-{number}", context.run_id),
    );
    config.request_timeout = REPLY_TIMEOUT;

    let producer = Producer::open(config, 1, Arc::clone(&context.clock));
    let mut in_flight = JoinSet::new();
    let mut stage_watch = context.clone();
    tokio::select! {
        () = produce(&context, &producer, number, records_per_second, &mut in_flight) => {}
        () = stage_watch.wait_for(RunStage::Finished) => {
            let text = format!(
                "producer {number}, which uses the client library, got no reply for {} records",
                producer.unacked()
            );
            context.recorder.record_error(text);
        }
    }
}

async fn produce(
    context: &ChaosContext,
    producer: &Producer,
    number: u32,
    records_per_second: f64,
    in_flight: &mut JoinSet<()>,
) {
    let mut rng = SmallRng::seed_from_u64(context.seed ^ u64::from(number) << 32);
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut send_budget = 0.0;
    while !(context.has_reached(RunStage::Draining) && in_flight.is_empty()) {
        tokio::select! {
            _ = tick.tick() => {
                send_budget += records_per_second * TICK.as_secs_f64();
                while send_budget >= 1.0 {
                    send_budget -= 1.0;
                    if in_flight.len() < IN_FLIGHT_MAX && !context.has_reached(RunStage::Draining) {
                        let (record, delivery) = send(context, producer, number, &mut rng).await;
                        in_flight.spawn(record_outcome(context.clone(), record, delivery));
                    }
                }
            }
            _ = in_flight.join_next(), if !in_flight.is_empty() => {}
        }
    }
}

async fn send(
    context: &ChaosContext,
    producer: &Producer,
    number: u32,
    rng: &mut SmallRng,
) -> (RecordId, DeliveryHandle) {
    let key = random_key(rng, number);
    let topic = random_topic(rng);
    let sequence = Some(ProducerSequence {
        producer: number,
        sequence: producer.next_sequence(),
    });
    let connection = context.recorder.next_connection_id();
    let record = context.recorder.record_send(SendAttempt {
        connection,
        key,
        topic,
        sequence,
    });
    let (key, payload) = encode_fields(key, record);
    let delivery = producer
        .enqueue(&context.recorder.topic(topic), &key, &payload)
        .await;
    (record, delivery)
}

async fn record_outcome(context: ChaosContext, record: RecordId, delivery: DeliveryHandle) {
    let outcome = match delivery.wait().await {
        Ok(metadata) => ProduceOutcome::Acked(metadata.partition, metadata.offset),
        Err(error) if error.is_retryable() => return,
        Err(error) => {
            context
                .recorder
                .record_error(format!("{record} got a permanent error: {error}"));
            ProduceOutcome::Refused
        }
    };
    context.recorder.record_outcome(record, outcome);
}
