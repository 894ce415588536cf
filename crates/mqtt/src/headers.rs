//! Stores the QoS, the retain flag and the properties of a message as headers of its record, and reads them back.
//!
//! A user property is a header with the same name. A record without the header [`QOS`] has QoS 1, so the records of
//! other protocols reach a subscriber at least once.

use aklight_common::limits::{HEADER_NAME_BYTES_MAX, HEADERS_MAX};
use aklight_common::record::{RecordAttributes, RecordAttributesBuf};
use aklight_store::RETAIN_HEADER;

use super::codec::packet::Message;
use super::codec::properties::{
    CONTENT_TYPE, CORRELATION_DATA, MESSAGE_EXPIRY, PAYLOAD_FORMAT, PropertyValue, RESPONSE_TOPIC,
    USER_PROPERTY, as_valid_str, is_topic_name, put_property,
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
    [QOS, SENDER, RETAIN_HEADER].contains(&name)
        || PROPERTIES.iter().any(|(_, header)| *header == name)
}

/// Returns the headers for a message.
pub(super) fn from_message(
    message: &Message<'_>,
    sender: Option<&str>,
) -> Result<RecordAttributesBuf, Reason> {
    let refuse = |text: String| Err(Reason::new(IMPLEMENTATION_SPECIFIC_ERROR, text));
    let mut attributes = RecordAttributesBuf::default();
    if message.qos != 1 {
        attributes.push(QOS, &[b'0' + message.qos]);
    }

    if message.retain {
        let seconds = message
            .properties
            .number(MESSAGE_EXPIRY)
            .map(|seconds| seconds.to_string());
        attributes.push(RETAIN_HEADER, seconds.unwrap_or_default().as_bytes());
    }

    if let Some(sender) = sender {
        attributes.push(SENDER, sender.as_bytes());
    }
    for (id, value) in message.properties.iter() {
        let header = PROPERTIES.iter().find(|(property, _)| *property == id);
        match (value, header) {
            (PropertyValue::Number(number), Some((_, name))) => {
                attributes.push(name, number.to_string().as_bytes())
            }
            (PropertyValue::Bytes(bytes), Some((_, name))) => attributes.push(name, bytes),
            (PropertyValue::Pair(name, _), _)
                if !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) || is_reserved(name) =>
            {
                return refuse(format!(
                    "a user property name must have 1 to {HEADER_NAME_BYTES_MAX} bytes, and must not be one that AKLight uses, such as {QOS}"
                ));
            }
            (PropertyValue::Pair(name, value), _) => attributes.push(name, value.as_bytes()),
            _ => {}
        }
    }

    if attributes.get().headers().count() > HEADERS_MAX {
        return refuse(format!(
            "a message must have at most {HEADERS_MAX} properties, with its QoS and retain flag"
        ));
    }
    Ok(attributes)
}

/// Returns the QoS with which a record was published.
pub(super) fn qos(attributes: RecordAttributes<'_>) -> u8 {
    match attributes.header(QOS) {
        Some(b"0") => 0,
        Some(b"2") => 2,
        _ => 1,
    }
}

fn parse_number(bytes: &[u8]) -> Option<u32> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

/// Whether the message has expired, if it was stored `age_us` microseconds ago.
pub(super) fn has_expired(attributes: RecordAttributes<'_>, age_us: u64) -> bool {
    let seconds = attributes.header(PROPERTIES[1].1).and_then(parse_number);
    // An expiry interval of 0 counts as one second, so that the message still reaches the connected subscribers.
    seconds.is_some_and(|seconds| age_us >= u64::from(seconds.max(1)) * 1_000_000)
}

/// Returns the encoded properties of a record. Headers that MQTT cannot carry are omitted, because other protocols
/// allow any bytes.
pub(super) fn properties(attributes: RecordAttributes<'_>, age_us: u64) -> Vec<u8> {
    let mut out = Vec::new();
    for (id, name) in PROPERTIES {
        let Some(bytes) = attributes.header(name) else {
            continue;
        };
        let value = match id {
            PAYLOAD_FORMAT => parse_number(bytes)
                .filter(|format| *format <= 1)
                .map(PropertyValue::Number),
            MESSAGE_EXPIRY => {
                let age = u32::try_from(age_us / 1_000_000).unwrap_or(u32::MAX);
                parse_number(bytes)
                    .map(|seconds| PropertyValue::Number(seconds.saturating_sub(age)))
            }
            CORRELATION_DATA => u16::try_from(bytes.len())
                .ok()
                .map(|_| PropertyValue::Bytes(bytes)),
            RESPONSE_TOPIC if !is_topic_name(bytes) => None,
            _ => as_valid_str(bytes).map(|_| PropertyValue::Bytes(bytes)),
        };
        if let Some(value) = value {
            put_property(&mut out, id, value);
        }
    }

    for (name, value) in attributes.headers().filter(|(name, _)| !is_reserved(name)) {
        if let Some(name) = as_valid_str(name.as_bytes())
            && let Some(value) = as_valid_str(value)
        {
            put_property(&mut out, USER_PROPERTY, PropertyValue::Pair(name, value));
        }
    }
    out
}
