//! `aklight chaos`: breaks a cluster on purpose while it is under load, and checks that it loses nothing.
//!
//! The command creates a cluster on this machine, sends records to it, and causes faults in an order
//! that a random seed determines. Then the command repairs the cluster, and checks that each broker's
//! records match the replies that clients received. It also compares the brokers' folders with each
//! other. With `--against`, the command only sends records to an existing cluster and checks them, while
//! somebody else causes the faults.
//!
//! ```text
//!  producers, product ──records──► brokers ──records, offsets, leaders──► consumers, watch, ending
//!                                     ▲
//!                                     └── nemesis (kill -9, SIGSTOP, isolation, full disks …)
//!
//!  all clients of the brokers ──what they observe──► witness ──► oracle ──► violations
//! ```
//!
//! With `--jobs`, the load is SQL: [`jobs`] kills brokers, jobs servers and workers, and [`sales`] is the test data.
//!
//! The modules: [`brokers`] are the [`process`]es, [`nemesis`] breaks them, and [`disk`] is a small disk.
//! [`producers`], [`product`] and [`consumers`] create the load. `product` uses AKLight's client library, and the other
//! two use [`link`] for their connections. [`queue`] adds a sender and workers. It is not used with `--against`,
//! because its queue would remain in the user's cluster. [`watch`] observes the brokers. [`witness`] reports what all
//! of them observe to the oracle ([`aklight_oracle`]), which finds lost, changed and repeated records. [`ending`] waits
//! until the repaired cluster has settled and reads it, and [`story`] prints the events of the run.
//!
//! Everything runs in one thread, because the kernel kills a broker as soon as the thread that started it ends.
//!
//! A seed gives the same faults in the same order, but their timing depends on the machine. For runs that can be
//! repeated exactly, use the simulation in `sim/`.

mod brokers;
mod consumers;
mod course;
mod disk;
mod ending;
mod jobs;
mod link;
mod nemesis;
mod process;
mod producers;
mod product;
mod queue;
mod report;
mod sales;
mod story;
mod watch;
mod witness;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::client::parse_brokers;
use aklight_common::clock::{SharedClock, SystemClock};
use aklight_common::private;
use aklight_common::settings::{EXIT_DONE, EXIT_INTERRUPTED};
use anyhow::{Context, bail};
use clap::Args;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch::Sender;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::brokers::Broker;
use self::consumers::ConsumerTask;
use self::course::{Course, Stage};
use self::disk::SmallDisk;
use self::ending::Follower;
use self::nemesis::Nemesis;
use self::producers::ProducerTask;
use self::report::Report;
use self::story::Story;
use self::watch::Http;
use self::witness::{Topics, Witness};
use crate::connect::block_on;
use crate::job::program::ProgramArgs;
use crate::verify::Findings;
use crate::verify::folders::{self, Checked};

/// How long a new cluster may take until it serves clients.
const FORMING_MAX: Duration = Duration::from_secs(60);

/// How long the brokers of an external cluster (`--against`) may take to recover at the end of a run.
const AGAINST_ANSWER_MAX_MS: u64 = 180_000;

/// The number of producers of each kind. There are several, so that records of many connections mix in each batch.
const PLAIN_PRODUCERS: u32 = 3;
const ONCE_PRODUCERS: u32 = 2;

/// The base size of the small disk that one broker gets for disk-full faults. The actual size is this
/// value plus the space for the producers' records. The base size covers the open log segments and a
/// reserve.
const SMALL_DISK_BYTES: u64 = 256 << 20;

/// The maximum disk space that a record takes. This includes its share of the batch header, which is large in small
/// batches.
const RECORD_BYTES: u64 = 400;

/// The arguments of `aklight chaos`.
#[derive(Debug, Args)]
pub struct ChaosArgs {
    /// How many brokers to run
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    brokers: u8,
    /// How long to cause faults, in minutes; fractions are allowed
    #[arg(long, default_value_t = 2.0, value_name = "MINUTES", value_parser = minutes)]
    minutes: f64,
    /// The seed for the order of the faults [default: another one each time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// The folder for the data, which must not exist yet [default: a new one in /tmp]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// How many records to send per second, all producers together
    #[arg(long, default_value_t = 500, value_name = "N",
          value_parser = clap::value_parser!(u32).range(1..=20_000))]
    records_per_second: u32,
    /// Keep the folder; it is always kept if a problem is found
    #[arg(long)]
    keep: bool,
    /// Load and check these running brokers, without causing any faults
    #[arg(long, value_name = "HOST:PORT,…", value_parser = addresses,
          conflicts_with_all = ["brokers", "dir", "keep"])]
    against: Option<Addresses>,
    /// Test SQL and jobs: four clients ask while brokers, jobs servers and workers are killed
    #[arg(long, conflicts_with_all = ["brokers", "against", "records_per_second"])]
    jobs: bool,
    #[command(flatten)]
    program: ProgramArgs,
}

/// A list of broker addresses whose format has been checked.
#[derive(Debug, Clone)]
struct Addresses(Vec<String>);

fn addresses(list: &str) -> Result<Addresses, String> {
    parse_brokers(list).map(Addresses).map_err(|error| error.to_string())
}

fn minutes(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(minutes) if (0.01..=1440.0).contains(&minutes) => Ok(minutes),
        _ => Err("write a number of minutes from 0.01 to 1440".to_owned()),
    }
}

/// Runs the command: breaks the cluster, repairs it, and checks it.
pub fn run(args: &ChaosArgs) -> anyhow::Result<ExitCode> {
    let clock = SystemClock::shared();
    let seed = args.seed.unwrap_or_else(|| clock.wall_us() % 1_000_000);
    let chaos = Chaos {
        minutes_ms: (args.minutes * 60_000.0) as u64,
        records_per_second: f64::from(args.records_per_second),
        seed,
        // Each run has a name of its own, so that several runs against one cluster use different topics and clients.
        run: format!("{:x}", clock.wall_us()),
        story: Story::new(clock.clone()),
        clock,
    };
    match &args.against {
        Some(Addresses(addresses)) => {
            chaos.story.line(&format!("load and checks only, seed {seed}"));
            block_on(chaos.against(addresses.clone()))
        }
        None => own_cluster(&chaos, args),
    }
}

fn own_cluster(chaos: &Chaos, args: &ChaosArgs) -> anyhow::Result<ExitCode> {
    let dir =
        args.dir.clone().unwrap_or_else(|| format!("/tmp/aklight-chaos-{}", chaos.run).into());
    if dir.exists() {
        bail!("{} exists: chaos needs a folder of its own, choose another one", dir.display());
    }
    let jobs_program = args.jobs.then(|| args.program.find()).transpose()?;
    private::keep();
    fs::create_dir_all(&dir).with_context(|| format!("{} cannot be created", dir.display()))?;
    let dir = dir.canonicalize()?;
    let (count, seed) = (usize::from(args.brokers), chaos.seed);
    chaos.story.line(&format!("{count} brokers, seed {seed}, data in {}", dir.display()));
    let rng = SmallRng::seed_from_u64(seed);
    let brokers = brokers::prepare(&dir, count)?;
    let (exit, is_clean) = match jobs_program {
        Some(program) => block_on(jobs::run(chaos, &dir, brokers, &program, rng))?,
        None => with_records(chaos, brokers, rng, args.keep)?,
    };
    if args.keep || !is_clean {
        let folder = dir.display();
        chaos.story.line(&format!("kept data and logs of the brokers in {folder}, seed {seed}"));
    } else {
        fs::remove_dir_all(&dir).with_context(|| format!("{} cannot be removed", dir.display()))?;
    }
    Ok(exit)
}

/// Breaks the brokers under a load of records. Returns the exit code, and whether no error was found.
fn with_records(
    chaos: &Chaos,
    brokers: Vec<Broker>,
    rng: SmallRng,
    keep: bool,
) -> anyhow::Result<(ExitCode, bool)> {
    let small = small_disk(chaos, &brokers);
    let (http, clock, story) = (Http::new()?, chaos.clock.clone(), chaos.story.clone());
    let mut nemesis = Nemesis::new(brokers, small, http, clock, story, rng);
    let (exit, is_clean) = block_on(chaos.with_nemesis(&mut nemesis))?;
    if let Some(victim) = nemesis.small_victim().filter(|_| keep || !is_clean) {
        // The files of the small disk are copied for later inspection, because dropping `nemesis` unmounts it.
        let home = &nemesis.brokers[victim].home;
        disk::copy(home, &home.with_extension("disk"))
            .with_context(|| format!("{} cannot be copied", home.display()))?;
    }
    Ok((exit, is_clean))
}

/// Gives the last broker a small disk that can be filled, if this process may mount one.
fn small_disk(chaos: &Chaos, brokers: &[Broker]) -> Option<(usize, SmallDisk)> {
    let victim = brokers.len().checked_sub(1)?;
    let per_second = chaos.records_per_second + queue::RECORDS_PER_SECOND_MAX;
    let records = chaos.minutes_ms as f64 / 1000.0 * per_second;
    let bytes = SMALL_DISK_BYTES + records as u64 * RECORD_BYTES;
    match SmallDisk::mount(&brokers[victim].home, bytes) {
        Ok(disk) => {
            let (name, mib) = (brokers[victim].id, bytes >> 20);
            chaos.story.line(&format!("broker{name} has a {mib} MiB disk that is filled at times"));
            Some((victim, disk))
        }
        Err(reason) => {
            chaos.story.line(&format!("the test does not fill a disk: {reason}"));
            None
        }
    }
}

struct Chaos {
    clock: SharedClock,
    story: Story,
    seed: u64,
    run: String,
    minutes_ms: u64,
    records_per_second: f64,
}

/// The tasks of a run and their shared state. The task that injects faults into the brokers is not included.
struct Cast {
    course: Course,
    stage: Sender<Stage>,
    producers: JoinSet<()>,
    followers: Vec<Follower>,
    others: JoinSet<()>,
}

impl Chaos {
    /// Forms a cluster, lets `nemesis` inject faults into it, and checks the results. Returns the exit code, and
    /// whether no error was found.
    async fn with_nemesis(&self, nemesis: &mut Nemesis) -> anyhow::Result<(ExitCode, bool)> {
        let mut wishes = Wishes::new()?;
        let formed = async {
            nemesis.heal().await?;
            nemesis.all_answer(FORMING_MAX).await
        };
        let formed = tokio::select! {
            formed = formed => formed,
            exit = wishes.next() => return Ok((ExitCode::from(exit), true)),
        };
        if let Err(reason) = formed {
            self.story.tell(&format!("the cluster did not start: {reason}"));
            return Ok((ExitCode::FAILURE, false));
        }
        self.story.tell("the cluster serves; the load begins");
        let addresses = nemesis.brokers.iter().map(|broker| broker.line.to_string()).collect();
        let mut cast = self.cast(addresses, Http::new()?);
        queue::start(&cast.course, &mut cast.producers);
        let witness = Arc::clone(&cast.course.witness);
        let mut exit = EXIT_DONE;
        let until_ms = self.clock.monotonic_ms() + self.minutes_ms;
        tokio::select! {
            ended = nemesis.run(until_ms) => ended.unwrap_or_else(|reason| {
                self.story.tell(&reason);
                witness.wrong(reason);
            }),
            ended = wishes.next() => exit = ended,
        }
        self.story.tell("repairing all faults");
        let ended = async {
            let healed = async {
                nemesis.heal().await?;
                nemesis.all_answer(FORMING_MAX).await
            };
            if let Err(reason) = healed.await {
                self.story.tell(&reason);
                witness.wrong(reason);
            }
            self.end(&mut cast).await
        };
        let copies = tokio::select! {
            copies = ended => copies,
            // A signal at this point ends the run without the final checks of the records.
            exit = wishes.next() => return Ok((ExitCode::from(exit), true)),
        };
        for broker in &mut nemesis.brokers {
            if let Err(reason) = broker.process.end().await {
                witness.wrong(reason);
            }
            broker.process.panics().into_iter().for_each(|line| witness.wrong(line));
        }
        self.check_folders(nemesis, &witness);
        let disk_bytes = nemesis.brokers.iter().map(Broker::disk_bytes).collect();
        let report = Report { broken: Some(nemesis.broken), copies, disk_bytes };
        Ok(self.close(cast, witness, &report, exit))
    }

    /// Checks that the folders of the brokers are undamaged and hold the same records.
    fn check_folders(&self, nemesis: &Nemesis, witness: &Witness) {
        let dirs: Vec<_> = nemesis.brokers.iter().map(|broker| broker.data.clone()).collect();
        let mut findings = Findings::default();
        match folders::check(&dirs, &mut findings) {
            Ok(Checked { batches, compared, .. }) => self.story.tell(&format!(
                "the folders hold {batches} batches; {compared} entries compared between brokers"
            )),
            Err(error) => witness.wrong(format!("the folders cannot be checked: {error:#}")),
        }
        findings.lines().for_each(|line| witness.wrong(line));
    }

    /// Sends records to an external cluster (`--against`) and checks it. This command causes no faults in that cluster.
    async fn against(&self, addresses: Vec<String>) -> anyhow::Result<ExitCode> {
        let mut wishes = Wishes::new()?;
        if let Err(reason) = self.all_serve(&addresses, FORMING_MAX.as_millis() as u64).await {
            bail!("{reason}: every broker must serve before the load begins");
        }
        self.story.tell("the cluster serves; the load begins");
        let mut cast = self.cast(addresses.clone(), Http::new()?);
        let witness = Arc::clone(&cast.course.witness);
        let mut exit = EXIT_DONE;
        tokio::select! {
            () = sleep(Duration::from_millis(self.minutes_ms)) => {}
            ended = wishes.next() => exit = ended,
        }
        self.story.tell("waiting for every broker to serve");
        let ended = async {
            if let Err(reason) = self.all_serve(&addresses, AGAINST_ANSWER_MAX_MS).await {
                self.story.tell(&reason);
                witness.wrong(reason);
            }
            self.end(&mut cast).await
        };
        let copies = tokio::select! {
            copies = ended => copies,
            exit = wishes.next() => return Ok(ExitCode::from(exit)),
        };
        let report = Report { broken: None, copies, disk_bytes: Vec::new() };
        Ok(self.close(cast, witness, &report, exit).0)
    }

    async fn all_serve(&self, addresses: &[String], limit_ms: u64) -> Result<(), String> {
        let until_ms = self.clock.monotonic_ms() + limit_ms;
        for address in addresses {
            while let Err(reason) = nemesis::serves(address, &self.clock).await {
                if self.clock.monotonic_ms() >= until_ms {
                    return Err(format!("{address} does not serve ({reason})"));
                }
                sleep(Duration::from_millis(200)).await;
            }
        }
        Ok(())
    }

    /// Starts the producers, the consumers, and the tasks that observe the brokers.
    fn cast(&self, addresses: Vec<String>, http: Http) -> Cast {
        let count = addresses.len();
        let witness = Arc::new(Witness::new(&self.run, self.clock.clone()));
        let (course, stage) =
            Course::new(addresses, witness, self.clock.clone(), &self.run, self.seed);
        let (mut producers, mut others) = (JoinSet::new(), JoinSet::new());
        let rate = self.records_per_second / f64::from(PLAIN_PRODUCERS + ONCE_PRODUCERS + 1);
        for number in 0..PLAIN_PRODUCERS + ONCE_PRODUCERS {
            let once = number >= PLAIN_PRODUCERS;
            producers.spawn(ProducerTask::new(course.clone(), number, once, rate).run());
        }
        let number = PLAIN_PRODUCERS + ONCE_PRODUCERS;
        producers.spawn(product::run(course.clone(), number, rate));
        let mut followers = Vec::new();
        // One consumer acknowledges records soon after it receives them, and the other two wait longer.
        let habits =
            [(Topics::All, 200..800), (Topics::Even, 1_000..4_000), (Topics::Odd, 500..6_000)];
        for (number, (topics, acks_every_ms)) in (1..).zip(habits) {
            let (task, reached) = ConsumerTask::new(course.clone(), number, topics, acks_every_ms);
            others.spawn(task.run());
            followers.push((topics, reached));
        }
        for number in 0..count {
            others.spawn(watch::ends(course.clone(), number));
        }
        others.spawn(watch::leaders(course.clone(), self.story.clone(), http));
        Cast { course, stage, producers, followers, others }
    }

    /// Waits until the repaired cluster has answered all clients and its brokers agree. Then reads each broker's copy
    /// of the records, and returns how many records each broker holds.
    async fn end(&self, cast: &mut Cast) -> Vec<u64> {
        let Cast { course, stage, producers, followers, .. } = cast;
        ending::settle(course, stage, producers, followers, &self.story).await;
        self.story.tell("reading every broker's copy from start to end");
        ending::read_copies(course).await
    }

    /// Prints the report. Returns the exit code, and true if the run found no error.
    fn close(
        &self,
        mut cast: Cast,
        witness: Arc<Witness>,
        report: &Report,
        exit: u8,
    ) -> (ExitCode, bool) {
        cast.others.abort_all();
        self.story.tell("judging");
        let is_clean = report.tell(&self.story, &witness, self.seed);
        (if is_clean { ExitCode::from(exit) } else { ExitCode::FAILURE }, is_clean)
    }
}

/// Receives the signals that end a run: Ctrl-C and SIGTERM.
struct Wishes {
    interrupt: Signal,
    terminate: Signal,
}

impl Wishes {
    fn new() -> anyhow::Result<Self> {
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { interrupt, terminate: signal(SignalKind::terminate())? })
    }

    /// Waits for the next signal, and returns the exit code with which the program should then end.
    async fn next(&mut self) -> u8 {
        tokio::select! {
            _ = self.interrupt.recv() => EXIT_INTERRUPTED,
            _ = self.terminate.recv() => EXIT_DONE,
        }
    }
}
