//! Turns samples into alert transitions, and transitions into alerts. Does no I/O.
//!
//! The rules in effect are those of the rules file, the built-in ones, the stored ones, and those in the labels of
//! containers.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::mem::take;

use aklight_app::format::format_duration;
use aklight_common::{Pattern, Topic};
use aklight_protocol::monitoring::{RULE_ACTION_MESSAGE, RuleWarning, topics};
use aklight_rules::alert::Alert;
use aklight_rules::alert_context::AlertContext;
use aklight_rules::container::{host_of, with_prefix};
use aklight_rules::container_names::ContainerNames;
use aklight_rules::evaluator::warnings::WARNINGS_MAX;
use aklight_rules::evaluator::{AlertInstance, CONTAINERS_MAX, ContainerLabels, EvalResult};
use aklight_rules::query::RuleEvaluation;
use aklight_rules::routing::ChannelRoute;
use aklight_rules::sample::{Sample, SampleError};
use aklight_rules::series::{SeriesExpander, source_patterns};
use aklight_rules::state_machine::AlertInstanceState;
use aklight_rules::{
    AlertTransition, ChangeKind, Channel, Container, DUPLICATES_FIELD, Rule, RuleEvaluator,
    StateChange, TopicSubject,
};
use tracing::{info, warn};

use super::checks::{CheckPollFailures, JobFailures};
use crate::alerts::ConsumerState;
use crate::alerts::state::AlertState;

/// The maximum number of topics for which invalid payloads are counted. One warning is logged for each such topic. The
/// limit prevents a client from filling the memory with arbitrary topics.
const INVALID_TOPICS_MAX: usize = 10_000;

/// The explanation and advice that are added to an alert when several producers use the same name.
const DUPLICATE_ID_HINT: &str = "another agent uses the same id, so their samples are mixed: start one of them with \
    another --id";

/// The rules, the states of their alerts, and what is known about the monitored hosts and containers.
pub(super) struct AlertEvaluator {
    /// The rules in effect, and the alert state of each topic under each rule.
    pub(super) rules: RuleEvaluator,
    pub(super) context: AlertContext,
    pub(super) names: ContainerNames,
    pub(super) series: SeriesExpander,
    /// The time at which the consumer became able to receive samples; `None` while no broker is connected.
    /// Samples that were missing before that time cause no alert.
    pub(super) receiving_since_ms: Option<u64>,
    /// The patterns of rules that the consumer's key may not read.
    forbidden: Vec<Pattern>,
    /// Whether an action has tried to add or remove a rule since the rules were loaded.
    pub(super) has_refused_rule_action: bool,
    pub(super) check_failures: CheckPollFailures,
    pub(super) job_failures: JobFailures,
    /// Why a result of a PromQL rule was not applied, if that has happened since the rules were loaded.
    overflow: Option<String>,
    /// The hosts that users have removed from monitoring and that have sent no samples since.
    removed_hosts: HashSet<String>,
    units: BTreeMap<Topic, String>,
    invalid_payloads: HashMap<Topic, u64>,
}

/// Returns the patterns of the records that a rule needs: its own, and then those of the sources of its series.
fn stored_patterns(rule: &Rule) -> impl Iterator<Item = Pattern> {
    let mut patterns = Vec::new();
    if rule.reads_records() {
        patterns.push(rule.pattern.clone());
        patterns.extend(source_patterns(&rule.pattern));
    }
    patterns.into_iter()
}

impl AlertEvaluator {
    /// Creates an evaluator with the rules of the file, and takes its part of the state of the last run.
    pub(super) fn new(rules: RuleEvaluator, state: &mut ConsumerState, now_ms: u64) -> Self {
        // A heartbeat that the state does not know may have been added, and have failed, since the last run.
        let created_ms = state.created_ms().unwrap_or(now_ms).min(now_ms);
        let mut evaluator = Self {
            rules,
            context: AlertContext::default(),
            names: ContainerNames::from_saved(take(&mut state.names)),
            series: SeriesExpander::default(),
            receiving_since_ms: None,
            forbidden: Vec::new(),
            has_refused_rule_action: false,
            check_failures: CheckPollFailures::default(),
            job_failures: JobFailures::new(take(&mut state.job_failures_ms), created_ms),
            overflow: None,
            removed_hosts: HashSet::new(),
            units: BTreeMap::new(),
            invalid_payloads: HashMap::new(),
        };

        evaluator.series.set_rules(evaluator.rules.rules());
        for labels in take(&mut state.labels) {
            // Errors in the labels are ignored, because they were reported when the labels first arrived.
            evaluator.rules.set_labels(labels, now_ms);
        }

        for AlertState { rule, topic, state } in take(&mut state.alert_states) {
            if let Ok(topic) = Topic::new(&topic) {
                evaluator.rules.restore(&rule, &topic, state);
            }
        }
        evaluator
    }

    /// Copies the evaluator's part of the state into `state`.
    pub(super) fn save(&self, state: &mut ConsumerState) {
        let states = self.rules.states().map(|alert| AlertState {
            rule: alert.rule.name.clone(),
            topic: alert.topic.to_string(),
            state: alert.state.to_saved(alert.rule),
        });
        state.alert_states = states.collect();
        state.labels = self.rules.labels().collect();
        state.names = self.names.iter().collect();
        state.job_failures_ms = self.job_failures.seen_ms.clone();
    }

    /// Updates the context of the sample's host or container. Returns false if the sample must not be evaluated.
    pub(super) fn admit(
        &mut self,
        topic: &Topic,
        subject: Option<TopicSubject<'_>>,
        sample: &Sample,
    ) -> bool {
        match subject {
            // The sample was measured under a name that its container no longer has.
            Some(TopicSubject::Sample(container, _)) if self.names.is_former_name(&container) => {
                return false;
            }
            // Delayed samples of a removed host can arrive after the record that announces the removal, because that
            // record is in a different partition.
            Some(TopicSubject::Sample(container, _))
                if sample.delayed && self.removed_hosts.contains(&container.producer) =>
            {
                return false;
            }
            Some(TopicSubject::Sample(container, metric)) => {
                self.context.record_sample(container, metric, sample)
            }
            Some(_) => {}
            None => {
                if let Some(producer) = host_of(topic.as_str()) {
                    self.removed_hosts.remove(producer);
                }
            }
        }
        true
    }

    /// Evaluates a sample against the rules of its topic.
    pub(super) fn evaluate(
        &mut self,
        topic: &Topic,
        sample: &Sample,
        now_ms: u64,
    ) -> Vec<AlertTransition> {
        match self.rules.evaluate(topic, sample, now_ms) {
            EvalResult::NoRule | EvalResult::TooManyTopics => Vec::new(),
            EvalResult::Changed(transitions) => {
                // Only an alert needs the unit. That of an irregular topic can also begin between two samples.
                if !transitions.is_empty() || sample.irregular {
                    self.units.insert(topic.clone(), sample.unit.clone());
                }
                transitions
            }
        }
    }

    /// Applies the result of a PromQL rule.
    pub(super) fn apply_evaluation(
        &mut self,
        evaluation: &RuleEvaluation,
        now_ms: u64,
    ) -> Vec<AlertTransition> {
        match self.rules.apply_evaluation(evaluation, now_ms) {
            Ok(transitions) => transitions,
            Err(error) => {
                self.overflow = Some(format!(
                    "the result of a PromQL rule was not applied: {error}"
                ));
                Vec::new()
            }
        }
    }

    /// Handles the staleness marker of a series.
    pub(super) fn mark_stale(&mut self, topic: &Topic, now_ms: u64) -> Vec<AlertTransition> {
        self.rules.mark_stale(topic, now_ms)
    }

    /// Handles a record that holds no sample. Counts it if its topic is expected to have samples.
    pub(super) fn on_invalid_sample(&mut self, topic: &Topic, error: &SampleError) {
        if topic.as_str().starts_with(topics::METRICS_PREFIX) || self.rules.matches(topic) {
            if let Some(count) = self.invalid_payloads.get_mut(topic) {
                *count += 1;
            } else if self.invalid_payloads.len() < INVALID_TOPICS_MAX {
                self.invalid_payloads.insert(topic.clone(), 1);
                warn!(%topic, %error, "this topic has payloads that cannot be evaluated (logged once)");
            }
        }
    }

    /// Returns the number of payloads that could not be evaluated.
    pub(super) fn invalid_payloads(&self) -> u64 {
        self.invalid_payloads.values().sum()
    }

    /// Checks the conditions that become true as time passes, unless no broker is connected.
    pub(super) fn tick(&mut self, now_ms: u64) -> Vec<AlertTransition> {
        match self.receiving_since_ms {
            Some(since_ms) => self.rules.tick(now_ms, since_ms),
            None => Vec::new(),
        }
    }

    /// Moves all stored times by `by_ms`.
    pub(super) fn on_clock_jump(&mut self, by_ms: i64) {
        self.rules.on_clock_jump(by_ms);
        self.receiving_since_ms = self
            .receiving_since_ms
            .map(|ms| ms.saturating_add_signed(by_ms));
    }

    /// Creates the alert for a transition, with the details of its container.
    pub(super) fn build_alert(&self, transition: &AlertTransition, now_ms: u64) -> Alert {
        self.build_alert_with_unit(transition, "", now_ms)
    }

    /// `last_unit` is used if the topic has had no sample since the start.
    fn build_alert_with_unit(
        &self,
        transition: &AlertTransition,
        last_unit: &str,
        now_ms: u64,
    ) -> Alert {
        let unit = self
            .units
            .get(&transition.topic)
            .map_or(last_unit, String::as_str);
        let mut alert = Alert::new(transition, unit);
        alert.labels = self.names.with_compose_labels(&alert.labels);
        self.context.enrich(&mut alert, now_ms);
        if transition.rule.field() == Some(DUPLICATES_FIELD) && alert.kind != ChangeKind::Resolved {
            DUPLICATE_ID_HINT.clone_into(&mut alert.reason);
        }
        alert
    }

    /// Describes a firing alert as it is now. It is returned unchanged if it has ended, or its container is gone.
    pub(super) fn describe_now(&self, alert: &Alert, now_ms: u64) -> Alert {
        let instance = self
            .instance_of(alert)
            .filter(|instance| instance.state.is_firing() && instance.state.removed_ms == 0);
        let Some(AlertInstance { rule, topic, state }) = instance else {
            return alert.clone();
        };

        let change = StateChange {
            value: state.reported_value(rule, now_ms),
            ..StateChange::new(ChangeKind::Fired, state, now_ms)
        };
        let mut current = self.build_alert_with_unit(
            &AlertTransition::new(rule, topic, change),
            &alert.unit,
            now_ms,
        );
        if state.has_no_data(rule) {
            let idle = format_duration(state.absent_ms - state.absent_ms % 1000);
            current.context =
                format!("no data for {idle}, so it is not known whether this still holds");
        }
        current
    }

    fn instance_of(&self, alert: &Alert) -> Option<AlertInstance<'_>> {
        self.rules.instance(&alert.rule, &alert.topic)
    }

    /// Returns the rule of an alert, as it applies to the alert's topic.
    pub(super) fn rule_of(&self, alert: &Alert) -> Option<&Rule> {
        Some(self.instance_of(alert)?.rule)
    }

    pub(super) fn state_of(&self, alert: &Alert) -> Option<&AlertInstanceState> {
        Some(self.instance_of(alert)?.state)
    }

    /// Whether the newest sample of an alert was late.
    pub(super) fn is_late(&self, alert: &Alert) -> bool {
        self.state_of(alert).is_some_and(|state| state.late)
    }

    /// Whether the condition that ends an alert holds, but not yet for long enough.
    pub(super) fn is_recovering(&self, alert: &Alert) -> bool {
        self.state_of(alert)
            .is_some_and(|state| state.clear_since_ms > 0)
    }

    /// Whether an alert fires only because its problem has recurred before, and may do so again.
    pub(super) fn has_recovered(&self, alert: &Alert) -> bool {
        self.instance_of(alert)
            .is_some_and(|AlertInstance { rule, state, .. }| {
                let cleared_ms = state.sample_ms.saturating_sub(state.clear_since_ms);
                state.clear_since_ms > 0 && cleared_ms > rule.clear_for_ms()
            })
    }

    pub(super) fn has_no_data(&self, alert: &Alert) -> bool {
        self.instance_of(alert)
            .is_some_and(|instance| instance.state.has_no_data(instance.rule))
    }

    /// Applies the rules in the labels of a container. `info` is the record that describes the container.
    pub(super) fn set_labels(
        &mut self,
        container: Container,
        info: &Sample,
        now_ms: u64,
    ) -> Vec<AlertTransition> {
        let labels = ContainerLabels::from_info(container, info);
        let (transitions, errors) = self.rules.set_labels(labels, now_ms);
        for error in errors {
            warn!("{error}");
        }
        transitions
    }

    /// Moves everything that is known about a container to its new name.
    pub(super) fn rename(
        &mut self,
        from: &Container,
        to: &Container,
        now_ms: u64,
    ) -> Vec<AlertTransition> {
        self.context.rename(from, to);
        for (topic, unit) in self.remove_units(&from.topic_of(""), |topic| from.owns(topic)) {
            if let Some(renamed) = from.renamed(&topic, to) {
                self.units.insert(renamed, unit);
            }
        }
        self.rules.rename(from, to, now_ms)
    }

    /// Ends the alerts of a container that no longer exists.
    pub(super) fn remove_container(
        &mut self,
        container: &Container,
        now_ms: u64,
    ) -> Vec<AlertTransition> {
        self.context.remove(|other| other == container);
        self.rules.remove(container, now_ms)
    }

    /// Removes a host from monitoring at a user's request. Its alerts end, and its missing samples cause no alert. If
    /// the host sends another sample, it is treated as a new host.
    pub(super) fn remove_host(&mut self, producer: &str, now_ms: u64) -> Vec<AlertTransition> {
        info!(producer, "host removed from monitoring");
        self.context.remove(|other| other.producer == producer);
        if self.removed_hosts.len() < CONTAINERS_MAX {
            self.removed_hosts.insert(producer.to_owned());
        }
        self.rules.remove_host(producer, now_ms)
    }

    /// Ends the alerts of the checks that are gone, and forgets their topics.
    pub(super) fn remove_checks(
        &mut self,
        may_exist: impl Fn(&Topic) -> bool,
        now_ms: u64,
    ) -> Vec<AlertTransition> {
        let removed = self.rules.removed_checks(may_exist, now_ms);
        for topic in &removed {
            self.units.remove(topic);
            self.context.record_error(topic, None);
        }
        self.rules.remove_checks(&removed, now_ms)
    }

    /// Removes the units of some topics that begin with a prefix, and returns them.
    pub(super) fn remove_units(
        &mut self,
        prefix: &str,
        is_removed: impl Fn(&Topic) -> bool,
    ) -> Vec<(Topic, String)> {
        let topics = with_prefix(&self.units, prefix).map(|(topic, _)| topic);
        let removed: Vec<_> = topics.filter(|topic| is_removed(topic)).cloned().collect();
        removed
            .iter()
            .filter_map(|topic| self.units.remove_entry(topic))
            .collect()
    }

    /// Returns the patterns of the rules, except those that the consumer's key is known not to cover.
    pub(super) fn readable_patterns(&self) -> impl Iterator<Item = Pattern> {
        self.rules
            .rules()
            .iter()
            .flat_map(|rule| stored_patterns(rule))
            .filter(|pattern| !self.forbidden.contains(pattern))
    }

    /// Marks the topics of a rule as forbidden to the consumer's key. This lasts until the rules change.
    pub(super) fn mark_forbidden(&mut self, pattern: Pattern) {
        warn!(%pattern, "the consumer's key may not read these topics, so their rules cannot fire");
        self.forbidden.push(pattern);
    }

    /// Returns the warnings about rules that cannot fire, errors first. `channels` are the channels that are
    /// configured.
    pub(super) fn rule_warnings(&self, channels: &[&ChannelRoute]) -> Vec<RuleWarning> {
        let forbidden = self.rules.rules().iter().filter_map(|rule| {
            let name = &rule.name;
            let pattern = stored_patterns(rule)
                .take(2)
                .find(|pattern| self.forbidden.contains(pattern))?;
            Some(format!(
                "rule {name} cannot fire: the consumer's key may not read {pattern}. Remove the rule, or grant the key that permission and restart the consumer"
            ))
        });
        let is_unknown = |name: &&String| {
            *name != Channel::Console.as_str() && !channels.iter().any(|route| route.has_name(name))
        };
        let without_channel = self.rules.rules().iter().filter_map(|rule| {
            let channel = rule.notify.iter().flatten().chain(&rule.fallback).find(is_unknown)?;
            Some(format!(
                "rule {} cannot notify {channel}, because there is no such channel: add it, or correct the rule",
                rule.name
            ))
        });
        let refusal = self
            .has_refused_rule_action
            .then(|| RULE_ACTION_MESSAGE.to_owned());
        let errors = forbidden
            .chain(without_channel)
            .chain(refusal)
            .chain(self.check_failures.warning())
            .chain(self.overflow.clone())
            .map(|text| RuleWarning::error(&text));
        errors
            .chain(self.rules.warnings())
            .take(WARNINGS_MAX)
            .collect()
    }

    pub(super) fn replace_rules(&mut self, rules: Vec<Rule>) {
        self.rules.replace(rules);
        self.series.set_rules(self.rules.rules());
        self.forbidden.clear();
        self.has_refused_rule_action = false;
        self.overflow = None;
    }
}
