//! Detects two processes that send the same cumulative series, as the workers of an application do if they lack
//! `service.instance.id`. Each change between their totals would look like growth or like a counter reset.
//!
//! The process that was started last keeps the series. The start times are known only to this broker, and only in
//! memory.

use std::hash::{BuildHasher, Hash};

use foldhash::HashMap;
use parking_lot::Mutex;

/// A process gives up a series when it has not sent it for this long. It is five times the default export interval.
const IDLE_NS_MAX: u64 = 300_000_000_000;

/// All series are forgotten when there are this many. Each takes 24 bytes.
const SERIES_MAX: usize = 900_000;

/// For the hash of each series, the latest start time and the time of its newest point, in Unix nanoseconds.
#[derive(Default)]
pub(crate) struct StartTimes(Mutex<HashMap<u64, Period>>);

/// The start time of a series, and the time of its newest point.
#[derive(Default)]
struct Period {
    start_ns: u64,
    end_ns: u64,
}

impl StartTimes {
    /// Records a point. Returns false if it was measured while a process that started later was sending the series.
    pub(super) fn admit(&self, series: &impl Hash, start_ns: u64, end_ns: u64) -> bool {
        let mut periods = self.0.lock();
        if periods.len() >= SERIES_MAX {
            periods.clear();
        }

        let hash = periods.hasher().hash_one(series);
        let period = periods.entry(hash).or_default();
        if start_ns == period.start_ns {
            period.end_ns = period.end_ns.max(end_ns);
        } else if start_ns > period.start_ns || end_ns.saturating_sub(period.end_ns) > IDLE_NS_MAX {
            *period = Period { start_ns, end_ns };
        }
        start_ns == period.start_ns || start_ns == 0 || end_ns <= period.start_ns
    }
}
