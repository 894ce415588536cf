//! Decoded samples of one series.

use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

/// Samples of one series, in columns.
#[derive(Debug, Clone, Default)]
pub struct Samples {
    /// The times in Unix milliseconds.
    pub times: Vec<i64>,
    /// The numbers or, if the series holds objects, the index of each sample's object.
    pub values: Vec<f64>,
    /// The objects. It is empty if the series holds numbers.
    pub objects: Vec<Arc<[u8]>>,
    /// The times of the samples that were dropped, because an earlier one has that time and another value.
    pub conflicts: Vec<i64>,
}

/// The value of one sample. Two values are equal if they are stored alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SampleValue<'a> {
    /// The bits of a number.
    Number(u64),
    /// An object.
    Object(&'a [u8]),
}

impl SampleValue<'_> {
    /// Returns the bits of a number, or a hash of an object that is the same on every host.
    #[must_use]
    pub fn stable_hash(self) -> u64 {
        match self {
            Self::Number(bits) => bits,
            Self::Object(object) => XxHash64::oneshot(0, object),
        }
    }
}

/// What is needed to compare a sample with another. Unlike the sample, it has a fixed size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashedSample {
    /// The time in Unix milliseconds.
    pub ms: i64,
    /// The [`SampleValue::stable_hash`].
    pub value_hash: u64,
}

impl Samples {
    fn resolve(&self, value: f64) -> SampleValue<'_> {
        if self.objects.is_empty() {
            SampleValue::Number(value.to_bits())
        } else {
            SampleValue::Object(self.object(value))
        }
    }

    /// Returns the value of the first sample that has a time.
    #[must_use]
    pub fn value_at(&self, ms: i64) -> Option<SampleValue<'_>> {
        self.iter()
            .find(|(time, _)| *time == ms)
            .map(|(_, value)| self.resolve(value))
    }

    pub(crate) fn hashed(&self, index: usize) -> HashedSample {
        let value_hash = self.resolve(self.values[index]).stable_hash();
        HashedSample {
            ms: self.times[index],
            value_hash,
        }
    }

    /// Returns the time and the value of each sample.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (i64, f64)> + Clone {
        self.times.iter().copied().zip(self.values.iter().copied())
    }

    /// Returns the object for which a value stands. It is empty if the series holds numbers.
    #[must_use]
    pub fn object(&self, value: f64) -> &[u8] {
        self.objects
            .get(value as usize)
            .map_or(&[], |object| object)
    }

    /// Removes all samples, and keeps the memory.
    pub fn clear(&mut self) {
        self.times.clear();
        self.values.clear();
        self.objects.clear();
        self.conflicts.clear();
    }

    /// Adds the objects of the samples from index `start` on, whose values count from the first of them.
    pub(crate) fn add_objects(&mut self, start: usize, objects: &[Arc<[u8]>]) {
        if !objects.is_empty() {
            let shift = self.objects.len() as f64;
            for value in &mut self.values[start..] {
                *value += shift;
            }
            self.objects.extend_from_slice(objects);
        }
    }

    /// Orders the samples by time, and keeps the first of those that have the same time.
    pub(crate) fn normalize(&mut self) {
        if self.times.is_sorted_by(|a, b| a < b) {
            return;
        }

        let mut samples: Vec<_> = self.iter().collect();
        samples.sort_by_key(|(ms, _)| *ms);
        samples.dedup_by(|(ms, value), (first_ms, first_value)| {
            if ms == first_ms && self.resolve(*value) != self.resolve(*first_value) {
                self.conflicts.push(*ms);
            }
            ms == first_ms
        });
        (self.times, self.values) = samples.into_iter().unzip();
    }

    /// Removes the samples outside a range, so that they need not be sorted.
    pub(crate) fn retain_unordered(&mut self, is_kept: impl Fn(&i64) -> bool) {
        if self.times.iter().all(&is_kept) {
            return;
        }

        let mut times = self.times.iter();
        self.values.retain(|_| times.next().is_some_and(&is_kept));
        self.times.retain(is_kept);
    }

    /// Removes the samples outside a range. They must be ordered by time.
    pub fn retain(&mut self, range: &RangeInclusive<i64>) {
        let end = self.times.partition_point(|ms| ms <= range.end());
        let start = self.times[..end].partition_point(|ms| ms < range.start());
        self.times.truncate(end);
        self.values.truncate(end);
        self.times.drain(..start);
        self.values.drain(..start);
        self.conflicts.retain(|ms| range.contains(ms));
    }
}
