//! Kafka's sequences, offsets, topics and addresses.
//!
//! Topics below `metrics/` need not be created, and share the partitions of the stream `default`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use aklight_app::port_reservation;
use aklight_kafka::codec::api::ApiKey;
use aklight_kafka::codec::wire::Decoder;
use flate2::Compression;
use flate2::write::GzEncoder;
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

use crate::kafka_mqtt::frames::{
    alter_config, batch, create_partitions, create_topics, delete_records, delete_topic, produce,
    request,
};
use crate::kafka_mqtt::{KafkaMqttBroker, outlive_retention};
use crate::support::{BrokerProcess, TWO_SEGMENTS, command, corrupt, open_socket, wait_until};

pub struct KafkaTestClient(TcpStream);

/// Returns a batch that claims one record. `records` is compressed with `codec`.
fn compressed_batch(codec: u8, records: &[u8]) -> Vec<u8> {
    // A batch has its length at byte 8, its checksum at 17, its attributes at 21, and its records at 61.
    let mut bytes = [&batch(None, 1)[..61], records].concat();
    bytes[22] |= codec;
    let length = bytes.len() as u32 - 12;
    let checksum = crc32c::crc32c(&bytes[21..]);
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

impl KafkaTestClient {
    pub fn connect(address: SocketAddr) -> Self {
        Self(open_socket(address))
    }

    fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).expect("sent");
    }

    fn read<T>(&mut self, read: impl FnOnce(&mut Decoder<'_>) -> Option<T>) -> T {
        let mut length = [0; 4];
        self.0.read_exact(&mut length).expect("a response");
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut frame).expect("a response");
        read(&mut Decoder::new(&frame[4..])).expect("a valid response")
    }

    pub fn call<T>(
        &mut self,
        request: &[u8],
        read: impl FnOnce(&mut Decoder<'_>) -> Option<T>,
    ) -> T {
        self.send(request);
        self.read(read)
    }

    /// Reads the error code and the offset of each batch of a Produce request.
    fn produced(&mut self) -> Vec<(i16, i64)> {
        let topic = |r: &mut Decoder<'_>| {
            let _name = r.string()?;
            let _partition = r.take(8)?;
            let response = (r.i16()?, r.i64()?);
            r.i64().map(|_| response)
        };
        self.read(|r| Some(r.list(topic)?.collect()))
    }

    pub fn produce(&mut self, topic: &str, sequence: Option<i32>, count: u64) -> (i16, i64) {
        self.send(&produce(&[(topic, &batch(sequence, count))]));
        self.produced()[0]
    }

    fn send_fetch(&mut self, (topic, index): (&str, i32), offset: i64, wait_ms: i32) {
        self.send(&request(ApiKey::Fetch, 4, |out| {
            out.i32(-1).i32(wait_ms).i32(1).i32(1000).i8(0);
            out.count(1)
                .string(topic)
                .count(1)
                .i32(index)
                .i64(offset)
                .i32(1000)
        }));
    }

    /// Reads the error code, the high watermark, and the offset of the first record.
    fn fetched(&mut self) -> (i16, i64, Option<i64>) {
        self.read(|r| {
            let _header = (r.take(8)?, r.string()?, r.take(8)?);
            Some((r.i16()?, r.i64()?, r.take(16).and_then(|_| r.i64())))
        })
    }

    fn fetch(&mut self, topic: &str, offset: i64) -> (i16, i64, Option<i64>) {
        self.send_fetch((topic, 0), offset, 0);
        self.fetched()
    }

    /// Sends CreateTopics, CreatePartitions or DeleteTopics. Returns the error code of the first topic.
    pub fn change(&mut self, request: &[u8]) -> i16 {
        self.call(request, |r| (r.take(8)?, r.string()?, r.i16()).2)
    }

    pub fn create(&mut self, topic: &str, partitions: i32, configs: &[(&str, &str)]) -> i16 {
        self.change(&create_topics(&[topic], (partitions, -1), configs, false))
    }

    /// Returns the error code and the number of partitions from Metadata. Version 1 creates a missing topic, and
    /// version 4 is sent without that flag.
    pub fn metadata(&mut self, version: i16, topic: &str) -> (i16, i32) {
        let metadata = request(ApiKey::Metadata, version, |out| {
            out.count(1).string(topic).since(4).i8(0)
        });
        self.call(&metadata, |r| {
            r.version = version;
            let _throttle = r.since(3, Decoder::i32)?;
            let _brokers = r.list(|r| Some((r.i32()?, r.string()?, r.i32()?, r.string()?)))?;
            let _cluster = (r.since(2, Decoder::string)?, r.take(8)?);
            let code = r.i16()?;
            let _name = r.string()?;
            let _is_internal = r.i8()?;
            Some((code, r.i32()?))
        })
    }

    /// Returns the value of a topic's setting, and whether it is the default.
    fn config(&mut self, topic: &str, name: &str) -> (String, bool) {
        let describe = request(ApiKey::DescribeConfigs, 0, |out| {
            out.count(1).i8(2).string(topic).count(1).string(name)
        });
        self.call(&describe, |r| {
            let _resource = (r.take(10)?, r.string()?, r.i8()?, r.string()?, r.i32()?);
            let _name = r.string()?;
            let value = r.string()?;
            let _is_read_only = r.i8()?;
            Some((value.to_owned(), r.i8()? == 1))
        })
    }

    fn alter(&mut self, topic: &str, name: &str, operation: i8, value: &str) -> i16 {
        self.call(&alter_config(topic, name, operation, value), |r| {
            (r.take(8)?, r.i16()).1
        })
    }

    /// Returns the log start offset and the error code.
    fn delete_records(&mut self, topic: &str, before: i64) -> (i64, i16) {
        self.call(&delete_records(topic, before), |r| {
            let _header = (r.take(8)?, r.string()?, r.take(8)?);
            Some((r.i64()?, r.i16()?))
        })
    }

    fn commit(&mut self, topic: &str, index: i32, offset: i64) -> i16 {
        let commit = request(ApiKey::OffsetCommit, 0, |out| {
            out.string("g")
                .count(1)
                .string(topic)
                .count(1)
                .i32(index)
                .i64(offset)
                .string("")
        });
        self.call(&commit, |r| (r.i32()?, r.string()?, r.take(8)?, r.i16()).3)
    }

    fn committed(&mut self, topic: &str, index: i32) -> i64 {
        let fetch = request(ApiKey::OffsetFetch, 1, |out| {
            out.string("g").count(1).string(topic).count(1).i32(index)
        });
        self.call(&fetch, |r| (r.i32()?, r.string()?, r.take(8)?, r.i64()).3)
    }
}

#[test]
fn a_batch_is_stored_once_and_never_after_a_gap() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    assert_eq!(
        kafka.produce("metrics.a", Some(2), 2),
        (59, -1),
        "an unknown producer"
    );
    assert_eq!(kafka.produce("metrics.a", Some(0), 2), (0, 0));
    assert_eq!(kafka.produce("metrics.a", Some(4), 2), (45, -1), "a gap");
    assert_eq!(
        kafka.produce("metrics.b", Some(0), 1),
        (0, 2),
        "each topic has its own sequence"
    );

    let server = server.kill_and_restart(&[]);
    let mut kafka = server.kafka_client();
    assert_eq!(kafka.produce("metrics.a", Some(0), 2), (0, 0));
    assert_eq!(kafka.produce("metrics.a", Some(3), 1), (45, -1));
    assert_eq!(kafka.produce("metrics.a", Some(2), 9000), (0, 3));
    assert_eq!(
        kafka.produce("metrics.a", Some(2), 9000),
        (46, -1),
        "too old to know its offset"
    );
    assert_eq!(kafka.produce("metrics.a", None, 1), (0, 9003));
}

#[test]
fn evicted_producers_continue_in_order() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    assert_eq!(kafka.produce("metrics.idle", Some(0), 1).0, 0);
    let names = (0..16_384)
        .map(|n| format!("metrics.t{n}"))
        .collect::<Vec<_>>();
    let first = batch(Some(0), 1);
    let batches: Vec<_> = names
        .iter()
        .map(|name| (name.as_str(), &first[..]))
        .collect();
    kafka.send(&produce(&batches));
    let refused = kafka.produced().into_iter().find(|(code, _)| *code != 0);
    assert_eq!(refused, None);

    let mut other = server.kafka_client();
    assert_eq!(
        other.produce("metrics.new", Some(1), 1),
        (56, -1),
        "it has overtaken the first batch"
    );
    assert_eq!(
        kafka.produce("metrics.idle", Some(1), 1),
        (56, -1),
        "it may have overtaken one"
    );

    // Both batches are in one request, so the first cannot be stored yet when the second is checked.
    kafka.send(&produce(&[
        ("metrics.idle", &batch(Some(1), 1)),
        ("metrics.idle", &batch(Some(2), 1)),
    ]));
    assert_eq!(kafka.produced(), [(0, 16_385), (56, -1)]);
    assert_eq!(kafka.produce("metrics.idle", Some(2), 1), (0, 16_386));
    assert_eq!(other.produce("metrics.new", Some(0), 1), (0, 16_387));
    assert_eq!(other.produce("metrics.new", Some(1), 1), (0, 16_388));
}

#[test]
fn large_requests_that_wait_do_not_block_producers() {
    let server = KafkaMqttBroker::start(&[]);
    let padding = vec![0; (16 << 20) - 100];
    let fetch = request(ApiKey::Fetch, 4, |out| {
        out.i32(-1)
            .i32(300_000)
            .i32(1)
            .i32(1000)
            .i8(0)
            .count(0)
            .bytes(&padding)
    });

    let mut waiting = [(); 8].map(|()| server.kafka_client());
    // The broker closes the connections for which it has no memory.
    waiting
        .iter_mut()
        .for_each(|kafka| _ = kafka.0.write_all(&fetch.repeat(2)));
    assert_eq!(
        server.kafka_client().produce("metrics.a", None, 30_000),
        (0, 0)
    );
}

#[test]
fn large_responses_that_are_not_read_share_a_memory_limit() {
    let server = KafkaMqttBroker::start(&[]);
    let commit = request(ApiKey::OffsetCommit, 0, |out| {
        out.string("g")
            .count(1)
            .string("metrics.a")
            .count(1)
            .i32(0)
            .i64(1)
            .string(&"x".repeat(4096))
    });
    server.kafka_client().call(&commit, |r| r.i32());

    let fetch = request(ApiKey::OffsetFetch, 1, |out| {
        (0..16_000).fold(
            out.string("g").count(1).string("metrics.a").count(16_000),
            |out, _| out.i32(0),
        )
    });
    let mut clients = [(); 3].map(|()| server.kafka_client());
    let responded = clients.each_mut().map(|kafka| {
        kafka.send(&fetch);
        kafka.0.read_exact(&mut [0]).is_ok()
    });
    assert_eq!(responded, [true, true, false]);
}

#[test]
fn a_request_cannot_start_many_large_decoders() {
    let records = batch(None, 1).split_off(61);
    let mut encoder =
        FrameEncoder::with_frame_info(FrameInfo::new().block_size(BlockSize::Max4MB), Vec::new());
    encoder.write_all(&records).expect("compressed");
    let bytes = compressed_batch(3, &encoder.finish().expect("compressed"));
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    kafka.send(&produce(&[("metrics.a", &bytes[..]); 500]));
    let responses = kafka.produced();
    assert_eq!((responses[300], responses[499]), ((0, 300), (56, -1)));
}

#[test]
fn decompression_does_not_delay_other_clients() {
    const REQUESTS: usize = 100;

    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&vec![0; 1 << 20]).expect("compressed");
    let zeros = compressed_batch(1, &encoder.finish().expect("compressed").repeat(25));
    let requests = produce(&[("metrics.a", &zeros)]).repeat(REQUESTS);
    let server = KafkaMqttBroker::start(&[]);
    let mut flooding = [(); 8].map(|()| server.kafka_client());
    for kafka in &flooding {
        let mut socket = kafka.0.try_clone().expect("a socket");
        let requests = requests.clone();
        // The write fails when the test stops the broker.
        std::thread::spawn(move || socket.write_all(&requests));
    }

    let before = server.broker.cpu_ticks();
    wait_until("the broker decompresses", || {
        server.broker.cpu_ticks() > before + 20
    });
    let mut other = server.kafka_client();
    (0..20).for_each(|offset| assert_eq!(other.produce("metrics.b", None, 1), (0, offset)));
    assert_eq!(flooding[0].produced(), [(10, -1)]);

    // A response has 53 bytes.
    flooding[0].0.set_nonblocking(true).expect("set");
    let responded = flooding[0]
        .0
        .read(&mut [0; 53 * REQUESTS])
        .unwrap_or_default()
        / 53;
    assert!(
        responded < REQUESTS / 2,
        "the other client has waited for {responded} requests"
    );
}

#[test]
fn the_offsets_of_a_large_group_do_not_delay_other_clients() {
    const REQUESTS: usize = 100;

    let server = KafkaMqttBroker::start(&[]);
    let commit = request(ApiKey::OffsetCommit, 2, |out| {
        out.string("g").i32(-1).string("").i64(-1).count(20_000);
        let topics = (0..20_000).map(|number| format!("metrics.t{number}"));
        topics.fold(out, |out, topic| {
            out.string(&topic).count(1).i32(0).i64(1).string("")
        })
    });
    let mut flooding = [(); 8].map(|()| server.kafka_client());
    flooding[0].call(&commit, |_| Some(()));

    let requests = request(ApiKey::OffsetFetch, 1, |out| out.string("g").count(0)).repeat(REQUESTS);
    let before = server.broker.cpu_ticks();
    flooding.iter_mut().for_each(|kafka| kafka.send(&requests));
    wait_until("the broker parses the offsets", || {
        server.broker.cpu_ticks() > before + 20
    });

    let mut other = server.kafka_client();
    (0..20).for_each(|offset| assert_eq!(other.produce("metrics.b", None, 1), (0, offset)));
    // A response has 12 bytes.
    flooding[0].0.set_nonblocking(true).expect("set");
    let responded = flooding[0]
        .0
        .read(&mut [0; 12 * REQUESTS])
        .unwrap_or_default()
        / 12;
    assert!(
        responded < REQUESTS / 2,
        "the other client has waited for {responded} requests"
    );
}

#[test]
fn members_cannot_grow_beyond_the_memory_of_the_coordinator() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    let mut join = |group: usize, member: &str, bytes| {
        let join = request(ApiKey::JoinGroup, 0, |out| {
            out.string(&group.to_string())
                .i32(1_800_000)
                .string(member)
                .string("consumer");
            out.count(1).string("range").bytes(&vec![0; bytes])
        });
        kafka.call(&join, |r| {
            let code = r.i16()?;
            let _generation = r.i32()?;
            let _protocol = r.string()?;
            Some((code, r.string()?.to_owned()))
        })
    };

    let ids: Vec<_> = (0..140).map(|group| join(group, "", 0).1).collect();
    let codes: Vec<_> = (0..140)
        .map(|group| join(group, &ids[group], 1_000_000).0)
        .collect();
    assert_eq!((codes[0], codes[139]), (0, 15));
    assert_eq!(
        join(139, &ids[139], 1000).0,
        0,
        "an ordinary member can still join again"
    );
}

#[test]
fn a_corrupt_batch_is_not_stored_and_its_neighbour_may_be_sent_again() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    let good = batch(None, 2);
    let mut bad = good.clone();
    *bad.last_mut().expect("bytes") ^= 1;
    kafka.send(&produce(&[
        ("metrics.a", &good),
        ("b._all_", &good),
        ("metrics.c", &bad),
        ("metrics.d", &good),
    ]));
    assert_eq!(kafka.produced(), [(0, 0), (17, -1), (2, -1), (56, -1)]);
    assert_eq!(kafka.fetch("_all_", 2), (0, 2, None));
}

#[test]
fn a_fetch_continues_after_records_that_are_corrupt_on_disk() {
    let flags = ["--partitions", "1"];
    let server = KafkaMqttBroker::start(&flags);
    let mut client = server.broker.connect();
    for number in 0..100 {
        client.acked(&format!("PRODUCE|metrics/a|k|payload number {number}"));
    }
    server.broker.kill();
    let segment = server
        .dir
        .path()
        .join("partition_0.log/00000000000000000000.log");
    corrupt(&segment, b"payload number 50");

    // After OFFSET_OUT_OF_RANGE, a consumer would skip the intact records too, or read all of them again.
    let server = KafkaMqttBroker::start_in(server.dir, &flags);
    assert_eq!(
        server.kafka_client().fetch("metrics.a", 50),
        (0, 100, Some(51))
    );
}

#[test]
fn an_old_offset_is_out_of_range_only_if_its_topic_has_lost_a_record() {
    let server = KafkaMqttBroker::start(&TWO_SEGMENTS);
    let mut kafka = server.kafka_client();
    let mut client = server.broker.connect();
    assert_eq!(kafka.produce("metrics.quiet", None, 1), (0, 0));

    outlive_retention(&mut client);
    let (_, later) = kafka.produce("metrics.quiet", None, 1);
    kafka.produce("filler", None, 1);
    for name in ["metrics.quiet", "metrics.quiet._all_"] {
        assert_eq!(kafka.fetch(name, 1), (0, later + 1, Some(later)));
        assert_eq!(kafka.fetch(name, later + 1), (0, later + 1, None));
        assert_eq!(
            kafka.fetch(name, later + 3).0,
            1,
            "beyond the end of the partition"
        );
    }

    assert_eq!(
        (kafka.fetch("filler", 1).0, kafka.fetch("_all_", 1).0),
        (1, 1)
    );
}

#[test]
fn the_end_of_an_epoch_is_the_end_of_the_partition() {
    let server = KafkaMqttBroker::start(&["--partitions", "1"]);
    let mut kafka = server.kafka_client();
    let (_, first) = kafka.produce("metrics.a", None, 3);
    let request = request(ApiKey::OffsetForLeaderEpoch, 1, |out| {
        out.count(1).string("metrics.a").count(1).i32(0).i32(0)
    });
    let response = kafka.call(&request, |r| {
        let _header = (r.i32()?, r.string()?, r.i32()?);
        Some((r.i16()?, r.i32()?, r.i32()?, r.i64()?))
    });
    assert_eq!(response, (0, 0, 0, first + 3));
}

#[test]
fn a_commit_is_stored_although_the_client_disconnects_at_once() {
    let server = KafkaMqttBroker::start(&[]);
    let commit = request(ApiKey::OffsetCommit, 0, |out| {
        out.string("g")
            .count(1)
            .string("metrics/b")
            .count(1)
            .i32(1)
            .i64(42)
            .string("")
    });
    server.kafka_client().send(&commit);
    let offset = |server: &KafkaMqttBroker| server.kafka_client().committed("metrics.b", 1);
    wait_until("the offset is stored", || offset(&server) == 42);
    assert_eq!(offset(&server.kill_and_restart(&[])), 42);
}

#[test]
fn each_listener_advertises_its_own_address() {
    let dir = tempfile::tempdir().expect("a directory");
    let ports = [(); 2].map(|()| port_reservation::reserve(0).expect("a port"));
    let listen = format!("--listen-kafka={},{}", ports[0], ports[1]);
    for invalid in ["--kafka-advertise=a:1", "--kafka-advertise=a:1,0.0.0.0:2"] {
        let output = command(dir.path(), &[&listen, invalid])
            .output()
            .expect("it runs");
        assert!(String::from_utf8_lossy(&output.stderr).contains("error: --kafka-advertise"));
    }

    let _broker = BrokerProcess::start_with(
        dir.path(),
        &[&listen, "--kafka-advertise=inside:1,outside:2"],
    );
    let advertised = ports.map(|port| {
        let metadata = request(ApiKey::Metadata, 1, |out| out.count(0));
        KafkaTestClient::connect(port).call(&metadata, |r| {
            Some(format!(
                "{}:{}",
                r.take(8).and_then(|_| r.string())?,
                r.i32()?
            ))
        })
    });
    assert_eq!(advertised, ["inside:1", "outside:2"]);
}

#[test]
fn a_topic_exists_once_it_is_created_or_has_records() {
    let server = KafkaMqttBroker::start(&["--partitions=3"]);
    let mut kafka = server.kafka_client();
    assert_eq!(kafka.metadata(4, "a"), (3, 0));
    assert_eq!(
        (kafka.produce("a", None, 1).0, kafka.fetch("a", 0).0),
        (3, 3)
    );
    assert_eq!(kafka.commit("a", 0, 1), 3);

    for name in ["metrics.a", "a._all_"] {
        assert_eq!(kafka.metadata(4, name), (0, 3));
    }
    server.broker.connect().acked("PRODUCE|shared||x");
    assert_eq!(
        (kafka.metadata(4, "shared"), kafka.create("shared", 1, &[])),
        ((0, 3), 36)
    );
    assert_eq!(kafka.metadata(1, "a"), (0, 3));
    assert_eq!(
        kafka.metadata(4, "a._all_"),
        (0, 6),
        "the topic has partitions of its own"
    );
    assert_eq!(kafka.produce("a", None, 2), (0, 0));
}

#[test]
fn a_topic_is_created_as_requested_or_not_at_all() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    let assigned = |index: i32, broker: i32| {
        request(ApiKey::CreateTopics, 4, |out| {
            out.count(1)
                .string("a")
                .i32(-1)
                .i16(-1)
                .count(1)
                .i32(index)
                .count(1)
                .i32(broker);
            out.count(0).i32(0).i8(0)
        })
    };
    for (create, code) in [
        (create_topics(&["a"], (1, 1), &[], true), 0),
        (create_topics(&["a"], (0, 1), &[], false), 37),
        (create_topics(&["a"], (1, 2), &[], false), 38),
        (create_topics(&["jobs.orders"], (1, 1), &[], false), 44),
        (create_topics(&["a", "_x61_"], (1, 1), &[], false), 42),
        (assigned(0, 99), 39),
        (assigned(1, 1), 39),
    ] {
        assert_eq!(kafka.change(&create), code);
    }

    for config in [
        ("retention.mss", "1"),
        ("retention.ms", "-2"),
        ("cleanup.policy", "never"),
        ("min.insync.replicas", "2"),
        ("max.message.bytes", "16000001"),
        ("flush.messages", "0"),
    ] {
        assert_eq!(kafka.create("a", 1, &[config]), 40, "{config:?}");
    }

    assert_eq!(kafka.metadata(4, "a").0, 3);
    assert_eq!(
        (kafka.change(&assigned(0, 1)), kafka.metadata(4, "a")),
        (0, (0, 1))
    );
    assert_eq!(kafka.change(&create_topics(&["a"], (1, 3), &[], false)), 36);
    assert_eq!(
        (kafka.create("b", 5, &[]), kafka.metadata(4, "b")),
        (0, (0, 5))
    );
    assert_eq!(
        (kafka.create("c", -1, &[]), kafka.metadata(4, "c")),
        (0, (0, 2))
    );
}

#[test]
fn the_settings_of_a_topic_are_described_and_changed() {
    const SET: i8 = 0;
    const DELETE: i8 = 1;
    const APPEND: i8 = 2;

    let server = KafkaMqttBroker::start(&["--retention=1h"]);
    let mut kafka = server.kafka_client();
    // These are the settings that Kafka Streams sends for its internal topics.
    let configs = [
        ("cleanup.policy", "compact"),
        ("message.timestamp.type", "CreateTime"),
        ("min.compaction.lag.ms", "86400000"),
        ("retention.ms", "-1"),
        ("segment.bytes", "52428800"),
    ];
    assert_eq!(kafka.create("a", 1, &configs), 0);

    for (name, value) in configs {
        assert_eq!(kafka.config("a", name), (value.to_owned(), false));
    }
    assert_eq!(
        kafka.alter("a", "max.compaction.lag.ms", SET, "1"),
        40,
        "below the minimum"
    );
    assert_eq!(kafka.alter("a", "cleanup.policy", APPEND, "delete"), 0);
    assert_eq!(kafka.alter("a", "retention.ms", DELETE, ""), 0);
    assert_eq!(kafka.config("a", "cleanup.policy").0, "compact,delete");
    assert_eq!(
        kafka.config("a", "retention.ms"),
        ("3600000".to_owned(), true)
    );

    let replace = request(ApiKey::AlterConfigs, 0, |out| {
        out.count(1)
            .i8(2)
            .string("a")
            .count(1)
            .string("segment.ms")
            .string("60000")
            .i8(0)
    });
    assert_eq!(kafka.call(&replace, |r| (r.take(8)?, r.i16()).1), 0);
    assert_eq!(
        kafka.config("a", "cleanup.policy"),
        ("delete".to_owned(), true)
    );
    assert_eq!(kafka.config("a", "max.compaction.lag.ms").0, "60000");
    assert_eq!(kafka.config("metrics.a", "retention.ms").0, "3600000");
}

#[test]
fn a_topic_that_shares_its_stream_cannot_be_changed() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    // This topic is in the stream `state`, whose retention the store would change.
    assert_eq!(kafka.alter("alerts.a", "retention.ms", 0, "1"), 44);
    assert_eq!(kafka.change(&create_partitions("metrics.a", 3)), 44);
    assert_eq!(kafka.delete_records("metrics.a", -1), (-1, 44));
}

#[test]
fn a_topic_without_limits_outlives_the_retention_of_other_topics() {
    let server = KafkaMqttBroker::start(&TWO_SEGMENTS);
    let mut kafka = server.kafka_client();
    assert_eq!(
        kafka.create("a", 1, &[("retention.ms", "-1"), ("retention.bytes", "-1")]),
        0
    );
    assert_eq!(
        (
            kafka.produce("metrics.a", None, 1),
            kafka.produce("a", None, 1)
        ),
        ((0, 0), (0, 0))
    );

    outlive_retention(&mut server.broker.connect());
    assert_eq!(
        (kafka.fetch("metrics.a", 0).0, kafka.fetch("a", 0)),
        (1, (0, 1, Some(0)))
    );
}

#[test]
fn a_created_topic_has_its_own_start_and_end() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    assert_eq!(kafka.create("a", 1, &[]), 0);
    kafka.produce("metrics.a", None, 7);
    assert_eq!(kafka.produce("a", None, 5000), (0, 0));
    assert_eq!(
        kafka.fetch("a", 0),
        (0, 5000, Some(0)),
        "the response is truncated"
    );
    assert_eq!(kafka.delete_records("a", 5001), (-1, 1));
    assert_eq!(kafka.delete_records("a", 10), (10, 0));
    assert_eq!(
        (kafka.fetch("a", 9).0, kafka.fetch("a", 10)),
        (1, (0, 5000, Some(10)))
    );
    assert_eq!(kafka.delete_records("a", -1), (5000, 0));
    assert_eq!(kafka.fetch("a", 5000), (0, 5000, None));
    assert_eq!(kafka.change(&create_partitions("a", 1)), 37);
    assert_eq!(
        (
            kafka.change(&create_partitions("a", 3)),
            kafka.metadata(4, "a")
        ),
        (0, (0, 3))
    );
}

#[test]
fn a_deleted_topic_loses_its_producers_and_its_committed_offsets() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    assert_eq!(
        (kafka.create("a", 2, &[]), kafka.produce("a", None, 3).0),
        (0, 0)
    );
    assert_eq!((kafka.commit("a", 1, 3), kafka.committed("a", 1)), (0, 3));
    assert_eq!(kafka.commit("a", 2, 3), 3);
    assert_eq!(kafka.change(&delete_topic("a")), 0);
    assert_eq!(
        (kafka.produce("a", None, 1).0, kafka.metadata(4, "a").0),
        (3, 3)
    );
    assert_eq!(kafka.change(&delete_topic("a")), 3);
    assert_eq!(
        (kafka.create("a", 2, &[]), kafka.committed("a", 1)),
        (0, -1)
    );
    assert_eq!(kafka.produce("a", None, 1), (0, 0));
}

#[test]
fn a_pattern_keeps_its_partition_numbers_when_a_topic_is_deleted() {
    let server = KafkaMqttBroker::start(&["--partitions=1"]);
    let mut kafka = server.kafka_client();
    for topic in ["shop.a", "shop.b"] {
        assert_eq!(
            (kafka.create(topic, 1, &[]), kafka.produce(topic, None, 2).0),
            (0, 0)
        );
    }

    assert_eq!(
        (
            kafka.commit("shop._all_", 1, 2),
            kafka.commit("shop._all_", 2, 1)
        ),
        (0, 0)
    );
    assert_eq!(kafka.change(&delete_topic("shop.a")), 0);
    assert_eq!(kafka.metadata(4, "shop._all_"), (0, 3));
    assert_eq!(
        (
            kafka.committed("shop._all_", 1),
            kafka.committed("shop._all_", 2)
        ),
        (0, 1)
    );

    for (index, expected) in [(1, (0, 1, None)), (2, (0, 2, Some(1)))] {
        kafka.send_fetch(("shop._all_", index), 1, 0);
        assert_eq!(kafka.fetched(), expected);
    }
}

#[test]
fn a_waiting_fetch_ends_with_a_record_or_with_the_deletion_of_its_topic() {
    // The wait is longer than the timeout of the socket.
    const WAIT_MS: i32 = 300_000;

    let server = KafkaMqttBroker::start(&[]);
    let mut reader = server.kafka_client();
    let mut writer = server.kafka_client();
    assert_eq!(writer.create("a", 1, &[]), 0);

    reader.send_fetch(("a", 0), 0, WAIT_MS);
    writer.produce("metrics.a", None, 1);
    writer.produce("a", None, 1);
    assert_eq!(reader.fetched(), (0, 1, Some(0)));

    reader.send_fetch(("a", 0), 1, WAIT_MS);
    writer.produce("metrics.a", None, 1);
    assert_eq!(writer.change(&delete_topic("a")), 0);
    assert_eq!(reader.fetched().0, 3);
}
