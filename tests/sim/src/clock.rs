//! The clocks of the brokers. Each shows the simulated time plus a configurable skew.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use aklight_common::clock::Clock;

use crate::frozen_clock;
use crate::trace::Trace;

/// The time at which every simulation begins: 1 January 2026, in microseconds since the Unix epoch.
pub const START_US: u64 = frozen_clock::START_S as u64 * 1_000_000;

/// A broker's clock: the simulated time plus a skew, which the nemesis sets.
pub struct SimClock {
    trace: Trace,
    skew_us: AtomicI64,
    /// How far the monotonic clock is ahead of the simulated time.
    jump_us: AtomicU64,
}

impl SimClock {
    /// Returns a clock that shows the correct simulated time.
    pub fn new(trace: Trace) -> Arc<Self> {
        Arc::new(Self {
            trace,
            skew_us: AtomicI64::new(0),
            jump_us: AtomicU64::new(0),
        })
    }

    /// Skews the wall clock by `skew_us` microseconds. The monotonic clock is not affected.
    pub fn set_skew_us(&self, skew_us: i64) {
        self.skew_us.store(skew_us, Ordering::Relaxed);
    }

    /// Moves the monotonic clock ahead. No real clock does this; it is an injected bug (see `injected_bugs`).
    pub fn jump(&self, us: u64) {
        self.jump_us.fetch_add(us, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn wall_us(&self) -> u64 {
        (START_US + self.trace.now_us()).saturating_add_signed(self.skew_us.load(Ordering::Relaxed))
    }

    fn monotonic_us(&self) -> u64 {
        self.trace.now_us() + self.jump_us.load(Ordering::Relaxed)
    }
}
