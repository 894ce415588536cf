//! The waits between attempts to connect: exponential backoff with full jitter.
//!
//! The upper limit of a wait doubles with every failure in a row. The wait itself is a random time between zero and the
//! limit, so that a thousand clients do not all reconnect at once after a broker restarts. This method is called full
//! jitter. It spreads the attempts better than other kinds of backoff that cause a similar amount of work ("Exponential
//! Backoff And Jitter", AWS Architecture Blog, 2015).

use std::time::Duration;

/// The limits of the waits between attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The upper limit of the wait before the first retry.
    pub initial: Duration,
    /// The upper limit of every wait.
    pub max: Duration,
}

impl Default for Backoff {
    /// Returns the default limits. The first wait is at most 100 ms, which is too short for users to
    /// notice. No wait is longer than 5 s, so that a client soon notices that a broker is back.
    fn default() -> Self {
        Self { initial: Duration::from_millis(100), max: Duration::from_secs(5) }
    }
}

impl Backoff {
    /// Returns the upper limit of the next wait. `failures` is the number of consecutive failures before the latest
    /// one.
    #[must_use]
    pub fn ceiling(&self, failures: u32) -> Duration {
        let factor = 1_u32.checked_shl(failures).unwrap_or(u32::MAX);
        self.initial.saturating_mul(factor).min(self.max)
    }

    /// Returns the wait in milliseconds. `jitter` is a random number from 0 to 1.
    #[must_use]
    pub fn wait_ms(&self, failures: u32, jitter: f64) -> u64 {
        let wait = self.ceiling(failures).mul_f64(jitter.clamp(0.0, 1.0));
        u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ceiling_doubles_up_to_its_maximum() {
        let backoff = Backoff::default();
        let ceilings: Vec<_> = (0..8).map(|n| backoff.ceiling(n).as_millis()).collect();
        assert_eq!(ceilings, [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        assert_eq!(backoff.ceiling(u32::MAX).as_millis(), 5000);
    }

    #[test]
    fn a_wait_is_anything_up_to_its_ceiling() {
        let backoff = Backoff::default();
        assert_eq!(backoff.wait_ms(2, 0.0), 0);
        assert_eq!(backoff.wait_ms(2, 0.5), 200);
        assert_eq!(backoff.wait_ms(2, 1.0), 400);
    }
}
