//! Metadata: which topics exist, and which partitions they have.
//!
//! Kafka numbers the partitions of a topic from 0. Such a number is an index into [`TopicLayout::partitions`].
//!
//! Only Metadata and CreateTopics create a topic. All other requests refuse an unknown one, so that the producers of a
//! deleted topic do not write to the stream `default`. This broker catches up before it reports a topic or a partition
//! as unknown, because another broker may have just created it.

use std::collections::{BTreeMap, BTreeSet};

use aklight_auth::{Acl, Permission};
use aklight_common::{PartitionId, Pattern, Topic};
use aklight_protocol::api::NewStream;
use aklight_store::reading::ReadScope;
use aklight_store::{ChangeMode, StoreError, TopicLayout};
use futures_util::future::join_all;
use tokio::task::consume_budget;

use super::codec::request::TopicList;
use super::codec::wire::{Encoder, List};
use super::error::{
    ErrorCode, KafkaError, LEADER_NOT_AVAILABLE, NONE, POLICY_VIOLATION,
    TOPIC_AUTHORIZATION_FAILED, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::server::{KafkaClient, node_id};
use super::topic_names::{NAME_BYTES_MAX, to_kafka_name, to_pattern};

/// Kafka's value for the field `authorized_operations` when the broker has not computed it.
pub(super) const OPERATIONS_OMITTED: i32 = i32::MIN;

/// The number of topics that one request creates or deletes at a time. Each change mostly waits for elections and for
/// other brokers.
pub(super) const CONCURRENT_CHANGES_MAX: usize = 16;

/// Topics with these prefixes always exist. A stream for each of thousands of metrics would be too expensive, and no
/// stream can claim a topic that begins with `$`.
const IMPLICIT_PREFIXES: [&str; 2] = ["metrics/", "$"];

/// A partition that a request names.
pub(super) struct TopicPartition {
    pub(super) pattern: Pattern,
    pub(super) id: PartitionId,
    /// Whether the partition holds no other topic.
    pub(super) is_exclusive: bool,
    /// Whether the partition's stream was deleted. A pattern keeps such a partition, as an empty one.
    pub(super) is_deleted: bool,
    pub(super) uses_log_append_time: bool,
}

/// Whether a topic or pattern exists, by this broker's metadata.
pub(super) fn exists(client: &KafkaClient, pattern: &Pattern) -> bool {
    pattern.as_literal().is_none_or(|topic| {
        IMPLICIT_PREFIXES
            .iter()
            .any(|prefix| topic.starts_with(*prefix))
            || client.handle.topics().is_known(topic)
    })
}

/// Returns the layout of a topic or pattern that exists, by this broker's metadata.
pub(super) fn layout(client: &KafkaClient, pattern: &Pattern) -> Result<TopicLayout, KafkaError> {
    // In the other order, a topic that is deleted between the two steps would get the layout of `default`.
    let layout = client.handle.topics().layout(pattern);
    if !exists(client, pattern) {
        let text = format!("there is no topic {pattern}: create it first");
        return Err(KafkaError::new(UNKNOWN_TOPIC_OR_PARTITION, text));
    }
    Ok(layout)
}

/// Returns the id of the partition that has the number `index`.
pub(super) fn partition_at(layout: &TopicLayout, index: i32) -> Result<PartitionId, KafkaError> {
    let id = usize::try_from(index)
        .ok()
        .and_then(|index| layout.partitions.get(index));
    id.copied().ok_or_else(|| {
        let text = format!(
            "the topic has {} partitions, counted from 0",
            layout.partitions.len()
        );
        KafkaError::new(UNKNOWN_TOPIC_OR_PARTITION, text)
    })
}

/// Waits until this broker knows all topics and partitions that any broker knows.
pub(super) async fn refresh(client: &KafkaClient) -> Result<(), KafkaError> {
    // Without a pattern, the scope is the metadata and the stream `default`. Only these decide whether a topic exists.
    Ok(Box::pin(client.handle.strict_read_barrier(ReadScope::Patterns(&[]))).await?)
}

/// Looks up the partitions of a request that needs the permission to read. Returns a result for each, in their order.
pub(super) async fn readable_partitions<T>(
    client: &KafkaClient,
    topics: TopicList<'_, T>,
    index_of: fn(T) -> i32,
) -> Vec<Result<TopicPartition, ErrorCode>> {
    let mut resolved: Vec<Result<TopicPartition, ErrorCode>> = Vec::new();
    let mut refreshed: Option<Result<(), ErrorCode>> = None;
    for (name, requested) in topics {
        let pattern = authorize_read(client, name);
        let first = resolved.len();
        resolved.extend(look_up(client, &pattern, requested.clone().map(index_of)));
        if resolved[first..]
            .iter()
            .any(|result| matches!(result, Err(UNKNOWN_TOPIC_OR_PARTITION)))
        {
            if refreshed.is_none() {
                refreshed = Some(refresh(client).await.map_err(|error| error.code));
            }
            let pattern = refreshed.unwrap_or(Ok(())).and(pattern);
            resolved.truncate(first);
            resolved.extend(look_up(client, &pattern, requested.map(index_of)));
        }
        consume_budget().await;
    }
    resolved
}

fn look_up(
    client: &KafkaClient,
    pattern: &Result<Pattern, ErrorCode>,
    indexes: impl Iterator<Item = i32>,
) -> Vec<Result<TopicPartition, ErrorCode>> {
    let topic = pattern.clone().and_then(|pattern| {
        layout(client, &pattern)
            .map(|layout| (pattern, layout))
            .map_err(|error| error.code)
    });
    indexes
        .map(|index| {
            let (pattern, layout) = topic.as_ref().map_err(|code| *code)?;
            topic_partition(client, pattern, layout, index)
        })
        .collect()
}

fn topic_partition(
    client: &KafkaClient,
    pattern: &Pattern,
    layout: &TopicLayout,
    index: i32,
) -> Result<TopicPartition, ErrorCode> {
    let id = partition_at(layout, index).map_err(|error| error.code)?;
    Ok(TopicPartition {
        pattern: pattern.clone(),
        id,
        is_exclusive: layout.is_exclusive,
        is_deleted: layout.stream.is_none() && client.handle.topics().is_deleted_partition(id),
        uses_log_append_time: layout.uses_log_append_time,
    })
}

/// Checks that a name is valid, and that the client may read it.
pub(super) fn authorize_read(client: &KafkaClient, name: &str) -> Result<Pattern, ErrorCode> {
    let check = |pattern: Pattern| {
        client
            .handle
            .authorize_read(std::slice::from_ref(&pattern))?;
        Ok(pattern)
    };
    to_pattern(name).and_then(check).map_err(|error| error.code)
}

/// Checks that a name is valid, and that the client may read or write it.
pub(super) fn authorize_use(client: &KafkaClient, name: &str) -> Result<Pattern, KafkaError> {
    let pattern = to_pattern(name)?;
    let allows = |permissions: &Acl| {
        pattern
            .as_literal()
            .is_some_and(|topic| permissions.can_write(topic.as_bytes()))
            || !permissions.readable(&pattern).is_empty()
    };

    // The error names both permissions, because the request does not show whether the client is a producer or a
    // consumer.
    let required = format!("read {pattern}' or 'write {pattern}");
    let checked =
        client
            .handle
            .principal()
            .authorize(format_args!("use {pattern}"), required, allows);
    checked.map_err(StoreError::from)?;
    Ok(pattern)
}

/// Returns the number of partitions of a new topic whose creator names none.
pub(super) fn default_partitions(client: &KafkaClient) -> u32 {
    client.server.shared.store.default_partitions() as u32
}

/// Returns the topics that the client may read, with their names. A name that is too long for Kafka is omitted, because
/// sarama 1.22 discards the whole list if one topic has an error.
async fn list_topics(client: &KafkaClient) -> Vec<(String, Result<Pattern, ErrorCode>)> {
    if !client
        .handle
        .principal()
        .acl()
        .is_ok_and(|acl| acl.has_any(Permission::Read))
    {
        return Vec::new();
    }

    let topics = client
        .handle
        .topics()
        .list(&Pattern::all())
        .await
        .unwrap_or_default();
    topics
        .keys()
        .filter_map(|topic| Some((to_kafka_name(topic), Ok(Pattern::new(topic).ok()?))))
        .filter(|(name, _)| name.len() <= NAME_BYTES_MAX)
        .collect()
}

/// Returns the topics that a request names. Creates the missing ones if `auto_create` is set.
async fn find_topics(
    client: &KafkaClient,
    names: List<'_, &str>,
    auto_create: bool,
) -> Vec<(String, Result<Pattern, ErrorCode>)> {
    let mut topics = Vec::new();
    let mut missing = BTreeSet::new();
    for name in names {
        let pattern = authorize_use(client, name).map_err(|error| error.code);
        if let Ok(pattern) = &pattern
            && !exists(client, pattern)
        {
            missing.insert(pattern.clone());
        }
        topics.push((name.to_owned(), pattern));
    }

    if !missing.is_empty() {
        let codes = resolve_missing(client, missing, auto_create).await;
        for (_, topic) in &mut topics {
            if let Ok(pattern) = topic
                && let Some(&code) = codes.get(&*pattern)
                && code != NONE
            {
                *topic = Err(code);
            }
        }
    }
    topics
}

/// Returns the error codes of the topics that this broker did not know. If more topics are to be created than are
/// created at a time, the rest get `LEADER_NOT_AVAILABLE`, after which clients repeat the request.
async fn resolve_missing(
    client: &KafkaClient,
    missing: BTreeSet<Pattern>,
    auto_create: bool,
) -> BTreeMap<Pattern, ErrorCode> {
    let is_current = refresh(client).await.is_ok();
    let acl = if auto_create {
        client.handle.principal().acl().ok()
    } else {
        None
    };

    let mut codes = BTreeMap::new();
    let mut creations = Vec::new();
    for pattern in missing
        .into_iter()
        .filter(|pattern| !exists(client, pattern))
    {
        let may_create = acl
            .as_ref()
            .is_some_and(|acl| acl.can_write(pattern.as_str().as_bytes()));
        if is_current && may_create && creations.len() < CONCURRENT_CHANGES_MAX {
            creations.push(create_with_defaults(client, pattern));
            continue;
        }

        let code = if is_current && !may_create {
            UNKNOWN_TOPIC_OR_PARTITION
        } else {
            LEADER_NOT_AVAILABLE
        };
        codes.insert(pattern, code);
    }

    let created = join_all(creations).await;
    codes.extend(created);
    codes
}

async fn create_with_defaults(client: &KafkaClient, pattern: Pattern) -> (Pattern, ErrorCode) {
    let Ok(topic) = Topic::new(pattern.as_str()) else {
        return (pattern, UNKNOWN_TOPIC_OR_PARTITION);
    };
    let stream = NewStream {
        partitions: Some(default_partitions(client)),
        ..NewStream::default()
    };
    let created = Box::pin(
        client
            .handle
            .topics()
            .create(&topic, stream, ChangeMode::Apply),
    )
    .await;
    let Err(error) = created else {
        return (pattern, NONE);
    };

    // The response has no field for the reason.
    tracing::debug!(%error, %topic, "a topic is not created");
    let code = match error {
        StoreError::Refused(_) | StoreError::Invalid(_) => POLICY_VIOLATION,
        StoreError::Denied(_) | StoreError::Forbidden(_) => TOPIC_AUTHORIZATION_FAILED,
        _ => LEADER_NOT_AVAILABLE,
    };
    (pattern, code)
}

/// Handles Metadata. `auto_create` is set if the client wants missing topics to be created.
pub(super) async fn metadata(
    client: &KafkaClient,
    names: Option<List<'_, &str>>,
    auto_create: bool,
    out: &mut Encoder,
) {
    let topics = match names {
        Some(names) => find_topics(client, names, auto_create).await,
        None => list_topics(client).await,
    };
    let nodes = client.nodes();
    let listed = client.listed_nodes();
    let own_id = client.own_node_id();
    out.throttle(3).count(listed.len());
    for node in &listed {
        out.i32(node.id)
            .string(&node.host)
            .i32(node.port)
            .since(1)
            .nullable_string(None);
    }

    out.since(2)
        .string(&client.server.shared.store.cluster_name());
    out.since(1)
        .i32(client.coordinator().map_or(own_id, |node| node.id));
    out.count(topics.len());

    let mut leaders = BTreeMap::new();
    let is_alive = |id: &i32| nodes.iter().any(|node| node.id == *id);
    for (name, topic) in topics {
        let ids = match &topic {
            Ok(pattern) if !out.is_full() => client.handle.topics().layout(pattern).partitions,
            _ => Vec::new(),
        };
        out.i16(topic.err().unwrap_or(NONE))
            .string(&name)
            .since(1)
            .i8(0)
            .count(ids.len());

        for (index, id) in (0..).zip(ids) {
            let (leader, replicas) = &*leaders.entry(id).or_insert_with(|| {
                let replicas: Vec<_> = match client.handle.partitions().replicas_of(id) {
                    Some(brokers) => brokers.into_iter().map(node_id).collect(),
                    None => nodes.iter().map(|node| node.id).collect(),
                };

                // Any replica is named if the leader is unknown or unreachable, because each accepts all requests.
                let leader = client
                    .handle
                    .partitions()
                    .get(id)
                    .and_then(|partition| partition.leader)
                    .map(node_id);
                let leader = leader
                    .into_iter()
                    .chain([own_id])
                    .chain(replicas.iter().copied())
                    .find(|id| replicas.contains(id) && is_alive(id));
                (leader, replicas)
            });

            let code = if leader.is_some() {
                NONE
            } else {
                LEADER_NOT_AVAILABLE
            };
            out.i16(code);
            out.i32(index).i32(leader.unwrap_or(-1)).since(7).i32(-1);

            let (in_sync, offline): (Vec<_>, Vec<_>) = replicas.iter().copied().partition(is_alive);
            for (since, ids) in [(0, replicas), (0, &in_sync), (5, &offline)] {
                out.since(since).count(ids.len());
                for id in ids {
                    out.since(since).i32(*id);
                }
            }
        }
        out.since(8).i32(OPERATIONS_OMITTED);
        consume_budget().await;
    }
    out.since(8).i32(OPERATIONS_OMITTED);
}
