//! A simulated producer. It sends bursts of records with keys, without waiting for each response. With PRODUCE_ONCE, it
//! retries records whose outcome is unknown.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use aklight_oracle::{Event, ProduceOutcome, ProducerSequence, RecordId};
use aklight_protocol::wire::{Command, ErrorCode, ProducerMode, Reply};

use super::connection::{Connection, ConnectionLost};
use super::{ClientContext, KEYS, TOPICS, key_name, topic_name};

/// The maximum number of records without a response on one connection.
const PIPELINE_MAX: u64 = 24;

/// The settings of a producer.
#[derive(Debug, Clone)]
pub struct ProducerSpec {
    pub number: u32,
    /// Whether the producer sends records with PRODUCE_ONCE, and retries them if their outcome is unknown.
    pub is_idempotent: bool,
}

/// A record that was sent. It is kept while it waits for the broker's response, or so that it can be sent again.
#[derive(Debug, Clone, Copy)]
struct PendingRecord {
    record: RecordId,
    key: u32,
    topic: u16,
    sequence: u64,
}

struct ProducerState {
    producer: ProducerSpec,
    ctx: ClientContext,
    sequence: u64,
    /// The records to send again, in order.
    retries: VecDeque<PendingRecord>,
    /// The last record that was acknowledged. It is occasionally resent, as a deliberate duplicate.
    last_acked: Option<PendingRecord>,
}

/// Produces records until the simulation stops the clients. Returns when no record needs to be resent
/// any more.
pub async fn produce(producer: ProducerSpec, ctx: ClientContext) {
    let mut run = ProducerState {
        producer,
        ctx,
        sequence: 0,
        retries: VecDeque::new(),
        last_acked: None,
    };
    let mut last_broker = None;
    while !run.is_done() {
        let Some(connection) = Connection::connect_any(&mut run.ctx, last_broker) else {
            run.ctx.pause_ms(20, 300).await;
            continue;
        };
        last_broker = Some(connection.broker);

        let mut sent = VecDeque::new();
        let ended = run.run_session(connection, &mut sent).await;
        for pending in sent {
            run.complete(pending, ProduceOutcome::Unknown);
        }

        if ended.is_err() {
            run.ctx.pause_ms(10, 500).await;
        }
    }
    run.ctx.progress.producing.fetch_sub(1, Ordering::Relaxed);
}

impl ProducerState {
    fn is_done(&self) -> bool {
        self.ctx.is_draining() && self.retries.is_empty()
    }

    /// Sends records on one connection. When it returns, `sent` holds the records without a response.
    async fn run_session(
        &mut self,
        mut connection: Connection,
        sent: &mut VecDeque<PendingRecord>,
    ) -> Result<(), ConnectionLost> {
        if self.producer.is_idempotent {
            let id = format!("p{}", self.producer.number);
            let mode = ProducerMode::PerRecord;
            connection
                .request_ok(&Command::RegisterProducer { id: &id, mode })
                .await?;
        }

        let rounds = self.ctx.rng.between(5, 200);
        for _ in 0..rounds {
            if self.is_done() {
                break;
            }
            let burst = self
                .ctx
                .rng
                .between(1, 8)
                .min(PIPELINE_MAX - sent.len() as u64);
            let batch: Vec<_> = (0..burst).filter_map(|_| self.next(&connection)).collect();

            // The records are added to `sent` before the first byte is written, because they may reach the
            // broker even if sending fails.
            sent.extend(batch.iter().copied());
            self.send(&mut connection, &batch).await?;
            let in_flight_max = self.ctx.rng.below(PIPELINE_MAX / 2);
            while sent.len() as u64 > in_flight_max || (sent.len() as u64) > PIPELINE_MAX - 8 {
                self.receive_response(&mut connection, sent).await?;
            }
            let pause_ms_max = if self.ctx.rng.one_in(4) { 200 } else { 20 };
            self.ctx.pause_ms(1, pause_ms_max).await;
        }

        while !sent.is_empty() {
            self.receive_response(&mut connection, sent).await?;
        }
        Ok(())
    }

    /// Returns the next record to send. Retries come first.
    fn next(&mut self, connection: &Connection) -> Option<PendingRecord> {
        let resend = match self.retries.pop_front() {
            None if self.producer.is_idempotent && self.ctx.rng.one_in(50) => self.last_acked,
            retries => retries,
        };
        if let Some(pending) = resend {
            self.ctx.recorder.observe(&Event::Sent {
                record: pending.record,
                connection: connection.number,
                key: pending.key,
                topic: pending.topic,
                sequence: Some(self.producer_sequence(pending.sequence)),
            });
            return Some(pending);
        }

        if self.ctx.is_draining() {
            return None;
        }
        let key = u32::try_from(self.ctx.rng.below(u64::from(KEYS) + 1)).unwrap_or(0);
        let topic = u16::try_from(self.ctx.rng.below(u64::from(TOPICS))).unwrap_or(0);
        let mut sequence = None;
        if self.producer.is_idempotent {
            self.sequence += 1;
            sequence = Some(self.producer_sequence(self.sequence));
        }

        let record = self
            .ctx
            .recorder
            .send(connection.number, key, topic, sequence);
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
    ) -> Result<(), ConnectionLost> {
        let texts: Vec<_> = batch
            .iter()
            .map(|p| {
                (
                    topic_name(p.topic),
                    key_name(p.key),
                    p.record.0.to_string(),
                    p.sequence,
                )
            })
            .collect();
        let commands: Vec<_> = texts
            .iter()
            .map(|(topic, key, payload, sequence)| {
                let key = Cow::Borrowed(key.as_bytes());
                let payload = Cow::Borrowed(payload.as_bytes());
                if self.producer.is_idempotent {
                    Command::ProduceOnce {
                        sequence: *sequence,
                        topic,
                        key,
                        payload,
                    }
                } else {
                    Command::Produce {
                        topic,
                        key,
                        payload,
                    }
                }
            })
            .collect();
        connection.send(&commands).await
    }

    /// Receives and processes one response of the broker.
    async fn receive_response(
        &mut self,
        connection: &mut Connection,
        sent: &mut VecDeque<PendingRecord>,
    ) -> Result<(), ConnectionLost> {
        let line = connection.read_response().await?;
        let outcome = match Reply::decode(&line) {
            Ok(Reply::Ack {
                offset, partition, ..
            }) => ProduceOutcome::Acked(partition, offset),
            Ok(Reply::Err(error)) => match error.code {
                ErrorCode::Unavailable | ErrorCode::Internal => ProduceOutcome::Unknown,
                _ => ProduceOutcome::Refused,
            },
            _ => return Err(ConnectionLost),
        };

        if let Some(pending) = sent.pop_front() {
            self.complete(pending, outcome);
        }
        match outcome {
            ProduceOutcome::Acked(..) => Ok(()),
            // This broker has a problem, so half of the time the producer tries another one.
            _ if self.ctx.rng.one_in(2) => Err(ConnectionLost),
            _ => {
                self.ctx.pause_ms(10, 100).await;
                Ok(())
            }
        }
    }

    fn complete(&mut self, pending: PendingRecord, outcome: ProduceOutcome) {
        self.ctx.recorder.complete(pending.record, outcome);
        match outcome {
            ProduceOutcome::Acked(..) => self.last_acked = Some(pending),
            _ if self.producer.is_idempotent => self.retries.push_back(pending),
            _ => {}
        }
    }
}
