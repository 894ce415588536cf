//! Turns the states of checks into samples for the built-in rules. These samples are not stored.
//!
//! | topic | `state` |
//! |---|---|
//! | `cluster/checks/probe/{name}` | `up`, `down` or `unknown` |
//! | `cluster/checks/heartbeat/{name}` | the same. A job that is still waited for is `up` |
//! | `cluster/checks/certificate/{name}` | `valid` or `expiring`. `value` is the days that are left |

use std::collections::{BTreeMap, HashSet};

use aklight_app::format::format_time;
use aklight_common::Topic;
use aklight_protocol::api::{CertificateStatus, CheckState, CheckStatus, CheckType};
use aklight_rules::container::CHECKS;
use aklight_rules::sample::Sample;
use serde::Serialize;
use tracing::warn;

use super::{BROKER_POLL_INTERVAL, Engine, PredecessorState};

/// A single failed request is normal during an election. After this many in a row, users are notified.
const FAILURES_MAX: u32 = 5;

#[derive(Serialize)]
struct CheckSample<'a> {
    value: f64,
    state: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    interval_ms: u128,
}

impl<'a> CheckSample<'a> {
    const fn new(value: f64, state: &'a str, error: Option<String>) -> Self {
        Self {
            value,
            state,
            error,
            interval_ms: BROKER_POLL_INTERVAL.as_millis(),
        }
    }

    fn to_sample(&self) -> Option<Sample> {
        Sample::parse(&serde_json::to_vec(self).ok()?).ok()
    }

    /// Returns `None` if all hosts of the check are down. That has alerts of its own, and those of the check keep their
    /// state.
    fn from_check(check: &CheckStatus) -> Option<Self> {
        if !check.results.is_empty() && check.results.iter().all(|result| result.is_host_down) {
            return None;
        }
        let state = match check.state {
            CheckState::Waiting => CheckState::Up,
            state => state,
        };
        let value = f64::from(state == CheckState::Up);
        let error = check.reason.as_ref().map(|reason| match check.r#type {
            CheckType::Heartbeat => reason.clone(),
            _ => format!("{} {reason}", check.target),
        });
        Some(Self::new(value, state.as_str(), error))
    }

    fn from_certificate(certificate: CertificateStatus) -> Self {
        let time = format_time(certificate.expires_ms);
        let expiry = match certificate.days_left {
            ..0 => format!("it expired at {time}"),
            0 => format!("it expires within a day, at {time}"),
            1 => format!("it expires in 1 day, at {time}"),
            days => format!("it expires in {days} days, at {time}"),
        };
        let state = if certificate.is_expiring {
            "expiring"
        } else {
            "valid"
        };
        Self::new(certificate.days_left as f64, state, Some(expiry))
    }
}

/// Returns the topic of a probe's samples.
pub(crate) fn probe_topic(name: &str) -> Option<Topic> {
    Topic::new(&format!("{CHECKS}probe/{name}")).ok()
}

/// Returns the sample of a probe that is up or down.
pub(crate) fn probe_sample(state: CheckState) -> Option<Sample> {
    CheckSample::new(f64::from(state == CheckState::Up), state.as_str(), None).to_sample()
}

/// The failures of the requests for the states.
#[derive(Default)]
pub(super) struct CheckPollFailures {
    count: u32,
    last_error: String,
}

impl CheckPollFailures {
    /// Returns a text for users if the requests keep failing.
    pub(super) fn warning(&self) -> Option<String> {
        let error = &self.last_error;
        (self.count >= FAILURES_MAX).then(|| format!("checks and heartbeats cannot alert: {error}"))
    }
}

/// Finds the failed and late runs of jobs that no poll has seen as a state, because the job has succeeded before it.
pub(super) struct JobFailures {
    /// When the job of each heartbeat had last failed at the last poll, in Unix milliseconds, or 0.
    pub(super) seen_ms: BTreeMap<String, u64>,
    /// For the other heartbeats, failures from this time on have not been reported.
    unseen_since_ms: u64,
}

impl JobFailures {
    pub(super) const fn new(seen_ms: BTreeMap<String, u64>, unseen_since_ms: u64) -> Self {
        Self {
            seen_ms,
            unseen_since_ms,
        }
    }

    /// Continues where another consumer has stopped. A failure in its last seconds may be reported twice.
    pub(super) fn take_over(&mut self, predecessor: &PredecessorState) {
        if let Some(active_ms) = predecessor.last_active_ms() {
            let polled_ms = active_ms.saturating_sub(BROKER_POLL_INTERVAL.as_millis() as u64);
            *self = Self::new(BTreeMap::new(), polled_ms);
        }
    }

    /// Returns a sample if the job has failed and succeeded again since the last poll.
    fn missed_failure(&self, check: &CheckStatus) -> Option<CheckSample<'static>> {
        let failure = check.heartbeat.as_ref()?.last_failure.as_ref()?;
        let is_new = match self.seen_ms.get(&check.name) {
            Some(seen_ms) => failure.at_ms != *seen_ms,
            None => failure.at_ms >= self.unseen_since_ms,
        };
        if !is_new || check.state != CheckState::Up {
            return None;
        }

        let reason = Some(failure.reason.clone());
        Some(CheckSample::new(0.0, CheckState::Down.as_str(), reason))
    }

    /// Notes the failures of a poll, and returns whether any has changed.
    fn update(&mut self, checks: &[CheckStatus]) -> bool {
        let mut seen_ms = BTreeMap::new();
        for check in checks {
            // A heartbeat has no status while the broker cannot read its pings.
            if let Some(heartbeat) = &check.heartbeat {
                let failure = heartbeat.last_failure.as_ref();
                let failed_ms = failure.map_or(0, |failure| failure.at_ms);
                seen_ms.insert(check.name.clone(), failed_ms);
            } else if let Some(failed_ms) = self.seen_ms.get(&check.name) {
                seen_ms.insert(check.name.clone(), *failed_ms);
            }
        }

        let has_changed = seen_ms != self.seen_ms;
        self.seen_ms = seen_ms;
        has_changed
    }
}

impl Engine {
    /// Evaluates the rules for all checks, and ends the alerts of those that are gone. After an error, all alerts keep
    /// their state.
    pub fn on_checks(&mut self, checks: Result<&[CheckStatus], &str>, now_ms: u64) {
        let failures = &mut self.evaluator.check_failures;
        let checks = match checks {
            Ok(checks) => checks,
            Err(error) => {
                failures.count = failures.count.saturating_add(1);
                error.clone_into(&mut failures.last_error);
                if failures.count == FAILURES_MAX {
                    warn!(error, "the states of checks cannot be read");
                }
                return;
            }
        };
        failures.count = 0;

        let mut existing = HashSet::new();
        for check in checks.iter().filter(|check| !check.is_placeholder()) {
            let kind = match check.r#type {
                CheckType::Heartbeat => "heartbeat",
                _ => "probe",
            };
            let mut samples = Vec::new();
            if let Some(sample) = self.evaluator.job_failures.missed_failure(check) {
                samples.push((kind, Some(sample)));
            }
            samples.push((kind, CheckSample::from_check(check)));
            // A probe that fails may not get as far as the certificate, which has not been renewed by that.
            if check.certificate.is_some() || check.state != CheckState::Up {
                samples.push((
                    "certificate",
                    check.certificate.map(CheckSample::from_certificate),
                ));
            }

            for (kind, sample) in samples {
                let Ok(topic) = Topic::new(&format!("{CHECKS}{kind}/{}", check.name)) else {
                    continue;
                };
                if let Some(sample) = sample {
                    self.evaluate_check(&topic, &sample, now_ms);
                }
                existing.insert(topic);
            }
        }

        if self.evaluator.job_failures.update(checks) {
            self.checkpointer.mark_dirty();
        }

        // Without the results of probes, it is not known which checks of containers exist.
        let lacks_containers = checks.iter().any(CheckStatus::is_placeholder);
        let may_exist = |topic: &Topic| {
            existing.contains(topic) || (lacks_containers && topic.as_str().contains('@'))
        };
        let ended = self.evaluator.remove_checks(may_exist, now_ms);
        self.on_transitions(&ended, now_ms);
    }

    fn evaluate_check(&mut self, topic: &Topic, sample: &CheckSample<'_>, now_ms: u64) {
        if let Some(sample) = sample.to_sample() {
            self.evaluator.context.record_error(topic, Some(&sample));
            self.evaluate(topic, &sample, now_ms);
        }
    }
}
