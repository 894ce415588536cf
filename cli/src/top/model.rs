//! The state of all hosts, containers and alerts, built from records. Does no I/O. The caller passes in
//! the current time by the broker's clock.
//!
//! The clocks of machines may be wrong. A record that arrives live is assumed to have been measured just now, unless
//! its producer marks it as late. The difference between the record's timestamp and the current time is therefore the
//! error of the machine's clock. All timestamps from that machine are corrected by this difference.
//!
//! Invariant: memory is bounded, because the number of hosts, containers and alerts is limited. Above the limit, the
//! model first drops the entries that are no longer shown, such as removed containers. Next it drops ended containers,
//! because they may far outnumber the running ones. Among equal candidates, it drops those that have been silent the
//! longest.

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::client::Message;
use aklight_consumer::rules::container::machine_of;

use super::alert::Alert;
use super::container::{Container, Host};
use super::record::{Key, Payload, Subject};
use crate::watchers::{SILENT_MS, Watcher};

/// The limit on the number of hosts, which bounds the model's memory. When the model holds twice this
/// number, it drops hosts until this number remains. The limit is enough for a cluster that one person
/// looks after.
const HOSTS_MAX: usize = 256;

/// The limit on the number of containers, which bounds the model's memory. When the model holds twice this number, it
/// drops containers until this number remains. Containers that are running or were seen recently are dropped last. A
/// container with five minutes of samples takes about 30 KiB.
const CONTAINERS_MAX: usize = 2000;

/// The maximum number of alerts that are kept in memory.
const ALERTS_MAX: usize = 1000;

/// The largest difference between a sample's timestamp and the broker's time that is not treated as a
/// clock error. It allows for small inaccuracies of the clocks, and for the time that a sample takes to
/// arrive.
const CLOCK_TOLERANCE_MS: u64 = 10_000;

/// How a record was received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// The record arrived live, just after the broker stored it.
    Live,
    /// The record was stored some time ago.
    Stored,
}

/// The state of everything that is monitored.
#[derive(Debug, Default)]
pub struct Model {
    /// The hosts, by the names of their producers.
    pub hosts: BTreeMap<String, Host>,
    /// The containers, by their producer and name.
    pub containers: BTreeMap<Key, Container>,
    /// Alerts, by their topics.
    pub alerts: BTreeMap<String, Alert>,
    /// Maps the name of each consumer to the time of its last record and to its state.
    consumers: BTreeMap<String, (u64, Watcher)>,
    /// The number of visible containers and hosts that had to be dropped because there were too many.
    pub left_out: usize,
    /// For each producer, the number of milliseconds by which its machine's clock is behind the broker's. A
    /// negative number means that the clock is ahead. Differences up to `CLOCK_TOLERANCE_MS` are not stored.
    clocks: BTreeMap<String, i64>,
    /// The hosts that a user chose to forget. A host is removed from this set when it sends samples again.
    forgotten: BTreeSet<String>,
}

impl Model {
    /// Adds `messages`, which holds the newest stored record of each topic. Records of removed containers are skipped.
    ///
    /// Samples are added before the descriptions of containers, because containers without samples are the first to be
    /// dropped when there are too many.
    pub fn take_stored(&mut self, messages: &[Message], now_ms: u64) {
        let of_container = |message: &Message| match Subject::of(message.topic.as_str()) {
            Some(Subject::Info(key)) => Some((key, true)),
            Some(Subject::Container { key, .. }) => Some((key, false)),
            _ => None,
        };
        let mut removed = BTreeMap::new();
        for message in messages {
            if let (Some((key, true)), Some(info)) = (of_container(message), Payload::of(message))
                && !info.flag("value")
            {
                removed.insert(key, info.ts());
            }
        }
        let (infos, samples): (Vec<_>, Vec<_>) = messages
            .iter()
            .filter(|message| {
                let gone_ms = of_container(message).and_then(|(key, _)| removed.get(&key).copied());
                let ts_ms = Payload::of(message).map_or(0, |payload| payload.ts());
                gone_ms.is_none_or(|gone_ms| ts_ms > gone_ms)
            })
            .partition(|message| matches!(of_container(message), Some((_, true))));
        for message in samples.into_iter().chain(infos) {
            self.take(message, Way::Stored, now_ms);
        }
    }

    /// Adds a record. Returns whether the screen shows records of this kind.
    pub fn take(&mut self, message: &Message, way: Way, now_ms: u64) -> bool {
        if let Some(watcher) = Watcher::read(message, now_ms) {
            let written_ms = watcher.record["ts"].as_u64().unwrap_or_default();
            let heard_ms = if way == Way::Live { now_ms } else { written_ms.min(now_ms) };
            if self.consumers.len() < HOSTS_MAX || self.consumers.contains_key(&watcher.id) {
                self.consumers.insert(watcher.id.clone(), (heard_ms, watcher));
            }
            return true;
        }
        let Some(subject) = Subject::of(message.topic.as_str()) else { return false };
        let Some(mut payload) = Payload::of(message) else { return false };
        if let Some(producer) = subject.producer() {
            let is_sample = matches!(subject, Subject::Host { .. } | Subject::Container { .. });
            if way == Way::Live && is_sample && !payload.flag("late") {
                self.compare_clock(producer, payload.ts(), now_ms);
            }
            let ts_ms = payload.ts().saturating_add_signed(self.clock_behind_ms(producer));
            let is_ahead = ts_ms > now_ms.saturating_add(CLOCK_TOLERANCE_MS);
            payload.set_ts(if is_ahead { now_ms } else { ts_ms });
        }
        let seen_ms = match way {
            Way::Live => now_ms,
            Way::Stored => payload.ts().min(now_ms),
        };
        if let Some(producer) = machine_of(message.topic.as_str())
            && self.forgotten.contains(producer)
        {
            let sends = matches!(subject, Subject::Host { .. }) && way == Way::Live;
            if !sends {
                return false;
            }
            self.forgotten.remove(producer);
        }
        match subject {
            Subject::Machine(producer) if !payload.flag("value") => self.forget(producer),
            Subject::Machine(_) => return false,
            Subject::Host { producer, metric } => {
                self.host(producer).take(metric, &payload, seen_ms);
            }
            Subject::Container { key, metric } => {
                self.container(key, now_ms).take(metric, &payload, seen_ms);
            }
            Subject::Info(key) => self.container(key, now_ms).take_info(&payload),
            Subject::Event(key) => self.container(key, now_ms).take_event(&payload),
            Subject::Alert => self.take_alert(message.topic.as_str(), &payload),
        }
        true
    }

    /// Returns the consumers, and whether each one is working. Consumers that a user has removed are left out.
    pub fn watchers(&self, now_ms: u64) -> impl Iterator<Item = Watcher> {
        let known = self.consumers.values().filter(|(_, watcher)| !watcher.forgotten);
        known.map(move |(heard_ms, watcher)| {
            let is_heard = now_ms.saturating_sub(*heard_ms) <= SILENT_MS;
            watcher.clone().heard(is_heard)
        })
    }

    /// Returns the number of milliseconds by which a producer's clock is behind the broker's; 0 if the clock
    /// is correct.
    pub fn clock_behind_ms(&self, producer: &str) -> i64 {
        self.clocks.get(producer).copied().unwrap_or_default()
    }

    fn compare_clock(&mut self, producer: &str, ts_ms: u64, now_ms: u64) {
        if ts_ms.abs_diff(now_ms) <= CLOCK_TOLERANCE_MS {
            self.clocks.remove(producer);
        } else if self.clocks.contains_key(producer) || self.clocks.len() < HOSTS_MAX {
            let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
            self.clocks.insert(producer.to_owned(), signed(now_ms) - signed(ts_ms));
        }
    }

    fn forget(&mut self, producer: &str) {
        self.forgotten.insert(producer.to_owned());
        self.hosts.remove(producer);
        self.containers.retain(|key, _| key.producer != producer);
        self.alerts.retain(|topic, _| machine_of(topic) != Some(producer));
    }

    /// Returns the containers that are shown.
    pub fn shown(&self, now_ms: u64) -> impl Iterator<Item = (&Key, &Container)> {
        self.containers.iter().filter(move |(_, container)| container.is_shown(now_ms))
    }

    /// Returns the number of firing alerts of each container that has any.
    pub fn firing(&self) -> BTreeMap<Key, usize> {
        let mut firing = BTreeMap::new();
        for alert in self.alerts.values().filter(|alert| alert.is_firing()) {
            if let Some(Subject::Container { key, .. }) = Subject::of(&alert.topic) {
                *firing.entry(key).or_default() += 1;
            }
        }
        firing
    }

    fn host(&mut self, producer: &str) -> &mut Host {
        if !self.hosts.contains_key(producer) {
            let rank = |host: &Host| (true, true, host.usage.seen_ms);
            self.left_out += make_room(&mut self.hosts, HOSTS_MAX, rank);
        }
        self.hosts.entry(producer.to_owned()).or_default()
    }

    fn container(&mut self, key: Key, now_ms: u64) -> &mut Container {
        if !self.containers.contains_key(&key) {
            let rank = |container: &Container| {
                (container.is_shown(now_ms), container.is_running(), container.usage.seen_ms)
            };
            self.left_out += make_room(&mut self.containers, CONTAINERS_MAX, rank);
        }
        self.containers.entry(key).or_default()
    }

    fn take_alert(&mut self, topic: &str, payload: &Payload) {
        let alert = Alert::of(topic, payload);
        if self.alerts.get(topic).is_some_and(|known| known.ts_ms > alert.ts_ms) {
            return;
        }
        self.alerts.insert(topic.to_owned(), alert);
        if self.alerts.len() > ALERTS_MAX {
            // Drop the oldest alert that has ended. If none has ended, drop the oldest alert.
            let least = self.alerts.iter().min_by_key(|(_, a)| (!a.is_over(), a.ts_ms));
            if let Some(topic) = least.map(|(topic, _)| topic.clone()) {
                self.alerts.remove(&topic);
            }
        }
    }
}

/// Shrinks a map of containers or hosts to its `kept` highest-ranked entries, once it has grown to twice that size.
/// `rank` returns the tuple (is shown, is running, arrival time of the newest sample). Returns how many of the dropped
/// entries were shown.
fn make_room<K: Clone + Ord, V>(
    all: &mut BTreeMap<K, V>,
    kept: usize,
    rank: impl Fn(&V) -> (bool, bool, u64),
) -> usize {
    if all.len() < 2 * kept {
        return 0;
    }
    let mut ranked: Vec<_> = all.iter().map(|(key, one)| (rank(one), key.clone())).collect();
    ranked.sort_unstable_by(|a, b| b.cmp(a));
    let left_out = ranked.split_off(kept);
    left_out.iter().for_each(|(_, key)| drop(all.remove(key)));
    left_out.iter().filter(|((is_shown, ..), _)| *is_shown).count()
}
