//! Stops the heartbeats and elections of an idle Raft group.
//!
//! ```text
//! leader     active ──idle──▶ announced ──▶ quiescent ──a proposal, a campaign──▶ active
//! follower   active ──announced by the leader's broker──▶ quiescent ──no longer announced──▶ resuming
//!            active or resuming ──no message of a leader, and a permit──▶ campaigning ──a leader──▶ active
//! ```
//!
//! A follower stays quiescent only while the leader's broker keeps announcing the group (crate `aklight-cluster`). This
//! affects only liveness: a read and a write still need a majority, and no Raft message is answered differently, except
//! that a pre-vote is refused while the leader is known to be alive.

use std::collections::BTreeSet;
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::ReadPolicy;
use tokio::time::{Instant, timeout};

use super::RaftGroup;
use crate::campaign_limiter::{CampaignLimiter, QuorumStatus};
use crate::peers::Peers;
use crate::role::Role;
use crate::transport::{GroupId, RpcKind};
use crate::types::EntryId;

/// How long a group must have no new entry before its leader announces it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a leader continues its heartbeats after the announcement. The followers learn of it within this time.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(1);

/// Whether a replica sends heartbeats and may campaign. The position of an idle group is the id of its last entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QuiescenceState {
    /// It does. Its last applied entry has been the same since this time.
    Active(Option<EntryId>, Instant),
    /// The leader has announced the group at this time, and still sends heartbeats.
    Announced(EntryId, Instant),
    QuiescentLeader(EntryId),
    QuiescentFollower(BrokerId),
    /// The follower votes. From this time on, it may campaign if it gets a permit.
    Resuming(Instant),
    /// The replica has no leader, and has a permit to campaign until this time.
    Campaigning(QuorumStatus, Instant),
}

impl QuiescenceState {
    const fn sends_heartbeats(self) -> bool {
        !matches!(self, Self::QuiescentLeader(_))
    }

    const fn may_campaign(self) -> bool {
        !matches!(self, Self::QuiescentFollower(_) | Self::Resuming(_))
    }
}

/// Returns, for each group, whether the local replica has applied every committed entry. It takes one request to each
/// broker, where read barriers would take several messages for each group.
///
/// That is so if a majority of the voters has no later entry, because a committed entry is in the log of a majority. A
/// change of the voters is such an entry too. The result is false for a group that is being written.
pub async fn confirm_current(groups: &[&RaftGroup], wait: Duration) -> Vec<bool> {
    let Some(peers) = groups.first().map(|group| &group.peers) else {
        return Vec::new();
    };
    let views: Vec<_> = groups
        .iter()
        .map(|group| (group.applied(), group.view()))
        .collect();
    let numbers: Vec<_> = groups.iter().map(|group| group.id.number()).collect();
    let body = Bytes::from(serde_json::to_vec(&numbers).unwrap_or_default());

    let own: Vec<_> = groups.iter().map(|group| group.last_index()).collect();
    let others: FuturesUnordered<_> = peers
        .others()
        .into_iter()
        .map(|peer| request_last_indexes(peers, peer.id, body.clone(), wait))
        .collect();
    let mut responses = stream::iter([(peers.me(), own)]).chain(others);

    let mut votes = vec![0; groups.len()];
    let mut confirmed = vec![false; groups.len()];
    while confirmed.contains(&false)
        && let Some((broker, last_indexes)) = responses.next().await
    {
        for (index, ((applied, view), last)) in views.iter().zip(last_indexes).enumerate() {
            let is_usable = view.last == *applied
                && !view.members.changing
                && view.members.voters.contains(&broker);
            if is_usable && last.is_some_and(|last| Some(RaftIndex(last)) <= *applied) {
                votes[index] += 1;
            }
            confirmed[index] = 2 * votes[index] > view.members.voters.len();
        }
    }
    confirmed
}

/// Asks a broker for the last index of each group that `body` names. The list is empty if the request fails.
async fn request_last_indexes(
    peers: &Peers,
    broker: BrokerId,
    body: Bytes,
    wait: Duration,
) -> (BrokerId, Vec<Option<u64>>) {
    let response = peers
        .call(broker, GroupId::Metadata, RpcKind::LastIndexes, body, wait)
        .await
        .ok();
    let last_indexes = response
        .and_then(|body| serde_json::from_slice(&body).ok())
        .unwrap_or_default();
    (broker, last_indexes)
}

impl RaftGroup {
    /// Returns the index of the last entry in the local replica's log.
    pub fn last_index(&self) -> Option<u64> {
        self.log.bounds().last.map(|(_, index)| index.0)
    }

    fn set_quiescence(&self, state: &mut QuiescenceState, new: QuiescenceState) {
        let is_switched = state.sends_heartbeats() != new.sends_heartbeats()
            || state.may_campaign() != new.may_campaign();
        if is_switched && let Some(raft) = self.raft() {
            raft.runtime_config().tick(new.sends_heartbeats());
            self.set_electable(new.may_campaign());
        }
        *state = new;
    }

    /// Whether the group has stopped its heartbeats, because it is idle.
    pub fn is_quiescent(&self) -> bool {
        let state = *self.quiescence.lock();
        matches!(
            state,
            QuiescenceState::QuiescentLeader(_) | QuiescenceState::QuiescentFollower(_)
        )
    }

    /// Allows a starting replica to campaign, after the time that it needs to learn whether its group is quiescent.
    pub fn allow_campaign_later(&self) {
        let delay = self.peers.election_timeout().campaign_delay();
        let resuming = QuiescenceState::Resuming(Instant::now() + delay);
        self.set_quiescence(&mut self.quiescence.lock(), resuming);
    }

    /// Makes the replica active. Returns whether it was a quiescent leader.
    pub(crate) fn activate(&self) -> bool {
        let mut state = self.quiescence.lock();
        let was_quiescent = matches!(*state, QuiescenceState::QuiescentLeader(_));
        if !matches!(*state, QuiescenceState::Active(None, _)) {
            self.set_quiescence(&mut state, QuiescenceState::Active(None, Instant::now()));
        }
        was_quiescent
    }

    /// Makes a leader active, and renews its lease if that has expired while it was quiescent.
    pub(crate) async fn activate_leader(&self) {
        if self.activate()
            && let Some(raft) = self.raft()
        {
            let wait = self.peers.election_timeout().call_timeout();
            // A failure is reported by the proposal that follows.
            let _ = Box::pin(timeout(
                wait,
                raft.ensure_linearizable(ReadPolicy::ReadIndex),
            ))
            .await;
        }
    }

    /// Whether a pre-vote is refused because the leader is alive. A leader then resumes its heartbeats, which ends the
    /// campaign.
    pub(crate) fn refuses_pre_vote(&self) -> bool {
        let state = *self.quiescence.lock();
        match state {
            QuiescenceState::QuiescentFollower(_) => true,
            QuiescenceState::QuiescentLeader(_) => self.activate(),
            _ => false,
        }
    }

    /// Takes the next step. `announced` returns the position that a broker announces for this group, and `reachable`
    /// holds the other brokers that respond. Returns the position that this broker is to announce, if any.
    pub fn update_quiescence(
        &self,
        now: Instant,
        announced: impl Fn(BrokerId) -> Option<EntryId>,
        reachable: &BTreeSet<BrokerId>,
        campaigns: &mut CampaignLimiter,
    ) -> Option<EntryId> {
        use QuiescenceState::{
            Active, Announced, Campaigning, QuiescentFollower, QuiescentLeader, Resuming,
        };

        let election_timeout = self.peers.election_timeout();
        let applied = self.state.applied_position();
        let mut state = self.quiescence.lock();
        let new = match (self.role(), *state) {
            // Leaving this state allows campaigns.
            _ if self.is_below_floor() => Resuming(now + election_timeout.campaign_delay()),
            (Role::Follower(leader), _) if applied.is_some() && announced(leader) == applied => {
                QuiescentFollower(leader)
            }
            (_, QuiescentFollower(leader)) if !self.is_first_candidate(leader) => {
                Resuming(now + election_timeout.campaign_delay())
            }
            (Role::Follower(_) | Role::NoLeader, Resuming(at)) if now < at => *state,
            (Role::Follower(_) | Role::NoLeader, _) if !self.has_leader_contact() => match *state {
                Campaigning(_, until) if now < until => *state,
                Campaigning(..) => Resuming(now),
                _ => {
                    let quorum = self.quorum_status(reachable);
                    if campaigns.try_acquire(quorum) {
                        Campaigning(quorum, now + election_timeout.campaign_timeout())
                    } else {
                        Resuming(now)
                    }
                }
            },
            (Role::Leader(_), Active(position, since)) if position == applied => match applied {
                Some(position) if now >= since + IDLE_TIMEOUT && self.is_idle(reachable) => {
                    Announced(position, now)
                }
                _ => *state,
            },
            (Role::Leader(_), Announced(position, since)) if Some(position) == applied => {
                if now >= since + ANNOUNCEMENT_TIME {
                    QuiescentLeader(position)
                } else {
                    *state
                }
            }
            (Role::Leader(_), QuiescentLeader(position)) if Some(position) == applied => *state,
            _ => Active(applied, now),
        };

        match *state {
            Campaigning(quorum, _) if new == *state => campaigns.keep(quorum),
            Campaigning(quorum, _) => campaigns.release(quorum),
            _ => {}
        }

        self.set_quiescence(&mut state, new);
        match new {
            Announced(position, _) | QuiescentLeader(position) => Some(position),
            _ => None,
        }
    }

    fn quorum_status(&self, reachable: &BTreeSet<BrokerId>) -> QuorumStatus {
        let voters = self.voters();
        let responding = voters
            .iter()
            .filter(|id| **id == self.peers.me() || reachable.contains(id));
        if 2 * responding.count() > voters.len() {
            QuorumStatus::Reachable
        } else {
            QuorumStatus::Unreachable
        }
    }

    /// Whether the group has had a leader since this broker started. Until then, [`Self::role`] may name the one from
    /// before the restart.
    pub fn has_confirmed_leader(&self) -> bool {
        self.is_leader()
            || self.is_quiescent()
            || self.raft().is_some_and(|raft| {
                raft.server_metrics()
                    .borrow_watched()
                    .last_leader_contact
                    .is_some()
            })
    }

    /// Whether the leader's lease lasts. After it, the next update usually comes before the follower would campaign.
    fn has_leader_contact(&self) -> bool {
        self.raft()
            .and_then(|raft| raft.server_metrics().borrow_watched().last_leader_contact)
            .is_some_and(|at| at.elapsed() < self.peers.election_timeout().lease())
    }

    /// Whether every entry is committed, and every reachable replica has it.
    fn is_idle(&self, reachable: &BTreeSet<BrokerId>) -> bool {
        let view = self.view();
        let mut replicas = view
            .replicas
            .iter()
            .filter(|(id, _)| reachable.contains(id));
        view.last == view.committed
            && !view.members.changing
            && replicas.all(|(_, last)| *last == view.last)
    }

    /// Whether this broker campaigns first when `leader` fails. The groups of a failed broker are spread over the
    /// others.
    fn is_first_candidate(&self, leader: BrokerId) -> bool {
        let mut voters = self.voters();
        voters.retain(|voter| *voter != leader);
        // Leaders are assigned round-robin, so the numbers of one broker's groups have the same remainder.
        let turn = self.id.number() as usize / (voters.len() + 1);
        voters.get(turn % voters.len().max(1)) == Some(&self.peers.me())
    }
}
