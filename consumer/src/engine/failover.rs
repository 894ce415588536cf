//! Reads the state of another consumer with the same id from the records that it stored at the broker. This is needed
//! for a takeover, because its state file is on another host or lost.
//!
//! **Silences** come from the newest status record, which outlives retention. The stored actions are then applied
//! again, because the status may not show the last ones yet.
//!
//! **Alerts.** The records of alerts do not say which topics were receiving samples. So a rule that fires on missing
//! samples watches every matching topic that has a stored sample. The time without samples is counted from the
//! takeover. State that is not in the records is lost: the increase of counters within a window, and the CPU and memory
//! use of containers in the last minute.
//!
//! **Notifications.** The records of the notification log say what each recipient knows. This consumer's own log, from
//! when it was last active, is discarded: the predecessor has evaluated the same samples again.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use aklight_client::Message;
use aklight_common::Topic;
use aklight_common::labels::Labels;
use aklight_protocol::monitoring::{
    AlertRecord, AlertState, ConsumerLease, ConsumerStatus, DeliveryRecord, DeliveryStatus,
    MonitoringTopic, Payload as _,
};
use aklight_rules::alert::{Alert, AlertHandlingState};
use aklight_rules::alert_labels;
use aklight_rules::query::AlertDetails;
use aklight_rules::removed_hosts::RemovedHosts;
use aklight_rules::sample::{SERIES_INTERVAL_MS_DEFAULT, Sample};
use aklight_rules::silence::Silence;
use aklight_rules::state_machine::{AlertInstanceState, AlertPhase};
use aklight_rules::subject::describe_subject;
use aklight_rules::{ChangeKind, Container, Severity, TopicSubject};

use crate::alerts::AlertEvent;
use crate::alerts::notification_log::LogRecord;

/// The stored records from which the state of an earlier consumer is restored.
#[derive(Debug, Default)]
pub struct PredecessorState {
    /// The newest description of each container: the last record of each topic below `info/docker/`.
    pub infos: Vec<Message>,
    /// For each topic that a rule watches for missing samples, the topic's newest record.
    pub last_samples: Vec<Message>,
    /// The series topics that such rules match, and that have recent samples.
    pub series: Vec<Topic>,
    /// The newest record of each alert, from the topics below `alerts/`.
    pub alerts: Vec<Message>,
    /// The newest record of `consumers/{id}`.
    pub status: Option<Message>,
    /// The records of users' actions, such as silences and acknowledgements, the oldest first.
    pub actions: Vec<Message>,
    /// The records that say whether the earlier consumer's notifications were delivered.
    pub deliveries: Vec<Message>,
    /// The newest record of each topic below `consumers/{id}/notified/`.
    pub notification_log: Vec<Message>,
}

impl PredecessorState {
    /// Returns the valid silences of the newest status.
    pub(super) fn silences(&self) -> impl Iterator<Item = Silence> {
        let status = self
            .status
            .as_ref()
            .and_then(|message| ConsumerStatus::from_json(&message.payload));
        status
            .unwrap_or_default()
            .silences
            .into_iter()
            .flat_map(Silence::try_from)
    }

    /// Returns when the earlier consumer last renewed its lease, in Unix milliseconds.
    pub(crate) fn last_active_ms(&self) -> Option<u64> {
        ConsumerLease::from_json(&self.status.as_ref()?.payload)?.predecessor_ts
    }

    pub(super) fn log_records(&self) -> impl Iterator<Item = LogRecord> {
        self.notification_log
            .iter()
            .flat_map(|message| serde_json::from_slice(&message.payload))
    }

    /// Returns the ids of the notifications of `consumer` that have records.
    pub(super) fn notification_ids(&self, consumer: &str) -> impl Iterator<Item = u64> {
        self.deliveries.iter().filter_map(move |message| {
            let record = DeliveryRecord::from_json(&message.payload)?;
            record
                .id
                .strip_prefix(consumer)?
                .strip_prefix('-')?
                .parse()
                .ok()
        })
    }

    /// Returns the newest description of each container.
    pub(super) fn containers(&self) -> impl Iterator<Item = (Container, Sample)> {
        self.infos.iter().filter_map(|message| {
            let TopicSubject::Info(container) = TopicSubject::from_topic(&message.topic)? else {
                return None;
            };
            Some((container, Sample::parse(&message.payload).ok()?))
        })
    }

    pub(super) fn removed_containers(&self) -> HashSet<Container> {
        let removed = self.containers().filter(|(_, info)| info.value == 0.0);
        removed.map(|(container, _)| container).collect()
    }

    /// Returns the topics that are still expected to get samples, each with its interval in milliseconds.
    pub(super) fn sample_intervals(&self) -> BTreeMap<Topic, u64> {
        let removed_containers = self.removed_containers();
        let removed_hosts = RemovedHosts::from_records(self.infos.iter().chain(&self.last_samples));
        let is_removed = |topic: &Topic| match TopicSubject::from_topic(topic) {
            Some(TopicSubject::Sample(container, _)) if removed_containers.contains(&container) => {
                true
            }
            _ => removed_hosts.covers(topic.as_str()),
        };

        let expected = self
            .last_samples
            .iter()
            .filter(|message| !is_removed(&message.topic));
        let intervals = expected.filter_map(|Message { topic, payload, .. }| {
            Some((
                topic.clone(),
                Sample::from_record(topic, payload).ok()?.interval_ms,
            ))
        });
        let series = self
            .series
            .iter()
            .map(|topic| (topic.clone(), SERIES_INTERVAL_MS_DEFAULT));
        intervals.chain(series).collect()
    }

    /// Returns the newest record of each alert of `consumer`, with the topic of the alert's samples.
    pub(super) fn alert_records(&self, consumer: &str) -> Vec<(Topic, RestoredAlert)> {
        let records = self.alerts.iter().filter_map(|message| {
            let record = RestoredAlert::from_record(AlertRecord::from_json(&message.payload)?)?;
            (record.consumer == consumer).then_some((Topic::new(&record.topic).ok()?, record))
        });
        records.collect()
    }

    /// Updates this consumer's unsent alert events to the state that the predecessor recorded. They cannot be dropped,
    /// because their sequence numbers must be consecutive.
    pub(super) fn supersede<'a>(&self, events: impl Iterator<Item = &'a mut AlertEvent>) {
        let newest: HashMap<_, _> = self
            .alerts
            .iter()
            .chain(&self.deliveries)
            .chain(&self.notification_log)
            .filter_map(|message| {
                let payload = std::str::from_utf8(&message.payload).ok()?;
                Some((record_key(message.topic.as_str(), payload)?, payload))
            })
            .collect();

        for event in events {
            let recorded =
                record_key(&event.topic, &event.payload).and_then(|key| newest.get(&key));
            event.payload = match recorded {
                Some(&payload) => payload.to_owned(),
                None => cancelled_payload(event),
            };
        }
    }
}

/// Returns a key for what a record is about: the reference of a notification, and otherwise the record's topic.
fn record_key(topic: &str, payload: &str) -> Option<String> {
    let Some(MonitoringTopic::Delivery { .. }) = MonitoringTopic::parse(topic) else {
        return Some(topic.to_owned());
    };
    let reference = DeliveryRecord::from_json(payload.as_bytes())?.reference;
    (!reference.is_empty()).then_some(reference)
}

/// Returns a new payload for an unsent record about something of which the predecessor has no record. It ends the
/// alert, the notification or the entry of the notification log.
fn cancelled_payload(event: &AlertEvent) -> String {
    let payload = event.payload.as_bytes();
    let cancelled = match MonitoringTopic::parse(&event.topic) {
        Some(MonitoringTopic::Alert { .. }) => AlertRecord::from_json(payload).map(|mut alert| {
            alert.state = Some(AlertState::Ok);
            alert.has_fired = false;
            alert.to_json()
        }),
        Some(MonitoringTopic::Delivery { .. }) => DeliveryRecord::from_json(payload)
            .filter(|delivery| delivery.status.is_some_and(DeliveryStatus::is_pending))
            .map(|mut delivery| {
                delivery.status = Some(DeliveryStatus::Withdrawn);
                delivery.reason = Some("another consumer of this name took over".to_owned());
                delivery.to_json()
            }),
        _ => serde_json::from_slice::<LogRecord>(payload)
            .ok()
            .map(|record| LogRecord::cleared(record.key).to_json()),
    };
    cancelled.unwrap_or_else(|| event.payload.clone())
}

/// An alert of the predecessor, from an [`AlertRecord`] that has a time and a state.
pub(super) struct RestoredAlert {
    ts: u64,
    state: AlertState,
    pub(super) rule: String,
    topic: String,
    value: f64,
    severity: Option<Severity>,
    unit: String,
    limit: String,
    text: String,
    labels: Labels,
    since: Option<u64>,
    /// The time of the newest sample, by the clock of the host that measured it. Missing if there was no sample.
    sample_ts: Option<u64>,
    late: bool,
    consumer: String,
    handling: AlertHandlingState,
    details: Option<Arc<AlertDetails>>,
}

impl RestoredAlert {
    fn from_record(record: AlertRecord) -> Option<Self> {
        let labels = record.labels.unwrap_or_default();
        let details = record.annotations.map(|annotations| {
            Arc::new(AlertDetails {
                labels: labels.clone(),
                annotations,
                non_finite_value: record.non_finite_value,
            })
        });
        Some(Self {
            ts: record.ts?,
            state: record.state?,
            rule: record.rule,
            topic: record.topic,
            value: record.value.unwrap_or_default(),
            severity: record.severity,
            unit: record.unit,
            limit: record.limit,
            text: record.text,
            labels: details.as_deref().map_or(labels, alert_labels::of_series),
            since: record.since,
            sample_ts: record.sample_ts,
            late: record.late,
            consumer: record.consumer,
            handling: AlertHandlingState {
                acknowledged_by: record.acknowledged_by,
                silenced_until_ms: record.silenced_until,
                inhibited_by: record.inhibited_by,
                has_no_data: record.no_data,
                is_recovering: record.recovering,
            },
            details,
        })
    }

    pub(super) fn is_firing(&self) -> bool {
        self.state == AlertState::Firing
    }

    pub(super) fn handling(&self) -> AlertHandlingState {
        self.handling.clone()
    }

    /// Returns the state with which the alert's rule continues. `interval_ms` is the interval of the topic's samples.
    pub(super) fn instance_state(&self, interval_ms: u64, now_ms: u64) -> AlertInstanceState {
        // The record may come from a consumer on another host, whose clock may be ahead.
        let at_ms = self.ts.min(now_ms);
        let since_ms = self.since.unwrap_or(at_ms).min(at_ms);
        let sample_ms = self.sample_ts.unwrap_or(at_ms);
        let phase = match self.state {
            AlertState::Firing => AlertPhase::Firing { since_ms },
            // Convert `since_ms` from the consumer's clock to the measured host's clock, which `AlertPhase::Pending`
            // uses. `at_ms` and `sample_ms` are about the same time on these two clocks.
            AlertState::Pending => AlertPhase::Pending {
                since_ms: sample_ms.saturating_sub(at_ms - since_ms),
            },
            AlertState::Ok => AlertPhase::Ok,
        };

        AlertInstanceState {
            phase,
            // Samples up to `sample_ms` were already checked against the rule, so they are ignored if the broker sends
            // them again. It does so if the previous consumer did not acknowledge them.
            sample_ms: sample_ms.saturating_add(1),
            last_seen_ms: now_ms,
            interval_ms,
            value: self.value,
            details: self.details.clone(),
            ..AlertInstanceState::default()
        }
    }

    /// Converts the record to an alert, so that users can be notified of it.
    pub(super) fn alert(&self) -> Alert {
        let kind = if self.is_firing() {
            ChangeKind::Fired
        } else {
            ChangeKind::Resolved
        };

        // Here, `pending` means that an alert has resolved and that the value has since crossed the limit again. The
        // next alert has not fired yet, so users are notified only that the previous one has resolved. The notification
        // omits the record's value and times, because they describe the next alert.
        let is_pending_again = self.state == AlertState::Pending;
        let text = if is_pending_again {
            format!(
                "{}: the previous alert is over",
                describe_subject(&self.topic)
            )
        } else {
            self.text.clone()
        };
        let severity = self.severity.unwrap_or(Severity::Warning);
        Alert {
            kind,
            labels: self.labels.clone(),
            value: self.value,
            unit: self.unit.clone(),
            limit: self.limit.clone(),
            since_ms: if is_pending_again { None } else { self.since },
            late: self.late && !is_pending_again,
            details: self.details.clone(),
            ..Alert::custom(&self.rule, &self.topic, severity, text, self.ts)
        }
    }
}
