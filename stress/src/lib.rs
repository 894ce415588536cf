//! Creates load on a host, so that alerts can be tested.
//!
//! A run lasts a number of seconds. It keeps every core busy with one thread (`cpu_load`), keeps blocks of memory
//! resident (`memory_load`), or does both. `spike` alternates between load and idle phases. All threads share one run
//! state (`control`). A CPU thread checks it after each round of computation, and the memory thread after each block.
//! The run ends when the time is over or a signal arrives. The summary reports what the kernel measured
//! (`host_resources`), not what was intended.
//!
//! Invariant: when [`run`] returns, no CPU thread runs and no block is allocated, however the run ended. The command
//! puts no load on disks and networks, because that would wear out the disks or disturb other users.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests use real files and time")
)]

mod control;
mod cpu_load;
mod host_resources;
mod memory_load;
mod progress;

use std::io::Write;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use aklight_app::settings::{EXIT_FAILED, EXIT_INTERRUPTED, EXIT_SUCCESS, with_default_unit};
use aklight_common::clock::{Clock, SystemClock};
use anyhow::{Context, bail};
use bytesize::ByteSize;
use clap::{Args, Subcommand};

use crate::control::{CpuPhase, RunControl, StopReason};
use crate::host_resources::MIB;
use crate::memory_load::MemoryLoad;
use crate::progress::Progress;

/// The maximum length of a run in seconds: one day. To load the host for longer, start a new run each day.
const SECONDS_MAX: u64 = 86_400;

/// The maximum amount of memory in MiB: 1 TiB. A larger number is most likely a typo.
const MIB_MAX: u64 = 1 << 20;

/// The default amount of memory in MiB. It is large enough to be visible in every chart and small enough for a small
/// container.
const MIB_DEFAULT: u64 = 256;

/// The length in seconds of a burst of load, and of the pause after it. The default alert rules fire when a threshold
/// is exceeded for five seconds. This value is twice as long, so that each burst fires the alert and each pause
/// resolves it.
const BURST_SECONDS: u64 = 10;

/// How often a run checks whether its time is over. This is also the accuracy of the progress shown.
const TICK: Duration = Duration::from_millis(100);

/// What to load, and how long.
#[derive(Debug, Clone, Args)]
pub struct StressArgs {
    #[command(subcommand)]
    load: LoadCommand,
}

#[derive(Debug, Clone, Subcommand)]
enum LoadCommand {
    /// Load all cores
    Cpu {
        #[command(flatten)]
        time: DurationArg,
    },
    /// Fill memory and keep it
    Memory {
        #[command(flatten)]
        time: DurationArg,
        #[command(flatten)]
        size: SizeArg,
    },
    /// Load all cores and fill memory
    Both {
        #[command(flatten)]
        time: DurationArg,
        #[command(flatten)]
        size: SizeArg,
    },
    /// Load all cores in bursts of ten seconds, with pauses of the same length
    Spike {
        #[command(flatten)]
        time: DurationArg,
    },
}

#[derive(Debug, Clone, Args)]
struct DurationArg {
    /// How long, as in 30s or 5m; a number means seconds
    #[arg(value_name = "DURATION", value_parser = parse_seconds)]
    seconds: u64,
}

#[derive(Debug, Clone, Args)]
struct SizeArg {
    /// How much memory, as in 512MiB or 2GiB; a number means MiB
    #[arg(value_name = "SIZE", default_value_t = MIB_DEFAULT, value_parser = parse_mib)]
    mib: u64,
}

fn parse_seconds(text: &str) -> Result<u64, &'static str> {
    humantime::parse_duration(&with_default_unit(text, "s"))
        .ok()
        .filter(|duration| duration.subsec_nanos() == 0)
        .map(|duration| duration.as_secs())
        .filter(|seconds| (1..=SECONDS_MAX).contains(seconds))
        .ok_or("write whole seconds from 1s to 1d")
}

fn parse_mib(text: &str) -> Result<u64, &'static str> {
    with_default_unit(text, "MiB")
        .parse()
        .ok()
        .map(|size: ByteSize| size.0 / MIB)
        .filter(|mib| (1..=MIB_MAX).contains(mib))
        .ok_or("write a size from 1MiB to 1TiB")
}

/// The load to create, as the command line describes it.
#[derive(Debug, Clone, Copy)]
struct LoadPlan {
    seconds: u64,
    cores: usize,
    mib: u64,
    bursts: bool,
}

impl LoadPlan {
    fn new(load: &LoadCommand) -> Self {
        let all_cores = host_resources::cores();
        let (seconds, cores, mib, bursts) = match load {
            LoadCommand::Cpu { time } => (time.seconds, all_cores, 0, false),
            LoadCommand::Memory { time, size } => (time.seconds, 0, size.mib, false),
            LoadCommand::Both { time, size } => (time.seconds, all_cores, size.mib, false),
            LoadCommand::Spike { time } => (time.seconds, all_cores, 0, true),
        };
        Self {
            seconds,
            cores,
            mib,
            bursts,
        }
    }

    /// Returns whether the threads that load the CPU are busy or idle after `elapsed_ms` milliseconds.
    fn phase(&self, elapsed_ms: u64) -> CpuPhase {
        let phase_index = elapsed_ms / 1000 / BURST_SECONDS;
        if self.bursts && phase_index % 2 == 1 {
            CpuPhase::Idle
        } else {
            CpuPhase::Busy
        }
    }
}

/// Loads the host as requested, shows the progress and prints a summary at the end.
///
/// # Errors
/// When less memory is available than requested.
pub fn run(args: StressArgs) -> anyhow::Result<ExitCode> {
    let plan = LoadPlan::new(&args.load);
    let available = host_resources::memory_available();
    if plan.mib > available / MIB {
        bail!(
            "{} MiB were requested, but only {} MiB are available",
            plan.mib,
            available / MIB
        );
    }

    let control = RunControl::shared();
    control::stop_on_signals(&control).context("cannot wait for signals")?;
    let clock = SystemClock::new();
    let cpu_before = host_resources::cpu_seconds();
    let memory = MemoryLoad::new(plan.mib);

    let (reason, result) = thread::scope(|scope| {
        for _ in 0..plan.cores {
            scope.spawn(|| cpu_load::burn(&control));
        }
        let memory_thread = scope.spawn(|| {
            let result = memory.keep_resident(&control);
            if result.is_err() {
                control.stop(StopReason::Failed);
            }
            result
        });
        let reason = run_phases(&plan, &control, &clock, &memory);
        (reason, memory_thread.join())
    });
    match result {
        Ok(result) => result?,
        Err(_) => bail!("the memory thread ended unexpectedly"),
    }

    let touched = memory.touched_mib();
    drop(memory);
    let seconds = clock.monotonic_ms() as f64 / 1000.0;
    print_summary(
        &plan,
        reason,
        seconds,
        host_resources::cpu_seconds() - cpu_before,
        touched,
    );
    Ok(ExitCode::from(match reason {
        StopReason::Completed | StopReason::Terminated => EXIT_SUCCESS,
        StopReason::Interrupted => EXIT_INTERRUPTED,
        StopReason::Failed => EXIT_FAILED,
    }))
}

/// Switches the CPU load on and off until the time is over or something else ends the run.
fn run_phases(
    plan: &LoadPlan,
    control: &RunControl,
    clock: &SystemClock,
    memory: &MemoryLoad,
) -> StopReason {
    let mut progress = Progress::new(plan.seconds);
    loop {
        let elapsed_ms = clock.monotonic_ms();
        if elapsed_ms >= plan.seconds * 1000 {
            control.stop(StopReason::Completed);
        } else {
            control.set_phase(plan.phase(elapsed_ms));
        }
        progress.show(elapsed_ms, memory.touched_mib());
        if let Some(reason) = control.wait_for_stop(TICK) {
            progress.finish();
            return reason;
        }
    }
}

fn print_summary(
    plan: &LoadPlan,
    reason: StopReason,
    seconds: f64,
    cpu_seconds: f64,
    touched: u64,
) {
    let reason = match reason {
        StopReason::Completed => "done",
        StopReason::Interrupted => "interrupted",
        StopReason::Terminated => "terminated",
        StopReason::Failed => "failed",
    };
    let text = format!(
        "stress        {reason}\n\
         seconds       {seconds:.1}\n\
         cores         {}\n\
         CPU seconds   {cpu_seconds:.1} ({:.0} % of one CPU)\n\
         MiB touched   {touched}\n\
         MiB peak RSS  {}\n",
        plan.cores,
        100.0 * cpu_seconds / seconds,
        host_resources::peak_rss() / MIB,
    );
    // A failed write is ignored, because the run has succeeded even if no program reads the summary.
    let _ = std::io::stdout().write_all(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_spike_alternates_between_busy_and_idle() {
        let steady = LoadPlan {
            seconds: 60,
            cores: 1,
            mib: 0,
            bursts: false,
        };
        let spike = LoadPlan {
            bursts: true,
            ..steady
        };
        let phases = |plan: &LoadPlan| [0, 9_999, 10_000, 19_999, 20_000].map(|ms| plan.phase(ms));
        use CpuPhase::{Busy, Idle};

        assert_eq!(phases(&steady), [Busy; 5]);
        assert_eq!(phases(&spike), [Busy, Busy, Idle, Idle, Busy]);
    }
}
