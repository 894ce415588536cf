//! Tests that each protocol parser returns the same result whether a response arrives all at once,
//! in chunks of seven bytes, or byte by byte. Also tests the worker's check that messages arrive in order.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;

use super::aklight::{Aklight, AklightMode};
use super::mosquitto::Mosquitto;
use super::nats::Nats;
use super::rabbitmq::RabbitMq;
use super::redis::Redis;
use super::{LoadShard, ReadSelection, SystemDriver};
use crate::queue_consumer::QueueConsumer;
use crate::record_generator::{RecordGenerator, record_number};

fn load() -> Arc<RecordGenerator> {
    Arc::new(RecordGenerator::new(4, 16).expect("a load"))
}

fn aklight(kind: AklightMode) -> Aklight {
    Aklight {
        kind,
        ..Aklight::new(Path::new("aklight"))
    }
}

/// Passes bytes to a parser as a connection does, adding `step` new bytes in each call. Bytes that
/// the parser does not consume are passed again.
fn feed_in_chunks(
    bytes: &[u8],
    step: usize,
    mut parse: impl FnMut(&[u8]) -> Result<usize>,
) -> Result<()> {
    let mut from = 0;
    let mut to = 0;
    while to < bytes.len() {
        to = (to + step).min(bytes.len());
        from += parse(&bytes[from..to])?;
    }
    assert_eq!(from, bytes.len(), "everything is consumed");
    Ok(())
}

/// Parses `input` as a reading connection does. Checks the serial number in each record's payload, and the requests
/// that the connection sends in response.
fn check_reader(
    driver: &dyn SystemDriver,
    selection: ReadSelection,
    input: &[u8],
    records: &[u64],
    requests: &str,
) {
    for step in [input.len(), 7, 1] {
        let mut codec = driver.read_codec(&load(), selection).expect("a codec");
        codec.start(&mut Vec::new());
        let mut found = Vec::new();
        let mut out = Vec::new();
        let result = feed_in_chunks(input, step, |bytes| {
            codec.parse(bytes, &mut out, &mut |record| {
                found.push(record_number(record.payload).expect("a payload of ours"));
            })
        });
        result.expect("parsed");
        assert!(codec.is_ready());
        assert_eq!(found, records, "{} by {step}", driver.name());
        assert_eq!(
            out.escape_ascii().to_string(),
            requests,
            "{} by {step}",
            driver.name()
        );
    }
}

/// Returns how many of `sent` records a response acknowledges.
fn count_acks(driver: &dyn SystemDriver, sent: u64, input: &[u8], step: usize) -> Result<u64> {
    let mut publisher = driver.publisher(&load(), LoadShard::ALL);
    let mut out = Vec::new();
    publisher.start(&mut out);
    for _ in 0..sent {
        publisher.publish(&mut out);
    }
    let mut count = 0;
    feed_in_chunks(input, step, |bytes| {
        publisher.parse(bytes, &mut out, &mut count)
    })?;
    assert!(publisher.is_ready());
    Ok(count)
}

fn check_publisher(driver: &dyn SystemDriver, input: &[u8], records: u64) {
    for step in [input.len(), 7, 1] {
        let count = count_acks(driver, records, input, step).expect("parsed");
        assert_eq!(count, records, "{} by {step}", driver.name());
    }
}

fn first_record(driver: &dyn SystemDriver) -> String {
    let mut out = Vec::new();
    driver
        .publisher(&load(), LoadShard { first: 2, step: 3 })
        .publish(&mut out);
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
    check_reader(
        &aklight(AklightMode::PerRecord),
        ReadSelection::Live,
        &input,
        &[1, 2],
        "",
    );
}

#[test]
fn aklight_is_fetched_until_no_partition_advances() {
    let input = [
        b"MESSAGE|t|0|0||",
        ONE,
        b"\nEND|1|0:1,1:0\nEND|0|0:1\nEND|0|1:0\n",
    ]
    .concat();
    let requests = "FETCH|metrics/#|1|0|10000|0\\nFETCH|metrics/#|0|1|10000|0\\n";
    check_reader(
        &aklight(AklightMode::PerRecord),
        ReadSelection::All,
        &input,
        &[1],
        requests,
    );
}

#[test]
fn aklight_acks_per_record_or_cumulatively() {
    let acks = b"ACK|metrics/docker/web0/cpu|7|0\nACK|metrics/docker/web0/mem|3|1\n\
                ACK|metrics/docker/web0/net|8|0\n";
    check_publisher(&aklight(AklightMode::PerRecord), acks, 3);
    check_publisher(
        &aklight(AklightMode::Cumulative),
        b"OK\nACKS|2\nACKS|1\n",
        3,
    );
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
        let found = count_acks(&aklight(AklightMode::PerRecord), 2, input, input.len());
        assert!(found.is_err(), "{}", input.escape_ascii());
    }
    let many = count_acks(&aklight(AklightMode::Cumulative), 2, b"OK\nACKS|3\n", 11);
    assert!(many.is_err(), "three of two");
}

#[test]
fn redis_streams_are_read_from_their_last_ids() {
    let entry = |id: &str, payload: &[u8]| {
        [
            format!("*2\r\n$3\r\n{id}\r\n*2\r\n$1\r\np\r\n$16\r\n").as_bytes(),
            payload,
            b"\r\n",
        ]
        .concat()
    };
    let input = [
        b"*2\r\n".to_vec(),
        entry("7-0", ONE),
        entry("7-1", TWO),
        b"*0\r\n".to_vec(),
    ];
    let requests = "*6\\r\\n$6\\r\\nXRANGE\\r\\n$23\\r\\nmetrics/docker/web0/net\\r\\n$4\\r\\n(7-1\\r\\n\
                 $1\\r\\n+\\r\\n$5\\r\\nCOUNT\\r\\n$4\\r\\n1000\\r\\n";
    check_reader(
        &Redis::Streams,
        ReadSelection::Topic(2),
        &input.concat(),
        &[1, 2],
        requests,
    );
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
fn redis_pubsub_messages_are_parsed() {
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
    check_publisher(
        &Redis::Streams,
        b"$15\r\n1764172800123-0\r\n$15\r\n1764172800123-1\r\n",
        2,
    );
    check_publisher(&Redis::PubSub, b":0\r\n:12\r\n", 2);
    let rejected = count_acks(&Redis::Streams, 1, b"-OOM command not allowed\r\n", 100);
    assert!(rejected.is_err());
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
    check_reader(
        &Nats::JetStream,
        ReadSelection::Live,
        &input,
        &[1, 2],
        "PONG\\r\\n",
    );
    check_reader(
        &Nats::Core,
        ReadSelection::Live,
        &input[..input.len() - 54],
        &[1],
        "PONG\\r\\n",
    );
}

#[test]
fn nats_pub_acks_are_counted() {
    let input = b"PONG\r\nMSG _INBOX.p0 1 26\r\n{\"stream\":\"BENCH\",\"seq\":1}\r\n\
                 MSG _INBOX.p0 1 26\r\n{\"stream\":\"BENCH\",\"seq\":2}\r\n";
    check_publisher(&Nats::JetStream, input, 2);
    let no_responders = b"HMSG _INBOX.p0 1 16 16\r\nNATS/1.0 503\r\n\r\n\r\n";
    assert!(count_acks(&Nats::JetStream, 1, no_responders, no_responders.len()).is_err());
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
    check_reader(
        &Mosquitto::Qos1,
        ReadSelection::Live,
        &input,
        &[1, 2],
        "@\\x02\\x00\\x07",
    );
}

#[test]
fn mosquitto_acknowledges_packets() {
    check_publisher(
        &Mosquitto::Qos1,
        b"\x20\x02\x00\x00\x40\x02\x00\x01\x40\x02\x00\x02",
        2,
    );
    let record = "2+\\x00\\x17metrics/docker/web0/net\\x00\\x010000000000000002";
    assert_eq!(first_record(&Mosquitto::Qos1), record);
}

#[test]
fn a_server_with_another_protocol_is_rejected() {
    let drivers: [&dyn SystemDriver; 4] = [
        &aklight(AklightMode::PerRecord),
        &Redis::Streams,
        &Nats::JetStream,
        &Mosquitto::Qos1,
    ];
    for driver in drivers {
        let input = b"HTTP/1.1 400 Bad Request\n\n\xff\xff\xff\xff\xff\xff\n";
        let mut publisher = driver.publisher(&load(), LoadShard::ALL);
        publisher.publish(&mut Vec::new());
        let mut acked = 0;
        let found = publisher.parse(input, &mut Vec::new(), &mut acked);
        assert!(found.is_err() || acked == 0, "{}", driver.name());
    }
}

/// Lets a worker request two messages and acknowledge them. `delivered` is the server's response with the messages, and
/// `confirmed` is its response to the acknowledgements. Returns the encoded acknowledgements.
fn run_worker(
    driver: &dyn SystemDriver,
    delivered: &[u8],
    confirmed: &[u8],
    step: usize,
) -> Result<String> {
    let mut worker = driver.queue().expect("a queue").worker();
    let mut found = Vec::new();
    let mut acks = Vec::new();
    worker.request(2, &mut Vec::new());
    feed_in_chunks(delivered, step, |bytes| {
        assert!(!worker.is_idle(), "the last byte is missing");
        worker.parse(bytes, &mut acks, &mut |message| {
            found.push(record_number(message.payload))
        })
    })?;
    assert!(worker.is_idle());
    assert_eq!(found, [Some(1), Some(2)]);

    worker.ack(&mut acks);
    feed_in_chunks(confirmed, step, |bytes| {
        assert!(!worker.is_idle(), "the confirmation is missing");
        worker.parse(bytes, &mut Vec::new(), &mut |_| {
            panic!("a confirmation is no message")
        })
    })?;
    assert!(worker.is_idle());
    Ok(acks.escape_ascii().to_string())
}

fn check_worker(driver: &dyn SystemDriver, delivered: &[u8], confirmed: &[u8], acks: &[u8]) {
    for step in [1_000, 7, 1] {
        let found = run_worker(driver, delivered, confirmed, step).expect("parsed");
        assert_eq!(
            found,
            acks.escape_ascii().to_string(),
            "{} by {step}",
            driver.name()
        );
    }
}

fn tasks(second: &str) -> Vec<u8> {
    [
        b"TASK|work|17.1|1||",
        ONE,
        b"\nTASK|work|",
        second.as_bytes(),
        b"|g|",
        TWO,
        b"\nEND|2\n",
    ]
    .concat()
}

#[test]
fn aklight_acks_only_consecutive_messages_as_a_range() {
    let driver = aklight(AklightMode::PerRecord);
    check_worker(&driver, &tasks("18.1|1"), b"OK\n", b"DONE|work|17-18.1\n");
    check_worker(&driver, &tasks("19.1|1"), b"OK\n", b"DONE|work|17.1,19.1\n");
}

#[test]
fn a_second_attempt_or_a_stale_receipt_is_an_error() {
    let driver = aklight(AklightMode::PerRecord);
    assert!(run_worker(&driver, &tasks("18.2|2"), b"OK\n", 7).is_err());
    assert!(run_worker(&driver, &tasks("18.1|1"), b"ERR|stale_receipt|gone\n", 7).is_err());
}

#[test]
fn redis_must_acknowledge_and_delete_each_message() {
    let delivered = [
        b"*1\r\n*2\r\n$4\r\nwork\r\n*2\r\n*2\r\n$3\r\n7-0\r\n*2\r\n$1\r\np\r\n$16\r\n",
        ONE,
        b"\r\n*2\r\n$3\r\n7-1\r\n*2\r\n$1\r\np\r\n$16\r\n",
        TWO,
        b"\r\n",
    ]
    .concat();
    let acks = b"*5\r\n$4\r\nXACK\r\n$4\r\nwork\r\n$7\r\nworkers\r\n$3\r\n7-0\r\n$3\r\n7-1\r\n\
                   *4\r\n$4\r\nXDEL\r\n$4\r\nwork\r\n$3\r\n7-0\r\n$3\r\n7-1\r\n";
    check_worker(&Redis::Streams, &delivered, b":2\r\n:2\r\n", acks);
    assert!(run_worker(&Redis::Streams, &delivered, b":2\r\n:1\r\n", 7).is_err());
}

#[test]
fn nats_confirms_the_last_acknowledgement_of_a_batch() {
    let delivered = [
        b"MSG work 1 $JS.ACK.a 16\r\n",
        ONE,
        b"\r\nHMSG work 1 $JS.ACK.b 12 28\r\nNATS/1.0\r\n\r\n",
        TWO,
        b"\r\n",
    ]
    .concat();
    let acks = b"PUB $JS.ACK.a 0\r\n\r\nPUB $JS.ACK.b _INBOX.c 0\r\n\r\n";
    check_worker(
        &Nats::JetStream,
        &delivered,
        b"MSG _INBOX.c 2 0\r\n\r\n",
        acks,
    );
    let timeout = b"HMSG _INBOX.m 1 16 16\r\nNATS/1.0 408\r\n\r\n\r\n";
    assert!(run_worker(&Nats::JetStream, timeout, b"", 7).is_err());
}

/// The header frame of a persistent message of 16 bytes, and the beginning of its body frame.
const CONTENT: &[u8] =
    b"\x02\0\x01\0\0\0\x0f\0\x3c\0\0\0\0\0\0\0\0\0\x10\x10\0\x02\xce\x03\0\x01\0\0\0\x10";

fn amqp_ack(tag: u8, multiple: u8) -> Vec<u8> {
    [
        b"\x01\0\x01\0\0\0\x0d\0\x3c\0\x50\0\0\0\0\0\0\0".as_slice(),
        &[tag, multiple, 0xce],
    ]
    .concat()
}

#[test]
fn rabbitmq_acks_a_batch_by_its_last_tag() {
    let delivery = |tag: u8, payload| {
        let head = b"\x01\0\x01\0\0\0\x15\0\x3c\0\x3c\x01b\0\0\0\0\0\0\0".as_slice();
        [head, &[tag], b"\0\0\x04work\xce", CONTENT, payload, b"\xce"].concat()
    };
    let consuming = b"\x01\0\x01\0\0\0\x06\0\x3c\0\x15\x01b\xce".to_vec();
    let delivered = [consuming, delivery(8, ONE), delivery(9, TWO)].concat();
    check_worker(&RabbitMq, &delivered, b"", &amqp_ack(9, 1));
}

#[test]
fn rabbitmq_confirms_single_or_multiple_messages() {
    check_publisher(&RabbitMq, &[amqp_ack(1, 0), amqp_ack(4, 1)].concat(), 4);
    let closed = b"\x01\0\x01\0\0\0\x06\0\x14\0\x28\x01\x94\xce".to_vec();
    for input in [
        amqp_ack(2, 0),
        [amqp_ack(2, 1), amqp_ack(2, 1)].concat(),
        closed,
    ] {
        assert!(
            count_acks(&RabbitMq, 4, &input, 7).is_err(),
            "{}",
            input.escape_ascii()
        );
    }

    let publish = b"\x01\0\x01\0\0\0\x0d\0\x3c\0\x28\0\0\0\x04work\0\xce".as_slice();
    let record = [publish, CONTENT, TWO, b"\xce"].concat();
    assert_eq!(first_record(&RabbitMq), record.escape_ascii().to_string());
}

/// Empties the queue of a fake broker, which delivers messages with these serial numbers.
fn drain(numbers: [u64; 3]) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        let (socket, _) = listener.accept().expect("the worker connects");
        let tasks = numbers
            .map(|number| format!("TASK|work|{number}.1|1||{number:016x}\n"))
            .concat()
            + "END|3\n";
        for (_, response) in BufReader::new(&socket).lines().zip([&tasks, "OK\n"]) {
            // The worker closes the connection after a wrong message.
            let _ = (&socket).write_all(response.as_bytes());
        }
    });

    let worker = aklight(AklightMode::PerRecord)
        .queue()
        .expect("a queue")
        .worker();
    QueueConsumer::connect(address, worker)?.drain(3)
}

#[test]
fn a_lost_duplicated_or_reordered_message_is_an_error() {
    drain([0, 1, 2]).expect("in order");
    for numbers in [[0, 1, 3], [0, 1, 1], [0, 2, 1]] {
        assert!(drain(numbers).is_err(), "{numbers:?}");
    }
}
