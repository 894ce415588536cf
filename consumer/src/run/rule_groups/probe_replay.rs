//! Evaluates the rules of probes for the time of an outage.
//!
//! The states of checks are polled, so a probe that fails and recovers while no consumer runs shows only in the history
//! of its results. From that, this module derives the samples that the polls would have produced.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use aklight_checks::probe::INTERVAL_DEFAULT;
use aklight_checks::result::{CONTAINER_JOB, STORED_JOB, SUCCESS};
use aklight_checks::status::RESULT_DELAY_MS_MAX;
use aklight_client::QuerySample;
use aklight_common::Topic;
use aklight_protocol::api::{CheckState, CheckStatus, CheckType};
use aklight_rules::evaluator::outage_replay::OutageReplay;
use aklight_rules::{Condition, Rule};

use super::outages::{
    EvaluatedTimes, OUTAGE_MS_MAX, RangeQuery, ReplayAttempt, complete_ms, warn_of_failure,
};
use super::{QueryResult, RunnerState, describe};
use crate::engine::BROKER_POLL_INTERVAL;
use crate::engine::checks::{probe_sample, probe_topic};
use crate::run::MainLoop;

const STEP_MS: u64 = BROKER_POLL_INTERVAL.as_millis() as u64;

/// The replay also reports the alerts of this time before an outage, in milliseconds. The polls lag behind the results.
const POLL_LAG_MS: u64 = 3 * STEP_MS;

/// The rule that a warning names if the results cannot be read.
pub(super) const BUILT_IN_RULE: &str = "check-down";

/// A check that agents run, and its results up to the time that is replayed.
struct ReplayedProbe {
    topic: Topic,
    interval_ms: u64,
    /// Has an entry for each host that runs the check.
    last_results: BTreeMap<String, Option<StoredResult>>,
    /// Until it has, its samples would change no alert.
    has_failed: bool,
}

#[derive(Clone, Copy)]
struct StoredResult {
    at_ms: u64,
    is_success: bool,
}

impl ReplayedProbe {
    fn from_status(status: &CheckStatus) -> Option<Self> {
        let hosts = status.results.iter().map(|result| result.host.clone());
        Some(Self {
            topic: probe_topic(&status.name)?,
            interval_ms: status
                .interval_ms
                .unwrap_or(INTERVAL_DEFAULT.as_millis() as u64),
            last_results: hosts.map(|host| (host, None)).collect(),
            has_failed: false,
        })
    }

    /// Notes a result, unless it is from a host that does not run the check.
    fn add_result(&mut self, sample: &QuerySample) {
        // A host's key may write any label `host`, but only an instance that ends in its name.
        let instance = sample.labels.get("instance");
        let host = instance.rsplit('@').next().unwrap_or_default();
        if let Some(last) = self.last_results.get_mut(host) {
            let is_success = sample.value.float() != Some(0.0);
            let at_ms = sample.ms;
            *last = Some(StoredResult { at_ms, is_success });
            self.has_failed |= !is_success;
        }
    }

    /// As in a poll, one success is enough. A failure counts only until the next result is due, because a host that
    /// shuts down may stop the target before the agent.
    fn state(&self, at_ms: u64) -> CheckState {
        let mut state = CheckState::Unknown;
        for result in self.last_results.values().flatten() {
            let age_ms = at_ms.saturating_sub(result.at_ms);
            if result.is_success && age_ms <= self.interval_ms + RESULT_DELAY_MS_MAX {
                return CheckState::Up;
            }
            if !result.is_success && age_ms < self.interval_ms {
                state = CheckState::Down;
            }
        }
        state
    }
}

/// The replay of one rule.
struct ReplayedRule<'a> {
    name: &'a str,
    for_ms: u64,
    replay: OutageReplay,
    first_error: Option<String>,
}

impl<'a> ReplayedRule<'a> {
    /// Returns `None` if the rule compares no value.
    fn new(rule: &'a Rule, reported_ms: RangeInclusive<u64>) -> Option<Self> {
        let mut replayed = rule.clone();
        let Condition::Value(condition) = &mut replayed.condition else {
            return None;
        };
        // The replay may end sooner after a recovery, and would then report a working target as down.
        condition.clear_for_ms = 0;

        Some(Self {
            name: &rule.name,
            for_ms: condition.for_ms.min(OUTAGE_MS_MAX),
            replay: OutageReplay::new(replayed, reported_ms),
            first_error: None,
        })
    }
}

impl MainLoop {
    /// Returns the rules that may apply to the states of probes.
    pub(super) fn probe_rules(&self) -> Vec<Arc<Rule>> {
        if !self.evaluates_checks() {
            return Vec::new();
        }
        let rules = self.engine.rules().iter();
        rules
            .filter(|rule| rule.pattern.as_str().starts_with("cluster/"))
            .cloned()
            .collect()
    }
}

impl RunnerState {
    /// Evaluates the rules of the probes that still exist.
    ///
    /// # Errors
    /// When the probes or their results cannot be read now. No alert has then been reported.
    pub(super) async fn replay_probes(
        &self,
        attempt: ReplayAttempt,
    ) -> Result<EvaluatedTimes, String> {
        if self.probe_rules.is_empty() {
            return Ok(EvaluatedTimes::All);
        }
        let mut probes = self.probes().await?;

        let outage = attempt.outage;
        let start_ms = outage.start_ms.saturating_sub(POLL_LAG_MS);
        let applies = |rule: &&Arc<Rule>| {
            let mut topics = probes.values().map(|probe| probe.topic.as_str());
            topics.any(|topic| rule.pattern.matches(topic))
        };
        let mut rules: Vec<_> = self
            .probe_rules
            .iter()
            .filter(applies)
            .filter_map(|rule| ReplayedRule::new(rule, start_ms..=complete_ms(outage)))
            .collect();
        let Some(for_ms) = rules.iter().map(|rule| rule.for_ms).max() else {
            return Ok(EvaluatedTimes::All);
        };

        // The earlier results show which alerts were already pending or firing.
        let interval_ms = probes.values().map(|probe| probe.interval_ms).max();
        let lookback_ms = for_ms + interval_ms.unwrap_or_default() + RESULT_DELAY_MS_MAX;
        let times_ms = start_ms.saturating_sub(lookback_ms)..=self.replay_end_ms(outage);
        let selector = format!(r#"{SUCCESS}{{job=~"{STORED_JOB}|{CONTAINER_JOB}"}}"#);
        let expr = format!("last_over_time({selector}[{STEP_MS}ms])");
        let mut query =
            RangeQuery::new(self, attempt, BUILT_IN_RULE, &expr, times_ms, STEP_MS).with_catch_up();
        while let Some((at_ms, results)) = query.next().await.map_err(describe)? {
            for result in &results {
                if let Some(probe) = probes.get_mut(result.labels.get("check")) {
                    probe.add_result(result);
                }
            }
            evaluate(&mut rules, &probes, at_ms);
        }

        for rule in rules {
            if let Some(error) = &rule.first_error {
                warn_of_failure(rule.name, error);
            }
            // The receiver is closed only together with this task.
            let result = QueryResult::Outage(rule.replay.into());
            let _ = self.results.send(result).await;
        }
        Ok(query.evaluated_times)
    }

    /// Returns the checks that agents run, by their names.
    async fn probes(&self) -> Result<HashMap<String, ReplayedProbe>, String> {
        let checks = match self.pool.checks().await {
            Ok(checks) => checks,
            Err(error) if error.is_retryable() => return Err(describe(error)),
            Err(error) => {
                warn_of_failure(BUILT_IN_RULE, &describe(error));
                Vec::new()
            }
        };
        if let Some(unreadable) = checks.iter().find(|check| check.is_placeholder()) {
            return Err(unreadable.reason.clone().unwrap_or_default());
        }

        let probes = checks
            .iter()
            .filter(|check| check.r#type != CheckType::Heartbeat)
            .filter_map(|check| Some((check.name.clone(), ReplayedProbe::from_status(check)?)));
        Ok(probes.collect())
    }
}

/// Applies the states that the probes had at `at_ms`.
fn evaluate(rules: &mut [ReplayedRule<'_>], probes: &HashMap<String, ReplayedProbe>, at_ms: u64) {
    let up = probe_sample(CheckState::Up);
    let down = probe_sample(CheckState::Down);
    for probe in probes.values().filter(|probe| probe.has_failed) {
        let sample = match probe.state(at_ms) {
            CheckState::Up => &up,
            CheckState::Down => &down,
            // The outage itself may explain missing results.
            CheckState::Unknown | CheckState::Waiting => continue,
        };
        let Some(sample) = sample else { continue };

        for rule in &mut *rules {
            if let Err(error) = rule.replay.apply_sample(&probe.topic, sample, at_ms) {
                rule.first_error.get_or_insert(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use CheckState::{Down, Unknown, Up};
    use aklight_common::labels::Labels;
    use serde_json::json;

    use super::*;

    /// Returns a probe of the hosts `a` and `b` with an interval of ten minutes. A result has its host and its second.
    fn probe_with(results: &[(&str, u64, f64)]) -> ReplayedProbe {
        let status = json!({"name": "shop", "interval_ms": 600_000, "results": [{"host": "a"}, {"host": "b"}]});
        let status = serde_json::from_value(status).expect("a status");
        let mut probe = ReplayedProbe::from_status(&status).expect("a topic");
        for (host, second, value) in results {
            probe.add_result(&QuerySample {
                labels: Labels::new([("instance", format!("shop@{host}").as_str())]),
                ms: second * 1000,
                value: (*value).into(),
            });
        }
        probe
    }

    #[test]
    fn a_success_counts_for_as_long_as_in_a_poll_and_a_failure_for_one_interval() {
        let probe = probe_with(&[("a", 0, 1.0), ("b", 290, 0.0)]);
        let states = [675, 676, 889, 890].map(|second| probe.state(second * 1000));
        assert_eq!(states, [Up, Down, Down, Unknown]);
    }

    #[test]
    fn another_host_can_neither_fake_nor_hide_a_failure() {
        assert_eq!(probe_with(&[("c", 0, 0.0)]).state(0), Unknown);
        assert_eq!(probe_with(&[("a", 0, 0.0), ("c", 0, 1.0)]).state(0), Down);
    }
}
