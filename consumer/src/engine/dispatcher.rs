//! Reports alert transitions: prints them on the console, sends notifications, and stores alert events at the broker.
//!
//! Each notification and alert event is written to the state file before it is sent: see module `alerts`.
//!
//! A transition becomes part of a notification (`grouping`), unless it is suppressed (`suppressions`) or belongs to a
//! flood (`floods`). Notifications that are due go to the sender tasks (`delivery`). If one is not delivered, another
//! channel reports its alerts (`fallback`). Every change is recorded (`publish`, `event_queue`), so that a consumer
//! that takes over can continue (`restore`).

mod delivery;
mod event_queue;
mod fallback;
mod floods;
mod grouping;
mod publish;
mod restore;
mod suppressions;

use std::collections::{HashSet, VecDeque};
use std::io;

use aklight_common::Topic;
use aklight_notify::console::Console;
use aklight_notify::{Destination, PendingNotification};
use aklight_protocol::monitoring::{DeliveryStatus, NotificationIds};
use aklight_rules::alert::Alert;
use aklight_rules::{AlertTransition, ChangeKind, Channel, Container, NotifyScope, QuietHours};
use event_queue::AlertEventQueue;
use suppressions::Suppressions;
use tokio::sync::mpsc;
use tracing::{info, warn};

use self::publish::DeliveryDetails;
use super::NotifierHandle;
use super::evaluator::AlertEvaluator;
use crate::alerts::state::FallbackDelivery;
use crate::alerts::{AlertEvent, ConsumerState, DeadLetterFile};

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
                .filter(|notification| !notification.unsent)
                .map(|notification| notification.id)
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
                .any(|notifier| notifier.requests.same_channel(&old.requests))
        };
        let interrupted: Vec<_> = self
            .notifications
            .iter()
            .filter(|notification| {
                self.in_flight.contains(&notification.id)
                    && !self
                        .notifier(&notification.destination)
                        .is_some_and(is_running)
            })
            .map(|notification| notification.id)
            .collect();
        for id in interrupted {
            self.in_flight.remove(&id);
            self.in_doubt.insert(id);
        }
        self.notifiers = notifiers;
    }

    pub(super) fn pending_count(&self) -> usize {
        self.notifications.len()
    }

    pub(super) fn notification_ids(&self) -> NotificationIds {
        let pending = self
            .notifications
            .iter()
            .map(|notification| notification.id)
            .collect();
        NotificationIds {
            next: self.next_notification_id,
            pending,
        }
    }

    pub(super) fn has_due(&self, now_ms: u64) -> bool {
        self.notifications.iter().any(|notification| {
            notification.due_ms <= now_ms && !self.in_flight.contains(&notification.id)
        })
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

        let is_notifiable = alert.kind.is_notifiable();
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
            self.fallbacks
                .retain(|fallback| !fallback.matches(&alert) || !fallback.ended);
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

    /// Sends a test notification by every channel, or by the one called `name`. Its status is recorded like that of any
    /// other notification. It is not grouped with alerts, because a user is waiting for it.
    pub(super) fn test_channels(&mut self, by: &str, name: Option<&str>, now_ms: u64) {
        let alert = Alert::test(&self.consumer, by, now_ms);
        self.add_immediate(Destination::Console, &alert);

        let is_named = |to: &Destination| {
            self.notifiers
                .iter()
                .filter(|notifier| name.is_none_or(|name| notifier.name == name))
                .any(|notifier| notifier.destinations.contains(to))
        };
        let mut destinations = self.destinations(|_| true);
        destinations.retain(is_named);
        for destination in destinations {
            let id = self.add_immediate(destination, &alert);
            let details = DeliveryDetails {
                tested: name.map(str::to_owned),
                ..DeliveryDetails::default()
            };
            self.publish_delivery(id, DeliveryStatus::Queued, details, now_ms);
        }
        self.mark_dirty(DirtyState::Urgent);
    }

    /// Moves the state of a container's alerts to the container's new name.
    pub(super) fn rename(&mut self, from: &Container, to: &Container) {
        self.suppressions.rename(from, to);
        for fallback in &mut self.fallbacks {
            if let Ok(topic) = Topic::new(&fallback.topic)
                && let Some(topic) = from.renamed(&topic, to)
            {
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
        self.notifications.iter().filter(|notification| {
            notification.destination != Destination::Console
                && !self.in_flight.contains(&notification.id)
                && !self.in_doubt.contains(&notification.id)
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
}
