//! The samples that are not in a block yet, and the series that have had a sample recently.
//!
//! A series stays in the head while it is *active*, also after its samples were flushed. So the head can count the
//! active series, and a flush does not cause every series to be indexed again.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::Bound;
use std::sync::Arc;

use aklight_common::labels::{self, Labels};
use foldhash::HashMap;
use foldhash::fast::RandomState;
use hashbrown::HashTable;

use crate::block::BlockMeta;
use crate::head_chunk::HeadChunk;
use crate::index::{CandidateSeries, LabelMatcher};
use crate::select::SelectRange;
use crate::{TOPIC, TsdbError};

/// A series is active for this many minutes after a sample has arrived.
const ACTIVE_MINUTES: u32 = 60;

/// A query decodes whole chunks, and copies the open one.
const CHUNK_SAMPLES_MAX: u32 = 2048;

/// The memory of a series besides its labels and its samples, in bytes.
const SERIES_OVERHEAD_BYTES: usize = size_of::<HeadSeries>() + 100;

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
}

#[derive(Default)]
pub struct Head {
    /// The id of a series is its index.
    series: Vec<HeadSeries>,
    ids: HashTable<u32>,
    hasher: RandomState,
    postings: BTreeMap<Box<str>, BTreeMap<Box<str>, Vec<u32>>>,
    pub active_by_topic: HashMap<Box<str>, usize>,
    pub active: usize,
    /// No sample after this time belongs to a series that is not active, or is after `newest_ms` of its series.
    pub untracked_until_ms: i64,
    /// The number of samples, and the memory in bytes, that were added since the last flush began.
    pub new_samples: usize,
    pub new_bytes: usize,
}

const fn minute(ms: i64) -> u32 {
    (ms / 60_000) as u32 | 1
}

impl HeadSeries {
    /// Returns the chunks that may have samples in a range, in the order in which they were written.
    pub fn chunks(&self, range: &SelectRange) -> impl Iterator<Item = Arc<HeadChunk>> {
        let is_needed =
            |chunk: &HeadChunk| chunk.count > 0 && range.overlaps(chunk.min_ms, chunk.max_ms);
        let newest = |chunk: &HeadChunk| {
            (range.is_last_only && chunk.max_ms <= *range.times.end())
                .then(|| Arc::new(chunk.only_newest()))
        };
        let closed = self.closed.iter().filter(move |chunk| is_needed(chunk));
        let open = Some(&self.open).filter(|chunk| is_needed(chunk));
        let open = open.map(|chunk| newest(chunk).unwrap_or_else(|| Arc::new(chunk.clone())));
        closed.map(move |chunk| newest(chunk).unwrap_or_else(|| chunk.clone())).chain(open)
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
        self.ids.find(hash, |id| self.series[*id as usize].labels.encoded() == encoded).copied()
    }

    pub fn get(&self, encoded: &str) -> Option<&HeadSeries> {
        Some(&self.series[self.id(self.hasher.hash_one(encoded), encoded)? as usize])
    }

    pub fn has_label(&self, name: &str, value: &str) -> bool {
        self.postings.get(name).is_some_and(|values| values.contains_key(value))
    }

    #[cold]
    fn insert(&mut self, hash: u64, encoded: &str) -> u32 {
        let Self { series, ids, hasher, postings, .. } = self;
        let (id, labels) = (series.len() as u32, Labels::from_encoded(encoded));
        let (open, closed) = Default::default();
        series.push(HeadSeries {
            labels,
            open,
            closed,
            frozen: 0,
            seen_minute: 0,
            newest_ms: i64::MIN,
        });
        ids.insert_unique(hash, id, |id| hasher.hash_one(series[*id as usize].labels.encoded()));
        for (name, value) in labels::decode(encoded) {
            match postings.get_mut(name).and_then(|values| values.get_mut(value)) {
                Some(ids) => ids.push(id),
                None => {
                    drop(postings.entry(name.into()).or_default().insert(value.into(), vec![id]))
                }
            }
        }
        self.new_bytes += SERIES_OVERHEAD_BYTES + encoded.len();
        id
    }

    /// Adds a sample that has arrived at `now_ms`. `push` writes it to a chunk, and returns the memory that it has taken
    /// outside the chunk.
    #[inline]
    pub fn append(
        &mut self,
        encoded: &str,
        ms: i64,
        now_ms: i64,
        push: impl FnOnce(&mut HeadChunk) -> usize,
    ) {
        let hash = self.hasher.hash_one(encoded);
        let id = self.id(hash, encoded).unwrap_or_else(|| self.insert(hash, encoded));
        let series = &mut self.series[id as usize];
        if std::mem::replace(&mut series.seen_minute, minute(now_ms)) == 0 {
            self.active += 1;
            *self.active_by_topic.entry(labels::value(encoded, TOPIC).into()).or_default() += 1;
        }
        let length = series.open.len();
        self.new_bytes += push(&mut series.open) + series.open.len() - length;
        self.new_samples += 1;
        series.newest_ms = series.newest_ms.max(ms);
        if series.open.count >= CHUNK_SAMPLES_MAX {
            series.close_chunk();
        }
    }

    /// Records that blocks have samples which were not appended to this head.
    pub fn add_untracked(&mut self, blocks: &[BlockMeta]) {
        self.untracked_until_ms =
            blocks.iter().map(|block| block.max_ms).fold(self.untracked_until_ms, i64::max);
    }

    /// Stops counting the series that have had no sample for an hour.
    pub fn expire(&mut self, now_ms: i64) {
        let is_expired = |series: &&mut HeadSeries| {
            series.is_active() && series.seen_minute.abs_diff(minute(now_ms)) > ACTIVE_MINUTES
        };
        for series in self.series.iter_mut().filter(is_expired) {
            (series.seen_minute, self.active) = (0, self.active - 1);
            self.untracked_until_ms = self.untracked_until_ms.max(series.newest_ms);
            if let Some(count) = self.active_by_topic.get_mut(series.labels.get(TOPIC)) {
                *count -= 1;
            }
        }
        self.active_by_topic.retain(|_, count| *count > 0);
    }

    /// Begins a flush. Returns all samples, which stay readable until [`Self::remove_frozen`].
    pub fn freeze(&mut self) -> Vec<(Labels, Vec<Arc<HeadChunk>>)> {
        (self.new_samples, self.new_bytes) = (0, 0);
        let freeze = |series: &mut HeadSeries| {
            series.close_chunk();
            series.frozen = series.closed.len() as u32;
            (series.frozen > 0).then(|| (series.labels.clone(), series.closed.clone()))
        };
        self.series.iter_mut().filter_map(freeze).collect()
    }

    /// Ends a flush. Removes its samples, and the series that are no longer needed.
    pub fn remove_frozen(&mut self) {
        let (mut new_ids, mut count) = (Vec::with_capacity(self.series.len()), 0);
        self.series.retain_mut(|series| {
            series.closed = series.closed.split_off(std::mem::take(&mut series.frozen) as usize);
            let is_needed =
                series.is_active() || series.open.count > 0 || !series.closed.is_empty();
            new_ids.push(is_needed.then_some(count));
            count += u32::from(is_needed);
            is_needed
        });
        if count as usize == new_ids.len() {
            return;
        }
        let renumber = |id: &mut u32| new_ids[*id as usize].map(|new| *id = new).is_some();
        self.series.shrink_to(2 * self.series.len());
        self.ids.retain(renumber);
        self.postings.retain(|_, values| {
            values.retain(|_, ids| {
                ids.retain_mut(renumber);
                !ids.is_empty()
            });
            !values.is_empty()
        });
    }

    pub fn select(
        &self,
        matchers: &[LabelMatcher<'_>],
        mut visit: impl FnMut(&HeadSeries) -> Result<(), TsdbError>,
    ) -> Result<(), TsdbError> {
        let candidates =
            CandidateSeries::find(matchers, self.series.len() as u32, |matcher, out| {
                let values = self.postings.get(matcher.name).into_iter();
                for (value, ids) in values.flat_map(|it| {
                    it.range::<str, _>((Bound::Included(matcher.prefix), Bound::Unbounded))
                }) {
                    out.extend_from_slice(if matcher.accepts(value) { ids } else { &[] });
                    if !matcher.may_accept_after(value) {
                        break;
                    }
                }
                Ok(())
            })?;
        let series = candidates.ids.iter().map(|id| &self.series[*id as usize]);
        series.filter(|series| candidates.matches(series.labels.encoded())).try_for_each(&mut visit)
    }

    /// Passes the values of a label to `visit`, or the names of all labels if there is no `name`. Only series that have
    /// samples in `range` count.
    pub fn label_texts(
        &self,
        name: Option<&str>,
        range: &SelectRange,
        visit: &mut dyn FnMut(&str),
    ) {
        let has_samples = |ids: &Vec<u32>| {
            let chunks = ids.iter().map(|id| &self.series[*id as usize]);
            let mut chunks =
                chunks.flat_map(|it| it.closed.iter().map(Arc::as_ref).chain([&it.open]));
            chunks.any(|chunk| chunk.count > 0 && range.overlaps(chunk.min_ms, chunk.max_ms))
        };
        match name {
            Some(name) => self
                .postings
                .get(name)
                .into_iter()
                .flatten()
                .filter(|it| has_samples(it.1))
                .for_each(|it| visit(it.0)),
            None => self
                .postings
                .iter()
                .filter(|it| it.1.values().any(has_samples))
                .for_each(|it| visit(it.0)),
        }
    }

    /// Returns the first and the last day of each chunk.
    pub fn day_ranges(&self) -> foldhash::HashSet<(i64, i64)> {
        let chunks =
            self.series.iter().flat_map(|it| it.closed.iter().map(Arc::as_ref).chain([&it.open]));
        chunks
            .filter(|chunk| chunk.count > 0)
            .map(|chunk| [chunk.min_ms, chunk.max_ms].map(|ms| ms.div_euclid(crate::DAY_MS)).into())
            .collect()
    }
}
