//! Tests of `aklight debug verify` with running brokers, and with the directories of stopped brokers.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::{
    BrokerProcess, TestBroker, aklight, error_of, find_payload, flip_bit, run, stdout_of, temp_dir,
    wait_until,
};

fn produce(broker: &TestBroker, payload: &str) {
    broker.cli(&["produce", "a/b", "key", payload]);
}

/// Compares brokers. Returns the exit code and the standard output.
fn verify(brokers: &[&TestBroker]) -> (Option<i32>, String) {
    let addresses: Vec<_> = brokers
        .iter()
        .map(|broker| broker.process.address.to_string())
        .collect();
    let output = run(&["debug", "verify", "--brokers", &addresses.join(",")]);
    (
        output.status.code(),
        String::from_utf8(output.stdout).expect("text"),
    )
}

#[test]
fn equal_brokers_pass_and_the_first_difference_is_reported() {
    let one = TestBroker::start();
    let other = TestBroker::start();
    let one_address = one.process.address.to_string();
    let other_address = other.process.address.to_string();
    for n in 0..20 {
        for broker in [&one, &other] {
            produce(broker, &format!("payload {n}"));
        }
    }

    let (code, text) = verify(&[&one, &other]);
    assert_eq!(code, Some(0), "{text}");
    assert!(
        text.contains("2 partitions, 20 records") && text.contains(": 0 findings"),
        "{text}"
    );

    produce(&one, "mine");
    let (code, text) = verify(&[&one, &other]);
    assert_eq!(code, Some(0), "replica lag is not a difference: {text}");

    produce(&other, "yours");
    produce(&other, "and more");
    let (code, text) = verify(&[&one, &other]);
    assert_eq!(code, Some(1), "{text}");

    let line = text.lines().next().expect("a finding");
    assert!(line.starts_with("offset 20 of partition "), "{text}");
    assert!(
        line.contains(&one_address) && line.contains(&other_address),
        "{text}"
    );
    assert!(text.contains(": 1 findings"), "{text}");

    let output = run(&[
        "debug",
        "verify",
        "--output=json",
        "--brokers",
        &one_address,
    ]);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("json");
    assert_eq!(
        (&report["checked"]["records"], &report["more"]),
        (&21.into(), &0.into()),
        "{report}"
    );

    other.process.kill();
    let error = error_of(&[
        "debug",
        "verify",
        "--brokers",
        &format!("{one_address},{other_address}"),
    ]);
    assert!(
        error.contains(&other_address),
        "the unreachable broker is named"
    );
}

#[test]
fn usage_errors_exit_with_code_2() {
    for invalid in [
        &["debug", "verify"][..],
        &["debug", "verify", "--brokers", "a:b"],
        &["debug", "verify", "x", "--brokers", "a:7000"],
    ] {
        assert_eq!(run(invalid).status.code(), Some(2), "{invalid:?}");
    }
    let empty = temp_dir();
    let error = error_of(&["debug", "verify", &empty.path().display().to_string()]);
    assert!(error.contains("holds no log"));
}

/// Starts a broker, stores the payloads one after another, and stops the broker. Returns the parent of its data
/// directory.
fn data_dir_with(payloads: &[&str]) -> tempfile::TempDir {
    let broker = TestBroker::start();
    for payload in payloads {
        produce(&broker, payload);
    }
    assert_eq!(broker.process.terminate().code(), Some(0));
    broker.dir
}

fn verify_dirs(dirs: &[&Path]) -> (Option<i32>, String) {
    let data_dirs = dirs.iter().map(|dir| dir.join("data"));
    let output = aklight(&["debug", "verify"])
        .args(data_dirs)
        .output()
        .expect("ran");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(text).expect("text"))
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("listed") {
        let path = entry.expect("listed").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, target).expect("copied");
        }
    }
}

/// Returns the segment that contains a payload, and the position of the payload in it.
fn find(dir: &Path, payload: &str) -> (PathBuf, usize) {
    (0..2)
        .find_map(|partition| find_payload(&dir.join("data"), partition, payload))
        .expect("stored")
}

#[test]
fn a_flipped_bit_and_a_truncated_segment_are_reported_with_file_and_position() {
    let intact = data_dir_with(&[
        "payload one",
        "payload two",
        "payload three",
        "payload four",
    ]);
    let parent = temp_dir();
    let flipped = parent.path().join("flipped");
    let truncated = parent.path().join("cut");
    copy(intact.path(), &flipped);
    copy(intact.path(), &truncated);

    let (code, text) = verify_dirs(&[intact.path(), &flipped, &truncated]);
    assert_eq!(code, Some(0), "{text}");
    assert!(
        text.contains("3 directories, 27 logs") && text.contains("12 records"),
        "{text}"
    );
    assert!(
        !text.contains(" 0 entries compared") && text.contains(": 0 findings"),
        "{text}"
    );

    let (path, position) = find(&flipped, "payload two");
    flip_bit(&path, position);
    let (code, text) = verify_dirs(&[intact.path(), &flipped]);
    assert_eq!(code, Some(1), "{text}");
    assert!(
        text.contains(&format!("{} is corrupt at byte ", path.display())),
        "{text}"
    );
    assert!(
        text.contains("offset 1 up to") && text.contains(": 1 findings"),
        "{text}"
    );

    let (path, position) = find(&truncated, "payload three");
    fs::OpenOptions::new()
        .write(true)
        .open(&path)
        .expect("open")
        .set_len(position as u64)
        .expect("cut");

    let (code, text) = verify_dirs(&[&truncated]);
    assert_eq!(code, Some(1), "{text}");
    assert!(
        text.contains(&path.display().to_string()) && text.contains("offset 2"),
        "{text}"
    );
}

#[test]
fn a_lost_log_is_reported_but_not_one_that_is_being_created_or_deleted() {
    let broker = TestBroker::start();
    broker.cli(&["stream", "add", "gone", "gone"]);
    broker.cli(&["stream", "remove", "gone"]);
    wait_until("its log is deleted", || {
        !broker.path("data/partition_8.log").exists()
    });
    assert_eq!(broker.process.terminate().code(), Some(0));

    let intact = broker.dir;
    let other = temp_dir();
    copy(intact.path(), other.path());
    for (log, file) in [(8, "00000000000000000000.log"), (9, "lock")] {
        let log = other.path().join(format!("data/partition_{log}.log"));
        fs::create_dir(&log).expect("a directory");
        fs::write(log.join(file), "").expect("written");
    }

    let (code, text) = verify_dirs(&[intact.path(), other.path()]);
    assert_eq!(code, Some(0), "{text}");

    fs::remove_dir_all(other.path().join("data/partition_3.log")).expect("removed");
    let (_, text) = verify_dirs(&[intact.path(), other.path()]);
    assert!(
        text.contains("has no partition_3.log") && text.contains(": 1 findings"),
        "{text}"
    );
}

#[test]
fn only_a_compacted_stream_may_lack_a_record_on_one_broker() {
    let compacted = TestBroker::start();
    let complete = TestBroker::start();
    compacted.cli(&[
        "stream",
        "add",
        "a",
        "a/b",
        "--cleanup=compact",
        "--max-compaction-lag=1ms",
    ]);
    complete.cli(&["stream", "add", "a", "a/b"]);
    for broker in [&compacted, &complete] {
        ["one", "two", "three"]
            .iter()
            .for_each(|payload| produce(broker, payload));
    }

    wait_until("it is compacted", || {
        !compacted.cli(&["fetch", "a/b"]).contains("two")
    });

    // The first broker says which streams are compacted.
    let (code, text) = verify(&[&compacted, &complete]);
    assert_eq!(code, Some(0), "{text}");
    let (code, text) = verify(&[&complete, &compacted]);
    assert_eq!(code, Some(1), "{text}");
    assert!(
        text.starts_with("offset 0 of partition 8") && text.contains("has none; 1 more"),
        "{text}"
    );
}

#[test]
fn diverging_intact_directories_are_detected() {
    // Both begin as a copy, because two new brokers need not write the same fences for their built-in streams.
    let common = data_dir_with(&["the same"]);
    let [one, other] = ["mine", "yours"].map(|payload| {
        let dir = temp_dir();
        copy(common.path(), dir.path());
        let broker = BrokerProcess::start(&dir.path().join("data"));
        for payload in [payload, "and more"] {
            stdout_of(&[
                "produce",
                "a/b",
                "key",
                payload,
                &format!("--brokers={}", broker.address),
            ]);
        }
        assert_eq!(broker.terminate().code(), Some(0));
        dir
    });

    for single in [&one, &other] {
        let (code, text) = verify_dirs(&[single.path()]);
        assert_eq!(code, Some(0), "{text}");
    }
    let (code, text) = verify_dirs(&[one.path(), other.path()]);
    assert_eq!(code, Some(1), "{text}");

    let line = text
        .lines()
        .find(|line| line.contains("partition_"))
        .expect("a finding");
    assert!(
        line.starts_with("entry ") && line.contains("offsets 1 to 2"),
        "{text}"
    );

    for dir in [one, other] {
        assert!(line.contains(dir.path().to_str().expect("text")), "{text}");
    }
}
