//! Reads the bodies of requests, and converts between the bytes of a message and JSON.
//!
//! A body is read as JSON whatever its `Content-Type` is, so that `curl -d` works. `csrf` explains why that is
//! safe.
//!
//! JSON cannot hold bytes that are not UTF-8. A message with such bytes has the field `"encoding": "base64"`. Its data,
//! its key or group, and the values of its headers or attributes are then all in Base64.

use std::borrow::Cow;

use aklight_common::limits::{HEADER_NAME_BYTES_MAX, LINE_BYTES_MAX};
use aklight_common::queue::RECEIVE_MAX;
use aklight_common::record::{RecordAttributes, RecordAttributesBuf};
use aklight_protocol::api::Encoding;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::problem::Problem;

/// The maximum number of messages that one request may send. It equals the number that a worker may receive at once.
const MESSAGES_MAX: usize = RECEIVE_MAX as usize;

/// Returns the encoding that can hold all parts of a message.
pub(super) fn encoding_for(
    key: &[u8],
    payload: &[u8],
    attributes: RecordAttributes<'_>,
) -> Encoding {
    let is_text = |bytes: &[u8]| std::str::from_utf8(bytes).is_ok();
    let is_utf8 =
        is_text(key) && is_text(payload) && attributes.headers().all(|(_, value)| is_text(value));
    if is_utf8 {
        Encoding::Text
    } else {
        Encoding::Base64
    }
}

/// Converts one part of a message, such as its key, to text. `encoding` must be the result of [`encoding_for`] for
/// that message.
pub(super) fn encode(encoding: Encoding, bytes: &[u8]) -> Cow<'_, str> {
    match encoding {
        Encoding::Text => String::from_utf8_lossy(bytes),
        Encoding::Base64 => STANDARD.encode(bytes).into(),
    }
}

fn decode(encoding: Encoding, text: String) -> Result<Vec<u8>, Problem> {
    match encoding {
        Encoding::Text => Ok(text.into_bytes()),
            Encoding::Base64 => STANDARD.decode(text).map_err(|error| {
                Problem::bad_request(format!(
                    "with \"encoding\": \"base64\", the data, the key or group, and all values must be Base64 with padding: {error}"
                ))
            }),
        }
}

/// The bytes of a message that a client has sent.
pub(super) struct MessageContent {
    pub(super) key: Vec<u8>,
    pub(super) payload: Vec<u8>,
    pub(super) attributes: RecordAttributesBuf,
}

impl MessageContent {
    /// Decodes the parts of a message. If `data` is not a string, the payload is its JSON, exactly as it was sent.
    pub(super) fn read(
        encoding: Encoding,
        key: Option<String>,
        data: &RawValue,
        headers: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, Problem> {
        let payload = match data.get() {
            text if text.starts_with('"') => decode(encoding, parse(text.as_bytes())?)?,
            json if encoding.is_text() => json.into(),
            _ => return Err(Problem::bad_request("data in Base64 must be a string")),
        };
        let key = decode(encoding, key.unwrap_or_default())?;

        let mut attributes = RecordAttributesBuf::default();
        let mut bytes = key.len() + payload.len();
        for (name, value) in headers {
            if !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) {
                return Err(Problem::bad_request(format!(
                    "a header or attribute name must have 1 to {HEADER_NAME_BYTES_MAX} bytes"
                )));
            }
            let value = decode(encoding, value)?;
            bytes += name.len() + value.len();
            attributes.push(&name, &value);
        }

        // Clients of the line protocol could not read a longer message.
        if bytes > LINE_BYTES_MAX {
            return Err(Problem::bad_request(format!(
                "the message has {bytes} bytes, but the limit is {LINE_BYTES_MAX}"
            )));
        }

        Ok(Self {
            key,
            payload,
            attributes,
        })
    }
}

/// Reads a JSON object. An empty body counts as an empty object.
pub(super) fn parse_object<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    match body.trim_ascii() {
        b"" => parse(b"{}"),
        // The opening brace is checked here, because serde would also accept an array for a struct.
        body if body.starts_with(b"{") => parse(body),
        _ => Err(Problem::bad_request(
            "send a JSON object: /docs lists its fields",
        )),
    }
}

/// Reads one JSON object or an array of them, and converts each with `convert`.
pub(super) fn one_or_many<T: DeserializeOwned>(
    body: &[u8],
    convert: impl Fn(T) -> Result<MessageContent, Problem>,
) -> Result<Vec<MessageContent>, Problem> {
    if !body.trim_ascii().starts_with(b"[") {
        return Ok(vec![convert(parse_object(body)?)?]);
    }
    let items: Vec<&RawValue> = parse(body)?;
    if !(1..=MESSAGES_MAX).contains(&items.len()) {
        return Err(Problem::bad_request(format!(
            "send 1 to {MESSAGES_MAX} messages at once"
        )));
    }

    let read = |(index, item): (usize, &&RawValue)| {
        parse_object(item.get().as_bytes())
            .and_then(&convert)
            .map_err(|problem| {
                Problem::bad_request(format!("the message at index {index}: {}", problem.text))
            })
    };
    items.iter().enumerate().map(read).collect()
}

fn parse<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, Problem> {
    serde_json::from_slice(json).map_err(|error| {
        let problem = Problem::bad_request(format!("the JSON is not valid: {error}"));
        crate::body::with_failed_field::<T>(problem, json)
    })
}
