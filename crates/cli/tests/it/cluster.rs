//! Tests of `aklight cluster` and `aklight debug fault`, with a fake server that responds like the HTTP
//! port of a broker.

use std::io::{BufRead, BufReader, Read, Write};
use std::iter::repeat;
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::support::{RunningProcess, aklight, error_of, stdout_of, unused_address};

/// A status and a body, or `None` to close the connection without a response.
type CannedResponse = Option<(u16, Value)>;

/// A fake HTTP server that returns the given responses in order, and then repeats the last one.
struct FakeHttpServer {
    address: String,
    requests: Arc<Mutex<Vec<(String, Value)>>>,
}

impl FakeHttpServer {
    fn start(responses: Vec<CannedResponse>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
        let address = listener.local_addr().expect("an address").to_string();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&requests);
        std::thread::spawn(move || {
            let last = responses.last().expect("a response");
            for (stream, response) in listener
                .incoming()
                .zip(responses.iter().chain(repeat(last)))
            {
                let stream = stream.expect("a connection");
                let request = read_request(&stream);
                shared.lock().expect("no panic").push(request);
                if let Some((status, body)) = response {
                    respond(&stream, *status, &body.to_string());
                }
            }
        });
        Self { address, requests }
    }

    fn requests(&self) -> Vec<(String, Value)> {
        self.requests.lock().expect("no panic").clone()
    }
}

/// Reads a request. Returns its method and path, and its body.
fn read_request(stream: &TcpStream) -> (String, Value) {
    let mut reader = BufReader::new(stream);
    let lines = (&mut reader)
        .lines()
        .map(|line| line.expect("a line").trim().to_lowercase());
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().expect("a length"))];
    reader.read_exact(&mut body).expect("a body");
    if head[0].starts_with("post") {
        assert!(
            head.contains(&"content-type: application/json".to_owned()),
            "{head:?}"
        );
    }
    let target = head[0].trim_end_matches(" http/1.1").to_owned();
    (target, serde_json::from_slice(&body).unwrap_or_default())
}

fn respond(mut stream: &TcpStream, status: u16, body: &str) {
    let head = format!(
        "HTTP/1.1 {status} X\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n",
        body.len()
    );
    stream
        .write_all(format!("{head}{body}").as_bytes())
        .expect("written");
}

fn view(leader: Option<u64>, term: u64) -> Value {
    let broker = |id: u64| {
        let state = if leader.is_some() || id != 1 {
            "alive"
        } else {
            "dead"
        };
        json!({ "id": id, "address": format!("broker{id}:7000"), "peer": format!("broker{id}:7090"),
                "http": format!("broker{id}:7070"), "state": state, "voter": true, "fault": null,
                "rack": "", "decommissioning": false, "disk_bytes": null })
    };
    let replicas: Vec<_> = (1..=3)
        .map(|id| json!({ "broker": id, "last": 90 + id, "lag": 3 - id }))
        .collect();
    json!({
        "cluster": "c-1", "reported_by": 1, "version": "0.1.0",
        "brokers": [broker(1), broker(2), broker(3)],
        "groups": [{ "group": "metadata", "leader": leader, "term": term, "voters": [1, 2, 3],
                     "learners": [], "committed": 93, "start": 0, "end": 0, "replicas": replicas,
                     "under_replicated": false }],
    })
}

fn ok(body: Value) -> CannedResponse {
    Some((200, body))
}

#[test]
fn the_status_is_shown_as_tables_and_as_json() {
    let http = FakeHttpServer::start(vec![ok(view(Some(3), 7))]);
    let flag = format!("--http={}", http.address);
    for args in [&["cluster"][..], &["cluster", "status"]] {
        let shown = stdout_of(&[args, &[&flag]].concat());
        let lines: Vec<Vec<&str>> = shown
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        assert_eq!(
            lines[1],
            ["1", "broker1:7000", "alive", "voter", "-", "0", "-", "-"],
            "{shown}"
        );
        assert_eq!(
            lines[5],
            ["metadata", "-", "3", "7", "93", "2", "1", "leader"],
            "{shown}"
        );

        let json_output = stdout_of(&[args, &[&flag, "--output=json"]].concat());
        assert_eq!(
            serde_json::from_str::<Value>(&json_output).expect("json"),
            view(Some(3), 7)
        );
    }

    assert!(
        http.requests()
            .iter()
            .all(|(target, _)| target == "get /cluster")
    );
}

#[test]
fn a_query_fails_over_to_a_broker_that_responds() {
    let unformed = Some((
        503,
        json!({ "error": "not formed yet: broker 3 is missing" }),
    ));
    let first = FakeHttpServer::start(vec![unformed]);
    let second = FakeHttpServer::start(vec![ok(view(Some(1), 1))]);
    let unreachable = unused_address();
    let all_brokers = format!("--http={unreachable},{},{}", first.address, second.address);
    assert!(stdout_of(&["cluster", &all_brokers]).contains("broker2:7000"));

    let failing_brokers = format!("--http={unreachable},{}", first.address);
    let text = error_of(&["cluster", &failing_brokers]);
    assert!(
        text.contains("not formed yet: broker 3 is missing (refused by http://"),
        "{text}"
    );

    let text = error_of(&["cluster", &format!("--http={unreachable}")]);
    assert!(
        text.contains("no broker responds") && text.contains("connection refused"),
        "{text}"
    );
}

#[test]
fn mutations_are_posted_with_the_right_body() {
    let http = FakeHttpServer::start(vec![ok(json!({ "done": "accepted" }))]);
    let flag = format!("--http={}", http.address);
    let check = |args: &[&str], path: &str, body: Value| {
        assert_eq!(stdout_of(&[args, &[&flag]].concat()), "accepted\n");
        let (target, received) = http.requests().pop().expect("a request");
        assert_eq!(
            (target, received),
            (format!("post {path}"), body),
            "{args:?}"
        );
    };

    let member = json!({ "id": 4, "peer": "broker4:7090" });
    check(
        &["cluster", "add", "4@broker4:7090"],
        "/cluster/add",
        member,
    );
    check(
        &["cluster", "remove", "broker2"],
        "/cluster/remove",
        json!({ "id": 2 }),
    );

    let replacement = json!({ "dead": 2, "id": 4, "peer": "broker4:7090" });
    check(
        &["cluster", "replace", "2", "4@broker4:7090"],
        "/cluster/replace",
        replacement,
    );

    for (group, name) in [
        ("metadata", "metadata"),
        ("1", "partition 1"),
        ("partition 1", "partition 1"),
    ] {
        let body = json!({ "group": name, "to": 3 });
        check(
            &["cluster", "transfer-leader", group, "3"],
            "/cluster/transfer-leader",
            body,
        );
    }

    for fault in ["dead", "alive", "isolate"] {
        let body = json!({ "broker": 2, "fault": fault });
        check(&["debug", "fault", "broker2", fault], "/fault", body);
    }
    let slow = json!({ "broker": 2, "fault": "slow", "ms": 100 });
    check(&["debug", "fault", "2", "slow", "100ms"], "/fault", slow);
}

#[test]
fn the_brokers_error_message_is_shown() {
    let refusal = json!({ "error": "start broker 2 with --allow-faults" });
    let http = FakeHttpServer::start(vec![Some((403, refusal)), Some((404, json!("what?")))]);
    let flag = format!("--http={}", http.address);
    let text = error_of(&["debug", "fault", "2", "dead", &flag]);
    assert!(
        text.contains("start broker 2 with --allow-faults (refused by http://"),
        "{text}"
    );

    let text = error_of(&["debug", "fault", "2", "dead", &flag]);
    assert!(
        text.contains("is this the HTTP port of a broker?"),
        "{text}"
    );
}

#[test]
fn a_mutation_that_may_have_arrived_is_not_retried() {
    let first = FakeHttpServer::start(vec![None]);
    let second = FakeHttpServer::start(vec![ok(json!({ "done": "twice" }))]);
    let flag = format!("--http={},{}", first.address, second.address);
    let text = error_of(&["cluster", "remove", "2", &flag]);
    assert!(
        text.contains("received the request but did not respond"),
        "{text}"
    );
    assert_eq!((first.requests().len(), second.requests().len()), (1, 0));

    let flag = format!("--http={},{}", unused_address(), second.address);
    let result = stdout_of(&["cluster", "remove", "2", &flag]);
    assert_eq!(result, "twice\n", "the first got no request");
}

#[test]
fn watch_reports_an_election() {
    let unavailable = Some((503, json!({ "error": "not now" })));
    let http = FakeHttpServer::start(vec![
        ok(view(Some(1), 7)),
        unavailable,
        ok(view(None, 8)),
        ok(view(Some(2), 9)),
    ]);
    let flag = format!("--http={}", http.address);
    let mut watch = RunningProcess::start(aklight(&["cluster", "status", "--watch", &flag]));
    watch.wait_for(&["metadata", "1", "7"]);
    watch.wait_for(&["* broker 1 is dead"]);
    watch.wait_for(&["* metadata: no leader, after broker 1"]);
    watch.wait_for(&["* broker 1 is alive"]);
    watch.wait_for(&["* metadata: broker 2 was elected in term 9"]);
    watch.wait_for(&["metadata", "leader"]);
}
