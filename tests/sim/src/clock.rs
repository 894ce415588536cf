//! The clocks of the brokers. Each shows the simulated time, and can be set to be fast or slow.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use aklight_common::clock::Clock;

use crate::frozen_clock;
use crate::trace::Trace;

/// The time at which every simulation begins: 1 January 2026, in microseconds since the Unix epoch.
const BEGIN_US: u64 = frozen_clock::BEGIN_S as u64 * 1_000_000;

/// A broker's clock: the simulated time plus an offset. The fault injector (`nemesis`) sets the offset to simulate a
/// wrong clock.
pub struct SimClock {
    trace: Trace,
    skew_us: AtomicI64,
    /// How far the monotonic clock is ahead of the simulated time.
    leapt_us: AtomicU64,
}

impl SimClock {
    /// Returns a clock that shows the correct simulated time.
    pub fn new(trace: Trace) -> Arc<Self> {
        Arc::new(Self { trace, skew_us: AtomicI64::new(0), leapt_us: AtomicU64::new(0) })
    }

    /// Makes the wall clock wrong by `skew_us` microseconds. The monotonic clock is not affected.
    pub fn set_skew_us(&self, skew_us: i64) {
        self.skew_us.store(skew_us, Ordering::Relaxed);
    }

    /// Moves the monotonic clock ahead. No real clock does this; it is an injected bug (see `injected_bugs`).
    pub fn leap(&self, us: u64) {
        self.leapt_us.fetch_add(us, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn wall_us(&self) -> u64 {
        (BEGIN_US + self.trace.now_us()).saturating_add_signed(self.skew_us.load(Ordering::Relaxed))
    }

    fn monotonic_us(&self) -> u64 {
        self.trace.now_us() + self.leapt_us.load(Ordering::Relaxed)
    }
}
