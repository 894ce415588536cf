//! The native histograms of remote write. Both versions encode them alike.

use aklight_common::histogram::{
    BUCKETS_MAX, BucketCount, EXPONENTIAL_SCHEMAS, Histogram, ResetHint,
};
use aklight_common::sample::{STALE, Value, is_stale};
use prost::Message;

/// A histogram has either the integer fields or the float fields.
#[derive(Message)]
pub(super) struct WireHistogram {
    #[prost(uint64, tag = "1")]
    count_int: u64,
    #[prost(double, tag = "2")]
    count_float: f64,
    #[prost(double, tag = "3")]
    sum: f64,
    #[prost(sint32, tag = "4")]
    schema: i32,
    #[prost(double, tag = "5")]
    zero_threshold: f64,
    #[prost(uint64, tag = "6")]
    zero_count_int: u64,
    #[prost(double, tag = "7")]
    zero_count_float: f64,
    #[prost(message, repeated, tag = "8")]
    negative_spans: Vec<BucketSpan>,
    #[prost(sint64, repeated, tag = "9")]
    negative_deltas: Vec<i64>,
    #[prost(double, repeated, tag = "10")]
    negative_counts: Vec<f64>,
    #[prost(message, repeated, tag = "11")]
    positive_spans: Vec<BucketSpan>,
    #[prost(sint64, repeated, tag = "12")]
    positive_deltas: Vec<i64>,
    #[prost(double, repeated, tag = "13")]
    positive_counts: Vec<f64>,
    #[prost(int32, tag = "14")]
    reset_hint: i32,
    #[prost(int64, tag = "15")]
    ms: i64,
    #[prost(double, repeated, tag = "16")]
    custom_values: Vec<f64>,
}

/// Consecutive buckets. `offset` is the gap after the previous span, or the index of the first bucket.
#[derive(Message)]
struct BucketSpan {
    #[prost(sint32, tag = "1")]
    offset: i32,
    #[prost(uint32, tag = "2")]
    length: u32,
}

/// Returns the index and the count of each bucket with observations. If the spans do not fit the counts, the result is
/// one that [`Histogram::validate`] refuses.
fn buckets(spans: &[BucketSpan], deltas: &[i64], counts: &[f64]) -> Vec<BucketCount> {
    if spans.iter().map(|span| span.length as usize).sum::<usize>() != deltas.len() + counts.len() {
        return vec![BucketCount {
            index: i32::MAX,
            count: 0.0,
        }];
    }
    let indexes = spans.iter().scan(0, |end: &mut i64, span| {
        *end += i64::from(span.offset) + i64::from(span.length);
        Some(*end - i64::from(span.length)..*end)
    });
    let totals = deltas.iter().scan(0, |total: &mut i64, delta| {
        *total = total.saturating_add(*delta);
        Some(*total as f64)
    });
    let filled = indexes
        .flatten()
        .zip(totals.chain(counts.iter().copied()))
        .filter(|(_, count)| *count != 0.0);
    filled
        .map(|(index, count)| BucketCount {
            index: index.try_into().unwrap_or(i32::MAX),
            count,
        })
        .take(BUCKETS_MAX + 1)
        .collect()
}

impl WireHistogram {
    /// Returns the time in Unix milliseconds, and the value, which is not validated yet.
    pub(super) fn into_sample(self) -> (i64, Value) {
        if is_stale(self.sum) {
            return (self.ms, STALE.into());
        }
        let hints = [
            ResetHint::Unknown,
            ResetHint::Reset,
            ResetHint::NotReset,
            ResetHint::Gauge,
        ];
        let mut histogram = Histogram {
            schema: self.schema,
            count: self.count_int as f64 + self.count_float,
            sum: self.sum,
            zero_threshold: self.zero_threshold,
            zero_count: self.zero_count_int as f64 + self.zero_count_float,
            positive: buckets(
                &self.positive_spans,
                &self.positive_deltas,
                &self.positive_counts,
            ),
            negative: buckets(
                &self.negative_spans,
                &self.negative_deltas,
                &self.negative_counts,
            ),
            bounds: self.custom_values,
            reset_hint: hints
                .get(self.reset_hint as usize)
                .copied()
                .unwrap_or_default(),
        };

        if histogram.positive.len() + histogram.negative.len() <= BUCKETS_MAX
            && self.schema > *EXPONENTIAL_SCHEMAS.end()
        {
            histogram.reduce_schema(*EXPONENTIAL_SCHEMAS.end());
        }
        (self.ms, histogram.into())
    }
}
