//! Reads records by their offsets, for protocols whose clients see a topic as a log of its own.
//!
//! Topics share the offsets of a partition, so the offsets of one topic have gaps. A topic therefore ends after its own
//! last record, not at the end of the partition.

use aklight_common::record::{Record, Stored};
use aklight_common::{Offset, PartitionId, Pattern};

use super::Access;
use crate::error::StoreError;
use crate::partition::retained::original;
use crate::partition::topics::TopicStats;
use crate::read::scan::TopicFilter;
use crate::read::{Sink, reader, span};

/// The range of offsets in which a partition holds the records of some topics. All fields are 0 if it has no such
/// record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Extent {
    /// No record lies before this offset.
    pub start: Offset,
    /// The offset after the last record.
    pub end: Offset,
    /// A reader that resumes before this offset has missed a record that retention has deleted.
    pub lost_before: Offset,
}

impl Access {
    /// Returns the range of offsets that some topics occupy in a partition. These are the topics that match `pattern`
    /// and that the caller may read.
    ///
    /// # Errors
    /// When the caller may read none of these topics, or there is no such partition.
    pub async fn extent(&self, pattern: &Pattern, id: PartitionId) -> Result<Extent, StoreError> {
        let rights = self.check_reading(std::slice::from_ref(pattern))?;
        let partition = self.store.partitions.find(id)?;
        let mut extent = Extent::default();
        let mut widen = |stats: TopicStats| {
            extent.end = extent.end.max(Offset(stats.last + 1));
            extent.lost_before = extent.lost_before.max(Offset(stats.lost_before));
        };
        let mut deleted_before = Offset(0);
        if let Some(topic) = pattern.as_literal() {
            partition.topics.among(&[topic]).into_iter().for_each(|(_, stats)| widen(stats));
            deleted_before = self.deleted_before(topic, id);
        } else {
            for topics in partition.topics.search(pattern) {
                let readable = topics.into_iter().filter(|(it, _)| rights.may_read(it.as_bytes()));
                readable.for_each(|(_, stats)| widen(stats));
                tokio::task::yield_now().await;
            }
        }
        let start = partition.start().max(deleted_before).max(extent.lost_before);
        Ok(Extent { start: start.min(extent.end), ..extent })
    }

    /// Returns the offset of a partition's first record that was received at or after `time_us` (microseconds since the
    /// Unix epoch). Returns the partition's end offset if there is no such record.
    ///
    /// # Errors
    /// When there is no such partition.
    pub fn first_since(&self, partition: PartitionId, time_us: u64) -> Result<Offset, StoreError> {
        Ok(span::first_since(self.store.partitions.find(partition)?, time_us))
    }

    /// Passes a partition's records that match `filter` to `take`, starting at `from`, until `take` returns false.
    /// Returns the offset of the record that `take` refused, or else the end of the partition. Deleted records are
    /// skipped.
    ///
    /// # Errors
    /// When there is no such partition, or it cannot be read.
    pub async fn read_from(
        &self,
        (partition, mut from): (PartitionId, Offset),
        filter: &TopicFilter,
        mut take: impl FnMut(Offset, &Stored<'_, &[u8]>) -> bool,
    ) -> Result<Offset, StoreError> {
        let mut scan = self.scan(partition, from, filter)?;
        loop {
            let piece = match scan.next().await {
                Ok(Some(piece)) => piece,
                Ok(None) => return Ok(scan.position()),
                Err(StoreError::Gap(gap)) => {
                    from = gap.resume.max(scan.position().next());
                    scan = self.scan(partition, from, filter)?;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let (mut records, mut offset) = (piece.records(), piece.base_offset());
            while let Some(record) = records.next(|name| Some(filter.has(name).then_some(name))) {
                let Stored { time_us, topic, key, payload, once, extras } = record?;
                if let Some(topic) = topic.filter(|_| offset >= from)
                    && !take(offset, &Stored { time_us, topic, key, payload, once, extras })
                {
                    return Ok(offset);
                }
                offset = offset.next();
            }
            from = from.max(offset);
        }
    }

    /// Passes the records at these positions to `sink`, in the order of the log. If a record is a copy that was made to
    /// keep a retained message, `sink` gets it with the original topic. Records that were deleted, or that the caller
    /// may not read, are left out.
    ///
    /// # Errors
    /// When the caller's credential was revoked, or a partition cannot be read.
    pub fn read_at(
        &self,
        positions: &[(PartitionId, Offset)],
        sink: Sink<'_>,
    ) -> Result<(), StoreError> {
        let rights = self.caller.rights()?;
        for partition in self.store.partitions.iter() {
            let here = positions.iter().filter(|(id, _)| *id == partition.id);
            let mut offsets: Vec<_> = here.map(|(_, offset)| *offset).collect();
            offsets.sort_unstable();
            reader::pick(partition, &offsets, &mut |id, offset, record: &Record<'_>| {
                let record = original(record);
                if rights.may_read(record.topic.as_bytes()) {
                    sink(id, offset, &record);
                }
            })?;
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
            partition.retained().matching(pattern, *end, |topic, first, now| {
                if partitions.partitioner.route_topic(topic) == partition.id {
                    found.push((partition.id, first, now));
                }
            });
        }
        found
    }
}
