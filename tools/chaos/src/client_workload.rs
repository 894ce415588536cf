//! Sends records with AKLight's own client, [`Producer`], which fails over automatically.
//!
//! The producers of [`aklight_workloads`] use the protocol directly, so that the oracle sees every reply. They do not
//! test the client library that real programs use, so this module does. The library must neither lose nor duplicate a
//! record.
//!
//! The oracle checks that records with the same key keep their order, but only within one connection. A
//! record that is sent again may be stored after later ones, and the client does not report when it
//! sends a record again. This module therefore reports a new connection number for each record, so that
//! the oracle does not check their order.

use std::sync::Arc;
use std::time::Duration;

use aklight_client::{ClientConfig, DeliveryHandle, Producer};
use aklight_oracle::{ProduceOutcome, ProducerSequence, RecordId};
use aklight_workloads::{ClientHarness, EventRecorder, KEYS, key_name};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::context::{ChaosContext, RunStage};
use super::recorder::TOPICS;

/// The interval at which the producer sends the next records.
const TICK: Duration = Duration::from_millis(20);

/// The maximum number of records in flight. It keeps the producer from flooding a broker that hangs.
const IN_FLIGHT_MAX: usize = 512;

/// The request timeout. It is shorter than the client's default, to imitate an aggressive setting.
const REPLY_TIMEOUT: Duration = Duration::from_secs(6);

/// Sends records until the sending phase of the run ends. Then waits until every record has an outcome or the run is
/// over.
pub async fn run(mut context: ChaosContext, number: u32, records_per_second: f64) {
    let mut config = ClientConfig::new(
        context.addresses.iter().cloned().collect(),
        &context.client_id(&format!("p{number}")),
    );
    config.request_timeout = REPLY_TIMEOUT;

    let producer = Producer::open(config, 1, Arc::clone(&context.clock));
    let mut in_flight = JoinSet::new();
    let mut stage_watch = context.clone();
    tokio::select! {
        () = produce(&mut context, &producer, number, records_per_second, &mut in_flight) => {}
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
    context: &mut ChaosContext,
    producer: &Producer,
    number: u32,
    records_per_second: f64,
    in_flight: &mut JoinSet<()>,
) {
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut send_budget = 0.0;
    while !(context.is_draining() && in_flight.is_empty()) {
        tokio::select! {
            _ = tick.tick() => {
                send_budget += records_per_second * TICK.as_secs_f64();
                while send_budget >= 1.0 {
                    send_budget -= 1.0;
                    if in_flight.len() < IN_FLIGHT_MAX && !context.is_draining() {
                        let (record, delivery) = send(context, producer, number).await;
                        in_flight.spawn(record_outcome(context.clone(), record, delivery));
                    }
                }
            }
            _ = in_flight.join_next(), if !in_flight.is_empty() => {}
        }
    }
}

async fn send(
    context: &mut ChaosContext,
    producer: &Producer,
    number: u32,
) -> (RecordId, DeliveryHandle) {
    // A quarter of the records have no key.
    let rng = context.rng();
    let key = if rng.one_in(4) {
        0
    } else {
        rng.between(1, KEYS.into()) as u32
    };
    let topic = rng.below(TOPICS.into()) as u16;

    let sequence = Some(ProducerSequence {
        producer: number,
        sequence: producer.next_sequence(),
    });
    let connection = context.recorder.next_connection_id();
    let record = context.recorder.send(connection, key, topic, sequence);

    let topic = context.topic_name(topic);
    let key = key_name(key);
    let payload = record.0.to_string();
    let delivery = producer
        .enqueue(&topic, key.as_bytes(), payload.as_bytes())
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
    context.recorder.complete(record, outcome);
}
