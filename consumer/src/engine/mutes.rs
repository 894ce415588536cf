//! Handles acknowledgements, mutes and quiet hours.
//!
//! If an alert changes while it is muted or in quiet hours, the change is suppressed: it is recorded and printed as
//! usual, but no message is sent. The rule's state machine is informed that users were not notified, so it reports the
//! change again with each sample while the alert stays in its new state. A message is sent once the mute or the quiet
//! hours have ended. Reminders are suppressed in the same way.
//!
//! No more samples will come if the container or the rule was removed. In that case, the message about
//! the end of the alert is stored, and waits until the mute or the quiet hours end. It is sent earlier
//! if a user removes the mute.

use std::collections::HashMap;
use std::sync::Arc;

use aklight_common::{Pattern, Topic};
use serde_json::json;
use tracing::{info, warn};

use super::Engine;
use crate::alerts::actions::{ALL_RULES, MUTES_MAX, Mute};
use crate::alerts::{
    Acknowledgement, Action, Alert, Destination, OperatorActions, PendingNotification,
};
use crate::rules::state_machine::{AlertPhase, TopicState};
use crate::rules::{AlertTransition, Audience, ChangeKind, Condition, Rule, Severity, StateChange};

impl Engine {
    /// Applies a user's action, such as acknowledging or muting an alert. `delayed` is true if the action was recorded
    /// while no consumer was running.
    pub(super) fn on_action(&mut self, payload: &[u8], delayed: bool, now_ms: u64) {
        let action = match Action::parse(payload, (!delayed).then_some(now_ms)) {
            Ok(action) => action,
            Err(error) => {
                warn!(%error, "a record of {} is ignored", crate::alerts::actions::TOPIC);
                return;
            }
        };
        let affected = match action {
            Action::Acknowledge { rule, pattern, by } => {
                self.acknowledge(&rule, &pattern, &by);
                Some((rule, pattern))
            }
            // A request to test the channels is ignored if it was stored while no consumer was running (`delayed`),
            // because the user is no longer waiting for the test message.
            Action::Test { .. } if delayed => None,
            Action::Test { by } => {
                self.test_channels(&by, now_ms);
                None
            }
            action @ (Action::AddRule(_) | Action::RemoveRule { .. }) => {
                self.change_rules(action);
                None
            }
            action => self.change_mutes(action, now_ms),
        };
        self.dirty.mark_dirty();
        if let Some((rule, pattern)) = affected {
            self.republish(&rule, &pattern, now_ms);
        }
    }

    /// Sends a test message by every channel that is set up. Its status is recorded like that of any other message.
    fn test_channels(&mut self, by: &str, now_ms: u64) {
        let alert = Alert::test(&self.parts.state.consumer, by, now_ms);
        self.parts.state.add_notification(PendingNotification::new(
            0,
            Destination::Console,
            alert.clone(),
        ));
        let notifiers = self.parts.notifiers.iter();
        let destinations: Vec<_> =
            notifiers.flat_map(|notifier| notifier.destinations.clone()).collect();
        for destination in destinations {
            // A test message is not grouped with other alerts, because a user is waiting for it.
            let id = self.parts.state.add_notification(PendingNotification::new(
                0,
                destination,
                alert.clone(),
            ));
            self.publish_delivery(id, "queued", json!({}), now_ms);
        }
        self.dirty.mark_urgent();
    }

    fn acknowledge(&mut self, rule: &str, pattern: &Pattern, by: &str) {
        let firing: Vec<_> = self
            .firing(rule, pattern)
            .map(|(rule, topic, _)| (rule.name.clone(), topic.clone()))
            .collect();
        let acknowledged = &mut self.parts.state.acknowledged;
        for (rule, topic) in firing {
            acknowledged.retain(|existing| (&existing.rule, &existing.topic) != (&rule, &topic));
            acknowledged.push(Acknowledgement { rule, topic, by: by.to_owned() });
        }
    }

    /// Mutes or unmutes alerts. Returns the rule name and the topic pattern of the affected alerts, or `None` if the
    /// action was ignored.
    pub(super) fn change_mutes(
        &mut self,
        action: Action,
        now_ms: u64,
    ) -> Option<(String, Pattern)> {
        let mutes = &mut self.parts.state.mutes;
        match action {
            Action::Mute(mute) if mute.until_ms > now_ms => {
                mutes.retain(|existing| {
                    (&existing.rule, &existing.pattern) != (&mute.rule, &mute.pattern)
                });
                if mutes.len() >= MUTES_MAX {
                    warn!("there are already {MUTES_MAX} mutes: this one is ignored; remove some");
                    return None;
                }
                info!(rule = mute.rule, topics = %mute.pattern, by = mute.by, "muted");
                let affected = (mute.rule.clone(), mute.pattern.clone());
                mutes.push(mute);
                Some(affected)
            }
            Action::Unmute { rule, pattern } => {
                // Unmuting a single topic removes every mute that silences `rule` for that topic, even a mute that also
                // covers other topics.
                let covers = |mute: &Mute| {
                    pattern.as_literal().is_some_and(|topic| mute.covers(&rule, topic))
                };
                mutes.retain(|mute| {
                    (&mute.rule, &mute.pattern) != (&rule, &pattern) && !covers(mute)
                });
                Some((rule, pattern))
            }
            _ => None,
        }
    }

    /// Returns the firing alerts of one rule, or of all rules, whose topics match the pattern.
    fn firing<'a>(
        &'a self,
        rule: &'a str,
        pattern: &'a Pattern,
    ) -> impl Iterator<Item = (&'a Arc<Rule>, &'a Topic, &'a TopicState)> {
        self.parts.evaluator.firing().filter(move |(candidate, topic, _)| {
            (rule == ALL_RULES || candidate.name == rule) && pattern.matches(topic.as_str())
        })
    }

    /// Stores a new record at the broker for each firing alert that matches `rule` and `pattern`. The record holds the
    /// alert's current state.
    pub(super) fn republish(&mut self, rule: &str, pattern: &Pattern, now_ms: u64) {
        let all_rules = rule == crate::alerts::actions::ALL_RULES;
        let firing = self.parts.evaluator.firing().filter(|(candidate, topic, _)| {
            (all_rules || candidate.name == rule) && pattern.matches(topic.as_str())
        });
        let transitions: Vec<_> = firing
            .map(|(rule, topic, state)| AlertTransition {
                rule: rule.clone(),
                topic: topic.clone(),
                change: StateChange {
                    kind: ChangeKind::Reminder,
                    audience: Audience::ConsoleOnly,
                    value: match rule.condition {
                        Condition::Value(_) => state.value,
                        // For missing samples, the value is the number of seconds since the last sample.
                        Condition::Absent { .. } => {
                            (now_ms.saturating_sub(state.last_seen_ms) / 1000) as f64
                        }
                    },
                    since_ms: match state.phase {
                        AlertPhase::Firing { since_ms, .. } => Some(since_ms),
                        _ => None,
                    },
                    at_ms: now_ms,
                    late: false,
                    reason: None,
                },
            })
            .collect();
        for transition in transitions {
            let alert = self.alert(&transition, now_ms);
            self.publish_alert(&alert, now_ms);
        }
    }

    /// Returns who acknowledged an alert, when its mute ends, and which fallback channels reported it.
    pub(super) fn operator_actions(&self, rule: &str, topic: &str, now_ms: u64) -> OperatorActions {
        let state = &self.parts.state;
        let acknowledged =
            state.acknowledged.iter().find(|a| a.rule == rule && a.topic.as_str() == topic);
        let mutes = state.mutes.iter().filter(|mute| mute.covers(rule, topic));
        let fallbacks = state.fallbacks.iter();
        let notified_via = fallbacks.filter(|it| it.rule == rule && it.topic == topic && !it.ended);
        OperatorActions {
            notified_via: notified_via.map(|it| it.channel).collect(),
            acknowledged_by: acknowledged.map(|a| a.by.clone()),
            muted_until_ms: mutes.map(|mute| mute.until_ms).filter(|until| *until > now_ms).max(),
        }
    }

    /// Returns the time until which a mute or the quiet hours suppress the messages about an alert.
    pub(super) fn suppressed_until_ms(
        &self,
        actions: &OperatorActions,
        severity: Severity,
        now_ms: u64,
    ) -> Option<u64> {
        let quiet_hours = self.parts.quiet_hours.as_ref();
        quiet_hours
            .and_then(|quiet_hours| quiet_hours.until_ms(severity, now_ms))
            .max(actions.muted_until_ms)
    }

    /// Gives waiting messages an earlier due time if they no longer have to wait as long. This happens when a mute
    /// is removed, the quiet hours are changed, or the clock is set back.
    pub(super) fn reschedule(&mut self, now_ms: u64) {
        let group_wait_ms = self.parts.group_wait_ms;
        let is_deferred =
            |notification: &&PendingNotification| notification.due_ms > now_ms + group_wait_ms;
        let until_ms = |alert: &Alert| {
            let actions = self.operator_actions(&alert.rule, &alert.topic, now_ms);
            self.suppressed_until_ms(&actions, alert.severity, now_ms).unwrap_or(now_ms)
        };
        let notifications = &self.parts.state.notifications;
        let due_times: HashMap<_, _> = notifications
            .iter()
            .filter(is_deferred)
            .map(|notification| {
                let until_ms = notification.alerts().map(until_ms).max().unwrap_or(now_ms);
                (notification.id, until_ms.saturating_add(group_wait_ms))
            })
            .collect();
        for notification in &mut self.parts.state.notifications {
            if let Some(due_ms) =
                due_times.get(&notification.id).filter(|due_ms| **due_ms < notification.due_ms)
            {
                notification.due_ms = *due_ms;
                self.dirty.mark_dirty();
            }
        }
    }

    /// Removes mutes that have ended.
    pub(super) fn expire_mutes(&mut self, now_ms: u64) {
        let before = self.parts.state.mutes.len();
        self.parts.state.mutes.retain(|mute| mute.until_ms > now_ms);
        if self.parts.state.mutes.len() < before {
            self.dirty.mark_dirty();
        }
    }
}
