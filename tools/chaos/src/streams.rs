//! The workload with streams. An administrator creates, changes and deletes streams over HTTP, while two producers and
//! a persistent consumer use their topics. A third producer writes values and tombstones to a compacted stream. In the
//! end, every broker is read.
//!
//! The clients report to [`StreamOracle`], which checks that no record is lost, duplicated or out of order.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use aklight_client::default_http_address;
use aklight_common::limits::FETCH_RECORDS_DEFAULT;
use aklight_common::{BrokerId, Offset, PartitionId, Pattern};
use aklight_oracle::{RecordId, RecordKind, StoredRecord, StreamEvent, StreamOracle};
use aklight_protocol::api::{StreamPartitionView, StreamView};
use aklight_protocol::wire::{Command, ProduceOptions, ProducerMode, Reply};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::cluster_poller::ChaosHttpClient;
use super::connection::{LineConnection, parse_ack, parse_ok};
use super::context::{ChaosContext, RunStage};
use super::recorder::CONVERGENCE_TIMEOUT_S;
use super::report::Timeline;

/// The workload writes at most this many records per second: one for each of three producers after every `PAUSE`.
pub const RECORDS_PER_SECOND_MAX: f64 = 100.0;

/// How long a client pauses between two requests or two connections.
const PAUSE: Duration = Duration::from_millis(30);

/// The topics whose stream changes, and the claims of these streams. The consumer subscribes to the first claim.
const TOPICS: [&str; 3] = ["streams/s/a/1", "streams/s/a/2", "streams/s/b"];
const CLAIMS: [&str; 4] = [
    "streams/s/#",
    "streams/s/a/+",
    "streams/s/a/1",
    "streams/s/b",
];

/// The topic of the compacted stream.
const COMPACTED_TOPIC: &str = "streams/table";

/// The number of keys that a producer uses in each topic that is not compacted.
const KEYS: u64 = 8;

/// The compacted stream gets a new key after every `RECORDS_PER_KEY` records, and only the `RECENT_KEYS` newest keys
/// are written. So many keys end with a tombstone, and no later write hides a value that has reappeared.
const RECORDS_PER_KEY: u64 = 20;
const RECENT_KEYS: u64 = 200;

/// How many of its newest records a producer may repeat on purpose. Their topics have often moved since.
const REPEATABLE_RECORDS_MAX: usize = 200;

/// The maximum number of partitions of a stream.
const PARTITIONS_MAX: usize = 4;

/// How often the creation of the compacted stream is tried, once a second. A new cluster refuses it at first.
const SET_UP_ATTEMPTS_MAX: u32 = 20;

/// How long a client waits for a reply. A broker replies within 5 s.
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);

/// A broker that cannot reach a leader responds from its own replica after this time.
const STALE_READ_MS: u64 = 2000;

/// How long the workload may take to end after all faults are healed. It is shorter than the time limit for recovery,
/// so that the run still ends normally.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(CONVERGENCE_TIMEOUT_S * 3 / 4);

/// The clients of the workload.
pub struct StreamWorkload {
    pub context: ChaosContext,
    pub http: ChaosHttpClient,
    pub timeline: Timeline,
}

#[derive(Clone)]
struct PendingRecord {
    record: RecordId,
    topic: &'static str,
    key: String,
    kind: RecordKind,
}

impl StreamWorkload {
    /// Creates the compacted stream, and registers the consumer. Call it before the first fault.
    ///
    /// # Errors
    /// The reason why the cluster has refused.
    pub async fn set_up(&self) -> Result<(), String> {
        let settings = json!({
            "cleanup": "compact", "tombstone_retention_ms": 1000, "compaction_lag_ms_max": 1000
        });
        let table = json!({"name": "table", "topics": [COMPACTED_TOPIC], "settings": settings});
        let mut attempts = 1;
        while let Err(reason) = self.request(0, Method::POST, "", Some(table.clone())).await {
            if attempts == SET_UP_ATTEMPTS_MAX {
                return Err(format!("the compacted stream cannot be created: {reason}"));
            }
            attempts += 1;
            sleep(Duration::from_secs(1)).await;
        }

        register_consumer(&mut self.open(0).await?).await?;
        let pattern = Pattern::new(CLAIMS[0]).map_err(|error| error.to_string())?;
        self.record(&StreamEvent::Subscribed {
            consumer: 0,
            pattern,
        });
        Ok(())
    }

    /// Runs the clients until the load has ended and the consumer has all records. Then reads every broker.
    pub async fn run(self) {
        let recorder = &self.context.recorder;
        let mut context = self.context.clone();
        let steps = async {
            tokio::join!(
                self.produce(1, false),
                self.produce(2, false),
                self.produce(3, true),
                self.administer()
            );
            while recorder.with_streams(StreamOracle::undelivered).is_some() {
                sleep(PAUSE).await;
            }

            for broker in 0..self.context.addresses.len() {
                while let Err(reason) = self.read_broker(broker).await {
                    self.timeline
                        .event(&format!("the streams cannot be read yet: {reason}"));
                    sleep(Duration::from_secs(1)).await;
                }
            }
        };

        let deadline = async {
            context.wait_for(RunStage::Draining).await;
            sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            () = steps => {}
            () = self.consume() => {}
            () = deadline => {
                let record = recorder.with_streams(|it| it.unacknowledged().or_else(|| it.undelivered()));
                let awaited = record.unwrap_or_else(|| "a reply or a full read".to_owned());
                recorder.record_error(format!("the clients of streams still wait for {awaited}"));
            }
        }
    }

    fn record(&self, event: &StreamEvent) {
        self.context.recorder.observe_stream(event);
    }

    fn rng(&self, client: u64) -> SmallRng {
        SmallRng::seed_from_u64(self.context.seed ^ ((client + 1) << 48))
    }

    async fn open(&self, broker: usize) -> Result<LineConnection, String> {
        let ChaosContext {
            addresses, clock, ..
        } = &self.context;
        LineConnection::open(&addresses[broker], REPLY_TIMEOUT, clock).await
    }

    /// Connects to a random broker, after a pause. Returns the broker's index too.
    async fn connect(&self, rng: &mut SmallRng) -> (usize, LineConnection) {
        loop {
            sleep(PAUSE).await;
            let broker = rng.random_range(0..self.context.addresses.len());
            if let Ok(conn) = self.open(broker).await {
                return (broker, conn);
            }
        }
    }

    /// Sends a request to `/streams`, followed by `path`.
    async fn request(
        &self,
        broker: usize,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Value, String> {
        let address = default_http_address(&self.context.addresses[broker]).unwrap_or_default();
        let url = format!("http://{address}/streams{path}");
        self.http.request(method, &url, body, REPLY_TIMEOUT).await
    }

    async fn list(&self, broker: usize) -> Result<Vec<StreamView>, String> {
        let response = self.request(broker, Method::GET, "", None).await?;
        let views: Vec<StreamView> =
            serde_json::from_value(response["streams"].clone()).map_err(|it| it.to_string())?;
        for view in &views {
            let stream = view.name.clone();
            let partitions = partition_ids(view);
            self.record(&StreamEvent::Listed { stream, partitions });
        }
        Ok(views)
    }

    /// Sends one record after another until the load has ended. Each is repeated until it is acknowledged.
    async fn produce(&self, number: u64, is_compacted: bool) {
        let id = format!("streams-{number}");
        let mut rng = self.rng(number);
        let mut acked = VecDeque::<PendingRecord>::new();
        let mut open = None;
        while !self.context.has_reached(RunStage::Draining) {
            let pending = if !acked.is_empty() && rng.random_ratio(1, 10) {
                acked[rng.random_range(0..acked.len())].clone()
            } else {
                self.new_record(number, is_compacted, &mut rng)
            };
            let record = pending.record;
            loop {
                let (is_new, mut conn) = match open.take() {
                    Some(conn) => (false, conn),
                    None => (true, self.connect(&mut rng).await.1),
                };
                match send(&mut conn, is_new.then_some(id.as_str()), &pending).await {
                    Ok(position) => {
                        self.record(&StreamEvent::Acked { record, position });
                        open = Some(conn);
                        break;
                    }
                    Err(reason) => self.record(&StreamEvent::Failed { record, reason }),
                }
            }

            if acked.back().is_none_or(|newest| newest.record < record) {
                acked.push_back(pending);
            }
            if acked.len() > REPEATABLE_RECORDS_MAX {
                acked.pop_front();
            }
            sleep(PAUSE).await;
        }
    }

    fn new_record(&self, producer: u64, is_compacted: bool, rng: &mut SmallRng) -> PendingRecord {
        let record = RecordId(
            self.context
                .recorder
                .with_streams(StreamOracle::counts)
                .sent,
        );
        let (topic, key, kind) = if is_compacted {
            let key = record.0 / RECORDS_PER_KEY + rng.random_range(0..RECENT_KEYS);
            let is_tombstone = rng.random_ratio(1, 3);
            let kind = if is_tombstone {
                RecordKind::Tombstone
            } else {
                RecordKind::Value
            };
            (COMPACTED_TOPIC, key.to_string(), kind)
        } else {
            let key = format!("{producer}-{}", rng.random_range(0..KEYS));
            (
                TOPICS[rng.random_range(0..TOPICS.len())],
                key,
                RecordKind::Plain,
            )
        };

        self.record(&StreamEvent::Sent {
            record,
            topic: topic.to_owned(),
            key: key.clone(),
            kind,
        });
        PendingRecord {
            record,
            topic,
            key,
            kind,
        }
    }

    /// Consumes records at one broker after another, until it is cancelled.
    async fn consume(&self) {
        let mut rng = self.rng(0);
        loop {
            let (broker, mut conn) = self.connect(&mut rng).await;
            let rounds = rng.random_range(10..300);
            if let Err(reason) = self.consume_at(broker, &mut conn, rounds).await {
                tracing::debug!(%reason, "the connection of the consumer of streams ended");
            }
        }
    }

    /// In each round, receives the records that come before the reply to a PING, and acknowledges them.
    async fn consume_at(
        &self,
        broker: usize,
        conn: &mut LineConnection,
        rounds: u32,
    ) -> Result<(), String> {
        register_consumer(conn).await?;
        conn.call(&Command::Subscribe { pattern: CLAIMS[0] }, parse_ok)
            .await?;
        let broker = BrokerId(broker as u64 + 1);
        for _ in 0..rounds {
            let mut newest = BTreeMap::new();
            conn.request(&Command::Ping { token: b"acks" }, |reply| {
                if matches!(reply, Reply::Pong(_)) {
                    return Ok(true);
                }
                let stored = parse_record(&reply)?;
                newest.insert(stored.position.0, (stored.topic.clone(), stored.position.1));
                self.record(&StreamEvent::Delivered {
                    consumer: 0,
                    broker,
                    stored,
                });
                Ok(false)
            })
            .await?;
            for (partition, (topic, offset)) in newest {
                conn.enqueue(&Command::Ack {
                    topic: topic.as_str(),
                    offset,
                    partition,
                });
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Changes streams until the load has ended. No request is repeated, so a fault may interrupt any of them.
    async fn administer(&self) {
        let mut rng = self.rng(4);
        let mut number = 0_u64;
        while !self.context.has_reached(RunStage::Draining) {
            number += 1;
            let broker = rng.random_range(0..self.context.addresses.len());
            if let Ok(views) = self.list(broker).await {
                self.change_stream(broker, &views, number, &mut rng).await;
            }
            let pause_ms = rng.random_range(200..3000);
            sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    /// Changes the stream that has a random claim. If there is none, creates it, with `number` in its name.
    async fn change_stream(
        &self,
        broker: usize,
        views: &[StreamView],
        number: u64,
        rng: &mut SmallRng,
    ) {
        let claim = CLAIMS[rng.random_range(0..CLAIMS.len())];
        let choice = rng.random_range(0..7_u8);
        let mut deleted = None;
        let (method, path, body) = match views.iter().find(|view| view.topics == [claim]) {
            None => {
                let count = rng.random_range(1..=2_u32);
                let name = format!("s{number}");
                let new = json!({"name": name, "topics": [claim], "partitions": count});
                (Method::POST, String::new(), Some(new))
            }
            Some(view) if choice < 2 && view.partitions.len() < PARTITIONS_MAX => {
                let count = view.partitions.len() + 1;
                (
                    Method::PUT,
                    format!("/{}/partitions", view.name),
                    Some(json!({"count": count})),
                )
            }
            Some(view) if choice < 4 => {
                let StreamPartitionView { id, start, end, .. } =
                    view.partitions[rng.random_range(0..view.partitions.len())];
                let partition = PartitionId(id);
                let before = Offset(start.midpoint(end));
                self.record(&StreamEvent::DeletingRecords { partition, before });
                let path = format!(
                    "/{}/records?partition={partition}&before={before}",
                    view.name
                );
                (Method::DELETE, path, None)
            }
            Some(view) if choice < 5 => {
                let patch = json!({"retention_ms": 0, "segment_bytes": 65536});
                (Method::PATCH, format!("/{}", view.name), Some(patch))
            }
            Some(view) => {
                self.record(&StreamEvent::Deleting {
                    stream: view.name.clone(),
                });
                deleted = Some(partition_ids(view));
                (Method::DELETE, format!("/{}", view.name), None)
            }
        };

        let shown = body.as_ref().map(Value::to_string).unwrap_or_default();
        self.timeline
            .event(&format!("           {method} /streams{path} {shown}"));
        match (self.request(broker, method, &path, body).await, deleted) {
            (Ok(_), Some(partitions)) => self.record(&StreamEvent::Deleted { partitions }),
            (Ok(_), None) => {}
            (Err(reason), _) => self.timeline.event(&format!("           failed: {reason}")),
        }
    }

    /// Reports all records of the workload that a broker has.
    async fn read_broker(&self, broker: usize) -> Result<(), String> {
        let started_us = self.context.clock.monotonic_us();
        let mut records = Vec::new();
        let views = self.list(broker).await?;
        self.check_fresh(started_us)?;
        let mut conn = self.open(broker).await?;
        conn.call(&Command::Headers, parse_ok).await?;

        for view in &views {
            for partition in &view.partitions {
                // The first read may begin before the replica has caught up. It could then get a value, and rightly
                // miss its tombstone.
                self.read_partition(&mut conn, partition).await?;
                records.extend(self.read_partition(&mut conn, partition).await?);
            }
        }

        let broker = BrokerId(broker as u64 + 1);
        self.record(&StreamEvent::Read {
            broker,
            started_us,
            records,
        });
        Ok(())
    }

    async fn read_partition(
        &self,
        conn: &mut LineConnection,
        view: &StreamPartitionView,
    ) -> Result<Vec<StoredRecord>, String> {
        let partition = Some(PartitionId(view.id));
        let max = FETCH_RECORDS_DEFAULT;
        let mut records: Vec<StoredRecord> = Vec::new();
        loop {
            let count = records.len();
            let started_us = self.context.clock.monotonic_us();
            let offset = records
                .last()
                .map_or(Offset(view.start), |last| last.position.1.next());
            let fetch = Command::Fetch {
                pattern: "streams/#",
                offset,
                partition,
                max,
                wait_ms: 0,
            };
            conn.request(&fetch, |reply| {
                if matches!(reply, Reply::End { .. }) {
                    return Ok(true);
                }
                records.push(parse_record(&reply)?);
                Ok(false)
            })
            .await?;
            if records.len() == count {
                return self.check_fresh(started_us).map(|()| records);
            }
        }
    }

    /// Fails if the response to a request from `started_us` has come so late that it may be stale.
    fn check_fresh(&self, started_us: u64) -> Result<(), String> {
        let ms = (self.context.clock.monotonic_us() - started_us) / 1000;
        if ms < STALE_READ_MS {
            Ok(())
        } else {
            Err(format!("a response took {ms} ms"))
        }
    }
}

fn partition_ids(view: &StreamView) -> Vec<PartitionId> {
    view.partitions
        .iter()
        .map(|partition| PartitionId(partition.id))
        .collect()
}

fn parse_record(reply: &Reply<'_>) -> Result<StoredRecord, String> {
    let Reply::Message {
        topic,
        offset,
        partition,
        key,
        payload,
        attributes,
    } = reply
    else {
        return Err(format!("the broker sent an unexpected reply: {reply:?}"));
    };
    Ok(StoredRecord::decode(
        (*partition, *offset),
        topic.as_bytes(),
        key,
        payload,
        attributes.get(),
    ))
}

async fn register_consumer(conn: &mut LineConnection) -> Result<(), String> {
    let command = Command::RegisterConsumer {
        id: "streams",
        persistent: true,
    };
    conn.call(&command, |reply| {
        matches!(reply, Reply::OkPositions(_)).then_some(())
    })
    .await
}

/// Sends a record, and returns its position. `register` is the producer's id if the connection is new.
async fn send(
    conn: &mut LineConnection,
    register: Option<&str>,
    pending: &PendingRecord,
) -> Result<(PartitionId, Offset), String> {
    if let Some(id) = register {
        let mode = ProducerMode::PerRecord;
        conn.call(&Command::RegisterProducer { id, mode }, parse_ok)
            .await?;
    }

    let (payload, attributes) = pending.kind.encode(pending.record);
    let sequence = pending.record.0 + 1;
    let topic = pending.topic;
    let key = pending.key.as_bytes().into();
    let payload = payload.into();
    let command = if pending.kind == RecordKind::Tombstone {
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
    } else {
        Command::ProduceOnce {
            sequence,
            topic,
            key,
            payload,
        }
    };
    conn.call(&command, parse_ack).await
}
