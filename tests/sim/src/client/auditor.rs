//! The audit at the end of a simulation: waits until the cluster is healthy, and reads the contents of every replica.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::{BrokerId, Offset, PartitionId};
use aklight_oracle::{Event, ObservedRecord, ProduceOutcome};
use aklight_protocol::wire::{Command, Reply};
use parking_lot::Mutex;

use super::connection::{Connection, ConnectionLost};
use super::{ClientContext, KEYS, key_name, topic_name};

/// What the audit is waiting for. It is reported if the audit times out.
pub type AuditStatus = Arc<Mutex<String>>;

/// The maximum number of records in one FETCH of the audit.
const FETCH_RECORDS: u64 = 500;

type OffsetRanges = Vec<(PartitionId, Offset, Offset)>;
type ReplicaContents = BTreeMap<(u64, PartitionId), Vec<ObservedRecord>>;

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
        while probe(&mut ctx, *broker).await.is_err() {
            ctx.pause_ms(100, 300).await;
        }
    }

    let (ends, replicas) = loop {
        match read_all(&mut ctx, &brokers).await {
            Ok(contents) => break contents,
            Err(reason) => set_status(&status, reason),
        }
        ctx.pause_ms(100, 300).await;
    };
    while let Some(lagging) = lagging_consumer(&ctx, &replicas) {
        set_status(&status, lagging);
        ctx.pause_ms(100, 100).await;
    }

    report_replicas(&ctx, &ends, &replicas);
    ctx.recorder.observe(&Event::Converged {
        at_us: ctx.recorder.now_us(),
    });
    set_status(&status, String::new());
}

pub(super) fn set_status(status: &AuditStatus, text: String) {
    *status.lock() = text;
}

/// Sends one probe record for each of the simulation's record keys through `broker`.
async fn probe(ctx: &mut ClientContext, broker: u64) -> Result<(), ConnectionLost> {
    let mut connection = Connection::connect(ctx, broker).ok_or(ConnectionLost)?;
    for key in 1..=KEYS {
        let record = ctx.recorder.send(connection.number, key, 0, None);
        let topic = topic_name(0);
        let key = key_name(key);
        let payload = record.0.to_string();
        let key = Cow::Borrowed(key.as_bytes());
        let payload = Cow::Borrowed(payload.as_bytes());
        let sent = connection
            .send(&[Command::Produce {
                topic: &topic,
                key,
                payload,
            }])
            .await;
        let response = match sent {
            Ok(()) => connection.read_response().await,
            Err(error) => Err(error),
        };
        let outcome = match response.as_ref().map(|line| Reply::decode(line)) {
            Ok(Ok(Reply::Ack {
                offset, partition, ..
            })) => ProduceOutcome::Acked(partition, offset),
            _ => ProduceOutcome::Unknown,
        };
        ctx.recorder.complete(record, outcome);
        if outcome == ProduceOutcome::Unknown {
            return Err(ConnectionLost);
        }
    }
    Ok(())
}

/// Returns the start and end offsets of all partitions, if all brokers report the same end offsets.
async fn agreed_offset_ranges(
    ctx: &mut ClientContext,
    brokers: &[u64],
) -> Result<OffsetRanges, String> {
    let mut first: Option<OffsetRanges> = None;
    for broker in brokers {
        let refused = || format!("broker {broker} to report its end offsets");
        let mut connection = Connection::connect(ctx, *broker).ok_or_else(refused)?;
        let ends = connection
            .fetch_offset_ranges(ctx)
            .await
            .ok()
            .flatten()
            .ok_or_else(refused)?;
        match &mut first {
            None => first = Some(ends),
            Some(first) if first.len() != ends.len() => return Err(refused()),
            Some(first) => {
                for (merged, other) in first.iter_mut().zip(&ends) {
                    if merged.2 != other.2 {
                        return Err(format!("ends of broker {broker}, {ends:?}, to be the same"));
                    }
                    merged.1 = merged.1.max(other.1);
                }
            }
        }
    }
    first.ok_or_else(|| "any broker".to_owned())
}

/// Reads all replicas. Fails if they do not end at the same offsets, or if retention deletes records in the meantime.
async fn read_all(
    ctx: &mut ClientContext,
    brokers: &[u64],
) -> Result<(OffsetRanges, ReplicaContents), String> {
    let ends = agreed_offset_ranges(ctx, brokers).await?;
    let mut replicas = ReplicaContents::new();
    for broker in brokers {
        for (partition, start, end) in &ends {
            let replica = read_replica(ctx, *broker, *partition, (*start, *end)).await;
            let failed = || format!("partition {partition} of broker {broker} up to {end}");
            replicas.insert((*broker, *partition), replica.ok_or_else(failed)?);
        }
    }
    Ok((ends, replicas))
}

/// Reads all records of one replica.
async fn read_replica(
    ctx: &mut ClientContext,
    broker: u64,
    partition: PartitionId,
    (start, end): (Offset, Offset),
) -> Option<Vec<ObservedRecord>> {
    let mut connection = Connection::connect(ctx, broker)?;
    let mut records = Vec::new();
    // The pattern `#` does not match the topics of queues.
    for pattern in ["#"]
        .into_iter()
        .chain(ctx.has_queues.then_some("$queue/#"))
    {
        let mut next = start;
        while next < end {
            let fetched = connection
                .fetch(pattern, partition, next, FETCH_RECORDS, 100)
                .await;
            let fetched = fetched.ok()??;
            next = fetched.next.filter(|advanced| *advanced > next)?;
            records.extend(fetched.observed_records);
        }
    }

    // With queues, the two patterns are fetched separately, so the results must be merged. Without queues, the records
    // stay unsorted, so that the oracle can check the order in which the broker sent them.
    if ctx.has_queues {
        records.sort_by_key(|observed| observed.offset);
    }
    Some(records)
}

/// Returns a description of a persistent consumer that has not received all its records yet, if there is one.
fn lagging_consumer(ctx: &ClientContext, replicas: &ReplicaContents) -> Option<String> {
    for (consumer, state) in ctx.progress.delivered.lock().iter() {
        for ((_, partition), records) in replicas {
            let is_subscribed = |observed: &&ObservedRecord| {
                let topics = state.topics.as_ref();
                !observed.record.is_foreign()
                    && topics.is_none_or(|topics| topics.contains(&observed.topic))
            };
            let Some(last) = records.iter().rev().find(is_subscribed) else {
                continue;
            };

            let first = state
                .start_offsets
                .get(partition)
                .copied()
                .unwrap_or_default();
            if last.offset >= first && state.highest.get(partition) < Some(&last.offset) {
                return Some(format!(
                    "consumer {consumer} to be sent offset {} of partition {partition}",
                    last.offset
                ));
            }
        }
    }
    None
}

fn report_replicas(ctx: &ClientContext, ends: &OffsetRanges, replicas: &ReplicaContents) {
    for ((broker, partition), records) in replicas {
        let Some((_, start, end)) = ends.iter().find(|(id, ..)| id == partition) else {
            continue;
        };
        let broker = BrokerId(*broker);
        let partition = *partition;
        ctx.recorder.observe(&Event::ReplicaStart {
            broker,
            partition,
            start: *start,
        });
        for observed in records {
            ctx.recorder.observe(&Event::Stored {
                broker,
                observed: *observed,
            });
        }

        ctx.recorder.observe(&Event::ReplicaEnd {
            broker,
            partition,
            end: *end,
        });
    }
}
