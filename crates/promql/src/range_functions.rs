//! Computes a value from the recent samples of one series. This serves selectors, which take the latest sample, and
//! functions such as `rate`, which take all samples in a window.
//!
//! A window includes both of its ends, as in Prometheus 2.

use crate::data::{RequiredSamples, Sample};
use crate::statistics;

/// The lookback delta: the maximum age of a sample that an instant selector returns. Same default as Prometheus.
pub const LOOKBACK_MS: i64 = 300_000;

/// A function of a range vector.
#[derive(Debug, Clone, Copy)]
pub enum RangeFunction {
    Statistic(fn(&[f64]) -> f64),
    Quantile,
    /// The change of the value over the whole range: `rate`, `increase` and `delta`.
    Delta {
        is_counter: bool,
        is_per_second: bool,
    },
    /// The change between the last two samples: `irate` and `idelta`.
    InstantDelta {
        is_counter: bool,
    },
    /// Counts the pairs of consecutive samples for which the function returns true: `resets` and `changes`.
    CountPairs(fn(f64, f64) -> bool),
    Derivative,
    PredictLinear,
    Last,
    Present,
}

/// The samples within the `range_ms` before `end_ms`.
pub struct SampleWindow<'a> {
    pub samples: &'a [Sample],
    pub end_ms: i64,
    pub range_ms: i64,
}

/// Returns the latest sample at or before `ms` within the lookback delta, unless it is a staleness marker.
pub fn latest_sample_at(samples: &[Sample], ms: i64) -> Option<&Sample> {
    let last = samples[..samples.partition_point(|it| it.ms <= ms)].last()?;
    (!last.is_stale && ms - last.ms <= LOOKBACK_MS.max(validity_ms(last))).then_some(last)
}

/// Returns how long a sample stays valid if the querier returns only one sample per interval (`spacing_ms`). The result
/// is two intervals, so that a single missing sample causes no gap.
fn validity_ms(sample: &Sample) -> i64 {
    2 * i64::from(sample.spacing_ms)
}

impl<'a> SampleWindow<'a> {
    /// Selects the samples of a window. If the querier has omitted samples, the window is widened to hold two samples.
    pub fn new(samples: &'a [Sample], end_ms: i64, range_ms: i64) -> Self {
        let end = samples.partition_point(|it| it.ms <= end_ms);
        let mut start = samples[..end].partition_point(|it| it.ms < end_ms - range_ms);
        if let [.., previous, last] = &samples[..end]
            && last.spacing_ms > 0
            && (end_ms - last.ms).max(last.ms - previous.ms) <= validity_ms(last) * 5 / 4
        {
            start = start.min(end - 2);
        }
        Self { samples: &samples[start..end], end_ms, range_ms }
    }

    fn extrapolated_delta(&self, is_counter: bool) -> Option<f64> {
        let [first, .., last] = self.samples else { return None };
        let resets = self.samples.array_windows().filter(|[a, b]| is_counter && b.value < a.value);
        let delta =
            resets.fold(last.value - first.value, |sum, [previous, _]| sum + previous.value);
        let sampled_seconds = seconds(last.ms - first.ms);
        let is_widened = first.ms < self.end_ms - self.range_ms;
        if is_widened {
            return Some(delta / sampled_seconds * seconds(self.range_ms));
        }
        // The increase is extrapolated to both ends of the window. If the gap to an end is clearly longer than the
        // sampling interval, the series probably begins or ends inside the window, so it is extended by only half an
        // interval. A counter is not extrapolated back to below 0.
        let interval = sampled_seconds / (self.samples.len() - 1) as f64;
        let mut start_gap = seconds(first.ms - (self.end_ms - self.range_ms));
        if is_counter && delta > 0.0 && first.value >= 0.0 {
            start_gap = start_gap.min(sampled_seconds * (first.value / delta));
        }
        let extrapolate = |gap: f64| if gap < interval * 1.1 { gap } else { interval / 2.0 };
        let end_gap = seconds(self.end_ms - last.ms);
        Some(
            delta
                * ((sampled_seconds + extrapolate(start_gap) + extrapolate(end_gap))
                    / sampled_seconds),
        )
    }

    /// Fits a straight line by least squares. Returns its slope per second, and its value at `ms`.
    fn linear_regression(&self, ms: i64) -> Option<(f64, f64)> {
        let [first, _, ..] = self.samples else { return None };
        let count = self.samples.len() as f64;
        let points = || self.samples.iter().map(|it| (seconds(it.ms - ms), it.value - first.value));
        let (x, y) =
            points().fold((0.0, 0.0), |sum, (x, y)| (sum.0 + x / count, sum.1 + y / count));
        let (xx, xy) = points().fold((0.0, 0.0), |sum, point| {
            (sum.0 + (point.0 - x).powi(2), sum.1 + (point.0 - x) * (point.1 - y))
        });
        Some((xy / xx, first.value + y - xy / xx * x))
    }
}

pub fn seconds(ms: i64) -> f64 {
    ms as f64 / 1000.0
}

impl RangeFunction {
    pub fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "rate" => Self::Delta { is_counter: true, is_per_second: true },
            "increase" => Self::Delta { is_counter: true, is_per_second: false },
            "delta" => Self::Delta { is_counter: false, is_per_second: false },
            "irate" => Self::InstantDelta { is_counter: true },
            "idelta" => Self::InstantDelta { is_counter: false },
            "resets" => Self::CountPairs(|a, b| b < a),
            "changes" => Self::CountPairs(|a, b| a != b && !(a.is_nan() && b.is_nan())),
            "deriv" => Self::Derivative,
            "predict_linear" => Self::PredictLinear,
            "last_over_time" => Self::Last,
            "present_over_time" => Self::Present,
            "quantile_over_time" => Self::Quantile,
            _ => Self::Statistic(statistics::from_name(name.strip_suffix("_over_time")?)?),
        })
    }

    pub fn hints(self) -> RequiredSamples {
        match self {
            Self::Delta { .. } | Self::Derivative | Self::PredictLinear => {
                RequiredSamples::Downsampled
            }
            Self::InstantDelta { is_counter: true } | Self::Last | Self::Present => {
                RequiredSamples::Downsampled
            }
            _ => RequiredSamples::All,
        }
    }

    /// Estimates the cost of computing the function for a window, as a number of samples read.
    pub fn cost(self, window: &SampleWindow<'_>) -> usize {
        // Sorting reads each sample several times.
        window.samples.len() * if matches!(self, Self::Quantile) { 16 } else { 1 }
    }

    /// Computes the function. `parameter` is its scalar argument, if it has one. `now_ms` is the evaluation time. It
    /// differs from the window's end if the query has an `offset` modifier.
    pub fn evaluate(self, window: &SampleWindow<'_>, parameter: f64, now_ms: i64) -> Option<f64> {
        let last = window.samples.last()?;
        let values = || window.samples.iter().map(|it| it.value).collect::<Vec<_>>();
        Some(match self {
            Self::Statistic(function) => function(&values()),
            Self::Quantile => statistics::quantile(parameter, &mut values()),
            Self::Delta { is_counter, is_per_second: false } => {
                window.extrapolated_delta(is_counter)?
            }
            Self::Delta { is_counter, .. } => {
                window.extrapolated_delta(is_counter)? / seconds(window.range_ms)
            }
            Self::InstantDelta { is_counter } => {
                let [.., previous, _] = window.samples else { return None };
                let is_reset = is_counter && last.value < previous.value;
                let delta = if is_reset { last.value } else { last.value - previous.value };
                if is_counter { delta / seconds(last.ms - previous.ms) } else { delta }
            }
            Self::CountPairs(predicate) => {
                window.samples.array_windows().filter(|[a, b]| predicate(a.value, b.value)).count()
                    as f64
            }
            Self::Derivative => window.linear_regression(now_ms)?.0,
            Self::PredictLinear => {
                window.linear_regression(now_ms).map(|(slope, now)| now + slope * parameter)?
            }
            Self::Last => last.value,
            Self::Present => 1.0,
        })
    }
}
