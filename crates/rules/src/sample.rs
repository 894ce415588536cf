//! Parses a payload as a sample.
//!
//! In the topics of AKLight's producers and consumers, a payload is a flat JSON object with a numeric field `value`, or
//! just a number. Devices and applications send other things, so in any other topic every payload is a sample: a JSON
//! object with any fields, or a number or a text, which becomes the field `value`.

use aklight_common::metrics::is_unix_ms;
use aklight_common::{Topic, series};
use aklight_protocol::monitoring::{Payload, topics};
use serde_json::{Map, Value};

/// The maximum length of a unit, in characters. A channel refuses a notification that is too long, together with the
/// alerts of other sources that are in it.
pub(crate) const UNIT_CHARS_MAX: usize = 64;

/// The maximum length of a name that the consumer takes from a record and keeps, in bytes. It is that of a topic.
pub(crate) const NAME_BYTES_MAX: usize = aklight_common::limits::TOPIC_BYTES_MAX;

/// The field that a rule compares if the rule names no field. Source: docs/reference/monitoring.md.
pub const VALUE: &str = "value";

/// The sampling interval, in milliseconds, that is assumed if a sample does not state one. Source:
/// docs/reference/monitoring.md.
pub(crate) const INTERVAL_MS_DEFAULT: u64 = 1_000;

/// The prefixes of the topics whose payloads have the format of docs/reference/monitoring.md.
const NATIVE_PREFIXES: [&str; 4] = [
    topics::SAMPLES_PREFIX,
    topics::INFO_PREFIX,
    topics::EVENTS_PREFIX,
    topics::CONSUMERS_PREFIX,
];

/// The same for a series. It is the default of OpenTelemetry and of Prometheus.
pub const SERIES_INTERVAL_MS_DEFAULT: u64 = 60_000;

/// A series with a longer interval is irregular. The estimate of an interval is at most twice this, whatever the real
/// gap was.
const REGULAR_INTERVAL_MS_MAX: u64 = 150_000;

/// Whether a name or an id from a record is short enough for the consumer to keep it.
pub(crate) fn is_name(text: &str) -> bool {
    text.len() <= NAME_BYTES_MAX
}

/// A measured sample.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    /// When the sample was measured, by the clock of the host that measured it, or `None` if the payload does not
    /// contain the time.
    pub at_ms: Option<u64>,
    /// Whether the sample could not be sent when it was measured.
    pub late: bool,
    /// Whether the sample was delayed before it arrived here, because it could not be sent or because no consumer was
    /// running.
    pub delayed: bool,
    /// The time between two samples of the topic.
    pub interval_ms: u64,
    /// Whether the source's interval is unknown, so that a gap between two samples does not mean that any are missing.
    pub irregular: bool,
    /// Whether the sample only repeats the last value of a source that has sent nothing since.
    pub repeated: bool,
    /// The number in the field `value`, or 0 if there is none.
    pub value: f64,
    /// The unit of the number. It may be empty.
    pub unit: String,
    fields: Map<String, Value>,
}

/// The reason why a payload is not a sample.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SampleError {
    /// The payload is neither a JSON object nor a number.
    #[error("the payload is neither a JSON object nor a number ({0})")]
    NotJson(String),
    /// The payload has no number called `value`.
    #[error("the payload has no number called \"value\"")]
    NoValue,
    /// The payload is a staleness marker.
    #[error("the series has ended")]
    Stale,
}

impl Sample {
    /// Parses the payload of a record from any source.
    ///
    /// # Errors
    /// When the topic is one of AKLight's own and the payload is invalid, or when the payload is a staleness marker.
    pub fn from_record(topic: &Topic, payload: &[u8]) -> Result<Self, SampleError> {
        if NATIVE_PREFIXES
            .iter()
            .any(|prefix| topic.as_str().starts_with(prefix))
        {
            let sample = Self::parse(payload)?;
            // A producer always states its interval, but a script may write to these topics too.
            let irregular = topic.as_str().starts_with(topics::METRICS_PREFIX)
                && !sample.fields.contains_key("interval_ms");
            return Ok(Self {
                irregular,
                ..sample
            });
        }

        let as_text = || std::str::from_utf8(payload).ok().map(str::trim).into();
        let fields = match aklight_common::json::from_slice(payload).unwrap_or_else(|_| as_text()) {
            Value::Object(fields) => fields,
            value => Map::from_iter([(VALUE.to_owned(), value)]),
        };
        let interval_ms = fields.get("interval_ms").and_then(Value::as_u64);
        let mut sample = Self::from_fields(fields);
        let is_series = series::parts(topic.as_str()).is_some();
        if is_series && sample.text(VALUE) == Some("stale") {
            return Err(SampleError::Stale);
        }

        sample.at_ms = sample.at_ms.filter(|ms| is_unix_ms(topic.as_str(), *ms));
        sample.irregular = interval_ms.is_none();
        if is_series {
            sample.set_series_interval(interval_ms.unwrap_or(SERIES_INTERVAL_MS_DEFAULT));
            if interval_ms.is_none() {
                sample.irregular = true;
            }
        }
        Ok(sample)
    }

    /// Parses a payload in AKLight's own format.
    ///
    /// # Errors
    /// The reason why the payload is not a sample.
    pub fn parse(payload: &[u8]) -> Result<Self, SampleError> {
        let fields = match aklight_common::json::from_slice(payload) {
            Ok(Value::Object(fields)) => fields,
            // Users and scripts may send the value alone.
            Ok(Value::Number(value)) => Map::from_iter([(VALUE.to_owned(), value.into())]),
            Ok(other) => return Err(SampleError::NotJson(format!("it is {other}"))),
            Err(error) => return Err(SampleError::NotJson(error.to_string())),
        };
        if fields.get(VALUE).and_then(Value::as_f64).is_none() {
            return Err(SampleError::NoValue);
        }
        Ok(Self::from_fields(fields))
    }

    fn from_fields(fields: Map<String, Value>) -> Self {
        let value = fields
            .get(VALUE)
            .and_then(Value::as_f64)
            .unwrap_or_default();
        let at_ms = fields.get("ts").and_then(Value::as_u64);
        let late = fields.get("late").and_then(Value::as_bool).unwrap_or(false);
        let interval_ms = fields
            .get("interval_ms")
            .and_then(Value::as_u64)
            .unwrap_or(INTERVAL_MS_DEFAULT);
        let unit = fields
            .get("unit")
            .and_then(Value::as_str)
            .unwrap_or_default();
        let unit = unit.chars().take(UNIT_CHARS_MAX).collect();
        Self {
            at_ms,
            late,
            delayed: late,
            interval_ms,
            irregular: false,
            repeated: false,
            value,
            unit,
            fields,
        }
    }

    /// Returns a field. If no field has this exact name, each dot selects a nested field or an element of a list.
    fn get(&self, field: &str) -> Option<&Value> {
        self.fields.get(field).or_else(|| {
            let mut path = field.split('.');
            let first = self.fields.get(path.next()?)?;
            path.try_fold(first, |value, name| {
                value
                    .get(name)
                    .or_else(|| value.get(name.parse::<usize>().ok()?))
            })
        })
    }

    /// Like [`Self::number`], but also accepts a finite number in quotes, and a boolean as 1 or 0.
    pub(crate) fn coerced_number(&self, field: &str) -> Option<f64> {
        match self.get(field)? {
            Value::String(text) => text
                .trim()
                .parse::<f64>()
                .ok()
                .filter(|number| number.is_finite()),
            Value::Bool(flag) => Some(f64::from(*flag)),
            value => value.as_f64(),
        }
    }

    /// Returns the number in a field of the payload, if there is one.
    pub fn number(&self, field: &str) -> Option<f64> {
        self.get(field).and_then(Value::as_f64)
    }

    /// Returns a copy of the sample in which the field `field` is set to `number`.
    #[must_use]
    pub(crate) fn with_number(&self, field: &str, number: usize) -> Self {
        let mut sample = self.clone();
        sample.fields.insert(field.to_owned(), number.into());
        sample
    }

    /// Sets the interval of a series, which its sender has stated or which was estimated.
    pub(crate) fn set_series_interval(&mut self, interval_ms: u64) {
        self.interval_ms = interval_ms;
        self.irregular = interval_ms > REGULAR_INTERVAL_MS_MAX;
    }

    pub(crate) fn set_text(&mut self, field: &str, text: &str) {
        self.fields.insert(field.to_owned(), text.into());
    }

    /// Returns the text in a field of the payload, if there is one. A boolean is returned as `true` or `false`.
    pub fn text(&self, field: &str) -> Option<&str> {
        match self.get(field)? {
            Value::String(text) => Some(text),
            Value::Bool(true) => Some("true"),
            Value::Bool(false) => Some("false"),
            _ => None,
        }
    }

    /// Reads the payload as one of AKLight's own records.
    #[must_use]
    pub fn to_payload<T: Payload + Default>(&self) -> T {
        T::deserialize(&self.fields).unwrap_or_default()
    }

    /// Returns the boolean in a field of the payload, which may also be written as 1 or 0.
    pub fn flag(&self, field: &str) -> Option<bool> {
        match self.coerced_number(field) {
            Some(1.0) => Some(true),
            Some(0.0) => Some(false),
            _ => self.text(field)?.parse().ok(),
        }
    }

    /// Returns the name and the text of every field whose value is a text.
    pub(crate) fn text_fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.fields
            .iter()
            .filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_long_unit_is_truncated() {
        let payload = format!(r#"{{"value":1,"unit":"{}"}}"#, "x".repeat(1 << 20));
        assert_eq!(
            Sample::parse(payload.as_bytes())
                .expect("a sample")
                .unit
                .len(),
            UNIT_CHARS_MAX
        );
    }

    #[test]
    fn a_sample_has_a_value_and_optional_fields() {
        let sample =
            Sample::parse(br#"{"ts":5,"value":12,"unit":"%","fs_used_percent":3.5,"late":true}"#)
                .expect("a sample");
        assert_eq!(
            (sample.at_ms, sample.value, sample.unit.as_str()),
            (Some(5), 12.0, "%")
        );
        assert_eq!((sample.late, sample.interval_ms), (true, 1_000));
        assert_eq!(sample.number("fs_used_percent"), Some(3.5));
        assert_eq!(sample.number("late"), None);
        assert_eq!(
            (sample.text("late"), sample.text("unit")),
            (Some("true"), Some("%"))
        );
        assert_eq!(
            (sample.flag("late"), sample.flag("value")),
            (Some(true), None)
        );
        assert_eq!((sample.text("value"), sample.text("none")), (None, None));

        let bare = Sample::parse(br#"{"value":1,"interval_ms":60000}"#).expect("a sample");
        assert_eq!(
            (bare.at_ms, bare.late, bare.interval_ms),
            (None, false, 60_000)
        );
    }

    #[test]
    fn an_invalid_payload_gives_the_reason() {
        assert_eq!(Sample::parse(b" 42").expect("a sample").value, 42.0);
        for invalid in [&b""[..], b"{", b"[1]", b"\xff", b"null"] {
            assert_matches!(Sample::parse(invalid), Err(SampleError::NotJson(_)));
        }
        for invalid in [&b"{}"[..], br#"{"value":"1"}"#, br#"{"value":null}"#] {
            assert_eq!(Sample::parse(invalid), Err(SampleError::NoValue));
        }
    }

    #[test]
    fn a_source_without_an_interval_is_irregular_below_the_topics_of_hosts_too() {
        let topic = Topic::new("metrics/docker/a/cpu").expect("a topic");
        let is_irregular = |payload: &str| {
            Sample::from_record(&topic, payload.as_bytes()).map(|sample| sample.irregular)
        };
        assert_eq!(is_irregular(r#"{"ts":1,"value":95}"#), Ok(true));
        assert_eq!(
            is_irregular(r#"{"ts":1,"value":95,"interval_ms":1000}"#),
            Ok(false)
        );
    }
}
