//! Two requests that any broker may make to a Raft group, whichever broker leads it. One stores a command in the log.
//! The other asks for the group's commit index.
//!
//! Both requests go to the leader, which may be this broker or another one. Both are repeated until the time is up,
//! because the leader may be changing. So a command must be safe to store twice. All commands of the metadata are.
//!
//! Every read that reaches the end of this broker's copy of the log has to ask for the commit index. So several readers
//! share one such request ([`Questions`]). The leader always asks a majority before it answers. It does not rely on a
//! leader lease, because a follower forgets the lease when it is restarted, and may vote for another leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex, Term};
use bytes::Bytes;
use openraft::raft::ReadPolicy;
use tokio::time::{Instant, sleep, timeout_at};

use super::group::{Group, Proposed};
use super::questions::{Answered, Questions};
use super::role::Role;
use super::transport::{Kind, PeerError};
use super::types::{Proposal, ProposeError};
use super::wire;

/// How long a broker waits for one answer from a leader. The wait is limited because the leader may have died, and
/// another one may have been elected in the meantime.
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// The pause before a request is repeated. It is much shorter than the time needed to elect a leader.
const PAUSE: Duration = Duration::from_millis(50);

impl Group {
    /// Stores a command through the leader, and waits until it is applied on this broker too.
    ///
    /// # Errors
    /// When the time is up, or the group has stopped.
    pub async fn write(&self, command: Proposal, wait: Duration) -> Result<(), ProposeError> {
        let until = Instant::now() + wait;
        let body = wire::encode_proposal(&command).map_err(|e| self.stopped(&e.to_string()))?;
        let index = loop {
            let written = match self.role() {
                Role::Leads(term) => {
                    let written = async {
                        let proposed = self.propose_command(&command, term).await?;
                        self.committed(proposed).await
                    };
                    within(until, written).await.map(|_| None)
                }
                Role::Follows(leader) => self.ask(leader, Kind::Command, body.clone(), until).await,
                Role::Nobody => Err(ProposeError::NoLeader),
            };
            match written {
                Ok(index) => break index,
                Err(error) => self.pause(error, until).await?,
            }
        };
        self.reach(index, until).await
    }

    /// Waits until this broker has applied every entry that was committed, on any broker, before this call.
    /// Later reads therefore see all these entries.
    ///
    /// # Errors
    /// When the time is up, or the group has stopped.
    pub async fn barrier(&self, wait: Duration) -> Result<(), ProposeError> {
        if self.state.is_only_copy() && matches!(self.role(), Role::Leads(_)) {
            // There is nothing to wait for: no other broker has a copy, and this broker applies each entry before it
            // acknowledges it. The role is checked too, because `is_only_copy` can be wrongly true on a new follower
            // that is still replaying old entries.
            return Ok(());
        }
        let until = Instant::now() + wait;
        let index = within(until, self.committed_anywhere(until)).await?;
        self.reach(index, until).await
    }

    /// Asks the leader for the last committed entry of the group. Concurrent callers may share one request. A caller
    /// never uses a request that was sent before its call began, because the answer could be outdated.
    async fn committed_anywhere(&self, until: Instant) -> Result<Option<RaftIndex>, ProposeError> {
        let Questions { sent, answered } = &*self.questions;
        let before = sent.load(Ordering::Acquire);
        // This lock is held during a request to the leader. Callers that arrive meanwhile wait for the lock. One of
        // them then sends the next request, and all of them use its answer.
        let mut answered = answered.lock().await;
        if answered.question <= before {
            let question = sent.fetch_add(1, Ordering::AcqRel) + 1;
            let committed = self.ask_how_far(until).await?;
            *answered = Answered { question, committed };
        }
        Ok(answered.committed)
    }

    async fn ask_how_far(&self, until: Instant) -> Result<Option<RaftIndex>, ProposeError> {
        let mut roles = self.roles();
        loop {
            let role = *roles.borrow_and_update();
            let answer = async {
                match role {
                    Role::Leads(_) => self.confirm().await,
                    Role::Follows(leader) => {
                        self.ask(leader, Kind::Barrier, Bytes::new(), until).await
                    }
                    Role::Nobody => Err(ProposeError::NoLeader),
                }
            };
            let answer = tokio::select! {
                biased;
                answer = answer => answer,
                // The leader has changed. Ask the new leader, because the old leader may be dead.
                Ok(()) = roles.changed() => continue,
            };
            match answer {
                Ok(committed) => return Ok(committed),
                Err(error) => self.pause(error, until).await?,
            }
        }
    }

    /// Executes a command that another broker has sent with [`Self::write`].
    pub(super) async fn answer_command(&self, body: Bytes) -> Result<Bytes, PeerError> {
        let refused = |error: &dyn std::fmt::Display| PeerError::Refused(error.to_string());
        let command = wire::decode_proposal(body).map_err(|error| refused(&error))?;
        let Role::Leads(term) = self.role() else {
            return Err(refused(&ProposeError::NoLeader));
        };
        let proposed = self.propose_command(&command, term).await;
        let proposed = proposed.map_err(|error| refused(&error))?;
        self.committed(proposed).await.map_err(|error| refused(&error))?;
        Ok(wire::encode_index(self.applied()))
    }

    /// Answers another broker's request for the last committed entry. The other broker's side of this exchange is
    /// [`Self::barrier`].
    pub(super) async fn answer_barrier(&self) -> Result<Bytes, PeerError> {
        let confirmed = self.confirm().await;
        confirmed.map(wire::encode_index).map_err(|error| PeerError::Refused(error.to_string()))
    }

    async fn propose_command(
        &self,
        command: &Proposal,
        term: Term,
    ) -> Result<Proposed, ProposeError> {
        let room = self.log.check_room(command.body.bytes.len() as u64);
        room.map_err(|full| ProposeError::NoRoom(full.to_string()))?;
        self.propose(command.clone(), term).await
    }

    /// Returns the commit index of the Raft group, after a majority has confirmed that this broker still leads.
    async fn confirm(&self) -> Result<Option<RaftIndex>, ProposeError> {
        let Some(raft) = self.raft() else { return Ok(self.applied()) };
        let read = raft.ensure_linearizable(ReadPolicy::ReadIndex).await;
        read.map(|id| Some(RaftIndex(id.log_id().index))).map_err(|_| ProposeError::NoLeader)
    }

    async fn ask(
        &self,
        leader: BrokerId,
        kind: Kind,
        body: Bytes,
        until: Instant,
    ) -> Result<Option<RaftIndex>, ProposeError> {
        let wait = ANSWER_WAIT.min(until.saturating_duration_since(Instant::now()));
        let answer = self.peers.call(leader, self.id, kind, body, wait).await;
        answer
            .map_err(std::io::Error::other)
            .and_then(wire::decode_index)
            .map_err(|error| ProposeError::Unknown(error.to_string()))
    }

    async fn pause(&self, error: ProposeError, until: Instant) -> Result<(), ProposeError> {
        if matches!(error, ProposeError::Stopped(_)) || Instant::now() + PAUSE >= until {
            return Err(error);
        }
        // If a new leader is elected during the pause, it is asked at once.
        let mut roles = self.roles();
        roles.mark_unchanged();
        tokio::select! {
            changed = roles.changed() => changed.map_err(|_| self.stopped("the group has stopped")),
            () = sleep(PAUSE) => Ok(()),
        }
    }

    async fn reach(&self, index: Option<RaftIndex>, until: Instant) -> Result<(), ProposeError> {
        let Some(index) = index else { return Ok(()) };
        let mut applied = self.state.follow_applied();
        let reached = applied.wait_for(|id| id.is_some_and(|id| id.index >= index.0));
        match timeout_at(until, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(self.stopped("the group has stopped")),
            Err(_) => Err(ProposeError::Unknown("this broker's copy lags behind".to_owned())),
        }
    }
}

async fn within<T>(
    until: Instant,
    work: impl Future<Output = Result<T, ProposeError>>,
) -> Result<T, ProposeError> {
    let late = || ProposeError::Unknown("no majority answers in time".to_owned());
    timeout_at(until, work).await.unwrap_or_else(|_| Err(late()))
}
