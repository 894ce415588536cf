//! Backs up the cluster during the faults, and checks the cluster that is restored from that backup.

use std::io;

use aklight_store::backup::{BackupRequest, copy_cluster};
use aklight_workloads::{ClientHarness, EventRecorder};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::auditor::set_status;
use super::streams::request;
use super::{AuditStatus, ClientContext, pipeline, queues, series, streams, transactions};
use crate::clock::START_US;
use crate::features::Features;

/// A backup without missing partitions, and what was acknowledged before it began.
pub struct Backup {
    /// The name and the content of each part.
    pub parts: Vec<(String, Vec<u8>)>,
    started_us: u64,
    samples: usize,
    transactions: Vec<transactions::TransactionOutcome>,
}

/// Begins at a random time, and tries until a backup is complete.
pub async fn back_up(mut ctx: ClientContext) {
    ctx.pause_ms(2000, 30_000).await;
    loop {
        match try_backup(&mut ctx).await {
            Ok(backup) => {
                ctx.recorder.log(format_args!(
                    "the backup from {} µs is complete",
                    backup.started_us
                ));
                *ctx.progress.backup.lock() = Some(backup);
                return;
            }
            Err(error) => ctx
                .recorder
                .log(format_args!("a backup has failed: {error}")),
        }
        ctx.pause_ms(100, 1000).await;
    }
}

async fn try_backup(ctx: &mut ClientContext) -> io::Result<Backup> {
    let broker = ctx
        .random_broker()
        .ok_or(io::ErrorKind::ConnectionRefused)?;
    let latency_ms = ctx.rng.below(150);
    let mut backup = Backup {
        parts: Vec::new(),
        started_us: ctx.recorder.now_us(),
        samples: ctx.progress.samples.lock().acknowledged.len(),
        transactions: ctx.progress.transactions.lock().outcomes(),
    };

    let ctx = ctx.clone();
    let fetch =
        move |part: &BackupRequest| fetch_part(ctx.clone(), broker, latency_ms, part.clone());
    let write = |name: &str, bytes: &[u8]| {
        backup.parts.push((name.to_owned(), bytes.to_vec()));
        Ok(())
    };
    let report = copy_cluster(fetch, write, START_US + backup.started_us).await?;
    match report.missing.into_iter().next() {
        Some(missing) => Err(io::Error::other(missing)),
        None => Ok(backup),
    }
}

fn fetch_part(
    mut ctx: ClientContext,
    broker: u64,
    latency_ms: u64,
    part: BackupRequest,
) -> BoxFuture<'static, io::Result<Bytes>> {
    let response = async move {
        ctx.pause_ms(latency_ms, latency_ms).await;
        request(&ctx, broker, |store| async move {
            store.cluster().read_backup(part).await
        })
        .await
        .map_err(io::Error::other)
    };
    response.boxed()
}

/// Checks each workload at every broker of the restored cluster, to which `ctx` connects.
pub async fn audit(
    mut ctx: ClientContext,
    brokers: Vec<u64>,
    status: AuditStatus,
    features: Features,
    backup: Backup,
) {
    for broker in brokers {
        while let Err(reason) = audit_broker(&ctx, broker, features, &backup).await {
            set_status(&status, format!("the restored broker {broker}: {reason}"));
            ctx.pause_ms(500, 500).await;
        }
    }
}

async fn audit_broker(
    ctx: &ClientContext,
    broker: u64,
    features: Features,
    backup: &Backup,
) -> Result<(), String> {
    pipeline::check(ctx, broker, backup.started_us).await?;
    if features.queues {
        queues::check_dead_letters(ctx, broker).await?;
    }
    if features.streams {
        streams::read_as_of(ctx, broker, backup.started_us).await?;
    }
    if features.series {
        let connection = ctx.connect(broker).await.map_err(|_| "it is down")?;
        series::check_first(ctx, connection, backup.samples).await?;
    }
    if features.transactions {
        transactions::check_restored(ctx, broker, &backup.transactions).await?;
    }
    Ok(())
}
