//! Reads records: live, the newest of each topic, in the order of the log, and by time.
//!
//! A read returns the records of those requested topics that the principal may read. It is refused only if the
//! principal's permissions cover no topic that the request could match.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Acl, Permission};
use aklight_common::record::Record;
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::blocking::block_on;
use aklight_partition::partition::{Partition, PartitionProxy};
use aklight_partition::read::barrier::{BarrierQuery, ReadScope};
use aklight_partition::read::latest::{self, LatestRecord, LatestRecords};
use aklight_partition::read::pattern_watch::PatternWatch;
use aklight_partition::read::queries::{BatchesQuery, EncodedBatch, LossQuery, TimeRangeQuery};
use aklight_partition::read::scan::{TopicFilter, TopicScan, topic_filter};
use aklight_partition::read::subscription::{DeliverFn, PushResult, SubscriptionSet};
use aklight_partition::read::time_range::{self, TopicSet};
use aklight_partition::read::{RecordSink, barrier, reader, remote};
use aklight_protocol::monitoring::log::{CONTAINER_LOGS, LogTopic};
use tokio::sync::watch;

use super::StoreHandle;

impl StoreHandle {
    /// Checks that the principal may read at least one topic that one of the patterns could match. Returns the
    /// principal's permissions.
    ///
    /// # Errors
    /// When the principal may read none of them.
    pub fn authorize_read(&self, patterns: &[Pattern]) -> Result<Acl, StoreError> {
        let first = patterns.first().map_or("#", Pattern::as_str);
        let allows = |acl: &Acl| {
            acl.is_unlimited()
                || patterns
                    .iter()
                    .any(|pattern| !acl.readable(pattern).is_empty())
        };
        let action = format_args!("read {first}");
        Ok(self.principal.authorize(action, action, allows)?)
    }

    /// Whether the principal may read a topic that matches the pattern. A refusal is not written to the audit log.
    #[must_use]
    pub fn may_read_any(&self, pattern: &Pattern) -> bool {
        self.principal
            .acl()
            .is_ok_and(|acl| !acl.readable(pattern).is_empty())
    }

    /// Returns patterns for the topics that match one of `patterns` and that the principal may read.
    pub(super) fn readable(&self, patterns: &[Pattern]) -> Result<Vec<Pattern>, StoreError> {
        let acl = self.authorize_read(patterns)?;
        Ok(patterns
            .iter()
            .flat_map(|pattern| acl.readable(pattern))
            .collect())
    }

    /// Returns the filter for a scan of the topics that match a pattern. It holds the principal's current permissions.
    ///
    /// # Errors
    /// When the principal may read none of these topics.
    pub fn filter(&self, pattern: &Pattern) -> Result<TopicFilter, StoreError> {
        let acl = self.authorize_read(std::slice::from_ref(pattern))?;
        Ok(topic_filter(pattern, acl))
    }

    /// Waits until this broker has caught up, so that it can return every record that any broker has already
    /// acknowledged or delivered to a client. If that cannot be confirmed within two seconds, the wait ends, and
    /// reads return the records that this broker has.
    ///
    /// # Errors
    /// `Unavailable` if a partition of which this broker has no replica cannot be reached.
    #[boxed]
    pub async fn read_barrier<'a>(&'a self, scope: ReadScope<'a>) -> Result<(), StoreError> {
        barrier::read_barrier(&self.store.partitions, scope).await
    }

    /// Like [`Self::read_barrier`], but fails if that cannot be confirmed.
    ///
    /// # Errors
    /// `Unavailable` after the time of two elections.
    #[boxed]
    pub async fn strict_read_barrier<'a>(&'a self, scope: ReadScope<'a>) -> Result<(), StoreError> {
        let partitions = &self.store.partitions;
        barrier::catch_up(partitions, scope, partitions.read_timeout())
            .await
            .map_err(|error| StoreError::Unavailable(error.to_string()))
    }

    /// Returns a channel that changes whenever there are new records.
    #[must_use]
    pub fn commits(&self) -> watch::Receiver<u64> {
        self.store.partitions.commits.subscribe()
    }

    /// Makes [`Self::commits`] change without delay when a partition on another broker gets a record after its offset
    /// in `positions`. Call it before each wait.
    pub fn poll_remote(&self, positions: &PartitionOffsets) {
        let ids = positions.iter().map(|(id, _)| id);
        for proxy in &self.store.partitions.select(ids) {
            if !proxy.is_local() {
                remote::prefetch(proxy, positions.get(proxy.id).max(proxy.end()));
            }
        }
    }

    /// Returns the last stable offset of each partition that may hold records for one of the patterns.
    #[must_use]
    pub fn ends(&self, patterns: &[Pattern]) -> PartitionOffsets {
        self.store
            .partitions
            .ends(&self.store.partitions.covering(patterns))
    }

    /// Returns the partitions that may hold records for one of the patterns, in the order of their ids.
    #[must_use]
    pub fn covering_partitions(&self, patterns: &[Pattern]) -> Vec<PartitionId> {
        self.store.partitions.streams().covering(patterns)
    }

    /// Whether a reader may begin a partition, because it has read the records that precede it in older partitions.
    /// `position` returns the reader's position in an older partition, or `None` if it need not read that one.
    #[must_use]
    pub fn has_passed_fences(
        &self,
        partition: PartitionId,
        position: impl Fn(PartitionId) -> Option<Offset>,
    ) -> bool {
        let streams = self.store.partitions.streams();
        streams
            .range_of(partition)
            .is_none_or(|range| range.is_reached(position))
    }

    /// Adds a pattern to the subscriptions of a connection. `start` holds the offset in each partition at which
    /// delivery begins. The subscription also covers the streams that are created later, from their first record on.
    /// Does nothing if the pattern is already subscribed to.
    ///
    /// # Errors
    /// `Refused` if the account has used its quota of subscriptions.
    pub fn subscribe(
        &self,
        subscriptions: &mut SubscriptionSet,
        pattern: &Pattern,
        start: PartitionOffsets,
    ) -> Result<(), StoreError> {
        if !subscriptions.contains(pattern) {
            let streams = self.store.partitions.streams();
            let partitions = streams.covering(std::slice::from_ref(pattern)).len();
            let permit =
                self.store
                    .subscription_quota
                    .acquire(&self.principal, pattern, partitions)?;
            subscriptions.subscribe(&streams, pattern, start, permit);
        }
        Ok(())
    }

    /// Passes the next new records for the subscriptions of a connection to `sink`. Makes at most one read in each
    /// partition.
    ///
    /// # Errors
    /// When the log cannot be read at all, or the principal's credential was revoked.
    pub fn push(
        &self,
        subscriptions: &mut SubscriptionSet,
        sink: RecordSink<'_>,
    ) -> Result<PushResult, StoreError> {
        subscriptions.set_acl(self.principal.acl()?);
        subscriptions.push(&self.store.partitions, sink)
    }

    /// Like [`Self::push`], but passes whole batches to `deliver`, which processes their records itself.
    ///
    /// # Errors
    /// When the log cannot be read at all, the principal's credential was revoked, or `deliver` fails.
    pub fn push_batches(
        &self,
        subscriptions: &mut SubscriptionSet,
        deliver: DeliverFn<'_>,
    ) -> Result<PushResult, StoreError> {
        subscriptions.set_acl(self.principal.acl()?);
        subscriptions.push_batches(&self.store.partitions, deliver)
    }

    /// Starts to track which new batches hold records that match `pattern`. Pass the result to [`Self::push_watched`].
    #[must_use]
    pub fn watch(&self, pattern: Pattern) -> PatternWatch {
        self.store.watches.watch(pattern)
    }

    /// Like [`Self::push_batches`], but skips most batches that have no matching record. `watches` must hold the result
    /// of `watch` for each subscription of the connection.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::push_batches`].
    pub fn push_watched(
        &self,
        subscriptions: &mut SubscriptionSet,
        watches: &mut [PatternWatch],
        deliver: DeliverFn<'_>,
    ) -> Result<PushResult, StoreError> {
        subscriptions.set_acl(self.principal.acl()?);
        aklight_partition::read::pattern_watch::push(watches, subscriptions, deliver)
    }

    /// Returns the number of records that the subscriptions of a connection have not reached yet.
    #[must_use]
    pub fn lag(&self, subscriptions: &SubscriptionSet) -> u64 {
        subscriptions.lag(&self.store.partitions)
    }

    /// Returns the topics that match one of the patterns, sorted by name. Each topic comes with the position of
    /// its newest record.
    ///
    /// An agent must know where to continue the log of a container, but its key need not reveal any line. So these
    /// topics are also returned if the principal may only write them, and their records then have no payload.
    ///
    /// # Errors
    /// When the principal may read none of these topics, or a partition cannot be reached.
    #[boxed]
    pub async fn latest(&self, patterns: &[Pattern]) -> Result<LatestRecords, StoreError> {
        let acl = self.principal.acl()?;
        let mut allowed: Vec<_> = Pattern::new(CONTAINER_LOGS)
            .iter()
            .flat_map(|logs| {
                patterns
                    .iter()
                    .filter_map(|pattern| pattern.intersection(logs))
            })
            .flat_map(|logs| acl.granted(Permission::Write, &logs))
            .collect();
        if allowed.is_empty() || patterns.iter().any(|pattern| self.may_read_any(pattern)) {
            allowed.extend(self.readable(patterns)?);
        }
        latest::find_latest(&self.store.partitions, allowed).await
    }

    /// Like [`Self::latest`], for synchronous code.
    ///
    /// # Errors
    /// Those of [`Self::latest`].
    pub fn blocking_latest(&self, patterns: &[Pattern]) -> Result<Vec<LatestRecord>, StoreError> {
        Ok(block_on(self.latest(patterns))?.into_iter().collect())
    }

    /// Passes the records in `latest` to `sink`, in the order of the log. Returns the number of records passed. A
    /// record is left out if it was corrupt or if retention has deleted it in the meantime.
    ///
    /// # Errors
    /// When a partition cannot be read, or a stored record cannot be decoded.
    pub async fn read_latest(
        &self,
        latest: &[LatestRecord],
        mut sink: impl FnMut(PartitionId, Offset, &Record<'_>),
    ) -> Result<u64, StoreError> {
        // The permissions are checked again, because they may be revoked during a long listing.
        let acl = self.principal.acl()?;
        let mut count = 0;
        let positions = latest
            .iter()
            .map(|latest| (latest.partition, latest.offset))
            .collect();
        let reading = remote::read_at_positions(
            &self.store.partitions,
            positions,
            |partition, offset, record| {
                let topic = record.topic.as_bytes();
                if acl.can_read(topic) {
                    sink(partition, offset, record);
                    count += 1;
                } else if acl.can_write(topic)
                    && matches!(
                        LogTopic::parse(record.topic),
                        Some(LogTopic::Container { .. })
                    )
                {
                    let without_text = Record {
                        key: b"",
                        payload: b"",
                        ..*record
                    };
                    sink(partition, offset, &without_text);
                    count += 1;
                }
            },
        );
        reading.await?;
        Ok(count)
    }

    /// Like [`Self::read_latest`], for synchronous code.
    ///
    /// # Errors
    /// Those of [`Self::read_latest`].
    pub fn blocking_read_latest(
        &self,
        latest: &[LatestRecord],
        sink: RecordSink<'_>,
    ) -> Result<u64, StoreError> {
        block_on(self.read_latest(latest, sink))
    }

    /// Returns the start positions for a scan that begins at a given offset. The scan covers either one
    /// partition or all visible partitions ([`PartitionsHandle::is_visible`](crate::PartitionsHandle::is_visible)) that
    /// may hold records for `pattern`.
    ///
    /// # Errors
    /// When there is no such partition, or the offset was deleted.
    #[boxed]
    pub async fn start_positions(
        &self,
        pattern: &Pattern,
        partition: Option<PartitionId>,
        offset: Offset,
    ) -> Result<Vec<(PartitionId, Offset)>, StoreError> {
        let partitions = &self.store.partitions;
        let selected: Vec<_> = match partition {
            None => {
                let covering = self.covering_partitions(std::slice::from_ref(pattern));
                partitions.select(
                    covering
                        .into_iter()
                        .filter(|id| self.partitions().is_visible(*id)),
                )
            }
            Some(id) => vec![partitions.find(id)?],
        };

        let mut deleted = Vec::new();
        for partition in &selected {
            let id = partition.id;
            let start = partition.start_offset();
            if offset < start
                && partition
                    .query(&LossQuery(pattern.clone(), offset.0))
                    .await?
            {
                deleted.push(format!("the start offset of partition {id} is {start}"));
            }
        }
        if !deleted.is_empty() {
            return Err(StoreError::OutOfRange(deleted.join("; ")));
        }

        Ok(selected
            .into_iter()
            .map(|partition| (partition.id, offset.max(partition.start_offset())))
            .collect())
    }

    /// Returns a scan of a partition, from an offset to the current end. The timestamps of its records are not valid.
    ///
    /// # Errors
    /// When there is no such partition.
    pub fn scan<'a>(
        &'a self,
        partition: PartitionId,
        from: Offset,
        filter: &'a TopicFilter,
    ) -> Result<TopicScan<'a>, StoreError> {
        let partition = self.store.partitions.find(partition)?;
        Ok(TopicScan::new(
            partition,
            from,
            filter,
            &self.store.blocking_executor,
        ))
    }

    /// Passes the matching records of a partition to `sink`, from the offset `from` on and with their timestamps, until
    /// it returns false or `budget` bytes were read. Returns the offset at which to continue. It may block.
    ///
    /// # Errors
    /// When the principal may read none of these topics, there is no such partition, or the offset was deleted.
    pub fn read_forward(
        &self,
        patterns: &[Pattern],
        partition: PartitionId,
        from: Offset,
        mut budget: usize,
        sink: &mut dyn FnMut(Offset, &Record<'_>) -> bool,
    ) -> Result<Offset, StoreError> {
        let patterns = self.readable(patterns)?;
        let partition = self.store.partitions.find(partition)?;
        if !partition.is_local() {
            block_on(partition.query(&BarrierQuery))?;
        }

        let start = partition.start_offset();
        let end = partition.end();
        if !(start..=end).contains(&from) {
            let text = format!(
                "partition {} has the offsets {start} to {end}",
                partition.id
            );
            return Err(StoreError::OutOfRange(text));
        }

        let mut next = from;
        while next < end && budget > 0 {
            let batches = match partition.local() {
                // A reassignment has just made this broker a replica, and it has not caught up.
                Some(local) if local.end() <= next => break,
                Some(local) => reader::read(&local, next, end)?,
                None => {
                    let query = BatchesQuery {
                        offsets: next.0..end.0,
                        pattern: None,
                        wait: Duration::ZERO,
                    };
                    block_on(partition.query(&query))?
                        .0
                        .into_iter()
                        .map(EncodedBatch::into_batch)
                        .collect()
                }
            };
            if batches.is_empty() {
                return Ok(end);
            }

            for batch in &batches {
                for record in reader::records(batch, next) {
                    let (offset, record) = record?;
                    let is_match = patterns.iter().any(|pattern| pattern.matches(record.topic));
                    if offset < end && is_match && !sink(offset, &record) {
                        return Ok(offset.next());
                    }
                }
                next = next.max(batch.header.end_offset().min(end));
                budget = budget.saturating_sub(batch.uncompressed_len().max(1));
            }
        }
        Ok(next)
    }

    /// Prepares to read records by time. Selects the topics that match one of the patterns and had a record since
    /// `since_us` (microseconds since the Unix epoch). At most `budget` bytes are read from each partition.
    ///
    /// # Errors
    /// When the principal may read none of these topics.
    pub fn time_range_reader(
        &self,
        patterns: &[Pattern],
        since_us: u64,
        budget: usize,
    ) -> Result<TimeRangeReader, StoreError> {
        let patterns = self.readable(patterns)?;
        let sources = self
            .store
            .partitions
            .covering(&patterns)
            .into_iter()
            .map(|proxy| (TimeRangeSource::new(proxy, &patterns, since_us), budget))
            .collect();
        Ok(TimeRangeReader { patterns, sources })
    }
}

enum TimeRangeSource {
    Local(Box<TopicSet>, Arc<Partition>),
    Remote(Arc<PartitionProxy>),
}

impl TimeRangeSource {
    fn new(proxy: Arc<PartitionProxy>, patterns: &[Pattern], since_us: u64) -> Self {
        match proxy.local() {
            Some(local) => {
                let topics = TopicSet::from_patterns(&local, patterns, since_us, &|_| true);
                Self::Local(Box::new(topics), local)
            }
            None => Self::Remote(proxy),
        }
    }
}

/// A reader that selects records by time period.
pub struct TimeRangeReader {
    patterns: Vec<Pattern>,
    /// The partitions, each with the number of bytes that may still be read.
    sources: Vec<(TimeRangeSource, usize)>,
}

impl TimeRangeReader {
    /// Passes the records that arrived within a period (microseconds since the Unix epoch) to `sink`, ordered by
    /// partition and offset. Returns whether all records of the period were read. It may block.
    ///
    /// # Errors
    /// When a partition cannot be read.
    pub fn read(&mut self, range: &Range<u64>, sink: RecordSink<'_>) -> Result<bool, StoreError> {
        let mut has_read_all = true;
        for (source, budget) in &mut self.sources {
            let is_complete = match source {
                TimeRangeSource::Local(topics, partition) => {
                    time_range::read_range(partition, topics, range.clone(), budget, sink)?
                }
                TimeRangeSource::Remote(proxy) => {
                    let query = TimeRangeQuery {
                        patterns: self.patterns.clone(),
                        times_us: range.clone(),
                        budget: *budget,
                    };
                    let page = block_on(proxy.query(&query))?;
                    *budget = page.budget_left;
                    page.records
                        .visit(|offset, record| sink(proxy.id, offset, record))?;
                    page.is_complete
                }
            };
            if !is_complete {
                has_read_all = false;
            }
        }
        Ok(has_read_all)
    }
}
