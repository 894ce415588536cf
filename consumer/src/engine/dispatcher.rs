//! Reports alert transitions: prints them on the console, sends notifications, and stores alert events at the broker.
//!
//! Each notification and alert event is written to the state file before it is sent: see module `alerts`.
//!
//! **Grouping.** A notification waits for `group_wait` before it is sent. Alerts that fire meanwhile for the same
//! destination are added to it. The console does not wait. A flood becomes a summary (`floods`).
//!
//! **Coalescing.** A notification describes the state at the time when it is sent. If its alerts change while it waits,
//! it changes too. An alert that fired and resolved in that time is removed from it. An alert that resolved and fires
//! again is removed as well, because users already know that it fires. An alert that was muted or acknowledged is not
//! sent. A notification that is no longer needed is recorded as *withdrawn*, so that a consumer that takes over does
//! not send it. A notification that the delivery service may already have is never changed.
//!
//! **Fallback.** If a channel does not deliver an alert, another channel reports it. That channel also reports the
//! resolution, even if the rule's own channel works again by then. The alert's record lists these channels, so that
//! they are still known after another consumer takes over.

mod event_queue;
mod floods;
mod suppressions;

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::io;

use aklight_app::format::format_time;
use aklight_common::{Pattern, Topic};
use event_queue::AlertEventQueue;
use serde_json::{Value, json};
use suppressions::Suppressions;
use tokio::sync::mpsc;
use tracing::{error, info, warn};

use super::NotifierHandle;
use super::evaluator::AlertEvaluator;
use super::failover::{AlertRecord, DeliveryLog, PredecessorState};
use crate::alerts::state::{FALLBACKS_MAX, FallbackDelivery, GROUP_MAX, NOTIFICATIONS_MAX};
use crate::alerts::{
    Alert, AlertEvent, AlertHandlingState, ConsumerState, DeadLetter, DeadLetterFile, Destination,
    PendingNotification, describe,
};
use crate::notify::console::Console;
use crate::notify::render::banner;
use crate::notify::sender::{DeliveryEvent, SendRequest};
use crate::rules::state_machine::AlertInstanceState;
use crate::rules::{
    AlertTransition, ChangeKind, Channel, Container, NotifyScope, QuietHours, Rule,
};
use crate::status::NotificationIds;

/// Where the dispatcher sends notifications and alert events. [`EngineParts`](super::EngineParts) describes the fields.
pub(super) struct DispatcherOutputs {
    pub(super) console: Console,
    pub(super) notifiers: Vec<NotifierHandle>,
    pub(super) alert_events: mpsc::Sender<AlertEvent>,
    pub(super) dead_letter_file: DeadLetterFile,
}

/// Whether the dispatcher's state has changed since the last checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DirtyState {
    Clean,
    /// The changes must be written to the state file within seconds.
    Dirty,
    /// The changes must be written at once, because users are notified of them only afterwards.
    Urgent,
}

/// The notifications and alert events that are not delivered yet, and what decides when they are sent.
pub(super) struct Dispatcher {
    pub(super) suppressions: Suppressions,
    pub(super) events: AlertEventQueue,
    /// The id of the consumer.
    consumer: String,
    console: Console,
    logged_console_error: bool,
    notifiers: Vec<NotifierHandle>,
    dead_letter_file: DeadLetterFile,
    group_wait_ms: u64,
    notifications: Vec<PendingNotification>,
    floods: floods::Floods,
    next_notification_id: u64,
    /// The ids of the notifications that were passed to a sender task and are neither delivered nor abandoned yet.
    in_flight: HashSet<u64>,
    /// The ids of the notifications that an earlier run, or another consumer with the same id, may already have sent.
    in_doubt: HashSet<u64>,
    /// The fallback channels that have reported alerts.
    fallbacks: VecDeque<FallbackDelivery>,
    /// False while another consumer with the same id may be active. Nothing is sent then.
    is_active: bool,
    dirty: DirtyState,
}

impl Dispatcher {
    /// Creates an inactive dispatcher, and takes its part of the state of the last run.
    pub(super) fn new(
        outputs: DispatcherOutputs,
        quiet_hours: Option<QuietHours>,
        group_wait_ms: u64,
        state: &mut ConsumerState,
    ) -> Self {
        let DispatcherOutputs {
            console,
            notifiers,
            alert_events,
            dead_letter_file,
        } = outputs;
        let notifications = std::mem::take(&mut state.notifications);
        Self {
            suppressions: Suppressions::new(quiet_hours, state),
            events: AlertEventQueue::new(alert_events, state),
            consumer: state.consumer.clone(),
            console,
            logged_console_error: false,
            notifiers,
            dead_letter_file,
            group_wait_ms,
            floods: floods::Floods::new(),
            in_flight: HashSet::new(),
            in_doubt: notifications
                .iter()
                .filter(|it| !it.unsent)
                .map(|it| it.id)
                .collect(),
            notifications,
            next_notification_id: state.next_notification_id,
            fallbacks: std::mem::take(&mut state.fallbacks),
            is_active: false,
            dirty: DirtyState::Clean,
        }
    }

    /// Copies the dispatcher's part of the state into `state`.
    pub(super) fn save(&self, state: &mut ConsumerState) {
        self.suppressions.save(state);
        self.events.save(state);
        state.notifications.clone_from(&self.notifications);
        state.next_notification_id = self.next_notification_id;
        state.fallbacks.clone_from(&self.fallbacks);
    }

    /// Allows sending. Returns false if it was allowed already.
    pub(super) fn activate(&mut self) -> bool {
        let was_active = std::mem::replace(&mut self.is_active, true);
        let notifications = self.notifications.len();
        if !was_active && notifications > 0 {
            info!(
                notifications,
                "sending the pending notifications of the previous run"
            );
        }
        !was_active
    }

    pub(super) fn consumer(&self) -> &str {
        &self.consumer
    }

    /// Returns the channels that are configured.
    pub(super) fn channels(&self) -> Vec<Channel> {
        let notifiers = self.notifiers.iter().map(|notifier| notifier.channel);
        std::iter::once(Channel::Console).chain(notifiers).collect()
    }

    /// Replaces the channels. The notifications that an ended sender task had are dispatched again.
    pub(super) fn replace_notifiers(&mut self, notifiers: Vec<NotifierHandle>) {
        let is_running = |old: &NotifierHandle| {
            notifiers
                .iter()
                .any(|it| it.requests.same_channel(&old.requests))
        };
        let interrupted = self.notifications.iter().filter(|it| {
            self.in_flight.contains(&it.id)
                && !self.notifier(&it.destination).is_some_and(is_running)
        });
        for id in interrupted.map(|it| it.id).collect::<Vec<_>>() {
            self.in_flight.remove(&id);
            self.in_doubt.insert(id);
        }
        self.notifiers = notifiers;
    }

    pub(super) fn pending_count(&self) -> usize {
        self.notifications.len()
    }

    pub(super) fn notification_ids(&self) -> NotificationIds {
        let pending = self.notifications.iter().map(|it| it.id).collect();
        NotificationIds {
            next: self.next_notification_id,
            pending,
        }
    }

    pub(super) fn has_due(&self, now_ms: u64) -> bool {
        self.notifications
            .iter()
            .any(|it| it.due_ms <= now_ms && !self.in_flight.contains(&it.id))
    }

    pub(super) fn is_busy(&self) -> bool {
        self.is_active && !(self.in_flight.is_empty() && self.events.is_empty())
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.dirty == DirtyState::Urgent
    }

    pub(super) fn is_dirty(&self) -> bool {
        self.dirty != DirtyState::Clean
    }

    /// Returns whether the state has changed since the last call.
    pub(super) fn take_dirty(&mut self) -> bool {
        std::mem::replace(&mut self.dirty, DirtyState::Clean) != DirtyState::Clean
    }

    fn mark_dirty(&mut self, dirty: DirtyState) {
        self.dirty = self.dirty.max(dirty);
    }

    /// Writes to the console. A failure is logged once, and the other channels continue to work.
    pub(super) fn print(&mut self, write: impl FnOnce(&mut Console) -> io::Result<()>) {
        if let Err(error) = write(&mut self.console)
            && !std::mem::replace(&mut self.logged_console_error, true)
        {
            warn!(%error, "the console output cannot be written");
        }
    }

    /// Queues the notifications and the alert event that a transition causes.
    pub(super) fn on_transition(
        &mut self,
        evaluator: &mut AlertEvaluator,
        transition: &AlertTransition,
        now_ms: u64,
    ) {
        let AlertTransition {
            rule,
            topic,
            change,
        } = transition;
        let alert = evaluator.build_alert(transition, now_ms);

        // Once an alert is acknowledged, users get no reminders of it. They also get no `Fired` notification that was
        // delayed by a mute or by quiet hours. Such a notification has the scope `AllButConsole`.
        let is_repeat = alert.kind == ChangeKind::Reminder
            || (alert.kind == ChangeKind::Fired && change.scope == NotifyScope::AllButConsole);
        if is_repeat && self.suppressions.acknowledged_by(&alert).is_some() {
            if alert.kind == ChangeKind::Fired {
                evaluator.mark_suppressed(&alert);
            }
            return;
        }

        let is_notifiable = banner(alert.kind).is_some();
        let mut should_send = is_notifiable && change.scope != NotifyScope::ConsoleOnly;
        let mut not_before_ms = now_ms;
        if should_send && let Some(until_ms) = self.suppressions.until_ms(&alert, now_ms) {
            if change.reason.is_some() {
                // The alert ended because its rule was removed or its samples stopped. No later sample will trigger the
                // notification again, so it is delayed instead of dropped.
                not_before_ms = until_ms;
            } else {
                should_send = false;
                evaluator.mark_suppressed(&alert);
            }
        }

        let should_print = is_notifiable && change.scope != NotifyScope::AllButConsole;
        if should_print && rule.notifies(Channel::Console) {
            self.add_immediate(Destination::Console, &alert);
        }
        if alert.kind == ChangeKind::Fired && !is_repeat {
            // A fallback channel that has not reported the previous resolution yet is kept.
            self.fallbacks.retain(|it| !it.matches(&alert) || !it.ended);
        }

        if should_send {
            self.notify_channels(evaluator, rule, &alert, not_before_ms, now_ms);
            if alert.kind == ChangeKind::Resolved {
                self.resolve_via_fallbacks(evaluator, rule, &alert, not_before_ms, now_ms);
            }
        }

        let is_cancelled = alert.kind == ChangeKind::Cancelled && change.reason.is_some();
        if is_cancelled {
            self.withdraw(&alert, now_ms);
        }

        // For a delayed notification (`NotifyScope::AllButConsole`), the alert is already stored at the broker. It is
        // stored again only if users are notified now, so that a consumer that takes over knows that they were.
        if (change.scope != NotifyScope::AllButConsole || should_send)
            && alert.kind != ChangeKind::Reminder
        {
            self.publish_alert(evaluator, &alert, now_ms);
        }

        if is_cancelled || alert.kind == ChangeKind::Resolved {
            self.suppressions.remove_acknowledgement(&rule.name, topic);
        }
        self.mark_dirty(if should_print || should_send {
            DirtyState::Urgent
        } else {
            DirtyState::Dirty
        });
    }

    /// Sends a test notification by every channel, or by the one called `name`. Its status is recorded like that of any other
    /// notification. It is not grouped with alerts, because a user is waiting for it.
    pub(super) fn test_channels(&mut self, by: &str, name: Option<&str>, now_ms: u64) {
        let alert = Alert::test(&self.consumer, by, now_ms);
        self.add_immediate(Destination::Console, &alert);
        let is_named = |to: &Destination| {
            let mut named = self
                .notifiers
                .iter()
                .filter(|it| name.is_none_or(|name| it.name == name));
            named.any(|it| it.destinations.contains(to))
        };
        for destination in self
            .destinations(|_| true)
            .into_iter()
            .filter(is_named)
            .collect::<Vec<_>>()
        {
            let id = self.add_immediate(destination, &alert);
            self.publish_delivery(
                id,
                "queued",
                name.map_or(json!({}), |name| json!({ "tested": name })),
                now_ms,
            );
        }
        self.mark_dirty(DirtyState::Urgent);
    }

    /// Moves the state of a container's alerts to the container's new name.
    pub(super) fn rename(&mut self, from: &Container, to: &Container) {
        self.suppressions.rename(from, to);
        for fallback in &mut self.fallbacks {
            let topic = Topic::new(&fallback.topic).ok();
            if let Some(topic) = topic.and_then(|topic| from.renamed(&topic, to)) {
                fallback.topic = topic.to_string();
            }
        }
    }

    /// Returns the recipients of the selected channels.
    fn destinations(&self, is_selected: impl Fn(Channel) -> bool) -> Vec<Destination> {
        let notifiers = self
            .notifiers
            .iter()
            .filter(|notifier| is_selected(notifier.channel));
        let mut destinations = Vec::new();
        for destination in notifiers.flat_map(|notifier| &notifier.destinations) {
            // Two channels may have the same recipient.
            if !destinations.contains(destination) {
                destinations.push(destination.clone());
            }
        }
        destinations
    }

    fn notification(&self, id: u64) -> Option<&PendingNotification> {
        self.notifications
            .iter()
            .find(|notification| notification.id == id)
    }

    /// Returns the notifications that may still be changed, because no delivery service can have them.
    fn mutable_notifications(&self) -> impl Iterator<Item = &PendingNotification> {
        self.notifications.iter().filter(|it| {
            it.destination != Destination::Console
                && !self.in_flight.contains(&it.id)
                && !self.in_doubt.contains(&it.id)
        })
    }

    /// Adds a notification under a new id, and returns that id.
    fn add(&mut self, notification: PendingNotification) -> u64 {
        let id = self.next_notification_id;
        self.next_notification_id += 1;
        self.notifications
            .push(PendingNotification { id, ..notification });
        id
    }

    /// Adds a notification that is sent with the next dispatch, and returns its id.
    fn add_immediate(&mut self, destination: Destination, alert: &Alert) -> u64 {
        self.add(PendingNotification::new(0, destination, alert.clone()))
    }

    fn remove(&mut self, id: u64) {
        self.in_flight.remove(&id);
        self.notifications
            .retain(|notification| notification.id != id);
    }

    /// Queues one notification about `alert` for each recipient of `rule`. The notifications are not sent before
    /// `not_before_ms`.
    fn notify_channels(
        &mut self,
        evaluator: &AlertEvaluator,
        rule: &Rule,
        alert: &Alert,
        not_before_ms: u64,
        now_ms: u64,
    ) {
        let due_ms = not_before_ms.saturating_add(self.group_wait_ms);
        for destination in self.destinations(|channel| rule.notifies(channel)) {
            if self.coalesce(&destination, alert, now_ms).is_none()
                && !self.summarize_flood(&destination, alert, &rule.fallback, (due_ms, now_ms))
            {
                self.enqueue(
                    evaluator,
                    destination,
                    alert,
                    rule.fallback.clone(),
                    due_ms,
                    now_ms,
                );
            }
        }
    }

    /// Adds an alert to a notification that is still waiting to be sent, or creates a new notification. Returns the
    /// reference of the notification.
    fn enqueue(
        &mut self,
        evaluator: &AlertEvaluator,
        destination: Destination,
        alert: &Alert,
        fallback: Vec<Channel>,
        due_ms: u64,
        now_ms: u64,
    ) -> String {
        if let Some(reference) = self.coalesce(&destination, alert, now_ms) {
            return reference;
        }
        let group = self.mutable_notifications().find(|notification| {
            notification.destination == destination
                && notification.fallback == fallback
                && !notification.fell_back
                && !self.floods.values().any(|flood| flood.notification_id == Some(notification.id))
                && notification.due_ms > now_ms
                // Alerts share a notification only if they are due at about the same time. So an alert that waits
                // for the end of quiet hours is not grouped with one that is sent now.
                && notification.due_ms.abs_diff(due_ms) <= self.group_wait_ms
                && notification.other_alerts.len() + 1 < GROUP_MAX
        });
        let group_id = group.map(|notification| notification.id);
        if let Some(notification) = self
            .notifications
            .iter_mut()
            .find(|it| Some(it.id) == group_id)
        {
            notification.other_alerts.push(alert.clone());
            return notification.reference(&self.consumer);
        }

        let channel = destination.channel();
        let pending = self
            .notifications
            .iter()
            .filter(|it| it.destination.channel() == channel);
        let is_full = pending.count() >= NOTIFICATIONS_MAX;
        let new = PendingNotification::new(self.next_notification_id, destination, alert.clone());
        let reference = new.reference(&self.consumer);
        let id = self.add(PendingNotification {
            due_ms,
            fallback,
            unsent: true,
            ..new
        });
        self.publish_delivery(id, "queued", json!({}), now_ms);
        if is_full {
            self.dead_letter(evaluator, id, "too many notifications are pending", now_ms);
        }
        reference
    }

    /// Updates the unsent notification to `destination` that contains this alert, if there is one. Returns its
    /// reference.
    fn coalesce(
        &mut self,
        destination: &Destination,
        alert: &Alert,
        now_ms: u64,
    ) -> Option<String> {
        let (id, reference, alerts) = self
            .mutable_notifications()
            .filter(|it| it.destination == *destination)
            .find_map(|it| {
                let alerts = it.merged_alerts(alert)?;
                Some((it.id, it.reference(&self.consumer), alerts))
            })?;
        self.update_notification(id, alerts, now_ms);
        Some(reference)
    }

    /// Removes an alert from the notifications that wait to be sent, so that users are not notified of it.
    fn withdraw(&mut self, alert: &Alert, now_ms: u64) {
        let affected = self.mutable_notifications().filter(|it| it.contains(alert));
        for notification in affected.cloned().collect::<Vec<_>>() {
            let others = notification
                .alerts()
                .filter(|other| !other.has_same_identity(alert));
            self.update_notification(notification.id, others.cloned().collect(), now_ms);
        }
    }

    /// Replaces the alerts of a notification that was not sent yet. Withdraws the notification if `alerts` is empty.
    fn update_notification(&mut self, id: u64, alerts: Vec<Alert>, now_ms: u64) {
        let Some(notification) = self.notifications.iter_mut().find(|it| it.id == id) else {
            return;
        };
        if let Some(changed) = notification.with_alerts(alerts, &self.consumer) {
            *notification = changed;
        } else {
            self.publish_delivery(id, "withdrawn", json!({}), now_ms);
            self.remove(id);
        }
        self.mark_dirty(DirtyState::Dirty);
    }

    /// Brings deferred notifications forward after a mute is removed, the quiet hours change, or the clock jumps back.
    pub(super) fn reschedule(&mut self, now_ms: u64) {
        let deferred = self
            .notifications
            .iter_mut()
            .filter(|it| it.due_ms > now_ms + self.group_wait_ms);
        for notification in deferred {
            let until_ms = |alert| self.suppressions.until_ms(alert, now_ms).unwrap_or(now_ms);
            let until_ms = notification.alerts().map(until_ms).max().unwrap_or(now_ms);
            let due_ms = until_ms.saturating_add(self.group_wait_ms);
            if due_ms < notification.due_ms {
                notification.due_ms = due_ms;
                self.dirty = self.dirty.max(DirtyState::Dirty);
            }
        }
    }

    /// Removes from the due notifications the alerts that were acknowledged or muted meanwhile, or that quiet hours now
    /// suppress. Such an alert is sent after the mute or the quiet hours if it is still current.
    pub(super) fn suppress_due(&mut self, evaluator: &mut AlertEvaluator, now_ms: u64) {
        let due: Vec<_> = self
            .mutable_notifications()
            .filter(|it| it.due_ms <= now_ms)
            .cloned()
            .collect();
        let mut suppressed_alerts: Vec<Alert> = Vec::new();
        for notification in due {
            let (allowed, suppressed): (Vec<_>, Vec<_>) = notification
                .alerts()
                .cloned()
                .partition(|alert| self.suppressions.allow(alert, now_ms));
            if suppressed.is_empty() {
                continue;
            }

            self.update_notification(notification.id, allowed, now_ms);
            for alert in suppressed {
                // The topic of such an alert gets no more samples that would trigger the notification again.
                if !alert.reason.is_empty() {
                    let until_ms = self.suppressions.until_ms(&alert, now_ms).unwrap_or(now_ms);
                    let due_ms = until_ms.saturating_add(self.group_wait_ms);
                    let PendingNotification {
                        destination,
                        fallback,
                        ..
                    } = notification.clone();
                    self.enqueue(evaluator, destination, &alert, fallback, due_ms, now_ms);
                }
                if !suppressed_alerts
                    .iter()
                    .any(|existing| existing.has_same_identity(&alert))
                {
                    suppressed_alerts.push(alert);
                }
            }
        }

        // The marks are also stored at the broker, in case another consumer takes over from this one.
        for alert in suppressed_alerts {
            evaluator.mark_suppressed(&alert);
            match alert.kind {
                ChangeKind::Resolved => self.publish_alert(evaluator, &alert, now_ms),
                _ => self.republish_alert(evaluator, &alert, now_ms),
            }
        }
    }

    /// Clears the flag `unsent` of the notifications that are about to be sent. The change is saved in the state file
    /// before they are sent. So after a restart, a notification that still has the flag was certainly not sent.
    pub(super) fn mark_due_as_sending(&mut self, now_ms: u64) {
        for notification in &mut self.notifications {
            if self.is_active && notification.unsent && notification.due_ms <= now_ms {
                notification.unsent = false;
                self.dirty = self.dirty.max(DirtyState::Dirty);
            }
        }
    }

    /// Returns the notifier that serves a destination. If the destination is no longer configured, returns the first
    /// notifier of the same channel.
    fn notifier(&self, destination: &Destination) -> Option<&NotifierHandle> {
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
    pub(super) fn dispatch(&mut self, evaluator: &AlertEvaluator, now_ms: u64) {
        if !self.is_active {
            return;
        }
        let is_due = |it: &&PendingNotification| {
            it.destination == Destination::Console
                || (it.due_ms <= now_ms && !it.unsent && !self.in_flight.contains(&it.id))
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
                // `try_send` fails only if the sender task has stopped, which happens when the consumer stops.
                if notifier
                    .requests
                    .try_send(SendRequest {
                        notification,
                        maybe_sent,
                    })
                    .is_ok()
                {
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
    pub(super) fn on_delivery_event(
        &mut self,
        evaluator: &AlertEvaluator,
        event: DeliveryEvent,
        now_ms: u64,
    ) {
        self.mark_dirty(DirtyState::Urgent);
        match event {
            DeliveryEvent::Accepted { id, sid } => {
                if let Some(notification) = self.notifications.iter_mut().find(|it| it.id == id) {
                    notification.sid = Some(sid);
                }
                self.publish_delivery(id, "sent", json!({}), now_ms);
            }
            DeliveryEvent::Delayed { id, reason } => {
                self.on_failure(evaluator, id, "delayed", &reason, now_ms);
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
                        let status = if confirmed { "delivered" } else { "sent" };
                        self.publish_delivery(id, status, json!({}), now_ms);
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
    fn dead_letter(&mut self, evaluator: &AlertEvaluator, id: u64, reason: &str, now_ms: u64) {
        if let Some(notification) = self.notification(id).cloned() {
            let at = format_time(now_ms);
            let consumer = self.consumer.clone();
            let dead_letter = DeadLetter {
                at,
                consumer,
                reason: reason.to_owned(),
                notification,
            };
            if let Err(cause) = self.dead_letter_file.append(&dead_letter) {
                error!(error = %cause, "cannot append a dead letter to alerts.dead");
            }
        }
        self.on_failure(evaluator, id, "failed", reason, now_ms);
        self.remove(id);
    }

    /// Reports on the console and to the broker that a notification has the status `delayed` or `failed`, and sends its
    /// alerts through the next fallback channel.
    fn on_failure(
        &mut self,
        evaluator: &AlertEvaluator,
        id: u64,
        status: &str,
        reason: &str,
        now_ms: u64,
    ) {
        let Some(notification) = self.notification(id).cloned() else {
            return;
        };
        let (outcome, next_step) = match status {
            "delayed" => ("is delayed", "The consumer keeps trying"),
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

        let mut fields = json!({ "reason": reason });
        let fallback_references = self.fall_back(evaluator, &notification, now_ms);
        if !fallback_references.is_empty() {
            fields["fallback_references"] = json!(fallback_references);
        }
        self.publish_delivery(id, status, fields, now_ms);
    }

    /// Reports the alerts of an undelivered notification through a fallback channel, and returns the references of the
    /// new notifications. Uses the first channel in `notification.fallback` that is configured, or else the console.
    /// Channels that the alert's rule notifies anyway are skipped. If several undelivered notifications have the same
    /// alerts and the same fallback channels, the alerts are reported only once.
    fn fall_back(
        &mut self,
        evaluator: &AlertEvaluator,
        notification: &PendingNotification,
        now_ms: u64,
    ) -> BTreeSet<String> {
        let mut references = BTreeSet::new();
        if notification.fell_back {
            return references;
        }

        for other in &mut self.notifications {
            other.fell_back |=
                other.fallback == notification.fallback && other.alerts().eq(notification.alerts());
        }
        let alerts = notification
            .alerts()
            .filter(|alert| self.needs_fallback(evaluator, notification, alert));
        for alert in alerts.collect::<Vec<_>>() {
            let rule = evaluator.rule_of(alert);
            let is_notified = |channel| rule.is_some_and(|rule| rule.notifies(channel));
            let next = notification
                .fallback
                .iter()
                .enumerate()
                .find_map(|(n, channel)| {
                    let destinations = self.destinations(|other| other == *channel);
                    let is_next = !destinations.is_empty() && !is_notified(*channel);
                    is_next.then(|| {
                        (
                            *channel,
                            destinations,
                            notification.fallback[n + 1..].to_vec(),
                        )
                    })
                });

            let (channel, destinations, remaining) =
                next.unwrap_or((Channel::Console, Vec::new(), Vec::new()));
            if is_notified(channel) || !self.track_fallback(alert, channel) {
                continue;
            }

            if channel == Channel::Console {
                self.print(|console| console.print_alert(alert));
            }
            for destination in destinations {
                // Another notification to this destination may already contain the alert.
                let mut waiting = self
                    .notifications
                    .iter()
                    .filter(|it| it.destination == destination);
                if !waiting.any(|other| other.alerts().any(|it| it == alert)) {
                    let reference = self.enqueue(
                        evaluator,
                        destination,
                        alert,
                        remaining.clone(),
                        now_ms + 1,
                        now_ms,
                    );
                    references.insert(reference);
                }
            }
        }

        // The new records list the fallback channels.
        for alert in notification.alerts() {
            self.republish_alert(evaluator, alert, now_ms);
        }
        self.mark_dirty(DirtyState::Urgent);
        references
    }

    /// Whether a fallback channel must report `alert`. `notification` is the notification about the alert that could
    /// not be delivered. A firing alert or a reminder is reported only if the alert still fires. A resolution is
    /// reported unless an earlier notification about that alert is still queued for the same recipient.
    fn needs_fallback(
        &self,
        evaluator: &AlertEvaluator,
        notification: &PendingNotification,
        alert: &Alert,
    ) -> bool {
        if alert.kind != ChangeKind::Resolved {
            return evaluator
                .state_of(alert)
                .is_some_and(AlertInstanceState::is_firing);
        }
        !self.notifications.iter().any(|it| {
            it.destination == notification.destination
                && it.id < notification.id
                && it.contains(alert)
        })
    }

    /// Returns whether the fallback `channel` must report `alert`, which is so unless it has already reported the
    /// resolution. For a firing alert, the channel is recorded so that it also gets the resolution.
    fn track_fallback(&mut self, alert: &Alert, channel: Channel) -> bool {
        let is_resolved = alert.kind == ChangeKind::Resolved;
        if let Some(existing) = self
            .fallbacks
            .iter_mut()
            .find(|it| it.matches(alert) && it.channel == channel)
        {
            return !std::mem::replace(&mut existing.ended, is_resolved) || !is_resolved;
        }

        if !is_resolved {
            self.add_fallback(alert, channel);
        }
        true
    }

    fn add_fallback(&mut self, alert: &Alert, channel: Channel) {
        let rule = alert.rule.clone();
        let topic = alert.topic.clone();
        self.fallbacks.push_back(FallbackDelivery {
            rule,
            topic,
            channel,
            ended: false,
        });
        if self.fallbacks.len() > FALLBACKS_MAX {
            self.fallbacks.pop_front();
        }
    }

    /// Sends the resolution to each fallback channel that reported the alert as firing.
    fn resolve_via_fallbacks(
        &mut self,
        evaluator: &AlertEvaluator,
        rule: &Rule,
        alert: &Alert,
        not_before_ms: u64,
        now_ms: u64,
    ) {
        let due_ms = not_before_ms.saturating_add(self.group_wait_ms);
        let mut channels = Vec::new();
        for it in self
            .fallbacks
            .iter_mut()
            .filter(|it| it.matches(alert) && !it.ended)
        {
            it.ended = true;
            channels.push(it.channel);
        }

        for channel in channels
            .into_iter()
            .filter(|channel| !rule.notifies(*channel))
        {
            if channel == Channel::Console {
                self.add_immediate(Destination::Console, alert);
            }
            for destination in self.destinations(|other| other == channel) {
                self.enqueue(evaluator, destination, alert, Vec::new(), due_ms, now_ms);
            }
        }
    }

    /// Queues an alert event with the current state of an alert.
    fn publish_alert(&mut self, evaluator: &AlertEvaluator, alert: &Alert, now_ms: u64) {
        let fallbacks = self
            .fallbacks
            .iter()
            .filter(|it| it.matches(alert) && !it.ended);
        let actions = AlertHandlingState {
            acknowledged_by: self.suppressions.acknowledged_by(alert).map(str::to_owned),
            muted_until_ms: self.suppressions.muted_until_ms(alert, now_ms),
            notified_via: fallbacks.map(|it| it.channel).collect(),
        };
        let pending = self
            .notifications
            .iter()
            .filter(|it| it.destination != Destination::Console && it.contains(alert));
        let references: Vec<_> = pending.map(|it| it.reference(&self.consumer)).collect();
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
    pub(super) fn republish(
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
    fn republish_alert(&mut self, evaluator: &AlertEvaluator, alert: &Alert, now_ms: u64) {
        // A topic is a valid pattern that matches only itself.
        if let Ok(pattern) = Pattern::new(&alert.topic) {
            self.republish(evaluator, &alert.rule, &pattern, now_ms);
        }
    }

    /// Queues an alert event with the delivery status of a notification, such as `queued`.
    fn publish_delivery(&mut self, id: u64, status: &str, extra: Value, now_ms: u64) {
        let Some(notification) = self.notification(id) else {
            return;
        };
        let PendingNotification {
            alert, destination, ..
        } = notification;
        let destinations = self.destinations(|channel| channel == destination.channel());
        let recipient = destinations.iter().position(|other| other == destination);
        let mut record = json!({
            "ts": now_ms,
            "id": format!("{}-{id}", self.consumer),
            "reference": notification.reference(&self.consumer),
            "recipient": recipient.unwrap_or_default(),
            "status": status,
            "rule": alert.rule,
            "topic": alert.topic,
            "state": alert.state(),
            "alerts": notification.alerts().count(),
        });

        if let Some(to) = destination.recipient() {
            record["to"] = json!(to);
        }
        if let (Some(record), Value::Object(extra)) = (record.as_object_mut(), extra) {
            record.extend(extra);
        }

        let channel = destination.channel().as_str();
        // A consumer's id contains no slash and no wildcard, so this is a valid topic.
        if let Ok(topic) = Topic::new(&format!("deliveries/{}/{channel}", self.consumer)) {
            self.events.push(&topic, record.to_string());
        }
    }

    /// Called at a takeover. Discards everything that the other consumer's records supersede, and updates the unsent
    /// alert events so that they do not contradict these records.
    pub(super) fn drop_outdated(
        &mut self,
        predecessor: &PredecessorState,
        deliveries: &DeliveryLog,
    ) {
        self.notifications.retain(|it| {
            it.destination != Destination::Console
                && deliveries.is_pending(&it.reference(&self.consumer))
        });
        predecessor.supersede(self.events.iter_mut());
        self.suppressions.clear();
        self.fallbacks.clear();
    }

    /// Restores the acknowledgements, the fallback channels and the unsent notifications of the predecessor. Returns
    /// the number of added notifications.
    pub(super) fn restore(
        &mut self,
        evaluator: &AlertEvaluator,
        records: &[(Topic, AlertRecord)],
        deliveries: &DeliveryLog,
        now_ms: u64,
    ) -> usize {
        for (topic, record) in records {
            for channel in &record.notified_via {
                self.add_fallback(&record.alert(), *channel);
            }
            if let Some(by) = record
                .acknowledged_by
                .as_ref()
                .filter(|_| record.is_firing())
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
                let is_finished = record.messages.iter().all(|it| deliveries.is_finished(it));
                if let Some(rule) = rule.filter(|_| !is_finished) {
                    self.notify_channels(evaluator, rule, &alert, due_ms, now_ms);
                }
                continue;
            };

            for (reference, delivery) in latest.filter(|(_, delivery)| !delivery.done) {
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
            match self.notification(id).map(|it| it.reference(&self.consumer)) {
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
