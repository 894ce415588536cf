//! OffsetCommit and OffsetFetch. All offsets of a group are one saved state in the metadata, so they survive the loss
//! of any broker. A commit may move an offset backwards.
//!
//! An offset is stored under the id of its partition, which is never reused. It is void once that partition no longer
//! belongs to the topic. So a topic that is deleted and created again has no offsets. The store reads and resets
//! the saved form too (`aklight_store::client_formats`).

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::{PartitionId, Pattern};
use aklight_store::ClientStateHandle;
use aklight_store::account_semaphore::AccountPermit;
use aklight_store::{ClientState, CommittedOffset, run_blocking};

use super::codec::request::{MemberIdentity, OffsetCommitPartition, TopicList};
use super::codec::wire::Encoder;
use super::error::{
    self, COORDINATOR_NOT_AVAILABLE, ErrorCode, GROUP_ID_NOT_FOUND, GROUP_SUBSCRIBED_TO_TOPIC,
    NON_EMPTY_GROUP, NONE, NOT_COORDINATOR, NOT_LEADER_OR_FOLLOWER, OFFSET_METADATA_TOO_LARGE,
    UNSTABLE_OFFSET_COMMIT,
};
use super::groups::OFFSETS;
use super::server::{KafkaClient, LARGE_BYTES};
use super::topic_names::to_kafka_name;
use super::topics::{TopicPartition, authorize_read, readable_partitions};

/// The maximum length of the metadata that a client commits with an offset, in bytes. Kafka's default is the same.
const METADATA_BYTES_MAX: usize = 4096;

/// The committed offsets of a group. Maps a topic or pattern, and then a partition, to the offset and its metadata.
type GroupOffsets<P> = BTreeMap<String, BTreeMap<P, CommittedOffset>>;

/// The numbers of some partitions, by their topic or pattern.
type PartitionsByTopic = BTreeMap<String, BTreeSet<i32>>;

/// Returns the saved offsets that are not void. `key` gets the number and the id of a partition, and returns its key.
fn parse_offsets<P: Ord>(
    client: &KafkaClient,
    state: Option<&ClientState>,
    key: fn(i32, u32) -> P,
) -> GroupOffsets<P> {
    let saved: GroupOffsets<u32> = state
        .and_then(|state| serde_json::from_str(&state.value).ok())
        .unwrap_or_default();
    let mut offsets = GroupOffsets::new();
    for (topic, committed) in saved {
        let Ok(pattern) = Pattern::new(&topic) else {
            continue;
        };
        let ids = client.handle.topics().layout(&pattern).partitions;
        let mut valid = BTreeMap::new();
        for (id, CommittedOffset { offset, metadata }) in committed {
            let Ok(index) = ids.binary_search(&PartitionId(id)) else {
                continue;
            };
            // A deleted partition of a pattern ends at 0. Its former offset would show as a negative lag.
            let offset = if client.handle.topics().is_deleted_partition(ids[index]) {
                0
            } else {
                offset
            };
            valid.insert(key(index as i32, id), CommittedOffset { offset, metadata });
        }

        if !valid.is_empty() {
            offsets.insert(topic, valid);
        }
    }
    offsets
}

/// Waits for a permit if a group has many offsets. Even a request of a few bytes then has to parse all of them.
async fn permit_for(client: &KafkaClient, state: Option<&ClientState>) -> Option<AccountPermit> {
    if state?.value.len() <= LARGE_BYTES {
        return None;
    }
    let account = client.handle.principal().name();
    Some(client.server.large_groups.acquire(account).await)
}

/// Runs `work`, as a blocking operation if it needed a permit.
fn run_with_permit<T>(permit: Option<&AccountPermit>, work: impl FnOnce() -> T) -> T {
    if permit.is_some() {
        run_blocking(work)
    } else {
        work()
    }
}

pub(super) async fn commit(
    client: &KafkaClient,
    identity: MemberIdentity<'_>,
    topics: TopicList<'_, OffsetCommitPartition<'_>>,
    out: &mut Encoder,
) {
    let (new, codes) = resolve_commit(client, topics.clone()).await;
    let failure = save_offsets(client, identity, new).await.err();
    put_commit_codes(topics, codes, failure, out.throttle(3));
}

/// Returns the offsets of a request that can be committed, and the error code of each of its partitions.
pub(super) async fn resolve_commit(
    client: &KafkaClient,
    topics: TopicList<'_, OffsetCommitPartition<'_>>,
) -> (GroupOffsets<u32>, Vec<ErrorCode>) {
    let mut new = GroupOffsets::<u32>::new();
    let mut codes = Vec::new();
    let resolved = readable_partitions(client, topics.clone(), |partition| partition.index).await;
    for (requested, resolved) in topics.flat_map(|(_, partitions)| partitions).zip(resolved) {
        codes.push(match resolved {
            // This is the code after which clients repeat a commit.
            Err(NOT_LEADER_OR_FOLLOWER) => COORDINATOR_NOT_AVAILABLE,
            Err(code) => code,
            Ok(_) if requested.metadata.len() > METADATA_BYTES_MAX => OFFSET_METADATA_TOO_LARGE,
            Ok(TopicPartition { pattern, id, .. }) => {
                let committed = new.entry(pattern.to_string()).or_default();
                committed.insert(
                    id.0,
                    CommittedOffset {
                        offset: requested.offset,
                        metadata: requested.metadata.to_owned(),
                    },
                );
                NONE
            }
        });
    }
    (new, codes)
}

/// Writes the code of each partition of a commit, or `failure` for all of them.
pub(super) fn put_commit_codes(
    topics: TopicList<'_, OffsetCommitPartition<'_>>,
    codes: Vec<ErrorCode>,
    failure: Option<ErrorCode>,
    out: &mut Encoder,
) {
    let mut codes = codes.into_iter();
    out.count(topics.len());
    for (name, offsets) in topics {
        out.string(name).count(offsets.len());
        for (partition, code) in offsets.zip(&mut codes) {
            out.i32(partition.index)
                .i16(failure.unwrap_or(code))
                .tagged_fields();
        }
        out.tagged_fields();
    }
    out.tagged_fields();
}

async fn save_offsets(
    client: &KafkaClient,
    identity: MemberIdentity<'_>,
    new: GroupOffsets<u32>,
) -> Result<(), ErrorCode> {
    let saved = client.state_handle(OFFSETS, identity.group)?;
    let _guard = client.server.shared.lock_state(saved.key()).await;
    client.with_group(identity.group, |group, now_ms| {
        group.check_commit(identity, now_ms)
    })?;
    if new.is_empty() {
        return Ok(());
    }

    client
        .handle
        .transactions()
        .supersede_pending_offsets(identity.group, &new)
        .await
        .map_err(error::group_error_code)?;

    change_offsets(client, &saved, |offsets| {
        for (topic, partitions) in new {
            offsets.entry(topic).or_default().extend(partitions);
        }
    })
    .await
}

/// Changes the saved offsets of a group. The caller holds their lock.
async fn change_offsets(
    client: &KafkaClient,
    saved: &ClientStateHandle,
    change: impl FnOnce(&mut GroupOffsets<u32>),
) -> Result<(), ErrorCode> {
    let old = saved.get();
    let permit = permit_for(client, old.as_deref()).await;
    let value = run_with_permit(permit.as_ref(), || {
        let mut offsets = parse_offsets(client, old.as_deref(), |_, id| id);
        change(&mut offsets);
        serde_json::to_string(&offsets).unwrap_or_default()
    });
    let new = ClientState {
        value,
        keep_ms: client.handle.client_states().offsets_ttl_ms(),
        ..ClientState::default()
    };
    match saved.replace(old.as_deref(), Some(new)).await {
        Ok(true) => Ok(()),
        // The saved offsets have changed since they were read. Only another coordinator can have done that.
        Ok(false) => Err(NOT_COORDINATOR),
        Err(error) => Err(error::group_error_code(error)),
    }
}

/// Handles OffsetDelete. The offsets in a topic that a member subscribes to are kept.
pub(super) async fn delete(
    client: &KafkaClient,
    group: &str,
    topics: TopicList<'_, i32>,
    out: &mut Encoder,
) {
    let result = delete_offsets(client, group, topics.clone()).await;
    out.i16(result.as_ref().err().copied().unwrap_or(NONE))
        .throttle(0);
    let Ok(codes) = result else {
        out.count(0);
        return;
    };

    client
        .handle
        .audit(&format!("delete offsets of the Kafka group {group}"));
    let mut codes = codes.into_iter();
    out.count(topics.len());
    for (name, indexes) in topics {
        out.string(name).count(indexes.len());
        for (index, code) in indexes.zip(&mut codes) {
            out.i32(index).i16(code);
        }
    }
}

/// Returns the error code of each partition.
async fn delete_offsets(
    client: &KafkaClient,
    group: &str,
    topics: TopicList<'_, i32>,
) -> Result<Vec<ErrorCode>, ErrorCode> {
    let saved = client.state_handle(OFFSETS, group)?;
    let resolved = readable_partitions(client, topics.clone(), |index| index).await;
    let _guard = client.server.shared.lock_state(saved.key()).await;

    let subscribed = client.with_group(group, |group, _| {
        group.subscribed_topics().ok_or(NON_EMPTY_GROUP)
    })?;
    if client.handle.transactions().has_pending_offsets(group) {
        return Err(NON_EMPTY_GROUP);
    }
    if saved.get().is_none() && subscribed.is_empty() {
        return Err(GROUP_ID_NOT_FOUND);
    }

    let names = topics.flat_map(|(name, indexes)| indexes.map(move |_| name));
    let mut deleted = Vec::new();
    let mut codes = Vec::new();
    for (name, resolved) in names.zip(resolved) {
        codes.push(match resolved {
            Err(code) => code,
            Ok(_) if subscribed.contains(name) => GROUP_SUBSCRIBED_TO_TOPIC,
            Ok(partition) => {
                deleted.push(partition);
                NONE
            }
        });
    }

    if saved.get().is_some() && !deleted.is_empty() {
        change_offsets(client, &saved, |offsets| {
            for TopicPartition { pattern, id, .. } in &deleted {
                if let Some(committed) = offsets.get_mut(pattern.as_str()) {
                    committed.remove(&id.0);
                }
            }
            offsets.retain(|_, committed| !committed.is_empty());
        })
        .await?;
    }
    Ok(codes)
}

/// Handles OffsetFetch. Without a list of topics, it returns all offsets in topics that the client may read. With
/// `requires_stable`, an offset that a transaction may still change gets an error, after which clients repeat the
/// request.
pub(super) async fn fetch(
    client: &KafkaClient,
    group: &str,
    topics: Option<TopicList<'_, i32>>,
    requires_stable: bool,
    out: &mut Encoder,
) {
    let refreshed = client.handle.client_states().refresh().await;
    // In the other order, a transaction that commits in between would be missed by both reads.
    let unstable = if requires_stable {
        unstable_partitions(client, group)
    } else {
        PartitionsByTopic::new()
    };
    let state = refreshed.and_then(|()| {
        client
            .handle
            .client_states()
            .get_consumer_state(OFFSETS, group)
    });
    let state = state.map_err(error::group_error_code);
    let failure = state.as_ref().err().copied();
    let state = state.unwrap_or_default();
    let permit = permit_for(client, state.as_deref()).await;
    run_with_permit(permit.as_ref(), || {
        let offsets = parse_offsets(client, state.as_deref(), |index, _| index);
        put_offsets(client, &offsets, &unstable, topics, failure, out);
    });
}

/// Returns the partitions in which the offset of a group is not stable.
fn unstable_partitions(client: &KafkaClient, group: &str) -> PartitionsByTopic {
    let mut unstable = PartitionsByTopic::new();
    for (topic, id) in client.handle.transactions().unstable_offsets(group) {
        let Ok(pattern) = Pattern::new(&topic) else {
            continue;
        };
        let ids = client.handle.topics().layout(&pattern).partitions;
        if let Ok(index) = ids.binary_search(&id) {
            unstable.entry(topic).or_default().insert(index as i32);
        }
    }
    unstable
}

fn put_offsets(
    client: &KafkaClient,
    offsets: &GroupOffsets<i32>,
    unstable: &PartitionsByTopic,
    topics: Option<TopicList<'_, i32>>,
    failure: Option<ErrorCode>,
    out: &mut Encoder,
) {
    out.throttle(3);
    if let Some(topics) = topics {
        out.count(topics.len());
        for (name, partitions) in topics {
            let pattern = authorize_read(client, name);
            let topic = match (failure, &pattern) {
                (Some(code), _) | (None, &Err(code)) => Err(code),
                (None, Ok(pattern)) => Ok(pattern.as_str()),
            };
            out.string(name).count(partitions.len());
            for index in partitions {
                put_partition_offset(offsets, unstable, topic, index, out);
            }
            out.tagged_fields();
        }
    } else {
        let acl = client.handle.principal().acl().ok();
        let may_read = |topic: &str| match (&acl, Pattern::new(topic)) {
            (Some(acl), Ok(pattern)) => !acl.readable(&pattern).is_empty(),
            _ => false,
        };
        let authorized_offsets: Vec<_> = offsets
            .iter()
            .filter(|(topic, _)| may_read(topic))
            .collect();
        out.count(authorized_offsets.len());
        for (topic, partitions) in authorized_offsets {
            out.string(&to_kafka_name(topic)).count(partitions.len());
            for index in partitions.keys() {
                put_partition_offset(offsets, unstable, Ok(topic.as_str()), *index, out);
            }
            out.tagged_fields();
        }
    }
    out.since(2).i16(failure.unwrap_or(NONE)).tagged_fields();
}

/// Writes the part of an OffsetFetch response for one partition.
fn put_partition_offset(
    offsets: &GroupOffsets<i32>,
    unstable: &PartitionsByTopic,
    topic: Result<&str, ErrorCode>,
    index: i32,
    out: &mut Encoder,
) {
    let lookup = topic.and_then(|topic| {
        if unstable
            .get(topic)
            .is_some_and(|partitions| partitions.contains(&index))
        {
            return Err(UNSTABLE_OFFSET_COMMIT);
        }
        Ok(offsets
            .get(topic)
            .and_then(|partitions| partitions.get(&index)))
    });
    let (offset, metadata) = match lookup {
        Ok(Some(committed)) => (committed.offset, committed.metadata.as_str()),
        _ => (-1, ""),
    };

    out.i32(index).i64(offset).since(5).i32(-1).string(metadata);
    out.i16(lookup.err().unwrap_or(NONE)).tagged_fields();
}
