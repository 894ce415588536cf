//! Checks that a seed always has the same trace, and that each mode exercises its subject. `.ci/run simulation` runs
//! these tests with the profile `sim`.

use crate::{run, sim};

/// Runs a seed twice. Checks that the runs are equal and that none of `counters` is zero, and returns the digest.
fn run_twice(flags: &[&str], counters: &[&str]) -> String {
    let first = run(3, flags);
    assert_eq!(first, run(3, flags));
    for counter in counters {
        assert_ne!(first[*counter], "0", "{counter}: {first:?}");
    }
    first["digest"].clone()
}

#[test]
#[ignore = "needs --profile sim"]
fn one_seed_has_one_trace() {
    let digest = run_twice(&[], &["acked", "faults"]);
    assert_ne!(digest, run(5, &[])["digest"]);
    assert_ne!(digest, run(3, &["--fsync-interval"])["digest"]);
}

#[test]
#[ignore = "needs --profile sim"]
fn a_run_with_series_has_one_trace() {
    run_twice(&["--series"], &["samples_acked", "queries"]);
}

#[test]
#[ignore = "needs --profile sim"]
fn a_run_with_streams_has_one_trace() {
    run_twice(
        &["--streams"],
        &[
            "stream_acked",
            "stream_delivered",
            "stream_read",
            "stream_changes",
        ],
    );
}

#[test]
#[ignore = "needs --profile sim"]
fn a_run_with_transactions_has_one_trace() {
    run_twice(&["--transactions"], &["commits", "aborts"]);
}

#[test]
#[ignore = "needs --profile sim"]
fn a_single_replica_takes_every_write_path() {
    for mode in [
        &["--single-replica"][..],
        &["--single-replica", "--fsync-interval"],
    ] {
        let counts = run(1, mode);
        for path in ["mailbox_inline", "log_inline", "log_queued"] {
            assert_ne!(counts[path], "0", "{mode:?} never takes {path}: {counts:?}");
        }
    }
}

#[test]
#[ignore = "needs --profile sim"]
fn an_injected_bug_is_found() {
    let output = sim(&[
        "--inject-bug",
        "reordered-messages",
        "--seeds",
        "1..10",
        "--jobs",
        "1",
    ]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert!(
        text.contains("--inject-bug reordered-messages --trace"),
        "{text}"
    );
}

#[test]
#[ignore = "needs --profile sim"]
fn a_run_with_all_features_has_one_trace() {
    run_twice(&["--all-features"], &["pipeline_acked"]);
}
