//! The hosts, containers, alerts and consumers, as a broker last reported them. Does no I/O.
//!
//! Each response replaces the previous one, so the limits of the requests also bound the memory. Only the values of the
//! sparklines are kept from one response to the next.

use std::collections::BTreeMap;
use std::mem::take;

use aklight_cli_support::consumer_status::ConsumerInfo;
use aklight_protocol::api::{History, Overview, RecordView, StatusLevel};
use aklight_protocol::monitoring::MonitoringTopic;

use super::alert::Alert;
use super::container::{Container, MonitoredHost};
use super::record::ContainerKey;
use super::requests::AlertList;

/// The state of everything that is monitored.
#[derive(Debug, Default)]
pub struct MonitoredState {
    /// The hosts, by the names of their producers.
    pub hosts: BTreeMap<String, MonitoredHost>,
    pub containers: BTreeMap<ContainerKey, Container>,
    /// The number of hosts, including those that did not fit into the response.
    pub host_count: usize,
    /// The number of containers, including those that did not fit into the response.
    pub container_count: usize,
    pub running_count: usize,
    pub unhealthy_count: usize,
    /// Alerts, by their topics.
    pub alerts: BTreeMap<String, Alert>,
    /// The number of firing and pending alerts that did not fit into the responses.
    pub alerts_omitted: u64,
    /// Whether the user may not read the alerts.
    pub alerts_forbidden: bool,
    /// The consumers that no user has removed. `None` if they are not known yet, or the user may not read them.
    pub consumers: Option<Vec<ConsumerInfo>>,
}

impl MonitoredState {
    /// Takes the numbers of hosts and containers from a response that is about all hosts.
    pub fn set_counts(&mut self, overview: &Overview) {
        self.host_count = overview.hosts.total;
        self.container_count = overview.containers.total;
        self.running_count = overview.running;
        self.unhealthy_count = overview.unhealthy;
    }

    /// Replaces all hosts and containers.
    pub fn set_overview(&mut self, overview: &Overview) {
        self.set_counts(overview);

        let mut old_hosts = take(&mut self.hosts);
        for entity in &overview.hosts.items {
            let old = old_hosts.remove(&entity.host);
            let cpu_series = old.map(|host| host.usage.cpu_series).unwrap_or_default();
            let host = MonitoredHost::new(entity, cpu_series);
            self.hosts.insert(entity.host.clone(), host);
        }

        let mut old_containers = take(&mut self.containers);
        for entity in &overview.containers.items {
            let key = ContainerKey::new(&entity.host, &entity.container);
            let old = old_containers.remove(&key);
            let cpu_series = old.map(|old| old.usage.cpu_series).unwrap_or_default();
            self.containers
                .insert(key, Container::new(entity, cpu_series));
        }
    }

    /// Replaces one container from a response that is only about it.
    pub fn set_container(&mut self, key: ContainerKey, overview: &Overview) {
        if let Some(entity) = overview.containers.items.first() {
            let old = self.containers.remove(&key);
            let cpu_series = old.map(|old| old.usage.cpu_series).unwrap_or_default();
            self.containers
                .insert(key, Container::new(entity, cpu_series));
        } else if let Some(container) = self.containers.get_mut(&key) {
            container.is_removed = true;
        }
    }

    /// Adds the history of the CPU use to the sparklines.
    pub fn add_cpu_history(&mut self, history: &History) {
        for series in &history.series {
            let usage = match MonitoringTopic::parse(&series.topic) {
                Some(MonitoringTopic::HostSample { host, .. }) => {
                    self.hosts.get_mut(host).map(|host| &mut host.usage)
                }
                Some(MonitoringTopic::ContainerSample {
                    host, container, ..
                }) => {
                    let key = ContainerKey::new(host, container);
                    self.containers
                        .get_mut(&key)
                        .map(|container| &mut container.usage)
                }
                _ => None,
            };

            // One request covers all hosts, so it selects another period from a host whose clock is wrong.
            if let Some(usage) = usage
                && usage.clock_lag_ms == 0
            {
                for (ts_ms, peak) in series.peaks() {
                    usage.cpu_series.insert(ts_ms, peak);
                }
            }
        }
    }

    /// Marks all hosts and containers as stale, until a response replaces them.
    pub fn mark_stale(&mut self) {
        for host in self.hosts.values_mut() {
            host.usage.is_stale = true;
        }
        for container in self.containers.values_mut() {
            container.usage.is_stale = true;
            // A container that has ended keeps its status, which says why it ended.
            if container.is_running() {
                container.status = "stale".to_owned();
                container.level = StatusLevel::Off;
            }
        }
    }

    /// Replaces the alerts. `None` means that the user may not read them. If a topic has several records, the last
    /// one counts.
    pub fn set_alerts(&mut self, alerts: Option<AlertList>) {
        self.alerts_forbidden = alerts.is_none();
        let alerts = alerts.unwrap_or_default();
        self.alerts_omitted = alerts.omitted;
        self.alerts.clear();
        for record in &alerts.records {
            if let Some(alert) = Alert::from_record(record) {
                self.alerts.insert(record.topic.clone(), alert);
            }
        }
    }

    /// Replaces the consumers. `now_ms` is the broker's time.
    pub fn set_consumers(&mut self, records: &[RecordView], now_ms: u64) {
        let consumers = records
            .iter()
            .filter_map(|record| ConsumerInfo::from_record(record, now_ms))
            .filter(|consumer| !consumer.forgotten);
        self.consumers = Some(consumers.collect());
    }

    /// Whether it is known that no consumer evaluates the rules.
    pub fn is_alerting_down(&self) -> bool {
        self.consumers
            .as_ref()
            .is_some_and(|consumers| !consumers.iter().any(|consumer| consumer.is_active))
    }
}
