//! The records that outlive retention and compaction: retained records, unfinished messages of queues, and the newest
//! record of each state topic.
//!
//! Invariant: a record that is not required now is never required later. So any replica may drop it at any time.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_common::record::{Record, RecordAttributes};
use aklight_common::{Offset, PartitionId, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::offset_ranges::OffsetRanges;
use aklight_partition::partition::query::query_all;
use aklight_partition::partition::{Partition, PartitionProxy, Partitions};
use aklight_partition::read::queries::{ReleaseRetainedQuery, RetainedQuery};
use aklight_partition::read::reader;
use aklight_partition::streams::{STATE_STREAM, STATE_TOPICS};
use aklight_partition::timestamp::CLOCK_SKEW_US_MAX;

/// The topics of a host's main sample, and of its removal.
const HOST_TOPICS: [&str; 2] = ["metrics/docker/+/cpu", "info/docker/+"];

/// The limits on those that a partition keeps beyond its retention: their number, and the size of each in bytes. A
/// producer's have about 150 bytes.
const HOST_RECORDS_MAX: usize = 10_000;
const HOST_RECORD_BYTES_MAX: usize = 512;

/// The maximum number of retained records that one command releases.
const RELEASED_MAX: usize = 1000;

/// Returns the offsets of the required records before the offset `below`. May read from the disk.
pub(super) fn required_records(
    partitions: &Partitions,
    partition: &Partition,
    below: Offset,
) -> Result<OffsetRanges, StoreError> {
    let now_us = partition.now_us();
    let is_clock_steady = partition.has_steady_clock();
    let mut offsets = state_records(partitions, partition, below)?;
    offsets.extend(host_records(partitions, partition, below, now_us)?);
    for (_, entry) in partition.retained().before(below) {
        if entry.is_required(now_us, is_clock_steady)
            && entry.offset >= partition.deleted_before().0
        {
            offsets.push(entry.offset);
        }
    }

    let mut ranges: Vec<_> = offsets
        .into_iter()
        .map(|offset| offset..offset + 1)
        .collect();
    for queue in partition.queues.table().iter() {
        ranges.extend(queue.offsets_before(below.0));
    }

    let mut required = OffsetRanges::default();
    required.extend(ranges);
    Ok(required)
}

/// Returns the offset of the newest record of each state topic, if it lies in this partition before `below`. The stream
/// `default` has such records from the time before the stream `state` existed.
fn state_records(
    partitions: &Partitions,
    partition: &Partition,
    below: Offset,
) -> Result<Vec<u64>, StoreError> {
    let streams = partitions.streams();
    let related = partitions.related(
        streams
            .get(STATE_STREAM)
            .unwrap_or(streams.default_stream()),
    );
    if related.iter().all(|other| other.id != partition.id) {
        return Ok(Vec::new());
    }

    let mut required = Vec::new();
    let mut unless_final = Vec::new();
    let patterns = STATE_TOPICS
        .iter()
        .filter_map(|text| Pattern::new(text).ok());
    for (topic, stats) in patterns.flat_map(|pattern| partition.topics.matching(&pattern)) {
        if stats.last >= below.0 {
            continue;
        }
        let times = related
            .iter()
            .filter(|other| other.id != partition.id)
            .flat_map(|other| other.topics.lookup_many(&[&topic]))
            .map(|(_, other_stats)| other_stats.last_time_us);
        match times.max() {
            Some(time_us) if time_us > stats.last_time_us => {}
            // Without this record, an older one would become the newest.
            Some(_) => required.push(stats.last),
            None => unless_final.push(Offset(stats.last)),
        }
    }

    unless_final.sort_unstable();
    reader::read_at_offsets(partition, &unless_final, &mut |_, offset, record| {
        if !is_final(record) {
            required.push(offset.0);
        }
    })?;
    Ok(required)
}

/// Returns the offsets before `below` of the newest records that show a host, or its removal. The stream `containers`
/// may keep only hours, but a host that has stopped sending stays in the overview for the retention of `default`.
fn host_records(
    partitions: &Partitions,
    partition: &Partition,
    below: Offset,
    now_us: u64,
) -> Result<Vec<u64>, StoreError> {
    let streams = partitions.streams();
    let stream = streams.for_partition(partition.id);
    if !stream.is_some_and(|stream| stream.is_containers()) {
        return Ok(Vec::new());
    }

    let age_us_max = partitions.stream_defaults().retention.age_us;
    let is_clock_steady = partition.has_steady_clock();
    let is_shown = |last_time_us: u64| {
        let age_us = now_us.saturating_sub(last_time_us);
        let Some(expired_us) = age_us_max.and_then(|age_us_max| age_us.checked_sub(age_us_max))
        else {
            return true;
        };
        // As for retained records, an expiry long ago may only show a wrong clock.
        expired_us > CLOCK_SKEW_US_MAX && !is_clock_steady
    };

    let mut newest: Vec<_> = HOST_TOPICS
        .iter()
        .filter_map(|text| Pattern::new(text).ok())
        .flat_map(|pattern| partition.topics.matching(&pattern))
        .filter(|(_, stats)| stats.last < below.0 && is_shown(stats.last_time_us))
        .map(|(_, stats)| Offset(stats.last))
        .collect();
    newest.sort_unstable();

    let mut required = Vec::new();
    let candidates = &newest[newest.len().saturating_sub(HOST_RECORDS_MAX)..];
    reader::read_at_offsets(partition, candidates, &mut |_, offset, record| {
        if record.key.len() + record.payload.len() <= HOST_RECORD_BYTES_MAX
            && record.attributes == RecordAttributes::NONE
        {
            required.push(offset.0);
        }
    })?;
    Ok(required)
}

/// Whether a record clears its state topic: it is empty, it ends an alert, or it marks a consumer as forgotten.
fn is_final(record: &Record<'_>) -> bool {
    let state = aklight_common::json::text_field(record.payload, "state");
    record.payload.is_empty() || matches!(state.as_deref(), Some("ok" | "forgotten"))
}

/// Removes all but the newest retained entry of the matching topics in these partitions, on all replicas. Returns the
/// time and the partition of each remaining entry.
///
/// # Errors
/// When it is not certain that they are removed.
#[boxed]
pub async fn release_older(
    partitions: Vec<Arc<PartitionProxy>>,
    patterns: Vec<Pattern>,
) -> Result<BTreeMap<String, (u64, PartitionId)>, StoreError> {
    let retained_by_partition = query_all(partitions, &RetainedQuery(patterns)).await?;

    let mut newest = BTreeMap::new();
    for (proxy, entries) in &retained_by_partition {
        for entry in entries {
            let newest_of_topic: &mut (u64, PartitionId) =
                newest.entry(entry.topic.clone()).or_default();
            *newest_of_topic = (*newest_of_topic).max((entry.time_us, proxy.id));
        }
    }

    for (proxy, entries) in retained_by_partition {
        let superseded: Vec<_> = entries
            .into_iter()
            .filter(|entry| newest[&entry.topic].1 != proxy.id)
            .map(|entry| (entry.topic, entry.offset))
            .collect();
        for records in superseded.chunks(RELEASED_MAX) {
            proxy.query(&ReleaseRetainedQuery(records.to_vec())).await?;
        }
    }
    Ok(newest)
}

/// Finds the topics whose retained entry in `partition` lies before `below`, and which have entries in other partitions
/// too. Removes all but the newest entry of each, on all replicas. An entry that has expired or was cleared is kept
/// only while it hides one in another partition, so it is otherwise removed from this replica.
///
/// # Errors
/// When it is not certain that they are removed.
pub(super) async fn release_superseded(
    partitions: &Partitions,
    partition: &Partition,
    below: Offset,
) -> Result<(), StoreError> {
    let streams = partitions.streams();
    let now_us = partition.now_us();
    let is_clock_steady = partition.has_steady_clock();

    let mut by_stream = BTreeMap::<_, Vec<_>>::new();
    for (topic, entry) in partition.retained().before(below) {
        let stream = streams.for_topic(&topic);
        by_stream.entry(stream.id).or_default().push((topic, entry));
    }

    for (stream_id, entries) in &by_stream {
        let Some(stream) = streams.by_id(*stream_id) else {
            continue;
        };
        let related = partitions.select(stream.related_partitions());
        for entries in entries.chunks(RELEASED_MAX) {
            let patterns = entries
                .iter()
                .filter_map(|(topic, _)| Pattern::new(topic).ok())
                .collect();
            let newest = release_older(related.clone(), patterns).await?;
            for (topic, entry) in entries {
                let is_live = entry.is_required(now_us, is_clock_steady)
                    && entry.offset >= partition.deleted_before().0;
                if !is_live && newest.get(topic).is_none_or(|(_, id)| *id == partition.id) {
                    partition.retained().release(topic, entry.offset);
                }
            }
            tokio::task::consume_budget().await;
        }
    }
    Ok(())
}
