//! Metadata, CreateTopics, DeleteTopics and DescribeConfigs.
//!
//! Every valid name is a topic with all partitions of the cluster, whether or not it has records. Only the list of all
//! topics shows which ones exist.

use aklight_auth::{Permission, Rights};
use aklight_common::limits::LINE_BYTES_MAX;
use aklight_common::{Pattern, Topic};
use aklight_store::StoreError;

use super::code::{
    self, INVALID_TOPIC, NONE, Refusal, TOPIC_ALREADY_EXISTS, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::door::{Client, node_id};
use super::names::{NAME_BYTES_MAX, name_of, pattern_of};
use super::wire::{List, Out};

/// Kafka's value for the field `authorized_operations` when the broker has not computed it.
pub(super) const OPERATIONS_OMITTED: i32 = i32::MIN;

/// Kafka's `resource_type` for a topic, in DescribeConfigs.
const RESOURCE_TOPIC: i8 = 2;

/// Kafka's `config_source` for a setting that has its default value.
const DEFAULT_CONFIG: i8 = 5;

/// Checks that a name is valid, and that the client may read or write it.
fn check_known(client: &Client, name: &str) -> Result<(), Refusal> {
    let pattern = pattern_of(name)?;
    let allows = |rights: &Rights| {
        pattern.as_literal().is_some_and(|topic| rights.may_write(topic.as_bytes()))
            || !rights.readable(&pattern).is_empty()
    };
    // A refusal names both rights, because the request does not say whether the client is a producer or a consumer.
    let needs = format_args!("read {pattern}' or 'write {pattern}");
    let checked = client.access.caller().check(format_args!("use {pattern}"), needs, allows);
    Ok(checked.map(drop).map_err(StoreError::from)?)
}

/// Returns the names of the topics that the client may read. A name that is too long for Kafka is left out, because
/// sarama 1.22 gives up on the whole list if one topic has an error.
async fn all_names(client: &Client) -> Vec<String> {
    if !client.access.caller().rights().is_ok_and(|rights| rights.has_some(Permission::Read)) {
        return Vec::new();
    }
    let topics = client.access.listed_topics(&Pattern::all()).await.unwrap_or_default();
    topics.keys().map(|topic| name_of(topic)).filter(|name| name.len() <= NAME_BYTES_MAX).collect()
}

/// Answers Metadata. `creates` says that the client wants missing topics to be created.
pub(super) async fn metadata(
    client: &Client,
    names: Option<List<'_, &str>>,
    creates: bool,
    out: &mut Out,
) {
    for topic in names.iter().filter(|_| creates).flat_map(Clone::clone).flat_map(topic_of) {
        // A failure ends the loop but is not reported, because a topic can be used without being created.
        if client.access.announce_topic(&topic).await.is_err() {
            break;
        }
    }
    let topics: Vec<_> = match names {
        Some(names) => {
            names.map(|it| (it.to_owned(), code::split(&check_known(client, it)).0)).collect()
        }
        None => all_names(client).await.into_iter().map(|name| (name, NONE)).collect(),
    };
    let nodes = client.nodes();
    out.throttle(3).count(nodes.len());
    for node in &nodes {
        out.i32(node.id).string(&node.host).i32(node.port).since(1).nullable_string(None);
    }
    out.since(2).string(&client.door.common.store.cluster_name());
    out.since(1).i32(client.coordinator().map_or(client.me(), |node| node.id));
    // This broker names itself as the leader if the real one is unknown or unreachable. That works because every broker
    // accepts requests for every partition.
    let leaders = client.access.partitions().into_iter().map(|partition| {
        let leader = partition.leader.map(node_id);
        leader.filter(|id| nodes.iter().any(|node| node.id == *id)).unwrap_or(client.me())
    });
    let leaders: Vec<_> = leaders.collect();
    out.count(topics.len());
    for (name, code) in topics {
        let leaders = if code == NONE && !out.is_full() { &leaders[..] } else { &[] };
        out.i16(code).string(&name).since(1).i8(0).count(leaders.len());
        for (index, leader) in (0..).zip(leaders) {
            out.i16(NONE).i32(index).i32(*leader).since(7).i32(-1);
            for _replicas_and_those_in_sync in 0..2 {
                out.count(nodes.len());
                nodes.iter().for_each(|node| _ = out.i32(node.id));
            }
            out.since(5).count(0);
        }
        out.since(8).i32(OPERATIONS_OMITTED);
    }
    out.since(8).i32(OPERATIONS_OMITTED);
}

fn topic_of(name: &str) -> Result<Topic, Refusal> {
    Topic::new(pattern_of(name)?.as_str())
        .map_err(|error| Refusal::new(INVALID_TOPIC, error.to_string()))
}

/// Answers CreateTopics. The requested numbers of partitions and copies, and all settings, are ignored.
pub(super) async fn create(
    client: &Client,
    names: List<'_, &str>,
    only_validates: bool,
    out: &mut Out,
) {
    out.throttle(2).count(names.len());
    for name in names {
        let created = async {
            let topic = topic_of(name)?;
            client.access.check_writing(topic.as_str())?;
            if only_validates || client.access.create_topic(&topic).await? {
                return Ok(());
            }
            Err(Refusal::new(TOPIC_ALREADY_EXISTS, format!("the topic {topic} exists")))
        };
        let created = created.await;
        let (code, text) = code::split(&created);
        out.string(name).i16(code).since(1).nullable_string(text);
    }
}

/// Answers DeleteTopics.
pub(super) async fn delete(client: &Client, names: List<'_, &str>, out: &mut Out) {
    out.throttle(1).count(names.len());
    for name in names {
        let deleted =
            async { Ok::<_, Refusal>(client.access.delete_topic(&topic_of(name)?).await?) };
        let code = match deleted.await {
            Ok(true) => NONE,
            Ok(false) => UNKNOWN_TOPIC_OR_PARTITION,
            Err(refusal) => refusal.code,
        };
        out.string(name).i16(code);
    }
}

/// Answers DescribeConfigs with the settings that are the same for every topic. Other resources have none.
pub(super) fn configs(
    client: &Client,
    resources: List<'_, (i8, &str, Option<List<'_, &str>>)>,
    out: &mut Out,
) {
    let record_bytes = LINE_BYTES_MAX.to_string();
    let settings = [
        ("cleanup.policy", "delete"),
        ("compression.type", "uncompressed"),
        ("max.message.bytes", record_bytes.as_str()),
        ("message.timestamp.type", "LogAppendTime"),
    ];
    out.throttle(0).count(resources.len());
    for (kind, name, keys) in resources {
        let known = if kind == RESOURCE_TOPIC { check_known(client, name) } else { Ok(()) };
        let is_asked =
            |key| keys.clone().is_none_or(|mut keys| keys.len() == 0 || keys.any(|it| it == key));
        let shown =
            settings.iter().filter(|it| kind == RESOURCE_TOPIC && known.is_ok() && is_asked(it.0));
        let (code, text) = code::split(&known);
        out.i16(code).nullable_string(text).i8(kind).string(name).count(shown.clone().count());
        for (key, value) in shown {
            let source = if out.version == 0 { 1 } else { DEFAULT_CONFIG };
            out.string(key).string(value).i8(1).i8(source).i8(0).since(1).count(0);
        }
    }
}
