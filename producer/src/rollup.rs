//! Rollups: combine the samples of one minute or of five minutes into one record.
//!
//! The topics are `rollup/1m/{topic of the samples}` and `rollup/5m/…`.
//!
//! Every sample is added to its rollup before it is sent. A rollup is therefore complete even if no broker
//! could accept its samples. A one-minute rollup is closed by the first sample of another minute. If no more
//! samples come, it is closed shortly after the end of its minute. A topic without samples then uses no
//! memory.
//!
//! A five-minute rollup is made from its one-minute rollups. It is closed one sample later than its last one-minute
//! rollup, so that the two records are not sent at the same time. A period in which the producer starts or stops gets
//! no five-minute record, because the record would be incomplete. For these periods, readers use the one-minute
//! records, which may come from two producer processes.
//!
//! If a metric has two directions (such as received and sent), its value is the sum of both. The rollup also
//! contains each direction by itself. A chart of a day can then show the same lines as a chart of five
//! minutes.
//!
//! Invariant: each topic has at most one open rollup of each length, and there are at most [`TOPICS_MAX`]
//! topics.
//!
//! Limitations: a minute in which the producer was restarted has two records, which must be weighted by
//! `count`. If the producer was killed, the first of these two records is missing.

use std::collections::HashMap;

use aklight_common::metrics::{Metric, number};
use tracing::warn;

use crate::record::Record;
use crate::sample::{Sample, SampleHeader, parse_header};

/// The length of a period whose samples are combined into one record (a rollup).
#[derive(Debug, Clone, Copy)]
struct RollupPeriod {
    name: &'static str,
    ms: u64,
}

const MINUTE: RollupPeriod = RollupPeriod { name: "1m", ms: 60_000 };
const FIVE_MINUTES: RollupPeriod = RollupPeriod { name: "5m", ms: 5 * MINUTE.ms };

/// How long a period stays open after its end if no later sample comes. After this delay, the period's samples are
/// combined into one record. The delay is needed because the last samples may still wait in a pipe.
const GRACE_MS: u64 = 2_000;

/// The maximum number of topics whose samples are combined into rollups. Each topic takes about 500 bytes of
/// memory. The limit is enough for 1,024 containers with ten metrics each.
pub const TOPICS_MAX: usize = 12_288;

/// The unfinished rollups of all topics. A rollup combines the samples of one or five minutes.
#[derive(Debug, Default)]
pub struct Rollups {
    open: HashMap<String, OpenRollups>,
    /// The start of the five-minute period that contains the producer's first sample. That period is
    /// incomplete, so five-minute records are made only for later periods.
    started_ms: Option<u64>,
    overflowed: bool,
}

/// The unfinished one-minute and five-minute rollups of one topic. The samples in `minute` are not included in `five`
/// yet.
#[derive(Debug, Default)]
struct OpenRollups {
    minute: Option<Rollup>,
    five: Option<Rollup>,
}

#[derive(Debug)]
struct Rollup {
    begin_ms: u64,
    unit: String,
    value: Aggregate,
    /// The values for each direction of traffic, such as received and sent. The rollup's record contains the mean, the
    /// minimum (`_min`) and the maximum (`_max`) for each direction.
    directions: Vec<(&'static str, Aggregate)>,
}

/// The sum, minimum, maximum and number of the values that one field of a sample had during a period.
#[derive(Debug, Clone, Copy)]
struct Aggregate {
    sum: f64,
    min: f64,
    max: f64,
    count: u64,
}

impl Rollups {
    /// If the record is a sample, adds it to the rollups of its topic. Returns
    /// the rollups that are now complete because the sample belongs to a later period.
    pub fn add(&mut self, record: &Record) -> Vec<Record> {
        let mut closed = Vec::new();
        if !record.is_sample() {
            return closed;
        }
        let Some(sample) = parse_header(&record.payload) else { return closed };
        let five_ms = FIVE_MINUTES.begin(sample.ts_ms);
        // `started_ms` is the beginning of the five-minute period in which the producer started. If the clock is set
        // back to an earlier period, `started_ms` moves back too.
        let started_ms = self.started_ms.map_or(five_ms, |existing| existing.min(five_ms));
        self.started_ms = Some(started_ms);
        if let Some(open) = self.open.get_mut(&record.topic) {
            open.add(record, &sample, started_ms, &mut closed);
        } else if self.open.len() < TOPICS_MAX {
            let mut open = OpenRollups::default();
            open.add(record, &sample, started_ms, &mut closed);
            self.open.insert(record.topic.clone(), open);
        } else if !std::mem::replace(&mut self.overflowed, true) {
            warn!("more than {TOPICS_MAX} topics have samples: the others get no rollups");
        }
        closed
    }

    /// Removes and returns the rollups whose period is over, even if no later sample came.
    pub fn take_ended(&mut self, wall_ms: u64) -> Vec<Record> {
        let mut ended = Vec::new();
        let started_ms = self.started_ms.unwrap_or(u64::MAX);
        self.open.retain(|topic, open| {
            let is_over =
                |begin_ms: u64, period: RollupPeriod| wall_ms >= begin_ms + period.ms + GRACE_MS;
            if open.minute.as_ref().is_some_and(|minute| is_over(minute.begin_ms, MINUTE)) {
                open.close_minute(topic, started_ms, &mut ended);
            }
            if open.five.as_ref().is_some_and(|five| is_over(five.begin_ms, FIVE_MINUTES)) {
                open.close_five(topic, &mut ended);
            }
            open.minute.is_some() || open.five.is_some()
        });
        ended
    }

    /// Returns the unfinished one-minute rollups as records, and discards the unfinished five-minute rollups. Called
    /// when the producer stops.
    pub fn take_all(&mut self) -> Vec<Record> {
        let open = self.open.drain();
        open.filter_map(|(topic, open)| Some(open.minute?.record(MINUTE, &topic))).collect()
    }
}

impl OpenRollups {
    fn add(
        &mut self,
        record: &Record,
        sample: &SampleHeader<'_>,
        started_ms: u64,
        closed: &mut Vec<Record>,
    ) {
        let begin_ms = MINUTE.begin(sample.ts_ms);
        if let Some(minute) = self.minute.as_mut().filter(|minute| minute.begin_ms == begin_ms) {
            minute.add(sample.value, &record.payload);
            return self.close_five_unless(FIVE_MINUTES.begin(begin_ms), &record.topic, closed);
        }
        self.close_minute(&record.topic, started_ms, closed);
        self.minute = Some(Rollup::new(begin_ms, sample, record));
    }

    fn close_minute(&mut self, topic: &str, started_ms: u64, closed: &mut Vec<Record>) {
        let Some(minute) = self.minute.take() else { return };
        closed.push(minute.record(MINUTE, topic));
        let begin_ms = FIVE_MINUTES.begin(minute.begin_ms);
        self.close_five_unless(begin_ms, topic, closed);
        match &mut self.five {
            Some(five) => five.merge(&minute),
            None if begin_ms > started_ms => self.five = Some(Rollup { begin_ms, ..minute }),
            None => {}
        }
    }

    /// Closes the open five-minute rollup, unless it is for the period that begins at `begin_ms`.
    fn close_five_unless(&mut self, begin_ms: u64, topic: &str, closed: &mut Vec<Record>) {
        if self.five.as_ref().is_some_and(|five| five.begin_ms != begin_ms) {
            self.close_five(topic, closed);
        }
    }

    fn close_five(&mut self, topic: &str, closed: &mut Vec<Record>) {
        closed.extend(self.five.take().map(|five| five.record(FIVE_MINUTES, topic)));
    }
}

impl RollupPeriod {
    /// Returns the start of the period that a time belongs to.
    const fn begin(self, ts_ms: u64) -> u64 {
        ts_ms - ts_ms % self.ms
    }
}

impl Rollup {
    fn new(begin_ms: u64, sample: &SampleHeader<'_>, record: &Record) -> Self {
        let metric = record.topic.rsplit('/').next().and_then(Metric::from_name);
        let fields = metric.map_or(&[][..], |metric| metric.descriptor().directions);
        let directions = fields
            .iter()
            .filter_map(|field| Some((*field, Aggregate::new(number(&record.payload, field)?))));
        Self {
            begin_ms,
            unit: sample.unit.to_owned(),
            value: Aggregate::new(sample.value),
            directions: directions.collect(),
        }
    }

    fn add(&mut self, value: f64, payload: &[u8]) {
        self.value.merge(Aggregate::new(value));
        for (field, aggregate) in &mut self.directions {
            if let Some(value) = number(payload, field) {
                aggregate.merge(Aggregate::new(value));
            }
        }
    }

    /// Adds the values of a later rollup to this one.
    fn merge(&mut self, later: &Self) {
        self.value.merge(later.value);
        for (field, aggregate) in &later.directions {
            match self.directions.iter_mut().find(|(existing, _)| existing == field) {
                Some((_, existing)) => existing.merge(*aggregate),
                None => self.directions.push((field, *aggregate)),
            }
        }
    }

    fn record(&self, period: RollupPeriod, topic: &str) -> Record {
        let Aggregate { min, max, count, .. } = self.value;
        let mut payload = Sample::new(self.begin_ms, self.value.mean(), self.unit.clone())
            .with("min", min)
            .with("max", max)
            .with("count", count);
        for (field, aggregate) in &self.directions {
            payload = payload
                .with(*field, aggregate.mean())
                .with(format!("{field}_min"), aggregate.min)
                .with(format!("{field}_max"), aggregate.max);
        }
        let topic = format!("rollup/{}/{topic}", period.name);
        Record { topic, payload: payload.to_json().into_bytes() }
    }
}

impl Aggregate {
    fn new(value: f64) -> Self {
        Self { sum: value, min: value, max: value, count: 1 }
    }

    fn merge(&mut self, other: Self) {
        self.sum += other.sum;
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
        self.count += other.count;
    }

    #[expect(clippy::cast_precision_loss, reason = "five minutes have far less than 2^53 samples")]
    fn mean(&self) -> f64 {
        self.sum / self.count as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(topic: &str, ts_ms: u64, value: f64) -> Record {
        let payload = Sample::new(ts_ms, value, "percent").with("cpus", 2_u64).to_json();
        Record { topic: topic.to_owned(), payload: payload.into_bytes() }
    }

    /// Returns the record of a topic, as JSON.
    fn json(records: &[Record], topic: &str) -> serde_json::Value {
        let record = records.iter().find(|record| record.topic == topic);
        let record = record.unwrap_or_else(|| panic!("{topic} in {records:?}"));
        serde_json::from_slice(&record.payload).expect("JSON")
    }

    #[test]
    fn a_minute_is_closed_by_the_next_ones_first_sample() {
        let mut rollups = Rollups::default();
        for (ts, value) in [(120_000, 10.0), (150_000, 40.5), (179_999, 1.5)] {
            assert_eq!(rollups.add(&sample("metrics/docker/p/cpu", ts, value)), []);
        }
        let closed = rollups.add(&sample("metrics/docker/p/cpu", 180_000, 7.0));
        assert_eq!(closed.len(), 1);
        assert_eq!(
            json(&closed, "rollup/1m/metrics/docker/p/cpu"),
            serde_json::json!({"ts":120_000,"value":17.33,"unit":"percent","min":1.5,"max":40.5,"count":3}),
        );
        assert_eq!(rollups.take_all().len(), 1);
    }

    #[test]
    fn five_minutes_merge_their_minutes_and_close_on_the_second_later_sample() {
        let mut rollups = Rollups::default();
        let samples =
            [(299_000, 9.0), (310_000, 10.0), (320_000, 20.0), (370_000, 60.0), (599_000, 2.0)];
        for (ts, value) in samples.into_iter().chain([(600_000, 7.0)]) {
            let closed = rollups.add(&sample("metrics/docker/p/cpu", ts, value));
            assert!(closed.iter().all(|record| record.topic.starts_with("rollup/1m/")));
        }
        let closed = rollups.add(&sample("metrics/docker/p/cpu", 601_000, 7.0));
        assert_eq!(closed.len(), 1);
        assert_eq!(
            json(&closed, "rollup/5m/metrics/docker/p/cpu"),
            serde_json::json!({"ts":300_000,"value":23,"unit":"percent","min":2,"max":60,"count":4}),
        );
    }

    #[test]
    fn incomplete_five_minute_periods_have_no_record() {
        let mut rollups = Rollups::default();
        let mut all = Vec::new();
        for ts in (130_000..660_000).step_by(10_000) {
            all.extend(rollups.add(&sample("metrics/docker/p/cpu", ts, 1.0)));
        }
        // This topic appears in the middle of a five-minute period. It still gets a rollup for that period, because the
        // producer was already running when the period began.
        for ts in [410_000, 601_000, 602_000] {
            all.extend(rollups.add(&sample("metrics/docker/p/young/cpu", ts, 1.0)));
        }
        all.extend(rollups.take_all());
        let mut fives: Vec<_> = all.iter().filter(|r| r.topic.starts_with("rollup/5m/")).collect();
        fives.sort_by_key(|record| record.topic.len());
        let actual = fives.iter().map(|record| {
            let five: serde_json::Value = serde_json::from_slice(&record.payload).expect("JSON");
            (record.topic.as_str(), five["ts"].clone(), five["count"].clone())
        });
        assert_eq!(
            actual.collect::<Vec<_>>(),
            [
                ("rollup/5m/metrics/docker/p/cpu", 300_000.into(), 30.into()),
                ("rollup/5m/metrics/docker/p/young/cpu", 300_000.into(), 1.into()),
            ]
        );
    }

    #[test]
    fn a_rollup_contains_both_directions() {
        let mut rollups = Rollups::default();
        let samples = [
            (299_000, 9.0, 9.0),
            (360_000, 10.0, 1.0),
            (361_000, 30.0, 0.0),
            (362_000, 20.0, 5.0),
            (420_000, 40.0, 2.0),
        ];
        for (ts, rx, tx) in samples {
            let payload = Sample::new(ts, rx + tx, "bytes/s")
                .with("rx_bytes", 7_u64)
                .with("rx_bytes_s", rx)
                .with("tx_bytes_s", tx);
            let topic = "metrics/docker/p/c/network".to_owned();
            let closed = rollups.add(&Record { topic, payload: payload.to_json().into_bytes() });
            if ts == 420_000 {
                assert_eq!(
                    json(&closed, "rollup/1m/metrics/docker/p/c/network"),
                    serde_json::json!({"ts":360_000,"value":22,"unit":"bytes/s","min":11,"max":30,
                        "count":3,"rx_bytes_s":20,"rx_bytes_s_min":10,"rx_bytes_s_max":30,
                        "tx_bytes_s":2,"tx_bytes_s_min":0,"tx_bytes_s_max":5}),
                );
            }
        }
        assert_eq!(
            json(&rollups.take_ended(602_000), "rollup/5m/metrics/docker/p/c/network"),
            serde_json::json!({"ts":300_000,"value":27,"unit":"bytes/s","min":11,"max":42,
                "count":4,"rx_bytes_s":25,"rx_bytes_s_min":10,"rx_bytes_s_max":40,
                "tx_bytes_s":2,"tx_bytes_s_min":0,"tx_bytes_s_max":5}),
        );
    }

    #[test]
    fn an_idle_topic_is_closed_and_removed() {
        let mut rollups = Rollups::default();
        rollups.add(&sample("metrics/docker/p/cpu", 299_000, 3.0));
        rollups.add(&sample("metrics/docker/p/gone/cpu", 361_000, 3.0));
        rollups.add(&sample("metrics/docker/p/cpu", 421_000, 3.0));
        assert_eq!(rollups.take_ended(421_999), []);
        let closed = rollups.take_ended(422_000);
        assert_eq!(closed.len(), 1);
        json(&closed, "rollup/1m/metrics/docker/p/gone/cpu");
        rollups.add(&sample("metrics/docker/p/cpu", 601_000, 3.0));
        assert_eq!(rollups.take_ended(601_999), []);
        let closed = rollups.take_ended(602_000);
        json(&closed, "rollup/5m/metrics/docker/p/gone/cpu");
        json(&closed, "rollup/5m/metrics/docker/p/cpu");
        assert_eq!((closed.len(), rollups.open.len()), (2, 1));
    }

    #[test]
    fn a_clock_that_was_set_back_begins_other_records() {
        let mut rollups = Rollups::default();
        let mut add = |ts| rollups.add(&sample("metrics/docker/p/cpu", ts, 1.0));
        assert!(add(900_000).is_empty() && add(1_260_000).len() == 1);
        let closed = add(60_000);
        assert_eq!(json(&closed, "rollup/1m/metrics/docker/p/cpu")["ts"], 1_260_000);
        let closed = add(60_001);
        assert_eq!(json(&closed, "rollup/5m/metrics/docker/p/cpu")["ts"], 1_200_000);
        // After the clock change, each completely measured period of five minutes gets a record
        // again.
        assert!(add(300_000).len() == 1 && add(600_000).len() == 1);
        assert_eq!(json(&add(600_001), "rollup/5m/metrics/docker/p/cpu")["ts"], 300_000);
    }

    #[test]
    fn only_samples_are_rolled_up_and_topics_are_limited() {
        let mut rollups = Rollups::default();
        rollups.add(&sample("events/docker/p/c", 1, 1.0));
        rollups.add(&sample("info/docker/p/c", 1, 1.0));
        assert_eq!(rollups.take_all(), []);
        for n in 0..TOPICS_MAX + 10 {
            rollups.add(&sample(&format!("metrics/docker/p/{n}/cpu"), 1, 1.0));
        }
        assert_eq!(rollups.take_all().len(), TOPICS_MAX);
    }
}
