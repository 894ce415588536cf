//! The store: all parts of a running broker except its protocol servers. These servers use the store through
//! [`StoreHandle`](crate::StoreHandle), on behalf of a client. The public items of this file are for the broker's main
//! program.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_auth::Authenticator;
use aklight_cluster::metadata::{MemberStatus, MetadataStore};
use aklight_cluster::{BrokerStatus, FailureDetector, FaultInjector, InjectedFault, short_name};
use aklight_common::BrokerId;
use aklight_partition::blocking::BlockingExecutor;
use aklight_partition::events::EventLog;
use aklight_partition::partition::Partitions;
use aklight_partition::partition::lag_cache::LagCache;
use aklight_partition::read::pattern_watch::WatchRegistry;
use aklight_partition::stats::{Stats, WritePathCounts};
use aklight_partition::timestamp::TimestampGenerator;
use aklight_raft::{Peers, RaftGroup};
use aklight_series::limits::SeriesLimiter;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::account_semaphore::AccountSemaphore;

/// A replicated, partitioned log of records, with everything that this broker knows about its consumers and its
/// cluster.
pub struct Store {
    pub(crate) partitions: Arc<Partitions>,
    pub(crate) metadata: Arc<MetadataStore>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) failure_detector: Arc<FailureDetector>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) faults: Arc<FaultInjector>,
    pub(crate) timestamps: Arc<TimestampGenerator>,
    /// The memory budget for records that are being written, in units of [`PERMIT_BYTES`].
    pub(crate) inflight: Arc<Semaphore>,
    /// The total memory budget for records that are being written, in bytes.
    pub(crate) inflight_bytes_max: usize,
    /// See [`crate::StoreConfig::has_container_stream`].
    pub(crate) has_container_stream: bool,
    /// See [`crate::StoreConfig::has_logs_stream`].
    pub(crate) has_logs_stream: bool,
    /// Limits how many queue workers of this broker long-poll a leader on another broker.
    pub(crate) remote_polls: Semaphore,
    pub(crate) watches: Arc<WatchRegistry>,
    pub(crate) series_limiter: Arc<SeriesLimiter>,
    pub(crate) write_quotas: crate::quotas::WriteQuotas,
    pub(crate) subscription_quota: aklight_partition::read::subscription_quota::SubscriptionQuota,
    pub(crate) recent_metadata: aklight_series::RecentMetadata,
    /// Limits how many queries read the series stores at a time.
    pub(crate) queries: AccountSemaphore,
    /// Limits how many searches of records run at a time.
    pub(crate) searches: AccountSemaphore,
    /// The same for the requests of log rules.
    pub(crate) line_counts: AccountSemaphore,
    /// The number of partitions for which this broker has file descriptors.
    pub(crate) partitions_max: AtomicUsize,
    /// The `StateOwner::token` of each open connection that may use a client's saved state. If a state names a
    /// connection of this broker that is not in this set, the state is released.
    pub(crate) state_owners: Mutex<HashSet<u64>>,
    /// The `StateOwner::token` with which this process claims the role of the Kafka coordinator.
    pub(crate) coordinator_token: OnceLock<u64>,
    /// The Kafka addresses of the recent coordinators, each with the time at which it was last seen in that role.
    pub(crate) recent_coordinators: Mutex<BTreeMap<BrokerId, (Vec<String>, Instant)>>,
    /// The numbers of the decided transactions whose markers this broker has written, until the metadata shows that.
    pub(crate) marked_transactions: Mutex<HashSet<u64>>,
    pub(crate) blocking_executor: BlockingExecutor,
    /// Held while a readiness check reads the log. The check needs no login, so it may occupy only one thread.
    pub(crate) readiness: Arc<tokio::sync::Mutex<()>>,
    /// Held while the lag of consumers is counted, so that counting occupies only one thread.
    pub(crate) lag_cache: tokio::sync::Mutex<LagCache>,
    pub(crate) broker: BrokerId,
    /// Whether this broker forms a new cluster with others, and does not serve clients yet.
    pub(crate) is_forming: AtomicBool,
    /// See [`crate::PlacementConfig::rebuild_delay`].
    pub(crate) rebuild_delay: Duration,
    /// The address at which clients reach this broker.
    pub(crate) address: String,
    pub(crate) events: Arc<EventLog>,
    pub(crate) stats: Stats,
    /// The reason why this broker must stop by itself, or `None` if it need not stop.
    pub(crate) shutdown_reason: watch::Sender<Option<ShutdownReason>>,
    /// Cancelled when the broker shuts down.
    pub(crate) stopping: CancellationToken,
}

impl Store {
    /// Makes this broker refuse requests that would raise the number of replicas on a broker above `partitions`, for
    /// which its limit on open files suffices.
    pub fn set_partitions_max(&self, partitions: usize) {
        self.partitions_max.store(partitions, Ordering::Relaxed);
    }

    /// Returns the authenticator.
    #[must_use]
    pub const fn authenticator(&self) -> &Arc<Authenticator> {
        &self.authenticator
    }

    /// Returns the recent events.
    #[must_use]
    pub const fn events(&self) -> &Arc<EventLog> {
        &self.events
    }

    /// Returns the counters and gauges.
    #[must_use]
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns how often the partitions took each write path of a single replica since the broker started.
    #[must_use]
    pub fn write_paths(&self) -> WritePathCounts {
        self.partitions
            .all()
            .iter()
            .map(|partition| partition.write_paths())
            .sum()
    }

    /// Returns the executor for expensive work, which would block the async runtime's threads for too long.
    #[must_use]
    pub const fn blocking_executor(&self) -> &BlockingExecutor {
        &self.blocking_executor
    }

    /// Returns the token that is cancelled when the broker shuts down. Cancelling it stops all protocol servers.
    #[must_use]
    pub const fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    /// Returns a channel that reports the reason if this broker has to stop itself.
    #[must_use]
    pub fn shutdown_reason(&self) -> watch::Receiver<Option<ShutdownReason>> {
        self.shutdown_reason.subscribe()
    }

    /// Returns a receiver that shows which fault, if any, is currently injected into this broker for testing.
    #[must_use]
    pub fn fault(&self) -> watch::Receiver<Option<InjectedFault>> {
        self.faults.subscribe()
    }

    /// Returns the status that this broker reports to the others.
    #[must_use]
    pub fn status(&self) -> BrokerStatus {
        self.failure_detector.local_status()
    }

    /// Returns the cluster's name, which is not a secret: the first digits of its id.
    #[must_use]
    pub fn cluster_name(&self) -> String {
        short_name(&self.peers.cluster())
    }

    /// Returns the HTTP addresses of the cluster's brokers, and the address at which clients reach this broker.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        let brokers = self.metadata.state().brokers().into_values();
        brokers
            .map(|broker| broker.http)
            .chain([self.address.clone()])
            .collect()
    }

    /// Returns the addresses for clients that the brokers of the cluster have announced.
    #[must_use]
    pub fn client_addresses(&self) -> Vec<String> {
        let brokers = self.metadata.state().brokers().into_values();
        brokers
            .map(|broker| broker.client)
            .filter(|address| !address.is_empty())
            .collect()
    }

    /// Whether a broker was removed from the cluster, as far as this broker knows.
    #[must_use]
    pub fn is_removed(&self, broker: BrokerId) -> bool {
        self.metadata.state().member_status(broker, "") == MemberStatus::Removed
    }

    /// Returns the Raft term of the metadata's last entry. It rises whenever the metadata gets a new leader.
    #[must_use]
    pub fn metadata_term(&self) -> u64 {
        self.metadata
            .group()
            .log()
            .bounds()
            .last
            .map_or(0, |(term, _)| term.0)
    }

    /// Returns the number of partitions of the stream `default`.
    #[must_use]
    pub fn default_partitions(&self) -> usize {
        self.partitions.default.len()
    }

    /// Returns the number of partitions of all streams that are open on this broker.
    #[must_use]
    pub fn open_partitions(&self) -> usize {
        self.partitions.all().len()
    }

    /// Returns all Raft groups: that of the metadata, and then one for each partition.
    pub(crate) fn groups(&self) -> Vec<RaftGroup> {
        let partitions = self.partitions.all();
        std::iter::once(self.metadata.group())
            .chain(partitions.iter().map(|partition| partition.group()))
            .cloned()
            .collect()
    }

    /// Runs a background task, and cancels it when the broker shuts down.
    pub(crate) fn spawn_until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        // With a boxed future, tokio's code for a task is compiled once.
        tokio::spawn(
            self.stopping
                .clone()
                .run_until_cancelled_owned(task.boxed()),
        );
    }
}

/// Why a broker stops by itself, without a request from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownReason {
    /// One of the broker's logs needs repair. The broker must restart, because repairs are made at startup.
    RestartForRepair,
    /// The broker was removed from its cluster, and no other broker needs it any more.
    Removed,
}

/// The number of bytes that one semaphore permit stands for. Semaphores enforce the limits on memory use.
pub const PERMIT_BYTES: usize = 1024;

/// Returns how many semaphore permits reserve `bytes` bytes of a memory budget. The result is at least one.
#[must_use]
pub fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(PERMIT_BYTES).max(1)).unwrap_or(u32::MAX)
}
