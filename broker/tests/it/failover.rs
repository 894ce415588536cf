//! Any broker may die, or all of them at once. Acknowledged records are still stored, clients
//! continue at another broker exactly where they were, and a broker that was down catches up.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::cluster::{Cluster, assert_same};
use crate::support::load::LoadGenerator;
use crate::support::{
    LineClient, TWO_PARTITIONS, TWO_SEGMENTS, corrupt, file_contains, log_range, wait_until,
};

/// The number of acknowledgements that each client gets before the next broker is killed.
const ACKS: usize = 50;

#[test]
fn when_a_leader_is_killed_the_others_continue_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::start(3, &["--election-timeout=250ms"]);
    let load = LoadGenerator::start(&cluster.clients());
    load.wait_for_more(ACKS);
    for group in ["partition 0", "metadata", "partition 1"] {
        let leader = cluster.agreed_leader(group);
        cluster.kill(leader);
        load.wait_for_more(ACKS);
        cluster.start_all();
    }

    load.wait_for_more(ACKS);
    let acks = load.stop();
    let stored = cluster.records(1);
    acks.iter().for_each(|acks| acks.check(&stored));
    assert_same(&cluster.records(2), &stored);
    assert_same(&cluster.records(3), &stored);
}

#[test]
fn acknowledged_records_and_deduplication_survive_killing_all_brokers() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    let load = LoadGenerator::start(&cluster.clients());
    load.wait_for_more(2 * ACKS);
    cluster.kill_all();
    let acks = load.stop();
    (1..=3).for_each(|id| cluster.spawn(id));

    // Broker 3 remembers the leaders from before the restart, which are alive but do not lead yet.
    cluster.process(3).wait_for_log("serves clients on ");
    wait_until("broker 3 is ready", || cluster.get(3, "/readyz").0 == 200);
    assert_ne!(cluster.group(3, "partition 0").expect("a view")["term"], 1);

    cluster.wait_until_ready();
    let stored = cluster.records(2);
    acks.iter().for_each(|acks| acks.check(&stored));

    // The PRODUCE_ONCE producer sends all its records again, to each broker. No record may be stored twice.
    let once = acks
        .iter()
        .find(|acks| acks.name == "once")
        .expect("it worked");
    for id in cluster.ids() {
        let mut client = cluster.connect(id);
        assert_eq!(client.request("REGISTER_PRODUCER|once"), "OK");
        for number in once.numbers() {
            assert_eq!(
                client.request(&once.line(number)),
                once.expected_ack(number)
            );
        }
    }
    assert_same(&cluster.records(1), &stored);
}

#[test]
fn a_consumer_resumes_at_another_broker_exactly_where_it_was() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    let broker_id = cluster.agreed_leader("metadata");
    let others: Vec<_> = cluster
        .ids()
        .into_iter()
        .filter(|id| *id != broker_id)
        .collect();
    let mut client = cluster.connect(broker_id);
    assert_eq!(client.request("REGISTER_CONSUMER|reader|1"), "OK|0:0,1:0");
    assert_eq!(client.request("SUBSCRIBE|t"), "OK");

    let mut producer = cluster.connect(others[0]);
    for n in 0..20 {
        producer.acked(&format!("PRODUCE|t|key{n}|{n}"));
    }
    let received: Vec<_> = (0..20).map(|_| read_message(&mut client)).collect();

    // The consumer acknowledges the first half, and uses PING to wait until the acknowledgements are stored. After the
    // failover, it must get only the second half again.
    let mut next = [0, 0];
    for (partition, offset, _) in &received[..10] {
        client.send(&format!("ACK|t|{offset}|{partition}"));
        next[*partition] = offset + 1;
    }

    assert_eq!(client.request("PING|done"), "PONG|done");
    cluster.kill(broker_id);

    for id in others {
        let mut client = cluster.connect(id);
        let position = format!("OK|0:{},1:{}", next[0], next[1]);
        wait_until("the metadata has a leader again", || {
            let response = client.request("REGISTER_CONSUMER|reader|1");
            assert!(
                response == position || response.starts_with("ERR|unavailable|"),
                "{response}"
            );
            response == position
        });
        assert_eq!(client.request("SUBSCRIBE|t"), "OK");

        let mut redelivered: Vec<_> = (0..10).map(|_| read_message(&mut client)).collect();
        let mut rest = received[10..].to_vec();
        redelivered.sort();
        rest.sort();
        assert_eq!(
            redelivered, rest,
            "only the records that were not acknowledged"
        );
    }
}

#[test]
fn an_ack_beyond_the_log_of_an_isolated_broker_is_retryable() {
    let cluster = Cluster::start(3, &["--partitions", "1", "--allow-faults"]);
    let leader = cluster.agreed_leader("partition 0");
    let broker_id = cluster
        .ids()
        .into_iter()
        .find(|id| *id != leader)
        .expect("three");
    let fault = |fault: &str| {
        cluster.post_ok(
            leader,
            "/fault",
            &json!({ "broker": broker_id, "fault": fault }),
        );
    };

    let mut client = cluster.connect(broker_id);
    assert_eq!(client.request("REGISTER_CONSUMER|reader|1"), "OK|0:0");
    fault("isolate");

    // A consumer may read a record at one broker and acknowledge it at another one. Here, the isolated broker gets the
    // acknowledgement before it has the record. It must reply with `unavailable`, so that the consumer tries again.
    let mut producer = cluster.connect(leader);
    wait_until("the others accept records", || {
        producer.request("PRODUCE|t|k|v") == "ACK|t|0|0"
    });
    client.refused("ACK|t|0|0", "unavailable");
    fault("alive");
    wait_until("the ACK is accepted", || {
        client.send("ACK|t|0|0");
        let response = client.request("PING|done");
        if response != "PONG|done" {
            assert!(response.starts_with("ERR|unavailable|"), "{response}");
            client.expect("PONG|done");
        }
        response == "PONG|done"
    });
    assert_eq!(client.request("REGISTER_CONSUMER|reader|1"), "OK|0:1");

    wait_until("the leader confirms that the offset does not exist", || {
        let response = client.request("ACK|t|7|0");
        let is_final = response.starts_with("ERR|offset_out_of_range|");
        assert!(
            is_final || response.starts_with("ERR|unavailable|"),
            "{response}"
        );
        is_final
    });
}

fn wait_for_end_offset(cluster: &Cluster, id: u64, end: usize) {
    wait_until(&format!("broker {id} has {end} records"), || {
        cluster
            .group(id, "partition 0")
            .is_some_and(|group| group["end"] == end)
    });
}

fn partition_log(cluster: &Cluster, id: u64) -> PathBuf {
    cluster
        .data_dir(id)
        .join("partition_0.log/00000000000000000000.log")
}

/// Isolates the leader and sends it three records, which no other broker receives. Each record is
/// sent after the previous one is on the leader's disk, so that it becomes a separate log entry. If
/// the leader steps down before it has written all three, ends the isolation and returns `None`.
fn write_while_isolated(cluster: &Cluster, attempt: u32) -> Option<(u64, [String; 3])> {
    let leader = cluster.agreed_leader("partition 0");
    let fault = |fault: &str| {
        cluster.post_ok(
            leader,
            "/fault",
            &json!({ "broker": leader, "fault": fault }),
        );
    };
    let mut isolated = cluster.connect(leader);
    wait_until("it accepts records", || {
        isolated.request("PRODUCE|t|k|before").starts_with("ACK|")
    });

    let log = partition_log(cluster, leader);
    fault("isolate");
    let texts = [0, 1, 2].map(|n| format!("alone-{attempt}-{n}"));
    for text in &texts {
        isolated.send(&format!("PRODUCE|t|k|{text}"));
        let deadline = Instant::now() + Duration::from_secs(2);
        while !file_contains(&log, text.as_bytes()) {
            if Instant::now() > deadline {
                fault("alive");
                return None;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    Some((leader, texts))
}

#[test]
fn uncommitted_entries_of_an_isolated_leader_are_dropped_even_if_corrupt() {
    let mut cluster = Cluster::start(3, &["--partitions", "1", "--allow-faults"]);
    // The test needs an isolated leader to write three records, but such a leader steps down within a second. A busy
    // host may be too slow for that, so the test makes several attempts.
    let (leader, texts) = (0..20)
        .find_map(|attempt| write_while_isolated(&cluster, attempt))
        .expect("a leader writes three records while it is isolated");
    let other = cluster
        .ids()
        .into_iter()
        .find(|id| *id != leader)
        .expect("three");
    let log = partition_log(&cluster, leader);
    let mut client = cluster.connect(other);
    wait_until("the others accept records", || {
        client.request("PRODUCE|t|k|without").starts_with("ACK|")
    });
    for n in 0..20 {
        client.acked(&format!("PRODUCE|t|k|without-{n}"));
    }

    cluster.kill(leader);
    corrupt(&log, texts[1].as_bytes());
    cluster.spawn(leader);
    cluster.process(leader).wait_for_log("were never committed");
    cluster.process(leader).wait_for_log("serves clients on ");
    cluster.wait_until_ready();

    let stored = cluster.records(other);
    assert!(
        stored
            .iter()
            .any(|(_, _, text)| text.contains("without-19"))
    );
    assert!(
        !stored
            .iter()
            .any(|(_, _, text)| texts.iter().any(|isolated| text.contains(isolated)))
    );
    wait_for_end_offset(&cluster, leader, stored.len());
    assert_same(&cluster.records(leader), &stored);
}

fn read_message(client: &mut LineClient) -> (usize, u64, String) {
    let line = client.line().expect("a message");
    let fields: Vec<_> = line.split('|').collect();
    assert_eq!(fields[0], "MESSAGE", "{line}");
    let number = |index: usize| fields[index].parse::<u64>().expect("a number");
    (number(3) as usize, number(2), fields[5].to_owned())
}

#[test]
fn a_restarted_broker_catches_up_from_the_log() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    let mut client = cluster.connect(1);
    client.acked("PRODUCE|t|k|before");
    cluster.kill(3);
    wait_until("two brokers work", || {
        client.request("PRODUCE|t|k|between").starts_with("ACK|")
    });
    for n in 0..500 {
        client.send(&format!("PRODUCE|t|key{n}|{n}"));
    }

    client.expect_acks(500);
    cluster.start_all();
    assert_same(&cluster.records(3), &cluster.records(1));
}

#[test]
fn a_broker_that_was_down_longer_than_retention_gets_the_retained_records() {
    // Compression is turned off. The payloads are all alike, so compressed segments would be tiny
    // and would take long to reach the retention limit.
    let mut cluster = Cluster::start(3, &TWO_SEGMENTS);
    let mut client = cluster.connect(1);
    assert_eq!(client.request("REGISTER_PRODUCER|p"), "OK");
    assert_eq!(
        client.request("PRODUCE_ONCE|1|first|k|kept in no log"),
        "ACK|first|0|0"
    );

    wait_for_end_offset(&cluster, 3, 1);
    cluster.kill(3);
    let payload = "x".repeat(64 << 10);
    for n in 2..100 {
        wait_until("two brokers work", || {
            client
                .request(&format!("PRODUCE_ONCE|{n}|t|k|{payload}"))
                .starts_with("ACK|")
        });
    }

    // The limit holds 32 records. Above it, retention could delete records while they are read below.
    wait_until("retention drops what broker 3 lacks", || {
        [1, 2]
            .iter()
            .all(|id| log_range(&mut cluster.connect(*id)).count() <= 32)
    });
    cluster.start_all();

    let retained = cluster.records(1);
    assert!(retained[0].1 > 1, "it starts at {}", retained[0].1);
    let on_broker_3 = cluster.records(3);
    let on_broker_1 = cluster.records(1);
    // Each broker applies retention by itself, so the replicas may begin at different offsets. They
    // must be identical from the higher of the two start offsets.
    let start = on_broker_3[0].1.max(on_broker_1[0].1);
    let from_start = |records: &[(u32, u64, String)]| -> Vec<_> {
        records
            .iter()
            .filter(|record| record.1 >= start)
            .cloned()
            .collect()
    };
    assert_same(&from_start(&on_broker_3), &from_start(&on_broker_1));

    // Broker 3 also has a copy of the producers' sequence numbers. So when it becomes the leader,
    // it must recognize duplicates.
    let transfer = json!({ "group": "partition 0", "to": 3 });
    cluster.post_ok(1, "/cluster/transfer-leader", &transfer);
    let mut client = cluster.connect(3);
    assert_eq!(client.request("REGISTER_PRODUCER|p"), "OK");
    assert_eq!(
        client.request("PRODUCE_ONCE|1|first|k|kept in no log"),
        "ACK|first|0|0"
    );
    assert_eq!(
        client.request("PRODUCE_ONCE|2|t|k|nor is this"),
        "ACK|t|1|0"
    );
}

#[test]
fn corruption_that_a_reader_finds_is_repaired_and_reported() {
    let flags = [
        "--partitions",
        "1",
        "--segment-size",
        "1048576",
        "--compression",
        "none",
    ];
    let mut cluster = Cluster::start(3, &flags);
    let payload = "x".repeat(64 << 10);
    for n in 0..20 {
        cluster
            .connect(1)
            .acked(&format!("PRODUCE|t|k|number {n} {payload}"));
    }

    wait_for_end_offset(&cluster, 3, 20);
    // A broker reads records from memory if it has just written them. So broker 3 is restarted, to make it read the
    // corrupt file on the disk.
    cluster.kill(3);
    cluster.start_one(3);

    let log = partition_log(&cluster, 3);
    corrupt(&log, b"number 2 ");
    cluster.connect(3).listing("FETCH|t|0|0|20|0");
    cluster.process(3).wait_for_log("this broker restarts");
    cluster.process(3).wait_for_log("is repaired");
    cluster.wait_until_ready();
    assert_same(&cluster.records(3), &cluster.records(1));
    let events = cluster.get(3, "/debug/events").1;
    assert!(events.contains("is corrupt on this disk"), "{events}");
}
