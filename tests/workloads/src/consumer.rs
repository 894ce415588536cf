//! A consumer. It acknowledges records at random intervals, sometimes checks whether the acknowledgements are
//! stored, and reconnects to another broker.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};
use aklight_oracle::{Event, ObservedRecord};
use aklight_protocol::wire::{Command, Reply};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Duration;

use crate::{ClientHarness, Connection, ConnectionError, EventRecorder, parse_number};

/// The settings of a consumer.
#[derive(Debug, Clone)]
pub struct ConsumerSpec {
    /// The number by which the oracle knows the consumer.
    pub number: u32,
    /// The topics that the consumer reads; `None` for all.
    pub topics: Option<Vec<u16>>,
    /// The subscriptions, which together match `topics`.
    pub patterns: Vec<String>,
    /// Whether the broker stores which records the consumer has acknowledged.
    pub persistent: bool,
    /// The consumer acknowledges after a record with a probability of 1 in this number.
    pub ack_one_in: u64,
    /// The maximum number of lines and poll timeouts after which the consumer changes its broker.
    pub session_steps_max: u64,
    /// How long the consumer keeps a connection on which nothing arrives. A real connection can break without notice.
    pub idle_timeout: Option<Duration>,
}

/// The progress of the persistent consumers of a run.
#[derive(Debug, Default)]
pub struct ConsumerTracker {
    consumers: Mutex<BTreeMap<u32, ConsumerProgress>>,
}

#[derive(Debug, Default)]
struct ConsumerProgress {
    /// The topics that the consumer reads; `None` for all.
    topics: Option<Vec<u16>>,
    /// The consumer's start offset in each partition.
    start_offsets: BTreeMap<PartitionId, Offset>,
    /// The highest offset that was sent to the consumer in each partition.
    highest: BTreeMap<PartitionId, Offset>,
}

impl ConsumerTracker {
    /// Returns the number of consumers that have registered.
    pub fn registered(&self) -> usize {
        self.consumers.lock().len()
    }

    /// Describes a consumer that has yet to receive one of `records`, which are of one partition and in order.
    pub fn find_lagging(&self, records: &[ObservedRecord]) -> Option<String> {
        for (consumer, progress) in self.consumers.lock().iter() {
            let is_subscribed = |observed: &&ObservedRecord| {
                let topics = progress.topics.as_ref();
                !observed.record.is_foreign()
                    && topics.is_none_or(|topics| topics.contains(&observed.topic))
            };
            let Some(ObservedRecord {
                partition, offset, ..
            }) = records.iter().rfind(is_subscribed)
            else {
                continue;
            };

            let start = progress
                .start_offsets
                .get(partition)
                .copied()
                .unwrap_or_default();
            if *offset >= start && progress.highest.get(partition) < Some(offset) {
                return Some(format!(
                    "consumer {consumer} to be sent offset {offset} of partition {partition}"
                ));
            }
        }
        None
    }

    fn register(&self, consumer: &ConsumerSpec, positions: &[(PartitionId, Offset)]) {
        self.consumers
            .lock()
            .entry(consumer.number)
            .or_insert_with(|| ConsumerProgress {
                topics: consumer.topics.clone(),
                start_offsets: positions.iter().copied().collect(),
                highest: BTreeMap::new(),
            });
    }

    fn advance(&self, consumer: u32, observed: ObservedRecord) {
        let mut consumers = self.consumers.lock();
        let progress = consumers.entry(consumer).or_default();
        let highest = progress
            .highest
            .entry(observed.partition)
            .or_insert(observed.offset);
        *highest = (*highest).max(observed.offset);
    }
}

/// How long a consumer waits for the next line from the broker. After a timeout, a persistent consumer acknowledges the
/// received records with a probability of one half.
const POLL_TIMEOUT: Duration = Duration::from_millis(250);

struct ConsumerSession<'a, H> {
    consumer: &'a ConsumerSpec,
    ctx: &'a mut H,
    connection: Connection,
    /// The last record of each partition that was received and not yet acknowledged.
    unacked: BTreeMap<PartitionId, ObservedRecord>,
    /// The acknowledgements that are not yet confirmed as stored. The broker confirms them by responding to a PING
    /// with a PONG.
    unconfirmed: Vec<(PartitionId, Offset)>,
    /// For the token of each outstanding PING, the acknowledgements that its PONG will confirm.
    pings: BTreeMap<u64, Vec<(PartitionId, Offset)>>,
    last_token: u64,
}

/// Consumes records until it is cancelled.
pub async fn consume(consumer: ConsumerSpec, mut ctx: impl ClientHarness) {
    let mut last_broker = None;
    loop {
        let Some(connection) = Connection::connect_any(&mut ctx, last_broker).await else {
            ctx.pause_ms(20, 500).await;
            continue;
        };
        last_broker = Some(connection.broker());

        let mut session = ConsumerSession {
            consumer: &consumer,
            ctx: &mut ctx,
            connection,
            unacked: BTreeMap::new(),
            unconfirmed: Vec::new(),
            pings: BTreeMap::new(),
            last_token: 0,
        };

        // The error is ignored, because it does not matter why the session ended. However it ends, an ACK counts as
        // confirmed only if the broker has responded to a later PING.
        let _ = session.run().await;
        // The connection stays open during the pause, as that of a consumer which hangs would.
        let _connection = session.connection;
        ctx.pause_ms(10, 500).await;
    }
}

impl<H: ClientHarness> ConsumerSession<'_, H> {
    async fn run(&mut self) -> Result<(), ConnectionError> {
        self.register().await?;
        let commands: Vec<_> = self
            .consumer
            .patterns
            .iter()
            .map(|pattern| Command::Subscribe { pattern })
            .collect();
        self.connection.send(&commands).await?;

        let mut idle = Duration::ZERO;
        for _ in 0..self.ctx.rng().between(20, self.consumer.session_steps_max) {
            if let Some(line) = self.connection.read_line(POLL_TIMEOUT).await? {
                idle = Duration::ZERO;
                self.handle_line(&line).await?;
                continue;
            }

            if self.ctx.rng().one_in(2) {
                self.acknowledge().await?;
            }
            idle += POLL_TIMEOUT;
            if self
                .consumer
                .idle_timeout
                .is_some_and(|limit| idle >= limit)
            {
                return Err(ConnectionError::TimedOut(idle));
            }
        }
        Ok(())
    }

    async fn register(&mut self) -> Result<(), ConnectionError> {
        let consumer = self.consumer;
        let id = self.ctx.client_id(&format!("c{}", consumer.number));
        let positions = self
            .connection
            .register_consumer(&id, consumer.persistent)
            .await?;

        if consumer.persistent {
            self.ctx.consumers().register(consumer, &positions);
            self.ctx.recorder().observe(&Event::Registered {
                consumer: consumer.number,
                topics: consumer.topics.clone(),
                positions,
            });
        }
        Ok(())
    }

    async fn handle_line(&mut self, line: &Bytes) -> Result<(), ConnectionError> {
        match Reply::decode(line) {
            Ok(reply @ Reply::Message { .. }) => {
                let Some(observed) = self.ctx.parse_record(&reply) else {
                    return Err(ConnectionError::UnexpectedReply(line.clone()));
                };
                self.deliver(observed);
                if self.ctx.rng().one_in(self.consumer.ack_one_in) {
                    self.acknowledge().await?;
                }
            }
            Ok(Reply::Pong(token)) => self.confirm(parse_number(token, "", 0)),
            Ok(Reply::Ok) => {}
            Ok(Reply::Err(error)) if !error.code.is_retryable() => {
                let number = self.consumer.number;
                self.ctx.on_permanent_error(format!(
                    "consumer {number} got a permanent error: {error}"
                ));
                return Err(ConnectionError::UnexpectedReply(line.clone()));
            }
            _ => return Err(ConnectionError::UnexpectedReply(line.clone())),
        }
        Ok(())
    }

    fn deliver(&mut self, observed: ObservedRecord) {
        if !self.consumer.persistent {
            self.ctx.recorder().observe(&Event::Read(observed));
            return;
        }

        self.unacked.insert(observed.partition, observed);
        let consumer = self.consumer.number;
        self.ctx
            .recorder()
            .observe(&Event::Delivered { consumer, observed });

        self.ctx.consumers().advance(consumer, observed);
    }

    /// Acknowledges the records that have arrived. Two times out of three, also sends a PING, whose response confirms
    /// that the acknowledgements are stored.
    async fn acknowledge(&mut self) -> Result<(), ConnectionError> {
        if !self.consumer.persistent {
            return Ok(());
        }
        let unacked = std::mem::take(&mut self.unacked);
        let topics: Vec<_> = unacked
            .values()
            .map(|observed| self.ctx.topic_name(observed.topic))
            .collect();

        let mut commands = Vec::new();
        for (observed, topic) in unacked.values().zip(&topics) {
            let consumer = self.consumer.number;
            let partition = observed.partition;
            let upto = observed.offset;
            self.ctx.recorder().observe(&Event::Acking {
                consumer,
                partition,
                upto,
            });
            self.unconfirmed.push((partition, upto));
            commands.push(Command::Ack {
                topic,
                offset: upto,
                partition,
            });
        }

        let token = (self.last_token + 1).to_string();
        if !self.unconfirmed.is_empty() && self.ctx.rng().below(3) > 0 {
            self.last_token += 1;
            self.pings.insert(self.last_token, self.unconfirmed.clone());
            commands.push(Command::Ping {
                token: token.as_bytes(),
            });
        }
        self.connection.send(&commands).await
    }

    fn confirm(&mut self, token: u64) {
        let consumer = self.consumer.number;
        for (partition, upto) in self.pings.remove(&token).unwrap_or_default() {
            self.unconfirmed.retain(|other| *other != (partition, upto));
            self.ctx.recorder().observe(&Event::Confirmed {
                consumer,
                partition,
                upto,
            });
        }
    }
}
