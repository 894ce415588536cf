//! A producer that pipelines the records of one key, as the client library does, and an administrator who lifts the
//! retention of their stream.
//!
//! Every read must have the records in the order of their numbers, and every acknowledged record that the retention
//! keeps.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use aklight_common::{Offset, Pattern};
use aklight_oracle::{Event, Rule};
use aklight_protocol::api::{NewStream, StreamSettings};
use aklight_protocol::wire::{Command, Reply};
use aklight_store::reading::ReadScope;
use aklight_store::{ChangeMode, StoreError, StoreHandle};
use aklight_workloads::{ClientHarness, Connection, ConnectionError, EventRecorder, parse_number};
use tokio::runtime::Runtime;

use super::auditor::set_status;
use super::streams::request;
use super::{AuditStatus, ClientContext};
use crate::features::Features;

/// The name of the stream, which is also its only topic.
pub const STREAM: &str = "pipeline";

/// The retention until the administrator lifts it. A long fault outlasts it.
const RETENTION_US: u64 = 8_000_000;

/// The time at which a broker is cut off, and the administrator begins to lift the retention.
pub const RETENTION_CHANGE_US: u64 = 14_000_000;

/// The time between two records. Several are sent during each election.
const SEND_INTERVAL_US: u64 = 80_000;

/// The maximum number of records without a reply. At that rate, it is reached only after a broker's timeout.
const IN_FLIGHT_MAX: usize = 100;

#[derive(Clone, Copy)]
struct SentRecord {
    sent_us: u64,
    acked_us: Option<u64>,
}

/// What the producer and the administrator have done.
#[derive(Default)]
pub struct PipelineHistory {
    /// The records by their numbers.
    records: Vec<SentRecord>,
    /// Since when the retention is known to be unlimited.
    unlimited_since_us: Option<u64>,
    /// How long a record was certainly kept before that.
    kept_us: u64,
}

impl PipelineHistory {
    pub fn acked(&self) -> u64 {
        self.records
            .iter()
            .filter(|record| record.acked_us.is_some())
            .count() as u64
    }

    /// Checks the numbers that a read has found by `now_us`, in a cluster or a backup that was current at `as_of_us`.
    fn check(&self, found: &[usize], as_of_us: u64, now_us: u64) -> Result<(), (Rule, String)> {
        if let Some(pair) = found.windows(2).find(|pair| pair[0] >= pair[1]) {
            return Err((
                Rule::KeyOrder,
                format!("has record {} after record {}", pair[1], pair[0]),
            ));
        }

        let limited_until_us = self
            .unlimited_since_us
            .filter(|since_us| *since_us < as_of_us)
            .unwrap_or(now_us);
        for (number, record) in self.records.iter().enumerate() {
            let is_kept = record.sent_us + self.kept_us > limited_until_us;
            let is_acked = record.acked_us.is_some_and(|acked_us| acked_us < as_of_us);
            if is_kept && is_acked && found.binary_search(&number).is_err() {
                let text = format!(
                    "lacks record {number}, which was sent at {} µs; the retention was limited until {limited_until_us} µs",
                    record.sent_us
                );
                return Err((Rule::Retention, text));
            }
        }
        Ok(())
    }
}

/// Creates the stream.
///
/// # Errors
/// When the cluster is not ready yet. The call can be repeated.
pub async fn set_up(store: StoreHandle, features: Features) -> Result<(), StoreError> {
    if store.streams().get(STREAM).await.is_ok() {
        return Ok(());
    }
    let retention_ms = if features.changed_retention {
        RETENTION_US / 1000
    } else {
        0
    };
    let stream = NewStream {
        name: STREAM.to_owned(),
        topics: vec![STREAM.to_owned()],
        settings: StreamSettings {
            retention_ms: Some(retention_ms),
            ..StreamSettings::default()
        },
        ..NewStream::default()
    };
    store.streams().create(stream, ChangeMode::Apply).await
}

/// Starts the clients, after [`set_up`]. `context` returns the context of the client with a given name.
pub fn start(clients: &Runtime, features: Features, context: impl Fn(&str) -> ClientContext) {
    let ctx = context("pipeline producer");
    *ctx.progress.pipeline.lock() = PipelineHistory {
        records: Vec::new(),
        unlimited_since_us: (!features.changed_retention).then_some(0),
        // A wrong clock may shorten a retention to its grace period.
        kept_us: if features.clock_jumps == Some(false) {
            RETENTION_US
        } else {
            0
        },
    };

    ctx.progress.producing.fetch_add(1, Ordering::Relaxed);
    clients.spawn(produce(ctx));
    clients.spawn(read_during_load(context("pipeline reader")));
    if features.changed_retention {
        clients.spawn(lift_retention(context("pipeline administrator")));
    }
}

/// Whether no new records are to be sent. After a change of the retention, they would make the leader purge its log,
/// and its snapshot would then repair a replica that has deleted too much.
fn is_finished(ctx: &ClientContext) -> bool {
    ctx.is_draining() || ctx.progress.pipeline.lock().unlimited_since_us > Some(0)
}

async fn produce(mut ctx: ClientContext) {
    let mut unacked = BTreeSet::new();
    let mut last_broker = None;
    while !(is_finished(&ctx) && unacked.is_empty()) {
        if let Some(connection) = Connection::connect_any(&mut ctx, last_broker).await {
            last_broker = Some(connection.broker());
            // After any error, the records are sent again on the next connection.
            let _ = run_session(&mut ctx, connection, &mut unacked).await;
        }
        ctx.pause_ms(10, 300).await;
    }
    ctx.progress.producing.fetch_sub(1, Ordering::Relaxed);
}

async fn run_session(
    ctx: &mut ClientContext,
    mut connection: Connection,
    unacked: &mut BTreeSet<usize>,
) -> Result<(), ConnectionError> {
    connection.register_producer(STREAM).await?;
    loop {
        send_until_refused(ctx, &mut connection, unacked).await?;
        if unacked.is_empty() || ctx.rng.one_in(3) {
            return Ok(());
        }
        ctx.pause_ms(10, 100).await;
    }
}

/// Repeats the records in `unacked`, and sends new ones until a record is refused. Then waits for all replies.
async fn send_until_refused(
    ctx: &mut ClientContext,
    connection: &mut Connection,
    unacked: &mut BTreeSet<usize>,
) -> Result<(), ConnectionError> {
    let mut in_flight: VecDeque<_> = unacked.iter().copied().collect();
    connection
        .send(&Vec::from_iter(unacked.iter().copied().map(command)))
        .await?;

    let mut is_refused = false;
    let mut next_us = 0;
    loop {
        let now_us = ctx.recorder.now_us();
        let line = if is_refused || is_finished(ctx) || in_flight.len() >= IN_FLIGHT_MAX {
            if in_flight.is_empty() {
                return Ok(());
            }
            Some(connection.read_response().await?)
        } else if now_us < next_us {
            connection
                .read_line(Duration::from_micros(next_us - now_us))
                .await?
        } else {
            let number = add_record(ctx);
            unacked.insert(number);
            in_flight.push_back(number);
            connection.send(&[command(number)]).await?;
            next_us = now_us + ctx.rng.below(2 * SEND_INTERVAL_US);
            None
        };

        let Some(line) = line else { continue };
        let Some(number) = in_flight.pop_front() else {
            return Err(ConnectionError::UnexpectedReply(line));
        };
        ctx.recorder.log(format_args!(
            "broker {} replies to record {number}: {}",
            connection.broker(),
            line.escape_ascii()
        ));
        if let Ok(Reply::Ack { .. }) = Reply::decode(&line) {
            unacked.remove(&number);
            ctx.progress.pipeline.lock().records[number].acked_us = Some(ctx.recorder.now_us());
        } else {
            is_refused = true;
        }
    }
}

fn add_record(ctx: &ClientContext) -> usize {
    let records = &mut ctx.progress.pipeline.lock().records;
    records.push(SentRecord {
        sent_us: ctx.recorder.now_us(),
        acked_us: None,
    });
    records.len() - 1
}

fn command(number: usize) -> Command<'static> {
    Command::ProduceOnce {
        sequence: number as u64 + 1,
        topic: STREAM,
        key: b"key"[..].into(),
        payload: number.to_string().into_bytes().into(),
    }
}

async fn lift_retention(mut ctx: ClientContext) {
    let delay_us = RETENTION_CHANGE_US.saturating_sub(ctx.recorder.now_us());
    tokio::time::sleep(Duration::from_micros(delay_us)).await;

    loop {
        ctx.pause_ms(100, 500).await;
        let Some(broker) = ctx.random_broker() else {
            continue;
        };
        let lift = |store: StoreHandle| async move {
            let update = |settings: &mut StreamSettings| {
                settings.retention_ms = Some(0);
                Ok::<(), StoreError>(())
            };
            store
                .streams()
                .alter(STREAM, update, ChangeMode::Apply)
                .await
        };
        if request(&ctx, broker, lift).await.is_ok() {
            ctx.progress.pipeline.lock().unlimited_since_us = Some(ctx.recorder.now_us());
            return;
        }
    }
}

async fn read_during_load(mut ctx: ClientContext) {
    while !ctx.is_draining() {
        ctx.pause_ms(1000, 6000).await;
        if let Some(broker) = ctx.random_broker() {
            // A broker that cannot catch up refuses the read.
            let _ = check(&ctx, broker, ctx.recorder.now_us()).await;
        }
    }
}

/// Reads at every broker, after the producer has ended.
pub async fn audit(mut ctx: ClientContext, brokers: Vec<u64>, status: AuditStatus) {
    set_status(&status, "the producers".to_owned());
    while !ctx.progress.is_drained() {
        ctx.pause_ms(100, 100).await;
    }

    for broker in brokers {
        while let Err(reason) = check(&ctx, broker, ctx.recorder.now_us()).await {
            set_status(
                &status,
                format!("broker {broker} to read the stream {STREAM}: {reason}"),
            );
            ctx.pause_ms(300, 300).await;
        }
    }

    ctx.recorder.observe(&Event::Converged {
        at_us: ctx.recorder.now_us(),
    });
}

/// Reads the stream at a broker, and reports a wrong result as a violation. Returns the reason if there is no result.
pub(super) async fn check(ctx: &ClientContext, broker: u64, as_of_us: u64) -> Result<(), String> {
    let stored_numbers = request(ctx, broker, |store| read_numbers(store, STREAM)).await?;
    let checked =
        ctx.progress
            .pipeline
            .lock()
            .check(&stored_numbers, as_of_us, ctx.recorder.now_us());
    if let Err((rule, text)) = checked {
        ctx.report(
            rule,
            &format!("the stream {STREAM} at broker {broker} {text}"),
        );
    }
    Ok(())
}

/// Returns the payloads of a topic as numbers.
pub async fn read_numbers(store: StoreHandle, topic: &str) -> Result<Vec<usize>, StoreError> {
    store.strict_read_barrier(ReadScope::All).await?;
    let pattern = Pattern::new(topic).expect("the name is a valid topic");
    let filter = store.filter(&pattern)?;

    let mut numbers = Vec::new();
    for id in store.topics().layout(&pattern).partitions {
        let reading = store.read_from(id, Offset(0), &filter, |_, record| {
            numbers.push(parse_number(record.payload, "", usize::MAX));
            true
        });
        reading.await?;
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_has_the_kept_records_in_order() {
        let records = [10, 20, 30].map(|sent_us| SentRecord {
            sent_us,
            acked_us: Some(sent_us),
        });
        let history = PipelineHistory {
            records: records.into(),
            unlimited_since_us: Some(25),
            kept_us: 10,
        };
        let broken_rule = |found| history.check(found, 100, 100).err().map(|(rule, _)| rule);

        assert_eq!(broken_rule(&[1, 2]), None);
        assert_eq!(broken_rule(&[2]), Some(Rule::Retention));
        assert_eq!(broken_rule(&[0, 2, 1]), Some(Rule::KeyOrder));
    }
}
