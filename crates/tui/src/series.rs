//! The samples of one measured quantity, such as CPU use, in the order of their time. Keeps as many as a chart can use.
//!
//! Samples come from two sources: the history, and the newest sample in each overview. They may arrive twice, late or
//! out of order. If there are several values for one time, the last one to arrive is kept. Does no I/O.

use std::collections::VecDeque;

/// The maximum number of samples in a series. At one sample a second, this covers five minutes.
pub const SAMPLES_MAX: usize = 300;

/// The samples of one measured quantity, the oldest first.
#[derive(Debug, Clone, Default)]
pub struct Series {
    samples: VecDeque<Sample>,
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    ts_ms: u64,
    value: f64,
}

impl Series {
    /// Adds a sample. If the series is full and the sample is older than all others, it is dropped.
    pub fn insert(&mut self, ts_ms: u64, value: f64) {
        let index = self
            .samples
            .iter()
            .rposition(|sample| sample.ts_ms <= ts_ms);
        match index {
            Some(index) if self.samples[index].ts_ms == ts_ms => {
                self.samples[index].value = value;
                return;
            }
            None if self.samples.len() == SAMPLES_MAX => return,
            _ => self
                .samples
                .insert(index.map_or(0, |index| index + 1), Sample { ts_ms, value }),
        }

        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }

    /// Returns the samples, the oldest first. Each is a pair of a timestamp in milliseconds and a value.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, f64)> + '_ {
        self.samples
            .iter()
            .map(|sample| (sample.ts_ms, sample.value))
    }

    /// Returns the highest value in each of `count` consecutive time spans of length `span_ms`. The last
    /// span contains `until_ms`. Each span begins at a multiple of `span_ms`, so that a line does not
    /// flicker when `until_ms` advances.
    pub fn peaks(&self, until_ms: u64, span_ms: u64, count: usize) -> Vec<Option<f64>> {
        let mut peaks = vec![None; count];
        let last = until_ms / span_ms;
        for (ts, value) in self.iter().rev() {
            let Some(steps_back) = last.checked_sub(ts / span_ms) else {
                continue;
            };
            let steps_back = usize::try_from(steps_back).unwrap_or(usize::MAX);
            if steps_back >= count {
                break;
            }
            let peak: &mut Option<f64> = &mut peaks[count - 1 - steps_back];
            *peak = Some(peak.map_or(value, |peak_so_far| peak_so_far.max(value)));
        }
        peaks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_ordered_and_unique_and_the_oldest_are_evicted() {
        let mut series = Series::default();
        (10..7 + SAMPLES_MAX as u64).for_each(|ts| series.insert(ts, 0.0));
        for (ts, value) in [(3, 3.0), (1, 1.0), (2, 2.0), (2, 2.5), (4, 4.0), (1, 9.0)] {
            series.insert(ts, value);
        }
        assert_eq!(
            series.iter().take(3).collect::<Vec<_>>(),
            [(2, 2.5), (3, 3.0), (4, 4.0)]
        );
    }

    #[test]
    fn a_span_shows_its_peak_and_an_empty_one_nothing() {
        let mut series = Series::default();
        for (ts, value) in [(1_000, 5.0), (1_900, 7.0), (4_100, 1.0), (9_000, 99.0)] {
            series.insert(ts, value);
        }
        assert_eq!(
            series.peaks(4_500, 1_000, 4),
            [Some(7.0), None, None, Some(1.0)]
        );
    }
}
