//! Persistent consumers, which connect to one broker after another and must receive every record.
//!
//! In each session (one connection) the consumer registers, subscribes and receives records. From time to time it
//! acknowledges the highest record of each partition and then sends a PING. After some seconds it disconnects abruptly,
//! so that the next session begins with the unacknowledged records. After the producers have stopped, a session lasts
//! until the connection is lost or the run is over.
//!
//! This module does not use the client library's `Consumer`, which reconnects by itself and would hide details that
//! the oracle needs. See the module `connection`.

use std::collections::BTreeMap;
use std::time::Duration;

use aklight_common::{Offset, PartitionId};
use aklight_oracle::Event;
use aklight_protocol::wire::{Command, Reply};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::sync::watch;
use tokio::time::{interval, sleep};

use super::connection::LineConnection;
use super::context::{ChaosContext, RunStage};
use super::recorder::TopicSubset;

/// How long a consumer keeps a connection while producers send records.
const SESSION_MS: std::ops::Range<u64> = 2_000..20_000;

/// How long a consumer waits for a reply.
const REPLY_TIMEOUT_MS: std::ops::Range<u64> = 3_000..10_000;

/// The longest pause between two connections.
const RECONNECT_DELAY_MS_MAX: u64 = 500;

/// How often a consumer checks whether it must acknowledge records or close its connection.
const TICK: Duration = Duration::from_millis(50);

/// The token that is sent with every PING. One token is enough, because a connection never has more than
/// one outstanding PING.
const TOKEN: &[u8] = b"acks";

/// For each partition, the highest offset that a consumer has received.
pub type ConsumedOffsets = BTreeMap<PartitionId, Offset>;

/// One persistent consumer. This state is kept from one connection to the next.
pub struct ConsumerTask {
    context: ChaosContext,
    number: u32,
    topics: TopicSubset,
    /// How long the consumer collects records before it acknowledges them.
    ack_interval_ms: std::ops::Range<u64>,
    rng: SmallRng,
    broker: usize,
    progress: watch::Sender<ConsumedOffsets>,
}

/// The state of one connection of a consumer.
#[derive(Default)]
struct ConsumerSession {
    subscribed: bool,
    /// For each partition, the topic and offset of the latest received record, if that record is not
    /// acknowledged yet.
    unacked: BTreeMap<PartitionId, (String, Offset)>,
    /// The acknowledgements that were sent before the last PING. `None` if no PING is waiting for its reply.
    acks_in_flight: Option<Vec<(PartitionId, Offset)>>,
}

impl ConsumerTask {
    /// Creates a consumer that has never connected. Also returns a receiver that reports how far the consumer has read.
    pub fn new(
        context: ChaosContext,
        number: u32,
        topics: TopicSubset,
        ack_interval_ms: std::ops::Range<u64>,
    ) -> (Self, watch::Receiver<ConsumedOffsets>) {
        let rng = SmallRng::seed_from_u64(context.seed ^ u64::from(number) << 40);
        let broker = usize::try_from(number).unwrap_or(0) % context.addresses.len();
        let (progress, receiver) = watch::channel(ConsumedOffsets::new());
        (
            Self {
                context,
                number,
                topics,
                ack_interval_ms,
                rng,
                broker,
                progress,
            },
            receiver,
        )
    }

    /// Connects to one broker after another until the run is over.
    pub async fn run(mut self) {
        let mut context = self.context.clone();
        tokio::select! {
            () = self.run_sessions() => {}
            () = context.wait_for(RunStage::Finished) => {}
        }
    }

    async fn run_sessions(&mut self) {
        loop {
            if let Err(reason) = self.run_session().await {
                tracing::debug!(consumer = self.number, %reason, "the connection ended");
            }
            self.broker = (self.broker + 1) % self.context.addresses.len();
            sleep(Duration::from_millis(
                self.rng.random_range(0..RECONNECT_DELAY_MS_MAX),
            ))
            .await;
        }
    }

    async fn run_session(&mut self) -> Result<(), String> {
        let timeout = Duration::from_millis(self.rng.random_range(REPLY_TIMEOUT_MS));
        let until_ms = self.context.clock.monotonic_ms() + self.rng.random_range(SESSION_MS);
        let address = self.context.addresses[self.broker].clone();
        let mut conn = LineConnection::open(&address, timeout, &self.context.clock).await?;
        self.register(&mut conn).await?;

        let pattern = self
            .context
            .recorder
            .pattern(self.topics)
            .map_err(|e| e.to_string())?;
        conn.enqueue(&Command::Subscribe {
            pattern: pattern.as_str(),
        });

        let mut session = ConsumerSession::default();
        let mut tick = interval(TICK);
        let mut next_ack_ms = 0;
        loop {
            while let Some(line) = conn.next_line()? {
                let reply = Reply::decode(&line).map_err(|error| error.to_string())?;
                self.handle_reply(&reply, &mut session)?;
            }
            tokio::select! {
                done = conn.drive_io() => done?,
                _ = tick.tick() => {
                    let now_ms = self.context.clock.monotonic_ms();
                    if now_ms >= until_ms && !self.context.has_reached(RunStage::Draining) {
                        return Ok(());
                    }
                    if session.acks_in_flight.is_some() || !session.subscribed {
                        conn.check_timeout()?;
                    } else if now_ms >= next_ack_ms {
                        self.acknowledge(&mut conn, &mut session);
                        next_ack_ms = now_ms + self.rng.random_range(self.ack_interval_ms.clone());
                    }
                }
            }
        }
    }

    async fn register(&mut self, conn: &mut LineConnection) -> Result<(), String> {
        let id = format!("chaos-{}-c{}", self.context.run_id, self.number);
        let command = Command::RegisterConsumer {
            id: &id,
            persistent: true,
        };
        let positions = conn
            .call(&command, |reply| match reply {
                Reply::OkPositions(positions) => Some(positions.clone()),
                _ => None,
            })
            .await?;
        let consumer = self.number;
        let topics = Some(self.topics.numbers());
        self.context.recorder.observe(&Event::Registered {
            consumer,
            topics,
            positions,
        });
        Ok(())
    }

    fn handle_reply(&self, reply: &Reply<'_>, session: &mut ConsumerSession) -> Result<(), String> {
        let recorder = &self.context.recorder;
        let consumer = self.number;
        if let (Some(observed), Reply::Message { topic, .. }) =
            (recorder.parse_record(reply), reply)
        {
            recorder.observe(&Event::Delivered { consumer, observed });
            session
                .unacked
                .insert(observed.partition, ((*topic).to_owned(), observed.offset));
            self.progress.send_modify(|progress| {
                let highest = progress
                    .entry(observed.partition)
                    .or_insert(observed.offset);
                *highest = (*highest).max(observed.offset);
            });
            return Ok(());
        }

        match reply {
            Reply::Ok if !session.subscribed => session.subscribed = true,
            Reply::Pong(TOKEN) => {
                for (partition, upto) in session.acks_in_flight.take().unwrap_or_default() {
                    recorder.observe(&Event::Confirmed {
                        consumer,
                        partition,
                        upto,
                    });
                }
            }
            // The broker has rejected an acknowledgement or the subscription with a temporary error. The consumer
            // tries again on its next connection.
            Reply::Err(error) if error.code.is_retryable() => return Err(error.to_string()),
            Reply::Err(error) => {
                let text = format!("consumer {} got a permanent error: {error}", self.number);
                recorder.record_error(text.clone());
                return Err(text);
            }
            other => return Err(format!("the broker sent an unexpected reply: {other:?}")),
        }
        Ok(())
    }

    /// Acknowledges the received records and sends a PING. If there are no new records, the PING only checks that the
    /// broker responds.
    fn acknowledge(&self, conn: &mut LineConnection, session: &mut ConsumerSession) {
        let mut acks_in_flight = Vec::new();
        for (partition, (topic, offset)) in std::mem::take(&mut session.unacked) {
            let acking = Event::Acking {
                consumer: self.number,
                partition,
                upto: offset,
            };
            self.context.recorder.observe(&acking);
            conn.enqueue(&Command::Ack {
                topic: &topic,
                offset,
                partition,
            });
            acks_in_flight.push((partition, offset));
        }

        conn.enqueue(&Command::Ping { token: TOKEN });
        conn.start_reply_timer();
        session.acks_in_flight = Some(acks_in_flight);
    }
}
