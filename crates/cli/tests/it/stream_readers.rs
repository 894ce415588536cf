//! Tests of the commands and the client library while streams are created, emptied and deleted.

use aklight_client::{Client, Consumer, Producer};
use aklight_common::Pattern;
use aklight_testkit::http;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::support::{RunningProcess, TEST_TIMEOUT, TestBroker, aklight, error_of, try_http};

/// Creates the stream `logs`, and returns the id of its partition.
fn create_stream(broker: &TestBroker) -> u64 {
    let body = json!({ "name": "logs", "topics": ["logs/#"] }).to_string();
    let (status, body) = http::post(broker.process.http, "/streams", &body);
    assert_eq!(status, 201, "{body}");
    serde_json::from_str::<Value>(&body).expect("JSON")["partitions"][0]["id"]
        .as_u64()
        .expect("an id")
}

fn delete(broker: &TestBroker, path: &str) {
    let response = try_http(
        broker.process.http,
        &format!("DELETE {path} HTTP/1.1\r\n"),
        "",
    );
    let (status, body) = response.expect("a response");
    assert!(status < 300, "{path}: {status} {body}");
}

fn payloads(output: &str) -> Vec<Value> {
    let payload = |line: &str| serde_json::from_str::<Value>(line).expect("JSON")["payload"].take();
    output.lines().map(payload).collect()
}

#[test]
fn fetch_and_tail_begin_at_the_first_stored_offset_of_each_partition() {
    let broker = TestBroker::start();
    broker.cli(&["produce", "logs/a", "k", "older"]);
    let partition = create_stream(&broker);
    for payload in ["deleted", "newer"] {
        broker.cli(&["produce", "logs/a", "k", payload]);
    }

    delete(
        &broker,
        &format!("/streams/logs/records?partition={partition}&before=1"),
    );
    let fetch = |flag: &str| payloads(&broker.cli(&["fetch", "logs/#", "--output=json", flag]));
    assert_eq!(fetch("--max=9"), ["older", "newer"]);
    assert_eq!(fetch("--max=1"), ["older"]);
    assert_eq!(fetch("--last=1"), ["newer"]);
    assert_eq!(fetch(&format!("--partition={partition}")), ["newer"]);

    let error = error_of(&["fetch", "logs/#", "--offset=0", &broker.brokers]);
    assert!(error.contains("offset_out_of_range"), "{error}");

    let mut tail = RunningProcess::start(aklight(&[
        "tail",
        "logs/#",
        "--from-start",
        &broker.brokers,
    ]));
    tail.wait_for(&["older"]);
    tail.wait_for(&["newer"]);
    delete(&broker, "/streams/logs");
    broker.cli(&["produce", "logs/a", "k", "back in default"]);
    tail.wait_for(&["back in default"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn records_arrive_once_and_in_order_while_their_topic_moves_to_a_new_stream() {
    let broker = TestBroker::start();
    let persistent = Consumer::persistent(broker.config(), &["logs/#"])
        .await
        .expect("a consumer");
    let ephemeral = Consumer::ephemeral(broker.config(), &["logs/#"])
        .await
        .expect("a consumer");
    let producer = Producer::connect(broker.config())
        .await
        .expect("a producer");
    let (first_stored, wait_for_first) = tokio::sync::oneshot::channel();
    let sender = tokio::spawn(async move {
        let first = producer.send("logs/a", b"k", b"0").await.expect("stored");
        first_stored.send(()).expect("the test waits");
        let mut count = 1;
        let mut moved = 0;
        while moved < 10 {
            let stored = producer
                .send("logs/a", b"k", count.to_string().as_bytes())
                .await;
            moved += usize::from(stored.expect("stored").partition != first.partition);
            count += 1;
        }

        (0..count)
            .map(|number: u32| number.to_string())
            .collect::<Vec<_>>()
    });

    wait_for_first.await.expect("a record");
    create_stream(&broker);
    let sent = timeout(TEST_TIMEOUT, sender)
        .await
        .expect("in time")
        .expect("no panic");

    for mut consumer in [persistent, ephemeral] {
        for payload in &sent {
            let message = timeout(TEST_TIMEOUT, consumer.recv())
                .await
                .expect("in time");
            assert_eq!(&message.expect("a record").payload[..], payload.as_bytes());
        }
    }

    let mut client = Client::connect(broker.config()).await.expect("a broker");
    let stored = client
        .fetch_all(&Pattern::new("logs/#").expect("a pattern"))
        .await
        .expect("records");
    assert_eq!(
        stored
            .iter()
            .map(|message| String::from_utf8_lossy(&message.payload))
            .collect::<Vec<_>>(),
        sent
    );
}
