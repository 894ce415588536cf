//! Notifies users of alerts, prints them on the console, and stores alert events at the broker.
//!
//! Delivery follows state, not events. A transition only updates the alert in the notification log. `reconcile` then
//! compares what each recipient should know with what it has received, and `grouping` puts the difference into
//! notifications, which `delivery` passes to the sender tasks. So a new or repaired channel, the end of a silence, a
//! restart and a takeover need no code of their own.
//!
//! Invariant: each firing alert that is not silenced, inhibited or acknowledged has reached each channel that selects
//! it, or is on its way, or [`Dispatcher::channel_errors`] says why not.
//!
//! Each notification and alert event is written to the state file before it is sent: see module `alerts`.

mod delivery;
mod event_queue;
mod grouping;
mod reconcile;
mod records;
mod silences;

use std::collections::{BTreeMap, HashMap};
use std::io;

use aklight_app::format::format_duration;
use aklight_common::Topic;
use aklight_notify::Destination;
use aklight_notify::console::Console;
use aklight_protocol::monitoring::ChannelError;
use aklight_rules::alert::{Alert, describe};
use aklight_rules::inhibition::InhibitRule;
use aklight_rules::routing::ChannelRoute;
use aklight_rules::{AlertTransition, ChangeKind, Container, Rule};
use delivery::OutgoingNotification;
use event_queue::AlertEventQueue;
pub(super) use silences::Silences;
use tokio::sync::mpsc;
use tracing::warn;

use super::NotifierHandle;
use super::evaluator::AlertEvaluator;
use crate::alerts::notification_log::{AlertKey, Delivery, LoggedAlert, NotifiedState};
use crate::alerts::{AlertEvent, ConsumerState};

/// Where the dispatcher sends notifications and alert events. [`EngineParts`](super::EngineParts) describes the fields.
pub(super) struct DispatcherOutputs {
    pub(super) console: Console,
    pub(super) notifiers: Vec<NotifierHandle>,
    pub(super) alert_events: mpsc::Sender<AlertEvent>,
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

/// A phone number, a mail address or a webhook of a channel.
struct Recipient {
    /// Its name in the notification log. Viewers can read that, so a phone number is masked.
    id: String,
    /// The index of its channel in [`Dispatcher::notifiers`].
    channel: usize,
    destination: Destination,
}

fn recipients_of(notifiers: &[NotifierHandle]) -> Vec<Recipient> {
    let mut recipients: Vec<Recipient> = Vec::new();
    for (channel, notifier) in notifiers.iter().enumerate() {
        for destination in &notifier.destinations {
            let mut id = format!("{}/{}", notifier.route.name, destination.display_name());
            // Two numbers may look the same when they are masked.
            while recipients.iter().any(|other| other.id == id) {
                id.push('+');
            }
            recipients.push(Recipient {
                id,
                channel,
                destination: destination.clone(),
            });
        }
    }
    recipients
}

/// The notification log, and the notifications and alert events that are on their way.
pub(super) struct Dispatcher {
    pub(super) silences: Silences,
    pub(super) inhibit_rules: Vec<InhibitRule>,
    pub(super) events: AlertEventQueue,
    /// The stored channels that have no sender task, for example because their secrets cannot be decrypted.
    pub(super) unusable_channels: Vec<ChannelError>,
    /// The id of the consumer.
    consumer: String,
    console: Console,
    logged_console_error: bool,
    /// The alerts that the console shows after the next checkpoint.
    unprinted: Vec<Alert>,
    notifiers: Vec<NotifierHandle>,
    recipients: Vec<Recipient>,
    group_wait_ms: u64,
    log: BTreeMap<AlertKey, LoggedAlert>,
    /// By their ids.
    outgoing: BTreeMap<u64, OutgoingNotification>,
    next_notification_id: u64,
    floods: grouping::Floods,
    /// The error of each recipient whose last notification has not arrived, by the recipient's id.
    last_errors: HashMap<String, String>,
    /// The alerts that each recipient lacks because of a failure, as of the last reconciliation.
    undelivered: HashMap<String, reconcile::UndeliveredAlerts>,
    /// When time alone next makes something due, in Unix milliseconds.
    next_due_ms: u64,
    /// When the descriptions of firing alerts are next brought up to date, in Unix milliseconds.
    next_refresh_ms: u64,
    /// False while another consumer with the same id may be active. Nothing is sent then.
    is_active: bool,
    dirty: DirtyState,
}

impl Dispatcher {
    /// Creates an inactive dispatcher, and takes its part of the state of the last run.
    pub(super) fn new(
        outputs: DispatcherOutputs,
        group_wait_ms: u64,
        state: &mut ConsumerState,
    ) -> Self {
        let log = std::mem::take(&mut state.notification_log)
            .into_iter()
            .map(|logged| (AlertKey::of(&logged.alert), logged))
            .collect();
        let mut dispatcher = Self {
            silences: Silences::new(std::mem::take(&mut state.silences)),
            inhibit_rules: Vec::new(),
            unusable_channels: Vec::new(),
            events: AlertEventQueue::new(outputs.alert_events, state),
            consumer: state.consumer.clone(),
            console: outputs.console,
            logged_console_error: false,
            unprinted: std::mem::take(&mut state.unprinted),
            recipients: recipients_of(&outputs.notifiers),
            notifiers: outputs.notifiers,
            group_wait_ms,
            log,
            outgoing: BTreeMap::new(),
            next_notification_id: state.next_notification_id,
            floods: grouping::Floods::new(),
            last_errors: HashMap::new(),
            undelivered: HashMap::new(),
            next_due_ms: 0,
            next_refresh_ms: 0,
            is_active: false,
            dirty: DirtyState::Clean,
        };
        dispatcher.restore_errors();
        dispatcher
    }

    /// Copies the dispatcher's part of the state into `state`.
    pub(super) fn save(&self, state: &mut ConsumerState) {
        self.events.save(state);
        state.silences = self.silences.user_silences().to_vec();
        state.unprinted.clone_from(&self.unprinted);
        state.notification_log = self.log.values().cloned().collect();
        state.next_notification_id = self.next_notification_id;
    }

    /// Allows sending. Returns false if it was allowed already.
    pub(super) const fn activate(&mut self) -> bool {
        !std::mem::replace(&mut self.is_active, true)
    }

    pub(super) const fn deactivate(&mut self) {
        self.is_active = false;
    }

    pub(super) const fn is_active(&self) -> bool {
        self.is_active
    }

    pub(super) fn consumer(&self) -> &str {
        &self.consumer
    }

    /// Returns the channels that are configured.
    pub(super) fn routes(&self) -> Vec<&ChannelRoute> {
        self.notifiers
            .iter()
            .map(|notifier| &notifier.route)
            .collect()
    }

    pub(super) fn pending_count(&self) -> usize {
        self.outgoing.len()
    }

    pub(super) const fn has_due(&self, now_ms: u64) -> bool {
        self.is_active && self.next_due_ms <= now_ms
    }

    pub(super) fn is_busy(&self) -> bool {
        let is_sending = self.outgoing.values().any(|outgoing| outgoing.is_in_flight);
        self.is_active && (is_sending || !self.events.is_empty())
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
        if dirty == DirtyState::Urgent {
            self.next_due_ms = 0;
        }
    }

    /// Makes the next commit happen at once, because something has changed that decides who is notified.
    pub(super) fn mark_urgent(&mut self) {
        self.mark_dirty(DirtyState::Urgent);
    }

    /// Writes to the console. A failure is logged once, and the other channels continue to work.
    pub(super) fn print(&mut self, write: impl FnOnce(&mut Console) -> io::Result<()>) {
        if let Err(error) = write(&mut self.console)
            && !std::mem::replace(&mut self.logged_console_error, true)
        {
            warn!(%error, "the console output cannot be written");
        }
    }

    /// Updates the notification log, and queues the alert event and the console's line for a transition.
    pub(super) fn on_transition(
        &mut self,
        evaluator: &AlertEvaluator,
        transition: &AlertTransition,
        now_ms: u64,
    ) {
        let mut alert = evaluator.build_alert(transition, now_ms);
        let key = AlertKey::of(&alert);
        // The description of a removed container is gone, and a resolution is silenced and forwarded by its labels.
        if let Some(logged) = self.log.get(&key)
            && alert.kind == ChangeKind::Resolved
        {
            alert.labels = logged.alert.labels.clone();
        }

        let mut handling = self
            .log
            .get(&key)
            .map(|logged| logged.handling.clone())
            .unwrap_or_default();
        handling.silenced_until_ms = self.silences.active(now_ms).until_ms(&alert);
        handling.has_no_data = false;
        handling.is_recovering = false;
        self.record_alert(evaluator, &alert, &handling);
        self.mark_dirty(DirtyState::Dirty);

        if alert.kind.is_notifiable() {
            self.record_history(&alert);
            if transition.rule.prints() {
                self.unprinted.push(alert.clone());
            }
            let mut logged = LoggedAlert::new(alert, now_ms);
            logged.waiting_since_ms = Some(now_ms);
            if logged.is_firing() {
                logged.handling = handling;
            }
            if let Some(mut previous) = self.log.remove(&key) {
                if !logged.is_firing() && self.is_reportable(&previous, &logged.alert, now_ms) {
                    self.require_resolution(&mut previous, &mut logged, &transition.rule);
                }
                if now_ms <= previous.changed_ms + self.group_wait_ms {
                    logged.waiting_since_ms = previous.waiting_since_ms.or(Some(now_ms));
                }
                logged.is_unrecorded = previous.is_unrecorded || !previous.deliveries.is_empty();
                logged.deliveries = previous.deliveries;
            }
            self.log.insert(key, logged);
            self.mark_dirty(DirtyState::Urgent);
        }
    }

    /// Whether the recipients must learn of an alert that has resolved, even if it has not reached them.
    fn is_reportable(&self, fired: &LoggedAlert, resolution: &Alert, now_ms: u64) -> bool {
        if !fired.is_firing() || reconcile::is_about_channel(resolution) {
            return false;
        }
        if fired
            .deliveries
            .values()
            .any(|delivery| delivery.failure.is_some())
        {
            return true;
        }

        // The samples of an outage are evaluated later, so their own times count.
        let fired_ms = fired.changed_ms.min(fired.alert.at_ms);
        let was_silenced = |at_ms| self.silences.active(at_ms).until_ms(resolution).is_some();
        let is_held = fired.handling.inhibited_by.is_some()
            || fired.handling.acknowledged_by.is_some()
            || (was_silenced(fired_ms) && was_silenced(resolution.at_ms));

        // A resolution has a reason if the subject of the alert is gone. An alert just before that belongs to the
        // removal. The evaluator holds the alerts of crashes beyond it.
        let waited_ms = now_ms.saturating_sub(fired.changed_ms);
        let lasted_ms = resolution.at_ms.saturating_sub(fired.alert.at_ms);
        let is_part_of_removal =
            !resolution.reason.is_empty() && waited_ms.max(lasted_ms) <= self.group_wait_ms;
        !is_held && !is_part_of_removal
    }

    /// Makes the resolution due also for the recipients that the alert has not reached, because it was too short, or
    /// their channel or this consumer did not work. They would otherwise never learn of the problem.
    fn require_resolution(&self, fired: &mut LoggedAlert, resolved: &mut LoggedAlert, rule: &Rule) {
        let age_s = resolved.changed_ms.saturating_sub(resolved.alert.at_ms) / 1000;
        let is_reported = |delivery: &Delivery| {
            delivery.pending.is_some() || matches!(delivery.notified, NotifiedState::Firing(_))
        };
        if age_s > 0 && !fired.deliveries.values().any(is_reported) {
            let age = format_duration(age_s * 1000);
            resolved.alert.context = format!("it ended {age} ago, before it could be reported");
        }

        // Users who may not read logs can read the records of the notification log.
        let fired_text = describe(&Alert {
            log_context: String::new(),
            ..fired.alert.clone()
        });
        let selected = self.selected_recipients(fired, Some(rule));
        for (recipient, is_selected) in self.recipients.iter().zip(selected) {
            if !is_selected {
                continue;
            }
            let delivery = fired.deliveries.entry(recipient.id.clone()).or_default();
            if !matches!(delivery.notified, NotifiedState::Firing(_)) {
                delivery.notified = NotifiedState::Unknown;
                delivery.unreported_text.clone_from(&fired_text);
            }
        }
    }

    pub(super) fn firing(&self) -> impl Iterator<Item = &Alert> {
        let firing = self.log.values().filter(|logged| logged.is_firing());
        firing.map(|logged| &logged.alert)
    }

    /// Ends the reminders of a firing alert.
    pub(super) fn acknowledge(
        &mut self,
        evaluator: &AlertEvaluator,
        key: &AlertKey,
        by: &str,
        now_ms: u64,
    ) {
        if let Some(mut logged) = self.log.remove(key) {
            logged.handling.acknowledged_by = Some(by.to_owned());
            self.record_alert(
                evaluator,
                &evaluator.describe_now(&logged.alert, now_ms),
                &logged.handling,
            );
            self.log.insert(key.clone(), logged);
            self.mark_urgent();
        }
    }

    /// Moves a container's alerts to its new name. Recipients that know them are not notified again.
    pub(super) fn rename(
        &mut self,
        evaluator: &AlertEvaluator,
        from: &Container,
        to: &Container,
        now_ms: u64,
    ) {
        self.silences.rename(from, to);
        for key in self.keys_below(&from.topic_of("")) {
            let renamed = Topic::new(&key.topic)
                .ok()
                .and_then(|topic| from.renamed(&topic, to));
            let Some(topic) = renamed else { continue };
            let Some(mut logged) = self.remove_from_log(&key) else {
                continue;
            };

            logged.alert.topic = topic.to_string();
            logged.is_unrecorded = true;
            if logged.is_firing() {
                logged.alert = evaluator.describe_now(&logged.alert, now_ms);
                self.record_alert(evaluator, &logged.alert, &logged.handling);
            }
            // The resolution of an old name must not hide that the container which had the new one still fires.
            let new_key = AlertKey::of(&logged.alert);
            if logged.is_firing() || !self.log.contains_key(&new_key) {
                self.log.insert(new_key, logged);
            }
        }
        self.mark_dirty(DirtyState::Dirty);
    }

    /// Computes the labels and the severities of the firing alerts below a prefix again, because their rules or the
    /// description of their container may have changed.
    pub(super) fn relabel(&mut self, evaluator: &AlertEvaluator, prefix: &str, now_ms: u64) {
        for key in self.keys_below(prefix) {
            let Some(logged) = self.log.get_mut(&key).filter(|logged| logged.is_firing()) else {
                continue;
            };
            let current = evaluator.describe_now(&logged.alert, now_ms);
            if current.labels != logged.alert.labels {
                logged.alert.labels = current.labels.clone();
                logged.alert.severity = current.severity;
                let handling = logged.handling.clone();
                self.record_alert(evaluator, &current, &handling);
                self.mark_urgent();
            }
        }
    }

    fn keys_below(&self, prefix: &str) -> Vec<AlertKey> {
        let start = AlertKey {
            topic: prefix.to_owned(),
            rule: String::new(),
        };
        let keys = self.log.range(start..).map(|(key, _)| key);
        keys.take_while(|key| key.topic.starts_with(prefix))
            .cloned()
            .collect()
    }

    /// Moves all stored times by `by_ms`.
    pub(super) fn on_clock_jump(&mut self, by_ms: i64) {
        for logged in self.log.values_mut() {
            logged.on_clock_jump(by_ms);
        }
        for outgoing in self.outgoing.values_mut() {
            outgoing.due_ms = outgoing.due_ms.saturating_add_signed(by_ms);
        }
        self.floods.clear();
        self.next_refresh_ms = 0;
        self.next_due_ms = 0;
    }
}
