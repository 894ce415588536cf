//! Passes the due notifications to the sender tasks, and processes what these tasks report.

use aklight_app::format::format_time;
use aklight_notify::sender::{DeliveryEvent, SendRequest};
use aklight_notify::{Destination, PendingNotification};
use aklight_protocol::monitoring::DeliveryStatus;
use aklight_rules::alert::describe;
use tracing::{error, info};

use super::publish::DeliveryDetails;
use super::{DirtyState, Dispatcher};
use crate::alerts::DeadLetter;
use crate::engine::NotifierHandle;
use crate::engine::evaluator::AlertEvaluator;

impl Dispatcher {
    /// Clears the flag `unsent` of the notifications that are about to be sent. The change is saved in the state file
    /// before they are sent. So after a restart, a notification that still has the flag was certainly not sent.
    pub(in crate::engine) fn mark_due_as_sending(&mut self, now_ms: u64) {
        for notification in &mut self.notifications {
            if self.is_active && notification.unsent && notification.due_ms <= now_ms {
                notification.unsent = false;
                self.dirty = self.dirty.max(DirtyState::Dirty);
            }
        }
    }

    /// Returns the notifier that serves a destination. If the destination is no longer configured, returns the first
    /// notifier of the same channel.
    pub(super) fn notifier(&self, destination: &Destination) -> Option<&NotifierHandle> {
        let is_same_channel =
            |notifier: &&NotifierHandle| notifier.channel == destination.channel();
        let mut notifiers = self.notifiers.iter().filter(is_same_channel);
        let first = notifiers.clone().next();
        notifiers
            .find(|notifier| notifier.destinations.contains(destination))
            .or(first)
    }

    /// Passes the alert events, and the notifications that [`Self::mark_due_as_sending`] has marked, to their sender
    /// tasks. Each is passed only once. Notifications for the console are printed directly.
    pub(in crate::engine) fn dispatch(&mut self, evaluator: &AlertEvaluator, now_ms: u64) {
        if !self.is_active {
            return;
        }

        let is_due = |notification: &&PendingNotification| {
            notification.destination == Destination::Console
                || (notification.due_ms <= now_ms
                    && !notification.unsent
                    && !self.in_flight.contains(&notification.id))
        };
        let due: Vec<_> = self.notifications.iter().filter(is_due).cloned().collect();
        for notification in due {
            let id = notification.id;
            let maybe_sent = self.in_doubt.contains(&notification.id);
            if notification.destination == Destination::Console {
                self.print(|console| console.print_alert(&notification.alert));
                self.remove(id);
                self.mark_dirty(DirtyState::Urgent);
            } else if let Some(notifier) = self.notifier(&notification.destination) {
                let request = SendRequest {
                    notification,
                    maybe_sent,
                };
                // `try_send` fails only if the sender task has stopped, which happens when the consumer stops.
                if notifier.requests.try_send(request).is_ok() {
                    self.in_flight.insert(id);
                    self.in_doubt.remove(&id);
                }
            } else {
                let reason = format!(
                    "{} is no longer configured",
                    notification.destination.channel().as_str()
                );
                self.dead_letter(evaluator, id, &reason, now_ms);
                self.mark_dirty(DirtyState::Dirty);
            }
        }
        self.events.dispatch();
    }

    /// Processes a delivery event of a sender task.
    pub(in crate::engine) fn on_delivery_event(
        &mut self,
        evaluator: &AlertEvaluator,
        event: DeliveryEvent,
        now_ms: u64,
    ) {
        self.mark_dirty(DirtyState::Urgent);
        match event {
            DeliveryEvent::Accepted { id, sid } => {
                if let Some(notification) = self
                    .notifications
                    .iter_mut()
                    .find(|pending| pending.id == id)
                {
                    notification.sid = Some(sid);
                }
                self.publish_delivery(id, DeliveryStatus::Sent, DeliveryDetails::default(), now_ms);
            }
            DeliveryEvent::Delayed { id, reason } => {
                self.on_failure(evaluator, id, DeliveryStatus::Delayed, &reason, now_ms);
            }
            DeliveryEvent::Changed { id, alerts } => self.update_notification(id, alerts, now_ms),
            DeliveryEvent::Delivered { id, confirmed } => {
                if let Some(notification) = self.notification(id) {
                    info!(
                        channel = notification.destination.channel().as_str(),
                        to = notification.destination.display_name(),
                        alerts = notification.alerts().count(),
                        rule = notification.alert.rule,
                        topic = notification.alert.topic,
                        "notification sent"
                    );
                    // The status `sent` was already reported if the notification has a `sid`.
                    if confirmed || notification.sid.is_none() {
                        let status = if confirmed {
                            DeliveryStatus::Delivered
                        } else {
                            DeliveryStatus::Sent
                        };
                        self.publish_delivery(id, status, DeliveryDetails::default(), now_ms);
                    }
                }
                self.remove(id);
            }
            DeliveryEvent::Failed { id, reason } => {
                self.dead_letter(evaluator, id, &reason, now_ms)
            }
        }
    }

    /// Moves an undeliverable notification to the dead letter file.
    pub(super) fn dead_letter(
        &mut self,
        evaluator: &AlertEvaluator,
        id: u64,
        reason: &str,
        now_ms: u64,
    ) {
        if let Some(notification) = self.notification(id).cloned() {
            let dead_letter = DeadLetter {
                at: format_time(now_ms),
                consumer: self.consumer.clone(),
                reason: reason.to_owned(),
                notification,
            };
            if let Err(cause) = self.dead_letter_file.append(&dead_letter) {
                error!(error = %cause, "cannot append a dead letter to alerts.dead");
            }
        }
        self.on_failure(evaluator, id, DeliveryStatus::Failed, reason, now_ms);
        self.remove(id);
    }

    /// Reports on the console and to the broker that a notification has the status `delayed` or `failed`, and sends its
    /// alerts through the next fallback channel.
    fn on_failure(
        &mut self,
        evaluator: &AlertEvaluator,
        id: u64,
        status: DeliveryStatus,
        reason: &str,
        now_ms: u64,
    ) {
        let Some(notification) = self.notification(id).cloned() else {
            return;
        };
        let (outcome, next_step) = match status {
            DeliveryStatus::Delayed => ("is delayed", "The consumer keeps trying"),
            _ => (
                "failed",
                "It is kept in alerts.dead; `aklight alerts retry` sends it again",
            ),
        };

        let PendingNotification {
            destination, alert, ..
        } = &notification;
        let channel = destination.channel().as_str();
        let to = destination
            .recipient()
            .map(|to| format!(" to {to}"))
            .unwrap_or_default();
        let rule = &alert.rule;
        let text = describe(alert);
        let note = format!("{channel}{to} {outcome} ({reason}): [{rule}] {text}. {next_step}");
        self.print(|console| console.print_note(&note));

        let details = DeliveryDetails {
            reason: Some(reason.to_owned()),
            fallback_references: Vec::from_iter(self.fall_back(evaluator, &notification, now_ms)),
            tested: None,
        };
        self.publish_delivery(id, status, details, now_ms);
    }
}
