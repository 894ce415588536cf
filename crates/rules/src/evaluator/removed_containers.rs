//! Ends the alerts of a removed container, so that a crash loop is one incident even if each run is a new container of
//! the same name, as under `docker run --rm` or a systemd unit.
//!
//! Most alerts end at once. An alert whose rule has `clear_for` may be held, and continues if the name is reused:
//!
//! | the alert | is held |
//! |---|---|
//! | has fired before | for `clear_for`, as if the container were running again |
//! | has only just fired, as for a single `docker run --rm` | not at all, but it is remembered |
//! | any other | briefly, in which the container may be created again |

use std::sync::Arc;

use aklight_common::Topic;

use super::log_rules::RemovedLabels;
use super::{AlertTransition, CONTAINERS_MAX, RuleEvaluator};
use crate::state_machine::{AlertInstanceState, end_alert};
use crate::{Container, Rule};

/// The reason why an alert ends when its container is removed.
const REMOVED: &str = "the container was removed";

/// Two steps of a script, such as removing a container and creating it again, are at most this far apart.
const RECREATE_GRACE_MS: u64 = 10_000;

/// How long the alerts of a removed container are retained. Every `docker run --rm` may have another name.
const RETENTION_MS: u64 = 3_600_000;

impl RuleEvaluator {
    /// Removes a container with its labels and alert states. Returns the alerts that end because of that.
    pub fn remove(&mut self, container: &Container, now_ms: u64) -> Vec<AlertTransition> {
        if let Some(entry) = self.containers.remove(container)
            && self.removed_labels.len() < CONTAINERS_MAX
        {
            let removed = RemovedLabels {
                entry,
                removed_ms: now_ms,
            };
            self.removed_labels.insert(container.clone(), removed);
        }

        let mut transitions = Vec::new();
        for topic in self.topics_of(container) {
            let Some(states) = self.topics.get_mut(&topic) else {
                continue;
            };
            for (rule, state) in states.iter_mut() {
                if rule.clear_for_ms() > 0 && (state.is_firing() || state.ended_ms > 0) {
                    state.removed_ms = now_ms;
                } else if let Some(change) = end_alert(&std::mem::take(state), REMOVED, now_ms) {
                    transitions.push(AlertTransition::new(rule, &topic, change));
                }
            }

            if !end_after_grace(&topic, states, now_ms, &mut transitions) {
                self.topics.remove(&topic);
            }
        }
        transitions
    }
}

/// Whether these are the states of a topic whose container was removed.
pub(super) fn is_removed(states: &[(Arc<Rule>, AlertInstanceState)]) -> bool {
    states.iter().any(|(_, state)| state.removed_ms > 0)
}

/// Ends the alerts of a removed container whose grace period has expired. Returns whether the states are still needed.
pub(super) fn end_after_grace(
    topic: &Topic,
    states: &mut [(Arc<Rule>, AlertInstanceState)],
    now_ms: u64,
    transitions: &mut Vec<AlertTransition>,
) -> bool {
    let mut is_needed = false;
    for (rule, state) in states.iter_mut().filter(|(_, state)| state.removed_ms > 0) {
        let grace_ms = match state.since_ms(state.removed_ms) {
            _ if !state.is_firing() => 0,
            _ if state.recurrence_clear_ms > 0 => rule.clear_for_ms(),
            Some(since_ms) if state.removed_ms.saturating_sub(since_ms) < RECREATE_GRACE_MS => 0,
            _ => RECREATE_GRACE_MS,
        };
        let removed_for_ms = now_ms.saturating_sub(state.removed_ms);
        if removed_for_ms >= grace_ms
            && let Some(change) = end_alert(state, REMOVED, now_ms)
        {
            transitions.push(AlertTransition::new(rule, topic, change));
            let AlertInstanceState {
                removed_ms,
                sample_ms,
                ..
            } = *state;
            *state = AlertInstanceState {
                removed_ms,
                ended_ms: sample_ms,
                ..AlertInstanceState::default()
            };
        }
        if removed_for_ms < grace_ms.max(RETENTION_MS) {
            is_needed = true;
        }
    }
    is_needed
}
