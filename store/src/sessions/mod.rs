//! Persistent consumers: their registrations and their positions.
//!
//! Registrations and acknowledged offsets are part of the cluster's metadata: they are commands in a separate Raft
//! group (`metadata`). There can be thousands of acknowledgements at a time. While one command is being written, this
//! broker collects the acknowledgements that arrive. The next command carries the newest offset of each consumer and
//! partition ([`Sessions::run`]).
//!
//! Invariant: the acknowledged offset of a consumer never decreases, unless a user sets it back ([`Sessions::rewind`]).

mod expiry;
mod levels;
mod metadata;
mod states;
mod topics;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::error::StoreError;
use crate::replication::{Group, Proposal, ProposeError};
use crate::stamp::Stamp;

pub use expiry::{Expiry, Overdue};
pub use levels::{
    FORMAT_LEVEL, LEVEL_ACCOUNTS, LEVEL_FORGET, LEVEL_HEADERS, LEVEL_MACHINES, LEVEL_QUEUES,
    LEVEL_STATES,
};
pub use metadata::offline::read_accounts;
pub use metadata::{BrokerInfo, MetaCommand, MetadataMachine, Standing};
pub use states::{ClientState, Holder, STATES_BYTES_MAX, StateChange, Will};
pub use topics::{Deleted, NOTES_MAX, TopicChange, TopicRegistry};

/// The maximum number of persistent consumers. Each takes about 100 bytes in memory and in every checkpoint. Without a
/// limit, a client that keeps registering new consumer ids could fill the memory and the disk.
pub const CONSUMERS_MAX: usize = 10_000;

/// The size in bytes at which the metadata's log is purged. The purged entries are not needed, because the checkpoint
/// holds the current metadata.
const METADATA_BYTES_MAX: u64 = 64 << 20;

/// How often the size of the metadata's log is checked.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Consumers' acknowledgements are stored as commands in the metadata's log. A checkpoint is written after this many of
/// these commands. This limits how many acknowledgements can be lost if the log is damaged, at the cost of one small
/// file every few minutes.
const COMMANDS_A_CHECKPOINT: u32 = 256;

/// The minimum pause between two checkpoints. Without it, ten thousand registrations could cause ten thousand
/// checkpoints, each of which holds all consumers.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);

/// How long a caller waits for a command to be stored, including elections.
const WRITE_WAIT: Duration = Duration::from_secs(5);

/// The reason why a consumer was not registered or an offset was not stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// There are too many consumers.
    #[error(
        "this cluster has reached its limit of {CONSUMERS_MAX} persistent consumers: register with persistent 0, use the id of an existing consumer, or delete one with FORGET_CONSUMER"
    )]
    TooMany,
    /// The metadata cannot be written at the moment. The caller may try again.
    #[error("the cluster's metadata cannot be written now: {0}")]
    Unavailable(String),
    /// This broker cannot write the metadata until it is restarted.
    #[error("the cluster's metadata cannot be written: {0}")]
    Stopped(String),
}

impl From<ProposeError> for SessionError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Stopped(_) => Self::Stopped(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<SessionError> for StoreError {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::TooMany => Self::Busy(error.to_string()),
            SessionError::Unavailable(_) | SessionError::Stopped(_) => {
                Self::Unavailable(error.to_string())
            }
        }
    }
}

#[derive(Debug, Default)]
struct Gathered {
    // The first offset that is not acknowledged yet, by consumer and partition.
    offsets: HashMap<(Arc<str>, PartitionId), Offset>,
    // The consumer offsets that are currently being written to the metadata log.
    writing: HashMap<(Arc<str>, PartitionId), Offset>,
    // The total number of acknowledgements received from consumers so far.
    count: u64,
}

fn register(consumer: &str, positions: &[Offset]) -> MetaCommand {
    let positions = positions.iter().map(|offset| offset.0).collect();
    MetaCommand::Register { consumer: consumer.to_owned(), positions, instead_of: None }
}

/// A persistent consumer that is connected to this broker.
pub struct Connected {
    sessions: Arc<Sessions>,
    id: Arc<str>,
}

impl Drop for Connected {
    fn drop(&mut self) {
        let mut connected = self.sessions.connected.lock();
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
struct Durable {
    count: u64,
    failed: Option<SessionError>,
}

/// The persistent consumers of the cluster: their registrations and their positions.
pub struct Sessions {
    group: Group,
    machine: Arc<MetadataMachine>,
    stamp: Arc<Stamp>,
    expiry: Expiry,
    gathered: Mutex<Gathered>,
    /// The persistent consumers that are connected to this broker, and the number of connections of each.
    connected: Mutex<HashMap<Arc<str>, usize>>,
    gathered_some: Notify,
    checkpoint_due: Notify,
    durable: watch::Sender<Durable>,
}

impl Sessions {
    /// Creates an instance for the Raft group of the metadata and its state machine.
    #[must_use]
    pub fn new(
        group: Group,
        machine: Arc<MetadataMachine>,
        stamp: Arc<Stamp>,
        expiry: Expiry,
    ) -> Self {
        Self {
            group,
            machine,
            stamp,
            expiry,
            gathered: Mutex::default(),
            connected: Mutex::default(),
            gathered_some: Notify::new(),
            checkpoint_due: Notify::new(),
            durable: watch::channel(Durable::default()).0,
        }
    }

    /// Returns the positions of a consumer, or `None` if it is not registered. First waits until this broker's
    /// metadata is up to date, because the consumer may have been connected to another broker a moment ago.
    ///
    /// # Errors
    /// When the positions cannot be determined at the moment.
    pub async fn known(&self, id: &str) -> Result<Option<Vec<Offset>>, SessionError> {
        self.group.barrier(WRITE_WAIT).await?;
        let positions = self.positions(&id.into());
        if let Some(positions) = &positions
            && self.is_silent(self.machine.heard_us(id), self.expiry.heard_every())
            && let Err(error) = self.write(&register(id, positions)).await
        {
            tracing::debug!(%error, "cannot record that a consumer is still in use");
        }
        Ok(positions)
    }

    /// Marks a persistent consumer as connected to this broker until the returned value is dropped.
    #[must_use]
    pub fn connect(self: &Arc<Self>, id: Arc<str>) -> Connected {
        *self.connected.lock().entry(id.clone()).or_default() += 1;
        Connected { sessions: self.clone(), id }
    }

    /// Whether a persistent consumer is connected to this broker.
    #[must_use]
    pub fn is_connected(&self, id: &str) -> bool {
        self.connected.lock().contains_key(id)
    }

    /// Marks the connected consumers as still in use, in the cluster's metadata. Otherwise a consumer that acknowledges
    /// no records for weeks would expire.
    pub async fn hear_connected(&self) {
        let connected: Vec<_> = self.connected.lock().keys().cloned().collect();
        for id in connected {
            if self.is_silent(self.machine.heard_us(&id), self.expiry.heard_every())
                && let Some(positions) = self.machine.positions(&id)
                && let Err(error) = self.write(&register(&id, &positions)).await
            {
                tracing::debug!(%error, "cannot record that a consumer is still in use");
            }
        }
    }

    /// Returns how long consumers may be without a connection.
    #[must_use]
    pub const fn expiry(&self) -> Expiry {
        self.expiry
    }

    /// Returns the consumers that have been disconnected for longer than the expiry time, each with the time at which
    /// it was last known to be connected.
    #[must_use]
    pub fn overdue(&self) -> Vec<(String, u64)> {
        let expiry_us = u64::try_from(self.expiry.after().as_micros()).unwrap_or(u64::MAX);
        self.machine.heard_before(self.stamp.now_us().saturating_sub(expiry_us))
    }

    /// Whether a persistent consumer is registered in the cluster.
    ///
    /// # Errors
    /// When this cannot be determined at the moment.
    pub async fn is_registered(&self, id: &str) -> Result<bool, SessionError> {
        self.group.barrier(WRITE_WAIT).await?;
        Ok(self.machine.positions(id).is_some())
    }

    /// Whether a consumer has been silent for more than `longest`. `heard_us` is the time of its last registration or
    /// acknowledgement.
    fn is_silent(&self, heard_us: Option<u64>, longest: Duration) -> bool {
        let silent_us = self.stamp.now_us().saturating_sub(heard_us.unwrap_or_default());
        u128::from(silent_us) > longest.as_micros()
    }

    /// Registers a new persistent consumer that starts reading at `ends`, the end offset of each partition. Returns the
    /// consumer's positions after the registration.
    ///
    /// # Errors
    /// When there are too many consumers, or the registration cannot be stored.
    pub async fn register(&self, id: &str, ends: Vec<Offset>) -> Result<Vec<Offset>, SessionError> {
        if self.machine.consumers() >= CONSUMERS_MAX {
            return Err(SessionError::TooMany);
        }
        self.write(&register(id, &ends)).await?;
        self.checkpoint_soon();
        self.machine
            .positions(id)
            .ok_or_else(|| SessionError::Unavailable("the consumer was deleted again".to_owned()))
    }

    /// Returns the positions of a persistent consumer. They include acknowledgements that are not durable yet.
    #[must_use]
    pub fn positions(&self, id: &Arc<str>) -> Option<Vec<Offset>> {
        let gathered = self.gathered.lock();
        let mut positions = self.machine.positions(id)?;
        for (position, partition) in positions.iter_mut().zip((0..).map(PartitionId)) {
            let key = (id.clone(), partition);
            for taken in [&gathered.writing, &gathered.offsets] {
                *position = taken.get(&key).map_or(*position, |next| (*position).max(*next));
            }
        }
        Some(positions)
    }

    /// Sets the positions of a persistent consumer back. The consumer must not be connected.
    ///
    /// # Errors
    /// When the command cannot be written in time.
    pub async fn rewind(&self, id: &str, positions: &[Offset]) -> Result<(), SessionError> {
        // The consumer's last acknowledgements at this broker are stored first, so that they cannot undo the change.
        let count = self.gathered.lock().count;
        let late = |_| SessionError::Unavailable("acknowledgements are waiting".to_owned());
        timeout(WRITE_WAIT, self.durable(count)).await.map_err(late)??;
        let positions = positions.iter().map(|offset| offset.0).collect();
        self.write(&MetaCommand::Rewind { consumer: id.to_owned(), positions }).await
    }

    /// Accepts an acknowledgement: the consumer continues at `next`. Returns a ticket. Pass it to `durable` to wait
    /// until the new position is stored.
    pub fn acknowledge(&self, id: &Arc<str>, partition: PartitionId, next: Offset) -> u64 {
        let mut gathered = self.gathered.lock();
        let offset = gathered.offsets.entry((id.clone(), partition)).or_default();
        *offset = next.max(*offset);
        gathered.count += 1;
        let count = gathered.count;
        drop(gathered);
        self.gathered_some.notify_one();
        count
    }

    /// Waits until the acknowledgement with the ticket `count`, and all before it, are durable.
    ///
    /// # Errors
    /// When they cannot become durable.
    pub async fn durable(&self, count: u64) -> Result<(), SessionError> {
        let mut durable = self.durable.subscribe();
        let reached = durable
            .wait_for(|durable| durable.count >= count || durable.failed.is_some())
            .await
            .map_err(|_| SessionError::Unavailable("the broker is shutting down".to_owned()))?;
        match &reached.failed {
            Some(error) if reached.count < count => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Writes consumers' acknowledgements to the metadata's log, and purges the log when it is too large. Runs
    /// until `stop` is cancelled, and then makes a last attempt to write the remaining acknowledgements.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        // `cutting` purges the metadata's log. It runs concurrently with the writes, so that a slow purge does not
        // delay acknowledgements. The purge runs even if this broker has no clients, because acknowledgements made at
        // other brokers also fill its copy of the log.
        let cutting = async {
            loop {
                sleep(LOOK_EVERY).await;
                self.cut_log().await;
            }
        };
        tokio::join!(
            stop.run_until_cancelled(cutting),
            stop.run_until_cancelled(self.keep_apart()),
            self.write_until(&stop)
        );
    }

    async fn write_until(&self, stop: &CancellationToken) {
        let mut written = 0;
        loop {
            let stopping = stop.run_until_cancelled(self.gathered_some.notified()).await.is_none();
            let (offsets, count) = {
                let mut gathered = self.gathered.lock();
                let offsets = std::mem::take(&mut gathered.offsets);
                gathered.writing.clone_from(&offsets);
                (offsets, gathered.count)
            };
            if !offsets.is_empty() {
                self.write_gathered(offsets, count).await;
                written += 1;
            }
            if written >= COMMANDS_A_CHECKPOINT {
                written = 0;
                self.checkpoint_due.notify_one();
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
    pub async fn create(
        &self,
        partitions: u32,
        brokers: BTreeMap<u64, BrokerInfo>,
    ) -> Result<(), SessionError> {
        self.write(&MetaCommand::Create { partitions, brokers }).await?;
        self.group.checkpoint_soon();
        Ok(())
    }

    /// Returns the cluster's metadata.
    #[must_use]
    pub fn metadata(&self) -> &Arc<MetadataMachine> {
        &self.machine
    }

    /// Requests a checkpoint, which is a second copy of the metadata on this disk in case the log is damaged. Call this
    /// after a change that would be hard to repeat.
    pub fn checkpoint_soon(&self) {
        self.checkpoint_due.notify_one();
    }

    /// Writes checkpoints in the background when they are due. A checkpoint is a second copy of the metadata on this
    /// disk, in case the log is damaged.
    async fn keep_apart(&self) {
        loop {
            self.checkpoint_due.notified().await;
            if let Err(error) = self.group.checkpoint().await {
                tracing::warn!(%error, "consumers and their offsets have no second copy yet");
                self.checkpoint_due.notify_one();
            }
            sleep(CHECKPOINT_EVERY).await;
        }
    }

    /// Returns the Raft group of the metadata.
    #[must_use]
    pub fn group(&self) -> &Group {
        &self.group
    }

    async fn write_gathered(&self, offsets: HashMap<(Arc<str>, PartitionId), Offset>, count: u64) {
        let acknowledged = offsets
            .iter()
            .map(|((consumer, partition), next)| (consumer.to_string(), partition.0, next.0))
            .collect();
        match self.write(&MetaCommand::Acknowledge { acknowledged }).await {
            Ok(()) => {
                // The offsets are stored now, so `writing` is cleared. Otherwise `positions` would still report these
                // offsets after a user has rewound the consumer.
                self.gathered.lock().writing.clear();
                self.durable.send_replace(Durable { count, failed: None });
            }
            Err(error) => {
                tracing::warn!(%error, "acknowledged offsets cannot be stored yet");
                self.put_back(offsets);
                if matches!(error, SessionError::Stopped(_)) {
                    self.durable.send_modify(|durable| durable.failed = Some(error));
                } else {
                    // Wake the task that writes acknowledgements, so that it tries again without waiting for another
                    // acknowledgement.
                    self.gathered_some.notify_one();
                }
            }
        }
    }

    /// Queues acknowledgements again after writing them has failed. The next write to the metadata's log includes them,
    /// so that no acknowledgement is reported as durable before it is stored.
    fn put_back(&self, offsets: HashMap<(Arc<str>, PartitionId), Offset>) {
        let mut gathered = self.gathered.lock();
        for (consumer, next) in offsets {
            let offset = gathered.offsets.entry(consumer).or_default();
            *offset = next.max(*offset);
        }
    }

    /// Purges the metadata's log when it is too large.
    async fn cut_log(&self) {
        if self.machine.log_bytes() < METADATA_BYTES_MAX {
            return;
        }
        let Some(applied) = self.group.applied() else { return };
        if let Err(error) = self.group.purge(applied).await {
            tracing::warn!(%error, "cannot purge the metadata's log, which continues to grow");
        }
    }

    /// Stores a command in the metadata, whichever broker leads the metadata's group.
    ///
    /// # Errors
    /// When the command cannot be written in time.
    pub async fn write(&self, command: &MetaCommand) -> Result<(), SessionError> {
        let body = command.encode().map_err(|e| SessionError::Unavailable(e.to_string()))?;
        self.group.write(Proposal::command(body, self.stamp.now_us()), WRITE_WAIT).await?;
        Ok(())
    }
}
