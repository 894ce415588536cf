//! A sender. It sends bursts of messages to one queue with PRODUCE_ONCE, and retries each message until it is
//! acknowledged. Half of the messages have a group, and some have a delay.

use std::collections::BTreeMap;

use aklight_common::queue::{TOPIC_PREFIX, header};
use aklight_oracle::QueueClientEvent;
use aklight_protocol::wire::{Command, ProduceOptions, Reply};

use super::QueueSpec;
use crate::{ClientHarness, Connection, ConnectionError, EventRecorder, key_name};

/// The number of message groups in a queue. It is small, so that a message often has to wait for an earlier message of
/// its group.
const GROUPS: u64 = 6;

/// A message that is not acknowledged yet.
struct PendingMessage {
    group: u32,
    delay_ms: Option<u64>,
}

struct SenderState<H> {
    queue: QueueSpec,
    ctx: H,
    /// The messages that are not acknowledged, by their numbers.
    pending: BTreeMap<u64, PendingMessage>,
}

/// Sends messages until the load ends, and all messages are acknowledged.
pub async fn send(queue: QueueSpec, ctx: impl ClientHarness) {
    let mut run = SenderState {
        queue,
        ctx,
        pending: BTreeMap::new(),
    };
    let mut last_broker = None;
    while !run.is_done() {
        if let Some(connection) = Connection::connect_any(&mut run.ctx, last_broker).await {
            last_broker = Some(connection.broker());
            // After any error, the pending messages are sent again on the next connection.
            let _ = run.run_session(connection).await;
        }
        run.ctx.pause_ms(10, 300).await;
    }
}

impl<H: ClientHarness> SenderState<H> {
    fn is_done(&self) -> bool {
        self.ctx.is_draining() && self.pending.is_empty()
    }

    async fn run_session(&mut self, mut connection: Connection) -> Result<(), ConnectionError> {
        let id = self.ctx.client_id(&format!("s{}", self.queue.number));
        connection.register_producer(&id).await?;

        let topic = format!("{TOPIC_PREFIX}{}", self.queue.name);
        for _ in 0..self.ctx.rng().between(5, 100) {
            if self.is_done() {
                break;
            }
            if self.pending.is_empty() {
                for _ in 0..self.ctx.rng().between(1, 5) {
                    self.add();
                }
            }

            let commands: Vec<_> = self
                .pending
                .iter()
                .map(|(number, message)| message.command(&topic, *number))
                .collect();
            connection.send(&commands).await?;

            while let Some(oldest) = self.pending.first_entry() {
                let line = connection.read_response().await?;
                let Ok(Reply::Ack { offset, .. }) = Reply::decode(&line) else {
                    return Err(ConnectionError::UnexpectedReply(line.clone()));
                };
                let (message, _) = oldest.remove_entry();
                self.ctx.recorder().queue(QueueClientEvent::Accepted {
                    message,
                    id: offset.0,
                });
            }
            self.ctx.throttle_ms(1, 250).await;
        }
        Ok(())
    }

    fn add(&mut self) {
        let rng = self.ctx.rng();
        let group = if rng.one_in(2) {
            0
        } else {
            rng.between(1, GROUPS)
        };
        let group = u32::try_from(group).unwrap_or(0);

        // A delayed message blocks its group, so only messages without a group get long delays.
        let longest_ms = if group == 0 {
            self.queue.delay_ms_max
        } else {
            self.queue.delay_ms_max / 10
        };
        let delay_ms = rng.one_in(12).then(|| rng.between(1, longest_ms));

        let queue = self.queue.number;
        let attempts_max = self.queue.attempts;
        let message = self.ctx.recorder().queue_counts().sent;
        self.ctx.recorder().queue(QueueClientEvent::Sent {
            message,
            queue,
            group,
            attempts_max,
        });
        self.pending
            .insert(message, PendingMessage { group, delay_ms });
    }
}

impl PendingMessage {
    fn command<'a>(&self, topic: &'a str, number: u64) -> Command<'a> {
        let key = key_name(self.group).into_bytes().into();
        let sequence = number + 1;
        let payload = number.to_string().into_bytes().into();
        let Some(delay_ms) = self.delay_ms else {
            return Command::ProduceOnce {
                sequence,
                topic,
                key,
                payload,
            };
        };

        let mut options = Box::new(ProduceOptions {
            sequence: Some(sequence),
            ..ProduceOptions::default()
        });
        options
            .attributes
            .push(header::DELAY, delay_ms.to_string().as_bytes());
        Command::ProduceWith {
            options,
            topic,
            key,
            payload,
        }
    }
}
