//! The requests about the members of groups. For access control, a group's id counts as an AKLight consumer id, so the
//! client needs the right to use that id.

use std::time::Duration;

use aklight_store::{ClientState, Saved, StoreError};
use tokio::time::timeout;

use super::code::{
    self, COORDINATOR_NOT_AVAILABLE, Code, GROUP_ID_NOT_FOUND, GROUP_MAX_SIZE_REACHED,
    INVALID_GROUP_ID, INVALID_SESSION_TIMEOUT, NON_EMPTY_GROUP, NONE, NOT_COORDINATOR, Refusal,
    UNKNOWN_MEMBER_ID,
};
use super::door::Client;
use super::group::{Group, Member, Opaque, Phase, RESERVED_BYTES};
use super::request::{Join, Who};
use super::topics::OPERATIONS_OMITTED;
use super::wire::{List, Out};
use crate::doors::framed::millis;

/// The names under which a group's members and its committed offsets are saved in the cluster's metadata.
const MEMBERS: &str = "kafka-members";
pub(super) const OFFSETS: &str = "kafka-offsets";

/// How long the saved members of a group are kept after the last sign of life, in milliseconds.
const MEMBERS_KEEP_MS: u64 = 24 * 3600 * 1000;

/// The session timeouts that are accepted, in milliseconds. Kafka's upper limit is the same.
const SESSION_MS: std::ops::RangeInclusive<i32> = 1000..=1_800_000;

/// The maximum length of a group's id in bytes, and the maximum number of protocols that a member offers.
const ID_BYTES_MAX: usize = 255;
const PROTOCOLS_MAX: usize = 32;

/// The maximum size of a member's subscription, and of its assignment, in bytes. It is enough for 10,000 topics.
const MEMBER_BYTES_MAX: usize = 1 << 20;

/// How often a request that waits for other members checks their timeouts.
const TICK: Duration = Duration::from_millis(100);

impl Client {
    /// Returns a handle to read and replace a group's saved state. `kind` is `MEMBERS` or `OFFSETS`.
    pub(super) fn saved(&self, kind: &str, group: &str) -> Result<Saved, Code> {
        if !(1..=ID_BYTES_MAX).contains(&group.len()) {
            return Err(INVALID_GROUP_ID);
        }
        self.access.consumer_state(kind, group).map_err(|error| code::of_group(&error))
    }

    fn check_coordinator(&self) -> Result<(), Code> {
        match self.coordinator() {
            Some(node) if node.id == self.me() && !self.access.stopping().is_cancelled() => Ok(()),
            _ => {
                self.door.coordinator.resign();
                Err(NOT_COORDINATOR)
            }
        }
    }

    /// Calls `act` with a group and the time, if this broker is the coordinator and the client may see the group.
    pub(super) fn with_group<T>(
        &self,
        id: &str,
        act: impl FnOnce(&mut Group, u64) -> Result<T, Code>,
    ) -> Result<T, Code> {
        let saved = self.access.show_state(MEMBERS, id).map_err(|error| code::of_group(&error))?;
        self.check_coordinator()?;
        let load = || serde_json::from_str(&saved?.value).ok();
        self.door.coordinator.with((self.access.metadata_term(), id), load, act)
    }

    /// Checks that the coordinator has memory for `bytes` more bytes. If not, the error makes the client try again.
    fn check_room(&self, bytes: usize) -> Result<(), Code> {
        let has_room =
            bytes == 0 || self.door.coordinator.make_room(self.access.caller().name(), bytes);
        if has_room { Ok(()) } else { Err(COORDINATOR_NOT_AVAILABLE) }
    }

    /// Calls `look` with a group until it returns a value.
    async fn wait_in_group<T>(
        &self,
        id: &str,
        mut look: impl FnMut(&mut Group, u64) -> Result<Option<T>, Code>,
    ) -> Result<T, Code> {
        loop {
            let changed = self.door.coordinator.changed.notified();
            if let Some(found) = self.with_group(id, &mut look)? {
                return Ok(found);
            }
            // The result is ignored, because the group is checked again after both a change and a timeout.
            let _ = timeout(TICK, changed).await;
        }
    }

    /// Saves a group if it is stable, or deletes it if it has no members. If saving fails, the members have to join
    /// again when another broker becomes the coordinator.
    async fn save_members(&self, id: &str, saved: &Saved) {
        let _turn = self.door.common.turn(saved.key()).await;
        let value = self.with_group(id, |group, _| {
            let is_stable = group.phase == Phase::Stable && !group.members.is_empty();
            Ok(is_stable.then(|| serde_json::to_string(group).ok()).flatten())
        });
        let (Ok(value), old) = (value, saved.get()) else { return };
        let new = value.map(|value| ClientState {
            value,
            keep_ms: MEMBERS_KEEP_MS,
            ..ClientState::default()
        });
        if old.as_ref().map(|it| &it.value) != new.as_ref().map(|it| &it.value)
            && let Err(error) = saved.replace(old.as_deref(), new).await
        {
            tracing::debug!(%error, "the members of a group are not saved");
        }
    }

    /// Saves a state again once half of its lifetime has passed. Otherwise it could expire while in use, because the
    /// consumers of an idle topic commit no offsets.
    async fn renew(&self, saved: &Saved) -> Result<(), StoreError> {
        let is_old = |state: &ClientState| {
            state.has_expired(self.now_ms().cast_unsigned().saturating_add(state.keep_ms / 2))
        };
        if saved.get().is_some_and(|state| is_old(&state)) {
            let _turn = self.door.common.turn(saved.key()).await;
            let state = saved.get();
            saved.replace(state.as_deref(), state.as_deref().cloned()).await?;
        }
        Ok(())
    }

    /// Returns how long committed offsets are kept without a member, in milliseconds.
    pub(super) fn offsets_keep_ms(&self) -> u64 {
        millis(self.access.consumer_expiry()).min(u64::MAX / 2)
    }
}

/// Answers FindCoordinator.
pub(super) fn find_coordinator(client: &Client, is_transactional: bool, out: &mut Out) {
    let found = match client.coordinator() {
        _ if is_transactional => Err(Refusal::of_transaction()),
        Some(node) => Ok(node),
        None => Err(Refusal::new(COORDINATOR_NOT_AVAILABLE, "the brokers are electing a leader")),
    };
    let (code, text) = code::split(&found);
    out.throttle(1).i16(code).since(1).nullable_string(text);
    match &found {
        Ok(node) => out.i32(node.id).string(&node.host).i32(node.port),
        Err(_) => out.i32(-1).string("").i32(-1),
    };
}

/// A guard that removes a new member if its connection ends before it has received its id. Otherwise the member would
/// be assigned partitions that nobody reads.
struct Newcomer<'a>(&'a Client, Option<Who<'a>>);

impl Drop for Newcomer<'_> {
    fn drop(&mut self) {
        if let Some(who) = self.1 {
            let _ = self.0.with_group(who.group, |group, now| {
                Ok(group.remove(now, |it| it.id == who.member))
            });
        }
    }
}

/// Answers JoinGroup, when the next generation begins.
pub(super) async fn join(client: &Client, client_id: &str, join: Join<'_>, out: &mut Out) {
    let is_new = join.who.member.is_empty();
    let id = if is_new {
        format!("{client_id:.64}-{:032x}", rand::random::<u128>())
    } else {
        join.who.member.to_owned()
    };
    let who = Who { member: &id, ..join.who };
    let mut newcomer = Newcomer(client, None);
    let joined = async {
        enter(client, client_id, &join, &id)?;
        newcomer.1 = is_new.then_some(who);
        let answer = |group: &mut Group, now_ms| {
            let nth = group.hear(who, now_ms)?;
            if group.members[nth].has_joined {
                return Ok(None);
            }
            out.throttle(2).i16(NONE).i32(group.generation).string(&group.protocol);
            let members = if nth == 0 { &group.members[..] } else { &[] };
            out.string(group.leader()).string(&id).count(members.len());
            for member in members {
                out.string(&member.id).since(5).nullable_string(member.instance.as_deref());
                out.bytes(member.metadata(&group.protocol).unwrap_or_default());
            }
            Ok(Some(()))
        };
        client.wait_in_group(who.group, answer).await
    };
    match joined.await {
        Ok(()) => newcomer.1 = None,
        Err(code) => {
            _ = out
                .throttle(2)
                .i16(code)
                .i32(-1)
                .string("")
                .string("")
                .string(join.who.member)
                .count(0)
        }
    }
}

fn enter(client: &Client, client_id: &str, join: &Join<'_>, id: &str) -> Result<(), Code> {
    client.saved(MEMBERS, join.who.group)?;
    if !SESSION_MS.contains(&join.session_ms) {
        return Err(INVALID_SESSION_TIMEOUT);
    }
    let protocols = join.protocols.clone().take(PROTOCOLS_MAX);
    let member = Member {
        id: id.to_owned(),
        instance: join.who.instance.map(str::to_owned),
        client_id: client_id.to_owned(),
        host: client.host.clone(),
        account: client.access.caller().name().to_owned(),
        session_ms: join.session_ms.unsigned_abs().into(),
        rebalance_ms: join.rebalance_ms.max(*SESSION_MS.start()).unsigned_abs().into(),
        protocols: protocols
            .map(|(name, bytes)| (name.to_owned(), Opaque(bytes.to_vec())))
            .collect(),
        ..Member::default()
    };
    if member.bytes() > MEMBER_BYTES_MAX {
        return Err(GROUP_MAX_SIZE_REACHED);
    }
    if join.who.member.is_empty() || member.subscription_bytes() > RESERVED_BYTES {
        client.check_room(member.bytes())?;
    }
    client.with_group(join.who.group, |group, now| {
        group.join(join.who, join.protocol_type, member, now)
    })
}

/// Answers SyncGroup, when the leader has sent the assignments.
pub(super) async fn sync(
    client: &Client,
    who: Who<'_>,
    assignments: List<'_, (&str, &[u8])>,
    out: &mut Out,
) {
    let synced = async {
        let saved = client.saved(MEMBERS, who.group)?;
        if assignments.clone().any(|(_, bytes)| bytes.len() > MEMBER_BYTES_MAX) {
            return Err(GROUP_MAX_SIZE_REACHED);
        }
        client.check_room(
            assignments.clone().map(|it| it.1.len().saturating_sub(RESERVED_BYTES)).sum(),
        )?;
        let sync = |group: &mut Group, now_ms| group.sync(who, assignments.clone(), now_ms);
        let assignment = client.wait_in_group(who.group, sync).await?;
        // The group is saved when its leader sends the assignments. It is also saved for a static member (one with an
        // instance id), because a restart changes that member's id without a rebalance.
        if assignments.len() > 0 || who.instance.is_some() {
            client.save_members(who.group, &saved).await;
        }
        Ok(assignment)
    };
    match synced.await {
        Ok(assignment) => out.throttle(1).i16(NONE).bytes(&assignment),
        Err(code) => out.throttle(1).i16(code).bytes(&[]),
    };
}

/// Answers Heartbeat.
pub(super) async fn heartbeat(client: &Client, who: Who<'_>, out: &mut Out) {
    let heard = async {
        let states = [client.saved(MEMBERS, who.group)?, client.saved(OFFSETS, who.group)?];
        client.with_group(who.group, |group, now_ms| group.heartbeat(who, now_ms))?;
        for saved in &states {
            // A failure is ignored, because the next heartbeat tries again.
            let _ = client.renew(saved).await;
        }
        Ok(())
    };
    let code = heard.await.err().unwrap_or(NONE);
    out.throttle(1).i16(code);
}

/// Answers LeaveGroup.
pub(super) async fn leave(
    client: &Client,
    group: &str,
    members: List<'_, (&str, Option<&str>)>,
    out: &mut Out,
) {
    let left = async {
        let saved = client.saved(MEMBERS, group)?;
        let codes = client.with_group(group, |group, now_ms| {
            let leave = |(id, instance): (&str, Option<&str>)| {
                let is_it = |member: &Member| match id {
                    "" => instance.is_some() && member.instance.as_deref() == instance,
                    id => member.id == id,
                };
                if group.remove(now_ms, is_it) { NONE } else { UNKNOWN_MEMBER_ID }
            };
            Ok(members.clone().map(leave).collect::<Vec<_>>())
        })?;
        client.save_members(group, &saved).await;
        Ok(codes)
    };
    let (code, codes) = left.await.map_or_else(|code| (code, Vec::new()), |codes| (NONE, codes));
    if out.version < 3 {
        out.throttle(1).i16(codes.first().copied().unwrap_or(code));
        return;
    }
    out.throttle(1).i16(code).count(codes.len());
    for ((id, instance), code) in members.zip(codes) {
        out.string(id).nullable_string(instance).i16(code);
    }
}

/// Answers ListGroups. Clients ask every broker, so only the coordinator lists any.
pub(super) fn list(client: &Client, out: &mut Out) {
    let kinds = [MEMBERS, OFFSETS].into_iter().filter(|_| client.check_coordinator().is_ok());
    let ids = kinds.flat_map(|kind| client.access.consumers_with_state(kind).unwrap_or_default());
    let ids: std::collections::BTreeSet<_> = ids.collect();
    out.throttle(1).i16(NONE).count(ids.len());
    for id in ids {
        let kind = client.with_group(&id, |group, _| Ok(protocol_type(group).to_owned()));
        out.string(&id).string(&kind.unwrap_or_default());
    }
}

fn protocol_type(group: &Group) -> &str {
    if group.members.is_empty() { "consumer" } else { &group.protocol_type }
}

/// Answers DescribeGroups.
pub(super) fn describe(client: &Client, ids: List<'_, &str>, out: &mut Out) {
    out.throttle(1).count(ids.len());
    for id in ids {
        let has_offsets = client.access.show_state(OFFSETS, id).is_ok_and(|state| state.is_some());
        let described = client.with_group(id, |group, _| {
            let state = match group.phase {
                _ if group.members.is_empty() && has_offsets => "Empty",
                _ if group.members.is_empty() => "Dead",
                Phase::Stable => "Stable",
                Phase::Joining { .. } => "PreparingRebalance",
                Phase::Syncing { .. } => "CompletingRebalance",
            };
            out.i16(NONE).string(id).string(state).string(protocol_type(group));
            out.string(&group.protocol).count(group.members.len());
            for member in &group.members {
                out.string(&member.id).since(4).nullable_string(member.instance.as_deref());
                out.string(&member.client_id).string(&member.host);
                out.bytes(member.metadata(&group.protocol).unwrap_or_default());
                out.bytes(&member.assignment.0);
            }
            Ok(())
        });
        if let Err(code) = described {
            out.i16(code).string(id).string("").string("").string("").count(0);
        }
        out.since(3).i32(OPERATIONS_OMITTED);
    }
}

/// Answers DeleteGroups.
pub(super) async fn delete(client: &Client, ids: List<'_, &str>, out: &mut Out) {
    out.throttle(0).count(ids.len());
    for id in ids {
        let deleted = async {
            let (members, offsets) = (client.saved(MEMBERS, id)?, client.saved(OFFSETS, id)?);
            if client.with_group(id, |group, _| Ok(!group.members.is_empty()))? {
                return Err(NON_EMPTY_GROUP);
            }
            let had_members = members.get().is_some();
            client.save_members(id, &members).await;
            let _turn = client.door.common.turn(offsets.key()).await;
            let Some(old) = offsets.get() else {
                return if had_members { Ok(()) } else { Err(GROUP_ID_NOT_FOUND) };
            };
            let is_deleted = offsets.replace(Some(&old), None).await;
            if is_deleted.map_err(|error| code::of_group(&error))? {
                Ok(())
            } else {
                Err(NOT_COORDINATOR)
            }
        };
        let code = deleted.await.err().unwrap_or(NONE);
        if code == NONE {
            client.access.record(&format!("delete the Kafka group {id}"));
        }
        out.string(id).i16(code);
    }
}
