//! Takes over from another consumer of the same name. The states of the other consumer's alerts are read from the
//! records that it stored at the broker, because its state file is on another machine or lost.
//!
//! The records of alerts do not say which topics were receiving samples. So a rule that fires on missing samples
//! watches every matching topic that has a stored sample. The time without samples is counted from the takeover. State
//! that is not in the records is lost: the growth of counters within a window, and the CPU and memory use of containers
//! in the last minute.

use std::collections::{HashMap, HashSet};

use aklight_common::client::Message;
use aklight_common::{Pattern, Topic};
use serde::Deserialize;
use tracing::info;

use super::Engine;
use super::untold::Messages;
use crate::alerts::memory::StandIn;
use crate::alerts::{Acknowledged, Action, Alert, Sense};
use crate::forgotten::Forgotten;
use crate::notify::about::subject;
use crate::rules::machine::{Phase, TopicState};
use crate::rules::{About, Channel, Condition, Kind, Severity};
use crate::sample::Sample;

/// The stored records from which the state of an earlier consumer is restored.
#[derive(Debug, Default)]
pub struct Left {
    /// The newest description of each container: the last record of each topic below `info/docker/`.
    pub infos: Vec<Message>,
    /// For each topic that a rule watches for missing samples, the topic's newest record.
    pub heard: Vec<Message>,
    /// The newest record of each alert, from the topics below `alerts/`.
    pub alerts: Vec<Message>,
    /// The records of users' actions, such as mutes and acknowledgements, the oldest first.
    pub actions: Vec<Message>,
    /// The records that say whether the earlier consumer's notifications were delivered.
    pub deliveries: Vec<Message>,
}

/// The fields of an alert's record that are needed here.
#[derive(Deserialize)]
struct Record {
    ts: u64,
    state: String,
    rule: String,
    topic: String,
    #[serde(default)]
    value: f64,
    severity: Option<Severity>,
    #[serde(default)]
    unit: String,
    #[serde(default)]
    limit: String,
    #[serde(default)]
    text: String,
    #[serde(default)]
    messages: Vec<String>,
    since: Option<u64>,
    /// The time of the newest sample, by the clock of the machine that measured it. Missing in records of earlier
    /// versions.
    sample_ts: Option<u64>,
    #[serde(default)]
    late: bool,
    /// Whether people were last told that the alert is firing. Records from earlier versions lack this field.
    told: Option<bool>,
    #[serde(default)]
    consumer: String,
    acknowledged_by: Option<String>,
    #[serde(default)]
    told_by: Vec<Channel>,
    muted_until: Option<u64>,
}

impl Record {
    /// Converts the record to an alert, so that people can be told of it.
    fn alert(&self) -> Alert {
        let kind = if self.state == "firing" { Kind::Fired } else { Kind::Resolved };
        // Here, `pending` means that an alert has ended and that the value has since crossed the limit again. The next
        // alert has not fired yet, so people are told only that the previous one has ended. The message omits the
        // record's value and times, because they describe the next alert.
        let is_again = self.state == "pending";
        Alert {
            kind,
            rule: self.rule.clone(),
            topic: self.topic.clone(),
            severity: self.severity.unwrap_or(Severity::Warning),
            value: self.value,
            unit: self.unit.clone(),
            measure: String::new(),
            limit: self.limit.clone(),
            absence: false,
            since_ms: self.since.filter(|_| !is_again),
            at_ms: self.ts,
            late: self.late && !is_again,
            sense: Sense::Value,
            reason: String::new(),
            context: String::new(),
            said: if is_again {
                format!("{}: the previous alert is over", subject(&self.topic))
            } else {
                self.text.clone()
            },
        }
    }
}

impl Engine {
    /// Returns the topic patterns of the rules that fire when samples are missing. Rules that are defined in
    /// the labels of containers are not included.
    #[must_use]
    pub fn awaited(&self) -> Vec<Pattern> {
        let rules = self.rules().iter();
        let awaiting = rules.filter(|rule| matches!(rule.condition, Condition::Absent { .. }));
        awaiting.map(|rule| rule.pattern.clone()).collect()
    }

    /// Continues where another consumer with the same id stopped. The messages that it left unsent are sent now (see
    /// `engine::untold`). This consumer's own unsent messages may be outdated by now, so they are sent only if the
    /// broker still lists them as pending (see `engine::outdated`).
    pub fn adopt(&mut self, left: &Left, now_ms: u64) {
        self.parts.book.forget_states();
        let messages = Messages::read(&self.parts.memory.consumer, &left.deliveries);
        self.drop_outdated(left, &messages);
        let memory = &mut self.parts.memory;
        // The local offsets are discarded. The broker knows where to continue, because the previously active
        // consumer acknowledged the records that it had processed.
        memory.next.clear();
        memory.processed.clear();
        memory.acknowledged.clear();
        memory.stand_ins.clear();
        memory.mutes.clear();
        // Apply users' actions, such as mutes, before the descriptions of containers (`left.infos`). If a description
        // then shows a rename, the container's mutes can be extended to its new name.
        for message in &left.actions {
            match Action::parse(&message.payload, None) {
                Ok(Action::Acknowledge { .. }) | Err(_) => {}
                Ok(action @ (Action::AddRule(_) | Action::RemoveRule { .. })) => {
                    self.change_rules(action);
                }
                Ok(action) => {
                    self.change_mutes(action, now_ms);
                }
            }
        }
        let mut gone = HashSet::new();
        for message in &left.infos {
            if let (Some(About::Info(container)), Ok(info)) =
                (About::of(&message.topic), Sample::parse(&message.payload))
            {
                if info.value == 0.0 {
                    gone.insert(container.clone());
                }
                self.on_info(container, &info, now_ms);
            }
        }
        let mut intervals = HashMap::new();
        let forgotten = Forgotten::among(left.infos.iter().chain(&left.heard));
        for Message { topic, payload, .. } in &left.heard {
            let is_gone = match About::of(topic) {
                Some(About::Sample(container, _)) if gone.contains(&container) => true,
                _ => forgotten.covers(topic.as_str()),
            };
            if let (false, Ok(sample)) = (is_gone, Sample::from_record(topic, payload)) {
                self.parts.book.hear(topic, sample.interval_ms, now_ms);
                intervals.insert(topic.clone(), sample.interval_ms);
            }
        }
        let records = left
            .alerts
            .iter()
            .filter_map(|message| serde_json::from_slice::<Record>(&message.payload).ok());
        let own = self.parts.memory.consumer.clone();
        let (mut firing, mut untold) = (0, Vec::new());
        for record in records.filter(|record| record.consumer == own) {
            let Ok(topic) = Topic::new(&record.topic) else { continue };
            // The record may come from a consumer on another machine, whose clock may be ahead. So its time is capped
            // at now.
            let at_ms = record.ts.min(now_ms);
            let since_ms = record.since.unwrap_or(at_ms).min(at_ms);
            let sample_ms = record.sample_ts.unwrap_or(at_ms);
            let phase = match record.state.as_str() {
                "firing" => Phase::Firing { since_ms, said_ms: at_ms },
                // Convert `since_ms` from the consumer's clock to the measured machine's clock, which `Phase::Pending`
                // uses. `at_ms` and `sample_ms` are about the same moment on these two clocks.
                "pending" => {
                    Phase::Pending { since_ms: sample_ms.saturating_sub(at_ms - since_ms) }
                }
                _ => Phase::Ok,
            };
            let is_firing = matches!(phase, Phase::Firing { .. });
            let maybe_told = is_firing && !record.late && record.muted_until.is_none();
            let told = record.told.unwrap_or(maybe_told);
            let state = TopicState {
                phase,
                told,
                // Samples up to `sample_ms` were already checked against the rule, so they are ignored if the broker
                // sends them again. The broker sends them again if the previous consumer did not acknowledge them.
                sample_ms: sample_ms.saturating_add(1),
                heard_ms: now_ms,
                interval_ms: intervals.get(&topic).copied().unwrap_or_default(),
                value: record.value,
                ..TopicState::default()
            };
            self.parts.book.restore(&record.rule, &topic, state);
            firing += usize::from(is_firing);
            if !record.messages.is_empty() && (!is_firing || record.acknowledged_by.is_none()) {
                untold.push((record.alert(), record.messages.clone()));
            }
            for channel in record.told_by {
                let (rule, topic) = (record.rule.clone(), record.topic.clone());
                self.parts.memory.stand_in(StandIn { rule, topic, channel, ended: false });
            }
            if let Some(by) = record.acknowledged_by.filter(|_| is_firing) {
                self.parts.memory.acknowledged.push(Acknowledged { rule: record.rule, topic, by });
            }
        }
        let untold = self.take_over(&messages, untold, now_ms);
        info!(firing, untold, "continuing where another consumer of this name stopped");
        self.unwritten.soon();
    }
}
