//! Runs the workload of [`aklight_workloads::streams`]. Its administrator uses HTTP. In the end, every broker is read.
//!
//! The clients report to [`StreamOracle`], which checks that no record is lost, duplicated or out of order.

use std::time::Duration;

use aklight_client::default_http_address;
use aklight_common::limits::FETCH_RECORDS_DEFAULT;
use aklight_common::{BrokerId, Offset, PartitionId};
use aklight_oracle::{StoredRecord, StreamEvent, StreamOracle};
use aklight_protocol::api::{StreamPartitionView, StreamView};
use aklight_protocol::wire::{Command, Reply};
use aklight_workloads::streams::{
    CLAIMS, COMPACTED, CONSUMERS, PRODUCERS, StreamAdmin, StreamChange, StreamProducerSpec,
    StreamRequest, administer, consume, list_streams, produce,
};
use aklight_workloads::{ClientHarness, Connection, ConnectionError, EventRecorder};
use anyhow::{anyhow, bail, ensure};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::context::{ChaosContext, RunStage};
use super::process::POLL_INTERVAL;
use super::recorder::{CONVERGENCE_TIMEOUT_S, RETENTION_US};

/// The pause after a failed request. It leaves the cluster time for an election.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The workload writes at most this many records per second, on average.
pub const RECORDS_PER_SECOND_MAX: f64 = 130.0;

/// How far back a producer may go to repeat a record on purpose. The record's topic has often moved since.
const REPEAT_DISTANCE_MAX: u64 = 1000;

/// How often the creation of the compacted stream is tried. A new cluster refuses it at first.
const SET_UP_ATTEMPTS_MAX: u32 = 20;

/// How long the administrator waits for a response. A broker responds within 5 s.
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);

/// A broker that cannot reach a leader responds from its own replica after this time.
const STALE_READ_MS: u64 = 2000;

/// How long the workload may take to end after all faults are healed. It is shorter than the time limit for recovery,
/// so that the run still ends normally.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(CONVERGENCE_TIMEOUT_S * 3 / 4);

/// Creates the compacted stream, and registers the consumers. Call it before the first fault.
///
/// # Errors
/// When the cluster refuses.
pub async fn set_up(context: &ChaosContext) -> anyhow::Result<()> {
    let settings = json!({
        "cleanup": "compact", "tombstone_retention_ms": 1000, "compaction_lag_ms_max": 1000
    });
    let table = json!({"name": COMPACTED, "topics": [COMPACTED], "settings": settings});
    let mut attempts = 1;
    while let Err(reason) = request(context, 1, Method::POST, "", Some(table.clone())).await {
        if attempts == SET_UP_ATTEMPTS_MAX {
            bail!("the compacted stream cannot be created: {reason}");
        }
        attempts += 1;
        sleep(RETRY_INTERVAL).await;
    }

    for consumer in CONSUMERS {
        let mut connection = context.connect_with_timeout(1, REPLY_TIMEOUT).await?;
        connection.register_consumer(consumer.id, true).await?;
        consumer.report_subscribed(context.recorder());
    }
    Ok(())
}

/// Runs the clients until the load has ended and the consumers have all records. Then reads every broker.
pub async fn run(context: ChaosContext) {
    let mut consumers = JoinSet::new();
    for consumer in CONSUMERS {
        context.spawn(&mut consumers, consumer.id, |ctx| consume(consumer, ctx));
    }

    let mut writers = JoinSet::new();
    for producer in PRODUCERS {
        let producer = StreamProducerSpec {
            cycle_start_us: context.recorder.now_us(),
            repeat_distance_max: REPEAT_DISTANCE_MAX,
            ..producer
        };
        context.spawn(&mut writers, producer.id, |ctx| produce(producer, ctx));
    }
    context.spawn(&mut writers, "administrator", administer);

    let mut stage_watch = context.clone();
    let deadline = async {
        stage_watch.wait_for(RunStage::Draining).await;
        sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        () = audit(&context, writers) => {}
        () = deadline => report_timeout(&context),
    }
}

async fn audit(context: &ChaosContext, writers: JoinSet<()>) {
    writers.join_all().await;
    while context
        .recorder
        .with_streams(StreamOracle::undelivered)
        .is_some()
    {
        sleep(POLL_INTERVAL).await;
    }

    for broker in context.brokers() {
        while let Err(reason) = read_broker(context, broker).await {
            let text = format!("the streams cannot be read yet: {reason}");
            context.timeline.event(&text);
            sleep(RETRY_INTERVAL).await;
        }
    }
}

fn report_timeout(context: &ChaosContext) {
    let recorder = &context.recorder;
    let record =
        recorder.with_streams(|oracle| oracle.unacknowledged().or_else(|| oracle.undelivered()));
    let awaited = record.unwrap_or_else(|| "a reply or a full read".to_owned());
    recorder.record_error(format!("the clients of streams still wait for {awaited}"));
}

impl StreamAdmin for ChaosContext {
    const RETENTION_US: u64 = RETENTION_US;

    async fn streams(&self, broker: u64) -> Result<Vec<StreamView>, String> {
        let response = request(self, broker, Method::GET, "", None).await?;
        serde_json::from_value(response["streams"].clone()).map_err(|error| error.to_string())
    }

    async fn change_stream(&self, broker: u64, change: &StreamChange) -> bool {
        let StreamChange { name, claim, .. } = change;
        let (method, path, body) = match change.request {
            StreamRequest::Create { partitions } => {
                let new = json!({"name": name, "topics": [claim], "partitions": partitions});
                (Method::POST, String::new(), Some(new))
            }
            StreamRequest::Alter { retention_ms } => {
                let patch = json!({"retention_ms": retention_ms, "segment_bytes": 65536});
                (Method::PATCH, format!("/{name}"), Some(patch))
            }
            StreamRequest::AddPartitions { total } => {
                let count = json!({"count": total});
                (Method::PUT, format!("/{name}/partitions"), Some(count))
            }
            StreamRequest::DeleteRecords { partition, before } => {
                let path = format!("/{name}/records?partition={partition}&before={before}");
                (Method::DELETE, path, None)
            }
            StreamRequest::Delete => (Method::DELETE, format!("/{name}"), None),
        };

        let shown = body.as_ref().map(Value::to_string).unwrap_or_default();
        self.timeline
            .event(&format!("           {method} /streams{path} {shown}"));
        let result = request(self, broker, method, &path, body).await;
        if let Err(reason) = &result {
            self.timeline.event(&format!("           failed: {reason}"));
        }
        result.is_ok()
    }
}

/// Sends a request to `/streams`, followed by `path`.
async fn request(
    context: &ChaosContext,
    broker: u64,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> Result<Value, String> {
    let address = default_http_address(context.address(broker)).unwrap_or_default();
    let url = format!("http://{address}/streams{path}");
    context
        .http
        .request(method, &url, body, REPLY_TIMEOUT)
        .await
}

/// Reports all records of the workload that a broker has.
async fn read_broker(context: &ChaosContext, broker: u64) -> anyhow::Result<()> {
    let started_us = context.recorder.now_us();
    let views = list_streams(context, broker)
        .await
        .map_err(|reason| anyhow!(reason))?;
    check_fresh(context, started_us)?;
    let mut connection = context.connect(broker).await?;
    connection.request_ok(&Command::Headers).await?;

    let mut records = Vec::new();
    for partition in views.iter().flat_map(|view| &view.partitions) {
        for pattern in [CLAIMS[0], COMPACTED] {
            // The first read may begin before the replica has caught up. It could then get a value, and rightly miss
            // its tombstone.
            read_partition(context, &mut connection, partition, pattern).await?;
            records.extend(read_partition(context, &mut connection, partition, pattern).await?);
        }
    }

    context.recorder.stream(&StreamEvent::Read {
        broker: BrokerId(broker),
        started_us,
        records,
    });
    Ok(())
}

async fn read_partition(
    context: &ChaosContext,
    connection: &mut Connection,
    view: &StreamPartitionView,
    pattern: &str,
) -> anyhow::Result<Vec<StoredRecord>> {
    let mut records = Vec::new();
    let mut offset = Offset(view.start);
    loop {
        let started_us = context.recorder.now_us();
        let fetched = fetch(connection, pattern, PartitionId(view.id), offset).await?;
        let Some(last) = fetched.last() else {
            check_fresh(context, started_us)?;
            return Ok(records);
        };
        offset = last.position.1.next();
        records.extend(fetched);
    }
}

async fn fetch(
    connection: &mut Connection,
    pattern: &str,
    partition: PartitionId,
    offset: Offset,
) -> Result<Vec<StoredRecord>, ConnectionError> {
    let fetch = Command::Fetch {
        pattern,
        offset,
        partition: Some(partition),
        max: FETCH_RECORDS_DEFAULT,
        wait_ms: 0,
    };
    connection.send(&[fetch]).await?;

    let mut records = Vec::new();
    loop {
        let line = connection.read_response().await?;
        match Reply::decode(&line) {
            Ok(Reply::Message {
                topic,
                offset,
                partition,
                key,
                payload,
                attributes,
            }) => {
                let position = (partition, offset);
                let topic = topic.as_bytes();
                records.push(StoredRecord::decode(
                    position,
                    topic,
                    &key,
                    &payload,
                    attributes.get(),
                ));
            }
            Ok(Reply::End { .. }) => return Ok(records),
            _ => return Err(ConnectionError::UnexpectedReply(line.clone())),
        }
    }
}

/// Fails if the response to a request from `started_us` has come so late that it may be stale.
fn check_fresh(context: &ChaosContext, started_us: u64) -> anyhow::Result<()> {
    let elapsed_ms = (context.recorder.now_us() - started_us) / 1000;
    ensure!(
        elapsed_ms < STALE_READ_MS,
        "a response took {elapsed_ms} ms"
    );
    Ok(())
}
