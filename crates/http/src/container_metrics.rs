//! The names and the labels under which containers appear in `/metrics` and in PromQL.
//!
//! There are two naming schemes. One is OpenTelemetry's (the semantic conventions for containers, as Prometheus writes
//! them). The other is cAdvisor's, which many dashboards use. A value that has no name in either is called
//! `aklight_container_…`. `/metrics` shows one scheme, and PromQL has both.
//!
//! Each [`ContainerMetric`] takes its value from the records of one topic. A value that is missing there is left out,
//! never guessed.

use std::sync::LazyLock;

use ValueSource::{Computed, Field};
use aklight_auth::Acl;
use aklight_common::Pattern;
use aklight_common::metrics::{Metric, VALUE, field, number};
use aklight_common::text::shorten;
use aklight_common::topic::unescape;
use serde_json::Value;

use crate::MetricNamingScheme;
use crate::MetricNamingScheme::{Cadvisor, Otel};

/// The [`ContainerMetric::source`] of the values that come from `info/docker/…`.
pub(super) const INFO: &str = "info";

/// The kernel's default period of CPU quotas, in microseconds.
const CFS_PERIOD_US: f64 = 100_000.0;

/// The definition of one series that every container has.
#[derive(Clone, Copy)]
pub(super) struct ContainerMetric {
    /// The name of the metric. The name of a counter ends in `_total`.
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    /// The naming scheme (OpenTelemetry or cAdvisor) that has this metric, or `None` if both have it.
    pub(super) scheme: Option<MetricNamingScheme>,
    /// Selects the topic that supplies the value: the last level of a metrics topic, such as `cpu`, or [`INFO`].
    pub(super) source: &'static str,
    /// A label that distinguishes metrics of the same name.
    pub(super) label: Option<(&'static str, &'static str)>,
    pub(super) value_source: ValueSource,
}

#[derive(Clone, Copy)]
pub(super) enum ValueSource {
    /// A payload field and its divisor.
    Field(&'static str, f64),
    Computed(fn(&ContainerRecord<'_>) -> Option<f64>),
}

/// A record about a container, from which a metric's value is computed.
pub(super) struct ContainerRecord<'a> {
    pub(super) payload: &'a [u8],
    /// When the broker received it, in Unix microseconds.
    pub(super) time_us: u64,
    /// The container's newest `info` record.
    pub(super) info: &'a Value,
}

/// The definitions of all container metrics, in both naming schemes.
pub(super) static CONTAINER_METRICS: LazyLock<Vec<ContainerMetric>> = LazyLock::new(|| {
    let primary =
        Metric::CONTAINER_METRICS.map(Metric::descriptor).into_iter().filter_map(|descriptor| {
            let (name, help) = descriptor.family?;
            let divisor = if descriptor.unit == "percent" { 100.0 } else { 1.0 };
            Some(define(name, descriptor.name, Field(VALUE, divisor), help))
        });
    let with_scheme = |scheme, definitions: &'static [ContainerMetric]| {
        definitions.iter().map(move |definition| ContainerMetric { scheme, ..*definition })
    };
    primary
        .chain(with_scheme(None, COMMON))
        .chain(with_scheme(Some(Otel), OTEL))
        .chain(with_scheme(Some(Cadvisor), CADVISOR))
        .collect()
});

const fn define(
    name: &'static str,
    source: &'static str,
    value_source: ValueSource,
    help: &'static str,
) -> ContainerMetric {
    ContainerMetric { name, help, scheme: None, source, label: None, value_source }
}

#[rustfmt::skip]
const COMMON: &[ContainerMetric] = &[
    define("container_memory_usage_bytes", "memory", Field("bytes", 1.0),
        "Memory usage, without file pages that are not in use."),
    define("aklight_container_failed", "state", Field("failed", 1.0),
        "1 for a container that is dead, restarting, ended with an error or was killed for memory."),
    define("aklight_container_healthy", "state", Computed(healthy), "1 healthy, 0 unhealthy, by the container's own check."),
];

#[rustfmt::skip]
const OTEL: &[ContainerMetric] = &[
    define("container_cpu_usage", "cpu", Field(VALUE, 100.0), "CPU usage, in CPUs."),
    define("container_cpu_time_seconds_total", "cpu", Field("usage_us", 1e6), "CPU time consumed."),
    network_io("rx_bytes", "receive"),
    network_io("tx_bytes", "transmit"),
    disk_io("read_bytes", "read"),
    disk_io("written_bytes", "write"),
    define("container_uptime_seconds", "state", Computed(uptime), "Time since the container was started."),
    define("aklight_container_throttled_seconds_total", "throttling", Field("throttled_us", 1e6),
        "Time for which the container was throttled."),
];

#[rustfmt::skip]
const CADVISOR: &[ContainerMetric] = &[
    define("container_cpu_usage_seconds_total", "cpu", Field("usage_us", 1e6), "CPU time consumed.").with_label("cpu", "total"),
    define("container_cpu_cfs_throttled_seconds_total", "throttling", Field("throttled_us", 1e6),
        "Time for which the container was throttled."),
    define("container_memory_working_set_bytes", "memory", Field("bytes", 1.0), "Memory in use."),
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
    define("container_last_seen", "state", Computed(|record| Some((record.time_us / 1_000_000) as f64)),
        "When the container's state was last received, in Unix seconds."),
    define("container_start_time_seconds", INFO, Computed(|record| Some(positive_field(record, "started")? / 1000.0)),
        "When the container was started, in Unix seconds."),
    define("container_spec_memory_limit_bytes", INFO, Field("limit_bytes", 1.0), "The memory limit; 0 without one."),
    define("container_spec_cpu_quota", INFO, Computed(|record| Some((positive_field(record, "limit_cpus")? * CFS_PERIOD_US).round())),
        "The CPU time that the container may use in a period, in microseconds."),
    define("container_spec_cpu_period", INFO, Computed(|record| positive_field(record, "limit_cpus").map(|_| CFS_PERIOD_US)),
        "The period of the CPU quota, in microseconds."),
];

const fn network_io(field: &'static str, direction: &'static str) -> ContainerMetric {
    let help = "Bytes received and transmitted.";
    define("container_network_io_bytes_total", "network", Field(field, 1.0), help)
        .with_label("network_io_direction", direction)
}

const fn disk_io(field: &'static str, direction: &'static str) -> ContainerMetric {
    let help = "Bytes read from and written to disks.";
    define("container_disk_io_bytes_total", "disk", Field(field, 1.0), help)
        .with_label("disk_io_direction", direction)
}

fn healthy(record: &ContainerRecord<'_>) -> Option<f64> {
    match field(record.payload, "health")? {
        "\"healthy\"" => Some(1.0),
        "\"unhealthy\"" => Some(0.0),
        _ => None,
    }
}

fn uptime(record: &ContainerRecord<'_>) -> Option<f64> {
    let started_ms = record.info["started"].as_f64().filter(|ms| *ms > 0.0)?;
    let uptime_ms = positive_field(record, VALUE).and(number(record.payload, "ts"))? - started_ms;
    // The uptime is unknown for a record that is older than the container's latest start.
    (uptime_ms >= 0.0).then_some(uptime_ms / 1000.0)
}

fn positive_field(record: &ContainerRecord<'_>, name: &str) -> Option<f64> {
    number(record.payload, name).filter(|number| *number > 0.0)
}

impl ContainerMetric {
    const fn with_label(self, name: &'static str, value: &'static str) -> Self {
        Self { label: Some((name, value)), ..self }
    }

    pub(super) fn is_counter(&self) -> bool {
        self.name.ends_with("_total")
    }

    pub(super) fn value(&self, record: &ContainerRecord<'_>) -> Option<f64> {
        match self.value_source {
            Field(name, divisor) => Some(number(record.payload, name)? / divisor),
            Computed(function) => function(record),
        }
    }
}

/// Identifies a container by two levels of its topics: the producer's name and the container's name.
pub(super) type ContainerKey = (String, String);

/// Returns the container that a topic belongs to, and the topic's [`ContainerMetric::source`].
pub(super) fn container_of(topic: &str) -> Option<(ContainerKey, &str)> {
    let mut levels = topic.split('/').skip(2);
    let key = (levels.next()?.to_owned(), levels.next()?.to_owned());
    Some((key, levels.next().unwrap_or(INFO)))
}

/// The maximum length of a label's value, which is repeated in every series of the container. The longest name of an
/// image, with a tag and a digest, has 456 characters.
const LABEL_CHARS_MAX: usize = 512;

/// Returns the Prometheus labels of a container in the given naming scheme. Some values may be empty.
pub(super) fn labels(
    scheme: MetricNamingScheme,
    (producer, name): &ContainerKey,
    info: &Value,
) -> Vec<(&'static str, String)> {
    let text = |field: &str| {
        shorten(info[field].as_str().unwrap_or_default(), LABEL_CHARS_MAX, |_| 1).into_owned()
    };
    let name = String::from_utf8_lossy(&unescape(name)).into_owned();
    match scheme {
        Otel => vec![
            ("container_name", name),
            ("container_id", text("id")),
            ("container_image_name", text("image")),
            ("host_name", producer.clone()),
        ],
        Cadvisor => vec![
            ("id", format!("/docker/{}", text("id"))),
            ("name", name),
            ("image", text("image")),
            ("host", producer.clone()),
            ("container_label_com_docker_compose_project", text("com.docker.compose.project")),
            ("container_label_com_docker_compose_service", text("com.docker.compose.service")),
        ],
    }
}

/// Parses a payload, and adds an estimate of its memory to `bytes`. Returns null if it is not JSON, or would take over
/// 1 MiB. Parsed JSON can take a hundred times the size of its text.
pub(super) fn parse_payload(payload: &[u8], bytes: &mut usize) -> Value {
    // These costs in bytes assume that a parsed object reserves capacity for eleven fields, and an array for four
    // items.
    let cost = |byte: &u8| match byte {
        b'{' => 640,
        b'[' | b',' => 128,
        _ => 1,
    };
    let estimate: usize = payload.iter().map(cost).sum();
    if estimate > 1 << 20 {
        return Value::Null;
    }
    *bytes += estimate;
    serde_json::from_slice(payload).unwrap_or_default()
}

/// Returns the parsed pattern if the ACL allows reading at least one of its topics.
pub(super) fn readable_pattern(acl: &Acl, pattern: &str) -> Option<Pattern> {
    Pattern::new(pattern).ok().filter(|pattern| !acl.readable(pattern).is_empty())
}
