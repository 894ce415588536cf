//! A broker without its sockets. It uses the disk, clock and network that it is given: the real ones in the daemon
//! (crate `aklight-broker`), and simulated ones in tests.
//!
//! Start: the node locks the data directory, opens the logs in parallel, and forms, joins or rejoins its cluster. Then
//! it starts the Raft group of the metadata, and for each partition a Raft group and an actor (the task that orders new
//! records). After that, it can serve clients. Other brokers can reach the node through its [`PeerRpcHandler`] during
//! the whole start.
//!
//! Shutdown: acknowledged offsets are written, the actors empty their mailboxes, the Raft groups write their
//! checkpoints, and logs are synced.

mod logs;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::Authenticator;
use aklight_common::clock::SharedClock;
use aklight_common::{BrokerId, PartitionId, RaftIndex};
use aklight_log::{Disk, Log, LogOptions, OpenError, OpenReport, RepairError};
use logs::OpenedLogs;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::blocking::BlockingExecutor;
use crate::cluster::{
    self, FailureDetector, FaultyTransport, JoinError, PeerRpcHandler, ReplicaRepair,
};
use crate::config::{PARTITIONS_DEFAULT, StoreConfig};
use crate::control;
use crate::data_dir::{BrokerIdentity, DataDir, DataDirError};
use crate::events::EventLog;
use crate::metadata::{
    BrokerInfo, ConsumerExpiry, MetadataError, MetadataStateMachine, MetadataStore,
};
use crate::partition::scrub::Scrubber;
use crate::partition::{Partition, PartitionStateMachine, Partitions, compression};
use crate::read::pattern_watch::WatchRegistry;
use crate::replication::{
    BootstrapMode, GroupConfig, GroupError, GroupId, PeerTransport, Peers, RaftGroup,
    ReplicatedStateMachine, committed_hint,
};
use crate::retention::RetentionTask;
use crate::stats::Stats;
use crate::store::{PERMIT_BYTES, Store};
use crate::telemetry::Telemetry;
use crate::timestamp::TimestampGenerator;

/// How long a shutdown waits for the partition actors, and then for a segment that is being compressed. The waits are
/// short, because Docker kills a container that does not stop in time (`stop_grace_period` in the Compose file).
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval between checks whether the cluster has been created.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The interval at which a starting broker checks with the other brokers whether it was removed from the cluster. It
/// does so while it waits for the cluster.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The number of checks (one every `POLL_INTERVAL`) between two warnings that this broker is still waiting for its
/// cluster.
const POLLS_PER_WARNING: u32 = 50;

/// At most this many queue workers may long-poll a leader on another broker. Each keeps a request open, and a
/// connection between brokers carries only 1,024 requests at a time. Further workers wait at this broker.
const REMOTE_POLLS_MAX: usize = 1000;

/// Why a broker does not start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The cluster does not accept this broker.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// A log cannot be opened.
    #[error("{name}: {cause}{}", format_source(cause))]
    Log {
        /// The name of the log.
        name: String,
        /// Why the log cannot be opened.
        cause: OpenError,
    },
    /// A corrupt log cannot be repaired.
    #[error(transparent)]
    Repair(#[from] RepairError),
    /// The metadata's log is corrupt, and no checkpoint covers the corrupt part.
    #[error(
        "the metadata is corrupt, so the consumers and their positions are not known: {0}; restore the directory metadata.log from a backup, or move that directory away: then the records are kept, and the consumers start again at the end of the log"
    )]
    MetadataCorrupt(String),
    /// The Raft group of a partition or of the metadata cannot start.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The metadata cannot be written.
    #[error("the metadata cannot be written: {0}")]
    Metadata(MetadataError),
    /// The cluster has other brokers, but `--peers` is missing.
    #[error(
        "broker {broker} shares its cluster with brokers {others}, and cannot reach them without --peers: start it with --peers ID@HOST:PORT,… for all brokers, including itself"
    )]
    NoPeers {
        /// This broker.
        broker: u64,
        /// The other brokers of the cluster.
        others: String,
    },
    /// `--partitions` differs from the number of partitions that the cluster has.
    #[error(
        "this cluster was created with {stored} partitions, but --partitions is {given}: omit the flag, or create a new cluster in another --data-dir"
    )]
    PartitionCountMismatch {
        /// The number of partitions with which the cluster was created.
        stored: u32,
        /// The value of `--partitions`.
        given: u32,
    },
}

// With `#[from]`, a report that lists the causes of an error would show the inner text twice.
impl From<MetadataError> for NodeError {
    fn from(error: MetadataError) -> Self {
        Self::Metadata(error)
    }
}

fn format_source(error: &OpenError) -> String {
    std::error::Error::source(error).map_or_else(String::new, |source| format!(" ({source})"))
}

/// The function that opens the log in a directory. It also starts the thread that writes the log, unless a simulation
/// runs the log without one.
pub type OpenLogFn =
    Arc<dyn Fn(&Path, LogOptions) -> Result<(Log, OpenReport), OpenError> + Send + Sync>;

/// The dependencies of a node: the clock, the disk, the network, and the authenticator.
#[derive(Clone)]
pub struct NodeEnvironment {
    /// The clock.
    pub clock: SharedClock,
    /// The disk that holds all data.
    pub disk: Arc<dyn Disk>,
    /// The function that opens logs on that disk.
    pub open_log: OpenLogFn,
    /// The transport of messages to other brokers.
    pub transport: Arc<dyn PeerTransport>,
    /// Checks the credentials of clients. The node supplies it with the accounts, and stores its audit log.
    pub authenticator: Arc<Authenticator>,
}

/// The addresses that this broker advertises.
#[derive(Debug, Clone, Default)]
pub struct AdvertisedAddresses {
    /// The address for the line protocol.
    pub client: String,
    /// The address for HTTP.
    pub http: String,
    /// The addresses for Kafka clients, one for each listener.
    pub kafka: Vec<String>,
}

/// A running broker that can serve clients.
pub struct Node {
    store: Arc<Store>,
    groups: Vec<RaftGroup>,
    compression_task: Option<JoinHandle<()>>,
    commit_task: JoinHandle<()>,
    actors: TaskTracker,
    stop_commit_task: CancellationToken,
    stop_actors: CancellationToken,
    data_dir: Arc<DataDir>,
}

/// The parts of a starting broker that its Raft groups are built from.
struct StartupContext<'a> {
    config: &'a StoreConfig,
    data_dir: &'a Arc<DataDir>,
    environment: &'a NodeEnvironment,
    peers: &'a Arc<Peers>,
    rpc_handler: &'a Arc<PeerRpcHandler>,
    events: &'a Arc<EventLog>,
    timestamps: &'a Arc<TimestampGenerator>,
}

/// The parts that all partitions share.
#[derive(Default)]
struct SharedPartitionState {
    commits: Arc<watch::Sender<u64>>,
    actors: TaskTracker,
    stop_actors: CancellationToken,
}

impl Node {
    /// Starts a node, and returns when it can serve clients. If the other brokers of a new cluster are missing,
    /// the node waits for them and reports that it is waiting.
    ///
    /// # Errors
    /// When the node cannot start. The message says what to do.
    pub async fn start(
        config: StoreConfig,
        addresses: AdvertisedAddresses,
        environment: NodeEnvironment,
        rpc_handler: Arc<PeerRpcHandler>,
        telemetry: Telemetry,
    ) -> Result<Self, NodeError> {
        let Telemetry { events, stats } = telemetry;
        let NodeEnvironment { clock, disk, transport, .. } = environment.clone();
        let data_dir = DataDir::open(disk, &config.data_dir, config.broker, cluster::random_id())?;
        let data_dir = Arc::new(data_dir);
        let transport = FaultyTransport { inner: transport, faults: rpc_handler.faults().clone() };
        let peers = Arc::new(Peers::new(config.broker, Arc::new(transport)));
        let timestamps = Arc::new(TimestampGenerator::new(clock));
        let context = StartupContext {
            config: &config,
            data_dir: &data_dir,
            environment: &environment,
            peers: &peers,
            rpc_handler: &rpc_handler,
            events: &events,
            timestamps: &timestamps,
        };
        let shared = SharedPartitionState::default();
        let (metadata, partitions, own_info) = context.start_groups(&addresses, &shared).await?;
        let groups = partitions.iter().map(Partition::group).chain([metadata.group()]);
        let groups = groups.cloned().collect();
        let store =
            context.build_store(metadata.clone(), partitions, addresses.client, stats.clone());
        context.start_serving_peers(&store);
        let reconciler = control::run_reconciler(store.clone(), data_dir.clone(), own_info);
        store.spawn_until_stopped(reconciler);
        store.spawn_until_stopped(control::expire_consumers(store.clone()));
        store.spawn_until_stopped(control::expire_client_states(store.clone()));
        store.spawn_until_stopped(control::run_audit_writer(store.clone()));
        control::spawn_queue_tasks(&store);
        let compression_task = context.spawn_log_maintenance(&store, stats);
        store.connect_authenticator().await;
        let stop_commit_task = CancellationToken::new();
        let commit_task = tokio::spawn(metadata.run(stop_commit_task.clone()));
        Ok(Self {
            store,
            groups,
            commit_task,
            compression_task,
            actors: shared.actors,
            stop_commit_task,
            stop_actors: shared.stop_actors,
            data_dir,
        })
    }

    /// Returns the store, through which the protocol servers read and write the broker's data.
    #[must_use]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Starts the tasks that only the daemon runs. A simulation leaves them out, because its checks expect only the
    /// records and accounts that its clients have written.
    ///
    /// Reports a disk error that preceded this start, in the background. Also keeps the key files in `client_keys_dir`
    /// on `disk` valid, if a directory is given.
    pub fn start_maintenance(&self, disk: Arc<dyn Disk>, client_keys_dir: Option<PathBuf>) {
        let store = &self.store;
        store.spawn_until_stopped(control::report_disk_error(store.clone(), self.data_dir.clone()));
        if let Some(dir) = client_keys_dir {
            store.spawn_until_stopped(control::maintain_built_in_keys(store.clone(), disk, dir));
        }
    }

    /// Saves the error of a failed log, so that the next start reports it. Call this before [`Self::shutdown`].
    pub async fn save_disk_error(&self) {
        control::save_disk_error(&self.store, self.data_dir.clone()).await;
    }

    /// Shuts the node down gracefully, after the last client was served.
    pub async fn shutdown(self) {
        self.store.stopping.cancel();
        self.stop_commit_task.cancel();
        if let Err(error) = self.commit_task.await {
            tracing::error!(%error, "the task that stores acknowledged offsets failed");
        }
        self.stop_actors.cancel();
        self.actors.close();
        if timeout(DRAIN_TIMEOUT, self.actors.wait()).await.is_err() {
            tracing::warn!("stopping with unacknowledged records: the log does not accept them");
        }
        if let Some(compression_task) = self.compression_task
            && timeout(DRAIN_TIMEOUT, compression_task).await.is_err()
        {
            tracing::warn!("stopping while a segment is being compressed: it stays uncompressed");
        }
        for group in self.groups {
            if let Err(error) = group.shutdown().await {
                tracing::warn!(%error, "cannot write a checkpoint: the next start reads more of the log");
            }
        }
    }
}

impl StartupContext<'_> {
    /// Finds the cluster or creates it, and starts the Raft group of the metadata and one for each partition. Also
    /// returns what this broker announces about itself.
    async fn start_groups(
        &self,
        addresses: &AdvertisedAddresses,
        shared: &SharedPartitionState,
    ) -> Result<(Arc<MetadataStore>, Arc<Partitions>, BrokerInfo), NodeError> {
        let Self { config, data_dir, peers, rpc_handler, events, .. } = self;
        rpc_handler.set_peers((*peers).clone());
        let BrokerIdentity { peers: peer_addresses, initial_members, .. } = data_dir.identity();
        peer_addresses.iter().for_each(|(id, address)| peers.set_address(BrokerId(*id), address));
        let has_peers = config.peers.len() > 1 || !peers.others().is_empty();
        data_dir.check_log_exists(&data_dir.metadata(), has_peers)?;
        let logs = self.open_logs(has_peers).await?;
        let existing_partitions = logs.existing_partitions();
        let OpenedLogs { metadata: (metadata_log, report), partitions: opened_logs } = logs;
        let known_ids: BTreeSet<_> =
            initial_members.into_iter().chain(peer_addresses).map(|(id, _)| BrokerId(id)).collect();
        require_peers(config, known_ids)?;
        let has_entries = metadata_log.bounds().last.is_some();
        let bootstrap =
            cluster::join(rpc_handler, data_dir, peers, &config.peers, has_entries, events).await?;
        let metadata = self.start_metadata((metadata_log, report), &bootstrap).await?;
        require_peers(config, metadata.group().voters())?;
        let own_peer = config.peers.iter().find(|peer| peer.id == config.broker);
        let own_info = BrokerInfo {
            incarnation: data_dir.identity().incarnation,
            peer: own_peer.map(|peer| peer.address.clone()).unwrap_or_default(),
            client: addresses.client.clone(),
            http: addresses.http.clone(),
            kafka: addresses.kafka.clone(),
        };
        let count = self.wait_for_partition_count(&metadata, &own_info, existing_partitions);
        let count = self.unless_removed(count).await?;
        // All partitions start in parallel, so that a partition that waits for a repair does not delay the others.
        let mut opened_logs = opened_logs.into_iter();
        let partitions = (0..count).map(PartitionId).map(|id| {
            let bootstrap = partition_bootstrap_mode(id, &bootstrap, &metadata.group().voters());
            self.start_partition(id, opened_logs.next(), bootstrap, shared)
        });
        let partitions = futures_util::future::try_join_all(partitions).await?;
        logs::mark_complete(data_dir, !peers.others().is_empty())?;
        let partitions = Arc::new(Partitions::new(partitions, shared.commits.subscribe()));
        Ok((metadata, partitions, own_info))
    }

    /// Starts a Raft group on `log`. Returns `None` if the start finds corruption that the opening of the log has
    /// missed, because opening does not read every segment. The caller must then open the log again, to repair it.
    async fn start_group(
        &self,
        id: GroupId,
        log: Log,
        state_machine: Arc<dyn ReplicatedStateMachine>,
        bootstrap: &BootstrapMode,
    ) -> Result<Option<RaftGroup>, NodeError> {
        let (peers, bootstrap) = (self.peers.clone(), bootstrap.clone());
        let config = GroupConfig { id, log: log.clone(), state_machine, peers, bootstrap };
        match RaftGroup::start(config).await {
            Ok(group) => {
                self.rpc_handler.register_active(group.clone());
                Ok(Some(group))
            }
            Err(error) if log.has_found_corruption() && !self.peers.others().is_empty() => {
                tracing::warn!(%error, "the log is corrupt: reopening it to repair it");
                log.close();
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Repairs any corruption in the metadata's log with entries fetched from other brokers, and returns the log. If
    /// there are no other brokers, corruption is an error unless a checkpoint covers the corrupt part.
    async fn repair_metadata_log(&self, log: Log, report: OpenReport) -> Result<Log, NodeError> {
        if !self.peers.others().is_empty() {
            let dir = self.data_dir.metadata();
            return self.repair_log(GroupId::Metadata, &dir, log, report).await;
        }
        let checkpoint = log.read_checkpoint().ok().flatten().map(|(index, _)| index.next());
        match report.corruptions.iter().find(|d| Some(d.resume_index) > checkpoint) {
            Some(lost) => Err(NodeError::MetadataCorrupt(lost.segment.display().to_string())),
            None => Ok(log),
        }
    }

    /// Fetches any missing entries of a log from other brokers, and returns the repaired log. If there are no
    /// other brokers, returns the log unchanged.
    async fn repair_log(
        &self,
        id: GroupId,
        dir: &Path,
        log: Log,
        report: OpenReport,
    ) -> Result<Log, NodeError> {
        if report.corruptions.is_empty() && report.missing_tail.is_none()
            || self.peers.others().is_empty()
        {
            return Ok(log);
        }
        log.close();
        // Registering the inactive replica lets the other brokers read the intact, committed entries of this log. They
        // may need these entries to repair their own logs.
        let committed = committed_hint(&log);
        self.rpc_handler.register_inactive(id, log, committed);
        let disk = &self.environment.disk;
        let committed = RaftIndex(committed);
        let repairer = ReplicaRepair { disk, peers: self.peers, events: self.events, committed };
        let repair = repairer.repair(id, dir);
        self.unless_removed(async { Ok(repair.await?) }).await?;
        Ok(self.open(id, dir).await?.0)
    }

    /// Awaits `future`, which needs responses from the other brokers. Returns an error if they report that this broker
    /// was removed from the cluster. `future` would then never complete, because brokers do not serve a removed broker.
    async fn unless_removed<T>(
        &self,
        future: impl Future<Output = Result<T, NodeError>>,
    ) -> Result<T, NodeError> {
        let removed = async {
            let incarnation = self.data_dir.identity().incarnation;
            loop {
                sleep(REMOVAL_CHECK_INTERVAL).await;
                if cluster::is_removal_confirmed(self.peers, &incarnation).await {
                    self.data_dir.mark_removed();
                    let (broker, cluster) = (self.config.broker, self.peers.cluster());
                    return JoinError::Removed { broker, cluster };
                }
            }
        };
        tokio::select! {
            biased;
            result = future => result,
            error = removed => Err(error.into()),
        }
    }

    async fn start_metadata(
        &self,
        mut opened: (Log, OpenReport),
        bootstrap: &BootstrapMode,
    ) -> Result<Arc<MetadataStore>, NodeError> {
        let (state_machine, group) = loop {
            let log = self.repair_metadata_log(opened.0, opened.1).await?;
            let state_machine = Arc::new(MetadataStateMachine::default());
            if let Some(group) =
                self.start_group(GroupId::Metadata, log, state_machine.clone(), bootstrap).await?
            {
                break (state_machine, group);
            }
            opened = self.open(GroupId::Metadata, &self.data_dir.metadata()).await?;
        };
        let expiry = ConsumerExpiry(self.config.consumer_expiry);
        let metadata =
            Arc::new(MetadataStore::new(group, state_machine, self.timestamps.clone(), expiry));
        self.rpc_handler.set_metadata(metadata.clone());
        Ok(metadata)
    }

    /// Returns the number of partitions of the cluster. If the metadata does not hold this number yet, waits until the
    /// leader of the metadata has created the cluster.
    async fn wait_for_partition_count(
        &self,
        metadata: &MetadataStore,
        own_info: &BrokerInfo,
        existing_partitions: u32,
    ) -> Result<u32, NodeError> {
        let mut polls = 0;
        let stored = loop {
            if let Some(stored) = metadata.state().partitions() {
                break stored;
            }
            if metadata.group().role().leader(self.config.broker) == Some(self.config.broker) {
                self.create_cluster(metadata, own_info, existing_partitions).await?;
                continue;
            }
            polls += 1;
            if polls % POLLS_PER_WARNING == 0 {
                let text =
                    "waiting for the cluster's metadata: is a majority of the brokers running?";
                self.events.warn("join", text);
            }
            sleep(POLL_INTERVAL).await;
        };
        match self.config.partitions {
            Some(given) if given != stored => {
                Err(NodeError::PartitionCountMismatch { stored, given })
            }
            _ => Ok(stored),
        }
    }

    async fn create_cluster(
        &self,
        metadata: &MetadataStore,
        own_info: &BrokerInfo,
        existing_partitions: u32,
    ) -> Result<(), NodeError> {
        let partitions = match (existing_partitions, self.config.partitions) {
            (0, configured) => configured.unwrap_or(PARTITIONS_DEFAULT),
            (stored, Some(given)) if stored != given => {
                return Err(NodeError::PartitionCountMismatch { stored, given });
            }
            // The disk has the logs of `stored` partitions but no metadata, because the metadata's directory was moved
            // away. Keep that number of partitions.
            (stored, _) => stored,
        };
        let members = metadata.group().voters();
        match cluster::fetch_initial_members(self.peers, own_info.clone(), &members).await {
            // If another broker has become the leader, it creates the cluster instead, and this broker
            // receives the metadata from it.
            Some(brokers) => match metadata.create(partitions, brokers).await {
                Err(error) if members.len() > 1 => {
                    tracing::warn!(%error, "cannot create the metadata yet: trying again");
                }
                created => created?,
            },
            None => sleep(POLL_INTERVAL).await,
        }
        Ok(())
    }

    async fn start_partition(
        &self,
        id: PartitionId,
        mut opened: Option<(Log, OpenReport)>,
        bootstrap: BootstrapMode,
        shared: &SharedPartitionState,
    ) -> Result<Partition, NodeError> {
        let group_id = GroupId::Partition(id);
        let dir = self.data_dir.partition(id);
        self.data_dir.check_log_exists(&dir, !self.peers.others().is_empty())?;
        let (state_machine, group) = loop {
            let (log, report) = match opened.take() {
                Some(opened) => opened,
                None => self.open(group_id, &dir).await?,
            };
            let log = self.repair_log(group_id, &dir, log, report).await?;
            self.rpc_handler.register_inactive(group_id, log.clone(), committed_hint(&log));
            let state_machine =
                PartitionStateMachine::new(self.timestamps.clone(), shared.commits.clone());
            let state_machine = Arc::new(state_machine);
            if let Some(group) =
                self.start_group(group_id, log, state_machine.clone(), &bootstrap).await?
            {
                // This broker votes in the group, but must not lead it yet, because records are accepted only when all
                // partitions are running.
                group.set_electable(false);
                break (state_machine, group);
            }
        };
        let (peers, stop) = (self.peers.clone(), shared.stop_actors.clone());
        let (partition, actor) = Partition::new(id, group, &state_machine, peers, stop);
        shared.actors.spawn(actor.run());
        Ok(partition)
    }

    /// Creates the `Store` through which client connections and HTTP requests reach the broker's data.
    fn build_store(
        &self,
        metadata: Arc<MetadataStore>,
        partitions: Arc<Partitions>,
        address: String,
        stats: Stats,
    ) -> Arc<Store> {
        let failure_detector = FailureDetector {
            peers: self.peers.clone(),
            partitions: partitions.clone(),
            metadata: metadata.clone(),
            faults: self.rpc_handler.faults().clone(),
            events: self.events.clone(),
            timestamps: self.timestamps.clone(),
            heartbeats: parking_lot::Mutex::default(),
        };
        let inflight_bytes_max = self.config.inflight_bytes_max;
        Arc::new(Store {
            watches: WatchRegistry::new(partitions.clone()),
            partitions,
            metadata,
            authenticator: self.environment.authenticator.clone(),
            failure_detector: Arc::new(failure_detector),
            peers: self.peers.clone(),
            faults: self.rpc_handler.faults().clone(),
            timestamps: self.timestamps.clone(),
            inflight: Arc::new(Semaphore::new(inflight_bytes_max.div_ceil(PERMIT_BYTES))),
            inflight_bytes_max,
            remote_polls: Semaphore::new(REMOTE_POLLS_MAX),
            state_owners: parking_lot::Mutex::default(),
            blocking_executor: BlockingExecutor::default(),
            readiness: Arc::default(),
            broker: self.config.broker,
            address,
            events: self.events.clone(),
            stats,
            shutdown_reason: watch::channel(None).0,
            stopping: CancellationToken::new(),
        })
    }

    /// Makes this broker accept every kind of request from other brokers, and allows it to become the leader of
    /// partitions.
    fn start_serving_peers(&self, store: &Store) {
        self.rpc_handler.set_partitions(store.partitions.clone());
        store.partitions.iter().for_each(|partition| partition.group().set_electable(true));
        self.rpc_handler.set_failure_detector(store.failure_detector.clone());
        store.spawn_until_stopped(store.failure_detector.clone().run());
    }

    /// Starts the tasks that compress, scrub and delete segments until the broker stops. Returns the task that
    /// compresses, which must finish before the logs are closed.
    fn spawn_log_maintenance(&self, store: &Store, stats: Stats) -> Option<JoinHandle<()>> {
        let Store { partitions, stopping, .. } = store;
        let (clock, events) = (&self.environment.clock, self.events);
        let compression_enabled = self.config.compression_enabled;
        let compression_task = compression_enabled.then(|| {
            let (partitions, clock) = (partitions.clone(), clock.clone());
            tokio::spawn(compression::run(partitions, clock, events.clone(), stopping.clone()))
        });
        let logs =
            store.groups().map(|group| (group.id().to_string(), group.log().clone())).collect();
        let (events, clock) = (events.clone(), clock.clone());
        let scrub = Scrubber { logs, clock, events: events.clone(), stats: stats.clone() };
        store.spawn_until_stopped(scrub.run());
        let retention = RetentionTask {
            partitions: partitions.clone(),
            retention: self.config.retention,
            disk_bytes: self.config.disk_bytes,
            reserve_bytes: self.config.log.reserve_bytes,
            compression_enabled,
            events,
            stats,
        };
        tokio::spawn(retention.run(stopping.clone()));
        compression_task
    }
}

/// Decides whether this broker creates or joins a partition's Raft group, when its log of that partition is empty. The
/// broker joins the group if the broker was added to an existing cluster, or if it began as the only broker and the
/// cluster has grown since. Otherwise it creates the group, with the same members as the metadata's group. The first
/// member becomes the leader, so the member list is rotated for each partition to spread the leaders over the brokers.
fn partition_bootstrap_mode(
    id: PartitionId,
    metadata_mode: &BootstrapMode,
    voters: &[BrokerId],
) -> BootstrapMode {
    match metadata_mode {
        BootstrapMode::Members(members)
            if members.len() > 1
                || members.iter().map(|peer| peer.id).eq(voters.iter().copied()) =>
        {
            let mut members = members.clone();
            let rotation = id.0 as usize % members.len().max(1);
            members.rotate_left(rotation);
            BootstrapMode::Members(members)
        }
        _ => BootstrapMode::Join,
    }
}

/// Returns an error if `--peers` is missing although the cluster has other brokers.
fn require_peers(
    config: &StoreConfig,
    members: impl IntoIterator<Item = BrokerId>,
) -> Result<(), NodeError> {
    let others = members.into_iter().filter(|id| *id != config.broker);
    let others: Vec<_> = others.map(|id| id.to_string()).collect();
    if others.is_empty() || !config.peers.is_empty() {
        return Ok(());
    }
    Err(NodeError::NoPeers { broker: config.broker.0, others: others.join(", ") })
}
