//! Kafka's Produce requests that arrive together, and the batches that are refused as a whole.

use std::io::{Read, Write};
use std::net::TcpStream;

use aklight_common::record::{RawRecord, RecordAttributes};
use aklight_kafka::codec::api::ApiKey;
use aklight_kafka::codec::batch::BatchEncoder;
use aklight_kafka::codec::wire::Decoder;
use kafka_protocol::messages::ProduceRequest;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use serde_json::json;

use crate::kafka_mqtt::KafkaMqttBroker;
use crate::kafka_mqtt::frames::{batch, produce, request};
use crate::kafka_mqtt::reference_client::{ReferenceClient, text};
use crate::support::{create_stream, delete_stream, open_socket, post};

/// A topic that exists without being created.
const TOPIC: &str = "metrics.a";

/// Returns a batch with these keys and payloads. An empty key is sent as null.
fn batch_of(records: &[(&str, &str)]) -> Vec<u8> {
    let mut batches = BatchEncoder::default();
    let mut bytes = Vec::new();
    for (offset, (key, payload)) in (0..).zip(records) {
        let topic = &b""[..];
        let key = key.as_bytes();
        let payload = payload.as_bytes();
        let attributes = RecordAttributes::NONE;
        let record = RawRecord {
            time_us: 0,
            topic,
            key,
            payload,
            sequence: None,
            attributes,
        };
        batches.push(&mut bytes, offset, &record, false);
    }
    batches.close(&mut bytes);
    bytes
}

fn produce_without_acks(topic: &str, batch: &[u8]) -> Vec<u8> {
    request(ApiKey::Produce, 3, |out| {
        out.nullable_string(None)
            .i16(0)
            .i32(super::frames::PRODUCE_TIMEOUT_MS)
            .count(1)
            .string(topic)
            .count(1)
            .i32(0)
            .bytes(batch)
    })
}

fn read_response(socket: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 4];
    socket.read_exact(&mut length).expect("a response");
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    socket.read_exact(&mut frame).expect("a response");
    frame
}

/// Reads the error code and the offset of a Produce request with one batch.
fn produced(socket: &mut TcpStream) -> (i16, i64) {
    let frame = read_response(socket);
    let mut r = Decoder::new(&frame[8..]);
    r.string()
        .and_then(|_| r.take(8))
        .expect("a topic and a partition");
    r.i16().zip(r.i64()).expect("a result")
}

/// Sends a request for each batch in one write, and returns their results.
fn produce_all(socket: &mut TcpStream, topic: &str, batches: &[Vec<u8>]) -> Vec<(i16, i64)> {
    let requests: Vec<_> = batches
        .iter()
        .map(|batch| produce(&[(topic, &batch[..])]))
        .collect();
    socket.write_all(&requests.concat()).expect("sent");
    batches.iter().map(|_| produced(socket)).collect()
}

#[test]
fn requests_that_arrive_together_get_their_own_results() {
    let server = KafkaMqttBroker::start(&[]);
    let mut socket = open_socket(server.kafka);
    let mut batches = Vec::new();
    let mut expected = Vec::new();
    let mut corrupt = batch(None, 1);
    *corrupt.last_mut().expect("bytes") ^= 1;

    for first in (0..300).step_by(3) {
        let stored = batch(Some(first), 2);
        let offset = i64::from(first);
        batches.extend([
            stored.clone(),
            corrupt.clone(),
            batch(Some(first + 2), 1),
            stored,
        ]);
        expected.extend([(0, offset), (2, -1), (0, offset + 2), (0, offset)]);
    }

    batches.extend([batch(Some(301), 1), batch(None, 1)]);
    expected.extend([(45, -1), (0, 300)]);
    assert_eq!(produce_all(&mut socket, TOPIC, &batches), expected);
}

#[test]
fn responses_keep_their_order_until_a_request_without_acks_fails() {
    let server = KafkaMqttBroker::start(&[]);
    let mut socket = open_socket(server.kafka);
    let one = batch(None, 1);
    let acked = produce(&[(TOPIC, &one[..])]);
    let silent = produce_without_acks(TOPIC, &one);
    let other = request(ApiKey::InitProducerId, 0, |out| {
        out.nullable_string(None).i32(0)
    });
    let round = [&acked[..], &silent[..], &other[..], &acked[..]].concat();
    let failing = produce_without_acks("metrics._all_", &one);
    socket
        .write_all(&[round.repeat(50), failing].concat())
        .expect("sent");

    for first in (0..150).step_by(3) {
        assert_eq!(produced(&mut socket), (0, first));
        assert_eq!(
            read_response(&mut socket).len(),
            20,
            "the response to InitProducerId"
        );
        assert_eq!(produced(&mut socket), (0, first + 2));
    }
    assert_eq!(socket.read(&mut [0]).expect("the end of the stream"), 0);
}

#[test]
fn a_connection_follows_its_topic_to_another_stream() {
    let server = KafkaMqttBroker::start(&[]);
    let mut socket = open_socket(server.kafka);
    let batches = [batch(None, 5)];
    assert_eq!(produce_all(&mut socket, TOPIC, &batches), [(0, 0)]);
    create_stream(&server.broker, "a", "metrics/a");
    assert_eq!(produce_all(&mut socket, TOPIC, &batches), [(0, 0)]);
    delete_stream(&server.broker, "a");
    assert_eq!(produce_all(&mut socket, TOPIC, &batches), [(0, 5)]);
}

#[test]
fn a_compacted_topic_refuses_a_batch_with_a_null_key() {
    let server = KafkaMqttBroker::start(&[]);
    let stream = json!({"name": "t", "topics": ["t"], "settings": {"cleanup": "compact"}});
    assert_eq!(
        post(server.broker.http, "/streams", &stream.to_string()).0,
        201
    );

    let batches = [batch_of(&[("a", "1"), ("", "2")]), batch_of(&[("b", "3")])];
    assert_eq!(
        produce_all(&mut open_socket(server.kafka), "t", &batches),
        [(87, -1), (0, 0)]
    );

    let partition = PartitionProduceData::default().with_records(Some(batches[0].clone().into()));
    let topic = TopicProduceData::default()
        .with_name(text("t"))
        .with_partition_data(vec![partition]);
    let request = ProduceRequest::default()
        .with_acks(-1)
        .with_timeout_ms(super::frames::PRODUCE_TIMEOUT_MS)
        .with_topic_data(vec![topic]);
    let response = ReferenceClient::connect(server.kafka).call(&request);
    let named = &response.responses[0].partition_responses[0].record_errors;
    assert_eq!(
        named
            .iter()
            .map(|error| error.batch_index)
            .collect::<Vec<_>>(),
        [1]
    );
}

#[test]
fn a_batch_is_not_stored_if_the_store_refuses_its_last_record() {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let mut socket = open_socket(server.kafka);
    let token = format!("\0user\0{}", server.root());
    for login in [
        request(ApiKey::SaslHandshake, 1, |out| out.string("PLAIN")),
        request(ApiKey::SaslAuthenticate, 0, |out| {
            out.bytes(token.as_bytes())
        }),
    ] {
        socket.write_all(&login).expect("sent");
        assert_eq!(read_response(&mut socket)[4..6], [0, 0]);
    }

    // The store accepts only JSON objects as actions.
    let valid = batch_of(&[("", "{}")]);
    let invalid = batch_of(&[("", "{}"), ("", "text")]);
    let results = produce_all(
        &mut socket,
        "actions.alerts",
        &[valid.clone(), invalid, valid],
    );
    assert_eq!(results, [(0, 0), (87, -1), (0, 1)]);
}

#[test]
fn the_line_protocol_does_not_show_the_timestamp_of_a_producer() {
    let server = KafkaMqttBroker::start(&[]);
    let batches = [batch_of(&[("key", "value")])];
    assert_eq!(
        produce_all(&mut open_socket(server.kafka), TOPIC, &batches),
        [(0, 0)]
    );
    let mut client = server.broker.connect();
    assert!(client.request("HEADERS").starts_with("OK"));
    let lines = client.listing("LAST|metrics/a");
    assert!(lines[0].ends_with("|key|value"), "{lines:?}");
}
