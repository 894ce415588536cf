//! Decides the next change to the members of a Raft group. It does no I/O.
//!
//! A new replica is added as a learner, and votes when it has caught up. A replica leaves only when all its successors
//! vote, unless its broker was removed from the cluster.

use std::collections::BTreeSet;

use aklight_common::{BrokerId, RaftIndex};
use aklight_partition::streams::{Liveness, PlacementBrokers, rack_peers};
use aklight_raft::RaftGroupState;

/// The maximum number of voters in a Raft group. Five voters tolerate the loss of two, and each further one makes every
/// write slower. Further replicas are learners.
const VOTERS_MAX: usize = 5;

/// The next change to the members or the leader of a Raft group.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReconcileStep {
    /// The group has the members that it should have.
    Complete,
    /// A replica has to catch up first.
    Wait,
    /// The broker is added as a learner.
    AddLearner(BrokerId),
    /// These brokers become the voters.
    SetVoters(BTreeSet<BrokerId>),
    /// These learners are removed from the Raft group.
    RemoveLearners(BTreeSet<BrokerId>),
    /// This broker is to leave the group. It transfers the leadership, and the new leader removes the local replica.
    TransferLeadership(BrokerId),
}

impl std::fmt::Display for ReconcileStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Complete | Self::Wait => f.write_str("nothing to do"),
            Self::AddLearner(broker) => write!(f, "broker {broker} is added as a learner"),
            Self::SetVoters(voters) => write!(f, "the voters are {}", format_ids(voters)),
            Self::RemoveLearners(removed) => {
                write!(f, "no longer replicated to broker {}", format_ids(removed))
            }
            Self::TransferLeadership(to) => {
                write!(
                    f,
                    "this broker leaves, and transfers its leadership to broker {to}"
                )
            }
        }
    }
}

/// The members that a Raft group should have.
pub(super) struct DesiredMembers<'a> {
    pub(super) me: BrokerId,
    /// The members of the cluster.
    pub(super) brokers: &'a PlacementBrokers,
    pub(super) replicas: BTreeSet<BrokerId>,
    /// Those of `replicas` that must catch up even if they do not vote.
    pub(super) adding: BTreeSet<BrokerId>,
    /// A replica has caught up if it has this entry, which was the leader's last one a moment ago.
    pub(super) recent: Option<RaftIndex>,
}

impl DesiredMembers<'_> {
    fn is_alive(&self, broker: BrokerId) -> bool {
        self.brokers
            .get(&broker.0)
            .is_some_and(|member| member.liveness == Liveness::Alive)
    }

    pub(super) fn next_step(&self, view: &RaftGroupState) -> ReconcileStep {
        let is_ready = |id: &BrokerId| {
            *id == self.me
                || self.is_alive(*id) && view.replicas.get(id).copied().flatten() >= self.recent
        };
        let is_member = |id: &BrokerId| self.brokers.contains_key(&id.0);
        let voters = &view.members.voters;
        let learners = &view.members.learners;
        let target = target_voters(voters, &self.replicas, self.brokers);
        let can_shrink = !target.is_empty()
            && target.is_subset(voters)
            && 2 * target.iter().filter(|id| is_ready(id)).count() > target.len();
        let staying = if can_shrink {
            target.clone()
        } else {
            voters.iter().copied().filter(is_member).collect()
        };
        if !staying.contains(&self.me) {
            return staying
                .into_iter()
                .find(is_ready)
                .map_or(ReconcileStep::Wait, ReconcileStep::TransferLeadership);
        }

        if view.members.changing {
            return ReconcileStep::SetVoters(staying);
        }
        if let Some(new) = self
            .replicas
            .iter()
            .find(|id| is_member(id) && !view.members.contains(**id))
        {
            return ReconcileStep::AddLearner(*new);
        }
        if let Some(ready) = target.difference(voters).find(|id| is_ready(id)) {
            return ReconcileStep::SetVoters(voters.iter().chain([ready]).copied().collect());
        }
        let is_copied = self.adding.iter().all(is_ready);
        if staying != *voters && (is_copied || !can_shrink) {
            return ReconcileStep::SetVoters(staying);
        }

        if !is_copied || *voters != target || !view.members.committed {
            // A learner may have the only other copy, so it stays until its successors are complete.
            let removed: BTreeSet<_> = learners
                .iter()
                .copied()
                .filter(|id| !is_member(id))
                .collect();
            return if removed.is_empty() {
                ReconcileStep::Wait
            } else {
                ReconcileStep::RemoveLearners(removed)
            };
        }

        let surplus = learners - &self.replicas;
        if surplus.is_empty() {
            ReconcileStep::Complete
        } else {
            ReconcileStep::RemoveLearners(surplus)
        }
    }
}

/// Returns those of `replicas` that should vote, at most [`VOTERS_MAX`]. Brokers that are lost come last. Then the
/// voters are spread over the racks, and the current ones are kept.
pub(super) fn target_voters(
    voters: &BTreeSet<BrokerId>,
    replicas: &BTreeSet<BrokerId>,
    brokers: &PlacementBrokers,
) -> BTreeSet<BrokerId> {
    if replicas.len() <= VOTERS_MAX {
        return replicas.clone();
    }
    let mut chosen = Vec::new();
    while chosen.len() < VOTERS_MAX {
        let best = replicas
            .iter()
            .filter(|id| !chosen.contains(&id.0))
            .min_by_key(|id| voter_rank(**id, voters, &chosen, brokers));
        chosen.extend(best.map(|id| id.0));
    }
    chosen.into_iter().map(BrokerId).collect()
}

/// How suitable a broker is as the next voter. The lowest is best, and the fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VoterRank {
    is_lost: bool,
    /// The number of chosen voters in the same rack.
    rack_peers: usize,
    is_new_voter: bool,
    liveness: Liveness,
}

fn voter_rank(
    id: BrokerId,
    voters: &BTreeSet<BrokerId>,
    chosen: &[u64],
    brokers: &PlacementBrokers,
) -> VoterRank {
    let liveness = brokers
        .get(&id.0)
        .map_or(Liveness::Lost, |broker| broker.liveness);
    VoterRank {
        is_lost: liveness == Liveness::Lost,
        rack_peers: rack_peers(brokers, id.0, chosen),
        is_new_voter: !voters.contains(&id),
        liveness,
    }
}

/// Formats broker ids as a comma-separated list.
pub(super) fn format_ids(ids: impl IntoIterator<Item = impl ToString>) -> String {
    ids.into_iter()
        .map(|id| id.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
pub(super) mod tests {
    use aklight_partition::streams::PlacementBroker;
    use aklight_raft::{GroupMembers, Role};

    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<BrokerId> {
        ids.iter().copied().map(BrokerId).collect()
    }

    fn cluster(ids: &[u64]) -> PlacementBrokers {
        ids.iter()
            .map(|id| (*id, PlacementBroker::default()))
            .collect()
    }

    /// Returns the view of a leader whose log ends at 1000. All replicas have that entry, except those in `lagging`.
    pub(in crate::control) fn view(
        voters: &[u64],
        learners: &[u64],
        lagging: &[u64],
    ) -> RaftGroupState {
        let last = |id: &u64| {
            (
                BrokerId(*id),
                Some(RaftIndex(if lagging.contains(id) { 999 } else { 1000 })),
            )
        };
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
            replicas: voters.iter().chain(learners).map(last).collect(),
        }
    }

    fn step(
        view: &RaftGroupState,
        brokers: &PlacementBrokers,
        replicas: &[u64],
        adding: &[u64],
    ) -> ReconcileStep {
        DesiredMembers {
            me: BrokerId(1),
            brokers,
            replicas: ids(replicas),
            adding: ids(adding),
            recent: view.last,
        }
        .next_step(view)
    }

    fn set_voters(voters: &[u64]) -> ReconcileStep {
        ReconcileStep::SetVoters(ids(voters))
    }

    #[test]
    fn a_new_broker_becomes_learner_then_voter_and_a_removed_one_leaves() {
        let step =
            |view: &RaftGroupState, members: &[u64]| step(view, &cluster(members), members, &[]);
        let three = view(&[1, 2, 3], &[], &[]);
        assert_eq!(step(&three, &[1, 2, 3]), ReconcileStep::Complete);
        assert_eq!(
            step(&three, &[1, 2, 3, 4]),
            ReconcileStep::AddLearner(BrokerId(4))
        );
        assert_eq!(
            step(&view(&[1, 2, 3], &[4], &[4]), &[1, 2, 3, 4]),
            ReconcileStep::Wait
        );

        let ready = view(&[1, 2, 3], &[4], &[]);
        assert_eq!(step(&ready, &[1, 2, 3, 4]), set_voters(&[1, 2, 3, 4]));
        // Broker 4 replaces broker 3. It gets its vote before broker 3 loses its own.
        assert_eq!(step(&ready, &[1, 2, 4]), set_voters(&[1, 2, 3, 4]));
        assert_eq!(
            step(&view(&[1, 2, 3, 4], &[], &[]), &[1, 2, 4]),
            set_voters(&[1, 2, 4])
        );
        assert_eq!(
            step(&view(&[1, 2], &[3], &[]), &[1, 2]),
            ReconcileStep::RemoveLearners(ids(&[3]))
        );
    }

    #[test]
    fn a_replica_leaves_only_when_its_successor_is_complete() {
        let mut brokers = cluster(&[1, 2, 3, 4]);
        let moved = |view: &RaftGroupState, brokers: &PlacementBrokers| {
            step(view, brokers, &[1, 2, 4], &[4])
        };
        assert_eq!(
            moved(&view(&[1, 2, 3], &[4], &[4]), &brokers),
            ReconcileStep::Wait
        );
        assert_eq!(
            moved(&view(&[1, 2, 3, 4], &[], &[4]), &brokers),
            ReconcileStep::Wait
        );
        assert_eq!(
            moved(&view(&[1, 2, 3, 4], &[], &[]), &brokers),
            set_voters(&[1, 2, 4])
        );
        assert_eq!(
            moved(&view(&[1, 2, 4], &[], &[4]), &brokers),
            ReconcileStep::Wait
        );
        assert_eq!(
            moved(&view(&[1, 2, 4], &[], &[]), &brokers),
            ReconcileStep::Complete
        );
        assert_eq!(
            step(&view(&[1, 4], &[], &[]), &brokers, &[4], &[4]),
            ReconcileStep::TransferLeadership(BrokerId(4))
        );

        brokers
            .entry(2)
            .and_modify(|broker| broker.liveness = Liveness::Dead);
        assert_eq!(
            step(&view(&[1, 2, 3], &[], &[]), &brokers, &[2], &[]),
            ReconcileStep::Wait,
            "the last voter would be dead"
        );
    }

    #[test]
    fn five_brokers_vote_in_different_racks_and_a_lost_one_is_replaced() {
        let all = [1, 2, 3, 4, 5, 6];
        let full = view(&[1, 2, 3, 4, 5], &[6], &[]);
        let mut brokers = cluster(&all);
        assert_eq!(step(&full, &brokers, &all, &[]), ReconcileStep::Complete);
        assert_eq!(
            step(&full, &cluster(&[1, 2, 3, 4, 6]), &[1, 2, 3, 4, 6], &[]),
            set_voters(&all)
        );

        for (id, broker) in &mut brokers {
            let rack = if *id <= 4 { "a" } else { "b" };
            broker.rack = rack.to_owned();
        }
        assert_eq!(
            target_voters(&full.members.voters, &ids(&all), &brokers),
            ids(&[1, 2, 3, 5, 6])
        );

        brokers
            .entry(2)
            .and_modify(|broker| broker.liveness = Liveness::Lost);
        assert_eq!(
            target_voters(&full.members.voters, &ids(&all), &brokers),
            ids(&[1, 3, 4, 5, 6])
        );
    }
}
