//! Reads records by their offsets, for protocols whose clients see a topic as a log of its own.
//!
//! Topics share the offsets of a partition, so the offsets of one topic have gaps. A topic therefore ends after its own
//! last record, not at the end of the partition.

use aklight_common::record::{RawRecord, Record};
use aklight_common::{Offset, PartitionId, Pattern};

use super::StoreHandle;
use crate::error::StoreError;
use crate::partition::retained::original;
use crate::partition::topics::TopicStats;
use crate::read::scan::TopicFilter;
use crate::read::{RecordSink, reader, time_range};

/// The range of offsets in which a partition holds the records of some topics. All fields are 0 if it has no such
/// record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OffsetRange {
    /// No record lies before this offset.
    pub start: Offset,
    /// The offset after the last record.
    pub end: Offset,
    /// A reader that resumes before this offset has missed a record that retention has deleted.
    pub lost_before: Offset,
}

impl StoreHandle {
    /// Returns the range of offsets that some topics occupy in a partition. These are the topics that match `pattern`
    /// and that the principal may read.
    ///
    /// # Errors
    /// When the principal may read none of these topics, or there is no such partition.
    pub async fn offset_range(
        &self,
        pattern: &Pattern,
        id: PartitionId,
    ) -> Result<OffsetRange, StoreError> {
        let acl = self.authorize_read(std::slice::from_ref(pattern))?;
        let partition = self.store.partitions.find(id)?;
        let mut range = OffsetRange::default();
        let mut extend_range = |stats: TopicStats| {
            range.end = range.end.max(Offset(stats.last + 1));
            range.lost_before = range.lost_before.max(Offset(stats.lost_before));
        };
        let mut deleted_before = Offset(0);
        if let Some(topic) = pattern.as_literal() {
            partition
                .topics
                .lookup_many(&[topic])
                .into_iter()
                .for_each(|(_, stats)| extend_range(stats));
            deleted_before = self.deleted_before(topic, id);
        } else {
            for topics in partition.topics.search(pattern) {
                let readable = topics.into_iter().filter(|(it, _)| acl.can_read(it.as_bytes()));
                readable.for_each(|(_, stats)| extend_range(stats));
                tokio::task::yield_now().await;
            }
        }
        let start = partition.start().max(deleted_before).max(range.lost_before);
        Ok(OffsetRange { start: start.min(range.end), ..range })
    }

    /// Returns the offset of a partition's first record that was received at or after `time_us` (microseconds since the
    /// Unix epoch). Returns the partition's end offset if there is no such record.
    ///
    /// # Errors
    /// When there is no such partition.
    pub fn offset_for_time(
        &self,
        partition: PartitionId,
        time_us: u64,
    ) -> Result<Offset, StoreError> {
        Ok(time_range::offset_for_time(self.store.partitions.find(partition)?, time_us))
    }

    /// Passes a partition's records that match `filter` to `visit`, starting at `from`, until `visit` returns false.
    /// Returns the offset of the record that `visit` refused, or else the end of the partition. Deleted records are
    /// skipped.
    ///
    /// # Errors
    /// When there is no such partition, or it cannot be read.
    pub async fn read_from(
        &self,
        (partition, mut from): (PartitionId, Offset),
        filter: &TopicFilter,
        mut visit: impl FnMut(Offset, &RawRecord<'_, &[u8]>) -> bool,
    ) -> Result<Offset, StoreError> {
        let mut scan = self.scan(partition, from, filter)?;
        loop {
            let chunk = match scan.next().await {
                Ok(Some(chunk)) => chunk,
                Ok(None) => return Ok(scan.position()),
                Err(StoreError::Gap(gap)) => {
                    from = gap.resume.max(scan.position().next());
                    scan = self.scan(partition, from, filter)?;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let (mut records, mut offset) = (chunk.records(), chunk.base_offset());
            while let Some(record) = records.next(|name| Some(filter.matches(name).then_some(name)))
            {
                let RawRecord { time_us, topic, key, payload, sequence, attributes } = record?;
                if let Some(topic) = topic.filter(|_| offset >= from) {
                    let record = RawRecord { time_us, topic, key, payload, sequence, attributes };
                    if !visit(offset, &record) {
                        return Ok(offset);
                    }
                }
                offset = offset.next();
            }
            from = from.max(offset);
        }
    }

    /// Passes the records at these positions to `sink`, in the order of the log. If a record is a copy that was made to
    /// keep a retained message, `sink` gets it with the original topic. Records that were deleted, or that the
    /// principal may not read, are left out.
    ///
    /// # Errors
    /// When the principal's credential was revoked, or a partition cannot be read.
    pub fn read_at(
        &self,
        positions: &[(PartitionId, Offset)],
        sink: RecordSink<'_>,
    ) -> Result<(), StoreError> {
        let acl = self.principal.acl()?;
        for partition in self.store.partitions.iter() {
            let in_partition = positions.iter().filter(|(id, _)| *id == partition.id);
            let mut offsets: Vec<_> = in_partition.map(|(_, offset)| *offset).collect();
            offsets.sort_unstable();
            reader::read_at_offsets(
                partition,
                &offsets,
                &mut |id, offset, record: &Record<'_>| {
                    let record = original(record);
                    if acl.can_read(record.topic.as_bytes()) {
                        sink(id, offset, &record);
                    }
                },
            )?;
        }
        Ok(())
    }

    /// Finds the retained record (as in MQTT) of each topic that matches `pattern`. Only records that were first stored
    /// before `ends` (an offset for each partition) count. Each item holds the record's partition, its original offset,
    /// and its current offset. Pass the current offset to [`Self::read_at`].
    #[must_use]
    pub fn retained(
        &self,
        pattern: &Pattern,
        ends: &[Offset],
    ) -> Vec<(PartitionId, Offset, Offset)> {
        let (partitions, mut found) = (&self.store.partitions, Vec::new());
        for (partition, end) in partitions.iter().zip(ends) {
            partition.retained().matching(pattern, *end, |topic, first, current| {
                if partitions.partitioner.route_topic(topic) == partition.id {
                    found.push((partition.id, first, current));
                }
            });
        }
        found
    }
}
