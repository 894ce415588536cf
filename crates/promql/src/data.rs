//! The input and output types of the evaluator: samples, steps, result series and errors.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use aklight_common::budget::{Budget, BudgetError};
use aklight_common::labels::Labels;
use aklight_common::sample::{ChunkInfo, Value};

use crate::matcher::Matcher;

/// The lookback delta: the maximum age of a sample that an instant selector returns. Same default as Prometheus.
pub const LOOKBACK_MS: i64 = 300_000;

/// The maximum number of warnings, and of infos, in a result. Prometheus has the same limit.
const ANNOTATIONS_MAX: usize = 10;

/// The maximum number of time steps in a query. Prometheus has the same limit, and Grafana stays within it.
const STEPS_MAX: i64 = 11_000;

/// The maximum number of steps of a subquery: two months at the default step.
const SUBQUERY_STEPS_MAX: i64 = 100_000;

/// Times and durations are within this many milliseconds of zero, about 30,000 years. So their sums cannot overflow.
pub(crate) const MS_MAX: i64 = 1_000_000_000_000_000;

/// The reason why a query has no result.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The query or its steps are not valid, whatever the data is.
    #[error("{0}")]
    Invalid(String),
    /// The query cannot be evaluated for this data, or it exceeds a limit.
    #[error("{0}")]
    Failed(String),
    /// The [`Querier`] has failed.
    #[error(transparent)]
    Querier(Box<dyn std::error::Error + Send + Sync>),
}

impl From<BudgetError> for Error {
    fn from(error: BudgetError) -> Self {
        Self::Failed(format!(
            "the query was stopped, because {error}: select fewer series, a shorter time or a longer step"
        ))
    }
}

/// A value at a time.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    /// Unix milliseconds.
    pub ms: i64,
    /// The value.
    pub value: Value,
}

/// The samples that have the same labels.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    /// The labels, including `__name__`, which holds the name of the metric.
    pub labels: Labels,
    /// The samples, ordered by time.
    pub samples: Vec<Sample>,
}

/// The evenly spaced times at which a query is evaluated, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvalSteps {
    first_ms: i64,
    step_ms: i64,
    count: i64,
}

impl EvalSteps {
    /// Returns the steps from `start_ms` up to and including `end_ms`.
    ///
    /// # Errors
    /// When the end is before the start, the step is not positive, or there are over 11,000 steps.
    pub fn new(start_ms: i64, end_ms: i64, step_ms: i64) -> Result<Self, Error> {
        Self::with_limit(STEPS_MAX, start_ms, end_ms, step_ms)
    }

    pub(crate) fn for_subquery(start_ms: i64, end_ms: i64, step_ms: i64) -> Result<Self, Error> {
        Self::with_limit(SUBQUERY_STEPS_MAX, start_ms, end_ms, step_ms)
    }

    fn with_limit(steps_max: i64, start_ms: i64, end_ms: i64, step_ms: i64) -> Result<Self, Error> {
        let invalid = |reason: &str| Err(Error::Invalid(reason.to_owned()));
        if !(-MS_MAX..=MS_MAX).contains(&start_ms) || end_ms > MS_MAX {
            return invalid("a time is out of range: write Unix seconds");
        }
        if end_ms < start_ms {
            return invalid("the end must not be before the start");
        }
        if !(1..=MS_MAX).contains(&step_ms) {
            return invalid("the step must be at least a millisecond");
        }
        let intervals = (end_ms - start_ms) / step_ms;
        if intervals > steps_max {
            return invalid(&format!(
                "there are over {steps_max} steps: use a longer step"
            ));
        }

        Ok(Self {
            first_ms: start_ms,
            step_ms,
            count: intervals + 1,
        })
    }

    /// Returns the time of the first step.
    #[must_use]
    pub const fn first_ms(self) -> i64 {
        self.first_ms
    }

    /// Returns the time of the last step.
    #[must_use]
    pub const fn last_ms(self) -> i64 {
        self.first_ms + (self.count - 1) * self.step_ms
    }

    /// Returns the time between two steps. It is 0 in an instant query.
    pub(crate) const fn step_ms(self) -> i64 {
        self.step_ms
    }

    /// Returns the time of each step.
    pub fn times(self) -> impl Iterator<Item = i64> {
        (0..self.count).map(move |step| self.first_ms + step * self.step_ms)
    }

    /// Returns the time of the step with this index.
    pub(crate) const fn time(self, index: usize) -> i64 {
        self.first_ms + index as i64 * self.step_ms
    }

    /// Returns the indexes of the steps whose times are in a range.
    pub(crate) fn indexes_within(self, times: Range<i64>) -> Range<usize> {
        let steps_before = |ms: i64| {
            let distance_ms = ms.saturating_sub(self.first_ms);
            if distance_ms <= 0 {
                0
            } else if self.step_ms == 0 {
                self.count()
            } else {
                self.count()
                    .min(((distance_ms - 1) / self.step_ms + 1) as usize)
            }
        };
        steps_before(times.start)..steps_before(times.end)
    }

    pub(crate) const fn count(self) -> usize {
        self.count as usize
    }

    pub(crate) const fn earlier_by(self, ms: i64) -> Self {
        Self {
            first_ms: self.first_ms - ms,
            ..self
        }
    }

    /// Returns as many steps, all at the time `ms`.
    pub(crate) const fn pinned_to(self, ms: i64) -> Self {
        Self {
            first_ms: ms,
            step_ms: 0,
            ..self
        }
    }
}

/// The evaluator's request for samples from a [`Querier`].
#[derive(Debug, Clone)]
pub struct SelectRequest<'a> {
    /// A series is selected if it satisfies all of these.
    pub matchers: &'a [Matcher],
    /// The times of the samples that are needed, in Unix milliseconds.
    pub range: RangeInclusive<i64>,
    /// Whether only the last sample of each series in that range is needed.
    pub is_last_only: bool,
}

/// Samples that are numbers, ordered by time.
#[derive(Debug, Default)]
pub struct FloatColumns {
    /// The times in Unix milliseconds.
    pub times: Vec<i64>,
    /// The value at each of these times.
    pub values: Vec<f64>,
}

/// The samples of one series, in chunks that are decoded only if they are needed.
pub trait SeriesChunks {
    /// Describes the chunks. They are ordered by time, and do not overlap.
    fn infos(&self) -> &[ChunkInfo];

    /// Appends the samples of a chunk, ordered by time. No two have the same time.
    ///
    /// # Errors
    /// The error ends the query.
    fn decode(&self, index: usize, out: &mut Vec<Sample>) -> Result<(), Error>;

    /// Whether all samples are numbers, and [`Self::decode_floats`] is implemented.
    fn has_floats(&self) -> bool {
        false
    }

    /// Like [`Self::decode`], but faster. It is called only if [`Self::has_floats`] returns true.
    ///
    /// # Errors
    /// The error ends the query.
    fn decode_floats(&self, _index: usize, _out: &mut FloatColumns) -> Result<(), Error> {
        Ok(())
    }

    /// Returns for how long an instant selector returns a sample. It is at most [`LOOKBACK_MS`].
    fn lookback_ms(&self) -> i64 {
        LOOKBACK_MS
    }
}

/// A series whose samples are in memory.
#[derive(Debug)]
pub struct DecodedChunk {
    info: Option<ChunkInfo>,
    samples: Vec<Sample>,
}

impl DecodedChunk {
    /// Creates a series from samples in any order. If several have the same time, the first is used.
    #[must_use]
    pub fn new(mut samples: Vec<Sample>) -> Self {
        samples.sort_by_key(|sample| sample.ms);
        samples.dedup_by_key(|sample| sample.ms);

        let info = match (samples.first(), samples.last()) {
            (Some(first), Some(last)) => Some(ChunkInfo {
                first_ms: first.ms,
                last_ms: last.ms,
                summary: None,
            }),
            _ => None,
        };
        Self { info, samples }
    }
}

impl SeriesChunks for DecodedChunk {
    fn infos(&self) -> &[ChunkInfo] {
        self.info.as_slice()
    }

    fn decode(&self, _: usize, out: &mut Vec<Sample>) -> Result<(), Error> {
        out.extend_from_slice(&self.samples);
        Ok(())
    }

    fn has_floats(&self) -> bool {
        self.samples
            .iter()
            .all(|sample| sample.value.float().is_some())
    }

    fn decode_floats(&self, _: usize, out: &mut FloatColumns) -> Result<(), Error> {
        out.times
            .extend(self.samples.iter().map(|sample| sample.ms));
        out.values.extend(
            self.samples
                .iter()
                .filter_map(|sample| sample.value.float()),
        );
        Ok(())
    }
}

/// The function to which a [`Querier`] passes each series.
pub type SeriesVisitor<'a> = &'a mut dyn FnMut(Labels, &dyn SeriesChunks) -> Result<(), Error>;

/// A source of samples. It also limits the memory and the time of a query.
pub trait Querier {
    /// Passes the series that `request` selects to `visit`, each set of labels once. A series may have more samples
    /// than were requested.
    ///
    /// # Errors
    /// The error ends the query.
    fn select(&self, request: &SelectRequest<'_>, visit: SeriesVisitor<'_>) -> Result<(), Error>;

    /// Returns the budget of the query.
    fn budget(&self) -> &Budget;

    /// Adds to the memory that the query has taken, in bytes. The evaluator calls it regularly, also with 0.
    ///
    /// # Errors
    /// When the query has used up its memory or its time. The error ends the query.
    fn charge(&self, bytes: usize) -> Result<(), Error> {
        Ok(self.budget().charge(bytes)?)
    }
}

/// A computed series.
#[derive(Debug, Clone, PartialEq)]
pub struct ResultSeries {
    /// The labels.
    pub labels: Labels,
    /// The value at each step, if the series has one there.
    pub values: Vec<Option<Value>>,
}

/// The result of an instant query.
#[derive(Debug, Clone, PartialEq)]
pub enum QueryResult {
    /// A number.
    Scalar(f64),
    /// An instant vector: the labels and the value of each series.
    Vector(Vec<(Labels, Value)>),
    /// A range vector, such as `up[5m]`.
    Range(Vec<Series>),
    /// A string.
    Text(String),
}

/// Notes about a result, such as that samples of the wrong type were left out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Annotations {
    /// Reasons why the result is probably not what was intended.
    pub warnings: BTreeSet<String>,
    /// Less serious notes.
    pub infos: BTreeSet<String>,
}

impl Annotations {
    pub(crate) fn warn(&mut self, text: &str) {
        add_limited(&mut self.warnings, text);
    }

    pub(crate) fn info(&mut self, text: &str) {
        add_limited(&mut self.infos, text);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for text in &other.warnings {
            self.warn(text);
        }
        for text in &other.infos {
            self.info(text);
        }
    }
}

fn add_limited(texts: &mut BTreeSet<String>, text: &str) {
    if texts.len() < ANNOTATIONS_MAX && !texts.contains(text) {
        texts.insert(text.to_owned());
    }
}
