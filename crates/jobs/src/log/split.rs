//! Presents a range of records (a split) as a file. The path says which records it holds, and each record is a line.
//!
//! The path is `FORMAT/PATTERN/PARTITION/FROM-TO`. In the pattern, each non-alphanumeric byte is percent-encoded with
//! `_` in place of `%`, because the libraries that pass the path to a worker treat `%` and `/` specially.

use std::io::Write;
use std::ops::Range;

use aklight_common::Pattern;
use aklight_common::series::{self, SeriesDescription};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use serde_json::Value;

/// A part of the log that the SQL engine reads as one file. It covers a range of offsets in one partition, and holds
/// only the records whose topics match a pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSplit {
    pub format: LineFormat,
    pub pattern: Pattern,
    pub partition: u32,
    pub offsets: Range<u64>,
}

/// How a record becomes a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineFormat {
    /// The payload is the line.
    Plain,
    /// The payload is CSV with this delimiter and this quote. An unclosed quote is closed, because later records
    /// would otherwise become part of the quoted field.
    Csv(u8, u8),
    /// The payload is a JSON object, to which `time` and the [`TopicColumns`] are added. Other payloads are left out.
    Labelled,
}

impl LogSplit {
    /// Returns the file path under which the SQL engine reads this split. The path encodes all of its fields.
    pub fn path(&self) -> String {
        let format = match self.format {
            LineFormat::Plain => "plain".to_owned(),
            LineFormat::Csv(delimiter, quote) => format!("csv-{delimiter}-{quote}"),
            LineFormat::Labelled => "labelled".to_owned(),
        };
        let pattern = utf8_percent_encode(self.pattern.as_str(), NON_ALPHANUMERIC).to_string();
        let Range { start, end } = self.offsets;
        format!("{format}/{}/{}/{start}-{end}", pattern.replace('%', "_"), self.partition)
    }

    /// Parses a path that [`Self::path`] has returned.
    pub fn from_path(path: &str) -> Option<Self> {
        let [format, pattern, partition, offsets] = path.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };
        let pattern = pattern.replace('_', "%");
        let (start, end) = offsets.split_once('-')?;
        Some(Self {
            format: match format.split('-').collect::<Vec<_>>()[..] {
                ["plain"] => LineFormat::Plain,
                ["csv", delimiter, quote] => {
                    LineFormat::Csv(delimiter.parse().ok()?, quote.parse().ok()?)
                }
                _ => LineFormat::Labelled,
            },
            pattern: Pattern::new(&percent_decode_str(&pattern).decode_utf8().ok()?).ok()?,
            partition: partition.parse().ok()?,
            offsets: start.parse().ok()?..end.parse().ok()?,
        })
    }
}

impl LineFormat {
    /// Converts a record to a line, and appends the line to `out`.
    pub fn write(self, out: &mut Vec<u8>, topic: &str, payload: &[u8]) {
        match self {
            Self::Plain => out.extend_from_slice(payload.strip_suffix(b"\n").unwrap_or(payload)),
            Self::Csv(delimiter, quote) => {
                let payload = payload.strip_suffix(b"\n").unwrap_or(payload);
                out.extend_from_slice(payload);
                out.extend(is_quote_open(payload, delimiter, quote).then_some(quote));
            }
            Self::Labelled => {
                let Some(sample) = Sample::from_payload(payload) else { return };
                let fields = payload.trim_ascii();
                let fields = fields[1..fields.len() - 1].trim_ascii();
                out.push(b'{');
                out.extend_from_slice(fields);
                out.extend_from_slice(if fields.is_empty() { b"" } else { b"," });
                if topic.starts_with(series::PREFIX) {
                    write_labels(out, payload);
                }
                let TopicColumns { topic, producer, container } = TopicColumns::from_topic(topic);
                // Writing to a vector cannot fail.
                for (name, column) in
                    [("topic", Some(topic)), ("producer", producer), ("container", container)]
                {
                    let _ = write!(out, "\"{name}\":");
                    let _ = serde_json::to_writer(&mut *out, &column);
                    out.push(b',');
                }
                out.extend_from_slice(b"\"time\":");
                let _ = serde_json::to_writer(&mut *out, &sample.ts);
                out.push(b'}');
            }
        }
        out.push(b'\n');
    }
}

/// Appends each label of a time series to `out` as a JSON field, followed by a comma.
fn write_labels(out: &mut Vec<u8>, payload: &[u8]) {
    let SeriesDescription { labels, .. } = serde_json::from_slice(payload).unwrap_or_default();
    for (name, value) in labels {
        let _ = write!(out, "{}:{},", Value::from(label_column(name)), Value::from(value));
    }
}

/// Returns the column name for a label of a time series. The prefix `label_` is added if the label's name is reserved
/// for another column or field.
pub fn label_column(name: String) -> String {
    let reserved =
        "ts time value unit topic producer container metric type interval_ms labels late deltas";
    if reserved.split(' ').any(|reserved| reserved == name) {
        format!("label_{name}")
    } else {
        name
    }
}

/// Whether CSV ends within a quoted field. A quote in the middle of another field is an ordinary character.
fn is_quote_open(csv: &[u8], delimiter: u8, quote: u8) -> bool {
    let mut last_closing = None;
    memchr::memchr_iter(quote, csv).fold(false, |is_open, position| {
        if is_open {
            last_closing = Some(position);
            return false;
        }
        let previous = position.checked_sub(1);
        previous.is_none_or(|previous| [delimiter, b'\n'].contains(&csv[previous]))
            || previous == last_closing
    })
}

/// The fields that all samples share.
#[derive(Deserialize)]
pub struct Sample {
    /// When the sample was measured, in Unix milliseconds.
    pub ts: Option<i64>,
    /// The value is not used. It is parsed only to check its type.
    #[serde(rename = "value")]
    _value: Option<f64>,
}

impl Sample {
    /// Returns the sample in a payload, if the payload is a JSON object whose fields have the right types.
    pub fn from_payload(payload: &[u8]) -> Option<Self> {
        payload.trim_ascii_start().starts_with(b"{").then_some(())?;
        serde_json::from_str(std::str::from_utf8(payload).ok()?).ok()
    }
}

/// The columns that come from the topic of a record. docs/reference/monitoring.md describes the topics.
#[derive(Debug, PartialEq, Eq)]
pub struct TopicColumns<'a> {
    /// The record's topic. For an alert, this is the topic that the alert is about, without `alerts/{rule}/`.
    pub topic: &'a str,
    /// The name of the producer, if the topic belongs to an AKLight producer.
    pub producer: Option<&'a str>,
    /// The container, unless the record is about a host.
    pub container: Option<&'a str>,
}

impl<'a> TopicColumns<'a> {
    pub fn from_topic(topic: &'a str) -> Self {
        let alert_topic = topic.strip_prefix("alerts/").and_then(|rest| rest.split_once('/'));
        let topic = alert_topic.map_or(topic, |(_rule, sample)| sample);
        let mut levels = topic.split('/');
        let (producer, container) = match [(); 6].map(|()| levels.next()) {
            [Some("metrics"), Some("docker"), producer, container, Some(_), None]
            | [Some("events"), Some("docker"), producer, container, ..] => (producer, container),
            [_, Some("docker"), producer, ..] => (producer, None),
            _ => (None, None),
        };
        Self { topic, producer, container }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_round_trips_through_its_path() {
        for pattern in ["#", "$queue/a_b", "a/+/%2F ü._5F/#"] {
            let pattern = Pattern::new(pattern).expect("valid");
            let format = LineFormat::Csv(b';', b'"');
            let split = LogSplit { format, pattern, partition: 3, offsets: 7..90 };
            let path = object_store::path::Path::from(split.path());
            assert_eq!(LogSplit::from_path(path.as_ref()), Some(split));
        }
    }

    #[test]
    fn only_a_quote_that_begins_a_field_can_stay_open() {
        for open in ["1,'a", "'", "1,'a''b", "5' disk,'a,b"] {
            assert!(is_quote_open(open.as_bytes(), b',', b'\''), "{open}");
        }
        for closed in ["1,a", "1,'a'", "'a''b',''", "5' disk,1"] {
            assert!(!is_quote_open(closed.as_bytes(), b',', b'\''), "{closed}");
        }
    }

    #[test]
    fn columns_come_from_the_topic_levels() {
        for (topic, producer, container) in [
            ("metrics/docker/host/cpu", Some("host"), None),
            ("metrics/docker/host/web/cpu", Some("host"), Some("web")),
            ("metrics/docker/host/disk/fs/%2Fdata", Some("host"), None),
            ("events/docker/host/web", Some("host"), Some("web")),
            ("alerts/hot/metrics/docker/host/web/cpu", Some("host"), Some("web")),
            ("metrics/shop/orders", None, None),
        ] {
            let columns = TopicColumns::from_topic(topic);
            assert_eq!((columns.producer, columns.container), (producer, container), "{topic}");
        }
    }

    #[test]
    fn a_payload_that_is_not_a_sample_is_left_out() {
        let mut out = Vec::new();
        for payload in ["text", "[1,2]", "{\"value\":\"high\"}", "{\"ts\":1", " { } ", "{\"ts\":5}"]
        {
            LineFormat::Labelled.write(&mut out, "metrics/a\"b", payload.as_bytes());
        }
        let labels = r#""topic":"metrics/a\"b","producer":null,"container":null"#;
        let expected = format!("{{{labels},\"time\":null}}\n{{\"ts\":5,{labels},\"time\":5}}\n");
        assert_eq!(String::from_utf8_lossy(&out), expected);
    }
}
