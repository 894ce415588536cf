//! Writes a record as JSON: `{"topic": "…", "time": 1700000000000, "payload": …}`. A record with headers
//! also has the field `"headers"`. It is a list of pairs, because header names may repeat.
//!
//! `time` is when a broker accepted the record, in Unix milliseconds. A JSON payload is parsed before
//! it is copied, so that it cannot make the response unparsable for a client. Any other payload is written as
//! a string. A JSON payload is also written as a string if many parsers would reject it. This is the case if
//! it has a number that no float can hold, an unpaired surrogate, or deep nesting.

use std::collections::BTreeMap;

use aklight_common::record::{Record, RecordAttributesBuf};
use aklight_common::{Offset, PartitionId};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};

use super::RESPONSE_BYTES_MAX;

/// The maximum nesting depth of a payload that is written as JSON. Many parsers reject more than about a
/// hundred levels, and the response adds a few levels around the payload. Payloads are usually flat.
pub(super) const DEPTH_MAX: usize = 64;

/// The partition and the offset of a record, if the response shows them. It then also shows the key.
pub(super) type RecordLocation = Option<(PartitionId, Offset)>;

/// How a response shows payloads.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(super) enum PayloadFormat {
    /// A JSON payload is a part of the response, and any other is a string.
    #[default]
    Json,
    /// Every payload is a string with its exact text.
    Text,
}

/// The records of a response as JSON, separated by commas.
#[derive(Default)]
pub(super) struct RecordList {
    bytes: Vec<u8>,
    /// The number of records that do not fit into the response.
    pub(super) omitted: usize,
}

impl RecordList {
    pub(super) fn push(
        &mut self,
        location: RecordLocation,
        record: &Record<'_>,
        format: PayloadFormat,
    ) {
        self.add(|bytes| put_record(bytes, location, record, format));
    }

    /// Adds a record that was already written as JSON.
    pub(super) fn push_json(&mut self, json: &[u8]) {
        self.add(|bytes| bytes.extend_from_slice(json));
    }

    fn add(&mut self, put: impl FnOnce(&mut Vec<u8>)) {
        if self.bytes.len() >= RESPONSE_BYTES_MAX {
            self.omitted += 1;
            return;
        }
        if !self.bytes.is_empty() {
            self.bytes.push(b',');
        }
        put(&mut self.bytes);
    }

    /// Returns the records as a JSON array.
    fn into_list(self) -> Vec<u8> {
        [b"[".as_slice(), &self.bytes, b"]"].concat()
    }

    /// Returns the complete JSON response, with this broker's time in milliseconds and the number of omitted records.
    pub(super) fn into_response_body(self, now_ms: u64) -> Vec<u8> {
        let omitted = self.omitted;
        let prefix = format!(r#"{{"now":{now_ms},"omitted":{omitted},"records":"#);
        [prefix.as_bytes(), &self.into_list(), b"}"].concat()
    }
}

/// Selects the records with the smallest keys that fit into a response, from records that arrive in any order. Its
/// memory is bounded by the size of a response, and only the selected records are converted to JSON.
pub(super) struct RecordPage<K> {
    records: BTreeMap<K, OwnedRecord>,
    limit: usize,
    bytes: usize,
    /// The smallest key of a record that did not fit. Records with greater keys are not selected, so a page has no
    /// gaps.
    end: Option<K>,
}

/// The parts of a record that a response shows.
struct OwnedRecord {
    topic: String,
    location: RecordLocation,
    key: Vec<u8>,
    time_us: u64,
    payload: Vec<u8>,
    attributes: RecordAttributesBuf,
}

impl OwnedRecord {
    fn bytes(&self) -> usize {
        self.topic.len() + self.key.len() + self.payload.len() + self.attributes.get().size()
    }
}

impl<K: Ord> RecordPage<K> {
    pub(super) const fn new(limit: usize) -> Self {
        Self {
            records: BTreeMap::new(),
            limit,
            bytes: 0,
            end: None,
        }
    }

    /// Adds a record, and removes those with the greatest keys if the page is full. Keys must be unique.
    pub(super) fn add(&mut self, key: K, location: RecordLocation, record: &Record<'_>) {
        if self.end.as_ref().is_some_and(|end| key > *end) {
            return;
        }

        let record_key = if location.is_some() {
            record.key.to_vec()
        } else {
            Vec::new()
        };
        let record = OwnedRecord {
            topic: record.topic.to_owned(),
            location,
            key: record_key,
            time_us: record.time_us,
            payload: record.payload.to_vec(),
            attributes: record.attributes.to_buf(),
        };
        self.bytes += record.bytes();
        self.records.insert(key, record);

        while (self.records.len() > self.limit
            || (self.bytes > RESPONSE_BYTES_MAX && self.records.len() > 1))
            && let Some((key, record)) = self.records.pop_last()
        {
            self.bytes -= record.bytes();
            self.end = Some(key);
        }
    }

    /// Whether a record with a key above all previous ones would be dropped.
    pub(super) fn is_full(&self) -> bool {
        self.end.is_some() || self.records.len() == self.limit
    }

    /// Returns the first `count` records as JSON, ordered by key. Returns fewer if their JSON does not fit into a
    /// response. The first record is returned even if it is too large, because otherwise a client could not page past
    /// it.
    pub(super) fn into_json(self, count: usize, format: PayloadFormat) -> Vec<(K, Vec<u8>)> {
        let mut encoded = Vec::new();
        let mut bytes = 0;
        for (key, owned) in self.records.into_iter().take(count) {
            let record = Record {
                time_us: owned.time_us,
                attributes: owned.attributes.get(),
                ..Record::new(&owned.topic, &owned.key, &owned.payload)
            };
            let json = record_json(owned.location, &record, format);

            // A comma follows each record.
            bytes += json.len() + 1;
            if bytes > RESPONSE_BYTES_MAX && !encoded.is_empty() {
                break;
            }
            encoded.push((key, json));
        }
        encoded
    }
}

/// Returns one record as JSON.
pub(super) fn record_json(
    location: RecordLocation,
    record: &Record<'_>,
    format: PayloadFormat,
) -> Vec<u8> {
    let mut json = Vec::new();
    put_record(&mut json, location, record, format);
    json
}

fn put_record(
    out: &mut Vec<u8>,
    location: RecordLocation,
    record: &Record<'_>,
    format: PayloadFormat,
) {
    out.extend_from_slice(b"{\"topic\":");
    put_json(out, &Value::from(record.topic));
    out.extend_from_slice(format!(",\"time\":{},\"payload\":", record.time_us / 1000).as_bytes());
    let text = |value| Value::from(String::from_utf8_lossy(value));
    match format {
        _ if record.attributes.has_null_payload() => out.extend_from_slice(b"null"),
        PayloadFormat::Json => put_payload(out, record.payload),
        PayloadFormat::Text => put_json(out, &text(record.payload)),
    }

    if let Some((partition, offset)) = location {
        out.extend_from_slice(
            format!(",\"partition\":{partition},\"offset\":{offset},\"key\":").as_bytes(),
        );
        put_json(out, &text(record.key));
        if std::str::from_utf8(record.payload).is_err() {
            let base64 = STANDARD.encode(record.payload);
            out.extend_from_slice(format!(",\"payload_base64\":\"{base64}\"").as_bytes());
        }
    }

    let headers: Vec<_> = record
        .attributes
        .headers()
        .map(|(name, value)| json!([name, text(value)]))
        .collect();
    if !headers.is_empty() {
        out.extend_from_slice(b",\"headers\":");
        put_json(out, &Value::from(headers));
    }
    out.push(b'}');
}

/// Writes a payload: JSON as it is, everything else as a string. The payload `null` is written as a string, because
/// `null` in a response means that there is no payload.
fn put_payload(out: &mut Vec<u8>, payload: &[u8]) {
    let is_embeddable = payload.trim_ascii() != b"null"
        && aklight_common::json::depth(payload).is_some_and(|depth| depth <= DEPTH_MAX);
    // The text is copied, so that numbers keep their digits. In valid JSON a line break is only white space, so it is
    // left out, and the response is one line.
    if !is_embeddable {
        put_json(out, &Value::from(String::from_utf8_lossy(payload)));
    } else if memchr::memchr2(b'\n', b'\r', payload).is_none() {
        out.extend_from_slice(payload);
    } else {
        out.extend(payload.iter().filter(|byte| !matches!(byte, b'\n' | b'\r')));
    }
}

fn put_json(out: &mut Vec<u8>, value: &Value) {
    // This cannot fail, because the keys of the value are strings and it is written into memory.
    let _ = serde_json::to_writer(out, value);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_json(payload: &[u8]) -> String {
        let record = Record {
            time_us: 7_000,
            ..Record::new("a/\"b", b"", payload)
        };
        let mut out = Vec::new();
        put_record(&mut out, None, &record, PayloadFormat::Json);
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn any_payload_is_encoded_as_one_line_of_json() {
        let prefix = r#"{"topic":"a/\"b","time":7,"payload":"#;
        for (payload, expected) in [
            (&br#"{"value":1.50}"#[..], r#"{"value":1.50}"#),
            (b"{\r\n\"value\":1}", r#"{"value":1}"#),
            (b"123456789012345678901234", "123456789012345678901234"),
            (b"12.5", "12.5"),
            (b"<b>plain</b>", r#""<b>plain</b>""#),
            (b"{\"broken", r#""{\"broken""#),
            (b"two\nlines\0", r#""two\nlines\u0000""#),
            (b"\xff", "\"\u{fffd}\""),
            (b"\"\xff\"", "\"\\\"\u{fffd}\\\"\""),
            (br#"{"value":1e999}"#, r#""{\"value\":1e999}""#),
            (br#""\ud800""#, r#""\"\\ud800\"""#),
            (b"", "\"\""),
        ] {
            assert_eq!(to_json(payload), format!("{prefix}{expected}}}"));
        }
    }

    #[test]
    fn deeply_nested_json_is_encoded_as_a_string() {
        for (depth, prefix) in [(64, "[["), (65, "\"[["), (100_000, "\"[[")] {
            let nested = "[".repeat(depth) + &"]".repeat(depth);
            let json = to_json(nested.as_bytes());
            let (_, payload) = json.split_once("\"payload\":").expect("a payload");
            assert!(payload.starts_with(prefix), "{depth} levels");
        }
    }
}
