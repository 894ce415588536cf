//! Finds the alerts of a PromQL rule that would have fired during an outage.
//!
//! The evaluations of that time are applied to states of their own, because the current ones must not wait for them. An
//! outage may also have left no samples, which must not resolve an alert.

use std::collections::BTreeMap;

use aklight_common::Topic;

use super::{AlertTransition, RuleEvaluator};
use crate::query::{ALERTS_MAX, QueryRule, RuleEvaluation};
use crate::state_machine::{AlertInstanceState, AlertPhase, ChangeKind, StateChange};

/// The alerts of one rule, as its evaluations during and shortly after an outage show them.
#[derive(Debug)]
pub struct OutageReplay {
    evaluator: RuleEvaluator,
    /// The time of the first evaluation that was missed, in Unix milliseconds.
    first_missed_ms: u64,
    /// The time of the last evaluation that was applied.
    end_ms: u64,
    /// The last alert of each topic that has fired since `first_missed_ms`.
    alerts: BTreeMap<Topic, ReplayedAlert>,
}

#[derive(Debug)]
struct ReplayedAlert {
    fired: StateChange,
    /// `None` if it still fires at the end of the replay.
    resolved: Option<StateChange>,
}

impl OutageReplay {
    /// Creates a replay without evaluations. Those before `first_missed_ms` only show which alerts were already pending
    /// or firing, so they must cover the rule's duration `for`.
    #[must_use]
    pub fn new(rule: &QueryRule, first_missed_ms: u64) -> Self {
        Self {
            evaluator: RuleEvaluator::new(Vec::from_iter(rule.alerting_rule())),
            first_missed_ms,
            end_ms: 0,
            alerts: BTreeMap::new(),
        }
    }

    /// Applies the next evaluation.
    ///
    /// # Errors
    /// If there are more alerts than a rule may have. The others remain valid.
    pub fn apply(&mut self, evaluation: &RuleEvaluation) -> Result<(), String> {
        let at_ms = evaluation.at_ms;
        let transitions = self.evaluator.apply_evaluation(evaluation, at_ms)?;
        self.end_ms = at_ms;

        let mut result = Ok(());
        for AlertTransition { topic, change, .. } in transitions {
            if change.kind == ChangeKind::Resolved
                && let Some(alert) = self.alerts.get_mut(&topic)
            {
                alert.resolved = Some(change);
            } else if change.kind == ChangeKind::Fired && at_ms >= self.first_missed_ms {
                if self.alerts.len() >= ALERTS_MAX && !self.alerts.contains_key(&topic) {
                    result = Err(format!("the rule has over {ALERTS_MAX} alerts"));
                    continue;
                }
                let alert = ReplayedAlert {
                    fired: change,
                    resolved: None,
                };
                self.alerts.insert(topic, alert);
            }
        }
        result
    }
}

impl RuleEvaluator {
    /// Returns the changes of the alerts that only the replay has seen. An alert that is pending here gets its real
    /// start, and fires if it has fired in the replay.
    pub fn apply_replay(&mut self, replay: OutageReplay, now_ms: u64) -> Vec<AlertTransition> {
        for replayed in replay.evaluator.states() {
            if let AlertPhase::Pending { since_ms: start_ms } = replayed.state.phase
                && let Some(current) = self.query_state(replayed.topic)
                && let AlertPhase::Pending { since_ms } = &mut current.phase
                && *since_ms <= replay.end_ms
            {
                *since_ms = start_ms.min(*since_ms);
            }
        }

        let mut transitions = Vec::new();
        for (topic, alert) in replay.alerts {
            // The rule may have been removed meanwhile.
            let Some((rule, mut unknown)) = self.new_states(&topic).pop() else {
                continue;
            };
            let current = self.query_state(&topic).unwrap_or(&mut unknown);
            let changes = alert.merge_into(current, replay.end_ms, now_ms);
            transitions.extend(
                changes
                    .into_iter()
                    .map(|change| AlertTransition::new(&rule, &topic, change)),
            );
        }
        transitions
    }

    /// The topic of a PromQL alert matches only its own rule.
    fn query_state(&mut self, topic: &Topic) -> Option<&mut AlertInstanceState> {
        let (_, state) = self.topics.get_mut(topic)?.first_mut()?;
        Some(state)
    }
}

impl ReplayedAlert {
    /// Returns the changes that users have not been notified of. `end_ms` is the end of the replay.
    fn merge_into(
        self,
        current: &mut AlertInstanceState,
        end_ms: u64,
        now_ms: u64,
    ) -> Vec<StateChange> {
        let Self { fired, resolved } = self;
        if current.is_firing() || current.resolved_ms >= fired.at_ms {
            return Vec::new();
        }

        let is_pending = current.phase != AlertPhase::Ok;
        if is_pending && resolved.is_none() {
            current.phase = AlertPhase::Firing {
                since_ms: fired.since_ms.unwrap_or(fired.at_ms),
            };
            return vec![StateChange::new(ChangeKind::Fired, current, now_ms)];
        }

        let resolved = resolved.unwrap_or_else(|| StateChange {
            kind: ChangeKind::Resolved,
            at_ms: end_ms,
            ..fired.clone()
        });
        current.resolved_ms = resolved.at_ms;
        let mut changes = vec![fired, resolved];
        // The last record of an alert must have its current state.
        if is_pending {
            changes.push(StateChange::new(ChangeKind::Pending, current, now_ms));
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use aklight_client::QuerySample;
    use aklight_common::budget::Budget;
    use aklight_common::labels::Labels;

    use super::*;
    use crate::prometheus_file;
    use crate::template::no_queries;

    const MINUTE_MS: u64 = 60_000;

    /// Each character of `live` is a minute, in which the series is in the result (`x`), is not (`.`), or the rule is not
    /// evaluated (a space). `stored` is what the replay finds. `later` follows the replay.
    ///
    /// Returns the changes since the replay, each with its minute.
    fn changes(live: &str, stored: &str, later: &str) -> Vec<(ChangeKind, u64)> {
        let text = "groups: [{name: g, rules: [{alert: A, expr: x, for: 2m}]}]";
        let rules = prometheus_file::parse(Path::new("r.yml"), text).expect("valid");
        let group = &rules.groups[0];
        let rule = &group.rules[0];
        let evaluations = |script: &str, first_minute: u64| {
            let mut evaluations = Vec::new();
            for (minute, step) in (first_minute..).zip(script.chars()) {
                let sample = QuerySample {
                    labels: Labels::new([("a", "b")]),
                    ms: minute * MINUTE_MS,
                    value: 1.0.into(),
                };
                let result = Vec::from_iter((step == 'x').then_some(sample));
                if step != ' ' {
                    let budget = Budget::unlimited();
                    let evaluation =
                        rule.evaluate(group, minute * MINUTE_MS, &result, &budget, &no_queries());
                    evaluations.push(evaluation.expect("few"));
                }
            }
            evaluations
        };
        let apply = |evaluator: &mut RuleEvaluator, evaluation: RuleEvaluation| {
            let transitions = evaluator.apply_evaluation(&evaluation, evaluation.at_ms);
            transitions.expect("few")
        };

        let mut evaluator = RuleEvaluator::new(rules.list.clone());
        for evaluation in evaluations(live, 1) {
            apply(&mut evaluator, evaluation);
        }

        let first_missed = live.find(' ').expect("an outage") as u64 + 1;
        let mut replay = OutageReplay::new(rule, first_missed * MINUTE_MS);
        for evaluation in evaluations(stored, 1) {
            replay.apply(&evaluation).expect("few");
        }

        let now = live.len() as u64;
        let mut transitions = evaluator.apply_replay(replay, now * MINUTE_MS);
        for evaluation in evaluations(later, now + 1) {
            transitions.extend(apply(&mut evaluator, evaluation));
        }
        transitions
            .iter()
            .map(|transition| (transition.change.kind, transition.change.at_ms / MINUTE_MS))
            .collect()
    }

    #[test]
    fn an_alert_within_an_outage_fires_and_resolves_at_its_own_times() {
        let expected = [(ChangeKind::Fired, 5), (ChangeKind::Resolved, 6)];
        assert_eq!(changes(".      .", "..xxx...", "."), expected);
        assert_eq!(changes("..xx   .", "..xxx...", "."), expected);
        assert_eq!(changes(".      .", "..xx.xx.", "."), []);
    }

    #[test]
    fn an_alert_that_has_ended_before_it_could_fire_again_is_reported() {
        let expected = [(ChangeKind::Fired, 5), (ChangeKind::Resolved, 8)];
        assert_eq!(changes(".     x..", "..xxxxx..", ""), expected);
        assert_eq!(changes(".     xx.", "..xxxxxx", ""), expected);
    }

    #[test]
    fn an_alert_that_users_know_is_not_reported_again() {
        assert_eq!(changes("xxx    .", "xxxxx...", ""), []);
        assert_eq!(changes(".    xxx", "..xxxxxx", "x"), []);
        assert_eq!(changes(".    xxx.", "..xxxxxx.", ""), []);
    }

    #[test]
    fn an_outage_without_samples_resolves_nothing() {
        assert_eq!(changes("xxx    x", "xxx....x", "x"), []);
    }

    #[test]
    fn the_time_of_the_outage_counts_for_a_pending_alert() {
        assert_eq!(
            changes(".      x", "..xxxxxx", "x"),
            [(ChangeKind::Fired, 8)]
        );
        assert_eq!(
            changes(".      x", "......xx", "x"),
            [(ChangeKind::Fired, 9)]
        );
    }

    #[test]
    fn a_later_pending_alert_stays_pending() {
        let expected = [
            (ChangeKind::Fired, 4),
            (ChangeKind::Resolved, 5),
            (ChangeKind::Pending, 8),
            (ChangeKind::Fired, 10),
        ];
        assert_eq!(changes(".      x", ".xxx...x", "xx"), expected);
    }
}
