//! The last stages of a node's start: creates the store that serves clients, and starts the tasks that maintain the
//! logs.

use std::sync::Arc;

use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::Foundation;
use crate::cluster::Pulse;
use crate::costly::Costly;
use crate::partition::scrub::Scrub;
use crate::partition::{Partition, Partitions, compression};
use crate::read::watch::Watches;
use crate::retention::Keeper;
use crate::sessions::Sessions;
use crate::stats::Stats;
use crate::store::{PERMIT_BYTES, Store};

/// At most this many workers of queues may wait for messages at a leader on another broker. Each keeps a request open,
/// and a connection between brokers carries only 1,024 requests at a time. Further workers wait at this broker.
const FAR_WAITS_MAX: usize = 1000;

impl Foundation<'_> {
    /// Creates the `Store` through which client connections and HTTP requests reach the broker's data.
    pub(super) fn store(
        &self,
        sessions: Arc<Sessions>,
        partitions: Arc<Partitions>,
        address: String,
        stats: Stats,
    ) -> Arc<Store> {
        let pulse = Pulse::new(
            self.peers.clone(),
            partitions.clone(),
            sessions.clone(),
            self.door.faults().clone(),
            self.events.clone(),
            self.stamp.clone(),
        );
        let inflight_bytes_max = self.config.inflight_bytes_max;
        Arc::new(Store {
            watches: Watches::new(partitions.clone()),
            partitions,
            sessions,
            gate: self.environment.gate.clone(),
            pulse: Arc::new(pulse),
            peers: self.peers.clone(),
            faults: self.door.faults().clone(),
            stamp: self.stamp.clone(),
            inflight: Arc::new(Semaphore::new(inflight_bytes_max.div_ceil(PERMIT_BYTES))),
            inflight_bytes_max,
            far_waits: Semaphore::new(FAR_WAITS_MAX),
            holders: parking_lot::Mutex::default(),
            costly: Costly::default(),
            readiness: Arc::default(),
            broker: self.config.broker,
            address,
            events: self.events.clone(),
            stats,
            ending: watch::channel(None).0,
            stopping: CancellationToken::new(),
        })
    }

    /// Makes this broker accept every kind of request from other brokers, and allows it to become the leader of
    /// partitions.
    pub(super) fn let_in(&self, store: &Store) {
        self.door.set_partitions(store.partitions.clone());
        store.partitions.iter().for_each(|partition| partition.group().may_lead(true));
        self.door.set_pulse(store.pulse.clone());
        tokio::spawn(store.pulse.clone().run(store.stopping.clone()));
    }

    /// Starts the tasks that compress, check and delete segments (the files of the logs) until the broker stops.
    /// Returns the task that compresses, which must finish before the logs are closed.
    pub(super) fn look_after_logs(&self, store: &Store, stats: Stats) -> Option<JoinHandle<()>> {
        let Store { partitions, sessions, stopping, .. } = store;
        let (clock, events) = (&self.environment.clock, self.events);
        let compresses = self.config.compresses;
        let compressing = compresses.then(|| {
            let (partitions, clock) = (partitions.clone(), clock.clone());
            tokio::spawn(compression::run(partitions, clock, events.clone(), stopping.clone()))
        });
        let groups =
            std::iter::once(sessions.group()).chain(partitions.iter().map(Partition::group));
        let logs = groups.map(|group| (group.id().to_string(), group.log().clone())).collect();
        let (events, clock) = (events.clone(), clock.clone());
        let scrub = Scrub { logs, clock, events: events.clone(), stats: stats.clone() };
        tokio::spawn(scrub.run(stopping.clone()));
        let keeper = Keeper {
            partitions: partitions.clone(),
            retention: self.config.retention,
            disk_bytes: self.config.disk_bytes,
            reserve_bytes: self.config.log.reserve_bytes,
            compresses,
            events,
            stats,
        };
        tokio::spawn(keeper.run(stopping.clone()));
        compressing
    }
}
