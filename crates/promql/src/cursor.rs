//! Finds the samples of one series for each step of a query, and decodes only the chunks that are needed.
//!
//! A window is open on the left: it has the samples after its start, up to and including its end.

use std::ops::Range;

use aklight_common::sample::{ChunkInfo, Summary, Value, is_stale};

use crate::data::{Error, FloatColumns, Querier, Sample, SeriesChunks};

/// The decoded samples of consecutive chunks.
#[derive(Default)]
struct ChunkBuffer {
    samples: Vec<Sample>,
    chunks: Range<usize>,
    /// The most memory that the buffer has taken, in bytes.
    charged: usize,
}

/// The buffers of a [`SeriesCursor`], which are reused for all series of a selector.
#[derive(Default)]
pub struct CursorBuffers {
    window: ChunkBuffer,
    /// The first chunk of a window, and one of its other chunks.
    edges: [ChunkBuffer; 2],
    floats: FloatBuffer,
}

/// The decoded samples of consecutive chunks of a series that has only numbers, without staleness markers.
#[derive(Default)]
struct FloatBuffer {
    columns: FloatColumns,
    /// The index of each sample that is lower than its predecessor, in ascending order.
    resets: Vec<usize>,
    chunks: Range<usize>,
    /// The most memory that the buffer has taken, in bytes.
    charged: usize,
}

/// The samples of a window in a series that has only numbers.
pub struct FloatWindow<'a> {
    pub times: &'a [i64],
    pub values: &'a [f64],
    /// The indexes of the samples after a counter reset. They count from `first_index` before the window.
    resets: &'a [usize],
    first_index: usize,
}

impl FloatWindow<'_> {
    /// Returns the values that are followed by a lower one.
    pub fn values_before_resets(&self) -> impl Iterator<Item = f64> {
        let start = self
            .resets
            .partition_point(|index| *index <= self.first_index);
        self.resets[start..]
            .iter()
            .map(|index| index - self.first_index)
            .take_while(|index| *index < self.values.len())
            .map(|index| self.values[index - 1])
    }
}

impl FloatBuffer {
    fn reset(&mut self, index: usize) {
        self.remove_first(self.columns.times.len());
        self.chunks = index..index;
    }

    fn remove_first(&mut self, count: usize) {
        self.columns.times.drain(..count);
        self.columns.values.drain(..count);
        self.resets.retain(|index| *index > count);
        for index in &mut self.resets {
            *index -= count;
        }
    }

    /// Makes the buffer hold at least these chunks, and drops the earlier ones.
    #[inline]
    fn load(
        &mut self,
        series: &dyn SeriesChunks,
        chunks: Range<usize>,
        querier: &dyn Querier,
    ) -> Result<(), Error> {
        if !self.chunks.contains(&chunks.start) {
            self.reset(chunks.start);
        } else if chunks.start > self.chunks.start {
            let first_ms = series.infos()[chunks.start].first_ms;
            self.remove_first(self.columns.times.partition_point(|ms| *ms < first_ms));
            self.chunks.start = chunks.start;
        }

        while self.chunks.end < chunks.end {
            let start = self.columns.times.len();
            series.decode_floats(self.chunks.end, &mut self.columns)?;
            self.index_from(start);
            self.chunks.end += 1;

            let bytes = 2
                * (size_of_val(&self.columns.times[..])
                    + size_of_val(&self.columns.values[..])
                    + size_of_val(&self.resets[..]));
            querier.charge(bytes.saturating_sub(self.charged))?;
            self.charged = self.charged.max(bytes);
        }
        Ok(())
    }

    /// Removes the staleness markers among the samples from `start` on, and finds their resets.
    fn index_from(&mut self, start: usize) {
        let FloatColumns { times, values } = &mut self.columns;
        // A staleness marker is a NaN, and so is not in order either.
        let is_ordered = values[start.saturating_sub(1)..]
            .array_windows()
            .fold(true, |is_ordered, [previous, value]| {
                is_ordered & (previous <= value)
            });
        if is_ordered && values.len() > 1 {
            return;
        }

        let mut end = start;
        for index in start..values.len() {
            if is_stale(values[index]) {
                continue;
            }
            if end > 0 && values[index] < values[end - 1] {
                self.resets.push(end);
            }
            times[end] = times[index];
            values[end] = values[index];
            end += 1;
        }
        times.truncate(end);
        values.truncate(end);
    }
}

/// Reads one series. It is fast if the times that it is asked for do not decrease.
pub struct SeriesCursor<'a> {
    series: &'a dyn SeriesChunks,
    infos: &'a [ChunkInfo],
    querier: &'a dyn Querier,
    buffers: &'a mut CursorBuffers,
    /// The chunks and the samples of the previous window.
    previous_chunks: Range<usize>,
    previous_samples: Range<usize>,
}

/// What happens to the staleness markers of a chunk when it is loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StaleMarkers {
    Keep,
    Skip,
}

impl ChunkBuffer {
    fn reset(&mut self, index: usize) {
        self.samples.clear();
        self.chunks = index..index;
    }

    /// Makes the buffer hold at least these chunks, and drops the earlier ones.
    #[inline]
    fn load(
        &mut self,
        series: &dyn SeriesChunks,
        chunks: Range<usize>,
        stale_markers: StaleMarkers,
        querier: &dyn Querier,
    ) -> Result<&[Sample], Error> {
        if !self.chunks.contains(&chunks.start) {
            self.reset(chunks.start);
        } else if chunks.start > self.chunks.start {
            let first_ms = series.infos()[chunks.start].first_ms;
            let earlier = self.samples.partition_point(|sample| sample.ms < first_ms);
            self.samples.drain(..earlier);
            self.chunks.start = chunks.start;
        }

        while self.chunks.end < chunks.end {
            let start = self.samples.len();
            series.decode(self.chunks.end, &mut self.samples)?;
            if stale_markers == StaleMarkers::Skip
                && self.samples[start..]
                    .iter()
                    .any(|sample| sample.value.is_stale())
            {
                self.samples
                    .extract_if(start.., |sample| sample.value.is_stale())
                    .for_each(drop);
            }
            self.chunks.end += 1;

            let histogram_bytes = self
                .samples
                .last()
                .and_then(|sample| sample.value.histogram())
                .map(|histogram| histogram.memory_bytes());
            let bytes = self.samples.len()
                * (2 * size_of::<Sample>() + histogram_bytes.unwrap_or_default());
            querier.charge(bytes.saturating_sub(self.charged))?;
            self.charged = self.charged.max(bytes);
        }
        Ok(&self.samples)
    }
}

fn within(samples: &[Sample], start_ms: i64, end_ms: i64) -> &[Sample] {
    let samples = &samples[..samples.partition_point(|sample| sample.ms <= end_ms)];
    &samples[samples.partition_point(|sample| sample.ms <= start_ms)..]
}

/// Like `partition_point`, but tries `previous` and the index after it first. A step rarely moves a window further.
#[inline]
fn seek<T>(items: &[T], previous: usize, is_before: impl Fn(&T) -> bool) -> usize {
    match items.get(previous.wrapping_sub(1)..) {
        Some([before, rest @ ..]) if is_before(before) => match rest {
            [next, ..] if !is_before(next) => previous,
            [_, next, ..] if !is_before(next) => previous + 1,
            _ => previous + rest.partition_point(is_before),
        },
        _ => items.partition_point(is_before),
    }
}

impl<'a> SeriesCursor<'a> {
    pub fn new(
        series: &'a dyn SeriesChunks,
        querier: &'a dyn Querier,
        buffers: &'a mut CursorBuffers,
    ) -> Self {
        for buffer in &mut buffers.edges {
            buffer.reset(0);
        }
        buffers.window.reset(0);
        buffers.floats.reset(0);

        Self {
            series,
            infos: series.infos(),
            querier,
            buffers,
            previous_chunks: 0..0,
            previous_samples: 0..0,
        }
    }

    /// Returns the chunks that overlap a window.
    #[inline]
    fn chunks(&mut self, start_ms: i64, end_ms: i64) -> Range<usize> {
        let Range { start, end } = &mut self.previous_chunks;
        *end = seek(self.infos, *end, |info| info.first_ms <= end_ms);
        *start = seek(&self.infos[..*end], *start, |info| info.last_ms <= start_ms);
        *start..*end
    }

    /// Returns the latest sample at or before `ms` within the lookback delta, unless it is a staleness marker.
    pub fn latest(&mut self, ms: i64) -> Result<Option<Sample>, Error> {
        let start_ms = ms - self.series.lookback_ms();
        for index in self.chunks(start_ms, ms).rev() {
            if let Some(summary) = self.infos[index].summary
                && summary.last_ms <= ms
            {
                return Ok(Some(Sample {
                    ms: summary.last_ms,
                    value: Value::Float(summary.last),
                }));
            }

            let samples = self.buffers.window.load(
                self.series,
                index..index + 1,
                StaleMarkers::Keep,
                self.querier,
            )?;
            let end = &mut self.previous_samples.end;
            *end = seek(samples, *end, |sample| sample.ms <= ms);
            if let Some(last) = samples[..*end].last() {
                return Ok((last.ms > start_ms && !last.value.is_stale()).then(|| last.clone()));
            }
        }
        Ok(None)
    }

    /// Returns the samples of a window, without staleness markers.
    #[inline]
    pub fn window(&mut self, start_ms: i64, end_ms: i64) -> Result<&[Sample], Error> {
        let chunks = self.chunks(start_ms, end_ms);
        if chunks.is_empty() {
            return Ok(&[]);
        }

        let samples =
            self.buffers
                .window
                .load(self.series, chunks, StaleMarkers::Skip, self.querier)?;
        let Range { start, end } = &mut self.previous_samples;
        *end = seek(samples, *end, |sample| sample.ms <= end_ms);
        *start = seek(&samples[..*end], *start, |sample| sample.ms <= start_ms);
        Ok(&samples[*start..*end])
    }

    /// Like [`Self::window`], for a series that [has only numbers](SeriesChunks::has_floats).
    #[inline]
    pub fn float_window(&mut self, start_ms: i64, end_ms: i64) -> Result<FloatWindow<'_>, Error> {
        let chunks = self.chunks(start_ms, end_ms);
        let buffer = &mut self.buffers.floats;
        if !chunks.is_empty() {
            buffer.load(self.series, chunks, self.querier)?;
        }

        let FloatColumns { times, values } = &buffer.columns;
        let Range { start, end } = &mut self.previous_samples;
        *end = seek(times, *end, |ms| *ms <= end_ms);
        *start = seek(&times[..*end], *start, |ms| *ms <= start_ms);
        Ok(FloatWindow {
            times: &times[*start..*end],
            values: &values[*start..*end],
            resets: &buffer.resets,
            first_index: *start,
        })
    }

    /// Returns the times at which a window of this length, or the lookback delta, can end and have a sample.
    pub fn lifetime(&self, range_ms: i64) -> Range<i64> {
        match (self.infos.first(), self.infos.last()) {
            (Some(first), Some(last)) => first.first_ms..last.last_ms.saturating_add(range_ms),
            _ => 0..0,
        }
    }

    /// Whether a window of this length can contain a whole chunk that has a summary.
    pub fn has_summaries(&self, range_ms: i64) -> bool {
        self.infos
            .iter()
            .any(|info| info.summary.is_some() && info.last_ms - info.first_ms < range_ms)
    }

    /// Returns the summary of a window, for which only the chunks at its ends are decoded. Returns `None` if the window
    /// has no samples, or if their summary is not reliable.
    pub fn summary(&mut self, start_ms: i64, end_ms: i64) -> Result<Option<Summary>, Error> {
        let chunks = self.chunks(start_ms, end_ms);
        let mut total = None::<Summary>;
        for index in chunks.clone() {
            let summary = match self.infos[index].summary {
                Some(summary) if summary.first_ms > start_ms && summary.last_ms <= end_ms => {
                    Some(summary)
                }
                _ => {
                    let buffer = &mut self.buffers.edges[usize::from(index > chunks.start)];
                    let samples = buffer.load(
                        self.series,
                        index..index + 1,
                        StaleMarkers::Skip,
                        self.querier,
                    )?;
                    let floats = within(samples, start_ms, end_ms)
                        .iter()
                        .map(|sample| (sample.ms, sample.value.float().unwrap_or(f64::NAN)));
                    Summary::from_samples(floats)
                }
            };
            total = match (total, summary) {
                (Some(earlier), Some(later)) => Some(earlier.merge(later)),
                (earlier, later) => earlier.or(later),
            };
        }
        Ok(total.filter(Summary::is_reliable))
    }
}
