//! Reports the changes that rules cause: prints them on the console, sends messages to people, and stores records at
//! the broker.
//!
//! Each message (notice) and record (announcement) is written to the state file before it is sent: see module `alerts`.
//!
//! Grouping: a message to people waits for `group_wait` before it is sent. Alerts that fire meanwhile for the same
//! destination are added to the waiting message. If one of these alerts changes during the wait, the message is updated
//! (module `settling`). The console does not wait.

use std::collections::BTreeSet;

use aklight_common::Topic;
use serde_json::{Value, json};
use tracing::{error, info, warn};

use super::keeping::Unwritten;
use super::{Engine, Outlet};
use crate::alerts::dead::DeadLetter;
use crate::alerts::memory::{ANNOUNCEMENTS_MAX, Announcement, GROUP_MAX, NOTICES_MAX};
use crate::alerts::what;
use crate::alerts::{Alert, Destination, Notice};
use crate::notify::figures::moment;
use crate::notify::message::mark;
use crate::notify::sender::Order;
use crate::rules::{Audience, Channel, Condition, Kind, NAMESAKES, Rule, Verdict};

/// The explanation and advice that are added to an alert when several producers use the same name.
const SHARED: &str = "another producer sends under the same name, so their numbers mix: start one of them with another --id";

/// Whether it is this consumer's turn to notify people.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    /// Notifications are held back, because another consumer with the same id may be active.
    Waiting,
    Active,
}

/// Whether the consumer checks samples against its rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Judging {
    Running,
    /// Too many alert records wait for a broker. The pause ends when half of them are stored.
    Paused,
}

impl Engine {
    /// Handles a change of an alert. The resulting messages (for people) and records (for the broker) are added to the
    /// state, and are sent later.
    pub(super) fn follow(&mut self, verdict: &Verdict, now_ms: u64) {
        let Verdict { rule, topic, change } = verdict;
        let alert = self.alert(verdict, now_ms);
        let people = self.people(&rule.name, topic.as_str(), now_ms);
        // Once an alert is acknowledged, people get no reminders of it. They also get no `Fired` message that was
        // delayed by a mute or by quiet hours. Such a message has the audience `AllButConsole`.
        let again = alert.kind == Kind::Reminder
            || (alert.kind == Kind::Fired && change.audience == Audience::AllButConsole);
        if again && people.acknowledged_by.is_some() {
            if alert.kind == Kind::Fired {
                self.parts.book.withhold(&rule.name, topic);
            }
            return;
        }
        let told = mark(alert.kind).is_some();
        let mut loud = told && change.audience != Audience::Quiet;
        let mut from_ms = now_ms;
        if loud && let Some(until_ms) = self.withheld_until_ms(&people, rule.severity, now_ms) {
            if change.reason.is_some() {
                // The alert ended because its rule was removed or its samples stopped. A mute or quiet hours hold back
                // the message about this until `until_ms`. No later sample will trigger the message again, so it is
                // delayed instead of dropped.
                from_ms = until_ms;
            } else {
                loud = false;
                if alert.kind == Kind::Reminder {
                    self.parts.book.owe_reminder(&rule.name, topic);
                } else {
                    self.parts.book.withhold(&rule.name, topic);
                }
            }
        }
        let printed = told && change.audience != Audience::AllButConsole;
        if printed && rule.notifies(Channel::Console) {
            self.parts.memory.notify(Notice::new(0, Destination::Console, alert.clone()));
        }
        if alert.kind == Kind::Fired && !again {
            self.forget_stand_ins(&alert);
        }
        if loud {
            self.notify_people(rule, &alert, from_ms, now_ms);
            if alert.kind == Kind::Resolved {
                self.notify_stand_ins(rule, &alert, from_ms, now_ms);
            }
        }
        let is_unheard = alert.kind == Kind::Lapsed && change.reason.is_some();
        if is_unheard {
            self.withdraw(&alert, now_ms);
        }
        // `announce` stores the alert at the broker. For a delayed notification (`Audience::AllButConsole`), the alert
        // is already stored. It is then stored again only if people are notified now (`loud`), so that a consumer that
        // takes over knows that they were notified.
        if (change.audience != Audience::AllButConsole || loud) && alert.kind != Kind::Reminder {
            self.announce(&alert, now_ms);
        }
        if is_unheard || alert.kind == Kind::Resolved {
            let is_it = |a: &crate::alerts::Acknowledged| a.rule == rule.name && a.topic == *topic;
            self.parts.memory.acknowledged.retain(|a| !is_it(a));
        }
        if told && (printed || loud) {
            self.unwritten.at_once();
        } else {
            self.unwritten.soon();
        }
    }

    /// Creates the alert for a change that a rule reports, such as beginning to fire. Adds details of the affected
    /// container.
    pub(super) fn alert(&self, verdict: &Verdict, now_ms: u64) -> Alert {
        let mut alert = Alert::new(verdict, self.unit(&verdict.topic));
        self.context.tell(&mut alert, now_ms);
        if let Condition::Measured(measured) = &verdict.rule.condition
            && measured.field == NAMESAKES
            && alert.kind != Kind::Resolved
        {
            SHARED.clone_into(&mut alert.reason);
        }
        alert
    }

    /// Queues one message about `alert` for each recipient of `rule`. The messages are not sent before `from_ms`.
    pub(super) fn notify_people(&mut self, rule: &Rule, alert: &Alert, from_ms: u64, now_ms: u64) {
        let destinations: Vec<_> = self
            .parts
            .outlets
            .iter()
            .filter(|outlet| rule.notifies(outlet.channel))
            .flat_map(|outlet| outlet.destinations.clone())
            .collect();
        let due_ms = from_ms.saturating_add(self.parts.group_wait_ms);
        for destination in destinations {
            self.enqueue(destination, alert, rule.fallback.clone(), due_ms, now_ms);
        }
    }

    /// Returns the unique names (references) of the waiting messages about an alert, the oldest first.
    fn waiting_for(&self, rule: &str, topic: &str) -> Vec<String> {
        let memory = &self.parts.memory;
        let tells = |notice: &&Notice| {
            notice.destination != Destination::Console
                && notice.alerts().any(|alert| alert.rule == rule && alert.topic == topic)
        };
        memory.notices.iter().filter(tells).map(|n| n.reference(&memory.consumer)).collect()
    }

    /// Adds an alert to a message that is still waiting to be sent, or creates a new message. Returns the unique name
    /// (reference) of the message.
    pub(super) fn enqueue(
        &mut self,
        destination: Destination,
        alert: &Alert,
        fallback: Vec<Channel>,
        due_ms: u64,
        now_ms: u64,
    ) -> String {
        if let Some(reference) = self.tell_by_waiting(&destination, alert, now_ms) {
            return reference;
        }
        let (handed, doubtful) = (&self.handed, &self.doubtful);
        let group_wait_ms = self.parts.group_wait_ms;
        let open = self.parts.memory.notices.iter_mut().find(|notice| {
            notice.destination == destination
                && notice.fallback == fallback
                && !notice.fell_back
                && notice.due_ms > now_ms
                // Alerts share a message (`notice`) only if they are due at about the same time. So an alert that waits
                // for the end of quiet hours is not grouped with one that is sent now.
                && notice.due_ms.abs_diff(due_ms) <= group_wait_ms
                && !handed.contains(&notice.id)
                && !doubtful.contains(&notice.id)
                && notice.more.len() + 1 < GROUP_MAX
        });
        if let Some(notice) = open {
            notice.more.push(alert.clone());
            return notice.reference(&self.parts.memory.consumer);
        }
        let full = self.parts.memory.waiting(destination.channel()) >= NOTICES_MAX;
        let new = Notice::new(0, destination, alert.clone());
        let notice = Notice { due_ms, fallback, unsent: true, ..new };
        let id = self.parts.memory.notify(notice.clone());
        self.report(id, "queued", json!({}), now_ms);
        if full {
            self.bury(id, "too many messages wait to be sent", now_ms);
        }
        Notice { id, ..notice }.reference(&self.parts.memory.consumer)
    }

    /// Stores a record with the current state of an alert at the broker.
    pub(super) fn announce(&mut self, alert: &Alert, now_ms: u64) {
        let people = self.people(&alert.rule, &alert.topic, now_ms);
        let topic = Topic::new(&alert.topic);
        let state = topic.ok().and_then(|topic| self.parts.book.state(&alert.rule, &topic));
        let messages = self.waiting_for(&alert.rule, &alert.topic);
        let consumer = &self.parts.memory.consumer;
        let payload = alert.record_payload(consumer, &people, state, &messages);
        match alert.record_topic() {
            Ok(topic) => self.record(&topic, payload),
            Err(error) => {
                warn!(rule = alert.rule, topic = alert.topic, %error, "this alert cannot be recorded");
            }
        }
    }

    /// Sends the broker a record with the delivery status of an alert message, such as `queued`.
    pub(super) fn report(&mut self, id: u64, status: &str, further: Value, now_ms: u64) {
        let memory = &self.parts.memory;
        let Some(notice) = memory.notices.iter().find(|notice| notice.id == id) else { return };
        let Notice { alert, destination, .. } = notice;
        let destinations = self.destinations(destination.channel());
        let recipient = destinations.iter().position(|known| known == destination);
        let mut record = json!({
            "ts": now_ms,
            "id": format!("{}-{id}", memory.consumer),
            "reference": notice.reference(&memory.consumer),
            "recipient": recipient.unwrap_or_default(),
            "status": status,
            "rule": alert.rule,
            "topic": alert.topic,
            "state": alert.state(),
            "alerts": notice.alerts().count(),
        });
        if let Some(to) = destination.recipient() {
            record["to"] = json!(to);
        }
        if let (Some(record), Value::Object(further)) = (record.as_object_mut(), further) {
            record.extend(further);
        }
        let channel = destination.channel().as_str();
        // A consumer's id contains no slash and no wildcard, so this is a valid topic.
        if let Ok(topic) = Topic::new(&format!("deliveries/{}/{channel}", memory.consumer)) {
            self.record(&topic, record.to_string());
        }
    }

    fn record(&mut self, topic: &Topic, payload: String) {
        let memory = &mut self.parts.memory;
        let sequence = memory.next_sequence;
        memory.next_sequence += 1;
        let topic = topic.to_string();
        memory.announcements.push_back(Announcement { sequence, topic, payload });
        let waiting = memory.announcements.len();
        if waiting >= ANNOUNCEMENTS_MAX && self.judging == Judging::Running {
            self.judging = Judging::Paused;
            warn!(
                waiting,
                "no more samples are judged until a broker has stored half of the waiting alert records: does a broker accept records?"
            );
        }
    }

    /// Starts to send messages. Call it when no other consumer of this name is active. Messages left over from this
    /// consumer's previous run are sent first. Further calls do nothing.
    pub fn begin(&mut self, now_ms: u64) {
        if self.turn == Turn::Active {
            return;
        }
        self.turn = Turn::Active;
        let notices = self.parts.memory.notices.len();
        if notices > 0 {
            info!(notices, "sending the messages that the last run did not send");
        }
        self.tell(now_ms);
        self.commit_if(Unwritten::Soon, now_ms);
    }

    /// Clears the flag `unsent` of the messages that are about to be sent. The change is saved in the state file before
    /// they are sent. So after a restart, a message that still has the flag was certainly not sent.
    pub(super) fn release(&mut self, now_ms: u64) {
        if self.turn == Turn::Waiting || !self.backlog.is_over() {
            return;
        }
        for notice in &mut self.parts.memory.notices {
            if notice.unsent && notice.due_ms <= now_ms {
                notice.unsent = false;
                self.unwritten.soon();
            }
        }
    }

    /// Returns the outlet (a queue and its recipients) that serves a destination. If the destination is no longer set
    /// up, returns the first outlet of the same channel.
    fn outlet(&self, destination: &Destination) -> Option<&Outlet> {
        let of_channel = |outlet: &&Outlet| outlet.channel == destination.channel();
        let mut outlets = self.parts.outlets.iter().filter(of_channel);
        let first = outlets.clone().next();
        outlets.find(|outlet| outlet.destinations.contains(destination)).or(first)
    }

    /// Passes the messages that are due, and the alert records, to their sending tasks. Call `release` first, because a
    /// message is passed only after `release` has cleared its flag `unsent`. Each message or record is passed only
    /// once. Messages for the console are printed directly.
    pub(super) fn tell(&mut self, now_ms: u64) {
        if self.turn == Turn::Waiting {
            return;
        }
        let is_due = |notice: &&Notice| {
            notice.destination == Destination::Console
                || (notice.due_ms <= now_ms && !notice.unsent && !self.handed.contains(&notice.id))
        };
        let due: Vec<_> = self.parts.memory.notices.iter().filter(is_due).cloned().collect();
        for notice in due {
            let (id, maybe_sent) = (notice.id, self.doubtful.contains(&notice.id));
            if notice.destination == Destination::Console {
                let printed = self.parts.console.alert(&notice.alert);
                self.printed(printed);
                self.parts.memory.strike(id);
                self.unwritten.at_once();
                continue;
            }
            let channel = notice.destination.channel();
            match self.outlet(&notice.destination) {
                // `orders` is the queue of the task that sends messages to this destination. `try_send` fails only if
                // that task has stopped, which happens when the consumer stops.
                Some(outlet) => {
                    if outlet.orders.try_send(Order { notice, maybe_sent }).is_ok() {
                        self.handed.insert(id);
                        self.doubtful.remove(&id);
                    }
                }
                None => {
                    let reason = format!("{} is no longer set up", channel.as_str());
                    self.bury(id, &reason, now_ms);
                    self.unwritten.soon();
                }
            }
        }
        let announced = self.announced;
        let waiting = self.parts.memory.announcements.iter();
        for announcement in waiting.filter(|waiting| waiting.sequence > announced) {
            // If the queue to the broker is full, this alert record (`announcement`) and all later ones wait for room,
            // because their order must be kept.
            if self.parts.announcements.try_send(announcement.clone()).is_err() {
                break;
            }
            self.announced = announcement.sequence;
        }
    }

    /// Reports on the console that a message is delayed, and sends its alerts through the next fallback channel. The
    /// original channel keeps trying to deliver the message.
    pub(super) fn hold_up(&mut self, id: u64, reason: &str, now_ms: u64) {
        let known = self.parts.memory.notices.iter().find(|notice| notice.id == id);
        let Some(notice) = known.cloned() else { return };
        self.explain(&notice, &format!("is delayed ({reason})"), "The consumer keeps trying");
        let instead = self.fall_back(&notice, now_ms);
        self.report(id, "delayed", failure(reason, &instead), now_ms);
    }

    /// Gives up a message that cannot be delivered: keeps it in `alerts.dead`, reports it on the console, and sends its
    /// alerts through a fallback channel.
    pub(super) fn bury(&mut self, id: u64, reason: &str, now_ms: u64) {
        let known = self.parts.memory.notices.iter().find(|notice| notice.id == id);
        let Some(notice) = known.cloned() else { return };
        let letter = DeadLetter {
            at: moment(now_ms),
            consumer: self.parts.memory.consumer.clone(),
            reason: reason.to_owned(),
            notice: notice.clone(),
        };
        if let Err(cause) = self.parts.dead.append(&letter) {
            error!(error = %cause, "a message that failed cannot be kept in alerts.dead");
        }
        let then = "It is kept in alerts.dead; `aklight alerts retry` sends it again";
        self.explain(&notice, &format!("failed ({reason})"), then);
        let instead = self.fall_back(&notice, now_ms);
        self.report(id, "failed", failure(reason, &instead), now_ms);
        self.parts.memory.strike(id);
    }

    /// Prints on the console what became of a message, for example that it is delayed.
    fn explain(&mut self, notice: &Notice, fate: &str, then: &str) {
        let Notice { destination, alert, .. } = notice;
        let way = way(destination);
        let explained = format!("{way} {fate}: [{}] {}. {then}", alert.rule, what(alert));
        let printed = self.parts.console.explain(&explained);
        self.printed(printed);
    }
}

/// Returns the extra fields for the record that reports a delayed or failed message. `instead` holds the unique names
/// (references) of the fallback messages that report the same alerts.
fn failure(reason: &str, instead: &BTreeSet<String>) -> Value {
    let mut failure = json!({ "reason": reason });
    if !instead.is_empty() {
        failure["instead"] = json!(instead);
    }
    failure
}

/// Describes a destination as part of a sentence: `email to anna@example.org`, `webhook`.
fn way(destination: &Destination) -> String {
    let channel = destination.channel().as_str();
    match destination.recipient() {
        Some(to) => format!("{channel} to {to}"),
        None => channel.to_owned(),
    }
}
