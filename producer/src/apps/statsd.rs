//! Receives StatsD over UDP: `name:value|type|@rate|#tag:text,…`, one metric a line.
//!
//! | type | series |
//! |---|---|
//! | `c` | the counter `name_total`; a negative value is rejected |
//! | `g` | the gauge `name`; a value with a sign is added to it |
//! | `ms` | the histogram `name_seconds` |
//! | `h`, `d` | `name_sum` and `name_count`, because their unit is not known |
//! | `s` | the gauge `name`: the number of different values in the last second |
//!
//! Each series has the label `job="statsd"`, and its label `instance` is the producer's name. Series that have changed
//! are sent once a second (a flush), and all series every 15 seconds. A sample that only repeats a value is marked, so
//! that rules with `absent` can fire. Lines that cannot be used are counted in
//! `statsd_refused_lines_total`.
//!
//! A new series other than a gauge begins with a sample of 0, timestamped at the previous flush. Without it, rules and
//! `increase` would miss the first lines of a counter.

use std::collections::{BTreeMap, HashSet};
use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::time::Duration;

use aklight_common::series::{
    MetricFamily, MetricType, PER_SOURCE_MAX, REPEATED, Series, sanitized, set_flag,
};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::{info, warn};

use super::{SampleSink, exported_label, sample_record};

const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
const FULL_FLUSH_EVERY: u32 = 15;

/// A series goes stale if it is not updated for this many flushes. A flush sends the changed series once a second, so
/// this is one day.
const IDLE_FLUSHES_MAX: u32 = 86_400;

/// The retry delay if the UDP port could not be bound.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The upper bounds of a timer's histogram buckets, in seconds. They are the default bounds of Prometheus.
const BUCKET_BOUNDS: [&str; 12] =
    ["0.005", "0.01", "0.025", "0.05", "0.1", "0.25", "0.5", "1", "2.5", "5", "10", "+Inf"];

/// The maximum number of distinct values that are counted in one second, over all StatsD sets (type `s`) together.
const SET_MEMBERS_MAX: usize = 100_000;

/// The maximum number of tags in a line. Each costs time forevery series that the line updates.
const TAGS_MAX: usize = 64;

/// Series with their values, and whether no line has arrived since the previous sample. `None` is a staleness marker.
type Samples = Vec<(Series, Option<f64>, bool)>;

struct StatsdAggregator {
    producer: String,
    series: BTreeMap<String, SeriesState>,
    /// The members that StatsD sets have received since the last flush. Each is a hash of the topic and the value.
    members: HashSet<u64>,
    flushes: u32,
    rejected: u64,
}

struct SeriesState {
    series: Series,
    value: f64,
    is_set: bool,
    /// Whether the series is a total whose initial 0 has not been sent yet.
    needs_zero: bool,
    /// The number of flushes since a StatsD line last updated this series.
    idle_flushes: u32,
}

/// Receives StatsD packets at `address` and sends their samples to `sink`. Never returns.
pub async fn run(address: SocketAddr, producer: String, sink: SampleSink) {
    let socket = loop {
        match UdpSocket::bind(address).await {
            Ok(socket) => break socket,
            Err(error) => warn!("--statsd {address} cannot be opened: {error}; trying again"),
        }
        sleep(BIND_RETRY_DELAY).await;
    };
    info!("receiving StatsD on {}", socket.local_addr().unwrap_or(address));
    // A separate task sends the samples, because sending is rate-limited and UDP packets must be read meanwhile.
    let (flushed, mut to_send) = mpsc::channel::<[(u64, Samples); 2]>(1);
    let clock = sink.clock.clone();
    tokio::spawn(async move {
        while let Some(batches) = to_send.recv().await {
            for (ts_ms, samples) in batches {
                let records = samples.iter().map(|(series, value, is_repeat)| {
                    let mut record =
                        sample_record(series, *value, ts_ms, FLUSH_INTERVAL * FULL_FLUSH_EVERY);
                    if *is_repeat {
                        set_flag(&mut record.payload, 0, REPEATED);
                    }
                    record
                });
                sink.send_records(records.collect()).await;
            }
        }
    });
    let (mut aggregator, mut packet, mut ticks) =
        (StatsdAggregator::new(producer), vec![0; 1 << 16], interval(FLUSH_INTERVAL));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut flushed_ms = clock.wall_ms();
    loop {
        tokio::select! {
            received = socket.recv(&mut packet) => aggregator.ingest(&packet[..received.unwrap_or_default()]),
            _ = ticks.tick() => if let Ok(permit) = flushed.try_reserve() {
                // The previous flush may have marked the same series stale, so the 0 is timestamped just after it.
                let now_ms = clock.wall_ms();
                let zero_ms = (flushed_ms + 1).min(now_ms.saturating_sub(1));
                permit.send([(zero_ms, aggregator.take_zeros()), (now_ms, aggregator.flush())]);
                flushed_ms = now_ms;
            },
        }
    }
}

impl StatsdAggregator {
    fn new(producer: String) -> Self {
        Self { producer, series: BTreeMap::new(), members: HashSet::new(), flushes: 0, rejected: 0 }
    }

    fn ingest(&mut self, packet: &[u8]) {
        for line in
            String::from_utf8_lossy(packet).lines().map(str::trim).filter(|line| !line.is_empty())
        {
            if self.ingest_line(line).is_some() {
                continue;
            }
            self.rejected += 1;
            if self.rejected.is_power_of_two() {
                let (count, line) = (self.rejected, line.chars().take(100).collect::<String>());
                warn!(
                    "StatsD line is invalid or exceeds the limit of {PER_SOURCE_MAX} series ({count} so far): {line:?}"
                );
            }
            if let Some(state) =
                self.series_mut("statsd_refused_lines_total", MetricType::Counter, &[], usize::MAX)
            {
                state.value += 1.0;
            }
        }
    }

    fn ingest_line(&mut self, line: &str) -> Option<()> {
        let (name, rest) = line.split_once(':')?;
        let mut parts = rest.split('|');
        let (name, text, kind) = (sanitized(name), parts.next()?, parts.next()?);
        let (mut weight, mut tags) = (1.0, Vec::new());
        for part in parts {
            if let Some(rate) = part.strip_prefix('@') {
                let rate = rate.parse::<f64>().ok().filter(|rate| (1e-9..=1.0).contains(rate));
                weight = 1.0 / rate.unwrap_or(f64::NAN);
            }
            let pairs = part.strip_prefix('#').into_iter().flat_map(|tags| tags.split(','));
            let pairs = pairs.filter_map(|tag| tag.split_once(':'));
            tags.extend(pairs.map(|(name, text)| (sanitized(name), text)));
        }
        let tags: Vec<_> = tags.iter().map(|(name, text)| (exported_label(name), *text)).collect();
        if name.is_empty() || tags.len() > TAGS_MAX || weight.is_nan() {
            return None;
        }
        if kind == "s" {
            let member = self.members.hasher().hash_one((&name, &tags, text));
            let is_new = self.members.len() < SET_MEMBERS_MAX && self.members.insert(member);
            let state = self.series_mut(&name, MetricType::Gauge, &tags, PER_SOURCE_MAX)?;
            (state.is_set, state.value) = (true, state.value + f64::from(is_new));
            return Some(());
        }
        self.ingest_values(&name, kind, text, weight, tags)
    }

    /// Adds the numbers of a line. DogStatsD packs several into one line, and each series is looked up once for all.
    fn ingest_values(
        &mut self,
        name: &str,
        kind: &str,
        text: &str,
        weight: f64,
        mut tags: Vec<(&str, &str)>,
    ) -> Option<()> {
        let values: Vec<f64> = text.split(':').map(|it| it.parse().ok()).collect::<Option<_>>()?;
        let (count, sum) = (values.len() as f64 * weight, values.iter().sum::<f64>() * weight);
        if !sum.is_finite() {
            return None;
        }
        let mut add = |suffix: &str, kind, tags: &[(&str, &str)], amount: f64| {
            let name = [name.strip_suffix(suffix).unwrap_or(name), suffix].concat();
            self.series_mut(&name, kind, tags, PER_SOURCE_MAX).map(|state| state.value += amount)
        };
        match kind {
            "c" if values.iter().all(|it| *it >= 0.0) => {
                add("_total", MetricType::Counter, &tags, sum)
            }
            "g" => {
                let state = self.series_mut(name, MetricType::Gauge, &tags, PER_SOURCE_MAX)?;
                for (text, value) in text.split(':').zip(values) {
                    state.value =
                        value + if text.starts_with(['+', '-']) { state.value } else { 0.0 };
                }
                Some(())
            }
            "h" | "d" => {
                let counted = add("_count", MetricType::Summary, &tags, count);
                counted.and(add("_sum", MetricType::Summary, &tags, sum))
            }
            "ms" => {
                add("_seconds_count", MetricType::Histogram, &tags, count)?;
                add("_seconds_sum", MetricType::Histogram, &tags, sum / 1000.0)?;
                BUCKET_BOUNDS.into_iter().try_for_each(|bound| {
                    tags.push(("le", bound));
                    let bound: f64 = bound.parse().ok()?;
                    let within = values.iter().filter(|ms| **ms / 1000.0 <= bound).count();
                    add("_seconds_bucket", MetricType::Histogram, &tags, within as f64 * weight)?;
                    tags.pop().map(drop)
                })
            }
            _ => None,
        }
    }

    /// Returns the state of a series, which is created if necessary, and marks the series as changed.
    fn series_mut(
        &mut self,
        name: &str,
        kind: MetricType,
        tags: &[(&str, &str)],
        series_max: usize,
    ) -> Option<&mut SeriesState> {
        let labels = [tags, &[("job", "statsd"), ("instance", &self.producer)]].concat();
        let series = Series::new(MetricFamily { name, kind, unit: "" }, labels).ok()?;
        if self.series.len() >= series_max && !self.series.contains_key(series.topic()) {
            return None;
        }
        let state = self.series.entry(series.topic().to_owned());
        let needs_zero = kind != MetricType::Gauge;
        let state = state.or_insert(SeriesState {
            series,
            value: 0.0,
            is_set: false,
            needs_zero,
            idle_flushes: 0,
        });
        state.idle_flushes = 0;
        Some(state)
    }

    /// Returns the initial samples of the totals that were created since the last call.
    fn take_zeros(&mut self) -> Samples {
        let zero = |state: &mut SeriesState| {
            std::mem::take(&mut state.needs_zero).then(|| (state.series.clone(), Some(0.0), false))
        };
        self.series.values_mut().filter_map(zero).collect()
    }

    /// Returns the samples to send now: the series that have changed or gone stale, or all series at every 15th call.
    fn flush(&mut self) -> Samples {
        self.flushes = self.flushes.wrapping_add(1);
        let (is_full_flush, mut samples) =
            (self.flushes.is_multiple_of(FULL_FLUSH_EVERY), Vec::new());
        self.members.clear();
        self.series.retain(|_, state| {
            let is_active = state.idle_flushes < IDLE_FLUSHES_MAX;
            if is_full_flush || !is_active || state.idle_flushes <= u32::from(state.is_set) {
                let value = is_active.then_some(state.value);
                samples.push((state.series.clone(), value, state.idle_flushes > 0));
            }
            state.idle_flushes += 1;
            state.value = if state.is_set { 0.0 } else { state.value };
            is_active
        });
        samples
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::series::SeriesDescription;

    use super::*;

    fn flushed(aggregator: &mut StatsdAggregator, packet: &str) -> Vec<String> {
        aggregator.ingest(packet.as_bytes());
        let format_sample = |(series, value, _): (Series, Option<f64>, bool)| {
            let mut read: SeriesDescription =
                serde_json::from_slice(&series.payload(1, None, 1)).expect("JSON");
            read.labels.retain(|name, _| name != "job" && name != "instance");
            format!("{}{:?} {}", read.metric, read.labels, value.unwrap_or(f64::NAN))
        };
        aggregator.flush().into_iter().map(format_sample).collect()
    }

    #[test]
    fn each_type_becomes_series_and_only_changes_are_sent() {
        let aggregator = &mut StatsdAggregator::new("p".to_owned());
        let first = flushed(
            aggregator,
            "a.b:1|c|#t:x\na.b:2|c|@0.5|#t:x\ng:5|g\ng:-2|g\nu:1|s\nu:1|s\nu:2|s",
        );
        assert_eq!(first, [r#"a_b_total{"t": "x"} 5"#, "g{} 3", "u{} 2"]);
        assert_eq!(flushed(aggregator, "a.b:1:2|c|#t:x"), [r#"a_b_total{"t": "x"} 8"#, "u{} 0"]);
        let timer = flushed(aggregator, "t:300|ms");
        for line in [
            r#"t_seconds_bucket{"le": "0.25"} 0"#,
            r#"t_seconds_bucket{"le": "0.5"} 1"#,
            "t_seconds_sum{} 0.3",
        ] {
            assert!(timer.contains(&line.to_owned()), "{timer:?}");
        }
        let invalid = "x\n:1|c\nx:y|c\nx:1|q\nx:1|c|@0\nx:-1|c\nx:inf|g";
        assert_eq!(flushed(aggregator, invalid), ["statsd_refused_lines_total{} 7"]);
    }

    #[test]
    fn a_line_with_too_many_tags_is_rejected() {
        let line = format!("x:1|ms|#{}", ":,".repeat(TAGS_MAX + 1));
        assert_eq!(
            flushed(&mut StatsdAggregator::new("p".to_owned()), &line),
            ["statsd_refused_lines_total{} 1"]
        );
    }

    #[test]
    fn only_a_sample_without_a_new_line_is_a_repeat() {
        let mut aggregator = StatsdAggregator::new("p".to_owned());
        aggregator.ingest(b"beat:1|c");
        let samples = (0..FULL_FLUSH_EVERY).flat_map(|_| aggregator.flush());
        assert_eq!(samples.map(|(.., is_repeat)| is_repeat).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn series_beyond_the_limit_are_rejected() {
        let aggregator = &mut StatsdAggregator::new("p".to_owned());
        let packet: String = (0..PER_SOURCE_MAX + 9).map(|n| format!("m{n}:1|c\n")).collect();
        let samples = flushed(aggregator, &packet);
        assert_eq!(
            (samples.len(), &*samples[PER_SOURCE_MAX]),
            (PER_SOURCE_MAX + 1, "statsd_refused_lines_total{} 9")
        );
    }
}
