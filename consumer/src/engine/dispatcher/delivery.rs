//! Passes the due notifications to the sender tasks, and notes in the notification log what these tasks report.

use std::collections::BTreeSet;

use aklight_notify::PendingNotification;
use aklight_notify::sender::{DeliveryEvent, SendRequest};
use aklight_protocol::monitoring::{ChannelError, DeliveryStatus};
use aklight_rules::ChangeKind;
use aklight_rules::alert::{Alert, describe};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{DirtyState, Dispatcher, Recipient, recipients_of};
use crate::alerts::notification_log::{AlertKey, Delivery};
use crate::engine::NotifierHandle;
use crate::engine::evaluator::AlertEvaluator;

/// A notification that is neither delivered nor abandoned.
pub(super) struct OutgoingNotification {
    pub notification: PendingNotification,
    /// The id of the recipient.
    pub recipient: String,
    /// When it is passed to the sender task, in Unix milliseconds.
    pub due_ms: u64,
    /// Whether the sender task has it.
    pub is_in_flight: bool,
    /// Asks the sender task not to send it, unless it may have done so.
    withdrawal: CancellationToken,
}

impl Dispatcher {
    pub(super) const fn take_notification_id(&mut self) -> u64 {
        self.next_notification_id += 1;
        self.next_notification_id - 1
    }

    /// Returns a notification to a recipient, or `None` if it has no alert.
    pub(super) fn new_notification(
        &self,
        id: u64,
        recipient: usize,
        alerts: Vec<Alert>,
    ) -> Option<PendingNotification> {
        let mut alerts = alerts.into_iter();
        let destination = self.recipients[recipient].destination.clone();
        let first = PendingNotification::new(id, destination, alerts.next()?);
        Some(PendingNotification {
            other_alerts: alerts.collect(),
            unsent: true,
            ..first
        })
    }

    pub(super) fn enqueue(
        &mut self,
        recipient: usize,
        notification: PendingNotification,
        due_ms: u64,
    ) {
        let outgoing = OutgoingNotification {
            recipient: self.recipients[recipient].id.clone(),
            notification,
            due_ms,
            is_in_flight: false,
            withdrawal: CancellationToken::new(),
        };
        self.outgoing.insert(outgoing.notification.id, outgoing);
        self.mark_dirty(DirtyState::Dirty);
    }

    /// Returns the number of notifications on their way through the channel of a recipient.
    pub(super) fn outgoing_count(&self, recipient: usize) -> usize {
        let channel = Some(self.recipients[recipient].channel);
        let outgoing = self.outgoing.values();
        outgoing
            .filter(|other| self.channel_of(&other.recipient) == channel)
            .count()
    }

    /// Returns the index of the channel of the recipient with this id.
    pub(super) fn channel_of(&self, id: &str) -> Option<usize> {
        let recipient = self
            .recipients
            .iter()
            .find(|recipient| recipient.id == id)?;
        Some(recipient.channel)
    }

    /// Whether a notification only keeps alerts from expiring in Alertmanager. Its success is not recorded.
    pub(super) fn is_routine(&self, recipient: usize, notification: &PendingNotification) -> bool {
        let recipient = &self.recipients[recipient];
        self.notifiers[recipient.channel].is_forwarding
            && notification
                .alerts()
                .all(|alert| alert.kind == ChangeKind::Reminder)
            && !self.last_errors.contains_key(&recipient.id)
    }

    /// Sends a test notification by every channel, or by the one called `name`. It is not grouped with alerts, and is
    /// not sent again, because a user is waiting for it.
    pub(in crate::engine) fn test_channels(&mut self, by: &str, name: Option<&str>, now_ms: u64) {
        let alert = Alert::test(&self.consumer, by, now_ms);
        self.unprinted.push(alert.clone());

        let mut tested = Vec::new();
        for index in 0..self.recipients.len() {
            let recipient = &self.recipients[index];
            let is_named =
                name.is_none_or(|name| self.notifiers[recipient.channel].route.name == name);
            if !is_named || tested.contains(&recipient.destination) {
                continue;
            }

            tested.push(recipient.destination.clone());
            let id = self.take_notification_id();
            if let Some(notification) = self.new_notification(id, index, vec![alert.clone()]) {
                self.enqueue(index, notification, now_ms);
                self.record_queued(id, name, now_ms);
            }
        }
        self.mark_urgent();
    }

    /// Prints on the console, and passes the alert events and the due notifications to their tasks.
    pub(in crate::engine) fn dispatch(&mut self, now_ms: u64) {
        if !self.is_active {
            return;
        }

        for alert in std::mem::take(&mut self.unprinted) {
            self.print(|console| console.print_alert(&alert));
            self.mark_urgent();
        }

        for outgoing in self
            .outgoing
            .values_mut()
            .filter(|outgoing| !outgoing.is_in_flight)
        {
            let recipient = self
                .recipients
                .iter()
                .find(|recipient| recipient.id == outgoing.recipient);
            if let Some(recipient) = recipient
                && outgoing.due_ms <= now_ms
            {
                let request = SendRequest {
                    notification: outgoing.notification.clone(),
                    maybe_sent: !outgoing.notification.unsent,
                    withdrawal: outgoing.withdrawal.clone(),
                };
                outgoing.is_in_flight = self.notifiers[recipient.channel]
                    .requests
                    .try_send(request)
                    .is_ok();

                for alert in outgoing.notification.alerts() {
                    if let Some(logged) = self.log.get_mut(&AlertKey::of(alert)) {
                        logged.waiting_since_ms = None;
                    }
                }
            }
            if !outgoing.is_in_flight {
                self.next_due_ms = self.next_due_ms.min(outgoing.due_ms);
            }
        }
        self.events.dispatch();
    }

    /// Returns the ids of the notifications that report an alert which is no longer in the log.
    pub(super) fn orphaned_notifications(&self) -> BTreeSet<u64> {
        let is_orphaned = |alert: &Alert| {
            !alert.is_test()
                && !alert.topic.starts_with(super::grouping::FLOODS)
                && !self.log.contains_key(&AlertKey::of(alert))
        };
        let outgoing = self.outgoing.iter();
        let orphaned =
            outgoing.filter(|(_, outgoing)| outgoing.notification.alerts().any(is_orphaned));
        orphaned.map(|(id, _)| *id).collect()
    }

    /// Withdraws notifications that are not sent yet. Their alerts get new ones. Returns whether any was withdrawn at
    /// once; of the others, the sender task reports what has become of them.
    pub(super) fn withdraw(&mut self, ids: &BTreeSet<u64>, now_ms: u64) -> bool {
        let mut has_withdrawn = false;
        for id in ids {
            let Some(outgoing) = self.outgoing.get(id) else {
                continue;
            };
            if outgoing.is_in_flight || !outgoing.notification.unsent {
                outgoing.withdrawal.cancel();
            } else {
                self.on_withdrawn(*id, now_ms);
                has_withdrawn = true;
            }
        }
        has_withdrawn
    }

    fn on_withdrawn(&mut self, id: u64, now_ms: u64) {
        self.record_delivery(id, DeliveryStatus::Withdrawn, None, now_ms);
        self.update_deliveries(id, |delivery| delivery.pending = None);
        self.outgoing.remove(&id);
    }

    /// Changes the entries of the log that a notification reports.
    fn update_deliveries(&mut self, id: u64, update: impl Fn(&mut Delivery)) {
        let Some(outgoing) = self.outgoing.get(&id) else {
            return;
        };
        let index = self
            .recipients
            .iter()
            .position(|recipient| recipient.id == outgoing.recipient);
        let is_routine = index.is_some_and(|index| self.is_routine(index, &outgoing.notification));
        for logged in self.log.values_mut() {
            if let Some(delivery) = logged.deliveries.get_mut(&outgoing.recipient)
                && delivery
                    .pending
                    .as_ref()
                    .is_some_and(|pending| pending.id == id)
            {
                update(delivery);
                if *delivery == Delivery::default() {
                    logged.deliveries.remove(&outgoing.recipient);
                }
                logged.is_unrecorded |= !is_routine;
            }
        }
        self.mark_dirty(DirtyState::Dirty);
    }

    /// Processes a delivery event of a sender task.
    pub(in crate::engine) fn on_delivery_event(
        &mut self,
        evaluator: &AlertEvaluator,
        event: DeliveryEvent,
        now_ms: u64,
    ) {
        self.mark_urgent();
        match event {
            DeliveryEvent::Accepted { id, sid } => {
                self.update_deliveries(id, |delivery| {
                    if let Some(mut pending) = delivery.pending.take() {
                        // A failure is kept until the notification has arrived, so that its retries stay rare.
                        let failure = delivery.failure.take();
                        delivery.mark_notified(pending.kind, now_ms);
                        pending.sid = Some(sid.clone());
                        delivery.pending = Some(pending);
                        delivery.failure = failure;
                    }
                });
                self.record_delivery(id, DeliveryStatus::Sent, None, now_ms);
                if let Some(outgoing) = self.outgoing.get_mut(&id) {
                    outgoing.notification.sid = Some(sid);
                }
            }
            DeliveryEvent::Delivered { id, confirmed } => self.on_delivered(id, confirmed, now_ms),
            DeliveryEvent::Withdrawn { id } => self.on_withdrawn(id, now_ms),
            DeliveryEvent::Delayed { id, reason } => {
                self.on_failure(evaluator, id, DeliveryStatus::Delayed, &reason, now_ms);
                self.update_deliveries(id, |delivery| delivery.mark_delayed(&reason));
            }
            DeliveryEvent::Failed {
                id,
                reason,
                maybe_sent,
            } => {
                self.on_failure(evaluator, id, DeliveryStatus::Failed, &reason, now_ms);
                self.update_deliveries(id, |delivery| {
                    delivery.mark_failed(&reason, maybe_sent, now_ms)
                });
                self.outgoing.remove(&id);
            }
        }
    }

    fn on_delivered(&mut self, id: u64, is_confirmed: bool, now_ms: u64) {
        let Some(OutgoingNotification {
            notification,
            recipient,
            ..
        }) = self.outgoing.get(&id)
        else {
            return;
        };
        info!(
            channel = notification.destination.channel().as_str(),
            to = notification.destination.display_name(),
            alerts = notification.alerts().count(),
            rule = notification.alert.rule,
            topic = notification.alert.topic,
            "notification sent"
        );

        let recipient = recipient.clone();
        // The status `sent` was already recorded if the notification has a `sid`.
        if is_confirmed {
            self.record_delivery(id, DeliveryStatus::Delivered, None, now_ms);
        } else if notification.sid.is_none() {
            self.record_delivery(id, DeliveryStatus::Sent, None, now_ms);
        }
        self.update_deliveries(id, |delivery| {
            if let Some(pending) = delivery.pending.take() {
                delivery.mark_notified(pending.kind, now_ms);
            }
        });
        self.outgoing.remove(&id);

        if self.last_errors.remove(&recipient).is_some() {
            self.retry_now(|other| other == recipient);
        }
    }

    /// Reports on the console and to the broker that a notification has the status `delayed` or `failed`.
    fn on_failure(
        &mut self,
        evaluator: &AlertEvaluator,
        id: u64,
        status: DeliveryStatus,
        reason: &str,
        now_ms: u64,
    ) {
        let Some(OutgoingNotification {
            notification,
            recipient,
            ..
        }) = self.outgoing.get(&id)
        else {
            return;
        };
        self.last_errors
            .insert(recipient.clone(), reason.to_owned());

        // The console is the last fallback, for alerts that it has not shown, and that have not failed before.
        let is_first_failure = |alert: &&Alert| {
            self.log.get(&AlertKey::of(alert)).is_some_and(|logged| {
                logged.is_firing()
                    && logged
                        .deliveries
                        .values()
                        .all(|delivery| delivery.failure.is_none())
            })
        };
        let unshown = notification
            .alerts()
            .filter(|alert| evaluator.rule_of(alert).is_some_and(|rule| !rule.prints()))
            .filter(is_first_failure);
        self.unprinted.extend(unshown.cloned());

        let PendingNotification {
            destination, alert, ..
        } = notification;
        let outcome = if status == DeliveryStatus::Delayed {
            "is delayed"
        } else {
            "failed"
        };
        let next_step = if alert.is_test() {
            ""
        } else {
            ". The consumer keeps trying"
        };
        let note = format!(
            "{} to {} {outcome} ({reason}): [{}] {}{next_step}",
            destination.channel().as_str(),
            destination.display_name(),
            alert.rule,
            describe(alert)
        );
        self.print(|console| console.print_note(&note));
        self.record_delivery(id, status, Some(reason), now_ms);
    }

    /// Sends at once what has failed, and what the sender tasks are still trying to deliver.
    pub(in crate::engine) fn retry_all(&mut self) {
        self.retry_now(|_| true);
        for notifier in &self.notifiers {
            notifier.retry_signal.notify_one();
        }
    }

    /// Makes the failed notifications of some recipients due, by the recipients' ids.
    fn retry_now(&mut self, is_selected: impl Fn(&str) -> bool) {
        let deliveries = self
            .log
            .values_mut()
            .flat_map(|logged| &mut logged.deliveries);
        for (_, delivery) in deliveries.filter(|(id, _)| is_selected(id)) {
            if let Some(failure) = &mut delivery.failure {
                failure.retry_ms = 0;
            }
        }
        self.next_due_ms = 0;
    }

    /// Continues with the failures in the log after a restart or a takeover. The cause may be gone, so all are due.
    pub(super) fn restore_errors(&mut self) {
        let deliveries = self.log.values().flat_map(|logged| &logged.deliveries);
        self.last_errors = deliveries
            .filter_map(|(id, delivery)| {
                Some((id.clone(), delivery.failure.as_ref()?.reason.clone()))
            })
            .collect();
        self.retry_now(|_| true);
    }

    /// Settles the notifications that were interrupted, and that say the opposite of what now holds. It is not known
    /// whether they have arrived.
    pub(super) fn settle_interrupted(&mut self) {
        for logged in self.log.values_mut() {
            let is_firing = logged.is_firing();
            for delivery in logged.deliveries.values_mut() {
                let is_obsolete = delivery.pending.as_ref().is_some_and(|pending| {
                    !self.outgoing.contains_key(&pending.id)
                        && (pending.kind == ChangeKind::Resolved) == is_firing
                });
                if is_obsolete {
                    delivery.mark_unknown();
                    logged.is_unrecorded = true;
                }
            }
        }
    }

    /// Replaces the channels. What a channel that has changed still lacks is sent to it at once.
    pub(in crate::engine) fn replace_notifiers(&mut self, notifiers: Vec<NotifierHandle>) {
        let recipients = recipients_of(&notifiers);
        let is_unchanged = |id: &str| {
            let new = recipients.iter().find(|recipient| recipient.id == id);
            self.channel_of(id).zip(new).is_some_and(|(old, new)| {
                self.notifiers[old]
                    .requests
                    .same_channel(&notifiers[new.channel].requests)
            })
        };
        let changed: BTreeSet<_> = (self.recipients.iter().chain(&recipients))
            .map(|recipient| recipient.id.clone())
            .filter(|id| !is_unchanged(id))
            .collect();

        for old in &self.recipients {
            let new = recipients.iter().find(|new| new.id == old.id);
            let is_moved = new
                .is_some_and(|new| notifiers[new.channel].url != self.notifiers[old.channel].url);
            for logged in self.log.values_mut() {
                if new.is_none() {
                    logged.is_unrecorded |= logged.deliveries.remove(&old.id).is_some();
                } else if is_moved && let Some(delivery) = logged.deliveries.get_mut(&old.id) {
                    // The new URL may lead to the same people, or to others.
                    delivery.mark_unknown();
                    logged.is_unrecorded = true;
                }
            }
        }

        self.outgoing
            .retain(|_, outgoing| !changed.contains(&outgoing.recipient));
        self.last_errors
            .retain(|id, _| recipients.iter().any(|recipient| recipient.id == *id));
        self.retry_now(|id| changed.contains(id));
        self.notifiers = notifiers;
        self.recipients = recipients;
        self.mark_urgent();
    }

    /// Returns the channels whose last notification has not arrived, or that lack an alert because of a failure.
    pub(in crate::engine) fn channel_errors(&self) -> Vec<ChannelError> {
        let mut errors = self.unusable_channels.clone();
        for recipient in &self.recipients {
            let undelivered = self.undelivered.get(&recipient.id);
            let last_error = self.last_errors.get(&recipient.id);
            let name = &self.notifiers[recipient.channel].route.name;
            if let Some(reason) = last_error.or(undelivered.map(|undelivered| &undelivered.reason))
                && errors.iter().all(|other| other.channel != *name)
            {
                errors.push(ChannelError {
                    channel: name.clone(),
                    reason: reason.clone(),
                    undelivered: undelivered.map_or(0, |undelivered| undelivered.count),
                });
            }
        }
        errors
    }

    /// Whether there are channels, and the last notification to each of their recipients has not arrived.
    pub(in crate::engine) fn is_undeliverable(&self) -> bool {
        let fails = |recipient: &Recipient| self.last_errors.contains_key(&recipient.id);
        let has_channels = !self.recipients.is_empty() || !self.unusable_channels.is_empty();
        has_channels && self.recipients.iter().all(fails)
    }
}
