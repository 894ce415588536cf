//! One replicated log and its state machine, ready for proposals.
//!
//! [`RaftGroup::propose`] keeps the order of its callers: entries are appended in the order proposed. The response
//! comes when the entry is durable on a majority and applied. Until then the caller holds a [`PendingProposal`], and
//! may propose more. Proposals are accepted only on the broker that leads the group. [`RaftGroup::write`] forwards a
//! command to the leader, and [`RaftGroup::barrier`] fetches the commit index from the leader.

mod files;
mod leader_rpc;
pub(crate) mod quiescence;

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex, Term, boxed};
use aklight_log::{Log, LogHealth};
use openraft::Raft;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use openraft::storage::{RaftLogStorage as _, RaftSnapshotBuilder as _};
use parking_lot::RwLock;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use self::files::SnapshotFileState;
use self::leader_rpc::SingleFlight;
use self::quiescence::QuiescenceState;
use crate::blocking::spawn_blocking_io;
use crate::consensus::{Consensus, elect, start_raft};
use crate::error::GroupError;
use crate::log_store::LogStore;
use crate::peers::Peers;
use crate::role::{self, Role};
use crate::single_replica::SingleReplica;
use crate::state_machine::{ReplicatedStateMachine, StateMachineAdapter};
use crate::term_validator::TermValidator;
use crate::transport::{GroupId, Peer};
use crate::types::{AppliedEntry, EntryId, Proposal, ProposeError, RaftTypes, log_id};

/// How long a starting broker may take to become the leader and apply the log, if it is the only voter of a
/// Raft group. Applying the entries since the last checkpoint usually takes less than a second. The limit is
/// a minute to allow for a slow disk.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long retention waits for a purge. If it takes longer, the next round of retention tries again.
const PURGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The free disk space, in bytes, that is required to reopen a log that has stopped accepting writes.
const REOPEN_BYTES: u64 = 1 << 20;

/// What a Raft group needs to start on this broker.
pub struct GroupConfig {
    /// Identifies the group among the brokers.
    pub id: GroupId,
    /// The group's log, which is open and not corrupt.
    pub log: Log,
    /// Receives the committed entries.
    pub state_machine: Arc<dyn ReplicatedStateMachine>,
    /// The other brokers.
    pub peers: Arc<Peers>,
    /// The initial membership. Used only if the group is new.
    pub bootstrap: BootstrapMode,
    /// Whether no other broker is known to have a replica.
    pub is_only_replica: bool,
    /// See `RaftGroup::floor`.
    pub floor: Option<EntryId>,
    /// Whether the replica is added to an existing partition, and so receives the existing entries at a limited rate.
    pub is_throttled: bool,
}

/// How a new Raft group begins. A group that already has stored state ignores this setting.
#[derive(Debug, Clone)]
pub enum BootstrapMode {
    /// The new Raft group consists of the listed brokers, including this one. Each writes the first log entry by
    /// itself, so the group can begin even if some of them are not running. The first broker of the list starts an
    /// election at once.
    Members(Vec<Peer>),
    /// Other brokers already have replicas of the log, and will send the existing entries to this broker.
    Join,
}

/// Whether a replica that starts has a claim to lead its group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Candidacy {
    /// The replica has just created the group, and is the first of its members.
    InitialLeader,
    /// The replica campaigns at once only if it is the only voter.
    Ordinary,
}

/// A proposal whose result is not known yet.
pub struct PendingProposal(ProposalReceiver);

enum ProposalReceiver {
    Raft(oneshot::Receiver<ClientWriteResult<RaftTypes>>),
    Single(oneshot::Receiver<AppliedEntry>),
}

/// Which broker leads a Raft group, and whether the local replica can be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupHealth {
    /// The leader, if one is known.
    pub leader: Option<BrokerId>,
    /// Why the log can no longer be written, or `None` if it can.
    pub failed: Option<String>,
}

/// What decides whether a group may still switch to openraft.
#[derive(Debug, Default)]
struct SwitchState {
    is_shut_down: bool,
}

/// This broker's part in a running Raft group. Clones are handles of the same group.
#[derive(Clone)]
pub struct RaftGroup {
    pub(crate) id: GroupId,
    consensus: Arc<RwLock<Consensus>>,
    /// Held while the group switches to openraft from [`SingleReplica`].
    switch_lock: Arc<Mutex<SwitchState>>,
    pub(crate) state: StateMachineAdapter,
    pub(crate) peers: Arc<Peers>,
    pub(crate) log: Log,
    pub(crate) terms: Arc<TermValidator>,
    pub(crate) read_index_requests: Arc<SingleFlight>,
    pub(crate) files: Arc<SnapshotFileState>,
    pub(crate) quiescence: Arc<parking_lot::Mutex<QuiescenceState>>,
    roles: Arc<watch::Sender<Role>>,
    is_only_replica: bool,
    /// The term and the index of a committed entry, after which this broker has deleted no replica of the group.
    ///
    /// Raft assumes that a member never forgets. A new replica on a broker that has had one before could form a
    /// majority with another lagging replica, in a membership that has long been replaced. So a replica neither votes
    /// for a log that ends before the floor, nor campaigns with one, nor follows a leader of an earlier term.
    pub(crate) floor: Option<EntryId>,
    /// If the replica is throttled: the leader's commit index in its first message. Later entries are not throttled, so
    /// that the replica catches up however fast the partition is written.
    pub(crate) throttled_until: Option<Arc<OnceLock<u64>>>,
}

fn is_below(log: &Log, floor: Option<EntryId>) -> bool {
    if floor.is_none() {
        return false;
    }
    let bounds = log.bounds();
    let last = bounds.last.max(bounds.purged);
    last.map(|(term, index)| EntryId {
        term: term.0,
        index: index.0,
    }) < floor
}

impl RaftGroup {
    /// Starts this broker's replica of a Raft group. If it is the only replica, then on return this broker is the
    /// leader and has applied all entries of the log.
    ///
    /// # Errors
    /// When the stored state is corrupt, or this broker does not become the leader.
    #[boxed]
    pub async fn start(config: GroupConfig) -> Result<Self, GroupError> {
        let id = config.id;
        // `recover` runs in a separate task, so that several Raft groups can read their logs in parallel.
        let started = AbortOnDropHandle::new(tokio::spawn(Self::recover(config))).await;
        let failed = |cause| GroupError {
            id,
            what: "does not start",
            cause,
        };
        started.map_err(io::Error::other).map_err(failed)?
    }

    /// Starts the group from the entries that its log holds.
    async fn recover(config: GroupConfig) -> Result<Self, GroupError> {
        let GroupConfig {
            id,
            log,
            state_machine,
            peers,
            bootstrap,
            is_only_replica,
            floor,
            is_throttled,
        } = config;
        let failed = |what, cause| GroupError { id, what, cause };
        let state = StateMachineAdapter::open(state_machine, log.clone())
            .map_err(|cause| failed("cannot be opened", cause))?;
        let terms = Arc::new(TermValidator::default());
        let mut store = LogStore::new(
            peers.me(),
            log.clone(),
            state.clone(),
            terms.clone(),
            is_only_replica,
        );

        store
            .finish_install()
            .await
            .map_err(|cause| failed("cannot be recovered", cause))?;
        let candidacy = match bootstrap {
            BootstrapMode::Members(members) => {
                let is_first = members.first().is_some_and(|first| first.id == peers.me());
                let is_created = store
                    .bootstrap(members)
                    .await
                    .map_err(|cause| failed("cannot be created", cause))?;
                if is_created && is_first {
                    Candidacy::InitialLeader
                } else {
                    Candidacy::Ordinary
                }
            }
            BootstrapMode::Join => Candidacy::Ordinary,
        };

        // The Raft group runs without openraft only if this broker knows no other replica. If it knows any, it must not
        // lead by itself: its data directory may be an old copy, and another broker may be the leader by now.
        let single = if is_only_replica {
            let single = SingleReplica::start(peers.me(), &log, &state, &mut store).await;
            single.map_err(|cause| failed("cannot be recovered", cause))?
        } else {
            None
        };
        let is_single = single.is_some();
        let consensus = match single {
            Some(single) => Consensus::Single(single),
            None => {
                let raft =
                    start_raft(id, &peers, store, &state, &terms, !is_below(&log, floor)).await;
                Consensus::Raft(raft.map_err(|cause| failed("cannot be recovered", cause))?)
            }
        };

        let group = Self {
            id,
            consensus: Arc::new(RwLock::new(consensus)),
            switch_lock: Arc::default(),
            state,
            peers,
            log,
            terms,
            read_index_requests: Arc::default(),
            files: Arc::default(),
            quiescence: Arc::new(QuiescenceState::Active(None, Instant::now()).into()),
            roles: Arc::new(watch::channel(Role::NoLeader).0),
            is_only_replica,
            floor,
            throttled_until: is_throttled.then(Arc::default),
        };

        group.follow_roles();
        if is_single {
            group.checkpoint_membership(candidacy);
        } else {
            let started = group.campaign(candidacy).await;
            started.map_err(|cause| failed("does not become the leader", cause))?;
        }
        Ok(group)
    }

    fn follow_roles(&self) {
        match self.consensus() {
            Consensus::Single(single) => {
                self.roles.send_replace(Role::Leader(single.term()));
            }
            Consensus::Raft(raft) => role::follow(&raft, self.peers.me(), self.roles.clone()),
        }
    }

    fn consensus(&self) -> Consensus {
        self.consensus.read().clone()
    }

    /// Returns the handle of openraft, or `None` if this broker has the only replica and orders the entries by itself.
    pub(crate) fn raft(&self) -> Option<Raft<RaftTypes, StateMachineAdapter>> {
        match self.consensus() {
            Consensus::Single(_) => None,
            Consensus::Raft(raft) => Some(raft),
        }
    }

    /// Allows other brokers to have replicas of the log. [`SingleReplica`] cannot do that, so this function replaces it
    /// with openraft. Until openraft has elected a leader, no entry is proposed, and callers have to try again.
    pub(crate) async fn ensure_raft(&self) -> io::Result<Raft<RaftTypes, StateMachineAdapter>> {
        self.activate_leader().await;
        let group = self.clone();
        // The switch to openraft (`switch_to_raft`) runs in a separate task, so that it completes even if the caller is
        // cancelled. A half-done switch could leave the group with no consensus running at all.
        tokio::spawn(async move { group.switch_to_raft().await })
            .await
            .map_err(io::Error::other)?
    }

    async fn switch_to_raft(&self) -> io::Result<Raft<RaftTypes, StateMachineAdapter>> {
        let switch_state = self.switch_lock.lock().await;
        if switch_state.is_shut_down {
            return Err(io::Error::other("the broker is shutting down"));
        }

        let single = match self.consensus() {
            Consensus::Raft(raft) => return Ok(raft),
            Consensus::Single(single) => single,
        };

        // Write the checkpoint before stepping down. If the write fails because the disk is full, nothing has changed
        // yet, and this broker remains the leader.
        self.checkpoint().await?;
        self.roles.send_replace(Role::NoLeader);
        let closed = single.close().await;
        // Closing fails if the log has failed. `follow_roles` then makes this broker the leader again, so that the log
        // can still be read. Writing to the log requires a restart.
        closed.inspect_err(|_| self.follow_roles())?;

        let is_electable = true;
        let raft = start_raft(
            self.id,
            &self.peers,
            self.log_store(),
            &self.state,
            &self.terms,
            is_electable,
        );
        let raft = match raft.await {
            Ok(raft) => raft,
            Err(error) => {
                self.restart_single_replica().await?;
                return Err(error);
            }
        };
        *self.consensus.write() = Consensus::Raft(raft.clone());
        self.follow_roles();
        self.campaign(Candidacy::Ordinary).await?;
        Ok(raft)
    }

    /// Called after openraft has failed to start. Returns the group to single-replica mode.
    async fn restart_single_replica(&self) -> io::Result<()> {
        let mut store = self.log_store();
        let single =
            SingleReplica::start(self.peers.me(), &self.log, &self.state, &mut store).await?;
        if let Some(single) = single {
            *self.consensus.write() = Consensus::Single(single);
            self.follow_roles();
        }
        Ok(())
    }

    fn log_store(&self) -> LogStore {
        LogStore::new(
            self.peers.me(),
            self.log.clone(),
            self.state.clone(),
            self.terms.clone(),
            self.is_only_replica,
        )
    }

    /// Starts an election immediately if this broker is the only voter or is chosen to be the group's first leader.
    async fn campaign(&self, candidacy: Candidacy) -> io::Result<()> {
        let Some(raft) = self.raft() else {
            return Ok(());
        };
        // `is_initialized` must be called before `voters`. Until openraft has completed that call, `voters` may not
        // reflect the membership stored in the log.
        if !raft.is_initialized().await.map_err(io::Error::other)? || self.is_below_floor() {
            Ok(())
        } else if self.voters() == [self.peers.me()] {
            self.elect_sole_voter(&raft, candidacy).await
        } else if candidacy == Candidacy::InitialLeader {
            elect(&raft).await
        } else {
            Ok(())
        }
    }

    /// Sets whether this broker may be elected. It votes in any case.
    pub fn set_electable(&self, electable: bool) {
        if let Some(raft) = self.raft() {
            raft.runtime_config()
                .elect(electable && !self.is_below_floor());
        }
    }

    /// Whether the log ends before [`Self::floor`].
    pub(crate) fn is_below_floor(&self) -> bool {
        is_below(&self.log, self.floor)
    }

    /// Makes this broker the leader at once. As the only voter it need not wait for a message from another leader.
    async fn elect_sole_voter(
        &self,
        raft: &Raft<RaftTypes, StateMachineAdapter>,
        candidacy: Candidacy,
    ) -> io::Result<()> {
        if raft.current_leader().await.is_none() {
            elect(raft).await?;
        }
        let mut roles = self.roles.subscribe();
        let elected = roles.wait_for(|role| matches!(role, Role::Leader(_)));
        tokio::time::timeout(RECOVERY_TIMEOUT, elected)
            .await
            .map_err(|_| io::Error::other("it took too long"))?
            .map_err(io::Error::other)?;
        self.checkpoint_membership(candidacy);
        Ok(())
    }

    /// Writes a checkpoint if the group is new or has no checkpoint. The checkpoint is a backup of the membership,
    /// which is otherwise only in the log's first entry. Without the backup, corruption to that entry could mean that
    /// no broker can become the leader.
    fn checkpoint_membership(&self, candidacy: Candidacy) {
        if candidacy == Candidacy::InitialLeader
            || !matches!(self.log.read_checkpoint(), Ok(Some(_)))
        {
            self.request_checkpoint();
        }
    }

    /// Whether this broker has the only replica of the log and commits entries without openraft.
    #[inline]
    pub fn is_single_replica(&self) -> bool {
        matches!(&*self.consensus.read(), Consensus::Single(_))
    }

    /// Whether other brokers have replicas of the group's log too.
    pub fn is_replicated(&self) -> bool {
        !self.state.has_no_known_peers()
    }

    /// Whether reopening the local replica might make it writable again. The disk must have space. Without other
    /// replicas, the log itself must have failed, because an entry that cannot be applied would fail again.
    pub fn may_reopen(&self) -> bool {
        let is_repairable = self.is_replicated() || self.log.health() != LogHealth::Writable;
        is_repairable && self.log.check_space(REOPEN_BYTES).is_ok()
    }

    /// Whether a read of the local replica has found corruption that can be repaired from another replica.
    pub fn needs_repair(&self) -> bool {
        self.is_replicated()
            && (self.log.has_found_corruption()
                || self.files.has_corruption.load(Ordering::Acquire))
    }

    /// Returns the log of the local replica.
    pub const fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the id of the group.
    pub const fn id(&self) -> GroupId {
        self.id
    }

    /// Returns the current role of this broker in the group.
    pub fn role(&self) -> Role {
        *self.roles.borrow()
    }

    /// Whether this broker leads the group.
    pub fn is_leader(&self) -> bool {
        matches!(self.role(), Role::Leader(_))
    }

    /// Returns a receiver that follows this broker's role in the group.
    pub fn roles(&self) -> watch::Receiver<Role> {
        self.roles.subscribe()
    }

    /// Writes a checkpoint of the group's state machine.
    ///
    /// # Errors
    /// When the state cannot be written.
    #[boxed]
    pub async fn checkpoint(&self) -> io::Result<()> {
        let state = self.state.clone();
        spawn_blocking_io(move || state.write_checkpoint()).await
    }

    /// Writes a checkpoint in the background. No caller waits for it, because the log holds the same data.
    pub fn request_checkpoint(&self) {
        let state = self.state.clone();
        tokio::spawn(async move { state.try_checkpoint().await });
    }

    /// Proposes an entry. A caller's entries are appended in the order in which it proposes them. An entry is appended
    /// only if this broker still leads in `term`. This ensures that no other leader has added entries in the meantime
    /// without the caller's knowledge.
    ///
    /// # Errors
    /// When the group has stopped.
    pub async fn propose(
        &self,
        proposal: Proposal,
        term: Term,
    ) -> Result<PendingProposal, ProposeError> {
        let raft = match self.consensus() {
            Consensus::Single(single) if single.term() == term => {
                let receiver = single.propose(proposal).await?;
                return Ok(PendingProposal(ProposalReceiver::Single(receiver)));
            }
            Consensus::Single(_) => return Err(ProposeError::NoLeader),
            Consensus::Raft(raft) => raft,
        };
        self.activate_leader().await;

        let (responder, response) = ProgressResponder::complete_only();
        raft.write(proposal)
            .with_leader(openraft::vote::leader_id_std::CommittedLeaderId::new(
                term.0,
            ))
            .responder(responder)
            .await
            .map_err(|error| self.stopped(&error.to_string()))?;
        Ok(PendingProposal(ProposalReceiver::Raft(response)))
    }

    /// Waits until a proposal is durable on a majority and applied.
    ///
    /// # Errors
    /// When the proposal will not be committed, or when that cannot be known.
    pub async fn committed(&self, proposed: PendingProposal) -> Result<AppliedEntry, ProposeError> {
        let response = match proposed.0 {
            ProposalReceiver::Single(receiver) => {
                return receiver
                    .await
                    .map_err(|_| self.stopped("the log has failed"));
            }
            ProposalReceiver::Raft(response) => response,
        };
        match response.await {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(ProposeError::NoLeader),
            Ok(Err(error @ ClientWriteError::LogEntryDiscarded(_))) => {
                Err(ProposeError::Unknown(error.to_string()))
            }
            Ok(Err(error)) => Err(self.stopped(&error.to_string())),
            Err(_) => Err(self.stopped("the group has stopped")),
        }
    }

    /// Deletes the entries up to and including `upto`, which must already be applied. The steps are: write a
    /// checkpoint, build a snapshot, and purge the log.
    ///
    /// # Errors
    /// When the checkpoint cannot be written, or the group has stopped.
    #[boxed]
    pub async fn purge(&self, upto: RaftIndex) -> io::Result<()> {
        self.checkpoint().await?;
        let batches = self
            .log
            .read_indexes(upto, upto.next(), 1)
            .map_err(io::Error::other)?;
        let Some(last) = batches.first() else {
            return Ok(());
        };

        let end = last.header.end_offset();
        let id = log_id(last.header.term.0, upto.0);
        self.state.allow_purge(id, end);
        let switch_lock = self.switch_lock.lock().await;
        let Some(raft) = self.raft() else {
            // This broker is the group's only member, so openraft is not running. If openraft is started later, it
            // expects a snapshot that covers the purged entries, so one is built here.
            self.state.clone().build_snapshot().await?;
            return self.log_store().purge(id).await;
        };

        drop(switch_lock);
        raft.trigger().snapshot().await.map_err(io::Error::other)?;
        raft.wait(Some(PURGE_TIMEOUT))
            .metrics(
                |metrics| metrics.purged.as_ref().is_some_and(|id| id.index >= upto.0),
                "purged",
            )
            .await
            .map_err(io::Error::other)?;
        Ok(())
    }

    /// Returns the index of the last entry that is applied.
    pub fn applied(&self) -> Option<RaftIndex> {
        self.state.applied().map(|id| RaftIndex(id.index))
    }

    /// Returns which broker leads, and whether the log can still be written.
    pub fn status(&self) -> GroupHealth {
        let stopped = match self.consensus() {
            Consensus::Single(single) => single.failure(),
            Consensus::Raft(raft) => {
                let metrics = raft.metrics();
                metrics
                    .borrow_watched()
                    .running_state
                    .as_ref()
                    .err()
                    .map(ToString::to_string)
            }
        };
        let failed = match self.log.health() {
            LogHealth::Writable => stopped,
            LogHealth::Failed(reason) => Some(reason),
        };
        GroupHealth {
            leader: self.role().leader(self.peers.me()),
            failed,
        }
    }

    /// Stops the group. It accepts no more entries, and writes those that it has accepted. It then writes its state to
    /// a checkpoint, so that the next start has almost no entries to replay.
    ///
    /// # Errors
    /// When the checkpoint cannot be written. The log is complete regardless.
    #[boxed]
    pub async fn shutdown(self) -> io::Result<()> {
        // The group may be switching from single-broker mode to openraft. Locking `switch_lock` waits for that switch
        // to finish. Marking the group as shut down prevents a later switch.
        self.switch_lock.lock().await.is_shut_down = true;
        match self.consensus() {
            // If the log has failed, `close` returns an error. The shutdown continues without the entries that cannot
            // be written.
            Consensus::Single(single) => drop(single.close().await),
            Consensus::Raft(raft) => raft.shutdown().await.map_err(io::Error::other)?,
        }

        spawn_blocking_io(move || {
            let written = self.state.write_checkpoint();
            self.log.close();
            written
        })
        .await
    }

    pub(crate) fn stopped(&self, reason: &str) -> ProposeError {
        let reason = match self.log.health() {
            LogHealth::Failed(cause) => cause,
            LogHealth::Writable => reason.to_owned(),
        };
        tracing::debug!(group = %self.id, %reason, "a proposal has no result");
        ProposeError::Stopped(reason)
    }
}
