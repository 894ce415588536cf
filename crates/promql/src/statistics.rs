//! Functions of a list of numbers, for aggregations over series and over time. A list is never empty.

use std::cmp::Ordering;

/// Looks up a statistic by name. For example, `sum` gives the function that both `sum(…)` and `sum_over_time(…)` use.
pub fn from_name(name: &str) -> Option<fn(&[f64]) -> f64> {
    Some(match name {
        "sum" => sum,
        "avg" => mean,
        "count" => |values| values.len() as f64,
        // `f64::min` and `f64::max` return NaN only if all values are NaN, as PromQL requires.
        "min" => |values| values.iter().copied().fold(f64::NAN, f64::min),
        "max" => |values| values.iter().copied().fold(f64::NAN, f64::max),
        "stdvar" => variance,
        "stddev" => |values| variance(values).sqrt(),
        _ => return None,
    })
}

fn sum(values: &[f64]) -> f64 {
    values.iter().sum()
}

fn mean(values: &[f64]) -> f64 {
    let (sum, count) = (sum(values), values.len() as f64);
    // The sum of large values may overflow although their mean does not.
    if sum.is_finite() { sum / count } else { values.iter().map(|value| value / count).sum() }
}

fn variance(values: &[f64]) -> f64 {
    // The first value is subtracted from all values, so that equal values give a variance of exactly 0. Subtracting
    // only the mean would not guarantee this, because the mean is rounded.
    let count = values.len() as f64;
    let deviations = || values.iter().map(|value| value - values[0]);
    let mean = deviations().sum::<f64>() / count;
    deviations().map(|deviation| (deviation - mean).powi(2)).sum::<f64>() / count
}

/// Orders numbers from low to high, with NaN first.
pub fn ascending(a: f64, b: f64) -> Ordering {
    a.partial_cmp(&b).unwrap_or_else(|| b.is_nan().cmp(&a.is_nan()))
}

/// Orders numbers for a ranking, in which NaN comes last.
pub fn rank_order(a: f64, b: f64, is_descending: bool) -> Ordering {
    if is_descending { ascending(b, a) } else { ascending(-b, -a) }
}

/// Returns PromQL's result for an invalid quantile `phi`: -Inf below 0, +Inf above 1, and NaN for NaN. Returns `None`
/// if `phi` is valid.
fn out_of_range(phi: f64) -> Option<f64> {
    (!(0.0..=1.0).contains(&phi)).then_some(phi * f64::INFINITY)
}

/// Returns the quantile, interpolated between the two nearest values.
pub fn quantile(phi: f64, values: &mut [f64]) -> f64 {
    out_of_range(phi).unwrap_or_else(|| {
        values.sort_unstable_by(|a, b| ascending(*a, *b));
        let rank = phi * (values.len() - 1) as f64;
        let (below, weight) = (rank as usize, rank.fract());
        values[below] * (1.0 - weight) + values[(below + 1).min(values.len() - 1)] * weight
    })
}

/// Estimates a quantile of a histogram. Each bucket is its upper bound, and the count of all observations up to that
/// bound. Observations are assumed to be spread evenly within a bucket.
pub fn histogram_quantile(phi: f64, buckets: &mut Vec<(f64, f64)>) -> f64 {
    if let Some(result) = out_of_range(phi) {
        return result;
    }
    buckets.sort_unstable_by(|a, b| ascending(a.0, b.0));
    // `le="1"` and `le="1.0"` are the same bucket.
    buckets.dedup_by(|next, previous| {
        let is_same = next.0 == previous.0;
        previous.1 += if is_same { next.1 } else { 0.0 };
        is_same
    });
    // A bucket includes all lower buckets, so its count should not be smaller than theirs. It can be smaller if the
    // counts were read at different times, and is then raised.
    for index in 1..buckets.len() {
        if buckets[index].1 < buckets[index - 1].1 {
            buckets[index].1 = buckets[index - 1].1;
        }
    }
    let [.., (highest, _), (f64::INFINITY, total)] = buckets[..] else { return f64::NAN };
    if total == 0.0 {
        return f64::NAN;
    }
    let (rank, finite) = (phi * total, &buckets[..buckets.len() - 1]);
    let Some(index) = finite.iter().position(|(_, count)| *count >= rank) else { return highest };
    let (upper, count) = finite[index];
    let (lower, below) = match index.checked_sub(1) {
        Some(previous) => finite[previous],
        None if upper <= 0.0 => return upper,
        None => (0.0, 0.0),
    };
    lower + (upper - lower) * ((rank - below) / (count - below))
}
