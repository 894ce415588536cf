//! Acknowledgements, mutes and quiet hours.
//!
//! If an alert changes while it is muted or in quiet hours, the change is suppressed: it is recorded and printed as
//! usual, but no notification is sent. The rule's state machine is informed that users were not notified, so it reports
//! the change again with each sample while the alert stays in its new state. A notification is sent once the mute or
//! the quiet hours have ended. Reminders are suppressed in the same way.
//!
//! No more samples will come if the container or the rule was removed. In that case, the resolved notification is
//! stored, and waits until the mute or the quiet hours end. It is sent earlier if a user removes the mute.

use aklight_common::{Pattern, Topic};
use aklight_rules::alert::Alert;
use aklight_rules::{ChangeKind, Container, QuietHours};
use tracing::{info, warn};

use crate::alerts::actions::MUTES_MAX;
use crate::alerts::{AlertAcknowledgement, ConsumerState, Mute};

/// Everything that keeps users from being notified of an alert.
pub(in crate::engine) struct Suppressions {
    pub quiet_hours: Option<QuietHours>,
    mutes: Vec<Mute>,
    acknowledged: Vec<AlertAcknowledgement>,
}

impl Suppressions {
    pub(super) fn new(quiet_hours: Option<QuietHours>, state: &mut ConsumerState) -> Self {
        let mutes = std::mem::take(&mut state.mutes);
        Self {
            quiet_hours,
            mutes,
            acknowledged: std::mem::take(&mut state.acknowledged),
        }
    }

    pub(super) fn save(&self, state: &mut ConsumerState) {
        state.mutes.clone_from(&self.mutes);
        state.acknowledged.clone_from(&self.acknowledged);
    }

    /// Removes all mutes and acknowledgements.
    pub(super) fn clear(&mut self) {
        self.mutes.clear();
        self.acknowledged.clear();
    }

    pub fn mutes(&self) -> &[Mute] {
        &self.mutes
    }

    /// Adds a mute. Returns its rule name and its topic pattern, or `None` if it has expired or there are too many.
    pub fn mute(&mut self, mute: Mute, now_ms: u64) -> Option<(String, Pattern)> {
        if mute.until_ms <= now_ms {
            return None;
        }
        self.mutes
            .retain(|other| (&other.rule, &other.pattern) != (&mute.rule, &mute.pattern));
        if self.mutes.len() >= MUTES_MAX {
            warn!("there are already {MUTES_MAX} mutes: this one is ignored; remove some");
            return None;
        }

        info!(rule = mute.rule, topics = %mute.pattern, by = mute.by, "muted");
        let affected = (mute.rule.clone(), mute.pattern.clone());
        self.mutes.push(mute);
        Some(affected)
    }

    /// Removes a mute. If `pattern` is a single topic, removes every mute that applies to `rule` for that topic, even a
    /// mute that also covers other topics.
    pub fn unmute(&mut self, rule: &str, pattern: &Pattern) {
        let covers = |mute: &Mute| {
            pattern
                .as_literal()
                .is_some_and(|topic| mute.covers(rule, topic))
        };
        self.mutes
            .retain(|mute| (mute.rule.as_str(), &mute.pattern) != (rule, pattern) && !covers(mute));
    }

    /// Removes the mutes that have expired. Returns whether there were any.
    pub fn expire_mutes(&mut self, now_ms: u64) -> bool {
        let before = self.mutes.len();
        self.mutes.retain(|mute| mute.until_ms > now_ms);
        self.mutes.len() < before
    }

    pub fn acknowledge(&mut self, rule: &str, topic: &Topic, by: &str) {
        self.remove_acknowledgement(rule, topic);
        self.acknowledged.push(AlertAcknowledgement {
            rule: rule.to_owned(),
            topic: topic.clone(),
            by: by.to_owned(),
        });
    }

    pub(super) fn remove_acknowledgement(&mut self, rule: &str, topic: &Topic) {
        self.acknowledged
            .retain(|acknowledged| acknowledged.rule != rule || acknowledged.topic != *topic);
    }

    /// Moves the acknowledgements of a container's alerts to its new name. Mutes are copied instead of moved, so they
    /// also apply to any container that takes the old name.
    pub(super) fn rename(&mut self, from: &Container, to: &Container) {
        for acknowledged in &mut self.acknowledged {
            if let Some(topic) = from.renamed(&acknowledged.topic, to) {
                acknowledged.topic = topic;
            }
        }

        let renamed = |mute: &Mute| {
            Some(Mute {
                pattern: to.rename_in_pattern(&mute.pattern, from)?,
                ..mute.clone()
            })
        };
        let copies: Vec<_> = self.mutes.iter().filter_map(renamed).collect();
        let room = MUTES_MAX.saturating_sub(self.mutes.len());
        self.mutes.extend(copies.into_iter().take(room));
    }

    pub(super) fn acknowledged_by(&self, alert: &Alert) -> Option<&str> {
        self.acknowledged
            .iter()
            .find(|acknowledged| {
                acknowledged.rule == alert.rule && acknowledged.topic.as_str() == alert.topic
            })
            .map(|acknowledged| acknowledged.by.as_str())
    }

    /// Returns the time at which the last mute of an alert expires.
    pub(super) fn muted_until_ms(&self, alert: &Alert, now_ms: u64) -> Option<u64> {
        self.mutes
            .iter()
            .filter(|mute| mute.covers(&alert.rule, &alert.topic))
            .map(|mute| mute.until_ms)
            .filter(|until_ms| *until_ms > now_ms)
            .max()
    }

    /// Returns the time until which a mute or the quiet hours suppress the notifications about an alert.
    pub(super) fn until_ms(&self, alert: &Alert, now_ms: u64) -> Option<u64> {
        let quiet_ms = self
            .quiet_hours
            .as_ref()
            .and_then(|quiet_hours| quiet_hours.until_ms(alert.severity, now_ms));
        quiet_ms.max(self.muted_until_ms(alert, now_ms))
    }

    /// Returns whether users may be notified of an alert now.
    pub(super) fn allow(&self, alert: &Alert, now_ms: u64) -> bool {
        let is_acknowledged =
            alert.kind != ChangeKind::Resolved && self.acknowledged_by(alert).is_some();
        alert.is_test() || (!is_acknowledged && self.until_ms(alert, now_ms).is_none())
    }
}
