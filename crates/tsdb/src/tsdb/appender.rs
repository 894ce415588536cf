//! Appends the samples of records to the head, and looks up earlier samples of their series meanwhile.

use std::ops::RangeInclusive;

use parking_lot::{RecursiveRwLockWriteGuard, RwLockWriteGuard};

use super::{StateLock, Tsdb, TsdbState, UnflushedRecord};
use crate::TsdbError;
use crate::conflicts::ConflictCounts;
use crate::samples::{SampleValue, Samples};
use crate::select::{SelectRange, SelectedSeries};

/// The number of the head's chunks that one search of an [`Appender`] decodes. More overlap a time only if thousands of
/// samples of the series have arrived out of order.
const APPENDER_CHUNKS_MAX: usize = 8;

/// Appends the samples of consecutive records. Queries wait until it is dropped, so they see whole records.
pub struct Appender<'a> {
    state: RecursiveRwLockWriteGuard<'a, TsdbState>,
    state_lock: &'a StateLock<TsdbState>,
    _append_guard: FairWriteGuard<'a>,
    /// The store gets it at the end. A manifest that is taken during a search must not skip the current record.
    next_offset: u64,
    record: UnflushedRecord,
    conflicts: &'a ConflictCounts,
}

/// Hands the lock to those that wait for it. During a rebuild, the next appender would otherwise take it again before a
/// query or a flush has woken.
struct FairWriteGuard<'a>(Option<RwLockWriteGuard<'a, ()>>);

impl Drop for FairWriteGuard<'_> {
    fn drop(&mut self) {
        if let Some(guard) = self.0.take() {
            RwLockWriteGuard::unlock_fair(guard);
        }
    }
}

impl Tsdb {
    /// Locks the store for appending.
    pub fn appender(&self) -> Appender<'_> {
        let append_guard = self.append_lock.write();
        let state = self.state.write();
        Appender {
            next_offset: state.next_offset,
            state,
            state_lock: &self.state,
            _append_guard: FairWriteGuard(Some(append_guard)),
            record: UnflushedRecord {
                offset: 0,
                time_ms: 0,
            },
            conflicts: &self.conflicts,
        }
    }
}

impl Appender<'_> {
    /// Returns the offset of the next record that the store needs.
    #[must_use]
    pub const fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// Records that the records before `offset` have no further samples.
    pub fn advance(&mut self, offset: u64) {
        self.next_offset = self.next_offset.max(offset);
    }

    /// Begins the samples of the record at `offset`, which has arrived at `time_ms`.
    pub fn begin_record(&mut self, offset: u64, time_ms: i64) {
        self.record = UnflushedRecord { offset, time_ms };
        self.advance(offset + 1);
    }

    #[inline]
    fn push(&mut self, labels: &str, ms: i64, value: SampleValue<'_>) {
        let state = &mut *self.state;
        state.first_unflushed.get_or_insert(self.record);
        state.first_unfrozen.get_or_insert(self.record);
        if !state.head.append(labels, ms, self.record.time_ms, value) {
            self.conflicts.add(labels, 1);
        }
    }

    /// Appends a number to the series with these [encoded](aklight_common::labels) labels.
    pub fn append(&mut self, labels: &str, ms: i64, value: f64) {
        self.push(labels, ms, SampleValue::Number(value.to_bits()));
    }

    /// Appends an object. The caller makes sure that a series holds only numbers or only objects.
    pub fn append_object(&mut self, labels: &str, ms: i64, object: &[u8]) {
        self.push(labels, ms, SampleValue::Object(object));
    }

    /// Returns the highest time of a series, if it is in the head.
    #[must_use]
    pub fn newest_ms(&self, labels: &str) -> Option<i64> {
        self.state.head.get(labels).map(|series| series.newest_ms)
    }

    /// Returns the samples of a series in a range. In the head, only the last few chunks that overlap it are searched.
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn samples(
        &mut self,
        labels: &str,
        times: RangeInclusive<i64>,
    ) -> Result<Samples, TsdbError> {
        self.search(labels, &times.clone().into(), |series| {
            series.samples(&times)
        })
    }

    /// Returns the last of [`Self::samples`].
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn last(&mut self, labels: &str, times: RangeInclusive<i64>) -> Result<Samples, TsdbError> {
        let range = self.range_of_last(labels, &times);
        self.search(labels, &range, |series| series.last(&range.times))
    }

    /// Returns the time of [`Self::last`], and decodes no values from blocks.
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn last_ms(
        &mut self,
        labels: &str,
        times: RangeInclusive<i64>,
    ) -> Result<Option<i64>, TsdbError> {
        let range = self.range_of_last(labels, &times);
        self.search(labels, &range, |series| series.last_ms(&range.times))
    }

    fn range_of_last(&self, labels: &str, times: &RangeInclusive<i64>) -> SelectRange {
        let newest_ms = self.newest_ms(labels).filter(|ms| times.contains(ms));
        SelectRange {
            times: newest_ms.unwrap_or(*times.start())..=*times.end(),
            is_last_only: true,
        }
    }

    /// A client can cause a search with each sample, so its cost must not grow with the series.
    fn search<T>(
        &mut self,
        labels: &str,
        range: &SelectRange,
        read: impl FnOnce(SelectedSeries) -> Result<T, TsdbError>,
    ) -> Result<T, TsdbError> {
        let lookup = self.state.lookup(labels, range, APPENDER_CHUNKS_MAX);
        self.state_lock
            .unlocked(&mut self.state, || read(lookup.find(labels)?))
    }
}

impl Drop for Appender<'_> {
    fn drop(&mut self) {
        self.state.next_offset = self.next_offset;
    }
}
