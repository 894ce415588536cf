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

/// What is estimated from each histogram.
#[derive(Clone, Copy)]
pub enum HistogramEstimate {
    Quantile(f64),
    /// The share of the observations between two values.
    Fraction(f64, f64),
}

/// A bucket of a classic histogram at one time step. Its count includes those of all lower buckets.
#[derive(Clone, Copy)]
struct ClassicBucket {
    upper: f64,
    count: f64,
}

/// The series that belong to one histogram.
#[derive(Default)]
struct HistogramSeries<'a> {
    /// The upper bound of each classic bucket, and its count at each time step.
    classic: Vec<(f64, &'a [Option<Value>])>,
    /// The native sample at each time step. It is empty if there are none.
    native: &'a [Option<Value>],
}

/// Evaluates `histogram_quantile` or `histogram_fraction`. `estimates` has an item for each time step.
pub fn estimate(
    estimates: &[HistogramEstimate],
    vector: Vec<ResultSeries>,
    annotations: &mut Annotations,
) -> Vec<ResultSeries> {
    let mut histograms = BTreeMap::<_, HistogramSeries<'_>>::new();
    for ResultSeries { labels, values } in &vector {
        let values_present = || values.iter().flatten();
        if values_present().any(|value| value.histogram().is_some()) {
            histograms.entry(labels.clone()).or_default().native = values;
        }

        if values_present().any(|value| value.float().is_some()) {
            match labels.get("le").parse::<f64>() {
                Ok(bound) => {
                    let series = histograms.entry(labels.with("le", "")).or_default();
                    series.classic.push((bound, values));
                }
                Err(_) => annotations.warn(
                    "series were left out, because their label le is missing or not a number",
                ),
            }
        }
    }

    let mut results = Vec::with_capacity(histograms.len());
    for (labels, series) in histograms {
        let values = estimates
            .iter()
            .enumerate()
            .map(|(step, estimate)| series.estimate(step, *estimate, annotations))
            .collect();
        results.push(ResultSeries {
            labels: labels.with(NAME, ""),
            values,
        });
    }
    results
}

impl HistogramSeries<'_> {
    /// Returns the estimate at one time step, if there is either a classic or a native histogram.
    fn estimate(
        &self,
        step: usize,
        estimate: HistogramEstimate,
        annotations: &mut Annotations,
    ) -> Option<Value> {
        let buckets: Vec<_> = self
            .classic
            .iter()
            .filter_map(|&(upper, counts)| {
                let count = counts[step].as_ref()?.float()?;
                Some(ClassicBucket { upper, count })
            })
            .collect();
        let native = self
            .native
            .get(step)
            .and_then(|value| value.as_ref()?.histogram());

        let result = match (native, estimate) {
            (None, _) if buckets.is_empty() => return None,
            (Some(_), _) if !buckets.is_empty() => {
                annotations.warn(
                    "a result was left out, because it has both a classic and a native histogram",
                );
                return None;
            }
            (Some(native), HistogramEstimate::Quantile(phi)) => {
                native_quantile(phi, native, annotations)
            }
            (Some(native), HistogramEstimate::Fraction(lower, upper)) => {
                native_fraction(lower, upper, native, annotations)
            }
            (None, HistogramEstimate::Quantile(phi)) => {
                classic_quantile(phi, merge_bounds(buckets), annotations)
            }
            (None, HistogramEstimate::Fraction(lower, upper)) => {
                classic_fraction(lower, upper, &merge_bounds(buckets))
            }
        };
        Some(Value::Float(result))
    }
}

/// Sorts classic buckets, and merges those with the same bound, such as `le="1"` and `le="1.0"`.
fn merge_bounds(mut buckets: Vec<ClassicBucket>) -> Vec<ClassicBucket> {
    buckets.sort_unstable_by(|a, b| ascending(a.upper, b.upper));
    buckets.dedup_by(|next, previous| {
        let is_same = next.upper == previous.upper;
        previous.count += if is_same { next.count } else { 0.0 };
        is_same
    });
    buckets
}

fn classic_quantile(
    phi: f64,
    mut buckets: Vec<ClassicBucket>,
    annotations: &mut Annotations,
) -> f64 {
    if let Some(result) = out_of_range(phi) {
        return result;
    }

    // A bucket includes all lower buckets, so its count should not be smaller than theirs. It can be smaller if the
    // counts were read at different times, and is then raised.
    for index in 1..buckets.len() {
        let previous = buckets[index - 1].count;
        let count = &mut buckets[index].count;
        if (*count - previous).abs() < ROUNDING_TOLERANCE * (count.abs() + previous.abs()) {
            *count = previous;
        } else if *count < previous {
            annotations.info("the counts of a histogram were raised, because a bucket had fewer than a lower one");
            *count = previous;
        }
    }

    let [.., highest_finite, last] = buckets[..] else {
        return f64::NAN;
    };
    if last.upper != f64::INFINITY || last.count == 0.0 {
        return f64::NAN;
    }

    let rank = phi * last.count;
    let finite = &buckets[..buckets.len() - 1];
    let Some(index) = finite.iter().position(|bucket| bucket.count >= rank) else {
        return highest_finite.upper;
    };
    let ClassicBucket { upper, count } = finite[index];
    let below = match index.checked_sub(1) {
        Some(previous) => finite[previous],
        None if upper <= 0.0 => return upper,
        None => ClassicBucket {
            upper: 0.0,
            count: 0.0,
        },
    };
    let lower = below.upper;
    lower + (upper - lower) * ((rank - below.count) / (count - below.count))
}

fn classic_fraction(lower: f64, upper: f64, cumulative: &[ClassicBucket]) -> f64 {
    let total = match cumulative.last() {
        Some(last) if last.upper == f64::INFINITY => last.count,
        _ => return f64::NAN,
    };

    let lowest_bound = if cumulative[0].upper > 0.0 {
        0.0
    } else {
        f64::NEG_INFINITY
    };
    let mut below = ClassicBucket {
        upper: lowest_bound,
        count: 0.0,
    };
    let mut buckets = Vec::with_capacity(cumulative.len());
    for &bucket in cumulative {
        buckets.push(EstimatedBucket {
            lower: below.upper,
            upper: bucket.upper,
            count: bucket.count - below.count,
            is_linear: true,
        });
        below = bucket;
    }
    fraction(lower, upper, &buckets, total, total)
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
    histogram
        .buckets()
        .into_iter()
        .map(|bucket| estimate_bucket(histogram, bucket))
        .collect()
}

fn estimate_bucket(histogram: &Histogram, bucket: Bucket) -> EstimatedBucket {
    let has_negative = !histogram.negative.is_empty();
    let has_positive = !histogram.positive.is_empty();
    let Bucket {
        mut lower,
        mut upper,
        count,
    } = bucket;
    let is_linear = histogram.is_custom() || lower <= 0.0 && upper >= 0.0;
    if histogram.is_custom() {
        if lower == f64::NEG_INFINITY && upper > 0.0 && upper.is_finite() {
            lower = 0.0;
        }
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

    /// Returns the part of the bucket below `limit` or, if `keeps_lower` is false, above it.
    fn trim(mut self, limit: f64, keeps_lower: bool) -> Self {
        let is_whole = if keeps_lower {
            limit >= self.upper
        } else {
            limit <= self.lower
        };
        let is_unbounded = self.lower.is_infinite() && self.upper.is_infinite();
        let share = if is_whole {
            1.0
        } else if is_unbounded {
            0.0
        } else if keeps_lower {
            self.share_below(limit)
        } else {
            1.0 - self.share_below(limit)
        };

        self.count *= share;
        if keeps_lower {
            self.upper = self.upper.min(limit);
        } else {
            self.lower = self.lower.max(limit);
        }
        self
    }
}

fn native_quantile(phi: f64, histogram: &Histogram, annotations: &mut Annotations) -> f64 {
    if let Some(result) = out_of_range(phi) {
        return result;
    }
    if histogram.count == 0.0 {
        return f64::NAN;
    }

    let mut buckets = estimated_buckets(histogram);
    buckets.retain(|bucket| bucket.count != 0.0);

    // Observations of NaN are in no bucket, and count as higher than all others.
    let has_nan =
        histogram.sum.is_nan() && sum(buckets.iter().map(|bucket| bucket.count)) < histogram.count;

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
            let share = if is_from_top {
                share_after
            } else {
                1.0 - share_after
            };
            return bucket.value_at(share);
        }
    }

    match buckets.last() {
        Some(bucket) if !has_nan => bucket.value_at(1.0),
        _ => f64::NAN,
    }
}

fn native_fraction(
    lower: f64,
    upper: f64,
    histogram: &Histogram,
    annotations: &mut Annotations,
) -> f64 {
    let buckets = estimated_buckets(histogram);
    let in_buckets = if histogram.sum.is_nan() {
        sum(buckets.iter().map(|bucket| bucket.count))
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
        Some(last) if value < last.upper => sum(buckets
            .iter()
            .map(|bucket| bucket.count * bucket.share_below(value)))
        .min(in_buckets),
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
        .filter(|bucket| bucket.count != 0.0)
        .map(|bucket| {
            let Bucket { lower, upper, .. } = bucket;
            let is_linear = histogram.is_custom() || lower <= 0.0 && upper >= 0.0;
            let value = if is_linear {
                lower.midpoint(upper)
            } else {
                (lower * upper).sqrt().copysign(upper)
            };
            bucket.count * (value - mean).powi(2)
        });
    sum(squares) / histogram.count
}

/// Removes the observations above `limit` or, if `keeps_lower` is false, below it. If any are removed, the sum is
/// estimated from the others.
pub fn trim(histogram: &Histogram, limit: f64, keeps_lower: bool) -> Histogram {
    let buckets = estimated_buckets(histogram);
    let kept: Vec<_> = buckets
        .iter()
        .map(|bucket| bucket.trim(limit, keeps_lower))
        .collect();
    let has_removed = kept
        .iter()
        .zip(&buckets)
        .any(|(kept, bucket)| kept.count != bucket.count);

    let mut trimmed = histogram.clone();
    if has_removed {
        for (count, bucket) in trimmed.bucket_counts_mut().zip(&kept) {
            *count = bucket.count;
        }
        trimmed.count = sum(kept.iter().map(|bucket| bucket.count));
        let non_empty = kept.iter().filter(|bucket| bucket.count != 0.0);
        trimmed.sum = sum(non_empty.map(|bucket| bucket.count * bucket.midpoint()));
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
    for bucket in histogram.buckets() {
        if bucket.count == 0.0 {
            continue;
        }
        let (open, close) = match histogram.includes_bounds(bucket.lower, bucket.upper) {
            [true, true] => ('[', ']'),
            [true, false] => ('[', ')'),
            _ => ('(', ']'),
        };
        let lower = format_float(bucket.lower);
        let upper = format_float(bucket.upper);
        let count = format_float(bucket.count);
        text += &format!(", {open}{lower},{upper}{close}:{count}");
    }
    text + "}"
}
