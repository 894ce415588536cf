//! Reads all records of a broker for the oracle: from time to time during the faults, and at every broker in the end.

use std::collections::BTreeMap;

use aklight_common::record::Record;
use aklight_common::{BrokerId, Offset, PartitionId, Pattern};
use aklight_oracle::{Event, StoredRecord, StreamEvent, StreamOracle};
use aklight_store::reading::ReadScope;
use aklight_store::{StoreError, StoreHandle};
use aklight_workloads::streams::{COMPACTED, PROBE_PAYLOAD, TOPICS};
use aklight_workloads::{ClientHarness, EventRecorder};

use super::request;
use crate::client::auditor::set_status;
use crate::client::{AuditStatus, ClientContext, pipeline, transactions};

/// Reads at random brokers until the simulation stops the clients.
pub async fn read_during_load(mut ctx: ClientContext) {
    while !ctx.is_draining() {
        if let Some(broker) = ctx.random_broker() {
            // A broker that cannot catch up refuses the read.
            let _ = read(&ctx, broker).await;
        }
        ctx.pause_ms(1000, 6000).await;
    }
}

/// Waits until the cluster is healthy, and reads every broker. With `expects_compaction`, then waits until every
/// broker has only one record for each key of the compacted stream.
pub async fn audit(
    mut ctx: ClientContext,
    brokers: Vec<u64>,
    status: AuditStatus,
    expects_compaction: bool,
) {
    while !ctx.progress.is_drained() {
        let record = ctx.recorder.with_streams(StreamOracle::unacknowledged);
        let other = || "the administrator, or the response to a repeated record".to_owned();
        set_status(&status, record.unwrap_or_else(other));
        ctx.pause_ms(100, 100).await;
    }

    for broker in &brokers {
        while let Err(reason) = request(&ctx, *broker, probe).await {
            set_status(
                &status,
                format!("broker {broker} to write to every partition: {reason}"),
            );
            ctx.pause_ms(100, 300).await;
        }
        while let Err(reason) = read(&ctx, *broker).await {
            set_status(
                &status,
                format!("broker {broker} to read every partition: {reason}"),
            );
            ctx.pause_ms(100, 300).await;
        }
    }

    while let Some(record) = ctx.recorder.with_streams(StreamOracle::undelivered) {
        set_status(&status, record);
        ctx.pause_ms(100, 100).await;
    }
    ctx.recorder.observe(&Event::Converged {
        at_us: ctx.recorder.now_us(),
    });
    if !expects_compaction {
        return;
    }

    for broker in &brokers {
        while let Ok(Some(reason)) | Err(reason) = read(&ctx, *broker).await {
            set_status(
                &status,
                format!("broker {broker} to compact its replicas: {reason}"),
            );
            ctx.pause_ms(2000, 2000).await;
        }
    }
}

/// Writes a record to every partition, except those of other workloads, and those to which only brokers write.
async fn probe(store: StoreHandle) -> Result<(), StoreError> {
    let views = store.streams().list().await?;
    let mut writer = store.writer();
    for view in &views {
        let topic = view.topics[0].replace(['#', '+'], "probe");
        if topic.starts_with('$')
            || topic == pipeline::STREAM
            || transactions::STREAMS.contains(&topic.as_str())
        {
            continue;
        }
        for partition in &view.partitions {
            let record = Record::new(&topic, b"", PROBE_PAYLOAD);
            writer.add_to_partition(PartitionId(partition.id), &record)?;
        }
    }

    for append in writer.submit().await {
        let partition = append.partition;
        if let Err(error) = append.wait().await {
            return Err(StoreError::Unavailable(format!(
                "partition {partition}: {error}"
            )));
        }
    }
    Ok(())
}

/// Reports the records of a broker to the oracle. Describes a record that compaction has yet to remove, if any.
async fn read(ctx: &ClientContext, broker: u64) -> Result<Option<String>, String> {
    read_as_of(ctx, broker, ctx.recorder.now_us()).await
}

/// Like [`read`], if only the records that were acknowledged before `started_us` must exist.
pub async fn read_as_of(
    ctx: &ClientContext,
    broker: u64,
    started_us: u64,
) -> Result<Option<String>, String> {
    let records = request(ctx, broker, read_partitions).await?;
    let superseded = find_superseded(&records);
    ctx.recorder.stream(&StreamEvent::Read {
        broker: BrokerId(broker),
        started_us,
        records,
    });
    Ok(superseded)
}

fn find_superseded(records: &[StoredRecord]) -> Option<String> {
    let mut positions = BTreeMap::new();
    records
        .iter()
        .filter(|stored| stored.topic == COMPACTED)
        .find_map(|stored| {
            let key = &stored.key;
            let newer = stored.position.1;
            let (partition, older) = positions.insert(key, stored.position)?;
            Some(format!(
                "partition {partition} has the key {key} at the offsets {older} and {newer}"
            ))
        })
}

/// Returns the records of the workload. No simulated time passes after the barrier. A slower reader could get a value,
/// and then rightly miss its tombstone.
async fn read_partitions(store: StoreHandle) -> Result<Vec<StoredRecord>, StoreError> {
    store.strict_read_barrier(ReadScope::All).await?;
    let filter = store.filter(&Pattern::all())?;
    let mut records = Vec::new();
    for id in store.covering_partitions(&[Pattern::all()]) {
        let reading = store.read_from(id, Offset(0), &filter, |offset, record| {
            let topic = record.topic;
            let key = record.key;
            let payload = record.payload;
            let stored = StoredRecord::decode((id, offset), topic, key, payload, record.attributes);
            let name = stored.topic.as_str();
            if payload != PROBE_PAYLOAD && (name == COMPACTED || TOPICS.contains(&name)) {
                records.push(stored);
            }
            true
        });
        reading.await?;
    }
    Ok(records)
}
