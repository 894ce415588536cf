//! Metadata, CreateTopics, DeleteTopics and DescribeConfigs.
//!
//! Every valid name is a topic with all partitions of the cluster, whether or not it has records. Only the list of all
//! topics shows which ones exist.

use aklight_auth::{Acl, Permission};
use aklight_common::limits::LINE_BYTES_MAX;
use aklight_common::{Pattern, Topic};
use aklight_store::StoreError;

use super::codec::request::ConfigResource;
use super::codec::wire::{Encoder, List};
use super::error::{
    self, INVALID_TOPIC, KafkaError, NONE, TOPIC_ALREADY_EXISTS, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::server::{KafkaClient, node_id};
use super::topic_names::{NAME_BYTES_MAX, to_kafka_name, to_pattern};

/// Kafka's value for the field `authorized_operations` when the broker has not computed it.
pub(super) const OPERATIONS_OMITTED: i32 = i32::MIN;

/// Kafka's `resource_type` for a topic, in DescribeConfigs.
const RESOURCE_TOPIC: i8 = 2;

/// Kafka's `config_source` for a setting that has its default value.
const DEFAULT_CONFIG: i8 = 5;

/// Checks that a name is valid, and that the client may read or write it.
fn check_authorized(client: &KafkaClient, name: &str) -> Result<(), KafkaError> {
    let pattern = to_pattern(name)?;
    let allows = |permissions: &Acl| {
        pattern.as_literal().is_some_and(|topic| permissions.can_write(topic.as_bytes()))
            || !permissions.readable(&pattern).is_empty()
    };
    // The error names both permissions, because the request does not show whether the client is a producer or a
    // consumer.
    let required = format_args!("read {pattern}' or 'write {pattern}");
    let checked =
        client.handle.principal().authorize(format_args!("use {pattern}"), required, allows);
    Ok(checked.map(drop).map_err(StoreError::from)?)
}

/// Returns the names of the topics that the client may read. A name that is too long for Kafka is omitted, because
/// sarama 1.22 discards the whole list if one topic has an error.
async fn readable_topic_names(client: &KafkaClient) -> Vec<String> {
    if !client.handle.principal().acl().is_ok_and(|acl| acl.has_any(Permission::Read)) {
        return Vec::new();
    }
    let topics = client.handle.listed_topics(&Pattern::all()).await.unwrap_or_default();
    let names = topics.keys().map(|topic| to_kafka_name(topic));
    names.filter(|name| name.len() <= NAME_BYTES_MAX).collect()
}

/// Handles Metadata. `auto_create` is set if the client wants missing topics to be created.
pub(super) async fn metadata(
    client: &KafkaClient,
    names: Option<List<'_, &str>>,
    auto_create: bool,
    out: &mut Encoder,
) {
    for topic in names.iter().filter(|_| auto_create).flat_map(Clone::clone).flat_map(to_topic) {
        // A failure ends the loop but is not reported, because a topic can be used without being created.
        if client.handle.auto_create_topic(&topic).await.is_err() {
            break;
        }
    }
    let topics: Vec<_> = match names {
        Some(names) => names
            .map(|it| (it.to_owned(), error::code_and_message(&check_authorized(client, it)).0))
            .collect(),
        None => readable_topic_names(client).await.into_iter().map(|name| (name, NONE)).collect(),
    };
    let nodes = client.nodes();
    out.throttle(3).count(nodes.len());
    for node in &nodes {
        out.i32(node.id).string(&node.host).i32(node.port).since(1).nullable_string(None);
    }
    out.since(2).string(&client.server.shared.store.cluster_name());
    out.since(1).i32(client.coordinator().map_or(client.own_node_id(), |node| node.id));
    // This broker names itself as the leader if the real one is unknown or unreachable. That works because every broker
    // accepts requests for every partition.
    let leaders = client.handle.partitions().into_iter().map(|partition| {
        let leader = partition.leader.map(node_id);
        leader.filter(|id| nodes.iter().any(|node| node.id == *id)).unwrap_or(client.own_node_id())
    });
    let leaders: Vec<_> = leaders.collect();
    out.count(topics.len());
    for (name, code) in topics {
        let leaders = if code == NONE && !out.is_full() { &leaders[..] } else { &[] };
        out.i16(code).string(&name).since(1).i8(0).count(leaders.len());
        for (index, leader) in (0..).zip(leaders) {
            out.i16(NONE).i32(index).i32(*leader).since(7).i32(-1);
            for _replicas_and_isr in 0..2 {
                out.count(nodes.len());
                nodes.iter().for_each(|node| _ = out.i32(node.id));
            }
            out.since(5).count(0);
        }
        out.since(8).i32(OPERATIONS_OMITTED);
    }
    out.since(8).i32(OPERATIONS_OMITTED);
}

fn to_topic(name: &str) -> Result<Topic, KafkaError> {
    Topic::new(to_pattern(name)?.as_str())
        .map_err(|error| KafkaError::new(INVALID_TOPIC, error.to_string()))
}

/// Handles CreateTopics. The requested numbers of partitions and replicas, and all settings, are ignored.
pub(super) async fn create(
    client: &KafkaClient,
    names: List<'_, &str>,
    validate_only: bool,
    out: &mut Encoder,
) {
    out.throttle(2).count(names.len());
    for name in names {
        let created = async {
            let topic = to_topic(name)?;
            client.handle.authorize_write(topic.as_str())?;
            if validate_only || client.handle.create_topic(&topic).await? {
                return Ok(());
            }
            Err(KafkaError::new(TOPIC_ALREADY_EXISTS, format!("the topic {topic} exists")))
        };
        let created = created.await;
        let (code, text) = error::code_and_message(&created);
        out.string(name).i16(code).since(1).nullable_string(text);
    }
}

pub(super) async fn delete(client: &KafkaClient, names: List<'_, &str>, out: &mut Encoder) {
    out.throttle(1).count(names.len());
    for name in names {
        let deleted =
            async { Ok::<_, KafkaError>(client.handle.delete_topic(&to_topic(name)?).await?) };
        let code = match deleted.await {
            Ok(true) => NONE,
            Ok(false) => UNKNOWN_TOPIC_OR_PARTITION,
            Err(error) => error.code,
        };
        out.string(name).i16(code);
    }
}

/// Handles DescribeConfigs with the settings that are the same for every topic. Other resources have none.
pub(super) fn describe_configs(
    client: &KafkaClient,
    resources: List<'_, ConfigResource<'_>>,
    out: &mut Encoder,
) {
    let record_bytes = LINE_BYTES_MAX.to_string();
    let settings = [
        ("cleanup.policy", "delete"),
        ("compression.type", "uncompressed"),
        ("max.message.bytes", record_bytes.as_str()),
        ("message.timestamp.type", "LogAppendTime"),
    ];
    out.throttle(0).count(resources.len());
    for ConfigResource { kind, name, keys } in resources {
        let authorized =
            if kind == RESOURCE_TOPIC { check_authorized(client, name) } else { Ok(()) };
        let is_requested =
            |key| keys.clone().is_none_or(|mut keys| keys.len() == 0 || keys.any(|it| it == key));
        let configs = settings
            .iter()
            .filter(|it| kind == RESOURCE_TOPIC && authorized.is_ok() && is_requested(it.0));
        let (code, text) = error::code_and_message(&authorized);
        out.i16(code).nullable_string(text).i8(kind).string(name).count(configs.clone().count());
        for (key, value) in configs {
            let source = if out.version == 0 { 1 } else { DEFAULT_CONFIG };
            out.string(key).string(value).i8(1).i8(source).i8(0).since(1).count(0);
        }
    }
}
