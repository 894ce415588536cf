//! Kafka's sequences, offsets and addresses.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use aklight_app::port_reservation;
use aklight_kafka::codec::api::ApiKey;
use aklight_kafka::codec::wire::Decoder;
use flate2::Compression;
use flate2::write::GzEncoder;
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

use crate::kafka_mqtt::frames::{batch, produce, request};
use crate::kafka_mqtt::{KafkaMqttBroker, outlive_retention};
use crate::support::{BrokerProcess, TWO_SEGMENTS, command, open_socket, wait_until};

pub struct KafkaTestClient(TcpStream);

/// Returns a batch that claims one record. `records` is compressed with `codec`.
fn compressed_batch(codec: u8, records: &[u8]) -> Vec<u8> {
    // A batch has its length at byte 8, its checksum at 17, its attributes at 21, and its records at 61.
    let mut bytes = [&batch(None, 1)[..61], records].concat();
    bytes[22] |= codec;
    let (length, checksum) = (bytes.len() as u32 - 12, crc32c::crc32c(&bytes[21..]));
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
        read(&mut Decoder { rest: &frame[4..], version: 0 }).expect("a valid response")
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
            let (_name, _partition) = (r.string()?, r.take(8)?);
            let response = (r.i16()?, r.i64()?);
            r.i64().map(|_| response)
        };
        self.read(|r| Some(r.list(topic)?.collect()))
    }

    pub fn produce(&mut self, topic: &str, sequence: Option<i32>, count: u64) -> (i16, i64) {
        self.send(&produce(&[(topic, &batch(sequence, count))]));
        self.produced()[0]
    }

    /// Returns the error code, the high watermark, and the offset of the first record.
    fn fetch(&mut self, topic: &str, offset: i64) -> (i16, i64, Option<i64>) {
        let request = request(ApiKey::Fetch, 4, |out| {
            out.i32(-1).i32(0).i32(0).i32(1000).i8(0);
            out.count(1).string(topic).count(1).i32(0).i64(offset).i32(1000)
        });
        self.call(&request, |r| {
            let _header = (r.take(8)?, r.string()?, r.take(8)?);
            Some((r.i16()?, r.i64()?, r.take(16).and_then(|_| r.i64())))
        })
    }
}

#[test]
fn a_batch_is_stored_once_and_never_after_a_gap() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    assert_eq!(kafka.produce("a", Some(2), 2), (45, -1));
    assert_eq!(kafka.produce("a", Some(0), 2), (0, 0));
    assert_eq!(kafka.produce("b", Some(0), 1), (0, 2), "each topic has its own sequence");
    let server = server.kill_and_restart(&[]);
    let mut kafka = server.kafka_client();
    assert_eq!(kafka.produce("a", Some(0), 2), (0, 0));
    assert_eq!(kafka.produce("a", Some(3), 1), (45, -1));
    assert_eq!(kafka.produce("a", Some(2), 9000), (0, 3));
    assert_eq!(kafka.produce("a", Some(2), 9000), (46, -1), "too old to know its offset");
    assert_eq!(kafka.produce("a", None, 1), (0, 9003));
}

#[test]
fn evicted_producers_continue_in_order() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    assert_eq!(kafka.produce("idle", Some(0), 1).0, 0);
    let (names, first) =
        ((0..16_384).map(|n| format!("t{n}")).collect::<Vec<_>>(), batch(Some(0), 1));
    let batches: Vec<_> = names.iter().map(|name| (name.as_str(), &first[..])).collect();
    kafka.send(&produce(&batches));
    assert!(kafka.produced().iter().all(|(code, _)| *code == 0));
    let mut other = server.kafka_client();
    assert_eq!(other.produce("new", Some(1), 1), (56, -1), "it has overtaken the first batch");
    assert_eq!(kafka.produce("idle", Some(1), 1), (56, -1), "it may have overtaken one");
    // Both batches are in one request, so the first cannot be stored yet when the second is checked.
    kafka.send(&produce(&[("idle", &batch(Some(1), 1)), ("idle", &batch(Some(2), 1))]));
    assert_eq!(kafka.produced(), [(0, 16_385), (56, -1)]);
    assert_eq!(kafka.produce("idle", Some(2), 1), (0, 16_386));
    assert_eq!(other.produce("new", Some(0), 1), (0, 16_387));
    assert_eq!(other.produce("new", Some(1), 1), (0, 16_388));
}

#[test]
fn large_requests_that_wait_do_not_block_producers() {
    let server = KafkaMqttBroker::start(&[]);
    let padding = vec![0; (16 << 20) - 100];
    let fetch = request(ApiKey::Fetch, 4, |out| {
        out.i32(-1).i32(300_000).i32(1).i32(1000).i8(0).count(0).bytes(&padding)
    });
    let mut waiting = [(); 8].map(|()| server.kafka_client());
    // The broker closes the connections for which it has no memory.
    waiting.iter_mut().for_each(|kafka| _ = kafka.0.write_all(&fetch.repeat(2)));
    assert_eq!(server.kafka_client().produce("a", None, 30_000), (0, 0));
}

#[test]
fn large_responses_that_are_not_read_share_a_memory_limit() {
    let server = KafkaMqttBroker::start(&[]);
    let commit = request(ApiKey::OffsetCommit, 0, |out| {
        out.string("g").count(1).string("a").count(1).i32(0).i64(1).string(&"x".repeat(4096))
    });
    server.kafka_client().call(&commit, |r| r.i32());
    let fetch = request(ApiKey::OffsetFetch, 1, |out| {
        (0..16_000).fold(out.string("g").count(1).string("a").count(16_000), |out, _| out.i32(0))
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
    kafka.send(&produce(&[("a", &bytes[..]); 500]));
    let responses = kafka.produced();
    assert_eq!((responses[300], responses[499]), ((0, 300), (56, -1)));
}

#[test]
fn decompression_does_not_delay_other_clients() {
    const REQUESTS: usize = 100;
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&vec![0; 1 << 20]).expect("compressed");
    let zeros = compressed_batch(1, &encoder.finish().expect("compressed").repeat(25));
    let requests = produce(&[("a", &zeros)]).repeat(REQUESTS);
    let server = KafkaMqttBroker::start(&[]);
    let mut flooding = [(); 8].map(|()| server.kafka_client());
    for kafka in &flooding {
        let (mut socket, requests) = (kafka.0.try_clone().expect("a socket"), requests.clone());
        // The write fails when the test stops the broker.
        std::thread::spawn(move || socket.write_all(&requests));
    }
    let before = server.broker.cpu_ticks();
    wait_until("the broker decompresses", || server.broker.cpu_ticks() > before + 20);
    let mut other = server.kafka_client();
    (0..20).for_each(|offset| assert_eq!(other.produce("b", None, 1), (0, offset)));
    assert_eq!(flooding[0].produced(), [(10, -1)]);
    // A response has 45 bytes.
    flooding[0].0.set_nonblocking(true).expect("set");
    let responded = flooding[0].0.read(&mut [0; 45 * REQUESTS]).unwrap_or_default() / 45;
    assert!(responded < REQUESTS / 2, "the other client has waited for {responded} requests");
}

#[test]
fn the_offsets_of_a_large_group_do_not_delay_other_clients() {
    const REQUESTS: usize = 100;
    let server = KafkaMqttBroker::start(&[]);
    let commit = request(ApiKey::OffsetCommit, 2, |out| {
        out.string("g").i32(-1).string("").i64(-1).count(20_000);
        let topics = (0..20_000).map(|number| format!("t{number}"));
        topics.fold(out, |out, topic| out.string(&topic).count(1).i32(0).i64(1).string(""))
    });
    let mut flooding = [(); 8].map(|()| server.kafka_client());
    flooding[0].call(&commit, |_| Some(()));
    let requests = request(ApiKey::OffsetFetch, 1, |out| out.string("g").count(0)).repeat(REQUESTS);
    let before = server.broker.cpu_ticks();
    flooding.iter_mut().for_each(|kafka| kafka.send(&requests));
    wait_until("the broker parses the offsets", || server.broker.cpu_ticks() > before + 20);
    let mut other = server.kafka_client();
    (0..20).for_each(|offset| assert_eq!(other.produce("b", None, 1), (0, offset)));
    // A response has 12 bytes.
    flooding[0].0.set_nonblocking(true).expect("set");
    let responded = flooding[0].0.read(&mut [0; 12 * REQUESTS]).unwrap_or_default() / 12;
    assert!(responded < REQUESTS / 2, "the other client has waited for {responded} requests");
}

#[test]
fn members_cannot_grow_beyond_the_memory_of_the_coordinator() {
    let server = KafkaMqttBroker::start(&[]);
    let mut kafka = server.kafka_client();
    let mut join = |group: usize, member: &str, bytes| {
        let join = request(ApiKey::JoinGroup, 0, |out| {
            out.string(&group.to_string()).i32(1_800_000).string(member).string("consumer");
            out.count(1).string("range").bytes(&vec![0; bytes])
        });
        kafka.call(&join, |r| {
            let (code, _generation, _protocol) = (r.i16()?, r.i32()?, r.string()?);
            Some((code, r.string()?.to_owned()))
        })
    };
    let ids: Vec<_> = (0..140).map(|group| join(group, "", 0).1).collect();
    let codes: Vec<_> = (0..140).map(|group| join(group, &ids[group], 1_000_000).0).collect();
    assert_eq!((codes[0], codes[139]), (0, 15));
    assert_eq!(join(139, &ids[139], 1000).0, 0, "an ordinary member can still join again");
}

#[test]
fn a_corrupt_batch_is_not_stored_and_its_neighbour_may_be_sent_again() {
    let server = KafkaMqttBroker::start(&[]);
    let (mut kafka, good) = (server.kafka_client(), batch(None, 2));
    let mut bad = good.clone();
    *bad.last_mut().expect("bytes") ^= 1;
    kafka.send(&produce(&[("a", &good), ("b._all_", &good), ("c", &bad), ("d", &good)]));
    assert_eq!(kafka.produced(), [(0, 0), (17, -1), (2, -1), (56, -1)]);
    assert_eq!(kafka.fetch("_all_", 2), (0, 2, None));
}

#[test]
fn an_old_offset_is_out_of_range_only_if_its_topic_has_lost_a_record() {
    let server = KafkaMqttBroker::start(&TWO_SEGMENTS);
    let (mut kafka, mut client) = (server.kafka_client(), server.broker.connect());
    assert_eq!(kafka.produce("quiet", None, 1), (0, 0));
    outlive_retention(&mut client);
    let (_, later) = kafka.produce("quiet", None, 1);
    kafka.produce("filler", None, 1);
    for name in ["quiet", "quiet._all_"] {
        assert_eq!(kafka.fetch(name, 1), (0, later + 1, Some(later)));
        assert_eq!(kafka.fetch(name, later + 1), (0, later + 1, None));
        assert_eq!(kafka.fetch(name, later + 3).0, 1, "beyond the end of the partition");
    }
    assert_eq!((kafka.fetch("filler", 1).0, kafka.fetch("_all_", 1).0), (1, 1));
}

#[test]
fn the_end_of_an_epoch_is_the_end_of_the_partition() {
    let server = KafkaMqttBroker::start(&["--partitions", "1"]);
    let mut kafka = server.kafka_client();
    let (_, first) = kafka.produce("a", None, 3);
    let request = request(ApiKey::OffsetForLeaderEpoch, 1, |out| {
        out.count(1).string("a").count(1).i32(0).i32(0)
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
        out.string("g").count(1).string("a/b").count(1).i32(1).i64(42).string("")
    });
    server.kafka_client().send(&commit);
    let fetch = request(ApiKey::OffsetFetch, 1, |out| {
        out.string("g").count(1).string("a.b").count(1).i32(1)
    });
    let offset = |server: &KafkaMqttBroker| {
        server.kafka_client().call(&fetch, |r| (r.i32()?, r.string()?, r.take(8)?, r.i64()).3)
    };
    wait_until("the offset is stored", || offset(&server) == 42);
    assert_eq!(offset(&server.kill_and_restart(&[])), 42);
}

#[test]
fn each_listener_advertises_its_own_address() {
    let dir = tempfile::tempdir().expect("a directory");
    let ports = [(); 2].map(|()| port_reservation::reserve(0).expect("a port"));
    let listen = format!("--listen-kafka={},{}", ports[0], ports[1]);
    for invalid in ["--kafka-advertise=a:1", "--kafka-advertise=a:1,0.0.0.0:2"] {
        let output = command(dir.path(), &[&listen, invalid]).output().expect("it runs");
        assert!(String::from_utf8_lossy(&output.stderr).contains("error: --kafka-advertise"));
    }
    let _broker =
        BrokerProcess::start_with(dir.path(), &[&listen, "--kafka-advertise=inside:1,outside:2"]);
    let advertised = ports.map(|port| {
        let metadata = request(ApiKey::Metadata, 1, |out| out.count(0));
        KafkaTestClient::connect(port).call(&metadata, |r| {
            Some(format!("{}:{}", r.take(8).and_then(|_| r.string())?, r.i32()?))
        })
    });
    assert_eq!(advertised, ["inside:1", "outside:2"]);
}
