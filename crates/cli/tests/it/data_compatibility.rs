//! Starts the current programs on the files of an earlier build, and checks all that these files hold.
//! `tests/fixtures/README.md` describes the files.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;

use aklight_producer::docker::state_file::StateFile;
use aklight_protocol::jobs::{self, JobAction, JobCommand};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{
    RunningProcess, TEST_TIMEOUT, aklight, free_ports, http_server, length_prefixed, temp_dir,
    try_http, wait_until,
};

const ARCHIVE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/installation-9779373f.tar.gz");

/// The wall clock at which the programs start, in Unix seconds: 90 s after the first file was written. So no session,
/// message or mute has expired, whatever the date is.
const START_S: i64 = 1_796_083_200 + 90;

/// The broker's data exists twice, under these names: in checkpoints, and in the log entries after them.
const DATA_SETS: [&str; 2] = ["checkpointed", "logged"];

/// A copy of the archive, with a running broker.
struct Installation {
    _broker: Option<RunningProcess>,
    dir: TempDir,
    port: u16,
    clock_shift_s: i64,
    credentials: Value,
}

impl Installation {
    fn start() -> Self {
        let dir = temp_dir();
        let archive = flate2::read::GzDecoder::new(File::open(ARCHIVE).expect("opened"));
        tar::Archive::new(archive).unpack(&dir).expect("unpacked");
        let source =
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/data_compatibility/shift_clock.c");
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", source, "-o", "shift_clock.so"]).current_dir(&dir);
        assert!(cc.status().expect("a C compiler").success());
        let credentials = read_json(&dir, "credentials.json");
        let clock_shift_s = START_S - jiff::Timestamp::now().as_second();
        let port = free_ports(3);
        let mut this = Self { _broker: None, dir, port, clock_shift_s, credentials };
        let mut broker = this.command(&["broker", "--data-dir=data", "--closed"]);
        for (flag, port) in
            [("listen", port), ("kafka-listen", port + 1), ("mqtt-listen", port + 2)]
        {
            broker.arg(format!("--{flag}=127.0.0.1:{port}"));
        }
        this._broker = Some(RunningProcess::start(broker));
        wait_until("the broker responds", || {
            this.command(&["topics"]).output().expect("ran").status.success()
        });
        this
    }

    fn admin_key(&self) -> &str {
        self.credentials["admin"].as_str().expect("a key")
    }

    fn credential(&self, data_set: &str, name: &str) -> &str {
        self.credentials[data_set][name].as_str().expect("a credential")
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = aklight(args);
        command.current_dir(&self.dir).env("AKLIGHT_KEY", self.admin_key());
        command.env("AKLIGHT_BROKERS", format!("127.0.0.1:{}", self.port));
        command.env("LD_PRELOAD", self.dir.path().join("shift_clock.so"));
        command.env("SHIFT_CLOCK", self.clock_shift_s.to_string());
        command
    }

    fn json_output(&self, args: &[&str]) -> Value {
        let output = self.command(args).arg("--output=json").output().expect("ran");
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    /// Sends bytes to the port of the line protocol plus `port_offset`.
    fn send(&self, port_offset: u16, bytes: &[u8]) -> TcpStream {
        let mut stream =
            TcpStream::connect(("127.0.0.1", self.port + port_offset)).expect("connected");
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("set");
        stream.write_all(bytes).expect("sent");
        stream
    }

    /// Logs in with the line protocol, sends commands, and returns all responses.
    fn lines(&self, key: &str, commands: &str) -> String {
        let stream = self.send(0, format!("AUTH|{key}\n{commands}\nQUIT\n").as_bytes());
        let lines = BufReader::new(stream).lines().map_while(Result::ok);
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Sends an HTTP request, and returns the status and the body of the response.
    fn http(&self, method_and_path: &str, headers: &str, body: &str) -> (u16, Value) {
        let head =
            format!("{method_and_path} HTTP/1.0\r\nContent-Type: application/json\r\n{headers}");
        let address = ([127, 0, 0, 1], self.port + 70).into();
        let (status, body) = try_http(address, &head, body).expect("a response");
        (status, serde_json::from_str(&body).unwrap_or_default())
    }

    /// Sends an HTTP request as the administrator. The request must succeed.
    fn api(&self, method_and_path: &str, body: &str) -> Value {
        let login = format!("Authorization: Bearer {}\r\n", self.admin_key());
        let (status, response) = self.http(method_and_path, &login, body);
        assert!((200..300).contains(&status), "{method_and_path}: {status} {response}");
        response
    }
}

fn read_json(dir: &TempDir, file: &str) -> Value {
    serde_json::from_slice(&fs::read(dir.path().join(file)).expect("read")).expect("JSON")
}

/// Whether `actual` has all fields of `expected`. Arrays must have the same length.
fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (_, Value::Object(fields)) => fields.iter().all(|(name, it)| includes(&actual[name], it)),
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len()
                && actual.iter().zip(expected).all(|(a, e)| includes(a, e))
        }
        _ => actual == expected,
    }
}

#[track_caller]
fn assert_includes(actual: &Value, expected: &Value) {
    assert!(includes(actual, expected), "{actual} does not include {expected}");
}

fn read_bytes(stream: &mut TcpStream, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).expect("read");
    bytes
}

#[test]
fn users_keys_and_sessions_keep_their_secrets_and_permissions() {
    let old = Installation::start();
    let users = old.api("GET /auth/users", "");
    for (index, name) in DATA_SETS.into_iter().enumerate() {
        assert_includes(
            &users[index],
            &json!({"rights": [format!("read {name}/#")], "limits": {"connections": 7}}),
        );
        for (password, status) in [(format!("password of {name}"), 200), ("wrong".into(), 401)] {
            let login = json!({"username": name, "password": password}).to_string();
            assert_eq!(old.http("POST /auth/login", "", &login).0, status, "{name}");
        }
        let (cookie, secret) =
            (old.credential(name, "cookie"), old.credential(name, "session_secret"));
        let session = format!("Cookie: {cookie}\r\nX-AKLight-Session: {secret}\r\n");
        assert_includes(&old.http("GET /auth/me", &session, "").1, &json!({"name": name}));

        let key = old.api(&format!("GET /auth/keys/{name}-key"), "");
        assert_includes(&key, &json!({"limits": {"requests_per_second": 500}}));
        for (key, topic, expected) in [
            ("key", "allowed", "OK\nACK|"),
            ("key", "other", "OK\nERR|forbidden|"),
            ("removed_key", "allowed", "ERR|unauthorized|"),
        ] {
            let lines = old.lines(old.credential(name, key), &format!("PRODUCE|{name}/{topic}||1"));
            assert!(lines.starts_with(expected), "{name} {key} {topic}: {lines}");
        }
    }
}

#[test]
fn records_keep_their_headers_and_sequences_and_consumers_their_offsets() {
    let old = Installation::start();
    for name in DATA_SETS {
        let run = |commands: String| old.lines(old.admin_key(), &commands);
        let fetch = || run(format!("HEADERS\nFETCH|{name}/orders|0"));
        let stored = fetch();
        let records: Vec<Vec<_>> = stored
            .lines()
            .filter_map(|line| Some(line.strip_prefix("MESSAGE|")?.split('|').collect()))
            .collect();
        let contents: Vec<_> = records.iter().map(|fields| fields[3..].join("|")).collect();
        assert_eq!(contents, ["o1|shipped|trace=4bf9&by=a%26b", "o1|\\0"], "{stored}");
        let repeated =
            run(format!("REGISTER_PRODUCER|{name}\nPRODUCE_ONCE|7|{name}/orders|o1|again"));
        assert_eq!(repeated, format!("OK\nOK\nACK|{}\nBYE", records[0][..3].join("|")));
        assert_eq!(fetch(), stored, "the duplicate is not stored");

        // The consumer registered directly before these records, and has acknowledged nothing.
        let offsets = run(format!("REGISTER_CONSUMER|{name}|1"));
        assert!(offsets.ends_with(&format!(",1:{}\nBYE", records[0][1])), "{offsets}");
        let empty = old.api(&format!("GET /messages/topics?match={name}/empty"), "");
        assert_includes(&empty, &json!({"topics": [{"records": 0}]}));
    }
}

#[test]
fn the_old_partitions_become_the_default_stream_without_being_rewritten() {
    let old = Installation::start();
    assert_includes(
        &old.json_output(&["stream", "list"]),
        &json!([
            {"name": "default", "partitions": [{"id": 0, "start": 0}, {"id": 1, "start": 0}]},
            {"name": "audit", "partitions": [{"id": 2}]},
            {"name": "state", "partitions": [{"id": 3}]},
            {"name": "series", "partitions": [{"id": 4}]},
        ]),
    );
    let mut archive =
        tar::Archive::new(flate2::read::GzDecoder::new(File::open(ARCHIVE).expect("opened")));
    let mut segments = 0;
    for mut entry in archive.entries().expect("read").map(|entry| entry.expect("read")) {
        let path = entry.path().expect("a path").display().to_string();
        if path.contains("partition_") && path.ends_with(".log") && entry.size() > 0 {
            let mut before = Vec::new();
            entry.read_to_end(&mut before).expect("read");
            // New batches overwrite the preallocated zeros.
            before.truncate(before.iter().rposition(|byte| *byte != 0).expect("a batch"));
            assert!(
                fs::read(old.dir.path().join(&path)).expect("read").starts_with(&before),
                "{path}"
            );
            segments += 1;
        }
    }
    assert!(segments >= 2, "{segments} segments");
    // An older release refuses to start when it finds this line.
    wait_until("the checkpoint has the new format version", || {
        let checkpoint =
            fs::read(old.dir.path().join("data/metadata.log/checkpoint")).expect("read");
        String::from_utf8_lossy(&checkpoint).contains("level 7\n")
    });
}

#[test]
fn old_records_keep_their_positions_when_a_stream_claims_their_topics() {
    let old = Installation::start();
    for name in DATA_SETS {
        let run = |commands: String| old.lines(old.admin_key(), &commands);
        let records = || {
            let lines = run(format!("FETCH|{name}/orders|0\nLAST|{name}/retained"));
            lines
                .lines()
                .filter_map(|line| line.strip_prefix("MESSAGE|"))
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        let before = records();
        assert_eq!(before.len(), 3, "{before:?}");
        // The topic of the Kafka group is left out, because a claim would make its offsets invalid.
        let (orders, retained) = (format!("{name}/orders"), format!("{name}/retained"));
        let stream = old.json_output(&["stream", "add", name, &orders, &retained]);
        assert_eq!(records(), before);

        let acks = run(format!(
            "REGISTER_PRODUCER|{name}\nPRODUCE_ONCE|7|{name}/orders|o1|again\nPRODUCE_ONCE|9|{name}/orders|o1|new"
        ));
        let original = before[0].split('|').take(3).collect::<Vec<_>>().join("|");
        let partition = &stream["partitions"][0]["id"];
        assert_eq!(acks, format!("OK\nOK\nACK|{original}\nACK|{name}/orders|0|{partition}\nBYE"));
    }
}

#[test]
fn queues_keep_their_settings_and_the_state_of_each_message() {
    let old = Installation::start();
    for name in DATA_SETS {
        let queue = format!("/messages/messages/queue/{name}");
        let receive = |suffix| {
            old.api(&format!("GET {queue}{suffix}?max=10&wait=60s"), "")["messages"].take()
        };
        old.api(&format!("POST {queue}"), r#"{"data": "duplicate", "dedup": "d1"}"#);
        let dead = format!("{name}-failures");
        assert_includes(
            &old.api(&format!("GET /messages/queues/{name}"), ""),
            &json!({
                "settings": {"hold_ms": 7_200_000, "ttl_ms": 1_728_000_000, "attempts": 2, "dead": dead},
                "counts": {"waiting": 3, "delayed": 1, "in_hand": 1, "done": 2},
            }),
        );
        let dead_letter = json!({"$from": name, "$attempts": "2", "$reason": "second error"});
        assert_includes(
            &receive("-failures"),
            &json!([{"data": "dead", "attributes": dead_letter}]),
        );
        let ready = receive("");
        assert_includes(
            &ready,
            &json!([
                {"data": "failed", "attempt": 2},
                {"data": "ready", "attempt": 1, "attributes": {"size": "large"}},
            ]),
        );

        // The old receipt is valid, and its message has blocked the next one of its group.
        old.api(&format!("POST {queue}/{}/done", old.credential(name, "receipt")), "{}");
        assert_includes(&receive(""), &json!([{"data": "behind in flight", "group": "g"}]));

        let receipt = ready[0]["receipt"].as_str().expect("a receipt");
        old.api(&format!("POST {queue}/{receipt}/return"), r#"{"reason": "new error"}"#);
        let history = receive("-failures")[0]["attributes"]["$history"].to_string();
        assert!(history.contains("old error") && history.contains("new error"), "{history}");
    }
}

#[test]
fn kafka_groups_keep_their_offsets() {
    const OFFSET_FETCH: u8 = 9;
    const SASL_HANDSHAKE: u8 = 17;
    const SASL_AUTHENTICATE: u8 = 36;
    let old = Installation::start();
    let mut stream = old.send(1, &[]);
    let mut request = |api: u8, version: u8, body: &[u8]| {
        let request =
            [&[0, api, 0, version, 0, 0, 0, 1][..], &length_prefixed("test"), body].concat();
        stream
            .write_all(&[&(request.len() as u32).to_be_bytes(), &request[..]].concat())
            .expect("sent");
        let length = read_bytes(&mut stream, 4).try_into().expect("four bytes");
        read_bytes(&mut stream, u32::from_be_bytes(length) as usize)
    };
    request(SASL_HANDSHAKE, 1, &length_prefixed("PLAIN"));
    let login = length_prefixed(&format!("\0admin\0{}", old.admin_key()));
    request(SASL_AUTHENTICATE, 0, &[&[0, 0], &login[..]].concat());
    for name in DATA_SETS {
        // The group has read both records of its topic.
        let records = old.lines(old.admin_key(), &format!("FETCH|{name}/kafka|0"));
        let last = records.lines().find(|line| line.ends_with("|1||two")).expect("a record");
        let last: u64 = last.split('|').nth(2).and_then(|it| it.parse().ok()).expect("an offset");
        // One topic with one partition, whose number is 1.
        let one = 1_u32.to_be_bytes();
        let partition = [&one[..], &length_prefixed(&format!("{name}.kafka")), &one, &one].concat();
        let group = length_prefixed(&format!("{name}-group"));
        let response = request(OFFSET_FETCH, 1, &[&group[..], &partition].concat());
        let expected = [&partition[..], &(last + 1).to_be_bytes()].concat();
        assert_eq!(response[4..4 + expected.len()], expected, "{name}");
    }
}

#[test]
fn mqtt_sessions_keep_their_subscriptions_and_topics_their_retained_messages() {
    let old = Installation::start();
    // All packets are short enough for a length of one byte.
    let packet = |first: u8, parts: &[&[u8]]| {
        let body = parts.concat();
        [&[first, body.len() as u8], &body[..]].concat()
    };
    for name in DATA_SETS {
        // MQTT 3.1.1 with a user name and a password, and without the flag for a clean session.
        let login =
            [length_prefixed(name), length_prefixed("admin"), length_prefixed(old.admin_key())]
                .concat();
        let mut stream =
            old.send(2, &packet(0x10, &[&length_prefixed("MQTT"), &[4, 0xc0, 0, 0], &login]));
        assert_eq!(read_bytes(&mut stream, 4), [0x20, 2, 1, 0], "the session is present");
        let topic = length_prefixed(&format!("{name}/mqtt/door"));
        let missed = read_bytes(&mut stream, 2 + topic.len() + 2 + "missed".len());
        let packet_id = &missed[2 + topic.len()..][..2];
        assert_eq!(missed, packet(0x32, &[&topic, packet_id, b"missed"]), "a PUBLISH with QoS 1");

        let topic = length_prefixed(&format!("{name}/retained"));
        stream.write_all(&packet(0x82, &[&[0, 1], &topic, &[0]])).expect("sent");
        let expected =
            [packet(0x90, &[&[0, 1, 0]]), packet(0x31, &[&topic, b"retained value"])].concat();
        assert_eq!(read_bytes(&mut stream, expected.len()), expected, "SUBACK and the message");
    }
}

#[test]
fn jobs_keep_their_definition_status_and_commands() {
    let old = Installation::start();
    for name in DATA_SETS {
        let work = json!({"from": format!("{name}/input"), "map": "sort", "timeout_ms": 90_000});
        let into = json!({"topic": format!("{name}/output")});
        let job = json!({"name": name, "work": work, "into": into, "every_ms": 60_000});
        let status = old.json_output(&["job", "status", name]);
        assert_includes(&status, &json!({"jobs": [{"job": job, "state": "stopped"}]}));
    }
    // Only `aklight-jobs` reads the commands, so the test decodes them with the type that it uses.
    let records = old.lines(old.admin_key(), &format!("FETCH|{}|0", jobs::COMMANDS));
    let payloads = records.lines().filter_map(|line| line.splitn(6, '|').nth(5));
    let actions = payloads.map(|it| serde_json::from_str::<JobCommand>(it).expect(it).action);
    assert_eq!(actions.collect::<Vec<_>>(), [JobAction::Run, JobAction::Stop].repeat(2));
}

#[test]
fn a_consumer_keeps_its_alerts_notifications_mutes_and_rules() {
    let old = Installation::start();
    let (url, bodies) = http_server("");
    let mut consumer = old.command(&["consumer", "--offsets-dir=offsets", "--group-wait=100ms"]);
    consumer.arg(format!("--webhook-url={url}"));
    let _consumer = RunningProcess::start(consumer);
    let expect = |state: &str, host: &str| {
        let topic = format!("metrics/docker/{host}/heat");
        let alert =
            json!({"rule": "too-hot", "state": state, "topic": topic, "severity": "critical"});
        let body = bodies.recv_timeout(TEST_TIMEOUT).expect("a notification");
        assert_includes(&serde_json::from_str(&body).expect("JSON"), &json!({"alerts": [alert]}));
    };
    let produce = |host: &str, value: u32| {
        let ts = jiff::Timestamp::now().as_millisecond() + old.clock_shift_s * 1000;
        let sample = json!({"ts": ts, "value": value});
        old.lines(old.admin_key(), &format!("PRODUCE|metrics/docker/{host}/heat|k|{sample}"));
    };
    // This notification was pending, and its alert is still firing.
    expect("firing", "oven");
    produce("oven", 20);
    expect("ok", "oven");
    produce("muted", 99);
    produce("stove", 99);
    expect("firing", "stove");
}

#[test]
fn a_producer_sends_its_spool_and_keeps_its_container_state() {
    let old = Installation::start();
    // Only a container engine makes a producer show this state, so the test reads it with the producer's library.
    let file = read_json(&old.dir, "spool/containers");
    let (id, saved) = file.as_object().and_then(|all| all.iter().next()).expect("a container");
    assert_includes(saved, &json!({"name": "aklight-fixture", "on_purpose": true}));
    assert_includes(&json!(StateFile::open(&old.dir.path().join("spool")).take(id)), saved);

    let producer = old.command(&["producer", "--id=new-host", "--spool-dir=spool", "--docker=off"]);
    let _producer = RunningProcess::start(producer);
    for topic in ["metrics/docker/old-host/memory", "events/docker/old-host/aklight-fixture"] {
        let records = old.lines(old.admin_key(), &format!("FETCH|{topic}|0|*|1|60000"));
        assert!(records.contains(&format!("MESSAGE|{topic}|")), "{records}");
    }
}
