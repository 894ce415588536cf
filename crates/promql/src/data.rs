//! The input and output types of the evaluator: labels, samples, steps, result series and errors.

use std::collections::BTreeMap;

use crate::matcher::Matcher;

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

/// A value at a time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sample {
    /// Unix milliseconds.
    pub ms: i64,
    /// The value.
    pub value: f64,
    /// The querier may downsample a series to one sample per interval. This is that interval in
    /// milliseconds, or 0 if the querier returns every sample. If it is not 0, the lookback delta is extended, and
    /// `rate` may also use the previous sample.
    pub spacing_ms: u32,
    /// Whether this is a staleness marker, which has no value.
    pub is_stale: bool,
}

impl Sample {
    /// Creates an ordinary sample.
    #[must_use]
    pub const fn new(ms: i64, value: f64) -> Self {
        Self { ms, value, spacing_ms: 0, is_stale: false }
    }

    /// Creates a staleness marker.
    #[must_use]
    pub const fn stale(ms: i64) -> Self {
        Self { is_stale: true, ..Self::new(ms, f64::NAN) }
    }
}

/// The samples that have the same labels.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    /// The labels, including `__name__`, which holds the name of the metric.
    pub labels: Labels,
    /// The samples. A querier may return them in any order. If several have the same time, the first is used.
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
        let reason = if !(-MS_MAX..=MS_MAX).contains(&start_ms) || end_ms > MS_MAX {
            "a time is out of range: write Unix seconds"
        } else if end_ms < start_ms {
            "the end must not be before the start"
        } else if !(1..=MS_MAX).contains(&step_ms) {
            "the step must be at least a millisecond"
        } else if (end_ms - start_ms) / step_ms > steps_max {
            &format!("there are over {steps_max} steps: use a longer step")
        } else {
            let count = (end_ms - start_ms) / step_ms + 1;
            return Ok(Self { first_ms: start_ms, step_ms, count });
        };
        Err(Error::Invalid(reason.to_owned()))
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

    /// Returns the time between two steps, or `None` if there is only one.
    #[must_use]
    pub fn step_ms(self) -> Option<i64> {
        (self.count > 1).then_some(self.step_ms)
    }

    /// Returns the time of each step.
    pub fn times(self) -> impl Iterator<Item = i64> {
        (0..self.count).map(move |step| self.first_ms + step * self.step_ms)
    }

    pub(crate) const fn count(self) -> usize {
        self.count as usize
    }

    pub(crate) const fn earlier_by(self, ms: i64) -> Self {
        Self { first_ms: self.first_ms - ms, ..self }
    }
}

/// Which samples a query depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequiredSamples {
    /// The last sample before each step.
    Last,
    /// Downsampled data is enough, as for `rate` ([`Sample::spacing_ms`]).
    Downsampled,
    /// Every sample, as for `max_over_time`.
    All,
}

/// The evaluator's request for samples from a [`Querier`].
#[derive(Debug, Clone, Copy)]
pub struct SelectRequest<'a> {
    /// A series is selected if it satisfies all of these.
    pub matchers: &'a [Matcher],
    /// The times at which the samples are used. No sample after the last step is needed.
    pub steps: EvalSteps,
    /// The time of the earliest sample that is needed.
    pub from_ms: i64,
    /// Which samples are needed.
    pub hints: RequiredSamples,
}

/// A source of samples.
pub trait Querier {
    /// Returns the series that `request` selects. The querier may return more samples than were requested. It may also
    /// return several series with the same labels, which the evaluator then merges.
    ///
    /// # Errors
    /// The error ends the query.
    fn select(&mut self, request: &SelectRequest<'_>) -> Result<Vec<Series>, Error>;

    /// Called for each node and each series that the evaluator computes, so that the querier can end a query early.
    ///
    /// # Errors
    /// The error ends the query.
    fn check_time(&self) -> Result<(), Error> {
        Ok(())
    }
}

/// A computed series.
#[derive(Debug, Clone, PartialEq)]
pub struct ResultSeries {
    /// The labels.
    pub labels: Labels,
    /// The value at each step, if the series has one there.
    pub values: Vec<Option<f64>>,
}

/// The result of a query.
#[derive(Debug, Clone, PartialEq)]
pub enum QueryResult {
    /// A number, represented as a series without labels.
    Scalar(ResultSeries),
    /// An instant vector: a set of series. Each of them has a value at one or more time steps.
    Vector(Vec<ResultSeries>),
    /// A range vector, such as `up[5m]`.
    Range(Vec<Series>),
    /// A string.
    Text(String),
}

/// The label that holds the name of a metric.
pub const NAME: &str = "__name__";

/// The names and the values of labels. No value is empty: such a label is omitted.
pub type Labels = BTreeMap<String, String>;

/// Sets a label, or removes it if the value is empty.
pub(crate) fn set_label(labels: &mut Labels, name: &str, value: &str) {
    if value.is_empty() {
        labels.remove(name);
    } else {
        labels.insert(name.to_owned(), value.to_owned());
    }
}

/// Returns the value of a label, which is empty if there is no such label.
pub(crate) fn label_value<'a>(labels: &'a Labels, name: &str) -> &'a str {
    labels.get(name).map_or("", String::as_str)
}
