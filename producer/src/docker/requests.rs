//! Determines whether the end of a container was requested.
//!
//! The exit code is not enough. If a program ignores SIGTERM, `docker stop` kills it and the exit code is 137, the same
//! as after a kill for lack of memory. Other programs exit on SIGTERM with the code 1, 2 or 143. The container engine's
//! events show whether the end was requested. They come in the order below (a number after `kill` is the signal, and 29
//! is a version of Docker):
//!
//! | | Docker | Podman |
//! |---|---|---|
//! | stop | `kill` 15, `kill` 9 after the timeout, `die`, `stop` (since 29 `stop`, `die`) | `died`; often no `stop` |
//! | kill, `rm -f` | `kill` 9, `die` | `kill` without a signal, `died` |
//! | restart | as stop, then `start`, `restart` | `restart`, `died`, `start` |
//! | crash | `die` | `died` |
//!
//! `kill` also reports signals that do not end a container: SIGHUP for a new configuration, SIGQUIT for a thread dump.
//!
//! This module does no I/O. Requests are forgotten when the container is started again.

use super::details::BY_SIGNAL;
use super::events::{Action, Happening};

const SIGINT: i64 = 2;
const SIGKILL: i64 = 9;
const SIGTERM: i64 = 15;

/// The maximum time, in milliseconds, that a container may take to end after a signal. A later end is not attributed to
/// the signal. The limit is longer than the usual grace period of `docker stop` and compose. There is no time limit
/// after a SIGKILL.
const ANSWER_MS_MAX: u64 = 120_000;

/// The maximum time, in milliseconds, between a `start` event and a `restart` event of the same restart.
/// Docker sends `restart` right after `start`. Podman sends `restart` earlier, before the container
/// ends.
const RESTART_AFTER_START_MS_MAX: u64 = 1_000;

/// The requests to stop, restart or kill a container that were seen since its last start.
#[derive(Debug, Clone, Default)]
pub struct Requests {
    /// Whether the container was stopped, restarted or killed by a request. If so, its exit always counts as requested.
    ended: bool,
    /// The time of the last signal that asked the container to end, in Unix milliseconds.
    asked_ms: Option<u64>,
    /// The last signal that did not ask the container to end (SIGHUP, for example). Holds the signal number and the
    /// time in Unix milliseconds.
    signal: Option<(i64, u64)>,
    started_ms: Option<u64>,
    /// Whether the event for the container's exit was missed. If so, a request to stop the container may have been
    /// missed too.
    missed: bool,
}

impl Requests {
    /// Processes an event of the container. `stop_signal` is the signal that stops this container.
    pub fn note(&mut self, happening: &Happening, stop_signal: i64) {
        let at_ms = happening.ts_ms;
        match happening.action {
            Action::Start => *self = Self { started_ms: Some(at_ms), ..Self::default() },
            Action::Stop | Action::Kill(Some(SIGKILL)) => self.ended = true,
            Action::Restart => {
                let since_start = self.started_ms.map(|started_ms| at_ms.abs_diff(started_ms));
                self.ended |= since_start.is_none_or(|ms| ms > RESTART_AFTER_START_MS_MAX);
            }
            Action::Kill(Some(signal)) if ![SIGINT, SIGTERM, stop_signal].contains(&signal) => {
                self.signal = Some((signal, at_ms));
            }
            Action::Kill(_) => self.asked_ms = Some(at_ms),
            // The container engine reports stop requests before the `die` event. So once `die` has arrived, no stop
            // request has been missed.
            Action::Die(_) => self.missed = false,
            _ => {}
        }
    }

    /// Notes that the container ended but no event reported it. A request to stop it may have been missed too.
    pub fn miss(&mut self) {
        self.missed = true;
    }

    /// Whether a request to stop or kill the container caused its exit, which happened at `at_ms` with `exit_code`.
    /// Returns `None` if no such request was seen but one may have been missed.
    #[must_use]
    pub fn explain(&self, exit_code: i64, at_ms: u64) -> Option<bool> {
        let is_answer = |asked_ms: u64| at_ms.saturating_sub(asked_ms) <= ANSWER_MS_MAX;
        let is_explained = self.ended
            || self.asked_ms.is_some_and(is_answer)
            || self.signal.is_some_and(|(signal, sent_ms)| {
                exit_code.checked_sub(signal) == Some(BY_SIGNAL) && is_answer(sent_ms)
            });
        (is_explained || !self.missed).then_some(is_explained)
    }

    /// Whether a container's last exit was requested, according to its events in `history`. Returns `None` if the
    /// container has not exited since its last start.
    #[must_use]
    pub fn explain_last(history: &[Happening], stop_signal: i64) -> Option<bool> {
        let mut requests = Self::default();
        let mut explained = None;
        for happening in history {
            requests.note(happening, stop_signal);
            match happening.action {
                Action::Start => explained = None,
                Action::Die(code) => {
                    explained = requests.explain(code.unwrap_or_default(), happening.ts_ms);
                }
                // A `stop` event may arrive after the `die` event. It then shows that the container was stopped on
                // request.
                Action::Stop => explained = explained.map(|_| true),
                _ => {}
            }
        }
        explained
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Action = Action::Start;
    const STOP: Action = Action::Stop;
    const RESTART: Action = Action::Restart;

    const fn kill(signal: i64) -> Action {
        Action::Kill(Some(signal))
    }

    const fn die(code: i64) -> Action {
        Action::Die(Some(code))
    }

    /// Returns whether these events show that the container's last end was requested. Each event is paired
    /// with its time, in seconds since the first event.
    fn asked(stop_signal: i64, events: &[(u64, Action)]) -> Option<bool> {
        let happening = |(seconds, action): &(u64, Action)| Happening {
            action: action.clone(),
            ts_ms: seconds * 1000,
        };
        let history: Vec<Happening> = events.iter().map(happening).collect();
        Requests::explain_last(&history, stop_signal)
    }

    #[test]
    fn an_end_that_somebody_asked_for_is_known_by_the_events_of_every_engine() {
        let cases: &[(&str, &[(u64, Action)])] = &[
            (
                "docker stop",
                &[(0, START), (5, kill(15)), (15, kill(9)), (15, die(137)), (15, STOP)],
            ),
            ("docker 29 stop", &[(0, START), (5, kill(15)), (6, STOP), (6, die(1))]),
            ("a long stop", &[(0, START), (5, kill(15)), (900, die(1)), (900, STOP)]),
            ("docker kill", &[(0, START), (5, kill(9)), (5, die(137))]),
            ("kill -s TERM", &[(0, START), (5, kill(15)), (6, die(2))]),
            ("kill -s HUP that ends", &[(0, START), (5, kill(1)), (5, die(129))]),
            ("podman kill", &[(0, START), (5, Action::Kill(None)), (5, die(137))]),
            ("podman restart", &[(0, START), (5, RESTART), (15, die(137))]),
            ("podman stop", &[(0, START), (15, die(137)), (15, STOP)]),
        ];
        for (what, events) in cases {
            assert_eq!(asked(SIGTERM, events), Some(true), "{what}");
        }
        assert_eq!(
            asked(3, &[(0, START), (5, kill(3)), (6, die(1))]),
            Some(true),
            "the container's own stop signal"
        );
    }

    #[test]
    fn an_end_that_nobody_asked_for_is_a_failure_whatever_was_asked_before() {
        let cases: &[(&str, &[(u64, Action)])] = &[
            ("a crash", &[(0, START), (5, die(1))]),
            ("killed by somebody else", &[(0, START), (5, die(137))]),
            ("after a new configuration", &[(0, START), (5, kill(1)), (6, die(1))]),
            ("after a thread dump", &[(0, START), (5, kill(3)), (6, die(1))]),
            ("long after an ignored SIGTERM", &[(0, START), (5, kill(15)), (500, die(1))]),
            (
                "after it was stopped and started",
                &[(0, kill(9)), (0, die(137)), (5, START), (6, die(1))],
            ),
            (
                "after docker restart",
                &[(0, kill(9)), (0, die(137)), (1, START), (1, RESTART), (2, die(1))],
            ),
        ];
        for (what, events) in cases {
            assert_eq!(asked(SIGTERM, events), Some(false), "{what}");
        }
        assert_eq!(asked(SIGTERM, &[(0, kill(9))]), None, "the container has not ended");
        assert_eq!(asked(SIGTERM, &[(0, die(1)), (1, START)]), None, "it runs again");
    }
}
