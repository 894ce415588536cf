//! Tests the parser and the evaluator with samples in memory.

mod promqltest;
mod queries;

use std::cell::Cell;

use aklight_common::budget::Budget;
use aklight_common::sample::{ChunkInfo, Summary};
use aklight_promql::{Error, Querier, Sample, SelectRequest, Series, SeriesChunks, SeriesVisitor};

const BYTES_MAX: usize = 128 << 20;

struct MemoryQuerier<'a> {
    /// The samples of each series are ordered by time.
    series: &'a [Series],
    chunk_samples: usize,
    budget: Budget,
    has_read_histogram: Cell<bool>,
}

struct Chunks<'a>(Vec<&'a [Sample]>, Vec<ChunkInfo>);

impl<'a> MemoryQuerier<'a> {
    /// Creates a querier whose chunks have this many samples, and summaries where they can.
    fn new(series: &'a [Series], chunk_samples: usize) -> Self {
        Self {
            series,
            chunk_samples,
            budget: Budget::from_bytes(BYTES_MAX),
            has_read_histogram: Cell::new(false),
        }
    }
}

impl SeriesChunks for Chunks<'_> {
    fn infos(&self) -> &[ChunkInfo] {
        &self.1
    }

    fn decode(&self, index: usize, out: &mut Vec<Sample>) -> Result<(), Error> {
        out.extend_from_slice(self.0[index]);
        Ok(())
    }
}

impl Querier for MemoryQuerier<'_> {
    fn select(&self, request: &SelectRequest<'_>, visit: SeriesVisitor<'_>) -> Result<(), Error> {
        let is_selected = |series: &&Series| {
            request
                .matchers
                .iter()
                .all(|matcher| matcher.matches(&series.labels))
        };
        self.series
            .iter()
            .filter(is_selected)
            .try_for_each(|Series { labels, samples }| {
                let samples =
                    &samples[..samples.partition_point(|sample| sample.ms <= *request.range.end())];
                let samples = &samples
                    [samples.partition_point(|sample| sample.ms < *request.range.start())..];
                let samples = &samples[if request.is_last_only {
                    samples.len().saturating_sub(1)
                } else {
                    0
                }..];
                self.has_read_histogram.update(|had| {
                    had || samples
                        .iter()
                        .any(|sample| sample.value.histogram().is_some())
                });

                let chunks: Vec<_> = samples.chunks(self.chunk_samples).collect();
                let info = |chunk: &&[Sample]| {
                    let floats = chunk
                        .iter()
                        .map(|sample| (sample.ms, sample.value.float().unwrap_or(f64::NAN)));
                    let summary = Summary::from_samples(floats).filter(Summary::is_reliable);
                    ChunkInfo {
                        first_ms: chunk[0].ms,
                        last_ms: chunk[chunk.len() - 1].ms,
                        summary,
                    }
                };
                let infos = chunks.iter().map(info).collect();
                visit(labels.clone(), &Chunks(chunks, infos))
            })
    }

    fn budget(&self) -> &Budget {
        &self.budget
    }
}
