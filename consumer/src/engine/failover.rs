//! Takes over from another consumer with the same id. The states of the other consumer's alerts are read from the
//! records that it stored at the broker, because its state file is on another host or lost.
//!
//! The records of alerts do not say which topics were receiving samples. So a rule that fires on missing samples
//! watches every matching topic that has a stored sample. The time without samples is counted from the takeover. State
//! that is not in the records is lost: the increase of counters within a window, and the CPU and memory use of
//! containers in the last minute.

use std::collections::{HashMap, HashSet};

use aklight_client::Message;
use aklight_common::{Pattern, Topic};
use serde::Deserialize;
use tracing::info;

use super::Engine;
use super::resend::DeliveryLog;
use crate::alerts::state::FallbackDelivery;
use crate::alerts::{Acknowledgement, Action, Alert, ValueKind};
use crate::notify::subject::subject;
use crate::removed_hosts::RemovedHosts;
use crate::rules::state_machine::{AlertPhase, TopicState};
use crate::rules::{ChangeKind, Channel, Condition, Severity, Subject};
use crate::sample::Sample;

/// The stored records from which the state of an earlier consumer is restored.
#[derive(Debug, Default)]
pub struct PredecessorState {
    /// The newest description of each container: the last record of each topic below `info/docker/`.
    pub infos: Vec<Message>,
    /// For each topic that a rule watches for missing samples, the topic's newest record.
    pub last_samples: Vec<Message>,
    /// The newest record of each alert, from the topics below `alerts/`.
    pub alerts: Vec<Message>,
    /// The records of users' actions, such as mutes and acknowledgements, the oldest first.
    pub actions: Vec<Message>,
    /// The records that say whether the earlier consumer's notifications were delivered.
    pub deliveries: Vec<Message>,
}

/// The fields of an alert's record that are needed here.
#[derive(Deserialize)]
struct AlertRecord {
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
    /// The time of the newest sample, by the clock of the host that measured it. Missing in records of earlier
    /// versions.
    sample_ts: Option<u64>,
    #[serde(default)]
    late: bool,
    /// Whether users were last notified that the alert is firing. Records from earlier versions lack this field.
    firing_notified: Option<bool>,
    #[serde(rename = "told")]
    legacy_firing_notified: Option<bool>,
    #[serde(default)]
    consumer: String,
    acknowledged_by: Option<String>,
    notified_via: Option<Vec<Channel>>,
    #[serde(default, rename = "told_by")]
    legacy_notified_via: Vec<Channel>,
    muted_until: Option<u64>,
}

impl AlertRecord {
    /// Converts the record to an alert, so that users can be notified of it.
    fn alert(&self) -> Alert {
        let kind = if self.state == "firing" { ChangeKind::Fired } else { ChangeKind::Resolved };
        // Here, `pending` means that an alert has ended and that the value has since crossed the limit again. The next
        // alert has not fired yet, so users are notified only that the previous one has ended. The message omits the
        // record's value and times, because they describe the next alert.
        let is_pending_again = self.state == "pending";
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
            since_ms: self.since.filter(|_| !is_pending_again),
            at_ms: self.ts,
            late: self.late && !is_pending_again,
            value_kind: ValueKind::Value,
            reason: String::new(),
            context: String::new(),
            custom_text: if is_pending_again {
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
    pub fn absence_patterns(&self) -> Vec<Pattern> {
        let rules = self.rules().iter();
        let absence_rules = rules.filter(|rule| matches!(rule.condition, Condition::Absent { .. }));
        absence_rules.map(|rule| rule.pattern.clone()).collect()
    }

    /// Continues where another consumer with the same id stopped. The messages that it left unsent are sent now (see
    /// `engine::resend`). This consumer's own unsent messages may be outdated by now, so they are sent only if the
    /// broker still lists them as pending (see `engine::resync`).
    pub fn take_over(&mut self, predecessor: &PredecessorState, now_ms: u64) {
        self.parts.evaluator.clear_states();
        let deliveries =
            DeliveryLog::from_records(&self.parts.state.consumer, &predecessor.deliveries);
        self.drop_outdated(predecessor, &deliveries);
        let state = &mut self.parts.state;
        // The local offsets are discarded. The broker knows where to continue, because the previously active
        // consumer acknowledged the records that it had processed.
        state.next_offsets.clear();
        state.processed.clear();
        state.acknowledged.clear();
        state.fallbacks.clear();
        state.mutes.clear();
        // Apply users' actions, such as mutes, before the descriptions of containers (`predecessor.infos`). If a
        // description then shows a rename, the container's mutes can be extended to its new name.
        for message in &predecessor.actions {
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
        let mut removed_containers = HashSet::new();
        for message in &predecessor.infos {
            if let (Some(Subject::Info(container)), Ok(info)) =
                (Subject::from_topic(&message.topic), Sample::parse(&message.payload))
            {
                if info.value == 0.0 {
                    removed_containers.insert(container.clone());
                }
                self.on_info(container, &info, now_ms);
            }
        }
        let mut intervals = HashMap::new();
        let removed_hosts =
            RemovedHosts::from_records(predecessor.infos.iter().chain(&predecessor.last_samples));
        for Message { topic, payload, .. } in &predecessor.last_samples {
            let is_removed = match Subject::from_topic(topic) {
                Some(Subject::Sample(container, _)) if removed_containers.contains(&container) => {
                    true
                }
                _ => removed_hosts.covers(topic.as_str()),
            };
            if let (false, Ok(sample)) = (is_removed, Sample::from_record(topic, payload)) {
                self.parts.evaluator.mark_seen(topic, sample.interval_ms, now_ms);
                intervals.insert(topic.clone(), sample.interval_ms);
            }
        }
        let records = predecessor
            .alerts
            .iter()
            .filter_map(|message| serde_json::from_slice::<AlertRecord>(&message.payload).ok());
        let own_id = self.parts.state.consumer.clone();
        let (mut firing, mut unconfirmed) = (0, Vec::new());
        for record in records.filter(|record| record.consumer == own_id) {
            let Ok(topic) = Topic::new(&record.topic) else { continue };
            // The record may come from a consumer on another host, whose clock may be ahead. So its time is capped at
            // now.
            let at_ms = record.ts.min(now_ms);
            let since_ms = record.since.unwrap_or(at_ms).min(at_ms);
            let sample_ms = record.sample_ts.unwrap_or(at_ms);
            let phase = match record.state.as_str() {
                "firing" => AlertPhase::Firing { since_ms, notified_ms: at_ms },
                // Convert `since_ms` from the consumer's clock to the measured host's clock, which
                // `AlertPhase::Pending` uses. `at_ms` and `sample_ms` are about the same time on these two clocks.
                "pending" => {
                    AlertPhase::Pending { since_ms: sample_ms.saturating_sub(at_ms - since_ms) }
                }
                _ => AlertPhase::Ok,
            };
            let is_firing = matches!(phase, AlertPhase::Firing { .. });
            let maybe_notified = is_firing && !record.late && record.muted_until.is_none();
            let firing_notified =
                record.firing_notified.or(record.legacy_firing_notified).unwrap_or(maybe_notified);
            let topic_state = TopicState {
                phase,
                firing_notified,
                // Samples up to `sample_ms` were already checked against the rule, so they are ignored if the broker
                // sends them again. The broker sends them again if the previous consumer did not acknowledge them.
                sample_ms: sample_ms.saturating_add(1),
                last_seen_ms: now_ms,
                interval_ms: intervals.get(&topic).copied().unwrap_or_default(),
                value: record.value,
                ..TopicState::default()
            };
            self.parts.evaluator.restore(&record.rule, &topic, topic_state);
            firing += usize::from(is_firing);
            if !record.messages.is_empty() && (!is_firing || record.acknowledged_by.is_none()) {
                unconfirmed.push((record.alert(), record.messages.clone()));
            }
            for channel in record.notified_via.unwrap_or(record.legacy_notified_via) {
                let (rule, topic) = (record.rule.clone(), record.topic.clone());
                self.parts.state.add_fallback(FallbackDelivery {
                    rule,
                    topic,
                    channel,
                    ended: false,
                });
            }
            if let Some(by) = record.acknowledged_by.filter(|_| is_firing) {
                self.parts.state.acknowledged.push(Acknowledgement {
                    rule: record.rule,
                    topic,
                    by,
                });
            }
        }
        let unconfirmed = self.restore_unconfirmed(&deliveries, unconfirmed, now_ms);
        info!(firing, unconfirmed, "took over from another consumer with this id");
        self.dirty.mark_dirty();
    }
}
