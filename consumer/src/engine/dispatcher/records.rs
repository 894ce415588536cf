//! Builds the alert events: the records of alerts, of deliveries and of the notification log. Continues from those of the
//! predecessor after a takeover.

use std::collections::BTreeMap;

use aklight_common::Topic;
use aklight_protocol::monitoring::topics::HISTORY_PREFIX;
use aklight_protocol::monitoring::{DeliveryRecord, DeliveryStatus, MonitoringTopic, Payload as _};
use aklight_rules::alert::{Alert, AlertHandlingState};
use tracing::warn;

use super::{DirtyState, Dispatcher};
use crate::alerts::notification_log::{AlertKey, LogRecord, LoggedAlert};
use crate::engine::evaluator::AlertEvaluator;
use crate::engine::failover::{PredecessorState, RestoredAlert};

/// The time between two updates of the descriptions of firing alerts, in milliseconds. With the usual interval of a
/// PromQL rule, a new value shows within a minute.
const REFRESH_INTERVAL_MS: u64 = 30_000;

/// A younger description is left for the next update.
const REFRESH_AGE_MS_MIN: u64 = 10_000;

/// The number of alerts that one update describes. If more fire, they take turns.
const REFRESHED_MAX: usize = 500;

impl Dispatcher {
    /// Queues an alert event with the current state of an alert.
    pub(super) fn record_alert(
        &mut self,
        evaluator: &AlertEvaluator,
        alert: &Alert,
        handling: &AlertHandlingState,
    ) {
        match alert.record_topic() {
            Ok(topic) => {
                let payload =
                    alert.record_payload(&self.consumer, handling, evaluator.state_of(alert));
                self.events.push(topic.to_string(), payload);
            }
            Err(error) => {
                warn!(rule = alert.rule, topic = alert.topic, %error, "this alert cannot be recorded")
            }
        }
    }

    /// Queues the record of the history that says that an alert has fired or is resolved.
    pub(super) fn record_history(&mut self, alert: &Alert) {
        if let Ok(topic) = alert.record_topic() {
            let payload =
                alert.record_payload(&self.consumer, &AlertHandlingState::default(), None);
            self.events
                .push(format!("{HISTORY_PREFIX}{topic}"), payload);
        }
    }

    /// Brings the descriptions of firing alerts up to date, if that is due.
    pub(super) fn refresh_due(&mut self, evaluator: &AlertEvaluator, now_ms: u64) {
        if now_ms >= self.next_refresh_ms {
            self.next_refresh_ms = now_ms + REFRESH_INTERVAL_MS;

            let age_ms = |logged: &LoggedAlert| now_ms.saturating_sub(logged.described_ms);
            let mut old: Vec<_> = (self.log.iter())
                .filter(|(_, logged)| logged.is_firing() && age_ms(logged) >= REFRESH_AGE_MS_MIN)
                .collect();
            old.sort_by_key(|(_, logged)| logged.described_ms);
            old.truncate(REFRESHED_MAX.min(self.events.spare_capacity()));

            let keys: Vec<_> = old.into_iter().map(|(key, _)| key.clone()).collect();
            for key in &keys {
                self.refresh(evaluator, key, now_ms);
            }
        }

        if self.firing().next().is_some() {
            self.next_due_ms = self.next_due_ms.min(self.next_refresh_ms);
        }
    }

    /// Describes a firing alert as it is now, and records it again if more than its duration has changed.
    pub(super) fn refresh(&mut self, evaluator: &AlertEvaluator, key: &AlertKey, now_ms: u64) {
        let Some(logged) = self.log.get_mut(key) else {
            return;
        };
        let current = evaluator.describe_now(&logged.alert, now_ms);
        let previous = std::mem::replace(&mut logged.alert, current.clone());
        let is_recovering = evaluator.is_recovering(&current);
        let has_changed = is_recovering != logged.handling.is_recovering
            || current
                != Alert {
                    at_ms: current.at_ms,
                    kind: current.kind,
                    ..previous
                };
        logged.described_ms = now_ms;
        logged.handling.is_recovering = is_recovering;

        if has_changed {
            let handling = logged.handling.clone();
            self.record_alert(evaluator, &current, &handling);
            self.mark_dirty(DirtyState::Dirty);
        }
    }

    /// Queues the records of the entries of the log that have changed. While many events wait for a broker, these wait
    /// in the log, where later changes replace them.
    pub(super) fn record_log(&mut self) {
        let unrecorded = self
            .log
            .iter_mut()
            .filter(|(_, logged)| logged.is_unrecorded);
        for (key, logged) in unrecorded.take(self.events.spare_capacity()) {
            let record = LogRecord {
                state: logged.alert.state(),
                key: key.clone(),
                deliveries: logged.deliveries.clone(),
            };
            self.events
                .push(key.record_topic(&self.consumer), record.to_json());
            logged.is_unrecorded = false;
            self.dirty = self.dirty.max(DirtyState::Dirty);
        }
    }

    /// Removes an alert from the log, and clears its record if it may have one.
    pub(super) fn remove_from_log(&mut self, key: &AlertKey) -> Option<LoggedAlert> {
        let logged = self.log.remove(key)?;
        if logged.is_unrecorded || !logged.deliveries.is_empty() {
            self.clear_log_record(key.clone());
        }
        self.mark_dirty(DirtyState::Dirty);
        Some(logged)
    }

    fn clear_log_record(&mut self, key: AlertKey) {
        self.events.push(
            key.record_topic(&self.consumer),
            LogRecord::cleared(key).to_json(),
        );
    }

    /// Queues the first record of a notification. `tested` is the name of the channel that a user tests with it.
    pub(super) fn record_queued(&mut self, id: u64, tested: Option<&str>, now_ms: u64) {
        let record = DeliveryRecord {
            status: Some(DeliveryStatus::Queued),
            tested: tested.map(str::to_owned),
            ..DeliveryRecord::default()
        };
        self.push_delivery(id, record, now_ms);
    }

    /// Queues a record with the new status of a notification.
    pub(super) fn record_delivery(
        &mut self,
        id: u64,
        status: DeliveryStatus,
        reason: Option<&str>,
        now_ms: u64,
    ) {
        let record = DeliveryRecord {
            status: Some(status),
            reason: reason.map(str::to_owned),
            ..DeliveryRecord::default()
        };
        self.push_delivery(id, record, now_ms);
    }

    fn push_delivery(&mut self, id: u64, record: DeliveryRecord, now_ms: u64) {
        let Some(outgoing) = self.outgoing.get(&id) else {
            return;
        };
        let notification = &outgoing.notification;
        let Some(index) = self
            .recipients
            .iter()
            .position(|recipient| recipient.id == outgoing.recipient)
        else {
            return;
        };
        if self.is_routine(index, notification) {
            return;
        }

        let record = DeliveryRecord {
            ts: Some(now_ms),
            id: format!("{}-{id}", self.consumer),
            reference: notification.reference(&self.consumer),
            channel: self.notifiers[self.recipients[index].channel]
                .route
                .name
                .clone(),
            rule: notification.alert.rule.clone(),
            topic: notification.alert.topic.clone(),
            state: Some(notification.alert.state()),
            alerts: notification.alerts().count(),
            to: notification.destination.recipient(),
            ..record
        };
        let topic = MonitoringTopic::Delivery {
            consumer: &self.consumer,
            channel: notification.destination.channel().as_str(),
        };
        self.events.push(topic.to_string(), record.to_json());
    }

    /// Called at a takeover. Discards everything that the other consumer's records supersede, and updates the unsent
    /// alert events so that they do not contradict these records.
    pub(in crate::engine) fn drop_outdated(&mut self, predecessor: &PredecessorState) {
        predecessor.supersede(self.events.iter_mut());
        self.silences.clear();
        self.unprinted.clear();
        self.outgoing.clear();
        self.log.clear();
    }

    /// Restores the notification log of the predecessor.
    pub(in crate::engine) fn restore(
        &mut self,
        predecessor: &PredecessorState,
        alerts: &[(Topic, RestoredAlert)],
        now_ms: u64,
    ) {
        let mut deliveries: BTreeMap<_, _> = predecessor
            .log_records()
            .filter(|record| !record.deliveries.is_empty())
            .map(|record| (record.key, record.deliveries))
            .collect();

        // No id of the predecessor is reused.
        let pending = deliveries
            .values()
            .flat_map(BTreeMap::values)
            .filter_map(|delivery| delivery.pending.as_ref());
        let ids = pending
            .map(|pending| pending.id)
            .chain(predecessor.notification_ids(&self.consumer));
        self.next_notification_id = self
            .next_notification_id
            .max(ids.max().unwrap_or(0).saturating_add(1));

        for (_, restored) in alerts {
            let mut logged = LoggedAlert::new(restored.alert(), now_ms);
            let key = AlertKey::of(&logged.alert);
            logged.changed_ms = logged.alert.at_ms.min(now_ms);
            logged.deliveries = deliveries.remove(&key).unwrap_or_default();
            if logged.is_firing() {
                logged.handling = restored.handling();
            }
            if logged.is_firing() || !logged.deliveries.is_empty() {
                self.log.insert(key, logged);
            }
        }

        for key in deliveries.into_keys() {
            self.clear_log_record(key);
        }
        self.restore_errors();
        self.mark_dirty(DirtyState::Dirty);
    }
}
