//! Puts what a recipient must receive into notifications.
//!
//! **Grouping.** A change waits for `group_wait`, and those that occur meanwhile are sent with it. So an alert that
//! fires and resolves in that time is reported only by its resolution.
//!
//! **Floods.** When [`DETAILED_MAX`] alerts of one rule and one source are on their way to a recipient, further ones are
//! only counted, so that other alerts are not delayed behind them. The count is sent as one alert. Every alert is still
//! recorded, printed on the console, and listed in the web UI.

use std::collections::{BTreeMap, HashMap};

use aklight_notify::{GROUP_MAX, NOTIFICATIONS_MAX, PendingNotification};
use aklight_rules::alert::Alert;
use aklight_rules::evaluator::quota::SampleSource;
use aklight_rules::{ChangeKind, Severity};

use super::Dispatcher;
use super::reconcile::NeededUpdate;
use crate::alerts::notification_log::{AlertKey, PendingDelivery};
use crate::engine::evaluator::AlertEvaluator;

/// A notification is created this long before it is due, at most. Its record is then usually stored before it is sent,
/// so that a consumer that takes over repeats its reference.
const LEAD_MS_MAX: u64 = 1_000;

/// A description that is older than `group_wait` by more than this is brought up to date before it is sent.
const DESCRIPTION_AGE_MS_MAX: u64 = 5_000;

/// The number of alerts of a flood that are sent with their details. They fill two notifications.
const DETAILED_MAX: usize = 2 * GROUP_MAX;

/// A flood ends after this time without a change, in milliseconds.
const FLOOD_PAUSE_MS: u64 = 10_000;

/// The minimum time between two summaries of a flood that continues, in milliseconds.
const SUMMARY_INTERVAL_MS: u64 = 300_000;

/// The first summary waits this long even without `--group-wait`, so that it counts more than one alert.
const SUMMARY_WAIT_MS: u64 = 1_000;

/// The prefix of the topics of summaries.
pub(super) const FLOODS: &str = "floods/";

pub(super) type Floods = HashMap<FloodKey, Flood>;

/// What the alerts of one flood have in common.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct FloodKey {
    recipient: String,
    rule: String,
    source: String,
}

impl FloodKey {
    fn new(recipient: &str, rule: &str, topic: &str) -> Self {
        Self {
            recipient: recipient.to_owned(),
            rule: rule.to_owned(),
            source: SampleSource::from_topic(topic).name().to_owned(),
        }
    }
}

/// Times are in Unix milliseconds.
pub(super) struct Flood {
    last_change_ms: u64,
    next_summary_ms: u64,
}

impl Dispatcher {
    /// Creates the notifications for what a recipient must receive, if any of it is due.
    pub(super) fn create_notifications(
        &mut self,
        evaluator: &AlertEvaluator,
        recipient: usize,
        updates: Vec<NeededUpdate>,
        now_ms: u64,
    ) {
        let mut resumed = BTreeMap::<u64, Vec<NeededUpdate>>::new();
        let mut new = Vec::new();
        for update in updates {
            match &update.in_doubt {
                Some(pending) if pending.reference.is_some() => {
                    resumed.entry(pending.id).or_default().push(update)
                }
                _ => new.push(update),
            }
        }
        for (id, updates) in &resumed {
            self.detach_others(recipient, *id, updates);
            self.resume_notification(recipient, updates, now_ms);
        }

        let Some(due_ms) = new.iter().map(|update| update.due_ms).min() else {
            return;
        };
        let creation_ms = due_ms.saturating_sub(LEAD_MS_MAX.min(self.group_wait_ms / 2));
        if creation_ms > now_ms {
            self.next_due_ms = self.next_due_ms.min(creation_ms);
            return;
        }

        let mut detailed = self.summarize_floods(recipient, new, due_ms, now_ms);
        detailed.sort_by_key(|update| {
            (
                update.kind == ChangeKind::Resolved,
                std::cmp::Reverse(update.severity),
            )
        });
        // What does not fit is sent when an earlier notification has finished.
        let capacity = NOTIFICATIONS_MAX.saturating_sub(self.outgoing_count(recipient));
        for updates in detailed.chunks(GROUP_MAX).take(capacity) {
            let alerts = updates
                .iter()
                .map(|update| self.describe(evaluator, recipient, update, now_ms))
                .collect();
            self.add_notification(recipient, alerts, updates, due_ms, now_ms);
        }
    }

    /// Returns an alert as a notification reports it, with its current value.
    fn describe(
        &mut self,
        evaluator: &AlertEvaluator,
        recipient: usize,
        update: &NeededUpdate,
        now_ms: u64,
    ) -> Alert {
        let logged = &self.log[&update.key];
        let age_ms = now_ms.saturating_sub(logged.described_ms);
        let is_old = age_ms > self.group_wait_ms + DESCRIPTION_AGE_MS_MAX || logged.alert.late;
        if logged.is_firing() && (is_old || update.kind == ChangeKind::Reminder) {
            self.refresh(evaluator, &update.key, now_ms);
        }
        self.log[&update.key].alert_for(&self.recipients[recipient].id, update.kind)
    }

    /// Takes the alerts that are now held back out of an interrupted notification, whose arrival then says nothing about
    /// them.
    fn detach_others(&mut self, recipient: usize, id: u64, updates: &[NeededUpdate]) {
        for (key, logged) in &mut self.log {
            if let Some(delivery) = logged.deliveries.get_mut(&self.recipients[recipient].id)
                && delivery
                    .pending
                    .as_ref()
                    .is_some_and(|pending| pending.id == id)
                && updates.iter().all(|update| update.key != *key)
            {
                delivery.mark_unknown();
                logged.is_unrecorded = true;
            }
        }
    }

    /// Sends a notification again under its reference, by which a delivery service or a receiver detects a duplicate.
    fn resume_notification(&mut self, recipient: usize, updates: &[NeededUpdate], now_ms: u64) {
        let recipient_id = &self.recipients[recipient].id;
        let alerts = updates
            .iter()
            .map(|update| self.log[&update.key].alert_for(recipient_id, update.kind));
        let pending = updates.first().and_then(|update| update.in_doubt.clone());
        if let Some(PendingDelivery {
            id, reference, sid, ..
        }) = pending
            && let Some(notification) = self.new_notification(id, recipient, alerts.collect())
        {
            let notification = PendingNotification {
                reference: reference.unwrap_or_default(),
                unsent: false,
                sid,
                ..notification
            };
            self.enqueue(recipient, notification, now_ms);
        }
    }

    /// Creates a notification of `alerts`, and notes in the log that it reports `updates`.
    fn add_notification(
        &mut self,
        recipient: usize,
        alerts: Vec<Alert>,
        updates: &[NeededUpdate],
        due_ms: u64,
        now_ms: u64,
    ) {
        let is_summary =
            alerts.first().map(AlertKey::of).as_ref() != updates.first().map(|update| &update.key);
        let id = self.take_notification_id();
        let Some(notification) = self.new_notification(id, recipient, alerts) else {
            return;
        };

        let reference = (!is_summary).then(|| notification.reference(&self.consumer));
        let is_routine = self.is_routine(recipient, &notification);
        for update in updates {
            let logged = self
                .log
                .get_mut(&update.key)
                .expect("updates are for logged alerts");
            let delivery = logged
                .deliveries
                .entry(self.recipients[recipient].id.clone());
            delivery.or_default().pending = Some(PendingDelivery {
                id,
                reference: reference.clone(),
                kind: update.kind,
                sid: None,
            });
            logged.is_unrecorded |= !is_routine;
        }

        self.enqueue(recipient, notification, due_ms);
        self.record_queued(id, None, now_ms);
    }

    /// Creates the summaries that are due, and returns the updates that are not a part of a flood.
    fn summarize_floods(
        &mut self,
        recipient: usize,
        updates: Vec<NeededUpdate>,
        due_ms: u64,
        now_ms: u64,
    ) -> Vec<NeededUpdate> {
        let id = self.recipients[recipient].id.clone();
        // Alertmanager groups alerts itself, and needs each of them.
        if self.notifiers[self.recipients[recipient].channel].is_forwarding {
            return updates;
        }

        let mut counts = HashMap::<FloodKey, usize>::new();
        let sending = self
            .outgoing
            .values()
            .filter(|outgoing| outgoing.recipient == id && outgoing.notification.sid.is_none());
        for alert in sending.flat_map(|outgoing| outgoing.notification.alerts()) {
            *counts
                .entry(FloodKey::new(&id, &alert.rule, &alert.topic))
                .or_default() += 1;
        }

        self.floods.retain(|_, flood| {
            now_ms < flood.next_summary_ms.max(flood.last_change_ms) + FLOOD_PAUSE_MS
        });
        let mut detailed = Vec::new();
        let mut excess = BTreeMap::<FloodKey, Vec<NeededUpdate>>::new();
        for update in updates {
            let key = FloodKey::new(&id, &update.key.rule, &update.key.topic);
            let changed_ms = self.log[&update.key].changed_ms;
            let count = counts.entry(key.clone()).or_default();
            let continues_flood = self.floods.get(&key).is_some_and(|flood| {
                update.kind != ChangeKind::Reminder
                    && changed_ms < flood.last_change_ms + FLOOD_PAUSE_MS
            });
            if *count < DETAILED_MAX && !continues_flood {
                *count += 1;
                detailed.push(update);
                continue;
            }

            let flood = self.floods.entry(key.clone()).or_insert(Flood {
                last_change_ms: 0,
                next_summary_ms: due_ms.max(now_ms + SUMMARY_WAIT_MS),
            });
            flood.last_change_ms = flood.last_change_ms.max(changed_ms);
            excess.entry(key).or_default().push(update);
        }

        for (key, updates) in excess {
            let flood = self.floods.get_mut(&key).expect("it was just inserted");
            if now_ms < flood.next_summary_ms {
                self.next_due_ms = self.next_due_ms.min(flood.next_summary_ms);
            } else {
                flood.next_summary_ms = now_ms + SUMMARY_INTERVAL_MS;
                let summary = summarize(&key, &updates, now_ms);
                self.add_notification(recipient, vec![summary], &updates, now_ms, now_ms);
            }
        }
        detailed
    }
}

fn summarize(key: &FloodKey, updates: &[NeededUpdate], now_ms: u64) -> Alert {
    let FloodKey { rule, source, .. } = key;
    let resolved = updates
        .iter()
        .filter(|update| update.kind == ChangeKind::Resolved)
        .count();
    let fired = updates.len() - resolved;
    let severity = updates
        .iter()
        .map(|update| update.severity)
        .max()
        .unwrap_or(Severity::Warning);
    let text = format!(
        "a flood of alerts from {source}: {fired} more have fired and {resolved} have ended; `aklight alerts list` shows those that fire"
    );
    Alert {
        kind: if fired > 0 {
            ChangeKind::Fired
        } else {
            ChangeKind::Resolved
        },
        value: updates.len() as f64,
        ..Alert::custom(
            rule,
            &format!("{FLOODS}{source}/{now_ms}"),
            severity,
            text,
            now_ms,
        )
    }
}
