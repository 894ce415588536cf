//! A host with one broker: its disk, its clock and its runtime. It can lose power, be killed, paused or restarted.
//!
//! A broker's runtime is a separate tokio runtime with paused time, on the only thread of the simulation. Dropping the
//! runtime has the effect of `kill -9`: every task ends at the point where it waits. The contents of the disk after the
//! crash are determined before the runtime is dropped ([`MemoryDisk::crash`] or [`MemoryDisk::kill`]), so writes that
//! happen while the tasks are dropped do not reach the disk.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_auth::{AuthConfig, AuthRequest, Authenticator, Credential};
use aklight_common::BrokerId;
use aklight_common::clock::SharedClock;
use aklight_kafka::KafkaServer;
use aklight_line::LineServer;
use aklight_log::disk::{Disk as _, MemoryDisk};
use aklight_log::{Fsync, LogOptions, Retention};
use aklight_mqtt::MqttServer;
use aklight_net::ClientLimits;
use aklight_store::backup::ClusterRestore;
use aklight_store::stats::WritePathCounts;
use aklight_store::transport::{Peer, PeerHandler};
use aklight_store::{
    AdvertisedAddresses, ClusterView, ElectionTimeout, FaultInjector, Node, NodeEnvironment,
    PeerRpcHandler, PlacementConfig, SharedPeerRpcHandler, ShutdownReason, StoreConfig,
    StoreHandle, Telemetry, TieringConfig,
};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::{Duration, Instant};

use crate::clock::SimClock;
use crate::disk::{DiskLatency, SimDisk};
use crate::features::Features;
use crate::injected_bugs::InjectedBug;
use crate::listeners::{ProtocolServers, SimListeners};
use crate::network::SimNetwork;
use crate::object_storage::SimObjectStorage;
use crate::rng::SeededRng;
use crate::trace::Trace;

/// Returns an anonymous handle to a broker's store. The simulation uses it for its own requests, which do not come from
/// a simulated client.
fn anonymous_handle(node: &Node) -> StoreHandle {
    let store = node.store();
    let from = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let request = AuthRequest {
        credential: Credential::None,
        from,
        action: "",
    };
    let principal = store.authenticator().authenticate(&request);
    store.handle(principal.expect("simulated brokers require no authentication"))
}

/// The number of partitions of the stream `default`, as in a cluster with the default settings.
pub const PARTITIONS: u32 = 2;

const DATA_DIR: &str = "/data";

/// Returns the options of the logs. Segments are small, so that even a short run creates many segments. Little
/// space is preallocated, because the simulated disk copies this space at each crash.
fn log_options(sim: &SimContext) -> LogOptions {
    LogOptions {
        fsync: sim.fsync,
        segment_bytes: sim.segment_bytes,
        preallocate_bytes: 8 << 10,
        tail_cache_bytes: 16 << 10,
        reserve_bytes: 64 << 10,
        ..LogOptions::default()
    }
}

/// The limits for clients of a simulated broker.
const LIMITS: ClientLimits = ClientLimits {
    line_bytes_max: 64 << 10,
    connections_max: 64,
    stall_timeout: Duration::from_secs(30),
};

/// How long brokers keep records: a day, in microseconds. A simulation lasts only minutes, so a broker must
/// never delete a record, even if its clock is wrong.
pub const RETENTION_US: u64 = 24 * 3600 * 1_000_000;

/// How long brokers keep records in a run with queues or series, in microseconds. The short time tests two cases:
/// retention moves unfinished messages to the base, and a broker needs a snapshot after a few seconds of downtime.
pub const SHORT_RETENTION_US: u64 = 1_000_000;

/// After this time, the replicas of a dead broker are rebuilt in a run with `--placement`. Many faults last longer.
const REBUILD_DELAY: Duration = Duration::from_secs(3);

/// How long a broker that failed to start waits before the next attempt, in microseconds.
const START_RETRY_US: u64 = 2_000_000;

/// The parts that all hosts of a simulation share.
#[derive(Clone)]
pub struct SimContext {
    pub seed: u64,
    pub trace: Trace,
    pub net: SimNetwork,
    pub listeners: SimListeners,
    pub bug: Option<InjectedBug>,
    /// When brokers sync their logs to disk. If they acknowledge records before syncing, the simulation never cuts the
    /// power or corrupts a disk, because the records are then only guaranteed to survive `kill -9`.
    pub fsync: Fsync,
    /// How long brokers keep records, in microseconds.
    pub retention_us: u64,
    pub segment_bytes: u64,
    pub election_timeout: ElectionTimeout,
    pub features: Features,
    /// The object store, in a run with tiered storage.
    pub objects: Option<SimObjectStorage>,
    /// A broker that advertises no Kafka listener. While it leads the metadata, the others must agree on a coordinator.
    pub broker_without_kafka: Option<u64>,
}

impl SimContext {
    fn kafka_addresses(&self, id: u64) -> Vec<String> {
        let has_listener = self.broker_without_kafka != Some(id);
        has_listener
            .then(|| format!("broker{id}:9092"))
            .into_iter()
            .collect()
    }
}

/// The state of the broker on a running host.
enum BrokerState {
    Starting,
    Serving(Box<Node>),
    Failed(String),
    Stopping,
    Stopped,
}

/// The broker process of a running host.
struct BrokerProcess {
    runtime: Runtime,
    started: Instant,
    started_us: u64,
    incarnation: u32,
    node: Arc<Mutex<BrokerState>>,
    accepts_clients: bool,
}

/// A host with one broker.
pub struct SimHost {
    sim: SimContext,
    /// The broker's id.
    pub id: u64,
    /// The peers that the broker is started with.
    pub peers: Vec<Peer>,
    pub disk: MemoryDisk,
    backup: Option<MemoryDisk>,
    pub clock: Arc<SimClock>,
    pub latency: DiskLatency,
    running: Option<BrokerProcess>,
    /// Whether the broker is paused, as by SIGSTOP.
    pub is_paused: bool,
    /// Whether the host was taken out of service, so that it is not restarted.
    pub is_decommissioned: bool,
    /// The last reason why the broker failed to start, if it ever did.
    pub start_error: Option<String>,
    /// Whether the host lost power and its broker has not served clients since. In this state, the broker may not
    /// notice if a log loses its last entries. The broker relies on the commit hint to detect such a loss, and the hint
    /// may be stale after a power loss.
    pub has_stale_hint: bool,
    /// The number of crashes so far. It makes the random effects of each crash different.
    crashes: u64,
    /// The simulated time at which the host starts again by itself.
    restart_at_us: Option<u64>,
    /// The counts of the write paths, for each broker process that has run on this host.
    pub write_paths: Vec<WritePathCounts>,
}

/// Returns a broker's id together with the address at which other brokers reach it.
pub fn peer(id: u64) -> Peer {
    Peer {
        id: BrokerId(id),
        address: format!("broker{id}:7090"),
    }
}

/// How a host goes down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashKind {
    /// The host loses power. Data that was not synced may be lost.
    PowerLoss,
    /// The process ends as by `kill -9`. The operating system still writes the data that the process gave it.
    Kill,
}

impl SimHost {
    /// Returns a stopped host with an empty disk.
    pub fn new(sim: SimContext, id: u64, peers: Vec<Peer>) -> Self {
        let clock = SimClock::new(sim.trace.clone());
        let latency = DiskLatency::new(sim.seed, id);
        Self {
            sim,
            id,
            peers,
            disk: MemoryDisk::new(),
            backup: None,
            clock,
            latency,
            running: None,
            is_paused: false,
            is_decommissioned: false,
            start_error: None,
            has_stale_hint: false,
            crashes: 0,
            restart_at_us: None,
            write_paths: Vec::new(),
        }
    }

    /// Whether the broker advertises a Kafka listener.
    pub fn serves_kafka(&self) -> bool {
        !self.sim.kafka_addresses(self.id).is_empty()
    }

    /// Whether the host is running.
    pub const fn is_up(&self) -> bool {
        self.running.is_some()
    }

    /// Starts the host.
    ///
    /// # Errors
    /// When there is no memory for a runtime.
    pub fn start(&mut self) -> std::io::Result<()> {
        self.restart_at_us = None;
        if self.is_up() || self.is_decommissioned {
            return Ok(());
        }

        let sim = &self.sim;
        sim.trace.record("start", &[self.id]);
        let runtime = crate::paused_runtime()?;
        let started = runtime.block_on(async { Instant::now() });
        let clock: SharedClock = self.clock.clone();
        let disk = SimDisk::new(self.disk.clone(), self.id, sim.trace.clone(), sim.bug);
        let logs = disk.clone();
        let latency = self.latency.clone();
        let log_clock = clock.clone();
        let environment = NodeEnvironment {
            clock: clock.clone(),
            disk: Arc::new(disk),
            open_log: Arc::new(move |dir, options| {
                logs.open_log(dir, options, log_clock.clone(), &latency)
            }),
            object_storage: sim.objects.clone().map(|objects| Arc::new(objects) as _),
            transport: sim.net.transport(self.id),
            authenticator: Authenticator::new(AuthConfig::DISABLED, clock.clone()),
        };

        let peer_handler = Arc::new(PeerRpcHandler::new(
            BrokerId(self.id),
            Arc::new(FaultInjector::new(false)),
        ));
        let handler: Arc<dyn PeerHandler> = Arc::new(SharedPeerRpcHandler(peer_handler.clone()));
        let incarnation = sim.net.join(self.id, runtime.handle().clone(), handler);
        let addresses = AdvertisedAddresses {
            client: format!("broker{}:7000", self.id),
            http: format!("broker{}:7070", self.id),
            kafka: self.sim.kafka_addresses(self.id),
        };
        let config = self.config();
        let node = Arc::new(Mutex::new(BrokerState::Starting));
        let slot = node.clone();
        runtime.spawn(async move {
            let telemetry = Telemetry::new(clock);
            let started =
                Node::start(config, addresses, environment, peer_handler, telemetry).await;
            *slot.lock() = match started {
                Ok(node) => BrokerState::Serving(Box::new(node)),
                Err(error) => BrokerState::Failed(error.to_string()),
            };
        });
        self.is_paused = false;
        self.write_paths.push(WritePathCounts::default());

        let started_us = sim.trace.now_us();
        self.running = Some(BrokerProcess {
            runtime,
            started,
            started_us,
            incarnation,
            node,
            accepts_clients: false,
        });
        Ok(())
    }

    fn placement_config(&self) -> PlacementConfig {
        if !self.sim.features.moves {
            return PlacementConfig::default();
        }
        PlacementConfig {
            rack: format!("rack{}", self.id % 3),
            rebuild_delay: REBUILD_DELAY,
            ..PlacementConfig::default()
        }
    }

    fn config(&self) -> StoreConfig {
        let is_early = self.sim.bug == Some(InjectedBug::EarlyRetention);
        let age_us = if is_early {
            1_000_000
        } else {
            self.sim.retention_us
        };
        StoreConfig {
            has_container_stream: false,
            has_logs_stream: false,
            broker: BrokerId(self.id),
            data_dir: PathBuf::from(DATA_DIR),
            peers: self.peers.clone(),
            election_timeout: self.sim.election_timeout,
            partitions: Some(PARTITIONS),
            log: log_options(&self.sim),
            compression_enabled: true,
            retention: Retention {
                bytes: None,
                age_us: Some(age_us),
            },
            consumer_expiry: None,
            disk_bytes: None,
            inflight_bytes_max: 4 << 20,
            series: aklight_store::SeriesConfig::default(),
            placement: self.placement_config(),
            tiering: TieringConfig {
                local_bytes: self.sim.segment_bytes,
                local_series_retention: Duration::ZERO,
                cache_bytes: 16 << 20,
            },
        }
    }

    /// Runs the host's broker up to the current simulated time.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::start`].
    pub fn step(&mut self) -> std::io::Result<()> {
        if !self.is_up()
            && self
                .restart_at_us
                .is_some_and(|at_us| at_us <= self.sim.trace.now_us())
        {
            self.start()?;
        }
        self.advance();
        Ok(())
    }

    fn advance(&mut self) {
        let Some(running) = &mut self.running else {
            return;
        };
        if self.is_paused {
            return;
        }

        let now_us = self.sim.trace.now_us();
        let until = running.started + Duration::from_micros(now_us - running.started_us);
        running
            .runtime
            .block_on(async { tokio::time::sleep_until(until).await });

        let state = running.node.lock();
        if let (BrokerState::Serving(node), Some(counts)) = (&*state, self.write_paths.last_mut()) {
            *counts = node.store().write_paths();
        }
        match &*state {
            BrokerState::Serving(node) if !running.accepts_clients => {
                running.accepts_clients = true;
                self.has_stale_hint = false;
                self.sim.trace.record("ready", &[self.id]);
                let runtime = running.runtime.handle().clone();
                let servers = ProtocolServers {
                    line: LineServer::new(node.store().clone(), LIMITS, self.clock.clone()),
                    kafka: KafkaServer::new(
                        node.store().clone(),
                        LIMITS,
                        self.sim.kafka_addresses(self.id),
                    ),
                    mqtt: MqttServer::new(
                        node.store().clone(),
                        LIMITS,
                        aklight_mqtt::MqttConfig {
                            packet_bytes_max: 1 << 20,
                            ..Default::default()
                        },
                    ),
                    store: anonymous_handle(node),
                };
                self.sim
                    .listeners
                    .open(self.id, running.incarnation, runtime, servers);
            }
            BrokerState::Serving(node) if node.store().shutdown_reason().borrow().is_some() => {
                let reason = *node.store().shutdown_reason().borrow();
                self.sim.trace.record("exit", &[self.id]);
                drop(state);
                self.shutdown();
                // The broker has stopped by itself. Like a real broker, it restarts if it stopped to repair a log
                // (`RestartForRepair`), but not if it was removed from the cluster.
                self.restart_at_us =
                    (reason == Some(ShutdownReason::RestartForRepair)).then_some(now_us);
            }
            BrokerState::Failed(reason) => {
                self.sim
                    .trace
                    .log(format_args!("broker {} failed to start: {reason}", self.id));
                self.start_error = Some(reason.clone());
                drop(state);
                self.crash(CrashKind::Kill);
                // Start the broker again after a delay, as a service manager would.
                self.restart_at_us = Some(now_us + START_RETRY_US);
            }
            BrokerState::Stopped => {
                let restart_at_us = self.restart_at_us;
                drop(state);
                self.crash(CrashKind::Kill);
                self.restart_at_us = restart_at_us;
            }
            _ => {}
        }
    }

    /// Lets the broker continue after [`Self::pause`]. All timers that should have fired in the meantime fire at once.
    pub fn resume(&mut self) {
        self.is_paused = false;
        self.sim.net.set_paused(self.id, false);
        let Some(running) = &mut self.running else {
            return;
        };
        let now_us = self.sim.trace.now_us();
        let until = running.started + Duration::from_micros(now_us - running.started_us);
        running.runtime.block_on(async {
            let lag = until.saturating_duration_since(Instant::now());
            tokio::time::advance(lag).await;
        });
    }

    /// Pauses the host's broker, as SIGSTOP does.
    pub fn pause(&mut self) {
        self.is_paused = true;
        self.sim.net.set_paused(self.id, true);
    }

    pub fn crash(&mut self, kind: CrashKind) {
        let Some(running) = self.running.take() else {
            return;
        };
        self.restart_at_us = None;
        self.crashes += 1;

        let mut kind = if self.sim.fsync == Fsync::Always {
            kind
        } else {
            CrashKind::Kill
        };

        // These bugs show only if every replica loses the same write, which happens in one of several hundred runs.
        if matches!(
            self.sim.bug,
            Some(
                InjectedBug::AckBeforeSync
                    | InjectedBug::DeliveryBeforeSync
                    | InjectedBug::LostVote
            )
        ) {
            self.disk.discard_unsynced_writes();
            kind = CrashKind::PowerLoss;
        }

        if kind == CrashKind::PowerLoss {
            self.has_stale_hint = true;
        }
        self.sim
            .trace
            .record("crash", &[self.id, u64::from(kind == CrashKind::PowerLoss)]);
        let crash_seed = crate::rng::mix(self.sim.seed ^ (self.id << 32) ^ self.crashes);
        let after = match kind {
            CrashKind::PowerLoss => self.disk.crash(crash_seed),
            CrashKind::Kill => self.disk.kill(),
        };
        self.disk = match self.backup.take() {
            Some(backup) if self.sim.bug == Some(InjectedBug::RestoredBackup) => backup,
            _ => after,
        };
        if let Some(objects) = &self.sim.objects {
            objects.lose_volatile();
        }
        self.sim.listeners.close(self.id);
        self.sim.net.leave(self.id);

        let BrokerProcess { runtime, node, .. } = running;
        drop(runtime);
        drop(node);
        self.is_paused = false;
    }

    /// Makes a backup of the disk. If the run includes the injected bug `restored-backup`, the backup replaces the disk
    /// at the next crash.
    pub fn back_up(&mut self) {
        self.backup = Some(self.disk.kill());
    }

    /// Writes the data directory from the parts of a cluster's backup. The disk must be empty.
    pub fn restore(&self, parts: &[(String, Vec<u8>)]) -> std::io::Result<()> {
        let mut restore = ClusterRestore::new(
            self.disk.shared(),
            self.clock.clone(),
            Path::new(DATA_DIR),
            BrokerId(self.id),
            self.peers.clone(),
        );
        for (name, bytes) in parts {
            restore.add(name, bytes)?;
        }
        Ok(())
    }

    /// Calls a function with the broker, if it is serving.
    pub fn with_node<T>(&self, f: impl FnOnce(&Node) -> T) -> Option<T> {
        let running = self.running.as_ref()?;
        // Enter the broker's runtime, so that code that reads the clock gets the broker's simulated time.
        let _guard = running.runtime.enter();
        match &*running.node.lock() {
            BrokerState::Serving(node) => Some(f(node)),
            _ => None,
        }
    }

    /// Returns the cluster as its broker sees it, or `None` if the broker is not serving.
    pub fn cluster(&self) -> Option<ClusterView> {
        self.with_node(|node| anonymous_handle(node).cluster().view())
    }

    /// Whether the host is still running although its broker is shutting down.
    pub fn is_stopping(&self) -> bool {
        self.running.as_ref().is_some_and(|running| {
            matches!(
                *running.node.lock(),
                BrokerState::Stopping | BrokerState::Stopped
            )
        })
    }

    /// Whether one of the broker's logs has failed, and accepts no more writes until a restart.
    pub fn log_failed(&self) -> bool {
        let failed = |node: &Node| {
            node.store()
                .status()
                .groups
                .iter()
                .any(|group| group.failed.is_some())
        };
        self.with_node(failed).unwrap_or(false)
    }

    /// Whether the host's broker leads a partition or the metadata.
    pub fn is_leader(&self) -> bool {
        let leads = |node: &Node| node.store().status().groups.iter().any(|g| g.is_leader);
        self.with_node(leads).unwrap_or(false)
    }

    /// Breaks all client connections of the host's broker.
    pub fn reset_clients(&self) {
        self.sim.listeners.reset(self.id);
    }

    /// Runs a task on the host's broker in the background. Returns false, and does nothing, if the broker is not
    /// serving.
    pub fn spawn<F>(&self, work: impl FnOnce(StoreHandle) -> F) -> bool
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(store) = self.with_node(anonymous_handle) else {
            return false;
        };
        let Some(running) = &self.running else {
            return false;
        };
        running.runtime.spawn(work(store));
        true
    }

    /// Like [`Self::spawn`], for a task with a result. Returns `None` if the broker is not serving.
    pub fn request<F>(
        &self,
        work: impl FnOnce(StoreHandle) -> F,
    ) -> Option<oneshot::Receiver<F::Output>>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let is_serving = self.spawn(|store| {
            let response = work(store);
            async move { _ = sender.send(response.await) }
        });
        is_serving.then_some(receiver)
    }

    /// Returns the partitions that have a directory on the host's disk.
    pub fn partition_dirs(&self) -> Vec<u32> {
        let parse = |name: &String| -> Option<u32> {
            name.strip_prefix("partition_")?
                .strip_suffix(".log")?
                .parse()
                .ok()
        };
        self.disk
            .list(Path::new(DATA_DIR))
            .unwrap_or_default()
            .iter()
            .filter_map(parse)
            .collect()
    }

    /// Deletes a replica, and makes the broker forget that it has had one. This is the injected bug
    /// `deleted-before-successor`.
    pub fn delete_replica(&mut self, id: u32) -> std::io::Result<()> {
        self.crash(CrashKind::Kill);
        let dir = Path::new(DATA_DIR).join(format!("partition_{id}.log"));
        for name in self.disk.list(&dir).unwrap_or_default() {
            drop(self.disk.remove(&dir.join(name)));
        }
        drop(
            self.disk
                .remove(&Path::new(DATA_DIR).join(aklight_store::data_dir::STREAMS_FILE)),
        );
        self.start()
    }

    /// Flips one bit of a log segment, a base file or a block, or truncates one. The host must be stopped.
    pub fn corrupt_disk(&self, rng: &mut SeededRng) {
        let files = self.disk.files();
        let segments: Vec<_> = files
            .iter()
            .filter(|(path, _)| {
                path.extension()
                    .is_some_and(|e| e == "log" || e == "base" || e == "block")
            })
            .filter(|(_, bytes)| *bytes > 0)
            .collect();
        let Some((path, bytes)) = rng.pick(&segments) else {
            return;
        };

        let position = usize::try_from(rng.below(*bytes)).unwrap_or(0);
        self.sim
            .trace
            .record("corruption", &[self.id, position as u64]);
        self.sim
            .trace
            .log(format_args!("the corrupt file is {}", path.display()));
        if rng.one_in(4) {
            self.disk.truncate(path, position);
        } else {
            self.disk.flip_bit(path, position * 8 + 3);
        }
    }

    /// Shuts the host's broker down cleanly. The host goes down when the broker has ended.
    pub fn shutdown(&mut self) {
        let Some(running) = &mut self.running else {
            return;
        };
        self.sim.listeners.close(self.id);
        let node = std::mem::replace(&mut *running.node.lock(), BrokerState::Stopping);
        let slot = running.node.clone();
        match node {
            BrokerState::Serving(node) => {
                running.runtime.spawn(async move {
                    node.shutdown().await;
                    *slot.lock() = BrokerState::Stopped;
                });
            }
            _ => self.crash(CrashKind::Kill),
        }
    }
}

impl Drop for SimHost {
    fn drop(&mut self) {
        self.crash(CrashKind::Kill);
    }
}
