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

mod creation;
mod error;
mod groups;
mod logs;
mod repair;
mod streams;
mod tasks;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_auth::Authenticator;
use aklight_cluster::data_dir::DataDir;
use aklight_cluster::metadata::{BrokerInfo, MetadataStore};
use aklight_cluster::{FailureDetector, FaultyTransport, JoinError, PeerRpcHandler};
use aklight_common::boxed;
use aklight_common::clock::SharedClock;
use aklight_log::{Disk, Log, LogOptions, OpenError, OpenReport};
use aklight_partition::base::{ObjectStorage, RemoteStorage};
use aklight_partition::blocking::BlockingExecutor;
use aklight_partition::events::EventLog;
use aklight_partition::partition::Partitions;
use aklight_partition::partition::series::SharedSeriesState;
use aklight_partition::read::pattern_watch::WatchRegistry;
use aklight_partition::stats::Stats;
use aklight_partition::streams::StreamTable;
use aklight_partition::timestamp::TimestampGenerator;
use aklight_raft::{PeerTransport, Peers};
use aklight_series::limits::SeriesLimiter;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::error::NodeError;
use self::groups::StartedGroups;
use crate::account_semaphore::AccountSemaphore;
use crate::config::StoreConfig;
use crate::control;
use crate::store::{PERMIT_BYTES, Store};
use crate::telemetry::Telemetry;

/// How long a shutdown waits for the partition actors, and then for a segment that is being compressed. The waits are
/// short, because Docker kills a container that does not stop in time (`stop_grace_period` in the Compose file).
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How many Raft groups are opened or closed at a time. Each takes a thread while it waits for the disk.
const GROUPS_AT_ONCE: usize = 8;

/// The interval at which a starting broker checks with the other brokers whether it was removed from the cluster. It
/// does so while it waits for the cluster.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// At most this many queue workers may long-poll a leader on another broker. Each keeps a request open, and a
/// connection between brokers carries only 1,024 requests at a time. Further workers wait at this broker.
const REMOTE_POLLS_MAX: usize = 1000;

/// The number of queries that read the series stores at a time. If there were more, users who reload a dashboard would
/// slow down producers. One account may have all but one of them.
const QUERIES_MAX: usize = 3;

/// The number of searches that run at a time, each on one core. A page of logs needs two: for lines and for counts.
const SEARCHES_MAX: usize = 3;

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
            .map(|storage| RemoteStorage::new(storage, config.tiering.cache_bytes));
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

        Self::spawn_control_tasks(&store, data_dir.clone(), own_info);

        let file_tasks = context.spawn_log_maintenance(&store, stats);
        store.spawn_until_stopped(control::write_fences(store.clone()));

        Self::form_cluster(&store, is_new_cluster).await;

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

    /// Starts the tasks that maintain the cluster's metadata until the store stops.
    fn spawn_control_tasks(store: &Arc<Store>, data_dir: Arc<DataDir>, own_info: BrokerInfo) {
        let reconciler = control::run_reconciler(store.clone(), data_dir, own_info);
        store.spawn_until_stopped(reconciler);
        store.spawn_until_stopped(control::run_placement(store.clone()));
        store.spawn_until_stopped(control::expire_consumers(store.clone()));
        store.spawn_until_stopped(control::expire_client_states(store.clone()));
        store.spawn_until_stopped(control::finish_transactions(store.clone()));
        store.spawn_until_stopped(control::run_audit_writer(store.clone()));
        control::spawn_queue_tasks(store);
    }

    /// Creates the built-in streams of a single broker, or waits until a new cluster is stable.
    async fn form_cluster(store: &Arc<Store>, is_new_cluster: bool) {
        if store.peers.others().is_empty() {
            // A single broker needs no other one to create the built-in streams.
            if let Err(error) = control::enable_streams_now(store).await {
                tracing::warn!(%error, "the built-in streams cannot be created yet");
            }
        } else if is_new_cluster {
            store.is_forming.store(true, Ordering::Relaxed);
            control::wait_until_stable(store).await;
            store.is_forming.store(false, Ordering::Relaxed);
        }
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

    fn object_directory(&self) -> &str {
        self.object_directory
            .get()
            .expect("the metadata has started")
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
            searches: AccountSemaphore::new(SEARCHES_MAX, SEARCHES_MAX - 1),
            line_counts: AccountSemaphore::new(SEARCHES_MAX, SEARCHES_MAX - 1),
            partitions,
            metadata,
            authenticator: self.environment.authenticator.clone(),
            failure_detector: Arc::new(failure_detector),
            peers: self.peers.clone(),
            faults: self.rpc_handler.faults().clone(),
            timestamps: self.timestamps.clone(),
            inflight: Arc::new(Semaphore::new(inflight_bytes_max.div_ceil(PERMIT_BYTES))),
            inflight_bytes_max,
            has_container_stream: self.config.has_container_stream,
            has_logs_stream: self.config.has_logs_stream,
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
}
