//! The cluster's metadata store, and the registrations and positions of persistent consumers.
//!
//! Registrations and acknowledged offsets are part of the cluster's metadata: they are commands in a separate Raft
//! group. There can be thousands of acknowledgements at a time. While one command is being written, this broker
//! collects the acknowledgements that arrive. The next command carries the newest offset of each consumer and partition
//! ([`MetadataStore::run`]).
//!
//! Invariant: the acknowledged offset of a consumer never decreases, unless a user resets it
//! ([`MetadataStore::reset`]).

mod client_state;
mod consumer_expiry;
mod consumer_patterns;
mod format_version;
mod pattern_writer;
mod settings;
mod state_machine;
mod topics;
pub mod transactions;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, PartitionId, PartitionOffsets, boxed};
use aklight_partition::StoreError;
use aklight_partition::streams::StreamTable;
use aklight_partition::timestamp::TimestampGenerator;
use aklight_raft::{Proposal, ProposeError, RaftGroup};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub use client_state::{
    ClientState, ClientStateChange, STATES_BYTES_MAX, StateOwner, Will, create_will,
};
pub use consumer_expiry::{ConsumerExpiry, OverdueConsumer, OverdueConsumers};
pub use consumer_patterns::{CONSUMER_PATTERNS_MAX, ConsumerPatterns};
pub use format_version::{FORMAT_VERSION, FormatError};
pub(crate) use format_version::{FORMAT_VERSION_MIN, check_format_version};
pub use settings::{SettingChange, StoredSetting, setting_key};
pub use state_machine::offline_accounts::read_accounts;
pub(crate) use state_machine::offline_accounts::read_streams;
pub(crate) use state_machine::strip_format_line;
pub use state_machine::{BrokerInfo, MemberStatus, MetadataCommand, MetadataStateMachine};
pub use topics::{DeletedRange, TOPIC_MARKERS_MAX, TopicChange};

/// The maximum number of persistent consumers. Each takes about 100 bytes in memory and in every checkpoint. Without a
/// limit, a client that keeps registering new consumer ids could fill the memory and the disk.
pub(crate) const CONSUMERS_MAX: usize = 10_000;

/// The size in bytes at which the metadata's log is purged. The purged entries are not needed, because the checkpoint
/// holds the current metadata.
const METADATA_BYTES_MAX: u64 = 64 << 20;

/// How often the size of the metadata's log is checked.
const PURGE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Consumers' acknowledgements are stored as commands in the metadata's log. A checkpoint is written after this many of
/// these commands. This limits how many acknowledgements can be lost if the log is corrupt, at the cost of one small
/// file every few minutes.
const COMMANDS_PER_CHECKPOINT: u32 = 256;

/// The minimum pause between two checkpoints. Without it, ten thousand registrations could cause ten thousand
/// checkpoints, each of which holds all consumers.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a caller waits for a command to be stored, including elections.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a consumer was not registered or an offset was not stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    /// There are too many consumers.
    #[error(
        "this cluster has reached its limit of {CONSUMERS_MAX} persistent consumers: register with persistent 0, use the id of an existing consumer, or delete one with FORGET_CONSUMER"
    )]
    TooManyConsumers,
    /// The metadata cannot be written. The caller may try again.
    #[error("the cluster's metadata cannot be written now: {0}")]
    Unavailable(String),
    /// This broker cannot write the metadata until it is restarted.
    #[error("the cluster's metadata cannot be written: {0}")]
    Stopped(String),
}

impl From<ProposeError> for MetadataError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Stopped(_) => Self::Stopped(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<MetadataError> for StoreError {
    fn from(error: MetadataError) -> Self {
        match error {
            MetadataError::TooManyConsumers => Self::Busy(error.to_string()),
            MetadataError::Unavailable(_) | MetadataError::Stopped(_) => {
                Self::Unavailable(error.to_string())
            }
        }
    }
}

#[derive(Debug, Default)]
struct PendingOffsets {
    // The first offset that is not acknowledged yet, by consumer and partition.
    offsets: HashMap<(Arc<str>, PartitionId), Offset>,
    // The consumer offsets that are currently being written to the metadata log.
    writing: HashMap<(Arc<str>, PartitionId), Offset>,
    // The total number of acknowledgements received from consumers so far.
    count: u64,
}

fn register_command(consumer: &str, positions: &PartitionOffsets) -> MetadataCommand {
    MetadataCommand::Register {
        consumer: consumer.to_owned(),
        positions: positions.clone(),
    }
}

/// A persistent consumer that is connected to this broker.
pub struct ConnectedConsumer {
    metadata: Arc<MetadataStore>,
    id: Arc<str>,
}

impl Drop for ConnectedConsumer {
    fn drop(&mut self) {
        let mut connected = self.metadata.connected.lock();
        if let Some(connections) = connected.get_mut(&self.id) {
            *connections -= 1;
            if *connections == 0 {
                connected.remove(&self.id);
            }
        }
    }
}

/// How many acknowledgements from consumers this broker has made durable (`count`). If the broker cannot store the
/// remaining ones, `failed` holds the error.
#[derive(Debug, Clone, Default)]
struct CommitProgress {
    count: u64,
    failed: Option<MetadataError>,
}

/// Reads and writes the cluster's metadata, and commits the offsets of persistent consumers.
pub struct MetadataStore {
    group: RaftGroup,
    state_machine: Arc<MetadataStateMachine>,
    timestamps: Arc<TimestampGenerator>,
    expiry: ConsumerExpiry,
    pending: Mutex<PendingOffsets>,
    /// The persistent consumers that are connected to this broker, and the number of connections of each.
    connected: Mutex<HashMap<Arc<str>, usize>>,
    pending_notify: Notify,
    /// The patterns of persistent consumers that are not written yet.
    pending_patterns: Mutex<BTreeMap<String, ConsumerPatterns>>,
    patterns_notify: Notify,
    checkpoint_requested: Notify,
    durable: watch::Sender<CommitProgress>,
}

impl MetadataStore {
    /// Creates the store on top of the metadata's running Raft group.
    pub fn new(
        group: RaftGroup,
        state_machine: Arc<MetadataStateMachine>,
        timestamps: Arc<TimestampGenerator>,
        expiry: ConsumerExpiry,
    ) -> Self {
        Self {
            group,
            state_machine,
            timestamps,
            expiry,
            pending: Mutex::default(),
            connected: Mutex::default(),
            pending_notify: Notify::new(),
            pending_patterns: Mutex::default(),
            patterns_notify: Notify::new(),
            checkpoint_requested: Notify::new(),
            durable: watch::channel(CommitProgress::default()).0,
        }
    }

    /// Waits until this broker has applied all metadata that any broker has committed.
    pub async fn barrier(&self, wait: Duration) -> Result<(), MetadataError> {
        Ok(self.group.barrier(wait).await?)
    }

    /// Returns the positions of a consumer, or `None` if it is not registered. First waits until this broker's metadata
    /// is up to date, because the consumer may have been connected to another broker very recently.
    ///
    /// # Errors
    /// When the positions cannot be determined.
    pub async fn resume_positions(
        &self,
        id: &str,
    ) -> Result<Option<PartitionOffsets>, MetadataError> {
        self.group.barrier(WRITE_TIMEOUT).await?;
        let positions = self.positions(&id.into());
        if let Some(positions) = &positions {
            self.touch(id, positions).await;
        }
        Ok(positions)
    }

    /// Marks a persistent consumer as connected to this broker until the returned value is dropped.
    #[must_use]
    pub fn connect(self: &Arc<Self>, id: Arc<str>) -> ConnectedConsumer {
        *self.connected.lock().entry(id.clone()).or_default() += 1;
        ConnectedConsumer {
            metadata: self.clone(),
            id,
        }
    }

    /// Whether a persistent consumer is connected to this broker.
    pub fn is_connected(&self, id: &str) -> bool {
        self.connected.lock().contains_key(id)
    }

    /// Marks the connected consumers as still in use, in the cluster's metadata. Otherwise a consumer that acknowledges
    /// no records for weeks would expire.
    pub async fn touch_connected(&self) {
        let connected: Vec<_> = self.connected.lock().keys().cloned().collect();
        for id in connected {
            if let Some(positions) = self.state_machine.positions(&id) {
                self.touch(&id, &positions).await;
            }
        }
    }

    /// Returns when the positions of disconnected consumers are deleted.
    pub const fn expiry(&self) -> ConsumerExpiry {
        self.expiry
    }

    /// Returns the consumers that have been disconnected for longer than the expiry time.
    pub fn overdue(&self) -> Vec<OverdueConsumer> {
        let expiry_us = u64::try_from(self.expiry.timeout().as_micros()).unwrap_or(u64::MAX);
        self.state_machine
            .last_seen_before(self.timestamps.now_us().saturating_sub(expiry_us))
    }

    /// Whether a persistent consumer is registered in the cluster.
    ///
    /// # Errors
    /// When this cannot be determined.
    pub async fn is_registered(&self, id: &str) -> Result<bool, MetadataError> {
        self.group.barrier(WRITE_TIMEOUT).await?;
        Ok(self.state_machine.positions(id).is_some())
    }

    /// Records that a consumer is still in use, unless its last registration or acknowledgement is recent.
    async fn touch(&self, id: &str, positions: &PartitionOffsets) {
        let last_seen_us = self.state_machine.last_seen_us(id).unwrap_or_default();
        let idle_us = self.timestamps.now_us().saturating_sub(last_seen_us);
        if u128::from(idle_us) > self.expiry.touch_interval().as_micros()
            && let Err(error) = self.write(&register_command(id, positions)).await
        {
            tracing::debug!(%error, "cannot record that a consumer is still in use");
        }
    }

    /// Registers a new persistent consumer that starts reading at `ends`, the end offset of each partition. Returns the
    /// consumer's positions after the registration.
    ///
    /// # Errors
    /// When there are too many consumers, or the registration cannot be stored.
    pub async fn register(
        &self,
        id: &str,
        ends: PartitionOffsets,
    ) -> Result<PartitionOffsets, MetadataError> {
        if self.state_machine.consumer_count() >= CONSUMERS_MAX {
            return Err(MetadataError::TooManyConsumers);
        }
        self.write(&register_command(id, &ends)).await?;
        self.request_checkpoint();
        self.state_machine
            .positions(id)
            .ok_or_else(|| MetadataError::Unavailable("the consumer was deleted again".to_owned()))
    }

    /// Returns the positions of a persistent consumer. They include acknowledgements that are not durable yet.
    pub fn positions(&self, id: &Arc<str>) -> Option<PartitionOffsets> {
        let pending = self.pending.lock();
        let mut positions = self.state_machine.positions(id)?;
        for ((consumer, partition), next) in pending.writing.iter().chain(&pending.offsets) {
            if consumer == id {
                positions.raise(*partition, *next);
            }
        }
        Some(positions)
    }

    /// Writes a command that sets the positions of a persistent consumer. The consumer must not be connected.
    ///
    /// # Errors
    /// When the command cannot be written in time.
    pub async fn reset(&self, command: &MetadataCommand) -> Result<(), MetadataError> {
        // The consumer's last acknowledgements at this broker are stored first, so that they cannot undo the change.
        let count = self.pending.lock().count;
        let timed_out = |_| MetadataError::Unavailable("acknowledgements are waiting".to_owned());
        timeout(WRITE_TIMEOUT, self.wait_durable(count))
            .await
            .map_err(timed_out)??;
        self.write(command).await
    }

    /// Accepts an acknowledgement: the consumer continues at `next`. Returns its serial number. Pass it to
    /// `wait_durable`.
    pub fn acknowledge(&self, id: &Arc<str>, partition: PartitionId, next: Offset) -> u64 {
        let mut pending = self.pending.lock();
        let offset = pending.offsets.entry((id.clone(), partition)).or_default();
        *offset = next.max(*offset);
        pending.count += 1;
        let count = pending.count;
        drop(pending);
        self.pending_notify.notify_one();
        count
    }

    /// Waits until the acknowledgement with the serial number `count`, and all before it, are durable.
    ///
    /// # Errors
    /// When they cannot become durable.
    pub async fn wait_durable(&self, count: u64) -> Result<(), MetadataError> {
        let mut durable = self.durable.subscribe();
        let reached = durable
            .wait_for(|durable| durable.count >= count || durable.failed.is_some())
            .await
            .map_err(|_| MetadataError::Unavailable("the broker is shutting down".to_owned()))?;
        match &reached.failed {
            Some(error) if reached.count < count => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Writes consumers' acknowledgements to the metadata's log, and purges the log when it is too large. Runs
    /// until `stop` is cancelled, and then makes a last attempt to write the remaining acknowledgements.
    #[boxed]
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        // `purging` purges the metadata's log. It runs concurrently with the writes, so that a slow purge does not
        // delay acknowledgements. The purge runs even if this broker has no clients, because acknowledgements made at
        // other brokers also fill its replica.
        let purging = async {
            loop {
                sleep(PURGE_CHECK_INTERVAL).await;
                self.purge_log().await;
            }
        };
        tokio::join!(
            stop.run_until_cancelled(purging),
            stop.run_until_cancelled(self.run_checkpointer()),
            stop.run_until_cancelled(self.run_pattern_writer()),
            self.run_commit_loop(&stop)
        );
    }

    async fn run_commit_loop(&self, stop: &CancellationToken) {
        let mut written = 0;
        loop {
            let stopping = stop
                .run_until_cancelled(self.pending_notify.notified())
                .await
                .is_none();
            let (offsets, count) = {
                let mut pending = self.pending.lock();
                let offsets = std::mem::take(&mut pending.offsets);
                pending.writing.clone_from(&offsets);
                (offsets, pending.count)
            };
            if !offsets.is_empty() {
                self.commit_offsets(offsets, count).await;
                written += 1;
            }
            if written >= COMMANDS_PER_CHECKPOINT {
                written = 0;
                self.checkpoint_requested.notify_one();
            }
            if stopping {
                return;
            }
        }
    }

    /// Creates the cluster's metadata at the first start.
    ///
    /// # Errors
    /// When the metadata cannot be written.
    #[boxed]
    pub async fn create(
        &self,
        partitions: u32,
        brokers: BTreeMap<u64, BrokerInfo>,
        streams: Option<Arc<StreamTable>>,
    ) -> Result<(), MetadataError> {
        let command = MetadataCommand::Create {
            format_version: FORMAT_VERSION_MIN,
            partitions,
            brokers,
            streams,
        };
        self.write(&command).await?;
        self.group.request_checkpoint();
        Ok(())
    }

    /// Returns the state machine, which has the metadata that this broker has applied.
    pub fn state(&self) -> &Arc<MetadataStateMachine> {
        &self.state_machine
    }

    /// Requests a checkpoint, which protects the metadata against a corrupt log. Call this after a change that would be
    /// hard to repeat.
    pub fn request_checkpoint(&self) {
        self.checkpoint_requested.notify_one();
    }

    /// Writes checkpoints in the background on request.
    async fn run_checkpointer(&self) {
        loop {
            self.checkpoint_requested.notified().await;
            if let Err(error) = self.group.checkpoint().await {
                tracing::warn!(%error, "cannot checkpoint consumers and their offsets yet");
                self.checkpoint_requested.notify_one();
            }
            sleep(CHECKPOINT_INTERVAL).await;
        }
    }

    /// Returns the Raft group of the metadata.
    pub fn group(&self) -> &RaftGroup {
        &self.group
    }

    async fn commit_offsets(&self, offsets: HashMap<(Arc<str>, PartitionId), Offset>, count: u64) {
        let acknowledged = offsets
            .iter()
            .map(|((consumer, partition), next)| (consumer.to_string(), partition.0, next.0))
            .collect();
        match self
            .write(&MetadataCommand::Acknowledge { acknowledged })
            .await
        {
            Ok(()) => {
                // The offsets are stored now, so `writing` is cleared. Otherwise `positions` would still report these
                // offsets after a user has rewound the consumer.
                self.pending.lock().writing.clear();
                self.durable.send_replace(CommitProgress {
                    count,
                    failed: None,
                });
            }
            Err(error) => {
                tracing::warn!(%error, "acknowledged offsets cannot be stored yet");
                self.requeue(offsets);
                if matches!(error, MetadataError::Stopped(_)) {
                    self.durable
                        .send_modify(|durable| durable.failed = Some(error));
                } else {
                    // Wake the task that writes acknowledgements, so that it tries again without waiting for another
                    // acknowledgement.
                    self.pending_notify.notify_one();
                }
            }
        }
    }

    /// Queues acknowledgements again after writing them has failed. The next write to the metadata's log includes them,
    /// so that no acknowledgement is reported as durable before it is stored.
    fn requeue(&self, offsets: HashMap<(Arc<str>, PartitionId), Offset>) {
        let mut pending = self.pending.lock();
        for (consumer, next) in offsets {
            let offset = pending.offsets.entry(consumer).or_default();
            *offset = next.max(*offset);
        }
    }

    /// Purges the metadata's log when it is too large.
    async fn purge_log(&self) {
        if self.group.log().bounds().bytes < METADATA_BYTES_MAX {
            return;
        }
        let Some(applied) = self.group.applied() else {
            return;
        };
        if let Err(error) = self.group.purge(applied).await {
            tracing::warn!(%error, "cannot purge the metadata's log, which continues to grow");
        }
    }

    /// Stores a command in the metadata, whichever broker leads the metadata's group.
    ///
    /// # Errors
    /// When the command cannot be written in time.
    #[boxed]
    pub async fn write(&self, command: &MetadataCommand) -> Result<(), MetadataError> {
        let body = serde_json::to_vec(command)
            .map_err(|error| MetadataError::Unavailable(error.to_string()))?;
        let proposal = Proposal::command(body.into(), self.timestamps.now_us());
        self.group.write(proposal, WRITE_TIMEOUT).await?;
        Ok(())
    }
}
