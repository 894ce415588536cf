//! A producer of a run with streams. It sends a burst of records with different keys, and repeats them until all are
//! acknowledged. It also repeats old records, which a broker must recognize even if their topic has moved since.

use std::borrow::Cow;
use std::collections::VecDeque;

use aklight_oracle::{RecordId, RecordKind, StreamEvent, StreamOracle};
use aklight_protocol::wire::{Command, ProduceOptions, Reply};

use super::{COMPACTED, TOPICS};
use crate::{ClientHarness, Connection, ConnectionError, EventRecorder};

/// All producers pause for the last `IDLE_US` of each `CYCLE_US`. A partition becomes quiescent after three seconds.
const CYCLE_US: u64 = 16_000_000;
const IDLE_US: u64 = 5_000_000;

/// The number of keys that a producer uses in each topic that is not compacted.
const KEYS: u64 = 6;

/// The compacted stream gets a new key at this interval, and most writes go to the `RECENT_KEYS` newest ones. So many
/// keys end with a tombstone, and no later write hides a value that has reappeared.
const NEW_KEY_INTERVAL_US: u64 = 300_000;
const RECENT_KEYS: u64 = 20;

/// The settings of a producer.
#[derive(Debug, Clone, Copy)]
pub struct StreamProducerSpec {
    /// The id with which the producer registers.
    pub id: &'static str,
    /// Whether the producer writes to the compacted stream.
    pub is_compacted: bool,
    /// The time at which the first cycle of sending and pausing begins.
    pub cycle_start_us: u64,
    /// By how many sequence numbers a repeated record may precede the newest one. Brokers remember only so many.
    pub repeat_distance_max: u64,
}

/// The producers of the workload.
pub const PRODUCERS: [StreamProducerSpec; 3] = [
    StreamProducerSpec::new("p0"),
    StreamProducerSpec::new("p1"),
    StreamProducerSpec {
        is_compacted: true,
        ..StreamProducerSpec::new("p2")
    },
];

impl StreamProducerSpec {
    const fn new(id: &'static str) -> Self {
        Self {
            id,
            is_compacted: false,
            cycle_start_us: 0,
            repeat_distance_max: u64::MAX,
        }
    }
}

/// A record that has no id yet.
struct RecordDraft {
    topic: &'static str,
    key: String,
    kind: RecordKind,
}

#[derive(Clone)]
struct PendingRecord {
    record: RecordId,
    topic: &'static str,
    key: String,
    kind: RecordKind,
}

impl PendingRecord {
    fn command(&self) -> Command<'_> {
        let (payload, attributes) = self.kind.encode(self.record);
        let sequence = self.record.0 + 1;
        let topic = self.topic;
        let key = Cow::Borrowed(self.key.as_bytes());
        let payload = Cow::Owned(payload);
        if self.kind != RecordKind::Tombstone {
            return Command::ProduceOnce {
                sequence,
                topic,
                key,
                payload,
            };
        }

        let options = Box::new(ProduceOptions {
            sequence: Some(sequence),
            attributes,
        });
        Command::ProduceWith {
            options,
            topic,
            key,
            payload,
        }
    }
}

struct ProducerState<H> {
    producer: StreamProducerSpec,
    ctx: H,
    pending: VecDeque<PendingRecord>,
    acked: Vec<PendingRecord>,
}

/// Sends records until the load ends, and all records are acknowledged.
pub async fn produce(producer: StreamProducerSpec, ctx: impl ClientHarness) {
    let mut run = ProducerState {
        producer,
        ctx,
        pending: VecDeque::new(),
        acked: Vec::new(),
    };
    let mut last_broker = None;
    while !run.is_done() {
        if let Some(connection) = Connection::connect_any(&mut run.ctx, last_broker).await {
            last_broker = Some(connection.broker());
            // After any error, the pending records are sent again on the next connection.
            let _ = run.run_session(connection).await;
        }
        run.ctx.pause_ms(10, 300).await;
    }
}

impl<H: ClientHarness> ProducerState<H> {
    fn is_done(&self) -> bool {
        self.ctx.is_draining() && self.pending.is_empty()
    }

    async fn run_session(&mut self, mut connection: Connection) -> Result<(), ConnectionError> {
        connection.register_producer(self.producer.id).await?;

        for _ in 0..self.ctx.rng().between(5, 200) {
            if self.is_done() {
                break;
            }
            let elapsed_us = self.ctx.recorder().now_us() - self.producer.cycle_start_us;
            if self.pending.is_empty() && elapsed_us % CYCLE_US < CYCLE_US - IDLE_US {
                self.add_burst();
            }

            self.send_pending(&mut connection).await?;
            if !self.pending.is_empty() && self.ctx.rng().one_in(2) {
                break;
            }
            self.ctx.throttle_ms(10, 100).await;
        }
        Ok(())
    }

    fn add_burst(&mut self) {
        for _ in 0..self.ctx.rng().between(1, 5) {
            let RecordDraft { topic, key, kind } = self.random_record();
            if self
                .pending
                .iter()
                .any(|pending| pending.topic == topic && pending.key == key)
            {
                continue;
            }

            let counts = self.ctx.recorder().with_streams(StreamOracle::counts);
            let record = RecordId(counts.sent);
            let event = StreamEvent::Sent {
                record,
                topic: topic.to_owned(),
                key: key.clone(),
                kind,
            };
            self.ctx.recorder().stream(&event);
            self.pending.push_back(PendingRecord {
                record,
                topic,
                key,
                kind,
            });
        }

        if self.ctx.rng().one_in(8) {
            self.forget_old_records();
            self.pending
                .extend(self.ctx.rng().pick(&self.acked).cloned());
        }
    }

    fn forget_old_records(&mut self) {
        let Some(newest) = self.acked.iter().map(|acked| acked.record.0).max() else {
            return;
        };
        let oldest = newest.saturating_sub(self.producer.repeat_distance_max);
        self.acked.retain(|acked| acked.record.0 >= oldest);
    }

    fn random_record(&mut self) -> RecordDraft {
        let newest = RECENT_KEYS + self.ctx.recorder().now_us() / NEW_KEY_INTERVAL_US;
        let rng = self.ctx.rng();
        if !self.producer.is_compacted {
            let topic = TOPICS[rng.below(TOPICS.len() as u64) as usize];
            return RecordDraft {
                topic,
                key: format!("{}k{}", self.producer.id, rng.below(KEYS)),
                kind: RecordKind::Plain,
            };
        }

        let oldest = if rng.one_in(10) {
            0
        } else {
            newest - RECENT_KEYS
        };
        let kind = if rng.one_in(3) {
            RecordKind::Tombstone
        } else {
            RecordKind::Value
        };
        RecordDraft {
            topic: COMPACTED,
            key: format!("k{}", rng.between(oldest, newest)),
            kind,
        }
    }

    /// Sends the pending records. Those that are not acknowledged remain pending.
    async fn send_pending(&mut self, connection: &mut Connection) -> Result<(), ConnectionError> {
        let commands: Vec<_> = self.pending.iter().map(PendingRecord::command).collect();
        connection.send_records(commands).await?;
        for _ in 0..self.pending.len() {
            let line = connection.read_response().await?;
            let Some(pending) = self.pending.pop_front() else {
                break;
            };
            let record = pending.record;
            let event = if let Ok(Reply::Ack {
                partition, offset, ..
            }) = Reply::decode(&line)
            {
                self.acked.push(pending);
                StreamEvent::Acked {
                    record,
                    position: (partition, offset),
                }
            } else {
                self.pending.push_back(pending);
                let reason = format!(
                    "broker {}: {}",
                    connection.broker(),
                    String::from_utf8_lossy(&line)
                );
                StreamEvent::Failed { record, reason }
            };
            self.ctx.recorder().stream(&event);
        }
        Ok(())
    }
}
