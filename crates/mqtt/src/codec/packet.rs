//! Decodes the packets that a client sends (section 3 of both standards). Decoding allocates nothing.

#![expect(
    missing_docs,
    reason = "the fields have the names and meanings of the standard"
)]

use std::io;

use super::properties::{
    AUTHENTICATION_DATA, AUTHENTICATION_METHOD, CONTENT_TYPE, CORRELATION_DATA, Decoder,
    MAXIMUM_PACKET_SIZE, MESSAGE_EXPIRY, PAYLOAD_FORMAT, Properties, REASON_STRING,
    RECEIVE_MAXIMUM, REQUEST_PROBLEM, REQUEST_RESPONSE, RESPONSE_TOPIC, SERVER_REFERENCE,
    SESSION_EXPIRY, SUBSCRIPTION_ID, TOPIC_ALIAS, TOPIC_ALIAS_MAXIMUM, WILL_DELAY,
};
use crate::reason::{Reason, SUCCESS, UNSUPPORTED_PROTOCOL_VERSION};

/// The first byte of each type of packet.
pub const CONNECT: u8 = 0x10;
pub const CONNACK: u8 = 0x20;
pub const PUBLISH: u8 = 0x30;
pub const PUBACK: u8 = 0x40;
pub const PUBREC: u8 = 0x50;
pub const PUBREL: u8 = 0x62;
pub const PUBCOMP: u8 = 0x70;
pub const SUBSCRIBE: u8 = 0x82;
pub const SUBACK: u8 = 0x90;
pub(crate) const UNSUBSCRIBE: u8 = 0xa2;
pub(crate) const UNSUBACK: u8 = 0xb0;
pub const PINGREQ: u8 = 0xc0;
pub const PINGRESP: u8 = 0xd0;
pub const DISCONNECT: u8 = 0xe0;

const MESSAGE_PROPERTIES: [u8; 5] = [
    PAYLOAD_FORMAT,
    MESSAGE_EXPIRY,
    CONTENT_TYPE,
    RESPONSE_TOPIC,
    CORRELATION_DATA,
];
const CONNECT_PROPERTIES: [u8; 8] = [
    SESSION_EXPIRY,
    RECEIVE_MAXIMUM,
    MAXIMUM_PACKET_SIZE,
    TOPIC_ALIAS_MAXIMUM,
    REQUEST_RESPONSE,
    REQUEST_PROBLEM,
    AUTHENTICATION_METHOD,
    AUTHENTICATION_DATA,
];

/// An application message: that of a PUBLISH packet, or a will.
#[derive(Debug, Clone, Copy)]
pub struct Message<'a> {
    pub topic: &'a str,
    pub qos: u8,
    pub retain: bool,
    pub properties: Properties<'a>,
    pub payload: &'a [u8],
}

#[derive(Debug, Clone, Copy)]
pub struct ConnectPacket<'a> {
    /// Whether the client is another broker, which must not get its own messages back.
    pub is_bridge: bool,
    pub clean_start: bool,
    pub keep_alive: u16,
    pub properties: Properties<'a>,
    pub client_id: &'a str,
    pub will: Option<Message<'a>>,
    pub user: Option<&'a str>,
    pub password: Option<&'a [u8]>,
}

/// A first packet that is recognized as CONNECT, so that a response is possible even if it is not valid.
#[derive(Debug)]
pub struct DecodedConnect<'a> {
    /// Whether the client speaks MQTT 5.
    pub is_v5: bool,
    pub connect: Result<ConnectPacket<'a>, Reason>,
}

/// One entry of SUBSCRIBE or UNSUBSCRIBE.
#[derive(Debug, Clone, Copy)]
pub struct RequestedFilter<'a> {
    pub filter: &'a str,
    /// The subscription options. They are 0 in UNSUBSCRIBE.
    pub options: u8,
}

/// The topic filters of a packet.
#[derive(Debug, Clone)]
pub struct TopicFilters<'a> {
    rest: Decoder<'a>,
    has_options: bool,
}

/// A packet after CONNECT. `id` is the packet identifier.
#[derive(Debug, Clone)]
pub enum Packet<'a> {
    Publish {
        id: u16,
        message: Message<'a>,
    },
    /// PUBACK, PUBREC, PUBREL or PUBCOMP, depending on `kind`.
    Ack {
        kind: u8,
        id: u16,
        reason: u8,
    },
    Subscribe {
        id: u16,
        subscription_id: Option<u32>,
        filters: TopicFilters<'a>,
    },
    Unsubscribe {
        id: u16,
        filters: TopicFilters<'a>,
    },
    Ping,
    Disconnect {
        reason: u8,
        expiry: Option<u32>,
    },
}

impl<'a> Iterator for TopicFilters<'a> {
    type Item = RequestedFilter<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let filter = self.rest.string()?;
        let options = if self.has_options {
            self.rest.byte()?
        } else {
            0
        };
        Some(RequestedFilter { filter, options })
    }
}

/// Returns the length of the packet that begins with these bytes, or `None` if more bytes are needed.
///
/// # Errors
/// When the length is not valid.
pub fn frame_length(bytes: &[u8]) -> io::Result<Option<usize>> {
    let mut r = Decoder(bytes.get(1..).unwrap_or_default());
    let is_complete = r.0.len() >= 4 || r.0.iter().any(|byte| *byte < 0x80);
    match r.varint() {
        Some(rest) => Ok(Some(bytes.len() - r.0.len() + rest as usize)),
        None if is_complete => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the length of a packet is not valid",
        )),
        None => Ok(None),
    }
}

fn malformed() -> Reason {
    Reason::malformed("a packet is not valid MQTT, or a text in it has a control character")
}

/// Reads the fixed header of a packet. Returns its first byte, and a decoder for the rest of the packet.
fn split_frame(frame: &[u8]) -> Result<(u8, Decoder<'_>), Reason> {
    let mut r = Decoder(frame);
    let first = r.byte().ok_or_else(malformed)?;
    let _length = r.varint().ok_or_else(malformed)?;
    Ok((first, r))
}

/// The rest of a packet, and the version in which it is read.
struct PacketBody<'a> {
    r: Decoder<'a>,
    is_v5: bool,
}

impl<'a> PacketBody<'a> {
    fn read<T>(&mut self, read: impl FnOnce(&mut Decoder<'a>) -> Option<T>) -> Result<T, Reason> {
        read(&mut self.r).ok_or_else(malformed)
    }

    fn id(&mut self) -> Result<u16, Reason> {
        self.read(|r| r.u16().filter(|id| *id > 0))
    }

    fn properties(&mut self, allowed: &[u8]) -> Result<Properties<'a>, Reason> {
        if self.is_v5 {
            self.r.properties(allowed)
        } else {
            Ok(Properties::default())
        }
    }

    /// Reads a reason code and properties, both of which may be omitted.
    fn reason(&mut self, allowed: &[u8]) -> Result<(u8, Properties<'a>), Reason> {
        let reason = if self.is_v5 { self.r.byte() } else { None };
        let properties = if self.r.0.is_empty() {
            Properties::default()
        } else {
            self.properties(allowed)?
        };
        Ok((reason.unwrap_or(SUCCESS), properties))
    }

    /// Reads the filters of a packet of the type `SUBSCRIBE` or `UNSUBSCRIBE`.
    fn filters(&mut self, packet_type: u8) -> Result<TopicFilters<'a>, Reason> {
        let filters = TopicFilters {
            rest: std::mem::take(&mut self.r),
            has_options: packet_type == SUBSCRIBE,
        };
        let reserved = if self.is_v5 { 0b1100_0000 } else { 0b1111_1100 };
        let mut rest = filters.clone();
        loop {
            let options = rest.next().ok_or_else(malformed)?.options;
            if options & reserved != 0 || options & 3 == 3 || options >> 4 == 3 {
                return Err(malformed());
            }
            if rest.rest.0.is_empty() {
                return Ok(filters);
            }
        }
    }

    fn end<T>(&self, packet: T) -> Result<T, Reason> {
        if self.r.0.is_empty() {
            Ok(packet)
        } else {
            Err(malformed())
        }
    }
}

/// Decodes the first packet. Returns `None` if it is not an MQTT CONNECT, in which case no response is possible.
#[must_use]
pub fn decode_connect(frame: &[u8]) -> Option<DecodedConnect<'_>> {
    let (CONNECT, mut r) = split_frame(frame).ok()? else {
        return None;
    };
    let name = r.string()?;
    let level = r.byte()?;
    // Mosquitto sets the highest bit for a bridge (`try_private` in mosquitto.conf(5)).
    let is_bridge = level & 0x80 != 0;
    let level = level & 0x7f;
    let is_v5 = level >= 5;
    let mut body = PacketBody { r, is_v5 };

    let connect = match (name, level) {
        ("MQTT", 4 | 5) | ("MQIsdp", 3) => decode_connect_body(&mut body, is_bridge),
        ("MQTT" | "MQIsdp", _) => Err(Reason::new(
            UNSUPPORTED_PROTOCOL_VERSION,
            "use MQTT 3.1, 3.1.1 or 5",
        )),
        _ => return None,
    };
    Some(DecodedConnect { is_v5, connect })
}

fn decode_connect_body<'a>(
    body: &mut PacketBody<'a>,
    is_bridge: bool,
) -> Result<ConnectPacket<'a>, Reason> {
    let flags = body.read(Decoder::byte)?;
    let keep_alive = body.read(Decoder::u16)?;
    let has = |bit: u8| flags & 1 << bit != 0;
    let is_reserved_set = has(0);
    let clean_start = has(1);
    let has_will = has(2);
    let qos = flags >> 3 & 3;
    let retain = has(5);
    let has_password = has(6);
    let has_user = has(7);
    if is_reserved_set
        || qos == 3
        || !has_will && (qos > 0 || retain)
        || !body.is_v5 && has_password && !has_user
    {
        return Err(Reason::malformed("the flags of CONNECT are not valid"));
    }

    let properties = body.properties(&CONNECT_PROPERTIES)?;
    let client_id = body.read(Decoder::string)?;
    let mut will = None;
    if has_will {
        let [a, b, c, d, e] = MESSAGE_PROPERTIES;
        let properties = body.properties(&[a, b, c, d, e, WILL_DELAY])?;
        let topic = body.read(Decoder::string)?;
        let payload = body.read(Decoder::binary)?;
        will = Some(Message {
            topic,
            qos,
            retain,
            properties,
            payload,
        });
    }

    let user = if has_user {
        Some(body.read(Decoder::string)?)
    } else {
        None
    };
    let password = if has_password {
        Some(body.read(Decoder::binary)?)
    } else {
        None
    };
    body.end(ConnectPacket {
        is_bridge,
        clean_start,
        keep_alive,
        properties,
        client_id,
        will,
        user,
        password,
    })
}

/// Decodes a packet after CONNECT.
///
/// # Errors
/// When the packet is not valid, or a client may not send it.
pub fn decode(frame: &[u8], is_v5: bool) -> Result<Packet<'_>, Reason> {
    let (first, r) = split_frame(frame)?;
    let mut body = PacketBody { r, is_v5 };
    let packet = match first {
        _ if first & 0xf0 == PUBLISH => {
            let is_duplicate = first & 8 != 0;
            let qos = first >> 1 & 3;
            let retain = first & 1 != 0;
            if qos == 3 || qos == 0 && is_duplicate {
                return Err(malformed());
            }

            let topic = body.read(Decoder::string)?;
            let id = if qos > 0 { body.id()? } else { 0 };
            let [a, b, c, d, e] = MESSAGE_PROPERTIES;
            let properties = body.properties(&[a, b, c, d, e, TOPIC_ALIAS])?;
            let payload = std::mem::take(&mut body.r.0);
            Packet::Publish {
                id,
                message: Message {
                    topic,
                    qos,
                    retain,
                    properties,
                    payload,
                },
            }
        }
        PUBACK | PUBREC | PUBREL | PUBCOMP => Packet::Ack {
            kind: first,
            id: body.id()?,
            reason: body.reason(&[REASON_STRING])?.0,
        },
        SUBSCRIBE => {
            let id = body.id()?;
            let subscription_id = body.properties(&[SUBSCRIPTION_ID])?.number(SUBSCRIPTION_ID);
            Packet::Subscribe {
                id,
                subscription_id,
                filters: body.filters(SUBSCRIBE)?,
            }
        }
        UNSUBSCRIBE => {
            let id = body.id()?;
            let _properties = body.properties(&[])?;
            Packet::Unsubscribe {
                id,
                filters: body.filters(UNSUBSCRIBE)?,
            }
        }
        PINGREQ => Packet::Ping,
        DISCONNECT => {
            let (reason, properties) =
                body.reason(&[SESSION_EXPIRY, REASON_STRING, SERVER_REFERENCE])?;
            Packet::Disconnect {
                reason,
                expiry: properties.number(SESSION_EXPIRY),
            }
        }
        _ => {
            let text = "a client may not send this packet now, or its flags are not valid";
            return Err(Reason::protocol(text));
        }
    };
    body.end(packet)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reason::{MALFORMED_PACKET, PROTOCOL_ERROR};

    fn frame(first: u8, body: &[u8]) -> Vec<u8> {
        [&[first, body.len() as u8], body].concat()
    }

    #[test]
    fn a_message_expiry_interval_of_zero_is_valid() {
        let publish = frame(PUBLISH, b"\0\x01t\x05\x02\0\0\0\0x");
        let Ok(Packet::Publish { message, .. }) = decode(&publish, true) else {
            panic!("refused")
        };
        assert_eq!(message.properties.number(MESSAGE_EXPIRY), Some(0));
    }

    #[test]
    fn valid_connect_packets_of_all_versions_are_accepted() {
        let cases: [(&str, &[u8], bool); 5] = [
            ("3.1", b"\0\x06MQIsdp\x03\x02\0\0\0\x01c", false),
            ("3.1.1", b"\0\x04MQTT\x04\x02\0\0\0\x01c", false),
            ("a bridge", b"\0\x04MQTT\x84\x02\0\0\0\x01c", false),
            (
                "no id and no Clean Start",
                b"\0\x04MQTT\x05\0\0\0\0\0\0",
                true,
            ),
            (
                "a will with expiry 0",
                b"\0\x04MQTT\x05\x06\0\0\0\0\x01c\x05\x02\0\0\0\0\0\x01w\0\0",
                true,
            ),
        ];
        for (name, body, is_v5) in cases {
            let decoded = decode_connect(&frame(CONNECT, body))
                .map(|decoded| (decoded.is_v5, decoded.connect.is_ok()));
            assert_eq!(decoded, Some((is_v5, true)), "{name}");
        }
    }

    #[test]
    fn an_invalid_packet_gets_the_reason_code_of_the_standard() {
        let cases: [(&str, u8, &[u8], bool, u8); 7] = [
            (
                "a repeated property",
                PUBLISH,
                b"\0\x01t\x04\x01\x01\x01\x01",
                true,
                PROTOCOL_ERROR,
            ),
            (
                "a truncated property",
                PUBLISH,
                b"\0\x01t\x02\x02\0",
                true,
                MALFORMED_PACKET,
            ),
            (
                "subscription id 0",
                SUBSCRIBE,
                b"\0\x01\x02\x0b\0\0\x01t\0",
                true,
                PROTOCOL_ERROR,
            ),
            (
                "reserved option bits",
                SUBSCRIBE,
                b"\0\x01\0\x01t\x04",
                false,
                MALFORMED_PACKET,
            ),
            (
                "a null character",
                PUBLISH,
                b"\0\x01\0\0",
                true,
                MALFORMED_PACKET,
            ),
            (
                "bytes after the last field",
                PINGREQ,
                b"x",
                true,
                MALFORMED_PACKET,
            ),
            (
                "a length that is not minimal",
                PUBLISH,
                b"\0\x01t\x80\0",
                true,
                MALFORMED_PACKET,
            ),
        ];
        for (name, first, body, is_v5, code) in cases {
            let refused = decode(&frame(first, body), is_v5)
                .err()
                .map(|reason| reason.code);
            assert_eq!(refused, Some(code), "{name}");
        }
    }
}
