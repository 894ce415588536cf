//! Kafka and MQTT on a closed broker: who gets in, what the audit log records, and what a revoked key leaves behind.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use aklight_auth::{ROOT, SECRET_FILE, Secrets};
use aklight_broker::doors::kafka::request::OFFERED;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::Value;

use crate::Site;
use crate::kafka::{Kafka, request};
use crate::mqtt::{Hello, LASTING, Mqtt};
use crate::support::tokens::{invalid_tokens, token_of};
use crate::support::{PATIENCE, try_http, wait_for, wait_until};

/// The keys of the requests that Kafka clients send before they log in: SaslHandshake, ApiVersions, SaslAuthenticate.
const BEFORE_LOGIN: [i16; 3] = [17, 18, 36];

/// Kafka's error code SASL_AUTHENTICATION_FAILED, and MQTT's reason code Bad User Name or Password.
const REFUSED: (i16, u8) = (58, 0x86);

const AUDIT: &str = "/api/records?match=$SYS/audit&limit=1000";

/// More connections than a port's lobby holds.
const CROWD: usize = 300;

impl Site {
    fn secrets(&self) -> Secrets {
        Secrets::read(&self.folder.path().join(SECRET_FILE)).expect("read").expect("there")
    }

    pub fn root(&self) -> String {
        self.secrets().key(ROOT, 0)
    }

    pub fn http(&self, method: &str, path: &str, body: &str) -> String {
        let root = self.root();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nAuthorization: Bearer {root}\r\nContent-Type: application/json\r\n"
        );
        let (status, answer) = try_http(self.broker.http, &head, body).expect("served");
        assert!(status < 300, "{answer}");
        answer
    }

    pub fn key(&self, account: &str) -> String {
        let made = self.http("POST", "/auth/keys", account);
        let json: Value = serde_json::from_str(&made).expect(&made);
        json["key"].as_str().expect(&made).to_owned()
    }

    /// Returns how often the audit log has this action with this outcome.
    fn audited(&self, action: &str, allowed: bool) -> usize {
        let all = self.http("GET", AUDIT, "");
        let all: Value = serde_json::from_str(&all).expect(&all);
        let entries = all["records"].as_array().expect("records").iter().map(|it| &it["payload"]);
        entries.filter(|it| it["action"] == action && it["allowed"] == allowed).count()
    }
}

/// Logs in with SASL/PLAIN. Also returns the error code.
fn log_in(address: SocketAddr, password: &str) -> (Kafka, i16) {
    let mut kafka = Kafka::connect(address);
    assert_eq!(kafka.ask(&request(17, 1, |out| out.string("PLAIN")), |r| r.i16()), 0);
    let token = format!("\0user\0{password}");
    let code = kafka.ask(&request(36, 0, |out| out.bytes(token.as_bytes())), |r| r.i16());
    (kafka, code)
}

fn connect(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).expect("it listens");
    socket.set_read_timeout(Some(PATIENCE)).expect("set");
    socket
}

#[test]
fn no_request_of_kafka_is_answered_without_a_login() {
    let site = Site::start(&["--closed"]);
    let requests = OFFERED.iter().filter(|(key, ..)| !BEFORE_LOGIN.contains(key));
    for (key, version, _) in requests.clone() {
        // A body of zeros is valid for every request: all of its strings and lists are empty.
        let (mut socket, mut answer) = (connect(site.kafka), Vec::new());
        let empty = request(*key, *version, |out| (0..8).fold(out, |out, _| out.i64(0)));
        socket.write_all(&empty).expect("sent");
        socket.read_to_end(&mut answer).expect("closed");
        assert!(answer.is_empty(), "request {key}");
    }
    let count = requests.count();
    wait_for("each is recorded", || {
        site.audited("send a Kafka request without SASL", false) == count
    });
}

#[test]
fn invalid_credentials_are_refused_and_recorded_without_their_secrets() {
    let site = Site::start(&["--closed"]);
    let deleted = site.key(r#"{"id": "gone", "rights": ["admin"]}"#);
    site.http("DELETE", "/auth/keys/gone", "");
    let tokens = invalid_tokens(&site.secrets()).map(|(_, token)| token);
    let invalid: Vec<_> =
        tokens.into_iter().chain([deleted, Secrets::random().key(ROOT, 0)]).collect();
    let valid = [site.root(), token_of(&site.secrets(), 0)];
    let answers = |credential: &str| {
        let hello = Hello { key: Some(credential), ..Hello::default() };
        (log_in(site.kafka, credential).1, Mqtt::try_connect(site.mqtt, hello).1[1])
    };
    valid.iter().for_each(|credential| assert_eq!(answers(credential), (0, 0)));
    invalid.iter().for_each(|credential| assert_eq!(answers(credential), REFUSED, "{credential}"));
    for action in ["log in with SASL/PLAIN", "connect with MQTT"] {
        wait_for(action, || site.audited(action, false) == invalid.len());
    }
    let told = [AUDIT, "/debug/events"].map(|path| site.http("GET", path, "")).concat();
    for credential in invalid.iter().chain(&valid) {
        assert!(!told.contains(&credential[credential.len() - 30..]), "{credential}");
    }
}

#[test]
fn only_connections_that_have_not_logged_in_are_limited_by_the_lobby() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("known");
    assert!(hard >= 2000, "this test needs 2,000 file handles, the system allows {hard}");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("raised");
    let site = Site::start(&["--closed"]);
    let root = site.root();
    let hello = Hello { key: Some(&root), ..Hello::default() };
    let mut known: Vec<_> = (0..CROWD).map(|_| log_in(site.kafka, &root).0).collect();
    let mut devices: Vec<_> = (0..CROWD).map(|_| Mqtt::connect(site.mqtt, hello)).collect();
    for address in [site.kafka, site.mqtt] {
        let mut strangers: Vec<_> = (0..CROWD).map(|_| connect(address)).collect();
        strangers.iter().for_each(|socket| socket.set_nonblocking(true).expect("set"));
        let open = wait_until("a stranger is disconnected", || {
            strangers.retain_mut(|socket| socket.read(&mut [0]).is_err());
            (strangers.len() < CROWD).then_some(strangers.len())
        });
        assert!(open >= 256, "the strangers were disconnected only by the time limit for a login");
    }
    assert_eq!(known[0].produce("a", None, 1).0, 0);
    devices[0].publish(0, "a", "1");
}

#[test]
fn the_deletion_of_a_kafka_group_is_recorded() {
    let site = Site::start(&["--closed"]);
    let (mut kafka, _) = log_in(site.kafka, &site.root());
    let commit =
        request(8, 0, |out| out.string("g").count(1).string("a").count(1).i32(0).i64(1).string(""));
    kafka.ask(&commit, |r| r.i32());
    kafka.ask(&request(42, 0, |out| out.count(1).string("g")), |r| r.i32());
    wait_for("it is recorded", || site.audited("delete the Kafka group g", true) == 1);
}

#[test]
fn a_delayed_will_needs_its_right_when_it_is_due() {
    const AFTER_A_SECOND: &[u8] = &[0x18, 0, 0, 0, 1];
    let site = Site::start(&["--closed"]);
    let root = site.root();
    let mut admin = Mqtt::connect(site.mqtt, Hello { key: Some(&root), ..Hello::default() });
    admin.subscribe("wills/#", 0);
    let ids = ["deleted", "limited", "valid"];
    let clients = ids.map(|id| {
        let key = site.key(&format!(r#"{{"id": "{id}", "rights": ["write wills/#"]}}"#));
        let will = Some(&*format!("wills/{id}"));
        Mqtt::connect(
            site.mqtt,
            Hello { id, properties: LASTING, will, of_will: AFTER_A_SECOND, key: Some(&key) },
        )
    });
    site.http("PATCH", "/auth/keys/limited", r#"{"rights": ["write other"]}"#);
    site.http("DELETE", "/auth/keys/deleted", "");
    drop(clients);
    let is_done = |id| site.http("GET", "/debug/events", "").contains(&format!("{id} has lost"));
    wait_for("two wills are dropped", || ids[..2].iter().all(is_done));
    assert_eq!(admin.take(), "wills/valid=gone");
    admin.publish(0, "wills/end", "");
    assert_eq!(admin.take(), "wills/end=");
}

#[test]
fn no_port_executes_the_body_of_an_http_request() {
    for flags in [&["--max-line=4096"][..], &["--closed"]] {
        let site = Site::start(flags);
        let key = if flags == ["--closed"] { site.root() } else { "a.b".to_owned() };
        // A web page chooses the path, and can make the first line longer than the limit of a line.
        for path in [String::new(), "a".repeat(5000)] {
            let body = format!("\nAUTH|{key}\nPRODUCE|attack||from a web page\nQUIT\n");
            let request = format!("POST /{path} HTTP/1.1\r\nHost: localhost\r\n\r\n{body}");
            for port in [site.broker.address, site.kafka, site.mqtt] {
                let (mut socket, mut answer) = (connect(port), Vec::new());
                socket.write_all(request.as_bytes()).expect("sent");
                // A port that closes the connection with unread input resets it.
                let end = socket.read_to_end(&mut answer).map_err(|error| error.kind());
                assert!(matches!(end, Ok(_) | Err(ErrorKind::ConnectionReset)), "{port}: {end:?}");
                let answer = String::from_utf8_lossy(&answer);
                assert!(answer.lines().count() <= 1, "{answer}");
            }
        }
        let mut nc = site.broker.connect();
        assert_eq!(nc.ask(&format!("AUTH|{key}")), "OK");
        assert_eq!(nc.listing("TOPICS|attack"), ["END|0"]);
    }
}

#[test]
fn an_action_over_mqtt_is_audited_and_cannot_be_a_will() {
    const NOT_AUTHORIZED: u8 = 0x87;
    let site = Site::start(&["--closed"]);
    let key = site.key(r#"{"id": "oncall", "rights": ["write actions/alerts"]}"#);
    let hello = || Hello { key: Some(&key), ..Hello::default() };
    let action = r##"{"action":"test","rule":"+","match":"#","by":"ada"}"##;
    Mqtt::connect(site.mqtt, hello()).publish(0, "actions/alerts", action);
    let stored = site.http("GET", "/api/last?match=actions/alerts", "");
    assert!(stored.contains(r#""by":"oncall""#), "{stored}");
    wait_for("it is recorded", || site.audited("act on alerts: test + for #", true) == 1);
    let with_will = Hello { will: Some("actions/alerts"), ..hello() };
    assert_eq!(Mqtt::try_connect(site.mqtt, with_will).1[1], NOT_AUTHORIZED);
}
