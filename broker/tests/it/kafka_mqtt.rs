//! Tests Kafka and MQTT with packets that no library would send in this order. `tests/e2e` runs real clients.

mod auth;
mod frames;
mod fuzz;
mod kafka;
mod mqtt;

use std::net::SocketAddr;

use aklight_app::ports;
use tempfile::TempDir;

use crate::support::{BrokerProcess, Nc, wait_until};

/// A broker that serves both Kafka and MQTT.
struct KafkaMqttBroker {
    broker: BrokerProcess,
    kafka: SocketAddr,
    mqtt: SocketAddr,
    dir: TempDir,
}

impl KafkaMqttBroker {
    fn start(flags: &[&str]) -> Self {
        Self::start_in(tempfile::tempdir().expect("a directory"), flags)
    }

    fn start_in(dir: TempDir, flags: &[&str]) -> Self {
        let [kafka, mqtt] = [(); 2].map(|()| ports::reserve(0).expect("a port"));
        let listeners = [format!("--listen-kafka={kafka}"), format!("--listen-mqtt={mqtt}")];
        let broker = BrokerProcess::start_with(
            dir.path(),
            &[flags, &[&listeners[0], &listeners[1]]].concat(),
        );
        Self { broker, kafka, mqtt, dir }
    }

    fn kill_and_start(self, flags: &[&str]) -> Self {
        self.broker.kill();
        Self::start_in(self.dir, flags)
    }
}

/// Writes to a broker with `TWO_SEGMENTS` until retention has deleted all records that it has now.
fn outlive_retention(nc: &mut Nc) {
    let field = |nc: &mut Nc, nth| {
        let listing = nc.listing("CLUSTER");
        let partition = listing.iter().find(|line| line.starts_with("PARTITION|")).expect("one");
        partition.split('|').nth(nth).and_then(|it| it.parse::<u64>().ok()).expect(partition)
    };
    let (end, filler) = (field(nc, 4), format!("PRODUCE|filler||{}", "x".repeat(100_000)));
    (0..40).for_each(|_| assert!(nc.request(&filler).starts_with("ACK|")));
    wait_until("retention deletes the records", || field(nc, 3) >= end);
}
