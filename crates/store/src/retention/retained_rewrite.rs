//! Copies retained records to the end of their partition, before retention deletes them.

use std::collections::BTreeMap;

use aklight_common::Offset;
use aklight_common::record::{Record, RecordAttributesBuf, RecordBatch, RecordBatchBuilder};

use crate::error::StoreError;
use crate::partition::retained::{RETAIN_HEADER, RETAINED_COPIES_TOPIC, copy_key, original};
use crate::partition::{Partition, Partitions};
use crate::read::barrier::READ_TIMEOUT;
use crate::read::reader;

/// A batch of copies is closed when it reaches this size in bytes.
const BATCH_BYTES: usize = 1 << 20;

/// If most of the records to be deleted are copies younger than this many microseconds, retention waits. Copying them
/// again would free no space.
const REWRITE_INTERVAL_US: u64 = 60_000_000;

/// Copies the retained records before the offset `below`. Returns whether retention may delete them now.
///
/// # Errors
/// When the records cannot be read, or it is not certain that the copies are stored.
pub(super) async fn rewrite_retained(
    partitions: &Partitions,
    partition: &Partition,
    below: Offset,
) -> Result<bool, StoreError> {
    if partition.retained().before(below).is_empty() {
        return Ok(true);
    }
    // This broker first catches up with the leader, because another broker may have written the copies already.
    let caught_up = partition.group().barrier(READ_TIMEOUT).await;
    caught_up.map_err(|error| StoreError::Unavailable(error.to_string()))?;
    let mut remaining: BTreeMap<_, _> = partition.retained().before(below).into_iter().collect();
    let offsets: Vec<_> = remaining.keys().copied().collect();
    let mut batches =
        RewriteBatchBuilder { now_us: partition.now_us(), ..RewriteBatchBuilder::default() };
    let (now_us, mut recent) = (batches.now_us, 0);
    reader::read_at_offsets(partition, &offsets, &mut |_, offset, stored| {
        let record = original(stored);
        recent += u64::from(
            stored.topic == RETAINED_COPIES_TOPIC
                && now_us.abs_diff(stored.time_us) < REWRITE_INTERVAL_US,
        );
        let is_in_own_partition = partitions.partitioner.route_topic(record.topic) == partition.id;
        if is_in_own_partition && !has_expired(&record, now_us) {
            remaining.remove(&offset);
            batches.add(offset, &record);
        }
    })?;
    if 2 * recent > below.0.saturating_sub(partition.start().0) {
        return Ok(false);
    }
    // The remaining records have expired, are lost, or are in a partition that their topic does not map to. A copy with
    // an empty payload clears each of them.
    let mut attributes = RecordAttributesBuf::default();
    attributes.push(RETAIN_HEADER, b"");
    for (offset, topic) in &remaining {
        batches
            .add(*offset, &Record { attributes: attributes.get(), ..Record::new(topic, b"", b"") });
    }
    batches.close();
    for body in batches.bodies {
        partition.append_retained_copies(body).await?;
    }
    Ok(true)
}

fn has_expired(record: &Record<'_>, now_us: u64) -> bool {
    let seconds =
        record.attributes.header(RETAIN_HEADER).and_then(|text| std::str::from_utf8(text).ok());
    let seconds = seconds.and_then(|text| text.parse::<u64>().ok());
    seconds.is_some_and(|seconds| now_us.saturating_sub(record.time_us) / 1_000_000 > seconds)
}

#[derive(Default)]
struct RewriteBatchBuilder {
    bodies: Vec<RecordBatch>,
    open: RecordBatchBuilder,
    now_us: u64,
}

impl RewriteBatchBuilder {
    fn add(&mut self, offset: Offset, record: &Record<'_>) {
        let key = copy_key(offset, record.time_us, record.topic);
        let copy = Record::new(RETAINED_COPIES_TOPIC, key.as_bytes(), record.payload);
        self.now_us += 1;
        self.open.push(&Record { time_us: self.now_us, attributes: record.attributes, ..copy });
        if self.open.len() >= BATCH_BYTES {
            self.close();
        }
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.bodies.push(std::mem::take(&mut self.open).finish());
        }
    }
}
