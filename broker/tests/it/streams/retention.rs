//! Retention deletes only the records of its own stream, and keeps those that are still required.

use aklight_testkit::{LONG_TIMEOUT, wait_within};
use serde_json::{Value, json};

use super::{
    KEYS, SMALL_SEGMENTS, create, fetch, large_record, offsets, partition_field, partition_files,
    request,
};
use crate::kafka_mqtt::KafkaMqttBroker;
use crate::kafka_mqtt::frames::ConnectOptions;
use crate::kafka_mqtt::mqtt::{PERSISTENT, RETAIN, session, with_key};
use crate::support::{BrokerProcess, LineClient, start_broker, wait_until};

fn log_in(server: &KafkaMqttBroker, key: &str) -> LineClient {
    let mut client = server.broker.connect();
    assert_eq!(client.request(&format!("AUTH|{key}")), "OK");
    client
}

#[test]
fn a_flood_deletes_only_its_own_records() {
    /// Each command lists records that must survive, with their offsets.
    const LISTINGS: [&str; 5] = [
        "FETCH|ledger/#|0|8|10|0",
        "FETCH|devices/#|0|9|10|0",
        "LAST|alerts/#",
        "LAST|lamp",
        "LAST|$queue/jobs",
    ];

    let flags = [
        &SMALL_SEGMENTS[..],
        &["--retention-size=2MiB", "--require-auth"],
    ]
    .concat();
    let server = KafkaMqttBroker::start(&flags);
    let root = server.root();
    let flood_key = server.key(r#"{"id": "flood", "permissions": ["write logs/debug"]}"#);
    let ledger = json!({"name": "ledger", "topics": ["ledger/#"], "settings": {"retention_ms": 0}});
    for stream in [ledger, json!({"name": "devices", "topics": ["devices/#"]})] {
        server.http("POST", "/streams", &stream.to_string());
    }

    let sleeping = ["before", "after"].map(|id| ConnectOptions {
        key: Some(&root),
        ..session(id, PERSISTENT)
    });
    for options in sleeping {
        let mut client = server.mqtt_client(options);
        assert_eq!(client.subscribe("devices/#", 1), 1);
        client.disconnect();
    }

    let mut writer = server.mqtt_client(with_key(&root));
    ["1", "2"]
        .iter()
        .for_each(|payload| writer.publish(0, "devices/gate", payload));
    writer.publish(RETAIN, "lamp", "on");

    let mut client = log_in(&server, &root);
    client.acked("PRODUCE|ledger/first||1");
    // The stream without limits exceeds --retention-size too.
    (0..30).for_each(|_| client.acked(&large_record("ledger/later", "")));
    client.acked(r#"PRODUCE|alerts/cpu/web||{"state":"firing"}"#);

    let ack = client.request("PRODUCE|$queue/jobs||unfinished");
    let id = ack.split('|').nth(2).expect("an offset");
    let audit = wait_until("the audit log has all changes", || {
        let entries = fetch(&mut client, "$SYS/audit", 2, 0);
        entries
            .iter()
            .any(|entry| entry.contains("create the stream devices"))
            .then_some(entries)
    });
    let listings = LISTINGS.map(|command| client.listing(command));
    assert!(
        listings
            .iter()
            .all(|lines| lines[0].starts_with("MESSAGE|"))
    );

    let mut flood = log_in(&server, &flood_key);
    for key in KEYS {
        (0..40).for_each(|_| flood.acked(&large_record("logs/debug", key)));
    }
    let check = |server: &KafkaMqttBroker, sleeping: ConnectOptions<'_>| {
        wait_until(
            "the partitions of `default` start after the older records",
            || {
                let stream: Value = server
                    .http("GET", "/streams/default", "")
                    .parse()
                    .expect("JSON");
                partition_field(&stream, "start")
                    .iter()
                    .all(|start| *start > 2)
            },
        );

        let mut client = log_in(server, &root);
        assert_ne!(
            client.listing("TOPICS|logs/debug")[0],
            "TOPIC|logs/debug|80"
        );
        assert!(fetch(&mut client, "$SYS/audit", 2, 0).starts_with(&audit));

        for (command, expected) in LISTINGS.iter().zip(&listings) {
            assert!(client.listing(command) == *expected, "{command}");
        }
        let mut reader = server.mqtt_client(sleeping);
        assert_eq!(
            [reader.receive(), reader.receive()],
            ["devices/gate=1", "devices/gate=2"]
        );

        let mut reader = server.mqtt_client(with_key(&root));
        reader.subscribe("lamp", 1);
        assert_eq!(reader.receive(), "lamp=on");
    };

    check(&server, sleeping[0]);
    let server = server.kill_and_restart(&flags);
    check(&server, sleeping[1]);
    let tasks = log_in(&server, &root).listing("RECEIVE|jobs|10");
    assert_eq!(tasks, [&format!("TASK|jobs|{id}.1|1||unfinished"), "END|1"]);
}

#[test]
fn expired_and_deleted_records_free_their_disk_space() {
    let (dir, broker) = start_broker(&["--compression=none"]);
    let http = broker.http;
    let mut client = broker.connect();

    // All records of `quiet` are in one segment, which no later record will seal.
    let quiet = create(http, "quiet", 1, json!({"retention_ms": 1000}))[0];
    let trimmed = create(http, "trimmed", 1, json!({"segment_bytes": 65_536}))[0];
    for topic in ["quiet/a", "trimmed/a"] {
        (0..20).for_each(|_| client.acked(&large_record(topic, "")));
    }

    request(http, "PATCH /streams/state", json!({"retention_ms": 1000}));
    for (topic, state) in [("a", "firing"), ("b", "ok"), ("b", "firing"), ("a", "ok")] {
        client.acked(&format!(r#"PRODUCE|alerts/{topic}||{{"state":"{state}"}}"#));
    }
    request(
        http,
        "DELETE /streams/trimmed/records?before=17",
        Value::Null,
    );

    let refusal = format!("ERR|offset_out_of_range|the start offset of partition {trimmed} is 17");
    assert_eq!(fetch(&mut client, "trimmed/a", trimmed, 16), [refusal]);

    let bytes = |id| {
        partition_files(dir.path(), id)
            .iter()
            .map(|(_, bytes)| bytes)
            .sum::<u64>()
    };
    wait_within(LONG_TIMEOUT, "the segments are deleted", || {
        offsets(http, "state")[0].is_empty() && bytes(quiet) < 100_000 && bytes(trimmed) < 700_000
    });

    let check = |broker: &BrokerProcess| {
        let mut client = broker.connect();
        let ranges = ["state", "quiet", "trimmed"].map(|name| offsets(broker.http, name).remove(0));
        assert_eq!(ranges, [4..4, 20..20, 17..20]);
        assert_eq!(client.listing("TOPICS|+/a"), ["TOPIC|trimmed/a|3", "END|1"]);
        assert_eq!(fetch(&mut client, "trimmed/a", trimmed, 17).len(), 3);
        let firing = r#"MESSAGE|alerts/b|2|3||{"state":"firing"}"#;
        assert_eq!(client.listing("LAST|alerts/#"), [firing, "END|1"]);
    };
    check(&broker);
    wait_until("the new start of `state` is durable", || {
        broker.log().contains("partition 3 now starts at offset 4")
    });
    broker.kill();

    let broker = BrokerProcess::start(dir.path());
    check(&broker);
    assert_eq!(
        broker.connect().request("PRODUCE|quiet/a||x"),
        format!("ACK|quiet/a|20|{quiet}")
    );
}
