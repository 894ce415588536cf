//! Fallback: reports alerts by another channel when a channel does not deliver them.
//!
//! If a fallback channel reported that an alert fires, it also reports the resolution, even if the rule's own channel
//! works again by then. The alert's record lists these channels, so that they are still known after another consumer
//! takes over.

use std::collections::BTreeSet;

use aklight_common::{Pattern, Topic};

use super::Engine;
use crate::alerts::state::FallbackDelivery;
use crate::alerts::{Alert, Destination, PendingNotification};
use crate::rules::state_machine::TopicState;
use crate::rules::{ChangeKind, Channel, Rule};

impl Engine {
    /// Reports the alerts of an undelivered message through a fallback channel, and returns the references of the new
    /// messages. Uses the first channel in `notification.fallback` that is set up, or else the console. Channels that
    /// the alert's rule notifies anyway are skipped. If several undelivered messages have the same alerts and the same
    /// fallback channels, the alerts are reported only once.
    pub(super) fn fall_back(
        &mut self,
        notification: &PendingNotification,
        now_ms: u64,
    ) -> BTreeSet<String> {
        let mut references = BTreeSet::new();
        if notification.fell_back {
            return references;
        }
        for other in &mut self.parts.state.notifications {
            other.fell_back |=
                other.fallback == notification.fallback && other.alerts().eq(notification.alerts());
        }
        for alert in notification
            .alerts()
            .filter(|alert| self.needs_fallback(notification, alert))
            .collect::<Vec<_>>()
        {
            let topic = Topic::new(&alert.topic).ok();
            let rule = topic.and_then(|topic| self.parts.evaluator.rule(&alert.rule, &topic));
            let is_notified = |channel| rule.as_ref().is_some_and(|rule| rule.notifies(channel));
            let next = notification.fallback.iter().enumerate().find_map(|(n, channel)| {
                let destinations = self.destinations(*channel);
                let is_next = !destinations.is_empty() && !is_notified(*channel);
                is_next.then(|| (*channel, destinations, notification.fallback[n + 1..].to_vec()))
            });
            let (channel, destinations, rest) =
                next.unwrap_or((Channel::Console, Vec::new(), Vec::new()));
            if is_notified(channel) || !self.track_fallback(alert, channel) {
                continue;
            }
            if channel == Channel::Console {
                let result = self.parts.console.alert(alert);
                self.check_console_result(result);
            }
            for destination in destinations {
                references.extend(self.fall_back_to(destination, alert, &rest, now_ms));
            }
        }
        self.republish_all(notification, now_ms);
        self.dirty.mark_urgent();
        references
    }

    /// Returns the recipients that are set up for a channel.
    pub(super) fn destinations(&self, channel: Channel) -> Vec<Destination> {
        let notifiers = self.parts.notifiers.iter().filter(|notifier| notifier.channel == channel);
        notifiers.flat_map(|notifier| notifier.destinations.clone()).collect()
    }

    fn fall_back_to(
        &mut self,
        destination: Destination,
        alert: &Alert,
        rest: &[Channel],
        now_ms: u64,
    ) -> Option<String> {
        let mut waiting = self.parts.state.notifications.iter();
        // Another message to this destination may already contain the alert: do not send it twice.
        let is_queued = waiting
            .any(|other| other.destination == destination && other.alerts().any(|a| a == alert));
        (!is_queued).then(|| self.enqueue(destination, alert, rest.to_vec(), now_ms + 1, now_ms))
    }

    /// Whether a fallback channel must report `alert`. `notification` is the message about the alert that could not be
    /// delivered. The start of an alert, or a reminder, is reported only if the alert still fires. The end of an alert
    /// is reported unless an earlier message about that alert is still queued for the same recipient.
    fn needs_fallback(&self, notification: &PendingNotification, alert: &Alert) -> bool {
        if alert.kind != ChangeKind::Resolved {
            let topic = Topic::new(&alert.topic).ok();
            let state = topic.and_then(|topic| self.parts.evaluator.state(&alert.rule, &topic));
            return state.is_some_and(TopicState::is_firing);
        }
        let mut waiting = self.parts.state.notifications.iter();
        !waiting.any(|it| {
            it.destination == notification.destination
                && it.id < notification.id
                && it.alerts().any(|earlier| earlier.is_same(alert))
        })
    }

    /// Returns whether the fallback channel `channel` must report `alert`. The result is false only if the alert has
    /// ended and this channel has already reported the end. If the alert is firing, the channel is remembered, so that
    /// it can report the alert's end later.
    fn track_fallback(&mut self, alert: &Alert, channel: Channel) -> bool {
        let fallbacks = &mut self.parts.state.fallbacks;
        let existing = fallbacks.iter_mut().find(|it| it.is_for(alert) && it.channel == channel);
        let is_resolved = alert.kind == ChangeKind::Resolved;
        match existing {
            Some(existing) => {
                return !std::mem::replace(&mut existing.ended, is_resolved) || !is_resolved;
            }
            None if is_resolved => return true,
            None => {}
        }
        let (rule, topic) = (alert.rule.clone(), alert.topic.clone());
        self.parts.state.add_fallback(FallbackDelivery { rule, topic, channel, ended: false });
        true
    }

    /// Publishes a new record for each alert of `notification` that is still firing, so that the broker's log lists its
    /// fallback channels.
    fn republish_all(&mut self, notification: &PendingNotification, now_ms: u64) {
        for alert in notification.alerts() {
            // `republish` takes a pattern. A topic is a valid pattern that matches only itself.
            if let Ok(pattern) = Pattern::new(&alert.topic) {
                self.republish(&alert.rule, &pattern, now_ms);
            }
        }
    }

    /// Reports the end of an alert through each fallback channel that reported the beginning of the alert.
    pub(super) fn resolve_via_fallbacks(
        &mut self,
        rule: &Rule,
        alert: &Alert,
        from_ms: u64,
        now_ms: u64,
    ) {
        let due_ms = from_ms.saturating_add(self.parts.group_wait_ms);
        let fallbacks = self.parts.state.fallbacks.iter_mut();
        let mut channels = Vec::new();
        for it in fallbacks.filter(|it| it.is_for(alert) && !it.ended) {
            it.ended = true;
            channels.push(it.channel);
        }
        for channel in channels.into_iter().filter(|channel| !rule.notifies(*channel)) {
            if channel == Channel::Console {
                self.parts.state.add_notification(PendingNotification::new(
                    0,
                    Destination::Console,
                    alert.clone(),
                ));
            }
            for destination in self.destinations(channel) {
                self.enqueue(destination, alert, Vec::new(), due_ms, now_ms);
            }
        }
    }

    /// Called when an alert fires again after it has resolved. Removes its fallback deliveries, except those whose
    /// channel has not reported the resolution yet.
    pub(super) fn clear_resolved_fallbacks(&mut self, alert: &Alert) {
        self.parts.state.fallbacks.retain(|it| !it.is_for(alert) || !it.ended);
    }
}
