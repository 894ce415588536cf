//! `aklight-sim`: runs the simulation with many seeds and reports the errors that each seed finds. It can also run one
//! part of a broker for a tool that counts instructions.

use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use aklight_common::clock::SystemClock;
use aklight_sim::injected_bugs::InjectedBug;
use aklight_sim::microbench::{self, HotPath};
use aklight_sim::runner::{self, SeedBatch};
use aklight_sim::simulation::{self, RunMode, RunSpec, Scenario};
use aklight_sim::{entropy, frozen_clock, watchdog};
use anyhow::{Context as _, ensure};
use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{Parser, ValueEnum as _};

/// The seeds that have failed in the past.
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
    /// Seeds to run, for example 1..5000; the last one is included [default: from 1 on]
    #[arg(long, value_parser = parse_seeds, value_name = "FROM..TO", group = "selection")]
    seeds: Option<RangeInclusive<u64>>,

    /// Run only this seed, in this process
    #[arg(long, group = "selection")]
    seed: Option<u64>,

    /// Run seeds that were not run before
    #[arg(long, group = "selection")]
    random_seeds: bool,

    /// Run the seeds that have failed in the past, each in the mode in which it failed
    #[arg(long, group = "selection", conflicts_with_all = ["RunMode", "inject_bug"])]
    regressions: bool,

    /// Run the selected seeds in every mode
    #[arg(long, requires = "seeds", conflicts_with_all = ["RunMode", "inject_bug"])]
    all_modes: bool,

    /// Run the selected seeds with every scenario
    #[arg(long, requires = "seeds", conflicts_with_all = ["RunMode", "inject_bug", "all_modes"])]
    all_scenarios: bool,

    /// Start no more seeds after this number of minutes
    #[arg(long, conflicts_with = "seed")]
    minutes: Option<f64>,

    /// Inject this bug, or each bug in turn, and run seeds until one finds it; fails if none does
    #[arg(long, value_name = "BUG", value_parser = bug_names())]
    inject_bug: Option<String>,

    #[command(flatten)]
    mode: RunMode,

    /// With --seed: print all events of the run
    #[arg(long, requires = "seed")]
    trace: bool,

    /// With --seed: print the log messages of the brokers
    #[arg(long, requires = "seed")]
    logs: bool,

    /// Number of seeds to run at the same time
    #[arg(long, default_value_t = 2)]
    jobs: usize,

    /// Run one part of a broker instead of a simulation, for tools/bench/scripts/instructions.py
    #[arg(long, value_name = "PATH", group = "selection")]
    microbench: Option<HotPath>,

    /// With --microbench: how many times to run it
    #[arg(long, default_value_t = 1)]
    rounds: u64,
}

impl Args {
    /// Returns the bugs that `--inject-bug` selects.
    fn bugs(&self) -> Vec<InjectedBug> {
        let Some(name) = &self.inject_bug else {
            return Vec::new();
        };
        let bugs = InjectedBug::value_variants().iter().copied();
        bugs.filter(|bug| name == "all" || *name == bug.to_string())
            .collect()
    }

    /// Returns the selected modes.
    fn modes(&self) -> Vec<RunMode> {
        if self.all_modes {
            RunMode::all()
        } else if self.all_scenarios {
            let scenarios = Scenario::value_variants().iter();
            scenarios
                .map(|scenario| RunMode {
                    scenario: Some(*scenario),
                    ..self.mode
                })
                .collect()
        } else {
            vec![self.mode]
        }
    }

    /// Returns a run for each selected seed in each selected mode.
    fn runs(&self, bug: Option<InjectedBug>) -> Vec<RunSpec> {
        let first = if self.random_seeds {
            SystemClock::shared().wall_us()
        } else {
            1
        };
        let seeds = self.seeds.clone().unwrap_or(first..=first + SEEDS_MAX - 1);
        let modes = self.modes();
        seeds
            .flat_map(|seed| modes.iter().map(move |&mode| RunSpec { seed, mode, bug }))
            .collect()
    }
}

fn bug_names() -> PossibleValuesParser {
    let bugs = InjectedBug::value_variants()
        .iter()
        .filter_map(InjectedBug::to_possible_value);
    bugs.chain([PossibleValue::new("all").help("Every bug, one after another")])
        .into()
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
    let Ok(records) = thread.join() else {
        return Ok(ExitCode::from(2));
    };
    println!("records {}", records?);
    Ok(ExitCode::SUCCESS)
}

fn run_one(seed: u64, args: &Args) -> anyhow::Result<ExitCode> {
    let bugs = args.bugs();
    ensure!(
        bugs.len() <= 1,
        "--seed runs one bug; use --seeds with --inject-bug all"
    );

    if args.logs {
        tracing_subscriber::fmt()
            .with_writer(std::io::stderr)
            .with_max_level(tracing::Level::DEBUG)
            .without_time()
            .with_ansi(false)
            .init();
    }

    let panics = record_panics();
    watchdog::start();
    entropy::seed(seed);
    frozen_clock::freeze();
    let spec = RunSpec {
        seed,
        mode: args.mode,
        bug: bugs.first().copied(),
    };
    let verbose = args.trace;

    // The simulation runs in a new thread, because a thread draws the random keys of its hash maps only once. The
    // current thread may have drawn them while it parsed the command line, before the seed was set.
    let thread = std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || simulation::run(spec, verbose))?;
    let Ok(report) = thread.join() else {
        return Ok(ExitCode::from(2));
    };

    let mut report = report?;
    report.violations.extend(panics.try_iter());
    runner::print(&report);
    Ok(if report.violations.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Returns a violation for each later panic. tokio catches the panic of a task, so the run may otherwise end normally.
fn record_panics() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        // The receiver is gone only after the report.
        let _ = sender.send(format!("no task panics: {panic}").replace('\n', " "));
    }));
    receiver
}

/// Runs seeds in child processes, and prints their summary.
fn has_failed_seed(args: &Args, runs: Vec<RunSpec>) -> anyhow::Result<bool> {
    let summary = runner::run(&SeedBatch {
        program: std::env::current_exe()?,
        runs,
        time_max: args
            .minutes
            .map(|minutes| Duration::from_secs_f64(minutes * 60.0)),
        jobs: args.jobs,
        clock: SystemClock::shared(),
    });
    println!("{summary}");
    Ok(!summary.failed.is_empty())
}

fn run_many(args: &Args) -> anyhow::Result<ExitCode> {
    if args.inject_bug.is_none() {
        let runs = if args.regressions {
            regressions()?
        } else {
            args.runs(None)
        };
        return Ok(if has_failed_seed(args, runs)? {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        });
    }

    let mut missed = Vec::new();
    for bug in args.bugs() {
        println!("injected bug {bug}:");
        if !has_failed_seed(args, args.runs(Some(bug)))? {
            missed.push(bug.to_string());
        }
    }

    ensure!(
        missed.is_empty(),
        "no seed found these injected bugs: {}",
        missed.join(", ")
    );
    Ok(ExitCode::SUCCESS)
}

/// Returns the runs in the file `regressions.txt`. Each line has a seed, the flags of its mode, and a comment.
fn regressions() -> anyhow::Result<Vec<RunSpec>> {
    let lines = REGRESSIONS
        .lines()
        .filter_map(|line| line.split('#').next());
    lines
        .filter(|line| !line.trim().is_empty())
        .map(|line| parse_regression(line).with_context(|| format!("regressions.txt: {line}")))
        .collect()
}

fn parse_regression(line: &str) -> anyhow::Result<RunSpec> {
    let words = ["aklight-sim", "--seed"]
        .into_iter()
        .chain(line.split_whitespace());
    let args = Args::try_parse_from(words)?;
    Ok(RunSpec {
        seed: args.seed.context("no seed")?,
        mode: args.mode,
        bug: None,
    })
}

fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>, String> {
    let error = || format!("write FROM..TO, as in 1..5000, not {text}");
    let (from, to) = text.split_once("..").ok_or_else(error)?;
    let number = |text: &str| text.parse::<u64>().map_err(|_| error());
    Some(number(from)?..=number(to)?)
        .filter(|seeds| !seeds.is_empty())
        .ok_or_else(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regression_seeds_run_in_their_own_mode() {
        let runs = regressions().expect("every line is valid");
        let modes = runs
            .iter()
            .filter(|run| run.seed == 182)
            .map(|run| run.mode.queues);
        assert_eq!(modes.collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn all_selects_every_injected_bug() {
        let bugs = |name| Args::parse_from(["aklight-sim", "--inject-bug", name]).bugs();
        assert_eq!(bugs("all"), InjectedBug::value_variants());
        assert_eq!(bugs("lost-vote"), [InjectedBug::LostVote]);
    }
}
