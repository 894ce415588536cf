//! Tests whole runs of the simulator. A seed is slow in an unoptimized build, so most of them are in `optimized`.

mod optimized;

use std::collections::BTreeMap;
use std::process::{Command, Output};

fn sim(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aklight-sim"));
    command.args(arguments).output().expect("it runs")
}

/// Runs one seed, which must find no violation. Returns the names and values in the `done` line of its output.
fn run(seed: u64, flags: &[&str]) -> BTreeMap<String, String> {
    let output = sim(&[&["--seed", &seed.to_string()], flags].concat());
    let text = String::from_utf8(output.stdout).expect("text");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && !text.contains("violation "),
        "seed {seed} {flags:?}: {text} {errors}"
    );

    let done = text
        .lines()
        .find_map(|line| line.strip_prefix("done "))
        .expect("a summary");
    let words = done.split(' ').filter_map(|word| word.split_once('='));
    words
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

#[test]
fn a_cluster_has_no_violation() {
    let counts = run(2, &["--scenario=move-to-new-broker"]);
    assert!(
        counts["acked"].parse::<u64>().expect("a number") > 100,
        "{counts:?}"
    );
}

#[test]
fn every_hot_path_processes_all_its_records() {
    let paths = [
        "parse", "route", "append", "index", "filter", "deliver", "push", "ingest",
    ];
    for path in paths {
        let records = ["1", "2"].map(|rounds| {
            let output = sim(&["--microbench", path, "--rounds", rounds]);
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            let records = text
                .trim()
                .strip_prefix("records ")
                .and_then(|n| n.parse::<u64>().ok());
            records.unwrap_or_else(|| panic!("{path}: {text} {output:?}"))
        });
        assert!(
            records[0] > 0 && records[1] == 2 * records[0],
            "{path}: {records:?}"
        );
    }
}
