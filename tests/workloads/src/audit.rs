//! The steps of the audit at the end of a run, which waits until the cluster is healthy and reads every replica.
//!
//! The test harness decides their order. In the simulator, retention is running, and reading takes little time. With
//! real processes, reading may take longer than the cluster is given to recover.

use aklight_common::{BrokerId, PartitionId};
use aklight_oracle::{Event, ObservedRecord, ProduceOutcome, ProducerSequence};
use aklight_protocol::wire::Reply;

use crate::producer::produce_command;
use crate::{ClientHarness, Connection, ConnectionError, EventRecorder, OffsetRange};

/// The maximum number of records in one FETCH of the audit.
const FETCH_RECORDS: u64 = 500;

/// Sends a new record, and waits for its acknowledgement.
pub async fn probe(
    ctx: &impl ClientHarness,
    connection: &mut Connection,
    key: u32,
    topic: u16,
    sequence: Option<ProducerSequence>,
) -> Result<ObservedRecord, ConnectionError> {
    let record = ctx
        .recorder()
        .send(connection.number(), key, topic, sequence);
    let topic_name = ctx.topic_name(topic);
    let sequence = sequence.map(|numbered| numbered.sequence);
    let command = produce_command(&topic_name, key, record, sequence);

    let response = connection.request(&command).await;
    let position = response.and_then(|line| match Reply::decode(&line) {
        Ok(Reply::Ack {
            partition, offset, ..
        }) => Ok((partition, offset)),
        _ => Err(ConnectionError::UnexpectedReply(line.clone())),
    });
    let outcome = match position {
        Ok((partition, offset)) => ProduceOutcome::Acked(partition, offset),
        Err(_) => ProduceOutcome::Unknown,
    };
    ctx.recorder().complete(record, outcome);

    let (partition, offset) = position?;
    Ok(ObservedRecord {
        partition,
        offset,
        record,
        key,
        topic,
    })
}

/// Returns the offsets that all `brokers` hold in the selected partitions, if all report the same end offsets.
///
/// # Errors
/// A description of what the audit must wait for.
pub async fn agreed_offset_ranges(
    ctx: &impl ClientHarness,
    brokers: &[u64],
    is_selected: impl Fn(PartitionId) -> bool,
) -> Result<Vec<OffsetRange>, String> {
    let mut agreed: Option<Vec<OffsetRange>> = None;
    for &broker in brokers {
        let refused = || format!("broker {broker} to report its end offsets");
        let mut connection = ctx.connect(broker).await.map_err(|_| refused())?;
        let mut ranges = connection
            .report_offset_ranges(ctx)
            .await
            .map_err(|_| refused())?;
        ranges.retain(|range| is_selected(range.partition));

        let Some(agreed) = &mut agreed else {
            agreed = Some(ranges);
            continue;
        };
        if agreed.len() != ranges.len() {
            return Err(refused());
        }
        for (merged, other) in agreed.iter_mut().zip(&ranges) {
            if merged.partition != other.partition || merged.end != other.end {
                return Err(format!(
                    "ends of broker {broker}, {ranges:?}, to be the same"
                ));
            }
            merged.start = merged.start.max(other.start);
        }
    }
    agreed.ok_or_else(|| "any broker".to_owned())
}

/// Reads the records of one replica. The result goes past the end of `range` if records were appended meanwhile.
pub async fn read_replica(
    ctx: &impl ClientHarness,
    broker: u64,
    range: OffsetRange,
) -> Result<Vec<ObservedRecord>, ConnectionError> {
    let mut connection = ctx.connect(broker).await?;
    let mut records = fetch_range(ctx, &mut connection, "#", range).await?;
    if !ctx.has_queues() {
        return Ok(records);
    }

    // The pattern `#` does not match the topics of queues. Records are sorted only if two results must be merged, so
    // that the oracle can otherwise check the order in which the broker sent them.
    let queue_records = fetch_range(ctx, &mut connection, "$queue/#", range).await?;
    if !queue_records.is_empty() {
        records.extend(queue_records);
        records.sort_by_key(|observed| observed.offset);
    }
    Ok(records)
}

async fn fetch_range(
    ctx: &impl ClientHarness,
    connection: &mut Connection,
    pattern: &str,
    range: OffsetRange,
) -> Result<Vec<ObservedRecord>, ConnectionError> {
    let mut records = Vec::new();
    let mut offset = range.start;
    while offset < range.end {
        let fetched = connection
            .fetch(ctx, pattern, range.partition, offset, FETCH_RECORDS, 100)
            .await?
            .unwrap_or_default();
        match fetched.next {
            Some(next) if next > offset => offset = next,
            _ => return Err(ConnectionError::FetchStalled(offset)),
        }
        records.extend(fetched.observed_records);
    }
    Ok(records)
}

/// Reports the contents of a replica to the oracle.
pub fn report_replica(
    ctx: &impl ClientHarness,
    broker: u64,
    range: OffsetRange,
    records: &[ObservedRecord],
) {
    let recorder = ctx.recorder();
    let broker = BrokerId(broker);
    let OffsetRange {
        partition,
        start,
        end,
        ..
    } = range;

    recorder.observe(&Event::ReplicaStart {
        broker,
        partition,
        start,
    });
    for &observed in records {
        recorder.observe(&Event::Stored { broker, observed });
    }
    recorder.observe(&Event::ReplicaEnd {
        broker,
        partition,
        end,
    });
}
