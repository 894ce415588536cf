//! The state of a host or a container: its current values, the values of the last minutes, its description and its
//! events. Does no I/O.
//!
//! Invariant: the newest sample is the one with the latest time of measurement, not the one that arrived
//! last. A late sample therefore fills a gap in a chart, but never changes the current value. But the
//! time of arrival decides whether a producer counts as still measuring, because the producer's clock
//! may differ from the broker's.

use std::collections::BTreeMap;

use aklight_common::metrics::{Metric, MetricDescriptor};

use super::record::{JsonPayload, unescape};
use super::series::Series;

/// The maximum number of events that are kept for each container.
const EVENTS_MAX: usize = 50;

/// The maximum number of samples in an event record. These samples cover the minute before the event.
/// Source: docs/reference/monitoring.md.
const LAST_SAMPLES_MAX: usize = 60;

/// The time without a new sample after which a row is stale. Most producers measure every second, but
/// after a restart or a lost connection the next sample takes a few seconds.
const STALE_AFTER_MS: u64 = 10_000;

/// The number of sampling intervals without a sample after which a row is stale. It is never stale before
/// [`STALE_AFTER_MS`] has passed.
const MISSED_INTERVALS_MAX: u64 = 3;

/// The interval of measurements if the samples do not state it.
const INTERVAL_MS_DEFAULT: u64 = 1_000;

/// The time without samples after which a container is hidden, even if no record says that it was removed.
const HIDE_AFTER_MS: u64 = 3_600_000;

/// A value that is replaced only by a value with the same or a later time.
#[derive(Debug, Clone)]
pub struct LatestValue<T> {
    ts_ms: u64,
    value: Option<T>,
}

impl<T> Default for LatestValue<T> {
    fn default() -> Self {
        Self {
            ts_ms: 0,
            value: None,
        }
    }
}

impl<T> LatestValue<T> {
    /// Sets the value, unless the new one is older.
    fn set(&mut self, ts_ms: u64, value: T) {
        if self.value.is_none() || ts_ms >= self.ts_ms {
            *self = Self {
                ts_ms,
                value: Some(value),
            };
        }
    }

    pub fn get(&self) -> Option<&T> {
        self.value.as_ref()
    }
}

/// The CPU use at one time.
#[derive(Debug, Clone, Copy)]
pub struct CpuSample {
    /// The CPU use, in percent of one CPU.
    pub percent: f64,
    pub cpus: f64,
    /// The limit of the CPU use, as a number of CPUs; 0 means that there is no limit.
    pub limit_cpus: f64,
}

impl CpuSample {
    /// Returns the CPU use as a fraction of the CPU limit, or of all CPUs if there is no limit. The result can exceed
    /// 1.
    pub fn utilization(&self) -> f64 {
        self.percent / 100.0 / self.available()
    }

    /// Returns the number of CPUs that may be used: the limit, or all CPUs if there is none.
    pub fn available(&self) -> f64 {
        if self.limit_cpus > 0.0 {
            self.limit_cpus
        } else {
            self.cpus.max(1.0)
        }
    }
}

/// The memory use at one time.
#[derive(Debug, Clone, Copy)]
pub struct MemorySample {
    /// Percent of the limit, or of the host's memory if there is no limit.
    pub percent: f64,
    pub bytes: f64,
    /// The limit, or the host's memory if there is no limit.
    pub limit_bytes: f64,
}

/// The bytes per second in each direction.
#[derive(Debug, Clone, Copy, Default)]
pub struct Throughput {
    /// Received or read bytes per second.
    pub inbound: f64,
    /// Sent or written bytes per second.
    pub outbound: f64,
}

impl Throughput {
    pub fn total(&self) -> f64 {
        self.inbound + self.outbound
    }
}

/// The measurements that hosts and containers have in common.
#[derive(Debug, Clone, Default)]
pub struct ResourceUsage {
    /// When the newest sample arrived.
    pub arrival_ms: u64,
    /// The name of the most frequently sampled metric. The field `interval_ms` holds that metric's sampling interval.
    reference_metric: String,
    /// The time of the newest sample of the most frequently sampled metric.
    reference_ts: u64,
    interval_ms: u64,
    pub cpu: LatestValue<CpuSample>,
    pub memory: LatestValue<MemorySample>,
    pub network: LatestValue<Throughput>,
    pub disk: LatestValue<Throughput>,
    /// The CPU use of the last minutes, in percent of one CPU.
    pub cpu_series: Series,
    /// The memory use of the last minutes, in percent of the limit.
    pub memory_series: Series,
    /// The received and the sent bytes per second, over the last minutes.
    pub network_series: (Series, Series),
    /// The read and the written bytes per second, over the last minutes.
    pub disk_series: (Series, Series),
}

impl ResourceUsage {
    /// Adds a sample. Returns false if `ResourceUsage` has no field for the metric.
    fn apply(&mut self, metric: &str, payload: &JsonPayload) -> bool {
        let ts = payload.ts();
        match metric {
            "cpu" => {
                let percent = payload.amount("value");
                let cpus = payload.amount("cpus");
                let limit_cpus = payload.amount("limit_cpus");
                self.cpu.set(
                    ts,
                    CpuSample {
                        percent,
                        cpus,
                        limit_cpus,
                    },
                );
                self.cpu_series.insert(ts, percent);
            }
            "memory" => {
                let percent = payload.amount("value");
                let bytes = payload.amount("bytes");
                let limit_bytes = payload.amount("limit_bytes");
                self.memory.set(
                    ts,
                    MemorySample {
                        percent,
                        bytes,
                        limit_bytes,
                    },
                );
                self.memory_series.insert(ts, percent);
            }
            "network" => {
                let throughput = throughput(payload, "rx_bytes_s", "tx_bytes_s");
                self.network.set(ts, throughput);
                self.network_series.0.insert(ts, throughput.inbound);
                self.network_series.1.insert(ts, throughput.outbound);
            }
            "disk" => {
                let throughput = throughput(payload, "read_bytes_s", "written_bytes_s");
                self.disk.set(ts, throughput);
                self.disk_series.0.insert(ts, throughput.inbound);
                self.disk_series.1.insert(ts, throughput.outbound);
            }
            _ => return false,
        }
        true
    }

    /// Returns the time since the newest sample arrived, or `None` if it is not stale yet.
    pub fn stale_ms(&self, now_ms: u64) -> Option<u64> {
        let stale_ms = now_ms.saturating_sub(self.arrival_ms);
        (stale_ms > self.staleness_timeout_ms(STALE_AFTER_MS)).then_some(stale_ms)
    }

    /// Returns how long the next sample may take to arrive. The result is `default_ms` or a few sampling intervals of
    /// the source, whichever is longer.
    pub fn staleness_timeout_ms(&self, default_ms: u64) -> u64 {
        default_ms.max(self.interval_ms.saturating_mul(MISSED_INTERVALS_MAX))
    }

    /// Records that a sample arrived at `arrival_ms`.
    fn record_arrival(&mut self, metric: &str, payload: &JsonPayload, arrival_ms: u64) {
        self.arrival_ms = self.arrival_ms.max(arrival_ms);
        let interval_ms = match payload.count("interval_ms") {
            0 => INTERVAL_MS_DEFAULT,
            interval_ms => interval_ms,
        };

        // The most frequently measured metric determines the staleness timeout. If its samples stop, another
        // metric replaces it.
        let ts = payload.ts();
        let is_old =
            ts.saturating_add(interval_ms.saturating_mul(MISSED_INTERVALS_MAX)) < self.reference_ts;
        let reference_expiry = self
            .reference_ts
            .saturating_add(self.interval_ms.saturating_mul(MISSED_INTERVALS_MAX));
        let is_slower = interval_ms >= self.interval_ms && ts <= reference_expiry;
        if self.reference_metric == metric || !(is_old || is_slower) {
            metric.clone_into(&mut self.reference_metric);
            self.reference_ts = ts;
            self.interval_ms = interval_ms;
        }
    }
}

fn throughput(payload: &JsonPayload, inbound: &str, outbound: &str) -> Throughput {
    Throughput {
        inbound: payload.amount(inbound),
        outbound: payload.amount(outbound),
    }
}

/// The maximum number of file systems that are kept for a host. Producers have the same limit.
const DISKS_MAX: usize = 64;

/// The time without samples after which a file system is dropped from the host's list.
const DISK_EXPIRY_MS: u64 = 120_000;

/// A host on which a producer runs.
#[derive(Debug, Clone, Default)]
pub struct MonitoredHost {
    pub usage: ResourceUsage,
    /// Maps the mount point of each file system to the time of its last measurement and its used percentage.
    disks: BTreeMap<String, (u64, f64)>,
    /// The resources that the producer itself uses: percent of one CPU, and bytes of memory.
    pub agent_usage: LatestValue<(f64, f64)>,
}

impl MonitoredHost {
    /// Adds a sample that arrived at `arrival_ms`.
    pub fn apply(&mut self, metric: &str, payload: &JsonPayload, arrival_ms: u64) {
        self.usage.record_arrival(metric, payload, arrival_ms);
        if metric == "cost" {
            self.agent_usage.set(
                payload.ts(),
                (payload.amount("value"), payload.amount("bytes")),
            );
            return;
        }

        self.usage.apply(metric, payload);
        let mount = match metric {
            "disk" => "/".to_owned(),
            _ => metric
                .strip_prefix("disk/fs/")
                .map(unescape)
                .unwrap_or_default(),
        };
        let ts = payload.ts();
        if let Some(percent) = payload.number("fs_used_percent")
            && !mount.is_empty()
        {
            // Drops file systems without recent samples, because they are no longer mounted.
            self.disks
                .retain(|_, (measured, _)| *measured + DISK_EXPIRY_MS > ts);
            if self.disks.len() < DISKS_MAX || self.disks.contains_key(&mount) {
                self.disks.insert(mount, (ts, percent));
            }
        }
    }

    /// Returns the mount point and the used percentage of the fullest file system.
    pub fn fullest_disk(&self) -> Option<(&str, f64)> {
        let disks = self
            .disks
            .iter()
            .map(|(mount, (_, percent))| (mount.as_str(), *percent));
        disks.max_by(|(_, one), (_, other)| one.total_cmp(other))
    }
}

/// The state of a container, as the container engine reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ContainerState {
    pub running: bool,
    /// The container engine's name for the state, such as `exited`.
    pub name: String,
    /// The result of the health check.
    pub health: String,
    pub exit_code: i64,
    /// Whether the kernel killed the container because of its memory use.
    pub oom_killed: bool,
    /// Whether something is wrong with the container.
    pub failed: bool,
}

impl ContainerState {
    fn from_payload(payload: &JsonPayload) -> Self {
        Self {
            running: payload.flag("value"),
            name: payload.text("state"),
            health: payload.text("health"),
            exit_code: payload.number("exit_code").unwrap_or(0.0) as i64,
            oom_killed: payload.flag("oom_killed"),
            failed: payload.flag("failed"),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct ContainerInfo {
    /// The container's short ID, which has twelve hexadecimal digits.
    pub id: String,
    pub image: String,
    /// When the container was started, in Unix milliseconds.
    pub started_ms: u64,
    /// The CPU limit; 0 means none.
    pub limit_cpus: f64,
    /// The memory limit; 0 means none.
    pub limit_bytes: f64,
    pub previous_name: String,
    /// The network that the container shares, if it has none of its own: `host`, `container:web`.
    pub network: String,
    /// What the measurements are read from: `cgroup v1`, `cgroup v2` or `engine`.
    pub source: String,
    /// The name of the container's service in its Compose project.
    pub service: String,
}

impl ContainerInfo {
    fn from_payload(payload: &JsonPayload) -> Self {
        Self {
            id: payload.text("id"),
            image: payload.text("image"),
            started_ms: payload.timestamp("started"),
            limit_cpus: payload.amount("limit_cpus"),
            limit_bytes: payload.amount("limit_bytes"),
            previous_name: payload.text("formerly"),
            network: payload.text("network"),
            source: payload.text("source"),
            service: payload.text("com.docker.compose.service"),
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct ContainerEvent {
    pub ts_ms: u64,
    /// The kind of event: `die`, `oom`, `start` and so on.
    pub kind: String,
    /// The details as text: exit code, health, restarts.
    pub details: String,
    pub is_problem: bool,
    /// The CPU use in the minute before the event, in percent of one CPU. Empty if the event's record has no such
    /// values.
    pub last_cpu: Vec<f64>,
    /// The memory use in the minute before the event, in percent of the limit.
    pub last_memory: Vec<f64>,
}

impl ContainerEvent {
    fn from_payload(payload: &JsonPayload) -> Self {
        let kind = payload.text("event");
        let oom_killed = payload.flag("oom_killed");
        let mut details = Vec::new();
        if let Some(code) = payload.number("exit_code") {
            details.push(format!("exit code {code}"));
        }
        if oom_killed {
            details.push("OOM-killed".to_owned());
        }

        match kind.as_str() {
            "health" => details.push(payload.text("health")),
            "restart" => details.push(format!("restart {}", payload.count("restarts"))),
            _ => {}
        }

        let unhealthy = payload.text("health") == "unhealthy";
        Self {
            ts_ms: payload.ts(),
            is_problem: kind == "oom" || oom_killed || unhealthy || payload.flag("failed"),
            details: details.join(", "),
            last_cpu: payload.numbers("last_cpu", LAST_SAMPLES_MAX),
            last_memory: payload.numbers("last_memory", LAST_SAMPLES_MAX),
            kind,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Container {
    pub usage: ResourceUsage,
    /// The newest value and the limit of each metric that is not stored in another field of this struct. A limit of 0
    /// means none.
    numbers: BTreeMap<Metric, LatestValue<(f64, f64)>>,
    /// How many times the container engine restarted the container.
    pub restarts: LatestValue<u64>,
    pub state: LatestValue<ContainerState>,
    /// The description of the container; `None` once it is removed.
    pub info: LatestValue<Option<ContainerInfo>>,
    /// The events of the container, the oldest first.
    pub events: Vec<ContainerEvent>,
}

impl Container {
    /// Adds a sample that arrived at `arrival_ms`.
    pub fn apply(&mut self, metric: &str, payload: &JsonPayload, arrival_ms: u64) {
        let ts = payload.ts();
        self.usage.record_arrival(metric, payload, arrival_ms);
        match metric {
            "restarts" => self.restarts.set(ts, payload.count("value")),
            "state" => self.state.set(ts, ContainerState::from_payload(payload)),
            _ => {
                if !self.usage.apply(metric, payload)
                    && let Some(metric) = Metric::from_name(metric)
                {
                    let number = (payload.amount("value"), payload.amount("limit"));
                    self.numbers.entry(metric).or_default().set(ts, number);
                }
            }
        }
    }

    /// Returns the newest value of a metric. This looks only in the map `numbers`, so it returns `None` for a metric
    /// that has its own field in this struct.
    pub fn number(&self, metric: Metric) -> Option<f64> {
        self.numbers.get(&metric)?.get().map(|(value, _)| *value)
    }

    /// Returns (description, newest value, limit) for each metric that has no field of its own in this struct. The
    /// limit is 0 if the metric has no limit.
    pub fn numbers(&self) -> impl Iterator<Item = (MetricDescriptor, f64, f64)> {
        let describe = |(metric, newest): (&Metric, &LatestValue<(f64, f64)>)| {
            newest
                .get()
                .map(|(value, limit)| (metric.descriptor(), *value, *limit))
        };
        self.numbers.iter().filter_map(describe)
    }

    /// Sets the description of the container, or records that it was removed.
    pub fn apply_info(&mut self, payload: &JsonPayload) {
        self.info.set(
            payload.ts(),
            payload
                .flag("value")
                .then(|| ContainerInfo::from_payload(payload)),
        );
    }

    pub fn apply_event(&mut self, payload: &JsonPayload) {
        let event = ContainerEvent::from_payload(payload);
        let index = self
            .events
            .partition_point(|existing| existing.ts_ms <= event.ts_ms);
        if index > 0 && self.events[index - 1] == event {
            return;
        }
        self.events.insert(index, event);
        if self.events.len() > EVENTS_MAX {
            self.events.remove(0);
        }
    }

    pub fn is_removed(&self) -> bool {
        matches!(self.info.get(), Some(None))
    }

    /// Whether the container appears in the list. It is hidden if it was removed, or has had no sample for
    /// `HIDE_AFTER_MS`.
    pub fn is_shown(&self, now_ms: u64) -> bool {
        let stale_ms = self.usage.stale_ms(now_ms).unwrap_or(0);
        !self.is_removed() && self.usage.arrival_ms > 0 && stale_ms < HIDE_AFTER_MS
    }

    pub fn info(&self) -> Option<&ContainerInfo> {
        self.info.get()?.as_ref()
    }

    /// Whether the container runs. It is assumed to run if its state is unknown.
    pub fn is_running(&self) -> bool {
        self.state.get().is_none_or(|state| state.running)
    }

    pub fn uptime_ms(&self, now_ms: u64) -> Option<u64> {
        let started = self.info()?.started_ms;
        (self.is_running() && started > 0).then(|| now_ms.saturating_sub(started))
    }
}
