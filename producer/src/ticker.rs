//! Determines when to measure next.
//!
//! A tick is a time at which the producer measures. Ticks follow the first one at a fixed interval. A process that was
//! delayed (stopped, or on a suspended host) skips the missed ticks.

use std::time::Duration;

/// A measurement gets its scheduled time if it is at most this late, and at most a tenth of its interval.
const ALIGNMENT_TOLERANCE_US: u64 = 20_000;

/// The minimum interval between two measurements. With a shorter one, the producer would mostly measure the CPU time
/// that it uses itself.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The maximum interval between two measurements. A producer that measures less than once a day is of no use for
/// monitoring.
const INTERVAL_MAX: Duration = Duration::from_secs(86_400);

/// Parses the interval between two measurements, such as `15s`.
pub fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if interval < INTERVAL_MIN {
        return Err("the interval must be at least 100ms".to_owned());
    }
    if interval > INTERVAL_MAX {
        return Err("the interval must be at most 1d".to_owned());
    }
    Ok(interval)
}

/// Removes the jitter of the scheduler from timestamps, as Prometheus does for scrapes. Equally spaced timestamps take
/// almost no space in a block.
#[derive(Debug)]
pub struct TimestampAligner {
    interval_us: u64,
    /// The time of an earlier tick.
    origin_us: u64,
}

impl TimestampAligner {
    pub fn new(interval: Duration) -> Self {
        Self {
            interval_us: interval.as_micros().try_into().unwrap_or(u64::MAX).max(1),
            origin_us: 0,
        }
    }

    /// Returns the timestamp of a measurement that begins at `wall_ms`. It is never in the future.
    pub fn align(&mut self, wall_ms: u64) -> u64 {
        let wall_us = wall_ms * 1000;
        let tolerance_us = ALIGNMENT_TOLERANCE_US.min(self.interval_us / 10);
        let delay_us = wall_us
            .checked_sub(self.origin_us)
            .map(|elapsed_us| elapsed_us % self.interval_us)
            .filter(|delay_us| *delay_us <= tolerance_us);
        self.origin_us = wall_us - delay_us.unwrap_or(0);
        self.origin_us / 1000
    }
}

/// Determines when to measure: at a fixed interval of the monotonic clock.
#[derive(Debug)]
pub struct Ticker {
    interval_us: u64,
    next_us: u64,
}

impl Ticker {
    pub fn new(first_us: u64, interval_us: u64) -> Self {
        Self {
            interval_us: interval_us.max(1),
            next_us: first_us,
        }
    }

    /// Creates a ticker for a process that has taken its first reading at `now_us`. Its ticks are multiples of
    /// `period_us` after the first one, which coincides with a tick of all other processes, and comes at least half
    /// their interval later.
    pub fn aligned(origin_us: u64, interval_us: u64, period_us: u64, now_us: u64) -> Self {
        let elapsed_us = (now_us + interval_us / 2).saturating_sub(origin_us);
        Self::new(
            origin_us + round_up_to_ticks(elapsed_us, interval_us),
            period_us,
        )
    }

    pub const fn interval_us(&self) -> u64 {
        self.interval_us
    }

    /// Returns the scheduled time of the tick that was consumed last.
    pub const fn last_us(&self) -> u64 {
        self.next_us.saturating_sub(self.interval_us)
    }

    /// Consumes the next tick if its time has come, and returns whether it has.
    pub fn try_tick(&mut self, now_us: u64) -> bool {
        if now_us < self.next_us {
            return false;
        }
        let missed = (now_us - self.next_us) / self.interval_us;
        self.next_us += (missed + 1) * self.interval_us;
        true
    }

    /// Returns the time until the next measurement (tick), in milliseconds. It is rounded up, because a `poll` that
    /// ends too early would have to be repeated.
    pub fn wait_ms(&self, now_us: u64) -> u64 {
        self.next_us.saturating_sub(now_us).div_ceil(1000)
    }
}

/// Returns the smallest positive multiple of `tick_us` that is at least `min_us`. It is the time between
/// two measurements of a value that is not measured on every tick.
pub fn round_up_to_ticks(min_us: u64, tick_us: u64) -> u64 {
    min_us.div_ceil(tick_us.max(1)).max(1) * tick_us
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_do_not_drift() {
        let mut ticker = Ticker::new(500, 1000);
        assert!(ticker.try_tick(500));
        assert!(!ticker.try_tick(1499));
        assert_eq!(ticker.wait_ms(1499), 1);
        assert!(ticker.try_tick(1700));
        assert!(!ticker.try_tick(2499));
        assert!(ticker.try_tick(2500));
    }

    #[test]
    fn jitter_is_removed_but_delays_and_clock_changes_are_not() {
        let mut aligner = TimestampAligner::new(Duration::from_secs(1));
        let aligned =
            [5_502, 6_501, 7_504, 9_520, 10_700, 11_501, 3_200].map(|ms| aligner.align(ms));
        assert_eq!(aligned, [5_502, 6_501, 7_501, 9_501, 10_700, 11_501, 3_200]);
    }

    #[test]
    fn slow_intervals_are_multiples_of_the_tick() {
        for (min, tick, expect) in [(5, 1, 5), (5, 2, 6), (5, 60, 60), (0, 3, 3)] {
            assert_eq!(round_up_to_ticks(min, tick), expect);
        }
    }

    #[test]
    fn missed_ticks_are_skipped() {
        let mut ticker = Ticker::new(0, 1000);
        assert!(ticker.try_tick(0));
        assert!(ticker.try_tick(10_500));
        assert!(!ticker.try_tick(10_999));
        assert!(ticker.try_tick(11_000));
        assert_eq!(ticker.wait_ms(11_000), 1);
    }

    #[test]
    fn a_restarted_collector_measures_together_with_the_others() {
        for (now_us, first_us) in [(1_005, 2_000), (7_400, 8_000), (7_600, 9_000)] {
            let mut ticker = Ticker::aligned(1_000, 1_000, 5_000, now_us);
            assert!(!ticker.try_tick(first_us - 1) && ticker.try_tick(first_us));
            assert_eq!(ticker.last_us(), first_us);
            assert!(!ticker.try_tick(first_us + 4_999) && ticker.try_tick(first_us + 5_000));
        }
    }
}
