//! The groups that this broker coordinates, in memory.
//!
//! A stable group is also saved in the metadata. A new coordinator continues with it, so its members need not join
//! again. There is no timer: each request moves its group on, and a request that waits does so repeatedly.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::group::Group;
use crate::doors::framed::millis;

/// No member is added once all members together take this much memory, in bytes.
const BYTES_MAX: usize = 128 << 20;

pub(super) struct Coordinator {
    began: Instant,
    /// The groups, or `None` while another broker is the coordinator.
    term: Mutex<Option<Term>>,
    /// Wakes the requests that wait for other members.
    pub(super) changed: Notify,
}

struct Term {
    /// When this broker became the coordinator. The members of saved groups count as heard at that time.
    since_ms: u64,
    groups: HashMap<String, Group>,
}

impl Coordinator {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), term: Mutex::new(None), changed: Notify::new() }
    }

    /// Forgets all groups, because another broker is the coordinator.
    pub(super) fn resign(&self) {
        self.term.lock().take();
    }

    /// Calls `act` with a group and the time. `load` returns the saved group, and is called if it is not in memory.
    pub(super) fn with<T>(
        &self,
        id: &str,
        load: impl FnOnce() -> Option<Group>,
        act: impl FnOnce(&mut Group, u64) -> T,
    ) -> T {
        let (now_ms, mut term) = (millis(self.began.elapsed()), self.term.lock());
        let term = term.get_or_insert_with(|| Term { since_ms: now_ms, groups: HashMap::new() });
        let (id, mut group) = term.groups.remove_entry(id).unwrap_or_else(|| {
            let mut group = load().unwrap_or_default();
            group.members.iter_mut().for_each(|member| member.heard_ms = term.since_ms);
            (id.to_owned(), group)
        });
        let (before, had_members) = ((group.generation, group.phase), !group.members.is_empty());
        group.tick(now_ms);
        let result = act(&mut group, now_ms);
        group.tick(now_ms);
        if before != (group.generation, group.phase) {
            self.changed.notify_waiters();
        }
        // A group that has just lost its members is kept for the next request, which would load the saved ones again.
        if had_members || !group.members.is_empty() {
            term.groups.insert(id, group);
        }
        result
    }

    /// Forgets the groups without members. Returns whether there is memory for `bytes` more.
    pub(super) fn make_room(&self, bytes: usize) -> bool {
        let (now_ms, mut used) = (millis(self.began.elapsed()), bytes);
        if let Some(term) = &mut *self.term.lock() {
            term.groups.retain(|_, group| {
                group.tick(now_ms);
                used += group.members.iter().map(super::group::Member::bytes).sum::<usize>();
                !group.members.is_empty()
            });
        }
        used <= BYTES_MAX
    }
}
