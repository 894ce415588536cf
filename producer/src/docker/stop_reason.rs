//! Determines whether the exit of a container was requested.
//!
//! The exit code is not enough. If a program ignores SIGTERM, `docker stop` kills it and the exit code is 137, the same
//! as after an OOM kill. Other programs exit on SIGTERM with the code 1, 2 or 143. The container engine's events show
//! whether the exit was requested. They come in the order below (a number after `kill` is the signal, and 29 is a
//! version of Docker):
//!
//! | | Docker | Podman |
//! |---|---|---|
//! | stop | `kill` 15, `kill` 9 after the timeout, `die`, `stop` (since 29 `stop`, `die`) | `died`; often no `stop` |
//! | kill, `rm -f` | `kill` 9, `die` | `kill` without a signal, `died` |
//! | restart | as stop, then `start`, `restart` | `restart`, `died`, `start` |
//! | crash | `die` | `died` |
//!
//! `kill` also reports signals that do not terminate a container: SIGHUP for a new configuration, SIGQUIT for a thread
//! dump.
//!
//! This module does no I/O. Requests are forgotten when the container is started again.

use super::details::SIGNAL_EXIT_BASE;
use super::events::{ContainerEvent, EngineEventKind};

const SIGINT: i64 = 2;
const SIGKILL: i64 = 9;
const SIGTERM: i64 = 15;

/// The maximum time, in milliseconds, that a container may take to exit after a signal. A later exit is not attributed
/// to the signal. The limit is longer than the usual grace period of `docker stop` and compose. There is no time limit
/// after a SIGKILL.
const EXIT_AFTER_SIGNAL_MS_MAX: u64 = 120_000;

/// The maximum time, in milliseconds, between a `start` event and a `restart` event of the same restart.
/// Docker sends `restart` right after `start`. Podman sends `restart` earlier, before the container
/// ends.
const RESTART_AFTER_START_MS_MAX: u64 = 1_000;

/// A signal that was sent to a container.
#[derive(Debug, Clone, Copy)]
struct SentSignal {
    number: i64,
    /// The time in Unix milliseconds.
    sent_ms: u64,
}

/// The requests to stop, restart or kill a container received since its last start.
#[derive(Debug, Clone, Default)]
pub struct StopRequests {
    /// Whether the container was stopped, restarted or killed by a request. If so, its exit always counts as requested.
    stopped: bool,
    /// The time of the last stop signal, in Unix milliseconds.
    stop_signal_ms: Option<u64>,
    /// The last signal that was not a stop signal (SIGHUP, for example).
    signal: Option<SentSignal>,
    started_ms: Option<u64>,
    /// Whether the event for the container's exit was missed. If so, a request to stop the container may have been
    /// missed too.
    missed: bool,
}

impl StopRequests {
    /// Processes an event of the container. `stop_signal` is the signal that stops this container.
    pub fn observe(&mut self, event: &ContainerEvent, stop_signal: i64) {
        let ts_ms = event.ts_ms;
        match event.action {
            EngineEventKind::Start => {
                *self = Self {
                    started_ms: Some(ts_ms),
                    ..Self::default()
                }
            }
            EngineEventKind::Stop | EngineEventKind::Kill(Some(SIGKILL)) => self.stopped = true,
            EngineEventKind::Restart => {
                let follows_start = self.started_ms.is_some_and(|started_ms| {
                    ts_ms.abs_diff(started_ms) <= RESTART_AFTER_START_MS_MAX
                });
                if !follows_start {
                    self.stopped = true;
                }
            }
            EngineEventKind::Kill(Some(signal))
                if ![SIGINT, SIGTERM, stop_signal].contains(&signal) =>
            {
                self.signal = Some(SentSignal {
                    number: signal,
                    sent_ms: ts_ms,
                });
            }
            EngineEventKind::Kill(_) => self.stop_signal_ms = Some(ts_ms),
            // The container engine reports stop requests before the `die` event. So once `die` has arrived, no stop
            // request has been missed.
            EngineEventKind::Die(_) => self.missed = false,
            _ => {}
        }
    }

    /// Notes that the container exited but no event reported it. A request to stop it may have been missed too.
    pub fn mark_missed(&mut self) {
        self.missed = true;
    }

    /// Whether the container has exited, and no event has reported that yet.
    pub fn is_missed(&self) -> bool {
        self.missed
    }

    /// Whether a request to stop or kill the container caused its exit, which happened at `ts_ms` with `exit_code`.
    /// Returns `None` if no such request was received but one may have been missed.
    pub fn was_requested(&self, exit_code: i64, ts_ms: u64) -> Option<bool> {
        let is_in_time =
            |stop_signal_ms: u64| ts_ms.saturating_sub(stop_signal_ms) <= EXIT_AFTER_SIGNAL_MS_MAX;
        let is_requested = self.stopped
            || self.stop_signal_ms.is_some_and(is_in_time)
            || self.signal.is_some_and(|signal| {
                exit_code.checked_sub(signal.number) == Some(SIGNAL_EXIT_BASE)
                    && is_in_time(signal.sent_ms)
            });
        if self.missed && !is_requested {
            return None;
        }
        Some(is_requested)
    }

    /// Whether a container's last exit was requested, according to its events in `history`. Returns `None` if the
    /// container has not exited since its last start.
    pub fn was_last_exit_requested(history: &[ContainerEvent], stop_signal: i64) -> Option<bool> {
        let mut requests = Self::default();
        let mut requested = None;
        for event in history {
            requests.observe(event, stop_signal);
            match event.action {
                EngineEventKind::Start => requested = None,
                EngineEventKind::Die(code) => {
                    requested = requests.was_requested(code.unwrap_or_default(), event.ts_ms);
                }
                // A `stop` event may arrive after the `die` event. It then shows that the container was stopped on
                // request.
                EngineEventKind::Stop if requested.is_some() => requested = Some(true),
                _ => {}
            }
        }
        requested
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: EngineEventKind = EngineEventKind::Start;
    const STOP: EngineEventKind = EngineEventKind::Stop;
    const RESTART: EngineEventKind = EngineEventKind::Restart;

    const fn kill(signal: i64) -> EngineEventKind {
        EngineEventKind::Kill(Some(signal))
    }

    const fn die(code: i64) -> EngineEventKind {
        EngineEventKind::Die(Some(code))
    }

    /// Returns whether these events show that the container's last exit was requested. Each event is paired with its
    /// time, in seconds since the first event.
    fn is_exit_requested(stop_signal: i64, events: &[(u64, EngineEventKind)]) -> Option<bool> {
        let to_event = |(seconds, action): &(u64, EngineEventKind)| ContainerEvent {
            action: action.clone(),
            ts_ms: seconds * 1000,
        };
        let history: Vec<ContainerEvent> = events.iter().map(to_event).collect();
        StopRequests::was_last_exit_requested(&history, stop_signal)
    }

    #[test]
    fn a_requested_exit_is_recognized_from_the_events_of_every_engine() {
        let cases: &[(&str, &[(u64, EngineEventKind)])] = &[
            (
                "docker stop",
                &[
                    (0, START),
                    (5, kill(15)),
                    (15, kill(9)),
                    (15, die(137)),
                    (15, STOP),
                ],
            ),
            (
                "docker 29 stop",
                &[(0, START), (5, kill(15)), (6, STOP), (6, die(1))],
            ),
            (
                "a long stop",
                &[(0, START), (5, kill(15)), (900, die(1)), (900, STOP)],
            ),
            ("docker kill", &[(0, START), (5, kill(9)), (5, die(137))]),
            ("kill -s TERM", &[(0, START), (5, kill(15)), (6, die(2))]),
            (
                "kill -s HUP that ends",
                &[(0, START), (5, kill(1)), (5, die(129))],
            ),
            (
                "podman kill",
                &[(0, START), (5, EngineEventKind::Kill(None)), (5, die(137))],
            ),
            (
                "podman restart",
                &[(0, START), (5, RESTART), (15, die(137))],
            ),
            ("podman stop", &[(0, START), (15, die(137)), (15, STOP)]),
        ];

        for (case, events) in cases {
            assert_eq!(is_exit_requested(SIGTERM, events), Some(true), "{case}");
        }
        let own_signal = [(0, START), (5, kill(3)), (6, die(1))];
        assert_eq!(
            is_exit_requested(3, &own_signal),
            Some(true),
            "the container's stop signal"
        );
    }

    #[test]
    fn an_unrequested_exit_is_a_failure_despite_earlier_requests() {
        let cases: &[(&str, &[(u64, EngineEventKind)])] = &[
            ("a crash", &[(0, START), (5, die(1))]),
            ("killed externally", &[(0, START), (5, die(137))]),
            (
                "after a new configuration",
                &[(0, START), (5, kill(1)), (6, die(1))],
            ),
            (
                "after a thread dump",
                &[(0, START), (5, kill(3)), (6, die(1))],
            ),
            (
                "long after an ignored SIGTERM",
                &[(0, START), (5, kill(15)), (500, die(1))],
            ),
            (
                "after it was stopped and started",
                &[(0, kill(9)), (0, die(137)), (5, START), (6, die(1))],
            ),
            (
                "after docker restart",
                &[
                    (0, kill(9)),
                    (0, die(137)),
                    (1, START),
                    (1, RESTART),
                    (2, die(1)),
                ],
            ),
        ];

        for (case, events) in cases {
            assert_eq!(is_exit_requested(SIGTERM, events), Some(false), "{case}");
        }
        assert_eq!(
            is_exit_requested(SIGTERM, &[(0, kill(9))]),
            None,
            "it has not exited"
        );
        assert_eq!(
            is_exit_requested(SIGTERM, &[(0, die(1)), (1, START)]),
            None,
            "it runs again"
        );
    }
}
