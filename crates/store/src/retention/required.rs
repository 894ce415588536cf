//! The records that outlive retention and compaction: retained records, unfinished messages of queues, and the newest
//! record of each state topic.
//!
//! Invariant: a record that is not required now is never required later. So any replica may drop it at any time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use aklight_common::record::Record;
use aklight_common::{Offset, Pattern};
use serde_json::Value;

use crate::error::StoreError;
use crate::partition::{Partition, Partitions, newest_retained};
use crate::read::reader;
use crate::streams::{STATE_STREAM, STATE_TOPICS};

/// The maximum number of retained records that one command releases.
const RELEASED_MAX: usize = 1000;

/// The offsets of the required records of a partition, as ordered and disjoint ranges.
pub(super) struct RequiredRecords(Vec<Range<u64>>);

impl RequiredRecords {
    /// Returns the required records before the offset `below`. May read from the disk.
    pub(super) fn collect(
        partitions: &Partitions,
        partition: &Partition,
        below: Offset,
    ) -> Result<Self, StoreError> {
        let (streams, now_us) = (partitions.streams(), partition.now_us());
        let mut offsets = state_records(partitions, partition, below)?;
        for (topic, entry) in partition.retained().before(below) {
            if entry.is_live(now_us) && entry.current >= partition.deleted_before().0 {
                offsets.push(entry.current);
                continue;
            }
            // The entry is kept while it hides one in another partition.
            let related = partitions.related(streams.for_topic(&topic));
            if related
                .iter()
                .all(|other| other.id == partition.id || other.retained().get(&topic).is_none())
            {
                partition.retained().release(&topic, entry.first);
            }
        }
        let mut ranges: Vec<_> = offsets.into_iter().map(|offset| offset..offset + 1).collect();
        for queue in partition.queues.table().iter() {
            ranges.extend(queue.offsets_before(below.0));
        }
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, previous| {
            let is_adjacent = next.start <= previous.end;
            if is_adjacent {
                previous.end = previous.end.max(next.end);
            }
            is_adjacent
        });
        Ok(Self(ranges))
    }

    fn ranges_from(&self, offset: u64) -> &[Range<u64>] {
        &self.0[self.0.partition_point(|range| range.end <= offset)..]
    }

    /// Returns the first required offset at or after `offset`.
    pub(super) fn next(&self, offset: Offset) -> Option<Offset> {
        self.ranges_from(offset.0).first().map(|range| offset.max(Offset(range.start)))
    }

    pub(super) fn count(&self, Range { start, end }: Range<u64>) -> u64 {
        let ranges = self.ranges_from(start).iter().take_while(|range| range.start < end);
        ranges.map(|range| range.end.min(end) - range.start.max(start)).sum()
    }
}

/// Returns the offset of the newest record of each state topic, if it lies in this partition before `below`. The stream
/// `default` has such records from the time before the stream `state` existed.
fn state_records(
    partitions: &Partitions,
    partition: &Partition,
    below: Offset,
) -> Result<Vec<u64>, StoreError> {
    let streams = partitions.streams();
    let related = partitions.related(streams.get(STATE_STREAM).unwrap_or(streams.default_stream()));
    if related.iter().all(|other| other.id != partition.id) {
        return Ok(Vec::new());
    }
    let (mut required, mut unless_final) = (Vec::new(), Vec::new());
    let patterns = STATE_TOPICS.iter().filter_map(|text| Pattern::new(text).ok());
    for (topic, stats) in
        patterns.flat_map(|it| partition.topics.matching(&it)).filter(|(_, it)| it.last < below.0)
    {
        let others = related.iter().filter(|other| other.id != partition.id);
        let times = others
            .flat_map(|other| other.topics.lookup_many(&[&topic]))
            .map(|(_, it)| it.last_time_us);
        match times.max() {
            Some(time_us) if time_us > stats.last_time_us => {}
            // Without this record, an older one would become the newest.
            Some(_) => required.push(stats.last),
            None => unless_final.push(Offset(stats.last)),
        }
    }
    unless_final.sort_unstable();
    reader::read_at_offsets(partition, &unless_final, &mut |_, offset, record| {
        required.extend((!is_final(record)).then_some(offset.0));
    })?;
    Ok(required)
}

/// Whether a record clears its state topic: it is empty, it ends an alert, or it marks a consumer as forgotten.
fn is_final(record: &Record<'_>) -> bool {
    let has_ended = |value: Value| matches!(value["state"].as_str(), Some("ok" | "forgotten"));
    record.payload.is_empty() || serde_json::from_slice(record.payload).is_ok_and(has_ended)
}

/// Finds the topics whose retained entry in `partition` lies before `below`, and which have entries in other partitions
/// too. Removes all but the newest entry of each, on all replicas.
///
/// # Errors
/// When it is not certain that they are removed.
pub async fn release_superseded(
    partitions: &Partitions,
    partition: &Arc<Partition>,
    below: Offset,
) -> Result<(), StoreError> {
    let (streams, mut superseded) = (partitions.streams(), BTreeMap::<_, Vec<_>>::new());
    for (topic, _) in partition.retained().before(below) {
        let related = partitions.related(streams.for_topic(&topic));
        let newest = newest_retained(&related, &topic).map(|(id, _)| id);
        for other in related.iter().filter(|other| Some(other.id) != newest) {
            if let Some(entry) = other.retained().get(&topic) {
                superseded.entry(other.id).or_default().push((topic.clone(), entry.first));
            }
        }
        tokio::task::consume_budget().await;
    }
    for (id, records) in superseded {
        for records in records.chunks(RELEASED_MAX) {
            partitions.find(id)?.release_retained(records.to_vec()).await?;
        }
    }
    Ok(())
}
