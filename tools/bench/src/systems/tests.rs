//! Tests that each protocol parser returns the same result whether a response arrives all at once,
//! in pieces of seven bytes, or byte by byte.

mod queue;

use std::path::Path;
use std::sync::Arc;

use super::aklight::{Aklight, AklightMode};
use super::mosquitto::Mosquitto;
use super::nats::Nats;
use super::redis::Redis;
use super::{LoadShard, PublishCodec, ReadCodec, ReadSelection, SystemDriver};
use crate::load::{Load, record_number};

fn load() -> Arc<Load> {
    Arc::new(Load::new(4, 16).expect("a load"))
}

fn aklight(kind: AklightMode) -> Aklight {
    Aklight { kind, ..Aklight::new(Path::new("aklight")) }
}

/// Passes bytes to a parser as a connection does, adding `step` new bytes in each call. Bytes that
/// the parser does not consume are passed again.
fn feed_in_chunks(
    bytes: &[u8],
    step: usize,
    mut parse: impl FnMut(&[u8]) -> anyhow::Result<usize>,
) -> anyhow::Result<()> {
    let (mut from, mut to) = (0, 0);
    while to < bytes.len() {
        to = (to + step).min(bytes.len());
        from += parse(&bytes[from..to])?;
    }
    assert_eq!(from, bytes.len(), "everything is consumed");
    Ok(())
}

/// Parses `bytes` as a reading connection does. Returns the serial number in each record's payload, and the requests
/// that the connection sends in response to `bytes`.
fn read(
    driver: &dyn SystemDriver,
    selection: ReadSelection,
    bytes: &[u8],
    step: usize,
) -> (Vec<u64>, String) {
    let mut codec: Box<dyn ReadCodec> = driver.read_codec(&load(), selection).expect("a feed");
    codec.start(&mut Vec::new());
    let (mut found, mut out) = (Vec::new(), Vec::new());
    let result = feed_in_chunks(bytes, step, |bytes| {
        codec.parse(bytes, &mut out, &mut |record| {
            found.push(record_number(record.payload).expect("a payload of ours"));
        })
    });
    result.expect("parsed");
    assert!(codec.is_ready());
    (found, out.escape_ascii().to_string())
}

fn check_reader(
    driver: &dyn SystemDriver,
    selection: ReadSelection,
    input: &[u8],
    records: &[u64],
    requests: &str,
) {
    for step in [input.len(), 7, 1] {
        let (found, out) = read(driver, selection, input, step);
        assert_eq!(found, records, "{} by {step}", driver.name());
        assert_eq!(out, requests, "{} by {step}", driver.name());
    }
}

/// Returns how many of `sent` records a response acknowledges.
fn acknowledged(
    driver: &dyn SystemDriver,
    sent: u64,
    input: &[u8],
    step: usize,
) -> anyhow::Result<u64> {
    let mut publisher: Box<dyn PublishCodec> = driver.publisher(&load(), LoadShard::ALL);
    let mut out = Vec::new();
    publisher.start(&mut out);
    (0..sent).for_each(|_| publisher.publish(&mut out));
    let mut count = 0;
    feed_in_chunks(input, step, |bytes| {
        let progress = publisher.parse(bytes, &mut out)?;
        count += progress.acknowledged;
        Ok(progress.consumed)
    })?;
    assert!(publisher.is_ready());
    Ok(count)
}

fn check_publisher(driver: &dyn SystemDriver, input: &[u8], records: u64) {
    for step in [input.len(), 7, 1] {
        let count = acknowledged(driver, records, input, step).expect("parsed");
        assert_eq!(count, records, "{} by {step}", driver.name());
    }
}

fn first_record(driver: &dyn SystemDriver) -> String {
    let mut out = Vec::new();
    driver.publisher(&load(), LoadShard { first: 2, step: 3 }).publish(&mut out);
    out.escape_ascii().to_string()
}

const ONE: &[u8] = b"0000000000000001";
const TWO: &[u8] = b"0000000000000002";

#[test]
fn aklight_is_read_line_by_line() {
    let input = [
        b"OK|0:0,1:0\nMESSAGE|metrics/docker/web0/mem|0|1||",
        ONE,
        b"\nOK\nMESSAGE|metrics/docker/web0/net|0|0|k\\py|",
        TWO,
        b"\n",
    ]
    .concat();
    check_reader(&aklight(AklightMode::PerRecord), ReadSelection::Live, &input, &[1, 2], "");
}

#[test]
fn aklight_is_fetched_until_no_partition_advances() {
    let input = [b"MESSAGE|t|0|0||", ONE, b"\nEND|1|0:1,1:0\nEND|0|0:1\nEND|0|1:0\n"].concat();
    let requests = "FETCH|metrics/#|1|0|10000|0\\nFETCH|metrics/#|0|1|10000|0\\n";
    check_reader(&aklight(AklightMode::PerRecord), ReadSelection::All, &input, &[1], requests);
}

#[test]
fn aklight_acknowledges_each_or_many() {
    let own = b"ACK|metrics/docker/web0/cpu|7|0\nACK|metrics/docker/web0/mem|3|1\n\
                ACK|metrics/docker/web0/net|8|0\n";
    check_publisher(&aklight(AklightMode::PerRecord), own, 3);
    check_publisher(&aklight(AklightMode::Cumulative), b"OK\nACKS|2\nACKS|1\n", 3);
    let record = "PRODUCE|metrics/docker/web0/net||0000000000000002\\n";
    assert_eq!(first_record(&aklight(AklightMode::PerRecord)), record);
}

#[test]
fn an_invalid_aklight_ack_is_an_error() {
    let invalid: [&[u8]; 6] = [
        b"ACK|metrics/docker/web0/mem|0|0\n",
        b"ACK|metrics/docker/web0/cpu|0|0\nACK|metrics/docker/web0/mem|0|0\n",
        b"ACK|metrics/docker/web0/cpu|0|0\nACK|metrics/docker/web0/mem|2|0\n",
        b"ACK|metrics/docker/web0/cpu|0\n",
        b"ACKS|2\n",
        b"ERR|busy|try again\n",
    ];
    for input in invalid {
        let found = acknowledged(&aklight(AklightMode::PerRecord), 2, input, input.len());
        assert!(found.is_err(), "{}", input.escape_ascii());
    }
    let many = acknowledged(&aklight(AklightMode::Cumulative), 2, b"OK\nACKS|3\n", 11);
    assert!(many.is_err(), "three of two");
}

#[test]
fn redis_streams_are_read_from_their_last_ids() {
    let entry = |id: &str, payload: &[u8]| {
        [format!("*2\r\n$3\r\n{id}\r\n*2\r\n$1\r\np\r\n$16\r\n").as_bytes(), payload, b"\r\n"]
            .concat()
    };
    let input = [b"*2\r\n".to_vec(), entry("7-0", ONE), entry("7-1", TWO), b"*0\r\n".to_vec()];
    let requests = "*6\\r\\n$6\\r\\nXRANGE\\r\\n$23\\r\\nmetrics/docker/web0/net\\r\\n$4\\r\\n(7-1\\r\\n\
                 $1\\r\\n+\\r\\n$5\\r\\nCOUNT\\r\\n$4\\r\\n1000\\r\\n";
    check_reader(&Redis::Streams, ReadSelection::Topic(2), &input.concat(), &[1, 2], requests);
}

#[test]
fn redis_blocking_read_is_reissued() {
    let input = [
        b"*1\r\n*2\r\n$7\r\nmetrics\r\n*1\r\n*2\r\n$3\r\n9-4\r\n*4\r\n$1\r\nt\r\n$3\r\na/b\r\n",
        b"$1\r\np\r\n$16\r\n".as_slice(),
        ONE,
        b"\r\n",
    ]
    .concat();
    let requests = "*8\\r\\n$5\\r\\nXREAD\\r\\n$5\\r\\nBLOCK\\r\\n$1\\r\\n0\\r\\n$5\\r\\nCOUNT\\r\\n\
                 $4\\r\\n1000\\r\\n$7\\r\\nSTREAMS\\r\\n$7\\r\\nmetrics\\r\\n$3\\r\\n9-4\\r\\n";
    check_reader(&Redis::Stream, ReadSelection::Live, &input, &[1], requests);
}

#[test]
fn redis_pushes_what_is_published() {
    let input = [
        b"*3\r\n$10\r\npsubscribe\r\n$1\r\n*\r\n:1\r\n*4\r\n$8\r\npmessage\r\n$1\r\n*\r\n",
        b"$3\r\na/b\r\n$16\r\n".as_slice(),
        TWO,
        b"\r\n",
    ]
    .concat();
    check_reader(&Redis::PubSub, ReadSelection::Live, &input, &[2], "");
}

#[test]
fn redis_acknowledges_with_ids_or_counts() {
    check_publisher(&Redis::Streams, b"$15\r\n1764172800123-0\r\n$15\r\n1764172800123-1\r\n", 2);
    check_publisher(&Redis::PubSub, b":0\r\n:12\r\n", 2);
    let refused = acknowledged(&Redis::Streams, 1, b"-OOM command not allowed\r\n", 100);
    assert!(refused.is_err());
    let record = "*3\\r\\n$7\\r\\nPUBLISH\\r\\n$23\\r\\nmetrics/docker/web0/net\\r\\n$16\\r\\n\
                  0000000000000002\\r\\n";
    assert_eq!(first_record(&Redis::PubSub), record);
}

#[test]
fn nats_is_read_message_by_message() {
    let input = [
        b"INFO {\"x\":1}\r\nPONG\r\nMSG _INBOX.r 2 2\r\n{}\r\nMSG metrics.a 1 $JS.ACK.x 16\r\n",
        ONE,
        b"\r\nPING\r\nHMSG metrics.b 1 12 28\r\nNATS/1.0\r\n\r\n",
        TWO,
        b"\r\n",
    ]
    .concat();
    check_reader(&Nats::JetStream, ReadSelection::Live, &input, &[1, 2], "PONG\\r\\n");
    check_reader(&Nats::Core, ReadSelection::Live, &input[..input.len() - 54], &[1], "PONG\\r\\n");
}

#[test]
fn nats_acknowledges_what_it_stored() {
    let input = b"PONG\r\nMSG _INBOX.p0 1 26\r\n{\"stream\":\"BENCH\",\"seq\":1}\r\n\
                 MSG _INBOX.p0 1 26\r\n{\"stream\":\"BENCH\",\"seq\":2}\r\n";
    check_publisher(&Nats::JetStream, input, 2);
    let no_responders = b"HMSG _INBOX.p0 1 16 16\r\nNATS/1.0 503\r\n\r\n\r\n";
    assert!(acknowledged(&Nats::JetStream, 1, no_responders, no_responders.len()).is_err());
    let record = "PUB metrics.docker.web0.net _INBOX.p2 16\\r\\n0000000000000002\\r\\n";
    assert_eq!(first_record(&Nats::JetStream), record);
}

#[test]
fn mosquitto_is_read_packet_by_packet() {
    let input = [
        b"\x20\x02\x00\x00\x90\x03\x00\x01\x01\x32\x17\x00\x03a/b\x00\x07",
        ONE,
        b"\x30\x15\x00\x03a/c",
        TWO,
    ]
    .concat();
    check_reader(&Mosquitto::Qos1, ReadSelection::Live, &input, &[1, 2], "@\\x02\\x00\\x07");
}

#[test]
fn mosquitto_acknowledges_packets() {
    check_publisher(&Mosquitto::Qos1, b"\x20\x02\x00\x00\x40\x02\x00\x01\x40\x02\x00\x02", 2);
    let record = "2+\\x00\\x17metrics/docker/web0/net\\x00\\x010000000000000002";
    assert_eq!(first_record(&Mosquitto::Qos1), record);
}

#[test]
fn a_server_with_another_protocol_is_rejected() {
    let drivers: [&dyn SystemDriver; 4] =
        [&aklight(AklightMode::PerRecord), &Redis::Streams, &Nats::JetStream, &Mosquitto::Qos1];
    for driver in drivers {
        let input = b"HTTP/1.1 400 Bad Request\n\n\xff\xff\xff\xff\xff\xff\n";
        let mut publisher = driver.publisher(&load(), LoadShard::ALL);
        publisher.publish(&mut Vec::new());
        let found = publisher.parse(input, &mut Vec::new());
        assert!(found.is_err() || found.is_ok_and(|t| t.acknowledged == 0), "{}", driver.name());
    }
}
