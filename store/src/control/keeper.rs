//! Moves the copies and the leader of each Raft group to the brokers that the cluster's metadata specifies.
//!
//! Once a second, each broker checks the Raft groups that it leads and takes the next step that is due: give a
//! new broker a copy, give a vote to a copy that has caught up, take the copy and the vote from a broker that
//! was removed, or hand the leadership to the broker that should have it. Each step is safe by itself, and a
//! new leader continues where the last one stopped.
//!
//! A group should be led by the broker that a user chose. Without such a choice, the leaders of the groups are
//! chosen round-robin among the voters. So leaders are spread evenly, and a broker that returns after an outage
//! leads the same groups as before.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex};
use tokio::time::{Instant, sleep};

use crate::cluster::was_let_go;
use crate::data_dir::DataDir;
use crate::replication::{Group, GroupId, Peer, Role, View};
use crate::sessions::{BrokerInfo, MetaCommand, Standing};
use crate::store::{Ending, Store};

/// The maximum number of voters in a Raft group. Five voters tolerate the loss of two, and each further one makes every
/// write slower. Further brokers are learners, which receive all entries but do not vote.
pub const VOTERS_MAX: usize = 5;

/// Pause between two checks of the Raft groups that this broker leads.
const ROUND: Duration = Duration::from_secs(1);

/// How long a broker must have been reachable again after an outage before it is made a leader. The broker catches up
/// during this time.
const BACK_FOR: Duration = Duration::from_secs(5);

/// The minimum time that a broker must have run before it may restart itself. A broker restarts itself when a
/// log accepts no more writes. Without this minimum, a disk that fails repeatedly would cause constant restarts,
/// and the broker could not serve reads.
const RENEW_EVERY: Duration = Duration::from_secs(15);

/// Pause between two attempts to hand the leadership of the same Raft group to another broker.
const MOVE_EVERY: Duration = Duration::from_secs(10);

/// A broker's copy of a log is considered caught up if it lacks at most `BEHIND_MAX` entries. That many entries
/// are written in a fraction of a second.
const BEHIND_MAX: u64 = 64;

/// Moves the replicas and leaders of Raft groups to the brokers that should have them, until this broker stops. `own`
/// is the information that this broker publishes about itself in the metadata.
pub async fn keep(store: Arc<Store>, data_dir: Arc<DataDir>, own: BrokerInfo) {
    let stopping = store.stopping.clone();
    for group in groups(&store) {
        tokio::spawn(
            stopping.clone().run_until_cancelled_owned(tell_leaders(store.clone(), group.clone())),
        );
    }
    let started = Instant::now();
    let moved = BTreeMap::new();
    let mut keeper = Keeper { store, data_dir, own, started, moved };
    let rounds = async {
        loop {
            keeper.round().await;
            sleep(ROUND).await;
        }
    };
    stopping.run_until_cancelled(rounds).await;
}

pub(super) fn groups(store: &Store) -> impl Iterator<Item = &Group> {
    let partitions = store.partitions.iter().map(crate::partition::Partition::group);
    std::iter::once(store.sessions.group()).chain(partitions)
}

/// Reports every change of a Raft group's leader as an event.
async fn tell_leaders(store: Arc<Store>, group: Group) {
    let mut roles = group.roles();
    let mut known = None;
    loop {
        let now = roles.borrow_and_update().leader(store.broker);
        if now != known {
            let (id, term) = (group.id(), group.view().term.0);
            let text = match now {
                Some(leader) => format!("{id}: broker {leader} leads (term {term})"),
                None => format!("{id}: no leader (term {term}), an election is due"),
            };
            store.events.info("leader", text);
            known = now;
        }
        if roles.changed().await.is_err() {
            return;
        }
    }
}

struct Keeper {
    store: Arc<Store>,
    data_dir: Arc<DataDir>,
    own: BrokerInfo,
    started: Instant,
    /// When this broker last tried to hand over the leadership of each group.
    moved: BTreeMap<GroupId, Instant>,
}

impl Keeper {
    async fn round(&mut self) {
        let store = self.store.clone();
        let brokers = store.sessions.metadata().brokers();
        for (id, info) in brokers.iter().filter(|(_, info)| !info.peer.is_empty()) {
            store.peers.set_address(*id, &info.peer);
        }
        let standing = store.sessions.metadata().standing(store.broker, &self.own.incarnation);
        let is_removed = standing == Standing::Retired || store.pulse.says_removed();
        if is_removed {
            self.go_if_needed_no_more().await;
        } else {
            self.note_others(&brokers);
            self.announce(&brokers, standing).await;
        }
        for group in groups(&store) {
            group.rest_if_alone();
            self.renew_if_broken(group);
            if matches!(group.role(), Role::Leads(_)) {
                self.step(group, &brokers, is_removed).await;
            }
        }
    }

    /// Restarts this broker if a restart can repair its copy of a Raft group's log. A copy needs repair if it is
    /// damaged, or if it stopped accepting writes, for example after a failed fsync. Damage is repaired from the
    /// copies of other brokers. A failed log needs no other copy: opening it rewrites and syncs all data that is not
    /// known to be on the disk.
    fn renew_if_broken(&self, group: &Group) {
        let store = &self.store;
        if store.ending.borrow().is_some() {
            return;
        }
        let why = match group.status().failed {
            _ if group.is_damaged() => "is damaged on this disk".to_owned(),
            Some(why) if self.started.elapsed() >= RENEW_EVERY && group.may_be_renewed() => {
                format!("accepts no more writes ({why})")
            }
            _ => return,
        };
        let id = group.id();
        let purpose = match group.has_copies() {
            true => "to repair its copy from the other brokers",
            false => "to open the log again",
        };
        store.events.error("renew", format!("{id} {why}: this broker restarts, {purpose}"));
        store.ending.send_replace(Some(Ending::Renew));
    }

    /// Stops this broker after its removal from the cluster, as soon as no Raft group depends on it. If it continued to
    /// run, clients would read outdated data from it.
    async fn go_if_needed_no_more(&self) {
        let store = &self.store;
        if store.ending.borrow().is_some() || !was_let_go(&store.peers, &self.own.incarnation).await
        {
            return;
        }
        self.data_dir.set_removed();
        store.events.error(
            "removed",
            "this broker was removed from its cluster, and no group depends on it any more: it stops now",
        );
        store.ending.send_replace(Some(Ending::Removed));
    }

    /// Stores the other members of the cluster in the data folder.
    fn note_others(&self, brokers: &BTreeMap<BrokerId, BrokerInfo>) {
        if brokers.is_empty() {
            // The cluster is not created yet.
            return;
        }
        let joined = |info: &BrokerInfo| !info.incarnation.is_empty() && !info.peer.is_empty();
        let others = brokers.iter().filter(|(id, info)| **id != self.store.broker && joined(info));
        let others = others.map(|(id, info)| (id.0, info.peer.clone())).collect();
        if let Err(error) = self.data_dir.set_others(others) {
            tracing::warn!(%error, "cannot record the other members of the cluster");
        }
    }

    /// Announces this broker's addresses, if the metadata holds different ones.
    async fn announce(&self, brokers: &BTreeMap<BrokerId, BrokerInfo>, standing: Standing) {
        let me = self.store.broker;
        let is_known = brokers.get(&me) == Some(&self.own);
        let may = matches!(standing, Standing::Member | Standing::Expected)
            || (brokers.is_empty() && standing == Standing::Unknown);
        if is_known || !may {
            return;
        }
        let announce = MetaCommand::Announce { broker: me.0, info: self.own.clone() };
        if let Err(error) = self.store.sessions.write(&announce).await {
            tracing::debug!(%error, "the addresses of this broker cannot be announced yet");
        }
    }

    /// Makes the next necessary change to a Raft group that this broker leads. The change concerns either the
    /// group's members or its leader.
    async fn step(
        &mut self,
        group: &Group,
        brokers: &BTreeMap<BrokerId, BrokerInfo>,
        is_removed: bool,
    ) {
        let view = group.view();
        let joined =
            |(id, info): (&BrokerId, &BrokerInfo)| (!info.incarnation.is_empty()).then_some(*id);
        let wanted: BTreeSet<_> = brokers.iter().filter_map(joined).collect();
        let step = match (is_removed, wanted.contains(&self.store.broker)) {
            // This broker was removed, and may have outdated information about the cluster. So it makes no change to
            // the group except to hand over its leadership.
            (true, _) => Step::HandOver,
            (false, true) => next_step(&view, &wanted),
            (false, false) => return,
        };
        let id = group.id();
        let done = match &step {
            Step::None => return self.lead_or_move(group, &view).await,
            Step::Learn(broker) => {
                let address = brokers.get(broker).map(|info| info.peer.clone());
                let peer = Peer { id: *broker, address: address.unwrap_or_default() };
                group.add_learner(&peer).await
            }
            Step::Vote(voters) => group.set_voters(voters).await,
            Step::Forget(learners) => group.remove_learners(learners).await,
            Step::HandOver => {
                // Each failed attempt to hand over the leadership causes an election. So this broker makes attempts
                // only rarely (`may_move`), and chooses as the next leader (`heir`) only a broker that is alive and has
                // caught up.
                let pulse = &self.store.pulse;
                let can = |heir: &&BrokerId| {
                    wanted.contains(heir)
                        && pulse.alive_for(**heir).is_some()
                        && has_caught_up(&view, **heir)
                };
                let heir = view.members.voters.iter().find(can).copied();
                let Some(heir) = heir.filter(|_| self.may_move(id)) else { return };
                group.transfer_to(heir).await
            }
        };
        match done {
            Ok(()) => self.store.events.info("members", format!("{id}: {step}")),
            Err(error) => {
                tracing::warn!(group = %id, %step, %error, "this step is not done yet: trying again");
            }
        }
    }

    /// Returns whether the leadership of a Raft group may be handed to another broker now. After returning true for a
    /// group, this function returns false for that group until `MOVE_EVERY` has passed.
    fn may_move(&mut self, id: GroupId) -> bool {
        let now = Instant::now();
        let moved = self.moved.get(&id).is_some_and(|at| now.duration_since(*at) < MOVE_EVERY);
        if !moved {
            self.moved.insert(id, now);
        }
        !moved
    }

    /// Hands the leadership of a Raft group to the broker that should have it, once that broker is ready.
    async fn lead_or_move(&mut self, group: &Group, view: &View) {
        let store = &self.store;
        let id = group.id();
        let Some(chosen) = chosen(id, view, store.sessions.metadata().preferred(id)) else {
            return;
        };
        let is_ready = store.pulse.alive_for(chosen).is_some_and(|time| time >= BACK_FOR)
            && has_caught_up(view, chosen);
        if chosen == store.broker || !is_ready || !self.may_move(id) {
            return;
        }
        self.store.events.info("leader", format!("{id}: moving the leadership to broker {chosen}"));
        if let Err(error) = group.transfer_to(chosen).await {
            tracing::warn!(group = %id, %error, "the leadership was not transferred");
        }
    }
}

/// The next change to the members or the leader of a Raft group.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// The group needs no change now.
    None,
    /// The given broker gets a copy of the log.
    Learn(BrokerId),
    /// These brokers become the voters.
    Vote(BTreeSet<BrokerId>),
    /// These brokers are removed from the Raft group. They are learners, which have a copy of the log but no vote.
    Forget(BTreeSet<BrokerId>),
    /// This broker was removed from the cluster. It hands over the leadership, and the new leader removes this broker's
    /// copy of the log.
    HandOver,
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let list = |ids: &BTreeSet<BrokerId>| {
            ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        };
        match self {
            Self::None => f.write_str("nothing to do"),
            Self::Learn(broker) => write!(f, "broker {broker} gets a copy"),
            Self::Vote(voters) => write!(f, "the voters are {}", list(voters)),
            Self::Forget(gone) => write!(f, "no longer copied to broker {}", list(gone)),
            Self::HandOver => f.write_str("this broker was removed and transfers its leadership"),
        }
    }
}

fn next_step(view: &View, wanted: &BTreeSet<BrokerId>) -> Step {
    if wanted.is_empty() {
        return Step::None;
    }
    let voters = &view.members.voters;
    let target = target_voters(voters, wanted);
    if view.members.changing {
        return Step::Vote(voters.intersection(&target).copied().collect());
    }
    let has_copy = |id: &&BrokerId| voters.contains(id) || view.members.learners.contains(id);
    if let Some(new) = wanted.iter().find(|id| !has_copy(id)) {
        return Step::Learn(*new);
    }
    let ready = target.difference(voters).find(|id| has_caught_up(view, **id));
    if let Some(ready) = ready {
        return Step::Vote(voters.iter().chain([ready]).copied().collect());
    }
    let staying: BTreeSet<_> = voters.intersection(wanted).copied().collect();
    if !staying.is_empty() && staying.len() < voters.len() {
        return Step::Vote(staying);
    }
    let gone: BTreeSet<_> = view.members.learners.difference(wanted).copied().collect();
    if gone.is_empty() { Step::None } else { Step::Forget(gone) }
}

/// Returns the brokers that should vote in a Raft group. The present voters are kept if they stay in the cluster. Other
/// brokers are added, lowest id first, until there are [`VOTERS_MAX`] voters.
pub(super) fn target_voters(
    voters: &BTreeSet<BrokerId>,
    wanted: &BTreeSet<BrokerId>,
) -> BTreeSet<BrokerId> {
    let mut target: BTreeSet<_> = voters.intersection(wanted).copied().collect();
    for id in wanted {
        if target.len() >= VOTERS_MAX {
            break;
        }
        target.insert(*id);
    }
    target
}

fn has_caught_up(view: &View, broker: BrokerId) -> bool {
    let last = view.last.map_or(0, |RaftIndex(index)| index);
    view.copies
        .get(&broker)
        .copied()
        .flatten()
        .is_some_and(|RaftIndex(index)| index + BEHIND_MAX >= last)
}

/// Returns the broker that should lead a Raft group.
fn chosen(id: GroupId, view: &View, preferred: Option<BrokerId>) -> Option<BrokerId> {
    let voters: Vec<_> = view.members.voters.iter().copied().collect();
    if view.members.changing || voters.is_empty() {
        return None;
    }
    // Partition 0 is led by the first voter, partition 1 by the second, and so on. The Raft group of the metadata is
    // led by the last voter.
    let turn = match id {
        GroupId::Metadata => voters.len() - 1,
        GroupId::Partition(id) => id.0 as usize,
    };
    let in_turn = voters[turn % voters.len()];
    Some(preferred.filter(|id| voters.contains(id)).unwrap_or(in_turn))
}

#[cfg(test)]
mod tests {
    use aklight_common::PartitionId;

    use super::*;
    use crate::replication::Members;

    fn ids(ids: &[u64]) -> BTreeSet<BrokerId> {
        ids.iter().copied().map(BrokerId).collect()
    }

    fn view(voters: &[u64], learners: &[u64], copies: &[(u64, u64)]) -> View {
        View {
            term: aklight_common::Term(3),
            role: Role::Nobody,
            last: Some(RaftIndex(1000)),
            committed: Some(RaftIndex(1000)),
            members: Members {
                voters: ids(voters),
                learners: ids(learners),
                changing: false,
                committed: true,
            },
            copies: copies.iter().map(|(id, at)| (BrokerId(*id), Some(RaftIndex(*at)))).collect(),
        }
    }

    #[test]
    fn a_new_broker_learns_then_votes_and_a_removed_one_goes() {
        let step = |view: &View, wanted: &[u64]| next_step(view, &ids(wanted));
        assert_eq!(step(&view(&[1, 2, 3], &[], &[]), &[1, 2, 3]), Step::None);
        assert_eq!(step(&view(&[1, 2, 3], &[], &[]), &[1, 2, 3, 4]), Step::Learn(BrokerId(4)));
        let behind = view(&[1, 2, 3], &[4], &[(4, 10)]);
        assert_eq!(step(&behind, &[1, 2, 3, 4]), Step::None);
        let ready = view(&[1, 2, 3], &[4], &[(4, 990)]);
        assert_eq!(step(&ready, &[1, 2, 3, 4]), Step::Vote(ids(&[1, 2, 3, 4])));
        // Broker 4 replaces broker 3. It gets its vote before broker 3 loses its own.
        assert_eq!(step(&ready, &[1, 2, 4]), Step::Vote(ids(&[1, 2, 3, 4])));
        assert_eq!(step(&view(&[1, 2, 3, 4], &[], &[]), &[1, 2, 4]), Step::Vote(ids(&[1, 2, 4])));
        assert_eq!(step(&view(&[1, 2], &[3], &[]), &[1, 2]), Step::Forget(ids(&[3])));
    }

    #[test]
    fn five_vote_and_further_ones_learn() {
        let full = view(&[1, 2, 3, 4, 5], &[6], &[(6, 1000)]);
        assert_eq!(next_step(&full, &ids(&[1, 2, 3, 4, 5, 6])), Step::None);
        let gone = ids(&[1, 2, 3, 4, 6]);
        assert_eq!(
            next_step(&full, &gone),
            Step::Vote(ids(&[1, 2, 3, 4, 5, 6])),
            "broker 6 gets a vote before broker 5 loses its own"
        );
    }

    #[test]
    fn leaders_take_turns_unless_somebody_chose() {
        let three = view(&[1, 2, 3], &[], &[]);
        let turn = |id| chosen(id, &three, None).expect("a leader").0;
        let partition = |id| GroupId::Partition(PartitionId(id));
        assert_eq!([turn(partition(0)), turn(partition(1)), turn(partition(2))], [1, 2, 3]);
        assert_eq!(turn(GroupId::Metadata), 3);
        assert_eq!(chosen(partition(0), &three, Some(BrokerId(2))), Some(BrokerId(2)));
        assert_eq!(chosen(partition(0), &three, Some(BrokerId(9))), Some(BrokerId(1)));
    }
}
