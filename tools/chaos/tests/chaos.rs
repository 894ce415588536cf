//! Tests of `aklight-chaos` with real processes: it finds no error in a correct cluster, and finds
//! the errors of a faulty one.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

use std::fs;
use std::path::Path;
use std::process::Command;

use aklight_testkit::process::{RunningProcess, children, is_alive, program};
use aklight_testkit::{BrokerProcess, LONG_TIMEOUT, free_port, wait_within};
use nix::sys::signal::Signal;

fn command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aklight-chaos"));
    command.args(args);
    command
}

/// Starts `aklight-chaos` with one broker, whose data is in this directory.
fn start_chaos(dir: &Path, duration: &str, flags: &[&str]) -> RunningProcess {
    let dir = format!("--dir={}", dir.display());
    let mut args = vec!["--brokers=1", "--records-per-second=300", &dir];
    args.extend(["--duration", duration]);
    args.extend(flags);
    RunningProcess::start(command(&args))
}

/// Returns the number before `word` in the line that begins with `prefix`.
fn parse_count(lines: &[String], prefix: &str, word: &str) -> u64 {
    let line = lines.iter().find(|line| line.starts_with(prefix));
    let line = line.unwrap_or_else(|| panic!("no {prefix}: {}", lines.join("\n")));
    let before = line.split(&format!(" {word}")).next().expect("the word");
    before
        .rsplit(' ')
        .next()
        .and_then(|n| n.parse().ok())
        .unwrap_or_else(|| panic!("{line}"))
}

#[test]
fn a_run_with_faults_loses_no_data_and_cleans_up() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("chaos");
    let mut chaos = start_chaos(&dir, "6s", &["--seed=3"]);
    chaos.wait_for(&["starting the load"]);
    let processes = children(chaos.child.id());
    assert_eq!(processes.len(), 1, "{processes:?}");

    let status = chaos.wait();
    let output = chaos.stdout_lines.join("\n");
    assert_eq!(status.code(), Some(0), "{output}");
    assert!(
        output.contains("seed 3") && output.contains("no violations found"),
        "{output}"
    );
    assert!(
        output.contains("lost         0\nduplicated   0"),
        "{output}"
    );

    let acked = parse_count(&chaos.stdout_lines, "records", "acknowledged");
    assert!(acked > 100, "{output}");
    let messages = parse_count(&chaos.stdout_lines, "queue", "messages");
    assert_eq!(
        parse_count(&chaos.stdout_lines, "queue", "finished"),
        messages,
        "{output}"
    );

    let in_streams = |word: &str| parse_count(&chaos.stdout_lines, "streams", word);
    assert_eq!(
        in_streams("acknowledged"),
        in_streams("records"),
        "{output}"
    );
    assert!(
        in_streams("read") > 0 && output.contains("POST /streams"),
        "{output}"
    );
    assert!(
        parse_count(&chaos.stdout_lines, "replicas", "records,") >= acked,
        "{output}"
    );
    assert!(!is_alive(processes[0].0) && !dir.exists(), "{output}");
}

#[test]
fn sigint_ends_the_faults_verifies_and_cleans_up() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("chaos");
    let mut chaos = start_chaos(&dir, "1h", &[]);
    // `aklight-chaos` prints the broker's name when it injects a fault. The test waits for this name, so
    // that SIGINT arrives during the first fault.
    chaos.wait_for(&["starting the load"]);
    chaos.wait_for(&["broker1"]);
    chaos.signal(Signal::SIGINT);

    let status = chaos.wait();
    let output = chaos.stdout_lines.join("\n");
    assert_eq!(status.code(), Some(130), "{output}");
    assert!(
        output.contains("no violations found") && !dir.exists(),
        "{output}"
    );
    assert!(children(chaos.child.id()).is_empty());
}

#[test]
fn brokers_exit_when_the_chaos_process_is_killed() {
    let parent = tempfile::tempdir().expect("a directory");
    let mut chaos = start_chaos(&parent.path().join("chaos"), "1h", &[]);
    chaos.wait_for(&["starting the load"]);
    let broker = children(chaos.child.id())[0].0;
    chaos.signal(Signal::SIGKILL);
    wait_within(LONG_TIMEOUT, "the broker exits", || !is_alive(broker));
}

#[test]
fn data_loss_is_detected() {
    let parent = tempfile::tempdir().expect("a directory");
    let port = free_port();
    let broker = |dir_name: &str| {
        let data = parent.path().join(dir_name);
        fs::create_dir(&data).expect("a directory");
        BrokerProcess::start_on(port, &data, &[])
    };
    let first = broker("first");
    let address = format!("127.0.0.1:{port}");
    let brokers = format!("--brokers={address}");
    let mut chaos = RunningProcess::start(command(&["--against", &address, "--duration=1h"]));
    chaos.wait_for(&["starting the load"]);

    let has_records = || {
        let stored = program("aklight")
            .args(["fetch", "chaos/#", "--max=200", "--output=json", &brokers])
            .output()
            .expect("ran");
        stored.stdout.split(|byte| *byte == b'\n').count() > 200
    };
    wait_within(LONG_TIMEOUT, "records are stored", has_records);

    // Lose all stored records on purpose: replace the broker by one with an empty data directory at the same address.
    // `aklight-chaos` must detect the loss.
    drop(first);
    let _second = broker("second");
    wait_within(LONG_TIMEOUT, "other records are stored", has_records);

    chaos.signal(Signal::SIGTERM);
    let status = chaos.wait();
    let output = chaos.stdout_lines.join("\n");
    assert_eq!(status.code(), Some(1), "{output}");
    assert!(
        output.contains("VIOLATION    committed records never change"),
        "{output}"
    );
    assert!(!output.contains("no violations found"), "{output}");
}

#[test]
fn an_existing_directory_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let output = command(&["--dir", &dir.path().display().to_string()])
        .output()
        .expect("it starts");
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("directory of its own"));
}
