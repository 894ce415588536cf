//! Stores the QoS, the retain flag and the properties of a message as headers of its record, and reads them back.
//!
//! A user property is a header with the same name. A record without the header [`QOS`] has QoS 1, so the records of
//! other protocols reach a subscriber at least once.

use aklight_common::limits::{HEADER_NAME_BYTES_MAX, HEADERS_MAX};
use aklight_common::record::{Extras, ExtrasBuf};
use aklight_store::RETAIN;

use super::packet::Message;
use super::properties::{
    CONTENT_TYPE, CORRELATION_DATA, MESSAGE_EXPIRY, PAYLOAD_FORMAT, RESPONSE_TOPIC, USER_PROPERTY,
    Value, is_topic_name, put_property, text_of,
};
use super::reason::{IMPLEMENTATION_SPECIFIC_ERROR, Reason};

const QOS: &str = "mqtt.qos";

/// The header that names the publisher's session, so that the message is not sent back to it. It is set only if the
/// publisher has a matching subscription with the option No Local.
pub(super) const SENDER: &str = "mqtt.sender";

/// The headers for the properties of a message. Numbers are decimal text.
const PROPERTIES: [(u8, &str); 5] = [
    (PAYLOAD_FORMAT, "mqtt.payload-format"),
    (MESSAGE_EXPIRY, "mqtt.expiry"),
    (CONTENT_TYPE, "mqtt.content-type"),
    (RESPONSE_TOPIC, "mqtt.response-topic"),
    (CORRELATION_DATA, "mqtt.correlation-data"),
];

fn is_reserved(name: &str) -> bool {
    [QOS, SENDER, RETAIN].contains(&name) || PROPERTIES.iter().any(|(_, header)| *header == name)
}

/// Returns the headers for a message.
pub(super) fn of(message: &Message<'_>, sender: Option<&str>) -> Result<ExtrasBuf, Reason> {
    let refuse = |text: String| Err(Reason::new(IMPLEMENTATION_SPECIFIC_ERROR, text));
    let mut extras = ExtrasBuf::default();
    if message.qos != 1 {
        extras.push(QOS, &[b'0' + message.qos]);
    }
    if message.retain {
        let seconds = message.properties.number(MESSAGE_EXPIRY).map(|it| it.to_string());
        extras.push(RETAIN, seconds.unwrap_or_default().as_bytes());
    }
    if let Some(sender) = sender {
        extras.push(SENDER, sender.as_bytes());
    }
    for (id, value) in message.properties.iter() {
        let header = PROPERTIES.iter().find(|(known, _)| *known == id);
        match (value, header) {
            (Value::Number(number), Some((_, name))) => {
                extras.push(name, number.to_string().as_bytes())
            }
            (Value::Bytes(bytes), Some((_, name))) => extras.push(name, bytes),
            (Value::Pair(name, _), _)
                if !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) || is_reserved(name) =>
            {
                return refuse(format!(
                    "the name of a user property has 1 to {HEADER_NAME_BYTES_MAX} bytes, and is not one that AKLight uses, such as {QOS}"
                ));
            }
            (Value::Pair(name, value), _) => extras.push(name, value.as_bytes()),
            _ => {}
        }
    }
    if extras.get().headers().count() > HEADERS_MAX {
        return refuse(format!(
            "a message has at most {HEADERS_MAX} properties, with its QoS and retain flag"
        ));
    }
    Ok(extras)
}

/// Returns the QoS with which a record was published.
pub(super) fn qos(extras: Extras<'_>) -> u8 {
    match extras.header(QOS) {
        Some(b"0") => 0,
        Some(b"2") => 2,
        _ => 1,
    }
}

fn number(bytes: &[u8]) -> Option<u32> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

/// Whether the message has expired, if it was stored `age_us` microseconds ago.
pub(super) fn has_expired(extras: Extras<'_>, age_us: u64) -> bool {
    let seconds = extras.header(PROPERTIES[1].1).and_then(number);
    // An expiry interval of 0 counts as one second, so that the message still reaches the connected subscribers.
    seconds.is_some_and(|seconds| age_us >= u64::from(seconds.max(1)) * 1_000_000)
}

/// Returns the encoded properties of a record. Headers that MQTT cannot carry are left out, because other protocols
/// allow any bytes.
pub(super) fn properties(extras: Extras<'_>, age_us: u64) -> Vec<u8> {
    let mut out = Vec::new();
    for (id, name) in PROPERTIES {
        let Some(bytes) = extras.header(name) else { continue };
        let value = match id {
            PAYLOAD_FORMAT => number(bytes).filter(|format| *format <= 1).map(Value::Number),
            MESSAGE_EXPIRY => {
                let age = u32::try_from(age_us / 1_000_000).unwrap_or(u32::MAX);
                number(bytes).map(|seconds| Value::Number(seconds.saturating_sub(age)))
            }
            CORRELATION_DATA => u16::try_from(bytes.len()).ok().map(|_| Value::Bytes(bytes)),
            RESPONSE_TOPIC if !is_topic_name(bytes) => None,
            _ => text_of(bytes).map(|_| Value::Bytes(bytes)),
        };
        value.into_iter().for_each(|value| put_property(&mut out, id, value));
    }
    for (name, value) in extras.headers().filter(|(name, _)| !is_reserved(name)) {
        if let Some((name, value)) = text_of(name.as_bytes()).zip(text_of(value)) {
            put_property(&mut out, USER_PROPERTY, Value::Pair(name, value));
        }
    }
    out
}
