//! Inhibition, as in Alertmanager: a container's failure alert suppresses notifications about its symptoms.
//!
//! In a crash loop, the container's restart count, health and memory use cross their limits in every period. Users who
//! know that the container is failing need none of these notifications. The inhibited alerts are still recorded and
//! printed. If one of them outlasts the failure alert, its next sample sends the notification. If one resolved
//! meanwhile, and users knew that it was firing, its resolution is sent with that of the failure alert.
//!
//! An alert is not inhibited if it is more severe than the failure alert, or has a channel that the failure alert
//! lacks.

use std::ops::Bound;

use aklight_common::Topic;

use super::{AlertTransition, RuleEvaluator};
use crate::condition::FieldValue;
use crate::state_machine::{AlertPhase, ChangeKind, NotifyScope, StateChange, end_alert};
use crate::{Channel, Condition, Rule, TopicSubject, labels};

/// The aspects of a container (see [`labels::aspect`]) whose alerts are inhibited.
const SYMPTOMS: [&str; 3] = ["restarts", "health", "memory"];

impl RuleEvaluator {
    /// Restricts the changes of inhibited alerts to the console, and marks their notifications as not sent.
    pub(super) fn inhibit(&mut self, transitions: &mut Vec<AlertTransition>) {
        let failure_resolution =
            transitions
                .iter()
                .find(|AlertTransition { rule, change, .. }| {
                    is_failure(rule)
                        && change.kind == ChangeKind::Resolved
                        && change.scope != NotifyScope::ConsoleOnly
                });
        if let Some(AlertTransition { topic, change, .. }) = failure_resolution.cloned() {
            self.release_resolutions(&topic, change.at_ms, transitions);
        }

        transitions.retain_mut(|transition| {
            let AlertTransition {
                rule,
                topic,
                change,
            } = transition;
            let notifies = matches!(change.kind, ChangeKind::Fired | ChangeKind::Resolved)
                && change.scope != NotifyScope::ConsoleOnly;
            if !notifies || !self.is_inhibited(rule, topic) {
                return true;
            }

            self.mark_suppressed(&rule.name, topic);
            let includes_console = change.scope == NotifyScope::AllChannels;
            change.scope = NotifyScope::ConsoleOnly;
            includes_console
        });
    }

    /// Adds the inhibited resolutions of the alerts of the container whose `state` topic is given.
    fn release_resolutions(
        &mut self,
        state_topic: &Topic,
        now_ms: u64,
        transitions: &mut Vec<AlertTransition>,
    ) {
        let Some(TopicSubject::Sample(container, _)) = TopicSubject::from_topic(state_topic) else {
            return;
        };
        let prefix = container.topic_of("");
        let range = (Bound::Included(prefix.as_str()), Bound::Unbounded);
        let topics = self.topics.range_mut::<str, _>(range);
        for (topic, states) in topics.take_while(|(topic, _)| topic.as_str().starts_with(&prefix)) {
            for (rule, state) in states {
                // An alert that ended because its samples stopped is left to `resolve_stale`, which gives that reason.
                if state.phase == AlertPhase::Ok
                    && let Condition::Value(condition) = &rule.condition
                    && condition.clear.matches(FieldValue::Number(state.value))
                    && is_symptom(rule, topic)
                    && let Some(change) = end_alert(state, "", now_ms)
                {
                    state.firing_notified = false;
                    let change = StateChange {
                        reason: None,
                        ..change
                    };
                    transitions.push(AlertTransition::new(rule, topic, change));
                }
            }
        }
    }

    fn is_inhibited(&self, rule: &Rule, topic: &Topic) -> bool {
        let Some(TopicSubject::Sample(container, _)) = TopicSubject::from_topic(topic) else {
            return false;
        };
        if !is_symptom(rule, topic) {
            return false;
        }

        let Some(states) = self.topics.get(container.topic_of("state").as_str()) else {
            return false;
        };
        states.iter().any(|(failure, state)| {
            let mut channels = Channel::BY_NAME.into_iter().map(|(_, channel)| channel);
            is_failure(failure)
                && state.is_firing()
                && state.firing_notified
                && failure.severity >= rule.severity
                && channels.all(|channel| failure.notifies(channel) || !rule.notifies(channel))
        })
    }
}

fn is_failure(rule: &Rule) -> bool {
    rule.field() == Some("failed")
}

fn is_symptom(rule: &Rule, topic: &Topic) -> bool {
    labels::aspect(rule, topic).is_some_and(|aspect| SYMPTOMS.contains(&aspect))
}
