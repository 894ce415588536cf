//! Finds the samples of one series for each step of a query, and decodes only the chunks that are needed.
//!
//! A window is open on the left: it has the samples after its start, up to and including its end.

use std::ops::Range;

use aklight_common::sample::{ChunkInfo, Summary, Value};

use crate::data::{Error, Querier, Sample, SeriesChunks};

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
