//! The samples that are not in a block yet, and the series that have had a sample recently.
//!
//! A series stays in the head while it is *active*, also after its samples were flushed. So the head can count the
//! active series, and a flush does not cause every series to be indexed again.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::iter::Sum;
use std::ops::{AddAssign, Bound, RangeInclusive, SubAssign};
use std::sync::Arc;

use aklight_common::labels::{self, Labels};
use foldhash::HashMap;
use foldhash::fast::RandomState;
use hashbrown::HashTable;

use crate::block::BlockMeta;
use crate::head_chunk::HeadChunk;
use crate::samples::{SampleValue, Samples};
use crate::select::SelectRange;
use crate::{DAY_MS, TOPIC};

/// A series is active for this many minutes after a sample has arrived.
const ACTIVE_MINUTES: u32 = 60;

/// A query decodes whole chunks, and copies the open one. Shorter chunks would take noticeably more memory.
const CHUNK_SAMPLES_MAX: u32 = 512;

/// The memory of a series besides its labels and its samples, in bytes.
const SERIES_OVERHEAD_BYTES: usize = size_of::<HeadSeries>() + 100;

/// The size of a series' entry in a block besides its labels, and the least disk space that a block takes, in bytes.
const ENTRY_BYTES: usize = 64;
const FILE_BYTES_MIN: usize = 4096;

/// The number of chunks in which an earlier sample with the same time is searched. Samples in random order make all
/// chunks overlap. The flush finds the other conflicts.
const SEARCHED_CHUNKS_MAX: usize = 8;

/// A number of series, and the memory that counts against their quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SeriesSize {
    /// The number of series.
    pub count: usize,
    /// Their memory in bytes.
    pub bytes: usize,
}

impl SeriesSize {
    /// What a series with usual labels counts, in bytes. It includes two hours of samples.
    pub const BYTES_MIN: usize = 1024;

    /// Returns the size of one series. In the worst case, it shares no entry of the index with another series.
    #[must_use]
    pub fn of(encoded_labels: &str) -> Self {
        const LABEL_OVERHEAD_BYTES: usize = 64;
        let bytes = 2 * encoded_labels.len()
            + LABEL_OVERHEAD_BYTES * labels::decode(encoded_labels).count();
        Self {
            count: 1,
            bytes: bytes.max(Self::BYTES_MIN),
        }
    }
}

impl AddAssign for SeriesSize {
    fn add_assign(&mut self, other: Self) {
        self.count += other.count;
        self.bytes += other.bytes;
    }
}

impl SubAssign for SeriesSize {
    fn sub_assign(&mut self, other: Self) {
        self.count = self.count.saturating_sub(other.count);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }
}

impl Sum for SeriesSize {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        let mut total = Self::default();
        for size in sizes {
            total += size;
        }
        total
    }
}

/// A key of the index.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IndexKey {
    pub name: Box<str>,
    pub value: Box<str>,
}

impl IndexKey {
    pub fn new(name: &str, value: &str) -> Self {
        Self {
            name: name.into(),
            value: value.into(),
        }
    }
}

/// The size of samples that are not in a block yet, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct UnflushedSize {
    pub memory_bytes: usize,
    /// The disk space that their blocks need, if nothing can be compressed.
    pub disk_bytes: usize,
}

pub struct HeadSeries {
    pub labels: Labels,
    open: HeadChunk,
    closed: Vec<Arc<HeadChunk>>,
    /// How many of the closed chunks the running flush writes.
    frozen: u32,
    /// When the last sample arrived, in minutes since the Unix epoch; 0 if the series is not active.
    seen_minute: u32,
    /// The highest time of a sample, even if that sample was flushed.
    pub newest_ms: i64,
    /// The lowest and the highest time of the samples since the last call of [`Head::take_appended`].
    appended_min_ms: i64,
    appended_max_ms: i64,
}

/// A series that has new samples.
#[derive(Debug, Clone)]
pub struct AppendedSeries {
    /// Its labels.
    pub labels: Labels,
    /// The lowest and the highest time of the new samples, in Unix milliseconds.
    pub times: RangeInclusive<i64>,
}

/// The samples of a series that a flush writes.
pub struct FrozenSeries {
    pub labels: Labels,
    pub chunks: Vec<Arc<HeadChunk>>,
}

#[derive(Default)]
pub struct Head {
    /// The id of a series is its index.
    pub series: Vec<HeadSeries>,
    /// Rises whenever the ids change.
    pub generation: u64,
    ids: HashTable<u32>,
    hasher: RandomState,
    /// The id after that of the series which has had the last sample.
    expected_id: u32,
    postings: BTreeMap<IndexKey, Vec<u32>>,
    pub active_by_topic: HashMap<Box<str>, SeriesSize>,
    pub active: SeriesSize,
    /// No sample after this time belongs to a series that is not active, or is after `newest_ms` of its series.
    pub untracked_until_ms: i64,
    /// The samples that were added since the last flush began: their number, their days and their size.
    pub new_samples: usize,
    new_days: foldhash::HashSet<i64>,
    pub new: UnflushedSize,
    /// The size of the earlier samples, until a flush has succeeded.
    pub frozen: UnflushedSize,
}

const fn minute(ms: i64) -> u32 {
    (ms / 60_000) as u32 | 1
}

impl HeadSeries {
    /// Returns the chunks that may have samples in a range, in the order in which they were written.
    pub fn chunks(&self, range: &SelectRange) -> impl DoubleEndedIterator<Item = Arc<HeadChunk>> {
        let is_needed =
            |chunk: &HeadChunk| chunk.count > 0 && range.overlaps(chunk.min_ms, chunk.max_ms);
        let newest = |chunk: &HeadChunk| {
            (range.is_last_only && chunk.max_ms <= *range.times.end())
                .then(|| Arc::new(chunk.only_newest()))
        };
        let closed = self.closed.iter().filter(move |chunk| is_needed(chunk));

        let open = is_needed(&self.open)
            .then(|| newest(&self.open).unwrap_or_else(|| Arc::new(self.open.clone())));
        closed
            .map(move |chunk| newest(chunk).unwrap_or_else(|| chunk.clone()))
            .chain(open)
    }

    fn all_chunks(&self) -> impl Iterator<Item = &HeadChunk> {
        self.closed
            .iter()
            .map(Arc::as_ref)
            .chain([&self.open])
            .filter(|chunk| chunk.count > 0)
    }

    /// Whether the series is found to have another value at this time. See [`SEARCHED_CHUNKS_MAX`].
    #[cold]
    pub fn has_conflict(&self, ms: i64, value: SampleValue<'_>) -> bool {
        let chunks = self
            .all_chunks()
            .filter(|chunk| (chunk.min_ms..=chunk.max_ms).contains(&ms));
        for chunk in chunks.take(SEARCHED_CHUNKS_MAX) {
            if chunk.max_ms == ms {
                return chunk.newest() != value;
            }

            let mut samples = Samples::default();
            chunk.decode(&mut samples);
            if let Some(stored) = samples.value_at(ms) {
                return stored != value;
            }
        }
        false
    }

    fn close_chunk(&mut self) {
        if self.open.count > 0 {
            self.closed.reserve_exact(1 + self.closed.len() / 4);
            self.closed.push(Arc::new(std::mem::take(&mut self.open)));
        }
    }

    pub const fn is_active(&self) -> bool {
        self.seen_minute > 0
    }
}

impl Head {
    #[inline]
    fn id(&self, hash: u64, encoded: &str) -> Option<u32> {
        self.ids
            .find(hash, |id| {
                self.series[*id as usize].labels.encoded() == encoded
            })
            .copied()
    }

    pub fn get(&self, encoded: &str) -> Option<&HeadSeries> {
        let id = self.id(self.hasher.hash_one(encoded), encoded)?;
        Some(&self.series[id as usize])
    }

    pub fn has_label(&self, name: &str, value: &str) -> bool {
        self.postings.contains_key(&IndexKey::new(name, value))
    }

    #[cold]
    fn insert(&mut self, hash: u64, encoded: &str) -> u32 {
        let Self {
            series,
            ids,
            hasher,
            postings,
            ..
        } = self;
        let id = series.len() as u32;
        series.push(HeadSeries {
            labels: Labels::from_encoded(encoded),
            open: HeadChunk::default(),
            closed: Vec::new(),
            frozen: 0,
            seen_minute: 0,
            newest_ms: i64::MIN,
            appended_min_ms: i64::MAX,
            appended_max_ms: i64::MIN,
        });

        ids.insert_unique(hash, id, |id| {
            hasher.hash_one(series[*id as usize].labels.encoded())
        });
        for (name, value) in labels::decode(encoded) {
            postings
                .entry(IndexKey::new(name, value))
                .or_default()
                .push(id);
        }

        self.new.memory_bytes += SERIES_OVERHEAD_BYTES + encoded.len();
        id
    }

    /// Returns the id of a series, and creates it if it is new. A source usually sends its series in the same order
    /// each time, which is that of their ids. Trying the next id first avoids a search, which would miss the CPU's
    /// cache.
    #[inline]
    fn id_for_append(&mut self, encoded: &str) -> u32 {
        let expected = self.series.get(self.expected_id as usize);
        let id = if expected.is_some_and(|series| series.labels.encoded() == encoded) {
            self.expected_id
        } else {
            let hash = self.hasher.hash_one(encoded);
            self.id(hash, encoded)
                .unwrap_or_else(|| self.insert(hash, encoded))
        };
        self.expected_id = id + 1;
        id
    }

    /// Adds a sample that has arrived at `now_ms`. Returns false if the newest sample has this time and another value.
    #[inline]
    pub fn append(&mut self, encoded: &str, ms: i64, now_ms: i64, value: SampleValue<'_>) -> bool {
        let id = self.id_for_append(encoded);
        let series = &mut self.series[id as usize];

        let was_active = series.is_active();
        series.seen_minute = minute(now_ms);
        if !was_active {
            let size = SeriesSize::of(encoded);
            self.active += size;
            *self
                .active_by_topic
                .entry(labels::value(encoded, TOPIC).into())
                .or_default() += size;
        }

        // Searching for older samples would slow down every backfill. The flush finds those conflicts.
        if series.open.count > 0 && ms == series.open.max_ms && series.open.newest() != value {
            return false;
        }

        let day = ms.div_euclid(DAY_MS);
        if series.open.count == 0 || series.open.previous_ms.div_euclid(DAY_MS) != day {
            // The block of each day has the labels in its table of series and in its postings.
            self.new.disk_bytes += ENTRY_BYTES + 2 * encoded.len();
            if self.new_days.insert(day) {
                self.new.disk_bytes += FILE_BYTES_MIN;
            }
            // A chunk of the head stores a repeated object once, but each block has a copy.
            if let SampleValue::Object(object) = value {
                self.new.disk_bytes += object.len();
            }
        }

        let length = series.open.len();
        let mut bytes = 0;
        match value {
            SampleValue::Number(bits) => series.open.push(ms, f64::from_bits(bits)),
            SampleValue::Object(object) => bytes = series.open.push_object(ms, object),
        }
        bytes += series.open.len() - length;
        self.new.memory_bytes += bytes;
        self.new.disk_bytes += bytes;
        self.new_samples += 1;
        series.newest_ms = series.newest_ms.max(ms);
        series.appended_min_ms = series.appended_min_ms.min(ms);
        series.appended_max_ms = series.appended_max_ms.max(ms);

        if series.open.count >= CHUNK_SAMPLES_MAX {
            series.close_chunk();
        }
        true
    }

    /// Returns the series that have got samples since the last call.
    pub fn take_appended(&mut self) -> Vec<AppendedSeries> {
        let mut appended = Vec::new();
        for series in &mut self.series {
            let min_ms = std::mem::replace(&mut series.appended_min_ms, i64::MAX);
            let max_ms = std::mem::replace(&mut series.appended_max_ms, i64::MIN);
            if min_ms <= max_ms {
                appended.push(AppendedSeries {
                    labels: series.labels.clone(),
                    times: min_ms..=max_ms,
                });
            }
        }
        appended
    }

    /// Records that blocks have samples which were not appended to this head.
    pub fn add_untracked(&mut self, blocks: &[BlockMeta]) {
        self.untracked_until_ms = blocks
            .iter()
            .map(|block| block.max_ms)
            .fold(self.untracked_until_ms, i64::max);
    }

    /// Stops counting the series that have had no sample for an hour.
    pub fn expire(&mut self, now_ms: i64) {
        let is_expired = |series: &&mut HeadSeries| {
            series.is_active() && series.seen_minute.abs_diff(minute(now_ms)) > ACTIVE_MINUTES
        };
        for series in self.series.iter_mut().filter(is_expired) {
            let size = SeriesSize::of(series.labels.encoded());
            series.seen_minute = 0;
            self.active -= size;
            self.untracked_until_ms = self.untracked_until_ms.max(series.newest_ms);
            if let Some(active) = self.active_by_topic.get_mut(series.labels.get(TOPIC)) {
                *active -= size;
            }
        }
        self.active_by_topic.retain(|_, active| active.count > 0);
    }

    /// Begins a flush. Returns all samples, which stay readable until [`Self::remove_frozen`].
    pub fn freeze(&mut self) -> Vec<FrozenSeries> {
        let new = std::mem::take(&mut self.new);
        self.frozen.memory_bytes += new.memory_bytes;
        self.frozen.disk_bytes += new.disk_bytes;
        self.new_samples = 0;
        self.new_days.clear();

        let mut frozen = Vec::new();
        for series in &mut self.series {
            series.close_chunk();
            series.frozen = series.closed.len() as u32;
            if series.frozen > 0 {
                frozen.push(FrozenSeries {
                    labels: series.labels.clone(),
                    chunks: series.closed.clone(),
                });
            }
        }
        frozen
    }

    /// Ends a flush. Removes its samples, and the series that are no longer needed.
    pub fn remove_frozen(&mut self) {
        self.frozen = UnflushedSize::default();

        let mut new_ids = Vec::with_capacity(self.series.len());
        let mut count = 0;
        self.series.retain_mut(|series| {
            series.closed = series.closed.split_off(series.frozen as usize);
            series.frozen = 0;
            let is_needed =
                series.is_active() || series.open.count > 0 || !series.closed.is_empty();
            new_ids.push(is_needed.then_some(count));
            if is_needed {
                count += 1;
            }
            is_needed
        });
        if count as usize == new_ids.len() {
            return;
        }

        let renumber = |id: &mut u32| {
            let Some(new_id) = new_ids[*id as usize] else {
                return false;
            };
            *id = new_id;
            true
        };
        self.series.shrink_to(2 * self.series.len());
        self.ids.retain(renumber);
        self.postings.retain(|_, ids| {
            ids.retain_mut(renumber);
            !ids.is_empty()
        });
        self.generation += 1;
    }

    /// Returns the entries of the index from a key on.
    pub fn postings(&self, from: Bound<&IndexKey>) -> impl Iterator<Item = (&IndexKey, &Vec<u32>)> {
        self.postings.range((from, Bound::Unbounded))
    }

    /// Returns the number of series that have a label with a value.
    pub fn postings_len(&self, key: &IndexKey) -> usize {
        self.postings.get(key).map_or(0, Vec::len)
    }

    /// Whether one of these series has a chunk in a range.
    pub fn has_samples(&self, ids: &[u32], range: &SelectRange) -> bool {
        let mut chunks = ids
            .iter()
            .flat_map(|id| self.series[*id as usize].all_chunks());
        chunks.any(|chunk| range.overlaps(chunk.min_ms, chunk.max_ms))
    }

    /// Returns the days of each chunk.
    pub fn day_ranges(&self) -> foldhash::HashSet<RangeInclusive<i64>> {
        self.series
            .iter()
            .flat_map(HeadSeries::all_chunks)
            .map(|chunk| chunk.min_ms.div_euclid(DAY_MS)..=chunk.max_ms.div_euclid(DAY_MS))
            .collect()
    }
}
