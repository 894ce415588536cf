//! The names and the labels under which containers appear in `/metrics` and in PromQL.
//!
//! There are two naming schemes. One is OpenTelemetry's (the semantic conventions for containers, as Prometheus writes
//! them). The other is cAdvisor's, which many dashboards use. A value that has no name in either is called
//! `aklight_container_…`. `/metrics` shows one scheme, and PromQL has both.
//!
//! Each [`Row`] takes its value from the records of one topic. A value that is missing there is left out, never
//! guessed.

use std::sync::LazyLock;

use aklight_auth::Rights;
use aklight_common::Pattern;
use aklight_common::metrics::{Metric, VALUE, field, number};
use aklight_common::text::shorten;
use aklight_common::topic::unescape;
use serde_json::Value;

use crate::config::MetricNames::{self, Cadvisor, Otel};
use Reading::{Computed, Field};

/// The [`Row::source`] of the values that come from `info/docker/…`.
pub(super) const INFO: &str = "info";

/// The kernel's default period of CPU quotas, in microseconds.
const CFS_PERIOD_US: f64 = 100_000.0;

/// The definition of one series that every container has.
#[derive(Clone, Copy)]
pub(super) struct Row {
    /// The name of the metric. The name of a counter ends in `_total`.
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    /// The naming scheme (OpenTelemetry or cAdvisor) that has this metric, or `None` if both have it.
    pub(super) scheme: Option<MetricNames>,
    /// Selects the topic that supplies the value: the last level of a metrics topic, such as `cpu`, or [`INFO`].
    pub(super) source: &'static str,
    /// A label that distinguishes rows of the same name.
    pub(super) label: Option<(&'static str, &'static str)>,
    pub(super) reading: Reading,
}

#[derive(Clone, Copy)]
pub(super) enum Reading {
    /// A field of the payload, and the number by which it is divided.
    Field(&'static str, f64),
    Computed(fn(&Seen<'_>) -> Option<f64>),
}

/// A record about a container, from which a metric's value is computed.
pub(super) struct Seen<'a> {
    pub(super) payload: &'a [u8],
    /// When the broker received it, in Unix microseconds.
    pub(super) time_us: u64,
    /// The container's newest `info` record.
    pub(super) info: &'a Value,
}

/// The definitions of all container metrics, in both naming schemes.
pub(super) static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| {
    let of_metrics = Metric::OF_CONTAINERS.map(Metric::about).into_iter().filter_map(|about| {
        let (name, help) = about.family?;
        let divisor = if about.unit == "percent" { 100.0 } else { 1.0 };
        Some(row(name, about.name, Field(VALUE, divisor), help))
    });
    let of = |scheme, rows: &'static [Row]| rows.iter().map(move |row| Row { scheme, ..*row });
    of_metrics
        .chain(of(None, BOTH))
        .chain(of(Some(Otel), OTEL))
        .chain(of(Some(Cadvisor), CADVISOR))
        .collect()
});

const fn row(
    name: &'static str,
    source: &'static str,
    reading: Reading,
    help: &'static str,
) -> Row {
    Row { name, help, scheme: None, source, label: None, reading }
}

#[rustfmt::skip]
const BOTH: &[Row] = &[
    row("container_memory_usage_bytes", "memory", Field("bytes", 1.0),
        "Memory usage, without file pages that are not in use."),
    row("aklight_container_failed", "state", Field("failed", 1.0),
        "1 for a container that is dead, restarting, ended with an error or was killed for memory."),
    row("aklight_container_healthy", "state", Computed(healthy), "1 healthy, 0 unhealthy, by the container's own check."),
];

#[rustfmt::skip]
const OTEL: &[Row] = &[
    row("container_cpu_usage", "cpu", Field(VALUE, 100.0), "CPU usage, in CPUs."),
    row("container_cpu_time_seconds_total", "cpu", Field("usage_us", 1e6), "CPU time consumed."),
    network_io("rx_bytes", "receive"),
    network_io("tx_bytes", "transmit"),
    disk_io("read_bytes", "read"),
    disk_io("written_bytes", "write"),
    row("container_uptime_seconds", "state", Computed(uptime), "Time since the container was started."),
    row("aklight_container_throttled_seconds_total", "throttling", Field("throttled_us", 1e6),
        "Time for which the container was throttled."),
];

#[rustfmt::skip]
const CADVISOR: &[Row] = &[
    row("container_cpu_usage_seconds_total", "cpu", Field("usage_us", 1e6), "CPU time consumed.").with("cpu", "total"),
    row("container_cpu_cfs_throttled_seconds_total", "throttling", Field("throttled_us", 1e6),
        "Time for which the container was throttled."),
    row("container_memory_working_set_bytes", "memory", Field("bytes", 1.0), "Memory in use."),
    row("container_memory_rss", "memory", Field("rss_bytes", 1.0), "Memory that does not belong to files."),
    row("container_network_receive_bytes_total", "network", Field("rx_bytes", 1.0), "Bytes received."),
    row("container_network_transmit_bytes_total", "network", Field("tx_bytes", 1.0), "Bytes transmitted."),
    row("container_network_receive_errors_total", "network", Field("rx_errors", 1.0), "Errors while receiving."),
    row("container_network_transmit_errors_total", "network", Field("tx_errors", 1.0), "Errors while transmitting."),
    row("container_network_receive_packets_dropped_total", "network", Field("rx_dropped", 1.0),
        "Packets dropped while receiving."),
    row("container_network_transmit_packets_dropped_total", "network", Field("tx_dropped", 1.0),
        "Packets dropped while transmitting."),
    row("container_fs_reads_bytes_total", "disk", Field("read_bytes", 1.0), "Bytes read from disks."),
    row("container_fs_writes_bytes_total", "disk", Field("written_bytes", 1.0), "Bytes written to disks."),
    row("container_last_seen", "state", Computed(|seen| Some((seen.time_us / 1_000_000) as f64)),
        "When the container's state was last received, in Unix seconds."),
    row("container_start_time_seconds", INFO, Computed(|seen| Some(positive(seen, "started")? / 1000.0)),
        "When the container was started, in Unix seconds."),
    row("container_spec_memory_limit_bytes", INFO, Field("limit_bytes", 1.0), "The memory limit; 0 without one."),
    row("container_spec_cpu_quota", INFO, Computed(|seen| Some((positive(seen, "limit_cpus")? * CFS_PERIOD_US).round())),
        "The CPU time that the container may use in a period, in microseconds."),
    row("container_spec_cpu_period", INFO, Computed(|seen| positive(seen, "limit_cpus").map(|_| CFS_PERIOD_US)),
        "The period of the CPU quota, in microseconds."),
];

const fn network_io(field: &'static str, direction: &'static str) -> Row {
    row(
        "container_network_io_bytes_total",
        "network",
        Field(field, 1.0),
        "Bytes received and transmitted.",
    )
    .with("network_io_direction", direction)
}

const fn disk_io(field: &'static str, direction: &'static str) -> Row {
    row(
        "container_disk_io_bytes_total",
        "disk",
        Field(field, 1.0),
        "Bytes read from and written to disks.",
    )
    .with("disk_io_direction", direction)
}

fn healthy(seen: &Seen<'_>) -> Option<f64> {
    match field(seen.payload, "health")? {
        "\"healthy\"" => Some(1.0),
        "\"unhealthy\"" => Some(0.0),
        _ => None,
    }
}

fn uptime(seen: &Seen<'_>) -> Option<f64> {
    let started_ms = seen.info["started"].as_f64().filter(|ms| *ms > 0.0)?;
    let uptime_ms = positive(seen, VALUE).and(number(seen.payload, "ts"))? - started_ms;
    // The uptime is unknown for a record that is older than the container's latest start.
    (uptime_ms >= 0.0).then_some(uptime_ms / 1000.0)
}

fn positive(seen: &Seen<'_>, name: &str) -> Option<f64> {
    number(seen.payload, name).filter(|number| *number > 0.0)
}

impl Row {
    const fn with(self, name: &'static str, value: &'static str) -> Self {
        Self { label: Some((name, value)), ..self }
    }

    pub(super) fn is_counter(&self) -> bool {
        self.name.ends_with("_total")
    }

    pub(super) fn value(&self, seen: &Seen<'_>) -> Option<f64> {
        match self.reading {
            Field(name, divisor) => Some(number(seen.payload, name)? / divisor),
            Computed(function) => function(seen),
        }
    }
}

/// Identifies a container by two levels of its topics: the producer's name and the container's name.
pub(super) type Name = (String, String);

/// Returns the container that a topic belongs to, and the topic's [`Row::source`].
pub(super) fn container_of(topic: &str) -> Option<(Name, &str)> {
    let mut levels = topic.split('/').skip(2);
    let name = (levels.next()?.to_owned(), levels.next()?.to_owned());
    Some((name, levels.next().unwrap_or(INFO)))
}

/// The maximum length of a label's value, which is repeated in every series of the container. The longest name of an
/// image, with a tag and a digest, has 456 characters.
const LABEL_CHARS_MAX: usize = 512;

/// Returns the Prometheus labels of a container in the given naming scheme. Some values may be empty.
pub(super) fn labels(
    scheme: MetricNames,
    (producer, name): &Name,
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
pub(super) fn parse(payload: &[u8], bytes: &mut usize) -> Value {
    // These costs in bytes assume that a parsed object reserves room for eleven fields, and an array for four items.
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

/// Returns the parsed pattern if `rights` allow reading at least one of its topics.
pub(super) fn readable(rights: &Rights, pattern: &str) -> Option<Pattern> {
    Pattern::new(pattern).ok().filter(|pattern| !rights.readable(pattern).is_empty())
}
