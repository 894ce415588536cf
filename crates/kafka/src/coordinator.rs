//! The groups that this broker coordinates, in memory.
//!
//! A stable group is also saved in the metadata, before its members get their assignments.
//! A new coordinator continues with it, so its members need not join
//! again. There is no timer: each request checks the timeouts of its group, and a waiting request does so repeatedly.

use std::collections::HashMap;

use aklight_common::quota::QuotaUsage;
use aklight_net::framed::millis;
use aklight_store::CoordinatorEpoch;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::consumer_group::ConsumerGroup;
use super::error::ErrorCode;

/// The memory that the members of all groups may take, in bytes.
const BYTES_MAX: usize = 128 << 20;

pub(super) struct GroupCoordinator {
    started: Instant,
    loaded: Mutex<Option<LoadedGroups>>,
    /// Wakes the requests that wait for other members.
    pub(super) changed: Notify,
}

struct LoadedGroups {
    /// In a later epoch the groups must be loaded again, because another broker may have changed them in between.
    epoch: CoordinatorEpoch,
    /// When this broker became the coordinator. When a saved group is loaded, this time counts as the last heartbeat of
    /// its members.
    since_ms: u64,
    groups: HashMap<String, ConsumerGroup>,
}

impl GroupCoordinator {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            loaded: Mutex::new(None),
            changed: Notify::new(),
        }
    }

    /// Frees the groups if their epoch began before a Raft term of the metadata.
    pub(super) fn discard_groups_before(&self, term: u64) {
        self.loaded
            .lock()
            .take_if(|loaded| loaded.epoch.term < term);
    }

    /// Calls `action` with the group `id` and the current time. If the group is not in memory, `load` reads its saved
    /// state. `epoch` is called under the lock of the groups, so that a delayed request cannot bring back a past epoch.
    pub(super) fn with_group<T>(
        &self,
        id: &str,
        epoch: impl FnOnce() -> Result<CoordinatorEpoch, ErrorCode>,
        load: impl FnOnce() -> Option<ConsumerGroup>,
        action: impl FnOnce(&mut ConsumerGroup, u64) -> Result<T, ErrorCode>,
    ) -> Result<T, ErrorCode> {
        let now_ms = millis(self.started.elapsed());
        let mut loaded = self.loaded.lock();
        let epoch = epoch()?;
        loaded.take_if(|loaded| loaded.epoch != epoch);
        let loaded = loaded.get_or_insert_with(|| LoadedGroups {
            epoch,
            since_ms: now_ms,
            groups: HashMap::new(),
        });
        let (id, mut group) = loaded.groups.remove_entry(id).unwrap_or_else(|| {
            let mut group = load().unwrap_or_default();
            for member in &mut group.members {
                member.last_heartbeat_ms = loaded.since_ms;
            }
            (id.to_owned(), group)
        });

        let before = (group.generation, group.phase);
        let had_members = !group.members.is_empty();
        group.tick(now_ms);
        let result = action(&mut group, now_ms);
        group.tick(now_ms);
        if before != (group.generation, group.phase) {
            self.changed.notify_waiters();
        }

        // A group that has just lost its last member stays in memory. Otherwise the next request would load the old
        // members from the saved state.
        if had_members || !group.members.is_empty() {
            loaded.groups.insert(id, group);
        }
        result
    }

    /// Removes the groups without members. Returns the memory of an account's members, and of all members.
    pub(super) fn usage(&self, account: &str) -> QuotaUsage {
        let now_ms = millis(self.started.elapsed());
        let mut used = 0;
        let mut own = 0;
        if let Some(loaded) = &mut *self.loaded.lock() {
            loaded.groups.retain(|_, group| {
                group.tick(now_ms);
                for member in &group.members {
                    used += member.bytes();
                    if member.account == account {
                        own += member.bytes();
                    }
                }
                !group.members.is_empty()
            });
        }

        QuotaUsage {
            own: own as u64,
            used: used as u64,
            limit: BYTES_MAX as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::consumer_group::{GroupMember, OpaqueBytes};
    use super::*;

    fn saved(assignment_bytes: usize) -> Option<ConsumerGroup> {
        let account = "shop".into();
        let assignment = OpaqueBytes(vec![0; assignment_bytes]);
        let member = GroupMember {
            account,
            session_ms: 10_000,
            assignment,
            ..Default::default()
        };
        let mut group = ConsumerGroup::default();
        group.members.push(member);
        Some(group)
    }

    #[tokio::test(start_paused = true)]
    async fn members_get_a_new_session_timeout_in_each_epoch() {
        let coordinator = GroupCoordinator::new();
        let members = |term| {
            let mut epoch = CoordinatorEpoch::default();
            epoch.term = term;
            coordinator.with_group(
                "g",
                || Ok(epoch),
                || saved(0),
                |group, _| Ok(group.members.len()),
            )
        };
        assert_eq!(members(1), Ok(1));
        tokio::time::advance(Duration::from_secs(11)).await;
        assert_eq!(members(3), Ok(1));
        tokio::time::advance(Duration::from_secs(11)).await;
        assert_eq!(members(3), Ok(0));
    }

    #[tokio::test(start_paused = true)]
    async fn one_account_cannot_use_all_memory() {
        let coordinator = GroupCoordinator::new();
        let epoch = || Ok(CoordinatorEpoch::default());
        assert_eq!(
            coordinator.with_group("g", epoch, || saved(100 << 20), |_, _| Ok(())),
            Ok(())
        );
        assert_eq!(coordinator.usage("shop").remaining(), 0);
        assert!((1..30 << 20).contains(&coordinator.usage("garden").remaining()));
    }
}
