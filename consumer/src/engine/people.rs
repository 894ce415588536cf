//! Handles acknowledgements, mutes and quiet hours.
//!
//! If an alert changes while it is muted or in quiet hours, the change is withheld: it is recorded and printed as
//! usual, but no message is sent. The rule's state machine is informed that people were not notified, so it reports the
//! change again with each sample while the alert stays in its new state. A message is sent once the mute or the quiet
//! hours have ended. Reminders are withheld in the same way.
//!
//! No more samples will come if the container or the rule was removed. In that case, the message about
//! the end of the alert is stored, and waits until the mute or the quiet hours end. It is sent earlier
//! if a user removes the mute.

use std::collections::HashMap;
use std::sync::Arc;

use aklight_common::{Pattern, Topic};
use serde_json::json;
use tracing::{info, warn};

use super::Engine;
use crate::alerts::actions::{EVERY_RULE, MUTES_MAX, Mute};
use crate::alerts::{Acknowledged, Action, Alert, Destination, Notice, People};
use crate::rules::machine::{Phase, TopicState};
use crate::rules::{Audience, Change, Condition, Kind, Rule, Severity, Verdict};

impl Engine {
    /// Applies a user's action, such as acknowledging or muting an alert. `waited` is true if the action was recorded
    /// while no consumer was running.
    pub(super) fn act(&mut self, payload: &[u8], waited: bool, now_ms: u64) {
        let action = match Action::parse(payload, (!waited).then_some(now_ms)) {
            Ok(action) => action,
            Err(error) => {
                warn!(%error, "a record of {} is ignored", crate::alerts::actions::TOPIC);
                return;
            }
        };
        let touched = match action {
            Action::Acknowledge { rule, pattern, by } => {
                self.acknowledge(&rule, &pattern, &by);
                Some((rule, pattern))
            }
            // A request to test the channels is ignored if it was stored while no consumer was running (`waited`),
            // because the user is no longer waiting for the test message.
            Action::Test { .. } if waited => None,
            Action::Test { by } => {
                self.test_channels(&by, now_ms);
                None
            }
            action @ (Action::AddRule(_) | Action::RemoveRule { .. }) => {
                self.change_rules(action);
                None
            }
            action => self.change_mutes(action, now_ms),
        };
        self.unwritten.soon();
        if let Some((rule, pattern)) = touched {
            self.restate(&rule, &pattern, now_ms);
        }
    }

    /// Sends a test message by every channel that is set up. Its status is recorded like that of any other message.
    fn test_channels(&mut self, by: &str, now_ms: u64) {
        let alert = Alert::test(&self.parts.memory.consumer, by, now_ms);
        self.parts.memory.notify(Notice::new(0, Destination::Console, alert.clone()));
        let outlets = self.parts.outlets.iter();
        let destinations: Vec<_> = outlets.flat_map(|outlet| outlet.destinations.clone()).collect();
        for destination in destinations {
            // A test message is not grouped with other alerts, because a user is waiting for it.
            let id = self.parts.memory.notify(Notice::new(0, destination, alert.clone()));
            self.report(id, "queued", json!({}), now_ms);
        }
        self.unwritten.at_once();
    }

    fn acknowledge(&mut self, rule: &str, pattern: &Pattern, by: &str) {
        let firing: Vec<_> = self
            .firing(rule, pattern)
            .map(|(rule, topic, _)| (rule.name.clone(), topic.clone()))
            .collect();
        let acknowledged = &mut self.parts.memory.acknowledged;
        for (rule, topic) in firing {
            acknowledged.retain(|known| (&known.rule, &known.topic) != (&rule, &topic));
            acknowledged.push(Acknowledged { rule, topic, by: by.to_owned() });
        }
    }

    /// Mutes or unmutes alerts. Returns the rule name and the topic pattern of the affected alerts, or `None` if the
    /// action was ignored.
    pub(super) fn change_mutes(
        &mut self,
        action: Action,
        now_ms: u64,
    ) -> Option<(String, Pattern)> {
        let mutes = &mut self.parts.memory.mutes;
        match action {
            Action::Mute(mute) if mute.until_ms > now_ms => {
                mutes.retain(|known| (&known.rule, &known.pattern) != (&mute.rule, &mute.pattern));
                if mutes.len() >= MUTES_MAX {
                    warn!("there are already {MUTES_MAX} mutes: this one is ignored; remove some");
                    return None;
                }
                info!(rule = mute.rule, topics = %mute.pattern, by = mute.by, "muted");
                let touched = (mute.rule.clone(), mute.pattern.clone());
                mutes.push(mute);
                Some(touched)
            }
            Action::Unmute { rule, pattern } => {
                // Unmuting a single topic removes every mute that silences `rule` for that topic, even a mute that also
                // covers other topics.
                let covers = |mute: &Mute| {
                    pattern.as_literal().is_some_and(|topic| mute.covers(&rule, topic))
                };
                mutes.retain(|mute| {
                    (&mute.rule, &mute.pattern) != (&rule, &pattern) && !covers(mute)
                });
                Some((rule, pattern))
            }
            _ => None,
        }
    }

    /// Returns the firing alerts of one rule, or of all rules, whose topics match the pattern.
    fn firing<'a>(
        &'a self,
        rule: &'a str,
        pattern: &'a Pattern,
    ) -> impl Iterator<Item = (&'a Arc<Rule>, &'a Topic, &'a TopicState)> {
        self.parts.book.firing().filter(move |(of, topic, _)| {
            (rule == EVERY_RULE || of.name == rule) && pattern.matches(topic.as_str())
        })
    }

    /// Stores a new record at the broker for each firing alert that matches `rule` and `pattern`. The record holds the
    /// alert's current state.
    pub(super) fn restate(&mut self, rule: &str, pattern: &Pattern, now_ms: u64) {
        let every = rule == crate::alerts::actions::EVERY_RULE;
        let firing =
            self.parts.book.firing().filter(|(of, topic, _)| {
                (every || of.name == rule) && pattern.matches(topic.as_str())
            });
        let verdicts: Vec<_> = firing
            .map(|(rule, topic, state)| Verdict {
                rule: rule.clone(),
                topic: topic.clone(),
                change: Change {
                    kind: Kind::Reminder,
                    audience: Audience::Quiet,
                    value: match rule.condition {
                        Condition::Measured(_) => state.value,
                        // For missing samples, the value is the number of seconds since the last sample.
                        Condition::Absent { .. } => {
                            (now_ms.saturating_sub(state.heard_ms) / 1000) as f64
                        }
                    },
                    since_ms: match state.phase {
                        Phase::Firing { since_ms, .. } => Some(since_ms),
                        _ => None,
                    },
                    at_ms: now_ms,
                    late: false,
                    reason: None,
                },
            })
            .collect();
        for verdict in verdicts {
            let alert = self.alert(&verdict, now_ms);
            self.announce(&alert, now_ms);
        }
    }

    /// Returns three facts about an alert: who acknowledged it, when its mute ends, and which fallback channels
    /// reported it.
    pub(super) fn people(&self, rule: &str, topic: &str, now_ms: u64) -> People {
        let memory = &self.parts.memory;
        let acknowledged =
            memory.acknowledged.iter().find(|a| a.rule == rule && a.topic.as_str() == topic);
        let mutes = memory.mutes.iter().filter(|mute| mute.covers(rule, topic));
        let stand_ins = memory.stand_ins.iter();
        let told_by = stand_ins.filter(|it| it.rule == rule && it.topic == topic && !it.ended);
        People {
            told_by: told_by.map(|it| it.channel).collect(),
            acknowledged_by: acknowledged.map(|a| a.by.clone()),
            muted_until_ms: mutes.map(|mute| mute.until_ms).filter(|until| *until > now_ms).max(),
        }
    }

    /// Returns the time until which a mute or the quiet hours hold back the messages about an alert.
    pub(super) fn withheld_until_ms(
        &self,
        people: &People,
        severity: Severity,
        now_ms: u64,
    ) -> Option<u64> {
        let quiet = self.parts.quiet.as_ref();
        quiet.and_then(|quiet| quiet.until_ms(severity, now_ms)).max(people.muted_until_ms)
    }

    /// Gives waiting messages an earlier due time if they no longer have to wait as long. This happens when a mute
    /// is removed, the quiet hours are changed, or the clock is set back.
    pub(super) fn bring_forward(&mut self, now_ms: u64) {
        let group_wait_ms = self.parts.group_wait_ms;
        let waits = |notice: &&Notice| notice.due_ms > now_ms + group_wait_ms;
        let until_ms = |alert: &Alert| {
            let people = self.people(&alert.rule, &alert.topic, now_ms);
            self.withheld_until_ms(&people, alert.severity, now_ms).unwrap_or(now_ms)
        };
        let notices = &self.parts.memory.notices;
        let sooner: HashMap<_, _> = notices
            .iter()
            .filter(waits)
            .map(|notice| {
                let until_ms = notice.alerts().map(until_ms).max().unwrap_or(now_ms);
                (notice.id, until_ms.saturating_add(group_wait_ms))
            })
            .collect();
        for notice in &mut self.parts.memory.notices {
            if let Some(due_ms) = sooner.get(&notice.id).filter(|due_ms| **due_ms < notice.due_ms) {
                notice.due_ms = *due_ms;
                self.unwritten.soon();
            }
        }
    }

    /// Removes mutes that have ended.
    pub(super) fn end_mutes(&mut self, now_ms: u64) {
        let before = self.parts.memory.mutes.len();
        self.parts.memory.mutes.retain(|mute| mute.until_ms > now_ms);
        if self.parts.memory.mutes.len() < before {
            self.unwritten.soon();
        }
    }
}
