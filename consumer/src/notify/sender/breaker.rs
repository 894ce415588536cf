//! A circuit breaker: after several failures in a row, no requests are made for a while.
//!
//! ```text
//! closed    ─▶ open         several requests in a row have failed: no requests are made
//! open      ─▶ half open    the pause is over: one request is made
//! half open ─▶ closed       this request succeeds
//! half open ─▶ open         this request fails: the next pause is twice as long, up to a maximum
//! ```
//!
//! The code is pure: the caller passes the time, in milliseconds of any monotonic clock.

use std::time::Duration;

/// A circuit breaker: blocks requests for a while after several requests in a row have failed.
#[derive(Debug)]
pub struct CircuitBreaker {
    failures: u32,
    failures_max: u32,
    open_initial_ms: u64,
    open_max_ms: u64,
    open_ms: u64,
    open_until_ms: Option<u64>,
}

impl CircuitBreaker {
    /// Creates a circuit breaker that initially allows requests. After `failures_max` failures in a row, it
    /// blocks requests. The first pause lasts for `open`, and no pause is longer than `open_max`.
    #[must_use]
    pub fn new(failures_max: u32, open: Duration, open_max: Duration) -> Self {
        let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        Self {
            failures: 0,
            failures_max,
            open_initial_ms: ms(open),
            open_max_ms: ms(open_max),
            open_ms: ms(open),
            open_until_ms: None,
        }
    }

    /// Returns the first time, from `now_ms` on, at which a request is allowed.
    #[must_use]
    pub fn allowed_from(&self, now_ms: u64) -> u64 {
        self.open_until_ms.map_or(now_ms, |until| until.max(now_ms))
    }

    /// Records a successful request. Returns true if this success closes the circuit breaker, so that
    /// requests are allowed again.
    pub fn record_success(&mut self) -> bool {
        self.failures = 0;
        self.open_ms = self.open_initial_ms;
        self.open_until_ms.take().is_some()
    }

    /// Records a failed request. If this failure opens the circuit breaker, returns how long requests are blocked.
    pub fn record_failure(&mut self, now_ms: u64) -> Option<Duration> {
        self.failures += 1;
        let is_half_open = self.open_until_ms.is_some();
        if !is_half_open && self.failures < self.failures_max {
            return None;
        }
        let open_ms = self.open_ms;
        self.open_ms = (open_ms * 2).min(self.open_max_ms);
        self.open_until_ms = Some(now_ms + open_ms);
        Some(Duration::from_millis(open_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_breaker_opens_half_opens_and_closes() {
        let mut breaker =
            CircuitBreaker::new(3, Duration::from_millis(100), Duration::from_millis(300));
        assert_eq!(breaker.record_failure(0), None);
        assert!(!breaker.record_success());
        assert_eq!(breaker.record_failure(1), None);
        assert_eq!(breaker.record_failure(2), None);
        assert_eq!(breaker.allowed_from(2), 2);
        assert_eq!(breaker.record_failure(3), Some(Duration::from_millis(100)));
        assert_eq!(breaker.allowed_from(4), 103);
        assert_eq!(breaker.allowed_from(200), 200);
        // If the first request after a pause fails, the next pause begins at once. Each pause is
        // longer, up to the maximum.
        assert_eq!(breaker.record_failure(200), Some(Duration::from_millis(200)));
        assert_eq!(breaker.record_failure(500), Some(Duration::from_millis(300)));
        assert!(breaker.record_success());
        assert_eq!(breaker.allowed_from(501), 501);
        assert_eq!(breaker.record_failure(502), None);
    }
}
