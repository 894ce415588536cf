//! The data types of MQTT (section 1.5), and the properties of MQTT 5 (section 2.2.2). Reading allocates nothing.

use crate::reason::Reason;

pub(crate) const PAYLOAD_FORMAT: u8 = 0x01;
pub(crate) const MESSAGE_EXPIRY: u8 = 0x02;
pub(crate) const CONTENT_TYPE: u8 = 0x03;
pub(crate) const RESPONSE_TOPIC: u8 = 0x08;
pub(crate) const CORRELATION_DATA: u8 = 0x09;
pub(crate) const SUBSCRIPTION_ID: u8 = 0x0b;
pub(crate) const SESSION_EXPIRY: u8 = 0x11;
pub(crate) const ASSIGNED_CLIENT_ID: u8 = 0x12;
pub(crate) const SERVER_KEEP_ALIVE: u8 = 0x13;
pub(crate) const AUTHENTICATION_METHOD: u8 = 0x15;
pub(crate) const AUTHENTICATION_DATA: u8 = 0x16;
pub(crate) const REQUEST_PROBLEM: u8 = 0x17;
pub(crate) const WILL_DELAY: u8 = 0x18;
pub(crate) const REQUEST_RESPONSE: u8 = 0x19;
pub(crate) const SERVER_REFERENCE: u8 = 0x1c;
pub(crate) const REASON_STRING: u8 = 0x1f;
pub(crate) const RECEIVE_MAXIMUM: u8 = 0x21;
pub(crate) const TOPIC_ALIAS_MAXIMUM: u8 = 0x22;
pub(crate) const TOPIC_ALIAS: u8 = 0x23;
pub(crate) const USER_PROPERTY: u8 = 0x26;
pub(crate) const MAXIMUM_PACKET_SIZE: u8 = 0x27;

/// The value of a property.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PropertyValue<'a> {
    Number(u32),
    Bytes(&'a [u8]),
    Pair(&'a str, &'a str),
}

/// Returns the size in bytes of a property's value, or `None` if the value is not an integer of a fixed size.
const fn width(id: u8) -> Option<usize> {
    match id {
        PAYLOAD_FORMAT | REQUEST_PROBLEM | REQUEST_RESPONSE => Some(1),
        SERVER_KEEP_ALIVE | RECEIVE_MAXIMUM | TOPIC_ALIAS_MAXIMUM | TOPIC_ALIAS => Some(2),
        MESSAGE_EXPIRY | SESSION_EXPIRY | WILL_DELAY | MAXIMUM_PACKET_SIZE => Some(4),
        _ => None,
    }
}

/// Returns the bytes as text if every client accepts them as a string. A receiver may close the connection for a
/// control character or a non-character (section 1.5.4), and Mosquitto's library does.
pub(crate) fn as_valid_str(bytes: &[u8]) -> Option<&str> {
    let is_disallowed = |character: char| {
        character.is_control()
            || ('\u{fdd0}'..='\u{fdef}').contains(&character)
            || u32::from(character) & 0xfffe == 0xfffe
    };
    let text = std::str::from_utf8(bytes).ok()?;
    (text.len() <= u16::MAX.into() && !text.contains(is_disallowed)).then_some(text)
}

/// The bytes of a packet that are not read yet. Each method returns `None` if they end too early or are not valid.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Decoder<'a>(pub(crate) &'a [u8]);

impl<'a> Decoder<'a> {
    pub(crate) fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes([self.byte()?, self.byte()?]))
    }

    /// Reads a variable byte integer, which must have its shortest form.
    pub(crate) fn varint(&mut self) -> Option<u32> {
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.byte()?;
            value |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return (byte > 0 || shift == 0).then_some(value);
            }
        }
        None
    }

    pub(crate) fn binary(&mut self) -> Option<&'a [u8]> {
        let length = usize::from(self.u16()?);
        self.0.split_off(..length)
    }

    pub(crate) fn string(&mut self) -> Option<&'a str> {
        as_valid_str(self.binary()?)
    }

    fn property(&mut self) -> Option<(u8, PropertyValue<'a>)> {
        let id = self.byte()?;
        let value = match (id, width(id)) {
            (_, Some(width)) => {
                let bytes = self.0.split_off(..width)?;
                PropertyValue::Number(
                    bytes
                        .iter()
                        .fold(0, |number, byte| number << 8 | u32::from(*byte)),
                )
            }
            (SUBSCRIPTION_ID, _) => PropertyValue::Number(self.varint()?),
            (CORRELATION_DATA | AUTHENTICATION_DATA, _) => PropertyValue::Bytes(self.binary()?),
            (USER_PROPERTY, _) => PropertyValue::Pair(self.string()?, self.string()?),
            _ => PropertyValue::Bytes(self.string()?.as_bytes()),
        };
        Some((id, value))
    }

    /// Reads and checks a list of properties. User properties are always `allowed`.
    pub(crate) fn properties(&mut self, allowed: &[u8]) -> Result<Properties<'a>, Reason> {
        let malformed = || Reason::malformed("the properties of a packet are not valid");
        let length = self.varint().ok_or_else(malformed)? as usize;
        let properties_bytes = Decoder(self.0.split_off(..length).ok_or_else(malformed)?);
        let mut rest = properties_bytes;
        let mut id_mask = 0_u64;
        while !rest.0.is_empty() {
            let (id, value) = rest.property().ok_or_else(malformed)?;
            if id == USER_PROPERTY {
                continue;
            }

            let is_valid = match (id, value) {
                (RECEIVE_MAXIMUM | MAXIMUM_PACKET_SIZE | SUBSCRIPTION_ID, _) => {
                    value != PropertyValue::Number(0)
                }
                (_, PropertyValue::Number(number)) if width(id) == Some(1) => number <= 1,
                (RESPONSE_TOPIC, PropertyValue::Bytes(topic)) => is_topic_name(topic),
                _ => true,
            };
            if !allowed.contains(&id) || id_mask & 1 << id != 0 || !is_valid {
                let text = format!(
                    "the property {id} is not allowed here, is repeated, or has a wrong value"
                );
                return Err(Reason::protocol(&text));
            }
            id_mask |= 1 << id;
        }
        Ok(Properties(properties_bytes))
    }
}

/// Whether a text may be the topic of a PUBLISH packet.
pub(crate) fn is_topic_name(text: &[u8]) -> bool {
    !text.is_empty() && memchr::memchr2(b'+', b'#', text).is_none()
}

/// A checked list of properties.
#[derive(Debug, Clone, Copy, Default)]
pub struct Properties<'a>(Decoder<'a>);

impl<'a> Properties<'a> {
    pub(crate) fn iter(self) -> impl Iterator<Item = (u8, PropertyValue<'a>)> {
        let mut rest = self.0;
        std::iter::from_fn(move || rest.property())
    }

    pub(crate) fn has(self, id: u8) -> bool {
        self.iter().any(|(other, _)| other == id)
    }

    pub(crate) fn number(self, id: u8) -> Option<u32> {
        self.iter().find_map(|property| match property {
            (other, PropertyValue::Number(number)) if other == id => Some(number),
            _ => None,
        })
    }
}

pub(crate) fn put_varint(out: &mut Vec<u8>, value: usize) {
    aklight_common::varint::put_varint(out, value as u64);
}

/// Appends a string or binary data of at most 65,535 bytes.
pub(crate) fn put_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u16).to_be_bytes());
    out.extend_from_slice(bytes);
}

pub(crate) fn put_property(out: &mut Vec<u8>, id: u8, value: PropertyValue<'_>) {
    out.push(id);
    match (value, width(id)) {
        (PropertyValue::Number(number), Some(width)) => {
            out.extend_from_slice(&number.to_be_bytes()[4 - width..])
        }
        (PropertyValue::Number(number), None) => put_varint(out, number as usize),
        (PropertyValue::Bytes(bytes), _) => put_binary(out, bytes),
        (PropertyValue::Pair(name, value), _) => {
            put_binary(out, name.as_bytes());
            put_binary(out, value.as_bytes());
        }
    }
}
