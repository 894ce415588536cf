//! Fuzz tests with valid frames that are randomly damaged. `FRAMES=10000000` sets their number for the decoder tests.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use aklight_broker::doors::kafka::batch::Batch;
use aklight_broker::doors::kafka::request::{self, OFFERED, Request};
use aklight_broker::doors::mqtt::packet;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::kafka::{self, Kafka};
use crate::{Site, mqtt};

thread_local! {
    /// The largest allocation of this thread since the value was last reset.
    static LARGEST: Cell<usize> = const { Cell::new(0) };
}

struct Measuring;

// SAFETY: both methods pass their arguments on to the system's allocator.
unsafe impl GlobalAlloc for Measuring {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LARGEST.set(LARGEST.get().max(layout.size()));
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Measuring = Measuring;

/// Returns a request whose body is a random series of plausible fields.
fn kafka_frame(dice: &mut SmallRng) -> Vec<u8> {
    if dice.random_ratio(1, 5) {
        let mut batch =
            kafka::batch(dice.random::<bool>().then(|| dice.random()), dice.random_range(1..4));
        damage(&mut batch, dice);
        if let Some(checked) = batch.get(21..) {
            let checksum = crc32c::crc32c(checked).to_be_bytes();
            batch[17..21].copy_from_slice(&checksum);
        }
        return kafka::produce(&[("t", &batch)]);
    }
    let (key, lowest, highest) = *OFFERED.choose(dice).expect("some");
    let numbers = [0, 0, 1, 1, 1, 2, -1, 1000, i64::from(i32::MAX), i64::from(i32::MIN), i64::MAX];
    kafka::request(key, dice.random_range(lowest..=highest), |out| {
        for _ in 0..dice.random_range(0..14) {
            let number = *numbers.choose(dice).expect("some");
            match dice.random_range(0..8) {
                0 => out.i8(number as i8),
                1 => out.i64(number),
                2..5 => out.string(["t", "g", "_all_", "a/+", ""].choose(dice).expect("some")),
                _ => out.i32(number as i32),
            };
        }
        out.bytes.extend([0; 24]);
        out
    })
}

fn mqtt_frame(dice: &mut SmallRng) -> Vec<u8> {
    let filter = ["t", "#", "$share/g/+", "$last/#", "/%|"].choose(dice).expect("some");
    let properties = [11, 0x23, 0, 1, 0x26, 0, 1, b'a', 0, 0, 1, 1];
    let mut frame = match dice.random_range(0..6) {
        0 => mqtt::connect(mqtt::Hello {
            id: "a",
            properties: &[0x21, 0, 1],
            will: Some("w"),
            of_will: &[],
            key: Some("k"),
        }),
        1 => mqtt::publish(dice.random_range(0..16), filter, "payload"),
        2 => mqtt::frame(0x30, &[&[0, 1, b't'], &properties]),
        3 => mqtt::subscribe(filter, dice.random_range(0..48)),
        _ => mqtt::frame(dice.random::<u8>() & 0xf2, &[&[0, dice.random_range(0..3)]]),
    };
    damage(&mut frame, dice);
    frame
}

fn damage(bytes: &mut Vec<u8>, dice: &mut SmallRng) {
    for _ in 0..dice.random_range(0..3) {
        let at = dice.random_range(0..bytes.len());
        match dice.random_range(0..8) {
            0 => bytes.truncate(at + 1),
            1 => bytes.insert(at, 0xff),
            2..4 => bytes[at] = dice.random_range(0..5),
            _ => bytes[at] = dice.random(),
        }
    }
}

#[test]
fn no_frame_makes_a_decoder_panic_or_reserve_memory() {
    let count = std::env::var("FRAMES").map_or(100_000, |count| count.parse().expect("a number"));
    let (mut valid, mut largest) = ([0; 3], 0);
    for seed in 0..count {
        let dice = &mut SmallRng::seed_from_u64(seed);
        let (kafka, mqtt) = (kafka_frame(dice), mqtt_frame(dice));
        LARGEST.set(0);
        let decoded = request::decode(&kafka);
        assert_eq!(LARGEST.get(), 0, "seed {seed}");
        valid[0] += u64::from(decoded.is_ok());
        let mut allowed = 256 + 8 * kafka.len();
        if let Ok((_, Request::Produce { topics, .. })) = decoded {
            for (_, bytes) in topics.flat_map(|(_, partitions)| partitions) {
                // A decompressor has buffers of its own.
                allowed += if bytes.get(22).is_some_and(|it| it & 7 != 0) { 16 << 20 } else { 0 };
                valid[1] += u64::from(
                    Batch::read(bytes, 1 << 20).and_then(|it| it.for_each(|_| Ok(()))).is_ok(),
                );
            }
        }
        drop((packet::length(&mqtt), packet::decode_connect(&mqtt), packet::decode(&mqtt, false)));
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
    let mut site = Site::start(&[]);
    for seed in 0..300 {
        let dice = &mut SmallRng::seed_from_u64(seed);
        // Some frames are left out: an invalid one would end the connection, and a fetch or a join could block.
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
            (0..30).map(|_| kafka_frame(dice)).filter(is_quick).flatten().collect();
        let is_whole = |frame: &Vec<u8>| {
            packet::length(frame).ok() == Some(Some(frame.len()))
                && packet::decode(frame, true).is_ok()
        };
        let hello = mqtt::connect(mqtt::Hello {
            id: "a",
            properties: &[0x11, 0, 0, 1, 0],
            ..Default::default()
        });
        let packets = (0..30).map(|_| mqtt_frame(dice)).filter(is_whole).flatten();
        for (door, bytes) in
            [(site.kafka, requests), (site.mqtt, hello.into_iter().chain(packets).collect())]
        {
            let mut socket = TcpStream::connect(door).expect("the door is open");
            // The broker may close the connection at any point.
            let _ = socket.write_all(&bytes).and_then(|()| socket.shutdown(Shutdown::Write));
            let _ = socket.read_to_end(&mut Vec::new());
        }
    }
    assert_eq!(Kafka::connect(site.kafka).produce("t", None, 1).0, 0);
    site.broker.signal("-TERM");
    let (status, log) = site.broker.wait_for_end();
    assert!(status.success() && !log.contains("panicked"), "{log}");
}
