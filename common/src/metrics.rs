//! The metrics of hosts and containers, in one table that all parts of AKLight use.
//!
//! | part | what it takes from the table |
//! |---|---|
//! | producer | topics, units, how often to measure |
//! | alert rules in the labels of containers | the names of metrics and their fields |
//! | alert messages | the name of a value in a sentence |
//! | the web UI, `aklight top`, `/metrics` | every metric that they do not show in a special way |
//!
//! To add a metric of containers, add a [`Metric`] and its row here, its measurement
//! (`producer/src/docker/reading.rs`), and its row in docs/reference/monitoring.md.

use serde::Serialize;

/// The name of the main field of every sample. Alert rules compare this field with their thresholds.
pub const VALUE: &str = "value";

/// The kinds of measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Metric {
    /// CPU usage.
    Cpu,
    /// Memory usage.
    Memory,
    /// Bytes read from and written to disks, and how full the file system is.
    Disk,
    /// Bytes received and sent.
    Network,
    /// Processes and threads.
    Pids,
    /// How often the container was throttled by its CPU quota.
    Throttling,
    /// Pressure stall information (PSI): how long tasks waited for CPU, memory or I/O.
    Pressure,
    /// Swap usage.
    Swap,
    /// How often the container engine restarted the container.
    Restarts,
    /// Whether the container is running, and how it exited.
    State,
    /// Further counters of the kernel about a container, which only PromQL shows.
    Accounting,
    /// The resources that the producer itself uses.
    Cost,
}

/// The description of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct MetricDescriptor {
    /// The last level of the metric's topics.
    pub name: &'static str,
    /// The unit of `value`.
    pub unit: &'static str,
    /// The numbers that a sample has in addition to `value`.
    pub fields: &'static [&'static str],
    /// The two fields whose sum is `value`. Empty if `value` is not such a sum.
    pub directions: &'static [&'static str],
    /// Whether this metric of a container is measured only every few seconds, because a value for every second is not
    /// needed.
    pub is_low_frequency: bool,
    /// The noun phrase for the value in a sentence about a container, such as an alert message.
    pub phrase: &'static str,
    /// The heading of the metric's chart.
    pub title: &'static str,
    /// The short name that is shown next to a number.
    pub short: &'static str,
    /// The metric's name and help text at the Prometheus endpoint `/metrics`. Percentages are given as ratios there.
    pub family: Option<(&'static str, &'static str)>,
}

/// The default fields of a metric's description. Most metrics override only some of them.
const DEFAULT_DESCRIPTOR: MetricDescriptor = MetricDescriptor {
    name: "",
    unit: "percent",
    fields: &[],
    directions: &[],
    is_low_frequency: false,
    phrase: "",
    title: "",
    short: "",
    family: None,
};

impl Metric {
    /// The metrics of a container, in the order in which they are displayed.
    pub const CONTAINER_METRICS: [Self; 10] = [
        Self::Cpu,
        Self::Memory,
        Self::Disk,
        Self::Network,
        Self::Pids,
        Self::Throttling,
        Self::Pressure,
        Self::Swap,
        Self::Restarts,
        Self::State,
    ];

    /// Returns the metric whose topics end in the level `name`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::CONTAINER_METRICS
            .into_iter()
            .chain([Self::Accounting, Self::Cost])
            .find(|metric| metric.name() == name)
    }

    /// Returns the metric's name, such as `cpu`. It is the last level of the metric's topic names.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.descriptor().name
    }

    /// Returns the topic of this metric for a whole host, as opposed to one of its containers. `producer` is the name
    /// of the host's producer.
    #[must_use]
    pub fn topic(self, producer: &str) -> String {
        format!("metrics/docker/{producer}/{}", self.name())
    }

    /// Returns the description of the metric.
    #[must_use]
    pub const fn descriptor(self) -> MetricDescriptor {
        match self {
            Self::Cpu => MetricDescriptor {
                name: "cpu",
                fields: &["cpus", "limit_cpus", "limit_percent", "usage_us"],
                phrase: "CPU use",
                title: "CPU",
                short: "CPU",
                ..DEFAULT_DESCRIPTOR
            },
            Self::Memory => MetricDescriptor {
                name: "memory",
                fields: &["bytes", "limit_bytes", "rss_bytes"],
                phrase: "memory use",
                title: "Memory",
                short: "memory",
                family: Some((
                    "aklight_container_memory_used_ratio",
                    "Memory used of the limit, or of the host's memory where there is none.",
                )),
                ..DEFAULT_DESCRIPTOR
            },
            Self::Disk => MetricDescriptor {
                name: "disk",
                unit: "bytes/s",
                fields: &[
                    "read_bytes_s",
                    "written_bytes_s",
                    "read_bytes",
                    "written_bytes",
                ],
                directions: &["read_bytes_s", "written_bytes_s"],
                phrase: "disk traffic",
                title: "Disk",
                short: "disk",
                ..DEFAULT_DESCRIPTOR
            },
            Self::Network => MetricDescriptor {
                name: "network",
                unit: "bytes/s",
                fields: &[
                    "rx_bytes_s",
                    "tx_bytes_s",
                    "rx_bytes",
                    "tx_bytes",
                    "rx_errors",
                    "tx_errors",
                    "rx_dropped",
                    "tx_dropped",
                ],
                directions: &["rx_bytes_s", "tx_bytes_s"],
                phrase: "network traffic",
                title: "Network",
                short: "network",
                ..DEFAULT_DESCRIPTOR
            },
            Self::Pids => MetricDescriptor {
                name: "pids",
                unit: "count",
                fields: &["limit"],
                is_low_frequency: true,
                phrase: "number of processes and threads",
                title: "Processes and threads",
                short: "PIDs",
                family: Some(("aklight_container_processes", "Processes and threads.")),
                ..DEFAULT_DESCRIPTOR
            },
            Self::Throttling => MetricDescriptor {
                name: "throttling",
                fields: &["throttled_us"],
                is_low_frequency: true,
                phrase: "throttled time",
                title: "Throttled",
                short: "throttled",
                ..DEFAULT_DESCRIPTOR
            },
            Self::Pressure => MetricDescriptor {
                name: "pressure",
                fields: &["cpu", "memory", "io"],
                is_low_frequency: true,
                phrase: "pressure",
                title: "Pressure",
                short: "pressure",
                family: Some((
                    "aklight_container_pressure_ratio",
                    "Time in which something waited for CPU, memory or disk, of the last 10 seconds.",
                )),
                ..DEFAULT_DESCRIPTOR
            },
            Self::Swap => MetricDescriptor {
                name: "swap",
                unit: "bytes",
                is_low_frequency: true,
                phrase: "swapped memory",
                title: "Swap",
                short: "swap",
                family: Some((
                    "aklight_container_swap_bytes",
                    "Memory of the container that was moved to the disk.",
                )),
                ..DEFAULT_DESCRIPTOR
            },
            Self::Restarts => MetricDescriptor {
                name: "restarts",
                unit: "count",
                phrase: "number of restarts",
                title: "Restarts",
                short: "restarts",
                family: Some((
                    "aklight_container_restarts_total",
                    "Restarts by the engine since the container was created.",
                )),
                ..DEFAULT_DESCRIPTOR
            },
            Self::State => MetricDescriptor {
                name: "state",
                unit: "state",
                phrase: "number of running containers",
                title: "State",
                short: "state",
                family: Some((
                    "aklight_container_running",
                    "1 while the container runs, 0 while it does not.",
                )),
                ..DEFAULT_DESCRIPTOR
            },
            Self::Accounting => MetricDescriptor {
                name: "accounting",
                unit: "bytes",
                is_low_frequency: true,
                phrase: "memory use with the file cache",
                title: "Memory with the file cache",
                short: "with cache",
                ..DEFAULT_DESCRIPTOR
            },
            Self::Cost => MetricDescriptor {
                name: "cost",
                phrase: "CPU use of the producer",
                title: "Agent overhead",
                short: "cost",
                ..DEFAULT_DESCRIPTOR
            },
        }
    }
}

/// Returns the fields that charts show as lines: `value`, and the fields for the two directions of a
/// metric, such as bytes received and bytes sent.
pub fn charted_fields() -> impl Iterator<Item = &'static str> {
    let directions = Metric::CONTAINER_METRICS
        .into_iter()
        .flat_map(|metric| metric.descriptor().directions);
    std::iter::once(VALUE).chain(directions.copied())
}

/// Returns the raw JSON value of the top-level field `name` in a payload, such as `1.5` or `"healthy"`. The value must
/// be a number or a single word. If several fields have this name, the first is used.
///
/// The rest of the payload is not parsed, because this function runs for every sample.
#[must_use]
pub fn field<'a>(payload: &'a [u8], name: &str) -> Option<&'a str> {
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut escaped_index = None;
    let value = payload.iter().enumerate().find_map(|(index, byte)| {
        match (byte, is_in_string) {
            _ if escaped_index == Some(index) => {}
            (b'\\', true) => escaped_index = Some(index + 1),
            (b'"', true) => is_in_string = false,
            (b'{' | b'[', false) => depth += 1,
            (b'}' | b']', false) => depth = depth.saturating_sub(1),
            (b'"', false) => {
                is_in_string = true;
                if depth != 1 {
                    return None;
                }
                return payload[index + 1..]
                    .strip_prefix(name.as_bytes())?
                    .strip_prefix(b"\"")?
                    .trim_ascii_start()
                    .strip_prefix(b":");
            }
            _ => {}
        }
        None
    })?;

    let end = memchr::memchr2(b',', b'}', value)?;
    std::str::from_utf8(value[..end].trim_ascii()).ok()
}

/// Whether the field `ts` of a sample in `topic` is Unix milliseconds. AKLight's own formats always use that unit. In
/// other topics, a value outside the years 1973 to 5138 has another unit, and the time of arrival is used instead.
#[must_use]
pub fn is_unix_ms(topic: &str, ts: u64) -> bool {
    (100_000_000_000..100_000_000_000_000).contains(&ts)
        || ["metrics/docker/", "metrics/series/"]
            .iter()
            .any(|prefix| topic.starts_with(prefix))
}

/// Returns the number in a field of a payload.
#[must_use]
pub fn number(payload: &[u8], name: &str) -> Option<f64> {
    field(payload, name)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_found_by_its_name_and_directions_are_fields() {
        for metric in Metric::CONTAINER_METRICS {
            let MetricDescriptor {
                name,
                fields,
                directions,
                ..
            } = metric.descriptor();
            assert_eq!(Metric::from_name(name), Some(metric));
            assert!(
                directions
                    .iter()
                    .all(|direction| fields.contains(direction)),
                "{name}"
            );
        }
        assert_eq!(Metric::from_name("cost"), Some(Metric::Cost));
        assert_eq!(Metric::from_name("cpus"), None);
    }
}
