//! Moves the replicas and the leader of each Raft group to the brokers that the cluster's metadata specifies.
//!
//! Once a second, each broker checks the Raft groups that it leads and takes the next step: add a new broker as a
//! learner, promote a learner that has caught up, drop a removed broker from the membership, or transfer the leadership
//! to the broker that should have it. Each step is safe by itself, and a new leader continues where the last one
//! stopped.
//!
//! A group should be led by the broker that a user chose. Without such a choice, the leaders of the groups are
//! chosen round-robin among the voters. So leaders are spread evenly, and a broker that returns after an outage
//! leads the same groups as before.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex};
use tokio::time::{Instant, sleep};

use super::quorum::format_ids;
use crate::cluster::is_removal_confirmed;
use crate::data_dir::DataDir;
use crate::metadata::{BrokerInfo, MemberStatus, MetadataCommand};
use crate::replication::{GroupId, Peer, RaftGroup, RaftGroupState, Role};
use crate::store::{ShutdownReason, Store};

/// The maximum number of voters in a Raft group. Five voters tolerate the loss of two, and each further one makes every
/// write slower. Further brokers are learners.
pub const VOTERS_MAX: usize = 5;

/// The interval between checks of the Raft groups that this broker leads.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a broker must have been reachable again after an outage before it is made a leader. The broker catches up
/// during this time.
const UPTIME_BEFORE_LEADING: Duration = Duration::from_secs(5);

/// The minimum time that a broker must have run before it may restart itself. A broker restarts itself when a
/// log accepts no more writes. Without this minimum, a disk that fails repeatedly would cause constant restarts,
/// and the broker could not serve reads.
const UPTIME_BEFORE_RESTART: Duration = Duration::from_secs(15);

/// The interval between attempts to transfer the leadership of the same Raft group to another broker.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of leadership transfers that a broker begins in one round. Each one is an election.
const TRANSFERS_PER_ROUND: u32 = 32;

/// A broker's replica of a log is considered caught up if it lags by at most this many entries. That many entries are
/// written in a fraction of a second.
const LAG_MAX: u64 = 64;

/// Moves the replicas and leaders of Raft groups to the brokers that should have them. `own_info` is the information
/// that this broker publishes about itself in the metadata.
pub async fn run_reconciler(store: Arc<Store>, data_dir: Arc<DataDir>, own_info: BrokerInfo) {
    // The events of all other partitions would displace the rest from the buffer of recent events.
    let default_groups = store.partitions.default.iter().map(|partition| partition.group());
    for group in std::iter::once(store.metadata.group()).chain(default_groups) {
        store.spawn_until_stopped(report_leader_changes(store.clone(), group.clone()));
    }
    let started = Instant::now();
    let last_transfer = BTreeMap::new();
    let mut reconciler =
        Reconciler { store, data_dir, own_info, started, last_transfer, transfers_left: 0 };
    loop {
        reconciler.reconcile().await;
        sleep(RECONCILE_INTERVAL).await;
    }
}

/// Reports every change of a Raft group's leader as an event.
async fn report_leader_changes(store: Arc<Store>, group: RaftGroup) {
    let mut roles = group.roles();
    let mut last_leader = None;
    loop {
        let current = roles.borrow_and_update().leader(store.broker);
        if current != last_leader {
            let (id, term) = (group.id(), group.view().term.0);
            let text = match current {
                Some(leader) => format!("{id}: broker {leader} leads (term {term})"),
                None => format!("{id}: no leader (term {term}), an election is pending"),
            };
            store.events.info("leader", text);
            last_leader = current;
        }
        if roles.changed().await.is_err() {
            return;
        }
    }
}

struct Reconciler {
    store: Arc<Store>,
    data_dir: Arc<DataDir>,
    own_info: BrokerInfo,
    started: Instant,
    /// When this broker last tried to transfer the leadership of each group.
    last_transfer: BTreeMap<GroupId, Instant>,
    /// How many more transfers may begin in this round.
    transfers_left: u32,
}

impl Reconciler {
    async fn reconcile(&mut self) {
        let store = self.store.clone();
        let brokers = store.metadata.state().brokers();
        for (id, info) in brokers.iter().filter(|(_, info)| !info.peer.is_empty()) {
            store.peers.set_address(*id, &info.peer);
        }
        let status = store.metadata.state().member_status(store.broker, &self.own_info.incarnation);
        let is_removed =
            status == MemberStatus::Removed || store.failure_detector.is_reported_removed();
        if is_removed {
            self.stop_if_removed().await;
        } else {
            self.save_peers(&brokers);
            self.announce(&brokers, status).await;
        }
        self.last_transfer.retain(|_, at| at.elapsed() < TRANSFER_INTERVAL);
        self.transfers_left = TRANSFERS_PER_ROUND;
        // `Store::groups` would clone thousands of groups each second.
        let partitions = store.partitions.all();
        let groups: Vec<_> = partitions.iter().map(|it| it.group()).collect();
        for group in std::iter::once(store.metadata.group()).chain(groups) {
            self.restart_if_repair_needed(group);
            if matches!(group.role(), Role::Leader(_)) {
                self.step(group, &brokers, is_removed).await;
            }
        }
        if matches!(store.metadata.group().role(), Role::Leader(_))
            && let Err(error) = super::reencryption::reencrypt_settings(&store).await
        {
            tracing::debug!(%error, "the stored settings are not encrypted again yet");
        }
    }

    /// Restarts this broker if a restart can repair its replica of a Raft group's log. A replica needs repair if it is
    /// corrupt, or if it stopped accepting writes, for example after a failed fsync. Corruption is repaired from the
    /// replicas of other brokers. A failed log needs no other replica: opening it rewrites and syncs all data that is
    /// not known to be on the disk.
    fn restart_if_repair_needed(&self, group: &RaftGroup) {
        let store = &self.store;
        let is_deleted = matches!(group.id(), GroupId::Partition(id) if store.partitions.streams().is_deleted(id));
        if is_deleted || store.shutdown_reason.borrow().is_some() {
            return;
        }
        let reason = match group.status().failed {
            _ if group.needs_repair() => "is corrupt on this disk".to_owned(),
            Some(reason)
                if self.started.elapsed() >= UPTIME_BEFORE_RESTART && group.may_reopen() =>
            {
                format!("accepts no more writes ({reason})")
            }
            _ => return,
        };
        let id = group.id();
        let purpose = match group.is_replicated() {
            true => "to repair its replica from the other brokers",
            false => "to open the log again",
        };
        store.events.error("renew", format!("{id} {reason}: this broker restarts, {purpose}"));
        store.shutdown_reason.send_replace(Some(ShutdownReason::RestartForRepair));
    }

    /// Stops this broker after its removal from the cluster, as soon as no Raft group depends on it. If it continued to
    /// run, clients would read outdated data from it.
    async fn stop_if_removed(&self) {
        let store = &self.store;
        if store.shutdown_reason.borrow().is_some()
            || !is_removal_confirmed(&store.peers, &self.own_info.incarnation).await
        {
            return;
        }
        self.data_dir.mark_removed();
        store.events.error(
            "removed",
            "this broker was removed from its cluster, and no group depends on it any more: it stops now",
        );
        store.shutdown_reason.send_replace(Some(ShutdownReason::Removed));
    }

    /// Stores the other members of the cluster in the data directory.
    fn save_peers(&self, brokers: &BTreeMap<BrokerId, BrokerInfo>) {
        if brokers.is_empty() {
            // The cluster is not created yet.
            return;
        }
        let joined = |info: &BrokerInfo| !info.incarnation.is_empty() && !info.peer.is_empty();
        let others = brokers.iter().filter(|(id, info)| **id != self.store.broker && joined(info));
        let others = others.map(|(id, info)| (id.0, info.peer.clone())).collect();
        if let Err(error) = self.data_dir.set_peers(others) {
            tracing::warn!(%error, "cannot record the other members of the cluster");
        }
    }

    /// Announces this broker's addresses, if the metadata holds different ones.
    async fn announce(&self, brokers: &BTreeMap<BrokerId, BrokerInfo>, status: MemberStatus) {
        let me = self.store.broker;
        let is_current = brokers.get(&me) == Some(&self.own_info);
        let may_announce = matches!(status, MemberStatus::Member | MemberStatus::Expected)
            || (brokers.is_empty() && status == MemberStatus::Unknown);
        if is_current || !may_announce {
            return;
        }
        let announce = MetadataCommand::Announce { broker: me.0, info: self.own_info.clone() };
        if let Err(error) = self.store.metadata.write(&announce).await {
            tracing::debug!(%error, "the addresses of this broker cannot be announced yet");
        }
    }

    /// Makes the next necessary change to a Raft group that this broker leads. The change concerns either the
    /// group's members or its leader.
    async fn step(
        &mut self,
        group: &RaftGroup,
        brokers: &BTreeMap<BrokerId, BrokerInfo>,
        is_removed: bool,
    ) {
        let view = group.view();
        let joined =
            |(id, info): (&BrokerId, &BrokerInfo)| (!info.incarnation.is_empty()).then_some(*id);
        let desired: BTreeSet<_> = brokers.iter().filter_map(joined).collect();
        let step = match (is_removed, desired.contains(&self.store.broker)) {
            // This broker was removed, and may have outdated information about the cluster. So it makes no change to
            // the group except to transfer its leadership.
            (true, _) => ReconcileStep::TransferLeadership,
            (false, true) => next_step(&view, &desired),
            (false, false) => return,
        };
        let id = group.id();
        let result = match &step {
            ReconcileStep::None => return self.transfer_to_preferred(group, &view).await,
            ReconcileStep::AddLearner(broker) => {
                let address = brokers.get(broker).map(|info| info.peer.clone());
                let peer = Peer { id: *broker, address: address.unwrap_or_default() };
                group.add_learner(&peer).await
            }
            ReconcileStep::SetVoters(voters) => group.set_voters(voters).await,
            ReconcileStep::RemoveLearners(learners) => group.remove_learners(learners).await,
            ReconcileStep::TransferLeadership => {
                // Each failed attempt to transfer the leadership causes an election. So this broker makes attempts only
                // rarely, and chooses as its successor only a broker that is alive and has caught up.
                let failure_detector = &self.store.failure_detector;
                let is_eligible = |successor: &&BrokerId| {
                    desired.contains(successor)
                        && failure_detector.alive_for(**successor).is_some()
                        && has_caught_up(&view, **successor)
                };
                let successor = view.members.voters.iter().find(is_eligible).copied();
                let Some(successor) = successor.filter(|_| self.may_transfer(id)) else { return };
                group.transfer_to(successor).await
            }
        };
        match result {
            Ok(()) => self.store.events.info("members", format!("{id}: {step}")),
            Err(error) => {
                tracing::warn!(group = %id, %step, %error, "this step is not done yet: trying again");
            }
        }
    }

    /// Returns whether the leadership of a Raft group may be transferred to another broker now. After returning true
    /// for a group, this function returns false for that group until `TRANSFER_INTERVAL` has passed.
    fn may_transfer(&mut self, id: GroupId) -> bool {
        let is_allowed = self.transfers_left > 0 && !self.last_transfer.contains_key(&id);
        if is_allowed {
            self.transfers_left -= 1;
            self.last_transfer.insert(id, Instant::now());
        }
        is_allowed
    }

    /// Transfers the leadership of a Raft group to the broker that should have it, once that broker is ready.
    async fn transfer_to_preferred(&mut self, group: &RaftGroup, view: &RaftGroupState) {
        let store = &self.store;
        let id = group.id();
        let Some(target) = preferred_leader(id, view, store.metadata.state().preferred(id)) else {
            return;
        };
        let alive_for = store.failure_detector.alive_for(target);
        let is_ready = alive_for.is_some_and(|time| time >= UPTIME_BEFORE_LEADING)
            && has_caught_up(view, target);
        if target == store.broker || !is_ready || !self.may_transfer(id) {
            return;
        }
        self.store.events.info("leader", format!("{id}: moving the leadership to broker {target}"));
        if let Err(error) = group.transfer_to(target).await {
            tracing::warn!(group = %id, %error, "the leadership was not transferred");
        }
    }
}

/// The next change to the members or the leader of a Raft group.
#[derive(Debug, PartialEq, Eq)]
enum ReconcileStep {
    /// The group needs no change now.
    None,
    /// The broker is added as a learner.
    AddLearner(BrokerId),
    /// These brokers become the voters.
    SetVoters(BTreeSet<BrokerId>),
    /// These learners are removed from the Raft group.
    RemoveLearners(BTreeSet<BrokerId>),
    /// This broker was removed from the cluster. It transfers the leadership, and the new leader removes the local
    /// replica.
    TransferLeadership,
}

impl std::fmt::Display for ReconcileStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::None => f.write_str("nothing to do"),
            Self::AddLearner(broker) => write!(f, "broker {broker} is added as a learner"),
            Self::SetVoters(voters) => write!(f, "the voters are {}", format_ids(voters)),
            Self::RemoveLearners(removed) => {
                write!(f, "no longer replicated to broker {}", format_ids(removed))
            }
            Self::TransferLeadership => {
                f.write_str("this broker was removed and transfers its leadership")
            }
        }
    }
}

fn next_step(view: &RaftGroupState, desired: &BTreeSet<BrokerId>) -> ReconcileStep {
    if desired.is_empty() {
        return ReconcileStep::None;
    }
    let voters = &view.members.voters;
    let target = target_voters(voters, desired);
    if view.members.changing {
        return ReconcileStep::SetVoters(voters.intersection(&target).copied().collect());
    }
    let has_replica = |id: &&BrokerId| voters.contains(id) || view.members.learners.contains(id);
    if let Some(new) = desired.iter().find(|id| !has_replica(id)) {
        return ReconcileStep::AddLearner(*new);
    }
    let ready = target.difference(voters).find(|id| has_caught_up(view, **id));
    if let Some(ready) = ready {
        return ReconcileStep::SetVoters(voters.iter().chain([ready]).copied().collect());
    }
    let staying: BTreeSet<_> = voters.intersection(desired).copied().collect();
    if !staying.is_empty() && staying.len() < voters.len() {
        return ReconcileStep::SetVoters(staying);
    }
    let removed: BTreeSet<_> = view.members.learners.difference(desired).copied().collect();
    if removed.is_empty() { ReconcileStep::None } else { ReconcileStep::RemoveLearners(removed) }
}

/// Returns the brokers that should vote in a Raft group. The current voters are kept if they stay in the cluster. Other
/// brokers are added, lowest id first, until there are [`VOTERS_MAX`] voters.
pub(super) fn target_voters(
    voters: &BTreeSet<BrokerId>,
    desired: &BTreeSet<BrokerId>,
) -> BTreeSet<BrokerId> {
    let mut target: BTreeSet<_> = voters.intersection(desired).copied().collect();
    for id in desired {
        if target.len() >= VOTERS_MAX {
            break;
        }
        target.insert(*id);
    }
    target
}

fn has_caught_up(view: &RaftGroupState, broker: BrokerId) -> bool {
    let last = view.last.map_or(0, |RaftIndex(index)| index);
    let replica = view.replicas.get(&broker).copied().flatten();
    replica.is_some_and(|RaftIndex(index)| index + LAG_MAX >= last)
}

/// Returns the broker that should lead a Raft group.
fn preferred_leader(
    id: GroupId,
    view: &RaftGroupState,
    preferred: Option<BrokerId>,
) -> Option<BrokerId> {
    let voters: Vec<_> = view.members.voters.iter().copied().collect();
    if view.members.changing || voters.is_empty() {
        return None;
    }
    // Partition 0 is led by the first voter, partition 1 by the second, and so on. The Raft group of the metadata is
    // led by the last voter.
    let index = match id {
        GroupId::Metadata => voters.len() - 1,
        GroupId::Partition(id) => id.0 as usize,
    };
    let round_robin = voters[index % voters.len()];
    Some(preferred.filter(|id| voters.contains(id)).unwrap_or(round_robin))
}

#[cfg(test)]
mod tests {
    use aklight_common::PartitionId;

    use super::*;
    use crate::replication::GroupMembers;

    fn ids(ids: &[u64]) -> BTreeSet<BrokerId> {
        ids.iter().copied().map(BrokerId).collect()
    }

    fn view(voters: &[u64], learners: &[u64], replicas: &[(u64, u64)]) -> RaftGroupState {
        let replicas = replicas.iter().map(|(id, at)| (BrokerId(*id), Some(RaftIndex(*at))));
        RaftGroupState {
            term: aklight_common::Term(3),
            role: Role::NoLeader,
            last: Some(RaftIndex(1000)),
            committed: Some(RaftIndex(1000)),
            members: GroupMembers {
                voters: ids(voters),
                learners: ids(learners),
                changing: false,
                committed: true,
            },
            replicas: replicas.collect(),
        }
    }

    #[test]
    fn a_new_broker_becomes_learner_then_voter_and_a_removed_one_leaves() {
        let step = |view: &RaftGroupState, desired: &[u64]| next_step(view, &ids(desired));
        let set_voters = |voters: &[u64]| ReconcileStep::SetVoters(ids(voters));
        let three = view(&[1, 2, 3], &[], &[]);
        assert_eq!(step(&three, &[1, 2, 3]), ReconcileStep::None);
        assert_eq!(step(&three, &[1, 2, 3, 4]), ReconcileStep::AddLearner(BrokerId(4)));
        let lagging = view(&[1, 2, 3], &[4], &[(4, 10)]);
        assert_eq!(step(&lagging, &[1, 2, 3, 4]), ReconcileStep::None);
        let ready = view(&[1, 2, 3], &[4], &[(4, 990)]);
        assert_eq!(step(&ready, &[1, 2, 3, 4]), set_voters(&[1, 2, 3, 4]));
        // Broker 4 replaces broker 3. It gets its vote before broker 3 loses its own.
        assert_eq!(step(&ready, &[1, 2, 4]), set_voters(&[1, 2, 3, 4]));
        assert_eq!(step(&view(&[1, 2, 3, 4], &[], &[]), &[1, 2, 4]), set_voters(&[1, 2, 4]));
        let with_learner = view(&[1, 2], &[3], &[]);
        assert_eq!(step(&with_learner, &[1, 2]), ReconcileStep::RemoveLearners(ids(&[3])));
    }

    #[test]
    fn five_brokers_vote_and_the_rest_are_learners() {
        let full = view(&[1, 2, 3, 4, 5], &[6], &[(6, 1000)]);
        assert_eq!(next_step(&full, &ids(&[1, 2, 3, 4, 5, 6])), ReconcileStep::None);
        let removed = ids(&[1, 2, 3, 4, 6]);
        assert_eq!(
            next_step(&full, &removed),
            ReconcileStep::SetVoters(ids(&[1, 2, 3, 4, 5, 6])),
            "broker 6 gets a vote before broker 5 loses its own"
        );
    }

    #[test]
    fn leaders_are_round_robin_unless_one_is_preferred() {
        let three = view(&[1, 2, 3], &[], &[]);
        let leader = |id| preferred_leader(id, &three, None).expect("a leader").0;
        let partition = |id| GroupId::Partition(PartitionId(id));
        assert_eq!([leader(partition(0)), leader(partition(1)), leader(partition(2))], [1, 2, 3]);
        assert_eq!(leader(GroupId::Metadata), 3);
        assert_eq!(preferred_leader(partition(0), &three, Some(BrokerId(2))), Some(BrokerId(2)));
        assert_eq!(preferred_leader(partition(0), &three, Some(BrokerId(9))), Some(BrokerId(1)));
    }
}
