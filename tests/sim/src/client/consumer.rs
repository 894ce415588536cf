//! A simulated consumer. It acknowledges records at random intervals, sometimes checks whether the acknowledgements are
//! stored, and reconnects to another broker.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};
use aklight_oracle::{Event, ObservedRecord};
use aklight_protocol::wire::{Command, Reply};
use tokio::time::Duration;

use super::connection::{Connection, ConnectionLost, observed_record};
use super::{ClientContext, topic_name};

/// The settings of a consumer.
#[derive(Debug, Clone)]
pub struct ConsumerSpec {
    pub number: u32,
    /// The topics that the consumer reads, each with its own subscription; `None` for one subscription to all topics.
    pub topics: Option<Vec<u16>>,
    /// Whether the broker stores which records the consumer has acknowledged.
    pub persistent: bool,
}

/// How long a consumer waits for the next line from the broker. After a timeout, a persistent consumer acknowledges the
/// received records with a probability of one half.
const POLL_TIMEOUT: Duration = Duration::from_millis(250);

struct ConsumerSession {
    consumer: ConsumerSpec,
    ctx: ClientContext,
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

/// Consumes records until the simulation ends.
pub async fn consume(consumer: ConsumerSpec, mut ctx: ClientContext) {
    let mut last_broker = None;
    loop {
        let Some(connection) = Connection::connect_any(&mut ctx, last_broker) else {
            ctx.pause_ms(20, 500).await;
            continue;
        };
        last_broker = Some(connection.broker);

        let mut session = ConsumerSession {
            consumer: consumer.clone(),
            ctx: ctx.clone(),
            connection,
            unacked: BTreeMap::new(),
            unconfirmed: Vec::new(),
            pings: BTreeMap::new(),
            last_token: 0,
        };

        // The error is ignored, because it does not matter why the session ended. However it ends, an ACK counts as
        // confirmed only if the broker has responded to a later PING.
        let _ = session.run().await;
        ctx.rng = session.ctx.rng;
        ctx.pause_ms(10, 500).await;
    }
}

impl ConsumerSession {
    async fn run(&mut self) -> Result<(), ConnectionLost> {
        self.register().await?;
        let patterns = match &self.consumer.topics {
            None => vec!["#".to_owned()],
            Some(topics) => topics.iter().map(|topic| topic_name(*topic)).collect(),
        };
        let commands: Vec<_> = patterns
            .iter()
            .map(|pattern| Command::Subscribe { pattern })
            .collect();
        self.connection.send(&commands).await?;

        let steps = self.ctx.rng.between(20, 1500);
        for _ in 0..steps {
            match self.connection.read_line(POLL_TIMEOUT).await? {
                Some(line) => self.handle_line(&line).await?,
                None if self.ctx.rng.one_in(2) => self.acknowledge().await?,
                None => {}
            }
        }
        Ok(())
    }

    async fn register(&mut self) -> Result<(), ConnectionLost> {
        let id = format!("c{}", self.consumer.number);
        let persistent = self.consumer.persistent;
        self.connection
            .send(&[Command::RegisterConsumer {
                id: &id,
                persistent,
            }])
            .await?;

        let line = self.connection.read_response().await?;
        let Ok(Reply::OkPositions(positions)) = Reply::decode(&line) else {
            return Err(ConnectionLost);
        };

        if persistent {
            let mut delivered = self.ctx.progress.delivered.lock();
            delivered
                .entry(self.consumer.number)
                .or_insert_with(|| super::ConsumerProgress {
                    topics: self.consumer.topics.clone(),
                    start_offsets: positions.iter().copied().collect(),
                    highest: BTreeMap::new(),
                });
            drop(delivered);

            let consumer = self.consumer.number;
            let topics = self.consumer.topics.clone();
            self.ctx.recorder.observe(&Event::Registered {
                consumer,
                topics,
                positions,
            });
        }
        Ok(())
    }

    async fn handle_line(&mut self, line: &[u8]) -> Result<(), ConnectionLost> {
        match Reply::decode(line) {
            Ok(reply @ Reply::Message { .. }) => {
                let Some(observed) = observed_record(&reply) else {
                    return Err(ConnectionLost);
                };
                self.deliver(observed);
                if self.ctx.rng.one_in(12) {
                    self.acknowledge().await?;
                }
            }
            Ok(Reply::Pong(token)) => self.confirm(super::parse_number(token, "", 0)),
            Ok(Reply::Ok) => {}
            _ => return Err(ConnectionLost),
        }
        Ok(())
    }

    fn deliver(&mut self, observed: ObservedRecord) {
        if !self.consumer.persistent {
            self.ctx.recorder.observe(&Event::Read(observed));
            return;
        }

        self.unacked.insert(observed.partition, observed);
        let consumer = self.consumer.number;
        self.ctx
            .recorder
            .observe(&Event::Delivered { consumer, observed });

        let mut delivered = self.ctx.progress.delivered.lock();
        let highest = &mut delivered.entry(consumer).or_default().highest;
        let highest = highest.entry(observed.partition).or_insert(observed.offset);
        *highest = (*highest).max(observed.offset);
    }

    /// Acknowledges the records that have arrived. Two times out of three, also sends a PING, whose response confirms
    /// that the acknowledgements are stored.
    async fn acknowledge(&mut self) -> Result<(), ConnectionLost> {
        if !self.consumer.persistent {
            return Ok(());
        }
        let unacked = std::mem::take(&mut self.unacked);
        let names: Vec<_> = unacked
            .values()
            .map(|observed| (topic_name(observed.topic), *observed))
            .collect();

        let mut commands = Vec::new();
        for (
            topic,
            ObservedRecord {
                partition, offset, ..
            },
        ) in &names
        {
            let consumer = self.consumer.number;
            let partition = *partition;
            let upto = *offset;
            self.ctx.recorder.observe(&Event::Acking {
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
        if !self.unconfirmed.is_empty() && self.ctx.rng.below(3) > 0 {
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
        for (partition, upto) in self.pings.remove(&token).into_iter().flatten() {
            self.unconfirmed.retain(|other| *other != (partition, upto));
            self.ctx.recorder.observe(&Event::Confirmed {
                consumer,
                partition,
                upto,
            });
        }
    }
}
