//! Applies the labels and the new name of a container to the states of its topics.

use std::sync::Arc;

use super::{
    Book, CONTAINERS_MAX, Known, Labels, RULE_GONE, Verdict, end_unheard, hear, heard, verdict,
};
use crate::rules::{Container, labels};

/// The maximum size of the labels of one container. The producer sends no more. Source: MONITORING.md.
const LABEL_BYTES_MAX: usize = 2_400;

/// When a container is renamed, the alerts under its old name end with this reason.
const RENAMED: &str = "the container was renamed";

impl Book {
    /// Sets the labels of a container. Returns two lists: the alerts that end because of the change, and an
    /// error message for each mistake in new labels.
    pub fn label(&mut self, labels: Labels, now_ms: u64) -> (Vec<Verdict>, Vec<String>) {
        let Labels { container, labels } = labels;
        if labels.iter().map(|(name, text)| name.len() + text.len()).sum::<usize>()
            > LABEL_BYTES_MAX
        {
            let mistake = format!(
                "container {container}: its labels are ignored, because they have over {LABEL_BYTES_MAX} bytes"
            );
            return (Vec::new(), vec![mistake]);
        }
        let known = self.containers.get(&container);
        let same = known.map_or(labels.is_empty(), |known| known.labels == labels);
        if same || (known.is_none() && self.containers.len() >= CONTAINERS_MAX) {
            return (Vec::new(), Vec::new());
        }
        let mut read = labels::read(&container, &labels);
        let mistakes = std::mem::take(&mut read.mistakes);
        let rules = std::mem::take(&mut read.rules).into_iter().map(Arc::new).collect();
        if labels.is_empty() {
            self.containers.remove(&container);
        } else {
            self.containers.insert(container.clone(), Known { labels, rules, read });
        }
        let topics = self.topics_of(&container);
        let mut verdicts = Vec::new();
        for topic in topics {
            let fresh = self.fresh(&topic);
            let Some(states) = self.topics.get_mut(&topic) else { continue };
            let before = std::mem::replace(states, fresh);
            hear(states, heard(&before));
            for (rule, state) in before {
                match states.iter_mut().find(|(kept, _)| kept.name == rule.name) {
                    Some((_, kept)) => *kept = state,
                    None => {
                        let change = end_unheard(&state, RULE_GONE, now_ms);
                        verdicts.extend(change.map(|change| verdict(&rule, &topic, change)));
                    }
                }
            }
        }
        (verdicts, mistakes)
    }

    /// Renames a container, and moves its labels and alert states to the new name. Pending and firing alerts are also
    /// recorded as ended under the old name, without notifying anybody. Returns these changes.
    pub fn rename(&mut self, from: &Container, to: &Container, now_ms: u64) -> Vec<Verdict> {
        if let Some(known) = self.containers.remove(from) {
            self.label(Labels { container: to.clone(), labels: known.labels }, now_ms);
        }
        let mut verdicts = Vec::new();
        for topic in self.topics_of(from) {
            let states = self.topics.remove(&topic).unwrap_or_default();
            let Some(renamed) = from.renamed(&topic, to) else { continue };
            self.topics.insert(renamed.clone(), self.fresh(&renamed));
            for (rule, state) in states {
                let change = match self.state_mut(&rule.name, &renamed) {
                    Some(kept) => {
                        let change = end_unheard(&state, RENAMED, now_ms);
                        *kept = state;
                        change
                    }
                    None => end_unheard(&state, RULE_GONE, now_ms),
                };
                verdicts.extend(change.map(|change| verdict(&rule, &topic, change)));
            }
        }
        verdicts
    }
}
