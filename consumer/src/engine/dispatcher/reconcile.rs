//! Compares what each recipient should know of each alert with what it has received.

use std::collections::{BTreeSet, HashMap};

use aklight_rules::alert::{Alert, AlertHandlingState};
use aklight_rules::container::CHANNELS;
use aklight_rules::inhibition::Inhibitor;
use aklight_rules::routing::select_channels;
use aklight_rules::{ChangeKind, Rule, Severity};

use super::{DirtyState, Dispatcher, Recipient};
use crate::alerts::notification_log::{
    AlertKey, Delivery, LoggedAlert, NotifiedState, PendingDelivery,
};
use crate::engine::evaluator::AlertEvaluator;

/// The time between two reminders of a critical alert, unless its rule or its channel has another.
const CRITICAL_REPEAT_MS: u64 = 12 * 3_600_000;

/// How often Alertmanager gets a firing alert, which expires there. Prometheus has the same interval.
const FORWARD_REPEAT_MS: u64 = 60_000;

/// The shortest time between two notifications that only find out whether a channel works again.
const PROBE_WAIT_MS: u64 = 60_000;

/// How long a change that late samples have caused waits for a timely one. The spool of a host is read in less.
const LATE_WAIT_MS: u64 = 60_000;

/// A resolution that has not arrived within this time is of no more use.
const RESOLUTION_AGE_MS_MAX: u64 = 7 * 86_400_000;

/// Whether this is the alert that a channel fails. It goes to every channel whatever the selectors and silences are. In
/// that way the failing channel is also tried when nothing else is sent, so that its recovery is noticed.
pub(super) fn is_about_channel(alert: &Alert) -> bool {
    alert.rule == "channel-failing" && alert.topic.starts_with(CHANNELS)
}

/// Something that a recipient must receive.
pub(super) struct NeededUpdate {
    pub key: AlertKey,
    pub kind: ChangeKind,
    pub severity: Severity,
    /// When it should be sent, in Unix milliseconds.
    pub due_ms: u64,
    /// The notification that may have reported it before a restart, a takeover or a change of the channel.
    pub in_doubt: Option<PendingDelivery>,
}

/// The alerts that a recipient lacks because their notifications have failed.
pub(super) struct UndeliveredAlerts {
    pub count: usize,
    pub reason: String,
}

/// The result of one comparison.
struct Differences {
    /// For each recipient.
    needed: Vec<Vec<NeededUpdate>>,
    /// The ids of the notifications that say something that no longer holds, or that must no longer be sent.
    outdated: BTreeSet<u64>,
    undelivered: HashMap<String, UndeliveredAlerts>,
    next_due_ms: u64,
}

impl Dispatcher {
    /// Records changes of silences and inhibition, and creates the notifications that are due.
    pub(in crate::engine) fn reconcile(&mut self, evaluator: &AlertEvaluator, now_ms: u64) {
        self.settle_interrupted();
        self.remove_finished(evaluator, now_ms);
        self.update_handling(evaluator, now_ms);
        let mut differences = self.compare(evaluator, now_ms);
        let has_withdrawn = self.withdraw(&differences.outdated, now_ms);
        let was_lacking = std::mem::replace(
            &mut self.undelivered,
            std::mem::take(&mut differences.undelivered),
        );
        // Both decide what else a recipient needs.
        if has_withdrawn || was_lacking.len() != self.undelivered.len() {
            differences = self.compare(evaluator, now_ms);
            self.undelivered = differences.undelivered;
        }

        self.forget_failures();
        self.next_due_ms = differences.next_due_ms;
        for (recipient, updates) in differences.needed.into_iter().enumerate() {
            self.create_notifications(evaluator, recipient, updates, now_ms);
        }
        self.print_reminders(evaluator, now_ms);
        self.refresh_due(evaluator, now_ms);
        self.record_log();
    }

    /// Removes the alerts that nobody waits for. One whose rule was removed ends without a notification, because the
    /// problem may still exist.
    fn remove_finished(&mut self, evaluator: &AlertEvaluator, now_ms: u64) {
        let is_waiting = |(id, delivery): (&String, &Delivery)| {
            (delivery.notified != NotifiedState::Ok || delivery.pending.is_some())
                && self.recipients.iter().any(|recipient| recipient.id == *id)
        };
        let is_finished = |logged: &LoggedAlert| {
            if logged.is_firing() {
                return !evaluator
                    .state_of(&logged.alert)
                    .is_some_and(|state| state.is_firing());
            }
            now_ms.saturating_sub(logged.changed_ms) > RESOLUTION_AGE_MS_MAX
                || !logged.deliveries.iter().any(is_waiting)
        };

        let finished = self.log.iter().filter(|(_, logged)| is_finished(logged));
        let keys: Vec<_> = finished.map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.remove_from_log(&key);
        }
    }

    /// Finds the silence and the inhibition of each alert, and records a firing one again if they have changed.
    fn update_handling(&mut self, evaluator: &AlertEvaluator, now_ms: u64) {
        let causes = (self.log.values())
            .filter(|logged| logged.is_firing() && !evaluator.has_recovered(&logged.alert))
            .map(|logged| &logged.alert);
        let inhibitor = Inhibitor::new(&self.inhibit_rules, causes);
        let silences = self.silences.active(now_ms);

        let mut changed = Vec::new();
        for logged in self.log.values_mut() {
            let alert = &logged.alert;
            let inhibited_by = if is_about_channel(alert) {
                None
            } else {
                inhibitor.inhibited_by(&alert.labels)
            };
            let handling = AlertHandlingState {
                silenced_until_ms: silences.until_ms(alert),
                inhibited_by: inhibited_by.map(str::to_owned),
                has_no_data: evaluator.has_no_data(alert),
                ..logged.handling.clone()
            };

            // Readers of the record see for themselves that the end of a silence has passed.
            let before = std::mem::replace(&mut logged.handling, handling);
            let recorded = AlertHandlingState {
                silenced_until_ms: before
                    .silenced_until_ms
                    .filter(|until_ms| *until_ms > now_ms),
                ..before
            };
            if logged.is_firing() && logged.handling != recorded {
                changed.push((
                    evaluator.describe_now(alert, now_ms),
                    logged.handling.clone(),
                ));
            }
        }

        for (alert, handling) in changed {
            self.record_alert(evaluator, &alert, &handling);
            self.mark_dirty(DirtyState::Dirty);
        }
    }

    fn compare(&self, evaluator: &AlertEvaluator, now_ms: u64) -> Differences {
        let mut differences = Differences {
            needed: self.recipients.iter().map(|_| Vec::new()).collect(),
            outdated: self.orphaned_notifications(),
            undelivered: HashMap::new(),
            next_due_ms: u64::MAX,
        };
        for (key, logged) in &self.log {
            let rule = evaluator.rule_of(&logged.alert);
            let selected = self.selected_recipients(logged, rule);
            let is_held = logged.handling.silenced_until_ms.is_some()
                || logged.handling.inhibited_by.is_some()
                || (evaluator.is_late(&logged.alert) && now_ms < logged.changed_ms + LATE_WAIT_MS);

            for (index, recipient) in self.recipients.iter().enumerate() {
                let delivery = logged.deliveries.get(&recipient.id);
                let notified = delivery
                    .map(|delivery| delivery.notified)
                    .unwrap_or_default();
                let mut update = None;
                // In Alertmanager, an alert that is not repeated would resolve.
                let is_forwarded = self.notifiers[recipient.channel].is_forwarding
                    && notified != NotifiedState::Ok
                    && delivery.is_some_and(|delivery| delivery.unreported_text.is_empty());
                if (!is_held || is_forwarded) && (selected[index] || !logged.is_firing()) {
                    let repeat_ms = self.repeat_ms(evaluator, logged, rule, recipient);
                    update = self.needed_update(logged, notified, recipient, repeat_ms);
                }
                self.add_difference(&mut differences, key, logged, index, update, now_ms);
            }
        }
        differences
    }

    /// Returns what a recipient that may get an alert must receive next, and when.
    fn needed_update(
        &self,
        logged: &LoggedAlert,
        notified: NotifiedState,
        recipient: &Recipient,
        repeat_ms: Option<u64>,
    ) -> Option<(ChangeKind, u64)> {
        let change_due_ms = logged.group_start_ms().saturating_add(self.group_wait_ms);
        if !logged.is_firing() {
            return (notified != NotifiedState::Ok)
                .then_some((ChangeKind::Resolved, change_due_ms));
        }

        // The alerts that it lacks show as well when it works again, and it should not first get one that is over.
        let delivery = logged.deliveries.get(&recipient.id);
        if self.is_about_recipient(&logged.alert, recipient)
            && self.undelivered.contains_key(&recipient.id)
            && delivery.is_some_and(|delivery| delivery.failure.is_some())
        {
            return None;
        }

        let is_acknowledged = logged.handling.acknowledged_by.is_some()
            && !self.notifiers[recipient.channel].is_forwarding;
        match notified {
            NotifiedState::Firing(ms) if self.needs_probe(recipient, &logged.alert) => {
                Some((ChangeKind::Reminder, ms.saturating_add(PROBE_WAIT_MS)))
            }
            NotifiedState::Firing(ms) if !is_acknowledged => {
                Some((ChangeKind::Reminder, ms.saturating_add(repeat_ms?)))
            }
            NotifiedState::Firing(_) => None,
            _ if is_acknowledged && !is_about_channel(&logged.alert) => None,
            NotifiedState::Ok | NotifiedState::Unknown => Some((ChangeKind::Fired, change_due_ms)),
        }
    }

    /// Whether this is the alert that the recipient's own channel fails.
    fn is_about_recipient(&self, alert: &Alert, recipient: &Recipient) -> bool {
        let name = &self.notifiers[recipient.channel].route.name;
        is_about_channel(alert) && alert.topic.rsplit('/').next() == Some(name)
    }

    /// Whether a recipient fails, and only the alert about that is left with which it can be tried.
    fn needs_probe(&self, recipient: &Recipient, alert: &Alert) -> bool {
        self.is_about_recipient(alert, recipient)
            && self.last_errors.contains_key(&recipient.id)
            && !self.undelivered.contains_key(&recipient.id)
    }

    /// Forgets the failures of the recipients that work and lack nothing, so that a restart does not report them again.
    fn forget_failures(&mut self) {
        for logged in self.log.values_mut() {
            for (id, delivery) in &mut logged.deliveries {
                let is_working =
                    !self.last_errors.contains_key(id) && !self.undelivered.contains_key(id);
                if is_working && delivery.pending.is_none() && delivery.failure.take().is_some() {
                    logged.is_unrecorded = true;
                }
            }
        }
    }

    /// Compares what a recipient needs with what is on its way to it.
    fn add_difference(
        &self,
        differences: &mut Differences,
        key: &AlertKey,
        logged: &LoggedAlert,
        index: usize,
        update: Option<(ChangeKind, u64)>,
        now_ms: u64,
    ) {
        let recipient = &self.recipients[index];
        let delivery = logged.deliveries.get(&recipient.id);
        let failure = delivery.and_then(|delivery| delivery.failure.as_ref());
        let pending = delivery.and_then(|delivery| delivery.pending.as_ref());
        if let Some(failure) = failure
            && update.is_some()
            && !is_about_channel(&logged.alert)
        {
            let undelivered = differences.undelivered.entry(recipient.id.clone());
            let reason = failure.reason.clone();
            undelivered
                .or_insert(UndeliveredAlerts { count: 0, reason })
                .count += 1;
        }

        let mut update = update;
        let mut in_doubt = None;
        match pending {
            Some(pending) if self.outgoing.contains_key(&pending.id) && pending.sid.is_none() => {
                if update.map(|(kind, _)| kind) != Some(pending.kind) {
                    differences.outdated.insert(pending.id);
                }
                return;
            }
            Some(pending) if !self.outgoing.contains_key(&pending.id) => {
                let is_current = (pending.kind == ChangeKind::Resolved) != logged.is_firing();
                let is_needed = pending.sid.is_some() || update.is_some();
                if is_current && is_needed {
                    update = Some((pending.kind, now_ms));
                    in_doubt = Some(pending.clone());
                }
            }
            _ => {}
        }

        let Some((kind, due_ms)) = update else { return };
        let retry_ms = failure.map_or(0, |failure| failure.retry_ms);
        if retry_ms > now_ms || (kind == ChangeKind::Reminder && due_ms > now_ms) {
            differences.next_due_ms = differences.next_due_ms.min(due_ms.max(retry_ms));
            return;
        }
        differences.needed[index].push(NeededUpdate {
            key: key.clone(),
            kind,
            severity: logged.alert.severity,
            due_ms,
            in_doubt,
        });
    }

    /// Returns, for each recipient, whether it gets the alert while that fires.
    pub(super) fn selected_recipients(
        &self,
        logged: &LoggedAlert,
        rule: Option<&Rule>,
    ) -> Vec<bool> {
        if is_about_channel(&logged.alert) {
            return vec![true; self.recipients.len()];
        }

        let routes = self.routes();
        let notify = rule.and_then(|rule| rule.notify.as_deref());
        let channels = select_channels(&routes, notify, &logged.alert);
        let mut selected = vec![false; self.recipients.len()];
        let lacks_alert = |recipient: &Recipient| {
            let delivery = logged.deliveries.get(&recipient.id);
            !delivery.is_some_and(|delivery| matches!(delivery.notified, NotifiedState::Firing(_)))
                && (delivery.is_some_and(|delivery| delivery.failure.is_some())
                    || self.last_errors.contains_key(&recipient.id))
        };

        // Selects the recipients of some channels. Returns whether one of them fails, or `None` if there are none.
        let mut select = |is_chosen: &dyn Fn(usize) -> bool| {
            let mut has_failure = None;
            for (index, recipient) in self.recipients.iter().enumerate() {
                if !is_chosen(recipient.channel) {
                    continue;
                }
                // Two channels may have the same recipient, who needs only one that works.
                let mut others = self.recipients.iter().zip(&selected);
                if !others.any(|(other, is_selected)| {
                    *is_selected
                        && other.destination == recipient.destination
                        && !lacks_alert(other)
                }) {
                    selected[index] = true;
                    has_failure = has_failure.max(Some(lacks_alert(recipient)));
                }
            }
            has_failure
        };

        let mut needs_fallback = select(&|channel| channels[channel]) == Some(true);
        for name in rule.iter().flat_map(|rule| &rule.fallback) {
            if needs_fallback {
                let is_named =
                    |channel: usize| !channels[channel] && routes[channel].has_name(name);
                needs_fallback = select(&is_named) != Some(false);
            }
        }
        selected
    }

    /// Returns the time between two reminders. There are none while the consumer cannot know that the alert still fires.
    fn repeat_ms(
        &self,
        evaluator: &AlertEvaluator,
        logged: &LoggedAlert,
        rule: Option<&Rule>,
        recipient: &Recipient,
    ) -> Option<u64> {
        let notifier = &self.notifiers[recipient.channel];
        if notifier.is_forwarding {
            return Some(FORWARD_REPEAT_MS);
        }

        evaluator.receiving_since_ms?;
        let default_ms =
            (logged.alert.severity == Severity::Critical).then_some(CRITICAL_REPEAT_MS);
        rule?.repeat_ms.or(notifier.route.repeat_ms).or(default_ms)
    }

    /// Shows the alerts of rules with `repeat` on the console again. Silences do not apply to it.
    fn print_reminders(&mut self, evaluator: &AlertEvaluator, now_ms: u64) {
        if evaluator.receiving_since_ms.is_none() {
            return;
        }

        for logged in self.log.values_mut() {
            let Some(rule) = evaluator.rule_of(&logged.alert) else {
                continue;
            };
            let is_open = logged.is_firing() && logged.handling.acknowledged_by.is_none();
            let Some(repeat_ms) = rule.repeat_ms else {
                continue;
            };
            if !is_open || !rule.prints() || logged.handling.has_no_data {
                continue;
            }

            if now_ms.saturating_sub(logged.printed_ms) >= repeat_ms {
                logged.printed_ms = now_ms;
                self.unprinted.push(Alert {
                    kind: ChangeKind::Reminder,
                    ..evaluator.describe_now(&logged.alert, now_ms)
                });
                self.dirty = DirtyState::Urgent;
            }
            self.next_due_ms = self
                .next_due_ms
                .min(logged.printed_ms.saturating_add(repeat_ms));
        }
    }
}
