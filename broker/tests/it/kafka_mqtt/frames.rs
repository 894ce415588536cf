//! Builds Kafka requests and MQTT packets: valid ones, and random ones that may be corrupted.

use aklight_common::record::{RawRecord, RecordAttributes};
use aklight_common::varint::put_varint;
use aklight_kafka::codec::api::{ApiKey, SUPPORTED_APIS};
use aklight_kafka::codec::batch::{BatchEncoder, BatchProducer};
use aklight_kafka::codec::wire::Encoder;
use aklight_mqtt::codec::packet::{CONNECT, PUBLISH, SUBSCRIBE};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

/// The QoS bits of a PUBLISH packet.
pub const QOS_1: u8 = 2;
pub const QOS_2: u8 = 4;

pub fn request(
    key: ApiKey,
    version: i16,
    body: impl FnOnce(&mut Encoder) -> &mut Encoder,
) -> Vec<u8> {
    let mut out = Encoder::new(version);
    out.i16(key as i16)
        .i16(version)
        .i32(7)
        .string("test")
        .is_flexible = key.is_flexible(version);
    body(out.tagged_fields());
    out.finish().expect("small")
}

pub fn batch(sequence: Option<i32>, count: u64) -> Vec<u8> {
    let mut batches = BatchEncoder::default();
    let mut bytes = Vec::new();
    batches.producer = sequence.map(|sequence| BatchProducer {
        id: 1,
        epoch: 0,
        sequence,
    });

    let record = RawRecord {
        time_us: 0,
        topic: &b""[..],
        key: b"",
        payload: b"x",
        sequence: None,
        attributes: RecordAttributes::NONE,
    };
    (0..count).for_each(|offset| batches.push(&mut bytes, offset, &record, false));
    batches.close(&mut bytes);
    bytes
}

/// The timeout of a Produce request, which the broker applies. It leaves time for a large request on a busy host, and
/// ends before a test stops waiting for the response.
pub const PRODUCE_TIMEOUT_MS: i32 = 20_000;

/// Returns a Produce request with a batch for partition 0 of each topic.
pub fn produce(batches: &[(&str, &[u8])]) -> Vec<u8> {
    request(ApiKey::Produce, 3, |out| {
        out.nullable_string(None)
            .i16(-1)
            .i32(PRODUCE_TIMEOUT_MS)
            .count(batches.len());
        for (topic, batch) in batches {
            out.string(topic).count(1).i32(0).bytes(batch);
        }
        out
    })
}

pub fn create_topics(
    topics: &[&str],
    (partitions, replicas): (i32, i16),
    configs: &[(&str, &str)],
    validate_only: bool,
) -> Vec<u8> {
    request(ApiKey::CreateTopics, 4, |out| {
        out.count(topics.len());
        for topic in topics {
            out.string(topic)
                .i32(partitions)
                .i16(replicas)
                .count(0)
                .count(configs.len());
            for (name, value) in configs {
                out.string(name).string(value);
            }
        }
        out.i32(0).i8(validate_only.into())
    })
}

pub fn create_partitions(topic: &str, total: i32) -> Vec<u8> {
    request(ApiKey::CreatePartitions, 1, |out| {
        out.count(1).string(topic).i32(total).i32(-1).i32(0).i8(0)
    })
}

pub fn delete_topic(topic: &str) -> Vec<u8> {
    request(ApiKey::DeleteTopics, 1, |out| {
        out.count(1).string(topic).i32(0)
    })
}

/// Returns a DeleteRecords request for partition 0.
pub fn delete_records(topic: &str, before: i64) -> Vec<u8> {
    request(ApiKey::DeleteRecords, 1, |out| {
        out.count(1)
            .string(topic)
            .count(1)
            .i32(0)
            .i64(before)
            .i32(0)
    })
}

pub fn alter_config(topic: &str, name: &str, operation: i8, value: &str) -> Vec<u8> {
    request(ApiKey::IncrementalAlterConfigs, 0, |out| {
        out.count(1)
            .i8(2)
            .string(topic)
            .count(1)
            .string(name)
            .i8(operation)
            .string(value)
            .i8(0)
    })
}

#[derive(Default, Clone, Copy)]
pub struct ConnectOptions<'a> {
    pub id: &'a str,
    pub properties: &'a [u8],
    pub will: Option<&'a str>,
    pub will_properties: &'a [u8],
    pub key: Option<&'a str>,
}

pub fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

pub fn frame(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut frame = vec![first];
    let body = parts.concat();
    put_varint(&mut frame, body.len() as u64);
    [frame, body].concat()
}

pub fn connect(options: ConnectOptions<'_>) -> Vec<u8> {
    let ConnectOptions {
        id,
        properties,
        will,
        will_properties,
        key,
    } = options;
    let flags = u8::from(will.is_some()) << 2 | u8::from(key.is_some()) << 6;
    let will = will.map_or_else(Vec::new, |topic| {
        [
            &[will_properties.len() as u8][..],
            will_properties,
            &text(topic),
            &text("gone"),
        ]
        .concat()
    });

    let head = [5, flags, 0, 0, properties.len() as u8];
    let key = key.map(text).unwrap_or_default();
    frame(
        CONNECT,
        &[&text("MQTT"), &head, properties, &text(id), &will, &key],
    )
}

pub fn publish(flags: u8, topic: &str, payload: &str) -> Vec<u8> {
    let id: &[u8] = if flags & (QOS_1 | QOS_2) == 0 {
        &[]
    } else {
        &[0, 1]
    };
    frame(
        PUBLISH | flags,
        &[&text(topic), id, &[0], payload.as_bytes()],
    )
}

pub fn subscribe(filter: &str, qos: u8) -> Vec<u8> {
    frame(SUBSCRIBE, &[&[0, 1, 0], &text(filter), &[qos]])
}

/// Returns a request whose body is a random series of plausible fields.
pub fn kafka_frame(rng: &mut SmallRng) -> Vec<u8> {
    if rng.random_ratio(1, 5) {
        let mut batch = batch(
            rng.random::<bool>().then(|| rng.random()),
            rng.random_range(1..4),
        );
        corrupt(&mut batch, rng);
        if let Some(checked) = batch.get(21..) {
            let checksum = crc32c::crc32c(checked).to_be_bytes();
            batch[17..21].copy_from_slice(&checksum);
        }
        return produce(&[("metrics.t", &batch)]);
    }

    if rng.random_ratio(1, 5) {
        let mut body = if rng.random() {
            admin_frame(rng)
        } else {
            transaction_frame(rng)
        }
        .split_off(4);
        corrupt(&mut body, rng);
        return [&(body.len() as u32).to_be_bytes()[..], &body[..]].concat();
    }

    let api = SUPPORTED_APIS.choose(rng).expect("some");
    let numbers = [
        0,
        0,
        1,
        1,
        1,
        2,
        -1,
        1000,
        i64::from(i32::MAX),
        i64::from(i32::MIN),
        i64::MAX,
    ];
    request(api.key, rng.random_range(api.versions.clone()), |out| {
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

/// Returns a request that changes a topic. Random fields would hardly ever form one.
fn admin_frame(rng: &mut SmallRng) -> Vec<u8> {
    let names = [
        "cleanup.policy",
        "retention.ms",
        "segment.ms",
        "min.compaction.lag.ms",
        "x",
    ];
    let values = [
        "compact",
        "delete,",
        "",
        "-1",
        "0",
        "1",
        "9223372036854775807",
    ];

    let name = *names.choose(rng).expect("some");
    let value = *values.choose(rng).expect("some");
    let topic = *["t", "g", "_all_", "a..b"].choose(rng).expect("some");
    let number: i32 = rng.random_range(-2..4);
    match rng.random_range(0..8) {
        0 | 1 => create_topics(&[topic], (number, -1), &[(name, value)], rng.random()),
        2 => create_partitions(topic, number),
        3 => delete_topic(topic),
        4 => delete_records(topic, number.into()),
        _ => alter_config(topic, name, rng.random_range(0..4), value),
    }
}

pub fn mqtt_frame(rng: &mut SmallRng) -> Vec<u8> {
    let filter = ["t", "#", "$share/g/+", "$last/#", "/%|"]
        .choose(rng)
        .expect("some");
    let properties = [11, 0x23, 0, 1, 0x26, 0, 1, b'a', 0, 0, 1, 1];
    let mut frame = match rng.random_range(0..6) {
        0 => connect(ConnectOptions {
            id: "a",
            properties: &[0x21, 0, 1],
            will: Some("w"),
            will_properties: &[],
            key: Some("k"),
        }),
        1 => publish(rng.random_range(0..16), filter, "payload"),
        2 => frame(0x30, &[&[0, 1, b't'], &properties]),
        3 => subscribe(filter, rng.random_range(0..48)),
        _ => frame(rng.random::<u8>() & 0xf2, &[&[0, rng.random_range(0..3)]]),
    };
    corrupt(&mut frame, rng);
    frame
}

/// Returns a valid request about transactions, in any version.
fn transaction_frame(rng: &mut SmallRng) -> Vec<u8> {
    let keys = [
        ApiKey::InitProducerId,
        ApiKey::AddPartitionsToTxn,
        ApiKey::TxnOffsetCommit,
        ApiKey::EndTxn,
        ApiKey::OffsetFetch,
    ];
    let key = *keys.choose(rng).expect("some");
    let versions = SUPPORTED_APIS
        .iter()
        .find(|api| api.key == key)
        .expect("supported")
        .versions
        .clone();
    request(key, rng.random_range(versions), |out| {
        match key {
            ApiKey::InitProducerId => out.string("p").i32(1000).since(3).i64(1).since(3).i16(0),
            ApiKey::AddPartitionsToTxn => out
                .string("p")
                .i64(1)
                .i16(0)
                .count(1)
                .string("t")
                .count(2)
                .i32(0)
                .i32(1)
                .tagged_fields(),
            ApiKey::TxnOffsetCommit => {
                out.string("p")
                    .string("g")
                    .i64(1)
                    .i16(0)
                    .since(3)
                    .i32(-1)
                    .since(3)
                    .string("")
                    .since(3)
                    .nullable_string(None);
                out.count(1)
                    .string("t")
                    .count(1)
                    .i32(0)
                    .i64(5)
                    .since(2)
                    .i32(-1)
                    .string("m")
                    .tagged_fields()
                    .tagged_fields()
            }
            ApiKey::EndTxn => out.string("p").i64(1).i16(0).i8(1),
            _ => out
                .string("g")
                .count(1)
                .string("t")
                .count(1)
                .i32(0)
                .tagged_fields()
                .since(7)
                .i8(1),
        }
        .tagged_fields()
    })
}

fn corrupt(bytes: &mut Vec<u8>, rng: &mut SmallRng) {
    for _ in 0..rng.random_range(0..3) {
        let position = rng.random_range(0..bytes.len());
        match rng.random_range(0..8) {
            0 => bytes.truncate(position + 1),
            1 => bytes.insert(position, 0xff),
            2..4 => bytes[position] = rng.random_range(0..5),
            _ => bytes[position] = rng.random(),
        }
    }
}
