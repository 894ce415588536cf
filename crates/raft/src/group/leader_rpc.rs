//! Two requests that any broker may make to a Raft group, whichever broker leads it. One stores a command in the log.
//! The other fetches the group's commit index.
//!
//! Both requests go to the leader, which may be this broker or another one. Both are retried until the deadline has
//! passed, because the leader may be changing. So a command must be idempotent. All commands of the metadata are.
//!
//! Every read that reaches the end of the local replica needs the commit index. So several readers share one such
//! request ([`SingleFlight`]). The leader always confirms its leadership with a majority before it responds
//! (ReadIndex). It does not rely on a leader lease, because a lease is safe only if the clocks of all brokers run at
//! the same rate.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex, Term, boxed};
use bytes::Bytes;
use openraft::raft::ReadPolicy;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::{PendingProposal, RaftGroup};
use crate::role::Role;
use crate::transport::{PeerError, RpcKind};
use crate::types::{Proposal, ProposeError};
use crate::wire;

/// How long a broker waits for one response from a leader. The wait is limited because the leader may have died, and
/// another one may have been elected in the meantime.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// The backoff before a request is retried. It is much shorter than the time needed to elect a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Lets several callers share one request for the commit index of a Raft group's leader. Only one such request runs at
/// a time.
///
/// A response is valid for every caller that arrived before the request was sent, because it covers everything that was
/// committed by then.
#[derive(Debug, Default)]
pub(crate) struct SingleFlight {
    /// The number of requests sent so far.
    sent: AtomicU64,
    /// The leader's latest response. Locked while a request to the leader is running.
    latest: Mutex<LatestResponse>,
}

#[derive(Debug, Default)]
struct LatestResponse {
    /// The serial number of the completed request. The first request has number 1.
    request_id: u64,
    committed: Option<RaftIndex>,
}

impl RaftGroup {
    /// Stores a command through the leader, and waits until it is applied on this broker too.
    ///
    /// # Errors
    /// When the deadline has passed, or the group has stopped.
    #[boxed]
    pub async fn write(&self, command: Proposal, wait: Duration) -> Result<(), ProposeError> {
        let deadline = Instant::now() + wait;
        let body = wire::encode_proposal(&command);
        let index = loop {
            let written = match self.role() {
                Role::Leader(term) => {
                    let written = async {
                        let proposed = self.propose_command(&command, term).await?;
                        self.committed(proposed).await
                    };
                    with_deadline(deadline, written).await.map(|_| None)
                }
                Role::Follower(leader) => {
                    self.call_leader(leader, RpcKind::Command, body.clone(), deadline)
                        .await
                }
                Role::NoLeader => Err(ProposeError::NoLeader),
            };
            match written {
                Ok(index) => break index,
                Err(error) => self.backoff(error, deadline).await?,
            }
        };
        self.wait_applied(index, deadline).await
    }

    /// Waits until this broker has applied every entry that was committed, on any broker, before this call.
    /// Later reads therefore see all these entries.
    ///
    /// # Errors
    /// When the deadline has passed, or the group has stopped.
    #[boxed]
    pub async fn barrier(&self, wait: Duration) -> Result<(), ProposeError> {
        if self.state.is_single_replica() && matches!(self.role(), Role::Leader(_)) {
            // There is nothing to wait for: no other broker has a replica, and this broker applies each entry before it
            // acknowledges it. The role is checked too, because `is_single_replica` can be wrongly true on a new
            // follower that is still replaying old entries.
            return Ok(());
        }
        let deadline = Instant::now() + wait;
        let index = with_deadline(deadline, self.shared_read_index(deadline)).await?;
        self.wait_applied(index, deadline).await
    }

    /// Fetches the group's commit index from the leader. Concurrent callers may share one request. A caller never uses
    /// a request that was sent before its call began, because the response could be outdated.
    async fn shared_read_index(
        &self,
        deadline: Instant,
    ) -> Result<Option<RaftIndex>, ProposeError> {
        let SingleFlight { sent, latest } = &*self.read_index_requests;
        let sent_before = sent.load(Ordering::Acquire);
        // This lock is held during a request to the leader. Callers that arrive meanwhile wait for the lock. One of
        // them then sends the next request, and all of them use its response.
        let mut latest = latest.lock().await;
        if latest.request_id <= sent_before {
            let request_id = sent.fetch_add(1, Ordering::AcqRel) + 1;
            let committed = self.fetch_read_index(deadline).await?;
            *latest = LatestResponse {
                request_id,
                committed,
            };
        }
        Ok(latest.committed)
    }

    async fn fetch_read_index(&self, deadline: Instant) -> Result<Option<RaftIndex>, ProposeError> {
        let mut roles = self.roles();
        loop {
            let role = *roles.borrow_and_update();
            let response = async {
                match role {
                    Role::Leader(_) => self.read_index().await,
                    Role::Follower(leader) => {
                        self.call_leader(leader, RpcKind::Barrier, Bytes::new(), deadline)
                            .await
                    }
                    Role::NoLeader => Err(ProposeError::NoLeader),
                }
            };
            let response = tokio::select! {
                biased;
                response = response => response,
                // The leader has changed. Retry at the new leader, because the old leader may be dead.
                Ok(()) = roles.changed() => continue,
            };
            match response {
                Ok(committed) => return Ok(committed),
                Err(error) => self.backoff(error, deadline).await?,
            }
        }
    }

    /// Executes a command that another broker has sent with [`Self::write`].
    pub(crate) async fn handle_command(&self, body: Bytes) -> Result<Bytes, PeerError> {
        let command = wire::decode_proposal(body).map_err(PeerError::refused)?;
        let Role::Leader(term) = self.role() else {
            return Err(PeerError::refused(ProposeError::NoLeader));
        };
        let proposed = self
            .propose_command(&command, term)
            .await
            .map_err(PeerError::refused)?;
        self.committed(proposed).await.map_err(PeerError::refused)?;
        Ok(wire::encode_index(self.applied()))
    }

    /// Handles another broker's ReadIndex request. The other broker's side of this exchange is [`Self::barrier`].
    pub(crate) async fn handle_barrier(&self) -> Result<Bytes, PeerError> {
        self.read_index()
            .await
            .map(wire::encode_index)
            .map_err(PeerError::refused)
    }

    async fn propose_command(
        &self,
        command: &Proposal,
        term: Term,
    ) -> Result<PendingProposal, ProposeError> {
        // Commands may use half of the disk's reserve, as entries on a follower do. Deleting a stream is a command.
        let bytes = command.body.bytes.len() as u64;
        match self.log.check_space(bytes) {
            Err(full) if !full.leaves_reserve(50, bytes) => {
                Err(ProposeError::DiskFull(full.to_string()))
            }
            _ => self.propose(command.clone(), term).await,
        }
    }

    /// Returns the commit index of the Raft group, after a majority has confirmed that this broker still leads.
    async fn read_index(&self) -> Result<Option<RaftIndex>, ProposeError> {
        let Some(raft) = self.raft() else {
            return Ok(self.applied());
        };
        let read = raft.ensure_linearizable(ReadPolicy::ReadIndex).await;
        read.map(|id| Some(RaftIndex(id.log_id().index)))
            .map_err(|_| ProposeError::NoLeader)
    }

    async fn call_leader(
        &self,
        leader: BrokerId,
        kind: RpcKind,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Option<RaftIndex>, ProposeError> {
        let wait = RPC_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        let response = self.peers.call(leader, self.id, kind, body, wait).await;
        response
            .map_err(std::io::Error::other)
            .and_then(wire::decode_index)
            .map_err(|error| ProposeError::Unknown(error.to_string()))
    }

    async fn backoff(&self, error: ProposeError, deadline: Instant) -> Result<(), ProposeError> {
        if matches!(error, ProposeError::Stopped(_)) || Instant::now() + RETRY_INTERVAL >= deadline
        {
            return Err(error);
        }
        // If a new leader is elected during the pause, the request is retried at once.
        let mut roles = self.roles();
        roles.mark_unchanged();
        tokio::select! {
            changed = roles.changed() => changed.map_err(|_| self.stopped("the group has stopped")),
            () = sleep(RETRY_INTERVAL) => Ok(()),
        }
    }

    async fn wait_applied(
        &self,
        index: Option<RaftIndex>,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        let Some(index) = index else { return Ok(()) };
        let mut applied = self.state.subscribe_applied();
        let reached = applied.wait_for(|id| id.is_some_and(|id| id.index >= index.0));
        match timeout_at(deadline, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(self.stopped("the group has stopped")),
            Err(_) => Err(ProposeError::Unknown(
                "this broker's replica is lagging".to_owned(),
            )),
        }
    }
}

async fn with_deadline<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, ProposeError>>,
) -> Result<T, ProposeError> {
    let timed_out = || ProposeError::Unknown("no majority responds in time".to_owned());
    timeout_at(deadline, work)
        .await
        .unwrap_or_else(|_| Err(timed_out()))
}
