//! Fallback: reports alerts by another channel when a channel does not deliver them.
//!
//! If a fallback channel reported that an alert fires, it also reports the end of the alert, even if the
//! rule's own channel works again by then. Such a channel is a *stand-in*. The alert's record lists the
//! stand-ins, so that they are still known after another consumer takes over.

use std::collections::BTreeSet;

use aklight_common::{Pattern, Topic};

use super::Engine;
use crate::alerts::memory::StandIn;
use crate::alerts::{Alert, Destination, Notice};
use crate::rules::machine::TopicState;
use crate::rules::{Channel, Kind, Rule};

impl Engine {
    /// Reports the alerts of an undelivered message through a fallback channel, and returns the unique names of the new
    /// messages. Uses the first channel in `notice.fallback` that is set up, or else the console. Channels that the
    /// alert's rule notifies anyway are skipped. If several undelivered messages have the same alerts and the same
    /// fallback channels, the alerts are reported only once.
    pub(super) fn fall_back(&mut self, notice: &Notice, now_ms: u64) -> BTreeSet<String> {
        let mut instead = BTreeSet::new();
        if notice.fell_back {
            return instead;
        }
        for other in &mut self.parts.memory.notices {
            other.fell_back |=
                other.fallback == notice.fallback && other.alerts().eq(notice.alerts());
        }
        for alert in notice.alerts().filter(|alert| self.is_news(notice, alert)).collect::<Vec<_>>()
        {
            let topic = Topic::new(&alert.topic).ok();
            let rule = topic.and_then(|topic| self.parts.book.rule(&alert.rule, &topic));
            let tells = |channel| rule.as_ref().is_some_and(|rule| rule.notifies(channel));
            let next = notice.fallback.iter().enumerate().find_map(|(n, channel)| {
                let destinations = self.destinations(*channel);
                let is_next = !destinations.is_empty() && !tells(*channel);
                is_next.then(|| (*channel, destinations, notice.fallback[n + 1..].to_vec()))
            });
            let (channel, destinations, rest) =
                next.unwrap_or((Channel::Console, Vec::new(), Vec::new()));
            if tells(channel) || !self.stands_in(alert, channel) {
                continue;
            }
            if channel == Channel::Console {
                let printed = self.parts.console.alert(alert);
                self.printed(printed);
            }
            for destination in destinations {
                instead.extend(self.fall_back_to(destination, alert, &rest, now_ms));
            }
        }
        self.restate_all(notice, now_ms);
        self.unwritten.at_once();
        instead
    }

    /// Returns the recipients that are set up for a channel.
    pub(super) fn destinations(&self, channel: Channel) -> Vec<Destination> {
        let outlets = self.parts.outlets.iter().filter(|outlet| outlet.channel == channel);
        outlets.flat_map(|outlet| outlet.destinations.clone()).collect()
    }

    fn fall_back_to(
        &mut self,
        destination: Destination,
        alert: &Alert,
        rest: &[Channel],
        now_ms: u64,
    ) -> Option<String> {
        let mut waiting = self.parts.memory.notices.iter();
        // Another message to this destination may already contain the alert: do not send it twice.
        let known = waiting
            .any(|other| other.destination == destination && other.alerts().any(|a| a == alert));
        (!known).then(|| self.enqueue(destination, alert, rest.to_vec(), now_ms + 1, now_ms))
    }

    /// Whether a fallback channel must report `alert`. `notice` is the message about the alert that could not be
    /// delivered. The start of an alert, or a reminder, is reported only if the alert still fires. The end of an alert
    /// is reported unless an earlier message about that alert is still queued for the same recipient.
    fn is_news(&self, notice: &Notice, alert: &Alert) -> bool {
        if alert.kind != Kind::Resolved {
            let topic = Topic::new(&alert.topic).ok();
            let state = topic.and_then(|topic| self.parts.book.state(&alert.rule, &topic));
            return state.is_some_and(TopicState::is_firing);
        }
        let mut waiting = self.parts.memory.notices.iter();
        !waiting.any(|it| {
            it.destination == notice.destination
                && it.id < notice.id
                && it.alerts().any(|earlier| earlier.is_same(alert))
        })
    }

    /// Returns whether the fallback channel `channel` must report `alert`. The result is false only if the alert has
    /// ended and this channel has already reported the end. If the alert is firing, the channel is remembered, so that
    /// it can report the alert's end later.
    fn stands_in(&mut self, alert: &Alert, channel: Channel) -> bool {
        let stand_ins = &mut self.parts.memory.stand_ins;
        let known = stand_ins.iter_mut().find(|it| it.is_of(alert) && it.channel == channel);
        let is_end = alert.kind == Kind::Resolved;
        match known {
            Some(known) => return !std::mem::replace(&mut known.ended, is_end) || !is_end,
            None if is_end => return true,
            None => {}
        }
        let (rule, topic) = (alert.rule.clone(), alert.topic.clone());
        self.parts.memory.stand_in(StandIn { rule, topic, channel, ended: false });
        true
    }

    /// Tells the broker which fallback channels now report the alerts of the undelivered message `notice`. To do so, it
    /// writes a new state record for each of these alerts that is still firing.
    fn restate_all(&mut self, notice: &Notice, now_ms: u64) {
        for alert in notice.alerts() {
            // `restate` takes a pattern. A topic is a valid pattern that matches only itself.
            if let Ok(pattern) = Pattern::new(&alert.topic) {
                self.restate(&alert.rule, &pattern, now_ms);
            }
        }
    }

    /// Reports the end of an alert through each fallback channel that reported the beginning of the alert.
    pub(super) fn notify_stand_ins(
        &mut self,
        rule: &Rule,
        alert: &Alert,
        from_ms: u64,
        now_ms: u64,
    ) {
        let due_ms = from_ms.saturating_add(self.parts.group_wait_ms);
        let stand_ins = self.parts.memory.stand_ins.iter_mut();
        let mut channels = Vec::new();
        for it in stand_ins.filter(|it| it.is_of(alert) && !it.ended) {
            it.ended = true;
            channels.push(it.channel);
        }
        for channel in channels.into_iter().filter(|channel| !rule.notifies(*channel)) {
            if channel == Channel::Console {
                self.parts.memory.notify(Notice::new(0, Destination::Console, alert.clone()));
            }
            for destination in self.destinations(channel) {
                self.enqueue(destination, alert, Vec::new(), due_ms, now_ms);
            }
        }
    }

    /// Called when an alert fires again after it has ended. Removes the alert's entries from `stand_ins`, the list of
    /// fallback channels that reported alerts. An entry stays if its channel has not reported the end yet.
    pub(super) fn forget_stand_ins(&mut self, alert: &Alert) {
        self.parts.memory.stand_ins.retain(|it| !it.is_of(alert) || !it.ended);
    }
}
