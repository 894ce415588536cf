//! Builds the alert events: the records of the states of alerts, and those of deliveries.

use aklight_common::{Pattern, Topic};
use aklight_notify::{Destination, PendingNotification};
use aklight_protocol::monitoring::{DeliveryRecord, DeliveryStatus, MonitoringTopic, Payload as _};
use aklight_rules::alert::{Alert, AlertHandlingState};
use tracing::warn;

use super::Dispatcher;
use crate::engine::evaluator::AlertEvaluator;

/// The fields of a [`DeliveryRecord`] that only some changes have.
#[derive(Default)]
pub(super) struct DeliveryDetails {
    pub reason: Option<String>,
    pub fallback_references: Vec<String>,
    pub tested: Option<String>,
}

impl Dispatcher {
    /// Queues an alert event with the current state of an alert.
    pub(super) fn publish_alert(&mut self, evaluator: &AlertEvaluator, alert: &Alert, now_ms: u64) {
        let fallbacks = self
            .fallbacks
            .iter()
            .filter(|fallback| fallback.matches(alert) && !fallback.ended);
        let actions = AlertHandlingState {
            acknowledged_by: self.suppressions.acknowledged_by(alert).map(str::to_owned),
            muted_until_ms: self.suppressions.muted_until_ms(alert, now_ms),
            notified_via: fallbacks.map(|fallback| fallback.channel).collect(),
        };
        let pending = self.notifications.iter().filter(|notification| {
            notification.destination != Destination::Console && notification.contains(alert)
        });
        let references: Vec<_> = pending
            .map(|notification| notification.reference(&self.consumer))
            .collect();
        let payload = alert.record_payload(
            &self.consumer,
            &actions,
            evaluator.state_of(alert),
            &references,
        );

        match alert.record_topic() {
            Ok(topic) => self.events.push(&topic, payload),
            Err(error) => {
                warn!(rule = alert.rule, topic = alert.topic, %error, "this alert cannot be recorded");
            }
        }
    }

    /// Queues a new alert event for each firing alert that matches `rule` and `pattern`.
    pub(in crate::engine) fn republish(
        &mut self,
        evaluator: &AlertEvaluator,
        rule: &str,
        pattern: &Pattern,
        now_ms: u64,
    ) {
        for alert in evaluator.firing_alerts(rule, pattern, now_ms) {
            self.publish_alert(evaluator, &alert, now_ms);
        }
    }

    /// Queues a new alert event for `alert` if it still fires.
    pub(super) fn republish_alert(
        &mut self,
        evaluator: &AlertEvaluator,
        alert: &Alert,
        now_ms: u64,
    ) {
        // A topic is a valid pattern that matches only itself.
        if let Ok(pattern) = Pattern::new(&alert.topic) {
            self.republish(evaluator, &alert.rule, &pattern, now_ms);
        }
    }

    /// Queues an alert event with the delivery status of a notification, such as `queued`.
    pub(super) fn publish_delivery(
        &mut self,
        id: u64,
        status: DeliveryStatus,
        details: DeliveryDetails,
        now_ms: u64,
    ) {
        let Some(notification) = self.notification(id) else {
            return;
        };
        let PendingNotification {
            alert, destination, ..
        } = notification;
        let destinations = self.destinations(|channel| channel == destination.channel());
        let recipient = destinations.iter().position(|other| other == destination);
        let record = DeliveryRecord {
            ts: Some(now_ms),
            id: format!("{}-{id}", self.consumer),
            reference: notification.reference(&self.consumer),
            recipient: recipient.unwrap_or_default(),
            status: Some(status),
            rule: alert.rule.clone(),
            topic: alert.topic.clone(),
            state: Some(alert.state()),
            alerts: notification.alerts().count(),
            to: destination.recipient(),
            reason: details.reason,
            fallback_references: details.fallback_references,
            tested: details.tested,
        };

        let topic = MonitoringTopic::Delivery {
            consumer: &self.consumer,
            channel: destination.channel().as_str(),
        };
        // A consumer's id contains no slash and no wildcard, so this is a valid topic.
        if let Ok(topic) = Topic::new(&topic.to_string()) {
            self.events.push(&topic, record.to_json());
        }
    }
}
