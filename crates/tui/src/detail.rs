//! The details of one container: the time range of its charts, their lines, and its events. Does no I/O.
//!
//! The charts show the highest value of each step, so that no peak is hidden.

use std::collections::BTreeMap;

use aklight_protocol::api::{History, LatestRecords};
use aklight_protocol::monitoring::{ContainerEventRecord, Payload as _};
use ratatui::crossterm::event::KeyCode;

use super::container::ContainerEvent;
use super::record::ContainerKey;
use super::series::Series;

/// How often the lines of the shortest range are requested again, and how often those of the others.
const LIVE_REFRESH_MS: u64 = 2_000;
const REFRESH_MS: u64 = 15_000;

/// The maximum number of events that are kept.
pub const EVENTS_MAX: usize = 50;

/// A request for further events begins this long before the previous response, because an event gets its time before
/// it can be read.
const EVENTS_OVERLAP_MS: u64 = 10_000;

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
    /// Whether this is the shortest range, in which each step is one second.
    pub fn is_live(self) -> bool {
        self == TIME_RANGES[0]
    }

    /// Returns how often the lines are requested again.
    pub fn refresh_ms(self) -> u64 {
        if self.is_live() {
            LIVE_REFRESH_MS
        } else {
            REFRESH_MS
        }
    }
}

/// The lines of a container's charts.
#[derive(Debug, Default)]
pub struct ContainerCharts {
    pub step_ms: u64,
    /// The highest value of each step, by metric and field, as in `cpu/value`.
    pub lines: BTreeMap<String, Series>,
}

impl ContainerCharts {
    /// Reads the history of a range that begins at `from_ms`.
    pub fn new(history: &History, from_ms: u64) -> Self {
        let mut lines = BTreeMap::new();
        for series in &history.series {
            let mut peaks = Series::default();
            for (ts_ms, peak) in series.peaks() {
                // The first step may begin before the range. It must stay visible until the next response.
                let ts_ms = if ts_ms < from_ms {
                    from_ms + REFRESH_MS
                } else {
                    ts_ms
                };
                peaks.insert(ts_ms, peak);
            }
            let metric = series.topic.rsplit('/').next().unwrap_or_default();
            lines.insert(format!("{metric}/{}", series.field), peaks);
        }
        Self {
            step_ms: history.step,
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
    /// The events of the container, the oldest first.
    pub events: Vec<ContainerEvent>,
    /// The time from which further events must be requested. `None` until a response has arrived.
    pub events_from_ms: Option<u64>,
    /// The lines of the charts, or why they cannot be read. `None` until a response has arrived.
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

    /// Whether the events of the last day have been read.
    pub fn is_loaded(&self) -> bool {
        self.events_from_ms.is_some()
    }

    /// Adds the events of a response, which lists the newest first. Known events are skipped.
    pub fn add_events(&mut self, response: &LatestRecords) {
        for record in response.records.iter().rev() {
            let payload = ContainerEventRecord::from_value(&record.payload).unwrap_or_default();
            let event = ContainerEvent::from_payload(payload);
            if record.payload.is_object() && !self.events.contains(&event) {
                self.events.push(event);
            }
        }
        self.events.sort_by_key(|event| event.ts_ms);
        let excess = self.events.len().saturating_sub(EVENTS_MAX);
        self.events.drain(..excess);
        self.events_from_ms = Some(response.now.saturating_sub(EVENTS_OVERLAP_MS));
    }

    /// Returns the position of the selected event. If the user has selected no event, the default is the newest event
    /// that comes with CPU samples from the minute before it.
    pub fn selected_event(&self) -> usize {
        let events = &self.events;
        let newest_with_samples = events
            .iter()
            .rev()
            .position(|event| !event.last_cpu.is_empty());
        let selected_index = self.event.or(newest_with_samples).unwrap_or(0);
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
