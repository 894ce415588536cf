//! Encodes the packets for a client, in its version of MQTT and within its limits.

use std::collections::HashMap;

use super::packet::{CONNACK, ConnectPacket, DISCONNECT, PUBLISH, SUBACK};
use super::properties::{
    MAXIMUM_PACKET_SIZE, PropertyValue, REASON_STRING, RECEIVE_MAXIMUM, REQUEST_PROBLEM,
    TOPIC_ALIAS, TOPIC_ALIAS_MAXIMUM, as_valid_str, put_binary, put_property, put_varint,
};
use crate::reason::{
    BAD_USER_NAME_OR_PASSWORD, CLIENT_IDENTIFIER_NOT_VALID, MALFORMED_PACKET, NOT_AUTHORIZED,
    PROTOCOL_ERROR, Reason, SUCCESS, UNSPECIFIED_ERROR, UNSUPPORTED_PROTOCOL_VERSION,
};

/// The maximum number of messages that are in flight to a client. Each takes about 30 bytes in its saved session.
const WINDOW_MAX: usize = 256;

/// The maximum number of topic aliases in each direction.
pub(crate) const ALIASES_MAX: u32 = 64;

/// The protocol version and the limits that a client has declared in CONNECT.
pub(crate) struct PacketEncoder {
    pub(crate) is_v5: bool,
    pub(crate) is_bridge: bool,
    /// The number of messages that may be in flight to the client.
    pub(crate) window: usize,
    packet_bytes_max: usize,
    wants_reasons: bool,
    aliases_max: u32,
    aliases: HashMap<String, u32>,
}

/// A PUBLISH packet for a client.
pub(crate) struct OutgoingPublish<'a> {
    /// The bits DUP, QoS and RETAIN.
    pub(crate) flags: u8,
    pub(crate) id: Option<u16>,
    pub(crate) topic: &'a str,
    pub(crate) properties: Vec<u8>,
    pub(crate) payload: &'a [u8],
}

impl PacketEncoder {
    /// Reads the properties of CONNECT.
    pub(crate) fn new(is_v5: bool, connect: Option<&ConnectPacket<'_>>) -> Self {
        let properties = connect.map(|packet| packet.properties).unwrap_or_default();
        let limit = |id| properties.number(id).unwrap_or(u32::MAX) as usize;
        Self {
            is_v5,
            is_bridge: connect.is_some_and(|packet| packet.is_bridge),
            window: limit(RECEIVE_MAXIMUM).min(WINDOW_MAX),
            packet_bytes_max: limit(MAXIMUM_PACKET_SIZE),
            wants_reasons: properties.number(REQUEST_PROBLEM) != Some(0),
            aliases_max: properties
                .number(TOPIC_ALIAS_MAXIMUM)
                .unwrap_or(0)
                .min(ALIASES_MAX),
            aliases: HashMap::new(),
        }
    }

    /// Appends a packet whose properties lie between `header` and `payload`. Returns false, and appends nothing, if it
    /// is too large for the client.
    fn put(
        &self,
        out: &mut Vec<u8>,
        first: u8,
        header: &[u8],
        properties: &[u8],
        payload: &[u8],
    ) -> bool {
        let start = out.len();
        let length_bytes = properties.len().max(1).ilog2() as usize / 7 + 1;
        let properties_len = if self.is_v5 {
            length_bytes + properties.len()
        } else {
            0
        };
        out.push(first);
        put_varint(out, header.len() + properties_len + payload.len());
        out.extend_from_slice(header);
        if self.is_v5 {
            put_varint(out, properties.len());
            out.extend_from_slice(properties);
        }

        out.extend_from_slice(payload);
        let fits = out.len() - start <= self.packet_bytes_max;
        if !fits {
            out.truncate(start);
        }
        fits
    }

    /// Appends a packet with a reason string, or without one if that makes it too large.
    fn put_with_reason(
        &self,
        out: &mut Vec<u8>,
        first: u8,
        header: &[u8],
        text: Option<&str>,
        payload: &[u8],
    ) {
        let mut properties = Vec::new();
        if let Some(text) = text.and_then(|text| as_valid_str(text.as_bytes())) {
            put_property(
                &mut properties,
                REASON_STRING,
                PropertyValue::Bytes(text.as_bytes()),
            );
        }
        if !self.put(out, first, header, &properties, payload) {
            self.put(out, first, header, &[], payload);
        }
    }

    pub(crate) fn accept(&self, out: &mut Vec<u8>, session_present: bool, properties: &[u8]) {
        self.put(
            out,
            CONNACK,
            &[session_present.into(), SUCCESS],
            properties,
            &[],
        );
    }

    /// Appends the CONNACK that refuses a client.
    pub(crate) fn refuse(&self, out: &mut Vec<u8>, reason: &Reason) {
        // MQTT 3.1.1 has five codes of its own (section 3.2.2.3), and none for a packet that is not valid.
        let code = match reason.code {
            code if self.is_v5 => code,
            MALFORMED_PACKET | PROTOCOL_ERROR => return,
            UNSUPPORTED_PROTOCOL_VERSION => 1,
            CLIENT_IDENTIFIER_NOT_VALID => 2,
            BAD_USER_NAME_OR_PASSWORD => 4,
            NOT_AUTHORIZED => 5,
            _ => 3,
        };
        self.put_with_reason(out, CONNACK, &[0, code], Some(&reason.text), &[]);
    }

    /// Appends PUBACK, PUBREC, PUBREL or PUBCOMP.
    pub(crate) fn ack(&self, out: &mut Vec<u8>, kind: u8, id: u16, error: Option<&Reason>) {
        let [high, low] = id.to_be_bytes();
        match error {
            Some(Reason { code, text }) if self.is_v5 => {
                let text = self.wants_reasons.then_some(text.as_str());
                self.put_with_reason(out, kind, &[high, low, *code], text, &[]);
            }
            _ => out.extend_from_slice(&[kind, 2, high, low]),
        }
    }

    /// Appends SUBACK or UNSUBACK, with the result for each filter.
    pub(crate) fn ack_filters(
        &self,
        out: &mut Vec<u8>,
        kind: u8,
        id: u16,
        results: &[Result<u8, Reason>],
    ) {
        let code = |result: &Result<u8, Reason>| match result {
            Ok(code) => *code,
            Err(reason) if self.is_v5 => reason.code,
            Err(_) => UNSPECIFIED_ERROR,
        };
        let codes = if self.is_v5 || kind == SUBACK {
            results.iter().map(code).collect()
        } else {
            Vec::new()
        };

        let text = match results.iter().find_map(|result| result.as_ref().err()) {
            Some(reason) if self.wants_reasons => Some(reason.text.as_str()),
            _ => None,
        };
        self.put_with_reason(out, kind, &id.to_be_bytes(), text, &codes);
    }

    /// Appends DISCONNECT, which a server may send only in MQTT 5.
    pub(crate) fn disconnect(&self, out: &mut Vec<u8>, reason: &Reason) {
        if self.is_v5 {
            self.put_with_reason(out, DISCONNECT, &[reason.code], Some(&reason.text), &[]);
        }
    }

    /// Appends PUBLISH. Returns false if it is too large for the client. Each new topic gets an alias until the
    /// client's limit of aliases is reached.
    pub(crate) fn publish(&mut self, out: &mut Vec<u8>, packet: OutgoingPublish<'_>) -> bool {
        let OutgoingPublish {
            flags,
            id,
            topic,
            mut properties,
            payload,
        } = packet;
        let existing = self.aliases.get(topic).copied();
        let next = self.aliases.len() as u32 + 1;
        let new = (existing.is_none() && next <= self.aliases_max).then_some(next);
        if let Some(alias) = existing.or(new) {
            put_property(&mut properties, TOPIC_ALIAS, PropertyValue::Number(alias));
        }

        let mut header = Vec::with_capacity(topic.len() + 4);
        let name = if existing.is_some() { "" } else { topic };
        put_binary(&mut header, name.as_bytes());
        if let Some(id) = id {
            header.extend_from_slice(&id.to_be_bytes());
        }

        let fits = self.put(out, PUBLISH | flags, &header, &properties, payload);
        if fits && let Some(alias) = new {
            self.aliases.insert(topic.to_owned(), alias);
        }
        fits
    }
}
