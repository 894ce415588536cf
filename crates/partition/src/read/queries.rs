//! The reads that a broker sends to another one if it has no replica of a partition (see `partition/query.rs`).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::record::{Record, RecordBatchBuilder};
use aklight_common::{Offset, Pattern, RaftIndex, Term};
use aklight_log::{Batch, BatchHeader, BatchKind};
use serde::{Deserialize, Serialize};
use tokio::task::yield_now;
use tokio::time::timeout;

use super::ingest_time::IngestTimes;
use super::reader;
use super::time_range::{self, TopicSet};
use crate::blocking::run_blocking;
use crate::error::StoreError;
use crate::partition::Partition;
use crate::partition::query::{ByteString, PAGE_BYTES, PartitionQuery};
use crate::partition::topics::TopicStats;
use crate::partition::transactions::TransactionMarker;

/// A [`BatchesQuery`] ends when it has found this many bytes, or has read `SCANNED_BYTES_MAX`.
const BATCH_BYTES: usize = 256 << 10;
const SCANNED_BYTES_MAX: usize = 16 << 20;

/// How long a [`BatchesQuery`] that waits may take in addition to its wait.
const POLL_MARGIN: Duration = Duration::from_secs(2);

/// A batch between brokers. Its index and term identify it in the caches of the protocol servers.
#[derive(Serialize, Deserialize)]
pub struct EncodedBatch {
    index: u64,
    term: u64,
    base_offset: u64,
    records: u32,
    first_time_us: u64,
    last_time_us: u64,
    body: ByteString,
}

impl EncodedBatch {
    fn from_batch(batch: &Batch) -> Self {
        let header = &batch.header;
        Self {
            index: header.index.0,
            term: header.term.0,
            base_offset: header.base_offset.0,
            records: header.records,
            first_time_us: header.first_time_us,
            last_time_us: header.last_time_us,
            body: ByteString(batch.body.clone()),
        }
    }

    fn from_record(offset: Offset, record: &Record<'_>) -> Self {
        let mut body = RecordBatchBuilder::new();
        body.push(record);
        let mut batch = Batch::new(RaftIndex(0), Term(0), BatchKind::Records, body.finish());
        batch.header.base_offset = offset;
        Self::from_batch(&batch)
    }

    /// Restores the batch that was encoded.
    pub fn into_batch(self) -> Batch {
        let header = BatchHeader {
            index: RaftIndex(self.index),
            term: Term(self.term),
            kind: BatchKind::Records,
            base_offset: Offset(self.base_offset),
            records: self.records,
            first_time_us: self.first_time_us,
            last_time_us: self.last_time_us,
            body_len: self.body.0.len() as u32,
        };
        Batch::from_stored(header, self.body.0)
    }
}

/// Single records with their offsets, about [`PAGE_BYTES`] at most.
#[derive(Default, Serialize, Deserialize)]
pub struct RecordPage {
    records: Vec<EncodedBatch>,
    bytes: usize,
    /// The offset of the first record that did not fit.
    pub(crate) overflow: Option<u64>,
}

impl RecordPage {
    fn push(&mut self, offset: Offset, record: &Record<'_>) {
        if self.bytes >= PAGE_BYTES {
            self.overflow.get_or_insert(offset.0);
            return;
        }
        let record = EncodedBatch::from_record(offset, record);
        self.bytes += size_of::<EncodedBatch>() + record.body.0.len();
        self.records.push(record);
    }

    /// Passes the records to `sink`.
    ///
    /// # Errors
    /// When they do not decode.
    pub fn visit(self, mut sink: impl FnMut(Offset, &Record<'_>)) -> Result<(), StoreError> {
        for batch in self.records.into_iter().map(EncodedBatch::into_batch) {
            for record in batch.records() {
                sink(batch.header.base_offset, &record?);
            }
        }
        Ok(())
    }
}

/// Returns where the data of one replica begins. Replicas differ if their flags or their disks do.
#[derive(Serialize, Deserialize)]
pub struct ReplicaStartQuery;

/// The result of a [`ReplicaStartQuery`]. The replica that keeps most is the least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaStart {
    /// The first day with samples, counted from the Unix epoch; `i64::MAX` if there is none.
    pub day: i64,
    /// The log start offset.
    pub offset: u64,
}

impl PartitionQuery for ReplicaStartQuery {
    const NAME: &'static str = "replica_start";
    type Output = ReplicaStart;

    async fn run(&self, replica: &Arc<Partition>) -> Result<ReplicaStart, StoreError> {
        let day = run_blocking(|| replica.series().tsdb.days()).pop_first();
        Ok(ReplicaStart {
            day: day.unwrap_or(i64::MAX),
            offset: replica.start().0,
        })
    }
}

/// Returns the first batches in a range of offsets that have a record on a matching topic, and the offset up to which
/// there is no other such batch.
#[derive(Serialize, Deserialize)]
pub struct BatchesQuery {
    /// The offsets to read.
    pub offsets: Range<u64>,
    /// `None` selects all topics, including those that begin with `$`.
    pub pattern: Option<Pattern>,
    /// How long to wait if the range has no record yet.
    pub wait: Duration,
}

impl PartitionQuery for BatchesQuery {
    const NAME: &'static str = "batches";
    type Output = (Vec<EncodedBatch>, u64);

    fn timeout(&self) -> Duration {
        self.wait.max(super::barrier::READ_TIMEOUT * 2) + POLL_MARGIN
    }

    async fn run(&self, replica: &Arc<Partition>) -> Result<Self::Output, StoreError> {
        let mut next = Offset(self.offsets.start);
        if !self.wait.is_zero() {
            let appended = replica.wait_for_offset(next.next());
            let _ = timeout(self.wait, replica.stop.run_until_cancelled(appended)).await;
        }

        let end = replica.end().min(Offset(self.offsets.end));
        let matches = |topic: &str| {
            self.pattern
                .as_ref()
                .is_none_or(|pattern| pattern.matches(topic))
        };
        let has_match = |batch: &Batch| {
            self.pattern.is_none()
                || batch
                    .records()
                    .any(|record| record.map_or(true, |record| matches(record.topic)))
        };

        let mut search = replica.log.topic_search(&matches);
        let mut encoded_batches = Vec::new();
        let mut found_bytes = 0;
        let mut scanned_bytes = 0;
        while next < end && found_bytes < BATCH_BYTES && scanned_bytes < SCANNED_BYTES_MAX {
            let mut from = next;
            if self.pattern.is_some() && !reader::is_short_range(next, end) {
                let candidate = search.next(next, end);
                if replica.is_indexed(next) {
                    from = candidate;
                }
            }

            let batches = match reader::read(replica, from, end) {
                // The next query reports the error.
                Err(_) if scanned_bytes > 0 => break,
                read => read?,
            };
            next = batches
                .last()
                .map_or(end, |last| last.header.end_offset().min(end));

            for batch in batches {
                scanned_bytes += batch.uncompressed_len();
                if has_match(&batch) {
                    found_bytes += batch.uncompressed_len();
                    encoded_batches.push(EncodedBatch::from_batch(&batch));
                }
            }

            if next < end {
                yield_now().await;
            }
        }
        Ok((encoded_batches, next.0))
    }
}

/// Returns the records at these offsets, which are in ascending order. See [`reader::read_at_offsets`].
#[derive(Serialize, Deserialize)]
pub struct RecordsQuery(pub(crate) Vec<u64>);

impl PartitionQuery for RecordsQuery {
    const NAME: &'static str = "records";
    type Output = RecordPage;

    async fn run(&self, replica: &Arc<Partition>) -> Result<RecordPage, StoreError> {
        /// The number of records that are read before other tasks may run.
        const STEP: usize = 256;

        let mut page = RecordPage::default();
        for offsets in self.0.chunks(STEP) {
            let offsets: Vec<_> = offsets.iter().copied().map(Offset).collect();
            reader::read_at_offsets(replica, &offsets, &mut |_, offset, record| {
                page.push(offset, record)
            })?;
            if page.overflow.is_some() {
                break;
            }
            yield_now().await;
        }
        Ok(page)
    }
}

/// Returns the topics that match one of the patterns. A topic that matches several is repeated.
#[derive(Serialize, Deserialize)]
pub struct TopicsQuery {
    /// Selects the topics.
    pub patterns: Vec<Pattern>,
    /// Whether a literal pattern also finds a topic whose records were all deleted.
    pub(crate) includes_emptied: bool,
}

/// A topic of a partition. See [`TopicStats`].
#[derive(Serialize, Deserialize)]
pub struct TopicEntry {
    /// The name of the topic.
    pub topic: String,
    /// The number of records.
    pub records: u64,
    /// The offset of the newest record.
    pub last: u64,
    /// When the newest record was received, in microseconds since the Unix epoch.
    pub(crate) time_us: u64,
    /// The offset before which records of the topic may be lost.
    pub lost_before: u64,
}

impl TopicsQuery {
    /// Creates a query for the topics that match a pattern and still have records.
    pub fn new(patterns: Vec<Pattern>) -> Self {
        Self {
            patterns,
            includes_emptied: false,
        }
    }

    /// Returns a query for one topic, even if its records were all deleted.
    pub fn including_emptied(pattern: &Pattern) -> Self {
        Self {
            patterns: vec![pattern.clone()],
            includes_emptied: true,
        }
    }
}

impl PartitionQuery for TopicsQuery {
    const NAME: &'static str = "topics";
    type Output = Vec<TopicEntry>;

    async fn run(&self, replica: &Arc<Partition>) -> Result<Self::Output, StoreError> {
        let mut topic_entries = Vec::new();
        for pattern in &self.patterns {
            if self.includes_emptied
                && let Some(topic) = pattern.as_literal()
            {
                let stats = replica.topics.get_including_emptied(topic);
                add_topic_entries(
                    &mut topic_entries,
                    replica,
                    stats.map(|stats| (topic.to_owned(), stats)),
                );
                continue;
            }
            for (step, mut topics) in replica.topics.search(pattern).enumerate() {
                if let [(topic, stats)] = &mut topics[..]
                    && replica.has_single_topic()
                {
                    *stats = committed_stats(replica, topic, *stats)?;
                    topics.retain(|(_, stats)| stats.records > 0);
                }
                add_topic_entries(&mut topic_entries, replica, topics);
                if step > 0 {
                    yield_now().await;
                }
            }
        }
        Ok(topic_entries)
    }
}

fn add_topic_entries(
    entries: &mut Vec<TopicEntry>,
    replica: &Arc<Partition>,
    topics: impl IntoIterator<Item = (String, TopicStats)>,
) {
    let times = IngestTimes::new(replica);
    entries.extend(topics.into_iter().map(|(topic, stats)| TopicEntry {
        topic,
        records: stats.records,
        last: stats.last,
        time_us: times.ingest_time_us(Offset(stats.last), stats.last_time_us),
        lost_before: stats.lost_before,
    }));
}

/// Corrects the statistics of a partition's only topic for the records that are aborted, or not stable yet.
fn committed_stats(
    replica: &Partition,
    topic: &str,
    stats: TopicStats,
) -> Result<TopicStats, StoreError> {
    let end = replica.end().min(Offset(stats.last + 1));
    let aborted = replica.transactions().aborted().unwrap_or_default();
    let base = replica.base();
    let hidden = stats.last + 1 - end.0 + aborted.count(base.bounds.end..end.0);
    let mut committed = TopicStats {
        records: stats.records.saturating_sub(hidden),
        ..stats
    };

    let last_committed = aborted.last_absent(end).filter(|last| *last >= base.end());
    match (last_committed, base.latest(topic)) {
        (Some(last), _) if last.0 == stats.last => {}
        (Some(last), _) => reader::read_at_offsets(replica, &[last], &mut |_, offset, record| {
            committed.last = offset.0;
            committed.last_time_us = record.time_us;
        })?,
        (None, Some(latest)) => {
            committed.last = latest.last;
            committed.last_time_us = latest.last_time_us;
        }
        (None, None) => {}
    }

    // The newest record may have been deleted in the meantime.
    let is_readable = committed.last < end.0 && !aborted.contains(Offset(committed.last));
    if !is_readable {
        committed.records = 0;
    }
    Ok(committed)
}

/// Returns whether a reader of the pattern misses a record if it skips from this offset to the log start offset.
#[derive(Serialize, Deserialize)]
pub struct LossQuery(pub Pattern, pub u64);

impl PartitionQuery for LossQuery {
    const NAME: &'static str = "loss";
    type Output = bool;

    async fn run(&self, replica: &Arc<Partition>) -> Result<bool, StoreError> {
        Ok(replica.may_have_lost(&self.0, Offset(self.1)))
    }
}

/// See [`time_range::offset_for_time`].
#[derive(Serialize, Deserialize)]
pub struct OffsetForTimeQuery(pub u64);

impl PartitionQuery for OffsetForTimeQuery {
    const NAME: &'static str = "offset_for_time";
    type Output = u64;

    async fn run(&self, replica: &Arc<Partition>) -> Result<u64, StoreError> {
        Ok(time_range::offset_for_time(replica, replica.start(), self.0)?.0)
    }
}

/// See [`time_range::read_range`].
#[derive(Serialize, Deserialize)]
pub struct TimeRangeQuery {
    /// Selects the topics.
    pub patterns: Vec<Pattern>,
    /// The times of the records, in microseconds since the Unix epoch.
    pub times_us: Range<u64>,
    /// How many bytes the query may read.
    pub budget: usize,
}

/// The result of a [`TimeRangeQuery`].
#[derive(Serialize, Deserialize)]
pub struct TimeRangePage {
    /// The records that were read.
    pub records: RecordPage,
    /// Whether these are all records of the range.
    pub is_complete: bool,
    /// The part of the budget that was not used.
    pub budget_left: usize,
}

impl PartitionQuery for TimeRangeQuery {
    const NAME: &'static str = "time_range";
    type Output = TimeRangePage;

    async fn run(&self, replica: &Arc<Partition>) -> Result<Self::Output, StoreError> {
        run_blocking(|| {
            let topics =
                TopicSet::from_patterns(replica, &self.patterns, self.times_us.start, &|_| true);
            let mut page = RecordPage::default();
            let mut budget = self.budget;
            let sink = &mut |_, offset, record: &Record<'_>| page.push(offset, record);
            let is_complete =
                time_range::read_range(replica, &topics, self.times_us.clone(), &mut budget, sink)?;
            let is_complete = is_complete && page.overflow.is_none();
            Ok(TimeRangePage {
                records: page,
                is_complete,
                budget_left: budget,
            })
        })
    }
}

/// Returns the retained entries of the topics that match one of the patterns.
#[derive(Serialize, Deserialize)]
pub struct RetainedQuery(pub Vec<Pattern>);

/// See [`crate::partition::retained::RetainedEntry`].
#[derive(Serialize, Deserialize)]
pub struct RetainedPosition {
    /// The name of the topic.
    pub topic: String,
    /// The offset of the record.
    pub offset: u64,
    /// When the record was received, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// Whether the record has cleared the topic.
    pub is_cleared: bool,
}

impl RetainedQuery {
    fn search(&self, replica: &Partition) -> Vec<RetainedPosition> {
        self.0
            .iter()
            .flat_map(|pattern| replica.retained().matching(pattern))
            .map(|(topic, entry)| RetainedPosition {
                topic,
                offset: entry.offset,
                time_us: entry.time_us,
                is_cleared: entry.is_cleared,
            })
            .collect()
    }
}

impl PartitionQuery for RetainedQuery {
    const NAME: &'static str = "retained";
    type Output = Vec<RetainedPosition>;

    async fn run(&self, replica: &Arc<Partition>) -> Result<Self::Output, StoreError> {
        // A wildcard can visit every topic.
        if self.0.iter().all(|pattern| pattern.as_literal().is_some()) {
            Ok(self.search(replica))
        } else {
            Ok(run_blocking(|| self.search(replica)))
        }
    }
}

/// See `Partition::release_retained`. It is the only query that writes, and may be repeated.
#[derive(Serialize, Deserialize)]
pub struct ReleaseRetainedQuery(pub Vec<(String, u64)>);

impl PartitionQuery for ReleaseRetainedQuery {
    const NAME: &'static str = "release_retained";
    type Output = ();

    async fn run(&self, replica: &Arc<Partition>) -> Result<(), StoreError> {
        replica.release_retained(self.0.clone()).await
    }
}

impl PartitionQuery for TransactionMarker {
    const NAME: &'static str = "transaction_marker";
    type Output = ();

    async fn run(&self, replica: &Arc<Partition>) -> Result<(), StoreError> {
        replica.write_marker(self.clone()).await
    }
}
