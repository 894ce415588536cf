//! Reduces the samples of topics to the steps of a chart.
//!
//! Each step has the mean, the minimum and the maximum of all its samples, so a short peak is visible in every range.
//! Long steps are aligned with the chunks of the blocks, and are then computed from their summaries.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use aklight_common::Pattern;
use aklight_common::metrics::VALUE;
use aklight_common::sample::{ChartPoint, Summary};
use aklight_partition::StoreError;
use aklight_tsdb::{Samples, SelectedSeries};

use super::HistoryReader;
use super::topics::{TopicSeries, field_of};
use crate::decode::TIME_WINDOW_MS;
use crate::{KIND, kind};

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

/// In a range up to this length, a step may have any length.
const SHORT_RANGE_MS: i64 = 15 * MINUTE_MS;

/// In a longer range, a step is a multiple of the longest of these that is not longer than it.
const STEP_UNITS_MS: [i64; 4] = [MINUTE_MS, 5 * MINUTE_MS, HOUR_MS, 6 * HOUR_MS];

/// The maximum number of lines in a chart, and of points in all of them. A response at this limit has about 10 MB.
const LINES_MAX: usize = 2000;
const POINTS_MAX: usize = 200_000;

/// A request for the values of some topics over a period of time.
#[derive(Debug, Clone)]
pub struct ChartRequest {
    /// The topics.
    pub patterns: Vec<Pattern>,
    /// The fields of their payloads. Each field of each topic is a line.
    pub fields: Vec<String>,
    /// The period in Unix milliseconds, by the broker's clock. It must not be empty.
    pub range: Range<i64>,
    /// The maximum number of steps, at least 1.
    pub points: usize,
    /// How far the clock of the measuring host is behind the broker's, in milliseconds.
    pub clock_offset_ms: i64,
}

/// The response to a [`ChartRequest`].
#[derive(Debug)]
pub struct Chart {
    /// Where the first step begins, in Unix milliseconds.
    pub from: i64,
    /// Where the last step ends. That step may be shorter than the others.
    pub to: i64,
    /// The length of a step in milliseconds.
    pub step: i64,
    /// The lines that have values, ordered by topic.
    pub series: Vec<ChartLine>,
}

/// The values of one field of one topic.
#[derive(Debug)]
pub struct ChartLine {
    /// The topic.
    pub topic: String,
    /// The field.
    pub field: String,
    /// The unit of the field `value`. Other fields have their units in their names.
    pub unit: Option<String>,
    /// The steps that have samples.
    pub points: Vec<ChartPoint>,
}

/// The steps of a line while they are computed.
struct LineSteps<'a> {
    chart: &'a Chart,
    /// What is added to the time of a sample.
    offset_ms: i64,
    steps: BTreeMap<i64, Summary>,
}

impl Chart {
    /// Divides `range` into at most `points` steps.
    fn new(range: &Range<i64>, points: usize) -> Self {
        if range.end - range.start <= SHORT_RANGE_MS {
            return Self::with_unit(range, points, 1);
        }

        let mut chart = Self::with_unit(range, points, MINUTE_MS);
        for unit_ms in STEP_UNITS_MS {
            if chart.step >= unit_ms {
                chart = Self::with_unit(range, points, unit_ms);
            }
        }
        chart
    }

    /// Divides `range` into at most `points` steps that are multiples of `unit_ms`.
    fn with_unit(range: &Range<i64>, points: usize, unit_ms: i64) -> Self {
        let from = range.start - range.start.rem_euclid(unit_ms);
        let step = (range.end - from)
            .cast_unsigned()
            .div_ceil(points as u64)
            .next_multiple_of(unit_ms.cast_unsigned());
        Self {
            from,
            to: range.end,
            step: step.cast_signed(),
            series: Vec::new(),
        }
    }
}

impl LineSteps<'_> {
    /// Returns the times of the samples that the chart shows.
    const fn times(&self) -> RangeInclusive<i64> {
        self.chart.from - self.offset_ms..=self.chart.to - 1 - self.offset_ms
    }

    const fn step_of(&self, ms: i64) -> i64 {
        (ms + self.offset_ms - self.chart.from).div_euclid(self.chart.step)
    }

    fn add(&mut self, summary: Summary) {
        self.steps
            .entry(self.step_of(summary.first_ms))
            .and_modify(|step| *step = step.merge(summary))
            .or_insert(summary);
    }

    fn add_samples(
        &mut self,
        reader: &HistoryReader,
        series: &SelectedSeries,
    ) -> Result<(), StoreError> {
        let times = self.times();
        let mut samples = Samples::default();
        let chunks = series.chunks(&times)?;
        for (index, info) in chunks.infos.iter().enumerate() {
            let is_in_one_step = self.step_of(info.first_ms) == self.step_of(info.last_ms)
                && times.contains(&info.last_ms);
            if is_in_one_step && let Some(summary) = info.summary {
                self.add(summary);
                continue;
            }

            reader.charge(0)?;
            chunks.decode(index, &mut samples)?;
            samples.retain(&times);
            let mut rest = samples
                .iter()
                .filter(|(_, value)| value.is_finite())
                .peekable();
            while let Some(&(ms, _)) = rest.peek() {
                let end_ms = times.start() + (self.step_of(ms) + 1) * self.chart.step;
                let in_step = std::iter::from_fn(|| rest.next_if(|(ms, _)| *ms < end_ms));
                if let Some(summary) = Summary::from_samples(in_step) {
                    self.add(summary);
                }
            }
        }
        Ok(())
    }

    fn points(&self) -> Vec<ChartPoint> {
        self.steps
            .iter()
            .map(|(step, summary)| {
                let start_ms = self.chart.from + step * self.chart.step;
                // Rounding may put the mean just outside its bounds, and the sum may overflow.
                let mean = rounded(summary.sum / summary.count as f64)
                    .min(summary.max)
                    .max(summary.min);
                ChartPoint {
                    start_ms,
                    mean,
                    min: summary.min,
                    max: summary.max,
                }
            })
            .collect()
    }
}

/// Rounds to three decimals, because a chart shows no more, and rounding shortens the response. A number below 0.1
/// keeps three digits, so that a latency in seconds does not become 0. A number that would overflow is returned
/// unchanged.
fn rounded(value: f64) -> f64 {
    let scale = 10_f64.powf((2.0 - value.abs().log10().floor()).max(3.0));
    let scaled = (value * scale).round();
    if scaled.is_finite() {
        scaled / scale
    } else {
        value
    }
}

impl TopicSeries {
    fn find(&self, field: &str, kind: &str) -> Option<&SelectedSeries> {
        self.series
            .iter()
            .find(|series| field_of(series) == field && series.labels.get(KIND) == kind)
    }

    /// Returns the last value of the field `unit` in a range.
    fn last_unit(&self, times: &RangeInclusive<i64>) -> Result<Option<String>, StoreError> {
        let Some(series) = self.find("unit", kind::JSON) else {
            return Ok(None);
        };
        let last = series.last(times)?;
        Ok(last
            .values
            .first()
            .and_then(|value| serde_json::from_slice(last.object(*value)).ok()))
    }
}

impl HistoryReader {
    /// Computes a chart.
    ///
    /// # Errors
    /// `Invalid` if it would have too many lines, and the errors of every query.
    pub fn chart(&self, request: &ChartRequest) -> Result<Chart, StoreError> {
        let ChartRequest {
            patterns,
            fields,
            range,
            points,
            ..
        } = request;

        // The samples of a host whose clock is further off have the time of their arrival.
        let offset_ms = if TIME_WINDOW_MS.contains(&request.clock_offset_ms.saturating_neg()) {
            request.clock_offset_ms
        } else {
            0
        };
        let slack_ms = if range.end - range.start > SHORT_RANGE_MS {
            STEP_UNITS_MS[3]
        } else {
            0
        };
        let times = range.start - slack_ms - offset_ms..=range.end - 1 - offset_ms;
        let is_needed =
            |field: &str| field == "unit" || fields.iter().any(|requested| requested == field);
        let topics = self.topics(patterns, &is_needed, &times.clone().into())?;

        let has_line = |topic: &TopicSeries, field: &str| topic.find(field, kind::NUMBER).is_some();
        let count: usize = topics
            .values()
            .map(|topic| fields.iter().filter(|field| has_line(topic, field)).count())
            .sum();
        if count > LINES_MAX {
            return Err(StoreError::Invalid(format!(
                "this request selects {count} series, but the limit is {LINES_MAX}: use a narrower pattern, or fewer fields"
            )));
        }

        let chart = Chart::new(range, (*points).min(POINTS_MAX / count.max(1)));
        let mut metadata = self.metadata_of(&topics, *times.start())?;
        let mut series = Vec::new();
        for (topic, stored) in &topics {
            for field in fields {
                let mut line = LineSteps {
                    chart: &chart,
                    offset_ms,
                    steps: BTreeMap::new(),
                };
                if let Some(numbers) = stored.find(field, kind::NUMBER) {
                    line.add_samples(self, numbers)?;
                }
                if line.steps.is_empty() {
                    continue;
                }

                let unit = if field != VALUE {
                    None
                } else if let Some(labels) = &stored.labels {
                    Some(metadata.of_series(labels)?.unit)
                } else {
                    stored.last_unit(&times)?
                };
                series.push(ChartLine {
                    topic: topic.clone(),
                    field: field.clone(),
                    unit,
                    points: line.points(),
                });
            }
        }
        Ok(Chart { series, ..chart })
    }
}
