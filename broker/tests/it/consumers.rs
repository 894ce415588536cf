//! Tests the view of the consumers of all protocols. The Kafka and MQTT servers save real states here, and continue
//! from the reset ones, so these tests fail if a server and `aklight_store::client_formats` disagree.

use aklight_kafka::codec::api::ApiKey;
use aklight_protocol::api::{ConsumerSelector, ConsumerView};
use aklight_testkit::{LONG_TIMEOUT, wait_within};
use serde_json::{Value, json};

use crate::kafka_mqtt::KafkaMqttBroker;
use crate::kafka_mqtt::frames::{ConnectOptions, request};
use crate::kafka_mqtt::mqtt::{PERSISTENT, session};
use crate::support::auth::{create_key, request_with_key, root_key, success_json};
use crate::support::{LineClient, wait_until};

const FLAGS: &[&str] = &["--partitions=1"];
const SHARED: &str = "$share/g/shop/#";

/// Sends HTTP requests with a key. A broker that requires no login ignores the key.
struct Api<'a>(&'a KafkaMqttBroker, &'a str);

impl Api<'_> {
    fn send(&self, request: &str, body: &str) -> (u16, String) {
        request_with_key(self.0.broker.http, self.1, request, body)
    }

    fn request(&self, method: &str, id: &str, action: &str, body: &str) -> (u16, String) {
        let selector = ConsumerSelector {
            id: id.to_owned(),
            ..ConsumerSelector::default()
        };
        self.send(&format!("{method} {}", selector.path(action)), body)
    }

    fn list(&self) -> Vec<ConsumerView> {
        let list = success_json(self.send("GET /messages/consumers", ""));
        serde_json::from_value(list["consumers"].clone()).expect("consumers")
    }

    fn show(&self, id: &str) -> ConsumerView {
        serde_json::from_value(success_json(self.request("GET", id, "", ""))).expect("a consumer")
    }

    fn reset(&self, id: &str, body: Value) -> (u16, String) {
        self.request("POST", id, "/reset", &body.to_string())
    }

    /// Resets a consumer, and returns its new lag.
    fn lag_after(&self, id: &str, body: Value) -> Value {
        success_json(self.reset(id, body))["lag"].clone()
    }

    /// Waits until the lag of a consumer is known, and returns the consumer.
    fn counted(&self, id: &str) -> ConsumerView {
        wait_until("the lag is known", || {
            Some(self.show(id)).filter(|consumer| consumer.lag.is_some())
        })
    }

    fn wait_until_disconnected(&self, id: &str) {
        wait_until("it has disconnected", || {
            self.show(id).connected == Some(false)
        });
    }
}

fn produce(writer: &mut LineClient, topic: &str, payload: &str, count: usize) {
    (0..count).for_each(|_| writer.send(&format!("PRODUCE|{topic}||{payload}")));
    writer.expect_acks(count);
}

/// Writes a record to `shop/orders` for each payload, each followed by 1,000 records of another topic.
fn produce_among_others(writer: &mut LineClient, payloads: &[&str]) {
    for payload in payloads {
        produce(writer, "shop/orders", payload, 1);
        (0..4).for_each(|_| produce(writer, "other", "x", 250));
    }
}

fn commit(server: &KafkaMqttBroker, group: &str, topic: &str, offset: i64) {
    let commit = request(ApiKey::OffsetCommit, 0, |out| {
        out.string(group)
            .count(1)
            .string(topic)
            .count(1)
            .i32(0)
            .i64(offset)
            .string("")
    });
    let code = server.kafka_client().call(&commit, |r| {
        let _partition = (r.take(4)?, r.string()?, r.take(8)?);
        r.i16()
    });
    assert_eq!(code, 0);
}

fn committed(server: &KafkaMqttBroker, group: &str, topic: &str) -> i64 {
    let fetch = request(ApiKey::OffsetFetch, 1, |out| {
        out.string(group).count(1).string(topic).count(1).i32(0)
    });
    server.kafka_client().call(&fetch, |r| {
        let _partition = (r.take(4)?, r.string()?, r.take(8)?);
        r.i64()
    })
}

fn subscribe(client: &mut LineClient, id: &str, patterns: &[&str]) {
    assert!(
        client
            .request(&format!("REGISTER_CONSUMER|{id}|1"))
            .starts_with("OK")
    );
    for pattern in patterns {
        assert_eq!(client.request(&format!("SUBSCRIBE|{pattern}")), "OK");
    }
}

/// Starts a broker with the records `1` to `5` of `shop/orders`, at the offsets 0, 1001, 2002, 3003 and 4004. A
/// consumer of each kind is before the record `3`. Returns their ids.
fn start_with_consumers() -> (KafkaMqttBroker, [&'static str; 4]) {
    let server = KafkaMqttBroker::start(FLAGS);
    let api = Api(&server, "-");
    let mut writer = server.broker.connect();
    produce_among_others(&mut writer, &["1", "2"]);
    subscribe(&mut server.broker.connect(), "reader", &["shop/orders"]);
    commit(&server, "group", "shop.orders", 1002);
    for (id, filter) in [("device", "shop/+"), ("member", SHARED)] {
        let mut client = server.mqtt_client(session(id, PERSISTENT));
        assert_eq!(client.subscribe(filter, 1), 1);
        client.disconnect();
    }

    let ids = ["reader", "group", "device", SHARED];
    ids.iter().for_each(|id| api.wait_until_disconnected(id));
    assert_eq!(ids.map(|id| api.counted(id).lag), [Some(0); 4]);
    produce_among_others(&mut writer, &["3", "4", "5"]);
    (server, ids)
}

#[test]
fn the_lag_of_each_kind_counts_only_its_own_messages() {
    let (server, ids) = start_with_consumers();
    let api = Api(&server, "-");
    let _not_persistent = server.mqtt_client(session("passing", &[]));
    let row =
        |consumer: &ConsumerView| format!("{} {} {:?}", consumer.kind, consumer.id, consumer.lag);
    assert_eq!(
        api.list().iter().map(row).collect::<Vec<_>>(),
        [
            "native reader Some(3)",
            "kafka group Some(3)",
            "mqtt device Some(3)",
            "mqtt member Some(0)",
            "mqtt-shared $share/g/shop/# Some(3)",
        ]
    );

    let metrics = api.send("GET /metrics", "").1;
    for line in [
        r#"aklight_consumer_lag{kind="kafka",consumer="group"} 3"#,
        r#"aklight_consumer_pattern_lag{kind="mqtt",consumer="device",pattern="shop/+"} 3"#,
        r#"aklight_consumer_connected{kind="native",consumer="reader"} 0"#,
    ] {
        assert!(
            metrics.lines().any(|exported| exported == line),
            "{line}\n{metrics}"
        );
    }

    // The counts so far are cached, and a new stream is counted from its start.
    success_json(api.send(
        "POST /streams",
        r#"{"name": "carts", "topics": ["shop/carts"]}"#,
    ));

    let mut writer = server.broker.connect();
    produce_among_others(&mut writer, &["6"]);
    produce(&mut writer, "shop/carts", "x", 2);
    assert_eq!(ids.map(|id| api.counted(id).lag), [4, 4, 6, 6].map(Some));

    let server = server.kill_and_restart(FLAGS);
    assert_eq!(
        ids.map(|id| Api(&server, "-").counted(id).lag),
        [4, 4, 6, 6].map(Some)
    );
}

#[test]
fn each_kind_is_reset_in_both_directions_and_continues_there() {
    let (server, ids) = start_with_consumers();
    let api = Api(&server, "-");
    for id in ids {
        for (to, lag) in [
            ("latest", 0),
            ("earliest", 5),
            ("2999-01-01T00:00:00Z", 0),
            ("1h", 5),
        ] {
            assert_eq!(api.lag_after(id, json!({"to": to})), lag, "{id} to {to}");
        }

        assert_eq!(
            api.lag_after(id, json!({"offsets": {"0": 1001}})),
            4,
            "{id}"
        );

        for invalid in [
            json!({}),
            json!({"to": "soon"}),
            json!({"to": "latest", "offsets": {"0": 0}}),
            json!({"to": "latest", "pattern": "other"}),
            json!({"offsets": {"0": 9000}}),
            json!({"offsets": {"0": 0, "99": 0}}),
        ] {
            assert_eq!(api.reset(id, invalid.clone()).0, 400, "{id}: {invalid}");
        }
        assert_eq!(api.counted(id).lag, Some(4), "{id}");
    }

    assert_eq!(committed(&server, "group", "shop.orders"), 1001);
    let mut reader = server.broker.connect();
    subscribe(&mut reader, "reader", &["shop/orders"]);
    assert!(reader.line().expect("a record").ends_with("|2"));

    let mut clients = ["device", "member"].map(|id| server.mqtt_client(session(id, PERSISTENT)));
    for client in &mut clients {
        let messages = [(); 4].map(|()| client.message().0);
        assert_eq!(messages, [2, 3, 4, 5].map(|n| format!("shop/orders={n}")));
    }

    for id in ["reader", "device", SHARED] {
        assert_eq!(
            api.reset(id, json!({"to": "latest"})).0,
            409,
            "{id} is connected"
        );
        assert_eq!(
            api.request("DELETE", id, "", "").0,
            409,
            "{id} is connected"
        );
    }

    // No message was acknowledged.
    clients.into_iter().for_each(|client| client.disconnect());
    drop(reader);
    for id in ids {
        api.wait_until_disconnected(id);
        let consumer = api.counted(id);
        let in_flight = if consumer.kind.is_per_account() { 4 } else { 0 };
        assert_eq!(
            (consumer.lag, consumer.in_flight),
            (Some(4), in_flight),
            "{id}"
        );
        success_json(api.request("DELETE", id, "", ""));
        assert_eq!(api.request("GET", id, "", "").0, 404, "{id}");
    }
    assert_eq!(committed(&server, "group", "shop.orders"), -1);
}

#[test]
fn a_native_consumer_has_the_patterns_of_its_last_connection() {
    let server = KafkaMqttBroker::start(FLAGS);
    let api = Api(&server, "-");
    let mut writer = server.broker.connect();
    let mut reader = server.broker.connect();
    subscribe(&mut reader, "c", &[]);

    let unknown = api.show("c");
    assert!(
        unknown.lag.is_none() && unknown.lag_unknown_reason.is_some(),
        "{unknown:?}"
    );

    for (topic, count) in [("a/b", 1), ("a/c", 2), ("d/b", 4), ("e", 8)] {
        produce(&mut writer, topic, "x", count);
    }
    let wait_for = |total: u64, expected: &[(&str, u64)]| {
        wait_until("the patterns are stored", || {
            let consumer = api.show("c");
            let lags = consumer
                .subscriptions
                .iter()
                .map(|subscription| (subscription.pattern.as_str(), subscription.lag));
            lags.eq(expected.iter().copied()) && consumer.lag == Some(total)
        });
    };

    reader.send("SUBSCRIBE|a/#");
    reader.send("SUBSCRIBE|+/b");
    wait_for(7, &[("+/b", 5), ("a/#", 3)]);
    reader.send("UNSUBSCRIBE|+/b");
    wait_for(3, &[("a/#", 3)]);
    subscribe(&mut server.broker.connect(), "c", &["e"]);
    wait_for(8, &[("e", 8)]);
}

#[test]
fn a_kafka_group_is_reset_only_after_its_members_have_expired() {
    let server = KafkaMqttBroker::start(FLAGS);
    let api = Api(&server, "-");
    let mut kafka = server.kafka_client();
    produce(&mut server.broker.connect(), "t", "x", 2);
    commit(&server, "g", "t", 2);

    let join = request(ApiKey::JoinGroup, 0, |out| {
        out.string("g")
            .i32(6000)
            .string("")
            .string("consumer")
            .count(1)
            .string("range")
            .bytes(&[])
    });
    let (generation, member) = kafka.call(&join, |r| {
        let _code = r.i16()?;
        let generation = r.i32()?;
        let _protocol = r.string()?;
        let _leader = r.string()?;
        Some((generation, r.string()?.to_owned()))
    });

    let sync = request(ApiKey::SyncGroup, 0, |out| {
        out.string("g")
            .i32(generation)
            .string(&member)
            .count(1)
            .string(&member)
            .bytes(&[])
    });
    assert_eq!(kafka.call(&sync, |r| r.i16()), 0);
    assert_eq!(api.reset("g", json!({"to": "earliest"})).0, 409);

    // The member neither leaves nor sends a heartbeat, as after a crash.
    wait_within(LONG_TIMEOUT, "the member expires", || {
        api.show("g").connected == Some(false)
    });
    assert_eq!(api.lag_after("g", json!({"to": "earliest"})), 2);
}

#[test]
fn a_stream_does_not_take_over_a_topic_with_committed_offsets() {
    let server = KafkaMqttBroker::start(FLAGS);
    let api = Api(&server, "-");
    produce(&mut server.broker.connect(), "shop/orders", "x", 2);
    commit(&server, "billing", "shop.orders", 1);
    let create = || api.send("POST /streams", r#"{"name": "shop", "topics": ["shop/#"]}"#);
    let (status, text) = create();
    assert!(
        status == 409 && text.contains("billing"),
        "{status}: {text}"
    );
    success_json(api.request("DELETE", "billing", "", ""));
    success_json(create());
}

#[test]
fn an_account_sees_and_changes_only_what_it_may() {
    let server = KafkaMqttBroker::start(&["--partitions=1", "--require-auth"]);
    let root = root_key(server.dir.path());
    let [fleet, shop, viewer] = [
        json!({"id": "fleet", "permissions": ["read fleet/#"]}),
        json!({"id": "shop", "permissions": ["read shop/#", "consumer c"]}),
        json!({"id": "viewer", "permissions": ["viewer"]}),
    ]
    .map(|account| create_key(server.broker.http, &root, &account.to_string()));
    let connect = || {
        let mut client = server.broker.connect();
        assert_eq!(client.request(&format!("AUTH|{root}")), "OK");
        client
    };
    subscribe(&mut connect(), "c", &["#", "secret"]);

    let options = ConnectOptions {
        key: Some(&fleet),
        ..session("device", PERSISTENT)
    };
    let mut device = server.mqtt_client(options);
    assert_eq!(device.subscribe("#", 1), 1);

    device.disconnect();
    for (topic, count) in [("fleet/a", 1), ("shop/a", 2), ("secret", 4)] {
        produce(&mut connect(), topic, "x", count);
    }
    let [root, fleet, shop, viewer] = [&root, &fleet, &shop, &viewer].map(|key| Api(&server, key));
    wait_until("both patterns are stored", || {
        root.show("c").subscriptions.len() == 2
    });

    let lags = |api: &Api<'_>| {
        let row = |consumer: ConsumerView| {
            format!(
                "{} {:?} {}",
                consumer.id,
                consumer.lag,
                consumer.subscriptions.len()
            )
        };
        api.list().into_iter().map(row).collect::<Vec<_>>()
    };
    assert_eq!(lags(&viewer), ["c Some(7) 2", "device Some(1) 1"]);
    assert_eq!(lags(&shop), ["c Some(2) 1"]);
    assert_eq!(lags(&fleet), ["device Some(1) 1"]);
    assert!(!shop.send("GET /metrics", "").1.contains("secret"));

    root.wait_until_disconnected("device");
    for (api, status) in [(&shop, 404), (&viewer, 403), (&fleet, 200), (&root, 200)] {
        assert_eq!(api.reset("device", json!({"to": "latest"})).0, status);
    }
    assert_eq!(
        root.show("device").account,
        "fleet",
        "a reset keeps the account"
    );
    assert_eq!(viewer.request("DELETE", "c", "", "").0, 403);

    wait_until("the reset is audited", || {
        let audit = root
            .send("GET /api/records?match=$SYS/audit&limit=1000", "")
            .1;
        audit.contains("of fleet to the latest offsets")
    });
}
