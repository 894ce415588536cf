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
mod streams;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_auth::Authenticator;
use aklight_cluster::data_dir::{BrokerIdentity, DataDir, DataDirError};
use aklight_cluster::metadata::{
    BrokerInfo, ConsumerExpiry, MetadataCommand, MetadataError, MetadataStateMachine, MetadataStore,
};
use aklight_cluster::retention::{RetentionTask, TieringTask};
use aklight_cluster::{
    FailureDetector, FaultyTransport, JoinError, PeerRpcHandler, QuiescenceMonitor, ReplicaRepair,
};
use aklight_common::clock::SharedClock;
use aklight_common::{BrokerId, PartitionId, RaftIndex, boxed};
use aklight_log::{Disk, Log, LogOptions, OpenError, OpenReport, RepairError};
use aklight_partition::base::{BaseDir, BaseFile, ObjectStorage, RemoteDir, RemoteStorage};
use aklight_partition::blocking::BlockingExecutor;
use aklight_partition::events::EventLog;
use aklight_partition::partition::remote_cache::RemoteCache;
use aklight_partition::partition::scrub::Scrubber;
use aklight_partition::partition::series::SharedSeriesState;
use aklight_partition::partition::{
    PartitionContext, PartitionStateMachine, Partitions, ProxyContext, base_manifest, compression,
};
use aklight_partition::read::pattern_watch::WatchRegistry;
use aklight_partition::stats::Stats;
use aklight_partition::streams::{Assignment, SERIES_STREAM_ID, StreamDefaults, StreamTable};
use aklight_partition::timestamp::TimestampGenerator;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_raft::{
    BootstrapMode, GroupConfig, GroupError, GroupId, PeerTransport, Peers, RaftGroup,
    ReplicatedStateMachine, committed_hint, state_of_checkpoint,
};
use aklight_series::SeriesTasks;
use aklight_series::limits::SeriesLimiter;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use logs::OpenedLogs;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::account_semaphore::AccountSemaphore;
use crate::config::{PARTITIONS_DEFAULT, StoreConfig};
use crate::control;
use crate::store::{PERMIT_BYTES, Store};
use crate::telemetry::Telemetry;

/// How long a shutdown waits for the partition actors, and then for a segment that is being compressed. The waits are
/// short, because Docker kills a container that does not stop in time (`stop_grace_period` in the Compose file).
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How many Raft groups are opened or closed at a time. Each takes a thread while it waits for the disk.
const GROUPS_AT_ONCE: usize = 8;

/// The interval between checks whether the cluster has been created.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The interval at which a starting broker checks with the other brokers whether it was removed from the cluster. It
/// does so while it waits for the cluster.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The number of checks (one every `POLL_INTERVAL`) between two warnings that this broker is still waiting for its
/// cluster.
const POLLS_PER_WARNING: u32 = 200;

/// At most this many queue workers may long-poll a leader on another broker. Each keeps a request open, and a
/// connection between brokers carries only 1,024 requests at a time. Further workers wait at this broker.
const REMOTE_POLLS_MAX: usize = 1000;

/// The number of queries that read the series stores at a time. If there were more, users who reload a dashboard would
/// slow down producers. One account may have all but one of them.
const QUERIES_MAX: usize = 3;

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
    /// The copy of the table of streams cannot be written.
    #[error("the list of streams cannot be saved in the data directory: {0}")]
    Streams(std::io::Error),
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
    /// The object store of tiered storage, if there is one.
    pub object_storage: Option<Arc<dyn ObjectStorage>>,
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
    /// The tasks that change the files of partitions. They must end before the logs are closed.
    file_tasks: Vec<JoinHandle<()>>,
    commit_task: JoinHandle<()>,
    actors: TaskTracker,
    stop_commit_task: CancellationToken,
    stop_actors: CancellationToken,
    data_dir: Arc<DataDir>,
}

/// The parts of a broker that its Raft groups are built from.
struct NodeContext {
    config: StoreConfig,
    data_dir: Arc<DataDir>,
    /// The streams whose logs the data directory had at the start.
    saved_streams: Option<Arc<StreamTable>>,
    environment: NodeEnvironment,
    remote_storage: Option<Arc<RemoteStorage>>,
    /// The cluster's directory in the object store. It is set before any partition starts.
    object_directory: OnceLock<String>,
    peers: Arc<Peers>,
    rpc_handler: Arc<PeerRpcHandler>,
    events: Arc<EventLog>,
    timestamps: Arc<TimestampGenerator>,
    open_permits: Semaphore,
    shared_quota_bytes: Arc<AtomicI64>,
    series: Arc<SharedSeriesState>,
    commits: Arc<watch::Sender<u64>>,
    actors: TaskTracker,
    stop_actors: CancellationToken,
}

/// The result of [`NodeContext::start_groups`].
struct StartedGroups {
    metadata: Arc<MetadataStore>,
    partitions: Arc<Partitions>,
    /// What this broker announces about itself.
    own_info: BrokerInfo,
    /// Whether this is the first start of one of the cluster's initial members.
    is_new_cluster: bool,
}

impl Node {
    /// Starts a node, and returns when it can serve clients. If the other brokers of a new cluster are missing,
    /// the node waits for them and reports that it is waiting.
    ///
    /// # Errors
    /// When the node cannot start. The message says what to do.
    #[boxed]
    pub async fn start(
        config: StoreConfig,
        addresses: AdvertisedAddresses,
        environment: NodeEnvironment,
        rpc_handler: Arc<PeerRpcHandler>,
        telemetry: Telemetry,
    ) -> Result<Self, NodeError> {
        let Telemetry { events, stats } = telemetry;
        let NodeEnvironment {
            clock,
            disk,
            transport,
            ..
        } = environment.clone();
        let data_dir = DataDir::open(
            disk,
            &config.data_dir,
            config.broker,
            aklight_cluster::random_id(),
        )?;
        let data_dir = Arc::new(data_dir);
        let transport = FaultyTransport {
            inner: transport,
            faults: rpc_handler.faults().clone(),
        };
        let peers = Peers::new(config.broker, Arc::new(transport));
        let peers = Arc::new(peers.with_election_timeout(config.election_timeout));
        peers.set_transfer_rate(config.placement.transfer_bytes_per_second);

        let timestamps = Arc::new(TimestampGenerator::new(clock));
        let remote_storage = environment
            .object_storage
            .clone()
            .map(|it| RemoteStorage::new(it, config.tiering.cache_bytes));
        let context = Arc::new(NodeContext {
            config,
            remote_storage,
            object_directory: OnceLock::new(),
            data_dir: data_dir.clone(),
            saved_streams: data_dir.saved_streams(),
            environment,
            peers,
            rpc_handler,
            events,
            timestamps,
            open_permits: Semaphore::new(GROUPS_AT_ONCE),
            shared_quota_bytes: Arc::new(i64::MAX.into()),
            series: SharedSeriesState::new(stats.series.irregular_samples.clone()),
            commits: Arc::default(),
            actors: TaskTracker::new(),
            stop_actors: CancellationToken::new(),
        });

        let StartedGroups {
            metadata,
            partitions,
            own_info,
            is_new_cluster,
        } = context.start_groups(&addresses).await?;
        let store = context.build_store(
            metadata.clone(),
            partitions,
            addresses.client,
            stats.clone(),
        );
        context.start_serving_peers(&store);

        let reconciler = control::run_reconciler(store.clone(), data_dir.clone(), own_info);
        store.spawn_until_stopped(reconciler);
        store.spawn_until_stopped(control::run_placement(store.clone()));
        store.spawn_until_stopped(control::expire_consumers(store.clone()));
        store.spawn_until_stopped(control::expire_client_states(store.clone()));
        store.spawn_until_stopped(control::finish_transactions(store.clone()));
        store.spawn_until_stopped(control::run_audit_writer(store.clone()));
        control::spawn_queue_tasks(&store);

        let file_tasks = context.spawn_log_maintenance(&store, stats);
        store.spawn_until_stopped(control::write_fences(store.clone()));

        if store.peers.others().is_empty() {
            // A single broker needs no other one to create the built-in streams.
            if let Err(error) = control::enable_streams_now(&store).await {
                tracing::warn!(%error, "the built-in streams cannot be created yet");
            }
        } else if is_new_cluster {
            store.is_forming.store(true, Ordering::Relaxed);
            control::wait_until_stable(&store).await;
            store.is_forming.store(false, Ordering::Relaxed);
        }

        store.spawn_until_stopped(control::create_built_in_streams(store.clone()));
        store.connect_authenticator().await;
        let stop_commit_task = CancellationToken::new();
        let commit_task = tokio::spawn(metadata.run(stop_commit_task.clone()));
        Ok(Self {
            store,
            commit_task,
            file_tasks,
            actors: context.actors.clone(),
            stop_commit_task,
            stop_actors: context.stop_actors.clone(),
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
        store.spawn_until_stopped(control::report_disk_error(
            store.clone(),
            self.data_dir.clone(),
        ));
        if let Some(dir) = client_keys_dir {
            store.spawn_until_stopped(control::maintain_built_in_keys(store.clone(), disk, dir));
        }
    }

    /// Saves the error of a failed log, so that the next start reports it. Call this before [`Self::shutdown`].
    #[boxed]
    pub async fn save_disk_error(&self) {
        control::save_disk_error(&self.store, self.data_dir.clone()).await;
    }

    /// Shuts the node down gracefully, after the last client was served.
    #[boxed]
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

        if timeout(DRAIN_TIMEOUT, join_all(self.file_tasks))
            .await
            .is_err()
        {
            tracing::warn!(
                "stopping while a log is compressed, compacted or created: the next start continues"
            );
        }

        let stopping = stream::iter(self.store.groups()).for_each_concurrent(GROUPS_AT_ONCE, |group| async {
            if let Err(error) = group.shutdown().await {
                tracing::warn!(%error, "cannot write a checkpoint: the next start reads more of the log");
            }
        });
        stopping.await;
    }
}

impl NodeContext {
    /// Finds the cluster or creates it, and starts the Raft group of the metadata and one for each partition.
    async fn start_groups(
        &self,
        addresses: &AdvertisedAddresses,
    ) -> Result<StartedGroups, NodeError> {
        let Self {
            config,
            data_dir,
            peers,
            rpc_handler,
            events,
            ..
        } = self;
        rpc_handler.set_peers(peers.clone());

        let BrokerIdentity {
            peers: peer_addresses,
            initial_members,
            ..
        } = data_dir.identity();
        peer_addresses
            .iter()
            .for_each(|(id, address)| peers.set_address(BrokerId(*id), address));

        let has_peers = config.peers.len() > 1 || !peers.others().is_empty();
        data_dir.check_log_exists(&data_dir.metadata(), has_peers)?;
        let logs = self.open_logs(has_peers).await?;
        let existing_partitions = logs.existing_partitions();
        let OpenedLogs {
            metadata: (metadata_log, report),
            partitions: opened_logs,
        } = logs;
        let known_ids: BTreeSet<_> = initial_members
            .into_iter()
            .chain(peer_addresses)
            .map(|(id, _)| BrokerId(id))
            .collect();
        require_peers(config, known_ids)?;

        let has_entries = metadata_log.bounds().last.is_some();
        let bootstrap = aklight_cluster::join(
            rpc_handler,
            data_dir,
            peers,
            &config.peers,
            has_entries,
            events,
        )
        .await?;
        let metadata = self
            .start_metadata((metadata_log, report), &bootstrap)
            .await?;
        require_peers(config, metadata.group().voters())?;

        let own_peer = config.peers.iter().find(|peer| peer.id == config.broker);
        let own_info = BrokerInfo {
            incarnation: data_dir.identity().incarnation,
            peer: own_peer
                .map(|peer| peer.address.clone())
                .unwrap_or_default(),
            client: addresses.client.clone(),
            http: addresses.http.clone(),
            kafka: addresses.kafka.clone(),
            rack: config.placement.rack.clone(),
        };
        let count = self.wait_for_partition_count(&metadata, &own_info, existing_partitions);
        let count = self.unless_removed(count).await?;

        // All partitions start in parallel, so that a partition that waits for a repair does not delay the others.
        if let Some(saved) = &self.saved_streams {
            metadata.state().publish_streams(saved.clone());
        }
        let mut changes = metadata.state().watch_streams();
        // A new cluster's table is published just after its number of partitions.
        let _ = changes
            .wait_for(|streams| streams.next_partition().0 >= count)
            .await;
        let (streams, mut opened_logs) = (changes.borrow().clone(), opened_logs.into_iter());

        // The logs that may not exist yet are created later, because that can fail on a full disk.
        let is_saved = |id| {
            let since = streams.held_since(id, config.broker);
            since.is_some()
                && self
                    .saved_streams
                    .as_ref()
                    .is_some_and(|it| it.held_since(id, config.broker) == since)
        };
        let mut starting = Vec::new();
        let ids = streams.partitions();
        for id in ids.filter(|id| id.0 < count || is_saved(*id)) {
            if self.is_only_replica(streams.assignment(id)) {
                self.check_only_replica(id)?;
            } else {
                data_dir.check_log_exists(&data_dir.partition(id), !peers.others().is_empty())?;
            }

            let (opened, bootstrap) = match id.0 < count {
                true => (
                    opened_logs.next(),
                    partition_bootstrap_mode(id, &bootstrap, &metadata.group().voters()),
                ),
                false => (None, self.bootstrap_mode(&streams, id)),
            };
            starting.push(self.start_partition(id, opened, bootstrap, changes.clone()));
        }

        opened_logs.for_each(|(log, _)| log.close());
        let partitions = futures_util::future::try_join_all(starting)
            .await?
            .into_iter()
            .flatten()
            .collect();
        logs::mark_complete(data_dir, !peers.others().is_empty())?;

        let StoreConfig {
            retention,
            disk_bytes,
            ..
        } = *config;
        let local_bytes = self
            .remote_storage
            .is_some()
            .then_some(config.tiering.local_bytes);
        let defaults = StreamDefaults {
            retention,
            segment_bytes: config.log.segment_bytes,
            disk_bytes,
            local_bytes,
        };
        let partitions = Partitions::new(
            partitions,
            ProxyContext {
                peers: peers.clone(),
                streams: changes,
                commits: self.commits.clone(),
                cache: RemoteCache::default(),
                actors: self.actors.clone(),
                stop: self.stop_actors.clone(),
            },
            metadata.group().clone(),
            (defaults, metadata.state().watch_retention()),
            self.shared_quota_bytes.clone(),
        );

        // A first start may have been interrupted.
        let is_incomplete = !has_entries || streams.by_id(SERIES_STREAM_ID).is_none();
        let is_new_cluster = is_incomplete && matches!(bootstrap, BootstrapMode::Members(_));
        Ok(StartedGroups {
            metadata,
            partitions: Arc::new(partitions),
            own_info,
            is_new_cluster,
        })
    }

    /// Starts a Raft group on `log`. Returns `None` if the start finds corruption that the opening of the log has
    /// missed, because opening does not read every segment. The caller must then open the log again, to repair it.
    async fn start_group(
        &self,
        id: GroupId,
        log: Log,
        state_machine: Arc<dyn ReplicatedStateMachine>,
        bootstrap: &BootstrapMode,
        assignment: Option<&Assignment>,
    ) -> Result<Option<RaftGroup>, NodeError> {
        let is_only_replica = self.is_only_replica(assignment);
        let is_new_replica = id != GroupId::Metadata
            && matches!(bootstrap, BootstrapMode::Join)
            && log.bounds().last.is_none();
        let config = GroupConfig {
            id,
            log: log.clone(),
            state_machine,
            peers: self.peers.clone(),
            bootstrap: bootstrap.clone(),
            is_only_replica,
            floor: assignment.and_then(|it| it.floor),
            is_throttled: is_new_replica
                || assignment.is_some_and(|it| !it.replicas.contains(&self.config.broker.0)),
        };
        match RaftGroup::start(config).await {
            Ok(group) => {
                self.rpc_handler.register_active(group.clone());
                Ok(Some(group))
            }
            Err(error) if log.has_found_corruption() && !is_only_replica => {
                tracing::warn!(%error, "the log is corrupt: reopening it to repair it");
                log.close();
                Ok(None)
            }
            Err(error) => {
                // A later attempt must be able to lock the directory.
                log.close();
                Err(error.into())
            }
        }
    }

    /// Whether no other broker has a replica of a group with this assignment.
    fn is_only_replica(&self, assignment: Option<&Assignment>) -> bool {
        assignment.map_or_else(
            || self.peers.others().is_empty(),
            |it| it.holders.len() == 1,
        )
    }

    /// Repairs any corruption in the metadata's log with entries fetched from other brokers, and returns the log. If
    /// there are no other brokers, corruption is an error unless a checkpoint covers the corrupt part.
    async fn repair_metadata_log(&self, log: Log, report: OpenReport) -> Result<Log, NodeError> {
        if !self.peers.others().is_empty() {
            let dir = self.data_dir.metadata();
            return self.repair_log(GroupId::Metadata, &dir, log, report).await;
        }

        let checkpoint = log
            .read_checkpoint()
            .ok()
            .flatten()
            .map(|(index, _)| index.next());
        match report
            .corruptions
            .iter()
            .find(|d| Some(d.resume_index) > checkpoint)
        {
            Some(lost) => Err(NodeError::MetadataCorrupt(
                lost.segment.display().to_string(),
            )),
            None => Ok(log),
        }
    }

    /// Fetches any missing entries of a log from other brokers, and returns the repaired log.
    async fn repair_log(
        &self,
        id: GroupId,
        dir: &Path,
        log: Log,
        report: OpenReport,
    ) -> Result<Log, NodeError> {
        if report.corruptions.is_empty() && report.missing_tail.is_none() {
            return Ok(log);
        }
        log.close();

        // Registering the inactive replica lets the other brokers read the intact, committed entries of this log. They
        // may need these entries to repair their own logs.
        let committed = committed_hint(&log);
        self.rpc_handler
            .register_inactive(id, log.clone(), committed);

        let repairer = ReplicaRepair {
            log: &log,
            peers: &self.peers,
            events: &self.events,
            committed: RaftIndex(committed),
        };
        let repair = repairer.repair(id, dir);
        self.unless_removed(async { Ok(repair.await?) }).await?;
        Ok(self.open(id, dir).await?.0)
    }

    /// Replaces the base of a partition by that of another broker if one of its files is corrupt or missing. Returns
    /// whether it has done so. The log is closed in that case, and may lack entries when it is opened again.
    async fn repair_base(&self, id: GroupId, dir: &BaseDir, log: &Log) -> Result<bool, NodeError> {
        let checked = log.clone();
        let checked_dir = dir.clone();
        let permit = self.open_permits.acquire().await;
        let is_intact = spawn_blocking_io(move || {
            let Some((_, checkpoint)) = checked.read_checkpoint().map_err(std::io::Error::other)?
            else {
                return Ok(true);
            };
            let files = base_manifest(state_of_checkpoint(&checkpoint)?)?.files;
            files.into_iter().try_fold(true, |all, file| {
                Ok(all && BaseFile::is_intact(&checked_dir, file)?)
            })
        });

        // An unreadable checkpoint is reported when the group starts.
        if is_intact.await.unwrap_or(true) {
            return Ok(false);
        }

        drop(permit);
        log.close();
        let committed = RaftIndex(committed_hint(log));
        let repairer = ReplicaRepair {
            log,
            peers: &self.peers,
            events: &self.events,
            committed,
        };
        self.unless_removed(async { Ok(repairer.replace_base(id).await?) })
            .await?;
        Ok(true)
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
                if aklight_cluster::is_removal_confirmed(&self.peers, &incarnation).await {
                    self.data_dir.mark_removed();
                    let broker = self.config.broker;
                    let cluster = self.peers.cluster();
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
        // The first member of the list campaigns, and the last broker is the preferred leader of the metadata.
        let mut bootstrap = bootstrap.clone();
        if let BootstrapMode::Members(members) = &mut bootstrap {
            members.reverse();
        }

        let (state_machine, group) = loop {
            let log = self.repair_metadata_log(opened.0, opened.1).await?;
            let state_machine = Arc::new(MetadataStateMachine::default());
            if let Some(group) = self
                .start_group(
                    GroupId::Metadata,
                    log,
                    state_machine.clone(),
                    &bootstrap,
                    None,
                )
                .await?
            {
                break (state_machine, group);
            }

            opened = self
                .open(GroupId::Metadata, &self.data_dir.metadata())
                .await?;
        };

        let expiry = ConsumerExpiry(self.config.consumer_expiry);
        let metadata = Arc::new(MetadataStore::new(
            group,
            state_machine,
            self.timestamps.clone(),
            expiry,
        ));
        self.rpc_handler.set_metadata(metadata.clone());
        Ok(metadata)
    }

    /// Returns the number of partitions of the cluster. If the metadata does not hold this number yet, waits until the
    /// leader of the metadata has created the cluster. A restored cluster also waits for the name of its object directory.
    async fn wait_for_partition_count(
        &self,
        metadata: &MetadataStore,
        own_info: &BrokerInfo,
        existing_partitions: u32,
    ) -> Result<u32, NodeError> {
        let mut polls = 0;
        let stored = loop {
            let partitions = metadata.state().partitions();
            if let Some(stored) = partitions
                && let Some(directory) = metadata.state().object_directory(&self.peers.cluster())
            {
                self.object_directory.get_or_init(|| directory);
                break stored;
            }

            if metadata.group().role().leader(self.config.broker) == Some(self.config.broker) {
                if partitions.is_none() {
                    self.create_cluster(metadata, own_info, existing_partitions)
                        .await?;
                    continue;
                }

                let name = format!("{}-{:016x}", self.peers.cluster(), rand::random::<u64>());
                if let Err(error) = metadata
                    .write(&MetadataCommand::NameObjectDirectory(name))
                    .await
                {
                    tracing::warn!(%error, "cannot write the metadata yet: trying again");
                }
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

    fn object_directory(&self) -> &str {
        self.object_directory
            .get()
            .expect("the metadata has started")
    }

    async fn create_cluster(
        &self,
        metadata: &MetadataStore,
        own_info: &BrokerInfo,
        existing_partitions: u32,
    ) -> Result<(), NodeError> {
        let saved = self
            .saved_streams
            .as_ref()
            .map(|it| it.default_stream().partition_count());
        let partitions = match (saved.unwrap_or(existing_partitions), self.config.partitions) {
            (0, configured) => configured.unwrap_or(PARTITIONS_DEFAULT),
            (stored, Some(given)) if stored != given => {
                return Err(NodeError::PartitionCountMismatch { stored, given });
            }
            // The disk has the logs of `stored` partitions but no metadata, because the metadata's directory was moved
            // away. Keep that number of partitions.
            (stored, _) => stored,
        };

        let members = metadata.group().voters();
        match aklight_cluster::fetch_initial_members(&self.peers, own_info.clone(), &members).await
        {
            // If another broker has become the leader, it creates the cluster instead, and this broker
            // receives the metadata from it.
            Some(brokers) => {
                match metadata
                    .create(partitions, brokers, self.saved_streams.clone())
                    .await
                {
                    Err(error) if members.len() > 1 => {
                        tracing::warn!(%error, "cannot create the metadata yet: trying again");
                    }
                    created => created?,
                }
            }
            None => sleep(POLL_INTERVAL).await,
        }
        Ok(())
    }

    /// Starts the local replica of a partition. Returns `None` if it is deleted or moved while it waits for a repair.
    async fn start_partition(
        &self,
        id: PartitionId,
        mut opened: Option<(Log, OpenReport)>,
        bootstrap: BootstrapMode,
        streams: watch::Receiver<Arc<StreamTable>>,
    ) -> Result<Option<(PartitionId, RaftGroup, Arc<PartitionStateMachine>)>, NodeError> {
        let group_id = GroupId::Partition(id);
        let dir = self.data_dir.partition(id);
        let remote = RemoteDir::new(self.remote_storage.clone(), self.object_directory(), id);
        let base_dir = BaseDir {
            disk: self.environment.disk.clone(),
            path: dir.clone(),
            remote,
        };
        let (state_machine, group) = loop {
            let (log, report) = match opened.take() {
                Some(opened) => opened,
                None => self.open(group_id, &dir).await?,
            };
            let table = streams.borrow().clone();
            let repaired = async {
                if self.is_only_replica(table.assignment(id)) {
                    return Ok(Some(log));
                }
                let log = self.repair_log(group_id, &dir, log, report).await?;
                self.rpc_handler
                    .register_inactive(group_id, log.clone(), committed_hint(&log));
                Ok::<_, NodeError>(
                    (!self.repair_base(group_id, &base_dir, &log).await?).then_some(log),
                )
            };

            let is_deleted = async {
                streams
                    .clone()
                    .wait_for(|streams| streams.is_revoked(id, self.config.broker))
                    .await
                    .is_ok()
            };
            let repaired = tokio::select! {
                biased;
                repaired = repaired => repaired?,
                true = is_deleted => {
                    self.rpc_handler.unregister(group_id);
                    return Ok(None);
                }
            };
            let Some(log) = repaired else { continue };

            log.share_reserve(self.series.unflushed_bytes.clone());
            let state_machine = Arc::new(PartitionStateMachine::new(PartitionContext {
                id,
                timestamps: self.timestamps.clone(),
                commits: self.commits.clone(),
                streams: streams.clone(),
                dir: base_dir.clone(),
                shared_quota_bytes: self.shared_quota_bytes.clone(),
                series: self.series.clone(),
            }));
            if let Some(group) = self
                .start_group(
                    group_id,
                    log,
                    state_machine.clone(),
                    &bootstrap,
                    table.assignment(id),
                )
                .await?
            {
                // This broker votes in the group, but must not lead it yet, because records are accepted only when all
                // partitions are running.
                group.set_electable(false);
                break (state_machine, group);
            }
        };
        Ok(Some((id, group, state_machine)))
    }

    /// Creates the `Store` through which client connections and HTTP requests reach the broker's data.
    fn build_store(
        &self,
        metadata: Arc<MetadataStore>,
        partitions: Arc<Partitions>,
        address: String,
        stats: Stats,
    ) -> Arc<Store> {
        let series_limiter = Arc::new(SeriesLimiter::new(self.config.series));
        let failure_detector = FailureDetector {
            peers: self.peers.clone(),
            partitions: partitions.clone(),
            metadata: metadata.clone(),
            faults: self.rpc_handler.faults().clone(),
            events: self.events.clone(),
            timestamps: self.timestamps.clone(),
            series_limiter: series_limiter.clone(),
            heartbeats: parking_lot::Mutex::default(),
            first_missed: parking_lot::Mutex::default(),
        };

        let inflight_bytes_max = self.config.inflight_bytes_max;
        Arc::new(Store {
            watches: WatchRegistry::new(partitions.clone()),
            series_limiter,
            write_quotas: Default::default(),
            subscription_quota: Default::default(),
            recent_metadata: Default::default(),
            queries: AccountSemaphore::new(QUERIES_MAX, QUERIES_MAX - 1),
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
            coordinator_token: OnceLock::new(),
            recent_coordinators: parking_lot::Mutex::default(),
            marked_transactions: parking_lot::Mutex::default(),
            partitions_max: usize::MAX.into(),
            blocking_executor: BlockingExecutor::default(),
            readiness: Arc::default(),
            lag_cache: tokio::sync::Mutex::default(),
            broker: self.config.broker,
            is_forming: false.into(),
            rebuild_delay: self.config.placement.rebuild_delay,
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
        for partition in store.partitions.all().iter() {
            if store.partitions.is_default(partition.id) || self.peers.others().is_empty() {
                partition.group().set_electable(true);
            } else {
                partition.group().allow_campaign_later();
            }
        }

        let peers = self.peers.clone();
        let partitions = store.partitions.clone();
        let monitor = QuiescenceMonitor::new(peers, partitions, store.stats.clone());
        self.rpc_handler.set_quiescence_monitor(monitor.clone());
        store.spawn_until_stopped(monitor.run());
        self.rpc_handler
            .set_failure_detector(store.failure_detector.clone());
        store.spawn_until_stopped(store.failure_detector.clone().run());
    }

    /// Starts the tasks that compress, scrub and delete segments and that follow the table of streams, until the broker
    /// stops. Returns the tasks that must finish before the logs are closed.
    fn spawn_log_maintenance(self: &Arc<Self>, store: &Store, stats: Stats) -> Vec<JoinHandle<()>> {
        let Store {
            partitions,
            stopping,
            ..
        } = store;
        let clock = self.environment.clock.clone();
        let events = self.events.clone();
        let mut tasks = vec![tokio::spawn(
            self.clone()
                .follow_streams(partitions.clone(), stopping.clone()),
        )];
        let compression_enabled = self.config.compression_enabled;
        if compression_enabled {
            tasks.push(tokio::spawn(compression::run(
                partitions.clone(),
                clock.clone(),
                events.clone(),
                stopping.clone(),
            )));
        }

        let scrub = Scrubber {
            partitions: partitions.clone(),
            clock,
            events: events.clone(),
            stats: stats.clone(),
        };
        store.spawn_until_stopped(scrub.run());

        let series = SeriesTasks {
            partitions: partitions.clone(),
            shared: self.series.clone(),
            limiter: store.series_limiter.clone(),
            authenticator: store.authenticator.clone(),
            config: self.config.series,
            events: events.clone(),
            stats: stats.clone(),
        };
        tasks.push(tokio::spawn(series.run(stopping.clone())));

        if let Some(storage) = self.remote_storage.clone() {
            let tiering = TieringTask {
                partitions: partitions.clone(),
                metadata: store.metadata.clone(),
                storage,
                is_restored: self.data_dir.identity().is_restored,
                directory: self.object_directory().to_owned(),
                local_series_retention: self.config.tiering.local_series_retention,
                events: events.clone(),
                stats: stats.clone(),
            };
            tasks.push(tokio::spawn(tiering.run(stopping.clone())));
        }

        let reserve_bytes = self.config.log.reserve_bytes;
        let retention = RetentionTask {
            partitions: partitions.clone(),
            reserve_bytes,
            compression_enabled,
            events,
            stats,
        };
        tasks.push(tokio::spawn(retention.run(stopping.clone())));
        tasks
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
                || members
                    .iter()
                    .map(|peer| peer.id)
                    .eq(voters.iter().copied()) =>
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
    Err(NodeError::NoPeers {
        broker: config.broker.0,
        others: others.join(", "),
    })
}
