//! Collects the series that a query selects in the heads and blocks of one or more stores, and merges their samples.
//!
//! A selection holds its blocks and a copy of its part of the head. So it is not affected by later appends, flushes,
//! compactions or retention.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use aklight_common::budget::{Budget, BudgetError};
use aklight_common::labels::Labels;
use aklight_common::sample::ChunkInfo;
use foldhash::HashMap;

use crate::block::{Block, ChunkMeta};
use crate::head_chunk::HeadChunk;
use crate::imported_chunks::ImportedChunks;
use crate::samples::Samples;
use crate::{DAY_MS, TsdbError};

/// The most memory that a read may decode at once, in bytes. A block can hold hundreds of times its own size.
pub const DECODED_BYTES_MAX: usize = 128 << 20;

/// The samples that are needed of each series.
#[derive(Debug, Clone)]
pub struct SelectRange {
    /// Their times in Unix milliseconds.
    pub times: RangeInclusive<i64>,
    /// Whether the last of these samples is enough. Others may then be left out.
    pub is_last_only: bool,
}

impl SelectRange {
    pub(crate) const fn overlaps(&self, min_ms: i64, max_ms: i64) -> bool {
        min_ms <= *self.times.end() && max_ms >= *self.times.start()
    }
}

impl From<RangeInclusive<i64>> for SelectRange {
    fn from(times: RangeInclusive<i64>) -> Self {
        Self {
            times,
            is_last_only: false,
        }
    }
}

/// A place that has samples of a series.
#[derive(Clone)]
pub enum SeriesPart {
    Block(Arc<Block>, u32),
    Head(Arc<HeadChunk>),
    Imported(Arc<ImportedChunks>),
}

/// A series whose samples are not read yet.
#[derive(Clone)]
pub struct SelectedSeries {
    /// The labels.
    pub labels: Labels,
    /// For each store, in the order in which the samples were appended.
    pub(crate) parts: Vec<SeriesPart>,
    /// The times whose samples are left out when the series is read.
    pub deleted: Vec<RangeInclusive<i64>>,
}

/// The series that were selected so far.
pub struct SeriesSet {
    pub(crate) range: SelectRange,
    series: Vec<SelectedSeries>,
    indexes: HashMap<Labels, usize>,
    pub(crate) budget: Budget,
}

impl SeriesSet {
    /// Creates an empty set, whose memory and whose selections use a budget.
    #[must_use]
    pub fn new(range: SelectRange, budget: Budget) -> Self {
        Self {
            range,
            series: Vec::new(),
            indexes: HashMap::default(),
            budget,
        }
    }

    pub(crate) fn add(&mut self, labels: &str, part: SeriesPart) -> Result<(), TsdbError> {
        let mut bytes = 2 * size_of::<SeriesPart>();
        if let SeriesPart::Head(chunk) = &part {
            bytes += size_of::<HeadChunk>() + chunk.copy_bytes();
        }

        match self.indexes.get(labels) {
            Some(index) => {
                let parts = &mut self.series[*index].parts;
                // Without this, the last samples of all time would take memory for each series and each day.
                if let SeriesPart::Block(block, _) = &part
                    && self.range.is_last_only
                    && block.meta.max_ms <= *self.range.times.end()
                {
                    let is_earlier = |part: &mut SeriesPart| match part {
                        SeriesPart::Block(other, _) => other.meta.max_ms < block.meta.min_ms,
                        _ => false,
                    };
                    if parts.extract_if(.., is_earlier).count() > 0 {
                        bytes = 0;
                    }
                }
                parts.push(part);
            }
            None => {
                let labels = Labels::from_encoded(labels);
                bytes += 2 * size_of::<SelectedSeries>() + labels.encoded().len();
                self.indexes.insert(labels.clone(), self.series.len());
                self.series.push(SelectedSeries {
                    labels,
                    parts: vec![part],
                    deleted: Vec::new(),
                });
            }
        }
        Ok(self.budget.charge(bytes)?)
    }

    /// Returns the series, in no particular order.
    #[must_use]
    pub fn into_series(self) -> Vec<SelectedSeries> {
        self.series
    }
}

enum ChunkSource<'a> {
    Block(&'a Block, ChunkMeta),
    Imported(&'a ImportedChunks, ChunkMeta),
    /// A range of the decoded samples of the head.
    Head(Range<usize>),
}

impl ChunkSource<'_> {
    /// Returns the memory that decoding takes, in bytes. The objects of the head are shared.
    fn decoded_bytes(&self) -> usize {
        const SAMPLE_BYTES: usize = size_of::<i64>() + size_of::<f64>();
        match self {
            Self::Block(_, chunk) | Self::Imported(_, chunk) => {
                chunk.count * SAMPLE_BYTES + chunk.objects_bytes()
            }
            Self::Head(indexes) => indexes.len() * SAMPLE_BYTES,
        }
    }
}

/// A chunk as it is stored. It may overlap others.
struct StoredChunk<'a> {
    /// Of two samples with the same time, the one from the chunk with the lower number is read.
    precedence: usize,
    info: ChunkInfo,
    source: ChunkSource<'a>,
}

/// The samples of a series, in chunks that are ordered by time and do not overlap.
pub struct SeriesChunks<'a> {
    /// Describes the chunks.
    pub infos: Vec<ChunkInfo>,
    /// The stored chunks, ordered by their first time.
    sources: Vec<StoredChunk<'a>>,
    /// For each chunk, the end of its stored chunks in `sources`. It has several if they overlap.
    ends: Vec<usize>,
    head: Samples,
}

/// How much of a stored chunk a read needs.
enum ChunkUse {
    Whole,
    /// Some of its samples may be deleted.
    Part,
    Nothing,
}

impl SelectedSeries {
    fn chunk_use(&self, range: &SelectRange, chunk: ChunkInfo) -> ChunkUse {
        let ChunkInfo {
            first_ms, last_ms, ..
        } = chunk;
        let covers =
            |times: &RangeInclusive<i64>| times.contains(&first_ms) && times.contains(&last_ms);
        let overlaps =
            |times: &RangeInclusive<i64>| *times.start() <= last_ms && *times.end() >= first_ms;
        if !range.overlaps(first_ms, last_ms) || self.deleted.iter().any(covers) {
            ChunkUse::Nothing
        } else if self.deleted.iter().any(overlaps) {
            ChunkUse::Part
        } else {
            ChunkUse::Whole
        }
    }

    /// Returns the chunks that overlap a range. They may also have samples outside it.
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn chunks(&self, range: &RangeInclusive<i64>) -> Result<SeriesChunks<'_>, TsdbError> {
        let range = SelectRange::from(range.clone());
        let mut sources = Vec::new();
        let mut add_source = |info, source| {
            sources.push(StoredChunk {
                precedence: sources.len(),
                info,
                source,
            });
        };

        // The chunks that are deleted in part are decoded like those of the head, so that their bounds are exact.
        let mut head = Samples::default();
        for part in &self.parts {
            match part {
                SeriesPart::Head(chunk) if range.overlaps(chunk.min_ms, chunk.max_ms) => {
                    chunk.decode(&mut head)
                }
                SeriesPart::Block(block, id)
                    if range.overlaps(block.meta.min_ms, block.meta.max_ms) =>
                {
                    let mut cursor = block.cursor()?;
                    let (_, encoded_chunks) = cursor.get(*id)?;
                    for chunk in block.chunks(encoded_chunks) {
                        let chunk = chunk?;
                        match self.chunk_use(&range, chunk.info) {
                            ChunkUse::Whole => {
                                add_source(chunk.info, ChunkSource::Block(block, chunk))
                            }
                            ChunkUse::Part => block.decode(&chunk, &mut head)?,
                            ChunkUse::Nothing => {}
                        }
                    }
                }
                SeriesPart::Imported(imported) => {
                    for chunk in &imported.chunks {
                        match self.chunk_use(&range, chunk.info) {
                            ChunkUse::Whole => {
                                add_source(chunk.info, ChunkSource::Imported(imported, *chunk))
                            }
                            ChunkUse::Part => imported.decode(chunk, &mut head)?,
                            ChunkUse::Nothing => {}
                        }
                    }
                }
                _ => {}
            }
        }

        head.retain_unordered(|ms| {
            range.times.contains(ms) && !self.deleted.iter().any(|times| times.contains(ms))
        });
        head.normalize();
        // The head is divided into days. Otherwise one late sample would make it overlap every chunk since then.
        for indexes in days(&head.times) {
            let info = ChunkInfo {
                first_ms: head.times[indexes.start],
                last_ms: head.times[indexes.end - 1],
                summary: None,
            };
            add_source(info, ChunkSource::Head(indexes));
        }
        Ok(SeriesChunks::new(sources, head))
    }

    /// Returns a time in a range before which the series has no sample there, or `None` if it has none at all there.
    #[must_use]
    pub fn first_ms(&self, range: &RangeInclusive<i64>) -> Option<i64> {
        let bounds = self.parts.iter().map(|part| match part {
            SeriesPart::Block(block, _) => (block.meta.min_ms, block.meta.max_ms),
            SeriesPart::Head(chunk) => (chunk.min_ms, chunk.max_ms),
            SeriesPart::Imported(imported) => {
                let infos = imported
                    .chunks
                    .iter()
                    .map(|chunk| chunk.info)
                    .filter(|info| info.last_ms >= *range.start());
                infos
                    .map(|info| (info.first_ms, info.last_ms))
                    .min()
                    .unwrap_or((i64::MAX, i64::MIN))
            }
        });
        bounds
            .filter(|(_, max_ms)| max_ms >= range.start())
            .map(|(min_ms, _)| min_ms.max(*range.start()))
            .min()
            .filter(|ms| ms <= range.end())
    }

    /// Returns about how much memory a clone takes, in bytes.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        self.parts.len() * size_of::<SeriesPart>()
    }

    /// Returns all samples in a range, ordered by time.
    ///
    /// # Errors
    /// When a block cannot be read, or the samples exceed [`DECODED_BYTES_MAX`].
    pub fn samples(&self, range: &RangeInclusive<i64>) -> Result<Samples, TsdbError> {
        self.samples_within(range, &Budget::from_bytes(DECODED_BYTES_MAX))
    }

    /// Like [`Self::samples`], and charges them to a budget.
    ///
    /// # Errors
    /// When a block cannot be read, or the budget is exhausted.
    pub fn samples_within(
        &self,
        range: &RangeInclusive<i64>,
        budget: &Budget,
    ) -> Result<Samples, TsdbError> {
        let chunks = self.chunks(range)?;
        let all = 0..chunks.sources.len();
        budget.charge(chunks.decoded_bytes(all.clone()))?;

        let mut samples = Samples::default();
        chunks.append(all, &mut samples)?;
        samples.retain(range);
        Ok(samples)
    }

    /// Returns the last time of the longest beginning of a range whose samples take about `bytes_max` of memory. The
    /// chunks that have the first time of the range do not count.
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn window_end(
        &self,
        range: &RangeInclusive<i64>,
        bytes_max: usize,
    ) -> Result<i64, TsdbError> {
        let mut bytes = 0;
        for StoredChunk { info, source, .. } in self.chunks(range)?.sources {
            if info.first_ms > *range.start() {
                bytes += source.decoded_bytes();
            }
            if bytes > bytes_max {
                return Ok(info.first_ms - 1);
            }
        }
        Ok(*range.end())
    }

    /// Returns the last sample in a range, if there is one.
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn last(&self, range: &RangeInclusive<i64>) -> Result<Samples, TsdbError> {
        self.chunks(range)?.last(range)
    }

    /// Returns the time of [`Self::last`].
    pub(crate) fn last_ms(&self, range: &RangeInclusive<i64>) -> Result<Option<i64>, TsdbError> {
        let mut chunks = self.chunks(range)?;
        for stored in &mut chunks.sources {
            if let ChunkSource::Block(_, chunk) = &mut stored.source {
                chunk.omit_values();
            }
        }
        Ok(chunks.last(range)?.times.pop())
    }
}

/// Divides ordered times into the ranges that belong to one day.
pub fn days(times: &[i64]) -> impl Iterator<Item = Range<usize>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let start = end;
        let day = times.get(end)?.div_euclid(DAY_MS);
        end += times[start..].partition_point(|ms| ms.div_euclid(DAY_MS) == day);
        Some(start..end)
    })
}

impl<'a> SeriesChunks<'a> {
    /// Orders the stored chunks, and combines those that overlap.
    fn new(mut sources: Vec<StoredChunk<'a>>, head: Samples) -> Self {
        sources.sort_by_key(|stored| stored.info.first_ms);

        let mut infos = Vec::<ChunkInfo>::new();
        let mut ends = Vec::new();
        for (index, stored) in sources.iter().enumerate() {
            if let Some(last) = infos.last_mut()
                && last.last_ms >= stored.info.first_ms
            {
                last.last_ms = last.last_ms.max(stored.info.last_ms);
                // The summaries of overlapping chunks would count equal times twice.
                last.summary = None;
                ends.pop();
            } else {
                infos.push(stored.info);
            }
            ends.push(index + 1);
        }

        Self {
            infos,
            sources,
            ends,
            head,
        }
    }

    /// Replaces the content of `out` by the samples of a chunk.
    ///
    /// # Errors
    /// When a block cannot be read, or the samples exceed [`DECODED_BYTES_MAX`].
    pub fn decode(&self, index: usize, out: &mut Samples) -> Result<(), TsdbError> {
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        let sources = start..self.ends[index];
        if self.decoded_bytes(sources.clone()) > DECODED_BYTES_MAX {
            return Err(BudgetError::Memory(DECODED_BYTES_MAX).into());
        }
        out.clear();
        self.append(sources, out)
    }

    fn last(&self, range: &RangeInclusive<i64>) -> Result<Samples, TsdbError> {
        let mut samples = Samples::default();
        for index in (0..self.infos.len()).rev() {
            self.decode(index, &mut samples)?;
            samples.retain(range);
            if let Some(&ms) = samples.times.last() {
                samples.retain(&(ms..=ms));
                break;
            }
        }
        Ok(samples)
    }

    fn decoded_bytes(&self, sources: Range<usize>) -> usize {
        self.sources[sources]
            .iter()
            .map(|stored| stored.source.decoded_bytes())
            .sum()
    }

    fn append(&self, sources: Range<usize>, out: &mut Samples) -> Result<(), TsdbError> {
        let mut sources: Vec<_> = self.sources[sources].iter().collect();
        sources.sort_unstable_by_key(|stored| stored.precedence);
        for stored in &sources {
            match &stored.source {
                ChunkSource::Block(block, chunk) => block.decode(chunk, out)?,
                ChunkSource::Imported(imported, chunk) => imported.decode(chunk, out)?,
                ChunkSource::Head(indexes) => {
                    out.times
                        .extend_from_slice(&self.head.times[indexes.clone()]);
                    out.values
                        .extend_from_slice(&self.head.values[indexes.clone()]);
                    out.add_objects(out.times.len() - indexes.len(), &self.head.objects);
                }
            }
        }

        if sources.len() > 1 {
            out.normalize();
        }
        Ok(())
    }
}
