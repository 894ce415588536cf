//! Mosquitto 2.0 over MQTT 3.1.1, with QoS 0 and QoS 1. Mosquitto stores no records: a record without a subscriber is
//! acknowledged and dropped.
//!
//! The limits on queued and in-flight messages are removed. `set_tcp_nodelay` is on only where latency is measured.
//! Where throughput is measured, this setting would put each PUBACK into a TCP segment of its own and halve the rate.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};

use super::{
    ConsumeCodec, LoadShard, PublishCodec, ReadSelection, ReceivedRecord, RecordSink, ServerConfig,
    SystemDriver, parse_frames,
};
use crate::connection::Connection;
use crate::programs::find_in_path;
use crate::record_generator::RecordGenerator;

const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const PUBACK: u8 = 0x40;
const SUBACK: u8 = 0x90;
/// The bit for QoS 1 in the first byte of a PUBLISH.
const QOS_1: u8 = 0x02;

/// The quality of service: whether deliveries are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mosquitto {
    /// Deliveries are not acknowledged.
    Qos0,
    /// Deliveries are acknowledged.
    Qos1,
}

impl SystemDriver for Mosquitto {
    fn name(&self) -> &'static str {
        match self {
            Self::Qos0 => "mosquitto qos 0",
            Self::Qos1 => "mosquitto qos 1",
        }
    }

    fn is_persistent(&self) -> bool {
        false
    }

    fn program(&self) -> Option<PathBuf> {
        find_in_path("mosquitto")
    }

    fn command(&self, program: &Path, server: &ServerConfig<'_>) -> Result<Command> {
        let config = format!(
            "listener {} {}\nallow_anonymous true\npersistence true\npersistence_location {}/\n\
             max_queued_messages 0\nmax_inflight_messages 0\nset_tcp_nodelay {}\n\
             log_type error\n{}",
            server.own.clients.port(),
            server.own.clients.ip(),
            server.dir.display(),
            server.low_latency,
            // When started as root, Mosquitto switches by default to another user, who cannot write to this
            // directory.
            if nix::unistd::geteuid().is_root() {
                "user root\n"
            } else {
                ""
            },
        );

        let path = server.dir.join("mosquitto.conf");
        fs::write(&path, config).with_context(|| format!("writing {}", path.display()))?;
        let mut command = Command::new(program);
        command.arg("-c").arg(path);
        Ok(command)
    }

    fn handshake(&self, conn: &mut Connection) -> Result<()> {
        conn.round_trip(&encode_connect(""), |bytes| {
            let Some((packet, length)) = decode_packet(bytes)? else {
                return Ok(None);
            };
            check_connack(&packet)?;
            Ok(Some(length))
        })
    }

    fn publisher(&self, load: &Arc<RecordGenerator>, shard: LoadShard) -> Box<dyn PublishCodec> {
        let load = Arc::clone(load);
        Box::new(MqttPublisher {
            load,
            shard,
            qos: *self,
            sent: 0,
            ready: false,
        })
    }

    fn read_codec(
        &self,
        _load: &Arc<RecordGenerator>,
        selection: ReadSelection,
    ) -> Option<Box<dyn ConsumeCodec>> {
        if selection != ReadSelection::Live {
            return None;
        }
        Some(Box::new(MqttSubscriber {
            qos: *self,
            ready: false,
        }))
    }
}

/// Builds a CONNECT with a clean session and no keep-alive. The server assigns a name to a client that has none.
fn encode_connect(client: &str) -> Vec<u8> {
    let mut body = b"\x00\x04MQTT\x04\x02\x00\x00".to_vec();
    put_string(&mut body, client.as_bytes());
    let mut out = vec![0x10];
    put_length(&mut out, body.len());
    out.extend_from_slice(&body);
    out
}

fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    // The conversion never fails, because the bench's topics and names are shorter than 64 KiB.
    out.extend_from_slice(&u16::try_from(text.len()).unwrap_or(u16::MAX).to_be_bytes());
    out.extend_from_slice(text);
}

/// Appends a Remaining Length, which is a varint.
fn put_length(out: &mut Vec<u8>, mut length: usize) {
    while length > 127 {
        out.push(u8::try_from(length & 127).unwrap_or(0) | 128);
        length >>= 7;
    }
    out.push(u8::try_from(length).unwrap_or(0));
}

/// A packet: its first byte, and the part after its length field.
struct MqttPacket<'a> {
    first_byte: u8,
    body: &'a [u8],
}

/// Parses the first packet. Returns it with its length in bytes, or `None` if it is incomplete.
#[inline]
fn decode_packet(bytes: &[u8]) -> Result<Option<(MqttPacket<'_>, usize)>> {
    let Some(first_byte) = bytes.first() else {
        return Ok(None);
    };
    let mut length = 0;
    for index in 1..=4 {
        let Some(byte) = bytes.get(index) else {
            return Ok(None);
        };
        length |= usize::from(byte & 127) << (7 * (index - 1));
        if byte & 128 == 0 {
            let total = index + 1 + length;
            let body = bytes.get(index + 1..total);
            return Ok(body.map(|body| {
                (
                    MqttPacket {
                        first_byte: *first_byte,
                        body,
                    },
                    total,
                )
            }));
        }
    }
    bail!("not MQTT: a length of more than four bytes")
}

fn check_connack(packet: &MqttPacket<'_>) -> Result<()> {
    ensure!(
        packet.first_byte == CONNACK && packet.body.get(1) == Some(&0),
        "the server rejects CONNECT"
    );
    Ok(())
}

struct MqttPublisher {
    load: Arc<RecordGenerator>,
    shard: LoadShard,
    qos: Mosquitto,
    sent: u64,
    ready: bool,
}

impl MqttPublisher {
    // Packet ids range from 1 to 65,535. This is enough, because far fewer records are unacknowledged at any
    // time.
    fn id(&self) -> u16 {
        u16::try_from(self.sent % 65_535).unwrap_or(0) + 1
    }
}

impl PublishCodec for MqttPublisher {
    fn start(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&encode_connect(""));
    }

    fn is_ready(&self) -> bool {
        self.ready
    }

    fn publish(&mut self, out: &mut Vec<u8>) {
        let n = self.shard.record_number(self.sent);
        let topic = self.load.topic(self.load.topic_index(n));
        let needs_ack = self.qos == Mosquitto::Qos1;
        out.push(if needs_ack { PUBLISH | QOS_1 } else { PUBLISH });
        put_length(
            out,
            2 + topic.len() + 2 * usize::from(needs_ack) + self.load.payload_bytes(),
        );
        put_string(out, topic);
        if needs_ack {
            out.extend_from_slice(&self.id().to_be_bytes());
        }
        self.load.payload(n, out);
        self.sent += 1;
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, acked: &mut u64) -> Result<usize> {
        parse_frames(bytes, decode_packet, |packet| {
            match packet.first_byte {
                PUBACK => *acked += 1,
                _ => {
                    check_connack(&packet)?;
                    self.ready = true;
                }
            }
            Ok(())
        })
    }
}

struct MqttSubscriber {
    qos: Mosquitto,
    ready: bool,
}

impl ConsumeCodec for MqttSubscriber {
    fn start(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&encode_connect(""));
        let mut body = vec![0, 1];
        put_string(&mut body, b"metrics/#");
        body.push(u8::from(self.qos == Mosquitto::Qos1));
        out.push(0x82);
        put_length(out, body.len());
        out.extend_from_slice(&body);
    }

    fn is_ready(&self) -> bool {
        self.ready
    }

    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, decode_packet, |packet| {
            match packet.first_byte & 0xf0 {
                PUBLISH => {
                    let topic = packet.body.get(..2).context("a PUBLISH without a topic")?;
                    let topic_end = 2 + usize::from(u16::from_be_bytes([topic[0], topic[1]]));
                    let needs_ack = packet.first_byte & QOS_1 != 0;
                    let payload = packet.body.get(topic_end + 2 * usize::from(needs_ack)..);
                    let payload = payload.context("truncated PUBLISH")?;
                    sink(ReceivedRecord::from_payload(payload));
                    if needs_ack {
                        out.extend_from_slice(&[PUBACK, 2]);
                        out.extend_from_slice(&packet.body[topic_end..topic_end + 2]);
                    }
                }
                SUBACK => self.ready = true,
                _ => check_connack(&packet)?,
            }
            Ok(())
        })
    }
}
