//! The details of one container: the time range of its charts, and their lines. Does no I/O.
//!
//! The charts of the last five minutes use the samples that the model keeps anyway. Longer ranges are requested from a
//! broker, and show the highest value of each step, so that no peak is hidden.

use std::collections::BTreeMap;

use aklight_common::metrics::charted_fields;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ratatui::crossterm::event::KeyCode;
use serde_json::Value;

use super::container::ContainerEvent;
use super::record::ContainerKey;
use super::series::{SAMPLES_MAX, Series};

/// How often the lines of a long range are requested again, in milliseconds.
pub const REFRESH_MS: u64 = 15_000;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// The time range of the charts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeRange {
    /// The short label on the screen, such as `5m`.
    pub name: &'static str,
    pub ms: u64,
}

/// The ranges, shortest first.
pub const TIME_RANGES: [TimeRange; 7] = [
    TimeRange {
        name: "5m",
        ms: 300_000,
    },
    TimeRange {
        name: "1h",
        ms: HOUR_MS,
    },
    TimeRange {
        name: "6h",
        ms: 6 * HOUR_MS,
    },
    TimeRange {
        name: "24h",
        ms: DAY_MS,
    },
    TimeRange {
        name: "7d",
        ms: 7 * DAY_MS,
    },
    TimeRange {
        name: "30d",
        ms: 30 * DAY_MS,
    },
    TimeRange {
        name: "1y",
        ms: 365 * DAY_MS,
    },
];

impl Default for TimeRange {
    fn default() -> Self {
        TIME_RANGES[0]
    }
}

impl TimeRange {
    /// Whether the charts are drawn from the samples of the subscription.
    pub fn is_live(self) -> bool {
        self == TIME_RANGES[0]
    }

    /// Returns the URL path that requests the lines of a container's charts, up to `now_ms`.
    pub fn history_path(self, key: &ContainerKey, now_ms: u64) -> String {
        let topic = |metric| format!("metrics/docker/{}/{}/{metric}", key.producer, key.container);
        let topics = ["cpu", "memory", "network", "disk"].map(topic).join("|");
        let topics = utf8_percent_encode(&topics, NON_ALPHANUMERIC);
        let fields = charted_fields().collect::<Vec<_>>().join(",");
        let from_ms = now_ms.saturating_sub(self.ms);
        format!(
            "/api/history?match={topics}&fields={fields}&from={from_ms}&to={now_ms}&points={SAMPLES_MAX}"
        )
    }
}

/// The lines of a container's charts over a long range.
#[derive(Debug, Default)]
pub struct ContainerCharts {
    pub step_ms: u64,
    /// The highest value of each step, by metric and field, as in `cpu/value`.
    pub lines: BTreeMap<String, Series>,
}

impl ContainerCharts {
    /// Reads the response to the request that [`TimeRange::history_path`] describes. The range begins at `from_ms`.
    pub fn new(response: &Value, from_ms: u64) -> Self {
        let line = |line: &Value| {
            let mut peaks = Series::default();
            let points = line["points"]
                .as_array()?
                .iter()
                .filter_map(|point| point[0].as_u64().zip(point[3].as_f64()));

            // The first step may begin before the range.
            points.for_each(|(ts_ms, peak)| peaks.insert(ts_ms.max(from_ms + REFRESH_MS), peak));
            Some((
                format!(
                    "{}/{}",
                    line["topic"].as_str()?.rsplit('/').next()?,
                    line["field"].as_str()?
                ),
                peaks,
            ))
        };

        let lines = response["series"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(line)
            .collect();
        Self {
            step_ms: response["step"].as_u64().unwrap_or_default(),
            lines,
        }
    }
}

/// The container whose details are shown.
#[derive(Debug, Default)]
pub struct ContainerDetail {
    pub key: ContainerKey,
    pub range: TimeRange,
    /// The position of the selected event, counted from the newest; `None` until the user selects one.
    pub event: Option<usize>,
    /// Whether the container's past records have been fetched from the broker.
    pub loaded: bool,
    /// The lines of a range that is not live, or why they cannot be read. `None` until a response has arrived.
    pub charts: Option<Result<ContainerCharts, String>>,
}

impl ContainerDetail {
    /// Creates the detail view of the container `key`. It holds no records yet.
    pub fn new(key: ContainerKey) -> Self {
        Self {
            key,
            ..Self::default()
        }
    }

    /// Returns the position of the selected event. If the user has selected no event, the default is the newest event
    /// that comes with CPU samples from the minute before it.
    pub fn selected_event(&self, events: &[ContainerEvent]) -> usize {
        let latest_with_samples = || {
            events
                .iter()
                .rev()
                .position(|event| !event.last_cpu.is_empty())
        };
        let selected_index = self.event.or_else(latest_with_samples).unwrap_or(0);
        selected_index.min(events.len().saturating_sub(1))
    }

    /// Handles the keys that change the time range of the charts. Returns false for other keys.
    pub fn press(&mut self, code: KeyCode) -> bool {
        let index = TIME_RANGES
            .iter()
            .position(|range| *range == self.range)
            .unwrap_or(0);
        let next = match code {
            KeyCode::Char('t' | '+') => index + 1,
            KeyCode::Char('T' | '-') => index + TIME_RANGES.len() - 1,
            _ => return false,
        };
        self.range = TIME_RANGES[next % TIME_RANGES.len()];
        self.charts = None;
        true
    }
}
