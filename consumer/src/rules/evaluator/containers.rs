//! Applies the labels and the new name of a container to the states of its topics.

use std::sync::Arc;

use super::{
    AlertTransition, CONTAINERS_MAX, ContainerLabels, ContainerRules, RULE_REMOVED, RuleEvaluator,
    end_silently, last_seen, new_transition, set_last_seen,
};
use crate::rules::{Container, labels};

/// The maximum size of the labels of one container. The producer sends no more. Source: docs/reference/monitoring.md.
const LABEL_BYTES_MAX: usize = 2_400;

/// When a container is renamed, the alerts under its old name end with this reason.
const RENAMED: &str = "the container was renamed";

impl RuleEvaluator {
    /// Sets the labels of a container. Returns two lists: the alerts that end because of the change, and an error
    /// message for each error in new labels.
    pub fn set_labels(
        &mut self,
        labels: ContainerLabels,
        now_ms: u64,
    ) -> (Vec<AlertTransition>, Vec<String>) {
        let ContainerLabels { container, labels } = labels;
        if labels.iter().map(|(name, text)| name.len() + text.len()).sum::<usize>()
            > LABEL_BYTES_MAX
        {
            let error = format!(
                "container {container}: its labels are ignored, because they have over {LABEL_BYTES_MAX} bytes"
            );
            return (Vec::new(), vec![error]);
        }
        let existing = self.containers.get(&container);
        let same = existing.map_or(labels.is_empty(), |existing| existing.labels == labels);
        if same || (existing.is_none() && self.containers.len() >= CONTAINERS_MAX) {
            return (Vec::new(), Vec::new());
        }
        let mut settings = labels::parse(&container, &labels);
        let errors = std::mem::take(&mut settings.errors);
        let rules = std::mem::take(&mut settings.rules).into_iter().map(Arc::new).collect();
        if labels.is_empty() {
            self.containers.remove(&container);
        } else {
            self.containers.insert(container.clone(), ContainerRules { labels, rules, settings });
        }
        let topics = self.topics_of(&container);
        let mut transitions = Vec::new();
        for topic in topics {
            let fresh = self.new_states(&topic);
            let Some(states) = self.topics.get_mut(&topic) else { continue };
            let before = std::mem::replace(states, fresh);
            set_last_seen(states, last_seen(&before));
            for (rule, state) in before {
                match states.iter_mut().find(|(target, _)| target.name == rule.name) {
                    Some((_, target)) => *target = state,
                    None => {
                        let change = end_silently(&state, RULE_REMOVED, now_ms);
                        transitions
                            .extend(change.map(|change| new_transition(&rule, &topic, change)));
                    }
                }
            }
        }
        (transitions, errors)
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
            self.set_labels(
                ContainerLabels { container: to.clone(), labels: existing.labels },
                now_ms,
            );
        }
        let mut transitions = Vec::new();
        for topic in self.topics_of(from) {
            let states = self.topics.remove(&topic).unwrap_or_default();
            let Some(renamed) = from.renamed(&topic, to) else { continue };
            self.topics.insert(renamed.clone(), self.new_states(&renamed));
            for (rule, state) in states {
                let change = match self.state_mut(&rule.name, &renamed) {
                    Some(target) => {
                        let change = end_silently(&state, RENAMED, now_ms);
                        *target = state;
                        change
                    }
                    None => end_silently(&state, RULE_REMOVED, now_ms),
                };
                transitions.extend(change.map(|change| new_transition(&rule, &topic, change)));
            }
        }
        transitions
    }
}
