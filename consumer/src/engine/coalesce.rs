//! Updates waiting messages, so that each message describes the current state when it is sent, and each alert is
//! reported once.
//!
//! A message waits for other alerts (`--group-wait`), for the end of a mute or of quiet hours, or in its channel's
//! queue while the delivery service accepts nothing. If its alerts change meanwhile, the message changes too. An alert
//! that fired and ended in that time is removed from the message. An alert that ended and fires again is removed as
//! well, because users already know that it fires. An alert that was muted or acknowledged is not sent. A message that
//! is no longer needed is *withdrawn* and recorded as withdrawn, so that a consumer that takes over does not send it.
//!
//! A message that the delivery service may already have is never changed.

use aklight_common::{Pattern, Topic};
use serde_json::json;

use super::Engine;
use crate::alerts::{Alert, Destination, PendingNotification};
use crate::rules::ChangeKind;

impl Engine {
    /// Looks for an unsent message to `destination` that already contains this alert, and writes the alert's new state
    /// into that message. Returns the reference of that message, or `None` if there is no such message.
    pub(super) fn coalesce(
        &mut self,
        destination: &Destination,
        alert: &Alert,
        now_ms: u64,
    ) -> Option<String> {
        let state = &self.parts.state;
        let mut waiting = state.notifications.iter().filter(|notification| {
            let is_frozen = self.in_flight.contains(&notification.id)
                || self.in_doubt.contains(&notification.id);
            notification.destination == *destination && !is_frozen
        });
        let (id, reference, alerts) = waiting.find_map(|notification| {
            let alerts = notification.alerts_after(alert)?;
            Some((notification.id, notification.reference(&state.consumer), alerts))
        })?;
        self.update_notification(id, alerts, now_ms);
        Some(reference)
    }

    /// Removes an alert from the messages that wait to be sent, so that users are not notified of it.
    pub(super) fn withdraw(&mut self, alert: &Alert, now_ms: u64) {
        let waiting = self.parts.state.notifications.iter().filter(|notification| {
            let is_frozen = self.in_flight.contains(&notification.id)
                || self.in_doubt.contains(&notification.id);
            notification.destination != Destination::Console
                && !is_frozen
                && notification.alerts().any(|other| other.is_same(alert))
        });
        let others = |notification: &PendingNotification| {
            notification.alerts().filter(|other| !other.is_same(alert)).cloned().collect()
        };
        let changed: Vec<(u64, Vec<Alert>)> =
            waiting.map(|notification| (notification.id, others(notification))).collect();
        for (id, alerts) in changed {
            self.update_notification(id, alerts, now_ms);
        }
    }

    /// Replaces the alerts of a message that was not sent yet. Withdraws the message if `alerts` is empty.
    pub(super) fn update_notification(&mut self, id: u64, alerts: Vec<Alert>, now_ms: u64) {
        let state = &mut self.parts.state;
        let Some(notification) =
            state.notifications.iter_mut().find(|notification| notification.id == id)
        else {
            return;
        };
        self.dirty.mark_dirty();
        if let Some(changed) = notification.with_alerts(alerts, &state.consumer) {
            *notification = changed;
            return;
        }
        self.publish_delivery(id, "withdrawn", json!({}), now_ms);
        self.in_flight.remove(&id);
        self.parts.state.remove_notification(id);
    }

    /// Checks the messages that are due. Removes an alert from its message if the alert was acknowledged or muted while
    /// the message waited, or if quiet hours now apply to the alert. When the mute or the quiet hours end, the alert is
    /// sent if it is still current.
    pub(super) fn suppress_due(&mut self, now_ms: u64) {
        let is_queued = |id: &u64| !self.in_flight.contains(id) && !self.in_doubt.contains(id);
        let notifications = self.parts.state.notifications.iter();
        let due = notifications.filter(|notification| {
            notification.destination != Destination::Console
                && notification.due_ms <= now_ms
                && is_queued(&notification.id)
        });
        let mut suppressed_alerts: Vec<Alert> = Vec::new();
        for notification in due.cloned().collect::<Vec<_>>() {
            let (allowed, suppressed): (Vec<_>, Vec<_>) =
                notification.alerts().cloned().partition(|alert| self.should_notify(alert, now_ms));
            if suppressed.is_empty() {
                continue;
            }
            self.update_notification(notification.id, allowed, now_ms);
            for alert in suppressed {
                if !alert.reason.is_empty() {
                    self.defer(&notification, &alert, now_ms);
                }
                if !suppressed_alerts.iter().any(|existing| existing.is_same(&alert)) {
                    suppressed_alerts.push(alert);
                }
            }
        }
        for alert in suppressed_alerts {
            self.mark_suppressed(&alert, now_ms);
        }
    }

    fn should_notify(&self, alert: &Alert, now_ms: u64) -> bool {
        let actions = self.operator_actions(&alert.rule, &alert.topic, now_ms);
        if alert.is_test() {
            return true;
        }
        let is_acknowledged =
            actions.acknowledged_by.is_some() && alert.kind != ChangeKind::Resolved;
        !is_acknowledged && self.suppressed_until_ms(&actions, alert.severity, now_ms).is_none()
    }

    /// Schedules a message about an alert. It is sent once the alert is no longer muted and the quiet hours are over.
    /// This is needed only if the topic gets no more samples, because otherwise a later sample triggers the message.
    fn defer(&mut self, notification: &PendingNotification, alert: &Alert, now_ms: u64) {
        let actions = self.operator_actions(&alert.rule, &alert.topic, now_ms);
        let until_ms = self.suppressed_until_ms(&actions, alert.severity, now_ms);
        let due_ms = until_ms.unwrap_or(now_ms).saturating_add(self.parts.group_wait_ms);
        let PendingNotification { destination, fallback, .. } = notification.clone();
        self.enqueue(destination, alert, fallback, due_ms, now_ms);
    }

    /// Marks a notification about `alert` as not sent, so that the next sample triggers it again. The mark is also
    /// stored at the broker, in case another consumer takes over from this one.
    fn mark_suppressed(&mut self, alert: &Alert, now_ms: u64) {
        let (Ok(topic), Ok(pattern)) = (Topic::new(&alert.topic), Pattern::new(&alert.topic))
        else {
            return;
        };
        match alert.kind {
            ChangeKind::Reminder => self.parts.evaluator.defer_reminder(&alert.rule, &topic),
            _ => self.parts.evaluator.mark_suppressed(&alert.rule, &topic),
        }
        match alert.kind {
            ChangeKind::Resolved => self.publish_alert(alert, now_ms),
            _ => self.republish(&alert.rule, &pattern, now_ms),
        }
    }
}
