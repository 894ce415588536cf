//! Tests Kafka and MQTT with packets that no library would send in this order. `tests/e2e` runs real clients.

mod auth;
pub mod frames;
mod fuzz;
pub mod kafka;
mod kafka_produce;
mod kafka_transactions;
mod kafka_versions;
pub(crate) mod mqtt;
mod reference_client;

use std::net::SocketAddr;

use aklight_app::port_reservation;
use tempfile::TempDir;

use self::frames::ConnectOptions;
use self::kafka::KafkaTestClient;
use self::mqtt::MqttTestClient;
use crate::support::{BrokerProcess, LineClient, log_range, wait_until};

/// A broker that serves both Kafka and MQTT.
pub struct KafkaMqttBroker {
    pub broker: BrokerProcess,
    kafka: SocketAddr,
    mqtt: SocketAddr,
    pub dir: TempDir,
}

impl KafkaMqttBroker {
    pub fn start(flags: &[&str]) -> Self {
        Self::start_in(tempfile::tempdir().expect("a directory"), flags)
    }

    fn start_in(dir: TempDir, flags: &[&str]) -> Self {
        let [kafka, mqtt] = [(); 2].map(|()| port_reservation::reserve(0).expect("a port"));
        let listeners = [
            format!("--listen-kafka={kafka}"),
            format!("--listen-mqtt={mqtt}"),
        ];
        let flags = [flags, &[&listeners[0], &listeners[1]]].concat();
        let broker = BrokerProcess::start_with(dir.path(), &flags);
        Self {
            broker,
            kafka,
            mqtt,
            dir,
        }
    }

    pub fn kafka_client(&self) -> KafkaTestClient {
        KafkaTestClient::connect(self.kafka)
    }

    pub fn mqtt_client(&self, options: ConnectOptions<'_>) -> MqttTestClient {
        MqttTestClient::connect(self.mqtt, options)
    }

    pub fn kill_and_restart(self, flags: &[&str]) -> Self {
        self.broker.kill();
        Self::start_in(self.dir, flags)
    }
}

/// Writes to a broker with `TWO_SEGMENTS` until retention has deleted all records that it has now.
fn outlive_retention(client: &mut LineClient) {
    let end = log_range(client).end;
    let filler = format!("PRODUCE|filler||{}", "x".repeat(100_000));
    (0..40).for_each(|_| client.acked(&filler));
    wait_until("retention deletes the records", || {
        log_range(client).start >= end
    });
}
