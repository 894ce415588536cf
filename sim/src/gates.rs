//! Simulated ports, through which clients connect to the brokers in memory instead of over TCP.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_broker::doors::framed::Link;
use aklight_broker::doors::kafka::{self, KafkaDoor};
use aklight_broker::doors::line::{self, LineDoor};
use aklight_broker::doors::mqtt::{self, MqttDoor};
use aklight_broker::places::Place;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;

use crate::wire::{Cut, Wire};

/// The number of bytes that a connection buffers in each direction. It is about the size of the kernel's buffers for a
/// socket. A simulated client never sends more than this amount without reading.
const SOCKET_BYTES: usize = 256 << 10;

/// The ports that clients connect to. Clones share them.
#[derive(Clone, Default)]
pub struct Gates {
    inner: Arc<Mutex<BTreeMap<u64, Gate>>>,
}

/// The protocol servers (doors) of a broker, one for each client protocol.
#[derive(Clone)]
pub struct Doors {
    /// The server for clients of the line protocol.
    pub line: Arc<LineDoor>,
    /// The server for Kafka clients.
    pub kafka: Arc<KafkaDoor>,
    /// The server for MQTT clients.
    pub mqtt: Arc<MqttDoor>,
}

/// The protocol that a client speaks.
#[derive(Debug, Clone, Copy)]
pub enum Protocol {
    /// The line protocol.
    Line,
    /// Kafka's protocol.
    Kafka,
    /// MQTT.
    Mqtt,
}

struct Gate {
    life: u32,
    runtime: Handle,
    doors: Doors,
    connections: Vec<Cut>,
}

impl Gates {
    /// Lets clients connect to a broker.
    pub fn open(&self, broker: u64, life: u32, runtime: Handle, doors: Doors) {
        let gate = Gate { life, runtime, doors, connections: Vec::new() };
        self.inner.lock().insert(broker, gate);
    }

    /// Lets no more clients connect to a broker.
    pub fn close(&self, broker: u64) {
        let gone = self.inner.lock().remove(&broker);
        drop(gone);
    }

    /// Returns the brokers that accept clients.
    #[must_use]
    pub fn brokers(&self) -> Vec<u64> {
        self.inner.lock().keys().copied().collect()
    }

    /// Connects to a broker. Returns the connection, and how many times the broker has been started so far.
    #[must_use]
    pub fn connect(&self, broker: u64, protocol: Protocol) -> Option<(DuplexStream, u32)> {
        let mut inner = self.inner.lock();
        let gate = inner.get_mut(&broker)?;
        let (here, there) = tokio::io::duplex(SOCKET_BYTES);
        let (wire, cut) = Wire::new(there);
        let (reading, writing) = tokio::io::split(wire);
        let doors = gate.doors.clone();
        gate.runtime.spawn(async move {
            // The result of `converse` below is ignored, because a client may disconnect at any time.
            let place = Arc::new(Place::alone());
            let link = Link {
                reading: Box::new(reading),
                writing: Box::new(writing),
                place,
                in_lobby: None,
            };
            let _ = match protocol {
                Protocol::Line => {
                    line::converse(link.reading, link.writing, doors.line, link.place).await
                }
                Protocol::Kafka => Box::pin(kafka::converse(link, doors.kafka, 0)).await,
                Protocol::Mqtt => Box::pin(mqtt::converse(link, doors.mqtt)).await,
            };
        });
        gate.connections.retain(Cut::is_used);
        gate.connections.push(cut);
        Some((here, gate.life))
    }

    /// Breaks all client connections of a broker.
    pub fn reset(&self, broker: u64) {
        let connections = match self.inner.lock().get_mut(&broker) {
            Some(gate) => std::mem::take(&mut gate.connections),
            None => Vec::new(),
        };
        connections.iter().for_each(Cut::cut);
    }
}
