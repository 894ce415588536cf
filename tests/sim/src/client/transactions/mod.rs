//! The clients of a run with transactions. Producers write an input, and the members of a group copy it to an output.
//! They abort transactions, abandon them, fence each other and send late requests. Readers and the audit use the store
//! too, as all other protocols do.

mod connections;
mod history;
mod processor;
mod producer;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use aklight_common::{Offset, PartitionId, Pattern};
use aklight_oracle::{Event, Rule};
use aklight_protocol::api::{CleanupPolicy, NewStream, StreamSettings};
use aklight_store::reading::ReadScope;
use aklight_store::{ChangeMode, StoreError, StoreHandle};
use aklight_workloads::{ClientHarness, EventRecorder};
use connections::KafkaConnections;
use history::WorkloadRecord;
pub use history::{TransactionHistory, TransactionOutcome};
use tokio::runtime::Runtime;

use super::auditor::set_status;
use super::streams::request;
use super::{AuditStatus, ClientContext};
use crate::host::RETENTION_US;

const INPUT: &str = "input";
const OUTPUT: &str = "output";
const CHANGELOG: &str = "changelog";
pub const STREAMS: [&str; 3] = [INPUT, OUTPUT, CHANGELOG];
const GROUP: &str = "copiers";

/// The number of partitions of each topic.
const PARTITIONS: u32 = 2;

/// The committed records of each topic and partition number, with their offsets.
type TopicContents = BTreeMap<(&'static str, i32), Vec<(Offset, WorkloadRecord)>>;

/// Creates the topics.
///
/// # Errors
/// When the cluster is not ready yet. The call can be repeated.
pub async fn set_up(store: StoreHandle) -> Result<(), StoreError> {
    for topic in STREAMS {
        let mut settings = StreamSettings {
            retention_ms: Some(RETENTION_US / 1000),
            ..StreamSettings::default()
        };
        if topic == CHANGELOG {
            // These times are shorter than the interval of retention, so that each of its rounds has work.
            settings.cleanup = CleanupPolicy::Compact;
            settings.compaction_lag_ms_min = Some(0);
            settings.compaction_lag_ms_max = Some(1000);
        }

        let name = topic.to_owned();
        let topics = vec![topic.to_owned()];
        let partitions = Some(PARTITIONS);
        if store.streams().get(topic).await.is_err() {
            store
                .streams()
                .create(
                    NewStream {
                        name,
                        topics,
                        partitions,
                        settings,
                        ..NewStream::default()
                    },
                    ChangeMode::Apply,
                )
                .await?;
        }
    }
    Ok(())
}

/// Starts the clients, after [`set_up`]. `context` returns the context of the client with a given name.
pub fn start(clients: &Runtime, context: impl Fn(&str) -> ClientContext) {
    for (name, id) in [
        ("producer", "single"),
        ("first twin", "twins"),
        ("second twin", "twins"),
    ] {
        let ctx = context(name);
        ctx.progress.producing.fetch_add(1, Ordering::Relaxed);
        clients.spawn(producer::produce(id, ctx));
    }

    for id in ["copier 1", "copier 2", "copier 3"] {
        clients.spawn(processor::process(id, context(id)));
    }
    clients.spawn(read_during_load(context("reader")));
}

fn report_read<'a>(
    ctx: &ClientContext,
    reader: &str,
    mut records: impl Iterator<Item = &'a WorkloadRecord>,
) {
    let history = ctx.progress.transactions.lock();
    if let Err((rule, text)) = records.try_for_each(|record| history.check_read(*record)) {
        ctx.report(rule, &format!("{reader} gets {text}"));
    }
}

/// Reads all records at random brokers, and sometimes aborts a transaction as an administrator.
async fn read_during_load(mut ctx: ClientContext) {
    while !ctx.is_draining() {
        ctx.pause_ms(200, 3000).await;
        let Some(broker) = ctx.random_broker() else {
            continue;
        };

        // Both requests may fail during a fault.
        let _ = read(&ctx, broker).await;
        if ctx.rng.one_in(3) {
            let _ = request(&ctx, broker, |store| async move {
                store.transactions().abort("single", None).await
            })
            .await;
        }
    }
}

fn partitions_of(store: &StoreHandle, topic: &str) -> (Pattern, Vec<PartitionId>) {
    let pattern = Pattern::new(topic).expect("the topics above are valid");
    let partitions = store.topics().layout(&pattern).partitions;
    (pattern, partitions)
}

async fn read_topics(store: StoreHandle) -> Result<TopicContents, StoreError> {
    store.strict_read_barrier(ReadScope::All).await?;
    let mut contents = TopicContents::new();
    for topic in STREAMS {
        let (pattern, partitions) = partitions_of(&store, topic);
        for (number, id) in (0..).zip(partitions) {
            let records = contents.entry((topic, number)).or_default();
            let filter = store.filter(&pattern)?;
            let reading = store.read_from(id, Offset(0), &filter, |offset, record| {
                records.push((offset, WorkloadRecord::decode(record.payload)));
                true
            });
            reading.await?;
        }
    }
    Ok(contents)
}

async fn read(ctx: &ClientContext, broker: u64) -> Result<TopicContents, String> {
    let contents = request(ctx, broker, read_topics).await?;
    report_read(
        ctx,
        &format!("a reader at broker {broker}"),
        contents.values().flatten().map(|(_, record)| record),
    );
    Ok(contents)
}

/// Fails if a broker knows of a transaction that is not complete, in its metadata or in one of its replicas.
async fn check_all_complete(store: StoreHandle) -> Result<(), StoreError> {
    store.strict_read_barrier(ReadScope::All).await?;
    let unstable = store
        .partitions()
        .local()
        .into_iter()
        .find(|partition| partition.end < partition.high_watermark);
    match (store.transactions().list()?.first(), unstable) {
        (None, None) => Ok(()),
        unfinished => Err(StoreError::Unavailable(format!("{unfinished:?}"))),
    }
}

/// Waits until the input is processed and all transactions are complete, and checks the records at every broker.
pub async fn audit(ctx: ClientContext, brokers: Vec<u64>, status: AuditStatus) {
    let mut kafka = KafkaConnections::new(ctx);
    set_status(&status, "the producers".to_owned());
    while !kafka.ctx.progress.is_drained() {
        kafka.ctx.pause_ms(100, 100).await;
    }

    for broker in brokers {
        while let Err(reason) = audit_broker(&mut kafka, broker).await {
            set_status(
                &status,
                format!("broker {broker} to finish all transactions: {reason}"),
            );
            kafka.ctx.pause_ms(300, 300).await;
        }
    }

    kafka.ctx.recorder.observe(&Event::Converged {
        at_us: kafka.ctx.recorder.now_us(),
    });
}

async fn audit_broker(kafka: &mut KafkaConnections, broker: u64) -> Result<(), String> {
    // The input no longer changes after the first check, and the output no longer after the second.
    request(&kafka.ctx, broker, check_all_complete).await?;
    let before = read(&kafka.ctx, broker).await?;
    let mut offsets = Vec::new();
    for partition in 0..PARTITIONS as i32 {
        let offset = processor::committed_offset(kafka, partition)
            .await
            .map_err(|code| format!("error {code}"))?;
        offsets.push(offset.cast_unsigned());
        if let Some((last, _)) = before[&(INPUT, partition)]
            .last()
            .filter(|(last, _)| last.0 >= offset.cast_unsigned())
        {
            return Err(format!(
                "the group is at offset {offset} of partition {partition}, which has a record at {last}"
            ));
        }
    }

    request(&kafka.ctx, broker, check_all_complete).await?;
    let contents = read(&kafka.ctx, broker).await?;
    let mut violations = kafka.ctx.progress.transactions.lock().check_complete(
        &records_of(&contents, INPUT),
        &records_of(&contents, OUTPUT),
    );
    for (partition, offset) in (0..).zip(offsets) {
        let state = contents[&(CHANGELOG, partition)]
            .last()
            .map_or(0, |(_, record)| record.value);
        if state != offset {
            violations.push((
                Rule::AtomicTransactions,
                format!("partition {partition} has the offset {offset} and the state {state}"),
            ));
        }
    }

    for (rule, text) in violations {
        kafka.ctx.report(rule, &format!("broker {broker}: {text}"));
    }
    Ok(())
}

fn records_of(contents: &TopicContents, topic: &str) -> Vec<WorkloadRecord> {
    let partitions = contents.iter().filter(|((name, _), _)| *name == topic);
    partitions
        .flat_map(|(_, records)| records)
        .map(|(_, record)| *record)
        .collect()
}

/// Checks a broker that was restored from a backup. `outcomes` are those from before the backup.
pub(super) async fn check_restored(
    ctx: &ClientContext,
    broker: u64,
    outcomes: &[TransactionOutcome],
) -> Result<(), String> {
    request(ctx, broker, check_all_complete).await?;
    let contents = read(ctx, broker).await?;

    let records = [records_of(&contents, INPUT), records_of(&contents, OUTPUT)].concat();
    for (rule, text) in ctx
        .progress
        .transactions
        .lock()
        .check_atomic(&records, outcomes)
    {
        ctx.report(rule, &format!("the restored broker {broker}: {text}"));
    }
    Ok(())
}
