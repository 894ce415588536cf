//! Reads a partition's records on the matching topics, in order and from a given offset, for the command FETCH.
//!
//! A scan uses the log's indexes to skip parts that have none of the topics. Reads are small at the start and after a
//! skipped part. They grow as long as each begins where the previous one ended. A scan may also return records that do
//! not match, so its caller must check each record.

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Acl, Permission};
use aklight_common::matcher::TopicMatcher;
use aklight_common::record::RawRecords;
use aklight_common::{Offset, Pattern, boxed};
use aklight_log::{Batch, BatchChunk, ChunkTimestamps, TopicSearch};
use memchr::memmem::Finder;

use super::queries::{BatchesQuery, EncodedBatch};
use super::reader::{self, ReadAheadSize};
use super::remote::try_read;
use crate::blocking::BlockingExecutor;
use crate::error::StoreError;
use crate::partition::{Partition, PartitionProxy};

/// A search for matching records is slow in a partition that has more than this many topics. Such searches run one at a
/// time (see `BlockingExecutor`), so that they do not delay other clients.
const SLOW_SEARCH_TOPICS: usize = 16 << 10;

/// The number of bytes that a scan reads before it yields. Reading them takes less than a millisecond. The scan does
/// not yield more often, because each yield wakes a thread.
const YIELD_AFTER_BYTES: usize = 256 << 10;

/// Which records of transactions a reader gets, as in Kafka.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IsolationLevel {
    /// The records before the last stable offset that are not aborted.
    ReadCommitted,
    /// All stored records before the high watermark.
    ReadUncommitted,
}

/// Decides which records a scan returns.
pub struct TopicFilter {
    isolation: IsolationLevel,
    pattern: Pattern,
    matcher: TopicMatcher,
    /// The permissions of the reader. If they cover the whole pattern, `Acl::UNLIMITED` is stored instead, so that
    /// topics need not be checked one by one.
    acl: Acl,
    /// The same test as `matches`, as a closure. The log calls it with the topic names in its indexes.
    predicate: Box<dyn Fn(&str) -> bool + Send + Sync>,
    /// Searches the bytes of a batch for the topic's name, if the pattern is a literal. This takes a fraction of the
    /// time needed to go through the batch's records.
    literal: Option<Finder<'static>>,
}

/// Creates a filter that accepts a topic if it matches `pattern` and `acl` allows reading it. This is not a method,
/// because servers can name the type, and must not choose their own `acl`.
#[must_use]
pub fn topic_filter(pattern: &Pattern, acl: Acl) -> TopicFilter {
    TopicFilter::new(pattern, acl)
}

impl TopicFilter {
    fn new(pattern: &Pattern, acl: Acl) -> Self {
        let acl = if acl.has(Permission::Read, pattern) {
            Acl::UNLIMITED
        } else {
            acl
        };
        let literal = pattern
            .as_literal()
            .map(|topic| Finder::new(topic).into_owned());
        let index_matcher = TopicMatcher::new(pattern);
        let allowed = acl.clone();
        let predicate = Box::new(move |topic: &str| {
            index_matcher.matches(topic.as_bytes()) && allowed.can_read(topic.as_bytes())
        });
        Self {
            isolation: IsolationLevel::ReadCommitted,
            pattern: pattern.clone(),
            matcher: TopicMatcher::new(pattern),
            acl,
            predicate,
            literal,
        }
    }

    /// Sets the isolation level. Only a broker with a replica of the partition can read uncommitted records.
    #[must_use]
    pub fn with_isolation(self, isolation: IsolationLevel) -> Self {
        Self { isolation, ..self }
    }

    /// Whether a topic matches.
    #[inline]
    #[must_use]
    pub fn matches(&self, topic: &[u8]) -> bool {
        self.matcher.matches(topic) && (self.acl.is_unlimited() || self.may_read(topic))
    }

    /// Whether the reader may read `topic`. Inlining this check would slow the loop over the records for all readers.
    #[cold]
    fn may_read(&self, topic: &[u8]) -> bool {
        self.acl.can_read(topic)
    }

    fn literal_topic(&self) -> Option<&str> {
        self.literal
            .as_ref()
            .and_then(|literal| std::str::from_utf8(literal.needle()).ok())
    }

    /// Whether the encoded records in `body` may include a matching topic. The result is always true unless the pattern
    /// is a literal. In that case the bytes are searched for it, which works because a batch contains the full name of
    /// each of its topics.
    fn may_match_batch(&self, body: &[u8]) -> bool {
        self.literal
            .as_ref()
            .is_none_or(|literal| literal.find(body).is_some())
    }
}

/// Consecutive stored records: a batch, or a part of one.
pub struct ScanChunk {
    /// The first requested offset. The records in `data` may begin before it.
    pub from: Offset,
    data: ChunkData,
}

enum ChunkData {
    Batch(Batch),
    Part(BatchChunk),
}

impl ScanChunk {
    /// Returns the offset of the first record.
    #[must_use]
    pub const fn base_offset(&self) -> Offset {
        match &self.data {
            ChunkData::Batch(batch) => batch.header.base_offset,
            ChunkData::Part(part) => part.base_offset,
        }
    }

    /// Returns the offset after the last record.
    #[must_use]
    pub const fn end_offset(&self) -> Offset {
        match &self.data {
            ChunkData::Batch(batch) => batch.header.end_offset(),
            ChunkData::Part(part) => part.end_offset,
        }
    }

    /// Returns the records as their Kafka producer has compressed them, if they are stored so. They all match the
    /// filter of the scan.
    #[must_use]
    pub fn kafka_batch(&self) -> Option<&[u8]> {
        match &self.data {
            ChunkData::Batch(batch) => batch.kafka_batch().map(|stored| stored.bytes),
            ChunkData::Part(_) => None,
        }
    }

    /// Returns the records, in order.
    #[must_use]
    pub fn records<T: Copy>(&self) -> RawRecords<'_, T> {
        match &self.data {
            ChunkData::Batch(batch) => batch.stored_records(),
            ChunkData::Part(part) => part.stored_records(),
        }
    }
}

/// Reads a partition's records on some topics, one after another.
pub struct TopicScan<'a> {
    proxy: Arc<PartitionProxy>,
    /// The local replica with a search in its indexes, if there is one.
    local: Option<(Arc<Partition>, TopicSearch<'a>)>,
    filter: &'a TopicFilter,
    executor: &'a BlockingExecutor,
    timestamps: ChunkTimestamps,
    splits_sections: bool,
    read_ahead: ReadAheadSize,
    /// Where the last read began.
    from: Offset,
    /// The offset at which the scan continues. All matching records before it were returned already.
    next: Offset,
    end: Offset,
    /// The offset up to which `batches` are all that may match, if another broker has selected them.
    scanned: Offset,
    batches: std::vec::IntoIter<Batch>,
    bytes_since_yield: usize,
}

impl<'a> TopicScan<'a> {
    /// Creates a scan of a partition that begins at `from`.
    pub fn new(
        proxy: Arc<PartitionProxy>,
        from: Offset,
        filter: &'a TopicFilter,
        executor: &'a BlockingExecutor,
    ) -> Self {
        let local = proxy.local().map(|partition| {
            let search = partition.log.topic_search(&*filter.predicate);
            match filter.literal_topic() {
                Some(topic) => (partition, search.with_topic(topic)),
                None => (partition, search),
            }
        });
        let end = match (&local, filter.isolation) {
            (Some((partition, _)), IsolationLevel::ReadUncommitted) => partition.high_watermark(),
            (Some((partition, _)), IsolationLevel::ReadCommitted) => partition.end(),
            (None, _) => proxy.end(),
        };

        Self {
            end,
            scanned: from,
            proxy,
            local,
            filter,
            executor,
            timestamps: ChunkTimestamps::Relative,
            splits_sections: false,
            read_ahead: ReadAheadSize::default(),
            from,
            next: from,
            batches: Vec::new().into_iter(),
            bytes_since_yield: 0,
        }
    }

    /// Makes the scan return the records' timestamps. They are otherwise not valid, which saves reads.
    pub const fn with_timestamps(mut self) -> Self {
        self.timestamps = ChunkTimestamps::Absolute;
        self
    }

    /// Makes the scan return each compressed batch of a Kafka producer as a chunk of its own, even if the log has
    /// merged it with others.
    pub const fn with_kafka_batches(mut self) -> Self {
        self.splits_sections = true;
        self
    }

    /// Returns the offset at which the scan continues.
    #[must_use]
    pub const fn position(&self) -> Offset {
        self.next
    }

    /// Returns the next records that may match the topic filter, or `None` at the end of the scan.
    ///
    /// # Errors
    /// When records were deleted or are corrupt, or a disk read fails.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<ScanChunk>, StoreError> {
        loop {
            if let Some(batch) = self.batches.next() {
                self.next = batch.header.end_offset().min(self.end).max(self.next);
                self.bytes_since_yield += batch.uncompressed_len();
                let may_match = match batch.kafka_batch() {
                    Some(stored) => self.filter.matches(stored.context.topic.as_bytes()),
                    None => self.filter.may_match_batch(batch.uncompressed()),
                };
                if may_match {
                    return Ok(Some(ScanChunk {
                        from: self.from,
                        data: ChunkData::Batch(batch),
                    }));
                }
                continue;
            }

            self.next = self.next.max(self.scanned);
            if self.bytes_since_yield >= YIELD_AFTER_BYTES {
                self.bytes_since_yield = 0;
                tokio::task::yield_now().await;
            }
            if self.next >= self.end {
                return Ok(None);
            }
            if let Some(part) = self.read().await? {
                return Ok(Some(ScanChunk {
                    from: self.from,
                    data: ChunkData::Part(part),
                }));
            }
        }
    }

    /// Skips to the next offset that may hold a matching record, and reads from there. A read yields either whole
    /// batches or one part of a large batch. Whole batches go into `self.batches`. A part is returned if it may hold a
    /// matching record.
    async fn read(&mut self) -> Result<Option<BatchChunk>, StoreError> {
        let Self {
            local: Some((partition, search)),
            next,
            end,
            ..
        } = self
        else {
            Box::pin(self.read_remote()).await?;
            return Ok(None);
        };

        let next_match = if reader::is_short_range(*next, *end) {
            *next
        } else if partition.topics.total() > SLOW_SEARCH_TOPICS {
            self.executor.run(|| search.next(*next, *end)).await
        } else {
            search.next(*next, *end)
        };
        let is_indexed = partition.is_indexed(*next);
        self.from = if is_indexed { next_match } else { *next };

        let bytes = self.read_ahead.next(*next, self.from);
        *next = self.from;
        if is_indexed
            && self.read_ahead.is_first()
            && partition.transactions().aborted().is_none()
            && let Some(part) = partition.log.read_chunk(self.from, *end, self.timestamps)
        {
            *next = part.end_offset.max(*next);
            self.bytes_since_yield += part.bytes.len();
            return Ok(self.filter.may_match_batch(&part.bytes).then_some(part));
        }

        let batches = match self.filter.isolation {
            IsolationLevel::ReadCommitted => {
                reader::read_with_byte_limit(partition, self.from, *end, bytes)?
            }
            IsolationLevel::ReadUncommitted => {
                reader::read_uncommitted(partition, self.from, *end, bytes)?
            }
        };
        if batches.is_empty() {
            *next = *end;
        }
        self.set_batches(batches);
        Ok(None)
    }

    async fn read_remote(&mut self) -> Result<(), StoreError> {
        if self.filter.isolation == IsolationLevel::ReadUncommitted {
            let text = format!("partition {} has moved to other brokers", self.proxy.id);
            return Err(StoreError::Unavailable(text));
        }

        // A reader that has waited for these records finds them in the cache.
        let cached = self
            .proxy
            .context
            .cache
            .get(self.proxy.id, self.next)
            .and_then(|_| try_read(&self.proxy, self.next, self.end));
        let (batches, scanned) = match cached {
            Some(cached) => cached?,
            None => {
                let query = BatchesQuery {
                    offsets: self.next.0..self.end.0,
                    pattern: Some(self.filter.pattern.clone()),
                    wait: Duration::ZERO,
                };
                let (batches, scanned) = self.proxy.query(&query).await?;
                if scanned == self.next.0 {
                    // The replica has caught up, so the records that this broker has seen were lost in a power failure.
                    self.end = self.next;
                }

                let batches = batches.into_iter().map(EncodedBatch::into_batch).collect();
                (batches, Offset(scanned))
            }
        };

        self.from = self.next;
        self.scanned = scanned;
        self.set_batches(batches);
        Ok(())
    }

    fn set_batches(&mut self, mut batches: Vec<Batch>) {
        if self.splits_sections && batches.iter().any(Batch::is_compressed) {
            batches = batches.into_iter().flat_map(Batch::into_sections).collect();
        }
        self.batches = batches.into_iter();
    }
}
