//! Limits how much of one container's output is stored.
//!
//! The limit is a token bucket that is filled by the times of the lines, and not by the clock. So nothing is skipped
//! merely because it is read late, as after an outage of the brokers.

use aklight_protocol::monitoring::log::LINE_BYTES_MAX;

/// A longer line counts as several.
const BYTES_PER_LINE: f64 = 1024.0;

/// A container may print the lines of this many seconds at once, as many do when they start.
const BURST_SECONDS: f64 = 10.0;

/// The limit of one container.
#[derive(Debug)]
pub(super) struct LineRateLimit {
    lines_per_second: f64,
    tokens: f64,
    /// The time of the previous line, in Unix nanoseconds.
    previous_ns: u64,
    is_skipping: bool,
}

impl LineRateLimit {
    pub(super) fn new(lines_per_second: u32) -> Self {
        Self {
            lines_per_second: lines_per_second.into(),
            tokens: f64::INFINITY,
            previous_ns: 0,
            is_skipping: false,
        }
    }

    /// Whether a line of this time and size is stored.
    pub(super) fn admits(&mut self, time_ns: u64, bytes: usize) -> bool {
        let cost = |bytes: usize| (bytes as f64 / BYTES_PER_LINE).max(1.0);
        let capacity = (self.lines_per_second * BURST_SECONDS).max(cost(LINE_BYTES_MAX));
        let elapsed_seconds = time_ns.saturating_sub(self.previous_ns) as f64 / 1e9;
        self.tokens = (self.tokens + elapsed_seconds * self.lines_per_second).min(capacity);

        // The small steps backwards between stdout and stderr must not add tokens. A clock that is set back must not
        // stop adding them.
        if time_ns > self.previous_ns || self.previous_ns - time_ns > super::position::SKEW_NS {
            self.previous_ns = time_ns;
        }

        // Lines are skipped until those of a whole second fit. Otherwise every stored line would need a mark.
        let needed = if self.is_skipping {
            cost(bytes).max(self.lines_per_second)
        } else {
            cost(bytes)
        };
        self.is_skipping = self.tokens < needed;
        if !self.is_skipping {
            self.tokens -= cost(bytes);
        }
        !self.is_skipping
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether each line of 20 seconds is stored, with a limit of 100 lines a second.
    fn admitted(lines_per_second: u64, bytes: usize) -> Vec<bool> {
        let mut limit = LineRateLimit::new(100);
        let times = (0..20 * lines_per_second).map(|line| line * 1_000_000_000 / lines_per_second);
        times.map(|time_ns| limit.admits(time_ns, bytes)).collect()
    }

    fn count(admitted: &[bool]) -> usize {
        admitted.iter().filter(|is_stored| **is_stored).count()
    }

    #[test]
    fn a_flood_is_stored_in_runs_at_the_rate_of_the_limit() {
        assert_eq!(count(&admitted(100, 1024)), 2000);

        let flood = admitted(10_000, 2);
        assert!((2900..=3000).contains(&count(&flood)), "{}", count(&flood));
        let gaps = flood.windows(2).filter(|pair| pair == &[true, false]);
        assert!(gaps.count() <= 21);

        assert!((290..=300).contains(&count(&admitted(100, 10 * 1024))));
    }
}
