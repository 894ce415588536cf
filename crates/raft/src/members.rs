//! The members of a Raft group: which brokers have replicas of its log, and which of them leads.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex, Term, boxed};
use openraft::async_runtime::WatchReceiver as _;
use openraft::{BasicNode, ChangeMembers};
use tokio::time::timeout;

use crate::group::RaftGroup;
use crate::role::{Role, role_of};
use crate::transport::Peer;

/// How long a change of a group's members may take. A change needs up to two log entries, and a majority
/// must store each of them.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The brokers that have replicas of a Raft group's log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupMembers {
    /// The brokers that vote.
    pub voters: BTreeSet<BrokerId>,
    /// The non-voting members.
    pub learners: BTreeSet<BrokerId>,
    /// Whether the group is in joint consensus.
    pub changing: bool,
    /// Whether this membership is committed. If it is not, another leader may know only an older membership.
    pub committed: bool,
}

impl GroupMembers {
    /// Whether a broker has a replica of the group's log.
    pub fn contains(&self, broker: BrokerId) -> bool {
        self.voters.contains(&broker) || self.learners.contains(&broker)
    }
}

/// The state of a Raft group as this broker sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftGroupState {
    /// The current term.
    pub term: Term,
    /// The role of this broker in the current term. [`RaftGroup::role`] may still return the role of an earlier term.
    pub role: Role,
    /// The last entry in this broker's log.
    pub last: Option<RaftIndex>,
    /// This broker's commit index.
    pub committed: Option<RaftIndex>,
    /// The brokers that have replicas.
    pub members: GroupMembers,
    /// The match index of each replica. Only the leader knows this.
    pub replicas: BTreeMap<BrokerId, Option<RaftIndex>>,
}

impl RaftGroup {
    /// Returns the state of the group, as this broker knows it.
    pub fn view(&self) -> RaftGroupState {
        let Some(raft) = self.raft() else {
            return self.single_replica_view();
        };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let index = |id: &crate::types::LogId| RaftIndex(id.index);
        let brokers = |ids: &mut dyn Iterator<Item = u64>| ids.map(BrokerId).collect();
        let replicas = metrics.replication.iter().flatten();
        RaftGroupState {
            term: Term(metrics.current_term),
            role: role_of(&metrics, self.peers.me()),
            last: metrics.last_log_index.map(RaftIndex),
            committed: metrics.local_committed.as_ref().map(index),
            members: GroupMembers {
                voters: brokers(&mut membership.voter_ids()),
                learners: brokers(&mut membership.non_write_voter_ids()),
                changing: configs.len() > 1,
                committed: metrics
                    .membership_config
                    .log_id()
                    .as_ref()
                    .map(|id| id.index)
                    <= metrics.local_committed.as_ref().map(|id| id.index),
            },
            replicas: replicas
                .map(|(id, matched)| (BrokerId(*id), matched.as_ref().map(index)))
                .collect(),
        }
    }

    fn single_replica_view(&self) -> RaftGroupState {
        let me = self.peers.me();
        let role = self.role();
        let last = self.log.bounds().last;
        RaftGroupState {
            role,
            term: match role {
                Role::Leader(term) => term,
                _ => last.map_or(Term(0), |(term, _)| term),
            },
            last: last.map(|(_, index)| index),
            committed: self.applied(),
            members: GroupMembers {
                voters: [me].into(),
                committed: true,
                ..GroupMembers::default()
            },
            replicas: BTreeMap::from([(me, last.map(|(_, index)| index))]),
        }
    }

    /// Returns the brokers that vote, in the order of their ids.
    pub fn voters(&self) -> Vec<BrokerId> {
        self.view().members.voters.into_iter().collect()
    }

    /// Adds a broker as a learner. Only the leader can do this.
    ///
    /// # Errors
    /// When the change is not complete in time.
    #[boxed]
    pub async fn add_learner(&self, peer: &Peer) -> io::Result<()> {
        let node = BasicNode {
            addr: peer.address.clone(),
        };
        let raft = self.ensure_raft().await?;
        let added = raft.add_learner(peer.id.0, node, false);
        let result = timeout(CHANGE_TIMEOUT, added)
            .await
            .map_err(io::Error::other)?;
        result.map(drop).map_err(io::Error::other)
    }

    /// Makes these brokers the voters. Each of them must already have a replica of the group's log. A broker that was a
    /// voter and is not in the list loses its replica. Only the leader can do this.
    ///
    /// # Errors
    /// When the change is not complete in time.
    #[boxed]
    pub async fn set_voters(&self, voters: &BTreeSet<BrokerId>) -> io::Result<()> {
        self.change_membership(ChangeMembers::ReplaceAllVoters(
            voters.iter().map(|id| id.0).collect(),
        ))
        .await
    }

    /// Removes these learners from the group. Only the leader can do this.
    ///
    /// # Errors
    /// When the change is not complete in time.
    #[boxed]
    pub async fn remove_learners(&self, learners: &BTreeSet<BrokerId>) -> io::Result<()> {
        self.change_membership(ChangeMembers::RemoveNodes(
            learners.iter().map(|id| id.0).collect(),
        ))
        .await
    }

    async fn change_membership(&self, change: ChangeMembers<u64, BasicNode>) -> io::Result<()> {
        let raft = self.ensure_raft().await?;
        let changed = raft.change_membership(change, false);
        let result = timeout(CHANGE_TIMEOUT, changed)
            .await
            .map_err(io::Error::other)?;
        result.map(drop).map_err(io::Error::other)
    }

    /// Transfers the leadership to another broker. That broker receives all entries before it takes over.
    ///
    /// # Errors
    /// When the group has stopped.
    #[boxed]
    pub async fn transfer_to(&self, to: BrokerId) -> io::Result<()> {
        let raft = self.ensure_raft().await?;
        raft.trigger()
            .transfer_leader(to.0)
            .await
            .map_err(io::Error::other)
    }
}
