//! Writes the records of a source.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{MetricMetadata, MetricType, TargetDescription, level_value, source, source_topic};
use crate::json_float;
use crate::labels::{Labels, NAME, put_text};
use crate::sample::Value;

/// A scrape that is larger than this continues in a further record. Every protocol can deliver a record of this size.
const PAYLOAD_BYTES: usize = 256 << 10;

/// The fields of a record that are not samples. A metric with such a name and no labels is written as `name{}`.
const HEADER_FIELDS: [&str; 11] = [
    "ts",
    "job",
    "instance",
    "interval_ms",
    "late",
    "repeated",
    "delta",
    "error",
    "metadata",
    "target",
    "imported",
];

/// What the samples of a record share.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct RecordHeader {
    /// When the samples were measured, in Unix milliseconds. Without it, the time of arrival is used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ts: Option<i64>,
    /// The label `job`. A payload has it only if the topic does not show it exactly.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub job: String,
    /// The same for the label `instance`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub instance: String,
    /// The time between two records, if the sender knows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// Whether no broker could accept the samples when they were measured.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub late: bool,
    /// Whether the samples only repeat the last values of a source that has sent nothing since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub repeated: bool,
    /// If the values are changes instead of totals: the start and the end of their period, in Unix nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delta: Option<(u64, u64)>,
    /// Why a scrape has failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// The metadata of metrics by name. A sender repeats it about once an hour.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, MetricMetadata>,
    /// The scraped target. A producer repeats it when it changes, and about once an hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<TargetDescription>,
    /// Whether the samples are history from another system, to which no threshold rule applies.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub imported: bool,
}

/// Appends the name of the field for a series. `labels` must be [normalized](super::normalize).
pub fn put_field<'a>(out: &mut String, labels: impl Iterator<Item = (&'a str, &'a str)> + Clone) {
    let start = out.len();
    let name = labels
        .clone()
        .find(|(name, _)| *name == NAME)
        .map_or("", |(_, value)| value);
    put_text(
        out,
        name,
        labels.filter(|(name, _)| !matches!(*name, NAME | "job" | "instance")),
    );
    if HEADER_FIELDS.contains(&&out[start..]) {
        out.push_str("{}");
    }
}

/// Returns the name of the field for a series that a recording rule has computed.
#[must_use]
pub fn recorded_field(labels: &Labels) -> String {
    let field = labels.to_string();
    if HEADER_FIELDS.contains(&&*field) {
        field + "{}"
    } else {
        field
    }
}

/// Builds the payloads for the samples that a source has measured at one time.
#[derive(Debug)]
pub struct RecordWriter {
    topic: String,
    /// The beginning of each payload.
    header: Vec<u8>,
    payloads: Vec<Vec<u8>>,
}

// Writing plain values to memory cannot fail, so the results of serialization are ignored.
impl RecordWriter {
    /// Creates a writer. The header must have a time.
    #[must_use]
    pub fn new(mut header: RecordHeader) -> Self {
        let topic = source_topic(&header.job, &header.instance);
        let levels = source(&topic).unwrap_or_default().split('/');
        for (label, level) in [&mut header.job, &mut header.instance]
            .into_iter()
            .zip(levels)
        {
            if level_value(level).as_ref() == Some(label) {
                label.clear();
            }
        }

        let encode = |header: &RecordHeader| {
            let mut bytes = serde_json::to_vec(header).unwrap_or_default();
            bytes.pop();
            bytes
        };

        // Each part of the metadata begins a payload, to which samples are added if there is space.
        let mut metadata = std::mem::take(&mut header.metadata).into_iter().peekable();
        let mut payloads = Vec::new();
        while metadata.peek().is_some() {
            let mut bytes = 0;
            while let Some((name, entry)) = metadata.next_if(|_| bytes < PAYLOAD_BYTES / 4) {
                bytes +=
                    name.len() + entry.help.len() + entry.unit.len() + size_of::<MetricMetadata>();
                header.metadata.insert(name, entry);
            }
            payloads.push(encode(&header));
            header.metadata.clear();
        }

        Self {
            topic,
            header: encode(&header),
            payloads,
        }
    }

    /// Returns the topic of the records.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Adds a sample. `field` is the result of [`put_field`]. Returns the number of bytes that were added.
    pub fn push(&mut self, field: &str, value: &Value) -> usize {
        let is_full = self
            .payloads
            .last()
            .is_none_or(|payload| payload.len() >= PAYLOAD_BYTES);
        if is_full {
            self.payloads.push(self.header.clone());
        }

        let Some(payload) = self.payloads.last_mut() else {
            return 0;
        };
        let start = if is_full { 0 } else { payload.len() };
        payload.push(b',');

        let _ = serde_json::to_writer(&mut *payload, field);
        payload.push(b':');
        let _ = JsonValue(value).serialize(&mut serde_json::Serializer::new(&mut *payload));
        payload.len() - start
    }

    /// Returns the topic and the payloads.
    #[must_use]
    pub fn finish(mut self) -> (String, Vec<Vec<u8>>) {
        for payload in &mut self.payloads {
            payload.push(b'}');
        }
        (self.topic, self.payloads)
    }
}

/// Returns a value as the JSON that a record has for it.
#[must_use]
pub fn value_to_json(value: &Value) -> Vec<u8> {
    serde_json::to_vec(&JsonValue(value)).unwrap_or_default()
}

struct JsonValue<'a>(&'a Value);

impl Serialize for JsonValue<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Float(value) => json_float::serialize(value, serializer),
            Value::Histogram(histogram) => histogram.serialize(serializer),
        }
    }
}

/// Returns one sample as a payload of its series topic. Threshold rules and SQL read samples in this form.
#[must_use]
pub fn sample_payload(
    labels: &Labels,
    ts: i64,
    value: &Value,
    metadata: &MetricMetadata,
) -> Vec<u8> {
    #[derive(Serialize)]
    struct SamplePayload<'a> {
        ts: i64,
        value: JsonValue<'a>,
        unit: &'a str,
        metric: &'a str,
        r#type: MetricType,
        labels: Labels,
    }

    let value = JsonValue(value);
    let metric = labels.get(NAME);
    let labels = labels.with(NAME, "");
    let payload = SamplePayload {
        ts,
        value,
        unit: &metadata.unit,
        metric,
        r#type: metadata.r#type,
        labels,
    };
    serde_json::to_vec(&payload).unwrap_or_default()
}
