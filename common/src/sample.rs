//! The samples of a time series, and summaries of them.

use std::sync::Arc;

pub use crate::float::{STALE, format_float, is_stale};
use crate::histogram::Histogram;

/// The value of a sample.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// A number, or [`STALE`].
    Float(f64),
    /// A native histogram.
    Histogram(Arc<Histogram>),
}

impl Value {
    /// Returns the number, unless this is a histogram.
    #[inline]
    #[must_use]
    pub const fn float(&self) -> Option<f64> {
        if let Self::Float(value) = self {
            Some(*value)
        } else {
            None
        }
    }

    /// Returns the histogram, unless this is a number.
    #[inline]
    #[must_use]
    pub fn histogram(&self) -> Option<&Histogram> {
        if let Self::Histogram(histogram) = self {
            Some(histogram)
        } else {
            None
        }
    }

    /// Whether this is the staleness marker.
    #[inline]
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.float().is_some_and(is_stale)
    }
}

impl From<f64> for Value {
    #[inline]
    fn from(value: f64) -> Self {
        Self::Float(value)
    }
}

impl From<Histogram> for Value {
    fn from(histogram: Histogram) -> Self {
        Self::Histogram(Arc::new(histogram))
    }
}

/// A sum that compensates for rounding errors (Neumaier's variant of Kahan summation), as the sums of PromQL do.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct CompensatedSum {
    sum: f64,
    error: f64,
}

impl CompensatedSum {
    /// Adds a number.
    #[inline]
    pub fn add(&mut self, value: f64) {
        let sum = self.sum + value;
        let (larger, smaller) = if self.sum.abs() >= value.abs() {
            (self.sum, value)
        } else {
            (value, self.sum)
        };
        self.error = if sum.is_finite() {
            self.error + ((larger - sum) + smaller)
        } else {
            0.0
        };
        self.sum = sum;
    }

    /// Returns the sum.
    #[inline]
    #[must_use]
    pub fn value(self) -> f64 {
        self.sum + self.error
    }
}

impl FromIterator<f64> for CompensatedSum {
    fn from_iter<T: IntoIterator<Item = f64>>(values: T) -> Self {
        let mut sum = Self::default();
        for value in values {
            sum.add(value);
        }
        sum
    }
}

/// The values in one step of a chart.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ChartPoint {
    /// Where the step begins, in Unix milliseconds.
    pub start_ms: i64,
    /// The mean of the values.
    pub mean: f64,
    /// The lowest value.
    pub min: f64,
    /// The highest value.
    pub max: f64,
}

/// Aggregates of consecutive samples. With them, a query over a long range need not decode the samples.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Summary {
    /// The number of samples, at least 1.
    pub count: u64,
    /// The time of the first sample, in Unix milliseconds.
    pub first_ms: i64,
    /// The time of the last sample, in Unix milliseconds.
    pub last_ms: i64,
    /// The first value.
    pub first: f64,
    /// The last value.
    pub last: f64,
    /// The lowest value.
    pub min: f64,
    /// The highest value.
    pub max: f64,
    /// The sum of the values.
    pub sum: f64,
    /// The sum of the values that are followed by a lower one. A counter has grown by `last - first + reset_sum`.
    pub reset_sum: f64,
}

impl Summary {
    /// Returns the summary of one sample.
    #[inline]
    #[must_use]
    pub const fn new(ms: i64, value: f64) -> Self {
        Self {
            count: 1,
            first_ms: ms,
            last_ms: ms,
            first: value,
            last: value,
            min: value,
            max: value,
            sum: value,
            reset_sum: 0.0,
        }
    }

    /// Summarizes samples that are ordered by time. Returns `None` if there are none.
    pub fn from_samples(samples: impl Iterator<Item = (i64, f64)>) -> Option<Self> {
        let mut sum = CompensatedSum::default();
        let samples = samples.inspect(|(_, value)| sum.add(*value));
        let summary = samples
            .map(|(ms, value)| Self::new(ms, value))
            .reduce(Self::merge)?;
        Some(Self {
            sum: sum.value(),
            ..summary
        })
    }

    /// Adds the summary of later samples.
    #[inline]
    #[must_use]
    pub fn merge(self, later: Self) -> Self {
        let reset = if later.first < self.last {
            self.last
        } else {
            0.0
        };
        Self {
            count: self.count + later.count,
            last_ms: later.last_ms,
            last: later.last,
            min: self.min.min(later.min),
            max: self.max.max(later.max),
            sum: self.sum + later.sum,
            reset_sum: self.reset_sum + reset + later.reset_sum,
            ..self
        }
    }

    /// Whether the summary can stand for its samples. It cannot if one is not finite, or is so large that the sum has
    /// lost small values, which would matter if other samples cancel the large one.
    #[must_use]
    pub fn is_reliable(&self) -> bool {
        self.sum.is_finite() && self.min.abs().max(self.max.abs()) < 1e21
    }
}

/// Describes consecutive samples of a series that are decoded together.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ChunkInfo {
    /// No sample is earlier than this time, in Unix milliseconds.
    pub first_ms: i64,
    /// No sample is later than this time, in Unix milliseconds.
    pub last_ms: i64,
    /// The summary of all samples, if it is known and [reliable](Summary::is_reliable).
    pub summary: Option<Summary>,
}
