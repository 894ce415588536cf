//! Brokers are added, removed and replaced while the cluster works. The id of a removed broker is never used again.

use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::cluster::{Cluster, assert_same};
use crate::support::load::LoadGenerator;
use crate::support::{BrokerProcess, TWO_PARTITIONS, read_identity, start_broker, wait_until};

/// Waits until a broker reports exactly these voting members for each Raft group, or three of them for a placed one.
fn wait_for_voters(cluster: &Cluster, broker_id: u64, voters: &[u64]) {
    wait_until(&format!("the voters are {voters:?}"), || {
        cluster.view(broker_id).is_some_and(|view| {
            let groups = view["groups"].as_array().expect("a list");
            groups.iter().all(|group| {
                let actual: Vec<u64> =
                    serde_json::from_value(group["voters"].clone()).expect("ids");
                let is_placed = matches!(
                    group["stream"].as_str(),
                    Some("audit" | "history" | "containers" | "series" | "log-lines")
                );
                let count = if is_placed {
                    voters.len().min(3)
                } else {
                    voters.len()
                };
                actual.len() == count && actual.iter().all(|id| voters.contains(id))
            })
        })
    });
}

#[test]
fn a_broker_is_added_and_another_is_removed_under_load() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    let load = LoadGenerator::start(&cluster.clients());
    load.wait_for_more(20);
    let peer = cluster.plan([4]).to_string();
    let reported = cluster.post_ok(2, "/cluster/add", &json!({ "id": 4, "peer": peer }));
    assert!(reported.contains("--node-id 4"), "{reported}");
    assert!(reported.contains(&format!("4@{peer}")), "{reported}");

    let state = |view: &Value| {
        let brokers = view["brokers"].as_array().expect("a list").clone();
        brokers
            .iter()
            .find(|b| b["id"] == 4)
            .map(|b| b["state"].clone())
    };
    assert_eq!(
        state(&cluster.view(2).expect("shown")),
        Some(json!("expected"))
    );

    cluster.start_one(4);
    wait_for_voters(&cluster, 1, &[1, 2, 3, 4]);
    load.wait_for_more(20);

    // A broker refuses its own removal.
    cluster.post_refused(2, "/cluster/remove", &json!({ "id": 2 }), 409, "");
    cluster.post_ok(3, "/cluster/remove", &json!({ "id": 2 }));
    wait_for_voters(&cluster, 3, &[1, 3, 4]);

    // No Raft group needs broker 2 any more after its removal, so its process exits.
    cluster
        .process(2)
        .expect_failure(&["broker 2 was removed from its cluster and has ended"]);
    load.wait_for_more(20);
    for used_id in [2, 3] {
        let body = json!({ "id": used_id, "peer": "127.0.0.1:9" });
        cluster.post_refused(1, "/cluster/add", &body, 409, "");
    }

    let reported = load.stop();
    let stored = cluster.records(4);
    reported.iter().for_each(|reported| reported.check(&stored));
    assert_same(&cluster.records(1), &stored);

    // Make broker 2 forget its removal, as if it had been down when it was removed. It still cannot rejoin, because the
    // other brokers notify it of the removal.
    let was_removed = clear_identity_flag(&cluster.data_dir(2), "is_removed");
    assert!(was_removed, "recorded before it exited");

    cluster.spawn(2);
    cluster.process(2).expect_failure(&["was removed"]);
    // Broker 2 must have stored its removal. To check this, stop all other brokers, so that none can notify it again.
    [1, 3, 4].into_iter().for_each(|id| cluster.kill(id));
    cluster.spawn(2);
    cluster
        .process(2)
        .expect_failure(&["was removed", "according to", "broker.json"]);
}

/// Clears a flag in a broker's `broker.json`. Returns whether it was set.
fn clear_identity_flag(data_dir: &Path, flag: &str) -> bool {
    let mut identity = read_identity(data_dir);
    let before = std::mem::replace(&mut identity[flag], false.into());
    std::fs::write(data_dir.join("broker.json"), identity.to_string()).expect("written");
    before == true
}

#[test]
fn a_lost_broker_is_replaced_by_an_empty_one() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    let mut client = cluster.connect(1);
    for n in 0..50 {
        client.acked(&format!("PRODUCE|t|key{n}|{n}"));
    }

    let peer = cluster.plan([4]).to_string();
    let replace = json!({ "dead": 2, "id": 4, "peer": peer });
    cluster.post_refused(1, "/cluster/replace", &replace, 409, "broker 2 is alive");
    cluster.kill(2);

    // The host with the empty disk first starts under its old id. That must not reserve the directory for it.
    let [one, two, three] = [1, 2, 3].map(|id| cluster.peer(id));
    let peers = format!("1@{one},2@{two},3@{three}");
    BrokerProcess::spawn(&cluster.data_dir(4), &["--node-id", "2", "--peers", &peers])
        .expect_failure(&["aklight cluster replace 2"]);

    // One of two brokers would be no majority.
    cluster.post_refused(3, "/cluster/remove", &json!({ "id": 1 }), 409, "dead: 2");
    cluster.post_ok(1, "/cluster/replace", &replace);

    // Repeating the request does no harm. A client would repeat it if the response were lost.
    cluster.post_ok(3, "/cluster/replace", &replace);
    cluster.start_one(4);
    wait_for_voters(&cluster, 1, &[1, 3, 4]);
    wait_for_voters(&cluster, 4, &[1, 3, 4]);
    assert_same(&cluster.records(4), &cluster.records(1));

    // The new broker counts towards the majority, so the cluster survives the loss of another
    // broker.
    cluster.kill(3);
    let mut client = cluster.connect(4);
    wait_until("two brokers work", || {
        client.request("PRODUCE|t|k|after").starts_with("ACK|")
    });
}

#[test]
fn a_copy_of_a_data_directory_does_not_join_while_the_original_runs() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    let copy = tempfile::tempdir().expect("a directory");
    let dir = copy.path().join("broker2");

    // The copy would fail if the broker renamed a file meanwhile, as it does after it has created the built-in streams.
    cluster.process(2).signal(Signal::SIGSTOP);
    let copied = Command::new("cp")
        .arg("-r")
        .args([&cluster.data_dir(2), &dir])
        .status();
    cluster.process(2).signal(Signal::SIGCONT);
    assert!(copied.expect("cp is there").success());

    let free = aklight_app::port_reservation::reserve(0).expect("a port");
    let peers = format!("1@{},2@{free},3@{}", cluster.peer(1), cluster.peer(3));
    let flags = ["--node-id", "2", "--peers", &peers];
    let original = cluster.peer(2).to_string();
    BrokerProcess::spawn(&dir, &flags).expect_failure(&["is already running at", &original]);

    // Broker 2 may start at a new address if it uses its original data directory.
    cluster.kill(2);
    BrokerProcess::start_with(&cluster.data_dir(2), &flags);
}

#[test]
fn a_broker_is_removed_as_soon_as_the_other_can_replace_it() {
    let mut cluster = Cluster::start(1, TWO_PARTITIONS);
    let mut client = cluster.connect(1);
    for n in 0..200 {
        client.acked(&format!("PRODUCE|t|key{n}|{n}"));
    }

    cluster.add(2);
    // The removal of broker 1 is requested as soon as broker 2 runs. It must not succeed before the
    // new broker has all records.
    wait_until("it is removed", || {
        let (status, text) = cluster.post(2, "/cluster/remove", &json!({ "id": 1 }));
        let reasons = ["has no vote", "no leader", "has the only replica"];
        let is_early = reasons.iter().any(|reason| text.contains(reason));
        assert!(status == 200 || is_early, "{status}: {text}");
        status == 200
    });
    cluster.process(1).expect_failure(&[]);
    assert_eq!(cluster.records(2).len(), 200);

    let mut client = cluster.connect(2);
    wait_until("the new broker accepts records", || {
        client.request("PRODUCE|t|k|after").starts_with("ACK|")
    });
}

#[test]
fn a_member_that_names_only_itself_is_not_treated_as_a_single_broker() {
    let mut cluster = Cluster::start(1, TWO_PARTITIONS);
    cluster.add(2);
    cluster.add(3);
    wait_for_voters(&cluster, 1, &[1, 2, 3]);
    wait_until("the other members are recorded", || {
        let identity = read_identity(&cluster.data_dir(1));
        identity["peers"]
            .as_array()
            .is_some_and(|others| others.len() == 2)
    });
    cluster.stop(1);
    std::fs::remove_dir_all(cluster.data_dir(1).join("metadata.log")).expect("removed");

    let flags = [
        "--node-id",
        "1",
        "--listen",
        "127.0.0.1:0",
        "--peers",
        "1@127.0.0.1:1",
    ];
    BrokerProcess::spawn(&cluster.data_dir(1), &flags).expect_failure(&["metadata.log is missing"]);
}

#[test]
fn a_single_broker_records_its_identity_and_that_its_partitions_exist() {
    let (dir, _broker) = start_broker(&[]);
    let stored = || read_identity(dir.path());
    // The broker stores the fields `incarnation` and `cluster` in `broker.json` before it serves clients, so the test
    // checks them at once. It stores the other fields later, so the test waits for `is_complete`.
    let initial = stored();
    for name in ["incarnation", "cluster"] {
        assert_eq!(
            initial[name].as_str().map(str::len),
            Some(32),
            "{name} of {initial}"
        );
    }

    wait_until("all partitions are recorded as created", || {
        stored()["is_complete"] == true
    });
}

#[test]
fn an_interrupted_first_start_does_not_fix_the_number_of_partitions() {
    for (flags, expected) in [(&[][..], 2), (&["--partitions", "4"][..], 4)] {
        let dir = tempfile::tempdir().expect("a directory");
        let partial_log = dir.path().join("partition_0.log");
        std::fs::create_dir(&partial_log).expect("made");
        std::fs::write(partial_log.join("vote.new"), b"").expect("written");
        let broker = BrokerProcess::start_with(dir.path(), flags);
        let output = broker.connect().listing("CLUSTER");
        let partitions = output
            .iter()
            .filter(|line| line.starts_with("PARTITION|"))
            .count();
        assert_eq!(partitions, expected, "{flags:?}: {output:?}");
    }
}

#[test]
fn a_single_broker_stopped_before_creating_its_partitions_creates_them() {
    let dir = tempfile::tempdir().expect("a directory");
    drop(BrokerProcess::start(dir.path()));
    // The next lines simulate an interrupted first start: the metadata log has its first entries, but `broker.json` is
    // not marked as complete, and a partition's log does not exist yet.
    clear_identity_flag(dir.path(), "is_complete");
    std::fs::remove_dir_all(dir.path().join("partition_0.log")).expect("removed");
    let broker = BrokerProcess::start(dir.path());
    let mut client = broker.connect();
    (0..20).for_each(|n| client.acked(&format!("PRODUCE|t|{n}|x")));
}

#[test]
fn the_last_broker_cannot_be_removed() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    cluster.kill(3);
    // The request may fail at first, so it is repeated until it succeeds. Repeating is safe, because each request waits
    // for the same removal to complete.
    wait_until("it is removed", || {
        cluster.post(1, "/cluster/remove", &json!({ "id": 3 })).0 == 200
    });
    cluster.post_ok(1, "/cluster/remove", &json!({ "id": 3 }));
    wait_for_voters(&cluster, 1, &[1, 2]);
    cluster.post_ok(1, "/cluster/remove", &json!({ "id": 2 }));
    wait_for_voters(&cluster, 1, &[1]);
    cluster.post_refused(1, "/cluster/remove", &json!({ "id": 1 }), 409, "");

    let mut client = cluster.connect(1);
    wait_until("one broker works", || {
        client.request("PRODUCE|t|k|v").starts_with("ACK|")
    });
}
