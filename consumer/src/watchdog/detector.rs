//! Decides when alerting is down and when it has recovered. The code is pure: the caller passes the times, in
//! milliseconds of the monotonic clock.
//!
//! Alerting is down when no rule was evaluated for the timeout. It has recovered when rules have been evaluated without
//! a pause for a quarter of the timeout. So a broker that accepts records intermittently, as one with a nearly full
//! disk does, causes one incident and not many.

use std::time::Duration;

/// The longest time between two evaluations that is not a pause. Even a system without samples has one every 4 s.
const PAUSE_MS: u64 = 20_000;

/// A change that every channel is notified of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutageTransition {
    /// No rule was evaluated for `for_ms`.
    Down {
        for_ms: u64,
    },
    Recovered,
}

#[derive(Debug)]
pub(super) struct OutageDetector {
    timeout_ms: u64,
    /// The time of the last evaluation, or of the start if there was none.
    last_ms: u64,
    /// The time of the first evaluation after the last pause.
    resumed_ms: Option<u64>,
    is_down: bool,
}

impl OutageDetector {
    /// Creates a detector. `is_down` indicates whether the previous run left an incident open.
    pub(super) fn new(timeout: Duration, now_ms: u64, is_down: bool) -> Self {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        Self {
            timeout_ms,
            last_ms: now_ms,
            resumed_ms: None,
            is_down,
        }
    }

    /// Returns the change, if there is one. `evaluated_ms` is the time of the last evaluation.
    pub(super) fn observe(
        &mut self,
        now_ms: u64,
        evaluated_ms: Option<u64>,
    ) -> Option<OutageTransition> {
        let new_ms = evaluated_ms.filter(|at_ms| *at_ms > self.last_ms);
        // A gap counts even if it is over, as it is when the whole process was suspended.
        let gap_ms = new_ms.unwrap_or(now_ms).saturating_sub(self.last_ms);
        if gap_ms >= PAUSE_MS.min(self.timeout_ms) {
            self.resumed_ms = None;
        }

        self.resumed_ms = self.resumed_ms.or(new_ms);
        self.last_ms = new_ms.unwrap_or(self.last_ms);
        let is_steady = self
            .resumed_ms
            .is_some_and(|ms| self.last_ms - ms >= self.timeout_ms / 4);

        let transition = if !self.is_down && gap_ms >= self.timeout_ms {
            OutageTransition::Down { for_ms: gap_ms }
        } else if self.is_down && is_steady {
            OutageTransition::Recovered
        } else {
            return None;
        };
        self.is_down = !self.is_down;
        Some(transition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(120);

    /// Checks once a second for an hour. Returns the seconds at which alerting goes down or recovers.
    fn transitions(evaluates: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut detector = OutageDetector::new(TIMEOUT, 0, false);
        let mut evaluated_ms = None;
        let changes = |second: &u64| {
            evaluated_ms = evaluates(*second).then_some(second * 1000).or(evaluated_ms);
            detector.observe(second * 1000, evaluated_ms).is_some()
        };
        (1..3600).filter(changes).collect()
    }

    #[test]
    fn an_incident_fires_and_resolves_once() {
        assert_eq!(
            transitions(|second| second % 4 == 0),
            [0; 0],
            "a system without samples"
        );
        assert_eq!(
            transitions(|second| !(100..200).contains(&second)),
            [0; 0],
            "a restart"
        );
        assert_eq!(transitions(|_| false), [120], "from the start");
        assert_eq!(
            transitions(|second| !(101..1000).contains(&second)),
            [220, 1030]
        );
        assert_eq!(
            transitions(|second| second % 200 < 5),
            [124],
            "intermittent progress"
        );
    }

    #[test]
    fn a_suspension_of_the_process_is_reported_afterwards() {
        let mut detector = OutageDetector::new(TIMEOUT, 0, false);
        let down = OutageTransition::Down { for_ms: 300_000 };
        assert_eq!(detector.observe(300_100, Some(300_000)), Some(down));
        assert_eq!(detector.observe(315_000, Some(315_000)), None);
        assert_eq!(
            detector.observe(330_000, Some(330_000)),
            Some(OutageTransition::Recovered)
        );
    }
}
