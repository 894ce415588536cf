//! The groups that this broker coordinates, in memory.
//!
//! A stable group is also saved in the metadata, before its members get their assignments.
//! A new coordinator continues with it, so its members need not join
//! again. There is no timer: each request checks the timeouts of its group, and a waiting request does so repeatedly.

use std::collections::HashMap;

use aklight_common::quota::QuotaUsage;
use aklight_net::framed::millis;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::consumer_group::ConsumerGroup;

/// The memory that the members of all groups may take, in bytes.
const BYTES_MAX: usize = 128 << 20;

pub(super) struct GroupCoordinator {
    started: Instant,
    /// The groups, or `None` while another broker is the coordinator.
    term: Mutex<Option<CoordinatorTerm>>,
    /// Wakes the requests that wait for other members.
    pub(super) changed: Notify,
}

struct CoordinatorTerm {
    /// The Raft term of the metadata. If it has changed, another broker may have been the coordinator in between.
    raft_term: u64,
    /// When this broker became the coordinator. When a saved group is loaded, this time counts as the last heartbeat of
    /// its members.
    since_ms: u64,
    groups: HashMap<String, ConsumerGroup>,
}

impl GroupCoordinator {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), term: Mutex::new(None), changed: Notify::new() }
    }

    /// Drops all groups, because another broker is the coordinator.
    pub(super) fn resign(&self) {
        self.term.lock().take();
    }

    /// Calls `action` with the group `id` and the current time. If the group is not in memory, `load` reads its saved
    /// state. `raft_term` is the Raft term of the metadata.
    pub(super) fn with_group<T>(
        &self,
        (raft_term, id): (u64, &str),
        load: impl FnOnce() -> Option<ConsumerGroup>,
        action: impl FnOnce(&mut ConsumerGroup, u64) -> T,
    ) -> T {
        let (now_ms, mut term) = (millis(self.started.elapsed()), self.term.lock());
        term.take_if(|term| term.raft_term < raft_term);
        let term = term.get_or_insert_with(|| CoordinatorTerm {
            raft_term,
            since_ms: now_ms,
            groups: HashMap::new(),
        });
        let (id, mut group) = term.groups.remove_entry(id).unwrap_or_else(|| {
            let mut group = load().unwrap_or_default();
            group.members.iter_mut().for_each(|member| member.last_heartbeat_ms = term.since_ms);
            (id.to_owned(), group)
        });
        let (before, had_members) = ((group.generation, group.phase), !group.members.is_empty());
        group.tick(now_ms);
        let result = action(&mut group, now_ms);
        group.tick(now_ms);
        if before != (group.generation, group.phase) {
            self.changed.notify_waiters();
        }
        // A group that has just lost its last member stays in memory. Otherwise the next request would load the old
        // members from the saved state.
        if had_members || !group.members.is_empty() {
            term.groups.insert(id, group);
        }
        result
    }

    /// Removes the groups without members. Returns the memory of an account's members, and of all members.
    pub(super) fn usage(&self, account: &str) -> QuotaUsage {
        let (now_ms, mut used, mut own) = (millis(self.started.elapsed()), 0, 0);
        if let Some(term) = &mut *self.term.lock() {
            term.groups.retain(|_, group| {
                group.tick(now_ms);
                for member in &group.members {
                    used += member.bytes();
                    own += if member.account == account { member.bytes() } else { 0 };
                }
                !group.members.is_empty()
            });
        }
        QuotaUsage { own: own as u64, used: used as u64, limit: BYTES_MAX as u64 }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::consumer_group::{GroupMember, OpaqueBytes};
    use super::*;

    fn saved(assignment_bytes: usize) -> Option<ConsumerGroup> {
        let (account, assignment) = ("shop".into(), OpaqueBytes(vec![0; assignment_bytes]));
        let member = GroupMember { account, session_ms: 10_000, assignment, ..Default::default() };
        let mut group = ConsumerGroup::default();
        group.members.push(member);
        Some(group)
    }

    #[tokio::test(start_paused = true)]
    async fn members_get_a_new_session_timeout_in_each_term() {
        let coordinator = GroupCoordinator::new();
        let members =
            |term| coordinator.with_group((term, "g"), || saved(0), |it, _| it.members.len());
        assert_eq!(members(1), 1);
        tokio::time::advance(Duration::from_secs(11)).await;
        assert_eq!(members(3), 1);
        tokio::time::advance(Duration::from_secs(11)).await;
        assert_eq!(members(3), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn one_account_cannot_use_all_memory() {
        let coordinator = GroupCoordinator::new();
        coordinator.with_group((1, "g"), || saved(100 << 20), |_, _| ());
        assert_eq!(coordinator.usage("shop").remaining(), 0);
        assert!((1..30 << 20).contains(&coordinator.usage("garden").remaining()));
    }
}
