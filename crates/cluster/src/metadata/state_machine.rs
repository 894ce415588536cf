//! The cluster's metadata: a small state that is changed by commands in its own Raft log.
//!
//! Commands and checkpoints are JSON, so that a person can read them and a later version can add fields. Applying a
//! command never fails because of its content. A command that no longer applies (such as an acknowledgement of a
//! consumer that was removed) changes nothing.

pub(crate) mod offline_accounts;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::sync::{Arc, OnceLock};

use aklight_auth::{AccountDirectory, Authenticator, DirectoryChange};
use aklight_common::{BrokerId, Offset, PartitionId, PartitionOffsets};
use aklight_log::BatchKind;
use aklight_partition::streams::{StreamChange, StreamTable};
use aklight_protocol::api::RetentionSetting;
use aklight_protocol::api::SeriesDeletion;
use aklight_raft::{CommittedEntry, GroupId, ReplicatedStateMachine, unsupported_format_error};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::client_state::{ClientStateChange, ClientStateTable, StateListeners};
use super::consumer_expiry::OverdueConsumer;
use super::consumer_patterns::{self, ConsumerPatterns};
use super::format_version::{FORMAT_VERSION_MIN, FormatError, check_format_version};
use super::settings::{SettingChange, SettingTable};
use super::topics::{TopicChange, TopicRegistry};
use super::transactions::{TransactionChange, TransactionTable};

/// A change of the metadata.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MetadataCommand {
    /// Creates the cluster.
    Create {
        /// The format version at which the cluster begins.
        format_version: u32,
        /// The number of partitions of the stream `default`. It never changes.
        partitions: u32,
        /// The brokers that form the cluster.
        brokers: BTreeMap<u64, BrokerInfo>,
        /// The streams whose logs the data directory has, if its metadata was lost.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        streams: Option<Arc<StreamTable>>,
    },
    /// Names the directory of a restored cluster in the object store, unless it has one.
    NameObjectDirectory(String),
    /// Changes the table of streams.
    Stream(StreamChange),
    /// Registers a new broker. That broker becomes a member when it first starts with an empty disk.
    ExpectBroker {
        /// An id that has never been used before.
        broker: u64,
        /// The address at which other brokers reach the new broker.
        peer: String,
    },
    /// A broker joins the cluster, or reports its current addresses.
    Announce {
        /// The id of the broker.
        broker: u64,
        /// The broker's addresses, and the id of its data directory.
        info: BrokerInfo,
    },
    /// Removes a broker from the cluster. The broker's id is never used again.
    RemoveBroker {
        /// The id of the broker.
        broker: u64,
    },
    /// Begins or cancels moving all replicas away from a broker, which is then removed.
    SetDecommissioning {
        /// The id of the broker.
        broker: u64,
        /// Whether all replicas are to be moved away from the broker.
        is_decommissioning: bool,
    },
    /// Makes a broker the preferred leader of a Raft group. The preferred broker leads the group whenever it can.
    SetPreferredLeader {
        /// The number of the group.
        group: u32,
        /// The id of the broker.
        broker: u64,
    },
    /// Registers a persistent consumer, or records that a registered consumer is still in use.
    Register {
        /// The id of the consumer.
        consumer: String,
        /// The next offset to send to the consumer, for each partition.
        positions: PartitionOffsets,
    },
    /// Raises the cluster's format version. Brokers may then write the newer formats.
    RaiseFormatVersion {
        /// The new version.
        format_version: u32,
    },
    /// Removes a persistent consumer and its positions.
    DeleteConsumer {
        /// The id of the consumer.
        consumer: String,
    },
    /// Rewinds the positions of a persistent consumer. A position that is already lower is not changed.
    Rewind {
        /// The id of the consumer.
        consumer: String,
        /// The next offset to send to the consumer, for each partition.
        positions: PartitionOffsets,
    },
    /// Sets the positions of a persistent consumer in some partitions.
    SetPositions {
        /// The id of the consumer.
        consumer: String,
        /// The next offset to send to the consumer, for each of these partitions.
        positions: PartitionOffsets,
    },
    /// Records what persistent consumers subscribe to, by their ids.
    SetPatterns(BTreeMap<String, ConsumerPatterns>),
    /// Deletes a topic.
    Topic(TopicChange),
    /// Changes the saved states of clients.
    States(Vec<ClientStateChange>),
    /// Changes a stored setting.
    Setting(SettingChange),
    /// Changes an account or a login session.
    Accounts(DirectoryChange),
    /// Records how far consumers have processed records.
    Acknowledge {
        /// For each acknowledgement: the consumer, the partition, and the first offset that is not acknowledged yet.
        acknowledged: Vec<(String, u32, u64)>,
    },
    /// Changes the table of transactions.
    Transaction(TransactionChange),
    /// Deletes samples of series. Nothing changes if there would be too many deletions.
    DeleteSeries(Vec<SeriesDeletion>),
}

/// A broker of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerInfo {
    /// The random id of the broker's data directory (see `data_dir`). It is empty until the broker has joined.
    pub incarnation: String,
    /// The address at which other brokers reach this broker.
    pub peer: String,
    /// The address at which clients reach this broker.
    pub client: String,
    /// The address of this broker's HTTP server.
    pub http: String,
    /// The addresses at which Kafka clients reach this broker, one for each listener.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kafka: Vec<String>,
    /// The broker's failure domain, if it has one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub rack: String,
}

/// The status of a broker in the cluster. A broker is identified by its id and its incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberStatus {
    /// The cluster does not exist yet, or this broker has not learned of the cluster yet.
    Undecided,
    /// The broker is not a member, and the cluster does not expect it to join.
    Unknown,
    /// The broker was added, and may join.
    Expected,
    /// The broker is a member.
    Member,
    /// A broker with this id is a member, but that member has a different data directory.
    IncarnationMismatch,
    /// The broker was a member and was removed.
    Removed,
}

/// The name of the cluster's directory in the object store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ObjectDirectory {
    /// Two clusters that are restored from one backup with the same addresses have the same id. Each must choose a
    /// name of its own, or it would delete the other's objects.
    Undecided,
    Named(String),
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Metadata {
    /// The highest format version that the cluster's logs may contain.
    format_version: u32,
    partitions: Option<u32>,
    brokers: BTreeMap<u64, BrokerInfo>,
    retired: BTreeSet<u64>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    decommissioning: BTreeSet<u64>,
    preferred: BTreeMap<u32, u64>,
    consumers: BTreeMap<String, PartitionOffsets>,
    /// The time of each consumer's last registration or acknowledgement, in microseconds since the Unix epoch. The
    /// times may differ between brokers. That is harmless, because brokers do not each decide which consumers have
    /// expired. One broker decides, and writes a command that names the consumer to remove.
    last_seen_us: BTreeMap<String, u64>,
    #[serde(default, skip_serializing_if = "AccountDirectory::is_new")]
    directory: AccountDirectory,
    #[serde(default, skip_serializing_if = "TopicRegistry::is_empty")]
    topics: TopicRegistry,
    #[serde(default, skip_serializing_if = "ClientStateTable::is_empty")]
    states: ClientStateTable,
    /// `None` until the first stream is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    streams: Option<Arc<StreamTable>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    patterns: BTreeMap<String, ConsumerPatterns>,
    #[serde(default, skip_serializing_if = "SettingTable::is_empty")]
    settings: SettingTable,
    #[serde(default, skip_serializing_if = "TransactionTable::is_unused")]
    transactions: TransactionTable,
    /// `None` stands for the cluster's id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    object_directory: Option<ObjectDirectory>,
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    series_deletions: Arc<[SeriesDeletion]>,
}

/// The metadata that results from the committed commands.
pub struct MetadataStateMachine {
    /// The newest table of streams that this broker knows. After a restart it can be newer than that in `state`.
    streams: watch::Sender<Arc<StreamTable>>,
    retention: watch::Sender<RetentionSetting>,
    series_deletions: watch::Sender<Arc<[SeriesDeletion]>>,
    /// Receives each change to the accounts. It is set by `connect`.
    authenticator: OnceLock<Arc<Authenticator>>,
    state: RwLock<Metadata>,
    /// This broker's connections that wait to be woken when a client's saved state changes.
    pub listeners: StateListeners,
}

impl Default for MetadataStateMachine {
    fn default() -> Self {
        Self {
            streams: watch::channel(Arc::new(StreamTable::new(0))).0,
            retention: watch::Sender::default(),
            series_deletions: watch::Sender::default(),
            authenticator: OnceLock::new(),
            state: RwLock::default(),
            listeners: StateListeners::default(),
        }
    }
}

impl MetadataStateMachine {
    /// Returns a receiver that follows the table of streams. Its version never decreases.
    pub fn watch_streams(&self) -> watch::Receiver<Arc<StreamTable>> {
        self.streams.subscribe()
    }

    /// Returns a receiver that follows the stored retention.
    pub fn watch_retention(&self) -> watch::Receiver<RetentionSetting> {
        self.retention.subscribe()
    }

    /// Returns a receiver that follows the deletions of series.
    pub fn watch_series_deletions(&self) -> watch::Receiver<Arc<[SeriesDeletion]>> {
        self.series_deletions.subscribe()
    }

    /// Passes on what the partitions need of the state.
    fn publish_settings(&self) {
        self.retention
            .send_replace(self.settings(SettingTable::retention));
        let deletions = self.state.read().series_deletions.clone();
        self.series_deletions.send_replace(deletions);
    }

    /// Calls `f` with the stored settings. `f` must be quick, because it blocks metadata changes.
    pub fn settings<T>(&self, f: impl FnOnce(&SettingTable) -> T) -> T {
        f(&self.state.read().settings)
    }

    /// Publishes a committed table of streams, unless a newer one is known.
    pub fn publish_streams(&self, new: Arc<StreamTable>) {
        self.streams.send_if_modified(|current| {
            let order = |table: &StreamTable| (table.version(), table.next_partition());
            let is_newer = order(&new) > order(current);
            if is_newer {
                *current = new;
            }
            is_newer
        });
    }

    /// Passes the accounts and sessions to the authenticator. From now on, it gets each change before
    /// the command counts as applied.
    pub fn connect(&self, authenticator: Arc<Authenticator>) {
        self.authenticator.get_or_init(|| authenticator);
        self.update_authenticator();
    }

    fn update_authenticator(&self) {
        let Some(authenticator) = self.authenticator.get() else {
            return;
        };
        // The lock is held during `set_directory`, so that outdated accounts cannot overwrite newer ones in the
        // authenticator.
        let state = self.state.read();
        authenticator.set_directory(Arc::new(state.directory.clone()));
    }

    /// Whether `change` has taken effect on the accounts and login sessions.
    pub fn has_applied(&self, change: &DirectoryChange) -> bool {
        self.state.read().directory.has_applied(change)
    }

    /// Calls `f` with the deleted topics. `f` must be quick, because it blocks metadata changes.
    pub fn topics<T>(&self, f: impl FnOnce(&TopicRegistry) -> T) -> T {
        f(&self.state.read().topics)
    }

    /// Calls `f` with the saved states of clients. `f` must be quick, because it blocks metadata changes.
    pub fn states<T>(&self, f: impl FnOnce(&ClientStateTable) -> T) -> T {
        f(&self.state.read().states)
    }

    /// Calls `f` with the transactions. `f` must be quick, because it blocks metadata changes.
    pub fn transactions<T>(&self, f: impl FnOnce(&TransactionTable) -> T) -> T {
        f(&self.state.read().transactions)
    }

    /// Makes restored metadata that of a new cluster with these brokers and streams. `transactions_version` is the
    /// version that the table of transactions had at the end of the backup.
    pub(crate) fn relocate(
        &self,
        brokers: BTreeMap<u64, BrokerInfo>,
        streams: Arc<StreamTable>,
        transactions_version: u64,
    ) {
        let state = &mut *self.state.write();
        state.transactions.fence_all(transactions_version);
        state.retired.clear();
        state.decommissioning.clear();
        state.preferred.clear();
        for positions in state.consumers.values_mut() {
            positions.retain(|id, _| !streams.is_deleted(id));
        }
        state.streams = state.streams.is_some().then_some(streams);
        state.object_directory = (brokers.len() > 1).then_some(ObjectDirectory::Undecided);
        state.brokers = brokers;
    }

    /// Returns the directory in the object store of the cluster with this id, or `None` if it has no name yet.
    pub fn object_directory(&self, cluster: &str) -> Option<String> {
        match &self.state.read().object_directory {
            None => Some(cluster.to_owned()),
            Some(ObjectDirectory::Named(name)) => Some(name.clone()),
            Some(ObjectDirectory::Undecided) => None,
        }
    }

    /// Returns the ids of all persistent consumers.
    pub fn consumer_ids(&self) -> Vec<String> {
        self.state.read().consumers.keys().cloned().collect()
    }

    /// Returns what a persistent consumer subscribes to, or `None` if that is not known.
    pub fn patterns(&self, consumer: &str) -> Option<ConsumerPatterns> {
        self.state.read().patterns.get(consumer).cloned()
    }

    /// Returns the number of partitions of the stream `default`, or `None` if the cluster is not created yet.
    pub fn partitions(&self) -> Option<u32> {
        self.state.read().partitions
    }

    /// Returns the highest format version that may be written.
    pub fn format_version(&self) -> u32 {
        self.state.read().format_version
    }

    /// Returns the brokers of the cluster, including those that were added but have not joined yet.
    pub fn brokers(&self) -> BTreeMap<BrokerId, BrokerInfo> {
        let state = self.state.read();
        state
            .brokers
            .iter()
            .map(|(id, info)| (BrokerId(*id), info.clone()))
            .collect()
    }

    /// Returns the brokers that have joined the cluster, in the order of their ids.
    pub fn members(&self) -> Vec<u64> {
        self.state.read().members()
    }

    /// Whether all replicas are being moved away from a broker.
    pub fn is_decommissioning(&self, broker: BrokerId) -> bool {
        self.state.read().decommissioning.contains(&broker.0)
    }

    /// Returns the status of a broker in the cluster.
    pub fn member_status(&self, broker: BrokerId, incarnation: &str) -> MemberStatus {
        let state = self.state.read();
        if state.partitions.is_none() {
            return MemberStatus::Undecided;
        }
        if state.retired.contains(&broker.0) {
            return MemberStatus::Removed;
        }

        match state
            .brokers
            .get(&broker.0)
            .map(|info| info.incarnation.as_str())
        {
            None => MemberStatus::Unknown,
            Some("") => MemberStatus::Expected,
            Some(existing) if existing == incarnation => MemberStatus::Member,
            Some(_) => MemberStatus::IncarnationMismatch,
        }
    }

    /// Returns the preferred leader of a Raft group, if a user has chosen one.
    pub fn preferred(&self, group: GroupId) -> Option<BrokerId> {
        self.state
            .read()
            .preferred
            .get(&group.number())
            .copied()
            .map(BrokerId)
    }

    /// Returns the positions of a persistent consumer, or `None` if it is not known.
    pub fn positions(&self, consumer: &str) -> Option<PartitionOffsets> {
        self.state.read().consumers.get(consumer).cloned()
    }

    /// Returns the time of a persistent consumer's last registration or acknowledgement, in microseconds since the Unix
    /// epoch.
    pub fn last_seen_us(&self, consumer: &str) -> Option<u64> {
        self.state.read().last_seen_us.get(consumer).copied()
    }

    /// Returns the persistent consumers whose last registration or acknowledgement was before `time_us`.
    pub(crate) fn last_seen_before(&self, time_us: u64) -> Vec<OverdueConsumer> {
        let state = self.state.read();
        state
            .last_seen_us
            .iter()
            .filter(|(_, last_seen_us)| **last_seen_us < time_us)
            .map(|(consumer, last_seen_us)| OverdueConsumer {
                id: consumer.clone(),
                last_seen_us: *last_seen_us,
            })
            .collect()
    }

    /// Whether a persistent consumer is registered.
    pub fn has_consumer(&self, consumer: &str) -> bool {
        self.state.read().consumers.contains_key(consumer)
    }

    /// Returns the number of known persistent consumers.
    pub(crate) fn consumer_count(&self) -> usize {
        self.state.read().consumers.len()
    }

    /// Returns the number of persistent consumers whose id begins with `prefix`.
    pub fn count_consumers_with_prefix(&self, prefix: &str) -> usize {
        let state = self.state.read();
        state
            .consumers
            .range(prefix.to_owned()..)
            .take_while(|(id, _)| id.starts_with(prefix))
            .count()
    }
}

impl Metadata {
    fn streams(&self) -> Arc<StreamTable> {
        self.streams
            .clone()
            .unwrap_or_else(|| Arc::new(StreamTable::new(self.partitions.unwrap_or_default())))
    }

    fn members(&self) -> Vec<u64> {
        self.brokers
            .iter()
            .filter(|(_, info)| !info.incarnation.is_empty())
            .map(|(id, _)| *id)
            .collect()
    }

    fn change_streams(&mut self, change: &StreamChange) {
        if !change.fits_members(&self.members()) {
            return;
        }
        let Ok(streams) = self.streams().apply(change) else {
            return;
        };

        if matches!(change, StreamChange::Delete { .. }) {
            for positions in self.consumers.values_mut() {
                positions.retain(|id, _| !streams.is_deleted(id));
            }
            self.preferred.retain(|group, _| {
                !matches!(GroupId::from_number(*group), GroupId::Partition(id) if streams.is_deleted(id))
            });
        }
        self.streams = Some(Arc::new(streams));
    }

    /// Applies the command of the log entry `index`, which was proposed at `time_us`.
    fn apply_command(&mut self, command: MetadataCommand, index: u64, time_us: u64) {
        match command {
            MetadataCommand::Accounts(change) => {
                self.directory.apply(change, index, time_us / 1_000_000)
            }
            MetadataCommand::Stream(change) => self.change_streams(&change),
            MetadataCommand::Create {
                format_version,
                partitions,
                brokers,
                streams,
            } => {
                if self.partitions.is_none() {
                    self.partitions = Some(partitions);
                    self.brokers = brokers;
                    self.streams = streams;
                    self.format_version = format_version;
                }
            }
            MetadataCommand::NameObjectDirectory(name) => {
                if self.object_directory == Some(ObjectDirectory::Undecided) {
                    self.object_directory = Some(ObjectDirectory::Named(name));
                }
            }
            MetadataCommand::ExpectBroker { broker, peer } => {
                if !self.retired.contains(&broker) {
                    let expected = BrokerInfo {
                        peer,
                        ..BrokerInfo::default()
                    };
                    self.brokers.entry(broker).or_insert(expected);
                }
            }
            MetadataCommand::Announce { broker, info } => self.announce(broker, info),
            MetadataCommand::RemoveBroker { broker } => {
                if self.brokers.remove(&broker).is_some() {
                    self.retired.insert(broker);
                    self.decommissioning.remove(&broker);
                    self.preferred.retain(|_, preferred| *preferred != broker);
                }
            }
            MetadataCommand::SetDecommissioning {
                broker,
                is_decommissioning,
            } => {
                if is_decommissioning && self.brokers.contains_key(&broker) {
                    self.decommissioning.insert(broker);
                } else {
                    self.decommissioning.remove(&broker);
                }
            }
            MetadataCommand::SetPreferredLeader { group, broker } => {
                if self.brokers.contains_key(&broker) {
                    self.preferred.insert(group, broker);
                }
            }
            MetadataCommand::RaiseFormatVersion { format_version } => {
                self.format_version = self.format_version.max(format_version)
            }
            MetadataCommand::DeleteConsumer { consumer } => self.delete_consumer(&consumer),
            MetadataCommand::Rewind {
                consumer,
                positions,
            } => self.rewind(&consumer, &positions),
            MetadataCommand::SetPositions {
                consumer,
                positions,
            } => self.set_positions(&consumer, &positions),
            MetadataCommand::SetPatterns(mut changes) => {
                changes.retain(|id, _| self.consumers.contains_key(id));
                consumer_patterns::apply(&mut self.patterns, changes);
            }
            MetadataCommand::Setting(change) => self.settings.apply(change),
            MetadataCommand::DeleteSeries(added) => {
                let mut deletions = self.series_deletions.to_vec();
                for new in added {
                    if !deletions.iter().any(|old| old.covers(&new)) {
                        deletions.retain(|old| !new.covers(old));
                        deletions.push(new);
                    }
                }
                if deletions.len() <= SeriesDeletion::COUNT_MAX {
                    self.series_deletions = deletions.into();
                }
            }
            MetadataCommand::Transaction(change) => {
                self.transactions.apply(change, time_us, &mut self.states)
            }
            MetadataCommand::Topic(change) => self.topics.apply(change),
            MetadataCommand::States(changes) => {
                for change in &changes {
                    self.states.apply(change);
                }
            }
            MetadataCommand::Register {
                consumer,
                positions,
            } => {
                self.last_seen_us.insert(consumer.clone(), time_us);
                self.consumers.entry(consumer).or_insert(positions);
            }
            MetadataCommand::Acknowledge { acknowledged } => {
                self.acknowledge(acknowledged, time_us)
            }
        }
    }

    fn set_positions(&mut self, consumer: &str, positions: &PartitionOffsets) {
        let streams = self.streams();
        let Some(stored) = self.consumers.get_mut(consumer) else {
            return;
        };

        for (id, offset) in positions.iter() {
            stored.set(id, offset);
        }
        // Position 0 needs an entry only in the stream `default`.
        stored.retain(|id, offset| {
            streams
                .for_partition(id)
                .is_some_and(|stream| offset.0 > 0 || stream.is_default())
        });
    }

    fn acknowledge(&mut self, acknowledged: Vec<(String, u32, u64)>, time_us: u64) {
        let streams = self.streams();
        for (consumer, partition, next) in acknowledged {
            let partition = PartitionId(partition);
            if streams.for_partition(partition).is_some()
                && let Some(positions) = self.consumers.get_mut(&consumer)
            {
                positions.raise(partition, Offset(next));
                self.last_seen_us.insert(consumer, time_us);
            }
        }
    }

    fn delete_consumer(&mut self, consumer: &str) {
        self.consumers.remove(consumer);
        self.last_seen_us.remove(consumer);
        self.patterns.remove(consumer);
    }

    fn rewind(&mut self, consumer: &str, positions: &PartitionOffsets) {
        if let Some(stored) = self.consumers.get_mut(consumer) {
            *stored = stored
                .iter()
                .map(|(id, position)| (id, position.min(positions.get(id))))
                .collect();
        }
    }

    /// Ignores a broker that was not expected to join, or whose id belongs to a member with another data directory.
    fn announce(&mut self, broker: u64, info: BrokerInfo) {
        if let Some(existing) = self.brokers.get_mut(&broker)
            && (existing.incarnation.is_empty() || existing.incarnation == info.incarnation)
        {
            *existing = info;
        }
    }
}

impl ReplicatedStateMachine for MetadataStateMachine {
    fn apply(&self, entry: &CommittedEntry<'_>) -> io::Result<()> {
        if entry.kind != BatchKind::Command {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "the metadata's log contains an entry of the wrong kind: {:?}",
                    entry.kind
                ),
            ));
        }

        let command = serde_json::from_slice(&entry.body.bytes).map_err(|error| {
            unsupported_format_error(&format!(
                "a command cannot be read ({error}): use the release that wrote it"
            ))
        })?;
        if let MetadataCommand::Create { format_version, .. }
        | MetadataCommand::RaiseFormatVersion { format_version } = command
        {
            check_format_version(format_version)?;
        }

        let changes_accounts = matches!(command, MetadataCommand::Accounts(_));
        let changes_settings = matches!(
            command,
            MetadataCommand::Setting(_) | MetadataCommand::DeleteSeries(_)
        );
        let changes_streams = matches!(
            command,
            MetadataCommand::Stream(_) | MetadataCommand::Create { .. }
        );
        let keys = match &command {
            MetadataCommand::States(changes) => {
                changes.iter().map(|change| change.key.clone()).collect()
            }
            _ => Vec::new(),
        };
        self.state
            .write()
            .apply_command(command, entry.index.0, entry.body.first_time_us);

        for key in &keys {
            self.listeners.wake(key);
        }
        if changes_streams {
            self.publish_streams(self.state.read().streams());
        }
        if changes_settings {
            self.publish_settings();
        }
        if changes_accounts {
            self.update_authenticator();
        }
        Ok(())
    }

    fn skip_lost(&self, _upto: Offset) {
        // The metadata's log holds commands and no records, so no records can be lost.
    }

    fn checkpoint(&self) -> io::Result<Vec<u8>> {
        let state = self.state.read();
        let mut checkpoint = Vec::new();
        // The state has no version until the cluster is created.
        let version = state.format_version.max(FORMAT_VERSION_MIN);
        writeln!(checkpoint, "{FORMAT_VERSION_PREFIX}{version}")?;
        serde_json::to_writer(&mut checkpoint, &*state)?;
        Ok(checkpoint)
    }

    fn restore(&self, _next_offset: Offset, checkpoint: &[u8]) -> io::Result<()> {
        if !checkpoint.is_empty() {
            *self.state.write() = read_checkpoint(checkpoint)?;
            self.update_authenticator();
            self.publish_streams(self.state.read().streams());
            self.publish_settings();
            self.listeners.wake_all();
        }
        Ok(())
    }
}

/// The text that begins every checkpoint. The version follows on the same line, and the metadata on the next line.
const FORMAT_VERSION_PREFIX: &str = "format ";

/// Checks the format version in the first line of the metadata's checkpoint, and returns the rest.
pub(crate) fn strip_format_line(checkpoint: &[u8]) -> Result<&[u8], FormatError> {
    let rest = checkpoint
        .strip_prefix(FORMAT_VERSION_PREFIX.as_bytes())
        .ok_or(FormatError::Older)?;
    let end = memchr::memchr(b'\n', rest).unwrap_or(rest.len());
    let version = std::str::from_utf8(&rest[..end])
        .ok()
        .and_then(|text| text.parse().ok());

    check_format_version(version.unwrap_or(u32::MAX))?;
    Ok(&rest[end..])
}

fn read_checkpoint(checkpoint: &[u8]) -> io::Result<Metadata> {
    Ok(serde_json::from_slice(strip_format_line(checkpoint)?)?)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::metadata::FORMAT_VERSION;

    fn create(brokers: BTreeMap<u64, BrokerInfo>) -> MetadataCommand {
        MetadataCommand::Create {
            format_version: FORMAT_VERSION_MIN,
            partitions: 2,
            brokers,
            streams: None,
        }
    }

    #[test]
    fn a_raised_format_version_never_decreases_and_this_release_refuses_its_checkpoint() {
        let metadata = MetadataStateMachine::default();
        let apply = |command| metadata.state.write().apply_command(command, 0, 1);
        let reload = || read_checkpoint(&metadata.checkpoint().expect("encoded"));
        assert_eq!(reload().expect("readable").partitions, None);

        apply(create(BTreeMap::new()));
        assert_eq!(
            reload().expect("readable").format_version,
            FORMAT_VERSION_MIN
        );

        apply(MetadataCommand::RaiseFormatVersion {
            format_version: FORMAT_VERSION + 1,
        });
        apply(MetadataCommand::RaiseFormatVersion {
            format_version: FORMAT_VERSION,
        });
        assert_eq!(metadata.format_version(), FORMAT_VERSION + 1);

        let error = reload().expect_err("too new");
        assert_eq!(
            error.kind(),
            io::ErrorKind::Unsupported,
            "the directory is not corrupt"
        );
        assert!(
            error
                .to_string()
                .contains("use that release or a later one"),
            "{error}"
        );
    }

    #[test]
    fn a_checkpoint_without_a_supported_version_is_refused() {
        for older in ["{}", "level 10\n{}", "format 11\n{}"] {
            assert_eq!(strip_format_line(older.as_bytes()), Err(FormatError::Older));
        }
        for newer in ["format 999\n{}", "format 99999999999\n", "format x"] {
            assert_matches!(
                strip_format_line(newer.as_bytes()),
                Err(FormatError::Newer(_))
            );
        }
    }

    #[test]
    fn a_deleted_consumer_registers_as_new() {
        let mut state = Metadata {
            partitions: Some(2),
            ..Metadata::default()
        };
        state.apply_command(register("deleted", &[1]), 0, 1);
        state.apply_command(register("kept", &[1]), 0, 2);
        state.apply_command(
            MetadataCommand::DeleteConsumer {
                consumer: "deleted".to_owned(),
            },
            0,
            3,
        );
        state.apply_command(acknowledge(&[("deleted", 0, 5)]), 0, 4);
        assert!(
            !state.consumers.contains_key("deleted") && !state.last_seen_us.contains_key("deleted")
        );

        state.apply_command(register("deleted", &[9]), 0, 5);
        assert_eq!(
            ["deleted", "kept"].map(|id| state.consumers[id].to_string()),
            ["0:9", "0:1"]
        );
    }

    fn register(consumer: &str, offsets: &[u64]) -> MetadataCommand {
        let positions = (0..)
            .map(PartitionId)
            .zip(offsets.iter().copied().map(Offset))
            .collect();
        MetadataCommand::Register {
            consumer: consumer.to_owned(),
            positions,
        }
    }

    fn acknowledge(acknowledged: &[(&str, u32, u64)]) -> MetadataCommand {
        let owned = acknowledged
            .iter()
            .map(|(id, partition, next)| (id.to_string(), *partition, *next));
        MetadataCommand::Acknowledge {
            acknowledged: owned.collect(),
        }
    }

    #[test]
    fn committed_offsets_never_decrease() {
        let mut state = Metadata {
            partitions: Some(2),
            ..Metadata::default()
        };
        state.apply_command(register("c", &[5, 6]), 0, 1);
        state.apply_command(register("c", &[9, 9]), 0, 2);
        assert_eq!(
            state.consumers["c"].to_string(),
            "0:5,1:6",
            "the first registration counts"
        );

        for next in [8, 7] {
            state.apply_command(acknowledge(&[("c", 1, next), ("deleted", 0, 1)]), 0, 3);
        }
        assert_eq!(state.consumers["c"].to_string(), "0:5,1:8");
    }

    #[test]
    fn the_time_of_the_last_activity_is_known_for_each_consumer() {
        let mut state = Metadata {
            partitions: Some(1),
            ..Metadata::default()
        };
        state.apply_command(register("older", &[1]), 0, 5);
        state.apply_command(register("old", &[1]), 0, 5);
        state.apply_command(register("new", &[1]), 0, 5);
        state.apply_command(acknowledge(&[("old", 0, 2), ("deleted", 0, 2)]), 0, 6);
        state.apply_command(register("new", &[1]), 0, 7);
        assert_eq!(
            ["older", "old", "new"].map(|id| state.last_seen_us[id]),
            [5, 6, 7]
        );
    }

    #[test]
    fn a_broker_id_belongs_to_one_incarnation_and_is_never_reused() {
        let info = |incarnation: &str| BrokerInfo {
            incarnation: incarnation.to_owned(),
            ..BrokerInfo::default()
        };
        let state_after = |commands: Vec<MetadataCommand>| {
            let mut state = Metadata::default();
            commands
                .into_iter()
                .for_each(|command| state.apply_command(command, 0, 1));
            state
        };

        let brokers = [(1, info("a"))].into();
        let create = create(brokers);
        let expect = MetadataCommand::ExpectBroker {
            broker: 2,
            peer: "b:7090".to_owned(),
        };
        let announce = |disk| MetadataCommand::Announce {
            broker: 2,
            info: info(disk),
        };
        let state = state_after(vec![
            create.clone(),
            expect.clone(),
            announce("one"),
            announce("two"),
        ]);
        assert_eq!(
            state.brokers[&2].incarnation, "one",
            "the second disk is refused"
        );

        let state = state_after(vec![create.clone(), announce("one")]);
        assert!(!state.brokers.contains_key(&2), "no broker 2 was expected");
        let retire = MetadataCommand::RemoveBroker { broker: 2 };
        let state = state_after(vec![
            create,
            expect.clone(),
            announce("one"),
            retire,
            expect,
        ]);
        assert!(!state.brokers.contains_key(&2), "it was retired");
    }
}
