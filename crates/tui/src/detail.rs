//! The details of one container: the time range of its charts, and its one-minute rollups. Does no I/O.
//!
//! The charts of the last five minutes use the samples that the model keeps anyway. Longer ranges use the rollups under
//! `rollup/1m`, which are fetched only for the container that is shown, and dropped afterwards.

use aklight_client::Message;
use ratatui::crossterm::event::KeyCode;

use super::container::ContainerEvent;
use super::record::{ContainerKey, JsonPayload, ROLLUP_PREFIX, TopicSubject};
use super::series::{ROLLUPS_MAX, Series};

/// The time range of the charts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TimeRange {
    /// Five minutes, drawn from individual samples.
    #[default]
    Minutes5,
    /// One hour. The charts show one-minute averages.
    Hour,
    Hours6,
    Day,
}

/// The ranges, shortest first.
pub const TIME_RANGES: [TimeRange; 4] =
    [TimeRange::Minutes5, TimeRange::Hour, TimeRange::Hours6, TimeRange::Day];

impl TimeRange {
    pub fn ms(self) -> u64 {
        match self {
            Self::Minutes5 => 300_000,
            Self::Hour => 3_600_000,
            Self::Hours6 => 6 * 3_600_000,
            Self::Day => 86_400_000,
        }
    }

    /// Returns the short label of the range on the screen, such as `5m`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Minutes5 => "5m",
            Self::Hour => "1h",
            Self::Hours6 => "6h",
            Self::Day => "24h",
        }
    }
}

/// The one-minute rollups of one metric.
#[derive(Debug)]
pub struct RollupSeries {
    pub series: Series,
    newest_ms: u64,
    newest_count: f64,
    newest_mean: f64,
}

impl Default for RollupSeries {
    fn default() -> Self {
        let series = Series::with_limit(ROLLUPS_MAX);
        Self { series, newest_ms: 0, newest_count: 0.0, newest_mean: 0.0 }
    }
}

impl RollupSeries {
    /// Adds the mean of a minute. If the producer was restarted within the minute, there are two records for that
    /// minute. Their means are then combined, weighted by the number of samples.
    fn add(&mut self, ts_ms: u64, mean: f64, count: f64) {
        let (mean, count) = if ts_ms == self.newest_ms && self.newest_count > 0.0 {
            let total = self.newest_count + count;
            ((self.newest_mean * self.newest_count + mean * count) / total, total)
        } else {
            (mean, count)
        };
        self.series.insert(ts_ms, mean);
        (self.newest_ms, self.newest_count, self.newest_mean) = (ts_ms, count, mean);
    }
}

/// The rollups of a metric with two directions, such as received and sent bytes.
#[derive(Debug, Default)]
pub struct RxTxSeries {
    /// Received or read bytes per second.
    pub inbound: RollupSeries,
    /// Sent or written bytes per second.
    pub outbound: RollupSeries,
    /// The sum of both directions, for minutes in which the producer did not report them separately.
    pub combined: RollupSeries,
}

impl RxTxSeries {
    fn add(&mut self, payload: &JsonPayload, inbound: &str, outbound: &str) {
        let (ts, count) = (payload.ts(), payload.amount("count"));
        if payload.number(inbound).is_some() {
            self.inbound.add(ts, payload.amount(inbound), count);
            self.outbound.add(ts, payload.amount(outbound), count);
        } else {
            self.combined.add(ts, payload.amount("value"), count);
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
    /// The CPU use, in percent of one CPU.
    pub cpu: RollupSeries,
    /// The memory use, in percent of the limit.
    pub memory: RollupSeries,
    /// The network traffic, in bytes per second.
    pub network: RxTxSeries,
    /// The disk traffic, in bytes per second.
    pub disk: RxTxSeries,
}

impl ContainerDetail {
    /// Creates the detail view of the container `key`. It holds no records yet.
    pub fn new(key: ContainerKey) -> Self {
        Self { key, ..Self::default() }
    }

    /// Adds a rollup, if it belongs to this container.
    pub fn apply_rollup(&mut self, message: &Message) {
        let Some(topic) = message.topic.as_str().strip_prefix(ROLLUP_PREFIX) else { return };
        let Some(TopicSubject::Container { key, metric }) = TopicSubject::from_topic(topic) else {
            return;
        };
        let Some(payload) = JsonPayload::from_message(message).filter(|_| key == self.key) else {
            return;
        };
        let rollups = match metric {
            "cpu" => &mut self.cpu,
            "memory" => &mut self.memory,
            "network" => return self.network.add(&payload, "rx_bytes_s", "tx_bytes_s"),
            "disk" => return self.disk.add(&payload, "read_bytes_s", "written_bytes_s"),
            _ => return,
        };
        rollups.add(payload.ts(), payload.amount("value"), payload.amount("count"));
    }

    /// Returns the position of the selected event. If the user has selected no event, the default is the newest event
    /// that comes with CPU samples from the minute before it.
    pub fn selected_event(&self, events: &[ContainerEvent]) -> usize {
        let latest_with_samples =
            || events.iter().rev().position(|event| !event.last_cpu.is_empty());
        let selected_index = self.event.or_else(latest_with_samples).unwrap_or(0);
        selected_index.min(events.len().saturating_sub(1))
    }

    /// Handles the keys that change the time range of the charts. Other keys are ignored.
    pub fn press(&mut self, code: KeyCode) {
        let index = TIME_RANGES.iter().position(|range| *range == self.range).unwrap_or(0);
        let next = match code {
            KeyCode::Char('t' | '+') => (index + 1) % TIME_RANGES.len(),
            KeyCode::Char('T' | '-') => (index + TIME_RANGES.len() - 1) % TIME_RANGES.len(),
            _ => index,
        };
        self.range = TIME_RANGES[next];
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::{Offset, PartitionId, Topic};

    use super::*;

    #[test]
    fn two_rollups_of_a_minute_are_weighted_by_sample_count() {
        let mut rollups = RollupSeries::default();
        rollups.add(60_000, 10.0, 30.0);
        rollups.add(120_000, 10.0, 45.0);
        rollups.add(120_000, 50.0, 15.0);
        let found: Vec<_> = rollups.series.iter().collect();
        assert_eq!(found, [(60_000, 10.0), (120_000, 20.0)]);
    }

    #[test]
    fn a_rollup_without_directions_goes_to_the_combined_series() {
        let mut detail =
            ContainerDetail::new(ContainerKey { producer: "web".into(), container: "db".into() });
        let mut add = |payload: &str| {
            detail.apply_rollup(&Message {
                attributes: Default::default(),
                topic: Topic::new("rollup/1m/metrics/docker/web/db/disk").expect("a topic"),
                offset: Offset(0),
                partition: PartitionId(0),
                key: Default::default(),
                payload: payload.as_bytes().to_vec().into(),
            });
        };
        add(r#"{"ts":60000,"value":5,"count":60}"#);
        add(r#"{"ts":120000,"value":5,"count":60,"read_bytes_s":3,"written_bytes_s":2}"#);
        let RxTxSeries { inbound, outbound, combined } = &detail.disk;
        let shown =
            [inbound, outbound, combined].map(|rollups| rollups.series.iter().collect::<Vec<_>>());
        assert_eq!(shown, [[(120_000, 3.0)], [(120_000, 2.0)], [(60_000, 5.0)]]);
    }
}
