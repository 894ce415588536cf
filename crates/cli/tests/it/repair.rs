//! Tests in which the data on the disk of one of three brokers is corrupt. The corruption must be reported,
//! and the corrupt data must be quarantined and restored from the other brokers. All three brokers must
//! then have the same records.

use std::fs;

use aklight_testkit::cluster::Cluster;

use crate::support::{
    aklight, error_of, find_payload, flip_bit, run, stdout_with_input, wait_until,
};

fn addresses(cluster: &Cluster) -> String {
    cluster
        .clients()
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

/// Stores ten records, alternately in both partitions. Each call adds new batches to both.
fn produce(cluster: &Cluster, round: u32) {
    let brokers = format!("--brokers={}", addresses(cluster));
    let lines: String = (0..10).map(|n| format!("payload {round}.{n}\n")).collect();
    stdout_with_input(
        aklight(&["produce", "repair/me", "", "-", &brokers]),
        &lines,
    );
}

fn verify(args: &[&str]) -> (Option<i32>, String) {
    let output = run(&[&["debug", "verify"], args].concat());
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

#[test]
fn a_missing_replica_is_reported_whether_or_not_its_broker_is_named() {
    let mut cluster = Cluster::start(3, &[]);
    let all = addresses(&cluster);
    let live = format!("{},{}", cluster.client(1), cluster.client(2));
    cluster.kill(3);
    wait_until("a finding", || {
        verify(&["--brokers", &live]).1.contains("under-replicated")
    });

    let error = error_of(&["debug", "verify", "--brokers", &all]);
    assert!(
        error.contains("under-replicated") && error.contains("connection refused"),
        "{error}"
    );
}

#[test]
fn a_flipped_bit_and_a_truncated_segment_are_reported_and_repaired() {
    let mut cluster = Cluster::start(3, &[]);
    (0..20).for_each(|round| produce(&cluster, round));
    assert_eq!(cluster.stop(2).code(), Some(0));

    let data = cluster.data_dir(2);
    let (flipped, position) = find_payload(&data, 0, "payload 5.0")
        .or(find_payload(&data, 0, "payload 5.1"))
        .expect("stored");
    flip_bit(&flipped, position);

    let (truncated, position) = find_payload(&data, 1, "payload 9.0")
        .or(find_payload(&data, 1, "payload 9.1"))
        .expect("stored");
    fs::OpenOptions::new()
        .write(true)
        .open(&truncated)
        .expect("open")
        .set_len(position as u64)
        .expect("cut");

    let (code, output) = verify(&[data.to_str().expect("text")]);
    assert_eq!(code, Some(1), "both are found on the disk: {output}");

    cluster.start_one(2);
    let restarted = format!("--brokers={}", cluster.client(2));
    wait_until("it serves", || {
        run(&["topics", "#", &restarted]).status.success()
    });

    let output = cluster.process(2).log();
    for segment in [&flipped, &truncated] {
        let name = segment.display().to_string();
        let is_logged = |what: &str| {
            output
                .lines()
                .any(|l| l.contains(&name) && l.contains(what))
        };
        assert!(
            is_logged("is corrupt at byte") || is_logged("corrupt"),
            "{name} is named: {output}"
        );
        assert!(is_logged("is repaired"), "{name} is repaired: {output}");
    }

    let siblings = fs::read_dir(flipped.parent().expect("a directory")).expect("listed");
    let is_quarantined = |name: String| name.contains(".log.damaged-");
    let mut names = siblings.map(|entry| entry.expect("listed").file_name().into_string());
    assert!(
        names.any(|name| name.is_ok_and(is_quarantined)),
        "the corrupt bytes are kept"
    );

    let brokers = addresses(&cluster);
    wait_until("all replicas are equal", || {
        let (code, output) = verify(&["--brokers", &brokers]);
        code == Some(0) && output.contains(" 200 records") && output.contains(": 0 findings")
    });
    (1..=3).for_each(|id| assert_eq!(cluster.stop(id).code(), Some(0)));

    let dirs = [1, 2, 3].map(|id| cluster.data_dir(id).display().to_string());
    let (code, output) = verify(&dirs.each_ref().map(String::as_str));
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains(": 0 findings"), "{output}");
}
