//! Reports the changes that rules cause: prints them on the console, sends notifications, and stores records at the
//! broker.
//!
//! Each notification and alert event is written to the state file before it is sent: see module `alerts`.
//!
//! Grouping: a notification waits for `group_wait` before it is sent. Alerts that fire meanwhile for the same
//! destination are added to the waiting message. If one of these alerts changes during the wait, the message is updated
//! (module `coalesce`). The console does not wait.

use std::collections::BTreeSet;

use aklight_app::format::format_time;
use aklight_common::Topic;
use serde_json::{Value, json};
use tracing::{error, info, warn};

use super::checkpoint::DirtyState;
use super::{Engine, NotifierHandle};
use crate::alerts::dead_letter::DeadLetter;
use crate::alerts::state::{ALERT_EVENTS_MAX, AlertEvent, GROUP_MAX, NOTIFICATIONS_MAX};
use crate::alerts::{Alert, Destination, PendingNotification, describe};
use crate::notify::message::banner;
use crate::notify::sender::SendRequest;
use crate::rules::{
    AlertTransition, Audience, ChangeKind, Channel, Condition, DUPLICATES_FIELD, Rule,
};

/// The explanation and advice that are added to an alert when several producers use the same name.
const DUPLICATE_ID_HINT: &str = "another producer sends under the same name, so their numbers mix: start one of them with another --id";

/// Whether this consumer may send notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseRole {
    /// Notifications are suppressed, because another consumer with the same id may be active.
    Standby,
    Active,
}

/// Whether the consumer checks samples against its rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EvaluationState {
    Running,
    /// Too many alert records wait for a broker. The pause ends when half of them are stored.
    Paused,
}

impl Engine {
    /// Handles an alert transition. The resulting notifications and alert events are added to the state, and are sent
    /// later.
    pub(super) fn on_transition(&mut self, transition: &AlertTransition, now_ms: u64) {
        let AlertTransition { rule, topic, change } = transition;
        let alert = self.alert(transition, now_ms);
        let actions = self.operator_actions(&rule.name, topic.as_str(), now_ms);
        // Once an alert is acknowledged, users get no reminders of it. They also get no `Fired` message that was
        // delayed by a mute or by quiet hours. Such a message has the audience `AllButConsole`.
        let is_repeat = alert.kind == ChangeKind::Reminder
            || (alert.kind == ChangeKind::Fired && change.audience == Audience::AllButConsole);
        if is_repeat && actions.acknowledged_by.is_some() {
            if alert.kind == ChangeKind::Fired {
                self.parts.evaluator.mark_suppressed(&rule.name, topic);
            }
            return;
        }
        let is_notifiable = banner(alert.kind).is_some();
        let mut should_send = is_notifiable && change.audience != Audience::ConsoleOnly;
        let mut from_ms = now_ms;
        if should_send
            && let Some(until_ms) = self.suppressed_until_ms(&actions, rule.severity, now_ms)
        {
            if change.reason.is_some() {
                // The alert ended because its rule was removed or its samples stopped. A mute or quiet hours suppress
                // the message about this until `until_ms`. No later sample will trigger the message again, so it is
                // delayed instead of dropped.
                from_ms = until_ms;
            } else {
                should_send = false;
                if alert.kind == ChangeKind::Reminder {
                    self.parts.evaluator.defer_reminder(&rule.name, topic);
                } else {
                    self.parts.evaluator.mark_suppressed(&rule.name, topic);
                }
            }
        }
        let should_print = is_notifiable && change.audience != Audience::AllButConsole;
        if should_print && rule.notifies(Channel::Console) {
            self.parts.state.add_notification(PendingNotification::new(
                0,
                Destination::Console,
                alert.clone(),
            ));
        }
        if alert.kind == ChangeKind::Fired && !is_repeat {
            self.clear_resolved_fallbacks(&alert);
        }
        if should_send {
            self.notify_channels(rule, &alert, from_ms, now_ms);
            if alert.kind == ChangeKind::Resolved {
                self.resolve_via_fallbacks(rule, &alert, from_ms, now_ms);
            }
        }
        let ends_silently = alert.kind == ChangeKind::Cancelled && change.reason.is_some();
        if ends_silently {
            self.withdraw(&alert, now_ms);
        }
        // `publish_alert` stores the alert at the broker. For a delayed notification (`Audience::AllButConsole`), the
        // alert is already stored. It is then stored again only if users are notified now (`should_send`), so that a
        // consumer that takes over knows that they were notified.
        if (change.audience != Audience::AllButConsole || should_send)
            && alert.kind != ChangeKind::Reminder
        {
            self.publish_alert(&alert, now_ms);
        }
        if ends_silently || alert.kind == ChangeKind::Resolved {
            let matches_alert =
                |a: &crate::alerts::Acknowledgement| a.rule == rule.name && a.topic == *topic;
            self.parts.state.acknowledged.retain(|a| !matches_alert(a));
        }
        if is_notifiable && (should_print || should_send) {
            self.dirty.mark_urgent();
        } else {
            self.dirty.mark_dirty();
        }
    }

    /// Creates the alert for a change that a rule reports, such as beginning to fire. Adds details of the affected
    /// container.
    pub(super) fn alert(&self, transition: &AlertTransition, now_ms: u64) -> Alert {
        let mut alert = Alert::new(transition, self.unit(&transition.topic));
        self.context.enrich(&mut alert, now_ms);
        if let Condition::Value(measured) = &transition.rule.condition
            && measured.field == DUPLICATES_FIELD
            && alert.kind != ChangeKind::Resolved
        {
            DUPLICATE_ID_HINT.clone_into(&mut alert.reason);
        }
        alert
    }

    /// Queues one message about `alert` for each recipient of `rule`. The messages are not sent before `from_ms`.
    pub(super) fn notify_channels(
        &mut self,
        rule: &Rule,
        alert: &Alert,
        from_ms: u64,
        now_ms: u64,
    ) {
        let destinations: Vec<_> = self
            .parts
            .notifiers
            .iter()
            .filter(|notifier| rule.notifies(notifier.channel))
            .flat_map(|notifier| notifier.destinations.clone())
            .collect();
        let due_ms = from_ms.saturating_add(self.parts.group_wait_ms);
        for destination in destinations {
            self.enqueue(destination, alert, rule.fallback.clone(), due_ms, now_ms);
        }
    }

    /// Returns the references of the waiting messages about an alert, the oldest first.
    fn pending_references(&self, rule: &str, topic: &str) -> Vec<String> {
        let state = &self.parts.state;
        let contains_alert = |notification: &&PendingNotification| {
            notification.destination != Destination::Console
                && notification.alerts().any(|alert| alert.rule == rule && alert.topic == topic)
        };
        state
            .notifications
            .iter()
            .filter(contains_alert)
            .map(|n| n.reference(&state.consumer))
            .collect()
    }

    /// Adds an alert to a message that is still waiting to be sent, or creates a new message. Returns the reference of
    /// the message.
    pub(super) fn enqueue(
        &mut self,
        destination: Destination,
        alert: &Alert,
        fallback: Vec<Channel>,
        due_ms: u64,
        now_ms: u64,
    ) -> String {
        if let Some(reference) = self.coalesce(&destination, alert, now_ms) {
            return reference;
        }
        let (in_flight, in_doubt) = (&self.in_flight, &self.in_doubt);
        let group_wait_ms = self.parts.group_wait_ms;
        let open = self.parts.state.notifications.iter_mut().find(|notification| {
            notification.destination == destination
                && notification.fallback == fallback
                && !notification.fell_back
                && notification.due_ms > now_ms
                // Alerts share a notification only if they are due at about the same time. So an alert that waits
                // for the end of quiet hours is not grouped with one that is sent now.
                && notification.due_ms.abs_diff(due_ms) <= group_wait_ms
                && !in_flight.contains(&notification.id)
                && !in_doubt.contains(&notification.id)
                && notification.more.len() + 1 < GROUP_MAX
        });
        if let Some(notification) = open {
            notification.more.push(alert.clone());
            return notification.reference(&self.parts.state.consumer);
        }
        let full = self.parts.state.pending_count(destination.channel()) >= NOTIFICATIONS_MAX;
        let new = PendingNotification::new(0, destination, alert.clone());
        let notification = PendingNotification { due_ms, fallback, unsent: true, ..new };
        let id = self.parts.state.add_notification(notification.clone());
        self.publish_delivery(id, "queued", json!({}), now_ms);
        if full {
            self.dead_letter(id, "too many messages wait to be sent", now_ms);
        }
        PendingNotification { id, ..notification }.reference(&self.parts.state.consumer)
    }

    /// Stores a record with the current state of an alert at the broker.
    pub(super) fn publish_alert(&mut self, alert: &Alert, now_ms: u64) {
        let actions = self.operator_actions(&alert.rule, &alert.topic, now_ms);
        let topic = Topic::new(&alert.topic);
        let topic_state =
            topic.ok().and_then(|topic| self.parts.evaluator.state(&alert.rule, &topic));
        let messages = self.pending_references(&alert.rule, &alert.topic);
        let consumer = &self.parts.state.consumer;
        let payload = alert.record_payload(consumer, &actions, topic_state, &messages);
        match alert.record_topic() {
            Ok(topic) => self.enqueue_event(&topic, payload),
            Err(error) => {
                warn!(rule = alert.rule, topic = alert.topic, %error, "this alert cannot be recorded");
            }
        }
    }

    /// Sends the broker a record with the delivery status of an alert message, such as `queued`.
    pub(super) fn publish_delivery(&mut self, id: u64, status: &str, extra: Value, now_ms: u64) {
        let state = &self.parts.state;
        let Some(notification) =
            state.notifications.iter().find(|notification| notification.id == id)
        else {
            return;
        };
        let PendingNotification { alert, destination, .. } = notification;
        let destinations = self.destinations(destination.channel());
        let recipient = destinations.iter().position(|other| other == destination);
        let mut record = json!({
            "ts": now_ms,
            "id": format!("{}-{id}", state.consumer),
            "reference": notification.reference(&state.consumer),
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
        if let Ok(topic) = Topic::new(&format!("deliveries/{}/{channel}", state.consumer)) {
            self.enqueue_event(&topic, record.to_string());
        }
    }

    fn enqueue_event(&mut self, topic: &Topic, payload: String) {
        let state = &mut self.parts.state;
        let sequence = state.next_sequence;
        state.next_sequence += 1;
        let topic = topic.to_string();
        state.alert_events.push_back(AlertEvent { sequence, topic, payload });
        let waiting = state.alert_events.len();
        if waiting >= ALERT_EVENTS_MAX && self.evaluation == EvaluationState::Running {
            self.evaluation = EvaluationState::Paused;
            warn!(
                waiting,
                "alerting paused until a broker has stored half of the pending alert records: does a broker accept records?"
            );
        }
    }

    /// Starts to send messages. Call it when no other consumer with the same id is active. Messages left over from this
    /// consumer's previous run are sent first. Further calls do nothing.
    pub fn activate(&mut self, now_ms: u64) {
        if self.role == LeaseRole::Active {
            return;
        }
        self.role = LeaseRole::Active;
        let notifications = self.parts.state.notifications.len();
        if notifications > 0 {
            info!(notifications, "sending the messages that the last run did not send");
        }
        self.dispatch(now_ms);
        self.checkpoint_if(DirtyState::Dirty, now_ms);
    }

    /// Clears the flag `unsent` of the messages that are about to be sent. The change is saved in the state file before
    /// they are sent. So after a restart, a message that still has the flag was certainly not sent.
    pub(super) fn mark_due_as_sending(&mut self, now_ms: u64) {
        if self.role == LeaseRole::Standby || !self.backlog.is_drained() {
            return;
        }
        for notification in &mut self.parts.state.notifications {
            if notification.unsent && notification.due_ms <= now_ms {
                notification.unsent = false;
                self.dirty.mark_dirty();
            }
        }
    }

    /// Returns the notifier that serves a destination. If the destination is no longer set up, returns the first
    /// notifier of the same channel.
    fn notifier(&self, destination: &Destination) -> Option<&NotifierHandle> {
        let is_same_channel =
            |notifier: &&NotifierHandle| notifier.channel == destination.channel();
        let mut notifiers = self.parts.notifiers.iter().filter(is_same_channel);
        let first = notifiers.clone().next();
        notifiers.find(|notifier| notifier.destinations.contains(destination)).or(first)
    }

    /// Passes the messages that are due, and the alert records, to their sending tasks. Call `mark_due_as_sending`
    /// first, because a message is passed only after `mark_due_as_sending` has cleared its flag `unsent`. Each message
    /// or record is passed only once. Messages for the console are printed directly.
    pub(super) fn dispatch(&mut self, now_ms: u64) {
        if self.role == LeaseRole::Standby {
            return;
        }
        let is_due = |notification: &&PendingNotification| {
            notification.destination == Destination::Console
                || (notification.due_ms <= now_ms
                    && !notification.unsent
                    && !self.in_flight.contains(&notification.id))
        };
        let due: Vec<_> = self.parts.state.notifications.iter().filter(is_due).cloned().collect();
        for notification in due {
            let (id, maybe_sent) = (notification.id, self.in_doubt.contains(&notification.id));
            if notification.destination == Destination::Console {
                let result = self.parts.console.alert(&notification.alert);
                self.check_console_result(result);
                self.parts.state.remove_notification(id);
                self.dirty.mark_urgent();
                continue;
            }
            let channel = notification.destination.channel();
            match self.notifier(&notification.destination) {
                // `requests` is the queue of the task that sends messages to this destination. `try_send` fails only if
                // that task has stopped, which happens when the consumer stops.
                Some(notifier) => {
                    if notifier.requests.try_send(SendRequest { notification, maybe_sent }).is_ok()
                    {
                        self.in_flight.insert(id);
                        self.in_doubt.remove(&id);
                    }
                }
                None => {
                    let reason = format!("{} is no longer set up", channel.as_str());
                    self.dead_letter(id, &reason, now_ms);
                    self.dirty.mark_dirty();
                }
            }
        }
        let dispatched = self.dispatched_sequence;
        let waiting = self.parts.state.alert_events.iter();
        for alert_event in waiting.filter(|waiting| waiting.sequence > dispatched) {
            // If the queue to the broker is full, this event and all later ones wait, because their order must be kept.
            if self.parts.alert_events.try_send(alert_event.clone()).is_err() {
                break;
            }
            self.dispatched_sequence = alert_event.sequence;
        }
    }

    /// Reports on the console that a message is delayed, and sends its alerts through the next fallback channel. The
    /// original channel keeps trying to deliver the message.
    pub(super) fn on_delayed(&mut self, id: u64, reason: &str, now_ms: u64) {
        let pending =
            self.parts.state.notifications.iter().find(|notification| notification.id == id);
        let Some(notification) = pending.cloned() else { return };
        self.print_note(
            &notification,
            &format!("is delayed ({reason})"),
            "The consumer keeps trying",
        );
        let fallback_references = self.fall_back(&notification, now_ms);
        self.publish_delivery(id, "delayed", failure_fields(reason, &fallback_references), now_ms);
    }

    /// Gives up a message that cannot be delivered: keeps it in `alerts.dead`, reports it on the console, and sends its
    /// alerts through a fallback channel.
    pub(super) fn dead_letter(&mut self, id: u64, reason: &str, now_ms: u64) {
        let pending =
            self.parts.state.notifications.iter().find(|notification| notification.id == id);
        let Some(notification) = pending.cloned() else { return };
        let dead_letter = DeadLetter {
            at: format_time(now_ms),
            consumer: self.parts.state.consumer.clone(),
            reason: reason.to_owned(),
            notification: notification.clone(),
        };
        if let Err(cause) = self.parts.dead_letter_file.append(&dead_letter) {
            error!(error = %cause, "a message that failed cannot be kept in alerts.dead");
        }
        let next_step = "It is kept in alerts.dead; `aklight alerts retry` sends it again";
        self.print_note(&notification, &format!("failed ({reason})"), next_step);
        let fallback_references = self.fall_back(&notification, now_ms);
        self.publish_delivery(id, "failed", failure_fields(reason, &fallback_references), now_ms);
        self.parts.state.remove_notification(id);
    }

    /// Prints a note about a notification on the console, for example that it is delayed.
    fn print_note(&mut self, notification: &PendingNotification, outcome: &str, next_step: &str) {
        let PendingNotification { destination, alert, .. } = notification;
        let target = describe_destination(destination);
        let note = format!("{target} {outcome}: [{}] {}. {next_step}", alert.rule, describe(alert));
        let result = self.parts.console.note(&note);
        self.check_console_result(result);
    }
}

/// Returns the extra fields for the record that reports a delayed or failed message. `fallback_references` holds the
/// references of the fallback messages that report the same alerts.
fn failure_fields(reason: &str, fallback_references: &BTreeSet<String>) -> Value {
    let mut fields = json!({ "reason": reason });
    if !fallback_references.is_empty() {
        fields["instead"] = json!(fallback_references);
    }
    fields
}

/// Describes a destination as part of a sentence: `email to anna@example.org`, `webhook`.
fn describe_destination(destination: &Destination) -> String {
    let channel = destination.channel().as_str();
    match destination.recipient() {
        Some(to) => format!("{channel} to {to}"),
        None => channel.to_owned(),
    }
}
