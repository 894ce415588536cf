//! Receives StatsD over UDP: `name:value|type|@rate|#tag:text,…`, one metric a line.
//!
//! | type | series |
//! |---|---|
//! | `c` | the counter `name_total`; a negative value is rejected |
//! | `g` | the gauge `name`; a value with a sign is added to it, unless the line has tags (DogStatsD) |
//! | `ms` | the histogram `name_seconds` |
//! | `h`, `d` | `name_sum` and `name_count`, because their unit is not known |
//! | `s` | the gauge `name`: the number of different values in the last second |
//!
//! Each series has the label `job="statsd"`, and its label `instance` is the producer's name. Series that have changed
//! are sent once a second (a flush), and all series every 15 seconds. A sample that only repeats a value is marked, so
//! that rules with `absent` can fire. Lines that cannot be used are counted in `statsd_refused_lines_total`.
//!
//! A new series other than a gauge begins with a sample of 0, timestamped at the previous flush. Without it, rules and
//! `increase` would miss the first lines of a counter.

use std::collections::HashSet;
use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::time::Duration;

use aklight_common::labels::NAME;
use aklight_common::sample::STALE;
use aklight_common::series::{MetricMetadata, MetricType, RecordHeader, RecordWriter, sanitized};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::{info, warn};

use super::series_table::{SERIES_MAX, SeriesTable};
use super::{METADATA_INTERVAL, SampleSink};
use crate::ticker::TimestampAligner;

const JOB: &str = "statsd";

/// The size of the buffer for a packet. No UDP datagram is longer.
const DATAGRAM_BYTES_MAX: usize = 1 << 16;

const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
const FULL_FLUSH_EVERY: u32 = 15;

/// A series goes stale if it is not updated for this many flushes. A flush sends the changed series once a second, so
/// this is one day.
const IDLE_FLUSHES_MAX: u32 = 86_400;

/// The retry delay if the UDP port could not be bound.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The upper bounds of a timer's histogram buckets, in seconds. Up to 10 they are the default bounds of Prometheus. The
/// others are for jobs that take up to a day.
const BUCKET_BOUNDS: [&str; 27] = [
    "0.005", "0.01", "0.025", "0.05", "0.1", "0.25", "0.5", "1", "2.5", "5", "10", "20", "30",
    "45", "60", "120", "300", "600", "1200", "1800", "3600", "7200", "14400", "28800", "57600",
    "86400", "+Inf",
];

/// The value of the label for a tag that has none. A label with an empty value would count as missing.
const BARE_TAG_VALUE: &str = "true";

/// The maximum number of distinct values that are counted in one second, over all StatsD sets (type `s`) together.
const SET_MEMBERS_MAX: usize = 100_000;

/// The maximum number of tags in a line. Each costs time for every series that the line updates.
const TAGS_MAX: usize = 64;

struct StatsdAggregator {
    producer: String,
    series: SeriesTable<SeriesState>,
    /// The members that StatsD sets have received since the last flush. Each is a hash of the topic and the value.
    members: HashSet<u64>,
    flushes: u32,
    rejected: u64,
}

#[derive(Default)]
struct SeriesState {
    r#type: MetricType,
    value: f64,
    is_set: bool,
    /// Whether a sample of the series has been sent.
    is_sent: bool,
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
    info!(
        "receiving StatsD on {}",
        socket.local_addr().unwrap_or(address)
    );

    // A separate task sends the samples, because sending is rate-limited and UDP packets must be read meanwhile.
    let (flushed, mut to_send) = mpsc::channel::<[RecordWriter; 3]>(1);
    let clock = sink.clock.clone();
    tokio::spawn(async move {
        while let Some(writers) = to_send.recv().await {
            for writer in writers {
                sink.send(writer).await;
            }
        }
    });

    let mut aggregator = StatsdAggregator::new(producer);
    let mut packet = vec![0; DATAGRAM_BYTES_MAX];
    let mut ticks = interval(FLUSH_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut flushed_ms = clock.wall_ms();
    let mut aligner = TimestampAligner::new(FLUSH_INTERVAL);
    loop {
        tokio::select! {
            received = socket.recv(&mut packet) => aggregator.ingest(&packet[..received.unwrap_or_default()]),
            _ = ticks.tick() => if let Ok(permit) = flushed.try_reserve() {
                // The previous flush may have marked the same series stale, so the 0 is timestamped just after it.
                let now_ms = aligner.align(clock.wall_ms());
                let zero_ms = (flushed_ms + 1).min(now_ms.saturating_sub(1));
                permit.send(aggregator.flush(zero_ms, now_ms));
                flushed_ms = now_ms;
            },
        }
    }
}

impl StatsdAggregator {
    fn new(producer: String) -> Self {
        let series = SeriesTable::new(JOB, &producer);
        Self {
            producer,
            series,
            members: HashSet::new(),
            flushes: 0,
            rejected: 0,
        }
    }

    fn ingest(&mut self, packet: &[u8]) {
        for line in String::from_utf8_lossy(packet).lines() {
            let line = line.trim();
            if !line.is_empty() && self.ingest_line(line).is_none() {
                self.count_rejected(line);
            }
        }
    }

    fn count_rejected(&mut self, line: &str) {
        self.rejected += 1;
        if self.rejected.is_power_of_two() {
            let count = self.rejected;
            let line = line.chars().take(100).collect::<String>();
            warn!(
                "StatsD line is invalid or exceeds the limit of {SERIES_MAX} series ({count} so far): {line:?}"
            );
        }

        let state = self
            .series
            .get_or_insert_unlimited("statsd_refused_lines_total".to_owned());
        state.r#type = MetricType::Counter;
        state.value += 1.0;
        state.idle_flushes = 0;
    }

    fn ingest_line(&mut self, line: &str) -> Option<()> {
        let (name, rest) = line.split_once(':')?;
        let mut parts = rest.split('|');
        let name = sanitized(name);
        let text = parts.next()?;
        let kind = parts.next()?;

        let mut weight = 1.0;
        let mut tags = Vec::new();
        let mut has_tags = false;
        for part in parts {
            if let Some(rate) = part.strip_prefix('@') {
                let rate = rate
                    .parse::<f64>()
                    .ok()
                    .filter(|rate| (1e-9..=1.0).contains(rate));
                weight = 1.0 / rate.unwrap_or(f64::NAN);
            } else if let Some(list) = part.strip_prefix('#') {
                has_tags = true;
                for tag in list.split(',').filter(|tag| !tag.is_empty()) {
                    let (tag_name, tag_value) = match tag.split_once(':') {
                        Some((tag_name, "")) => (tag_name, BARE_TAG_VALUE),
                        Some(pair) => pair,
                        None => (tag, BARE_TAG_VALUE),
                    };
                    tags.push((sanitized(tag_name), tag_value));
                }
            }
        }

        let tags: Vec<_> = tags.iter().map(|(name, text)| (&**name, *text)).collect();
        if name.is_empty() || tags.len() > TAGS_MAX || weight.is_nan() {
            return None;
        }

        if kind == "s" {
            let member = self.members.hasher().hash_one((&name, &tags, text));
            let is_new = self.members.len() < SET_MEMBERS_MAX && self.members.insert(member);
            let state = self.series_mut(&name, MetricType::Gauge, &tags)?;
            state.is_set = true;
            if is_new {
                state.value += 1.0;
            }
            return Some(());
        }
        if kind == "g" {
            // A gauge of DogStatsD is always absolute, and only DogStatsD has tags.
            return self.set_gauge(&name, text, &tags, has_tags);
        }
        self.ingest_values(&name, kind, text, weight, tags)
    }

    fn set_gauge(
        &mut self,
        name: &str,
        text: &str,
        tags: &[(&str, &str)],
        is_absolute: bool,
    ) -> Option<()> {
        let parse = |text: &str| {
            let is_change = !is_absolute && text.starts_with(['+', '-']);
            text.parse::<f64>()
                .ok()
                .filter(|number| number.is_finite())
                .map(|value| (value, is_change))
        };
        let values: Vec<_> = text.split(':').map(parse).collect::<Option<_>>()?;

        let state = self.series_mut(name, MetricType::Gauge, tags)?;
        for (value, is_change) in values {
            if is_change {
                state.value += value;
            } else {
                state.value = value;
            }
        }
        Some(())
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
        let values: Vec<f64> = text
            .split(':')
            .map(|number| number.parse().ok())
            .collect::<Option<_>>()?;
        let count = values.len() as f64 * weight;
        let sum = values.iter().sum::<f64>() * weight;
        if !sum.is_finite() {
            return None;
        }

        let mut add = |suffix: &str, kind, tags: &[(&str, &str)], amount: f64| {
            let name = [name.strip_suffix(suffix).unwrap_or(name), suffix].concat();
            self.series_mut(&name, kind, tags)?.value += amount;
            Some(())
        };
        match kind {
            "c" if values.iter().all(|value| *value >= 0.0) => {
                add("_total", MetricType::Counter, &tags, sum)
            }
            "h" | "d" => {
                let counted = add("_count", MetricType::Summary, &tags, count);
                counted.and(add("_sum", MetricType::Summary, &tags, sum))
            }
            "ms" => {
                add("_seconds_count", MetricType::Histogram, &tags, count)?;
                add("_seconds_sum", MetricType::Histogram, &tags, sum / 1000.0)?;
                for bound in BUCKET_BOUNDS {
                    let seconds_max: f64 = bound.parse().ok()?;
                    let within = values
                        .iter()
                        .filter(|ms| **ms / 1000.0 <= seconds_max)
                        .count();
                    tags.push(("le", bound));
                    add(
                        "_seconds_bucket",
                        MetricType::Histogram,
                        &tags,
                        within as f64 * weight,
                    )?;
                    tags.pop();
                }
                Some(())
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
    ) -> Option<&mut SeriesState> {
        let labels = tags
            .iter()
            .copied()
            .chain([(NAME, name)])
            .map(|(name, value)| (name.into(), value.into()));
        let state = self.series.get_or_insert(labels).ok()?;
        state.r#type = kind;
        state.idle_flushes = 0;
        Some(state)
    }

    fn header(&self, ts_ms: u64) -> RecordHeader {
        RecordHeader {
            ts: Some(ts_ms.cast_signed()),
            job: JOB.to_owned(),
            instance: self.producer.clone(),
            interval_ms: (FLUSH_INTERVAL * FULL_FLUSH_EVERY)
                .as_millis()
                .try_into()
                .ok(),
            ..RecordHeader::default()
        }
    }

    /// Returns the samples to send now: the initial samples of new totals at `zero_ms`, the series that have changed,
    /// and those that have not. The last are sent if they have gone stale, and at every 15th call.
    fn flush(&mut self, zero_ms: u64, now_ms: u64) -> [RecordWriter; 3] {
        self.flushes = self.flushes.wrapping_add(1);
        self.members.clear();

        let mut headers = [
            self.header(zero_ms),
            self.header(now_ms),
            RecordHeader {
                repeated: true,
                ..self.header(now_ms)
            },
        ];

        let describes_all = u64::from(self.flushes)
            .is_multiple_of(METADATA_INTERVAL.as_secs() / FLUSH_INTERVAL.as_secs());
        self.series.retain(|field, state| {
            if describes_all || !state.is_sent {
                let name = field.split('{').next().unwrap_or(field).to_owned();
                let metadata = MetricMetadata {
                    r#type: state.r#type,
                    ..MetricMetadata::default()
                };
                headers[0].metadata.insert(name, metadata);
            }
            true
        });

        let [mut zeros, mut changed, mut repeated] = headers.map(RecordWriter::new);
        let is_full_flush = self.flushes.is_multiple_of(FULL_FLUSH_EVERY);
        self.series.retain(|field, state| {
            if !state.is_sent && state.r#type != MetricType::Gauge {
                zeros.push(field, &0.0.into());
            }
            state.is_sent = true;

            let is_active = state.idle_flushes < IDLE_FLUSHES_MAX;
            // A set also changes one flush after its last line, when it returns to 0.
            let has_changed = state.idle_flushes == 0 || (state.is_set && state.idle_flushes == 1);
            if is_full_flush || !is_active || has_changed {
                let writer = if state.idle_flushes > 0 {
                    &mut repeated
                } else {
                    &mut changed
                };
                let value = if is_active { state.value } else { STALE };
                writer.push(field, &value.into());
            }

            state.idle_flushes += 1;
            if state.is_set {
                state.value = 0.0;
            }
            is_active
        });
        [zeros, changed, repeated]
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::sample::Value;
    use aklight_common::series::SeriesRecord;

    use super::*;

    /// Returns the samples of a flush, without the initial zeros.
    fn flushed(aggregator: &mut StatsdAggregator, packet: &str) -> Vec<String> {
        aggregator.ingest(packet.as_bytes());
        let mut samples = Vec::new();
        for (topic, payloads) in aggregator
            .flush(1, 2)
            .into_iter()
            .skip(1)
            .map(RecordWriter::finish)
        {
            for record in payloads
                .iter()
                .map(|payload| SeriesRecord::parse(&topic, payload).expect("valid"))
            {
                let mark = if record.header.repeated {
                    " repeated"
                } else {
                    ""
                };
                samples.extend(record.samples().map(|sample| match sample {
                    (field, Some(Value::Float(value))) => format!("{field} {value}{mark}"),
                    other => panic!("{other:?}"),
                }));
            }
        }
        samples
    }

    #[test]
    fn each_type_becomes_series_and_only_changes_are_sent() {
        let aggregator = &mut StatsdAggregator::new("p".to_owned());
        let first = flushed(
            aggregator,
            "a.b:1|c|#t:x\na.b:2|c|@0.5|#t:x\ng:5|g\ng:-2|g\nu:1|s\nu:1|s\nu:2|s",
        );
        assert_eq!(first, [r#"a_b_total{t="x"} 5"#, "g 3", "u 2"]);
        assert_eq!(
            flushed(aggregator, "a.b:1:2|c|#t:x"),
            [r#"a_b_total{t="x"} 8"#, "u 0 repeated"]
        );

        let timer = flushed(aggregator, "t:300|ms");
        for line in [
            r#"t_seconds_bucket{le="0.25"} 0"#,
            r#"t_seconds_bucket{le="0.5"} 1"#,
            "t_seconds_sum 0.3",
        ] {
            assert!(timer.contains(&line.to_owned()), "{timer:?}");
        }

        let invalid = "x\n:1|c\nx:y|c\nx:1|q\nx:1|c|@0\nx:-1|c\nx:inf|g";
        assert_eq!(
            flushed(aggregator, invalid),
            ["statsd_refused_lines_total 7"]
        );
    }

    #[test]
    fn a_gauge_with_tags_is_absolute() {
        let packet = "freezer:-18|g|#room:a\n".repeat(3);
        let samples = flushed(&mut StatsdAggregator::new("p".to_owned()), &packet);
        assert_eq!(samples, [r#"freezer{room="a"} -18"#]);
    }

    #[test]
    fn a_line_with_too_many_tags_is_rejected() {
        let line = format!("x:1|ms|#{}", ":,".repeat(TAGS_MAX + 1));
        let samples = flushed(&mut StatsdAggregator::new("p".to_owned()), &line);
        assert_eq!(samples, ["statsd_refused_lines_total 1"]);
    }

    #[test]
    fn only_a_sample_without_a_new_line_is_a_repeat() {
        let aggregator = &mut StatsdAggregator::new("p".to_owned());
        aggregator.ingest(b"beat:1|c");
        let samples: Vec<_> = (0..FULL_FLUSH_EVERY)
            .flat_map(|_| flushed(aggregator, ""))
            .collect();
        assert_eq!(samples, ["beat_total 1", "beat_total 1 repeated"]);
    }

    #[test]
    fn series_beyond_the_limit_are_rejected() {
        let aggregator = &mut StatsdAggregator::new("p".to_owned());
        let packet: String = (0..SERIES_MAX + 9).map(|n| format!("m{n}:1|c\n")).collect();
        let samples = flushed(aggregator, &packet);
        assert_eq!(
            (samples.len(), &*samples[SERIES_MAX]),
            (SERIES_MAX + 1, "statsd_refused_lines_total 9")
        );
    }

    #[test]
    fn tags_without_a_value_distinguish_series() {
        let mut samples = flushed(
            &mut StatsdAggregator::new("p".to_owned()),
            "size:100|g|#blue\nsize:7|g|#green",
        );
        samples.sort();
        assert_eq!(
            samples,
            [r#"size{blue="true"} 100"#, r#"size{green="true"} 7"#]
        );
    }

    #[test]
    fn the_buckets_of_a_timer_cover_long_jobs() {
        let samples = flushed(
            &mut StatsdAggregator::new("p".to_owned()),
            "wait:45000|ms\nwait:7000000|ms",
        );
        for (bound, count) in [(30, 0), (45, 1), (3600, 1), (7200, 2)] {
            assert!(
                samples.contains(&format!(r#"wait_seconds_bucket{{le="{bound}"}} {count}"#)),
                "{samples:?}"
            );
        }
    }
}
