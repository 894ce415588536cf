//! Tests the async clients with a broker that misbehaves.

use std::time::Duration;

use aklight_client::{
    Client, ClientError, Consumer, ConsumerEvent, ConsumerMode, FetchRequest, Message, Producer,
    ProducerRecord,
};
use aklight_common::clock::SystemClock;
use aklight_common::limits::SEQUENCE_WINDOW;
use aklight_common::{Offset, PartitionId, Pattern, Topic};
use aklight_protocol::wire::ErrorCode;
use aklight_testkit::fake_broker::{FakeBroker, FaultPlan};
use aklight_testkit::{TIMEOUT, until};
use tokio::time::timeout;

use crate::{SHORT_TIMEOUT, config};

fn pattern(text: &str) -> Pattern {
    Pattern::new(text).expect("a pattern")
}

/// Returns the next record. Skips other events, but fails if the broker rejects something.
async fn next_message(consumer: &mut Consumer) -> Message {
    let wait = async {
        loop {
            match consumer.next().await.expect("the task runs") {
                ConsumerEvent::Message(message) => return message,
                ConsumerEvent::Rejected(error) => panic!("rejected: {error}"),
                _ => {}
            }
        }
    };
    timeout(TIMEOUT, wait).await.expect("a record in time")
}

async fn next_payloads(consumer: &mut Consumer, count: usize) -> Vec<String> {
    let mut payloads = Vec::new();
    for _ in 0..count {
        let message = next_message(consumer).await;
        payloads.push(String::from_utf8(message.payload.to_vec()).expect("text"));
    }
    payloads
}

async fn wait_connected(consumer: &mut Consumer) -> (String, Vec<(PartitionId, Offset)>) {
    let wait = async {
        loop {
            let event = consumer.next().await.expect("the task runs");
            if let ConsumerEvent::Connected { broker, positions } = event {
                return (broker, positions);
            }
        }
    };
    timeout(TIMEOUT, wait).await.expect("connected in time")
}

#[tokio::test]
async fn every_request_returns_owned_values() {
    let faults = FaultPlan {
        chunk: Some(3),
        ..FaultPlan::default()
    };
    let broker = FakeBroker::start(vec![faults]);
    let mut client = Client::connect(config(&[broker.name()]))
        .await
        .expect("connected");
    assert_eq!(client.broker(), broker.name());

    let stored = client
        .produce("metrics/a", b"k", b"one|\n")
        .await
        .expect("stored");
    assert_eq!(
        (stored.partition, stored.offset),
        (PartitionId(0), Offset(0))
    );

    let record = ProducerRecord {
        topic: "metrics/a",
        key: b"",
        payload: b"x",
    };
    let records = vec![record; 500];
    let results = client.produce_all(&records).await.expect("replied");
    let offsets: Vec<u64> = results
        .iter()
        .map(|a| a.as_ref().expect("stored").offset.0)
        .collect();
    assert_eq!(offsets, (1..=500).collect::<Vec<_>>());

    let request = FetchRequest {
        pattern: pattern("metrics/+"),
        offset: Offset(0),
        partition: Some(PartitionId(0)),
        max: 2,
        wait_ms: 0,
    };
    let fetched = client.fetch(&request).await.expect("fetched");
    assert_eq!(fetched.messages.len(), 2);
    assert_eq!(&*fetched.messages[0].payload, b"one|\n");
    assert_eq!(&*fetched.messages[0].key, b"k");
    assert_eq!(fetched.next, [(PartitionId(0), Offset(2))]);
    assert_eq!(
        client.last(&pattern("#")).await.expect("last")[0].offset,
        Offset(500)
    );

    let topics = client.topics(&pattern("#")).await.expect("topics");
    assert_eq!(
        (topics[0].topic.as_str(), topics[0].records),
        ("metrics/a", 3)
    );

    let cluster = client.cluster().await.expect("cluster");
    assert_eq!((cluster.brokers.len(), cluster.partitions.len()), (1, 2));
    assert_eq!(cluster.partitions[0].end, Offset(501));
    client.ping().await.expect("pong");
    client.quit().await.expect("bye");
}

#[tokio::test]
async fn a_rejection_leaves_the_connection_usable() {
    let broker = FakeBroker::start(vec![]);
    let mut client = Client::connect(config(&[broker.name()]))
        .await
        .expect("connected");
    match client.produce("a//b", b"", b"x").await {
        Err(ClientError::Rejected(error)) => assert_eq!(error.code, ErrorCode::BadTopic),
        other => panic!("{other:?}"),
    }
    client.ping().await.expect("pong");
}

#[tokio::test]
async fn without_a_broker_the_error_suggests_a_remedy() {
    let stopped = FakeBroker::start(vec![]);
    let name = stopped.name();
    stopped.stop();
    let error = Client::connect(config(std::slice::from_ref(&name)))
        .await
        .expect_err("no broker");
    assert_eq!(
        error.to_string(),
        format!(
            "no broker responds at {name} (connection refused): is one running, and is this its address?"
        )
    );

    let second = FakeBroker::start(vec![]);
    let client = Client::connect(config(&[name, second.name()]))
        .await
        .expect("the second");
    assert_eq!(client.broker(), second.name());
}

#[tokio::test]
async fn an_unresponsive_broker_times_out() {
    let unresponsive = FakeBroker::start(vec![FaultPlan {
        unresponsive: true,
        ..FaultPlan::default()
    }]);
    let mut config = config(&[unresponsive.name()]);
    config.handshake_timeout = Duration::from_millis(80);
    let error = Client::connect(config).await.expect_err("silent");
    assert!(
        error.to_string().contains("did not respond within 80ms"),
        "{error}"
    );
}

#[tokio::test]
async fn a_producer_loses_and_duplicates_nothing_over_many_connections() {
    for drop_last_reply in [false, true] {
        let faults = |n| FaultPlan {
            drop_after: Some(n),
            drop_last_reply,
            ..FaultPlan::default()
        };
        let broker = FakeBroker::start([1, 30, 400, 2, 999].map(faults).to_vec());
        let producer = Producer::open(config(&[broker.name()]), 1, SystemClock::shared());

        let mut handles = Vec::new();
        // The test sends more records than may be unacknowledged at a time (`SEQUENCE_WINDOW`), to check that `enqueue`
        // waits instead of exceeding this limit.
        for n in 1..=SEQUENCE_WINDOW + 1000 {
            let handle = producer
                .enqueue("metrics/a", b"", n.to_string().as_bytes())
                .await;
            assert_eq!(handle.sequence(), n);
            assert!(producer.unacked() as u64 <= SEQUENCE_WINDOW);
            handles.push(handle);
        }

        for (n, handle) in handles.into_iter().enumerate() {
            let result = timeout(TIMEOUT, handle.wait()).await;
            let stored = result.expect("in time").expect("stored");
            let index = usize::try_from(stored.offset.0).expect("small");
            let record = broker.lock().partitions[stored.partition.0 as usize][index].clone();
            assert_eq!(record.payload, (n + 1).to_string().as_bytes());
        }

        let state = broker.lock();
        let total: usize = state.partitions.iter().map(Vec::len).sum();
        assert_eq!(total as u64, SEQUENCE_WINDOW + 1000);
        for partition in &state.partitions {
            assert!(partition.is_sorted_by_key(|record| record.sequence));
        }
        assert!(state.connections >= 6, "{}", state.connections);
    }
}

#[tokio::test]
async fn a_producer_reports_rejections_and_its_shutdown() {
    let rejections = vec![(1, ErrorCode::Busy), (2, ErrorCode::Forbidden)];
    let broker = FakeBroker::start(vec![FaultPlan {
        rejections,
        ..FaultPlan::default()
    }]);
    let producer = Producer::open(config(&[broker.name()]), 1, SystemClock::shared());
    producer
        .send("a", b"", b"busy, then stored")
        .await
        .expect("stored");

    let error = producer.send("a", b"", b"x").await.expect_err("refused");
    assert_eq!(
        (error.code(), error.is_retryable()),
        (Some(ErrorCode::Forbidden), false)
    );

    let error = producer.send("a/+", b"", b"x").await.expect_err("no topic");
    assert_eq!(error.code(), Some(ErrorCode::BadTopic));
    broker.stop();
    let handle = producer.enqueue("a", b"", b"x").await;
    drop(producer);

    let error = handle.wait().await.expect_err("closed");
    assert!(
        matches!(error, ClientError::Closed) && error.is_retryable(),
        "{error}"
    );
}

#[tokio::test]
async fn a_persistent_consumer_resumes_after_its_last_ack() {
    let broker = FakeBroker::start(vec![]);
    let open = || {
        Consumer::open(
            config(&[broker.name()]),
            ConsumerMode::Persistent,
            vec![pattern("metrics/#")],
        )
    };
    let mut first = open();
    wait_connected(&mut first).await;
    for n in 0..10 {
        broker.append("metrics/a", &format!("r{n}"), 0);
        broker.append("other", "unmatched", 0);
    }

    assert_eq!(
        next_payloads(&mut first, 5).await,
        ["r0", "r1", "r2", "r3", "r4"]
    );

    let topic = Topic::new("metrics/a").expect("a topic");
    first.ack(&topic, Offset(4), PartitionId(0));
    first.ack(&topic, Offset(8), PartitionId(0));
    until("the ack is durable", || {
        first.acknowledged().get(&PartitionId(0)) == Some(&Offset(8))
    })
    .await;

    // This record is acknowledged just before closing, and `close` must still send the
    // acknowledgement.
    first.ack(&topic, Offset(10), PartitionId(0));
    assert!(first.close().await, "everything acknowledged is durable");
    assert_eq!(broker.lock().positions["client1"][&0], 11);
    assert_eq!(broker.lock().lines.last().map(String::as_str), Some("QUIT"));

    let mut second = open();
    let (_, positions) = wait_connected(&mut second).await;
    assert_eq!(positions[0], (PartitionId(0), Offset(11)));
    assert_eq!(
        next_payloads(&mut second, 4).await,
        ["r6", "r7", "r8", "r9"]
    );
}

#[tokio::test]
async fn a_persistent_consumer_sees_each_record_once_over_reconnections() {
    let broker = FakeBroker::start(vec![FaultPlan {
        chunk: Some(5),
        ..FaultPlan::default()
    }]);
    let patterns = vec![pattern("metrics/a"), pattern("metrics/#")];
    let mut consumer = Consumer::open(config(&[broker.name()]), ConsumerMode::Persistent, patterns);
    wait_connected(&mut consumer).await;

    let topic = Topic::new("metrics/a").expect("a topic");
    let mut expected = Vec::new();
    let mut actual = Vec::new();
    for round in 0..6 {
        until("the consumer reconnects", || {
            broker.lock().connections as u64 > round
        })
        .await;
        for n in 0..20 {
            let payload = format!("{round}.{n}");
            broker.append(
                if n % 2 == 0 { "metrics/a" } else { "metrics/b" },
                &payload,
                n % 2,
            );
            expected.push(payload);
        }

        broker.disconnect_all(false);
        actual.extend(next_payloads(&mut consumer, 20).await);
        // The subscription must not deliver a record twice after a reconnection, even if the record was not
        // acknowledged. To test this, most records stay unacknowledged. Every other round acknowledges only its first
        // record in partition 0.
        if round % 2 == 1 {
            consumer.ack(&topic, Offset(10 * round), PartitionId(0));
        }
    }

    broker.append("metrics/a", "last", 0);
    assert_eq!(
        next_payloads(&mut consumer, 1).await,
        ["last"],
        "no duplicates"
    );

    actual.sort_unstable();
    expected.sort_unstable();
    assert_eq!(actual, expected);
    assert!(broker.lock().connections >= 6);
}

#[tokio::test]
async fn an_acknowledgement_lost_with_its_connection_is_sent_again_before_anything_else() {
    let broker = FakeBroker::start(vec![FaultPlan {
        lose_ack: true,
        ..FaultPlan::default()
    }]);
    let mut consumer = Consumer::open(
        config(&[broker.name()]),
        ConsumerMode::Persistent,
        vec![Pattern::all()],
    );
    wait_connected(&mut consumer).await;
    broker.append("a", "0", 0);
    broker.append("a", "1", 0);

    let first = next_message(&mut consumer).await;
    assert_eq!(next_message(&mut consumer).await.offset, Offset(1));
    consumer.ack(&first.topic, first.offset, first.partition);
    wait_connected(&mut consumer).await;
    broker.append("a", "2", 0);

    // The broker sends record "1" again, because it is not acknowledged. The subscription drops it,
    // because the caller already has it.
    assert_eq!(next_payloads(&mut consumer, 1).await, ["2"]);
    assert_eq!(
        consumer.acknowledged().get(&PartitionId(0)),
        Some(&Offset(0))
    );

    let state = broker.lock();
    let position_of = |start: &str| state.lines.iter().rposition(|line| line.starts_with(start));
    assert!(
        position_of("REGISTER_CONSUMER") < position_of("ACK|a|0|0")
            && position_of("ACK|a|0|0") < position_of("SUBSCRIBE")
    );
}

#[tokio::test]
async fn an_early_record_does_not_acknowledge_another_pattern() {
    let broker = FakeBroker::start(vec![]);
    broker
        .lock()
        .positions
        .insert("client1".to_owned(), [(0, 0), (1, 0)].into());
    broker.append("b", "older", 0);
    broker.append("a", "early", 0);

    let patterns = vec![pattern("a"), pattern("b")];
    let mut consumer = Consumer::open(config(&[broker.name()]), ConsumerMode::Persistent, patterns);
    let first = next_message(&mut consumer).await;
    assert_eq!(
        &*first.payload, b"early",
        "the patterns are subscribed in order"
    );

    consumer.ack(&first.topic, first.offset, first.partition);
    // Wait until the fake broker has received the subscription to `b`. Otherwise it would send the
    // record "later" before the record "older".
    until("b is subscribed", || {
        broker.lock().lines.iter().any(|line| line == "SUBSCRIBE|b")
    })
    .await;
    broker.append("a", "later", 0);
    assert_eq!(next_payloads(&mut consumer, 1).await, ["older"]);

    let last = next_message(&mut consumer).await;
    assert_eq!(&*last.payload, b"later");
    consumer.ack(&last.topic, last.offset, last.partition);
    assert!(consumer.close().await);

    let state = broker.lock();
    let acks: Vec<&String> = state
        .lines
        .iter()
        .filter(|l| l.starts_with("ACK"))
        .collect();
    assert_eq!(acks, ["ACK|a|2|0"]);
}

#[tokio::test]
async fn a_live_subscription_fetches_what_it_missed() {
    let broker = FakeBroker::start(vec![]);
    broker.append("metrics/a", "before subscribing", 0);
    let mut live = Consumer::open(
        config(&[broker.name()]),
        ConsumerMode::Ephemeral,
        vec![pattern("metrics/#")],
    );
    wait_connected(&mut live).await;
    broker.append("metrics/a", "pushed", 0);
    assert_eq!(next_payloads(&mut live, 1).await, ["pushed"]);

    broker.disconnect_all(true);
    // While the client is disconnected, the test stores more records than one FETCH returns, in both partitions. This
    // forces the client to fetch several times to catch up.
    for n in 0..700 {
        broker.append("metrics/a", &format!("gap {n}"), 0);
        broker.append("other", "unmatched", 1);
    }

    broker.append("metrics/b", "in the other partition", 1);
    broker.lock().closed = false;
    let missed = next_payloads(&mut live, 701).await;
    let expected: Vec<String> = (0..700).map(|n| format!("gap {n}")).collect();
    assert_eq!(missed[..700], expected);
    assert_eq!(missed[700], "in the other partition");

    broker.append("metrics/a", "pushed again", 0);
    assert_eq!(next_payloads(&mut live, 1).await, ["pushed again"]);
    // After reconnecting, the client fetches the missed records before it sends SUBSCRIBE. It then fetches again, to
    // get any records that were stored between the first fetch and the SUBSCRIBE.
    until("a FETCH after the second SUBSCRIBE", || {
        let state = broker.lock();
        let mut kinds = state.lines.iter().filter_map(|line| line.split('|').next());
        kinds.find(|kind| *kind == "SUBSCRIBE").expect("the first");
        let before = kinds.by_ref().take_while(|kind| *kind != "SUBSCRIBE");
        before.filter(|kind| *kind == "FETCH").count() >= 4 && kinds.any(|kind| kind == "FETCH")
    })
    .await;
}

#[tokio::test]
async fn a_live_subscription_follows_the_streams_that_changed_while_it_was_disconnected() {
    let broker = FakeBroker::start(vec![]);
    broker.append("a", "before subscribing", 4);
    broker.append("a", "deleted", 5);
    let mut live = Consumer::open(
        config(&[broker.name()]),
        ConsumerMode::Ephemeral,
        vec![pattern("a")],
    );
    wait_connected(&mut live).await;
    broker.disconnect_all(true);
    broker.lock().partitions[5].clear();
    broker.append("a", "in a known partition", 4);
    broker.append("a", "in a new partition", 9);
    broker.lock().closed = false;
    assert_eq!(
        next_payloads(&mut live, 2).await,
        ["in a known partition", "in a new partition"]
    );

    broker.append("a", "pushed", 9);
    assert_eq!(next_payloads(&mut live, 1).await, ["pushed"]);

    let mut client = Client::connect(config(&[broker.name()]))
        .await
        .expect("connected");
    let page = client
        .fetch_page(&pattern("a"), PartitionId(5), Offset(0), 1)
        .await;
    assert_eq!(
        page.expect("a deleted partition has ended"),
        (Vec::new(), Offset(u64::MAX))
    );
}

#[tokio::test]
async fn a_live_subscription_under_load_misses_and_duplicates_nothing() {
    let broker = std::sync::Arc::new(FakeBroker::start(vec![]));
    let patterns = vec![pattern("metrics/a"), pattern("metrics/#")];
    let mut live = Consumer::open(config(&[broker.name()]), ConsumerMode::Ephemeral, patterns);
    wait_connected(&mut live).await;
    const RECORDS: usize = 4000;

    let writer = {
        let broker = std::sync::Arc::clone(&broker);
        std::thread::spawn(move || {
            for n in 0..RECORDS {
                let topic = if n % 3 == 0 { "metrics/a" } else { "metrics/b" };
                broker.append(topic, &n.to_string(), 0);
                if n % 500 == 499 {
                    broker.disconnect_all(false);
                }
                if n % 50 == 0 {
                    // The pause slows the writer down, so that the client reconnects while records are stored.
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        })
    };

    let received = next_payloads(&mut live, RECORDS).await;
    let mut actual: Vec<usize> = received
        .iter()
        .map(|payload| payload.parse().expect("a number"))
        .collect();
    writer.join().expect("written");
    broker.append("metrics/a", "last", 0);
    assert_eq!(next_payloads(&mut live, 1).await, ["last"], "no duplicates");
    actual.sort_unstable();
    assert_eq!(actual, (0..RECORDS).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_subscription_fails_over_and_reports_it() {
    let first = FakeBroker::start(vec![]);
    let second = FakeBroker::start(vec![]);
    let brokers = [first.name(), second.name()];
    let mut live = Consumer::open(
        config(&brokers),
        ConsumerMode::Ephemeral,
        vec![Pattern::all()],
    );
    assert_eq!(wait_connected(&mut live).await.0, first.name());

    first.stop();
    match live.next().await {
        Some(ConsumerEvent::Disconnected { reason, .. }) => {
            assert!(
                reason.to_string().contains("closed") || reason.to_string().contains("reset"),
                "{reason}"
            );
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(wait_connected(&mut live).await.0, second.name());
}

#[tokio::test]
async fn a_rejected_ack_is_reported_and_is_not_durable() {
    let broker = FakeBroker::start(vec![]);
    let mut consumer = Consumer::open(
        config(&[broker.name()]),
        ConsumerMode::Persistent,
        vec![Pattern::all()],
    );
    wait_connected(&mut consumer).await;
    consumer.ack(
        &Topic::new("a").expect("a topic"),
        Offset(1),
        PartitionId(99),
    );
    match timeout(TIMEOUT, consumer.next()).await.expect("in time") {
        Some(ConsumerEvent::Rejected(error)) => assert_eq!(error.code, ErrorCode::BadNumber),
        other => panic!("{other:?}"),
    }

    assert!(consumer.acknowledged().is_empty());
    broker.append("a", "after the rejection", 0);
    assert_eq!(
        next_payloads(&mut consumer, 1).await,
        ["after the rejection"]
    );
}

#[tokio::test]
async fn an_idle_connection_is_kept_while_health_checks_succeed() {
    let broker = FakeBroker::start(vec![]);
    let unresponsive = FakeBroker::start(vec![FaultPlan {
        unresponsive: true,
        ..FaultPlan::default()
    }]);
    let mut config = config(&[unresponsive.name(), broker.name()]);
    config.handshake_timeout = SHORT_TIMEOUT;
    config.request_timeout = SHORT_TIMEOUT;

    let mut live = Consumer::open(config, ConsumerMode::Ephemeral, vec![Pattern::all()]);
    assert_eq!(wait_connected(&mut live).await.0, broker.name());
    // On an idle connection, the client sends CLUSTER to check that the broker is alive. This broker responds, so the
    // client must keep the connection and not subscribe again.
    until("a health check on an idle connection", || {
        broker
            .lock()
            .lines
            .iter()
            .filter(|line| *line == "CLUSTER")
            .count()
            > 2
    })
    .await;
    assert_eq!(
        broker
            .lock()
            .lines
            .iter()
            .filter(|l| l.starts_with("SUBSCRIBE"))
            .count(),
        1
    );
    broker.append("a", "after idling", 0);
    assert_eq!(next_payloads(&mut live, 1).await, ["after idling"]);
}

#[tokio::test]
async fn a_consumer_fails_over_from_a_partitioned_broker() {
    for mode in [ConsumerMode::Ephemeral, ConsumerMode::Persistent] {
        let first = FakeBroker::start(vec![]);
        let second = FakeBroker::start(vec![]);
        let mut config = config(&[first.name(), second.name()]);
        config.request_timeout = SHORT_TIMEOUT;
        let mut live = Consumer::open(config, mode, vec![Pattern::all()]);
        assert_eq!(wait_connected(&mut live).await.0, first.name());
        first.lock().isolated = true;
        assert_eq!(wait_connected(&mut live).await.0, second.name());
        second.append("a", "after failover", 0);
        assert_eq!(next_payloads(&mut live, 1).await, ["after failover"]);
    }
}

#[tokio::test]
async fn a_registration_without_a_leader_fails_over() {
    let partitioned = FakeBroker::start(vec![]);
    partitioned.lock().isolated = true;
    let other = FakeBroker::start(vec![]);
    let brokers = [partitioned.name(), other.name()];
    let mut live = Consumer::open(
        config(&brokers),
        ConsumerMode::Persistent,
        vec![Pattern::all()],
    );
    match live.next().await {
        Some(ConsumerEvent::Disconnected { reason, .. }) => {
            assert!(reason.to_string().contains("no leader"), "{reason}");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(wait_connected(&mut live).await.0, other.name());
}

#[tokio::test]
async fn a_slow_consumer_applies_backpressure_and_still_acknowledges() {
    let broker = std::sync::Arc::new(FakeBroker::start(vec![]));
    let mut consumer = Consumer::open(
        config(&[broker.name()]),
        ConsumerMode::Persistent,
        vec![Pattern::all()],
    );
    wait_connected(&mut consumer).await;
    let payload = "x".repeat(2_000);
    for n in 0..300 {
        broker.append("a", &format!("{n} {payload}"), 0);
    }

    let first = next_message(&mut consumer).await;
    assert_eq!(first.offset, Offset(0));
    // The queue of events is full and the caller does not read it. The acknowledgement must still
    // reach the broker.
    consumer.ack(&first.topic, first.offset, first.partition);
    until("the ack arrives", || {
        broker.lock().positions["client1"].get(&0) == Some(&1)
    })
    .await;

    let rest = next_payloads(&mut consumer, 299).await;
    assert!(
        rest.iter()
            .enumerate()
            .all(|(n, p)| p.starts_with(&format!("{} ", n + 1)))
    );
}
