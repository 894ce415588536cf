//! A host or a container as the overview of a broker describes it, and the events of a container. Does no I/O.
//!
//! The broker decides which containers are listed, what their state is, and when they are stale. This module only reads
//! that response, so that `aklight top` and the web UI show the same.

use aklight_cli_support::output::printable;
use aklight_common::metrics::{Metric, MetricDescriptor};
use aklight_protocol::api::{MonitoredEntity, StatusLevel};
use aklight_protocol::monitoring::{
    self, ContainerDescription, ContainerEventKind, ContainerEventRecord, ContainerStateSample,
    DiskSample, NetworkSample, PidsSample, SampleHeader, UNHEALTHY, UsageSample,
};

use super::record::unescape;
use super::series::Series;

/// The maximum number of samples in an event record. These samples cover the minute before the event.
/// Source: docs/reference/monitoring.md.
const LAST_SAMPLES_MAX: usize = 60;

/// The largest difference between a sample's timestamp and its arrival that does not count as clock skew. It allows
/// for small inaccuracies of the clocks, and for the time that a sample takes to arrive.
const CLOCK_TOLERANCE_MS: u64 = 10_000;

/// A file system whose last sample is this much older than the host's is no longer mounted.
const DISK_EXPIRY_MS: u64 = 120_000;

/// Returns a text of a payload in a form that is safe to print in a terminal; empty if there is none.
fn printable_text(text: Option<&str>) -> String {
    printable(text.unwrap_or_default().as_bytes())
}

/// Returns the main value of a sample, and 0 if it is missing or negative.
fn amount(header: &SampleHeader) -> f64 {
    header.value.unwrap_or_default().max(0.0)
}

/// Returns a number if it is above 0. Producers write 0 for a limit or a count that they do not have.
fn positive(number: f64) -> Option<f64> {
    (number > 0.0).then_some(number)
}

/// The CPU use at one time.
#[derive(Debug, Clone, Copy)]
pub struct CpuSample {
    /// The CPU use, in percent of one CPU.
    pub percent: f64,
    /// The number of the host's CPUs, if the sample states it.
    pub cpus: Option<f64>,
    /// The limit of the CPU use, as a number of CPUs.
    pub limit_cpus: Option<f64>,
}

impl CpuSample {
    /// Returns the CPU use as a fraction of the available CPUs, or of one CPU if their number is unknown. The result
    /// can exceed 1.
    pub fn utilization(&self) -> f64 {
        self.percent / 100.0 / self.available().unwrap_or(1.0)
    }

    /// Returns the number of CPUs that may be used: the limit, or all CPUs if there is none.
    pub fn available(&self) -> Option<f64> {
        self.limit_cpus.or(self.cpus)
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
#[derive(Debug, Clone)]
pub struct ResourceUsage {
    /// Whether the broker has received no sample for too long.
    pub is_stale: bool,
    /// How far the clock of the host is behind the broker's. Negative if it is ahead, and 0 if it is about right.
    pub clock_lag_ms: i64,
    /// The sampling interval; 0 if the samples do not state it.
    pub interval_ms: u64,
    pub cpu: Option<CpuSample>,
    pub memory: Option<MemorySample>,
    pub network: Option<Throughput>,
    pub disk: Option<Throughput>,
    /// The CPU use of the last minutes, in percent of one CPU.
    pub cpu_series: Series,
}

impl ResourceUsage {
    /// Reads the newest samples, and adds that of the CPU use to `cpu_series`.
    fn new(entity: &MonitoredEntity, mut cpu_series: Series) -> Self {
        if let Some(cpu) = entity.payload::<SampleHeader>("cpu") {
            let time_ms = if cpu.late {
                cpu.ts
            } else {
                entity.arrival_ms("cpu")
            };
            cpu_series.insert(time_ms.unwrap_or_default(), amount(&cpu));
        }

        // A container that has ended has no new samples of its CPU use, but still has those of its state.
        let newest_metric = if entity.metrics.contains_key("state") {
            "state"
        } else {
            "cpu"
        };
        let newest: SampleHeader = entity.payload(newest_metric).unwrap_or_default();
        let arrival_ms = entity.arrival_ms(newest_metric).unwrap_or_default();

        let cpu = entity.payload::<monitoring::CpuSample>("cpu");
        let memory = entity.payload::<monitoring::MemorySample>("memory");
        let network = entity.payload::<NetworkSample>("network");
        let disk = entity.payload::<DiskSample>("disk");
        Self {
            is_stale: matches!(entity.state.as_str(), "stale" | "down"),
            clock_lag_ms: clock_lag_ms(&newest, arrival_ms),
            interval_ms: newest.interval_ms.unwrap_or_default(),
            cpu: cpu.map(|cpu| CpuSample {
                percent: cpu.value.max(0.0),
                cpus: positive(cpu.cpus as f64),
                limit_cpus: positive(cpu.limit_cpus),
            }),
            memory: memory.map(|memory| MemorySample {
                percent: memory.value.max(0.0),
                bytes: memory.bytes as f64,
                limit_bytes: memory.limit_bytes as f64,
            }),
            network: network.map(|network| Throughput {
                inbound: network.rx_bytes_s as f64,
                outbound: network.tx_bytes_s as f64,
            }),
            disk: disk.map(|disk| Throughput {
                inbound: disk.read_bytes_s.unwrap_or_default() as f64,
                outbound: disk.written_bytes_s.unwrap_or_default() as f64,
            }),
            cpu_series,
        }
    }
}

/// Compares the timestamp of a sample with its arrival. A late sample says nothing about the clock.
fn clock_lag_ms(sample: &SampleHeader, arrival_ms: u64) -> i64 {
    let measured_ms = sample.ts.unwrap_or_default();
    if measured_ms == 0 || sample.late || measured_ms.abs_diff(arrival_ms) <= CLOCK_TOLERANCE_MS {
        return 0;
    }
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    signed(arrival_ms) - signed(measured_ms)
}

/// A host on which a producer runs.
#[derive(Debug, Clone)]
pub struct MonitoredHost {
    pub usage: ResourceUsage,
    pub fullest_disk: Option<FileSystemUsage>,
    pub agent_usage: Option<AgentUsage>,
}

#[derive(Debug, Clone)]
pub struct FileSystemUsage {
    pub mount_point: String,
    pub used_percent: f64,
}

/// The resources that the producer itself uses.
#[derive(Debug, Clone, Copy)]
pub struct AgentUsage {
    /// In percent of one CPU.
    pub cpu_percent: f64,
    pub memory_bytes: f64,
}

impl MonitoredHost {
    /// Reads a host of an overview. `cpu_series` holds its earlier CPU use.
    pub fn new(entity: &MonitoredEntity, cpu_series: Series) -> Self {
        Self {
            usage: ResourceUsage::new(entity, cpu_series),
            fullest_disk: fullest_disk(entity),
            agent_usage: entity
                .payload::<UsageSample>("cost")
                .map(|cost| AgentUsage {
                    cpu_percent: cost.value.max(0.0),
                    memory_bytes: cost.bytes as f64,
                }),
        }
    }
}

fn fullest_disk(entity: &MonitoredEntity) -> Option<FileSystemUsage> {
    let mut disks = Vec::new();
    for metric in entity.metrics.keys() {
        let mount_point = match metric.strip_prefix("disk/fs/") {
            Some(level) => unescape(level),
            None if metric == "disk" => "/".to_owned(),
            None => continue,
        };
        let disk: DiskSample = entity.payload(metric).unwrap_or_default();
        let arrival_ms = entity.arrival_ms(metric).unwrap_or_default();
        let is_mounted = entity.last_seen.saturating_sub(arrival_ms) < DISK_EXPIRY_MS;
        if is_mounted && let Some(used_percent) = disk.fs_used_percent {
            disks.push(FileSystemUsage {
                mount_point,
                used_percent,
            });
        }
    }
    disks
        .into_iter()
        .max_by(|a, b| a.used_percent.total_cmp(&b.used_percent))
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
}

impl ContainerState {
    fn from_payload(sample: ContainerStateSample) -> Self {
        Self {
            running: sample.is_running,
            name: printable_text(sample.state.as_deref()),
            health: printable_text(sample.health.as_deref()),
            exit_code: sample.exit_code.unwrap_or_default(),
            oom_killed: sample.oom_killed,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct ContainerInfo {
    /// The container's short ID, which has twelve hexadecimal digits.
    pub id: String,
    pub image: String,
    /// When the container was started, in Unix milliseconds by the broker's clock.
    pub started_ms: Option<u64>,
    pub limit_cpus: Option<f64>,
    pub limit_bytes: Option<f64>,
    pub previous_name: String,
    /// The network that the container shares, if it has none of its own: `host`, `container:web`.
    pub network: String,
    /// What the measurements are read from: `cgroup v1`, `cgroup v2` or `engine`.
    pub source: String,
    /// The name of the container's service in its Compose project.
    pub service: String,
}

impl ContainerInfo {
    fn from_payload(description: &ContainerDescription, clock_lag_ms: i64) -> Self {
        let started_ms = match description.started {
            None | Some(0) => None,
            Some(started_ms) => Some(started_ms.saturating_add_signed(clock_lag_ms)),
        };
        Self {
            id: printable(description.id.as_bytes()),
            image: printable_text(description.image.as_deref()),
            started_ms,
            limit_cpus: description.limit_cpus.and_then(positive),
            limit_bytes: description
                .limit_bytes
                .and_then(|bytes| positive(bytes as f64)),
            previous_name: printable_text(description.formerly.as_deref()),
            network: printable_text(description.network.as_deref()),
            source: printable_text(description.source.as_deref()),
            service: printable_text(description.service.as_deref()),
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct ContainerEvent {
    /// The time of the event, by the clock of the host.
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
    pub fn from_payload(record: ContainerEventRecord) -> Self {
        let oom_killed = record.oom_killed == Some(true);
        let mut details = Vec::new();
        if let Some(code) = record.exit_code {
            details.push(format!("exit code {code}"));
        }
        if oom_killed {
            details.push("OOM-killed".to_owned());
        }

        match record.kind {
            Some(ContainerEventKind::Health) => {
                details.push(printable_text(record.health.as_deref()))
            }
            Some(ContainerEventKind::Restart) => {
                details.push(format!("restart {}", record.restarts.unwrap_or_default()))
            }
            _ => {}
        }

        let is_problem = record.kind == Some(ContainerEventKind::Oom)
            || oom_killed
            || record.health.as_deref() == Some(UNHEALTHY)
            || record.failed == Some(true);
        Self {
            ts_ms: record.ts,
            kind: printable_text(record.kind.as_ref().map(ContainerEventKind::as_str)),
            is_problem,
            details: details.join(", "),
            last_cpu: last_minute(record.last_cpu),
            last_memory: last_minute(record.last_memory),
        }
    }
}

/// Returns at most [`LAST_SAMPLES_MAX`] of the values in a list of an event.
fn last_minute(values: Option<Vec<f64>>) -> Vec<f64> {
    let values = values.unwrap_or_default();
    values.iter().copied().take(LAST_SAMPLES_MAX).collect()
}

/// The newest value of a metric that is measured only every few seconds, such as the number of processes.
#[derive(Debug, Clone, Copy)]
pub struct MetricValue {
    pub descriptor: MetricDescriptor,
    pub value: f64,
    pub limit: Option<f64>,
}

#[derive(Debug, Clone)]
pub struct Container {
    pub usage: ResourceUsage,
    /// The broker's word for the state, such as `unhealthy`.
    pub status: String,
    pub level: StatusLevel,
    /// When the broker received the last sample.
    pub last_seen_ms: u64,
    /// The number of firing alerts about the container.
    pub alerts: usize,
    pub numbers: Vec<MetricValue>,
    /// How many times the container engine restarted the container.
    pub restarts: Option<u64>,
    pub state: Option<ContainerState>,
    pub info: Option<ContainerInfo>,
    /// Whether the broker has stopped listing the container while its details were shown.
    pub is_removed: bool,
}

impl Container {
    /// Reads a container of an overview. `cpu_series` holds its earlier CPU use.
    pub fn new(entity: &MonitoredEntity, cpu_series: Series) -> Self {
        let mut numbers = Vec::new();
        for descriptor in Metric::CONTAINER_METRICS.map(Metric::descriptor) {
            if descriptor.is_low_frequency
                && let Some(header) = entity.payload::<SampleHeader>(descriptor.name)
            {
                // Only the number of processes has a limit.
                let limit = entity
                    .payload::<PidsSample>(descriptor.name)
                    .and_then(|pids| pids.limit);
                numbers.push(MetricValue {
                    descriptor,
                    value: amount(&header),
                    limit: limit.and_then(|limit| positive(limit as f64)),
                });
            }
        }

        let usage = ResourceUsage::new(entity, cpu_series);
        let info = entity
            .payload::<ContainerDescription>("info")
            .map(|description| ContainerInfo::from_payload(&description, usage.clock_lag_ms));
        Self {
            usage,
            // A state that the broker does not know is the text of a record.
            status: printable(entity.state.to_lowercase().as_bytes()),
            level: entity.state_level,
            last_seen_ms: entity.last_seen,
            alerts: entity.alerts.len(),
            numbers,
            restarts: entity
                .payload::<SampleHeader>("restarts")
                .map(|restarts| amount(&restarts) as u64),
            state: entity.payload("state").map(ContainerState::from_payload),
            info,
            is_removed: false,
        }
    }

    /// Returns the newest value of a metric that is among the `numbers`.
    pub fn number(&self, metric: Metric) -> Option<f64> {
        self.numbers
            .iter()
            .find(|number| number.descriptor.name == metric.name())
            .map(|number| number.value)
    }

    /// Whether the container runs. It is assumed to run if its state is unknown.
    pub fn is_running(&self) -> bool {
        self.state.as_ref().is_none_or(|state| state.running)
    }

    pub fn uptime_ms(&self, now_ms: u64) -> Option<u64> {
        if !self.is_running() {
            return None;
        }
        let started_ms = self.info.as_ref()?.started_ms?;
        Some(now_ms.saturating_sub(started_ms))
    }
}
