//! Passes the counts of log rules to the state machines of their alerts.
//!
//! A source has states only while one of them is needed. Its alerts do not end with its container, because the last
//! lines of a container arrive after it is gone, and matter most.

use std::sync::Arc;

use aklight_common::Topic;
use aklight_protocol::monitoring::log::{ContainerSource, LOGS_PREFIX};

use super::{AlertTransition, ContainerRules, RuleEvaluator};
use crate::condition::FieldValue;
use crate::container::with_prefix;
use crate::log_rule::{INTERVAL_MS, LogEvaluation};
use crate::state_machine::{AlertInstanceState, AlertPhase, RuleInput, on_sample};
use crate::{Container, Rule, labels};

/// How long the labels of a removed container still apply to its lines, in milliseconds. It allows for late lines, and
/// for the window of the label's rule.
const REMOVED_LABELS_MS: u64 = 900_000;

/// The labels of a container that was removed.
#[derive(Debug)]
pub(super) struct RemovedLabels {
    pub(super) entry: ContainerRules,
    /// When it was removed, by the consumer's clock.
    pub(super) removed_ms: u64,
}

impl RuleEvaluator {
    /// Returns the log rules, including those of labels. The name and the pattern identify each.
    pub fn log_rules(&self) -> impl Iterator<Item = &Arc<Rule>> {
        let removed = self
            .removed_labels
            .iter()
            .filter(|(container, _)| !self.containers.contains_key(container))
            .map(|(_, removed)| &removed.entry);
        let of_labels = self
            .containers
            .values()
            .chain(removed)
            .flat_map(|entry| &entry.rules);
        self.rules
            .iter()
            .chain(of_labels)
            .filter(|rule| rule.log_condition().is_some())
    }

    /// Returns the log rules that apply to a source, each with a new state.
    pub(super) fn new_log_states(&self, source: &Topic) -> Vec<(Arc<Rule>, AlertInstanceState)> {
        let entry = ContainerSource::parse(source.as_str()).and_then(|source| {
            let container = Container::new(source.host, source.container);
            let removed = || Some(&self.removed_labels.get(&container)?.entry);
            self.containers.get(&container).or_else(removed)
        });
        let is_off = entry.is_some_and(|entry| entry.settings.overridden.contains(labels::LOG));

        let general = if is_off { &[] } else { &self.rules[..] };
        let of_labels = entry.into_iter().flat_map(|entry| &entry.rules);
        general
            .iter()
            .chain(of_labels)
            .filter(|rule| rule.counts_lines_of(source.as_str()))
            .map(|rule| match entry {
                Some(entry) if entry.settings.changes_rules() => {
                    Arc::new(entry.settings.applied_to(rule))
                }
                _ => Arc::clone(rule),
            })
            .map(|rule| (rule, AlertInstanceState::default()))
            .collect()
    }

    /// Applies an evaluation of one of [`Self::log_rules`].
    pub fn apply_line_counts(
        &mut self,
        rule: &Rule,
        evaluation: &LogEvaluation,
        now_ms: u64,
    ) -> Vec<AlertTransition> {
        let mut sources: Vec<_> = evaluation.sources.keys().cloned().collect();
        if evaluation.is_complete {
            let known = with_prefix(&self.topics, LOGS_PREFIX).map(|(source, _)| source);
            let without_lines = known.filter(|source| {
                !evaluation.sources.contains_key(*source) && rule.counts_lines_of(source.as_str())
            });
            sources.extend(without_lines.cloned());
        }

        let mut transitions = Vec::new();
        for source in sources {
            let count = evaluation
                .sources
                .get(&source)
                .map_or(0, |counted| counted.count) as f64;
            let Ok(states) = self.admit_topic(&source, now_ms) else {
                continue;
            };
            let instance = states
                .iter_mut()
                .find(|(applied, _)| applied.name == rule.name);
            if let Some((applied, state)) = instance
                && (evaluation.is_complete || !state.is_firing())
            {
                let input = RuleInput {
                    at_ms: now_ms,
                    late: false,
                    delayed: false,
                    interval_ms: INTERVAL_MS,
                    irregular: false,
                    is_counter: false,
                    is_baseline: false,
                    value: count,
                    field_value: Some(FieldValue::Number(count)),
                };
                let (after, change) = on_sample(applied, state, input, now_ms);
                *state = after;
                transitions
                    .extend(change.map(|change| AlertTransition::new(applied, &source, change)));
            }

            let is_needed =
                |state: &AlertInstanceState| state.phase != AlertPhase::Ok || state.ended_ms > 0;
            if !states.iter().any(|(_, state)| is_needed(state)) {
                self.topics.remove(&source);
            }
        }
        transitions
    }

    /// Follows the changes of labels. Returns the alerts that end, because their rules no longer apply.
    pub(super) fn reapply_log_rules(&mut self, now_ms: u64) -> Vec<AlertTransition> {
        self.removed_labels
            .retain(|_, removed| removed.removed_ms.abs_diff(now_ms) < REMOVED_LABELS_MS);
        let sources: Vec<_> = with_prefix(&self.topics, LOGS_PREFIX)
            .map(|(source, _)| source.clone())
            .collect();
        let transitions = self.reapply_rules(&sources, now_ms);

        for source in sources {
            if self.topics.get(&source).is_some_and(Vec::is_empty) {
                self.topics.remove(&source);
            }
        }
        transitions
    }
}
