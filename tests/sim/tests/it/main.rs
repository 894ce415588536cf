//! Tests whole runs of the simulation. The tests check that a seed always has the same trace,
//! whether it runs by itself or alongside other seeds. They also check that the simulation finds an
//! injected bug, and that each hot path in `microbench` can be run by itself. The tests run only a
//! few seeds, because a seed is slow in a debug build.

use std::collections::BTreeMap;
use std::process::{Command, Output};

fn sim(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aklight-sim"));
    command.args(arguments).output().expect("it runs")
}

/// Runs the simulation of one seed. Returns the names and values in the `done` line of its output.
fn run(seed: u64, flags: &[&str]) -> BTreeMap<String, String> {
    let output = sim(&[&["--seed", &seed.to_string()], flags].concat());
    let text = String::from_utf8(output.stdout).expect("text");
    let done = text.lines().find_map(|line| line.strip_prefix("done ")).unwrap_or_else(|| {
        panic!("seed {seed}: {text} {}", String::from_utf8_lossy(&output.stderr))
    });
    let words = done.split(' ').filter_map(|word| word.split_once('='));
    words.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[test]
fn one_seed_has_one_trace() {
    let runs: Vec<_> = std::thread::scope(|scope| {
        let tasks: Vec<_> = (0..2).map(|_| scope.spawn(|| run(3, &[]))).collect();
        tasks.into_iter().map(|task| task.join().expect("ran")).collect()
    });
    assert_eq!(runs[0], runs[1]);
    assert!(runs[0]["acked"].parse::<u64>().expect("a number") > 100, "{:?}", runs[0]);
    assert_ne!(runs[0]["digest"], run(5, &[])["digest"]);
    assert_ne!(runs[0]["digest"], run(3, &["--fsync-interval"])["digest"]);
}

#[test]
fn a_run_with_series_has_one_trace() {
    let flags = ["--series", "--single-replica"];
    let (first, second) = std::thread::scope(|scope| {
        let other = scope.spawn(|| run(3, &flags));
        (run(3, &flags), other.join().expect("ran"))
    });
    assert_eq!(first, second);
    assert!(first["samples_acked"] != "0" && first["queries"] != "0", "{first:?}");
}

#[test]
fn a_run_with_streams_has_one_trace() {
    // A single replica keeps the run short.
    let flags = ["--streams", "--single-replica"];
    let (first, second) = std::thread::scope(|scope| {
        let other = scope.spawn(|| run(3, &flags));
        (run(3, &flags), other.join().expect("ran"))
    });
    assert_eq!(first, second);
    for counter in ["stream_acked", "stream_delivered", "stream_read", "stream_changes"] {
        assert_ne!(first[counter], "0", "{counter}: {first:?}");
    }
}

#[test]
fn a_run_with_transactions_has_one_trace_and_no_violation() {
    let arguments = ["--seed", "3", "--transactions", "--single-replica"];
    let (first, second) = std::thread::scope(|scope| {
        let other = scope.spawn(|| sim(&arguments));
        (sim(&arguments), other.join().expect("ran"))
    });
    let text = String::from_utf8_lossy(&first.stdout);
    assert!(first.status.success() && first.stdout == second.stdout, "{text}");
    assert!(!text.contains(" commits=0 ") && !text.contains(" aborts=0 "), "{text}");
}

#[test]
fn a_single_replica_takes_every_write_path() {
    for mode in [&["--single-replica"][..], &["--single-replica", "--fsync-interval"]] {
        let counts = run(1, mode);
        for path in ["mailbox_inline", "log_inline", "log_queued"] {
            assert_ne!(counts[path], "0", "{mode:?} never takes {path}: {counts:?}");
        }
    }
}

#[test]
fn an_injected_bug_is_found() {
    let output = sim(&["--inject-bug", "reordered-messages", "--seeds", "1..10", "--jobs", "1"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("--inject-bug reordered-messages --trace"), "{text}");
}

#[test]
fn every_hot_path_processes_all_its_records() {
    let paths = ["parse", "route", "append", "index", "filter", "deliver", "push", "ingest"];
    for path in paths {
        let records = ["1", "2"].map(|rounds| {
            let output = sim(&["--microbench", path, "--rounds", rounds]);
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            let records = text.trim().strip_prefix("records ").and_then(|n| n.parse::<u64>().ok());
            records.unwrap_or_else(|| panic!("{path}: {text} {output:?}"))
        });
        assert!(records[0] > 0 && records[1] == 2 * records[0], "{path}: {records:?}");
    }
}
