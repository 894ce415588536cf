//! Encodes MESSAGE lines once and shares them among many subscribers.
//!
//! A line does not depend on its receiver, so all subscribers can get the same lines of a batch. The lines of the
//! latest commits are cached for subscribers that reach them slightly later. A subscriber that wants only some of the
//! topics gets ranges of these lines. Each topic has a numeric id. A subscriber matches a topic against its patterns
//! only once, and stores the result in its own table under that id.
//!
//! Invariants: Lines are encoded only from committed batches, which never change. As a further precaution, the cache
//! key is the index and term of the batch's Raft entry, and not the offset of its first record. Records that have
//! survived compaction have no entry; the store derives an index and a term from their range of offsets. The cached
//! lines take at most `CACHE_BYTES_MAX` bytes. No lines are cached while there are fewer than two subscribers.
//!
//! A batch is not cached if it is very long or far from the end of the log. A subscriber that reads such a batch
//! encodes the lines itself and assigns its own topic ids, so other subscribers do not wait for it.
//!
//! Event streams over HTTP use a separate `FanoutCache`, whose lines are JSON ([`FanoutCache::sse_lines`]).

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aklight_common::record::{BatchDecodeError, RawRecord};
use aklight_common::{Offset, PartitionId, RaftIndex, Term};
use aklight_protocol::wire::MessageLineEncoder;
use aklight_store::reading::{Batch, PendingRecords};
use bytes::Bytes;
use foldhash::fast::RandomState;
use parking_lot::Mutex;

/// The maximum size of the cached lines of all partitions together, in bytes. This is enough for the records of several
/// socket reads from a fast producer. A subscriber that keeps up is at most a few such reads behind, so its lines are
/// still in the cache.
const CACHE_BYTES_MAX: usize = 2 << 20;

/// The maximum size of the cached lines of event streams. It is larger, because thousands of streams would otherwise
/// each make their own copy of a long record.
const SSE_CACHE_BYTES_MAX: usize = 16 << 20;

/// The maximum size in bytes of a batch whose lines are cached for event streams. It is enough for the records of the
/// largest HTTP request.
const SSE_BATCH_BYTES_MAX: usize = 2 << 20;

/// The maximum number of batches whose lines are cached, even if the batches are small. The limit is low,
/// because the cache is searched linearly.
const CACHED_BATCHES_MAX: usize = 64;

/// The maximum number of topics that have a short numeric id. When the limit is reached, all ids are discarded and
/// assigned anew.
const TOPIC_IDS_MAX: usize = 16 << 10;

/// The maximum size in bytes of a batch whose MESSAGE lines are cached. The size is limited because other subscribers
/// wait while the lines are encoded.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// A batch is cached as protocol lines only if it is within this many records of the end of the log. Caching older
/// batches would not help, because subscribers that lag so far behind rarely read the same batch.
const CACHE_LAG_MAX: u64 = 16 << 10;

/// About how many more bytes a record takes as a MESSAGE line than in a batch. Every line repeats the topic's name,
/// whereas a batch stores it only once.
const LINE_OVERHEAD_BYTES: usize = 48;

/// During a long reply, the buffer is written to the socket whenever it holds this many bytes. With writes of this
/// size, the system call costs only a small fraction of a microsecond for each line.
pub const FLUSH_BYTES: usize = 64 << 10;

/// The memory page size.
const PAGE_BYTES: usize = 4096;

/// Reserves `capacity` bytes in an empty buffer. In a large buffer, the data is aligned to a page boundary,
/// because the kernel copies large writes several times more slowly from most other addresses.
pub fn reserve_aligned(bytes: &mut Vec<u8>, capacity: usize) {
    debug_assert!(bytes.is_empty(), "the buffer must be empty");
    if bytes.capacity().max(capacity) < FLUSH_BYTES {
        bytes.reserve_exact(capacity);
        return;
    }
    bytes.reserve_exact(PAGE_BYTES + capacity);
    let pad = bytes.as_ptr().align_offset(PAGE_BYTES);
    if pad < PAGE_BYTES {
        bytes.resize(pad, 0);
    }
}

/// The records of a batch, encoded as MESSAGE lines.
pub struct BatchLines {
    cache_key: CacheKey,
    base: Offset,
    text: Bytes,
    /// One entry for each line.
    lines: Vec<LineEntry>,
    table_id: u64,
    /// The memory that the lines use, in bytes.
    memory_bytes: usize,
}

/// Identifies a batch, and whether its lines contain headers.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CacheKey {
    partition: PartitionId,
    index: RaftIndex,
    term: Term,
    shows_headers: bool,
}

struct LineEntry {
    /// The position in the text at which the line ends.
    end: u32,
    topic_id: u32,
}

impl BatchLines {
    /// The offset of the first record.
    pub const fn base(&self) -> Offset {
        self.base
    }

    /// The batch's MESSAGE lines, one after another.
    pub const fn text(&self) -> &Bytes {
        &self.text
    }

    /// For each line, the numeric id of its topic.
    pub fn topics(&self) -> impl ExactSizeIterator<Item = u32> {
        self.lines.iter().map(|line| line.topic_id)
    }

    /// Returns the id of the table that assigned the topic ids of these lines. A topic id is valid only within that
    /// table.
    pub const fn table_id(&self) -> u64 {
        self.table_id
    }

    /// Returns the position in the text at which a line begins.
    pub fn start(&self, line: usize) -> usize {
        line.checked_sub(1)
            .map_or(0, |previous| self.lines[previous].end as usize)
    }

    /// The topic of a line.
    pub fn topic(&self, line: usize) -> &str {
        let mut fields = self.text[self.start(line)..].split(|byte| *byte == b'|');
        let topic = fields.nth(1).unwrap_or_default();
        std::str::from_utf8(topic).unwrap_or_default()
    }
}

/// A cache of the MESSAGE lines of recently committed batches. It also assigns a numeric id to each topic.
#[derive(Default)]
pub struct FanoutCache {
    state: Mutex<CacheState>,
}

#[derive(Default)]
struct CacheState {
    subscribers: usize,
    // The cached batches, oldest first. There are few of them, so a linear search from the newest is fast enough.
    batches: VecDeque<Arc<BatchLines>>,
    cached_bytes: usize,
    topic_ids: TopicIds,
}

/// A guard that counts as one subscriber of `FanoutCache` until it is dropped. Lines are cached only while there are at
/// least two subscribers.
pub struct SubscriberGuard(Arc<FanoutCache>);

impl Drop for SubscriberGuard {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.subscribers -= 1;
        if state.subscribers < 2 {
            state.clear();
        }
    }
}

impl FanoutCache {
    /// Counts one more subscriber, until the returned guard is dropped.
    #[must_use]
    pub fn register(self: &Arc<Self>) -> SubscriberGuard {
        self.state.lock().subscribers += 1;
        SubscriberGuard(self.clone())
    }

    /// Returns the lines of a committed batch for event streams. `encode_line` writes the line of a record, given its
    /// offset and its topic. Returns `None` if the batch is not shared. The stream then encodes the records that it
    /// wants.
    ///
    /// # Errors
    /// When the stored data cannot be decoded.
    pub fn sse_lines(
        &self,
        pending: &PendingRecords<'_>,
        batch: &Batch,
        encode_line: impl FnMut(&mut Vec<u8>, Offset, &[u8], &RecordWithTopicId<'_>),
    ) -> Result<Option<Arc<BatchLines>>, BatchDecodeError> {
        let header = &batch.header;
        let cache_key = CacheKey {
            partition: pending.partition,
            index: header.index,
            term: header.term,
            shows_headers: true,
        };
        let mut state = self.state.lock();
        if let Some(cached) = state.get(cache_key) {
            return Ok(Some(cached));
        }

        // A stream reads a long batch in several steps, and only the first step may encode the whole batch. Otherwise a
        // batch that is evicted from the cache would be encoded again at every step.
        let is_shared = state.subscribers > 1
            && pending.from <= header.base_offset
            && pending.end.0.saturating_sub(header.base_offset.0) <= CACHE_LAG_MAX
            && batch.uncompressed_len() <= SSE_BATCH_BYTES_MAX;
        if !is_shared {
            return Ok(None);
        }
        let lines = Arc::new(state.topic_ids.encode_with(cache_key, batch, encode_line)?);
        state.insert(lines.clone(), SSE_CACHE_BYTES_MAX);
        Ok(Some(lines))
    }

    /// Returns the MESSAGE lines of a committed batch, with or without record headers. All subscribers normally share
    /// these lines. A batch that is large or far behind the high watermark `end` is encoded for this subscriber only.
    /// Its lines are then tagged with topic ids from the subscriber's private table `own_ids`.
    ///
    /// # Errors
    /// When the stored data cannot be decoded.
    pub fn message_lines(
        &self,
        partition: PartitionId,
        shows_headers: bool,
        batch: &Batch,
        end: Offset,
        own_ids: &mut TopicIds,
    ) -> Result<Arc<BatchLines>, BatchDecodeError> {
        let header = &batch.header;
        let cache_key = CacheKey {
            partition,
            index: header.index,
            term: header.term,
            shows_headers,
        };
        let is_near_end = end.0.saturating_sub(header.base_offset.0) <= CACHE_LAG_MAX;
        if !is_near_end || batch.uncompressed_len() > BATCH_BYTES_MAX {
            return own_ids.encode(cache_key, batch).map(Arc::new);
        }

        own_ids.clear();
        let mut state = self.state.lock();
        if let Some(cached) = state.get(cache_key) {
            return Ok(cached);
        }

        // The lines are encoded while the lock is held. Other subscribers that need the same batch must wait, but that
        // takes less time than if each of them encoded the batch again.
        let lines = Arc::new(state.topic_ids.encode(cache_key, batch)?);
        if state.subscribers > 1 {
            state.insert(lines.clone(), CACHE_BYTES_MAX);
        }
        Ok(lines)
    }
}

impl CacheState {
    fn get(&self, cache_key: CacheKey) -> Option<Arc<BatchLines>> {
        self.batches
            .iter()
            .rev()
            .find(|cached| cached.cache_key == cache_key)
            .cloned()
    }

    fn insert(&mut self, lines: Arc<BatchLines>, bytes_max: usize) {
        self.cached_bytes += lines.memory_bytes;
        self.batches.push_back(lines);
        while self.cached_bytes > bytes_max || self.batches.len() > CACHED_BATCHES_MAX {
            let Some(oldest) = self.batches.pop_front() else {
                break;
            };
            self.cached_bytes -= oldest.memory_bytes;
        }
    }

    fn clear(&mut self) {
        self.batches = VecDeque::new();
        self.cached_bytes = 0;
        self.topic_ids.clear();
    }
}

/// A stored record, whose topic is given by its name and by its numeric id.
pub(crate) type RecordWithTopicId<'a> = RawRecord<'a, (&'a [u8], u32)>;

/// Gives each topic a numeric id. A subscriber caches whether it wants each topic, and uses the id as an index into
/// that cache.
pub struct TopicIds {
    ids: HashMap<Box<[u8]>, u32, RandomState>,
    /// The unique id of this table. Two tables may give the same id to different topics.
    table_id: u64,
}

/// The id of the next `TopicIds` table.
static NEXT_TABLE_ID: AtomicU64 = AtomicU64::new(0);

impl Default for TopicIds {
    fn default() -> Self {
        let table_id = NEXT_TABLE_ID.fetch_add(1, Ordering::Relaxed);
        Self {
            ids: HashMap::default(),
            table_id,
        }
    }
}

impl TopicIds {
    fn clear(&mut self) {
        if !self.ids.is_empty() {
            *self = Self::default();
        }
    }

    fn intern(&mut self, topic: &[u8]) -> u32 {
        if let Some(topic_id) = self.ids.get(topic) {
            return *topic_id;
        }
        let topic_id = self.ids.len() as u32;
        self.ids.insert(topic.into(), topic_id);
        topic_id
    }

    fn encode(
        &mut self,
        cache_key: CacheKey,
        batch: &Batch,
    ) -> Result<BatchLines, BatchDecodeError> {
        let mut messages = MessageLineEncoder::new(cache_key.partition, cache_key.shows_headers);
        self.encode_with(cache_key, batch, |text, offset, topic, record| {
            messages.put(
                text,
                topic,
                offset,
                record.key,
                record.payload,
                record.attributes,
            );
        })
    }

    #[inline]
    fn encode_with(
        &mut self,
        cache_key: CacheKey,
        batch: &Batch,
        mut encode_line: impl FnMut(&mut Vec<u8>, Offset, &[u8], &RecordWithTopicId<'_>),
    ) -> Result<BatchLines, BatchDecodeError> {
        // A full table is cleared only here, between batches, because a topic's id must not change within a batch.
        if self.ids.len() >= TOPIC_IDS_MAX {
            self.clear();
        }
        let count = batch.header.records as usize;
        let mut text = Vec::new();
        reserve_aligned(
            &mut text,
            batch.uncompressed_len() + count * LINE_OVERHEAD_BYTES,
        );

        let start = text.len();
        let mut lines = Vec::with_capacity(count.min(batch.uncompressed_len()));
        let mut records = batch.stored_records();
        let base = batch.header.base_offset;
        let mut offset = base;
        while let Some(record) = records.next(|topic| Some((topic, self.intern(topic)))) {
            let record = record?;
            let (topic, topic_id) = record.topic;
            encode_line(&mut text, offset, topic, &record);
            // The length of `text` fits into 32 bits, because the lines of a batch are shorter than a gigabyte
            // (`BODY_BYTES_MAX`).
            lines.push(LineEntry {
                end: (text.len() - start) as u32,
                topic_id,
            });
            offset = offset.next();
        }

        let memory_bytes = text.capacity() + lines.capacity() * size_of::<LineEntry>();
        let text = Bytes::from(text).slice(start..);
        Ok(BatchLines {
            cache_key,
            base,
            text,
            lines,
            table_id: self.table_id,
            memory_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use aklight_protocol::wire::Reply;
    use aklight_testkit::batches::{batch, records};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn single_record_batch(index: u64, term: u64, payload: &str) -> Batch {
        batch(
            index,
            term,
            7,
            &[("a/b".to_owned(), Vec::new(), payload.into())],
        )
    }

    fn text(lines: &BatchLines) -> &str {
        std::str::from_utf8(lines.text()).expect("ASCII")
    }

    proptest! {
        #[test]
        fn line_positions_are_correct(batches in vec((records(), 0..1000_u64), 1..5)) {
            let cache = Arc::new(FanoutCache::default());
            let _subscribers = [cache.register(), cache.register()];
            let (mut names, mut own_ids) = (HashMap::new(), TopicIds::default());
            for (index, (records, base)) in (0..).zip(&batches) {
                let (partition, batch) = (PartitionId(2), batch(index, 1, *base, records));
                // The test covers both cached and uncached lines. So for every second batch, it claims that the end of
                // the log is far ahead, which keeps the batch out of the cache.
                let end = Offset(batch.header.end_offset().0 + index % 2 * CACHE_LAG_MAX);
                let lines = cache.message_lines(partition, false, &batch, end, &mut own_ids).expect("decodes");
                prop_assert_eq!(lines.topics().len(), records.len());
                for (line, topic_id) in lines.topics().enumerate() {
                    let (topic, key, payload) = &records[line];
                    let (key, payload) = ((&key[..]).into(), (&payload[..]).into());
                    let offset = Offset(base + line as u64);
                    let mut expected = Vec::new();
                    Reply::Message { topic, offset, partition, key, payload, attributes: Default::default() }.encode(&mut expected);
                    prop_assert!(lines.text()[lines.start(line)..].starts_with(&expected));
                    prop_assert_eq!(lines.topic(line), topic);
                    // `table_id` identifies the table that assigns ids to topics. Within one table, an id always means
                    // the same topic.
                    let cached = names.entry((lines.table_id(), topic_id)).or_insert(topic);
                    prop_assert_eq!(cached, &topic);
                }
                let line_count: usize = lines.text().iter().filter(|byte| **byte == b'\n').count();
                prop_assert_eq!(line_count, records.len());
            }
        }
    }

    #[test]
    fn large_buffers_are_page_aligned() {
        for capacity in [0, 1, FLUSH_BYTES - 1, FLUSH_BYTES, 10 * FLUSH_BYTES + 1] {
            let mut bytes = Vec::new();
            reserve_aligned(&mut bytes, capacity);
            let start = bytes.len();
            assert!(bytes.capacity() >= start + capacity);

            let at_page = (start + bytes.as_ptr().addr()).is_multiple_of(PAGE_BYTES);
            assert!(
                if capacity < FLUSH_BYTES {
                    start == 0
                } else {
                    at_page
                },
                "{capacity}"
            );
        }
    }

    #[test]
    fn a_batch_is_keyed_by_its_index_and_term() {
        let cache = Arc::new(FanoutCache::default());
        let _subscribers = [cache.register(), cache.register()];
        let lookup = |partition, batch: &Batch| {
            let own_ids = &mut TopicIds::default();
            cache
                .message_lines(PartitionId(partition), false, batch, Offset(8), own_ids)
                .expect("decodes")
        };
        let first = lookup(0, &single_record_batch(4, 1, "old"));
        assert!(
            Arc::ptr_eq(&first, &lookup(0, &single_record_batch(4, 1, "old"))),
            "encoded once"
        );
        assert_eq!(text(&first), "MESSAGE|a/b|7|0||old\n");
        assert_eq!(
            text(&lookup(0, &single_record_batch(4, 2, "new"))),
            "MESSAGE|a/b|7|0||new\n"
        );
        assert_eq!(
            text(&lookup(0, &single_record_batch(5, 1, "next"))),
            "MESSAGE|a/b|7|0||next\n"
        );
        assert_eq!(
            text(&lookup(1, &single_record_batch(4, 1, "other"))),
            "MESSAGE|a/b|7|1||other\n"
        );
    }

    #[test]
    fn the_cache_is_off_for_one_subscriber_and_bounded_for_many() {
        let cache = Arc::new(FanoutCache::default());
        let cached = || {
            let state = cache.state.lock();
            (
                state.batches.len(),
                state.cached_bytes,
                state.topic_ids.ids.len(),
            )
        };
        let read_long = |index, end, bytes| {
            let batch = single_record_batch(index, 1, &"x".repeat(bytes));
            let own_ids = &mut TopicIds::default();
            cache
                .message_lines(PartitionId(0), false, &batch, end, own_ids)
                .expect("decodes")
        };

        let read = |index, end| read_long(index, end, 100_000);
        let first = cache.register();
        read(1, Offset(8));
        assert_eq!(
            (cached().0, cached().1),
            (0, 0),
            "there is no other subscriber"
        );

        let second = cache.register();
        (1..200).for_each(|index| drop(read(index, Offset(8))));
        let (batches, bytes, topics) = cached();
        assert!(
            batches > 10 && bytes <= CACHE_BYTES_MAX && topics == 1,
            "{batches} {bytes}"
        );

        read(900, Offset(7 + CACHE_LAG_MAX + 1));
        read_long(901, Offset(8), BATCH_BYTES_MAX);
        assert_eq!(cached().0, batches, "old and long batches are not cached");
        drop(first);
        assert_eq!(cached(), (0, 0, 0));
        drop(second);
        assert_eq!(cache.state.lock().subscribers, 0);
    }

    #[test]
    fn topic_ids_are_reset_at_the_limit() {
        let mut topic_ids = TopicIds::default();
        let mut table_id = None;
        for round in 0..3_u64 {
            let names = (0..TOPIC_IDS_MAX as u64).map(|n| format!("t/{round}/{n}"));
            let records: Vec<_> = names.map(|name| (name, Vec::new(), Vec::new())).collect();
            let cache_key = CacheKey {
                partition: PartitionId(0),
                index: RaftIndex(round),
                term: Term(1),
                shows_headers: false,
            };
            let lines = topic_ids
                .encode(cache_key, &batch(round, 1, 0, &records))
                .expect("decodes");
            assert_eq!(lines.topics().max(), Some(TOPIC_IDS_MAX as u32 - 1));
            assert!(table_id.replace(lines.table_id()) != Some(lines.table_id()));
        }
    }
}
