//! `aklight-sim`: runs the simulation with many seeds and reports the errors that each seed finds. It can also run one
//! part of a broker for a tool that counts instructions.

use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::time::Duration;

use aklight_common::clock::SystemClock;
use aklight_sim::injected_bugs::InjectedBug;
use aklight_sim::microbench::{self, HotPath};
use aklight_sim::runner::{self, SeedBatch};
use aklight_sim::world::{self, RunOptions};
use aklight_sim::{entropy, frozen_clock, watchdog};
use clap::Parser;

/// The seeds that have failed in the past. They run before all other seeds.
const REGRESSIONS: &str = include_str!("../seeds/regressions.txt");

/// The maximum number of seeds when a time limit is given. It is large enough that the time limit is reached
/// first.
const SEEDS_MAX: u64 = 1_000_000;

/// The stack size of the thread that runs a simulation. The futures of a debug build are large.
const STACK_BYTES: usize = 64 << 20;

/// Simulate a whole cluster in one thread, with random faults that a seed determines
#[derive(Parser)]
#[command(version, about)]
struct Args {
    /// Seeds to run, for example 1..5000; the last one is included
    #[arg(long, value_parser = parse_seeds, value_name = "FROM..TO")]
    seeds: Option<RangeInclusive<u64>>,

    /// Run only this seed, in this process
    #[arg(long)]
    seed: Option<u64>,

    /// Run seeds that were not run before
    #[arg(long)]
    random_seeds: bool,

    /// Start no more seeds after this number of minutes
    #[arg(long)]
    minutes: Option<f64>,

    /// Add this injected bug, and stop when a seed finds it
    #[arg(long)]
    inject_bug: Option<InjectedBug>,

    /// Let brokers acknowledge records before they sync them (their --fsync interval); processes are then killed, but
    /// hosts do not lose power
    #[arg(long)]
    fsync_interval: bool,

    /// Begin with one broker; others may be added during the run
    #[arg(long)]
    single_replica: bool,

    /// Add senders and workers of queues, and let retention delete records after a second
    #[arg(long)]
    queues: bool,

    /// Add clients of Kafka and MQTT
    #[arg(long, conflicts_with = "queues")]
    kafka_mqtt: bool,

    /// With --seed: print all events of the run
    #[arg(long)]
    trace: bool,

    /// With --seed: print the log messages of the brokers
    #[arg(long)]
    logs: bool,

    /// Number of seeds to run at the same time
    #[arg(long, default_value_t = 2)]
    jobs: usize,

    /// Run one part of a broker instead of a simulation, for a tool that counts instructions (tools/bench/scripts/instructions.py)
    #[arg(long, value_name = "PATH")]
    microbench: Option<HotPath>,

    /// With --microbench: how many times to run it
    #[arg(long, default_value_t = 1)]
    rounds: u64,
}

impl Args {
    const fn variant(&self) -> RunOptions {
        let Self { inject_bug: bug, fsync_interval, single_replica, queues, kafka_mqtt, .. } =
            *self;
        RunOptions { bug, fsync_interval, single_replica, queues, kafka_mqtt }
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    match (args.microbench, args.seed) {
        (Some(path), _) => run_hot_path(path, args.rounds),
        (None, Some(seed)) => run_one(seed, &args),
        (None, None) => run_many(&args),
    }
}

/// Runs one hot code path of a broker, so that its instructions can be counted. Prints the number of processed records
/// as the last line.
fn run_hot_path(path: HotPath, rounds: u64) -> anyhow::Result<ExitCode> {
    entropy::seed(1);
    frozen_clock::freeze();
    // The measured code runs in a new thread, so that its random numbers all come from the seed. In the current thread,
    // the command line's parser may have drawn some before the seed was set.
    let thread = std::thread::spawn(move || microbench::run(path, rounds));
    let Ok(records) = thread.join() else { return Ok(ExitCode::from(2)) };
    println!("records {}", records?);
    Ok(ExitCode::SUCCESS)
}

fn run_one(seed: u64, args: &Args) -> anyhow::Result<ExitCode> {
    if args.logs {
        tracing_subscriber::fmt()
            .with_writer(std::io::stderr)
            .with_max_level(tracing::Level::DEBUG)
            .without_time()
            .with_ansi(false)
            .init();
    }
    watchdog::start();
    entropy::seed(seed);
    frozen_clock::freeze();
    let (variant, verbose) = (args.variant(), args.trace);
    // The simulation runs in a new thread, because a thread draws the random keys of its hash maps only once. The
    // current thread may have drawn them while it parsed the command line, before the seed was set.
    let simulation = std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || world::run(seed, variant, verbose))?;
    let Ok(report) = simulation.join() else { return Ok(ExitCode::from(2)) };
    let report = report?;
    runner::print(&report);
    Ok(if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_many(args: &Args) -> anyhow::Result<ExitCode> {
    let clock = SystemClock::shared();
    let mut seeds = Vec::new();
    // A seed that has failed is repeated only in the kind of run in which it failed.
    if args.inject_bug.is_none() && !args.fsync_interval && !args.single_replica && !args.kafka_mqtt
    {
        seeds.extend(regressions(args.queues));
    }
    match &args.seeds {
        Some(range) => seeds.extend(range.clone()),
        None if args.random_seeds => {
            let first = clock.wall_us();
            seeds.extend(first..first + SEEDS_MAX);
        }
        None => seeds.extend(1..=SEEDS_MAX),
    }
    let batch = SeedBatch {
        program: std::env::current_exe()?,
        seeds,
        time_max: args.minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0)),
        variant: args.variant(),
        jobs: args.jobs,
        clock,
    };
    let summary = runner::run(&batch);
    println!("{summary}");
    let found = !summary.failed.is_empty();
    Ok(if found == args.inject_bug.is_some() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the seeds in the file `regressions.txt`. Each line has a seed, `--queues` if its run had queues, and a
/// reason.
fn regressions(has_queues: bool) -> impl Iterator<Item = u64> {
    let lines = REGRESSIONS.lines().filter(move |line| line.contains("--queues") == has_queues);
    lines.filter_map(|line| line.split_whitespace().next()?.parse().ok())
}

fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>, String> {
    let error = || format!("write FROM..TO, as in 1..5000, not {text}");
    let (from, to) = text.split_once("..").ok_or_else(error)?;
    let number = |text: &str| text.parse::<u64>().map_err(|_| error());
    Ok(number(from)?..=number(to)?)
}
