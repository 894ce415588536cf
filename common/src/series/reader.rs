//! Reads the records of a source.

use std::fmt;

use serde::Deserializer;
use serde::de::{DeserializeSeed, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::{
    OWN_JOB, OWN_PREFIX, RULES_PREFIX, RecordHeader, TARGET_BYTES_MAX, level_value, normalize,
    source, source_topic,
};
use crate::histogram::Histogram;
use crate::json_float;
use crate::labels::{Labels, ParsedLabel, parse_text};
use crate::sample::Value;

/// A record below `metrics/series/`.
#[derive(Debug, Default)]
pub struct SeriesRecord {
    /// What the samples share. It has the job and the instance, unless a recording rule has written the record.
    pub header: RecordHeader,
    /// The topic to which the series belong. Permissions apply to it.
    pub source_topic: String,
    /// The names of all fields.
    fields: String,
    /// For each sample, the end of its name in `fields`, and its value if that is valid.
    samples: Vec<(usize, Option<Value>)>,
}

impl SeriesRecord {
    /// Parses a record. Returns `None` if the payload is not valid, or if its labels belong to another topic.
    /// Permissions are checked only for the topic, so a client could otherwise forge the series of another client.
    #[must_use]
    pub fn parse(topic: &str, payload: &[u8]) -> Option<Self> {
        let mut record = Self {
            fields: String::with_capacity(payload.len()),
            ..Self::default()
        };
        let mut json = serde_json::Deserializer::from_str(std::str::from_utf8(payload).ok()?);
        json.deserialize_map(&mut record).ok()?;
        json.end().ok()?;
        record.source_topic = topic
            .strip_prefix(OWN_PREFIX)
            .map_or_else(|| topic.to_owned(), |broker| source_topic(OWN_JOB, broker));

        let topic = &record.source_topic;
        let RecordHeader { job, instance, .. } = &mut record.header;
        if let Some(group) = topic.strip_prefix(RULES_PREFIX) {
            return (job.is_empty() && instance.is_empty() && !group.contains('/'))
                .then_some(record);
        }

        for (label, level) in [&mut *job, &mut *instance]
            .into_iter()
            .zip(source(topic)?.split('/'))
        {
            if label.is_empty() {
                *label = level_value(level)?;
            }
        }
        (source_topic(job, instance) == *topic).then_some(record)
    }

    /// Returns the name of each field that is a sample, and its value if that is valid.
    pub fn samples(&self) -> impl Iterator<Item = (&str, Option<&Value>)> {
        self.samples.iter().scan(0, |start, (end, value)| {
            let field = &self.fields[*start..*end];
            *start = *end;
            Some((field, value.as_ref()))
        })
    }

    /// Replaces `labels` by the [normalized](normalize) labels of a field. Returns whether the field is a valid series.
    pub fn parse_labels<'a>(&'a self, field: &'a str, labels: &mut Vec<ParsedLabel<'a>>) -> bool {
        labels.clear();
        let mut is_valid = parse_text(field, labels) == Some("");
        if !self.source_topic.starts_with(RULES_PREFIX) {
            is_valid &= labels
                .iter()
                .all(|(name, _)| name != "job" && name != "instance");
            labels.push(("instance".into(), self.header.instance.as_str().into()));
            labels.push(("job".into(), self.header.job.as_str().into()));
        }
        is_valid && normalize(labels).is_ok()
    }

    /// Returns the labels of a field, if it is a valid series.
    #[must_use]
    pub fn labels(&self, field: &str) -> Option<Labels> {
        let mut labels = Vec::new();
        self.parse_labels(field, &mut labels)
            .then(|| Labels::new(labels.iter().map(|(name, value)| (&**name, &**value))))
    }
}

impl<'de> Visitor<'de> for &mut SeriesRecord {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        // Each field is read into its type. A tree of JSON values can take a hundred times the size of its text.
        let header = &mut self.header;
        while let Some(start) = map.next_key_seed(FieldName(&mut self.fields))? {
            match &self.fields[start..] {
                "ts" => header.ts = map.next_value::<Option<f64>>()?.map(|ms| ms as i64),
                "job" => header.job = map.next_value()?,
                "instance" => header.instance = map.next_value()?,
                "interval_ms" => header.interval_ms = map.next_value()?,
                "late" => header.late = map.next_value()?,
                "repeated" => header.repeated = map.next_value()?,
                "delta" => header.delta = map.next_value()?,
                "error" => header.error = map.next_value()?,
                "metadata" => header.metadata = map.next_value()?,
                "imported" => header.imported = map.next_value()?,
                "target" => {
                    let json = map.next_value::<&RawValue>()?.get();
                    if json.len() > TARGET_BYTES_MAX {
                        return Err(A::Error::custom(
                            "the description of the target is too long",
                        ));
                    }
                    header.target = Some(serde_json::from_str(json).map_err(A::Error::custom)?);
                }
                _ => {
                    let value = value_from_json(map.next_value::<&RawValue>()?.get());
                    self.samples.push((self.fields.len(), value));
                    continue;
                }
            }
            self.fields.truncate(start);
        }
        Ok(())
    }
}

/// Appends the name of a field to a buffer, and yields the position at which it begins.
struct FieldName<'a>(&'a mut String);

impl<'de> DeserializeSeed<'de> for FieldName<'_> {
    type Value = usize;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<usize, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldName<'_> {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E>(self, text: &str) -> Result<usize, E> {
        self.0.push_str(text);
        Ok(self.0.len() - text.len())
    }
}

/// Parses the JSON of a value in a record. Returns `None` if it is not a valid sample.
#[must_use]
pub fn value_from_json(json: &str) -> Option<Value> {
    match json.as_bytes().first()? {
        b'"' => {
            json_float::from_text(&serde_json::from_str::<String>(json).ok()?).map(Value::Float)
        }
        b'{' => serde_json::from_str::<Histogram>(json)
            .ok()
            .filter(|histogram| histogram.validate().is_ok())
            .map(Value::from),
        _ => json
            .parse()
            .ok()
            .filter(|value: &f64| value.is_finite())
            .map(Value::Float),
    }
}
