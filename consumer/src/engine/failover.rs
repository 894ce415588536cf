//! Reads the state of another consumer with the same id from the records that it stored at the broker. This is needed
//! for a takeover, because its state file is on another host or lost.
//!
//! **Mutes** come from the newest status record, which outlives retention. The stored actions are then applied again,
//! because the status may not show the last ones yet.
//!
//! **Alerts.** The records of alerts do not say which topics were receiving samples. So a rule that fires on missing
//! samples watches every matching topic that has a stored sample. The time without samples is counted from the
//! takeover. State that is not in the records is lost: the increase of counters within a window, and the CPU and memory
//! use of containers in the last minute.
//!
//! **The predecessor's notifications.** The newest record of an alert lists the references of its notifications in the
//! JSON field "messages". The records of each notification give its status. If it never got beyond `queued` or
//! `delayed`, it is created again with its old id and reference, and describes the current state of the alert. The
//! reference is used to look it up at the delivery service, and lets a receiver detect a duplicate. If several
//! notifications about one alert wait for the same recipient, only the last is sent. The record of an alert may outlive
//! those of its notifications, so the status also says which notifications are finished.
//!
//! **This consumer's own notifications**, from when it was last active, are sent only if the log shows them as pending.
//! The predecessor did not know of a notification that is not in the log, but evaluated the same samples again and sent
//! its own notification if one was needed.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use aklight_client::Message;
use aklight_common::Topic;
use aklight_protocol::monitoring::{
    AlertRecord, AlertState, DeliveryRecord, DeliveryStatus, NotificationIds, Payload as _, topics,
};
use aklight_rules::alert::{Alert, ValueKind};
use aklight_rules::query::AlertDetails;
use aklight_rules::removed_hosts::RemovedHosts;
use aklight_rules::sample::{SERIES_INTERVAL_MS_DEFAULT, Sample};
use aklight_rules::state_machine::{AlertInstanceState, AlertPhase};
use aklight_rules::subject::describe_subject;
use aklight_rules::{ChangeKind, Channel, Container, Severity, TopicSubject};

use crate::alerts::AlertEvent;
use crate::status::InheritedStatus;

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
    /// The records of users' actions, such as mutes and acknowledgements, the oldest first.
    pub actions: Vec<Message>,
    /// The records that say whether the earlier consumer's notifications were delivered.
    pub deliveries: Vec<Message>,
}

impl PredecessorState {
    pub(super) fn inherited_status(&self) -> InheritedStatus {
        self.status
            .as_ref()
            .and_then(|message| serde_json::from_slice(&message.payload).ok())
            .unwrap_or_default()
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

    /// Returns the topics that are still expected to get samples, each with its interval in milliseconds.
    pub(super) fn sample_intervals(&self) -> BTreeMap<Topic, u64> {
        let removed = self.containers().filter(|(_, info)| info.value == 0.0);
        let removed_containers: HashSet<_> = removed.map(|(container, _)| container).collect();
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

/// Returns a key for the alert or the notification that a record is about. The key of an alert is the record's topic.
/// The key of a notification is its reference, from the payload's field `reference`.
fn record_key(topic: &str, payload: &str) -> Option<String> {
    if topic.starts_with(topics::ALERTS_PREFIX) {
        return Some(topic.to_owned());
    }
    let reference = DeliveryRecord::from_json(payload.as_bytes())?.reference;
    (!reference.is_empty()).then_some(reference)
}

/// Returns a new payload for an unsent record about an alert or a notification. The new payload reports the alert as
/// resolved (`ok`), or the waiting notification as `failed`. Used when the broker's log has no record of that alert or
/// notification.
fn cancelled_payload(alert_event: &AlertEvent) -> String {
    let payload = alert_event.payload.as_bytes();
    if alert_event.topic.starts_with(topics::ALERTS_PREFIX) {
        if let Some(mut alert) = AlertRecord::from_json(payload) {
            alert.state = Some(AlertState::Ok);
            alert.firing_notified = false;
            alert.messages = Some(Vec::new());
            return alert.to_json();
        }
    } else if let Some(mut delivery) = DeliveryRecord::from_json(payload)
        && delivery.status.is_some_and(DeliveryStatus::is_pending)
    {
        delivery.status = Some(DeliveryStatus::Failed);
        delivery.reason = Some("another consumer of this name took over".to_owned());
        return delivery.to_json();
    }
    alert_event.payload.clone()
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
    pub(super) messages: Vec<String>,
    since: Option<u64>,
    /// The time of the newest sample, by the clock of the host that measured it. Missing if there was no sample.
    sample_ts: Option<u64>,
    late: bool,
    /// Whether users were last notified that the alert is firing.
    firing_notified: bool,
    consumer: String,
    pub(super) acknowledged_by: Option<String>,
    /// The fallback channels that have reported the alert.
    pub(super) notified_via: Vec<Channel>,
    details: Option<Arc<AlertDetails>>,
}

impl RestoredAlert {
    fn from_record(record: AlertRecord) -> Option<Self> {
        let details = match (record.labels, record.annotations) {
            (Some(labels), Some(annotations)) => Some(Arc::new(AlertDetails {
                labels,
                annotations,
                non_finite_value: record.non_finite_value,
            })),
            _ => None,
        };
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
            messages: record.messages.unwrap_or_default(),
            since: record.since,
            sample_ts: record.sample_ts,
            late: record.late,
            firing_notified: record.firing_notified,
            consumer: record.consumer,
            acknowledged_by: record.acknowledged_by,
            notified_via: record
                .notified_via
                .iter()
                .filter_map(|name| channel_named(name))
                .collect(),
            details,
        })
    }

    pub(super) fn is_firing(&self) -> bool {
        self.state == AlertState::Firing
    }

    /// Returns whether users may still have to be notified of the alert.
    pub(super) fn is_unconfirmed(&self) -> bool {
        !self.messages.is_empty() && (!self.is_firing() || self.acknowledged_by.is_none())
    }

    /// Returns the state with which the alert's rule continues. `interval_ms` is the interval of the topic's samples.
    pub(super) fn instance_state(&self, interval_ms: u64, now_ms: u64) -> AlertInstanceState {
        // The record may come from a consumer on another host, whose clock may be ahead.
        let at_ms = self.ts.min(now_ms);
        let since_ms = self.since.unwrap_or(at_ms).min(at_ms);
        let sample_ms = self.sample_ts.unwrap_or(at_ms);
        let phase = match self.state {
            AlertState::Firing => AlertPhase::Firing {
                since_ms,
                notified_ms: at_ms,
            },
            // Convert `since_ms` from the consumer's clock to the measured host's clock, which `AlertPhase::Pending`
            // uses. `at_ms` and `sample_ms` are about the same time on these two clocks.
            AlertState::Pending => AlertPhase::Pending {
                since_ms: sample_ms.saturating_sub(at_ms - since_ms),
            },
            AlertState::Ok => AlertPhase::Ok,
        };

        AlertInstanceState {
            phase,
            firing_notified: self.firing_notified,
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
        Alert {
            kind,
            rule: self.rule.clone(),
            topic: self.topic.clone(),
            severity: self.severity.unwrap_or(Severity::Warning),
            value: self.value,
            unit: self.unit.clone(),
            measure: String::new(),
            limit: self.limit.clone(),
            is_absence_rule: false,
            since_ms: if is_pending_again { None } else { self.since },
            at_ms: self.ts,
            late: self.late && !is_pending_again,
            value_kind: ValueKind::Value,
            reason: String::new(),
            context: String::new(),
            details: self.details.clone(),
            custom_text: if is_pending_again {
                format!(
                    "{}: the previous alert is over",
                    describe_subject(&self.topic)
                )
            } else {
                self.text.clone()
            },
        }
    }
}

fn channel_named(name: &str) -> Option<Channel> {
    let (_, channel) = Channel::BY_NAME
        .into_iter()
        .find(|(known, _)| *known == name)?;
    Some(channel)
}

/// The delivery state of a notification, rebuilt from the delivery records that are stored at the broker.
pub(super) struct DeliveryState {
    pub(super) id: u64,
    pub(super) channel: Channel,
    pub(super) recipient: usize,
    pub(super) has_ended: bool,
    /// Whether this notification's alerts were reported by a fallback channel or on the console instead.
    pub(super) fell_back: bool,
    /// The references of the notifications that fallback channels sent instead of this one.
    fallback_references: Vec<String>,
}

/// The delivery state of another consumer's notifications. The key is the notification's reference.
pub(super) struct DeliveryLog {
    by_reference: BTreeMap<String, DeliveryState>,
    ids: NotificationIds,
    pub(super) highest_id: u64,
}

impl DeliveryLog {
    /// Reads the records about the delivery of a consumer's notifications (`deliveries/{consumer}/…`), in any order.
    /// `ids` comes from the consumer's newest status.
    pub(super) fn from_records(consumer: &str, records: &[Message], ids: NotificationIds) -> Self {
        let highest_id = ids.next.saturating_sub(1);
        let mut log = Self {
            by_reference: BTreeMap::new(),
            ids,
            highest_id,
        };
        for Message { topic, payload, .. } in records {
            let Some(record) = DeliveryRecord::from_json(payload) else {
                continue;
            };
            let Some(status) = record.status else {
                continue;
            };
            let id_text = record
                .id
                .strip_prefix(consumer)
                .and_then(|rest| rest.strip_prefix('-'));
            let Some(id) = id_text.and_then(|text| text.parse().ok()) else {
                continue;
            };

            log.highest_id = log.highest_id.max(id);
            let last = topic.as_str().rsplit('/').next().unwrap_or_default();
            let Some(channel) = channel_named(last) else {
                continue;
            };
            let delivery =
                log.by_reference
                    .entry(record.reference)
                    .or_insert_with(|| DeliveryState {
                        id,
                        channel,
                        recipient: record.recipient,
                        has_ended: false,
                        fell_back: false,
                        fallback_references: Vec::new(),
                    });

            if !status.is_pending() {
                delivery.has_ended = true;
            }
            if status == DeliveryStatus::Delayed {
                delivery.fell_back = true;
            }
            delivery
                .fallback_references
                .extend(record.fallback_references);
        }
        log
    }

    /// Returns whether a notification is in the log, and neither sent nor failed.
    pub(super) fn is_pending(&self, reference: &str) -> bool {
        self.by_reference
            .get(reference)
            .is_some_and(|delivery| !delivery.has_ended)
    }

    /// Returns whether the consumer's status shows that a notification was sent, has failed or was withdrawn.
    pub(super) fn is_finished(&self, reference: &str) -> bool {
        // A reference has the form `[{consumer}-{id} {time}]`, and the consumer's id may contain `-` and spaces.
        let name = reference.rsplit_once(' ').map_or("", |(name, _)| name);
        let id = name
            .rsplit_once('-')
            .and_then(|(_, id)| id.parse::<u64>().ok());
        id.is_some_and(|id| id < self.ids.next && !self.ids.pending.contains(&id))
    }

    /// Takes the references of the notifications about one alert, and returns the last one to each recipient. Returns
    /// `None` if nothing is known about the delivery of any of them.
    pub(super) fn latest_per_recipient(
        &self,
        references: &[String],
    ) -> Option<impl Iterator<Item = (&str, &DeliveryState)>> {
        let mut last = BTreeMap::new();
        let mut queue = VecDeque::from(references.to_vec());
        while let Some(reference) = queue.pop_front() {
            let Some((reference, delivery)) = self.by_reference.get_key_value(&reference) else {
                continue;
            };
            last.insert(
                (delivery.channel, delivery.recipient),
                (reference.as_str(), delivery),
            );
            queue.extend(delivery.fallback_references.iter().cloned());
        }
        (!last.is_empty()).then(|| last.into_values())
    }
}
