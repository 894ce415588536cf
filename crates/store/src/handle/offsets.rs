//! Reads records by their offsets, for protocols whose clients see a topic as a log of its own.
//!
//! The topics of a stream share the offsets of its partitions, so the offsets of one topic have gaps. Such a topic ends
//! after its own last record, not at the end of the partition. A topic with a stream of its own has all offsets.

use std::ops::Range;

use std::collections::BTreeMap;

use aklight_common::record::{RawRecord, Record};
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::query::query_all;
use aklight_partition::read::queries::{RetainedPosition, RetainedQuery, TopicsQuery};
use aklight_partition::read::reader;
use aklight_partition::read::remote::read_at_positions;
use aklight_partition::read::scan::{IsolationLevel, TopicFilter};
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use super::StoreHandle;

/// The range of offsets in which a partition holds the records of some topics. All fields are 0 if it has never had
/// such a record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OffsetRange {
    /// No record lies before this offset.
    pub start: Offset,
    /// The offset after the last record.
    pub end: Offset,
    /// A reader that resumes before this offset has missed a record that retention has deleted.
    pub lost_before: Offset,
}

/// A summary of consecutive records, for a search by their producers' timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CreateTimeRange {
    /// The offset after the records.
    pub end: Offset,
    /// The size of the records in bytes.
    pub bytes: usize,
    /// No record has a higher [`RawRecord::create_time_ms`].
    pub time_ms_max: i64,
}

/// The retained record of a topic in one partition. The newest one of a topic is the greatest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RetainedCandidate {
    time_us: u64,
    partition: PartitionId,
    /// `None` if the record is cleared, or too new to be sent.
    offset: Option<Offset>,
}

/// Receives the records of a partition. A `visit` method returns false to refuse its input and end the read.
pub trait RecordVisitor {
    /// Receives one record.
    fn visit_record(&mut self, offset: Offset, record: &RawRecord<'_, &[u8]>) -> bool;

    /// Whether this batch, in Kafka's format, should be passed whole instead of record by record.
    fn accepts_kafka_batch(&self, _batch: &[u8]) -> bool {
        false
    }

    /// Receives a batch that [`Self::accepts_kafka_batch`] has accepted. Its own base offset is zero.
    fn visit_kafka_batch(&mut self, _offsets: Range<Offset>, _batch: &[u8]) -> bool {
        false
    }
}

struct VisitRecords<F>(F);

impl<F: FnMut(Offset, &RawRecord<'_, &[u8]>) -> bool> RecordVisitor for VisitRecords<F> {
    #[inline]
    fn visit_record(&mut self, offset: Offset, record: &RawRecord<'_, &[u8]>) -> bool {
        (self.0)(offset, record)
    }
}

impl StoreHandle {
    /// Returns the range of offsets that some topics occupy in a partition. These are the topics that match `pattern`
    /// and that the principal may read.
    ///
    /// # Errors
    /// When the principal may read none of these topics, or there is no such partition.
    #[boxed]
    pub async fn offset_range(
        &self,
        pattern: &Pattern,
        id: PartitionId,
    ) -> Result<OffsetRange, StoreError> {
        let acl = self.authorize_read(std::slice::from_ref(pattern))?;
        let partition = self.store.partitions.find(id)?;
        let streams = self.store.partitions.streams();
        if pattern.as_literal().is_some()
            && streams
                .for_partition(id)
                .and_then(|stream| stream.single_topic())
                == pattern.as_literal()
        {
            let start = partition.start_offset();
            return Ok(OffsetRange {
                start,
                end: partition.end(),
                lost_before: start,
            });
        }

        let mut range = OffsetRange::default();
        let entries = partition
            .query(&TopicsQuery::including_emptied(pattern))
            .await?;
        for entry in entries {
            if acl.can_read(entry.topic.as_bytes()) {
                range.end = range.end.max(Offset(entry.last + 1));
                range.lost_before = range.lost_before.max(Offset(entry.lost_before));
            }
        }

        let deleted_before = pattern
            .as_literal()
            .map_or(Offset(0), |topic| self.topics().deleted_before(topic, id));
        let start = partition
            .start_offset()
            .max(deleted_before)
            .max(range.lost_before);
        Ok(OffsetRange {
            start: start.min(range.end),
            ..range
        })
    }

    /// Waits until one of these partitions has grown beyond the offset at which it ends for an isolation level, or has
    /// no replica here. Unlike [`Self::commits`], it is not woken by the records of other partitions.
    #[boxed]
    pub async fn wait_for_records(&self, ends: &BTreeMap<PartitionId, (IsolationLevel, Offset)>) {
        let mut waits = FuturesUnordered::new();
        for (id, &(isolation, end)) in ends {
            let Some(partition) = self.store.partitions.local(*id) else {
                return;
            };
            waits.push(async move {
                match isolation {
                    IsolationLevel::ReadCommitted => partition.wait_for_offset(end.next()).await,
                    IsolationLevel::ReadUncommitted => {
                        partition.wait_for_high_watermark(end.next()).await
                    }
                }
            });
        }

        let mut streams = self.store.partitions.watch_streams();
        loop {
            let table = streams.borrow_and_update().clone();
            if ends
                .keys()
                .any(|id| table.is_revoked(*id, self.store.broker))
            {
                return;
            }

            tokio::select! {
                biased;
                Some(()) = waits.next() => return,
                changed = streams.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Reads about `bytes_max` bytes of a partition's records, of all topics and transactions, starting at `from`.
    /// Returns the offset after them, their size, and their highest [`RawRecord::create_time_ms`]. Deleted records are
    /// skipped.
    ///
    /// # Errors
    /// When this broker has no replica of the partition, or it cannot be read.
    pub fn create_time_range(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<CreateTimeRange, StoreError> {
        let moved =
            || StoreError::Unavailable(format!("partition {partition} has moved to other brokers"));
        let partition = self
            .store
            .partitions
            .find(partition)?
            .local()
            .ok_or_else(moved)?;

        let end = partition.high_watermark().max(from);
        let mut range = CreateTimeRange {
            end,
            bytes: 0,
            time_ms_max: i64::MIN,
        };
        let batches = match reader::read_uncommitted(&partition, from, end, bytes_max) {
            Ok(batches) => batches,
            Err(StoreError::Gap(gap)) => {
                return Ok(CreateTimeRange {
                    end: gap.resume.max(from.next()),
                    ..range
                });
            }
            Err(error) => return Err(error),
        };

        for batch in &batches {
            let mut records = batch.stored_records();
            while let Some(record) = records.next(|_| Some(())) {
                range.time_ms_max = range.time_ms_max.max(record?.create_time_ms());
            }
            range.end = batch.header.end_offset().min(end).max(from);
            range.bytes += batch.uncompressed_len();
        }
        Ok(range)
    }

    /// Passes a partition's records that match `filter` to `visit`, starting at `from`, until `visit` returns false.
    /// Returns the offset of the record that `visit` refused, or else the end of the partition. Deleted records are
    /// skipped.
    ///
    /// # Errors
    /// When there is no such partition, or it cannot be read.
    pub async fn read_from(
        &self,
        partition: PartitionId,
        from: Offset,
        filter: &TopicFilter,
        visit: impl FnMut(Offset, &RawRecord<'_, &[u8]>) -> bool,
    ) -> Result<Offset, StoreError> {
        self.read_into(partition, from, filter, &mut VisitRecords(visit))
            .await
    }

    /// Like [`Self::read_from`], for a reader that may take the batches of Kafka's producers whole.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::read_from`].
    pub async fn read_into(
        &self,
        partition: PartitionId,
        mut from: Offset,
        filter: &TopicFilter,
        visitor: &mut impl RecordVisitor,
    ) -> Result<Offset, StoreError> {
        let scan_from = |from| {
            self.scan(partition, from, filter)
                .map(|scan| scan.with_timestamps().with_kafka_batches())
        };
        let mut scan = scan_from(from)?;
        loop {
            let chunk = match scan.next().await {
                Ok(Some(chunk)) => chunk,
                Ok(None) => return Ok(scan.position()),
                Err(StoreError::Gap(gap)) => {
                    from = gap.resume.max(scan.position().next());
                    scan = scan_from(from)?;
                    continue;
                }
                Err(error) => return Err(error),
            };

            // Earlier records of the batch may be deleted, so a batch is passed on only if all of it is requested.
            if let Some(batch) = chunk.kafka_batch()
                && chunk.base_offset() >= from
                && visitor.accepts_kafka_batch(batch)
            {
                if !visitor.visit_kafka_batch(chunk.base_offset()..chunk.end_offset(), batch) {
                    return Ok(chunk.base_offset());
                }
                from = chunk.end_offset();
                continue;
            }

            let mut records = chunk.records();
            let mut offset = chunk.base_offset();
            while let Some(record) = records.next(|name| Some(filter.matches(name).then_some(name)))
            {
                let RawRecord {
                    time_us,
                    topic,
                    key,
                    payload,
                    sequence,
                    attributes,
                } = record?;
                if let Some(topic) = topic
                    && offset >= from
                {
                    let record = RawRecord {
                        time_us,
                        topic,
                        key,
                        payload,
                        sequence,
                        attributes,
                    };
                    if !visitor.visit_record(offset, &record) {
                        return Ok(offset);
                    }
                }
                offset = offset.next();
            }
            from = from.max(offset);
        }
    }

    /// Passes the records at these positions to `sink`, in the order of the log. Records that were deleted, or that the
    /// principal may not read, are left out.
    ///
    /// # Errors
    /// When the principal's credential was revoked, or a partition cannot be read.
    pub async fn read_at(
        &self,
        positions: &[(PartitionId, Offset)],
        mut sink: impl FnMut(PartitionId, Offset, &Record<'_>),
    ) -> Result<(), StoreError> {
        let acl = self.principal.acl()?;
        let reading = read_at_positions(
            &self.store.partitions,
            positions.to_vec(),
            |id, offset, record| {
                if acl.can_read(record.topic.as_bytes()) {
                    sink(id, offset, record);
                }
            },
        );
        reading.await
    }

    /// Finds the position of the retained record (as in MQTT) of each topic that matches `pattern`. Only records before
    /// `ends` (an offset for each partition) count.
    ///
    /// # Errors
    /// When a partition cannot be reached.
    #[boxed]
    pub async fn retained(
        &self,
        pattern: &Pattern,
        ends: &PartitionOffsets,
    ) -> Result<Vec<(PartitionId, Offset)>, StoreError> {
        let query = RetainedQuery(vec![pattern.clone()]);
        let mut newest = BTreeMap::new();
        let retained_by_partition =
            query_all(self.store.partitions.covering(&query.0), &query).await?;
        for (partition, entries) in retained_by_partition {
            for RetainedPosition {
                topic,
                offset,
                time_us,
                is_cleared,
            } in entries
            {
                let is_sent = !is_cleared && offset < ends.get(partition.id).0;
                let candidate = RetainedCandidate {
                    time_us,
                    partition: partition.id,
                    offset: is_sent.then_some(Offset(offset)),
                };
                newest
                    .entry(topic)
                    .and_modify(|newest| *newest = candidate.max(*newest))
                    .or_insert(candidate);
                tokio::task::consume_budget().await;
            }
        }

        Ok(newest
            .into_values()
            .filter_map(|candidate| Some((candidate.partition, candidate.offset?)))
            .collect())
    }
}
