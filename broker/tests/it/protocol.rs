//! Tests the line protocol as a user of `nc` sees it. There is one test for each rule of
//! docs/reference/protocol.md.

use aklight_testkit::{LONG_TIMEOUT, wait_within};

use crate::support::auth::{create_key, request_with_key, root_key};
use crate::support::{
    BrokerProcess, LineClient, create_stream, delete_stream, get, now_ms, partition_of, post,
    start_broker, wait_until,
};

#[test]
fn a_record_is_acknowledged_and_can_be_fetched() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    assert_eq!(client.request("REGISTER_PRODUCER|nc"), "OK");
    let p = partition_of("web");
    for (offset, payload) in ["12.5", "13"].into_iter().enumerate() {
        let ack = client.request(&format!("PRODUCE|metrics/servers/web/cpu|web|{payload}"));
        assert_eq!(ack, format!("ACK|metrics/servers/web/cpu|{offset}|{p}"));
    }

    let listing = client.listing("FETCH|metrics/#|0");
    let next = if p == 0 { "0:2,1:0" } else { "0:0,1:2" };
    assert_eq!(
        listing,
        [
            format!("MESSAGE|metrics/servers/web/cpu|0|{p}|web|12.5"),
            format!("MESSAGE|metrics/servers/web/cpu|1|{p}|web|13"),
            format!("END|2|{next}"),
        ]
    );
    assert_eq!(client.request("QUIT"), "BYE");
    assert_eq!(client.line(), None);
}

#[test]
fn without_a_key_records_are_assigned_round_robin() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let partitions: Vec<_> = (0..4)
        .map(|n| client.request(&format!("PRODUCE|a||{n}")))
        .map(|ack| ack.rsplit('|').next().expect("a partition").to_owned())
        .collect();
    assert_eq!(partitions, ["0", "1", "0", "1"]);
}

#[test]
fn keys_and_payloads_are_binary_safe() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    client.send_bytes(b"PRODUCE|t|k\\p\\\\|raw|pipe \\n\\r\\\\ \x00\xff\r\n");
    assert!(client.line().expect("a reply").starts_with("ACK|t|0|"));

    client.send("LAST|t");
    let mut line = Vec::new();
    std::io::BufRead::read_until(
        &mut std::io::BufReader::new(&client.socket),
        b'\n',
        &mut line,
    )
    .expect("read");

    let text = b"|k\\p\\\\|raw\\ppipe \\n\\r\\\\ \x00\xff\n";
    assert!(
        line.windows(text.len()).any(|w| w == text),
        "{}",
        line.escape_ascii()
    );
}

#[test]
fn bad_input_gets_its_code_and_the_connection_continues() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    for (command, code) in [
        ("NOPE", "bad_command"),
        ("produce|a|b|c", "bad_command"),
        ("PRODUCE|a|b", "bad_command"),
        ("PRODUCE|a/+|k|v", "bad_topic"),
        ("PRODUCE||k|v", "bad_topic"),
        ("PRODUCE|a|\\x|v", "bad_escape"),
        ("SUBSCRIBE|a/#/b", "bad_pattern"),
        ("FETCH|#|x", "bad_number"),
        ("FETCH|#|0|9|10|0", "bad_number"),
        ("ACK|a|0|0", "not_registered"),
        ("PRODUCE_ONCE|1|a|k|v", "not_registered"),
        ("PRODUCE_ONCE|x|a|k|v", "bad_number"),
    ] {
        client.refused(command, code);
    }

    client.send_bytes(b"PRODUCE|bad\xff|k|v\n");
    assert!(
        client
            .line()
            .expect("a reply")
            .starts_with("ERR|bad_topic|")
    );
    assert_eq!(client.request("\r\nPING|still here"), "PONG|still here");
}

#[test]
fn the_broker_reports_its_time() {
    let (_dir, broker) = start_broker(&[]);
    let before = now_ms();
    let time = broker.connect().request("TIME");
    let after = now_ms();
    let time = time
        .strip_prefix("TIME|")
        .and_then(|ms| ms.parse::<u64>().ok())
        .expect("a time");
    assert!((before..=after).contains(&time), "{before} {time} {after}");
}

#[test]
fn since_finds_the_first_record_received_after_a_time() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let time = |response: String| response["TIME|".len()..].parse::<u64>().expect("a time");
    assert_eq!(client.request("PRODUCE|t|a|old"), "ACK|t|0|0");
    let between = time(client.request("TIME")) + 1;
    while time(client.request("TIME")) < between {}
    assert_eq!(client.request("PRODUCE|t|a|new"), "ACK|t|1|0");
    assert_eq!(client.request("SINCE|0"), "OK|0:0,1:0");
    assert_eq!(client.request(&format!("SINCE|{between}")), "OK|0:1,1:0");
    assert_eq!(client.request(&format!("SINCE|{}", u64::MAX)), "OK|0:2,1:0");
}

#[test]
fn a_consumer_that_was_forgotten_begins_at_the_end() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let mut consumer = broker.connect();
    let first = consumer.request("REGISTER_CONSUMER|c|1");
    let refused = client.refused("FORGET_CONSUMER|c", "forbidden");
    assert!(
        refused.starts_with("the consumer 'c' is connected"),
        "{refused}"
    );

    consumer.request("QUIT");
    client.acked("PRODUCE|t|k|v");
    assert_eq!(
        broker.connect().request("REGISTER_CONSUMER|c|1"),
        first,
        "it is known"
    );

    // The broker may take some time to notice that the consumer has disconnected, and refuses FORGET_CONSUMER until
    // then. So the command is retried.
    wait_until("it is forgotten", || {
        client.request("FORGET_CONSUMER|c") == "OK"
    });

    let refused = client.refused("FORGET_CONSUMER|c", "not_registered");
    assert!(
        refused.starts_with("no persistent consumer is called"),
        "{refused}"
    );
    assert_ne!(
        broker.connect().request("REGISTER_CONSUMER|c|1"),
        first,
        "it is new"
    );
}

#[test]
fn headers_and_null_are_shown_on_request_also_after_a_restart() {
    let (dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    client.refused("PRODUCE_ONCE_WITH|1|a=b|t|k|v", "not_registered");
    client.refused("PRODUCE_WITH|a=%zz|t|k|v", "bad_escape");
    client.refused("PRODUCE_WITH|=b|t|k|v", "bad_command");

    let p = partition_of("k");
    // After HEADERS, the records that a client gets by SUBSCRIBE, FETCH and LAST have headers.
    let mut reader = broker.connect();
    assert_eq!(reader.request("HEADERS"), "OK");
    assert_eq!(reader.request("SUBSCRIBE|t"), "OK");
    assert_eq!(
        client.request("PRODUCE_WITH|a=1&a=x%7Cy&b|t|k|v|w"),
        format!("ACK|t|0|{p}")
    );
    assert_eq!(client.request("REGISTER_PRODUCER|nc"), "OK");

    for _ in 0..2 {
        assert_eq!(
            client.request("PRODUCE_ONCE_WITH|1||t|k|\\0"),
            format!("ACK|t|1|{p}")
        );
    }

    let first = format!("MESSAGE|t|0|{p}|k|v\\pw|a=1&a=x%7Cy&b=");
    let second = format!("MESSAGE|t|1|{p}|k|\\0");
    reader.expect(&first);
    reader.expect(&second);
    assert_eq!(broker.terminate().code(), Some(0));

    let broker = BrokerProcess::start(dir.path());
    let mut reader = broker.connect();
    assert_eq!(
        reader.listing("FETCH|t|0")[..2],
        [
            format!("MESSAGE|t|0|{p}|k|v\\pw"),
            format!("MESSAGE|t|1|{p}|k|")
        ]
    );
    assert_eq!(reader.request("HEADERS"), "OK");
    assert_eq!(reader.listing("FETCH|t|0")[..2], [first, second.clone()]);
    assert_eq!(reader.listing("LAST|t")[0], second);
}

/// A huge number in a command does not end the connection, even if it does not fit into 64 bits.
/// The next command still gets a reply.
#[test]
fn the_largest_numbers_get_a_reply() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    assert_eq!(client.request("REGISTER_PRODUCER|p"), "OK");
    client.acked("PRODUCE|a|k|v");
    assert!(client.request("REGISTER_CONSUMER|c|1").starts_with("OK|"));

    for number in [
        "0",
        "4294967295",
        "4294967296",
        "18446744073709551615",
        "18446744073709551616",
    ] {
        for command in [
            format!("FETCH|a|{number}"),
            format!("FETCH|a|{number}|{number}|{number}|0"),
            format!("FETCH|a|0|*|{number}|{number}"),
            format!("FETCH|a|0|*|1|{number}"),
            format!("ACK|a|{number}|0"),
            format!("ACK|a|0|{number}"),
        ] {
            client.send(&command);
            client.send("PING|behind");
            while client
                .line()
                .unwrap_or_else(|| panic!("{command} ends the connection"))
                != "PONG|behind"
            {}
        }
    }
}

#[test]
fn a_line_of_two_mebibytes_is_refused_in_order() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    client.send(&format!(
        "PING|before\nPRODUCE|t|k|{}\nPING|after",
        "x".repeat(2 << 20)
    ));
    client.expect("PONG|before");
    assert!(
        client
            .line()
            .expect("a reply")
            .starts_with("ERR|too_large|")
    );

    client.expect("PONG|after");
    let payload = "x".repeat((1 << 20) - "PRODUCE|t|k|".len());
    assert!(
        client
            .request(&format!("PRODUCE|t|k|{payload}"))
            .starts_with("ACK|t|0|")
    );
    client.refused(&format!("PRODUCE|t|k|{payload}x"), "too_large");
}

#[test]
fn replies_come_in_the_order_of_the_commands() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let commands: String = (0..500)
        .map(|n| format!("PRODUCE|t|k|{n}\nPING|{n}\nNOPE\n"))
        .collect();
    client.send_bytes(commands.as_bytes());

    for n in 0..500 {
        assert!(
            client
                .line()
                .expect("a reply")
                .starts_with(&format!("ACK|t|{n}|"))
        );

        client.expect(&format!("PONG|{n}"));
        assert!(
            client
                .line()
                .expect("a reply")
                .starts_with("ERR|bad_command|")
        );
    }
}

#[test]
fn cumulative_acks_count_stored_records_and_stay_in_order_with_errors() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    assert_eq!(client.request("REGISTER_PRODUCER|p|cumulative"), "OK");
    let mut commands = String::new();
    for n in 0..100 {
        let topic = if n == 60 { "a//b" } else { "a/b" };
        commands += &format!("PRODUCE|{topic}|k|{n}\n");
    }

    client.send_bytes(format!("{commands}PING|end\n").as_bytes());
    let mut before = 0;
    let mut after = 0;
    let mut refused = false;
    loop {
        let line = client.line().expect("a reply");
        if let Some(count) = line.strip_prefix("ACKS|") {
            let count: u32 = count.parse().expect("a number");
            *(if refused { &mut after } else { &mut before }) += count;
        } else if line == "PONG|end" {
            break;
        } else {
            assert!(line.starts_with("ERR|bad_topic|"), "{line}");
            refused = true;
        }
    }
    assert_eq!((before, after), (60, 39));
}

#[test]
fn produce_once_appends_once_whatever_the_connection() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    assert_eq!(client.request("REGISTER_PRODUCER|p"), "OK");
    let first = client.request("PRODUCE_ONCE|10000|t|k|v");
    assert_eq!(client.request("PRODUCE_ONCE|10000|t|k|v"), first);

    // The broker accepts a sequence number far below the producer's highest one. Otherwise, a
    // single huge number would prevent the producer from ever using lower numbers.
    let second = client.request("PRODUCE_ONCE|1|t|k|v");
    assert!(second.starts_with("ACK|t|1|"));
    assert_eq!(client.request("PRODUCE_ONCE|1|t|k|v"), second);

    let mut other = broker.connect();
    assert_eq!(other.request("REGISTER_PRODUCER|p"), "OK");
    assert_eq!(other.request("PRODUCE_ONCE|10000|t|k|v"), first);

    // Without a key, the partition is the sequence modulo the number of partitions.
    assert!(client.request("PRODUCE_ONCE|10003|x||v").ends_with("|1"));
    assert!(client.request("PRODUCE_ONCE|10002|x||v").ends_with("|0"));

    // Each producer has its own sequences.
    assert_eq!(other.request("REGISTER_PRODUCER|q"), "OK");
    assert!(
        other
            .request("PRODUCE_ONCE|1|t|k|v")
            .starts_with("ACK|t|3|")
    );
}

#[test]
fn a_sequence_below_the_deduplication_window_is_refused() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    assert_eq!(client.request("REGISTER_PRODUCER|p|cumulative"), "OK");
    let records: Vec<_> = (1..=8_192 + 5)
        .map(|n| format!("PRODUCE_ONCE|{n}|t|k|v"))
        .collect();
    client.send(&records.join("\n"));
    client.send("PING|all");
    while client.line().as_deref() != Some("PONG|all") {}
    client.refused("PRODUCE_ONCE|5|t|k|v", "bad_sequence");
    assert_eq!(client.request("PRODUCE_ONCE|6|t|k|v"), "ACKS|1");
}

#[test]
fn subscribers_get_each_new_matching_record_once() {
    let (_dir, broker) = start_broker(&[]);
    let mut consumer = broker.connect();
    let mut producer = broker.connect();
    producer.request("PRODUCE|metrics/a|k|old");
    assert!(
        consumer
            .request("REGISTER_CONSUMER|c|0")
            .starts_with("OK|0:")
    );
    assert_eq!(consumer.request("SUBSCRIBE|metrics/#"), "OK");
    assert_eq!(consumer.request("SUBSCRIBE|metrics/+"), "OK");

    for n in 0..100 {
        producer.request(&format!(
            "PRODUCE|metrics/{}|k|{n}",
            if n % 2 == 0 { "a" } else { "b" }
        ));
        producer.request(&format!("PRODUCE|other/{n}|k|no"));
    }

    producer.request("PRODUCE|metrics|k|parent");
    let p = partition_of("k");
    for n in 0..100 {
        let topic = if n % 2 == 0 { "a" } else { "b" };
        let offset = 1 + 2 * n;
        consumer.expect(&format!("MESSAGE|metrics/{topic}|{offset}|{p}|k|{n}"));
    }

    consumer.expect(&format!("MESSAGE|metrics|201|{p}|k|parent"));
    assert_eq!(consumer.request("UNSUBSCRIBE|metrics/#"), "OK");
    assert_eq!(consumer.request("UNSUBSCRIBE|metrics/+"), "OK");
    producer.request("PRODUCE|metrics/a|k|after");
    assert_eq!(consumer.request("PING|x"), "PONG|x");
}

#[test]
fn a_subscriber_that_lags_may_end_its_last_subscription() {
    let (_dir, broker) = start_broker(&[]);
    let mut consumer = broker.connect();
    let mut producer = broker.connect();
    assert!(consumer.request("REGISTER_CONSUMER|c|1").starts_with("OK|"));
    // The backlog needs many reads of the log, so the subscriber still lags when its UNSUBSCRIBE is processed.
    let record = format!("PRODUCE|t|k|{}", "x".repeat(30_000));
    for _ in 0..100 {
        producer.acked(&record);
    }
    consumer.send("SUBSCRIBE|t\nPING|first\nUNSUBSCRIBE|t\nPING|last");
    while consumer.line().expect("the connection stays open") != "PONG|last" {}
}

#[test]
fn a_persistent_consumer_resumes_where_it_acknowledged() {
    let (dir, broker) = start_broker(&[]);
    let mut producer = broker.connect();
    let p = partition_of("k");
    let positions_reply = |position: u64| {
        if p == 0 {
            format!("OK|0:{position},1:0")
        } else {
            format!("OK|0:0,1:{position}")
        }
    };

    producer.request("PRODUCE|t|k|before");
    let mut consumer = broker.connect();
    assert_eq!(
        consumer.request("REGISTER_CONSUMER|c|1"),
        positions_reply(1)
    );

    for n in 0..10 {
        producer.request(&format!("PRODUCE|t|k|{n}"));
    }
    assert_eq!(consumer.request("SUBSCRIBE|t"), "OK");

    for n in 0..10 {
        consumer.expect(&format!("MESSAGE|t|{}|{p}|k|{n}", n + 1));
    }
    consumer.send(&format!("ACK|t|4|{p}"));
    assert_eq!(consumer.request("PING|1"), "PONG|1");

    consumer.send(&format!("ACK|t|2|{p}"));
    assert_eq!(consumer.request("PING|2"), "PONG|2");
    consumer.refused(&format!("ACK|t|11|{p}"), "offset_out_of_range");
    consumer.refused("ACK|t|0|8", "bad_number");
    broker.kill();

    let broker = BrokerProcess::start(dir.path());
    let mut consumer = broker.connect();
    assert_eq!(
        consumer.request("REGISTER_CONSUMER|c|persistent"),
        positions_reply(5)
    );
    assert_eq!(consumer.request("SUBSCRIBE|#"), "OK");

    for n in 4..10 {
        consumer.expect(&format!("MESSAGE|t|{}|{p}|k|{n}", n + 1));
    }
}

#[test]
fn fetch_pages_waits_and_returns_the_next_offsets() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let p = partition_of("k");
    for n in 0..1500 {
        client.send(&format!("PRODUCE|t/{}|k|{n}", n % 3));
    }

    client.expect_acks(1500);
    let listing = client.listing("FETCH|#|0");
    assert_eq!(listing.len(), 1001);
    let listing = client.listing(&format!("FETCH|t/1|1000|{p}|100|0"));
    assert_eq!(listing.len(), 101);
    assert_eq!(listing[0], format!("MESSAGE|t/1|1000|{p}|k|1000"));
    assert_eq!(listing[100], format!("END|100|{p}:1298"));
    assert_eq!(
        client.listing(&format!("FETCH|#|1500|{p}|10|0")),
        [format!("END|0|{p}:1500")]
    );
    assert_eq!(
        client.listing(&format!("FETCH|none|0|{p}|10|0")),
        [format!("END|0|{p}:1500")]
    );

    // A waiting FETCH returns when a record comes in.
    client.send(&format!("FETCH|#|1500|{p}|10|20000"));
    let mut other = broker.connect();
    other.request("PRODUCE|late|k|x");
    client.expect(&format!("MESSAGE|late|1500|{p}|k|x"));
    client.expect(&format!("END|1|{p}:1501"));

    // If no record comes in, the FETCH returns when its time limit ends.
    assert_eq!(
        client.listing(&format!("FETCH|none|1501|{p}|10|50")),
        [format!("END|0|{p}:1501")]
    );
}

#[test]
fn last_and_topics_know_every_matching_topic() {
    let (dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    for n in 0..4 {
        client.request(&format!("PRODUCE|a/x||{n}"));
    }

    client.request("PRODUCE|a/y|k|only");
    client.request("PRODUCE|$hidden|k|h");
    let check = |client: &mut LineClient| {
        assert_eq!(
            client.listing("TOPICS|#"),
            ["TOPIC|a/x|4", "TOPIC|a/y|1", "END|2"]
        );
        assert_eq!(
            client.listing("TOPICS|$hidden"),
            ["TOPIC|$hidden|1", "END|1"]
        );

        let last = client.listing("LAST|a/+");
        assert!(
            last[0].starts_with("MESSAGE|a/x|") && last[0].ends_with("||3"),
            "{last:?}"
        );
        assert!(last[1].ends_with("|k|only"), "{last:?}");
        assert_eq!(last[2], "END|2");
    };

    check(&mut client);
    broker.kill();
    let broker = BrokerProcess::start(dir.path());
    check(&mut broker.connect());
    broker.terminate();
    let broker = BrokerProcess::start(dir.path());
    check(&mut broker.connect());
}

#[test]
fn cluster_names_the_broker_and_its_partitions() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    client.request("PRODUCE|t|k|v");
    let listing = client.listing("CLUSTER");
    assert_eq!(listing[0], format!("BROKER|1|{}|alive", broker.address));

    let ends = if partition_of("k") == 0 {
        [1, 0]
    } else {
        [0, 1]
    };
    assert_eq!(listing[1], format!("PARTITION|0|1|0|{}", ends[0]));
    assert_eq!(listing[2], format!("PARTITION|1|1|0|{}", ends[1]));
    assert_eq!(listing[3], "END|3");
}

#[test]
fn http_reports_liveness_readiness_and_metrics() {
    let (_dir, broker) = start_broker(&[]);
    broker.connect().request("PRODUCE|t|k|v");
    assert_eq!(get(broker.http, "/livez"), (200, "alive\n".to_owned()));
    assert_eq!(get(broker.http, "/readyz"), (200, "ready\n".to_owned()));

    let (status, metrics) = get(broker.http, "/metrics");
    assert_eq!(status, 200);
    assert!(
        metrics.contains("aklight_records_stored_total 1"),
        "{metrics}"
    );
    assert!(metrics.contains("aklight_build_info{"), "{metrics}");
    let (_, events) = get(broker.http, "/debug/events");
    assert!(events.contains("serves clients on"), "{events}");
}

#[test]
fn a_second_pattern_delivers_its_backlog_without_duplicates() {
    let (_dir, broker) = start_broker(&[]);
    let mut consumer = broker.connect();
    let mut producer = broker.connect();
    consumer.request("REGISTER_CONSUMER|c|1");
    let p = partition_of("k");
    for n in 0..6 {
        producer.request(&format!(
            "PRODUCE|{}|k|{n}",
            if n % 2 == 0 { "a" } else { "b" }
        ));
    }

    assert_eq!(consumer.request("SUBSCRIBE|a"), "OK");
    for n in [0, 2, 4] {
        consumer.expect(&format!("MESSAGE|a|{n}|{p}|k|{n}"));
    }
    assert_eq!(consumer.request("SUBSCRIBE|+"), "OK");

    for n in [1, 3, 5] {
        consumer.expect(&format!("MESSAGE|b|{n}|{p}|k|{n}"));
    }
    producer.request("PRODUCE|a|k|6");
    consumer.expect(&format!("MESSAGE|a|6|{p}|k|6"));
    assert_eq!(consumer.request("PING|x"), "PONG|x");
}

#[test]
fn commands_sent_before_a_half_close_get_replies() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    client.send_bytes(b"PRODUCE|t|k|v\nFETCH|none|0|0|1|100\nPING|x\nPING|not a line");
    client
        .socket
        .shutdown(std::net::Shutdown::Write)
        .expect("shut");
    assert!(client.line().expect("a reply").starts_with("ACK|t|0|"));
    assert!(client.line().expect("a reply").starts_with("END|0|"));
    client.expect("PONG|x");
    assert_eq!(client.line(), None);
}

#[test]
fn last_finds_every_topic_of_a_batch() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let lines: String = (0..500)
        .map(|n| format!("PRODUCE|many/{}|k|{n}\n", n % 100))
        .collect();
    client.send_bytes(lines.as_bytes());
    client.expect_acks(500);

    let last = client.listing("LAST|many/#");
    assert_eq!(last.len(), 101);
    assert!(last.iter().take(100).all(|line| {
        let number: u32 = line
            .rsplit('|')
            .next()
            .and_then(|n| n.parse().ok())
            .expect("a number");
        line.contains(&format!("|many/{}|", number % 100)) && number >= 400
    }));
}

/// A batch is counted in the table of topics shortly before readers may see it. Many topics make that interval long.
#[test]
fn last_finds_a_topic_that_is_being_written() {
    let (_dir, broker) = start_broker(&[]);
    let mut reader = broker.connect();
    let mut writer = broker.connect();
    writer.request("PRODUCE|busy|k|v");
    let others = (0..2_000).map(|n| format!("PRODUCE_ONCE|{{}}|other/{n}|k|v\n"));
    let batch: Vec<_> = ["PRODUCE_ONCE|{}|busy|k|v\n".to_owned()]
        .into_iter()
        .chain(others)
        .collect();
    assert_eq!(writer.request("REGISTER_PRODUCER|writer"), "OK");

    std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let mut sequences = (1..).map(|n: u64| n.to_string());
            for _ in 0..30 {
                let lines = batch
                    .iter()
                    .zip(&mut sequences)
                    .map(|(line, n)| line.replace("{}", &n));
                writer.send_bytes(lines.collect::<String>().as_bytes());
                batch
                    .iter()
                    .for_each(|_| drop(writer.line().expect("a reply")));
            }
        });
        while !writing.is_finished() {
            assert_eq!(reader.listing("LAST|busy").len(), 2);
        }
    });
}

#[test]
fn a_partition_of_another_stream_is_named_once_it_has_records() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    create_stream(&broker, "logs", "logs/#");
    let named = |client: &mut LineClient| {
        let cluster = client.listing("CLUSTER");
        let ids = cluster
            .iter()
            .filter_map(|line| line.strip_prefix("PARTITION|")?.split('|').next());
        [
            ids.collect::<Vec<_>>().join(","),
            client.request("REGISTER_CONSUMER|c|0"),
            client.request(&format!("SINCE|{}", u64::MAX)),
            client.listing("FETCH|#|0").pop().expect("an END"),
        ]
    };
    assert_eq!(
        named(&mut client),
        ["0,1", "OK|0:0,1:0", "OK|0:0,1:0", "END|0|0:0,1:0"]
    );

    // One read has records for two streams.
    client.send("PRODUCE|logs/a||1\nPRODUCE|alerts/a||2\nPRODUCE|logs/a||3");
    for ack in ["ACK|logs/a|0|8", "ACK|alerts/a|0|3", "ACK|logs/a|1|8"] {
        client.expect(ack);
    }

    let ends = "OK|0:0,1:0,3:1,8:2";
    assert_eq!(
        named(&mut client),
        ["0,1,3,8", ends, ends, "END|3|0:0,1:0,3:1,8:2"]
    );
    assert_eq!(client.listing("FETCH|other|0"), ["END|0|0:0,1:0"]);
    assert_eq!(
        client.listing("LAST|logs/#"),
        ["MESSAGE|logs/a|1|8||3", "END|1"]
    );
    assert_eq!(
        client.listing("TOPICS|#"),
        ["TOPIC|alerts/a|1", "TOPIC|logs/a|2", "END|2"]
    );
}

#[test]
fn a_persistent_consumer_follows_streams_that_are_created_and_deleted() {
    let (_dir, broker) = start_broker(&[]);
    let mut producer = broker.connect();
    let mut consumer = broker.connect();
    consumer.request("REGISTER_CONSUMER|c|1");

    // The older records need several reads.
    let payload = "x".repeat(100_000);
    (0..10).for_each(|_| producer.acked(&format!("PRODUCE|logs/a|a|{payload}")));
    create_stream(&broker, "logs", "logs/#");
    producer.acked("PRODUCE|logs/a|a|new");
    assert_eq!(consumer.request("SUBSCRIBE|logs/#"), "OK");

    for offset in 0..10 {
        let line = consumer.line().expect("a record");
        assert!(
            line.starts_with(&format!("MESSAGE|logs/a|{offset}|0|a|x")),
            "{line:.40}"
        );
    }

    consumer.expect("MESSAGE|logs/a|0|8|a|new");
    assert_eq!(
        consumer.request("ACK|logs/a|9|0\nACK|logs/a|0|8\nPING|1"),
        "PONG|1"
    );
    assert_eq!(
        broker.connect().request("REGISTER_CONSUMER|c|1"),
        "OK|0:10,1:0,8:1"
    );

    delete_stream(&broker, "logs");
    assert_eq!(consumer.request("ACK|logs/a|0|8\nPING|2"), "PONG|2");
    producer.acked("PRODUCE|logs/a|a|back");
    consumer.expect("MESSAGE|logs/a|10|0|a|back");
    assert_eq!(
        broker.connect().request("REGISTER_CONSUMER|c|1"),
        "OK|0:10,1:0"
    );
    producer.refused("FETCH|logs/#|0|8|10|0", "bad_number");
}

#[test]
fn a_subscriber_gets_the_records_of_more_partitions_than_one_push_reads() {
    let (_dir, broker) = start_broker(&[]);
    let mut producer = broker.connect();
    let mut consumer = broker.connect();
    consumer.request("REGISTER_CONSUMER|c|1");
    let stream = r#"{"name": "wide", "topics": ["wide"], "partitions": 40}"#;
    assert_eq!(post(broker.http, "/streams", stream).0, 201);
    assert_eq!(producer.request("REGISTER_PRODUCER|p"), "OK");
    (1..=40).for_each(|n| producer.acked(&format!("PRODUCE_ONCE|{n}|wide||x")));
    assert_eq!(consumer.request("SUBSCRIBE|wide"), "OK");
    (8..48).for_each(|partition| consumer.expect(&format!("MESSAGE|wide|0|{partition}||x")));
}

#[test]
fn a_waiting_fetch_finds_a_stream_that_is_created_meanwhile() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    // The broker sends the PONG when the FETCH begins to wait, or earlier.
    assert_eq!(
        client.request("PING|1\nFETCH|logs/#|0|*|10|300000"),
        "PONG|1"
    );
    create_stream(&broker, "logs", "logs/#");
    broker.connect().acked("PRODUCE|logs/a||1");
    client.expect("MESSAGE|logs/a|0|8||1");
    client.expect("END|1|0:0,1:0,8:1");
}

#[test]
fn fetch_passes_the_offsets_that_compaction_has_removed() {
    let (_dir, broker) = start_broker(&[]);
    let stream = r#"{"name": "kv", "topics": ["kv"], "settings": {"cleanup": "compact", "compaction_lag_ms_max": 1}}"#;
    assert_eq!(post(broker.http, "/streams", stream).0, 201);
    let mut client = broker.connect();
    ["a", "a", "b", "b"]
        .iter()
        .for_each(|key| client.acked(&format!("PRODUCE|kv|{key}|v")));
    wait_within(LONG_TIMEOUT, "the stream is compacted", || {
        client.listing("FETCH|kv|0").len() == 3
    });
    assert_eq!(
        client.listing("FETCH|kv|0|8|1|0"),
        ["MESSAGE|kv|1|8|a|v", "END|1|8:2"]
    );
    assert_eq!(
        client.listing("FETCH|kv|2|8|9|0"),
        ["MESSAGE|kv|3|8|b|v", "END|1|8:4"]
    );
    assert_eq!(client.listing("FETCH|none|0|8|9|0"), ["END|0|8:4"]);
}

#[test]
fn a_stream_that_a_client_may_not_read_does_not_affect_it() {
    let (dir, broker) = start_broker(&["--require-auth"]);
    let root = root_key(dir.path());
    let key = create_key(
        broker.http,
        &root,
        r#"{"id": "k", "permissions": ["read shown"]}"#,
    );
    let [mut admin, mut limited] = [&root, &key].map(|key| {
        let mut client = broker.connect();
        assert_eq!(client.request(&format!("AUTH|{key}")), "OK");
        client
    });
    let status = |request, body| request_with_key(broker.http, &root, request, body).0;
    assert_eq!(
        status(
            "POST /streams",
            r#"{"name": "hidden", "topics": ["hidden"]}"#
        ),
        201
    );

    admin.acked("PRODUCE|hidden||1");
    assert_eq!(status("DELETE /streams/hidden/records", ""), 200);
    admin.refused("FETCH|#|0", "offset_out_of_range");
    assert_eq!(limited.listing("FETCH|#|0"), ["END|0|0:0,1:0"]);
    assert_eq!(limited.request("REGISTER_CONSUMER|c|0"), "OK|0:0,1:0");
}

#[test]
fn registrations_without_records_evict_no_producer() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    assert_eq!(client.request("REGISTER_PRODUCER|first"), "OK");
    let stored = client.request("PRODUCE_ONCE|1|t|k|v");
    for n in 0..20_000 {
        client.send(&format!("REGISTER_PRODUCER|other{n}"));
        if n % 100 == 99 {
            (0..100).for_each(|_| client.expect("OK"));
        }
    }
    assert_eq!(client.request("REGISTER_PRODUCER|first"), "OK");
    assert_eq!(client.request("PRODUCE_ONCE|1|t|k|v"), stored);
}

#[test]
fn a_ping_waits_for_every_acknowledgement_of_its_connection() {
    for _ in 0..5 {
        let (dir, broker) = start_broker(&[]);
        let mut client = broker.connect();
        let p = partition_of("k");
        assert!(client.request("REGISTER_CONSUMER|a|1").starts_with("OK|"));

        client.request("PRODUCE|t|k|v");
        client.send(&format!("ACK|t|0|{p}\nREGISTER_CONSUMER|b|1\nPING|x"));
        assert!(client.line().expect("a reply").starts_with("OK|"));
        client.expect("PONG|x");
        broker.kill();
        let broker = BrokerProcess::start(dir.path());
        let positions = broker.connect().request("REGISTER_CONSUMER|a|1");
        assert!(positions.contains(&format!("{p}:1")), "{positions}");
    }
}

#[test]
fn records_are_pushed_to_a_connection_that_keeps_producing() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    client.send("SUBSCRIBE|t");
    client.expect("OK");

    // The client sends far more records than the broker can take in one read from the connection. This keeps the broker
    // busy with input, and it must still push records to the client meanwhile.
    let writer = client.socket.try_clone().expect("cloned");
    let sender = std::thread::spawn(move || {
        let lines: String = (0..20_000).map(|n| format!("PRODUCE|t|k|{n}\n")).collect();
        std::io::Write::write_all(&mut &writer, lines.as_bytes()).expect("the broker reads");
    });
    let mut pushed = 0;
    let mut acknowledged = 0;
    let mut before_the_end = 0;
    while pushed < 20_000 {
        match client.line().expect("a line") {
            line if line.starts_with("MESSAGE|") => {
                pushed += 1;
                before_the_end += u32::from(acknowledged < 20_000);
            }
            line => {
                assert!(line.starts_with("ACK|"), "{line}");
                acknowledged += 1;
            }
        }
    }
    sender.join().expect("sent");
    assert!(before_the_end > 0, "pushed between the replies");
}

#[test]
fn replies_arrive_though_input_is_left_unread() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let payload = "x".repeat(100_000);
    for _ in 0..20 {
        client.request(&format!("PRODUCE|t|k|{payload}"));
    }

    let trailing = "PING|never\n".repeat(5000);
    client.send_bytes(format!("FETCH|t|0\nQUIT\n{trailing}").as_bytes());
    for _ in 0..20 {
        assert!(client.line().expect("a record").starts_with("MESSAGE|t|"));
    }

    assert!(client.line().expect("the end").starts_with("END|20|"));
    client.expect("BYE");
    assert_eq!(client.line(), None);
}

#[test]
fn records_of_an_earlier_connection_may_be_acknowledged_on_the_next() {
    let (_dir, broker) = start_broker(&[]);
    let p = partition_of("k");
    let mut first = broker.connect();
    first.request("REGISTER_CONSUMER|c|1");
    first.request("SUBSCRIBE|a");

    let mut producer = broker.connect();
    (0..2000).for_each(|n| producer.send(&format!("PRODUCE|a|k|{n}")));
    producer.expect_acks(2000);
    (0..2000).for_each(|_| assert!(first.line().expect("pushed").starts_with("MESSAGE|a|")));
    drop(first);

    let mut next = broker.connect();
    // The commands are sent together, so that the broker reads the ACK before it has sent any record on this
    // connection. It must still accept the ACK, because it sent the record on the earlier connection.
    next.send(&format!(
        "REGISTER_CONSUMER|c|1\nSUBSCRIBE|a\nACK|a|1989|{p}\nPING|x"
    ));
    assert!(
        next.line()
            .expect("its position")
            .contains(&format!("{p}:0"))
    );

    next.expect("OK");
    let mut sent: Vec<_> = (0..11).map(|_| next.line().expect("the rest")).collect();
    sent.retain(|line| line != "PONG|x");
    let expected: Vec<_> = (1990..2000)
        .map(|n| format!("MESSAGE|a|{n}|{p}|k|{n}"))
        .collect();
    assert_eq!(sent, expected);
    let positions = broker.connect().request("REGISTER_CONSUMER|c|1");
    assert!(positions.contains(&format!("{p}:1990")), "{positions}");
}

#[test]
fn an_acknowledgement_does_not_skip_pending_records_of_another_pattern() {
    let (dir, broker) = start_broker(&[]);
    let mut consumer = broker.connect();
    let mut producer = broker.connect();
    let p = partition_of("k");
    consumer.request("REGISTER_CONSUMER|c|1");
    for n in 0..1000 {
        producer.send(&format!(
            "PRODUCE|{}|k|{n}",
            if n % 2 == 0 { "a" } else { "b" }
        ));
    }

    producer.expect_acks(1000);
    assert_eq!(consumer.request("SUBSCRIBE|a"), "OK");
    (0..500).for_each(|_| assert!(consumer.line().expect("pushed").starts_with("MESSAGE|a|")));
    consumer.send(&format!("SUBSCRIBE|b\nACK|a|998|{p}\nPING|x"));
    consumer.expect("OK");

    let mut sent = 0;
    while consumer.line().expect("a line") != "PONG|x" {
        sent += 1;
    }
    broker.kill();

    let broker = BrokerProcess::start(dir.path());
    let positions = broker.connect().request("REGISTER_CONSUMER|c|1");
    // The ACK for topic `a` must not make the consumer miss the older records of topic `b`. Either it has already
    // received them (`sent`), or its stored position is still 0 and it will receive them later (`is_pending`).
    let is_pending = positions.contains(&format!("{p}:0"));
    assert!(is_pending || sent >= 499, "{sent} sent, {positions}");
}
