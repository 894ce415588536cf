//! Starts the background tasks that serve other brokers and maintain the logs.

use std::sync::Arc;

use aklight_cluster::QuiescenceMonitor;
use aklight_cluster::retention::{RetentionTask, TieringTask};
use aklight_partition::partition::compression;
use aklight_partition::partition::scrub::Scrubber;
use aklight_partition::stats::Stats;
use aklight_series::SeriesTasks;
use tokio::task::JoinHandle;

use super::NodeContext;
use crate::store::Store;

impl NodeContext {
    /// Makes this broker accept every kind of request from other brokers, and allows it to become the leader of
    /// partitions.
    pub(super) fn start_serving_peers(&self, store: &Store) {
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
    pub(super) fn spawn_log_maintenance(
        self: &Arc<Self>,
        store: &Store,
        stats: Stats,
    ) -> Vec<JoinHandle<()>> {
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
