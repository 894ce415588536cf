//! The audit at the end of a simulation: waits until the cluster is healthy, and reads the contents of every replica.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_oracle::{Event, ObservedRecord};
use aklight_workloads::audit::{agreed_offset_ranges, probe, read_replica, report_replica};
use aklight_workloads::{ClientHarness, ConnectionError, EventRecorder, KEYS, OffsetRange};
use parking_lot::Mutex;

use super::ClientContext;

/// What the audit is waiting for. It is reported if the audit times out.
pub type AuditStatus = Arc<Mutex<String>>;

struct Replica {
    broker: u64,
    range: OffsetRange,
    records: Vec<ObservedRecord>,
}

/// Waits until the cluster is healthy. Then reads every replica on `brokers` and reports its contents to the oracle.
pub async fn audit(mut ctx: ClientContext, brokers: Vec<u64>, status: AuditStatus) {
    while !ctx.progress.is_drained() {
        let producing = ctx.progress.producing.load(Ordering::Relaxed);
        set_status(
            &status,
            format!("{producing} producers, senders or workers"),
        );
        ctx.pause_ms(100, 100).await;
    }

    for broker in &brokers {
        set_status(
            &status,
            format!("broker {broker} to accept a record for each key"),
        );
        while probe_keys(&ctx, *broker).await.is_err() {
            ctx.pause_ms(100, 300).await;
        }
    }

    let replicas = loop {
        match read_all(&ctx, &brokers).await {
            Ok(contents) => break contents,
            Err(reason) => set_status(&status, reason),
        }
        ctx.pause_ms(100, 300).await;
    };
    while let Some(lagging) = lagging_consumer(&ctx, &replicas) {
        set_status(&status, lagging);
        ctx.pause_ms(100, 100).await;
    }

    for replica in &replicas {
        report_replica(&ctx, replica.broker, replica.range, &replica.records);
    }
    ctx.recorder.observe(&Event::Converged {
        at_us: ctx.recorder.now_us(),
    });
    set_status(&status, String::new());
}

pub(super) fn set_status(status: &AuditStatus, text: String) {
    *status.lock() = text;
}

/// Sends one probe record for each of the simulation's record keys through `broker`.
async fn probe_keys(ctx: &ClientContext, broker: u64) -> Result<(), ConnectionError> {
    let mut connection = ctx.connect(broker).await?;
    for key in 1..=KEYS {
        probe(ctx, &mut connection, key, 0, None).await?;
    }
    Ok(())
}

/// Reads all replicas. Fails if they do not end at the same offsets, or if retention deletes records in the meantime.
async fn read_all(ctx: &ClientContext, brokers: &[u64]) -> Result<Vec<Replica>, String> {
    let ranges = agreed_offset_ranges(ctx, brokers, |_| true).await?;

    let mut replicas = Vec::new();
    for &broker in brokers {
        for &range in &ranges {
            let Ok(records) = read_replica(ctx, broker, range).await else {
                let OffsetRange { partition, end, .. } = range;
                return Err(format!(
                    "partition {partition} of broker {broker} up to {end}"
                ));
            };
            replicas.push(Replica {
                broker,
                range,
                records,
            });
        }
    }
    replicas.sort_by_key(|replica| (replica.broker, replica.range.partition));
    Ok(replicas)
}

/// Returns a description of a persistent consumer that has not received all its records yet, if there is one.
fn lagging_consumer(ctx: &ClientContext, replicas: &[Replica]) -> Option<String> {
    replicas
        .iter()
        .find_map(|replica| ctx.consumers().find_lagging(&replica.records))
}
