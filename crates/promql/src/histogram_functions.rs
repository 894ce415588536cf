//! Estimates from histograms: quantiles, fractions, the variance, and trimming.
//!
//! A classic histogram is a set of series, one for each upper bound `le`, with cumulative counts. A native histogram is
//! one sample. The special cases are those of <https://prometheus.io/docs/prometheus/latest/querying/functions/>.

use std::collections::BTreeMap;

use aklight_common::histogram::{Bucket, Histogram};
use aklight_common::labels::NAME;
use aklight_common::sample::{Value, format_float};

use crate::data::{Annotations, ResultSeries};
use crate::statistics::{ascending, out_of_range, sum};

/// Two cumulative counts that differ by at most this part of their sum are equal except for rounding errors.
const ROUNDING_TOLERANCE: f64 = 1e-12;

pub const MIXED_SCHEMAS: &str =
    "a result was left out, because it would combine exponential and custom buckets";

/// What is estimated from each histogram.
#[derive(Clone, Copy)]
pub enum HistogramEstimate {
    Quantile(f64),
    /// The share of the observations between two values.
    Fraction(f64, f64),
}

/// Returns `one + factor * other`, unless the histograms are not compatible.
pub fn add(
    one: &Histogram,
    other: &Histogram,
    factor: f64,
    annotations: &mut Annotations,
) -> Option<Histogram> {
    if one.is_custom() != other.is_custom() {
        annotations.warn(MIXED_SCHEMAS);
    } else if one.bounds != other.bounds {
        annotations.info(
            "histograms with different custom buckets were reduced to the bounds that they share",
        );
    }
    one.add(other, factor)
}

/// Evaluates `histogram_quantile` or `histogram_fraction`. `estimates` has an item for each time step.
pub fn estimate(
    estimates: &[HistogramEstimate],
    vector: Vec<ResultSeries>,
    annotations: &mut Annotations,
) -> Vec<ResultSeries> {
    // For each histogram: the series of its classic buckets, and its native samples.
    let mut histograms = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
    for ResultSeries { labels, values } in &vector {
        let values_present = || values.iter().flatten();
        if values_present().any(|value| value.histogram().is_some()) {
            histograms
                .entry(labels.clone())
                .or_default()
                .1
                .clone_from(values);
        }

        if values_present().any(|value| value.float().is_some()) {
            match labels.get("le").parse::<f64>() {
                Ok(bound) => histograms
                    .entry(labels.with("le", ""))
                    .or_default()
                    .0
                    .push((bound, values)),
                Err(_) => annotations.warn(
                    "series were left out, because their label le is missing or not a number",
                ),
            }
        }
    }

    let series = histograms.into_iter().map(|(labels, (classic, native))| {
        let value = |(step, estimate): (usize, &HistogramEstimate)| {
            let buckets = classic.iter().filter_map(|(bound, counts)| Some((*bound, counts[step].as_ref()?.float()?)));
            let buckets: Vec<_> = buckets.collect();
            let native = native.get(step).and_then(|value| value.as_ref()?.histogram());
            Some(Value::Float(match (native, buckets.is_empty(), *estimate) {
                (None, true, _) => return None,
                (Some(_), false, _) => {
                    annotations.warn("a result was left out, because it has both a classic and a native histogram");
                    return None;
                }
                (Some(native), _, HistogramEstimate::Quantile(phi)) => native_quantile(phi, native, annotations),
                (Some(native), _, HistogramEstimate::Fraction(lower, upper)) => native_fraction(lower, upper, native, annotations),
                (None, _, HistogramEstimate::Quantile(phi)) => classic_quantile(phi, merge_bounds(buckets), annotations),
                (None, _, HistogramEstimate::Fraction(lower, upper)) => classic_fraction(lower, upper, &merge_bounds(buckets)),
            }))
        };
        ResultSeries { labels: labels.with(NAME, ""), values: estimates.iter().enumerate().map(value).collect() }
    });
    series.collect()
}

/// Sorts classic buckets, and merges those with the same bound, such as `le="1"` and `le="1.0"`.
fn merge_bounds(mut buckets: Vec<(f64, f64)>) -> Vec<(f64, f64)> {
    buckets.sort_unstable_by(|a, b| ascending(a.0, b.0));
    buckets.dedup_by(|next, previous| {
        let is_same = next.0 == previous.0;
        previous.1 += if is_same { next.1 } else { 0.0 };
        is_same
    });
    buckets
}

fn classic_quantile(phi: f64, mut buckets: Vec<(f64, f64)>, annotations: &mut Annotations) -> f64 {
    if let Some(result) = out_of_range(phi) {
        return result;
    }

    // A bucket includes all lower buckets, so its count should not be smaller than theirs. It can be smaller if the
    // counts were read at different times, and is then raised.
    for index in 1..buckets.len() {
        let previous = buckets[index - 1].1;
        let count = &mut buckets[index].1;
        if (*count - previous).abs() < ROUNDING_TOLERANCE * (count.abs() + previous.abs()) {
            *count = previous;
        } else if *count < previous {
            annotations.info("the counts of a histogram were raised, because a bucket had fewer than a lower one");
            *count = previous;
        }
    }

    let [.., (highest, _), (f64::INFINITY, total)] = buckets[..] else {
        return f64::NAN;
    };
    if total == 0.0 {
        return f64::NAN;
    }

    let rank = phi * total;
    let finite = &buckets[..buckets.len() - 1];
    let Some(index) = finite.iter().position(|(_, count)| *count >= rank) else {
        return highest;
    };
    let (upper, count) = finite[index];
    let (lower, below) = match index.checked_sub(1) {
        Some(previous) => finite[previous],
        None if upper <= 0.0 => return upper,
        None => (0.0, 0.0),
    };
    lower + (upper - lower) * ((rank - below) / (count - below))
}

fn classic_fraction(lower: f64, upper: f64, cumulative: &[(f64, f64)]) -> f64 {
    let [.., (f64::INFINITY, total)] = *cumulative else {
        return f64::NAN;
    };
    let mut previous = (
        if cumulative[0].0 > 0.0 {
            0.0
        } else {
            f64::NEG_INFINITY
        },
        0.0,
    );
    let buckets = cumulative.iter().map(|&(upper, count)| {
        let (lower, below) = std::mem::replace(&mut previous, (upper, count));
        EstimatedBucket {
            lower,
            upper,
            count: count - below,
            is_linear: true,
        }
    });
    fraction(lower, upper, &buckets.collect::<Vec<_>>(), total, total)
}

/// A bucket, with what is assumed about the observations in it.
#[derive(Clone, Copy)]
struct EstimatedBucket {
    lower: f64,
    upper: f64,
    count: f64,
    /// Whether the observations are spread evenly. Otherwise their logarithms are.
    is_linear: bool,
}

/// Returns the buckets of a histogram. If all its other buckets are on one side of zero, the bucket around zero is
/// assumed to have no observations on the other side.
fn estimated_buckets(histogram: &Histogram) -> Vec<EstimatedBucket> {
    let [has_negative, has_positive] =
        [&histogram.negative, &histogram.positive].map(|side| !side.is_empty());
    let estimate = |Bucket {
                        mut lower,
                        mut upper,
                        count,
                    }| {
        let is_linear = histogram.is_custom() || lower <= 0.0 && upper >= 0.0;
        if histogram.is_custom() {
            lower = if lower == f64::NEG_INFINITY && upper > 0.0 && upper.is_finite() {
                0.0
            } else {
                lower
            };
        } else if is_linear && has_positive && !has_negative {
            lower = 0.0;
        } else if is_linear && has_negative && !has_positive {
            upper = 0.0;
        }

        EstimatedBucket {
            lower,
            upper,
            count,
            is_linear,
        }
    };
    histogram.buckets().into_iter().map(estimate).collect()
}

impl EstimatedBucket {
    /// Returns the share of the observations up to `value`. Those of a bucket with an infinite bound are assumed to be
    /// at that bound.
    fn share_below(&self, value: f64) -> f64 {
        let log = |value: f64| value.abs().log2();
        if value <= self.lower {
            0.0
        } else if value >= self.upper || self.lower == f64::NEG_INFINITY {
            1.0
        } else if self.is_linear {
            (value - self.lower) / (self.upper - self.lower)
        } else {
            (log(value) - log(self.lower)) / (log(self.upper) - log(self.lower))
        }
    }

    /// The inverse of [`Self::share_below`]. In a bucket with an infinite bound, it is the other bound.
    fn value_at(&self, share: f64) -> f64 {
        let log = |value: f64| value.abs().log2();
        match (self.lower, self.upper) {
            (f64::NEG_INFINITY, f64::INFINITY) => f64::INFINITY,
            (f64::NEG_INFINITY, bound) | (bound, f64::INFINITY) if self.is_linear => bound,
            (lower, upper) if self.is_linear => lower + (upper - lower) * share,
            (lower, upper) => (log(lower) + (log(upper) - log(lower)) * share)
                .exp2()
                .copysign(upper),
        }
    }

    /// Returns the value that stands for all observations in the bucket.
    fn midpoint(&self) -> f64 {
        if self.lower.is_infinite() && self.upper.is_infinite() {
            0.0
        } else {
            self.value_at(0.5)
        }
    }
}

fn native_quantile(phi: f64, histogram: &Histogram, annotations: &mut Annotations) -> f64 {
    if let Some(result) = out_of_range(phi).or((histogram.count == 0.0).then_some(f64::NAN)) {
        return result;
    }
    let mut buckets = estimated_buckets(histogram);
    buckets.retain(|bucket| bucket.count != 0.0);

    // Observations of NaN are in no bucket, and count as higher than all others.
    let has_nan =
        histogram.sum.is_nan() && sum(buckets.iter().map(|it| it.count)) < histogram.count;

    // A high quantile is more precise if it is counted from the top.
    let is_from_top = phi >= 0.5 && !histogram.sum.is_nan();
    if is_from_top {
        buckets.reverse();
    }
    if has_nan {
        annotations.info("a histogram has observations of NaN, which raise its quantiles");
    }

    let rank = if is_from_top { 1.0 - phi } else { phi } * histogram.count;
    let mut count = 0.0;
    for bucket in &buckets {
        count += bucket.count;
        if count >= rank {
            let share_after = (count.min(histogram.count) - rank) / bucket.count;
            return bucket.value_at(if is_from_top {
                share_after
            } else {
                1.0 - share_after
            });
        }
    }

    buckets
        .last()
        .filter(|_| !has_nan)
        .map_or(f64::NAN, |bucket| bucket.value_at(1.0))
}

fn native_fraction(
    lower: f64,
    upper: f64,
    histogram: &Histogram,
    annotations: &mut Annotations,
) -> f64 {
    let buckets = estimated_buckets(histogram);
    let in_buckets = if histogram.sum.is_nan() {
        sum(buckets.iter().map(|it| it.count))
    } else {
        histogram.count
    };
    if in_buckets < histogram.count {
        annotations.info("a histogram has observations of NaN, which are in no fraction");
    }
    fraction(lower, upper, &buckets, in_buckets, histogram.count)
}

/// Returns the share of `total` observations that lie between two values. `in_buckets` of them are in a bucket.
fn fraction(
    lower: f64,
    upper: f64,
    buckets: &[EstimatedBucket],
    in_buckets: f64,
    total: f64,
) -> f64 {
    if total == 0.0 || lower.is_nan() || upper.is_nan() {
        return f64::NAN;
    }
    let rank = |value: f64| match buckets.last() {
        Some(last) if value < last.upper => {
            sum(buckets.iter().map(|it| it.count * it.share_below(value))).min(in_buckets)
        }
        _ => in_buckets,
    };
    if lower >= upper {
        0.0
    } else {
        (rank(upper) - rank(lower)) / total
    }
}

/// Estimates the variance of the observations.
pub fn variance(histogram: &Histogram) -> f64 {
    let mean = histogram.sum / histogram.count;
    let squares = histogram
        .buckets()
        .into_iter()
        .filter(|it| it.count != 0.0)
        .map(
            |Bucket {
                 lower,
                 upper,
                 count,
             }| {
                let value = match histogram.is_custom() || lower <= 0.0 && upper >= 0.0 {
                    true => lower.midpoint(upper),
                    false => (lower * upper).sqrt().copysign(upper),
                };
                count * (value - mean).powi(2)
            },
        );
    sum(squares) / histogram.count
}

/// Removes the observations above `limit` or, if `keeps_lower` is false, below it. If any are removed, the sum is
/// estimated from the others.
pub fn trim(histogram: &Histogram, limit: f64, keeps_lower: bool) -> Histogram {
    let trim_bucket = |bucket: EstimatedBucket| {
        let (is_whole, share, lower, upper) = match keeps_lower {
            true => (
                limit >= bucket.upper,
                bucket.share_below(limit),
                bucket.lower,
                bucket.upper.min(limit),
            ),
            false => (
                limit <= bucket.lower,
                1.0 - bucket.share_below(limit),
                bucket.lower.max(limit),
                bucket.upper,
            ),
        };
        let is_unbounded = bucket.lower.is_infinite() && bucket.upper.is_infinite();
        let share = if is_whole {
            1.0
        } else if is_unbounded {
            0.0
        } else {
            share
        };

        EstimatedBucket {
            lower,
            upper,
            count: bucket.count * share,
            ..bucket
        }
    };

    let mut trimmed = histogram.clone();
    let buckets = estimated_buckets(histogram);
    let kept: Vec<_> = buckets.iter().copied().map(trim_bucket).collect();
    if kept
        .iter()
        .zip(&buckets)
        .any(|(kept, bucket)| kept.count != bucket.count)
    {
        trimmed
            .bucket_counts_mut()
            .zip(&kept)
            .for_each(|(count, bucket)| *count = bucket.count);
        trimmed.count = sum(kept.iter().map(|bucket| bucket.count));
        trimmed.sum = sum(kept
            .iter()
            .filter(|it| it.count != 0.0)
            .map(|it| it.count * it.midpoint()));
    }
    trimmed
}

/// Returns a histogram as text, in the form that Prometheus uses for `count_values`.
pub fn describe(histogram: &Histogram) -> String {
    let mut text = format!(
        "{{count:{}, sum:{}",
        format_float(histogram.count),
        format_float(histogram.sum)
    );
    for Bucket {
        lower,
        upper,
        count,
    } in histogram.buckets().into_iter().filter(|it| it.count != 0.0)
    {
        let [open, close] = match histogram.includes_bounds(lower, upper) {
            [true, true] => ['[', ']'],
            [true, false] => ['[', ')'],
            _ => ['(', ']'],
        };
        let [lower, upper, count] = [lower, upper, count].map(format_float);
        text += &format!(", {open}{lower},{upper}{close}:{count}");
    }
    text + "}"
}
