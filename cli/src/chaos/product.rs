//! Sends records with AKLight's own client, [`Producer`], which switches to another broker
//! automatically.
//!
//! The producers in `producers.rs` use the protocol directly, so that the oracle (the checker that finds
//! lost and repeated records) knows every answer. They do not test the client library that real programs
//! use, so this module does. The library must neither lose nor duplicate a record.
//!
//! The oracle checks that records with the same key keep their order, but only within one connection. A
//! record that is sent again may be stored after later ones, and the client does not report when it
//! sends a record again. This module therefore reports a new connection number for each record, so that
//! the oracle does not check their order.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::client::{ClientConfig, Producer, Receipt};
use aklight_oracle::{Once, Outcome, RecordId};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::course::{Course, Stage};
use super::producers::{fields, key_of, topic_of};
use super::witness::Sending;

/// The interval at which the producer sends the records that are due.
const TICK: Duration = Duration::from_millis(20);

/// The maximum number of records that wait for an answer. The producers in `producers.rs` have the same limit.
const WAITING_MAX: usize = 512;

/// How long the client waits for a broker's reply. The value is shorter than the client's default, to
/// imitate the setting of an impatient user.
const PATIENCE: Duration = Duration::from_secs(6);

/// Sends records until the sending phase of the run ends. Then waits until every record is answered or the run is over.
pub async fn run(course: Course, number: u32, records_per_second: f64) {
    let mut config = ClientConfig::new(
        course.addresses.iter().cloned().collect(),
        &format!("chaos-{}-{number}", course.run),
    );
    config.request_timeout = PATIENCE;
    let producer = Producer::open(config, 1, Arc::clone(&course.clock));
    let mut waiting = JoinSet::new();
    let mut over = course.clone();
    tokio::select! {
        () = produce(&course, &producer, number, records_per_second, &mut waiting) => {}
        () = over.reaches(Stage::Over) => {
            let text = format!(
                "producer {number}, which uses the client library, got no answer for {} records",
                producer.unanswered()
            );
            course.witness.wrong(text);
        }
    }
}

async fn produce(
    course: &Course,
    producer: &Producer,
    number: u32,
    records_per_second: f64,
    waiting: &mut JoinSet<()>,
) {
    let mut rng = SmallRng::seed_from_u64(course.seed ^ u64::from(number) << 32);
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut due = 0.0;
    while !(course.is_at(Stage::Draining) && waiting.is_empty()) {
        tokio::select! {
            _ = tick.tick() => {
                due += records_per_second * TICK.as_secs_f64();
                while due >= 1.0 {
                    due -= 1.0;
                    if waiting.len() < WAITING_MAX && !course.is_at(Stage::Draining) {
                        let (record, receipt) = send(course, producer, number, &mut rng).await;
                        waiting.spawn(answered(course.clone(), record, receipt));
                    }
                }
            }
            _ = waiting.join_next(), if !waiting.is_empty() => {}
        }
    }
}

async fn send(
    course: &Course,
    producer: &Producer,
    number: u32,
    rng: &mut SmallRng,
) -> (RecordId, Receipt) {
    let (key, topic) = (key_of(rng, number), topic_of(rng));
    let once = Some(Once { producer: number, sequence: producer.next_sequence() });
    let connection = course.witness.connection();
    let record = course.witness.sends(Sending { connection, key, topic, once });
    let (key, payload) = fields(key, record);
    let receipt = producer.enqueue(&course.witness.topic(topic), &key, &payload).await;
    (record, receipt)
}

async fn answered(course: Course, record: RecordId, receipt: Receipt) {
    let outcome = match receipt.answer().await {
        Ok(stored) => Outcome::Acked(stored.partition, stored.offset),
        Err(error) if error.code.is_passing() => return,
        Err(error) => {
            course.witness.wrong(format!("{record} was refused for good: {error}"));
            Outcome::Refused
        }
    };
    course.witness.answered(record, outcome);
}
