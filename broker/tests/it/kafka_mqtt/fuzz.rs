//! Sends random frames to a running broker.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use aklight_kafka::codec::request::{self, Request};
use aklight_mqtt::codec::packet;
use nix::sys::signal::Signal;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use crate::kafka_mqtt::KafkaMqttBroker;
use crate::kafka_mqtt::frames::{connect, kafka_frame, mqtt_frame};
use crate::kafka_mqtt::mqtt::session;

#[test]
fn no_frame_makes_the_broker_panic() {
    let mut server = KafkaMqttBroker::start(&[]);
    for seed in 0..u64::from(aklight_testkit::repetitions(300)) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        // Some frames are skipped: an invalid one would end the connection, a fetch or a join could block, and many
        // partitions take long to create.
        let is_non_blocking = |frame: &Vec<u8>| match request::decode(frame) {
            Ok((_, Request::Fetch(fetch))) => fetch.wait_ms < 10,
            Ok((_, Request::CreateTopics { mut topics, .. })) => {
                topics.all(|topic| topic.partitions < 9)
            }
            Ok((_, Request::CreatePartitions { mut topics, .. })) => {
                topics.all(|topic| topic.count < 9)
            }
            Ok((
                _,
                Request::JoinGroup(_) | Request::SaslHandshake(_) | Request::SaslAuthenticate(_),
            ))
            | Err(_) => false,
            Ok(_) => true,
        };
        let requests: Vec<_> = (0..30)
            .map(|_| kafka_frame(rng))
            .filter(is_non_blocking)
            .flatten()
            .collect();
        let is_valid = |frame: &Vec<u8>| {
            packet::frame_length(frame).ok() == Some(Some(frame.len()))
                && packet::decode(frame, true).is_ok()
        };
        let options = connect(session("a", &[0x11, 0, 0, 1, 0]));
        let packets = (0..30).map(|_| mqtt_frame(rng)).filter(is_valid).flatten();
        for (address, bytes) in [
            (server.kafka, requests),
            (server.mqtt, options.into_iter().chain(packets).collect()),
        ] {
            let mut socket = TcpStream::connect(address).expect("the broker listens");
            // The broker may close the connection at any point.
            let _ = socket
                .write_all(&bytes)
                .and_then(|()| socket.shutdown(Shutdown::Write));
            let _ = socket.read_to_end(&mut Vec::new());
        }
    }

    assert_eq!(server.kafka_client().produce("metrics.t", None, 1).0, 0);
    server.broker.signal(Signal::SIGTERM);
    let (status, log) = server.broker.wait_for_exit();
    assert!(status.success() && !log.contains("panicked"), "{log}");
}
