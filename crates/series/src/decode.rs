//! Derives the samples of a record. All replicas apply the same rules, so none of them depends on a setting.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::BuildHasher;
use std::ops::{Range, RangeInclusive};

use aklight_common::histogram::{Histogram, ResetHint};
use aklight_common::labels::{Labels, NAME, ParsedLabel};
use aklight_common::metrics::VALUE;
use aklight_common::record::Record;
use aklight_common::sample::Value;
use aklight_common::series::{self, SeriesRecord};
use aklight_protocol::monitoring::topics::{
    ALERTS_PREFIX, INFO_PREFIX, METRICS_PREFIX, SAMPLES_PREFIX,
};
use aklight_protocol::monitoring::{ContainerDescription, Payload as _};
use aklight_protocol::rule_groups::ALERT_TOPIC_PREFIX;
use aklight_tsdb::{Appender, DAY_MS, SampleValue, Samples};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::{
    ALERT_FIELD, CONTAINER_FIELD, FieldKeys, METADATA_FIELD, kind, put_field_key, put_series_key,
};

/// How far the time of a sample may be before and after its arrival. Each day in between can cost a flush a file.
pub const TIME_WINDOW_MS: RangeInclusive<i64> = -3650 * DAY_MS..=2 * DAY_MS;

/// The maximum number of fields that are stored of a record outside `metrics/series/`, and the maximum length of a
/// field's name in bytes.
pub(crate) const FIELDS_MAX: usize = 200;
pub(crate) const FIELD_BYTES_MAX: usize = 255;

/// Records that state no time in milliseconds, and would get the same one, are moved to the following ones, up to this
/// far. A time in seconds thus stays within its second.
const SHIFT_MS_MAX: i64 = 999;

/// A total of deltas continues after a pause of up to this length. After a longer one it begins at 0 again.
const TOTAL_IDLE_MS_MAX: i64 = 7 * DAY_MS;

/// How far a total may be ahead of the broker's clock. Each total gets a later time than the previous one, so one time
/// far in the future would hide all following totals from queries.
const TOTAL_AHEAD_MS_MAX: i64 = 10_000;

/// How far a total's initial 0 precedes its first delta at most. A window of one minute then contains both samples.
const INITIAL_ZERO_MS: i64 = 15_000;

/// The maximum number of different deltas of a series that can be distinguished if they end in the same millisecond.
const DELTAS_AT_ONCE: i64 = 64;

/// What precedes the name of a container's label in its series, as in cAdvisor.
pub(crate) const CONTAINER_LABEL_PREFIX: &str = "container_label_";

/// Receives the samples of a record. A series is given by its encoded labels.
pub(crate) trait SampleSink {
    fn number(&mut self, series: &str, ms: i64, value: f64);

    fn object(&mut self, series: &str, ms: i64, object: &[u8]);

    /// Returns the stored samples of a series in a range.
    fn samples(&mut self, _series: &str, _times: RangeInclusive<i64>) -> Samples {
        Samples::default()
    }

    /// Returns the last stored sample of a series in a range.
    fn last(&mut self, _series: &str, _times: RangeInclusive<i64>) -> Samples {
        Samples::default()
    }

    /// Returns the time of that sample, which costs less.
    fn last_ms(&mut self, _series: &str, _times: RangeInclusive<i64>) -> Option<i64> {
        None
    }

    /// Returns the highest time of a series that has had a sample recently. It needs no search.
    fn newest_ms(&self, _series: &str) -> Option<i64> {
        None
    }
}

// A corrupt block counts as empty here, so a total of deltas begins again. Waiting for the repair would stop all new
// samples, and the purge of the log.
impl SampleSink for Appender<'_> {
    fn number(&mut self, series: &str, ms: i64, value: f64) {
        self.append(series, ms, value);
    }

    fn object(&mut self, series: &str, ms: i64, object: &[u8]) {
        self.append_object(series, ms, object);
    }

    fn samples(&mut self, series: &str, times: RangeInclusive<i64>) -> Samples {
        Appender::samples(self, series, times).unwrap_or_default()
    }

    fn last(&mut self, series: &str, times: RangeInclusive<i64>) -> Samples {
        Appender::last(self, series, times).unwrap_or_default()
    }

    fn last_ms(&mut self, series: &str, times: RangeInclusive<i64>) -> Option<i64> {
        Appender::last_ms(self, series, times).unwrap_or_default()
    }

    fn newest_ms(&self, series: &str) -> Option<i64> {
        Appender::newest_ms(self, series)
    }
}

/// Passes the series, the time and the value of each sample to a function.
pub(crate) struct SampleVisitor<F>(pub F);

impl<F: FnMut(&str, i64, SampleValue<'_>)> SampleSink for SampleVisitor<F> {
    fn number(&mut self, series: &str, ms: i64, value: f64) {
        self.0(series, ms, SampleValue::Number(value.to_bits()));
    }

    fn object(&mut self, series: &str, ms: i64, object: &[u8]) {
        self.0(series, ms, SampleValue::Object(object));
    }
}

/// Why a record has samples that the history cannot take.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum InvalidSample {
    #[error(
        "a sample must have at most {FIELDS_MAX} fields, with names of 1 to {FIELD_BYTES_MAX} bytes: split it, or use a topic outside metrics/"
    )]
    Fields,
    #[error(
        "a record below metrics/series/ must be a JSON object in the topic metrics/series/JOB/INSTANCE, whose fields job and instance agree with the topic, and whose ts is a number"
    )]
    Source,
    #[error("the field {0:?} is not a series with a number, as in \"orders_total\": 42")]
    Series(String),
    #[error(
        "the record has the series {0:?} more than once: send each value in a record of its own"
    )]
    Repeated(String),
}

/// What decoding has found out about a record.
#[derive(Debug, Default)]
pub(crate) struct DecodedRecord {
    /// The first reason why a sample was left out.
    pub invalid: Option<InvalidSample>,
    /// Whether the samples get exactly the time that the record states, even if their series already has it.
    pub has_exact_time: bool,
    /// Whether the record states a time that is not plausible, and gets the time of its arrival.
    pub has_replaced_time: bool,
    /// Whether a producer or a consumer has written the record. Nobody could correct it, and alerts depend on it.
    pub is_from_agent: bool,
    /// Whether the record has no number, and so is no sample.
    pub has_only_text: bool,
}

/// The parts of a container's description from which its labels are made, as the series store keeps them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerInfo {
    /// The container's id.
    pub id: String,
    /// The name of its image.
    pub image: String,
    /// The id of that image.
    pub image_id: String,
    /// Its project in Docker Compose.
    #[serde(rename = "com.docker.compose.project")]
    pub project: String,
    /// Its service in Docker Compose.
    #[serde(rename = "com.docker.compose.service")]
    pub service: String,
    /// When it was started, in Unix milliseconds; 0 if it never was.
    pub started: f64,
    /// Its memory limit; 0 without one.
    pub limit_bytes: u64,
    /// Its CPU quota and the period of that, as far as they are set.
    pub cpu_quota_us: Option<u64>,
    /// See `cpu_quota_us`.
    pub cpu_period_us: Option<u64>,
    /// Whether it has another name from now on.
    pub is_renamed: bool,
    /// Its labels, with the names that they have in PromQL.
    pub labels: Labels,
}

impl From<ContainerDescription> for ContainerInfo {
    fn from(description: ContainerDescription) -> Self {
        Self {
            id: description.full_id.unwrap_or(description.id),
            image: description.image.unwrap_or_default(),
            image_id: description.image_id.unwrap_or_default(),
            project: description.project.unwrap_or_default(),
            service: description.service.unwrap_or_default(),
            started: description.started.unwrap_or_default() as f64,
            limit_bytes: description.limit_bytes.unwrap_or_default(),
            cpu_quota_us: description.cpu_quota_us,
            cpu_period_us: description.cpu_period_us,
            is_renamed: description.renamed.is_some(),
            labels: Labels::default(),
        }
    }
}

/// The parts of an alert's record from which the series `ALERTS` is made.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AlertSample {
    pub state: String,
    pub rule: String,
    pub severity: String,
    pub topic: String,
    pub labels: Labels,
}

impl AlertSample {
    /// Returns the labels of the alert.
    pub fn labels(&self) -> Labels {
        fn short(text: &str) -> &str {
            if text.len() <= series::LABELS_BYTES_MAX {
                text
            } else {
                ""
            }
        }

        if self.topic.starts_with(ALERT_TOPIC_PREFIX) && !self.labels.get("alertname").is_empty() {
            return self.labels.clone();
        }
        // The other labels of a threshold alert may change while it fires.
        Labels::new([
            ("alertname", short(&self.rule)),
            ("severity", short(&self.severity)),
            ("topic", short(&self.topic)),
        ])
    }
}

/// The top-level fields of a payload, in their order.
struct PayloadFields<'a>(Vec<(Cow<'a, str>, &'a str)>);

impl<'de> Visitor<'de> for PayloadFields<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        #[derive(Deserialize)]
        struct FieldName<'a>(#[serde(borrow)] Cow<'a, str>);
        while let Some((FieldName(name), value)) = map.next_entry::<_, &RawValue>()? {
            self.0.push((name, value.get()));
        }
        Ok(self)
    }
}

impl<'a> PayloadFields<'a> {
    /// Parses a JSON object, or a bare number as the field `value`.
    fn parse(payload: &'a [u8]) -> Option<Self> {
        let text = std::str::from_utf8(payload).ok()?.trim_ascii();
        if !text.starts_with('{') {
            serde_json::from_str::<f64>(text).ok()?;
            return Some(Self(vec![(VALUE.into(), text)]));
        }

        let mut json = serde_json::Deserializer::from_str(text);
        let fields = json.deserialize_map(Self(Vec::with_capacity(16))).ok()?;
        json.end().ok()?;
        Some(fields)
    }

    fn get(&self, name: &str) -> Option<&'a str> {
        self.0
            .iter()
            .find(|(field, _)| field == name)
            .map(|(_, json)| *json)
    }

    fn number(&self, name: &str) -> Option<f64> {
        number(self.get(name)?)
    }

    /// Whether the payload is meant as a sample.
    fn has_number(&self) -> bool {
        self.0
            .iter()
            .any(|(name, json)| name != "ts" && number(json).is_some())
    }

    /// Returns the field `ts` as a number. A text of RFC 3339 becomes Unix milliseconds, and any other value NaN.
    fn timestamp(&self) -> Option<f64> {
        let json = self
            .get("ts")
            .filter(|json| *json != "null")?
            .trim_matches('"');
        let from_text = || Some(json.parse::<jiff::Timestamp>().ok()?.as_millisecond() as f64);
        Some(number(json).or_else(from_text).unwrap_or(f64::NAN))
    }
}

fn number(json: &str) -> Option<f64> {
    // Most values are integers, which are parsed much faster as such. The conversion rounds in the same way.
    if let Ok(integer) = json.parse::<u64>() {
        return Some(integer as f64);
    }
    json.parse().ok().filter(|value: &f64| value.is_finite())
}

/// Returns the kind of the series that holds a field, given the field's value as a number.
const fn field_kind(number: Option<f64>) -> &'static str {
    if number.is_some() {
        kind::NUMBER
    } else {
        kind::JSON
    }
}

/// Derives the samples of records.
pub(crate) struct SampleDecoder<'a, S> {
    sink: &'a mut S,
    key: String,
    /// When the current record has arrived, in Unix milliseconds.
    arrival_ms: i64,
    decoded: DecodedRecord,
}

impl<'a, S: SampleSink> SampleDecoder<'a, S> {
    pub fn new(sink: &'a mut S) -> Self {
        Self {
            sink,
            key: String::new(),
            arrival_ms: 0,
            decoded: DecodedRecord::default(),
        }
    }

    pub const fn sink(&mut self) -> &mut S {
        self.sink
    }

    /// Passes the samples of a record to the sink.
    pub fn decode(&mut self, record: &Record<'_>) -> DecodedRecord {
        let Record { topic, payload, .. } = *record;
        self.arrival_ms = (record.time_us / 1000).cast_signed();
        self.decoded.is_from_agent =
            !topic.starts_with(METRICS_PREFIX) || topic.starts_with(SAMPLES_PREFIX);
        if topic.starts_with(series::PREFIX) || topic.starts_with(series::OWN_PREFIX) {
            self.series_record(topic, payload);
        } else if topic.starts_with(METRICS_PREFIX) {
            self.field_record(topic, payload);
        } else if topic.starts_with(INFO_PREFIX) {
            self.container_record(topic, payload);
        } else if topic.starts_with(ALERTS_PREFIX) {
            self.alert_record(topic, payload);
        }
        std::mem::take(&mut self.decoded)
    }

    /// Returns the time of the current record in Unix milliseconds. `ts` may also be in seconds, microseconds or
    /// nanoseconds, because it is plausible in at most one unit.
    fn record_ms(&mut self, ts: Option<f64>) -> i64 {
        let Some(ts) = ts else { return self.arrival_ms };
        if self.is_in_window(ts as i64) {
            self.decoded.has_exact_time = true;
            return ts as i64;
        }

        // An agent always writes milliseconds, but its host's clock may never have been set.
        let converted = [ts * 1e3, ts / 1e3, ts / 1e6].map(|ms| ms.round() as i64);
        match converted.into_iter().find(|ms| self.is_in_window(*ms)) {
            Some(ms) if !self.decoded.is_from_agent => ms,
            _ => {
                self.decoded.has_replaced_time = true;
                self.arrival_ms
            }
        }
    }

    fn is_in_window(&self, ms: i64) -> bool {
        TIME_WINDOW_MS.contains(&ms.saturating_sub(self.arrival_ms))
    }

    /// Returns the field `ts` if it is a plausible time in Unix milliseconds.
    fn stated_ms(&self, fields: &PayloadFields<'_>) -> Option<i64> {
        fields
            .number("ts")
            .map(|ms| ms as i64)
            .filter(|ms| self.is_in_window(*ms))
    }

    /// Returns a time from `ms` on that the current series does not have yet, or else `ms`.
    fn unused_ms(&mut self, ms: i64) -> i64 {
        let last_ms = self.sink.last_ms(&self.key, ms..=ms + SHIFT_MS_MAX);
        let Some(last_ms) = last_ms.filter(|last_ms| last_ms - ms < SHIFT_MS_MAX) else {
            return ms;
        };
        // A stated time may be out of order. Records without one keep the order of their arrival.
        if ms < self.arrival_ms - 1 && self.sink.last_ms(&self.key, ms..=ms).is_none() {
            return ms;
        }
        last_ms + 1
    }

    fn put_json(&mut self, topic: &str, field: &str, ms: i64, value: &impl Serialize) {
        put_field_key(&mut self.key, topic, field, kind::JSON);
        let ms = ms.min(self.arrival_ms);
        let last_ms = self
            .sink
            .newest_ms(&self.key)
            .or_else(|| self.sink.last_ms(&self.key, ms..=i64::MAX));
        let ms = last_ms.map_or(ms, |last_ms| ms.max(last_ms + 1));

        let json = serde_json::to_vec(value).unwrap_or_default();
        self.sink.object(&self.key, ms, &json);
    }

    fn field_record(&mut self, topic: &str, payload: &[u8]) {
        let Some(fields) = PayloadFields::parse(payload) else {
            return;
        };

        // A host's list of processes would take more space than all its other samples.
        let has_processes = topic.ends_with("/processes") && topic.starts_with(SAMPLES_PREFIX);
        let stored = fields.0.iter().filter(|(name, json)| {
            name != "ts" && *json != "null" && !(has_processes && name == "top")
        });
        let count = stored.clone().count();
        let stored = stored
            .filter(|(name, _)| (1..=FIELD_BYTES_MAX).contains(&name.len()))
            .take(FIELDS_MAX);
        if fields.get("interval_ms").is_some() {
            self.decoded.is_from_agent = true;
        }

        let mut ms = self.record_ms(fields.timestamp());
        // A time that the broker has set says nothing about whether two records are the same sample.
        if (0..=1).contains(&(self.arrival_ms - ms)) && !topic.starts_with(SAMPLES_PREFIX) {
            self.decoded.has_exact_time = false;
        }

        let keys = FieldKeys::new(&mut self.key, topic);
        if !self.decoded.has_exact_time {
            let stated_ms = ms;
            for (name, json) in stored.clone() {
                keys.put(&mut self.key, name, field_kind(number(json)));
                ms = ms.max(self.unused_ms(stated_ms));
            }
        }

        self.decoded.has_only_text = !fields.has_number();
        if count > stored.clone().count() && !self.decoded.has_only_text {
            self.decoded.invalid = Some(InvalidSample::Fields);
        }
        for (name, json) in stored {
            let value = number(json);
            keys.put(&mut self.key, name, field_kind(value));
            match value {
                Some(value) => self.sink.number(&self.key, ms, value),
                None => self.sink.object(&self.key, ms, json.as_bytes()),
            }
        }
    }

    fn container_record(&mut self, topic: &str, payload: &[u8]) {
        let Some(fields) = PayloadFields::parse(payload) else {
            return;
        };
        let Some(mut info) = ContainerDescription::from_json(payload).map(ContainerInfo::from)
        else {
            return;
        };

        if let Some(json) = fields
            .get("labels")
            .filter(|json| json.len() <= 2 * series::LABELS_BYTES_MAX)
        {
            let labels: BTreeMap<String, String> = serde_json::from_str(json).unwrap_or_default();
            let names: Vec<_> = labels
                .keys()
                .map(|name| CONTAINER_LABEL_PREFIX.to_owned() + &series::label_name(name))
                .collect();
            info.labels = Labels::new(
                names
                    .iter()
                    .zip(labels.values())
                    .map(|(name, value)| (&**name, &**value)),
            );
        }

        let ms = self.stated_ms(&fields).unwrap_or(self.arrival_ms);
        let json = serde_json::to_vec(&info).unwrap_or_default();
        put_field_key(&mut self.key, topic, CONTAINER_FIELD, kind::JSON);
        self.sink.object(&self.key, ms, &json);
    }

    fn alert_record(&mut self, topic: &str, payload: &[u8]) {
        // Parsed labels take ten times the size of their text. The templates of a rule yield at most 1 MiB.
        const PAYLOAD_BYTES_MAX: usize = 4 << 20;
        if payload.len() > PAYLOAD_BYTES_MAX {
            return;
        }

        // An empty record clears the alert.
        let alert: AlertSample = serde_json::from_slice(payload).unwrap_or_default();
        let ms = PayloadFields::parse(payload).and_then(|fields| self.stated_ms(&fields));
        self.put_json(topic, ALERT_FIELD, ms.unwrap_or(self.arrival_ms), &alert);
    }

    fn series_record(&mut self, topic: &str, payload: &[u8]) {
        let Some(record) = SeriesRecord::parse(topic, payload) else {
            if PayloadFields::parse(payload).is_some_and(|fields| fields.has_number()) {
                self.decoded.invalid = Some(InvalidSample::Source);
            }
            return;
        };
        if record.header.interval_ms.is_some() {
            self.decoded.is_from_agent = true;
        }

        let topic = &*record.source_topic;
        let ms = self.record_ms(record.header.ts.map(|ts| ts as f64));
        let shifts = !self.decoded.has_exact_time;
        if record.header.delta.is_some() {
            self.decoded.has_exact_time = false;
        }

        if !record.header.metadata.is_empty() {
            self.put_json(topic, METADATA_FIELD, ms, &record.header.metadata);
        }

        let mut labels = Vec::new();
        let mut target = record.header.target.as_ref();
        let mut counts = foldhash::HashMap::<u64, i64>::default();
        let count_max = if record.header.delta.is_some() {
            DELTAS_AT_ONCE
        } else {
            1
        };
        let has_sample = record.samples().any(|(_, value)| value.is_some());

        for (field, value) in record.samples() {
            let is_addable = |value: &&Value| {
                record.header.delta.is_none() || value.float().is_none_or(f64::is_finite)
            };
            let value = match value.filter(is_addable) {
                Some(value) if record.parse_labels(field, &mut labels) => value,
                _ => {
                    if has_sample && self.decoded.invalid.is_none() {
                        self.decoded.invalid = Some(InvalidSample::Series(format!("{field:.100}")));
                    }
                    continue;
                }
            };

            // Each of these samples costs a search of its series, and a repeat only a few bytes.
            if shifts || record.header.delta.is_some() {
                put_series_key(&mut self.key, &labels, topic, kind_of(value));
                let count = counts
                    .entry(counts.hasher().hash_one(&self.key))
                    .or_default();
                *count += 1;
                if *count > count_max {
                    let repeated = || InvalidSample::Repeated(format!("{field:.100}"));
                    self.decoded.invalid.get_or_insert_with(repeated);
                    continue;
                }
            }

            let is_up = || {
                labels
                    .iter()
                    .any(|(name, value)| name == NAME && value == "up")
            };
            if let Some(target) = target.take_if(|_| is_up()) {
                put_series_key(&mut self.key, &labels, topic, kind::JSON);
                self.sink.object(
                    &self.key,
                    ms,
                    &serde_json::to_vec(target).unwrap_or_default(),
                );
            }

            if let Some((start_ns, end_ns)) = record.header.delta {
                self.add_delta(&labels, topic, ms, value, start_ns..end_ns);
            } else if shifts {
                let ms = self.unused_ms(ms);
                self.put_value(&labels, topic, ms, value);
            } else {
                self.put_value(&labels, topic, ms, value);
            }
        }
    }

    fn put_value(&mut self, labels: &[ParsedLabel<'_>], topic: &str, ms: i64, value: &Value) {
        put_series_key(&mut self.key, labels, topic, kind_of(value));
        match value {
            Value::Float(value) => self.sink.number(&self.key, ms, *value),
            Value::Histogram(histogram) => self.sink.object(&self.key, ms, &histogram.encode()),
        }
    }

    /// Adds a delta to the total of its series, because PromQL expects cumulative counters. A delta that was added
    /// before is ignored, so a sender can repeat a request.
    fn add_delta(
        &mut self,
        labels: &[ParsedLabel<'_>],
        topic: &str,
        ms: i64,
        delta: &Value,
        period_ns: Range<u64>,
    ) {
        let bytes = match delta {
            Value::Float(value) => value.to_le_bytes().to_vec(),
            Value::Histogram(histogram) => histogram.encode(),
        };
        let identity = [
            &period_ns.start.to_le_bytes(),
            &period_ns.end.to_le_bytes(),
            &bytes[..],
        ]
        .concat();
        let id = f64::from(crc32c::crc32c(&identity));

        put_series_key(&mut self.key, labels, topic, kind::DELTA_ID);
        let stored_samples = self.sink.samples(&self.key, ms..=ms + DELTAS_AT_ONCE);
        if stored_samples.values.contains(&id) {
            return;
        }
        let unused_ms = (ms..)
            .find(|ms| !stored_samples.times.contains(ms))
            .unwrap_or(ms);
        self.sink.number(&self.key, unused_ms, id);

        put_series_key(&mut self.key, labels, topic, kind_of(delta));
        let ms = ms.min(self.arrival_ms + TOTAL_AHEAD_MS_MAX);
        let stored = self
            .sink
            .last(&self.key, ms - TOTAL_IDLE_MS_MAX..=ms + TOTAL_IDLE_MS_MAX);
        let Some((last_ms, last)) = stored.iter().next_back() else {
            self.put_initial_zero(labels, topic, ms, delta, period_ns.start);
            self.put_value(labels, topic, ms, delta);
            return;
        };

        let total = match delta {
            Value::Float(delta) if last.is_finite() => Value::Float(last + delta),
            Value::Float(delta) => Value::Float(*delta),
            Value::Histogram(histogram) => {
                let sum = Histogram::decode(stored.object(last))
                    .and_then(|last| last.add(histogram, 1.0))
                    .map(|sum| Histogram {
                        reset_hint: ResetHint::Unknown,
                        ..sum
                    });
                match sum {
                    Some(sum) if sum.validate().is_ok() => Value::from(sum),
                    _ => delta.clone(),
                }
            }
        };
        // Each total gets a later time than the previous one. Otherwise the counter would appear to have been reset.
        self.put_value(labels, topic, ms.max(last_ms + 1), &total);
    }

    /// Stores the 0 at which a total is known to begin. Without this sample, `increase` would miss the first delta.
    fn put_initial_zero(
        &mut self,
        labels: &[ParsedLabel<'_>],
        topic: &str,
        ms: i64,
        delta: &Value,
        start_ns: u64,
    ) {
        let name = labels
            .iter()
            .find(|label| label.0 == NAME)
            .map_or("", |label| &label.1);
        let zero: Value = match delta {
            Value::Float(_) if series::family_names(name).count() > 1 => Value::Float(0.0),
            Value::Float(_) => return,
            Value::Histogram(histogram) => Histogram::clone(histogram).map(|_| 0.0).into(),
        };

        // An earlier total may be in another partition or in a corrupt block. A 0 after it is a counter reset, but a 0
        // between its samples would count it twice. It ends where this delta's period begins.
        let start_ms = (start_ns / 1_000_000).cast_signed() + 1;
        let earliest_ms = if start_ms < ms { start_ms } else { 0 };
        let zero_ms = earliest_ms.max(ms - INITIAL_ZERO_MS);
        self.put_value(labels, topic, zero_ms, &zero);
    }
}

/// Returns the value of the label [`KIND`](crate::KIND) for a series with such samples.
#[inline]
pub const fn kind_of(value: &Value) -> &'static str {
    if matches!(value, Value::Float(_)) {
        kind::NUMBER
    } else {
        kind::HISTOGRAM
    }
}
