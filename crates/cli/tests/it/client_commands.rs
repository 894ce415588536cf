//! Tests of the commands that connect to a broker, with a real broker.

use std::process::Stdio;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::{
    RunningProcess, TestBroker, aklight, error_of, run, stdout_of, stdout_with_input, wait_for_end,
    wait_until,
};

fn produce_lines(broker: &TestBroker, topic: &str, lines: &str) -> String {
    let command = aklight(&["produce", topic, "k", "-", "--output=json", &broker.brokers]);
    stdout_with_input(command, lines)
}

#[test]
fn produced_records_can_be_fetched_and_listed() {
    let mut broker = TestBroker::start();
    let flag = broker.brokers.clone();
    assert_eq!(
        stdout_of(&["produce", "a/b", "key", "one|1", &flag]).trim_end(),
        "p0@0  a/b"
    );

    let stored = produce_lines(&broker, "a/c", "two\nthree");
    assert_eq!(stored.lines().count(), 2, "{stored}");

    let output = stdout_of(&["fetch", "a/+", "--output=json", &flag]);
    let payload = |line: &str| serde_json::from_str::<Value>(line).expect("json")["payload"].take();
    let payloads: Vec<_> = output.lines().map(payload).collect();
    assert_eq!(payloads.len(), 3, "{output}");

    for payload in ["one|1", "two", "three"] {
        assert!(payloads.iter().any(|p| p == payload), "{output}");
    }
    let one = stdout_of(&["fetch", "a/b", "--max=1", &flag]);
    assert!(
        one.starts_with("20") && one.contains("  p0@0 ") && one.contains("one|1"),
        "{one}"
    );

    let topics = stdout_of(&["topics", "a/#", &flag]);
    assert!(
        topics.starts_with("TOPIC  RECORDS\n") && topics.contains("a/c    2"),
        "{topics}"
    );

    let status = stdout_of(&["cluster", "status", &flag]);
    assert!(status.contains("alive"), "{status}");
    let http = format!("--http=127.0.0.1:{}", broker.port + 70);
    let events = stdout_of(&["debug", "events", &http]);
    assert!(
        events.starts_with("AT") && events.lines().count() > 1,
        "{events}"
    );

    broker.process.signal(Signal::SIGTERM);
    assert_eq!(broker.process.wait().code(), Some(0));
}

#[test]
fn time_ranges_and_the_newest_records_are_merged_in_timestamp_order() {
    let broker = TestBroker::start();
    let flag = broker.brokers.as_str();
    let start: jiff::Timestamp = "2024-12-17T22:00:00Z".parse().expect("a time");
    for n in 0..12 {
        let ts = start.as_millisecond() + n * 60_000;
        // The two keys are chosen to map to different partitions, so that `fetch` has to merge the records by time.
        let key = ["a", "b"][usize::try_from(n % 2).expect("0 or 1")];
        stdout_of(&[
            "produce",
            "shop/orders",
            key,
            &format!("{{\"ts\":{ts},\"value\":{n}}}"),
            flag,
        ]);
    }

    let printed = |args: &[&str]| {
        let output = aklight(&[args, &["--output=table", flag]].concat())
            .env("TZ", "CET-1")
            .output();
        String::from_utf8(output.expect("ran").stdout).expect("text")
    };
    let values = |text: &str| {
        let values = text
            .lines()
            .map(|line| line.rsplit_once(':').expect("a value").1);
        values
            .map(|value| value.trim_end_matches('}').parse().expect("a number"))
            .collect::<Vec<u32>>()
    };

    let range = [
        "fetch",
        "shop/#",
        "--from=2024-12-17T23:03",
        "--to=2024-12-17T23:06",
    ];
    let text = printed(&range);
    assert_eq!(values(&text), [3, 4, 5, 6], "{text}");
    assert!(text.starts_with("2024-12-17 23:03:00  p"), "{text}");
    assert_eq!(
        values(&printed(&["fetch", "shop/#", "--to=2024-12-17T22:01:00Z"])),
        [0, 1]
    );
    assert_eq!(
        values(&printed(&["fetch", "shop/#", "--last=3"])),
        [9, 10, 11]
    );
    assert_eq!(
        values(&printed(&["fetch", "shop/#", "--last=50"])),
        (0..12).collect::<Vec<_>>()
    );
    assert_eq!(printed(&["fetch", "shop/#", "--from=1h"]), "");

    let mut tail = RunningProcess::start(aklight(&["tail", "shop/#", "--last=2", flag]));
    tail.wait_for(&["\"value\":11"]);
    produce_lines(&broker, "shop/new", "fresh\n");
    tail.wait_for(&["fresh"]);
    assert_eq!(tail.stdout_lines.len(), 3, "{:?}", tail.stdout_lines);
}

#[test]
fn tail_joins_stored_and_live_records_without_gaps() {
    let broker = TestBroker::start();
    let flag = broker.brokers.as_str();
    produce_lines(
        &broker,
        "a/b",
        &(0..1500).map(|n| format!("{n}\n")).collect::<String>(),
    );

    let mut tail = RunningProcess::start(aklight(&[
        "tail",
        "a/#",
        "--from-start",
        "--output=json",
        flag,
    ]));
    tail.wait_for(&["\"payload\":\"1499\""]);
    produce_lines(&broker, "a/b", "fresh\n");
    tail.wait_for(&["\"payload\":\"fresh\""]);
    tail.signal(Signal::SIGINT);
    assert_eq!(tail.wait().code(), Some(130));
    assert_eq!(tail.stdout_lines.len(), 1501, "each record once");
}

#[test]
fn tail_starts_at_the_end_and_exits_with_its_reader() {
    let broker = TestBroker::start();
    let flag = broker.brokers.as_str();
    produce_lines(&broker, "a/b", "old\n");
    let mut tail = RunningProcess::start(aklight(&["tail", "a/b", "--output=json", flag]));
    let mut n = 0;
    // The test stores records until one is shown, because the command misses those that are stored before it
    // has subscribed.
    wait_until("a fresh record is shown", || {
        n += 1;
        produce_lines(&broker, "a/b", &format!("fresh {n}\n"));
        tail.poll().is_some()
    });
    assert!(
        tail.stdout_lines.iter().all(|line| line.contains("fresh")),
        "{:?}",
        tail.stdout_lines
    );

    drop(tail);

    let mut child = aklight(&["tail", "a/b", flag])
        .stdout(Stdio::piped())
        .spawn()
        .expect("started");
    drop(child.stdout.take());
    assert_eq!(wait_for_end(&mut child).code(), Some(0));
}

#[test]
fn fetching_an_unknown_topic_fails() {
    let broker = TestBroker::start();
    for flag in ["--max=1", "--last=1"] {
        let text = error_of(&["fetch", "nosuch", flag, &broker.brokers]);
        assert!(text.contains("there is no topic nosuch"), "{text}");
    }

    // The topic exists, and only the range is empty.
    stdout_of(&["produce", "a", "key", "one", &broker.brokers]);
    assert_eq!(
        stdout_of(&["fetch", "a", "--to=2020-01-01T00:00", &broker.brokers]),
        ""
    );
    assert_eq!(stdout_of(&["fetch", "nosuch/#", &broker.brokers]), "");
}

#[test]
fn a_refused_request_is_reported_with_exit_code_1() {
    let broker = TestBroker::start();
    let text = error_of(&["fetch", "a", "--partition", "99", &broker.brokers]);
    assert!(
        text.contains("bad_number") || text.contains("no partition"),
        "{text}"
    );
}

#[test]
fn headers_are_shown_in_their_order_and_names_may_repeat() {
    let broker = TestBroker::start();
    let flag = &broker.brokers;
    stdout_of(&[
        "produce",
        "t",
        "k",
        "v",
        "--header=b=1",
        "--header=a=x|y",
        "--header=b=2",
        flag,
    ]);

    let output = stdout_of(&["fetch", "t", "--output=json", flag]);
    let record: Value = serde_json::from_str(&output).expect("json");
    assert_eq!(
        record["headers"],
        json!([["b", "1"], ["a", "x|y"], ["b", "2"]])
    );
}

#[test]
fn messages_are_sent_received_counted_and_moved() {
    let broker = TestBroker::start();
    let flag = broker.brokers.as_str();
    let queue = |args: &[&str]| stdout_of(&[&["queue"], args, &[flag]].concat());
    let json = |args: &[&str]| -> Value {
        serde_json::from_str(&queue(&[args, &["--output=json"]].concat())).expect("JSON")
    };
    queue(&["create", "jobs", "--attempts=1", "--visibility-timeout=1h"]);
    assert_eq!(
        run(&["queue", "create", "jobs", flag]).status.code(),
        Some(1)
    );

    let first = [
        "send",
        "jobs",
        "a|b",
        "--group=g",
        "--dedup=1",
        "--ttl=1h",
        "--header=by=me",
    ];
    queue(&first);
    queue(&first);
    queue(&["send", "jobs", "later", "--delay=1h"]);
    stdout_with_input(aklight(&["queue", "send", "jobs", flag]), "one\ntwo\n");

    // The only attempt of the first message times out, so it becomes a dead letter.
    assert_eq!(
        json(&["receive", "jobs", "--no-ack", "--visibility-timeout=1ms"])["data"],
        "a|b"
    );

    let dead = json(&[
        "receive",
        "jobs.dead",
        "--no-ack",
        "--visibility-timeout=1ms",
        "--wait=60s",
    ]);
    assert_eq!(dead["attributes"]["$from"], "jobs");

    let received = queue(&["receive", "jobs", "--max=10"]);
    assert!(
        received.contains(".1  one\n") && received.ends_with(".1  two\n"),
        "{received}"
    );

    wait_until("the dead letter is moved", || {
        json(&["redrive", "jobs.dead"])["moved"] == 1
    });
    let redriven = json(&["receive", "jobs", "--wait=60s"]);
    assert_eq!([&redriven["group"], &redriven["data"]], ["g", "a|b"]);
    assert_eq!(redriven["attributes"], json!({ "by": "me" }));
    assert_eq!(queue(&["receive", "jobs"]), "");

    let counts = || {
        queue(&["stats", "jobs"])
            .split_whitespace()
            .skip(9)
            .collect::<Vec<_>>()
            .join(" ")
    };
    wait_until("all but the delayed message are done", || {
        counts() == "jobs 0 1 0 0 3 1 5"
    });
    assert_eq!(queue(&["purge", "jobs"]), "Messages deleted from jobs: 1\n");
    assert_eq!(counts(), "jobs 0 0 0 0 4 1 5");

    queue(&["delete", "jobs"]);
    assert_eq!(
        run(&["queue", "stats", "jobs", flag]).status.code(),
        Some(1)
    );
}

#[test]
fn a_single_argument_of_produce_is_the_value() {
    let broker = TestBroker::start();
    stdout_of(&["produce", "notes/a", "hello", &broker.brokers]);
    let mut piped = aklight(&["produce", "notes/a", "key", &broker.brokers]);
    let piped = piped.stdin(Stdio::piped()).output().expect("ran");
    assert!(!piped.status.success());
    assert!(String::from_utf8_lossy(&piped.stderr).contains("produce notes/a KEY -"));
    let output = stdout_of(&["fetch", "notes/a", "--output=json", &broker.brokers]);
    let record: Value = serde_json::from_str(&output).expect("one record");
    assert_eq!(record["payload"], "hello");
}
