//! Encodes MESSAGE lines once and shares them among many subscribers.
//!
//! A line does not depend on its receiver, so all subscribers can get the same lines of a batch. The lines of the
//! latest commits are cached for subscribers that reach them a moment later. A subscriber that wants only some of the
//! topics gets ranges of these lines. Each topic has a numeric id. A subscriber matches a topic against its patterns
//! only once, and stores the result in its own table under that id.
//!
//! Invariants: Lines are made only from committed batches, which never change. As a further precaution, the
//! cache key is the index and term of the batch's Raft entry, and not the offset of its first record. The
//! cached lines take at most [`KEPT_BYTES_MAX`] bytes. No lines are cached while there are fewer than two
//! subscribers.
//!
//! A batch is not cached if it is very long or far from the end of the log. A subscriber that reads such a batch
//! encodes the lines itself and assigns its own topic ids, so other subscribers do not wait for it.
//!
//! Event streams over HTTP use a separate `SharedLines`, whose lines are JSON ([`SharedLines::of_events`]).

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aklight_common::record::{BodyError, Stored};
use aklight_common::wire::MessageLines;
use aklight_common::{Offset, PartitionId, RaftIndex, Term};
use aklight_store::reading::{Batch, Due};
use bytes::Bytes;
use foldhash::fast::RandomState;
use parking_lot::Mutex;

/// The maximum size of the cached lines of all partitions together, in bytes. This is enough for the records of several
/// socket reads from a fast producer. A subscriber that keeps up is at most a few such reads behind, so its lines are
/// still in the cache.
const KEPT_BYTES_MAX: usize = 2 << 20;

/// The maximum size of the cached lines of event streams. It is larger, because thousands of streams would otherwise
/// each make their own copy of a long record.
const KEPT_EVENTS_BYTES_MAX: usize = 16 << 20;

/// The maximum size in bytes of a batch whose lines are cached for event streams. It is enough for the records of the
/// largest HTTP request.
const EVENTS_BATCH_BYTES_MAX: usize = 2 << 20;

/// The maximum number of batches whose lines are cached, even if the batches are small. The limit is low,
/// because the cache is searched linearly.
const KEPT_MAX: usize = 64;

/// The maximum number of topics that have a short numeric id. When the limit is reached, all ids are discarded and
/// assigned anew.
const NUMBERS_MAX: usize = 16 << 10;

/// The maximum size in bytes of a batch whose MESSAGE lines are cached. The size is limited because other subscribers
/// wait while the lines are encoded.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// A batch is cached as protocol lines only if it is within this many records of the end of the log. Caching older
/// batches would not help, because subscribers that lag so far behind rarely read the same batch.
const NEAR_RECORDS: u64 = 16 << 10;

/// About how many more bytes a record takes as a MESSAGE line than in a batch. Every line repeats the topic's name,
/// whereas a batch stores it only once.
const LINE_BYTES: usize = 48;

/// During a long reply, the buffer is written to the socket whenever it holds this many bytes. With writes of this
/// size, the system call costs only a small fraction of a microsecond for each line.
pub const LARGE: usize = 64 << 10;

/// The size of a page of memory in bytes.
const PAGE_BYTES: usize = 4096;

/// Reserves `room` bytes in an empty buffer. In a large buffer, the data is aligned to a page boundary,
/// because the kernel copies large writes several times more slowly from most other addresses.
pub fn make_room(bytes: &mut Vec<u8>, room: usize) {
    debug_assert!(bytes.is_empty(), "what is there would be moved");
    if bytes.capacity().max(room) < LARGE {
        return bytes.reserve_exact(room);
    }
    bytes.reserve_exact(PAGE_BYTES + room);
    let pad = bytes.as_ptr().align_offset(PAGE_BYTES);
    if pad < PAGE_BYTES {
        bytes.resize(pad, 0);
    }
}

/// The records of a batch, encoded as MESSAGE lines.
pub struct BatchLines {
    entry: Entry,
    base: Offset,
    text: Bytes,
    /// One pair for each line: the position at which the line ends, and the numeric id of its topic.
    lines: Vec<(u32, u32)>,
    numbering: u64,
    /// The memory that the lines use, in bytes.
    cost: usize,
}

/// Identifies a batch, and says whether its lines contain headers.
type Entry = (PartitionId, RaftIndex, Term, bool);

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
        self.lines.iter().map(|(_, topic)| *topic)
    }

    /// Returns the id of the table that assigned numbers to the topics of these lines. A topic's number is valid only
    /// within that table.
    pub const fn numbering(&self) -> u64 {
        self.numbering
    }

    /// Returns the position in the text at which a line begins.
    pub fn start(&self, line: usize) -> usize {
        line.checked_sub(1).map_or(0, |before| self.lines[before].0 as usize)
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
pub struct SharedLines {
    state: Mutex<KeptLines>,
}

#[derive(Default)]
struct KeptLines {
    subscribers: usize,
    // The cached batches, oldest first. There are few of them, so a linear search from the newest is fast enough.
    kept: VecDeque<Arc<BatchLines>>,
    kept_bytes: usize,
    numbers: Numbers,
}

/// A guard that counts as one subscriber of `SharedLines` until it is dropped. Lines are cached only while there are at
/// least two subscribers.
pub struct Subscriber(Arc<SharedLines>);

impl Drop for Subscriber {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.subscribers -= 1;
        if state.subscribers < 2 {
            state.forget();
        }
    }
}

impl SharedLines {
    /// Counts one more subscriber, until the returned guard is dropped.
    #[must_use]
    pub fn join(self: &Arc<Self>) -> Subscriber {
        self.state.lock().subscribers += 1;
        Subscriber(self.clone())
    }

    /// Returns the lines of a committed batch for event streams. `put` writes the line of a record, given its offset
    /// and its topic. Returns `None` if the batch is not shared. The stream then encodes the records that it wants.
    ///
    /// # Errors
    /// When the stored data cannot be decoded.
    pub fn of_events(
        &self,
        due: &Due<'_>,
        batch: &Batch,
        put: impl FnMut(&mut Vec<u8>, Offset, &[u8], &Numbered<'_>),
    ) -> Result<Option<Arc<BatchLines>>, BodyError> {
        let header = &batch.header;
        let entry = (due.partition, header.index, header.term, true);
        let mut state = self.state.lock();
        if let Some(known) = state.kept.iter().rev().find(|known| known.entry == entry) {
            return Ok(Some(known.clone()));
        }
        // A stream reads a long batch in several steps, and only the first step may encode the whole batch. Otherwise a
        // batch that drops out of the cache would be encoded again at every step.
        let is_shared = state.subscribers > 1
            && due.from <= header.base_offset
            && due.end.0.saturating_sub(header.base_offset.0) <= NEAR_RECORDS
            && batch.body.len() <= EVENTS_BATCH_BYTES_MAX;
        if !is_shared {
            return Ok(None);
        }
        let lines = Arc::new(state.numbers.encode_with(entry, batch, put)?);
        state.keep(lines.clone(), KEPT_EVENTS_BYTES_MAX);
        Ok(Some(lines))
    }

    /// Returns the MESSAGE lines of a committed batch, with or without record headers. All subscribers normally share
    /// these lines. A batch that is large or far behind the high watermark `end` is encoded for this subscriber alone.
    /// Its lines are then tagged with topic ids from the subscriber's private table `own`.
    ///
    /// # Errors
    /// When the stored data cannot be decoded.
    pub fn of(
        &self,
        (partition, shows_headers): (PartitionId, bool),
        batch: &Batch,
        end: Offset,
        own: &mut Numbers,
    ) -> Result<Arc<BatchLines>, BodyError> {
        let header = &batch.header;
        let entry = (partition, header.index, header.term, shows_headers);
        let is_near = end.0.saturating_sub(header.base_offset.0) <= NEAR_RECORDS;
        if !is_near || batch.body.len() > BATCH_BYTES_MAX {
            return own.encode(entry, batch).map(Arc::new);
        }
        own.forget();
        let mut state = self.state.lock();
        if let Some(known) = state.kept.iter().rev().find(|known| known.entry == entry) {
            return Ok(known.clone());
        }
        // The lines are encoded while the lock is held. Other subscribers that need the same batch must wait, but that
        // takes less time than if each of them encoded the batch again.
        let lines = Arc::new(state.numbers.encode(entry, batch)?);
        if state.subscribers > 1 {
            state.keep(lines.clone(), KEPT_BYTES_MAX);
        }
        Ok(lines)
    }
}

impl KeptLines {
    fn keep(&mut self, lines: Arc<BatchLines>, bytes_max: usize) {
        self.kept_bytes += lines.cost;
        self.kept.push_back(lines);
        while self.kept_bytes > bytes_max || self.kept.len() > KEPT_MAX {
            let Some(oldest) = self.kept.pop_front() else { break };
            self.kept_bytes -= oldest.cost;
        }
    }

    fn forget(&mut self) {
        (self.kept, self.kept_bytes) = (VecDeque::new(), 0);
        self.numbers.forget();
    }
}

/// A stored record, whose topic is given by its name and by its numeric id.
pub type Numbered<'a> = Stored<'a, (&'a [u8], u32)>;

/// Gives each topic a numeric id. A subscriber caches whether it wants each topic, and uses the id as an index into
/// that cache.
pub struct Numbers {
    of: HashMap<Box<[u8]>, u32, RandomState>,
    /// The unique id of this table. Two tables may give the same number to different topics.
    numbering: u64,
}

/// Counts the `Numbers` tables created in this process. Each table takes its unique id from this counter.
static NUMBERINGS: AtomicU64 = AtomicU64::new(0);

impl Default for Numbers {
    fn default() -> Self {
        let numbering = NUMBERINGS.fetch_add(1, Ordering::Relaxed);
        Self { of: HashMap::default(), numbering }
    }
}

impl Numbers {
    fn forget(&mut self) {
        if !self.of.is_empty() {
            *self = Self::default();
        }
    }

    fn number(&mut self, topic: &[u8]) -> u32 {
        if let Some(number) = self.of.get(topic) {
            return *number;
        }
        let number = self.of.len() as u32;
        self.of.insert(topic.into(), number);
        number
    }

    fn encode(&mut self, entry: Entry, batch: &Batch) -> Result<BatchLines, BodyError> {
        let mut messages = MessageLines::of(entry.0, entry.3);
        self.encode_with(entry, batch, |text, offset, topic, record| {
            messages.put(text, topic, offset, (record.key, record.payload), record.extras);
        })
    }

    #[inline]
    fn encode_with(
        &mut self,
        entry: Entry,
        batch: &Batch,
        mut put: impl FnMut(&mut Vec<u8>, Offset, &[u8], &Numbered<'_>),
    ) -> Result<BatchLines, BodyError> {
        // `self.of` maps each topic to a numeric id. When it is full, it is cleared only here, between batches, because
        // a topic's id must not change within a batch.
        if self.of.len() >= NUMBERS_MAX {
            self.forget();
        }
        let count = batch.header.records as usize;
        let mut text = Vec::new();
        make_room(&mut text, batch.body.len() + count * LINE_BYTES);
        let start = text.len();
        let mut lines = Vec::with_capacity(count.min(batch.body.len()));
        let mut records = batch.stored_records();
        let base = batch.header.base_offset;
        let mut offset = base;
        while let Some(record) = records.next(|topic| Some((topic, self.number(topic)))) {
            let record = record?;
            let (topic, number) = record.topic;
            put(&mut text, offset, topic, &record);
            // The length of `text` fits into 32 bits, because the lines of a batch are shorter than a gigabyte
            // (`BODY_BYTES_MAX`).
            lines.push(((text.len() - start) as u32, number));
            offset = offset.next();
        }
        let cost = text.capacity() + lines.capacity() * size_of::<(u32, u32)>();
        let text = Bytes::from(text).slice(start..);
        Ok(BatchLines { entry, base, text, lines, numbering: self.numbering, cost })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use aklight_common::record::{BodyBuilder, Record};
    use aklight_common::wire::Reply;
    use aklight_log::{BatchHeader, BatchKind};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Generates records with a topic, a key and a payload. The payloads range from empty to long, and some contain
    /// bytes that need an escape.
    pub(in super::super) fn records() -> impl Strategy<Value = Vec<(String, Vec<u8>, Vec<u8>)>> {
        let topic = prop_oneof![
            3 => prop::sample::select(vec!["a/b", "a/c", "a", "c", "$x/b"]).prop_map(str::to_owned),
            1 => (0..200).prop_map(|n| format!("a/{n}")),
        ];
        let byte = || prop_oneof![4 => Just(b'x'), 1 => any::<u8>()];
        // A long payload is made by repeating 100 random bytes, because generating every byte separately would be slow.
        let long = vec(byte(), 100).prop_map(|bytes| bytes.repeat(50));
        let payload = prop_oneof![9 => vec(byte(), 0..80), 1 => long];
        vec((topic, vec(byte(), 0..3), payload), 0..40)
    }

    pub(in super::super) fn batch(
        index: u64,
        term: u64,
        base: u64,
        records: &[(String, Vec<u8>, Vec<u8>)],
    ) -> Batch {
        let mut builder = BodyBuilder::new();
        for (n, (topic, key, payload)) in (0..).zip(records) {
            builder.push(&Record { time_us: 1000 + n, ..Record::new(topic, key, payload) });
        }
        let body = builder.finish();
        let header = BatchHeader {
            index: RaftIndex(index),
            term: Term(term),
            kind: BatchKind::Records,
            base_offset: Offset(base),
            records: body.records,
            first_time_us: body.first_time_us,
            last_time_us: body.last_time_us,
            body_len: u32::try_from(body.bytes.len()).expect("short"),
        };
        Batch { header, body: body.bytes }
    }

    fn one(index: u64, term: u64, payload: &str) -> Batch {
        batch(index, term, 7, &[("a/b".to_owned(), Vec::new(), payload.into())])
    }

    fn text(lines: &BatchLines) -> &str {
        std::str::from_utf8(lines.text()).expect("ASCII")
    }

    proptest! {
        #[test]
        fn each_line_is_where_it_is_said_to_be(batches in vec((records(), 0..1000_u64), 1..5)) {
            let shared = Arc::new(SharedLines::default());
            let _subscribers = [shared.join(), shared.join()];
            let (mut names, mut own) = (HashMap::new(), Numbers::default());
            for (nth, (records, base)) in (0..).zip(&batches) {
                let (partition, batch) = (PartitionId(2), batch(nth, 1, *base, records));
                // The test covers both cached and uncached lines. So for every second batch, it claims that the end of
                // the log is far ahead, which keeps the batch out of the cache.
                let end = Offset(batch.header.end_offset().0 + nth % 2 * NEAR_RECORDS);
                let lines = shared.of((partition, false), &batch, end, &mut own).expect("decodes");
                prop_assert_eq!(lines.topics().len(), records.len());
                for (line, number) in lines.topics().enumerate() {
                    let (topic, key, payload) = &records[line];
                    let (key, payload) = ((&key[..]).into(), (&payload[..]).into());
                    let offset = Offset(base + line as u64);
                    let mut expect = Vec::new();
                    Reply::Message { topic, offset, partition, key, payload, extras: Default::default() }.encode(&mut expect);
                    prop_assert!(lines.text()[lines.start(line)..].starts_with(&expect));
                    prop_assert_eq!(lines.topic(line), topic);
                    // `numbering` identifies the table that assigns ids to topics. Within one table, an id always means
                    // the same topic.
                    let known = names.entry((lines.numbering(), number)).or_insert(topic);
                    prop_assert_eq!(known, &topic);
                }
                let all: usize = lines.text().iter().filter(|byte| **byte == b'\n').count();
                prop_assert_eq!(all, records.len());
            }
        }
    }

    #[test]
    fn large_writes_begin_at_a_page() {
        for room in [0, 1, LARGE - 1, LARGE, 10 * LARGE + 1] {
            let mut bytes = Vec::new();
            make_room(&mut bytes, room);
            let start = bytes.len();
            assert!(bytes.capacity() >= start + room);
            let at_page = (start + bytes.as_ptr().addr()).is_multiple_of(PAGE_BYTES);
            assert!(if room < LARGE { start == 0 } else { at_page }, "{room}");
        }
    }

    #[test]
    fn a_batch_is_known_by_its_entry_and_term() {
        let shared = Arc::new(SharedLines::default());
        let _subscribers = [shared.join(), shared.join()];
        let of = |partition, batch: &Batch| {
            let own = &mut Numbers::default();
            shared.of((PartitionId(partition), false), batch, Offset(8), own).expect("decodes")
        };
        let first = of(0, &one(4, 1, "old"));
        assert!(Arc::ptr_eq(&first, &of(0, &one(4, 1, "old"))), "made once");
        assert_eq!(text(&first), "MESSAGE|a/b|7|0||old\n");
        assert_eq!(text(&of(0, &one(4, 2, "new"))), "MESSAGE|a/b|7|0||new\n");
        assert_eq!(text(&of(0, &one(5, 1, "next"))), "MESSAGE|a/b|7|0||next\n");
        assert_eq!(text(&of(1, &one(4, 1, "beside"))), "MESSAGE|a/b|7|1||beside\n");
    }

    #[test]
    fn nothing_is_kept_for_one_subscriber_and_little_for_many() {
        let shared = Arc::new(SharedLines::default());
        let kept = || {
            let state = shared.state.lock();
            (state.kept.len(), state.kept_bytes, state.numbers.of.len())
        };
        let read_long = |index, end, bytes| {
            let (batch, own) = (one(index, 1, &"x".repeat(bytes)), &mut Numbers::default());
            shared.of((PartitionId(0), false), &batch, end, own).expect("decodes")
        };
        let read = |index, end| read_long(index, end, 100_000);
        let first = shared.join();
        read(1, Offset(8));
        assert_eq!((kept().0, kept().1), (0, 0), "there is no other subscriber");
        let second = shared.join();
        (1..200).for_each(|index| drop(read(index, Offset(8))));
        let (batches, bytes, topics) = kept();
        assert!(batches > 10 && bytes <= KEPT_BYTES_MAX && topics == 1, "{batches} {bytes}");
        read(900, Offset(7 + NEAR_RECORDS + 1));
        read_long(901, Offset(8), BATCH_BYTES_MAX);
        assert_eq!(kept().0, batches, "old and long batches are not kept");
        drop(first);
        assert_eq!(kept(), (0, 0, 0));
        drop(second);
        assert_eq!(shared.state.lock().subscribers, 0);
    }

    #[test]
    fn numbers_begin_anew_before_there_are_too_many() {
        let mut numbers = Numbers::default();
        let mut numbering = None;
        for round in 0..3_u64 {
            let names = (0..NUMBERS_MAX as u64).map(|n| format!("t/{round}/{n}"));
            let records: Vec<_> = names.map(|name| (name, Vec::new(), Vec::new())).collect();
            let entry = (PartitionId(0), RaftIndex(round), Term(1), false);
            let lines = numbers.encode(entry, &batch(round, 1, 0, &records)).expect("decodes");
            assert_eq!(lines.topics().max(), Some(NUMBERS_MAX as u32 - 1));
            assert!(numbering.replace(lines.numbering()) != Some(lines.numbering()));
        }
    }
}
