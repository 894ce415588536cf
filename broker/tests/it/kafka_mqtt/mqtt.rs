//! MQTT's sessions, retained messages, wills and permissions.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use aklight_mqtt::codec::packet;
use aklight_mqtt::codec::packet::{
    CONNACK, CONNECT, DISCONNECT, PINGREQ, PINGRESP, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL,
    Packet, SUBACK, SUBSCRIBE,
};
use nix::sys::signal::Signal;

use crate::kafka_mqtt::frames::{
    ConnectOptions, QOS_1, QOS_2, connect, frame, publish, subscribe, text,
};
use crate::kafka_mqtt::{KafkaMqttBroker, outlive_retention};
use crate::support::cluster::Cluster;
use crate::support::tmpfs::Tmpfs;
use crate::support::{TWO_SEGMENTS, create_stream, delete_stream, open_socket, post, wait_until};

/// The properties of CONNECT for a session that lasts an hour, and for one message in flight.
pub const PERSISTENT: &[u8] = &[0x11, 0, 0, 14, 16];
const ONE_IN_FLIGHT: &[u8] = &[0x21, 0, 1];

/// The bits of a PUBLISH packet, apart from its QoS.
pub const RETAIN: u8 = 1;
const DUP: u8 = 8;

/// A client of MQTT 5.
pub struct MqttTestClient(TcpStream);

pub fn with_key(key: &str) -> ConnectOptions<'_> {
    ConnectOptions {
        key: Some(key),
        ..ConnectOptions::default()
    }
}

pub fn session<'a>(id: &'a str, properties: &'a [u8]) -> ConnectOptions<'a> {
    ConnectOptions {
        id,
        properties,
        ..ConnectOptions::default()
    }
}

fn ack(kind: u8, id: u16) -> Vec<u8> {
    frame(kind, &[&id.to_be_bytes()])
}

impl MqttTestClient {
    fn open(address: SocketAddr) -> Self {
        Self(open_socket(address))
    }

    /// Disconnects, and waits until the broker has saved the session.
    pub fn disconnect(mut self) {
        self.send(&[DISCONNECT, 0]);
        self.0.read_to_end(&mut Vec::new()).expect("closed");
    }

    /// Connects. Also returns the flag Session Present and the reason code.
    pub fn try_connect(address: SocketAddr, options: ConnectOptions<'_>) -> (Self, [u8; 2]) {
        let mut this = Self::open(address);
        let response = this.call(&connect(options));
        assert_eq!(response[0], CONNACK);
        let position = 2 + usize::from(response[1] >> 7);
        (this, [response[position], response[position + 1]])
    }

    pub fn connect(address: SocketAddr, options: ConnectOptions<'_>) -> Self {
        let (this, [_, reason]) = Self::try_connect(address, options);
        assert_eq!(reason, 0);
        this
    }

    fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).expect("sent");
    }

    fn next(&mut self) -> Vec<u8> {
        let mut frame = Vec::new();
        while packet::frame_length(&frame).expect("valid") != Some(frame.len()) {
            let mut byte = [0];
            self.0.read_exact(&mut byte).expect("a packet");
            frame.push(byte[0]);
        }
        frame
    }

    fn call(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.send(bytes);
        self.next()
    }

    pub fn publish(&mut self, flags: u8, topic: &str, payload: &str) {
        assert_eq!(
            self.call(&publish(QOS_1 | flags, topic, payload)),
            ack(PUBACK, 1)
        );
    }

    /// Returns the reason code.
    pub fn subscribe(&mut self, filter: &str, qos: u8) -> u8 {
        let response = self.call(&subscribe(filter, qos));
        assert_eq!(response[0], SUBACK);
        response[response.len() - 1]
    }

    /// Returns the next message as `topic=payload`, and its packet identifier.
    pub fn message(&mut self) -> (String, u16) {
        let frame = self.next();
        let Ok(Packet::Publish { id, message }) = packet::decode(&frame, true) else {
            panic!("{frame:?}")
        };
        (
            format!("{}={}", message.topic, message.payload.escape_ascii()),
            id,
        )
    }

    pub fn receive(&mut self) -> String {
        let (message, id) = self.message();
        if id != 0 {
            self.send(&ack(PUBACK, id));
        }
        message
    }
}

#[test]
fn retained_messages_outlive_retention_and_a_kill() {
    let server = KafkaMqttBroker::start(&TWO_SEGMENTS);
    let mut writer = server.mqtt_client(ConnectOptions::default());
    for (flags, topic, payload) in [
        (RETAIN, "r/a", "old"),
        (RETAIN, "r/a", "1"),
        (0, "r/a", "passing"),
        (RETAIN, "r/cleared", "x"),
        (RETAIN, "r/cleared", ""),
    ] {
        writer.publish(flags, topic, payload);
    }

    // These messages are too large for one read, so retention passes them before the slow client has got them all.
    let large = "x".repeat(150_000);
    (0..4).for_each(|n| writer.publish(RETAIN, &format!("large/{n}"), &large));
    let mut slow = server.mqtt_client(session("", ONE_IN_FLIGHT));
    slow.subscribe("large/#", 1);
    outlive_retention(&mut server.broker.connect());

    let mut messages = [(); 4].map(|()| slow.receive().replace(&large, "large"));
    messages.sort();
    assert_eq!(messages, [0, 1, 2, 3].map(|n| format!("large/{n}=large")));
    let server = server.kill_and_restart(&TWO_SEGMENTS);
    let mut reader = server.mqtt_client(ConnectOptions::default());
    reader.subscribe("r/#", 1);
    assert_eq!(reader.receive(), "r/a=1");
    assert_eq!(reader.call(&[PINGREQ, 0]), [PINGRESP, 0]);
}

#[test]
fn a_retained_message_is_replaced_and_cleared_after_its_topic_was_claimed() {
    let server = KafkaMqttBroker::start(&[]);
    let assert_retained = |server: &KafkaMqttBroker, expected: &[&str]| {
        let mut reader = server.mqtt_client(ConnectOptions::default());
        reader.subscribe("r/#", 1);
        // New messages follow the retained ones.
        server
            .mqtt_client(ConnectOptions::default())
            .publish(0, "r/end", "");
        let received = std::iter::repeat_with(|| reader.receive());
        assert_eq!(
            received
                .take_while(|message| message != "r/end=")
                .collect::<Vec<_>>(),
            expected
        );
    };

    let mut writer = server.mqtt_client(ConnectOptions::default());
    for topic in ["r/kept", "r/replaced", "r/cleared"] {
        writer.publish(RETAIN, topic, "old");
    }
    create_stream(&server.broker, "r", "r/#");
    writer.publish(RETAIN, "r/replaced", "new");
    writer.publish(RETAIN, "r/cleared", "");
    assert_retained(&server, &["r/kept=old", "r/replaced=new"]);

    let server = server.kill_and_restart(&[]);
    assert_retained(&server, &["r/kept=old", "r/replaced=new"]);
    delete_stream(&server.broker, "r");
    assert_retained(&server, &["r/kept=old"]);
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn a_retained_message_beyond_the_quota_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let _mounted = Tmpfs::mount(dir.path(), "64m");
    let data = tempfile::tempdir_in(dir.path()).expect("a directory");
    let server = KafkaMqttBroker::start_in(data, &[]);
    let mut writer = server.mqtt_client(ConnectOptions::default());
    let large = "x".repeat(500_000);
    let mut responses =
        (0..20).map(|n| writer.call(&publish(QOS_1 | RETAIN, &format!("r/{n}"), &large)));
    let refusal = responses
        .find(|response| *response != ack(PUBACK, 1))
        .expect("a refusal");
    assert_eq!(
        [refusal[0], refusal[4 + usize::from(refusal[1] >> 7)]],
        [PUBACK, 0x97]
    );

    writer.publish(0, "r/passing", &large);
    writer.publish(RETAIN, "r/0", "");
    writer.publish(RETAIN, "r/new", "small");
}

/// Publishes numbered messages to several topics below `s`. They exceed what a connection reads ahead in one partition.
fn publish_numbered(writer: &mut MqttTestClient, numbers: std::ops::Range<u32>) {
    numbers.for_each(|n| writer.publish(0, &format!("s/{}", n % 5), &format!("{n:020000}")));
}

#[track_caller]
fn receive_numbered(reader: &mut MqttTestClient, numbers: std::ops::Range<u32>) {
    let mut number = || {
        reader.receive()["s/0=".len()..]
            .parse::<u32>()
            .expect("a number")
    };
    assert_eq!(
        numbers.clone().map(|_| number()).collect::<Vec<_>>(),
        Vec::from_iter(numbers)
    );
}

#[test]
fn the_messages_and_the_will_of_a_publisher_keep_their_order_across_topics() {
    let server = KafkaMqttBroker::start(&[]);
    let options = session("reader", PERSISTENT);
    let mut reader = server.mqtt_client(options);
    reader.subscribe("s/#", 1);
    reader.disconnect();

    let will = Some("s/will");
    let mut writer = server.mqtt_client(ConnectOptions {
        will,
        ..ConnectOptions::default()
    });
    publish_numbered(&mut writer, 0..100);
    drop(writer);

    let mut line_client = server.broker.connect();
    wait_until("the will is stored", || {
        line_client.listing("TOPICS|s/will").len() == 2
    });
    let mut reader = server.mqtt_client(options);
    receive_numbered(&mut reader, 0..100);
    assert_eq!(reader.receive(), "s/will=gone");
}

#[test]
fn an_offline_client_gets_a_new_stream_after_the_older_messages() {
    for filter in ["s/#", "$share/g/s/#"] {
        let server = KafkaMqttBroker::start(&[]);
        let options = session("reader", PERSISTENT);
        let mut reader = server.mqtt_client(options);
        reader.subscribe(filter, 1);
        reader.disconnect();

        let mut writer = server.mqtt_client(ConnectOptions::default());
        publish_numbered(&mut writer, 0..150);
        create_stream(&server.broker, "s", "s/#");
        publish_numbered(&mut writer, 150..160);
        let mut reader = server.mqtt_client(options);
        receive_numbered(&mut reader, 0..160);
        reader.disconnect();
        publish_numbered(&mut writer, 160..165);
        delete_stream(&server.broker, "s");
        publish_numbered(&mut writer, 165..170);
        receive_numbered(&mut server.mqtt_client(options), 165..170);
    }
}

#[test]
fn a_new_filter_gets_no_old_messages_of_another_stream() {
    let server = KafkaMqttBroker::start(&[]);
    create_stream(&server.broker, "s", "s/#");
    let options = session("reader", PERSISTENT);
    let mut reader = server.mqtt_client(options);
    reader.subscribe("other", 1);

    let mut writer = server.mqtt_client(ConnectOptions::default());
    ["s/a", "s/b"]
        .iter()
        .for_each(|topic| writer.publish(0, topic, "old"));
    assert_eq!(
        [
            reader.subscribe("s/a", 1),
            reader.subscribe("$share/g/s/b", 1)
        ],
        [1, 1]
    );

    reader.disconnect();
    let mut reader = server.mqtt_client(options);
    for topic in ["s/a", "s/b"] {
        writer.publish(0, topic, "new");
        assert_eq!(reader.receive(), format!("{topic}=new"));
    }
}

#[test]
fn a_publisher_loses_nothing_while_streams_claim_its_topics() {
    let server = KafkaMqttBroker::start(&[]);
    let [mut reader, mut writer] = [(); 2].map(|()| server.mqtt_client(ConnectOptions::default()));
    reader.subscribe("s/#", 0);
    let http = server.broker.http;
    let mut sent = 0_u32;
    std::thread::scope(|scope| {
        let creating = scope.spawn(move || {
            for (name, pattern) in [("a", "s/#"), ("b", "s/t/#"), ("c", "s/t/u")] {
                let stream = serde_json::json!({"name": name, "topics": [pattern]});
                assert_eq!(post(http, "/streams", &stream.to_string()).0, 201);
            }
        });
        while !creating.is_finished() {
            writer.send(&publish(0, "s/t/u", &sent.to_string()));
            writer.publish(0, "s/t/u", &(sent + 1).to_string());
            sent += 2;
        }
    });
    (0..sent).for_each(|n| assert_eq!(reader.receive(), format!("s/t/u={n}")));
}

#[test]
fn both_directions_of_qos_2_continue_after_a_kill() {
    let server = KafkaMqttBroker::start(&[]);
    let sessions = ["w", "r"].map(|id| session(id, PERSISTENT));
    let [mut writing, mut reading] = sessions.map(|options| server.mqtt_client(options));
    reading.subscribe("t", 2);
    assert_eq!(writing.call(&publish(QOS_2, "t", "1")), ack(PUBREC, 1));

    let (_, id) = reading.message();
    let server = server.kill_and_restart(&[]);
    let [mut writing, mut reading] = sessions.map(|options| server.mqtt_client(options));
    assert_eq!(reading.message(), ("t=1".to_owned(), id));
    assert_eq!(reading.call(&ack(PUBREC, id)), ack(PUBREL, id));
    assert_eq!(
        writing.call(&publish(QOS_2 | DUP, "t", "1")),
        ack(PUBREC, 1)
    );
    assert_eq!(writing.call(&ack(PUBREL, 1)), ack(PUBCOMP, 1));

    let server = server.kill_and_restart(&[]);
    let [mut writing, mut reading] = sessions.map(|options| server.mqtt_client(options));
    assert_eq!(reading.next(), ack(PUBREL, id));

    // The same packet identifier now names a new message, whose first attempt was lost.
    assert_eq!(
        writing.call(&publish(QOS_2 | DUP, "t", "2")),
        ack(PUBREC, 1)
    );
    assert_eq!(reading.message().0, "t=2");
    assert_eq!(server.broker.connect().listing("TOPICS|t")[0], "TOPIC|t|2");
}

#[test]
fn a_packet_identifier_of_zero_ends_only_its_connection() {
    let server = KafkaMqttBroker::start(&[]);
    for flags in [QOS_1, QOS_2] {
        let response = server
            .mqtt_client(ConnectOptions::default())
            .call(&frame(PUBLISH | flags, &[&text("t"), &[0, 0, 0]]));
        assert_eq!([response[0], response[2]], [DISCONNECT, 0x81]);
    }
}

#[test]
fn a_shared_backlog_does_not_starve_other_subscriptions() {
    let server = KafkaMqttBroker::start(&[]);
    let mut worker = server.mqtt_client(session("", ONE_IN_FLIGHT));
    worker.subscribe("stop", 1);
    worker.send(&[subscribe("$share/g/job", 1), publish(0, "job", "first")].concat());
    assert_eq!(worker.next()[0], SUBACK);

    let mut writer = server.mqtt_client(ConnectOptions::default());
    (0..20).for_each(|_| writer.publish(0, "job", "later"));
    writer.publish(0, "stop", "now");

    // The broker wakes subscribers after it has acknowledged to the writer. A second record gives it time for that.
    writer.publish(0, "job", "later");
    let messages = [(); 10].map(|()| worker.receive());
    assert!(
        messages[0] == "job=first" && messages.contains(&"stop=now".to_owned()),
        "{messages:?}"
    );
}

#[test]
fn a_suspended_broker_publishes_no_will_of_a_reconnected_client() {
    let mut cluster = Cluster::planned(
        3,
        &["--listen-mqtt=127.0.0.1:0", "--election-timeout=250ms"],
    );
    (1..=3).for_each(|id| cluster.spawn(id));

    let addresses = [1, 2, 3].map(|id| {
        let line = cluster.process(id).wait_for_log("MQTT clients connect to ");
        line.split(' ')
            .find_map(|word| word.parse::<SocketAddr>().ok())
            .expect(&line)
    });
    cluster.wait_until_ready();

    let names: Vec<_> = (0..8).map(|n| format!("status/{n}")).collect();
    let client_options = names.iter().map(|id| ConnectOptions {
        id,
        will: Some(id),
        ..ConnectOptions::default()
    });
    let admitted = |address, options| {
        wait_until("a broker admits the client", || {
            let (client, [_, reason]) = MqttTestClient::try_connect(address, options);
            (reason == 0).then_some(client)
        })
    };
    let first: Vec<_> = client_options
        .clone()
        .map(|options| admitted(addresses[0], options))
        .collect();
    cluster.process(1).signal(Signal::SIGSTOP);
    drop(first);

    let _reconnected: Vec<_> = client_options
        .map(|options| admitted(addresses[1], options))
        .collect();
    let wills = |cluster: &Cluster| cluster.connect(2).listing("TOPICS|status/#");
    let before = wills(&cluster);
    assert_eq!(
        before.len(),
        names.len() + 1,
        "taking over a session publishes its will"
    );

    cluster.process(1).signal(Signal::SIGCONT);
    wait_until("the old connections have ended", || {
        cluster
            .get(1, "/metrics")
            .1
            .contains("\naklight_connections 0\n")
    });
    assert_eq!(wills(&cluster), before);
}

/// The clients reconnect one after another, so one of them does so while the broker publishes the wills that are due.
#[test]
fn a_will_that_is_due_is_not_published_twice_when_its_client_reconnects() {
    const DELAY_OF_ONE_SECOND: &[u8] = &[0x18, 0, 0, 0, 1];

    let server = KafkaMqttBroker::start(&[]);
    let names: Vec<_> = (0..200).map(|n| format!("status/{n}")).collect();
    let connect_all = || {
        Vec::from_iter(names.iter().map(|name| {
            server.mqtt_client(ConnectOptions {
                will: Some(name),
                will_properties: DELAY_OF_ONE_SECOND,
                ..session(name, PERSISTENT)
            })
        }))
    };

    drop(connect_all());
    std::thread::sleep(Duration::from_secs(1));
    let _reconnected = connect_all();

    let topics = server.broker.connect().listing("TOPICS|status/#");
    assert!(
        topics[0].starts_with("TOPIC|"),
        "no will was published: {topics:?}"
    );

    for topic in topics.iter().filter(|line| line.starts_with("TOPIC|")) {
        assert!(topic.ends_with("|1"), "{topic}");
    }
}

#[test]
fn permissions_limit_a_client_and_accounts_have_their_own_client_ids() {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let root = server.root();
    let key = server.key(r#"{"id": "lamp", "permissions": ["write own/#", "read shown/#"]}"#);
    let lamp = ConnectOptions {
        id: "same",
        ..with_key(&key)
    };
    for (options, reason) in [
        (ConnectOptions::default(), 0x87),
        (
            ConnectOptions {
                key: Some("lamp.wrong"),
                ..lamp
            },
            0x86,
        ),
        (
            ConnectOptions {
                will: Some("other"),
                ..lamp
            },
            0x87,
        ),
    ] {
        assert_eq!(
            MqttTestClient::try_connect(server.mqtt, options).1,
            [0, reason]
        );
    }

    let mut admin = server.mqtt_client(ConnectOptions {
        key: Some(&root),
        ..lamp
    });
    admin.publish(RETAIN, "hidden", "1");
    admin.subscribe("own/#", 1);

    let mut limited = server.mqtt_client(ConnectOptions {
        will: Some("own/will"),
        ..lamp
    });
    assert_eq!(limited.call(&publish(QOS_1, "other", ""))[4], 0x87);
    assert_eq!(
        (limited.subscribe("hidden", 1), limited.subscribe("#", 1)),
        (0x87, 1)
    );

    admin.publish(0, "hidden", "2");
    admin.publish(0, "shown/a", "3");
    assert_eq!(limited.receive(), "shown/a=3");
    server.http("DELETE", "/auth/keys/lamp", "");
    assert_eq!(limited.next()[0], DISCONNECT);
}

#[test]
fn a_will_cannot_name_the_queue_that_a_redrive_would_move_it_to() {
    let server = KafkaMqttBroker::start(&[]);
    let options = ConnectOptions {
        will: Some("$queue/mine"),
        ..ConnectOptions::default()
    };
    let forged = [vec![0x26], text("$from"), text("payroll")].concat();
    assert_eq!(MqttTestClient::try_connect(server.mqtt, options).1[1], 0);

    let options = ConnectOptions {
        will_properties: &forged,
        ..options
    };
    assert_ne!(MqttTestClient::try_connect(server.mqtt, options).1[1], 0);
}

#[test]
fn a_session_continues_without_permission_for_its_shared_subscription() {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let key = server.key(r#"{"id": "lamp", "permissions": ["read a", "read b", "write b"]}"#);
    let options = ConnectOptions {
        key: Some(&key),
        ..session("c", PERSISTENT)
    };
    let mut client = server.mqtt_client(options);
    assert_eq!(
        [client.subscribe("$share/g/a", 1), client.subscribe("b", 1)],
        [1, 1]
    );

    client.disconnect();
    server.http(
        "PATCH",
        "/auth/keys/lamp",
        r#"{"permissions": ["read b", "write b"]}"#,
    );
    let mut client = server.mqtt_client(options);
    client.publish(0, "b", "1");
    assert_eq!(client.receive(), "b=1");
}

#[test]
fn a_client_that_waits_for_its_rate_limit_gets_acks_meanwhile() {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let key = server
        .key(r#"{"id": "lamp", "permissions": ["write a"], "limits": {"requests_per_second": 5}}"#);
    let options = ConnectOptions {
        id: "c",
        ..with_key(&key)
    };
    let mut client = server.mqtt_client(options);

    // The long message makes the broker read thousands of the short ones at once.
    let long = publish(QOS_1, "a", &"x".repeat(30_000));
    client.send(&[long, publish(QOS_1, "a", "").repeat(3000)].concat());
    (0..10).for_each(|_| assert_eq!(client.next(), ack(PUBACK, 1)));
}

#[test]
fn the_last_packets_of_a_throttled_client_are_processed_on_takeover() {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let key = server.key(
        r#"{"id": "lamp", "permissions": ["write a"], "limits": {"requests_per_second": 50}}"#,
    );
    let mut reader = server.mqtt_client(with_key(&server.root()));
    reader.subscribe("a", 0);

    let options = ConnectOptions {
        id: "c",
        will: Some("a"),
        ..with_key(&key)
    };
    let mut client = server.mqtt_client(options);
    client.send(&[publish(0, "a", "x").repeat(150), vec![DISCONNECT, 0]].concat());
    server.mqtt_client(options).publish(0, "a", "back");
    (0..150).for_each(|_| assert_eq!(reader.receive(), "a=x"));
    assert_eq!(reader.receive(), "a=back");
}

#[test]
fn a_bridge_gets_the_retain_flag_and_none_of_its_own_messages() {
    let server = KafkaMqttBroker::start(&[]);
    let mut bridge = MqttTestClient::open(server.mqtt);
    let options = frame(CONNECT, &[&text("MQTT"), &[0x84, 2, 0, 0], &text("b")]);
    assert_eq!(bridge.call(&options), [CONNACK, 2, 0, 0]);

    bridge.call(&frame(SUBSCRIBE, &[&[0, 1], &text("t"), &[0]]));
    let own = frame(PUBLISH | QOS_1, &[&text("t"), &[0, 1], b"own"]);
    assert_eq!(bridge.call(&own), ack(PUBACK, 1));
    server
        .mqtt_client(ConnectOptions::default())
        .publish(RETAIN, "t", "other");
    assert_eq!(
        bridge.next(),
        frame(PUBLISH | RETAIN, &[&text("t"), b"other"])
    );
}

#[test]
fn a_retained_message_does_not_overtake_a_backlog() {
    let server = KafkaMqttBroker::start(&[]);
    let mut reader = server.mqtt_client(session("", ONE_IN_FLIGHT));
    reader.subscribe("t", 1);
    let mut writer = server.mqtt_client(ConnectOptions::default());
    ["1", "2", "3"]
        .iter()
        .for_each(|payload| writer.publish(RETAIN, "t", payload));
    let (_, id) = reader.message();
    reader.subscribe("t", 1);
    reader.send(&ack(PUBACK, id));
    assert_eq!([reader.receive(), reader.receive()], ["t=2", "t=3"]);
}

#[test]
fn a_session_continues_between_the_two_copies_of_a_record() {
    let server = KafkaMqttBroker::start(&[]);
    let properties = [PERSISTENT, ONE_IN_FLIGHT].concat();
    let options = session("c", &properties);
    let mut reader = server.mqtt_client(options);
    assert_eq!(
        [reader.subscribe("t", 1), reader.subscribe("$last/t", 1)],
        [1, 1]
    );

    server
        .mqtt_client(ConnectOptions::default())
        .publish(0, "t", "1");
    assert_eq!(reader.message().0, "t=1");

    reader.disconnect();
    let mut reader = server.mqtt_client(options);
    assert_eq!([reader.receive(), reader.receive()], ["t=1", "$last/t=1"]);
}

#[test]
fn searches_for_wildcards_do_not_delay_other_clients() {
    let server = KafkaMqttBroker::start(&[]);
    let mut other = server.mqtt_client(ConnectOptions::default());
    other.send(
        &(0..9000)
            .flat_map(|n| publish(0, &format!("{n}/x"), "x"))
            .collect::<Vec<_>>(),
    );
    other.publish(0, "z/last", "found");

    // The filters are searched in the order of their names, and only the last one matches.
    let filters = (0..30)
        .map(|n| format!("$last/+/{n}"))
        .chain(["$last/z/+".to_owned()]);
    let requests: Vec<_> = filters.flat_map(|filter| subscribe(&filter, 0)).collect();
    let mut flooding = [(); 8].map(|()| server.mqtt_client(ConnectOptions::default()));
    flooding
        .iter_mut()
        .for_each(|client| client.send(&requests));
    assert_eq!(flooding[0].next()[0], SUBACK);

    (0..60).for_each(|_| assert_eq!(other.call(&[PINGREQ, 0]), [PINGRESP, 0]));
    flooding[0].0.set_nonblocking(true).expect("set");
    let mut received = [0; 4096];
    let length = flooding[0].0.read(&mut received).unwrap_or_default();
    let is_finished = received[..length].ends_with(b"found");
    assert!(!is_finished, "the other client has waited for all searches");
}

#[test]
fn more_retained_messages_than_one_list_holds_arrive_once() {
    let server = KafkaMqttBroker::start(&["--partitions=1"]);
    let mut client = server.mqtt_client(ConnectOptions::default());
    client.send(
        &(0..9000)
            .flat_map(|n| publish(RETAIN, &n.to_string(), "x"))
            .collect::<Vec<_>>(),
    );
    client.subscribe("#", 0);
    (0..9000).for_each(|n| assert_eq!(client.receive(), format!("{n}=x")));
    assert_eq!(client.call(&[PINGREQ, 0]), [PINGRESP, 0]);
}

#[test]
fn a_response_does_not_wait_behind_megabytes_of_a_backlog() {
    let server = KafkaMqttBroker::start(&[]);
    let [mut reader, mut writer] = [(); 2].map(|()| server.mqtt_client(ConnectOptions::default()));
    socket2::SockRef::from(&reader.0)
        .set_recv_buffer_size(64 << 10)
        .expect("set");
    reader.subscribe("t", 0);
    (0..200).for_each(|_| writer.publish(0, "t", &"x".repeat(20_000)));
    reader.send(&[PINGREQ, 0]);
    assert!((0..50).any(|_| reader.next() == [PINGRESP, 0]));
}

#[test]
fn deleting_a_topic_clears_its_retained_message() {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let root = server.root();
    let mut client = server.mqtt_client(with_key(&root));
    client.publish(RETAIN, "door/code", "1234");
    server.http("DELETE", "/messages/topics/door/code", "");

    client.subscribe("door/#", 0);
    server
        .mqtt_client(with_key(&root))
        .publish(0, "door/end", "");
    assert_eq!(client.receive(), "door/end=");
}
