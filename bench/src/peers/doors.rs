//! Measures AKLight through its MQTT and Kafka listeners, which are called doors. The MQTT client is the same client
//! that measures Mosquitto with QoS 1.
//!
//! The broker requires no login. It has one partition, so that records arrive in the order in which they were sent.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use super::aklight::{Aklight, Kind};
use super::mosquitto::Mosquitto;
use super::{Feed, Member, Publisher, Setup, Share, Wanted, Way, kafka};
use crate::load::Load;
use crate::wire::Wire;

/// The protocol with which clients connect to the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// MQTT 3.1.1 with QoS 1.
    Mqtt,
    /// Kafka's protocol with `acks=all`.
    Kafka,
}

/// A single AKLight broker that clients use through its MQTT or Kafka listener.
pub struct Door {
    broker: Aklight,
    protocol: Protocol,
}

impl Door {
    /// Creates a configuration that runs `program`.
    pub fn new(program: &Path, protocol: Protocol) -> Self {
        Self { broker: Aklight { kind: Kind::OnePartition, ..Aklight::new(program) }, protocol }
    }
}

impl Way for Door {
    fn name(&self) -> &'static str {
        match self.protocol {
            Protocol::Mqtt => "aklight mqtt qos 1",
            Protocol::Kafka => "aklight kafka",
        }
    }

    fn is_stored(&self) -> bool {
        true
    }

    fn program(&self) -> Option<PathBuf> {
        self.broker.program()
    }

    fn command(&self, program: &Path, setup: &Setup<'_>) -> anyhow::Result<Command> {
        let unused = SocketAddr::new(setup.own.clients.ip(), 0);
        let own = Member { clients: unused, ..setup.own };
        let mut command = self.broker.command(program, &Setup { own, ..*setup })?;
        let flag = if self.protocol == Protocol::Mqtt { "--mqtt-listen" } else { "--kafka-listen" };
        command.arg(flag).arg(setup.own.clients.to_string());
        Ok(command)
    }

    fn greet(&self, wire: &mut Wire) -> anyhow::Result<()> {
        match self.protocol {
            Protocol::Mqtt => Mosquitto::Qos1.greet(wire),
            Protocol::Kafka => kafka::greet(wire),
        }
    }

    fn publisher(&self, load: &Arc<Load>, share: Share) -> Box<dyn Publisher> {
        match self.protocol {
            Protocol::Mqtt => Mosquitto::Qos1.publisher(load, share),
            Protocol::Kafka => Box::new(kafka::Producer::new(load, share)),
        }
    }

    fn feed(&self, load: &Arc<Load>, wanted: Wanted) -> Option<Box<dyn Feed>> {
        match self.protocol {
            Protocol::Mqtt => Mosquitto::Qos1.feed(load, wanted),
            Protocol::Kafka => kafka::Consumer::new(wanted).map(|consumer| Box::new(consumer) as _),
        }
    }
}
