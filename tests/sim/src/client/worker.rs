//! A simulated worker. It receives messages of one queue, works on several at a time, and fails in the ways of real
//! workers.
//!
//! Most messages are finished at once. Some take long, even longer than their visibility timeout. Some are extended,
//! returned or forgotten. A poison message is never finished in its own queue, so it must become a dead letter. Now and
//! then the worker closes its connection while messages are in flight. It continues to use their receipts on the next
//! connection. When the load ends, the worker stops failing, so that the queue can become empty.

use std::sync::atomic::Ordering;

use aklight_common::queue::Receipt;
use aklight_oracle::{QueueClientEvent, ReceivedMessage};
use aklight_protocol::wire::{Command, ErrorCode, Reply};

use super::connection::{Connection, ConnectionLost};
use super::{ClientContext, QueueSpec, RunPhase, parse_number};

/// Every message whose number is a multiple of this is a poison message: workers always fail to process it, so it must
/// become a dead letter.
const POISON_EVERY: u64 = 7;

/// The range of visibility timeouts, in milliseconds. Some are shorter than a leader election, and others are longer.
const VISIBILITY_TIMEOUT_MS: (u64, u64) = (200, 6000);

/// The settings of a worker.
#[derive(Debug, Clone, Copy)]
pub struct WorkerSpec {
    pub queue: QueueSpec,
    /// Whether the worker takes the queue's dead letters instead of its messages.
    pub is_dead: bool,
}

/// A message that the worker works on.
#[derive(Debug, Clone, Copy)]
struct InFlightMessage {
    task: ReceivedMessage,
    visibility_timeout_ms: u32,
    /// When the worker next does something with the message.
    due_us: u64,
}

struct WorkerState {
    worker: WorkerSpec,
    /// The name of the queue from which the worker receives.
    queue: &'static str,
    ctx: ClientContext,
    jobs: Vec<InFlightMessage>,
    /// The messages whose DONE has no response yet.
    done: Vec<ReceivedMessage>,
}

/// Works until the queues are empty and every DONE has a response.
pub async fn work(worker: WorkerSpec, ctx: ClientContext) {
    let queue = if worker.is_dead { worker.queue.dead } else { worker.queue.name };
    let mut run = WorkerState { worker, queue, ctx, jobs: Vec::new(), done: Vec::new() };
    // The worker for dead letters often starts only when the load ends. This tests that retention does not lose the
    // dead letters while they wait.
    while worker.is_dead && !run.ctx.is_draining() && !run.ctx.rng.one_in(30) {
        run.ctx.pause_ms(1000, 1000).await;
    }
    let mut last_broker = None;
    while !run.is_done() {
        if let Some(mut connection) = Connection::connect_any(&mut run.ctx, last_broker) {
            last_broker = Some(connection.broker);
            // After any error, the worker continues on the next connection.
            let _ = run.run_session(&mut connection).await;
        }
        run.ctx.pause_ms(10, 300).await;
    }
    run.ctx.progress.producing.fetch_sub(1, Ordering::Relaxed);
}

const fn receipt(task: ReceivedMessage) -> Receipt {
    Receipt::new(task.id, task.attempt)
}

impl WorkerState {
    fn is_done(&self) -> bool {
        *self.ctx.stage.borrow() >= RunPhase::Audit && self.done.is_empty()
    }

    async fn run_session(&mut self, connection: &mut Connection) -> Result<(), ConnectionLost> {
        let mut rounds = self.ctx.rng.between(10, 400);
        while !self.is_done() && (rounds > 0 || self.ctx.is_draining()) {
            rounds = rounds.saturating_sub(1);
            let now_us = self.ctx.recorder.now_us();
            while let Some(at) = self.jobs.iter().position(|job| job.due_us <= now_us) {
                let job = self.jobs.remove(at);
                self.act(connection, job).await?;
            }
            self.finish(connection).await?;
            self.receive(connection).await?;
            self.ctx.pause_ms(0, 20).await;
        }
        Ok(())
    }

    async fn receive(&mut self, connection: &mut Connection) -> Result<(), ConnectionLost> {
        let (rng, requested_us) = (&mut self.ctx.rng, self.ctx.recorder.now_us());
        let next_ms =
            self.jobs.iter().map(|job| job.due_us.saturating_sub(requested_us) / 1000).min();
        let wait_ms = (rng.below(4) * 300).min(next_ms.unwrap_or(u64::MAX));
        let [max, wait_ms, visibility_timeout_ms] = [
            rng.between(1, 8),
            wait_ms,
            rng.between(VISIBILITY_TIMEOUT_MS.0, VISIBILITY_TIMEOUT_MS.1),
        ]
        .map(|number| u32::try_from(number).unwrap_or(u32::MAX));
        let command = Command::Receive {
            queue: self.queue,
            max,
            wait_ms,
            visibility_timeout_ms: Some(visibility_timeout_ms),
        };
        connection.send(&[command]).await?;
        loop {
            let line = connection.read_response().await?;
            self.report_alive(connection.number, requested_us);
            let (receipt, group, payload) = match Reply::decode(&line) {
                Ok(Reply::Task { receipt, group, payload, .. }) => (receipt, group, payload),
                Ok(Reply::End { .. }) => return Ok(()),
                _ => return self.after_error().await,
            };
            let task = ReceivedMessage {
                message: parse_number(&payload, "", u64::MAX),
                queue: self.worker.queue.number,
                is_dead: self.worker.is_dead,
                group: if group.is_empty() { 0 } else { parse_number(&group, "k", u32::MAX) },
                id: receipt.id,
                attempt: receipt.attempt,
            };
            let (connection, visibility_timeout_us) =
                (connection.number, u64::from(visibility_timeout_ms) * 1000);
            let at_us = self.ctx.recorder.now_us();
            self.ctx.recorder.queue(QueueClientEvent::Received {
                task,
                connection,
                requested_us,
                visibility_timeout_us,
                at_us,
            });
            let is_slow = !self.ctx.is_draining() && self.ctx.rng.one_in(12);
            self.schedule(InFlightMessage { task, visibility_timeout_ms, due_us: at_us }, is_slow);
        }
    }

    /// Simulates work on a message by scheduling the worker's next action on it. The action is due at once or, if
    /// `is_slow` is set, after up to one and a half visibility timeouts.
    fn schedule(&mut self, job: InFlightMessage, is_slow: bool) {
        let longest_us = if is_slow { u64::from(job.visibility_timeout_ms) * 1500 } else { 0 };
        let due_us = self.ctx.recorder.now_us() + self.ctx.rng.below(longest_us);
        self.jobs.push(InFlightMessage { due_us, ..job });
    }

    /// Decides at random whether to finish a message, return it, extend its timeout or forget it.
    async fn act(
        &mut self,
        connection: &mut Connection,
        job: InFlightMessage,
    ) -> Result<(), ConnectionLost> {
        let InFlightMessage { task, visibility_timeout_ms, .. } = job;
        let (queue, receipt, at_us) = (self.queue, receipt(task), self.ctx.recorder.now_us());
        let is_poison = !task.is_dead && task.message.is_multiple_of(POISON_EVERY);
        let mut happens = |once_in| !self.ctx.is_draining() && self.ctx.rng.one_in(once_in);
        let (forgets, extends, fails, waits) = (happens(40), happens(15), happens(15), happens(3));
        if forgets {
            return Ok(());
        }
        if extends {
            self.schedule(job, true);
            let hold = Command::Hold { queue, receipt, visibility_timeout_ms };
            if self.request(connection, hold).await? == Some(true) {
                self.ctx.recorder.queue(QueueClientEvent::Extended { task, requested_us: at_us });
            }
        } else if is_poison || fails {
            self.ctx.recorder.queue(QueueClientEvent::NackSent { task, at_us });
            let (delay_ms, reason) =
                (if waits { visibility_timeout_ms / 10 } else { 0 }, b"failed"[..].into());
            self.request(connection, Command::Return { queue, receipt, delay_ms, reason }).await?;
        } else {
            self.done.push(task);
        }
        Ok(())
    }

    /// Sends a DONE for each finished message, all at once. Messages whose result is unknown stay in `done`.
    async fn finish(&mut self, connection: &mut Connection) -> Result<(), ConnectionLost> {
        let (tasks, at_us) = (self.done.clone(), self.ctx.recorder.now_us());
        let mut commands = Vec::new();
        for task in &tasks {
            self.ctx.recorder.queue(QueueClientEvent::AckSent { task: *task, at_us });
            commands.push(Command::Done { queue: self.queue, receipts: vec![receipt(*task)] });
        }
        connection.send(&commands).await?;
        for task in tasks {
            let Some(is_done) = self.receive_response(connection, at_us).await? else { continue };
            self.done.retain(|other| *other != task);
            if is_done {
                let at_us = self.ctx.recorder.now_us();
                self.ctx.recorder.queue(QueueClientEvent::AckConfirmed { task, at_us });
            }
        }
        Ok(())
    }

    async fn request(
        &mut self,
        connection: &mut Connection,
        command: Command<'_>,
    ) -> Result<Option<bool>, ConnectionLost> {
        let requested_us = self.ctx.recorder.now_us();
        connection.send(&[command]).await?;
        self.receive_response(connection, requested_us).await
    }

    /// Receives the response to a DONE, a RETURN or a HOLD. Returns whether the receipt was valid, or `None` if that is
    /// not known.
    async fn receive_response(
        &mut self,
        connection: &mut Connection,
        requested_us: u64,
    ) -> Result<Option<bool>, ConnectionLost> {
        let line = connection.read_response().await?;
        self.report_alive(connection.number, requested_us);
        match Reply::decode(&line) {
            Ok(Reply::Ok) => Ok(Some(true)),
            Ok(Reply::Err(error)) if error.code == ErrorCode::StaleReceipt => Ok(Some(false)),
            _ => self.after_error().await.map(|()| None),
        }
    }

    fn report_alive(&self, connection: u32, requested_us: u64) {
        self.ctx.recorder.queue(QueueClientEvent::ConnectionAlive { connection, requested_us });
    }

    /// Pauses after an error. The worker usually keeps its connection, so that its messages stay in flight during an
    /// election.
    async fn after_error(&mut self) -> Result<(), ConnectionLost> {
        self.ctx.pause_ms(10, 100).await;
        if self.ctx.rng.one_in(4) { Err(ConnectionLost) } else { Ok(()) }
    }
}
