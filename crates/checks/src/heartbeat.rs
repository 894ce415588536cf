//! Heartbeats: checks that a job calls, with the URLs and the deadlines of Healthchecks.
//!
//! The newest ping of each [`PingKind`] is a record in the stream `state`, so it outlives retention.

use std::time::Duration;

use aklight_app::format::{format_duration, format_time};
use aklight_protocol::api::{
    CheckSetting, CheckState, CheckStatus, FieldError, HeartbeatFailure, HeartbeatStatus,
};
use aklight_protocol::monitoring::topics::PINGS_PREFIX;
use serde::{Deserialize, Serialize};

use crate::schedule::Schedule;
use crate::setting::{milliseconds, parse_duration};

/// How much of the end of a ping's body is kept, in bytes.
pub const OUTPUT_BYTES_MAX: usize = 1000;

/// How much of that a reason quotes, in characters. An alert has 300 for the whole reason.
const QUOTE_CHARS_MAX: usize = 200;

/// The default of `grace`, as in Healthchecks.
const GRACE_DEFAULT: Duration = Duration::from_secs(3600);

/// The longest period and grace time: two years, as `humantime` counts them.
const DURATION_MAX: Duration = Duration::from_secs(2 * 31_557_600);

/// When a job must report.
#[derive(Debug, Clone)]
pub struct Heartbeat {
    timing: Timing,
    grace_ms: u64,
    created_ms: u64,
}

#[derive(Debug, Clone)]
enum Timing {
    PeriodMs(u64),
    Schedule(Box<Schedule>),
}

/// What a job reports. Each kind has a topic of its own, so that a ping is stored without reading the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PingKind {
    /// A run has begun.
    Start,
    /// A run has ended with success.
    Success,
    /// A run has failed, or was late. A later success does not replace this ping, so a consumer cannot miss it between
    /// two polls.
    Failure,
    /// A text that changes no state.
    Log,
}

impl PingKind {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Start, Self::Success, Self::Failure, Self::Log];

    /// Returns the topic of these pings of the check `name`.
    #[must_use]
    pub fn topic(self, name: &str) -> String {
        let level = match self {
            Self::Start => "start",
            Self::Success => "result",
            Self::Failure => "failure",
            Self::Log => "log",
        };
        format!("{PINGS_PREFIX}{name}/{level}")
    }
}

/// The payload of a ping's record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ping {
    /// When the check was created. It tells the check from a deleted one of the same name.
    pub created_ms: u64,
    /// Whether the job has reported a failure.
    pub failed: bool,
    /// The exit code, if the job has sent one.
    pub exit_code: Option<u8>,
    /// The end of the request's body.
    pub output: String,
    /// Why the job was down until a success came too late. Such a ping is stored by the broker, with that success.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub late_reason: Option<String>,
}

impl Ping {
    /// Parses what follows the token in a URL: nothing, `start`, `fail`, `log` or an exit code.
    #[must_use]
    pub fn from_signal(signal: Option<&str>) -> Option<(PingKind, Self)> {
        let mut ping = Self::default();
        let kind = match signal {
            None => PingKind::Success,
            Some("start") => PingKind::Start,
            Some("log") => PingKind::Log,
            Some("fail") => {
                ping.failed = true;
                PingKind::Failure
            }
            Some(number) => {
                let exit_code = number.parse().ok()?;
                ping.exit_code = Some(exit_code);
                ping.failed = exit_code != 0;
                if ping.failed {
                    PingKind::Failure
                } else {
                    PingKind::Success
                }
            }
        };
        Some((kind, ping))
    }

    fn describe_failure(&self) -> String {
        if let Some(reason) = &self.late_reason {
            return reason.clone();
        }

        let failure = match self.exit_code {
            Some(code) => format!("it ended with exit code {code}"),
            None => "it reported a failure".to_owned(),
        };

        let output = Vec::from_iter(self.output.split_whitespace()).join(" ");
        match output.char_indices().nth_back(QUOTE_CHARS_MAX) {
            Some((start, _)) => format!("{failure}: …{}", &output[start..]),
            None if output.is_empty() => failure,
            None => format!("{failure}: {output}"),
        }
    }
}

/// A stored ping.
#[derive(Debug, Clone)]
pub struct ReceivedPing {
    /// When a broker received it, in Unix microseconds.
    pub time_us: u64,
    /// What the job has sent.
    pub ping: Ping,
}

impl ReceivedPing {
    const fn ms(&self) -> u64 {
        self.time_us / 1000
    }
}

impl Heartbeat {
    /// Reads a setting of the type `heartbeat`.
    ///
    /// # Errors
    /// The first field that is missing or not valid.
    pub fn from_setting(setting: &CheckSetting) -> Result<Self, FieldError> {
        let range = Duration::from_secs(1)..=DURATION_MAX;
        let period = parse_duration("period", setting.period.as_deref(), range.clone())?;
        let grace = parse_duration("grace", setting.grace.as_deref(), range)?;

        let timing = match (period, &setting.schedule) {
            (Some(_), Some(_)) => {
                return Err(FieldError::new(
                    "period",
                    "give a period or a schedule, not both",
                ));
            }
            (Some(_), None) if setting.zone.is_some() => {
                return Err(FieldError::new("zone", "only a schedule has a time zone"));
            }
            (Some(period), None) => Timing::PeriodMs(milliseconds(period)),
            (None, Some(expression)) => {
                let schedule = Schedule::parse(expression, setting.zone.as_deref())?;
                Timing::Schedule(Box::new(schedule))
            }
            (None, None) => {
                let reason = "give a schedule, as in 30 2 * * *, or a period, as in 1d";
                return Err(FieldError::new("schedule", reason));
            }
        };

        Ok(Self {
            timing,
            grace_ms: milliseconds(grace.unwrap_or(GRACE_DEFAULT)),
            created_ms: setting.created_ms.unwrap_or_default(),
        })
    }

    /// Returns when the run after one that ended at `ms` is due.
    fn due_after(&self, ms: u64) -> u64 {
        match &self.timing {
            Timing::PeriodMs(period_ms) => ms.saturating_add(*period_ms),
            Timing::Schedule(schedule) => schedule.next_after(ms).unwrap_or(ms),
        }
    }

    /// Returns the ping of the kind [`PingKind::Failure`] that must be stored with a success at `now_ms`, if that is late.
    pub fn late_ping<'a>(
        &self,
        newest: impl Fn(PingKind) -> Option<&'a ReceivedPing>,
        now_ms: u64,
    ) -> Option<Ping> {
        let mut status = CheckStatus::default();
        self.update_status(&mut status, newest, now_ms);
        let reason = status.reason?;

        // A failure that the job has reported is stored already.
        let last_failure = status.heartbeat?.last_failure;
        if last_failure.is_some_and(|failure| failure.reason == reason) {
            return None;
        }
        Some(Ping {
            created_ms: self.created_ms,
            late_reason: Some(reason),
            ..Ping::default()
        })
    }

    /// Sets the state, the reason and the runs in `status`. `newest` returns the newest ping of a kind.
    pub fn update_status<'a>(
        &self,
        status: &mut CheckStatus,
        newest: impl Fn(PingKind) -> Option<&'a ReceivedPing>,
        now_ms: u64,
    ) {
        let is_own = |received: &&ReceivedPing| received.ping.created_ms == self.created_ms;
        let success = newest(PingKind::Success).filter(is_own);
        let failure = newest(PingKind::Failure).filter(is_own);
        let result = success
            .into_iter()
            .chain(failure.filter(|failure| failure.ping.failed))
            .max_by_key(|result| result.time_us);
        let running = newest(PingKind::Start)
            .filter(is_own)
            .filter(|start| result.is_none_or(|result| result.time_us < start.time_us));

        // A start can only bring the deadline forward. Otherwise a job that starts often and never ends would be up.
        let due_ms = self.due_after(result.map_or(self.created_ms, ReceivedPing::ms));
        let grace_start_ms = running.map_or(due_ms, |start| start.ms().min(due_ms));
        let deadline_ms = grace_start_ms.saturating_add(self.grace_ms);

        let due = format_time(due_ms);
        status.reason = match (result, running) {
            (Some(result), _) if result.ping.failed => Some(result.ping.describe_failure()),
            _ if now_ms <= deadline_ms => None,
            (_, Some(start)) => Some(format!(
                "it started at {}, and has not finished within the grace time of {}",
                format_time(start.ms()),
                format_duration(self.grace_ms)
            )),
            (Some(result), None) => Some(format!(
                "it was due at {due}, and last ran at {}",
                format_time(result.ms())
            )),
            (None, None) => Some(format!("it was due at {due}, and has never run")),
        };
        status.state = match (&status.reason, result) {
            (Some(_), _) => CheckState::Down,
            (None, Some(_)) => CheckState::Up,
            (None, None) => CheckState::Waiting,
        };

        let with_output = PingKind::ALL
            .into_iter()
            .filter_map(&newest)
            .filter(|received| is_own(received) && !received.ping.output.is_empty())
            .max_by_key(|received| received.time_us);
        status.heartbeat = Some(HeartbeatStatus {
            finished_ms: result.map(ReceivedPing::ms),
            running_since_ms: running.map(ReceivedPing::ms),
            deadline_ms,
            output: with_output.map(|received| received.ping.output.clone()),
            last_failure: failure.map(|failure| HeartbeatFailure {
                at_ms: failure.ms(),
                reason: failure.ping.describe_failure(),
            }),
            ping_path: None,
        });
    }
}

#[cfg(test)]
mod tests {
    use CheckState::{Down, Up, Waiting};

    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const CREATED_MS: u64 = 24 * HOUR_MS;

    /// Returns the status of a daily job with two hours of grace. Times are in hours after its creation.
    fn status_at(hour: u64, pings: &[(u64, Option<&str>)]) -> CheckStatus {
        let setting = CheckSetting {
            period: Some("1d".to_owned()),
            grace: Some("2h".to_owned()),
            created_ms: Some(CREATED_MS),
            ..CheckSetting::default()
        };
        let heartbeat = Heartbeat::from_setting(&setting).expect("valid");
        let mut received = Vec::new();
        for (hour, signal) in pings {
            let (kind, mut ping) = Ping::from_signal(*signal).expect("a signal");
            ping.created_ms = CREATED_MS;
            ping.output = "é".repeat(300) + " disk\nfull";
            let time_us = (CREATED_MS + hour * HOUR_MS) * 1000;
            if kind == PingKind::Success
                && let Some(ping) =
                    heartbeat.late_ping(|kind| newest(&received, kind), time_us / 1000)
            {
                received.push((PingKind::Failure, ReceivedPing { time_us, ping }));
            }
            received.push((kind, ReceivedPing { time_us, ping }));
        }

        let mut status = CheckStatus::default();
        let now_ms = CREATED_MS + hour * HOUR_MS;
        heartbeat.update_status(&mut status, |kind| newest(&received, kind), now_ms);
        status
    }

    fn newest(received: &[(PingKind, ReceivedPing)], kind: PingKind) -> Option<&ReceivedPing> {
        let found = received.iter().rfind(|(other, _)| *other == kind);
        found.map(|(_, ping)| ping)
    }

    #[test]
    fn a_late_success_is_the_last_failure_unless_the_job_has_reported_one() {
        let last_reason = |pings: &[(u64, Option<&str>)]| {
            let status = status_at(50, pings);
            assert_eq!(status.state, Up);
            Some(status.heartbeat?.last_failure?.reason)
        };

        assert_eq!(last_reason(&[(20, None), (46, None)]), None);
        let late = last_reason(&[(20, None), (47, None), (48, None)]).expect("a reason");
        assert!(late.starts_with("it was due at"), "{late}");
        let failed = last_reason(&[(1, Some("3")), (47, None)]).expect("a reason");
        assert!(failed.starts_with("it ended with exit code 3"), "{failed}");
    }

    #[test]
    fn the_deadline_follows_from_the_last_result_or_the_creation() {
        assert_eq!(status_at(26, &[]).state, Waiting);
        assert_eq!(status_at(27, &[]).state, Down);
        assert_eq!(status_at(27, &[(20, Some("log"))]).state, Down);
        assert_eq!(status_at(46, &[(20, None)]).state, Up);
        assert_eq!(status_at(47, &[(20, Some("0"))]).state, Down);
    }

    #[test]
    fn a_run_must_end_within_the_grace_time_and_cannot_postpone_the_deadline() {
        let start = Some("start");
        assert_eq!(status_at(7, &[(1, None), (5, start)]).state, Up);
        assert_eq!(status_at(8, &[(1, None), (5, start)]).state, Down);
        assert_eq!(status_at(8, &[(5, start), (6, None)]).state, Up);
        assert_eq!(status_at(28, &[(1, None), (28, start)]).state, Down);
    }

    #[test]
    fn a_failure_lasts_until_a_success_and_quotes_the_end_of_the_output() {
        for hour in [2, 100] {
            let status = status_at(hour, &[(1, Some("3")), (2, Some("start"))]);
            let reason = status.reason.expect("it is down");
            assert!(
                reason.starts_with("it ended with exit code 3: …é"),
                "{reason}"
            );
            assert!(reason.ends_with("é disk full"), "{reason}");
        }
        assert_eq!(status_at(3, &[(1, Some("fail")), (2, None)]).state, Up);
        assert_eq!(Ping::from_signal(Some("256")), None);
    }
}
