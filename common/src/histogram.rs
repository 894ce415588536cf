//! Native histograms (<https://prometheus.io/docs/specs/native_histograms/>), which also hold the exponential
//! histograms of OpenTelemetry.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::varint::{VarintReader, put_float, put_signed, put_varint};

/// The exponential schemas. In the schema `n`, each bound is 2^(2^-n) times the previous one.
pub const EXPONENTIAL_SCHEMAS: RangeInclusive<i32> = -4..=8;

/// The schema of a histogram that lists its bounds.
pub const CUSTOM_SCHEMA: i32 = -53;

/// The maximum number of buckets and bounds in a stored histogram. The SDKs use at most 320 by default.
pub const BUCKETS_MAX: usize = 4096;

/// What the sender knows about a counter reset since the previous sample.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResetHint {
    /// A reset must be detected from the counts.
    #[default]
    Unknown,
    /// There was a reset.
    Reset,
    /// There was no reset.
    NotReset,
    /// The histogram is not a counter.
    Gauge,
}

/// A distribution of observations.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Histogram {
    /// One of [`EXPONENTIAL_SCHEMAS`], or [`CUSTOM_SCHEMA`].
    pub schema: i32,
    /// The number of observations.
    pub count: f64,
    /// The sum of the observations.
    #[serde(with = "crate::json_float")]
    pub sum: f64,
    /// The zero bucket has the observations whose magnitude is at most this.
    #[serde(skip_serializing_if = "is_default")]
    pub zero_threshold: f64,
    /// The number of observations in the zero bucket.
    #[serde(skip_serializing_if = "is_default")]
    pub zero_count: f64,
    /// The buckets above zero, or the custom buckets, ordered by index.
    #[serde(skip_serializing_if = "is_default")]
    pub positive: Vec<BucketCount>,
    /// The same for the buckets below zero.
    #[serde(skip_serializing_if = "is_default")]
    pub negative: Vec<BucketCount>,
    /// The upper bounds of the custom buckets, in ascending order. One further bucket ends at infinity.
    #[serde(skip_serializing_if = "is_default")]
    pub bounds: Vec<f64>,
    /// What is known about a counter reset.
    #[serde(skip_serializing_if = "is_default")]
    pub reset_hint: ResetHint,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A bucket as a [`Histogram`] stores it. In JSON it is the array `[index, count]`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(from = "(i32, f64)", into = "(i32, f64)")]
pub struct BucketCount {
    /// The index, from which the schema determines the bounds.
    pub index: i32,
    /// The number of observations.
    pub count: f64,
}

impl From<(i32, f64)> for BucketCount {
    fn from((index, count): (i32, f64)) -> Self {
        Self { index, count }
    }
}

impl From<BucketCount> for (i32, f64) {
    fn from(bucket: BucketCount) -> Self {
        (bucket.index, bucket.count)
    }
}

/// A bucket of a [`Histogram`], with its bounds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Bucket {
    /// The lower bound.
    pub lower: f64,
    /// The upper bound.
    pub upper: f64,
    /// The number of observations.
    pub count: f64,
}

impl Histogram {
    /// Whether the histogram lists its bounds.
    #[must_use]
    pub const fn is_custom(&self) -> bool {
        self.schema == CUSTOM_SCHEMA
    }

    /// Checks a histogram that a client has sent.
    ///
    /// # Errors
    /// The rule that it violates.
    pub fn validate(&self) -> Result<(), &'static str> {
        if !self.is_custom() && !EXPONENTIAL_SCHEMAS.contains(&self.schema) {
            return Err("the schema of a histogram must be from -4 to 8, or -53");
        }

        let sides = [&self.positive, &self.negative];
        let buckets = || sides.into_iter().flatten();
        if buckets().count().max(self.bounds.len()) > BUCKETS_MAX {
            return Err("a histogram must have at most 4096 buckets");
        }

        let mut amounts = buckets().map(|bucket| bucket.count).chain([
            self.count,
            self.zero_count,
            self.zero_threshold,
        ]);
        if !amounts.all(|amount| amount.is_finite() && amount >= 0.0) {
            return Err("the counts of a histogram must be finite, and not negative");
        }

        // The highest index of an exponential schema is that of the bucket for infinity.
        let indexes = if self.is_custom() {
            0..=self.bounds.len().min(BUCKETS_MAX) as i32
        } else {
            -(1075 << 8)..=1025 << 8
        };
        let has_foreign_fields = if self.is_custom() {
            !self.negative.is_empty() || self.zero_count != 0.0 || self.zero_threshold != 0.0
        } else {
            !self.bounds.is_empty()
        };
        if has_foreign_fields
            || !buckets().all(|bucket| indexes.contains(&bucket.index))
            || !sides
                .iter()
                .all(|side| side.is_sorted_by(|a, b| a.index < b.index))
            || !self.bounds.is_sorted_by(|a, b| a < b)
            || !self.bounds.iter().all(|bound| bound.is_finite())
        {
            return Err(
                "the buckets of a histogram must be in ascending order, and fit its schema",
            );
        }
        Ok(())
    }

    /// Returns the upper bound of the positive or custom bucket with this index.
    fn upper_bound(&self, index: i32) -> f64 {
        if self.is_custom() {
            let bound = |index: usize| self.bounds.get(index).copied().unwrap_or(f64::INFINITY);
            return usize::try_from(index).map_or(f64::NEG_INFINITY, bound);
        }
        let exponent = f64::from(index) * f64::from(-self.schema).exp2();
        // The bucket that would end at 2^1024 has no infinite observation. The next one does.
        if exponent == 1024.0 {
            f64::MAX
        } else {
            exponent.exp2()
        }
    }

    /// Returns the buckets in ascending order, including the zero bucket if it has observations.
    #[must_use]
    pub fn buckets(&self) -> Vec<Bucket> {
        let floor = if self.is_custom() {
            f64::NEG_INFINITY
        } else {
            self.zero_threshold
        };
        let bucket = |&BucketCount { index, count }: &BucketCount| {
            let upper = self.upper_bound(index);
            Bucket {
                lower: self.upper_bound(index - 1).max(floor.min(upper)),
                upper,
                count,
            }
        };

        let mirror = |positive: Bucket| Bucket {
            lower: -positive.upper,
            upper: -positive.lower,
            ..positive
        };
        let zero = Bucket {
            lower: -floor,
            upper: floor,
            count: self.zero_count,
        };
        let negative = self.negative.iter().rev().map(bucket).map(mirror);
        let zero = Some(zero).filter(|zero| zero.count != 0.0);
        negative
            .chain(zero)
            .chain(self.positive.iter().map(bucket))
            .collect()
    }

    /// Returns the counts of the buckets, in the order of [`Self::buckets`].
    pub fn bucket_counts_mut(&mut self) -> impl Iterator<Item = &mut f64> {
        let zero = Some(&mut self.zero_count).filter(|count| **count != 0.0);
        let negative = self
            .negative
            .iter_mut()
            .rev()
            .map(|bucket| &mut bucket.count);
        let positive = self.positive.iter_mut().map(|bucket| &mut bucket.count);
        negative.chain(zero).chain(positive)
    }

    /// Removes the buckets that have no observations.
    pub fn compact(&mut self) {
        self.positive.retain(|bucket| bucket.count != 0.0);
        self.negative.retain(|bucket| bucket.count != 0.0);
    }

    /// Returns whether a bucket includes its lower bound, and whether it includes its upper one.
    #[must_use]
    pub fn includes_bounds(&self, lower: f64, upper: f64) -> [bool; 2] {
        if self.is_custom() {
            [lower == f64::NEG_INFINITY, true]
        } else {
            [lower <= 0.0, upper >= 0.0]
        }
    }

    /// Returns the sum and every count.
    pub fn amounts_mut(&mut self) -> impl Iterator<Item = &mut f64> {
        let counts = self
            .positive
            .iter_mut()
            .chain(&mut self.negative)
            .map(|bucket| &mut bucket.count);
        counts.chain([&mut self.count, &mut self.sum, &mut self.zero_count])
    }

    /// Applies a function to the sum and to every count.
    #[must_use]
    pub fn map(mut self, function: impl Fn(f64) -> f64) -> Self {
        for amount in self.amounts_mut() {
            *amount = function(*amount);
        }
        self
    }

    /// Merges exponential buckets to those of `schema`, if that is lower than the histogram's own.
    pub fn reduce_schema(&mut self, schema: i32) {
        let shift = self.schema.saturating_sub(schema).clamp(0, 31);
        for side in [&mut self.positive, &mut self.negative] {
            remap(side, |index| (index.saturating_sub(1) >> shift) + 1);
        }
        self.schema = self.schema.min(schema);
    }

    /// Widens the zero bucket to `threshold`, or further if the threshold would split a bucket with observations.
    fn widen_zero_bucket(&mut self, mut threshold: f64) {
        if threshold <= self.zero_threshold {
            return;
        }
        let last_absorbed = self
            .positive
            .iter()
            .chain(&self.negative)
            .filter(|bucket| bucket.count != 0.0)
            .map(|bucket| bucket.index)
            .filter(|index| self.upper_bound(index - 1) < threshold)
            .max();
        let Some(last) = last_absorbed else {
            self.zero_threshold = threshold;
            return;
        };

        threshold = threshold.max(self.upper_bound(last));
        for side in [&mut self.positive, &mut self.negative] {
            let end = side.partition_point(|bucket| bucket.index <= last);
            self.zero_count += side.drain(..end).map(|bucket| bucket.count).sum::<f64>();
        }
        self.zero_threshold = threshold;
    }

    /// Converts two histograms to the finest buckets that both can fill. Returns `None` if only one is custom.
    fn align<'a>(&'a self, other: &'a Self) -> Option<[Cow<'a, Self>; 2]> {
        if self.is_custom() != other.is_custom() {
            return None;
        }
        let mut pair = [self, other].map(Cow::Borrowed);
        if self.bounds != other.bounds {
            let is_common = |bound: &f64| {
                other
                    .bounds
                    .binary_search_by(|candidate| candidate.total_cmp(bound))
                    .is_ok()
            };
            let common: Vec<_> = self.bounds.iter().copied().filter(is_common).collect();
            for (aligned, original) in pair.iter_mut().zip([self, other]) {
                let position =
                    |index| common.partition_point(|bound| *bound < original.upper_bound(index));
                remap(&mut aligned.to_mut().positive, |index| {
                    position(index) as i32
                });
                aligned.to_mut().bounds.clone_from(&common);
            }
        }

        while pair[0]
            .zero_threshold
            .partial_cmp(&pair[1].zero_threshold)
            .is_some_and(Ordering::is_ne)
        {
            let threshold = pair[0].zero_threshold.max(pair[1].zero_threshold);
            for histogram in &mut pair {
                histogram.to_mut().widen_zero_bucket(threshold);
            }
        }

        let schema = self.schema.min(other.schema);
        for finer in pair
            .iter_mut()
            .filter(|histogram| histogram.schema > schema)
        {
            finer.to_mut().reduce_schema(schema);
        }
        Some(pair)
    }

    /// Returns `self + factor * other`, or `None` if only one of them is custom. The result is a gauge if an operand is
    /// one, or if the factor is negative.
    #[must_use]
    pub fn add(&self, other: &Self, factor: f64) -> Option<Self> {
        let [sum, other] = self.align(other)?;
        let mut sum = sum.into_owned();
        for (side, other) in [
            (&mut sum.positive, &other.positive),
            (&mut sum.negative, &other.negative),
        ] {
            side.extend(other.iter().map(|bucket| BucketCount {
                count: factor * bucket.count,
                ..*bucket
            }));
            side.sort_by_key(|bucket| bucket.index);
            remap(side, |index| index);
        }

        sum.count += factor * other.count;
        sum.sum += factor * other.sum;
        sum.zero_count += factor * other.zero_count;
        sum.reset_hint = match (sum.reset_hint, other.reset_hint) {
            _ if factor < 0.0 => ResetHint::Gauge,
            (ResetHint::Gauge, _) | (_, ResetHint::Gauge) => ResetHint::Gauge,
            (one, other) if one == other => one,
            _ => ResetHint::Unknown,
        };
        Some(sum)
    }

    /// Whether a counter was reset between `previous` and this sample. It was if a count has fallen, or if the buckets
    /// have changed in a way that further observations do not explain.
    #[must_use]
    pub fn is_reset(&self, previous: &Self) -> bool {
        match self.reset_hint {
            ResetHint::Reset => return true,
            ResetHint::NotReset => return false,
            ResetHint::Unknown | ResetHint::Gauge => {}
        }

        let Some([current, aligned]) = self.align(previous) else {
            return true;
        };
        let has_fallen = |current: &[BucketCount], previous: &[BucketCount]| {
            previous.iter().any(|BucketCount { index, count }| {
                let found = current.binary_search_by_key(index, |bucket| bucket.index);
                found.map_or(0.0, |position| current[position].count) < *count
            })
        };
        self.count < previous.count
            || self.schema > previous.schema
            || current.zero_threshold != self.zero_threshold
            || current.zero_count < aligned.zero_count
            || has_fallen(&current.positive, &aligned.positive)
            || has_fallen(&current.negative, &aligned.negative)
    }

    /// Whether two histograms have the same layout and the same observations. The reset hint does not count.
    #[must_use]
    pub fn is_equal(&self, other: &Self) -> bool {
        self.encode_canonical() == other.encode_canonical()
    }

    /// Encodes the histogram without its reset hint and its empty buckets, and with one form of NaN and of zero.
    fn encode_canonical(&self) -> Vec<u8> {
        let mut histogram = Self {
            reset_hint: ResetHint::Unknown,
            ..self.clone()
        };
        histogram.compact();
        histogram
            .map(|amount| {
                if amount.is_nan() {
                    f64::NAN
                } else {
                    amount + 0.0
                }
            })
            .encode()
    }

    /// Returns about how much memory the histogram takes, in bytes.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        size_of::<Self>() + 16 * (self.positive.len() + self.negative.len()) + 8 * self.bounds.len()
    }

    /// Returns the form in which the series store keeps the histogram. What seldom changes comes first, so that
    /// consecutive samples compress well.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.reset_hint as u8];
        put_signed(&mut out, self.schema.into());
        put_float(&mut out, self.zero_threshold);
        put_varint(&mut out, self.bounds.len() as u64);
        for bound in &self.bounds {
            put_float(&mut out, *bound);
        }

        for side in [&self.positive, &self.negative] {
            put_varint(&mut out, side.len() as u64);
            let mut previous = 0;
            for BucketCount { index, .. } in side {
                put_signed(&mut out, i64::from(*index) - previous);
                previous = i64::from(*index);
            }
        }

        for BucketCount { count, .. } in self.positive.iter().chain(&self.negative) {
            put_float(&mut out, *count);
        }
        put_float(&mut out, self.zero_count);
        put_float(&mut out, self.count);
        put_float(&mut out, self.sum);
        out
    }

    /// Reads the result of [`Self::encode`]. Returns `None` if the bytes are not a valid histogram.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        use ResetHint::{Gauge, NotReset, Reset, Unknown};

        let mut reader = VarintReader::new(bytes);
        let reset_hint = *[Unknown, Reset, NotReset, Gauge].get(reader.unsigned()? as usize)?;
        let schema = reader.signed()?.try_into().ok()?;
        let zero_threshold = reader.float()?;
        let bounds = (0..reader.unsigned()?)
            .map(|_| reader.float())
            .collect::<Option<_>>()?;
        let mut side = || {
            let mut index = 0_i32;
            let count = reader.unsigned()?;
            let bucket = |_| {
                index = index.checked_add(reader.signed()?.try_into().ok()?)?;
                Some(BucketCount { index, count: 0.0 })
            };
            (0..count).map(bucket).collect::<Option<Vec<_>>>()
        };

        let mut positive = side()?;
        let mut negative = side()?;
        for BucketCount { count, .. } in positive.iter_mut().chain(&mut negative) {
            *count = reader.float()?;
        }

        let zero_count = reader.float()?;
        let count = reader.float()?;
        let sum = reader.float()?;
        let histogram = Self {
            schema,
            count,
            sum,
            zero_threshold,
            zero_count,
            positive,
            negative,
            bounds,
            reset_hint,
        };
        histogram.validate().is_ok().then_some(histogram)
    }
}

/// Gives each bucket a new index, and merges the buckets that get the same one. The function must keep their order.
fn remap(buckets: &mut Vec<BucketCount>, new_index: impl Fn(i32) -> i32) {
    for bucket in buckets.iter_mut() {
        bucket.index = new_index(bucket.index);
    }
    buckets.dedup_by(|bucket, previous| {
        let is_same = bucket.index == previous.index;
        if is_same {
            previous.count += bucket.count;
        }
        is_same
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram(schema: i32, zero_threshold: f64, positive: &[(i32, f64)]) -> Histogram {
        let count = positive.iter().map(|bucket| bucket.1).sum();
        Histogram {
            schema,
            count,
            zero_threshold,
            positive: positive.iter().copied().map(BucketCount::from).collect(),
            ..Histogram::default()
        }
    }

    #[test]
    fn a_sum_has_the_lower_schema_and_the_wider_zero_bucket() {
        let fine = histogram(1, 0.0, &[(-1, 1.0), (1, 2.0), (2, 4.0), (3, 8.0)]);
        let sum = fine
            .add(&histogram(0, 0.6, &[(1, 16.0)]), 1.0)
            .expect("both are exponential");
        assert_eq!(
            (sum.schema, sum.zero_count, &sum.positive[..]),
            (0, 1.0, &[(1, 22.0), (2, 8.0)].map(BucketCount::from)[..])
        );
        assert_eq!(sum.zero_threshold, 0.5_f64.sqrt());
        assert!(!sum.is_reset(&fine) && fine.is_reset(&sum));
        assert_eq!(Histogram::decode(&sum.encode()), Some(sum));
    }

    #[test]
    fn an_invalid_histogram_is_refused() {
        let custom = Histogram {
            bounds: vec![1.0],
            ..histogram(CUSTOM_SCHEMA, 0.0, &[(1, 1.0)])
        };
        assert_eq!(custom.validate(), Ok(()));

        for invalid in [
            histogram(9, 0.0, &[]),
            histogram(0, f64::NAN, &[]),
            histogram(0, 0.0, &[(1, -1.0)]),
            histogram(0, 0.0, &[(2, 1.0), (1, 1.0)]),
            histogram(0, 0.0, &[(i32::MIN, 1.0)]),
            Histogram {
                bounds: vec![],
                ..custom.clone()
            },
            Histogram {
                bounds: vec![2.0, 1.0],
                ..custom
            },
        ] {
            assert!(invalid.validate().is_err(), "{invalid:?}");
        }
    }
}
