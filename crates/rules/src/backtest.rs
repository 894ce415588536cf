//! Replays stored records to find out when rules would have fired. Nobody is notified.
//!
//! The replay uses the same state machines as a running consumer, but takes its time from the log: the caller says when
//! each record arrived. Between records the clock advances in steps, so that missing samples are detected at the time
//! at which a running consumer would have detected them. This module does no I/O.
//!
//! The replay ignores grouping, reminders, silences, inhibition and acknowledgements, because they affect notifications
//! and not rules.

use std::collections::BTreeMap;

use aklight_client::QuerySample;
use aklight_common::budget::Budget;
use aklight_common::{Topic, series};
use aklight_protocol::monitoring::LeaseState;

use crate::alert::Alert;
use crate::alert_context::AlertContext;
use crate::container_names::{ContainerNames, ContainerUpdate};
use crate::evaluator::{ContainerLabels, EvalResult};
use crate::log_rule::LogEvaluation;
use crate::query::{QueryRule, RULE_BYTES_MAX, RuleGroup};
use crate::sample::{Sample, SampleError};
use crate::series::SeriesExpander;
use crate::silence::Silence;
use crate::template::no_queries;
use crate::{AlertTransition, Rule, RuleEvaluator, RuleSet, Severity, TopicSubject};

/// Between two records, the simulated clock advances in steps of this many milliseconds. The steps are larger if the
/// records are far apart.
const STEP_MS: u64 = 1_000;

/// The maximum number of steps in which the simulated clock advances between two records. This limit
/// keeps a replay fast even if the log has a gap of a year.
const STEPS_MAX: u64 = 3_600;

/// An alert about which users would have been notified.
#[derive(Debug, Clone, PartialEq)]
pub struct BacktestAlert {
    /// The alert.
    pub alert: Alert,
    /// Whether notifications about the alert would have been sent. If false, the alert would only have been printed on
    /// the console. That happens in quiet hours, for late samples, and for the severity `none`.
    pub is_sent: bool,
}

/// The state of a replay of stored records.
#[derive(Debug)]
pub struct Backtest {
    evaluator: RuleEvaluator,
    quiet_hours: Option<Silence>,
    context: AlertContext,
    names: ContainerNames,
    series: SeriesExpander,
    now_ms: u64,
    label_errors: Vec<String>,
}

impl Backtest {
    /// Creates a replay with these rules. Containers may define further rules in labels. These are added when the
    /// record that describes the container is replayed.
    #[must_use]
    pub fn new(rules: RuleSet) -> Self {
        let RuleSet {
            list, quiet_hours, ..
        } = rules;
        Self {
            evaluator: RuleEvaluator::new(list),
            series: SeriesExpander::default(),
            quiet_hours,
            context: AlertContext::default(),
            names: ContainerNames::default(),
            now_ms: 0,
            label_errors: Vec::new(),
        }
    }

    /// Replays a record that arrived at `at_ms`, and returns the alerts about which users would have been notified.
    /// Records must be replayed in the order of their arrival.
    pub fn process_record(
        &mut self,
        topic: &Topic,
        payload: &[u8],
        at_ms: u64,
    ) -> Vec<BacktestAlert> {
        let mut sample = match Sample::from_record(topic, payload) {
            Ok(sample) => sample,
            Err(SampleError::Stale) => {
                let mut alerts = self.advance_to(at_ms);
                let ended = self.evaluator.mark_stale(topic, self.now_ms);
                alerts.extend(self.to_alerts(&ended, ""));
                return alerts;
            }
            Err(_) => return Vec::new(),
        };
        if series::parts(topic.as_str()).is_some()
            && let Some(interval_ms) = self.series.estimate_interval_ms(topic, at_ms)
        {
            sample.set_series_interval(interval_ms);
        }

        let mut alerts = self.advance_to(at_ms);
        let now_ms = self.now_ms;
        let transitions = match TopicSubject::from_topic(topic) {
            Some(TopicSubject::Sample(container, _)) if self.names.is_former_name(&container) => {
                Vec::new()
            }
            Some(TopicSubject::Info(container)) => {
                let ended = match self.names.on_info(&container, &sample) {
                    ContainerUpdate::Removed => {
                        self.context.remove(|other| *other == container);
                        self.evaluator.remove(&container, now_ms)
                    }
                    ContainerUpdate::Renamed(from, to) => {
                        self.context.rename(&from, &to);
                        self.evaluator.rename(&from, &to, now_ms)
                    }
                    ContainerUpdate::Present => Vec::new(),
                };
                alerts.extend(self.to_alerts(&ended, ""));
                if sample.value == 0.0 {
                    return alerts;
                }

                let labels = ContainerLabels::from_info(container, &sample);
                let (transitions, label_errors) = self.evaluator.set_labels(labels, now_ms);
                self.label_errors.extend(label_errors);
                transitions
            }
            Some(TopicSubject::Event(container)) => {
                self.context.record_event(container, &sample, now_ms);
                return alerts;
            }
            Some(TopicSubject::Host(producer)) if sample.value == 0.0 => {
                self.context.remove(|other| other.producer == producer);
                self.evaluator.remove_host(producer, now_ms)
            }
            Some(TopicSubject::Consumer(_))
                if sample.text("state") == Some(LeaseState::Forgotten.as_str()) =>
            {
                self.evaluator.remove_consumer(topic, now_ms)
            }
            subject => {
                if let Some(TopicSubject::Sample(container, metric)) = subject {
                    self.context.record_sample(container, metric, &sample);
                }
                let mut transitions = match self.evaluator.evaluate(topic, &sample, now_ms) {
                    EvalResult::Changed(transitions) => transitions,
                    EvalResult::NoRule | EvalResult::TooManyTopics => Vec::new(),
                };
                transitions.extend(self.evaluator.resolve_stale(topic, now_ms));
                transitions
            }
        };
        alerts.extend(self.to_alerts(&transitions, &sample.unit));
        alerts
    }

    /// Replays the evaluations of a PromQL rule at `times`, which follow those of the previous call. `samples` is the
    /// result of its range query.
    ///
    /// # Errors
    /// If there are too many alerts, or the budget is exhausted.
    pub fn process_results(
        &mut self,
        (group, rule): (&RuleGroup, &QueryRule),
        times: impl Iterator<Item = u64>,
        samples: Vec<QuerySample>,
        budget: &Budget,
    ) -> Result<Vec<BacktestAlert>, String> {
        let mut by_time = BTreeMap::<u64, Vec<_>>::new();
        for sample in samples {
            by_time.entry(sample.ms).or_default().push(sample);
        }

        let mut alerts = Vec::new();
        for at_ms in times {
            self.now_ms = at_ms;
            let result = by_time.remove(&at_ms).unwrap_or_default();
            let evaluation = rule.evaluate(
                group,
                at_ms,
                &result,
                &budget.child(RULE_BYTES_MAX),
                &no_queries(),
            )?;
            let mut transitions = self.evaluator.apply_evaluation(&evaluation, at_ms)?;
            transitions.extend(self.evaluator.tick(at_ms, 0));

            let new = self.to_alerts(&transitions, "");
            let details = new.iter().filter_map(|new| new.alert.details.as_deref());
            let text_bytes: usize = details
                .map(|details| details.labels.encoded().len() + details.annotations.encoded().len())
                .sum();
            budget
                .charge(size_of_val(&new[..]) + text_bytes)
                .map_err(|error| format!("the rule was stopped, because {error}"))?;
            alerts.extend(new);
        }
        Ok(alerts)
    }

    /// Returns the errors found in container labels.
    #[must_use]
    pub fn label_errors(&self) -> &[String] {
        &self.label_errors
    }

    /// Replays an evaluation of a log rule.
    pub(crate) fn process_line_counts(
        &mut self,
        rule: &Rule,
        evaluation: &LogEvaluation,
        at_ms: u64,
    ) -> Vec<BacktestAlert> {
        self.now_ms = at_ms;
        let transitions = self.evaluator.apply_line_counts(rule, evaluation, at_ms);
        self.to_alerts(&transitions, "")
    }

    /// Advances the simulated clock to `at_ms`. Returns the alerts that fire or resolve meanwhile.
    pub(crate) fn advance_to(&mut self, at_ms: u64) -> Vec<BacktestAlert> {
        if self.now_ms == 0 {
            self.now_ms = at_ms;
        }
        let step_ms = (at_ms.saturating_sub(self.now_ms) / STEPS_MAX).max(STEP_MS);
        let mut alerts = Vec::new();
        while self.now_ms < at_ms {
            self.now_ms = self.now_ms.saturating_add(step_ms).min(at_ms);
            let transitions = self.evaluator.tick(self.now_ms, 0);
            alerts.extend(self.to_alerts(&transitions, ""));
        }
        alerts
    }

    fn to_alerts(&self, transitions: &[AlertTransition], unit: &str) -> Vec<BacktestAlert> {
        let mut alerts = Vec::new();
        for transition in transitions {
            if !transition.change.kind.is_notifiable() {
                continue;
            }

            let mut alert = Alert::new(transition, unit);
            self.context.enrich(&mut alert, self.now_ms);
            let is_quiet = self.quiet_hours.as_ref().is_some_and(|hours| {
                hours.covers(&alert) && hours.active_until_ms(self.now_ms).is_some()
            });
            let is_sent = !is_quiet && !alert.late && alert.severity != Severity::None;
            alerts.push(BacktestAlert { alert, is_sent });
        }
        alerts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ChangeKind, defaults};

    #[test]
    fn stored_records_fire_label_and_absence_rules_at_the_original_times() {
        let mut backtest = Backtest::new(defaults());
        let mut fired = Vec::new();
        let mut process_record = |topic: &str, payload: &str| {
            let topic = Topic::new(topic).expect(topic);
            let at_ms = Sample::parse(payload.as_bytes())
                .ok()
                .and_then(|sample| sample.at_ms);
            fired.extend(backtest.process_record(&topic, payload.as_bytes(), at_ms.expect("ts")));
        };
        let t0 = 1_795_229_527_000_u64;
        let labels = format!(r#"{{"ts":{t0},"value":1,"aklight.alert.memory":"> 50 for 2s"}}"#);
        process_record("info/docker/p/web", &labels);

        for second in 0..5 {
            let ts = t0 + second * 1000;
            process_record(
                "metrics/docker/p/cpu",
                &format!(r#"{{"ts":{ts},"value":1}}"#),
            );
            let state = format!(r#"{{"ts":{ts},"value":60,"unit":"percent"}}"#);
            process_record("metrics/docker/p/web/memory", &state);
        }

        // The producer sends nothing for five minutes, so that the alert `host-down` fires. The next sample ends
        // that alert. The producer then reports that the container `web` was removed.
        let ts = t0 + 305_000;
        process_record(
            "metrics/docker/p/cpu",
            &format!(r#"{{"ts":{ts},"value":1}}"#),
        );
        process_record("info/docker/p/web", &format!(r#"{{"ts":{ts},"value":0}}"#));

        let actual: Vec<_> = fired
            .iter()
            .map(|fired| {
                let Alert {
                    kind, rule, at_ms, ..
                } = &fired.alert;
                (*kind, rule.as_str(), (at_ms - t0) / 1000)
            })
            .collect();
        assert_eq!(
            actual,
            [
                (ChangeKind::Fired, "label-memory", 2),
                (ChangeKind::Fired, "host-down", 184),
                // The alert about memory ends when samples are missing, because it is then unknown whether the memory
                // use is still high.
                (ChangeKind::Resolved, "host-down", 305),
                (ChangeKind::Resolved, "label-memory", 305),
            ]
        );
        assert!(fired.iter().all(|fired| fired.is_sent));
    }
}
