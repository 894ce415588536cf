//! Reads a partition's records on the wanted topics, in order and from a given offset, for the command FETCH.
//!
//! A scan uses the log's indexes to skip parts that have none of the topics. Reads are small at the start and
//! after a skipped part. They grow as long as each begins where the previous one ended. A scan may also
//! return records that are not wanted, so its caller must check each record.

use aklight_auth::{Permission, Rights};
use aklight_common::matcher::Matcher;
use aklight_common::record::StoredRecords;
use aklight_common::{Offset, Pattern};
use aklight_log::{Batch, StoredPart, TopicSearch};
use memchr::memmem::Finder;

use super::reader::{self, Stride};
use crate::costly::Costly;
use crate::error::StoreError;
use crate::partition::Partition;

/// A search for matching records is slow in a partition that has more than this many topics. Such searches run one at a
/// time (see `Costly`), so that they do not delay other clients.
const TOPICS_MANY: usize = 16 << 10;

/// The number of bytes that a scan reads before it lets other tasks run. Reading them takes less than a millisecond.
/// The scan does not pause more often, because each pause wakes a thread.
const TURN_BYTES_MAX: usize = 256 << 10;

/// Decides which topics are wanted.
pub struct TopicFilter {
    matcher: Matcher,
    /// The rights of the reader. If they cover the whole pattern, `Rights::UNLIMITED` is stored instead, so that topics
    /// need not be checked one by one.
    rights: Rights,
    /// The same test as `has`, as a closure. The log calls it with the topic names in its indexes.
    test: Box<dyn Fn(&str) -> bool + Send + Sync>,
    /// Searches the bytes of a batch for the topic's name, if only one topic is wanted. This takes a fraction of the
    /// time needed to go through the batch's records.
    only: Option<Finder<'static>>,
}

impl TopicFilter {
    /// Creates a filter that accepts a topic if it matches `pattern` and `rights` allow reading it.
    pub(crate) fn new(pattern: &Pattern, rights: Rights) -> Self {
        let rights = if rights.has(Permission::Read, pattern) { Rights::UNLIMITED } else { rights };
        let only = pattern.as_literal().map(|topic| Finder::new(topic).into_owned());
        let (of_indexes, allowed) = (Matcher::new(pattern), rights.clone());
        let test = Box::new(move |topic: &str| {
            of_indexes.matches(topic.as_bytes()) && allowed.may_read(topic.as_bytes())
        });
        Self { matcher: Matcher::new(pattern), rights, test, only }
    }

    /// Whether a topic is wanted.
    #[inline]
    #[must_use]
    pub fn has(&self, topic: &[u8]) -> bool {
        self.matcher.matches(topic) && (self.rights.is_unlimited() || self.may_read(topic))
    }

    /// Whether the reader may read `topic`. Inlining this check would slow the loop over the records for all readers.
    #[cold]
    fn may_read(&self, topic: &[u8]) -> bool {
        self.rights.may_read(topic)
    }

    fn only(&self) -> Option<&str> {
        self.only.as_ref().and_then(|only| std::str::from_utf8(only.needle()).ok())
    }

    /// Whether the encoded records in `body` may include a wanted topic. The result is always true unless exactly one
    /// topic is wanted. In that case the bytes are searched for its name, which works because a batch contains the full
    /// name of each of its topics.
    fn may_be_in(&self, body: &[u8]) -> bool {
        self.only.as_ref().is_none_or(|only| only.find(body).is_some())
    }
}

/// Consecutive stored records: a batch, or a part of one.
pub struct Piece {
    /// The first offset that is wanted. The records in `stored` may begin before it.
    pub from: Offset,
    stored: Stored,
}

enum Stored {
    Batch(Batch),
    Part(StoredPart),
}

impl Piece {
    /// Returns the offset of the first record.
    #[must_use]
    pub const fn base_offset(&self) -> Offset {
        match &self.stored {
            Stored::Batch(batch) => batch.header.base_offset,
            Stored::Part(part) => part.base_offset,
        }
    }

    /// Returns the records, in order.
    #[must_use]
    pub fn records<T: Copy>(&self) -> StoredRecords<'_, T> {
        match &self.stored {
            Stored::Batch(batch) => batch.stored_records(),
            Stored::Part(part) => part.stored_records(),
        }
    }
}

/// Reads a partition's records on some topics, one after another.
pub struct Scan<'a> {
    partition: &'a Partition,
    filter: &'a TopicFilter,
    costly: &'a Costly,
    search: TopicSearch<'a>,
    stride: Stride,
    /// Where the last read began.
    from: Offset,
    /// The offset at which the scan continues. All wanted records before it were returned already.
    next: Offset,
    end: Offset,
    batches: std::vec::IntoIter<Batch>,
    turn_bytes: usize,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(
        partition: &'a Partition,
        from: Offset,
        filter: &'a TopicFilter,
        costly: &'a Costly,
    ) -> Self {
        let search = partition.log.topic_search(&*filter.test);
        Self {
            partition,
            filter,
            costly,
            search: match filter.only() {
                Some(topic) => search.only(topic),
                None => search,
            },
            stride: Stride::default(),
            from,
            next: from,
            end: partition.end(),
            batches: Vec::new().into_iter(),
            turn_bytes: 0,
        }
    }

    /// Returns the offset at which the scan continues.
    #[must_use]
    pub const fn position(&self) -> Offset {
        self.next
    }

    /// Returns the next records that may match the topic filter, or `None` at the end of the scan.
    ///
    /// # Errors
    /// When records were deleted or are damaged, or the disk does not answer.
    pub async fn next(&mut self) -> Result<Option<Piece>, StoreError> {
        loop {
            if let Some(batch) = self.batches.next() {
                self.next = batch.header.end_offset().min(self.end).max(self.next);
                self.turn_bytes += batch.body.len();
                if self.filter.may_be_in(&batch.body) {
                    return Ok(Some(Piece { from: self.from, stored: Stored::Batch(batch) }));
                }
                continue;
            }
            if self.turn_bytes >= TURN_BYTES_MAX {
                self.turn_bytes = 0;
                tokio::task::yield_now().await;
            }
            if self.next >= self.end {
                return Ok(None);
            }
            if let Some(part) = self.read().await? {
                return Ok(Some(Piece { from: self.from, stored: Stored::Part(part) }));
            }
        }
    }

    /// Skips to the next offset that may hold a wanted record, and reads from there. A read yields either whole batches
    /// or one part of a large batch. Whole batches go into `self.batches`. A part is returned if it may hold a wanted
    /// record.
    async fn read(&mut self) -> Result<Option<StoredPart>, StoreError> {
        let Self { partition, search, next, end, .. } = self;
        // The index is not used if retention has deleted the records at `next`, because it would skip them silently.
        // The read below reports them as a gap instead.
        self.from = if reader::is_near(*next, *end) || *next < partition.start() {
            *next
        } else if partition.topics.total() > TOPICS_MANY {
            self.costly.run(|| search.next(*next, *end)).await
        } else {
            search.next(*next, *end)
        };
        let bytes = self.stride.next(*next, self.from);
        *next = self.from;
        if self.stride.is_first()
            && let Some(part) = partition.log.read_part(self.from, *end)
        {
            *next = part.end_offset.max(*next);
            self.turn_bytes += part.bytes.len();
            return Ok(self.filter.may_be_in(&part.bytes).then_some(part));
        }
        let batches = reader::read_up_to(partition, self.from, *end, bytes)?;
        if batches.is_empty() {
            *next = *end;
        }
        self.batches = batches.into_iter();
        Ok(None)
    }
}
