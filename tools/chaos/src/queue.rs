//! The sender and the workers of the run's queue. They report what they see to the oracle, which checks that no message
//! is lost, is redelivered while it is in flight, or overtakes an earlier message of its group.
//!
//! The sender retries each message with PRODUCE_ONCE until it is acknowledged. Most messages are acked at once.
//! Occasionally a worker is slow, and may miss its visibility timeout. Workers always nack a poison message, so it must
//! become a dead letter, which another worker acks.
//!
//! A message's payload is its number, and its group is a number or empty.

use std::time::Duration;

use aklight_common::queue::{QueueSettings, Receipt, TOPIC_PREFIX};
use aklight_oracle::{Event, QueueClientEvent, ReceivedMessage, RecordId};
use aklight_protocol::wire::{Command, ErrorCode, ProducerMode, Reply};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::connection::{LineConnection, parse_ack};
use super::context::{ChaosContext, RunStage};
use super::producers::encode_fields;
use super::recorder::{CONVERGENCE_TIMEOUT_S, parse_number};

/// The queue test writes at most this many records per second: twenty messages, and a few state records for each.
pub const RECORDS_PER_SECOND_MAX: f64 = 80.0;

/// The number of workers of the queue. An additional worker takes the dead letters.
const WORKERS: u64 = 3;

/// The number of message groups. Half of the messages belong to no group.
const GROUPS: u32 = 8;

/// Every message whose number is a multiple of this is a poison message.
const POISON_EVERY: u64 = 25;

/// The visibility timeout. It is short, because the end of a run may have to wait for it.
const VISIBILITY_TIMEOUT_MS: u32 = 1000;

/// The maximum number of messages that a worker receives at once.
const RECEIVE_MAX: u32 = 10;

/// After receiving messages, a worker pauses with a probability of 1 in this number.
const STALL_ONE_IN: u32 = 30;

/// How long a worker waits for a message, and how long a client pauses between two messages or two connections.
const PAUSE_MS: u32 = 50;
const PAUSE: Duration = Duration::from_millis(PAUSE_MS as u64);

/// How long a client waits for a reply. A broker replies within 5 s.
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);

/// How long workers wait for the last messages after all faults are healed. It is shorter than the time limit for
/// recovery, so that the run still ends normally and the oracle can name the missing messages.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(CONVERGENCE_TIMEOUT_S * 3 / 4);

/// Starts the sender and the workers. They end when the load has ended and every message is acked.
pub fn start(context: &ChaosContext, tasks: &mut JoinSet<()>) {
    let client = |number: u64, suffix| QueueTestClient {
        context: context.clone(),
        queue: format!("chaos-{}{suffix}", context.run_id),
        rng: SmallRng::seed_from_u64(!context.seed ^ number),
    };
    tasks.spawn(
        QueueSender {
            client: client(0, ""),
            pending: None,
        }
        .run(),
    );

    for number in 0..=WORKERS {
        let is_dead_letter = number == WORKERS;
        let client = client(number + 1, if is_dead_letter { ".dead" } else { "" });
        tasks.spawn(
            QueueWorker {
                client,
                is_dead_letter,
                tasks: Vec::new(),
            }
            .run(),
        );
    }
}

/// The state that both the sender and each worker need.
struct QueueTestClient {
    context: ChaosContext,
    queue: String,
    rng: SmallRng,
}

impl QueueTestClient {
    /// Connects to a random broker, after a pause.
    async fn connect(&mut self) -> LineConnection {
        loop {
            sleep(PAUSE).await;
            let ChaosContext {
                addresses, clock, ..
            } = &self.context;
            let address = &addresses[self.rng.random_range(0..addresses.len())];
            if let Ok(conn) = LineConnection::open(address, REPLY_TIMEOUT, clock).await {
                return conn;
            }
        }
    }

    fn record(&self, event: QueueClientEvent) {
        self.context.recorder.observe(&Event::Queue(event));
    }

    fn now_us(&self) -> u64 {
        self.context.clock.monotonic_us()
    }
}

struct QueueSender {
    client: QueueTestClient,
    /// The number and the group of the message that is not acknowledged yet.
    pending: Option<(u64, u32)>,
}

impl QueueSender {
    async fn run(mut self) {
        loop {
            let mut conn = self.client.connect().await;
            match self.run_connection(&mut conn).await {
                Ok(()) => return,
                Err(reason) => tracing::debug!(%reason, "the sender's connection ended"),
            }
        }
    }

    async fn run_connection(&mut self, conn: &mut LineConnection) -> Result<(), String> {
        let id = &self.client.queue;
        let mode = ProducerMode::PerRecord;
        let topic = format!("{TOPIC_PREFIX}{id}");
        request_ok(conn, &Command::RegisterProducer { id, mode }).await?;
        while let Some((message, group)) = self.pending.or_else(|| self.next_message()) {
            self.pending = Some((message, group));
            let (key, payload) = encode_fields(group, RecordId(message));
            let sequence = message + 1;
            let key = key.into();
            let payload = payload.into();
            let command = Command::ProduceOnce {
                sequence,
                topic: &topic,
                key,
                payload,
            };
            let (_, offset) = conn.call(&command, parse_ack).await?;
            self.client.record(QueueClientEvent::Accepted {
                message,
                id: offset.0,
            });
            self.pending = None;
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Returns the number and the group of a new message, or `None` if the load has ended.
    fn next_message(&mut self) -> Option<(u64, u32)> {
        let client = &mut self.client;
        if client.context.has_reached(RunStage::Draining) {
            return None;
        }

        let message = client.context.recorder.queue_counts().sent;
        let group = client
            .rng
            .random_range(1..=2 * GROUPS)
            .saturating_sub(GROUPS);
        let attempts_max = QueueSettings::default().max_attempts.unwrap_or(u32::MAX);
        client.record(QueueClientEvent::Sent {
            message,
            queue: 0,
            group,
            attempts_max,
        });
        Some((message, group))
    }
}

struct QueueWorker {
    client: QueueTestClient,
    /// Whether the worker reads the dead-letter queue.
    is_dead_letter: bool,
    /// The worker's in-flight messages. One is removed when the broker has replied to its DONE or RETURN.
    tasks: Vec<ReceivedMessage>,
}

impl QueueWorker {
    async fn run(mut self) {
        let mut context = self.client.context.clone();
        let connections = async {
            loop {
                let mut conn = self.client.connect().await;
                match self.run_connection(&mut conn).await {
                    Ok(()) => return,
                    Err(reason) => tracing::debug!(%reason, "a worker's connection ended"),
                }
            }
        };

        let deadline = async {
            context.wait_for(RunStage::Draining).await;
            sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            () = connections => {}
            () = deadline => {}
        }
    }

    async fn run_connection(&mut self, conn: &mut LineConnection) -> Result<(), String> {
        let connection = self.client.context.recorder.next_connection_id();
        loop {
            while let Some(received) = self.tasks.last().copied() {
                let requested_us = self.client.now_us();
                self.process(conn, received).await?;
                self.client.record(QueueClientEvent::ConnectionAlive {
                    connection,
                    requested_us,
                });
                self.tasks.pop();
            }

            let is_draining = self.client.context.has_reached(RunStage::Draining);
            let counts = self.client.context.recorder.queue_counts();
            self.receive(conn, connection).await?;
            if self.tasks.is_empty() {
                if is_draining && counts.finished == counts.sent {
                    return Ok(());
                }
            } else if !is_draining && self.client.rng.random_ratio(1, STALL_ONE_IN) {
                let slow_ms = self
                    .client
                    .rng
                    .random_range(0..VISIBILITY_TIMEOUT_MS * 3 / 2);
                sleep(Duration::from_millis(slow_ms.into())).await;
            }
        }
    }

    async fn receive(&mut self, conn: &mut LineConnection, connection: u32) -> Result<(), String> {
        let Self {
            client,
            is_dead_letter,
            tasks,
        } = self;
        let queue = &client.queue;
        let visibility_timeout_ms = Some(VISIBILITY_TIMEOUT_MS);
        let requested_us = client.now_us();
        let visibility_timeout_us = u64::from(VISIBILITY_TIMEOUT_MS) * 1000;
        let command = Command::Receive {
            queue,
            max: RECEIVE_MAX,
            wait_ms: PAUSE_MS,
            visibility_timeout_ms,
        };
        conn.request(&command, |reply| match reply {
            Reply::Task {
                receipt: Receipt { id, attempt, .. },
                group,
                payload,
                ..
            } => {
                let message = parse_number(&payload).unwrap_or(u64::MAX);
                let group = parse_number(&group)
                    .and_then(|n| n.try_into().ok())
                    .unwrap_or(u32::MAX);
                let received = ReceivedMessage {
                    message,
                    queue: 0,
                    is_dead_letter: *is_dead_letter,
                    group,
                    id,
                    attempt,
                };

                let at_us = client.now_us();
                client.record(QueueClientEvent::Received {
                    received,
                    connection,
                    requested_us,
                    visibility_timeout_us,
                    at_us,
                });
                tasks.push(received);
                Ok(false)
            }
            Reply::End { .. } => Ok(true),
            other => Err(format!("unexpected reply to RECEIVE: {other:?}")),
        })
        .await
    }

    /// Acks a message, or nacks it if it is a poison message.
    async fn process(
        &self,
        conn: &mut LineConnection,
        received: ReceivedMessage,
    ) -> Result<(), String> {
        let client = &self.client;
        let queue = &client.queue;
        let receipt = Receipt::new(received.id, received.attempt);
        if !received.is_dead_letter && received.message.is_multiple_of(POISON_EVERY) {
            client.record(QueueClientEvent::NackSent {
                received,
                at_us: client.now_us(),
            });
            let reason = b"poison"[..].into();
            request_ok(
                conn,
                &Command::Return {
                    queue,
                    receipt,
                    delay_ms: 0,
                    reason,
                },
            )
            .await?;
        } else {
            client.record(QueueClientEvent::AckSent {
                received,
                at_us: client.now_us(),
            });
            if request_ok(
                conn,
                &Command::Done {
                    queue,
                    receipts: vec![receipt],
                },
            )
            .await?
            {
                client.record(QueueClientEvent::AckConfirmed {
                    received,
                    at_us: client.now_us(),
                });
            }
        }
        Ok(())
    }
}

/// Sends a command whose reply is OK. Returns false if the receipt is stale.
async fn request_ok(conn: &mut LineConnection, command: &Command<'_>) -> Result<bool, String> {
    conn.call(command, |reply| match reply {
        Reply::Ok => Some(true),
        Reply::Err(error) if error.code == ErrorCode::StaleReceipt => Some(false),
        _ => None,
    })
    .await
}
