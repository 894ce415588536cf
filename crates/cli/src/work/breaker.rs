//! The circuit breaker: keeps a worker whose commands all fail from using up the attempts of the queue's messages.
//!
//! ```text
//!            failures in a row           the pause is over
//! closed ───────────────────────▶ open ─────────────────────▶ half-open ──▶ closed, after three successes
//!                                  ▲────────── a failure ─────────┘
//! ```
//!
//! A job needs a [`Permit`] to take a message. While the breaker is half-open, there is only one permit. A permit's
//! outcome is ignored after a state change, so a slow command that started before the breaker opened cannot close it.
//!
//! This module does no I/O. The caller passes the time.

use aklight_protocol::worker::BreakerState;

/// The number of successes in a row that close a half-open breaker. One success may be luck.
pub const SUCCESSES_TO_CLOSE: u32 = 3;

#[derive(Debug, Clone, Copy)]
enum CircuitState {
    Closed { failures: u32 },
    Open { until_ms: u64 },
    HalfOpen { successes: u32, is_probing: bool },
}

/// The permission to take one message. It must be returned with [`CircuitBreaker::record`].
#[derive(Debug)]
#[must_use]
pub struct Permit {
    generation: u64,
}

/// The result of the work for which a [`Permit`] was issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The command succeeded.
    Success,
    /// The command failed.
    Failure,
    /// The command neither succeeded nor failed: there was no message, or the command was killed or could not start.
    Unknown,
}

/// The circuit breaker of one worker. All its jobs share it.
#[derive(Debug)]
pub struct CircuitBreaker {
    failures_max: u32,
    pause_ms: u64,
    state: CircuitState,
    /// The number of state changes so far, by which a permit from an earlier state is recognized.
    generation: u64,
}

impl CircuitBreaker {
    /// Returns a closed breaker. It opens for `pause_ms` after `failures_max` failures in a row (0 means never).
    pub fn new(failures_max: u32, pause_ms: u64) -> Self {
        Self { failures_max, pause_ms, state: CircuitState::Closed { failures: 0 }, generation: 0 }
    }

    /// Returns the breaker's state in the form that the worker's reports use.
    pub fn state(&self) -> BreakerState {
        match self.state {
            CircuitState::Closed { .. } => BreakerState::Closed,
            CircuitState::Open { .. } => BreakerState::Open,
            CircuitState::HalfOpen { .. } => BreakerState::HalfOpen,
        }
    }

    /// Returns a permit if a message may be taken now.
    pub fn try_acquire(&mut self, now_ms: u64) -> Option<Permit> {
        match &mut self.state {
            CircuitState::Closed { .. } => {}
            CircuitState::Open { until_ms } if now_ms < *until_ms => return None,
            CircuitState::Open { .. } => {
                self.transition(CircuitState::HalfOpen { successes: 0, is_probing: true })
            }
            CircuitState::HalfOpen { is_probing: true, .. } => return None,
            CircuitState::HalfOpen { is_probing, .. } => *is_probing = true,
        }
        Some(Permit { generation: self.generation })
    }

    /// Releases a permit, and counts its outcome.
    pub fn record(&mut self, permit: Permit, outcome: Outcome, now_ms: u64) {
        if permit.generation != self.generation {
            return;
        }
        let open = CircuitState::Open { until_ms: now_ms.saturating_add(self.pause_ms) };
        match (&mut self.state, outcome) {
            (CircuitState::Closed { failures }, Outcome::Success) => *failures = 0,
            (CircuitState::Closed { failures }, Outcome::Failure) => {
                *failures = failures.saturating_add(1);
                if *failures == self.failures_max {
                    self.transition(open);
                }
            }
            (CircuitState::HalfOpen { .. }, Outcome::Failure) => self.transition(open),
            (CircuitState::HalfOpen { successes, is_probing }, _) => {
                *is_probing = false;
                *successes += u32::from(outcome == Outcome::Success);
                if *successes == SUCCESSES_TO_CLOSE {
                    self.transition(CircuitState::Closed { failures: 0 });
                }
            }
            (CircuitState::Closed { .. }, Outcome::Unknown) | (CircuitState::Open { .. }, _) => {}
        }
    }

    fn transition(&mut self, state: CircuitState) {
        self.state = state;
        self.generation += 1;
    }
}

#[cfg(test)]
mod tests {
    use BreakerState::{Closed, HalfOpen, Open};
    use Outcome::{Failure, Success, Unknown};

    use super::*;

    fn after(breaker: &mut CircuitBreaker, outcomes: &[Outcome], now_ms: u64) -> BreakerState {
        for outcome in outcomes {
            let permit = breaker.try_acquire(now_ms).expect("a permit");
            breaker.record(permit, *outcome, now_ms);
        }
        breaker.state()
    }

    fn opened() -> CircuitBreaker {
        let mut breaker = CircuitBreaker::new(5, 60_000);
        assert_eq!(after(&mut breaker, &[Failure; 5], 1_000), Open);
        breaker
    }

    #[test]
    fn only_failures_in_a_row_open_it() {
        let mut breaker = CircuitBreaker::new(5, 60_000);
        assert_eq!(after(&mut breaker, &[Failure, Failure, Failure, Failure, Success], 0), Closed);
        assert_eq!(after(&mut breaker, &[Failure, Failure, Unknown, Failure, Failure], 0), Closed);
        assert_eq!(after(&mut breaker, &[Failure], 0), Open);
        assert_eq!(after(&mut CircuitBreaker::new(0, 60_000), &[Failure; 100], 0), Closed);
    }

    #[test]
    fn after_the_pause_one_message_is_tried_at_a_time() {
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
        assert_eq!(after(&mut breaker, &[Success, Unknown, Success, Unknown], 61_000), HalfOpen);
        assert_eq!(after(&mut breaker, &[Success], 61_000), Closed);
        assert_eq!(after(&mut breaker, &[Failure; 4], 61_000), Closed);
    }

    #[test]
    fn a_failed_trial_opens_it_for_a_whole_pause() {
        let mut breaker = opened();
        assert_eq!(after(&mut breaker, &[Success, Success, Failure], 70_000), Open);
        assert!(breaker.try_acquire(129_999).is_none());
        assert_eq!(after(&mut breaker, &[Success, Success], 130_000), HalfOpen);
    }

    #[test]
    fn a_command_from_before_it_opened_does_not_count() {
        let mut breaker = CircuitBreaker::new(1, 60_000);
        let slow = breaker.try_acquire(0).expect("a permit");
        after(&mut breaker, &[Failure], 0);
        let _trial = breaker.try_acquire(60_000).expect("a permit");
        breaker.record(slow, Failure, 60_000);
        assert_eq!(breaker.state(), HalfOpen);
        assert!(breaker.try_acquire(60_000).is_none());
    }
}
