//! Moves the replicas and the leader of each Raft group to the brokers that the cluster's metadata specifies.
//!
//! Once a second, each broker checks the Raft groups that it leads and takes the next step: add a new broker as a
//! learner, promote a learner that has caught up, drop a removed broker from the membership, or transfer the leadership
//! to the broker that should have it. Each step is safe by itself, and a new leader continues where the last one
//! stopped.
//!
//! A group should be led by the broker that a user chose, or else by the first replica of its assignment. Without
//! either, the leaders of the groups are chosen round-robin among the voters. So leaders are spread evenly, and a
//! broker that returns after an outage leads the same groups as before.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aklight_cluster::data_dir::DataDir;
use aklight_cluster::is_removal_confirmed;
use aklight_cluster::metadata::{BrokerInfo, MemberStatus, MetadataCommand};
use aklight_common::{BrokerId, RaftIndex};
use aklight_partition::streams::{Assignment, PlacementBrokers, StreamChange, StreamTable};
use aklight_raft::{EntryId, GroupId, Peer, RaftGroup, RaftGroupState, Role};
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout_at};

use super::coordinator::record_coordinator;
use super::format_version::raise_format_version;
use super::placement::placement_brokers;
use super::replica_changes::{DesiredMembers, ReconcileStep, format_ids};
use crate::store::{ShutdownReason, Store};

/// The number of groups whose members a broker changes at a time.
const CONCURRENT_CHANGES_MAX: usize = 16;

/// The interval between checks whether a new replica has caught up.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(50);

/// How long a change of members waits for the newest metadata.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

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
    let default_groups = store
        .partitions
        .default
        .iter()
        .map(|partition| partition.group());
    for group in std::iter::once(store.metadata.group()).chain(default_groups) {
        store.spawn_until_stopped(report_leader_changes(store.clone(), group.clone()));
    }

    let mut reconciler = Reconciler {
        store,
        data_dir,
        own_info,
        started: Instant::now(),
        last_transfer: BTreeMap::new(),
        transfers_left: 0,
    };
    loop {
        let next = Instant::now() + RECONCILE_INTERVAL;
        let mut changes = reconciler.store.partitions.watch_streams();
        changes.mark_unchanged();
        let is_changing = reconciler.reconcile().await;
        sleep(CATCH_UP_INTERVAL).await;
        if !is_changing {
            // A reassignment begins at once.
            let _ = timeout_at(next, changes.changed()).await;
        }
    }
}

/// Reports every change of a Raft group's leader as an event.
async fn report_leader_changes(store: Arc<Store>, group: RaftGroup) {
    let mut roles = group.roles();
    let mut last_leader = None;
    loop {
        let current = roles.borrow_and_update().leader(store.broker);
        if current != last_leader {
            let id = group.id();
            let term = group.view().term.0;
            let text = match current {
                Some(leader) => format!("{id}: broker {leader} leads (term {term})"),
                None => format!("{id}: no leader (term {term}), an election is pending"),
            };
            store.events.info("leader", text);
            last_leader = current;
            // A leader of the metadata may coordinate for less than one round of the reconciler.
            record_coordinator(&store);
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
    /// Runs one round. Returns whether a group has changed its members.
    async fn reconcile(&mut self) -> bool {
        let store = self.store.clone();
        let brokers = store.metadata.state().brokers();
        for (id, info) in brokers.iter().filter(|(_, info)| !info.peer.is_empty()) {
            store.peers.set_address(*id, &info.peer);
        }

        record_coordinator(&store);
        let status = store
            .metadata
            .state()
            .member_status(store.broker, &self.own_info.incarnation);
        let is_removed =
            status == MemberStatus::Removed || store.failure_detector.is_reported_removed();
        if is_removed {
            self.stop_if_removed().await;
        } else {
            self.save_peers(&brokers);
            self.announce(&brokers, status).await;
        }

        self.last_transfer
            .retain(|_, at| at.elapsed() < TRANSFER_INTERVAL);
        let recent = self
            .last_transfer
            .values()
            .filter(|at| at.elapsed() < RECONCILE_INTERVAL)
            .count();
        self.transfers_left = TRANSFERS_PER_ROUND.saturating_sub(recent as u32);

        let members = placement_brokers(&store);
        let streams = store.partitions.streams();
        let mut changing = Vec::new();

        // `Store::groups` would clone thousands of groups each second.
        let partitions = store.partitions.all();
        let groups: Vec<_> = partitions
            .iter()
            .map(|partition| partition.group())
            .collect();
        for group in std::iter::once(store.metadata.group()).chain(groups) {
            self.restart_if_repair_needed(group);
            if !group.is_leader() || !is_removed && !members.contains_key(&store.broker.0) {
                continue;
            }

            let view = group.view();
            let assignment = assignment_of(&streams, group);
            let desired = desired_members(&store, &members, assignment, view.last);
            if is_removed {
                self.leave(group, &view, &desired).await;
            } else if desired.next_step(&view) != ReconcileStep::Complete
                || assignment.is_some_and(Assignment::is_reassigning)
            {
                changing.push(group.clone());
            } else {
                self.transfer_to_preferred(group, &view, assignment).await;
            }
        }

        let deadline = Instant::now() + RECONCILE_INTERVAL;
        let changes = changing
            .into_iter()
            .map(|group| change_members(store.clone(), group, deadline));
        let results: Vec<_> = stream::iter(changes)
            .buffer_unordered(CONCURRENT_CHANGES_MAX)
            .collect()
            .await;
        for (group, outcome) in &results {
            if let Some(successor) = outcome.successor {
                self.transfer(group, successor).await;
            }
        }

        if matches!(store.metadata.group().role(), Role::Leader(_))
            && let Err(error) = super::reencryption::reencrypt_settings(&store).await
        {
            tracing::debug!(%error, "the stored settings are not encrypted again yet");
        }
        self.update_format_version().await;
        results.iter().any(|(_, outcome)| outcome.has_changed)
    }

    /// Restarts this broker if a restart can repair its replica of a Raft group's log. A replica needs repair if it is
    /// corrupt, or if it stopped accepting writes, for example after a failed fsync. Corruption is repaired from the
    /// replicas of other brokers. A failed log needs no other replica: opening it rewrites and syncs all data that is
    /// not known to be on the disk.
    fn restart_if_repair_needed(&self, group: &RaftGroup) {
        let store = &self.store;
        let is_deleted = match group.id() {
            GroupId::Partition(id) => store.partitions.streams().is_revoked(id, store.broker),
            GroupId::Metadata => false,
        };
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
        let purpose = if group.is_replicated() {
            "to repair its replica from the other brokers"
        } else {
            "to open the log again"
        };
        store.events.error(
            "renew",
            format!("{id} {reason}: this broker restarts, {purpose}"),
        );
        store
            .shutdown_reason
            .send_replace(Some(ShutdownReason::RestartForRepair));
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
        store
            .shutdown_reason
            .send_replace(Some(ShutdownReason::Removed));
    }

    /// Raises the cluster's format version if this broker leads the metadata, and records it in the data directory.
    async fn update_format_version(&self) {
        let metadata = &self.store.metadata;
        if metadata.group().is_leader()
            && let Err(error) = raise_format_version(&self.store).await
        {
            tracing::debug!(%error, "the format version is not raised yet");
        }

        if let Err(error) = self
            .data_dir
            .raise_format_version(metadata.state().format_version())
        {
            tracing::warn!(%error, "cannot record the format version");
        }
    }

    /// Stores the other members of the cluster in the data directory.
    fn save_peers(&self, brokers: &BTreeMap<BrokerId, BrokerInfo>) {
        if brokers.is_empty() {
            // The cluster is not created yet.
            return;
        }

        let joined = |info: &BrokerInfo| !info.incarnation.is_empty() && !info.peer.is_empty();
        let others = brokers
            .iter()
            .filter(|(id, info)| **id != self.store.broker && joined(info))
            .map(|(id, info)| Peer {
                id: *id,
                address: info.peer.clone(),
            })
            .collect();
        if let Err(error) = self.data_dir.set_peers(others) {
            tracing::warn!(%error, "cannot record the other members of the cluster");
        }
    }

    /// Announces this broker's addresses, if the metadata holds different ones.
    async fn announce(&self, brokers: &BTreeMap<BrokerId, BrokerInfo>, status: MemberStatus) {
        let me = self.store.broker;
        let is_current = brokers.get(&me) == Some(&self.own_info);
        let may_announce = matches!(status, MemberStatus::Member | MemberStatus::Expected);
        if is_current || !may_announce {
            return;
        }

        let announce = MetadataCommand::Announce {
            broker: me.0,
            info: self.own_info.clone(),
        };
        if let Err(error) = self.store.metadata.write(&announce).await {
            tracing::debug!(%error, "the addresses of this broker cannot be announced yet");
        }
    }

    /// Transfers the leadership of a group after this broker was removed. It may have outdated information about the
    /// cluster, so it makes no other change.
    async fn leave(
        &mut self,
        group: &RaftGroup,
        view: &RaftGroupState,
        desired: &DesiredMembers<'_>,
    ) {
        let is_eligible = |successor: &&BrokerId| {
            desired.brokers.contains_key(&successor.0)
                && self.store.failure_detector.alive_for(**successor).is_some()
                && has_caught_up(view, **successor)
        };
        if let Some(successor) = view.members.voters.iter().find(is_eligible).copied() {
            self.transfer(group, successor).await;
        }
    }

    /// Transfers the leadership of a group, unless that was tried recently: each attempt causes an election.
    async fn transfer(&mut self, group: &RaftGroup, to: BrokerId) {
        let id = group.id();
        if !self.may_transfer(id) {
            return;
        }
        self.store.events.info(
            "leader",
            format!("{id}: moving the leadership to broker {to}"),
        );
        if let Err(error) = group.transfer_to(to).await {
            tracing::warn!(group = %id, %error, "the leadership was not transferred");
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
    async fn transfer_to_preferred(
        &mut self,
        group: &RaftGroup,
        view: &RaftGroupState,
        assignment: Option<&Assignment>,
    ) {
        let store = &self.store;
        let Some(target) = preferred_leader_of(store, group.id(), &view.members.voters, assignment)
        else {
            return;
        };
        let alive_for = store.failure_detector.alive_for(target);
        let is_forming = store.is_forming.load(Ordering::Relaxed);
        let is_ready = alive_for.is_some_and(|time| is_forming || time >= UPTIME_BEFORE_LEADING)
            && !view.members.changing
            && has_caught_up(view, target);
        if target != store.broker && is_ready {
            self.transfer(group, target).await;
        }
    }
}

fn assignment_of<'a>(streams: &'a StreamTable, group: &RaftGroup) -> Option<&'a Assignment> {
    match group.id() {
        GroupId::Partition(id) => streams.assignment(id),
        GroupId::Metadata => None,
    }
}

fn desired_members<'a>(
    store: &Store,
    brokers: &'a PlacementBrokers,
    assignment: Option<&Assignment>,
    recent: Option<RaftIndex>,
) -> DesiredMembers<'a> {
    let (replicas, adding) = match assignment {
        Some(assignment) => (
            assignment.target_brokers(),
            assignment.adding().map(BrokerId).collect(),
        ),
        None => (
            brokers.keys().copied().map(BrokerId).collect(),
            BTreeSet::new(),
        ),
    };
    DesiredMembers {
        me: store.broker,
        brokers,
        replicas,
        adding,
        recent,
    }
}

/// The result of [`change_members`].
#[derive(Default)]
struct ChangeOutcome {
    has_changed: bool,
    /// The broker that must lead the group before it can change further.
    successor: Option<BrokerId>,
}

/// Changes the members of a group that this broker leads, until they are the desired ones. Waits for replicas that
/// catch up until `deadline`.
async fn change_members(
    store: Arc<Store>,
    group: RaftGroup,
    deadline: Instant,
) -> (RaftGroup, ChangeOutcome) {
    let id = group.id();
    let role = group.role();
    let mut outcome = ChangeOutcome::default();
    let mut recent = group.view().last;
    let mut is_current = false;
    while group.is_leader() && group.role() == role {
        // The brokers are read first. Otherwise a new one could be added to a partition that has just got an
        // assignment.
        let brokers = placement_brokers(&store);
        let streams = store.partitions.streams();
        let view = group.view();
        let assignment = assignment_of(&streams, &group);
        let step = desired_members(&store, &brokers, assignment, recent).next_step(&view);
        if !brokers.contains_key(&store.broker.0)
            || matches!(id, GroupId::Partition(id) if streams.is_deleted(id))
            || step == ReconcileStep::Wait && Instant::now() >= deadline
        {
            break;
        }
        if step == ReconcileStep::Wait {
            is_current = false;
            sleep(CATCH_UP_INTERVAL).await;
            continue;
        }

        // An outdated assignment could undo a reassignment whose former replicas are already being deleted.
        if !is_current {
            if store.metadata.barrier(BARRIER_TIMEOUT).await.is_err() {
                break;
            }
            is_current = true;
            continue;
        }
        is_current = false;

        let result = match &step {
            ReconcileStep::AddLearner(broker) => {
                let address = store
                    .metadata
                    .state()
                    .brokers()
                    .remove(broker)
                    .map(|info| info.peer);
                group
                    .add_learner(&Peer {
                        id: *broker,
                        address: address.unwrap_or_default(),
                    })
                    .await
            }
            ReconcileStep::SetVoters(voters) => group.set_voters(voters).await,
            ReconcileStep::RemoveLearners(learners) => group.remove_learners(learners).await,
            ReconcileStep::TransferLeadership(successor) => {
                outcome.successor = Some(*successor);
                break;
            }
            ReconcileStep::Complete | ReconcileStep::Wait => {
                if let Some(assignment) = assignment
                    && assignment.is_reassigning()
                    && complete_reassignment(&store, &group, &view, assignment).await
                {
                    outcome.has_changed = true;
                }
                break;
            }
        };

        if let Err(error) = result {
            tracing::warn!(group = %id, %step, %error, "this step is not done yet: trying again");
            break;
        }

        // The steps of reassignments would displace the rest from the buffer of recent events.
        if assignment.is_none() {
            store.events.info("members", format!("{id}: {step}"));
        }
        outcome.has_changed = true;
        recent = group.view().last;
    }
    (group, outcome)
}

/// Reports that the members in `view` are the target of `assignment`. Returns whether that is stored.
async fn complete_reassignment(
    store: &Store,
    group: &RaftGroup,
    view: &RaftGroupState,
    assignment: &Assignment,
) -> bool {
    // A former leader does not know whether its successor has changed the members.
    let is_confirmed = group.barrier(BARRIER_TIMEOUT).await.is_ok();
    let now = group.view();
    let is_unchanged = now.role == Role::Leader(view.term) && now.members == view.members;
    if !is_confirmed || !is_unchanged {
        return false;
    }
    let (GroupId::Partition(id), Some(applied)) = (group.id(), group.applied()) else {
        return false;
    };

    let floor = EntryId {
        term: view.term.0,
        index: applied.0,
    };
    let change = StreamChange::CompleteReassignment {
        partition: id.0,
        version: assignment.version,
        floor,
    };
    let is_stored = store
        .metadata
        .write(&MetadataCommand::Stream(change))
        .await
        .is_ok();
    if is_stored {
        store.events.info(
            "reassignment",
            format!(
                "partition {id}: the replicas are on brokers {}",
                format_ids(&assignment.target)
            ),
        );
    }
    is_stored
}

fn has_caught_up(view: &RaftGroupState, broker: BrokerId) -> bool {
    let last = view.last.map_or(0, |RaftIndex(index)| index);
    let replica = view.replicas.get(&broker).copied().flatten();
    replica.is_some_and(|RaftIndex(index)| index + LAG_MAX >= last)
}

/// Returns the broker that should lead a Raft group.
pub(super) fn preferred_leader_of(
    store: &Store,
    id: GroupId,
    voters: &BTreeSet<BrokerId>,
    assignment: Option<&Assignment>,
) -> Option<BrokerId> {
    let chosen = store
        .metadata
        .state()
        .preferred(id)
        .filter(|broker| voters.contains(broker));
    let assigned = assignment.map(|assignment| BrokerId(assignment.replicas[0]));
    preferred_leader(id, voters, chosen.or(assigned))
}

fn preferred_leader(
    id: GroupId,
    voters: &BTreeSet<BrokerId>,
    preferred: Option<BrokerId>,
) -> Option<BrokerId> {
    let voters: Vec<_> = voters.iter().copied().collect();
    if voters.is_empty() {
        return None;
    }

    // Partition 0 is led by the first voter, partition 1 by the second, and so on. The Raft group of the metadata is
    // led by the last voter.
    let index = match id {
        GroupId::Metadata => voters.len() - 1,
        GroupId::Partition(id) => id.0 as usize,
    };
    let round_robin = voters[index % voters.len()];
    Some(
        preferred
            .filter(|id| voters.contains(id))
            .unwrap_or(round_robin),
    )
}

#[cfg(test)]
mod tests {
    use aklight_common::PartitionId;

    use super::*;

    #[test]
    fn leaders_are_round_robin_unless_one_is_preferred() {
        let three = BTreeSet::from([1, 2, 3].map(BrokerId));
        let leader = |id| preferred_leader(id, &three, None).expect("a leader").0;
        let partition = |id| GroupId::Partition(PartitionId(id));
        assert_eq!(
            [
                leader(partition(0)),
                leader(partition(1)),
                leader(partition(2))
            ],
            [1, 2, 3]
        );
        assert_eq!(leader(GroupId::Metadata), 3);
        assert_eq!(
            preferred_leader(partition(0), &three, Some(BrokerId(2))),
            Some(BrokerId(2))
        );
        assert_eq!(
            preferred_leader(partition(0), &three, Some(BrokerId(9))),
            Some(BrokerId(1))
        );
    }
}
