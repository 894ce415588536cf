//! The clock abstraction.
//!
//! Code that needs the time is given a [`Clock`]: the system clock, or a manual one in tests and simulations.
#![expect(
    clippy::disallowed_methods,
    reason = "the clock that is passed to all other code"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// A source of wall-clock and monotonic time.
pub trait Clock: Send + Sync + 'static {
    /// Microseconds since the Unix epoch. May jump when the system clock is set.
    fn wall_us(&self) -> u64;

    /// Microseconds since an arbitrary fixed point; never decreases.
    fn monotonic_us(&self) -> u64;

    /// Milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64 {
        self.wall_us() / 1000
    }

    /// Milliseconds since an arbitrary fixed point; never decreases.
    fn monotonic_ms(&self) -> u64 {
        self.monotonic_us() / 1000
    }
}

/// A shared clock.
pub type SharedClock = Arc<dyn Clock>;

/// The operating system's clock.
#[derive(Debug, Clone)]
pub struct SystemClock {
    started: Instant,
}

impl SystemClock {
    /// A clock whose monotonic time starts at 0 now.
    #[must_use]
    pub fn new() -> Self {
        Self {
            started: Instant::now(),
        }
    }

    /// Returns a new system clock that can be shared.
    #[must_use]
    pub fn shared() -> SharedClock {
        Arc::new(Self::new())
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    fn wall_us(&self) -> u64 {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |elapsed| {
                u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
            })
    }

    fn monotonic_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

/// A manually advanced clock, for tests and simulations.
#[derive(Debug, Default)]
pub struct ManualClock {
    us: AtomicU64,
}

impl ManualClock {
    /// Returns a clock that stays at `wall_us` until it is advanced.
    #[must_use]
    pub fn at(wall_us: u64) -> Arc<Self> {
        Arc::new(Self {
            us: AtomicU64::new(wall_us),
        })
    }

    /// Moves the clock forward.
    pub fn advance_us(&self, us: u64) {
        self.us.fetch_add(us, Ordering::Relaxed);
    }
}

impl Clock for ManualClock {
    fn wall_us(&self) -> u64 {
        self.us.load(Ordering::Relaxed)
    }

    fn monotonic_us(&self) -> u64 {
        self.us.load(Ordering::Relaxed)
    }
}
