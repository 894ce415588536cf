//! Tells a partition's actor who leads, whether or not this broker has a replica.

use std::sync::Arc;

use aklight_common::{BrokerId, PartitionId};
use aklight_raft::Role;
use tokio::sync::watch;

use super::leader::Proposer;
use super::state_machine::AppliedState;
use crate::streams::StreamTable;

/// What the actor needs of the local replica.
#[derive(Clone)]
pub(super) struct ActorReplica {
    pub(super) proposer: Arc<dyn Proposer>,
    pub(super) applied_state: Arc<AppliedState>,
    pub(super) roles: watch::Receiver<Role>,
    /// Whether the replica is complete. Otherwise it may not know the leader.
    pub(super) is_complete: bool,
}

/// The broker that probably leads a partition of which this broker has no complete replica.
pub(super) struct LeaderHint {
    partition: PartitionId,
    me: BrokerId,
    streams: watch::Receiver<Arc<StreamTable>>,
    broker: watch::Sender<Option<BrokerId>>,
}

impl LeaderHint {
    pub(super) fn new(
        partition: PartitionId,
        me: BrokerId,
        streams: watch::Receiver<Arc<StreamTable>>,
    ) -> Self {
        Self {
            partition,
            me,
            streams,
            broker: watch::channel(None).0,
        }
    }

    pub(super) fn set(&self, broker: Option<BrokerId>) {
        self.broker
            .send_if_modified(|old| std::mem::replace(old, broker) != broker);
    }

    /// Returns the other brokers that may lead, the most probable one first.
    pub(super) fn candidates(&self) -> Vec<BrokerId> {
        let mut brokers: Vec<_> = {
            let streams = self.streams.borrow();
            let assignment = streams.assignment(self.partition).into_iter();
            assignment
                .flat_map(|it| it.replicas.iter().copied().chain(it.adding()))
                .map(BrokerId)
                .collect()
        };
        brokers.retain(|broker| *broker != self.me);

        let hint = *self.broker.borrow();
        let first = brokers.iter().position(|broker| Some(*broker) == hint);
        brokers.rotate_left(first.unwrap_or_default());
        brokers
    }

    /// Continues with the next candidate, because `broker` has not accepted records.
    fn advance_from(&self, broker: BrokerId) {
        if let [first, next, ..] = self.candidates()[..]
            && first == broker
        {
            self.set(Some(next));
        }
    }
}

/// Follows this broker's role in a partition, while its replica is opened and closed.
pub(super) struct LeaderTracker {
    replicas: watch::Receiver<Option<ActorReplica>>,
    replica: Option<ActorReplica>,
    hint: Arc<LeaderHint>,
    hints: watch::Receiver<Option<BrokerId>>,
}

impl LeaderTracker {
    pub(super) fn new(
        mut replicas: watch::Receiver<Option<ActorReplica>>,
        hint: Arc<LeaderHint>,
    ) -> Self {
        let replica = replicas.borrow_and_update().clone();
        Self {
            replicas,
            replica,
            hints: hint.broker.subscribe(),
            hint,
        }
    }

    pub(super) const fn replica(&self) -> Option<&ActorReplica> {
        self.replica.as_ref()
    }

    pub(super) fn uses_hint(&self) -> bool {
        self.replica.as_ref().is_none_or(|it| !it.is_complete)
    }

    pub(super) fn role(&mut self) -> Role {
        // `Receiver::has_changed` would miss the last value once the proxy is dropped.
        let current = self.replicas.borrow_and_update();
        if current.has_changed() {
            self.replica.clone_from(&current);
        }

        drop(current);
        match self
            .replica
            .as_mut()
            .map(|it| *it.roles.borrow_and_update())
        {
            Some(role) if !self.uses_hint() || matches!(role, Role::Leader(_)) => role,
            _ => {
                self.hints.mark_unchanged();
                self.hint
                    .candidates()
                    .first()
                    .copied()
                    .map_or(Role::NoLeader, Role::Follower)
            }
        }
    }

    /// Reports that the stream to `broker` has ended.
    pub(super) fn report_failure(&self, broker: BrokerId) {
        if self.uses_hint() {
            self.hint.advance_from(broker);
        }
    }

    /// Waits until [`Self::role`] may have changed. This method is cancel-safe.
    pub(super) async fn changed(&mut self) {
        let uses_hint = self.uses_hint();
        let roles = async { self.replica.as_mut()?.roles.changed().await.ok() };
        tokio::select! {
            biased;
            Some(()) = roles => {}
            Ok(()) = self.replicas.changed() => self.replicas.mark_changed(),
            Ok(()) = self.hints.changed(), if uses_hint => {}
            else => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn the_last_change_of_a_dropped_proxy_is_reported_once() {
        let (proxy, replicas) = watch::channel(None);
        let hint = LeaderHint::new(
            PartitionId(0),
            BrokerId(1),
            watch::channel(Arc::new(StreamTable::new(1))).1,
        );
        let mut tracker = LeaderTracker::new(replicas, Arc::new(hint));
        proxy.send_replace(None);
        drop(proxy);
        assert!(tracker.changed().now_or_never().is_some());
        tracker.role();
        assert!(tracker.changed().now_or_never().is_none());
    }
}
