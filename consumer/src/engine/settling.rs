//! Updates waiting messages, so that each message describes the current state when it is sent, and each alert is
//! reported once.
//!
//! A message waits for other alerts (`--group-wait`), for the end of a mute or of quiet hours, or in its channel's
//! queue while the delivery service accepts nothing. If its alerts change meanwhile, the message changes too. An alert
//! that fired and ended in that time is removed from the message. An alert that ended and fires again is removed as
//! well, because people already know that it fires. An alert that was muted or acknowledged is not sent. A message that
//! is no longer needed is *withdrawn* and recorded as withdrawn, so that a consumer that takes over does not send it.
//!
//! A message that the delivery service may already have is never changed.

use aklight_common::{Pattern, Topic};
use serde_json::json;

use super::Engine;
use crate::alerts::{Alert, Destination, Notice};
use crate::rules::Kind;

impl Engine {
    /// Looks for an unsent message to `destination` that already contains this alert, and writes the alert's new state
    /// into that message. Returns the unique name (reference) of that message, or `None` if there is no such message.
    pub(super) fn tell_by_waiting(
        &mut self,
        destination: &Destination,
        alert: &Alert,
        now_ms: u64,
    ) -> Option<String> {
        let memory = &self.parts.memory;
        let mut waiting = memory.notices.iter().filter(|notice| {
            let is_kept = self.handed.contains(&notice.id) || self.doubtful.contains(&notice.id);
            notice.destination == *destination && !is_kept
        });
        let (id, reference, alerts) = waiting.find_map(|notice| {
            let alerts = notice.alerts_after(alert)?;
            Some((notice.id, notice.reference(&memory.consumer), alerts))
        })?;
        self.change(id, alerts, now_ms);
        Some(reference)
    }

    /// Removes an alert from the messages that wait to be sent, so that people are not notified of it.
    pub(super) fn withdraw(&mut self, alert: &Alert, now_ms: u64) {
        let waiting = self.parts.memory.notices.iter().filter(|notice| {
            let is_kept = self.handed.contains(&notice.id) || self.doubtful.contains(&notice.id);
            notice.destination != Destination::Console
                && !is_kept
                && notice.alerts().any(|told| told.is_same(alert))
        });
        let others = |notice: &Notice| {
            notice.alerts().filter(|told| !told.is_same(alert)).cloned().collect()
        };
        let changed: Vec<(u64, Vec<Alert>)> =
            waiting.map(|notice| (notice.id, others(notice))).collect();
        for (id, alerts) in changed {
            self.change(id, alerts, now_ms);
        }
    }

    /// Replaces the alerts of a message that was not sent yet. Withdraws the message if `alerts` is empty.
    pub(super) fn change(&mut self, id: u64, alerts: Vec<Alert>, now_ms: u64) {
        let memory = &mut self.parts.memory;
        let Some(notice) = memory.notices.iter_mut().find(|notice| notice.id == id) else { return };
        self.unwritten.soon();
        if let Some(changed) = notice.telling(alerts, &memory.consumer) {
            *notice = changed;
            return;
        }
        self.report(id, "withdrawn", json!({}), now_ms);
        self.handed.remove(&id);
        self.parts.memory.strike(id);
    }

    /// Checks the messages that are due. Removes an alert from its message if the alert was acknowledged or muted while
    /// the message waited, or if quiet hours now apply to the alert. When the mute or the quiet hours end, the alert is
    /// sent if it is still current.
    pub(super) fn leave_in_peace(&mut self, now_ms: u64) {
        let waits = |id: &u64| !self.handed.contains(id) && !self.doubtful.contains(id);
        let notices = self.parts.memory.notices.iter();
        let due = notices.filter(|notice| {
            notice.destination != Destination::Console
                && notice.due_ms <= now_ms
                && waits(&notice.id)
        });
        let mut left: Vec<Alert> = Vec::new();
        for notice in due.cloned().collect::<Vec<_>>() {
            let (wanted, unwanted): (Vec<_>, Vec<_>) =
                notice.alerts().cloned().partition(|alert| self.is_wanted(alert, now_ms));
            if unwanted.is_empty() {
                continue;
            }
            self.change(notice.id, wanted, now_ms);
            for alert in unwanted {
                if !alert.reason.is_empty() {
                    self.tell_later(&notice, &alert, now_ms);
                }
                if !left.iter().any(|known| known.is_same(&alert)) {
                    left.push(alert);
                }
            }
        }
        for alert in left {
            self.withhold(&alert, now_ms);
        }
    }

    fn is_wanted(&self, alert: &Alert, now_ms: u64) -> bool {
        let people = self.people(&alert.rule, &alert.topic, now_ms);
        if alert.is_test() {
            return true;
        }
        let is_seen_to = people.acknowledged_by.is_some() && alert.kind != Kind::Resolved;
        !is_seen_to && self.withheld_until_ms(&people, alert.severity, now_ms).is_none()
    }

    /// Schedules a message about an alert. It is sent once the alert is no longer muted and the quiet hours are over.
    /// This is needed only if the topic gets no more samples, because otherwise a later sample triggers the message.
    fn tell_later(&mut self, notice: &Notice, alert: &Alert, now_ms: u64) {
        let people = self.people(&alert.rule, &alert.topic, now_ms);
        let until_ms = self.withheld_until_ms(&people, alert.severity, now_ms);
        let due_ms = until_ms.unwrap_or(now_ms).saturating_add(self.parts.group_wait_ms);
        let Notice { destination, fallback, .. } = notice.clone();
        self.enqueue(destination, alert, fallback, due_ms, now_ms);
    }

    /// Marks a notification about `alert` as not sent, so that the next sample triggers it again. The mark is also
    /// stored at the broker, in case another consumer takes over from this one.
    fn withhold(&mut self, alert: &Alert, now_ms: u64) {
        let (Ok(topic), Ok(pattern)) = (Topic::new(&alert.topic), Pattern::new(&alert.topic))
        else {
            return;
        };
        match alert.kind {
            Kind::Reminder => self.parts.book.owe_reminder(&alert.rule, &topic),
            _ => self.parts.book.withhold(&alert.rule, &topic),
        }
        match alert.kind {
            Kind::Resolved => self.announce(alert, now_ms),
            _ => self.restate(&alert.rule, &pattern, now_ms),
        }
    }
}
