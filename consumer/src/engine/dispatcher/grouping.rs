//! Puts alerts into notifications, and keeps the notifications up to date while they wait.
//!
//! **Grouping.** A notification waits for `group_wait` before it is sent. Alerts that fire meanwhile for the same
//! destination are added to it. The console does not wait. A flood becomes a summary (`floods`).
//!
//! **Coalescing.** A notification describes the state at the time when it is sent. If its alerts change while it waits,
//! it changes too. An alert that fired and resolved in that time is removed from it. An alert that resolved and fires
//! again is removed as well, because users already know that it fires. An alert that was muted or acknowledged is not
//! sent. A notification that is no longer needed is recorded as *withdrawn*, so that a consumer that takes over does
//! not send it. A notification that the delivery service may already have is never changed.

use aklight_notify::{Destination, GROUP_MAX, NOTIFICATIONS_MAX, PendingNotification};
use aklight_protocol::monitoring::DeliveryStatus;
use aklight_rules::alert::Alert;
use aklight_rules::{ChangeKind, Channel, Rule};

use super::publish::DeliveryDetails;
use super::{DirtyState, Dispatcher};
use crate::engine::evaluator::AlertEvaluator;

impl Dispatcher {
    /// Queues one notification about `alert` for each recipient of `rule`. The notifications are not sent before
    /// `not_before_ms`.
    pub(super) fn notify_channels(
        &mut self,
        evaluator: &AlertEvaluator,
        rule: &Rule,
        alert: &Alert,
        not_before_ms: u64,
        now_ms: u64,
    ) {
        let due_ms = not_before_ms.saturating_add(self.group_wait_ms);
        for destination in self.destinations(|channel| rule.notifies(channel)) {
            if self.coalesce(&destination, alert, now_ms).is_none()
                && !self.summarize_flood(&destination, alert, &rule.fallback, due_ms, now_ms)
            {
                self.enqueue(
                    evaluator,
                    destination,
                    alert,
                    rule.fallback.clone(),
                    due_ms,
                    now_ms,
                );
            }
        }
    }

    /// Adds an alert to a notification that is still waiting to be sent, or creates a new notification. Returns the
    /// reference of the notification.
    pub(super) fn enqueue(
        &mut self,
        evaluator: &AlertEvaluator,
        destination: Destination,
        alert: &Alert,
        fallback: Vec<Channel>,
        due_ms: u64,
        now_ms: u64,
    ) -> String {
        if let Some(reference) = self.coalesce(&destination, alert, now_ms) {
            return reference;
        }

        let group = self.mutable_notifications().find(|notification| {
            notification.destination == destination
                && notification.fallback == fallback
                && !notification.fell_back
                && !self.floods.values().any(|flood| flood.notification_id == Some(notification.id))
                && notification.due_ms > now_ms
                // Alerts share a notification only if they are due at about the same time. So an alert that waits
                // for the end of quiet hours is not grouped with one that is sent now.
                && notification.due_ms.abs_diff(due_ms) <= self.group_wait_ms
                && notification.other_alerts.len() + 1 < GROUP_MAX
        });
        let group_id = group.map(|notification| notification.id);
        if let Some(notification) = self
            .notifications
            .iter_mut()
            .find(|pending| Some(pending.id) == group_id)
        {
            notification.other_alerts.push(alert.clone());
            return notification.reference(&self.consumer);
        }

        let channel = destination.channel();
        let pending = self
            .notifications
            .iter()
            .filter(|notification| notification.destination.channel() == channel);
        let is_full = pending.count() >= NOTIFICATIONS_MAX;
        let new = PendingNotification::new(self.next_notification_id, destination, alert.clone());
        let reference = new.reference(&self.consumer);
        let id = self.add(PendingNotification {
            due_ms,
            fallback,
            unsent: true,
            ..new
        });
        self.publish_delivery(
            id,
            DeliveryStatus::Queued,
            DeliveryDetails::default(),
            now_ms,
        );
        if is_full {
            self.dead_letter(evaluator, id, "too many notifications are pending", now_ms);
        }
        reference
    }

    /// Updates the unsent notification to `destination` that contains this alert, if there is one. Returns its
    /// reference.
    fn coalesce(
        &mut self,
        destination: &Destination,
        alert: &Alert,
        now_ms: u64,
    ) -> Option<String> {
        let (id, reference, alerts) = self
            .mutable_notifications()
            .filter(|notification| notification.destination == *destination)
            .find_map(|notification| {
                let alerts = notification.merged_alerts(alert)?;
                Some((
                    notification.id,
                    notification.reference(&self.consumer),
                    alerts,
                ))
            })?;
        self.update_notification(id, alerts, now_ms);
        Some(reference)
    }

    /// Removes an alert from the notifications that wait to be sent, so that users are not notified of it.
    pub(super) fn withdraw(&mut self, alert: &Alert, now_ms: u64) {
        let affected: Vec<_> = self
            .mutable_notifications()
            .filter(|notification| notification.contains(alert))
            .cloned()
            .collect();
        for notification in affected {
            let others = notification
                .alerts()
                .filter(|other| !other.has_same_identity(alert));
            self.update_notification(notification.id, others.cloned().collect(), now_ms);
        }
    }

    /// Replaces the alerts of a notification that was not sent yet. Withdraws the notification if `alerts` is empty.
    pub(super) fn update_notification(&mut self, id: u64, alerts: Vec<Alert>, now_ms: u64) {
        let Some(notification) = self
            .notifications
            .iter_mut()
            .find(|pending| pending.id == id)
        else {
            return;
        };
        if let Some(changed) = notification.with_alerts(alerts, &self.consumer) {
            *notification = changed;
        } else {
            self.publish_delivery(
                id,
                DeliveryStatus::Withdrawn,
                DeliveryDetails::default(),
                now_ms,
            );
            self.remove(id);
        }
        self.mark_dirty(DirtyState::Dirty);
    }

    /// Brings deferred notifications forward after a mute is removed, the quiet hours change, or the clock jumps back.
    pub(in crate::engine) fn reschedule(&mut self, now_ms: u64) {
        let deferred = self
            .notifications
            .iter_mut()
            .filter(|notification| notification.due_ms > now_ms + self.group_wait_ms);
        for notification in deferred {
            let suppressed_until_ms =
                |alert| self.suppressions.until_ms(alert, now_ms).unwrap_or(now_ms);
            let until_ms = notification
                .alerts()
                .map(suppressed_until_ms)
                .max()
                .unwrap_or(now_ms);
            let due_ms = until_ms.saturating_add(self.group_wait_ms);
            if due_ms < notification.due_ms {
                notification.due_ms = due_ms;
                self.dirty = self.dirty.max(DirtyState::Dirty);
            }
        }
    }

    /// Removes from the due notifications the alerts that were acknowledged or muted meanwhile, or that quiet hours now
    /// suppress. Such an alert is sent after the mute or the quiet hours if it is still current.
    pub(in crate::engine) fn suppress_due(&mut self, evaluator: &mut AlertEvaluator, now_ms: u64) {
        let due: Vec<_> = self
            .mutable_notifications()
            .filter(|notification| notification.due_ms <= now_ms)
            .cloned()
            .collect();
        let mut suppressed_alerts: Vec<Alert> = Vec::new();
        for notification in due {
            let (allowed, suppressed): (Vec<_>, Vec<_>) = notification
                .alerts()
                .cloned()
                .partition(|alert| self.suppressions.allow(alert, now_ms));
            if suppressed.is_empty() {
                continue;
            }

            self.update_notification(notification.id, allowed, now_ms);
            for alert in suppressed {
                // The topic of such an alert gets no more samples that would trigger the notification again.
                if !alert.reason.is_empty() {
                    let until_ms = self.suppressions.until_ms(&alert, now_ms).unwrap_or(now_ms);
                    let due_ms = until_ms.saturating_add(self.group_wait_ms);
                    let PendingNotification {
                        destination,
                        fallback,
                        ..
                    } = notification.clone();
                    self.enqueue(evaluator, destination, &alert, fallback, due_ms, now_ms);
                }
                if !suppressed_alerts
                    .iter()
                    .any(|existing| existing.has_same_identity(&alert))
                {
                    suppressed_alerts.push(alert);
                }
            }
        }

        // The marks are also stored at the broker, in case another consumer takes over from this one.
        for alert in suppressed_alerts {
            evaluator.mark_suppressed(&alert);
            match alert.kind {
                ChangeKind::Resolved => self.publish_alert(evaluator, &alert, now_ms),
                _ => self.republish_alert(evaluator, &alert, now_ms),
            }
        }
    }
}
