//! Queues over the line protocol, with real brokers: each rule of docs/reference/protocol.md, and what survives a kill,
//! a change of leader and retention.

use std::net::Shutdown;

use aklight_common::queue::Receipt;
use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::tmpfs::Tmpfs;
use crate::support::{
    BrokerProcess, LineClient, TWO_SEGMENTS, if_accepted, log_range, start_broker, wait_until,
};

/// With one partition, the ids of a test are known in advance.
const ONE_PARTITION: [&str; 2] = ["--partitions", "1"];

/// A wait time and a visibility timeout, in milliseconds. Both are so long that they never expire in a test.
const LONG_TIMEOUTS: &str = "20000|3600000";

#[derive(Debug)]
struct TaskLine {
    receipt: Receipt,
    group: String,
    payload: String,
    headers: String,
}

fn parse_task(line: &str) -> TaskLine {
    let fields: Vec<_> = line.split('|').collect();
    assert_eq!(fields[0], "TASK", "{line}");
    let receipt: Receipt = fields[2].parse().expect(line);
    assert_eq!(fields[3], receipt.attempt.to_string());

    let [group, payload, headers] =
        [4, 5, 6].map(|n| fields.get(n).copied().unwrap_or("").to_owned());
    TaskLine {
        receipt,
        group,
        payload,
        headers,
    }
}

/// Sends a line that stores a message. Returns its id.
fn produce(client: &mut LineClient, line: &str) -> u64 {
    let response = client.request(line);
    assert!(response.starts_with("ACK|"), "{response}");
    response
        .split('|')
        .nth(2)
        .and_then(|id| id.parse().ok())
        .expect("an id")
}

fn send(client: &mut LineClient, queue: &str, payload: &str) -> u64 {
    produce(client, &format!("PRODUCE|$queue/{queue}||{payload}"))
}

fn receive(client: &mut LineClient, fields: &str) -> Vec<TaskLine> {
    let mut lines = client.listing(&format!("RECEIVE|{fields}"));
    assert_eq!(lines.pop(), Some(format!("END|{}", lines.len())));
    lines.iter().map(|line| parse_task(line)).collect()
}

/// Receives all waiting messages, with a visibility timeout that outlasts the test.
fn receive_all(client: &mut LineClient, queue: &str) -> Vec<TaskLine> {
    receive(client, &format!("{queue}|10000|0|3600000"))
}

/// Waits for the next message, and receives it with a visibility timeout that outlasts the test.
fn receive_next(client: &mut LineClient, queue: &str) -> TaskLine {
    receive(client, &format!("{queue}|1|{LONG_TIMEOUTS}"))
        .pop()
        .expect("a message")
}

fn payloads(tasks: &[TaskLine]) -> Vec<&str> {
    tasks.iter().map(|task| &*task.payload).collect()
}

fn expect_ok(client: &mut LineClient, line: &str) {
    assert_eq!(client.request(line), "OK", "{line}");
}

/// Returns the events of this kind in a queue's state.
fn queue_events(client: &mut LineClient, queue: &str, kind: &str) -> Vec<Value> {
    let lines = client.listing(&format!("FETCH|$queue/{queue}/state|0"));
    let queue_events = lines.iter().filter_map(|line| line.splitn(6, '|').nth(5));
    let queue_events = queue_events.map(|event| serde_json::from_str::<Value>(event).expect(event));
    queue_events
        .filter_map(|event| event.get(kind).cloned())
        .collect()
}

#[test]
fn a_message_is_received_returned_and_finished() {
    let (_dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    assert_eq!(client.listing("RECEIVE|jobs"), ["END|0"]);
    assert_eq!(
        client.request("PRODUCE|$queue/jobs||a|b"),
        "ACK|$queue/jobs|0|0"
    );
    assert_eq!(
        client.listing("RECEIVE|jobs"),
        ["TASK|jobs|0.1|1||a\\pb", "END|1"]
    );
    assert_eq!(client.listing("RECEIVE|jobs|||"), ["END|0"]);
    assert_eq!(client.listing("RECEIVE|jobs|1|20"), ["END|0"]);

    expect_ok(&mut client, "HOLD|jobs|0.1|60000");
    expect_ok(&mut client, "RETURN|jobs|0.1|0|the disk is full");
    client.refused("HOLD|jobs|0.1|60000", "stale_receipt");
    assert_eq!(
        client.listing("RECEIVE|jobs|10"),
        ["TASK|jobs|0.2|2||a\\pb", "END|1"]
    );

    for stale in ["RETURN|jobs|0.1", "HOLD|jobs|0.1|1", "DONE|jobs|0.3"] {
        client.refused(stale, "stale_receipt");
    }
    client.refused("DONE|jbos|0.2", "stale_receipt");

    // The receipt of an earlier attempt finishes the message, and DONE may be repeated.
    expect_ok(&mut client, "DONE|jobs|0.1");
    expect_ok(&mut client, "DONE|jobs|0.2");
    client.refused("RETURN|jobs|0.2", "stale_receipt");
    assert_eq!(client.listing("RECEIVE|jobs"), ["END|0"]);
}

#[test]
fn invalid_commands_are_refused_and_store_nothing() {
    let (_dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    for (line, code) in [
        ("PRODUCE|$queue/a b||x", "bad_command"),
        ("PRODUCE|$queue/jobs/state||{}", "bad_command"),
        ("PRODUCE_WITH|$delay=soon|$queue/jobs||x", "bad_command"),
        ("PRODUCE_WITH|$from=other|$queue/jobs||x", "bad_command"),
        ("PRODUCE_ONCE|1|$queue/jobs||x", "not_registered"),
        ("RECEIVE|$queue/jobs", "bad_topic"),
        ("RECEIVE|jobs|10001", "bad_number"),
        ("DONE|jobs|17", "bad_number"),
    ] {
        client.refused(line, code);
    }

    assert_eq!(send(&mut client, "jobs", "first"), 0);
    // The work for a range depends on the messages that exist, not on its length.
    for line in ["DONE|jobs|0-4000000000.1", "RETURN|jobs|0-4000000000.1"] {
        client.refused(line, "stale_receipt");
    }

    assert_eq!(
        receive_next(&mut client, "jobs").receipt,
        Receipt::new(0, 1)
    );
}

#[test]
fn a_queue_is_in_one_partition_and_keeps_its_order() {
    let (_dir, broker) = start_broker(&["--partitions", "4"]);
    let mut client = broker.connect();
    expect_ok(&mut client, "REGISTER_PRODUCER|p");
    let lines = (1..=3).map(|n| format!("PRODUCE_ONCE|{n}|$queue/jobs|g{n}|{n}"));
    let acks: Vec<_> = lines
        .clone()
        .chain(lines)
        .map(|line| client.request(&line))
        .collect();
    assert_eq!(acks[..3], acks[3..], "a duplicate is not stored");
    assert!(
        acks.iter()
            .all(|ack| ack.rsplit('|').next() == acks[0].rsplit('|').next())
    );

    send(&mut client, "jobs", "4");
    let first = receive(&mut client, &format!("jobs|2|{LONG_TIMEOUTS}"));
    assert_eq!(payloads(&first), ["1", "2"]);
    expect_ok(&mut client, &format!("RETURN|jobs|{}", first[1].receipt));
    assert_eq!(payloads(&receive_all(&mut client, "jobs")), ["2", "3", "4"]);
}

#[test]
fn headers_are_shown_on_request() {
    let (_dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    (0..2).for_each(|_| _ = produce(&mut client, "PRODUCE_WITH|a=1&b=%7C|$queue/jobs||x"));
    assert_eq!(client.listing("RECEIVE|jobs")[0], "TASK|jobs|0.1|1||x");
    expect_ok(&mut client, "HEADERS");
    assert_eq!(
        client.listing("RECEIVE|jobs")[0],
        "TASK|jobs|1.1|1||x|a=1&b=%7C"
    );
}

#[test]
fn consecutive_dones_share_a_write_and_get_replies_in_order() {
    let (_dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    client.send(&["PRODUCE|$queue/jobs||x"; 200].join("\n"));
    (0..200).for_each(|id| client.expect(&format!("ACK|$queue/jobs|{id}|0")));
    assert_eq!(receive_all(&mut client, "jobs").len(), 200);

    let dones = (10..200)
        .map(|id| format!("DONE|jobs|{id}.1\n"))
        .collect::<String>();
    client.send(&format!(
        "DONE|jobs|0-3.1,5.1\nDONE|jobs|4.9,6.1\nDONE|jobs|7.1\nPING|1\n{dones}QUIT"
    ));
    client.expect("OK");
    assert!(
        client
            .line()
            .is_some_and(|line| line.starts_with("ERR|stale_receipt|4.9 "))
    );

    ["OK", "PONG|1"]
        .iter()
        .chain(&["OK"; 190])
        .chain(&["BYE"])
        .for_each(|line| client.expect(line));

    let mut client = broker.connect();
    assert!(queue_events(&mut client, "jobs", "ack").len() < 100);
    let ids: Vec<_> = receive_all(&mut client, "jobs")
        .iter()
        .map(|task| task.receipt.id)
        .collect();
    assert_eq!(ids, [4, 8, 9]);
}

#[test]
fn a_receive_shares_the_write_of_the_done_before_it_unless_it_needs_its_result() {
    let (_dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    let mut names = (0..).map(|number| format!("jobs{number}"));
    // The leader may begin to write a DONE before it has seen the RECEIVE, so one attempt is not enough.
    wait_until(
        "a RECEIVE that is served before its DONE is applied",
        || {
            let queue = names.next().expect("there is no end");
            for line in ["g|first", "g|second", "|other", "g|third"] {
                produce(&mut client, &format!("PRODUCE|$queue/{queue}|{line}"));
            }
            let mut tasks = vec![receive_next(&mut client, &queue)];
            for before in 0..3 {
                let lines = client.listing(&format!(
                    "DONE|{queue}|{}\nRECEIVE|{queue}",
                    tasks[before].receipt
                ));
                assert_eq!((lines.len(), &*lines[0]), (3, "OK"), "{lines:?}");
                tasks.push(parse_task(&lines[1]));
            }
            payloads(&tasks) == ["first", "other", "second", "third"]
        },
    );
}

#[test]
fn a_message_is_redelivered_after_its_visibility_timeout() {
    let (_dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    ["short", "extended"]
        .iter()
        .for_each(|payload| _ = send(&mut client, "jobs", payload));
    assert_eq!(receive(&mut client, "jobs|2|0|200").len(), 2);

    expect_ok(&mut client, "HOLD|jobs|1.1|3600000");
    assert_eq!(
        receive_next(&mut client, "jobs").receipt,
        Receipt::new(0, 2)
    );
    assert!(receive_all(&mut client, "jobs").is_empty());

    expect_ok(&mut client, "HOLD|jobs|1.1|0");
    assert_eq!(
        receive_next(&mut client, "jobs").receipt,
        Receipt::new(1, 2)
    );
}

#[test]
fn a_group_is_delivered_in_order_and_blocks_no_other() {
    let (_dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    for (group, payload) in [
        ("a", "a1"),
        ("a", "a2"),
        ("a", "a3"),
        ("b", "b1"),
        ("", "x"),
        ("", "y"),
    ] {
        produce(
            &mut client,
            &format!("PRODUCE|$queue/jobs|{group}|{payload}"),
        );
    }

    let first = receive_all(&mut client, "jobs");
    assert_eq!(
        (payloads(&first), &*first[0].group),
        (vec!["a1", "b1", "x", "y"], "a")
    );
    assert!(receive_all(&mut client, "jobs").is_empty());

    expect_ok(&mut client, "RETURN|jobs|0.1|3600000");
    assert!(
        receive_all(&mut client, "jobs").is_empty(),
        "a delayed message blocks its group"
    );

    let mut other = broker.connect();
    other.send(&format!("RECEIVE|jobs|10|{LONG_TIMEOUTS}"));
    expect_ok(&mut client, "DONE|jobs|0.1");
    other.expect("TASK|jobs|1.1|1|a|a2");
    other.expect("END|1");
}

#[test]
fn delay_expiry_and_deduplication_are_headers() {
    let (_dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    let mut with = |headers, payload| {
        produce(
            &mut client,
            &format!("PRODUCE_WITH|{headers}|$queue/jobs||{payload}"),
        )
    };
    with("$delay=3600000", "in an hour");
    with("$delay=100&$ttl=1", "expired");

    let original = with("$delay=300&$dedup=17", "soon");
    with("$dedup=17", "duplicate");
    assert_eq!(receive_next(&mut client, "jobs").payload, "soon");
    expect_ok(&mut client, &format!("RETURN|jobs|{original}.1|100"));
    assert_eq!(
        receive_next(&mut client, "jobs").receipt,
        Receipt::new(original, 2)
    );

    expect_ok(&mut client, &format!("DONE|jobs|{original}.2"));
    produce(
        &mut client,
        "PRODUCE_WITH|$dedup=17|$queue/jobs||late duplicate",
    );
    assert!(receive_all(&mut client, "jobs").is_empty());
}

#[test]
fn a_message_that_keeps_failing_is_delivered_singly_and_becomes_a_dead_letter() {
    // With three partitions, `jobs` and `jobs.dead` are in different ones.
    let (_dir, broker) = start_broker(&["--partitions", "3"]);
    let mut client = broker.connect();
    expect_ok(&mut client, "HEADERS");
    produce(
        &mut client,
        "PRODUCE_WITH|by=me&$dedup=1|$queue/jobs|g|poison",
    );

    let mut sizes = Vec::new();
    for attempt in 1..=5 {
        send(&mut client, "jobs", "fine");
        let tasks = receive_all(&mut client, "jobs");
        assert_eq!(
            (&*tasks[0].payload, tasks[0].receipt.attempt),
            ("poison", attempt)
        );
        expect_ok(
            &mut client,
            &format!("RETURN|jobs|{}|0|failure{attempt}", tasks[0].receipt),
        );
        sizes.push(tasks.len());
    }

    assert_eq!(sizes, [2, 2, 1, 1, 1]);
    let dead = receive_next(&mut client, "jobs.dead");
    assert_eq!(
        (&*dead.group, &*dead.payload, dead.receipt.attempt),
        ("g", "poison", 1)
    );

    let headers: Vec<_> = dead.headers.split('&').collect();
    for header in ["by=me", "$from=jobs", "$reason=failure5", "$attempts=5"] {
        assert!(headers.contains(&header), "{header}: {headers:?}");
    }
    let history = headers
        .iter()
        .find(|header| header.starts_with("$history="))
        .expect("a history");
    assert!(
        history.contains("failure4") && history.contains("failure5"),
        "{history}"
    );
    assert!(!dead.headers.contains("$dedup"), "{headers:?}");
    assert_eq!(payloads(&receive_all(&mut client, "jobs")), ["fine"; 3]);
    assert!(receive_all(&mut client, "jobs.dead").is_empty());
}

#[test]
fn a_delivery_to_a_waiting_worker_shares_the_batch_of_its_message() {
    let (_dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    let mut worker = broker.connect();
    // The test cannot see whether the worker's RECEIVE is already waiting. So it retries until the RECEIVE arrives
    // before the message.
    wait_until("a message and its take share a batch", || {
        worker.send(&format!("RECEIVE|jobs|1|{LONG_TIMEOUTS}"));
        assert_eq!(client.request("PING|1"), "PONG|1");
        let id = send(&mut client, "jobs", "x");
        worker.expect(&format!("TASK|jobs|{id}.1|1||x"));
        worker.expect("END|1");
        !queue_events(&mut client, "jobs", "assign_new").is_empty()
    });
}

#[test]
fn a_disconnect_returns_messages_and_cancels_a_waiting_receive() {
    let (_dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    let mut worker = broker.connect();
    ["finished", "held", "finished elsewhere"]
        .iter()
        .for_each(|text| _ = send(&mut client, "jobs", text));
    assert_eq!(receive_all(&mut worker, "jobs").len(), 3);

    expect_ok(&mut worker, "DONE|jobs|0.1");
    expect_ok(&mut client, "DONE|jobs|2.1");
    worker.send("RECEIVE|other|1|300000");
    drop(worker);
    assert_eq!(
        receive_next(&mut client, "jobs").receipt,
        Receipt::new(1, 2)
    );
    assert!(receive_all(&mut client, "jobs").is_empty());

    let id = send(&mut client, "other", "x");

    // This is what `echo … | nc` does.
    let mut piped = broker.connect();
    piped.send("RECEIVE|other|1|300000|3600000\nRECEIVE|other|1|300000");
    piped.socket.shutdown(Shutdown::Write).expect("a socket");
    let lines: Vec<_> = std::iter::from_fn(|| piped.line()).collect();
    assert_eq!(
        lines,
        [&format!("TASK|other|{id}.1|1||x"), "END|1", "END|0"]
    );
    assert_eq!(
        receive_all(&mut client, "other")[0].receipt,
        Receipt::new(id, 2)
    );
}

#[test]
fn workers_are_not_evicted_at_the_connection_limit() {
    let (_dir, broker) = start_broker(&["--partitions", "1", "--max-connections", "3"]);
    send(&mut broker.connect(), "jobs", "x");
    let admitted = || if_accepted(broker.connect());
    let [mut busy, mut waiting, mut idle] =
        [(); 3].map(|()| wait_until("a permit is free", admitted));
    waiting.send("RECEIVE|other|1|300000");

    let in_flight = receive_next(&mut busy, "jobs");
    assert_eq!(idle.request("PING|1"), "PONG|1");
    let mut new_client = wait_until("an idle connection is evicted", admitted);
    assert!(
        idle.line()
            .is_some_and(|line| line.starts_with("ERR|busy|"))
    );

    expect_ok(&mut busy, &format!("DONE|jobs|{}", in_flight.receipt));
    send(&mut new_client, "other", "y");
    assert_eq!(parse_task(&waiting.line().expect("a message")).payload, "y");
}

#[test]
fn workers_that_do_not_read_their_messages_are_evicted() {
    let (_dir, broker) = start_broker(&["--partitions", "1", "--compression", "none"]);
    // A reply holds five of these messages, which is more than the buffers of a socket hold. The broker has memory for
    // thirteen such replies.
    let mut client = broker.connect();
    let payload = "x".repeat(1_000_000);
    (0..70).for_each(|_| _ = send(&mut client, "jobs", &payload));

    let stall = |_| {
        let mut worker = broker.connect();
        worker.send(&format!("RECEIVE|jobs|5|{LONG_TIMEOUTS}"));
        worker.socket.peek(&mut [0]).expect("the reply begins");
        worker
    };
    let stalled: Vec<_> = (0..13).map(stall).collect();
    let attempts: Vec<_> = receive_all(&mut client, "jobs")
        .iter()
        .map(|task| task.receipt.attempt)
        .collect();
    assert_eq!(attempts, [1; 5]);

    let is_truncated = |mut worker: LineClient| {
        !std::iter::from_fn(|| worker.try_line().ok()?).any(|line| line == "END|5")
    };
    assert_eq!(
        stalled
            .into_iter()
            .map(is_truncated)
            .filter(|is_truncated| *is_truncated)
            .count(),
        1
    );
}

#[test]
fn messages_stay_in_flight_when_a_broker_is_killed_or_stopped() {
    let (dir, broker) = start_broker(&ONE_PARTITION);
    let mut client = broker.connect();
    ["done", "held", "returned"]
        .iter()
        .for_each(|payload| _ = send(&mut client, "jobs", payload));

    let original = produce(
        &mut client,
        "PRODUCE_WITH|$dedup=1|$queue/jobs|g|first of a group",
    );
    assert_eq!(receive_all(&mut client, "jobs").len(), 4);

    produce(&mut client, "PRODUCE|$queue/jobs|g|second of a group");
    send(&mut client, "jobs", "waiting");
    expect_ok(&mut client, "DONE|jobs|0.1");
    expect_ok(&mut client, "RETURN|jobs|2.1");
    broker.kill();

    let broker = BrokerProcess::start_with(dir.path(), &ONE_PARTITION);
    let mut client = broker.connect();
    produce(&mut client, "PRODUCE_WITH|$dedup=1|$queue/jobs||duplicate");
    let tasks = receive_all(&mut client, "jobs");
    assert_eq!(
        (payloads(&tasks), tasks[0].receipt.attempt),
        (vec!["returned", "waiting"], 2)
    );

    client.send("RECEIVE|jobs|1|300000");
    assert!(broker.terminate().success());

    let broker = BrokerProcess::start_with(dir.path(), &ONE_PARTITION);
    let mut client = broker.connect();
    assert!(receive_all(&mut client, "jobs").is_empty());
    expect_ok(&mut client, "HOLD|jobs|1.1|3600000");
    expect_ok(&mut client, "HOLD|jobs|2.2|3600000");
    expect_ok(&mut client, &format!("DONE|jobs|{original}.1"));
    assert_eq!(
        payloads(&receive_all(&mut client, "jobs")),
        ["second of a group"]
    );
}

/// Repeats a command while there is no leader. Returns the reply.
fn retry(client: &mut LineClient, line: &str) -> String {
    wait_until(line, || {
        Some(client.request(line)).filter(|response| !response.starts_with("ERR|unavailable|"))
    })
}

/// Like `receive_next`, but allows for elections. A reply that is lost in an election only costs an attempt and a
/// second.
fn next_in_cluster(client: &mut LineClient, queue: &str) -> TaskLine {
    let task = wait_until("a message is delivered", || {
        let lines = client.listing(&format!("RECEIVE|{queue}|1|1000|1000"));
        lines[0].starts_with("TASK|").then(|| parse_task(&lines[0]))
    });
    assert_eq!(
        retry(client, &format!("HOLD|{queue}|{}|3600000", task.receipt)),
        "OK"
    );
    task
}

#[test]
fn followers_forward_and_a_new_leader_keeps_receipts_and_attempts() {
    let mut cluster = Cluster::start(3, &ONE_PARTITION);
    let leader = cluster.agreed_leader("partition 0");
    let mut client = cluster.connect(leader % 3 + 1);
    expect_ok(&mut client, "REGISTER_PRODUCER|p");
    for (n, queue) in (1..).zip(["kept", "retried", "timed", "left"]) {
        assert!(
            retry(&mut client, &format!("PRODUCE_ONCE|{n}|$queue/{queue}||x")).starts_with("ACK|")
        );
    }

    let left = next_in_cluster(&mut cluster.connect(leader % 3 + 1), "left");
    assert!(next_in_cluster(&mut client, "left").receipt.attempt > left.receipt.attempt);
    let mut leader_client = cluster.connect(leader);
    let retained = next_in_cluster(&mut leader_client, "kept").receipt;
    let [retried, timed] =
        ["retried", "timed"].map(|queue| next_in_cluster(&mut client, queue).receipt);
    assert_eq!(retry(&mut client, &format!("HOLD|timed|{timed}|500")), "OK");

    cluster.kill(leader);

    assert_eq!(
        retry(&mut client, &format!("RETURN|retried|{retried}")),
        "OK"
    );

    for (queue, before) in [("retried", retried), ("timed", timed)] {
        let after = next_in_cluster(&mut client, queue).receipt;
        assert!(
            after.id == before.id && after.attempt > before.attempt,
            "{before} {after}"
        );
    }

    assert_eq!(retry(&mut client, "RECEIVE|kept"), "END|0");
    assert_eq!(
        retry(&mut client, &format!("HOLD|kept|{retained}|60000")),
        "OK"
    );
    assert_eq!(retry(&mut client, &format!("DONE|kept|{retained}")), "OK");
    assert!(
        retry(&mut client, &format!("RETURN|kept|{retained}")).starts_with("ERR|stale_receipt|")
    );
}

#[test]
fn unfinished_messages_outlive_retention_at_their_offsets() {
    let (dir, broker) = start_broker(&TWO_SEGMENTS);
    let mut client = broker.connect();
    ["done", "held", "returned"]
        .iter()
        .for_each(|payload| _ = send(&mut client, "jobs", payload));
    assert_eq!(receive_all(&mut client, "jobs").len(), 3);

    expect_ok(&mut client, "DONE|jobs|0.1");
    expect_ok(&mut client, "RETURN|jobs|2.1");
    let waiting = produce(&mut client, "PRODUCE_WITH|by=me|$queue/jobs|g|waiting");
    let filler = format!("PRODUCE|other||{}", "x".repeat(100_000));

    // In the second round, the messages already lie before the start of the log.
    for _ in 0..2 {
        let mark = produce(&mut client, &filler);
        (0..35).for_each(|_| _ = produce(&mut client, &filler));
        wait_until("the log starts later", || {
            produce(&mut client, &filler);
            log_range(&mut client).start > mark
        });
    }

    broker.kill();

    let broker = BrokerProcess::start_with(dir.path(), &TWO_SEGMENTS);
    let mut client = broker.connect();
    assert_eq!(
        client.listing("LAST|$queue/jobs"),
        [
            &format!("MESSAGE|$queue/jobs|{waiting}|0|g|waiting"),
            "END|1"
        ]
    );

    expect_ok(&mut client, "HEADERS");
    let expect = [
        "TASK|jobs|2.2|2||returned",
        &format!("TASK|jobs|{waiting}.1|1|g|waiting|by=me"),
        "END|2",
    ];
    assert_eq!(client.listing("RECEIVE|jobs|10|0|3600000"), expect);

    expect_ok(&mut client, "RETURN|jobs|1.1");
    assert_eq!(
        client.listing("RECEIVE|jobs|10"),
        ["TASK|jobs|1.2|2||held", "END|1"]
    );
}

#[test]
fn a_full_queue_is_busy_until_messages_are_finished() {
    let (_dir, broker) = start_broker(&TWO_SEGMENTS);
    let mut client = broker.connect();
    let line = format!("PRODUCE|$queue/jobs||{}", "x".repeat(50_000));
    let stored = (0..40)
        .take_while(|_| client.request(&line).starts_with("ACK|"))
        .count();

    // The queue may hold a quarter of 2 MiB.
    assert!((9..=12).contains(&stored), "{stored}");
    assert!(client.refused(&line, "busy").contains("jobs"));
    let tasks = receive_all(&mut client, "jobs");
    assert_eq!(tasks.len(), stored);

    let receipts: Vec<_> = tasks.iter().map(|task| task.receipt.to_string()).collect();
    expect_ok(&mut client, &format!("DONE|jobs|{}", receipts.join(",")));
    produce(&mut client, &line);
}

#[test]
fn a_limit_that_is_reached_within_a_batch_is_named() {
    let (_dir, broker) = start_broker(&TWO_SEGMENTS);
    let mut client = broker.connect();
    let batch = format!("PRODUCE|$queue/jobs||{}\n", "x".repeat(100)).repeat(100);
    let refusal = (0..100).find_map(|_| {
        client.send_bytes(batch.as_bytes());
        let responses: Vec<_> = (0..100).filter_map(|_| client.line()).collect();
        responses
            .into_iter()
            .find(|response| !response.starts_with("ACK|"))
    });
    assert!(
        refusal
            .as_ref()
            .is_some_and(|message| message.contains("a quarter of")),
        "{refusal:?}"
    );
}

/// Fills the disk of every broker, and then empties a queue.
fn work_on_full_disks(brokers: u64) {
    let mut cluster = Cluster::planned(brokers, &TWO_SEGMENTS);
    let mount = |id| Tmpfs::mount(&cluster.data_dir(id), "16m");
    let disks: Vec<_> = cluster.ids().into_iter().map(mount).collect();
    cluster.start_all();
    let mut client = cluster.connect(1);
    expect_ok(&mut client, "REGISTER_PRODUCER|p");
    for n in 1..=3 {
        assert!(
            retry(&mut client, &format!("PRODUCE_ONCE|{n}|$queue/jobs||{n}")).starts_with("ACK|")
        );
    }

    // The reserve of these brokers is 2 MiB. Records are accepted until the preallocated part of the log is used up.
    disks.iter().for_each(|disk| disk.leave_free(1800 << 10));
    for bytes in [100_000, 10_000, 1000, 100, 0] {
        let line = format!("PRODUCE|other||{}", "x".repeat(bytes));
        wait_until("the disk is full", || {
            client.request(&line).starts_with("ERR|busy|")
        });
    }

    let is_refused = |client: &mut LineClient| {
        let response = retry(client, "PRODUCE|$queue/jobs||more");
        assert!(
            response.starts_with("ERR|busy|") && response.contains("free"),
            "{response}"
        );
    };
    is_refused(&mut client);

    let returned = next_in_cluster(&mut client, "jobs").receipt;
    assert_eq!(retry(&mut client, &format!("RETURN|jobs|{returned}")), "OK");
    let mut finished = [(); 3].map(|()| {
        let task = next_in_cluster(&mut client, "jobs");
        assert_eq!(
            retry(&mut client, &format!("DONE|jobs|{}", task.receipt)),
            "OK"
        );
        task.payload
    });
    finished.sort_unstable();
    assert_eq!(finished, ["1", "2", "3"]);

    is_refused(&mut client);
    disks.iter().for_each(|disk| disk.resize("16m"));
    assert!(retry(&mut client, "PRODUCE|$queue/jobs||more").starts_with("ACK|"));
    assert_eq!(next_in_cluster(&mut client, "jobs").payload, "more");
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn workers_continue_while_the_disk_is_full_and_senders_are_refused() {
    work_on_full_disks(1);
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn workers_continue_while_the_disks_of_all_brokers_are_full() {
    work_on_full_disks(3);
}
