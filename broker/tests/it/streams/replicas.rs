//! The replicas of a stream's partitions: when they are created and deleted, and when they are quiescent.

use std::fs;

use serde_json::{Value, json};

use super::{KEYS, ack_with_retry, create, fetch, partition_dir, partition_field, request};
use crate::support::cluster::{Cluster, assert_same};
use crate::support::{BrokerProcess, start_broker, wait_until};

/// Waits until a broker has removed the directories of these partitions, and has freed their disk space.
fn wait_until_removed(cluster: &mut Cluster, id: u64, partitions: &[u64]) {
    let descriptors = format!("/proc/{}/fd", cluster.process(id).pid());
    for partition in partitions {
        let dir = partition_dir(&cluster.data_dir(id), *partition);
        wait_until(
            &format!("{} is removed and has no open file", dir.display()),
            || {
                let links = fs::read_dir(&descriptors).expect("it runs").flatten();
                let mut open = links.filter_map(|link| fs::read_link(link.path()).ok());
                !dir.exists() && !open.any(|path| path.starts_with(&dir))
            },
        );
    }
}

#[test]
fn every_broker_has_the_replicas_of_exactly_the_existing_streams() {
    let mut cluster = Cluster::start(3, &[]);
    let http = cluster.http_address(1);
    let [deleted, kept] = ["deleted", "kept"].map(|name| create(http, name, 2, json!({})));
    let mut client = cluster.connect(1);
    assert_eq!(client.request("REGISTER_PRODUCER|p"), "OK");

    for (sequence, topic) in (1..).zip(["deleted/a", "deleted/a", "kept/a", "kept/a"]) {
        let key = KEYS[sequence % 2];
        ack_with_retry(
            &mut client,
            &format!("PRODUCE_ONCE|{sequence}|{topic}|{key}|x"),
        );
    }

    wait_until("broker 3 has the records", || cluster.records(3).len() == 4);
    // A subscription must not keep the files open.
    let mut subscriber = cluster.connect(2);
    assert_eq!(subscriber.request("SUBSCRIBE|#"), "OK");

    cluster.kill(3);
    cluster.wait_until_ready();
    request(http, "DELETE /streams/deleted", Value::Null);
    wait_until_removed(&mut cluster, 1, &deleted);
    wait_until_removed(&mut cluster, 2, &deleted);
    assert!(partition_dir(&cluster.data_dir(3), deleted[0]).exists());

    cluster.start_one(3);
    wait_until_removed(&mut cluster, 3, &deleted);

    cluster.add(4);
    wait_until("broker 4 has its share of the replicas", || {
        let groups = cluster
            .view(4)
            .map(|mut view| view["groups"].take())
            .unwrap_or_default();
        let groups = groups.as_array().map(Vec::as_slice).unwrap_or_default();
        // These are the metadata, and the partitions of `default`, `audit`, `state`, `history`, `series`, `log-lines`
        // and `kept`. `containers` now has a partition for each broker.
        let count = |voters: usize| {
            groups
                .iter()
                .filter(|group| group["voters"].as_array().map(Vec::len) == Some(voters))
                .count()
        };
        let held = groups.iter().filter(|group| {
            group["voters"]
                .as_array()
                .is_some_and(|voters| voters.contains(&json!(4)))
        });
        count(4) == 4 && count(3) == 10 && (11..=12).contains(&held.count())
    });
    wait_until_removed(&mut cluster, 4, &deleted);

    let records = cluster.records(1);
    assert_eq!(
        records
            .iter()
            .map(|record| u64::from(record.0))
            .collect::<Vec<_>>(),
        kept
    );
    assert_same(&cluster.records(3), &records);
    assert_same(&cluster.records(4), &records);

    let held = |id: &u64| partition_dir(&cluster.data_dir(4), *id).exists();
    let held = kept
        .iter()
        .copied()
        .find(held)
        .expect("a replica of `kept`");
    cluster.kill(4);
    fs::remove_dir_all(partition_dir(&cluster.data_dir(4), held)).expect("removed");
    cluster.spawn(4);
    cluster
        .process(4)
        .expect_failure(&[&format!("partition_{held}.log is missing")]);
}

#[test]
fn a_single_broker_keeps_its_streams_when_its_metadata_is_moved_away() {
    let (dir, broker) = start_broker(&[]);
    create(broker.http, "deleted", 1, json!({}));
    request(broker.http, "DELETE /streams/deleted", Value::Null);
    assert_eq!(
        create(broker.http, "kept", 2, json!({"retention_ms": 0})),
        [9, 10]
    );

    broker.connect().acked("PRODUCE|kept/a|d|before");
    wait_until("the data directory lists the stream", || {
        fs::read_to_string(dir.path().join("streams.json"))
            .is_ok_and(|text| text.contains("kept/#"))
    });
    let definitions = |broker: &BrokerProcess| -> Vec<_> {
        let streams = request(broker.http, "GET /streams", Value::Null);
        let definition = |stream: &Value| {
            (
                stream["name"].clone(),
                stream["settings"].clone(),
                partition_field(stream, "id"),
            )
        };
        streams["streams"]
            .as_array()
            .expect("a list")
            .iter()
            .map(definition)
            .collect()
    };

    let before = definitions(&broker);
    broker.kill();
    fs::rename(dir.path().join("metadata.log"), dir.path().join("aside")).expect("set aside");

    let broker = BrokerProcess::start(dir.path());
    assert_eq!(definitions(&broker), before);
    let mut client = broker.connect();
    client.acked("PRODUCE|kept/a|d|after");
    let records = [
        "MESSAGE|kept/a|0|10|d|before",
        "MESSAGE|kept/a|1|10|d|after",
    ];
    assert_eq!(fetch(&mut client, "kept/a", 10, 0), records);
    assert_eq!(
        create(broker.http, "new", 1, json!({})),
        [11],
        "no id is reused"
    );
}

fn quiescent_partitions(cluster: &Cluster, id: u64) -> u64 {
    let (_, metrics) = cluster.get(id, "/metrics");
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix("aklight_quiescent_partitions "));
    value.and_then(|value| value.parse().ok()).expect(&metrics)
}

#[test]
fn a_quiescent_partition_accepts_records_without_an_election_and_replaces_a_dead_leader() {
    const PARTITIONS: u64 = 6;

    let mut cluster = Cluster::start(3, &[]);
    let partitions = create(
        cluster.http_address(1),
        "idle",
        PARTITIONS as u32,
        json!({}),
    );
    let group = |partition: &u64| format!("partition {partition}");
    let wait_until_quiescent = |cluster: &Cluster| {
        wait_until("all partitions outside `default` are quiescent", || {
            cluster
                .running()
                .iter()
                .all(|id| quiescent_partitions(cluster, *id) == PARTITIONS + 6)
        });
    };

    // The keys have consecutive hashes, so each partition gets one record.
    let records = |round: u64| {
        (0..PARTITIONS).map(move |n| format!("PRODUCE_ONCE|{}|idle/a|k{n}|x", 10 * round + n))
    };
    let terms = |cluster: &Cluster| -> Vec<_> {
        let term = |partition| cluster.group(1, &group(partition)).expect("shown")["term"].take();
        partitions.iter().map(term).collect()
    };
    wait_until(
        "the preferred brokers lead, so that no leadership is transferred later",
        || {
            partitions
                .iter()
                .all(|partition| cluster.leader(1, &group(partition)) == Some(partition % 3 + 1))
        },
    );
    wait_until_quiescent(&cluster);

    let before = terms(&cluster);
    let mut client = cluster.connect(1);
    assert_eq!(client.request("REGISTER_PRODUCER|p"), "OK");
    records(1).for_each(|record| client.acked(&record));
    wait_until("the partitions are active", || {
        quiescent_partitions(&cluster, 1) < PARTITIONS + 6
    });
    wait_until_quiescent(&cluster);
    assert_eq!(terms(&cluster), before);

    // No record is sent before the elections, so the followers must notice the failure by themselves.
    cluster.kill(2);
    for partition in &partitions {
        cluster.agreed_leader(&group(partition));
    }

    records(2).for_each(|record| drop(ack_with_retry(&mut client, &record)));
    wait_until_quiescent(&cluster);
    // The groups are quiescent when broker 2 returns, and it lacks their last entries.
    cluster.start_one(2);
    let stored = cluster.records(1);
    assert_eq!(stored.len() as u64, 2 * PARTITIONS);
    wait_until("broker 2 has caught up", || cluster.records(2) == stored);
}
