//! Functions of a list of values, for aggregations over series and over time.

use std::cmp::Ordering;

use aklight_common::histogram::{Histogram, ResetHint};
use aklight_common::sample::{CompensatedSum, Summary, Value};

use crate::data::Annotations;
use crate::histogram_arithmetic::add;

pub const IGNORED_HISTOGRAMS: &str = "histograms were left out, because the function needs numbers";
pub const MIXED_TYPES: &str =
    "a result was left out, because it would combine numbers and histograms";

/// A function that both an aggregation such as `sum(…)` and a function such as `sum_over_time(…)` apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Statistic {
    Sum,
    Mean,
    Count,
    Present,
    Min,
    Max,
    Variance,
    Deviation,
    Quantile,
}

impl Statistic {
    pub fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "sum" => Self::Sum,
            "avg" => Self::Mean,
            "count" => Self::Count,
            "min" => Self::Min,
            "max" => Self::Max,
            "stdvar" => Self::Variance,
            "stddev" => Self::Deviation,
            "quantile" => Self::Quantile,
            _ => return None,
        })
    }

    pub const fn accepts_histograms(self) -> bool {
        matches!(self, Self::Sum | Self::Mean | Self::Count | Self::Present)
    }

    /// Computes the statistic, unless there are no values of a type that it accepts. `floats` is a reusable buffer.
    pub fn evaluate<'a>(
        self,
        values: impl Iterator<Item = &'a Value> + Clone,
        parameter: f64,
        floats: &mut Vec<f64>,
        annotations: &mut Annotations,
    ) -> Option<Value> {
        floats.clear();
        let mut count = 0;
        for value in values.clone() {
            floats.extend(value.float());
            count += 1;
        }

        Some(Value::Float(match self {
            Self::Count if count > 0 => count as f64,
            Self::Present if count > 0 => 1.0,
            Self::Sum | Self::Mean if count > floats.len() => {
                if !floats.is_empty() {
                    annotations.warn(MIXED_TYPES);
                    return None;
                }
                let divisor = if self == Self::Mean {
                    count as f64
                } else {
                    1.0
                };
                return sum_histograms(values.filter_map(Value::histogram), divisor, annotations)
                    .map(Value::from);
            }
            _ if floats.is_empty() => return None,
            Self::Sum => sum(floats.iter().copied()),
            Self::Mean => mean(floats),
            // `f64::min` and `f64::max` return NaN only if all values are NaN, as PromQL requires.
            Self::Min => floats.iter().copied().fold(f64::NAN, f64::min),
            Self::Max => floats.iter().copied().fold(f64::NAN, f64::max),
            Self::Variance => variance(floats),
            Self::Deviation => variance(floats).sqrt(),
            Self::Quantile | Self::Count | Self::Present => quantile(parameter, floats),
        }))
    }

    /// Returns the function that computes the statistic from a summary, if a summary is enough.
    pub fn of_summary(self) -> Option<fn(&Summary) -> f64> {
        Some(match self {
            Self::Sum => |summary| summary.sum,
            Self::Mean => |summary| summary.sum / summary.count as f64,
            Self::Count => |summary| summary.count as f64,
            Self::Present => |_| 1.0,
            Self::Min => |summary| summary.min,
            Self::Max => |summary| summary.max,
            Self::Variance | Self::Deviation | Self::Quantile => return None,
        })
    }
}

pub fn sum(values: impl Iterator<Item = f64>) -> f64 {
    values.collect::<CompensatedSum>().value()
}

fn mean(values: &[f64]) -> f64 {
    let total = sum(values.iter().copied());
    let count = values.len() as f64;
    // The sum of large values may overflow although their mean does not.
    if total.is_finite() {
        total / count
    } else {
        sum(values.iter().map(|value| value / count))
    }
}

fn variance(values: &[f64]) -> f64 {
    // The first value is subtracted from all values, so that equal values give a variance of exactly 0. Subtracting
    // only the mean would not guarantee this, because the mean is rounded.
    let count = values.len() as f64;
    let deviations = || values.iter().map(|value| value - values[0]);
    let mean = sum(deviations()) / count;
    sum(deviations().map(|deviation| (deviation - mean).powi(2))) / count
}

/// Returns the sum of histograms, divided by `divisor`. Returns `None` if they are not compatible.
fn sum_histograms<'a>(
    histograms: impl Iterator<Item = &'a Histogram> + Clone,
    divisor: f64,
    annotations: &mut Annotations,
) -> Option<Histogram> {
    let has_hint = |hint| {
        histograms
            .clone()
            .any(|histogram| histogram.reset_hint == hint)
    };
    if has_hint(ResetHint::Reset) && has_hint(ResetHint::NotReset) {
        annotations.warn("histograms were added although only some of them are counter resets");
    }

    let mut layout = histograms.clone().next()?.clone();
    for histogram in histograms.clone().skip(1) {
        layout = add(&layout, histogram, 1.0, annotations)?;
    }

    // Each count is added again with compensation, now that the buckets of the result are known.
    let mut result = layout.map(|_| 0.0);
    let mut columns = vec![Vec::new(); result.amounts_mut().count()];
    for histogram in histograms {
        let mut aligned = result.add(histogram, 1.0)?;
        for (column, amount) in columns.iter_mut().zip(aligned.amounts_mut()) {
            column.push(*amount);
        }
    }

    for (amount, column) in result.amounts_mut().zip(&columns) {
        *amount = if divisor == 1.0 {
            sum(column.iter().copied())
        } else {
            mean(column)
        };
    }
    Some(result)
}

/// Orders numbers from low to high, with NaN first.
pub fn ascending(a: f64, b: f64) -> Ordering {
    a.partial_cmp(&b)
        .unwrap_or_else(|| b.is_nan().cmp(&a.is_nan()))
}

/// Orders numbers for a ranking, in which NaN comes last.
pub fn rank_order(a: f64, b: f64, is_descending: bool) -> Ordering {
    if is_descending {
        ascending(b, a)
    } else {
        ascending(-b, -a)
    }
}

/// Returns PromQL's result for an invalid quantile `phi`: -Inf below 0, +Inf above 1, and NaN for NaN. Returns `None`
/// if `phi` is valid.
pub fn out_of_range(phi: f64) -> Option<f64> {
    (!(0.0..=1.0).contains(&phi)).then_some(phi * f64::INFINITY)
}

/// Returns the quantile, interpolated between the two nearest values.
fn quantile(phi: f64, values: &mut [f64]) -> f64 {
    if let Some(result) = out_of_range(phi) {
        return result;
    }

    values.sort_unstable_by(|a, b| ascending(*a, *b));
    let rank = phi * (values.len() - 1) as f64;
    let below = rank as usize;
    let above = (below + 1).min(values.len() - 1);
    let weight = rank.fract();
    values[below] * (1.0 - weight) + values[above] * weight
}
