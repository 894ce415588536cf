//! The producers that put load on the cluster. They report the outcome of each record exactly as the broker reported
//! it.
//!
//! Plain producers send a record once: it is acknowledged, it is rejected, or its outcome is unknown. Idempotent
//! producers (PRODUCE_ONCE) retry a record under the same sequence number until a broker has replied to it, over any
//! number of connections. They must therefore neither lose nor duplicate a record. Both kinds pipeline their requests,
//! and fail over after a lost connection. Each connection has its own reply timeout, so that some
//! connections survive the pause of a broker and others do not.
//!
//! ```text
//!                      ┌─ ACK ──────────────────────────► Acked
//!  send ─► `in_flight` ┼─ ERR ──────────────────────────► Refused, or Unknown
//!                      └─ connection lost, or no reply ─► Unknown
//! ```
//!
//! On each new connection, an idempotent producer first retries the records that no broker has acknowledged or
//! permanently rejected. After a temporary ERR, a producer waits for the outstanding replies before it opens the next
//! connection.
//!
//! Invariant: `in_flight` holds the requests without a reply on the current connection, in order.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use aklight_oracle::{ProduceOutcome, ProducerSequence, RecordId};
use aklight_protocol::wire::{Command, ErrorCode, ProducerMode, Reply};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::connection::LineConnection;
use super::context::{ChaosContext, RunStage};
use super::recorder::{SendAttempt, TOPICS};

/// How often a producer sends the next records.
const TICK: Duration = Duration::from_millis(20);

/// The maximum number of in-flight records of one producer. The limit keeps a producer from flooding a
/// broker that hangs. It is well below the number that the protocol allows for PRODUCE_ONCE.
const IN_FLIGHT_MAX: usize = 512;

/// The number of different keys that one producer uses. About a quarter of its records are sent without
/// a key.
const KEYS: u32 = 12;

/// The range, in milliseconds, from which each connection's reply timeout is chosen.
const REPLY_TIMEOUT_MS: std::ops::Range<u64> = 2_000..10_000;

/// The longest pause between two attempts to connect. It is short, because real clients switch to another broker at
/// once. It is not zero, because connecting to a closed port in a tight loop would test nothing.
const RECONNECT_DELAY_MS_MAX: u64 = 400;

/// One producer. This state is kept from one connection to the next.
pub struct ProducerTask {
    context: ChaosContext,
    number: u32,
    idempotent: bool,
    records_per_second: f64,
    rng: SmallRng,
    broker: usize,
    sequence: u64,
    /// The records sent with PRODUCE_ONCE that no broker has acknowledged yet, by sequence number.
    unacked: BTreeMap<u64, TestRecord>,
}

#[derive(Debug, Clone, Copy)]
struct TestRecord {
    id: RecordId,
    key: u32,
    topic: u16,
}

/// A request that waits for its reply.
struct InFlightRequest {
    record: TestRecord,
    sequence: Option<u64>,
}

impl ProducerTask {
    pub fn new(
        context: ChaosContext,
        number: u32,
        idempotent: bool,
        records_per_second: f64,
    ) -> Self {
        let rng = SmallRng::seed_from_u64(context.seed ^ u64::from(number) << 32);
        let broker = usize::try_from(number).unwrap_or(0) % context.addresses.len();
        let unacked = BTreeMap::new();
        Self {
            context,
            number,
            idempotent,
            records_per_second,
            rng,
            broker,
            sequence: 0,
            unacked,
        }
    }

    /// Sends records until the sending phase of the run ends. Then waits until every record has an outcome or the run
    /// is over.
    pub async fn run(mut self) {
        let mut context = self.context.clone();
        tokio::select! {
            () = self.run_connections() => {}
            () = context.wait_for(RunStage::Finished) => {}
        }

        let unacked_count = self.unacked.len();
        if unacked_count > 0 {
            let text = format!(
                "producer {} got no reply for {unacked_count} records that it sent with PRODUCE_ONCE",
                self.number
            );
            self.context.recorder.record_error(text);
        }
    }

    async fn run_connections(&mut self) {
        while !(self.context.has_reached(RunStage::Draining) && self.unacked.is_empty()) {
            if let Err(reason) = self.connect_and_run().await {
                tracing::debug!(producer = self.number, %reason, "the connection ended");
            }
            self.broker = (self.broker + 1) % self.context.addresses.len();
            sleep(Duration::from_millis(
                self.rng.random_range(0..RECONNECT_DELAY_MS_MAX),
            ))
            .await;
        }
    }

    async fn connect_and_run(&mut self) -> Result<(), String> {
        let timeout = Duration::from_millis(self.rng.random_range(REPLY_TIMEOUT_MS));
        let address = self.context.addresses[self.broker].clone();
        let mut conn = LineConnection::open(&address, timeout, &self.context.clock).await?;
        if self.idempotent {
            let id = format!("chaos-{}-{}", self.context.run_id, self.number);
            let command = Command::RegisterProducer {
                id: &id,
                mode: ProducerMode::PerRecord,
            };
            conn.call(&command, |reply| matches!(reply, Reply::Ok).then_some(()))
                .await?;
        }

        let connection = self.context.recorder.next_connection_id();
        let mut in_flight = VecDeque::new();
        let ended = self
            .run_connection(&mut conn, connection, &mut in_flight)
            .await;

        // The connection has ended, so the outcome of the in-flight records is unknown for now. An idempotent producer
        // retries them and learns their outcome later.
        in_flight.iter().for_each(|in_flight: &InFlightRequest| {
            self.record_outcome(in_flight, ProduceOutcome::Unknown)
        });
        ended
    }

    async fn run_connection(
        &mut self,
        conn: &mut LineConnection,
        connection: u32,
        in_flight: &mut VecDeque<InFlightRequest>,
    ) -> Result<(), String> {
        let retries: Vec<u64> = self.unacked.keys().copied().collect();
        for sequence in retries {
            self.send(conn, connection, in_flight, Some(sequence));
        }
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut send_budget = 0.0;
        let mut disconnecting = false;
        loop {
            while let Some(line) = conn.next_line()? {
                let reply = Reply::decode(&line).map_err(|error| error.to_string())?;
                disconnecting |= self.handle_reply(&reply, in_flight)?;
            }

            // Before disconnecting, the producer waits for the outstanding replies, so that fewer records have an
            // unknown outcome.
            disconnecting |= self.context.has_reached(RunStage::Draining);
            if disconnecting && in_flight.is_empty() {
                return Ok(());
            }

            tokio::select! {
                done = conn.drive_io() => done?,
                _ = tick.tick() => {
                    if !in_flight.is_empty() {
                        conn.check_timeout()?;
                    }
                    send_budget += self.records_per_second * TICK.as_secs_f64();
                    while send_budget >= 1.0 {
                        send_budget -= 1.0;
                        if !disconnecting && in_flight.len() < IN_FLIGHT_MAX {
                            if in_flight.is_empty() {
                                conn.start_reply_timer();
                            }
                            self.send(conn, connection, in_flight, None);
                        }
                    }
                }
            }
        }
    }

    /// Sends a record again under its old sequence number, or sends a new one.
    fn send(
        &mut self,
        conn: &mut LineConnection,
        connection: u32,
        in_flight: &mut VecDeque<InFlightRequest>,
        retry_sequence: Option<u64>,
    ) {
        let recorder = &self.context.recorder;
        let sequence = retry_sequence.or(self.idempotent.then_some(self.sequence + 1));
        let attempt = |key, topic| {
            let sequence = sequence.map(|sequence| ProducerSequence {
                producer: self.number,
                sequence,
            });
            SendAttempt {
                connection,
                key,
                topic,
                sequence,
            }
        };
        let record = if let Some(sequence) = retry_sequence {
            let record = self.unacked[&sequence];
            recorder.record_resend(record.id, attempt(record.key, record.topic));
            record
        } else {
            let key = random_key(&mut self.rng, self.number);
            let topic = random_topic(&mut self.rng);
            let record = TestRecord {
                id: recorder.record_send(attempt(key, topic)),
                key,
                topic,
            };
            if let Some(sequence) = sequence {
                self.sequence = sequence;
                self.unacked.insert(sequence, record);
            }
            record
        };

        let topic = &recorder.topic(record.topic);
        let (key, payload) = encode_fields(record.key, record.id);
        let key = key.into();
        let payload = payload.into();
        conn.enqueue(&match sequence {
            Some(sequence) => Command::ProduceOnce {
                sequence,
                topic,
                key,
                payload,
            },
            None => Command::Produce {
                topic,
                key,
                payload,
            },
        });
        in_flight.push_back(InFlightRequest { record, sequence });
    }

    /// Handles the reply to the oldest request. Returns true if the producer should fail over.
    fn handle_reply(
        &mut self,
        reply: &Reply<'_>,
        in_flight: &mut VecDeque<InFlightRequest>,
    ) -> Result<bool, String> {
        let Some(oldest) = in_flight.pop_front() else {
            return Err(format!("the broker sent an unexpected reply: {reply:?}"));
        };
        match reply {
            Reply::Ack {
                offset, partition, ..
            } => {
                self.record_outcome(&oldest, ProduceOutcome::Acked(*partition, *offset));
                if let Some(sequence) = oldest.sequence {
                    self.unacked.remove(&sequence);
                }
                Ok(false)
            }
            Reply::Err(error) => {
                let outcome = match error.code {
                    ErrorCode::Unavailable | ErrorCode::Internal => ProduceOutcome::Unknown,
                    _ => ProduceOutcome::Refused,
                };
                self.record_outcome(&oldest, outcome);
                if error.code.is_retryable() {
                    return Ok(true);
                }

                let text = format!("producer {} got a permanent error: {error}", self.number);
                self.context.recorder.record_error(text.clone());
                if let Some(sequence) = oldest.sequence {
                    self.unacked.remove(&sequence);
                }
                Err(text)
            }
            other => {
                in_flight.push_front(oldest);
                Err(format!("unexpected reply to PRODUCE: {other:?}"))
            }
        }
    }

    fn record_outcome(&self, in_flight: &InFlightRequest, outcome: ProduceOutcome) {
        self.context
            .recorder
            .record_outcome(in_flight.record.id, outcome);
    }
}

/// Returns a random key that no other producer uses, or 0 for no key.
pub fn random_key(rng: &mut SmallRng, producer: u32) -> u32 {
    match rng.random_range(0..4) {
        0 => 0,
        _ => 1 + producer * KEYS + rng.random_range(0..KEYS),
    }
}

pub fn random_topic(rng: &mut SmallRng) -> u16 {
    rng.random_range(0..TOPICS)
}

/// Returns a key and a payload as they are sent. Both are numbers written as text; a missing key is empty.
pub fn encode_fields(key: u32, record: RecordId) -> (Vec<u8>, Vec<u8>) {
    let key = if key == 0 {
        String::new()
    } else {
        key.to_string()
    };
    (key.into_bytes(), record.0.to_string().into_bytes())
}
