//! Keeps the state of each *alert instance*: a pair of a rule and a topic that it matches.
//!
//! A topic is matched against the rules once, when it is first seen. After that, a sample costs one lookup and one step
//! of each of the topic's state machines. When the rules are replaced, rules that keep their names keep their state.
//!
//! Containers may define their own rules in labels (module `labels`). These rules are added when the record that
//! describes the container arrives (`info/docker/…`), and removed with the container. When a rule or a container is
//! removed, its alerts end, and the removal is given as the reason.
//!
//! At most `TOPICS_MAX` topics are evaluated, and labels are kept for at most [`CONTAINERS_MAX`] containers. Each
//! source has a [`quota`] of both.

mod log_rules;
pub mod outage_replay;
mod queries;
pub mod quota;
mod removed_containers;
mod staleness;
pub mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use aklight_common::metrics::Metric;
use aklight_common::{Pattern, Topic};
use aklight_protocol::monitoring::log::LOGS_PREFIX;
use aklight_protocol::monitoring::topics::{
    ACTIONS_PREFIX, ALERTS_PREFIX, DELIVERIES_PREFIX, SAMPLES_PREFIX,
};
use serde::{Deserialize, Serialize};

use self::quota::SampleSource;
use crate::container::{CHECKS, container_of, host_of, is_own_state, with_prefix};
use crate::duplicate_ids::DuplicateIdDetector;
use crate::labels::{self, LabelRules};
use crate::sample::Sample;
use crate::state_machine::{
    AlertInstanceState, AlertPhase, ChangeKind, RuleInput, StateChange, end_alert, on_sample,
    on_tick,
};
use crate::{Condition, Container, Rule, TopicSubject};

/// The maximum number of topics for which rules are evaluated. It limits the memory use to about 200 MB, at a few
/// hundred bytes per topic and rule. The built-in rules need about 130,000 for 1,000 hosts with 30 containers each.
pub(crate) const TOPICS_MAX: usize = 250_000;

/// The maximum number of containers whose labels and details are kept. It is derived from the limit on topics, assuming
/// that rules match five topics of each container.
pub const CONTAINERS_MAX: usize = TOPICS_MAX / 5;

/// The prefixes of the topics that consumers and users write to. Rules do not evaluate these topics, because an alert
/// about an alert would cause an endless chain of alerts.
const INTERNAL_PREFIXES: [&str; 5] = [
    ALERTS_PREFIX,
    DELIVERIES_PREFIX,
    ACTIONS_PREFIX,
    "history/alerts/",
    "history/events/docker/",
];

// The reasons why an alert ends, as notifications show them.
const RENAMED: &str = "the container was renamed";
const REPLACED: &str = "another container has taken its name";
const HOST_REMOVED: &str = "the host was removed";
const CONSUMER_REMOVED: &str = "the consumer was removed";
const RULE_REMOVED: &str = "its rule was removed";

/// The maximum size of the labels of one container. The producer sends no more. Source: docs/reference/monitoring.md.
const LABEL_BYTES_MAX: usize = 2_400;

/// A state change of an alert instance.
#[derive(Debug, Clone, PartialEq)]
pub struct AlertTransition {
    /// The rule of the alert instance.
    pub rule: Arc<Rule>,
    /// The topic of the alert instance.
    pub topic: Topic,
    /// What changed.
    pub change: StateChange,
}

impl AlertTransition {
    /// Creates a transition of the instance of `rule` and `topic`.
    pub fn new(rule: &Arc<Rule>, topic: &Topic, change: StateChange) -> Self {
        Self {
            rule: Arc::clone(rule),
            topic: topic.clone(),
            change,
        }
    }
}

/// One container's labels that define alert rules, as they are saved in the consumer's state file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ContainerLabels {
    /// The container that has the labels.
    #[serde(flatten)]
    pub container: Container,
    /// The text of each label, by its name.
    pub labels: BTreeMap<String, String>,
}

impl ContainerLabels {
    /// Reads the labels from `info`, the record that describes the container.
    pub fn from_info(container: Container, info: &Sample) -> Self {
        let labels = info
            .text_fields()
            .filter(|(name, _)| name.starts_with(labels::PREFIX))
            .map(|(name, text)| (name.to_owned(), text.to_owned()))
            .collect();
        Self { container, labels }
    }
}

/// The labels of a container and the rules that they define.
#[derive(Debug)]
struct ContainerRules {
    labels: BTreeMap<String, String>,
    rules: Vec<Arc<Rule>>,
    /// The settings that the labels define, such as the severity of the container's alerts.
    settings: LabelRules,
}

/// The numbers of hosts and containers whose samples are evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MonitoredCounts {
    /// The number of hosts.
    pub hosts: usize,
    /// The number of containers.
    pub containers: usize,
}

/// The rules, and the state of every alert instance.
#[derive(Debug, Default)]
pub struct RuleEvaluator {
    rules: Vec<Arc<Rule>>,
    containers: BTreeMap<Container, ContainerRules>,
    removed_labels: BTreeMap<Container, log_rules::RemovedLabels>,
    topics: BTreeMap<Topic, Vec<(Arc<Rule>, AlertInstanceState)>>,
    duplicate_ids: DuplicateIdDetector,
    /// The metrics for which labels have defined rules. None is removed, because a container often comes back.
    label_metrics: BTreeSet<Metric>,
    topic_quota: quota::SourceQuota,
    label_quota: quota::SourceQuota,
    /// The next call of `tick` ends these alerts.
    orphaned: Vec<OrphanedAlert>,
}

/// An alert instance whose rule was removed.
#[derive(Debug)]
struct OrphanedAlert {
    topic: Topic,
    rule: Arc<Rule>,
    state: AlertInstanceState,
}

impl OrphanedAlert {
    fn as_instance(&self) -> AlertInstance<'_> {
        AlertInstance {
            rule: &self.rule,
            topic: &self.topic,
            state: &self.state,
        }
    }
}

/// The state of one rule for one topic.
#[derive(Debug, Clone, Copy)]
pub struct AlertInstance<'a> {
    /// The rule, as it applies to the topic.
    pub rule: &'a Arc<Rule>,
    /// The topic whose samples the rule evaluates.
    pub topic: &'a Topic,
    /// The state of the alert.
    pub state: &'a AlertInstanceState,
}

/// The result of evaluating one sample.
#[derive(Debug, PartialEq)]
pub enum EvalResult {
    /// The changes that the sample caused. The list is often empty.
    Changed(Vec<AlertTransition>),
    /// No rule applies to the topic.
    NoRule,
    /// The sample was not evaluated, because its topic is new and its source has used its quota.
    TooManyTopics,
}

impl RuleEvaluator {
    /// Creates an evaluator for the given rules. No topic has a state yet.
    #[must_use]
    pub fn new(rules: Vec<Rule>) -> Self {
        let rules = rules.into_iter().map(Arc::new).collect();
        Self {
            rules,
            ..Self::default()
        }
    }

    /// Returns the rules. Those that are defined in the labels of containers are not included.
    pub fn rules(&self) -> &[Arc<Rule>] {
        &self.rules
    }

    /// Returns the metrics for which the labels of a container have defined a rule at any time.
    pub const fn label_metrics(&self) -> &BTreeSet<Metric> {
        &self.label_metrics
    }

    /// Returns the number of topics that have a state. The cost of [`Self::tick`] and of [`Self::warnings`] depends on
    /// it.
    pub fn topic_count(&self) -> usize {
        self.topics.len()
    }

    /// Whether any rule matches the topic.
    pub fn matches(&self, topic: &Topic) -> bool {
        !self.new_states(topic).is_empty()
    }

    /// Returns the states of a topic. They are created if it is new.
    fn admit_topic(
        &mut self,
        topic: &Topic,
        now_ms: u64,
    ) -> Result<&mut Vec<(Arc<Rule>, AlertInstanceState)>, EvalResult> {
        if !self.topics.contains_key(topic) {
            let states = self.new_states(topic);
            if states.is_empty() {
                return Err(EvalResult::NoRule);
            }

            let source = SampleSource::from_topic(topic.as_str());
            let used = self.topics.len();
            let existing = self
                .topics
                .keys()
                .map(|topic| SampleSource::from_topic(topic.as_str()));
            if !self
                .topic_quota
                .admit(source, used, TOPICS_MAX, existing, now_ms)
            {
                return Err(EvalResult::TooManyTopics);
            }
            self.topics.insert(topic.clone(), states);
        }
        self.topics.get_mut(topic).ok_or(EvalResult::NoRule)
    }

    /// Evaluates a sample by every rule that matches its topic.
    pub fn evaluate(&mut self, topic: &Topic, sample: &Sample, now_ms: u64) -> EvalResult {
        let states = match self.topics.get_mut(topic) {
            Some(states) => states,
            None => {
                if let Err(refusal) = self.admit_topic(topic, now_ms) {
                    return refusal;
                }
                self.topics.entry(topic.clone()).or_default()
            }
        };

        let counted = self.duplicate_ids.count(topic, sample, now_ms);
        let sample = counted.as_ref().unwrap_or(sample);
        let mut transitions = Vec::new();
        for (rule, state) in states {
            state.skipped = state.skipped.saturating_add(1);
            state.removed_ms = 0;
            let is_stopped = rule.name == labels::ABSENT_RULE
                && sample.text("state").is_some_and(|state| state != "running");
            if (sample.repeated || is_stopped) && rule.is_absence() && state.last_seen_ms > 0 {
                continue;
            }
            let Some(input) = RuleInput::new(rule, sample, now_ms) else {
                continue;
            };
            let (mut after, change) = on_sample(rule, state, input, now_ms);
            if removed_containers::is_notifiable_exit(rule, sample, state, &after) {
                after.exited_ms = now_ms;
            }
            *state = after;
            if let Some(change) = change {
                transitions.push(AlertTransition::new(rule, topic, change));
            }
        }

        EvalResult::Changed(transitions)
    }

    /// Checks every topic for alerts that change just because time has passed, for example because its samples have
    /// stopped. Also ends the alerts of rules that were removed.
    pub fn tick(&mut self, now_ms: u64, receiving_since_ms: u64) -> Vec<AlertTransition> {
        let mut transitions = self.report_refusals(now_ms);
        transitions.extend(self.reapply_log_rules(now_ms));
        for OrphanedAlert { topic, rule, state } in std::mem::take(&mut self.orphaned) {
            if let Some(change) = cancel_alert(&state, RULE_REMOVED, now_ms) {
                transitions.push(AlertTransition::new(&rule, &topic, change));
            }
        }

        self.topics.retain(|topic, states| {
            if removed_containers::is_removed(states) {
                return removed_containers::end_after_grace(
                    topic,
                    states,
                    now_ms,
                    &mut transitions,
                );
            }

            for (rule, state) in states {
                state.absent_ms = state.absent_ms(now_ms, receiving_since_ms);
                state.checked_ms = now_ms;
                // Only a sample can change the other states, which are nearly all.
                if !rule.is_absence() && !state.irregular {
                    continue;
                }

                let (after, change) = on_tick(rule, state, now_ms, receiving_since_ms);
                *state = after;
                if let Some(change) = change {
                    transitions.push(AlertTransition::new(rule, topic, change));
                }
            }
            true
        });

        self.resolve_stale_series(now_ms, receiving_since_ms, &mut transitions);
        transitions
    }

    /// Sets the labels of a container. Returns two lists: the alerts that end because of the change, and an error
    /// message for each error in new labels.
    pub fn set_labels(
        &mut self,
        labels: ContainerLabels,
        now_ms: u64,
    ) -> (Vec<AlertTransition>, Vec<String>) {
        let ContainerLabels { container, labels } = labels;
        self.removed_labels.remove(&container);
        let bytes: usize = labels
            .iter()
            .map(|(name, text)| name.len() + text.len())
            .sum();
        if bytes > LABEL_BYTES_MAX {
            let error = format!(
                "container {container}: its labels are ignored, because they have over {LABEL_BYTES_MAX} bytes"
            );
            return (Vec::new(), vec![error]);
        }

        let existing = self.containers.get(&container);
        // The states of a former container of this name may still have the rules of its labels.
        let is_unchanged = existing.map_or_else(
            || labels.is_empty() && !self.is_removed(&container),
            |existing| existing.labels == labels,
        );
        let source = SampleSource::from_host(&container.producer);
        let used = self.containers.len();
        let producers = self
            .containers
            .keys()
            .map(|other| SampleSource::from_host(&other.producer));
        if is_unchanged
            || (existing.is_none()
                && !labels.is_empty()
                && !self
                    .label_quota
                    .admit(source, used, CONTAINERS_MAX, producers, now_ms))
        {
            return (Vec::new(), Vec::new());
        }

        let mut settings = labels::parse(&container, &labels);
        let errors = std::mem::take(&mut settings.errors);
        let metrics = settings
            .rules
            .iter()
            .filter_map(|rule| Metric::from_name(rule.pattern.levels().last()?));
        self.label_metrics.extend(metrics);
        let rules = std::mem::take(&mut settings.rules)
            .into_iter()
            .map(Arc::new)
            .collect();
        if labels.is_empty() {
            self.containers.remove(&container);
        } else {
            self.containers.insert(
                container.clone(),
                ContainerRules {
                    labels,
                    rules,
                    settings,
                },
            );
        }

        (
            self.reapply_rules(&self.topics_of(&container), now_ms),
            errors,
        )
    }

    /// Matches topics against the rules again. A rule that still applies keeps its state, and the alerts of the others
    /// are cancelled.
    fn reapply_rules(&mut self, topics: &[Topic], now_ms: u64) -> Vec<AlertTransition> {
        let mut transitions = Vec::new();
        for topic in topics {
            let initial = self.new_states(topic);
            let Some(states) = self.topics.get_mut(topic) else {
                continue;
            };
            let before = std::mem::replace(states, initial);
            set_last_seen(states, last_seen(&before));

            for (rule, state) in before {
                let kept = states
                    .iter_mut()
                    .find(|(target, _)| target.name == rule.name);
                if let Some((_, target)) = kept {
                    *target = state;
                } else if let Some(change) = cancel_alert(&state, RULE_REMOVED, now_ms) {
                    transitions.push(AlertTransition::new(&rule, topic, change));
                }
            }
        }
        transitions
    }

    /// Renames a container, and moves its labels and alert states to the new name. Pending and firing alerts are also
    /// recorded as ended under the old name, without notifying anybody. Returns these changes.
    pub fn rename(
        &mut self,
        from: &Container,
        to: &Container,
        now_ms: u64,
    ) -> Vec<AlertTransition> {
        if let Some(existing) = self.containers.remove(from) {
            let labels = ContainerLabels {
                container: to.clone(),
                labels: existing.labels,
            };
            self.set_labels(labels, now_ms);
        }

        let mut transitions = Vec::new();
        for topic in self.topics_of(from) {
            let states = self.topics.remove(&topic).unwrap_or_default();
            let Some(renamed) = from.renamed(&topic, to) else {
                continue;
            };
            let replaced = self
                .topics
                .insert(renamed.clone(), self.new_states(&renamed));
            for (rule, state) in states {
                let change = match self.state_mut(&rule.name, &renamed) {
                    Some(target) => {
                        let change = cancel_alert(&state, RENAMED, now_ms);
                        *target = state;
                        change
                    }
                    None => cancel_alert(&state, RULE_REMOVED, now_ms),
                };
                if let Some(change) = change {
                    transitions.push(AlertTransition::new(&rule, &topic, change));
                }
            }

            // The alerts of the name's previous container would otherwise stay recorded as firing.
            for (rule, state) in replaced.into_iter().flatten() {
                let is_firing = self
                    .state(&rule.name, &renamed)
                    .is_some_and(AlertInstanceState::is_firing);
                if !is_firing && let Some(change) = end_alert(&state, REPLACED, now_ms) {
                    transitions.push(AlertTransition::new(&rule, &renamed, change));
                }
            }
        }
        transitions
    }

    /// Removes the states of the topics below `prefix` that are not in `members`. Returns the alerts that end.
    pub fn retain_topics(
        &mut self,
        prefix: &str,
        members: &[Topic],
        reason: &'static str,
        now_ms: u64,
    ) -> Vec<AlertTransition> {
        let removed: Vec<_> = with_prefix(&self.topics, prefix)
            .map(|(topic, _)| topic)
            .filter(|topic| !members.contains(topic))
            .cloned()
            .collect();
        self.end_all(&removed, reason, now_ms)
    }

    /// Returns the topics of checks that are known not to exist, and have had no sample for a while. The
    /// check of a container is missing while the container is recreated, and its alert continues after that.
    pub fn removed_checks(&self, may_exist: impl Fn(&Topic) -> bool, now_ms: u64) -> Vec<Topic> {
        const MISSING_MS_MIN: u64 = 30_000;

        with_prefix(&self.topics, CHECKS)
            .filter(|(topic, states)| {
                let mut last_seen = states.iter().map(|(_, state)| state.last_seen_ms);
                !may_exist(topic) && last_seen.all(|ms| now_ms.abs_diff(ms) >= MISSING_MS_MIN)
            })
            .map(|(topic, _)| topic.clone())
            .collect()
    }

    /// Removes the states of checks. Returns the alerts that end because of that.
    pub fn remove_checks(&mut self, topics: &[Topic], now_ms: u64) -> Vec<AlertTransition> {
        self.end_all(topics, "it is no longer checked", now_ms)
    }

    /// Removes a host from monitoring, with its containers and all their states. Returns the alerts that end because of
    /// that.
    pub fn remove_host(&mut self, producer: &str, now_ms: u64) -> Vec<AlertTransition> {
        self.containers
            .retain(|container, _| container.producer != producer);
        let prefix = format!("{SAMPLES_PREFIX}{producer}/");
        let topics: Vec<_> = with_prefix(&self.topics, &prefix)
            .map(|(topic, _)| topic.clone())
            .collect();
        self.end_all(&topics, HOST_REMOVED, now_ms)
    }

    /// Stops monitoring a consumer that a user has removed, so that its missing status reports cause no alert. Returns
    /// the alerts that end because of the removal.
    pub fn remove_consumer(&mut self, topic: &Topic, now_ms: u64) -> Vec<AlertTransition> {
        self.end_all(std::slice::from_ref(topic), CONSUMER_REMOVED, now_ms)
    }

    /// Returns the number of hosts and the number of containers whose samples are evaluated.
    pub fn monitored_counts(&self) -> MonitoredCounts {
        // The topics are sorted, so those of one host, and those of one container, are adjacent.
        let mut hosts = 0;
        let mut containers = 0;
        let mut host = None;
        let mut container = None;
        for (topic, states) in &self.topics {
            if removed_containers::is_removed(states) {
                continue;
            }

            let this_host = host_of(topic.as_str());
            let this_container = container_of(topic);
            if this_host.is_some() && this_host != host {
                hosts += 1;
            }
            if this_container.is_some() && this_container != container {
                containers += 1;
            }
            host = this_host;
            container = this_container;
        }
        MonitoredCounts { hosts, containers }
    }

    fn end_all(
        &mut self,
        topics: &[Topic],
        reason: &'static str,
        now_ms: u64,
    ) -> Vec<AlertTransition> {
        let mut transitions = Vec::new();
        for topic in topics {
            for (rule, state) in self.topics.remove(topic).into_iter().flatten() {
                if let Some(change) = end_alert(&state, reason, now_ms) {
                    transitions.push(AlertTransition::new(&rule, topic, change));
                }
            }
        }
        transitions
    }

    /// Adjusts the timestamps in the states of all topics after the consumer's clock has jumped by `by_ms`: see
    /// [`AlertInstanceState::on_clock_jump`].
    pub fn on_clock_jump(&mut self, by_ms: i64) {
        for (_, state) in self.topics.values_mut().flatten() {
            state.on_clock_jump(by_ms);
        }
        for alert in &mut self.orphaned {
            alert.state.on_clock_jump(by_ms);
        }
    }

    /// Returns the latest timestamp in any stored state, or 0 if there is none. Only timestamps that were taken from
    /// the consumer's clock count.
    pub fn newest_ms(&self) -> u64 {
        self.states()
            .map(|alert| alert.state.last_seen_ms)
            .max()
            .unwrap_or_default()
    }

    /// Returns the alert state that the rule called `rule` has for `topic`.
    pub fn state(&self, rule: &str, topic: &Topic) -> Option<&AlertInstanceState> {
        Some(self.instance(rule, topic.as_str())?.state)
    }

    /// Returns the rule called `name` with its state, if it applies to `topic`.
    pub fn instance(&self, name: &str, topic: &str) -> Option<AlertInstance<'_>> {
        let (topic, states) = self.topics.get_key_value(topic)?;
        let (rule, state) = states.iter().find(|(rule, _)| rule.name == name)?;
        Some(AlertInstance { rule, topic, state })
    }

    /// Replaces the rules. A rule that keeps its name keeps its states. Alerts of rules that were removed end with the
    /// next call of `tick`.
    pub fn replace(&mut self, rules: Vec<Rule>) {
        self.rules = rules.into_iter().map(Arc::new).collect();
        for (topic, previous) in std::mem::take(&mut self.topics) {
            let mut states = self.new_states(&topic);
            set_last_seen(&mut states, last_seen(&previous));
            for (rule, state) in previous {
                // The labels of a removed container are gone, so its rules cannot be derived again.
                if state.removed_ms > 0 {
                    states.retain(|(new, _)| new.name != rule.name);
                    states.push((rule, state));
                    continue;
                }
                match states.iter_mut().find(|(new, _)| new.name == rule.name) {
                    Some((_, initial)) => *initial = state,
                    None if state.phase == AlertPhase::Ok => {}
                    None => self.orphaned.push(OrphanedAlert {
                        topic: topic.clone(),
                        rule,
                        state,
                    }),
                }
            }

            if !states.is_empty() {
                self.topics.insert(topic, states);
            }
        }
    }

    /// Removes the states of all topics. The rules are kept.
    pub fn clear_states(&mut self) {
        self.topics.clear();
        self.orphaned.clear();
    }

    /// Restores the saved alert state of a rule for a topic. If the rule was removed or no longer matches the topic,
    /// the next call of `tick` ends the alert.
    pub fn restore(&mut self, rule: &str, topic: &Topic, state: AlertInstanceState) {
        if !self.topics.contains_key(topic) {
            let mut initial = self.new_states(topic);
            set_last_seen(&mut initial, LastSeen::of(&state));
            if !initial.is_empty() {
                self.topics.insert(topic.clone(), initial);
            }
        }

        if let Some(previous) = self.state_mut(rule, topic) {
            *previous = state;
        } else if state.removed_ms > 0
            && let Some(rule) = removed_containers::former_state_rule(rule, topic)
        {
            let states = self.topics.entry(topic.clone()).or_default();
            states.push((Arc::new(rule), state));
        } else if state.phase != AlertPhase::Ok
            && let Some(rule) = placeholder_rule(rule, topic)
        {
            self.orphaned.push(OrphanedAlert {
                topic: topic.clone(),
                rule: Arc::new(rule),
                state,
            });
        }
    }

    /// Records that a topic is in use, because another consumer has received samples of it. `interval_ms` is the
    /// topic's sampling interval. Rules that fire on missing samples start to count the absence at `now_ms`.
    pub fn mark_seen(&mut self, topic: &Topic, interval_ms: u64, now_ms: u64) {
        if self.topics.len() >= TOPICS_MAX {
            return;
        }
        for (rule, _) in self.new_states(topic) {
            if rule.is_absence() {
                let state = AlertInstanceState {
                    last_seen_ms: now_ms,
                    interval_ms,
                    ..AlertInstanceState::default()
                };
                self.restore(&rule.name, topic, state);
            }
        }
    }

    /// Returns the alert states that are still needed after a restart. They are written to the state file.
    pub fn states(&self) -> impl Iterator<Item = AlertInstance<'_>> {
        let orphaned = self.orphaned.iter().map(OrphanedAlert::as_instance);
        orphaned.chain(self.topics.iter().flat_map(move |(topic, states)| {
            states
                .iter()
                .map(move |(rule, state)| AlertInstance { rule, topic, state })
                .filter(|AlertInstance { rule, state, .. }| {
                    state.phase != AlertPhase::Ok
                        || state.ended_ms > 0
                        || !state.increase.is_empty()
                        || (rule.is_absence() && state.last_seen_ms > 0)
                })
        }))
    }

    /// Returns the labels that define rules, by container.
    pub fn labels(&self) -> impl Iterator<Item = ContainerLabels> {
        self.containers
            .iter()
            .map(|(container, entry)| ContainerLabels {
                container: container.clone(),
                labels: entry.labels.clone(),
            })
    }

    fn state_mut(&mut self, rule: &str, topic: &Topic) -> Option<&mut AlertInstanceState> {
        let states = self.topics.get_mut(topic)?;
        states
            .iter_mut()
            .find(|(candidate, _)| candidate.name == rule)
            .map(|(_, state)| state)
    }

    fn topics_of(&self, container: &Container) -> Vec<Topic> {
        let prefix = container.topic_of("");
        with_prefix(&self.topics, &prefix)
            .map(|(topic, _)| topic)
            .filter(|topic| container.owns(topic))
            .cloned()
            .collect()
    }

    /// Returns the rules that apply to a topic, each with a new state. A container's labels can add rules of their own.
    /// A label's rule replaces any general rule on the same aspect, such as memory use. Labels can also change the
    /// severity and the channels of the general rules.
    fn new_states(&self, topic: &Topic) -> Vec<(Arc<Rule>, AlertInstanceState)> {
        if INTERNAL_PREFIXES
            .iter()
            .any(|prefix| topic.as_str().starts_with(prefix))
        {
            return Vec::new();
        }

        if topic.as_str().starts_with(LOGS_PREFIX) {
            return self.new_log_states(topic);
        }

        let is_query_of_topic =
            |rule: &&Arc<Rule>| rule.is_query() && rule.pattern.matches(topic.as_str());
        if let Some(rule) = self.rules.iter().find(is_query_of_topic) {
            return vec![(Arc::clone(rule), AlertInstanceState::default())];
        }

        let entry = match TopicSubject::from_topic(topic) {
            Some(TopicSubject::Sample(container, _)) => self.containers.get(&container),
            _ => None,
        };
        let mut states = Vec::new();
        for rule in &self.rules {
            let is_overridden = entry.is_some_and(|entry| {
                labels::aspect(rule, topic)
                    .is_some_and(|aspect| entry.settings.overridden.contains(aspect))
            });
            // A rule for `#` is about the samples of users, and not about AKLight's channels.
            let is_unrelated =
                is_own_state(topic.as_str()) && !rule.pattern.as_str().starts_with("cluster/");
            if is_overridden || is_unrelated || !rule.pattern.matches(topic.as_str()) {
                continue;
            }
            let rule = match entry {
                Some(entry) if entry.settings.changes_rules() => {
                    Arc::new(entry.settings.applied_to(rule))
                }
                _ => Arc::clone(rule),
            };
            states.push((rule, AlertInstanceState::default()));
        }

        if let Some(entry) = entry {
            for rule in &entry.rules {
                if rule.pattern.matches(topic.as_str()) {
                    states.push((Arc::clone(rule), AlertInstanceState::default()));
                }
            }
        }
        states
    }
}

/// Cancels a pending or firing alert without notifying anybody. This is used when the topic was renamed or the rule was
/// removed. The problem may still exist, so a "resolved" notification would be misleading.
fn cancel_alert(
    state: &AlertInstanceState,
    reason: &'static str,
    now_ms: u64,
) -> Option<StateChange> {
    let change = end_alert(state, reason, now_ms)?;
    Some(StateChange {
        kind: ChangeKind::Cancelled,
        ..change
    })
}

/// Returns a placeholder for a removed rule of which only the name is known, so that its alert can still be ended.
fn placeholder_rule(name: &str, topic: &Topic) -> Option<Rule> {
    let pattern = Pattern::new(topic.as_str()).ok()?;
    Some(Rule::new(
        name.to_owned(),
        pattern,
        Condition::Absent { after_ms: 0 },
    ))
}

/// When a topic last received a sample, and the interval of its samples. Values are ordered by time first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LastSeen {
    at_ms: u64,
    interval_ms: u64,
}

impl LastSeen {
    const fn of(state: &AlertInstanceState) -> Self {
        Self {
            at_ms: state.last_seen_ms,
            interval_ms: state.interval_ms,
        }
    }
}

/// Returns when the last sample of a topic arrived, and how often the topic is measured. The topic has one state per
/// rule, and the values are taken from the state with the latest sample.
fn last_seen(states: &[(Arc<Rule>, AlertInstanceState)]) -> LastSeen {
    states
        .iter()
        .map(|(_, state)| LastSeen::of(state))
        .max()
        .unwrap_or_default()
}

/// Copies the arrival time of a topic's last sample, and the topic's sampling interval, into the states of new rules.
/// Otherwise a new rule would treat the samples of the topic as missing.
fn set_last_seen(states: &mut [(Arc<Rule>, AlertInstanceState)], last_seen: LastSeen) {
    for (_, state) in states {
        state.last_seen_ms = last_seen.at_ms;
        state.interval_ms = last_seen.interval_ms;
    }
}
