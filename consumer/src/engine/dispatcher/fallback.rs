//! Reports the alerts of undelivered notifications through fallback channels.
//!
//! If a channel does not deliver an alert, another channel reports it. That channel also reports the
//! resolution, even if the rule's own channel works again by then. The alert's record lists these channels, so that
//! they are still known after another consumer takes over.

use std::collections::BTreeSet;

use aklight_notify::{Destination, PendingNotification};
use aklight_rules::alert::Alert;
use aklight_rules::state_machine::AlertInstanceState;
use aklight_rules::{ChangeKind, Channel, Rule};

use super::{DirtyState, Dispatcher};
use crate::alerts::state::{FALLBACKS_MAX, FallbackDelivery};
use crate::engine::evaluator::AlertEvaluator;

impl Dispatcher {
    /// Reports the alerts of an undelivered notification through a fallback channel, and returns the references of the
    /// new notifications. Uses the first channel in `notification.fallback` that is configured, or else the console.
    /// Channels that the alert's rule notifies anyway are skipped. If several undelivered notifications have the same
    /// alerts and the same fallback channels, the alerts are reported only once.
    pub(super) fn fall_back(
        &mut self,
        evaluator: &AlertEvaluator,
        notification: &PendingNotification,
        now_ms: u64,
    ) -> BTreeSet<String> {
        let mut references = BTreeSet::new();
        if notification.fell_back {
            return references;
        }

        for other in &mut self.notifications {
            if other.fallback == notification.fallback && other.alerts().eq(notification.alerts()) {
                other.fell_back = true;
            }
        }

        let alerts: Vec<_> = notification
            .alerts()
            .filter(|alert| self.needs_fallback(evaluator, notification, alert))
            .collect();
        for alert in alerts {
            let rule = evaluator.rule_of(alert);
            let is_notified = |channel| rule.is_some_and(|rule| rule.notifies(channel));
            let next = notification.fallback.iter().position(|&channel| {
                !self.destinations(|other| other == channel).is_empty() && !is_notified(channel)
            });
            let (channel, destinations, remaining) = match next {
                Some(index) => {
                    let channel = notification.fallback[index];
                    let destinations = self.destinations(|other| other == channel);
                    (
                        channel,
                        destinations,
                        notification.fallback[index + 1..].to_vec(),
                    )
                }
                None => (Channel::Console, Vec::new(), Vec::new()),
            };
            if is_notified(channel) || !self.track_fallback(alert, channel) {
                continue;
            }

            if channel == Channel::Console {
                self.print(|console| console.print_alert(alert));
            }
            for destination in destinations {
                // Another notification to this destination may already contain the alert.
                let is_queued = self
                    .notifications
                    .iter()
                    .filter(|pending| pending.destination == destination)
                    .any(|pending| pending.alerts().any(|queued| queued == alert));
                if !is_queued {
                    let reference = self.enqueue(
                        evaluator,
                        destination,
                        alert,
                        remaining.clone(),
                        now_ms + 1,
                        now_ms,
                    );
                    references.insert(reference);
                }
            }
        }

        // The new records list the fallback channels.
        for alert in notification.alerts() {
            self.republish_alert(evaluator, alert, now_ms);
        }
        self.mark_dirty(DirtyState::Urgent);
        references
    }

    /// Whether a fallback channel must report `alert`. `notification` is the notification about the alert that could
    /// not be delivered. A firing alert or a reminder is reported only if the alert still fires. A resolution is
    /// reported unless an earlier notification about that alert is still queued for the same recipient.
    fn needs_fallback(
        &self,
        evaluator: &AlertEvaluator,
        notification: &PendingNotification,
        alert: &Alert,
    ) -> bool {
        if alert.kind != ChangeKind::Resolved {
            return evaluator
                .state_of(alert)
                .is_some_and(AlertInstanceState::is_firing);
        }
        !self.notifications.iter().any(|pending| {
            pending.destination == notification.destination
                && pending.id < notification.id
                && pending.contains(alert)
        })
    }

    /// Returns whether the fallback `channel` must report `alert`, which is so unless it has already reported the
    /// resolution. For a firing alert, the channel is recorded so that it also gets the resolution.
    fn track_fallback(&mut self, alert: &Alert, channel: Channel) -> bool {
        let is_resolved = alert.kind == ChangeKind::Resolved;
        if let Some(existing) = self
            .fallbacks
            .iter_mut()
            .find(|fallback| fallback.matches(alert) && fallback.channel == channel)
        {
            let had_ended = std::mem::replace(&mut existing.ended, is_resolved);
            return !had_ended || !is_resolved;
        }

        if !is_resolved {
            self.add_fallback(alert, channel);
        }
        true
    }

    pub(super) fn add_fallback(&mut self, alert: &Alert, channel: Channel) {
        self.fallbacks.push_back(FallbackDelivery {
            rule: alert.rule.clone(),
            topic: alert.topic.clone(),
            channel,
            ended: false,
        });
        if self.fallbacks.len() > FALLBACKS_MAX {
            self.fallbacks.pop_front();
        }
    }

    /// Sends the resolution to each fallback channel that reported the alert as firing.
    pub(super) fn resolve_via_fallbacks(
        &mut self,
        evaluator: &AlertEvaluator,
        rule: &Rule,
        alert: &Alert,
        not_before_ms: u64,
        now_ms: u64,
    ) {
        let due_ms = not_before_ms.saturating_add(self.group_wait_ms);
        let mut channels = Vec::new();
        for fallback in &mut self.fallbacks {
            if fallback.matches(alert) && !fallback.ended {
                fallback.ended = true;
                channels.push(fallback.channel);
            }
        }

        for channel in channels {
            if rule.notifies(channel) {
                continue;
            }
            if channel == Channel::Console {
                self.add_immediate(Destination::Console, alert);
            }
            for destination in self.destinations(|other| other == channel) {
                self.enqueue(evaluator, destination, alert, Vec::new(), due_ms, now_ms);
            }
        }
    }
}
