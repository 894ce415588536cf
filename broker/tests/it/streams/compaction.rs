//! Compaction keeps the newest record of each key at its offset, in files that other brokers can fetch.

use std::path::{Path, PathBuf};

use aklight_testkit::{LONG_TIMEOUT, wait_within};
use serde_json::json;

use super::{ack_with_retry, create, fetch, partition_files, request};
use crate::support::cluster::Cluster;
use crate::support::{BrokerProcess, LineClient, edit_file, json, start_broker, wait_until};

/// Returns the files of a partition's base.
fn base_files(data_dir: &Path, partition: u64) -> Vec<PathBuf> {
    let files = partition_files(data_dir, partition)
        .into_iter()
        .map(|(path, _)| path);
    let files: Vec<_> = files
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "base")
        })
        .collect();
    assert!(!files.is_empty(), "partition {partition} has no base");
    files
}

/// Flips a bit in the middle of each file of a base. The footers stay intact, so only a read finds the corruption.
fn corrupt_base(data_dir: &Path, partition: u64) {
    for file in base_files(data_dir, partition) {
        edit_file(&file, |bytes| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 0x10;
        });
    }
}

#[test]
fn a_broker_that_lacks_the_compacted_records_gets_the_files_of_another() {
    let mut cluster = Cluster::start(3, &[]);
    let settings =
        json!({"cleanup": "compact", "compaction_lag_ms_max": 0, "tombstone_retention_ms": 0});
    let partition = create(cluster.http_address(1), "prices", 1, settings)[0];
    let mut client = cluster.connect(1);
    let mut sequence = 0;
    assert_eq!(client.request("REGISTER_PRODUCER|p"), "OK");

    let mut store = |topic: &str, key: u32, payload: &str| {
        sequence += 1;
        let command = format!("PRODUCE_ONCE_WITH|{sequence}||prices/{topic}|k{key}|{payload}");
        let position = ack_with_retry(&mut client, &command).replacen("ACK", "MESSAGE", 1);
        format!("{position}|k{key}|{payload}")
    };
    let wait_for_records = |cluster: &Cluster, id: u64, expected: &[String]| {
        let mut client = cluster.connect(id);
        wait_within(
            LONG_TIMEOUT,
            &format!("broker {id} has the expected records"),
            || fetch(&mut client, "prices/#", partition, 0) == expected,
        );

        let count = expected
            .iter()
            .filter(|line| line.contains("|prices/eur|"))
            .count();
        assert_eq!(
            client.listing("TOPICS|prices/eur")[0],
            format!("TOPIC|prices/eur|{count}")
        );
    };

    let old: Vec<_> = (0..60).map(|key| store("eur", key, "old")).collect();
    wait_for_records(&cluster, 3, &old);
    cluster.kill(3);

    // The keys below 20 keep their record, the next 20 get a newer one, and the last 20 are deleted.
    let mut expected = old[..20].to_vec();
    expected.push(store("usd", 0, "the same key in another topic"));
    for key in 20..60 {
        store("eur", key, "superseded");
        match key {
            20 => expected.push(store("eur", key, "")),
            21..40 => expected.push(store("eur", key, "new")),
            _ => drop(store("eur", key, "\\0")),
        }
    }

    for id in [1, 2] {
        wait_for_records(&cluster, id, &expected);
    }

    // No log has the tombstones any more, and broker 3 still has the records that they deleted.
    cluster.start_all();
    wait_for_records(&cluster, 3, &expected);

    // Readers see a snapshot before it is durable and acknowledged. A leader that repeated it would repair the files.
    wait_until(
        "the leader knows that broker 3 has installed the snapshot",
        || {
            let name = format!("partition {partition}");
            let group = cluster
                .group(cluster.agreed_leader(&name), &name)
                .unwrap_or_default();
            let last = |replica: usize| group["replicas"][replica]["last"].as_u64();
            last(0).is_some() && [last(1), last(2)] == [last(0); 2]
        },
    );

    cluster.kill(3);
    for file in base_files(&cluster.data_dir(3), partition) {
        std::fs::remove_file(file).expect("removed");
    }
    cluster.spawn(3);
    cluster.process(3).wait_for_log("the base is repaired");
    cluster.process(3).wait_for_log("serves clients on ");
    wait_for_records(&cluster, 3, &expected);

    corrupt_base(&cluster.data_dir(3), partition);
    let reply = fetch(&mut cluster.connect(3), "prices/#", partition, 0);
    assert!(
        reply
            .last()
            .is_some_and(|line| line.starts_with("ERR|unavailable|")),
        "{reply:?}"
    );

    cluster.process(3).wait_for_log("this broker restarts");
    cluster.process(3).wait_for_log("the base is repaired");
    cluster.wait_until_ready();
    wait_for_records(&cluster, 3, &expected);
}

fn broker_time_ms(client: &mut LineClient) -> u64 {
    client
        .request("TIME")
        .strip_prefix("TIME|")
        .and_then(|ms| ms.parse().ok())
        .expect("a time")
}

/// Returns a time of the broker's clock that is after the timestamps of all earlier records, and before later ones.
fn time_between_records(client: &mut LineClient) -> u64 {
    // The timestamps of a batch are consecutive microseconds, so they can be a little ahead of the clock.
    let time_ms = broker_time_ms(client) + 10;
    wait_until("the clock advances", || broker_time_ms(client) >= time_ms);
    time_ms
}

#[test]
fn compacted_records_are_found_by_time_and_their_corruption_is_a_gap() {
    let (dir, broker) = start_broker(&[]);
    let settings = json!({"cleanup": "compact", "compaction_lag_ms_max": 0});
    let partition = create(broker.http, "prices", 1, settings)[0];
    let record = |n: u64| format!("k{}|{n:0100}", n % 1000);
    let produce = |client: &mut LineClient, numbers: std::ops::Range<u64>| {
        let lines: Vec<_> = numbers
            .map(|n| format!("PRODUCE|prices/eur|{}", record(n)))
            .collect();
        client.send(&lines.join("\n"));
        client.expect_acks(lines.len());
    };

    let mut client = broker.connect();
    produce(&mut client, 0..1500);
    let since_ms = time_between_records(&mut client);
    produce(&mut client, 1500..2000);
    client.acked("PRODUCE_WITH||prices/eur|k0|\\0");

    let message = |n| format!("MESSAGE|prices/eur|{n}|{partition}|{}", record(n));
    let tombstone = format!("MESSAGE|prices/eur|2000|{partition}|k0|");
    let expected: Vec<_> = (1001..2000).map(message).chain([tombstone]).collect();
    wait_within(LONG_TIMEOUT, "the records are compacted", || {
        // These records keep the segment of the compacted ones in the log.
        client.acked("PRODUCE|prices/usd||x");
        client.listing("TOPICS|prices/eur")[0] == "TOPIC|prices/eur|1000"
    });
    request(
        broker.http,
        "PATCH /streams/prices",
        json!({"compaction_lag_ms_max": null}),
    );

    let check = |client: &mut LineClient| {
        assert!(fetch(client, "prices/eur", partition, 0) == expected);
        let positions = client.request(&format!("SINCE|{since_ms}"));
        assert!(
            positions.ends_with(&format!(",{partition}:1500")),
            "{positions}"
        );
    };
    check(&mut client);
    assert!(broker.terminate().success());

    let broker = BrokerProcess::start(dir.path());
    let mut client = broker.connect();
    check(&mut client);

    corrupt_base(dir.path(), partition);
    let before = fetch(&mut client, "prices/eur", partition, 0);
    assert!(
        !before.is_empty() && expected.starts_with(&before),
        "{:?}",
        before.last()
    );

    let lost_from = 1001 + before.len() as u64;
    let command = format!("FETCH|prices/eur|{lost_from}|{partition}|10|0");
    let text = client.refused(&command, "offset_out_of_range");
    let resume: u64 = text
        .rsplit(' ')
        .next()
        .and_then(|n| n.parse().ok())
        .expect(&text);
    assert!(
        text.contains(".base") && (1..200).contains(&(resume - lost_from)),
        "{text}"
    );
    assert!(
        fetch(&mut client, "prices/eur", partition, resume) == expected[resume as usize - 1001..]
    );

    // Without the error, a reader would take the lost records for compacted ones.
    let corrupt = base_files(dir.path(), partition);
    client.acked("PRODUCE|prices/eur|k999|goes on");
    request(
        broker.http,
        "PATCH /streams/prices",
        json!({"compaction_lag_ms_max": 0}),
    );
    wait_within(LONG_TIMEOUT, "the file is rewritten", || {
        !corrupt[0].exists()
    });
    let text = client.refused(&command, "offset_out_of_range");
    assert!(text.ends_with(&format!(" {resume}")), "{text}");
    assert_eq!(fetch(&mut client, "prices/eur", partition, 0), before);
}

#[test]
fn a_search_by_time_reports_the_records_of_a_file_that_cannot_be_opened() {
    let (dir, broker) = start_broker(&[]);
    let partition = create(broker.http, "prices", 1, json!({"cleanup": "compact"}))[0];
    let set_compaction_lag = |broker: &BrokerProcess, lag_ms: Option<u64>| {
        let settings = json!({"compaction_lag_ms_max": lag_ms});
        request(broker.http, "PATCH /streams/prices", settings);
    };

    let mut client = broker.connect();
    let first_ms = time_between_records(&mut client);
    client.acked("PRODUCE|prices/usd|a|1");
    let second_ms = time_between_records(&mut client);
    client.acked("PRODUCE|prices/eur|a|1");
    client.acked("PRODUCE|prices/eur|a|2");
    set_compaction_lag(&broker, Some(0));
    wait_within(LONG_TIMEOUT, "the records are compacted", || {
        client.listing("TOPICS|prices/eur")[0] == "TOPIC|prices/eur|1"
    });
    set_compaction_lag(&broker, None);
    assert!(broker.terminate().success());

    for file in base_files(dir.path(), partition) {
        edit_file(&file, |bytes| bytes.truncate(bytes.len() - 1));
    }
    let broker = BrokerProcess::start(dir.path());
    let mut client = broker.connect();
    client.acked("PRODUCE|prices/eur|b|1");
    let later_ms = time_between_records(&mut client);
    client.acked("PRODUCE|prices/eur|b|2");

    let has_gaps = |topic: &str, period: String| {
        let path = format!("/api/records?match=prices/{topic}&{period}");
        json(broker.http, &path)["gaps"] == true
    };
    let check = |client: &mut LineClient| {
        assert!(has_gaps("eur", format!("from={first_ms}")));
        assert!(has_gaps("usd", format!("from={first_ms}")));
        assert!(has_gaps("eur", format!("from={first_ms}&to={second_ms}")));

        // The response leaves out a partition whose offset is 0.
        let positions = client.request(&format!("SINCE|{first_ms}"));
        let entry = format!(",{partition}:");
        assert!(!positions.contains(&entry), "{positions}");
        let command = format!("FETCH|prices/eur|0|{partition}|10|0");
        client.refused(&command, "offset_out_of_range");
    };
    check(&mut client);
    assert!(!has_gaps("eur", format!("from={later_ms}")));

    // The file is replaced by one that records the loss.
    set_compaction_lag(&broker, Some(0));
    wait_within(LONG_TIMEOUT, "the new records are compacted", || {
        fetch(&mut client, "prices/eur", partition, 3).len() == 1
    });
    check(&mut client);
}

#[test]
fn records_without_a_key_share_a_partition_in_a_compacted_stream() {
    let (_dir, broker) = start_broker(&[]);
    let first = create(broker.http, "prices", 4, json!({}))[0];
    let mut client = broker.connect();
    assert_eq!(client.request("REGISTER_PRODUCER|p"), "OK");

    let once = |sequence: u64| format!("PRODUCE_ONCE|{sequence}|prices/eur||x");
    let distributed: Vec<_> = (1..5)
        .map(|sequence| client.request(&once(sequence)))
        .collect();
    request(
        broker.http,
        "PATCH /streams/prices",
        json!({"cleanup": "compact"}),
    );
    for (sequence, original) in (1..).zip(distributed) {
        assert_eq!(client.request(&once(sequence)), original);
        for command in [&once(sequence + 4), "PRODUCE|prices/eur||x"] {
            let ack = client.request(command);
            assert!(ack.ends_with(&format!("|{first}")), "{ack}");
        }
    }
}

#[test]
fn a_tombstone_does_not_expire_while_the_previous_stream_has_its_key() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    client.acked("PRODUCE|old/a|k|v");
    let settings =
        json!({"cleanup": "compact", "compaction_lag_ms_max": 0, "tombstone_retention_ms": 0});
    let [old, new] = ["old", "new"].map(|name| create(broker.http, name, 1, settings.clone())[0]);
    for name in ["old", "new"] {
        client.acked(&format!("PRODUCE_WITH||{name}/a|k|\\0"));
    }

    // A round of retention handles the partitions in the order of their ids.
    wait_within(LONG_TIMEOUT, "the other tombstone expires", || {
        fetch(&mut client, "new/a", new, 0).is_empty()
    });
    assert_eq!(
        client.listing("LAST|old/a")[0],
        format!("MESSAGE|old/a|0|{old}|k|")
    );
}
