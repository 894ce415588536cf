//! A producer. It sends bursts of records with keys, without waiting for each response. With PRODUCE_ONCE, it
//! retries records whose outcome is unknown.

use std::collections::VecDeque;

use aklight_oracle::{Event, ProduceOutcome, ProducerSequence, RecordId};
use aklight_protocol::wire::{Command, ErrorCode, Reply};
use tokio::time::{Duration, sleep};

use crate::{ClientHarness, Connection, ConnectionError, EventRecorder, KEYS, key_name};

/// How far a producer with a fixed rate may fall behind and still make up for it, in microseconds.
const BACKLOG_US_MAX: u64 = 500_000;

/// The settings of a producer.
#[derive(Debug, Clone)]
pub struct ProducerSpec {
    /// The number by which the oracle knows the producer.
    pub number: u32,
    /// Whether the producer sends records with PRODUCE_ONCE, and retries them if their outcome is unknown.
    pub is_idempotent: bool,
    /// The maximum number of records without a response on one connection. A burst has up to a third of them.
    pub in_flight_max: u64,
    /// The rate that the producer tries to keep. With `None`, it pauses at random between bursts.
    pub records_per_second: Option<f64>,
}

/// A record that was sent. It is kept while it waits for the broker's response, or so that it can be sent again.
#[derive(Debug, Clone, Copy)]
struct PendingRecord {
    record: RecordId,
    key: u32,
    topic: u16,
    sequence: u64,
}

struct ProducerState<H> {
    producer: ProducerSpec,
    ctx: H,
    sequence: u64,
    /// The records to send again, in order.
    retries: VecDeque<PendingRecord>,
    /// The last record that was acknowledged. It is occasionally resent, as a deliberate duplicate.
    last_acked: Option<PendingRecord>,
    /// When the next burst is due, if the producer has a fixed rate.
    next_burst_us: u64,
}

/// Produces records until the load ends. Returns when no record needs to be resent any more.
pub async fn produce(producer: ProducerSpec, ctx: impl ClientHarness) {
    let mut run = ProducerState {
        producer,
        ctx,
        sequence: 0,
        retries: VecDeque::new(),
        last_acked: None,
        next_burst_us: 0,
    };
    let mut last_broker = None;
    while !run.is_done() {
        let Some(connection) = Connection::connect_any(&mut run.ctx, last_broker).await else {
            run.ctx.pause_ms(20, 300).await;
            continue;
        };
        last_broker = Some(connection.broker());

        let mut sent = VecDeque::new();
        let ended = run.run_session(connection, &mut sent).await;
        for pending in sent {
            run.complete(pending, ProduceOutcome::Unknown);
        }

        if ended.is_err() {
            run.ctx.pause_ms(10, 500).await;
        }
    }
}

impl<H: ClientHarness> ProducerState<H> {
    fn is_done(&self) -> bool {
        self.ctx.is_draining() && self.retries.is_empty()
    }

    /// Sends records on one connection. When it returns, `sent` holds the records without a response.
    async fn run_session(
        &mut self,
        mut connection: Connection,
        sent: &mut VecDeque<PendingRecord>,
    ) -> Result<(), ConnectionError> {
        if self.producer.is_idempotent {
            let id = self.ctx.client_id(&format!("p{}", self.producer.number));
            connection.register_producer(&id).await?;
        }

        let in_flight_max = self.producer.in_flight_max;
        let rounds = self.ctx.rng().between(5, 200);
        for _ in 0..rounds {
            if self.is_done() {
                break;
            }
            let burst = self.ctx.rng().between(1, in_flight_max / 3);
            let batch: Vec<_> = (0..burst).filter_map(|_| self.next(&connection)).collect();

            // The records are added to `sent` before the first byte is written, because they may reach the
            // broker even if sending fails.
            sent.extend(batch.iter().copied());
            self.send(&mut connection, &batch).await?;

            // Less than half of the limit remains in flight, which leaves room for the next burst.
            let remaining = self.ctx.rng().below(in_flight_max / 2);
            while sent.len() as u64 > remaining {
                self.receive_response(&mut connection, sent).await?;
            }
            self.pause_after_burst(batch.len()).await;
        }

        while !sent.is_empty() {
            self.receive_response(&mut connection, sent).await?;
        }
        Ok(())
    }

    async fn pause_after_burst(&mut self, records: usize) {
        let Some(records_per_second) = self.producer.records_per_second else {
            let pause_ms_max = if self.ctx.rng().one_in(4) { 200 } else { 20 };
            self.ctx.pause_ms(1, pause_ms_max).await;
            return;
        };
        if self.ctx.is_draining() {
            return;
        }

        let now_us = self.ctx.recorder().now_us();
        let burst_us = (records as f64 * 1e6 / records_per_second) as u64;
        self.next_burst_us = self
            .next_burst_us
            .max(now_us.saturating_sub(BACKLOG_US_MAX))
            + burst_us;
        // At a very low rate, one long pause would delay the end of the run.
        let pause_us = self.next_burst_us.saturating_sub(now_us);
        for _ in 0..pause_us / 1_000_000 {
            sleep(Duration::from_secs(1)).await;
            if self.ctx.is_draining() {
                return;
            }
        }
        sleep(Duration::from_micros(pause_us % 1_000_000)).await;
    }

    /// Returns the next record to send. Retries come first.
    fn next(&mut self, connection: &Connection) -> Option<PendingRecord> {
        let resend = match self.retries.pop_front() {
            None if self.producer.is_idempotent && self.ctx.rng().one_in(50) => self.last_acked,
            retries => retries,
        };
        if let Some(pending) = resend {
            self.ctx.recorder().observe(&Event::Sent {
                record: pending.record,
                connection: connection.number(),
                key: pending.key,
                topic: pending.topic,
                sequence: Some(self.producer_sequence(pending.sequence)),
            });
            return Some(pending);
        }

        if self.ctx.is_draining() {
            return None;
        }
        let key = u32::try_from(self.ctx.rng().below(u64::from(KEYS) + 1)).unwrap_or(0);
        let topic = u16::try_from(self.ctx.rng().below(u64::from(H::TOPICS))).unwrap_or(0);
        let mut sequence = None;
        if self.producer.is_idempotent {
            self.sequence += 1;
            sequence = Some(self.producer_sequence(self.sequence));
        }

        let record = self
            .ctx
            .recorder()
            .send(connection.number(), key, topic, sequence);
        Some(PendingRecord {
            record,
            key,
            topic,
            sequence: self.sequence,
        })
    }

    fn producer_sequence(&self, sequence: u64) -> ProducerSequence {
        ProducerSequence {
            producer: self.producer.number,
            sequence,
        }
    }

    async fn send(
        &self,
        connection: &mut Connection,
        batch: &[PendingRecord],
    ) -> Result<(), ConnectionError> {
        let topics: Vec<_> = batch
            .iter()
            .map(|pending| self.ctx.topic_name(pending.topic))
            .collect();
        let mut commands = Vec::new();
        for (pending, topic) in batch.iter().zip(&topics) {
            let sequence = self.producer.is_idempotent.then_some(pending.sequence);
            commands.push(produce_command(
                topic,
                pending.key,
                pending.record,
                sequence,
            ));
        }
        connection.send_records(commands).await
    }

    /// Receives and processes one response of the broker.
    async fn receive_response(
        &mut self,
        connection: &mut Connection,
        sent: &mut VecDeque<PendingRecord>,
    ) -> Result<(), ConnectionError> {
        let line = connection.read_response().await?;
        let outcome = match Reply::decode(&line) {
            Ok(Reply::Ack {
                offset, partition, ..
            }) => ProduceOutcome::Acked(partition, offset),
            Ok(Reply::Err(error)) => {
                if !error.code.is_retryable() {
                    let number = self.producer.number;
                    self.ctx.on_permanent_error(format!(
                        "producer {number} got a permanent error: {error}"
                    ));
                }
                match error.code {
                    ErrorCode::Unavailable | ErrorCode::Internal => ProduceOutcome::Unknown,
                    _ => ProduceOutcome::Refused,
                }
            }
            _ => return Err(ConnectionError::UnexpectedReply(line.clone())),
        };

        if let Some(pending) = sent.pop_front() {
            self.complete(pending, outcome);
        }
        match outcome {
            ProduceOutcome::Acked(..) => Ok(()),
            // This broker has a problem, so half of the time the producer tries another one.
            _ if self.ctx.rng().one_in(2) => Err(ConnectionError::UnexpectedReply(line)),
            _ => {
                self.ctx.pause_ms(10, 100).await;
                Ok(())
            }
        }
    }

    fn complete(&mut self, pending: PendingRecord, outcome: ProduceOutcome) {
        self.ctx.recorder().complete(pending.record, outcome);
        match outcome {
            ProduceOutcome::Acked(..) => self.last_acked = Some(pending),
            _ if self.producer.is_idempotent => self.retries.push_back(pending),
            _ => {}
        }
    }
}

/// Returns the command that sends a record: PRODUCE_ONCE with a sequence number, and PRODUCE without one.
pub(crate) fn produce_command(
    topic: &str,
    key: u32,
    record: RecordId,
    sequence: Option<u64>,
) -> Command<'_> {
    let key = key_name(key).into_bytes().into();
    let payload = record.0.to_string().into_bytes().into();
    match sequence {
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
    }
}
