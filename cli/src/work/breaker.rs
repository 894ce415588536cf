//! The circuit breaker: keeps a worker whose commands all fail from using up the attempts of the queue's messages.
//!
//! ```text
//!            failures in a row           the pause is over
//! closed ───────────────────────▶ open ─────────────────────▶ half-open ──▶ closed, after three successes
//!                                  ▲────────── a failure ─────────┘
//! ```
//!
//! A job needs a [`Pass`] to take a message. While the breaker is half-open, there is only one pass. A pass's outcome
//! is ignored after a state change, so a slow command that started before the breaker opened cannot close it.
//!
//! This module does no I/O. The caller passes the time.

use aklight_common::worker::BreakerState;

/// The number of successes in a row that close a half-open breaker. One success may be luck.
pub const SUCCESSES: u32 = 3;

#[derive(Debug, Clone, Copy)]
enum Circuit {
    Closed { failures: u32 },
    Open { until_ms: u64 },
    HalfOpen { successes: u32, is_trying: bool },
}

/// The permission to take one message. It must be given back with [`Breaker::record`].
#[derive(Debug)]
#[must_use]
pub struct Pass {
    turn: u64,
}

/// The result of the work for which a [`Pass`] was issued.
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
pub struct Breaker {
    failures_max: u32,
    pause_ms: u64,
    state: Circuit,
    /// The number of state changes so far. Each pass holds a copy, so that a pass from an earlier state can be ignored.
    turn: u64,
}

impl Breaker {
    /// Returns a closed breaker. It opens for `pause_ms` after `failures_max` failures in a row (0 means never).
    pub fn new(failures_max: u32, pause_ms: u64) -> Self {
        Self { failures_max, pause_ms, state: Circuit::Closed { failures: 0 }, turn: 0 }
    }

    /// Returns the breaker's state in the form that the worker's reports use.
    pub fn state(&self) -> BreakerState {
        match self.state {
            Circuit::Closed { .. } => BreakerState::Closed,
            Circuit::Open { .. } => BreakerState::Open,
            Circuit::HalfOpen { .. } => BreakerState::HalfOpen,
        }
    }

    /// Returns a pass if a message may be taken now.
    pub fn admit(&mut self, now_ms: u64) -> Option<Pass> {
        match &mut self.state {
            Circuit::Closed { .. } => {}
            Circuit::Open { until_ms } if now_ms < *until_ms => return None,
            Circuit::Open { .. } => {
                self.turn_to(Circuit::HalfOpen { successes: 0, is_trying: true })
            }
            Circuit::HalfOpen { is_trying: true, .. } => return None,
            Circuit::HalfOpen { is_trying, .. } => *is_trying = true,
        }
        Some(Pass { turn: self.turn })
    }

    /// Takes a pass back, and counts its outcome.
    pub fn record(&mut self, pass: Pass, outcome: Outcome, now_ms: u64) {
        if pass.turn != self.turn {
            return;
        }
        let open = Circuit::Open { until_ms: now_ms.saturating_add(self.pause_ms) };
        match (&mut self.state, outcome) {
            (Circuit::Closed { failures }, Outcome::Success) => *failures = 0,
            (Circuit::Closed { failures }, Outcome::Failure) => {
                *failures = failures.saturating_add(1);
                if *failures == self.failures_max {
                    self.turn_to(open);
                }
            }
            (Circuit::HalfOpen { .. }, Outcome::Failure) => self.turn_to(open),
            (Circuit::HalfOpen { successes, is_trying }, _) => {
                *is_trying = false;
                *successes += u32::from(outcome == Outcome::Success);
                if *successes == SUCCESSES {
                    self.turn_to(Circuit::Closed { failures: 0 });
                }
            }
            (Circuit::Closed { .. }, Outcome::Unknown) | (Circuit::Open { .. }, _) => {}
        }
    }

    fn turn_to(&mut self, state: Circuit) {
        self.state = state;
        self.turn += 1;
    }
}

#[cfg(test)]
mod tests {
    use BreakerState::{Closed, HalfOpen, Open};
    use Outcome::{Failure, Success, Unknown};

    use super::*;

    fn after(breaker: &mut Breaker, outcomes: &[Outcome], now_ms: u64) -> BreakerState {
        for outcome in outcomes {
            let pass = breaker.admit(now_ms).expect("a pass");
            breaker.record(pass, *outcome, now_ms);
        }
        breaker.state()
    }

    fn opened() -> Breaker {
        let mut breaker = Breaker::new(5, 60_000);
        assert_eq!(after(&mut breaker, &[Failure; 5], 1_000), Open);
        breaker
    }

    #[test]
    fn only_failures_in_a_row_open_it() {
        let mut breaker = Breaker::new(5, 60_000);
        assert_eq!(after(&mut breaker, &[Failure, Failure, Failure, Failure, Success], 0), Closed);
        assert_eq!(after(&mut breaker, &[Failure, Failure, Unknown, Failure, Failure], 0), Closed);
        assert_eq!(after(&mut breaker, &[Failure], 0), Open);
        assert_eq!(after(&mut Breaker::new(0, 60_000), &[Failure; 100], 0), Closed);
    }

    #[test]
    fn after_the_pause_one_message_is_tried_at_a_time() {
        let mut breaker = opened();
        assert!(breaker.admit(60_999).is_none());
        let pass = breaker.admit(61_000).expect("a pass");
        assert_eq!(breaker.state(), HalfOpen);
        assert!(breaker.admit(500_000).is_none());
        breaker.record(pass, Success, 61_000);
        let _pass = breaker.admit(61_000).expect("a pass");
        assert!(breaker.admit(61_000).is_none());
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
        assert!(breaker.admit(129_999).is_none());
        assert_eq!(after(&mut breaker, &[Success, Success], 130_000), HalfOpen);
    }

    #[test]
    fn a_command_from_before_it_opened_does_not_count() {
        let mut breaker = Breaker::new(1, 60_000);
        let slow = breaker.admit(0).expect("a pass");
        after(&mut breaker, &[Failure], 0);
        let _trial = breaker.admit(60_000).expect("a pass");
        breaker.record(slow, Failure, 60_000);
        assert_eq!(breaker.state(), HalfOpen);
        assert!(breaker.admit(60_000).is_none());
    }
}
