//! The last stages of a node's start: creates the store that serves clients, and starts the tasks that maintain the
//! logs.

use std::sync::Arc;

use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::StartupContext;
use crate::blocking::BlockingExecutor;
use crate::cluster::FailureDetector;
use crate::metadata::MetadataStore;
use crate::partition::scrub::Scrubber;
use crate::partition::{Partition, Partitions, compression};
use crate::read::watch::WatchRegistry;
use crate::retention::RetentionTask;
use crate::stats::Stats;
use crate::store::{PERMIT_BYTES, Store};

/// At most this many workers of queues may wait for messages at a leader on another broker. Each keeps a request open,
/// and a connection between brokers carries only 1,024 requests at a time. Further workers wait at this broker.
const REMOTE_POLLS_MAX: usize = 1000;

impl StartupContext<'_> {
    /// Creates the `Store` through which client connections and HTTP requests reach the broker's data.
    pub(super) fn build_store(
        &self,
        metadata: Arc<MetadataStore>,
        partitions: Arc<Partitions>,
        address: String,
        stats: Stats,
    ) -> Arc<Store> {
        let failure_detector = FailureDetector::new(
            self.peers.clone(),
            partitions.clone(),
            metadata.clone(),
            self.rpc_handler.faults().clone(),
            self.events.clone(),
            self.timestamps.clone(),
        );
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
    pub(super) fn start_serving_peers(&self, store: &Store) {
        self.rpc_handler.set_partitions(store.partitions.clone());
        store.partitions.iter().for_each(|partition| partition.group().set_electable(true));
        self.rpc_handler.set_failure_detector(store.failure_detector.clone());
        tokio::spawn(store.failure_detector.clone().run(store.stopping.clone()));
    }

    /// Starts the tasks that compress, check and delete segments (the files of the logs) until the broker stops.
    /// Returns the task that compresses, which must finish before the logs are closed.
    pub(super) fn spawn_log_maintenance(
        &self,
        store: &Store,
        stats: Stats,
    ) -> Option<JoinHandle<()>> {
        let Store { partitions, metadata, stopping, .. } = store;
        let (clock, events) = (&self.environment.clock, self.events);
        let compresses = self.config.compresses;
        let compression_task = compresses.then(|| {
            let (partitions, clock) = (partitions.clone(), clock.clone());
            tokio::spawn(compression::run(partitions, clock, events.clone(), stopping.clone()))
        });
        let groups =
            std::iter::once(metadata.group()).chain(partitions.iter().map(Partition::group));
        let logs = groups.map(|group| (group.id().to_string(), group.log().clone())).collect();
        let (events, clock) = (events.clone(), clock.clone());
        let scrub = Scrubber { logs, clock, events: events.clone(), stats: stats.clone() };
        tokio::spawn(scrub.run(stopping.clone()));
        let retention = RetentionTask {
            partitions: partitions.clone(),
            retention: self.config.retention,
            disk_bytes: self.config.disk_bytes,
            reserve_bytes: self.config.log.reserve_bytes,
            compresses,
            events,
            stats,
        };
        tokio::spawn(retention.run(stopping.clone()));
        compression_task
    }
}
