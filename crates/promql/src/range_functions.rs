//! The functions of a range vector, such as `rate`. Each computes a value from the samples of one series in a window.

use aklight_common::histogram::{Histogram, ResetHint};
use aklight_common::sample::{Summary, Value};

use crate::data::{Annotations, Sample};
use crate::histogram_functions::{MIXED_SCHEMAS, add};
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
                let delta =
                    summary.last - summary.first + if is_counter { summary.reset_sum } else { 0.0 };
                let origin = is_counter.then_some((summary.first, delta));
                let factor = window.extrapolation(
                    [summary.first_ms, summary.last_ms],
                    summary.count,
                    origin,
                )?;
                Some(delta * window.per_unit(factor, is_per_second))
            }
            Self::First => Some(summary.first),
            _ => Some(summary.last),
        }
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
                samples.iter().map(|it| &it.value),
                parameter,
                floats,
                annotations,
            ),
            Self::Delta {
                is_counter,
                is_per_second,
            } => {
                let (delta, origin) = delta(samples, is_counter, annotations)?;
                let factor =
                    window.extrapolation([first.ms, last.ms], samples.len() as u64, origin)?;
                Some(multiply(delta, window.per_unit(factor, is_per_second)))
            }
            Self::InstantDelta { is_counter } => {
                let pair @ [previous, _] = samples.last_chunk::<2>()?;
                let (delta, _) = delta(pair, is_counter, annotations)?;
                Some(match (delta, &last.value) {
                    (Value::Float(_), Value::Float(value))
                        if is_counter && is_reset(&previous.value, &last.value) =>
                    {
                        Value::Float(value / seconds(last.ms - previous.ms))
                    }
                    (Value::Float(delta), _) if is_counter => {
                        Value::Float(delta / seconds(last.ms - previous.ms))
                    }
                    (delta, _) if is_counter => {
                        multiply(delta, 1.0 / seconds(last.ms - previous.ms))
                    }
                    (delta, _) => delta,
                })
            }
            Self::CountPairs(predicate) => Some(Value::Float(
                samples
                    .array_windows()
                    .filter(|[a, b]| predicate(&a.value, &b.value))
                    .count() as f64,
            )),
            Self::Derivative => Some(linear_regression(samples, first.ms)?.0.into()),
            Self::PredictLinear => linear_regression(samples, window.now_ms)
                .map(|(slope, now)| (now + slope * parameter).into()),
            Self::First => Some(first.value.clone()),
            Self::Last => Some(last.value.clone()),
        }
    }
}

fn is_mixed(samples: &[Sample]) -> bool {
    samples
        .iter()
        .any(|it| it.value.float().is_some() != samples[0].value.float().is_some())
}

fn multiply(value: Value, factor: f64) -> Value {
    match value {
        Value::Float(value) => Value::Float(value * factor),
        Value::Histogram(histogram) => Histogram::clone(&histogram).map(|it| it * factor).into(),
    }
}

/// Returns the change from the first sample to the last. For a counter it includes what resets have removed, and comes
/// with the first value and the change as numbers, from which the counter's start is estimated.
fn delta(
    samples: &[Sample],
    is_counter: bool,
    annotations: &mut Annotations,
) -> Option<(Value, Option<(f64, f64)>)> {
    let [first, .., last] = samples else {
        return None;
    };
    if is_mixed(samples) {
        annotations.warn(MIXED_TYPES);
        return None;
    }

    if let (Value::Float(first), Value::Float(last)) = (&first.value, &last.value) {
        let mut delta = last - first;
        let mut previous = *first;
        for value in samples
            .iter()
            .filter(|_| is_counter)
            .filter_map(|it| it.value.float())
        {
            delta += if value < previous { previous } else { 0.0 };
            previous = value;
        }
        return Some((delta.into(), is_counter.then_some((*first, delta))));
    }

    let histograms: Vec<_> = samples
        .iter()
        .filter_map(|it| it.value.histogram())
        .collect();
    let delta = histogram_delta(&histograms, is_counter, annotations)?;
    let origin = is_counter.then_some((histograms[0].count, delta.count));
    Some((delta.into(), origin))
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
    for [previous, current] in histograms[usize::from(skips_first)..]
        .array_windows()
        .filter(|_| is_counter)
    {
        if previous.is_custom() != last.is_custom() {
            annotations.warn(MIXED_SCHEMAS);
            return None;
        }
        delta.reduce_schema(previous.schema);
        if current.is_reset(previous) {
            delta = add(&delta, previous, 1.0, annotations)?;
        }
    }

    Some(Histogram {
        reset_hint: ResetHint::Gauge,
        ..delta
    })
}

impl RangeWindow {
    /// Returns the factor that extrapolates the change between the first and the last of `count` samples to the whole
    /// window. For a counter, `origin` holds the first value and the change.
    ///
    /// If the gap to an end of the window is clearly longer than the sampling interval, the series probably begins or
    /// ends inside the window, so it is extended by only half an interval. A counter is not extended back to below 0.
    fn extrapolation(
        self,
        [first_ms, last_ms]: [i64; 2],
        count: u64,
        origin: Option<(f64, f64)>,
    ) -> Option<f64> {
        let sampled = seconds(last_ms - first_ms);
        let interval = sampled / count.checked_sub(1).filter(|gaps| *gaps > 0)? as f64;
        let extend = |gap_ms| {
            Some(seconds(gap_ms))
                .filter(|gap| *gap < interval * 1.1)
                .unwrap_or(interval / 2.0)
        };
        let mut start_gap = extend(first_ms - self.start_ms);
        if let Some((first, delta)) = origin.filter(|(first, delta)| *delta > 0.0 && *first >= 0.0)
        {
            start_gap = start_gap.min(sampled * (first / delta));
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

/// Fits a straight line to the numbers by least squares. Returns its slope per second, and its value at `ms`.
fn linear_regression(samples: &[Sample], ms: i64) -> Option<(f64, f64)> {
    let floats = samples
        .iter()
        .filter_map(|it| Some((seconds(it.ms - ms), it.value.float()?)));
    let count = floats.clone().count() as f64;
    let (_, first) = floats.clone().next()?;
    let points = floats.map(|(x, y)| (x, y - first));
    let x = sum(points.clone().map(|it| it.0)) / count;
    let y = sum(points.clone().map(|it| it.1)) / count;
    let slope = sum(points.clone().map(|it| (it.0 - x) * (it.1 - y)))
        / sum(points.map(|it| (it.0 - x).powi(2)));
    (count > 1.0).then_some((slope, first + y - slope * x))
}
