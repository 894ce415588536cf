//! A circuit breaker: after several consecutive failures, no attempt is made for a while.
//!
//! ```text
//!            consecutive failures        the pause is over
//! closed ───────────────────────▶ open ─────────────────────▶ half-open ──▶ closed, after consecutive successes
//!                                  ▲────────── a failure ─────────┘
//! ```
//!
//! Each attempt needs a [`BreakerPermit`]. While the breaker is half-open, there is only one permit. A permit's outcome
//! is ignored after a state change, so a slow attempt that started before the breaker opened cannot close it.
//!
//! This module does no I/O. The caller passes the time, in milliseconds of a monotonic clock.

use std::time::Duration;

pub use aklight_protocol::worker_report::BreakerState;
use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// When a circuit breaker opens and closes.
#[derive(Debug, Clone, Copy)]
pub struct BreakerPolicy {
    /// The number of consecutive failures that open the breaker; 0 means never.
    pub failures_to_open: u32,
    /// The number of consecutive successes that close a half-open breaker.
    pub successes_to_close: u32,
    /// How long the breaker stays open at first. The pause doubles with each failure in the half-open state.
    pub pause: Duration,
    /// The longest pause.
    pub pause_max: Duration,
}

impl BreakerPolicy {
    fn backoff(&self) -> ExponentialBackoff {
        ExponentialBuilder::new()
            .with_min_delay(self.pause)
            .with_max_delay(self.pause_max)
            .without_max_times()
            .build()
    }
}

#[derive(Debug, Clone, Copy)]
enum CircuitState {
    Closed { failures: u32 },
    Open { until_ms: u64 },
    HalfOpen { successes: u32, is_probing: bool },
}

/// A permit for one attempt. It must be returned with [`CircuitBreaker::record`].
#[derive(Debug)]
#[must_use]
pub struct BreakerPermit {
    generation: u64,
}

/// The result of the work for which a [`BreakerPermit`] was issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// The attempt succeeded.
    Success,
    /// The attempt failed.
    Failure,
    /// The attempt neither succeeded nor failed, for example because it was cancelled.
    Unknown,
}

/// A circuit breaker. Concurrent attempts may share it.
#[derive(Debug)]
pub struct CircuitBreaker {
    policy: BreakerPolicy,
    backoff: ExponentialBackoff,
    state: CircuitState,
    /// The number of state changes so far, by which a stale permit is recognized.
    generation: u64,
}

impl CircuitBreaker {
    /// Returns a closed breaker.
    #[must_use]
    pub fn new(policy: BreakerPolicy) -> Self {
        Self {
            policy,
            backoff: policy.backoff(),
            state: CircuitState::Closed { failures: 0 },
            generation: 0,
        }
    }

    /// Returns the breaker's state.
    #[must_use]
    pub fn state(&self) -> BreakerState {
        match self.state {
            CircuitState::Closed { .. } => BreakerState::Closed,
            CircuitState::Open { .. } => BreakerState::Open,
            CircuitState::HalfOpen { .. } => BreakerState::HalfOpen,
        }
    }

    /// Returns the end of the pause, or `now_ms` if the breaker is not open or the pause is over.
    #[must_use]
    pub fn allowed_from(&self, now_ms: u64) -> u64 {
        match self.state {
            CircuitState::Open { until_ms } => until_ms.max(now_ms),
            _ => now_ms,
        }
    }

    /// Ends the pause of an open breaker, so that the next attempt is permitted.
    pub const fn end_pause(&mut self) {
        if let CircuitState::Open { until_ms } = &mut self.state {
            *until_ms = 0;
        }
    }

    /// Returns a permit if an attempt may be made now.
    pub fn try_acquire(&mut self, now_ms: u64) -> Option<BreakerPermit> {
        match &mut self.state {
            CircuitState::Closed { .. } => {}
            CircuitState::Open { until_ms } if now_ms < *until_ms => return None,
            CircuitState::Open { .. } => self.transition(CircuitState::HalfOpen {
                successes: 0,
                is_probing: true,
            }),
            CircuitState::HalfOpen {
                is_probing: true, ..
            } => return None,
            CircuitState::HalfOpen { is_probing, .. } => *is_probing = true,
        }
        Some(BreakerPermit {
            generation: self.generation,
        })
    }

    /// Releases a permit, and counts its outcome.
    pub fn record(&mut self, permit: BreakerPermit, outcome: AttemptOutcome, now_ms: u64) {
        if permit.generation != self.generation {
            return;
        }
        match (&mut self.state, outcome) {
            (CircuitState::Closed { failures }, AttemptOutcome::Success) => *failures = 0,
            (CircuitState::Closed { failures }, AttemptOutcome::Failure) => {
                *failures = failures.saturating_add(1);
                if *failures == self.policy.failures_to_open {
                    self.open(now_ms);
                }
            }
            (CircuitState::HalfOpen { .. }, AttemptOutcome::Failure) => self.open(now_ms),
            (
                CircuitState::HalfOpen {
                    successes,
                    is_probing,
                },
                _,
            ) => {
                *is_probing = false;
                if outcome == AttemptOutcome::Success {
                    *successes += 1;
                }
                if *successes == self.policy.successes_to_close {
                    self.backoff = self.policy.backoff();
                    self.transition(CircuitState::Closed { failures: 0 });
                }
            }
            (CircuitState::Closed { .. }, AttemptOutcome::Unknown)
            | (CircuitState::Open { .. }, _) => {}
        }
    }

    fn open(&mut self, now_ms: u64) {
        let pause_ms = self.backoff.next().unwrap_or_default().as_millis() as u64;
        self.transition(CircuitState::Open {
            until_ms: now_ms.saturating_add(pause_ms),
        });
    }

    fn transition(&mut self, state: CircuitState) {
        self.state = state;
        self.generation += 1;
    }
}

#[cfg(test)]
mod tests {
    use AttemptOutcome::{Failure, Success, Unknown};
    use BreakerState::{Closed, HalfOpen, Open};

    use super::*;

    fn record_all(
        breaker: &mut CircuitBreaker,
        outcomes: &[AttemptOutcome],
        now_ms: u64,
    ) -> BreakerState {
        for outcome in outcomes {
            let permit = breaker.try_acquire(now_ms).expect("a permit");
            breaker.record(permit, *outcome, now_ms);
        }
        breaker.state()
    }

    fn closed(failures_to_open: u32) -> CircuitBreaker {
        let pause = Duration::from_secs(60);
        let policy = BreakerPolicy {
            failures_to_open,
            successes_to_close: 3,
            pause,
            pause_max: pause,
        };
        CircuitBreaker::new(policy)
    }

    fn opened() -> CircuitBreaker {
        let mut breaker = closed(5);
        assert_eq!(record_all(&mut breaker, &[Failure; 5], 1_000), Open);
        breaker
    }

    #[test]
    fn only_consecutive_failures_open_it() {
        let mut breaker = closed(5);
        assert_eq!(
            record_all(
                &mut breaker,
                &[Failure, Failure, Failure, Failure, Success],
                0
            ),
            Closed
        );
        assert_eq!(
            record_all(
                &mut breaker,
                &[Failure, Failure, Unknown, Failure, Failure],
                0
            ),
            Closed
        );
        assert_eq!(record_all(&mut breaker, &[Failure], 0), Open);
        assert_eq!(record_all(&mut closed(0), &[Failure; 100], 0), Closed);
    }

    #[test]
    fn a_half_open_breaker_allows_one_probe_at_a_time() {
        let mut breaker = opened();
        assert!(breaker.try_acquire(60_999).is_none());
        let permit = breaker.try_acquire(61_000).expect("a permit");
        assert_eq!(breaker.state(), HalfOpen);
        assert!(breaker.try_acquire(500_000).is_none());
        breaker.record(permit, Success, 61_000);
        let _permit = breaker.try_acquire(61_000).expect("a permit");
        assert!(breaker.try_acquire(61_000).is_none());
    }

    #[test]
    fn three_successes_close_it() {
        let mut breaker = opened();
        assert_eq!(
            record_all(&mut breaker, &[Success, Unknown, Success, Unknown], 61_000),
            HalfOpen
        );
        assert_eq!(record_all(&mut breaker, &[Success], 61_000), Closed);
        assert_eq!(record_all(&mut breaker, &[Failure; 4], 61_000), Closed);
    }

    #[test]
    fn a_failed_probe_reopens_it() {
        let mut breaker = opened();
        assert_eq!(
            record_all(&mut breaker, &[Success, Success, Failure], 70_000),
            Open
        );
        assert!(breaker.try_acquire(129_999).is_none());
        assert_eq!(
            record_all(&mut breaker, &[Success, Success], 130_000),
            HalfOpen
        );
    }

    #[test]
    fn the_pause_doubles_up_to_its_maximum_until_the_breaker_closes() {
        let pause = Duration::from_millis(100);
        let pause_max = Duration::from_millis(300);
        let policy = BreakerPolicy {
            failures_to_open: 3,
            successes_to_close: 1,
            pause,
            pause_max,
        };

        let mut breaker = CircuitBreaker::new(policy);
        for (outcome, now_ms, state, allowed_ms) in [
            (Failure, 0, Closed, 0),
            (Success, 0, Closed, 0),
            (Failure, 1, Closed, 1),
            (Failure, 2, Closed, 2),
            (Failure, 3, Open, 103),
            (Failure, 200, Open, 400),
            (Failure, 500, Open, 800),
            (Success, 800, Closed, 800),
            (Failure, 801, Closed, 801),
            (Failure, 802, Closed, 802),
            (Failure, 803, Open, 903),
        ] {
            assert_eq!(
                record_all(&mut breaker, &[outcome], now_ms),
                state,
                "at {now_ms}"
            );
            assert_eq!(breaker.allowed_from(now_ms), allowed_ms, "at {now_ms}");
        }
        assert_eq!(breaker.allowed_from(1_000), 1_000);
    }

    #[test]
    fn the_outcome_of_a_stale_permit_is_ignored() {
        let mut breaker = closed(1);
        let slow = breaker.try_acquire(0).expect("a permit");
        record_all(&mut breaker, &[Failure], 0);
        let _probe = breaker.try_acquire(60_000).expect("a permit");
        breaker.record(slow, Failure, 60_000);
        assert_eq!(breaker.state(), HalfOpen);
        assert!(breaker.try_acquire(60_000).is_none());
    }
}
