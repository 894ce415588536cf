//! A worker. It receives messages of one queue, works on several at a time, and fails in the ways of real
//! workers.
//!
//! Most messages are finished at once. Some take long, even longer than their visibility timeout. Some are extended,
//! returned or abandoned. A poison message is never finished in its own queue, so it must become a dead letter.
//! Occasionally the worker closes its connection while messages are in flight. It continues to use their receipts on
//! the next connection. When the load ends, the worker stops failing, so that the queue can become empty.

use aklight_common::queue::Receipt;
use aklight_oracle::{QueueClientEvent, ReceivedMessage};
use aklight_protocol::wire::{Command, ErrorCode, Reply};
use bytes::Bytes;

use super::QueueSpec;
use crate::{
    ClientHarness, Connection, ConnectionError, EventRecorder, RunPhase, UNKNOWN_KEY,
    UNKNOWN_PAYLOAD, parse_key, parse_number,
};

/// Every message whose number is a multiple of this is a poison message: workers always fail to process it, so it must
/// become a dead letter.
const POISON_EVERY: u64 = 7;

/// The shortest visibility timeout, in milliseconds. It is shorter than a leader election.
const VISIBILITY_TIMEOUT_MS_MIN: u64 = 200;

/// The settings of a worker.
#[derive(Debug, Clone, Copy)]
pub struct WorkerSpec {
    /// The queue on which the worker works.
    pub queue: QueueSpec,
    /// Whether the worker takes the queue's dead letters instead of its messages.
    pub is_dead_letter: bool,
}

/// A message that the worker works on.
#[derive(Debug, Clone, Copy)]
struct InFlightMessage {
    received: ReceivedMessage,
    visibility_timeout_ms: u32,
    /// The time of the worker's next action on the message.
    action_at_us: u64,
}

/// How long a worker works on a message before its next action.
#[derive(Debug, Clone, Copy)]
enum WorkPace {
    Immediate,
    /// Up to one and a half visibility timeouts.
    Slow,
}

/// What the response to a DONE, a RETURN or a HOLD says about its receipt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReceiptStatus {
    Valid,
    Stale,
    /// The request has failed for another reason.
    Unknown,
}

struct WorkerState<H> {
    worker: WorkerSpec,
    /// The name of the queue from which the worker receives.
    queue: &'static str,
    ctx: H,
    in_flight: Vec<InFlightMessage>,
    /// The messages whose DONE has no response yet.
    pending_acks: Vec<ReceivedMessage>,
}

/// Works until the queues are empty and every DONE has a response.
pub async fn work(worker: WorkerSpec, ctx: impl ClientHarness) {
    let queue = if worker.is_dead_letter {
        worker.queue.dead_letter_queue
    } else {
        worker.queue.name
    };
    let mut run = WorkerState {
        worker,
        queue,
        ctx,
        in_flight: Vec::new(),
        pending_acks: Vec::new(),
    };

    // The worker for dead letters often starts only when the load ends. This tests that retention does not lose the
    // dead letters while they wait.
    while worker.is_dead_letter && !run.ctx.is_draining() && !run.ctx.rng().one_in(30) {
        run.ctx.pause_ms(1000, 1000).await;
    }

    let mut last_broker = None;
    while !run.is_done() {
        if let Some(mut connection) = Connection::connect_any(&mut run.ctx, last_broker).await {
            last_broker = Some(connection.broker());
            // After any error, the worker continues on the next connection.
            let _ = run.run_session(&mut connection).await;
        }
        run.ctx.pause_ms(10, 300).await;
    }
}

const fn receipt(received: ReceivedMessage) -> Receipt {
    Receipt::new(received.id, received.attempt)
}

impl<H: ClientHarness> WorkerState<H> {
    fn is_done(&self) -> bool {
        self.ctx.phase() >= RunPhase::Audit && self.pending_acks.is_empty()
    }

    async fn run_session(&mut self, connection: &mut Connection) -> Result<(), ConnectionError> {
        let mut rounds = self.ctx.rng().between(10, 400);
        while !self.is_done() && (rounds > 0 || self.ctx.is_draining()) {
            rounds = rounds.saturating_sub(1);
            let now_us = self.ctx.recorder().now_us();
            while let Some(index) = self
                .in_flight
                .iter()
                .position(|message| message.action_at_us <= now_us)
            {
                let message = self.in_flight.remove(index);
                self.act(connection, message).await?;
            }

            self.finish(connection).await?;
            self.receive(connection).await?;
            self.ctx.pause_ms(0, 20).await;
        }
        Ok(())
    }

    async fn receive(&mut self, connection: &mut Connection) -> Result<(), ConnectionError> {
        let requested_us = self.ctx.recorder().now_us();
        let next_ms = self
            .in_flight
            .iter()
            .map(|message| message.action_at_us.saturating_sub(requested_us) / 1000)
            .min();

        let rng = self.ctx.rng();
        let longest_wait_ms = rng.below(4) * 300;
        let wait_ms = next_ms.map_or(longest_wait_ms, |ms| ms.min(longest_wait_ms)) as u32;
        let max = rng.between(1, 8) as u32;
        let longest_ms = self.worker.queue.visibility_timeout_ms_max;
        let visibility_timeout_ms = rng.between(VISIBILITY_TIMEOUT_MS_MIN, longest_ms) as u32;
        let command = Command::Receive {
            queue: self.queue,
            max,
            wait_ms,
            visibility_timeout_ms: Some(visibility_timeout_ms),
        };
        connection.send(&[command]).await?;

        loop {
            let line = connection.read_response().await?;
            self.report_alive(connection.number(), requested_us);
            let (receipt, group, payload) = match Reply::decode(&line) {
                Ok(Reply::Task {
                    receipt,
                    group,
                    payload,
                    ..
                }) => (receipt, group, payload),
                Ok(Reply::End { .. }) => return Ok(()),
                _ => return self.after_error(&line).await,
            };
            let received = ReceivedMessage {
                message: parse_number(&payload, "", UNKNOWN_PAYLOAD),
                queue: self.worker.queue.number,
                is_dead_letter: self.worker.is_dead_letter,
                group: parse_key(&group).unwrap_or(UNKNOWN_KEY),
                id: receipt.id,
                attempt: receipt.attempt,
            };

            let connection = connection.number();
            let visibility_timeout_us = u64::from(visibility_timeout_ms) * 1000;
            let at_us = self.ctx.recorder().now_us();
            self.ctx.recorder().queue(QueueClientEvent::Received {
                received,
                connection,
                requested_us,
                visibility_timeout_us,
                at_us,
            });

            let pace = if !self.ctx.is_draining() && self.ctx.rng().one_in(12) {
                WorkPace::Slow
            } else {
                WorkPace::Immediate
            };
            let message = InFlightMessage {
                received,
                visibility_timeout_ms,
                action_at_us: at_us,
            };
            self.schedule(message, pace);
        }
    }

    /// Simulates work on a message by scheduling the worker's next action on it.
    fn schedule(&mut self, message: InFlightMessage, pace: WorkPace) {
        let longest_us = match pace {
            WorkPace::Immediate => 0,
            WorkPace::Slow => u64::from(message.visibility_timeout_ms) * 1500,
        };
        let action_at_us = self.ctx.recorder().now_us() + self.ctx.rng().below(longest_us);
        self.in_flight.push(InFlightMessage {
            action_at_us,
            ..message
        });
    }

    /// Decides at random whether to finish a message, return it, extend its timeout or abandon it.
    async fn act(
        &mut self,
        connection: &mut Connection,
        message: InFlightMessage,
    ) -> Result<(), ConnectionError> {
        let InFlightMessage {
            received,
            visibility_timeout_ms,
            ..
        } = message;
        let queue = self.queue;
        let receipt = receipt(received);
        let at_us = self.ctx.recorder().now_us();
        let is_poison = !received.is_dead_letter && received.message.is_multiple_of(POISON_EVERY);
        let mut chance = |once_in| !self.ctx.is_draining() && self.ctx.rng().one_in(once_in);
        let abandons = chance(40);
        let extends = chance(15);
        let fails = chance(15);
        let delays = chance(3);
        if abandons {
            return Ok(());
        }

        if extends {
            self.schedule(message, WorkPace::Slow);
            let hold = Command::Hold {
                queue,
                receipt,
                visibility_timeout_ms,
            };
            if self.request(connection, hold).await? == ReceiptStatus::Valid {
                self.ctx.recorder().queue(QueueClientEvent::Extended {
                    received,
                    requested_us: at_us,
                });
            }
        } else if is_poison || fails {
            self.ctx
                .recorder()
                .queue(QueueClientEvent::NackSent { received, at_us });
            let delay_ms = if delays {
                visibility_timeout_ms / 10
            } else {
                0
            };
            let reason = b"failed"[..].into();
            let nack = Command::Return {
                queue,
                receipt,
                delay_ms,
                reason,
            };
            self.request(connection, nack).await?;
        } else {
            self.pending_acks.push(received);
        }
        Ok(())
    }

    /// Sends a DONE for each finished message, all at once. Messages whose result is unknown stay in `pending_acks`.
    async fn finish(&mut self, connection: &mut Connection) -> Result<(), ConnectionError> {
        let acks = self.pending_acks.clone();
        let at_us = self.ctx.recorder().now_us();
        let mut commands = Vec::new();
        for received in &acks {
            self.ctx.recorder().queue(QueueClientEvent::AckSent {
                received: *received,
                at_us,
            });
            commands.push(Command::Done {
                queue: self.queue,
                receipts: vec![receipt(*received)],
            });
        }

        connection.send(&commands).await?;
        for received in acks {
            let status = self.receive_response(connection, at_us).await?;
            if status == ReceiptStatus::Unknown {
                continue;
            }
            self.pending_acks.retain(|other| *other != received);
            if status == ReceiptStatus::Valid {
                let at_us = self.ctx.recorder().now_us();
                self.ctx
                    .recorder()
                    .queue(QueueClientEvent::AckConfirmed { received, at_us });
            }
        }
        Ok(())
    }

    async fn request(
        &mut self,
        connection: &mut Connection,
        command: Command<'_>,
    ) -> Result<ReceiptStatus, ConnectionError> {
        let requested_us = self.ctx.recorder().now_us();
        connection.send(&[command]).await?;
        self.receive_response(connection, requested_us).await
    }

    /// Receives the response to a DONE, a RETURN or a HOLD.
    async fn receive_response(
        &mut self,
        connection: &mut Connection,
        requested_us: u64,
    ) -> Result<ReceiptStatus, ConnectionError> {
        let line = connection.read_response().await?;
        self.report_alive(connection.number(), requested_us);
        match Reply::decode(&line) {
            Ok(Reply::Ok) => Ok(ReceiptStatus::Valid),
            Ok(Reply::Err(error)) if error.code == ErrorCode::StaleReceipt => {
                Ok(ReceiptStatus::Stale)
            }
            _ => {
                self.after_error(&line).await?;
                Ok(ReceiptStatus::Unknown)
            }
        }
    }

    fn report_alive(&self, connection: u32, requested_us: u64) {
        self.ctx
            .recorder()
            .queue(QueueClientEvent::ConnectionAlive {
                connection,
                requested_us,
            });
    }

    /// Pauses after an error. The worker usually keeps its connection, so that its messages stay in flight during an
    /// election.
    async fn after_error(&mut self, line: &Bytes) -> Result<(), ConnectionError> {
        self.ctx.pause_ms(10, 100).await;
        if self.ctx.rng().one_in(4) {
            Err(ConnectionError::UnexpectedReply(line.clone()))
        } else {
            Ok(())
        }
    }
}
