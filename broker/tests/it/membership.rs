//! Brokers are added, removed and replaced while the cluster works. The id of a removed broker is never used again.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, assert_same};
use crate::support::load::Load;
use crate::support::{BrokerProcess, wait_until};

const SMALL: &[&str] = &["--partitions", "2"];

/// Waits until a broker reports exactly these voting members for each Raft group.
fn wait_for_voters(cluster: &Cluster, at: u64, voters: &[u64]) {
    wait_until(&format!("the voters are {voters:?}"), || {
        cluster.view(at).is_some_and(|view| {
            let groups = view["groups"].as_array().expect("a list");
            groups.iter().all(|group| group["voters"] == json!(voters))
        })
    });
}

#[test]
fn a_fourth_is_added_and_one_is_removed_under_load() {
    let mut cluster = Cluster::start(3, SMALL);
    let load = Load::start(&cluster.clients());
    load.wait_for_more(20);
    let peer = cluster.plan([4]).to_string();
    let reported = cluster.post_ok(2, "/cluster/add", &json!({ "id": 4, "peer": peer }));
    assert!(
        reported.contains("--node-id 4") && reported.contains(&format!("4@{peer}")),
        "{reported}"
    );
    let state = |view: &Value| {
        let brokers = view["brokers"].as_array().expect("a list").clone();
        brokers.iter().find(|b| b["id"] == 4).map(|b| b["state"].clone())
    };
    assert_eq!(state(&cluster.view(2).expect("shown")), Some(json!("expected")));
    cluster.start_one(4);
    wait_for_voters(&cluster, 1, &[1, 2, 3, 4]);
    load.wait_for_more(20);

    let (status, text) = cluster.post(2, "/cluster/remove", &json!({ "id": 2 }));
    assert_eq!(status, 409, "its own removal: {text}");
    cluster.post_ok(3, "/cluster/remove", &json!({ "id": 2 }));
    wait_for_voters(&cluster, 3, &[1, 3, 4]);
    // No Raft group needs broker 2 any more after its removal, so its process ends.
    let (status, output) = cluster.process(2).wait_for_exit();
    assert_eq!(status.code(), Some(1), "{output}");
    assert!(output.contains("broker 2 was removed from its cluster and has ended"), "{output}");
    load.wait_for_more(20);
    for (id, peer) in [(2, "127.0.0.1:9"), (3, "127.0.0.1:9")] {
        let (status, text) = cluster.post(1, "/cluster/add", &json!({ "id": id, "peer": peer }));
        assert_eq!(status, 409, "number {id} is used: {text}");
    }
    let reported = load.stop();
    let stored = cluster.records(4);
    reported.iter().for_each(|reported| reported.check(&stored));
    assert_same(&cluster.records(1), &stored);
    // Make broker 2 forget its removal, as if it had been down when it was removed. It still cannot rejoin, because the
    // other brokers notify it of the removal.
    forget_removal(&cluster.data_dir(2));
    cluster.spawn(2);
    let (status, output) = cluster.process(2).wait_for_exit();
    assert!(!status.success() && output.contains("was removed"), "{output}");
    // Broker 2 must have stored its removal. To check this, stop all other brokers, so that none can notify it again.
    [1, 3, 4].into_iter().for_each(|id| cluster.kill(id));
    cluster.spawn(2);
    let (status, output) = cluster.process(2).wait_for_exit();
    assert!(!status.success() && output.contains("was removed"), "{output}");
    assert!(
        output.contains("according to") && output.contains("broker.json"),
        "it knows this by itself: {output}"
    );
}

/// Clears the flag `is_removed` in a broker's `broker.json`. Fails if the flag is not set.
fn forget_removal(data_dir: &Path) {
    let identity = data_dir.join("broker.json");
    let stored = std::fs::read_to_string(&identity).expect("its identity");
    let mut stored: Value = serde_json::from_str(&stored).expect("JSON");
    assert_eq!(stored["is_removed"], true, "noted before it ended: {stored}");
    stored["is_removed"] = false.into();
    std::fs::write(&identity, stored.to_string()).expect("written");
}

#[test]
fn a_lost_broker_is_replaced_by_an_empty_one() {
    let mut cluster = Cluster::start(3, SMALL);
    let mut nc = cluster.nc(1);
    for n in 0..50 {
        assert!(nc.request(&format!("PRODUCE|t|key{n}|{n}")).starts_with("ACK|"));
    }
    let peer = cluster.plan([4]).to_string();
    let replace = json!({ "dead": 2, "id": 4, "peer": peer });
    let (status, text) = cluster.post(1, "/cluster/replace", &replace);
    assert_eq!(status, 409, "{text}");
    assert!(text.contains("broker 2 is alive"), "{text}");
    cluster.kill(2);
    let (status, text) = cluster.post(3, "/cluster/remove", &json!({ "id": 1 }));
    assert_eq!(status, 409, "one of two would be no majority: {text}");
    assert!(text.contains("dead: 2"), "{text}");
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
    let mut nc = cluster.nc(4);
    wait_until("two brokers work", || nc.request("PRODUCE|t|k|after").starts_with("ACK|"));
}

#[test]
fn a_copy_of_a_data_directory_does_not_join_while_the_original_runs() {
    let mut cluster = Cluster::start(3, SMALL);
    let copy = tempfile::tempdir().expect("a directory");
    let dir = copy.path().join("broker2");
    let copied = Command::new("cp").arg("-r").args([&cluster.data_dir(2), &dir]).status();
    assert!(copied.expect("cp is there").success());
    let free = aklight_app::ports::reserve(0).expect("a port");
    let peers = format!("1@{},2@{free},3@{}", cluster.peer(1), cluster.peer(3));
    let flags = ["--node-id", "2", "--peers", &peers];
    let (status, output) = BrokerProcess::spawn(&dir, &flags).wait_for_exit();
    assert!(!status.success() && output.contains("is already running at"), "{output}");
    assert!(output.contains(&cluster.peer(2).to_string()), "{output}");
    // Broker 2 may start at a new address if it uses its original data directory.
    cluster.kill(2);
    BrokerProcess::start_with(&cluster.data_dir(2), &flags);
}

#[test]
fn a_broker_is_removed_as_soon_as_the_other_can_replace_it() {
    let mut cluster = Cluster::start(1, SMALL);
    let mut nc = cluster.nc(1);
    for n in 0..200 {
        assert!(nc.request(&format!("PRODUCE|t|key{n}|{n}")).starts_with("ACK|"));
    }
    let peer = cluster.plan([2]).to_string();
    cluster.post_ok(1, "/cluster/add", &json!({ "id": 2, "peer": peer }));
    cluster.start_one(2);
    // The removal of broker 1 is requested as soon as broker 2 runs. It must not succeed before the
    // new broker has all records.
    wait_until("it is removed", || {
        let (status, text) = cluster.post(2, "/cluster/remove", &json!({ "id": 1 }));
        assert!(
            status == 200 || text.contains("has no vote") || text.contains("no leader"),
            "{status}: {text}"
        );
        status == 200
    });
    let (status, output) = cluster.process(1).wait_for_exit();
    assert_eq!(status.code(), Some(1), "{output}");
    assert_eq!(cluster.records(2).len(), 200);
    let mut nc = cluster.nc(2);
    wait_until("the new one goes on", || nc.request("PRODUCE|t|k|after").starts_with("ACK|"));
}

#[test]
fn a_member_that_names_only_itself_is_not_treated_as_a_single_broker() {
    let mut cluster = Cluster::start(1, SMALL);
    for id in [2, 3] {
        let peer = cluster.plan([id]).to_string();
        cluster.post_ok(1, "/cluster/add", &json!({ "id": id, "peer": peer }));
        cluster.start_one(id);
    }
    wait_for_voters(&cluster, 1, &[1, 2, 3]);
    let identity = cluster.data_dir(1).join("broker.json");
    wait_until("the other members are noted", || {
        let stored = std::fs::read_to_string(&identity).expect("its identity");
        let stored: Value = serde_json::from_str(&stored).expect("JSON");
        stored["others"].as_array().is_some_and(|others| others.len() == 2)
    });
    cluster.stop(1);
    std::fs::remove_dir_all(cluster.data_dir(1).join("metadata.log")).expect("removed");
    let flags = ["--node-id", "1", "--listen", "127.0.0.1:0", "--peers", "1@127.0.0.1:1"];
    let mut single = BrokerProcess::spawn(&cluster.data_dir(1), &flags);
    let (status, output) = single.wait_for_exit();
    assert_eq!(status.code(), Some(1), "{output}");
    assert!(output.contains("metadata.log is missing"), "{output}");
}

#[test]
fn a_single_broker_records_its_identity_and_that_its_partitions_exist() {
    let dir = tempfile::tempdir().expect("a directory");
    let _broker = BrokerProcess::start(dir.path());
    let identity = dir.path().join("broker.json");
    let stored = || -> Value {
        let stored = std::fs::read_to_string(&identity).expect("its identity");
        serde_json::from_str(&stored).expect("JSON")
    };
    // The broker stores the fields `incarnation` and `cluster` in `broker.json` before it serves clients, so the test
    // checks them at once. It stores the other fields later, so the test waits for `is_complete`.
    let at_first = stored();
    for name in ["incarnation", "cluster"] {
        assert_eq!(at_first[name].as_str().map(str::len), Some(32), "{name} of {at_first}");
    }
    wait_until("it is noted that all partitions are here", || stored()["is_complete"] == true);
}

#[test]
fn an_interrupted_first_start_does_not_fix_the_number_of_partitions() {
    for (flags, expect) in [(&[][..], 2), (&["--partitions", "4"][..], 4)] {
        let dir = tempfile::tempdir().expect("a directory");
        let begun = dir.path().join("partition_0.log");
        std::fs::create_dir(&begun).expect("made");
        std::fs::write(begun.join("vote.new"), b"").expect("written");
        let broker = BrokerProcess::start_with(dir.path(), flags);
        let output = broker.connect().listing("CLUSTER");
        let partitions = output.iter().filter(|line| line.starts_with("PARTITION|")).count();
        assert_eq!(partitions, expect, "{flags:?}: {output:?}");
    }
}

#[test]
fn a_single_broker_stopped_before_creating_its_partitions_creates_them() {
    let dir = tempfile::tempdir().expect("a directory");
    drop(BrokerProcess::start(dir.path()));
    // The next lines simulate an interrupted first start: the metadata log has its first entries, but `broker.json` is
    // not marked as complete, and a partition's log does not exist yet.
    let identity = dir.path().join("broker.json");
    let stored = std::fs::read_to_string(&identity).expect("its identity");
    let mut stored: Value = serde_json::from_str(&stored).expect("JSON");
    stored["is_complete"] = false.into();
    std::fs::write(&identity, stored.to_string()).expect("written");
    std::fs::remove_dir_all(dir.path().join("partition_0.log")).expect("removed");
    let broker = BrokerProcess::start(dir.path());
    let mut nc = broker.connect();
    let acks = (0..20).filter(|n| nc.request(&format!("PRODUCE|t|{n}|x")).starts_with("ACK|"));
    assert_eq!(acks.count(), 20);
}

#[test]
fn the_last_are_not_removed() {
    let mut cluster = Cluster::start(3, SMALL);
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
    let (status, text) = cluster.post(1, "/cluster/remove", &json!({ "id": 1 }));
    assert_eq!(status, 409, "{text}");
    let mut nc = cluster.nc(1);
    wait_until("one broker works", || nc.request("PRODUCE|t|k|v").starts_with("ACK|"));
}
