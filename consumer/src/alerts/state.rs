//! The state that a consumer keeps from one run to the next.
//!
//! Invariants: in each partition, the next offset to read (`next_offsets`) is greater than every processed offset
//! (`processed`). The alert events that wait for the broker (`alert_events`) have consecutive sequence numbers in
//! ascending order, and the last one is `next_sequence` minus one.

use std::collections::{BTreeMap, VecDeque};

use aklight_app::format::format_time;
use aklight_common::{Offset, PartitionId, Topic};
use serde::{Deserialize, Serialize};

use super::Alert;
use super::actions::{AlertAcknowledgement, Mute};
use crate::notify::whatsapp::mask_number;
use crate::rules::Channel;
use crate::rules::container_names::NamedContainer;
use crate::rules::evaluator::ContainerLabels;
use crate::rules::runtime_rules::RuntimeRule;
use crate::rules::state_machine::AlertInstanceState;

/// The maximum number of pending notifications of one channel. Further ones become dead letters, because nobody would
/// read that many. Each channel is counted separately, so that an unreachable channel cannot use up the capacity of the
/// others.
pub(crate) const NOTIFICATIONS_MAX: usize = 256;

/// The maximum number of alerts in one notification. The limit keeps a notification short enough to read on a phone.
/// Further alerts go into another notification.
pub(crate) const GROUP_MAX: usize = 50;

/// The maximum number of alert events that wait for a broker. At this limit, the consumer evaluates no samples until
/// half of them are stored. They then take a few megabytes of the state file.
///
/// After a crash, the events are resent, so they must fit into the broker's deduplication window. The window is twice
/// this limit, because the limit is checked only before a sample or a tick, which can add one event for each alert
/// instance.
pub(crate) const ALERT_EVENTS_MAX: usize = 4_096;

/// The maximum number of fallback deliveries that are tracked. When the limit is exceeded, the oldest is removed.
/// Without this limit, the entry of an alert that never fires again would stay forever.
pub(crate) const FALLBACKS_MAX: usize = 1_000;

/// The maximum number of topics whose offsets are listed in the state file. The list is meant for humans who read the
/// file. Without a limit, short-lived topics would fill the file, which is written every few seconds. The topics that
/// were least recently written are evicted first.
pub(crate) const TOPICS_MAX: usize = 10_000;

/// Where a notification about alerts is sent.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "channel")]
pub enum Destination {
    /// The consumer's standard output.
    Console,
    /// A phone number on WhatsApp.
    WhatsApp {
        /// The number in Twilio's form: `whatsapp:+34600000000`.
        to: String,
    },
    /// A webhook.
    Webhook {
        /// The webhook's host name, such as `ntfy.sh`.
        to: String,
    },
    /// An e-mail recipient.
    Email {
        /// The address as in the settings: `anna@example.org` or `Anna <anna@example.org>`.
        to: String,
    },
}

impl Destination {
    /// Returns the channel of the destination.
    #[must_use]
    pub const fn channel(&self) -> Channel {
        match self {
            Self::Console => Channel::Console,
            Self::WhatsApp { .. } => Channel::WhatsApp,
            Self::Webhook { .. } => Channel::Webhook,
            Self::Email { .. } => Channel::Email,
        }
    }

    /// Returns the recipient, masked for logs and records; `None` if the name of the channel is enough.
    pub(crate) fn recipient(&self) -> Option<String> {
        match self {
            Self::WhatsApp { to } => Some(mask_number(to)),
            Self::Email { to } | Self::Webhook { to } => Some(to.clone()),
            Self::Console => None,
        }
    }

    /// Returns the destination, masked for logs.
    #[must_use]
    pub fn display_name(&self) -> String {
        self.recipient()
            .unwrap_or_else(|| self.channel().as_str().to_owned())
    }
}

/// A notification to one destination, kept until it is delivered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PendingNotification {
    /// An id that is unique within the consumer.
    pub id: u64,
    /// The destination.
    pub destination: Destination,
    /// The alert, or the first one of several.
    pub alert: Alert,
    /// The other alerts in the same notification.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_alerts: Vec<Alert>,
    /// The earliest time at which the notification is sent, in Unix milliseconds. Until then more alerts may be added.
    pub due_ms: u64,
    /// Whether the notification is certainly unsent, so that its content may still change. It is true until the
    /// notification is passed to a delivery service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsent: bool,
    /// The channels to try, in this order, if the notification cannot be delivered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback: Vec<Channel>,
    /// Whether the alerts were already reported through a fallback channel or on the console. They are reported there
    /// when this notification cannot be delivered for a while.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fell_back: bool,
    /// The idempotency key of the notification, which must never change. Normally this field is empty, and
    /// [`Self::reference`] computes the key from the id and the time of the first alert. That time may change when
    /// another consumer takes over, or when the alerts are updated before sending. In these cases, the key is saved
    /// here first.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reference: String,
    /// The id that Twilio gave the notification when it accepted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sid: Option<String>,
}

impl PendingNotification {
    /// Creates a notification about one alert to one destination. It is due at once.
    #[must_use]
    pub fn new(id: u64, destination: Destination, alert: Alert) -> Self {
        Self {
            id,
            destination,
            alert,
            other_alerts: Vec::new(),
            due_ms: 0,
            unsent: false,
            fallback: Vec::new(),
            fell_back: false,
            reference: String::new(),
            sid: None,
        }
    }

    /// Returns the idempotency key of this notification, which is also used to look it up at Twilio. `consumer` is the
    /// id of the sending consumer.
    #[must_use]
    pub fn reference(&self, consumer: &str) -> String {
        match self.reference.as_str() {
            "" => format!("[{consumer}-{} {}]", self.id, format_time(self.alert.at_ms)),
            stored => stored.to_owned(),
        }
    }

    /// Returns all alerts of the notification.
    pub fn alerts(&self) -> impl Iterator<Item = &Alert> {
        std::iter::once(&self.alert).chain(&self.other_alerts)
    }

    /// Whether the notification has an alert with the same rule and topic as `alert`.
    pub(crate) fn contains(&self, alert: &Alert) -> bool {
        self.alerts().any(|other| other.has_same_identity(alert))
    }

    /// Returns a copy of the notification's alerts, updated with `later`, which is a newer state of one of them.
    /// Returns `None` if the notification does not contain that alert.
    #[must_use]
    pub(crate) fn merged_alerts(&self, later: &Alert) -> Option<Vec<Alert>> {
        let after = |alert: &Alert| match alert.has_same_identity(later) {
            true => alert.merge(later),
            false => Some(alert.clone()),
        };
        self.contains(later)
            .then(|| self.alerts().filter_map(after).collect())
    }

    /// Returns this notification with `alerts` instead of its own alerts; `None` if `alerts` is empty. The reference
    /// stays the same. `consumer` is the id of the consumer that sends it.
    #[must_use]
    pub(crate) fn with_alerts(&self, alerts: Vec<Alert>, consumer: &str) -> Option<Self> {
        let mut alerts = alerts.into_iter();
        let alert = alerts.next()?;
        let other_alerts = alerts.collect();
        Some(Self {
            alert,
            other_alerts,
            reference: self.reference(consumer),
            ..self.clone()
        })
    }
}

/// A record of an alert's change, kept until the broker has stored it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertEvent {
    /// The producer sequence number, by which the broker deduplicates retries.
    pub sequence: u64,
    /// The topic of the record.
    pub topic: String,
    /// The payload of the record: JSON text.
    pub payload: String,
}

/// The state of an alert instance, as the state file holds it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct AlertState {
    pub rule: String,
    pub topic: String,
    #[serde(flatten)]
    pub state: AlertInstanceState,
}

/// Records that a fallback channel reported an alert because the usual notification channel had failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FallbackDelivery {
    pub rule: String,
    /// The topic of the samples that caused the alert.
    pub topic: String,
    /// The channel that notified users of the alert.
    pub channel: Channel,
    /// Whether the channel has also reported that the alert is resolved.
    pub ended: bool,
}

impl FallbackDelivery {
    /// Whether this entry belongs to `alert`, which means that both have the same rule and topic.
    pub(crate) fn matches(&self, alert: &Alert) -> bool {
        (&self.rule, &self.topic) == (&alert.rule, &alert.topic)
    }
}

/// The complete state that a consumer keeps between runs.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerState {
    /// The id of the consumer.
    pub(crate) consumer: String,
    /// The producer id under which this consumer stores alert events. Each new state file gets a new id, because the
    /// sequence numbers start at 1 again. Under the old id, the broker would treat the new records as duplicates.
    pub(crate) producer: String,
    /// The sequence number of the next alert event.
    pub next_sequence: u64,
    pub(crate) next_notification_id: u64,
    /// The next offset to be processed, for each partition.
    pub(crate) next_offsets: BTreeMap<PartitionId, Offset>,
    /// The last offset that was processed, for each topic and partition.
    pub(crate) processed: BTreeMap<(Topic, PartitionId), Offset>,
    /// The container labels that define alert rules.
    pub(crate) labels: Vec<ContainerLabels>,
    /// The last known name of each container.
    pub(crate) names: Vec<NamedContainer>,
    /// The state of each alert instance.
    pub(crate) alert_states: Vec<AlertState>,
    /// The rules that users added.
    pub(crate) runtime_rules: Vec<RuntimeRule>,
    pub(crate) mutes: Vec<Mute>,
    pub(crate) acknowledged: Vec<AlertAcknowledgement>,
    /// The channels that notified users of alerts because another channel had failed.
    pub(crate) fallbacks: VecDeque<FallbackDelivery>,
    /// The pending notifications.
    pub(crate) notifications: Vec<PendingNotification>,
    /// The alert events that the broker has not stored yet.
    pub alert_events: VecDeque<AlertEvent>,
}

impl ConsumerState {
    /// Creates the state of a consumer that has processed no record. The consumer writes its alert events under a
    /// producer id that contains `now_ms`, so each new state file has a new producer id.
    #[must_use]
    pub fn new(consumer: &str, now_ms: u64) -> Self {
        // The consumer's name is shortened so that the producer id, with the timestamp, stays within its limit of 128
        // bytes.
        let prefix: String = consumer.chars().take(24).collect();
        Self {
            consumer: consumer.to_owned(),
            producer: format!("{prefix}.alerts.{now_ms}"),
            next_sequence: 1,
            next_notification_id: 1,
            next_offsets: BTreeMap::new(),
            processed: BTreeMap::new(),
            labels: Vec::new(),
            names: Vec::new(),
            alert_states: Vec::new(),
            runtime_rules: Vec::new(),
            mutes: Vec::new(),
            acknowledged: Vec::new(),
            fallbacks: VecDeque::new(),
            notifications: Vec::new(),
            alert_events: VecDeque::new(),
        }
    }

    pub(crate) fn has_processed(&self, partition: PartitionId, offset: Offset) -> bool {
        self.next_offsets
            .get(&partition)
            .is_some_and(|next| offset < *next)
    }

    pub(crate) fn mark_processed(&mut self, topic: &Topic, partition: PartitionId, offset: Offset) {
        debug_assert!(
            !self.has_processed(partition, offset),
            "p{partition}@{offset} twice"
        );
        self.next_offsets.insert(partition, offset.next());
        self.processed.insert((topic.clone(), partition), offset);
        if self.processed.len() > TOPICS_MAX {
            self.evict_stale_topics();
        }
    }

    /// Evicts the tenth of `processed` that lags furthest behind the read positions.
    fn evict_stale_topics(&mut self) {
        let lag = |partition: &PartitionId, offset: &Offset| {
            self.next_offsets
                .get(partition)
                .map_or(u64::MAX, |next| next.0 - offset.0)
        };
        let mut lags: Vec<_> = self
            .processed
            .iter()
            .map(|((_, p), offset)| lag(p, offset))
            .collect();
        let (_, max_lag, _) = lags.select_nth_unstable(TOPICS_MAX / 10 * 9);
        self.processed
            .retain(|(_, partition), offset| lag(partition, offset) < *max_lag);
    }

    /// Sets the read position of a partition to `offset`. This is needed when the partition's log was
    /// replaced, for example after the broker's data was deleted, or when its stream was deleted.
    pub(crate) fn reset_partition(&mut self, partition: PartitionId, offset: Offset) {
        match offset {
            Offset(0) => self.next_offsets.remove(&partition),
            _ => self.next_offsets.insert(partition, offset),
        };
        self.processed.retain(|(_, other), _| *other != partition);
    }

    /// Adds a pending notification under a new id, and returns that id.
    pub fn add_notification(&mut self, notification: PendingNotification) -> u64 {
        let id = self.next_notification_id;
        self.next_notification_id += 1;
        self.notifications
            .push(PendingNotification { id, ..notification });
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With a new state file, sequence numbers begin with 1 again, so the consumer needs a new producer id. Under the
    /// old id, the broker would treat the new records as duplicates and not store them.
    #[test]
    fn a_new_state_has_a_unique_and_valid_producer_id() {
        let one = ConsumerState::new("c", 5);
        let two = ConsumerState::new("c", 6);
        assert_ne!(one.producer, two.producer);
        let long = ConsumerState::new(&"é".repeat(64), u64::MAX).producer;
        aklight_protocol::wire::command::check_client_id(long.as_bytes()).expect("an id");
    }

    #[test]
    fn short_lived_topics_do_not_fill_the_file() {
        let mut state = ConsumerState::new("c", 5);
        let topic = |n: u64| Topic::new(&format!("metrics/docker/run{n}/cpu")).expect("a topic");
        for n in 0..25_000 {
            state.mark_processed(&topic(n), PartitionId(0), Offset(2 * n));
            // The test keeps using topic 0, to check that the oldest topic is not evicted while it is in use.
            state.mark_processed(&topic(0), PartitionId(0), Offset(2 * n + 1));
        }

        assert!((9_000..=TOPICS_MAX).contains(&state.processed.len()));
        let listed = |n: u64| state.processed.contains_key(&(topic(n), PartitionId(0)));
        assert!(listed(0) && listed(24_999) && listed(20_000) && !listed(1) && !listed(10_000));
        assert!(
            state.has_processed(PartitionId(0), Offset(20_001)),
            "also for unlisted topics"
        );
    }

    #[test]
    fn resetting_a_partition_removes_its_topics() {
        let mut state = ConsumerState::new("c", 5);
        let topic = Topic::new("a/b").expect("a topic");
        for partition in [PartitionId(0), PartitionId(1)] {
            state.mark_processed(&topic, partition, Offset(9));
            assert!(state.has_processed(partition, Offset(9)));
            assert!(!state.has_processed(partition, Offset(10)));
        }

        state.reset_partition(PartitionId(0), Offset(2));
        assert!(!state.has_processed(PartitionId(0), Offset(2)));
        assert_eq!(
            state.processed.keys().map(|(_, p)| p.0).collect::<Vec<_>>(),
            [1]
        );
    }
}
