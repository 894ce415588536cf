//! The functions of a range vector, such as `rate`. Each computes a value from the samples of one series in a window.

use aklight_common::histogram::{Histogram, ResetHint};
use aklight_common::sample::{Summary, Value};

use crate::cursor::FloatWindow;
use crate::data::{Annotations, Sample};
use crate::histogram_arithmetic::{MIXED_SCHEMAS, add};
use crate::statistics::{IGNORED_HISTOGRAMS, MIXED_TYPES, Statistic, sum};

/// A function of a range vector.
#[derive(Debug, Clone, Copy)]
pub enum RangeFunction {
    Statistic(Statistic),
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
    CountPairs(fn(&Value, &Value) -> bool),
    Derivative,
    PredictLinear,
    First,
    Last,
}

/// The times of one evaluation, in Unix milliseconds.
#[derive(Clone, Copy)]
pub struct RangeWindow {
    pub start_ms: i64,
    pub end_ms: i64,
    /// The evaluation time. It differs from the end if the query has the modifier `offset` or `@`.
    pub now_ms: i64,
}

/// The first value of a counter in a window and its increase, from which the time when it was 0 is estimated.
#[derive(Clone, Copy)]
struct CounterGrowth {
    first: f64,
    increase: f64,
}

/// A straight line through samples.
struct Regression {
    /// The change per second.
    slope: f64,
    /// The value at the reference time.
    intercept: f64,
}

pub fn seconds(ms: i64) -> f64 {
    ms as f64 / 1000.0
}

fn is_reset(previous: &Value, current: &Value) -> bool {
    match (previous, current) {
        (Value::Float(previous), Value::Float(current)) => current < previous,
        (Value::Histogram(previous), Value::Histogram(current)) => current.is_reset(previous),
        _ => true,
    }
}

fn is_change(previous: &Value, current: &Value) -> bool {
    match (previous, current) {
        (Value::Float(a), Value::Float(b)) => a != b && !(a.is_nan() && b.is_nan()),
        (Value::Histogram(a), Value::Histogram(b)) => !a.is_equal(b),
        _ => true,
    }
}

impl RangeFunction {
    pub fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "rate" => Self::Delta {
                is_counter: true,
                is_per_second: true,
            },
            "increase" => Self::Delta {
                is_counter: true,
                is_per_second: false,
            },
            "delta" => Self::Delta {
                is_counter: false,
                is_per_second: false,
            },
            "irate" => Self::InstantDelta { is_counter: true },
            "idelta" => Self::InstantDelta { is_counter: false },
            "resets" => Self::CountPairs(is_reset),
            "changes" => Self::CountPairs(is_change),
            "deriv" => Self::Derivative,
            "predict_linear" => Self::PredictLinear,
            "first_over_time" => Self::First,
            "last_over_time" => Self::Last,
            "present_over_time" => Self::Statistic(Statistic::Present),
            _ => Self::Statistic(Statistic::from_name(name.strip_suffix("_over_time")?)?),
        })
    }

    /// Whether [`Self::of_summary`] computes the function.
    pub fn accepts_summary(self) -> bool {
        match self {
            Self::Statistic(statistic) => statistic.of_summary().is_some(),
            _ => matches!(self, Self::Delta { .. } | Self::First | Self::Last),
        }
    }

    /// Computes the function from the summary of a window.
    pub fn of_summary(self, summary: &Summary, window: RangeWindow) -> Option<f64> {
        match self {
            Self::Statistic(statistic) => statistic.of_summary().map(|function| function(summary)),
            Self::Delta {
                is_counter,
                is_per_second,
            } => {
                let reset_sum = if is_counter { summary.reset_sum } else { 0.0 };
                let delta = summary.last - summary.first + reset_sum;
                let growth = is_counter.then_some(CounterGrowth {
                    first: summary.first,
                    increase: delta,
                });
                let factor = window.extrapolation(
                    summary.first_ms,
                    summary.last_ms,
                    summary.count,
                    growth,
                )?;
                Some(delta * window.per_unit(factor, is_per_second))
            }
            Self::First => Some(summary.first),
            _ => Some(summary.last),
        }
    }

    /// Whether [`Self::of_floats`] computes the function.
    pub const fn accepts_floats(self) -> bool {
        matches!(self, Self::Delta { .. })
    }

    /// Computes the function like [`Self::evaluate`], but reads only the ends of the window and its resets.
    #[inline]
    pub fn of_floats(self, samples: &FloatWindow<'_>, window: RangeWindow) -> Option<f64> {
        let Self::Delta {
            is_counter,
            is_per_second,
        } = self
        else {
            return None;
        };
        let [first_ms, .., last_ms] = samples.times else {
            return None;
        };
        let first = samples.values.first()?;
        let last = samples.values.last()?;

        let mut delta = last - first;
        if is_counter {
            delta = samples
                .values_before_resets()
                .fold(delta, |sum, value| sum + value);
        }
        let growth = is_counter.then_some(CounterGrowth {
            first: *first,
            increase: delta,
        });
        let factor =
            window.extrapolation(*first_ms, *last_ms, samples.times.len() as u64, growth)?;
        Some(delta * window.per_unit(factor, is_per_second))
    }

    /// Computes the function. `parameter` is its scalar argument, if it has one. `floats` is a reusable buffer.
    pub fn evaluate(
        self,
        samples: &[Sample],
        window: RangeWindow,
        parameter: f64,
        floats: &mut Vec<f64>,
        annotations: &mut Annotations,
    ) -> Option<Value> {
        let first = samples.first()?;
        let last = samples.last()?;
        let ignores_histograms = match self {
            Self::Statistic(statistic) => !statistic.accepts_histograms(),
            _ => matches!(self, Self::Derivative | Self::PredictLinear),
        };
        if ignores_histograms && is_mixed(samples) {
            annotations.info(IGNORED_HISTOGRAMS);
        }

        match self {
            Self::Statistic(statistic) => statistic.evaluate(
                samples.iter().map(|sample| &sample.value),
                parameter,
                floats,
                annotations,
            ),
            Self::Delta {
                is_counter,
                is_per_second,
            } => {
                let (delta, growth) = delta(samples, is_counter, annotations)?;
                let factor =
                    window.extrapolation(first.ms, last.ms, samples.len() as u64, growth)?;
                Some(multiply(delta, window.per_unit(factor, is_per_second)))
            }
            Self::InstantDelta { is_counter } => instant_delta(samples, is_counter, annotations),
            Self::CountPairs(predicate) => {
                let count = samples
                    .array_windows()
                    .filter(|[previous, current]| predicate(&previous.value, &current.value))
                    .count();
                Some(Value::Float(count as f64))
            }
            Self::Derivative => Some(linear_regression(samples, first.ms)?.slope.into()),
            Self::PredictLinear => {
                let line = linear_regression(samples, window.now_ms)?;
                Some(Value::Float(line.intercept + line.slope * parameter))
            }
            Self::First => Some(first.value.clone()),
            Self::Last => Some(last.value.clone()),
        }
    }
}

fn is_mixed(samples: &[Sample]) -> bool {
    samples
        .iter()
        .any(|sample| sample.value.float().is_some() != samples[0].value.float().is_some())
}

fn multiply(value: Value, factor: f64) -> Value {
    match value {
        Value::Float(value) => Value::Float(value * factor),
        Value::Histogram(histogram) => Histogram::clone(&histogram)
            .map(|amount| amount * factor)
            .into(),
    }
}

/// Returns the change between the last two samples. For a counter, it is the change per second.
fn instant_delta(
    samples: &[Sample],
    is_counter: bool,
    annotations: &mut Annotations,
) -> Option<Value> {
    let pair @ [previous, last] = samples.last_chunk::<2>()?;
    let (delta, _) = delta(pair, is_counter, annotations)?;
    if !is_counter {
        return Some(delta);
    }

    let interval = seconds(last.ms - previous.ms);
    Some(match (delta, &last.value) {
        (Value::Float(_), Value::Float(value)) if is_reset(&previous.value, &last.value) => {
            Value::Float(value / interval)
        }
        (Value::Float(delta), _) => Value::Float(delta / interval),
        (delta, _) => multiply(delta, 1.0 / interval),
    })
}

/// Returns the change from the first sample to the last. For a counter it includes what resets have removed, and comes
/// with the counter's growth.
fn delta(
    samples: &[Sample],
    is_counter: bool,
    annotations: &mut Annotations,
) -> Option<(Value, Option<CounterGrowth>)> {
    let [first, .., last] = samples else {
        return None;
    };
    if is_mixed(samples) {
        annotations.warn(MIXED_TYPES);
        return None;
    }

    if let (Value::Float(first), Value::Float(last)) = (&first.value, &last.value) {
        let mut delta = last - first;
        if !is_counter {
            return Some((delta.into(), None));
        }

        let mut previous = *first;
        for value in samples.iter().filter_map(|sample| sample.value.float()) {
            delta += if value < previous { previous } else { 0.0 };
            previous = value;
        }
        let growth = CounterGrowth {
            first: *first,
            increase: delta,
        };
        return Some((delta.into(), Some(growth)));
    }

    let histograms: Vec<_> = samples
        .iter()
        .filter_map(|sample| sample.value.histogram())
        .collect();
    let delta = histogram_delta(&histograms, is_counter, annotations)?;
    let growth = is_counter.then_some(CounterGrowth {
        first: histograms[0].count,
        increase: delta.count,
    });
    Some((delta.into(), growth))
}

fn histogram_delta(
    histograms: &[&Histogram],
    is_counter: bool,
    annotations: &mut Annotations,
) -> Option<Histogram> {
    let first = histograms[0];
    let last = histograms[histograms.len() - 1];
    let is_gauge = |histogram: &&Histogram| histogram.reset_hint == ResetHint::Gauge;
    if is_counter && histograms.iter().any(is_gauge) {
        annotations.warn("a function for counters was applied to a gauge histogram");
    } else if !is_counter && ![first, last].iter().all(is_gauge) {
        annotations.warn("a function for gauges was applied to a counter histogram");
    }

    // A first sample that precedes a reset contributes nothing, so its buckets must not coarsen the result.
    let skips_first = is_counter && histograms[1].is_reset(first);
    let mut delta = if skips_first {
        last.clone()
    } else {
        add(last, first, -1.0, annotations)?
    };
    if is_counter {
        let counted = if skips_first {
            &histograms[1..]
        } else {
            histograms
        };
        for [previous, current] in counted.array_windows() {
            if previous.is_custom() != last.is_custom() {
                annotations.warn(MIXED_SCHEMAS);
                return None;
            }
            delta.reduce_schema(previous.schema);
            if current.is_reset(previous) {
                delta = add(&delta, previous, 1.0, annotations)?;
            }
        }
    }

    Some(Histogram {
        reset_hint: ResetHint::Gauge,
        ..delta
    })
}

impl RangeWindow {
    /// Returns the factor that extrapolates the change between the first and the last of `count` samples to the whole
    /// window. `growth` is given for a counter.
    ///
    /// If the gap to an end of the window is clearly longer than the sampling interval, the series probably begins or
    /// ends inside the window, so it is extended by only half an interval. A counter is not extended back to below 0.
    fn extrapolation(
        self,
        first_ms: i64,
        last_ms: i64,
        count: u64,
        growth: Option<CounterGrowth>,
    ) -> Option<f64> {
        if count < 2 {
            return None;
        }

        let sampled = seconds(last_ms - first_ms);
        let interval = sampled / (count - 1) as f64;
        let extend = |gap_ms| {
            let gap = seconds(gap_ms);
            if gap < interval * 1.1 {
                gap
            } else {
                interval / 2.0
            }
        };

        let mut start_gap = extend(first_ms - self.start_ms);
        if let Some(CounterGrowth { first, increase }) = growth
            && increase > 0.0
            && first >= 0.0
        {
            start_gap = start_gap.min(sampled * (first / increase));
        }
        Some((sampled + start_gap + extend(self.end_ms - last_ms)) / sampled)
    }

    fn per_unit(self, factor: f64, is_per_second: bool) -> f64 {
        if is_per_second {
            factor / seconds(self.end_ms - self.start_ms)
        } else {
            factor
        }
    }
}

/// Fits a straight line to the numbers by least squares. `ms` is the reference time.
fn linear_regression(samples: &[Sample], ms: i64) -> Option<Regression> {
    let floats = samples
        .iter()
        .filter_map(|sample| Some((seconds(sample.ms - ms), sample.value.float()?)));
    let count = floats.clone().count() as f64;
    let (_, first) = floats.clone().next()?;
    let points = floats.map(|(x, y)| (x, y - first));

    let mean_x = sum(points.clone().map(|(x, _)| x)) / count;
    let mean_y = sum(points.clone().map(|(_, y)| y)) / count;
    let sum_of_products = sum(points.clone().map(|(x, y)| (x - mean_x) * (y - mean_y)));
    let sum_of_squares = sum(points.map(|(x, _)| (x - mean_x).powi(2)));
    let slope = sum_of_products / sum_of_squares;
    let intercept = first + mean_y - slope * mean_x;
    (count > 1.0).then_some(Regression { slope, intercept })
}
