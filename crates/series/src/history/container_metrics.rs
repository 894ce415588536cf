//! The names and the labels under which containers appear in `/metrics` and in PromQL.
//!
//! There are two naming schemes. One is OpenTelemetry's (the semantic conventions for containers, as Prometheus writes
//! them). The other is cAdvisor's, which many dashboards use. A value that has no name in either is called
//! `aklight_container_…`. `/metrics` shows one scheme, and PromQL has both.
//!
//! Each [`ContainerMetric`] takes its value from the records of one topic. A value that is missing there is left out,
//! never guessed.

use std::sync::LazyLock;

use aklight_common::metrics::{Metric, VALUE, field, number};
use aklight_common::text::shorten;
use aklight_common::topic::unescape;

use self::MetricNamingScheme::{Cadvisor, Otel};
use self::ValueSource::{Computed, Field};
pub use crate::decode::ContainerInfo;

/// A set of names for the metrics of containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MetricNamingScheme {
    /// OpenTelemetry's names: `container_cpu_usage`, `container_memory_usage_bytes`, …
    #[default]
    Otel,
    /// cAdvisor's names: `container_cpu_usage_seconds_total`, …
    Cadvisor,
}

/// Stands for `info/docker/…` where the last level of a topic with samples is expected.
pub const INFO: &str = "info";

/// The source that exists only while a container runs, and has the counters that nothing else needs.
const ACCOUNTING: &str = Metric::Accounting.name();

/// The kernel's default period of CPU quotas, in microseconds.
const CFS_PERIOD_US: u64 = 100_000;

/// The number of digits of an id that OpenTelemetry's label shows, as `docker ps` does.
const SHORT_ID_DIGITS: usize = 12;

/// The definition of one series that every container has.
#[derive(Clone, Copy)]
pub struct ContainerMetric {
    /// The name of the metric. The name of a counter ends in `_total`.
    pub name: &'static str,
    /// The description of the metric.
    pub help: &'static str,
    /// The naming scheme (OpenTelemetry or cAdvisor) that has this metric, or `None` if both have it.
    pub scheme: Option<MetricNamingScheme>,
    /// Selects the topic that supplies the value: the last level of a metrics topic, such as `cpu`.
    pub source: &'static str,
    /// A label that distinguishes metrics of the same name.
    pub label: Option<(&'static str, &'static str)>,
    pub(super) value_source: ValueSource,
    /// Whether the series is visible for five minutes after its last sample. Those that cAdvisor serves with a
    /// timestamp are, because Prometheus gives them no staleness marker.
    pub(super) has_full_lookback: bool,
}

#[derive(Clone, Copy)]
pub(super) enum ValueSource {
    /// A payload field and its divisor.
    Field(&'static str, f64),
    /// A payload field, and the function that computes the value from it.
    Computed(&'static str, fn(&FieldSample<'_>) -> Option<f64>),
}

impl ValueSource {
    /// Returns the name of the field from which the value comes.
    pub(super) const fn field(self) -> &'static str {
        let (Field(name, _) | Computed(name, _)) = self;
        name
    }
}

/// The value of a field in a record about a container.
pub(super) struct FieldSample<'a> {
    /// When it was measured, in Unix milliseconds.
    pub(super) ms: i64,
    pub(super) number: f64,
    /// The value as JSON, if it is not a number.
    pub(super) json: &'a [u8],
    /// The description of the container at that time.
    pub(super) info: &'a ContainerInfo,
}

/// The definitions of all container metrics, in both naming schemes.
pub static CONTAINER_METRICS: LazyLock<Vec<ContainerMetric>> = LazyLock::new(|| {
    let primary = Metric::CONTAINER_METRICS
        .map(Metric::descriptor)
        .into_iter()
        .filter_map(|descriptor| {
            let (name, help) = descriptor.family?;
            let divisor = if descriptor.unit == "percent" {
                100.0
            } else {
                1.0
            };
            Some(define(name, descriptor.name, Field(VALUE, divisor), help))
        });

    let with_scheme = |scheme, definitions: &'static [ContainerMetric]| {
        definitions.iter().map(move |definition| ContainerMetric {
            scheme,
            ..*definition
        })
    };
    primary
        .chain(with_scheme(None, COMMON))
        .chain(with_scheme(Some(Otel), OTEL))
        .chain(with_scheme(Some(Cadvisor), CADVISOR).map(ContainerMetric::with_full_lookback))
        .chain(with_scheme(Some(Cadvisor), CADVISOR_SPECIFICATION))
        .collect()
});

const fn define(
    name: &'static str,
    source: &'static str,
    value_source: ValueSource,
    help: &'static str,
) -> ContainerMetric {
    ContainerMetric {
        name,
        help,
        scheme: None,
        source,
        label: None,
        value_source,
        has_full_lookback: false,
    }
}

#[rustfmt::skip]
const COMMON: &[ContainerMetric] = &[
    define("container_memory_usage_bytes", ACCOUNTING, Field(VALUE, 1.0), "Memory usage, with all of the file cache.")
        .with_full_lookback(),
    define("aklight_container_cpu_limit", "cpu", Field("limit_cpus", 1.0), "The CPUs that the container may use."),
    define("aklight_container_exit_code", "state", Field("exit_code", 1.0), "The code of the last exit."),
    define("aklight_container_oom_killed", "state", Field("oom_killed", 1.0), "1 if the last exit was an OOM kill."),
    define("aklight_container_ended", "state", Field("ended", 1.0), "1 for a service that has ended without being stopped."),
    define("aklight_container_cpu_pressure_ratio", "pressure", Field("cpu", 100.0),
        "Time in which something waited for a CPU, of the last 10 seconds."),
    define("aklight_container_memory_pressure_ratio", "pressure", Field("memory", 100.0),
        "Time in which something waited for memory, of the last 10 seconds."),
    define("aklight_container_io_pressure_ratio", "pressure", Field("io", 100.0),
        "Time in which something waited for a disk, of the last 10 seconds."),
    define("aklight_container_failed", "state", Field("failed", 1.0),
        "1 for a container that is dead, restarting, ended with an error or was killed for memory."),
    define("aklight_container_healthy", "state", Computed("health", healthy), "1 healthy, 0 unhealthy, by the container's own check."),
];

#[rustfmt::skip]
const OTEL: &[ContainerMetric] = &[
    define("container_cpu_usage", "cpu", Field(VALUE, 100.0), "CPU usage, in CPUs."),
    define("container_cpu_time_seconds_total", "cpu", Field("usage_us", 1e6), "CPU time consumed."),
    network_io("rx_bytes", "receive"),
    network_io("tx_bytes", "transmit"),
    disk_io("read_bytes", "read"),
    disk_io("written_bytes", "write"),
    define("container_uptime_seconds", "state", Computed(VALUE, uptime), "Time since the container was started."),
    define("aklight_container_throttled_seconds_total", "throttling", Field("throttled_us", 1e6),
        "Time for which the container was throttled."),
];

#[rustfmt::skip]
const CADVISOR: &[ContainerMetric] = &[
    define("container_cpu_usage_seconds_total", "cpu", Field("usage_us", 1e6), "CPU time consumed.").with_label("cpu", "total"),
    define("container_cpu_cfs_throttled_seconds_total", "throttling", Field("throttled_us", 1e6),
        "Time for which the container was throttled."),
    define("container_cpu_user_seconds_total", ACCOUNTING, Field("user_us", 1e6), "CPU time consumed in user mode."),
    define("container_cpu_system_seconds_total", ACCOUNTING, Field("system_us", 1e6), "CPU time consumed in the kernel."),
    define("container_cpu_cfs_periods_total", ACCOUNTING, Field("periods", 1.0), "Periods of the CPU quota in which the container has run."),
    define("container_cpu_cfs_throttled_periods_total", ACCOUNTING, Field("throttled_periods", 1.0),
        "Periods in which the container was throttled."),
    define("container_memory_working_set_bytes", "memory", Field("bytes", 1.0), "Memory in use, without inactive file pages."),
    define("container_memory_max_usage_bytes", ACCOUNTING, Field("max_bytes", 1.0), "The highest memory usage so far."),
    define("container_memory_cache", ACCOUNTING, Field("cache_bytes", 1.0), "The file cache."),
    define("container_memory_mapped_file", ACCOUNTING, Field("mapped_bytes", 1.0), "Files that are mapped into processes."),
    define("container_memory_swap", ACCOUNTING, Field("swap_bytes", 1.0), "Memory that was moved to the disk."),
    define("container_oom_events_total", ACCOUNTING, Field("oom_kills", 1.0), "Processes that were OOM-killed."),
    define("container_threads", "pids", Field(VALUE, 1.0), "Processes and threads."),
    define("container_threads_max", "pids", Field("limit", 1.0), "The limit on processes and threads."),
    define("container_network_receive_packets_total", ACCOUNTING, Field("rx_packets", 1.0), "Packets received."),
    define("container_network_transmit_packets_total", ACCOUNTING, Field("tx_packets", 1.0), "Packets transmitted."),
    define("container_memory_rss", "memory", Field("rss_bytes", 1.0), "Memory that does not belong to files."),
    define("container_network_receive_bytes_total", "network", Field("rx_bytes", 1.0), "Bytes received."),
    define("container_network_transmit_bytes_total", "network", Field("tx_bytes", 1.0), "Bytes transmitted."),
    define("container_network_receive_errors_total", "network", Field("rx_errors", 1.0), "Errors while receiving."),
    define("container_network_transmit_errors_total", "network", Field("tx_errors", 1.0), "Errors while transmitting."),
    define("container_network_receive_packets_dropped_total", "network", Field("rx_dropped", 1.0),
        "Packets dropped while receiving."),
    define("container_network_transmit_packets_dropped_total", "network", Field("tx_dropped", 1.0),
        "Packets dropped while transmitting."),
    define("container_fs_reads_bytes_total", "disk", Field("read_bytes", 1.0), "Bytes read from disks."),
    define("container_fs_writes_bytes_total", "disk", Field("written_bytes", 1.0), "Bytes written to disks."),
    define("container_last_seen", "memory", Computed("limit_bytes", last_seen),
        "When the container was last seen running, in Unix seconds."),
];

/// The series that cAdvisor serves without a timestamp. They end when the container stops.
#[rustfmt::skip]
const CADVISOR_SPECIFICATION: &[ContainerMetric] = &[
    define("container_start_time_seconds", ACCOUNTING, Computed(VALUE, start_time),
        "When the container was started, in Unix seconds."),
    define("container_spec_memory_limit_bytes", ACCOUNTING, Computed(VALUE, memory_limit), "The memory limit; 0 without one."),
    define("container_spec_cpu_quota", ACCOUNTING, Computed(VALUE, cpu_quota),
        "The CPU time that the container may use in a period, in microseconds."),
    define("container_spec_cpu_period", ACCOUNTING, Computed(VALUE, cpu_period),
        "The period of the CPU quota, in microseconds."),
];

const fn network_io(field: &'static str, direction: &'static str) -> ContainerMetric {
    let help = "Bytes received and transmitted.";
    define(
        "container_network_io_bytes_total",
        "network",
        Field(field, 1.0),
        help,
    )
    .with_label("network_io_direction", direction)
}

const fn disk_io(field: &'static str, direction: &'static str) -> ContainerMetric {
    let help = "Bytes read from and written to disks.";
    define(
        "container_disk_io_bytes_total",
        "disk",
        Field(field, 1.0),
        help,
    )
    .with_label("disk_io_direction", direction)
}

fn healthy(sample: &FieldSample<'_>) -> Option<f64> {
    match sample.json {
        b"\"healthy\"" => Some(1.0),
        b"\"unhealthy\"" => Some(0.0),
        _ => None,
    }
}

fn uptime(sample: &FieldSample<'_>) -> Option<f64> {
    let uptime_ms =
        sample.ms as f64 - positive(sample.number).and(positive(sample.info.started))?;
    // The uptime is unknown for a sample that is older than the container's latest start.
    (uptime_ms >= 0.0).then_some(uptime_ms / 1000.0)
}

pub(super) fn last_seen(sample: &FieldSample<'_>) -> Option<f64> {
    Some((sample.ms / 1000) as f64)
}

fn start_time(sample: &FieldSample<'_>) -> Option<f64> {
    Some((positive(sample.info.started)? / 1000.0).floor())
}

fn memory_limit(sample: &FieldSample<'_>) -> Option<f64> {
    Some(sample.info.limit_bytes as f64)
}

fn cpu_quota(sample: &FieldSample<'_>) -> Option<f64> {
    Some(sample.info.cpu_quota_us? as f64)
}

fn cpu_period(sample: &FieldSample<'_>) -> Option<f64> {
    Some(sample.info.cpu_period_us.unwrap_or(CFS_PERIOD_US) as f64)
}

fn positive(number: f64) -> Option<f64> {
    (number > 0.0).then_some(number)
}

impl ContainerMetric {
    const fn with_full_lookback(self) -> Self {
        Self {
            has_full_lookback: true,
            ..self
        }
    }

    const fn with_label(self, name: &'static str, value: &'static str) -> Self {
        Self {
            label: Some((name, value)),
            ..self
        }
    }

    /// Returns the name of the field from which the value comes.
    pub(super) const fn field(&self) -> &'static str {
        self.value_source.field()
    }

    /// Returns the value in a payload of the metric's source, for a container that has this description.
    #[must_use]
    pub fn value(&self, payload: &[u8], info: &ContainerInfo) -> Option<f64> {
        match self.value_source {
            Field(name, divisor) => Some(number(payload, name)? / divisor),
            Computed(name, function) => function(&FieldSample {
                ms: number(payload, "ts").unwrap_or_default() as i64,
                number: number(payload, name).unwrap_or_default(),
                json: field(payload, name)?.as_bytes(),
                info,
            }),
        }
    }
}

/// Identifies a container by two levels of its topics: the producer's name and the container's name.
pub type ContainerKey = (String, String);

/// Returns the container that a topic belongs to, and the topic's [`ContainerMetric::source`].
#[must_use]
pub fn container_of(topic: &str) -> Option<(ContainerKey, &str)> {
    let mut levels = topic.split('/').skip(2);
    let key = (levels.next()?.to_owned(), levels.next()?.to_owned());
    Some((key, levels.next().unwrap_or(INFO)))
}

/// The maximum length of a label's value, which is repeated in every series of the container. The longest name of an
/// image, with a tag and a digest, has 456 characters.
pub(super) const LABEL_CHARS_MAX: usize = 512;

/// Returns the Prometheus labels of a container in the given naming scheme. Some values may be empty.
#[must_use]
pub fn labels(
    scheme: MetricNamingScheme,
    key: &ContainerKey,
    info: &ContainerInfo,
) -> Vec<(&'static str, String)> {
    let (producer, name) = key;
    let text = |text: &str| shorten(text, LABEL_CHARS_MAX, |_| 1).into_owned();
    let name = String::from_utf8_lossy_owned(unescape(name));
    match scheme {
        Otel => vec![
            ("container_name", name),
            (
                "container_id",
                info.id.chars().take(SHORT_ID_DIGITS).collect(),
            ),
            ("container_image_name", text(&info.image)),
            ("host_name", producer.clone()),
        ],
        Cadvisor => vec![
            ("id", format!("/docker/{}", text(&info.id))),
            ("name", name),
            ("image", text(&info.image)),
            ("host", producer.clone()),
            (
                "container_label_com_docker_compose_project",
                text(&info.project),
            ),
            (
                "container_label_com_docker_compose_service",
                text(&info.service),
            ),
        ],
    }
}
