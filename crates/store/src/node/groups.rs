//! Starts the Raft groups of a broker: first that of the metadata, and then one for each partition.

use std::collections::BTreeSet;
use std::sync::Arc;

use aklight_cluster::data_dir::BrokerIdentity;
use aklight_cluster::metadata::{BrokerInfo, ConsumerExpiry, MetadataStateMachine, MetadataStore};
use aklight_common::{BrokerId, PartitionId};
use aklight_log::{Log, OpenReport};
use aklight_partition::base::{BaseDir, RemoteDir};
use aklight_partition::partition::remote_cache::RemoteCache;
use aklight_partition::partition::{
    PartitionContext, PartitionStateMachine, Partitions, ProxyContext, StartedReplica,
};
use aklight_partition::streams::{Assignment, SERIES_STREAM_ID, StreamDefaults, StreamTable};
use aklight_raft::{
    BootstrapMode, GroupConfig, GroupId, RaftGroup, ReplicatedStateMachine, committed_hint,
};
use tokio::sync::watch;

use super::logs::{self, OpenedLogs};
use super::{AdvertisedAddresses, NodeContext, NodeError};
use crate::config::StoreConfig;

/// The result of [`NodeContext::start_groups`].
pub(super) struct StartedGroups {
    pub(super) metadata: Arc<MetadataStore>,
    pub(super) partitions: Arc<Partitions>,
    /// What this broker announces about itself.
    pub(super) own_info: BrokerInfo,
    /// Whether this is the first start of one of the cluster's initial members.
    pub(super) is_new_cluster: bool,
}

impl NodeContext {
    /// Finds the cluster or creates it, and starts the Raft group of the metadata and one for each partition.
    pub(super) async fn start_groups(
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
        for peer in &peer_addresses {
            peers.set_address(peer.id, &peer.address);
        }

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
            .map(|peer| peer.id)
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
            .start_metadata(metadata_log, report, &bootstrap)
            .await?;
        require_peers(config, metadata.group().voters())?;

        let own_info = self.own_info(addresses);
        let count = self.wait_for_partition_count(&metadata, &own_info, existing_partitions);
        let count = self.unless_removed(count).await?;

        let changes = self.wait_for_streams(&metadata, count).await;
        let streams = changes.borrow().clone();
        let partitions = self
            .start_partitions(
                &metadata,
                &bootstrap,
                &streams,
                &changes,
                count,
                opened_logs,
            )
            .await?;
        logs::mark_complete(data_dir, !peers.others().is_empty())?;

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
            self.stream_defaults(),
            metadata.state().watch_retention(),
            metadata.state().watch_series_deletions(),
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

    /// Starts the local replicas in parallel, so that a partition that waits for a repair does not delay the others.
    /// The first `count` partitions are those of the stream `default`, and `opened_logs` begins with their logs.
    async fn start_partitions(
        &self,
        metadata: &MetadataStore,
        metadata_bootstrap: &BootstrapMode,
        streams: &StreamTable,
        changes: &watch::Receiver<Arc<StreamTable>>,
        count: u32,
        opened_logs: Vec<(Log, OpenReport)>,
    ) -> Result<Vec<StartedReplica>, NodeError> {
        let mut opened_logs = opened_logs.into_iter();

        // The logs that may not exist yet are created later, because that can fail on a full disk.
        let mut starting = Vec::new();
        let ids = streams.partitions();
        for id in ids.filter(|id| id.0 < count || self.is_saved_replica(streams, *id)) {
            self.check_partition_log(streams, id)?;

            let (opened, bootstrap) = if id.0 < count {
                (
                    opened_logs.next(),
                    partition_bootstrap_mode(id, metadata_bootstrap, &metadata.group().voters()),
                )
            } else {
                (None, self.bootstrap_mode(streams, id))
            };
            starting.push(self.start_partition(id, opened, bootstrap, changes.clone()));
        }

        for (log, _) in opened_logs {
            log.close();
        }
        let started = futures_util::future::try_join_all(starting).await?;
        Ok(started.into_iter().flatten().collect())
    }

    /// Publishes the saved streams, if any, and waits until the table of streams has `count` partitions.
    async fn wait_for_streams(
        &self,
        metadata: &MetadataStore,
        count: u32,
    ) -> watch::Receiver<Arc<StreamTable>> {
        if let Some(saved) = &self.saved_streams {
            metadata.state().publish_streams(saved.clone());
        }
        let mut changes = metadata.state().watch_streams();
        // A new cluster's table is published just after its number of partitions.
        let _ = changes
            .wait_for(|streams| streams.next_partition().0 >= count)
            .await;
        changes
    }

    /// Whether the saved streams already show this broker's current replica of a partition.
    fn is_saved_replica(&self, streams: &StreamTable, id: PartitionId) -> bool {
        let broker = self.config.broker;
        let since = streams.held_since(id, broker);
        since.is_some()
            && self
                .saved_streams
                .as_ref()
                .is_some_and(|saved| saved.held_since(id, broker) == since)
    }

    /// Checks that the log of a partition is not missing.
    fn check_partition_log(&self, streams: &StreamTable, id: PartitionId) -> Result<(), NodeError> {
        if self.is_only_replica(streams.assignment(id)) {
            self.check_only_replica(id)?;
        } else {
            let has_peers = !self.peers.others().is_empty();
            self.data_dir
                .check_log_exists(&self.data_dir.partition(id), has_peers)?;
        }
        Ok(())
    }

    /// Returns what this broker announces about itself.
    fn own_info(&self, addresses: &AdvertisedAddresses) -> BrokerInfo {
        let own_peer = self
            .config
            .peers
            .iter()
            .find(|peer| peer.id == self.config.broker);
        BrokerInfo {
            incarnation: self.data_dir.identity().incarnation,
            peer: own_peer
                .map(|peer| peer.address.clone())
                .unwrap_or_default(),
            client: addresses.client.clone(),
            http: addresses.http.clone(),
            kafka: addresses.kafka.clone(),
            rack: self.config.placement.rack.clone(),
        }
    }

    fn stream_defaults(&self) -> StreamDefaults {
        let config = &self.config;
        let is_tiered = self.remote_storage.is_some();
        StreamDefaults {
            retention: config.retention,
            series_retention_ms: config
                .series
                .retention
                .map_or(0, |age| age.as_millis() as u64),
            segment_bytes: config.log.segment_bytes,
            disk_bytes: config.disk_bytes,
            local_bytes: is_tiered.then_some(config.tiering.local_bytes),
        }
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
            floor: assignment.and_then(|assignment| assignment.floor),
            is_throttled: is_new_replica
                || assignment
                    .is_some_and(|assignment| !assignment.replicas.contains(&self.config.broker.0)),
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
        match assignment {
            Some(assignment) => assignment.holders.len() == 1,
            None => self.peers.others().is_empty(),
        }
    }

    async fn start_metadata(
        &self,
        mut log: Log,
        mut report: OpenReport,
        bootstrap: &BootstrapMode,
    ) -> Result<Arc<MetadataStore>, NodeError> {
        // The first member of the list campaigns, and the last broker is the preferred leader of the metadata.
        let mut bootstrap = bootstrap.clone();
        if let BootstrapMode::Members(members) = &mut bootstrap {
            members.reverse();
        }

        let (state_machine, group) = loop {
            let repaired = self.repair_metadata_log(log, report).await?;
            let state_machine = Arc::new(MetadataStateMachine::default());
            if let Some(group) = self
                .start_group(
                    GroupId::Metadata,
                    repaired,
                    state_machine.clone(),
                    &bootstrap,
                    None,
                )
                .await?
            {
                break (state_machine, group);
            }

            (log, report) = self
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

    /// Starts the local replica of a partition. Returns `None` if it is deleted or moved while it waits for a repair.
    pub(super) async fn start_partition(
        &self,
        id: PartitionId,
        mut opened: Option<(Log, OpenReport)>,
        bootstrap: BootstrapMode,
        streams: watch::Receiver<Arc<StreamTable>>,
    ) -> Result<Option<StartedReplica>, NodeError> {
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
                let is_base_replaced = self.repair_base(group_id, &base_dir, &log).await?;
                Ok::<_, NodeError>(if is_base_replaced { None } else { Some(log) })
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
        Ok(Some(StartedReplica {
            id,
            group,
            state_machine,
        }))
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
    let others: Vec<_> = members
        .into_iter()
        .filter(|id| *id != config.broker)
        .map(|id| id.to_string())
        .collect();
    if others.is_empty() || !config.peers.is_empty() {
        return Ok(());
    }
    Err(NodeError::NoPeers {
        broker: config.broker.0,
        others: others.join(", "),
    })
}
