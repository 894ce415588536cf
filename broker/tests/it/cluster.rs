//! Tests three brokers as one cluster. They form the cluster, and each of them stores and returns
//! all records. A minority reports that it cannot store records. The cluster can be inspected and
//! changed over HTTP, and faults can be injected.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::cluster::{Cluster, assert_same};
use crate::support::{BrokerProcess, LineClient, TWO_PARTITIONS, if_accepted, wait_until};

#[test]
fn a_cluster_forms_when_all_are_up_and_each_serves_the_same_records() {
    let mut cluster = Cluster::planned(3, TWO_PARTITIONS);
    cluster.spawn(1);
    let log_line = cluster.process(1).wait_for_log("waiting for broker 2");
    assert!(
        log_line.contains("cannot be reached"),
        "the reason is missing: {log_line}"
    );
    assert_eq!(cluster.get(1, "/livez").0, 200);
    assert_eq!(cluster.get(1, "/readyz").0, 503);

    let (status, text) = cluster.get(1, "/cluster");
    assert_eq!(status, 503, "{text}");
    assert!(
        text.contains("\"error\":\"this broker is starting"),
        "{text}"
    );

    // A client of the line protocol must also get an error while the broker is starting, instead of waiting without a
    // reply.
    let mut client = cluster.connect(1);
    let lines = client.line().expect("a line");
    assert!(
        lines.starts_with("ERR|unavailable|this broker is starting"),
        "{lines}"
    );
    assert_eq!(client.line(), None);

    cluster.start_all();
    cluster.process(1).wait_for_log("serves clients on ");

    for id in cluster.ids() {
        let mut client = cluster.connect(id);
        for n in 0..10 {
            client.acked(&format!("PRODUCE|from/{id}|key{n}|{n}"));
        }
    }

    let records = cluster.records(1);
    assert_eq!(records.len(), 3 * 10);
    assert_same(&cluster.records(2), &records);
    assert_same(&cluster.records(3), &records);

    for id in cluster.ids() {
        let listing = cluster.connect(id).listing("CLUSTER");
        for preferred in ["PARTITION|0|1|", "PARTITION|1|2|"] {
            assert!(
                listing.iter().any(|line| line.starts_with(preferred)),
                "{listing:?}"
            );
        }

        assert_eq!(cluster.leader(id, "metadata"), Some(3));
        let alive = listing
            .iter()
            .filter(|l| l.starts_with("BROKER|") && l.ends_with("|alive"));
        assert_eq!(alive.count(), 3, "{listing:?}");
    }
}

#[test]
fn without_a_majority_producing_fails_in_time_and_resumes_when_one_returns() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    let mut client = cluster.connect(3);
    client.acked("PRODUCE|t|k|before");

    // Broker 3 is made the leader of the metadata and of all partitions. It must then detect the
    // loss of the majority by itself, because no new leader can inform it.
    for group in ["metadata", "partition 0", "partition 1"] {
        let body = json!({ "group": group, "to": 3 });
        wait_until("broker 3 leads", || {
            cluster.post(3, "/cluster/transfer-leader", &body).0 == 200
        });
    }

    assert_eq!(cluster.get(3, "/readyz").0, 200);
    cluster.kill(1);
    cluster.kill(2);
    wait_until("it reports that it is not ready", || {
        cluster.get(3, "/readyz").0 == 503
    });
    for command in [
        "PRODUCE|t|k|alone",
        "PRODUCE|t|other|alone",
        "REGISTER_CONSUMER|c|1",
    ] {
        client.refused(command, "unavailable");
    }

    // The broker must refuse records that are sent together at once. With a timeout for each, this would take minutes.
    client.send(&["PRODUCE_WITH|a=b|t|k|alone"; 20].join("\n"));
    let mut refused = 0;
    wait_until("all records are refused", || {
        assert!(
            client
                .line()
                .expect("a reply")
                .starts_with("ERR|unavailable|")
        );
        refused += 1;
        refused == 20
    });

    // A client that continues to send without waiting for the reply gets `unavailable` too.
    let mut steady = cluster.connect(3);
    let read_timeout = Some(Duration::from_millis(300));
    steady
        .socket
        .set_read_timeout(read_timeout)
        .expect("a timeout");

    let response = wait_until("it replies while the client sends", || {
        steady.send("PRODUCE|t|k|and on");
        steady.try_line().ok().map(|line| line.expect("a reply"))
    });
    assert!(response.starts_with("ERR|unavailable|"), "{response}");

    drop(steady);
    // Records that are known to be committed can still be read.
    let stored = client.listing("FETCH|t|0");
    assert!(stored[0].ends_with("|k|before"), "{stored:?}");

    cluster.post_refused(
        3,
        "/cluster/add",
        &json!({ "id": 4, "peer": "127.0.0.1:9" }),
        503,
        "",
    );
    cluster.start_one(1);
    wait_until("a majority stores records", || {
        client.request("PRODUCE|t|k|after").starts_with("ACK|")
    });
    wait_until("a majority stores metadata", || {
        client.request("REGISTER_CONSUMER|c|1").starts_with("OK|")
    });
    wait_until("it reports that it is ready", || {
        cluster.get(3, "/readyz").0 == 200
    });
}

#[test]
fn a_member_with_an_empty_disk_is_refused() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    let mut client = cluster.connect(1);
    client.acked("PRODUCE|t|k|v");
    cluster.kill(2);
    for log in ["metadata.log", "partition_0.log"] {
        let original = cluster.data_dir(2).join(log);
        let moved = cluster.data_dir(2).join("aside");
        std::fs::rename(&original, &moved).expect("a log is set aside");
        cluster.spawn(2);
        cluster
            .process(2)
            .expect_failure(&[&format!("{log} is missing")]);
        std::fs::rename(&moved, &original).expect("it is put back");
    }

    std::fs::remove_dir_all(cluster.data_dir(2)).expect("its disk is lost");
    cluster.spawn(2);
    let advice = "aklight cluster replace 2 NEW@HOST:7090";
    cluster
        .process(2)
        .expect_failure(&["broker 2 is a member of cluster", advice]);

    // The other brokers still work.
    wait_until("the two others accept records", || {
        client.request("PRODUCE|t|k|v").starts_with("ACK|")
    });
}

#[test]
fn a_member_does_not_start_without_its_peers_flag() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    cluster.stop(2);
    let mut single = BrokerProcess::spawn(&cluster.data_dir(2), &["--node-id", "2"]);
    single.expect_failure(&[
        "shares its cluster with brokers 1, 3",
        "--peers ID@HOST:PORT",
    ]);
}

#[test]
fn leadership_is_transferred_and_returns_to_the_preferred_leader() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    for to in [3, 2] {
        // The request is sent to broker 1, because any broker accepts it, not only the leader.
        let body = json!({ "group": "partition 0", "to": to });
        let text = cluster.post_ok(1, "/cluster/transfer-leader", &body);
        assert_eq!(text, format!("broker {to} leads partition 0"));
        assert_eq!(cluster.agreed_leader("partition 0"), to);
    }

    cluster.connect(1).acked("PRODUCE|t|k|v");
    let transfer = "/cluster/transfer-leader";
    let refused = |body, status, reason| cluster.post_refused(1, transfer, &body, status, reason);
    refused(
        json!({ "group": "partition 70", "to": 1 }),
        400,
        "no group 'partition 70'",
    );
    refused(json!({ "group": "0", "to": 1 }), 400, "no group '0'");
    refused(
        json!({ "group": "metadata", "to": 9 }),
        409,
        "its brokers: 1, 2, 3",
    );

    assert!(cluster.stop(2).success());
    wait_until("another broker leads", || {
        cluster
            .leader(1, "partition 0")
            .is_some_and(|leader| leader != 2)
    });
    wait_until("broker 2 is reported as unreachable", || {
        let body = json!({ "group": "partition 0", "to": 2 });
        let (status, text) = cluster.post(1, transfer, &body);
        status == 409 && text.contains("is unreachable and cannot lead")
    });
    cluster.start_one(2);

    // The earlier transfer made broker 2 the preferred leader, so it must become the leader again some time after its
    // restart.
    wait_until("broker 2 leads again", || {
        cluster.leader(1, "partition 0") == Some(2)
    });
    cluster.connect(1).acked("PRODUCE|t|k|v");
}

#[test]
fn an_admin_request_must_be_valid_json_with_valid_values() {
    let cluster = Cluster::start(1, TWO_PARTITIONS);
    let path = "POST /cluster/remove HTTP/1.1\r\n";
    let (status, text) = cluster.http(1, path, "{\"id\":1}");
    assert_eq!(status, 415, "without a type: {text}");

    let form = format!("{path}Content-Type: text/plain\r\n");
    assert_eq!(cluster.http(1, &form, "{\"id\":1}").0, 415);
    let typed = format!("{path}Content-Type: application/json; charset=utf-8\r\n");
    assert_eq!(cluster.http(1, &typed, "{\"id\":1").0, 400);
    assert_eq!(
        cluster
            .http(1, &typed, &format!("{{\"id\":{}1}}", " ".repeat(5000)))
            .0,
        413
    );

    let (status, text) = cluster.http(1, &typed, "{\"id\":1}");
    assert_eq!(status, 409, "its own removal: {text}");
    let refused = |path, body, status, reason| cluster.post_refused(1, path, &body, status, reason);
    refused(
        "/cluster/remove",
        json!({ "id": 7 }),
        409,
        "broker 7 does not belong to this cluster",
    );
    refused(
        "/cluster/remove",
        json!({ "id": 7, "force": true }),
        400,
        "force",
    );
    refused(
        "/cluster/add",
        json!({ "id": 1, "peer": "a:1" }),
        409,
        "already belongs to",
    );
    refused(
        "/cluster/add",
        json!({ "id": 2, "peer": "nowhere" }),
        400,
        "HOST:PORT",
    );
    refused(
        "/cluster/add",
        json!({ "id": 0, "peer": "a:1" }),
        400,
        "numbered from 1",
    );
    refused(
        "/fault",
        json!({ "broker": 1, "fault": "dead" }),
        403,
        "--allow-faults",
    );
    refused(
        "/fault",
        json!({ "broker": 1, "fault": "slow" }),
        400,
        "milliseconds",
    );
    assert_eq!(
        cluster.http(1, "GET /cluster/remove HTTP/1.1\r\n", "").0,
        405
    );
}

#[test]
fn a_fault_is_refused_unless_the_broker_allows_it() {
    let cluster = Cluster::start(3, TWO_PARTITIONS);
    for fault in ["dead", "alive", "isolate"] {
        let (status, text) = cluster.post(1, "/fault", &json!({ "broker": 2, "fault": fault }));
        assert_eq!(status, 403, "{text}");
        assert!(
            text.contains("broker 2") && text.contains("--allow-faults"),
            "{text}"
        );
    }
    cluster.connect(2).acked("PRODUCE|t|k|v");
}

#[test]
fn injected_faults_take_effect_and_can_be_cleared() {
    let cluster = Cluster::start(3, &["--partitions", "2", "--allow-faults"]);
    let leader = cluster.agreed_leader("partition 0");
    let other = cluster
        .ids()
        .into_iter()
        .find(|id| *id != leader)
        .expect("three");
    let fault = |broker: u64, fault: &str| {
        cluster.post_ok(
            other,
            "/fault",
            &json!({ "broker": broker, "fault": fault }),
        )
    };

    fault(leader, "isolate");
    let next = wait_until("the others elect a leader", || {
        cluster
            .leader(other, "partition 0")
            .filter(|next| *next != leader)
    });
    assert_ne!(next, leader);

    let mut client = cluster.connect(other);
    wait_until("the others accept records", || {
        client.request("PRODUCE|t|k|without").starts_with("ACK|")
    });
    let mut isolated = cluster.connect(leader);
    isolated.refused("PRODUCE|t|k|alone", "unavailable");

    let own_view = cluster.view(leader).expect("an HTTP response");
    let own = own_view["brokers"]
        .as_array()
        .expect("a list")
        .iter()
        .find(|b| b["id"] == leader);
    assert_eq!(own.expect("itself")["fault"], "isolate");

    fault(leader, "alive");
    wait_until("it accepts records again", || {
        isolated.request("PRODUCE|t|k|again").starts_with("ACK|")
    });
    assert_same(&cluster.records(leader), &cluster.records(other));

    fault(leader, "dead");
    assert_eq!(isolated.line(), None, "clients are disconnected");
    wait_until("the others accept records", || {
        client.request("PRODUCE|t|k|still").starts_with("ACK|")
    });
    wait_until("the fault is noticed", || {
        let view = cluster.view(other).expect("a cluster view");
        let brokers = view["brokers"].as_array().expect("a list");
        brokers
            .iter()
            .any(|b| b["id"] == leader && b["state"] == "dead")
    });
    fault(leader, "alive");
    wait_until("clients can connect again", || {
        LineClient::try_connect(cluster.client(leader))
            .ok()
            .and_then(if_accepted)
    });

    let slow = json!({ "broker": other, "fault": "slow", "ms": 50 });
    cluster.post_ok(leader, "/fault", &slow);
    wait_until("the fault is shown", || {
        let view = cluster.view(leader).expect("a cluster view");
        view["brokers"]
            .as_array()
            .expect("a list")
            .iter()
            .any(|b| b["fault"] == "slow 50")
    });
    client.acked("PRODUCE|t|k|slowly");
}

#[test]
fn a_consumer_without_a_connection_expires_and_idle_connected_ones_do_not() {
    let mut cluster = Cluster::start(3, &["--consumer-expiry", "2s"]);
    let register = |client: &mut LineClient, id: &str| {
        wait_until("the consumer is registered", || {
            Some(client.request(&format!("REGISTER_CONSUMER|{id}|1")))
                .filter(|ok| ok.starts_with("OK|"))
        })
    };

    // These consumers stay connected, so they must not expire. They register before the consumer "gone", which must
    // expire. So if they wrongly expired, they would do so first.
    let _idle = [1, 2, 3].map(|id| {
        let mut client = cluster.connect(id);
        register(&mut client, &format!("connected{id}"));
        client
    });
    let reason = cluster
        .connect(1)
        .refused("FORGET_CONSUMER|connected2", "forbidden");
    assert!(reason.contains("is connected"), "{reason}");

    let registered = Instant::now();
    let start = register(&mut cluster.connect(1), "gone");
    wait_until("a record is stored", || {
        cluster
            .connect(1)
            .request("PRODUCE|t|k|v")
            .starts_with("ACK|")
    });

    let has_deleted = |id| {
        cluster
            .get(id, "/debug/events")
            .1
            .contains("consumer 'gone' are deleted")
    };
    wait_until("the consumer has expired", || {
        cluster.ids().into_iter().any(has_deleted)
    });
    assert!(
        registered.elapsed() >= Duration::from_secs(2),
        "it expired too early"
    );

    for id in cluster.ids() {
        assert_eq!(
            register(&mut cluster.connect(id), &format!("connected{id}")),
            start
        );
    }

    cluster.kill(1);
    assert_ne!(
        register(&mut cluster.connect(2), "gone"),
        start,
        "it begins at the end of the log"
    );
}
