//! Tests a single broker, which commits records without openraft. The tests shut the broker down
//! under load, and grow it into a cluster under load.

use serde_json::json;

use crate::support::cluster::{Cluster, assert_same, read_records};
use crate::support::load::LoadGenerator;
use crate::support::{corrupt, wait_until};

#[test]
fn a_shutdown_under_load_loses_and_duplicates_no_record() {
    let mut cluster = Cluster::start(1, &[]);
    let load = LoadGenerator::start(&cluster.clients());
    for _ in 0..3 {
        load.wait_for_more(50);
        assert!(cluster.stop(1).success());
        cluster.start_one(1);
    }
    load.wait_for_more(50);
    let clients = load.stop();
    let stored = cluster.records(1);
    clients.iter().for_each(|client| client.check(&stored));
}

#[test]
fn a_broker_that_has_deleted_old_records_grows_to_a_cluster_under_load() {
    // The retention limit is high enough to keep all records that the test's clients produce.
    let flags = [
        "--partitions=1",
        "--segment-size=1048576",
        "--retention-size=33554432",
        "--compression=none",
    ];
    let mut cluster = Cluster::start(1, &flags);
    let mut line_client = cluster.connect(1);
    let old = format!("PRODUCE|old|k|{}", "x".repeat(500_000));
    (0..72).for_each(|_| line_client.acked(&old));
    wait_until("old records are deleted", || {
        line_client.listing("FETCH|#|0|0|1|0")[0].starts_with("ERR|offset_out_of_range|")
    });

    let load = LoadGenerator::start(&cluster.clients());
    for id in [2, 3] {
        load.wait_for_more(50);
        cluster.add(id);
        wait_until("the new broker votes", || {
            let is_voter = |group| {
                cluster.group(1, group).is_some_and(|group| {
                    group["voters"]
                        .as_array()
                        .expect("a list")
                        .contains(&json!(id))
                })
            };
            // The partitions 1 and 2 are those of the streams `audit` and `state`.
            ["metadata", "partition 0", "partition 1", "partition 2"]
                .into_iter()
                .all(is_voter)
        });
    }

    load.wait_for_more(50);
    let clients = load.stop();
    cluster.kill(1);
    let [second, third] = [2, 3].map(|id| read_records(&mut cluster.connect(id), 72));
    assert_same(&second, &third);
    clients.iter().for_each(|client| client.check(&second));
}

#[test]
fn no_broker_is_added_while_the_only_replica_is_corrupt() {
    let mut cluster = Cluster::start(1, &["--partitions=1"]);
    let mut client = cluster.connect(1);
    for payload in ["first", "damaged payload", "last"] {
        client.acked(&format!("PRODUCE|t|k|{payload}"));
    }

    cluster.kill(1);
    let segment = cluster
        .data_dir(1)
        .join("partition_0.log/00000000000000000000.log");
    corrupt(&segment, b"damaged payload");
    cluster.start_one(1);

    let peer = cluster.plan([2]).to_string();
    let (status, text) = cluster.post(1, "/cluster/add", &json!({ "id": 2, "peer": peer }));
    assert!(
        status == 409 && text.contains(&segment.display().to_string()),
        "{status} {text}"
    );
    assert!(
        cluster
            .connect(1)
            .request("PRODUCE|t|k|goes on")
            .starts_with("ACK|t|3|")
    );
}
