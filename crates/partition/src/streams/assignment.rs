//! Which brokers have the replicas of a partition, and how that changes.
//!
//! ```text
//! stable ──Reassign──▶ reassigning ──CompleteReassignment──▶ stable
//!                      the new brokers open empty replicas    the former brokers delete theirs
//! ```
//!
//! In between, the partition's leader changes the members of its Raft group (`control/reconciler.rs`). A partition
//! without an assignment has a replica on every broker.
//!
//! Invariant: every member of the Raft group is a holder, and a broker deletes its replica only when it is no holder.

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::BrokerId;
use aklight_raft::EntryId;
use serde::{Deserialize, Serialize};

/// The replicas of one partition. Brokers are given by their ids.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The brokers that have a complete replica, and serve reads from it. The first one is the preferred leader.
    pub replicas: Vec<u64>,
    /// The value of `replicas` after the current reassignment.
    pub target: Vec<u64>,
    /// The brokers that keep files of the partition, each with the version of the table from which on it has.
    pub holders: BTreeMap<u64, u64>,
    /// The version of the table that has last changed the assignment.
    pub version: u64,
    /// The term and the index of an entry that was committed when the last reassignment ended. It protects the group
    /// from a broker that has deleted its replica, and with it its votes, and gets a new one (`RaftGroup::floor`).
    pub floor: Option<EntryId>,
}

impl Assignment {
    /// Returns a stable assignment. `since` is the version of the table from which on the replicas have existed.
    pub(crate) fn new(replicas: Vec<u64>, since: u64, version: u64) -> Self {
        let holders = replicas.iter().map(|broker| (*broker, since)).collect();
        Self {
            target: replicas.clone(),
            replicas,
            holders,
            version,
            floor: None,
        }
    }

    /// Whether the replicas are being moved to other brokers.
    pub fn is_reassigning(&self) -> bool {
        self.holders.len() != self.replicas.len() || self.target != self.replicas
    }

    /// Returns the brokers of the target that have no complete replica yet.
    pub fn adding(&self) -> impl Iterator<Item = u64> {
        self.target
            .iter()
            .copied()
            .filter(|broker| !self.replicas.contains(broker))
    }

    /// Returns the brokers that will have the replicas.
    pub fn target_brokers(&self) -> BTreeSet<BrokerId> {
        self.target.iter().copied().map(BrokerId).collect()
    }

    pub(super) fn reassign(&mut self, target: &[u64], version: u64) {
        for broker in target {
            self.holders.entry(*broker).or_insert(version);
        }
        self.target = target.to_vec();
        self.version = version;
        // A new preferred leader needs no change of the members.
        if self.replicas.len() == self.holders.len() && target.len() == self.holders.len() {
            self.replicas = target.to_vec();
        }
    }

    pub(super) fn complete(&mut self, floor: EntryId, version: u64) {
        self.holders
            .retain(|broker, _| self.target.contains(broker));
        self.replicas = self.target.clone();
        self.version = version;
        self.floor = Some(floor);
    }
}
