//! Ends a run of `aklight-chaos`. This module first waits until the healed cluster has converged: all
//! clients are served, and all brokers hold the same records. It then reads these records, and compares
//! them with the replies that clients received.
//!
//! ```text
//!  healed ─► producers get their last replies ─► a new record in each partition ─► consumers reach it
//!         ─► all brokers report the same end offsets ─► converged ─► every broker is read from start to end
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use aklight_client::PartitionInfo;
use aklight_common::limits::FETCH_RECORDS_DEFAULT;
use aklight_common::{BrokerId, Offset, PartitionId};
use aklight_oracle::{Event, ObservedRecord, ProduceOutcome, ProducerSequence};
use aklight_protocol::wire::{Command, ProducerMode, Reply};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::connection::{LineConnection, parse_ack, parse_ok};
use super::consumers::ConsumedOffsets;
use super::context::{ChaosContext, RunStage};
use super::producers::encode_fields;
use super::recorder::{CONVERGENCE_TIMEOUT_S, SendAttempt, TopicSubset};
use super::report::Timeline;

/// How long a broker may take to respond while no fault is active.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between two checks while the run waits for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of records that are requested at once when the replicas are read.
const FETCH_BATCH_RECORDS: u64 = 5 * FETCH_RECORDS_DEFAULT;

/// The topics that a consumer follows, and the offsets that it has reached.
pub type ConsumerProgress = (TopicSubset, watch::Receiver<ConsumedOffsets>);

/// Called after all faults have ended. Waits until the cluster has responded to all clients and all brokers report the
/// same end offsets. Reports an error if this takes too long.
pub async fn wait_for_convergence(
    context: &ChaosContext,
    stage: &watch::Sender<RunStage>,
    producers: &mut JoinSet<()>,
    consumers: &[ConsumerProgress],
    timeline: &Timeline,
) {
    context.recorder.observe(&Event::Healed {
        at_us: context.clock.monotonic_us(),
    });
    stage.send_replace(RunStage::Draining);
    let mut waiting_for = "the last replies to producers and workers".to_owned();
    let steps = async {
        while producers.join_next().await.is_some() {}
        "acknowledgements of new records".clone_into(&mut waiting_for);
        let probes = write_probes(context).await;
        "consumers to catch up".clone_into(&mut waiting_for);
        for (topics, progress) in consumers {
            wait_for_catch_up(*topics, progress.clone(), &probes).await;
        }

        "all brokers to report the same end offsets".clone_into(&mut waiting_for);
        while !end_offsets_agree(context).await {
            sleep(POLL_INTERVAL).await;
        }
        context.recorder.observe(&Event::Converged {
            at_us: context.clock.monotonic_us(),
        });
    };

    let converged = timeout(Duration::from_secs(CONVERGENCE_TIMEOUT_S), steps).await;
    if converged.is_err() {
        let text =
            format!("{CONVERGENCE_TIMEOUT_S} s after the repair: still waiting for {waiting_for}");
        timeline.event(&text);
        context.recorder.record_error(text);
    }
    stage.send_replace(RunStage::Finished);
}

type ProbeOffsets = BTreeMap<(PartitionId, bool), Offset>;

/// Appends probe records to each partition of the run's topics, and returns their offsets. Some have an even-numbered
/// topic and some an odd-numbered topic, because a consumer may subscribe to only one of these two sets.
async fn write_probes(context: &ChaosContext) -> ProbeOffsets {
    let mut probes = ProbeOffsets::new();
    let mut broker = 0;
    loop {
        match write_probes_at(context, broker, &mut probes).await {
            Ok(()) => return probes,
            Err(reason) => tracing::debug!(%reason, "the probe failed, trying the next broker"),
        }
        broker = (broker + 1) % context.addresses.len();
        sleep(POLL_INTERVAL).await;
    }
}

async fn write_probes_at(
    context: &ChaosContext,
    broker: usize,
    probes: &mut ProbeOffsets,
) -> Result<(), String> {
    let mut conn =
        LineConnection::open(&context.addresses[broker], REPLY_TIMEOUT, &context.clock).await?;
    // The list may include partitions of other streams, so its length is an upper bound.
    let partitions = conn.partitions().await?.len() as u64;
    let connection = context.recorder.next_connection_id();
    let id = format!("chaos-{}-probe{connection}", context.run_id);
    let mode = ProducerMode::PerRecord;
    conn.call(&Command::RegisterProducer { id: &id, mode }, parse_ok)
        .await?;

    for topic in [0_u16, 1] {
        // `key: 0` means that the record has no key. Its sequence number then selects the partition, so this loop
        // reaches every one.
        let first = 1 + u64::from(topic) * partitions;
        for sequence in first..first + partitions {
            let numbered = Some(ProducerSequence {
                producer: u32::MAX,
                sequence,
            });
            let attempt = SendAttempt {
                connection,
                key: 0,
                topic,
                sequence: numbered,
            };
            let record = context.recorder.record_send(attempt);
            let (key, payload) = encode_fields(0, record);
            let name = context.recorder.topic(topic);
            let key = key.into();
            let payload = payload.into();
            let command = Command::ProduceOnce {
                sequence,
                topic: &name,
                key,
                payload,
            };
            let ack = conn.call(&command, parse_ack).await;
            let outcome = match ack {
                Ok((partition, offset)) => ProduceOutcome::Acked(partition, offset),
                Err(_) => ProduceOutcome::Unknown,
            };
            context.recorder.record_outcome(record, outcome);
            let (partition, offset) = ack?;
            probes.insert((partition, topic == 1), offset);
        }
    }
    Ok(())
}

/// Waits until a consumer has received the probe records that were written to its topics at the end of the
/// run. The consumer has then also received all earlier records.
async fn wait_for_catch_up(
    topics: TopicSubset,
    mut progress: watch::Receiver<ConsumedOffsets>,
    probes: &ProbeOffsets,
) {
    let has_caught_up = |progress: &ConsumedOffsets| {
        probes
            .iter()
            .filter(|((_, odd), _)| topics.contains(u16::from(*odd)))
            .all(|((partition, _), probe)| {
                progress
                    .get(partition)
                    .is_some_and(|offset| offset >= probe)
            })
    };
    // An error means that the consumer has ended. The consumer reports the reason itself.
    let _ = progress.wait_for(has_caught_up).await;
}

async fn end_offsets_agree(context: &ChaosContext) -> bool {
    let mut end_offsets: Vec<Vec<(PartitionId, Offset)>> = Vec::new();
    for address in context.addresses.iter() {
        match partitions(context, address).await {
            Ok(found) => end_offsets.push(found.iter().map(|p| (p.id, p.end)).collect()),
            Err(reason) => {
                tracing::debug!(%reason, "a broker did not report where its partitions end");
                return false;
            }
        }
    }
    end_offsets.windows(2).all(|pair| pair[0] == pair[1])
}

/// Returns the partitions of the run's topics. Those of other streams may have gaps, and may still be written.
async fn partitions(context: &ChaosContext, address: &str) -> Result<Vec<PartitionInfo>, String> {
    let mut conn = LineConnection::open(address, REPLY_TIMEOUT, &context.clock).await?;
    let mut partitions = conn.partitions().await?;
    partitions.retain(|partition| context.recorder.has_records_in(partition.id));
    Ok(partitions)
}

/// Reads every replica of the run's partitions, and reports the records to the oracle, which compares them with the
/// replies that clients received. Returns the number of records that each broker holds.
pub async fn read_replicas(context: &ChaosContext) -> Vec<u64> {
    let mut counts = Vec::new();
    for (n, address) in context.addresses.iter().enumerate() {
        let broker = BrokerId(n as u64 + 1);
        let mut records = 0;
        if let Err(reason) = read_replica(context, address, broker, &mut records).await {
            let text = format!("broker{broker} cannot be read at the end: {reason}");
            context.recorder.record_error(text);
        }
        counts.push(records);
    }
    counts
}

async fn read_replica(
    context: &ChaosContext,
    address: &str,
    broker: BrokerId,
    records: &mut u64,
) -> Result<(), String> {
    let mut conn = LineConnection::open(address, REPLY_TIMEOUT, &context.clock).await?;
    for PartitionInfo { id, start, end, .. } in partitions(context, address).await? {
        let (mut fetched, end) = fetch(context, &mut conn, "#", id, start..end).await?;
        // The pattern `#` does not match the topics of queues.
        let (queue_records, _) = fetch(context, &mut conn, "$queue/#", id, start..end).await?;
        if !queue_records.is_empty() {
            fetched.extend(
                queue_records
                    .into_iter()
                    .filter(|observed| observed.offset < end),
            );
            fetched.sort_by_key(|observed| observed.offset);
        }

        *records += fetched.len() as u64;
        context.recorder.observe(&Event::ReplicaStart {
            broker,
            partition: id,
            start,
        });
        fetched.into_iter().for_each(|observed| {
            context
                .recorder
                .observe(&Event::Stored { broker, observed })
        });
        context.recorder.observe(&Event::ReplicaEnd {
            broker,
            partition: id,
            end,
        });
    }
    Ok(())
}

/// Reads the records in the range `offsets` of partition `id` that match `pattern`. The last request may read past the
/// end of the range. Returns the records, and the offset at which reading ended.
async fn fetch(
    context: &ChaosContext,
    conn: &mut LineConnection,
    pattern: &str,
    id: PartitionId,
    offsets: Range<Offset>,
) -> Result<(Vec<ObservedRecord>, Offset), String> {
    let mut fetched = Vec::new();
    let mut offset = offsets.start;
    while offset < offsets.end {
        let partition = Some(id);
        let max = FETCH_BATCH_RECORDS;
        let mut next = None;
        let command = Command::Fetch {
            pattern,
            offset,
            partition,
            max,
            wait_ms: 0,
        };
        conn.request(&command, |reply| {
            if let Some(observed) = context.recorder.parse_record(&reply) {
                fetched.push(observed);
                return Ok(false);
            }
            match reply {
                Reply::End {
                    next: next_offsets, ..
                } => {
                    next = next_offsets
                        .unwrap_or_default()
                        .into_iter()
                        .find(|(p, _)| *p == id);
                    Ok(true)
                }
                other => Err(format!(
                    "FETCH at offset {offset} of partition {id}: {other:?}"
                )),
            }
        })
        .await?;
        offset = match next {
            Some((_, next)) if next > offset => next,
            _ => {
                return Err(format!(
                    "FETCH does not get past offset {offset} of partition {id}"
                ));
            }
        };
    }
    Ok((fetched, offset))
}
