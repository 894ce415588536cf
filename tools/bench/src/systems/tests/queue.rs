//! Tests the codecs of the work queues, and the worker's check that messages arrive in order.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use super::{ONE, TWO, acknowledged, aklight, check_publisher, feed_in_chunks, first_record};
use crate::load::record_number;
use crate::queue_consumer::QueueConsumer;
use crate::systems::SystemDriver;
use crate::systems::aklight::AklightMode;
use crate::systems::nats::Nats;
use crate::systems::rabbitmq::RabbitMq;
use crate::systems::redis::Redis;

/// Lets a worker request two messages and acknowledge them. `delivered` is the server's response with the messages, and
/// `confirmed` is its response to the acknowledgements. Returns the encoded acknowledgements.
fn work(
    driver: &dyn SystemDriver,
    delivered: &[u8],
    confirmed: &[u8],
    step: usize,
) -> anyhow::Result<String> {
    let mut worker = driver.queue().expect("a queue").worker();
    let (mut found, mut acks) = (Vec::new(), Vec::new());
    worker.request(2, &mut Vec::new());
    feed_in_chunks(delivered, step, |bytes| {
        assert!(!worker.is_idle(), "the last byte is missing");
        worker.parse(bytes, &mut acks, &mut |message| found.push(record_number(message.payload)))
    })?;
    assert!(worker.is_idle());
    assert_eq!(found, [Some(1), Some(2)]);
    worker.ack(&mut acks);
    feed_in_chunks(confirmed, step, |bytes| {
        assert!(!worker.is_idle(), "the confirmation is missing");
        worker.parse(bytes, &mut Vec::new(), &mut |_| panic!("a confirmation is no message"))
    })?;
    assert!(worker.is_idle());
    Ok(acks.escape_ascii().to_string())
}

fn check_worker(driver: &dyn SystemDriver, delivered: &[u8], confirmed: &[u8], acks: &[u8]) {
    for step in [1_000, 7, 1] {
        let found = work(driver, delivered, confirmed, step).expect("parsed");
        assert_eq!(found, acks.escape_ascii().to_string(), "{} by {step}", driver.name());
    }
}

fn tasks(second: &str) -> Vec<u8> {
    [b"TASK|work|17.1|1||", ONE, b"\nTASK|work|", second.as_bytes(), b"|g|", TWO, b"\nEND|2\n"]
        .concat()
}

#[test]
fn aklight_acks_only_consecutive_messages_as_a_range() {
    check_worker(
        &aklight(AklightMode::PerRecord),
        &tasks("18.1|1"),
        b"OK\n",
        b"DONE|work|17-18.1\n",
    );
    check_worker(
        &aklight(AklightMode::PerRecord),
        &tasks("19.1|1"),
        b"OK\n",
        b"DONE|work|17.1,19.1\n",
    );
}

#[test]
fn a_second_attempt_or_a_stale_receipt_is_an_error() {
    assert!(work(&aklight(AklightMode::PerRecord), &tasks("18.2|2"), b"OK\n", 7).is_err());
    assert!(
        work(&aklight(AklightMode::PerRecord), &tasks("18.1|1"), b"ERR|stale_receipt|gone\n", 7)
            .is_err()
    );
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
    assert!(work(&Redis::Streams, &delivered, b":2\r\n:1\r\n", 7).is_err());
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
    check_worker(&Nats::JetStream, &delivered, b"MSG _INBOX.c 2 0\r\n\r\n", acks);
    let timeout = b"HMSG _INBOX.m 1 16 16\r\nNATS/1.0 408\r\n\r\n\r\n";
    assert!(work(&Nats::JetStream, timeout, b"", 7).is_err());
}

/// The header frame of a persistent message of 16 bytes, and the beginning of its body frame.
const CONTENT: &[u8] =
    b"\x02\0\x01\0\0\0\x0f\0\x3c\0\0\0\0\0\0\0\0\0\x10\x10\0\x02\xce\x03\0\x01\0\0\0\x10";

fn amqp_ack(tag: u8, multiple: u8) -> Vec<u8> {
    [b"\x01\0\x01\0\0\0\x0d\0\x3c\0\x50\0\0\0\0\0\0\0".as_slice(), &[tag, multiple, 0xce]].concat()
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
fn rabbitmq_confirms_each_or_many() {
    check_publisher(&RabbitMq, &[amqp_ack(1, 0), amqp_ack(4, 1)].concat(), 4);
    let closed = b"\x01\0\x01\0\0\0\x06\0\x14\0\x28\x01\x94\xce".to_vec();
    for input in [amqp_ack(2, 0), [amqp_ack(2, 1), amqp_ack(2, 1)].concat(), closed] {
        assert!(acknowledged(&RabbitMq, 4, &input, 7).is_err(), "{}", input.escape_ascii());
    }
    let publish = b"\x01\0\x01\0\0\0\x0d\0\x3c\0\x28\0\0\0\x04work\0\xce".as_slice();
    let record = [publish, CONTENT, TWO, b"\xce"].concat();
    assert_eq!(first_record(&RabbitMq), record.escape_ascii().to_string());
}

/// Empties the queue of a fake broker, which delivers messages with these serial numbers.
fn drain(numbers: [u64; 3]) -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        let (socket, _) = listener.accept().expect("the worker connects");
        let tasks = numbers.map(|n| format!("TASK|work|{n}.1|1||{n:016x}\n")).concat() + "END|3\n";
        for (_, response) in BufReader::new(&socket).lines().zip([&tasks, "OK\n"]) {
            // The worker closes the connection after a wrong message.
            let _ = (&socket).write_all(response.as_bytes());
        }
    });
    QueueConsumer::connect(
        address,
        aklight(AklightMode::PerRecord).queue().expect("a queue").worker(),
    )?
    .drain(3)
}

#[test]
fn a_message_that_is_lost_repeated_or_early_is_an_error() {
    drain([0, 1, 2]).expect("in order");
    for numbers in [[0, 1, 3], [0, 1, 1], [0, 2, 1]] {
        assert!(drain(numbers).is_err(), "{numbers:?}");
    }
}
