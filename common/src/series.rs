//! A series is a metric with one set of labels, as in OpenTelemetry, Prometheus and StatsD. Each series is one topic.
//!
//! ```text
//! metrics/series/shop/web1:8080/orders_total/8e6b3b30929e8941
//! {"ts":1766760000000,"value":42.0,"interval_ms":15000,"unit":"","metric":"orders_total","type":"counter",
//!  "labels":{"instance":"web1:8080","job":"shop","town":"Ipoh"}}
//! ```
//!
//! The topic's levels are the labels `job` and `instance` (together the *source*), the name, and a hash of the name and
//! all labels. So a series has the same topic whichever protocol delivered it, and a pattern matches it without reading
//! a record. A long level is truncated, so only the payload has the exact labels. docs/reference/monitoring.md is the
//! reference.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::metrics::{VALUE, field};
use crate::topic::unescape;

/// The prefix of the topics of all series.
pub const PREFIX: &str = "metrics/series/";

/// By default, one source (a pair of the labels `job` and `instance`) may have at most this many series. Prometheus's
/// `node_exporter` has about 1,000, and a large exporter 10,000.
pub const PER_SOURCE_MAX: usize = 20_000;

/// The maximum total length of a series' name, unit and labels, written as JSON. With this limit, a collector process
/// can send a whole record to the producer in one atomic write to a pipe.
pub const DESCRIPTION_BYTES_MAX: usize = 3_600;

/// The maximum lengths of the topic levels for the job, the instance and the name. The topic must stay valid when an
/// alert about the series puts `alerts/{rule}/` before it.
const LEVEL_BYTES_MAX: [usize; 3] = [36, 44, 68];

/// The usual length of the start of a payload (the fields `ts`, `value` and `interval_ms`), rounded up.
const PAYLOAD_PREFIX_BYTES: usize = 80;

/// The last character of a topic level that was truncated.
const TRUNCATION_MARK: char = '~';

/// The topic level that is used if a series has no `job` label or no `instance` label.
const MISSING_LABEL: &str = "-";

/// The JSON text in the field `value` of a staleness marker.
const STALE_MARKER: &str = "\"stale\"";

/// The type of a metric. The buckets, the sum and the count of a histogram are series of their own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MetricType {
    /// The sender has not given the type.
    #[default]
    Unknown,
    /// The value can increase and decrease.
    Gauge,
    /// The value only increases, except when it is reset to 0.
    Counter,
    /// A part of a histogram.
    Histogram,
    /// A part of a summary.
    Summary,
}

/// The properties that all series of one metric share.
#[derive(Debug, Clone, Copy)]
pub struct MetricFamily<'a> {
    /// The name, such as `orders_total`.
    pub name: &'a str,
    /// The type.
    pub kind: MetricType,
    /// The unit, such as `seconds`. It may be empty.
    pub unit: &'a str,
}

/// The reason why a series cannot be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum SeriesError {
    /// The name is empty.
    #[error("a series needs a name")]
    NoName,
    /// The description is longer than [`DESCRIPTION_BYTES_MAX`].
    #[error("the name and the labels of a series must have at most {DESCRIPTION_BYTES_MAX} bytes")]
    TooLong,
}

/// The topic of a series and the constant part of its payloads, prepared once for writing many records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Series {
    topic: String,
    /// The JSON text with which each payload ends: the unit, the name, the type and the labels.
    description: Vec<u8>,
}

/// The fields of a payload that describe its series.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct SeriesDescription {
    /// The name.
    pub metric: String,
    /// The type.
    pub r#type: MetricType,
    /// The unit.
    pub unit: String,
    /// The labels, without the name.
    pub labels: BTreeMap<String, String>,
}

impl SeriesDescription {
    /// Reads the description from a payload. Returns `None` if the payload is invalid or far too long, or if its job,
    /// instance or metric differs from the one in `topic`. Permissions are checked only for the topic, so without
    /// this check a client could forge the series of another client.
    #[must_use]
    pub fn from_record(topic: &str, payload: &[u8]) -> Option<Self> {
        let payload = Some(payload).filter(|it| it.len() <= 2 * DESCRIPTION_BYTES_MAX)?;
        let this: Self = serde_json::from_slice(payload).ok()?;
        let label = |name| this.labels.get(name).map_or("", String::as_str);
        topic
            .starts_with(&topic_prefix([label("job"), label("instance"), &this.metric].map(Some)))
            .then_some(this)
    }
}

impl Series {
    /// Describes a series. The labels may be in any order. If two labels have the same name, the later one is used. A
    /// label with an empty value is omitted.
    ///
    /// # Errors
    /// When the name is empty, or the description is too long.
    pub fn new(
        family: MetricFamily<'_>,
        mut labels: Vec<(&str, &str)>,
    ) -> Result<Self, SeriesError> {
        let MetricFamily { name, kind, unit } = family;
        let bytes: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
        if name.is_empty() {
            return Err(SeriesError::NoName);
        } else if bytes + name.len() + unit.len() > DESCRIPTION_BYTES_MAX {
            return Err(SeriesError::TooLong);
        }
        labels.reverse();
        labels.sort_by_key(|(name, _)| *name);
        labels.dedup_by_key(|(name, _)| *name);
        labels.retain(|(name, value)| !name.is_empty() && !value.is_empty());
        let mut out = Vec::with_capacity(80 + name.len() + bytes + 6 * labels.len());
        put_text(&mut out, "\"unit\":", unit);
        put_text(&mut out, ",\"metric\":", name);
        put_json(&mut out, ",\"type\":", &kind);
        out.extend_from_slice(b",\"labels\":{");
        for (nth, (name, value)) in labels.iter().enumerate() {
            put_text(&mut out, if nth == 0 { "" } else { "," }, name);
            put_text(&mut out, ":", value);
        }
        out.extend_from_slice(b"}}");
        if out.len() > DESCRIPTION_BYTES_MAX {
            return Err(SeriesError::TooLong);
        }
        let label = |key| labels.iter().find(|(name, _)| *name == key).map_or("", |it| it.1);
        let mut topic = topic_prefix([label("job"), label("instance"), name].map(Some));
        let texts =
            [name].into_iter().chain(labels.iter().flat_map(|(name, value)| [*name, *value]));
        // Writing to a string cannot fail.
        let _ = write!(topic, "{:016x}", hash(texts));
        Ok(Self { topic, description: out })
    }

    /// Returns the topic.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns about how many bytes a record of this series has.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        PAYLOAD_PREFIX_BYTES + 2 * self.topic.len() + self.description.len()
    }

    /// Returns the payload of a sample. If `value` is `None`, the payload is a staleness marker.
    #[must_use]
    pub fn payload(&self, ts_ms: u64, value: Option<f64>, interval_ms: u64) -> Vec<u8> {
        let mut out = Vec::with_capacity(PAYLOAD_PREFIX_BYTES + self.description.len());
        self.put_payload(&mut out, ts_ms, value, interval_ms);
        out
    }

    /// Appends the [payload](Self::payload) of a sample.
    pub fn put_payload(&self, out: &mut Vec<u8>, ts_ms: u64, value: Option<f64>, interval_ms: u64) {
        put_json(out, "{\"ts\":", &ts_ms);
        out.extend_from_slice(b",\"value\":");
        // JSON has no numbers for NaN and the infinities.
        match value {
            None => out.extend_from_slice(STALE_MARKER.as_bytes()),
            Some(f64::INFINITY) => put_json(out, "", &"+Inf"),
            Some(f64::NEG_INFINITY) => put_json(out, "", &"-Inf"),
            Some(value) if value.is_nan() => put_json(out, "", &"NaN"),
            Some(value) => put_json(out, "", &value),
        }
        put_json(out, ",\"interval_ms\":", &interval_ms);
        out.push(b',');
        out.extend_from_slice(&self.description);
    }
}

/// The flag of a sample that only repeats the last value of its source.
pub const REPEATED: &str = "repeated";

/// The flag of a sample whose `interval_ms` is assumed, because its series is new.
pub const INTERVAL_ASSUMED: &str = "interval_assumed";

/// Adds the field `"name":true` to the payload that begins at `start` in `out`.
pub fn set_flag(out: &mut Vec<u8>, start: usize, name: &str) {
    out.splice(start + 1..start + 1, format!("\"{name}\":true,").into_bytes());
}

fn put_json(out: &mut Vec<u8>, prefix: &str, value: &impl Serialize) {
    out.extend_from_slice(prefix.as_bytes());
    // Writing a plain value to memory cannot fail.
    let _ = serde_json::to_writer(out, value);
}

/// Like [`put_json`], but faster for a text that needs no escapes.
fn put_text(out: &mut Vec<u8>, prefix: &str, text: &str) {
    if text.bytes().any(|byte| byte < b' ' || byte == b'"' || byte == b'\\') {
        return put_json(out, prefix, &text);
    }
    for part in [prefix, "\"", text, "\""] {
        out.extend_from_slice(part.as_bytes());
    }
}

/// Returns the 64-bit FNV-1a hash of the texts. Each text is terminated with the byte 0xFF, which never occurs in
/// UTF-8. The hash is part of the names of stored topics, so the algorithm must never change.
fn hash<'a>(texts: impl Iterator<Item = &'a str>) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    texts.fold(0xcbf2_9ce4_8422_2325, |hash, text| step(text.bytes().fold(hash, step), 0xff))
}

/// Returns the topic of a series without its last level, the hash. Each `None` becomes the wildcard `+`.
fn topic_prefix(job_instance_name: [Option<&str>; 3]) -> String {
    let mut out = String::with_capacity(128) + PREFIX;
    for (text, bytes_max) in job_instance_name.into_iter().zip(LEVEL_BYTES_MAX) {
        let end = out.len() + bytes_max;
        out += text.map_or("+", |text| if text.is_empty() { MISSING_LABEL } else { "" });
        let text = text.unwrap_or_default();
        let capacity = (end + 1).saturating_sub(out.len() + "%00~".len());
        let (plain, rest) = text.split_at(text.bytes().take(capacity).take_while(is_plain).count());
        out += plain;
        for byte in rest.bytes() {
            if out.len() + "%00~".len() > end {
                out.push(TRUNCATION_MARK);
                break;
            } else if is_plain(&byte) {
                out.push(byte.into());
            } else {
                let _ = write!(out, "%{byte:02X}");
            }
        }
        out.push('/');
    }
    out
}

/// Whether a byte needs no escape in a level.
const fn is_plain(byte: &u8) -> bool {
    matches!(byte, b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'-' | b'.' | b':' | b'@')
}

/// Returns a pattern for the series with this job, instance and name. `None` matches any value. Long values are
/// truncated in topics, so the pattern may also match a series whose value merely has the same prefix.
#[must_use]
pub fn pattern(job_instance_name: [Option<&str>; 3]) -> String {
    topic_prefix(job_instance_name) + "+"
}

/// Returns the levels for the job, the instance, the name and the hash, if this is the topic of a series.
#[must_use]
pub fn parts(topic: &str) -> Option<[&str; 4]> {
    let mut levels = topic.strip_prefix(PREFIX)?.split('/');
    let parts = [levels.next()?, levels.next()?, levels.next()?, levels.next()?];
    levels.next().is_none().then_some(parts)
}

/// Returns the source of a series as `job/instance`. It is used as the record key, so a source stays in one partition.
#[must_use]
pub fn source(topic: &str) -> Option<&str> {
    let rest = topic.strip_prefix(PREFIX)?;
    Some(&rest[..memchr::memchr_iter(b'/', rest.as_bytes()).nth(1)?])
}

/// Returns the metric name in the topic of a series, or `None` if the name was truncated or escaped there.
#[must_use]
pub fn plain_name(topic: &str) -> Option<&str> {
    parts(topic).map(|[_, _, name, _]| name).filter(|name| !name.contains([TRUNCATION_MARK, '%']))
}

/// Returns a display name for a series: `orders_total of shop on web1:8080`.
#[must_use]
pub fn display_name(topic: &str) -> Option<String> {
    let [job, instance, name, _] = parts(topic)?;
    let present = [("", name), (" of ", job), (" on ", instance)]
        .into_iter()
        .filter(|it| it.1 != MISSING_LABEL);
    Some(
        present
            .map(|(word, level)| format!("{word}{}", String::from_utf8_lossy(&unescape(level))))
            .collect(),
    )
}

/// Returns the value of a payload: `Some(None)` for a staleness marker, and `None` if it has no value.
#[must_use]
pub fn value(payload: &[u8]) -> Option<Option<f64>> {
    match field(payload, VALUE)? {
        STALE_MARKER => Some(None),
        text => text.trim_matches('"').parse().ok().map(Some),
    }
}

/// Converts the name of a metric or label to a valid Prometheus name. ASCII letters and digits are kept, and each run
/// of other characters becomes one `_`.
#[must_use]
pub fn sanitized(name: &str) -> Cow<'_, str> {
    if name.bytes().all(|byte| byte.is_ascii_alphabetic()) {
        return name.into();
    }
    let mut out = String::with_capacity(name.len());
    for c in name.chars() {
        if out.is_empty() && c.is_ascii_digit() {
            out.push('_');
        }
        if c.is_ascii_alphanumeric() {
            out.push(c);
        } else if !out.ends_with('_') {
            out.push('_');
        }
    }
    out.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Pattern, Topic};

    fn counter(name: &str) -> MetricFamily<'_> {
        MetricFamily { name, kind: MetricType::Counter, unit: "" }
    }

    #[test]
    fn a_series_has_the_documented_topic_and_payload_in_any_order_of_labels() {
        let labels = vec![
            ("town", "x"),
            ("job", "shop"),
            ("town", "Ipoh"),
            ("none", ""),
            ("instance", "web1:8080"),
        ];
        let series = Series::new(counter("orders_total"), labels).expect("valid");
        assert_eq!(series.topic(), "metrics/series/shop/web1:8080/orders_total/8e6b3b30929e8941");
        assert_eq!(
            String::from_utf8_lossy(&series.payload(7, Some(42.0), 15_000)),
            r#"{"ts":7,"value":42.0,"interval_ms":15000,"unit":"","metric":"orders_total","type":"counter","labels":{"instance":"web1:8080","job":"shop","town":"Ipoh"}}"#
        );
        assert_eq!(source(series.topic()), Some("shop/web1:8080"));
        assert_eq!(
            display_name(series.topic()).as_deref(),
            Some("orders_total of shop on web1:8080")
        );
        let truncated =
            |job: &str| pattern([Some(job), Some("a b"), None]).replace(&"j".repeat(32), "…");
        assert_eq!(truncated(&"j".repeat(33)), "metrics/series/…j/a%20b/+/+");
        assert_eq!(truncated(&"j".repeat(34)), "metrics/series/…j~/a%20b/+/+");
        let escaped = "\n".repeat(DESCRIPTION_BYTES_MAX / 2);
        assert_eq!(Series::new(counter("a"), vec![("b", &escaped)]), Err(SeriesError::TooLong));
        assert_eq!(sanitized("5xx..per-café"), "_5xx_per_caf_");
    }

    proptest! {
        #[test]
        fn any_series_matches_its_pattern_and_its_payload_round_trips(
            name in "\\PC{1,90}", job in "(?s).{0,60}", instance in "[a-z/+#-]{0,60}",
            number in proptest::option::of(proptest::num::f64::ANY),
        ) {
            let labels = vec![("job", job.as_str()), ("instance", &instance), ("value", "1")];
            let series = Series::new(counter(&name), labels).expect("valid");
            let alert_topic = format!("alerts/{}/{}", "r".repeat(64), series.topic());
            prop_assert!(Topic::new(&alert_topic).is_ok());
            let found = Pattern::new(&pattern([Some(&job), None, Some(&name)])).expect("a pattern");
            prop_assert!(found.matches(series.topic()));
            prop_assert!(plain_name(series.topic()).is_none_or(|plain| plain == name));
            let payload = series.payload(1, number, 1);
            prop_assert_eq!(format!("{:?}", value(&payload)), format!("{:?}", Some(number)));
            let read: SeriesDescription = serde_json::from_slice(&payload).expect("JSON");
            prop_assert_eq!((&read.metric, read.labels.get("job").map_or("", String::as_str)), (&name, &*job));
        }
    }
}
