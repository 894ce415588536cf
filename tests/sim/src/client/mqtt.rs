//! A simulated MQTT 3.1.1 client with a persistent session. It publishes with QoS 2 to a topic that it subscribes to.
//!
//! The oracle checks that its messages are stored once. The client itself checks that its session is never lost, and
//! that it gets each of its messages once and in order.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use aklight_mqtt::codec::packet;
use aklight_mqtt::codec::packet::{
    CONNACK, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, Packet, SUBACK,
};
use aklight_oracle::{ProducerSequence, RecordId};
use aklight_workloads::{ClientHarness, EventRecorder, UNKNOWN_PAYLOAD, parse_number};

use super::ClientContext;
use super::frames::{FramedConnection, SessionError, ensure, run_sessions};
use crate::listeners::Protocol;

/// The number of the topic `t/2`.
const TOPIC: u16 = 2;

const CONNECT_PACKET: &[u8] = b"\x10\x0d\0\x04MQTT\x04\0\0\0\0\x01m";
const SUBSCRIBE_PACKET: &[u8] = b"\x82\x08\0\x01\0\x03t/2\x02";

/// The maximum number of published messages whose delivery to the broker is not complete. The client numbers them from
/// 1 to this limit, and reuses a packet identifier as soon as it is free.
const IN_FLIGHT_MAX: u16 = 6;

/// A published message whose delivery to the broker is not complete.
struct PublishedMessage {
    record: RecordId,
    /// Whether the broker has responded with PUBREC.
    is_received: bool,
}

#[derive(Default)]
struct MqttClient {
    is_subscribed: bool,
    /// The published messages that are not complete yet, by packet identifier.
    sent: BTreeMap<u16, PublishedMessage>,
    /// The packet identifiers of received messages for which the broker has not yet sent PUBREL.
    received: BTreeSet<u16>,
    /// The messages that were sent and not received yet, in their order.
    unread: VecDeque<RecordId>,
    produced: HashSet<RecordId>,
}

/// Publishes and receives until the simulation stops the clients.
pub async fn run(mut ctx: ClientContext) {
    let mut client = MqttClient::default();
    run_sessions(&mut ctx, Protocol::Mqtt, async move |ctx, mut frames| {
        client.open(&mut frames).await?;
        for _ in 0..ctx.rng.between(1, 600) {
            if ctx.is_draining() && client.unread.is_empty() {
                return Ok(true);
            }
            let free = (1..=IN_FLIGHT_MAX).find(|id| !client.sent.contains_key(id));
            if let Some(id) = free
                && client.is_subscribed
                && !ctx.is_draining()
            {
                let sequence = Some(ProducerSequence {
                    producer: 101,
                    sequence: 0,
                });
                let record = ctx.recorder.send(frames.number, 0, TOPIC, sequence);
                client.sent.insert(
                    id,
                    PublishedMessage {
                        record,
                        is_received: false,
                    },
                );
                client.unread.push_back(record);
                client.produced.insert(record);
                frames.send(&publish(id, record)).await?;
            } else {
                client.receive(&mut frames).await?;
            }
        }
        Ok(false)
    })
    .await;
}

fn ack(kind: u8, id: u16) -> Vec<u8> {
    [[kind, 2], id.to_be_bytes()].concat()
}

fn publish(id: u16, record: RecordId) -> Vec<u8> {
    let body = [
        b"\0\x03t/2",
        &id.to_be_bytes()[..],
        record.0.to_string().as_bytes(),
    ]
    .concat();
    [&[PUBLISH | 2 << 1, body.len() as u8], &body[..]].concat()
}

impl MqttClient {
    async fn open(&mut self, frames: &mut FramedConnection) -> Result<(), SessionError> {
        frames.send(CONNECT_PACKET).await?;
        let [CONNACK, 2, is_present, 0] = frames.next(packet::frame_length).await?[..] else {
            return Err(SessionError::Lost);
        };
        ensure(is_present == 1 || !self.is_subscribed, || {
            "MQTT: the session is lost".to_owned()
        })?;
        if !self.is_subscribed {
            frames.send(SUBSCRIBE_PACKET).await?;
        }

        let mut resends: Vec<_> = self.sent.iter().collect();
        resends.sort_by_key(|(_, message)| message.record);
        for (id, message) in resends {
            let packet = if message.is_received {
                ack(PUBREL, *id)
            } else {
                publish(*id, message.record)
            };
            frames.send(&packet).await?;
        }
        Ok(())
    }

    async fn receive(&mut self, frames: &mut FramedConnection) -> Result<(), SessionError> {
        let frame = frames.next(packet::frame_length).await?;
        let response = match packet::decode(&frame, false) {
            Ok(Packet::Publish { id, message }) if message.qos == 2 => {
                let record = RecordId(parse_number(message.payload, "", UNKNOWN_PAYLOAD));
                if self.received.insert(id) && self.produced.contains(&record) {
                    let next = self.unread.pop_front();
                    ensure(next == Some(record), || {
                        format!("MQTT: {record} arrives instead of {next:?}")
                    })?;
                }
                ack(PUBREC, id)
            }
            Ok(Packet::Publish { id, .. }) => ack(PUBACK, id),
            Ok(Packet::Ack {
                kind: PUBREC, id, ..
            }) => {
                self.sent
                    .entry(id)
                    .and_modify(|message| message.is_received = true);
                ack(PUBREL, id)
            }
            Ok(Packet::Ack {
                kind: PUBREL, id, ..
            }) => {
                self.received.remove(&id);
                ack(PUBCOMP, id)
            }
            Ok(Packet::Ack {
                kind: PUBCOMP, id, ..
            }) => {
                self.sent.remove(&id);
                return Ok(());
            }
            _ => {
                self.is_subscribed = true;
                return ensure(frame[0] == SUBACK, || {
                    format!("MQTT: the packet {frame:?} is not expected")
                });
            }
        };
        frames.send(&response).await
    }
}
