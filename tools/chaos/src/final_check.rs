//! Ends a run of `aklight-chaos`. This module first waits until the healed cluster has converged: all
//! clients are served, and all brokers hold the same records. It then reads these records, and compares
//! them with the replies that clients received.
//!
//! ```text
//!  healed ─► producers get their last replies ─► a new record in each partition ─► consumers reach it
//!         ─► all brokers report the same end offsets ─► converged ─► every broker is read from start to end
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use aklight_common::PartitionId;
use aklight_oracle::{Event, ObservedRecord, ProducerSequence};
use aklight_workloads::{ClientHarness, ConnectionError, EventRecorder, audit};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::context::{ChaosContext, RunStage};
use super::queue;
use super::recorder::CONVERGENCE_TIMEOUT_S;
use super::records::CONSUMERS;

/// The number by which the oracle knows the sender of probe records. No producer of the load has it.
const PROBE_PRODUCER: u32 = u32::MAX;

/// The interval between two checks while the run waits for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The probe records of each partition, in order.
type Probes = BTreeMap<PartitionId, Vec<ObservedRecord>>;

/// Called after all faults have ended. Waits until the cluster has responded to all clients and all brokers report the
/// same end offsets. Reports an error if this takes too long.
pub async fn wait_for_convergence(
    context: &ChaosContext,
    stage: &watch::Sender<RunStage>,
    producers: &mut JoinSet<()>,
) {
    let recorder = &context.recorder;
    recorder.observe(&Event::Healed {
        at_us: recorder.now_us(),
    });
    stage.send_replace(RunStage::Draining);

    let mut waiting_for = "the last replies to producers and workers";
    let steps = async {
        queue::drain(context).await;
        stage.send_replace(RunStage::Auditing);
        while producers.join_next().await.is_some() {}

        waiting_for = "acknowledgements of new records";
        let probes = write_probes(context).await;

        waiting_for = "consumers to catch up";
        while !have_caught_up(context, &probes) {
            sleep(POLL_INTERVAL).await;
        }

        waiting_for = "all brokers to report the same end offsets";
        let brokers = context.brokers();
        // The partitions of other streams may have gaps, and may still be written.
        let is_selected = |partition| recorder.has_records_in(partition);
        while let Err(awaited) = audit::agreed_offset_ranges(context, &brokers, is_selected).await {
            tracing::debug!(%awaited, "the brokers do not agree yet");
            sleep(POLL_INTERVAL).await;
        }
        recorder.observe(&Event::Converged {
            at_us: recorder.now_us(),
        });
    };

    let converged = timeout(Duration::from_secs(CONVERGENCE_TIMEOUT_S), steps).await;
    if converged.is_err() {
        let text =
            format!("{CONVERGENCE_TIMEOUT_S} s after the repair: still waiting for {waiting_for}");
        context.timeline.event(&text);
        recorder.record_error(text);
    }
    stage.send_replace(RunStage::Finished);
}

/// Appends probe records to each partition of the run's topics. Some have an even-numbered topic and some an
/// odd-numbered topic, because a consumer may subscribe to only one of these two sets.
async fn write_probes(context: &ChaosContext) -> Probes {
    loop {
        for broker in context.brokers() {
            match write_probes_at(context, broker).await {
                Ok(probes) => return probes,
                Err(reason) => tracing::debug!(%reason, "the probe failed, trying the next broker"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn write_probes_at(context: &ChaosContext, broker: u64) -> Result<Probes, ConnectionError> {
    let mut connection = context.connect(broker).await?;
    // The list may include partitions of other streams, so its length is an upper bound.
    let partitions = connection.offset_ranges().await?.len() as u64;
    let id = context.client_id(&format!("probe{}", connection.number()));
    connection.register_producer(&id).await?;

    let mut probes = Probes::new();
    for topic in [0_u16, 1] {
        // The records have no key. The sequence number then selects the partition, so this loop reaches every one.
        let first = 1 + u64::from(topic) * partitions;
        for sequence in first..first + partitions {
            let sequence = ProducerSequence {
                producer: PROBE_PRODUCER,
                sequence,
            };
            let probe = audit::probe(context, &mut connection, 0, topic, Some(sequence)).await?;
            probes.entry(probe.partition).or_default().push(probe);
        }
    }
    Ok(probes)
}

/// Whether each consumer has received the probe records of its topics, and therefore all earlier records.
fn have_caught_up(context: &ChaosContext, probes: &Probes) -> bool {
    let consumers = context.consumers();
    consumers.registered() == CONSUMERS.len()
        && probes
            .values()
            .all(|records| consumers.find_lagging(records).is_none())
}

/// Reads every replica of the run's partitions, and reports the records to the oracle, which compares them with the
/// replies that clients received. Returns the number of records that each broker holds.
pub async fn read_replicas(context: &ChaosContext) -> Vec<u64> {
    let mut counts = Vec::new();
    for broker in context.brokers() {
        let mut count = 0;
        if let Err(reason) = read_broker(context, broker, &mut count).await {
            let text = format!("broker{broker} cannot be read at the end: {reason}");
            context.recorder.record_error(text);
        }
        counts.push(count);
    }
    counts
}

async fn read_broker(context: &ChaosContext, broker: u64, count: &mut u64) -> Result<(), String> {
    let ranges = async { context.connect(broker).await?.offset_ranges().await };
    for range in ranges.await.map_err(|error| error.to_string())? {
        if !context.recorder.has_records_in(range.partition) {
            continue;
        }

        let mut records = audit::read_replica(context, broker, range)
            .await
            .map_err(|error| format!("partition {}: {error}", range.partition))?;
        // Other clients of the cluster may have appended records meanwhile.
        records.retain(|observed| observed.offset < range.end);
        *count += records.len() as u64;
        audit::report_replica(context, broker, range, &records);
    }
    Ok(())
}
