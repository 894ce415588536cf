//! Kafka and MQTT with authentication required: logins, the audit log, and the effects of revoking a key.

use std::assert_matches;
use std::io::{ErrorKind, Read};
use std::net::SocketAddr;

use aklight_auth::{ClusterSecrets, ROOT};
use aklight_kafka::codec::api::{ApiKey, SUPPORTED_APIS, SupportedApi};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::Value;

use crate::kafka_mqtt::KafkaMqttBroker;
use crate::kafka_mqtt::frames::{ConnectOptions, request};
use crate::kafka_mqtt::kafka::KafkaTestClient;
use crate::kafka_mqtt::mqtt::{MqttTestClient, PERSISTENT, with_key};
use crate::support::auth::{
    create_key, invalid_tokens, read_secrets, request_with_key, root_key, token_of,
};
use crate::support::{open_socket, send_raw, wait_until};

/// The requests that Kafka clients send before they log in.
const BEFORE_LOGIN: [ApiKey; 3] = [
    ApiKey::SaslHandshake,
    ApiKey::ApiVersions,
    ApiKey::SaslAuthenticate,
];

/// Kafka's error code SASL_AUTHENTICATION_FAILED, and MQTT's reason code Bad User Name or Password.
const LOGIN_FAILED_CODES: (i16, u8) = (58, 0x86);

const AUDIT_PATH: &str = "/api/records?match=$SYS/audit&limit=1000";

/// More connections than the pre-auth limit of a port allows.
const MANY_CONNECTIONS: usize = 300;

impl KafkaMqttBroker {
    /// Sends a request as `root`, and checks that it succeeds.
    pub fn http(&self, method: &str, path: &str, body: &str) -> String {
        let request = format!("{method} {path}");
        let (status, response) = request_with_key(self.broker.http, &self.root(), &request, body);
        assert!(status < 300, "{response}");
        response
    }

    pub fn root(&self) -> String {
        root_key(self.dir.path())
    }

    pub fn key(&self, account: &str) -> String {
        create_key(self.broker.http, &self.root(), account)
    }

    /// Returns how often the audit log has this action with this outcome.
    fn audit_count(&self, action: &str, allowed: bool) -> usize {
        let all = self.http("GET", AUDIT_PATH, "");
        let all: Value = serde_json::from_str(&all).expect(&all);
        let entries = all["records"]
            .as_array()
            .expect("records")
            .iter()
            .map(|record| &record["payload"]);
        entries
            .filter(|entry| entry["action"] == action && entry["allowed"] == allowed)
            .count()
    }
}

/// Logs in with SASL/PLAIN. Also returns the error code.
fn log_in(address: SocketAddr, password: &str) -> (KafkaTestClient, i16) {
    let mut kafka = KafkaTestClient::connect(address);
    let handshake = request(ApiKey::SaslHandshake, 1, |out| out.string("PLAIN"));
    assert_eq!(kafka.call(&handshake, |r| r.i16()), 0);
    let token = format!("\0user\0{password}");
    let login = request(ApiKey::SaslAuthenticate, 0, |out| {
        out.bytes(token.as_bytes())
    });
    let code = kafka.call(&login, |r| r.i16());
    (kafka, code)
}

#[test]
fn no_kafka_request_is_served_without_a_login() {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let requests = SUPPORTED_APIS
        .iter()
        .filter(|api| !BEFORE_LOGIN.contains(&api.key));
    for SupportedApi { key, versions } in requests.clone() {
        // A body of zeros is valid for every request: all of its strings and lists are empty.
        let empty = request(*key, *versions.start(), |out| {
            (0..8).fold(out, |out, _| out.i64(0))
        });
        let length = send_raw(server.kafka, empty)
            .read_to_end(&mut Vec::new())
            .expect("closed");
        assert_eq!(length, 0, "request {key:?}");
    }

    let count = requests.count();
    wait_until("each is recorded", || {
        server.audit_count("send a Kafka request without SASL", false) == count
    });
}

#[test]
fn invalid_credentials_are_refused_and_recorded_without_their_secrets() {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let deleted = server.key(r#"{"id": "gone", "permissions": ["admin"]}"#);
    server.http("DELETE", "/auth/keys/gone", "");
    let secrets = read_secrets(server.dir.path());
    let tokens = invalid_tokens(&secrets).map(|(_, token)| token);
    let invalid: Vec<_> = tokens
        .into_iter()
        .chain([deleted, ClusterSecrets::random().key(ROOT, 0)])
        .collect();
    let valid = [server.root(), token_of(&secrets, 0)];
    let login_codes = |credential: &str| {
        let options = with_key(credential);
        (
            log_in(server.kafka, credential).1,
            MqttTestClient::try_connect(server.mqtt, options).1[1],
        )
    };

    valid
        .iter()
        .for_each(|credential| assert_eq!(login_codes(credential), (0, 0)));
    invalid.iter().for_each(|credential| {
        assert_eq!(login_codes(credential), LOGIN_FAILED_CODES, "{credential}")
    });
    for action in ["log in with SASL/PLAIN", "connect with MQTT"] {
        wait_until(action, || {
            server.audit_count(action, false) == invalid.len()
        });
    }

    let logs = [AUDIT_PATH, "/debug/events"]
        .map(|path| server.http("GET", path, ""))
        .concat();
    for credential in invalid.iter().chain(&valid) {
        assert!(
            !logs.contains(&credential[credential.len() - 30..]),
            "{credential}"
        );
    }
}

#[test]
fn only_unauthenticated_connections_count_towards_the_pre_auth_limit() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("known");
    assert!(
        hard >= 2000,
        "this test needs 2,000 file handles, the system allows {hard}"
    );

    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("raised");
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let root = server.root();
    let options = with_key(&root);
    let mut authenticated: Vec<_> = (0..MANY_CONNECTIONS)
        .map(|_| log_in(server.kafka, &root).0)
        .collect();
    let mut devices: Vec<_> = (0..MANY_CONNECTIONS)
        .map(|_| server.mqtt_client(options))
        .collect();
    for address in [server.kafka, server.mqtt] {
        let mut unauthenticated: Vec<_> = (0..MANY_CONNECTIONS)
            .map(|_| open_socket(address))
            .collect();
        unauthenticated
            .iter()
            .for_each(|socket| socket.set_nonblocking(true).expect("set"));

        let open = wait_until("an unauthenticated client is disconnected", || {
            unauthenticated.retain_mut(|socket| socket.read(&mut [0]).is_err());
            (unauthenticated.len() < MANY_CONNECTIONS).then_some(unauthenticated.len())
        });
        assert!(
            open >= 256,
            "the clients were disconnected only by the time limit for a login"
        );
    }
    assert_eq!(authenticated[0].produce("metrics.a", None, 1).0, 0);
    devices[0].publish(0, "a", "1");
}

#[test]
fn only_a_writer_creates_a_kafka_topic_and_only_within_its_quota() {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let key = server.key(r#"{"id": "shop", "permissions": ["read shop/#", "write shop/own/#"]}"#);
    let (mut kafka, _) = log_in(server.kafka, &key);
    assert_eq!(
        (
            kafka.metadata(1, "shop.a").0,
            kafka.create("shop.a", 1, &[])
        ),
        (3, 29)
    );
    assert_eq!(kafka.metadata(1, "other").0, 29);
    assert_eq!(kafka.metadata(1, "shop.own.a"), (0, 2));
    assert_eq!(kafka.create("shop.own.b", 255, &[]), 44);
}

#[test]
fn the_deletion_of_a_kafka_group_is_recorded() {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let (mut kafka, _) = log_in(server.kafka, &server.root());
    let commit = request(ApiKey::OffsetCommit, 0, |out| {
        out.string("g")
            .count(1)
            .string("metrics.a")
            .count(1)
            .i32(0)
            .i64(1)
            .string("")
    });
    kafka.call(&commit, |r| r.i32());
    kafka.call(
        &request(ApiKey::DeleteGroups, 0, |out| out.count(1).string("g")),
        |r| r.i32(),
    );
    wait_until("it is recorded", || {
        server.audit_count("delete the Kafka group g", true) == 1
    });
}

#[test]
fn a_will_is_authorized_when_it_is_published() {
    const WILL_DELAY_1S: &[u8] = &[0x18, 0, 0, 0, 1];
    check_will_authorization(WILL_DELAY_1S);
    check_will_authorization(&[]);
}

fn check_will_authorization(will_properties: &[u8]) {
    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let root = server.root();
    let mut admin = server.mqtt_client(with_key(&root));
    admin.subscribe("wills/#", 0);
    let ids = ["deleted", "limited", "valid"];
    let clients = ids.map(|id| {
        let key = server.key(&format!(
            r#"{{"id": "{id}", "permissions": ["write wills/#"]}}"#
        ));
        let will = Some(&*format!("wills/{id}"));
        let properties = PERSISTENT;
        let key = Some(&*key);
        server.mqtt_client(ConnectOptions {
            id,
            properties,
            will,
            will_properties,
            key,
        })
    });

    server.http(
        "PATCH",
        "/auth/keys/limited",
        r#"{"permissions": ["write other"]}"#,
    );
    server.http("DELETE", "/auth/keys/deleted", "");
    drop(clients);

    let is_done = |id: &&str| {
        let events = server.http("GET", "/debug/events", "");
        events
            .split('"')
            .any(|text| text.contains("the will of a client is not stored") && text.contains(id))
    };
    wait_until("two wills are dropped", || ids[..2].iter().all(is_done));
    assert_eq!(admin.receive(), "wills/valid=gone");
    admin.publish(0, "wills/end", "");
    assert_eq!(admin.receive(), "wills/end=");
}

#[test]
fn no_port_executes_the_body_of_an_http_request() {
    for flags in [&["--max-line=4096"][..], &["--require-auth"]] {
        let server = KafkaMqttBroker::start(flags);
        let key = if flags == ["--require-auth"] {
            server.root()
        } else {
            "a.b".to_owned()
        };

        // A web page chooses the path, and can make the first line longer than the limit of a line.
        for path in [String::new(), "a".repeat(5000)] {
            let body = format!("\nAUTH|{key}\nPRODUCE|attack||from a web page\nQUIT\n");
            let request = format!("POST /{path} HTTP/1.1\r\nHost: localhost\r\n\r\n{body}");
            for port in [server.broker.address, server.kafka, server.mqtt] {
                let mut socket = send_raw(port, &request);
                let mut response = Vec::new();
                // A port that closes the connection with unread input resets it.
                let end = socket
                    .read_to_end(&mut response)
                    .map_err(|error| error.kind());
                assert_matches!(
                    end,
                    Ok(_) | Err(ErrorKind::ConnectionReset),
                    "{port}: {end:?}"
                );
                let response = String::from_utf8_lossy(&response);
                assert!(response.lines().count() <= 1, "{response}");
            }
        }

        let mut client = server.broker.connect();
        assert_eq!(client.request(&format!("AUTH|{key}")), "OK");
        assert_eq!(client.listing("TOPICS|attack"), ["END|0"]);
    }
}

#[test]
fn an_action_over_mqtt_is_audited_and_cannot_be_a_will() {
    const NOT_AUTHORIZED: u8 = 0x87;

    let server = KafkaMqttBroker::start(&["--require-auth"]);
    let key = server.key(r#"{"id": "oncall", "permissions": ["write actions/alerts"]}"#);
    let options = with_key(&key);
    let action = r##"{"action":"test","rule":"+","match":"#","by":"ada"}"##;
    server
        .mqtt_client(options)
        .publish(0, "actions/alerts", action);

    let stored = server.http("GET", "/api/last?match=actions/alerts", "");
    assert!(stored.contains(r#""by":"oncall""#), "{stored}");
    wait_until("it is recorded", || {
        server.audit_count("act on alerts: test + for #", true) == 1
    });

    let with_will = ConnectOptions {
        will: Some("actions/alerts"),
        ..options
    };
    assert_eq!(
        MqttTestClient::try_connect(server.mqtt, with_will).1[1],
        NOT_AUTHORIZED
    );
}
