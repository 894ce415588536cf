//! Runs many seeds, each in its own process.
//!
//! Every process begins in the same state. So a run cannot be affected by anything that an earlier seed left
//! behind, such as counters in static variables or the state of a thread's random number generator. A panic, an
//! abort or a hang in one process is reported, and the other seeds continue.

use std::fmt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use aklight_common::clock::SharedClock;
use parking_lot::Mutex;

use crate::simulation::{RunMode, RunReport, RunSpec};

/// The seeds to run, and how to run them.
#[derive(Clone)]
pub struct SeedBatch {
    /// The path of this program.
    pub program: PathBuf,
    /// The runs. If they have an injected bug, no more are started once one has found it.
    pub runs: Vec<RunSpec>,
    /// The time after which no more seeds are started; `None` for no limit.
    pub time_max: Option<Duration>,
    /// The number of processes that run at the same time.
    pub jobs: usize,
    /// The clock for the real time.
    pub clock: SharedClock,
}

/// The result of running a batch of seeds.
#[derive(Debug, Clone, Default)]
pub struct BatchSummary {
    /// The number of seeds that were run.
    pub seeds: u64,
    /// The seeds that failed. If the runs include an injected bug, these are the seeds that found the bug.
    pub failed: Vec<u64>,
    /// The simulated time of all seeds together.
    pub simulated_us: u64,
    /// The wall-clock time that it took to run all seeds.
    pub real_us: u64,
    /// The name of each counter that the runs report, and its sum over all seeds.
    pub counts: Vec<(String, u64)>,
}

impl fmt::Display for BatchSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let minutes = self.real_us as f64 / 60e6;
        let hours = self.simulated_us as f64 / 3600e6;
        writeln!(
            f,
            "{} seeds in {minutes:.1} minutes ({:.0} a minute), {hours:.1} simulated hours, {} with violations",
            self.seeds,
            self.seeds as f64 / minutes.max(0.001),
            self.failed.len()
        )?;

        let counts: Vec<_> = self
            .counts
            .iter()
            .map(|(name, count)| format!("{name} {count}"))
            .collect();
        write!(f, "{}", counts.join(", "))
    }
}

/// Prints the result of the run with one seed. The output is read both by users and by the parent process that runs
/// many seeds.
pub fn print(report: &RunReport) {
    for violation in &report.violations {
        println!("violation {violation}");
    }
    let counters: Vec<_> = report
        .counters
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    println!("done digest={:016x} {}", report.digest, counters.join(" "));
}

/// Runs a batch of seeds. Whenever a seed ends, prints the violations that the seed found.
#[must_use]
pub fn run(batch: &SeedBatch) -> BatchSummary {
    let started_us = batch.clock.monotonic_us();
    let next = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    let summary = Mutex::new(BatchSummary::default());
    std::thread::scope(|scope| {
        for _ in 0..batch.jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let elapsed = Duration::from_micros(batch.clock.monotonic_us() - started_us);
                    let is_timed_out = batch.time_max.is_some_and(|max| elapsed > max);
                    if is_timed_out || stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let i = next.fetch_add(1, Ordering::Relaxed);
                    let Some(spec) = batch.runs.get(i).copied() else {
                        return;
                    };

                    let has_failed = run_seed(batch, spec, &summary);
                    if has_failed && spec.bug.is_some() {
                        stop.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let mut summary = summary.into_inner();
    summary.real_us = batch.clock.monotonic_us() - started_us;
    summary
}

/// Returns the command-line arguments that make this program run a single seed.
fn run_args(RunSpec { seed, mode, bug }: RunSpec) -> Vec<String> {
    let RunMode {
        fsync_interval,
        single_replica,
        queues,
        kafka_mqtt,
        streams,
        series,
        transactions,
        placement,
        all_features,
        scenario,
    } = mode;

    let mut args = vec!["--seed".to_owned(), seed.to_string()];
    if let Some(bug) = bug {
        args.extend(["--inject-bug".to_owned(), bug.to_string()]);
    }

    let flags = [
        ("--fsync-interval", fsync_interval),
        ("--single-replica", single_replica),
        ("--queues", queues),
        ("--kafka-mqtt", kafka_mqtt),
        ("--streams", streams),
        ("--placement", placement),
        ("--series", series),
        ("--transactions", transactions),
        ("--all-features", all_features),
    ];
    for (flag, is_set) in flags {
        if is_set {
            args.push(flag.to_owned());
        }
    }
    if let Some(scenario) = scenario {
        args.push(format!("--scenario={scenario}"));
    }
    args
}

fn run_seed(batch: &SeedBatch, spec: RunSpec, summary: &Mutex<BatchSummary>) -> bool {
    let args = run_args(spec);
    let output = Command::new(&batch.program)
        .args(&args)
        .stdin(Stdio::null())
        .output();
    let (stdout, mut errors) = match output {
        Ok(output) => (
            String::from_utf8_lossy(&output.stdout).into_owned(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        ),
        Err(error) => (String::new(), error.to_string()),
    };
    let summary_line = stdout.lines().find_map(|line| line.strip_prefix("done "));
    let violations: Vec<_> = stdout
        .lines()
        .filter_map(|line| line.strip_prefix("violation "))
        .collect();
    if summary_line.is_some() {
        errors.clear();
    }

    let has_failed = match spec.bug {
        None => !violations.is_empty() || summary_line.is_none(),
        Some(bug) => violations
            .iter()
            .any(|violation| bug.is_found_by(violation)),
    };
    let mut summary = summary.lock();
    summary.seeds += 1;

    for (name, value) in summary_line
        .into_iter()
        .flat_map(|line| line.split(' '))
        .filter_map(|word| {
            let (name, value) = word.split_once('=')?;
            Some((name, value.parse::<u64>().ok()?))
        })
    {
        match (
            name,
            summary.counts.iter_mut().find(|(known, _)| known == name),
        ) {
            ("simulated_us", _) => summary.simulated_us += value,
            ("digest", _) => {}
            (_, Some((_, count))) => *count += value,
            _ => summary.counts.push((name.to_owned(), value)),
        }
    }

    if has_failed {
        summary.failed.push(spec.seed);
        println!("seed {}:", spec.seed);
        // A process that died explains why in the last lines of its error output.
        let skipped = errors.lines().count().saturating_sub(12);
        for line in violations.into_iter().chain(errors.lines().skip(skipped)) {
            println!("  {line}");
        }
        println!(
            "  to reproduce: cargo run --profile sim -p aklight-sim -- {} --trace",
            args.join(" ")
        );
    }
    has_failed
}
