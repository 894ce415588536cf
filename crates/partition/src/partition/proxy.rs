//! A partition as clients use it at any broker: through the local replica if that is complete, or else through another
//! broker.
//!
//! A proxy lives as long as its partition, while the local replica may come and go. So one actor keeps the order of
//! this broker's records across a reassignment.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use aklight_common::{BrokerId, Offset, PartitionId};
use aklight_raft::{GroupId, Peers};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::actor::{ActorState, PartitionActor};
use super::forward_session::ForwardSessions;
use super::leader_tracker::{ActorReplica, LeaderHint, LeaderTracker};
use super::mailbox::Mailbox;
use super::remote_cache::{RemoteCache, RemoteSequences};
use super::{Partition, PendingBatch};
use crate::streams::StreamTable;

/// What the proxies of a broker share.
pub struct ProxyContext {
    /// The other brokers.
    pub peers: Arc<Peers>,
    /// The current table of streams.
    pub streams: watch::Receiver<Arc<StreamTable>>,
    /// See [`super::Partitions::commits`].
    pub commits: Arc<watch::Sender<u64>>,
    /// Caches what is read from other brokers.
    pub cache: RemoteCache,
    /// Runs the actors, until `stop` is cancelled.
    pub actors: TaskTracker,
    /// Stops the actors.
    pub stop: CancellationToken,
}

impl ProxyContext {
    pub(crate) fn notify_readers(&self) {
        self.commits.send_modify(|commits| *commits += 1);
    }
}

/// What a replica reports about its partition.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct PartitionState {
    /// The log start offset.
    pub start: u64,
    /// See [`Partition::end`].
    pub end: u64,
    /// The disk space of the replica, in bytes.
    pub bytes: u64,
    /// The size of the records in the object store, in bytes.
    pub remote_bytes: u64,
    /// The id of the broker that leads the partition, if one is known.
    pub leader: Option<u64>,
    /// Whether a topic does not begin with `$`.
    pub has_client_topics: bool,
}

/// A partition as every broker has it, with or without a local replica.
pub struct PartitionProxy {
    /// The id of the partition.
    pub id: PartitionId,
    /// The offset up to which records were matched against the watched patterns (`read/pattern_watch.rs`).
    pub(crate) scanned: AtomicU64,
    pub(crate) context: Arc<ProxyContext>,
    /// Cancelled when the partition accepts no more records at this broker.
    pub(super) stop: CancellationToken,
    pub(super) mailbox: Mailbox,
    pub(super) forward_sessions: Arc<ForwardSessions>,
    pub(super) leader_hint: Arc<LeaderHint>,
    pub(super) sequences: RemoteSequences,
    actor_replica: watch::Sender<Option<ActorReplica>>,
    pub(super) local: RwLock<Option<Arc<Partition>>>,
    remote: Mutex<RemoteReport>,
}

/// What other brokers have reported about a partition.
#[derive(Default)]
struct RemoteReport {
    /// The newest report.
    state: PartitionState,
    /// The highest term of a leader that has reported.
    leader_term: u64,
}

impl PartitionProxy {
    /// Creates the proxy, and starts its actor.
    pub(super) fn start(id: PartitionId, context: Arc<ProxyContext>) -> Arc<Self> {
        let (mailbox, receiver) = Mailbox::new();
        let (actor_replica, replicas) = watch::channel(None);
        let leader_hint = Arc::new(LeaderHint::new(
            id,
            context.peers.me(),
            context.streams.clone(),
        ));
        let forward_sessions = Arc::<ForwardSessions>::default();
        let stop = context.stop.child_token();
        let actor = PartitionActor {
            group: GroupId::Partition(id),
            forward_sessions: forward_sessions.clone(),
            peers: context.peers.clone(),
            leader: LeaderTracker::new(replicas, leader_hint.clone()),
            mailbox: receiver,
            stop: stop.clone(),
            state: ActorState::default(),
        };
        context.actors.spawn(actor.run());

        Arc::new(Self {
            id,
            scanned: AtomicU64::new(0),
            context,
            stop,
            mailbox,
            forward_sessions,
            leader_hint,
            sequences: RemoteSequences::default(),
            actor_replica,
            local: RwLock::default(),
            remote: Mutex::default(),
        })
    }

    /// Sets the local replica. Clients read from it only if it is complete.
    pub(super) fn set_replica(&self, replica: Option<&Arc<Partition>>, is_complete: bool) {
        let mut local = self.local.write();
        let was_complete = local.is_some();
        // The end that clients see must not go back.
        if let Some(old) = &*local {
            self.observe(old.state());
        }
        *local = if is_complete { replica.cloned() } else { None };

        let actor_replica = replica.map(|replica| ActorReplica {
            proposer: Arc::new(replica.group.clone()),
            applied_state: replica.applied_state.clone(),
            roles: replica.group.roles(),
            is_complete,
        });
        self.actor_replica.send_replace(actor_replica);
        if was_complete != local.is_some() {
            self.context.notify_readers();
        }
    }

    /// Makes the proxy work without a local replica.
    pub(super) fn clear_replica(&self) {
        let is_complete = false;
        self.set_replica(None, is_complete);
    }

    /// Returns the local replica, if it is complete.
    #[inline]
    pub fn local(&self) -> Option<Arc<Partition>> {
        self.local.read().clone()
    }

    /// Whether this broker has a replica of the partition.
    #[inline]
    pub fn is_local(&self) -> bool {
        self.local.read().is_some()
    }

    /// Returns the state of the local replica, or else the newest one that another broker has reported. That is at
    /// least as new as the last read barrier.
    pub fn state(&self) -> PartitionState {
        if let Some(local) = self.local() {
            return local.state();
        }

        let state = self.remote.lock().state;
        let deleted_before = self.context.streams.borrow().deleted_before(self.id);
        PartitionState {
            start: state.start.max(deleted_before.0).min(state.end),
            ..state
        }
    }

    /// Returns the log start offset, as in [`Self::state`].
    #[inline]
    pub fn start_offset(&self) -> Offset {
        match self.local() {
            Some(local) => local.start(),
            None => Offset(self.state().start),
        }
    }

    /// Returns the last stable offset, as in [`Self::state`].
    #[inline]
    pub fn end(&self) -> Offset {
        let local_end = self.local.read().as_ref().map(|local| local.end());
        local_end.unwrap_or_else(|| Offset(self.remote.lock().state.end))
    }

    /// Records the report of another replica. Returns whether the end has advanced.
    pub(super) fn observe(&self, new: PartitionState) -> bool {
        let old = &mut self.remote.lock().state;
        let has_advanced = new.end > old.end;
        if new.end >= old.end {
            *old = new;
        }
        has_advanced
    }

    /// Records the report of a broker that leads in `term`. Returns whether readers have new records.
    pub fn observe_leader(&self, term: u64, state: PartitionState) -> bool {
        {
            let mut remote = self.remote.lock();
            if term < remote.leader_term {
                return false;
            }
            remote.state.leader = state.leader;
            remote.leader_term = term;
        }
        self.leader_hint.set(state.leader.map(BrokerId));
        self.observe(state) && !self.is_local()
    }

    /// Accepts a batch. Stores it in the caller's thread if that is possible. Otherwise queues it for the actor, and
    /// waits while that queue is full.
    ///
    /// # Errors
    /// Returns the batch when the broker is shutting down, or the stream was deleted.
    pub async fn submit(&self, batch: PendingBatch) -> Result<(), Box<PendingBatch>> {
        self.mailbox.send_or_append_inline(batch).await
    }
}
