//! Ends the alerts of a removed container, so that a crash loop is one incident even if each run is a new container of
//! the same name, as under `docker run --rm` or a systemd unit.
//!
//! Most alerts end at once. The following are held, and continue if the name is reused:
//!
//! | the alert | is held |
//! |---|---|
//! | reports that a service has just exited ([`is_notifiable_exit`]) | for twelve minutes, so that it is notified |
//! | has `clear_for`, and has fired before | for `clear_for`, as if the container were running again |
//! | has `clear_for`, and has only just fired, as for a short `docker run --rm` | not at all, but it is remembered |
//! | any other with `clear_for` | briefly, in which the container may be created again |

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_common::Topic;

use super::log_rules::RemovedLabels;
use super::{AlertTransition, CONTAINERS_MAX, RuleEvaluator};
use crate::labels::{self, FLAPPING_CLEAR_MS, STATE_RULE};
use crate::sample::Sample;
use crate::state_machine::{AlertInstanceState, AlertPhase, ChangeKind, StateChange, end_alert};
use crate::{Condition, Container, Rule, TopicSubject};

/// The reason why an alert ends when its container is removed.
const REMOVED: &str = "the container was removed";

/// Two steps of a script, such as removing a container and creating it again, are at most this far apart.
const RECREATE_GRACE_MS: u64 = 10_000;

/// How long the alerts of a removed container are retained. Every `docker run --rm` may have another name.
const RETENTION_MS: u64 = 3_600_000;

/// A container in the foreground that fails sooner may be a mistyped command, whose user has seen the error.
const SERVICE_RUN_SECONDS_MIN: f64 = 60.0;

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
                // A user who removes the container later knows of its exit.
                if now_ms.abs_diff(state.exited_ms) >= RECREATE_GRACE_MS {
                    state.exited_ms = 0;
                }
                let may_recur =
                    rule.clear_for_ms() > 0 && (state.is_firing() || state.ended_ms > 0);
                if state.exited_ms > 0 || may_recur {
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

    /// Whether there are states of a removed container of this name.
    pub(super) fn is_removed(&self, container: &Container) -> bool {
        let topics = self.topics_of(container);
        topics.iter().any(|topic| is_removed(&self.topics[topic]))
    }
}

/// Returns a rule under which the saved alert of a `state` label continues, after its container was removed with its
/// labels. Its condition does not matter, because there are no more samples.
pub(super) fn former_state_rule(name: &str, topic: &Topic) -> Option<Rule> {
    let TopicSubject::Sample(container, _) = TopicSubject::from_topic(topic)? else {
        return None;
    };
    let label = BTreeMap::from([(format!("{}state", labels::PREFIX), "failed".to_owned())]);
    let rules = labels::parse(&container, &label).rules;
    rules.into_iter().find(|rule| rule.name == name)
}

/// Whether a sample, which has changed a state from `before` to `after`, is the first to report an exit that must be
/// notified even if the engine removes the container at once, as under `docker run --rm`, a systemd unit or a Quadlet.
pub(super) fn is_notifiable_exit(
    rule: &Rule,
    sample: &Sample,
    before: &AlertInstanceState,
    after: &AlertInstanceState,
) -> bool {
    let has_begun = before.phase == AlertPhase::Ok && after.phase != AlertPhase::Ok;
    let has_recurred = after.is_firing() && before.clear_since_ms > 0 && after.clear_since_ms == 0;
    if !has_begun && !has_recurred {
        return false;
    }

    let has_run_long = sample.number("run_seconds") >= Some(SERVICE_RUN_SECONDS_MIN);
    let is_detached = sample.flag("detached") == Some(true);
    let is_watched = is_detached || has_run_long || has_recurred || rule.name == STATE_RULE;
    sample.flag("ended") == Some(true) || (sample.flag("failed") == Some(true) && is_watched)
}

fn has_just_begun(state: &AlertInstanceState) -> bool {
    state
        .since_ms(state.removed_ms)
        .is_some_and(|since_ms| state.removed_ms.saturating_sub(since_ms) < RECREATE_GRACE_MS)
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
        let removed_for_ms = now_ms.saturating_sub(state.removed_ms);
        if let Some(change) = fire_if_due(rule, state, now_ms) {
            transitions.push(AlertTransition::new(rule, topic, change));
        }

        let grace_ms = grace_ms(rule, state);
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

/// Returns for how long after the removal of its container an alert is held.
fn grace_ms(rule: &Rule, state: &AlertInstanceState) -> u64 {
    if state.exited_ms > 0 {
        for_ms(rule) + rule.clear_for_ms().max(FLAPPING_CLEAR_MS)
    } else if !state.is_firing() {
        0
    } else if state.recurrence_clear_ms > 0 {
        rule.clear_for_ms()
    } else if has_just_begun(state) {
        0
    } else {
        RECREATE_GRACE_MS
    }
}

/// Fires a pending alert if no container has taken the name within the rule's `for`.
fn fire_if_due(rule: &Rule, state: &mut AlertInstanceState, now_ms: u64) -> Option<StateChange> {
    let is_pending = state.exited_ms > 0 && matches!(state.phase, AlertPhase::Pending { .. });
    if !is_pending || now_ms.saturating_sub(state.removed_ms) < for_ms(rule) {
        return None;
    }

    state.phase = AlertPhase::Firing {
        since_ms: state.removed_ms,
    };
    Some(StateChange::new(ChangeKind::Fired, state, now_ms))
}

fn for_ms(rule: &Rule) -> u64 {
    match &rule.condition {
        Condition::Value(condition) => condition.for_ms,
        _ => 0,
    }
}
