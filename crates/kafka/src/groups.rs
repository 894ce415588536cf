//! The group membership APIs. For access control, a group's id counts as an AKLight consumer id, so the
//! client needs permission to use that id.

use std::collections::BTreeSet;
use std::time::Duration;

use aklight_auth::SharedResource;
pub(super) use aklight_store::client_formats::KAFKA_OFFSETS as OFFSETS;
use aklight_store::client_formats::{KAFKA_MEMBERS as MEMBERS, kafka_members_renewal_ms};
use aklight_store::{
    ClientState, ClientStateHandle, CoordinatorEpoch, StoreError, TransactionError,
};
use tokio::time::timeout;

use super::codec::request::{GroupFilter, JoinGroupRequest, LeavingMember, MemberIdentity};
use super::codec::wire::{Encoder, List};
use super::consumer_group::{ConsumerGroup, GroupMember, GroupPhase, OpaqueBytes, RESERVED_BYTES};
use super::error::{
    self, COORDINATOR_NOT_AVAILABLE, ErrorCode, GROUP_ID_NOT_FOUND, GROUP_MAX_SIZE_REACHED,
    INVALID_GROUP_ID, INVALID_SESSION_TIMEOUT, KafkaError, NON_EMPTY_GROUP, NONE, NOT_COORDINATOR,
    REBALANCE_IN_PROGRESS, UNKNOWN_MEMBER_ID, group_error_code,
};
use super::server::KafkaClient;
use super::topics::OPERATIONS_OMITTED;

/// How long the saved members of a group are kept after the last heartbeat, in milliseconds.
const MEMBERS_TTL_MS: u64 = 24 * 3600 * 1000;

/// The session timeouts that are accepted, in milliseconds. Kafka's upper limit is the same.
const SESSION_TIMEOUT_MS_RANGE: std::ops::RangeInclusive<i32> = 1000..=1_800_000;

/// The maximum length of a group's id in bytes, and the maximum number of protocols that a member offers.
const ID_BYTES_MAX: usize = 255;
const PROTOCOLS_MAX: usize = 32;

/// The maximum size of a member's subscription, and of its assignment, in bytes. It is enough for 10,000 topics.
const MEMBER_BYTES_MAX: usize = 1 << 20;

/// How often a request that waits for other members checks their timeouts.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const GROUP_STATES: [&str; 4] = [
    "Empty",
    "Stable",
    "PreparingRebalance",
    "CompletingRebalance",
];

/// Kafka's name for groups whose members assign the partitions themselves. There are no others here.
const GROUP_TYPE: &str = "classic";

impl KafkaClient {
    /// Whether this broker lists the groups and the transactions. Clients send such a request to all brokers.
    ///
    /// # Errors
    /// When there is no coordinator. Without an error, the client would report an empty list.
    pub(super) fn lists_for_coordinator(&self) -> Result<bool, ErrorCode> {
        if self.check_coordinator().is_ok() {
            return Ok(true);
        }
        let coordinator = self.coordinator().map(|node| node.id);
        let is_alive = self.nodes().iter().any(|node| Some(node.id) == coordinator);
        if is_alive && coordinator != Some(self.own_node_id()) {
            Ok(false)
        } else {
            Err(COORDINATOR_NOT_AVAILABLE)
        }
    }

    /// Returns a handle to read and replace a group's saved state. `kind` is `MEMBERS` or `OFFSETS`.
    pub(super) fn state_handle(
        &self,
        kind: &str,
        group: &str,
    ) -> Result<ClientStateHandle, ErrorCode> {
        if !(1..=ID_BYTES_MAX).contains(&group.len()) {
            return Err(INVALID_GROUP_ID);
        }
        self.handle
            .client_states()
            .consumer_state(kind, group)
            .map_err(group_error_code)
    }

    /// Claims the role of the coordinator if it is vacant, and sets the epoch of the request.
    pub(super) async fn begin_coordinator_request(&self) {
        let store = &self.server.shared.store;
        if let Err(error) = store.claim_coordinator().await {
            tracing::debug!(%error, "this broker cannot become the coordinator yet");
        }
        *self.request_epoch.lock() = store.coordinator_epoch();
        self.server
            .coordinator
            .discard_groups_before(store.metadata_term());
    }

    /// Checks that this broker has been the only coordinator since the request began, as far as its metadata shows.
    pub(super) fn check_coordinator(&self) -> Result<CoordinatorEpoch, ErrorCode> {
        let began = *self.request_epoch.lock();
        let store = &self.server.shared.store;
        if began != store.coordinator_epoch() || store.stopping().is_cancelled() {
            return Err(NOT_COORDINATOR);
        }
        began.ok_or(NOT_COORDINATOR)
    }

    /// Calls `action` with a group and the time, if this broker is the coordinator and the client may see the group.
    pub(super) fn with_group<T>(
        &self,
        id: &str,
        action: impl FnOnce(&mut ConsumerGroup, u64) -> Result<T, ErrorCode>,
    ) -> Result<T, ErrorCode> {
        let stored = self
            .handle
            .client_states()
            .get_consumer_state(MEMBERS, id)
            .map_err(group_error_code)?;
        let load = || serde_json::from_str(&stored?.value).ok();
        self.server
            .coordinator
            .with_group(id, || self.check_coordinator(), load, action)
    }

    /// Checks that the coordinator has memory for `bytes` more bytes. If not, the error makes the client retry.
    fn check_capacity(&self, bytes: usize) -> Result<(), ErrorCode> {
        if bytes == 0 {
            return Ok(());
        }

        let principal = self.handle.principal();
        let bytes = bytes as u64;
        let usage = self.server.coordinator.usage(principal.name());
        let quota = principal.check_quota(SharedResource::GroupMembers, usage, bytes);
        if quota.is_err() || usage.used + bytes > usage.limit {
            return Err(COORDINATOR_NOT_AVAILABLE);
        }
        Ok(())
    }

    /// Calls `poll` with a group until it returns a value.
    async fn wait_in_group<T>(
        &self,
        id: &str,
        mut poll: impl FnMut(&mut ConsumerGroup, u64) -> Result<Option<T>, ErrorCode>,
    ) -> Result<T, ErrorCode> {
        loop {
            let changed = self.server.coordinator.changed.notified();
            if let Some(outcome) = self.with_group(id, &mut poll)? {
                return Ok(outcome);
            }
            // The result is ignored, because the group is checked again after both a change and a timeout.
            let _ = timeout(POLL_INTERVAL, changed).await;
        }
    }

    /// Saves a group if it is stable, or deletes it if it has no members. If there is no space for it, the saved group
    /// is deleted too, and the members have to join again when another broker becomes the coordinator.
    async fn save_members(&self, id: &str, stored: &ClientStateHandle) -> Result<(), ErrorCode> {
        let _guard = self.server.shared.lock_state(stored.key()).await;
        // This is read first, so that a former coordinator cannot replace what its successor has saved.
        let old = stored.get();
        let unsaved = self.with_group(id, |group, _| match group.phase {
            _ if group.members.is_empty() => Ok(Some((group.revision, None))),
            _ if group.saved_revision == group.revision => Ok(None),
            GroupPhase::Stable => Ok(Some((group.revision, serde_json::to_string(group).ok()))),
            // The former members stay saved, so that the group's offsets cannot be reset during the rebalance.
            _ => Err(REBALANCE_IN_PROGRESS),
        })?;
        let Some((revision, value)) = unsaved else {
            return Ok(());
        };
        if old.is_none() && value.is_none() {
            return Ok(());
        }

        let new = value.map(|value| ClientState {
            value,
            keep_ms: MEMBERS_TTL_MS,
            ..ClientState::default()
        });
        let is_saved = match stored.replace(old.as_deref(), new).await {
            Err(StoreError::Busy(_) | StoreError::Invalid(_)) if old.is_none() => Ok(true),
            Err(StoreError::Busy(_) | StoreError::Invalid(_)) => {
                stored.replace(old.as_deref(), None).await
            }
            replaced => replaced,
        };
        if !is_saved.map_err(group_error_code)? {
            return Err(NOT_COORDINATOR);
        }

        self.with_group(id, |group, _| {
            group.saved_revision = revision;
            Ok(())
        })
    }

    /// Saves a state again once it has the age `age_ms_max`, or half of its TTL has passed. Otherwise it could expire
    /// while in use, because the consumers of an idle topic commit no offsets.
    async fn renew(&self, stored: &ClientStateHandle, age_ms_max: u64) -> Result<(), StoreError> {
        let needs_renewal = |state: &ClientState| {
            let age_ms = self.now_ms().cast_unsigned().saturating_sub(state.since_ms);
            age_ms >= age_ms_max.min(state.keep_ms / 2)
        };
        if stored.get().is_some_and(|state| needs_renewal(&state)) {
            let _guard = self.server.shared.lock_state(stored.key()).await;
            // The heartbeat of another member may have renewed it in the meantime.
            if let Some(state) = stored.get().filter(|state| needs_renewal(state)) {
                stored.replace(Some(&state), Some((*state).clone())).await?;
            }
        }
        Ok(())
    }
}

pub(super) async fn find_coordinator(
    client: &KafkaClient,
    transactional_id: Option<&str>,
    out: &mut Encoder,
) {
    // Of a transactional producer's requests, only this one has a response that can give the reason for a refusal.
    let allowed = async {
        let Some(id) = transactional_id else {
            return Ok(());
        };
        let transaction = client.handle.transaction(id, &|| true)?;
        transaction
            .check_space()
            .await
            .map_err(|error| match error {
                StoreError::Refused(text) => StoreError::Invalid(text),
                error => error,
            })
    };
    let allowed = allowed.await.map_err(|error| match error {
        // librdkafka repeats the request after any other code, and never shows the reason.
        StoreError::Invalid(text) => {
            KafkaError::new(error::TRANSACTIONAL_ID_AUTHORIZATION_FAILED, text)
        }
        error => TransactionError::from(error).into(),
    });

    let coordinator_node = allowed.and_then(|()| {
        let electing = || {
            KafkaError::new(
                COORDINATOR_NOT_AVAILABLE,
                "the brokers are electing a leader",
            )
        };
        client.coordinator().ok_or_else(electing)
    });
    let (code, text) = error::code_and_message(&coordinator_node);
    out.throttle(1).i16(code).since(1).nullable_string(text);
    match &coordinator_node {
        Ok(node) => out.i32(node.id).string(&node.host).i32(node.port),
        Err(_) => out.i32(-1).string("").i32(-1),
    };
}

/// A guard that removes a new member if its connection ends before it has received its id. Otherwise the member would
/// be assigned partitions that nobody reads.
struct NewMemberGuard<'a> {
    client: &'a KafkaClient,
    identity: Option<MemberIdentity<'a>>,
}

impl Drop for NewMemberGuard<'_> {
    fn drop(&mut self) {
        if let Some(identity) = self.identity {
            let _ = self.client.with_group(identity.group, |group, now| {
                Ok(group.remove(now, |member| member.id == identity.member))
            });
        }
    }
}

/// Handles JoinGroup. Responds when the next generation begins.
pub(super) async fn join(
    client: &KafkaClient,
    client_id: &str,
    join: JoinGroupRequest<'_>,
    out: &mut Encoder,
) {
    let is_new = join.identity.member.is_empty();
    let id = if is_new {
        format!("{client_id:.64}-{:032x}", rand::random::<u128>())
    } else {
        join.identity.member.to_owned()
    };
    let identity = MemberIdentity {
        member: &id,
        ..join.identity
    };

    let mut guard = NewMemberGuard {
        client,
        identity: None,
    };
    let joined = async {
        add_member(client, client_id, &join, &id)?;
        guard.identity = is_new.then_some(identity);
        let respond = |group: &mut ConsumerGroup, now_ms| {
            let index = group.touch(identity, now_ms)?;
            if group.members[index].has_joined {
                return Ok(None);
            }

            out.throttle(2)
                .i16(NONE)
                .i32(group.generation)
                .string(&group.protocol);
            let members = if index == 0 { &group.members[..] } else { &[] };
            out.string(group.leader()).string(&id).count(members.len());
            for member in members {
                out.string(&member.id)
                    .since(5)
                    .nullable_string(member.instance.as_deref());
                out.bytes(member.metadata(&group.protocol).unwrap_or_default());
            }
            Ok(Some(()))
        };
        client.wait_in_group(identity.group, respond).await
    };

    match joined.await {
        Ok(()) => guard.identity = None,
        Err(code) => {
            out.throttle(2).i16(code).i32(-1).string("");
            out.string("").string(join.identity.member).count(0);
        }
    }
}

fn add_member(
    client: &KafkaClient,
    client_id: &str,
    join: &JoinGroupRequest<'_>,
    id: &str,
) -> Result<(), ErrorCode> {
    client.state_handle(MEMBERS, join.identity.group)?;
    if !SESSION_TIMEOUT_MS_RANGE.contains(&join.session_ms) {
        return Err(INVALID_SESSION_TIMEOUT);
    }

    let protocols = join.protocols.clone().take(PROTOCOLS_MAX);
    let member = GroupMember {
        id: id.to_owned(),
        instance: join.identity.instance.map(str::to_owned),
        client_id: client_id.to_owned(),
        host: client.host.clone(),
        account: client.handle.principal().name().to_owned(),
        session_ms: join.session_ms.unsigned_abs().into(),
        rebalance_ms: join
            .rebalance_ms
            .max(*SESSION_TIMEOUT_MS_RANGE.start())
            .unsigned_abs()
            .into(),
        protocols: protocols
            .map(|(name, bytes)| (name.to_owned(), OpaqueBytes(bytes.to_vec())))
            .collect(),
        ..GroupMember::default()
    };

    if member.bytes() > MEMBER_BYTES_MAX {
        return Err(GROUP_MAX_SIZE_REACHED);
    }
    if join.identity.member.is_empty() || member.subscription_bytes() > RESERVED_BYTES {
        client.check_capacity(member.bytes())?;
    }

    client.with_group(join.identity.group, |group, now| {
        group.join(join.identity, join.protocol_type, member, now)
    })
}

/// Handles SyncGroup. Responds when the leader has sent the assignments.
pub(super) async fn sync(
    client: &KafkaClient,
    identity: MemberIdentity<'_>,
    assignments: List<'_, (&str, &[u8])>,
    out: &mut Encoder,
) {
    let synced = async {
        let stored = client.state_handle(MEMBERS, identity.group)?;
        if assignments
            .clone()
            .any(|(_, bytes)| bytes.len() > MEMBER_BYTES_MAX)
        {
            return Err(GROUP_MAX_SIZE_REACHED);
        }

        let excess = assignments
            .clone()
            .map(|(_, bytes)| bytes.len().saturating_sub(RESERVED_BYTES));
        client.check_capacity(excess.sum())?;
        let sync =
            |group: &mut ConsumerGroup, now_ms| group.sync(identity, assignments.clone(), now_ms);
        let assignment = client.wait_in_group(identity.group, sync).await?;

        // No member gets its partitions before the group is saved. The next coordinator would otherwise load an earlier
        // generation, and accept the commits of these partitions' former owners.
        client.save_members(identity.group, &stored).await?;
        Ok(assignment)
    };
    match synced.await {
        Ok(assignment) => out.throttle(1).i16(NONE).bytes(&assignment),
        Err(code) => out.throttle(1).i16(code).bytes(&[]),
    };
}

pub(super) async fn heartbeat(
    client: &KafkaClient,
    identity: MemberIdentity<'_>,
    out: &mut Encoder,
) {
    let result = async {
        let members = client.state_handle(MEMBERS, identity.group)?;
        let offsets = client.state_handle(OFFSETS, identity.group)?;
        let (result, session_ms) = client.with_group(identity.group, |group, now_ms| {
            let result = group.heartbeat(identity, now_ms);
            let session_ms = group.members.iter().map(|member| member.session_ms).max();
            Ok((result, session_ms.unwrap_or_default()))
        })?;
        if matches!(result, Ok(()) | Err(REBALANCE_IN_PROGRESS)) {
            // A failure is ignored, because the next heartbeat tries again.
            let _ = client
                .renew(&members, kafka_members_renewal_ms(session_ms))
                .await;
            let _ = client.renew(&offsets, u64::MAX).await;
        }
        result
    };
    let code = result.await.err().unwrap_or(NONE);
    out.throttle(1).i16(code);
}

pub(super) async fn leave(
    client: &KafkaClient,
    group: &str,
    members: List<'_, LeavingMember<'_>>,
    out: &mut Encoder,
) {
    let result = async {
        let stored = client.state_handle(MEMBERS, group)?;
        let codes = client.with_group(group, |group, now_ms| {
            let codes = members
                .clone()
                .map(|leaving| remove_member(group, leaving, now_ms));
            Ok(codes.collect::<Vec<_>>())
        })?;

        // A failure is ignored, because a saved member that has left expires at the next coordinator.
        let _ = client.save_members(group, &stored).await;
        Ok(codes)
    };

    let (code, codes) = match result.await {
        Ok(codes) => (NONE, codes),
        Err(code) => (code, Vec::new()),
    };
    if out.version < 3 {
        out.throttle(1).i16(codes.first().copied().unwrap_or(code));
        return;
    }

    out.throttle(1).i16(code).count(codes.len());
    for (LeavingMember { id, instance }, code) in members.zip(codes) {
        out.string(id).nullable_string(instance).i16(code);
    }
}

/// Removes a member by its id or, if the request has none, by its instance id. Returns the code for the response.
fn remove_member(group: &mut ConsumerGroup, leaving: LeavingMember<'_>, now_ms: u64) -> ErrorCode {
    let LeavingMember { id, instance } = leaving;
    let is_leaving = |member: &GroupMember| match id {
        "" => instance.is_some() && member.instance.as_deref() == instance,
        id => member.id == id,
    };
    if group.remove(now_ms, is_leaving) {
        NONE
    } else {
        UNKNOWN_MEMBER_ID
    }
}

/// Handles ListGroups. Clients query every broker, so only the coordinator lists any.
pub(super) fn list(client: &KafkaClient, filter: GroupFilter<'_>, out: &mut Encoder) {
    let is_listing = client.lists_for_coordinator();
    let mut ids = BTreeSet::new();
    if is_listing == Ok(true) && accepts(&filter.types, GROUP_TYPE) {
        for kind in [MEMBERS, OFFSETS] {
            ids.extend(
                client
                    .handle
                    .client_states()
                    .consumers_with_state(kind)
                    .unwrap_or_default(),
            );
        }
    }

    let accepted_states: Vec<_> = GROUP_STATES
        .into_iter()
        .filter(|state| accepts(&filter.states, state))
        .collect();
    let mut groups = Vec::new();
    for id in ids {
        let described = client.with_group(&id, |group, _| {
            Ok((protocol_type(group).to_owned(), state_name(group)))
        });
        let (kind, state) = described.unwrap_or((String::new(), GROUP_STATES[0]));
        if accepted_states.contains(&state) {
            groups.push((id, kind, state));
        }
    }

    out.throttle(1)
        .i16(is_listing.err().unwrap_or(NONE))
        .count(groups.len());
    for (id, kind, state) in groups {
        out.string(&id)
            .string(&kind)
            .since(4)
            .string(state)
            .since(5)
            .string(GROUP_TYPE)
            .tagged_fields();
    }
    out.tagged_fields();
}

/// Whether a filter of ListGroups accepts a name.
fn accepts(filter: &Option<List<'_, &str>>, name: &str) -> bool {
    filter.clone().is_none_or(|mut names| {
        names.len() == 0 || names.any(|listed| listed.eq_ignore_ascii_case(name))
    })
}

/// Returns Kafka's name for the state of a group that exists.
fn state_name(group: &ConsumerGroup) -> &'static str {
    let [empty, stable, joining, syncing] = GROUP_STATES;
    match group.phase {
        _ if group.members.is_empty() => empty,
        GroupPhase::Stable => stable,
        GroupPhase::Joining { .. } => joining,
        GroupPhase::Syncing { .. } => syncing,
    }
}

fn protocol_type(group: &ConsumerGroup) -> &str {
    if group.members.is_empty() {
        "consumer"
    } else {
        &group.protocol_type
    }
}

pub(super) fn describe(client: &KafkaClient, ids: List<'_, &str>, out: &mut Encoder) {
    out.throttle(1).count(ids.len());
    for id in ids {
        let has_offsets = client
            .handle
            .client_states()
            .get_consumer_state(OFFSETS, id)
            .is_ok_and(|state| state.is_some());
        let described = client.with_group(id, |group, _| {
            let state = if group.members.is_empty() && !has_offsets {
                "Dead"
            } else {
                state_name(group)
            };
            out.i16(NONE)
                .string(id)
                .string(state)
                .string(protocol_type(group));
            out.string(&group.protocol).count(group.members.len());

            for member in &group.members {
                out.string(&member.id)
                    .since(4)
                    .nullable_string(member.instance.as_deref());
                out.string(&member.client_id).string(&member.host);
                out.bytes(member.metadata(&group.protocol).unwrap_or_default());
                out.bytes(&member.assignment.0);
            }
            Ok(())
        });

        if let Err(code) = described {
            out.i16(code)
                .string(id)
                .string("")
                .string("")
                .string("")
                .count(0);
        }
        out.since(3).i32(OPERATIONS_OMITTED);
    }
}

pub(super) async fn delete(client: &KafkaClient, ids: List<'_, &str>, out: &mut Encoder) {
    out.throttle(0).count(ids.len());
    for id in ids {
        let deleted = async {
            let members = client.state_handle(MEMBERS, id)?;
            let offsets = client.state_handle(OFFSETS, id)?;
            if client.with_group(id, |group, _| Ok(!group.members.is_empty()))?
                || client.handle.transactions().has_pending_offsets(id)
            {
                return Err(NON_EMPTY_GROUP);
            }

            let had_members = members.get().is_some();
            client.save_members(id, &members).await?;
            let _guard = client.server.shared.lock_state(offsets.key()).await;
            let Some(old) = offsets.get() else {
                return if had_members {
                    Ok(())
                } else {
                    Err(GROUP_ID_NOT_FOUND)
                };
            };

            let is_deleted = offsets
                .replace(Some(&old), None)
                .await
                .map_err(group_error_code)?;
            if is_deleted {
                Ok(())
            } else {
                Err(NOT_COORDINATOR)
            }
        };

        let code = deleted.await.err().unwrap_or(NONE);
        if code == NONE {
            client.handle.audit(&format!("delete the Kafka group {id}"));
        }
        out.string(id).i16(code);
    }
}
