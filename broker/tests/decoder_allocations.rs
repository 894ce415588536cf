//! Fuzzes the decoders of Kafka and MQTT, and bounds the memory that they allocate. `FRAMES=10000000` sets the number
//! of frames. This test is a binary of its own, because it replaces the global allocator.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

#[path = "it/kafka_mqtt/frames.rs"]
mod frames;

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use aklight_kafka::codec::batch::ProducedBatch;
use aklight_kafka::codec::request::{self, ProducePartition, Request};
use aklight_mqtt::codec::packet;
use frames::{frame, kafka_frame, mqtt_frame};
use rand::SeedableRng;
use rand::rngs::SmallRng;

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

#[test]
fn no_frame_makes_a_decoder_panic_or_reserve_memory() {
    let default = u64::from(aklight_testkit::repetitions(100_000));
    let count = std::env::var("FRAMES").map_or(default, |count| count.parse().expect("a number"));
    let mut valid = [0; 3];
    let mut largest = 0;
    for seed in 0..count {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let kafka = kafka_frame(rng);
        let mqtt = mqtt_frame(rng);
        LARGEST.set(0);
        let decoded = request::decode(&kafka);
        assert_eq!(LARGEST.get(), 0, "seed {seed}");

        valid[0] += u64::from(decoded.is_ok());
        let mut allowed = 256 + 8 * kafka.len();
        if let Ok((_, Request::Produce { topics, .. })) = decoded {
            for ProducePartition { batch: bytes, .. } in topics.flat_map(|topic| topic.1) {
                // A decompressor has buffers of its own.
                allowed += if bytes.get(22).is_some_and(|attributes| attributes & 7 != 0) {
                    16 << 20
                } else {
                    0
                };
                let batch = ProducedBatch::parse(bytes, 1 << 20);
                valid[1] += u64::from(batch.and_then(|batch| batch.for_each(|_| Ok(()))).is_ok());
            }
        }

        drop(packet::frame_length(&mqtt));
        drop(packet::decode_connect(&mqtt));
        drop(packet::decode(&mqtt, false));
        valid[2] += u64::from(packet::decode(&mqtt, true).is_ok());
        assert!(
            LARGEST.get() <= allowed,
            "seed {seed}: {} bytes",
            LARGEST.get()
        );
        largest = largest.max(LARGEST.get());
    }

    println!(
        "{count} frames each; valid requests, batches and packets: {valid:?}; largest allocation: {largest}"
    );
    assert!(valid.iter().all(|valid| *valid > count / 20), "{valid:?}");
}

#[test]
fn the_lists_of_an_mqtt_packet_take_no_memory() {
    // These are the shortest items of their lists, so a packet of 1 MB has as many as possible.
    let filters = [0, 1, b'a'].repeat(330_000);
    let user_properties = [0x26, 0, 0, 0, 0].repeat(200_000);
    let length = frame(0, &[&user_properties])[1..4].to_vec();
    let unsubscribe = frame(0xa2, &[&[0, 1, 0], &filters]);
    let publish = frame(0x30, &[&[0, 1, b't'], &length, &user_properties]);
    for bytes in [unsubscribe, publish] {
        LARGEST.set(0);
        assert!(packet::decode(&bytes, true).is_ok());
        assert!(
            LARGEST.get() <= 256,
            "{} bytes for a packet of {}",
            LARGEST.get(),
            bytes.len()
        );
    }
}
