//! Samples: single measurements, sent as flat JSON objects.
//!
//! A [`Sample`] is the JSON of one of the payloads in [`aklight_protocol::monitoring`], or of a value with its unit. It
//! begins with `ts`, `value` and `unit`, so that they are easy to find. A collector writes exactly one such object and
//! a newline into its pipe for each sample. The payload is sent unchanged, except for two fields that may be added.
//! [`mark_interval`] adds the measurement interval. `mark_late` adds the information that no broker could accept the
//! sample when it was measured.
//!
//! Invariant: the JSON is one line and ends with `}`. There are no nested values except lists. NaN is
//! written as 0.

use std::io;

use aklight_common::metrics::{VALUE, number};
use aklight_protocol::monitoring::Payload;
use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

/// The initial capacity of a sample's JSON, in bytes. It suffices for the frequent samples.
const JSON_CAPACITY_BYTES: usize = 256;

/// Writes JSON with the number formats of samples.
struct SampleFormatter;

impl Formatter for SampleFormatter {
    /// Writes at most two decimals, as `docker stats` shows them, and none for a whole number.
    fn write_f64<W: ?Sized + io::Write>(&mut self, out: &mut W, float: f64) -> io::Result<()> {
        write!(out, "{}", rounded(float))
    }

    /// Writes 1 for true and 0 for false, because alert rules compare numbers.
    fn write_bool<W: ?Sized + io::Write>(&mut self, out: &mut W, flag: bool) -> io::Result<()> {
        out.write_all(if flag { b"1" } else { b"0" })
    }

    /// serde_json calls this for a number that is not finite. The payloads omit the fields that have no value.
    fn write_null<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        out.write_all(b"0")
    }
}

fn write_json(out: &mut Vec<u8>, value: &impl Serialize) {
    // Writing into a Vec cannot fail, and all keys are texts.
    let _ = value.serialize(&mut Serializer::with_formatter(out, SampleFormatter));
}

/// Rounds to two decimals, because counters that are read once a second are not more precise.
fn rounded(float: f64) -> f64 {
    (float * 100.0).round() / 100.0
}

/// One measurement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sample {
    json: Vec<u8>,
}

impl Sample {
    /// Creates a sample that has only a `value`, measured at `ts_ms` (Unix time in milliseconds).
    #[must_use]
    pub fn new(ts_ms: u64, value: impl Serialize, unit: &str) -> Self {
        let mut json = Vec::with_capacity(JSON_CAPACITY_BYTES);
        json.extend_from_slice(b"{\"ts\":");
        write_json(&mut json, &ts_ms);
        json.push(b'}');
        Self { json }.with(VALUE, value).with("unit", unit)
    }

    /// Creates a sample with the fields of a payload, in the order of their declaration.
    pub(crate) fn from_payload(payload: &impl Payload) -> Self {
        let mut json = Vec::with_capacity(JSON_CAPACITY_BYTES);
        write_json(&mut json, payload);
        Self { json }
    }

    /// Adds a field that no payload declares, such as the temperature of a sensor.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Serialize) -> Self {
        self.json.pop();
        self.json.push(b',');
        write_json(&mut self.json, &name);
        self.json.push(b':');
        write_json(&mut self.json, &value);
        self.json.push(b'}');
        self
    }

    /// Adds the measurement interval to the sample. Used for metrics that are measured less often than the
    /// producer's other metrics.
    #[must_use]
    pub(crate) fn with_interval(self, interval_us: u64) -> Self {
        self.with(INTERVAL_FIELD, interval_us.div_ceil(1000))
    }

    /// Returns the main value, which alert rules check.
    pub(crate) fn value(&self) -> f64 {
        self.field(VALUE).unwrap_or(f64::NAN)
    }

    /// Returns the number in a field, as it is written.
    pub(crate) fn field(&self, name: &str) -> Option<f64> {
        number(&self.json, name)
    }

    /// Returns the payload: one line of JSON, without a newline.
    #[must_use]
    pub fn to_json(&self) -> String {
        String::from_utf8_lossy(&self.json).into_owned()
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
    use aklight_protocol::monitoring::{ContainerDescription, CpuSample};

    use super::*;

    #[test]
    fn a_payload_is_written_in_the_order_of_its_fields_with_the_number_formats_of_samples() {
        let cpu = CpuSample {
            ts: 5,
            value: 12.345_6,
            unit: "percent",
            cpus: 2,
            limit_cpus: 2.0,
            limit_percent: f64::NAN,
            usage_us: 7,
        };
        assert_eq!(
            Sample::from_payload(&cpu).to_json(),
            r#"{"ts":5,"value":12.35,"unit":"percent","cpus":2,"limit_cpus":2,"limit_percent":0,"usage_us":7}"#
        );

        let description = ContainerDescription {
            ts: 5,
            is_present: Some(true),
            unit: "present",
            id: "ab".to_owned(),
            aklight_labels: [("aklight.a".to_owned(), "b".to_owned())].into(),
            project: Some("p".to_owned()),
            ..ContainerDescription::default()
        };
        assert_eq!(
            Sample::from_payload(&description).to_json(),
            r#"{"ts":5,"value":1,"unit":"present","id":"ab","aklight.a":"b","com.docker.compose.project":"p"}"#
        );
    }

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
            .with("aklight.\t\"x\"", "y")
            .with("last_cpu", [1.5, 2.0])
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
