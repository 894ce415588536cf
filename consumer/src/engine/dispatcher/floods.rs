//! Replaces a flood of alerts with a summary, so that other alerts are not delayed behind it.
//!
//! When [`WAITING_MAX`] alerts of one rule and one source wait for a destination, further ones are only counted. The
//! count is sent as one alert. Every alert is still recorded, printed on the console, and listed in the web UI.

use std::collections::HashMap;

use aklight_notify::{Destination, GROUP_MAX, PendingNotification};
use aklight_protocol::monitoring::DeliveryStatus;
use aklight_rules::alert::Alert;
use aklight_rules::evaluator::quota::SampleSource;
use aklight_rules::{ChangeKind, Channel};

use super::Dispatcher;
use super::publish::DeliveryDetails;

/// The number of alerts that are sent with their details. They fill two notifications.
const WAITING_MAX: usize = 2 * GROUP_MAX;

/// A flood ends after this time without an alert, in milliseconds, unless its alerts still wait.
const PAUSE_MS: u64 = 10_000;

/// The minimum time between two summaries of a flood that continues, in milliseconds.
const SUMMARY_INTERVAL_MS: u64 = 300_000;

/// The first summary waits this long even without `--group-wait`, so that it counts more than one alert.
const SUMMARY_WAIT_MS_MIN: u64 = 1_000;

pub(super) type Floods = HashMap<FloodKey, FloodSummary>;

/// What the alerts of one flood have in common.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct FloodKey {
    destination: Destination,
    rule: String,
    source: String,
}

/// The newest summary of a flood.
#[derive(Default)]
pub(super) struct FloodSummary {
    pub(super) notification_id: Option<u64>,
    due_ms: u64,
    fired: u64,
    resolved: u64,
    last_alert_ms: u64,
}

impl Dispatcher {
    /// Counts an alert in a summary if it is a part of a flood. Returns whether it is.
    pub(super) fn summarize_flood(
        &mut self,
        destination: &Destination,
        alert: &Alert,
        fallback: &[Channel],
        due_ms: u64,
        now_ms: u64,
    ) -> bool {
        let source = SampleSource::from_topic(&alert.topic).name();
        let key = FloodKey {
            destination: destination.clone(),
            rule: alert.rule.clone(),
            source: source.to_owned(),
        };
        let is_paused = self
            .floods
            .get(&key)
            .is_none_or(|flood| now_ms.abs_diff(flood.last_alert_ms) >= PAUSE_MS);
        if is_paused {
            self.floods.retain(|_, flood| {
                now_ms < flood.due_ms + PAUSE_MS || now_ms.abs_diff(flood.last_alert_ms) < PAUSE_MS
            });
            let pending = self.notifications.iter().filter(|notification| {
                notification.destination == *destination && notification.sid.is_none()
            });
            let is_similar = |other: &&Alert| {
                other.rule == alert.rule && SampleSource::from_topic(&other.topic).name() == source
            };
            let has_reached_limit = pending
                .flat_map(PendingNotification::alerts)
                .filter(is_similar)
                .nth(WAITING_MAX - 1)
                .is_some();
            if !has_reached_limit {
                return false;
            }
        }

        let mut flood = self.floods.remove(&key).unwrap_or_default();
        let open_id = flood.notification_id.filter(|id| {
            self.mutable_notifications()
                .any(|notification| notification.id == *id && notification.unsent)
        });
        if open_id.is_none() {
            let next_ms = if flood.notification_id.is_some() {
                flood.due_ms + SUMMARY_INTERVAL_MS
            } else {
                0
            };
            flood = FloodSummary {
                due_ms: due_ms.max(next_ms).max(now_ms + SUMMARY_WAIT_MS_MIN),
                ..FloodSummary::default()
            };
        }

        if alert.kind == ChangeKind::Resolved {
            flood.resolved += 1;
        } else {
            flood.fired += 1;
        }
        flood.last_alert_ms = now_ms;

        let summary = flood.to_alert(alert, source, now_ms);
        let notification_id = match open_id {
            Some(id) => {
                self.update_notification(id, vec![summary], now_ms);
                id
            }
            None => {
                let new = PendingNotification::new(0, destination.clone(), summary);
                let id = self.add(PendingNotification {
                    due_ms: flood.due_ms,
                    fallback: fallback.to_vec(),
                    unsent: true,
                    ..new
                });
                self.publish_delivery(
                    id,
                    DeliveryStatus::Queued,
                    DeliveryDetails::default(),
                    now_ms,
                );
                id
            }
        };
        flood.notification_id = Some(notification_id);
        self.floods.insert(key, flood);
        true
    }
}

impl FloodSummary {
    fn to_alert(&self, newest: &Alert, source: &str, now_ms: u64) -> Alert {
        let Self {
            fired,
            resolved,
            due_ms,
            ..
        } = self;
        Alert {
            kind: if *fired > 0 {
                ChangeKind::Fired
            } else {
                ChangeKind::Resolved
            },
            // Each summary has a topic of its own, so that two are not coalesced.
            topic: format!("floods/{source}/{due_ms}"),
            custom_text: format!(
                "a flood of alerts from {source}: {fired} more have fired and {resolved} have ended; `aklight alerts list` shows those that fire"
            ),
            value: (fired + resolved) as f64,
            unit: String::new(),
            since_ms: None,
            at_ms: now_ms,
            rule: newest.rule.clone(),
            severity: newest.severity,
            ..Alert::example()
        }
    }
}
