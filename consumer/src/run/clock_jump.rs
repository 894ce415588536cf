//! Detects jumps of the wall clock, by comparison with the monotonic clock.

use aklight_common::clock::SharedClock;

use crate::engine::CLOCK_JUMP_MS_MIN;

/// A reading of the wall clock.
pub(super) struct WallTime {
    /// The time in Unix milliseconds.
    pub(super) now_ms: u64,
    /// The size of the jump in milliseconds, if the clock has jumped since the previous reading.
    pub(super) jump_ms: Option<i64>,
}

/// The last readings of the wall clock and the monotonic clock.
pub(super) struct ClockJumpDetector {
    clock: SharedClock,
    wall_ms: u64,
    monotonic_ms: u64,
}

impl ClockJumpDetector {
    pub(super) fn new(clock: SharedClock) -> Self {
        let wall_ms = clock.wall_ms();
        let monotonic_ms = clock.monotonic_ms();
        Self {
            clock,
            wall_ms,
            monotonic_ms,
        }
    }

    /// Reads the wall clock, and detects whether it has jumped since the last call.
    pub(super) fn read_and_detect(&mut self) -> WallTime {
        let wall_ms = self.clock.wall_ms();
        let monotonic_ms = self.clock.monotonic_ms();
        let expected_ms = self.wall_ms + (monotonic_ms - self.monotonic_ms);
        self.wall_ms = wall_ms;
        self.monotonic_ms = monotonic_ms;

        if wall_ms.abs_diff(expected_ms) < CLOCK_JUMP_MS_MIN {
            return WallTime {
                now_ms: wall_ms,
                jump_ms: None,
            };
        }
        let jump_ms = i64::try_from(i128::from(wall_ms) - i128::from(expected_ms)).ok();
        WallTime {
            now_ms: wall_ms,
            jump_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use aklight_common::clock::Clock;

    use super::*;

    /// A wall clock and a monotonic clock, in seconds.
    #[derive(Default)]
    struct FakeClock {
        wall: AtomicU64,
        monotonic: AtomicU64,
    }

    impl Clock for FakeClock {
        fn wall_us(&self) -> u64 {
            self.wall.load(Ordering::Relaxed) * 1_000_000
        }
        fn monotonic_us(&self) -> u64 {
            self.monotonic.load(Ordering::Relaxed) * 1_000_000
        }
    }

    #[test]
    fn a_clock_jump_is_distinguished_from_elapsed_time() {
        let clock = Arc::new(FakeClock::default());
        clock.wall.store(5_000, Ordering::Relaxed);
        let mut detector = ClockJumpDetector::new(Arc::clone(&clock) as SharedClock);
        for (wall, monotonic, by) in [
            (5_100, 100, None),
            (1_500, 101, Some(-3_601_000)),
            (1_501, 102, None),
            (5_103, 103, Some(3_601_000)),
            (5_103, 104, Some(-1_000)),
        ] {
            clock.wall.store(wall, Ordering::Relaxed);
            clock.monotonic.store(monotonic, Ordering::Relaxed);
            let time = detector.read_and_detect();
            assert_eq!(
                (time.now_ms, time.jump_ms),
                (wall * 1000, by),
                "{wall} {monotonic}"
            );
        }
    }
}
