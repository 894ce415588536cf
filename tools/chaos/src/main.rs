//! `aklight-chaos`: injects faults into a cluster under load, and checks that it loses no data.
//!
//! The command creates a cluster on this host, sends records to it, and causes faults in an order
//! that a random seed determines. Then the command heals the faults, and checks that each broker's
//! records match the replies that clients received. It also compares the brokers' directories with each
//! other. With `--against`, the command only sends records to an existing cluster and checks them, while
//! another tool injects the faults.
//!
//! ```text
//!  producers, client_workload ─records─► brokers ─records, offsets─► consumers, cluster_poller, final_check
//!                                           ▲
//!                                           └── nemesis (kill -9, SIGSTOP, isolation, full disks …)
//!
//!  all clients of the brokers ──observations──► recorder ──► oracle ──► violations
//! ```
//!
//! With `--jobs`, the load is SQL: [`jobs`] kills brokers, jobs servers and workers, and [`sales`] is the test data.
//!
//! The modules: [`brokers`] runs each broker as a [`process`], [`nemesis`] injects faults, and [`disk`] is a small
//! disk. Most clients are those of [`aklight_workloads`], which the simulator runs too; [`context`] is their
//! environment. [`records`] starts the producers and consumers, and [`client_workload`] is a producer that uses
//! AKLight's client library. [`queue`] adds a sender and workers, and [`streams`] changes streams under load. These two
//! are not used with `--against`, because the queue and the streams would remain in the user's cluster.
//! [`cluster_poller`] polls the brokers. [`recorder`] reports what all of them observe to the oracle
//! ([`aklight_oracle`]), which finds lost, changed and duplicated records. [`final_check`] waits until the healed
//! cluster has converged and reads it, and [`report`] prints the events of the run.
//!
//! Everything runs in one thread, because the kernel kills a broker as soon as the thread that started it ends.
//!
//! A seed gives the same faults in the same order, but their timing depends on the host. For runs that can be
//! repeated exactly, use the simulation in `tests/sim`.
#![expect(
    clippy::disallowed_methods,
    reason = "runs real processes in real directories"
)]

mod brokers;
mod client_workload;
mod cluster_poller;
mod connection;
mod context;
mod disk;
mod final_check;
mod jobs;
mod nemesis;
mod process;
mod queue;
mod recorder;
mod records;
mod report;
mod sales;
mod streams;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use aklight_app::file_mode;
use aklight_app::settings::{EXIT_FAILED, EXIT_INTERRUPTED, EXIT_SUCCESS};
use aklight_cli_support::connect::block_on;
use aklight_cli_support::jobs_executable::JobsExecutableArgs;
use aklight_client::parse_brokers;
use aklight_common::clock::{SharedClock, SystemClock};
use aklight_verify::findings::Findings;
use aklight_verify::log_check::{self, CheckStats};
use aklight_workloads::ClientHarness;
use anyhow::{Context, bail};
use clap::Parser;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch::Sender;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::brokers::TestBroker;
use self::cluster_poller::ChaosHttpClient;
use self::context::{ChaosContext, RunStage};
use self::disk::SmallDisk;
use self::nemesis::Nemesis;
use self::recorder::HistoryRecorder;
use self::report::{ChaosReport, Timeline};

/// The pause between two checks of a broker that does not serve clients yet.
const SERVING_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a new cluster may take until it serves clients.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the brokers of an external cluster (`--against`) may take to recover at the end of a run.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// The base size of the small disk that one broker gets for disk-full faults. The actual size is this
/// value plus the space for the producers' records. The base size covers the open log segments and a
/// reserve.
const SMALL_DISK_BYTES: u64 = 256 << 20;

/// The maximum disk space that a record takes. This includes its share of the batch header, which is large in small
/// batches.
const RECORD_BYTES: u64 = 400;

/// Inject faults into an AKLight cluster under load, and check that it loses nothing.
#[derive(Debug, Parser)]
#[command(name = "aklight-chaos", version, max_term_width = 100)]
struct ChaosArgs {
    /// How many brokers to run
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    brokers: u8,
    /// How long to inject faults
    #[arg(long = "duration", default_value = "2m", value_name = "DURATION",
          value_parser = parse_duration_ms)]
    duration_ms: u64,
    /// The seed for the order of the faults [default: another one each time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// The directory for the data, which must not exist yet [default: a new one in /tmp]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// How many records to send per second, all producers together
    #[arg(long, default_value_t = 500, value_name = "N",
          value_parser = clap::value_parser!(u32).range(1..=20_000))]
    records_per_second: u32,
    /// Keep the directory; it is always kept if a problem is found
    #[arg(long)]
    keep: bool,
    /// Load and check these running brokers, without causing any faults
    #[arg(long, value_name = "HOST:PORT,…", value_parser = parse_addresses,
          conflicts_with_all = ["brokers", "dir", "keep"])]
    against: Option<BrokerAddresses>,
    /// Test SQL and jobs: four clients run queries while brokers, jobs servers and workers are killed
    #[arg(long, conflicts_with_all = ["brokers", "against", "records_per_second"])]
    jobs: bool,
    #[command(flatten)]
    program: JobsExecutableArgs,
}

/// A list of broker addresses whose format has been checked.
#[derive(Debug, Clone)]
struct BrokerAddresses(Vec<String>);

fn parse_addresses(list: &str) -> Result<BrokerAddresses, String> {
    parse_brokers(list)
        .map(BrokerAddresses)
        .map_err(|error| error.to_string())
}

fn parse_duration_ms(text: &str) -> Result<u64, &'static str> {
    let ms = humantime::parse_duration(text)
        .ok()
        .and_then(|duration| duration.as_millis().try_into().ok());
    ms.filter(|ms| (600..=86_400_000).contains(ms))
        .ok_or("write a duration from 600ms to 1d")
}

fn main() -> ExitCode {
    run(&aklight_app::settings::parse()).unwrap_or_else(|error| {
        eprintln!("aklight-chaos: {error:#}");
        ExitCode::from(EXIT_FAILED)
    })
}

/// Injects faults, heals them, and checks the cluster.
fn run(args: &ChaosArgs) -> anyhow::Result<ExitCode> {
    let clock = SystemClock::shared();
    let seed = args.seed.unwrap_or_else(|| clock.wall_us() % 1_000_000);
    let chaos = ChaosRun {
        duration_ms: args.duration_ms,
        records_per_second: f64::from(args.records_per_second),
        seed,
        // Each run has a name of its own, so that several runs against one cluster use different topics and clients.
        run_id: format!("{:x}", clock.wall_us()),
        timeline: Timeline::new(clock.clone()),
        clock,
    };

    match &args.against {
        Some(BrokerAddresses(addresses)) => {
            chaos
                .timeline
                .line(&format!("load and checks only, seed {seed}"));
            block_on(chaos.run_external(addresses.clone()))
        }
        None => run_local_cluster(&chaos, args),
    }
}

fn run_local_cluster(chaos: &ChaosRun, args: &ChaosArgs) -> anyhow::Result<ExitCode> {
    let dir = args
        .dir
        .clone()
        .unwrap_or_else(|| format!("/tmp/aklight-chaos-{}", chaos.run_id).into());
    if dir.exists() {
        bail!(
            "{} exists: chaos needs a directory of its own, choose another one",
            dir.display()
        );
    }

    let jobs_program = if args.jobs {
        Some(args.program.find()?)
    } else {
        None
    };
    file_mode::set_private_umask();
    fs::create_dir_all(&dir).with_context(|| format!("{} cannot be created", dir.display()))?;
    let dir = dir.canonicalize()?;
    let count = usize::from(args.brokers);
    let seed = chaos.seed;
    chaos.timeline.line(&format!(
        "{count} brokers, seed {seed}, data in {}",
        dir.display()
    ));

    let rng = SmallRng::seed_from_u64(seed);
    let brokers = brokers::prepare(&dir, count)?;
    let (exit, is_clean) = match jobs_program {
        Some(program) => block_on(jobs::run(chaos, &dir, brokers, &program, rng))?,
        None => run_record_workload(chaos, brokers, rng, args.keep)?,
    };
    if args.keep || !is_clean {
        let path = dir.display();
        chaos.timeline.line(&format!(
            "kept data and logs of the brokers in {path}, seed {seed}"
        ));
    } else {
        fs::remove_dir_all(&dir).with_context(|| format!("{} cannot be removed", dir.display()))?;
    }
    Ok(exit)
}

/// Injects faults under a load of records. Returns the exit code, and whether no error was found.
fn run_record_workload(
    chaos: &ChaosRun,
    brokers: Vec<TestBroker>,
    rng: SmallRng,
    keep: bool,
) -> anyhow::Result<(ExitCode, bool)> {
    let small_disk = mount_small_disk(chaos, &brokers);
    let http = ChaosHttpClient::new()?;
    let clock = chaos.clock.clone();
    let timeline = chaos.timeline.clone();
    let mut nemesis = Nemesis::new(brokers, small_disk, http, clock, timeline, rng);
    let (exit, is_clean) = block_on(chaos.run_with_nemesis(&mut nemesis))?;
    if (keep || !is_clean)
        && let Some(victim) = nemesis.small_disk_broker()
    {
        // The files of the small disk are copied for later inspection, because dropping `nemesis` unmounts it.
        let broker_dir = &nemesis.brokers[victim].dir;
        disk::copy_dir(broker_dir, &broker_dir.with_extension("disk"))
            .with_context(|| format!("{} cannot be copied", broker_dir.display()))?;
    }
    Ok((exit, is_clean))
}

/// Gives the last broker a small disk that can be filled, if this process may mount one.
fn mount_small_disk(chaos: &ChaosRun, brokers: &[TestBroker]) -> Option<(usize, SmallDisk)> {
    let victim = brokers.len().checked_sub(1)?;
    let per_second =
        chaos.records_per_second + queue::RECORDS_PER_SECOND_MAX + streams::RECORDS_PER_SECOND_MAX;
    let records = chaos.duration_ms as f64 / 1000.0 * per_second;
    let bytes = SMALL_DISK_BYTES + records as u64 * RECORD_BYTES;
    match SmallDisk::mount(&brokers[victim].dir, bytes) {
        Ok(disk) => {
            let name = brokers[victim].id;
            let mib = bytes >> 20;
            chaos.timeline.line(&format!(
                "broker{name} has a {mib} MiB disk that is filled at times"
            ));
            Some((victim, disk))
        }
        Err(reason) => {
            chaos
                .timeline
                .line(&format!("the test does not fill a disk: {reason}"));
            None
        }
    }
}

struct ChaosRun {
    clock: SharedClock,
    timeline: Timeline,
    seed: u64,
    run_id: String,
    duration_ms: u64,
    records_per_second: f64,
}

/// The tasks of a run and their shared state. The task that injects faults into the brokers is not included.
struct Workload {
    context: ChaosContext,
    stage: Sender<RunStage>,
    producers: JoinSet<()>,

    background: JoinSet<()>,
}

impl ChaosRun {
    /// Forms a cluster, lets `nemesis` inject faults into it, and checks the results. Returns the exit code, and
    /// whether no error was found.
    async fn run_with_nemesis(&self, nemesis: &mut Nemesis) -> anyhow::Result<(ExitCode, bool)> {
        let mut signals = ShutdownSignals::new()?;
        let formed = tokio::select! {
            formed = nemesis.heal_and_wait(STARTUP_TIMEOUT) => formed,
            exit = signals.next() => return Ok((ExitCode::from(exit), true)),
        };
        if let Err(reason) = formed {
            self.timeline
                .event(&format!("the cluster did not start: {reason}"));
            return Ok((ExitCode::FAILURE, false));
        }

        self.timeline
            .event("the cluster is ready; starting the load");
        let addresses = nemesis
            .brokers
            .iter()
            .map(|broker| broker.line_address.to_string())
            .collect();
        let mut workload = self.start_workload(addresses, ChaosHttpClient::new()?);
        queue::start(&workload.context, &mut workload.producers);

        let recorder = Arc::clone(&workload.context.recorder);
        match streams::set_up(&workload.context).await {
            Ok(()) => {
                workload
                    .producers
                    .spawn(streams::run(workload.context.clone()));
            }
            Err(error) => recorder.record_error(error.to_string()),
        }

        let mut exit = EXIT_SUCCESS;
        let until_ms = self.clock.monotonic_ms() + self.duration_ms;
        tokio::select! {
            result = nemesis.run(until_ms) => result.unwrap_or_else(|reason| {
                self.timeline.event(&reason);
                recorder.record_error(reason);
            }),
            result = signals.next() => exit = result,
        }

        self.timeline.event("repairing all faults");
        let result = async {
            if let Err(reason) = nemesis.heal_and_wait(STARTUP_TIMEOUT).await {
                self.timeline.event(&reason);
                recorder.record_error(reason);
            }
            self.final_check(&mut workload).await
        };
        let replica_records = tokio::select! {
            replica_records = result => replica_records,
            // A signal at this point ends the run without the final checks of the records.
            exit = signals.next() => return Ok((ExitCode::from(exit), true)),
        };

        for broker in &mut nemesis.brokers {
            if let Err(reason) = broker.process.terminate().await {
                recorder.record_error(reason);
            }
            for line in broker.process.panics() {
                recorder.record_error(line);
            }
        }

        self.check_data_dirs(nemesis, &recorder);
        let disk_bytes = nemesis.brokers.iter().map(TestBroker::disk_bytes).collect();
        let report = ChaosReport {
            fault_counts: Some(nemesis.fault_counts),
            replica_records,
            disk_bytes,
        };
        Ok(self.finish(workload, recorder, &report, exit))
    }

    /// Checks that the directories of the brokers are not corrupt and hold the same records.
    fn check_data_dirs(&self, nemesis: &Nemesis, recorder: &HistoryRecorder) {
        let dirs: Vec<_> = nemesis
            .brokers
            .iter()
            .map(|broker| broker.data_dir.clone())
            .collect();
        let mut findings = Findings::default();
        match log_check::check(&dirs, &mut findings) {
            Ok(CheckStats { batches, compared, .. }) => self.timeline.event(&format!(
                "the data directories hold {batches} batches; {compared} entries compared between brokers"
            )),
            Err(error) => recorder.record_error(format!("the data directories cannot be checked: {error:#}")),
        }

        for line in findings.lines() {
            recorder.record_error(line);
        }
    }

    /// Sends records to an external cluster (`--against`) and checks it. This command causes no faults in that cluster.
    async fn run_external(&self, addresses: Vec<String>) -> anyhow::Result<ExitCode> {
        let mut signals = ShutdownSignals::new()?;
        if let Err(reason) = self.wait_until_serving(&addresses, STARTUP_TIMEOUT).await {
            bail!("{reason}: every broker must serve before the load begins");
        }

        self.timeline
            .event("the cluster is ready; starting the load");
        let mut workload = self.start_workload(addresses.clone(), ChaosHttpClient::new()?);
        let recorder = Arc::clone(&workload.context.recorder);
        let mut exit = EXIT_SUCCESS;
        tokio::select! {
            () = sleep(Duration::from_millis(self.duration_ms)) => {}
            result = signals.next() => exit = result,
        }

        self.timeline.event("waiting for every broker to serve");
        let result = async {
            if let Err(reason) = self.wait_until_serving(&addresses, RECOVERY_TIMEOUT).await {
                self.timeline.event(&reason);
                recorder.record_error(reason);
            }
            self.final_check(&mut workload).await
        };
        let replica_records = tokio::select! {
            replica_records = result => replica_records,
            exit = signals.next() => return Ok(ExitCode::from(exit)),
        };
        let report = ChaosReport {
            fault_counts: None,
            replica_records,
            disk_bytes: Vec::new(),
        };
        Ok(self.finish(workload, recorder, &report, exit).0)
    }

    async fn wait_until_serving(
        &self,
        addresses: &[String],
        limit: Duration,
    ) -> Result<(), String> {
        let until_ms = self.clock.monotonic_ms() + limit.as_millis() as u64;
        for address in addresses {
            while let Err(reason) = nemesis::check_serving(address).await {
                if self.clock.monotonic_ms() >= until_ms {
                    return Err(format!("{address} does not serve ({reason})"));
                }
                sleep(SERVING_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Starts the producers, the consumers, and the tasks that observe the brokers.
    fn start_workload(&self, addresses: Vec<String>, http: ChaosHttpClient) -> Workload {
        let (context, stage) = ChaosContext::new(self, addresses, http);
        let mut producers = JoinSet::new();
        records::start_producers(&context, self.records_per_second, &mut producers);

        let mut background = JoinSet::new();
        records::start_consumers(&context, self.records_per_second, &mut background);
        for broker in context.brokers() {
            background.spawn(cluster_poller::poll_end_offsets(context.clone(), broker));
        }
        background.spawn(cluster_poller::poll_leaders(context.clone()));
        Workload {
            context,
            stage,
            producers,
            background,
        }
    }

    /// Waits until the healed cluster has responded to all clients and its brokers agree. Then reads every replica, and
    /// returns how many records each broker holds.
    async fn final_check(&self, workload: &mut Workload) -> Vec<u64> {
        let Workload {
            context,
            stage,
            producers,
            ..
        } = workload;
        final_check::wait_for_convergence(context, stage, producers).await;
        self.timeline
            .event("reading every replica from start to end");
        final_check::read_replicas(context).await
    }

    /// Prints the report. Returns the exit code, and true if the run found no error.
    fn finish(
        &self,
        mut workload: Workload,
        recorder: Arc<HistoryRecorder>,
        report: &ChaosReport,
        exit: u8,
    ) -> (ExitCode, bool) {
        workload.background.abort_all();
        self.timeline.event("checking the history");
        let is_clean = report.print(&self.timeline, &recorder, self.seed);
        let code = if is_clean {
            ExitCode::from(exit)
        } else {
            ExitCode::FAILURE
        };
        (code, is_clean)
    }
}

/// Receives the signals that end a run: Ctrl-C and SIGTERM.
struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl ShutdownSignals {
    fn new() -> anyhow::Result<Self> {
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self {
            interrupt,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal, and returns the exit code with which the program should then end.
    async fn next(&mut self) -> u8 {
        tokio::select! {
            _ = self.interrupt.recv() => EXIT_INTERRUPTED,
            _ = self.terminate.recv() => EXIT_SUCCESS,
        }
    }
}
