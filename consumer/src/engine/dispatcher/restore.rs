//! Continues from the records of the predecessor after a takeover.

use std::collections::BTreeMap;

use aklight_common::Topic;
use aklight_notify::{Destination, PendingNotification};

use super::Dispatcher;
use crate::engine::evaluator::AlertEvaluator;
use crate::engine::failover::{DeliveryLog, PredecessorState, RestoredAlert};

impl Dispatcher {
    /// Called at a takeover. Discards everything that the other consumer's records supersede, and updates the unsent
    /// alert events so that they do not contradict these records.
    pub(in crate::engine) fn drop_outdated(
        &mut self,
        predecessor: &PredecessorState,
        deliveries: &DeliveryLog,
    ) {
        self.notifications.retain(|notification| {
            notification.destination != Destination::Console
                && deliveries.is_pending(&notification.reference(&self.consumer))
        });
        predecessor.supersede(self.events.iter_mut());
        self.suppressions.clear();
        self.fallbacks.clear();
    }

    /// Restores the acknowledgements, the fallback channels and the unsent notifications of the predecessor. Returns
    /// the number of added notifications.
    pub(in crate::engine) fn restore(
        &mut self,
        evaluator: &AlertEvaluator,
        records: &[(Topic, RestoredAlert)],
        deliveries: &DeliveryLog,
        now_ms: u64,
    ) -> usize {
        for (topic, record) in records {
            for channel in &record.notified_via {
                self.add_fallback(&record.alert(), *channel);
            }
            if record.is_firing()
                && let Some(by) = &record.acknowledged_by
            {
                self.suppressions.acknowledge(&record.rule, topic, by);
            }
        }

        // No id of the predecessor is reused.
        self.next_notification_id = self.next_notification_id.max(deliveries.highest_id + 1);
        let before = self.notifications.len();
        let mut restored: BTreeMap<&str, PendingNotification> = BTreeMap::new();
        for (_, record) in records.iter().filter(|(_, record)| record.is_unconfirmed()) {
            let alert = record.alert();
            let due_ms = self.suppressions.until_ms(&alert, now_ms).unwrap_or(now_ms);
            let rule = evaluator.rule_of(&alert);
            let Some(latest) = deliveries.latest_per_recipient(&record.messages) else {
                // The log has no record of these notifications. Either it was never stored, or retention deleted it.
                let is_finished = record
                    .messages
                    .iter()
                    .all(|reference| deliveries.is_finished(reference));
                if !is_finished && let Some(rule) = rule {
                    self.notify_channels(evaluator, rule, &alert, due_ms, now_ms);
                }
                continue;
            };

            for (reference, delivery) in latest.filter(|(_, delivery)| !delivery.has_ended) {
                let destinations = self.destinations(|channel| channel == delivery.channel);
                let Some(destination) = destinations.into_iter().nth(delivery.recipient) else {
                    continue;
                };
                if let Some(notification) = restored.get_mut(reference) {
                    notification.other_alerts.push(alert.clone());
                    notification.due_ms = notification.due_ms.max(due_ms);
                } else {
                    let new = PendingNotification {
                        reference: reference.to_owned(),
                        fallback: rule.map(|rule| rule.fallback.clone()).unwrap_or_default(),
                        fell_back: delivery.fell_back,
                        due_ms,
                        ..PendingNotification::new(delivery.id, destination, alert.clone())
                    };
                    restored.insert(reference, new);
                }
            }
        }

        for (reference, notification) in restored {
            let mut id = notification.id;
            match self
                .notification(id)
                .map(|pending| pending.reference(&self.consumer))
            {
                // This consumer already has the notification, from when it was last active.
                Some(existing) if existing == reference => continue,
                Some(_) => id = self.add(notification),
                None => self.notifications.push(notification),
            }
            self.in_doubt.insert(id);
        }
        self.notifications.len() - before
    }
}
