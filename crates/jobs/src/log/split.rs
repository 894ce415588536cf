//! Presents a range of records (a split) as a file. The path says which records it holds, and each record is a line.
//!
//! The path is `FORMAT/PATTERN/PARTITION/FROM-TO` for offsets of the log, and `FORMAT/PATTERN/series-ENDS/FIRST-LAST`
//! for times of the series store. `/ACCOUNT` follows if the job has an owner.
//! In the pattern, each non-alphanumeric byte is percent-encoded with
//! `_` in place of `%`, because the libraries that pass the path to a worker treat `%` and `/` specially.

use std::io::Write;
use std::ops::{Range, RangeInclusive};

use aklight_common::labels::{Labels, NAME};
use aklight_common::series::{self, SeriesRecord};
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern, sample};
use bytes::Buf;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Map, Value};

/// A part of the log or of the series store that the SQL engine reads as one file. It holds only the records whose
/// topics match a pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSplit {
    pub format: LineFormat,
    pub pattern: Pattern,
    pub range: SplitRange,
    /// The owner of the job. A worker reads with only those permissions that this account has too.
    pub account: Option<String>,
}

/// Where the records of a split are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SplitRange {
    /// At these offsets of a partition.
    Offsets(PartitionId, Range<u64>),
    /// At these Unix milliseconds of the series store. Samples that were written from these offsets on are left out.
    Times(RangeInclusive<u64>, PartitionOffsets),
}

/// How a record becomes a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineFormat {
    /// The payload is the line. This is the input of programs. The other formats yield [`FramedRecord`]s.
    Plain,
    /// The payload is CSV or JSON. `skips_invalid` is the table's option `skip_invalid`.
    Records { skips_invalid: bool },
    /// The payload is a JSON object, to which `time` and the [`TopicColumns`] are added. Other payloads are left out.
    Labelled,
}

impl LogSplit {
    /// Returns the file path under which the SQL engine reads this split. The path encodes all of its fields.
    pub fn path(&self) -> String {
        let format = match self.format {
            LineFormat::Plain => "plain",
            LineFormat::Records {
                skips_invalid: false,
            } => "records",
            LineFormat::Records {
                skips_invalid: true,
            } => "valid",
            LineFormat::Labelled => "labelled",
        };

        let encode = |text| {
            utf8_percent_encode(text, NON_ALPHANUMERIC)
                .to_string()
                .replace('%', "_")
        };
        let (source, start, end) = match &self.range {
            SplitRange::Offsets(partition, offsets) => {
                (partition.to_string(), offsets.start, offsets.end)
            }
            SplitRange::Times(times, ends) => {
                let ends: String = ends
                    .iter()
                    .map(|(partition, offset)| format!("-{partition}_{offset}"))
                    .collect();
                (format!("series{ends}"), *times.start(), *times.end())
            }
        };

        let account = self
            .account
            .as_deref()
            .map(|account| format!("/{}", encode(account)))
            .unwrap_or_default();
        format!(
            "{format}/{}/{source}/{start}-{end}{account}",
            encode(self.pattern.as_str())
        )
    }

    /// Parses a path that [`Self::path`] has returned.
    pub fn from_path(path: &str) -> Option<Self> {
        let levels: Vec<_> = path.split('/').collect();
        let [format, pattern, source, range, ref account @ ..] = levels[..] else {
            return None;
        };

        let decode = |text: &str| {
            percent_decode_str(&text.replace('_', "%"))
                .decode_utf8_lossy()
                .into_owned()
        };
        let (start, end) = range.split_once('-')?;
        let start = start.parse().ok()?;
        let end = end.parse().ok()?;
        let position = |text: &str| {
            let (partition, offset) = text.split_once('_')?;
            Some((
                PartitionId(partition.parse().ok()?),
                Offset(offset.parse().ok()?),
            ))
        };

        Some(Self {
            format: match format {
                "plain" => LineFormat::Plain,
                "records" | "valid" => LineFormat::Records {
                    skips_invalid: format == "valid",
                },
                _ => LineFormat::Labelled,
            },
            pattern: Pattern::new(&decode(pattern)).ok()?,
            account: account.first().map(|account| decode(account)),
            range: match source.strip_prefix("series") {
                Some(ends) => SplitRange::Times(
                    start..=end,
                    ends.split('-')
                        .skip(1)
                        .map(position)
                        .collect::<Option<_>>()?,
                ),
                None => SplitRange::Offsets(PartitionId(source.parse().ok()?), start..end),
            },
        })
    }
}

/// The lines of one record, with its origin. A chunk of a split holds whole frames: the offset, the length of the topic
/// and the length of the lines as little-endian `u64`, then the topic, and then the lines.
pub struct FramedRecord<'a> {
    /// 0 for a row of the series store.
    pub offset: Offset,
    pub topic: &'a str,
    pub lines: &'a [u8],
}

impl<'a> FramedRecord<'a> {
    /// Returns the records that [`LineFormat::write`] has appended to a chunk.
    pub fn parse_all(mut chunk: &'a [u8]) -> Vec<Self> {
        std::iter::from_fn(|| Self::parse_next(&mut chunk)).collect()
    }

    /// Removes the first frame from `chunk` and returns it.
    fn parse_next(chunk: &mut &'a [u8]) -> Option<Self> {
        let offset = chunk.try_get_u64_le().ok()?;
        let topic_bytes = chunk.try_get_u64_le().ok()?;
        let lines_bytes = chunk.try_get_u64_le().ok()?;
        let topic = std::str::from_utf8(chunk.split_off(..topic_bytes as usize)?).ok()?;
        Some(Self {
            offset: Offset(offset),
            topic,
            lines: chunk.split_off(..lines_bytes as usize)?,
        })
    }
}

impl LineFormat {
    /// Converts a record to a line or a frame, and appends that to `out`.
    pub fn write(self, out: &mut Vec<u8>, offset: Offset, topic: &str, payload: &[u8]) {
        let line = payload.strip_suffix(b"\n").unwrap_or(payload);
        if self == Self::Plain {
            out.extend_from_slice(line);
            out.push(b'\n');
            return;
        }

        // The length of the lines is filled in when they have been written.
        let header = [offset.0, topic.len() as u64, 0].map(u64::to_le_bytes);
        out.extend(header.as_flattened());
        let header_end = out.len();

        out.extend_from_slice(topic.as_bytes());
        match self {
            Self::Labelled if series::parts(topic).is_some() => {
                write_series_sample(out, topic, payload)
            }
            Self::Labelled if series::source(topic).is_some() => write_scrape(out, topic, payload),
            Self::Labelled => write_sample(out, topic, payload),
            _ => out.extend_from_slice(line),
        }

        let length = ((out.len() - header_end - topic.len()) as u64).to_le_bytes();
        out[header_end - length.len()..header_end].copy_from_slice(&length);
    }
}

fn write_sample(out: &mut Vec<u8>, topic: &str, payload: &[u8]) {
    let Some(sample) = Sample::from_payload(payload) else {
        return;
    };
    let fields = payload.trim_ascii();
    let fields = fields[1..fields.len() - 1].trim_ascii();
    out.push(b'{');
    out.extend_from_slice(fields);
    if !fields.is_empty() {
        out.push(b',');
    }
    write_last_columns(out, topic, sample.ts);
}

fn write_series_sample(out: &mut Vec<u8>, topic: &str, payload: &[u8]) {
    let fields = flatten_series_sample(payload);
    if fields.get("value").is_some_and(|value| value != "stale") {
        // Writing to a vector cannot fail.
        let _ = serde_json::to_writer(&mut *out, &fields);
        out.pop();
        out.push(b',');
        write_last_columns(out, topic, fields.get("ts").and_then(Value::as_i64));
    }
}

/// Writes a line for each sample in the record of a source.
fn write_scrape(out: &mut Vec<u8>, topic: &str, payload: &[u8]) {
    let Some(record) = SeriesRecord::parse(topic, payload) else {
        return;
    };
    let rows = record
        .samples()
        .filter_map(|(field, value)| scrape_row(&record, field, value));
    for (topic, payload) in rows {
        write_series_sample(out, &topic, &payload);
    }
}

/// Returns the topic and the payload that one sample of a scrape has in the series store.
fn scrape_row(
    record: &SeriesRecord,
    field: &str,
    value: Option<&sample::Value>,
) -> Option<(String, Vec<u8>)> {
    let labels: Labels = record.labels(field)?;
    let metadata =
        series::family_names(labels.get(NAME)).find_map(|name| record.header.metadata.get(name));
    let payload = series::sample_payload(
        &labels,
        record.header.ts?,
        value?,
        &metadata.cloned().unwrap_or_default(),
    );
    Some((series::series_topic(&labels), payload))
}

/// Ends a line with the [`TopicColumns`] and `time`.
fn write_last_columns(out: &mut Vec<u8>, topic: &str, ts: Option<i64>) {
    let TopicColumns {
        topic,
        producer,
        container,
    } = TopicColumns::from_topic(topic);

    // Writing to a vector cannot fail.
    for (name, column) in [
        ("topic", Some(topic)),
        ("producer", producer),
        ("container", container),
    ] {
        let _ = write!(out, "\"{name}\":");
        let _ = serde_json::to_writer(&mut *out, &column);
        out.push(b',');
    }

    out.extend_from_slice(b"\"time\":");
    let _ = serde_json::to_writer(&mut *out, &ts);
    out.extend_from_slice(b"}\n");
}

/// Returns the fields of a sample of a series, with a field for each label. The prefix `label_` is added if the label's
/// name is reserved for another column. A native histogram is JSON text in the field `histogram`, and has no `value`.
pub fn flatten_series_sample(payload: &[u8]) -> Map<String, Value> {
    const RESERVED: &str = "ts time value unit topic producer container metric type interval_ms labels late deltas histogram";

    let mut fields: Map<String, Value> =
        aklight_common::json::from_slice(payload).unwrap_or_default();
    if let Some(histogram) = fields
        .get_mut("value")
        .filter(|value| value.is_object())
        .map(Value::take)
    {
        fields.insert("histogram".to_owned(), histogram.to_string().into());
    }

    if let Some(Value::Object(labels)) = fields.remove("labels") {
        let column = |name: String| {
            if RESERVED.split(' ').any(|reserved| reserved == name) {
                format!("label_{name}")
            } else {
                name
            }
        };
        fields.extend(
            labels
                .into_iter()
                .map(|(name, value)| (column(name), value)),
        );
    }
    fields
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
        if !payload.trim_ascii_start().starts_with(b"{") {
            return None;
        }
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
        let alert_topic = topic
            .strip_prefix("alerts/")
            .and_then(|rest| rest.split_once('/'));
        let topic = alert_topic.map_or(topic, |(_rule, sample)| sample);
        let mut levels = topic.strip_prefix("history/").unwrap_or(topic).split('/');
        let (producer, container) = match [(); 6].map(|()| levels.next()) {
            [
                Some("metrics"),
                Some("docker"),
                producer,
                container,
                Some(_),
                None,
            ]
            | [Some("events"), Some("docker"), producer, container, ..] => (producer, container),
            [_, Some("docker"), producer, ..] => (producer, None),
            _ => (None, None),
        };

        Self {
            topic,
            producer,
            container,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_round_trips_through_its_path() {
        for pattern in ["#", "$queue/a_b", "a/+/%2F ü._5F/#"] {
            let pattern = Pattern::new(pattern).expect("valid");
            let format = LineFormat::Records {
                skips_invalid: true,
            };
            let offsets = PartitionOffsets::from_iter([
                (PartitionId(0), Offset(5)),
                (PartitionId(3), Offset(90)),
            ]);
            for range in [
                SplitRange::Offsets(PartitionId(3), 7..90),
                SplitRange::Times(0..=8, offsets),
            ] {
                let split = LogSplit {
                    format,
                    pattern: pattern.clone(),
                    range,
                    account: Some("a_b@c.d".into()),
                };
                let path = object_store::path::Path::from(split.path());
                assert_eq!(LogSplit::from_path(path.as_ref()), Some(split));
            }
        }
    }

    #[test]
    fn columns_come_from_the_topic_levels() {
        for (topic, producer, container) in [
            ("metrics/docker/host/cpu", Some("host"), None),
            ("metrics/docker/host/web/cpu", Some("host"), Some("web")),
            ("metrics/docker/host/disk/fs/%2Fdata", Some("host"), None),
            ("history/events/docker/host/web", Some("host"), Some("web")),
            (
                "alerts/hot/metrics/docker/host/web/cpu",
                Some("host"),
                Some("web"),
            ),
            ("metrics/shop/orders", None, None),
        ] {
            let columns = TopicColumns::from_topic(topic);
            assert_eq!(
                (columns.producer, columns.container),
                (producer, container),
                "{topic}"
            );
        }
    }

    #[test]
    fn a_payload_that_is_not_a_sample_is_left_out() {
        let mut out = Vec::new();
        for payload in [
            "text",
            "[1,2]",
            "{\"value\":\"high\"}",
            "{\"ts\":1",
            " { } ",
            "{\"ts\":5}",
        ] {
            LineFormat::Labelled.write(&mut out, Offset(0), "metrics/a\"b", payload.as_bytes());
        }

        let labels = r#""topic":"metrics/a\"b","producer":null,"container":null"#;
        let expected = format!("{{{labels},\"time\":null}}\n{{\"ts\":5,{labels},\"time\":5}}\n");
        let lines: Vec<_> = FramedRecord::parse_all(&out)
            .iter()
            .map(|record| record.lines)
            .collect();
        assert_eq!(String::from_utf8_lossy(&lines.concat()), expected);
    }
}
