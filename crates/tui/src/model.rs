//! The state of all hosts, containers and alerts, built from records. Does no I/O. The caller passes in
//! the current time by the broker's clock.
//!
//! The clocks of hosts may be wrong. A record that arrives live is assumed to have been measured just now, unless
//! its producer marks it as late. The difference between the record's timestamp and the current time is therefore the
//! host's clock skew. All timestamps from that host are corrected by this difference.
//!
//! Invariant: memory is bounded, because the number of hosts, containers and alerts is limited. Above the limit, the
//! model first drops the entries that are no longer shown, such as removed containers. Next it drops exited containers,
//! because they may far outnumber the running ones. Among equal candidates, it drops those that have been stale the
//! longest.

use std::collections::{BTreeMap, BTreeSet};

use aklight_cli_support::consumer_status::ConsumerInfo;
use aklight_client::Message;
use aklight_protocol::monitoring::STATUS_STALE_AFTER_MS;
use aklight_rules::container::host_of;

use super::alert::Alert;
use super::container::{Container, MonitoredHost};
use super::record::{ContainerKey, JsonPayload, TopicSubject};

/// The limit on the number of hosts, which bounds the model's memory. When the model holds twice this number, it drops
/// hosts until this number remains.
const HOSTS_MAX: usize = 256;

/// The limit on the number of containers, which bounds the model's memory. When the model holds twice this number, it
/// drops containers until this number remains. Containers that are running or were seen recently are dropped last. A
/// container with five minutes of samples takes about 30 KiB.
const CONTAINERS_MAX: usize = 2000;

/// The maximum number of alerts that are kept in memory.
const ALERTS_MAX: usize = 1000;

/// The largest difference between a sample's timestamp and the broker's time that does not count as clock skew. It
/// allows for small inaccuracies of the clocks, and for the time that a sample takes to arrive.
const CLOCK_TOLERANCE_MS: u64 = 10_000;

/// How a record was received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordSource {
    /// The record arrived live, just after the broker stored it.
    Live,
    /// The record was stored some time ago.
    Stored,
}

/// The state of everything that is monitored.
#[derive(Debug, Default)]
pub struct MonitoredState {
    /// The hosts, by the names of their producers.
    pub hosts: BTreeMap<String, MonitoredHost>,
    pub containers: BTreeMap<ContainerKey, Container>,
    /// Alerts, by their topics.
    pub alerts: BTreeMap<String, Alert>,
    /// Maps the name of each consumer to the time of its last record and to its state.
    consumers: BTreeMap<String, (u64, ConsumerInfo)>,
    /// The number of visible containers and hosts that had to be dropped because there were too many.
    pub omitted: usize,
    /// For each producer, the number of milliseconds by which its host's clock is behind the broker's. A
    /// negative number means that the clock is ahead. Differences up to `CLOCK_TOLERANCE_MS` are not stored.
    clock_skews: BTreeMap<String, i64>,
    /// The hosts that a user chose to forget. A host is removed from this set when it sends samples again.
    forgotten: BTreeSet<String>,
}

impl MonitoredState {
    /// Adds `messages`, which holds the newest stored record of each topic. Records of removed containers are skipped.
    ///
    /// Samples are added before the descriptions of containers, because containers without samples are the first to be
    /// dropped when there are too many.
    pub fn apply_stored(&mut self, messages: &[Message], now_ms: u64) {
        let container_of =
            |message: &Message| match TopicSubject::from_topic(message.topic.as_str()) {
                Some(TopicSubject::Info(key)) => Some((key, true)),
                Some(TopicSubject::Container { key, .. }) => Some((key, false)),
                _ => None,
            };

        let mut removed = BTreeMap::new();
        for message in messages {
            if let (Some((key, true)), Some(info)) =
                (container_of(message), JsonPayload::from_message(message))
                && !info.flag("value")
            {
                removed.insert(key, info.ts());
            }
        }

        let (infos, samples): (Vec<_>, Vec<_>) = messages
            .iter()
            .filter(|message| {
                let removed_ms =
                    container_of(message).and_then(|(key, _)| removed.get(&key).copied());
                let ts_ms = JsonPayload::from_message(message).map_or(0, |payload| payload.ts());
                removed_ms.is_none_or(|removed_ms| ts_ms > removed_ms)
            })
            .partition(|message| matches!(container_of(message), Some((_, true))));
        for message in samples.into_iter().chain(infos) {
            self.apply(message, RecordSource::Stored, now_ms);
        }
    }

    /// Adds a record. Returns whether the screen shows records of this kind.
    pub fn apply(&mut self, message: &Message, source: RecordSource, now_ms: u64) -> bool {
        if let Some(consumer) = ConsumerInfo::from_message(message, now_ms) {
            let written_ms = consumer.lease.ts.unwrap_or_default();
            let last_seen_ms = if source == RecordSource::Live {
                now_ms
            } else {
                written_ms.min(now_ms)
            };
            if self.consumers.len() < HOSTS_MAX || self.consumers.contains_key(&consumer.id) {
                self.consumers
                    .insert(consumer.id.clone(), (last_seen_ms, consumer));
            }
            return true;
        }

        let Some(subject) = TopicSubject::from_topic(message.topic.as_str()) else {
            return false;
        };
        let Some(mut payload) = JsonPayload::from_message(message) else {
            return false;
        };
        if let Some(producer) = subject.producer() {
            let is_sample = matches!(
                subject,
                TopicSubject::Host { .. } | TopicSubject::Container { .. }
            );
            if source == RecordSource::Live && is_sample && !payload.flag("late") {
                self.update_clock_skew(producer, payload.ts(), now_ms);
            }

            let ts_ms = payload
                .ts()
                .saturating_add_signed(self.clock_lag_ms(producer));
            let is_ahead = ts_ms > now_ms.saturating_add(CLOCK_TOLERANCE_MS);
            payload.set_ts(if is_ahead { now_ms } else { ts_ms });
        }

        let arrival_ms = match source {
            RecordSource::Live => now_ms,
            RecordSource::Stored => payload.ts().min(now_ms),
        };
        if let Some(producer) = host_of(message.topic.as_str())
            && self.forgotten.contains(producer)
        {
            let is_reporting =
                matches!(subject, TopicSubject::Host { .. }) && source == RecordSource::Live;
            if !is_reporting {
                return false;
            }
            self.forgotten.remove(producer);
        }

        match subject {
            TopicSubject::HostInfo(producer) if !payload.flag("value") => self.forget(producer),
            TopicSubject::HostInfo(_) => return false,
            TopicSubject::Host { producer, metric } => {
                self.host_entry(producer)
                    .apply(metric, &payload, arrival_ms);
            }
            TopicSubject::Container { key, metric } => {
                self.container_entry(key, now_ms)
                    .apply(metric, &payload, arrival_ms);
            }
            TopicSubject::Info(key) => self.container_entry(key, now_ms).apply_info(&payload),
            TopicSubject::Event(key) => self.container_entry(key, now_ms).apply_event(&payload),
            TopicSubject::Alert => self.apply_alert(message.topic.as_str(), &payload),
        }
        true
    }

    /// Returns the consumers, and whether each one is active. Consumers that a user has removed are left out.
    pub fn consumer_statuses(&self, now_ms: u64) -> impl Iterator<Item = ConsumerInfo> {
        let statuses = self
            .consumers
            .values()
            .filter(|(_, consumer)| !consumer.forgotten);
        statuses.map(move |(last_seen_ms, consumer)| {
            let has_heartbeat = now_ms.saturating_sub(*last_seen_ms) <= STATUS_STALE_AFTER_MS;
            consumer.clone().with_liveness(has_heartbeat)
        })
    }

    /// Returns the number of milliseconds by which a producer's clock is behind the broker's; 0 if the clock
    /// is correct.
    pub fn clock_lag_ms(&self, producer: &str) -> i64 {
        self.clock_skews.get(producer).copied().unwrap_or_default()
    }

    fn update_clock_skew(&mut self, producer: &str, ts_ms: u64, now_ms: u64) {
        if ts_ms.abs_diff(now_ms) <= CLOCK_TOLERANCE_MS {
            self.clock_skews.remove(producer);
        } else if self.clock_skews.contains_key(producer) || self.clock_skews.len() < HOSTS_MAX {
            let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
            self.clock_skews
                .insert(producer.to_owned(), signed(now_ms) - signed(ts_ms));
        }
    }

    fn forget(&mut self, producer: &str) {
        self.forgotten.insert(producer.to_owned());
        self.hosts.remove(producer);
        self.containers.retain(|key, _| key.producer != producer);
        self.alerts
            .retain(|topic, _| host_of(topic) != Some(producer));
    }

    /// Returns the containers that are shown.
    pub fn visible_containers(
        &self,
        now_ms: u64,
    ) -> impl Iterator<Item = (&ContainerKey, &Container)> {
        self.containers
            .iter()
            .filter(move |(_, container)| container.is_shown(now_ms))
    }

    /// Returns the number of firing alerts of each container that has any.
    pub fn firing_counts(&self) -> BTreeMap<ContainerKey, usize> {
        let mut firing = BTreeMap::new();
        for alert in self.alerts.values().filter(|alert| alert.is_firing()) {
            if let Some(TopicSubject::Container { key, .. }) =
                TopicSubject::from_topic(&alert.topic)
            {
                *firing.entry(key).or_default() += 1;
            }
        }
        firing
    }

    fn host_entry(&mut self, producer: &str) -> &mut MonitoredHost {
        if !self.hosts.contains_key(producer) {
            let rank = |host: &MonitoredHost| (true, true, host.usage.arrival_ms);
            self.omitted += evict(&mut self.hosts, HOSTS_MAX, rank);
        }
        self.hosts.entry(producer.to_owned()).or_default()
    }

    fn container_entry(&mut self, key: ContainerKey, now_ms: u64) -> &mut Container {
        if !self.containers.contains_key(&key) {
            let rank = |container: &Container| {
                (
                    container.is_shown(now_ms),
                    container.is_running(),
                    container.usage.arrival_ms,
                )
            };
            self.omitted += evict(&mut self.containers, CONTAINERS_MAX, rank);
        }
        self.containers.entry(key).or_default()
    }

    fn apply_alert(&mut self, topic: &str, payload: &JsonPayload) {
        let alert = Alert::from_record(topic, payload);
        if self
            .alerts
            .get(topic)
            .is_some_and(|existing| existing.ts_ms > alert.ts_ms)
        {
            return;
        }

        self.alerts.insert(topic.to_owned(), alert);
        if self.alerts.len() > ALERTS_MAX {
            // Drop the oldest alert that has ended. If none has ended, drop the oldest alert.
            let oldest = self
                .alerts
                .iter()
                .min_by_key(|(_, a)| (!a.is_resolved(), a.ts_ms));
            if let Some(topic) = oldest.map(|(topic, _)| topic.clone()) {
                self.alerts.remove(&topic);
            }
        }
    }
}

/// Shrinks a map of containers or hosts to its `capacity` highest-ranked entries, once it has grown to twice that size.
/// `rank` returns the tuple (is shown, is running, arrival time of the newest sample). Returns how many of the dropped
/// entries were shown.
fn evict<K: Clone + Ord, V>(
    entries: &mut BTreeMap<K, V>,
    capacity: usize,
    rank: impl Fn(&V) -> (bool, bool, u64),
) -> usize {
    if entries.len() < 2 * capacity {
        return 0;
    }
    let mut ranked: Vec<_> = entries
        .iter()
        .map(|(key, entry)| (rank(entry), key.clone()))
        .collect();
    ranked.sort_unstable_by(|a, b| b.cmp(a));

    let evicted = ranked.split_off(capacity);
    evicted
        .iter()
        .for_each(|(_, key)| drop(entries.remove(key)));
    evicted
        .iter()
        .filter(|((is_shown, ..), _)| *is_shown)
        .count()
}
