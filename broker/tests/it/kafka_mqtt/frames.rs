//! Fuzz tests with valid frames that are randomly corrupted. `FRAMES=10000000` sets their number for the decoder tests.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use aklight_kafka::codec::api::SUPPORTED_APIS;
use aklight_kafka::codec::batch::ProducedBatch;
use aklight_kafka::codec::request;
use aklight_kafka::codec::request::{ProducePartition, Request};
use aklight_mqtt::codec::packet;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::kafka_mqtt::kafka::{self, KafkaTestClient};
use crate::kafka_mqtt::{KafkaMqttBroker, mqtt};

thread_local! {
    /// The largest allocation of this thread since the value was last reset.
    static LARGEST: Cell<usize> = const { Cell::new(0) };
}

struct MeasuringAllocator;

// SAFETY: both methods pass their arguments on to the system's allocator.
unsafe impl GlobalAlloc for MeasuringAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LARGEST.set(LARGEST.get().max(layout.size()));
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: MeasuringAllocator = MeasuringAllocator;

/// Returns a request whose body is a random series of plausible fields.
fn kafka_frame(rng: &mut SmallRng) -> Vec<u8> {
    if rng.random_ratio(1, 5) {
        let mut batch =
            kafka::batch(rng.random::<bool>().then(|| rng.random()), rng.random_range(1..4));
        corrupt(&mut batch, rng);
        if let Some(checked) = batch.get(21..) {
            let checksum = crc32c::crc32c(checked).to_be_bytes();
            batch[17..21].copy_from_slice(&checksum);
        }
        return kafka::produce(&[("t", &batch)]);
    }
    let api = SUPPORTED_APIS.choose(rng).expect("some");
    let numbers = [0, 0, 1, 1, 1, 2, -1, 1000, i64::from(i32::MAX), i64::from(i32::MIN), i64::MAX];
    kafka::request(api.key, rng.random_range(api.versions.clone()), |out| {
        for _ in 0..rng.random_range(0..14) {
            let number = *numbers.choose(rng).expect("some");
            match rng.random_range(0..8) {
                0 => out.i8(number as i8),
                1 => out.i64(number),
                2..5 => out.string(["t", "g", "_all_", "a/+", ""].choose(rng).expect("some")),
                _ => out.i32(number as i32),
            };
        }
        out.bytes.extend([0; 24]);
        out
    })
}

fn mqtt_frame(rng: &mut SmallRng) -> Vec<u8> {
    let filter = ["t", "#", "$share/g/+", "$last/#", "/%|"].choose(rng).expect("some");
    let properties = [11, 0x23, 0, 1, 0x26, 0, 1, b'a', 0, 0, 1, 1];
    let mut frame = match rng.random_range(0..6) {
        0 => mqtt::connect(mqtt::ConnectOptions {
            id: "a",
            properties: &[0x21, 0, 1],
            will: Some("w"),
            will_properties: &[],
            key: Some("k"),
        }),
        1 => mqtt::publish(rng.random_range(0..16), filter, "payload"),
        2 => mqtt::frame(0x30, &[&[0, 1, b't'], &properties]),
        3 => mqtt::subscribe(filter, rng.random_range(0..48)),
        _ => mqtt::frame(rng.random::<u8>() & 0xf2, &[&[0, rng.random_range(0..3)]]),
    };
    corrupt(&mut frame, rng);
    frame
}

fn corrupt(bytes: &mut Vec<u8>, rng: &mut SmallRng) {
    for _ in 0..rng.random_range(0..3) {
        let at = rng.random_range(0..bytes.len());
        match rng.random_range(0..8) {
            0 => bytes.truncate(at + 1),
            1 => bytes.insert(at, 0xff),
            2..4 => bytes[at] = rng.random_range(0..5),
            _ => bytes[at] = rng.random(),
        }
    }
}

#[test]
fn no_frame_makes_a_decoder_panic_or_reserve_memory() {
    let count = std::env::var("FRAMES").map_or(100_000, |count| count.parse().expect("a number"));
    let (mut valid, mut largest) = ([0; 3], 0);
    for seed in 0..count {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let (kafka, mqtt) = (kafka_frame(rng), mqtt_frame(rng));
        LARGEST.set(0);
        let decoded = request::decode(&kafka);
        assert_eq!(LARGEST.get(), 0, "seed {seed}");
        valid[0] += u64::from(decoded.is_ok());
        let mut allowed = 256 + 8 * kafka.len();
        if let Ok((_, Request::Produce { topics, .. })) = decoded {
            for ProducePartition { batch: bytes, .. } in
                topics.flat_map(|(_, partitions)| partitions)
            {
                // A decompressor has buffers of its own.
                allowed += if bytes.get(22).is_some_and(|it| it & 7 != 0) { 16 << 20 } else { 0 };
                valid[1] += u64::from(
                    ProducedBatch::parse(bytes, 1 << 20)
                        .and_then(|it| it.for_each(|_| Ok(())))
                        .is_ok(),
                );
            }
        }
        drop((
            packet::frame_length(&mqtt),
            packet::decode_connect(&mqtt),
            packet::decode(&mqtt, false),
        ));
        valid[2] += u64::from(packet::decode(&mqtt, true).is_ok());
        assert!(LARGEST.get() <= allowed, "seed {seed}: {} bytes", LARGEST.get());
        largest = largest.max(LARGEST.get());
    }
    println!(
        "{count} frames each; valid requests, batches and packets: {valid:?}; largest allocation: {largest}"
    );
    assert!(valid.iter().all(|valid| *valid > count / 20), "{valid:?}");
}

#[test]
fn no_frame_makes_the_broker_panic() {
    let mut server = KafkaMqttBroker::start(&[]);
    for seed in 0..300 {
        let rng = &mut SmallRng::seed_from_u64(seed);
        // Some frames are skipped: an invalid one would end the connection, and a fetch or a join could block.
        let is_quick = |frame: &Vec<u8>| match request::decode(frame) {
            Ok((_, Request::Fetch(fetch))) => fetch.wait_ms < 10,
            Ok((
                _,
                Request::JoinGroup(_) | Request::SaslHandshake(_) | Request::SaslAuthenticate(_),
            ))
            | Err(_) => false,
            Ok(_) => true,
        };
        let requests: Vec<_> =
            (0..30).map(|_| kafka_frame(rng)).filter(is_quick).flatten().collect();
        let is_whole = |frame: &Vec<u8>| {
            packet::frame_length(frame).ok() == Some(Some(frame.len()))
                && packet::decode(frame, true).is_ok()
        };
        let hello = mqtt::connect(mqtt::ConnectOptions {
            id: "a",
            properties: &[0x11, 0, 0, 1, 0],
            ..Default::default()
        });
        let packets = (0..30).map(|_| mqtt_frame(rng)).filter(is_whole).flatten();
        for (address, bytes) in
            [(server.kafka, requests), (server.mqtt, hello.into_iter().chain(packets).collect())]
        {
            let mut socket = TcpStream::connect(address).expect("the broker listens");
            // The broker may close the connection at any point.
            let _ = socket.write_all(&bytes).and_then(|()| socket.shutdown(Shutdown::Write));
            let _ = socket.read_to_end(&mut Vec::new());
        }
    }
    assert_eq!(KafkaTestClient::connect(server.kafka).produce("t", None, 1).0, 0);
    server.broker.signal("-TERM");
    let (status, log) = server.broker.wait_for_exit();
    assert!(status.success() && !log.contains("panicked"), "{log}");
}
