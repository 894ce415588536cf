//! Finds the alerts of a PromQL rule, or of a rule for checks, that would have fired during an outage.
//!
//! The evaluations of that time are applied to states of their own, because the current ones must not wait for them. An
//! outage may also have left no samples, which must not resolve an alert.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use aklight_common::Topic;

use super::{AlertTransition, EvalResult, RuleEvaluator, TOPICS_MAX};
use crate::Rule;
use crate::query::{ALERTS_MAX, RuleEvaluation};
use crate::sample::Sample;
use crate::state_machine::{AlertInstanceState, AlertPhase, ChangeKind, StateChange};

/// The alerts of one rule, as its evaluations during and shortly after an outage show them.
#[derive(Debug)]
pub struct OutageReplay {
    rule_name: String,
    evaluator: RuleEvaluator,
    /// The times that the current evaluations have missed, in Unix milliseconds.
    reported_ms: RangeInclusive<u64>,
    /// The last alert of each topic that the current evaluations may have missed.
    alerts: BTreeMap<Topic, ReplayedAlert>,
}

#[derive(Debug)]
struct ReplayedAlert {
    fired: StateChange,
    /// `None` if it still fires at the end of the replay.
    resolved: Option<StateChange>,
}

impl OutageReplay {
    /// Creates a replay without evaluations. Those before `reported_ms` only show which alerts were already pending
    /// or firing, so they must cover the rule's duration `for`. Those after it only continue the alerts that have begun.
    #[must_use]
    pub fn new(rule: Rule, reported_ms: RangeInclusive<u64>) -> Self {
        Self {
            rule_name: rule.name.clone(),
            evaluator: RuleEvaluator::new(vec![rule]),
            reported_ms,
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
        self.record(transitions, at_ms)
    }

    /// Applies the sample that a topic had at `at_ms`.
    ///
    /// # Errors
    /// As for [`Self::apply`].
    pub fn apply_sample(
        &mut self,
        topic: &Topic,
        sample: &Sample,
        at_ms: u64,
    ) -> Result<(), String> {
        match self.evaluator.evaluate(topic, sample, at_ms) {
            EvalResult::Changed(transitions) => self.record(transitions, at_ms),
            EvalResult::NoRule => Ok(()),
            EvalResult::TooManyTopics => Err(format!("the rule has over {TOPICS_MAX} topics")),
        }
    }

    /// An alert that fires later is reported too if it has begun in time, because the outage counts for its `for`.
    fn is_reported(&self, fired: &StateChange, at_ms: u64) -> bool {
        let since_ms = fired.since_ms.unwrap_or(at_ms);
        at_ms >= *self.reported_ms.start() && since_ms <= *self.reported_ms.end()
    }

    fn record(&mut self, transitions: Vec<AlertTransition>, at_ms: u64) -> Result<(), String> {
        let mut result = Ok(());
        for AlertTransition { topic, change, .. } in transitions {
            if change.kind == ChangeKind::Resolved
                && let Some(alert) = self.alerts.get_mut(&topic)
            {
                alert.resolved.get_or_insert(change);
            } else if change.kind == ChangeKind::Fired && self.is_reported(&change, at_ms) {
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
    /// Returns the changes of the alerts that only the replay has seen. One that still fires or is pending at its end
    /// continues here, with its real start.
    pub fn apply_replay(&mut self, mut replay: OutageReplay, now_ms: u64) -> Vec<AlertTransition> {
        let mut transitions = Vec::new();
        for (topic, alert) in std::mem::take(&mut replay.alerts) {
            self.merge(&replay.rule_name, &topic, &mut transitions, |current| {
                let replayed = replay
                    .evaluator
                    .topics
                    .get(&topic)
                    .and_then(|states| states.first());
                alert.merge_into(current, replayed.map(|(_, state)| state), now_ms)
            });
        }

        for replayed in replay.evaluator.states() {
            if matches!(replayed.state.phase, AlertPhase::Pending { .. }) {
                self.merge(
                    &replay.rule_name,
                    replayed.topic,
                    &mut transitions,
                    |current| Vec::from_iter(merge_pending(current, replayed.state, now_ms)),
                );
            }
        }
        transitions
    }

    /// Lets `change` modify the state of an alert. A new state is kept, unless there is no space for it.
    fn merge(
        &mut self,
        rule_name: &str,
        topic: &Topic,
        transitions: &mut Vec<AlertTransition>,
        change: impl FnOnce(&mut AlertInstanceState) -> Vec<StateChange>,
    ) {
        let mut states = self
            .topics
            .remove(topic)
            .unwrap_or_else(|| self.new_states(topic));
        // The rule may have been removed meanwhile.
        if let Some((rule, state)) = states.iter_mut().find(|(rule, _)| rule.name == rule_name) {
            let changes = change(state).into_iter();
            transitions.extend(changes.map(|change| AlertTransition::new(rule, topic, change)));
        }

        let is_firing = states.iter().any(|(_, state)| state.is_firing());
        if is_firing || (!states.is_empty() && self.topics.len() < TOPICS_MAX) {
            self.topics.insert(topic.clone(), states);
        }
    }
}

impl ReplayedAlert {
    /// Returns the changes that users have not been notified of. `replayed` is the state at the end of the replay.
    fn merge_into(
        self,
        current: &mut AlertInstanceState,
        replayed: Option<&AlertInstanceState>,
        now_ms: u64,
    ) -> Vec<StateChange> {
        let Self { fired, resolved } = self;
        if current.is_firing() || current.resolved_ms >= fired.at_ms {
            return Vec::new();
        }

        // The current evaluations may have lacked its samples. If it is over, the next one resolves it.
        let Some(resolved) = resolved else {
            *current = replayed.cloned().unwrap_or_default();
            current.last_seen_ms = now_ms;
            return vec![StateChange::new(ChangeKind::Fired, current, now_ms)];
        };

        current.resolved_ms = resolved.at_ms;
        let mut changes = vec![fired, resolved];
        // The last record of an alert must have its current state.
        if current.phase != AlertPhase::Ok {
            changes.push(StateChange::new(ChangeKind::Pending, current, now_ms));
        }
        changes
    }
}

/// Continues an alert that is pending at the end of a replay, unless a later evaluation has found it interrupted.
fn merge_pending(
    current: &mut AlertInstanceState,
    replayed: &AlertInstanceState,
    now_ms: u64,
) -> Option<StateChange> {
    match current.phase {
        AlertPhase::Pending { since_ms } if since_ms <= replayed.sample_ms => {
            let start_ms = replayed.since_ms(replayed.sample_ms)?;
            current.phase = AlertPhase::Pending {
                since_ms: start_ms.min(since_ms),
            };
            None
        }
        AlertPhase::Ok if current.sample_ms <= replayed.sample_ms => {
            *current = AlertInstanceState {
                last_seen_ms: now_ms,
                resolved_ms: current.resolved_ms,
                ..replayed.clone()
            };
            Some(StateChange::new(
                ChangeKind::Pending,
                current,
                replayed.sample_ms,
            ))
        }
        _ => None,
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

    /// The current evaluations after this minute have had all samples.
    const REPORTED_MINUTE_MAX: u64 = 10;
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

        let replay = || {
            let last_minute = live.find(' ').expect("an outage") as u64;
            let reported_ms = last_minute * MINUTE_MS..=REPORTED_MINUTE_MAX * MINUTE_MS;
            let mut replay = OutageReplay::new(rules.list[0].clone(), reported_ms);
            for evaluation in evaluations(stored, 1) {
                replay.apply(&evaluation).expect("few");
            }
            replay
        };

        let now = live.len() as u64;
        let mut transitions = evaluator.apply_replay(replay(), now * MINUTE_MS);
        assert_eq!(
            evaluator.apply_replay(replay(), now * MINUTE_MS),
            [],
            "a repetition"
        );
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

        let expected = [(ChangeKind::Fired, 9), (ChangeKind::Resolved, 10)];
        assert_eq!(changes(".     xx.", "..xxxxxx", "."), expected);
    }

    #[test]
    fn an_alert_whose_samples_the_current_evaluation_has_lacked_continues() {
        assert_eq!(
            changes(".      .", "..xxxxxx", "x"),
            [(ChangeKind::Fired, 8)]
        );

        let expected = [(ChangeKind::Pending, 8), (ChangeKind::Fired, 9)];
        assert_eq!(changes(".      .", "......xx", "x"), expected);
    }

    #[test]
    fn an_alert_that_users_know_is_not_reported_again() {
        assert_eq!(changes("xxx    .", "xxxxx...", ""), []);
        assert_eq!(changes(".    xxx", "..xxxxxx", "x"), []);
        assert_eq!(changes(".    xxx.", "..xxxxxx.", ""), []);
    }

    #[test]
    fn a_late_replay_reports_only_the_alert_of_the_outage_and_its_own_end() {
        let expected = [(ChangeKind::Fired, 5), (ChangeKind::Resolved, 12)];
        let live = ".      ...........";
        assert_eq!(changes(live, "..xxxxxxxxx.xxxx..", "."), expected);
    }

    #[test]
    fn a_late_replay_reports_an_alert_that_has_begun_in_the_outage_and_fired_after_it() {
        let expected = [(ChangeKind::Fired, 11), (ChangeKind::Resolved, 12)];
        assert_eq!(changes(".        xx..", "........xxx..", "."), expected);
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
