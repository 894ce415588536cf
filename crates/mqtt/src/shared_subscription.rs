//! Shared subscriptions (`$share/GROUP/FILTER`), whose members may be connected to any broker.
//!
//! A group is a saved state with one position in each partition. Whichever member sees new records assigns them
//! round-robin to the members that are connected and have capacity. A record stays assigned until its member has
//! acknowledged it. If that member's connection ends, the record goes to another one. So a group delivers at least
//! once. It begins a partition only after it has assigned the records before that partition's fences.

use std::collections::{HashSet, VecDeque};

use aklight_common::{PartitionId, PartitionOffsets, Pattern};
use aklight_net::framed::FramedServerState;
use aklight_store::client_formats::MQTT_SHARED;
use aklight_store::reading::{PatternWatch, ReadScope};
use aklight_store::{ClientState, ClientStateHandle, ClientStateWatch, StoreHandle};
use serde::{Deserialize, Serialize};

use super::reason::{Reason, SERVER_BUSY};
use super::session::{RecordPosition, to_log_position};
use super::session_owner::SESSION;

/// The maximum number of records that are assigned to one member.
const ASSIGNED_MAX: usize = 128;

/// The minimum time for which a group is kept after its last change, in milliseconds.
const TTL_MS_MIN: u64 = 600_000;

/// The maximum number of attempts to change a group that other brokers are changing too.
const ATTEMPTS_MAX: usize = 32;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct SharedGroup {
    /// For each partition, the first offset that was never assigned.
    next: PartitionOffsets,
    /// The records that were assigned to members that have disconnected, and that must be assigned again.
    returned: VecDeque<RecordPosition>,
    members: Vec<SharedMember>,
    /// The index of the member that gets the next record.
    next_member: usize,
}

/// A member of a group: a client's session that has the shared subscription.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SharedMember {
    pub(super) client_id: String,
    /// The id of the saved session.
    pub(super) session: u32,
    /// Identifies the connection that owns the member's session. It is `None` while the client is disconnected.
    pub(super) token: Option<u64>,
    /// The number of messages that may be in flight to the client.
    pub(super) window: usize,
    pub(super) assigned: Vec<RecordPosition>,
}

/// The status that a member sets for itself when it updates its group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberStatus {
    Connected,
    Disconnected,
    Left,
}

impl SharedGroup {
    /// Reclaims the records of members whose connection has ended. Removes the members whose session has ended too.
    fn check_members(&mut self, handle: &StoreHandle) {
        let now_ms = handle.now_ms();
        self.members.retain_mut(|member| {
            let state = handle
                .client_states()
                .account_state(SESSION, &member.client_id)
                .get();
            let state =
                state.filter(|state| state.id == member.session && !state.has_expired(now_ms));
            if member.token != state.as_ref().and_then(|state| Some(state.owner?.token)) {
                member.token = None;
                self.returned.extend(member.assigned.drain(..));
            }
            state.is_some()
        });
    }

    /// Assigns a record to the next member that has capacity. Returns false if none has.
    fn assign(&mut self, position: RecordPosition) -> bool {
        let count = self.members.len();
        let has_capacity = |member: &SharedMember| {
            member.token.is_some() && member.assigned.len() < member.window.min(ASSIGNED_MAX)
        };
        let mut candidates = (0..count).map(|index| (self.next_member + index) % count);
        let Some(index) = candidates.find(|index| has_capacity(&self.members[*index])) else {
            return false;
        };
        self.members[index].assigned.push(position);
        self.next_member = index + 1;
        true
    }
}

/// One connection's membership in a group.
pub(super) struct GroupMembership {
    pub(super) filter: String,
    /// Whether [`Self::update`] may have something to do.
    pub(super) needs_update: bool,
    /// The records whose delivery to the client is complete, but which the saved group still lists as assigned.
    pub(super) finished: Vec<RecordPosition>,
    pattern: Pattern,
    stored: ClientStateHandle,
    changes: ClientStateWatch,
    records: PatternWatch,
    /// The assigned records that were passed on for delivery.
    dispatched: HashSet<RecordPosition>,
    /// For each partition, the offset up to which the log was scanned without finding a new record for the group.
    scanned: PartitionOffsets,
}

impl GroupMembership {
    pub(super) fn new(handle: &StoreHandle, filter: &str, pattern: Pattern) -> Self {
        let stored = handle.client_states().account_state(MQTT_SHARED, filter);
        Self {
            filter: filter.to_owned(),
            needs_update: true,
            finished: Vec::new(),
            records: handle.watch(pattern.clone()),
            changes: stored.watch(),
            pattern,
            stored,
            dispatched: HashSet::new(),
            scanned: PartitionOffsets::default(),
        }
    }

    /// Waits until the group has changed, or the log has new records for it.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            () = self.changes.changed() => {}
            () = self.records.changed() => {}
        }
        self.needs_update = true;
    }

    /// Updates the members of the shared subscription, and assigns records to them.
    /// Returns the records that are newly assigned to this member.
    pub(super) async fn update(
        &mut self,
        shared: &FramedServerState,
        handle: &StoreHandle,
        own_member: &SharedMember,
        status: MemberStatus,
        ttl_ms: u64,
    ) -> Result<Vec<RecordPosition>, Reason> {
        let _guard = shared.lock_state(self.stored.key()).await;
        for _ in 0..ATTEMPTS_MAX {
            let old = self.stored.get();
            let saved = old
                .as_ref()
                .and_then(|old| serde_json::from_str(&old.value).ok());
            let before: SharedGroup = saved.unwrap_or_default();
            let mut group = self.with_own_member(handle, before.clone(), own_member, status);
            self.distribute(handle, &mut group).await?;

            let keep_ms = old
                .as_ref()
                .map_or(TTL_MS_MIN, |old| old.keep_ms)
                .max(ttl_ms);
            let needs_renewal =
                |old: &ClientState| old.has_expired(handle.now_ms().saturating_add(keep_ms / 2));
            let is_same = group.members == before.members && group.returned == before.returned;
            if !is_same || old.as_deref().is_some_and(needs_renewal) {
                let value = if group.members.is_empty() {
                    None
                } else {
                    serde_json::to_string(&group).ok()
                };
                let new = value.map(|value| ClientState {
                    value,
                    keep_ms,
                    ..ClientState::default()
                });
                if !self.stored.replace(old.as_deref(), new).await? {
                    continue;
                }
            }

            self.needs_update = false;
            for position in self.finished.drain(..) {
                self.dispatched.remove(&position);
            }
            let new: Vec<_> = group
                .members
                .iter()
                .filter(|member| member.client_id == own_member.client_id)
                .flat_map(|member| &member.assigned)
                .copied()
                .filter(|position| self.dispatched.insert(*position))
                .collect();

            let mut missing: Vec<_> = new
                .iter()
                .map(|position| to_log_position(*position))
                .filter(|(id, offset)| {
                    handle
                        .partitions()
                        .get(*id)
                        .is_none_or(|partition| *offset >= partition.end)
                })
                .map(|(id, _)| id)
                .collect();
            missing.dedup();
            if !missing.is_empty() {
                // This broker catches up with the log. A member at another broker has assigned records that the local
                // replica does not have yet.
                handle
                    .strict_read_barrier(ReadScope::Partitions(&missing))
                    .await?;
            }
            return Ok(new);
        }

        // All attempts have failed. That is not an error for a connected member, which tries again in its next
        // iteration.
        if status == MemberStatus::Connected {
            return Ok(Vec::new());
        }
        Err(Reason::new(
            SERVER_BUSY,
            "the members of the group keep changing it",
        ))
    }

    /// Returns `group` after removing this member's finished records and applying its `status`.
    fn with_own_member(
        &self,
        handle: &StoreHandle,
        mut group: SharedGroup,
        own_member: &SharedMember,
        status: MemberStatus,
    ) -> SharedGroup {
        for member in group
            .members
            .iter_mut()
            .filter(|member| member.token == own_member.token)
        {
            member
                .assigned
                .retain(|position| !self.finished.contains(position));
        }

        group.check_members(handle);
        if group.members.is_empty() {
            let next = handle.ends(std::slice::from_ref(&self.pattern));
            group = SharedGroup {
                next,
                ..SharedGroup::default()
            };
        }

        // A connection that has lost its session must not disturb the one that has it now.
        let session = handle
            .client_states()
            .account_state(SESSION, &own_member.client_id)
            .get();
        if session.and_then(|state| Some(state.owner?.token)) != own_member.token {
            return group;
        }

        let own = group
            .members
            .iter()
            .position(|member| member.client_id == own_member.client_id);
        match (own, status) {
            (None, MemberStatus::Connected) => group.members.push(own_member.clone()),
            (None, _) => {}
            (Some(index), MemberStatus::Connected) => {
                group.members[index].token = own_member.token;
                group.members[index].window = own_member.window;
            }
            (Some(index), MemberStatus::Disconnected) => {
                group.members[index].token = None;
                group
                    .returned
                    .extend(group.members[index].assigned.drain(..));
            }
            (Some(index), MemberStatus::Left) => {
                group.returned.extend(group.members.remove(index).assigned)
            }
        }
        group
    }

    /// Assigns returned records, and then new ones, while members have capacity.
    async fn distribute(
        &mut self,
        handle: &StoreHandle,
        group: &mut SharedGroup,
    ) -> Result<(), Reason> {
        // If the account has lost permission to read, the group pauses. The client's other subscriptions continue.
        if !handle.may_read_any(&self.pattern) {
            return Ok(());
        }

        while let Some(position) = group.returned.front().copied() {
            if !group.assign(position) {
                return Ok(());
            }
            group.returned.pop_front();
        }

        let filter = handle.filter(&self.pattern)?;
        let patterns = std::slice::from_ref(&self.pattern);
        let covering = handle.covering_partitions(patterns);
        let ends = handle.ends(patterns);
        let is_covered = |id: PartitionId| covering.binary_search(&id).is_ok();
        // This drops the positions in deleted streams. A higher id may belong to a stream that is not known here yet.
        self.scanned.retain(|id, _| is_covered(id));
        group
            .next
            .retain(|id, _| is_covered(id) || Some(&id) > covering.last());
        for (id, offset) in self.scanned.iter() {
            group.next.raise(id, offset);
        }

        // The loop begins at a random partition. Otherwise a busy partition 0 could starve the others. It then visits
        // all of them in order, so a partition that has waited for a fence comes after the partition of that fence.
        let first = rand::random_range(0..ends.len());
        let order: Vec<_> = ends.iter().skip(first).chain(ends.iter()).collect();
        for (id, end) in order {
            let from = group.next.get(id);
            let position = |older| is_covered(older).then(|| group.next.get(older));
            if from >= end || !handle.has_passed_fences(id, position) {
                continue;
            }

            let mut is_found = false;
            let mut has_capacity = true;
            let reading = handle.read_from(id, from, &filter, |offset, _| {
                is_found = true;
                has_capacity = group.assign(RecordPosition::new(id, offset));
                has_capacity
            });
            let scanned_to = match reading.await {
                // The stream was deleted during this call.
                Err(_) if handle.partitions().get(id).is_none() => continue,
                result => result?,
            };
            group.next.set(id, scanned_to);
            if !is_found {
                self.scanned.set(id, scanned_to);
            }
            if !has_capacity {
                break;
            }
        }
        Ok(())
    }
}
