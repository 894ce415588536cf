//! Kafka's transactions, with requests that no library would send in this order.

use kafka_protocol::ResponseError::{
    IllegalGeneration, InvalidProducerEpoch, InvalidProducerIdMapping, InvalidTransactionTimeout,
    InvalidTxnState, OperationNotAttempted, PolicyViolation, ProducerFenced, UnknownMemberId,
    UnknownTopicOrPartition, UnstableOffsetCommit,
};
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use crate::kafka_mqtt::KafkaMqttBroker;
use crate::kafka_mqtt::reference_client::{
    COMMITTED, FetchedRecords, ReferenceClient, TestMember, TestProducer, UNCOMMITTED, text,
};
use crate::support::{create_stream, wait_until};

const TOPIC: (&str, i32) = ("t", 0);

/// Starts a broker that has the topic `t`, with one partition.
fn start(configs: &[(&str, &str)]) -> (KafkaMqttBroker, ReferenceClient) {
    let server = KafkaMqttBroker::start(&[]);
    assert_eq!(server.kafka_client().create("t", 1, configs), 0);
    let client = ReferenceClient::connect(server.kafka);
    (server, client)
}

fn fetched(last_stable: i64, high_watermark: i64, records: &str) -> FetchedRecords {
    FetchedRecords {
        last_stable,
        high_watermark,
        records: records.to_owned(),
    }
}

/// Returns the payloads of FETCH and of LAST, and the count of TOPICS, in the line protocol.
fn line_view(server: &KafkaMqttBroker) -> [String; 3] {
    ["FETCH|t|0", "LAST|t", "TOPICS|t"].map(|command| {
        let lines = server.broker.connect().listing(command);
        let items = lines
            .iter()
            .filter(|line| !line.starts_with("END|"))
            .map(|line| line.split('|').collect::<Vec<_>>());
        items
            .map(|fields| format!("{:.8}", fields[if fields[0] == "TOPIC" { 2 } else { 5 }]))
            .collect::<Vec<_>>()
            .join(" ")
    })
}

#[test]
fn only_uncommitted_readers_see_open_and_aborted_transactions() {
    let (server, mut client) = start(&[]);
    let mut first = client.init("first");
    let mut second = client.init("second");
    server.broker.connect().acked("PRODUCE|t||plain");
    client.send(&mut first, "t", &["aborted"]);
    client.send(&mut second, "t", &["kept"]);
    client.send(&mut first, "t", &["aborted", "aborted"]);
    assert_eq!(client.end(&second, true), 0);

    // The open transaction holds back the committed one that began after it.
    assert_eq!(client.fetch(TOPIC, COMMITTED, 0), fetched(1, 5, "0=plain"));
    assert_eq!(
        client.fetch(TOPIC, UNCOMMITTED, 2),
        fetched(1, 5, "2=kept 3=aborted 4=aborted")
    );
    assert_eq!(
        [COMMITTED, UNCOMMITTED].map(|level| client.list_offset("t", level, -1)),
        [1, 5]
    );
    assert_eq!(line_view(&server), ["plain", "plain", "1"]);

    // The transaction stays open across a crash.
    let server = server.kill_and_restart(&[]);
    let mut client = ReferenceClient::connect(server.kafka);
    assert_eq!(client.fetch(TOPIC, COMMITTED, 0), fetched(1, 5, "0=plain"));
    assert_eq!(client.end(&first, false), 0);
    assert_eq!(
        client.fetch(TOPIC, COMMITTED, 0),
        fetched(5, 5, "0=plain 2=kept (4)")
    );
    assert_eq!(client.fetch(TOPIC, COMMITTED, 3), fetched(5, 5, "(4)"));
    assert_eq!(
        client.fetch(TOPIC, UNCOMMITTED, 4),
        fetched(5, 5, "4=aborted")
    );

    // The pattern has the partitions of the streams `default` and `state` first.
    assert_eq!(
        client.fetch(("_any_", 3), UNCOMMITTED, 0).records,
        "0=plain 2=kept"
    );
    assert_eq!(line_view(&server), ["plain kept", "kept", "2"]);
}

#[test]
fn an_entry_with_committed_and_aborted_records_is_split() {
    let (server, mut client) = start(&[]);
    let producers = ["a", "b", "c", "d"].map(|id| client.init(id));
    // The batches of concurrent producers are merged.
    std::thread::scope(|scope| {
        for mut producer in producers.clone() {
            let mut client = ReferenceClient::connect(server.kafka);
            scope.spawn(move || {
                (0..50).for_each(|_| {
                    let id = producer.transactional_id.clone();
                    client.send(&mut producer, "t", &[&id, &id])
                })
            });
        }
    });
    producers
        .iter()
        .zip([true, false, true, false])
        .for_each(|(producer, commits)| assert_eq!(client.end(producer, commits), 0));

    let all = client.fetch(TOPIC, UNCOMMITTED, 0).records;
    let committed = |from| {
        all.split(' ')
            .skip(from)
            .filter(|record| record.ends_with(['a', 'c']))
            .collect::<Vec<_>>()
            .join(" ")
    };
    for from in 0..400 {
        let records = client.fetch(TOPIC, COMMITTED, from as i64).records;
        assert_eq!(
            records.trim_end_matches("(399)").trim_end(),
            committed(from),
            "from {from}"
        );
    }
    assert_eq!(line_view(&server)[2], "200");
}

#[test]
fn a_batch_outside_its_transaction_is_refused_and_not_stored() {
    let (_server, mut client) = start(&[]);
    let mut old = client.init("p");
    let record = [("k", "refused")];
    assert_eq!(
        client.produce(&mut old, "t", &record),
        InvalidTxnState.code(),
        "before the partition is added"
    );

    client.send(&mut old, "t", &["a"]);
    assert_eq!(client.end(&old, true), 0);
    assert_eq!(
        client.produce(&mut old, "t", &record),
        InvalidTxnState.code(),
        "after the end"
    );
    assert_eq!(
        [true, false].map(|commits| client.end(&old, commits)),
        [0, InvalidTxnState.code()]
    );

    client.send(&mut old, "t", &["fenced"]);
    let mut new = client.init("p");
    assert_eq!(
        client.produce(&mut old, "t", &record),
        InvalidProducerEpoch.code()
    );
    assert_eq!(client.end(&old, true), ProducerFenced.code());
    assert_eq!(client.add_partitions(&old, &["t"]), [ProducerFenced.code()]);
    assert_eq!(
        client.try_init("p", 1000, Some(&old)).err(),
        Some(ProducerFenced.code())
    );

    let mut other = TestProducer {
        id: new.id ^ 1,
        ..new.clone()
    };
    assert_eq!(
        client.produce(&mut other, "t", &record),
        InvalidProducerIdMapping.code()
    );

    client.send(&mut new, "t", &["b"]);
    assert_eq!(client.end(&new, true), 0);
    assert_eq!(
        client.fetch(TOPIC, UNCOMMITTED, 0).records,
        "0=a 1=fenced 2=b"
    );
    assert_eq!(client.fetch(TOPIC, COMMITTED, 0).records, "0=a 2=b");
}

#[test]
fn a_transaction_cannot_write_where_it_would_delay_other_topics_or_metrics() {
    let (server, mut client) = start(&[]);
    server.broker.connect().acked("PRODUCE|shared||1");
    create_stream(&server.broker, "logs", "logs/#");
    create_stream(&server.broker, "temperature", "metrics/temperature");
    let mut producer = client.init("p");
    for topic in [
        "shared",
        "logs.web",
        "metrics.temperature",
        "alerts.one",
        "actions.silence",
        "_all_",
    ] {
        assert_eq!(
            client.add_partitions(&producer, &["t", topic]),
            [OperationNotAttempted.code(), PolicyViolation.code()],
            "{topic}"
        );
    }

    assert_eq!(
        client.produce(&mut producer, "shared", &[("k", "v")]),
        PolicyViolation.code()
    );
    assert_eq!(
        client.add_partitions(&producer, &["missing"]),
        [UnknownTopicOrPartition.code()]
    );
    assert_eq!(
        client.produce(&mut producer, "t", &[("k", "v")]),
        InvalidTxnState.code()
    );
}

#[test]
fn a_transaction_that_times_out_is_aborted_and_only_its_own_producer_may_continue() {
    let (server, mut client) = start(&[]);
    for timeout_ms in [0, 900_001] {
        assert_eq!(
            client.try_init("p", timeout_ms, None).err(),
            Some(InvalidTransactionTimeout.code())
        );
    }

    let mut producer = client.try_init("p", 3000, None).expect("initialized");
    client.send(&mut producer, "t", &["late"]);
    server.broker.connect().acked("PRODUCE|t||after");
    wait_until("the transaction is aborted", || {
        client.fetch(TOPIC, COMMITTED, 0).records == "1=after"
    });
    assert_eq!(client.end(&producer, true), ProducerFenced.code());

    let renewed = client
        .try_init("p", 3000, Some(&producer))
        .expect("a new epoch");
    assert_eq!(
        client
            .try_init("p", 3000, Some(&producer))
            .map(|initialized| initialized.epoch),
        Ok(renewed.epoch),
        "a repeat"
    );

    client.init("p");
    assert_eq!(
        client.try_init("p", 3000, Some(&producer)).err(),
        Some(ProducerFenced.code())
    );
}

#[test]
fn offsets_are_stored_only_by_a_commit_and_only_for_a_current_member() {
    let (server, mut client) = start(&[]);
    let producer = client.init("p");
    let former = client.join("g", text(""));
    let member = client.join("g", former.id.clone());
    let mut send = |member: &TestMember, offset| {
        client
            .send_offset(&producer, member, ("t", offset))
            .expect("a response")
    };
    assert_eq!(send(&member, 1), InvalidTxnState.code());
    assert_eq!(send(&former, 1), IllegalGeneration.code());
    assert_eq!(
        send(
            &TestMember {
                id: text("other"),
                ..member.clone()
            },
            1
        ),
        UnknownMemberId.code()
    );

    for (offset, commits, expected) in [(2, false, -1), (3, true, 3), (4, false, 3)] {
        assert_eq!(client.add_group(&producer, "g"), 0);
        assert_eq!(
            client
                .send_offset(&producer, &member, ("t", offset))
                .expect("a response"),
            0
        );
        assert_eq!(
            client.committed("g", "t"),
            (UnstableOffsetCommit.code(), -1)
        );
        assert_eq!(client.end(&producer, commits), 0);
        assert_eq!(client.committed("g", "t"), (0, expected));
    }

    // The next coordinator knows the generation.
    let server = server.kill_and_restart(&[]);
    let mut client = ReferenceClient::connect(server.kafka);
    assert_eq!(client.add_group(&producer, "g"), 0);
    assert_eq!(
        [former, member].map(|sender| client
            .send_offset(&producer, &sender, ("t", 5))
            .expect("a response")),
        [IllegalGeneration.code(), 0]
    );
}

#[test]
fn a_request_that_was_repeated_on_a_newer_connection_does_not_reach_the_next_transaction() {
    let (server, mut abandoned) = start(&[]);
    let mut also_abandoned = ReferenceClient::connect(server.kafka);
    let mut client = ReferenceClient::connect(server.kafka);
    let mut producer = client.init("p");
    let member = client.join("g", text(""));
    for (value, offset) in [("first", 1), ("second", 2)] {
        client.send(&mut producer, "t", &[value]);
        assert_eq!(client.add_group(&producer, "g"), 0);
        assert_eq!(
            client
                .send_offset(&producer, &member, ("t", offset))
                .expect("a response"),
            0
        );

        if offset == 2 {
            assert!(abandoned.try_end(&producer, true).is_err());
            assert!(
                also_abandoned
                    .send_offset(&producer, &member, ("t", 1))
                    .is_err()
            );
            assert_eq!(client.fetch(TOPIC, COMMITTED, 0).records, "0=first");
        }
        assert_eq!(client.end(&producer, true), 0);
    }
    assert_eq!(client.committed("g", "t"), (0, 2));
}

#[test]
fn compaction_stops_at_an_open_transaction_and_drops_aborted_records() {
    let (server, mut client) = start(&[
        ("cleanup.policy", "compact"),
        ("min.compaction.lag.ms", "0"),
        ("max.compaction.lag.ms", "1"),
    ]);
    let mut producer = client.init("p");
    let mut open = client.init("open");
    for (values, commits) in [(&["old", "kept"][..], true), (&["aborted"], false)] {
        client.send(&mut producer, "t", values);
        assert_eq!(client.end(&producer, commits), 0);
    }

    client.send(&mut open, "t", &["open"]);
    wait_until("the topic is compacted", || {
        client.fetch(TOPIC, UNCOMMITTED, 0).records == "1=kept 3=open"
    });
    assert_eq!(client.end(&open, false), 0);
    assert_eq!(line_view(&server), ["kept", "kept", "1"]);
}

#[test]
fn retention_deletes_no_record_of_an_open_transaction() {
    let (server, mut client) = start(&[("retention.ms", "1")]);
    server.broker.connect().acked("PRODUCE|t||expired");
    let mut producer = client.init("p");
    client.send(&mut producer, "t", &["open"]);
    wait_until("retention deletes the first record", || {
        client.list_offset("t", COMMITTED, -2) > 0
    });
    assert_eq!(client.fetch(TOPIC, UNCOMMITTED, 1), fetched(1, 2, "1=open"));
}

#[test]
fn requests_of_unknown_producers_do_not_let_a_delayed_commit_through() {
    let (server, mut abandoned) = start(&[]);
    let mut producer = abandoned.init("p");
    abandoned.send(&mut producer, "t", &["first"]);
    let mut client = ReferenceClient::connect(server.kafka);
    assert_eq!(client.end(&producer, true), 0);

    client.send(&mut producer, "t", &["second"]);

    let mut other = ReferenceClient::connect(server.kafka);
    for id in 0..17_000 {
        other.end(
            &TestProducer {
                transactional_id: "other".to_owned(),
                id,
                epoch: 0,
                sequence: 0,
            },
            true,
        );
    }
    assert_ne!(abandoned.try_end(&producer, true).ok(), Some(0));
    assert_eq!(client.end(&producer, false), 0);
}

#[test]
fn a_transaction_does_not_set_a_later_offset_back() {
    let (_server, mut client) = start(&[]);
    let producer = client.init("p");
    let member = client.join("g", text(""));
    assert_eq!(client.add_group(&producer, "g"), 0);
    assert_eq!(
        client
            .send_offset(&producer, &member, ("t", 5))
            .expect("a response"),
        0
    );

    let partition = OffsetCommitRequestPartition::default().with_committed_offset(25);
    let topic = OffsetCommitRequestTopic::default()
        .with_name(text("t"))
        .with_partitions(vec![partition]);
    let request = OffsetCommitRequest::default()
        .with_group_id(text("g"))
        .with_generation_id_or_member_epoch(member.generation)
        .with_member_id(member.id)
        .with_topics(vec![topic]);
    assert_eq!(client.call(&request).topics[0].partitions[0].error_code, 0);

    assert_eq!(client.end(&producer, true), 0);
    assert_eq!(client.committed("g", "t"), (0, 25));
}
