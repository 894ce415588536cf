//! Tests topics and queues over REST, against real brokers.

use std::io::{BufRead, BufReader, Read};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Instant;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::auth::root_key;
use crate::support::cluster::Cluster;
use crate::support::{
    BrokerProcess, TIMEOUT, TWO_SEGMENTS, file_contains, send_raw, start_broker, try_http,
    wait_until,
};

const JOBS: &str = "/messages/messages/queue/jobs";
pub(crate) const TOPIC: &str = "/messages/messages/topic";

pub(crate) fn start(flags: &[&str]) -> (TempDir, BrokerProcess, RestClient) {
    let (dir, broker) = start_broker(flags);
    let mut client = RestClient {
        address: broker.http,
        headers: String::new(),
    };
    if flags.contains(&"--require-auth") {
        client = client.with_header(&format!("Authorization: Bearer {}", root_key(dir.path())));
    }
    (dir, broker, client)
}

/// Sends requests with some headers. Like `curl -d`, it does not declare a body as JSON.
pub(crate) struct RestClient {
    address: SocketAddr,
    headers: String,
}

impl RestClient {
    pub(crate) fn for_broker(cluster: &Cluster, id: u64) -> Self {
        Self {
            address: cluster.http_address(id),
            headers: String::new(),
        }
    }

    pub(crate) fn with_header(&self, header: &str) -> Self {
        Self {
            address: self.address,
            headers: format!("{}{header}\r\n", self.headers),
        }
    }

    /// Creates a key, and returns a client that uses it.
    pub(crate) fn with_permissions(&self, id: &str, permissions: &[&str]) -> Self {
        let key = json!({"id": id, "permissions": permissions});
        let key =
            self.with_header("Content-Type: application/json")
                .request("POST /auth/keys", key, 201);
        let headers = format!("Authorization: Bearer {}\r\n", text(&key["key"]));
        Self {
            address: self.address,
            headers,
        }
    }

    pub(crate) fn raw(&self, request: &str, body: &str) -> (u16, String) {
        let head = format!("{request} HTTP/1.1\r\n{}", self.headers);
        try_http(self.address, &head, body).expect("HTTP is served")
    }

    #[track_caller]
    pub(crate) fn request(&self, request: &str, body: Value, status: u16) -> Value {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let (got, response) = self.raw(request, &body);
        assert_eq!(got, status, "{request}: {response}");
        serde_json::from_str(&response).unwrap_or_else(|_| panic!("{request}: {response}"))
    }

    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> Value {
        self.request(&format!("GET {path}"), Value::Null, 200)
    }

    #[track_caller]
    pub(crate) fn post(&self, path: &str, body: Value) -> Value {
        self.request(&format!("POST {path}"), body, 200)
    }

    /// Repeats a request while the response is 503, as during an election. Returns the status and the body.
    pub(crate) fn request_with_retry(&self, request: &str, body: &Value) -> (u16, Value) {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let attempt = || Some(self.raw(request, &body)).filter(|(status, _)| *status != 503);
        let (status, response) = wait_until(request, attempt);
        (status, response.parse().expect("JSON"))
    }

    /// Sends a GET without waiting for the response. With HTTP/1.0, the response is not chunked.
    pub(crate) fn begin(&self, path: &str) -> SseClient {
        let request = format!("GET {path} HTTP/1.0\r\nHost: x\r\n{}\r\n", self.headers);
        SseClient {
            lines: BufReader::new(send_raw(self.address, request)),
            id: String::new(),
        }
    }

    pub(crate) fn subscribe(&self, pattern: &str) -> SseClient {
        let mut stream = self.begin(&format!("{TOPIC}/{pattern}"));
        assert_eq!(stream.next().expect("a first event").0, "hello");
        stream
    }
}

pub(crate) struct SseClient {
    lines: BufReader<TcpStream>,
    /// The id of the last event.
    pub(crate) id: String,
}

impl SseClient {
    /// Returns the name and the data of the next event other than `alive`, or `None` at the end.
    pub(crate) fn next(&mut self) -> Option<(String, Value)> {
        let mut name = String::new();
        let deadline = Instant::now() + TIMEOUT;
        for line in (&mut self.lines).lines() {
            // The deadline is checked here, because `alive` events keep the socket from timing out.
            assert!(Instant::now() < deadline, "no event came in time");
            match line.expect("the stream stays open").split_once(": ") {
                Some(("id", id)) => id.clone_into(&mut self.id),
                Some(("event", event)) => event.clone_into(&mut name),
                Some(("data", _)) if name == "alive" => name.clear(),
                Some(("data", data)) => return Some((name, data.parse().expect("JSON"))),
                _ => {}
            }
        }
        None
    }

    #[track_caller]
    pub(crate) fn record(&mut self) -> Value {
        let (name, record) = self.next().expect("a record");
        assert_eq!(name, "", "{record}");
        record
    }

    /// Returns the body of a response that is not a stream.
    fn body(self) -> Value {
        let line = self
            .lines
            .lines()
            .map(|line| line.expect("a response"))
            .last();
        line.expect("a body").parse().expect("JSON")
    }
}

pub(crate) fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("not a text: {value}"))
}

#[test]
#[ignore = "needs curl"]
fn the_curl_examples_of_the_documentation_work() {
    let (dir, broker, root) = start(&["--require-auth"]);
    let ada = json!({"username": "ada", "password": "correct horse", "permissions": ["admin"]});
    root.with_header("Content-Type: application/json")
        .request("POST /auth/register", ada, 201);
    let (_, lines) = include_str!("../../../docs/reference/http.md")
        .split_once("```sh\n")
        .expect("lines");
    let (lines, _) = lines.split_once("```").expect("their end");
    assert_eq!(
        lines.lines().filter(|line| line.contains("curl ")).count(),
        10
    );

    let output = dir.path().join("output");
    let mut shell = Command::new("sh");
    shell
        .arg("-ec")
        .arg(lines.replace(":7070", &format!(":{}", broker.http.port())));
    shell
        .env("no_proxy", "*")
        .stdout(std::fs::File::create(&output).expect("a file"));
    assert!(shell.status().expect("a shell").success());

    // The subscription continues in the background, until the broker ends.
    wait_until("the event arrives", || {
        file_contains(&output, br#""data":"order 17"}"#)
    });
    let output = std::fs::read_to_string(output).expect("text");
    assert!(!output.contains("\"error\""), "{output}");
    assert!(
        output.contains(r#""in_flight":0,"moving":0,"done":1"#),
        "{output}"
    );
}

#[test]
fn a_queue_is_created_changed_and_deleted() {
    let (_dir, _broker, client) = start(&[]);
    let new = json!({"name": "jobs", "visibility_timeout_ms": 1000, "ttl_ms": 60_000, "max_attempts": null});
    let queue = client.request("POST /messages/queues", new.clone(), 201);
    client.request("POST /messages/queues", new, 409);
    assert_eq!(client.get("/messages/queues"), json!({"queues": [queue]}));

    let change = json!({"ttl_ms": null, "max_attempts": 2, "dead_letter_queue": "failed"});
    assert_eq!(
        client.request("PATCH /messages/queues/jobs", change, 200)["settings"],
        json!({"visibility_timeout_ms": 1000, "delay_ms": 0, "ttl_ms": null, "max_attempts": 2, "dead_letter_queue": "failed", "labels": {}})
    );

    client.post(JOBS, json!([{"data": "a"}, {"data": "b", "delay": "1h"}]));
    let counts = || client.get("/messages/queues/jobs")["counts"].clone();
    assert_eq!([&counts()["ready"], &counts()["delayed"]], [1, 1]);
    client.post("/messages/queues/jobs/purge", Value::Null);
    assert_eq!(counts()["done"], 2);

    client.request("DELETE /messages/queues/jobs", Value::Null, 200);
    for method in ["GET", "PATCH", "DELETE"] {
        client.request(&format!("{method} /messages/queues/jobs"), Value::Null, 404);
    }
}

#[test]
fn a_message_is_nacked_dead_lettered_redriven_and_acked() {
    let (_dir, _broker, client) = start(&[]);
    client.request(
        "POST /messages/queues",
        json!({"name": "jobs", "max_attempts": 2}),
        201,
    );

    let sent = json!({"data": {"n": 1}, "group": "g", "dedup": "d", "attributes": {"a": "b"}});
    let ids = client.post(JOBS, json!([sent, sent]))["ids"].clone();
    assert_eq!(ids[0], ids[1], "the second is a duplicate");
    let receive = || client.get(&format!("{JOBS}?wait=20&hold=1h&max=10"))["messages"][0].clone();
    let path = |message: &Value, verb| format!("{JOBS}/{}/{verb}", text(&message["receipt"]));
    let first = receive();
    assert_eq!(
        [&first["data"], &first["group"], &first["attributes"]["a"]],
        [r#"{"n":1}"#, "g", "b"]
    );

    client.post(&path(&first, "hold"), Value::Null);
    client.post(&path(&first, "return"), Value::Null);
    let second = receive();
    assert_eq!((&second["id"], &second["attempt"]), (&ids[0], &json!(2)));

    client.request(
        &format!("POST {}", path(&first, "hold")),
        json!({"hold": 5}),
        409,
    );
    client.post(&path(&second, "return"), json!({"reason": "no luck"}));
    wait_until("the dead letter is moved back", || {
        client.raw("POST /messages/queues/jobs.dead/redrive", "").1 == r#"{"moved":1}"#
    });
    client.post(&path(&receive(), "done"), Value::Null);
    assert_eq!(client.get(JOBS), json!({"messages": []}));
}

#[test]
fn any_bytes_arrive_as_they_were_sent() {
    let (_dir, _broker, client) = start(&[]);
    let message = json!({"data": "/wAK", "attributes": {"a": "Yg=="}, "encoding": "base64"});
    let long = "x".repeat(1_000_000);
    client.post(JOBS, json!([message, {"data": long}]));
    let got = client.get(&format!("{JOBS}?max=2&ack=auto"))["messages"].clone();
    for (field, value) in message.as_object().expect("an object") {
        assert_eq!(&got[0][field], value);
    }

    assert!(got[1]["data"] == long && got[1].get("encoding").is_none());
    assert_eq!(client.get("/messages/queues/jobs")["counts"]["done"], 2);

    let streams = [client.subscribe("t"), client.subscribe("t")];
    let record = json!({"data": "/wAK", "key": "aw==", "headers": [["a", ""], ["a", "Yg=="]], "encoding": "base64"});
    let stored = client.post(
        &format!("{TOPIC}/t"),
        json!([record, {"data": long, "key": "k"}]),
    );
    for mut stream in streams {
        let got = stream.record();
        let fields =
            [&record, &stored["records"][0]].map(|all| all.as_object().expect("an object"));
        fields
            .into_iter()
            .flatten()
            .for_each(|(field, value)| assert_eq!(&got[field], value));
        assert!(stream.record()["data"] == long);
    }
}

#[test]
fn head_and_cross_site_requests_neither_receive_nor_send() {
    let (_dir, _broker, client) = start(&[]);
    client.post(JOBS, json!({"data": "precious"}));
    assert_eq!(client.raw(&format!("HEAD {JOBS}?ack=auto"), "").0, 405);
    let browser = client.with_header("User-Agent: Mozilla/5.0");
    browser.request(&format!("GET {JOBS}?ack=auto"), Value::Null, 403);
    for origin in ["Origin: http://evil.example", "Origin: null"] {
        browser
            .with_header(origin)
            .request(&format!("POST {JOBS}"), json!({"data": "x"}), 403);
    }

    let got = browser
        .with_header("X-AKLight-Take: 1")
        .get(&format!("{JOBS}?max=9"))["messages"]
        .clone();
    assert_eq!(
        (got.as_array().map(Vec::len), &got[0]["attempt"]),
        (Some(1), &json!(1))
    );
}

#[test]
fn waiting_workers_are_exempt_from_request_and_pre_auth_limits() {
    let (_dir, _broker, client) = start(&[]);
    let wait = |_| {
        let worker = client.begin(&format!("{JOBS}?wait=5m"));
        // This round trip keeps the test from opening connections faster than the broker reads their requests.
        assert_eq!(client.raw("GET /livez", "").0, 200);
        worker
    };
    let workers: Vec<_> = (0..100).map(wait).collect();
    client.get("/api/last?match=a");
    client.post(JOBS, (0..100).map(|n| json!({"data": n})).collect());

    let got = workers
        .into_iter()
        .map(|worker| worker.body()["messages"][0]["data"].clone());
    let mut got: Vec<u32> = got
        .map(|data| text(&data).parse().expect("a number"))
        .collect();
    got.sort_unstable();
    assert_eq!(got, Vec::from_iter(0..100));
}

#[test]
fn a_stream_resumes_after_any_event_without_loss_or_duplicates() {
    let (_dir, _broker, client) = start(&["--partitions", "3"]);
    let mut first = client.subscribe("a/+");
    let _other = client.subscribe("a/%23");

    // The records are many times as long as one read of a stream.
    let record = |n: u32| json!({"data": format!("{n:01000}"), "key": n.to_string()});
    for (topic, range) in [("a/x", 0..150), ("b", 900..950), ("a/y", 150..300)] {
        client.post(&format!("{TOPIC}/{topic}"), range.map(record).collect());
    }

    let mut id = first.id.clone();
    let mut got = Vec::new();
    let number = |record: Value| text(&record["data"]).parse::<u32>().expect("a number");
    for events in [0, 1, 7, 100, 192] {
        let mut stream = client
            .with_header(&format!("Last-Event-ID: {id}"))
            .subscribe("a/+?from=start");
        got.extend((0..events).map(|_| number(stream.record())));
        id = stream.id;
    }

    for mut got in [got, (0..300).map(|_| number(first.record())).collect()] {
        got.sort_unstable();
        assert_eq!(got, Vec::from_iter(0..300));
    }
    let mut stream = client.subscribe(&format!("a/+?offset={id}"));
    client.post(&format!("{TOPIC}/a/z"), json!({"data": "last"}));

    let last = stream.record();
    assert_eq!(last["data"], "last");
    let mut since = client.subscribe(&format!("a/z?from={}", last["time"]));
    assert_eq!(since.record(), last);
}

#[test]
fn streams_of_rare_topics_get_their_records_while_others_come_and_go() {
    let (_dir, _broker, client) = start(&[]);
    let publish =
        |topic, n: u32| client.post(&format!("{TOPIC}/{topic}"), json!({"data": n.to_string()}));

    // The streams of the first round end when the second one begins.
    for round in [0, 100] {
        let [mut rare, leaving, mut any] = ["a/x", "a/x", "%2B/x"].map(|to| client.subscribe(to));
        drop(leaving);
        for n in round..round + 20 {
            publish("other", n);
            publish("a/x", n);
            assert_eq!(rare.record()["data"], n.to_string());
        }

        // This stream begins at an offset that is older than the broker's remembered positions of the topic's records.
        let mut late = client.subscribe(&format!("a/x?offset={}", any.id));
        for n in round..round + 20 {
            assert_eq!(
                [&any.record()["data"], &late.record()["data"]],
                [&n.to_string(); 2]
            );
        }
    }
}

#[test]
fn a_stream_that_begins_before_the_log_start_gets_a_gap_event() {
    let (dir, broker, client) = start(&TWO_SEGMENTS);
    let records: Value = (0..200)
        .map(|_| json!({"data": "x".repeat(4000)}))
        .collect();
    (0..8).for_each(|_| drop(client.post(&format!("{TOPIC}/t"), records.clone())));

    // Retention runs at once when a broker starts.
    broker.terminate();
    let broker = BrokerProcess::start_with(dir.path(), &TWO_SEGMENTS);
    wait_until("a purge", || {
        broker
            .connect()
            .request("FETCH|t|0|0|1|0")
            .starts_with("ERR|")
    });

    let mut stream = RestClient {
        address: broker.http,
        ..client
    }
    .subscribe("t?offset=0:0");
    assert_eq!(stream.next().expect("an event").0, "gap");
}

#[test]
fn a_client_that_stops_reading_delays_nobody_and_loses_nothing() {
    let (_dir, _broker, client) = start(&[]);
    let stalled = client.subscribe("t");
    let reading = client.subscribe("t");
    // This is more than the buffers of a socket hold.
    let body = format!(r#"{{"data":"{}"}}"#, "x".repeat(1_000_000));
    (0..8).for_each(|_| assert_eq!(client.raw(&format!("POST {TOPIC}/t"), &body).0, 200));
    for mut stream in [reading, stalled] {
        let first = stream.record()["offset"].as_u64().expect("an offset");
        (1..8).for_each(|n| assert_eq!(stream.record()["offset"], first + n));
    }
}

#[test]
fn workers_that_do_not_read_their_messages_are_evicted() {
    let (_dir, broker, client) = start(&["--partitions", "1", "--compression", "none"]);
    // A response holds five of these messages, which is more than the buffers of a socket hold. The broker's budget
    // allows thirteen such responses.
    let mut line_client = broker.connect();
    let line = format!("PRODUCE|$queue/jobs||{}", "x".repeat(1_000_000));
    (0..70).for_each(|_| line_client.acked(&line));

    let rest = format!("GET {JOBS}?max=5&hold=1h HTTP/1.0\r\nHost: x\r\n\r\n");
    let body = r#"{"QueueUrl":"jobs","MaxNumberOfMessages":5,"VisibilityTimeout":3600}"#;
    let head = "POST / HTTP/1.0\r\nHost: x\r\nX-Amz-Target: AmazonSQS.ReceiveMessage";
    let sqs = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let stall = |request: &String| {
        let socket = send_raw(client.address, request);
        socket.peek(&mut [0]).expect("the response begins");
        socket
    };
    let stalled: Vec<_> = [rest, sqs].iter().cycle().take(13).map(stall).collect();
    let (_, got) = client.request_with_retry(&format!("GET {JOBS}?max=5"), &Value::Null);
    let attempts = got["messages"]
        .as_array()
        .expect("messages")
        .iter()
        .map(|one| &one["attempt"]);
    assert_eq!(attempts.collect::<Vec<_>>(), [1; 5]);

    let is_truncated = |mut socket: &TcpStream| {
        let mut response = Vec::new();
        socket.read_to_end(&mut response).is_err() || !response.ends_with(b"]}")
    };
    assert_eq!(
        stalled.iter().filter(|socket| is_truncated(socket)).count(),
        1
    );
}

#[test]
fn a_deleted_topic_stays_hidden_after_a_restart_and_comes_back_without_its_records() {
    let (dir, broker, client) = start(&[]);
    client.request("POST /messages/topics", json!({"name": "a/empty"}), 201);
    client.post(
        &format!("{TOPIC}/a/b"),
        json!([{"data": "old"}, {"data": "old"}]),
    );
    for name in ["a/empty", "a/b"] {
        client.request("POST /messages/topics", json!({"name": name}), 409);
    }

    client.request("DELETE /messages/topics/a/b", Value::Null, 200);
    broker.kill();
    let broker = BrokerProcess::start(dir.path());
    let client = RestClient {
        address: broker.http,
        ..client
    };
    let listed = || client.get("/messages/topics?match=a/%23")["topics"].clone();
    assert_eq!(listed(), json!([{"name": "a/empty", "records": 0}]));

    client.request("DELETE /messages/topics/a/b", Value::Null, 404);
    client.request("DELETE /messages/topics/a/empty", Value::Null, 200);
    client.post(&format!("{TOPIC}/a/b"), json!({"data": "new"}));
    assert_eq!(listed(), json!([{"name": "a/b", "records": 1}]));
    assert_eq!(client.subscribe("a/b?offset=0").record()["data"], "new");
    assert_eq!(
        broker.connect().listing("TOPICS|a/b")[0],
        "TOPIC|a/b|3",
        "the log keeps them"
    );
}

#[test]
fn a_consumer_is_rewound_to_a_time_unless_it_is_connected() {
    let (_dir, broker, client) = start(&["--partitions", "1"]);
    let mut consumer = broker.connect();
    let mut stream = client.subscribe("t");
    assert_eq!(consumer.request("REGISTER_CONSUMER|c|1"), "OK|0:0");
    assert_eq!(consumer.request("SUBSCRIBE|t"), "OK");

    let mut publish = || {
        client.post(&format!("{TOPIC}/t"), json!({"data": ""}));
        stream.record()
    };
    let first = publish();
    let later = wait_until("a later record", || {
        Some(publish()).filter(|r| r["time"] != first["time"])
    });
    let offset = later["offset"].as_u64().expect("an offset");
    let lag = || client.get("/messages/consumers")["consumers"][0]["lag"].clone();
    wait_until("the pattern is stored", || lag() == offset + 1);
    consumer.send(&format!("ACK|t|{offset}|0"));
    wait_until("the acknowledgement is stored", || lag() == 0);

    let rewind = "POST /messages/consumers/c/rewind";
    let to = json!({"to": later["time"]});
    client.request(rewind, to.clone(), 409);
    drop(consumer);
    wait_until("the consumer is rewound", || {
        client.raw(rewind, &to.to_string()).0 == 200
    });

    let unmoved = client.request(rewind, json!({"to": "2999-01-01T00:00:00Z"}), 200);
    let fields = ["id", "offsets", "lag"].map(|field| unmoved[field].clone());
    assert_eq!(fields, [json!("c"), json!([offset]), json!(1)]);
    assert_eq!(
        broker.connect().request("REGISTER_CONSUMER|c|1"),
        format!("OK|0:{offset}")
    );
    client.request("POST /messages/consumers/nobody/rewind", to, 404);
}

#[test]
fn acls_apply_per_topic_and_queue_and_revocation_ends_pending_requests() {
    let (_dir, broker, root) = start(&["--require-auth"]);
    let shop = root.with_permissions("shop", &["read shop/#", "write in/#", "work mine"]);
    root.request("POST /messages/topics", json!({"name": "secret"}), 201);
    for (request, body) in [
        (format!("GET {TOPIC}/secret"), Value::Null),
        (format!("POST {TOPIC}/shop/a"), json!({"data": ""})),
        (
            "POST /messages/topics".to_owned(),
            json!({"name": "shop/a"}),
        ),
        ("DELETE /messages/topics/in/a".to_owned(), Value::Null),
        ("DELETE /messages/topics/shop/a".to_owned(), Value::Null),
        (
            "POST /messages/consumers/c/rewind".to_owned(),
            json!({"to": "1h"}),
        ),
        (format!("POST {JOBS}"), json!({"data": ""})),
        (format!("GET {JOBS}"), Value::Null),
        (format!("POST {JOBS}/0.1/done"), Value::Null),
    ] {
        shop.request(&request, body, 403);
    }

    assert_eq!(shop.get("/messages/topics")["topics"], json!([]));
    let worker = shop.begin("/messages/messages/queue/mine?wait=5m");
    let mut limited = shop.subscribe("%23");
    let mut all = root.subscribe("other");
    for topic in ["secret", "shop/a"] {
        root.post(&format!("{TOPIC}/{topic}"), json!({"data": "", "key": "k"}));
    }

    assert_eq!(limited.record()["topic"], "shop/a");
    root.request("DELETE /auth/keys/shop", Value::Null, 200);
    assert_eq!(limited.next().expect("a reason").0, "cut");
    assert_eq!(
        (limited.next(), &worker.body()["status"]),
        (None, &json!(401))
    );
    assert!(broker.terminate().success());
    assert_eq!(
        all.next(),
        Some(("cut".to_owned(), json!({"error": "the broker is stopping"})))
    );
}

#[test]
fn invalid_requests_are_rejected_with_problem_details() {
    let (_dir, _broker, client) = start(&[]);
    client.request("POST /messages/queues", json!({"name": "jobs"}), 201);
    let too_long = format!(r#"{{"data":"{}"}}"#, "x".repeat((1 << 20) + 1));
    let bodies = [
        "",
        "{",
        "[]",
        "[[1]]",
        "7",
        r#"{"data":1,"x":1}"#,
        r#"{"data":"\ud800"}"#,
    ];

    let other_bodies = [r#"{"data":"?","encoding":"base64"}"#, &too_long];
    let too_large_body = " ".repeat((3 << 20) + 65_537);
    let mut invalid = Vec::new();
    for path in [JOBS, &format!("{TOPIC}/t")] {
        let (status, response) = client.raw(&format!("POST {path}"), &too_large_body);
        assert_eq!(status, 413, "{response}");

        invalid.extend(
            bodies
                .iter()
                .chain(&other_bodies)
                .map(|body| (format!("POST {path}"), *body)),
        );
    }

    for query in [
        "max=0",
        "max=10001",
        "max=x",
        "wait=6m",
        "wait=-1",
        "hold=1e99",
        "ack=1",
        "x=1",
    ] {
        invalid.push((format!("GET {JOBS}?{query}"), ""));
    }

    for rest in [
        "a%23",
        "%ff",
        "t?from=x",
        "t?offset=9:0",
        "t?offset=0:999",
        "t?from=0&offset=0",
    ] {
        invalid.push((format!("GET {TOPIC}/{rest}"), ""));
    }

    invalid.extend([
        (
            format!("POST {JOBS}"),
            r#"{"data":"","attributes":{"$from":"x"}}"#,
        ),
        (format!("POST {JOBS}"), r#"{"data":"","delay":"99years"}"#),
        (format!("POST {JOBS}/x/done"), ""),
        (format!("POST {JOBS}/0.1/hold"), r#"{"hold":"13h"}"#),
        (format!("POST {JOBS}/0.1/hold?hold=5"), ""),
        (format!("POST {JOBS}/0.1/return"), r#"{"delay":"99years"}"#),
        (format!("POST {TOPIC}/$queue/jobs"), r#"{"data":""}"#),
        (format!("POST {TOPIC}/a/+"), r#"{"data":""}"#),
        ("POST /messages/queues".to_owned(), "{}"),
        (
            "POST /messages/queues".to_owned(),
            r#"{"name":"a","max_attempts":0}"#,
        ),
        ("PATCH /messages/queues/jobs".to_owned(), r#"{"name":"b"}"#),
        ("GET /messages/queues/a%20b".to_owned(), ""),
        ("POST /messages/topics".to_owned(), r#"{"name":"a//b"}"#),
        ("DELETE /messages/topics/$SYS/audit".to_owned(), ""),
    ]);

    for (request, body) in invalid {
        let (status, response) = client.raw(&request, body);
        let excerpt = &body[..body.len().min(50)];
        let has_detail = response.contains(r#""detail":"#);
        assert!(
            status == 400 && has_detail,
            "{request} {excerpt}: {response}"
        );
    }
}

#[test]
fn every_broker_of_a_cluster_serves_every_request() {
    let cluster = Cluster::start(3, &["--partitions", "1"]);
    let clients = [1, 2, 3].map(|id| RestClient::for_broker(&cluster, id));
    let ok = |client: &RestClient, request: &str, body: Value| {
        let (status, response) = client.request_with_retry(request, &body);
        assert_eq!(status, 200, "{request}: {response}");
        response
    };
    for (n, first) in clients.iter().enumerate() {
        let second = &clients[(n + 1) % 3];
        let third = &clients[(n + 2) % 3];
        let name = format!("n{n}");
        for kind in ["topics", "queues"] {
            // Status 409 is accepted too, because the first attempt of a retried request may already have succeeded.
            let (status, response) =
                first.request_with_retry(&format!("POST /messages/{kind}"), &json!({"name": name}));
            assert!([201, 409].contains(&status), "{response}");
            for client in &clients {
                let listed = ok(client, &format!("GET /messages/{kind}"), Value::Null);
                assert_eq!(listed[kind][n]["name"], name, "{listed}");
            }
        }

        let mut stream = second.subscribe(&name);
        ok(
            first,
            &format!("POST {TOPIC}/{name}"),
            json!({"data": "news"}),
        );
        assert_eq!(stream.record()["data"], "news");

        let queue = format!("/messages/messages/queue/{name}");
        ok(
            first,
            &format!("POST {queue}"),
            json!({"data": "work", "dedup": "once"}),
        );

        // A response that is lost in an election hides its message only for a short time.
        let got = ok(second, &format!("GET {queue}?wait=20&hold=2"), Value::Null);
        let message = &got["messages"][0];
        assert_eq!(message["data"], "work");

        ok(
            third,
            &format!("POST {queue}/{}/done", text(&message["receipt"])),
            Value::Null,
        );
        let counts = &ok(first, &format!("GET /messages/queues/{name}"), Value::Null)["counts"];
        assert_eq!([&counts["sent"], &counts["done"]], [1, 1]);
    }
}

#[test]
fn a_stream_resumes_at_another_broker_without_loss_or_duplicates() {
    let mut cluster = Cluster::start(3, &["--partitions", "2"]);
    let victim = cluster.agreed_leader("partition 0");
    let [writer, other] =
        [victim, victim + 1].map(|id| RestClient::for_broker(&cluster, id % 3 + 1));
    let publish = |numbers: std::ops::Range<u32>| {
        let records = numbers
            .map(|n| json!({"data": n, "key": n.to_string()}))
            .collect();
        assert_eq!(
            writer
                .request_with_retry(&format!("POST {TOPIC}/t"), &records)
                .0,
            200
        );
    };

    let mut stream = RestClient::for_broker(&cluster, victim).subscribe("t");
    publish(0..40);
    let mut got: Vec<_> = (0..25).map(|_| stream.record()).collect();
    cluster.kill(victim);

    // The new stream begins while partition 0 has no leader.
    let mut stream = other
        .with_header(&format!("Last-Event-ID: {}", stream.id))
        .subscribe("t");
    publish(40..80);

    // A repeated request may store records twice, so the stream is compared with the log.
    let log = cluster.records(victim % 3 + 1);
    assert!(log.len() >= 80);
    got.extend((got.len()..log.len()).map(|_| stream.record()));
    got.sort_by_key(|record| record["partition"].as_u64());

    for (record, (partition, offset, line)) in got.iter().zip(log) {
        assert_eq!(
            [&record["partition"], &record["offset"]],
            [u64::from(partition), offset]
        );
        assert!(
            line.ends_with(&format!("|{}", text(&record["data"]))),
            "{line} {record}"
        );
    }
}
