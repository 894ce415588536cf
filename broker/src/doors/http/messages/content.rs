//! Reads the bodies of requests, and converts between the bytes of a message and JSON.
//!
//! A body is read as JSON whatever its `Content-Type` says, so that `curl -d` works. `guard` explains why that is safe.
//!
//! JSON cannot hold bytes that are not UTF-8. A message with such bytes has the field `"encoding": "base64"`. Its data,
//! its key or group, and the values of its headers or attributes are then all in Base64.

use std::borrow::Cow;

use aklight_common::limits::{HEADER_NAME_BYTES_MAX, LINE_BYTES_MAX};
use aklight_common::queue::RECEIVE_MAX;
use aklight_common::record::{Extras, ExtrasBuf};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::doors::http::problem::Problem;

/// The maximum number of messages that one request may send. It equals the number that a worker may receive at once.
const MESSAGES_MAX: usize = RECEIVE_MAX as usize;

/// How the data of a message, its key or group, and the values of its headers or attributes are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum Encoding {
    #[default]
    Text,
    Base64,
}

impl Encoding {
    /// Returns the encoding that can hold all parts of a message.
    pub(super) fn of(key: &[u8], payload: &[u8], extras: Extras<'_>) -> Self {
        let is_text = |bytes: &[u8]| std::str::from_utf8(bytes).is_ok();
        let all = is_text(key) && is_text(payload) && extras.headers().all(|(_, v)| is_text(v));
        if all { Self::Text } else { Self::Base64 }
    }

    pub(super) fn is_text(&self) -> bool {
        *self == Self::Text
    }

    /// Converts one part of a message, such as its key, to text. `self` must be the result of [`Self::of`] for that
    /// message.
    pub(super) fn show(self, bytes: &[u8]) -> Cow<'_, str> {
        match self {
            Self::Text => String::from_utf8_lossy(bytes),
            Self::Base64 => STANDARD.encode(bytes).into(),
        }
    }

    fn read(self, text: String) -> Result<Vec<u8>, Problem> {
        match self {
            Self::Text => Ok(text.into_bytes()),
            Self::Base64 => STANDARD.decode(text).map_err(|error| {
                Problem::nonsense(format!(
                    "with \"encoding\": \"base64\", the data, the key or group, and all values must be Base64 with padding: {error}"
                ))
            }),
        }
    }
}

/// The bytes of a message that a client has sent.
pub(super) struct Content {
    pub(super) key: Vec<u8>,
    pub(super) payload: Vec<u8>,
    pub(super) extras: ExtrasBuf,
}

impl Content {
    /// Decodes the parts of a message. If `data` is not a string, the payload is its JSON, exactly as it was sent.
    pub(super) fn read(
        encoding: Encoding,
        key: Option<String>,
        data: &RawValue,
        headers: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, Problem> {
        let payload = match data.get() {
            text if text.starts_with('"') => encoding.read(parse(text.as_bytes())?)?,
            json if encoding.is_text() => json.into(),
            _ => return Err(Problem::nonsense("data in Base64 must be a string")),
        };
        let key = encoding.read(key.unwrap_or_default())?;
        let (mut extras, mut bytes) = (ExtrasBuf::default(), key.len() + payload.len());
        for (name, value) in headers {
            if !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) {
                return Err(Problem::nonsense(format!(
                    "the name of a header or an attribute has 1 to {HEADER_NAME_BYTES_MAX} bytes"
                )));
            }
            let value = encoding.read(value)?;
            bytes += name.len() + value.len();
            extras.push(&name, &value);
        }
        // Clients of the line protocol could not read a longer message.
        if bytes > LINE_BYTES_MAX {
            return Err(Problem::nonsense(format!(
                "a message has at most {LINE_BYTES_MAX} bytes, and this one has {bytes}"
            )));
        }
        Ok(Self { key, payload, extras })
    }
}

/// Reads a JSON object. An empty body counts as an empty object.
pub(super) fn object<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    match body.trim_ascii() {
        b"" => parse(b"{}"),
        // The opening brace is checked here, because serde would also accept an array for a struct.
        body if body.starts_with(b"{") => parse(body),
        _ => Err(Problem::nonsense("send a JSON object: /docs lists its fields")),
    }
}

/// Reads one JSON object or an array of them, and converts each with `convert`.
pub(super) fn one_or_many<T: DeserializeOwned>(
    body: &[u8],
    convert: impl Fn(T) -> Result<Content, Problem>,
) -> Result<Vec<Content>, Problem> {
    if !body.trim_ascii().starts_with(b"[") {
        return Ok(vec![convert(object(body)?)?]);
    }
    let all: Vec<&RawValue> = parse(body)?;
    if !(1..=MESSAGES_MAX).contains(&all.len()) {
        return Err(Problem::nonsense(format!("send 1 to {MESSAGES_MAX} messages at once")));
    }
    let read = |(index, one): (usize, &&RawValue)| {
        object(one.get().as_bytes()).and_then(&convert).map_err(|problem| {
            Problem::nonsense(format!("the message at index {index}: {}", problem.text))
        })
    };
    all.iter().enumerate().map(read).collect()
}

fn parse<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, Problem> {
    serde_json::from_slice(json)
        .map_err(|error| Problem::nonsense(format!("the JSON is not valid: {error}")))
}
