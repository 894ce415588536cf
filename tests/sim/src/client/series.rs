//! The clients of a run with series. Writers send samples for the last days, while retention purges their records
//! within seconds. A reader queries any broker, and an administrator flushes and compacts at random.
//!
//! A query may fail. If it succeeds, it must return every sample that was acknowledged before it began, once, and only
//! samples that were sent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::PartitionOffsets;
use aklight_oracle::{Event, Rule};
use aklight_protocol::wire::{Command, HistoryScope, Reply};
use aklight_workloads::{ClientHarness, Connection, ConnectionError, EventRecorder};
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use super::{AuditStatus, ClientContext};
use crate::clock::START_US;

const DAY_MS: u64 = 86_400_000;

/// The clock skews with which the time of every sample is plausible: at most two days ahead of the broker's clock, and
/// at most ten years behind it (`TIME_WINDOW_MS`).
pub const SKEWS_US: std::ops::RangeInclusive<i64> =
    -2 * 1000 * DAY_MS.cast_signed()..=3600 * 1000 * DAY_MS.cast_signed();

/// The topics. The first two are in the stream `series`, and the last is spread over the partitions of `default`.
const TOPICS: [&str; 3] = ["metrics/series/j/a", "metrics/series/j/b", "metrics/own"];

/// What the writers have done. Each sample has its index in `times` as its value.
#[derive(Default)]
pub struct SampleHistory {
    times: Vec<u64>,
    pub acknowledged: Vec<u64>,
    /// The number of queries that have succeeded.
    pub queries: u64,
}

/// Starts the clients. `context` returns the context of the client with a given name.
pub fn start(clients: &Runtime, context: impl Fn(&str) -> ClientContext) {
    for name in ["writer 0", "writer 1"] {
        let ctx = context(name);
        ctx.progress.producing.fetch_add(1, Ordering::Relaxed);
        clients.spawn(write(ctx));
    }
    clients.spawn(read_during_load(context("reader")));
    clients.spawn(flush(context("administrator")));
}

async fn write(mut ctx: ClientContext) {
    while !ctx.is_draining() {
        if let Some(mut connection) = Connection::connect_any(&mut ctx, None).await {
            // The result of a lost request stays unknown, so its samples may be stored or not.
            while !ctx.is_draining() && write_burst(&mut ctx, &mut connection).await.is_ok() {
                ctx.throttle_ms(10, 200).await;
            }
        }
        ctx.pause_ms(10, 300).await;
    }
    ctx.progress.producing.fetch_sub(1, Ordering::Relaxed);
}

async fn write_burst(
    ctx: &mut ClientContext,
    connection: &mut Connection,
) -> Result<(), ConnectionError> {
    let history = Arc::clone(&ctx.progress);
    let mut values = Vec::new();
    let mut commands = Vec::new();
    for _ in 0..ctx.rng.between(1, 6) {
        let times = &mut history.samples.lock().times;
        let value = times.len() as u64;
        let ms = START_US / 1000 - ctx.rng.between(1, 3) * DAY_MS + value;
        let topic = ctx.rng.pick(&TOPICS).copied().unwrap_or_default();
        let payload = format!(r#"{{"ts":{ms},"value":{value}}}"#)
            .into_bytes()
            .into();
        commands.push(Command::Produce {
            topic,
            key: Vec::new().into(),
            payload,
        });
        times.push(ms);
        values.push(value);
    }

    connection.send(&commands).await?;
    for value in values {
        let line = connection.read_response().await?;
        let Ok(Reply::Ack { .. }) = Reply::decode(&line) else {
            return Err(ConnectionError::UnexpectedReply(line.clone()));
        };
        history.samples.lock().acknowledged.push(value);
    }
    Ok(())
}

async fn flush(mut ctx: ClientContext) {
    while !ctx.is_draining() {
        ctx.pause_ms(500, 12_000).await;
        let brokers = ctx.listeners.brokers();
        let compact = ctx.rng.one_in(2);
        if let Some(broker) = ctx.rng.pick(&brokers) {
            ctx.listeners.spawn(*broker, move |store| async move {
                store.series().flush(compact).await
            });
        }
    }
}

async fn read_during_load(mut ctx: ClientContext) {
    while !ctx.is_draining() {
        ctx.pause_ms(200, 2000).await;
        if let Some(connection) = Connection::connect_any(&mut ctx, None).await {
            let _ = check(&ctx, connection).await;
        }
    }
}

/// Waits until every broker has responded to a query, after the writers have ended.
pub async fn audit(mut ctx: ClientContext, status: AuditStatus) {
    while !ctx.progress.is_drained() {
        ctx.pause_ms(100, 100).await;
    }
    for broker in ctx.listeners.brokers() {
        while let Ok(connection) = ctx.connect(broker).await {
            let Err(error) = check(&ctx, connection).await else {
                break;
            };
            *status.lock() = format!("a query at broker {broker} to succeed: {error}");
            ctx.pause_ms(500, 500).await;
        }
    }

    ctx.recorder.observe(&Event::Converged {
        at_us: ctx.recorder.now_us(),
    });
}

/// Queries all samples, and reports a wrong result as a violation. Returns the reason if there is no result.
async fn check(ctx: &ClientContext, connection: Connection) -> Result<(), String> {
    let required = ctx.progress.samples.lock().acknowledged.len();
    check_first(ctx, connection, required).await
}

/// Like [`check`], if only the first `required` acknowledged samples must exist.
pub(super) async fn check_first(
    ctx: &ClientContext,
    mut connection: Connection,
    required: usize,
) -> Result<(), String> {
    let history: &Mutex<SampleHistory> = &ctx.progress.samples;
    let scope = HistoryScope::Before(PartitionOffsets::default());
    let command = Command::History {
        pattern: "metrics/#",
        times: 0..=u64::MAX,
        scope,
        after: None,
    };
    let lost = |_| "the connection is lost".to_owned();
    connection.send(&[command]).await.map_err(lost)?;

    let mut stored_samples = BTreeSet::new();
    let mut wrong = None;
    loop {
        let line = connection.read_response().await.map_err(lost)?;
        match Reply::decode(&line) {
            Ok(Reply::End { .. }) => break,
            Ok(Reply::Row { ms, payload, .. }) => {
                let value =
                    aklight_common::metrics::number(&payload, "value").unwrap_or(f64::MAX) as u64;
                if history.lock().times.get(value as usize) != Some(&ms)
                    || !stored_samples.insert(value)
                {
                    wrong = Some(format!(
                        "returns {} twice, or nobody has sent it",
                        payload.escape_ascii()
                    ));
                }
            }
            _ => return Err(line.escape_ascii().to_string()),
        }
    }

    let mut history = history.lock();
    history.queries += 1;
    let missing: Vec<_> = history.acknowledged[..required]
        .iter()
        .filter(|sample| !stored_samples.contains(*sample))
        .collect();
    if let Some(text) = wrong.or(missing
        .first()
        .map(|first| format!("lacks {} samples, the first being {first}", missing.len())))
    {
        ctx.report(
            Rule::ExactQueries,
            &format!("broker {} {text}", connection.broker()),
        );
    }
    Ok(())
}
