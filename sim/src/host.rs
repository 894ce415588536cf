//! A machine with one broker: its disk, its clock and its runtime. It can lose power, be killed, be stopped, and be
//! switched on again.
//!
//! A broker's runtime is a separate tokio runtime with paused time, on the only thread of the simulation. Dropping the
//! runtime has the effect of `kill -9`: every task ends at the point where it waits. The contents of the disk after the
//! crash are determined before the runtime is dropped ([`MemoryDisk::crash`] or [`MemoryDisk::kill`]), so writes that
//! happen while the tasks are dropped do not reach the disk.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;

use aklight_auth::{Attempt, Credential, Gate, GateConfig};
use aklight_broker::config::Limits;
use aklight_broker::doors::kafka::KafkaDoor;
use aklight_broker::doors::line::LineDoor;
use aklight_broker::doors::mqtt::MqttDoor;
use aklight_common::BrokerId;
use aklight_common::clock::SharedClock;
use aklight_log::disk::MemoryDisk;
use aklight_log::{Fsync, LogOptions, Retention};
use aklight_store::transport::{Peer, PeerHandler};
use aklight_store::{
    Access, Addresses, ClusterView, Door, Ending, Environment, Faults, Node, Opened, StoreConfig,
    Telemetry,
};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::time::{Duration, Instant};

use crate::clock::SimClock;
use crate::dice::Dice;
use crate::disk::{Pace, SimDisk};
use crate::gates::{Doors, Gates};
use crate::network::Net;
use crate::plants::Plants;
use crate::trace::Trace;

/// Returns an anonymous handle to a broker's store. The simulation uses it for its own requests, which do not come from
/// a simulated client.
fn somebody(node: &Node) -> Access {
    let attempt =
        Attempt { credential: Credential::None, from: IpAddr::V4(Ipv4Addr::LOCALHOST), action: "" };
    node.store().access(node.store().gate().admit(&attempt).expect("simulated brokers are open"))
}

/// The number of partitions in a simulated cluster: the default of a cluster.
pub const PARTITIONS: u32 = 2;

/// Returns the options of the logs. Segments are small, so that even a short run creates many segments. Little
/// space is preallocated, because the simulated disk copies this space at each crash.
fn log_options(site: &Site) -> LogOptions {
    LogOptions {
        fsync: site.fsync,
        // Retention deletes only whole segments. So with a short retention, a segment must fill within about a second.
        segment_bytes: if site.keep_us < KEEP_US { 8 << 10 } else { 32 << 10 },
        preallocate_bytes: 8 << 10,
        tail_cache_bytes: 16 << 10,
        reserve_bytes: 64 << 10,
        ..LogOptions::default()
    }
}

/// The limits for clients of a simulated broker.
const LIMITS: Limits =
    Limits { line_bytes_max: 64 << 10, connections_max: 64, stalled_max: Duration::from_secs(30) };

/// How long brokers keep records: a day, in microseconds. A simulation lasts only minutes, so a broker must
/// never delete a record, even if its clock is wrong.
pub const KEEP_US: u64 = 24 * 3600 * 1_000_000;

/// How long brokers keep records in a run with queues, in microseconds. The short time tests two cases: retention
/// deletes the records of unfinished messages, and a broker needs a snapshot after a few seconds of downtime.
pub const KEEP_BRIEFLY_US: u64 = 1_000_000;

/// How long a broker that failed to start waits before the next attempt, in microseconds.
const RETRY_US: u64 = 2_000_000;

/// The parts that all machines of a simulation share.
#[derive(Clone)]
pub struct Site {
    /// The seed of the run, which determines all random numbers.
    pub seed: u64,
    /// The trace of the run, in which events are recorded.
    pub trace: Trace,
    /// The network between the brokers.
    pub net: Net,
    /// The ports that clients connect to.
    pub gates: Gates,
    /// The deliberate bugs that this run includes.
    pub plants: Plants,
    /// When brokers sync their logs to disk. If they acknowledge records before syncing, the simulation never cuts the
    /// power or damages a disk, because the records are then only guaranteed to survive `kill -9`.
    pub fsync: Fsync,
    /// How long brokers keep records, in microseconds.
    pub keep_us: u64,
}

/// The state of the broker on a machine that is on.
enum Outcome {
    Starting,
    Serving(Box<Node>),
    Failed(String),
    Ending,
    Ended,
}

/// A machine that is on.
struct Running {
    runtime: Runtime,
    began: Instant,
    began_us: u64,
    life: u32,
    node: Arc<Mutex<Outcome>>,
    lets_clients_in: bool,
}

/// A machine with one broker.
pub struct Host {
    site: Site,
    /// The broker's id.
    pub id: u64,
    peers: Vec<Peer>,
    disk: MemoryDisk,
    backup: Option<MemoryDisk>,
    clock: Arc<SimClock>,
    /// The speed of the machine's disk.
    pub pace: Pace,
    running: Option<Running>,
    /// Whether the broker is stopped, as by SIGSTOP.
    pub is_stopped: bool,
    /// Whether the machine was taken out of service, so that it is not switched on again.
    pub is_scrapped: bool,
    /// The last reason why the broker failed to start, if it ever did.
    pub refusal: Option<String>,
    /// Whether the machine lost power and its broker has not served clients since. In this state, the broker may not
    /// notice if a log loses its last entries. The reason is that the broker relies on the file `committed` to detect
    /// such a loss, and that file may be out of date after a power loss.
    pub has_old_notes: bool,
    /// The number of crashes so far. It makes the random effects of each crash different.
    crashes: u64,
    /// The simulated time at which the machine starts again by itself.
    again_at_us: Option<u64>,
}

/// Returns a broker's id together with the address at which other brokers reach it.
#[must_use]
pub fn peer(id: u64) -> Peer {
    Peer { id: BrokerId(id), address: format!("broker{id}:7090") }
}

fn kafka_addresses(id: u64) -> Vec<String> {
    vec![format!("broker{id}:9092")]
}

/// How a machine goes down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Down {
    /// The machine loses power. Data that was not synced may be lost.
    Power,
    /// The process ends as by `kill -9`. The operating system still writes the data that the process gave it.
    Kill,
}

impl Host {
    /// Returns a machine with an empty disk, switched off.
    #[must_use]
    pub fn new(site: Site, id: u64, peers: Vec<Peer>) -> Self {
        let clock = SimClock::new(site.trace.clone());
        let pace = Pace::new(site.seed, id);
        Self {
            site,
            id,
            peers,
            disk: MemoryDisk::new(),
            backup: None,
            clock,
            pace,
            running: None,
            is_stopped: false,
            is_scrapped: false,
            refusal: None,
            has_old_notes: false,
            crashes: 0,
            again_at_us: None,
        }
    }

    /// Returns the machine's disk, so that it can be filled or damaged.
    #[must_use]
    pub const fn disk(&self) -> &MemoryDisk {
        &self.disk
    }

    /// Returns the machine's clock.
    #[must_use]
    pub fn clock(&self) -> &SimClock {
        &self.clock
    }

    /// Whether the machine is on.
    #[must_use]
    pub const fn is_up(&self) -> bool {
        self.running.is_some()
    }

    /// Switches the machine on.
    ///
    /// # Errors
    /// When there is no memory for a runtime.
    pub fn start(&mut self) -> std::io::Result<()> {
        self.again_at_us = None;
        if self.is_up() || self.is_scrapped {
            return Ok(());
        }
        let site = &self.site;
        site.trace.note("start", &[self.id]);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build()?;
        let began = runtime.block_on(async { Instant::now() });
        let clock: SharedClock = self.clock.clone();
        let disk = SimDisk::new(self.disk.clone(), self.id, site.trace.clone(), site.plants);
        let (logs, pace, of_logs) = (disk.clone(), self.pace.clone(), clock.clone());
        let environment = Environment {
            clock: clock.clone(),
            disk: Arc::new(disk),
            open_log: Arc::new(move |dir, options| {
                logs.open_log(dir, options, of_logs.clone(), &pace)
            }),
            transport: site.net.transport(self.id),
            gate: Gate::new(GateConfig::OPEN, clock.clone()),
        };
        let door = Arc::new(Door::new(BrokerId(self.id), Arc::new(Faults::new(false))));
        let handler: Arc<dyn PeerHandler> = Arc::new(Opened(door.clone()));
        let life = site.net.join(self.id, runtime.handle().clone(), handler);
        let addresses = Addresses {
            client: format!("broker{}:7000", self.id),
            http: format!("broker{}:7070", self.id),
            kafka: kafka_addresses(self.id),
        };
        let config = self.config();
        let node = Arc::new(Mutex::new(Outcome::Starting));
        let slot = node.clone();
        runtime.spawn(async move {
            let telemetry = Telemetry::new(clock);
            let started = Node::start(config, addresses, environment, door, telemetry).await;
            *slot.lock() = match started {
                Ok(node) => Outcome::Serving(Box::new(node)),
                Err(error) => Outcome::Failed(error.to_string()),
            };
        });
        self.is_stopped = false;
        let began_us = site.trace.now_us();
        self.running =
            Some(Running { runtime, began, began_us, life, node, lets_clients_in: false });
        Ok(())
    }

    fn config(&self) -> StoreConfig {
        let age_us = if self.site.plants.hasty_retention { 1_000_000 } else { self.site.keep_us };
        StoreConfig {
            broker: BrokerId(self.id),
            data_dir: PathBuf::from("/data"),
            peers: self.peers.clone(),
            partitions: Some(PARTITIONS),
            log: log_options(&self.site),
            compresses: true,
            retention: Retention { bytes: None, age_us: Some(age_us) },
            consumer_expiry: None,
            disk_bytes: None,
            inflight_bytes_max: 4 << 20,
        }
    }

    /// Runs the machine's broker up to the current simulated time.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::start`].
    pub fn step(&mut self) -> std::io::Result<()> {
        if !self.is_up() && self.again_at_us.is_some_and(|at| at <= self.site.trace.now_us()) {
            self.start()?;
        }
        self.live();
        Ok(())
    }

    fn live(&mut self) {
        let Some(running) = &mut self.running else { return };
        if self.is_stopped {
            return;
        }
        let now_us = self.site.trace.now_us();
        let until = running.began + Duration::from_micros(now_us - running.began_us);
        running.runtime.block_on(async {
            tokio::time::sleep_until(until).await;
        });
        let outcome = running.node.lock();
        match &*outcome {
            Outcome::Serving(node) if !running.lets_clients_in => {
                running.lets_clients_in = true;
                self.has_old_notes = false;
                self.site.trace.note("serves", &[self.id]);
                let runtime = running.runtime.handle().clone();
                let doors = Doors {
                    line: LineDoor::new(node.store().clone(), LIMITS, self.clock.clone()),
                    kafka: KafkaDoor::new(node.store().clone(), LIMITS, kafka_addresses(self.id)),
                    mqtt: MqttDoor::new(node.store().clone(), LIMITS, 0),
                };
                self.site.gates.open(self.id, running.life, runtime, doors);
            }
            Outcome::Serving(node) if node.store().ending().borrow().is_some() => {
                let ending = *node.store().ending().borrow();
                self.site.trace.note("ends by itself", &[self.id]);
                drop(outcome);
                self.end();
                // The broker has stopped by itself. Like a real broker, it restarts if it stopped to repair a log
                // (`Renew`), but not if it was removed from the cluster.
                self.again_at_us = (ending == Some(Ending::Renew)).then_some(now_us);
            }
            Outcome::Failed(why) => {
                self.site.trace.tell(format_args!("broker {} does not start: {why}", self.id));
                self.refusal = Some(why.clone());
                drop(outcome);
                self.crash(Down::Kill);
                // Start the broker again after a delay, as a service manager would.
                self.again_at_us = Some(now_us + RETRY_US);
            }
            Outcome::Ended => {
                let again_at_us = self.again_at_us;
                drop(outcome);
                self.crash(Down::Kill);
                self.again_at_us = again_at_us;
            }
            _ => {}
        }
    }

    /// Lets the broker continue after [`Self::stop`]. All timers that should have fired in the meantime fire at once.
    pub fn resume(&mut self) {
        self.is_stopped = false;
        self.site.net.stop(self.id, false);
        let Some(running) = &mut self.running else { return };
        let now_us = self.site.trace.now_us();
        let until = running.began + Duration::from_micros(now_us - running.began_us);
        running.runtime.block_on(async {
            let behind = until.saturating_duration_since(Instant::now());
            tokio::time::advance(behind).await;
        });
    }

    /// Stops the machine's broker, as SIGSTOP does.
    pub fn stop(&mut self) {
        self.is_stopped = true;
        self.site.net.stop(self.id, true);
    }

    /// Crashes the machine.
    pub fn crash(&mut self, down: Down) {
        let Some(running) = self.running.take() else { return };
        self.again_at_us = None;
        self.crashes += 1;
        let down = if self.site.fsync == Fsync::Always { down } else { Down::Kill };
        self.has_old_notes |= down == Down::Power;
        self.site.trace.note("crash", &[self.id, u64::from(down == Down::Power)]);
        let dice = crate::dice::mixed(self.site.seed ^ (self.id << 32) ^ self.crashes);
        let after = match down {
            Down::Power => self.disk.crash(dice),
            Down::Kill => self.disk.kill(),
        };
        self.disk = match self.backup.take() {
            Some(backup) if self.site.plants.restored_backup => backup,
            _ => after,
        };
        self.site.gates.close(self.id);
        self.site.net.leave(self.id);
        let Running { runtime, node, .. } = running;
        drop(runtime);
        drop(node);
        self.is_stopped = false;
    }

    /// Makes a backup of the disk. If the run includes the deliberate bug `restored_backup`, the backup replaces the
    /// disk at the next crash.
    pub fn back_up(&mut self) {
        self.backup = Some(self.disk.kill());
    }

    /// Calls a function with the broker, if it is serving.
    pub fn look<T>(&self, into: impl FnOnce(&Node) -> T) -> Option<T> {
        let running = self.running.as_ref()?;
        // Enter the broker's runtime, so that code that reads the clock gets the broker's simulated time.
        let _inside = running.runtime.enter();
        match &*running.node.lock() {
            Outcome::Serving(node) => Some(into(node)),
            _ => None,
        }
    }

    /// Returns the cluster as its broker sees it, or `None` if the broker is not serving.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterView> {
        self.look(|node| somebody(node).cluster())
    }

    /// Whether the machine is still on although its broker was told to shut down.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|running| matches!(*running.node.lock(), Outcome::Ending | Outcome::Ended))
    }

    /// Whether one of the broker's logs has failed, and accepts no more writes until a restart.
    #[must_use]
    pub fn log_failed(&self) -> bool {
        let failed =
            |node: &Node| node.store().status().groups.iter().any(|group| group.failed.is_some());
        self.look(failed).unwrap_or(false)
    }

    /// Whether the machine's broker leads a partition or the metadata.
    #[must_use]
    pub fn leads(&self) -> bool {
        let leads = |node: &Node| node.store().status().groups.iter().any(|g| g.leads);
        self.look(leads).unwrap_or(false)
    }

    /// Breaks all client connections of the machine's broker.
    pub fn reset_clients(&self) {
        self.site.gates.reset(self.id);
    }

    /// Runs a task on the machine's broker in the background. Returns false, and does nothing, if the broker is not
    /// serving.
    pub fn spawn<F>(&self, work: impl FnOnce(Access) -> F) -> bool
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(store) = self.look(somebody) else { return false };
        let Some(running) = &self.running else { return false };
        running.runtime.spawn(work(store));
        true
    }

    /// Damages the machine's disk: flips one bit of a log segment, or cuts off the end of one. The machine must be off.
    pub fn damage(&self, dice: &mut Dice) {
        let files = self.disk.files();
        let segments: Vec<_> = files
            .iter()
            .filter(|(path, bytes)| path.extension().is_some_and(|e| e == "log") && *bytes > 0)
            .collect();
        let Some((path, bytes)) = dice.pick(&segments) else { return };
        let place = usize::try_from(dice.below(*bytes)).unwrap_or(0);
        self.site.trace.note("damage", &[self.id, place as u64]);
        if dice.once_in(4) {
            self.disk.cut(path, place);
        } else {
            self.disk.flip_bit(path, place * 8 + 3);
        }
    }

    /// Shuts the machine's broker down cleanly. The machine goes down when the broker has ended.
    pub fn end(&mut self) {
        let Some(running) = &mut self.running else { return };
        self.site.gates.close(self.id);
        let node = std::mem::replace(&mut *running.node.lock(), Outcome::Ending);
        let slot = running.node.clone();
        match node {
            Outcome::Serving(node) => {
                running.runtime.spawn(async move {
                    node.shutdown().await;
                    *slot.lock() = Outcome::Ended;
                });
            }
            _ => self.crash(Down::Kill),
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.crash(Down::Kill);
    }
}
