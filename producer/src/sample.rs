//! Samples: single measurements, sent as flat JSON objects.
//!
//! A [`Sample`] contains the measured values and their time. [`Sample::to_json`] writes `ts`, `value` and `unit` first,
//! so that they are easy to find. A collector writes exactly one such object and a newline into its pipe for each
//! sample. The payload is sent unchanged, except for two fields that may be added. [`mark_interval`] adds the
//! measurement interval. `mark_late` adds the information that no broker could accept the sample when it was
//! measured.
//!
//! Invariant: the JSON is one line and ends with `}`. There are no nested values except lists of numbers. NaN is
//! written as 0.

use std::borrow::Cow;
use std::fmt::Write as _;

use aklight_common::metrics::number;

/// The value of a field in a sample.
#[derive(Debug, Clone, PartialEq)]
pub enum FieldValue {
    /// An integer, such as a size in bytes or a count.
    Integer(u64),
    /// Percentages and ratios; written with at most two decimals, as `docker stats` shows them.
    Float(f64),
    /// Text, such as the state of a container.
    Text(String),
    /// A list of numbers, such as the values of the last minute.
    List(Vec<FieldValue>),
}

impl FieldValue {
    fn write(&self, out: &mut String) {
        // Writing into a String cannot fail.
        let _ = match self {
            Self::Integer(integer) => write!(out, "{integer}"),
            Self::Float(float) => write!(out, "{}", rounded(*float)),
            Self::Text(text) => write!(out, "{}", serde_json::Value::from(text.as_str())),
            Self::List(values) => {
                out.push('[');
                for (index, value) in values.iter().enumerate() {
                    if index > 0 {
                        out.push(',');
                    }
                    value.write(out);
                }
                out.push(']');
                Ok(())
            }
        };
    }
}

/// Rounds to two decimals, because counters that are read once a second are not more precise.
fn rounded(float: f64) -> f64 {
    if float.is_finite() {
        (float * 100.0).round() / 100.0
    } else {
        0.0
    }
}

impl From<u64> for FieldValue {
    fn from(integer: u64) -> Self {
        Self::Integer(integer)
    }
}

impl From<f64> for FieldValue {
    fn from(float: f64) -> Self {
        Self::Float(float)
    }
}

impl From<i64> for FieldValue {
    #[expect(clippy::cast_precision_loss, reason = "an exit code is small")]
    fn from(integer: i64) -> Self {
        u64::try_from(integer).map_or(Self::Float(integer as f64), Self::Integer)
    }
}

impl From<bool> for FieldValue {
    /// Returns 1 for true and 0 for false, because alert rules compare numbers.
    fn from(flag: bool) -> Self {
        Self::Integer(u64::from(flag))
    }
}

impl From<&str> for FieldValue {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// One measurement.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    ts_ms: u64,
    value: FieldValue,
    unit: Cow<'static, str>,
    fields: Vec<(Cow<'static, str>, FieldValue)>,
}

impl Sample {
    /// Creates a sample of `value`, measured at `ts_ms` (Unix time in milliseconds).
    #[must_use]
    pub fn new(
        ts_ms: u64,
        value: impl Into<FieldValue>,
        unit: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self {
            ts_ms,
            value: value.into(),
            unit: unit.into(),
            fields: Vec::new(),
        }
    }

    /// Adds a further field.
    #[must_use]
    pub fn with(
        mut self,
        name: impl Into<Cow<'static, str>>,
        value: impl Into<FieldValue>,
    ) -> Self {
        self.fields.push((name.into(), value.into()));
        self
    }

    /// Adds a further field if `value` is not `None`.
    #[must_use]
    pub(crate) fn with_some(
        self,
        name: &'static str,
        value: Option<impl Into<FieldValue>>,
    ) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// Adds the measurement interval to the sample. Used for metrics that are measured less often than the
    /// producer's other metrics.
    #[must_use]
    pub(crate) fn with_interval(self, interval_us: u64) -> Self {
        self.with(INTERVAL_FIELD, interval_us.div_ceil(1000))
    }

    /// Returns the main value, which alert rules check.
    pub(crate) fn value(&self) -> f64 {
        as_f64(&self.value)
    }

    pub(crate) fn field(&self, name: &str) -> Option<f64> {
        self.fields
            .iter()
            .find(|(field, _)| *field == name)
            .map(|(_, value)| as_f64(value))
    }

    /// Returns the payload: one line of JSON, without a newline.
    #[must_use]
    pub fn to_json(&self) -> String {
        let mut out = String::with_capacity(32 * (3 + self.fields.len()));
        let _ = write!(out, "{{\"ts\":{},\"value\":", self.ts_ms);
        self.value.write(&mut out);
        let _ = write!(out, ",\"unit\":\"{}\"", self.unit);
        for (name, value) in &self.fields {
            let _ = match name {
                Cow::Borrowed(name) => write!(out, ",\"{name}\":"),
                // The name of a container's label may contain any character, so it must be escaped.
                Cow::Owned(name) => write!(out, ",{}:", serde_json::Value::from(name.as_str())),
            };
            value.write(&mut out);
        }
        out.push('}');
        out
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "for comparing only; the JSON is written exactly"
)]
fn as_f64(value: &FieldValue) -> f64 {
    match value {
        FieldValue::Integer(integer) => *integer as f64,
        FieldValue::Float(float) => rounded(*float),
        FieldValue::Text(_) | FieldValue::List(_) => f64::NAN,
    }
}

/// Whether a line from a collector process has the form of a sample.
pub(crate) fn is_payload(line: &[u8]) -> bool {
    line.starts_with(b"{\"ts\":") && line.ends_with(b"}")
}

/// Adds `"late":true` to the payload of a sample that had to wait for a broker.
pub(crate) fn mark_late(payload: &mut Vec<u8>) {
    append_field(payload, "\"late\":true");
}

/// The measurement interval that readers assume if a sample does not state its interval. Source:
/// docs/reference/monitoring.md.
const INTERVAL_US_DEFAULT: u64 = 1_000_000;

const INTERVAL_FIELD: &str = "interval_ms";

/// Adds `"interval_ms":…` to the payload of a sample that is measured every `interval_us` microseconds. Does nothing if
/// that is the default interval or if the sample already contains the field (`Sample::with_interval`).
pub fn mark_interval(payload: &mut Vec<u8>, interval_us: u64) {
    if interval_us != INTERVAL_US_DEFAULT && number(payload, INTERVAL_FIELD).is_none() {
        let field = format!("\"{INTERVAL_FIELD}\":{}", interval_us.div_ceil(1000));
        append_field(payload, &field);
    }
}

/// Appends `field` to a payload. `field` must already be encoded as JSON.
fn append_field(payload: &mut Vec<u8>, field: &str) {
    debug_assert!(is_payload(payload), "{}", payload.escape_ascii());
    payload.pop();
    payload.extend_from_slice(format!(",{field}}}").as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_a_flat_json_object_with_the_required_fields_first() {
        let sample = Sample::new(1_700_000_000_123, 12.345_6, "percent")
            .with("cpus", 2_u64)
            .with("limit_cpus", 1.5);
        assert_eq!(
            sample.to_json(),
            r#"{"ts":1700000000123,"value":12.35,"unit":"percent","cpus":2,"limit_cpus":1.5}"#
        );
        let read: serde_json::Value = serde_json::from_str(&sample.to_json()).expect("JSON");
        assert_eq!(read["ts"], 1_700_000_000_123_u64);
    }

    #[test]
    fn non_finite_numbers_are_written_as_zero() {
        assert!(
            Sample::new(1, f64::NAN, "percent")
                .to_json()
                .contains("\"value\":0,")
        );
        assert!(
            Sample::new(1, f64::INFINITY, "percent")
                .to_json()
                .contains("\"value\":0,")
        );
    }

    #[test]
    fn a_number_is_found_by_its_whole_name() {
        let sample = Sample::new(1, 2.0, "bytes/s")
            .with("max_rx", 3_u64)
            .with("rx_bytes", 4_u64)
            .with("rx", 5.25)
            .with("word", "rx");
        let json = sample.to_json();
        let found = ["rx", "max_rx", "word", "tx"].map(|name| number(json.as_bytes(), name));
        assert_eq!(found, [Some(5.25), Some(3.0), None, None]);
    }

    #[test]
    fn texts_lists_and_labels_are_escaped() {
        let sample = Sample::new(1, true, "state")
            .with("state", "a \"word\"\n")
            .with("aklight.\t\"x\"".to_owned(), "y")
            .with("last_cpu", FieldValue::List(vec![1.5.into(), 2_u64.into()]))
            .with("ended", false);
        let json = sample.to_json();
        assert!(!json.contains(['\t', '\n']), "{json}");
        let read: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        let expect = serde_json::json!({"ts":1,"value":1,"unit":"state","state":"a \"word\"\n",
            "aklight.\t\"x\"":"y","last_cpu":[1.5,2],"ended":0});
        assert_eq!(read, expect);
    }

    #[test]
    fn mark_late_only_adds_the_late_field() {
        let mut payload = Sample::new(7, 1_u64, "bytes/s").to_json().into_bytes();
        mark_late(&mut payload);
        let read: serde_json::Value = serde_json::from_slice(&payload).expect("JSON");
        assert_eq!(
            read,
            serde_json::json!({"ts":7,"value":1,"unit":"bytes/s","late":true})
        );
    }

    #[test]
    fn a_sample_has_its_interval_unless_it_is_one_second() {
        for (interval_us, expect) in [
            (1_000_000, r#"{"ts":7,"value":1,"unit":"x"}"#),
            (
                100_000,
                r#"{"ts":7,"value":1,"unit":"x","interval_ms":100}"#,
            ),
            (
                60_000_000,
                r#"{"ts":7,"value":1,"unit":"x","interval_ms":60000}"#,
            ),
        ] {
            let mut payload = Sample::new(7, 1_u64, "x").to_json().into_bytes();
            mark_interval(&mut payload, interval_us);
            assert_eq!(String::from_utf8_lossy(&payload), expect);
        }

        let slow = Sample::new(7, 1_u64, "x")
            .with_interval(5_000_000)
            .to_json();
        assert_eq!(slow, r#"{"ts":7,"value":1,"unit":"x","interval_ms":5000}"#);

        let mut payload = slow.clone().into_bytes();
        mark_interval(&mut payload, 100_000);
        assert_eq!(String::from_utf8_lossy(&payload), slow);
    }
}
