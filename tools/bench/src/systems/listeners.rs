//! Measures AKLight through its MQTT and Kafka listeners. The MQTT client is the same client
//! that measures Mosquitto with QoS 1.
//!
//! The broker requires no authentication. It has one partition, so that records arrive in the order in which they were
//! sent.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::Result;

use super::aklight::{Aklight, AklightMode};
use super::mosquitto::Mosquitto;
use super::{
    ConsumeCodec, LoadShard, PublishCodec, ReadSelection, ServerAddresses, ServerConfig,
    SystemDriver, kafka,
};
use crate::connection::Connection;
use crate::record_generator::RecordGenerator;

/// The protocol with which clients connect to the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenerProtocol {
    /// MQTT 3.1.1 with QoS 1.
    Mqtt,
    /// Kafka's protocol with `acks=all`.
    Kafka,
}

/// A single AKLight broker that clients use through its MQTT or Kafka listener.
pub struct AklightListener {
    broker: Aklight,
    protocol: ListenerProtocol,
}

impl AklightListener {
    pub fn new(program: &Path, protocol: ListenerProtocol) -> Self {
        Self {
            broker: Aklight {
                kind: AklightMode::OnePartition,
                ..Aklight::new(program)
            },
            protocol,
        }
    }
}

impl SystemDriver for AklightListener {
    fn name(&self) -> &'static str {
        match self.protocol {
            ListenerProtocol::Mqtt => "aklight mqtt qos 1",
            ListenerProtocol::Kafka => "aklight kafka",
        }
    }

    fn is_persistent(&self) -> bool {
        true
    }

    fn program(&self) -> Option<PathBuf> {
        self.broker.program()
    }

    fn command(&self, program: &Path, config: &ServerConfig<'_>) -> Result<Command> {
        let unused = SocketAddr::new(config.own.clients.ip(), 0);
        let own = ServerAddresses {
            clients: unused,
            ..config.own
        };
        let mut command = self
            .broker
            .command(program, &ServerConfig { own, ..*config })?;
        let flag = if self.protocol == ListenerProtocol::Mqtt {
            "--listen-mqtt"
        } else {
            "--listen-kafka"
        };
        command.arg(flag).arg(config.own.clients.to_string());
        Ok(command)
    }

    fn handshake(&self, conn: &mut Connection) -> Result<()> {
        match self.protocol {
            ListenerProtocol::Mqtt => Mosquitto::Qos1.handshake(conn),
            ListenerProtocol::Kafka => kafka::handshake(conn),
        }
    }

    fn publisher(&self, load: &Arc<RecordGenerator>, shard: LoadShard) -> Box<dyn PublishCodec> {
        match self.protocol {
            ListenerProtocol::Mqtt => Mosquitto::Qos1.publisher(load, shard),
            ListenerProtocol::Kafka => Box::new(kafka::KafkaProducer::new(load, shard)),
        }
    }

    fn read_codec(
        &self,
        load: &Arc<RecordGenerator>,
        selection: ReadSelection,
    ) -> Option<Box<dyn ConsumeCodec>> {
        match self.protocol {
            ListenerProtocol::Mqtt => Mosquitto::Qos1.read_codec(load, selection),
            ListenerProtocol::Kafka => {
                kafka::KafkaConsumer::new(selection).map(|consumer| Box::new(consumer) as _)
            }
        }
    }
}
